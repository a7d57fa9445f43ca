//! Disk space for the log: spare segments, and free space on the disk.

use raftwright_core::{Time, WriteId};
use raftwright_log::{SpareMaker, SpareSegmentError};
use raftwright_protocol::stats::DISK_FREE_LOW;

use super::{Action, Member};
use crate::notice::Notice;

/// Milliseconds between checks of a disk that is nearly full. A timer is needed, because a member
/// that refuses all writes is not woken by any.
const LOOK_AGAIN_MS: u64 = 1000;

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
#[derive(Debug)]
pub(super) struct DiskSpaceState {
    room: LogSpace,
    /// Free bytes on the disk. `u64::MAX` until the first check, so that no shortage is assumed.
    disk_free: u64,
    /// A segment is being made.
    making: bool,
    /// A check of the disk is under way.
    looking: bool,
    /// The last attempt to create a segment failed. It is repeated from time to time.
    failing: bool,
    /// That attempt failed because the disk is full. The free space that the disk reports is then
    /// ignored.
    full: bool,
    /// Time of the next check.
    pub(super) again: Option<Time>,
}

impl DiskSpaceState {
    pub(super) const fn new(room: LogSpace) -> Self {
        Self {
            room,
            disk_free: u64::MAX,
            making: false,
            looking: false,
            failing: false,
            full: false,
            again: None,
        }
    }

    /// Stores the new values of the log's space. If the log needs no more segments, because it got
    /// others back, earlier failures to create one no longer count.
    const fn set_room(&mut self, room: LogSpace) {
        self.room = room;
        if !room.segment_wanted {
            (self.failing, self.full) = (false, false);
        }
    }

    /// Returns the bytes that the log can still take: in existing segments, and in free disk space.
    pub(super) const fn free_log_bytes(&self) -> u64 {
        let disk = if self.full { 0 } else { self.disk_free };
        self.room.spare_bytes.saturating_add(disk)
    }
}

impl Member {
    /// Records that all log writes up to this write id are durable, and how much space the log has
    /// now.
    pub fn persisted(&mut self, now: Time, write_id: WriteId, room: LogSpace) {
        self.replica.persisted(now, write_id);
        self.space.set_room(room);
        if !self.space.failing {
            self.request_segment();
        }
        self.report_free_space(now);
    }

    /// Handles the result of creating a log segment. Only a full disk is a reason to refuse writes,
    /// because they do not need the new segment yet.
    pub fn segment_made(
        &mut self,
        now: Time,
        result: Result<(), SpareSegmentError>,
        room: LogSpace,
    ) {
        self.space.making = false;
        self.space.full = matches!(result, Err(SpareSegmentError::NoSpace { .. }));
        let was_failing = std::mem::replace(&mut self.space.failing, result.is_err());
        if let Err(error) = result
            && !was_failing
        {
            self.actions.push(Action::Tell(Notice::NoSpace { what: error.to_string() }));
        }
        self.space.set_room(room);
        self.report_free_space(now);
    }

    /// Handles the result of a check of the free disk space.
    pub fn disk_seen(&mut self, now: Time, free: u64) {
        self.space.looking = false;
        self.space.disk_free = free;
        self.report_free_space(now);
    }

    /// Handles a log write that waits for disk space.
    pub fn no_space(&mut self, what: String) {
        self.actions.push(Action::Tell(Notice::NoSpace { what }));
        self.request_disk_check();
    }

    /// Requests a new log segment, if the log needs one, and a check of the disk. Only one of each
    /// is under way at a time, because the same thread reads old entries from the log.
    pub(super) fn request_segment(&mut self) {
        if !self.space.making && self.space.room.segment_wanted {
            self.space.making = true;
            self.actions.push(Action::MakeSegment);
            self.request_disk_check();
        }
    }

    /// Requests a check of the free disk space, unless one is under way.
    pub(super) fn request_disk_check(&mut self) {
        if !std::mem::replace(&mut self.space.looking, true) {
            self.actions.push(Action::LookAtDisk);
        }
    }

    /// Reports the free disk space to the replica, and schedules another check if it is low.
    fn report_free_space(&mut self, now: Time) {
        let free_log_bytes = self.space.free_log_bytes();
        let log_bytes = self.space.room.log_bytes;
        self.replica.set_log_space(now, free_log_bytes, log_bytes);
        let is_low = self.space.failing || free_log_bytes < DISK_FREE_LOW;
        self.space.again = match self.space.again {
            _ if !is_low => None,
            None => Some(now + LOOK_AGAIN_MS),
            waiting => waiting,
        };
    }

    /// Checks the free disk space again if that is due, and requests a new log segment if the log
    /// needs one.
    pub(super) fn space_timer(&mut self, now: Time) {
        if self.space.again.is_some_and(|again| again <= now) {
            self.space.again = Some(now + LOOK_AGAIN_MS);
            self.request_segment();
            self.request_disk_check();
        }
    }
}
