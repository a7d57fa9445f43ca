//! The newest files of a map, which three threads share: one applies commands, one flushes, and one merges and cleans.

use std::io;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_server::{FileWork, StateFiles};

use super::clean::{Cleaning, Progress, is_wasteful};
use super::merge::{Merge, due_for_merge};
use super::run::Run;
use super::{FileSet, FlushPoint, Index, Storage};

/// Bytes of a memtable for each entry of the index that a step of background work visits. A step then takes some
/// dozen milliseconds.
const BYTES_PER_STEP_ENTRY: u64 = 256;

/// Number of memtables that may wait to be freed.
const GARBAGE_MAX: usize = 2;

/// The files of a map.
#[derive(derive_more::Debug)]
#[debug("Files")]
pub(crate) struct Files {
    pub(crate) storage: Arc<Storage>,
    /// Locked only to read or replace its fields, never during I/O.
    shared: Mutex<Shared>,
    /// Locked for a whole step.
    tasks: Mutex<Tasks>,
}

#[derive(Default)]
struct Shared {
    place: Option<StateFiles>,
    newest: Arc<FileSet>,
    status: FileStatus,
    /// A cleaning that began at this point has changed nothing, so another one would not either.
    cleaned_in_vain: Option<FlushPoint>,
    /// Memory to free. That takes too long for the thread that applies commands.
    garbage: Vec<Box<dyn Send>>,
}

/// Sums over the newest files, which apply reads after each batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileStatus {
    /// Bytes of the records in the segments, needed or not.
    record_bytes: u64,
    /// Bytes on the disk.
    segment_bytes: u64,
    run_bytes: u64,
    /// Bytes of the files that were replaced since the last checkpoint. Only the next one removes them.
    replaced_bytes: u64,
    pub(crate) has_work: bool,
}

/// Background work in progress.
#[derive(Default)]
struct Tasks {
    /// The last one runs. It has newer and smaller runs than those before it, and must not wait for them.
    merges: Vec<Merge>,
    cleaning: Option<Cleaning>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Files {
    pub(crate) fn new(storage: &Arc<Storage>, set: FileSet) -> Arc<Self> {
        let files = Self {
            storage: Arc::clone(storage),
            shared: Mutex::default(),
            tasks: Mutex::default(),
        };
        files.publish(0, |empty| *empty = set);
        Arc::new(files)
    }

    /// Returns the place for new files. A store that a tool has only opened has none.
    pub(crate) fn place(&self) -> Option<StateFiles> {
        locked(&self.shared).place.clone()
    }

    pub(crate) fn set_place(&self, place: StateFiles) {
        locked(&self.shared).place = Some(place);
    }

    pub(crate) fn newest(&self) -> Arc<FileSet> {
        Arc::clone(&locked(&self.shared).newest)
    }

    pub(crate) fn status(&self) -> FileStatus {
        locked(&self.shared).status
    }

    /// Tells the storage how much disk space the files have or can get.
    pub(crate) fn measure_disk(&self) {
        let Shared { place, status, .. } = &*locked(&self.shared);
        let free = place.as_ref().map_or(u64::MAX, StateFiles::free_bytes);
        let own = status.segment_bytes + status.run_bytes + status.replaced_bytes;
        self.storage.set_disk_bytes(free.saturating_add(own).max(1));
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
        let runs = Index::ALL.iter().flat_map(|index| set.runs(*index));
        shared.status = FileStatus {
            record_bytes: set.record_bytes(),
            segment_bytes: set.segments.iter().map(|segment| segment.table.file.bytes()).sum(),
            run_bytes: runs.map(|run| run.0.file.bytes()).sum(),
            replaced_bytes: shared.status.replaced_bytes + replaced_bytes,
            has_work: shared.status.has_work || self.is_work_due(&set, shared.cleaned_in_vain),
        };
        let set = Arc::new(set);
        let old = mem::replace(&mut shared.newest, Arc::clone(&set));
        // Closing or removing a file takes time, so the lock is released first.
        drop(shared);
        drop(old);
        set
    }

    fn is_work_due(&self, set: &FileSet, cleaned_in_vain: Option<FlushPoint>) -> bool {
        Index::ALL.iter().any(|index| due_for_merge(set.runs(*index)).is_some())
            || self.is_cleaning_due(set, cleaned_in_vain)
    }

    fn is_cleaning_due(&self, set: &FileSet, cleaned_in_vain: Option<FlushPoint>) -> bool {
        cleaned_in_vain != Some(set.point)
            && set.is_due_for_cleaning(&self.storage.fitted_options())
    }

    fn advance(&self, tasks: &mut Tasks, place: &StateFiles) -> io::Result<()> {
        let set = self.newest();
        let horizon = set.point.horizon;
        let entries = (self.storage.options.memtable_bytes / BYTES_PER_STEP_ENTRY).max(1) as usize;
        for index in Index::ALL {
            if let Some(runs) = due_for_merge(tasks.unclaimed(index, set.runs(index))) {
                tasks.merges.push(Merge::begin(self, place, index, runs, horizon)?);
            }
        }
        if let Some(mut merge) = tasks.merges.pop() {
            return match merge.advance(entries)? {
                true => merge.finish(self),
                false => {
                    tasks.merges.push(merge);
                    Ok(())
                }
            };
        }

        let cleaned_in_vain = locked(&self.shared).cleaned_in_vain;
        if tasks.cleaning.is_none() && self.is_cleaning_due(&set, cleaned_in_vain) {
            tasks.cleaning = Some(Cleaning::begin(Arc::clone(&set))?);
        }
        let Some(cleaning) = &mut tasks.cleaning else { return Ok(()) };
        match cleaning.advance(self, place, entries)? {
            Progress::Continues => {}
            Progress::IndexIsWasteful if set.runs(Index::Keys).is_empty() => {}
            Progress::IndexIsWasteful => {
                tasks.merges.push(Merge::begin(
                    self,
                    place,
                    Index::Keys,
                    set.runs(Index::Keys),
                    horizon,
                )?);
            }
            Progress::Done => {
                locked(&self.shared).cleaned_in_vain = cleaning.point_if_in_vain();
                tasks.cleaning = None;
            }
        }
        Ok(())
    }
}

impl Tasks {
    /// Returns the runs that are newer than all those in a merge.
    fn unclaimed<'a>(&self, index: Index, runs: &'a [Run]) -> &'a [Run] {
        let newest =
            self.merges.iter().rfind(|merge| merge.index == index).and_then(|it| it.runs.last());
        let claimed =
            newest.and_then(|newest| runs.iter().position(|run| Arc::ptr_eq(&run.0, &newest.0)));
        &runs[claimed.map_or(0, |at| at + 1)..]
    }
}

impl FileWork for Files {
    fn step(&self) -> io::Result<()> {
        let mut tasks = locked(&self.tasks);
        let garbage = mem::take(&mut locked(&self.shared).garbage);
        drop(garbage);
        let result = self.place().map_or(Ok(()), |place| self.advance(&mut tasks, &place));
        if result.is_err() {
            // This removes their unfinished files, whose space may be what is lacking.
            *tasks = Tasks::default();
        }

        let is_busy = !tasks.merges.is_empty() || tasks.cleaning.is_some();
        let mut shared = locked(&self.shared);
        let is_due = is_busy || self.is_work_due(&shared.newest, shared.cleaned_in_vain);
        shared.status.has_work = is_due || !shared.garbage.is_empty();
        result
    }
}

impl FileStatus {
    /// Returns `true` if a checkpoint would give back enough space of replaced files.
    pub(crate) fn has_space_to_free(&self, storage: &Storage) -> bool {
        // While the work goes on, a large store waits for more: each checkpoint lists all of its files.
        let enough = if self.has_work { self.segment_bytes / 64 } else { 0 };
        self.replaced_bytes >= enough.max(storage.fitted_options().memtable_bytes)
    }

    /// Returns `true` if the segments would be cleaned, if a flush told them that only this many bytes are needed.
    pub(crate) fn would_be_cleaned(&self, needed_bytes: u64, storage: &Storage) -> bool {
        !self.has_work && is_wasteful(self.record_bytes, needed_bytes, &storage.fitted_options())
    }

    /// Returns the disk space for one cleaned segment, for the deletions of all keys, and for a merge of all runs.
    pub(crate) fn reserved_bytes(&self, storage: &Storage) -> u64 {
        // A deletion takes about three times as much in a segment as in a run, which is compressed.
        self.segment_bytes.min(storage.fitted_options().segment_bytes()) + 6 * self.run_bytes
    }
}
