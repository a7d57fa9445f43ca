//! The keys as they were at an older revision, for a new cluster.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::Store;
use crate::command::refusal::Refusal;
use crate::lsm::ReadMode;
use crate::standby::Phase;

use super::record::NO_LEASE;
use super::whole::ALL;
use super::{MvccMap, ReadError};

impl Store {
    /// Returns the revisions that [`Self::rewind`] accepts: those that can be read.
    #[must_use]
    pub fn restorable_revisions(&self) -> RangeInclusive<u64> {
        self.map.oldest_readable()..=self.map.revision
    }

    /// Gives all keys the records that they had at a revision, and drops the history. A key is left out if no lease
    /// with the id of its record exists any more, because its owner has lost it. Returns the number of those.
    ///
    /// The store keeps its newest revision, so that the bump of a restore leads above all that clients have seen.
    /// It must serve nobody before that bump. Leases and messages stay as they are. A standby is promoted.
    ///
    /// # Errors
    /// The revision is compacted, or in the future; nothing was changed then. A file cannot be read or written.
    pub fn rewind(&mut self, revision: u64) -> Result<u64, ReadError> {
        if revision == 0 {
            return Err(Refusal::Compacted { oldest: self.map.oldest }.into());
        }
        self.map.check_revision(revision)?;
        let left_out = match self.map.layers.is_in_memory() {
            true => self.map.rewind_in_memory(revision)?,
            false => self.map.rewind_files(revision)?,
        };
        self.map.oldest = self.map.revision;
        self.map.released_through = self.map.revision;
        self.map.marked_compacted = 0;

        if let Some(mut standby) = self.standby.take_if(|it| it.phase != Phase::Promoted) {
            self.promote(&mut standby);
            self.standby = Some(standby);
        }
        Ok(left_out)
    }
}

impl MvccMap {
    fn has_lost(&self, lease: u64) -> bool {
        lease != NO_LEASE && self.leases.get(lease).is_none()
    }

    /// Replaces the map by one without files.
    fn rewind_in_memory(&mut self, revision: u64) -> io::Result<u64> {
        let mut map =
            Self { revision: self.revision, leases: self.leases.clone(), ..Self::default() };
        map.leases.forget_keys();
        let mut left_out = 0;
        for version in self.layers.scan(&ALL, revision, ReadMode::Streaming)?.existing() {
            let record = self.layers.record(&version?, ReadMode::Streaming)?;
            match self.has_lost(record.lease()) {
                true => left_out += 1,
                false => map.copy_change(record, false)?,
            }
        }
        *self = map;
        Ok(left_out)
    }

    /// Replaces the index. The records of later revisions are then dead, and go with the next value-log GC.
    fn rewind_files(&mut self, revision: u64) -> io::Result<u64> {
        let tree = self.flusher.as_ref().map(|flusher| Arc::clone(&flusher.tree));
        let (tree, dir) = tree
            .zip(self.dir())
            .ok_or_else(|| io::Error::other("there is no directory for a new index"))?;
        self.flush_now(&dir)?;
        let mut left_out = 0;
        let mut bytes = 0;
        let set = tree.rewind(&dir, revision, |entry| {
            let is_lost = self.has_lost(entry.meta.lease);
            left_out += u64::from(is_lost);
            bytes += if is_lost { 0 } else { entry.size.into() };
            !is_lost
        })?;
        self.continue_with(set, bytes)?;
        Ok(left_out)
    }
}
