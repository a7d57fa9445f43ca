//! Settings of the core, and the state that it starts from.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::membership::Membership;
use crate::interface::types::{HardState, Index, LogId, NodeId, Term};

/// Settings of the Raft core of one member. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Id of this member.
    pub id: NodeId,
    /// Election timeout T; timeouts are drawn from T to 2 T.
    pub election_timeout: u64,
    /// Longest time between two messages from a leader; a tenth of T by default.
    pub heartbeat_interval: u64,
    /// Maximum entry bytes in one `AppendEntries`, unless a single entry is larger.
    pub append_bytes_max: u64,
    /// Maximum entry bytes sent to a peer and not yet acknowledged.
    pub inflight_bytes_max: u64,
    /// Maximum number of `AppendEntries` with entries sent to a peer and not yet acknowledged.
    pub inflight_appends_max: usize,
    /// Maximum entry bytes kept in memory once durable and applied.
    pub tail_bytes_max: u64,
    /// Time without progress after which a learner's promotion to voter is given up.
    pub join_timeout: u64,
}

/// State that was recovered from a member's log, with which its Raft core starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Term and vote.
    pub hard_state: HardState,
    /// Entry after which the log begins; `0@0` if nothing was compacted.
    pub log_start: LogId,
    /// Index of the snapshot that the state machine starts from, at or above `log_start`; zero if
    /// it starts empty.
    pub snapshot_index: Index,
    /// Index of the last entry, at or above `snapshot_index`.
    pub last_index: Index,
    /// First index of each term: `(first index, term)`, both rising. Terms that begin at or below
    /// `log_start` are ignored.
    pub term_starts: Vec<(Index, Term)>,
    /// Index known to be committed; a lower bound.
    pub commit_index: Index,
    /// Configurations by the indexes of their entries, rising. The first is the one in force at
    /// `snapshot_index`: the initial members', at 0, or the snapshot's. The others are in the log.
    pub memberships: Vec<(Index, Arc<Membership>)>,
    /// Set if damage has cost the log entries that may have been acknowledged: it may have reached this far.
    pub lost_through: Option<LogId>,
}

impl Config {
    /// Returns the default settings for a member. T is one second.
    #[must_use]
    pub const fn new(id: NodeId) -> Self {
        Self {
            id,
            election_timeout: 1000,
            heartbeat_interval: 100,
            append_bytes_max: 256 * 1024,
            inflight_bytes_max: 16 * 1024 * 1024,
            inflight_appends_max: 512,
            tail_bytes_max: 8 * 1024 * 1024,
            join_timeout: 30_000,
        }
    }
}
