//! Leases, as in etcd. A lease expires unless its owner renews it within its time to live (TTL).
//! When it expires, the keys that are attached to it are deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::command::refusal::Refusal;

/// All leases of the store.
///
/// Times are in milliseconds of cluster time, a clock that is carried in the log entries and is
/// therefore the same on all members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<u64, Lease>,
    /// The expiry time and ID of each lease, earliest first.
    ends: BTreeSet<(u64, u64)>,
    /// Memory used by the key sets of all leases, in bytes.
    key_bytes: u64,
}

/// Memory overhead of each key in a lease's key set, in bytes.
const KEY_OVERHEAD: u64 = 64;

/// A lease and its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time to live in milliseconds: the time from a renewal to the expiry.
    pub ttl_ms: u64,
    /// Cluster time at which the lease expires, in milliseconds.
    pub ends_at: u64,
    /// The attached keys, which are deleted when the lease expires or is revoked.
    pub keys: BTreeSet<Bytes>,
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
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

    pub(crate) fn get(&self, id: u64) -> Option<&Lease> {
        self.all.get(&id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, &Lease)> {
        self.all.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the time at which the next lease expires.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.ends.first().map(|(end, _)| *end)
    }

    /// Returns the ID of the lease that expires first, if it has expired by `now`.
    pub(crate) fn ended(&self, now: u64) -> Option<u64> {
        self.ends.first().filter(|(end, _)| *end <= now).map(|(_, id)| *id)
    }

    /// Creates a lease without keys. Fails if the ID is in use.
    pub(crate) fn grant(&mut self, id: u64, ttl_ms: u64, ends_at: u64) -> Result<(), Refusal> {
        if self.all.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        self.all.insert(id, Lease { ttl_ms, ends_at, keys: BTreeSet::new() });
        self.ends.insert((ends_at, id));
        Ok(())
    }

    /// Restarts a lease's TTL at `now`. Returns the TTL, or 0 if the lease does not exist.
    pub(crate) fn renew(&mut self, id: u64, now: u64) -> u64 {
        let Some(lease) = self.all.get_mut(&id) else { return 0 };
        let was_scheduled = self.ends.remove(&(lease.ends_at, id));
        assert!(was_scheduled, "lease {id} has no scheduled expiry");
        lease.ends_at = now.saturating_add(lease.ttl_ms);
        self.ends.insert((lease.ends_at, id));
        lease.ttl_ms
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Lease> {
        let lease = self.all.remove(&id)?;
        let was_scheduled = self.ends.remove(&(lease.ends_at, id));
        assert!(was_scheduled, "lease {id} has no scheduled expiry");
        self.key_bytes -= lease.keys.iter().map(|key| key.len() as u64 + KEY_OVERHEAD).sum::<u64>();
        Some(lease)
    }

    /// Moves `key` from the lease `from` to the lease `to`. An ID of 0 means no lease.
    pub(crate) fn move_key(&mut self, key: &[u8], from: u64, to: u64) {
        if from == to {
            return;
        }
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
