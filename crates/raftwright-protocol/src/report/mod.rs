//! Reports of a server about itself and its cluster.
//!
//! Each type derives its JSON once. The wire, `raft -o json`, the HTTP routes and the console all use
//! that form, so the names of the fields are public.

pub mod backup;
pub mod diagnosis;
mod json;
pub mod problem;
pub mod stats;
pub mod status;
pub mod verification;

use raftwright_core::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::diagnosis::{ChangeView, PastRefusal, PeerView};
use self::status::NodeStatus;

/// Maximum length of [`TailEntry::text`], in bytes.
pub const TAIL_TEXT_BYTES: usize = 64;

/// Parts of a [`ServerReport`] that a client asks for, beside the status. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sections {
    /// The events after the one with this number.
    pub events_after: Option<u64>,
    /// At most this many of the last log entries.
    pub tail: u32,
    /// This server's data for a diagnosis of the cluster.
    pub diagnosis: bool,
    /// The report of the server's monitor about this many of the last seconds; 0 for none.
    pub top_seconds: u32,
    /// In the place of that report, the result of the checks that the program makes on request. They may take seconds.
    pub inspection: bool,
}

impl Sections {
    /// Only the status.
    pub const STATUS: Self =
        Self { events_after: None, tail: 0, diagnosis: false, top_seconds: 0, inspection: false };
    /// The status and the diagnosis.
    pub const DIAGNOSIS: Self = Self { diagnosis: true, ..Self::STATUS };
}

/// Report of one server. Sections that were not asked for are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerReport {
    /// Status of the server.
    pub status: NodeStatus,
    /// As in the request.
    pub events_after: Option<u64>,
    /// Events, oldest first. A gap in the numbers means that older events were dropped.
    pub events: Vec<RecentEvent>,
    /// Last entries of the log, as far as they are in memory, oldest first.
    pub tail: Vec<TailEntry>,
    /// Diagnosis: recent refusals, the latest last. Similar ones are counted, not repeated.
    #[serde(deserialize_with = "json::known_items")]
    pub refused: Vec<PastRefusal>,
    /// Diagnosis: state of the other members at a leader; empty at other servers.
    pub peers: Vec<PeerView>,
    /// Diagnosis: members to which the server has an outbound connection.
    pub reaches: Vec<NodeId>,
    /// Diagnosis: membership change in progress.
    pub change: Option<ChangeView>,
    /// Diagnosis: milliseconds since the start of the oldest unfinished write to the server's disk.
    pub write_out_ms: Option<u64>,
    /// As in the request.
    #[serde(skip)]
    pub top_seconds: u32,
    /// Report of the monitor, in a form that the program chooses; `None` if it has no monitor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top: Option<Value>,
    /// The request asks for an inspection.
    #[serde(skip)]
    pub wants_inspection: bool,
    /// Result of the inspection, in a form that the program chooses; `None` if it makes none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inspection: Option<Value>,
}

impl ServerReport {
    /// Creates the report of a server that has only its status so far.
    #[must_use]
    pub fn of(status: NodeStatus, sections: Sections) -> Self {
        let Sections { events_after, top_seconds, inspection, .. } = sections;
        Self { status, events_after, top_seconds, wants_inspection: inspection, ..Self::default() }
    }
}

/// Something that happened at a server, such as a change of role or a vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecentEvent {
    /// Number of the event, counted from the start of the node.
    pub number: u64,
    /// Milliseconds since the node started.
    pub at_ms: u64,
    /// Label of the event, such as `role`, `vote`, `membership`, `snapshot`, `link` or `notice`.
    pub kind: String,
    /// Description for people.
    pub text: String,
    /// Id of the candidate that this node voted for; `None` if the event is no vote.
    pub voted_for: Option<u64>,
    /// Term of the vote; `None` if the event is no vote.
    pub vote_term: Option<u64>,
}

/// One of the last entries in a server's log, shortened for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TailEntry {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// Kind of the entry.
    pub kind: TailKind,
    /// First bytes of a command, or of the description of another entry.
    pub text: Vec<u8>,
    /// Size of the payload in bytes.
    pub size: u64,
}

/// Kind of a [`TailEntry`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TailKind {
    /// First entry of a leader.
    #[default]
    Noop,
    /// A configuration.
    Membership,
    /// A command for the state machine.
    Command,
    /// Start or end of a session, or a withdrawn request.
    Session,
    /// A change of users and roles, or an audit record.
    Admin,
    /// Only advances the cluster time.
    Time,
    /// A new format version.
    Format,
    /// Result of a comparison of the members' states.
    Verification,
    /// Data that members have published.
    MemberData,
    /// Gives the backup another id.
    BackupNonce,
    /// A kind that only a newer version knows.
    #[serde(other)]
    Other,
}
