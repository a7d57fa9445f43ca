//! A value-log file: an SSTable with the records of a span of revisions.
//!
//! The key of an entry has no bytes, only the revision. The value is the record. The weight is the bytes that the change
//! adds to the history: those of the record that it has replaced, and its own if it is a deletion.

use std::io;
use std::sync::Arc;

use super::sorted_run::{IndexEntry, checksum_of};
use super::sstable::{Cursor, Entry, Key, SsTable};
use super::storage::{CacheKey, Cached};
use super::{ReadMode, Revision};
use crate::Record;

/// A value-log file in a list. Its span begins where that of the one before it ends. Its SSTable may have other records, too.
#[derive(Clone, Debug)]
pub(super) struct ValueLogFile {
    pub(super) table: Arc<SsTable>,
    pub(super) end: Revision,
}

pub(super) const fn key_of(rev: Revision) -> Key<'static> {
    Key { bytes: &[], rev }
}

impl ValueLogFile {
    /// Returns the bytes of all records in the file, needed or not.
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

    /// Returns the record that an entry of the index names.
    pub(super) fn record(&self, wanted: &IndexEntry, mode: ReadMode) -> io::Result<Record> {
        if let Some(record) = self.cached(wanted.rev) {
            return Ok(record);
        }
        let read = |entry: Entry<'_>| Record::from_bytes(entry.value);
        let found = self.table.read_first(key_of(wanted.rev), None, mode, read)?;
        let record = self.verified(found, wanted.rev, Some(wanted.checksum))?;
        if mode == ReadMode::Blocking {
            self.table
                .storage
                .add_to_cache(self.cache_key(wanted.rev), Cached::Record(record.clone()));
        }
        Ok(record)
    }

    /// Checks that the record found at `rev` has that main revision, and has this checksum.
    pub(super) fn verified(
        &self,
        found: Option<Record>,
        rev: Revision,
        checksum: Option<u32>,
    ) -> io::Result<Record> {
        let is_right = |record: &Record| {
            record.mod_revision() == rev.main && checksum.is_none_or(|it| it == checksum_of(record))
        };
        found.filter(is_right).ok_or_else(|| self.missing(rev))
    }

    pub(super) fn missing(&self, rev: Revision) -> io::Error {
        self.table.damage(&format!("a record of revision {} is missing or wrong", rev.main))
    }

    /// Returns the bytes that the changes of this value-log file from a revision on add to the history.
    pub(super) fn history_bytes_from(&self, start: Revision) -> io::Result<u64> {
        let metadata = &self.table.metadata;
        let before = |rev| match rev {
            _ if rev <= metadata.lowest => Ok(0),
            _ if rev > metadata.highest => Ok(metadata.weight),
            _ => self.table.weight_before(key_of(rev), ReadMode::Blocking),
        };
        Ok(before(self.end)?
            .wrapping_sub(before(start)?)
            .clamp(0, metadata.weight.max(0))
            .cast_unsigned())
    }
}

/// Reads the entries of a list of value-log files in order. After an error, it must not be used.
#[derive(Debug)]
pub(super) struct ValueLogCursor {
    /// The value-log files that are not passed yet, the next one last.
    log_files: Vec<ValueLogFile>,
    cursor: Option<Cursor>,
    /// End of the last value-log file that was passed.
    start: Revision,
    mode: ReadMode,
}

impl ValueLogCursor {
    pub(super) fn new(log_files: &[ValueLogFile], mode: ReadMode) -> Self {
        let log_files = log_files.iter().rev().cloned().collect();
        Self { log_files, cursor: None, start: Revision::default(), mode }
    }

    /// Returns the first entry from a revision on, with its value-log file. The revision must not be below an earlier one.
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
            self.start = log_file.end;
            self.cursor = None;
            self.log_files.pop();
        }
        Ok(self.log_files.last().zip(self.cursor.as_ref().and_then(Cursor::entry)))
    }
}
