//! An SSTable (sorted string table): a file of sorted entries, as a B-tree that is written once from its leaves to its root.
//!
//! An entry of an inner page has the last key and the sum of the weights of the page below it. Its value is a [`Pointer`]
//! to that page, and in a sorted run the filter of a leaf. The file has only pages: the checkpoint has the [`TableMetadata`].

mod cursor;
mod filter;
mod page;
mod writer;

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use raftwright_server::{ListedFile, Span, StateFile};
use xxhash_rust::xxh3::xxh3_64;

use super::storage::{CacheKey, Cached};
use super::{ReadMode, Revision, Storage};
pub(super) use cursor::Cursor;
pub(super) use filter::KeyHash;
pub(super) use page::{Entry, Key, Page};
pub(super) use writer::SsTableWriter;

/// Upper limit for the bytes of a page. It may end with an entry of 16 MiB.
const PAGE_BYTES_MAX: u32 = 32 << 20;

/// lz4 shrinks nothing by more than this factor, so a damaged length allocates little.
const COMPRESSION_MAX: u32 = 256;

/// What the entries of an SSTable are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableKind {
    ValueLog = 1,
    /// A sorted run of all keys.
    Keys = 2,
    /// A sorted run of the keys that have a lease.
    Leased = 3,
    Spool = 4,
}

/// The location and the checksum of a page: `offset u64 | stored bytes u32 | bytes u32 | checksum u64`. The page is
/// compressed with lz4 if its two sizes differ. The checksum is the XXH3 of the stored bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Pointer {
    offset: u64,
    stored_bytes: u32,
    bytes: u32,
    checksum: u64,
}

/// What is known of an SSTable without reading it: `kind u8 | height u8 | root | entries u64 | bytes of the values u64 |
/// weight i64 | lowest revision u128 | highest revision u128`.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableMetadata {
    pub(super) kind: TableKind,
    /// Number of levels of inner pages.
    height: u8,
    root: Pointer,
    pub(super) entries: u64,
    pub(super) value_bytes: u64,
    pub(super) weight: i64,
    /// Bounds of the revisions in the keys, both included.
    pub(super) lowest: Revision,
    pub(super) highest: Revision,
}

/// An open SSTable.
#[derive(derive_more::Debug)]
#[debug("SsTable({:016x})", file.name())]
pub(super) struct SsTable {
    pub(super) file: Arc<StateFile>,
    pub(super) metadata: TableMetadata,
    pub(super) storage: Arc<Storage>,
    /// The root of a sorted run stays in memory, so that the size of a range can always be estimated.
    root: Option<Arc<Page>>,
}

impl TableKind {
    const fn is_run(self) -> bool {
        matches!(self, Self::Keys | Self::Leased)
    }
}

impl Pointer {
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
    pub(super) fn encode(&self) -> Bytes {
        let mut to = vec![self.kind as u8, self.height];
        self.root.encode(&mut to);
        to.put_u64_le(self.entries);
        to.put_u64_le(self.value_bytes);
        to.put_i64_le(self.weight);
        to.put_u128_le(self.lowest.to_number());
        to.put_u128_le(self.highest.to_number());
        to.into()
    }

    pub(super) fn decode(mut from: &[u8]) -> Option<Self> {
        let kind = from.try_get_u8().ok()?;
        let metadata = Self {
            kind: [TableKind::ValueLog, TableKind::Keys, TableKind::Leased, TableKind::Spool]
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
        // The sums of the metadata of all tables must not overflow.
        let sizes = [metadata.entries, metadata.value_bytes, metadata.weight.unsigned_abs()];
        (from.is_empty() && sizes.iter().all(|size| *size < 1 << 44)).then_some(metadata)
    }
}

impl SsTable {
    pub(super) fn open(
        file: Arc<StateFile>,
        metadata: TableMetadata,
        storage: &Arc<Storage>,
    ) -> io::Result<Arc<Self>> {
        let mut table = Self { file, metadata, storage: Arc::clone(storage), root: None };
        if metadata.kind.is_run() {
            table.root = Some(Arc::new(table.read_page(metadata.root)?));
        }
        Ok(Arc::new(table))
    }

    /// Returns its row in the list of a checkpoint.
    pub(super) fn listed(&self, span: Option<Span>) -> ListedFile {
        ListedFile { file: Arc::clone(&self.file), span, label: self.metadata.encode() }
    }

    /// Reports that the SSTable has something that no writer puts there.
    pub(super) fn damage(&self, what: &str) -> io::Error {
        self.file.report_damage(0, what)
    }

    fn read_page(&self, pointer: Pointer) -> io::Result<Page> {
        let Pointer { offset, stored_bytes, bytes, checksum } = pointer;
        let damage = |what| self.file.report_damage(offset, what);
        if !(stored_bytes..=PAGE_BYTES_MAX.min(stored_bytes.saturating_mul(COMPRESSION_MAX)))
            .contains(&bytes)
        {
            return Err(damage("a page has an impossible size"));
        }
        let mut page = self.file.read(offset, stored_bytes as usize)?;
        if xxh3_64(&page) != checksum {
            return Err(damage("a page does not match its checksum"));
        }
        if stored_bytes != bytes {
            let plain = lz4_flex::block::decompress(&page, bytes as usize);
            page = plain.map_err(|_| damage("a page cannot be decompressed"))?;
        }
        Page::parse(page).ok_or_else(|| damage("a page is malformed"))
    }

    /// Returns a page from the cache or from the disk. `height` is 0 for a leaf.
    fn page(&self, pointer: Pointer, height: u8, mode: ReadMode) -> io::Result<Arc<Page>> {
        // The records of a value-log file are cached one by one, because their neighbours have other keys.
        let is_cached = height > 0 || self.metadata.kind.is_run();
        let key = CacheKey::Page { file: self.file.name(), offset: pointer.offset };
        if is_cached && let Some(Cached::Page(page)) = self.storage.cached(key) {
            return Ok(page);
        }
        mode.allow_waiting()?;
        let page = Arc::new(self.read_page(pointer)?);
        // A scan in the order of the keys comes back to the few inner pages of a value-log file for each record.
        if is_cached && (mode == ReadMode::Blocking || self.metadata.kind == TableKind::ValueLog) {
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

    /// Returns the pointer and the filter in an entry of an inner page.
    fn child<'a>(&self, entry: Entry<'a>) -> io::Result<(Pointer, &'a [u8])> {
        let mut rest = entry.value;
        let pointer =
            Pointer::decode(&mut rest).ok_or_else(|| self.damage("a pointer is malformed"))?;
        Ok((pointer, rest))
    }

    /// Returns the pointer to the leaf that has the first entry from a key on. Returns `None` if there is no such entry,
    /// or if the filter of the leaf proves that it lacks the key with this hash.
    fn find_leaf(
        &self,
        key: Key<'_>,
        hash: Option<KeyHash>,
        mode: ReadMode,
    ) -> io::Result<Option<Pointer>> {
        let mut pointer = self.metadata.root;
        for height in (1..=self.metadata.height).rev() {
            let page = match height == self.metadata.height {
                true => self.root(mode)?,
                false => self.page(pointer, height, mode)?,
            };
            let at = page.find(key, 0);
            if at == page.len() {
                return Ok(None);
            }
            let (child, filter) = self.child(page.entry(at))?;
            if hash.is_some_and(|hash| !hash.passes(filter)) {
                return Ok(None);
            }
            pointer = child;
        }
        Ok(Some(pointer))
    }

    /// Passes the first entry from a key on to `read`. With the `hash` of its bytes, an entry with other bytes may be
    /// passed over.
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
        Ok((at < leaf.len()).then(|| leaf.entry(at)).and_then(read))
    }

    /// Lets the disk begin to read the leaf of a key.
    pub(super) fn prefetch(&self, key: Key<'_>, mode: ReadMode) -> io::Result<()> {
        if let Some(leaf) = self.find_leaf(key, None, mode)? {
            self.file.prefetch(leaf.offset, leaf.stored_bytes.into());
        }
        Ok(())
    }

    /// Returns the sum of the weights of the entries before a key.
    pub(super) fn weight_before(&self, key: Key<'_>, mode: ReadMode) -> io::Result<i64> {
        let mut sum = 0;
        self.add_weight_before(key, mode, &mut sum).map(|()| sum)
    }

    /// Like [`Self::weight_before`], but leaves out the pages that are not in memory.
    pub(super) fn estimate_weight_before(&self, key: Key<'_>) -> i64 {
        let mut sum = 0;
        let _exact = self.add_weight_before(key, ReadMode::Fast, &mut sum);
        sum
    }

    fn add_weight_before(&self, key: Key<'_>, mode: ReadMode, sum: &mut i64) -> io::Result<()> {
        let mut page = self.root(mode)?;
        for height in (0..=self.metadata.height).rev() {
            let at = page.find(key, 0);
            *sum = sum.wrapping_add(page.weight_before(at));
            if height == 0 || at == page.len() {
                break;
            }
            page = self.page(self.child(page.entry(at))?.0, height - 1, mode)?;
        }
        Ok(())
    }
}
