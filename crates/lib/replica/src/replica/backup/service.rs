//! The leader's support for the continuous backup.
//!
//! An *uploader* copies the leader's committed entries and snapshots to the backup target. The
//! target may be slow or down, so the uploader runs separately and the replica never waits for it.
//! The uploader reads the leader's state from a [`BackupView`] and states what it needs in
//! [`BackupNeeds`]. It can ask the leader to:
//!
//! - keep the log entries that are not uploaded yet,
//! - write a snapshot,
//! - hash the state, or
//! - commit a change of the replicated [`BackupState`], such as a new verified point.
//!
//! Clients take priority over the backup. For example, if the disk fills up, the leader compacts
//! its log even though the uploader still needs the entries.

use std::sync::Arc;

use raftwright_core::{Index, LogId, Term, Time};
use raftwright_log::Kind;
use raftwright_protocol::backup::{BackupChange, BackupState, LastEntry};
use raftwright_protocol::payload::Payload;

use crate::replica::context::context;
use crate::replica::{Machine, Replica, Summary};
use crate::state_machine::Persistence;

/// While a change has been missing from the verified point for this many milliseconds, the leader
/// records the cluster time in the log at this interval.
const TIME_ENTRY_MS: u64 = 5000;

/// The leader's state as the backup uploader sees it.
///
/// A view exists only after the leader has applied all entries from earlier terms, and only if
/// the cluster has a backup configuration that this leader may upload to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupView {
    /// Term of this leader.
    pub term: Term,
    /// The replicated state of the backup after the last applied entry.
    pub state: Arc<BackupState>,
    /// Index of the last applied entry.
    pub applied: Index,
    /// Index of the last entry that may have changed the state machine or the users. Lease
    /// keep-alives and backup entries do not count, except for the entry that turned the backup on.
    pub last_change: Index,
    /// Index of the last applied entry that completed a change of the members or their addresses.
    pub membership_at: Index,
    /// Digest of the log up to the last applied entry.
    pub digest: u64,
    /// [Revision](crate::StoreHooks::revision) of the state after the last applied entry.
    pub revision: u64,
    /// Index of the last entry that reported a state hash mismatch between a member and the
    /// majority. A checkpoint from before this index may contain that member's wrong state.
    pub hash_mismatch_at: Index,
    /// Whether the members' states differ without a majority. The leader's state may then be wrong, and
    /// an old checkpoint may hold the only right one.
    pub is_state_in_dispute: bool,
    /// Index of the last entry that can be read from the log on disk.
    pub durable: Index,
    /// Cluster time in milliseconds.
    pub time_ms: u64,
    /// Wall-clock time in milliseconds since the Unix epoch.
    pub date_ms: u64,
    /// Last entry that the newest snapshot file covers.
    pub snapshot: LogId,
    /// The last index at which the state was hashed for the backup, and the hash. The hash is
    /// `None` if hashing failed.
    pub hashed: Option<(Index, Option<u64>)>,
    /// Whether the disk is nearly full. If so, the uploader must not keep an older snapshot open.
    pub lacks_space: bool,
    /// Whether all voters were explicitly told not to encrypt the backup.
    pub is_plain_text_wanted: bool,
}

/// What the backup uploader asks the leader to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupNeeds {
    /// Term of the leader that the uploader works for. The needs are ignored in any other term.
    pub term: Term,
    /// Keep the entries after this index, because the uploader has not read them yet.
    pub log_after: Option<Index>,
    /// Provide a snapshot file at this index or later. The uploader leaves this set for as long as
    /// it has the file open.
    pub snapshot_from: Option<Index>,
    /// Hash the state at this index or later.
    pub hash_from: Option<Index>,
    /// Commit this change, unless the state already [reflects](BackupState::reflects) it.
    pub change: Option<BackupChange>,
}

/// Tracks what the replica is doing on behalf of the backup uploader.
#[derive(Debug, Default)]
pub(crate) struct BackupService {
    needs: BackupNeeds,
    /// Whether the log keeps entries below the newest snapshot for the uploader.
    holds_log: bool,
    /// Whether the uploader may have a snapshot file open.
    holds_snapshot: bool,
    /// The earliest time of the next entry that records the cluster time.
    next_time_entry_at: Time,
}

impl BackupService {
    /// Records whether the log keeps entries for the uploader. Returns `true` if it has just stopped to.
    const fn releases_log(&mut self, holds_log: bool) -> bool {
        std::mem::replace(&mut self.holds_log, holds_log) && !holds_log
    }

    /// Returns `true` once after the uploader has closed its snapshot file. This reads the needs of any
    /// term, because the uploader of a deposed leader keeps the file open until it notices the change of
    /// leader.
    const fn releases_snapshot(&mut self) -> bool {
        let holds_snapshot = self.needs.snapshot_from.is_some();
        std::mem::replace(&mut self.holds_snapshot, holds_snapshot) && !holds_snapshot
    }

    /// Returns `true` if the verified point is falling behind in an idle cluster, so that the log needs a
    /// time entry. After a restart of all members, the cluster time continues from the last entry, so
    /// the age of the verified point would otherwise start again at zero.
    fn wants_time_entry(&self, now: Time, cluster_time: u64, machine: &Summary) -> bool {
        machine.backup.unverified_since_ms.is_some()
            && cluster_time >= machine.time.saturating_add(TIME_ENTRY_MS)
            && now >= self.next_time_entry_at
    }
}

impl Replica {
    /// Returns the state that the backup uploader needs, or `None` if this member should not
    /// upload. Only a leader that is up to date and still applies entries uploads.
    #[must_use]
    pub fn backup_view(&self) -> Option<BackupView> {
        if !self.uploads_backup() {
            return None;
        }
        Some(BackupView {
            term: self.raft.term(),
            state: self.backup_state(),
            applied: self.machine.applied(),
            last_change: self.machine.changed_at,
            membership_at: self.machine.final_membership().0,
            digest: self.machine.digest().value,
            revision: self.machine.revision,
            hash_mismatch_at: self.machine.hash_mismatch_at,
            is_state_in_dispute: self.machine.disputed_at.is_some(),
            durable: self.raft.durable_index(),
            time_ms: self.clock.cluster_time(),
            date_ms: self.clock.date_ms,
            snapshot: self.snapshot_to_send(),
            hashed: self.verifier.backup_hash(),
            lacks_space: self.lacks_space_for_backup(),
            is_plain_text_wanted: self.backup_duty.is_plain_text_wanted(&self.raft),
        })
    }

    /// Returns the replicated state of the backup after the last applied entry.
    #[must_use]
    pub fn backup_state(&self) -> Arc<BackupState> {
        Arc::clone(&self.machine.backup)
    }

    /// Sets the uploader's needs, replacing the previous ones.
    pub fn set_backup_needs(&mut self, now: Time, needs: BackupNeeds) {
        self.begin_call(now);
        self.backup.needs = needs;
    }

    /// Returns `true` if this member is a leader that knows the current state of the backup.
    pub(crate) fn leads_backup(&self) -> bool {
        self.raft.is_leader() && self.is_current() && self.condition.may_apply()
    }

    fn uploads_backup(&self) -> bool {
        self.backup_duty.may_upload(self.raft.term()) && self.leads_backup()
    }

    /// Returns the uploader's needs, or `None` if they are from another term or this member no
    /// longer uploads.
    fn backup_needs(&self) -> Option<&BackupNeeds> {
        let is_valid = self.backup.needs.term == self.raft.term() && self.uploads_backup();
        is_valid.then_some(&self.backup.needs)
    }

    /// Returns `true` if free disk space is below twice the level at which this member rejects
    /// writes.
    fn lacks_space_for_backup(&self) -> bool {
        self.space.own_free / 2 < self.log_bytes_to_admit(0) + self.bytes_reserved_for_files()
    }

    /// Returns the index after which log entries are kept for the uploader.
    ///
    /// Returns `None` if the uploader needs no entries, or if the log has grown too large to keep
    /// them. Compacting entries that were not uploaded leaves a gap in the backup.
    pub(crate) fn log_held_for_backup(&self) -> Option<Index> {
        let log_bytes = self.snapshots.log_bytes();
        let bytes_max =
            (self.limits.snapshots.log_bytes_max / 2).min(self.disk_budget().log_for_backup);
        let log_after = match self.backup_needs() {
            Some(needs) => needs.log_after?,
            // A leader that is not uploading yet may still start, or be elected again.
            None if self.leads_backup() => Index(self.machine.backup.verified?.index),
            None => return None,
        };
        let is_affordable = log_bytes <= bytes_max && !self.lacks_space_for_backup();
        is_affordable.then_some(log_after)
    }

    /// Returns the index after which the backup may need the entries, also if this member is elected
    /// later. Returns `None` if the cluster has no backup.
    pub(crate) fn log_needed_by_any_uploader(&self) -> Option<Index> {
        let state = &self.machine.backup;
        state.config.as_ref()?;
        let verified = Index(state.verified.map_or(0, |point| point.index));
        Some(self.backup_needs().and_then(|needs| needs.log_after).unwrap_or(verified))
    }

    /// Starts the work that the uploader has asked for, and frees the log entries and snapshots
    /// that it no longer needs.
    pub(crate) fn serve_backup(&mut self, now: Time) {
        let needs = self.backup_needs().cloned().unwrap_or_default();
        if let Some(index) = needs.snapshot_from
            && self.snapshot_to_send().index < index
        {
            self.snapshots.request_file();
        }
        if let Some(index) = needs.hash_from
            && self.verifier.backup_hash().is_none_or(|(hashed_at, _)| hashed_at < index)
        {
            self.verifier.hash_for_backup(context!(self, now));
        }
        if let Some(change) = &needs.change {
            self.propose_backup_change(now, change);
        }
        if self.backup.wants_time_entry(now, self.clock.cluster_time(), &self.machine)
            && !self.is_machine_busy()
            && self.accepts_entries()
        {
            self.backup.next_time_entry_at = now + TIME_ENTRY_MS;
            self.queue_time_entry();
        }

        // Catch up on a log compaction that was limited for the uploader's sake.
        let newest = self.snapshots.newest();
        let holds_log = self.log_held_for_backup().is_some_and(|index| index < newest.index);
        if self.backup.releases_log(holds_log) {
            self.compact_log();
        }

        if self.backup.releases_snapshot()
            && self.persistence() == Persistence::Files
            && !self.snapshots.is_resetting_log()
        {
            self.ready.pruned.get_or_insert(newest);
        }
    }

    /// Proposes `change`, unless the state already reflects it.
    pub(crate) fn propose_backup_change(&mut self, now: Time, change: &BackupChange) {
        if self.own_entries.are_applied(&self.machine)
            && !self.machine.backup.reflects(change)
            && self.accepts_entries()
        {
            // A later time than the settled one could expire a lease whose renewal is still queued.
            self.propose_own_entry(
                now,
                Kind::BACKUP,
                change.encode(self.clock.settled_cluster_time()),
            );
        }
    }
}

impl Machine {
    /// Records that a new cluster is recovered from this state, which ends with the entry `at`, for
    /// lack of a newer one. Unlike after a restore, the new cluster's backup must not replace a backup
    /// that has later entries.
    pub fn mark_as_survivor(&mut self, at: LogId) {
        let new = LastEntry { index: at.index.0, term: at.term.0 };
        // If the cluster is recovered again before its backup starts, keep the earlier loss.
        let last = Arc::make_mut(&mut self.summary.backup).recovered_at.get_or_insert(new);
        *last = LastEntry { index: last.index.min(new.index), term: last.term.min(new.term) };
    }

    /// Updates the state of the backup for the entry `at`, which is about to be applied.
    pub(crate) fn note_entry_for_backup(&mut self, at: LogId, payload: &Payload) {
        if self.backup.config.is_none() {
            return;
        }
        let change_ms = self.time_of_change(payload);
        if change_ms.is_some() {
            self.summary.changed_at = at.index;
        }
        if self.backup.is_affected_by(at, change_ms.is_some()) {
            let time_ms = self.time.max(change_ms.unwrap_or(0));
            Arc::make_mut(&mut self.summary.backup).note_entry(at, time_ms, change_ms.is_some());
        }
    }

    /// Returns the cluster time of an entry if the entry may change the state machine or the users.
    fn time_of_change(&self, payload: &Payload) -> Option<u64> {
        match payload {
            Payload::Command { time, bytes, .. } if !self.machine_type.is_keep_alive(bytes) => {
                Some(time.cluster_ms)
            }
            Payload::Admin { time, .. } | Payload::Bump { time, .. } => Some(time.cluster_ms),
            // These entries change the state if they wake the state machine, for example to expire
            // another lease.
            Payload::Command { time, .. } | Payload::Time(time) => {
                let wake_ms = self.apply.revision_and_wake().1?;
                (wake_ms <= self.time.max(time.cluster_ms)).then_some(time.cluster_ms)
            }
            _ => None,
        }
    }

    /// Applies the backup entry `at`, which has the cluster time `time_ms`.
    pub(crate) fn apply_backup_change(&mut self, at: LogId, change: BackupChange, time_ms: u64) {
        self.advance_time(time_ms);
        let was_on = self.backup.config.is_some();
        let (time, changed_at) = (self.time, self.changed_at);
        Arc::make_mut(&mut self.summary.backup).apply(change, at, time, changed_at);
        if self.backup.config.is_none() {
            self.summary.changed_at = Index(0);
        } else if !was_on {
            // Earlier changes were not tracked, so any earlier entry may have been one.
            self.summary.changed_at = at.index;
        }
    }
}
