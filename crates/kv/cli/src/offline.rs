//! Code for reading data directories, snapshot files and backups without a running server. The
//! `raft log` and `raft backup` commands share it.

pub(crate) mod backup;
pub(crate) mod etcd_file;
pub(crate) mod open;
pub(crate) mod revisions;
pub(crate) mod snapshots;
pub(crate) mod storage;
