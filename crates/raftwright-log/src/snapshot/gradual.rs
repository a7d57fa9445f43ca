//! A long file that is synced in steps while it is written: one sync at the end would delay the
//! syncs of the log.

use std::io;
use std::sync::Arc;

use crate::disk::DiskFile;

/// Amount of unsynced data that triggers a sync, in bytes.
const UNSYNCED_MAX: usize = 4 * 1024 * 1024;

/// A snapshot file that is synced after every few megabytes, so that no sync takes long.
#[derive(Debug)]
pub(super) struct IncrementallySyncedFile {
    file: Arc<dyn DiskFile>,
    unsynced: usize,
}

impl IncrementallySyncedFile {
    pub(super) const fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, unsynced: 0 }
    }

    /// Writes byte slices to the file from `offset` on, and syncs the file whenever much data is
    /// unsynced.
    pub(super) fn write_at(&mut self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.file.write_at(parts, offset)?;
        self.unsynced += parts.iter().map(|part| part.len()).sum::<usize>();
        if self.unsynced >= UNSYNCED_MAX {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Makes the file durable, but not its name.
    pub(super) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}
