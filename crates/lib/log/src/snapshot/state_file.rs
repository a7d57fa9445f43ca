//! State files: immutable files that a state machine writes once and then reads at random offsets,
//! such as the SSTables of the key-value store. A snapshot lists these files instead of containing
//! their data, so a server can open them at startup without loading them.
//!
//! Members may have different state files for the same state. Each file has a random name,
//! `snap/<name>.data`, which it keeps when it is copied to another member.
//!
//! A new file is temporary, and is removed when its last handle is dropped. Once a snapshot lists
//! it, the file is kept until no snapshot lists it anymore and its last handle is dropped.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::descriptors::Handle;
use super::scratch::ScratchSpace;
use super::section::SECTION_BYTES_MAX;
use super::streamed::StreamedFile;
use super::{FileRemovalGuard, KeptFiles, SNAPSHOT_DIR, SnapshotDirectory, locked};
use crate::disk::budget::Space;
use crate::disk::{Disk, DiskFile, PageCache, remove_file_if_exists};
use crate::error::{SnapshotError, lacks_descriptors};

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
    /// Set if files are unlinked as soon as they are created. See [`scratch_files`].
    pub(super) scratch: Option<Arc<ScratchSpace>>,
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
    scratch: Option<Arc<ScratchSpace>>,
}

/// A state file that is ready to be read. It stays readable as long as this value exists, even after
/// the snapshots have stopped listing it. It has a file descriptor only while it is among the most
/// recently used files, so there can be any number of state files.
#[derive(Debug)]
pub struct StateFile {
    pub(super) id: StateFileId,
    pub(super) source: Source,
    /// Offset of the contents in `source`. It is nonzero if the contents are embedded in a saved
    /// snapshot, or follow another scratch file.
    base: u64,
    path: PathBuf,
    store: Arc<SnapshotDirectory>,
    /// Protects a new file from being pruned until a snapshot lists it.
    hold: Mutex<Option<FileRemovalGuard>>,
    /// `true` for a new file that no snapshot lists yet. Such a file is removed on drop.
    is_temporary: AtomicBool,
    /// Keeps a server in another process from removing the file. See [`Disk::protect`].
    pub(super) protection: Option<Arc<dyn DiskFile>>,
}

/// Where the contents of a state file are.
#[derive(Debug)]
pub(super) enum Source {
    /// In the directory, under the file's own name.
    Named(Handle),
    /// In a file that stays open.
    Open(Arc<dyn DiskFile>),
    /// In an unlinked file, or nowhere once they are discarded. See [`scratch_files`].
    Scratch(Mutex<Option<Arc<dyn DiskFile>>>),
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

/// Returns the path of the state file `name`, relative to the data directory.
pub(super) fn state_file_name(name: u64) -> String {
    format!("{SNAPSHOT_DIR}/{name:016x}{STATE_FILE_SUFFIX}")
}

impl StateFileId {
    pub(super) fn file_name(self) -> String {
        state_file_name(self.name)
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
        store.note_corruption(self, SnapshotError::Corrupt { file, offset, what: what.into() });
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
    StateFiles { store: Arc::new(SnapshotDirectory::new(disk, 0)), scratch: Some(Arc::default()) }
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
        let (written, file) = if let Some(scratch) = &self.scratch {
            let name = format!(".raft-{:016x}.tmp", id.name);
            let (written, base) = scratch.take(store, &name)?;
            let source = Source::Scratch(Mutex::new(Some(Arc::clone(&written))));
            (written, StateFile::new(store, id, source, base, store.disk.path(&name)))
        } else {
            let name = id.file_name();
            let mut hold = FileRemovalGuard::new(store);
            hold.add(name.clone());
            let written = store.descriptors.making_room(|| {
                store.disk.create_dir(SNAPSHOT_DIR)?;
                store.disk.create(&name)
            })?;
            let file = StateFile::unopened(store, id);
            *locked(&file.hold) = Some(hold);
            file.is_temporary.store(true, Ordering::Relaxed);
            (written, file)
        };
        let stream = StreamedFile::new(written, writing).starting_at(file.base);
        Ok(StateFileWriter { stream, file, scratch: self.scratch.clone() })
    }

    /// Returns the free disk space as last measured by the server, minus what was written to state
    /// files since. This does no I/O. The space is unknown before the first measurement.
    #[must_use]
    pub fn free_space(&self) -> Space {
        *locked(&self.store.free_space)
    }

    /// Measures the free disk space. [`Self::free_space`] can be far lower, because it does not
    /// count the files that were deleted since the server's last measurement.
    #[must_use]
    pub fn measure_free_space(&self) -> Space {
        self.store.disk.free_space().unwrap_or_else(|_| self.free_space())
    }

    /// Stores a measurement of the free disk space for [`Self::free_space`].
    pub fn set_free_space(&self, free: Space) {
        *locked(&self.store.free_space) = free;
    }

    /// Returns `true` if a write lacks disk space that only the state machine can free, by giving up data.
    #[must_use]
    pub fn is_space_wanted(&self) -> bool {
        self.store.is_space_wanted.load(Ordering::Relaxed)
    }

    /// Sets or clears [`Self::is_space_wanted`].
    pub fn set_space_wanted(&self, is_wanted: bool) {
        self.store.is_space_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Returns the server's monotonic clock in milliseconds, by which kept files expire. It is 0 until
    /// the server's first step.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.store.running_ms.load(Ordering::Relaxed)
    }

    /// Advances [`Self::running_ms`].
    pub fn set_running_ms(&self, now: u64) {
        self.store.running_ms.store(now, Ordering::Relaxed);
    }

    /// Returns the directory's kept files. Scratch files have none.
    #[must_use]
    pub fn kept(&self) -> Option<&KeptFiles> {
        self.scratch.is_none().then_some(&self.store.kept)
    }

    /// Returns a description of the corruption if any of these files was found to be corrupt.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        locked(&self.store.corrupt).values().next().cloned()
    }

    /// Forgets the corruption of all files except those with the given [names](StateFile::name).
    /// Call it after switching to a state that uses only those files.
    pub fn forget_corruption_except(&self, names: &[u64]) {
        locked(&self.store.corrupt).retain(|name, _| names.contains(name));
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
        if let Space::Bytes(free) = &mut *locked(&self.file.store.free_space) {
            *free = free.saturating_sub(bytes.len() as u64);
        }
        self.stream.append(bytes)
    }

    /// Appends zeros in place of bytes that are lost. The file's checksum then does not match, so
    /// the file never passes for an intact one.
    ///
    /// # Errors
    /// The same as for [`Self::append`].
    pub fn append_hole(&mut self, bytes: usize) -> io::Result<()> {
        self.file.id.checksum = self.file.id.checksum.wrapping_add(1);
        self.append(&vec![0; bytes])
    }

    /// Syncs the file and reopens it for reading. The file is removed when its last handle is
    /// dropped, unless a snapshot lists it by then.
    ///
    /// # Errors
    /// The same as for [`StateFiles::create`].
    pub fn finish(self) -> io::Result<Arc<StateFile>> {
        let Self { stream, file, scratch } = self;
        let written = stream.file();
        stream.finish()?;
        if let Some(scratch) = scratch {
            scratch.give_back(&written, file.base + file.id.bytes);
        } else if let Source::Named(handle) = &file.source {
            // Reopen the file read-only, because a writable file uses two file descriptors.
            match handle.open() {
                Ok(_) => {}
                // Someone has deleted the file. The next snapshot copies it from the old handle.
                Err(error) if error.kind() == io::ErrorKind::NotFound => handle.adopt(&written),
                // The first read opens the file.
                Err(error) if lacks_descriptors(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Arc::new(file))
    }
}

impl StateFile {
    /// Returns a file of the directory without checking that it exists. If it is missing, every
    /// read of it fails.
    pub(super) fn unopened(store: &Arc<SnapshotDirectory>, id: StateFileId) -> Self {
        let source = Source::Named(store.descriptors.handle(id.name));
        Self::new(store, id, source, 0, store.disk.path(&id.file_name()))
    }

    pub(super) fn new(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
        source: Source,
        base: u64,
        path: PathBuf,
    ) -> Self {
        let store = Arc::clone(store);
        let is_temporary = AtomicBool::new(false);
        Self {
            id,
            source,
            base,
            path,
            store,
            hold: Mutex::default(),
            is_temporary,
            protection: None,
        }
    }

    /// Opens a state file that a snapshot lists, or only checks that it exists if the descriptor
    /// cache is full. A missing file is recorded as corruption.
    pub(super) fn open(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
    ) -> Result<Self, SnapshotError> {
        let file = Self::unopened(store, id);
        if let Source::Named(handle) = &file.source
            && (store.descriptors.has_room() || store.descriptors.is_missing(id.name))
        {
            file.open_by_name(handle)?;
        }
        Ok(file)
    }

    /// Opens the file, and records it as corrupt if it is missing. A missing file can still be
    /// opened if this process has it open elsewhere, so that a repair does not give up what may be
    /// the last copy.
    fn open_by_name(&self, handle: &Handle) -> Result<Arc<dyn DiskFile>, SnapshotError> {
        match handle.open() {
            Ok(file) => Ok(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let corruption = self.corrupt(0, MISSING);
                handle.share().ok_or(corruption)
            }
            Err(source) => {
                Err(SnapshotError::Io { doing: "open", path: self.path.clone(), source })
            }
        }
    }

    /// Returns a descriptor for one read, and reopens the file if necessary.
    fn descriptor(&self) -> Result<Arc<dyn DiskFile>, SnapshotError> {
        let handle = match &self.source {
            Source::Named(handle) => handle,
            Source::Open(file) => return Ok(Arc::clone(file)),
            Source::Scratch(file) => {
                let file = locked(file).clone();
                return file.ok_or_else(|| self.corrupt(0, "the scratch file was discarded"));
            }
        };
        if let Some(file) = handle.cached() {
            return Ok(file);
        }
        self.open_by_name(handle).map_err(|error| match &error {
            SnapshotError::Io { source, .. } if lacks_descriptors(source) => error,
            // As after a failed read, only a repair can make the data available again.
            _ => self.store.note_corruption(self.id, error),
        })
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
    /// If the range is beyond the end of the file, if the file is missing, or if the disk read
    /// fails. These cases are recorded as [corruption](StateFiles::corruption). The read also fails
    /// if the process is [out of file descriptors](lacks_descriptors) and no state file can give
    /// one up.
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.read_bytes(offset, length).map_err(SnapshotError::into_io)
    }

    /// Like [`Self::read`], but only if the file is open and the operating system has the bytes in its page
    /// cache. It never waits for the disk, and records no corruption.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the file system offers no such reads, and otherwise
    /// [`io::ErrorKind::WouldBlock`].
    pub fn read_cached(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let file = match &self.source {
            Source::Named(handle) => handle.cached(),
            Source::Open(file) => Some(Arc::clone(file)),
            Source::Scratch(file) => locked(file).clone(),
        };
        let is_within = offset.checked_add(length as u64).is_some_and(|end| end <= self.id.bytes);
        let file = file.filter(|_| is_within).ok_or(io::ErrorKind::WouldBlock)?;
        let mut bytes = vec![0; length];
        match file.read_cached(&mut bytes, self.base + offset) {
            PageCache::Hit => Ok(bytes),
            PageCache::Miss => Err(io::ErrorKind::WouldBlock.into()),
            PageCache::Unavailable => Err(io::ErrorKind::Unsupported.into()),
        }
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
        // The read itself reports the error.
        if let Ok(file) = self.descriptor() {
            file.prefetch(self.base.saturating_add(offset), length);
        }
    }

    /// Returns `true` if a read or the [scrub](crate::Scrub) has found
    /// [corruption](StateFiles::corruption) in this file. It does no I/O.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        locked(&self.store.corrupt).contains_key(&self.id.name)
    }

    /// Returns a description of the corruption that was found in this file, if any.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        locked(&self.store.corrupt).get(&self.id.name).cloned()
    }

    /// Returns `true` if this file was opened or created in the directory `store`.
    pub(super) fn belongs_to(&self, store: &Arc<SnapshotDirectory>) -> bool {
        Arc::ptr_eq(&self.store, store)
    }

    /// Records [corruption](StateFiles::corruption) that the state machine has detected in this
    /// file, and returns it as an error.
    #[must_use]
    pub fn report_corruption(&self, offset: u64, what: &str) -> io::Error {
        self.corrupt(offset, what).into_io()
    }

    fn corrupt(&self, offset: u64, what: &str) -> SnapshotError {
        let corruption =
            SnapshotError::Corrupt { file: self.path.clone(), offset, what: what.into() };
        self.store.note_corruption(self.id, corruption)
    }

    pub(super) fn read_bytes(&self, offset: u64, length: usize) -> Result<Vec<u8>, SnapshotError> {
        if offset.checked_add(length as u64).is_none_or(|end| end > self.id.bytes) {
            return Err(self.corrupt(offset, "a read extends beyond the end of the file"));
        }
        let file = self.descriptor()?;
        let mut bytes = vec![0; length];
        match file.read_at(&mut bytes, self.base + offset) {
            Ok(read) if read == length => Ok(bytes),
            Ok(_) => Err(self.corrupt(offset, TRUNCATED)),
            Err(source) => {
                let error = SnapshotError::Io { doing: "read", path: self.path.clone(), source };
                Err(self.store.note_corruption(self.id, error))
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
            return Err(self.corrupt(0, "the file does not match its checksum"));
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

    /// Returns what exists of the chunk at `offset`, at which [`Self::read_all`] found corruption.
    pub(super) fn read_unverified_chunk(&self, offset: u64) -> Result<Vec<u8>, SnapshotError> {
        let file = self.descriptor()?;
        let mut bytes = vec![0; (self.id.bytes - offset).min(SECTION_BYTES_MAX as u64) as usize];
        let failed = |source| SnapshotError::Io { doing: "read", path: self.path.clone(), source };
        let length = file.read_at(&mut bytes, self.base + offset).map_err(failed)?;
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Tries to create `name` in another directory as a hard link to this file.
    ///
    /// Sharing is safe, because a named state file is never modified, and is truncated only after
    /// its last link is gone. A scratch file, which gets holes, is never linked.
    pub(super) fn link_into(&self, store: &Arc<SnapshotDirectory>, name: &str) -> bool {
        let Source::Named(handle) = &self.source else { return false };
        // The caller copies the file instead, for example to another file system.
        !self.belongs_to(store) && handle.link(&*store.disk, name).is_ok()
    }

    /// Frees the space of a scratch file after a snapshot has copied it, so that a restore does not
    /// need twice the disk space.
    pub(super) fn discard_if_scratch(&self) {
        if let Source::Scratch(file) = &self.source
            && let Some(file) = locked(file).take()
        {
            file.discard(self.base, self.id.bytes);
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
        self.discard_if_scratch();
        if *self.is_temporary.get_mut() {
            // Best effort: pruning after the next snapshot also removes the file.
            let _removed = remove_file_if_exists(&*self.store.disk, &self.id.file_name());
        }
    }
}
