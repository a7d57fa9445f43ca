//! The state of a store, as a member reports it.
//!
//! The status of a node has one row of [`Usage`] for each limit of its state machine. The names of the rows are a released
//! format, which only this file knows.

use raftwright_server::Usage;

pub(crate) const TEXT_LOG: &str = "text log";
pub(crate) const MAP: &str = "map";
pub(crate) const HISTORY: &str = "history";
pub(crate) const MEMORY: &str = "memory";
/// Only a standby has this row.
pub(crate) const STAGED: &str = "staged";
/// Only a fenced store has this row.
pub(crate) const FENCES: &str = "fences";

/// What a member's status says about its store. Unlike a query, a status needs no rights to keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    /// Keys, values, leases and history, and their quota.
    pub map: Usage,
    /// Size of the messages in the text log.
    pub text_log_bytes: u64,
    /// The store follows a source, and is not promoted yet.
    pub is_standby: bool,
    /// The store refuses writes, because a standby is taking over from it.
    pub is_fenced: bool,
}

impl StoreStatus {
    /// Decodes the rows of a status. Returns `None` for another state machine, or one that was too busy to report.
    #[must_use]
    pub fn decode(rows: &[Usage]) -> Option<Self> {
        let row = |name| rows.iter().find(|row| row.what == name);
        Some(Self {
            map: row(MAP)?.clone(),
            text_log_bytes: row(TEXT_LOG)?.bytes,
            is_standby: row(STAGED).is_some(),
            is_fenced: row(FENCES).is_some(),
        })
    }
}
