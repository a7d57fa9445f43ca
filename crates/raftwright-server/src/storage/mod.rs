//! Work on the data directory, which the runtime does on other threads or before a start.

pub mod database;
pub mod group_commit;
pub mod recovery;
pub mod repair;
pub mod snapshots;
