//! A map in which every change has a revision, modelled after etcd.
//!
//! The map begins at revision 1, and every transaction that changes something creates the next one.
//! [`VersionedMap::current`] has the present keys, in a tree that shares its nodes with its copies.
//! [`VersionedMap::history`] has the recent changes, each with the record that it replaced. A put
//! takes one search in the tree and one push. A read at an older revision goes back through the changes of
//! the keys that it reads.
//!
//! Only a command compacts the history, so it is the same on every member. Each member frees the memory later, in
//! slices, and not before its watchers have had the changes.

mod bump;
pub(crate) mod cost;
mod history;
mod leases;
mod list;
mod read;
mod record;
mod restore;
mod rewind;
mod transaction;
mod transfer;
mod tree;
mod view;

use std::sync::atomic::AtomicU64;

use crate::command::answer::Answer;
use crate::command::refusal::Refusal;
use crate::command::txn::Keys;

use history::ChangeHistory;
pub use history::KeyChange;
pub use leases::Lease;
use leases::Leases;
pub use record::{RECORD_BYTES, Record, RecordMeta};
pub use transfer::MapImport;
use tree::Tree;
pub use view::ReadView;

/// The map with its recent changes, so that it can also be read as it was at an earlier revision.
#[derive(Debug)]
pub(crate) struct VersionedMap {
    /// Newest revision.
    pub(crate) revision: u64,
    /// Revision after which the history has all changes.
    pub(crate) oldest: u64,
    /// Highest revision of a compaction that removed nothing, because the first change has revision 2.
    pub(crate) marked_compacted: u64,
    /// Revision up to which the changes may be freed. It follows `oldest`, but not beyond `held_after`.
    released_through: u64,
    /// Revision after which the watchers of this member still need the changes.
    pub(crate) held_after: AtomicU64,
    /// Records of the keys that exist at the newest revision.
    current: Tree,
    /// Bytes of the records in `current`.
    pub(crate) bytes: u64,
    pub(crate) history: ChangeHistory,
    pub(crate) leases: Leases,
    /// Buffer for building records.
    scratch: Vec<u8>,
}

/// State of the map at one point of the log. It shares the records with the map.
#[derive(Debug)]
pub struct MapView {
    pub(crate) revision: u64,
    pub(crate) oldest: u64,
    pub(crate) marked_compacted: u64,
    current: Tree,
    history: ChangeHistory,
    leases: Vec<LeaseTimes>,
}

/// A [`Lease`] without its keys, as a snapshot stores it.
#[derive(Clone, Copy, Debug)]
struct LeaseTimes {
    id: u64,
    ttl_ms: u64,
    ends_at: u64,
}

impl MapView {
    /// Returns the newest revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the records of all keys, in order.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.current.from(b"").map(|entry| &entry.record)
    }

    /// Returns the id and the duration in milliseconds of each lease, in the order of the ids.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.leases.iter().map(|lease| (lease.id, lease.ttl_ms))
    }
}

impl Default for VersionedMap {
    fn default() -> Self {
        Self {
            revision: 1,
            oldest: 1,
            marked_compacted: 0,
            released_through: 1,
            held_after: AtomicU64::new(u64::MAX),
            current: Tree::default(),
            bytes: 0,
            history: ChangeHistory::default(),
            leases: Leases::default(),
            scratch: Vec::new(),
        }
    }
}

impl VersionedMap {
    /// Returns the first revision whose changes were not compacted; 0 before the first compaction.
    pub(crate) const fn compacted(&self) -> u64 {
        if self.oldest == 1 { self.marked_compacted } else { self.oldest + 1 }
    }

    /// Returns the oldest revision that can be read. As in etcd, a compacted one cannot, unless it is the newest.
    fn oldest_readable(&self) -> u64 {
        self.compacted().clamp(1, self.revision)
    }

    pub(crate) fn view(&self) -> MapView {
        let leases = self.leases.iter().map(|(id, lease)| LeaseTimes {
            id,
            ttl_ms: lease.ttl_ms,
            ends_at: lease.ends_at,
        });
        MapView {
            revision: self.revision,
            oldest: self.oldest,
            marked_compacted: self.marked_compacted,
            current: self.current.clone(),
            history: self.history.copy_after(self.oldest),
            leases: leases.collect(),
        }
    }

    /// Returns `true` if the command that is being applied has changed something.
    fn has_changed(&self) -> bool {
        self.history.newest_revision() > self.revision
    }

    /// Turns the changes of a command into a new revision of the map.
    fn commit_changes(&mut self) {
        if self.has_changed() {
            self.revision += 1;
            assert_eq!(self.history.newest_revision(), self.revision, "a change skips a revision");
        }
    }

    /// Stops counting the bytes of a record that has left `current`.
    fn subtract_bytes(&mut self, bytes: u64) {
        self.bytes = self.bytes.checked_sub(bytes).expect("the map has counted each record");
    }

    /// Creates a lease at this cluster time.
    pub(crate) fn grant_lease(&mut self, id: u64, ttl_ms: u64, now: u64) -> Answer {
        match self.leases.grant(id, ttl_ms, now.saturating_add(ttl_ms)) {
            Ok(()) => Answer::Changed { revision: self.revision },
            Err(refusal) => Answer::Refused(refusal),
        }
    }

    pub(crate) fn renew_leases(&mut self, ids: &[u64], now: u64) -> Answer {
        let ttls_ms = ids.iter().map(|id| self.leases.renew(*id, now)).collect();
        Answer::Renewed { revision: self.revision, ttls_ms }
    }

    /// Ends a lease, and deletes its keys at one revision.
    pub(crate) fn revoke_lease(&mut self, id: u64) -> Answer {
        let Some(lease) = self.leases.remove(id) else {
            return Answer::Refused(Refusal::LeaseNotFound);
        };
        for key in lease.keys {
            self.delete(&Keys::One(key));
        }
        self.commit_changes();
        Answer::Changed { revision: self.revision }
    }

    /// Ends all leases whose time has passed.
    pub(crate) fn end_leases(&mut self, now: u64) {
        while let Some(id) = self.leases.ended(now) {
            self.revoke_lease(id);
        }
    }

    /// Removes the history up to a revision.
    pub(crate) fn compact(&mut self, revision: u64) -> Answer {
        if revision > self.revision {
            return Answer::Refused(Refusal::Future { revision: self.revision });
        }
        if revision <= self.oldest {
            return Answer::Refused(Refusal::Compacted { oldest: self.oldest });
        }
        self.oldest = revision;
        self.history.compact(revision);
        Answer::Changed { revision: self.revision }
    }

    /// Frees a slice of the compacted changes. Returns `true` if some are left.
    pub(crate) fn free_slice(&mut self) -> bool {
        let unneeded = self.oldest.min(*self.held_after.get_mut());
        // A watcher may ask to hold changes that are freed already, so this revision never decreases.
        self.released_through = self.released_through.max(unneeded);
        self.history.free_slice(self.released_through);
        self.history.chunk_after(self.oldest) > 0
    }

    /// Returns the current records of some keys.
    fn current_records<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = &'a Record> {
        let records = self.current.from(keys.first()).map(|entry| &entry.record);
        records.take_while(|record| !keys.is_before(record.key()))
    }
}
