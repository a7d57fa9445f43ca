//! Frees the space of large files in small steps, after they were removed.
//!
//! A file system that discards freed blocks (`mount -o discard`) keeps the disk busy while it frees a file, and the syncs
//! of the log wait for that. RocksDB deletes its files in chunks for the same reason.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{SyncSender, sync_channel};

use super::with_pause;

/// Bytes that one step frees.
const STEP_BYTES: u64 = 1024 * 1024;

/// Number of files that may wait. Further ones are freed at once.
const WAITING_MAX: usize = 32;

/// A thread that frees removed files. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Trash(SyncSender<RemovedFile>);

/// A file that has lost its name in `directory`, and is open for writing.
#[derive(Debug)]
pub(super) struct RemovedFile {
    pub(super) file: File,
    pub(super) directory: File,
}

impl Trash {
    #[expect(clippy::disallowed_types, reason = "only the real disk has this thread")]
    pub(super) fn start() -> Self {
        let (sender, files) = sync_channel::<RemovedFile>(WAITING_MAX);
        // After any error, here or in a step, closing the file frees it.
        let free_all = move || files.into_iter().for_each(|file| drop(file.free()));
        let _started = std::thread::Builder::new().name("raft-trash".into()).spawn(free_all);
        Self(sender)
    }

    /// Returns `true` if a file of this size needs steps, and the disk can wait for its space.
    pub(super) const fn suits(file_bytes: u64, free_bytes: u64) -> bool {
        STEP_BYTES < file_bytes && file_bytes <= free_bytes / WAITING_MAX as u64
    }

    pub(super) fn add(&self, file: RemovedFile) {
        let _taken = self.0.try_send(file);
    }
}

impl RemovedFile {
    /// Cuts the file down to nothing, unless somebody may still read it.
    fn free(self) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        // Readers hold a shared lock, also those in other processes.
        if metadata.nlink() > 0 || self.file.try_lock().is_err() {
            return Ok(());
        }
        // Otherwise a power cut could bring the name back, with a part of the contents.
        self.directory.sync_all()?;
        let mut lengths = (0..metadata.len().div_ceil(STEP_BYTES)).rev();
        lengths.try_for_each(|steps| with_pause(|| self.file.set_len(steps * STEP_BYTES)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Disk, RealDisk};

    const BYTES: u64 = 3 * STEP_BYTES + 1;

    /// Removes and frees a file, while the result of `use_it` lives. Returns the size that is left.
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
    fn a_removed_file_is_cut_down_to_nothing() {
        assert_eq!(left_after(|_| ()), 0);
    }

    #[test]
    fn a_file_stays_whole_for_a_reader_and_for_a_hard_link() {
        assert_eq!(left_after(|disk| disk.open_for_reading("file").unwrap()), BYTES);
        let link = |disk: &RealDisk| fs::hard_link(disk.path("file"), disk.path("link")).unwrap();
        assert_eq!(left_after(link), BYTES);
    }
}
