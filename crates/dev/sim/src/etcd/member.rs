//! The etcd API of one simulated member: a [`Backend`] for the handlers, and their background tasks.
//!
//! In production, the backend passes each operation to a `Node`. Here it puts the operation into an
//! outbox, from which [`ApiServer::send`] takes it to the member's in-process clients. Writes and
//! renewals are reported to the checkers on the way, like those of any other client.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use raftwright::internal::Users;
use raftwright::internal::budget::{Budget, Charge};
use raftwright_handlers::messages::ResponseHeader;
use raftwright_handlers::watch::{release_history, run_feed};
use raftwright_handlers::{Backend, Caller, Observation, REQUEST_TIMEOUT, Shared, Status};
use raftwright_protocol::client_core::{ClientError, Op, OpId};
use raftwright_protocol::{Answer, Consistency, Request, UserId};
use raftwright_replica::StateView;
use raftwright_replica::server::LocalClient;
use raftwright_store::{Command, Store};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::task::Task;
use crate::checkers::StartedWrite;
use crate::host::Host;
use crate::host::observed_store::ObservedStore;
use crate::lock;
use crate::probes::Probe;
use crate::world::World;

/// The client number of the background tasks. Those of the connections are higher.
const BACKGROUND: u64 = 1 << 61;

/// The handlers' part of a running member.
#[derive(Debug)]
pub(super) struct ApiServer {
    member: Arc<Member>,
    budget: Arc<Budget>,
    /// The memory of clients that are not simulated.
    pub(super) other_clients: Charge,
    background: Task<()>,
    last_connection: u64,
    open: BTreeMap<OpId, Open>,
}

/// What all connections to a member share.
#[derive(Debug)]
struct Member {
    shared: Shared,
    state: StateView<ObservedStore>,
    state_version: watch::Sender<u64>,
    outbox: Mutex<Vec<Submission>>,
}

/// A client's connection, as the handlers see it.
#[derive(Debug)]
pub(super) struct Connection {
    member: Arc<Member>,
    caller: Caller,
    number: u64,
    user: UserId,
    /// Set when the client's token expires.
    pub(super) has_expired: AtomicBool,
}

#[derive(Debug)]
struct Submission {
    op: Op,
    client: LocalClient,
    user: UserId,
    timeout: Duration,
    done: oneshot::Sender<Result<Answer, ClientError>>,
}

/// An operation that the member is working on.
#[derive(Debug)]
struct Open {
    /// `None` once the operation has been canceled.
    done: Option<oneshot::Sender<Result<Answer, ClientError>>>,
    write: Option<StartedWrite>,
    renewal: Option<Bytes>,
}

impl ApiServer {
    /// Starts the API of the member with this `state`, with `memory` bytes for its clients.
    pub(super) fn new(state: StateView<ObservedStore>, memory: usize) -> Self {
        let budget = Budget::new(memory, 1024);
        let member = Arc::new(Member {
            shared: Shared::new(&budget, 1 << 20),
            state,
            state_version: watch::Sender::new(0),
            outbox: Mutex::default(),
        });
        let own = Connection::new(&member, &budget, BACKGROUND, UserId::ROOT);
        let background = Task::new(async move {
            let release = async {
                loop {
                    release_history(&own).await;
                    sleep(Duration::from_secs(1)).await;
                }
            };
            join(run_feed(&own), release).await;
        });
        let other_clients = budget.account().charge(0);
        let (last_connection, open) = (BACKGROUND, BTreeMap::new());
        Self { member, budget, other_clients, background, last_connection, open }
    }

    pub(super) fn connect(&mut self, user: UserId) -> Arc<Connection> {
        self.last_connection += 1;
        Arc::new(Connection::new(&self.member, &self.budget, self.last_connection, user))
    }

    /// Returns `true` while a write may still be applied.
    pub(super) fn has_writes(&self) -> bool {
        self.open.values().any(|open| open.write.is_some() || open.renewal.is_some())
    }

    /// Passes the member's results to the handlers, and runs the background tasks.
    pub(super) fn receive(&mut self, world: &mut World, host: &mut Host) {
        let Some(member) = host.member() else { return };
        let version = member.replica().summary().state_version();
        self.member.state_version.send_if_modified(|old| mem::replace(old, version) != version);
        for (id, result) in host.take_handler_results() {
            // The operation may belong to the previous start of this process.
            let Some(open) = self.open.remove(&id) else { continue };
            open.finish(world, result);
        }
        self.background.step();
        world.checkers.probe_if(self.member.shared.slow_watchers() > 0, Probe::WatchBehind);
    }

    /// Passes the handlers' new operations to the member, and cancels those that were dropped.
    pub(super) fn send(&mut self, world: &mut World, host: &mut Host) {
        for Submission { op, client, user, timeout, done } in
            mem::take(&mut *lock(&self.member.outbox))
        {
            let open = Open::start(world, &op, user, done);
            let id = host.submit_for_handler(world, op, client, user, timeout.as_millis() as u64);
            self.open.insert(id, open);
        }
        for (id, open) in &mut self.open {
            if open.done.take_if(|done| done.is_closed()).is_some() {
                host.cancel_for_handler(world, *id);
            }
        }
    }

    /// Cancels all operations, because the process goes on without this member.
    pub(super) fn close(self, world: &mut World, host: &mut Host) {
        for id in self.open.into_keys() {
            host.cancel_for_handler(world, id);
        }
    }
}

impl Open {
    fn start(
        world: &mut World,
        op: &Op,
        user: UserId,
        done: oneshot::Sender<Result<Answer, ClientError>>,
    ) -> Self {
        let (now, checkers) = (world.time(), &mut world.checkers);
        let mut open = Self { done: Some(done), write: None, renewal: None };
        let command = match op {
            Op::Write(command) => {
                open.write = Some(checkers.write_started(0, now, command));
                command
            }
            Op::Send(Request::Write { command, .. })
                if matches!(Command::decode(command), Ok(Command::RenewLeases(_))) =>
            {
                checkers.renewal_started(command, now);
                open.renewal = Some(command.clone());
                command
            }
            _ => return open,
        };
        if !user.is_root() {
            checkers.limited_command_sent(command.clone());
        }
        open
    }

    fn finish(self, world: &mut World, result: Result<Answer, ClientError>) {
        let (now, checkers) = (world.time(), &mut world.checkers);
        match (&result, self.write, self.renewal) {
            (Ok(Answer::Written { at, response }), Some(write), _) => {
                checkers.check_acknowledged_write(write, now, *at, response);
            }
            (Ok(Answer::Written { at, response }), _, Some(command)) => {
                checkers.check_renewal(&command, *at, response);
            }
            (Err(error), Some(write), _) => checkers.check_failed_write(write, now, error.outcome),
            _ => {}
        }
        if let Some(done) = self.done {
            // The client may have disconnected.
            let _sent = done.send(result);
        }
    }
}

impl Connection {
    fn new(member: &Arc<Member>, budget: &Arc<Budget>, number: u64, user: UserId) -> Self {
        let caller = Caller::new(budget.account(), [127, 0, 0, 1].into());
        Self { member: Arc::clone(member), caller, number, user, has_expired: false.into() }
    }

    async fn submit(
        &self,
        client: LocalClient,
        op: Op,
        timeout: Duration,
    ) -> Result<Answer, ClientError> {
        let (done, result) = oneshot::channel();
        let user = if client == LocalClient::Urgent { UserId::ROOT } else { self.user };
        lock(&self.member.outbox).push(Submission { op, client, user, timeout, done });
        result.await.expect("a member's connections end with it")
    }

    async fn submit_write(&self, client: LocalClient, op: Op) -> Result<Bytes, ClientError> {
        match self.submit(client, op, REQUEST_TIMEOUT).await? {
            Answer::Written { response, .. } => Ok(response),
            other => panic!("a write was answered with {other:?}"),
        }
    }

    /// Calls `read` as soon as the state is readable, like `Node::read_inline`.
    async fn read_when_ready<T>(
        &self,
        client: LocalClient,
        until: Instant,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        let mut read = |store: &ObservedStore, _| store.with_store(read);
        loop {
            match self.member.state.try_read(read) {
                Ok(result) => return Ok(result),
                Err(again) => read = again,
            }
            let barrier = Op::Send(Request::Barrier(Consistency::Local));
            self.submit(client, barrier, until - Instant::now()).await?;
        }
    }
}

impl Backend for Connection {
    fn caller(&self) -> &Caller {
        &self.caller
    }

    fn shared(&self) -> &Shared {
        &self.member.shared
    }

    fn user(&self) -> UserId {
        self.user
    }

    fn users(&self) -> Arc<Users> {
        self.member.state.users()
    }

    async fn authenticate_watch(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        if self.has_expired.load(Ordering::Relaxed) {
            return Err(Status::invalid_token());
        }
        self.users().check(self.user, |_| true).map_err(Status::permission_denied)?;
        Ok(Arc::clone(self))
    }

    async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        Ok(Some(ResponseHeader { revision: revision.cast_signed(), ..Default::default() }))
    }

    async fn write(&self, command: Bytes) -> Result<Bytes, ClientError> {
        self.submit_write(LocalClient::Requests(self.number), Op::Write(command)).await
    }

    async fn write_without_session(&self, command: Bytes) -> Result<Bytes, ClientError> {
        let op = Op::Send(Request::without_session(command));
        self.submit_write(LocalClient::Renewals(self.number), op).await
    }

    async fn read<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        let (client, until) =
            (LocalClient::Requests(self.number), Instant::now() + REQUEST_TIMEOUT);
        self.submit(client, Op::Send(Request::Barrier(consistency)), REQUEST_TIMEOUT).await?;
        let result = self.read_when_ready(client, until, read).await?;
        self.users().check(self.user, |_| true).map_err(ClientError::rejected)?;
        Ok(result)
    }

    async fn read_own<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, ClientError> {
        self.read_when_ready(LocalClient::Urgent, Instant::now() + REQUEST_TIMEOUT, read).await
    }

    async fn changed(&self, version: u64) -> Result<u64, ClientError> {
        let mut versions = self.member.state_version.subscribe();
        Ok(*versions.wait_for(|it| *it != version).await.expect("the member owns the sender"))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        sleep(Duration::from_millis(1)).await;
        Ok(work())
    }

    fn record(&self, _: Observation<'_>) {}
}
