//! An immutable list of the LSM tree's files, and the reads that combine several of those files.
//!
//! A [`FileSet`] lists the value-log files, which hold the records, and the files of the
//! index, which finds the records by key. Flushes and background work never modify a published set. They publish
//! a new set instead, so a reader can keep using the old set without a lock.

use std::io;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use raftwright_replica::{ListedFile, Span};

use super::index::Index;
use super::sstable::{SsTable, TableKind, TableMetadata};
use super::value_log::{ValueLogCursor, ValueLogFile, key_of};
use super::{FlushPoint, IndexEntry, ReadMode, Revision, Storage};
use crate::Record;
use crate::lsm::SLOW_MEMTABLE_BYTES;
use crate::snapshot_codec::corruption_error;

/// The files of a large store are larger, so that there are about this many of each kind.
const FILES_OF_LARGE_STORE: u64 = 1024;

/// Lower bound for the size of an index file, in bytes. Only tiny memtables reach it.
const INDEX_FILE_BYTES_MIN: u64 = 256;

/// The files that together contain all changes up to a [`FlushPoint`].
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSet {
    /// The value-log files, in revision order.
    pub(super) log_files: Vec<ValueLogFile>,
    pub(crate) index: Index,
    /// The state of the store at the last flush that these files include.
    pub(crate) point: FlushPoint,
    /// Number of deleted keys that scans have visited since the last
    /// [purge](super::LsmTree::purge). All file sets of one store share this counter.
    pub(crate) wasted_visits: Arc<AtomicU64>,
}

/// The sizes in bytes at which new files are full.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileSizes {
    pub(super) value_log: u64,
    pub(super) index: u64,
    /// A value-log file with fewer live bytes is worth merging with its neighbors.
    pub(super) small_value_log: u64,
}

impl FileSet {
    /// Opens the files that a checkpoint lists, and checks that the list is consistent.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        point: FlushPoint,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut set = Self { point, ..Self::default() };
        let malformed = || corruption_error("the metadata of an SSTable is malformed");
        for ListedFile { file, span, label } in files {
            let (metadata, label) = TableMetadata::decode(&label).ok_or_else(malformed)?;
            let table = SsTable::open(file, metadata, storage);
            match (metadata.kind, span.map(|span| Revision::from_number(span.end))) {
                (TableKind::ValueLog, Some(end)) if set.span_start(set.log_files.len()) < end => {
                    set.log_files
                        .push(ValueLogFile::open(table, end, label).ok_or_else(malformed)?);
                }
                (TableKind::ValueLog, _) => {
                    return Err(corruption_error("the value-log files are not in revision order"));
                }
                (TableKind::Index, _) => {
                    set.index.push_listed(table, label).ok_or_else(malformed)?
                }
            }
        }
        if set.log_files.last().is_some_and(|last| last.end > point.end) {
            return Err(corruption_error("a value-log file is newer than the checkpoint"));
        }
        Ok(set)
    }

    /// Returns the file list to store in a checkpoint.
    ///
    /// `sequence` identifies the history that the revisions belong to.
    pub(crate) fn list(&self, sequence: u64) -> Vec<ListedFile> {
        let log_files = self.spans().map(|(start, log_file)| {
            let span = Span { sequence, start: start.to_number(), end: log_file.end.to_number() };
            log_file.listed(span)
        });
        log_files.chain(self.index.list()).collect()
    }

    /// Returns the names of all files.
    pub(super) fn names(&self) -> impl Iterator<Item = u64> {
        let index = self.index.files().map(|file| &file.table);
        self.log_files.iter().map(|file| &file.table).chain(index).map(|table| table.file.name())
    }

    /// Returns each value-log file together with the start of its span, the revision range that it
    /// covers.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Revision, &ValueLogFile)> {
        let ends = self.log_files.iter().map(|log_file| log_file.end);
        iter::once(Revision::default()).chain(ends).zip(&self.log_files)
    }

    /// Returns the start of the span of the value-log file at `position`.
    pub(super) fn span_start(&self, position: usize) -> Revision {
        self.log_files[..position].last().map_or(Revision::default(), |previous| previous.end)
    }

    /// Returns the total size of the records in the value log, live or dead.
    pub(super) fn record_bytes(&self) -> u64 {
        self.log_files.iter().map(ValueLogFile::record_bytes).sum()
    }

    /// Returns the total size of the records that are dead at the GC watermark.
    pub(super) fn dead_bytes(&self) -> u64 {
        match self.point.needed_bytes {
            Some(needed_bytes) => self.record_bytes().saturating_sub(needed_bytes),
            None => self.log_files.iter().map(|log_file| log_file.dead_bytes).sum(),
        }
    }

    pub(super) fn file_sizes(&self, storage: &Storage) -> FileSizes {
        let memtable_bytes = storage.fitted_options().memtable_bytes;
        let index = (memtable_bytes / 8).max(INDEX_FILE_BYTES_MIN);
        let share = self.record_bytes() / FILES_OF_LARGE_STORE;
        FileSizes {
            value_log: memtable_bytes.max(share),
            // The file of an ordinary flush must not be written twice.
            small_value_log: memtable_bytes.min(SLOW_MEMTABLE_BYTES).max(share) / 8,
            index: index.max(self.index.bytes() / FILES_OF_LARGE_STORE),
        }
    }

    /// Returns the position of the value-log file whose span contains `rev`, or the number of
    /// value-log files if `rev` is beyond all spans.
    pub(super) fn log_file_at(&self, rev: Revision) -> usize {
        self.log_files.partition_point(|log_file| log_file.end <= rev)
    }

    pub(super) fn log_file_of(&self, rev: Revision) -> io::Result<&ValueLogFile> {
        self.log_files.get(self.log_file_at(rev)).ok_or_else(|| {
            let main = rev.main;
            self.corruption_error(&format!(
                "the index refers to revision {main}, beyond the value log"
            ))
        })
    }

    /// Reports corruption that cannot be traced to a single file.
    ///
    /// The newest index file is marked as corrupt. Any would do, because the repair then replaces
    /// the whole index.
    pub(super) fn corruption_error(&self, what: &str) -> io::Error {
        match self.index.files().last() {
            Some(file) => file.table.corruption_error(what),
            None => corruption_error(what),
        }
    }

    /// Reads the record that an index entry of `key` refers to. A tombstone needs no read.
    pub(crate) fn record(
        &self,
        key: &[u8],
        entry: &IndexEntry,
        mode: ReadMode,
    ) -> io::Result<Record> {
        if entry.is_tombstone() {
            return Ok(Record::deleted(key, entry.rev.main));
        }
        self.log_file_of(entry.rev)?.record(entry.rev, entry.checksum(key), mode)
    }

    /// Returns the record of the change `rev` if it is in the cache.
    pub(crate) fn cached_record(&self, rev: Revision) -> Option<Record> {
        self.log_files.get(self.log_file_at(rev))?.cached(rev)
    }

    /// Reads the record of `key` that `entry` refers to from the page cache, and adds it to the cache.
    pub(crate) fn load_record(&self, key: &[u8], entry: &IndexEntry) -> io::Result<Record> {
        let log_file = self.log_file_of(entry.rev)?;
        let record = log_file.read(entry.rev, entry.checksum(key), ReadMode::Fast)?;
        log_file.add_to_cache(entry.rev, &record);
        Ok(record)
    }

    /// Starts reading a record from disk in the background. Prefetching several records lets their
    /// disk reads overlap.
    pub(crate) fn prefetch(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<()> {
        self.log_file_of(entry.rev)?.table.prefetch(key_of(entry.rev), None, mode)?;
        Ok(())
    }

    /// Reads the records at the given revisions, which must be in ascending order. Each record is
    /// verified against the checksum that is paired with its revision.
    pub(crate) fn records_at(
        &self,
        wanted: Vec<(Revision, u32)>,
    ) -> impl Iterator<Item = io::Result<Record>> {
        let mut cursor = ValueLogCursor::new(&self.log_files, ReadMode::Streaming);
        wanted.into_iter().map(move |(rev, checksum)| {
            let log_file = self.log_file_of(rev)?;
            match cursor.seek(rev) {
                Ok(found) => {
                    let found = found.and_then(|(_, entry)| Record::from_bytes(entry.value));
                    log_file.verified(found, rev, Some(checksum))
                }
                Err(error) => {
                    cursor = ValueLogCursor::new(&self.log_files, ReadMode::Streaming);
                    log_file.record_in_corrupt_page(rev, checksum).ok_or(error)
                }
            }
        })
    }

    /// Returns the number of bytes that the changes after `revision` add to the history.
    pub(crate) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let first = Revision::after(revision);
        let later = self.spans().skip(self.log_file_at(first));
        later.map(|(start, log_file)| log_file.history_bytes_from(start.max(first))).sum()
    }

    /// Returns a revision such that compacting the history up to it leaves at most `bytes_max`
    /// bytes of history in the files. Returns `None` if the history already fits.
    ///
    /// Only file metadata is used, so the result is always the last revision of a value-log file.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let mut bytes = 0;
        for log_file in self.log_files.iter().rev() {
            bytes += log_file.table.metadata.weight.unsigned_abs();
            if bytes > bytes_max {
                // `end` is exclusive. If its sub revision is 0, the span ends one revision earlier.
                return Some(log_file.end.main - u64::from(log_file.end.sub == 0));
            }
        }
        None
    }
}
