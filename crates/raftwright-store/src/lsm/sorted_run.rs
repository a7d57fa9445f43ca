//! A sorted run: an SSTable with an entry for each version of a key, the newest first.
//!
//! The key of an entry is that of the record, with its inverted revision. The weight is the key-count delta: +1 if
//! the version creates the key, and -1 if it is a tombstone. The value is `create_revision u64 | version u64 | lease u64 |
//! size of the record u32 | checksum of the record u32`.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::sstable::{Cursor, Entry, Key, KeyHash, SsTable};
use super::{ReadMode, Revision};
use crate::{Keys, Record, RecordMeta};

const VALUE_BYTES: usize = 32;

/// Number of entries that a fast count visits at most.
const FAST_ENTRIES_MAX: usize = 4096;

/// What the index knows of a version of a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) rev: Revision,
    pub(crate) meta: RecordMeta,
    /// Bytes of the record.
    pub(crate) size: u32,
    /// See [`checksum_of`].
    pub(crate) checksum: u32,
}

#[derive(Clone, Debug)]
pub(super) struct SortedRun(pub(super) Arc<SsTable>);

/// Returns the checksum by which the index recognises its record, also in the value-log file of another member.
pub(crate) fn checksum_of(record: &Record) -> u32 {
    xxh3_64(record.as_bytes()) as u32
}

/// Returns the lowest key of a sorted run for the versions of a key up to a revision.
pub(super) const fn newest_at(bytes: &[u8], revision: u64) -> Key<'_> {
    Key { bytes, rev: Revision { main: revision, sub: u32::MAX }.inverted() }
}

/// Returns a key of a sorted run that is above all versions of a key, because no change has revision 0.
pub(super) const fn beyond(bytes: &[u8]) -> Key<'_> {
    newest_at(bytes, 0)
}

/// Returns the revision of an entry of a sorted run.
pub(super) const fn revision_of(entry: Entry<'_>) -> u64 {
    entry.key.rev.inverted().main
}

impl IndexEntry {
    pub(crate) const fn is_tombstone(&self) -> bool {
        self.meta.version == 0
    }

    pub(super) fn decode(entry: Entry<'_>) -> Option<Self> {
        let mut value = (entry.value.len() == VALUE_BYTES).then_some(entry.value)?;
        let rev = entry.key.rev.inverted();
        let meta = RecordMeta {
            create_revision: value.get_u64_le(),
            mod_revision: rev.main,
            version: value.get_u64_le(),
            lease: value.get_u64_le(),
        };
        let decoded = Self { rev, meta, size: value.get_u32_le(), checksum: value.get_u32_le() };
        // Each put takes a revision, and the next one must be able to count on.
        let is_plausible = (1..1 << 63).contains(&rev.main) && meta.version <= rev.main;
        is_plausible.then_some(decoded)
    }

    /// Passes this version of a key to `push`, as an entry of a sorted run.
    pub(super) fn encode<T>(
        &self,
        key: &[u8],
        weight: i64,
        push: impl FnOnce(Entry<'_>) -> T,
    ) -> T {
        let mut value = [0; VALUE_BYTES];
        let mut to = &mut value[..];
        to.put_u64_le(self.meta.create_revision);
        to.put_u64_le(self.meta.version);
        to.put_u64_le(self.meta.lease);
        to.put_u32_le(self.size);
        to.put_u32_le(self.checksum);
        push(Entry { key: Key { bytes: key, rev: self.rev.inverted() }, weight, value: &value })
    }
}

impl SsTable {
    pub(super) fn decode_index_entry(&self, entry: Entry<'_>) -> io::Result<IndexEntry> {
        IndexEntry::decode(entry).ok_or_else(|| self.damage("an entry of the index is malformed"))
    }
}

impl SortedRun {
    pub(super) fn entries(&self) -> u64 {
        self.0.metadata.entries
    }

    pub(super) fn first_revision(&self) -> u64 {
        self.0.metadata.highest.inverted().main
    }

    pub(super) fn last_revision(&self) -> u64 {
        self.0.metadata.lowest.inverted().main
    }

    /// Returns the newest version of a key up to a revision, which may be a tombstone.
    pub(super) fn get(
        &self,
        key: &[u8],
        hash: KeyHash,
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        if revision < self.first_revision() {
            return Ok(None);
        }
        let read =
            |entry: Entry<'_>| (entry.key.bytes == key).then(|| self.0.decode_index_entry(entry));
        self.0.read_first(newest_at(key, revision), Some(hash), mode, read)?.transpose()
    }

    /// Returns by how many the changes of this run up to a revision have increased the number of some keys.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        if revision < self.first_revision() {
            return Ok(0);
        }
        if revision >= self.last_revision() {
            return self.sum_between(keys, |key| self.0.weight_before(key, mode));
        }

        let mut cursor = Cursor::new(&self.0, newest_at(keys.first(), u64::MAX), mode)?;
        let mut sum = 0_i64;
        for visited in 0.. {
            let Some(entry) = cursor.entry().filter(|entry| !keys.is_before(entry.key.bytes))
            else {
                break;
            };
            if visited == FAST_ENTRIES_MAX {
                mode.allow_waiting()?;
            }
            if revision_of(entry) <= revision {
                sum = sum.wrapping_add(entry.weight);
            }
            cursor.advance()?;
        }
        Ok(sum)
    }

    /// Like [`Self::count`] at the newest revision, from the pages that are in memory.
    pub(super) fn estimate_count(&self, keys: &Keys) -> i64 {
        self.sum_between(keys, |key| Ok(self.0.estimate_weight_before(key))).unwrap_or(0)
    }

    fn sum_between(
        &self,
        keys: &Keys,
        before: impl Fn(Key<'_>) -> io::Result<i64>,
    ) -> io::Result<i64> {
        let end = match keys {
            Keys::One(key) => before(beyond(key))?,
            Keys::From(_) => self.0.metadata.weight,
            Keys::Between(first, end) if end <= first => return Ok(0),
            Keys::Between(_, end) => before(newest_at(end, u64::MAX))?,
        };
        // The number of all keys is needed often, and needs no page.
        let start =
            if keys.first().is_empty() { 0 } else { before(newest_at(keys.first(), u64::MAX))? };
        Ok(end.wrapping_sub(start))
    }
}
