//! Tests that the leader admits a pipelined write only behind its predecessor.

use raftwright_protocol::{Answer, Reason, Rejection, Request, RequestName, RequestToken};

use super::fixture::{Fixture, N2, write};

/// Returns `true` if the leader appends the write `sequence`, which follows the one before it.
fn is_admitted(leader: &mut Fixture, session: u64, sequence: u64) -> bool {
    let mut request = write(session, sequence, b"beer");
    if let Request::Write { follows, .. } = &mut request {
        *follows = Some(sequence - 1);
    }
    let origin = leader.ask(request);
    match leader.answer(origin) {
        None => true,
        Some(Answer::Rejected(Rejection { reason: Reason::Busy { .. }, .. })) => false,
        other => panic!("{other:?}"),
    }
}

fn leader_with_session() -> (Fixture, u64) {
    let mut leader = Fixture::new();
    leader.lead();
    let session = leader.session();
    (leader, session)
}

fn commit_all(leader: &mut Fixture) {
    leader.persisted();
    leader.matched(N2, leader.replica.raft().last_log_id().index.0);
}

#[test]
fn a_write_is_admitted_once_its_predecessor_is_proposed_or_applied() {
    let (mut leader, session) = leader_with_session();
    assert!(!is_admitted(&mut leader, session, 2));
    leader.ask(write(session, 1, b"beer"));
    assert!(!is_admitted(&mut leader, session, 3));
    assert!(is_admitted(&mut leader, session, 2));
    commit_all(&mut leader);
    assert!(is_admitted(&mut leader, session, 3));
}

#[test]
fn a_write_is_not_admitted_behind_a_withdrawn_one() {
    for is_withdrawal_applied in [false, true] {
        let (mut leader, session) = leader_with_session();
        let name = RequestName { session, sequence: 1 };
        leader.ask(Request::Result(RequestToken { name, secret: 0 }));
        if is_withdrawal_applied {
            commit_all(&mut leader);
        }
        // Both writes were delayed in the network.
        leader.ask(write(session, 1, b"beer"));
        assert!(!is_admitted(&mut leader, session, 2));
    }
}
