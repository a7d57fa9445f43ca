//! Operations on the data directory. They can block on the disk, so the runtime runs them on
//! background threads or before the server starts.

pub mod database;
pub mod file_repair;
pub mod group_commit;
pub mod newer_snapshot;
pub mod recovery;
pub mod repair;
pub mod salvage;
pub mod snapshots;
