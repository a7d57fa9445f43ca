//! Writes an SSTable from sorted entries, with one page of each level in memory.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFileWriter, StateFiles, Writing};
use xxhash_rust::xxh3::xxh3_64;

use super::filter::append_filter;
use super::page::PageBuilder;
use super::{Entry, KeyHash, Pointer, SsTable, TableKind, TableMetadata};
use crate::lsm::{Revision, Storage};

/// Writes an SSTable. Its file is created with the first page.
#[derive(Debug)]
pub(crate) struct SsTableWriter {
    dir: StateFiles,
    writing: Writing,
    storage: Arc<Storage>,
    file: Option<StateFileWriter>,
    metadata: TableMetadata,
    /// The open page of each level, the leaf first.
    levels: Vec<PageBuilder>,
    /// Hashes of the keys in the open leaf of a sorted run.
    hashes: Vec<KeyHash>,
    /// Buffer for a compressed page, and for the value of an inner entry.
    buffer: Vec<u8>,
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
            levels: vec![PageBuilder::default()],
            hashes: Vec::new(),
            buffer: Vec::new(),
        }
    }

    pub(crate) const fn value_bytes(&self) -> u64 {
        self.metadata.value_bytes
    }

    /// Adds an entry, whose key must be above all others.
    pub(crate) fn push(&mut self, entry: Entry<'_>) -> io::Result<()> {
        if self.is_full(0) {
            self.close_page(0)?;
        }
        let metadata = &mut self.metadata;
        metadata.entries += 1;
        metadata.value_bytes += entry.value.len() as u64;
        metadata.weight = metadata.weight.wrapping_add(entry.weight);
        metadata.lowest = metadata.lowest.min(entry.key.rev);
        metadata.highest = metadata.highest.max(entry.key.rev);
        if metadata.kind.is_run() {
            self.hashes.push(KeyHash::of(entry.key.bytes));
        }
        self.levels[0].push(entry);
        Ok(())
    }

    /// Makes the SSTable durable, and opens it. Returns `None` if it has no entries.
    pub(in crate::lsm) fn finish(mut self) -> io::Result<Option<Arc<SsTable>>> {
        if self.metadata.entries == 0 {
            return Ok(None);
        }
        let mut height = 0;
        while height + 1 < self.levels.len() {
            self.close_page(height)?;
            height += 1;
        }
        let root = self.write_page(height)?;
        let metadata = TableMetadata { height: height as u8, root, ..self.metadata };
        let file = self.file.map(StateFileWriter::finish).transpose()?;
        file.map(|file| SsTable::open(file, metadata, &self.storage)).transpose()
    }

    /// An inner page takes at least two entries, so that the tree ends in one root however long the keys are.
    fn is_full(&self, height: usize) -> bool {
        let page = &self.levels[height];
        page.bytes() >= self.storage.options.page_bytes && (height == 0 || page.len() >= 2)
    }

    /// Writes the open page of a level, and adds its pointer to the level above.
    fn close_page(&mut self, height: usize) -> io::Result<()> {
        if height + 1 == self.levels.len() {
            self.levels.push(PageBuilder::default());
        } else if self.is_full(height + 1) {
            self.close_page(height + 1)?;
        }
        let pointer = self.write_page(height)?;
        self.buffer.clear();
        pointer.encode(&mut self.buffer);
        if height == 0 {
            self.hashes.dedup();
            append_filter(&self.hashes, &mut self.buffer);
            self.hashes.clear();
        }

        let (lower, upper) = self.levels.split_at_mut(height + 1);
        let page = &mut lower[height];
        let key = page
            .last_key()
            .expect("a page is closed only before its next entry, or as the last one");
        upper[0].push(Entry { key, weight: page.weight, value: &self.buffer });
        page.clear();
        Ok(())
    }

    fn write_page(&mut self, height: usize) -> io::Result<Pointer> {
        let compresses = self.metadata.kind.is_run() || self.storage.options.compresses;
        let page = self.levels[height].finish();
        let mut stored = page;
        if compresses {
            self.buffer.resize(lz4_flex::block::get_maximum_output_size(page.len()), 0);
            let bytes =
                lz4_flex::block::compress_into(page, &mut self.buffer).map_err(io::Error::other)?;
            // A small gain is not worth the time of each read.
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
