//! Changes of the recent revisions, each with the record that it replaced.
//!
//! Each change names the previous one of its key, and the map's tree the last one. So the record that a key
//! had at an older revision is found by going back through the key's own changes. Keys that were deleted are
//! not in the tree any more: a second tree has them until their deletion is removed from the history.
//!
//! Changes are kept in chunks that copies share. A copy of the history costs a pointer for each
//! chunk, and the first change after it a copy of the last chunk. Some changes of the first chunk
//! may already be removed.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;

use crate::command::txn::Keys;

use super::record::Record;
use super::tree::{LeafRecord, Tree};

/// Number of changes, and bytes of records, at which a chunk is full.
const CHUNK_CHANGES: usize = 256;
const CHUNK_BYTES: u64 = 256 * 1024;

/// Number of changes whose replaced records are freed together.
const FREED_AT_ONCE: usize = 4;

/// A put or deletion of a key: the new record, and the one that it replaces.
#[derive(Clone, Debug)]
pub struct KeyChange {
    /// New record of the key; after a deletion, a record that marks it.
    pub record: Record,
    /// Replaced record, if the key existed.
    pub before: Option<Record>,
}

/// Summary of a change. It saves a look at the records, which are seldom in the processor's cache.
#[derive(Clone, Copy, Debug)]
struct ChangeSummary {
    revision: u64,
    /// Previous change of the key.
    previous: ChangeId,
    /// Hash of the key.
    hash: u32,
    is_deletion: bool,
}

/// Identifies a change in the history. Later changes have greater ids. No change has the default, which
/// stands for one before the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeId(u64);

impl ChangeId {
    const fn new(chunk: u64, place: usize) -> Self {
        Self(chunk * CHUNK_CHANGES as u64 + place as u64)
    }
}

#[derive(Clone, Debug, Default)]
struct HistoryChunk {
    notes: Vec<ChangeSummary>,
    /// The changes, one for each note.
    changes: Vec<KeyChange>,
    bytes: u64,
}

/// Changes in order of their revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeHistory {
    chunks: VecDeque<Arc<HistoryChunk>>,
    /// Number of chunks already removed.
    gone_chunks: u64,
    /// Number of changes already removed from the first chunk.
    gone: usize,
    bytes: u64,
    /// Keys that do not exist any more, with their deletions.
    deleted: Tree,
}

impl ChangeHistory {
    /// Returns the number of changes.
    pub(crate) fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.notes.len()).sum::<usize>() - self.gone
    }

    /// Returns the bytes of records that are kept only for the history: replaced ones and
    /// deletions.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the revision of the last change; 0 if there is none.
    pub(crate) fn newest_revision(&self) -> u64 {
        self.chunks.back().map_or(0, |chunk| chunk.last_revision())
    }

    /// Returns the id of the next change.
    pub(crate) fn next_id(&self) -> ChangeId {
        let last = self.gone_chunks + self.chunks.len() as u64;
        match self.chunks.back() {
            Some(chunk) if !chunk.is_full() => ChangeId::new(last, chunk.notes.len()),
            _ => ChangeId::new(last + 1, 0),
        }
    }

    /// Adds a change, which must follow all others in order. `replaced` is what the tree had for the key.
    pub(crate) fn push(&mut self, record: Record, replaced: Option<LeafRecord>) {
        let id = self.next_id();
        let previous = match &replaced {
            Some(replaced) => replaced.change,
            None => {
                self.deleted.remove(record.key()).map_or_else(ChangeId::default, |held| held.change)
            }
        };
        if record.is_deleted() {
            self.deleted.put(record.key(), |_| LeafRecord::new(record.clone(), id));
        }
        if self.chunks.back().is_none_or(|chunk| chunk.is_full()) {
            self.chunks.push_back(Arc::default());
        }
        if let Some(chunk) = self.chunks.back_mut() {
            let change = KeyChange { record, before: replaced.map(|replaced| replaced.record) };
            self.bytes += Arc::make_mut(chunk).push(change, previous);
        }
    }

    /// Removes the changes of the oldest revision from the map's history, if it is `revision`.
    pub(crate) fn remove_revision(&mut self, revision: u64) {
        while let Some(chunk) = self.chunks.front_mut() {
            let Some(bytes) = chunk.kept(self.gone, revision) else { return };
            self.bytes -= bytes;
            if let Some(key) = chunk.deleted_key(self.gone) {
                let id = ChangeId::new(self.gone_chunks + 1, self.gone);
                if self.deleted.get_held(key).is_some_and(|held| held.change == id) {
                    self.deleted.remove(key);
                }
            }
            self.gone += 1;
            if self.gone == chunk.notes.len() {
                chunk.load_into_cache();
                self.chunks.pop_front();
                self.gone_chunks += 1;
                self.gone = 0;
            } else if self.gone.is_multiple_of(FREED_AT_ONCE)
                && let Some(chunk) = Arc::get_mut(chunk)
            {
                // Free only a few at a time: the next changes reuse their memory.
                chunk.free_replaced(self.gone - FREED_AT_ONCE);
            }
        }
    }

    /// Returns the changes of some keys after a revision, which must be within the history, up to another one. Takes
    /// time for all changes between them. For a single key, their hashes are compared first;
    /// otherwise every key is checked.
    pub(crate) fn of<'a>(
        &'a self,
        keys: &'a Keys,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = &'a KeyChange> + 'a {
        let only = if let Keys::One(key) = keys { Some(hash_key(key)) } else { None };
        let skip = self.chunks.partition_point(|chunk| chunk.last_revision() <= after);
        let noted =
            self.chunks.range(skip..).flat_map(|chunk| chunk.notes.iter().zip(&chunk.changes));
        let likely =
            noted.take_while(move |(note, _)| note.revision <= until).filter(move |(note, _)| {
                note.revision > after && only.is_none_or(|hash| hash == note.hash)
            });
        likely.map(|(_, change)| change).filter(|change| keys.contains(change.record.key()))
    }

    /// Returns the keys that were deleted within the history and do not exist now.
    pub(crate) const fn deleted(&self) -> &Tree {
        &self.deleted
    }

    /// Returns the id of the first change after a revision, which must be within the history.
    pub(crate) fn first_after(&self, revision: u64) -> ChangeId {
        let chunk = self.chunks.partition_point(|chunk| chunk.last_revision() <= revision);
        let Some(first) = self.chunks.get(chunk) else { return self.next_id() };
        let place = first.notes.partition_point(|note| note.revision <= revision);
        ChangeId::new(self.gone_chunks + 1 + chunk as u64, place)
    }

    /// Returns an upper bound for the number of changes after a revision, which must be within the history.
    pub(crate) fn count_after(&self, revision: u64) -> u64 {
        self.next_id().0.saturating_sub(self.first_after(revision).0)
    }

    /// Returns the record that a key had before `since`, the first change after some revision. `newest` is
    /// the last record of the key. Takes time for the changes of this key since then.
    pub(crate) fn record_before<'a>(
        &'a self,
        since: ChangeId,
        newest: &'a LeafRecord,
    ) -> Option<&'a Record> {
        let mut record = (newest.version > 0).then_some(&newest.record);
        let mut id = newest.change;
        while id >= since {
            let (note, change) = self.get(id)?;
            (record, id) = (change.before.as_ref(), note.previous);
        }
        record
    }

    fn get(&self, ChangeId(id): ChangeId) -> Option<(&ChangeSummary, &KeyChange)> {
        let chunk = (id / CHUNK_CHANGES as u64).checked_sub(self.gone_chunks + 1)?;
        let chunk = self.chunks.get(chunk as usize)?;
        let place = id as usize % CHUNK_CHANGES;
        Some((chunk.notes.get(place)?, chunk.changes.get(place)?))
    }
}

impl HistoryChunk {
    fn is_full(&self) -> bool {
        self.changes.len() >= CHUNK_CHANGES || self.bytes >= CHUNK_BYTES
    }

    /// Returns the revision of the last change in the chunk.
    fn last_revision(&self) -> u64 {
        self.notes.last().map_or(0, |note| note.revision)
    }

    /// Adds a change. Returns the bytes of records that it keeps.
    fn push(&mut self, change: KeyChange, previous: ChangeId) -> u64 {
        let record = &change.record;
        let (revision, hash) = (record.mod_revision(), hash_key(record.key()));
        let note = ChangeSummary { revision, previous, hash, is_deletion: record.is_deleted() };
        let bytes = change.kept(note);
        self.notes.push(note);
        self.changes.push(change);
        self.bytes += bytes;
        bytes
    }

    /// Returns the bytes of records that the change at `place` keeps, if it belongs to `revision`.
    fn kept(&self, place: usize, revision: u64) -> Option<u64> {
        let note = self.notes.get(place).filter(|note| note.revision == revision)?;
        self.changes.get(place).map(|change| change.kept(*note))
    }

    /// Returns the key that the change at `place` deletes, if it is a deletion.
    fn deleted_key(&self, place: usize) -> Option<&[u8]> {
        self.notes.get(place).filter(|note| note.is_deletion)?;
        self.changes.get(place).map(|change| change.record.key())
    }

    /// Frees the records that [`FREED_AT_ONCE`] changes replaced, beginning with this one.
    fn free_replaced(&mut self, from: usize) {
        let changes = self.changes.get_mut(from..from + FREED_AT_ONCE).unwrap_or_default();
        load_records(changes.iter().filter_map(|change| change.before.as_ref()));
        changes.iter_mut().for_each(|change| change.before = None);
    }

    /// Loads the records of a chunk into the processor's cache before the chunk is freed.
    fn load_into_cache(&self) {
        load_records(self.changes.iter().map(|change| &change.record));
    }
}

/// Reads from records that are about to be freed and are probably not in the processor's cache. The
/// reads overlap, so they wait for memory together. Without them, freeing would wait for each
/// record in turn.
fn load_records<'a>(records: impl Iterator<Item = &'a Record>) {
    records.for_each(|record| _ = black_box(record.create_revision()));
}

impl KeyChange {
    /// Returns the bytes of records that exist only for this change.
    fn kept(&self, note: ChangeSummary) -> u64 {
        let deletion = if note.is_deletion { self.record.size() } else { 0 };
        deletion + self.before.as_ref().map_or(0, Record::size)
    }
}

/// Returns a hash of the key, with which a search in the history skips changes of other keys.
fn hash_key(key: &[u8]) -> u32 {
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
    (hash >> 32) as u32
}
