//! The keys as they were at an older revision, for a new cluster.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::Store;
use crate::command::refusal::Refusal;
use crate::command::txn::Keys;
use crate::standby::Phase;

use super::VersionedMap;
use super::read::scan_older;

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
    /// The revision is compacted, or in the future. Nothing was changed.
    pub fn rewind(&mut self, revision: u64) -> Result<u64, Refusal> {
        let old = &self.map;
        let all = Keys::From(Bytes::new());
        if revision == 0 {
            return Err(Refusal::Compacted { oldest: old.oldest });
        }
        old.check_revision(revision)?;

        let mut map = VersionedMap {
            revision: old.revision,
            oldest: old.revision,
            released_through: old.revision,
            ..VersionedMap::default()
        };
        for (id, lease) in old.leases.iter() {
            map.leases.grant(id, lease.ttl_ms, lease.ends_at)?;
        }

        let mut left_out = 0;
        for record in scan_older(&old.current, &old.history, &all, revision).flatten() {
            if record.lease() != 0 && map.leases.get(record.lease()).is_none() {
                left_out += 1;
                continue;
            }
            map.copy_change(record.clone(), false);
        }
        self.map = map;

        if let Some(mut standby) = self.standby.take_if(|it| it.phase != Phase::Promoted) {
            self.promote(&mut standby);
            self.standby = Some(standby);
        }
        Ok(left_out)
    }
}
