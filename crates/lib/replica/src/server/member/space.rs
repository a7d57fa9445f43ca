//! Monitors the disk space for the log: requests preallocated (spare) WAL segments, polls the free
//! disk space, and reports the result to the replica.

use raftwright_core::Time;
use raftwright_log::{Space, SpareMaker, SpareSegmentError};
use raftwright_protocol::stats::DISK_FREE_LOW;

use super::Action;
use crate::notice::Notice;
use crate::replica::Replica;

/// How long a failed snapshot is reported, in milliseconds. One that is needed is retried sooner.
const SNAPSHOT_ERROR_MS: u64 = 30_000;

/// Interval in milliseconds at which a nearly full disk is checked. A timer is needed because a
/// member that rejects all writes has no write that would trigger a check.
const POLL_INTERVAL_MS: u64 = 1000;

/// The space in the log's preallocated segments, and whether the log needs another segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSpace {
    /// Bytes that can still be written to the existing segments.
    pub spare_bytes: u64,
    /// `true` if the log needs another spare segment.
    pub segment_wanted: bool,
    /// Bytes that the log occupies on disk.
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

/// The last known disk space of a member, and the disk operations that are in progress.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    room: LogSpace,
    /// Free space on the disk, as of the last check.
    disk_free: Space,
    /// `true` while a segment is being created.
    is_making_segment: bool,
    /// `true` while a check of the free disk space is in progress.
    is_polling: bool,
    /// `true` if the last attempt to create a segment failed. The timer retries it.
    failing: bool,
    /// `true` if the last attempt to create a segment failed because the disk is full. The free
    /// space that the file system reports is then ignored.
    full: bool,
    /// Why the last attempt to create a segment failed. Only relevant while `failing` is set.
    segment_error: Option<String>,
    /// When and why the last snapshot failed for lack of space, if it did.
    snapshot_error: Option<(Time, String)>,
    /// Time of the next check.
    next_check_at: Option<Time>,
}

impl DiskMonitor {
    pub(super) fn new(room: LogSpace) -> Self {
        Self { room, ..Self::default() }
    }

    /// Updates the log's space. If the log no longer needs a segment because log compaction has
    /// freed some, earlier failures to create one are forgotten.
    pub(super) const fn set_room(&mut self, room: LogSpace) {
        self.room = room;
        if !room.segment_wanted {
            self.failing = false;
            self.full = false;
        }
    }

    /// Returns how many more bytes the log can hold: the space in existing segments plus the free
    /// disk space. Returns `u64::MAX` if the free disk space is unknown.
    const fn free_log_bytes(&self) -> u64 {
        let disk = if self.full { 0 } else { self.disk_free.as_limit() };
        self.room.spare_bytes.saturating_add(disk)
    }

    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.next_check_at
    }

    /// Updates the log's space after a write, and requests a new segment if one is needed.
    pub(super) fn handle_log_written(&mut self, room: LogSpace, out: &mut Vec<Action>) {
        self.set_room(room);
        if !self.failing {
            self.request_segment(out);
        }
    }

    /// Handles the result of creating a log segment. Only a full disk makes this member reject
    /// writes. After any other error, writes continue in the existing segments.
    pub(super) fn handle_segment_made(
        &mut self,
        result: Result<(), SpareSegmentError>,
        room: LogSpace,
        out: &mut Vec<Action>,
    ) {
        self.is_making_segment = false;
        self.full = matches!(result, Err(SpareSegmentError::NoSpace { .. }));
        let was_failing = self.failing;
        self.failing = result.is_err();
        self.segment_error = result.as_ref().err().map(ToString::to_string);
        if let Err(error) = result
            && !was_failing
        {
            out.push(Action::Log(Notice::NoSpace { what: error.to_string() }));
        }
        self.set_room(room);
    }

    /// Records the outcome of a snapshot.
    pub(super) fn note_snapshot(&mut self, now: Time, error: Option<&String>) {
        self.snapshot_error = error.map(|error| (now, error.clone()));
    }

    /// Returns why files cannot be created. The free space does not show every cause, such as a lack
    /// of inodes.
    pub(super) fn file_error(&self, now: Time) -> Option<String> {
        let snapshot = self.snapshot_error.as_ref().filter(|(at, _)| now - *at < SNAPSHOT_ERROR_MS);
        self.segment_error().or(snapshot.map(|(_, error)| error)).cloned()
    }

    /// Returns why the log cannot get the segment that it needs.
    pub(super) fn segment_error(&self) -> Option<&String> {
        self.segment_error.as_ref().filter(|_| self.failing)
    }

    pub(super) const fn handle_free_space(&mut self, free: Space) {
        self.is_polling = false;
        self.disk_free = free;
    }

    /// Requests a new log segment and a disk check, if the log needs a segment. At most one of each
    /// is in progress at a time, because the thread that performs them also has to read old log
    /// entries.
    pub(super) fn request_segment(&mut self, out: &mut Vec<Action>) {
        if !self.is_making_segment && self.room.segment_wanted {
            self.is_making_segment = true;
            out.push(Action::MakeSegment);
            self.request_check(out);
        }
    }

    /// Requests a check of the free disk space, unless one is in progress.
    pub(super) fn request_check(&mut self, out: &mut Vec<Action>) {
        if !self.is_polling {
            self.is_polling = true;
            out.push(Action::PollDisk);
        }
    }

    /// Reports the available space to the replica, and schedules another check if space is low.
    pub(super) fn report(&mut self, now: Time, replica: &mut Replica) {
        replica.set_log_space(now, self.free_log_bytes(), self.room.log_bytes);
        let is_low = self.failing || self.free_log_bytes() < DISK_FREE_LOW;
        if is_low {
            self.next_check_at.get_or_insert(now + POLL_INTERVAL_MS);
        } else {
            self.next_check_at = None;
        }
    }

    /// If a check is due, checks the free disk space again and requests a new log segment if the
    /// log needs one.
    pub(super) fn handle_timer(&mut self, now: Time, out: &mut Vec<Action>) {
        if self.next_check_at.is_some_and(|next_check_at| next_check_at <= now) {
            self.next_check_at = Some(now + POLL_INTERVAL_MS);
            self.request_segment(out);
            self.request_check(out);
        }
    }
}
