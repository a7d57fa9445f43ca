//! The rules of the Raft paper and thesis, implemented as methods of [`Raft`](crate::Raft). The
//! crate documentation maps each module to its source.

pub(crate) mod change;
mod corruption;
pub(crate) mod election;
pub(crate) mod following;
pub(crate) mod invariants;
pub(crate) mod leading;
pub(crate) mod reads;
pub(crate) mod replication;
pub(crate) mod slowness;
pub(crate) mod snapshots;
pub(crate) mod transfer;
mod up;
