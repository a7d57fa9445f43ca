//! What a leader does for its continuous backup: it keeps the log that is not uploaded yet, writes a snapshot, hashes its
//! state, and commits a nonce.
//!
//! The uploader runs beside the replica, which never waits for it. It reads a [`BackupView`], and answers with its
//! [`BackupNeeds`]. The replica meets those only as far as they cost its clients nothing.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term, Time};
use raftwright_log::Kind;
use raftwright_protocol::Answer;

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Origin, Replica};
use crate::state_machine::Persistence;

/// The nonce of a restored or recovered cluster, until it has committed one. Two restores with the same file and token
/// give clusters with the same id, which must not share a backup. The id of a new cluster is random, and its nonce is 0.
pub(super) const AWAITED_NONCE: u64 = u64::MAX;

/// The state of a leader that has applied all entries of earlier leaders, as its uploader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupView {
    /// Term of this leader.
    pub term: Term,
    /// With the id of the cluster, it names the backup; `None` until a restored cluster has committed one.
    pub nonce: Option<u64>,
    /// Last applied entry.
    pub applied: Index,
    /// No later entry can have changed the state machine or the users.
    pub last_change: Index,
    /// Digest of the log up to the last applied entry.
    pub digest: u64,
    /// [Revision](crate::StateMachine::revision) of the state after that entry.
    pub revision: u64,
    /// Last entry that has outvoted the state of a member. An earlier checkpoint may have that state.
    pub outvoted_at: Index,
    /// Last entry that can be read from the log on disk.
    pub durable: Index,
    /// Cluster time in milliseconds.
    pub time_ms: u64,
    /// Milliseconds since 1970.
    pub date_ms: u64,
    /// Last entry of the newest snapshot file.
    pub snapshot: LogId,
    /// The last index at which the state was hashed for the backup, with the hash, unless that has failed.
    pub hashed: Option<(Index, Option<u64>)>,
    /// The disk is nearly full, so an older snapshot must not be kept open.
    pub lacks_space: bool,
}

/// What the uploader needs from its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupNeeds {
    /// Term of the leader that it works for. In any other, the needs do not count.
    pub term: Term,
    /// It still has to read the entries after this one.
    pub log_after: Option<Index>,
    /// It needs a snapshot file at this index or a later one. This stays set for as long as it has the file open.
    pub snapshot_from: Option<Index>,
    /// It needs the hash of the state at this index or a later one.
    pub hash_from: Option<Index>,
    /// The cluster should commit this nonce, which must not have the highest bit set.
    pub nonce: Option<u64>,
}

/// The state of a replica's work for the backup.
#[derive(Debug, Default)]
pub(super) struct BackupService {
    needs: BackupNeeds,
    /// The log has entries below the newest snapshot that stay for the backup.
    holds_log: bool,
    /// The uploader may have a snapshot open.
    holds_snapshot: bool,
    /// Number and index of the request for a hash that is not answered yet.
    hashing: Option<(u64, Index)>,
    hashed: Option<(Index, Option<u64>)>,
}

impl BackupService {
    /// Takes the answer to one of this member's own requests for a hash, if that was for the backup.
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
    /// Returns what the uploader sees; `None` unless this member should upload.
    #[must_use]
    pub fn backup_view(&self) -> Option<BackupView> {
        self.uploads_backup().then(|| BackupView {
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

    /// Replaces the needs of the uploader.
    pub fn set_backup_needs(&mut self, now: Time, needs: BackupNeeds) {
        self.begin_call(now);
        self.backup.needs = needs;
    }

    fn uploads_backup(&self) -> bool {
        self.raft.is_leader() && self.is_current() && !self.has_stopped_applying()
    }

    /// Returns the needs that count.
    fn backup_needs(&self) -> BackupNeeds {
        let counts = self.backup.needs.term == self.raft.term() && self.uploads_backup();
        if counts { self.backup.needs } else { BackupNeeds::default() }
    }

    /// Returns `true` well before this member would refuse writes for lack of space.
    fn lacks_space_for_backup(&self) -> bool {
        self.space.own_free / 2 < self.log_bytes_to_admit(0) + self.bytes_reserved_for_files()
    }

    /// Returns the entry after which the log stays for the backup. If that log gets too large, the backup gets a gap.
    pub(super) fn log_held_for_backup(&self) -> Option<Index> {
        let log_bytes = self.snapshots.log_bytes;
        let bytes_max =
            (self.limits.snapshots.log_bytes_max / 2).min(self.disk_budget().log_for_backup);
        let is_affordable = || log_bytes <= bytes_max && !self.lacks_space_for_backup();
        self.backup_needs().log_after.filter(|_| is_affordable())
    }

    /// Does what the uploader needs, and frees what it has stopped holding.
    pub(super) fn serve_backup(&mut self, now: Time) {
        let needs = self.backup_needs();
        if needs.snapshot_from.is_some_and(|index| self.snapshot_to_send().index < index) {
            self.snapshots.request_file();
        }
        if needs.hash_from.is_some_and(|index| self.backup.hashed.is_none_or(|it| it.0 < index)) {
            self.hash_for_backup(now);
        }
        if let Some(nonce) = needs.nonce.filter(|nonce| *nonce != self.machine.backup_nonce) {
            self.propose_nonce(now, nonce);
        }

        let newest = self.snapshots.newest;
        let holds_log = self.log_held_for_backup().is_some_and(|index| index < newest.index);
        if std::mem::replace(&mut self.backup.holds_log, holds_log) && !holds_log {
            self.compact_log();
        }
        // A deposed leader's uploader keeps its snapshot until it has learned of that.
        let holds_snapshot = self.backup.needs.snapshot_from.is_some();
        if std::mem::replace(&mut self.backup.holds_snapshot, holds_snapshot)
            && !holds_snapshot
            && self.persistence() == Persistence::Files
            && !self.snapshots.is_resetting_log()
        {
            self.ready.pruned.get_or_insert(newest);
        }
    }

    /// Hashes the state at the commit index, unless a comparison of the members is under way.
    fn hash_for_backup(&mut self, now: Time) {
        if self.verifier.is_idle() {
            let (request, index) = (self.next_number(), self.raft.commit_index());
            self.backup.hashing = Some((request, index));
            self.handle_hash_request(now, Origin { request, ..Origin::NOBODY }, index);
        }
    }

    fn propose_nonce(&mut self, now: Time, nonce: u64) {
        // Until then, the entry with this nonce may be on its way.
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
