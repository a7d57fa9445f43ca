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
//! - commit a *nonce*, a number that identifies the backup together with the cluster ID.
//!
//! Clients take priority over the backup. For example, if the disk fills up, the leader compacts
//! its log even though the uploader still needs the entries.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term, Time};
use raftwright_log::Kind;
use raftwright_protocol::Answer;

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Origin, Replica};
use crate::state_machine::Persistence;

/// Placeholder nonce of a restored or recovered cluster that has not committed a real nonce yet.
///
/// Two restores from the same file with the same token produce clusters with the same ID. Each
/// needs its own nonce so that they do not write to the same backup. A newly bootstrapped cluster
/// has a random ID, and uses the nonce 0.
pub(super) const AWAITED_NONCE: u64 = u64::MAX;

/// The leader's state as the backup uploader sees it.
///
/// A view exists only after the leader has applied all entries from earlier terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupView {
    /// Term of this leader.
    pub term: Term,
    /// Number that identifies the backup together with the cluster ID. `None` until a restored
    /// cluster has committed a nonce.
    pub nonce: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Index,
    /// Index of the last entry that may have changed the state machine or the users.
    pub last_change: Index,
    /// Digest of the log up to the last applied entry.
    pub digest: u64,
    /// [Revision](crate::StateMachine::revision) of the state after the last applied entry.
    pub revision: u64,
    /// Index of the last entry that reported a state hash mismatch between a member and the
    /// majority. A checkpoint from before this index may contain that member's wrong state.
    pub outvoted_at: Index,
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
}

/// What the backup uploader asks the leader to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
    /// Commit this nonce. Its highest bit must not be set.
    pub nonce: Option<u64>,
}

/// Tracks what the replica is doing on behalf of the backup uploader.
#[derive(Debug, Default)]
pub(super) struct BackupService {
    needs: BackupNeeds,
    /// Whether the log keeps entries below the newest snapshot for the uploader.
    holds_log: bool,
    /// Whether the uploader may have a snapshot file open.
    holds_snapshot: bool,
    /// Request number and log index of the pending hash request.
    hashing: Option<(u64, Index)>,
    /// Result of the last hash request, for [`BackupView::hashed`].
    hashed: Option<(Index, Option<u64>)>,
}

impl BackupService {
    /// Records the response to this member's own hash request `number`. Ignores the response if the
    /// request was not made for the backup.
    pub(super) fn receive_hash(&mut self, number: u64, answer: &Answer) {
        let Some((_, index)) = self.hashing.take_if(|(own, _)| *own == number) else { return };
        let hash = match answer {
            Answer::Hash(state) => u64::from_str_radix(&state.hash, 16).ok(),
            _ => None,
        };
        self.hashed = Some((index, hash));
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
            nonce: Some(self.machine.backup_nonce).filter(|nonce| *nonce != AWAITED_NONCE),
            applied: self.machine.applied(),
            last_change: self.machine.changed_at,
            digest: self.machine.digest().value,
            revision: self.machine.revision,
            outvoted_at: self.machine.outvoted_at,
            durable: self.raft.durable_index(),
            time_ms: self.clock.cluster_time(),
            date_ms: self.clock.date_ms,
            snapshot: self.snapshot_to_send(),
            hashed: self.backup.hashed,
            lacks_space: self.lacks_space_for_backup(),
        })
    }

    /// Sets the uploader's needs, replacing the previous ones.
    pub fn set_backup_needs(&mut self, now: Time, needs: BackupNeeds) {
        self.begin_call(now);
        self.backup.needs = needs;
    }

    fn uploads_backup(&self) -> bool {
        self.raft.is_leader() && self.is_current() && !self.has_stopped_applying()
    }

    /// Returns the uploader's needs, or no needs if they are from another term or this member no
    /// longer uploads.
    fn backup_needs(&self) -> BackupNeeds {
        let is_valid = self.backup.needs.term == self.raft.term() && self.uploads_backup();
        if is_valid { self.backup.needs } else { BackupNeeds::default() }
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
    pub(super) fn log_held_for_backup(&self) -> Option<Index> {
        let log_bytes = self.snapshots.log_bytes;
        let bytes_max =
            (self.limits.snapshots.log_bytes_max / 2).min(self.disk_budget().log_for_backup);
        let log_after = self.backup_needs().log_after?;
        let is_affordable = log_bytes <= bytes_max && !self.lacks_space_for_backup();
        is_affordable.then_some(log_after)
    }

    /// Starts the work that the uploader has asked for, and frees the log entries and snapshots
    /// that it no longer needs.
    pub(super) fn serve_backup(&mut self, now: Time) {
        let needs = self.backup_needs();
        if let Some(index) = needs.snapshot_from
            && self.snapshot_to_send().index < index
        {
            self.snapshots.request_file();
        }
        if let Some(index) = needs.hash_from
            && self.backup.hashed.is_none_or(|(hashed_at, _)| hashed_at < index)
        {
            self.hash_for_backup(now);
        }
        if let Some(nonce) = needs.nonce
            && nonce != self.machine.backup_nonce
        {
            self.propose_nonce(now, nonce);
        }

        // Catch up on a log compaction that was limited for the uploader's sake.
        let newest = self.snapshots.newest;
        let holds_log = self.log_held_for_backup().is_some_and(|index| index < newest.index);
        let held_log = std::mem::replace(&mut self.backup.holds_log, holds_log);
        if held_log && !holds_log {
            self.compact_log();
        }

        // Prune old snapshots once the uploader has closed its file. This reads the unfiltered
        // needs, because the uploader of a deposed leader keeps the file open until it notices the
        // change of leader.
        let holds_snapshot = self.backup.needs.snapshot_from.is_some();
        let held_snapshot = std::mem::replace(&mut self.backup.holds_snapshot, holds_snapshot);
        if held_snapshot
            && !holds_snapshot
            && self.persistence() == Persistence::Files
            && !self.snapshots.is_resetting_log()
        {
            self.ready.pruned.get_or_insert(newest);
        }
    }

    /// Starts hashing the state at the commit index, unless another hash or a comparison of the
    /// members' states is in progress.
    fn hash_for_backup(&mut self, now: Time) {
        if self.verifier.is_idle() {
            let (request, index) = (self.next_number(), self.raft.commit_index());
            self.backup.hashing = Some((request, index));
            self.handle_hash_request(now, Origin { request, ..Origin::NOBODY }, index);
        }
    }

    fn propose_nonce(&mut self, now: Time, nonce: u64) {
        // Wait for the leader's previous proposal to be applied, because it may already contain
        // this nonce.
        let is_ready = self.machine.applied() >= self.own_command_at;
        if !is_ready || !self.accepts_entries() {
            return;
        }
        self.proposals.queue(QueuedRequest {
            origin: Origin::NOBODY,
            kind: Kind::BACKUP_NONCE,
            header: EntryHeader::new(None, &[nonce]),
            command: Bytes::new(),
        });
        self.propose_queued_requests(now);
        self.own_command_at = self.raft.last_log_id().index;
    }
}
