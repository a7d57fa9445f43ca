//! Leases, as in etcd. A lease expires unless its owner renews it within its time to live (TTL).
//! When it expires, the keys that are attached to it are deleted.
//!
//! Renewals are too frequent to log, so a grant leaves the lease *timed by the leader*, which
//! renews it in memory and proposes its expiry as a command. The next leader cannot know the last
//! renewal. It *takes over* such a lease by giving it a *fixed* expiry time, a full TTL from then,
//! which later leaders keep. The next renewal is logged, and hands the lease to the leader again.
//!
//! ```text
//! time   event                      logged   the lease of 10 s
//!  0 s   grant at leader A          yes      is timed by A
//!  3 s   renewal                    no       lasts until 13 s, which only A knows
//!  5 s   B is elected               yes      expires at 17 s, including the grace period
//!  9 s   C is elected               no       still expires at 17 s
//! 12 s   renewal                    yes      is timed by C
//! ```
//!
//! A renewal can race with an expiry that is proposed but not applied. Once a timer has run out,
//! renewals are therefore logged too, and the order of the log decides: an expiry spares a lease
//! that an earlier entry has renewed.
//!
//! A command can keep the store locked for seconds, which is longer than many leases last. The
//! leases therefore have [a lock of their own](SharedLeases).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use raftwright_replica::{LeaseRequest, LeaseResponse, LeaseTable, Term};

use crate::command::{LEASE_FORMAT, RENEWED_MAX};
use crate::permissions::clearly_permits_renewal;
use crate::{Command, StoreAnswer, StoreRejection};

/// What a takeover adds to the TTL, in milliseconds. etcd needs at least 1 s to replace a leader,
/// and then adds 1 s. Logs replay differently if this value changes.
const GRACE_MS: u64 = 2000;

/// All leases of the store.
///
/// Times are in milliseconds of cluster time, a clock that is carried in the log entries and is
/// therefore the same on all members.
#[derive(Debug, Default)]
pub struct Leases {
    all: BTreeMap<u64, Lease>,
    /// The expiry time and ID of each fixed lease, earliest first.
    ends: BTreeSet<(u64, u64)>,
    /// The term of the leader that times all other leases.
    term: Term,
    timers: Mutex<Timers>,
    /// Memory used by the key sets of all leases, in bytes.
    key_bytes: u64,
}

/// The leases, shared between the store and the leader's event loop. Only the owner of the store
/// writes, and it never holds the lock during I/O.
#[derive(Debug, Default)]
pub(crate) struct SharedLeases(RwLock<Leases>);

/// The leases that the leader times. Only their IDs are replicated state.
#[derive(Clone, Debug, Default)]
struct Timers {
    ends_by_id: BTreeMap<u64, u64>,
    ends: BTreeSet<(u64, u64)>,
    /// When a leader first used these timers. Earlier renewals are missing if the leader has
    /// reloaded its store, for example to repair a file.
    complete_since: Option<u64>,
}

/// Memory overhead of each key in a lease's key set, in bytes.
const KEY_OVERHEAD: u64 = 64;

/// What a logged grant or renewal does to the expiry of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The leader times the lease from now on.
    Timed,
    /// The lease keeps a fixed expiry time, as in the logs of version 0.5.0.
    Fixed,
}

/// A lease and its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time to live in milliseconds: the time from a renewal to the expiry.
    pub ttl_ms: u64,
    /// Cluster time at which the lease expires, in milliseconds, unless the leader has renewed it
    /// in memory.
    pub ends_at: u64,
    /// The attached keys, which are deleted when the lease expires or is revoked.
    pub keys: BTreeSet<Bytes>,
}

impl Timers {
    /// Makes a timer run at least until `end`.
    fn extend(&mut self, id: u64, end: u64) {
        let current = self.ends_by_id.entry(id).or_default();
        self.ends.remove(&(*current, id));
        *current = end.max(*current);
        self.ends.insert((*current, id));
        assert_eq!(self.ends.len(), self.ends_by_id.len(), "each timer must have one end");
    }

    fn remove(&mut self, id: u64) -> bool {
        self.ends_by_id.remove(&id).is_some_and(|end| self.ends.remove(&(end, id)))
    }
}

impl SharedLeases {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Leases> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Leases> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseTable for SharedLeases {
    fn respond(&self, request: LeaseRequest<'_>) -> Option<LeaseResponse> {
        let LeaseRequest { command, permissions, term, time_ms, revision } = request;
        let leases = self.read();
        let (ttls_ms, renewed) = match Command::decode(command) {
            Ok(Command::RenewLeases(ids)) => {
                if permissions.is_some_and(|user| !clearly_permits_renewal(&leases, user, &ids)) {
                    return None;
                }
                let ttls_ms = leases.renew_in_memory(&ids, term, time_ms)?;
                // A lease that is missing here may be granted by an entry that is not applied yet.
                let renewed = (!ttls_ms.contains(&0)).then_some(ids);
                (ttls_ms, renewed)
            }
            Ok(Command::TimeToLive(ids)) => (leases.remaining(&ids, term, time_ms, true), None),
            _ => return None,
        };
        Some(LeaseResponse {
            response: StoreAnswer::Renewed { revision, ttls_ms }.encode(),
            renewed,
        })
    }

    fn revoked_by(&self, command: &Bytes) -> Option<u64> {
        if command.first() != Some(&LEASE_FORMAT) {
            return None;
        }
        let Ok(Command::RevokeLease(id)) = Command::decode(command) else { return None };
        Some(id)
    }
}

impl Leases {
    fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the memory used by the key sets of all leases, in bytes. These sets stay in memory
    /// even if the records are on disk.
    pub(crate) const fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// Detaches all keys from all leases.
    pub(crate) fn forget_keys(&mut self) {
        for lease in self.all.values_mut() {
            lease.keys.clear();
        }
        self.key_bytes = 0;
    }

    /// Returns the lease with this ID, if it exists.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Lease> {
        self.all.get(&id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, &Lease)> {
        self.all.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the time at which the next fixed lease expires. If there are only other leases, it
    /// returns the end of time, so that the leader knows that its clock must keep running.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.ends.first().map(|(end, _)| *end).or((!self.is_empty()).then_some(u64::MAX))
    }

    /// Returns the IDs of the fixed leases that have expired by `now`, earliest first.
    pub(crate) fn ended(&self, now: u64) -> Vec<u64> {
        self.ends.range(..=(now, u64::MAX)).map(|(_, id)| *id).collect()
    }

    /// Returns those of `ids` that no log entry keeps alive beyond `now`.
    pub(crate) fn unrenewed(&self, mut ids: Vec<u64>, now: u64) -> Vec<u64> {
        ids.retain(|id| self.get(*id).is_some_and(|lease| lease.ends_at <= now));
        ids
    }

    /// Creates a fixed lease without keys. Fails if the ID is in use.
    pub(crate) fn grant(
        &mut self,
        id: u64,
        ttl_ms: u64,
        ends_at: u64,
    ) -> Result<(), StoreRejection> {
        if self.all.contains_key(&id) {
            return Err(StoreRejection::LeaseExists);
        }
        self.all.insert(id, Lease { ttl_ms, ends_at, keys: BTreeSet::new() });
        let is_new = self.ends.insert((ends_at, id));
        assert!(is_new, "the new lease {id} already has an expiry");
        Ok(())
    }

    /// Restarts a lease's TTL at `now`. Returns the TTL, or 0 if the lease does not exist.
    pub(crate) fn renew(&mut self, id: u64, now: u64) -> u64 {
        let Some(lease) = self.all.get_mut(&id) else { return 0 };
        let is_fixed = self.ends.remove(&(lease.ends_at, id));
        lease.ends_at = now.saturating_add(lease.ttl_ms);
        let Lease { ttl_ms, ends_at, .. } = *lease;
        if is_fixed {
            self.ends.insert((ends_at, id));
        } else {
            self.timers().extend(id, ends_at);
        }
        ttl_ms
    }

    /// Gives a fixed expiry time to the leases that the leader of another term has timed.
    pub(crate) fn take_over(&mut self, term: Term, now: u64) {
        if term == self.term {
            return;
        }
        for id in self.timed().1 {
            self.timers().remove(id);
            let lease = self.all.get_mut(&id).expect("a timer has a lease");
            lease.ends_at = now.saturating_add(lease.ttl_ms).saturating_add(GRACE_MS);
            self.ends.insert((lease.ends_at, id));
        }
        assert_eq!(self.ends.len(), self.all.len(), "a takeover must fix every expiry");
        self.term = term;
    }

    /// Lets the leader time a fixed lease. Returns `false` if there is no such lease.
    pub(crate) fn start_timer(&mut self, id: u64) -> bool {
        let Some(&Lease { ends_at, .. }) = self.get(id) else { return false };
        self.timers().extend(id, ends_at);
        self.ends.remove(&(ends_at, id))
    }

    /// Returns the term of the leader that times leases, and the IDs of those leases.
    pub(crate) fn timed(&self) -> (Term, Vec<u64>) {
        (self.term, self.timers().ends_by_id.keys().copied().collect())
    }

    /// Renews leases in the memory of the leader of `term`, and returns their TTLs like
    /// [`Self::renew`]. Returns `None` if the renewal must be logged.
    fn renew_in_memory(&self, ids: &[u64], term: Term, now: u64) -> Option<Vec<u64>> {
        let mut timers = self.timers();
        let renew = |id: u64| {
            let Some(lease) = self.get(id) else { return Some(0) };
            let end = *timers.ends_by_id.get(&id)?;
            if term != self.term || end <= now {
                return None;
            }
            timers.extend(id, now.saturating_add(lease.ttl_ms));
            Some(lease.ttl_ms)
        };
        ids.iter().copied().map(renew).collect()
    }

    /// Returns the remaining time of each lease, from 1 ms to its TTL, or 0 if it does not exist. The
    /// result is deterministic unless `reads_timer` is set.
    pub(crate) fn remaining(
        &self,
        ids: &[u64],
        term: Term,
        now: u64,
        reads_timer: bool,
    ) -> Vec<u64> {
        let timers = self.timers();
        let remaining = |id: &u64| {
            let Some(lease) = self.get(*id) else { return 0 };
            let end = match timers.ends_by_id.get(id) {
                Some(_) if term != self.term => u64::MAX,
                Some(end) if reads_timer => {
                    timers.complete_since.unwrap_or(now).saturating_add(lease.ttl_ms).max(*end)
                }
                _ => lease.ends_at,
            };
            end.saturating_sub(now).min(lease.ttl_ms).max(1)
        };
        ids.iter().map(remaining).collect()
    }

    /// Returns the leases whose expiry the leader of `term` must propose. The list is empty if the
    /// command is needed only for the takeover. No earlier expiry may still be unapplied.
    pub(crate) fn due(&self, term: Term, now: u64) -> Option<Vec<u64>> {
        let mut timers = self.timers();
        let since = *timers.complete_since.get_or_insert(now);
        if term != self.term {
            return (!timers.ends.is_empty()).then(Vec::new);
        }
        let ended = timers.ends.range(..=(now, u64::MAX)).take(RENEWED_MAX);
        let mut ids: Vec<u64> = ended.map(|(_, id)| *id).collect();
        ids.retain(|id| {
            let earliest = since.saturating_add(self.all[id].ttl_ms);
            timers.extend(*id, earliest);
            earliest <= now
        });
        (!ids.is_empty()).then_some(ids)
    }

    fn timers(&self) -> MutexGuard<'_, Timers> {
        self.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Lease> {
        let lease = self.all.remove(&id)?;
        let was_scheduled = self.ends.remove(&(lease.ends_at, id)) || self.timers().remove(id);
        assert!(was_scheduled, "lease {id} has no scheduled expiry");
        self.key_bytes -= lease.keys.iter().map(|key| key.len() as u64 + KEY_OVERHEAD).sum::<u64>();
        assert!(!self.is_empty() || self.key_bytes == 0, "keys are counted without a lease");
        Some(lease)
    }

    /// Moves `key` from the lease `from` to the lease `to`. An ID of 0 means no lease.
    pub(crate) fn move_key(&mut self, key: &[u8], from: u64, to: u64) {
        let bytes = key.len() as u64 + KEY_OVERHEAD;
        if let Some(lease) = self.all.get_mut(&from)
            && lease.keys.remove(key)
        {
            self.key_bytes -= bytes;
        }
        if let Some(lease) = self.all.get_mut(&to)
            && lease.keys.insert(Bytes::copy_from_slice(key))
        {
            self.key_bytes += bytes;
        }
    }
}
