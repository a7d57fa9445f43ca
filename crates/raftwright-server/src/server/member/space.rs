//! Disk space for the log: spare segments, and free space on the disk.

use raftwright_core::Time;
use raftwright_log::{Space, SpareMaker, SpareSegmentError};
use raftwright_protocol::stats::DISK_FREE_LOW;

use super::Action;
use crate::notice::Notice;
use crate::replica::Replica;

/// Milliseconds between checks of a disk that is nearly full. A timer is needed, because a member that refuses all
/// writes has no write that would cause a check.
const POLL_INTERVAL_MS: u64 = 1000;

/// Disk space that is available to the log: its prepared segments, and the need for another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSpace {
    /// Bytes that fit into existing segments.
    pub spare_bytes: u64,
    /// The log needs another segment.
    pub segment_wanted: bool,
    /// Bytes that the log takes on the disk.
    pub log_bytes: u64,
}

impl LogSpace {
    /// Returns the current values for the log's segments.
    #[must_use]
    pub fn of(spares: &SpareMaker) -> Self {
        Self {
            spare_bytes: spares.free_bytes(),
            segment_wanted: spares.needed_spare_bytes().is_some(),
            log_bytes: spares.log_bytes(),
        }
    }
}

/// Known free disk space of a member, and checks that are under way.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    room: LogSpace,
    /// Free space on the disk, as of the last check.
    disk_free: Space,
    /// A segment is being made.
    is_making_segment: bool,
    /// A check of the disk is under way.
    is_polling: bool,
    /// The last attempt to create a segment failed. The timer repeats it.
    failing: bool,
    /// That attempt failed because the disk is full. The free space that the disk reports is then
    /// ignored.
    full: bool,
    /// Time of the next check.
    next_check_at: Option<Time>,
}

impl DiskMonitor {
    pub(super) fn new(room: LogSpace) -> Self {
        Self { room, ..Self::default() }
    }

    /// Stores the new values of the log's space. If the log needs no more segments, because compaction has freed
    /// some, earlier failures to create one no longer count.
    pub(super) const fn set_room(&mut self, room: LogSpace) {
        self.room = room;
        if !room.segment_wanted {
            self.failing = false;
            self.full = false;
        }
    }

    /// Returns the bytes that the log can still take: in existing segments, and in free disk space. It is `u64::MAX`
    /// if the free space is unknown.
    pub(super) const fn free_log_bytes(&self) -> u64 {
        let disk = if self.full { 0 } else { self.disk_free.as_limit() };
        self.room.spare_bytes.saturating_add(disk)
    }

    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.next_check_at
    }

    /// Handles the space that the log has after a write.
    pub(super) fn handle_log_written(&mut self, room: LogSpace, out: &mut Vec<Action>) {
        self.set_room(room);
        if !self.failing {
            self.request_segment(out);
        }
    }

    /// Handles the result of creating a log segment. Only a full disk makes this member refuse writes. After other
    /// errors, writes go on in the existing segments.
    pub(super) fn handle_segment_made(
        &mut self,
        result: Result<(), SpareSegmentError>,
        room: LogSpace,
        out: &mut Vec<Action>,
    ) {
        self.is_making_segment = false;
        self.full = matches!(result, Err(SpareSegmentError::NoSpace { .. }));
        let was_failing = std::mem::replace(&mut self.failing, result.is_err());
        if let Err(error) = result
            && !was_failing
        {
            out.push(Action::Log(Notice::NoSpace { what: error.to_string() }));
        }
        self.set_room(room);
    }

    pub(super) const fn handle_free_space(&mut self, free: Space) {
        self.is_polling = false;
        self.disk_free = free;
    }

    /// Requests a new log segment, if the log needs one, and a check of the disk. At most one of each is in progress,
    /// because the thread that does them also reads old entries from the log.
    pub(super) fn request_segment(&mut self, out: &mut Vec<Action>) {
        if !self.is_making_segment && self.room.segment_wanted {
            self.is_making_segment = true;
            out.push(Action::MakeSegment);
            self.request_check(out);
        }
    }

    /// Requests a check of the free disk space, unless one is under way.
    pub(super) fn request_check(&mut self, out: &mut Vec<Action>) {
        if !self.is_polling {
            self.is_polling = true;
            out.push(Action::PollDisk);
        }
    }

    /// Reports the free disk space to the replica, and schedules another check if it is low.
    pub(super) fn report(&mut self, now: Time, replica: &mut Replica) {
        replica.set_log_space(now, self.free_log_bytes(), self.room.log_bytes);
        let is_low = self.failing || self.free_log_bytes() < DISK_FREE_LOW;
        self.next_check_at = is_low.then(|| self.next_check_at.unwrap_or(now + POLL_INTERVAL_MS));
    }

    /// Checks the free disk space again if that is due, and requests a new log segment if the log
    /// needs one.
    pub(super) fn handle_timer(&mut self, now: Time, out: &mut Vec<Action>) {
        if self.next_check_at.is_some_and(|next_check_at| next_check_at <= now) {
            self.next_check_at = Some(now + POLL_INTERVAL_MS);
            self.request_segment(out);
            self.request_check(out);
        }
    }
}
