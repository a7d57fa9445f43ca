//! An SSTable (sorted string table): an immutable file of sorted entries.
//!
//! The file is a B-tree that is written once, bottom-up. Besides a key and a value, each entry has
//! a *weight*: a number that can be summed over any key range without visiting the entries. Index
//! files use weights to count keys, and value-log files use them to measure the history.
//!
//! An inner page has one entry per child page. That entry holds the child's last key, the sum of
//! the child's weights, and a [`Pointer`] to the child. In an index file, the pointer is
//! followed by a [`Summary`] of the child and, if the child is a leaf, by its Bloom filter.
//!
//! The file contains only pages. The pointer to the root is part of the [`TableMetadata`], which is
//! stored in the checkpoint that lists the file.
//!
//! # Example
//!
//! Each entry is shown as its key and its weight:
//!
//! ```text
//! root              [ c +2 | f +1 ]
//!                     /        \
//! leaves   [ a +1 | b +1 | c 0 ]   [ d +1 | e -1 | f +1 ]
//! ```
//!
//! To sum the weights before `e`, take +2 from the root for the whole first leaf, then add +1 for
//! `d` from the second leaf. The result is 3, and the first leaf is never read.

mod backward;
mod cursor;
mod filter;
mod page;
mod salvage;
mod summary;
mod writer;

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use raftwright_replica::{ListedFile, Span, StateFile};
use xxhash_rust::xxh3::xxh3_64;

use super::storage::{CacheKey, Cached};
use super::{ReadMode, Revision, Storage};
pub(super) use backward::BackwardCursor;
pub(super) use cursor::Cursor;
pub(super) use filter::KeyHash;
pub(super) use page::{Entry, Key, Page, shared_bytes};
pub(crate) use salvage::read_unverified;
pub(super) use salvage::{Found, Gap};
pub(crate) use summary::Summary;
pub(super) use writer::SsTableWriter;

/// Maximum size of a page in bytes. The limit is this high because the last entry of a page can be
/// 16 MiB on its own.
const PAGE_BYTES_MAX: u32 = 32 << 20;

/// Upper bound of lz4's compression ratio. Checking it prevents a corrupt length from causing a
/// large allocation.
const COMPRESSION_MAX: u32 = 256;

/// Maximum size in bytes of a root page that stays in memory. Very long keys make a root larger, and
/// it then has to compete for the cache.
const PINNED_BYTES_MAX: u64 = 32 << 10;

/// What an SSTable contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableKind {
    /// Records in revision order.
    ValueLog = 1,
    /// Index entries in key order.
    Index = 2,
}

/// The location and checksum of a page.
///
/// ```text
/// offset u64 | stored bytes u32 | uncompressed bytes u32 | checksum u64
/// ```
///
/// The page is compressed with lz4 if the two sizes differ. The checksum is the XXH3 hash of the
/// stored bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Pointer {
    offset: u64,
    stored_bytes: u32,
    bytes: u32,
    checksum: u64,
}

/// An entry of an inner page.
struct Child<'a> {
    pointer: Pointer,
    summary: Summary,
    /// The Bloom filter of a leaf of an index file. Otherwise empty.
    filter: &'a [u8],
}

/// The description of an SSTable. It is stored in the checkpoint, so it is available without reading
/// the file.
///
/// ```text
/// kind u8 | height u8 | root pointer | entries u64 | value bytes u64 | weight i64 |
/// lowest revision u128 | highest revision u128
/// ```
#[derive(Clone, Copy, Debug)]
pub(super) struct TableMetadata {
    pub(super) kind: TableKind,
    /// Number of levels of inner pages. If it is 0, the root is a leaf.
    height: u8,
    root: Pointer,
    pub(super) entries: u64,
    /// Total size of all values in bytes.
    pub(super) value_bytes: u64,
    /// Sum of the weights of all entries.
    pub(super) weight: i64,
    /// Lowest revision in any key, as stored. Index files store their revisions inverted.
    pub(super) lowest: Revision,
    /// Highest revision in any key, as stored.
    pub(super) highest: Revision,
}

/// An open SSTable.
#[derive(derive_more::Debug)]
#[debug("SsTable({:016x})", file.name())]
pub(super) struct SsTable {
    pub(super) file: Arc<StateFile>,
    pub(super) metadata: TableMetadata,
    pub(super) storage: Arc<Storage>,
    /// The root page, if this is an index file. It is kept in memory so that the number of keys in a
    /// range can be estimated without disk I/O.
    root: Option<Arc<Page>>,
}

impl Pointer {
    /// Gets the page's bytes from `read`, verifies `checksum` and decodes them. `corrupt` creates the errors.
    fn read(
        self,
        checksum: Option<u64>,
        read: impl FnOnce(u64, usize) -> io::Result<Vec<u8>>,
        corrupt: impl Fn(&'static str) -> io::Error,
    ) -> io::Result<Page> {
        let Self { offset, stored_bytes, bytes, .. } = self;
        let bytes_max = PAGE_BYTES_MAX.min(stored_bytes.saturating_mul(COMPRESSION_MAX));
        if !(stored_bytes..=bytes_max).contains(&bytes) {
            return Err(corrupt("a page has an invalid size"));
        }
        let mut page = read(offset, stored_bytes as usize)?;
        if checksum.is_some_and(|expected| xxh3_64(&page) != expected) {
            return Err(corrupt("a page does not match its checksum"));
        }
        if stored_bytes != bytes {
            let plain = lz4_flex::block::decompress(&page, bytes as usize);
            page = plain.map_err(|_| corrupt("a page cannot be decompressed"))?;
        }
        Page::parse(page).ok_or_else(|| corrupt("a page is malformed"))
    }

    fn encode(self, to: &mut Vec<u8>) {
        to.put_u64_le(self.offset);
        to.put_u32_le(self.stored_bytes);
        to.put_u32_le(self.bytes);
        to.put_u64_le(self.checksum);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        Some(Self {
            offset: from.try_get_u64_le().ok()?,
            stored_bytes: from.try_get_u32_le().ok()?,
            bytes: from.try_get_u32_le().ok()?,
            checksum: from.try_get_u64_le().ok()?,
        })
    }
}

impl TableMetadata {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut to = vec![self.kind as u8, self.height];
        self.root.encode(&mut to);
        to.put_u64_le(self.entries);
        to.put_u64_le(self.value_bytes);
        to.put_i64_le(self.weight);
        to.put_u128_le(self.lowest.to_number());
        to.put_u128_le(self.highest.to_number());
        to
    }

    /// Decodes the metadata at the start of a file's label, and returns the rest of the label too.
    /// Returns `None` if it is malformed.
    pub(super) fn decode(mut from: &[u8]) -> Option<(Self, &[u8])> {
        let kind = from.try_get_u8().ok()?;
        let metadata = Self {
            kind: [TableKind::ValueLog, TableKind::Index]
                .into_iter()
                .find(|it| *it as u8 == kind)?,
            height: from.try_get_u8().ok()?,
            root: Pointer::decode(&mut from)?,
            entries: from.try_get_u64_le().ok()?,
            value_bytes: from.try_get_u64_le().ok()?,
            weight: from.try_get_i64_le().ok()?,
            lowest: Revision::from_number(from.try_get_u128_le().ok()?),
            highest: Revision::from_number(from.try_get_u128_le().ok()?),
        };
        // Limit the sizes so that summing them over all SSTables cannot overflow.
        let sizes = [metadata.entries, metadata.value_bytes, metadata.weight.unsigned_abs()];
        sizes.iter().all(|size| *size < 1 << 44).then_some((metadata, from))
    }
}

impl SsTable {
    pub(super) fn open(
        file: Arc<StateFile>,
        metadata: TableMetadata,
        storage: &Arc<Storage>,
    ) -> Arc<Self> {
        let mut table = Self { file, metadata, storage: Arc::clone(storage), root: None };
        // If the root is unreadable, the file is now marked as corrupt. The store can still be
        // opened, and only the reads that need this file fail.
        if metadata.kind == TableKind::Index
            && u64::from(metadata.root.bytes) <= PINNED_BYTES_MAX
            && let Ok(root) = table.read_page(metadata.root)
            && root.bytes() <= PINNED_BYTES_MAX
        {
            table.root = Some(Arc::new(root));
        }
        Arc::new(table)
    }

    /// Returns the entry for this SSTable in a checkpoint's file list. `describe` may append to
    /// its label.
    pub(super) fn listed(
        &self,
        span: Option<Span>,
        describe: impl FnOnce(&mut Vec<u8>),
    ) -> ListedFile {
        let mut label = self.metadata.encode();
        describe(&mut label);
        ListedFile { file: Arc::clone(&self.file), span, label: label.into() }
    }

    /// Marks the file as corrupt and returns the error for it. Used for content that the writer
    /// never produces.
    pub(super) fn corruption_error(&self, what: &str) -> io::Error {
        self.file.report_corruption(0, what)
    }

    /// Reads a page from disk, verifies its checksum and decompresses it.
    fn read_page(&self, pointer: Pointer) -> io::Result<Page> {
        self.read_page_with(pointer, Some(pointer.checksum))
    }

    /// Returns the value of the entry `key` without verifying the checksum of its leaf. A flipped
    /// bit spoils only one entry of a leaf, so the value may well be intact. The caller must verify
    /// it by other means.
    pub(super) fn unverified_value(&self, key: Key<'_>) -> io::Result<Option<Bytes>> {
        let Some(pointer) = self.find_leaf(key, None, ReadMode::Streaming)? else {
            return Ok(None);
        };
        let leaf = self.read_page_with(pointer, None)?;
        let at = leaf.find(key, 0);
        let is_found = at < leaf.len() && leaf.entry(at).key == key;
        Ok(is_found.then(|| Bytes::copy_from_slice(leaf.entry(at).value)))
    }

    fn read_page_with(&self, pointer: Pointer, checksum: Option<u64>) -> io::Result<Page> {
        let corrupt = |what| self.file.report_corruption(pointer.offset, what);
        pointer.read(checksum, |offset, length| self.file.read(offset, length), corrupt)
    }

    /// Reads a page from the page cache. Fails with `WouldBlock` even if the page is corrupt, because only a
    /// read that may wait can work around that.
    fn read_cached_page(&self, pointer: Pointer) -> io::Result<Page> {
        let would_block = || io::Error::from(io::ErrorKind::WouldBlock);
        let read = |offset, length| {
            self.file.read_cached(offset, length).map_err(|error| {
                if error.kind() == io::ErrorKind::Unsupported {
                    self.storage.do_without_page_cache();
                }
                would_block()
            })
        };
        pointer.read(Some(pointer.checksum), read, |_| would_block())
    }

    /// Returns a page from the cache or from disk. `height` is 0 for a leaf.
    fn page(&self, pointer: Pointer, height: u8, mode: ReadMode) -> io::Result<Arc<Page>> {
        // Value-log leaves are not cached. Their records are cached individually instead, because
        // the other records in a leaf belong to unrelated keys.
        let is_cached = height > 0 || self.metadata.kind == TableKind::Index;
        let key = CacheKey::Page { file: self.file.name(), offset: pointer.offset };
        if is_cached && let Some(Cached::Page(page)) = self.storage.cached(key) {
            return Ok(page);
        }
        let page = Arc::new(match mode {
            ReadMode::Fast => self.read_cached_page(pointer)?,
            ReadMode::Blocking | ReadMode::Streaming => self.read_page(pointer)?,
        });
        if mode != ReadMode::Streaming {
            self.storage.counters.count_cache_miss();
        }
        // Streaming reads normally do not fill the cache. The few inner pages of a value-log file
        // are an exception, because a scan in key order needs them again for every record.
        if is_cached && (mode != ReadMode::Streaming || self.metadata.kind == TableKind::ValueLog) {
            self.storage.add_to_cache(key, Cached::Page(Arc::clone(&page)));
        }
        Ok(page)
    }

    fn root(&self, mode: ReadMode) -> io::Result<Arc<Page>> {
        match &self.root {
            Some(root) => Ok(Arc::clone(root)),
            None => self.page(self.metadata.root, self.metadata.height, mode),
        }
    }

    /// Decodes an entry of an inner page.
    fn child<'a>(&self, entry: Entry<'a>) -> io::Result<Child<'a>> {
        let malformed = || self.corruption_error("a page pointer is malformed");
        let mut rest = entry.value;
        let pointer = Pointer::decode(&mut rest).ok_or_else(malformed)?;
        let summary = match self.metadata.kind {
            TableKind::Index => Summary::decode(&mut rest).ok_or_else(malformed)?,
            TableKind::ValueLog => Summary::ANY,
        };
        Ok(Child { pointer, summary, filter: rest })
    }

    /// Returns the pointer to the leaf that contains the first entry at or after `key`.
    ///
    /// Returns `None` if the inner pages show that there is no such entry, or if `hash` is given
    /// and the leaf's Bloom filter rules it out.
    fn find_leaf(
        &self,
        key: Key<'_>,
        hash: Option<KeyHash>,
        mode: ReadMode,
    ) -> io::Result<Option<Pointer>> {
        let mut pointer = self.metadata.root;
        for height in (1..=self.metadata.height).rev() {
            let page = if height == self.metadata.height {
                self.root(mode)?
            } else {
                self.page(pointer, height, mode)?
            };
            let at = page.find(key, 0);
            if at == page.len() {
                return Ok(None);
            }
            let child = self.child(page.entry(at))?;
            if hash.is_some_and(|hash| !hash.passes(child.filter)) {
                return Ok(None);
            }
            pointer = child.pointer;
        }
        Ok(Some(pointer))
    }

    /// Finds the first entry at or after `key` and returns the result of calling `read` on it.
    ///
    /// If only an exact match of `key.bytes` is of interest, pass its `hash`. The Bloom filter is
    /// then consulted, and the result may be `None` if there is no exact match.
    pub(super) fn read_first<T>(
        &self,
        key: Key<'_>,
        hash: Option<KeyHash>,
        mode: ReadMode,
        read: impl FnOnce(Entry<'_>) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let Some(pointer) = self.find_leaf(key, hash, mode)? else { return Ok(None) };
        let leaf =
            if self.metadata.height == 0 { self.root(mode)? } else { self.page(pointer, 0, mode)? };
        let at = leaf.find(key, 0);
        if at == leaf.len() {
            return Ok(None);
        }
        Ok(read(leaf.entry(at)))
    }

    /// Starts reading the leaf for `key` from disk in the background, unless it is cached. Returns
    /// `false` if there is no such leaf. `hash` is as for [`Self::read_first`].
    pub(super) fn prefetch(
        &self,
        key: Key<'_>,
        hash: Option<KeyHash>,
        mode: ReadMode,
    ) -> io::Result<bool> {
        let Some(leaf) = self.find_leaf(key, hash, mode)? else { return Ok(false) };
        if !self.storage.is_cached(CacheKey::Page { file: self.file.name(), offset: leaf.offset }) {
            self.file.prefetch(leaf.offset, leaf.stored_bytes.into());
        }
        Ok(true)
    }

    /// Returns the sum of the weights of all entries before `key`.
    pub(super) fn weight_before(&self, key: Key<'_>, mode: ReadMode) -> io::Result<i64> {
        let mut sum = 0;
        self.add_weight_before(key, mode, &mut sum)?;
        Ok(sum)
    }

    /// Estimates [`Self::weight_before`] without disk I/O, by ignoring the pages that are not in
    /// memory.
    pub(super) fn estimate_weight_before(&self, key: Key<'_>) -> i64 {
        let mut sum = 0;
        // The descent fails at the first page that is not cached. The partial sum is the estimate.
        let _exact = self.add_weight_before(key, ReadMode::Fast, &mut sum);
        sum
    }

    /// Descends from the root towards `key`, and at each level adds the weights to the left of the
    /// path to `sum`.
    fn add_weight_before(&self, key: Key<'_>, mode: ReadMode, sum: &mut i64) -> io::Result<()> {
        let mut page = self.root(mode)?;
        for height in (0..=self.metadata.height).rev() {
            let at = page.find(key, 0);
            *sum = sum.wrapping_add(page.weight_before(at));
            if height == 0 || at == page.len() {
                break;
            }
            page = self.page(self.child(page.entry(at))?.pointer, height - 1, mode)?;
        }
        Ok(())
    }
}
