//! Builds the key-value store from records in revision order, which is how etcd stores its data.
//!
//! The records are external input, so [`MapImport`] checks each one against the previous version of
//! its key.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use raftwright_replica::StateFiles;

use crate::Store;
use crate::command::TXN_FORMAT;
use crate::command::answer::StoreAnswer;
use crate::command::rejection::StoreRejection;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, Txn};
use crate::lsm::{FileSet, ReadMode, Storage};

use super::flusher::Flusher;
use super::layers::NEWEST;
use super::record::NO_LEASE;
use super::{MvccMap, Record, RecordMeta};
use crate::command::txn::ALL;

/// Highest revision at which an import may start. It leaves room for later changes and for the
/// revision bumps of restores.
const REVISION_MAX: u64 = 1 << 60;

/// Maximum number of key bytes in an error message.
const SHOWN_BYTES: usize = 200;

/// If the disk is full, an import fails once this many memtables' worth of changes have accumulated
/// in memory. A record of the maximum size always fits.
const UNFLUSHED_MEMTABLES_MAX: u64 = 8;

/// Builds a store from external data: first add the leases, then the changes in revision order, and
/// then apply any requests that the source has logged after those changes.
///
/// The input is validated, so the result is a state that ordinary commands could have produced. The
/// cluster time of the new store is 0.
///
/// Invalid input causes an error of one of these kinds. Any other error comes from the store's
/// files.
///
/// - `InvalidData`: the input is corrupt or inconsistent.
/// - `QuotaExceeded`: the data does not fit into the quota.
/// - `InvalidInput`: a key or a record exceeds its size limit.
#[derive(Debug)]
pub struct MapImport {
    store: Store,
    /// The source was compacted at this revision, so earlier changes may be missing.
    compacted: u64,
    /// The highest revision that was passed to [`Self::compact`], or else `compacted`.
    last_compaction: u64,
    /// The new store's history starts after this revision. `u64::MAX` if no history is kept.
    oldest: u64,
    quota: u64,
}

fn key_error(kind: ErrorKind, record: &Record, what: &str) -> io::Error {
    let key = record.key().get(..SHOWN_BYTES).unwrap_or(record.key()).escape_ascii();
    io::Error::new(kind, format!("the key '{key}' at revision {} {what}", record.mod_revision()))
}

impl MapImport {
    /// Starts an import from a source that was compacted at the revision `compacted`, or never if
    /// that is 0.
    ///
    /// The new store may take up to `quota` bytes. Unless `keeps_history` is set, only the newest
    /// version of each key is kept.
    ///
    /// # Errors
    /// `compacted` is greater than 2^60.
    pub fn new(compacted: u64, keeps_history: bool, quota: u64) -> io::Result<Self> {
        if compacted > REVISION_MAX {
            return Err(io::Error::new(ErrorKind::InvalidData, "its revision is too high"));
        }
        let mut store = Store::default();
        store.map.revision = compacted.max(1);
        store.map.oldest = compacted.max(2) - 1;
        store.map.compacted_at = compacted;
        let oldest = if keeps_history { store.map.oldest } else { u64::MAX };
        Ok(Self { store, compacted, last_compaction: compacted, oldest, quota })
    }

    /// Lets the store write files to `dir`, so that it can grow larger than memory.
    ///
    /// Call this before adding the first change. All changes must then be added in revision order,
    /// including those up to the compacted revision.
    #[must_use]
    pub fn with_files(mut self, dir: StateFiles, storage: &Arc<Storage>) -> Self {
        // Members that import the same data number its changes identically, so they can all use the
        // same sequence number. Sequence 0 is reserved for these imports.
        let flusher = Flusher::new(storage, FileSet::default(), 0);
        flusher.tree.set_dir(dir);
        self.store.map.flusher = Some(flusher);
        self.store.storage = Arc::clone(storage);
        self
    }

    /// Adds a lease with a time to live of `ttl_ms`, of which `left_ms` remain.
    ///
    /// # Errors
    /// The ID is 0 or already in use.
    pub fn add_lease(&mut self, id: u64, ttl_ms: u64, left_ms: u64) -> io::Result<()> {
        if id == 0 || self.store.map.leases.write().grant(id, ttl_ms, left_ms).is_err() {
            let why = format!("lease ID {id} is zero or already in use");
            return Err(io::Error::new(ErrorKind::InvalidData, why));
        }
        Ok(())
    }

    /// Adds a put or a [deletion](RecordMeta::deleted_at).
    ///
    /// # Errors
    /// The change is inconsistent with the earlier changes, or exceeds a size limit or the quota.
    pub fn add_change(&mut self, key: &[u8], value: &[u8], meta: RecordMeta) -> io::Result<()> {
        let record = Record::new(&mut self.store.map.scratch, key, value, meta);
        let map = &mut self.store.map;
        let revision = record.mod_revision();
        let last = map.layers.last_change(record.key())?;
        check_change(&record, last.filter(|last| last.version > 0), map.revision, self.compacted)?;
        let has_files = map.has_files();
        if has_files && revision < map.end.main {
            return Err(key_error(
                ErrorKind::InvalidData,
                &record,
                "is not in the order of the revisions",
            ));
        }

        if last.is_some_and(|last| last.mod_revision == revision && last.version > 0) {
            // A transaction in etcd can put a key and then delete it. The history cannot represent
            // a record that is visible at no revision, so it must start after this revision.
            self.oldest = self.oldest.max(revision);
        }
        // Flushes take their records from the history. If the store has files, even the compacted
        // changes must therefore be added to the history.
        map.copy_change(record, has_files || revision > self.oldest)?;
        self.check_space()
    }

    /// Returns the store as it is so far.
    #[must_use]
    pub const fn store(&self) -> &Store {
        &self.store
    }

    /// Applies a transaction. One that fails, for example because its lease does not exist, has no
    /// effect. Unlike a command, it may change a key twice.
    ///
    /// # Errors
    /// The transaction exceeds a size limit or the quota.
    pub fn apply(&mut self, txn: &Txn) -> io::Result<()> {
        let too_large =
            |why: StoreRejection| io::Error::new(ErrorKind::InvalidInput, why.to_string());
        let may_change_twice = match txn.check_keys() {
            Ok(format) => format != TXN_FORMAT,
            Err(StoreRejection::DuplicateKey) => true,
            Err(why) => return Err(too_large(why)),
        };
        let map = &mut self.store.map;
        let before = map.revision;
        if map.apply(txn)? == StoreAnswer::Rejected(StoreRejection::TooLarge) {
            return Err(too_large(StoreRejection::TooLarge));
        }
        if may_change_twice && map.revision > before {
            self.oldest = self.oldest.max(before + 1);
        }
        self.check_space()
    }

    /// Revokes a lease and deletes its keys. Does nothing if the lease does not exist.
    ///
    /// # Errors
    /// The store's files cannot be read or written.
    pub fn revoke_lease(&mut self, id: u64) -> io::Result<()> {
        self.store.map.revoke_lease(id)?;
        self.check_space()
    }

    /// Makes [`Self::finish`] compact the history at `revision`.
    pub fn compact(&mut self, revision: u64) {
        self.last_compaction = self.last_compaction.max(revision);
    }

    /// Flushes the changes if they take too much memory, and checks the quota.
    fn check_space(&mut self) -> io::Result<()> {
        let map = &mut self.store.map;
        let unflushed_max = (UNFLUSHED_MEMTABLES_MAX * self.store.storage.options.memtable_bytes)
            .max(CHANGE_BYTES_MAX as u64);
        if map.limit_memory()? {
            map.work_until_idle()?;
        } else if !map.layers.sealed.is_empty() && map.unflushed_bytes() > unflushed_max {
            // The flush failed because the disk is full, and nothing else would stop memory usage
            // from growing.
            return Err(ErrorKind::StorageFull.into());
        }

        // History that `finish` will drop does not count toward the quota.
        let dropped_bytes = if self.oldest == u64::MAX { map.history_bytes } else { 0 };
        if self.store.map_bytes() - dropped_bytes > self.quota {
            let what = format!("its keys take more than the quota of {} bytes", self.quota);
            return Err(io::Error::new(ErrorKind::QuotaExceeded, what));
        }
        Ok(())
    }

    /// Finishes the import and returns the store.
    ///
    /// # Errors
    /// A key refers to a lease that was not added.
    pub fn finish(mut self) -> io::Result<Store> {
        let map = &mut self.store.map;
        for version in map.layers.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing() {
            let version = version?;
            let lease = version.meta().lease;
            if lease != NO_LEASE && map.leases.read().get(lease).is_none() {
                return Err(key_error(
                    ErrorKind::InvalidData,
                    &version.without_value(),
                    "has a lease that is missing",
                ));
            }
        }
        // If there is nothing to compact, these return a rejection, which can be ignored.
        map.discard_history(self.oldest.min(map.revision))?;
        map.compact(self.last_compaction)?;
        map.released_through = map.base();
        Ok(self.store)
    }
}

/// Checks that `record` is a valid next change for a store at the revision `newest`.
///
/// `before` describes the key's current record, if the key exists. Changes up to the revision
/// `compacted` are not checked against `before`, because their predecessors may be missing.
fn check_change(
    record: &Record,
    before: Option<RecordMeta>,
    newest: u64,
    compacted: u64,
) -> io::Result<()> {
    let revision = record.mod_revision();
    let (kind, what) = if !record.is_plausible() {
        (ErrorKind::InvalidData, "is empty, or has an impossible version")
    } else if revision > newest + 1 {
        (ErrorKind::InvalidData, "follows a revision that is missing")
    } else if revision > compacted && (!record.follows(before) || revision < newest) {
        (ErrorKind::InvalidData, "does not follow from its change before")
    } else if record.key().len() > KEY_BYTES_MAX || record.size() > CHANGE_BYTES_MAX as u64 {
        (ErrorKind::InvalidInput, "is longer than 2 MiB, or takes more than 16 MiB")
    } else {
        return Ok(());
    };
    Err(key_error(kind, record, what))
}

impl MvccMap {
    /// Adds a change that has already been validated. `is_history` tells whether to add it to the
    /// history too.
    pub(super) fn copy_change(&mut self, record: Record, is_history: bool) -> io::Result<()> {
        let below = self.layers.replaced_below_active(record.key())?;
        let active = &mut self.layers.active;
        let replaced = if record.is_deleted() {
            active.delete(record.clone(), below, is_history)
        } else {
            active.put(record.key(), below, is_history, |_| record.clone()).1
        };
        self.count_change(&record, replaced, is_history);
        // An import or a point-in-time recovery (`Store::rewind`) also adds records that are older
        // than the store's revision.
        self.revision = self.revision.max(record.mod_revision());
        Ok(())
    }
}
