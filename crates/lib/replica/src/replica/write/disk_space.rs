//! Tracks the free disk space of all members.
//!
//! Members report their free space in their Raft messages. The leader accepts an entry only if both
//! the leader and a quorum have room for it. If only the leader's disk is full, `cluster/leadership.rs` finds
//! another leader.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Raft, Room, Time, WriteId};
use raftwright_log::disk_budget::{DiskBudget, DiskUsage, Space};
use raftwright_log::{Chunk, Entry};
use raftwright_protocol::Reason;
use raftwright_protocol::payload::Payload;

use crate::FileStats;
use crate::replica::Replica;
use crate::replica::write::proposals::QueuedRequest;
use crate::state_machine::Persistence;

/// Disk space that a follower reserves for writing its term and vote, in bytes. This is enough for
/// a few dozen votes, so the members can elect a leader even if all their disks are full.
const VOTES_BYTES: u64 = 64 * 1024;

/// Disk space for the entries of a membership change, in bytes.
const CHANGE_BYTES: u64 = 16 * 1024;

/// A member that loses a quarter of its space to something else gives up no data for this many
/// milliseconds. The cause is often a temporary file.
const SUDDEN_LOSS_MS: u64 = 60_000;

/// Free space for the log on this member and its peers, in bytes.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    /// Free bytes of this member; `u64::MAX` if they are [unknown](Space::Unknown).
    pub(crate) own_free: u64,
    /// Free bytes of each peer, as reported in its last message.
    pub(crate) free: BTreeMap<NodeId, u64>,
    /// Sizes of the log writes that were submitted but are not durable yet. The disk still reports
    /// their space as free.
    unwritten: VecDeque<(WriteId, u64)>,
    /// Size of the entries that were dropped last. That later entries fit says nothing, because the
    /// log cannot use them before the dropped ones.
    pub(crate) dropped_bytes: u64,
    /// The most space that this member has recently had, used or free, and when it last had nearly that.
    usual_capacity: (u64, Time),
    /// Whether much of that space has just been taken by something else.
    has_sudden_loss: bool,
}

impl DiskSpace {
    /// Creates the initial state. Space counts as unlimited until it is first reported.
    pub(crate) fn new() -> Self {
        Self {
            own_free: u64::MAX,
            free: BTreeMap::new(),
            unwritten: VecDeque::new(),
            dropped_bytes: 0,
            usual_capacity: (0, Time(0)),
            has_sudden_loss: false,
        }
    }

    /// Records the space that this member uses or could use.
    fn note_capacity(&mut self, now: Time, capacity: u64) {
        let (usual, seen_at) = self.usual_capacity;
        self.has_sudden_loss = capacity < usual - usual / 4 && now < seen_at + SUDDEN_LOSS_MS;
        // Following a gradual loss only once in a while lets many small steps add up.
        if capacity >= usual || now >= seen_at + SUDDEN_LOSS_MS {
            self.usual_capacity = (capacity, now);
        } else if capacity >= usual - usual / 16 {
            self.usual_capacity.1 = now;
        }
    }

    /// Counts the entries of a submitted log write as used space.
    pub(crate) fn add_submitted_write(&mut self, write_id: WriteId, entries: &[Bytes]) {
        self.unwritten.push_back((write_id, byte_count(entries)));
    }

    /// Stops counting the bytes of log writes that are durable.
    pub(crate) fn remove_durable_writes(&mut self, through: WriteId) {
        while self.unwritten.pop_front_if(|(write_id, _)| *write_id <= through).is_some() {}
    }

    /// Returns `true` if `bytes` of entries from the leader fit on the disk without using the space
    /// reserved for votes.
    ///
    /// Entries that do not fit are dropped like a lost message, and the leader sends them again. At
    /// most a minority drops entries, because the leader has checked that a quorum has more space
    /// than is required here.
    pub(crate) fn has_space_for_entries(&self, bytes: u64) -> bool {
        let unwritten = self.unwritten.iter().map(|(_, bytes)| bytes);
        bytes == 0 || self.own_free >= bytes + unwritten.sum::<u64>() + VOTES_BYTES
    }

    /// Returns `true` if member `id` is known to have less than `bytes` of free space.
    pub(crate) fn lacks(&self, id: NodeId, bytes: u64, raft: &Raft) -> bool {
        let free = if id == raft.id() { Some(&self.own_free) } else { self.free.get(&id) };
        free.is_some_and(|free| *free < bytes)
    }

    /// Returns `true` if both this member and a quorum can store `bytes` more of log.
    pub(crate) fn has_room(&self, bytes: u64, raft: &Raft) -> bool {
        self.own_free >= bytes && raft.membership().is_quorum(|id| !self.lacks(id, bytes, raft))
    }
}

impl Replica {
    /// Records the free disk space for this member's log and the current size of the log, both in
    /// bytes.
    pub fn set_log_space(&mut self, now: Time, free_log_bytes: u64, log_bytes: u64) {
        self.begin_call(now);
        // What the state machine's files need depends on the free space, and is normally refreshed
        // after each job. A member that rejects commands for lack of space may run no jobs, so
        // request a refresh here.
        self.file_scheduler.needs_refresh |= self.persistence() == Persistence::Files
            && free_log_bytes != self.space.own_free
            && free_log_bytes < self.log_bytes_to_admit(0) + self.bytes_reserved_for_files();
        self.space.own_free = free_log_bytes;
        self.snapshots.set_log_disk_bytes(log_bytes);
        if let Some(free) = Space::from_limit(free_log_bytes).known() {
            let FileStats { value_log_bytes, index_bytes, undo_bytes, .. } =
                self.machine.file_stats;
            let used = log_bytes + value_log_bytes + index_bytes + undo_bytes;
            self.space.note_capacity(now, free.saturating_add(used));
        }
    }

    /// Returns the free disk space for this member's log, in bytes.
    #[must_use]
    pub const fn free_log_bytes(&self) -> u64 {
        self.space.own_free
    }

    /// Tells the Raft core which entries fit on this member's disk. The free space of the log is not
    /// enough to tell, because the state machine's files cannot use its preallocated segments.
    pub(crate) fn update_own_room(&mut self, now: Time) {
        let needed = self.machine.file_space.reserved_bytes + self.limits.entry_room_min;
        let is_full =
            self.persistence() == Persistence::Files && self.machine.free_file_bytes() < needed;
        self.update_room(now, self.raft.id(), self.space.own_free, is_full);
        // The writes that wanted space were rejected, and the next leader may have room for them.
        if let Some(files) = self.machine.files.as_ref().filter(|_| !self.raft.is_leader()) {
            files.set_space_wanted(false);
        }
    }

    /// Tells the Raft core which entries fit into the `free` bytes of a member, if that has changed.
    /// The limits are those at which a follower drops entries and a leader rejects commands.
    pub(crate) fn update_room(&mut self, now: Time, member: NodeId, free: u64, is_full: bool) {
        let for_log = self.limits.entry_room_min + self.limits.reserved_log_bytes;
        let room = if free < VOTES_BYTES + CHANGE_BYTES {
            Room::Nothing
        } else if free < for_log {
            Room::Changes
        } else if is_full || free < for_log + self.bytes_reserved_for_files() {
            Room::Deletions
        } else {
            Room::Everything
        };
        if room != self.raft.room_of(member) {
            self.step_core(now, Input::Room { member, room });
        }
    }

    /// Returns the size limits for the log, derived from this member's disk usage.
    pub(crate) fn disk_budget(&self) -> DiskBudget {
        DiskBudget::of(DiskUsage {
            free: Space::from_limit(self.space.own_free),
            log_bytes: self.snapshots.log_bytes(),
            kept_bytes: self.machine.file_stats.undo_bytes,
            reserved_bytes: self.bytes_reserved_for_files(),
            ..DiskUsage::default()
        })
    }

    /// Returns `true` if the log is larger than the free space that is left above the reserve. The
    /// log then retains no entries that a snapshot covers.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.snapshots.log_bytes() > self.disk_budget().log_for_peers
    }

    /// Checks that the state machine's files have room for the data of a request and of all pending
    /// ones, and that their reserve then remains. If a flush ever lacked space, no checkpoint could
    /// be written, and no space would be freed again.
    ///
    /// Only commands that add data are checked. On a full disk, clients can therefore still delete
    /// data, and the state machine has room to reclaim the space.
    pub(crate) fn check_file_space(
        &mut self,
        queued: &QueuedRequest,
        copied_bytes: u64,
    ) -> Result<(), Reason> {
        if self.persistence() != Persistence::Files || !queued.has_command() {
            return Ok(());
        }
        // The data is written twice: first to the log, and then to the files.
        let (bytes, pending) = (queued.encoded_bytes() as u64, self.proposals.bytes());
        let for_files = bytes + pending + copied_bytes + self.proposals.copied_bytes();
        let for_log = self.log_bytes_to_admit(bytes);
        let with_spares = for_log + for_files + self.bytes_reserved_for_files();
        // During a burst, the log can have more spare segments than the reserve allows for.
        let without_spares = bytes + pending + for_files + self.machine.file_space.reserved_bytes;
        let fits = |more: u64, less: u64| {
            self.space.has_room((with_spares + more).saturating_sub(less), &self.raft)
                && self.machine.free_file_bytes() >= (without_spares + more).saturating_sub(less)
        };
        // Freeing space takes time, so it starts while writes still fit.
        let headroom = self.bytes_reserved_for_files() / 2;
        // Check the space first, because `inspect` may have to decode the command.
        if fits(self.garbage_margin().max(headroom), 0)
            || !self.machine.inspect(&queued.origin, &queued.command).adds_data
        {
            return Ok(());
        }

        // The pending commands may only replace data, so their space is not known to be used up.
        let unsettled = 2 * pending + self.proposals.copied_bytes() + self.freed_soon();
        // The whole cluster gives up data only if that helps, and if no other leader would.
        let expendable = match self.successor_with_room(with_spares + headroom) {
            Some(_) => 0,
            None => self.expendable_bytes(),
        };
        let may_fit =
            fits(0, unsettled + expendable) && self.space.has_room(for_log - pending, &self.raft);
        if let Some(files) = &self.machine.files
            && may_fit
            && expendable > 0
            && !fits(headroom, unsettled)
        {
            files.set_space_wanted(true);
        }
        if fits(self.garbage_margin(), 0) {
            return Ok(());
        }
        // A member that admits nothing runs no jobs, so its state machine would not see the shortage.
        self.file_scheduler.needs_refresh = true;
        if may_fit {
            let what = "the disk is nearly full, and space is being reclaimed";
            return Err(Reason::Busy { what: what.into() });
        }
        Err(self.lack_of_space(with_spares.max(self.free_bytes_needed(without_spares))))
    }

    /// Returns how many bytes the state machine's background work is about to free.
    pub(crate) fn freed_soon(&self) -> u64 {
        self.reclaimable_bytes().unwrap_or(0) + self.machine.file_stats.undo_bytes
    }

    /// Returns how many bytes the state machine may free for a write, by giving up data.
    fn expendable_bytes(&self) -> u64 {
        let may_free = !self.space.has_sudden_loss && self.reclaimable_bytes().is_some();
        if may_free { self.machine.file_space.expendable_bytes } else { 0 }
    }

    /// Returns the free space that a leader needs for `file_bytes`, or 0 if they fit here.
    ///
    /// The other members report their space including their spare segments. A successor must have
    /// more than this member by what is missing, or leadership could move in a circle.
    pub(crate) fn free_bytes_needed(&self, file_bytes: u64) -> u64 {
        let missing = file_bytes.saturating_sub(self.machine.free_file_bytes());
        // As for the log, small and large writes get the same answer.
        let more = missing.max(self.limits.entry_room_min);
        if missing > 0 { self.space.own_free.saturating_add(more) } else { 0 }
    }

    /// Returns how many bytes beyond the reserve stay free while garbage is being reclaimed.
    ///
    /// A burst of writes causes what the reserve does not cover: the log grows in whole segments, a
    /// snapshot transfer keeps replaced files, and a follower does not know the copied bytes of
    /// its entries. The margin disappears with the garbage, so it never causes a rejection.
    fn garbage_margin(&self) -> u64 {
        let garbage =
            self.reclaimable_bytes().map_or(0, |_| self.machine.file_space.reclaimable_bytes);
        garbage.min(2 * self.limits.command_bytes_max)
    }

    /// Returns `true` if this follower should drop the leader's entries for now, because their data
    /// could use up the reserve of its files before it has reclaimed its garbage. The leader waits
    /// only for the space of a quorum.
    ///
    /// The follower waits only for work that needs no further entries. Otherwise, it might never
    /// receive the deletion that frees its disk.
    pub(crate) fn awaits_file_space(&mut self, received: &Chunk) -> bool {
        if self.persistence() != Persistence::Files || !self.condition.may_apply() {
            return false;
        }
        let Some(reclaimable) = self.reclaimable_bytes() else { return false };
        if received.entries.is_empty() || reclaimable == 0 && !self.is_behind() {
            return false;
        }

        let free = self.space.own_free.min(self.machine.free_file_bytes());
        // With the smaller margin, the leader usually waits before its followers have to.
        let needed = self.machine.file_space.reserved_bytes + self.garbage_margin() / 2;
        let fits = |unapplied: u64| free >= needed + 2 * (unapplied + byte_count(&received.bytes));
        let whole_log = self.snapshots.log_bytes() + self.log.buffer.bytes();
        if fits(whole_log) {
            return false;
        }
        let (first, last) = (self.machine.applied().next(), self.raft.last_log_id().index);
        let unapplied = self.log.buffer.slice(first, last).map_or(whole_log, |it| byte_count(&it));
        let adds_data = |entry: &Entry| match Payload::decode(entry.kind, &entry.payload) {
            Ok(Payload::Command { bytes, .. }) => {
                self.machine.machine_type.inspect(&bytes, None).adds_data
            }
            // Applying an invalid entry reports the error.
            Ok(_) | Err(_) => false,
        };
        !fits(unapplied) && received.entries.iter().any(adds_data)
    }

    /// Returns the members whose lack of space makes this leader reject writes. These are the
    /// members with a full disk, and the leader itself if its state machine is full.
    pub(crate) fn members_out_of_space(&self) -> Vec<NodeId> {
        let raft = &self.raft;
        // The next write would make the state machine free this much.
        let expendable = self.expendable_bytes();
        let for_log =
            self.log_bytes_to_admit(0) + self.bytes_reserved_for_files().saturating_sub(expendable);
        // The files cannot use the log's spare segments, so they may lack space for a single byte
        // beyond their reserve while the log still has room.
        let for_files = (self.machine.file_space.reserved_bytes + 1)
            .saturating_sub(self.freed_soon() + expendable);
        let bytes = for_log.max(self.free_bytes_needed(for_files));
        let are_disks_full =
            !self.space.has_room(bytes, raft) && self.successor_with_room(bytes).is_none();
        let is_state_full = match self.idle_machine() {
            Some(machine) => machine.is_full(),
            None => self.machine.was_full,
        };
        let is_full = |id: &NodeId| {
            *id == raft.id() && is_state_full
                || are_disks_full && self.space.lacks(*id, bytes, raft)
        };
        self.membership().members.keys().copied().filter(is_full).collect()
    }
}

/// Returns the total length of these byte slices.
pub(crate) fn byte_count(slices: &[Bytes]) -> u64 {
    slices.iter().map(|slice| slice.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_of_space_is_sudden_for_one_minute() {
        let mut space = DiskSpace::new();
        let mut is_sudden = |seconds: u64, capacity| {
            space.note_capacity(Time(seconds * 1000), capacity);
            space.has_sudden_loss
        };
        assert!(!is_sudden(1, 1000) && !is_sudden(50, 990));
        assert!(!is_sudden(51, 850) && is_sudden(52, 700) && is_sudden(109, 100));
        assert!(!is_sudden(110, 100) && !is_sudden(111, 100));
    }
}
