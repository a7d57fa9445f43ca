//! Decides when changes are flushed from memory to the LSM tree, and when memtables can be dropped.
//!
//! A flush is queued for each checkpoint (a snapshot that lists the store's files). The thread that
//! applies commands also queues a flush if too many changes accumulate in memory. Flushes always
//! run in queue order, on whichever thread needs the result first, and each flush remembers the
//! file set that it produced. A checkpoint therefore lists exactly the changes up to its own log
//! entry, even if later changes have been flushed in the meantime.
//!
//! # Example
//!
//! 1. A checkpoint at revision 100 queues flush A. Another thread will write the checkpoint, but
//!    has not started yet.
//! 2. Commands fill the next memtable up to revision 180, so the applying thread queues flush B.
//!    Whenever too many changes are waiting in memory, it runs the oldest flush itself: A, and later B.
//! 3. The checkpoint thread finds that A is already done, and lists the files from A's result. They
//!    end at revision 100 and do not include the files of B.

use std::io;
use std::mem;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use raftwright_replica::{ListedFile, StateFiles, is_full};

use crate::lsm::{
    FileSet, FlushPoint, HOT_BYTES, LsmTree, Revision, SLOW_MEMTABLE_BYTES, Storage, fingerprint,
};

use super::MvccMap;
use super::memtable::{Memtable, RECORD_OVERHEAD};

/// The [sequence](Flusher::sequence) of a store that started empty. An import from etcd's database
/// or a full snapshot uses 0. A checkpoint keeps its number, which may be higher.
const FIRST_SEQUENCE: u64 = 1;

/// The applying thread flushes by itself once this many memtables' worth of changes are waiting for
/// a flush.
const WAITING_MAX: u64 = 4;

/// A memtable fills slowly if it is not full after this many milliseconds.
const SLOW_FILL_MS: u64 = 1000;

/// A large store flushes at least its size divided by this number, so that it has few files.
const FLUSHES_PER_STORE: u64 = 256;

/// A flush is at least this many bytes per lease, because its checkpoint contains all leases.
const FLUSHED_BYTES_PER_LEASE: u64 = 256;

/// The flush state of a store that has files.
#[derive(Debug)]
pub(super) struct Flusher {
    pub(super) tree: Arc<LsmTree>,
    /// Identifies the history that the revisions belong to. In another sequence, the same revision
    /// numbers may refer to other changes.
    pub(super) sequence: u64,
    /// Flushes that are not yet known to be complete, oldest first.
    queued: Vec<Arc<Flush>>,
    /// Memory used by the changes since the last flush was queued, in bytes.
    new_bytes: u64,
    /// Memory used by the changes since the last checkpoint, in bytes.
    bytes_since_checkpoint: u64,
    /// When the last checkpoint began, by [`StateFiles::running_ms`].
    checkpoint_ms: u64,
    /// The GC watermark of the last checkpoint.
    pub(super) checkpoint_gc_watermark: u64,
    /// The [backpressure](crate::lsm::FileStatus::backpressure) when the files were last adopted.
    backpressure: u64,
    /// Bytes of background work that the applying thread owes because of the backpressure.
    owed_bytes: u64,
    /// Each unfinished checkpoint holds a clone.
    checkpoints: Arc<()>,
}

/// A queued flush of one memtable.
#[derive(Debug)]
struct Flush {
    tree: Arc<LsmTree>,
    memtable: Arc<Memtable>,
    point: FlushPoint,
    /// Memory used by the changes, in bytes.
    bytes: u64,
    /// The number of keys in the store, and the size of their records.
    store_size: (u64, u64),
    /// Held while the flush runs, so that only one thread writes the files.
    running: Mutex<()>,
    /// The file set that ends at `point`, once the flush is complete.
    result: OnceLock<Arc<FileSet>>,
}

/// The files of a checkpoint, some of which may not have been written yet.
#[derive(Debug)]
pub(crate) struct CheckpointFiles {
    pub(super) sequence: u64,
    revision: u64,
    flushes: Vec<Arc<Flush>>,
    /// The server drops a checkpoint after it has deleted the files that are no longer listed.
    _unfinished: Arc<()>,
}

impl Flusher {
    /// Creates the flush state for a store whose changes up to `set.point` are already in `set`.
    pub(super) fn new(storage: &Arc<Storage>, set: FileSet, sequence: u64) -> Self {
        let gc_watermark = set.point.gc_watermark;
        Self {
            tree: LsmTree::new(storage, set),
            sequence,
            queued: Vec::new(),
            new_bytes: 0,
            bytes_since_checkpoint: 0,
            checkpoint_ms: 0,
            checkpoint_gc_watermark: gc_watermark,
            backpressure: 0,
            owed_bytes: 0,
            checkpoints: Arc::default(),
        }
    }

    pub(super) const fn count_change(&mut self, record_bytes: u64) {
        self.new_bytes += record_bytes + RECORD_OVERHEAD;
        self.bytes_since_checkpoint += record_bytes + RECORD_OVERHEAD;
        self.owed_bytes += self.backpressure * (record_bytes + RECORD_OVERHEAD);
    }

    /// Runs the steps of background work that the changes so far have cost.
    fn pay_for_changes(&mut self) -> io::Result<()> {
        let step_bytes = self.tree.storage.options.step_bytes();
        while self.owed_bytes >= step_bytes {
            self.owed_bytes = if self.tree.help()? { self.owed_bytes - step_bytes } else { 0 };
            self.backpressure = self.tree.status().backpressure;
        }
        Ok(())
    }

    pub(super) fn memtable_bytes(&self) -> u64 {
        self.tree.storage.fitted_options().memtable_bytes
    }

    pub(super) const fn is_flushing(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns `true` if a checkpoint is being written, which may be about to delete files.
    pub(super) fn has_unfinished_checkpoint(&self) -> bool {
        Arc::strong_count(&self.checkpoints) > 1
    }

    /// Returns the memory used by the changes that have not been written to a file yet, in bytes.
    pub(super) fn waiting_bytes(&self) -> u64 {
        let queued = self.queued.iter().filter(|flush| flush.result.get().is_none());
        self.new_bytes + queued.map(|flush| flush.bytes).sum::<u64>()
    }
}

impl Flush {
    /// Writes the files and returns the resulting file set. If another thread has already started
    /// this flush, waits for that thread's result instead.
    fn run(&self, dir: &StateFiles) -> io::Result<&Arc<FileSet>> {
        let _guard = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(result) = self.result.get() {
            return Ok(result);
        }
        let (keys, bytes) = self.store_size;
        self.tree.storage.fit_cache(&self.tree.newest(), keys, bytes);
        let Memtable { history, start, .. } = &*self.memtable;
        let changes = Vec::from_iter(history.flushed_changes(*start, *start));
        let set = self.tree.flush(dir, &changes, self.point)?;
        Ok(self.result.get_or_init(|| set))
    }
}

/// Runs `flushes` in order. Returns the file set after the last one, or `None` if the list is
/// empty.
fn run_all(flushes: &[Arc<Flush>], dir: &StateFiles) -> io::Result<Option<Arc<FileSet>>> {
    let mut newest = None;
    for flush in flushes {
        newest = Some(Arc::clone(flush.run(dir)?));
    }
    Ok(newest)
}

impl CheckpointFiles {
    /// Runs the outstanding flushes and returns the complete file list for the checkpoint.
    pub(crate) fn write(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let Some(set) = run_all(&self.flushes, dir)? else { return Ok(Vec::new()) };
        self.flushes[0].tree.kept.maintain(dir, Some(fingerprint(&set, self.revision)));
        Ok(set.list(self.sequence))
    }
}

impl MvccMap {
    /// Sets the directory for new files. The store uses files from now on.
    pub(crate) fn use_files(&mut self, dir: StateFiles, storage: &Arc<Storage>) {
        if self.flusher.is_none() {
            self.prepare_first_flush(storage).expect("a store without files reads no disk");
        }
        if let Some(Flusher { tree, .. }) = &self.flusher {
            if tree.dir().is_none() {
                let checkpoint = fingerprint(&tree.newest(), self.revision);
                tree.kept.begin(&dir, checkpoint, self.base(), self.revision);
            } else {
                tree.kept.reopen(&dir);
            }
            tree.set_dir(dir);
            tree.storage.fit_cache(&tree.newest(), self.key_count(), self.bytes);
        }
    }

    /// Gives a flusher to a store that is empty or was read from a full snapshot.
    ///
    /// A flush takes its records from the history, so the memtable is rebuilt with all records in
    /// its history. Members that read the same snapshot number those records identically.
    fn prepare_first_flush(&mut self, storage: &Arc<Storage>) -> io::Result<()> {
        let sequence = if self.revision == 1 { FIRST_SEQUENCE } else { 0 };
        let old = mem::take(&mut self.layers);
        let leases = mem::take(&mut self.leases);
        self.flusher = Some(Flusher::new(storage, FileSet::default(), sequence));
        (self.end, self.bytes, self.history_bytes) = (Revision::default(), 0, 0);
        for record in old.all_records(self.oldest, self.base(), self.revision, 1) {
            self.copy_change(record?, true)?;
        }
        self.end = Revision::after(self.revision);
        self.released_through = self.base();
        self.leases = leases;
        Ok(())
    }

    /// Returns `true` if the store uses files. The result is the same on all members.
    pub(crate) const fn has_files(&self) -> bool {
        self.flusher.is_some()
    }

    /// Returns the directory for new files, if the store has one.
    pub(crate) fn dir(&self) -> Option<StateFiles> {
        self.flusher.as_ref()?.tree.dir()
    }

    /// Returns the memory used by the changes that are waiting for a flush, in bytes.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.flusher.as_ref().map_or(0, Flusher::waiting_bytes)
    }

    /// Returns the size at which a memtable that fills slowly is flushed, in bytes.
    fn slow_memtable_bytes(&self, flusher: &Flusher) -> u64 {
        let for_leases = self.leases.read().iter().len() as u64 * FLUSHED_BYTES_PER_LEASE;
        let share = (self.bytes + self.history_bytes) / FLUSHES_PER_STORE;
        let is_small = flusher.tree.storage.fits_page_cache(self.bytes);
        let wanted =
            if is_small { SLOW_MEMTABLE_BYTES.max(for_leases).max(share) } else { u64::MAX };
        wanted.min(flusher.memtable_bytes())
    }

    /// Returns `true` if the changes since the last checkpoint are worth another one.
    ///
    /// A checkpoint has a fixed cost, so a burst of writes may fill the whole memtable. At an ordinary rate,
    /// that would only take memory.
    pub(super) fn is_memtable_full(&self, flusher: &Flusher) -> bool {
        let bytes = flusher.bytes_since_checkpoint;
        let is_slow = |dir: StateFiles| dir.running_ms() >= flusher.checkpoint_ms + SLOW_FILL_MS;
        bytes >= flusher.memtable_bytes()
            || bytes >= SLOW_MEMTABLE_BYTES
                && bytes >= self.slow_memtable_bytes(flusher)
                && flusher.tree.dir().is_some_and(is_slow)
    }

    /// Seals the active memtable (makes it read-only), queues its flush, and starts a new one.
    ///
    /// Without changes, the flush writes nothing, but it still advances the GC watermark.
    fn queue_flush(&mut self) {
        let store_size = (self.key_count(), self.bytes);
        let is_released = self.released_through >= self.base();
        let point = FlushPoint {
            end: self.end,
            gc_watermark: self.released_through,
            changes_after: self.changes_released_through(),
            needed_bytes: is_released.then_some(self.bytes + self.history_bytes),
        };
        let Some(flusher) = &self.flusher else { return };
        let mut usual_bytes = flusher.new_bytes.max(self.slow_memtable_bytes(flusher));
        // The cache would hold such a store too, and a get from the memtable needs no index.
        if self.bytes + self.key_count() * RECORD_OVERHEAD <= HOT_BYTES {
            usual_bytes = usual_bytes.max(HOT_BYTES);
        }
        let Some(flusher) = &mut self.flusher else { return };
        let mut memtable = Arc::default();
        if self.layers.active.start < self.end {
            // With a cold index, the number of shadowed keys predicts the time for a restart, which
            // inherits nothing.
            let entries =
                flusher.tree.status().index_entries + self.layers.active.history.count_after(0);
            let is_cached = flusher.tree.storage.caches_index(entries);
            let inherited_bytes =
                if is_cached { usual_bytes.min(flusher.memtable_bytes()) } else { 0 };
            let next = self.layers.active.successor(self.end, inherited_bytes);
            let active = mem::replace(&mut self.layers.active, next);
            memtable = Arc::new(active);
            self.layers.sealed.push(Arc::clone(&memtable));
        }

        flusher.queued.push(Arc::new(Flush {
            tree: Arc::clone(&flusher.tree),
            memtable,
            point,
            bytes: mem::take(&mut flusher.new_bytes),
            store_size,
            running: Mutex::default(),
            result: OnceLock::new(),
        }));
    }

    /// Queues a flush and returns the files for a checkpoint of the current state. Returns `None`
    /// if the store uses no files.
    pub(crate) fn checkpoint(&mut self) -> Option<CheckpointFiles> {
        self.queue_flush();
        let flusher = self.flusher.as_mut()?;
        flusher.tree.release_replaced_files();
        flusher.bytes_since_checkpoint = 0;
        flusher.checkpoint_ms = flusher.tree.dir().map_or(0, |dir| dir.running_ms());
        flusher.checkpoint_gc_watermark = self.released_through;
        Some(CheckpointFiles {
            sequence: flusher.sequence,
            revision: self.revision,
            flushes: flusher.queued.clone(),
            _unfinished: Arc::clone(&flusher.checkpoints),
        })
    }

    /// Helps with the background work if that is behind, and flushes the oldest memtable on the
    /// calling thread if too many changes are waiting in memory. Returns `true` if it flushed.
    ///
    /// This is backpressure: it slows writes down to the speed of the disk. If the disk is full,
    /// the changes stay in memory. They cannot grow much further, because the Raft log is then out
    /// of space too.
    pub(super) fn limit_memory(&mut self) -> io::Result<bool> {
        let Some(flusher) = &mut self.flusher else { return Ok(false) };
        flusher.pay_for_changes()?;
        let memtable_bytes = flusher.memtable_bytes();
        if flusher.new_bytes < memtable_bytes {
            return Ok(false);
        }
        let waiting_bytes = flusher.waiting_bytes();
        let is_over_limit = waiting_bytes >= WAITING_MAX * memtable_bytes;
        // While a flush is outstanding, no checkpoint seals the active memtable. Do it here, so that a
        // command never has to wait for more than one memtable.
        let is_behind = waiting_bytes > flusher.new_bytes;
        let Some(dir) = flusher.tree.dir().filter(|_| is_over_limit || is_behind) else {
            return Ok(false);
        };
        self.queue_flush();

        let Some(flusher) = self.flusher.as_ref().filter(|_| is_over_limit) else {
            return Ok(false);
        };
        for flush in &flusher.queued {
            if flusher.waiting_bytes() < WAITING_MAX * memtable_bytes {
                break;
            }
            match flush.run(&dir) {
                Ok(_) => {}
                Err(error) if is_full(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        self.adopt_files();
        Ok(true)
    }

    /// Writes all changes to files on the calling thread.
    pub(super) fn flush_now(&mut self, dir: &StateFiles) -> io::Result<()> {
        self.queue_flush();
        if let Some(flusher) = &self.flusher {
            run_all(&flusher.queued, dir)?;
        }
        self.adopt_files();
        Ok(())
    }

    /// Runs background work until none is due or the disk is full. This is for a store that is not
    /// run by a server, and so has no background thread.
    pub(super) fn work_until_idle(&mut self) -> io::Result<()> {
        while let Some(work) = self.file_needs().work {
            match work.step() {
                Ok(()) => {}
                Err(error) if is_full(&error) => break,
                Err(error) => return Err(error),
            }
            // No checkpoint lists the replaced files, so this deletes them.
            self.adopt_files();
        }
        self.adopt_files();
        Ok(())
    }

    /// Switches reads over to the newest file set. Removes and returns the sealed memtables whose
    /// changes are now in those files.
    pub(super) fn adopt_files(&mut self) -> Vec<Arc<Memtable>> {
        let Some(flusher) = &mut self.flusher else { return Vec::new() };
        let done = flusher.queued.iter().take_while(|flush| flush.result.get().is_some()).count();
        flusher.queued.drain(..done);
        flusher.backpressure = flusher.tree.status().backpressure;

        let layers = &mut self.layers;
        let set = flusher.tree.newest();
        // A memtable ends where the next one starts, so it is flushed once the files reach the
        // start of the next one.
        let flushed =
            layers.memtables().skip(1).take_while(|next| next.start <= set.point.end).count();
        layers.files = set;
        layers.sealed.drain(..flushed).collect()
    }

    /// Calls [`Self::adopt_files`], but leaves freeing the memtables to the background thread. Also
    /// measures the disk usage.
    pub(super) fn adopt_files_quickly(&mut self) {
        let replaced = self.adopt_files();
        let Some(flusher) = &self.flusher else { return };
        flusher.tree.measure_disk(self.reserved_bytes());
        if !replaced.is_empty() {
            flusher.tree.drop_later(replaced);
        }
    }
}
