//! Reads what remains of a corrupt SSTable.
//!
//! A normal read stops at the first corrupt page. This walk continues, and describes each run of
//! unreadable leaves as a [`Gap`]. It returns only entries from leaves that match their checksum.
//!
//! A corrupt inner page would hide all leaves below it, although most of its pointers are usually
//! intact. The walk therefore tries every position in such a page as a pointer. A wrong guess does
//! no harm, because a pointer contains the checksum of its page.

use std::io;
use std::ops::{Range, RangeInclusive};

use raftwright_replica::StateFile;

use super::page::{HEADER_BYTES_MAX, Header};
use super::{Entry, Key, KeyHash, PAGE_BYTES_MAX, Page, Pointer, SsTable};
use crate::lsm::Revision;
use crate::lsm::tree::locked;

/// Size of the chunks in which [`SsTable::search_entries`] reads a file.
const SEARCH_BYTES: usize = 256 << 10;

/// The unit in which a disk fails to read, in bytes.
const SECTOR_BYTES: u64 = 512;

/// What a walk over an [`SsTable`] finds, in key order. Any page may be corrupt, even the root.
pub(in crate::lsm) enum Found<'a> {
    Entry(Entry<'a>),
    Gap(Gap),
}

/// Consecutive leaves that cannot be read.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Gap {
    /// The last readable key before the gap, unless the gap starts the table.
    pub(in crate::lsm) after: Option<(Vec<u8>, Revision)>,
    /// The first readable key after the gap, unless the gap ends the table.
    pub(in crate::lsm) before: Option<(Vec<u8>, Revision)>,
    /// The Bloom filters of the leaves. An empty filter stands for leaves with an unknown filter.
    filters: Vec<Vec<u8>>,
    /// The pointers to the leaves, as far as they are known.
    leaves: Vec<Pointer>,
    /// The part of the file that contains the leaves.
    bytes: Range<u64>,
}

struct Walk<'a> {
    table: &'a SsTable,
    visit: &'a mut dyn FnMut(Found<'_>) -> io::Result<()>,
    progress: &'a dyn Fn(u64),
    /// No unvisited leaf starts before this offset, because leaves are written in key order.
    offset: u64,
    last_key: Option<(Vec<u8>, Revision)>,
    /// What was unreadable since the last readable leaf.
    gap: Option<Gap>,
}

/// Reads a part of a file without verifying it. Sectors that are unreadable or missing are returned
/// as zeros.
pub(crate) fn read_unverified(file: &StateFile, bytes: Range<u64>) -> Vec<u8> {
    let Range { start, end } = bytes;
    let length = end.saturating_sub(start) as usize;
    if let Ok(all) = file.read(start, length) {
        return all;
    }
    let mut all = Vec::with_capacity(length);
    let mut offset = start;
    while offset < end {
        let length = (SECTOR_BYTES - offset % SECTOR_BYTES).min(end - offset);
        // The callers verify or report these bytes, so the reason for a failure does not matter.
        all.extend(file.read(offset, length as usize).unwrap_or_else(|_| vec![0; length as usize]));
        offset += length;
    }
    all
}

impl Gap {
    /// Returns `false` if the Bloom filters prove that the gap has no entry with these key bytes.
    pub(in crate::lsm) fn may_contain(&self, key: &[u8]) -> bool {
        let hash = KeyHash::of(key);
        self.filters.iter().any(|filter| hash.passes(filter))
    }
}

impl Pointer {
    const fn end(self) -> u64 {
        self.offset.saturating_add(self.stored_bytes as u64)
    }
}

impl SsTable {
    /// Passes all readable entries and the gaps between them to `visit`. Calls `progress` with the
    /// number of bytes read so far. Only errors from `visit` are returned.
    pub(in crate::lsm) fn walk(
        &self,
        progress: &dyn Fn(u64),
        visit: &mut dyn FnMut(Found<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut walk = Walk { table: self, visit, progress, offset: 0, last_key: None, gap: None };
        walk.follow(self.metadata.root, self.metadata.height, &[])?;
        walk.close_gap(None, self.file.bytes())
    }

    /// Returns the unverified contents of a gap, decompressed as far as possible.
    pub(in crate::lsm) fn contents(&self, gap: &Gap) -> Vec<u8> {
        let mut contents = Vec::new();
        let mut offset = gap.bytes.start;
        for leaf in &gap.leaves {
            contents.extend(read_unverified(&self.file, offset..leaf.offset));
            contents.extend(self.read_unverified_page(*leaf));
            offset = leaf.end();
        }
        contents.extend(read_unverified(&self.file, offset..gap.bytes.end));
        contents
    }

    /// Finds the uncompressed entries of a value-log file without its inner pages, which a truncated
    /// file has lost. Calls `visit` with the revision and the value's offset for everything that
    /// looks like a `wanted` entry. The caller must verify the values.
    ///
    /// A repair searches the file once for each batch. Only the first search reads all of it, and
    /// later ones skip the chunks that have no wanted revision.
    pub(in crate::lsm) fn search_entries(
        &self,
        wanted: &RangeInclusive<Revision>,
        mut visit: impl FnMut(Revision, u64),
    ) {
        let searched = || locked(&self.storage.searched_chunks);
        let possible = self.metadata.lowest..=self.metadata.highest;
        for start in (0..self.file.bytes()).step_by(SEARCH_BYTES) {
            let chunk = (self.file.name(), start);
            let known = searched().get(&chunk).copied();
            if known.is_some_and(|(low, high)| high < *wanted.start() || low > *wanted.end()) {
                continue;
            }
            // Chunks overlap, so that each header is completely within one of them.
            let length = (self.file.bytes() - start).min((SEARCH_BYTES + HEADER_BYTES_MAX) as u64);
            let bytes = self.read_prefix(start, length as usize);
            let (mut low, mut high) = (Revision::default().inverted(), Revision::default());
            for (offset, mut window) in (start..).zip(bytes.windows(HEADER_BYTES_MAX)) {
                let has_empty_key = matches!(window, [0, 0, 1..=0xff, ..]);
                if has_empty_key
                    && let Some(Header { rev, .. }) = Header::take(&mut window)
                    && possible.contains(&rev)
                {
                    (low, high) = (low.min(rev), high.max(rev));
                    if wanted.contains(&rev) {
                        visit(rev, offset + (HEADER_BYTES_MAX - window.len()) as u64);
                    }
                }
            }
            if bytes.len() < length as usize {
                return;
            }
            searched().insert(chunk, (low, high));
        }
    }

    /// Reads up to `length` bytes, and stops at the first that is unreadable.
    fn read_prefix(&self, offset: u64, length: usize) -> Vec<u8> {
        let (mut bytes, mut step) = (Vec::new(), length);
        while step > 0 {
            match self.file.read(offset + bytes.len() as u64, step) {
                Ok(more) => bytes.extend(more),
                // Smaller reads approach the point at which the file ends.
                Err(_) => step /= 2,
            }
            step = step.min(length - bytes.len());
        }
        bytes
    }

    /// Returns the bytes of a page that does not match its checksum.
    fn read_unverified_page(&self, pointer: Pointer) -> Vec<u8> {
        let stored =
            read_unverified(&self.file, pointer.offset..pointer.end().min(self.file.bytes()));
        if pointer.stored_bytes == pointer.bytes {
            return stored;
        }
        let mut page = vec![0; pointer.bytes.min(PAGE_BYTES_MAX) as usize];
        // If decompression fails, the bytes before the corruption are still useful.
        let _is_complete = lz4_flex::block::decompress_into(&stored, &mut page).is_ok();
        page
    }
}

impl Walk<'_> {
    /// Visits the page at `pointer` and everything below it. `filter` is the Bloom filter of a
    /// leaf.
    fn follow(&mut self, pointer: Pointer, height: u8, filter: &[u8]) -> io::Result<()> {
        match self.table.read_page(pointer) {
            Ok(page) => self.visit_page(&page, pointer, height)?,
            Err(_) if height == 0 => self.note_unreadable(filter).leaves.push(pointer),
            Err(_) => self.guess_children(pointer, height)?,
        }
        Ok(())
    }

    fn visit_page(&mut self, page: &Page, pointer: Pointer, height: u8) -> io::Result<()> {
        if height == 0 {
            return self.visit_leaf(page, pointer);
        }
        for at in 0..page.len() {
            let child = self.table.child(page.entry(at))?;
            self.follow(child.pointer, height - 1, child.filter)?;
        }
        self.pass_inner_page(pointer);
        Ok(())
    }

    fn visit_leaf(&mut self, leaf: &Page, pointer: Pointer) -> io::Result<()> {
        let owned = |key: Key<'_>| (key.bytes.to_vec(), key.rev);
        self.close_gap(Some(owned(leaf.entry(0).key)), pointer.offset)?;
        for at in 0..leaf.len() {
            (self.visit)(Found::Entry(leaf.entry(at)))?;
        }
        self.last_key = Some(owned(leaf.entry(leaf.len() - 1).key));
        self.offset = pointer.end();
        (self.progress)(self.offset);
        Ok(())
    }

    /// Visits the children of a corrupt inner page whose pointers are still intact.
    fn guess_children(&mut self, parent: Pointer, height: u8) -> io::Result<()> {
        let bytes = self.table.read_unverified_page(parent);
        self.note_unreadable(&[]);
        for at in 0..bytes.len() {
            if let Some(child) = Pointer::decode(&mut &bytes[at..])
                && child.offset >= self.offset
                && child.end() <= parent.offset
                && (1..=child.bytes).contains(&child.stored_bytes)
                && let Ok(page) = self.table.read_page(child)
            {
                self.visit_page(&page, child, height - 1)?;
                // The pointer to the next child may be the corrupt one.
                self.note_unreadable(&[]);
            }
        }
        self.pass_inner_page(parent);
        Ok(())
    }

    fn pass_inner_page(&mut self, pointer: Pointer) {
        if pointer.offset == self.offset {
            self.offset = pointer.end();
        }
    }

    fn note_unreadable(&mut self, filter: &[u8]) -> &mut Gap {
        let gap = self.gap.get_or_insert_default();
        gap.filters.push(filter.to_vec());
        gap
    }

    /// Reports the open gap, which ends at the key `before` and the offset `end`. If it has no
    /// bytes, no leaf can be missing.
    fn close_gap(&mut self, before: Option<(Vec<u8>, Revision)>, end: u64) -> io::Result<()> {
        match self.gap.take() {
            Some(gap) if self.offset != end => {
                let (after, bytes) = (self.last_key.clone(), self.offset..end);
                (self.visit)(Found::Gap(Gap { after, before, bytes, ..gap }))
            }
            _ => Ok(()),
        }
    }
}
