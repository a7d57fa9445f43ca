//! Messages between members, with the times at which they left and arrived.

use raftwright_core::{AppendResult, Message, Term, Time};
use raftwright_protocol::wire::PeerContent;

/// Time in milliseconds after which a message counts as lost.
const FLIGHT_MAX: u64 = 600;

/// Kind of a message, as far as a picture tells kinds apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Request for a vote or a pre-vote.
    VoteRequest,
    /// A granted vote or pre-vote.
    Vote,
    /// `AppendEntries` without entries.
    Heartbeat,
    /// `AppendEntries` with entries.
    Entries,
    /// Acknowledgement of `AppendEntries`.
    Ack,
    /// Refusal of a vote, a pre-vote or `AppendEntries`.
    Refusal,
}

/// A message that has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flight {
    /// Indexes of the hosts of sender and receiver.
    pub hosts: (usize, usize),
    /// Kind of the message.
    pub kind: MessageKind,
    /// Term of the sender.
    pub term: Term,
    /// Time of sending.
    pub sent: Time,
    /// Time of arrival.
    pub arrived: Time,
}

/// Messages that are under way, and those that have arrived.
#[derive(Debug, Default)]
pub(crate) struct Flights {
    pub(super) under_way: Vec<Flight>,
    pub(super) arrived: Vec<Flight>,
}

impl MessageKind {
    fn of(message: &Message) -> Option<Self> {
        Some(match message {
            Message::PreVote(_) | Message::RequestVote(_) => Self::VoteRequest,
            Message::PreVoteResponse(answer) | Message::RequestVoteResponse(answer) => {
                answer.refusal.map_or(Self::Vote, |_| Self::Refusal)
            }
            Message::AppendEntries(append) if append.entries.is_empty() => Self::Heartbeat,
            Message::AppendEntries(_) => Self::Entries,
            Message::AppendEntriesResponse(answer) => match answer.result {
                AppendResult::Match(_) => Self::Ack,
                AppendResult::Conflict { .. } | AppendResult::StaleTerm => Self::Refusal,
            },
            Message::TimeoutNow { .. } | Message::ReadIndex(_) | Message::ReadIndexResponse(_) => {
                return None;
            }
        })
    }
}

impl Flights {
    pub(super) fn send(&mut self, now: Time, hosts: (usize, usize), term: Term, message: &Message) {
        self.under_way.retain(|flight| now - flight.sent < FLIGHT_MAX);
        let flight = |kind| Flight { hosts, kind, term, sent: now, arrived: now };
        self.under_way.extend(MessageKind::of(message).map(flight));
    }

    /// Records an arrival. A connection keeps the order, so it is the oldest message of its kind.
    pub(crate) fn arrive(&mut self, now: Time, hosts: (usize, usize), content: &PeerContent) {
        let kind = match content {
            PeerContent::Whole(message) => MessageKind::of(message),
            PeerContent::Append(head, _) if head.count == 0 => Some(MessageKind::Heartbeat),
            PeerContent::Append(..) => Some(MessageKind::Entries),
        };
        let is_it = |flight: &Flight| flight.hosts == hosts && Some(flight.kind) == kind;
        if let Some(place) = self.under_way.iter().position(is_it) {
            self.arrived.push(Flight { arrived: now, ..self.under_way.remove(place) });
        }
    }

    /// Forgets the messages between two hosts, because their connections broke.
    pub(super) fn lose(&mut self, one: usize, other: usize) {
        self.under_way.retain(|flight| ![(one, other), (other, one)].contains(&flight.hosts));
    }
}
