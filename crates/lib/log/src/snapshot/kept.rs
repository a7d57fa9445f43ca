//! Kept files: state files that the state no longer needs, and that stay only while there is room.
//!
//! The key-value store undoes changes from such files. They are hard links in `undo/`, so keeping a
//! file writes no data, and no snapshot lists it. Each has a *rank*, and the lowest ranks go first:
//!
//! ```text
//! undo/120-A.data   undo/450-B.data   undo/450-C.data      three files with the ranks 120 and 450
//!                   undo/450-B.data   undo/450-C.data      the disk is short: discarded through 120
//! ```
//!
//! The server calls [`KeptFiles::fit_to_disk`] before each measurement of the free space, so nothing that
//! depends on that measurement has to know of these files. Any of them may be gone at any time.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use super::state_file::{STATE_FILE_SUFFIX, Source, StateFile, StateFileId};
use super::{SnapshotDirectory, locked, parse_state_file_name};
use crate::disk::budget::{DiskBudget, DiskUsage, Volume};
use crate::disk::{Disk, read_file, remove_file_if_exists, write_file};
use crate::error::SnapshotError;

/// Name of the directory that contains the kept files.
pub const KEPT_DIR: &str = "undo";

const LIST: &str = "undo/LIST";
const NEW_LIST: &str = "undo/LIST.tmp";
const LIST_BYTES_MAX: u64 = 64 << 20;

/// Identifies a kept file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptId {
    /// Files with a lower rank are discarded first.
    pub rank: u64,
    /// The [name](StateFile::name) that it had as a state file.
    pub name: u64,
}

/// The kept files of a data directory.
#[derive(Debug)]
pub struct KeptFiles {
    disk: Arc<dyn Disk>,
    /// Never locked during I/O.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The size of each file in bytes.
    files: BTreeMap<KeptId, u64>,
    bytes: u64,
    discarded_through: u64,
    /// The owner's limit for `bytes`, and the disk's. Each is `None` until it is known.
    limits: [Option<u64>; 2],
    reserved_bytes: u64,
}

impl KeptId {
    fn file_name(self) -> String {
        format!("{KEPT_DIR}/{}-{:016x}{STATE_FILE_SUFFIX}", self.rank, self.name)
    }

    fn parse(file_name: &str) -> Option<Self> {
        let (rank, name) = file_name.split_once('-')?;
        Some(Self { rank: rank.parse().ok()?, name: parse_state_file_name(name)? })
    }
}

impl State {
    fn bytes_max(&self) -> u64 {
        self.limits.into_iter().flatten().min().unwrap_or(u64::MAX)
    }
}

impl KeptFiles {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, state: Mutex::default() }
    }

    /// Returns the total size of the files in bytes. Files from before the start of this process count
    /// only after [`Self::scan`].
    #[must_use]
    pub fn bytes(&self) -> u64 {
        locked(&self.state).bytes
    }

    /// Returns the highest rank that was discarded for lack of room since the last [`Self::scan`].
    #[must_use]
    pub fn discarded_through(&self) -> u64 {
        locked(&self.state).discarded_through
    }

    /// Sets the size limit, and the free space that the state files need as their reserve. Both take
    /// effect with the next [`Self::fit_to_disk`].
    pub fn set_limits(&self, bytes_max: u64, reserved_bytes: u64) {
        let mut state = locked(&self.state);
        (state.limits[0], state.reserved_bytes) = (Some(bytes_max), reserved_bytes);
    }

    /// Reads the directory, and returns the size of each file in it.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn scan(&self) -> io::Result<BTreeMap<KeptId, u64>> {
        let mut files = BTreeMap::new();
        for id in self.disk.list(KEPT_DIR)?.iter().filter_map(|name| KeptId::parse(name)) {
            match self.disk.file_bytes(&id.file_name()) {
                // Another thread has just discarded it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                bytes => drop(files.insert(id, bytes?)),
            }
        }
        let mut state = locked(&self.state);
        state.files.extend(&files);
        (state.bytes, state.discarded_through) = (state.files.values().sum(), 0);
        Ok(files)
    }

    /// Keeps `file`, at the expense of lower ranks if there is no room for all. The file is durable
    /// after the next [`Self::write_list`].
    ///
    /// # Errors
    /// Fails if the file is not kept, for example with [`io::ErrorKind::StorageFull`].
    pub fn keep(&self, file: &StateFile, rank: u64) -> io::Result<KeptId> {
        if file.bytes() > locked(&self.state).bytes_max() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let id = KeptId { rank, name: file.name() };
        // The same file may have been kept before a crash.
        self.remove(id)?;
        self.disk.create_dir(KEPT_DIR)?;
        let name = id.file_name();
        let is_linked =
            matches!(&file.source, Source::Named(it) if it.link(&*self.disk, &name).is_ok());
        if !is_linked && let Err(error) = self.copy(file, &name) {
            return self.remove(id).and(Err(error));
        }
        let mut state = locked(&self.state);
        state.files.insert(id, file.bytes());
        state.bytes += file.bytes();
        drop(state);
        self.discard_excess();
        Ok(id)
    }

    /// Stands in for a hard link on a file system that has none.
    fn copy(&self, file: &StateFile, name: &str) -> io::Result<()> {
        let (copy, mut offset) = (self.disk.create(name)?, 0);
        let write = |bytes: &[u8]| {
            offset += bytes.len() as u64;
            let written = copy.write_at(&[bytes], offset - bytes.len() as u64);
            written.map_err(|error| SnapshotError::from_io(self.disk.path(name), "write", error))
        };
        file.read_all(write).map_err(SnapshotError::into_io)?;
        copy.sync_all()
    }

    /// Opens a file. Corruption in it does not count as [that of the state](super::StateFiles::corruption).
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file was discarded, and any other I/O error.
    pub fn open(&self, id: KeptId) -> io::Result<Arc<StateFile>> {
        let name = id.file_name();
        let file = self.disk.open_for_reading(&name)?;
        let id = StateFileId { name: id.name, bytes: file.bytes()?, checksum: 0 };
        let store = Arc::new(SnapshotDirectory::new(Arc::clone(&self.disk), 0));
        Ok(Arc::new(StateFile::new(&store, id, Source::Open(file), 0, self.disk.path(&name))))
    }

    /// Removes the files that `is_wanted` rejects.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn retain(&self, is_wanted: impl Fn(KeptId) -> bool) -> io::Result<()> {
        let ids = Vec::from_iter(locked(&self.state).files.keys().copied());
        ids.into_iter().filter(|id| !is_wanted(*id)).try_for_each(|id| self.remove(id))
    }

    fn remove(&self, id: KeptId) -> io::Result<()> {
        remove_file_if_exists(&*self.disk, &id.file_name())?;
        let mut state = locked(&self.state);
        state.bytes -= state.files.remove(&id).unwrap_or(0);
        Ok(())
    }

    /// Discards the files for which a volume of this size and free space has no room. Returns `true` if
    /// there were any.
    pub fn fit_to_disk(&self, Volume { size, free }: Volume) -> bool {
        let mut state = locked(&self.state);
        let State { bytes: kept_bytes, reserved_bytes, .. } = *state;
        let usage = DiskUsage { size, free, kept_bytes, reserved_bytes, ..DiskUsage::default() };
        state.limits[1] = Some(DiskBudget::of(usage).kept_files);
        drop(state);
        self.discard_excess();
        self.bytes() < kept_bytes
    }

    fn discard_excess(&self) {
        loop {
            let mut state = locked(&self.state);
            let is_over = state.bytes > state.bytes_max();
            let Some(&id) = state.files.keys().next().filter(|_| is_over) else { return };
            state.discarded_through = state.discarded_through.max(id.rank);
            drop(state);
            // The next measurement tries again.
            if self.remove(id).is_err() {
                return;
            }
        }
    }

    /// Returns what [`Self::write_list`] has stored, or `None` if that is missing or corrupt.
    ///
    /// # Errors
    /// Any other I/O error.
    pub fn read_list(&self) -> io::Result<Option<Vec<u8>>> {
        let bytes = match read_file(&*self.disk, LIST, LIST_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let Some((list, checksum)) = bytes.split_last_chunk() else { return Ok(None) };
        Ok((crc32c::crc32c(list).to_le_bytes() == *checksum).then(|| list.to_vec()))
    }

    /// Atomically replaces the owner's description of the files.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write_list(&self, list: &[u8]) -> io::Result<()> {
        let disk = &*self.disk;
        disk.create_dir(KEPT_DIR)?;
        write_file(disk, NEW_LIST, &[list, &crc32c::crc32c(list).to_le_bytes()].concat())?;
        disk.rename(NEW_LIST, LIST)?;
        disk.sync_dir(KEPT_DIR)?;
        disk.sync_dir(".")
    }
}
