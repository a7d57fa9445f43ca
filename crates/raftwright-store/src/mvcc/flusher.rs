//! Decides when the changes of the map go to its files, and when its memtables can be dropped.
//!
//! A flush is queued by a checkpoint, or by apply if too many changes wait. Flushes run in their order, on the thread that
//! needs one first. So the files of a checkpoint end exactly at its entry, even if apply has flushed later changes since.

use std::io;
use std::mem;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use raftwright_server::{FileNeeds, FileWork, ListedFile, StateFiles, Writing, is_full};

use crate::lsm::{FileSet, FlushPoint, LsmTree, Revision, Storage};

use super::MvccMap;
use super::history::ChangeHistory;
use super::memtable::Memtable;

/// Memory that a record takes in a memtable besides its bytes.
pub(super) const RECORD_OVERHEAD: u64 = 128;

/// Sequence of a map that began empty. An import has sequence 0, and the copy of a standby has a higher one.
const FIRST_SEQUENCE: u64 = 1;

/// Number of full memtables that may wait for their flush before apply does it.
const WAITING_MAX: u64 = 4;

/// The state of a map that has files.
#[derive(Debug)]
pub(super) struct Flusher {
    pub(super) tree: Arc<LsmTree>,
    /// Tells the revisions of this map from those of a map that it has replaced.
    pub(super) sequence: u64,
    /// Flushes that are not known to be done, the oldest first.
    queued: Vec<Arc<Flush>>,
    /// End of the last flush that was queued.
    queued_end: Revision,
    /// Memory of the changes since the last flush was queued, and since the last checkpoint.
    new_bytes: u64,
    bytes_since_checkpoint: u64,
    checkpoint_gc_watermark: u64,
}

/// The changes between two revisions, on their way to the files.
#[derive(Debug)]
struct Flush {
    tree: Arc<LsmTree>,
    /// The changes of a memtable, and its first revision.
    history: ChangeHistory,
    memtable_start: Revision,
    start: Revision,
    point: FlushPoint,
    bytes: u64,
    writing: Writing,
    running: Mutex<()>,
    /// The files that end at `point`.
    result: OnceLock<Arc<FileSet>>,
}

/// The files of a checkpoint, which may still have to be written.
#[derive(Debug)]
pub(crate) struct CheckpointFiles {
    pub(super) sequence: u64,
    flushes: Vec<Arc<Flush>>,
}

impl Flusher {
    /// Creates the state of a map whose changes before `set.point` are in these files.
    pub(super) fn new(storage: &Arc<Storage>, set: FileSet, sequence: u64) -> Self {
        let FlushPoint { end, gc_watermark, .. } = set.point;
        Self {
            tree: LsmTree::new(storage, set),
            sequence,
            queued: Vec::new(),
            queued_end: end,
            new_bytes: 0,
            bytes_since_checkpoint: 0,
            checkpoint_gc_watermark: gc_watermark,
        }
    }

    pub(super) const fn count_change(&mut self, record_bytes: u64) {
        self.new_bytes += record_bytes + RECORD_OVERHEAD;
        self.bytes_since_checkpoint += record_bytes + RECORD_OVERHEAD;
    }

    /// Returns the revision up to which no flush needs the changes in the map's memtable any more.
    pub(super) const fn queued_through(&self) -> u64 {
        self.queued_end.main.saturating_sub(1)
    }

    fn memtable_bytes(&self) -> u64 {
        self.tree.storage.fitted_options().memtable_bytes
    }

    /// Returns the memory of the changes that are in no file yet.
    fn waiting_bytes(&self) -> u64 {
        let queued = self.queued.iter().filter(|flush| flush.result.get().is_none());
        self.new_bytes + queued.map(|flush| flush.bytes).sum::<u64>()
    }
}

impl Flush {
    /// Writes the files unless another thread has done that, or waits for that thread.
    fn run(&self, dir: &StateFiles) -> io::Result<&Arc<FileSet>> {
        let _running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(result) = self.result.get() {
            return Ok(result);
        }
        let changes = Vec::from_iter(self.history.flushed_changes(self.memtable_start, self.start));
        let set = self.tree.flush(dir, &changes, self.point, self.writing)?;
        Ok(self.result.get_or_init(|| set))
    }
}

/// Runs flushes in their order. Returns the files after the last one.
fn run_all(flushes: &[Arc<Flush>], dir: &StateFiles) -> io::Result<Option<Arc<FileSet>>> {
    flushes.iter().try_fold(None, |_, flush| Ok(Some(Arc::clone(flush.run(dir)?))))
}

impl CheckpointFiles {
    /// Writes the files that are missing, and returns the list of all.
    pub(crate) fn write(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let set = run_all(&self.flushes, dir)?;
        Ok(set.map(|set| set.list(self.sequence)).unwrap_or_default())
    }
}

impl MvccMap {
    /// Sets the directory for new files. An empty map begins to use files. A map that was filled without them stays in memory.
    pub(crate) fn use_files(&mut self, dir: StateFiles, storage: &Arc<Storage>) {
        if self.flusher.is_none() && self.revision == 1 && self.bytes == 0 {
            self.end = Revision::after(self.revision);
            let flusher = Flusher::new(storage, FileSet::default(), FIRST_SEQUENCE);
            self.flusher = Some(Flusher { queued_end: self.end, ..flusher });
        }
        if let Some(flusher) = &self.flusher {
            flusher.tree.set_dir(dir);
        }
    }

    /// Returns `true` if the map uses files. That is the same on all members.
    pub(crate) const fn has_files(&self) -> bool {
        self.flusher.is_some()
    }

    /// Returns the directory for new files, if the map has one.
    pub(crate) fn dir(&self) -> Option<StateFiles> {
        self.flusher.as_ref()?.tree.dir()
    }

    /// Returns the bytes of history for which the disk has room. A quota above the disk must not let the history fill it.
    pub(crate) fn history_room_on_disk(&self) -> u64 {
        let Some(Flusher { tree, .. }) = &self.flusher else { return u64::MAX };
        let budget = tree.storage.disk_budget(tree.status().reserved_bytes(&tree.storage));
        budget.keys_and_history.saturating_sub(self.bytes).max(budget.history_min)
    }

    /// Returns the memory of the changes that wait for a flush.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.flusher.as_ref().map_or(0, Flusher::waiting_bytes)
    }

    /// Returns the memory of a map that has everything in one memtable.
    fn memory_bytes(&self) -> u64 {
        let Memtable { current, history, .. } = &self.layers.active;
        let records = current.len() as u64 + history.count_after(self.oldest);
        self.bytes + self.history_bytes + records * RECORD_OVERHEAD
    }

    /// Queues a flush of all new changes. Seals the active memtable, unless the whole map stays in memory.
    fn queue_flush(&mut self) {
        let memory_bytes = self.memory_bytes();
        let Some(flusher) = &mut self.flusher else { return };
        let active = &self.layers.active;
        let stays_in_memory = self.layers.is_in_memory()
            && memory_bytes <= flusher.tree.storage.options.in_memory_bytes;
        let seals = !stays_in_memory && (self.layers.is_in_memory() || active.start < self.end);
        let needed_bytes = self.bytes + self.history_bytes;
        let flush = Flush {
            tree: Arc::clone(&flusher.tree),
            history: active.history.copy_after(flusher.queued_through()),
            memtable_start: active.start,
            start: mem::replace(&mut flusher.queued_end, self.end),
            point: FlushPoint { end: self.end, gc_watermark: self.released_through, needed_bytes },
            bytes: mem::take(&mut flusher.new_bytes),
            // Recent records are the most likely to be read, unless no read uses the files.
            writing: if stays_in_memory { Writing::Uncached } else { Writing::Cached },
            running: Mutex::default(),
            result: OnceLock::new(),
        };
        flusher.queued.push(Arc::new(flush));

        if seals {
            let sealed = mem::replace(&mut self.layers.active, Memtable::starting_at(self.end));
            self.layers.sealed.push(Arc::new(sealed));
        }
    }

    /// Returns the files for a checkpoint of the present state; `None` if the map uses none.
    pub(crate) fn checkpoint(&mut self) -> Option<CheckpointFiles> {
        self.queue_flush();
        let flusher = self.flusher.as_mut()?;
        flusher.tree.note_checkpoint();
        flusher.bytes_since_checkpoint = 0;
        flusher.checkpoint_gc_watermark = self.released_through;
        Some(CheckpointFiles { sequence: flusher.sequence, flushes: flusher.queued.clone() })
    }

    /// Flushes on this thread if too many changes wait. That slows down the writes to the speed of the disk. Returns `true`
    /// if it did. On a full disk they stay in memory: the log is then full, too, and brings few more.
    pub(super) fn limit_memory(&mut self) -> io::Result<bool> {
        let is_due = self.flusher.as_ref().is_some_and(|it| {
            it.new_bytes >= it.memtable_bytes()
                && it.waiting_bytes() >= WAITING_MAX * it.memtable_bytes()
        });
        let Some(dir) = is_due.then(|| self.dir()).flatten() else { return Ok(false) };
        match self.flush_now(&dir) {
            Err(error) if is_full(&error) => Ok(false),
            flushed => flushed.map(|()| true),
        }
    }

    /// Writes all changes to the files, on this thread.
    pub(super) fn flush_now(&mut self, dir: &StateFiles) -> io::Result<()> {
        self.queue_flush();
        run_all(self.flusher.as_ref().map_or(&[], |flusher| &flusher.queued), dir)?;
        self.adopt_files();
        Ok(())
    }

    /// Does all background work that is due and has room on the disk, for a map that no server runs.
    pub(super) fn work_until_idle(&mut self) -> io::Result<()> {
        while let Some(work) = self.file_needs().work {
            match work.step() {
                Err(error) if is_full(&error) => break,
                stepped => stepped?,
            }
        }
        self.adopt_files();
        Ok(())
    }

    /// Lets the reads use the newest files. Returns the memtables that those replace.
    pub(super) fn adopt_files(&mut self) -> Vec<Arc<Memtable>> {
        let Some(flusher) = &mut self.flusher else { return Vec::new() };
        let done = flusher.queued.iter().take_while(|flush| flush.result.get().is_some()).count();
        flusher.queued.drain(..done);
        let layers = &mut self.layers;
        if layers.is_in_memory() {
            return Vec::new();
        }

        let set = flusher.tree.newest();
        // A memtable ends where the next one starts.
        let flushed =
            layers.memtables().skip(1).take_while(|next| next.start <= set.point.end).count();
        if flushed > 0 || layers.files.is_some() {
            layers.files = Some(set);
        }
        layers.sealed.drain(..flushed).collect()
    }

    /// Like [`Self::adopt_files`], and leaves the freeing of the memtables to the background work.
    pub(super) fn adopt_files_quickly(&mut self) {
        let replaced = self.adopt_files();
        let Some(flusher) = &self.flusher else { return };
        flusher.tree.measure_disk();
        if !replaced.is_empty() {
            flusher.tree.drop_later(replaced);
        }
    }

    pub(crate) fn file_needs(&self) -> FileNeeds {
        let Some(flusher) = &self.flusher else { return FileNeeds::default() };
        let storage = &*flusher.tree.storage;
        let status = flusher.tree.status();
        // The value-log GC learns of a compaction only from a flush.
        let has_garbage = flusher.checkpoint_gc_watermark < self.released_through
            && status.would_need_gc(self.bytes + self.history_bytes, storage);
        FileNeeds {
            wants_checkpoint: flusher.bytes_since_checkpoint >= flusher.memtable_bytes()
                || status.has_space_to_free(storage)
                || has_garbage,
            reserved_bytes: flusher.waiting_bytes() + status.reserved_bytes(storage),
            work: status.has_work.then(|| Arc::clone(&flusher.tree) as Arc<dyn FileWork>),
        }
    }
}
