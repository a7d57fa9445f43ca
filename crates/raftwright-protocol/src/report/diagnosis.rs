//! Diagnosis of a cluster that makes no progress, as one server sees it: its
//! connections, the work that it waits for, and its recent refusals. This is plain data. The client
//! that asks several servers draws the conclusions.
//!
//! Times are ages in milliseconds, because the servers' clocks need not agree.

use raftwright_core::{Index, LogId, NodeId, SameKind, Term};
use serde::{Deserialize, Serialize};

use crate::request::Refusal;

pub use raftwright_core::{AppendResult, ReadRefused, RefusedRequest, RequestVote, VoteRefusal};

/// A request that a server refused recently, with the number of similar ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PastRefusal {
    /// The latest of them.
    pub what: RefusedItem,
    /// Number of similar refusals.
    pub count: u64,
    /// Milliseconds since the first one.
    pub first_ms: u64,
    /// Milliseconds since the last one.
    pub last_ms: u64,
    /// State of the server at the last one.
    pub knew: StateAtRefusal,
}

impl PastRefusal {
    /// Returns a refusal that happened once, just now.
    #[must_use]
    pub const fn of(what: RefusedItem, knew: StateAtRefusal) -> Self {
        Self { what, count: 1, first_ms: 0, last_ms: 0, knew }
    }
}

/// Term, log and known leader of a server at the time when it refused a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateAtRefusal {
    /// Term of the server.
    pub term: Term,
    /// Last entry of its log.
    pub last_log_id: LogId,
    /// Leader that it knew.
    pub leader: Option<NodeId>,
}

/// The request, connection or batch of entries that a server refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RefusedItem {
    /// Request of a peer.
    Peer {
        /// Id of the peer.
        from: NodeId,
        /// The request, and the cause of the refusal.
        request: RefusedRequest,
    },
    /// Entries from a leader, refused for lack of room.
    Entries {
        /// Id of the leader.
        from: NodeId,
        /// Size of the entries in bytes.
        bytes: u64,
        /// Bytes that were free in the log.
        free: u64,
    },
    /// Connection of a server that claims to be a member.
    Hello {
        /// Id of that member.
        from: NodeId,
        /// Cause of the refusal, as text for people.
        why: String,
    },
    /// Request of a client.
    Client {
        /// Kind of the request.
        asked: Asked,
        /// Refusal that the client received.
        refusal: Refusal,
    },
}

/// Kind of a client's refused request: write, read, membership change or other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Asked {
    /// A write, its outcome, or the start or end of a session.
    Write,
    /// A query to the state machine.
    Read,
    /// A membership change, a leadership transfer or a format upgrade.
    Change,
    /// Any other request, or one of any kind that was refused only after a wait.
    Request,
}

/// State of replication to a peer, in the leader's report for `raft why`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerView {
    /// Id of the peer.
    pub id: NodeId,
    /// Last entry that the peer has confirmed, on this connection, as durable and equal.
    pub match_index: Index,
    /// Index of the next entry to send.
    pub next_index: Index,
    /// `true` while the peer receives a snapshot.
    pub installing: bool,
    /// `true` if the leader has a connection to the peer.
    pub connected: bool,
    /// Milliseconds since the peer's last response; `None` if there was none in this term.
    pub answered_ms: Option<u64>,
}

/// A membership change in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangeView {
    /// Description for people, such as `adding n4`.
    pub what: String,
    /// Id of the affected member; of the new one in a replacement.
    pub about: NodeId,
    /// Index of the configuration in force.
    pub index: Index,
    /// `true` if the configuration is joint.
    pub joint: bool,
    /// At the leader, while that member catches up: milliseconds since its last progress.
    pub stuck_ms: Option<u64>,
}

impl SameKind for RefusedItem {
    fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Peer { from, request }, Self::Peer { from: other, request: other_request }) => {
                from == other && request.is_same_kind(other_request)
            }
            (Self::Entries { from, .. }, Self::Entries { from: other, .. })
            | (Self::Hello { from, .. }, Self::Hello { from: other, .. }) => from == other,
            (
                Self::Client { asked, refusal },
                Self::Client { asked: other, refusal: other_refusal },
            ) => asked == other && refusal.reason.is_same_kind(&other_refusal.reason),
            _ => false,
        }
    }
}
