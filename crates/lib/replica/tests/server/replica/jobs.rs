//! Tests a state machine that is slow or fails while its member continues to take part in
//! consensus.

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_log::Kind;
use raftwright_protocol::{Answer, Consistency, Request};
use raftwright_replica::replica::Halt;

use super::fixture::{Fixture, N2, N3, read, timer, told, write};

/// Returns a leader whose state machine is busy applying a client's first write, and the ID of that
/// client's session.
fn busy() -> (Fixture, u64) {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.ask(write(session, 1, b"a"));
    fixture.is_slow = true;
    fixture.persisted();
    fixture.matched(N2, 3);
    assert!(fixture.replica.is_machine_busy());
    (fixture, session)
}

#[test]
fn a_busy_state_machine_delays_clients_and_not_the_leader() {
    let (mut fixture, session) = busy();
    let other = fixture.ask(write(session, 2, b"b"));
    let local = fixture.ask(read(Consistency::Local));
    let status = fixture.ask(Request::STATUS);
    assert!(matches!(fixture.answer(status), Some(Answer::Report(_))), "the status needs no state");
    assert_eq!(fixture.answer(local), None);
    // The leader keeps sending heartbeats.
    fixture.now = fixture.replica.next_deadline().expect("a heartbeat").0;
    fixture.step(vec![timer()]);
    assert!(fixture.messages_to(N2).count() > 0);
    assert!(fixture.replica.has_unanswered_requests() && !fixture.replica.has_backlog());

    fixture.finish_job();
    assert_eq!(fixture.replica.applied_index(), Index(3));
    fixture.is_slow = false;
    fixture.step(vec![]);
    assert_eq!(fixture.answer(local), told(1, 3, true), "the read sees the command before it");
    fixture.persisted();
    fixture.matched(N2, 4);
    let response = Bytes::from_static(b"2");
    assert_eq!(fixture.answer(other), Some(Answer::Written { at: LogId::new(4, 1), response }));
}

#[test]
fn requests_that_wait_for_the_state_machine_are_forwarded_to_the_next_leader() {
    let (mut fixture, session) = busy();
    let waiting = fixture.ask(write(session, 2, b"b"));
    fixture.hear_next_leader();
    assert_eq!(fixture.forwarded(), Some((N3, waiting.connection)));
    // The result of the running job is not lost.
    fixture.finish_job();
    assert_eq!(fixture.replica.applied_index(), Index(3));
}

#[test]
fn a_snapshot_may_replace_a_busy_state_machine() {
    let mut fixture = Fixture::new();
    fixture.is_slow = true;
    fixture.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::SESSION, &[0])], 2);
    let local = fixture.ask(read(Consistency::Local));
    fixture.step(vec![super::snapshots::came(N2, 2)]);
    assert_eq!(fixture.replica.applied_index(), Index(9));
    // The replaced state machine finishes its job, and the result is ignored.
    fixture.finish_job();
    assert_eq!(fixture.replica.applied_index(), Index(9));
    fixture.is_slow = false;
    fixture.step(vec![]);
    assert_eq!(fixture.answer(local), told(1, 9, true));
}

#[test]
fn a_panic_of_the_state_machine_names_the_entry_and_stops_the_member() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(write(session, 1, b"panic"));
    fixture.persisted();
    fixture.matched(N3, 3);
    let halt = fixture.find(|ready| ready.halt.clone());
    let what = "applying entry 3 of term 1 failed: the state machine panicked: no such command";
    assert_eq!(halt, Some(Halt::StateMachine(what.into(), None)));
    assert_eq!((fixture.answer(origin), fixture.replica.applied_index()), (None, Index(2)));
    assert!(!fixture.replica.has_backlog(), "nothing after the entry is applied");
}
