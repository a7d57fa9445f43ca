//! Tests `GroupCommit`: the order in which it schedules tasks, and what it reports.

use std::io;

use raftwright_core::{Index, LogId, Time, WriteId};
use raftwright_log::{Write, WriteError};
use raftwright_replica::replica::Compaction;
use raftwright_replica::storage::group_commit::{CommitReport, GroupCommit, Task};

/// Plays the role of the WAL thread, with a simulated disk.
#[derive(Default)]
struct Thread {
    commits: GroupCommit,
    batch: Vec<Write>,
}

impl Thread {
    fn submit(&mut self, write_id: u64) {
        self.commits.submit(Some(WriteId(write_id)), Write::default());
    }

    fn next(&mut self, now: u64) -> Task {
        self.commits.next(Time(now), &mut self.batch)
    }

    fn written(&mut self, now: u64) -> Option<WriteId> {
        self.commits.handle_written(Time(now));
        self.batch.clear();
        self.commits.take_report().durable
    }
}

const COMPACTION: Compaction = Compaction {
    spare_bytes: 0,
    through: LogId::new(5, 1),
    unneeded: LogId::new(5, 1),
    keep_bytes: 0,
    log_bytes_max: 0,
};

fn no_space() -> WriteError {
    WriteError::NoSpace { path: "wal".into(), bytes: 1 }
}

#[test]
fn a_write_id_is_reported_durable_only_by_the_commit_that_contains_it() {
    let mut thread = Thread::default();
    thread.submit(1);
    thread.submit(2);
    assert_eq!(thread.next(0), Task::Write);
    assert_eq!(thread.batch.len(), 2, "one commit for all queued writes");
    thread.submit(3);
    assert_eq!(thread.written(5), Some(WriteId(2)), "the third write was not part of this commit");
    assert_eq!(thread.next(5), Task::Write);
    assert_eq!(thread.written(9), Some(WriteId(3)));
    assert_eq!(thread.next(9), Task::Wait(Some(Time(1009))));
}

#[test]
fn a_new_commit_index_triggers_another_attestation() {
    let mut thread = Thread::default();
    assert!(thread.commits.note_commit(Index(3)));
    assert_eq!(thread.next(0), Task::Attest(Index(3)));
    assert_eq!(thread.next(0), Task::Wait(None));
}

#[test]
fn the_last_commit_is_attested_after_a_pause_and_at_the_end() {
    let mut thread = Thread::default();
    assert_eq!(thread.next(0), Task::Wait(None));
    thread.submit(1);
    assert_eq!(thread.next(7), Task::Write);
    thread.written(10);
    assert!(!thread.commits.note_commit(Index(1)), "a commit costs no further write");
    assert_eq!(thread.next(1009), Task::Wait(Some(Time(1010))));
    assert_eq!(thread.next(1010), Task::Attest(Index(1)));
    assert_eq!(thread.next(1010), Task::Wait(None));
    thread.submit(2);
    thread.commits.stop();
    assert_eq!(thread.next(1020), Task::Write, "queued writes are written before the end");
    thread.written(1021);
    assert_eq!(thread.next(1021), Task::Attest(Index(1)));
    assert_eq!(thread.next(1021), Task::End);
}

#[test]
fn a_commit_without_room_waits_and_is_reported_once() {
    let mut thread = Thread::default();
    thread.submit(1);
    assert_eq!(thread.next(0), Task::Write);
    thread.commits.handle_failure(Time(1), &no_space());
    let report = thread.commits.take_report();
    assert!(report.no_space.is_some() && report.failed.is_none() && report.durable.is_none());
    assert_eq!(thread.next(2), Task::Wait(Some(Time(501))));
    thread.submit(2);
    assert_eq!(thread.next(3), Task::Write, "each new write tries the disk again");
    thread.commits.handle_failure(Time(4), &no_space());
    assert_eq!(thread.next(5), Task::Wait(Some(Time(504))));
    assert_eq!(thread.next(504), Task::Write);
    thread.commits.handle_failure(Time(505), &no_space());
    assert_eq!(thread.commits.take_report(), CommitReport::default());
    thread.commits.compact(COMPACTION);
    assert_eq!(thread.next(600), Task::Compact(COMPACTION));
    assert_eq!(thread.next(600), Task::Write, "a compaction may have freed enough space");
    assert_eq!(thread.batch.len(), 1, "the same commit as before");
    assert_eq!(thread.written(601), Some(WriteId(1)));
    assert_eq!(thread.next(601), Task::Write);
    // During shutdown, the log does not wait for free space.
    thread.commits.stop();
    thread.commits.handle_failure(Time(602), &no_space());
    assert!(thread.commits.take_report().failed.is_some());
    assert_eq!(thread.next(602), Task::End);
}

#[test]
fn an_idle_log_is_attested_after_a_compaction() {
    let mut thread = Thread::default();
    thread.commits.compact(COMPACTION);
    assert_eq!(thread.next(7), Task::Compact(COMPACTION));
    thread.commits.handle_compacted(COMPACTION.through);
    assert_eq!(thread.next(7), Task::Attest(Index(0)));
    assert_eq!(thread.next(7), Task::Wait(None));
}

#[test]
fn after_a_failed_write_no_other_write_is_tried() {
    let mut thread = Thread::default();
    thread.submit(1);
    assert_eq!(thread.next(0), Task::Write);
    thread.submit(2);
    thread.commits.handle_failure(Time(1), &WriteError::Failed(io::Error::other("broken")));
    let report = thread.commits.take_report();
    assert!(report.failed.is_some() && report.durable.is_none());
    thread.commits.compact(COMPACTION);
    assert_eq!(thread.next(1000), Task::End);
}
