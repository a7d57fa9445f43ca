//! A simulated disk and file system, on which the production storage code runs with injected
//! faults.
//!
//! The disk keeps two versions of everything: the page cache, which reads see, and the durable
//! state, which survives a power cut. For example:
//!
//! 1. A server writes three sectors A, B and C to a file. Reads return all three.
//! 2. The process is killed. Nothing is lost, because the page cache belongs to the machine.
//! 3. The power fails before any fsync. The file may now contain A and C, with the old data in
//!    place of B.
//!
//! The following faults are simulated:
//!
//! - **Torn writes.** After a power cut, any subset of the sectors written since the last fsync
//!   survives, in any file. One sector of each file may contain garbage, and a file may have grown
//!   without receiving the new data.
//! - **Failed fsync.** After a failed fsync, reads still return the new bytes, but those bytes are
//!   never written again. A later fsync succeeds without them, as on ext4, XFS and Btrfs (Rebello
//!   et al., "Can Applications Recover from fsync Failures?", ATC'20).
//! - **Lost directory changes.** Creating, renaming or removing a file is durable only after an
//!   fsync of its directory. Until then, a power cut may undo any of these changes.
//! - **Crash points.** A crash point lets a given number of operations succeed, and interrupts the
//!   next one partway. Either the process stops there and all later operations fail, or only that
//!   one operation fails.
//! - **Full disk.** Other data fills the disk, and is later removed.
//! - **Slow disk.** The disk is slow for a while, or hangs.
//! - **Corruption**, only on the hosts in the [`CorruptionPlan`]. Bits flip, pages revert to older
//!   versions, writes land in the wrong place, and files disappear or are replaced. See
//!   [`CorruptionKind`].

mod corruption;
mod corruption_plan;
mod file;
mod kept_files;
mod mount;
mod pages;
pub mod recorder;
mod segment_corruption;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use raftwright_core::{Random, Time};
use raftwright_log::{Disk, KEPT_DIR};

use crate::disk::recorder::DiskRecorder;
use crate::lock;
use file::File;
use mount::MountedDisk;
use pages::{FilePages, Page};

pub use corruption::{CorruptedPart, CorruptionKind, CorruptionRecord};
pub use corruption_plan::CorruptionPlan;
pub use file::SECTOR_BYTES;
pub use pages::PAGE_BYTES;

/// Capacity of the disk in bytes.
const CAPACITY_BYTES: u64 = 1 << 30;

/// A slow disk stretches an operation to at most this many milliseconds.
const SLOW_MAX: u64 = 500;

/// File name suffix of the key-value store's SSTables and value-log files.
pub(crate) const STATE_FILE: &str = ".data";

/// Counts of selected operations on a disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskCounters {
    pub(crate) reads: u64,
    pub(crate) created_files: u64,
    /// Writes that failed because the disk was full.
    pub(crate) rejected_writes: u64,
    /// Injected errors of reads and writes that the process survived.
    pub(crate) errors: u64,
    pub(crate) opened_kept_files: u64,
}

/// A simulated disk, whose contents survive processes and power cuts.
#[derive(Clone, Debug)]
pub struct SimulatedDisk(Arc<Mutex<DiskState>>, DiskRecorder);

/// Contents and pending faults of a simulated disk.
#[derive(Debug)]
struct DiskState {
    random: Random,
    /// Generation number of the process that may use the disk. Handles from other generations fail.
    start: u64,
    /// File contents by file number, which acts as an inode number.
    files: BTreeMap<u64, File>,
    /// Maps each path to its file number, as processes currently see it. Directories map to 0.
    names: BTreeMap<String, u64>,
    /// The paths that are certain to survive a power cut.
    durable_names: BTreeMap<String, u64>,
    /// Directory changes that have not been synced yet, oldest first.
    name_changes: Vec<NameChange>,
    /// Numbers of the files that the current process has locked.
    locked: BTreeSet<u64>,
    next_file: u64,
    /// Capacity of the descriptor cache of the next process.
    open_files_max: usize,
    /// Without hard links, a server copies the files that it keeps.
    has_hard_links: bool,
    crash_point: Option<CrashPoint>,
    /// Number of reads that succeed before one fails.
    reads_until_error: Option<u64>,
    /// `true` if the next read of a snapshot's main file will fail.
    snapshot_fails: bool,
    /// `true` if a crash point has stopped the current process.
    dead: bool,
    /// `true` if a crash may have left a WAL sector that has neither its old nor its new contents.
    has_partial_sector: bool,
    /// Bytes occupied by other data, to simulate a full disk.
    taken: u64,
    slow_until: Time,
    /// If set, an upcoming write will be misdirected, using this random stream.
    pending_misdirection: Option<Random>,
    /// The last misdirected write, until [`SimulatedDisk::take_misdirected_write`] collects it.
    misdirected: Option<CorruptionRecord>,
    /// WAL segments whose header has been corrupted since it was last written. A header has only
    /// two copies, so it must not be corrupted a second time.
    corrupt_headers: BTreeSet<String>,
    counters: DiskCounters,
    /// Files whose directory entries were not yet durable when a snapshot was last renamed into
    /// place.
    unsynced_at_snapshot: Vec<String>,
}

/// A copy of selected files of a simulated disk, taken from either the durable state or the page
/// cache. A directory is stored as `None`.
#[derive(Debug, Default)]
pub struct FileContents(BTreeMap<String, Option<FilePages>>);

/// The creation, renaming or removal of a file. It is durable only after an fsync of the directory.
#[derive(Debug)]
enum NameChange {
    Made(String, u64),
    Moved(String, String, u64),
    Removed(String),
}

/// Effect of a crash point on the simulated disk: the process stops, or one operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureMode {
    /// The process or the machine stops at that operation.
    Stop,
    /// Only that operation fails.
    Error,
}

/// A planned failure. `left` more disk operations succeed, and the next one fails as `failure_mode`
/// describes.
#[derive(Clone, Copy, Debug)]
struct CrashPoint {
    left: u64,
    failure_mode: FailureMode,
}

impl SimulatedDisk {
    /// Creates an empty simulated disk.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = DiskState::new(Random::new(seed));
        Self(Arc::new(Mutex::new(state)), DiskRecorder::default())
    }

    /// Returns the recorder, which keeps a hash of all operations on the simulated disk.
    #[must_use]
    pub const fn recorder(&self) -> &DiskRecorder {
        &self.1
    }

    /// Sets how many state files a process may keep open.
    pub(crate) fn set_open_files_max(&self, files: usize) {
        lock(&self.0).open_files_max = files;
    }

    pub(crate) fn counters(&self) -> DiskCounters {
        lock(&self.0).counters
    }

    /// Returns the files whose directory entries were not yet durable when the last snapshot was
    /// renamed into place. A power cut could have kept the snapshot and lost these files.
    pub(crate) fn unsynced_at_snapshot(&self) -> Vec<String> {
        lock(&self.0).unsynced_at_snapshot.clone()
    }

    /// Opens the disk for a new process. This invalidates the handles of earlier processes and
    /// releases their file locks.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn Disk> {
        let mut state = lock(&self.0);
        state.start += 1;
        state.locked.clear();
        state.dead = false;
        self.1.watch(Arc::new(MountedDisk { state: Arc::clone(&self.0), start: state.start }))
    }

    /// Simulates the exit of the process that uses the disk. Its unsynced writes remain in the page
    /// cache.
    pub fn end_process(&self) {
        let mut state = lock(&self.0);
        state.start += 1;
        state.crash_point = None;
        state.reads_until_error = None;
        state.snapshot_fails = false;
    }

    /// Simulates a power cut. A random part of the unsynced data survives.
    pub fn cut_power(&self) {
        self.end_process();
        lock(&self.0).apply_power_cut();
    }

    /// Sets a crash point. After `operations` more disk operations, the process stops or one
    /// operation fails, depending on `failure_mode`. Only operations that modify or sync the disk
    /// are counted.
    pub fn set_crash_point(&self, operations: u64, failure_mode: FailureMode) {
        lock(&self.0).crash_point = Some(CrashPoint { left: operations, failure_mode });
    }

    /// Runs `work` with a temporary crash point that stops the process after `operations` disk
    /// operations. Restores the previous crash point afterward.
    pub fn with_crash_point<T>(&self, operations: u64, work: impl FnOnce() -> T) -> T {
        let stop = CrashPoint { left: operations, failure_mode: FailureMode::Stop };
        let earlier = lock(&self.0).crash_point.replace(stop);
        let result = work();
        lock(&self.0).crash_point = earlier;
        result
    }

    /// Makes one read from the simulated disk fail, after this number of successful reads.
    pub fn fail_read_after(&self, reads: u64) {
        lock(&self.0).reads_until_error = Some(reads);
    }

    /// Makes the next read of a snapshot's main file fail. The data files that snapshots share are
    /// not affected.
    pub fn fail_next_snapshot_read(&self) {
        lock(&self.0).snapshot_fails = true;
    }

    /// Cancels pending read errors of the simulated disk.
    pub fn clear_read_errors(&self) {
        let mut state = lock(&self.0);
        state.reads_until_error = None;
        state.snapshot_fails = false;
    }

    /// Cancels the crash point of the simulated disk.
    pub fn clear_crash_point(&self) {
        lock(&self.0).crash_point = None;
    }

    /// Ends all temporary faults of the disk. Corrupted data stays corrupted.
    pub fn end_temporary_faults(&self) {
        let mut state = lock(&self.0);
        state.crash_point = None;
        state.reads_until_error = None;
        state.snapshot_fails = false;
        state.taken = 0;
        state.pending_misdirection = None;
        state.slow_until = Time(0);
    }

    /// Fills the disk with other data, so that at most `left` bytes remain free.
    pub fn fill_with_other_data(&self, left: u64) {
        let mut state = lock(&self.0);
        state.taken = 0;
        state.taken = state.free_bytes().saturating_sub(left);
    }

    /// Returns `true` while other data fills the disk.
    pub(crate) fn is_filled(&self) -> bool {
        lock(&self.0).taken > 0
    }

    /// Removes the other data that filled the simulated disk, so that there is free space again.
    pub fn remove_other_data(&self) {
        lock(&self.0).taken = 0;
    }

    /// Slows down all operations of the simulated disk until the given time.
    pub fn slow_down(&self, until: Time) {
        lock(&self.0).slow_until = until;
    }

    /// Returns the duration in milliseconds of a disk operation that normally takes `usual`
    /// milliseconds. It takes up to 20 times as long while the disk is slow.
    #[must_use]
    pub fn operation_time(&self, now: Time, usual: u64) -> u64 {
        let state = lock(&self.0);
        // An operation that already takes longer than the limit is not slowed down further.
        let slow = (20 * usual).min(SLOW_MAX).max(usual);
        if now < state.slow_until { slow } else { usual }
    }

    /// Returns the header page of the newest WAL segment.
    #[must_use]
    pub fn newest_segment_header(&self) -> Option<[u8; PAGE_BYTES]> {
        let state = lock(&self.0);
        let segments = state.names.iter().filter(|(name, _)| name.ends_with(".seg"));
        let pages = segments.filter_map(|(_, file)| state.files.get(file)?.cache.page(0));
        pages.map(Page::to_full_page).max_by_key(|page| read_u64_at(page, SEGMENT_SEQ_AT))
    }

    /// Returns `true` if recovery is guaranteed to be able to distinguish a torn WAL write from
    /// corruption.
    ///
    /// That is the case if no sector was partly written and the newest segment is not recycled, so
    /// that it contained only zeros before. Torn writes in recycled segments are covered by the
    /// tests of `raftwright-log`.
    #[must_use]
    pub fn can_tell_torn_writes(&self) -> bool {
        let is_reused = self.newest_segment_header().is_some_and(|header| header[RECYCLED_AT] == 1);
        !is_reused && !self.has_half_written_sector()
    }

    /// Returns `true` if a crash has ever left a sector partly written.
    pub(crate) fn has_half_written_sector(&self) -> bool {
        lock(&self.0).has_partial_sector
    }

    /// Returns `true` if a crash point has stopped the process that uses this disk.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        lock(&self.0).dead
    }

    /// Returns a separate disk that contains only the data that is certain to survive a power cut
    /// now. Operations on the copy are not recorded.
    #[must_use]
    pub fn durable_copy(&self) -> Arc<dyn Disk> {
        lock(&self.0).durable_copy().into_disk()
    }

    /// Returns the durable contents of the files that `wanted` selects.
    #[must_use]
    pub fn durable_files(&self, wanted: impl Fn(&str) -> bool) -> FileContents {
        let state = lock(&self.0);
        let named = state.durable_names.iter().filter(|(name, _)| wanted(name));
        let pages = |file| state.files.get(file).map(|file| file.durable.clone());
        FileContents(named.map(|(name, file)| (name.clone(), pages(file))).collect())
    }

    /// Returns the contents of the files that `wanted` selects, as a process would read them. The
    /// page cache may still hide corruption of the durable data.
    #[must_use]
    pub fn cached_files(&self, wanted: impl Fn(&str) -> bool) -> FileContents {
        let state = lock(&self.0);
        let named = state.names.iter().filter(|(name, _)| wanted(name));
        let pages = |file| state.files.get(file).map(|file| file.cache.clone());
        FileContents(named.map(|(name, file)| (name.clone(), pages(file))).collect())
    }
}

impl FileContents {
    /// Returns `true` if both copies contain the same files, and no file was written between the
    /// two copies.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.has_same_files(other, |_| true)
    }

    /// Returns `true` if every file that `named` selects is also in `other`, and was not written
    /// between the two copies.
    #[must_use]
    pub fn has_same_files(&self, other: &Self, named: impl Fn(&str) -> bool) -> bool {
        let same = |(name, pages): (&String, &Option<FilePages>)| match (pages, other.0.get(name)) {
            (Some(one), Some(Some(other))) => one.shares_pages_with(other),
            (None, Some(None)) => true,
            _ => false,
        };
        self.0.iter().filter(|(name, _)| named(name)).all(same)
    }

    /// Returns `true` if there is a file with this name.
    #[must_use]
    pub fn contains_file(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(Option::is_some)
    }

    /// Returns the names of the files and directories.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns a new disk that contains these files, already opened for a single process.
    #[must_use]
    pub fn to_disk(&self) -> Arc<dyn Disk> {
        self.to_disk_state().into_disk()
    }

    /// Returns a new simulated disk that contains these files. Successive processes can mount it.
    #[must_use]
    pub fn to_simulated_disk(&self) -> SimulatedDisk {
        SimulatedDisk(Arc::new(Mutex::new(self.to_disk_state())), DiskRecorder::default())
    }

    /// Creates the state of a simulated disk that contains these files.
    fn to_disk_state(&self) -> DiskState {
        let mut state = DiskState::new(Random::new(0));
        for (name, pages) in &self.0 {
            let file = if pages.is_some() { state.next_file } else { 0 };
            state.names.insert(name.clone(), file);
            if let Some(cache) = pages.clone() {
                let mut copy = File::with_contents(cache);
                copy.durable.clone_from(&copy.cache);
                state.files.insert(file, copy);
                state.next_file += 1;
            }
        }
        state.durable_names.clone_from(&state.names);
        state
    }
}

/// Byte offset of the sequence number in a WAL segment header.
const SEGMENT_SEQ_AT: usize = 64;

/// Byte offset of the flag in a WAL segment header that marks the segment as recycled.
const RECYCLED_AT: usize = 92;

/// Reads the little-endian `u64` at `offset` in a page. Returns 0 if it is out of range.
#[must_use]
pub fn read_u64_at(page: &[u8; PAGE_BYTES], offset: usize) -> u64 {
    let bytes = page.get(offset..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Returns `true` for the main file of a snapshot, as opposed to a temporary file or a shared data
/// file.
fn is_snapshot(name: &str) -> bool {
    name.starts_with("snap/") && !name.contains('.')
}

fn directory(name: &str) -> &str {
    name.rsplit_once('/').map_or(".", |(directory, _)| directory)
}

impl NameChange {
    fn directory(&self) -> &str {
        match self {
            Self::Made(name, _) | Self::Moved(_, name, _) | Self::Removed(name) => directory(name),
        }
    }

    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Made(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Moved(from, to, file) => {
                // Skip the rename if the old name does not refer to this file, for example because
                // a power cut undid the file's creation.
                if names.get(from) == Some(file) {
                    names.remove(from);
                    names.insert(to.clone(), *file);
                }
            }
            Self::Removed(name) => {
                names.remove(name);
            }
        }
    }
}

impl DiskState {
    fn new(random: Random) -> Self {
        Self {
            random,
            start: 0,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            name_changes: Vec::new(),
            locked: BTreeSet::new(),
            next_file: 1,
            open_files_max: usize::MAX,
            has_hard_links: false,
            crash_point: None,
            reads_until_error: None,
            snapshot_fails: false,
            dead: false,
            has_partial_sector: false,
            taken: 0,
            slow_until: Time(0),
            pending_misdirection: None,
            misdirected: None,
            corrupt_headers: BTreeSet::new(),
            counters: DiskCounters::default(),
            unsynced_at_snapshot: Vec::new(),
        }
    }

    fn durable_copy(&self) -> Self {
        let named: BTreeSet<u64> = self.durable_names.values().copied().collect();
        let durable = self.files.iter().filter(|(number, _)| named.contains(number));
        Self {
            files: durable.map(|(number, file)| (*number, file.durable_copy())).collect(),
            names: self.durable_names.clone(),
            durable_names: self.durable_names.clone(),
            next_file: self.next_file,
            ..Self::new(self.random.clone())
        }
    }

    /// Turns the state of a simulated disk into a disk for one process.
    fn into_disk(self) -> Arc<dyn Disk> {
        let start = self.start;
        Arc::new(MountedDisk { state: Arc::new(Mutex::new(self)), start })
    }

    /// Simulates a power cut: keeps a random part of the unsynced directory changes and writes, and
    /// drops the page cache.
    fn apply_power_cut(&mut self) {
        // Either a prefix of the directory changes survives, or each change survives independently.
        let ordered = self.random.below(2) == 0;
        let mut prefix_survives = true;
        for change in std::mem::take(&mut self.name_changes) {
            let survives = self.random.below(3) > 0;
            prefix_survives &= survives;
            let is_kept = if ordered { prefix_survives } else { survives };
            if is_kept {
                // A rename takes effect only if the file's creation survived too.
                change.apply(&mut self.durable_names);
            }
        }
        // If the creation of a directory was lost, so are the files in it.
        let durable = &mut self.durable_names;
        for dir in ["wal", KEPT_DIR] {
            if !durable.contains_key(dir) {
                durable.retain(|name, _| directory(name) != dir);
            }
        }
        self.names.clone_from(durable);
        self.files.retain(|file, _| durable.values().any(|named| named == file));
        for (number, file) in &mut self.files {
            let is_segment =
                durable.iter().any(|(name, of)| of == number && name.starts_with("wal/"));
            let has_garbage = file.apply_power_cut(&mut self.random);
            self.has_partial_sector |= has_garbage && is_segment;
        }
    }

    /// Counts an operation toward the crash point. Returns an error if the crash point is reached,
    /// or if the process `start` has exited.
    fn count_operation(&mut self, start: u64) -> io::Result<()> {
        self.check_process_runs(start)?;
        let Some(crash_point) = &mut self.crash_point else { return Ok(()) };
        if crash_point.left > 0 {
            crash_point.left -= 1;
            return Ok(());
        }
        self.dead = crash_point.failure_mode == FailureMode::Stop;
        self.counters.errors += u64::from(!self.dead);
        self.crash_point = None;
        Err(io::Error::other("the simulated disk failed"))
    }

    /// Counts a read, and returns an error if an injected fault makes it fail.
    fn check_read_succeeds(&mut self, start: u64, file: u64) -> io::Result<()> {
        self.check_process_runs(start)?;
        self.counters.reads += 1;
        if self.snapshot_fails && self.file_name_of(file).is_some_and(|name| is_snapshot(name)) {
            self.snapshot_fails = false;
            self.counters.errors += 1;
            return Err(io::Error::other("the simulated disk cannot read a snapshot"));
        }
        let fails = self.reads_until_error == Some(0);
        self.counters.errors += u64::from(fails);
        self.reads_until_error = self.reads_until_error.and_then(|left| left.checked_sub(1));
        if fails { Err(io::Error::other("the simulated disk cannot be read")) } else { Ok(()) }
    }

    /// Returns an error if the process `start`, which opened the disk, has exited.
    fn check_process_runs(&self, start: u64) -> io::Result<()> {
        if self.dead || self.start != start {
            return Err(io::Error::other("the simulated process is gone"));
        }
        Ok(())
    }

    /// Creates, renames or removes a file; the change is not durable yet.
    fn apply_name_change(&mut self, change: NameChange) {
        if matches!(&change, NameChange::Moved(_, name, _) if is_snapshot(name)) {
            let unsynced = self.names.keys().filter(|name| !self.durable_names.contains_key(*name));
            self.unsynced_at_snapshot = unsynced.cloned().collect();
        }
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    /// Returns the number of free bytes on the simulated disk.
    fn free_bytes(&self) -> u64 {
        // Hard links share their space.
        let mut numbers = Vec::from_iter(self.names.values().copied());
        numbers.sort_unstable();
        numbers.dedup();
        let files = numbers.iter().filter_map(|file| self.files.get(file));
        let used: usize = files.map(|file| file.cache.length()).sum();
        CAPACITY_BYTES.saturating_sub(self.taken).saturating_sub(used as u64)
    }
}
