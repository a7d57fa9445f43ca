//! The rules of the paper and the thesis, as methods of [`Raft`](crate::Raft).

pub(crate) mod change;
mod damage;
pub(crate) mod election;
pub(crate) mod following;
pub(crate) mod invariants;
pub(crate) mod leading;
pub(crate) mod reads;
pub(crate) mod replication;
pub(crate) mod slowness;
pub(crate) mod snapshots;
pub(crate) mod transfer;
