//! The clients inside the process of a server: its program, and each connection of a front end.
//!
//! Their operations enter the server like those of a client with a socket: with a client and a user, through
//! [`Server::handle_request`]. [`ClientCore`] numbers the writes and repeats what was refused.
//!
//! A session limits its writes in progress, so a write that waits for its turn would delay later writes of the same
//! session. A session for each connection would avoid that, but cost a log entry for each. So there is a pool of
//! *lanes*, each a [`ClientCore`] with one session. A client borrows a lane while it has writes in progress.

use std::collections::BTreeMap;
use std::mem;

use raftwright_core::{Random, Time};
use raftwright_protocol::client_core::{
    ClientCore, ClientError, Op, OpId, Output, Settings, Success,
};
use raftwright_protocol::wire::COMMAND_BYTES_MAX;
use raftwright_protocol::{ClientId, Outcome, Reply, Request, UserId};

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

/// Bit that marks the number of a relayed request. The other bits are the number of its operation.
const RELAYED: u64 = 1 << 63;

/// Milliseconds from which a lane derives the interval of its pings. Each operation has a time limit of its own.
const LANE_TIMEOUT: u64 = 5000;

/// An operation of a client inside the process.
#[derive(Debug)]
pub struct Operation {
    /// Number of the operation. No number is used twice.
    pub id: OpId,
    /// The operation to carry out.
    pub op: Op,
    /// Number of the client in the fair queue: from 1 to 2^62, or [`URGENT`].
    pub client: u64,
    /// User whose permissions apply.
    pub user: UserId,
    /// Time limit in milliseconds.
    pub timeout: u64,
    /// `true` if the client may ask for the result of a write after an unknown outcome.
    pub wants_token: bool,
    /// Number of further reads of the client that this read also answers.
    pub sharers: u32,
    /// Set if this is an [`Op::Send`] on behalf of a client in another process. That client has its own sessions,
    /// time limit and retries. So the request is sent once, and any reply counts as a success.
    pub relayed_for: Option<ClientId>,
}

/// Runs the operations of the clients inside a process. Each has a token `T`, which comes back with its result.
#[derive(Debug)]
pub struct LocalClients<T> {
    address: String,
    secret: u128,
    owner: ClientId,
    random: Random,
    lanes: Vec<ClientCore>,
    /// For each client with writes in progress: its lane, and the number of these writes.
    writers: BTreeMap<u64, (usize, usize)>,
    open: BTreeMap<OpId, Open<T>>,
    relayed: BTreeMap<OpId, (T, Origin)>,
    outputs: Vec<Output>,
    /// Requests for the server. `None` withdraws the earlier request with that origin.
    requests: Vec<(Origin, Option<Request>)>,
    done: Vec<(T, Result<Success, ClientError>)>,
}

/// An operation in progress on a lane.
#[derive(Debug)]
struct Open<T> {
    token: T,
    lane: usize,
    /// Origin of the last request; its number is 0 before the first.
    origin: Origin,
}

impl<T> LocalClients<T> {
    /// Creates the clients of the server at `address`. `secret` must be random: it identifies the owner of their
    /// sessions.
    #[must_use]
    pub fn new(address: String, secret: u128, seed: u64) -> Self {
        let mut clients = Self {
            address,
            secret,
            owner: ClientId::of_secret(secret),
            random: Random::new(seed),
            lanes: Vec::new(),
            writers: BTreeMap::new(),
            open: BTreeMap::new(),
            relayed: BTreeMap::new(),
            outputs: Vec::new(),
            requests: Vec::new(),
            done: Vec::new(),
        };
        for _ in 0..FIRST_WRITE_LANE {
            clients.add_lane();
        }
        clients
    }

    /// Begins an operation.
    pub fn submit(&mut self, now: Time, operation: Operation, token: T) {
        let Operation { id, op, client, user, timeout, wants_token, sharers, relayed_for } =
            operation;
        if let Some(owner) = relayed_for
            && let Op::Send(request) = op
        {
            let origin = Origin { request: RELAYED | id.0, client, user, owner, ..self.origin() };
            self.relayed.insert(id, (token, origin));
            return self.requests.push((origin, Some(request)));
        }
        let lane = match op {
            _ if client == URGENT => URGENT_LANE,
            _ if op.is_write() => self.borrow_lane(client),
            _ => READ_LANE,
        };
        let origin = Origin { client, user, sharers, ..self.origin() };
        self.open.insert(id, Open { token, lane, origin });
        self.in_lane(now, lane, |core, out| core.submit_within(now, timeout, id, op, out));
        if !wants_token {
            self.lanes[lane].waive_token(id);
        }
    }

    /// Cancels an operation whose caller has gone. It is not carried out if it still waits for its turn.
    pub fn cancel(&mut self, now: Time, id: OpId) {
        if let Some((_, origin)) = self.relayed.remove(&id) {
            self.requests.push((origin, None));
        } else if let Some(lane) = self.open.get(&id).map(|open| open.lane) {
            self.in_lane(now, lane, |core, out| core.cancel(now, id, out));
        }
    }

    /// Handles the server's reply to a request.
    pub fn handle_reply(&mut self, now: Time, request: u64, reply: Reply) {
        if request & RELAYED != 0 {
            let Some((token, _)) = self.relayed.remove(&OpId(request & !RELAYED)) else { return };
            let Reply { answer, forwarded_to } = reply;
            let success = Success { answer, contacted: self.address.clone(), forwarded_to };
            return self.done.push((token, Ok(success)));
        }
        let number = request / LANES_MAX as u64;
        let lane = request as usize % LANES_MAX;
        self.in_lane(now, lane, |core, out| core.reply(now, number, reply, out));
    }

    /// Repeats the open requests after a new run of the server has begun, because that run does not know them.
    /// Relayed requests fail with an unknown outcome instead.
    pub fn handle_new_server(&mut self, now: Time) {
        self.requests.clear();
        for (token, _) in mem::take(&mut self.relayed).into_values() {
            let error = ClientError::new(Outcome::Unknown, None, "the server has started anew");
            self.done.push((token, Err(error)));
        }
        self.in_busy_lanes(now, |core, out| core.disconnected(now, out));
    }

    /// Repeats the refused requests at once. The cluster time runs again under the new leader, so a lease renewal
    /// must not wait for its backoff.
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

    /// Returns the origins of the requests that were not passed to the server yet, for the simulator's checks.
    pub fn unsent_requests(&self) -> impl Iterator<Item = &Origin> {
        self.requests.iter().filter_map(|(origin, request)| request.as_ref().and(Some(origin)))
    }

    /// Handles the timeouts that have passed, and passes all requests to the server. `since_us` is their time of
    /// arrival, for measurements.
    pub fn send_requests(&mut self, now: Time, since_us: u64, server: &mut Server) {
        self.in_busy_lanes(now, |core, out| {
            if core.next_deadline().is_some_and(|deadline| deadline <= now) {
                core.timer(now, out);
            }
        });
        for (origin, request) in self.requests.drain(..) {
            match request {
                Some(request) => server.handle_request(Origin { since_us, ..origin }, request),
                None => server.withdraw_request(origin),
            }
        }
    }

    /// Removes and returns the operations that have ended.
    pub fn take_results(&mut self) -> impl Iterator<Item = (T, Result<Success, ClientError>)> {
        self.done.drain(..)
    }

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

    /// Returns the lane for another write of a client: the lane that it has borrowed, or else the least busy one.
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

    fn in_busy_lanes(&mut self, now: Time, act: impl Fn(&mut ClientCore, &mut Vec<Output>)) {
        for lane in 0..self.lanes.len() {
            if self.lanes[lane].pending() > 0 {
                self.in_lane(now, lane, &act);
            }
        }
    }

    /// Calls `act` with the [`ClientCore`] of a lane, and carries out its outputs. Dials and pings succeed at once,
    /// because the server is in this process.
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
                    Output::Send { request, body, op } => {
                        self.send(request * LANES_MAX as u64 + lane as u64, body, op);
                    }
                    Output::Done(id, result) => self.finish(id, result.map(|success| *success)),
                    Output::Close | Output::Notice(_) => {}
                }
            }
            outputs.append(&mut next);
        }
        self.outputs = outputs;
    }

    fn send(&mut self, request: u64, body: Request, op: Option<OpId>) {
        // A request without an operation, such as a registration, is sent as this process, which owns all sessions.
        let mut own = self.origin();
        let open = op.and_then(|op| self.open.get_mut(&op));
        let origin = open.map_or(&mut own, |open| &mut open.origin);
        origin.request = request;
        self.requests.push((*origin, Some(body)));
    }

    fn finish(&mut self, id: OpId, result: Result<Success, ClientError>) {
        let Some(Open { token, lane, origin }) = self.open.remove(&id) else { return };
        if lane >= FIRST_WRITE_LANE
            && let Some((_, writes)) = self.writers.get_mut(&origin.client)
        {
            *writes -= 1;
            if *writes == 0 {
                self.writers.remove(&origin.client);
            }
        }
        if result.is_err() && origin.request != 0 {
            self.requests.push((origin, None));
        }
        self.done.push((token, result));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftwright_protocol::{Answer, Reason, Refusal};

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
                client,
                user,
                timeout: 5000,
                wants_token,
                sharers: 0,
                relayed_for: None,
            };
            self.0.submit(Time(0), write, ());
            id
        }

        /// Answers the only request, and returns it.
        fn answer(&mut self, answer: impl Into<Answer>) -> (Origin, Option<Request>) {
            let [(origin, request)] = mem::take(&mut self.0.requests).try_into().expect("one");
            let reply = Reply { answer: answer.into(), forwarded_to: None };
            self.0.handle_reply(Time(0), origin.request, reply);
            (origin, request)
        }
    }

    #[test]
    fn a_write_does_not_wait_for_the_window_of_another_client() {
        for client in [2, URGENT] {
            let mut clients = Clients::new();
            (0..2000).for_each(|_| _ = clients.write(1));
            clients.answer(Answer::Registered { session: 2 });
            assert!(mem::take(&mut clients.0.requests).len() < 2000);
            clients.write(client);
            clients.answer(Answer::Registered { session: 3 });
            let (origin, request) = clients.answer(Refusal::not_applied(Reason::NoLeader));
            assert!(matches!(request, Some(Request::Write { session: 3, .. })));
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
        let [(sent, _), (withdrawn, None), (_, Some(Request::Write { session: 2, .. }))] =
            clients.0.requests[..]
        else {
            panic!("{:?}", clients.0.requests)
        };
        assert_eq!(sent, withdrawn);
    }

    #[test]
    fn a_relayed_request_is_sent_once_and_owns_no_session_of_the_process() {
        let mut clients = Clients::new();
        let owner = ClientId::of_secret(8);
        let op = Op::Send(Request::EndSession { session: 2 });
        let relayed = Operation {
            id: OpId(1),
            op,
            client: 2,
            user: UserId::ANONYMOUS,
            timeout: 1,
            wants_token: false,
            sharers: 0,
            relayed_for: Some(owner),
        };
        clients.0.submit(Time(0), relayed, ());
        let (origin, _) = clients.answer(Refusal::not_applied(Reason::NoLeader));
        assert_eq!((origin.owner, origin.user), (owner, UserId::ANONYMOUS));
        assert_eq!(clients.0.take_results().count(), 1);
        assert_eq!(clients.0.next_deadline(), None);
    }

    #[test]
    fn a_new_leader_ends_the_pause_after_a_refusal() {
        let mut clients = Clients::new();
        clients.write(URGENT);
        // First the registration is refused, and then the write.
        for _ in 0..2 {
            clients.answer(Refusal::not_applied(Reason::NoLeader));
            assert!(!clients.0.has_requests());
            clients.0.handle_new_leader(Time(0));
            clients.answer(Answer::Registered { session: 2 });
        }
    }
}
