//! The path of a write at the leader, from its admission to its log entry.

pub(super) mod clients;
pub(super) mod cluster_time;
pub(super) mod disk_space;
pub(super) mod forwards;
pub(super) mod idempotency;
pub(super) mod own_entries;
pub(super) mod permissions;
pub(super) mod persist;
pub(super) mod postponed;
pub(super) mod proposals;
pub(super) mod renewals;
