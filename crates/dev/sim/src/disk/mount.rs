//! Implements the `Disk` and `DiskFile` traits for one process on a simulated disk. Once that
//! process has exited, all operations on its handles fail.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use raftwright_log::{Disk, DiskFile, KEPT_DIR, PageCache, Space};

use super::file::{File, SECTOR_BYTES};
use super::pages::zeros;
use super::{DiskState, NameChange, directory, lock};

/// The root path of the disk, as it appears in error messages.
pub(super) const ROOT: &str = "/simulated";

/// A simulated disk that one process has opened.
#[derive(Clone, Debug)]
pub(super) struct MountedDisk {
    pub(super) state: Arc<Mutex<DiskState>>,
    /// The generation number of the process that opened the disk.
    pub(super) start: u64,
}

/// An open file of a simulated disk.
#[derive(Debug)]
struct MountedFile {
    mount: MountedDisk,
    file: u64,
}

/// Creates the error for a file that does not exist on the simulated disk.
fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name} is not there"))
}

impl MountedDisk {
    /// Locks the state of the disk. Returns an error if the process has exited.
    fn state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = lock(&self.state);
        state.check_process_runs(self.start)?;
        Ok(state)
    }

    /// Returns the open file with this number.
    fn open_file(&self, file: u64) -> Arc<dyn DiskFile> {
        Arc::new(MountedFile { mount: self.clone(), file })
    }
}

impl Disk for MountedDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state()?;
        let file = state.names.get(name).copied().ok_or_else(|| not_found(name))?;
        state.counters.opened_kept_files += u64::from(name.starts_with(KEPT_DIR));
        Ok(self.open_file(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = lock(&self.state);
        state.count_operation(self.start)?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = state.next_file;
        state.next_file += 1;
        state.counters.created_files += 1;
        state.files.insert(file, File::default());
        state.apply_name_change(NameChange::Made(name.into(), file));
        Ok(self.open_file(file))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.count_operation(self.start)?;
        if !state.names.contains_key(name) {
            state.apply_name_change(NameChange::Made(name.into(), 0));
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.count_operation(self.start)?;
        let file = state.names.get(from).copied().ok_or_else(|| not_found(from))?;
        state.apply_name_change(NameChange::Moved(from.into(), to.into(), file));
        Ok(())
    }

    fn link(&self, source: &Path, name: &str) -> io::Result<()> {
        let mut state = self.state()?;
        // All simulated disks have the same root, so only a kept file is known to come from this one.
        if !state.has_hard_links || directory(name) != KEPT_DIR {
            return Err(io::ErrorKind::Unsupported.into());
        }
        state.count_operation(self.start)?;
        let source = source.strip_prefix(ROOT).map_err(io::Error::other)?.to_string_lossy();
        let file = state.names.get(&*source).copied().ok_or_else(|| not_found(&source))?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.apply_name_change(NameChange::Made(name.into(), file));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state()?;
        if !state.names.contains_key(name) {
            return Err(not_found(name));
        }
        state.count_operation(self.start)?;
        state.apply_name_change(NameChange::Removed(name.into()));
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let state = self.state()?;
        let inside = state.names.keys().filter(|name| directory(name) == dir);
        let last = |name: &String| name.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(inside.map(last).collect())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.count_operation(self.start)?;
        let DiskState { name_changes, durable_names, .. } = &mut *state;
        name_changes.retain(|change| {
            let ours = change.directory() == dir;
            if ours {
                change.apply(durable_names);
            }
            !ours
        });
        Ok(())
    }

    fn open_files_max(&self) -> usize {
        lock(&self.state).open_files_max
    }

    fn free_space(&self) -> io::Result<Space> {
        Ok(Space::Bytes(self.state()?.free_bytes()))
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("{ROOT}/{name}"))
    }
}

impl MountedFile {
    fn sync(&self) -> io::Result<()> {
        let mut state = self.mount.state()?;
        let passed = state.count_operation(self.mount.start);
        let DiskState { files, random, dead, .. } = &mut *state;
        // A removed file continues to exist while it is open.
        let file = files.entry(self.file).or_default();
        match passed {
            Ok(()) => file.sync(),
            // The process crashed before the fsync had any effect.
            Err(_) if *dead => {}
            // The fsync failed. The cache now keeps data that may never reach the disk.
            Err(_) => file.write_back_random_part(random),
        }
        passed
    }

    fn write(&self, mut bytes: Bytes, offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let mut state = self.mount.state()?;
        let mut passed = state.count_operation(self.mount.start);
        if passed.is_err() {
            // The write hit a crash point, so only a random prefix of it is written.
            let written = state.random.below(bytes.len() as u64 + 1) as usize;
            let unit = if state.random.below(4) == 0 { 1 } else { SECTOR_BYTES };
            bytes.truncate(written - written % unit);
            state.has_partial_sector |= !bytes.len().is_multiple_of(SECTOR_BYTES);
        }
        let length = state.files.get(&self.file).map_or(0, |file| file.cache.length());
        let growth = (offset + bytes.len()).saturating_sub(length) as u64;
        let short = if growth > 0 { growth.saturating_sub(state.free_bytes()) } else { 0 };
        if short > 0 {
            // The disk is full, so write only the part that fits.
            bytes.truncate(bytes.len().saturating_sub(short as usize));
            passed = Err(io::ErrorKind::StorageFull.into());
            state.counters.rejected_writes += 1;
        }
        if !bytes.is_empty() {
            state.write_to_file(self.file, offset, bytes);
        }
        passed
    }
}

impl DiskFile for MountedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = lock(&self.mount.state);
        state.check_read_succeeds(self.mount.start, self.file)?;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        Ok(state.files.get(&self.file).map_or(0, |file| file.cache.read(buffer, offset)))
    }

    /// Two thirds of the pages are cached.
    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> PageCache {
        let state = lock(&self.mount.state);
        let is_cached = !(self.file + offset).is_multiple_of(3)
            && state.check_process_runs(self.mount.start).is_ok();
        let file = state.files.get(&self.file).filter(|_| is_cached);
        match file.map(|file| file.cache.read(buffer, offset as usize)) {
            Some(count) if count == buffer.len() => PageCache::Hit,
            _ => PageCache::Miss,
        }
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.write(parts.concat().into(), offset)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut offset = 0;
        while offset < bytes {
            let step = zeros(bytes - offset);
            let next = offset + step.len() as u64;
            self.write(step, offset)?;
            offset = next;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.mount.state()?.files.get(&self.file).map_or(0, |file| file.cache.length() as u64))
    }

    fn try_lock(&self) -> io::Result<bool> {
        Ok(self.mount.state()?.locked.insert(self.file))
    }
}
