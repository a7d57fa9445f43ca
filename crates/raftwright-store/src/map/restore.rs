//! Encoding and decoding of the map as a part of a snapshot.
//!
//! `revision u64 | oldest u64 | number of records u64 | records | number of changes u64 | changes`.
//! Records are in the order of their keys, and changes in the order of their revisions. A change is
//! `revision u64 | record`, with the record that it replaced, or the key with zeros if there was none. Each
//! record is preceded by its length, u32. The number of leases follows, u64, and for each of
//! them id, duration and end, u64.
//!
//! The new record of a change is not written: it is the one that the key's next change replaced, or
//! the present one. So the changes are undone from the newest to the oldest to find it.

use std::io::{self, Read, Write};

use bytes::Bytes;

use crate::command::txn::{KEY_BYTES_MAX, Keys};
use crate::snapshot::{SnapshotReader, damage_error, write_piece};

use super::bump::BUMP_MIN;
use super::history::{ChangeId, KeyChange};
use super::tree::{LeafRecord, Tree};
use super::{HistoryLimits, MapView, Record, VersionedMap};

/// Upper limit of revisions, which no real map reaches.
const REVISION_MAX: u64 = 1 << 62;

impl MapView {
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.revision.to_le_bytes())?;
        to.write_all(&self.oldest.to_le_bytes())?;
        to.write_all(&(self.current.len() as u64).to_le_bytes())?;
        self.records().try_for_each(|record| write_piece(to, record.as_bytes()))?;
        to.write_all(&(self.history.len() as u64).to_le_bytes())?;
        let all = Keys::From(Bytes::new());
        self.history.of(&all, self.oldest, u64::MAX).try_for_each(
            |KeyChange { record, before }| {
                to.write_all(&record.mod_revision().to_le_bytes())?;
                match before {
                    Some(before) => write_piece(to, before.as_bytes()),
                    None => write_piece(to, Record::missing_key(record.key()).as_bytes()),
                }
            },
        )?;
        to.write_all(&(self.leases.len() as u64).to_le_bytes())?;
        let mut numbers = self.leases.iter().flatten();
        numbers.try_for_each(|number| to.write_all(&number.to_le_bytes()))
    }
}

/// A change as it is written: its revision and the replaced record.
type Replaced = (u64, Record);

impl VersionedMap {
    pub(crate) fn read(
        limits: HistoryLimits,
        from: &mut SnapshotReader<impl Read>,
    ) -> io::Result<Self> {
        let mut map = Self::new(limits);
        map.revision = from.u64()?;
        map.oldest = from.u64()?;
        if !(1..=map.revision).contains(&map.oldest) || map.revision > REVISION_MAX {
            return Err(damage_error("the map's revisions cannot be"));
        }
        let mut last: Option<Record> = None;
        for _ in 0..from.u64()? {
            let record = map.read_record(from)?;
            if record.is_deleted() || last.is_some_and(|last| last.key() >= record.key()) {
                return Err(damage_error("the map's keys are not in order"));
            }
            map.bytes += record.size();
            map.current.put(record.key(), |_| LeafRecord::new(record.clone(), ChangeId::default()));
            last = Some(record);
        }
        let changes = map.read_changes(from)?;
        map.rebuild_history(changes)?;
        map.read_leases(from)?;
        Ok(map)
    }

    /// Reads the leases, and finds their keys.
    fn read_leases(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        for _ in 0..from.u64()? {
            let [id, ttl_ms, ends_at] = [from.u64()?, from.u64()?, from.u64()?];
            let added = self.leases.grant(id, ttl_ms, ends_at);
            added.map_err(|_| damage_error("a lease is there twice"))?;
        }
        let records = self.current.from(b"").map(|held| &held.record);
        for record in records.filter(|record| record.lease() != 0) {
            if self.leases.get(record.lease()).is_none() {
                return Err(damage_error("a lease is missing"));
            }
            self.leases.move_key(record.key(), 0, record.lease());
        }
        Ok(())
    }

    fn read_record(&self, from: &mut SnapshotReader<impl Read>) -> io::Result<Record> {
        Record::from_bytes(&from.piece()?)
            .filter(|record| record.mod_revision() <= self.revision)
            .filter(|record| record.key().len() <= KEY_BYTES_MAX)
            .ok_or_else(|| damage_error("a record of the map is none"))
    }

    fn read_changes(&self, from: &mut SnapshotReader<impl Read>) -> io::Result<Vec<Replaced>> {
        let mut changes: Vec<Replaced> = Vec::new();
        let mut newest = self.oldest;
        // Every revision has changes, except the one at which a restored map continues.
        let may_be_empty = if self.oldest >= BUMP_MIN { self.oldest + 1 } else { 0 };
        for _ in 0..from.u64()? {
            let (revision, before) = (from.u64()?, self.read_record(from)?);
            if before.is_deleted() && before != Record::missing_key(before.key()) {
                return Err(damage_error("a record of the map is none"));
            }
            let in_order = match changes.last() {
                Some((same, last)) if *same == revision => last.key() != before.key(),
                _ => newest < revision,
            };
            if !in_order {
                return Err(damage_error("the map's history is not in order"));
            }
            if revision > newest.max(may_be_empty) + 1 {
                return Err(damage_error("a revision of the map is missing"));
            }
            newest = revision;
            changes.push((revision, before));
        }
        if !(newest..=newest.max(may_be_empty)).contains(&self.revision) {
            return Err(damage_error("a revision of the map is missing"));
        }
        Ok(changes)
    }

    /// Reconstructs the new record of each change in a snapshot: undoes the changes, from the newest to the
    /// oldest, and makes them again.
    fn rebuild_history(&mut self, replaced: Vec<Replaced>) -> io::Result<()> {
        let set = |tree: &mut Tree, record: &Record, change| {
            if record.is_deleted() {
                tree.remove(record.key())
            } else {
                tree.put(record.key(), |_| LeafRecord::new(record.clone(), change))
            }
        };
        let mut changes = Vec::new();
        for (revision, before) in replaced.into_iter().rev() {
            let was_there = !before.is_deleted();
            let after = set(&mut self.current, &before, ChangeId::default());
            let record =
                after.map_or_else(|| Record::deleted(before.key(), revision), |held| held.record);
            let change = KeyChange { record, before: was_there.then_some(before) };
            if !is_possible_change(revision, &change) {
                return Err(damage_error("a change of the map cannot be"));
            }
            changes.push(change);
        }
        if self.current.from(b"").any(|held| held.record.mod_revision() > self.oldest) {
            return Err(damage_error("a change of the map is missing"));
        }
        for change in changes.into_iter().rev() {
            let replaced = set(&mut self.current, &change.record, self.history.next_id());
            self.history.push(change.record, replaced);
        }
        Ok(())
    }
}

/// Returns `true` if a transaction of this revision could have made the change.
fn is_possible_change(revision: u64, KeyChange { record, before }: &KeyChange) -> bool {
    let before = before.as_ref();
    let numbers = before.map_or((revision, 1), |old| (old.create_revision(), old.version() + 1));
    let is_put = (record.create_revision(), record.version()) == numbers;
    let is_deletion = record.is_deleted() && before.is_some();
    record.mod_revision() == revision && (is_put || is_deletion)
}
