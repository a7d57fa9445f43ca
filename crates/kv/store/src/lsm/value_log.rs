//! A value-log file: an SSTable that holds the records of a range of revisions, called its *span*.
//!
//! The fields of an entry are used as follows:
//!
//! - The *key* is a pair of an empty byte string and the revision of the change.
//! - The *value* is the encoded record.
//! - The *weight* is the number of bytes that the change adds to the history: the size of the
//!   record that it replaced, plus the size of its own record if that is a tombstone.

use std::io;
use std::sync::Arc;

use raftwright_replica::{ListedFile, Span};

use super::sstable::{Cursor, Entry, Key, SsTable};
use super::storage::{CacheKey, Cached};
use super::varint::{put_varint, take_varint};
use super::{ReadMode, Revision, checksum_of};
use crate::Record;

/// One file in the list of value-log files.
///
/// Its span starts where the span of the previous file ends. The SSTable may also contain records
/// outside of the span, which are ignored.
#[derive(Clone, Debug)]
pub(super) struct ValueLogFile {
    pub(super) table: Arc<SsTable>,
    /// The first revision after the span.
    pub(super) end: Revision,
    /// Size of the records that are known to be dead. It only guides the choice of files for the
    /// GC, and may be wrong in either direction.
    pub(super) dead_bytes: u64,
    /// The file has no record that was dead at this revision. It is 0 until the first GC.
    pub(super) swept_at: u64,
}

/// Returns the SSTable key of the record at `rev`.
pub(super) const fn key_of(rev: Revision) -> Key<'static> {
    Key { bytes: &[], rev }
}

impl ValueLogFile {
    /// Describes a file whose records are all live at the revision `swept_at`.
    pub(super) const fn new(table: Arc<SsTable>, end: Revision, swept_at: u64) -> Self {
        Self { table, end, dead_bytes: 0, swept_at }
    }

    /// Combines an SSTable with the rest of its label, which consists of the varints `dead_bytes`
    /// and `swept_at`. Returns `None` if that is malformed.
    pub(super) fn open(table: Arc<SsTable>, end: Revision, mut label: &[u8]) -> Option<Self> {
        let (dead_bytes, swept_at) = (take_varint(&mut label)?, take_varint(&mut label)?);
        let is_valid = label.is_empty() && dead_bytes <= table.metadata.value_bytes;
        is_valid.then_some(Self { table, end, dead_bytes, swept_at })
    }

    /// Returns the entry for this file in a checkpoint's file list.
    pub(super) fn listed(&self, span: Span) -> ListedFile {
        self.table.listed(Some(span), |label| {
            put_varint(label, self.dead_bytes);
            put_varint(label, self.swept_at);
        })
    }

    /// Returns the size of the file on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.table.file.bytes()
    }

    /// Returns the size of the records that are not known to be dead.
    pub(super) fn live_bytes(&self) -> u64 {
        self.record_bytes() - self.dead_bytes
    }

    /// Returns the total size of the records in the file, live or dead.
    pub(super) fn record_bytes(&self) -> u64 {
        self.table.metadata.value_bytes
    }

    fn cache_key(&self, rev: Revision) -> CacheKey {
        CacheKey::Record { file: self.table.file.name(), rev }
    }

    pub(super) fn cached(&self, rev: Revision) -> Option<Record> {
        match self.table.storage.cached(self.cache_key(rev))? {
            Cached::Record(record) => Some(record),
            Cached::Page(_) => None,
        }
    }

    pub(super) fn add_to_cache(&self, rev: Revision, record: &Record) {
        self.table.storage.add_to_cache(self.cache_key(rev), Cached::Record(record.clone()));
    }

    /// Reads the record of the change `rev`, from the cache if possible. It must have `checksum`.
    pub(super) fn record(
        &self,
        rev: Revision,
        checksum: u32,
        mode: ReadMode,
    ) -> io::Result<Record> {
        if let Some(record) = self.cached(rev) {
            return Ok(record);
        }
        let record = self.read(rev, checksum, mode)?;
        if mode == ReadMode::Blocking {
            self.add_to_cache(rev, &record);
        }
        Ok(record)
    }

    /// Like [`Self::record`], but neither looks for the record in the cache nor adds it.
    pub(super) fn read(&self, rev: Revision, checksum: u32, mode: ReadMode) -> io::Result<Record> {
        let read = |entry: Entry<'_>| Record::from_bytes(entry.value);
        match self.table.read_first(key_of(rev), None, mode, read) {
            Ok(found) => self.verified(found, rev, Some(checksum)),
            Err(error) if mode == ReadMode::Fast => Err(error),
            Err(error) => self.record_in_corrupt_page(rev, checksum).ok_or(error),
        }
    }

    /// Returns the record of the change `rev` if it has `checksum`, even though its page is corrupt.
    /// A flipped bit then makes only one record unreadable. The file stays marked as corrupt.
    pub(super) fn record_in_corrupt_page(&self, rev: Revision, checksum: u32) -> Option<Record> {
        // The caller reports the error of its own read of this page.
        let record = Record::from_bytes(&self.table.unverified_value(key_of(rev)).ok()??)?;
        (record.mod_revision() == rev.main && checksum_of(&record) == checksum).then_some(record)
    }

    /// Checks the result of looking up `rev`. The record must exist, have that main revision, and
    /// match `checksum` if one is given. Otherwise the file is reported as corrupt.
    pub(super) fn verified(
        &self,
        found: Option<Record>,
        rev: Revision,
        checksum: Option<u32>,
    ) -> io::Result<Record> {
        if let Some(record) = found
            && record.mod_revision() == rev.main
            && checksum.is_none_or(|it| it == checksum_of(&record))
        {
            return Ok(record);
        }
        Err(self.missing(rev))
    }

    /// Marks the file as corrupt because it lacks the right record for `rev`, and returns the
    /// error.
    pub(super) fn missing(&self, rev: Revision) -> io::Error {
        self.table
            .corruption_error(&format!("a record of revision {} is missing or corrupt", rev.main))
    }

    /// Returns the number of bytes that this file's changes at or after `start` add to the history.
    pub(super) fn history_bytes_from(&self, start: Revision) -> io::Result<u64> {
        let metadata = &self.table.metadata;
        let weight_before = |rev: Revision| -> io::Result<i64> {
            if rev <= metadata.lowest {
                Ok(0)
            } else if rev > metadata.highest {
                Ok(metadata.weight)
            } else {
                self.table.weight_before(key_of(rev), ReadMode::Blocking)
            }
        };
        let bytes = weight_before(self.end)?.wrapping_sub(weight_before(start)?);
        Ok(bytes.clamp(0, metadata.weight.max(0)).cast_unsigned())
    }
}

/// Reads the entries of consecutive value-log files in revision order. It must not be used after an
/// error.
#[derive(Debug)]
pub(super) struct ValueLogCursor {
    /// The remaining files in reverse order, so the current file is the last element.
    log_files: Vec<ValueLogFile>,
    /// The position in the current file, once that file has been entered.
    cursor: Option<Cursor>,
    /// Start of the current file's span, which is the end of the previous file's span.
    start: Revision,
    mode: ReadMode,
}

impl ValueLogCursor {
    pub(super) fn new(log_files: &[ValueLogFile], mode: ReadMode) -> Self {
        let log_files = log_files.iter().rev().cloned().collect();
        Self { log_files, cursor: None, start: Revision::default(), mode }
    }

    /// Returns the first entry at or after `rev`, together with its file. `rev` must not decrease
    /// from one call to the next.
    pub(super) fn seek(&mut self, rev: Revision) -> io::Result<Option<(&ValueLogFile, Entry<'_>)>> {
        while let Some(log_file) = self.log_files.last() {
            let key = key_of(rev.max(self.start));
            if key.rev < log_file.end {
                match &mut self.cursor {
                    Some(cursor) => cursor.seek(key)?,
                    none => *none = Some(Cursor::new(&log_file.table, key, self.mode)?),
                }
                let entry = self.cursor.as_ref().and_then(Cursor::entry);
                if entry.is_some_and(|entry| entry.key.rev < log_file.end) {
                    break;
                }
            }
            // This file's span has no entry at or after `rev`, so continue with the next file.
            self.start = log_file.end;
            self.cursor = None;
            self.log_files.pop();
        }
        Ok(self.log_files.last().zip(self.cursor.as_ref().and_then(Cursor::entry)))
    }
}
