//! Tests writes in a replica. Each write gets one response, only after it is applied, and each step
//! causes at most one disk write.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term};
use raftwright_log::Kind;
use raftwright_protocol::stats::{Stats, Usage, complete_status};
use raftwright_protocol::{Answer, Outcome, Reason, Rejection, Request, fill};
use raftwright_replica::replica::{Limits, Replica};

use super::fixture::{Fixture, N2, call, write};

#[test]
fn a_write_is_answered_only_after_it_is_committed_and_applied() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    assert!(!fixture.replica.has_unanswered_requests());
    let origin = fixture.ask(write(session, 1, b"a"));
    assert_eq!(fixture.answer(origin), None);
    fixture.persisted();
    assert_eq!(fixture.answer(origin), None, "the entry is on one of three disks");
    assert!(fixture.replica.has_unanswered_requests());
    fixture.matched(N2, 3);
    assert!(!fixture.replica.has_unanswered_requests());
    let expected = Answer::Written { at: LogId::new(3, 1), response: Bytes::from_static(b"1") };
    assert_eq!(fixture.answer(origin), Some(expected));
}

#[test]
fn writes_in_one_step_share_one_disk_write_and_one_append_message() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let events = (1..=20).map(|sequence| fixture.asked(write(session, sequence, b"a")).0).collect();
    fixture.step(events);
    let (_, last) = fixture.writes.last().expect("a write");
    assert_eq!((last.first, last.count), (Index(3), 20));
    let appends = fixture.messages_to(N2).count();
    assert_eq!(appends, 1);
}

#[test]
fn a_repetition_gets_the_first_answer_without_another_entry() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let first = fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    let answer = fixture.answer(first);
    let again = fixture.ask(write(session, 1, b"a"));
    assert_eq!(fixture.answer(again), answer);
    assert_eq!(fixture.replica.raft().last_log_id(), LogId::new(3, 1));
}

#[test]
fn two_copies_of_a_write_in_the_log_are_applied_once() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let (one, first) = fixture.asked(write(session, 1, b"a"));
    let (two, second) = fixture.asked(write(session, 1, b"a"));
    fixture.step(vec![one, two]);
    fixture.persisted();
    fixture.matched(N2, 4);
    assert!(fixture.answer(first).is_some());
    assert_eq!(
        fixture.answer(first),
        fixture.answer(second),
        "both entries are in the log, and one was applied"
    );
}

#[test]
fn requests_rejected_before_the_log_are_not_applied() {
    let small = Limits { command_bytes_max: 2, uncommitted_bytes_max: 100, ..Limits::default() };
    let mut fixture = Fixture::with(small, Index(0));
    fixture.lead();
    let session = fixture.session();
    let large = fixture.ask(write(session, 1, b"abc"));
    let too_large = Reason::TooLarge { limit: 2, size: 3 };
    assert_eq!(fixture.rejection(large), Rejection::not_applied(too_large));
    fixture.ask(write(session, 2, b"a"));
    fixture.ask(write(session, 3, b"a"));
    let busy = fixture.ask(write(session, 4, b"a"));
    let rejection = fixture.rejection(busy);
    assert_eq!(rejection.outcome, Outcome::NotApplied);
    assert!(matches!(rejection.reason, Reason::Busy { .. }));
    assert_eq!(fixture.replica.raft().last_log_id().index, Index(4), "nothing else was appended");
}

#[test]
fn commands_that_the_state_machine_rejects_are_not_applied() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(write(session, 1, b"too much"));
    let reason = Reason::Full { what: "the counter is full".into() };
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(reason));
    let origin = fixture.ask(write(session, 2, b"nonsense"));
    let reason = Reason::Invalid("it is no command".into());
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(reason));
    assert_eq!(fixture.replica.raft().last_log_id(), LogId::new(2, 1), "nothing was appended");
}

#[test]
fn the_state_machine_knows_the_accepted_commands_in_progress() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let first = fixture.ask(write(session, 1, b"much"));
    let second = fixture.ask(write(session, 2, b"much"));
    let reason = Reason::Busy { what: "it may be full soon".into() };
    assert_eq!(fixture.rejection(second), Rejection::not_applied(reason));
    fixture.persisted();
    fixture.matched(N2, 3);
    assert!(matches!(fixture.answer(first), Some(Answer::Written { .. })));
    let again = fixture.ask(write(session, 2, b"much"));
    assert_eq!(fixture.answer(again), None, "the write is in progress");
    assert_eq!(fixture.replica.raft().last_log_id(), LogId::new(4, 1));
}

#[test]
fn the_status_keeps_the_last_size_while_a_command_is_applied() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    for sequence in 1..=2 {
        fixture.ask(write(session, sequence, b"a"));
        fixture.persisted();
        fixture.is_slow = sequence == 2;
        fixture.matched(N2, 2 + sequence);
    }
    assert!(fixture.replica.is_machine_busy());
    let sizes = fixture.replica.status().stats.usage.into_iter().map(|usage| usage.bytes);
    assert_eq!(sizes.collect::<Vec<_>>(), [1]);
}

#[test]
fn the_status_says_how_full_the_state_machine_is() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    let fill = |bytes| vec![Usage { what: "counter".into(), bytes, bytes_max: 9, evicts: false }];
    let mut status = fixture.replica.status();
    assert_eq!(status.stats.usage, fill(1));
    complete_status(&mut status, fill!(Stats { syncs: 7 }), 1000);
    assert_eq!((status.stats.syncs, &status.stats.usage), (7, &fill(1)));
    assert_eq!(status.stats.problems, []);
    status.stats.usage[0].bytes_max = 1;
    complete_status(&mut status, Stats::default(), 1000);
    let problem = "counter nearly full: using 1 of 1 bytes";
    let found: Vec<_> = status.stats.problems.iter().map(ToString::to_string).collect();
    assert_eq!(found, [problem]);
}

#[test]
fn truncating_and_appending_is_one_disk_operation() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.ask(write(session, 1, b"lost"));
    fixture.ask(write(session, 2, b"lost too"));
    let prev = LogId::new(2, 1);
    let first = fixture.append(prev, &[(Kind::NOOP, b"")], 0);
    let second = fixture.append(LogId::new(3, 2), &[(Kind::NOOP, b""), (Kind::NOOP, b"")], 0);
    fixture.step(vec![first, second]);
    let (_, last) = fixture.writes.last().expect("a write");
    assert_eq!(last.truncate_from, Some(Index(3)));
    assert_eq!((last.first, last.count), (Index(3), 3));
    assert_eq!(last.hard_state.map(|state| state.term), Some(Term(2)));
}

#[test]
fn a_stopping_replica_rejects_new_requests() {
    let mut fixture = Fixture::leading();
    fixture.step(vec![call(Replica::begin_stop)]);
    let origin = fixture.ask(Request::Register { one_shot: true });
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::ShuttingDown));
}

#[test]
fn a_member_that_has_lost_files_acknowledges_nothing() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let pending = fixture.ask(write(session, 1, b"a"));
    fixture.step(vec![call(|replica, now| replica.lose_files(now, "wal was deleted".into()))]);
    assert_eq!(fixture.rejection(pending).outcome, Outcome::Unknown);

    let late = fixture.ask(write(session, 2, b"b"));
    assert_eq!(fixture.rejection(late), Rejection::not_applied(Reason::FilesLost));
    fixture.hear_next_leader();
    assert!(fixture.results.iter().all(|ready| ready.messages.is_empty()));
    assert_eq!(fixture.replica.raft().term(), Term(1), "the message was not even received");
    let status = fixture.replica.status();
    assert!(status.is_out_of_service() && status.diverged_at.is_none(), "{status:?}");
}
