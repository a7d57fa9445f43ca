//! Clients that run inside the server's process: the embedding application, and each connection of
//! a front end such as the etcd API.
//!
//! Their requests enter through [`Server::handle_request`] with a client number and a user, just
//! like requests that arrive on a socket. A [`ClientCore`] assigns sequence numbers to the writes
//! and retries rejected requests.
//!
//! Writes belong to a *session*, which deduplicates retries and limits the number of writes in
//! progress. If all clients shared one session, a write that is waiting in the fair queue would
//! delay the writes of other clients. One session per client would avoid that, but each session
//! costs a log entry. So sessions are pooled: a *lane* is a [`ClientCore`] with one session, and a
//! client borrows a lane while it has writes in progress.
//!
//! For example:
//!
//! 1. Client 1 submits 2,000 writes and borrows lane 2. The writes fill the window of that lane's
//!    session.
//! 2. Client 2 submits one write. Lane 2 is busy, so lane 3 is created, and the write does not wait
//!    behind those of client 1.
//! 3. That write completes. The next client to write reuses lane 3 and its session.

use std::collections::BTreeMap;
use std::mem;
use std::net::IpAddr;

use raftwright_core::{Index, Random, Time};
use raftwright_protocol::client_core::{
    ClientCore, ClientError, Op, OpId, Output, Ring, Settings, Success,
};
use raftwright_protocol::wire::COMMAND_BYTES_MAX;
use raftwright_protocol::{
    Answer, CertificateName, ClientId, Outcome, Reason, Rejection, Reply, Request, UserId,
};

use super::{LOCAL, Server};
use crate::replica::{Origin, URGENT};

/// Maximum number of lanes. If more clients write at the same time, they share lanes.
const LANES_MAX: usize = 64;

/// Index of the lane for the client [`URGENT`].
const URGENT_LANE: usize = 0;
/// Index of the lane for all operations that need no session.
const READ_LANE: usize = 1;
/// Index of the first lane that clients borrow for writes.
const FIRST_WRITE_LANE: usize = 2;

/// Default timeout of a lane, in milliseconds. It only determines the ping interval, because each
/// operation has its own timeout.
const LANE_TIMEOUT: u64 = 5000;

/// A client inside the process, as the fair queue distinguishes it. The numbers are from 1 to 2^62 - 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalClient {
    /// Bypasses the fair queue.
    Urgent,
    /// The requests of the client with this number.
    Requests(u64),
    /// The lease renewals of that client, which must not wait behind its other requests.
    Renewals(u64),
}

impl LocalClient {
    /// Returns the value of [`Origin::client`], which is also sent with a forwarded request.
    const fn number(self) -> u64 {
        match self {
            Self::Urgent => URGENT,
            Self::Requests(number) => number,
            Self::Renewals(number) => number | 1 << 62,
        }
    }
}

/// Says where the reply to a request goes. The server only knows it as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// To the operation that is [relayed](Operation::relayed_for).
    Relayed(OpId),
    /// To the lane that knows the request by `number`. See [`Operation::applies_locally`].
    Lane { lane: usize, number: u64, applies_locally: bool },
}

impl Route {
    const RELAYED: u64 = 1 << 63;
    const APPLIES_LOCALLY: u64 = 1 << 62;

    const fn encode(self) -> u64 {
        match self {
            Self::Relayed(id) => Self::RELAYED | id.0,
            Self::Lane { lane, number, applies_locally } => {
                let flag = if applies_locally { Self::APPLIES_LOCALLY } else { 0 };
                flag | (number * LANES_MAX as u64 + lane as u64)
            }
        }
    }

    const fn decode(request: u64) -> Self {
        if request & Self::RELAYED != 0 {
            return Self::Relayed(OpId(request & !Self::RELAYED));
        }
        Self::Lane {
            lane: request as usize % LANES_MAX,
            number: (request & !Self::APPLIES_LOCALLY) / LANES_MAX as u64,
            applies_locally: request & Self::APPLIES_LOCALLY != 0,
        }
    }
}

/// An operation submitted by a client inside the process.
#[derive(Debug)]
pub struct Operation {
    /// ID of the operation. IDs must not be reused.
    pub id: OpId,
    /// The operation to perform.
    pub op: Op,
    /// The client under which the fair queue schedules the operation.
    pub client: LocalClient,
    /// User whose permissions apply.
    pub user: UserId,
    /// The IP address of the remote client on whose behalf the process acts, if any.
    pub address: Option<IpAddr>,
    /// The name in that client's certificate, if any.
    pub certificate: Option<CertificateName>,
    /// Timeout in milliseconds.
    pub timeout: u64,
    /// `true` if the client may later look up the result of a write whose outcome is unknown. If
    /// `false`, the error for such a write carries no lookup token.
    pub wants_token: bool,
    /// If `true`, a write completes only once this member has applied it too, and the operation is
    /// rejected if this member [could not do that](Server::apply_obstacle).
    pub applies_locally: bool,
    /// Number of additional reads by the same client that share the result of this read.
    pub sharers: u32,
    /// Set if this is an [`Op::Send`] on behalf of a client in another process. That client handles
    /// sessions, timeouts and retries itself, so the request is sent only once and any reply counts
    /// as success.
    pub relayed_for: Option<ClientId>,
}

/// Runs the operations of the clients inside a process. The caller attaches a token of type `T` to
/// each operation, and gets it back with the result.
#[derive(Debug)]
pub struct LocalClients<T> {
    address: String,
    secret: u128,
    owner: ClientId,
    random: Random,
    lanes: Vec<ClientCore>,
    /// For each client with writes in progress: its lane and the number of those writes.
    writers: BTreeMap<u64, (usize, usize)>,
    open: Ring<OpId, Open<T>>,
    relayed: BTreeMap<OpId, (T, Origin)>,
    /// The replies that wait for this member to apply an index, by request number. Their lanes have
    /// not seen them yet, so the operations can still time out or be canceled.
    held: BTreeMap<u64, (Index, Reply)>,
    /// The applied index at the last call of [`Self::release_applied`].
    applied: Index,
    outputs: Vec<Output>,
    /// Requests to pass to the server. `None` cancels the earlier request with the same origin.
    requests: Vec<(Origin, Option<Request>)>,
    done: Vec<(T, Result<Success, ClientError>)>,
}

/// An operation in progress on a lane.
#[derive(Debug)]
struct Open<T> {
    token: T,
    lane: usize,
    applies_locally: bool,
    /// Origin of the operation's latest request. The request number is 0 until the first request is
    /// sent.
    origin: Origin,
}

impl<T> LocalClients<T> {
    /// Creates the local clients for the server at `address`. `secret` must be random, because it
    /// identifies the owner of their sessions.
    #[must_use]
    pub fn new(address: String, secret: u128, seed: u64) -> Self {
        let mut clients = Self {
            address,
            secret,
            owner: ClientId::of_secret(secret),
            random: Random::new(seed),
            lanes: Vec::new(),
            writers: BTreeMap::new(),
            open: Ring::default(),
            relayed: BTreeMap::new(),
            held: BTreeMap::new(),
            applied: Index(0),
            outputs: Vec::new(),
            requests: Vec::new(),
            done: Vec::new(),
        };
        for _ in 0..FIRST_WRITE_LANE {
            clients.add_lane();
        }
        clients
    }

    /// Starts an operation. [`Self::take_results`] later returns its result together with `token`.
    pub fn submit(&mut self, now: Time, operation: Operation, token: T) {
        let Operation { id, op, client, user, timeout, wants_token, sharers, relayed_for, .. } =
            operation;
        let (client, address, certificate) =
            (client.number(), operation.address, operation.certificate);
        if let Some(owner) = relayed_for
            && let Op::Send(request) = op
        {
            let number = Route::Relayed(id).encode();
            let origin = Origin {
                request: number,
                client,
                user,
                address,
                certificate,
                owner,
                ..self.origin()
            };
            self.relayed.insert(id, (token, origin));
            return self.requests.push((origin, Some(request)));
        }

        let lane = if client == URGENT {
            URGENT_LANE
        } else if op.is_write() {
            self.borrow_lane(client)
        } else {
            READ_LANE
        };
        let origin = Origin { client, user, address, certificate, sharers, ..self.origin() };
        let applies_locally = operation.applies_locally;
        self.open.insert(id, Open { token, lane, applies_locally, origin });
        self.in_lane(now, lane, |core, out| core.submit_within(now, timeout, id, op, out));
        if !wants_token {
            self.lanes[lane].waive_token(id);
        }
    }

    /// Cancels an operation whose caller is no longer waiting. If the request is still in the fair
    /// queue, it is not executed.
    pub fn cancel(&mut self, now: Time, id: OpId) {
        if let Some((_, origin)) = self.relayed.remove(&id) {
            self.requests.push((origin, None));
        } else if let Some(lane) = self.open.get(&id).map(|open| open.lane) {
            self.in_lane(now, lane, |core, out| core.cancel(now, id, out));
        }
    }

    /// Handles the server's reply to a request.
    pub fn handle_reply(&mut self, now: Time, request: u64, reply: Reply) {
        match Route::decode(request) {
            Route::Relayed(id) => {
                let Some((token, _)) = self.relayed.remove(&id) else { return };
                let Reply { answer, forwarded_to } = reply;
                let success = Success { answer, contacted: self.address.clone(), forwarded_to };
                self.done.push((token, Ok(success)));
            }
            Route::Lane { lane, number, applies_locally } => match reply.answer {
                Answer::Written { at, .. } if applies_locally && at.index > self.applied => {
                    self.held.insert(request, (at.index, reply));
                }
                _ => self.in_lane(now, lane, |core, out| core.reply(now, number, reply, out)),
            },
        }
    }

    /// Completes the writes that this member has applied by now. Call this before
    /// [`Self::take_results`].
    pub fn release_applied(&mut self, now: Time, server: &Server) {
        let Some(member) = server.member() else { return };
        let mut applied = member.replica().applied_index();
        // A member that has left will never apply them. No later request may miss them, so its state
        // must not be read any more.
        if member.has_left() && self.held.values().any(|(at, _)| *at > applied) {
            member.replica().hide_state();
            applied = Index(u64::MAX);
        }
        if mem::replace(&mut self.applied, applied) < applied {
            let due: Vec<_> = self.held.extract_if(.., |_, (at, _)| *at <= applied).collect();
            for (request, (_, reply)) in due {
                self.handle_reply(now, request, reply);
            }
        }
    }

    /// Resends the open requests after the runtime has replaced the [`Server`], because the new
    /// server does not know about them. Relayed requests are not resent, and fail with an unknown
    /// outcome.
    pub fn handle_new_server(&mut self, now: Time) {
        self.requests.clear();
        self.held.clear();
        self.applied = Index(0);
        for (token, _) in mem::take(&mut self.relayed).into_values() {
            let error =
                ClientError::new(Outcome::Unknown, None, "the server restarted before it replied");
            self.done.push((token, Err(error)));
        }
        self.in_busy_lanes(now, |core, out| core.disconnected(now, out));
    }

    /// Fails the open operations with the description `what`, because the node stops for good.
    pub fn handle_stop(&mut self, now: Time, what: &str) {
        self.in_busy_lanes(now, |core, out| core.fail_all(what, out));
    }

    /// Retries rejected requests immediately, because a new leader was elected. Leases start
    /// counting down again under the new leader, so a lease renewal must not wait for its backoff.
    pub fn handle_new_leader(&mut self, now: Time) {
        self.in_busy_lanes(now, |core, out| core.retry_now(now, out));
    }

    /// Returns the time at which [`Self::send_requests`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.lanes.iter().filter_map(ClientCore::next_deadline).min()
    }

    /// Returns `true` if there are requests for the server.
    #[must_use]
    pub const fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns the requests that have not been passed to the server yet. The
    /// simulator uses this for its checks.
    pub fn unsent_requests(&self) -> impl Iterator<Item = (&Origin, &Request)> {
        self.requests.iter().filter_map(|(origin, request)| Some((origin, request.as_ref()?)))
    }

    /// Handles expired timers, then passes all queued requests to the server. `since_us` is their
    /// arrival time in microseconds, which is used for latency metrics.
    pub fn send_requests(&mut self, now: Time, since_us: u64, server: &mut Server) {
        self.in_busy_lanes(now, |core, out| {
            if core.next_deadline().is_some_and(|deadline| deadline <= now) {
                core.timer(now, out);
            }
        });
        for (origin, request) in mem::take(&mut self.requests) {
            let Some(request) = request else {
                server.withdraw_request(origin);
                continue;
            };
            if let Route::Lane { applies_locally: true, .. } = Route::decode(origin.request)
                && let Some(what) = server.apply_obstacle(now, &request)
            {
                let answer = Rejection::not_applied(Reason::CannotApply { what }).into();
                self.handle_reply(now, origin.request, Reply { answer, forwarded_to: None });
            } else {
                server.handle_request(Origin { since_us, ..origin }, request);
            }
        }
    }

    /// Removes and returns the results of completed operations.
    pub fn take_results(&mut self) -> impl Iterator<Item = (T, Result<Success, ClientError>)> {
        self.done.drain(..)
    }

    /// Returns the origin of a request that this process makes on its own behalf.
    fn origin(&self) -> Origin {
        Origin { connection: LOCAL, client: URGENT, owner: self.owner, ..Origin::default() }
    }

    fn add_lane(&mut self) {
        self.lanes.push(ClientCore::new(Settings {
            endpoints: vec![self.address.clone()],
            timeout: LANE_TIMEOUT,
            one_shot: false,
            command_bytes_max: COMMAND_BYTES_MAX,
            seed: self.random.next_u64(),
            secret: self.secret,
        }));
    }

    /// Returns the lane for a client's next write: the lane that the client has already borrowed,
    /// or else the least busy lane.
    fn borrow_lane(&mut self, client: u64) -> usize {
        if let Some((lane, writes)) = self.writers.get_mut(&client) {
            *writes += 1;
            return *lane;
        }
        let all_are_busy = self.lanes[FIRST_WRITE_LANE..].iter().all(|core| core.pending() > 0);
        if all_are_busy && self.lanes.len() < LANES_MAX {
            self.add_lane();
        }
        let lanes = FIRST_WRITE_LANE..self.lanes.len();
        let lane = lanes.min_by_key(|lane| self.lanes[*lane].pending()).unwrap_or(FIRST_WRITE_LANE);
        self.writers.insert(client, (lane, 1));
        lane
    }

    /// Calls `act` on each lane that has pending operations.
    fn in_busy_lanes(&mut self, now: Time, act: impl Fn(&mut ClientCore, &mut Vec<Output>)) {
        for lane in 0..self.lanes.len() {
            if self.lanes[lane].pending() > 0 {
                self.in_lane(now, lane, &act);
            }
        }
    }

    /// Calls `act` with the [`ClientCore`] of a lane, and executes the outputs. Dials and pings
    /// succeed immediately, because the server is in this process.
    fn in_lane(
        &mut self,
        now: Time,
        lane: usize,
        act: impl FnOnce(&mut ClientCore, &mut Vec<Output>),
    ) {
        let Some(core) = self.lanes.get_mut(lane) else { return };
        let mut outputs = mem::take(&mut self.outputs);
        let mut next = Vec::new();
        act(core, &mut outputs);
        while !outputs.is_empty() {
            for output in outputs.drain(..) {
                match output {
                    Output::Dial(_) => self.lanes[lane].connected(now, &mut next),
                    Output::Ping(_) => self.lanes[lane].heard(now, &mut next),
                    Output::Send { request, body, op } => self.send(lane, request, body, op),
                    Output::Done(id, result) => self.finish(id, result.map(|success| *success)),
                    Output::Close | Output::Notice(_) => {}
                }
            }
            outputs.append(&mut next);
        }
        self.outputs = outputs;
    }

    /// Queues a lane's request for the server.
    fn send(&mut self, lane: usize, number: u64, body: Request, op: Option<OpId>) {
        let route = |applies_locally| Route::Lane { lane, number, applies_locally }.encode();
        let origin = if let Some(open) = op.and_then(|op| self.open.get_mut(&op)) {
            open.origin.request = route(open.applies_locally);
            open.origin
        } else {
            // A request that belongs to no operation, such as a session registration, is sent on
            // behalf of this process, which owns all sessions. It is rejected if the writes of its
            // lane would be, because they would otherwise time out while they wait for their session.
            let mut waiting = self.open.values().filter(|open| open.lane == lane);
            Origin { request: route(waiting.all(|open| open.applies_locally)), ..self.origin() }
        };
        self.requests.push((origin, Some(body)));
    }

    /// Completes an operation, and releases its lane if this was the client's last write in
    /// progress.
    fn finish(&mut self, id: OpId, result: Result<Success, ClientError>) {
        let Some(Open { token, lane, origin, .. }) = self.open.remove(&id) else { return };
        if lane >= FIRST_WRITE_LANE
            && let Some((_, writes)) = self.writers.get_mut(&origin.client)
        {
            *writes -= 1;
            if *writes == 0 {
                self.writers.remove(&origin.client);
            }
        }
        // The failed operation's request may still be in the fair queue, so cancel it.
        if result.is_err() && origin.request != 0 {
            self.held.remove(&origin.request);
            self.requests.push((origin, None));
        }
        self.done.push((token, result));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftwright_protocol::session::SessionPosition;

    use super::*;

    struct Clients(LocalClients<()>, u64);

    impl Clients {
        fn new() -> Self {
            Self(LocalClients::new(":1".into(), 7, 7), 0)
        }

        fn write(&mut self, client: u64) -> OpId {
            self.1 += 1;
            let id = OpId(self.1);
            let op = Op::Write(Bytes::from_static(b"beer"));
            let user = UserId::ROOT;
            let wants_token = true;
            let write = Operation {
                id,
                op,
                client: if client == URGENT {
                    LocalClient::Urgent
                } else {
                    LocalClient::Requests(client)
                },
                user,
                address: None,
                certificate: None,
                timeout: 5000,
                wants_token,
                applies_locally: true,
                sharers: 0,
                relayed_for: None,
            };
            self.0.submit(Time(0), write, ());
            id
        }

        /// Replies to the only queued request, and returns that request.
        fn answer(&mut self, answer: impl Into<Answer>) -> (Origin, Option<Request>) {
            let [(origin, request)] =
                mem::take(&mut self.0.requests).try_into().expect("exactly one queued request");
            let reply = Reply { answer: answer.into(), forwarded_to: None };
            self.0.handle_reply(Time(0), origin.request, reply);
            (origin, request)
        }
    }

    #[test]
    fn a_write_does_not_wait_for_the_window_of_another_client() {
        for client in [2, URGENT] {
            let mut clients = Clients::new();
            for _ in 0..2000 {
                clients.write(1);
            }
            clients.answer(Answer::Registered { session: 2 });
            assert!(mem::take(&mut clients.0.requests).len() < 2000);
            clients.write(client);
            clients.answer(Answer::Registered { session: 3 });
            let (origin, request) = clients.answer(Rejection::not_applied(Reason::NoLeader));
            assert!(matches!(
                request,
                Some(Request::Write { position: Some(SessionPosition { session: 3, .. }), .. })
            ));
            assert_eq!(origin.client, client);
        }
    }

    #[test]
    fn a_cancelled_write_is_withdrawn_and_the_next_client_gets_its_session() {
        let mut clients = Clients::new();
        let id = clients.write(1);
        clients.answer(Answer::Registered { session: 2 });
        clients.0.cancel(Time(0), id);
        clients.write(2);
        let [
            (sent, _),
            (withdrawn, None),
            (_, Some(Request::Write { position: Some(SessionPosition { session: 2, .. }), .. })),
        ] = clients.0.requests[..]
        else {
            panic!("{:?}", clients.0.requests)
        };
        assert_eq!(sent, withdrawn);
    }

    #[test]
    fn a_write_that_this_member_has_not_applied_ends_with_an_unknown_outcome() {
        let mut clients = Clients::new();
        let id = clients.write(1);
        clients.answer(Answer::Registered { session: 2 });
        let at = raftwright_core::LogId::new(3, 1);
        clients.answer(Answer::Written { at, response: Bytes::new() });
        assert_eq!(clients.0.take_results().count(), 0);
        clients.0.cancel(Time(0), id);
        let ((), result) = clients.0.take_results().next().expect("a result");
        assert_eq!(result.expect_err("canceled").outcome, Outcome::Unknown);
        assert!(clients.0.held.is_empty());
    }

    #[test]
    fn a_relayed_request_is_sent_once_and_owns_no_session_of_the_process() {
        let mut clients = Clients::new();
        let owner = ClientId::of_secret(8);
        let op = Op::Send(Request::EndSession { session: 2 });
        let relayed = Operation {
            id: OpId(1),
            op,
            client: LocalClient::Requests(2),
            user: UserId::ANONYMOUS,
            timeout: 1,
            address: None,
            certificate: None,
            wants_token: false,
            applies_locally: false,
            sharers: 0,
            relayed_for: Some(owner),
        };
        clients.0.submit(Time(0), relayed, ());
        let (origin, _) = clients.answer(Rejection::not_applied(Reason::NoLeader));
        assert_eq!((origin.owner, origin.user), (owner, UserId::ANONYMOUS));
        assert_eq!(clients.0.take_results().count(), 1);
        assert_eq!(clients.0.next_deadline(), None);
    }

    #[test]
    fn a_new_leader_ends_the_retry_backoff() {
        let mut clients = Clients::new();
        clients.write(URGENT);
        // The first iteration rejects the session registration, and the second rejects the write.
        for _ in 0..2 {
            clients.answer(Rejection::not_applied(Reason::NoLeader));
            assert!(!clients.0.has_requests());
            clients.0.handle_new_leader(Time(0));
            clients.answer(Answer::Registered { session: 2 });
        }
    }
}
