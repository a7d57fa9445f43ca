//! The map as etcd stores it: a list of records in the order of their revisions. A standby copies such records, too.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use raftwright_server::StateFiles;

use crate::Store;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX};
use crate::lsm::{FileSet, ReadMode, Storage};

use super::flusher::Flusher;
use super::layers::NEWEST;
use super::record::NO_LEASE;
use super::whole::ALL;
use super::{MvccMap, Record, RecordMeta};

/// Highest revision from which a map continues. It leaves room for changes and restores.
const REVISION_MAX: u64 = 1 << 60;

/// Bytes of a key that an error shows.
const SHOWN_BYTES: usize = 200;

/// Memory in bytes that an import fills while its disk is full, before it fails.
const UNFLUSHED_BYTES_MAX: u64 = 256 << 20;

/// Builds a store from leases, and then changes in the order of their revisions. It checks them, so that the store
/// is one that commands could have made. The cluster time is 0.
///
/// Errors have the kind `InvalidData` for damage, `QuotaExceeded`, or `InvalidInput` for a key above a limit. Any other
/// is of the files.
#[derive(Debug)]
pub struct MapImport {
    store: Store,
    /// Changes up to this revision may be missing.
    compacted: u64,
    /// The history begins after this revision.
    oldest: u64,
    quota: u64,
}

/// The content of an error that lies in the records themselves, so that all members meet it. Any other error is of one
/// member's files, and must not change the replicated state.
#[derive(Debug, derive_more::Display)]
pub(crate) struct Rejection(String);

impl std::error::Error for Rejection {}

impl Rejection {
    pub(crate) fn error(kind: ErrorKind, why: impl Into<String>) -> io::Error {
        io::Error::new(kind, Self(why.into()))
    }

    /// Moves a rejection into the inner result.
    pub(crate) fn separate<T>(result: io::Result<T>) -> io::Result<Result<T, String>> {
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(error) => error.downcast().map(|Self(why)| Err(why)),
        }
    }
}

fn key_error(kind: ErrorKind, record: &Record, what: &str) -> io::Error {
    let key = record.key().get(..SHOWN_BYTES).unwrap_or(record.key()).escape_ascii();
    Rejection::error(kind, format!("the key '{key}' at revision {} {what}", record.mod_revision()))
}

impl MapImport {
    /// Begins a map whose changes are complete after the revision `compacted`, and that may take `quota` bytes.
    ///
    /// # Errors
    /// The revision is too high.
    pub fn new(compacted: u64, keeps_history: bool, quota: u64) -> io::Result<Self> {
        if compacted > REVISION_MAX {
            return Err(Rejection::error(ErrorKind::InvalidData, "its revision is too high"));
        }
        let mut store = Store::default();
        let compacted = compacted.max(1);
        store.map.revision = compacted;
        store.map.oldest = compacted;
        let oldest = if keeps_history { compacted } else { u64::MAX };
        Ok(Self { store, compacted, oldest, quota })
    }

    /// Lets the map grow beyond memory, into files in this directory. Call it before the first change. All changes must then
    /// be in the order of their revisions, also the compacted ones.
    #[must_use]
    pub fn with_files(self, dir: StateFiles, storage: &Arc<Storage>) -> Self {
        // All members that import this data give its changes the same sub revisions, and no other map has sequence 0.
        self.with_sequence(Some(dir), storage, 0)
    }

    /// Like [`Self::with_files`], with this number for the revisions. Without a directory, the changes wait in memory.
    pub(crate) fn with_sequence(
        mut self,
        dir: Option<StateFiles>,
        storage: &Arc<Storage>,
        sequence: u64,
    ) -> Self {
        let flusher = Flusher::new(storage, FileSet::default(), sequence);
        if let Some(dir) = dir {
            flusher.tree.set_dir(dir);
        }
        self.store.map.flusher = Some(flusher);
        self.store.storage = Arc::clone(storage);
        self
    }

    /// Adds a lease, which has `left_ms` until its end.
    ///
    /// # Errors
    /// The id is 0 or is in use.
    pub fn add_lease(&mut self, id: u64, ttl_ms: u64, left_ms: u64) -> io::Result<()> {
        if id == 0 || self.store.map.leases.grant(id, ttl_ms, left_ms).is_err() {
            return Err(Rejection::error(ErrorKind::InvalidData, "a lease has a wrong id"));
        }
        Ok(())
    }

    /// Adds a put, or a [deletion](RecordMeta::deleted_at).
    ///
    /// # Errors
    /// The change cannot follow those before it, or is above a limit.
    pub fn add_change(&mut self, key: &[u8], value: &[u8], meta: RecordMeta) -> io::Result<()> {
        let record = Record::new(&mut self.store.map.scratch, key, value, meta);
        self.add_record(record)
    }

    /// Adds a change for a standby, which learns the time of its lease later.
    pub(crate) fn add_copy(&mut self, record: Record) -> io::Result<()> {
        self.store.map.ensure_lease(record.lease());
        self.add_record(record)
    }

    fn add_record(&mut self, record: Record) -> io::Result<()> {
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

        if last.is_some_and(|last| last.mod_revision == revision) {
            // Nested transactions of etcd can change a key twice. The history cannot represent that.
            self.oldest = self.oldest.max(revision);
        }
        // Files get their records from the history, so it also takes the compacted changes then.
        map.copy_change(record, has_files || revision > self.oldest)?;
        if map.limit_memory()? {
            map.work_until_idle()?;
        } else if !map.layers.sealed.is_empty() && map.unflushed_bytes() > UNFLUSHED_BYTES_MAX {
            // The flush has found no room, and nothing else would stop the memory from growing.
            return Err(ErrorKind::StorageFull.into());
        }

        let dropped_bytes = if self.oldest == u64::MAX { map.history_bytes } else { 0 };
        if self.store.map_bytes() - dropped_bytes > self.quota {
            let what = format!("its keys take more than the quota of {} bytes", self.quota);
            return Err(Rejection::error(ErrorKind::QuotaExceeded, what));
        }
        Ok(())
    }

    /// Returns the store.
    ///
    /// # Errors
    /// The lease of a key is missing.
    pub fn finish(mut self) -> io::Result<Store> {
        let map = &mut self.store.map;
        for version in map.layers.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing() {
            let version = version?;
            let lease = version.meta().lease;
            if lease != NO_LEASE && map.leases.get(lease).is_none() {
                return Err(key_error(
                    ErrorKind::InvalidData,
                    &version.without_value(),
                    "has a lease that is missing",
                ));
            }
        }
        // This is refused if there is nothing to compact.
        map.compact(self.oldest.min(map.revision))?;
        map.released_through = map.oldest;
        Ok(self.store)
    }
}

/// Checks that a change can follow the record `before` in a map at the revision `newest`. Changes up to the revision
/// `compacted` may be missing.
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
    /// Adds all changes of the next revision, or none if one of them causes a [`Rejection`].
    pub(crate) fn copy_revision(&mut self, records: &[Record]) -> io::Result<()> {
        let mut changed = BTreeMap::new();
        for record in records {
            let before = match changed.insert(record.key(), record.meta()) {
                None => self.layers.last_change(record.key())?,
                earlier => earlier,
            };
            let before = before.filter(|old| old.version > 0);
            check_change(record, before, self.revision + 1, 0)?;
            if record.mod_revision() != self.revision + 1 {
                let what = "is not of the next revision";
                return Err(key_error(ErrorKind::InvalidData, record, what));
            }
        }

        for record in records {
            self.ensure_lease(record.lease());
            self.copy_change(record.clone(), true)?;
        }
        if changed.len() < records.len() {
            // As in an import, the history cannot represent a key that changes twice.
            self.compact(self.revision)?;
        }
        self.limit_memory().map(drop)
    }

    /// Adds a change that was checked.
    pub(super) fn copy_change(&mut self, record: Record, is_history: bool) -> io::Result<()> {
        let below = self.layers.replaced_below_active(record.key())?;
        let active = &mut self.layers.active;
        let replaced = match record.is_deleted() {
            true => active.delete(record.clone(), below, is_history),
            false => active.put(record.key(), below, is_history, |_| record.clone()).1,
        };
        self.count_change(&record, replaced, is_history);
        // An import and a rewind also add records that are older than the map.
        self.revision = self.revision.max(record.mod_revision());
        Ok(())
    }

    /// Creates a lease of unknown time, unless it exists.
    fn ensure_lease(&mut self, id: u64) {
        if id != 0 {
            let _exists = self.leases.grant(id, 0, 0);
        }
    }

    /// Sets the time of a lease. 0 removes it, but only once the deletions of its keys have arrived.
    pub(crate) fn copy_lease(&mut self, id: u64, ttl_ms: u64) {
        if id != 0 && ttl_ms != 0 {
            self.leases.set_ttl(id, ttl_ms);
        } else if self.leases.get(id).is_some_and(|lease| lease.keys.is_empty()) {
            self.leases.remove(id);
        }
    }

    /// Gives each lease its full time from now on, or `unknown_ms` if that is not known.
    pub(crate) fn restart_leases(&mut self, now: u64, unknown_ms: u64) {
        let all: Vec<_> = self.leases.iter().map(|(id, lease)| (id, lease.ttl_ms)).collect();
        for (id, ttl_ms) in all {
            self.leases.set_ttl(id, if ttl_ms == 0 { unknown_ms } else { ttl_ms });
            self.leases.renew(id, now);
        }
    }
}
