//! Space for [scratch files](super::scratch_files).
//!
//! A scratch file has no name, so it cannot be closed and opened again. Once there are too many
//! descriptors, a new scratch file is therefore appended to the unlinked file of an earlier one.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, Weak};

use super::{SnapshotDirectory, locked};
use crate::disk::{ALIGNMENT, DiskFile};

/// The unlinked files that nobody is writing to, each with the offset at which it can be continued.
#[derive(Debug, Default)]
pub(super) struct ScratchSpace(Mutex<VecDeque<(Weak<dyn DiskFile>, u64)>>);

impl ScratchSpace {
    /// Returns an unlinked file for one writer, and the offset at which to begin. A new file is
    /// created as `name`.
    pub(super) fn take(
        &self,
        store: &SnapshotDirectory,
        name: &str,
    ) -> io::Result<(Arc<dyn DiskFile>, u64)> {
        let mut idle = locked(&self.0);
        idle.retain(|(file, _)| file.strong_count() > 0);
        // A writable file uses two descriptors.
        if idle.len() >= store.descriptors.capacity() / 2
            && let Some((file, end)) = idle.pop_front()
            && let Some(file) = file.upgrade()
        {
            return Ok((file, end));
        }
        drop(idle);

        let file = store.disk.create(name)?;
        store.disk.remove(name)?;
        Ok((file, 0))
    }

    /// Offers the space after the offset `end` of `file` to the next writer.
    pub(super) fn give_back(&self, file: &Arc<dyn DiskFile>, end: u64) {
        let end = end.next_multiple_of(ALIGNMENT as u64);
        locked(&self.0).push_back((Arc::downgrade(file), end));
    }
}
