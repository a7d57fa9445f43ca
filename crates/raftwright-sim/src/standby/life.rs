//! Models the source cluster of a simulated standby.
//!
//! The source can be wiped or restored from a backup during a run. A *life* is the source as it
//! exists between two such events. The simulation keeps all lives, to check that the standby never
//! takes data from a life whose history contradicts its own.

use raftwright_server::StateMachine;
use raftwright_store::standby::Phase;
use raftwright_store::{Answer, Keys, Query, Range, Record, Store};

/// One life of the source cluster.
#[derive(Default)]
pub(super) struct Life {
    /// Cluster ID.
    pub id: u64,
    /// The source's data. The store keeps its whole history for the checkers.
    pub store: Store,
    /// The revision up to which the history appears compacted to the standby.
    pub compacted: u64,
    /// Version number of the users and roles, which are not modeled in more detail.
    pub users: u64,
    /// The value of `users` when the current cutover fenced the source.
    pub users_at_fence: u64,
    /// Whether [`Life::fits`] has ever been true for this life. The standby must not take anything
    /// from a life for which it never was.
    pub has_fitted: bool,
}

/// Returns a snapshot of `store`.
pub(super) fn saved(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    let snapshot = store.snapshot().expect("an in-memory store can take a snapshot");
    snapshot.write(&mut bytes).expect("writing to a Vec cannot fail");
    bytes
}

/// Returns a store that is restored from a snapshot.
pub(super) fn restored(mut bytes: &[u8]) -> Store {
    let mut copy = Store::default();
    copy.restore(&mut bytes).expect("a valid snapshot");
    copy
}

/// Returns the records of all keys at `revision`, or `None` if that revision cannot be read.
pub(super) fn keys_at(store: &Store, revision: u64) -> Option<Vec<Record>> {
    let range = Range { revision, ..Range::of(Keys::prefix("")) };
    let Answer::Range { found, .. } = store.ask(&Query::Range(range)) else { return None };
    Some(found.records)
}

/// Returns the records of all keys at the revision `at`, followed by the changes after the revision
/// `oldest` up to and including `newest`.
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

    /// Returns a copy of this life, as a restore from a backup would produce it.
    pub(super) fn backup(&self) -> Self {
        Self { store: restored(&saved(&self.store)), has_fitted: false, ..*self }
    }

    /// Returns a copy of this life that differs only in the value of its last key. This is the
    /// hardest difference for a standby to detect.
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

    /// Returns `true` if this life had exactly the standby's keys at the standby's revision.
    pub(super) fn has_keys_of(&self, standby: &Store) -> bool {
        keys_at(&self.store, standby.revision()) == keys_at(standby, standby.revision())
    }

    /// Sets `has_fitted` if this life fits the standby now.
    pub(super) fn note_fit(&mut self, standby: &Store) {
        self.has_fitted = self.has_fitted || self.fits(standby);
    }

    /// Returns `true` if the standby would lose no data by following this life. That is the case if
    /// the standby is still empty, or if this life has the expected cluster ID, the standby's keys,
    /// and users that are at least as new.
    pub(super) fn fits(&self, standby: &Store) -> bool {
        let state = standby.standby().expect("the store was created as a standby");
        let has_users = state.users.is_none_or(|version| version <= self.users);
        state.phase == Phase::Importing
            || self.id == state.source && has_users && self.has_keys_of(standby)
    }
}
