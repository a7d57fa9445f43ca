//! Worker threads for blocking operations, so that the event loop never waits for a disk or a
//! terminal.

#[cfg(feature = "backup")]
pub(crate) mod backup;
pub(crate) mod helper;
pub(crate) mod host;
pub(crate) mod output;
pub(crate) mod readers;
pub(crate) mod snapshots;
pub(crate) mod wal;
pub(crate) mod worker;
