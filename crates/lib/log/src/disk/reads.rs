//! Notices a read that does not finish, without reading a clock for each read.
//!
//! Each read is counted in one of two generations. A periodic check starts a new generation as soon
//! as the previous one has no reads left, so a read that hangs keeps that from happening.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The reads that are in progress in one data directory.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The position in `running` at which new reads are counted.
    current: AtomicUsize,
    running: [AtomicUsize; 2],
}

impl Reads {
    pub(super) fn count<T>(&self, read: impl FnOnce() -> T) -> T {
        let running = &self.running[self.current.load(Relaxed)];
        running.fetch_add(1, Relaxed);
        let result = read();
        running.fetch_sub(1, Relaxed);
        result
    }

    /// Returns `true` if a read from before the previous call is still in progress.
    pub(super) fn has_old_read(&self) -> bool {
        let previous = 1 - self.current.load(Relaxed);
        let has_old_read = self.running[previous].load(Relaxed) > 0;
        if !has_old_read {
            self.current.store(previous, Relaxed);
        }
        has_old_read
    }
}
