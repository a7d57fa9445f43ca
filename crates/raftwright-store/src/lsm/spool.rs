//! A spool: byte strings that are appended, and later read in their order. All but the most recent ones are in SSTables.
//!
//! The key of an entry has no bytes, and its position in the SSTable as its main revision.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_server::{ListedFile, StateFiles, Writing, is_full};

use super::sstable::{Cursor, Entry, SsTable, SsTableWriter, TableKind, TableMetadata};
use super::value_log::key_of;
use super::{ReadMode, Revision, Storage};

/// A list of byte strings that may be larger than memory. Members differ in how many of them are in files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spool {
    tables: Vec<Arc<SsTable>>,
    recent: Vec<Bytes>,
    recent_bytes: u64,
}

impl Spool {
    /// Opens the files of a spool in the list of a checkpoint, and returns the other files.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<(Self, Vec<ListedFile>)> {
        let mut spool = Self::default();
        let mut others = Vec::new();
        for listed in files {
            match TableMetadata::decode(&listed.label)
                .filter(|metadata| metadata.kind == TableKind::Spool)
            {
                Some(metadata) => spool.tables.push(SsTable::open(listed.file, metadata, storage)?),
                None => others.push(listed),
            }
        }
        Ok((spool, others))
    }

    /// Returns the files for the list of a checkpoint, which must also have the [recent](Self::recent) strings.
    pub(crate) fn list(&self) -> impl Iterator<Item = ListedFile> {
        self.tables.iter().map(|table| table.listed(None))
    }

    /// Returns the strings that are in no file.
    pub(crate) fn recent(&self) -> &[Bytes] {
        &self.recent
    }

    /// Returns the number of all strings.
    pub(crate) fn count(&self) -> u64 {
        self.tables.iter().map(|table| table.metadata.entries).sum::<u64>()
            + self.recent.len() as u64
    }

    /// Returns the bytes of all strings.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.metadata.value_bytes).sum::<u64>() + self.recent_bytes
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        self.recent_bytes += bytes.len() as u64;
        self.recent.push(bytes);
    }

    /// Moves the recent strings into a file, if they take as much as a memtable. On a full disk they stay in memory: the
    /// log is then full, too, and brings few more.
    pub(crate) fn limit_memory(
        &mut self,
        dir: &StateFiles,
        storage: &Arc<Storage>,
    ) -> io::Result<()> {
        if self.recent_bytes < storage.options.memtable_bytes {
            return Ok(());
        }
        match self.write_recent(dir, storage) {
            Ok(table) => self.tables.extend(table),
            Err(error) if is_full(&error) => return Ok(()),
            Err(error) => return Err(error),
        }
        self.recent.clear();
        self.recent_bytes = 0;
        Ok(())
    }

    fn write_recent(
        &self,
        dir: &StateFiles,
        storage: &Arc<Storage>,
    ) -> io::Result<Option<Arc<SsTable>>> {
        let mut writer = SsTableWriter::new(TableKind::Spool, dir, Writing::Uncached, storage);
        for (revision, value) in (0..).zip(&self.recent) {
            writer.push(Entry {
                key: key_of(Revision { main: revision, sub: 0 }),
                weight: 0,
                value,
            })?;
        }
        writer.finish()
    }

    /// Calls `visit` for each string in order.
    pub(crate) fn visit(&self, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        for table in &self.tables {
            let mut cursor = Cursor::new(table, key_of(Revision::default()), ReadMode::Streaming)?;
            while let Some(entry) = cursor.entry() {
                visit(entry.value)?;
                cursor.advance()?;
            }
        }
        self.recent.iter().try_for_each(|bytes| visit(bytes))
    }
}
