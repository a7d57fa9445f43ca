//! State files: immutable files that a state machine writes once and then reads at random offsets,
//! such as the SSTables of the key-value store. A snapshot lists these files instead of containing
//! their data, so a server can open them at startup without loading them.
//!
//! Members may have different state files for the same state. Each file has a random name,
//! `snap/<name>.data`, which it keeps when it is copied to another member.
//!
//! A new file is temporary, and is removed when its last handle is dropped. Once a snapshot lists
//! it, the file is kept until no snapshot lists it anymore.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::section::SECTION_BYTES_MAX;
use super::streamed::StreamedFile;
use super::{FileRemovalGuard, SNAPSHOT_DIR, SnapshotDirectory, locked};
use crate::disk::budget::Space;
use crate::disk::{Disk, DiskFile, remove_file_if_exists};
use crate::error::SnapshotError;

/// File name extension of state files.
pub(super) const STATE_FILE_SUFFIX: &str = ".data";

const MISSING: &str = "the file is missing, although a snapshot lists it";
const TRUNCATED: &str = "the file is truncated";

/// Identifies the contents of a state file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StateFileId {
    pub(super) name: u64,
    pub(super) bytes: u64,
    /// CRC-32C of the whole file.
    pub(super) checksum: u32,
}

/// The directory in which a state machine creates its immutable files. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct StateFiles {
    pub(super) store: Arc<SnapshotDirectory>,
    /// `true` if files are unlinked as soon as they are created. See [`scratch_files`].
    pub(super) is_scratch: bool,
}

/// How a new state file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writing {
    /// At full speed through the page cache, for a file that will be read soon.
    Cached,
    /// At full speed, bypassing the page cache.
    Uncached,
    /// Throttled and bypassing the page cache, so that the log's writes are not delayed.
    Background,
}

/// Writes a state file sequentially. If the writer is dropped before [`Self::finish`], the file is
/// removed.
#[derive(Debug)]
pub struct StateFileWriter {
    stream: StreamedFile,
    file: StateFile,
}

/// An open state file. It stays readable as long as this value exists, even after the file was
/// removed from the directory.
#[derive(Debug)]
pub struct StateFile {
    pub(super) id: StateFileId,
    /// `None` if a snapshot lists the file, but the file is missing.
    file: Option<Arc<dyn DiskFile>>,
    /// Offset of the contents in `file`. It is nonzero if the contents are embedded in a saved
    /// snapshot.
    base: u64,
    path: PathBuf,
    store: Arc<SnapshotDirectory>,
    /// Protects a new file from being pruned until a snapshot lists it.
    hold: Mutex<Option<FileRemovalGuard>>,
    /// `true` for a new file that no snapshot lists yet. Such a file is removed on drop.
    is_temporary: AtomicBool,
    /// `true` if the file is already unlinked. See [`scratch_files`].
    is_scratch: bool,
}

/// The checksum of the first `offset` bytes of a state file, computed while the file is read or
/// received sequentially.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunningChecksum {
    pub(super) offset: u64,
    checksum: u32,
}

struct StateFileReader<'a> {
    file: &'a StateFile,
    checksum: RunningChecksum,
}

impl StateFileId {
    pub(super) fn file_name(self) -> String {
        format!("{SNAPSHOT_DIR}/{:016x}{STATE_FILE_SUFFIX}", self.name)
    }

    /// Records the file as corrupt if it is missing or truncated.
    pub(super) fn check_presence(self, store: &SnapshotDirectory) {
        let (offset, what) = match store.disk.file_bytes(&self.file_name()) {
            Ok(bytes) if bytes < self.bytes => (bytes, TRUNCATED),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (0, MISSING),
            // Another error does not show a loss. If it lasts, the scrub reports it.
            Ok(_) | Err(_) => return,
        };
        let file = store.disk.path(&self.file_name());
        store.note_damage(self, SnapshotError::Damaged { file, offset, what: what.into() });
    }
}

impl RunningChecksum {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }

    /// Returns `true` if the whole file has been added and its checksum differs from the expected
    /// one.
    pub(super) const fn contradicts(self, id: StateFileId) -> bool {
        self.offset == id.bytes && self.checksum != id.checksum
    }
}

/// Returns a [`StateFiles`] for a state that no server is running yet, such as one that is being
/// imported.
///
/// The files take up space on `disk`, but are unlinked immediately, so they leave nothing behind.
/// The first snapshot that lists them copies them, and frees each file's space after copying it.
/// The state cannot read its files after that.
#[must_use]
pub fn scratch_files(disk: Arc<dyn Disk>) -> StateFiles {
    StateFiles { store: Arc::new(SnapshotDirectory::new(disk, 0)), is_scratch: true }
}

impl StateFiles {
    /// Creates a new, empty state file.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if the disk is full, and
    /// any other I/O error.
    pub fn create(&self, writing: Writing) -> io::Result<StateFileWriter> {
        let store = &self.store;
        let id = StateFileId { name: store.new_name(), ..StateFileId::default() };
        let (handle, file) = if self.is_scratch {
            let name = format!(".raft-{:016x}.tmp", id.name);
            let handle = store.disk.create(&name)?;
            store.disk.remove(&name)?;
            let mut file =
                StateFile::new(store, id, Arc::clone(&handle), 0, store.disk.path(&name));
            file.is_scratch = true;
            (handle, file)
        } else {
            let name = id.file_name();
            let mut hold = FileRemovalGuard::new(store);
            hold.add(name.clone());
            store.disk.create_dir(SNAPSHOT_DIR)?;
            let handle = store.disk.create(&name)?;
            let file = StateFile::new(store, id, Arc::clone(&handle), 0, store.disk.path(&name));
            *locked(&file.hold) = Some(hold);
            file.is_temporary.store(true, Ordering::Relaxed);
            (handle, file)
        };
        Ok(StateFileWriter { stream: StreamedFile::new(handle, writing), file })
    }

    /// Returns the free disk space as last measured by the server, without doing any I/O. The space
    /// is unknown before the first measurement.
    #[must_use]
    pub fn free_space(&self) -> Space {
        *locked(&self.store.free_space)
    }

    /// Stores a measurement of the free disk space for [`Self::free_space`].
    pub fn set_free_space(&self, free: Space) {
        *locked(&self.store.free_space) = free;
    }

    /// Returns a description of the corruption if any of these files was found to be corrupt.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        locked(&self.store.damaged).values().next().cloned()
    }

    /// Forgets the corruption of all files except those with the given [names](StateFile::name).
    /// Call it after switching to a state that uses only those files.
    pub fn forget_damage_except(&self, names: &[u64]) {
        locked(&self.store.damaged).retain(|name, _| names.contains(name));
    }
}

impl StateFileWriter {
    /// Returns the number of bytes that were appended so far.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.file.id.bytes
    }

    /// Appends bytes to the file.
    ///
    /// # Errors
    /// The same as for [`StateFiles::create`]. After an error, the writer must be dropped.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let id = &mut self.file.id;
        id.bytes += bytes.len() as u64;
        id.checksum = crc32c::crc32c_append(id.checksum, bytes);
        self.stream.append(bytes)
    }

    /// Syncs the file and reopens it for reading. The file is removed when its last handle is
    /// dropped, unless a snapshot lists it by then.
    ///
    /// # Errors
    /// The same as for [`StateFiles::create`].
    pub fn finish(self) -> io::Result<Arc<StateFile>> {
        let Self { stream, mut file } = self;
        stream.finish()?;
        if *file.is_temporary.get_mut() {
            // Reopen the file read-only, because a writable file uses two file descriptors.
            match file.store.disk.open_for_reading(&file.id.file_name()) {
                // Someone has deleted the file. The next snapshot copies it from the old handle.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                reopened => file.file = Some(reopened?),
            }
            file.file.iter().for_each(|handle| file.store.note_handle(file.id, handle));
        }
        Ok(Arc::new(file))
    }
}

impl StateFile {
    pub(super) fn new(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
        file: Arc<dyn DiskFile>,
        base: u64,
        path: PathBuf,
    ) -> Self {
        Self::with_handle(store, id, Some(file), base, path)
    }

    /// Returns a stand-in for a listed file that is missing. Every read of it fails.
    pub(super) fn missing(store: &Arc<SnapshotDirectory>, id: StateFileId) -> Self {
        Self::with_handle(store, id, None, 0, store.disk.path(&id.file_name()))
    }

    fn with_handle(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
        file: Option<Arc<dyn DiskFile>>,
        base: u64,
        path: PathBuf,
    ) -> Self {
        let store = Arc::clone(store);
        let is_temporary = AtomicBool::new(false);
        Self {
            id,
            file,
            base,
            path,
            store,
            hold: Mutex::default(),
            is_temporary,
            is_scratch: false,
        }
    }

    /// Opens a state file that a snapshot lists. A missing file is therefore recorded as
    /// corruption. It can still be opened if this process has it open elsewhere, so that a repair
    /// does not give up what may be the last copy.
    pub(super) fn open(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
    ) -> Result<Self, SnapshotError> {
        let name = id.file_name();
        let path = store.disk.path(&name);
        let file = match store.disk.open_for_reading(&name) {
            Ok(file) => {
                store.note_handle(id, &file);
                file
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let (file, what) = (path.clone(), MISSING.into());
                let damage =
                    store.note_damage(id, SnapshotError::Damaged { file, offset: 0, what });
                store.find_handle(id).ok_or(damage)?
            }
            Err(source) => return Err(store.error(&name, "open", source)),
        };
        Ok(Self::new(store, id, file, 0, path))
    }

    /// Returns the file's name: a random number that identifies the file across all members.
    #[must_use]
    pub const fn name(&self) -> u64 {
        self.id.name
    }

    /// Returns the size of the file in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.id.bytes
    }

    /// Reads `length` bytes at `offset`. The bytes are not verified, so the state machine needs its
    /// own checksums.
    ///
    /// # Errors
    /// If the range is beyond the end of the file, or if the disk read fails. Both cases are
    /// recorded as [corruption](StateFiles::damage).
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.read_bytes(offset, length).map_err(SnapshotError::into_io)
    }

    /// Returns a reader for the whole file. The last read fails if the file does not match its
    /// checksum.
    #[must_use]
    pub fn reader(&self) -> impl Read {
        StateFileReader { file: self, checksum: RunningChecksum::default() }
    }

    /// Hints to the operating system that this byte range will be read soon, so that several reads
    /// can overlap.
    pub fn prefetch(&self, offset: u64, length: u64) {
        if let Some(file) = &self.file {
            file.prefetch(self.base.saturating_add(offset), length);
        }
    }

    /// Returns `true` if a read or the [scrub](crate::Scrub) has found
    /// [corruption](StateFiles::damage) in this file. It does no I/O.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        locked(&self.store.damaged).contains_key(&self.id.name)
    }

    /// Returns a description of the corruption that was found in this file, if any.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        locked(&self.store.damaged).get(&self.id.name).cloned()
    }

    /// Returns `true` if this file was opened or created in the directory `store`.
    pub(super) fn belongs_to(&self, store: &Arc<SnapshotDirectory>) -> bool {
        Arc::ptr_eq(&self.store, store)
    }

    /// Records [corruption](StateFiles::damage) that the state machine has detected in this file,
    /// and returns it as an error.
    #[must_use]
    pub fn report_damage(&self, offset: u64, what: &str) -> io::Error {
        self.damaged(offset, what).into_io()
    }

    fn damaged(&self, offset: u64, what: &str) -> SnapshotError {
        let damage = SnapshotError::Damaged { file: self.path.clone(), offset, what: what.into() };
        self.store.note_damage(self.id, damage)
    }

    pub(super) fn read_bytes(&self, offset: u64, length: usize) -> Result<Vec<u8>, SnapshotError> {
        if offset.checked_add(length as u64).is_none_or(|end| end > self.id.bytes) {
            return Err(self.damaged(offset, "a read extends beyond the end of the file"));
        }
        let Some(file) = &self.file else { return Err(self.damaged(offset, MISSING)) };
        let mut bytes = vec![0; length];
        match file.read_at(&mut bytes, self.base + offset) {
            Ok(read) if read == length => Ok(bytes),
            Ok(_) => Err(self.damaged(offset, TRUNCATED)),
            Err(source) => {
                let error = SnapshotError::Io { doing: "read", path: self.path.clone(), source };
                Err(self.store.note_damage(self.id, error))
            }
        }
    }

    /// Reads up to `bytes_max` bytes at `checksum.offset`, and adds them to `checksum`. Verifies
    /// the checksum when the end of the file is reached.
    pub(super) fn read_next(
        &self,
        checksum: &mut RunningChecksum,
        bytes_max: usize,
    ) -> Result<Vec<u8>, SnapshotError> {
        let length = (self.id.bytes - checksum.offset).min(bytes_max as u64);
        let bytes = self.read_bytes(checksum.offset, length as usize)?;
        checksum.add(&bytes);
        if checksum.contradicts(self.id) {
            return Err(self.damaged(0, "the file does not match its checksum"));
        }
        Ok(bytes)
    }

    /// Passes the whole file to `visit` in chunks, and verifies its checksum.
    pub(super) fn read_all(
        &self,
        mut visit: impl FnMut(&[u8]) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut checksum = RunningChecksum::default();
        while checksum.offset < self.id.bytes {
            visit(&self.read_next(&mut checksum, SECTION_BYTES_MAX)?)?;
        }
        Ok(())
    }

    /// Returns `true` if this is a stand-in for a missing file.
    pub(super) const fn is_missing(&self) -> bool {
        self.file.is_none()
    }

    /// Returns what exists of the chunk at `offset`, at which [`Self::read_all`] found corruption.
    pub(super) fn read_unverified_chunk(&self, offset: u64) -> Result<Vec<u8>, SnapshotError> {
        let Some(file) = &self.file else { return Err(self.damaged(offset, MISSING)) };
        let mut bytes = vec![0; (self.id.bytes - offset).min(SECTION_BYTES_MAX as u64) as usize];
        let failed = |source| SnapshotError::Io { doing: "read", path: self.path.clone(), source };
        let length = file.read_at(&mut bytes, self.base + offset).map_err(failed)?;
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Frees the space of a scratch file after a snapshot has copied it, so that a restore does not
    /// need twice the disk space.
    pub(super) fn discard_if_scratch(&self) {
        if self.is_scratch
            && let Some(file) = &self.file
        {
            file.discard();
        }
    }

    /// Stops the file from being removed on drop. Call it before renaming a snapshot that lists the
    /// file into place.
    pub(super) fn keep(&self) {
        self.is_temporary.store(false, Ordering::Relaxed);
    }

    /// Allows the file to be pruned once no snapshot lists it. Call it after a snapshot that lists
    /// the file is durable.
    pub(super) fn release(&self) {
        locked(&self.hold).take();
    }
}

impl Read for StateFileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_next(&mut self.checksum, buffer.len());
        let bytes = read.map_err(SnapshotError::into_io)?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}

impl Drop for StateFile {
    fn drop(&mut self) {
        if *self.is_temporary.get_mut() {
            // Best effort: pruning after the next snapshot also removes the file.
            let _ = remove_file_if_exists(&*self.store.disk, &self.id.file_name());
        }
    }
}
