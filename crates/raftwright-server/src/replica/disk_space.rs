//! Disk space. A leader accepts only entries that it and a quorum can store. If only its own disk
//! is full, it transfers leadership.

use std::cmp::Reverse;
use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Time, WriteId};
use raftwright_log::Write;
use raftwright_protocol::Reason;

use super::Chunk;
use super::Replica;

/// Bytes of log reserved for votes. They suffice for a few dozen, so that the members can elect a
/// leader even if all their disks are full.
const VOTES_BYTES: u64 = 64 * 1024;

/// Bytes that were submitted to the log but are not written yet, by write id. Until then the disk
/// reports their space as free.
#[derive(Debug, Default)]
pub(super) struct UnwrittenLogBytes(VecDeque<(WriteId, u64)>);

impl UnwrittenLogBytes {
    /// Counts the bytes of a write that was submitted to the log.
    pub(super) fn add_submitted_write(&mut self, write_id: WriteId, write: &Write) {
        self.0.push_back((write_id, byte_count(&write.entries)));
    }

    /// Stops counting the bytes of log writes that are durable.
    pub(super) fn remove_durable_writes(&mut self, through: WriteId) {
        while self.0.pop_front_if(|(write_id, _)| *write_id <= through).is_some() {}
    }

    /// Returns the bytes that were submitted to the log but are not written yet.
    fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// Returns the total length of these byte slices.
fn byte_count(slices: &[Bytes]) -> u64 {
    slices.iter().map(|slice| slice.len() as u64).sum()
}

impl Replica {
    /// Records the disk space of this member's log: the bytes that it can still take, and those
    /// that it occupies.
    pub fn set_log_space(&mut self, now: Time, free_log_bytes: u64, log_bytes: u64) {
        if self.begin_call(now) {
            self.own_free = free_log_bytes;
            self.snapshots.set_log_disk_bytes(log_bytes);
        }
    }

    /// Returns the bytes of log that this member's disk can still take.
    #[must_use]
    pub const fn free_log_bytes(&self) -> u64 {
        self.own_free
    }

    /// Returns `true` if a leader's entries fit on the disk without the space reserved for votes.
    /// If not, they are treated as lost, and the leader sends them again. This concerns only a
    /// minority of the members, because the leader checks that a quorum has more space than this.
    pub(super) fn has_space_for_entries(&self, received: &Chunk) -> bool {
        let bytes = byte_count(&received.bytes);
        bytes == 0 || self.own_free >= bytes + self.unwritten.bytes() + VOTES_BYTES
    }

    /// Returns `true` if this member *and* a quorum can store this many more bytes of log.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        let room = |id| {
            let free =
                if id == self.clients.id { Some(&self.own_free) } else { self.free.get(&id) };
            free.is_none_or(|free| *free >= bytes)
        };
        self.own_free >= bytes && self.membership().is_quorum(room)
    }

    /// Returns the reason to refuse a client's request for lack of disk space. If a quorum has
    /// space without this member, the voter with the most space is chosen as the next leader, and
    /// the client is sent there. Otherwise the disks are full.
    pub(super) fn reason_for_lack_of_space(&mut self, bytes: u64) -> Reason {
        match self.voter_with_most_room(bytes) {
            Some(to) => {
                self.clients.transfer_target = Some(to);
                Reason::HandingOver { to: self.address_of(to).unwrap_or_default().to_owned() }
            }
            None => Reason::DiskFull,
        }
    }

    /// Returns the connected voter with the most free disk space, if this member cannot store this
    /// many more bytes, but a quorum without it can.
    fn voter_with_most_room(&self, bytes: u64) -> Option<NodeId> {
        let me = self.clients.id;
        let free =
            |id: NodeId| self.free.get(&id).copied().filter(|free| id != me && *free >= bytes);
        if self.own_free >= bytes || !self.membership().is_quorum(|id| free(id).is_some()) {
            return None;
        }
        let linked = |id: &NodeId| self.clients.linked.contains(id);
        let voters = self.membership().voters.iter().copied().filter(linked);
        voters.filter_map(|id| Some((free(id)?, Reverse(id)))).max().map(|(_, Reverse(id))| id)
    }

    /// Returns the members because of which this leader refuses writes for lack of space: those with a
    /// full disk, or itself if its state machine is full.
    pub(super) fn members_out_of_space(&self) -> Vec<NodeId> {
        let (me, bytes) = (self.clients.id, self.log_bytes_to_admit(0));
        let are_disks_full = !self.has_room(bytes) && self.voter_with_most_room(bytes).is_none();
        let is_state_full =
            if self.is_machine_busy() { self.machine.was_full } else { self.machine.is_full() };
        let is_full = |id: &NodeId| match *id == me {
            true => is_state_full || are_disks_full && self.own_free < bytes,
            false => are_disks_full && self.free.get(id).is_some_and(|free| *free < bytes),
        };
        self.membership().members.keys().copied().filter(is_full).collect()
    }

    /// Transfers leadership to the chosen voter with more disk space. If the state machine waits for a
    /// time, the leader does not wait for a write to choose one: its cluster time stands still.
    pub(super) fn transfer_for_space(&mut self, now: Time) {
        let chosen = self.clients.transfer_target.take().or_else(|| {
            self.machine.next_wake()?;
            self.voter_with_most_room(self.log_bytes_to_admit(0))
        });
        let Some(to) = chosen else { return };
        if self.raft.is_leader() && self.raft.handing_over().is_none() {
            let input = Input::TransferLeadership { to: Some(to) };
            self.step_core(now, input);
        }
    }
}
