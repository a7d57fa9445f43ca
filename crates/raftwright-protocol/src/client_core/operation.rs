//! Operation of a client, and interpretation of its answers.

use bytes::Bytes;
use raftwright_core::{RequestId, Time};

use super::contacts::{EndpointResults, is_denial};
use super::{ClientError, Session};
use crate::idempotency::IdempotencyKey;
use crate::request::{Answer, MemberChange, Outcome, Reason, Repeat, Request};
use crate::users::AdminCommand;

/// Operation that an application requests from the Raft client: a [`Request`], or one that the client
/// completes with its session or a request id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Apply a command to the state machine.
    Write(Bytes),
    /// Apply a command, unless an earlier write with this key has applied it.
    KeyedWrite(IdempotencyKey, Bytes),
    /// Change the users and roles.
    Administer(AdminCommand),
    /// Close the session. Submit this only when all writes are done.
    EndSession,
    /// Change the membership.
    Change(MemberChange),
    /// Send a request that needs neither. The time for which a read waits is added to the timeout.
    Send(Request),
}

impl Op {
    /// Returns `true` if the operation has a number in the session, so that it takes effect once.
    #[must_use]
    pub const fn is_write(&self) -> bool {
        matches!(self, Self::Write(_) | Self::KeyedWrite(..) | Self::Administer(_))
    }

    /// Returns the milliseconds for which a server may hold back the answer to this operation.
    pub(crate) const fn server_wait_ms(&self) -> u64 {
        match self {
            Self::Send(Request::Read { wait: Some(wait), .. }) => wait.within as u64,
            _ => 0,
        }
    }
}

/// An operation of the client that is not done, with its attempts so far.
#[derive(Debug)]
pub(super) struct PendingOperation {
    pub(super) op: Op,
    /// Time limit in milliseconds.
    pub(super) timeout: u64,
    pub(super) deadline: Time,
    /// Request id of a membership change, the same in every attempt.
    change: RequestId,
    /// Session and sequence number of a write, the same in every attempt.
    pub(super) slot: Option<(u64, u64)>,
    /// Number of the request in flight.
    pub(super) request: Option<u64>,
    /// `true` if the operation was sent at least once.
    pub(super) sent: bool,
    /// `true` if an attempt ended with an unknown outcome.
    pub(super) unknown: bool,
    /// `true` if the caller may ask for the result after an unknown outcome.
    pub(super) wants_token: bool,
    /// Number of refusals.
    pub(super) attempts: u32,
    pub(super) last_reason: Option<Reason>,
    /// Time at which a read in flight is moved to the next endpoint.
    pub(super) share_end: Option<Time>,
    /// Number of servers that did not answer in time.
    pub(super) moves: u64,
}

impl PendingOperation {
    pub(super) fn new(now: Time, timeout: u64, op: Op, change: RequestId) -> Self {
        let deadline = now + timeout + op.server_wait_ms();
        // The caller learns the result of a write with a key by repeating it.
        let wants_token = !matches!(op, Op::KeyedWrite(..));
        Self {
            op,
            timeout,
            deadline,
            change,
            slot: None,
            request: None,
            sent: false,
            unknown: false,
            wants_token,
            attempts: 0,
            last_reason: None,
            share_end: None,
            moves: 0,
        }
    }

    pub(super) fn command_bytes(&self) -> usize {
        match &self.op {
            Op::Write(command) | Op::KeyedWrite(_, command) => command.len(),
            _ => 0,
        }
    }

    /// Returns `true` if the client's operation can be repeated without harm, such as a read. Its
    /// outcome never counts as unknown.
    pub(super) fn is_read(&self) -> bool {
        matches!(&self.op, Op::Send(request) if request.rules().repeat == Repeat::Freely)
    }

    /// Returns `true` if the timeout does not run while a server works on the operation.
    pub(super) fn is_patient(&self) -> bool {
        match &self.op {
            Op::Send(request) => request.rules().is_slow,
            other => matches!(other, Op::Change(_)),
        }
    }

    /// Returns `true` if the operation can be sent again after an unknown outcome.
    pub(super) fn may_repeat(&self) -> bool {
        !matches!(&self.op, Op::Send(request) if request.rules().repeat == Repeat::Never)
    }

    /// Returns the request to send for this operation. Apart from `lowest_unacknowledged`, it is
    /// the same in every attempt. Returns `None` for the end of a session that does not exist.
    pub(super) fn to_request(
        &self,
        lowest_unacknowledged: u64,
        session: Session,
    ) -> Option<Request> {
        Some(match &self.op {
            Op::Write(command) => {
                let (session, sequence) = self.slot?;
                let command = command.clone();
                Request::Write { session, sequence, lowest_unacknowledged, key: None, command }
            }
            Op::KeyedWrite(key, command) => {
                let (session, sequence) = self.slot?;
                let (key, command) = (Some(*key), command.clone());
                Request::Write { session, sequence, lowest_unacknowledged, key, command }
            }
            Op::Administer(command) => {
                let (session, sequence) = self.slot?;
                let command = command.clone();
                Request::Administer { session, sequence, lowest_unacknowledged, command }
            }
            Op::EndSession => match session {
                Session::Open(session) => Request::EndSession { session },
                _ => return None,
            },
            Op::Change(change) => Request::Change { request: self.change, change: change.clone() },
            Op::Send(request) => request.clone(),
        })
    }

    /// Returns the error for an operation that timed out: its possible outcome and the cause.
    pub(super) fn timeout_error(&self, contacts: &EndpointResults) -> ClientError {
        let timeout = self.timeout;
        let outcome = if !self.sent {
            Outcome::NotSent
        } else if !self.is_read() && (self.unknown || self.request.is_some()) {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        };
        let within = if timeout.is_multiple_of(1000) {
            format!("within {} s", timeout / 1000)
        } else {
            format!("within {timeout} ms")
        };
        let own = || self.last_reason.clone().map(|reason| (reason.clone(), reason.to_string()));
        let (reason, what) = match (contacts.refusal().or_else(own), contacts.describe_failures()) {
            (Some((reason, why)), _) if reason == Reason::NoLeader || is_denial(&reason) => {
                (Some(reason), why)
            }
            (Some((reason, why)), _) => (Some(reason), format!("no success {within}: {why}")),
            (None, Some(why)) if self.sent => (None, format!("no answer {within}: {why}")),
            (None, Some(why)) => (None, format!("no server was reached {within}: {why}")),
            (None, None) => (None, format!("no answer {within}")),
        };
        ClientError::new(outcome, reason, what)
    }

    pub(super) fn is_answered_by(&self, answer: &Answer) -> bool {
        match &self.op {
            Op::Write(_) | Op::KeyedWrite(..) | Op::Administer(_) => {
                matches!(answer, Answer::Written { .. })
            }
            Op::EndSession => matches!(answer, Answer::SessionEnded),
            Op::Change(_) => matches!(answer, Answer::Changed(_)),
            Op::Send(request) => request.is_answered_by(answer),
        }
    }
}
