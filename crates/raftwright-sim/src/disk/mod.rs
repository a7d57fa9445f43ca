//! A simulated disk for the production log, with every fault that a disk has.
//!
//! - Contents: after a power cut, any of the sectors written since the last sync survive, in any
//!   file and any combination. One sector of each file may be garbage, and a file may have grown
//!   without the new data. A sync makes the data durable. After a *failed* sync the cache still
//!   shows the bytes, but they are not written again: a later sync succeeds without them, as on
//!   ext4, XFS and Btrfs (Rebello et al., "Can Applications Recover from fsync Failures?", ATC'20).
//! - Names: creating, renaming and removing a file is durable only after a sync of its directory.
//!   Until then a power cut may undo any of these changes.
//! - A *kill* loses nothing that was written: the cache belongs to the machine.
//! - A *crash point* lets a number of operations pass. The next one is done in part, and nothing
//!   after it, because the process or the machine stopped there. Or only that operation fails, and
//!   the disk continues.
//! - Space: other users fill the disk, and free it again.
//! - Time: the disk is slow for a while, or hangs.
//! - Damage, on the hosts in the [`DamagePlan`]: bits flip, pages return older versions of
//!   themselves, writes go to wrong places, files are missing or replaced ([`DamageKind`]).

mod damage;
mod damage_plan;
mod file;
mod mount;
mod pages;
pub mod recorder;
mod segment_damage;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use raftwright_core::{Random, Time};
use raftwright_log::Disk;

use crate::disk::recorder::DiskRecorder;
use crate::lock;
use file::File;
use mount::MountedDisk;
use pages::{FilePages, Page};

pub use damage::{DamageKind, DamageRecord, DamagedPart};
pub use damage_plan::DamagePlan;
pub use file::SECTOR_BYTES;
pub use pages::PAGE_BYTES;

/// Capacity of the disk in bytes.
const CAPACITY_BYTES: u64 = 1 << 30;

/// Limit to which a slow disk raises the duration of an operation, in milliseconds.
const SLOW_MAX: u64 = 500;

/// Ending of the names of the store's files.
pub(crate) const STATE_FILE: &str = ".data";

/// Numbers of some operations on a disk so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskCounters {
    pub(crate) reads: u64,
    pub(crate) created_files: u64,
    /// Writes for which the disk had no room.
    pub(crate) refused_writes: u64,
}

/// A simulated disk, whose contents survive processes and power cuts.
#[derive(Clone, Debug)]
pub struct SimulatedDisk(Arc<Mutex<DiskState>>, DiskRecorder);

/// Contents and pending faults of a simulated disk.
#[derive(Debug)]
struct DiskState {
    random: Random,
    start: u64,
    files: BTreeMap<u64, File>,
    /// Names as processes see them now. Directories are included, as file 0.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    locked: BTreeSet<u64>,
    next_file: u64,
    crash_point: Option<CrashPoint>,
    /// Number of reads that succeed before one fails.
    reads_until_error: Option<u64>,
    /// The next read of a snapshot's own file fails.
    snapshot_fails: bool,
    dead: bool,
    /// A crash may have left a sector of the log that is neither the old nor the new one.
    has_partial_sector: bool,
    /// Bytes that other users occupy on the disk.
    taken: u64,
    slow_until: Time,
    /// Random numbers for the next misdirected write; `None` if none is to come.
    astray: Option<Random>,
    /// Record of the last misdirected write, until it is taken.
    misdirected: Option<DamageRecord>,
    /// Segments whose header was damaged in its present use: it has two copies, not three.
    damaged_headers: BTreeSet<String>,
    counters: DiskCounters,
    /// Files whose names were not durable when a snapshot last got its name.
    unsynced_at_snapshot: Vec<String>,
}

/// Contents of some files of a simulated disk, as a power cut would leave them or as processes read
/// them. Directories have no pages.
#[derive(Debug, Default)]
pub struct FileContents(BTreeMap<String, Option<FilePages>>);

/// Creation, renaming or removal of a file, which is durable only after a sync of its directory.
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

/// A crash point: the number of disk operations that still succeed, and what happens at the next
/// one.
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

    pub(crate) fn counters(&self) -> DiskCounters {
        lock(&self.0).counters
    }

    /// Returns the files that a power cut could have lost while it kept the name of the last snapshot.
    pub(crate) fn unsynced_at_snapshot(&self) -> Vec<String> {
        lock(&self.0).unsynced_at_snapshot.clone()
    }

    /// Opens the simulated disk for a new process.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn Disk> {
        let mut state = lock(&self.0);
        state.start += 1;
        state.locked.clear();
        state.dead = false;
        self.1.watch(Arc::new(MountedDisk { state: Arc::clone(&self.0), start: state.start }))
    }

    /// Ends the process that uses the simulated disk. Its writes stay in the machine's cache.
    pub fn end_process(&self) {
        let mut state = lock(&self.0);
        state.start += 1;
        (state.crash_point, state.reads_until_error, state.snapshot_fails) = (None, None, false);
    }

    /// Cuts the power of the simulated disk. Any part of the unsynced data survives.
    pub fn cut_power(&self) {
        self.end_process();
        lock(&self.0).apply_power_cut();
    }

    /// Sets a crash point: after this number of disk operations the process stops, or one operation
    /// fails.
    pub fn set_crash_point(&self, operations: u64, failure_mode: FailureMode) {
        lock(&self.0).crash_point = Some(CrashPoint { left: operations, failure_mode });
    }

    /// Calls `work` with a crash point that stops the process after this number of disk operations. If that is not
    /// reached, the earlier one is in force again.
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

    /// Makes the next read of a snapshot's own file fail; files that snapshots share are not
    /// affected.
    pub fn fail_next_snapshot_read(&self) {
        lock(&self.0).snapshot_fails = true;
    }

    /// Cancels pending read errors of the simulated disk.
    pub fn clear_read_errors(&self) {
        let mut state = lock(&self.0);
        (state.reads_until_error, state.snapshot_fails) = (None, false);
    }

    /// Cancels the crash point of the simulated disk.
    pub fn clear_crash_point(&self) {
        lock(&self.0).crash_point = None;
    }

    /// Ends all faults of the simulated disk that can be repaired; damage to its data stays.
    pub fn end_temporary_faults(&self) {
        let mut state = lock(&self.0);
        (state.crash_point, state.reads_until_error, state.taken, state.astray) =
            (None, None, 0, None);
        (state.slow_until, state.snapshot_fails) = (Time(0), false);
    }

    /// Fills the simulated disk with other data, up to `left` free bytes.
    pub fn fill_with_other_data(&self, left: u64) {
        let mut state = lock(&self.0);
        state.taken = 0;
        state.taken = state.free_bytes().saturating_sub(left);
    }

    /// Removes the other data that filled the simulated disk, so that there is free space again.
    pub fn remove_other_data(&self) {
        lock(&self.0).taken = 0;
    }

    /// Slows down all operations of the simulated disk until the given time.
    pub fn slow_down(&self, until: Time) {
        lock(&self.0).slow_until = until;
    }

    /// Returns the duration of a disk operation in milliseconds. It usually takes `usual`, and
    /// longer while the disk is slow.
    #[must_use]
    pub fn operation_time(&self, now: Time, usual: u64) -> u64 {
        let state = lock(&self.0);
        // An operation that takes longer than the limit anyway is not slowed down.
        let slow = (20 * usual).min(SLOW_MAX).max(usual);
        if now < state.slow_until { slow } else { usual }
    }

    /// Returns the first page of the log segment that was taken into use last, which contains its
    /// header.
    #[must_use]
    pub fn newest_segment_header(&self) -> Option<[u8; PAGE_BYTES]> {
        let state = lock(&self.0);
        let segments = state.names.iter().filter(|(name, _)| name.ends_with(".seg"));
        let pages = segments.filter_map(|(_, file)| state.files.get(file)?.cache.page(0));
        pages.map(Page::to_full_page).max_by_key(|page| read_u64_at(page, ORDER_AT))
    }

    /// Returns `true` if the bytes certainly tell a torn write of the log from damage: all sectors are whole, and the
    /// newest segment had zeros before. The log's own tests tear writes in reused segments.
    #[must_use]
    pub fn can_tell_torn_writes(&self) -> bool {
        let is_reused = self.newest_segment_header().is_some_and(|header| header[92] == 1);
        !is_reused && !lock(&self.0).has_partial_sector
    }

    /// Returns `true` if a crash point has stopped the simulated disk.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        lock(&self.0).dead
    }

    /// Returns a separate disk with exactly the contents that would certainly survive a power cut
    /// now. Operations on it are not recorded.
    #[must_use]
    pub fn durable_copy(&self) -> Arc<dyn Disk> {
        lock(&self.0).durable_copy().into_disk()
    }

    /// Returns the contents of the `wanted` files that would certainly survive a power cut now, for
    /// comparison.
    #[must_use]
    pub fn durable_files(&self, wanted: impl Fn(&str) -> bool) -> FileContents {
        let state = lock(&self.0);
        let named = state.durable_names.iter().filter(|(name, _)| wanted(name));
        let pages = |file| state.files.get(file).map(|file| file.durable.clone());
        FileContents(named.map(|(name, file)| (name.clone(), pages(file))).collect())
    }

    /// Returns the contents of the `wanted` files as a process reads them, which may not show
    /// damage to the disk yet.
    #[must_use]
    pub fn cached_files(&self, wanted: impl Fn(&str) -> bool) -> FileContents {
        let state = lock(&self.0);
        let named = state.names.iter().filter(|(name, _)| wanted(name));
        let pages = |file| state.files.get(file).map(|file| file.cache.clone());
        FileContents(named.map(|(name, file)| (name.clone(), pages(file))).collect())
    }
}

impl FileContents {
    /// Returns `true` if both have the same files, with no change to them in between.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.has_same_files(other, |_| true)
    }

    /// Returns `true` if all files selected by `named` are the same in `other`, and nothing was
    /// written to them in between.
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

    /// Returns a simulated disk with these files, for one process.
    #[must_use]
    pub fn to_disk(&self) -> Arc<dyn Disk> {
        self.to_disk_state().into_disk()
    }

    /// Returns a simulated disk with these files, for several processes in turn.
    #[must_use]
    pub fn to_simulated_disk(&self) -> SimulatedDisk {
        SimulatedDisk(Arc::new(Mutex::new(self.to_disk_state())), DiskRecorder::default())
    }

    /// Creates the state of a simulated disk that contains these files.
    fn to_disk_state(&self) -> DiskState {
        let mut state = DiskState::new(Random::new(0));
        for (name, pages) in &self.0 {
            let file = pages.as_ref().map_or(0, |_| state.next_file);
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

/// Offset of the order number in a segment's header.
const ORDER_AT: usize = 64;

/// Reads the little-endian number at an offset in a page.
#[must_use]
pub fn read_u64_at(page: &[u8; PAGE_BYTES], offset: usize) -> u64 {
    let bytes = page.get(offset..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Returns `true` for a snapshot's own file: neither a temporary file nor a state file.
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
            Self::Made(name, file) => drop(names.insert(name.clone(), *file)),
            Self::Moved(from, to, file) => {
                // If the old name belongs to another file now, that file keeps it.
                if names.get(from) == Some(file) {
                    names.remove(from);
                    names.insert(to.clone(), *file);
                }
            }
            Self::Removed(name) => drop(names.remove(name)),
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
            crash_point: None,
            reads_until_error: None,
            snapshot_fails: false,
            dead: false,
            has_partial_sector: false,
            taken: 0,
            slow_until: Time(0),
            astray: None,
            misdirected: None,
            damaged_headers: BTreeSet::new(),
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

    /// Applies a power cut.
    fn apply_power_cut(&mut self) {
        // Either all changes up to some point survive, or each one survives by chance.
        let ordered = self.random.below(2) == 0;
        let mut going = true;
        for change in std::mem::take(&mut self.name_changes) {
            let survives = self.random.below(3) > 0;
            going &= survives;
            if if ordered { going } else { survives } {
                // A renamed file is durable only if its creation was.
                change.apply(&mut self.durable_names);
            }
        }
        let durable = &mut self.durable_names;
        if !durable.contains_key("wal") {
            durable.retain(|name, _| !name.starts_with("wal/"));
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

    /// Counts an operation of the simulated disk. Returns an error if the crash point is reached,
    /// or if the process has ended.
    fn count_operation(&mut self, start: u64) -> io::Result<()> {
        self.check_process_runs(start)?;
        let Some(crash_point) = &mut self.crash_point else { return Ok(()) };
        if crash_point.left > 0 {
            crash_point.left -= 1;
            return Ok(());
        }
        self.dead = crash_point.failure_mode == FailureMode::Stop;
        self.crash_point = None;
        Err(io::Error::other("the simulated disk failed"))
    }

    /// Returns an error if a read from the simulated disk is to fail now.
    fn check_read_succeeds(&mut self, start: u64, file: u64) -> io::Result<()> {
        self.check_process_runs(start)?;
        self.counters.reads += 1;
        if self.snapshot_fails && self.file_name_of(file).is_some_and(|name| is_snapshot(name)) {
            self.snapshot_fails = false;
            return Err(io::Error::other("the simulated disk cannot read a snapshot"));
        }
        let fails = self.reads_until_error == Some(0);
        self.reads_until_error = self.reads_until_error.and_then(|left| left.checked_sub(1));
        if fails { Err(io::Error::other("the simulated disk cannot be read")) } else { Ok(()) }
    }

    /// Returns an error if the process that opened the simulated disk has ended.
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
        let files = self.names.values().filter_map(|file| self.files.get(file));
        let used: usize = files.map(|file| file.cache.length()).sum();
        CAPACITY_BYTES.saturating_sub(self.taken).saturating_sub(used as u64)
    }
}
