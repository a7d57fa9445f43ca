//! The trace of a simulation run: the list of its events, which is printed when a run is replayed
//! and from which sequence diagrams are drawn.

pub mod diagram;
pub mod hash;

use std::fmt;

use raftwright_core::{NodeId, Output, Time, WriteId};
use raftwright_log::Write;
use raftwright_replica::replica::{OutgoingMessage, Ready};

use crate::network::Participant;
use crate::story::Sentence;

/// An event of a simulated run with its time.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{:>7} {what}", at.0)]
pub struct TraceLine {
    /// Simulation time of the event, unaffected by the drift of any machine's clock.
    pub at: Time,
    /// The event.
    pub what: TraceEvent,
}

/// An event of a simulated run, such as a crash or an election.
#[derive(Clone, Debug)]
pub enum TraceEvent {
    /// Free-form text. Diagrams omit it.
    Note(String),
    /// A sentence that explains an event, with the Raft rule that caused it.
    Story(Sentence),
    /// A server started as a member.
    Started {
        /// Index of the host.
        host: usize,
        /// ID of the member.
        id: NodeId,
    },
    /// A server or client did something, such as `votes n2, term 3`.
    Acted(Participant, String),
    /// A frame arrived.
    Frame {
        /// Sender.
        from: Participant,
        /// Receiver.
        to: Participant,
        /// Description of the frame.
        text: String,
        /// Short description for a diagram.
        brief: String,
        /// `true` for heartbeats, handshakes and other routine frames, which diagrams omit.
        idle: bool,
    },
    /// A fault was injected.
    Fault {
        /// Number of the fault.
        number: u32,
        /// Kind of the fault, and its details.
        text: String,
    },
    /// All faults ended.
    FaultsEnded,
    /// A checker found a violation.
    Violation(String),
}

/// Prints a server as its address, such as `:7001`, and a client as `c` with its index.
impl fmt::Display for Participant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(host) => f.pad(&crate::host::address(*host)),
            Self::Client(client) => f.pad(&format!("c{client}")),
            Self::UnknownPeer(number) => f.pad(&format!("unknown peer {number}")),
        }
    }
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frame { from, to, text, .. } => write!(f, "{from} -> {to}: {text}"),
            Self::Fault { number, text } => write!(f, "fault {number}: {text}"),
            other => match other.participant() {
                Some(participant) => write!(f, "{participant} {}", other.describe()),
                None => f.write_str(&other.describe()),
            },
        }
    }
}

impl TraceEvent {
    /// Returns the server or client that the event is about, if it is about exactly one.
    #[must_use]
    pub const fn participant(&self) -> Option<Participant> {
        match self {
            Self::Started { host, .. } => Some(Participant::Host(*host)),
            Self::Acted(participant, _) => Some(*participant),
            _ => None,
        }
    }

    /// Describes a trace event in a few words, without its server or client.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Note(text) | Self::Frame { text, .. } | Self::Fault { text, .. } => text.clone(),
            Self::Story(sentence) => sentence.text.clone(),
            Self::Started { id, .. } => format!("starts as {id}"),
            Self::Acted(_, text) => text.clone(),
            Self::FaultsEnded => "all faults end".into(),
            Self::Violation(text) => format!("VIOLATION {text}"),
        }
    }
}

/// Returns one trace line for each message, log write and reply that a replica produced in one
/// step.
#[must_use]
pub fn describe_ready(ready: &Ready) -> Vec<String> {
    let send = |sent: &OutgoingMessage| {
        Output::Send { to: sent.to, message: sent.message.clone() }.to_string()
    };
    let write = |(write_id, write): &(WriteId, Write)| {
        format!(
            "write {write_id}: {:?}, truncate from {:?}, {} entries from {}",
            write.hard_state, write.truncate_from, write.count, write.first
        )
    };
    let replies = ready.replies.iter().map(|(origin, reply)| {
        format!(
            "reply to request {} of connection {}: {:?}",
            origin.request, origin.connection, reply.answer
        )
    });
    ready.messages.iter().map(send).chain(ready.write.iter().map(write)).chain(replies).collect()
}
