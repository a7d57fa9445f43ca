//! A segment: a table with the records of a span of addresses.
//!
//! The key of an entry has no bytes, only the address. The value is the record. The weight is the bytes that the change
//! adds to the history: those of the record that it has replaced, and its own if it is a deletion.

use std::io;
use std::sync::Arc;

use super::run::{IndexEntry, checksum_of};
use super::storage::{CacheKey, Cached};
use super::table::{Cursor, Entry, Key, Table};
use super::{Address, ReadMode};
use crate::Record;

/// A segment in a list. Its span begins where that of the one before it ends. Its table may have other records, too.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) table: Arc<Table>,
    pub(super) end: Address,
}

pub(super) const fn key_of(address: Address) -> Key<'static> {
    Key { bytes: &[], address }
}

impl Segment {
    /// Returns the bytes of all records in the file, needed or not.
    pub(super) fn record_bytes(&self) -> u64 {
        self.table.label.value_bytes
    }

    fn cache_key(&self, Address { revision, place }: Address) -> CacheKey {
        CacheKey::Record { file: self.table.file.name(), revision, place }
    }

    pub(super) fn cached(&self, address: Address) -> Option<Record> {
        match self.table.storage.cached(self.cache_key(address))? {
            Cached::Record(record) => Some(record),
            Cached::Page(_) => None,
        }
    }

    /// Returns the record that an entry of the index names.
    pub(super) fn record(&self, wanted: &IndexEntry, mode: ReadMode) -> io::Result<Record> {
        if let Some(record) = self.cached(wanted.address) {
            return Ok(record);
        }
        let read = |entry: Entry<'_>| Record::from_bytes(entry.value);
        let found = self.table.read_first(key_of(wanted.address), None, mode, read)?;
        let record = self.verified(found, wanted.address, Some(wanted.checksum))?;
        if mode == ReadMode::Blocking {
            self.table
                .storage
                .add_to_cache(self.cache_key(wanted.address), Cached::Record(record.clone()));
        }
        Ok(record)
    }

    /// Checks that what was found at an address is a record of that revision, and has this checksum.
    pub(super) fn verified(
        &self,
        found: Option<Record>,
        address: Address,
        checksum: Option<u32>,
    ) -> io::Result<Record> {
        let is_right = |record: &Record| {
            record.mod_revision() == address.revision
                && checksum.is_none_or(|it| it == checksum_of(record))
        };
        found.filter(is_right).ok_or_else(|| self.missing(address))
    }

    pub(super) fn missing(&self, address: Address) -> io::Error {
        self.table.damage(&format!("a record of revision {} is missing or wrong", address.revision))
    }

    /// Returns the bytes that the changes of this segment from an address on add to the history.
    pub(super) fn history_bytes_from(&self, start: Address) -> io::Result<u64> {
        let label = &self.table.label;
        let before = |address| match address {
            _ if address <= label.lowest => Ok(0),
            _ if address > label.highest => Ok(label.weight),
            _ => self.table.weight_before(key_of(address), ReadMode::Blocking),
        };
        Ok(before(self.end)?
            .wrapping_sub(before(start)?)
            .clamp(0, label.weight.max(0))
            .cast_unsigned())
    }
}

/// Reads the entries of a list of segments in order. After an error, it must not be used.
#[derive(Debug)]
pub(super) struct SegmentCursor {
    /// The segments that are not passed yet, the next one last.
    segments: Vec<Segment>,
    cursor: Option<Cursor>,
    /// End of the last segment that was passed.
    start: Address,
    mode: ReadMode,
}

impl SegmentCursor {
    pub(super) fn new(segments: &[Segment], mode: ReadMode) -> Self {
        let segments = segments.iter().rev().cloned().collect();
        Self { segments, cursor: None, start: Address::default(), mode }
    }

    /// Returns the first entry from an address on, with its segment. The address must not be below an earlier one.
    pub(super) fn seek(&mut self, address: Address) -> io::Result<Option<(&Segment, Entry<'_>)>> {
        while let Some(segment) = self.segments.last() {
            let key = key_of(address.max(self.start));
            if key.address < segment.end {
                match &mut self.cursor {
                    Some(cursor) => cursor.seek(key)?,
                    none => *none = Some(Cursor::new(&segment.table, key, self.mode)?),
                }
                let entry = self.cursor.as_ref().and_then(Cursor::entry);
                if entry.is_some_and(|entry| entry.key.address < segment.end) {
                    break;
                }
            }
            self.start = segment.end;
            self.cursor = None;
            self.segments.pop();
        }
        Ok(self.segments.last().zip(self.cursor.as_ref().and_then(Cursor::entry)))
    }
}
