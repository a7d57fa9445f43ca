//! One life of the source: from its creation, a wipe or a restore until the next.

use raftwright_server::StateMachine;
use raftwright_store::standby::Phase;
use raftwright_store::{Answer, Keys, Query, Range, Record, Store};

#[derive(Default)]
pub(super) struct Life {
    pub id: u64,
    /// It keeps all of its history for the checks, but shows only that after `compacted`.
    pub store: Store,
    pub compacted: u64,
    /// Users are only a version: now, and before the fence.
    pub users: u64,
    pub users_at_fence: u64,
    /// At some moment, the standby was empty, or this had all that it had. Nothing of another life may reach it.
    pub has_fitted: bool,
}

pub(super) fn saved(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.snapshot().expect("a snapshot").write(&mut bytes).expect("a Vec takes everything");
    bytes
}

pub(super) fn restored(mut bytes: &[u8]) -> Store {
    let mut copy = Store::default();
    copy.restore(&mut bytes).expect("a valid snapshot");
    copy
}

/// Returns the records of all keys at a revision.
pub(super) fn keys_at(store: &Store, revision: u64) -> Option<Vec<Record>> {
    let range = Range { revision, ..Range::of(Keys::prefix("")) };
    let Answer::Range { found, .. } = store.ask(&Query::Range(range)) else { return None };
    Some(found.records)
}

/// Returns the records of all keys at a revision, and then the changes after `oldest`, up to `newest`.
pub(super) fn contents(store: &Store, at: u64, oldest: u64, newest: u64) -> Option<Vec<Record>> {
    let (changes, _) = store.changes(&Keys::prefix(""), oldest, u64::MAX).ok()?;
    let changes = changes.into_iter().map(|change| change.record);
    let mut records = keys_at(store, at)?;
    records.extend(changes.filter(|record| record.mod_revision() <= newest));
    Some(records)
}

impl Life {
    pub(super) fn empty(id: u64) -> Self {
        Self { id, compacted: 1, ..Self::default() }
    }

    pub(super) fn backup(&self) -> Self {
        Self { store: restored(&saved(&self.store)), has_fitted: false, ..*self }
    }

    /// Returns a life that is as hard to tell from this one as can be: only the value of its last key differs.
    pub(super) fn with_another_value(&self) -> Self {
        let mut bytes = saved(&self.store);
        if let Some(record) = self.store.map_view().records().flatten().last() {
            let record = record.as_bytes();
            while let Some(at) = bytes.windows(record.len()).position(|found| found == record) {
                bytes[at + record.len() - 1] ^= 0x40;
            }
        }
        Self { store: restored(&bytes), has_fitted: false, ..*self }
    }

    /// Returns `true` if this has had the keys of a standby, at its revision.
    pub(super) fn has_keys_of(&self, standby: &Store) -> bool {
        keys_at(&self.store, standby.revision()) == keys_at(standby, standby.revision())
    }

    pub(super) fn note_fit(&mut self, standby: &Store) {
        self.has_fitted = self.has_fitted || self.fits(standby);
    }

    /// Returns `true` if a standby loses nothing by following this.
    pub(super) fn fits(&self, standby: &Store) -> bool {
        let state = standby.standby().expect("a standby");
        let has_users = state.users.is_none_or(|version| version <= self.users);
        state.phase == Phase::Importing
            || self.id == state.source && has_users && self.has_keys_of(standby)
    }
}
