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
//! A state in memory also gets a snapshot every minute if it has changed, and one at shutdown, so that
//! a restart replays little (`apply/last_save.rs`). A snapshot doubles the memory of such a state, and is due on all
//! members at once. They therefore take turns, so that one memory limit cannot end all of them.
//!
//! If the state is kept in files, a snapshot is a cheap *checkpoint* that only lists those files,
//! and the log is kept in proportion to the state. With 100 MiB of files, a checkpoint is due after
//! at most 25 MiB of log, and half as much is kept before it while all members are connected.

use std::collections::BTreeMap;

use raftwright_core::{
    Index, Input, LogId, NodeId, Raft, Snapshot, SnapshotRejected, Term, Time, WriteId,
};
use raftwright_log::disk_budget::DiskBudget;
use raftwright_log::{LogWriter, SnapshotInfo};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Outcome, Reason, Rejection};

use crate::replica::apply::machine::Machine;
use crate::replica::context::{Context, context};
use crate::replica::repair::copies::NOBODY;
use crate::replica::snapshot::frozen_state::FrozenState;
use crate::replica::{InstalledSnapshot, Limits, LogRead, Origin, Ready, Replica, Summary};
use crate::state_machine::Persistence;

/// Delay before retrying a failed snapshot, in milliseconds.
const RETRY_MS: u64 = 10_000;
/// Delay before retrying a failed snapshot of a database, in commit intervals.
const RETRY_INTERVALS: u64 = 3;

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
/// Each time this many bytes fit into the last snapshot, the next one waits for another
/// [`SnapshotLimits::interval_ms`]. By default, this limits periodic snapshots to 280 KB/s.
const SNAPSHOT_BYTES_PER_INTERVAL: u64 = 16 * 1024 * 1024;
/// A member's turn lasts one second for each time that this many bytes fit into its state.
const TURN_BYTES_PER_SECOND: u64 = 8 * 1024 * 1024;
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
    /// Milliseconds after which a state in memory gets a new snapshot if it has changed. This limits what
    /// a member replays after a crash. The default is a minute.
    ///
    /// The interval is longer by this value for each 16 MiB of the last snapshot.
    pub interval_ms: u64,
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
            interval_ms: 60_000,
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
pub(crate) struct ReplicaSnapshots {
    /// Last entry of the newest durable snapshot, or of the last database commit.
    newest: LogId,
    /// Size of the newest snapshot in bytes, excluding files that it shares with other snapshots.
    size: u64,
    /// Size in bytes of the last snapshot that this member wrote, including all its files.
    state_bytes: u64,
    /// Whether the disk was [short of space](Replica::is_short_of_space) at the last step.
    was_short_of_space: bool,
    /// Last entry of the snapshot that is being written.
    writing: Option<LogId>,
    /// When the last snapshot was started or loaded.
    taken_at: Time,
    /// The cluster time in that snapshot. Unlike `taken_at`, it survives a restart.
    taken_at_cluster_ms: u64,
    /// When it is this member's turn for the snapshot that its log or its timer calls for.
    turn: Option<Time>,
    last_snapshot: LastSnapshot,
    /// Commit index at startup. Log growth triggers no snapshot before this index is applied,
    /// because the snapshot would slow down the replay and free little of the log.
    replay_end: Index,
    /// Disk space that the log occupies, in bytes.
    log_bytes: u64,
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
    error: Option<String>,
    /// Whether a due snapshot is waiting for the applied entries to become durable on this member.
    awaits_durable_log: bool,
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

/// The progress of the snapshot that a state in memory gets at shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LastSnapshot {
    #[default]
    NotStopping,
    Wanted,
    Failed,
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
    pub(crate) fn new(
        machine: &Machine,
        replay_end: Index,
        limits: &SnapshotLimits,
        now: Time,
    ) -> Self {
        let newest = machine.restored_snapshot().map(|base| base.at);
        let log_bytes_baseline = if newest.is_some() { limits.keep_bytes } else { 0 };
        let newest = newest.unwrap_or_default();
        Self {
            newest,
            size: machine.base_bytes,
            taken_at: now,
            taken_at_cluster_ms: machine.time,
            replay_end,
            log_bytes_baseline,
            ..Self::default()
        }
    }

    /// Asks for the snapshot before a shutdown, even if the last attempt has failed.
    pub(crate) const fn begin_last_snapshot(&mut self) {
        self.last_snapshot = LastSnapshot::Wanted;
        self.not_before = Time(0);
    }

    pub(crate) fn has_last_snapshot_failed(&self) -> bool {
        self.last_snapshot == LastSnapshot::Failed
    }

    /// Returns `true` after [`Self::begin_last_snapshot`].
    pub(crate) fn is_stopping(&self) -> bool {
        self.last_snapshot != LastSnapshot::NotStopping
    }

    /// Returns `true` if a shutdown waits for a snapshot at `applied`.
    pub(crate) fn wants_last_snapshot(&self, applied: Index) -> bool {
        self.last_snapshot == LastSnapshot::Wanted && applied > self.newest.index
    }

    /// Returns when a state in memory is due for a snapshot because of its age, if it has changed.
    fn periodic_due_at(&self, machine: &Summary, limits: &SnapshotLimits) -> Option<Time> {
        let has_changed = machine.applied() > self.newest.index;
        let is_replayed = machine.applied() >= self.replay_end;
        if machine.persistence() != Persistence::Snapshot || !has_changed || !is_replayed {
            return None;
        }
        let interval =
            limits.interval_ms.saturating_mul(1 + self.size / SNAPSHOT_BYTES_PER_INTERVAL);
        // Otherwise a member that crashes more often than that would never take a snapshot.
        let is_overdue = machine.time.saturating_sub(self.taken_at_cluster_ms) >= interval;
        // The next release may lack the code for the entries before an upgrade.
        if is_overdue || machine.upgraded_at > self.newest.index {
            return Some(self.taken_at);
        }
        Some(Time(self.taken_at.0.checked_add(interval)?))
    }

    pub(crate) const fn newest(&self) -> LogId {
        self.newest
    }

    pub(crate) const fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub(crate) const fn awaits_durable_log(&self) -> bool {
        self.awaits_durable_log
    }

    /// Records the disk space that the log occupies, which is what a snapshot can free. The sum of
    /// the entry sizes would be too low, because even a few short entries occupy a whole page.
    pub(crate) fn set_log_disk_bytes(&mut self, bytes: u64) {
        self.log_bytes = bytes;
        self.log_bytes_baseline = self.log_bytes_baseline.min(bytes);
    }

    /// Records that a repair has switched to a state that was loaded from the checkpoint at `at`.
    pub(crate) const fn note_repair(&mut self, at: LogId) {
        self.newest = at;
    }

    /// Records that the database has committed all entries up to `at`.
    pub(crate) fn note_database_commit(&mut self, at: LogId) {
        self.newest = self.newest.max(at);
    }

    /// Requests a new snapshot file for a peer or a backup, unless one is already being written.
    pub(crate) const fn request_file(&mut self) {
        self.is_file_needed |= self.writing.is_none();
    }

    /// Returns when a snapshot file of the database is due, or `None` if no file is needed or one
    /// is being written.
    pub(crate) fn file_due_at(&self) -> Option<Time> {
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
    pub(crate) fn last_started(&self) -> Index {
        self.writing.unwrap_or(self.newest).index
    }

    /// Returns `true` while a snapshot is being written.
    pub(crate) const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Returns `true` while a snapshot is being written, or is being installed.
    pub(crate) const fn is_changing(&self) -> bool {
        self.writing.is_some() || self.installing.is_some()
    }

    /// Returns `true` while a snapshot is being written or sent.
    pub(crate) fn uses_files(&self) -> bool {
        self.writing.is_some() || !self.sent.is_empty()
    }

    /// Returns `true` while the reset of the log to a leader's snapshot is not durable yet.
    pub(crate) const fn is_resetting_log(&self) -> bool {
        self.installing.is_some()
    }

    /// Records the ID of the write that resets the log to an installed snapshot.
    pub(crate) const fn note_log_reset(&mut self, write_id: WriteId) {
        if let Some((_, wait)) = &mut self.installing {
            *wait = write_id;
        }
    }

    /// Queues a client's request for a snapshot of the applied state.
    pub(crate) fn queue_request(&mut self, origin: Origin) {
        self.requesters.push(origin);
    }

    /// Rejects the client requests for a snapshot that has not been started.
    pub(crate) fn reject_requests(&mut self, reason: &Reason, ready: &mut Ready) {
        for origin in self.requesters.drain(..) {
            ready.reject(origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Forgets the snapshot that is being written, and rejects the requests that wait for it.
    pub(crate) fn abandon(&mut self, reason: &Reason, ready: &mut Ready) {
        self.writing = None;
        let waiting = std::mem::take(&mut self.waiting);
        ready.reply_all(waiting, &Rejection::not_applied(reason.clone()).into());
    }

    /// Returns `true` if a snapshot must be written now. `is_wanted` is `true` if the growth of the log
    /// or the state machine calls for one.
    fn is_due(&self, now: Time, is_wanted: bool) -> bool {
        let is_needed = is_wanted || self.is_file_needed;
        // A client's request ignores the retry delay after a failure.
        self.writing.is_none()
            && (!self.requesters.is_empty() || is_needed && now >= self.not_before)
    }

    /// Returns `true` if the log has enough new bytes or entries for the next snapshot.
    fn has_log_outgrown(&self, applied: Index, bytes_max: u64, entries_max: u64) -> bool {
        let entries = applied.0 - self.newest.index.0;
        let bytes = self.log_bytes.saturating_sub(self.log_bytes_baseline);
        entries > 0 && applied >= self.replay_end && (bytes >= bytes_max || entries >= entries_max)
    }

    /// Returns the bytes of new log after which a checkpoint is due at the latest.
    ///
    /// A checkpoint only lists the state's files. It is cheap, so it is taken before the log grows out
    /// of proportion to the files, or uses up the disk space that they need, even if the entries
    /// changed nothing.
    fn log_bytes_between_checkpoints(&self, limits: &Limits, budget: &DiskBudget) -> u64 {
        let in_proportion = (self.state_bytes / STATE_PER_CHECKPOINT)
            .max(self.size.saturating_mul(LOG_PER_SNAPSHOT))
            .max(limits.snapshots.bytes / SHRINK_MAX)
            .max(CHECKPOINT_LOG_BYTES_MIN);
        in_proportion.min(budget.log_between_checkpoints.max(limits.reserved_log_bytes))
    }

    /// Returns the position of the snapshot that the state machine must take now, if one is due.
    ///
    /// If the newest snapshot is already up to date, this instead answers the waiting clients with
    /// that snapshot.
    fn prepare(
        &mut self,
        is_due: bool,
        is_checkpoint_wanted: bool,
        cx: &mut Context<'_>,
    ) -> Option<Snapshot> {
        let applied = cx.machine.applied();
        self.awaits_durable_log = is_due && cx.raft.durable_index() < applied;
        if !is_due || self.awaits_durable_log {
            return None;
        }
        // With a database, `newest` is the last commit, which may have no snapshot file.
        let is_file = cx.machine.persistence() != Persistence::Database || applied == Index(0);
        let is_outdated = self.is_file_needed || is_checkpoint_wanted;
        if is_file && applied == self.newest.index && !is_outdated {
            let requesters = std::mem::take(&mut self.requesters);
            let answer = Answer::Snapshot { at: self.newest, bytes: 0 };
            cx.ready.reply_all(requesters, &answer);
            return None;
        }
        applied_position(cx.raft, cx.machine)
    }

    /// Records that the snapshot at `at` is being written.
    fn begin_writing(&mut self, at: LogId) {
        // Otherwise, finishing the earlier write would compact the log up to this snapshot, which
        // is not durable yet.
        assert!(self.writing.is_none(), "another snapshot is already being written");
        assert!(self.waiting.is_empty(), "clients wait for a snapshot that is not being written");
        self.writing = Some(at);
        self.turn = None;
        self.waiting.append(&mut self.requesters);
        self.log_bytes_baseline = self.log_bytes;
        if std::mem::take(&mut self.is_file_needed) {
            self.last_rewritten = at;
        }
    }

    /// Records that the snapshot is durable, and answers the clients. Returns its last entry, and
    /// whether a client has asked for it.
    fn finish_writing(&mut self, info: SnapshotInfo, ready: &mut Ready) -> Option<(LogId, bool)> {
        let at = self.writing.take()?;
        self.newest = self.newest.max(at);
        self.size = info.file_bytes;
        self.state_bytes = info.bytes;
        self.error = None;
        let is_for_client = !self.waiting.is_empty();
        let answer = Answer::Snapshot { at, bytes: info.bytes };
        ready.reply_all(std::mem::take(&mut self.waiting), &answer);
        Some((at, is_for_client))
    }

    /// Tells the driver to send the snapshot at `at` to `peer`. The log after that snapshot is then
    /// kept for the peer.
    pub(crate) fn begin_transfer(
        &mut self,
        peer: NodeId,
        term: Term,
        at: LogId,
        ready: &mut Ready,
    ) {
        self.sent.insert(peer, at.index);
        ready.snapshot_receivers.push((peer, term));
    }

    /// Returns the last entry, at most the newest snapshot's, that can be deleted without affecting a
    /// peer. The entries after `held` are kept too.
    fn last_unneeded_entry(&self, raft: &Raft, held: Option<Index>) -> LogId {
        // A connected peer needs the log from its next index onwards. A peer that is receiving a
        // snapshot needs the log after that snapshot.
        let peers = raft.status().peers;
        let for_peers = peers.iter().filter_map(|peer| {
            if peer.installing {
                self.sent.get(&peer.id).copied()
            } else if peer.connected {
                Some(peer.match_index.max(peer.next_index.previous()))
            } else {
                None
            }
        });
        let index = for_peers.chain(held).fold(self.newest.index, Index::min);
        match raft.term_at(index) {
            Ok(term) => LogId { term, index },
            Err(_) => raft.log_start(),
        }
    }
}

impl Replica {
    // ---- snapshots of this member ---------------------------------------------------------------

    /// Returns `true` if this member must write a new snapshot now, or commit its database.
    fn snapshot_is_due(&self, now: Time) -> bool {
        if self.file_repair.holds_checkpoints() {
            return false;
        }
        if self.persistence() == Persistence::Database {
            return self.database_commit_due_at().is_some_and(|due| due <= now);
        }
        let is_wanted = self.is_snapshot_old(now) && self.snapshots.turn.is_none_or(|at| at <= now)
            || self.snapshots.wants_last_snapshot(self.machine.applied())
            || self.is_checkpoint_wanted(now);
        self.snapshots.is_due(now, is_wanted)
    }

    /// Returns `true` if the growth of the log or the age of the last snapshot calls for a new one.
    fn is_snapshot_old(&self, now: Time) -> bool {
        let mut bytes_max = self.log_bytes_between_snapshots();
        if self.persistence() == Persistence::Files {
            bytes_max = self.file_scheduler.stagger(bytes_max);
        }
        let entries_max = self.limits.snapshots.entries;
        let due_at = self.snapshots.periodic_due_at(&self.machine, &self.limits.snapshots);
        self.snapshots.has_log_outgrown(self.machine.applied(), bytes_max, entries_max)
            || due_at.is_some_and(|at| at <= now)
    }

    /// Makes a due snapshot of a state in memory wait for the turns of the members with lower IDs.
    fn plan_turn(&mut self, now: Time) {
        let takes_turns = self.persistence() == Persistence::Snapshot
            && !self.snapshots.is_writing()
            && self.is_snapshot_old(now)
            && !self.is_short_of_space();
        let snapshots = &mut self.snapshots;
        let turn = || {
            // The log tells the size of a state that has grown since its last snapshot.
            let growth = snapshots.log_bytes.saturating_sub(snapshots.log_bytes_baseline);
            let seconds = snapshots.size.max(growth / LOG_PER_SNAPSHOT) / TURN_BYTES_PER_SECOND;
            let earlier = self.raft.membership().members.range(..self.raft.id()).count();
            snapshots.turn.unwrap_or(now + 1000 * seconds * earlier as u64)
        };
        snapshots.turn = takes_turns.then(turn);
    }

    /// Returns when the next periodic snapshot is due.
    ///
    /// A snapshot that waits for a disk or for a job needs no deadline, because finishing that work
    /// triggers a step anyway.
    pub(crate) fn next_snapshot_deadline(&self) -> Option<Time> {
        let due_at = self.snapshots.periodic_due_at(&self.machine, &self.limits.snapshots)?;
        let is_waiting = self.step.is_needed
            || self.is_machine_busy()
            || self.snapshots.is_writing()
            || self.raft.durable_index() < self.machine.applied();
        (!is_waiting).then(|| {
            due_at.max(self.snapshots.not_before).max(self.snapshots.turn.unwrap_or_default())
        })
    }

    /// Returns the bytes of new log after which a snapshot is due.
    fn log_bytes_between_snapshots(&self) -> u64 {
        let usual = self.limits.snapshots.bytes_after(self.snapshots.size, self.space.own_free);
        if self.persistence() != Persistence::Files {
            return usual;
        }
        usual.min(self.snapshots.log_bytes_between_checkpoints(&self.limits, &self.disk_budget()))
    }

    /// Returns the index up to which entries may be applied now.
    ///
    /// A snapshot may contain only entries that are durable on this member. While a snapshot is
    /// due, applying therefore does not run ahead of the disk.
    pub(crate) fn apply_bound(&self, now: Time) -> Index {
        if self.is_last_save_begun() {
            return self.machine.applied();
        }
        let bound = self.log.bound;
        if self.snapshot_is_due(now) {
            return bound.min(self.raft.durable_index().max(self.machine.applied()));
        }
        bound
    }

    /// Returns the position of the snapshot that the next job must take, if any.
    pub(crate) fn prepare_snapshot(&mut self, now: Time) -> Option<Snapshot> {
        self.plan_turn(now);
        let (is_due, is_wanted) = (self.snapshot_is_due(now), self.is_checkpoint_wanted(now));
        self.snapshots.prepare(is_due, is_wanted, context!(self, now))
    }

    /// Asks the driver to write a copy of the state to disk as a snapshot.
    pub(crate) fn write_snapshot(&mut self, now: Time, mut frozen: FrozenState) {
        let at = frozen.at();
        frozen.date_ms = self.clock.date_ms;
        self.snapshots.begin_writing(at);
        (self.snapshots.taken_at, self.snapshots.taken_at_cluster_ms) = (now, frozen.time);
        self.file_scheduler.plan_next_checkpoint();
        self.ready.frozen = Some(Box::new(frozen));
    }

    /// Handles the result of writing a snapshot. An error means that the disk had no room for it.
    pub fn handle_snapshot_written(&mut self, now: Time, result: Result<SnapshotInfo, String>) {
        self.begin_call(now);
        let Ok(info) = result else { return self.postpone_snapshot(now, &Reason::DiskFull) };
        let Some((at, is_for_client)) = self.snapshots.finish_writing(info, &mut self.ready) else {
            return;
        };
        self.file_scheduler.note_checkpoint(now, info.file_bytes);
        if let Some(commits) = &mut self.database_commits {
            commits.note_file(now, at, is_for_client);
        }
        self.compact_log();
    }

    /// Handles a snapshot that was not written because the state machine cannot encode its state,
    /// or cannot restore what it encoded.
    ///
    /// The member keeps serving, because the log still contains all entries after the last good
    /// snapshot.
    pub fn handle_snapshot_unencodable(&mut self, now: Time, error: String) {
        self.begin_call(now);
        if self.snapshots.is_writing() {
            self.postpone_snapshot(now, &Reason::Invalid(format!("snapshot failed: {error}")));
            self.snapshots.error = Some(error);
        }
    }

    /// Rejects the requests that waited for a failed snapshot, and schedules the next attempt.
    fn postpone_snapshot(&mut self, now: Time, reason: &Reason) {
        if !self.snapshots.is_writing() {
            return;
        }
        // With a database, log compaction does not need a snapshot file, so there is no automatic
        // retry. If a peer needs the file, the core asks again. The delay is shorter in that case,
        // because there is no older file to send.
        let has_database = self.persistence() == Persistence::Database;
        let pause =
            if has_database { RETRY_INTERVALS * self.limits.commit_interval } else { RETRY_MS };
        self.snapshots.not_before = now + pause;
        self.snapshots.is_file_needed = !has_database;
        if self.snapshots.is_stopping() {
            self.snapshots.last_snapshot = LastSnapshot::Failed;
        }
        self.resyncs.reject_unsent(reason, &mut self.ready);
        self.snapshots.abandon(reason, &mut self.ready);
    }

    // ---- compaction of the log ------------------------------------------------------------------

    /// Requests a compaction of the log, if the newest durable snapshot covers entries in it.
    pub(crate) fn compact_log(&mut self) {
        let through = self.snapshots.newest;
        if through.index <= self.raft.log_start().index {
            return;
        }
        let unneeded = self.last_unneeded_entry();
        assert!(unneeded.index <= through.index, "compaction must stay within the snapshot");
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

    /// Compacts the log as far towards `end` as nobody needs it, with no margin, and requests a snapshot
    /// if none covers `end`. Call this repeatedly. Returns `true` if a peer or the backup is in the way.
    pub fn release_log_through(&mut self, now: Time, end: Index) -> bool {
        self.begin_call(now);
        if !self.may_drop_covered_entries() {
            return false;
        }
        let is_covered = self.snapshots.newest.index >= end;
        if !is_covered && self.machine.applied() >= end {
            self.snapshots.request_file();
        }
        // Without a margin, an entry that was only sent to a peer may have to be sent again.
        let peers = self.raft.status().peers;
        let for_peers = peers.iter().filter(|it| it.connected).map(|peer| peer.match_index);
        let index = for_peers
            .chain(self.log_needed_by_any_uploader())
            .fold(self.last_unneeded_entry().index.min(end), Index::min);
        let unneeded = match self.raft.term_at(index) {
            Ok(term) => LogId { term, index },
            Err(_) => self.raft.log_start(),
        };
        // Even a compaction that frees nothing makes an idle log write an attestation.
        let spare_bytes =
            if self.is_short_of_space() { 0 } else { self.log_bytes_between_snapshots() };
        self.ready.compaction.get_or_insert(Compaction {
            through: unneeded,
            unneeded,
            keep_bytes: 0,
            log_bytes_max: u64::MAX,
            spare_bytes,
        });
        is_covered && unneeded.index < end
    }

    /// Returns the last entry that neither a peer, nor the backup, nor a snapshot file needs.
    fn last_unneeded_entry(&self) -> LogId {
        // A database can be ahead of its snapshot file, and the file is useless without the log
        // after it.
        let file =
            self.database_commits.as_ref().and_then(|it| it.file().or(self.snapshots.writing));
        let held = file.map(|file| file.index).into_iter().chain(self.log_held_for_backup()).min();
        self.snapshots.last_unneeded_entry(&self.raft, held)
    }

    /// Makes the core forget the first entry once a snapshot covers it, so that a new member starts
    /// from the snapshot. A quiet cluster keeps its whole log for years, and the new member's release
    /// may have deleted the code for those commands (`apply/last_save.rs`).
    pub(crate) fn forget_first_entry(&mut self, now: Time) {
        let first = Index(1);
        if self.raft.log_start().index < first
            && self.snapshots.newest.index >= first
            && self.persistence() != Persistence::Files
            && self.may_drop_covered_entries()
            && self.last_unneeded_entry().index >= first
            && let Ok(term) = self.raft.term_at(first)
        {
            self.step_core(now, Input::Compacted { through: LogId { term, index: first } });
        }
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
    pub(crate) fn release_log_for_space(&mut self) {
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
            && self.condition.may_serve().is_ok()
            && !self.file_repair.holds_checkpoints()
    }

    /// Handles a read that has met a corrupt block of the log. Returns `false` if this member cannot
    /// continue without the entries.
    ///
    /// Entries that are applied are only read for a peer, and a snapshot serves that peer just as
    /// well. The leader must not stop here, because the peer may be the member that the quorum lacks.
    /// The core repeats the read at each heartbeat, until a snapshot covers the corrupt block.
    ///
    /// The repair of a file also reads applied entries. That attempt fails, and a later one starts from a
    /// newer snapshot.
    pub fn bypass_corrupt_entries(&mut self, now: Time, read: LogRead) -> bool {
        if read.first > self.machine.applied() {
            return false;
        }
        if self.log.is_read_for_machine(read.request) {
            self.give_up_replay(now);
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

    /// Handles a finished log compaction. The log on disk now begins after `start`.
    pub fn handle_compacted(&mut self, now: Time, start: LogId) {
        self.begin_call(now);
        if start.index > self.raft.log_start().index {
            self.step_core(now, Input::Compacted { through: start });
        }
    }

    // ---- snapshots sent to peers ----------------------------------------------------------------

    /// Handles the end of a snapshot transfer to a peer. `answer` is the last entry that the
    /// snapshot covers and the peer's final response, or `None` if the transfer failed.
    pub fn end_transfer(
        &mut self,
        now: Time,
        peer: NodeId,
        answer: Option<(LogId, &SnapshotAnswer)>,
    ) {
        self.begin_call(now);
        self.snapshots.sent.remove(&peer);
        self.resyncs.end(peer, answer, context!(self, now));
        if let Some((_, SnapshotAnswer::Installed | SnapshotAnswer::NotNewer { .. })) = answer {
            self.verifier.doubts.note_new_state(peer);
        }
        let input = match answer {
            Some((at, SnapshotAnswer::Installed)) => {
                Input::SnapshotSent { peer, through: at.index }
            }
            Some((_, &SnapshotAnswer::NotNewer { commit_index })) => {
                Input::SnapshotSent { peer, through: commit_index }
            }
            Some((_, &SnapshotAnswer::StaleTerm { term })) => {
                Input::SnapshotFailed { peer, term: Some(term) }
            }
            Some((_, SnapshotAnswer::NoRoom(_) | SnapshotAnswer::Useless(_))) | None => {
                Input::SnapshotFailed { peer, term: None }
            }
        };
        if let Some((at, SnapshotAnswer::Useless(_))) = answer {
            // The snapshot file on this member's disk may be corrupt. The checks at startup did
            // not cover the file if it was written after startup. Write a new file for the next
            // attempt.
            match &mut self.database_commits {
                Some(commits) => commits.forget_file(),
                None => self.snapshots.is_file_needed |= at != self.snapshots.last_rewritten,
            }
        }
        if let Some(commits) = &mut self.database_commits {
            commits.note_transfer_end(now, matches!(input, Input::SnapshotSent { .. }));
        }
        self.step_core(now, input);
    }

    // ---- snapshots received from a leader -------------------------------------------------------

    /// Handles a received snapshot that is verified and durable. The sender `from` claims to be the
    /// leader of `term`.
    ///
    /// `machine` was restored from the snapshot. If the state machine has a database, the database
    /// is restored later, once the log durably continues from the snapshot.
    pub fn receive_snapshot(&mut self, now: Time, from: NodeId, term: Term, mut machine: Machine) {
        self.begin_call(now);
        machine.summary.computed_by = Some(NOBODY);
        if let Err(why) = self.condition.may_install_snapshot() {
            self.ready.snapshot_answer = Some(SnapshotAnswer::Useless(why.into()));
            return;
        }
        let Some(snapshot) = machine.restored_snapshot().cloned() else { return };
        if self.can_repair_from(snapshot.at) {
            // The log already has these entries, so only the state machine needs the snapshot.
            let commit_index = self.raft.commit_index();
            self.ready.snapshot_answer = Some(SnapshotAnswer::NotNewer { commit_index });
            return self.file_repair.continue_from(machine, &mut self.ready);
        }
        self.snapshots.arrived = Some(machine);
        if self.can_take_state_from(snapshot.at) && snapshot.at.index <= self.raft.durable_index() {
            self.install_snapshot(snapshot.at, true);
        } else {
            self.step_core(now, Input::InstallSnapshot { from, term, snapshot });
        }
        self.snapshots.arrived = None;
    }

    /// Replaces the state machine with the one restored from a leader's snapshot. `kept` is `true`
    /// if the log is kept, and `false` if it is reset to the snapshot.
    pub(crate) fn install_snapshot(&mut self, at: LogId, kept: bool) {
        let Some(mut machine) = self.snapshots.arrived.take() else {
            return;
        };
        machine.suppress_output_until(self.machine.shown);
        let skipped = at.index.0.saturating_sub(self.machine.applied().0);
        self.file_repair.end_by_snapshot(&machine, &mut self.ready);
        // A database still contains the old state at this point. `fill_database` publishes the new
        // state to the application later. Until then, the old state must not be read, because the
        // snapshot's entries already count as applied.
        if machine.unloaded.is_none() {
            machine.make_current();
        } else {
            self.hide_state();
        }
        self.snapshots.size = machine.base_bytes;
        self.snapshots.taken_at_cluster_ms = machine.time;
        self.snapshots.replaced = self.machine.replace(Box::new(machine));
        self.start_with_new_state();
        self.jobs.note_replacement();
        self.clock.observe(self.machine.time);

        self.log.skip_to(at.index, kept);
        self.snapshots.log_bytes_baseline = self.snapshots.log_bytes;
        self.snapshots.newest = at;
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
    pub(crate) fn handle_reset_persisted(&mut self, through: WriteId) {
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
    pub(crate) fn handle_snapshot_rejection(&mut self, why: SnapshotRejected) {
        self.ready.snapshot_answer = Some(match why {
            SnapshotRejected::NotNewer { commit_index } => {
                SnapshotAnswer::NotNewer { commit_index }
            }
            SnapshotRejected::StaleTerm { term } => SnapshotAnswer::StaleTerm { term },
            SnapshotRejected::Invalid => {
                SnapshotAnswer::Useless("no correct leader could have sent it".into())
            }
        });
    }
}

/// Returns the last applied entry, and the configuration at that entry.
pub(crate) fn applied_position(raft: &Raft, machine: &Summary) -> Option<Snapshot> {
    let applied = machine.applied();
    let term = raft.term_at(applied).ok()?;
    let (membership_index, membership) = raft.membership_at(applied)?;
    let at = LogId { term, index: applied };
    let membership = membership.clone();
    Some(Snapshot { at, membership_index, membership })
}
