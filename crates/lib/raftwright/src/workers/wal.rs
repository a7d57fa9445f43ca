//! The thread that writes the write-ahead log (WAL).
//!
//! [`GroupCommit`] decides what goes into each batch and which results are reported. This module
//! supplies the thread, the clock and the disk I/O.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftwright_core::{Index, Time, WriteId};
use raftwright_log::{LogWriter, Write, WriteCounters};
use raftwright_replica::replica::Compaction;
use raftwright_replica::storage::group_commit::{CommitReport, GroupCommit, Task};
use tokio::sync::Notify;

use crate::observe::Observed;
use crate::threads::{JoinOnDrop, lock};
use crate::workers::helper::warn_if_unrecorded;
use crate::{Failure, FailureClass, notice};

/// Handle to the WAL thread.
#[derive(Debug)]
pub(crate) struct Wal {
    shared: Arc<SharedCommits>,
    _thread: JoinOnDrop,
}

/// The queue of log writes, shared between the reactor (the event loop) and the WAL thread.
#[derive(Debug, Default)]
struct SharedCommits {
    commits: Mutex<GroupCommit>,
    /// Wakes the WAL thread when there is a new task.
    ready: Condvar,
    /// Wakes the reactor when there are results.
    wake: Arc<Notify>,
    has_panicked: AtomicBool,
}

impl Wal {
    /// Starts the WAL thread. `wake` is notified whenever [`Self::take_report`] has new results.
    pub(crate) fn start(
        writer: LogWriter,
        wake: Arc<Notify>,
        observed: Arc<Observed>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(SharedCommits { wake, ..SharedCommits::default() });
        let thread_shared = Arc::clone(&shared);
        let thread = notice::spawn("raft-wal", move || {
            if catch_unwind(AssertUnwindSafe(|| run(writer, &thread_shared, &observed))).is_err() {
                // Tell the reactor, because the queued writes will never complete.
                thread_shared.has_panicked.store(true, Ordering::Release);
                thread_shared.wake.notify_one();
            }
        })?;
        Ok(Self { shared, _thread: JoinOnDrop(Some(thread)) })
    }

    /// Queues a durable write to the log. If `write_id` is `None`, its completion is not reported.
    pub(crate) fn submit(&self, write_id: Option<WriteId>, write: Write) {
        self.shared.update_queue(|commits| commits.submit(write_id, write));
    }

    /// Records the commit index, which is stored with the next attestation. An attestation is a WAL
    /// block that confirms that the preceding batch was synced to disk.
    pub(crate) fn note_commit(&self, commit_hint: Index) {
        let has_task = lock(&self.shared.commits).note_commit(commit_hint);
        if has_task {
            self.shared.ready.notify_one();
        }
    }

    /// Requests a log compaction, which runs before any queued write.
    pub(crate) fn compact(&self, compaction: Compaction) {
        self.shared.update_queue(|commits| commits.compact(compaction));
    }

    /// Returns the results of the log writes since the last call. Fails if a write has failed or
    /// the WAL thread has panicked.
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
    /// Stops the WAL thread, which first writes and attests everything that is queued.
    fn drop(&mut self) {
        self.shared.update_queue(GroupCommit::stop);
    }
}

impl SharedCommits {
    /// Updates the queue and wakes the WAL thread.
    fn update_queue(&self, update: impl FnOnce(&mut GroupCommit)) {
        update(&mut lock(&self.commits));
        self.ready.notify_one();
    }

    /// Records the result of a log write or compaction, and wakes the reactor.
    fn record_result(&self, update: impl FnOnce(&mut GroupCommit)) {
        update(&mut lock(&self.commits));
        self.wake.notify_one();
    }

    /// Blocks until the WAL thread has a task to run.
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

/// Runs the WAL thread: executes tasks until a write fails fatally or the [`Wal`] is dropped.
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
            Task::End => {
                warn_if_unrecorded(writer.close());
                return observed.record_log_write_end();
            }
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
            lineage: Default::default(),
        };
        data.set_identity(NodeState::Member(identity)).unwrap();
        let log = data.open_log(raftwright_log::Options::default()).unwrap();
        let wake = Arc::new(Notify::new());
        let wal =
            Wal::start(log.writer, Arc::clone(&wake), Observed::new(".".as_ref(), Duration::MAX))
                .unwrap();
        // Entry 5 cannot follow an empty log, so the writer panics.
        let entry = encode_entry(Index(5), Term(1), Kind::NOOP, &[]);
        let write = Write { first: Index(5), count: 1, entries: vec![entry], ..Write::default() };
        wal.submit(Some(WriteId(1)), write);
        let woken = tokio::time::timeout(Duration::from_secs(20), wake.notified()).await;
        assert!(woken.is_ok(), "the reactor was not woken");
        assert_eq!(wal.take_report().map_err(|it| it.class), Err(FailureClass::Panicked));
    }
}
