//! Group commit: decides what the log's thread does next, and which writes are reported as durable.
//!
//! This type has no thread, no clock and no disk. The log's thread of a server calls it, and so
//! does the simulator: both take a [`Task`], execute it, and report the result.

use raftwright_core::{Index, LogId, Time, WriteId};
use raftwright_log::{Write, WriteError};

use crate::replica::Compaction;

/// Milliseconds without a write after which the last batch is *attested*: a further block records that it was synced.
/// The next write would record that too.
const ATTEST_AFTER_MS: u64 = 1000;

/// Milliseconds after which a batch that found no room on the disk is tried again.
const NO_SPACE_RETRY_MS: u64 = 500;

/// A deadline that has always passed.
const AT_ONCE: Time = Time(0);

/// Queue of writes to a log, and the state of the batch in progress.
#[derive(Debug, Default)]
pub struct GroupCommit {
    queued: Vec<Write>,
    /// Newest write id in the queue.
    queued_write_id: WriteId,
    compaction: Option<Compaction>,
    /// Newest write id of the batch in progress.
    writing: WriteId,
    /// Time at which a batch that found no room is tried again.
    retry_at: Option<Time>,
    /// Time at which the last batch is attested; `None` if that is done.
    attest_at: Option<Time>,
    /// Highest index that is committed, and durable in this log.
    commit_hint: Index,
    is_stopping: bool,
    has_failed: bool,
    report: CommitReport,
}

/// Next task of the thread that writes the log: write a batch, compact, wait, or end.
#[derive(Debug, PartialEq, Eq)]
pub enum Task {
    /// Free space in the log, then call [`GroupCommit::handle_compacted`].
    Compact(Compaction),
    /// Write the batch and sync it, then call [`GroupCommit::handle_written`] and clear the batch, or call
    /// [`GroupCommit::handle_failure`] and keep it.
    Write,
    /// Write a block that records that the last batch was synced, with this commit hint. Call
    /// [`GroupCommit::handle_failure`] if that fails.
    Attest(Index),
    /// Wait until something is queued, or until this time.
    Wait(Option<Time>),
    /// End the thread.
    End,
}

/// Results of finished log writes and compactions, for the replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitReport {
    /// Newest write id that is durable, with all before it.
    pub durable: Option<WriteId>,
    /// Last entry before the start of the log, after a compaction.
    pub start: Option<LogId>,
    /// Reason why writes wait for room. Reported once for each batch that waits.
    pub no_space: Option<String>,
    /// Reason why the log cannot be written. After a failed write or sync the contents of the disk
    /// are unknown (rule R11), and the process must end.
    pub failed: Option<String>,
}

impl GroupCommit {
    /// Queues a log write for the next group commit. Without a write id, nothing waits for it to be
    /// durable.
    pub fn submit(&mut self, write_id: Option<WriteId>, write: Write) {
        self.queued.push(write);
        self.queued_write_id = write_id.unwrap_or(self.queued_write_id);
        // Retry at once: a new segment may exist by now, and a vote must not be delayed.
        if self.retry_at.is_some() {
            self.retry_at = Some(AT_ONCE);
        }
    }

    /// Keeps a commit hint for the next attestation. Usually one is planned already. If not, this plans one and returns
    /// `true`, and the log's thread must wake up.
    pub fn note_commit(&mut self, commit_hint: Index) -> bool {
        self.commit_hint = commit_hint;
        let is_unplanned = self.attest_at.is_none();
        self.attest_at.get_or_insert(AT_ONCE);
        is_unplanned
    }

    /// Requests a compaction of the log, which runs before any other write.
    pub fn compact(&mut self, compaction: Compaction) {
        self.compaction = Some(compaction);
    }

    /// Stops the queue of log writes. Writes that are already queued are still written.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns the next task of the thread that writes the log. For [`Task::Write`], `batch`
    /// contains the writes: everything that is queued, or the previous batch if there was no room
    /// for it.
    pub fn next(&mut self, now: Time, batch: &mut Vec<Write>) -> Task {
        if self.has_failed {
            return Task::End;
        }
        if let Some(compaction) = self.compaction.take() {
            // The compaction may free enough room.
            if self.retry_at.is_some() {
                self.retry_at = Some(now);
            }
            return Task::Compact(compaction);
        }
        if let Some(at) = self.retry_at
            && now < at
            && !self.is_stopping
        {
            return Task::Wait(Some(at));
        }

        // A batch that found no room is tried again as it is, with its own write id.
        if batch.is_empty() && !self.queued.is_empty() {
            std::mem::swap(batch, &mut self.queued);
            self.writing = self.queued_write_id;
        }
        if !batch.is_empty() {
            return Task::Write;
        }

        if self.attest_at.is_some_and(|at| at <= now || self.is_stopping) {
            self.attest_at = None;
            return Task::Attest(self.commit_hint);
        }
        if self.is_stopping { Task::End } else { Task::Wait(self.attest_at) }
    }

    /// Records that the current batch of log writes is durable. Writes that were queued meanwhile
    /// are not.
    ///
    /// # Panics
    /// The log has failed before. A later sync may succeed without having written the data.
    pub fn handle_written(&mut self, now: Time) {
        assert!(!self.has_failed, "no write is durable after the log has failed");
        self.report.durable = Some(self.writing);
        self.retry_at = None;
        self.attest_at = Some(now + ATTEST_AFTER_MS);
    }

    /// Records that a compaction has ended: the log now begins after the entry `start`.
    pub fn handle_compacted(&mut self, start: LogId) {
        self.report.start = Some(start);
        // The log may have to record its new beginning, even if no write follows.
        self.attest_at.get_or_insert(AT_ONCE);
    }

    /// Records that the last log write or attestation failed. A write that failed for lack of disk
    /// space is retried without limit, because its operations were admitted. Any other error is
    /// final, and so is every error while the queue stops.
    pub fn handle_failure(&mut self, now: Time, error: &WriteError) {
        if matches!(error, WriteError::NoSpace { .. }) && !self.is_stopping {
            if self.retry_at.is_none() {
                self.report.no_space = Some(error.to_string());
            }
            self.retry_at = Some(now + NO_SPACE_RETRY_MS);
            return;
        }
        self.has_failed = true;
        self.report.failed = Some(error.to_string());
    }

    /// Returns the results of the log writes and compactions that finished since the last call.
    pub fn take_report(&mut self) -> CommitReport {
        std::mem::take(&mut self.report)
    }
}
