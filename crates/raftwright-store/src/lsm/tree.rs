//! [`LsmTree`] owns the newest set of files and schedules the background work on them.
//!
//! Three threads share the tree: one applies commands, one flushes, and one runs the background
//! work, which is LSM compaction and value-log GC. The background work is split into short steps.
//! Each step advances an LSM compaction if one is due, and otherwise the value-log GC.

use std::io;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_server::disk_budget::{DiskUsage, Space, reserve_for_deletion};
use raftwright_server::{FileWork, StateFiles};

use super::compaction::{Compaction, due_for_compaction};
use super::sorted_run::SortedRun;
use super::value_log_gc::{Progress, ValueLogGc, is_wasteful};
use super::{FileSet, FlushPoint, IndexKind, Storage};

/// A step of background work visits one index entry for every this many bytes of the configured
/// memtable size. A step then takes a few dozen milliseconds.
const BYTES_PER_STEP_ENTRY: u64 = 256;

/// Maximum number of [`LsmTree::drop_later`] calls whose memtables may be waiting to be freed.
const GARBAGE_MAX: usize = 2;

/// The files of the key-value store, and the state of their background work.
#[derive(derive_more::Debug)]
#[debug("LsmTree")]
pub(crate) struct LsmTree {
    pub(crate) storage: Arc<Storage>,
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
    /// The flush point at which the last value-log GC started, if that GC changed nothing. Running
    /// another GC at the same point would be just as useless.
    last_futile_gc: Option<FlushPoint>,
    /// Memory for the background thread to free. Freeing it would stall the thread that applies
    /// commands.
    garbage: Vec<Box<dyn Send>>,
}

/// Totals for the newest file set. They are precomputed because they are read after every batch of
/// applied commands.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileStatus {
    /// Total size of the records in the value-log files, live or dead.
    record_bytes: u64,
    /// Size of the value-log files on disk.
    value_log_bytes: u64,
    /// Size of the sorted runs on disk.
    run_bytes: u64,
    /// Size of the files that were replaced since the last checkpoint. They are not deleted until
    /// the next checkpoint.
    replaced_bytes: u64,
    /// Whether background work is due or in progress.
    pub(crate) has_work: bool,
}

/// Background work in progress.
#[derive(Default)]
struct Tasks {
    /// The LSM compactions in progress, as a stack. Only the last one advances: it merges newer and
    /// smaller runs than the earlier ones, and must not have to wait for them.
    compactions: Vec<Compaction>,
    gc: Option<ValueLogGc>,
}

/// Locks a mutex, ignoring poisoning.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LsmTree {
    pub(crate) fn new(storage: &Arc<Storage>, set: FileSet) -> Arc<Self> {
        let tree = Self {
            storage: Arc::clone(storage),
            shared: Mutex::default(),
            tasks: Mutex::default(),
        };
        tree.publish(0, |empty| *empty = set);
        Arc::new(tree)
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
    /// limits from them.
    pub(crate) fn measure_disk(&self) {
        let Shared { dir, status, .. } = &*locked(&self.shared);
        self.storage.set_disk_usage(DiskUsage {
            free: dir.as_ref().map_or(Space::Unknown, StateFiles::free_space),
            file_bytes: status.value_log_bytes + status.run_bytes + status.replaced_bytes,
            ..DiskUsage::default()
        });
    }

    /// Records that a checkpoint is being taken. It will list the current files or newer ones,
    /// which releases the files replaced so far.
    pub(crate) fn note_checkpoint(&self) {
        locked(&self.shared).status.replaced_bytes = 0;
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
        let runs = IndexKind::ALL.iter().flat_map(|index| set.runs(*index));
        shared.status = FileStatus {
            record_bytes: set.record_bytes(),
            value_log_bytes: set.log_files.iter().map(|log_file| log_file.table.file.bytes()).sum(),
            run_bytes: runs.map(|run| run.0.file.bytes()).sum(),
            replaced_bytes: shared.status.replaced_bytes + replaced_bytes,
            has_work: shared.status.has_work || self.is_work_due(&set, shared.last_futile_gc),
        };
        let set = Arc::new(set);
        let old = mem::replace(&mut shared.newest, Arc::clone(&set));
        // Dropping the old set may close or delete files, which is slow, so release the lock first.
        drop(shared);
        drop(old);
        set
    }

    fn is_work_due(&self, set: &FileSet, last_futile_gc: Option<FlushPoint>) -> bool {
        IndexKind::ALL.iter().any(|index| due_for_compaction(set.runs(*index)).is_some())
            || self.is_gc_due(set, last_futile_gc)
    }

    fn is_gc_due(&self, set: &FileSet, last_futile_gc: Option<FlushPoint>) -> bool {
        last_futile_gc != Some(set.point) && set.is_due_for_gc(&self.storage.fitted_options())
    }

    /// Starts any background work that is due, and performs one step of the most urgent task.
    fn advance(&self, tasks: &mut Tasks, dir: &StateFiles) -> io::Result<()> {
        let set = self.newest();
        let gc_watermark = set.point.gc_watermark;
        let entries = (self.storage.options.memtable_bytes / BYTES_PER_STEP_ENTRY).max(1) as usize;

        // LSM compaction takes priority over value-log GC.
        for index in IndexKind::ALL {
            if let Some(runs) = due_for_compaction(tasks.unclaimed(index, set.runs(index))) {
                tasks.compactions.push(Compaction::begin(self, dir, index, runs, gc_watermark)?);
            }
        }
        if let Some(mut compaction) = tasks.compactions.pop() {
            let is_done = compaction.advance(entries)?;
            if is_done {
                return compaction.finish(self);
            }
            tasks.compactions.push(compaction);
            return Ok(());
        }

        let last_futile_gc = locked(&self.shared).last_futile_gc;
        if tasks.gc.is_none() && self.is_gc_due(&set, last_futile_gc) {
            tasks.gc = Some(ValueLogGc::begin(Arc::clone(&set))?);
        }
        let Some(gc) = &mut tasks.gc else { return Ok(()) };
        match gc.advance(self, dir, entries)? {
            Progress::Continues => {}
            Progress::IndexIsWasteful if set.runs(IndexKind::Keys).is_empty() => {}
            // Most index entries are dead, so merge all runs regardless of their sizes.
            Progress::IndexIsWasteful => {
                tasks.compactions.push(Compaction::begin(
                    self,
                    dir,
                    IndexKind::Keys,
                    set.runs(IndexKind::Keys),
                    gc_watermark,
                )?);
            }
            Progress::Done => {
                locked(&self.shared).last_futile_gc = gc.point_if_futile();
                tasks.gc = None;
            }
        }
        Ok(())
    }
}

impl Tasks {
    /// Returns the sorted runs that are newer than every run that an LSM compaction is already
    /// merging.
    fn unclaimed<'a>(&self, index: IndexKind, runs: &'a [SortedRun]) -> &'a [SortedRun] {
        let compaction = self.compactions.iter().rfind(|compaction| compaction.index == index);
        let Some(newest_claimed) = compaction.and_then(|it| it.runs.last()) else { return runs };
        match runs.iter().position(|run| Arc::ptr_eq(&run.0, &newest_claimed.0)) {
            Some(at) => &runs[at + 1..],
            None => runs,
        }
    }
}

impl FileWork for LsmTree {
    fn step(&self) -> io::Result<()> {
        let mut tasks = locked(&self.tasks);
        let garbage = mem::take(&mut locked(&self.shared).garbage);
        drop(garbage);

        let result = match self.dir() {
            Some(dir) => self.advance(&mut tasks, &dir),
            None => Ok(()),
        };
        if result.is_err() {
            // Abandon all tasks. This deletes their unfinished files, which helps if the disk is
            // full.
            *tasks = Tasks::default();
        }

        let is_busy = !tasks.compactions.is_empty() || tasks.gc.is_some();
        let mut shared = locked(&self.shared);
        let is_due = is_busy || self.is_work_due(&shared.newest, shared.last_futile_gc);
        shared.status.has_work = is_due || !shared.garbage.is_empty();
        result
    }
}

impl FileStatus {
    /// Returns `true` if the replaced files take enough space to justify a checkpoint, which would
    /// delete them.
    pub(crate) fn has_space_to_free(&self, storage: &Storage) -> bool {
        // Every checkpoint lists all files, which is expensive for a large store. While background
        // work is still replacing files, such a store waits until more space can be freed.
        let enough = if self.has_work { self.value_log_bytes / 64 } else { 0 };
        self.replaced_bytes >= enough.max(storage.fitted_options().memtable_bytes)
    }

    /// Returns `true` if no background work is pending now, but value-log GC would become due if a
    /// flush reported that only `needed_bytes` are live.
    pub(crate) fn would_need_gc(&self, needed_bytes: u64, storage: &Storage) -> bool {
        !self.has_work && is_wasteful(self.record_bytes, needed_bytes, &storage.fitted_options())
    }

    /// Returns the disk space that must stay free to delete all keys and reclaim their space. It
    /// covers the deletions, an LSM compaction of all sorted runs, and one rewritten value-log
    /// file.
    pub(crate) fn reserved_bytes(&self, storage: &Storage) -> u64 {
        let gc_bytes = self.value_log_bytes.min(storage.fitted_options().value_log_file_bytes());
        reserve_for_deletion(self.run_bytes, gc_bytes)
    }
}
