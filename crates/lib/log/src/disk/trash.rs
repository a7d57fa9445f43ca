//! Frees the space of large removed files gradually, by truncating them in small steps on a
//! background thread.
//!
//! A file system that discards freed blocks (`mount -o discard`) keeps the disk busy while it frees
//! a large file, which delays the log's fsyncs. RocksDB deletes its files in chunks for the same
//! reason.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{SyncSender, sync_channel};

use super::with_pause;

/// Bytes that one step frees.
const STEP_BYTES: u64 = 1024 * 1024;

/// Maximum number of queued files. If the queue is full, a file is freed all at once.
const WAITING_MAX: usize = 32;

/// Handle to the thread that frees removed files. Dropping it lets the thread exit.
#[derive(Debug)]
pub(super) struct Trash(SyncSender<RemovedFile>);

/// A file that was unlinked from `directory`, but is still open for writing.
#[derive(Debug)]
pub(super) struct RemovedFile {
    pub(super) file: File,
    pub(super) directory: File,
}

impl Trash {
    #[expect(clippy::disallowed_types, reason = "only the real disk has this thread")]
    pub(super) fn start() -> Self {
        let (sender, files) = sync_channel::<RemovedFile>(WAITING_MAX);
        // Errors are ignored, both when spawning the thread and when truncating, because closing a
        // file frees its space anyway.
        let free_all = move || {
            for file in files {
                let _removed = file.free();
            }
        };
        // Without the thread, `add` closes each file at once.
        let _started = std::thread::Builder::new().name("raft-trash".into()).spawn(free_all);
        Self(sender)
    }

    /// Returns `true` if a file should be freed gradually: it is larger than one step, and the disk
    /// has enough free space to wait for it.
    pub(super) const fn should_free_gradually(file_bytes: u64, free_bytes: u64) -> bool {
        STEP_BYTES < file_bytes && file_bytes <= free_bytes / WAITING_MAX as u64
    }

    pub(super) fn add(&self, file: RemovedFile) {
        // If the queue is full, the file is closed here, which frees its space at once.
        let _taken = self.0.try_send(file);
    }
}

impl RemovedFile {
    /// Truncates the file to zero bytes in steps, unless it still has a reader or a hard link.
    fn free(self) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        // Readers hold a shared lock, including readers in other processes.
        if metadata.nlink() > 0 || self.file.try_lock().is_err() {
            return Ok(());
        }
        // Make the unlink durable first. Otherwise, a power failure could bring the file back
        // partly truncated.
        self.directory.sync_all()?;
        for steps in (0..metadata.len().div_ceil(STEP_BYTES)).rev() {
            with_pause(|| self.file.set_len(steps * STEP_BYTES))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Disk, RealDisk};

    const BYTES: u64 = 3 * STEP_BYTES + 1;

    /// Removes and frees a file while keeping the result of `use_it` alive. Returns the file's
    /// remaining size.
    fn left_after<T>(use_it: impl FnOnce(&RealDisk) -> T) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, vec![1; BYTES as usize]).unwrap();
        let observer = File::open(&path).unwrap();
        let _user = use_it(&RealDisk::open_read_only(dir.path()).unwrap());
        RealDisk::open(dir.path()).unwrap().remove_and_keep_open("file").unwrap().free().unwrap();
        assert!(!path.exists());
        observer.metadata().unwrap().len()
    }

    #[test]
    fn a_removed_file_is_truncated_to_zero() {
        assert_eq!(left_after(|_| ()), 0);
    }

    #[test]
    fn a_file_stays_whole_for_a_reader_and_for_a_hard_link() {
        assert_eq!(left_after(|disk| disk.open_for_reading("file").unwrap()), BYTES);
        let link = |disk: &RealDisk| fs::hard_link(disk.path("file"), disk.path("link")).unwrap();
        assert_eq!(left_after(link), BYTES);
    }
}
