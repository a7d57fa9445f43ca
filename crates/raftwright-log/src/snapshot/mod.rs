//! Snapshots: the state of the state machine and of the server at one log entry, so that the log
//! below it can be removed.
//!
//! `snap/<index>-<term>` contains the server's own bytes and those of the state machine. It may also list
//! [state files](StateFile), which the state machine has written and reads itself. Snapshots share those files, so each is
//! written once, and removed with the last snapshot that lists it.
//!
//! A snapshot is written under a temporary name, synced, and renamed. That rename comes last, so that every file that the
//! snapshot lists is durable before it.

mod file_list;
mod inspect;
mod reader;
mod receiver;
mod save;
mod scrub;
mod section;
mod state_file;
mod streamed;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_core::{Index, LogId};

use crate::disk::Disk;
use crate::disk::budget::Space;
use crate::error::{SnapshotError, is_full};
use crate::nonces::NonceGenerator;
use file_list::FileRow;
use section::FileId;
use state_file::{STATE_FILE_SUFFIX, StateFileId};

pub use file_list::{ChosenFile, ListedFile, Span, choose_files};
pub use inspect::InspectedSnapshot;
pub use reader::{SnapshotReader, StateReader};
pub use receiver::SnapshotReceiver;
pub use scrub::Scrub;
pub use state_file::{StateFile, StateFileWriter, StateFiles, Writing, scratch_files};

/// Directory of the snapshots.
pub(crate) const SNAPSHOT_DIR: &str = "snap";

/// Number of bytes read so far and in total, for a progress display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadProgress {
    /// Bytes read so far.
    pub done: u64,
    /// Bytes to read in total.
    pub total: u64,
}

/// Identity and size of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// Last log entry that the snapshot covers.
    pub id: LogId,
    /// Size of the snapshot's own file in bytes. This file is sent first.
    pub file_bytes: u64,
    /// Size of all its files in bytes.
    pub bytes: u64,
    /// Checksum of the whole snapshot. Two snapshots that agree in all fields are the same.
    pub checksum: u32,
}

/// The snapshots in a data directory: lists, writes, opens, receives and removes them. Cloning is
/// cheap; all clones share their state.
#[derive(Clone, Debug)]
pub struct Snapshots {
    store: Arc<SnapshotDirectory>,
}

#[derive(Debug)]
struct SnapshotDirectory {
    disk: Arc<dyn Disk>,
    cluster: u128,
    /// Files that are being read or made, with their number of users: they are not removed.
    held: Mutex<BTreeMap<String, usize>>,
    /// Source of the names of state files.
    names: Mutex<NonceGenerator>,
    /// Names of the state files in which damage was found, each with a description.
    damaged: Mutex<BTreeMap<u64, String>>,
    /// See [`StateFiles::free_space`].
    free_space: Mutex<Space>,
}

/// Prevents the removal of snapshot files that are being read or written, until it is dropped.
#[derive(Debug)]
struct FileRemovalGuard {
    store: Arc<SnapshotDirectory>,
    names: Vec<String>,
}

impl Snapshots {
    pub(crate) fn new(disk: Arc<dyn Disk>, cluster: u128) -> Self {
        Self { store: Arc::new(SnapshotDirectory::new(disk, cluster)) }
    }

    /// Makes the names of state files follow from a seed, if there is one.
    pub(crate) fn seed_names(&self, seed: Option<u64>) {
        *locked(&self.store.names) = NonceGenerator::new(seed.map(|seed| !seed));
    }

    /// Returns the path of the directory, for messages.
    #[must_use]
    pub fn path(&self) -> std::path::PathBuf {
        self.store.disk.path(SNAPSHOT_DIR)
    }

    /// Returns the place for the state files that these snapshots list.
    #[must_use]
    pub fn state_files(&self) -> StateFiles {
        StateFiles { store: Arc::clone(&self.store), is_scratch: false }
    }

    /// Returns the id of the cluster that the snapshots belong to.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.store.cluster
    }

    /// Returns the index and term of each snapshot in the data directory, newest first, without
    /// verifying the files.
    pub fn list(&self) -> Result<Vec<LogId>, SnapshotError> {
        let names = self.store.names()?;
        let mut ids: Vec<LogId> = names.iter().filter_map(|name| parse_id(name)).collect();
        ids.sort_by_key(|id| std::cmp::Reverse((id.index, id.term)));
        Ok(ids)
    }

    /// Writes a snapshot of the state at log entry `id`, which must be durable in the log, and makes it durable. It may
    /// replace a snapshot of the same entry.
    ///
    /// `own` has the bytes that the server adds to those of the state machine, which `state` writes. The snapshot lists
    /// `files`; those that are not in this directory are copied into it.
    pub fn write(
        &self,
        id: LogId,
        own: &[u8],
        files: Vec<ListedFile>,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SnapshotInfo, SnapshotError> {
        writer::write_snapshot(&self.store, id, own, &files, state)
    }

    /// Opens a snapshot for reading. Checks the headers and ends of its files; the rest is verified
    /// when it is read.
    pub fn open(&self, id: LogId) -> Result<SnapshotReader, SnapshotError> {
        SnapshotReader::open(&self.store, id, file_name(id))
    }

    /// Begins to receive a snapshot from the leader, or continues an interrupted transfer.
    pub fn receive(&self, info: SnapshotInfo) -> Result<SnapshotReceiver, SnapshotError> {
        SnapshotReceiver::begin(&self.store, info, Vec::new())
    }

    /// Like [`Self::receive`], but the state files of this member's last snapshot take the place of those whose
    /// [spans](Span) they cover. The member's state must not have differed from that of the others.
    pub fn catch_up(&self, info: SnapshotInfo) -> Result<SnapshotReceiver, SnapshotError> {
        // A later state may lack records that the offered one needs.
        let earlier = self.list()?.into_iter().find(|id| id.index < info.id.index);
        let earlier = earlier.and_then(|id| self.open(id).ok());
        let own = earlier.map(|reader| reader.file_rows).unwrap_or_default();
        SnapshotReceiver::begin(&self.store, info, own)
    }

    /// Removes old snapshots once the log continues from the snapshot `newest`. Keeps all files that are
    /// being read or written. Also keeps one undamaged older snapshot, unless `newest` lists state files: the older one
    /// would share most of them, and keep the rest from being removed.
    pub fn prune(&self, newest: LogId) -> Result<(), SnapshotError> {
        self.remove_needless_files(newest, None)
    }

    /// Removes the snapshots up to this index, which a database has reached. Keeps all files that are being read or
    /// written, and the received part of a newer snapshot.
    pub fn discard(&self, through: Index) -> Result<(), SnapshotError> {
        self.remove_needless_files(LogId::default(), Some(through))
    }

    fn remove_needless_files(
        &self,
        newest: LogId,
        in_database: Option<Index>,
    ) -> Result<(), SnapshotError> {
        let store = &self.store;
        let (mut needed, mut unknown, mut older) = (BTreeSet::new(), false, 0);
        let mut removed = false;
        for id in self.list()? {
            let name = file_name(id);
            if (older > 0 || Some(id.index) <= in_database)
                && !store.lock_held().contains_key(&name)
            {
                store.remove(&name)?;
                removed = true;
                continue;
            }
            match self.open(id) {
                Ok(reader) => {
                    let is_older = (id.index, id.term) < (newest.index, newest.term);
                    older += u32::from(is_older || id == newest && reader.lists_files());
                    needed.extend(reader.file_rows.iter().map(|row| row.id.file_name()));
                }
                // The snapshot may be readable again later, and its state files are unknown until then:
                // all of them are kept.
                Err(_) => unknown = true,
            }
        }
        if removed {
            // A state file is removed only after the names of all snapshots that list it.
            store.sync_names()?;
        }
        for name in store.names()? {
            let full = format!("{SNAPSHOT_DIR}/{name}");
            let useless = if name.ends_with(STATE_FILE_SUFFIX) {
                !unknown && !needed.contains(&full)
            } else {
                let is_awaited = in_database.is_some_and(|at| received_index(&name) > Some(at));
                parse_id(&name).is_none() && is_temporary(&name) && !is_awaited
            };
            if useless && !store.lock_held().contains_key(&full) {
                store.remove(&full)?;
            }
        }
        Ok(())
    }
}

/// Returns the snapshots from which a log that begins after `start` can continue, newest first, and
/// notes on the others. `term_at` returns the term of a log entry.
pub(crate) fn select_snapshots(
    snapshots: &Snapshots,
    start: LogId,
    term_at: impl Fn(Index) -> Option<raftwright_core::Term>,
) -> Result<(Vec<LogId>, Vec<String>), SnapshotError> {
    let (mut sound, mut notes) = (Vec::new(), Vec::new());
    for id in snapshots.list()?.into_iter().filter(|id| id.index >= start.index) {
        if term_at(id.index) != Some(id.term) {
            let path = snapshots.store.disk.path(&file_name(id));
            notes.push(format!("{}: not used: the log was not reset to it", path.display()));
            continue;
        }
        match snapshots.open(id) {
            // Read errors of the contents are handled when the contents are read.
            Ok(_) | Err(SnapshotError::Io { .. }) => sound.push(id),
            Err(error) => notes.push(format!("{error}; not used")),
        }
    }
    Ok((sound, notes))
}

/// Locks a mutex, even if it is poisoned: each change of its contents is a single step.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SnapshotDirectory {
    fn new(disk: Arc<dyn Disk>, cluster: u128) -> Self {
        Self {
            disk,
            cluster,
            held: Mutex::default(),
            names: Mutex::new(NonceGenerator::new(None)),
            damaged: Mutex::default(),
            free_space: Mutex::default(),
        }
    }

    fn new_name(&self) -> u64 {
        locked(&self.names).next_u64()
    }

    /// Remembers that a state file is damaged, and returns the error.
    fn note_damage(&self, id: StateFileId, error: SnapshotError) -> SnapshotError {
        locked(&self.damaged).entry(id.name).or_insert_with(|| error.to_string());
        error
    }

    /// Returns the full names of the files in the directory.
    fn full_names(&self) -> Result<BTreeSet<String>, SnapshotError> {
        Ok(self.names()?.iter().map(|name| format!("{SNAPSHOT_DIR}/{name}")).collect())
    }

    fn lock_held(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        locked(&self.held)
    }

    fn names(&self) -> Result<Vec<String>, SnapshotError> {
        self.disk.list(SNAPSHOT_DIR).map_err(|source| self.error(SNAPSHOT_DIR, "list", source))
    }

    fn error(&self, name: &str, doing: &'static str, source: io::Error) -> SnapshotError {
        let path = self.disk.path(name);
        if is_full(&source) {
            SnapshotError::NoSpace { path }
        } else {
            SnapshotError::Io { doing, path, source }
        }
    }

    fn snapshot_id(&self, id: LogId) -> FileId {
        FileId { cluster: self.cluster, at: id, embedded_bytes: None }
    }

    /// Returns the header of a snapshot in this directory that lists these files.
    fn listing_id(&self, id: LogId, rows: &[FileRow]) -> FileId {
        FileId { embedded_bytes: (!rows.is_empty()).then_some(0), ..self.snapshot_id(id) }
    }

    /// Creates the directory of the snapshots and makes its name durable.
    fn make_dir(&self) -> Result<(), SnapshotError> {
        let made = self.disk.create_dir(SNAPSHOT_DIR).and_then(|()| self.disk.sync_dir("."));
        made.map_err(|source| self.error(SNAPSHOT_DIR, "make", source))
    }

    fn sync_names(&self) -> Result<(), SnapshotError> {
        let synced = self.disk.sync_dir(SNAPSHOT_DIR);
        synced.map_err(|source| self.error(SNAPSHOT_DIR, "sync", source))
    }

    /// Removes a snapshot file if it exists.
    fn remove(&self, name: &str) -> Result<(), SnapshotError> {
        let removed = match name.ends_with(STATE_FILE_SUFFIX) {
            true => self.disk.remove_gradually(name),
            false => self.disk.remove(name),
        };
        match removed {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(self.error(name, "remove", source))
            }
            _ => Ok(()),
        }
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), SnapshotError> {
        self.disk
            .rename(from, to)
            .map_err(|source| self.error(to, "move the finished file here", source))
    }
}

impl FileRemovalGuard {
    fn new(store: &Arc<SnapshotDirectory>) -> Self {
        Self { store: Arc::clone(store), names: Vec::new() }
    }

    fn add(&mut self, name: String) {
        *self.store.lock_held().entry(name.clone()).or_default() += 1;
        self.names.push(name);
    }
}

impl Drop for FileRemovalGuard {
    fn drop(&mut self) {
        let mut held = self.store.lock_held();
        for name in &self.names {
            if let Some(count) = held.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    held.remove(name);
                }
            }
        }
    }
}

/// Returns the name of a snapshot's own file, such as `snap/120-3`.
fn file_name(id: LogId) -> String {
    format!("{SNAPSHOT_DIR}/{}-{}", id.index.0, id.term.0)
}

/// Parses the name of a snapshot's own file, which is given without its directory.
fn parse_id(name: &str) -> Option<LogId> {
    let (index, term) = name.split_once('-')?;
    let id = LogId::new(index.parse().ok()?, term.parse().ok()?);
    (id.index.0 > 0 && file_name(id).ends_with(&format!("/{name}"))).then_some(id)
}

/// Returns the index in the name of a snapshot's own file that is being received, such as `120-3-0badcafe.recv`.
fn received_index(name: &str) -> Option<Index> {
    let (index, _) = name.strip_suffix(".recv")?.split_once('-')?;
    index.parse().ok().map(Index)
}

/// Returns `true` for the names of temporary snapshot files that an interrupted process left.
/// Foreign files are left alone.
fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp") || name.ends_with(".recv")
}
