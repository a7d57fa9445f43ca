//! A sorted run: an SSTable that indexes records by key. It has one entry per version of a key,
//! newest version first.
//!
//! The fields of an entry are used as follows:
//!
//! - The *key* is the record's key plus its revision. The revision is inverted so that newer
//!   versions sort first.
//! - The *weight* is the change in the number of keys: +1 if the version creates the key, -1 if it
//!   is a tombstone, and 0 otherwise. Summing the weights of a range counts its keys.
//! - The *value* is the record's metadata:
//!
//! ```text
//! create_revision u64 | version u64 | lease u64 | record size u32 | record checksum u32
//! ```

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::sstable::{Cursor, Entry, Key, KeyHash, SsTable};
use super::{ReadMode, Revision};
use crate::{Keys, Record, RecordMeta};

const VALUE_BYTES: usize = 32;

/// Maximum number of entries that a count may visit in [`ReadMode::Fast`].
const FAST_ENTRIES_MAX: usize = 4096;

/// The index's description of one version of a key: everything except the key and the value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    /// Revision of the change, which also locates the record in the value log.
    pub(crate) rev: Revision,
    pub(crate) meta: RecordMeta,
    /// Size of the record in bytes.
    pub(crate) size: u32,
    /// Checksum of the record, from [`checksum_of`].
    pub(crate) checksum: u32,
}

/// An SSTable that is part of an index.
#[derive(Clone, Debug)]
pub(super) struct SortedRun(pub(super) Arc<SsTable>);

/// Returns the record checksum that is stored in the index.
///
/// It proves that a record is the one that an index entry refers to, even if the index and the
/// value-log file were written by different members.
pub(crate) fn checksum_of(record: &Record) -> u32 {
    xxh3_64(record.as_bytes()) as u32
}

/// Returns the search key that finds the newest version of the key `bytes` at or before `revision`.
pub(super) const fn newest_at(bytes: &[u8], revision: u64) -> Key<'_> {
    Key { bytes, rev: Revision { main: revision, sub: u32::MAX }.inverted() }
}

/// Returns a search key that sorts after all versions of the key `bytes`. This works because no
/// change has revision 0.
pub(super) const fn beyond(bytes: &[u8]) -> Key<'_> {
    newest_at(bytes, 0)
}

/// Returns the main revision of a sorted-run entry.
pub(super) const fn revision_of(entry: Entry<'_>) -> u64 {
    entry.key.rev.inverted().main
}

impl IndexEntry {
    pub(crate) const fn is_tombstone(&self) -> bool {
        self.meta.version == 0
    }

    /// Decodes a sorted-run entry. Returns `None` if it is malformed.
    pub(super) fn decode(entry: Entry<'_>) -> Option<Self> {
        if entry.value.len() != VALUE_BYTES {
            return None;
        }
        let mut value = entry.value;
        let rev = entry.key.rev.inverted();
        let meta = RecordMeta {
            create_revision: value.get_u64_le(),
            mod_revision: rev.main,
            version: value.get_u64_le(),
            lease: value.get_u64_le(),
        };
        let decoded = Self { rev, meta, size: value.get_u32_le(), checksum: value.get_u32_le() };
        // Each put uses up a revision, so the version cannot exceed the revision. The upper bound
        // ensures that the next put can increment the version without overflow.
        let is_plausible = (1..1 << 63).contains(&rev.main) && meta.version <= rev.main;
        is_plausible.then_some(decoded)
    }

    /// Encodes this version of `key` as a sorted-run entry and passes the entry to `push`.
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
        IndexEntry::decode(entry).ok_or_else(|| self.damage("an index entry is malformed"))
    }
}

impl SortedRun {
    pub(super) fn entries(&self) -> u64 {
        self.0.metadata.entries
    }

    /// Returns the oldest revision in this run. Revisions are stored inverted, so it is the highest
    /// stored value.
    pub(super) fn first_revision(&self) -> u64 {
        self.0.metadata.highest.inverted().main
    }

    /// Returns the newest revision in this run.
    pub(super) fn last_revision(&self) -> u64 {
        self.0.metadata.lowest.inverted().main
    }

    /// Returns the newest version of `key` at or before `revision`. The result may be a tombstone.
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

    /// Returns the net number of keys in `keys` that this run's changes up to `revision` have
    /// added. The result is negative if they deleted more keys than they created.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        if revision < self.first_revision() {
            return Ok(0);
        }
        if revision >= self.last_revision() {
            return self.sum_between(keys, |key| self.0.weight_before(key, mode));
        }

        // Only some of the run's changes count, so the precomputed sums are of no use and every
        // entry in the range must be visited.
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

    /// Estimates [`Self::count`] at the newest revision, using only the pages that are in memory.
    pub(super) fn estimate_count(&self, keys: &Keys) -> i64 {
        // This cannot fail, because the closure never returns an error.
        self.sum_between(keys, |key| Ok(self.0.estimate_weight_before(key))).unwrap_or(0)
    }

    /// Sums the weights of the entries in `keys`. `before` returns the sum of the weights of all
    /// entries before a search key.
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
        // Counting all keys is common. With this shortcut, it reads no page.
        let start =
            if keys.first().is_empty() { 0 } else { before(newest_at(keys.first(), u64::MAX))? };
        Ok(end.wrapping_sub(start))
    }
}
