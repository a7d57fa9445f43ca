//! Tests how the client handles membership changes and leadership transfers. A retried membership
//! change keeps its request ID, so that it takes effect only once.

use raftwright_core::{NodeId, RequestId};
use raftwright_protocol::client_core::{Op, OpId};
use raftwright_protocol::{Answer, Changed, MemberChange, MemberName, Outcome, Reason, Request};

use super::fixture::{Fixture, TIMEOUT};

#[test]
fn a_retried_membership_change_keeps_its_request_id() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    fixture.submit(2, Op::Change(MemberChange::Remove(MemberName::Address(":9993".into()))));
    fixture.connect();
    let name = |request: &Request| -> RequestId {
        match request {
            Request::Change { request, .. } => *request,
            other => panic!("{other:?}"),
        }
    };
    let first: Vec<_> = fixture.sent.iter().map(|(_, request)| name(request)).collect();
    fixture.disconnect();
    fixture.connect();
    let again: Vec<_> = fixture.sent.iter().map(|(_, request)| name(request)).collect();
    assert_eq!(first, again);
    assert_ne!(first[0], first[1]);
}

#[test]
fn a_membership_change_has_no_timeout_while_the_server_responds() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    fixture.connect();
    fixture.wait_heard(20 * TIMEOUT);
    assert!(fixture.done.is_empty());
    let changed = Changed::Added { id: NodeId(9), address: ":9993".into() };
    fixture.answer(Answer::Changed(changed));
    assert!(fixture.done[&1].is_ok());
    // Without a connection, the timeout applies.
    fixture.submit(2, Op::Change(MemberChange::Add(":9994".into())));
    fixture.wait_heard(2 * TIMEOUT);
    fixture.wait(2 * TIMEOUT);
    assert_eq!(fixture.outcome(2), Some(Outcome::Unknown));
}

#[test]
fn a_membership_change_with_an_explicit_timeout_expires_at_that_timeout() {
    let mut fixture = Fixture::new(1);
    let op = Op::Change(MemberChange::Add(":9993".into()));
    fixture.step(&|client, now, out| {
        client.submit_within(now, 4 * TIMEOUT, OpId(1), op.clone(), out);
    });
    fixture.connect();
    fixture.wait_heard(TIMEOUT);
    fixture.wait(3 * TIMEOUT);
    assert!(fixture.done.is_empty());
    fixture.wait(2 * TIMEOUT);
    let error = fixture.done[&1].as_ref().expect_err("a timeout");
    assert!(error.what.contains("within 20 s"), "{error}");
}

#[test]
fn a_second_membership_change_waits_for_the_first() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    fixture.connect();
    while fixture.now < 4 * TIMEOUT {
        fixture.wait(50);
        if !fixture.sent.is_empty() {
            fixture.reject(Outcome::NotApplied, Reason::ChangeInProgress);
        }
    }
    assert!(fixture.done.is_empty());
}

#[test]
fn a_leadership_transfer_is_not_repeated() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, Op::Send(Request::Transfer { to: None }));
    fixture.submit(2, Op::Send(Request::Transfer { to: Some(":9991".into()) }));
    fixture.connect();
    fixture.disconnect();
    assert_eq!(fixture.outcome(1), Some(Outcome::Unknown));
    fixture.connect();
    assert_eq!(fixture.sent.len(), 1);
    fixture.answer(Answer::Transferred { to: ":9991".into() });
    assert!(fixture.done[&2].is_ok());
}
