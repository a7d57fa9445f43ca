//! Writes an SSTable from entries that arrive in sorted order.
//!
//! The writer builds the B-tree bottom-up and keeps only one open page per level in memory. When a
//! page is full, it is appended to the file, and a pointer to it is added to the open page one
//! level up.

use std::io;
use std::sync::Arc;

use raftwright_replica::{StateFileWriter, StateFiles, Writing};
use xxhash_rust::xxh3::xxh3_64;

use super::filter::append_filter;
use super::page::PageBuilder;
use super::{Entry, KeyHash, Pointer, SsTable, Summary, TableKind, TableMetadata};
use crate::Record;
use crate::lsm::index_entry::summary_of;
use crate::lsm::{Revision, Storage};

/// Writes one SSTable. The file is not created until the first page is written.
#[derive(Debug)]
pub(crate) struct SsTableWriter {
    dir: StateFiles,
    writing: Writing,
    storage: Arc<Storage>,
    file: Option<StateFileWriter>,
    metadata: TableMetadata,
    /// The open page of each level. The leaf is at index 0.
    levels: Vec<OpenPage>,
    /// Hashes of the keys in the open leaf, for its Bloom filter. Only used for the index.
    hashes: Vec<KeyHash>,
    /// Whether the open leaf of a value-log file has only tombstones.
    has_only_tombstones: bool,
    /// Scratch buffer for a compressed page or for the value of an inner entry.
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct OpenPage {
    page: PageBuilder,
    /// Describes the index entries in and below the page.
    summary: Summary,
}

impl Default for OpenPage {
    fn default() -> Self {
        Self { page: PageBuilder::default(), summary: Summary::EMPTY }
    }
}

impl SsTableWriter {
    pub(in crate::lsm) fn new(
        kind: TableKind,
        dir: &StateFiles,
        writing: Writing,
        storage: &Arc<Storage>,
    ) -> Self {
        let metadata = TableMetadata {
            kind,
            height: 0,
            root: Pointer::default(),
            entries: 0,
            value_bytes: 0,
            weight: 0,
            lowest: Revision::default().inverted(),
            highest: Revision::default(),
        };
        Self {
            dir: dir.clone(),
            writing,
            storage: Arc::clone(storage),
            file: None,
            metadata,
            levels: vec![OpenPage::default()],
            hashes: Vec::new(),
            has_only_tombstones: kind == TableKind::ValueLog,
            buffer: Vec::new(),
        }
    }

    pub(crate) const fn value_bytes(&self) -> u64 {
        self.metadata.value_bytes
    }

    /// Returns the size of the file so far, including the open leaf, in bytes.
    pub(crate) fn file_bytes(&self) -> u64 {
        let written = self.file.as_ref().map_or(0, StateFileWriter::bytes);
        written + self.levels[0].page.encoded_bytes() as u64
    }

    /// Adds an entry. Its key must be greater than all keys added before.
    pub(crate) fn push(&mut self, entry: Entry<'_>) -> io::Result<()> {
        // A large entry gets its own leaf, so that reading a small neighbor does not read it too.
        let is_large = entry.decoded_bytes() >= 2 * self.storage.options.page_bytes;
        if self.is_full(0) || is_large && self.levels[0].page.len() > 0 {
            self.close_page(0)?;
        }
        let metadata = &mut self.metadata;
        metadata.entries += 1;
        metadata.value_bytes += entry.value.len() as u64;
        metadata.weight = metadata.weight.wrapping_add(entry.weight);
        metadata.lowest = metadata.lowest.min(entry.key.rev);
        metadata.highest = metadata.highest.max(entry.key.rev);
        if metadata.kind == TableKind::Index {
            self.hashes.push(KeyHash::of(entry.key.bytes));
            self.levels[0].summary.add(summary_of(entry));
        }
        self.has_only_tombstones &= Record::is_encoded_tombstone(entry.value);
        self.levels[0].page.push(entry);
        Ok(())
    }

    /// Writes the remaining pages, makes the file durable, and opens it for reading. Returns `None`
    /// if no entry was added.
    pub(in crate::lsm) fn finish(mut self) -> io::Result<Option<Arc<SsTable>>> {
        if self.metadata.entries == 0 {
            return Ok(None);
        }
        let mut height = 0;
        while height + 1 < self.levels.len() {
            self.close_page(height)?;
            height += 1;
        }
        assert_eq!(
            self.levels[height].page.weight, self.metadata.weight,
            "the root must sum all weights"
        );
        let root = self.write_page(height)?;
        let metadata = TableMetadata { height: height as u8, root, ..self.metadata };
        let Some(file) = self.file else { return Ok(None) };
        Ok(Some(SsTable::open(file.finish()?, metadata, &self.storage)))
    }

    /// Returns `true` if the open page at `height` must be closed before it gets another entry.
    ///
    /// An inner page always takes at least two entries. Otherwise, with very long keys, the levels
    /// would never converge to a single root.
    fn is_full(&self, height: usize) -> bool {
        let page = &self.levels[height].page;
        page.decoded_bytes() >= self.storage.options.page_bytes && (height == 0 || page.len() >= 2)
    }

    /// Writes the open page at `height` and adds a pointer to it to the level above.
    fn close_page(&mut self, height: usize) -> io::Result<()> {
        if height + 1 == self.levels.len() {
            self.levels.push(OpenPage::default());
        } else if self.is_full(height + 1) {
            self.close_page(height + 1)?;
        }
        let pointer = self.write_page(height)?;
        self.buffer.clear();
        pointer.encode(&mut self.buffer);
        let summary = std::mem::replace(&mut self.levels[height].summary, Summary::EMPTY);
        if self.metadata.kind == TableKind::Index {
            summary.encode(&mut self.buffer);
        }
        if height == 0 {
            self.has_only_tombstones = self.metadata.kind == TableKind::ValueLog;
            self.hashes.dedup();
            append_filter(&self.hashes, &mut self.buffer);
            self.hashes.clear();
        }

        let (lower, upper) = self.levels.split_at_mut(height + 1);
        let page = &mut lower[height].page;
        upper[0].page.push(Entry {
            key: page.last_key(),
            weight: page.weight,
            value: &self.buffer,
        });
        upper[0].summary.add(summary);
        page.clear();
        Ok(())
    }

    /// Appends the open page at `height` to the file, compressed if that pays off.
    fn write_page(&mut self, height: usize) -> io::Result<Pointer> {
        // A flipped bit spoils all records of a compressed page, so compression is optional.
        // Tombstones are always compressed, because deleting keys must need little disk space.
        let compresses = self.storage.options.compresses || height == 0 && self.has_only_tombstones;
        let page = self.levels[height].page.finish();
        let mut stored = page;
        if compresses {
            self.buffer.resize(lz4_flex::block::get_maximum_output_size(page.len()), 0);
            let bytes =
                lz4_flex::block::compress_into(page, &mut self.buffer).map_err(io::Error::other)?;
            // Saving an eighth or less is not worth decompressing the page on every read.
            if bytes < page.len() - page.len() / 8 {
                stored = &self.buffer[..bytes];
            }
        }

        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.dir.create(self.writing)?),
        };
        let offset = file.bytes();
        file.append(stored)?;
        let (stored_bytes, bytes) = (stored.len() as u32, page.len() as u32);
        Ok(Pointer { offset, stored_bytes, bytes, checksum: xxh3_64(stored) })
    }
}
