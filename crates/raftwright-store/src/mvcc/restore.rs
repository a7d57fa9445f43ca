//! Encoding and decoding of the whole map as a part of a snapshot that lists no files.
//!
//! `revision u64 | oldest u64 | number of records u64 | records | number of changes u64 | changes`.
//! Records are in the order of their keys, and changes in the order of their revisions. A change is
//! `revision u64 | record`, with the record that it replaced, or the key with zeros if there was none. Each
//! record is preceded by its length, u32. The number of leases follows, u64, and for each of
//! them id, duration and end, u64.
//!
//! The new record of a change is not written: it is the one that the key's next change replaced, or
//! the present one. So a change gets the present one when it is read, and the next change of its key corrects that.

use std::io::{self, Read, Write};

use crate::command::txn::KEY_BYTES_MAX;
use crate::lsm::{ReadMode, Revision};
use crate::snapshot_codec::{SnapshotReader, damage_error, write_piece};

use super::bump::BUMP_MIN;
use super::history::{ChangeHistory, ChangeId, KeyChange};
use super::layers::NEWEST;
use super::record::NO_LEASE;
use super::tree::{LeafRecord, Tree};
use super::whole::ALL;
use super::{MapView, MvccMap, Record};

/// Upper limit of revisions, which no real map reaches.
pub(super) const REVISION_MAX: u64 = 1 << 62;

impl MapView {
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.revision.to_le_bytes())?;
        to.write_all(&self.oldest.to_le_bytes())?;

        to.write_all(&self.layers.count(&ALL, NEWEST, ReadMode::Streaming)?.to_le_bytes())?;
        for record in self.records() {
            write_piece(to, record?.as_bytes())?;
        }

        let mut changes = 0_u64;
        self.layers.visit_changes(self.oldest, |_, _| {
            changes += 1;
            Ok(())
        })?;
        to.write_all(&changes.to_le_bytes())?;
        for change in self.layers.changes(&ALL, self.oldest, NEWEST, ReadMode::Streaming) {
            let KeyChange { record, before } =
                self.layers.complete(change?, ReadMode::Streaming)?;
            to.write_all(&record.mod_revision().to_le_bytes())?;
            match before {
                Some(before) => write_piece(to, before.as_bytes())?,
                None => write_piece(to, Record::missing_key(record.key()).as_bytes())?,
            }
        }
        self.write_leases(to)
    }

    pub(super) fn write_leases(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.leases.len() as u64).to_le_bytes())?;
        for number in self.leases.iter().flat_map(|lease| [lease.id, lease.ttl_ms, lease.ends_at]) {
            to.write_all(&number.to_le_bytes())?;
        }
        Ok(())
    }
}

/// A change that was read, with its revision and the previous change of its key.
struct ReadChange {
    revision: u64,
    change: KeyChange,
    previous: ChangeId,
}

impl MvccMap {
    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let mut map = Self::read_revisions(from)?;
        map.read_current(from)?;
        map.read_history(from)?;
        map.read_leases(from)?;
        map.attach_keys_to_leases()?;
        map.history_bytes = map.layers.history_bytes_after(map.oldest)?;
        Ok(map)
    }

    /// Returns a map without keys, at the revisions with which a snapshot begins.
    pub(super) fn read_revisions(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let mut map = Self::default();
        map.revision = from.u64()?;
        map.oldest = from.u64()?;
        map.released_through = map.oldest;
        if !(1..=map.revision).contains(&map.oldest) || map.revision > REVISION_MAX {
            return Err(damage_error("the map's revisions cannot be"));
        }
        map.end = Revision::after(map.revision);
        Ok(map)
    }

    /// Reads the records of the present keys.
    fn read_current(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        let mut last: Option<Record> = None;
        for _ in 0..from.u64()? {
            let record = self.read_record(from)?;
            if record.is_deleted() || last.is_some_and(|last| last.key() >= record.key()) {
                return Err(damage_error("the map's keys are not in order"));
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

    /// Reads the leases, without their keys.
    pub(super) fn read_leases(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        for _ in 0..from.u64()? {
            let id = from.u64()?;
            let ttl_ms = from.u64()?;
            let ends_at = from.u64()?;
            let added = self.leases.grant(id, ttl_ms, ends_at);
            added.map_err(|_| damage_error("a lease is there twice"))?;
        }
        Ok(())
    }

    fn attach_keys_to_leases(&mut self) -> io::Result<()> {
        let records = self.layers.active.current.from(b"").map(|entry| &entry.record);
        for record in records.filter(|record| record.lease() != NO_LEASE) {
            if self.leases.get(record.lease()).is_none() {
                return Err(damage_error("a lease is missing"));
            }
            self.leases.move_key(record.key(), NO_LEASE, record.lease());
        }
        Ok(())
    }

    fn read_record(&self, from: &mut SnapshotReader<impl Read>) -> io::Result<Record> {
        Record::from_bytes(from.piece()?)
            .filter(|record| record.mod_revision() <= self.revision)
            .filter(|record| record.key().len() <= KEY_BYTES_MAX)
            .ok_or_else(|| damage_error("a record of the map is none"))
    }

    fn read_history(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        let mut changes = Vec::<ReadChange>::new();
        let mut deleted = Tree::default();
        let mut newest = self.oldest;
        // Every revision has changes, except the one at which a restored map continues.
        let may_be_empty = if self.oldest >= BUMP_MIN { self.oldest + 1 } else { 0 };
        for _ in 0..from.u64()? {
            let revision = from.u64()?;
            let before = self.read_record(from)?;
            if before.is_deleted() && before != Record::missing_key(before.key()) {
                return Err(damage_error("a record of the map is none"));
            }
            let in_order = match changes.last() {
                Some(last) if last.revision == revision => last.change.record.key() != before.key(),
                _ => newest < revision,
            };
            if !in_order {
                return Err(damage_error("the map's history is not in order"));
            }
            if revision > newest.max(may_be_empty) + 1 {
                return Err(damage_error("a revision of the map is missing"));
            }
            newest = revision;
            self.link_change(revision, before, &mut changes, &mut deleted);
        }
        if !(newest..=newest.max(may_be_empty)).contains(&self.revision) {
            return Err(damage_error("a revision of the map is missing"));
        }

        // Each change is checked and added in one pass, because a second pass would miss the CPU cache again.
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
            return Err(damage_error("a change of the map is missing"));
        }
        Ok(())
    }

    /// Adds a change as the last one of its key. The record that it replaced is the new one of the previous change.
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

        // Ids are counted from 1.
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

    /// Checks that a change is a step from a state at the oldest revision to the present one.
    fn check_change(
        &self,
        ReadChange { revision, change, previous }: ReadChange,
    ) -> io::Result<(KeyChange, ChangeId)> {
        let KeyChange { record, before } = &change;
        if record.mod_revision() != revision || !record.follows(before.as_ref().map(Record::meta)) {
            return Err(damage_error("a change of the map cannot be"));
        }
        // The first change of a key replaces a record from before the history.
        let is_first = previous == ChangeId::default();
        if is_first && before.as_ref().is_some_and(|record| record.mod_revision() > self.oldest) {
            return Err(damage_error("a change of the map is missing"));
        }
        Ok((change, previous))
    }
}
