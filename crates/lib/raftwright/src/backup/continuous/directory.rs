//! A backup target that is a directory. It must neither fill its volume, nor use up threads if its
//! mount hangs.
//!
//! # Free space
//!
//! The backup leaves a fifth of the volume free. On a large volume that other data has already
//! filled beyond that, a small backup does no harm, so it only has to leave as much as it takes:
//!
//! | volume | other data | the backup may grow to | which leaves |
//! |--:|--:|--:|--:|
//! | 100 GiB | 0 | 80 GiB | 20 GiB |
//! | 100 GiB | 50 GiB | 30 GiB | 20 GiB |
//! | 100 GiB | 90 GiB | 5 GiB | 5 GiB |
//!
//! Retention can delete log objects only after a newer checkpoint has been written. If log objects
//! took the last of the space, the backup would stay full forever. They therefore stop earlier.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use raftwright_log::disk_budget::Volume;
use tokio::sync::Semaphore;

use super::objects::Pulse;
use crate::observe::Observed;
use crate::threads::lock;

/// Maximum number of calls in progress. A file system call cannot be canceled, so without a limit,
/// each retry on a mount that hangs would block another thread.
const CALLS_MAX: usize = 16;

/// The backup leaves `1 / FREE_SHARE` of the volume free.
const FREE_SHARE: u64 = 5;

/// The space that even the smallest backup leaves free, unless that exceeds the share.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// If the backup shares a volume with the data directory, it leaves this multiple of the data
/// directory's size free, so that the data can grow.
const DATA_FACTOR: u64 = 2;

/// Upper bound for the space that a new file takes in addition to its contents.
const FILE_OVERHEAD_BYTES: u64 = 16 << 10;

/// How often to measure the size of the backups while it matters.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);

/// A directory target, and the state that all calls to it share.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// One permit for each call in progress, including calls that have timed out.
    pub(super) calls: Arc<Semaphore>,
    /// When the backups were last measured, and their size plus all bytes written since.
    size: Mutex<Option<(Instant, u64)>>,
    /// Bytes of the uploads in progress, which the volume's free space may not reflect yet.
    pending_bytes: AtomicU64,
}

/// Space that is set aside for one upload until this value is dropped.
pub(super) struct Reservation {
    directory: Arc<Directory>,
    bytes: u64,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        let calls = Arc::new(Semaphore::new(CALLS_MAX));
        Self { path, calls, size: Mutex::default(), pending_bytes: AtomicU64::default() }
    }

    /// Returns the path with `..` resolved, as far as the path exists.
    pub(super) fn without_dots(&self) -> PathBuf {
        let dir = &self.path;
        // A prefix that cannot be resolved is skipped in favor of a shorter one.
        let resolve =
            |base: &Path| Some(base.canonicalize().ok()?.join(dir.strip_prefix(base).ok()?));
        if !dir.components().any(|part| part == Component::ParentDir) {
            return dir.clone();
        }
        dir.ancestors().find_map(resolve).unwrap_or_else(|| dir.clone())
    }

    /// Prepares the upload of `bytes` to the object `name`. Creates the backup's subdirectory,
    /// accessible only to the current user, and fails if too little space would be left.
    pub(super) fn reserve(
        self: &Arc<Self>,
        name: &str,
        bytes: u64,
        node: &Observed,
        pulse: &Pulse,
    ) -> io::Result<Reservation> {
        let folder = self.path.join(name.split('/').next().unwrap_or_default());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let bytes = bytes + FILE_OVERHEAD_BYTES;
        let pending = self.pending_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Reservation { directory: Arc::clone(self), bytes };

        let volume = Volume::of(&folder);
        // The takeover check rewrites a tiny object, and another leader would have no more space.
        let space = volume.size.known().zip(volume.free.known());
        let Some((size, free)) = space.filter(|_| !name.ends_with("/probe")) else {
            return Ok(reservation);
        };
        let is_shared = folder.metadata()?.dev() == node.dir.metadata()?.dev();
        let data = is_shared.then(|| node.disk_used.load(Ordering::Relaxed));
        let needed = |taken| bytes_to_leave(size, taken, data, name.contains("/log/"));
        let left = free.saturating_sub(pending);
        // Measuring is slow, and unnecessary while there is room for backups of any size.
        if left < needed(size - free.min(size)) {
            let taken = self.bytes_taken(pulse)?;
            if left < needed(taken + pending) {
                let why = format!(
                    "the backup must leave {} MiB of its volume free{}, and takes {} MiB; enlarge \
                     the volume, move the backup to another, shorten the retention, or delete old backups",
                    needed(taken + pending) >> 20,
                    if is_shared { " for the data directory" } else { "" },
                    taken >> 20
                );
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
        }
        if let Some((_, taken)) = &mut *lock(&self.size) {
            *taken += bytes;
        }
        Ok(reservation)
    }

    /// Makes the next upload measure the backups again, because objects were deleted.
    pub(super) fn forget_size(&self) {
        *lock(&self.size) = None;
    }

    /// Returns the size of all backups in the directory, including those of former clusters.
    fn bytes_taken(&self, pulse: &Pulse) -> io::Result<u64> {
        let known = *lock(&self.size);
        if let Some((_, taken)) = known.filter(|(at, _)| at.elapsed() < RECOUNT_INTERVAL) {
            return Ok(taken);
        }
        let mut taken = 0;
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            if name.len() == 16 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit) {
                taken += match bytes_below(&entry.path(), pulse) {
                    // The backup of another user cannot be measured, and counts as other data.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => 0,
                    measured => measured?,
                };
            }
        }
        *lock(&self.size) = Some((Instant::now(), taken));
        Ok(taken)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.directory.pending_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Returns how much of a volume of `size` bytes must stay free if the backups take `taken` bytes.
/// `data` is the size of the data directory, if it is on the same volume.
fn bytes_to_leave(size: u64, taken: u64, data: Option<u64>, is_log: bool) -> u64 {
    let for_others = size.div_ceil(FREE_SHARE).min(taken.max(FREE_BYTES_MIN));
    let for_data = data.map_or(0, |data| taken.max(DATA_FACTOR * data));
    let bytes = for_others.max(for_data);
    if is_log { bytes.saturating_add(bytes / 2) } else { bytes }
}

/// Returns the disk space used by a file, or by all files below a directory.
fn bytes_below(path: &Path, pulse: &Pulse) -> io::Result<u64> {
    let measure = || {
        let metadata = path.metadata()?;
        pulse.beat();
        if !metadata.is_dir() {
            return Ok(metadata.blocks() * 512);
        }
        fs::read_dir(path)?.map(|entry| bytes_below(&entry?.path(), pulse)).sum::<io::Result<u64>>()
    };
    match measure() {
        // Objects are renamed and deleted concurrently.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        measured => measured,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_free_space_that_a_backup_leaves_depends_on_volume_and_backup_size() {
        assert_eq!(bytes_to_leave(100 * GIB, 70 * GIB, None, false), 20 * GIB);
        assert_eq!(bytes_to_leave(100 * GIB, 70 * GIB, None, true), 30 * GIB);
        assert_eq!(bytes_to_leave(100 * GIB, GIB, None, false), GIB);
        assert_eq!(bytes_to_leave(100 * GIB, 0, None, false), FREE_BYTES_MIN);
        assert_eq!(bytes_to_leave(100 << 20, 0, None, false), 20 << 20);
        assert_eq!(bytes_to_leave(100 * GIB, GIB, Some(15 * GIB), false), 30 * GIB);
        assert_eq!(bytes_to_leave(100 * GIB, 40 * GIB, Some(GIB), false), 40 * GIB);
    }

    #[test]
    fn backup_usage_includes_former_clusters_but_not_unrelated_files() {
        let temp = tempfile::tempdir().unwrap();
        let noise = Vec::from_iter((0..1 << 16).map(|_| rand::random::<u8>()));
        for folder in ["00000000000000aa", "00000000000000bb", "photos"] {
            fs::create_dir(temp.path().join(folder)).unwrap();
            fs::write(temp.path().join(folder).join("file"), &noise).unwrap();
        }
        let taken = Directory::new(temp.path().into()).bytes_taken(&Pulse::default()).unwrap();
        assert_eq!(taken >> 16, 2);
    }

    #[test]
    fn a_backup_that_cannot_be_measured_does_not_count_as_empty() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path().join("folder");
        assert_eq!(bytes_below(&folder, &Pulse::default()).unwrap(), 0);
        // A link to itself cannot be listed, even by root.
        std::os::unix::fs::symlink("folder", &folder).unwrap();
        assert!(bytes_below(&folder, &Pulse::default()).is_err());
    }
}
