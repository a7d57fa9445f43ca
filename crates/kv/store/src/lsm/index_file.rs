//! An index file: an SSTable with the [index entries](super::index_entry) of a range of keys, and
//! the statistics that LSM compaction needs about them.
//!
//! The checkpoint stores the statistics after the SSTable's metadata, mostly as varints:
//!
//! ```text
//! summary | bytes of live keys | obsolete entries | 9 revisions | length, first | length, last
//! ```

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_replica::{StateFiles, Writing};

use super::index_entry::{beyond, newest_at, revision_of, summary_of};
use super::sstable::{
    Cursor, Entry, Key, KeyHash, SsTable, SsTableWriter, Summary, TableKind, shared_bytes,
};
use super::varint::{put_signed, put_varint, take_signed, take_varint};
use super::{IndexEntry, ReadMode, Storage};
use crate::Keys;

/// Maximum length of a file's bounds in bytes. Keys can be far longer, and every checkpoint
/// contains the bounds of all files.
const BOUND_BYTES_MAX: usize = 1024;

/// Number of equal parts into which a file's obsolete entries are divided by revision.
const QUANTILES: usize = 8;

/// Maximum number of entries that a count may visit in [`ReadMode::Fast`].
const FAST_ENTRIES_MAX: usize = 4096;

/// A count visits this many versions of one key, and then seeks past the others.
const VERSIONS_BEFORE_SEEK: usize = 8;

#[derive(Debug)]
pub(super) struct IndexFile {
    pub(super) table: Arc<SsTable>,
    /// The [bounds](bound_of) of the first and of the last key.
    pub(super) first: Box<[u8]>,
    pub(super) last: Box<[u8]>,
    pub(super) summary: Summary,
    /// The size after prefix compression of the keys that this file creates, minus that of the keys
    /// that it deletes.
    pub(super) live_key_bytes: i64,
    /// Number of entries, in this file or in older ones, that this file's entries make obsolete: an
    /// update replaces one entry, and a tombstone replaces one entry and is then obsolete itself.
    obsolete: u64,
    /// The revisions at which the first, 1/8, 2/8, and so on up to all of these entries became
    /// obsolete.
    obsolete_at: [u64; QUANTILES + 1],
}

/// Writes one index file.
#[derive(Debug)]
pub(super) struct IndexFileWriter {
    table: SsTableWriter,
    page_bytes: usize,
    merged_through: u64,
    first: Box<[u8]>,
    last_key: Vec<u8>,
    /// The disk space of `last_key` after prefix compression.
    last_key_bytes: i64,
    summary: Summary,
    live_key_bytes: i64,
    /// For each obsolete entry, the revision at which it became obsolete.
    obsolete_at: Vec<u64>,
    buffer: Vec<u8>,
}

/// Returns the part of a key that decides which file of a sorted run it belongs to.
pub(super) fn bound_of(key: &[u8]) -> &[u8] {
    &key[..key.len().min(BOUND_BYTES_MAX)]
}

fn take_bound(from: &mut &[u8]) -> Option<Box<[u8]>> {
    let length = take_varint(from)? as usize;
    Some(from.split_off(..length).filter(|_| length <= BOUND_BYTES_MAX)?.into())
}

impl IndexFile {
    pub(super) fn encode_statistics(&self, to: &mut Vec<u8>) {
        self.summary.encode(to);
        put_signed(to, self.live_key_bytes);
        put_varint(to, self.obsolete);
        for revision in self.obsolete_at {
            put_varint(to, revision);
        }
        for bound in [&self.first, &self.last] {
            put_varint(to, bound.len() as u64);
            to.extend_from_slice(bound);
        }
    }

    /// Combines an SSTable with its encoded statistics. Returns `None` if they are malformed.
    pub(super) fn open(table: Arc<SsTable>, mut from: &[u8]) -> Option<Self> {
        let summary = Summary::decode(&mut from)?;
        let live_key_bytes = take_signed(&mut from)?;
        let obsolete = take_varint(&mut from)?;
        let mut obsolete_at = [0; QUANTILES + 1];
        for revision in &mut obsolete_at {
            *revision = take_varint(&mut from)?;
        }
        let (first, last) = (take_bound(&mut from)?, take_bound(&mut from)?);
        // Limit the sizes so that summing them over all files cannot overflow.
        let is_valid = from.is_empty()
            && first <= last
            && obsolete <= 2 * table.metadata.entries
            && live_key_bytes.unsigned_abs() < 1 << 44;
        let file = Self { table, first, last, summary, live_key_bytes, obsolete, obsolete_at };
        is_valid.then_some(file)
    }

    /// Returns the size of the file in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.table.file.bytes()
    }

    pub(super) fn entries(&self) -> u64 {
        self.table.metadata.entries
    }

    /// Returns the range from `first` to the highest key that this file can contain.
    pub(super) fn keys_from(&self, first: Bytes) -> Keys {
        if self.last.len() < BOUND_BYTES_MAX {
            return Keys::Between(first, [&self.last[..], b"\0"].concat().into());
        }
        Keys::prefix(self.last.to_vec()).starting_at(first)
    }

    /// Returns a lower bound for the number of entries that could be dropped at this GC watermark
    /// because of this file's updates and tombstones. It is 0 only if there are none.
    pub(super) fn droppable_entries(&self, gc_watermark: u64) -> u64 {
        let passed = self.obsolete_at.partition_point(|revision| *revision <= gc_watermark);
        if passed == 0 || self.obsolete == 0 {
            return 0;
        }
        (self.obsolete * (passed as u64 - 1) / QUANTILES as u64).max(1)
    }

    /// Returns the newest version of `key` at or before `revision`. The result may be a tombstone.
    pub(super) fn get(
        &self,
        key: &[u8],
        hash: KeyHash,
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        if revision < self.summary.oldest {
            return Ok(None);
        }
        let read = |entry: Entry<'_>| {
            (entry.key.bytes == key).then(|| self.table.decode_index_entry(entry))
        };
        self.table.read_first(newest_at(key, revision), Some(hash), mode, read)?.transpose()
    }

    /// Returns the net number of keys in `keys` that this file's changes up to `revision` have
    /// added. The result is negative if they deleted more keys than they created.
    /// Adds the number of entries that it has to read to `visited`.
    pub(super) fn count(
        &self,
        keys: &Keys,
        revision: u64,
        mode: ReadMode,
        visited: &mut usize,
    ) -> io::Result<i64> {
        if revision < self.summary.oldest {
            return Ok(0);
        }
        let mut sum = self.sum_between(keys, |key| self.table.weight_before(key, mode))?;
        if revision >= self.summary.newest {
            return Ok(sum);
        }

        // The precomputed sums include the later changes, so find these and subtract them.
        let later = Summary::of_revisions(revision + 1, u64::MAX);
        let start = newest_at(keys.first(), u64::MAX);
        let mut cursor = Cursor::searching(&self.table, start, later, mode)?;
        let (mut key, mut versions) = (Vec::new(), 0);
        while let Some(entry) = cursor.entry().filter(|entry| !keys.is_before(entry.key.bytes)) {
            *visited += 1;
            if *visited == FAST_ENTRIES_MAX {
                mode.allow_waiting()?;
            }
            if entry.key.bytes != key {
                entry.key.bytes.clone_into(&mut key);
                versions = 0;
            }
            versions += 1;
            let is_later = revision_of(entry) > revision;
            if versions == VERSIONS_BEFORE_SEEK {
                if is_later {
                    let end = self.table.weight_before(newest_at(&key, revision), mode)?;
                    let start = self.table.weight_before(entry.key, mode)?;
                    sum = sum.wrapping_sub(end.wrapping_sub(start));
                }
                cursor.seek(beyond(&key))?;
            } else {
                sum = sum.wrapping_sub(if is_later { entry.weight } else { 0 });
                cursor.advance()?;
            }
        }
        Ok(sum)
    }

    /// Estimates [`Self::count`] at the newest revision, using only the pages that are in memory.
    pub(super) fn estimate_count(&self, keys: &Keys) -> i64 {
        // This cannot fail, because the closure never returns an error.
        self.sum_between(keys, |key| Ok(self.table.estimate_weight_before(key))).unwrap_or(0)
    }

    /// Sums the weights of the entries in `keys`. `search` returns the sum of the weights of all
    /// entries before a search key.
    fn sum_between(
        &self,
        keys: &Keys,
        search: impl Fn(Key<'_>) -> io::Result<i64>,
    ) -> io::Result<i64> {
        let total = self.table.metadata.weight;
        // Only the files at the two ends of a range have to be read.
        let before = |key: Key<'_>| match bound_of(key.bytes) {
            bound if *bound < *self.first => Ok(0),
            bound if *bound > *self.last => Ok(total),
            _ => search(key),
        };
        let end = match keys {
            Keys::One(key) => before(beyond(key))?,
            Keys::From(_) => total,
            Keys::Between(first, end) if end <= first => return Ok(0),
            Keys::Between(_, end) => before(newest_at(end, u64::MAX))?,
        };
        Ok(end.wrapping_sub(before(newest_at(keys.first(), u64::MAX))?))
    }
}

impl IndexFileWriter {
    /// Starts a file whose first key is `first`.
    ///
    /// The changes up to the revision `merged_through` have already been merged with everything
    /// that they replace, so they make no entry obsolete.
    pub(super) fn new(
        dir: &StateFiles,
        storage: &Arc<Storage>,
        first: &[u8],
        merged_through: u64,
    ) -> Self {
        Self {
            // Every put reads the index, so write it through the page cache to keep it warm.
            table: SsTableWriter::new(TableKind::Index, dir, Writing::Cached, storage),
            page_bytes: storage.options.page_bytes.max(1),
            merged_through,
            first: bound_of(first).into(),
            last_key: Vec::new(),
            last_key_bytes: 0,
            summary: Summary::EMPTY,
            live_key_bytes: 0,
            obsolete_at: Vec::new(),
            buffer: Vec::new(),
        }
    }

    /// Returns the size of the file so far, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.table.file_bytes()
    }

    /// Returns `true` if `key` may go to the next file.
    pub(super) fn may_end_before(&self, key: &[u8]) -> bool {
        bound_of(&self.last_key) != bound_of(key)
    }

    pub(super) fn push(&mut self, key: &[u8], entry: &IndexEntry, weight: i64) -> io::Result<()> {
        if key != self.last_key {
            // Only a corrupt input with valid checksums can be out of order.
            if *key < *self.last_key {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the index is not in order",
                ));
            }
            let shared = shared_bytes(&self.last_key, key);
            self.last_key.truncate(shared);
            self.last_key.extend_from_slice(&key[shared..]);
            // Inner pages repeat the last key of each page, which matters for very long keys.
            let rest = key.len() - shared;
            self.last_key_bytes =
                (rest + rest * key.len().min(self.page_bytes) / self.page_bytes) as i64;
        }
        self.live_key_bytes += weight.signum() * self.last_key_bytes;
        if weight < 1 && entry.rev.main > self.merged_through {
            self.obsolete_at.push(entry.rev.main);
            if weight < 0 {
                self.obsolete_at.push(entry.rev.main);
            }
        } else if entry.is_tombstone() && entry.rev.main == self.merged_through {
            // This tombstone is kept for watchers, until the next history compaction.
            self.obsolete_at.push(entry.rev.main + 1);
        }

        let encoded = entry.encode(key, weight, &mut self.buffer);
        self.summary.add(summary_of(encoded));
        self.table.push(encoded)
    }

    /// Makes the file durable, and opens it for reading.
    pub(super) fn finish(mut self) -> io::Result<Arc<IndexFile>> {
        let revisions = &mut self.obsolete_at;
        revisions.sort_unstable();
        let quantile = |part: usize| match revisions.len() {
            0 => 0,
            count => revisions[(count - 1) * part / QUANTILES],
        };
        Ok(Arc::new(IndexFile {
            table: self.table.finish()?.expect("a file starts with its first entry"),
            first: self.first,
            last: bound_of(&self.last_key).into(),
            summary: self.summary,
            live_key_bytes: self.live_key_bytes,
            obsolete: revisions.len() as u64,
            obsolete_at: std::array::from_fn(quantile),
        }))
    }
}
