//! The WAL thread, which writes the log. [`GroupCommit`] decides what is written and reported; this
//! file provides the thread, the clock and the disk.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use raftwright_core::{Index, Time, WriteId};
use raftwright_log::{LogWriter, Write, WriteCounters};
use raftwright_server::replica::Compaction;
use raftwright_server::storage::group_commit::{CommitReport, GroupCommit, Task};
use tokio::sync::Notify;

use crate::observe::Observed;
use crate::threads::{JoinOnDrop, lock};
use crate::{Failure, FailureClass};

/// Handle of the thread that writes the log.
#[derive(Debug)]
pub(crate) struct Wal {
    shared: Arc<SharedCommits>,
    _thread: JoinOnDrop,
}

/// Queue of log writes that the reactor shares with the log's thread.
#[derive(Debug, Default)]
struct SharedCommits {
    commits: Mutex<GroupCommit>,
    ready: Condvar,
    /// Notified when there are results.
    wake: Arc<Notify>,
    has_panicked: AtomicBool,
}

impl Wal {
    /// Starts the thread that writes the log. `wake` is notified whenever there are results.
    pub(crate) fn start(
        writer: LogWriter,
        wake: Arc<Notify>,
        observed: Arc<Observed>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(SharedCommits { wake, ..SharedCommits::default() });
        let thread_shared = Arc::clone(&shared);
        let thread = thread::Builder::new().name("raft-wal".into()).spawn(move || {
            if catch_unwind(AssertUnwindSafe(|| run(writer, &thread_shared, &observed))).is_err() {
                // Queued writes will never be made.
                thread_shared.has_panicked.store(true, Ordering::Release);
                thread_shared.wake.notify_one();
            }
        })?;
        Ok(Self { shared, _thread: JoinOnDrop(Some(thread)) })
    }

    /// Queues a durable write to the log. Without a write id, its completion is not reported.
    pub(crate) fn submit(&self, write_id: Option<WriteId>, write: Write) {
        self.shared.update_queue(|commits| commits.submit(write_id, write));
    }

    /// Keeps a commit hint for the next attestation.
    pub(crate) fn note_commit(&self, commit_hint: Index) {
        let has_task = lock(&self.shared.commits).note_commit(commit_hint);
        if has_task {
            self.shared.ready.notify_one();
        }
    }

    /// Requests a compaction of the log, which runs before all queued writes.
    pub(crate) fn compact(&self, compaction: Compaction) {
        self.shared.update_queue(|commits| commits.compact(compaction));
    }

    /// Returns the results of log writes since the last call, or the failure that ended the log's
    /// thread.
    pub(crate) fn take_report(&self) -> Result<CommitReport, Failure> {
        if self.shared.has_panicked.load(Ordering::Acquire) {
            return Err(Failure::for_panicked_thread());
        }
        let report = lock(&self.shared.commits).take_report();
        match report.failed {
            Some(what) => Err(Failure::new(FailureClass::Disk, what)),
            None => Ok(report),
        }
    }
}

impl Drop for Wal {
    /// Writes what is queued, attests it, and ends the thread.
    fn drop(&mut self) {
        self.shared.update_queue(GroupCommit::stop);
    }
}

impl SharedCommits {
    /// Changes the queue of log writes, and wakes the log's thread.
    fn update_queue(&self, update: impl FnOnce(&mut GroupCommit)) {
        update(&mut lock(&self.commits));
        self.ready.notify_one();
    }

    /// Records the result of a log write or compaction, and wakes the reactor.
    fn record_result(&self, update: impl FnOnce(&mut GroupCommit)) {
        update(&mut lock(&self.commits));
        self.wake.notify_one();
    }

    /// Waits for the next task of the log's thread.
    fn next_task(&self, clock: Instant, batch: &mut Vec<Write>) -> Task {
        let mut commits = lock(&self.commits);
        loop {
            let now = elapsed_since(clock);
            let task = commits.next(now, batch);
            let Task::Wait(until) = task else { return task };
            commits = if let Some(until) = until {
                let pause = Duration::from_millis(until - now);
                let waited = self.ready.wait_timeout(commits, pause);
                waited.unwrap_or_else(PoisonError::into_inner).0
            } else {
                self.ready.wait(commits).unwrap_or_else(PoisonError::into_inner)
            };
        }
    }
}

/// Carries out the tasks of the log's thread until one fails or the [`Wal`] is dropped.
fn run(mut writer: LogWriter, shared: &SharedCommits, observed: &Observed) {
    let clock = Instant::now();
    let mut batch: Vec<Write> = Vec::new();
    loop {
        observed.record_log_write_end();
        let task = shared.next_task(clock, &mut batch);
        observed.record_log_write_start();

        let begun = Instant::now();
        let before = writer.counters();
        let result = match task {
            Task::Compact(compaction) => {
                let start = compaction.carry_out(&mut writer);
                shared.record_result(|commits| commits.handle_compacted(start));
                continue;
            }
            Task::Write => writer.write(&batch),
            Task::Attest(commit_hint) => {
                writer.note_commit(commit_hint);
                writer.attest()
            }
            Task::Wait(_) => continue,
            Task::End => return,
        };
        if let Err(error) = result {
            shared.record_result(|commits| commits.handle_failure(elapsed_since(clock), &error));
            continue;
        }

        if writer.counters() != before {
            observed.record_sync(begun.elapsed());
        }
        let WriteCounters { writes, bytes, .. } = writer.counters();
        observed.counters.log_writes.store(writes, Ordering::Relaxed);
        observed.counters.log_bytes.store(bytes, Ordering::Relaxed);

        if task == Task::Write {
            shared.record_result(|commits| commits.handle_written(elapsed_since(clock)));
            batch.clear();
        }
    }
}

/// Returns the time since `clock`.
fn elapsed_since(clock: Instant) -> Time {
    Time(u64::try_from(clock.elapsed().as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use raftwright_core::{Index, NodeId, Term};
    use raftwright_log::{
        DataDir, Kind, LockHolder, MemberIdentity, NodeState, RealDisk, encode_entry,
    };

    use super::*;

    #[tokio::test]
    async fn a_writer_that_panics_is_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(dir.path()).unwrap());
        let mut data = DataDir::open(disk, LockHolder { pid: 0, address: String::new() }).unwrap();
        let identity = MemberIdentity {
            incarnation: data.identity().incarnation(),
            cluster: 1,
            id: NodeId(1),
            address: ":1".into(),
            initial_members: Vec::new(),
        };
        data.set_identity(NodeState::Member(identity)).unwrap();
        let log = data.open_log(raftwright_log::Options::default()).unwrap();
        let wake = Arc::new(Notify::new());
        let wal = Wal::start(log.writer, Arc::clone(&wake), Observed::new(".".as_ref())).unwrap();
        // An entry that cannot follow the empty log.
        let entry = encode_entry(Index(5), Term(1), Kind::NOOP, &[]);
        let write = Write { first: Index(5), count: 1, entries: vec![entry], ..Write::default() };
        wal.submit(Some(WriteId(1)), write);
        let woken = tokio::time::timeout(Duration::from_secs(20), wake.notified()).await;
        assert!(woken.is_ok(), "the reactor is not told");
        assert_eq!(wal.take_report(), Err(Failure::for_panicked_thread()));
    }
}
