//! Settings of the Raft core, and the recovered state from which a member starts.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::membership::Membership;
use crate::interface::types::{HardState, Index, LogId, NodeId, Term};

/// Settings of the Raft core of one member. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// ID of this member.
    pub id: NodeId,
    /// Election timeout, often abbreviated as T. A follower that does not hear from a leader starts
    /// an election after a random time between T and 2 T.
    pub election_timeout: u64,
    /// Maximum time between two messages from the leader to a follower.
    pub heartbeat_interval: u64,
    /// Maximum total size of the entries in one `AppendEntries`, in bytes. A larger entry is sent
    /// in a message of its own.
    pub append_bytes_max: u64,
    /// Maximum total size of the unacknowledged entries sent to one peer, in bytes.
    pub inflight_bytes_max: u64,
    /// Maximum number of unacknowledged `AppendEntries` messages sent to one peer, not counting
    /// heartbeats.
    pub inflight_appends_max: usize,
    /// Size limit of the entries kept in memory, in bytes. Entries that are not yet durable and
    /// applied stay in memory regardless of the limit. Those that no follower lacks get an eighth of it.
    pub tail_bytes_max: u64,
    /// How long a learner may make no progress before the leader abandons its promotion to voter.
    pub join_timeout: u64,
}

/// The persistent state that the caller recovered from disk at startup, as input to
/// [`crate::Raft::restore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Current term and vote.
    pub hard_state: HardState,
    /// Last compacted entry. The log begins after this entry. It is `0@0` if the log was never
    /// compacted.
    pub log_start: LogId,
    /// Index of the snapshot that the state machine starts from, or zero if it starts empty. It is
    /// at least `log_start.index`.
    pub snapshot_index: Index,
    /// Index of the last log entry. It is at least `snapshot_index`.
    pub last_index: Index,
    /// The first index of each term in the log, as `(first index, term)` in ascending order. For
    /// example, a log with the terms `1 1 3 3 3` has `[(1, 1), (3, 3)]`. The list may include terms
    /// that begin in the compacted part of the log.
    pub term_starts: Vec<(Index, Term)>,
    /// An index that is known to be committed. The real commit index may be higher.
    pub commit_index: Index,
    /// The configurations with their log indexes, in ascending order.
    ///
    /// The first element is the configuration in effect at `snapshot_index`: either the bootstrap
    /// configuration, at index 0, or the one from the snapshot. The remaining elements are entries
    /// of the log.
    pub memberships: Vec<(Index, Arc<Membership>)>,
    /// If disk corruption destroyed entries that this member may have acknowledged, the last entry
    /// that the log may have contained. See [`crate::Raft::last_lost_id`].
    pub last_lost_id: Option<LogId>,
}

impl Config {
    /// Returns the default settings, with an election timeout of 1 s and a heartbeat interval of
    /// 100 ms.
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
