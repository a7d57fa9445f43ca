//! The recording of a lesson: everything that the page needs to replay it.

use raftwright_protocol::ServerRole;

use raftwright_core::Term;
use raftwright_protocol::payload::Payload;

use super::{Action, Flight, Idea, Sentence, Sketch};
use crate::host::observed_store::message_text;

/// Number of characters of a command that are shown.
const TEXT_MAX: usize = 24;

/// A run of a lesson. Times are milliseconds since its start.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// When the replay begins. The time before that only sets up the cluster.
    pub begin: u64,
    /// When the run ends.
    pub end: u64,
    /// The actions. Applying them with the same seed reproduces the run.
    pub actions: Vec<(u64, Action)>,
    /// Events and explanations.
    pub sentences: Vec<(u64, Sentence)>,
    /// Each change of a server's state, with the index of its host.
    pub states: Vec<(u64, usize, ServerState)>,
    /// Messages between the servers.
    pub flights: Vec<Flight>,
    /// The client's requests.
    pub calls: Vec<Call>,
    /// When each idea is introduced. If this is empty, the reader already knows all ideas.
    pub ideas: Vec<(u64, Idea)>,
    /// When each sketch replaces the previous one.
    pub sketches: Vec<(u64, Sketch)>,
}

/// A request of the client, and its outcome.
#[derive(Clone, Debug)]
pub struct Call {
    /// The number of the server that receives the request.
    pub server: usize,
    /// The command, or `read x`.
    pub text: String,
    /// The result of a successful read, such as `x=1`.
    pub value: Option<String>,
    /// When the request was sent.
    pub sent: u64,
    /// When the client stopped waiting, and `true` if the request succeeded.
    pub end: Option<(u64, bool)>,
}

/// State of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerState {
    /// Its role; `None` while it is down.
    pub role: Option<ServerRole>,
    /// Current term.
    pub term: u64,
    /// Commit index.
    pub commit: u64,
    /// When the election timer expires; 0 if it is not running.
    pub timeout: u64,
    /// The log, starting at index 1. It includes the compacted entries, which define the state.
    pub log: Vec<LogEntry>,
    /// The last index that log compaction has discarded, or 0.
    pub compacted: u64,
    /// The replication progress of each follower; empty unless this server is a leader.
    pub followers: Vec<FollowerProgress>,
}

/// What a leader knows about the log of one follower (figure 2 of the paper).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerProgress {
    /// The number of the follower.
    pub server: u64,
    /// The index of the next entry to send.
    pub next_index: u64,
    /// The highest index that is known to be replicated on the follower.
    pub match_index: u64,
}

/// An entry of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEntry {
    /// Term of the entry.
    pub term: u64,
    /// `noop`, `command`, `session`, `audit` or `voters`.
    pub kind: &'static str,
    /// Short description.
    pub text: String,
}

impl LogEntry {
    pub(super) fn new(Term(term): Term, payload: Option<Payload>) -> Self {
        let (kind, text) = match payload {
            Some(Payload::Command { bytes, .. }) => {
                let text = match raftwright_store::Command::decode(&bytes) {
                    Ok(command) => command.to_string(),
                    Err(_) => String::from_utf8_lossy(&message_text(&bytes)).into_owned(),
                };
                (
                    "command",
                    text.chars().filter(|letter| !letter.is_control()).take(TEXT_MAX).collect(),
                )
            }
            Some(Payload::Membership(membership)) => {
                let has_learner = membership.members.keys().any(|id| !membership.is_voter(*id));
                let text = match (membership.is_joint(), has_learner) {
                    (true, _) => "joint",
                    (false, true) => "learner",
                    (false, false) => "new config",
                };
                ("voters", text.into())
            }
            Some(Payload::Register { .. }) => ("session", "session".into()),
            Some(Payload::Admin { .. }) => ("audit", "audit".into()),
            _ => ("noop", "no-op".into()),
        };
        Self { term, kind, text }
    }
}
