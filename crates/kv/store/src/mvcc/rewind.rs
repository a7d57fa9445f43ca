//! Rewinds all keys to an older revision. This is used for point-in-time recovery, when a backup is
//! restored into a new cluster.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::Store;
use crate::command::rejection::StoreRejection;
use crate::lsm::ReadMode;

use super::record::NO_LEASE;
use super::{MvccMap, ReadError};
use crate::command::txn::ALL;

impl Store {
    /// Returns the revisions that [`Self::rewind`] accepts, which are all revisions that can be
    /// read.
    #[must_use]
    pub fn restorable_revisions(&self) -> RangeInclusive<u64> {
        self.map.oldest_readable()..=self.map.revision
    }

    /// Resets every key to its state at `revision`, and drops the history.
    ///
    /// A key is dropped if the lease that it had at `revision` no longer exists, because its owner
    /// has lost that lease since. Returns the number of keys dropped for this reason. Leases and
    /// messages are not changed.
    ///
    /// The store keeps its current revision. Watchers therefore notice the rewind only if the new
    /// cluster bumps the revision.
    ///
    /// # Errors
    /// Fails without changing anything if `revision` is compacted or in the future. Also fails if a
    /// file cannot be read or written.
    pub fn rewind(&mut self, revision: u64) -> Result<u64, ReadError> {
        if revision == 0 {
            return Err(StoreRejection::Compacted { oldest: self.map.oldest }.into());
        }
        self.map.check_revision(revision)?;

        let left_out = if self.map.has_files() {
            self.map.rewind_files(revision)?
        } else {
            self.map.rewind_in_memory(revision)?
        };
        self.map.oldest = self.map.revision;
        self.map.released_through = self.map.revision;
        self.map.compacted_at = 0;
        Ok(left_out)
    }
}

impl MvccMap {
    /// Returns `true` if `lease` is the ID of a lease that has expired or been revoked.
    fn is_lease_gone(&self, lease: u64) -> bool {
        lease != NO_LEASE && self.leases.read().get(lease).is_none()
    }

    /// Rewinds a store that has no files, by building a new one. Returns the
    /// number of dropped keys.
    fn rewind_in_memory(&mut self, revision: u64) -> io::Result<u64> {
        let mut map =
            Self { revision: self.revision, leases: Arc::clone(&self.leases), ..Self::default() };
        map.leases.write().forget_keys();
        let mut left_out = 0;
        for version in self.layers.scan(&ALL, revision, ReadMode::Streaming)?.existing() {
            let record = self.layers.record(&version?, ReadMode::Streaming)?;
            if self.is_lease_gone(record.lease()) {
                left_out += 1;
            } else {
                map.copy_change(record, false)?;
            }
        }
        *self = map;
        Ok(left_out)
    }

    /// Rewinds a store that is on disk, by rebuilding its index. Returns the number of dropped
    /// keys.
    fn rewind_files(&mut self, revision: u64) -> io::Result<u64> {
        let (Some(flusher), Some(dir)) = (&self.flusher, self.dir()) else {
            return Err(io::Error::other(
                "cannot rewind: the store has no directory for new files",
            ));
        };
        let tree = Arc::clone(&flusher.tree);
        self.flush_now(&dir)?;

        let mut left_out = 0;
        let mut bytes = 0;
        let set = tree.rewind(&dir, revision, |entry| {
            if self.is_lease_gone(entry.meta.lease) {
                left_out += 1;
                return false;
            }
            bytes += u64::from(entry.size);
            true
        })?;
        self.continue_with(set, bytes)?;
        Ok(left_out)
    }
}
