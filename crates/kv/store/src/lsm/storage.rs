//! Settings for the key-value store's memory and files, and the cache of pages and records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use raftwright_replica::disk_budget::{DiskBudget, DiskUsage};

use super::sstable::Page;
use super::tree::locked;
use super::{FileSet, Revision, Undo};
use crate::Record;

/// Memory overhead of each cached item, in bytes.
const ITEM_BYTES: u64 = 128;

/// Target size of a cache shard in bytes. Each shard has its own lock, and an item must fit into a
/// single shard.
const SHARD_BYTES: u64 = 32 << 20;
const SHARDS_MAX: u64 = 16;

/// While the page cache can hold the store, the cache has this many bytes for the records that clients read
/// most often, in addition to the index. A store of at most this size stays in the memtable instead.
pub(crate) const HOT_BYTES: u64 = 16 << 20;

/// The size at which a memtable that fills slowly is flushed, in bytes.
pub(crate) const SLOW_MEMTABLE_BYTES: u64 = 4 << 20;

/// Lower bound for a memtable size that is derived from the cache size or the disk size. Explicit
/// options may set a smaller size.
const MEMTABLE_BYTES_MIN: u64 = 64 << 10;

/// Memory and file sizes of the key-value store. They may differ between members, and never affect
/// the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageOptions {
    /// Maximum size of the cache of pages and records, in bytes.
    pub cache_bytes: u64,
    /// Size in bytes at which the changes in memory are flushed to files. If flushing falls behind,
    /// up to four times this amount may accumulate.
    pub memtable_bytes: u64,
    /// Size in bytes at which a page of a file is full, measured after decoding.
    pub page_bytes: usize,
    /// Whether the pages of new files are compressed with lz4.
    pub compresses: bool,
}

/// Whether a read may block on the disk, and how it uses the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The read uses only memory, which includes the page cache, and finishes quickly. Otherwise it fails
    /// with `WouldBlock`, and the caller can retry it in another mode on a thread that may block.
    Fast,
    /// The read may wait for the disk, and adds what it reads to the cache.
    Blocking,
    /// The read may wait for the disk. It covers so much data that it avoids filling the cache,
    /// which would evict more useful items.
    Streaming,
}

/// The settings and the cache that all stores of one server share. A server has two stores while it
/// installs a snapshot.
#[derive(derive_more::Debug, Default)]
pub struct Storage {
    pub(crate) options: StorageOptions,
    /// The quota in bytes, or 0 if none is set. See [`Self::set_quota`].
    quota: AtomicU64,
    /// Shared because a repair replaces the store while its watchers stay connected. The new store
    /// would otherwise free their changes before they can hold them again.
    pub(crate) held_after: HeldAfter,
    /// The most recent measurement of the free disk space and of the size of the files.
    disk: Mutex<DiskUsage>,
    pub(crate) counters: Counters,
    /// See [`Self::set_undo`].
    pub(super) undo: OnceLock<Undo>,
    /// The lowest and highest revision in each chunk of a corrupt value-log file that a repair has
    /// searched, by file name and offset. It is kept here because each request of a peer opens the
    /// checkpoint anew. An entry describes 256 KiB, so it is not worth removing.
    pub(super) searched_chunks: Mutex<BTreeMap<(u64, u64), (Revision, Revision)>>,
    /// Set if the operator has chosen the size of the cache, or the file system offers no reads from the page cache.
    lacks_page_cache: AtomicBool,
    /// Created on first use. A store without files never needs it.
    #[debug(skip)]
    cache: OnceLock<Cache<CacheKey, Cached, ByBytes, FixedState>>,
}

/// Counts events since the server started.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) cache_hits: AtomicU64,
    pub(crate) cache_misses: AtomicU64,
    /// Bytes that LSM compaction and value-log GC have written.
    pub(crate) rewritten_bytes: AtomicU64,
    /// Steps of background work that the applying thread has run.
    pub(crate) helped_steps: AtomicU64,
}

impl Counters {
    pub(super) fn count_cache_miss(&self) {
        self.cache_misses.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_rewritten(&self, bytes: u64) {
        self.rewritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn count_helped_step(&self) {
        self.helped_steps.fetch_add(1, Ordering::Relaxed);
    }
}

/// The server's watchers still need the changes after this revision. `u64::MAX` if nothing is held.
#[derive(Debug)]
pub(crate) struct HeldAfter(pub(crate) AtomicU64);

impl Default for HeldAfter {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

/// Identifies a cached item by the name of its file and its position in that file.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CacheKey {
    Page { file: u64, offset: u64 },
    Record { file: u64, rev: Revision },
}

#[derive(Clone)]
pub(super) enum Cached {
    Page(Arc<Page>),
    Record(Record),
}

/// Weighs cached items by their size in bytes.
#[derive(Clone, Copy)]
struct ByBytes;

impl StorageOptions {
    /// Returns the options for a process that may use `bytes` of memory.
    ///
    /// The cache gets at most a fifth of that memory, because the operating system caches the files
    /// too.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        Self::for_cache(bytes / 5)
    }

    /// Returns the options for a cache of `cache_bytes`, and derives the other sizes from that.
    #[must_use]
    pub fn for_cache(cache_bytes: u64) -> Self {
        Self {
            cache_bytes,
            // Startup replays one or two memtables' worth of changes, and reads the index for each
            // change.
            memtable_bytes: (cache_bytes / 8).clamp(MEMTABLE_BYTES_MIN, 32 << 20),
            page_bytes: 8 << 10,
            compresses: false,
        }
    }

    /// Returns how many bytes one step of background work copies. A step then takes a few
    /// milliseconds.
    pub(crate) fn step_bytes(&self) -> u64 {
        (self.memtable_bytes / 16).max(1024)
    }

    /// Returns how many revisions one pass over the index may collect in memory. Together they take
    /// an eighth of the cache size.
    pub(crate) fn revs_max(&self) -> usize {
        (self.cache_bytes as usize / 8 / size_of::<Revision>()).max(self.page_bytes)
    }
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self::for_cache(256 << 20)
    }
}

impl ReadMode {
    /// Fails with `WouldBlock` if this is a fast read. Call it before disk I/O or other slow work.
    pub(crate) fn allow_waiting(self) -> io::Result<()> {
        if self == Self::Fast { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }
}

impl Storage {
    /// Creates the storage that the stores of one server share.
    #[must_use]
    pub fn new(options: StorageOptions) -> Arc<Self> {
        Arc::new(Self { options, ..Self::default() })
    }

    /// Sets the quota of the key-value store in bytes, overriding
    /// [`Limits::map_bytes_max`](crate::Limits). The quota may be changed while the server is
    /// running.
    pub fn set_quota(&self, bytes: u64) {
        self.quota.store(bytes, Ordering::Relaxed);
    }

    /// Says which compacted history the stores keep. Call it once, before they get their files. Otherwise
    /// they keep none, and leave alone what a server has kept in their directory.
    pub fn set_undo(&self, undo: Undo) {
        self.undo.get_or_init(|| undo);
    }

    pub(crate) fn quota(&self) -> Option<u64> {
        let bytes = self.quota.load(Ordering::Relaxed);
        (bytes > 0).then_some(bytes)
    }

    pub(super) fn set_disk_usage(&self, usage: DiskUsage) {
        *locked(&self.disk) = usage;
    }

    /// Returns the size limits that follow from the disk's size, given that `reserved_bytes` must
    /// stay free.
    pub(crate) fn disk_budget(&self, reserved_bytes: u64) -> DiskBudget {
        DiskBudget::of(DiskUsage { reserved_bytes, ..*locked(&self.disk) })
    }

    /// Returns the options, with the memtable size reduced if the disk is small.
    ///
    /// The amount of garbage that value-log GC tolerates and the reserved disk space are both
    /// derived from the memtable size, so they shrink too.
    pub(crate) fn fitted_options(&self) -> StorageOptions {
        let fitting = self.disk_budget(0).memtable.max(MEMTABLE_BYTES_MIN);
        StorageOptions { memtable_bytes: self.options.memtable_bytes.min(fitting), ..self.options }
    }

    /// Returns the last measurement of the free disk space and of the size of the files.
    pub(crate) fn disk_usage(&self) -> DiskUsage {
        *locked(&self.disk)
    }

    pub(super) fn cached(&self, key: CacheKey) -> Option<Cached> {
        let item = self.cache.get()?.get(&key)?;
        self.counters.cache_hits.fetch_add(1, Ordering::Relaxed);
        Some(item)
    }

    pub(super) fn is_cached(&self, key: CacheKey) -> bool {
        self.cache.get().is_some_and(|cache| cache.contains_key(&key))
    }

    /// Returns the size of the items in the cache, in bytes.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cache.get().map_or(0, Cache::weight)
    }

    pub(super) fn add_to_cache(&self, key: CacheKey, item: Cached) {
        if self.options.cache_bytes > 0 {
            self.cache().insert(key, item);
        }
    }

    /// Returns `true` if the page cache can be expected to hold records of this total size. With the
    /// default cache size, they take at most two fifths of the memory.
    pub(crate) const fn fits_page_cache(&self, record_bytes: u64) -> bool {
        record_bytes / 2 <= self.options.cache_bytes
    }

    /// Lets the cache hold all records that fit into it, even if the page cache has them too.
    pub fn do_without_page_cache(&self) {
        if !self.lacks_page_cache.swap(true, Ordering::Relaxed)
            && self.options.cache_bytes > HOT_BYTES
        {
            self.cache().set_capacity(self.options.cache_bytes);
        }
    }

    /// Sizes the cache for a store that has these files, and `keys` whose records take `record_bytes`.
    pub(crate) fn fit_cache(&self, files: &FileSet, keys: u64, record_bytes: u64) {
        let bytes_max = self.options.cache_bytes;
        if bytes_max <= HOT_BYTES {
            return;
        }
        if !self.fits_page_cache(record_bytes) {
            return self.cache().set_capacity(bytes_max);
        }
        let mut useful = HOT_BYTES + keys * ITEM_BYTES;
        if self.lacks_page_cache.load(Ordering::Relaxed) {
            // Up to half of the cached records may have been replaced.
            useful = 2 * (useful + record_bytes);
        }
        self.cache().set_capacity(useful.min(bytes_max));
        // The cache would otherwise fill up with the contents of replaced files.
        let names: BTreeSet<u64> = files.names().collect();
        self.cache().retain(|(CacheKey::Page { file, .. } | CacheKey::Record { file, .. }), _| {
            names.contains(file)
        });
    }

    /// Returns `true` if an index with this many entries takes at most half of the cache.
    pub(crate) const fn caches_index(&self, entries: u64) -> bool {
        entries <= self.options.cache_bytes / 2 / ITEM_BYTES
    }

    fn cache(&self) -> &Cache<CacheKey, Cached, ByBytes, FixedState> {
        self.cache.get_or_init(|| {
            let bytes = self.options.cache_bytes;
            let mut options = OptionsBuilder::new();
            options
                .weight_capacity(bytes)
                .shards((bytes / SHARD_BYTES).clamp(1, SHARDS_MAX) as usize);
            let options = options.build().expect("the capacity is set");
            // A fixed hash seed makes cache misses reproducible in the simulator.
            Cache::with_options(
                options,
                ByBytes,
                FixedState::default(),
                DefaultLifecycle::default(),
            )
        })
    }
}

impl Weighter<CacheKey, Cached> for ByBytes {
    fn weight(&self, _: &CacheKey, item: &Cached) -> u64 {
        let bytes = match item {
            Cached::Page(page) => page.bytes(),
            Cached::Record(record) => record.size(),
        };
        ITEM_BYTES + bytes
    }
}
