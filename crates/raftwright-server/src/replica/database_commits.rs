//! When a [state machine on disk](crate::DiskStateMachine) commits, and how long its snapshot files are kept.
//!
//! A commit in this file is a transaction of the database, not Raft's commit of an entry.
//!
//! The database takes the place of the newest snapshot, and a commit follows the same rules: it contains only entries
//! that are durable in this member's log, and the log is compacted only up to the last commit. A snapshot file is
//! written only for a peer or a backup.

use raftwright_core::{Index, LogId, Time};

use super::Replica;
use crate::state_machine::Persistence;

/// Bytes of a commit record that add one interval to the time between two commits.
const COMMIT_RECORD_BYTES_PER_INTERVAL: u64 = 4 * 1024 * 1024;
/// Commit intervals for which a snapshot file is kept after it was last needed. An interrupted transfer can then
/// resume with the same file, and a backup has time to open it.
const KEEP_INTERVALS: u64 = 60;
/// Commit intervals before a snapshot file is written again after the disk had no room for it.
pub(super) const RETRY_INTERVALS: u64 = 3;
/// Commit intervals for which a stop waits for the last commit.
const STOP_INTERVALS: u64 = 10;

/// Maximum number of early commits that scans can cause in one commit interval. Commands wait during each commit.
const HURRIED_PER_INTERVAL: u64 = 20;

/// The commits of a state machine on disk, and its snapshot files.
#[derive(Debug, Default)]
pub(super) struct DatabaseCommits {
    /// Last entry in the database.
    pub(super) at: LogId,
    /// Time of the next commit; `None` if there are no changes.
    due: Option<Time>,
    /// Bytes of the entries that were given to the state machine since the last commit.
    pub(super) bytes: u64,
    /// The member is stopping: the next commit is its last, and it applies no more entries.
    pub(super) is_final: bool,
    /// Snapshot file that this member wrote, while it is kept.
    pub(super) file: Option<LogId>,
    /// Times until which the file is kept for a backup, and for a peer.
    pub(super) backup_until: Time,
    pub(super) peer_until: Time,
    /// The data directory may contain snapshot files that the database has made obsolete.
    pub(super) has_snapshot_files: bool,
}

impl DatabaseCommits {
    /// Creates the state for a database that ends with this entry. An earlier start may have left files.
    pub(super) fn new(at: LogId) -> Self {
        Self { at, has_snapshot_files: true, ..Self::default() }
    }
}

impl Replica {
    /// Returns the time until which a snapshot file is kept if it was last needed at `now`.
    pub(super) fn keep_file_until(&self, now: Time) -> Time {
        now + KEEP_INTERVALS * self.limits.commit_interval
    }

    /// Returns the time of the next commit, with or without a snapshot file after it.
    pub(super) fn database_commit_due_at(&self) -> Option<Time> {
        self.database_commits.as_ref()?.due.into_iter().chain(self.snapshots.file_due_at()).min()
    }

    /// Returns the last entry in the database; `None` if the state is in memory.
    #[must_use]
    pub fn database_index(&self) -> Option<Index> {
        self.database_commits.as_ref().map(|commits| commits.at.index)
    }

    /// Brings the next commit forward, if there are changes.
    pub(crate) fn hurry_database_commit(&mut self, now: Time) {
        let soon = now + self.limits.commit_interval / HURRIED_PER_INTERVAL;
        if let Some(DatabaseCommits { due: Some(due), .. }) = &mut self.database_commits {
            *due = soon.min(*due);
        }
    }

    /// Returns the time at which snapshot files are removed.
    fn files_expire_at(&self) -> Option<Time> {
        let commits = self.database_commits.as_ref()?;
        if !commits.has_snapshot_files || self.snapshots.uses_files() {
            return None;
        }
        Some(commits.backup_until.max(commits.peer_until))
    }

    /// Returns the time of the next commit or removal of snapshot files. A commit that waits for the disk or for a
    /// job needs no deadline, because the end of that work causes a step.
    pub(super) fn next_database_deadline(&self) -> Option<Time> {
        if self.needs_step {
            return None;
        }
        if self.is_machine_busy() || self.raft.durable_index() < self.machine.applied() {
            return self.files_expire_at();
        }
        [self.database_commit_due_at(), self.files_expire_at()].into_iter().flatten().min()
    }

    /// Compacts the log if the state machine has just committed, and plans its next commit.
    pub(super) fn follow_database_commits(&mut self, now: Time) {
        let (Some(commits), Some(database)) = (&mut self.database_commits, self.machine.database)
        else {
            return;
        };
        let has_committed = database.at.index > commits.at.index;
        if has_committed {
            commits.at = database.at;
            commits.due = None;
            commits.has_snapshot_files = true;
            commits.bytes = 0;
        }
        if self.machine.applied() > commits.at.index {
            let intervals = 1 + database.record_bytes / COMMIT_RECORD_BYTES_PER_INTERVAL;
            let is_urgent = commits.is_final || commits.bytes >= self.limits.commit_bytes;
            let due = if is_urgent { now } else { now + intervals * self.limits.commit_interval };
            commits.due = Some(commits.due.map_or(due, |planned| planned.min(due)));
        }
        if has_committed {
            self.snapshots.note_database_commit(database.at);
            self.compact_log();
        }
    }

    /// Removes the snapshot files once no peer and no backup needs them, and compacts the log that was kept for them.
    pub(super) fn expire_files(&mut self, now: Time) {
        if self.files_expire_at().is_none_or(|at| now < at) {
            return;
        }
        let Some(commits) = &mut self.database_commits else { return };
        commits.has_snapshot_files = false;
        // A file beyond this index is a leader's snapshot. The log depends on it until the database is filled from
        // it.
        self.ready.discarded = Some(commits.at.index);
        if commits.file.take().is_some() {
            self.compact_log();
        }
    }

    /// Returns `true` if there is a snapshot file to send to a peer. Otherwise requests one, which is sent when the
    /// core next asks for a transfer.
    pub fn prepare_snapshot_to_send(&mut self) -> bool {
        let first = self.raft.log_start().index.max(Index(1));
        let is_ready =
            self.persistence() != Persistence::Database || self.snapshot_to_send().index >= first;
        if !is_ready {
            self.snapshots.request_file();
        }
        is_ready
    }

    /// Returns the last entry of the snapshot that peers are sent; `0@0` if there is none.
    pub(crate) fn snapshot_to_send(&self) -> LogId {
        let file = |commits: &DatabaseCommits| commits.file.unwrap_or_default();
        self.database_commits.as_ref().map_or(self.snapshots.newest, file)
    }

    /// Stops applying entries, and commits those that are applied. Returns the time until which a stop waits for
    /// that; `None` if the state is in memory, or this was called before.
    pub(crate) fn begin_last_database_commit(&mut self, now: Time) -> Option<Time> {
        let commits = self.database_commits.as_mut()?;
        if commits.is_final {
            return None;
        }
        commits.is_final = true;
        if commits.due.is_some() {
            commits.due = Some(now);
        }
        self.needs_step = true;
        Some(now + STOP_INTERVALS * self.limits.commit_interval)
    }

    /// Returns `true` after [`Self::begin_last_database_commit`].
    pub(crate) fn is_last_database_commit_begun(&self) -> bool {
        self.database_commits.as_ref().is_some_and(|commits| commits.is_final)
    }

    /// Returns `true` if the state machine is on disk, and is running a job or has uncommitted changes.
    pub(crate) fn has_database_changes(&self) -> bool {
        let has_changes =
            |commits: &DatabaseCommits| commits.due.is_some() || self.is_machine_busy();
        self.diverged_at.is_none() && self.database_commits.as_ref().is_some_and(has_changes)
    }
}
