//! The measurements in a member's status that exist for the [diagnosis](super::health): how long
//! the member has been waiting for its peers and for its state machine, and what it had to reject.
//!
//! Times are ages in milliseconds on the reporting member's clock, because the clocks may differ.

use std::fmt;

use raftwright_core::{Index, NodeId};
use serde::{Deserialize, Serialize};

/// How long a peer may be silent or behind, and a committed entry may remain unapplied, before that
/// is reported. The unit is the election timeout, which the operator has chosen to be well above the
/// normal delays of the network and the disks.
pub const DELAY_TIMEOUTS_MAX: u64 = 3;

/// What a member observes about its own progress and about its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Signals {
    /// The member's election timeout, in milliseconds.
    pub election_timeout_ms: u64,
    /// The other members in the member's configuration, except those that were only invited.
    pub contacts: Vec<Contact>,
    /// A lower bound for how long the oldest unapplied entry has been committed. Zero if there is no
    /// such entry.
    pub apply_wait_ms: u64,
    /// How long the member has had a leader and uncommitted entries without seeing a commit.
    pub commit_wait_ms: u64,
    /// How long the member has kept rejecting client requests while it had a leader. Zero if it has
    /// not rejected any recently.
    pub rejecting_ms: u64,
    /// Why writes were rejected for lack of space in the last few seconds, if any were.
    pub rejected_writes: Option<String>,
    /// Why the latest attempt to create a log segment or a snapshot failed, if it did.
    pub file_error: Option<String>,
    /// The address at which the server runs, if the configuration lists a different one that is not
    /// known to lead to this server.
    pub other_address: Option<String>,
    /// Describes a corrupt file of the state machine or the log, which a scrub or a read has found.
    pub corrupt_file: Option<String>,
    /// Whether the member cannot apply entries or serve reads until that file has been repaired. It
    /// still votes.
    pub awaits_repair: bool,
    /// Whether several attempts in a row have failed to repair that file.
    pub cannot_repair: bool,
}

/// What a member observes about one of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contact {
    /// ID of the peer.
    pub id: NodeId,
    /// Whether the member has an outbound connection to the peer.
    pub connected: bool,
    /// The peer's IP address and port on that connection.
    #[serde(default)]
    pub socket: Option<String>,
    /// Whether the peer has a connection to the member.
    #[serde(default)]
    pub is_inbound_connected: bool,
    /// How long there has been no connection, or no response to heartbeats or probes.
    pub silent_ms: u64,
    /// Why the latest attempt to connect has failed, while there is no connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<DialFailure>,
    /// A lower bound for how long the oldest entry that the peer lacks has been committed. Only the
    /// leader knows this.
    pub behind_ms: Option<u64>,
    /// Why the member rejected a connection from the peer in the last few seconds, if it did.
    pub rejected: Option<String>,
    /// Set if the member's last dial reached the peer, but one of them did not accept the other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dispute: Option<Dispute>,
    /// Set for some minutes after the member, as the leader, has found that the peer had lost entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<DroppedEntries>,
}

/// The reason why a member cannot connect to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DialFailure {
    /// The peer's host refuses connections.
    Refused,
    /// The peer is running, but one end does not accept the other's secret or certificate.
    Denied(String),
    /// Any other error.
    Other(String),
}

/// Log entries that a follower acknowledged as durable, and later lacked without knowing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedEntries {
    /// Index of the first entry that was missing.
    pub first: Index,
    /// Index of the last entry that was acknowledged.
    pub last: Index,
}

impl DroppedEntries {
    /// What an operator should do about the follower.
    pub const ADVICE: &str = "the leader sends the entries again, but the same fault on a majority \
        would lose writes. Make sure that the member's disk and its write cache honor fsync, or move \
        the member to another disk, and never revert its machine to a snapshot";
}

impl fmt::Display for DroppedEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { first, last } if first == last => write!(f, "lost entry {last}")?,
            Self { first, last } => write!(f, "lost entries {first} to {last}")?,
        }
        f.write_str(
            ", which it had acknowledged; its disk dropped synced writes, or its machine was reverted",
        )
    }
}

/// The reason why a member and a running peer do not work together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dispute {
    /// The peer's data directory is older than a startup that the member has seen.
    PeerRolledBack,
    /// The member's data directory is older than a startup that the peer has seen.
    RolledBack,
    /// The peer does not reach this process at the member's recorded address. The string says what
    /// the peer has found there.
    NotAtAddress(String),
}

impl Signals {
    /// Returns [`DELAY_TIMEOUTS_MAX`] in milliseconds.
    #[must_use]
    pub const fn delay_ms_max(&self) -> u64 {
        self.election_timeout_ms.saturating_mul(DELAY_TIMEOUTS_MAX)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
