//! Keeps the objects that a restore has downloaded, so that a restore that failed or was killed
//! does not download them again.
//!
//! The objects are stored as they came from the target, compressed and encrypted, in a subdirectory
//! of the new data directory. They are only a cache: the reader checks each object before it uses
//! it, and no error in this module fails the restore.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raftwright_log::disk_budget::Volume;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, openat, statat, unlinkat};

use super::packing::OBJECT_BYTES_MAX;
use super::{BackupTarget, Location};
use crate::Failure;
use crate::backup::new_dir::create_data_dir;

/// Name of the subdirectory.
const DOWNLOADS_DIR: &str = "restore-downloads";

/// Root may be restoring into a directory that another user controls, so no link is followed.
const SAFELY: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// The downloaded objects of one backup. Dropping this value deletes them if
/// [`Self::note_success`] was called.
#[derive(Debug)]
pub(crate) struct Downloads {
    path: PathBuf,
    dir: OwnedFd,
    /// Whether the data directory was created only to hold the downloads.
    has_created_parent: bool,
    stored_bytes: AtomicU64,
    /// Size after decompression of all objects that the restore has read.
    plain_bytes: AtomicU64,
    has_succeeded: AtomicBool,
}

impl Downloads {
    /// Returns the downloads for a restore of the backup `id` into `data_dir`, or `None` if none
    /// are kept. Reading a directory target again costs no more than reading a copy.
    pub(super) fn of(target: &BackupTarget, id: &str, data_dir: &Path) -> Option<Arc<Self>> {
        if !target.keeps_downloads || matches!(target.location, Location::Directory(_)) {
            return None;
        }
        // If the data directory is unusable, creating the member's files reports why.
        Self::open(data_dir, id).ok().map(Arc::new)
    }

    /// Opens or creates the downloads in `data_dir`, and deletes any that are not of the backup
    /// `id`.
    fn open(data_dir: &Path, id: &str) -> io::Result<Self> {
        let has_created_parent = create_data_dir(data_dir)?;
        let path = data_dir.join(DOWNLOADS_DIR);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let dir = rustix::fs::open(&path, OFlags::DIRECTORY | SAFELY, Mode::empty())?;
        let (stored_bytes, plain_bytes, has_succeeded) = Default::default();
        let downloads =
            Self { path, dir, has_created_parent, stored_bytes, plain_bytes, has_succeeded };
        downloads.retain(|file| file.starts_with(id.as_bytes()))?;
        Ok(downloads)
    }

    /// Returns the stored copy of an object, which may be incomplete or corrupt.
    pub(super) fn read(&self, name: &str) -> Option<Vec<u8>> {
        let read = || {
            let file =
                openat(&self.dir, file_name(name), OFlags::NONBLOCK | SAFELY, Mode::empty())?;
            let mut packed = Vec::new();
            File::from(file).take(OBJECT_BYTES_MAX as u64).read_to_end(&mut packed)?;
            io::Result::Ok(packed)
        };
        // An object that cannot be read is downloaded again.
        read().ok()
    }

    /// Stores an object, if the volume has at least as much free space as the downloads take.
    pub(super) fn store(&self, name: &str, packed: &[u8]) {
        let bytes = packed.len() as u64;
        if self.free_bytes() < self.stored_bytes.load(Ordering::Relaxed) + 2 * bytes {
            return;
        }
        let write = || {
            // This removes a corrupt copy. Usually there is none.
            let _removed = unlinkat(&self.dir, file_name(name), AtFlags::empty());
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | SAFELY;
            let file = openat(&self.dir, file_name(name), flags, Mode::RUSR | Mode::WUSR)?;
            self.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
            File::from(file).write_all(packed)
        };
        // A missing or incomplete copy only means that the next restore downloads the object again.
        let _written = write();
    }

    /// Records that the restore is about to write `plain_bytes`, and gives way if space runs low.
    pub(super) fn note_read(&self, plain_bytes: u64) {
        self.plain_bytes.fetch_add(plain_bytes, Ordering::Relaxed);
        self.make_room(self.stored_bytes.load(Ordering::Relaxed) / 4 + 2 * plain_bytes);
    }

    /// Deletes the downloads if their space may be needed to write the member's files.
    pub(crate) fn make_room_for_member(&self) {
        self.make_room(2 * self.plain_bytes.load(Ordering::Relaxed) + (256 << 20));
    }

    /// Records that the restore has read everything that it needs.
    pub(super) fn note_success(&self) {
        self.has_succeeded.store(true, Ordering::Relaxed);
    }

    /// Tells the operator about the downloads that a failed restore leaves behind.
    pub(super) fn mention_in(&self, failure: &mut Failure) {
        if self.stored_bytes.load(Ordering::Relaxed) > 0 {
            failure.what +=
                &format!("; {} keeps the downloads for the next attempt", self.path.display());
        }
    }

    fn make_room(&self, bytes: u64) {
        if self.free_bytes() < bytes {
            // If this fails and the space is really needed, the restore reports a full disk.
            let _removed = self.retain(|_| false);
        }
    }

    fn free_bytes(&self) -> u64 {
        Volume::of(&self.path).free.as_limit()
    }

    /// Deletes the files whose names are not wanted, and measures the others.
    fn retain(&self, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<()> {
        let mut bytes = 0;
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            let file = entry.file_name();
            if is_wanted(file.to_bytes()) {
                bytes += statat(&self.dir, file, AtFlags::SYMLINK_NOFOLLOW)?.st_size as u64;
            } else if !file.to_bytes().starts_with(b".") {
                unlinkat(&self.dir, file, AtFlags::empty())?;
            }
        }
        self.stored_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Downloads {
    fn drop(&mut self) {
        if !*self.has_succeeded.get_mut() && *self.stored_bytes.get_mut() > 0 {
            return;
        }
        // Nothing reads downloads that are left behind, except for another restore.
        let _removed = fs::remove_dir_all(&self.path);
        if let Some(data_dir) = self.path.parent().filter(|_| self.has_created_parent) {
            // This fails as intended if the restore has put a member into the directory.
            let _removed = fs::remove_dir(data_dir);
        }
    }
}

fn file_name(name: &str) -> String {
    name.replace('/', "_")
}
