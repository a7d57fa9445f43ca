//! The handle of a running node.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::format::commands_version;
use raftwright_protocol::users::{Access, Permissions, Scope};
use raftwright_protocol::{
    Address, Answer, Consistency, IdempotencyKey, Outcome, Request, UserId, WaitCondition,
};
use raftwright_server::replica::URGENT;
use raftwright_server::users::Users;
use raftwright_server::{DiskStateMachine, StateMachine, StateView};
use tokio::sync::{mpsc, watch};

use crate::batch::Submission;
use crate::budget::Budget;
use crate::clients::admin::{Admin, PROGRAM, take, timeout_ms};
use crate::clients::encoding::take_response;
use crate::clients::pending::{Pending, Reading, block_on, ended_error};
use crate::clients::remote_client::ClientOptions;
use crate::event::{NodeRequest, ReactorEvent};
use crate::health::Checks;
use crate::join::Join;
use crate::observe::Observed;
use crate::runtime::node_threads::End;
use crate::runtime::stopping;
use crate::security::policy::Security;
use crate::workers::readers::Readers;
use crate::{Changes, Failure, JoinToken, Leadership, Membership};

/// A running member of a cluster. Clones are cheap and refer to the same node.
///
/// All functions may be called in any thread, inside and outside of a runtime, and never block it.
/// Outside, use [`Pending::wait`] and [`block_on`].
///
/// [`Admin`] has its requests about the cluster itself, such as the status and changes of members.
///
/// When the last clone is dropped, the node ends like after [`Node::stop`]. A start with its directory waits for that.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Node")]
pub struct Node<M> {
    pub(crate) shared: Arc<SharedHandle>,
    state: StateView<M>,
    #[deref]
    pub(crate) admin: Admin,
}

/// What the handles of a node share with it, and with each other.
#[derive(Debug)]
pub(crate) struct SharedHandle {
    /// Sends requests to the event loop.
    pub(crate) events: mpsc::UnboundedSender<ReactorEvent>,
    /// Gets the result of the node when it ends.
    pub(crate) end: watch::Receiver<End>,
    pub(crate) security: Arc<Security>,
    pub(crate) address: Address,
    pub(crate) observed: Arc<Observed>,
    pub(crate) budget: Arc<Budget>,
    /// Runtime and limits for health checks.
    pub(crate) checks: Checks,
    /// The last client number that `for_new_client` has assigned.
    pub(crate) last_client: AtomicU64,
    pub(crate) readers: Readers,
}

impl<M: StateMachine> Node<M> {
    pub(crate) fn new(shared: SharedHandle, state: StateView<M>) -> Self {
        let shared = Arc::new(shared);
        let node = Arc::clone(&shared);
        Self { shared, state, admin: Admin::new(move |submission| node.submit(submission)) }
    }

    pub(crate) fn with(&self, change: impl FnOnce(&mut Admin)) -> Self {
        let mut node = self.clone();
        change(&mut node.admin);
        node
    }

    /// Returns a handle whose operations have this time limit, with all their attempts. Without it, the
    /// limit is five seconds.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|admin| admin.timeout = timeout)
    }

    /// Returns a handle that acts for this user: its operations need the user's permissions.
    #[must_use]
    pub fn as_user(&self, user: UserId) -> Self {
        self.with(|admin| admin.user = user)
    }

    /// Returns the user for whom this handle acts.
    #[must_use]
    pub const fn user(&self) -> UserId {
        self.admin.user
    }

    /// Returns the users and roles that this node knows. They are never older than data that was read before
    /// this call.
    #[must_use]
    pub fn users(&self) -> Arc<Users> {
        self.state.users()
    }

    /// Sends a command to the leader, which may be this node. Completes with the response of the state
    /// machine, when a majority has the command on disk and the leader has applied it. The command
    /// takes effect once, however often it had to be sent. Dropping the result does not cancel it. An
    /// encoded command may have 16 MiB.
    ///
    /// # Errors
    /// [`ClientError::outcome`] says if the command may have been applied. It is [`Outcome::NotApplied`] for a command
    /// that cannot be encoded, and [`Outcome::Applied`] if only its response cannot be encoded or decoded. In both cases,
    /// the source of the error is the [`CodecError`](crate::CodecError).
    pub fn write(&self, command: M::Command) -> Pending<M::Response> {
        self.submit_command(&command, take_response)
    }

    /// Like [`Self::write`], but applies the command only if this handle's user has not used `key` within the key's
    /// retention. A repeat gets the first response, at any member and after any restart. Use it when your own caller
    /// may send a request twice, for example with the HTTP header `Idempotency-Key`.
    ///
    /// The command must encode to the same bytes in each call. The cluster stores 64 MiB of keys and responses for all
    /// users together, and counts 256 bytes for each key.
    ///
    /// # Errors
    /// [`ClientError::outcome`] is about this call only: an earlier call with the key may have been applied. After an
    /// unknown outcome, repeat the call. There are two additional reasons:
    /// - [`IdempotencyKeyReused`](crate::client::Reason::IdempotencyKeyReused): the key was used for another command.
    /// - [`IdempotencyKeysFull`](crate::client::Reason::IdempotencyKeysFull): the key is new, and there is no room for
    ///   it until older keys expire.
    pub fn write_idempotent(
        &self,
        key: IdempotencyKey,
        command: M::Command,
    ) -> Pending<M::Response> {
        self.submit_keyed_command(key, &command, take_response)
    }

    /// Reads the state of this node. A linearizable read sees every write that was acknowledged before
    /// the call, on any member. A local one sees the current state of this node, which may be old; it
    /// takes no message.
    ///
    /// `read` runs on a reader thread of the node, beside other reads. Up to 32 run at a time; further ones wait,
    /// without a time limit. The next command waits for the reads that have begun, and later reads wait for that
    /// command. So for a long scan, return an `Arc` of the state. For a database, use [`Node::scan`]: a read transaction
    /// that begins here sees only the last commit, and so misses acknowledged writes.
    ///
    /// # Errors
    /// The time limit has passed, or the node has ended: `read` was not called. Or the handle acts for a user who
    /// may not read all keys: see [`read_inline`](crate::frontend::Frontend::read_inline).
    ///
    /// # Panics
    /// `read` has panicked. The node goes on.
    pub fn read<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Reading<T> {
        let node = self.clone();
        Reading(Box::pin(async move {
            let until = node.begin_read(consistency).await?;
            node.read_on_thread(until, read, |result| result).await
        }))
    }

    /// Reads the database of this node for as long as it takes, while commands go on. The scan is linearizable.
    ///
    /// It first waits until the database has committed every write that was acknowledged before the call: about 50 ms and
    /// one commit, if there are changes. Then `begin` opens a read transaction; commands wait only for that. `scan` uses
    /// the transaction on a reader thread, without a time limit.
    ///
    /// # Errors
    /// The same as for [`Node::read`].
    pub fn scan<V, T: Send + 'static>(
        &self,
        begin: impl FnOnce(&M) -> V + Send + 'static,
        scan: impl FnOnce(V) -> T + Send + 'static,
    ) -> Reading<T>
    where
        M: DiskStateMachine,
    {
        let node = self.clone();
        Reading(Box::pin(async move {
            let until = Instant::now() + node.timeout;
            node.await_commit(until).await?;
            node.read_on_thread(until, begin, scan).await
        }))
    }

    /// Waits until the database has committed all writes that were acknowledged before.
    async fn await_commit(&self, until: Instant) -> Result<(), ClientError> {
        let applied = take!(Answer::Read(answer), _ => answer.applied);
        let index = self.send(barrier(Consistency::Linearizable), applied).await?;

        let timeout = timeout_ms(until.saturating_duration_since(Instant::now()));
        let (committed, answer) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::AwaitCommit { index, timeout, committed });
        let late = |_| {
            ClientError::new(
                Outcome::NotApplied,
                None,
                "the database has not committed in time, or the node has ended",
            )
        };
        answer.await.map_err(late)
    }

    /// Runs `read` with the state, and `then` without it, on a reader thread.
    async fn read_on_thread<V, T: Send + 'static>(
        &self,
        until: Instant,
        read: impl FnOnce(&M) -> V + Send + 'static,
        then: impl FnOnce(V) -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        let permits = |user: &Permissions, _: &V| user.allow(Access::Read, &Scope::all_keys());
        let node = self.clone();
        let read = move || block_on(node.finish_read(until, read, permits)).map(then);
        let result = self.shared.readers.run(read).await;
        result.unwrap_or_else(|| Err(ended_error("the node has ended")))
    }

    /// Waits for the turn of a read, and for the writes that it must see. Returns the end of its time limit.
    pub(crate) async fn begin_read(
        &self,
        consistency: Consistency,
    ) -> Result<Instant, ClientError> {
        let until = Instant::now() + self.timeout;
        // A local read goes through the server only for fair scheduling among clients. Urgent reads
        // and those of the program itself are exempt.
        let takes_turns = ![PROGRAM, URGENT].contains(&self.client);
        if consistency == Consistency::Linearizable || takes_turns {
            self.read_barrier(consistency).await?;
        }
        Ok(until)
    }

    /// Calls `read` as soon as the state can be read, and checks the user's permission for the result.
    pub(crate) async fn finish_read<T>(
        &self,
        until: Instant,
        mut read: impl FnOnce(&M) -> T,
        permits: impl FnOnce(&Permissions, &T) -> bool,
    ) -> Result<T, ClientError> {
        let result = loop {
            match self.state.try_read(read) {
                Ok(result) => break result,
                Err(again) => read = again,
            }
            // The state machine is busy or not loaded yet. A local barrier completes once it is
            // readable.
            let left = until.saturating_duration_since(Instant::now());
            self.with_timeout(left).read_barrier(Consistency::Local).await?;
        };

        // The check follows the read, so that the permissions are never older than the data.
        if !self.user.is_root() {
            let checked = self.users().check(self.user, |user| permits(user, &result));
            checked.map_err(ClientError::refused)?;
        }
        Ok(result)
    }

    /// Waits until the version of the state machine is above `version`; see
    /// [`Queries::version`](crate::state_machine::Queries::version). Returns the present version, at the latest after half of the time limit.
    ///
    /// # Errors
    /// The node has ended.
    pub fn changed(&self, version: u64) -> Pending<u64> {
        let within = u32::try_from(self.timeout.as_millis() / 2).unwrap_or(u32::MAX);
        let wait = Some(WaitCondition { after: version, within });
        let request =
            Request::Read { query: bytes::Bytes::new(), consistency: Consistency::Local, wait };
        self.send(request, take!(Answer::Read(answer), _ => answer.version))
    }

    /// Returns `true` if the node has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.shared.end.borrow().is_some()
    }

    /// Returns a join token with which this many other machines or people can get the secret of the cluster,
    /// for a limited time: see [`Builder::join`](crate::Builder::join). It ends with this node.
    /// Returns `None` if the node has no secret.
    #[must_use]
    pub fn create_join_token(&self, uses: u16, valid: Duration) -> Option<JoinToken> {
        let SharedHandle { security, address, .. } = &*self.shared;
        let text =
            security.create_join_token(&address.to_string(), None, UserId::ROOT, uses, valid)?;
        Some(text.parse().expect("a node can parse its own join token"))
    }

    /// Returns the version of the program's commands that the cluster has agreed on: every member
    /// understands the commands of this version, and no older program can join.
    ///
    /// # Errors
    /// The node has ended.
    pub fn commands_version(&self) -> Pending<u32> {
        self.send(
            Request::STATUS,
            take!(Answer::Report(report), _ => commands_version(report.status.format)),
        )
    }

    /// Returns the changes of this node's role, and of the leader that it knows, without gaps.
    #[must_use]
    pub fn leadership(&self) -> Changes<Leadership> {
        let (changes, receiver) = mpsc::unbounded_channel();
        self.shared.send(NodeRequest::WatchLeadership(changes));
        Changes(receiver)
    }

    /// Returns the changes of the members and of their [data](crate::Builder::member_data), and this node's own removal.
    /// All are committed. Those that are applied together arrive as one.
    #[must_use]
    pub fn membership(&self) -> Changes<Membership> {
        let (changes, receiver) = mpsc::unbounded_channel();
        self.shared.send(NodeRequest::WatchMembership(changes));
        Changes(receiver)
    }

    /// Waits until a leader is known and this node has applied everything that was committed before.
    ///
    /// # Errors
    /// The time limit of this handle has passed, or the node has ended.
    pub async fn ready(&self) -> Result<(), ClientError> {
        self.read_barrier(Consistency::Linearizable).await
    }

    /// Asks the node to end, and returns at once. A leader first hands over its role, within an election
    /// timeout. Writes in progress are answered if they are applied by then; the others end with an
    /// unknown outcome.
    pub fn stop(&self) {
        self.shared.stop();
    }

    /// Ends the node like [`Node::stop`], and waits until it has ended.
    ///
    /// # Errors
    /// The node has failed.
    pub async fn shutdown(&self) -> Result<(), Failure> {
        self.stop();
        self.ended().await
    }

    /// Waits until the node has ended, by request or by failure.
    ///
    /// # Errors
    /// The failure that ended the node.
    pub async fn ended(&self) -> Result<(), Failure> {
        let mut end = self.shared.end.clone();
        let ended = end.wait_for(Option::is_some).await;
        // The sender outlives the node.
        ended.ok().and_then(|end| end.clone()).unwrap_or(Ok(()))
    }

    /// Returns the snapshots in the data directory; `None` if the node has ended, or never was a member.
    pub(crate) async fn snapshot_files(&self) -> Option<raftwright_log::Snapshots> {
        let (answer, snapshots) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::Snapshots(answer));
        snapshots.await.ok()?
    }

    /// Waits until the state machine has reached the index of a read, without reading.
    pub(crate) fn read_barrier(&self, consistency: Consistency) -> Pending<()> {
        self.send(barrier(consistency), |_| Ok(()))
    }

    /// Lets this node ask to be added. The task holds no handle, so it does not keep the node running.
    pub(crate) fn join_cluster(&self, join: Join) {
        let SharedHandle { security, address, checks, .. } = &*self.shared;
        let options = ClientOptions {
            cluster_secret: security.secret.clone(),
            insecure: security.insecure,
            peers: security.peers.clone(),
            ..ClientOptions::default()
        };
        checks.runtime.spawn(join.ask_to_be_added(address.clone(), options, self.membership()));
    }

    pub(crate) fn checks(&self) -> &Checks {
        &self.shared.checks
    }
}

/// Controls for [`Cluster`](crate::testing::Cluster).
#[cfg(feature = "testing")]
impl<M> Node<M> {
    /// Lets the node end as after a failure of its disk: without any step of a clean stop.
    pub(crate) fn crash(&self) {
        let what = "the test has crashed this node";
        let failure = Failure::new(crate::FailureClass::Disk, what);
        // The node may have ended.
        let _sent = self.shared.events.send(ReactorEvent::WorkFailed { failure });
    }

    /// Waits until the node has ended, and none of its threads uses the state machine.
    pub(crate) async fn threads_ended(&self) {
        let mut end = self.shared.end.clone();
        // The threads own the sender.
        while end.changed().await.is_ok() {}
        self.shared.readers.finish().await;
    }

    /// Lets a leader's cluster time jump forward. Returns the time of the last applied entry, unless the node has ended.
    pub(crate) async fn skip_time_to(&self, time: u64) -> Option<u64> {
        let (applied, answer) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::SkipTimeTo(time, applied));
        answer.await.ok()
    }
}

/// Returns a read without a query. Its answer means that the local state is fresh enough for this
/// consistency.
const fn barrier(consistency: Consistency) -> Request {
    Request::Read { query: bytes::Bytes::new(), consistency, wait: None }
}

impl SharedHandle {
    pub(crate) fn send(&self, request: NodeRequest) {
        // The node may have ended. Then the channels for the answers are closed.
        let _sent = self.events.send(ReactorEvent::NodeRequest(request));
    }

    /// Passes an operation to the node. If the node has ended, nothing is sent.
    fn submit(&self, submission: Submission) {
        let request = ReactorEvent::NodeRequest(NodeRequest::Submit(submission));
        let Err(unsent) = self.events.send(request) else { return };
        if let ReactorEvent::NodeRequest(NodeRequest::Submit(refused)) = unsent.0 {
            let error = ClientError::new(Outcome::NotSent, None, "the node has ended");
            // The requester may have stopped waiting.
            let _sent = refused.done.send(Err(error));
        }
    }

    fn stop(&self) {
        stopping::add(&self.observed.dir, &self.end);
        self.send(NodeRequest::Stop);
    }
}

impl Drop for SharedHandle {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<M> Clone for Node<M> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            state: self.state.clone(),
            admin: self.admin.clone(),
        }
    }
}
