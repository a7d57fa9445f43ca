//! The key-value store with multi-version concurrency control (MVCC), modelled after etcd.
//!
//! Clients need more than the newest value of a key. A long list is read in pages, which must all show the same state while
//! writes go on, and a watcher that reconnects asks for every change that it has missed. So a write does not overwrite: each
//! transaction that changes something creates the next *revision*, and older versions stay readable until they are compacted.
//!
//! # Example
//!
//! An empty map is at revision 1. Four transactions follow:
//!
//! ```text
//! revision   transaction          a    b
//!    2       put a=1              1    -
//!    3       put b=2              1    2
//!    4       put a=3, delete b    3    -      two changes: 4.0 and 4.1
//!    5       put b=4              3    4
//! ```
//!
//! - `get a` returns 3, and `get a` at revision 3 returns 1.
//! - A watch after revision 3 delivers `put a=3`, `delete b` and `put b=4`.
//! - A compaction up to revision 4 frees `a=1`, `b=2` and the tombstone of `b`. A read at revision 3 is then refused.
//!
//! # Where the versions are
//!
//! A memtable (`memtable.rs`) has the newest record of each key, in a tree that shares its nodes with its copies. It also
//! has the recent changes, each with the record that it replaced. A put takes one search in the tree and one push. A read at
//! an older revision goes back through the changes of the keys that it reads. `flusher.rs` moves older changes into the
//! [LSM tree](crate::lsm), and `layers.rs` reads the memtables and the LSM tree as one.
//!
//! Only a command compacts the history, so the history is the same on every member. Each member frees the memory later, in
//! slices, and not before its watchers have received the changes.

mod bump;
mod checkpoint;
pub(crate) mod cost;
mod flusher;
mod history;
mod layers;
mod leases;
mod list;
mod memtable;
mod read;
mod record;
mod restore;
mod rewind;
mod transaction;
mod transfer;
mod tree;
mod view;
mod whole;

use std::io;
use std::sync::atomic::AtomicU64;

use crate::command::answer::Answer;
use crate::command::refusal::Refusal;
use crate::command::txn::Keys;
use crate::lsm::Revision;

pub(crate) use flusher::CheckpointFiles;
use flusher::Flusher;
pub use history::KeyChange;
use history::{Replaced, history_bytes};
use layers::Layers;
pub use leases::Lease;
use leases::Leases;
use record::NO_LEASE;
pub use record::{RECORD_BYTES, Record, RecordMeta};
pub use transfer::MapImport;
pub(crate) use transfer::Rejection;
pub use view::{BATCH_BYTES, BATCH_KEYS, Batch, ReadError, ReadView};
pub use whole::{MapView, SizeOf};

/// The map with its recent changes, so that it can also be read as it was at an earlier revision.
#[derive(Debug)]
pub(crate) struct MvccMap {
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
    layers: Layers,
    /// Lowest position after all changes.
    end: Revision,
    /// Bytes of the records of the keys that exist, and of those that only the history after `oldest` keeps.
    pub(crate) bytes: u64,
    pub(crate) history_bytes: u64,
    pub(crate) leases: Leases,
    /// `None` until the map may use files.
    flusher: Option<Flusher>,
    /// Buffer for building records.
    scratch: Vec<u8>,
}

impl Default for MvccMap {
    fn default() -> Self {
        Self {
            revision: 1,
            oldest: 1,
            marked_compacted: 0,
            released_through: 1,
            held_after: AtomicU64::new(u64::MAX),
            layers: Layers::default(),
            end: Revision::default(),
            bytes: 0,
            history_bytes: 0,
            leases: Leases::default(),
            flusher: None,
            scratch: Vec::new(),
        }
    }
}

impl MvccMap {
    /// Returns the first revision whose changes were not compacted; 0 before the first compaction.
    pub(crate) const fn compacted(&self) -> u64 {
        if self.oldest == 1 { self.marked_compacted } else { self.oldest + 1 }
    }

    /// Returns the oldest revision that can be read. As in etcd, a compacted one cannot, unless it is the newest.
    fn oldest_readable(&self) -> u64 {
        self.compacted().clamp(1, self.revision)
    }

    pub(crate) fn key_count(&self) -> u64 {
        // This estimate is exact: the metadata of each sorted run has its total.
        self.layers.estimate_count(&whole::ALL)
    }

    /// Turns the changes of a command into a new revision of the map, if there are any.
    fn commit_changes(&mut self) -> io::Result<()> {
        if self.end > Revision::after(self.revision) {
            self.revision += 1;
            assert_eq!(self.end.main, self.revision, "a change skips a revision");
        }
        self.limit_memory().map(drop)
    }

    /// Accounts for a change that the active memtable has taken.
    fn count_change(&mut self, record: &Record, replaced: Option<Replaced>, is_history: bool) {
        if !self.leases.is_empty() {
            self.leases.move_key(
                record.key(),
                replaced.map_or(NO_LEASE, |old| old.lease),
                record.lease(),
            );
        }
        let added = if record.is_deleted() { 0 } else { record.size() };
        // The sizes in a saved checkpoint come from outside, so they may be too small.
        self.bytes = (self.bytes + added).saturating_sub(replaced.map_or(0, |old| old.size));
        if is_history {
            self.end = self.end.claim(record.mod_revision()).next();
            self.flusher.iter_mut().for_each(|flusher| flusher.count_change(record.size()));
        }
        if is_history && record.mod_revision() > self.oldest {
            self.history_bytes += history_bytes(record, replaced);
        }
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
    pub(crate) fn revoke_lease(&mut self, id: u64) -> io::Result<Answer> {
        let Some(lease) = self.leases.remove(id) else {
            return Ok(Answer::Refused(Refusal::LeaseNotFound));
        };
        for key in lease.keys {
            self.delete(&Keys::One(key))?;
        }
        self.commit_changes()?;
        Ok(Answer::Changed { revision: self.revision })
    }

    /// Ends all leases whose time has passed.
    pub(crate) fn end_leases(&mut self, now: u64) -> io::Result<()> {
        while let Some(id) = self.leases.ended(now) {
            self.revoke_lease(id)?;
        }
        Ok(())
    }

    /// Removes the history up to a revision.
    pub(crate) fn compact(&mut self, revision: u64) -> io::Result<Answer> {
        if revision > self.revision {
            return Ok(Answer::Refused(Refusal::Future { revision: self.revision }));
        }
        if revision <= self.oldest {
            return Ok(Answer::Refused(Refusal::Compacted { oldest: self.oldest }));
        }
        self.history_bytes = self.layers.history_bytes_after(revision)?;
        self.oldest = revision;
        Ok(Answer::Changed { revision: self.revision })
    }

    /// Returns a revision up to which a compaction leaves at most `bytes_max` bytes of history, which is now larger.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> u64 {
        self.layers.compaction_to_fit(bytes_max).map_or(self.revision, |it| it.min(self.revision))
    }

    /// Frees the memtables that are flushed, or a slice of the compacted changes. Returns `true` if some are left.
    pub(crate) fn free_slice(&mut self) -> bool {
        let unneeded = self.oldest.min(*self.held_after.get_mut());
        // A watcher may ask to hold changes that are freed already, so this revision never decreases.
        self.released_through = self.released_through.max(unneeded);
        self.adopt_files_quickly();
        if !self.layers.is_in_memory() {
            // Such a memtable is freed whole. The files lose their dead records once the watchers have let go.
            return self.released_through < self.oldest;
        }
        let flushed = self.flusher.as_ref().map_or(u64::MAX, Flusher::queued_through);
        let history = &mut self.layers.active.history;
        history.free_slice(self.released_through.min(flushed));
        history.chunk_after(self.oldest.min(flushed)) > 0
            || self.flusher.is_some() && self.released_through < self.oldest
    }
}
