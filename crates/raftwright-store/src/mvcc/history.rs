//! Changes of the recent revisions, each with the record that it replaced.
//!
//! Each change names the previous one of its key, and the map's tree the last one. So the record that a key
//! had at an older revision is found by going back through the key's own changes. Keys that were deleted are
//! not in the tree any more: a second tree has them until their deletion is removed from the history.
//!
//! Changes are kept in chunks that copies share. A copy of the history costs a pointer for each
//! chunk, and the first change after it a copy of the last chunk. A compaction frees nothing by itself:
//! its chunks are freed later, a few at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::command::txn::Keys;

use crate::lsm::{Change, Revision};

use super::record::{NO_LEASE, Record};
use super::tree::{LeafRecord, Tree};

/// Number of changes, and bytes of records, at which a chunk is full.
const CHUNK_CHANGES: usize = 256;
const CHUNK_BYTES: u64 = 256 * 1024;

/// Number of chunks that are freed at once, in addition to as many as were added. They take about a millisecond.
const FREED_AT_ONCE: usize = 16;

/// A put or deletion of a key: the new record, and the one that it replaces.
#[derive(Clone, Debug)]
pub struct KeyChange {
    /// New record of the key; after a deletion, a record that marks it.
    pub record: Record,
    /// Replaced record, if the key existed, unless the change [lacks](Self::lacks_before) it.
    pub before: Option<Record>,
}

/// What a change needs to know of the record that it replaces, which may be in a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replaced {
    pub(super) created: u64,
    pub(super) version: u64,
    pub(super) lease: u64,
    pub(super) size: u64,
}

/// What a memtable knows of a key at some revision.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lookup<'a> {
    Found(&'a Record),
    Deleted,
    /// It has no change of the key up to then, so the layers below decide.
    Below,
}

/// The fields of a change that searches need. Reading them from the record would usually miss the CPU cache.
#[derive(Clone, Copy, Debug)]
struct ChangeSummary {
    revision: u64,
    /// Previous change of the key.
    previous: ChangeId,
    /// Hash of the key.
    hash: u16,
    /// Bytes of the records that exist only for this change: the replaced one, and its own if it is a deletion.
    bytes: u32,
    /// Before this change, the key existed; and it had a lease.
    existed: bool,
    had_lease: bool,
}

/// Identifies a change in the history. Ids start at 1. The default, 0, stands for any change that is older than
/// the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeId(pub(super) u64);

#[derive(Clone, Debug, Default)]
struct HistoryChunk {
    /// Id of the first change.
    first: u64,
    summaries: Vec<ChangeSummary>,
    /// The changes, one for each summary.
    changes: Vec<KeyChange>,
    /// Bytes that all earlier chunks have kept, and those that this one keeps.
    bytes_before: u64,
    bytes: u64,
}

/// Changes in order of their revision.
#[derive(Debug, Default)]
pub(crate) struct ChangeHistory {
    chunks: VecDeque<Arc<HistoryChunk>>,
    /// Number of all changes that were ever added, and the bytes of the records that only they have kept: replaced
    /// ones and deletions.
    count: u64,
    bytes: u64,
    /// Number of chunks that were added since some were last freed.
    new_chunks: usize,
    /// Keys that do not exist any more, with their deletions.
    pub(super) deleted: Tree,
}

impl ChangeHistory {
    /// Returns the bytes of the records that only the changes after a revision keep. Those must not be freed.
    pub(crate) fn bytes_after(&self, revision: u64) -> u64 {
        let Some(chunk) = self.chunks.get(self.chunk_after(revision)) else { return 0 };
        let earlier = chunk.running_bytes().take_while(|(at, _)| *at <= revision);
        self.bytes - earlier.last().map_or(chunk.bytes_before, |(_, bytes)| bytes)
    }

    /// Returns a copy that has at least the changes after a revision.
    pub(crate) fn copy_after(&self, revision: u64) -> Self {
        let chunks = self.chunks.range(self.chunk_after(revision)..).cloned().collect();
        Self { chunks, deleted: self.deleted.clone(), ..*self }
    }

    /// Returns the revision of the last change; 0 if there is none.
    pub(crate) fn newest_revision(&self) -> u64 {
        self.chunks.back().map_or(0, |chunk| chunk.last_revision())
    }

    /// Returns the id of the next change.
    pub(crate) const fn next_id(&self) -> ChangeId {
        ChangeId(self.count + 1)
    }

    /// Adds a change, which must follow all others in order. `before` is what the tree had for the key; `replaced`
    /// describes that record, or the one in a lower layer.
    pub(super) fn push(
        &mut self,
        record: Record,
        before: Option<LeafRecord>,
        replaced: Option<Replaced>,
    ) {
        let id = self.next_id();
        let previous = match &before {
            Some(before) => before.change,
            None => {
                let deletion = self.deleted.remove(record.key());
                deletion.map_or_else(ChangeId::default, |entry| entry.change)
            }
        };
        if record.is_deleted() {
            self.deleted.put(record.key(), |_| LeafRecord::new(record.clone(), id));
        }
        self.append(
            KeyChange { record, before: before.map(|entry| entry.record) },
            previous,
            replaced,
        );
    }

    /// Creates a history from its changes, each with the previous one of its key, and from its deleted keys.
    pub(super) fn of_changes<E>(
        changes: impl Iterator<Item = Result<(KeyChange, ChangeId), E>>,
        deleted: Tree,
    ) -> Result<Self, E> {
        let mut history = Self { deleted, ..Self::default() };
        for change in changes {
            let (change, previous) = change?;
            let replaced = change.before.as_ref().map(Replaced::of);
            history.append(change, previous, replaced);
        }
        Ok(Self { new_chunks: 0, ..history })
    }

    fn append(&mut self, change: KeyChange, previous: ChangeId, replaced: Option<Replaced>) {
        // All searches rely on this order. Snapshots and imports are checked for it before they get here.
        assert!(
            change.record.mod_revision() >= self.newest_revision(),
            "a change is older than the one before it"
        );

        self.count += 1;
        if self.chunks.back().is_none_or(|chunk| chunk.is_full()) {
            let chunk =
                HistoryChunk { first: self.count, bytes_before: self.bytes, ..Default::default() };
            self.chunks.push_back(Arc::new(chunk));
            self.new_chunks += 1;
        }
        let chunk = self.chunks.back_mut().expect("there is a chunk with room");
        self.bytes += Arc::make_mut(chunk).push(change, previous, replaced);
    }

    /// Returns the lowest revision up to which a compaction leaves at most `bytes_max` bytes of history. The
    /// history must currently be larger than `bytes_max`.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let excess = self.bytes.saturating_sub(bytes_max);
        let chunk = self.chunks.partition_point(|chunk| chunk.bytes_before + chunk.bytes < excess);
        let last = self.chunks.get(chunk)?.running_bytes().find(|(_, bytes)| *bytes >= excess);
        last.map(|(revision, _)| revision)
    }

    /// Frees some of the chunks that have no change after a revision.
    pub(crate) fn free_slice(&mut self, revision: u64) {
        // Free more chunks than were added since the last call, so that freeing keeps up with any write rate.
        let slice = FREED_AT_ONCE + self.new_chunks;
        self.new_chunks = 0;

        for _ in 0..slice {
            let chunk = self.chunks.pop_front_if(|chunk| chunk.last_revision() <= revision);
            let Some(chunk) = chunk else { return };
            for (id, change) in (chunk.first..).zip(&chunk.changes) {
                if change.record.is_deleted() {
                    self.forget_deletion(change.record.key(), ChangeId(id));
                }
            }
        }
    }

    /// Removes a key from the deleted ones, unless it was deleted again later: reads still need that change.
    fn forget_deletion(&mut self, key: &[u8], id: ChangeId) {
        if self.deleted.get_leaf_record(key).is_some_and(|entry| entry.change == id) {
            self.deleted.remove(key);
        }
    }

    /// Returns the number of chunks that have no change after a revision, and so the position of the first that has.
    pub(crate) fn chunk_after(&self, revision: u64) -> usize {
        // Most reads are of the newest revision.
        if self.newest_revision() <= revision {
            return self.chunks.len();
        }
        self.chunks.partition_point(|chunk| chunk.last_revision() <= revision)
    }

    /// Returns the changes from `from` on, each with its [`Revision`]. The oldest change of the history is at `start` or later.
    pub(super) fn flushed_changes(
        &self,
        start: Revision,
        from: Revision,
    ) -> impl Iterator<Item = Change<'_>> {
        // A sub revision is counted from the first change of its main revision.
        let chunks = self.chunks.range(self.chunk_after(from.main.saturating_sub(1))..);
        let changes =
            chunks.flat_map(|chunk| chunk.iter()).scan(start, |free, (summary, change)| {
                let rev = free.claim(summary.revision);
                *free = rev.next();
                let ChangeSummary { existed, had_lease, bytes: history_bytes, .. } = *summary;
                Some(Change { rev, record: &change.record, existed, had_lease, history_bytes })
            });
        changes.skip_while(move |change| change.rev < from)
    }

    /// Returns the changes of some keys after a revision, which must be within the history, up to another one. Takes
    /// time for all changes between them. For a single key, their hashes are compared first;
    /// otherwise every key is checked.
    pub(crate) fn changes_between<'a>(
        &'a self,
        keys: &'a Keys,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = &'a KeyChange> + 'a {
        let key_hash = if let Keys::One(key) = keys { Some(hash_key(key)) } else { None };
        self.chunks
            .range(self.chunk_after(after)..)
            .flat_map(|chunk| chunk.iter())
            .take_while(move |(summary, _)| summary.revision <= until)
            .filter(move |(summary, _)| summary.revision > after)
            .filter(move |(summary, _)| key_hash.is_none_or(|hash| hash == summary.hash))
            .map(|(_, change)| change)
            .filter(|change| keys.contains(change.record.key()))
    }

    /// Returns the id of the first change after a revision, which must be within the history.
    pub(crate) fn first_after(&self, revision: u64) -> ChangeId {
        let Some(chunk) = self.chunks.get(self.chunk_after(revision)) else {
            return self.next_id();
        };
        ChangeId(
            chunk.first
                + chunk.summaries.partition_point(|summary| summary.revision <= revision) as u64,
        )
    }

    /// Returns the number of changes after a revision, which must be within the history.
    pub(crate) fn count_after(&self, revision: u64) -> u64 {
        self.next_id().0.saturating_sub(self.first_after(revision).0)
    }

    /// Returns the record that a key had before `since`, the first change after some revision. `newest` is
    /// the last record of the key. Takes time for the changes of this key since then.
    pub(super) fn record_before<'a>(
        &'a self,
        since: ChangeId,
        newest: &'a LeafRecord,
    ) -> Lookup<'a> {
        let mut lookup =
            if newest.version > 0 { Lookup::Found(&newest.record) } else { Lookup::Deleted };
        let mut id = newest.change;
        while id >= since {
            let (summary, change) = self.get(id).expect("a change that can be read is not freed");
            id = summary.previous;
            lookup = match &change.before {
                Some(before) => Lookup::Found(before),
                None if id == ChangeId::default() => Lookup::Below,
                None => Lookup::Deleted,
            };
        }
        lookup
    }

    fn get(&self, ChangeId(id): ChangeId) -> Option<(&ChangeSummary, &KeyChange)> {
        let behind = self.chunks.partition_point(|chunk| chunk.first <= id);
        let chunk = self.chunks.get(behind.checked_sub(1)?)?;
        let position = (id - chunk.first) as usize;
        Some((chunk.summaries.get(position)?, chunk.changes.get(position)?))
    }
}

impl HistoryChunk {
    fn is_full(&self) -> bool {
        self.changes.len() >= CHUNK_CHANGES || self.bytes >= CHUNK_BYTES
    }

    /// Returns the revision of the last change in the chunk.
    fn last_revision(&self) -> u64 {
        self.summaries.last().map_or(0, |summary| summary.revision)
    }

    /// Adds a change. Returns the bytes of records that it keeps.
    fn push(&mut self, change: KeyChange, previous: ChangeId, replaced: Option<Replaced>) -> u64 {
        let record = &change.record;
        let bytes = history_bytes(record, replaced);
        self.summaries.push(ChangeSummary {
            revision: record.mod_revision(),
            previous,
            hash: hash_key(record.key()),
            bytes: bytes as u32,
            existed: replaced.is_some(),
            had_lease: replaced.is_some_and(|replaced| replaced.lease != NO_LEASE),
        });
        self.changes.push(change);
        self.bytes += bytes;
        bytes
    }

    fn iter(&self) -> impl Iterator<Item = (&ChangeSummary, &KeyChange)> {
        self.summaries.iter().zip(&self.changes)
    }

    /// Returns the revision of each change, with the bytes that it and all earlier ones have kept.
    fn running_bytes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.summaries.iter().scan(self.bytes_before, |bytes, summary| {
            *bytes += u64::from(summary.bytes);
            Some((summary.revision, *bytes))
        })
    }
}

impl KeyChange {
    /// Returns `true` if the key existed, and `before` is `None` all the same, because that record would have to be read.
    #[must_use]
    pub fn lacks_before(&self) -> bool {
        self.before.is_none() && self.record.version() != 1
    }
}

impl Replaced {
    pub(super) fn of(record: &Record) -> Self {
        Self {
            created: record.create_revision(),
            version: record.version(),
            lease: record.lease(),
            size: record.size(),
        }
    }
}

impl<'a> Lookup<'a> {
    pub(super) const fn record(self) -> Option<&'a Record> {
        match self {
            Self::Found(record) => Some(record),
            Self::Deleted | Self::Below => None,
        }
    }
}

/// Returns the bytes of the records that exist only for a change.
pub(super) fn history_bytes(record: &Record, replaced: Option<Replaced>) -> u64 {
    let deletion = if record.is_deleted() { record.size() } else { 0 };
    deletion + replaced.map_or(0, |replaced| replaced.size)
}

/// Returns a hash of the key, with which a search in the history skips changes of other keys.
fn hash_key(key: &[u8]) -> u16 {
    let mut hash = key.len() as u64;
    for piece in key.chunks(8) {
        let mut bytes = [0; 8];
        for (to, from) in bytes.iter_mut().zip(piece) {
            *to = *from;
        }
        // An odd number without a pattern, derived from the golden ratio.
        hash =
            (hash.rotate_left(23) ^ u64::from_le_bytes(bytes)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    (hash >> 48) as u16
}
