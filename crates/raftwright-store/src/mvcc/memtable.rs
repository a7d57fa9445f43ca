//! A memtable: the changes since some point, and the newest record of each key that they concern.
//!
//! Older memtables and the files lie below it. The memtable of a small map has nothing below it, and so has all keys.

use std::iter::{Peekable, Take};

use crate::command::txn::Keys;
use crate::lsm::{ReadMode, Revision};

use super::history::{ChangeHistory, ChangeId, Lookup, Replaced};
use super::record::Record;
use super::tree::{Iter, LeafRecord, Tree};

/// Number of keys that a fast count visits at most.
const FAST_KEYS_MAX: usize = 8192;

/// The changes since some point.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    /// Records of the keys that exist after these changes.
    pub(super) current: Tree,
    pub(super) history: ChangeHistory,
    /// The changed keys that exist below this memtable. Only their number matters, and not their records.
    shadowed: Tree,
    /// Lowest revision that a change can have.
    pub(super) start: Revision,
}

/// The keys of a memtable within a range, in order, as they were at a revision.
#[derive(Debug)]
pub(super) struct MemtableScan<'a> {
    present: Peekable<Take<Iter<'a>>>,
    deleted: Peekable<Take<Iter<'a>>>,
    history: &'a ChangeHistory,
    /// First change after the revision.
    since: ChangeId,
}

impl Memtable {
    pub(super) fn starting_at(start: Revision) -> Self {
        Self { start, ..Self::default() }
    }

    /// Returns a copy that can be read from a revision on. It shares all records.
    pub(super) fn copy_after(&self, revision: u64) -> Self {
        let history = self.history.copy_after(revision);
        Self {
            current: self.current.clone(),
            history,
            shadowed: self.shadowed.clone(),
            start: self.start,
        }
    }

    /// Returns the newest record of a key, which may be a tombstone; `None` if only the layers below know the key.
    pub(super) fn newest(&self, key: &[u8]) -> Option<&LeafRecord> {
        self.current.get_leaf_record(key).or_else(|| self.history.deleted.get_leaf_record(key))
    }

    pub(super) fn get(&self, key: &[u8], revision: u64) -> Lookup<'_> {
        let lookup =
            |newest| self.history.record_before(self.history.first_after(revision), newest);
        self.newest(key).map_or(Lookup::Below, lookup)
    }

    /// Returns the keys in a range. Without `has_layers_below`, those that are deleted at the newest revision are left
    /// out of a scan of that revision.
    pub(super) fn scan(
        &self,
        keys: &Keys,
        revision: u64,
        has_layers_below: bool,
    ) -> MemtableScan<'_> {
        let since = self.history.first_after(revision);
        let deleted = match has_layers_below || since < self.history.next_id() {
            true => self.history.deleted.select(keys),
            false => Iter::default().take(0),
        };
        let present = self.current.select(keys).peekable();
        MemtableScan { present, deleted: deleted.peekable(), history: &self.history, since }
    }

    /// Returns by how many the changes up to a revision have increased the number of some keys.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> std::io::Result<i64> {
        if self.history.first_after(revision) == self.history.next_id() {
            return Ok(self.count_newest(keys));
        }
        if self.current.count(keys) + self.history.deleted.count(keys) > FAST_KEYS_MAX {
            mode.allow_waiting()?;
        }
        let mut scan = self.scan(keys, revision, true);
        let mut count = 0;
        while let Some((newest, lookup)) = scan.next_with_newest() {
            if !matches!(lookup, Lookup::Below) {
                let is_shadowed =
                    self.shadowed.len() > 0 && self.shadowed.get(newest.record.key()).is_some();
                count += i64::from(matches!(lookup, Lookup::Found(_))) - i64::from(is_shadowed);
            }
        }
        Ok(count)
    }

    pub(super) fn count_newest(&self, keys: &Keys) -> i64 {
        self.current.count(keys) as i64 - self.shadowed.count(keys) as i64
    }

    /// Puts the record that `make` returns. That gets the `create_revision` and the version of the key, if it exists.
    /// `below` is the key's record in the layers below, unless this memtable knows the key.
    ///
    /// Returns the new record, and the replaced one. A change that `is_history` is added to the history.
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
            // The old record is probably not in the processor's cache, so these numbers are beside it.
            let numbers = old.map(|old| (old.created, old.version));
            let record = make(numbers.or(below.map(|below| (below.created, below.version))));
            new_record = Some(record.clone());
            LeafRecord::new(record, change)
        });
        let record = new_record.expect("the tree stores each put");
        let replaced = self.add_change(record.clone(), before, below, is_history);
        (record, replaced)
    }

    /// Like [`Self::put`], for the record of a deletion. `below` is ignored if this memtable has the key.
    pub(super) fn delete(
        &mut self,
        deletion: Record,
        below: Option<Replaced>,
        is_history: bool,
    ) -> Option<Replaced> {
        let before = self.current.remove(deletion.key());
        self.add_change(deletion, before, below, is_history)
    }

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
        let replaced = before.as_ref().map(|old| Replaced::of(&old.record)).or(below);
        if is_history {
            self.history.push(record, before, replaced);
        }
        replaced
    }
}

impl<'a> MemtableScan<'a> {
    /// Returns `true` if the next key is one of the deleted ones.
    fn is_deleted_next(&mut self) -> bool {
        match (self.present.peek(), self.deleted.peek()) {
            (Some(present), Some(deleted)) => deleted.record.key() < present.record.key(),
            (_, deleted) => deleted.is_some(),
        }
    }

    /// Returns the next key.
    pub(super) fn key(&mut self) -> Option<&'a [u8]> {
        let next = if self.is_deleted_next() { self.deleted.peek() } else { self.present.peek() };
        next.copied().map(|newest| newest.record.key())
    }

    fn next_with_newest(&mut self) -> Option<(&'a LeafRecord, Lookup<'a>)> {
        let newest =
            if self.is_deleted_next() { self.deleted.next() } else { self.present.next() }?;
        Some((newest, self.history.record_before(self.since, newest)))
    }
}

impl<'a> Iterator for MemtableScan<'a> {
    type Item = Lookup<'a>;

    fn next(&mut self) -> Option<Lookup<'a>> {
        self.next_with_newest().map(|(_, lookup)| lookup)
    }
}
