//! Group commit for the write-ahead log (WAL): batches queued writes so that one fsync covers many
//! of them, and tracks which writes are durable.
//!
//! A batch is simply everything that was queued while the previous batch was being written, so
//! batches grow with the load and need no timer:
//!
//! ```text
//! submit write 1          the batch [1] is written and synced
//! submit writes 2, 3, 4   they queue up behind the fsync in progress
//! fsync finishes          write 1 is reported durable; the next batch is [2, 3, 4]
//! fsync finishes          write 4 is reported durable, which implies 2 and 3
//! idle for 1 s            the last batch is attested
//! ```
//!
//! To *attest* a batch is to write one more block, which records that the batch was synced. If the
//! batch is later found to be invalid, recovery then knows that it is corrupt and was not merely
//! torn by a crash.
//!
//! [`GroupCommit`] has no thread, clock or disk of its own. The server's WAL thread and the
//! simulator both drive it in the same way: they take a [`Task`], execute it, and report the
//! result.

use raftwright_core::{Index, LogId, Time, WriteId};
use raftwright_log::{Write, WriteError};

use crate::replica::Compaction;

/// Idle time after which the last batch is attested, in milliseconds. A busy log needs no separate
/// attestation, because every write also records that the previous batch was synced.
const ATTEST_AFTER_MS: u64 = 1000;

/// Delay before retrying a log write that failed because the disk was full, in milliseconds.
pub const NO_SPACE_RETRY_MS: u64 = 500;

/// A deadline that is always in the past.
const IMMEDIATELY: Time = Time(0);

/// The queue of WAL writes and the state of the batch in progress.
#[derive(Debug, Default)]
pub struct GroupCommit {
    queued: Vec<Write>,
    /// The newest write ID in the queue.
    queued_write_id: WriteId,
    compaction: Option<Compaction>,
    /// The newest write ID in the batch in progress.
    writing: WriteId,
    /// When to retry a batch that failed because the disk was full.
    retry_at: Option<Time>,
    /// When to attest the last batch, or `None` if no attestation is pending.
    attest_at: Option<Time>,
    /// The highest index that is both committed and durable in this log.
    commit_hint: Index,
    is_stopping: bool,
    has_failed: bool,
    report: CommitReport,
}

/// The next task for the WAL thread.
#[derive(Debug, PartialEq, Eq)]
pub enum Task {
    /// Compact the log, then call [`GroupCommit::handle_compacted`].
    Compact(Compaction),
    /// Write and fsync the batch. On success, call [`GroupCommit::handle_written`] and clear the
    /// batch. On failure, call [`GroupCommit::handle_failure`] and keep the batch for a retry.
    Write,
    /// Write a block that records this commit index and that the last batch was synced. Call
    /// [`GroupCommit::handle_failure`] if that fails.
    Attest(Index),
    /// Wait until something is queued, or until the given deadline.
    Wait(Option<Time>),
    /// Exit the thread.
    End,
}

/// The results of completed log writes and compactions, to be passed to the replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitReport {
    /// The newest write ID that is durable. All earlier writes are durable too.
    pub durable: Option<WriteId>,
    /// Set after a compaction: the log now begins after this entry.
    pub start: Option<LogId>,
    /// The error message if writes are blocked by a full disk. It is reported once for each blocked
    /// batch.
    pub no_space: Option<String>,
    /// The error message if the log can no longer be written. After a failed write or fsync, the
    /// contents of the disk are unknown, so the process must exit (rule R11 in
    /// `docs/learn/paper-to-code.md`).
    pub failed: Option<String>,
}

impl GroupCommit {
    /// Queues a write for the next batch. `write_id` is `None` if nothing is waiting for this write
    /// to become durable.
    pub fn submit(&mut self, write_id: Option<WriteId>, write: Write) {
        self.queued.push(write);
        self.queued_write_id = write_id.unwrap_or(self.queued_write_id);
        // If a batch is blocked by a full disk, retry it immediately. A new segment may be
        // available by now, and this write could be a vote, which must not be delayed.
        if self.retry_at.is_some() {
            self.retry_at = Some(IMMEDIATELY);
        }
    }

    /// Records the commit index for the next attestation. Usually an attestation is already
    /// scheduled. If not, this schedules one and returns `true`, and the caller must wake the WAL
    /// thread.
    pub fn note_commit(&mut self, commit_hint: Index) -> bool {
        self.commit_hint = commit_hint;
        if self.attest_at.is_some() {
            return false;
        }
        self.attest_at = Some(IMMEDIATELY);
        true
    }

    /// Requests a log compaction. It runs before any pending write.
    pub fn compact(&mut self, compaction: Compaction) {
        self.compaction = Some(compaction);
        // Without a margin, a full disk or an erasure waits for the files that an attestation can free.
        if compaction.keep_bytes == 0 {
            self.attest_at = Some(IMMEDIATELY);
        }
    }

    /// Begins a shutdown. Writes that are already queued are still written.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns the next task for the WAL thread.
    ///
    /// For [`Task::Write`], `batch` contains the writes. The caller passes the same vector on every
    /// call. If it still holds a batch that failed because the disk was full, that batch is
    /// retried. Otherwise it is filled with everything that is queued.
    pub fn next(&mut self, now: Time, batch: &mut Vec<Write>) -> Task {
        if self.has_failed {
            return Task::End;
        }
        if let Some(compaction) = self.compaction.take() {
            // The compaction may free enough space for a blocked batch, so retry the batch right
            // after it.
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

        // Only start a new batch if none is waiting for a retry. A retried batch keeps its original
        // contents and write ID.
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

    /// Records that the current batch is durable. This does not cover writes that were queued while
    /// the batch was being written.
    ///
    /// # Panics
    /// Panics if the log has already failed, because after a failed fsync a later fsync can succeed
    /// without having written the data.
    pub fn handle_written(&mut self, now: Time) {
        assert!(!self.has_failed, "a write was reported as durable after the log failed");
        self.report.durable = Some(self.writing);
        self.retry_at = None;
        self.attest_at = Some(now + ATTEST_AFTER_MS);
    }

    /// Records that a compaction has finished and that the log now begins after the entry `start`.
    pub fn handle_compacted(&mut self, start: LogId) {
        self.report.start = Some(start);
        // Schedule an attestation, because the log may need to record its new start even if no
        // further write follows.
        self.attest_at.get_or_insert(IMMEDIATELY);
    }

    /// Records that the last write or attestation failed.
    ///
    /// If the disk is full, the write is retried indefinitely, because its operations have already
    /// been admitted. Any other error is fatal. During shutdown, a full disk is fatal too.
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

    /// Returns the results of the writes and compactions that have finished since the last call.
    pub fn take_report(&mut self) -> CommitReport {
        std::mem::take(&mut self.report)
    }
}
