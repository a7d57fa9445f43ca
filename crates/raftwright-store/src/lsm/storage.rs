//! The settings of the map's files, and the cache of their pages and records.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use raftwright_server::disk_budget::{DiskBudget, DiskUsage};

use super::Revision;
use super::sstable::Page;
use super::tree::locked;
use crate::Record;

/// Memory that the cache needs for an item besides its bytes.
const ITEM_BYTES: u64 = 128;

/// Bytes of the cache for each of its locks. An item must fit into one such part.
const SHARD_BYTES: u64 = 32 << 20;
const SHARDS_MAX: u64 = 16;

/// Smallest size at which a memtable is full, unless the options ask for less.
const MEMTABLE_BYTES_MIN: u64 = 64 << 10;

/// Sizes of the map's memory and files. Members may differ in them, and no answer depends on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageOptions {
    /// Bytes of pages and records that are cached.
    pub cache_bytes: u64,
    /// Bytes of memory up to which the whole map stays there, so that no read uses the files.
    pub in_memory_bytes: u64,
    /// Bytes of memory at which the changes are flushed. Up to four times as many wait for that.
    pub memtable_bytes: u64,
    /// Bytes at which a page of a file is full.
    pub page_bytes: usize,
    /// The records in new files are compressed with lz4. The index always is.
    pub compresses: bool,
}

/// How long a read may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// It uses only memory, and little time. Otherwise it fails, and can be repeated on another thread.
    Fast,
    /// It may wait for the disk.
    Blocking,
    /// It may wait for the disk, and reads so much that it must not displace what is in the cache.
    Streaming,
}

/// What the stores of one server share: a server has two while it installs a snapshot.
#[derive(derive_more::Debug, Default)]
pub struct Storage {
    pub(crate) options: StorageOptions,
    /// See [`Self::set_quota`]; 0 if there is none.
    quota: AtomicU64,
    /// The free space and the size of the files, when they were last measured.
    disk: Mutex<DiskUsage>,
    /// Created by the first read, which a small store never makes.
    #[debug(skip)]
    cache: OnceLock<Cache<CacheKey, Cached, ByBytes, FixedState>>,
}

/// The name of a file, and the position of an item in it.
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

#[derive(Clone, Copy)]
struct ByBytes;

impl StorageOptions {
    /// Returns the options for a process that may use this many bytes of memory. The operating system caches the files,
    /// too, so most of the memory is left to it.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        Self::for_cache(bytes / 5)
    }

    /// Returns the options for a cache of this many bytes.
    #[must_use]
    pub fn for_cache(cache_bytes: u64) -> Self {
        Self {
            cache_bytes,
            // A start loads this much in about a second.
            in_memory_bytes: cache_bytes.min(256 << 20),
            // A start replays the changes of a memtable or two, and reads the index for each.
            memtable_bytes: (cache_bytes / 8).clamp(MEMTABLE_BYTES_MIN, 32 << 20),
            page_bytes: 8 << 10,
            compresses: false,
        }
    }

    /// Returns the bytes of keys and history that this many files can hold. With dead records, those take twice as much.
    #[must_use]
    pub const fn bytes_in_files(&self, files: u64) -> u64 {
        files.saturating_mul(self.memtable_bytes / 2)
    }

    /// Returns the bytes of records at which a value-log file is full.
    pub(super) const fn value_log_file_bytes(&self) -> u64 {
        4 * self.memtable_bytes
    }

    /// Returns the number of revisions that a pass over the index may collect. They take an eighth of the cache's size.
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
    /// Returns the error of a fast read, unless this one may take longer.
    pub(crate) fn allow_waiting(self) -> io::Result<()> {
        if self == Self::Fast { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }
}

impl Storage {
    /// Creates the storage for the stores of one server.
    #[must_use]
    pub fn new(options: StorageOptions) -> Arc<Self> {
        Arc::new(Self { options, ..Self::default() })
    }

    /// Sets the quota of the map, which may change while the server runs. It replaces [`Limits::map_bytes_max`](crate::Limits).
    pub fn set_quota(&self, bytes: u64) {
        self.quota.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn quota(&self) -> Option<u64> {
        Some(self.quota.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(super) fn set_disk_usage(&self, usage: DiskUsage) {
        *locked(&self.disk) = usage;
    }

    /// Returns the limits for the files, if they need this reserve.
    pub(crate) fn disk_budget(&self, reserved_bytes: u64) -> DiskBudget {
        DiskBudget::of(DiskUsage { reserved_bytes, ..*locked(&self.disk) })
    }

    /// Returns the options with a memtable that suits the disk. The tolerated garbage and the reserve follow from it.
    pub(crate) fn fitted_options(&self) -> StorageOptions {
        let fitting = self.disk_budget(0).memtable.max(MEMTABLE_BYTES_MIN);
        StorageOptions { memtable_bytes: self.options.memtable_bytes.min(fitting), ..self.options }
    }

    pub(super) fn cached(&self, key: CacheKey) -> Option<Cached> {
        self.cache.get()?.get(&key)
    }

    pub(super) fn add_to_cache(&self, key: CacheKey, item: Cached) {
        let bytes = self.options.cache_bytes;
        let create = || {
            let mut options = OptionsBuilder::new();
            options
                .weight_capacity(bytes)
                .shards((bytes / SHARD_BYTES).clamp(1, SHARDS_MAX) as usize);
            let options = options.build().expect("the capacity is set");
            // With a fixed hash, the same reads miss in each run of the simulator.
            Cache::with_options(
                options,
                ByBytes,
                FixedState::default(),
                DefaultLifecycle::default(),
            )
        };
        if bytes > 0 {
            self.cache.get_or_init(create).insert(key, item);
        }
    }
}

impl Weighter<CacheKey, Cached> for ByBytes {
    fn weight(&self, _: &CacheKey, item: &Cached) -> u64 {
        ITEM_BYTES
            + match item {
                Cached::Page(page) => page.bytes(),
                Cached::Record(record) => record.size(),
            }
    }
}
