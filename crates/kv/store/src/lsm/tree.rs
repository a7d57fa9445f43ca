//! [`LsmTree`] owns the newest set of files and runs the background work on them.
//!
//! Three threads share the tree: one applies commands, one flushes, and one runs the background
//! work, which is LSM compaction and value-log GC. At most one task of each kind is in progress,
//! and the two take turns in short steps.
//!
//! If the background thread falls behind, the applying thread runs steps too. This is the
//! *backpressure*: for each byte that it writes, it owes [`FileStatus::backpressure`] bytes of
//! background work.

use std::io;
use std::mem;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_replica::disk_budget::{DiskUsage, Space};
use raftwright_replica::{FileWork, StateFiles, is_full, lacks_descriptors};

use super::compaction::{Compaction, CompactionPlan};
use super::file_set::FileSizes;
use super::kept::KeptHistory;
use super::planner::{FLUSHED_RUNS, Goal, OVERLAP_MAX, Planner};
use super::sorted_run::SortedRun;
use super::value_log::ValueLogFile;
use super::value_log_gc::ValueLogGc;
use super::{FileSet, Storage};
use crate::Keys;

/// The tolerated percentage of garbage, for each [degree of shortage](Shared::shortage) of disk
/// space. At 33% and with uniformly distributed updates, the value-log GC rewrites less than one
/// byte for each byte that clients write.
const GARBAGE_PERCENT: [u64; 5] = [33, 20, 10, 5, 3];

/// Upper estimate for the size of a file's row in a checkpoint, without the bounds of its keys.
const LISTED_BYTES: u64 = 256;

/// Maximum number of [`LsmTree::drop_later`] calls whose memtables may be waiting to be freed.
const GARBAGE_MAX: usize = 2;

/// The files of the key-value store, and the state of their background work.
#[derive(derive_more::Debug)]
#[debug("LsmTree")]
pub(crate) struct LsmTree {
    pub(crate) storage: Arc<Storage>,
    pub(crate) kept: KeptHistory,
    /// Locked only to read or replace its fields, never during I/O.
    shared: Mutex<Shared>,
    /// Locked for the whole duration of a background step.
    tasks: Mutex<Tasks>,
}

#[derive(Default)]
struct Shared {
    dir: Option<StateFiles>,
    newest: Arc<FileSet>,
    status: FileStatus,
    /// How close the free disk space is to the reserve. It is a position in [`GARBAGE_PERCENT`],
    /// and 0 if there is plenty of space.
    shortage: usize,
    /// Size of the records that were flushed since the value log last met its goal.
    overdue_bytes: u64,
    /// Whether an LSM compaction has run out of disk space. The GC then goes first, because it needs
    /// little or no space, until it fails too or has nothing left to do.
    has_compaction_failed: bool,
    /// Whether the running defragmentation also removes the garbage that is usually tolerated.
    is_thorough: bool,
    /// Whether a checkpoint that deletes replaced files has yet to finish its flush.
    awaits_flush: bool,
    is_compaction_due: bool,
    is_gc_due: bool,
    is_task_running: bool,
    /// Memory for the background thread to free. Freeing it would stall the thread that applies
    /// commands.
    garbage: Vec<Box<dyn Send>>,
}

/// Totals for the newest file set. They are precomputed because they are read after every batch of
/// applied commands.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileStatus {
    pub(crate) value_log_files: u64,
    pub(crate) index_files: u64,
    pub(crate) index_entries: u64,
    /// Size of the value-log files on disk.
    pub(crate) value_log_bytes: u64,
    /// Size of the index files on disk.
    pub(crate) index_bytes: u64,
    /// Total size of the records in the value-log files, live or dead.
    pub(crate) record_bytes: u64,
    /// Total size of the dead records in the value-log files.
    pub(crate) dead_bytes: u64,
    /// Size of the index files and the dead records that background work has yet to process.
    pub(crate) debt_bytes: u64,
    /// Bytes of background work that the applying thread owes for each byte that it writes.
    pub(crate) backpressure: u64,
    /// Disk space for the tombstones of all keys.
    pub(crate) deletion_bytes: u64,
    /// Disk space for the output of one task of each kind, for the files that they replace, and for
    /// the checkpoint that deletes those.
    pub(crate) work_bytes: u64,
    /// Size of the files that were replaced since the last checkpoint. They are not deleted until
    /// the next checkpoint.
    replaced_bytes: u64,
    /// Whether the replaced files justify a checkpoint, which would delete them.
    pub(crate) has_space_to_free: bool,
    /// If a defragmentation is running, the revision up to which it removes garbage.
    pub(crate) defragments_through: Option<u64>,
    /// The revision up to which the last [purge](LsmTree::purge) drops obsolete index entries.
    pub(crate) purges_through: u64,
    /// Whether a defragmentation has ended, but the files that it replaced still exist.
    pub(crate) has_defragmented: bool,
    /// Whether background work is due or in progress.
    pub(crate) has_work: bool,
    /// The goal for the value log, apart from a defragmentation.
    goal: Option<Goal>,
}

/// Background work in progress.
#[derive(Default)]
struct Tasks {
    compaction: Option<Compaction>,
    gc: Option<ValueLogGc>,
    is_turn_of_gc: bool,
}

/// Locks a mutex, ignoring poisoning.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LsmTree {
    pub(crate) fn new(storage: &Arc<Storage>, set: FileSet) -> Arc<Self> {
        let mut shared = Shared { newest: Arc::new(set), ..Shared::default() };
        shared.refresh(storage);
        let (shared, tasks) = (Mutex::new(shared), Mutex::default());
        Arc::new(Self {
            storage: Arc::clone(storage),
            kept: KeptHistory::new(storage),
            shared,
            tasks,
        })
    }

    /// Returns the directory for new files, or `None` if none was set, as when an offline tool has
    /// only opened the store.
    pub(crate) fn dir(&self) -> Option<StateFiles> {
        locked(&self.shared).dir.clone()
    }

    pub(crate) fn set_dir(&self, dir: StateFiles) {
        locked(&self.shared).dir = Some(dir);
    }

    pub(crate) fn newest(&self) -> Arc<FileSet> {
        Arc::clone(&locked(&self.shared).newest)
    }

    pub(crate) fn status(&self) -> FileStatus {
        locked(&self.shared).status
    }

    /// Reports the free disk space and the size of the files to the [`Storage`], which derives its
    /// limits from them. The background work gets more aggressive as the free space approaches
    /// `reserved_bytes`.
    pub(crate) fn measure_disk(&self, reserved_bytes: u64) {
        let shared = &mut *locked(&self.shared);
        let free = shared.dir.as_ref().map_or(Space::Unknown, StateFiles::free_space);
        let FileStatus { value_log_bytes, index_bytes, replaced_bytes, .. } = shared.status;
        let file_bytes = value_log_bytes + index_bytes + replaced_bytes;
        self.storage.set_disk_usage(DiskUsage { free, file_bytes, ..DiskUsage::default() });

        // The shortage grows by one degree for each 1/32 of the space.
        let degrees = GARBAGE_PERCENT.len() - 1;
        let shortage = free.known().map_or(0, |free| {
            let degree_bytes = free.saturating_add(file_bytes) / 32 + 1;
            degrees.saturating_sub((free.saturating_sub(reserved_bytes) / degree_bytes) as usize)
        });
        if mem::replace(&mut shared.shortage, shortage) != shortage {
            shared.refresh(&self.storage);
        }
    }

    /// Records that a checkpoint is being taken. It will list the current files or newer ones, so
    /// the files replaced so far are deleted soon after its flush.
    pub(crate) fn release_replaced_files(&self) {
        let shared = &mut *locked(&self.shared);
        shared.awaits_flush |= mem::take(&mut shared.status.replaced_bytes) > 0;
        shared.status.has_defragmented = false;
        shared.refresh(&self.storage);
    }

    /// Starts to remove what is dead at the revision `through`: all of it if `is_thorough`, and
    /// otherwise what exceeds the usual goal. The work waits for a flush that raises the GC
    /// watermark that far.
    pub(crate) fn defragment(&self, through: u64, is_thorough: bool) {
        let shared = &mut *locked(&self.shared);
        // Otherwise, regular compactions could keep extending a thorough run forever.
        if shared.is_thorough && !is_thorough {
            return;
        }
        shared.is_thorough = is_thorough;
        shared.status.defragments_through = Some(through);
        shared.refresh(&self.storage);
    }

    /// Returns `true` while a defragmentation erases all dead records.
    pub(super) fn is_erasing(&self) -> bool {
        locked(&self.shared).is_thorough
    }

    /// Starts to drop all index entries that are obsolete at the revision `through`. The value log
    /// keeps its usual goal. The work waits for a flush that raises the GC watermark that far.
    pub(crate) fn purge(&self, through: u64) {
        let shared = &mut *locked(&self.shared);
        shared.status.purges_through = through;
        shared.refresh(&self.storage);
    }

    /// Drops `garbage` in the next step of background work. If the background work is falling
    /// behind, drops it immediately.
    pub(crate) fn drop_later(&self, garbage: impl Send + 'static) {
        let mut shared = locked(&self.shared);
        if shared.garbage.len() >= GARBAGE_MAX {
            drop(shared);
            drop(garbage);
            return;
        }
        shared.garbage.push(Box::new(garbage));
        shared.status.has_work = true;
    }

    /// Applies `change` to a copy of the newest file set, makes the copy the newest set, and
    /// returns it.
    ///
    /// `replaced_bytes` is the total size of the files that `change` removes from the set.
    pub(super) fn publish(
        &self,
        replaced_bytes: u64,
        change: impl FnOnce(&mut FileSet),
    ) -> Arc<FileSet> {
        let mut shared = locked(&self.shared);
        let mut set = FileSet::clone(&shared.newest);
        change(&mut set);
        shared.overdue_bytes += set.record_bytes().saturating_sub(shared.status.record_bytes);
        shared.status.replaced_bytes += replaced_bytes;
        let set = Arc::new(set);
        let old = mem::replace(&mut shared.newest, Arc::clone(&set));
        shared.refresh(&self.storage);
        // Dropping the old set may close or delete files, which is slow, so release the lock first.
        drop(shared);
        drop(old);
        set
    }

    /// Records that a flush has written its files, and is about to publish them.
    pub(super) fn note_flush(&self) {
        locked(&self.shared).awaits_flush = false;
    }

    /// Abandons the tasks in progress, which deletes their unfinished files.
    pub(super) fn abandon_tasks(&self) {
        *locked(&self.tasks) = Tasks::default();
    }

    /// Runs a step for the applying thread. Returns `false` if more steps would be useless for now.
    pub(crate) fn help(&self) -> io::Result<bool> {
        let Some(dir) = self.dir().filter(|_| self.status().has_work) else { return Ok(false) };
        self.storage.counters.count_helped_step();
        match self.step() {
            Ok(()) => Ok(true),
            // The command is not affected. The background thread retries the task, and reports it.
            Err(error)
                if is_full(&error) || lacks_descriptors(&error) || dir.corruption().is_some() =>
            {
                locked(&self.shared).status.backpressure = 0;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn set_compaction_failed(&self, has_failed: bool) {
        let shared = &mut *locked(&self.shared);
        shared.has_compaction_failed = has_failed;
        shared.refresh(&self.storage);
    }

    /// Starts any task that is due, and performs one step of a task. A task that fails is dropped,
    /// which deletes its unfinished files.
    fn advance(&self, tasks: &mut Tasks, dir: &StateFiles) -> io::Result<()> {
        let shared = locked(&self.shared);
        let (set, goals) = (Arc::clone(&shared.newest), shared.goals());
        let starts_compaction = shared.is_compaction_due && tasks.compaction.is_none();
        let starts_gc = shared.is_gc_due && tasks.gc.is_none();
        let planner = shared.planner(&set, &self.storage);
        let purge = shared.purge();
        drop(shared);

        if starts_compaction && let Some(plan) = next_compaction(&planner, &goals, purge) {
            tasks.compaction = Some(Compaction::begin(plan, &set, self, dir)?);
        }
        if starts_gc && let Some(positions) = next_gc(&planner, &goals) {
            tasks.gc = Some(ValueLogGc::begin(positions, &set, self, dir));
        }

        let bytes = self.storage.options.step_bytes();
        tasks.is_turn_of_gc = !tasks.is_turn_of_gc || tasks.compaction.is_none();
        if let Some(gc) = tasks.gc.take_if(|_| tasks.is_turn_of_gc) {
            let result = gc.advance(bytes, self, dir);
            tasks.gc = result.inspect_err(|_| self.set_compaction_failed(false))?;
        } else if let Some(mut compaction) = tasks.compaction.take() {
            let result = match compaction.advance(bytes) {
                Ok(false) => {
                    tasks.compaction = Some(compaction);
                    Ok(())
                }
                Ok(true) => compaction.finish(self),
                Err(error) => Err(error),
            };
            if result.as_ref().is_err_and(is_full) {
                self.set_compaction_failed(true);
            }
            result?;
        }
        Ok(())
    }
}

fn next_compaction(
    planner: &Planner<'_>,
    goals: &[Goal],
    purge: Option<Goal>,
) -> Option<CompactionPlan> {
    let of_garbage =
        || goals.iter().chain(&purge).find_map(|goal| planner.compaction_of_garbage(*goal));
    planner.compaction_by_size().or_else(of_garbage)
}

fn next_gc(planner: &Planner<'_>, goals: &[Goal]) -> Option<Range<usize>> {
    goals.iter().find_map(|goal| planner.value_log_gc(*goal)).or_else(|| planner.small_log_files())
}

impl Shared {
    /// Returns the usual goal, followed by that of a defragmentation that is ready to run.
    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::from_iter(self.status.goal);
        if let (Some(through), Some(usual)) = (self.status.defragments_through, self.status.goal)
            && through <= self.newest.point.gc_watermark
        {
            let thorough = Goal::no_garbage(through);
            goals.push(if self.is_thorough { thorough } else { Goal { through, ..usual } });
        }
        goals
    }

    /// Returns the goal of the last purge, if that is ready to run. It applies only to the index.
    fn purge(&self) -> Option<Goal> {
        let through = self.status.purges_through;
        (1..=self.newest.point.gc_watermark).contains(&through).then(|| Goal::no_garbage(through))
    }

    fn planner<'a>(&self, set: &'a FileSet, storage: &Storage) -> Planner<'a> {
        let is_overdue = self.gc_debt(storage) > 0;
        let waits_for_counters = !self.has_compaction_failed && !is_overdue;
        Planner { set, sizes: set.file_sizes(storage), waits_for_counters }
    }

    /// Returns how far the value-log GC is behind, in degrees of backpressure.
    fn gc_debt(&self, storage: &Storage) -> u64 {
        let live_bytes = self.status.record_bytes.saturating_sub(self.status.dead_bytes);
        self.overdue_bytes / storage.fitted_options().memtable_bytes.max(live_bytes / 16).max(1)
    }

    /// Recomputes the status, and which tasks are due.
    fn refresh(&mut self, storage: &Storage) {
        let set = Arc::clone(&self.newest);
        let memtable_bytes = storage.fitted_options().memtable_bytes;
        let garbage_percent = GARBAGE_PERCENT[self.shortage];
        let goal = Goal { garbage_percent, garbage_bytes: memtable_bytes / 8, through: u64::MAX };
        self.status.goal = Some(goal);
        self.measure_files(&set, set.file_sizes(storage), memtable_bytes);
        let excess_bytes = goal.excess_bytes(self.status.dead_bytes, self.status.record_bytes);
        // History compaction makes many records dead at once. The GC is behind only if much has
        // been written since.
        self.overdue_bytes = self.overdue_bytes.min(excess_bytes);
        let planner = self.planner(&set, storage);

        if let [_, defragmentation] = self.goals()[..]
            && planner.compaction_of_garbage(defragmentation).is_none()
            && planner.value_log_gc(defragmentation).is_none()
        {
            self.status.defragments_through = None;
            self.status.has_defragmented |=
                mem::take(&mut self.is_thorough) && self.status.replaced_bytes > 0;
        }

        // On a nearly full disk, more tasks could use up the space that the next checkpoint needs
        // before it can delete the replaced files.
        let has_much_to_delete = self.awaits_flush || self.status.replaced_bytes >= memtable_bytes;
        let waits = self.shortage > 0 && has_much_to_delete;
        let goals = self.goals();
        let has_gc = next_gc(&planner, &goals).is_some();
        self.has_compaction_failed &= has_gc;
        self.is_gc_due = !waits && has_gc;
        self.is_compaction_due = !waits
            && !self.has_compaction_failed
            && next_compaction(&planner, &goals, self.purge()).is_some();

        let debts = [
            set.index.flushed.len().saturating_sub(2 * FLUSHED_RUNS) as u64,
            self.gc_debt(storage),
            self.shortage.saturating_sub(1) as u64,
        ];
        let status = &mut self.status;
        // Squaring makes the first degrees gentle, and still lets the work catch up with any load.
        let is_due = self.is_compaction_due || self.is_gc_due;
        status.backpressure =
            if is_due { debts.into_iter().fold(0, u64::max).min(32).pow(2) } else { 0 };
        status.debt_bytes = planner.compaction_debt() + excess_bytes;

        // Every checkpoint lists all files, which is expensive for a large store. While background
        // work is still replacing files, such a store waits until more space can be freed.
        let enough = if is_due && self.shortage == 0 { status.value_log_bytes / 64 } else { 0 };
        status.has_space_to_free = status.replaced_bytes > enough.max(memtable_bytes / 8);
        self.update_has_work();
    }

    fn measure_files(&mut self, set: &FileSet, sizes: FileSizes, memtable_bytes: u64) {
        let status = &mut self.status;
        status.value_log_files = set.log_files.len() as u64;
        status.value_log_bytes = set.log_files.iter().map(ValueLogFile::bytes).sum();
        status.record_bytes = set.record_bytes();
        status.dead_bytes = set.dead_bytes();
        status.index_files = set.index.files().count() as u64;
        status.index_entries = set.index.entries();
        status.index_bytes = set.index.bytes();
        status.deletion_bytes = set.index.deletion_bytes(&Keys::ALL);

        let flushed_bytes: u64 = set.index.flushed.iter().map(SortedRun::bytes).sum();
        let largest_bytes = set.index.files().map(|file| file.bytes()).fold(0, u64::max);
        let compaction_bytes =
            flushed_bytes.max((OVERLAP_MAX as u64 + 1) * sizes.index + largest_bytes);
        let gc_bytes =
            set.log_files.iter().map(ValueLogFile::bytes).fold(sizes.value_log, u64::max);
        let bounds_bytes: usize = set.index.files().map(|it| it.first.len() + it.last.len()).sum();
        let list_bytes =
            bounds_bytes as u64 + LISTED_BYTES * (status.index_files + status.value_log_files);
        status.work_bytes = list_bytes
            + compaction_bytes.min(status.index_bytes)
            + (gc_bytes + memtable_bytes).min(status.value_log_bytes);
    }

    fn update_has_work(&mut self) {
        let is_due = self.is_compaction_due || self.is_gc_due;
        self.status.has_work = is_due || self.is_task_running || !self.garbage.is_empty();
    }
}

impl FileWork for LsmTree {
    fn step(&self) -> io::Result<()> {
        let garbage = mem::take(&mut locked(&self.shared).garbage);
        drop(garbage);

        let mut tasks = locked(&self.tasks);
        let result = match self.dir() {
            Some(dir) => {
                if self.kept.is_due() {
                    self.kept.maintain(&dir, None);
                }
                self.advance(&mut tasks, &dir)
            }
            None => Ok(()),
        };

        let mut shared = locked(&self.shared);
        shared.is_task_running = tasks.compaction.is_some() || tasks.gc.is_some();
        shared.update_has_work();
        result
    }
}

impl FileStatus {
    /// Returns the disk space that background work and checkpoints will free once a flush has
    /// reported that only `needed_bytes` are live.
    pub(crate) fn reclaimable_bytes(&self, needed_bytes: u64) -> u64 {
        let dead_bytes = self.record_bytes.saturating_sub(needed_bytes);
        let excess = self.goal.map_or(0, |goal| goal.excess_bytes(dead_bytes, self.record_bytes));
        excess + if self.has_space_to_free { self.replaced_bytes } else { 0 }
    }

    /// Returns `true` if no value-log GC is under way, but one would be due if a flush reported
    /// that only `needed_bytes` are live.
    pub(crate) fn would_need_gc(&self, needed_bytes: u64) -> bool {
        let exceeds = |dead_bytes| {
            self.goal.is_some_and(|goal| goal.excess_bytes(dead_bytes, self.record_bytes) > 0)
        };
        let is_busy = self.has_work && exceeds(self.dead_bytes);
        !is_busy && exceeds(self.record_bytes.saturating_sub(needed_bytes))
    }
}
