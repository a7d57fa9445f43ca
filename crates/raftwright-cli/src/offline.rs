//! Work with data directories and snapshot files, without a server: code that `raft log`, `raft backup`
//! and `raft backup recover` share.

pub(crate) mod backup;
pub(crate) mod etcd_file;
pub(crate) mod open;
pub(crate) mod revisions;
pub(crate) mod snapshots;
pub(crate) mod storage;
