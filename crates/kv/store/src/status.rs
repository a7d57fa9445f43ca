//! Extracts the state of the store from a member's status report.
//!
//! A status report contains one [`Usage`] row for each size limit of the state machine. The row
//! names are part of a released format and must not change. They are defined only in this file.

use raftwright_replica::Usage;

pub(crate) const MESSAGE_LOG: &str = "text log";
pub(crate) const MAP: &str = "map";
pub(crate) const HISTORY: &str = "history";
pub(crate) const MEMORY: &str = "memory";

/// The state of a member's store, according to the member's status report. Unlike a query, a status
/// request needs no permissions on keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    /// Total size of the keys, values, leases and history, and the quota for that total.
    pub map: Usage,
    /// Size of the message log in bytes.
    pub message_log_bytes: u64,
}

impl StoreStatus {
    /// Decodes the usage rows of a status report. Returns `None` if the member runs a different
    /// state machine, or if the state machine was too busy to report.
    #[must_use]
    pub fn decode(rows: &[Usage]) -> Option<Self> {
        let row = |name| rows.iter().find(|row| row.what == name);
        Some(Self { map: row(MAP)?.clone(), message_log_bytes: row(MESSAGE_LOG)?.bytes })
    }
}
