//! What the etcd-compatible server needs from the library in addition to its API: fair scheduling
//! among the clients on its own ports, request batching, users, monitoring and the import.
//!
//! **This module is not part of the API,** and may change in any release.

use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use raftwright_log::RealDisk;
use raftwright_protocol::client_core::{ClientError, Op};
use raftwright_protocol::report::incident::Incident;
use raftwright_protocol::users::{AdminCommand, UsersView};
use raftwright_protocol::{
    Answer, CertificateName, Changed, ClientId, Consistency, MemberChange, MemberProblem,
    MembersView, Reason, Reply, Request, Sections, ServerReport, UserId,
};
use raftwright_replica::server::LocalClient;
pub use raftwright_replica::server::{ClusterState, EndedCall};
pub use raftwright_replica::users::Users;
pub use raftwright_replica::{Access, Permissions, Render, Scope, Show, StateFiles, StoreHooks};
use raftwright_replica::{Hosted, StateMachine};
use tokio::sync::mpsc;

use crate::backup::{Restore, Source};
pub use crate::backup::{
    owner::AsOwner,
    restore::open_saved,
    save::{Saved, save_newest_snapshot},
    source::Progress,
};
use crate::batch;
use crate::budget::Budget;
use crate::clients::admin::{Admin, take};
use crate::clients::encoding::take_response;
pub use crate::clients::join_tokens::{create_join_token, redeem_join_token};
use crate::clients::remote_client::{Written, written_from};
pub use crate::clients::tunnel::{Tunnel, TunnelConnection, TunnelFuture};
use crate::event::NodeRequest;
pub use crate::faults::Faults;
pub use crate::health::BoundedRequests;
pub use crate::log_limit::{LogLimit, Topic};
pub use crate::metrics::page::MetricsPage;
pub use crate::monitor::{Monitor, Recorded};
pub use crate::net::dial::DialError;
pub use crate::net::foreign_peers::ForeignPeers;
pub use crate::net::rendezvous::{Rendezvous, Responder};
pub use crate::notice::spawn as spawn_thread;
#[cfg(feature = "tls")]
pub use crate::security::cipher_suites::cipher_suite;
pub use crate::security::secret::new_secret_advice;
#[cfg(feature = "tls")]
pub use crate::security::x509::{
    fields::{common_name_in_certificate, name_in_certificate},
    keys::{own_certificate, verify_tls12, verify_tls13},
    revocation::RevocationLists,
    trust::{TrustedClients, TrustedServers},
};
pub use crate::system::set_user_timeout;
pub use crate::workers::output::{Line, Lines};
use crate::{Builder, Codec, Failure, Node, PeerTrust, Pending};

/// The budget of memory and connections for clients.
pub mod budget {
    pub use crate::budget::*;
}

/// The data for [`Builder::import`].
#[derive(Debug)]
pub struct ImportedState<M> {
    /// The initial state.
    pub state: M,
    /// The users and roles.
    pub users: Users,
    /// A hash of the source. Members whose hashes differ reject each other.
    pub hash: u128,
    /// The ID of the cluster that the data came from, or 0 if it is unknown.
    pub cluster: u128,
    /// When the source was saved, if that is known.
    pub saved_at: Option<std::time::SystemTime>,
}

/// The requests that only the `raft` binary needs. They are not part of the API.
#[doc(hidden)]
impl Admin {
    /// Returns a report with the status of the contacted server and the requested additional
    /// sections.
    pub fn report(&self, sections: Sections) -> Pending<ServerReport> {
        self.send(Request::Report(sections), take!(Answer::Report(report) => *report))
    }

    /// Returns the members of the cluster, as the leader sees them.
    pub fn members(&self) -> Pending<MembersView> {
        self.send(Request::Members, take!(Answer::Members(view) => *view))
    }

    /// Performs any membership change, and completes when the change is done. The other membership
    /// methods are shortcuts for this one.
    pub fn change_members(&self, change: MemberChange) -> Pending<Changed> {
        self.submit(Op::Change(change), take!(Answer::Changed(end) => end))
    }

    /// Changes users or roles. If the command changed nothing, the inner `Result` is an `Err` with
    /// the reason.
    pub fn administer(&self, command: AdminCommand) -> Pending<Result<(), String>> {
        let take = take!(Answer::Written { response, .. } => match &*response {
            [] => Ok(()),
            why => Err(String::from_utf8_lossy(why).into_owned()),
        });
        self.submit(Op::Administer(command), take)
    }

    /// Returns the leader's users and roles, together with up to `audit_records` of the most recent
    /// audit records.
    pub fn list_users(&self, audit_records: u32) -> Pending<UsersView> {
        self.send(Request::Users { audit_records }, take!(Answer::Users(view) => *view))
    }
}

/// Additional [`Node`] methods for front ends.
#[doc(hidden)]
impl<M: StateMachine> Node<M> {
    /// Returns a handle that acts as `user`. Its operations are checked against that user's
    /// permissions.
    #[must_use]
    pub fn as_user(&self, user: UserId) -> Self {
        self.with(|admin| admin.user = user)
    }

    /// Returns a handle whose writes are attributed to a remote client at `address`.
    #[must_use]
    pub fn for_address(&self, address: IpAddr) -> Self {
        self.with(|admin| admin.address = Some(address.to_canonical()))
    }

    /// Returns a handle whose writes also name the verified certificate of [that
    /// client](Self::for_address). This has no effect on permissions.
    #[must_use]
    pub fn for_certificate(&self, name: &str) -> Self {
        self.with(|admin| admin.certificate = CertificateName::new(name))
    }

    /// Returns the user that this handle acts as.
    #[must_use]
    pub const fn user(&self) -> UserId {
        self.admin.user
    }

    /// Returns this node's copy of the users and roles. The copy is at least as recent as any data
    /// that was read from this node before the call.
    #[must_use]
    pub fn users(&self) -> Arc<Users> {
        self.state.users()
    }

    /// Returns a handle that represents a new client, such as one connection to the application's
    /// own port.
    ///
    /// The node schedules the operations of different clients fairly, so that a busy client does
    /// not delay the other clients. Local reads through this handle are also subject to fair
    /// scheduling.
    #[must_use]
    pub fn for_new_client(&self) -> Self {
        let client = self.shared.last_client.fetch_add(1, Ordering::Relaxed) + 1;
        self.with(|admin| admin.client = LocalClient::Requests(client))
    }

    /// Returns a handle that batches the operations of all tasks on one thread, and the future that
    /// does the batching. Spawn the future as a separate task on the same thread.
    ///
    /// Operations that the tasks start at about the same time reach the node with a single thread
    /// wake-up, and their results return with a single wake-up.
    ///
    /// With this handle, dropping a pending write or read cancels it if it is still waiting to be
    /// scheduled. Up to 32 reads from one client can share a single request to the node. A shared
    /// request runs even if all of its reads are dropped.
    pub fn batched(&self) -> (Self, impl Future<Output = ()> + Send + 'static + use<M>) {
        let mut node = self.clone();
        let shared = Arc::clone(&self.shared);
        let (batches, calls) = mpsc::unbounded_channel();
        node.admin.batches = Some(batches);
        let send = move |calls, inbox| shared.send(NodeRequest::Batch(calls, inbox));
        (node, batch::forward_batches(calls, send))
    }

    /// Returns a handle for requests that other clients must not delay, such as health checks. They
    /// bypass the fair queue, so use it only for infrequent or small requests.
    #[must_use]
    pub fn urgent(&self) -> Self {
        self.with(|admin| admin.client = LocalClient::Urgent)
    }

    /// Returns a handle whose errors carry no [`ClientError::request`] token, for callers that
    /// never use [`Admin::result`](crate::Admin::result).
    ///
    /// This saves the new client session that is otherwise opened after each write with an unknown
    /// outcome.
    #[must_use]
    pub fn without_request_tokens(&self) -> Self {
        self.with(|admin| admin.wants_token = false)
    }

    /// Returns a handle that treats all operations as [`Node::write`] does. Changes of users complete
    /// only after this node has applied them. While the node cannot apply entries, for example because
    /// its disk is full, the handle's operations fail with [`Reason::CannotApply`].
    #[must_use]
    pub fn applying_locally(mut self) -> Self {
        self.admin.applies_locally = true;
        self
    }

    /// Like [`Node::write`], but returns the command's log position and the response in encoded
    /// form. It does not wait for this node to apply the command, unless the handle
    /// [asks for that](Self::applying_locally).
    ///
    /// # Errors
    /// [`ClientError::outcome`] tells you whether the command may have been applied.
    pub fn append(&self, command: M::Command) -> Pending<Written> {
        self.submit_encoded(M::Codec::encode(&command), Op::Write, written_from)
    }

    /// Like [`Node::write`], for a command of up to 16 KiB that is harmless to repeat, such as a
    /// lease renewal. It does not queue behind this client's other requests, and the leader may
    /// [answer it from memory](StoreHooks::lease_table).
    pub fn write_without_session(&self, command: M::Command) -> Pending<M::Response> {
        let node = self.with(|admin| {
            if let LocalClient::Requests(number) = admin.client {
                admin.client = LocalClient::Renewals(number);
            }
            // A renewal must succeed even if this member's own disk hangs.
            admin.applies_locally = false;
        });
        let to_op = |bytes| Op::Send(Request::without_session(bytes));
        node.submit_encoded(M::Codec::encode(&command), to_op, take_response::<M>)
    }

    /// Like [`Node::read`], but runs `read` on the calling thread, which saves two thread switches.
    ///
    /// `read` blocks the caller's async runtime, so it should take only microseconds, for example
    /// to clone an `Arc`.
    ///
    /// If the handle acts as a user with limited permissions, `permits` decides whether that user
    /// may see the result. The permissions that it receives are at least as recent as the state
    /// that was read.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::read`], and [`Reason::Denied`] if the user lacks
    /// permission.
    pub async fn read_inline<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
        permits: impl FnOnce(&Permissions, &T) -> bool,
    ) -> Result<T, ClientError> {
        let until = self.begin_read(consistency).await?;
        self.finish_read(until, |state, _| read(state), permits).await
    }

    /// Like [`Self::read_inline`], but does not require any particular permission. Use it if every
    /// user may see the result, or if the caller checks permissions itself.
    ///
    /// # Errors
    /// Fails if the timeout expires, the node has stopped, or the user is unknown or has to
    /// authenticate.
    pub async fn read_inline_for_any_user<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
    ) -> Result<T, ClientError> {
        self.read_inline(consistency, read, |_permissions, _result| true).await
    }

    /// Runs `work` on the reader thread pool that [`Node::read`] uses, without access to the state
    /// machine.
    ///
    /// `work` may block on disk I/O, for example on a cache miss while it reads from a view of the
    /// state.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        let result = self.shared.readers.run(work).await;
        result.ok_or_else(|| ClientError::rejected(Reason::ShuttingDown))
    }

    /// Returns the node's budget of memory and connections for clients. An application should
    /// charge the connections on its own listeners to the same budget.
    #[must_use]
    pub fn budget(&self) -> &Arc<Budget> {
        &self.shared.budget
    }

    /// Returns how this node authenticates the other members.
    #[must_use]
    pub fn peers(&self) -> &PeerTrust {
        &self.shared.security.peers
    }

    /// Sets an application-defined gauge, such as a queue length, which then appears in this node's
    /// status.
    ///
    /// Gauges are not replicated. Use only a few, with short names, because the whole status must
    /// fit into one size-limited report.
    pub fn set_gauge(&self, name: &'static str, value: u64) {
        self.shared.observed.set_gauge(name, value);
    }

    /// Replaces the problems that only the application can detect, and the recent incidents. Both appear
    /// in this node's reports.
    pub fn publish_health(&self, problems: Vec<MemberProblem>, incidents: Vec<Incident>) {
        *crate::threads::lock(&self.shared.observed.published) =
            (Instant::now(), problems, incidents);
    }

    /// Returns the rate limit for this node's log, which the application's lines should share.
    #[must_use]
    pub fn log_limit(&self) -> &Arc<LogLimit> {
        &self.shared.observed.log_limit
    }

    /// Returns the longest write to the log and the longest job of the state machine since `start`.
    /// Those below 5 ms count as zero.
    #[must_use]
    pub fn delays_since(&self, start: Instant) -> (Duration, Duration) {
        self.shared.observed.delays_since(start)
    }

    /// Installs a monitor. As long as it exists, the node reports all later requests from remote clients
    /// to it, and includes its section in reports.
    pub fn set_monitor(&self, monitor: Weak<dyn Monitor>) {
        self.shared.send(NodeRequest::SetMonitor(monitor));
    }

    /// Partitions this node from the other members or slows it down, until the next call to this
    /// method.
    ///
    /// This is meant for experiments, and does not require root privileges. The faults do not
    /// survive a restart.
    pub fn set_faults(&self, faults: Faults) {
        self.shared.send(NodeRequest::SetFaults(faults));
    }

    /// Starts a leadership transfer if this node is the leader, and returns immediately.
    ///
    /// The node keeps serving. An application can therefore call this at the start of a graceful
    /// shutdown, before it disconnects its own clients.
    pub fn hand_over(&self) {
        self.shared.send(NodeRequest::HandOver);
    }

    /// Like [`Admin::status`], but several times cheaper. It checks no permission, and may lack the signals, the
    /// members' data and the statistics of the runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`Admin::status`].
    pub async fn brief_status(&self) -> Result<crate::NodeStatus, ClientError> {
        let (answer, status) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::BriefStatus(answer));
        match status.await {
            Ok(status) => Ok(status),
            Err(_no_member) => self.status().await,
        }
    }

    /// Makes the node call [`file_needs`](StoreHooks::file_needs) again. Use
    /// it after starting work on the files without a command, such as a manual compaction.
    pub fn refresh_file_needs(&self) {
        self.shared.send(NodeRequest::RefreshFileNeeds);
    }

    /// Handles a request that arrived through a [`Tunnel`], with the permissions of this handle's
    /// user.
    ///
    /// `secret` is the value that the client passed to [`TunnelConnection::send`]. The result is the
    /// reply to send back to the client, which may be a rejection. The operation has no timeout.
    pub fn relay(&self, secret: u128, request: Request) -> Pending<Reply> {
        let node = self.with(|admin| admin.relayed_for = Some(ClientId::of_secret(secret)));
        node.send(request, |it| Ok(Reply { answer: it.answer, forwarded_to: it.forwarded_to }))
    }
}

/// Returns the end of a sentence that tells the operator how to restore a backup. The arguments are
/// the backup ID, and a [token](crate::backup::Source::token) that is equal on all initial members.
#[cfg(feature = "backup")]
pub type RestoreAdvice = Arc<dyn Fn(&str, u64) -> String + Send + Sync>;

/// Additional [`Builder`] methods for front ends, and for applications that replace another system.
#[doc(hidden)]
impl Builder {
    /// Like [`Builder::start`], for a state machine that takes its own snapshots, and without a
    /// [feed](Node::feed).
    ///
    /// The node calls `create` again whenever it restores a snapshot, while the previous instance is
    /// still in use. Each call must return an empty state machine that shares no state with the others.
    ///
    /// # Errors
    /// Returns the errors of [`Builder::start`].
    pub fn start_with<M: StateMachine>(
        self,
        create: impl Fn() -> M + Send + Sync + 'static,
    ) -> Result<Node<M>, Failure> {
        self.start_hosted(Hosted::new(create))
    }

    /// Like [`Builder::restore`], for a node that is started with [`Self::start_with`].
    ///
    /// # Errors
    /// Returns the errors of [`Builder::restore`].
    pub fn restore_with<M: StateMachine>(
        &self,
        source: Source<'_>,
        create: impl Fn() -> M + Send + Sync + 'static,
    ) -> Result<Restore, Failure> {
        self.restore_hosted(source, Hosted::new(create))
    }

    /// Sets the callback that receives the state machine's [output](StoreHooks::output). By default,
    /// the lines are discarded.
    #[must_use]
    pub fn lines(mut self, lines: Lines) -> Self {
        self.lines = lines;
        self
    }

    /// Whether the other members must prove the secret even if they run on the same machine, or if
    /// [`Self::peers`] admits everybody. The default is `true`.
    #[must_use]
    pub const fn demands_secret(mut self, demands: bool) -> Self {
        self.security.demands_secret = demands;
        self
    }

    /// States whether the cluster given in [`Self::cluster`] is new or already exists.
    ///
    /// With [`ClusterState::New`], a single initial member that is reachable from other machines
    /// creates the cluster without waiting for [`Admin::init`](crate::Admin::init). With
    /// [`ClusterState::Existing`], the node waits to be added, unless another initial member is
    /// creating the cluster with the same list.
    #[must_use]
    pub const fn cluster_state(mut self, state: Option<ClusterState>) -> Self {
        self.cluster_state = state;
        self
    }

    /// Sets the [budget](crate::budget) of memory and connections for clients. By default, the
    /// budget is derived from the resource limits of the process.
    #[must_use]
    pub fn budget(mut self, budget: Arc<Budget>) -> Self {
        self.budget = Some(budget);
        self
    }

    /// Makes a node with an empty data directory fail with [`NotMember`](crate::FailureClass::NotMember)
    /// where etcd would exit, instead of waiting for an operator to add it.
    #[must_use]
    pub const fn exit_if_left_out(mut self, exits: bool) -> Self {
        self.exits_if_left_out = exits;
        self
    }

    /// Describes how to recognize members of the system that this application replaces. If such a
    /// member connects to this node, both sides get an explanation of why the connection fails.
    #[must_use]
    pub fn foreign_peers(mut self, peers: &'static ForeignPeers) -> Self {
        self.security.foreign_peers = Some(peers);
        self
    }

    /// Sets the advice of a new node that [waits beside a backup](Builder::if_backup_exists).
    #[cfg(feature = "backup")]
    #[must_use]
    pub fn restore_advice(mut self, advice: RestoreAdvice) -> Self {
        self.restore_advice = advice;
        self
    }

    /// Makes startup cancelable while it waits for the server that issued the [join
    /// token](Builder::join).
    ///
    /// The node calls `is_cancelled` after each failed attempt. If that returns `true`, startup
    /// fails with [`FailureClass::Rejected`](crate::FailureClass::Rejected).
    #[must_use]
    pub fn cancel_when(mut self, is_cancelled: impl Fn() -> bool + Send + 'static) -> Self {
        self.is_cancelled = Box::new(is_cancelled);
        self
    }

    /// Validates the settings as [`Builder::start`] does, without touching a file or a port.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Usage`](crate::FailureClass::Usage) if a setting is invalid.
    pub fn validate(&self) -> Result<(), Failure> {
        self.checked_address().map(drop)
    }

    /// Listens on the node's address without starting the node, so that the members of a future
    /// cluster can agree on its initial state.
    ///
    /// `answer` handles each incoming request, and should not block for long. It is called only for
    /// peers that would be allowed to connect as members. If such a peer asks for the node's status,
    /// it gets the text from `activity`. Returns `None` if the host name of the address does not
    /// resolve yet.
    ///
    /// # Errors
    /// Fails if no listen address is set, or if the node cannot listen on it.
    pub fn rendezvous(
        self,
        answer: impl Fn(&str) -> io::Result<Box<dyn Read + Send>> + Send + Sync + 'static,
        activity: impl Fn() -> String + Send + Sync + 'static,
    ) -> Result<Option<Rendezvous>, Failure> {
        Rendezvous::open(self, Box::new(answer), Box::new(activity))
    }
}

/// Returns temporary [file storage](StoreHooks::HAS_FILES) in which to build a state
/// for [`Builder::import`].
///
/// The files are created on the volume that holds `data_dir`, which does not have to exist yet.
/// They have no names in the file system, so nothing is left behind.
///
/// # Errors
/// Fails if the nearest existing directory on the path to `data_dir` cannot be opened.
pub fn scratch_files(data_dir: &Path) -> io::Result<StateFiles> {
    let dir = std::path::absolute(data_dir)?;
    let existing = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(&dir);
    Ok(raftwright_log::scratch_files(Arc::new(RealDisk::open(existing)?)))
}
