//! A spool: an append-only list of byte strings that spills to disk and is later read back in
//! order.
//!
//! A standby (a cluster that replicates a running etcd) uses a spool to collect the records that it
//! has received, until it can add them to the store together. The most recent strings are kept in
//! memory, and the rest in SSTables. An SSTable entry has an empty key, and uses its position
//! within the file as its main revision.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_server::{ListedFile, StateFiles, Writing, is_full};

use super::sstable::{Cursor, Entry, SsTable, SsTableWriter, TableKind, TableMetadata};
use super::value_log::key_of;
use super::{ReadMode, Revision, Storage};

/// A list of byte strings that may be larger than memory. Members may differ in how many of the
/// strings they have written to files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spool {
    tables: Vec<Arc<SsTable>>,
    recent: Vec<Bytes>,
    recent_bytes: u64,
}

/// Returns `true` if a file that a checkpoint lists is a spool file.
pub(crate) fn is_spool(listed: &ListedFile) -> bool {
    TableMetadata::decode(&listed.label).is_some_and(|(it, _)| it.kind == TableKind::Spool)
}

impl Spool {
    /// Opens the spool files among the files that a checkpoint lists. Returns the spool and the
    /// remaining files.
    pub(crate) fn open(files: Vec<ListedFile>, storage: &Arc<Storage>) -> (Self, Vec<ListedFile>) {
        let mut spool = Self::default();
        let mut others = Vec::new();
        for listed in files {
            match TableMetadata::decode(&listed.label)
                .filter(|(metadata, _)| metadata.kind == TableKind::Spool)
            {
                Some((metadata, _)) => {
                    spool.tables.push(SsTable::open(listed.file, metadata, storage))
                }
                None => others.push(listed),
            }
        }
        (spool, others)
    }

    /// Returns the files to list in a checkpoint. The checkpoint must also store the
    /// [recent](Self::recent) strings.
    pub(crate) fn list(&self) -> impl Iterator<Item = ListedFile> {
        self.tables.iter().map(|table| table.listed(None, |_| {}))
    }

    /// Returns the strings that have not been written to a file yet.
    pub(crate) fn recent(&self) -> &[Bytes] {
        &self.recent
    }

    /// Returns the total number of strings.
    pub(crate) fn count(&self) -> u64 {
        self.tables.iter().map(|table| table.metadata.entries).sum::<u64>()
            + self.recent.len() as u64
    }

    /// Returns the total size of the strings in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.metadata.value_bytes).sum::<u64>() + self.recent_bytes
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        self.recent_bytes += bytes.len() as u64;
        self.recent.push(bytes);
    }

    /// Moves the recent strings to a new file once they are as large as a memtable.
    ///
    /// If the disk is full, the strings stay in memory. They cannot grow much further, because the
    /// Raft log that delivers them is then out of space too.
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
        for (position, value) in (0..).zip(&self.recent) {
            writer.push(Entry {
                key: key_of(Revision { main: position, sub: 0 }),
                weight: 0,
                value,
            })?;
        }
        writer.finish()
    }

    /// Calls `visit` for each string, in order.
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
