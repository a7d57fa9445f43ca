//! State files: files of a state machine that never change, and that it reads at random. A snapshot lists them instead
//! of containing their data, so a start opens them without loading them.
//!
//! They may differ between members. Each has a random name, `snap/<name>.data`, and keeps that
//! name when it is copied to another member.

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

/// Ending of the names of state files.
pub(super) const STATE_FILE_SUFFIX: &str = ".data";

/// Identifies the contents of a state file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StateFileId {
    pub(super) name: u64,
    pub(super) bytes: u64,
    /// CRC-32C of the whole file.
    pub(super) checksum: u32,
}

/// The place where a state machine creates its files. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct StateFiles {
    pub(super) store: Arc<SnapshotDirectory>,
    /// The files have no names, and so end with the process.
    pub(super) is_scratch: bool,
}

/// How a new state file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writing {
    /// At full speed, and through the page cache, because it will be read soon.
    Cached,
    /// At full speed, and past the page cache.
    Uncached,
    /// Past the page cache, and with pauses that leave the disk to the log.
    Background,
}

/// Writes a state file from beginning to end. If it is dropped before it is finished, the file is removed.
#[derive(Debug)]
pub struct StateFileWriter {
    stream: StreamedFile,
    file: StateFile,
}

/// An open state file. It can be read for as long as this value lives, even if a snapshot has removed its name.
#[derive(Debug)]
pub struct StateFile {
    pub(super) id: StateFileId,
    file: Arc<dyn DiskFile>,
    /// Offset of the contents in `file`, which may be a saved snapshot.
    base: u64,
    path: PathBuf,
    store: Arc<SnapshotDirectory>,
    /// Keeps a new file in the directory until a snapshot lists it.
    hold: Mutex<Option<FileRemovalGuard>>,
    /// No snapshot can list this file, so it is removed on drop.
    is_temporary: AtomicBool,
    /// The file has no name: see [`scratch_files`].
    is_scratch: bool,
}

/// Compares the bytes of a state file with its checksum, while they are read or received in order.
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
}

impl RunningChecksum {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }

    /// Returns `true` if the whole file was added, and has another checksum than it should.
    pub(super) const fn contradicts(self, id: StateFileId) -> bool {
        self.offset == id.bytes && self.checksum != id.checksum
    }
}

/// Returns a place for the files of a state that no server runs yet, such as one that is being imported. The
/// files take space on `disk`, but leave nothing there. The first snapshot copies them, and frees their space as it
/// goes. The state cannot read them after that.
#[must_use]
pub fn scratch_files(disk: Arc<dyn Disk>) -> StateFiles {
    StateFiles { store: Arc::new(SnapshotDirectory::new(disk, 0)), is_scratch: true }
}

impl StateFiles {
    /// Begins a new file.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if the disk is full; any other error of the disk.
    pub fn create(&self, writing: Writing) -> io::Result<StateFileWriter> {
        let store = &self.store;
        let id = StateFileId { name: store.new_name(), ..StateFileId::default() };
        let file = if self.is_scratch {
            let name = format!(".raft-{:016x}.tmp", id.name);
            let file = store.disk.create(&name)?;
            store.disk.remove(&name)?;
            let mut file = StateFile::new(store, id, file, 0, store.disk.path(&name));
            file.is_scratch = true;
            file
        } else {
            let name = id.file_name();
            let mut hold = FileRemovalGuard::new(store);
            hold.add(name.clone());
            store.disk.create_dir(SNAPSHOT_DIR)?;
            let file = store.disk.create(&name)?;
            let file = StateFile::new(store, id, file, 0, store.disk.path(&name));
            *locked(&file.hold) = Some(hold);
            file.is_temporary.store(true, Ordering::Relaxed);
            file
        };
        Ok(StateFileWriter { stream: StreamedFile::new(Arc::clone(&file.file), writing), file })
    }

    /// Returns the free space of the disk when the server last looked; unknown before that. It does no I/O.
    #[must_use]
    pub fn free_space(&self) -> Space {
        *locked(&self.store.free_space)
    }

    /// Records the result of a look at the disk, for [`Self::free_space`].
    pub fn set_free_space(&self, free: Space) {
        *locked(&self.store.free_space) = free;
    }

    /// Describes the damage that a read has found in one of these files, if there is any.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        locked(&self.store.damaged).values().next().cloned()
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
    /// The same as for [`StateFiles::create`]. The writer must be dropped then.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let id = &mut self.file.id;
        id.bytes += bytes.len() as u64;
        id.checksum = crc32c::crc32c_append(id.checksum, bytes);
        self.stream.append(bytes)
    }

    /// Makes the contents durable, and opens the file for reading. It is removed when the last handle is dropped,
    /// unless a snapshot has listed it.
    ///
    /// # Errors
    /// The same as for [`StateFiles::create`].
    pub fn finish(self) -> io::Result<Arc<StateFile>> {
        let Self { stream, mut file } = self;
        stream.finish()?;
        if *file.is_temporary.get_mut() {
            // A file that is open for writing takes two descriptors.
            file.file = file.store.disk.open_for_reading(&file.id.file_name())?;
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

    /// Opens a file of the directory. A missing one is damage, because a snapshot lists it.
    pub(super) fn open(
        store: &Arc<SnapshotDirectory>,
        id: StateFileId,
    ) -> Result<Self, SnapshotError> {
        let name = id.file_name();
        let path = store.disk.path(&name);
        match store.disk.open_for_reading(&name) {
            Ok(file) => Ok(Self::new(store, id, file, 0, path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let what = "a file that the snapshot lists is missing".into();
                Err(store.note_damage(id, SnapshotError::Damaged { file: path, offset: 0, what }))
            }
            Err(source) => Err(store.error(&name, "open", source)),
        }
    }

    /// Returns a number that no other file has, on any member.
    #[must_use]
    pub const fn name(&self) -> u64 {
        self.id.name
    }

    /// Returns the size of the file in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.id.bytes
    }

    /// Reads `length` bytes from `offset` on. They are not verified: the state machine needs checksums of its own.
    ///
    /// # Errors
    /// The file does not have these bytes, or the disk cannot read them. Both count as [damage](StateFiles::damage).
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.read_bytes(offset, length).map_err(SnapshotError::into_io)
    }

    /// Returns a reader of the whole file. It fails at the last bytes if the file does not match its checksum.
    #[must_use]
    pub fn reader(&self) -> impl Read {
        StateFileReader { file: self, checksum: RunningChecksum::default() }
    }

    /// Tells the system that these bytes will be read soon, so that several reads can overlap.
    pub fn prefetch(&self, offset: u64, length: u64) {
        self.file.prefetch(self.base.saturating_add(offset), length);
    }

    /// Returns `true` if a read or the scrub has found [damage](StateFiles::damage) in this file. It does no I/O.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        locked(&self.store.damaged).contains_key(&self.id.name)
    }

    /// Records [damage](StateFiles::damage) that the state machine has found, and returns its error.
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
            return Err(self.damaged(offset, "a pointer leads beyond the end of the file"));
        }
        let mut bytes = vec![0; length];
        match self.file.read_at(&mut bytes, self.base + offset) {
            Ok(read) if read == length => Ok(bytes),
            Ok(_) => Err(self.damaged(offset, "the file was cut")),
            Err(source) => {
                let error = SnapshotError::Io { doing: "read", path: self.path.clone(), source };
                Err(self.store.note_damage(self.id, error))
            }
        }
    }

    /// Reads the bytes after those in `checksum`, and adds them to it. At the end of the file, compares the checksum.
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

    /// Passes all bytes of the file to `visit`, and verifies them.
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

    /// Frees the space of a scratch file, because a snapshot has a copy of it. So a restore needs its space only once.
    pub(super) fn discard_if_scratch(&self) {
        if self.is_scratch {
            self.file.discard();
        }
    }

    /// Keeps the file when it is dropped, because a snapshot that lists it may get its name from now on.
    pub(super) fn keep(&self) {
        self.is_temporary.store(false, Ordering::Relaxed);
    }

    /// Leaves the file to the snapshots, because one lists it now.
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
            // Best effort: the next snapshot removes it, too.
            drop(remove_file_if_exists(&*self.store.disk, &self.id.file_name()));
        }
    }
}
