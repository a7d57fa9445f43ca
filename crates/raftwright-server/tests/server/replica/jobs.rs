//! Tests of a state machine that takes time, or fails, while its member takes part in consensus.

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_log::Kind;
use raftwright_protocol::{Answer, Consistency, Request};
use raftwright_server::replica::Halt;

use super::bench::{Bench, N2, N3, read, timer, told, write};

/// A leader whose state machine works on the first write of a client. Returns the session.
fn busy() -> (Bench, u64) {
    let mut bench = Bench::leading();
    let session = bench.session();
    bench.ask(write(session, 1, b"a"));
    bench.is_slow = true;
    bench.persisted();
    bench.matched(N2, 3);
    assert!(bench.replica.is_machine_busy());
    (bench, session)
}

#[test]
fn a_busy_state_machine_delays_clients_and_not_the_leader() {
    let (mut bench, session) = busy();
    let other = bench.ask(write(session, 2, b"b"));
    let local = bench.ask(read(Consistency::Local));
    let status = bench.ask(Request::STATUS);
    assert!(matches!(bench.answer(status), Some(Answer::Report(_))), "the status needs no state");
    assert_eq!(bench.answer(local), None);
    // Heartbeats go on.
    bench.now = bench.replica.next_deadline().expect("a heartbeat").0;
    bench.step(vec![timer()]);
    assert!(bench.messages_to(N2).count() > 0);
    assert!(bench.replica.has_unanswered_requests() && !bench.replica.has_backlog());

    bench.finish_job();
    assert_eq!(bench.replica.applied_index(), Index(3));
    bench.is_slow = false;
    bench.step(vec![]);
    assert_eq!(bench.answer(local), told(1, 3, true), "the read sees the command before it");
    bench.persisted();
    bench.matched(N2, 4);
    let response = Bytes::from_static(b"2");
    assert_eq!(bench.answer(other), Some(Answer::Written { at: LogId::new(4, 1), response }));
}

#[test]
fn requests_that_wait_for_the_state_machine_are_forwarded_to_the_next_leader() {
    let (mut bench, session) = busy();
    let waiting = bench.ask(write(session, 2, b"b"));
    bench.hear_next_leader();
    assert_eq!(bench.forwarded(), Some((N3, waiting.connection)));
    // The result of the work is not lost.
    bench.finish_job();
    assert_eq!(bench.replica.applied_index(), Index(3));
}

#[test]
fn a_snapshot_may_replace_a_busy_state_machine() {
    let mut bench = Bench::new();
    bench.is_slow = true;
    bench.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::SESSION, &[0])], 2);
    let local = bench.ask(read(Consistency::Local));
    bench.step(vec![super::snapshots::came(N2, 2)]);
    assert_eq!(bench.replica.applied_index(), Index(9));
    // The old state machine ends its work, and nobody needs it.
    bench.finish_job();
    assert_eq!(bench.replica.applied_index(), Index(9));
    bench.is_slow = false;
    bench.step(vec![]);
    assert_eq!(bench.answer(local), told(1, 9, true));
}

#[test]
fn a_panic_of_the_state_machine_names_the_entry_and_stops_the_member() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let origin = bench.ask(write(session, 1, b"panic"));
    bench.persisted();
    bench.matched(N3, 3);
    let halt = bench.find(|ready| ready.halt.clone());
    let what = "applying entry 3 of term 1 failed: the state machine panicked: no such command";
    assert_eq!(halt, Some(Halt::StateMachine(what.into())));
    assert_eq!((bench.answer(origin), bench.replica.applied_index()), (None, Index(2)));
    assert!(!bench.replica.has_backlog(), "nothing after the entry is applied");
}
