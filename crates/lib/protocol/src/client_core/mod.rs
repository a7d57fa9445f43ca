//! The client's logic, without any I/O: which server to send a request to, when to retry it, and
//! which outcome to report.
//!
//! A client that receives no reply cannot tell whether the request or the reply was lost. It must
//! retry, but a write must not be applied twice. The client therefore opens a *session* before its
//! first write, and numbers its writes within that session. Every attempt of a write carries the
//! same session and sequence number, so the servers can recognize a retry and return the stored
//! result.
//!
//! # Example
//!
//! A client with the endpoints A and B submits one write.
//!
//! ```text
//! client -> A   Register
//! A -> client   Registered, session 7
//! client -> A   Write, session 7, sequence 1
//!               A commits the write, but the connection is lost before it replies.
//! client -> B   Write, session 7, sequence 1
//! B -> client   Written (the stored result; the write is not applied again)
//! ```
//!
//! If B had rejected the retry instead, the client would report an unknown outcome, because the
//! attempt at A may have been applied.
//!
//! # Retries
//!
//! - A lost session registration is simply retried.
//! - When a connection is lost, the requests in flight are resent unchanged to the next endpoint.
//! - Reads can always be retried. A read also moves to the next endpoint if a server is slow to
//!   respond.
//! - A membership change carries the same request ID in every attempt.
//! - A leadership transfer without a target is not retried after an attempt with an unknown
//!   outcome.
//! - If a write is rejected with `SessionExpired`, it is resent in a new session, unless an earlier
//!   attempt may have been applied. In that case it fails with an unknown outcome.
//!
//! # Outcomes and timeouts
//!
//! - Once an attempt has an unknown outcome, a later rejection cannot make the outcome *not
//!   applied*. The only exception is a withdrawal, which is recorded in the log and covers all
//!   attempts.
//! - When an operation times out, its outcome is *nothing was sent* if it was never sent, *unknown*
//!   if an attempt received no reply, and *not applied* if every attempt was rejected.
//! - Membership changes and leadership transfers can take arbitrarily long. Their timeout restarts
//!   whenever the server that is handling the request sends any message, and whenever a server
//!   replies that another change is in progress. If a new member makes no progress, the server
//!   itself aborts the change.
//!
//! # Sessions
//!
//! - At most [`WINDOW_MAX`] writes and [`WINDOW_BYTES_MAX`] bytes are in flight. Further writes are
//!   queued.
//! - After a write fails with an unknown outcome, the client abandons the session and opens a new
//!   one. The caller can then still query the write's result, which the servers could discard after
//!   later writes in the same session.
//! - A session is valid in only one cluster. See [`ClientCore::set_cluster`].
//!
//! # Driving the client
//!
//! The caller (the *driver*) owns the socket and executes each [`Output`]. It reports the result of
//! an [`Output::Dial`] by calling [`ClientCore::connected`] or [`ClientCore::connect_failed`], and
//! reports a lost connection by calling [`ClientCore::disconnected`]. After an [`Output::Close`],
//! it must not report anything more about that connection.

mod answers;
mod contacts;
mod link;
mod operation;
mod outcome;
mod pipeline;
mod ring;
mod slow;

use std::collections::{BTreeSet, VecDeque};

use raftwright_core::{Random, RequestId, Time};

use self::contacts::{EndpointResult, EndpointResults};
use self::link::ServerLink;
use self::operation::PendingOperation;
use self::pipeline::Turn;
use crate::health::NoAnswer;
use crate::request::{Answer, Outcome, Reason, Reply, Request};
use crate::session::WINDOW_MAX;
use crate::wire::{ADMIN_COMMAND_BYTES_MAX, encode_admin_command};

pub use self::operation::Op;
pub use self::outcome::{ClientError, ClientNotice, Success};
pub use self::pipeline::{Pipeline, PipelinePlace};
#[doc(hidden)]
pub use self::ring::Ring;

/// Maximum total size of the commands in flight, in bytes. A single larger command is sent on its
/// own.
pub const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of abandoned sessions that a client keeps open so that their results can be
/// queried. Older sessions are closed.
pub const LEFT_SESSIONS_MAX: usize = 64;

/// Identifies an operation. The caller chooses the ID, and must never reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId(pub u64);

/// Settings for a [`ClientCore`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// Server addresses, which are tried in round-robin order.
    pub endpoints: Vec<String>,
    /// Default timeout for an operation, in milliseconds.
    pub timeout: u64,
    /// Whether to register a one-shot session, which is meant for a client that sends a single
    /// write.
    pub one_shot: bool,
    /// Maximum size of a command in bytes. Larger commands are rejected without being sent.
    pub command_bytes_max: usize,
    /// Seed for backoff jitter and request IDs.
    pub seed: u64,
    /// The secret with which the client proves that it owns its sessions. The driver sends it in
    /// the `incarnation` field of each hello.
    pub secret: u128,
}

/// An action for the driver, which is the code that owns the client's socket. Actions must be
/// executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Connect to the endpoint with this index in [`Settings::endpoints`], and send a hello.
    Dial(usize),
    /// Close the connection, or cancel the connection attempt.
    Close,
    /// Send a request on the connection.
    Send {
        /// Request number, which the reply repeats.
        request: u64,
        /// The request.
        body: Request,
        /// The operation that the request belongs to. `None` for a request that opens a session or
        /// closes an abandoned session.
        op: Option<OpId>,
    },
    /// Send a ping with this nonce. Report the pong by calling [`ClientCore::heard`].
    Ping(u64),
    /// An operation has finished with this result.
    Done(OpId, Result<Box<Success>, ClientError>),
    /// Information for the user.
    Notice(ClientNotice),
}

/// A client without I/O. It sends operations to one server at a time, and fails over to the other
/// servers.
#[derive(Debug)]
pub struct ClientCore {
    settings: Settings,
    random: Random,
    link: ServerLink,
    /// ID of the cluster that the client last connected to. The session belongs to this cluster.
    cluster: Option<u128>,
    session: Session,
    /// Sessions that were abandoned after a write with an unknown outcome, oldest first.
    left_sessions: VecDeque<u64>,
    /// The next sequence number of the open session.
    next_sequence: u64,
    /// All unfinished operations.
    ops: Ring<OpId, PendingOperation>,
    /// Writes that have no sequence number yet, in the order in which they will be sent.
    fresh: VecDeque<OpId>,
    /// All other operations that are ready to be sent.
    ready: VecDeque<OpId>,
    /// Rejected operations, ordered by the time of their next attempt.
    retries: BTreeSet<(Time, OpId)>,
    /// The time at which each operation times out.
    deadlines: Ring<(Time, OpId), ()>,
    /// The times at which reads in flight move to the next endpoint.
    read_deadlines: BTreeSet<(Time, OpId)>,
    /// The time at which part of a large reply last arrived.
    arrived: Option<Time>,
    /// Operations that are waiting for a reply, by request number.
    in_flight: Ring<u64, OpId>,
    /// Unfinished writes, by session and sequence number.
    slots: Ring<(u64, u64), OpId>,
    /// Total size of the commands in `slots`, in bytes.
    slot_bytes: usize,
    next_request: u64,
    contacts: EndpointResults,
    fails_fast: bool,
}

/// The state of the session in which new writes are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Session {
    /// There is no session. The next write registers one.
    None,
    /// The registration was rejected or lost, and may be retried at `from`.
    Wanted { from: Time, attempts: u32 },
    /// A registration is in flight.
    Registering { request: u64, attempts: u32 },
    /// The session with this ID is open.
    Open(u64),
}

impl ClientCore {
    /// Creates a client that is not connected yet.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            random: Random::new(settings.seed),
            link: ServerLink::new(settings.endpoints.len(), settings.timeout),
            contacts: EndpointResults::new(&settings.endpoints),
            settings,
            cluster: None,
            session: Session::None,
            left_sessions: VecDeque::new(),
            next_sequence: 1,
            ops: Ring::default(),
            fresh: VecDeque::new(),
            ready: VecDeque::new(),
            retries: BTreeSet::new(),
            deadlines: Ring::default(),
            read_deadlines: BTreeSet::new(),
            arrived: None,
            in_flight: Ring::default(),
            slots: Ring::default(),
            slot_bytes: 0,
            next_request: 1,
            fails_fast: false,
        }
    }

    /// Enables fail-fast mode, in which a failed connection attempt fails all pending operations
    /// with the connection error.
    pub const fn fail_fast(&mut self) {
        self.fails_fast = true;
    }

    /// Sets how long to wait for a connection, or for any message from a server, in milliseconds.
    /// The default is a third of the operation timeout, but at most 1.5 s.
    pub const fn set_silence_limit(&mut self, limit: u64) {
        self.link.time_limit = limit;
    }

    /// Returns the number of unfinished operations.
    #[must_use]
    pub const fn pending(&self) -> usize {
        self.ops.len()
    }

    /// Returns the time at which [`Self::timer`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        if self.ops.is_empty() {
            return None;
        }
        let takes_requests = self.link.takes_requests();
        let registration = match self.session {
            Session::Wanted { from, .. } if !self.fresh.is_empty() && takes_requests => Some(from),
            _ => None,
        };
        let retry = self.retries.first().filter(|_| takes_requests).map(|(at, _)| *at);
        let deadline = self.deadlines.first().map(|(at, _)| at);
        let read_deadline = self.read_deadlines.first().map(|(at, _)| *at);
        let link = self.link.next_deadline(self.is_awaiting_reply());
        [registration, retry, deadline, read_deadline, link].into_iter().flatten().min()
    }

    /// Submits an operation, which is sent as soon as possible. Its result is reported as
    /// [`Output::Done`].
    pub fn submit(&mut self, now: Time, id: OpId, op: Op, out: &mut Vec<Output>) {
        self.submit_within(now, self.settings.timeout, id, op, out);
    }

    /// Submits an operation like [`Self::submit`], but with its own timeout in milliseconds.
    pub fn submit_within(
        &mut self,
        now: Time,
        timeout: u64,
        id: OpId,
        op: Op,
        out: &mut Vec<Output>,
    ) {
        let (size, limit) = match &op {
            Op::Write(bytes)
            | Op::KeyedWrite(_, bytes)
            | Op::PipelinedWrite(_, bytes)
            | Op::Send(Request::Read { query: bytes, .. }) => {
                (bytes.len(), self.settings.command_bytes_max)
            }
            Op::Administer(command) => {
                (encode_admin_command(command).len(), ADMIN_COMMAND_BYTES_MAX)
            }
            _ => (0, 0),
        };
        if size > limit {
            if let Op::PipelinedWrite(place, _) = &op {
                place.pipeline.break_at(id);
            }
            let reason = Reason::TooLarge { limit: limit as u64, size: size as u64 };
            out.push(Output::Done(id, Err(ClientError::rejected(reason))));
            return;
        }
        if matches!(op, Op::EndSession) && !matches!(self.session, Session::Open(_)) {
            out.push(Output::Done(id, Ok(Box::new(session_ended(String::new())))));
            return;
        }

        if let Op::PipelinedWrite(PipelinePlace { previous: Some(previous), .. }, _) = &op
            && let Some(previous) = self.ops.get_mut(previous)
        {
            previous.successor = Some(id);
        }
        let request = RequestId(self.random.next_u128());
        let queue = if op.is_write() { &mut self.fresh } else { &mut self.ready };
        queue.push_back(id);
        let pending = PendingOperation::new(now, timeout, op, request);
        self.deadlines.insert((pending.deadline, id), ());
        self.ops.insert(id, pending);
        self.send_pending_operations(now, out);
    }

    /// Declares that the caller will not query the result of this write later. If the outcome is
    /// unknown, the error then contains no token, and the client keeps using the session.
    pub fn waive_token(&mut self, id: OpId) {
        if let Some(op) = self.ops.get_mut(&id) {
            op.wants_token = false;
        }
    }

    /// Cancels an operation that the caller no longer waits for. The operation finishes as if it
    /// had timed out.
    pub fn cancel(&mut self, now: Time, id: OpId, out: &mut Vec<Output>) {
        self.waive_token(id);
        self.time_out_operation(id, out);
        self.send_pending_operations(now, out);
    }

    /// Fails all operations, because their driver stops. They get the outcomes and the request tokens
    /// that a timeout would give them, and the description `what`.
    pub fn fail_all(&mut self, what: &str, out: &mut Vec<Output>) {
        while let Some((id, op)) = self.first_operation() {
            let outcome = op.timeout_error(&self.contacts).outcome;
            self.finish_operation(id, Err(ClientError::new(outcome, None, what)), out);
        }
    }

    /// Records the cluster ID of the server that accepted the client's hello. Call this before
    /// [`Self::connected`].
    ///
    /// The ID changes if the cluster was restored from a backup. The restored cluster may not
    /// contain the client's session, and may assign the same session ID to another client. In that
    /// case the client fails the unfinished writes of the old session, and opens a new session.
    pub fn set_cluster(&mut self, cluster: u128, out: &mut Vec<Output>) {
        let previous = self.cluster.replace(cluster);
        if previous.is_none() || previous == Some(cluster) {
            return;
        }
        self.session = Session::None;
        self.left_sessions.clear();
        for id in self.slots.values().copied().collect::<Vec<_>>() {
            self.waive_token(id);
            let is_unknown = self.ops.get(&id).is_some_and(|op| op.unknown);
            let outcome = if is_unknown { Outcome::Unknown } else { Outcome::NotApplied };
            let what = "the server now belongs to a different cluster, which may have been \
                restored from a backup";
            self.finish_operation(id, Err(ClientError::new(outcome, None, what)), out);
        }
    }

    /// Handles a new connection, after the server has accepted the client's hello.
    pub fn connected(&mut self, now: Time, out: &mut Vec<Output>) {
        self.link.up(now);
        self.send_pending_operations(now, out);
    }

    /// Handles a failed connection attempt: the server is unreachable, or it rejected the client's
    /// hello.
    pub fn connect_failed(&mut self, now: Time, error: NoAnswer, out: &mut Vec<Output>) {
        let (absence, error) = (Some(error.absence), error.what);
        self.record(EndpointResult::Unreachable(error.clone()));
        if self.fails_fast {
            while let Some((id, op)) = self.first_operation() {
                let error = ClientError {
                    what: error.clone(),
                    absence,
                    ..op.timeout_error(&self.contacts)
                };
                self.finish_operation(id, Err(error), out);
            }
            // Select the next endpoint, but skip the backoff so that the next operation connects
            // immediately.
            self.link.failed(now, &mut self.random);
            self.link.dial_at_once();
            return;
        }
        let notice = ClientNotice::Unreachable { endpoint: self.endpoint(), error };
        self.try_next_server(now, notice, out);
    }

    /// Handles a server that denies this client access. `reason` is [`Reason::Denied`],
    /// [`Reason::OtherStateMachine`], or [`Reason::Invalid`] if the server uses an incompatible
    /// protocol.
    ///
    /// If every server denies access, all operations fail immediately, because retrying would not
    /// help.
    pub fn denied(&mut self, now: Time, reason: &Reason, out: &mut Vec<Output>) {
        self.record(EndpointResult::Rejected(reason.clone()));
        if self.contacts.are_all_denied() {
            while let Some(id) = self.ops.first() {
                self.time_out_operation(id, out);
            }
        }
        let notice = ClientNotice::Denied { endpoint: self.endpoint(), why: reason.to_string() };
        self.try_next_server(now, notice, out);
    }

    /// Moves on to the next server after a failed connection attempt.
    fn try_next_server(&mut self, now: Time, notice: ClientNotice, out: &mut Vec<Output>) {
        if !self.link.has_tried_all() {
            out.push(Output::Notice(notice));
        }
        self.link.failed(now, &mut self.random);
        self.send_pending_operations(now, out);
    }

    /// Handles the loss of the connection. Requests in flight are resent to the next server if that
    /// is safe.
    pub fn disconnected(&mut self, now: Time, out: &mut Vec<Output>) {
        let endpoint = self.endpoint();
        let in_flight = self.in_flight.len();
        if in_flight > 0 {
            out.push(Output::Notice(ClientNotice::Lost { endpoint, in_flight }));
        }
        self.record(EndpointResult::Unreachable("the connection was lost".into()));
        self.link.failed(now, &mut self.random);
        if let Session::Registering { attempts, .. } = self.session {
            self.session = Session::Wanted { from: now, attempts };
        }
        for &id in std::mem::take(&mut self.in_flight).values() {
            self.end_server_time_limit(id);
            let Some(op) = self.ops.get_mut(&id) else { continue };
            op.request = None;
            op.unknown |= !op.is_read();
            if op.may_repeat() {
                self.ready.push_back(id);
            } else {
                let error = ClientError::new(Outcome::Unknown, None, "the connection was lost");
                self.finish_operation(id, Err(error), out);
            }
        }
        self.send_pending_operations(now, out);
    }

    /// Handles any received message other than a reply, which shows that the server is alive.
    pub fn heard(&mut self, now: Time, out: &mut Vec<Output>) {
        self.link.heard(now);
        let held: Vec<OpId> = self.in_flight.values().copied().collect();
        for id in held {
            self.restart_operation_timeout(now, id);
        }
        self.send_pending_operations(now, out);
    }

    /// Handles the arrival of part of a large reply, which shows that the server is alive.
    pub fn arriving(&mut self, now: Time, out: &mut Vec<Output>) {
        self.arrived = Some(now);
        self.heard(now, out);
    }

    /// Retries all rejected requests immediately, and resets their backoff. Call this when the
    /// cause of the rejections is known to be gone, because a new leader has been elected.
    pub fn retry_now(&mut self, now: Time, out: &mut Vec<Output>) {
        self.ready.extend(std::mem::take(&mut self.retries).into_iter().map(|(_, id)| id));
        for op in self.ops.values_mut() {
            op.attempts = 0;
        }
        if matches!(self.session, Session::Wanted { .. }) {
            self.session = Session::Wanted { from: now, attempts: 0 };
        }
        self.send_pending_operations(now, out);
    }

    /// Handles the reply to the request with the number `request`.
    pub fn reply(&mut self, now: Time, request: u64, reply: Reply, out: &mut Vec<Output>) {
        self.link.heard(now);
        self.link.answered();
        match &reply.answer {
            Answer::Rejected(rejection) if self.is_worth_retrying(&rejection.reason) => {
                self.record(EndpointResult::Rejected(rejection.reason.clone()));
            }
            _ => self.contacts.clear_failures(),
        }
        if let Session::Registering { request: ours, attempts } = self.session
            && ours == request
        {
            self.handle_registration_answer(now, attempts, reply.answer, out);
        } else if let Some(id) = self.in_flight.remove(&request) {
            self.end_server_time_limit(id);
            self.answered(now, id, reply, out);
        }
        self.send_pending_operations(now, out);
    }

    /// Handles all timeouts that have expired by `now`.
    pub fn timer(&mut self, now: Time, out: &mut Vec<Output>) {
        while let Some((at, id)) = self.deadlines.first()
            && at <= now
        {
            self.time_out_operation(id, out);
        }
        self.leave_slow_server(now, out);
        if self.link.is_silent(now, self.is_awaiting_reply()) {
            out.push(Output::Close);
            if self.link.is_up() {
                self.disconnected(now, out);
            } else {
                self.connect_failed(
                    now,
                    NoAnswer::silence("the connection attempt timed out"),
                    out,
                );
            }
        }
        self.send_pending_operations(now, out);
    }

    fn first_operation(&self) -> Option<(OpId, &PendingOperation)> {
        self.ops.iter().next()
    }

    /// Records the result of the last attempt at the current endpoint.
    fn record(&mut self, result: EndpointResult) {
        self.contacts.set(self.link.endpoint(), result);
    }

    /// Returns the address of the current endpoint.
    fn endpoint(&self) -> String {
        self.settings.endpoints.get(self.link.endpoint()).cloned().unwrap_or_default()
    }

    /// Returns `true` if any request is waiting for a reply.
    const fn is_awaiting_reply(&self) -> bool {
        !self.in_flight.is_empty() || matches!(self.session, Session::Registering { .. })
    }

    /// Connects to a server if necessary, and sends every operation that can be sent now.
    fn send_pending_operations(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.link.is_leaving() && !self.is_awaiting_reply() {
            out.push(Output::Close);
            self.link.finish_leaving_server();
        }
        if self.ops.is_empty() {
            return;
        }
        if let Some(endpoint) = self.link.dial(now) {
            out.push(Output::Dial(endpoint));
        }
        if let Some(nonce) = self.link.ping(now, self.is_awaiting_reply()) {
            out.push(Output::Ping(nonce));
        }
        if !self.link.takes_requests() {
            return;
        }

        if !self.is_awaiting_reply() {
            self.link.start_reply_timeout(now);
        }
        while let Some((at, id)) = self.retries.first().copied()
            && at <= now
        {
            self.retries.remove(&(at, id));
            self.ready.push_back(id);
        }
        // A new write can give a write of its pipeline its turn, so repeat until none is ready.
        loop {
            while let Some(id) = self.ready.pop_front() {
                self.send_operation(id, out);
                self.start_server_time_limit(now, id);
            }
            self.send_new_writes(now, out);
            if self.ready.is_empty() {
                break;
            }
        }
    }

    /// Assigns sequence numbers to queued writes and sends them, until the window is full.
    /// Registers a session first if none is open.
    fn send_new_writes(&mut self, now: Time, out: &mut Vec<Output>) {
        while let Some(id) = self.fresh.front().copied() {
            let Some(bytes) = self.ops.get(&id).map(|op| op.command_bytes()) else {
                self.fresh.pop_front();
                continue;
            };
            let session = match self.session {
                Session::Open(session) => session,
                Session::None => return self.register_session(0, out),
                Session::Wanted { from, attempts } if from <= now => {
                    return self.register_session(attempts, out);
                }
                Session::Wanted { .. } | Session::Registering { .. } => return,
            };
            let sequence = self.next_sequence;
            let is_full = sequence >= self.lowest_unacknowledged(session) + WINDOW_MAX
                || (self.slot_bytes > 0 && self.slot_bytes + bytes > WINDOW_BYTES_MAX);
            if is_full {
                return;
            }
            self.fresh.pop_front();
            self.next_sequence += 1;
            self.slots.insert((session, sequence), id);
            self.slot_bytes += bytes;
            if let Some(op) = self.ops.get_mut(&id) {
                op.slot = Some((session, sequence));
            }
            self.send_operation(id, out);
        }
    }

    fn register_session(&mut self, attempts: u32, out: &mut Vec<Output>) {
        let request = self.take_request();
        self.session = Session::Registering { request, attempts };
        let body = Request::Register { one_shot: self.settings.one_shot };
        out.push(Output::Send { request, body, op: None });
    }

    /// Allocates the next request number.
    fn take_request(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    /// Returns the lowest sequence number in `session` whose reply the client still needs.
    fn lowest_unacknowledged(&self, session: u64) -> u64 {
        let first = self.slots.first_from(&(session, 0)).filter(|(its, _)| *its == session);
        first.map_or(self.next_sequence, |(_, sequence)| sequence)
    }

    /// Sends the request for an operation, unless it is already in flight.
    fn send_operation(&mut self, id: OpId, out: &mut Vec<Output>) {
        let open = self.session;
        let Some(op) = self.ops.get_mut(&id).filter(|op| op.request.is_none()) else {
            return;
        };
        // A pipelined write can be woken twice, and may be waiting for a new sequence number by now.
        if op.op.is_write() && op.slot.is_none() {
            return;
        }
        // The write's sequence number belongs to a session that is no longer in use. Queue the
        // write for a new number, unless an earlier attempt may have been applied under the old
        // number.
        if let Some((session, _)) = op.slot
            && open != Session::Open(session)
            && !op.unknown
        {
            return self.renumber(id);
        }
        let slot = op.slot;
        let follows = match slot.map(|(session, _)| self.turn_of(id, session)) {
            None => None,
            Some(Turn::Now(follows)) => follows,
            Some(Turn::Later) => return,
            Some(Turn::Never) => return self.fail_after_predecessor(id, out),
        };
        let lowest = match slot {
            Some((session, _)) if open == Session::Open(session) => {
                self.lowest_unacknowledged(session)
            }
            // In an abandoned session, acknowledge only as much as the window requires, so that the
            // servers keep the stored results.
            Some((_, sequence)) => sequence.saturating_sub(WINDOW_MAX - 1),
            None => 0,
        };

        let request = self.take_request();
        let Some(op) = self.ops.get_mut(&id) else { return };
        let Some(body) = op.to_request(lowest, follows, open) else {
            // The operation closes a session, but no session is open, so there is nothing to send.
            return self.finish_operation(id, Ok(session_ended(self.endpoint())), out);
        };
        op.sent = true;
        op.request = Some(request);
        let successor = op.successor;
        self.wake_successor(successor);
        self.in_flight.insert(request, id);
        out.push(Output::Send { request, body, op: Some(id) });
    }
}

/// Returns the result of an [`Op::EndSession`] when no session is open.
const fn session_ended(contacted: String) -> Success {
    Success { answer: Answer::SessionEnded, contacted, forwarded_to: None }
}
