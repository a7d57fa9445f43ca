//! Schedules the commits of a [state machine on disk](crate::DiskStateMachine), and expires its
//! snapshot files.
//!
//! In this file, "commit" means a database transaction, not the commit of a Raft entry.
//!
//! Committing after every entry would be slow, and is unnecessary because entries can be replayed
//! from the log. The database commits periodically instead, and its last commit acts as the
//! member's newest snapshot. It follows the same two rules as a snapshot: a commit contains only
//! entries that are durable in this member's log, and the log is compacted only up to the last
//! commit. A snapshot file is written only when a peer or a backup needs one.
//!
//! # Example
//!
//! With the default commit interval of 1000 ms:
//!
//! 1. The database has committed up to entry 100. Applying entry 101 schedules a commit 1000 ms
//!    later.
//! 2. By then, entries up to 180 are applied, but the log is durable only up to 175. Applying
//!    pauses until entry 180 is durable.
//! 3. The database commits at entry 180, and the log may be compacted up to there.
//! 4. If the member crashes at entry 200, it restarts from entry 180 and replays the rest.

use raftwright_core::{Index, LogId, Time};
use raftwright_log::Entry;

use crate::replica::Replica;
use crate::state_machine::Persistence;

/// A large commit record makes commits less frequent: each time this many bytes fit into the
/// record, the time between two commits grows by one commit interval. The record contains all
/// client sessions, so it can be large.
const COMMIT_RECORD_BYTES_PER_INTERVAL: u64 = 4 * 1024 * 1024;
/// How long a snapshot file is kept after it was last needed, in commit intervals. This lets an
/// interrupted transfer resume with the same file, and gives a backup time to open it.
const KEEP_INTERVALS: u64 = 60;

/// Maximum number of early commits that scans can trigger per commit interval. The limit exists
/// because commands are blocked during each commit.
const EARLY_COMMITS_PER_INTERVAL: u64 = 20;

/// The commit schedule of a state machine on disk, and the lifetime of its snapshot files.
#[derive(Debug, Default)]
pub(crate) struct DatabaseCommits {
    /// The commit interval in milliseconds.
    interval: u64,
    /// Last log entry that the database has committed.
    at: LogId,
    /// When the next commit is due. `None` if there are no uncommitted changes.
    due: Option<Time>,
    /// Payload bytes of the entries that were passed to the state machine since the last commit.
    bytes: u64,
    /// Set during shutdown. No more entries are applied, and the next commit is the last.
    pub(crate) is_final: bool,
    /// Last entry of the snapshot file that this member wrote, for as long as the file is kept.
    file: Option<LogId>,
    /// Time until which the file is kept for a backup.
    backup_until: Time,
    /// Time until which the file is kept for a peer.
    peer_until: Time,
    /// Whether the data directory may contain snapshot files that the database has made obsolete.
    has_snapshot_files: bool,
}

impl DatabaseCommits {
    /// Creates the schedule for a database that has committed up to `at`. Assumes that an earlier
    /// process run has left snapshot files behind.
    pub(crate) fn new(at: LogId, interval: u64) -> Self {
        Self { interval, at, has_snapshot_files: true, ..Self::default() }
    }

    pub(crate) const fn file(&self) -> Option<LogId> {
        self.file
    }

    /// Returns `true` if the database has uncommitted changes.
    pub(crate) const fn has_changes(&self) -> bool {
        self.due.is_some()
    }

    /// Makes the next commit due now, and the last before shutdown.
    pub(crate) const fn begin_last_commit(&mut self, now: Time) {
        self.is_final = true;
        if self.due.is_some() {
            self.due = Some(now);
        }
    }

    /// Counts entries that are passed to the state machine.
    pub(crate) fn count_entries(&mut self, entries: &[Entry]) {
        self.bytes += entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>();
    }

    /// Records that a snapshot file was written at `at`, for a backup or else for a peer.
    pub(crate) fn note_file(&mut self, now: Time, at: LogId, is_for_backup: bool) {
        self.file = Some(at);
        self.has_snapshot_files = true;
        let until = if is_for_backup { &mut self.backup_until } else { &mut self.peer_until };
        *until = now + KEEP_INTERVALS * self.interval;
    }

    /// Makes the next transfer write a new snapshot file.
    pub(crate) const fn forget_file(&mut self) {
        self.file = None;
    }

    /// Keeps the snapshot file for another attempt, unless the peer no longer needs it.
    pub(crate) fn note_transfer_end(&mut self, now: Time, is_done: bool) {
        self.peer_until = if is_done { now } else { now + KEEP_INTERVALS * self.interval };
    }
}

impl Replica {
    /// Returns when the next commit is due, either on schedule or because a snapshot file is
    /// needed.
    pub(crate) fn database_commit_due_at(&self) -> Option<Time> {
        let commits = self.database_commits.as_ref()?;
        [commits.due, self.snapshots.file_due_at()].into_iter().flatten().min()
    }

    /// Returns the index of the last entry that the database has committed, or `None` if the state
    /// machine has no database.
    #[must_use]
    pub fn database_index(&self) -> Option<Index> {
        self.database_commits.as_ref().map(|commits| commits.at.index)
    }

    /// Schedules the next commit earlier, because a scan is waiting for it. Does nothing if there
    /// are no uncommitted changes.
    pub fn hurry_database_commit(&mut self, now: Time) {
        let soon = now + self.limits.commit_interval / EARLY_COMMITS_PER_INTERVAL;
        if let Some(DatabaseCommits { due: Some(due), .. }) = &mut self.database_commits {
            *due = soon.min(*due);
        }
    }

    /// Returns when the snapshot files may be deleted, or `None` if there are none or one is in
    /// use.
    fn files_expire_at(&self) -> Option<Time> {
        let commits = self.database_commits.as_ref()?;
        if !commits.has_snapshot_files || self.snapshots.uses_files() {
            return None;
        }
        Some(commits.backup_until.max(commits.peer_until))
    }

    /// Returns when the next commit or deletion of snapshot files is due.
    ///
    /// A commit that waits for a log write or for a job needs no deadline, because finishing that
    /// work triggers a step anyway.
    pub(crate) fn next_database_deadline(&self) -> Option<Time> {
        if self.step.is_needed {
            return None;
        }
        if self.is_machine_busy() || self.raft.durable_index() < self.machine.applied() {
            return self.files_expire_at();
        }
        [self.database_commit_due_at(), self.files_expire_at()].into_iter().flatten().min()
    }

    /// Schedules the next database commit, and compacts the log if a commit has just finished.
    pub(crate) fn follow_database_commits(&mut self, now: Time) {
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

    /// Deletes the snapshot files once no peer or backup needs them, and compacts the log entries
    /// that were kept for them.
    pub(crate) fn expire_files(&mut self, now: Time) {
        if self.files_expire_at().is_none_or(|at| now < at) {
            return;
        }
        let Some(commits) = &mut self.database_commits else { return };
        commits.has_snapshot_files = false;
        // Keep files beyond this index. Such a file is a snapshot from the leader, and the log
        // depends on it until the database has been restored from it.
        self.ready.discarded = Some(commits.at.index);
        if commits.file.take().is_some() {
            self.compact_log();
        }
    }

    /// Returns `true` if there is a snapshot file to send to a peer. Otherwise schedules writing a
    /// file, which is sent the next time the Raft core asks for a transfer.
    pub fn prepare_snapshot_to_send(&mut self) -> bool {
        let first = self.raft.log_start().index.max(Index(1));
        let is_ready =
            self.persistence() != Persistence::Database || self.snapshot_to_send().index >= first;
        if !is_ready {
            self.snapshots.request_file();
        }
        is_ready
    }

    /// Returns the last entry of the snapshot that would be sent to a peer, or `0@0` if there is no
    /// snapshot.
    pub(crate) fn snapshot_to_send(&self) -> LogId {
        match &self.database_commits {
            Some(commits) => commits.file.unwrap_or_default(),
            None => self.snapshots.newest(),
        }
    }
}
