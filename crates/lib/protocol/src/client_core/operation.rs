//! The operations that an application submits to the client, and the state that the client keeps
//! for each operation across retries.

use bytes::Bytes;
use raftwright_core::{RequestId, Time};

use super::contacts::{EndpointResults, is_denial};
use super::{ClientError, OpId, PipelinePlace, Session};
use crate::idempotency::IdempotencyKey;
use crate::request::{Answer, MemberChange, Outcome, Reason, Repeat, Request};
use crate::session::SessionPosition;
use crate::users::AdminCommand;

/// An operation that an application submits to the client.
///
/// [`Op::Send`] contains a complete [`Request`]. For the other variants, the client builds the
/// request by adding its session or a request ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Apply a command to the state machine.
    Write(Bytes),
    /// Apply a command, unless an earlier write with the same idempotency key has already applied
    /// it.
    KeyedWrite(IdempotencyKey, Bytes),
    /// Apply a command after the previous write of a pipeline.
    PipelinedWrite(PipelinePlace, Bytes),
    /// Change the users and roles.
    Administer(AdminCommand),
    /// Close the session. Submit this only after all writes have finished.
    EndSession,
    /// Change the membership.
    Change(MemberChange),
    /// Send a request that needs no session or request ID. If the request is a read with a wait
    /// condition, its wait time is added to the timeout.
    Send(Request),
}

impl Op {
    /// Returns `true` if the operation is a write, which gets a sequence number in the session so
    /// that it is applied only once.
    #[must_use]
    pub const fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Write(_) | Self::KeyedWrite(..) | Self::PipelinedWrite(..) | Self::Administer(_)
        )
    }

    /// Returns how long a server may deliberately delay its reply to this operation, in
    /// milliseconds.
    pub(crate) const fn server_wait_ms(&self) -> u64 {
        match self {
            Self::Send(Request::Read { wait: Some(wait), .. }) => wait.within as u64,
            _ => 0,
        }
    }
}

/// An unfinished operation, and what is known about its attempts so far.
#[derive(Debug)]
pub(super) struct PendingOperation {
    pub(super) op: Op,
    /// Timeout in milliseconds.
    pub(super) timeout: u64,
    pub(super) deadline: Time,
    /// Request ID for a membership change. Every attempt uses the same ID.
    change: RequestId,
    /// Session and sequence number of a write. Retries reuse them.
    pub(super) slot: Option<(u64, u64)>,
    /// The next write of the same pipeline, if it has been submitted.
    pub(super) successor: Option<OpId>,
    /// Number of the request that is in flight, if any.
    pub(super) request: Option<u64>,
    /// Whether the operation has been sent at least once.
    pub(super) sent: bool,
    /// Whether any attempt had an unknown outcome.
    pub(super) unknown: bool,
    /// Whether the caller may query the result later if the outcome is unknown.
    pub(super) wants_token: bool,
    /// Number of rejected attempts.
    pub(super) attempts: u32,
    pub(super) last_reason: Option<Reason>,
    /// For a read in flight, the time at which it moves to the next endpoint.
    pub(super) read_deadline: Option<Time>,
    /// Number of times that this read has moved because a server was too slow.
    pub(super) moves: u64,
}

impl PendingOperation {
    pub(super) fn new(now: Time, timeout: u64, op: Op, change: RequestId) -> Self {
        let deadline = now + timeout + op.server_wait_ms();
        // A write with an idempotency key needs no token, because the caller can learn its result
        // by retrying it.
        let wants_token = !matches!(op, Op::KeyedWrite(..));
        Self {
            op,
            timeout,
            deadline,
            change,
            slot: None,
            successor: None,
            request: None,
            sent: false,
            unknown: false,
            wants_token,
            attempts: 0,
            last_reason: None,
            read_deadline: None,
            moves: 0,
        }
    }

    pub(super) fn command_bytes(&self) -> usize {
        match &self.op {
            Op::Write(command) | Op::KeyedWrite(_, command) | Op::PipelinedWrite(_, command) => {
                command.len()
            }
            _ => 0,
        }
    }

    /// Returns `true` if the operation is a read, or another request that is always safe to retry.
    /// The outcome of such an operation is never reported as unknown.
    pub(super) fn is_read(&self) -> bool {
        matches!(&self.op, Op::Send(request) if request.rules().repeat == Repeat::Freely)
    }

    /// Returns `true` if the operation can take arbitrarily long. Its timeout restarts for as long
    /// as a server is working on it.
    pub(super) fn is_long_running(&self) -> bool {
        match &self.op {
            Op::Send(request) => request.rules().is_slow,
            other => matches!(other, Op::Change(_)),
        }
    }

    /// Returns `true` if the operation may be retried after an attempt with an unknown outcome.
    pub(super) fn may_repeat(&self) -> bool {
        !matches!(&self.op, Op::Send(request) if request.rules().repeat == Repeat::Never)
    }

    /// Builds the request for this operation. Every attempt sends the same request, except for
    /// `lowest_unacknowledged` and `follows`.
    ///
    /// Returns `None` if the operation closes a session but no session is open.
    pub(super) fn to_request(
        &self,
        lowest_unacknowledged: u64,
        follows: Option<u64>,
        session: Session,
    ) -> Option<Request> {
        Some(match &self.op {
            Op::Write(command) | Op::KeyedWrite(_, command) | Op::PipelinedWrite(_, command) => {
                let (session, sequence) = self.slot?;
                let key = if let Op::KeyedWrite(key, _) = self.op { Some(key) } else { None };
                let position = Some(SessionPosition { session, sequence, lowest_unacknowledged });
                Request::Write { position, follows, key, command: command.clone() }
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

    /// Builds the error for an operation that has timed out, with its outcome and the most likely
    /// cause.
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

        let mut rejection = contacts.rejection();
        if rejection.is_none()
            && let Some(reason) = &self.last_reason
        {
            rejection = Some((reason.clone(), reason.to_string()));
        }
        let (reason, what) = match (rejection, contacts.describe_failures()) {
            (Some((reason, why)), _) if reason == Reason::NoLeader || is_denial(&reason) => {
                (Some(reason), why)
            }
            (Some((reason, why)), _) => {
                (Some(reason), format!("the request did not succeed {within}: {why}"))
            }
            (None, Some(why)) if self.sent => (None, format!("no answer {within}: {why}")),
            (None, Some(why)) => (None, format!("no server could be reached {within}: {why}")),
            (None, None) => (None, format!("no answer {within}")),
        };
        ClientError::new(outcome, reason, what)
    }

    /// Returns `true` if `answer` is the kind of reply that this operation expects on success.
    pub(super) fn is_answered_by(&self, answer: &Answer) -> bool {
        match &self.op {
            Op::Write(_) | Op::KeyedWrite(..) | Op::PipelinedWrite(..) | Op::Administer(_) => {
                matches!(answer, Answer::Written { .. })
            }
            Op::EndSession => matches!(answer, Answer::SessionEnded),
            Op::Change(_) => matches!(answer, Answer::Changed(_)),
            Op::Send(request) => request.is_answered_by(answer),
        }
    }
}
