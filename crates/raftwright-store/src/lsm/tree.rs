//! The newest files of the LSM tree. Three threads share them: one applies commands, one flushes, and one runs LSM
//! compaction and value-log GC.

use std::io;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_server::disk_budget::{DiskUsage, Space, reserve_for_deletion};
use raftwright_server::{FileWork, StateFiles};

use super::compaction::{Compaction, due_for_compaction};
use super::sorted_run::SortedRun;
use super::value_log_gc::{Progress, ValueLogGc, is_wasteful};
use super::{FileSet, FlushPoint, IndexKind, Storage};

/// Bytes of a memtable for each entry of the index that a step of background work visits. A step then takes some
/// dozen milliseconds.
const BYTES_PER_STEP_ENTRY: u64 = 256;

/// Number of memtables that may wait to be freed.
const GARBAGE_MAX: usize = 2;

/// The files of a map.
#[derive(derive_more::Debug)]
#[debug("LsmTree")]
pub(crate) struct LsmTree {
    pub(crate) storage: Arc<Storage>,
    /// Locked only to read or replace its fields, never during I/O.
    shared: Mutex<Shared>,
    /// Locked for a whole step.
    tasks: Mutex<Tasks>,
}

#[derive(Default)]
struct Shared {
    dir: Option<StateFiles>,
    newest: Arc<FileSet>,
    status: FileStatus,
    /// A value-log GC that began at this point has changed nothing, so another one would not either.
    last_futile_gc: Option<FlushPoint>,
    /// Memory to free. That takes too long for the thread that applies commands.
    garbage: Vec<Box<dyn Send>>,
}

/// Sums over the newest files, which apply reads after each batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileStatus {
    /// Bytes of the records in the value-log files, needed or not.
    record_bytes: u64,
    /// Bytes on the disk.
    value_log_bytes: u64,
    run_bytes: u64,
    /// Bytes of the files that were replaced since the last checkpoint. Only the next one removes them.
    replaced_bytes: u64,
    pub(crate) has_work: bool,
}

/// Background work in progress.
#[derive(Default)]
struct Tasks {
    /// The last one runs. It has newer and smaller runs than those before it, and must not wait for them.
    compactions: Vec<Compaction>,
    gc: Option<ValueLogGc>,
}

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

    /// Returns the directory for new files. A store that a tool has only opened has none.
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

    /// Tells the storage how much disk space the files have or can get.
    pub(crate) fn measure_disk(&self) {
        let Shared { dir, status, .. } = &*locked(&self.shared);
        self.storage.set_disk_usage(DiskUsage {
            free: dir.as_ref().map_or(Space::Unknown, StateFiles::free_space),
            file_bytes: status.value_log_bytes + status.run_bytes + status.replaced_bytes,
            ..DiskUsage::default()
        });
    }

    /// Records that a checkpoint will list files that are at least as new as the present ones.
    pub(crate) fn note_checkpoint(&self) {
        locked(&self.shared).status.replaced_bytes = 0;
    }

    /// Frees memory in the next step of the background work. If those steps do not keep up, it does so at once.
    pub(crate) fn drop_later(&self, garbage: impl Send + 'static) {
        let mut shared = locked(&self.shared);
        if shared.garbage.len() >= GARBAGE_MAX {
            drop(shared);
            return drop(garbage);
        }
        shared.garbage.push(Box::new(garbage));
        shared.status.has_work = true;
    }

    /// Changes the list of the files, and returns the new one. The files that leave it have `replaced_bytes`.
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
        // Closing or removing a file takes time, so the lock is released first.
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

    fn advance(&self, tasks: &mut Tasks, dir: &StateFiles) -> io::Result<()> {
        let set = self.newest();
        let gc_watermark = set.point.gc_watermark;
        let entries = (self.storage.options.memtable_bytes / BYTES_PER_STEP_ENTRY).max(1) as usize;
        for index in IndexKind::ALL {
            if let Some(runs) = due_for_compaction(tasks.unclaimed(index, set.runs(index))) {
                tasks.compactions.push(Compaction::begin(self, dir, index, runs, gc_watermark)?);
            }
        }
        if let Some(mut compaction) = tasks.compactions.pop() {
            return match compaction.advance(entries)? {
                true => compaction.finish(self),
                false => {
                    tasks.compactions.push(compaction);
                    Ok(())
                }
            };
        }

        let last_futile_gc = locked(&self.shared).last_futile_gc;
        if tasks.gc.is_none() && self.is_gc_due(&set, last_futile_gc) {
            tasks.gc = Some(ValueLogGc::begin(Arc::clone(&set))?);
        }
        let Some(gc) = &mut tasks.gc else { return Ok(()) };
        match gc.advance(self, dir, entries)? {
            Progress::Continues => {}
            Progress::IndexIsWasteful if set.runs(IndexKind::Keys).is_empty() => {}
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
    /// Returns the sorted runs that are newer than all those in an LSM compaction.
    fn unclaimed<'a>(&self, index: IndexKind, runs: &'a [SortedRun]) -> &'a [SortedRun] {
        let newest = self
            .compactions
            .iter()
            .rfind(|compaction| compaction.index == index)
            .and_then(|it| it.runs.last());
        let claimed =
            newest.and_then(|newest| runs.iter().position(|run| Arc::ptr_eq(&run.0, &newest.0)));
        &runs[claimed.map_or(0, |at| at + 1)..]
    }
}

impl FileWork for LsmTree {
    fn step(&self) -> io::Result<()> {
        let mut tasks = locked(&self.tasks);
        let garbage = mem::take(&mut locked(&self.shared).garbage);
        drop(garbage);
        let result = self.dir().map_or(Ok(()), |dir| self.advance(&mut tasks, &dir));
        if result.is_err() {
            // This removes their unfinished files, whose space may be what is lacking.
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
    /// Returns `true` if a checkpoint would give back enough space of replaced files.
    pub(crate) fn has_space_to_free(&self, storage: &Storage) -> bool {
        // While the work goes on, a large store waits for more: each checkpoint lists all of its files.
        let enough = if self.has_work { self.value_log_bytes / 64 } else { 0 };
        self.replaced_bytes >= enough.max(storage.fitted_options().memtable_bytes)
    }

    /// Returns `true` if the value-log files would need GC, if a flush told them that only this many bytes are needed.
    pub(crate) fn would_need_gc(&self, needed_bytes: u64, storage: &Storage) -> bool {
        !self.has_work && is_wasteful(self.record_bytes, needed_bytes, &storage.fitted_options())
    }

    /// Returns the disk space for one rewritten value-log file, for the deletions of all keys, and for an LSM compaction
    /// of all sorted runs.
    pub(crate) fn reserved_bytes(&self, storage: &Storage) -> u64 {
        let gc_bytes = self.value_log_bytes.min(storage.fitted_options().value_log_file_bytes());
        reserve_for_deletion(self.run_bytes, gc_bytes)
    }
}
