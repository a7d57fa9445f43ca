//! Encodes and decodes the whole key-value store for a self-contained snapshot, which refers to no
//! files.
//!
//! ```text
//! store:    revision u64 | oldest u64 |
//!           number of records u64 | current records, in key order |
//!           number of changes u64 | changes, in revision order |
//!           number of leases u64  | leases | compacted at u64
//! record:   length u32 | encoded record
//! change:   revision u64 | replaced record
//! lease:    ID u64 | TTL u64 | expiry time u64
//! ```
//!
//! If a change created its key, or belongs to the compacted revision, its replaced record is a
//! placeholder: the key with all metadata set to zero.
//!
//! A change does not store its new record, because that record is already in the snapshot. It is
//! either the replaced record of the key's next change, or the key's current record.
//!
//! # Example
//!
//! After `put a=red` at revision 2 and `put a=green` at revision 3, the snapshot contains:
//!
//! ```text
//! current records:   a=green
//! changes:           revision 2, replaced the placeholder for a
//!                    revision 3, replaced a=red
//! ```
//!
//! The reader first assumes that the change at revision 2 wrote the current record, `a=green`. The
//! next change of `a` replaced `a=red`, so the reader corrects the first change to `a=red`.

use std::io::{self, Read, Write};

use crate::command::txn::KEY_BYTES_MAX;
use crate::lsm::{ReadMode, Revision};
use crate::snapshot_codec::{SnapshotReader, corruption_error, write_piece};

use super::history::{ChangeHistory, ChangeId, KeyChange};
use super::layers::NEWEST;
use super::record::NO_LEASE;
use super::tree::{LeafRecord, Tree};
use super::{MapView, MvccMap, Record};
use crate::command::txn::ALL;

/// Upper limit for the revisions in a snapshot. No real store reaches it.
pub(super) const REVISION_MAX: u64 = 1 << 62;

impl MapView {
    /// Writes the whole store, including its history and leases.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.revision.to_le_bytes())?;
        to.write_all(&self.oldest.to_le_bytes())?;

        to.write_all(&self.layers.count(&ALL, NEWEST, ReadMode::Streaming)?.to_le_bytes())?;
        for record in self.records() {
            write_piece(to, record?.as_bytes())?;
        }

        // The count precedes the changes, so they are visited twice.
        let mut changes = 0_u64;
        self.layers.visit_changes(self.oldest, |_, _| {
            changes += 1;
            Ok(())
        })?;
        to.write_all(&changes.to_le_bytes())?;
        for change in self.layers.all_changes(self.oldest, NEWEST) {
            let change = change?;
            let KeyChange { record, before } = if change.record.mod_revision() > self.base {
                self.layers.complete(change, ReadMode::Streaming)?
            } else {
                KeyChange { before: None, ..change }
            };
            to.write_all(&record.mod_revision().to_le_bytes())?;
            match before {
                Some(before) => write_piece(to, before.as_bytes())?,
                None => write_piece(to, Record::missing_key(record.key()).as_bytes())?,
            }
        }
        self.write_end(to)
    }

    /// Writes the leases, and the revision of the last compaction.
    pub(super) fn write_end(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.leases.len() as u64).to_le_bytes())?;
        for number in self.leases.iter().flat_map(|lease| [lease.id, lease.ttl_ms, lease.ends_at]) {
            to.write_all(&number.to_le_bytes())?;
        }
        to.write_all(&self.compacted_at.to_le_bytes())
    }
}

/// A decoded change that has not been validated yet.
struct ReadChange {
    revision: u64,
    change: KeyChange,
    /// The previous change of the same key.
    previous: ChangeId,
}

impl MvccMap {
    /// Reads and validates what [`MapView::write`] wrote. The resulting store is entirely in
    /// memory.
    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let mut map = Self::read_revisions(from)?;
        map.read_current(from)?;
        let (changes, deleted) = map.read_changes(from)?;
        map.read_end(from)?;
        map.build_history(changes, deleted)?;
        map.attach_keys_to_leases()?;
        map.history_bytes = map.layers.history_bytes_after(map.base())?;
        Ok(map)
    }

    /// Reads the two revisions at the start of a snapshot, and returns an empty store at those
    /// revisions.
    pub(super) fn read_revisions(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let mut map = Self { revision: from.u64()?, oldest: from.u64()?, ..Self::default() };
        if !(1..=map.revision).contains(&map.oldest) || map.revision > REVISION_MAX {
            let what = format!("invalid revisions: oldest {}, newest {}", map.oldest, map.revision);
            return Err(corruption_error(&what));
        }
        map.end = Revision::after(map.revision);
        Ok(map)
    }

    /// Reads the current record of each key.
    fn read_current(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        let mut last: Option<Record> = None;
        for _ in 0..from.u64()? {
            let record = self.read_record(from)?;
            if record.is_deleted() || last.is_some_and(|last| last.key() >= record.key()) {
                return Err(corruption_error("the keys are out of order or include a tombstone"));
            }
            self.bytes += record.size();
            self.layers
                .active
                .current
                .put(record.key(), |_| LeafRecord::new(record.clone(), ChangeId::default()));
            last = Some(record);
        }
        Ok(())
    }

    /// Reads what [`MapView::write_end`] wrote. The keys of the leases are attached later.
    pub(super) fn read_end(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        for _ in 0..from.u64()? {
            let id = from.u64()?;
            let ttl_ms = from.u64()?;
            let ends_at = from.u64()?;
            let added = self.leases.write().grant(id, ttl_ms, ends_at);
            added.map_err(|_| corruption_error(&format!("duplicate lease ID {id}")))?;
        }
        self.compacted_at = from.u64()?;
        if self.compacted_at > self.revision.min(self.oldest + 1).max(2) {
            let what = format!("invalid compacted revision {}", self.compacted_at);
            return Err(corruption_error(&what));
        }
        self.released_through = self.base();
        Ok(())
    }

    fn attach_keys_to_leases(&mut self) -> io::Result<()> {
        let records = self.layers.active.current.from(b"").map(|entry| &entry.record);
        for record in records.filter(|record| record.lease() != NO_LEASE) {
            if self.leases.read().get(record.lease()).is_none() {
                return Err(corruption_error("a key refers to a lease that does not exist"));
            }
            self.leases.write().move_key(record.key(), NO_LEASE, record.lease());
        }
        Ok(())
    }

    fn read_record(&self, from: &mut SnapshotReader<impl Read>) -> io::Result<Record> {
        Record::from_bytes(from.piece()?)
            .filter(|record| record.mod_revision() <= self.revision)
            .filter(|record| record.key().len() <= KEY_BYTES_MAX)
            .ok_or_else(|| corruption_error("invalid key-value record"))
    }

    /// Reads the changes, which follow the current records. Returns them together with the
    /// tombstones of the deleted keys.
    fn read_changes(
        &mut self,
        from: &mut SnapshotReader<impl Read>,
    ) -> io::Result<(Vec<ReadChange>, Tree)> {
        let mut changes = Vec::<ReadChange>::new();
        let mut deleted = Tree::default();
        let mut newest = self.oldest;
        // Every revision has at least one change, except for the revision that a restore from a
        // backup jumps to (see `bump.rs`).
        let may_be_empty = self.oldest + 1;
        for _ in 0..from.u64()? {
            let revision = from.u64()?;
            let before = self.read_record(from)?;
            if before.is_deleted() && before != Record::missing_key(before.key()) {
                let what = format!("invalid key-value record in a change of revision {revision}");
                return Err(corruption_error(&what));
            }
            let in_order = match changes.last() {
                // Within a revision, a key changes again only by a put that follows its deletion.
                Some(last) if last.revision == revision => {
                    before.is_deleted() || last.change.record.key() != before.key()
                }
                _ => newest < revision,
            };
            if !in_order {
                let what = format!("the history is out of order at revision {revision}");
                return Err(corruption_error(&what));
            }
            if revision > newest.max(may_be_empty) + 1 {
                return Err(corruption_error(&format!(
                    "a revision is missing: the history jumps from {newest} to {revision}"
                )));
            }
            newest = revision;
            self.link_change(revision, before, &mut changes, &mut deleted);
        }
        if !(newest..=newest.max(may_be_empty)).contains(&self.revision) {
            return Err(corruption_error(&format!(
                "a revision is missing: the history ends at {newest}, but the store is at {}",
                self.revision
            )));
        }
        Ok((changes, deleted))
    }

    /// Checks that the changes lead to the current records, and adds them to the history.
    fn build_history(&mut self, changes: Vec<ReadChange>, deleted: Tree) -> io::Result<()> {
        // Validate and add each change in the same pass, because a second pass would miss the CPU
        // cache again.
        let checked = changes.into_iter().map(|change| self.check_change(change));
        self.layers.active.history = ChangeHistory::of_changes(checked, deleted)?;

        // A key without a change in the history must be older than the history.
        let mut unchanged = self
            .layers
            .active
            .current
            .from(b"")
            .filter(|entry| entry.change == ChangeId::default());
        if unchanged.any(|entry| entry.record.mod_revision() > self.oldest) {
            return Err(corruption_error("a change is missing from the history"));
        }
        Ok(())
    }

    /// Appends a change as the latest change of its key.
    ///
    /// The change provisionally gets the key's current record as its new record. The key's previous
    /// change is corrected: its new record is `before`, the record that this change replaced.
    fn link_change(
        &mut self,
        revision: u64,
        before: Record,
        changes: &mut Vec<ReadChange>,
        deleted: &mut Tree,
    ) {
        let key = before.key();
        let id = ChangeId(changes.len() as u64 + 1);
        let (record, previous) = match self.layers.active.current.get_mut(key) {
            Some(entry) => (entry.record.clone(), std::mem::replace(&mut entry.change, id)),
            None => {
                let record = Record::deleted(key, revision);
                let entry = deleted.put(key, |_| LeafRecord::new(record.clone(), id));
                (record, entry.map_or_else(ChangeId::default, |entry| entry.change))
            }
        };
        let before = (!before.is_deleted()).then_some(before);

        // IDs start at 1, and 0 means that there is no previous change.
        if let Some(position) = (previous.0 as usize).checked_sub(1)
            && let Some(earlier) = changes.get_mut(position)
        {
            earlier.change.record = match &before {
                Some(before) => before.clone(),
                None => Record::deleted(record.key(), earlier.revision),
            };
        }
        changes.push(ReadChange { revision, change: KeyChange { record, before }, previous });
    }

    /// Checks that a change is a valid step on the way from the state at `oldest` to the current
    /// state.
    fn check_change(
        &self,
        ReadChange { revision, change, previous }: ReadChange,
    ) -> io::Result<(KeyChange, ChangeId)> {
        let KeyChange { record, before } = &change;
        let is_compacted = revision <= self.base() && before.is_none();
        let follows = is_compacted || record.follows(before.as_ref().map(Record::meta));
        if record.mod_revision() != revision || !follows {
            return Err(corruption_error(&format!(
                "a change does not follow from its key's previous version at revision {revision}"
            )));
        }
        // The first change of a key must replace a record that is older than the history.
        let is_first = previous == ChangeId::default();
        if is_first && before.as_ref().is_some_and(|record| record.mod_revision() > self.oldest) {
            return Err(corruption_error("a change is missing from the history"));
        }
        Ok((change, previous))
    }
}
