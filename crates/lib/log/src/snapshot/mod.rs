//! Stores snapshots. A snapshot captures the state of the state machine and of the server at one
//! log entry, so that the log up to that entry can be compacted.
//!
//! A snapshot's *main file*, `snap/<index>-<term>`, contains the server's data and the state
//! machine's data. It may also list [state files](StateFile), which are immutable files that the
//! state machine writes and reads itself. Snapshots share state files, so each one is written only
//! once:
//!
//! ```text
//! snap/100-3 lists   A.data  B.data
//! snap/200-3 lists           B.data  C.data
//! ```
//!
//! When `snap/100-3` is removed, `A.data` is removed too, because no snapshot lists it anymore.
//!
//! The main file is written under a temporary name, synced, and then renamed. The rename is the
//! last step, so all listed files are durable by the time the snapshot exists.

mod descriptors;
mod file_list;
mod inspect;
mod kept;
mod reader;
mod receiver;
mod save;
mod scratch;
mod scrub;
mod section;
mod state_file;
mod streamed;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_core::{Index, LogId};

use crate::disk::Disk;
use crate::disk::budget::Space;
use crate::error::SnapshotError;
use crate::nonces::NonceGenerator;
use crate::write::state::LogState;
use descriptors::DescriptorCache;
use file_list::FileRow;
use section::FileId;
use state_file::{STATE_FILE_SUFFIX, StateFileId};

pub use file_list::{ChosenFile, ListedFile, Span, choose_files};
pub use inspect::InspectedSnapshot;
pub use kept::{KEPT_DIR, KeptFiles, KeptId};
pub use reader::{SnapshotReader, StateReader};
pub use receiver::SnapshotReceiver;
pub use scrub::{Scrub, ScrubStep};
pub use state_file::{StateFile, StateFileWriter, StateFiles, Writing, scratch_files};

/// Name of the directory that contains the snapshots and the state files.
pub(crate) const SNAPSHOT_DIR: &str = "snap";

/// The average number of bytes of a main file that one [`Snapshots::check`] may read.
const CHECKED_BYTES_MAX: u64 = 1024 * 1024;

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
    /// Size of the snapshot's main file in bytes. This file is sent first.
    pub file_bytes: u64,
    /// Total size of the main file and all state files, in bytes.
    pub bytes: u64,
    /// Checksum of the whole snapshot. If all fields are equal, two snapshots are considered
    /// identical.
    pub checksum: u32,
}

/// The snapshots of a data directory. This handle lists, writes, opens, receives and removes them.
/// Cloning is cheap, and all clones share their state.
#[derive(Clone, Debug)]
pub struct Snapshots {
    store: Arc<SnapshotDirectory>,
}

/// The state shared by all handles to one `snap/` directory.
#[derive(Debug)]
struct SnapshotDirectory {
    disk: Arc<dyn Disk>,
    cluster: u128,
    /// Files that are being read or written and must not be removed, each with a reference count.
    held: Mutex<BTreeMap<String, usize>>,
    /// Set if the last pruning has kept a snapshot for another process.
    is_pruning_postponed: AtomicBool,
    descriptors: Arc<DescriptorCache>,
    /// Generates the random names of state files.
    names: Mutex<NonceGenerator>,
    /// The state files that were found to be corrupt, each with a description of the corruption.
    corrupt: Mutex<BTreeMap<u64, String>>,
    /// The state files that were ever found to be corrupt, and have not been downloaded again. A
    /// file leaves `corrupt` once the state does not use it, but it stays on disk as long as any
    /// snapshot lists it, such as a received one that could not be restored.
    not_reusable: Mutex<BTreeSet<u64>>,
    /// See [`StateFiles::free_space`].
    free_space: Mutex<Space>,
    /// See [`StateFiles::running_ms`].
    running_ms: AtomicU64,
    /// See [`StateFiles::is_space_wanted`].
    is_space_wanted: AtomicBool,
    kept: KeptFiles,
}

/// Prevents the removal of snapshot files that are being read or written, until it is dropped.
#[derive(Debug)]
struct FileRemovalGuard {
    store: Arc<SnapshotDirectory>,
    names: Vec<String>,
}

impl Snapshots {
    /// Returns the snapshots of `cluster` on `disk`. Only one such value may write to a directory,
    /// so use [`DataDir::snapshots`](crate::DataDir::snapshots) for a data directory.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, cluster: u128) -> Self {
        Self { store: Arc::new(SnapshotDirectory::new(disk, cluster)) }
    }

    /// Seeds the generator of state file names, to make them deterministic if `seed` is set.
    pub(crate) fn seed_names(&self, seed: Option<u64>) {
        *locked(&self.store.names) = NonceGenerator::new(seed.map(|seed| !seed));
    }

    /// Lets the state files that are still in use be found after `snap/` was moved into `dir`.
    pub(crate) fn note_move(&self, dir: &str) {
        self.store.descriptors.note_move(dir);
    }

    /// Returns the path of the directory, for messages.
    #[must_use]
    pub fn path(&self) -> std::path::PathBuf {
        self.store.disk.path(SNAPSHOT_DIR)
    }

    /// Returns the handle with which a state machine creates state files in this directory.
    #[must_use]
    pub fn state_files(&self) -> StateFiles {
        StateFiles { store: Arc::clone(&self.store), scratch: None }
    }

    /// Returns the ID of the cluster that the snapshots belong to.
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

    /// Durably writes a snapshot of the state at the log entry `id`. That entry must already be
    /// durable in the log. An existing snapshot of the same entry is replaced.
    ///
    /// - `own` is the server's own data, which is stored next to the state machine's data.
    /// - `files` are the state files to list. Files that are not in this directory yet are linked
    ///   or copied into it.
    /// - `state` writes the state machine's data.
    pub fn write(
        &self,
        id: LogId,
        own: &[u8],
        files: Vec<ListedFile>,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SnapshotInfo, SnapshotError> {
        writer::write_snapshot(&self.store, id, own, &files, state, None)
    }

    /// Like [`Self::write`], without state files. The snapshot counts only if `check` accepts the state
    /// machine's data as it is read back. It is also given the size of the file.
    pub fn write_checked(
        &self,
        id: LogId,
        own: &[u8],
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
        check: impl Fn(&mut dyn io::Read, u64) -> io::Result<()>,
    ) -> Result<SnapshotInfo, SnapshotError> {
        writer::write_snapshot(&self.store, id, own, &[], state, Some(&check))
    }

    /// Durably writes a saved snapshot that the server never uses or deletes, as the file
    /// `differing-<index>.snap` next to `snap/`. Returns its path. An existing file is kept.
    ///
    /// The arguments are those of [`Self::write`], but `state` must write the whole state.
    pub fn set_aside(
        &self,
        id: LogId,
        own: &[u8],
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<std::path::PathBuf, SnapshotError> {
        let name = format!("differing-{}.snap", id.index);
        writer::write_aside(&self.store, id, &name, own, state)?;
        Ok(self.store.disk.path(&name))
    }

    /// Opens a snapshot for reading. Checks the header, the file list and the end section of its
    /// main file. The rest is verified when it is read.
    pub fn open(&self, id: LogId) -> Result<SnapshotReader, SnapshotError> {
        SnapshotReader::open(&self.store, id, file_name(id))
    }

    /// Checks cheaply that a restart would find the snapshot `id`. Returns a description if its main
    /// file is missing or corrupt. A state file that is missing or truncated is recorded as
    /// [corrupt](StateFiles::corruption).
    ///
    /// `skipped` counts the checks that have read only the ends of the main file. A larger file is
    /// read completely less often. One that contains the whole state is read only if it is small,
    /// because that could delay other work for a long time.
    #[must_use]
    pub fn check(&self, id: LogId, skipped: &mut u64) -> Option<String> {
        let checked = self.open(id).and_then(|reader| {
            for row in &reader.file_rows {
                row.id.check_presence(&self.store);
            }
            let checks = if reader.file_rows.is_empty() { 1 } else { *skipped + 1 };
            if reader.info().file_bytes > checks * CHECKED_BYTES_MAX {
                *skipped += 1;
                return Ok(());
            }
            reader.verify_own_file(&mut |_| {})?;
            *skipped = 0;
            Ok(())
        });
        match checked {
            Ok(()) => None,
            // Such an error, like a lack of file descriptors, does not show that anything is lost.
            Err(SnapshotError::Io { source, .. }) if source.kind() != io::ErrorKind::NotFound => {
                None
            }
            Err(error) => Some(error.to_string()),
        }
    }

    /// Starts receiving a snapshot from the leader, or resumes an interrupted transfer.
    pub fn receive(&self, info: SnapshotInfo) -> Result<SnapshotReceiver, SnapshotError> {
        SnapshotReceiver::begin(&self.store, info, Vec::new())
    }

    /// Like [`Self::receive`], but reuses the state files of this member's last snapshot instead of
    /// downloading files whose [spans](Span) they cover. Use it only if this member's state has not
    /// diverged from that of the other members.
    pub fn catch_up(&self, info: SnapshotInfo) -> Result<SnapshotReceiver, SnapshotError> {
        // Reuse only an older snapshot, because a newer state may have dropped records that the
        // offered snapshot needs.
        let earlier = self.list()?.into_iter().find(|id| id.index < info.id.index);
        // If the older snapshot is unreadable, all files are downloaded instead.
        let earlier = earlier.and_then(|id| self.open(id).ok());
        let own = earlier.map(|reader| reader.file_rows).unwrap_or_default();
        SnapshotReceiver::begin(&self.store, info, own)
    }

    /// Removes old snapshots and unused files. `newest` is the snapshot that the log now continues
    /// from.
    ///
    /// Files that are being read or written are kept. One intact older snapshot is kept as a
    /// fallback, unless either of the two lists state files. In that case, the older snapshot would
    /// share most files with `newest` anyway, and would keep the obsolete ones from being removed.
    pub fn prune(&self, newest: LogId) -> Result<(), SnapshotError> {
        self.remove_needless_files(newest, None)
    }

    /// Returns `true` if [`Self::prune`] has kept a snapshot that another process was reading, and
    /// should be called again later.
    #[must_use]
    pub fn is_pruning_postponed(&self) -> bool {
        self.store.is_pruning_postponed.load(Ordering::Relaxed)
    }

    /// Removes the snapshots up to the index `through`, because the state machine's database has
    /// reached that index. Files that are being read or written are kept, and so is a partly
    /// received newer snapshot.
    pub fn discard(&self, through: Index) -> Result<(), SnapshotError> {
        self.remove_needless_files(LogId::default(), Some(through))
    }

    /// Implements [`Self::prune`] and [`Self::discard`].
    fn remove_needless_files(
        &self,
        newest: LogId,
        in_database: Option<Index>,
    ) -> Result<(), SnapshotError> {
        let store = &self.store;

        // Go through the snapshots from newest to oldest. Once one is kept as the oldest, remove
        // the rest. Collect the state files that the remaining snapshots list.
        let (mut needed, mut unknown, mut has_oldest) = (BTreeSet::new(), false, false);
        let (mut removed, mut is_postponed) = (false, false);
        let mut has_newest = false;
        for id in self.list()? {
            let name = file_name(id);
            // Its files may be the corrupt ones that `newest` was written to replace.
            let is_old_checkpoint = || has_newest && self.open(id).is_ok_and(|it| it.lists_files());
            if (has_oldest || Some(id.index) <= in_database || is_old_checkpoint())
                && !locked(&store.held).contains_key(&name)
            {
                if !store.disk.is_protected(&name) {
                    store.remove(&name)?;
                    removed = true;
                    continue;
                }
                is_postponed = true;
            }
            match self.open(id) {
                Ok(reader) => {
                    let is_older = (id.index, id.term) < (newest.index, newest.term);
                    has_newest |= id == newest;
                    has_oldest |= is_older || (id == newest && reader.lists_files());
                    needed.extend(reader.file_rows.iter().map(|row| row.id.file_name()));
                }
                // The snapshot may become readable again. Until then it is unknown which state
                // files it lists, so all of them are kept.
                Err(_) => unknown = true,
            }
        }
        store.is_pruning_postponed.store(is_postponed, Ordering::Relaxed);
        if removed {
            // Make the removal of the snapshots durable before removing their state files.
            // Otherwise a crash could bring back a snapshot with missing files.
            store.sync_names()?;
        }

        // Remove unlisted state files and leftover temporary files.
        for name in store.names()? {
            let full = format!("{SNAPSHOT_DIR}/{name}");
            let useless = if name.ends_with(STATE_FILE_SUFFIX) {
                !unknown && !needed.contains(&full)
            } else {
                let is_awaited = in_database.is_some_and(|at| received_index(&name) > Some(at));
                parse_id(&name).is_none() && is_temporary(&name) && !is_awaited
            };
            if !useless || locked(&store.held).contains_key(&full) {
                continue;
            }
            let state_file = parse_state_file_name(&name);
            if !state_file.is_some_and(|name| store.descriptors.remove_with_last_handle(name)) {
                store.remove(&full)?;
            }
        }
        Ok(())
    }
}

/// The snapshots that a member may start from, each list newest first.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSelection {
    /// The log contains the last entry of these snapshots, or begins right after it.
    pub(crate) matching: Vec<LogId>,
    /// See [`RecoveredLog::newer_snapshots`](crate::RecoveredLog::newer_snapshots).
    pub(crate) newer: Vec<LogId>,
    /// A message for each snapshot that cannot be used.
    pub(crate) notes: Vec<String>,
}

/// Sorts the snapshots by their relation to `log`. Those from before its start are skipped silently.
pub(crate) fn select_snapshots(
    snapshots: &Snapshots,
    log: &LogState,
) -> Result<SnapshotSelection, SnapshotError> {
    let mut selection = SnapshotSelection::default();
    for id in snapshots.list()?.into_iter().filter(|id| id.index >= log.start().index) {
        let list = if log.term_at(id.index) == Some(id.term) {
            &mut selection.matching
        } else if id.index > log.commit_hint {
            &mut selection.newer
        } else {
            let path = snapshots.store.disk.path(&file_name(id));
            let why = "it contradicts a committed entry of the log";
            selection.notes.push(format!("{}: not used: {why}", path.display()));
            continue;
        };
        match snapshots.open(id) {
            // An I/O error does not rule the snapshot out. It is handled when the contents are
            // read.
            Ok(_) | Err(SnapshotError::Io { .. }) => list.push(id),
            Err(error) => selection.notes.push(format!("{error}; not used")),
        }
    }
    Ok(selection)
}

/// Locks a mutex, even if it is poisoned. This is safe because every update is a single step.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SnapshotDirectory {
    fn new(disk: Arc<dyn Disk>, cluster: u128) -> Self {
        Self {
            descriptors: DescriptorCache::new(Arc::clone(&disk)),
            is_pruning_postponed: AtomicBool::new(false),
            running_ms: AtomicU64::new(0),
            is_space_wanted: AtomicBool::new(false),
            kept: KeptFiles::new(Arc::clone(&disk)),
            disk,
            cluster,
            held: Mutex::default(),
            names: Mutex::new(NonceGenerator::new(None)),
            corrupt: Mutex::default(),
            not_reusable: Mutex::default(),
            free_space: Mutex::default(),
        }
    }

    fn new_name(&self) -> u64 {
        locked(&self.names).next_u64()
    }

    /// Records that a state file is corrupt, and returns `error` unchanged.
    fn note_corruption(&self, id: StateFileId, error: SnapshotError) -> SnapshotError {
        locked(&self.corrupt).entry(id.name).or_insert_with(|| error.to_string());
        locked(&self.not_reusable).insert(id.name);
        error
    }

    /// Returns the names of the files in the directory, with the prefix `snap/`.
    fn full_names(&self) -> Result<BTreeSet<String>, SnapshotError> {
        Ok(self.names()?.iter().map(|name| format!("{SNAPSHOT_DIR}/{name}")).collect())
    }

    fn names(&self) -> Result<Vec<String>, SnapshotError> {
        self.disk.list(SNAPSHOT_DIR).map_err(|source| self.error(SNAPSHOT_DIR, "list", source))
    }

    fn error(&self, name: &str, doing: &'static str, source: io::Error) -> SnapshotError {
        SnapshotError::from_io(self.disk.path(name), doing, source)
    }

    fn snapshot_id(&self, id: LogId) -> FileId {
        FileId { cluster: self.cluster, at: id, embedded_bytes: None }
    }

    /// Returns the header for a snapshot in this directory that lists the files `rows`.
    fn listing_id(&self, id: LogId, rows: &[FileRow]) -> FileId {
        FileId { embedded_bytes: (!rows.is_empty()).then_some(0), ..self.snapshot_id(id) }
    }

    /// Creates the directory `snap/` if necessary, and makes its directory entry durable.
    fn make_dir(&self) -> Result<(), SnapshotError> {
        let made = self.disk.create_dir(SNAPSHOT_DIR).and_then(|()| self.disk.sync_dir("."));
        made.map_err(|source| self.error(SNAPSHOT_DIR, "create", source))
    }

    fn sync_names(&self) -> Result<(), SnapshotError> {
        let synced = self.disk.sync_dir(SNAPSHOT_DIR);
        synced.map_err(|source| self.error(SNAPSHOT_DIR, "sync", source))
    }

    /// Removes a snapshot file if it exists.
    fn remove(&self, name: &str) -> Result<(), SnapshotError> {
        let removed = if name.ends_with(STATE_FILE_SUFFIX) {
            self.disk.remove_gradually(name)
        } else {
            self.disk.remove(name)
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
            .map_err(|source| self.error(to, "rename the temporary file to this name", source))
    }
}

impl FileRemovalGuard {
    fn new(store: &Arc<SnapshotDirectory>) -> Self {
        Self { store: Arc::clone(store), names: Vec::new() }
    }

    fn add(&mut self, name: String) {
        *locked(&self.store.held).entry(name.clone()).or_default() += 1;
        self.store.descriptors.keep(&name);
        self.names.push(name);
    }
}

impl Drop for FileRemovalGuard {
    fn drop(&mut self) {
        let mut held = locked(&self.store.held);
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

/// Returns the name of a snapshot's main file, such as `snap/120-3`.
fn file_name(id: LogId) -> String {
    format!("{SNAPSHOT_DIR}/{}-{}", id.index.0, id.term.0)
}

/// Parses the name of a state file without its directory.
fn parse_state_file_name(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(STATE_FILE_SUFFIX)?, 16).ok()
}

/// Parses the name of a snapshot's main file without its directory, such as `120-3`.
fn parse_id(name: &str) -> Option<LogId> {
    let (index, term) = name.split_once('-')?;
    let id = LogId::new(index.parse().ok()?, term.parse().ok()?);
    (id.index.0 > 0 && file_name(id).ends_with(&format!("/{name}"))).then_some(id)
}

/// Parses the log index from the name of a partly received main file, such as
/// `120-3-0badcafe.recv`.
fn received_index(name: &str) -> Option<Index> {
    let (index, _) = name.strip_suffix(".recv")?.split_once('-')?;
    index.parse().ok().map(Index)
}

/// Returns `true` for the name of a temporary file, which an interrupted process may have left
/// behind. Files with unknown names are never removed.
fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp") || name.ends_with(".recv")
}
