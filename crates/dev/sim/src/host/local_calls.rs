//! The server side of in-process clients, which run inside a simulated server instead of connecting
//! over the network. They submit operations through [`LocalClients`], and so do the handlers of etcd's
//! API.
//!
//! The checkers verify that a *polite* client, which has only a few requests in flight, is served
//! promptly even while the greedy client floods the server.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use raftwright_protocol::client_core::{ClientError, Op, OpId, Success};
use raftwright_protocol::{Answer, Outcome, Reason, Request, UserId};
use raftwright_replica::server::{LocalClient, LocalClients, Operation};
use raftwright_replica::{Queries, StoreHooks};

use super::{Host, Process};
use crate::host::observed_store::ObservedStore;
use crate::probes::Probe;
use crate::world::World;
use crate::world::random::random_stream;

/// A client stops counting as polite after more than this many failed operations. The server may
/// still be working on a failed operation, so the client could have many requests in flight.
const FAILURES_MAX: u32 = 8;

/// Identifies an in-process client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalCaller {
    /// The client's ID within the server.
    pub(crate) number: u64,
    /// The client's index in the simulation.
    pub(crate) index: usize,
    pub(crate) user: UserId,
    pub(crate) timeout: u64,
}

/// The result of an in-process client's operation.
pub(crate) type LocalResult = (LocalCaller, OpId, Result<Success, ClientError>);

/// The pending operations of all in-process clients in one process.
#[derive(Debug)]
pub(super) struct LocalCalls {
    pub(super) clients: LocalClients<OpId>,
    last_id: u64,
    open: BTreeMap<OpId, OpenCall>,
    /// The number of failed operations of each non-greedy client, by [`LocalCaller::number`].
    failures: BTreeMap<u64, u32>,
    /// The operations that the handlers of etcd's API have in progress.
    of_handlers: BTreeSet<OpId>,
    handler_results: Vec<(OpId, Result<Answer, ClientError>)>,
}

#[derive(Debug)]
struct OpenCall {
    caller: LocalCaller,
    /// The client's own ID for the operation.
    id: OpId,
    /// For a read, the query. The server only confirms that the read may proceed, and the client
    /// then runs the query on the state machine itself.
    query: Option<Bytes>,
    /// Whether the server must have applied this write when it responds, as for an etcd client.
    applies_locally: bool,
}

impl LocalCalls {
    pub(super) fn new(world: &World, address: String, host: usize, start: u64) -> Self {
        let random = &mut random_stream(world.plan.seed, "process", start << 16 | host as u64);
        let clients = LocalClients::new(address, random.next_u128(), random.next_u64());
        Self {
            clients,
            last_id: 0,
            open: BTreeMap::new(),
            failures: BTreeMap::new(),
            of_handlers: BTreeSet::new(),
            handler_results: Vec::new(),
        }
    }
}

impl Host {
    /// Submits an operation of a handler of etcd's API, with a timeout in milliseconds. The server must be
    /// running.
    pub(crate) fn submit_for_handler(
        &mut self,
        world: &mut World,
        op: Op,
        client: LocalClient,
        user: UserId,
        timeout: u64,
    ) -> OpId {
        world.set_current_actor(self.participant());
        let Process { local, due, .. } = self.process.as_mut().expect("the server is running");
        local.last_id += 1;
        let (id, applies_locally) = (OpId(local.last_id), matches!(op, Op::Write(_)));
        let operation = Operation {
            id,
            applies_locally,
            op,
            client,
            user,
            address: Some([10, 0, 0, local.last_id as u8 % 3].into()),
            certificate: None,
            timeout,
            wants_token: false,
            sharers: 0,
            relayed_for: None,
        };
        local.of_handlers.insert(id);
        local.clients.submit(world.now(), operation, id);
        *due = Some(world.now());
        id
    }

    /// Cancels an operation of a handler, unless it has finished.
    pub(crate) fn cancel_for_handler(&mut self, world: &mut World, id: OpId) {
        world.set_current_actor(self.participant());
        if let Some(process) = self.process.as_mut().filter(|it| it.local.of_handlers.contains(&id))
        {
            process.local.clients.cancel(world.now(), id);
            process.due = Some(world.now());
        }
    }

    /// Returns the handlers' operations that have finished since the last call.
    pub(crate) fn take_handler_results(&mut self) -> Vec<(OpId, Result<Answer, ClientError>)> {
        self.process.as_mut().map(|it| mem::take(&mut it.local.handler_results)).unwrap_or_default()
    }
}

impl Process {
    /// Submits an operation of an in-process client.
    pub(crate) fn submit_local(
        &mut self,
        world: &mut World,
        caller: LocalCaller,
        id: OpId,
        op: Op,
    ) {
        let (op, query) = match op {
            Op::Send(Request::Read { query, consistency, wait: None }) => {
                (Op::Send(Request::Barrier(consistency)), Some(query))
            }
            op => (op, None),
        };
        let LocalCaller { number, index, user, timeout } = caller;
        let local = &mut self.local;
        if index < world.first_greedy() {
            local.failures.entry(number).or_default();
        }
        local.last_id += 1;
        let key = OpId(local.last_id);
        let applies_locally = op.is_write() && !number.is_multiple_of(3);
        local.open.insert(key, OpenCall { caller, id, query, applies_locally });
        let (client, wants_token) = (LocalClient::Requests(number), number.is_multiple_of(2));
        let operation = Operation {
            id: key,
            applies_locally,
            op,
            client,
            user,
            address: (number % 4 > 0).then(|| [number as u16; 8].into()),
            certificate: raftwright_protocol::CertificateName::new("api")
                .filter(|_| number % 4 == 1),
            timeout,
            wants_token,
            sharers: 0,
            relayed_for: None,
        };
        local.clients.submit(world.now(), operation, key);
        self.due = Some(world.now());
    }

    /// Cancels all operations of a client.
    pub(crate) fn cancel_local(&mut self, world: &mut World, caller: LocalCaller) {
        for (key, _) in self.local.open.iter().filter(|(_, call)| call.caller == caller) {
            world.checkers.probe(Probe::LocalCancelled);
            self.local.clients.cancel(world.now(), *key);
            self.due = Some(world.now());
        }
        self.finish_local_calls(world);
    }

    /// Passes the queued requests of in-process clients to the server.
    pub(super) fn send_local_requests(&mut self, world: &mut World) {
        let LocalCalls { clients, failures, .. } = &mut self.local;
        let is_polite = |number| failures.get(&number).is_some_and(|count| *count <= FAILURES_MAX);
        for (origin, request) in clients.unsent_requests().filter(|(it, _)| is_polite(it.client)) {
            let may_be_rejected = self.server.apply_obstacle(world.now(), request).is_some();
            if self.server.member().is_some() && !may_be_rejected {
                world.checkers.local_request_received(origin);
            }
        }
        clients.send_requests(world.now(), 0, &mut self.server);
    }

    /// Collects the results of finished operations for the in-process clients.
    pub(super) fn finish_local_calls(&mut self, world: &mut World) {
        self.local.clients.release_applied(world.now(), &self.server);
        for (key, result) in self.local.clients.take_results().collect::<Vec<_>>() {
            if self.local.of_handlers.remove(&key) {
                self.local.handler_results.push((key, result.map(|success| success.answer)));
                continue;
            }
            let Some(OpenCall { caller, id, query, applies_locally }) =
                self.local.open.remove(&key)
            else {
                return world
                    .checkers
                    .fail("conversation", format!("local {key:?} finished twice"));
            };
            if let Ok(Success { answer: Answer::Written { at, .. }, .. }) = &result
                && applies_locally
                && let Some(member) = self.server.member().filter(|member| !member.has_left())
            {
                world.checkers.check_applied_locally(*at, member.replica().applied_index());
            }
            let result = match (result, query) {
                (Ok(success), Some(query)) => self.read_state(caller.user, &query, success),
                (result, _) => result,
            };
            if result.is_ok() {
                world.checkers.probe(Probe::LocalAnswered);
            } else if let Some(failures) = self.local.failures.get_mut(&caller.number) {
                *failures += 1;
            }
            world.local_results.push((caller, id, result));
        }
    }

    /// Runs `query` on the current state, after the server has allowed the read, and puts the
    /// result into the response. This mirrors `Node::read_inline`.
    fn read_state(
        &self,
        user: UserId,
        query: &Bytes,
        mut success: Success,
    ) -> Result<Success, ClientError> {
        if let (Answer::Read(answer), Some(member)) = (&mut success.answer, self.server.member()) {
            if let Some(at) = member.replica().status().diverged_at {
                return Err(ClientError::rejected(Reason::Diverged { at }));
            }
            let machine = member.replica().summary();
            let permits = |permissions: &_| ObservedStore::permits_query(permissions, query);
            machine.users().check(user, permits).map_err(ClientError::rejected)?;
            answer.applied = machine.applied();
            let observer = &self.resources.store_observer;
            if !observer.is_readable() {
                return Err(ClientError::new(Outcome::NotApplied, None, "the state is hidden"));
            }
            observer.read_store(|state| answer.response = state.store.query(query));
        }
        Ok(success)
    }

    /// Fails all pending operations with an unknown outcome, because the process is exiting.
    pub(super) fn abandon_local_calls(&mut self, world: &mut World) {
        for OpenCall { caller, id, .. } in mem::take(&mut self.local.open).into_values() {
            world.local_results.push((caller, id, Err(no_process(Outcome::Unknown))));
        }
    }
}

/// Returns the error for an operation whose server process is not running.
pub(crate) fn no_process(outcome: Outcome) -> ClientError {
    ClientError::new(outcome, None, "the server process is not running")
}
