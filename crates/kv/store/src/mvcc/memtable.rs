//! A memtable: the changes since some revision, kept in memory, and the newest record of each
//! changed key.
//!
//! Keys that a memtable has not changed are found in the layers below it, which are the older
//! memtables and the files.
//!
//! # Counting keys
//!
//! To count a range without visiting its keys, each layer reports the net number of keys that it
//! has added. For example, suppose the layers below contain `a` and `b`, and the memtable receives
//! `put a`, `put c` and `delete b`:
//!
//! ```text
//! current    a, c    keys that exist in this memtable
//! shadowed   a, b    changed keys that the layers below also count
//! ```
//!
//! The memtable contributes 2 - 2 = 0 keys, so the total is still 2: `a` and `c`.
//!
//! # Inherited records
//!
//! Most writes replace a key that was written recently. If each memtable started empty, the first write
//! of a key after a flush would search the files for its previous version. A memtable may therefore start
//! with the tree of its predecessor, which costs one pointer. These records are both `current` and
//! `shadowed`, so they count for nothing, and they are in no change, so they are not flushed again.

use std::iter::{Peekable, Take};

use crate::command::txn::Keys;
use crate::lsm::{ReadMode, Revision};

use super::history::{ChangeHistory, ChangeId, KeyChange, Lookup, Replaced};
use super::record::Record;
use super::tree::{Iter, LeafRecord, Tree};

/// Maximum number of keys that a count may visit in [`ReadMode::Fast`].
const FAST_KEYS_MAX: usize = 8192;

/// Memory overhead of each record in a memtable, in bytes.
pub(super) const RECORD_OVERHEAD: u64 = 128;

/// The changes since `start`, indexed by key and by revision.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    /// The newest record of each key, except for deleted keys.
    pub(super) current: Tree,
    /// The memory that the records in `current` use, in bytes.
    current_bytes: u64,
    pub(super) history: ChangeHistory,
    /// The changed keys that also exist in the layers below. This tree is only used for counting,
    /// so its records are irrelevant.
    shadowed: Tree,
    /// The lowest position that a change in this memtable can have.
    pub(super) start: Revision,
}

/// An iterator over a range of a memtable's keys, in key order, that yields each key's state at one
/// revision.
#[derive(Debug)]
pub(super) struct MemtableScan<'a> {
    present: Peekable<Take<Iter<'a>>>,
    deleted: Peekable<Take<Iter<'a>>>,
    history: &'a ChangeHistory,
    /// The first change after that revision. This change and all later ones are undone.
    since: ChangeId,
}

impl Memtable {
    pub(super) fn starting_at(start: Revision) -> Self {
        Self { start, ..Self::default() }
    }

    /// Returns the memtable that follows this one from `start` on. It inherits the newest records if they
    /// use at most `bytes_max` bytes of memory.
    pub(super) fn successor(&self, start: Revision, bytes_max: u64) -> Self {
        if self.current_bytes > bytes_max {
            return Self::starting_at(start);
        }
        Self {
            current: self.current.clone(),
            current_bytes: self.current_bytes,
            history: self.history.successor(),
            shadowed: self.current.clone(),
            start,
        }
    }

    /// Returns a copy that can be read at `revision` or later. The copy shares all records with the
    /// original.
    pub(super) fn copy_after(&self, revision: u64) -> Self {
        let history = self.history.copy_after(revision);
        Self {
            current: self.current.clone(),
            current_bytes: self.current_bytes,
            history,
            shadowed: self.shadowed.clone(),
            start: self.start,
        }
    }

    /// Returns the newest record of `key`, which may be a tombstone. Returns `None` if this
    /// memtable has no entry for the key.
    pub(super) fn newest(&self, key: &[u8]) -> Option<&LeafRecord> {
        self.current.get_leaf_record(key).or_else(|| self.history.deleted.get_leaf_record(key))
    }

    /// Returns the state of `key` at `revision`.
    pub(super) fn get(&self, key: &[u8], revision: u64) -> Lookup<'_> {
        let newest = self.newest(key).filter(|_| revision >= self.start.main);
        let Some(newest) = newest else { return Lookup::Below };
        self.history.record_before(self.history.first_after(revision), newest)
    }

    /// Returns the ID of the first change at or after the position `rev`.
    ///
    /// Sub revisions are not stored. They are counted from the first change of the revision, or
    /// from `start` if the revision began in an older layer.
    pub(super) fn change_at(&self, rev: Revision) -> ChangeId {
        let ChangeId(first) = self.history.first_after(rev.main - 1);
        let earlier = rev.sub.saturating_sub(self.start.claim(rev.main).sub);
        ChangeId(first + u64::from(earlier)).min(self.history.first_after(rev.main))
    }

    /// Returns the position of the change `id`, which belongs to `revision`.
    pub(super) fn position_of(&self, ChangeId(id): ChangeId, revision: u64) -> Revision {
        let ChangeId(first) = self.history.first_after(revision - 1);
        let start = self.start.claim(revision);
        Revision { sub: start.sub.saturating_add((id - first) as u32), ..start }
    }

    /// Returns the changes at or after the position `from`, each with its position.
    pub(super) fn changes_from(
        &self,
        from: Revision,
    ) -> impl Iterator<Item = (Revision, &KeyChange)> {
        let changes = self.history.changes_from(self.change_at(from));
        changes.scan(from.max(self.start), |free, (revision, change)| {
            let rev = free.claim(revision);
            *free = rev.next();
            Some((rev, change))
        })
    }

    /// Starts a scan of `keys` at `revision`.
    ///
    /// Deleted keys are included only if they matter: either their tombstones hide records in lower
    /// layers (`has_layers_below`), or the scan is at an older revision, when they may still have
    /// existed.
    pub(super) fn scan(
        &self,
        keys: &Keys,
        revision: u64,
        has_layers_below: bool,
    ) -> MemtableScan<'_> {
        let since = self.history.first_after(revision);
        let (mut present, mut deleted) = (Iter::default().take(0), Iter::default().take(0));
        // At a revision before this memtable, all its changes would only have to be undone.
        if revision >= self.start.main {
            present = self.current.select(keys);
            if has_layers_below || since < self.history.next_id() {
                deleted = self.history.deleted.select(keys);
            }
        }
        let (present, deleted) = (present.peekable(), deleted.peekable());
        MemtableScan { present, deleted, history: &self.history, since }
    }

    /// Returns the net number of keys in `keys` that this memtable's changes up to `revision` have
    /// added. The result is negative if they deleted more keys than they created.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> std::io::Result<i64> {
        if revision < self.start.main {
            return Ok(0);
        }
        if self.history.first_after(revision) == self.history.next_id() {
            return Ok(self.count_newest(keys));
        }

        // The trees only have counts for the newest revision. Either undo the later changes or
        // visit each key, whichever is less work.
        let later_changes = self.history.count_after(revision) as usize;
        let changed_keys = self.current.count(keys) + self.history.deleted.count(keys);
        if later_changes.min(changed_keys) > FAST_KEYS_MAX {
            mode.allow_waiting()?;
        }
        if later_changes < changed_keys {
            return Ok(self.count_newest(keys) - self.history.keys_added_after(keys, revision));
        }
        let mut scan = self.scan(keys, revision, true);
        let mut count = 0;
        while let Some(newest) = scan.next_newest() {
            // A key has existed since its creation, so its updates need not be undone.
            let lookup = if newest.version > 0 && newest.created <= revision {
                Lookup::Found(&newest.record)
            } else {
                self.history.record_before(scan.since, newest)
            };
            if !matches!(lookup, Lookup::Below) {
                let is_shadowed =
                    self.shadowed.len() > 0 && self.shadowed.get(newest.record.key()).is_some();
                count += i64::from(matches!(lookup, Lookup::Found(_))) - i64::from(is_shadowed);
            }
        }
        Ok(count)
    }

    /// Returns the result of [`Self::count`] at the newest revision, without visiting the keys.
    pub(super) fn count_newest(&self, keys: &Keys) -> i64 {
        self.current.count(keys) as i64 - self.shadowed.count(keys) as i64
    }

    /// Returns how many keys of the lower layers this memtable has inherited, replaced or deleted.
    pub(super) const fn shadowed_count(&self) -> usize {
        self.shadowed.len()
    }

    /// Stores the record that `make` builds. Returns that record and the metadata of the record
    /// that it replaced.
    ///
    /// - `below` describes the key's record in the lower layers. It must be `None` if this memtable
    ///   already has a record or a tombstone for the key.
    /// - `is_history` tells whether to add the change to the history too.
    /// - `make` receives the key's current `create_revision` and version, or `None` if the key does
    ///   not exist.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        below: Option<Replaced>,
        is_history: bool,
        make: impl FnOnce(Option<(u64, u64)>) -> Record,
    ) -> (Record, Option<Replaced>) {
        let change = if is_history { self.history.next_id() } else { ChangeId::default() };
        let mut new_record = None;
        let before = self.current.put(key, |old| {
            // Use the copies in the leaf, because the old record is probably not in the CPU cache.
            let numbers = old.map(|old| (old.created, old.version));
            let record = make(numbers.or(below.map(|below| (below.created, below.version))));
            new_record = Some(record.clone());
            LeafRecord::new(record, change)
        });
        let record = new_record.expect("`Tree::put` always calls its closure");
        let replaced = self.add_change(record.clone(), before, below, is_history);
        (record, replaced)
    }

    /// Deletes a key, given its tombstone. Returns the metadata of the deleted record.
    ///
    /// The other arguments are as for [`Self::put`], except that `below` is ignored if the key
    /// exists in this memtable.
    pub(super) fn delete(
        &mut self,
        deletion: Record,
        below: Option<Replaced>,
        is_history: bool,
    ) -> Option<Replaced> {
        assert!(deletion.is_deleted(), "a deletion needs a tombstone");
        let before = self.current.remove(deletion.key());
        self.add_change(deletion, before, below, is_history)
    }

    /// Updates `shadowed` and the history after a put or a deletion. `before` is the key's previous
    /// entry in `current`.
    fn add_change(
        &mut self,
        record: Record,
        before: Option<LeafRecord>,
        below: Option<Replaced>,
        is_history: bool,
    ) -> Option<Replaced> {
        if before.is_none() && below.is_some() {
            self.shadowed
                .put(record.key(), |_| LeafRecord::new(record.clone(), ChangeId::default()));
        }
        let in_memory = before.as_ref().map(|old| Replaced::of(&old.record));
        if !record.is_deleted() {
            self.current_bytes += record.size() + RECORD_OVERHEAD;
        }
        if let Some(old) = in_memory {
            // A store without files also fills `current` directly, and never has a second memtable.
            self.current_bytes = self.current_bytes.saturating_sub(old.size + RECORD_OVERHEAD);
        }
        let replaced = in_memory.or(below);
        if is_history {
            self.history.push(record, before, replaced);
        }
        replaced
    }
}

impl<'a> MemtableScan<'a> {
    /// Returns `true` if the next key in order comes from `deleted` rather than from `present`.
    fn is_deleted_next(&mut self) -> bool {
        match (self.present.peek(), self.deleted.peek()) {
            (Some(present), Some(deleted)) => deleted.record.key() < present.record.key(),
            (_, deleted) => deleted.is_some(),
        }
    }

    /// Returns the next key without consuming it.
    pub(super) fn key(&mut self) -> Option<&'a [u8]> {
        let next = if self.is_deleted_next() { self.deleted.peek() } else { self.present.peek() };
        next.copied().map(|newest| newest.record.key())
    }

    /// Consumes the next key, and returns its newest record.
    fn next_newest(&mut self) -> Option<&'a LeafRecord> {
        if self.is_deleted_next() { self.deleted.next() } else { self.present.next() }
    }
}

impl<'a> Iterator for MemtableScan<'a> {
    type Item = Lookup<'a>;

    fn next(&mut self) -> Option<Lookup<'a>> {
        self.next_newest().map(|newest| self.history.record_before(self.since, newest))
    }
}
