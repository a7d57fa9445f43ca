//! An entry of the index. The index has one entry per version of a key, newest version first.
//!
//! The fields of an SSTable entry are used as follows:
//!
//! - The *key* is the record's key plus its revision. The revision is inverted so that newer
//!   versions sort first.
//! - The *weight* is the change in the number of keys: +1 if the version creates the key, -1 if it
//!   is a tombstone, and 0 otherwise. Summing the weights of a range counts its keys.
//! - The *value* is the record's metadata. It is empty for a tombstone, whose record follows from
//!   its key and revision. All fields but the checksum are varints:
//!
//! ```text
//! lease | version | revision minus create_revision | record size | record checksum u32
//! ```

use std::io;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::Revision;
use super::sstable::{Entry, Key, SsTable, Summary};
use super::varint::{put_varint, take_varint};
use crate::{RECORD_BYTES, Record, RecordMeta};

/// The index's description of one version of a key: everything except the key and the value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    /// Revision of the change, which also locates the record in the value log.
    pub(crate) rev: Revision,
    pub(crate) meta: RecordMeta,
    /// Size of the record in bytes.
    pub(crate) size: u32,
    /// Checksum of the record, unless it is a tombstone. See [`Self::checksum`].
    stored_checksum: u32,
}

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

/// Returns the main revision of an encoded index entry.
pub(super) const fn revision_of(entry: Entry<'_>) -> u64 {
    entry.key.rev.inverted().main
}

/// Returns the summary of an encoded index entry.
pub(super) fn summary_of(entry: Entry<'_>) -> Summary {
    let revision = revision_of(entry);
    let has_lease = entry.value.first().is_some_and(|byte| *byte != 0);
    Summary { oldest: revision, newest: revision, has_lease }
}

impl IndexEntry {
    /// Returns the entry for the record of the change `rev`.
    pub(super) fn of(rev: Revision, record: &Record) -> Self {
        let stored_checksum = if record.is_deleted() { 0 } else { checksum_of(record) };
        Self { rev, meta: record.meta(), size: record.size() as u32, stored_checksum }
    }

    pub(crate) const fn is_tombstone(&self) -> bool {
        self.meta.version == 0
    }

    /// Returns the checksum that [`checksum_of`] gives for the record. `key` is the record's key.
    pub(crate) fn checksum(&self, key: &[u8]) -> u32 {
        if self.is_tombstone() {
            return checksum_of(&Record::deleted(key, self.rev.main));
        }
        self.stored_checksum
    }

    /// Decodes an entry. Returns `None` if it is malformed.
    pub(super) fn decode(entry: Entry<'_>) -> Option<Self> {
        let rev = entry.key.rev.inverted();
        if !(1..1 << 63).contains(&rev.main) {
            return None;
        }
        let mut from = entry.value;
        if from.is_empty() {
            let size = (RECORD_BYTES + entry.key.bytes.len()) as u32;
            let meta = RecordMeta::deleted_at(rev.main);
            return Some(Self { rev, meta, size, stored_checksum: 0 });
        }

        let meta = RecordMeta {
            lease: take_varint(&mut from)?,
            version: take_varint(&mut from)?,
            create_revision: rev.main.checked_sub(take_varint(&mut from)?)?,
            mod_revision: rev.main,
        };
        let size = take_varint(&mut from)?.try_into().ok()?;
        let stored_checksum = from.try_get_u32_le().ok()?;
        // Each put uses up a revision, so the version cannot exceed the revision. The upper bound
        // ensures that the next put can increment the version without overflow.
        let is_plausible = from.is_empty() && (1..=rev.main).contains(&meta.version);
        is_plausible.then_some(Self { rev, meta, size, stored_checksum })
    }

    /// Encodes this version of `key` as an SSTable entry, whose value is built in `buffer`.
    pub(super) fn encode<'a>(
        &self,
        key: &'a [u8],
        weight: i64,
        buffer: &'a mut Vec<u8>,
    ) -> Entry<'a> {
        buffer.clear();
        if !self.is_tombstone() {
            let RecordMeta { lease, version, create_revision, .. } = self.meta;
            for number in
                [lease, version, self.rev.main.wrapping_sub(create_revision), self.size.into()]
            {
                put_varint(buffer, number);
            }
            buffer.put_u32_le(self.stored_checksum);
        }
        Entry { key: Key { bytes: key, rev: self.rev.inverted() }, weight, value: buffer }
    }
}

impl SsTable {
    pub(super) fn decode_index_entry(&self, entry: Entry<'_>) -> io::Result<IndexEntry> {
        IndexEntry::decode(entry)
            .ok_or_else(|| self.corruption_error("an index entry is malformed"))
    }
}
