//! Records the messages between members: their contents, and when each was sent and delivered.

use raftwright_core::{AppendResult, Message, Term, Time};
use raftwright_protocol::wire::{Frame, PeerContent};

/// Time in milliseconds after which an undelivered message counts as lost.
const FLIGHT_MAX: u64 = 600;

/// The kind of a message, which selects its symbol on the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A request for a vote or a pre-vote.
    VoteRequest,
    /// A granted vote or pre-vote.
    Vote,
    /// `AppendEntries` without entries.
    Heartbeat,
    /// `AppendEntries` with entries.
    Entries,
    /// A successful response to anything but a vote request.
    Ack,
    /// A response that rejects a request.
    Rejection,
    /// The offer of a snapshot, or a chunk of its data.
    Snapshot,
    /// A follower's request for a read index.
    Read,
}

/// A message that was delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flight {
    /// Host indexes of the sender and the receiver.
    pub hosts: (usize, usize),
    /// The kind of the message.
    pub kind: MessageKind,
    /// The sender's current term.
    pub term: Term,
    /// When the message was sent.
    pub sent: Time,
    /// When the message was delivered.
    pub arrived: Time,
    /// The name of the RPC, such as `AppendEntries`.
    pub name: &'static str,
    /// The name and value of each field. Fields that the paper defines have the paper's names.
    pub fields: Fields,
}

/// The name and value of each field of a message.
pub type Fields = Vec<(&'static str, String)>;

/// The messages that are in flight, and the ones that were delivered.
#[derive(Debug, Default)]
pub(super) struct Flights {
    pub(super) under_way: Vec<(Message, Flight)>,
    pub(super) arrived: Vec<Flight>,
}

impl MessageKind {
    /// Returns the kind of a Raft message, or `None` if lessons do not show it.
    pub(super) fn of(message: &Message) -> Option<Self> {
        Some(match message {
            Message::PreVote(_) | Message::RequestVote(_) => Self::VoteRequest,
            Message::PreVoteResponse(response) | Message::RequestVoteResponse(response) => {
                if response.rejection.is_none() {
                    Self::Vote
                } else {
                    Self::Rejection
                }
            }
            Message::AppendEntries(append) if append.entries.is_empty() => Self::Heartbeat,
            Message::AppendEntries(_) => Self::Entries,
            Message::AppendEntriesResponse(response) => match response.result {
                AppendResult::Match(_) => Self::Ack,
                AppendResult::Conflict { .. } | AppendResult::StaleTerm => Self::Rejection,
            },
            Message::ReadIndex(_) => Self::Read,
            Message::ReadIndexResponse(response) if response.result.is_ok() => Self::Ack,
            Message::ReadIndexResponse(_) => Self::Rejection,
            Message::TimeoutNow { .. } => return None,
        })
    }
}

impl Flights {
    /// Records that a Raft message was sent.
    pub(super) fn send(&mut self, message: &Message, flight: Flight) {
        self.under_way.retain(|(_, earlier)| flight.sent - earlier.sent < FLIGHT_MAX);
        self.under_way.push((message.clone(), flight));
    }

    /// Records the delivery of a frame, if it carries a Raft message. Connections preserve order,
    /// so the frame is the oldest message in flight with the same contents.
    pub(super) fn arrive(&mut self, now: Time, hosts: (usize, usize), frame: &Frame) {
        let Frame::Message(received) = frame else { return };
        let position = self.under_way.iter().position(|(sent, flight)| {
            flight.hosts == hosts && is_same_message(sent, &received.content)
        });
        if let Some(position) = position {
            let (_, flight) = self.under_way.remove(position);
            self.arrived.push(Flight { arrived: now, ..flight });
        }
    }

    /// Forgets the messages in flight between two hosts, because their connections broke.
    pub(super) fn lose(&mut self, one: usize, other: usize) {
        self.under_way.retain(|(_, flight)| ![(one, other), (other, one)].contains(&flight.hosts));
    }
}

fn is_same_message(sent: &Message, received: &PeerContent) -> bool {
    match (sent, received) {
        (_, PeerContent::Whole(message)) => sent == message,
        (Message::AppendEntries(append), PeerContent::Append(head, _)) => {
            append.term == head.term
                && append.prev_log_id == head.prev_log_id
                && append.commit_index == head.commit_index
                && append.round == head.round
                && append.entries.len() == head.count as usize
        }
        (_, PeerContent::Append(..)) => false,
    }
}
