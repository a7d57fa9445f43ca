//! Tests of membership changes and leadership transfers in the client: a change keeps its name when
//! it is repeated, and takes effect once.

use raftwright_core::{NodeId, RequestId};
use raftwright_protocol::client_core::{Op, OpId};
use raftwright_protocol::{Answer, Changed, MemberChange, MemberName, Outcome, Reason, Request};

use super::bench::{Bench, TIMEOUT};

#[test]
fn a_membership_change_keeps_its_name() {
    let mut bench = Bench::new(2);
    bench.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    bench.submit(2, Op::Change(MemberChange::Remove(MemberName::Address(":9993".into()))));
    bench.connect();
    let name = |request: &Request| -> RequestId {
        match request {
            Request::Change { request, .. } => *request,
            other => panic!("{other:?}"),
        }
    };
    let first: Vec<_> = bench.sent.iter().map(|(_, request)| name(request)).collect();
    bench.disconnect();
    bench.connect();
    let again: Vec<_> = bench.sent.iter().map(|(_, request)| name(request)).collect();
    assert_eq!(first, again);
    assert_ne!(first[0], first[1]);
}

#[test]
fn a_membership_change_has_no_timeout_while_the_server_responds() {
    let mut bench = Bench::new(1);
    bench.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    bench.connect();
    bench.wait_heard(20 * TIMEOUT);
    assert!(bench.done.is_empty());
    let changed = Changed::Added { id: NodeId(9), address: ":9993".into() };
    bench.answer(Answer::Changed(changed));
    assert!(bench.done[&1].is_ok());
    // Without a connection, the timeout applies.
    bench.submit(2, Op::Change(MemberChange::Add(":9994".into())));
    bench.wait_heard(2 * TIMEOUT);
    bench.wait(2 * TIMEOUT);
    assert_eq!(bench.outcome(2), Some(Outcome::Unknown));
}

#[test]
fn a_time_limit_of_its_own_also_counts_after_a_delay() {
    let mut bench = Bench::new(1);
    let op = Op::Change(MemberChange::Add(":9993".into()));
    bench.step(&|client, now, out| {
        client.submit_within(now, 4 * TIMEOUT, OpId(1), op.clone(), out);
    });
    bench.connect();
    bench.wait_heard(TIMEOUT);
    bench.wait(3 * TIMEOUT);
    assert!(bench.done.is_empty());
    bench.wait(2 * TIMEOUT);
    let error = bench.done[&1].as_ref().expect_err("a timeout");
    assert!(error.what.contains("within 20 s"), "{error}");
}

#[test]
fn a_second_membership_change_waits_for_the_first() {
    let mut bench = Bench::new(1);
    bench.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    bench.connect();
    while bench.now < 4 * TIMEOUT {
        bench.wait(50);
        if !bench.sent.is_empty() {
            bench.refuse(Outcome::NotApplied, Reason::ChangeInProgress);
        }
    }
    assert!(bench.done.is_empty());
}

#[test]
fn a_leadership_transfer_is_not_repeated() {
    let mut bench = Bench::new(2);
    bench.submit(1, Op::Send(Request::Transfer { to: None }));
    bench.submit(2, Op::Send(Request::Transfer { to: Some(":9991".into()) }));
    bench.connect();
    bench.disconnect();
    assert_eq!(bench.outcome(1), Some(Outcome::Unknown));
    bench.connect();
    assert_eq!(bench.sent.len(), 1);
    bench.answer(Answer::Transferred { to: ":9991".into() });
    assert!(bench.done[&2].is_ok());
}
