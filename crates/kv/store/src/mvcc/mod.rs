//! The key-value store with multi-version concurrency control (MVCC), modeled after etcd.
//!
//! Clients need more than the newest value of each key. A long list is read in pages, which must
//! all show the same state while writes continue. A watcher that reconnects asks for every change
//! that it has missed. A write therefore never overwrites a value. It adds a new version, and the
//! older versions stay readable until the history is compacted.
//!
//! # Example
//!
//! ## Revisions
//!
//! The store has one counter for all keys, the *revision*. An empty store is at revision 1, and
//! each transaction that changes at least one key increments the revision. Each change produces a
//! [`Record`], whose position in the history is written `main.sub`: the revision of the
//! transaction, and the number of the change within that transaction.
//!
//! Four transactions produce five records:
//!
//! ```text
//! transaction              position   record         create_revision   version
//! put a=red                2.0        a=red          2                 1
//! put b=blue               3.0        b=blue         3                 1
//! put a=green, delete b    4.0        a=green        2                 2
//!                          4.1        b tombstone    0                 0
//! put b=pink               5.0        b=pink         5                 1
//! ```
//!
//! ## Tombstones
//!
//! `delete b` does not remove `b=blue`, because a read at revision 3 still needs that record. It
//! adds a *tombstone* instead: a record with version 0 and no value, which says that the key does
//! not exist from revision 4 on. The last put creates `b` again, so its `create_revision` is 5 and
//! its version restarts at 1.
//!
//! ## Reads at a revision
//!
//! For each key, a read at revision R returns the newest record at or before R. If that record is a
//! tombstone, or if there is no such record, the key does not exist at R.
//!
//! ```text
//! read at revision   a        b
//! 2                  red      not found (not created yet)
//! 3                  red      blue
//! 4                  green    not found (tombstone)
//! 5 (the newest)     green    pink
//! 6                  error: future revision
//! ```
//!
//! A watch reads the same records in revision order. A watcher that has seen revision 3 receives
//! `put a=green`, `delete b` and `put b=pink`.
//!
//! ## Compaction
//!
//! History compaction discards old versions, which would otherwise accumulate forever. As in etcd,
//! compacting at revision 4 keeps the state as of revision 4, and the changes from revision 4 on:
//!
//! ```text
//! 2.0   a=red         dropped: replaced at revision 4
//! 3.0   b=blue        dropped: deleted at revision 4
//! 4.0   a=green       kept: the value of a at revision 4
//! 4.1   b tombstone   kept: a watch from revision 4 reports the deletion
//! 5.0   b=pink        kept: newer than the compaction
//! ```
//!
//! The store is still at revision 5, and reads at revisions 4 and 5 return what they did before. A
//! read or a watch at revision 3 now fails with [`StoreRejection::Compacted`]. The events of revision 4
//! no longer include the records that they replaced.
//!
//! Compaction is a replicated command, so all members agree on which revisions are readable. The
//! command itself frees nothing. Each member frees the records later, in small slices, and only
//! after its own watchers have received them. Administrators can still read them for a while (`past.rs`).
//!
//! # Where the versions are stored
//!
//! - A *memtable* (`memtable.rs`) holds the newest record of each key in a copy-on-write B-tree
//!   (`tree.rs`). It also holds the recent changes, each with the record that it replaced
//!   (`history.rs`). A put costs one search in the tree and one append to the history. A read at an
//!   older revision walks back through the changes of the keys that it reads.
//! - `flusher.rs` moves older changes from the memtables to the [LSM tree](crate::lsm) on disk.
//! - `layers.rs` combines the memtables and the LSM tree for reads, and `changes.rs` for watches.

mod bump;
mod changes;
mod checkpoint;
pub(crate) mod cost;
mod disk;
mod flusher;
mod history;
mod layers;
mod leases;
mod list;
mod memtable;
mod needed_values;
mod past;
mod read;
mod record;
mod restore;
mod rewind;
mod salvage;
mod transaction;
mod transfer;
mod tree;
mod view;
mod whole;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::command::answer::StoreAnswer;
use crate::command::rejection::StoreRejection;
use crate::command::txn::Keys;
use crate::lsm::Revision;

pub use changes::{ChangeBatch, ChangeLimits, ChangeReader};
pub(crate) use checkpoint::open_for_repair;
pub(crate) use flusher::CheckpointFiles;
use flusher::Flusher;
pub use history::KeyChange;
use history::{Replaced, history_bytes};
use layers::Layers;
pub(crate) use leases::Expiry;
use leases::SharedLeases;
pub use leases::{Lease, Leases};
pub use past::PastView;
use record::NO_LEASE;
pub use record::{RECORD_BYTES, Record, RecordMeta};
pub use salvage::{Loss, Salvage, SalvageProgress, SalvageSummary};
pub use transfer::MapImport;
pub use view::{BATCH_BYTES, BATCH_KEYS, Batch, ReadError, ReadView};
pub use whole::{MapView, SizeOf};

/// The key-value store: keys, leases, and the history that makes earlier revisions readable.
#[derive(Debug)]
pub(crate) struct MvccMap {
    /// The newest revision.
    pub(crate) revision: u64,
    /// The changes after this revision are available.
    pub(crate) oldest: u64,
    /// The revision of the last [`Self::compact`], or 0 if there was none.
    pub(crate) compacted_at: u64,
    /// This member may free the records that no read at or after this revision can see. It follows
    /// [`Self::base`], but does not advance beyond the changes that watchers hold.
    released_through: u64,
    layers: Layers,
    /// Distinguishes this value from the one that a snapshot replaces it with, in which the same
    /// positions may hold other changes.
    instance: u64,
    /// The first unused position in the history.
    end: Revision,
    /// Total size in bytes of the current records of all keys.
    pub(crate) bytes: u64,
    /// Total size in bytes of the records that are kept only for the history after the base:
    /// replaced records and tombstones.
    pub(crate) history_bytes: u64,
    pub(crate) leases: Arc<SharedLeases>,
    /// `None` while the store has no files.
    flusher: Option<Flusher>,
    /// Reusable buffer for building records.
    scratch: Vec<u8>,
    pub(crate) activity: Activity,
}

/// Counts what one member's store has applied, for metrics. The counts are not replicated, and
/// restart from zero whenever the store is loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Transactions that ran. A single put or delete is a transaction too.
    pub transactions: u64,
    /// Put operations.
    pub puts: u64,
    /// Total size of the keys and values that were put, in bytes.
    pub put_bytes: u64,
    /// Delete operations, regardless of how many keys each has deleted.
    pub deletes: u64,
    /// Leases that were granted.
    pub leases_granted: u64,
    /// Leases that were revoked or have expired.
    pub leases_revoked: u64,
    /// Leases that have expired.
    pub leases_expired: u64,
}

impl Default for MvccMap {
    fn default() -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        Self {
            revision: 1,
            oldest: 1,
            compacted_at: 0,
            released_through: 1,
            layers: Layers::default(),
            instance: INSTANCES.fetch_add(1, Ordering::Relaxed),
            end: Revision::default(),
            bytes: 0,
            history_bytes: 0,
            leases: Arc::default(),
            flusher: None,
            scratch: Vec::new(),
            activity: Activity::default(),
        }
    }
}

impl MvccMap {
    /// Returns the compacted revision as etcd reports it: the first revision whose changes are
    /// still available, or 0 before the first compaction.
    pub(crate) const fn compacted(&self) -> u64 {
        if self.oldest == 1 { self.compacted_at } else { self.oldest + 1 }
    }

    /// Returns the oldest revision whose records are all kept. That is `oldest + 1` after
    /// [`Self::compact`], and `oldest` after [`Self::discard_history`].
    pub(crate) fn base(&self) -> u64 {
        self.compacted_at.clamp(self.oldest, self.revision)
    }

    /// Returns the revision up to which this member may free the changes themselves.
    fn changes_released_through(&self) -> u64 {
        self.released_through.min(self.oldest)
    }

    /// Checks the order of the revisions that bound the history.
    fn assert_revisions(&self) {
        let Self { revision, oldest, released_through, .. } = *self;
        assert!((1..=revision).contains(&oldest), "the history begins at {oldest} of {revision}");
        assert!(released_through <= revision, "revision {released_through} of {revision} is freed");
    }

    /// Returns the oldest revision that can be read. As in etcd, a revision whose changes were
    /// compacted cannot be read, unless it is the newest revision.
    fn oldest_readable(&self) -> u64 {
        self.compacted().clamp(1, self.revision)
    }

    pub(crate) fn key_count(&self) -> u64 {
        // The estimate is exact for the range of all keys, because the metadata of each index file
        // stores its total.
        self.layers.estimate_count(&Keys::ALL)
    }

    /// Finishes a command. Increments the revision if the command changed any key, and flushes if
    /// too many changes have accumulated in memory.
    fn commit_changes(&mut self) -> io::Result<()> {
        if self.end > Revision::after(self.revision) {
            self.revision += 1;
            assert_eq!(self.end.main, self.revision, "a change skipped a revision");
        }
        self.limit_memory()?;
        Ok(())
    }

    /// Updates the leases and the size counters for a change that was just added to the active
    /// memtable. `is_history` tells whether the change was also added to the memtable's history.
    fn count_change(&mut self, record: &Record, replaced: Option<Replaced>, is_history: bool) {
        let old_lease = replaced.map_or(NO_LEASE, |old| old.lease);
        if old_lease != record.lease() {
            self.leases.write().move_key(record.key(), old_lease, record.lease());
        }
        let added = if record.is_deleted() { 0 } else { record.size() };
        // `self.bytes` may have been read from a checkpoint, which is external input, so it could
        // be too small.
        self.bytes = (self.bytes + added).saturating_sub(replaced.map_or(0, |old| old.size));
        if is_history {
            self.end = self.end.claim(record.mod_revision()).next();
            if let Some(flusher) = &mut self.flusher {
                flusher.count_change(record.size());
            }
        }
        if is_history && record.mod_revision() > self.base() {
            self.history_bytes += history_bytes(record, replaced);
        }
    }

    /// Creates a lease that expires `ttl_ms` after the cluster time `now`.
    pub(crate) fn grant_lease(
        &mut self,
        id: u64,
        ttl_ms: u64,
        now: u64,
        expiry: Expiry,
    ) -> StoreAnswer {
        let mut leases = self.leases.write();
        match leases.grant(id, ttl_ms, now.saturating_add(ttl_ms)) {
            Ok(()) => {
                if expiry == Expiry::Timed {
                    leases.start_timer(id);
                }
                self.activity.leases_granted += 1;
                StoreAnswer::Changed { revision: self.revision }
            }
            Err(rejection) => StoreAnswer::Rejected(rejection),
        }
    }

    /// Renews leases at the cluster time `now`. The response has the TTL of each lease, or 0 if the
    /// lease does not exist.
    pub(crate) fn renew_leases(&mut self, ids: &[u64], now: u64, expiry: Expiry) -> StoreAnswer {
        let mut leases = self.leases.write();
        let ttls_ms: Vec<u64> = ids.iter().map(|id| leases.renew(*id, now)).collect();
        if expiry == Expiry::Timed {
            for id in ids {
                leases.start_timer(*id);
            }
        }
        StoreAnswer::Renewed { revision: self.revision, ttls_ms }
    }

    /// Revokes a lease and deletes all of its keys in a single revision.
    pub(crate) fn revoke_lease(&mut self, id: u64) -> io::Result<StoreAnswer> {
        let Some(lease) = self.leases.write().remove(id) else {
            return Ok(StoreAnswer::Rejected(StoreRejection::LeaseNotFound));
        };
        self.activity.leases_revoked += 1;
        for key in lease.keys {
            self.delete(&Keys::One(key))?;
        }
        self.commit_changes()?;
        Ok(StoreAnswer::Changed { revision: self.revision })
    }

    /// Revokes leases that have expired.
    pub(crate) fn end_leases(&mut self, ids: Vec<u64>) -> io::Result<()> {
        for id in ids {
            self.activity.leases_expired += 1;
            self.revoke_lease(id)?;
        }
        Ok(())
    }

    /// Compacts the history at `revision`. The memory is freed later, by [`Self::free_slice`].
    pub(crate) fn compact(&mut self, revision: u64) -> io::Result<StoreAnswer> {
        // The first change has revision 2, so there is nothing to drop before it.
        if revision > 2 {
            if revision > self.revision {
                return Ok(StoreAnswer::Rejected(StoreRejection::Future {
                    revision: self.revision,
                }));
            }
            if revision <= self.compacted() {
                return Ok(StoreAnswer::Rejected(StoreRejection::Compacted {
                    oldest: self.oldest,
                }));
            }
            self.history_bytes = self.layers.history_bytes_after(revision)?;
            self.oldest = revision - 1;
        }
        self.compacted_at = self.compacted_at.max(revision);
        self.assert_revisions();
        Ok(StoreAnswer::Changed { revision: self.revision })
    }

    /// Like [`Self::compact`], but also drops the changes of `revision`.
    pub(crate) fn discard_history(&mut self, revision: u64) -> io::Result<StoreAnswer> {
        if revision > self.revision {
            return Ok(StoreAnswer::Rejected(StoreRejection::Future { revision: self.revision }));
        }
        if revision <= self.oldest {
            return Ok(StoreAnswer::Rejected(StoreRejection::Compacted { oldest: self.oldest }));
        }
        self.history_bytes = self.layers.history_bytes_after(revision)?;
        self.oldest = revision;
        self.assert_revisions();
        Ok(StoreAnswer::Changed { revision: self.revision })
    }

    /// Returns a revision such that compacting up to it leaves at most `bytes_max` bytes of
    /// history. The history must currently be larger than `bytes_max`.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> u64 {
        match self.layers.compaction_to_fit(bytes_max) {
            Some(revision) => revision.min(self.revision),
            None => self.revision,
        }
    }

    /// Does a bounded amount of cleanup: releases the memtables that have been flushed, or frees a
    /// slice of the compacted changes. Keeps the changes after the revision `held_after`. Returns
    /// `true` if more is left to do.
    pub(crate) fn free_slice(&mut self, held_after: u64) -> bool {
        let unneeded = self.base().min(held_after);
        // A watcher may ask to hold changes that are already freed, so never let this revision
        // decrease.
        self.released_through = self.released_through.max(unneeded);
        self.assert_revisions();
        self.adopt_files_quickly();
        self.purge_if_scans_are_slow();
        if self.has_files() {
            // Each memtable is freed as a whole after its flush. The only remaining work is to wait
            // until the watchers release the compacted changes, so that those changes can be
            // dropped from the files.
            return self.released_through < self.base();
        }

        // Without files, the only memtable is never flushed, so free its compacted changes.
        let released = self.changes_released_through();
        let history = &mut self.layers.active.history;
        history.free_slice(released);
        history.chunk_after(self.oldest) > 0
    }
}
