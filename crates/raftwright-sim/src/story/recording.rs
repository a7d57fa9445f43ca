//! The recording of a lesson: everything that a page needs to replay it.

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
    /// Time from which the run is worth watching.
    pub begin: u64,
    /// Time of its end.
    pub end: u64,
    /// Actions, which give the same run again.
    pub actions: Vec<(u64, Action)>,
    /// Events and explanations.
    pub sentences: Vec<(u64, Sentence)>,
    /// Each change of a server's state, with the index of its host.
    pub states: Vec<(u64, usize, ServerState)>,
    /// Messages between the servers.
    pub flights: Vec<Flight>,
    /// Commands of the client.
    pub calls: Vec<Call>,
    /// The newest idea that the reader knows, from each time on. Without any, the reader knows all.
    pub ideas: Vec<(u64, Idea)>,
    /// The sketch that is shown from each time on.
    pub sketches: Vec<(u64, Sketch)>,
}

/// A command of the client, and its fate.
#[derive(Clone, Debug)]
pub struct Call {
    /// Number of the server that gets it.
    pub server: usize,
    /// The command.
    pub text: String,
    /// Time of sending.
    pub sent: u64,
    /// Time at which the client stops waiting, and `true` if the command was confirmed.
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
    /// Time at which the election timer runs out; 0 if it does not run.
    pub timeout: u64,
    /// The log, from index 1 on.
    pub log: Vec<LogEntry>,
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
                    (false, false) => "new list",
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
