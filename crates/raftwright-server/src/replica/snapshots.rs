//! Snapshots and log compaction (Raft thesis, chapter 5).
//!
//! The log cannot grow forever, so each member periodically writes a snapshot of its state and
//! deletes the entries that the snapshot covers. This module decides when to take a snapshot and
//! how much of the log to delete. It also installs snapshots received from the leader.
//!
//! A snapshot contains only entries that are durable in this member's log, and the log is compacted
//! only after the snapshot is durable.
//!
//! # Example
//!
//! With the default [`SnapshotLimits`] and plenty of disk space:
//!
//! 1. The last snapshot was 100 MiB, so the next is due after four times as much new log, which is
//!    400 MiB.
//! 2. The leader reaches that size at applied index 9000. Once entry 9000 is durable, a job copies
//!    the state, and another thread writes the copy to disk.
//! 3. A connected follower has received entries only up to 8500. The leader therefore compacts up
//!    to 8500 instead of 9000, and keeps another 64 MiB before that index.
//! 4. If the log is still larger than 2 GiB, the leader ignores the follower and compacts up to
//!    9000, again keeping 64 MiB. A follower that needs deleted entries receives the snapshot.
//!
//! If the state is kept in files, a snapshot is a cheap *checkpoint* that only lists those files,
//! and the log is kept in proportion to the state. With 100 MiB of files, a checkpoint is due after
//! at most 25 MiB of log, and half as much is kept before it while all members are connected.

use std::collections::BTreeMap;

use raftwright_core::{
    Index, Input, LogId, NodeId, Snapshot, SnapshotRefused, Term, Time, WriteId,
};
use raftwright_log::{LogWriter, SnapshotInfo};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Outcome, Reason, Refusal};

use super::database_commits::RETRY_INTERVALS;
use super::frozen_state::FrozenState;
use super::machine::Machine;
use super::{Condition, InstalledSnapshot, LogRead, Origin, Replica};
use crate::state_machine::Persistence;

/// Delay before retrying a failed snapshot, in milliseconds.
const RETRY_MS: u64 = 10_000;

/// The next snapshot is due when the log has grown by this multiple of the last snapshot's size.
/// Large snapshots are thus taken less often.
const LOG_PER_SNAPSHOT: u64 = 4;
/// Upper bound on the log growth between two snapshots, as a multiple of [`SnapshotLimits::bytes`].
const STRETCH_MAX: u64 = 4;
/// Snapshot size in bytes above which the bound of [`STRETCH_MAX`] grows with the snapshot. With a
/// fixed bound, a 10 GB state would write ten bytes of snapshot for each byte of log.
const LARGE_SNAPSHOT_BYTES: u64 = 1024 * 1024 * 1024;
/// On a nearly full disk, the log growth between two snapshots can shrink to
/// [`SnapshotLimits::bytes`] divided by this number.
const SHRINK_MAX: u64 = 16;
/// A checkpoint is due when the log has grown by the size of the state divided by this number.
const STATE_PER_CHECKPOINT: u64 = 4;
/// Log growth in bytes below which a small state does not make checkpoints more frequent.
const CHECKPOINT_LOG_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Limits for taking snapshots and compacting the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotLimits {
    /// Bytes of new log after which a snapshot is taken.
    ///
    /// After a large snapshot, the threshold rises to at most four times this value, plus half of
    /// the amount by which that snapshot exceeds 1 GiB. The threshold is lowered if the disk is
    /// nearly full.
    ///
    /// For a state that is kept in files, the threshold is also lowered to a quarter of the state's
    /// size, but not below 16 MiB or a sixteenth of this value.
    pub bytes: u64,
    /// Number of new entries after which a snapshot is taken, regardless of their size.
    pub entries: u64,
    /// Bytes of log that are kept before a snapshot, so that a slightly lagging member can catch up
    /// without the snapshot. Less is kept on a small or full disk, and for a small state in files
    /// while all members are connected.
    pub keep_bytes: u64,
    /// Log size in bytes above which entries are deleted even if a peer still needs them.
    ///
    /// If the last snapshot exceeds 1 GiB, the excess is added to this limit. The limit is lowered
    /// on a small or full disk.
    pub log_bytes_max: u64,
    /// Approximate rate limit for sending snapshots, in bytes per second. Unlimited by default.
    pub rate: u64,
}

impl SnapshotLimits {
    /// Returns limits that take a snapshot after `bytes` of new log.
    #[must_use]
    pub fn every(bytes: u64) -> Self {
        Self {
            bytes,
            entries: 4_000_000,
            keep_bytes: (bytes / 4).min(64 * 1024 * 1024),
            // Twice the maximum growth between two snapshots. This leaves room for the entries that
            // arrive while a snapshot is written and sent.
            log_bytes_max: bytes.saturating_mul(2 * STRETCH_MAX).max(1024 * 1024 * 1024),
            rate: u64::MAX,
        }
    }

    /// Returns the bytes of new log after which the next snapshot is due. `last` is the size of the
    /// last snapshot, and `free` is the free space for the log.
    ///
    /// If the disk is filling up, the snapshot is taken early, while there is still room for a
    /// snapshot of the last size. Waiting longer would leave no room to write it, and the log could
    /// not be compacted.
    fn bytes_after(&self, last: u64, free: u64) -> u64 {
        let most = self
            .bytes
            .saturating_mul(STRETCH_MAX)
            .saturating_add(last.saturating_sub(LARGE_SNAPSHOT_BYTES) / 2);
        let usual = last.saturating_mul(LOG_PER_SNAPSHOT).clamp(self.bytes, most);
        usual.min(free.saturating_sub(last).max(self.bytes / SHRINK_MAX))
    }
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::every(256 * 1024 * 1024)
    }
}

/// An instruction to delete entries from the beginning of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Last entry covered by a durable snapshot.
    pub through: LogId,
    /// Last entry that no connected peer still needs from the log.
    pub unneeded: LogId,
    /// Bytes of log to keep although their entries could be deleted.
    pub keep_bytes: u64,
    /// Log size in bytes above which entries up to `through` are deleted even if peers need them.
    pub log_bytes_max: u64,
    /// Bytes of freed WAL segments to keep for reuse, because the log will fill them again before
    /// the next snapshot.
    pub spare_bytes: u64,
}

/// Tracks the newest snapshot, and the snapshots that are being written, sent or installed.
#[derive(Debug, Default)]
pub(super) struct ReplicaSnapshots {
    /// Last entry of the newest durable snapshot, or of the last database commit.
    pub(super) newest: LogId,
    /// Size of the newest snapshot in bytes, excluding files that it shares with other snapshots.
    size: u64,
    /// Size in bytes of the last snapshot that this member wrote, including all its files.
    state_bytes: u64,
    /// Whether the disk was [short of space](Replica::is_short_of_space) at the last step.
    was_short_of_space: bool,
    /// Last entry of the snapshot that is being written.
    pub(super) writing: Option<LogId>,
    /// Commit index at startup. Log growth triggers no snapshot before this index is applied,
    /// because the snapshot would slow down the replay and free little of the log.
    replay_end: Index,
    /// Disk space that the log occupies, in bytes.
    pub(super) log_bytes: u64,
    /// Log size from which growth towards the next snapshot is measured. This is the size when the
    /// last snapshot was started, or less if the log has shrunk since.
    log_bytes_baseline: u64,
    /// Whether a new snapshot file is needed regardless of log growth, for example because a peer
    /// could not use the newest file or the last attempt failed.
    is_file_needed: bool,
    /// The last snapshot that was written because of `is_file_needed`. If a peer cannot use this
    /// snapshot either, it is not rewritten a second time.
    last_rewritten: LogId,
    /// Client requests for a snapshot that has not been started.
    requesters: Vec<Origin>,
    /// Client requests for the snapshot that is being written.
    waiting: Vec<Origin>,
    /// Earliest time for the next attempt after a failed snapshot.
    not_before: Time,
    /// Why the state machine could not take the last snapshot. Cleared when a snapshot succeeds.
    pub(super) error: Option<String>,
    /// Whether a due snapshot is waiting for the applied entries to become durable on this member.
    pub(super) awaits_durable_log: bool,
    /// Peers that are being sent a snapshot, each with an index that the snapshot is known to
    /// cover. The peer will need the log after that index.
    sent: BTreeMap<NodeId, Index>,
    /// Set while a leader's snapshot is installed but the reset of the log is not durable yet.
    /// Holds the snapshot's last entry and the ID of the write that resets the log.
    installing: Option<(LogId, WriteId)>,
    /// The machine restored from a leader's snapshot. Set only while the core decides whether to
    /// install the snapshot.
    arrived: Option<Machine>,
    /// The state that an installed snapshot has replaced. It is freed when the older snapshots are
    /// pruned.
    replaced: Option<Box<Machine>>,
}

impl Compaction {
    /// Deletes entries from the beginning of the log. Returns the ID of the entry just before the
    /// first remaining entry.
    pub fn carry_out(&self, writer: &mut LogWriter) -> LogId {
        writer.expect_growth(self.spare_bytes);
        let start = writer.compact(self.unneeded, self.keep_bytes);
        if writer.bytes() <= self.log_bytes_max {
            return start;
        }
        writer.compact(self.through, self.keep_bytes)
    }
}

impl ReplicaSnapshots {
    /// Creates the state for a member that starts with `machine`. The log that was kept before the
    /// machine's snapshot does not count as growth.
    pub(super) fn new(machine: &Machine, replay_end: Index, limits: &SnapshotLimits) -> Self {
        let newest = machine.restored_snapshot().map(|base| base.at);
        let log_bytes_baseline = if newest.is_some() { limits.keep_bytes } else { 0 };
        let newest = newest.unwrap_or_default();
        Self { newest, size: machine.base_bytes, replay_end, log_bytes_baseline, ..Self::default() }
    }

    /// Records the disk space that the log occupies, which is what a snapshot can free. The sum of
    /// the entry sizes would be too low, because even a few short entries occupy a whole page.
    pub(super) fn set_log_disk_bytes(&mut self, bytes: u64) {
        self.log_bytes = bytes;
        self.log_bytes_baseline = self.log_bytes_baseline.min(bytes);
    }

    /// Records that the snapshot at `at` is being sent to `peer`. The log after that snapshot is
    /// then kept for the peer.
    pub(super) fn note_transfer_start(&mut self, peer: NodeId, at: LogId) {
        self.sent.insert(peer, at.index);
    }

    /// Records that the database has committed all entries up to `at`.
    pub(super) fn note_database_commit(&mut self, at: LogId) {
        self.newest = self.newest.max(at);
    }

    /// Requests a new snapshot file for a peer or a backup, unless one is already being written.
    pub(super) const fn request_file(&mut self) {
        self.is_file_needed |= self.writing.is_none();
    }

    /// Returns when a snapshot file of the database is due, or `None` if no file is needed or one
    /// is being written.
    pub(super) fn file_due_at(&self) -> Option<Time> {
        if self.writing.is_some() {
            return None;
        }
        if !self.requesters.is_empty() {
            // A client's request is due immediately.
            return Some(Time(0));
        }
        self.is_file_needed.then_some(self.not_before)
    }

    /// Returns the last index of the snapshot that is being written, or else of the newest one.
    pub(super) fn last_started(&self) -> Index {
        self.writing.unwrap_or(self.newest).index
    }

    /// Returns `true` while a snapshot is being written.
    pub(super) const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Returns `true` while a snapshot is being written, or is being installed.
    pub(super) const fn is_changing(&self) -> bool {
        self.writing.is_some() || self.installing.is_some()
    }

    /// Returns `true` while a snapshot is being written or sent.
    pub(super) fn uses_files(&self) -> bool {
        self.writing.is_some() || !self.sent.is_empty()
    }

    /// Returns `true` while the reset of the log to a leader's snapshot is not durable yet.
    pub(super) const fn is_resetting_log(&self) -> bool {
        self.installing.is_some()
    }

    /// Records the ID of the write that resets the log to an installed snapshot.
    pub(super) const fn note_log_reset(&mut self, write_id: WriteId) {
        if let Some((_, wait)) = &mut self.installing {
            *wait = write_id;
        }
    }
}

impl Replica {
    // ---- snapshots of this member ---------------------------------------------------------------

    /// Queues a client's request for a snapshot of the applied state.
    pub(super) fn queue_snapshot_request(&mut self, origin: Origin) {
        self.snapshots.requesters.push(origin);
    }

    /// Rejects the client requests for a snapshot that has not been started.
    pub(super) fn refuse_snapshot_requests(&mut self, reason: &Reason) {
        for origin in self.snapshots.requesters.drain(..) {
            self.ready.refuse(origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Forgets the snapshot that is being written, and rejects the requests that wait for it.
    pub(super) fn abandon_snapshot(&mut self, reason: &Reason) {
        self.snapshots.writing = None;
        let waiting = std::mem::take(&mut self.snapshots.waiting);
        self.ready.reply_all(waiting, &Refusal::not_applied(reason.clone()).into());
    }

    /// Returns `true` if this member must write a new snapshot now, or commit its database.
    fn snapshot_is_due(&self, now: Time) -> bool {
        if self.file_repair.holds_checkpoints() {
            return false;
        }
        if self.persistence() == Persistence::Database {
            return self.database_commit_due_at().is_some_and(|due| due <= now);
        }
        let ReplicaSnapshots { writing, is_file_needed, requesters, not_before, .. } =
            &self.snapshots;
        let is_needed =
            self.has_log_outgrown_snapshot() || *is_file_needed || self.is_checkpoint_wanted(now);
        // A client's request ignores the retry delay after a failure.
        writing.is_none() && (!requesters.is_empty() || is_needed && now >= *not_before)
    }

    /// Returns `true` if the log has enough new bytes or entries for the next snapshot.
    fn has_log_outgrown_snapshot(&self) -> bool {
        let snapshots = &self.snapshots;
        let applied = self.machine.applied();
        let entries = applied.0 - snapshots.newest.index.0;
        if entries == 0 || applied < snapshots.replay_end {
            return false;
        }
        let bytes = snapshots.log_bytes.saturating_sub(snapshots.log_bytes_baseline);
        let mut bytes_max = self.log_bytes_between_snapshots();
        if self.persistence() == Persistence::Files {
            bytes_max = self.file_scheduler.stagger(bytes_max);
        }
        bytes >= bytes_max || entries >= self.limits.snapshots.entries
    }

    /// Returns the bytes of new log after which a snapshot is due.
    ///
    /// If the state is kept in files, a snapshot is a cheap checkpoint that only lists those files.
    /// It is taken before the log grows out of proportion to the files, or uses up the disk space
    /// that they need, even if the entries changed nothing.
    fn log_bytes_between_snapshots(&self) -> u64 {
        let free = self.space.own_free;
        let usual = self.limits.snapshots.bytes_after(self.snapshots.size, free);
        match self.persistence() {
            Persistence::Files => {
                let fitting = self.disk_budget().log_between_checkpoints;
                let in_proportion = (self.snapshots.state_bytes / STATE_PER_CHECKPOINT)
                    .max(self.snapshots.size.saturating_mul(LOG_PER_SNAPSHOT))
                    .max(self.limits.snapshots.bytes / SHRINK_MAX)
                    .max(CHECKPOINT_LOG_BYTES_MIN);
                usual.min(in_proportion).min(fitting.max(self.limits.reserved_log_bytes))
            }
            Persistence::Snapshot | Persistence::Database => usual,
        }
    }

    /// Returns the index up to which entries may be applied now.
    ///
    /// A snapshot may contain only entries that are durable on this member. While a snapshot is
    /// due, applying therefore does not run ahead of the disk.
    pub(super) fn apply_bound(&self, now: Time) -> Index {
        if self.is_last_database_commit_begun() {
            return self.machine.applied();
        }
        let bound = self.log.bound;
        if self.snapshot_is_due(now) {
            return bound.min(self.raft.durable_index().max(self.machine.applied()));
        }
        bound
    }

    /// Returns the position of the snapshot that the state machine must take now, if one is due.
    ///
    /// If the newest snapshot is already up to date, this instead answers the waiting clients with
    /// that snapshot.
    pub(super) fn prepare_snapshot(&mut self, now: Time) -> Option<Snapshot> {
        let applied = self.machine.applied();
        let is_due = self.snapshot_is_due(now);
        self.snapshots.awaits_durable_log = is_due && self.raft.durable_index() < applied;
        if !is_due || self.snapshots.awaits_durable_log {
            return None;
        }
        // With a database, `newest` is the last commit, which may have no snapshot file.
        let is_file = self.persistence() != Persistence::Database || applied == Index(0);
        let is_outdated = self.snapshots.is_file_needed || self.is_checkpoint_wanted(now);
        if is_file && applied == self.snapshots.newest.index && !is_outdated {
            let requesters = std::mem::take(&mut self.snapshots.requesters);
            let answer = Answer::Snapshot { at: self.snapshots.newest, bytes: 0 };
            self.ready.reply_all(requesters, &answer);
            return None;
        }
        self.applied_position()
    }

    /// Returns the last applied entry, and the configuration at that entry.
    pub(super) fn applied_position(&self) -> Option<Snapshot> {
        let applied = self.machine.applied();
        let term = self.raft.term_at(applied).ok()?;
        let (membership_index, membership) = self.raft.membership_at(applied)?;
        let at = LogId { term, index: applied };
        let membership = membership.clone();
        Some(Snapshot { at, membership_index, membership })
    }

    /// Asks the driver to write a copy of the state to disk as a snapshot.
    pub(super) fn write_snapshot(&mut self, frozen: FrozenState) {
        // Otherwise, finishing the earlier write would compact the log up to this snapshot, which
        // is not durable yet.
        assert!(self.snapshots.writing.is_none(), "another snapshot is already being written");

        let at = frozen.at();
        self.snapshots.writing = Some(at);
        self.file_scheduler.plan_next_checkpoint();
        self.snapshots.waiting.append(&mut self.snapshots.requesters);
        self.snapshots.log_bytes_baseline = self.snapshots.log_bytes;
        if std::mem::take(&mut self.snapshots.is_file_needed) {
            self.snapshots.last_rewritten = at;
        }
        self.ready.frozen = Some(Box::new(frozen));
    }

    /// Handles the result of writing a snapshot. An error means that the disk had no room for it.
    pub fn handle_snapshot_written(&mut self, now: Time, result: Result<SnapshotInfo, String>) {
        self.begin_call(now);
        let Some(at) = self.snapshots.writing.take() else { return };
        let waiting = std::mem::take(&mut self.snapshots.waiting);
        match result {
            Ok(SnapshotInfo { file_bytes, bytes, .. }) => {
                self.snapshots.newest = self.snapshots.newest.max(at);
                self.snapshots.size = file_bytes;
                self.snapshots.state_bytes = bytes;
                self.snapshots.error = None;
                self.file_scheduler.note_checkpoint(now, file_bytes);
                let until = self.keep_file_until(now);
                if let Some(commits) = &mut self.database_commits {
                    commits.file = Some(at);
                    commits.has_snapshot_files = true;
                    if waiting.is_empty() {
                        commits.peer_until = until;
                    } else {
                        commits.backup_until = until;
                    }
                }
                self.ready.reply_all(waiting, &Answer::Snapshot { at, bytes });
                self.compact_log();
            }
            Err(_) => self.postpone_snapshot(now, waiting, Reason::DiskFull),
        }
    }

    /// Handles a snapshot that was not written because the state machine cannot encode its state,
    /// or cannot restore what it encoded.
    ///
    /// The member keeps serving, because the log still contains all entries after the last good
    /// snapshot.
    pub fn handle_snapshot_unencodable(&mut self, now: Time, error: String) {
        self.begin_call(now);
        if self.snapshots.writing.take().is_none() {
            return;
        }
        let waiting = std::mem::take(&mut self.snapshots.waiting);
        self.postpone_snapshot(now, waiting, Reason::Invalid(format!("snapshot failed: {error}")));
        self.snapshots.error = Some(error);
    }

    /// Rejects the requests that waited for a failed snapshot, and schedules the next attempt.
    fn postpone_snapshot(&mut self, now: Time, waiting: Vec<Origin>, reason: Reason) {
        // With a database, log compaction does not need a snapshot file, so there is no automatic
        // retry. If a peer needs the file, the core asks again. The delay is shorter in that case,
        // because there is no older file to send.
        let has_database = self.persistence() == Persistence::Database;
        let pause =
            if has_database { RETRY_INTERVALS * self.limits.commit_interval } else { RETRY_MS };
        self.snapshots.not_before = now + pause;
        self.snapshots.is_file_needed = !has_database;
        self.refuse_resyncs(&reason);
        self.ready.reply_all(waiting, &Refusal::not_applied(reason).into());
    }

    // ---- compaction of the log ------------------------------------------------------------------

    /// Requests a compaction of the log, if the newest durable snapshot covers entries in it.
    pub(super) fn compact_log(&mut self) {
        let through = self.snapshots.newest;
        if through.index <= self.raft.log_start().index {
            return;
        }
        let unneeded = self.last_unneeded_entry(through.index);
        let excess = self.snapshots.size.saturating_sub(LARGE_SNAPSHOT_BYTES);
        let log_bytes_max = self.limits.snapshots.log_bytes_max.saturating_add(excess);
        let (keep_bytes, spare_bytes) = if self.is_short_of_space() {
            (0, 0)
        } else {
            (self.log_bytes_to_keep(), self.log_bytes_between_snapshots())
        };
        self.ready.compaction = Some(Compaction {
            through,
            unneeded,
            keep_bytes,
            log_bytes_max: log_bytes_max.min(self.disk_budget().log_for_peers),
            spare_bytes,
        });
    }

    /// Returns the bytes of log to keep although a snapshot covers them.
    fn log_bytes_to_keep(&self) -> u64 {
        let limit = self.limits.snapshots.keep_bytes.min(self.disk_budget().log_below_snapshot);
        let is_present = |id: &NodeId| *id == self.raft.id() || self.peers.is_linked(*id);
        let are_all_present = self.membership().members.keys().all(is_present);
        if self.persistence() == Persistence::Files && are_all_present {
            return limit.min(self.log_bytes_between_snapshots() / 2);
        }
        limit
    }

    /// Compacts the log when the disk becomes short of space, without waiting for the next
    /// snapshot. Otherwise, writes could be rejected while the log holds entries that it can do
    /// without.
    pub(super) fn release_log_for_space(&mut self) {
        let is_short = self.may_drop_covered_entries() && self.is_short_of_space();
        let was_short = std::mem::replace(&mut self.snapshots.was_short_of_space, is_short);
        if is_short && !was_short {
            self.compact_log();
        }
    }

    /// Returns `true` if the log can do without the entries that the newest snapshot covers.
    fn may_drop_covered_entries(&self) -> bool {
        // After a leader's snapshot was installed, its last entry may not be in the log on disk
        // yet. A repair replays entries from the log.
        self.snapshots.newest.index <= self.raft.durable_index()
            && !self.snapshots.is_resetting_log()
            && self.condition.may_vote()
            && !self.file_repair.holds_checkpoints()
    }

    /// Handles a read that has met a corrupt block of the log. Returns `false` if this member cannot
    /// continue without the entries.
    ///
    /// Entries that are applied are only read for a peer, and a snapshot serves that peer just as
    /// well. The leader must not stop here, because the peer may be the member that the quorum lacks.
    /// The core repeats the read at each heartbeat, until a snapshot covers the corrupt block.
    pub fn bypass_corrupt_entries(&mut self, now: Time, read: LogRead) -> bool {
        if read.first > self.machine.applied() {
            return false;
        }
        self.handle_log_read(now, read.request, None);
        let newest = self.snapshots.newest;
        if newest.index < read.first {
            self.snapshots.request_file();
        } else if self.may_drop_covered_entries() {
            // The block stays on disk until the next compaction, but the core no longer reads it.
            self.handle_compacted(now, newest);
        }
        true
    }

    /// Returns the last entry, at most `through`, that can be deleted without affecting a peer, a
    /// snapshot file or the backup.
    fn last_unneeded_entry(&self, through: Index) -> LogId {
        // A connected peer needs the log from its next index onwards. A peer that is receiving a
        // snapshot needs the log after that snapshot.
        let peers = self.raft.status().peers;
        let for_peers = peers.iter().filter_map(|peer| {
            if peer.installing {
                self.snapshots.sent.get(&peer.id).copied()
            } else if peer.connected {
                Some(peer.match_index.max(peer.next_index.previous()))
            } else {
                None
            }
        });
        // A database can be ahead of its snapshot file, and the file is useless without the log
        // after it.
        let file = self
            .database_commits
            .as_ref()
            .and_then(|commits| commits.file.or(self.snapshots.writing));
        let for_file = file.map(|file| file.index);
        let needed_after = for_peers.chain(for_file).chain(self.log_held_for_backup()).min();

        let index = needed_after.unwrap_or(through).min(through);
        match self.raft.term_at(index) {
            Ok(term) => LogId { term, index },
            Err(_) => self.raft.log_start(),
        }
    }

    /// Handles a finished log compaction. The log on disk now begins after `start`.
    pub fn handle_compacted(&mut self, now: Time, start: LogId) {
        self.begin_call(now);
        if start.index > self.raft.log_start().index {
            self.step_core(now, Input::Compacted { through: start });
        }
    }

    // ---- snapshots sent to peers ----------------------------------------------------------------

    /// Handles a snapshot that could not be sent to a peer.
    pub fn handle_snapshot_failed(&mut self, now: Time, peer: NodeId) {
        self.begin_call(now);
        self.snapshots.sent.remove(&peer);
        self.end_resync(peer, None);
        let until = self.keep_file_until(now);
        if let Some(commits) = &mut self.database_commits {
            commits.peer_until = until;
        }
        self.step_core(now, Input::SnapshotFailed { peer, term: None });
    }

    /// Handles a peer's final response to the snapshot that this member sent. `through` is the last
    /// entry that the snapshot covers.
    pub fn handle_snapshot_answer(
        &mut self,
        now: Time,
        peer: NodeId,
        through: LogId,
        answer: &SnapshotAnswer,
    ) {
        self.begin_call(now);
        self.snapshots.sent.remove(&peer);
        self.end_resync(peer, Some((through, answer)));
        let until = self.keep_file_until(now);
        let input = match answer {
            SnapshotAnswer::Installed => Input::SnapshotSent { peer, through: through.index },
            SnapshotAnswer::NotNewer { commit_index } => {
                Input::SnapshotSent { peer, through: *commit_index }
            }
            SnapshotAnswer::StaleTerm { term } => Input::SnapshotFailed { peer, term: Some(*term) },
            SnapshotAnswer::NoRoom(_) => Input::SnapshotFailed { peer, term: None },
            SnapshotAnswer::Useless(_) => {
                // The snapshot file on this member's disk may be corrupt. The checks at startup did
                // not cover the file if it was written after startup. Write a new file for the next
                // attempt.
                match &mut self.database_commits {
                    Some(commits) => commits.file = None,
                    None => {
                        self.snapshots.is_file_needed |= through != self.snapshots.last_rewritten
                    }
                }
                Input::SnapshotFailed { peer, term: None }
            }
        };
        if let Some(commits) = &mut self.database_commits {
            let is_done = matches!(input, Input::SnapshotSent { .. });
            commits.peer_until = if is_done { now } else { until };
        }
        self.step_core(now, input);
    }

    // ---- snapshots received from a leader -------------------------------------------------------

    /// Handles a received snapshot that is verified and durable. The sender `from` claims to be the
    /// leader of `term`.
    ///
    /// `machine` was restored from the snapshot. If the state machine has a database, the database
    /// is restored later, once the log durably continues from the snapshot.
    pub fn receive_snapshot(&mut self, now: Time, from: NodeId, term: Term, machine: Machine) {
        self.begin_call(now);
        if let Condition::DivergedLog(_) | Condition::FilesLost { .. } = self.condition {
            // The logs have diverged. Installing the snapshot would discard entries that exist only
            // here, and the operator may need them.
            let answer = SnapshotAnswer::Useless("its log has diverged from the leader's".into());
            self.ready.snapshot_answer = Some(answer);
            return;
        }
        let Some(snapshot) = machine.restored_snapshot().cloned() else { return };
        if self.can_repair_from(snapshot.at) {
            // The log already has these entries, so only the state machine needs the snapshot.
            let commit_index = self.raft.commit_index();
            self.ready.snapshot_answer = Some(SnapshotAnswer::NotNewer { commit_index });
            return self.repair_from(machine);
        }
        self.snapshots.arrived = Some(machine);
        self.step_core(now, Input::InstallSnapshot { from, term, snapshot });
        self.snapshots.arrived = None;
    }

    /// Replaces the state machine with the one restored from a leader's snapshot. `kept` is `true`
    /// if the log is kept, and `false` if it is reset to the snapshot.
    pub(super) fn install_snapshot(&mut self, at: LogId, kept: bool) {
        let Some(mut machine) = self.snapshots.arrived.take() else {
            return;
        };
        machine.suppress_output_until(self.machine.shown);
        let skipped = at.index.0.saturating_sub(self.machine.applied().0);
        self.snapshots.replaced = Some(std::mem::replace(&mut self.machine, Box::new(machine)));
        self.start_with_new_state();
        self.verifier.differs_at = None;
        self.jobs.note_replacement();
        self.end_file_repair_by_snapshot();
        // A database still contains the old state at this point. `fill_database` publishes the new
        // state to the application later.
        if self.machine.unloaded.is_none() {
            self.machine.make_current();
        }
        self.clock.observe(self.machine.time);

        self.log.skip_to(at.index, kept);
        self.snapshots.log_bytes_baseline = self.snapshots.log_bytes;
        self.snapshots.newest = at;
        self.snapshots.size = self.machine.base_bytes;
        self.ready.installed = Some(InstalledSnapshot { at, skipped });

        if kept {
            self.report_installed(at);
        } else {
            // Respond to the leader only after the log reset is durable. `note_log_reset` fills in
            // the real write ID.
            self.snapshots.installing = Some((at, WriteId(u64::MAX)));
        }
    }

    /// Finishes installing a snapshot once the reset of the log is durable (rule R9 in
    /// `docs/learn/paper-to-code.md`).
    pub(super) fn handle_reset_persisted(&mut self, through: WriteId) {
        if let Some((at, _)) = self.snapshots.installing.take_if(|(_, write)| *write <= through) {
            self.report_installed(at);
        }
    }

    /// Prunes the snapshots that are older than the installed one, and acknowledges the
    /// installation to the leader.
    fn report_installed(&mut self, at: LogId) {
        self.ready.pruned = Some(at);
        self.ready.replaced = self.snapshots.replaced.take();
        self.ready.snapshot_answer = Some(SnapshotAnswer::Installed);
    }

    /// Tells the leader why this member's Raft core rejected its snapshot.
    pub(super) fn handle_snapshot_refusal(&mut self, why: SnapshotRefused) {
        self.ready.snapshot_answer = Some(match why {
            SnapshotRefused::NotNewer { commit_index } => SnapshotAnswer::NotNewer { commit_index },
            SnapshotRefused::StaleTerm { term } => SnapshotAnswer::StaleTerm { term },
            SnapshotRefused::Invalid => {
                SnapshotAnswer::Useless("no correct leader could have sent it".into())
            }
        });
    }
}
