//! Disk space. A leader accepts only entries that it and a quorum can store. If only its own disk
//! is full, it transfers leadership.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Raft, Time, WriteId};
use raftwright_log::disk_budget::{DiskBudget, DiskUsage, Space};

use super::Replica;
use super::peers::Peers;

/// Bytes of log reserved for the term and vote. They suffice for a few dozen votes, so that the members can elect a
/// leader even if all their disks are full.
const VOTES_BYTES: u64 = 64 * 1024;

/// Bytes of log that the disks of this member and of its peers can still take.
#[derive(Debug)]
pub(super) struct DiskSpace {
    /// Free bytes of this member; `u64::MAX` if they are [unknown](Space::Unknown).
    pub(super) own_free: u64,
    /// Free bytes of each peer, as stated in its last message.
    pub(super) free: BTreeMap<NodeId, u64>,
    /// Bytes that were submitted to the log but are not written yet, by write id. Until then the disk
    /// reports their space as free.
    unwritten: VecDeque<(WriteId, u64)>,
    /// Member that takes over leadership because it has disk space that this member lacks.
    pub(super) successor: Option<NodeId>,
}

impl DiskSpace {
    /// Creates the state before the first report, in which space is unlimited.
    pub(super) fn new() -> Self {
        Self {
            own_free: u64::MAX,
            free: BTreeMap::new(),
            unwritten: VecDeque::new(),
            successor: None,
        }
    }

    /// Counts the entries of a write that was submitted to the log.
    pub(super) fn add_submitted_write(&mut self, write_id: WriteId, entries: &[Bytes]) {
        self.unwritten.push_back((write_id, byte_count(entries)));
    }

    /// Stops counting the bytes of log writes that are durable.
    pub(super) fn remove_durable_writes(&mut self, through: WriteId) {
        while self.unwritten.pop_front_if(|(write_id, _)| *write_id <= through).is_some() {}
    }

    /// Returns `true` if a leader's entries fit on the disk without the space reserved for votes. Entries that do not
    /// fit are dropped like a lost message, and the leader sends them again. Only a minority of the members drops
    /// entries, because the leader checks that a quorum has more space than this.
    pub(super) fn has_space_for_entries(&self, bytes: u64) -> bool {
        let unwritten = self.unwritten.iter().map(|(_, bytes)| bytes);
        bytes == 0 || self.own_free >= bytes + unwritten.sum::<u64>() + VOTES_BYTES
    }

    /// Returns `true` if a member is known to have no space for this many more bytes of log.
    pub(super) fn lacks(&self, id: NodeId, bytes: u64, raft: &Raft) -> bool {
        let free = if id == raft.id() { Some(&self.own_free) } else { self.free.get(&id) };
        free.is_some_and(|free| *free < bytes)
    }

    /// Returns `true` if this member *and* a quorum can store this many more bytes of log.
    pub(super) fn has_room(&self, bytes: u64, raft: &Raft) -> bool {
        self.own_free >= bytes && raft.membership().is_quorum(|id| !self.lacks(id, bytes, raft))
    }

    /// Returns the connected voter with the most free disk space, if this member cannot store this
    /// many more bytes, but a quorum without it can.
    pub(super) fn voter_with_most_room(
        &self,
        bytes: u64,
        raft: &Raft,
        peers: &Peers,
    ) -> Option<NodeId> {
        let me = raft.id();
        let free =
            |id: NodeId| self.free.get(&id).copied().filter(|free| id != me && *free >= bytes);
        if self.own_free >= bytes || !raft.membership().is_quorum(|id| free(id).is_some()) {
            return None;
        }
        let voters = raft.membership().voters.iter().copied().filter(|id| peers.is_linked(*id));
        voters.filter_map(|id| Some((free(id)?, Reverse(id)))).max().map(|(_, Reverse(id))| id)
    }
}

impl Replica {
    /// Returns the limits for the log on this member's disk.
    pub(super) fn disk_budget(&self) -> DiskBudget {
        DiskBudget::of(DiskUsage {
            free: Space::from_limit(self.space.own_free),
            log_bytes: self.snapshots.log_bytes,
            ..DiskUsage::default()
        })
    }

    /// Schedules a transfer of leadership to the voter with the most disk space, if a quorum can store
    /// `bytes` and this member cannot. Returns that voter.
    pub(super) fn schedule_transfer_for_space(&mut self, bytes: u64) -> Option<NodeId> {
        let to = self.space.voter_with_most_room(bytes, &self.raft, &self.peers)?;
        self.space.successor = Some(to);
        Some(to)
    }

    /// Transfers leadership to a voter with more disk space. Usually `admit_request` has chosen that voter when it
    /// refused a write. If the state machine has a timer, the voter is chosen here without a write: the cluster time
    /// stands still under a leader without space, so the timer would never fire.
    pub(super) fn transfer_for_space(&mut self, now: Time) {
        let chosen = self.space.successor.take().or_else(|| {
            self.machine.next_wake?;
            self.space.voter_with_most_room(self.log_bytes_to_admit(0), &self.raft, &self.peers)
        });
        let Some(to) = chosen else { return };
        if self.raft.is_leader() && self.raft.handing_over().is_none() {
            self.step_core(now, Input::TransferLeadership { to: Some(to) });
        }
    }
}

/// Returns the total length of these byte slices.
pub(super) fn byte_count(slices: &[Bytes]) -> u64 {
    slices.iter().map(|slice| slice.len() as u64).sum()
}
