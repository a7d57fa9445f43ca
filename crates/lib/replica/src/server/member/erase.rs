//! Drives the erasure of old entries from the log's files, which a defragmentation asks for.
//!
//! The caller [marks the files as stale](SpareMaker::mark_stale), and then repeats
//! [`Member::erase_stale_log`] until [none is left](SpareMaker::has_stale_files). The member keeps no
//! state for this, so the caller may stop at any time.

use raftwright_core::{Index, Time};
use raftwright_log::SpareMaker;

use super::{LogSpace, Member};

/// The reason why the stale files of the log cannot be removed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EraseObstacle {
    /// A connected peer or the backup still needs entries in them.
    Needed,
    /// No file can be created to take their place. The text says why.
    NoSegment(String),
}

impl Member {
    /// Starts the work that the removal of the stale files needs next: new spares, a snapshot or a log
    /// compaction.
    pub fn erase_stale_log(&mut self, now: Time, spares: &SpareMaker) -> Option<EraseObstacle> {
        self.space.set_room(LogSpace::of(spares));
        self.space.request_segment(&mut self.actions);
        // The check removes the stale spares.
        self.space.request_check(&mut self.actions);
        let is_needed =
            self.replica.release_log_through(now, spares.stale_end().unwrap_or(Index(0)));
        match self.space.segment_error() {
            Some(error) => Some(EraseObstacle::NoSegment(error.clone())),
            None => is_needed.then_some(EraseObstacle::Needed),
        }
    }
}
