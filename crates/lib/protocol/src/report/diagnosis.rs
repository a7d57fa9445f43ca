//! The data that a server reports to help diagnose a cluster that is making no progress: its
//! connections, the work that it is waiting for, and the requests that it recently rejected.
//!
//! These types contain no analysis. `raft why` shows them as evidence for the findings of
//! [`health`](super::health).
//!
//! Times are given as ages in milliseconds rather than as timestamps, because the servers' clocks
//! may differ.

use raftwright_core::{Index, LogId, NodeId, SameKind, Term};
use serde::{Deserialize, Serialize};

use crate::request::Rejection;

pub use raftwright_core::{
    AppendResult, ReadRejected, RejectedRequest, RequestVote, VoteRejection,
};

/// A group of similar requests that a server recently rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PastRejection {
    /// The most recent rejection in the group.
    pub what: RejectedItem,
    /// Number of rejections in the group.
    pub count: u64,
    /// Milliseconds since the first rejection.
    pub first_ms: u64,
    /// Milliseconds since the most recent rejection.
    pub last_ms: u64,
    /// The server's state at the time of the most recent rejection.
    pub knew: StateAtRejection,
}

impl PastRejection {
    /// Creates a record of a single rejection that has just happened.
    #[must_use]
    pub const fn of(what: RejectedItem, knew: StateAtRejection) -> Self {
        Self { what, count: 1, first_ms: 0, last_ms: 0, knew }
    }
}

/// A server's term, last log entry and leader at the time when it rejected a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateAtRejection {
    /// The server's term.
    pub term: Term,
    /// The last entry in the server's log.
    pub last_log_id: LogId,
    /// The leader, if the server knew one.
    pub leader: Option<NodeId>,
}

/// A request, connection or batch of entries that a server rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RejectedItem {
    /// A Raft request from a peer.
    Peer {
        /// ID of the peer.
        from: NodeId,
        /// The request, and the reason why it was rejected.
        request: RejectedRequest,
    },
    /// Entries from a leader, rejected because the log had too little free space.
    Entries {
        /// ID of the leader.
        from: NodeId,
        /// Size of the entries in bytes.
        bytes: u64,
        /// Free space in the log, in bytes.
        free: u64,
    },
    /// A connection from a server that claims to be a member.
    Hello {
        /// The node ID that the server claimed.
        from: NodeId,
        /// Human-readable reason for the rejection.
        why: String,
    },
    /// A request from a client.
    Client {
        /// The category of the request.
        asked: Asked,
        /// The rejection that the client received.
        #[serde(rename = "refusal")]
        rejection: Rejection,
    },
}

/// The category of a rejected client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Asked {
    /// A write, a query for a write's outcome, or a request to open or close a session.
    Write,
    /// A query to the state machine.
    Read,
    /// A membership change, a leadership transfer or a format upgrade.
    Change,
    /// Any other request. Also used for a request of any category that was rejected only after it
    /// had been waiting.
    Request,
}

/// The leader's replication progress for one peer, as reported to `raft why`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerView {
    /// ID of the peer.
    pub id: NodeId,
    /// The last index up to which the peer's log is durable and matches the leader's, as
    /// acknowledged on the current connection.
    pub match_index: Index,
    /// Index of the next entry to send.
    pub next_index: Index,
    /// Whether the peer is receiving a snapshot.
    pub installing: bool,
    /// Whether the leader has a connection to the peer.
    pub connected: bool,
    /// Milliseconds since the peer's last response, or `None` if it has not responded in this term.
    pub answered_ms: Option<u64>,
}

/// A membership change in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangeView {
    /// Human-readable description, such as `adding n4`.
    pub what: String,
    /// ID of the affected member. In a replacement, this is the new member.
    pub about: NodeId,
    /// Index of the current configuration.
    pub index: Index,
    /// Whether the configuration is joint.
    pub joint: bool,
    /// Milliseconds since the affected member last made progress. Set only on the leader, while
    /// that member is catching up.
    pub stuck_ms: Option<u64>,
}

impl SameKind for RejectedItem {
    fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Peer { from, request }, Self::Peer { from: other, request: other_request }) => {
                from == other && request.is_same_kind(other_request)
            }
            (Self::Entries { from, .. }, Self::Entries { from: other, .. })
            | (Self::Hello { from, .. }, Self::Hello { from: other, .. }) => from == other,
            (
                Self::Client { asked, rejection },
                Self::Client { asked: other, rejection: other_rejection },
            ) => asked == other && rejection.reason.is_same_kind(&other_rejection.reason),
            _ => false,
        }
    }
}
