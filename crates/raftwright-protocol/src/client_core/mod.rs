//! The client's logic without sockets and clocks: where to send requests, when to repeat them, and
//! how to conclude their outcome.
//!
//! - A session is registered before the first write. A lost registration is simply repeated.
//! - A write keeps its session and sequence number in every attempt, so it takes effect once. When
//!   a connection ends, the requests in flight are sent to the next endpoint unchanged.
//! - A session ends with its cluster: see [`ClientCore::set_cluster`].
//! - A later write in the same session would let the servers delete the answer to a write that ended as
//!   unknown. So the client leaves that session to those who ask for the result, and opens another.
//! - Reads are repeated freely, and sent to the next endpoint if one does not answer soon.
//! - Membership changes carry a request id that is the same in every attempt. A transfer without a
//!   named target is not repeated after an attempt with an unknown outcome.
//! - After an attempt with an unknown outcome, the request can only end as applied or unknown,
//!   whatever a later attempt returns. So `SessionExpired` ends a write that an earlier attempt may
//!   have carried out. Any other write is sent again in a new session.
//! - At the timeout, a request that was never sent ends as *nothing sent*. One with an unanswered
//!   attempt ends as *unknown*. One that was refused in every attempt ends as *not applied*.
//! - A membership change and a transfer may take any time. Their timeout runs only while no server
//!   works on them: it restarts whenever the server with the request sends anything, and whenever a
//!   server answers that another change is in progress. The server itself gives up when a new
//!   member makes no progress.
//! - At most [`WINDOW_MAX`] writes and [`WINDOW_BYTES_MAX`] are in flight; further writes are
//!   queued.
//!
//! The caller carries out the outputs. Each [`Output::Dial`] ends in a call of
//! [`ClientCore::connected`] or [`ClientCore::refused`], and a connection ends in
//! [`ClientCore::disconnected`]. After [`Output::Close`], neither is called.

mod answers;
mod contacts;
mod link;
mod operation;
mod outcome;
mod slow;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftwright_core::{Random, RequestId, Time};

use self::contacts::{EndpointResult, EndpointResults};
use self::link::ServerLink;
use self::operation::PendingOperation;
use crate::request::{Answer, Outcome, Reason, Reply, Request};
use crate::session::WINDOW_MAX;
use crate::wire::{ADMIN_COMMAND_BYTES_MAX, encode_admin_command};

pub use self::operation::Op;
pub use self::outcome::{ClientError, ClientNotice, Success};

/// Maximum bytes of commands in flight. A single larger command is sent alone.
pub const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of sessions that a client has left, and keeps for their results. It ends the older ones.
pub const LEFT_SESSIONS_MAX: usize = 64;

/// Id of a client's operation, chosen by its submitter. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId(pub u64);

/// Settings of the Raft client. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Addresses of the servers, tried in turn.
    pub endpoints: Vec<String>,
    /// Maximum duration of an operation.
    pub timeout: u64,
    /// Register a one-shot session, for a client that sends a single write.
    pub one_shot: bool,
    /// Maximum size of a command in bytes; larger ones are refused without sending them.
    pub command_bytes_max: usize,
    /// Seed for jitter and request ids.
    pub seed: u64,
    /// Secret that proves the ownership of sessions. The driver sends it as incarnation in each
    /// hello.
    pub secret: u128,
}

/// Instruction from the client's logic to the code that owns its socket. Outputs must be carried
/// out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Connect to this endpoint and send a hello. The number is its position in the settings.
    Dial(usize),
    /// Close the connection, or cancel the dial.
    Close,
    /// Send a request on the connection.
    Send {
        /// Number of the request, repeated in the reply.
        request: u64,
        /// The request.
        body: Request,
        /// The operation that needs it; `None` for a request that opens a session, or ends one that was left.
        op: Option<OpId>,
    },
    /// Send a ping with this nonce. Report the answer with [`ClientCore::heard`].
    Ping(u64),
    /// An operation has ended with this result.
    Done(OpId, Result<Box<Success>, ClientError>),
    /// Information for the user.
    Notice(ClientNotice),
}

/// Logic of the Raft client without sockets: sends operations to a server, and repeats them at
/// other servers after failures.
#[derive(Debug)]
pub struct ClientCore {
    settings: Settings,
    random: Random,
    link: ServerLink,
    /// Cluster of the last server, to which the session belongs.
    cluster: Option<u128>,
    session: Session,
    /// Sessions that the client has left after an unknown outcome, the oldest first.
    left_sessions: VecDeque<u64>,
    /// The next sequence number of the open session.
    next_sequence: u64,
    ops: BTreeMap<OpId, PendingOperation>,
    /// Writes without a sequence number yet, in order.
    fresh: VecDeque<OpId>,
    /// All other operations that can be sent at once.
    ready: VecDeque<OpId>,
    /// Operations to be sent again, by time.
    retries: BTreeSet<(Time, OpId)>,
    deadlines: BTreeSet<(Time, OpId)>,
    /// Times at which reads in flight are moved to the next endpoint.
    shares: BTreeSet<(Time, OpId)>,
    /// Time at which the last part of a long answer arrived.
    arrived: Option<Time>,
    in_flight: BTreeMap<u64, OpId>,
    /// Unfinished writes by session and sequence number.
    slots: BTreeMap<(u64, u64), OpId>,
    slot_bytes: usize,
    next_request: u64,
    contacts: EndpointResults,
    fails_fast: bool,
}

/// Session for new writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Session {
    None,
    Wanted { from: Time, attempts: u32 },
    Registering { request: u64, attempts: u32 },
    Open(u64),
}

impl ClientCore {
    /// Creates a Raft client that has not connected yet.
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
            ops: BTreeMap::new(),
            fresh: VecDeque::new(),
            ready: VecDeque::new(),
            retries: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            shares: BTreeSet::new(),
            arrived: None,
            in_flight: BTreeMap::new(),
            slots: BTreeMap::new(),
            slot_bytes: 0,
            next_request: 1,
            fails_fast: false,
        }
    }

    /// Makes a failed attempt to connect end all operations, with its error as their text.
    pub const fn fail_fast(&mut self) {
        self.fails_fast = true;
    }

    /// Returns the number of the client's operations that are not done.
    #[must_use]
    pub fn pending(&self) -> usize {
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
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        let share = self.shares.first().map(|(at, _)| *at);
        let link = self.link.next_deadline(self.is_awaiting_reply());
        [registration, retry, deadline, share, link].into_iter().flatten().min()
    }

    /// Adds an operation, which the client sends as soon as possible.
    pub fn submit(&mut self, now: Time, id: OpId, op: Op, out: &mut Vec<Output>) {
        self.submit_within(now, self.settings.timeout, id, op, out);
    }

    /// Like [`Self::submit`], with a time limit of its own in milliseconds.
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
            | Op::Send(Request::Read { query: bytes, .. }) => {
                (bytes.len(), self.settings.command_bytes_max)
            }
            Op::Administer(command) => {
                (encode_admin_command(command).len(), ADMIN_COMMAND_BYTES_MAX)
            }
            _ => (0, 0),
        };
        if size > limit {
            let reason = Reason::TooLarge { limit: limit as u64, size: size as u64 };
            return out.push(Output::Done(id, Err(ClientError::refused(reason))));
        }
        if matches!(op, Op::EndSession) && !matches!(self.session, Session::Open(_)) {
            return out.push(Output::Done(id, Ok(Box::new(session_ended(String::new())))));
        }
        let request = RequestId(self.random.next_u128());
        let queue = if op.is_write() { &mut self.fresh } else { &mut self.ready };
        queue.push_back(id);
        let pending = PendingOperation::new(now, timeout, op, request);
        self.deadlines.insert((pending.deadline, id));
        self.ops.insert(id, pending);
        self.send_pending_operations(now, out);
    }

    /// Says that nobody will ask for the result of a write: its error has no token, and its session stays in use.
    pub fn waive_token(&mut self, id: OpId) {
        self.ops.entry(id).and_modify(|op| op.wants_token = false);
    }

    /// Ends an operation whose caller has gone, as its timeout would.
    pub fn cancel(&mut self, now: Time, id: OpId, out: &mut Vec<Output>) {
        self.waive_token(id);
        self.time_out_operation(id, out);
        self.send_pending_operations(now, out);
    }

    /// Records the cluster of a server that accepted the client's hello, before [`Self::connected`].
    ///
    /// A cluster that was restored from a backup has another id. It may lack the client's session, and gives its
    /// number to the next client. So the client opens a new session, and gives up the writes in the old one.
    pub fn set_cluster(&mut self, cluster: u128, out: &mut Vec<Output>) {
        if self.cluster.replace(cluster).is_none_or(|before| before == cluster) {
            return;
        }
        self.session = Session::None;
        self.left_sessions.clear();
        for id in self.slots.values().copied().collect::<Vec<_>>() {
            self.waive_token(id);
            let is_unknown = self.ops.get(&id).is_some_and(|op| op.unknown);
            let outcome = if is_unknown { Outcome::Unknown } else { Outcome::NotApplied };
            let what = "another cluster answers now, such as one that was restored from a backup";
            self.finish_operation(id, Err(ClientError::new(outcome, None, what)), out);
        }
    }

    /// Handles a successful connection to a server, which accepted the client's hello.
    pub fn connected(&mut self, now: Time, out: &mut Vec<Output>) {
        self.link.up(now);
        self.send_pending_operations(now, out);
    }

    /// Handles a failed connection attempt: the server cannot be reached, or refused the client's
    /// hello.
    pub fn refused(&mut self, now: Time, error: &str, out: &mut Vec<Output>) {
        self.record(EndpointResult::Unreachable(error.into()));
        if self.fails_fast {
            while let Some((&id, op)) = self.ops.first_key_value() {
                let error = ClientError { what: error.into(), ..op.timeout_error(&self.contacts) };
                self.finish_operation(id, Err(error), out);
            }
            // The next operation dials without a pause.
            self.link.failed(now, &mut self.random);
            return self.link.dial_at_once();
        }
        let notice = ClientNotice::Unreachable { endpoint: self.endpoint(), error: error.into() };
        self.try_next_server(now, notice, out);
    }

    /// Handles a server that does not let this client in: [`Reason::Denied`],
    /// [`Reason::OtherStateMachine`], or [`Reason::Invalid`] if it speaks another protocol. If all
    /// servers do this, the operations end, because further attempts do not help.
    pub fn denied(&mut self, now: Time, reason: &Reason, out: &mut Vec<Output>) {
        self.record(EndpointResult::Refused(reason.clone()));
        if self.contacts.are_all_denied() {
            for id in self.ops.keys().copied().collect::<Vec<_>>() {
                self.time_out_operation(id, out);
            }
        }
        let notice = ClientNotice::Denied { endpoint: self.endpoint(), why: reason.to_string() };
        self.try_next_server(now, notice, out);
    }

    /// Goes on with the next server after a failed attempt to connect.
    fn try_next_server(&mut self, now: Time, notice: ClientNotice, out: &mut Vec<Output>) {
        if !self.link.has_tried_all() {
            out.push(Output::Notice(notice));
        }
        self.link.failed(now, &mut self.random);
        self.send_pending_operations(now, out);
    }

    /// Handles the loss of the client's connection to a server.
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
        for id in std::mem::take(&mut self.in_flight).into_values() {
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

    /// Handles any message to the client other than a reply; it shows that the server is alive.
    pub fn heard(&mut self, now: Time, out: &mut Vec<Output>) {
        self.link.heard(now);
        let held: Vec<OpId> = self.in_flight.values().copied().collect();
        for id in held {
            self.restart_operation_timeout(now, id);
        }
        self.send_pending_operations(now, out);
    }

    /// Handles a part of a server's long answer that is not complete yet; it shows that the server
    /// is alive.
    pub fn arriving(&mut self, now: Time, out: &mut Vec<Output>) {
        self.arrived = Some(now);
        self.heard(now, out);
    }

    /// Repeats all refused requests at once, and begins again with the shortest pause. For a caller that
    /// knows that the cause is gone, because there is a new leader.
    pub fn retry_now(&mut self, now: Time, out: &mut Vec<Output>) {
        self.ready.extend(std::mem::take(&mut self.retries).into_iter().map(|(_, id)| id));
        self.ops.values_mut().for_each(|op| op.attempts = 0);
        if matches!(self.session, Session::Wanted { .. }) {
            self.session = Session::Wanted { from: now, attempts: 0 };
        }
        self.send_pending_operations(now, out);
    }

    /// Handles a server's reply to a request of the client.
    pub fn reply(&mut self, now: Time, request: u64, reply: Reply, out: &mut Vec<Output>) {
        self.link.heard(now);
        self.link.answered();
        match &reply.answer {
            Answer::Refused(refusal) if self.is_worth_retrying(&refusal.reason) => {
                self.record(EndpointResult::Refused(refusal.reason.clone()));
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

    /// Handles the client's timeouts that have passed.
    pub fn timer(&mut self, now: Time, out: &mut Vec<Output>) {
        while let Some((at, id)) = self.deadlines.first().copied()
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
                self.refused(now, "no answer to the dial", out);
            }
        }
        self.send_pending_operations(now, out);
    }

    fn record(&mut self, result: EndpointResult) {
        self.contacts.set(self.link.endpoint(), result);
    }

    fn endpoint(&self) -> String {
        self.settings.endpoints.get(self.link.endpoint()).cloned().unwrap_or_default()
    }

    /// Returns `true` if the client waits for a server's reply.
    fn is_awaiting_reply(&self) -> bool {
        !self.in_flight.is_empty() || matches!(self.session, Session::Registering { .. })
    }

    /// Connects to a server if necessary, and sends all of the client's operations that can be sent
    /// now.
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
        while let Some(id) = self.ready.pop_front() {
            self.send_operation(id, out);
            self.start_server_time_limit(now, id);
        }
        self.send_new_writes(now, out);
    }

    /// Sends the client's new writes, as far as the session and the window allow.
    fn send_new_writes(&mut self, now: Time, out: &mut Vec<Output>) {
        while let Some(id) = self.fresh.front().copied() {
            let Some(bytes) = self.ops.get(&id).map(PendingOperation::command_bytes) else {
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

    fn take_request(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    fn lowest_unacknowledged(&self, session: u64) -> u64 {
        let mut of_session = self.slots.range((session, 0)..=(session, u64::MAX));
        of_session.next().map_or(self.next_sequence, |((_, sequence), _)| *sequence)
    }

    fn send_operation(&mut self, id: OpId, out: &mut Vec<Output>) {
        let open = self.session;
        let Some(op) = self.ops.get_mut(&id).filter(|op| op.request.is_none()) else {
            return;
        };
        // The session of this sequence number is gone. The write gets a new number, unless an
        // earlier attempt may have been carried out under the old one.
        if let Some((session, _)) = op.slot
            && open != Session::Open(session)
            && !op.unknown
        {
            self.free_write_slot(id);
            self.fresh.push_front(id);
            return;
        }
        let lowest = match op.slot {
            Some((session, _)) if open == Session::Open(session) => {
                self.lowest_unacknowledged(session)
            }
            // In a session that was left, it acknowledges only what the window demands.
            slot => slot.map_or(0, |(_, sequence)| sequence.saturating_sub(WINDOW_MAX - 1)),
        };
        let request = self.take_request();
        let Some(op) = self.ops.get_mut(&id) else { return };
        let Some(body) = op.to_request(lowest, open) else {
            // Only ending a session that no longer exists needs no request.
            return self.finish_operation(id, Ok(session_ended(self.endpoint())), out);
        };
        op.sent = true;
        op.request = Some(request);
        self.in_flight.insert(request, id);
        out.push(Output::Send { request, body, op: Some(id) });
    }
}

/// Returns the result of ending a session that is not open.
const fn session_ended(contacted: String) -> Success {
    Success { answer: Answer::SessionEnded, contacted, forwarded_to: None }
}
