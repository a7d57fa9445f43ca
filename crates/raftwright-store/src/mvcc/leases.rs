//! Leases: the keys of a lease are deleted when it ends. Its owner renews it to keep them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::command::refusal::Refusal;

/// All leases. Times are cluster times in milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<u64, Lease>,
    /// End and id of each lease.
    ends: BTreeSet<(u64, u64)>,
    /// Memory of the keys of all leases.
    key_bytes: u64,
}

/// Memory that a lease needs for a key besides its bytes.
const KEY_OVERHEAD: u64 = 64;

/// A lease and its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time between a renewal and the end, in milliseconds. In a standby, it is 0 until it is known.
    pub ttl_ms: u64,
    /// Cluster time at which the lease ends, in milliseconds.
    pub ends_at: u64,
    /// Keys that are deleted then.
    pub keys: BTreeSet<Bytes>,
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the memory of the keys of all leases. They stay there when the map is on disk.
    pub(crate) const fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// Leaves all leases without keys.
    pub(crate) fn forget_keys(&mut self) {
        self.all.values_mut().for_each(|lease| lease.keys.clear());
        self.key_bytes = 0;
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Lease> {
        self.all.get(&id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, &Lease)> {
        self.all.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the time at which the next lease ends.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.ends.first().map(|(end, _)| *end)
    }

    /// Returns a lease that has ended by now, the earliest first.
    pub(crate) fn ended(&self, now: u64) -> Option<u64> {
        self.ends.first().filter(|(end, _)| *end <= now).map(|(_, id)| *id)
    }

    pub(crate) fn grant(&mut self, id: u64, ttl_ms: u64, ends_at: u64) -> Result<(), Refusal> {
        if self.all.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        self.all.insert(id, Lease { ttl_ms, ends_at, keys: BTreeSet::new() });
        self.ends.insert((ends_at, id));
        Ok(())
    }

    /// Gives a lease its full time again, which it returns; 0 if there is no such lease.
    pub(crate) fn renew(&mut self, id: u64, now: u64) -> u64 {
        let Some(lease) = self.all.get_mut(&id) else { return 0 };
        let was_scheduled = self.ends.remove(&(lease.ends_at, id));
        assert!(was_scheduled, "lease {id} has no scheduled end");
        lease.ends_at = now.saturating_add(lease.ttl_ms);
        self.ends.insert((lease.ends_at, id));
        lease.ttl_ms
    }

    /// Sets the time of a lease, which is created if necessary. It does not begin before its next renewal.
    pub(crate) fn set_ttl(&mut self, id: u64, ttl_ms: u64) {
        match self.all.get_mut(&id) {
            Some(lease) => lease.ttl_ms = ttl_ms,
            None => _ = self.grant(id, ttl_ms, 0),
        }
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Lease> {
        let lease = self.all.remove(&id)?;
        let was_scheduled = self.ends.remove(&(lease.ends_at, id));
        assert!(was_scheduled, "lease {id} has no scheduled end");
        self.key_bytes -= lease.keys.iter().map(|key| key.len() as u64 + KEY_OVERHEAD).sum::<u64>();
        Some(lease)
    }

    /// Records that a key changed its lease; 0 stands for none.
    pub(crate) fn move_key(&mut self, key: &[u8], from: u64, to: u64) {
        if from == to {
            return;
        }
        let bytes = key.len() as u64 + KEY_OVERHEAD;
        if self.all.get_mut(&from).is_some_and(|lease| lease.keys.remove(key)) {
            self.key_bytes -= bytes;
        }
        if self.all.get_mut(&to).is_some_and(|lease| lease.keys.insert(Bytes::copy_from_slice(key)))
        {
            self.key_bytes += bytes;
        }
    }
}
