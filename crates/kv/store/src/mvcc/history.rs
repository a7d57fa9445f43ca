//! The in-memory history: the recent changes in revision order, each with the record that it
//! replaced.
//!
//! The history serves watches, which read it in order, and reads at older revisions, which use it
//! as an undo log. Each change links to the previous change of the same key, and the memtable's
//! tree links to the latest one. A deleted key is no longer in that tree, so a second tree holds
//! its tombstone until the deletion is removed from the history.
//!
//! # Example
//!
//! ```text
//! ID   revision   change         replaced record   previous change
//! 1    2          put a=red      none              none
//! 2    3          put b=blue     none              none
//! 3    4          put a=green    a=red             1
//! 4    4          delete b       b=blue            2
//! ```
//!
//! To read `a` at revision 3:
//!
//! 1. Find the first change after revision 3, which is change 3. This and all later changes must be
//!    undone.
//! 2. Look up `a` in the memtable's tree, which yields `a=green` and change 3.
//! 3. Undo change 3, which yields `a=red`. The previous change is 1, which need not be undone, so
//!    `a=red` is the result.
//!
//! # Memory
//!
//! Changes are stored in chunks that are shared between copies of the history. A copy costs one
//! pointer per chunk, and the first change after a copy duplicates the last chunk. History
//! compaction frees nothing by itself. The compacted chunks are freed later, a few at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::command::txn::Keys;

use crate::lsm::{Change, Revision};

use super::record::Record;
use super::tree::{LeafRecord, Tree};

/// A chunk is full when it has `CHUNK_CHANGES` changes or adds `CHUNK_BYTES` bytes to the history.
const CHUNK_CHANGES: usize = 256;
const CHUNK_BYTES: u64 = 256 * 1024;

/// Number of chunks that one call frees, on top of the number added since the previous call.
/// Freeing this many takes about a millisecond.
const FREED_AT_ONCE: usize = 16;

/// A put or a deletion of a key: the new record and the record that it replaced.
#[derive(Clone, Debug)]
pub struct KeyChange {
    /// The new record of the key. For a deletion, this is a tombstone.
    pub record: Record,
    /// The replaced record. `None` if the key did not exist, or if the record [was not
    /// loaded](Self::lacks_before).
    pub before: Option<Record>,
}

/// The metadata of the record that a change replaces. It is available even if the record itself is
/// in a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replaced {
    pub(super) created: u64,
    pub(super) version: u64,
    pub(super) lease: u64,
    pub(super) size: u64,
}

/// The result of looking up a key in one memtable at some revision.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lookup<'a> {
    /// The key had this record.
    Found(&'a Record),
    /// The key had been deleted.
    Deleted,
    /// The memtable has no change of the key up to that revision, so the lookup continues in the
    /// layers below: the older memtables and the files.
    Below,
}

/// The fields of a change that searches need. They are duplicated here because reading them from
/// the record would usually miss the CPU cache.
#[derive(Clone, Copy, Debug)]
struct ChangeSummary {
    revision: u64,
    /// The previous change of the same key.
    previous: ChangeId,
    /// Hash of the key.
    hash: u16,
    /// Number of bytes that the change adds to the history. See [`history_bytes`].
    bytes: u32,
    /// Whether the key existed before this change.
    existed: bool,
}

/// Identifies a change in the history. IDs start at 1, or continue those of the previous memtable. The
/// default value, 0, stands for any change that is older than the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeId(pub(super) u64);

/// Consecutive changes that are shared and freed as a unit.
#[derive(Clone, Debug, Default)]
struct HistoryChunk {
    /// ID of the first change.
    first: u64,
    summaries: Vec<ChangeSummary>,
    /// The changes, one for each summary.
    changes: Vec<KeyChange>,
    /// Number of bytes that all earlier chunks have added to the history.
    bytes_before: u64,
    /// Number of bytes that this chunk adds to the history.
    bytes: u64,
}

/// Changes in revision order.
#[derive(Debug, Default)]
pub(crate) struct ChangeHistory {
    chunks: VecDeque<Arc<HistoryChunk>>,
    /// Number of changes ever added, including those that have been freed.
    count: u64,
    /// Total size in bytes of the replaced records and tombstones of all changes ever added.
    bytes: u64,
    /// Number of chunks added since the last call of [`Self::free_slice`].
    new_chunks: usize,
    /// The tombstones of the keys that are currently deleted.
    pub(super) deleted: Tree,
}

impl ChangeHistory {
    /// Returns an empty history whose IDs continue those of this one.
    pub(super) fn successor(&self) -> Self {
        Self { count: self.count, ..Self::default() }
    }

    /// Returns the number of bytes that the changes after `revision` add to the history. Those
    /// changes must not have been freed.
    pub(crate) fn bytes_after(&self, revision: u64) -> u64 {
        let Some(chunk) = self.chunks.get(self.chunk_after(revision)) else { return 0 };
        let earlier = chunk.running_bytes().take_while(|(at, _)| *at <= revision);
        self.bytes - earlier.last().map_or(chunk.bytes_before, |(_, bytes)| bytes)
    }

    /// Returns a copy that contains at least the changes after `revision`.
    pub(crate) fn copy_after(&self, revision: u64) -> Self {
        let chunks = self.chunks.range(self.chunk_after(revision)..).cloned().collect();
        Self { chunks, deleted: self.deleted.clone(), ..*self }
    }

    /// Returns the revision of the last change, or 0 if there is none.
    pub(crate) fn newest_revision(&self) -> u64 {
        self.chunks.back().map_or(0, |chunk| chunk.last_revision())
    }

    /// Returns the ID that the next change will get.
    pub(crate) const fn next_id(&self) -> ChangeId {
        ChangeId(self.count + 1)
    }

    /// Appends a change, which must not be older than the last one.
    ///
    /// `before` is the key's previous entry in the memtable's tree, if it had one. `replaced`
    /// describes the replaced record, whether that is in this memtable or in a lower layer.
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

    /// Builds a history from its changes and from the tombstones of the deleted keys. Each change
    /// is paired with the ID of the previous change of its key.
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
        // All searches rely on this order. Snapshots and imports are validated before they get
        // here.
        assert!(
            change.record.mod_revision() >= self.newest_revision(),
            "changes must be appended in revision order"
        );

        self.count += 1;
        if self.chunks.back().is_none_or(|chunk| chunk.is_full()) {
            let chunk =
                HistoryChunk { first: self.count, bytes_before: self.bytes, ..Default::default() };
            self.chunks.push_back(Arc::new(chunk));
            self.new_chunks += 1;
        }
        let chunk = self.chunks.back_mut().expect("a chunk was added above if none had room");
        assert_eq!(chunk.first + chunk.changes.len() as u64, self.count, "change IDs have a gap");
        assert_eq!(chunk.bytes_before + chunk.bytes, self.bytes, "chunk sizes do not add up");
        self.bytes += Arc::make_mut(chunk).push(change, previous, replaced);
    }

    /// Returns the lowest revision such that compacting up to it leaves at most `bytes_max` bytes
    /// of history. The history must currently be larger than `bytes_max`.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let excess = self.bytes.saturating_sub(bytes_max);
        let chunk = self.chunks.partition_point(|chunk| chunk.bytes_before + chunk.bytes < excess);
        let last = self.chunks.get(chunk)?.running_bytes().find(|(_, bytes)| *bytes >= excess);
        last.map(|(revision, _)| revision)
    }

    /// Frees a bounded number of the chunks whose changes are all at or before `revision`.
    pub(crate) fn free_slice(&mut self, revision: u64) {
        // Free more chunks than were added since the last call, so that freeing keeps up with any
        // write rate.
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

    /// Removes the tombstone that the change `id` created. If the key was deleted again later, the
    /// newer tombstone stays, because reads still need it.
    fn forget_deletion(&mut self, key: &[u8], id: ChangeId) {
        if self.deleted.get_leaf_record(key).is_some_and(|entry| entry.change == id) {
            self.deleted.remove(key);
        }
    }

    /// Returns the position of the first chunk that has a change after `revision`, or the number of
    /// chunks if there is no such chunk.
    pub(crate) fn chunk_after(&self, revision: u64) -> usize {
        // Most reads are at the newest revision.
        if self.newest_revision() <= revision {
            return self.chunks.len();
        }
        self.chunks.partition_point(|chunk| chunk.last_revision() <= revision)
    }

    /// Returns the changes at or after `from` in the form that a flush needs, each with its full
    /// [`Revision`].
    ///
    /// `start` is the first position of the memtable that owns this history.
    pub(super) fn flushed_changes(
        &self,
        start: Revision,
        from: Revision,
    ) -> impl Iterator<Item = Change<'_>> {
        // Sub revisions are not stored. They are counted from the first change of each main
        // revision, so start early enough to see that change.
        let chunks = self.chunks.range(self.chunk_after(from.main.saturating_sub(1))..);
        let changes =
            chunks.flat_map(|chunk| chunk.iter()).scan(start, |free, (summary, change)| {
                let rev = free.claim(summary.revision);
                *free = rev.next();
                let ChangeSummary { existed, bytes: history_bytes, .. } = *summary;
                Some(Change { rev, record: &change.record, existed, history_bytes })
            });
        changes.skip_while(move |change| change.rev < from)
    }

    /// Returns the changes to `keys` in the revisions `after + 1..=until`. The changes after
    /// `after` must not have been freed.
    ///
    /// This visits every change in those revisions, whatever its key. For a single key, comparing
    /// hashes avoids reading most of the records.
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

    /// Returns the change `first` and all later ones, each with its revision.
    pub(super) fn changes_from(
        &self,
        ChangeId(first): ChangeId,
    ) -> impl Iterator<Item = (u64, &KeyChange)> {
        let at = self.chunks.partition_point(|chunk| chunk.first <= first).saturating_sub(1);
        let changes = self.chunks.range(at..).flat_map(move |chunk| {
            let earlier = (first.saturating_sub(chunk.first) as usize).min(chunk.changes.len());
            chunk.summaries[earlier..].iter().zip(&chunk.changes[earlier..])
        });
        changes.map(|(summary, change)| (summary.revision, change))
    }

    /// Returns the changes of one key, from its latest record or tombstone `newest` back to the
    /// change `since`.
    pub(super) fn changes_of_key<'a>(
        &'a self,
        newest: &LeafRecord,
        since: ChangeId,
    ) -> impl Iterator<Item = (ChangeId, &'a KeyChange)> + use<'a> {
        let mut next = newest.change;
        std::iter::from_fn(move || {
            let id = Some(next).filter(|id| *id >= since)?;
            let (summary, change) = self.get(id).expect("readable changes are never freed");
            next = summary.previous;
            Some((id, change))
        })
    }

    /// Returns the ID of the first change after `revision`, or the next ID if there is none. The
    /// changes after `revision` must not have been freed.
    pub(crate) fn first_after(&self, revision: u64) -> ChangeId {
        let Some(chunk) = self.chunks.get(self.chunk_after(revision)) else {
            return self.next_id();
        };
        ChangeId(
            chunk.first
                + chunk.summaries.partition_point(|summary| summary.revision <= revision) as u64,
        )
    }

    /// Returns the number of changes after `revision`. Those changes must not have been freed.
    pub(crate) fn count_after(&self, revision: u64) -> u64 {
        self.next_id().0.saturating_sub(self.first_after(revision).0)
    }

    /// Returns the net number of keys in `keys` that the changes after `revision` have added. Those
    /// changes must not have been freed.
    pub(super) fn keys_added_after(&self, keys: &Keys, revision: u64) -> i64 {
        let mut added = 0;
        for chunk in self.chunks.range(self.chunk_after(revision)..) {
            for (summary, KeyChange { record, .. }) in chunk.iter() {
                if summary.revision > revision && keys.contains(record.key()) {
                    added += i64::from(!record.is_deleted()) - i64::from(summary.existed);
                }
            }
        }
        added
    }

    /// Returns the state of a key just before the change `since`, by undoing the key's changes from
    /// newest to oldest.
    ///
    /// `newest` is the key's latest record or tombstone. The cost is proportional to the number of
    /// changes undone.
    pub(super) fn record_before<'a>(
        &'a self,
        since: ChangeId,
        newest: &'a LeafRecord,
    ) -> Lookup<'a> {
        let mut lookup =
            if newest.version > 0 { Lookup::Found(&newest.record) } else { Lookup::Deleted };
        let mut id = newest.change;
        while id >= since {
            let (summary, change) = self.get(id).expect("readable changes are never freed");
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
        let next_chunk = self.chunks.partition_point(|chunk| chunk.first <= id);
        let chunk = self.chunks.get(next_chunk.checked_sub(1)?)?;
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

    /// Appends a change. Returns the number of bytes that it adds to the history.
    fn push(&mut self, change: KeyChange, previous: ChangeId, replaced: Option<Replaced>) -> u64 {
        let record = &change.record;
        let bytes = history_bytes(record, replaced);
        self.summaries.push(ChangeSummary {
            revision: record.mod_revision(),
            previous,
            hash: hash_key(record.key()),
            bytes: bytes as u32,
            existed: replaced.is_some(),
        });
        self.changes.push(change);
        self.bytes += bytes;
        bytes
    }

    fn iter(&self) -> impl Iterator<Item = (&ChangeSummary, &KeyChange)> {
        self.summaries.iter().zip(&self.changes)
    }

    /// Returns the revision of each change, together with the cumulative history size up to and
    /// including that change.
    fn running_bytes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.summaries.iter().scan(self.bytes_before, |bytes, summary| {
            *bytes += u64::from(summary.bytes);
            Some((summary.revision, *bytes))
        })
    }
}

impl KeyChange {
    /// Returns `true` if the change replaced a record, but `before` is `None` because that record
    /// was not loaded. Loading it may require a disk read.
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

/// Returns the number of bytes that a change adds to the history: the size of the replaced record,
/// plus the size of the change's own record if that is a tombstone.
pub(super) fn history_bytes(record: &Record, replaced: Option<Replaced>) -> u64 {
    let deletion = if record.is_deleted() { record.size() } else { 0 };
    deletion + replaced.map_or(0, |replaced| replaced.size)
}

/// Returns a short hash of a key, which lets a search of the history skip the changes of other
/// keys.
fn hash_key(key: &[u8]) -> u16 {
    let mut hash = key.len() as u64;
    for piece in key.chunks(8) {
        let mut bytes = [0; 8];
        for (to, from) in bytes.iter_mut().zip(piece) {
            *to = *from;
        }
        // The multiplier is the usual odd constant derived from the golden ratio.
        hash =
            (hash.rotate_left(23) ^ u64::from_le_bytes(bytes)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    (hash >> 48) as u16
}
