//! The reports in which a server describes itself and its cluster: status, metrics, problems and
//! diagnostics.
//!
//! Each type has a single JSON form, derived with serde. The wire protocol, `raft -o json`, the
//! HTTP routes and the web console all use this form, so the field names are a public interface.

pub mod backup;
pub mod diagnosis;
pub mod files;
pub mod health;
pub mod host;
pub mod incident;
mod json;
pub mod kinds;
pub mod problem;
pub mod signals;
pub mod stats;
pub mod status;
pub mod verification;

use raftwright_core::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::diagnosis::{ChangeView, PastRejection, PeerView};
use self::incident::Incident;
use self::status::NodeStatus;

/// Maximum length of [`TailEntry::text`], in bytes.
pub const TAIL_TEXT_BYTES: usize = 64;

/// Selects the optional sections of a [`ServerReport`]. The status is always included, and by
/// default nothing else is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sections {
    /// Include the events whose number is greater than this.
    pub events_after: Option<u64>,
    /// Include up to this many of the most recent log entries.
    pub tail: u32,
    /// Include this server's data for diagnosing the cluster.
    pub diagnosis: bool,
    /// Include the activity report that `raft top` shows, covering this many seconds. Zero omits
    /// the report.
    pub top_seconds: u32,
}

impl Sections {
    /// Only the status.
    pub const STATUS: Self = Self { events_after: None, tail: 0, diagnosis: false, top_seconds: 0 };
    /// The status and the diagnosis.
    pub const DIAGNOSIS: Self = Self { diagnosis: true, ..Self::STATUS };
}

/// The report of one server. Sections that were not requested are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerReport {
    /// Status of the server.
    pub status: NodeStatus,
    /// Copied from [`Sections::events_after`].
    pub events_after: Option<u64>,
    /// Recent events, oldest first. A gap in their numbers means that older events were dropped.
    pub events: Vec<RecentEvent>,
    /// The most recent log entries that are still in memory, oldest first.
    pub tail: Vec<TailEntry>,
    /// Diagnosis: recent rejections, oldest first. Similar rejections are grouped.
    #[serde(deserialize_with = "json::known_items")]
    #[serde(rename = "refused")]
    pub rejected: Vec<PastRejection>,
    /// With the diagnosis or the events: the current and the most recent incidents, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<Incident>,
    /// Diagnosis: the replication progress of the other members. Empty unless this server is the
    /// leader.
    pub peers: Vec<PeerView>,
    /// Diagnosis: the members to which this server has an outbound connection.
    pub reaches: Vec<NodeId>,
    /// Diagnosis: the membership change in progress.
    pub change: Option<ChangeView>,
    /// Diagnosis: the age of the server's oldest unfinished disk write, in milliseconds.
    pub write_out_ms: Option<u64>,
    /// Copied from [`Sections::diagnosis`].
    #[serde(skip)]
    pub has_diagnosis: bool,
    /// Copied from [`Sections::top_seconds`].
    #[serde(skip)]
    pub top_seconds: u32,
    /// The activity report, in a format that the application defines. `None` if the application has
    /// no activity monitor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top: Option<Value>,
}

impl ServerReport {
    /// Creates a report that contains only the status. The caller fills in the other requested
    /// sections.
    #[must_use]
    pub fn of(status: NodeStatus, sections: Sections) -> Self {
        let Sections { events_after, top_seconds, diagnosis: has_diagnosis, .. } = sections;
        Self { status, events_after, has_diagnosis, top_seconds, ..Self::default() }
    }
}

/// An event on a server, such as a role change or a vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecentEvent {
    /// Sequence number of the event, counted since the node started.
    pub number: u64,
    /// Time of the event, in milliseconds since the node started.
    pub at_ms: u64,
    /// The category of the event, such as `role`, `vote`, `membership`, `snapshot`, `link` or
    /// `notice`.
    pub kind: String,
    /// Human-readable description.
    pub text: String,
    /// For a vote, the ID of the candidate that this node voted for.
    pub voted_for: Option<u64>,
    /// For a vote, its term.
    pub vote_term: Option<u64>,
}

/// One of the most recent entries in a server's log, shortened for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TailEntry {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// Kind of the entry.
    pub kind: TailKind,
    /// The first bytes of the command. For other kinds of entries, the first bytes of a
    /// description.
    pub text: Vec<u8>,
    /// Size of the payload in bytes.
    pub size: u64,
}

/// Kind of a [`TailEntry`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TailKind {
    /// The first entry that a new leader appends.
    #[default]
    Noop,
    /// A configuration.
    Membership,
    /// A command for the state machine.
    Command,
    /// The start or end of a session, or the withdrawal of a request.
    Session,
    /// A change to users and roles, or an audit record.
    Admin,
    /// An entry that only advances the cluster time.
    Time,
    /// A new format version.
    Format,
    /// The result of comparing the members' state hashes.
    Verification,
    /// Metadata that members have published.
    MemberData,
    /// A change of the continuous backup's replicated state.
    Backup,
    /// A kind that was introduced by a newer version.
    #[serde(other)]
    Other,
}
