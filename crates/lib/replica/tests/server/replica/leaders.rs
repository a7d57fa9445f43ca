//! Tests how a replica responds to requests when the leader changes, fails, or is another member.

use bytes::Bytes;
use raftwright_core::{
    AppendEntriesResponse, AppendResult, Index, LogId, Message, NodeId, Term, Time,
};
use raftwright_log::Kind;
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::{ADMIN_COMMAND_BYTES_MAX, COMMAND_BYTES_MAX};
use raftwright_protocol::{Answer, Outcome, Reason, Rejection, Reply, Request};
use raftwright_replica::replica::{Chunk, Origin};

use super::fixture::{Fixture, N2, N3, asked_by, call, link, space, timer, write};

#[test]
fn writes_appended_by_a_failed_leader_are_unknown() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(write(session, 1, b"a"));
    fixture.follow(LogId::new(2, 1), &[], 0);
    assert_eq!(fixture.rejection(origin), Rejection::unknown(Reason::LeaderLost));
    fixture.ask(write(session, 2, b"b"));
    assert!(fixture.forwarded().is_some_and(|(to, _)| to == N2));
}

#[test]
fn a_request_that_would_close_the_connection_to_the_leader_is_not_forwarded() {
    // The client may omit the second copy of the name, so its own frame is within the limit.
    let name = "r".repeat(ADMIN_COMMAND_BYTES_MAX / 2);
    let command = AdminCommand::ChangeRole { name, granted: Vec::new(), revoked: Vec::new() };
    let administer =
        Request::Administer { session: 1, sequence: 1, lowest_unacknowledged: 1, command };
    let write = Request::without_session(vec![0; COMMAND_BYTES_MAX + 1].into());
    for request in [administer.clone(), write, Request::Transfer { to: Some("a".repeat(2000)) }] {
        let mut fixture = Fixture::new();
        fixture.step(vec![link(N2, true)]);
        fixture.follow(LogId::default(), &[], 0);
        let origin = fixture.ask(request);
        assert_eq!(fixture.forwarded(), None);
        assert_eq!(fixture.rejection(origin).outcome, Outcome::NotApplied);
    }

    // No member could read this command from the log.
    let mut fixture = Fixture::leading();
    let origin = fixture.ask(administer);
    assert!(matches!(fixture.rejection(origin).reason, Reason::TooLarge { .. }));
}

#[test]
fn forwarded_writes_are_unknown_if_the_leader_is_lost() {
    let lose: [fn(&mut Fixture); 2] =
        [|fixture| fixture.step(vec![link(N2, false)]), |fixture| fixture.hear_next_leader()];
    for lose in lose {
        let mut fixture = Fixture::new();
        fixture.step(vec![link(N2, true)]);
        fixture.follow(LogId::default(), &[], 0);
        let origin = fixture.ask(write(1, 1, b"a"));
        assert!(fixture.forwarded().is_some_and(|(to, _)| to == N2));
        lose(&mut fixture);
        assert_eq!(fixture.rejection(origin), Rejection::unknown(Reason::LeaderLost));
    }
}

/// Delivers the reply to a forwarded write to the follower, and returns the follower's commit
/// index.
fn hear_written(fixture: &mut Fixture, from: NodeId, at: LogId) -> Index {
    let answer = Answer::Written { at, response: Bytes::new() };
    let reply = Reply { answer, forwarded_to: None };
    fixture
        .step(vec![call(move |replica, now| replica.handle_forwarded_reply(now, from, 1, reply))]);
    fixture.replica.raft().commit_index()
}

#[test]
fn the_reply_to_a_forwarded_write_advances_the_commit_index_of_the_follower() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    for (from, term) in [(N2, 1), (N2, 3), (N3, 2)] {
        assert_eq!(hear_written(&mut fixture, from, LogId::new(1, term)), Index(0));
    }
    // The reply arrives before the entry that it refers to.
    assert_eq!(hear_written(&mut fixture, N2, LogId::new(2, 2)), Index(1));
    fixture.follow(LogId::new(1, 2), &[(Kind::NOOP, b""), (Kind::NOOP, b"")], 0);
    assert_eq!(fixture.replica.raft().commit_index(), Index(2));
}

fn can_apply(fixture: &Fixture, request: &Request) -> bool {
    fixture.replica.apply_obstacle(Time(fixture.now), request).is_none()
}

#[test]
fn a_follower_cannot_apply_while_its_disk_is_full() {
    let (mut fixture, put) = (Fixture::new(), write(1, 1, b"a"));
    fixture.follow(LogId::default(), &[], 0);
    fixture.step(vec![space(100_000)]);
    assert!(!can_apply(&fixture, &put) && can_apply(&fixture, &Request::Members));
    fixture.follow(LogId::default(), &[(Kind::COMMAND, &vec![0; 100_000])], 1);
    assert!(!can_apply(&fixture, &Request::Members), "it has dropped an entry");
    fixture.follow(LogId::new(1, 2), &[(Kind::COMMAND, b"small")], 1);
    assert!(!can_apply(&fixture, &Request::Members), "it still lacks that entry");
    // The leader admits deletions with this much space, so a follower must forward them.
    let limits = fixture.replica.limits();
    let free = limits.entry_room_min + limits.reserved_log_bytes;
    fixture.step(vec![space(free)]);
    assert!(can_apply(&fixture, &put));
}

#[test]
fn a_follower_cannot_apply_while_its_disk_hangs() {
    let (mut fixture, put) = (Fixture::new(), write(1, 1, b"a"));
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 1);
    for now in [4999, 5000] {
        fixture.now = now;
        fixture.follow(LogId::new(1, 2), &[], 1);
        assert_eq!(can_apply(&fixture, &put), now < 5000);
    }
    fixture.persisted();
    assert!(can_apply(&fixture, &put));
}

#[test]
fn a_forwarded_transfer_succeeds_if_the_target_becomes_leader() {
    let elsewhere = Some(":9991".to_owned());
    for (to, ends_well) in [(None, true), (Some(":9993".to_owned()), true), (elsewhere, false)] {
        let mut fixture = Fixture::new();
        fixture.step(vec![link(N2, true)]);
        fixture.follow(LogId::default(), &[], 0);
        let origin = fixture.ask(Request::Transfer { to });
        fixture.hear_next_leader();
        let expected = if ends_well {
            Answer::Transferred { to: ":9993".into() }
        } else {
            Rejection::unknown(Reason::LeaderLost).into()
        };
        assert_eq!(fixture.answer(origin), Some(expected));
    }
}

#[test]
fn a_forwarded_request_is_not_forwarded_again() {
    let mut fixture = Fixture::new();
    fixture.step(vec![link(N2, true)]);
    fixture.follow(LogId::default(), &[], 0);
    let origin = Origin { connection: 9, request: 1, forwarded: true, ..Origin::default() };
    fixture.step(vec![asked_by(origin, write(1, 1, b"a"))]);
    let leader = Some(":9992".to_owned());
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::NotLeader { leader }));
}

#[test]
fn a_rejection_names_a_leader_that_is_not_reachable() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[], 0);
    let origin = fixture.ask(write(1, 1, b"a"));
    let leader = Some(":9992".to_owned());
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::NotLeader { leader }));
}

#[test]
fn a_transfer_without_a_known_new_leader_is_unknown() {
    let mut fixture = Fixture::leading();
    let origin = fixture.ask(Request::Transfer { to: Some(":9992".into()) });
    let response = AppendEntriesResponse {
        term: Term(5),
        result: AppendResult::StaleTerm,
        last_index: Index(1),
        commit_index: Index(1),
        round: 0,
    };
    fixture.hear(N3, Message::AppendEntriesResponse(response), Chunk::default());
    assert_eq!(fixture.answer(origin), None, "the new leader may still be found");
    while fixture.answer(origin).is_none() {
        fixture.now = fixture.replica.next_deadline().expect("a deadline").0;
        fixture.step(vec![timer()]);
    }
    assert_eq!(fixture.rejection(origin), Rejection::unknown(Reason::LeaderLost));
}

#[test]
fn a_rejected_transfer_may_still_take_place_later() {
    for has_all in [false, true] {
        let mut fixture = Fixture::leading();
        let origin = fixture.ask(Request::Transfer { to: Some(":9992".into()) });
        let last = fixture.replica.raft().last_log_id().index.0;
        while fixture.answer(origin).is_none() {
            fixture.now = fixture.replica.next_deadline().expect("a deadline").0;
            for peer in [N2, N3] {
                fixture.matched(peer, if has_all { last } else { 1 });
            }
            fixture.step(vec![timer()]);
        }
        let outcome = if has_all { Outcome::Unknown } else { Outcome::NotApplied };
        assert_eq!(fixture.rejection(origin).outcome, outcome);
    }
}

#[test]
fn at_most_one_transfer_starts_per_two_election_timeouts() {
    let mut fixture = Fixture::leading();
    let transfer = || Request::Transfer { to: Some(":9992".into()) };
    let first = fixture.ask(transfer());
    fixture.persisted();
    let begun = fixture.now;
    while fixture.answer(first).is_none() {
        fixture.now = fixture.replica.next_deadline().expect("a deadline").0;
        [N2, N3].into_iter().for_each(|peer| fixture.matched(peer, 2));
        fixture.step(vec![timer()]);
    }
    let soon = fixture.ask(transfer());
    assert!(matches!(fixture.rejection(soon).reason, Reason::Busy { .. }));
    let timeout = 1000;
    while fixture.now < begun + 2 * timeout {
        fixture.now += 100;
        [N2, N3].into_iter().for_each(|peer| fixture.matched(peer, 2));
        fixture.step(vec![timer()]);
    }
    let late = fixture.ask(transfer());
    assert_eq!(fixture.answer(late), None, "the request is in progress");
}

#[test]
fn a_concurrent_transfer_to_a_different_member_is_rejected() {
    let mut fixture = Fixture::leading();
    let [first, second] =
        [":9993", ":9992"].map(|to| fixture.ask(Request::Transfer { to: Some(to.into()) }));
    fixture.hear_next_leader();
    assert_eq!(fixture.answer(first), Some(Answer::Transferred { to: ":9993".into() }));
    let leader = Some(":9993".to_owned());
    assert_eq!(fixture.rejection(second), Rejection::not_applied(Reason::NotLeader { leader }));
}
