//! [`Node`], the handle through which an application uses a running member.
//!
//! The member runs on its own threads. A handle sends requests to the member's event loop over a
//! channel, and reads the state machine directly through a shared `StateView`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftwright_protocol::client_core::{ClientError, Op};
use raftwright_protocol::format::commands_version;
use raftwright_protocol::users::{Access, Permissions, Scope};
use raftwright_protocol::{Address, Answer, Consistency, IdempotencyKey, Outcome, Request};
use raftwright_replica::server::LocalClient;
use raftwright_replica::{Codec, DiskStateMachine, Index, StateMachine, StateView};
use tokio::sync::{mpsc, watch};

use crate::batch::Submission;
use crate::budget::Budget;
use crate::clients::admin::{Admin, PROGRAM, take, timeout_ms};
use crate::clients::encoding::take_response;
use crate::clients::pending::{Pending, Reading, block_on, ended_error};
use crate::clients::remote_client::ClientOptions;
use crate::event::{NodeRequest, ReactorEvent};
use crate::health::Checks;
use crate::join::ask_to_be_added;
use crate::observe::Observed;
use crate::runtime::node_threads::End;
use crate::runtime::stopping;
use crate::security::policy::Security;
use crate::workers::readers::Readers;
use crate::{Changes, Failure, JoinToken, Leadership, Membership};

/// A handle to a running member of a cluster. Clones are cheap and refer to the same node.
///
/// You can call the methods from any thread, with or without an async runtime, and they never
/// block. In async code, `.await` the results. Elsewhere, use [`Pending::wait`] or [`block_on`].
///
/// `Node` dereferences to [`Admin`], which provides cluster administration such as status queries
/// and membership changes.
///
/// Dropping the last clone stops the node as [`Node::stop`] does. If you then start a new node with
/// the same data directory, it waits until the old node has stopped.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Node")]
pub struct Node<M> {
    pub(crate) shared: Arc<SharedHandle>,
    pub(crate) state: StateView<M>,
    #[deref]
    pub(crate) admin: Admin,
}

/// The state that all handles of one node share. Dropping it stops the node.
#[derive(Debug)]
pub(crate) struct SharedHandle {
    /// Sends requests to the event loop.
    pub(crate) events: mpsc::UnboundedSender<ReactorEvent>,
    /// Receives the node's final result when it stops.
    pub(crate) end: watch::Receiver<End>,
    pub(crate) security: Arc<Security>,
    pub(crate) address: Address,
    pub(crate) observed: Arc<Observed>,
    pub(crate) budget: Arc<Budget>,
    /// Runtime and limits for health checks.
    pub(crate) checks: Checks,
    /// Runs the timers of the checks, and the request to join a cluster. The event loop may hang,
    /// and the application may not have a runtime.
    pub(crate) runtime: tokio::runtime::Handle,
    /// The last client number that was assigned. The first belongs to [`PROGRAM`].
    pub(crate) last_client: AtomicU64,
    pub(crate) readers: Readers,
}

impl<M: StateMachine> Node<M> {
    pub(crate) fn new(shared: SharedHandle, state: StateView<M>) -> Self {
        let shared = Arc::new(shared);
        let node = Arc::clone(&shared);
        Self { shared, state, admin: Admin::new(move |submission| node.submit(submission)) }
    }

    /// Returns a clone of this handle with modified per-handle settings.
    pub(crate) fn with(&self, change: impl FnOnce(&mut Admin)) -> Self {
        let mut node = self.clone();
        change(&mut node.admin);
        node
    }

    /// Returns a handle whose operations use the given timeout, which includes all retries. The
    /// default is 5 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|admin| admin.timeout = timeout)
    }

    /// Replicates a command, and returns the state machine's response.
    ///
    /// You can call this on any member, because a follower forwards the command to the leader. The
    /// operation completes when a majority has the command on disk and this node has applied it, so
    /// every later read on this node sees it. The command takes effect only once, even if the library has
    /// to resend it. Concurrent writes may be applied in any order; use a [pipeline](Self::pipeline) to
    /// keep theirs.
    ///
    /// **The write is eager.** This call submits it, and dropping the returned [`Pending`] does not cancel
    /// it. `tokio::select!` evaluates the expression of a disabled branch too, so write
    /// `async { node.write(command).await }` there.
    ///
    /// An encoded command and its response are each limited to 16 MiB.
    ///
    /// # Errors
    /// [`ClientError::outcome`] tells you whether the command may have been applied.
    ///
    /// A follower that could not apply the command rejects it with
    /// [`CannotApply`](crate::client::Reason::CannotApply), for example if its disk is full or it is more
    /// than 5 s behind the leader. Retry later or on another member.
    ///
    /// If the command cannot be encoded, the outcome is [`Outcome::NotApplied`]. If the command
    /// succeeded but its response cannot be encoded or decoded, the outcome is
    /// [`Outcome::Applied`]. In both cases, the error's source is a
    /// [`CodecError`](crate::CodecError). A command or a response that is too large has the same
    /// outcomes, with the reason [`TooLarge`](crate::client::Reason::TooLarge).
    pub fn write(&self, command: M::Command) -> Pending<M::Response> {
        self.writer().submit_encoded(M::Codec::encode(&command), Op::Write, take_response::<M>)
    }

    /// Like [`Self::write`], but deduplicates the command with an idempotency key.
    ///
    /// If the same user has already used `key` within the key's retention period, the command
    /// is not applied again, and the call returns the original response. This works on any member
    /// and across restarts. Use it when your own callers may send a request twice, for example to
    /// implement the HTTP header `Idempotency-Key`.
    ///
    /// The command must encode to the same bytes in every call. The cluster stores up to 64 MiB of
    /// keys and responses for all users together, and counts each key as 256 bytes. To change that,
    /// see [`Builder::idempotency_table_bytes`](crate::Builder::idempotency_table_bytes).
    ///
    /// # Errors
    /// [`ClientError::outcome`] describes only this call. An earlier call with the same key may
    /// have been applied. If the outcome is unknown, repeat the call.
    ///
    /// In addition to the errors of [`Self::write`], the call can fail with:
    ///
    /// - [`IdempotencyKeyReused`](crate::client::Reason::IdempotencyKeyReused) if the key was
    ///   already used for a different command;
    /// - [`IdempotencyKeysFull`](crate::client::Reason::IdempotencyKeysFull) if the key is new and
    ///   there is no room for it until older keys expire.
    pub fn write_idempotent(
        &self,
        key: IdempotencyKey,
        command: M::Command,
    ) -> Pending<M::Response> {
        let to_op = |bytes| Op::KeyedWrite(key, bytes);
        self.writer().submit_encoded(M::Codec::encode(&command), to_op, take_response::<M>)
    }

    /// Returns a handle whose writes complete only after this node has applied them. Other requests must
    /// not use it, because a node that cannot apply entries would reject even a request for its status.
    fn writer(&self) -> Admin {
        let mut admin = self.admin.clone();
        admin.applies_locally = true;
        admin
    }

    /// Calls `read` with this node's state machine, and returns the result.
    ///
    /// - With [`Consistency::Linearizable`], the read sees every write that any member acknowledged
    ///   before the call.
    /// - With [`Consistency::Local`], the read sees this node's current state. That includes every write
    ///   that this node has acknowledged, but may lack those of other members. It needs no network round
    ///   trip and no quorum.
    ///
    /// After a start, a local read waits until the node has joined its cluster and replayed its log. After a
    /// crash, the state may still lack the node's last writes, mainly if it finds no leader within two
    /// election timeouts. It then replays only the entries that it knows to be committed.
    ///
    /// `read` runs on one of the node's reader threads, concurrently with other reads. Up to 32
    /// reads run at a time, and any further reads wait for a thread without a timeout.
    ///
    /// Keep `read` short. The next command cannot be applied until all running reads have finished,
    /// and new reads wait behind that command. For a long scan, return an `Arc` of the data from
    /// `read`, and scan it afterwards.
    ///
    /// To scan the database of a [`DiskStateMachine`], use [`Node::scan`]. A read transaction
    /// opened inside `read` sees only the last database commit, so it can miss acknowledged writes.
    ///
    /// # Errors
    /// Fails without calling `read` if the timeout expires, or if the node has stopped or was removed
    /// from its cluster.
    ///
    /// # Panics
    /// If `read` panics, the panic is propagated to the caller. The node keeps running.
    pub fn read<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Reading<T> {
        let node = self.clone();
        Reading(Box::pin(async move {
            let until = node.begin_checked_read(consistency).await?;
            node.read_on_thread(until, |state, _| read(state), |result| result).await
        }))
    }

    /// Like [`Self::read`], but also returns the index of the last command that the state includes.
    /// A [feed](Self::feed) that starts after this index continues exactly where the read ends.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::read`].
    pub fn read_with_index<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Reading<(T, Index)> {
        let node = self.clone();
        Reading(Box::pin(async move {
            let until = node.begin_checked_read(consistency).await?;
            node.read_on_thread(until, |state, index| (read(state), index), |result| result).await
        }))
    }

    /// Runs a long, linearizable read of this node's database while commands continue to be
    /// applied.
    ///
    /// 1. The call waits until the database has committed every write that was acknowledged before
    ///    the call. If there are uncommitted changes, this takes about 50 ms plus one commit.
    /// 2. `begin` opens a read transaction. Commands are blocked only during this step.
    /// 3. `scan` reads from that transaction on a reader thread, without a timeout.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::read`].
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
            node.read_on_thread(until, |state, _| begin(state), scan).await
        }))
    }

    /// Waits until the database has committed all writes that were acknowledged before the call.
    async fn await_commit(&self, until: Instant) -> Result<(), ClientError> {
        let applied = take!(Answer::Read(answer) => answer.applied);
        let index = self.send(Request::Barrier(Consistency::Linearizable), applied).await?;

        let timeout = timeout_ms(until.saturating_duration_since(Instant::now()));
        let (committed, answer) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::AwaitCommit { index, timeout, committed });
        let timed_out = |_| {
            ClientError::new(
                Outcome::NotApplied,
                None,
                "timed out waiting for the database to commit, or the node has stopped",
            )
        };
        answer.await.map_err(timed_out)
    }

    /// Runs `read` on a reader thread, then releases the state machine and passes the result to
    /// `then` on the same thread.
    async fn read_on_thread<V, T: Send + 'static>(
        &self,
        until: Instant,
        read: impl FnOnce(&M, Index) -> V + Send + 'static,
        then: impl FnOnce(V) -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        let permits = |user: &Permissions, _: &V| user.allow(Access::Read, &Scope::all_keys());
        let node = self.clone();
        let read = move || block_on(node.finish_read(until, read, permits)).map(then);
        let result = self.shared.readers.run(read).await;
        result.unwrap_or_else(|| Err(ended_error("the node has stopped")))
    }

    /// Like [`Self::begin_read`], but fails unless the node's state is fit for a local read. A front end
    /// skips this check, because it reports on a node that is no member too.
    async fn begin_checked_read(&self, consistency: Consistency) -> Result<Instant, ClientError> {
        if self.shared.observed.serves_local_reads.load(Ordering::Acquire) {
            return self.begin_read(consistency).await;
        }
        let until = Instant::now() + self.timeout;
        self.read_barrier(consistency).await?;
        Ok(until)
    }

    /// Waits until a read has been scheduled and the writes that it must see have been applied.
    /// Returns the deadline of the read.
    pub(crate) async fn begin_read(
        &self,
        consistency: Consistency,
    ) -> Result<Instant, ClientError> {
        let until = Instant::now() + self.timeout;
        // A local read passes through the server only to be scheduled fairly among clients. Urgent
        // reads and the application's own reads skip that step.
        let is_fairly_scheduled = ![PROGRAM, LocalClient::Urgent].contains(&self.client);
        if consistency == Consistency::Linearizable || is_fairly_scheduled {
            self.read_barrier(consistency).await?;
        }
        Ok(until)
    }

    /// Calls `read` as soon as the state machine is available, and checks that the user may see the
    /// result.
    pub(crate) async fn finish_read<T>(
        &self,
        until: Instant,
        mut read: impl FnOnce(&M, Index) -> T,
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

        // Check permissions after the read, so that they are at least as recent as the data.
        if !self.user.is_root() {
            let checked = self.users().check(self.user, |user| permits(user, &result));
            checked.map_err(ClientError::rejected)?;
        }
        Ok(result)
    }

    /// Waits until the state machine's [version](crate::state_machine::Queries::version) differs
    /// from `version`, and returns the current version. The handle's timeout does not apply.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn changed(&self, version: u64) -> Result<u64, ClientError> {
        // A request to the event loop would wake it once more for every change.
        let mut versions = self.shared.observed.state_version.subscribe();
        let changed = async { versions.wait_for(|it| *it != version).await.map(|it| *it) };
        tokio::select! {
            biased;
            Ok(version) = changed => Ok(version),
            _ = self.ended() => Err(ended_error("the node has stopped")),
        }
    }

    /// Returns `true` if the node has stopped, either on request or because of a failure.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.shared.end.borrow().is_some()
    }

    /// Creates a join token, which another machine or person can exchange for the cluster secret.
    /// See [`Builder::join`](crate::Builder::join).
    ///
    /// The token can be used `uses` times. It expires after `valid`, or when this node stops.
    /// Returns `None` if the node has no secret.
    #[must_use]
    pub fn create_join_token(&self, uses: u16, valid: Duration) -> Option<JoinToken> {
        let SharedHandle { security, address, .. } = &*self.shared;
        let text = security.create_join_token(&address.to_string(), None, uses, valid)?;
        Some(text.parse().expect("a node can parse its own join token"))
    }

    /// Returns the [commands version](crate::State::VERSION) that the cluster has agreed
    /// on, as far as this node has applied the log.
    ///
    /// Every member understands the commands of this version, and a node with a lower version
    /// cannot join.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub fn commands_version(&self) -> Pending<u32> {
        self.send(
            Request::STATUS,
            take!(Answer::Report(report) => commands_version(report.status.format)),
        )
    }

    /// Returns a stream of changes to this node's role and to the leader that it knows of. No
    /// change is skipped.
    #[must_use]
    pub fn leadership(&self) -> Changes<Leadership> {
        let (changes, receiver) = mpsc::unbounded_channel();
        self.shared.send(NodeRequest::WatchLeadership(changes));
        Changes(receiver)
    }

    /// Returns a stream of changes to the cluster's members and their
    /// [data](crate::Builder::member_data), including the removal of this node.
    ///
    /// Only committed membership changes are reported. Changes that are applied together arrive as
    /// a single item.
    #[must_use]
    pub fn membership(&self) -> Changes<Membership> {
        let (changes, receiver) = mpsc::unbounded_channel();
        self.shared.send(NodeRequest::WatchMembership(changes));
        Changes(receiver)
    }

    /// Waits until a leader is known and this node has applied every entry that was committed
    /// before the call.
    ///
    /// # Errors
    /// Fails if the handle's timeout expires or the node has stopped.
    pub async fn ready(&self) -> Result<(), ClientError> {
        self.read_barrier(Consistency::Linearizable).await
    }

    /// Starts a graceful shutdown, and returns immediately.
    ///
    /// If the node is the leader, it first spends up to one election timeout on transferring
    /// leadership. Writes in progress complete normally if they are applied before the node stops.
    /// The remaining writes fail with [`Outcome::Unknown`].
    ///
    /// The node then saves its state, so that the next release has nothing to replay, and the recent
    /// commands of its [feed](Self::feed). Wait for that with [`Self::shutdown`] before the process exits.
    pub fn stop(&self) {
        self.shared.stop();
    }

    /// Stops the node like [`Node::stop`], and waits until it has stopped.
    ///
    /// # Errors
    /// Returns the node's failure, if it has failed or could not save its state.
    pub async fn shutdown(&self) -> Result<(), Failure> {
        self.stop();
        self.ended().await
    }

    /// Waits until the node has stopped, either on request or because of a failure.
    ///
    /// # Errors
    /// Returns the failure that stopped the node.
    pub async fn ended(&self) -> Result<(), Failure> {
        let mut end = self.shared.end.clone();
        let ended = end.wait_for(Option::is_some).await;
        // The sender outlives the node, so the channel does not close before it holds a result.
        ended.ok().and_then(|end| end.clone()).unwrap_or(Ok(()))
    }

    /// Returns the snapshots in the data directory, or `None` if the node has stopped or has never
    /// been a member.
    pub(crate) async fn snapshot_files(&self) -> Option<raftwright_log::Snapshots> {
        let (answer, snapshots) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::Snapshots(answer));
        // The channel closes if the node has stopped.
        snapshots.await.ok()?
    }

    /// Waits until the local state is recent enough for a read with this consistency, without
    /// reading anything.
    pub(crate) fn read_barrier(&self, consistency: Consistency) -> Pending<()> {
        self.send(Request::Barrier(consistency), |_| Ok(()))
    }

    /// Spawns a task that asks the cluster to add this node. The task holds no handle, so it does
    /// not keep the node running.
    pub(crate) fn join_cluster(&self, token: JoinToken) {
        let SharedHandle { address, runtime, security, .. } = &*self.shared;
        let options = ClientOptions {
            cluster_secret: security.secret.clone(),
            insecure: security.insecure,
            peers: security.peers.clone(),
            ..ClientOptions::default()
        };
        runtime.spawn(ask_to_be_added(token, address.clone(), options, self.membership()));
    }
}

/// Hooks for the test [`Cluster`](crate::testing::Cluster).
#[cfg(feature = "testing")]
impl<M> Node<M> {
    /// Stops the node as a disk failure would, skipping the graceful shutdown.
    pub(crate) fn crash(&self) {
        let what = "the test has crashed this node";
        let failure = Failure::new(crate::FailureClass::Disk, what);
        // The node may already have stopped.
        let _sent = self.shared.events.send(ReactorEvent::WorkFailed { failure });
    }

    /// Waits until the node has stopped and none of its threads uses the state machine anymore.
    pub(crate) async fn threads_ended(&self) {
        let mut end = self.shared.end.clone();
        // The node's threads own the sender, so the channel closes when they exit.
        while end.changed().await.is_ok() {}
        self.shared.readers.finish().await;
    }

    /// Advances the cluster time to `time` if this node is the leader. Returns the time of the last
    /// applied entry, or `None` if the node has stopped.
    pub(crate) async fn skip_time_to(&self, time: u64) -> Option<u64> {
        let (applied, answer) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::SkipTimeTo(time, applied));
        // The channel closes if the node has stopped.
        answer.await.ok()
    }
}

impl SharedHandle {
    pub(crate) fn send(&self, request: NodeRequest) {
        // If the node has stopped, the request is dropped. That closes its reply channel, so the
        // caller notices.
        let _sent = self.events.send(ReactorEvent::NodeRequest(request));
    }

    /// Passes an operation to the node. If the node has stopped, the operation fails with
    /// [`Outcome::NotSent`].
    fn submit(&self, submission: Submission) {
        let request = ReactorEvent::NodeRequest(NodeRequest::Submit(submission));
        let Err(unsent) = self.events.send(request) else { return };
        if let ReactorEvent::NodeRequest(NodeRequest::Submit(rejected)) = unsent.0 {
            rejected.fail_unsent();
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
