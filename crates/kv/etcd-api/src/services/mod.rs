//! The handlers of the etcd API, with one module per gRPC service.
//!
//! [`Etcd`] holds the state that all handlers share, and routes each call to its service. A
//! service's module, such as `kv.rs`, then routes the call to a handler. For
//! example, [`Etcd::call`] handles a `KV/Put` like this:
//!
//! 1. It checks the encoded request against the size limits (see [`request_limits`]).
//! 2. `kv.rs` decodes the request, and its handler converts it to a command for the store.
//! 3. `backend.rs` passes the command to the node, and waits until this member has applied it.
//! 4. The handler builds the response, which the transport sends as gRPC or JSON.
//!
//! [`Etcd::start`] also spawns three background tasks. The first tracks this member's health. The
//! second [feeds the watchers](run_feed). The third updates gauges and releases old history once per second.

mod admin;
pub(crate) mod auth;
mod backend;
pub(crate) mod cluster;
mod console;
pub(crate) mod election;
pub(crate) mod health;
mod kv;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod request_limits;

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use bytes::Bytes;
use raftwright::Node;
use raftwright::client::Client;
use raftwright::internal::budget::Account;
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::Status;
use raftwright_handlers::watch::{release_history, run_feed};
use raftwright_handlers::{Caller, REQUEST_TIMEOUT};
use raftwright_protocol::{Address, Consistency, UserId};
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Activity, Store};
use tokio::sync::watch::Sender;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::sleep;

use crate::call_counts::{CallCounters, CallCounts};
use crate::method::{Method, Service};
use crate::options::ApiOptions;
use crate::password::PasswordHashes;
use crate::rejection_log::RejectionLog;
use crate::services::auth::login::{self, Credentials};
use crate::services::auth::tokens::LocalTokens;
use crate::services::health::Phase;
use crate::services::lock::without_code;
use crate::services::maintenance::snapshot::SNAPSHOTS_MAX;
use crate::services::request_limits::OPERATION_BYTES;
use crate::slow_calls::CLUSTER_ANSWERED;
use crate::top::{ClientName, Collector, Recorder, Recording};

/// How often the gauges in the node's status are updated.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// Creates a client for the server at an address.
type Connect = Box<dyn Fn(Address) -> io::Result<Client> + Send + Sync>;

/// A handle that serves the etcd API from a node, on behalf of one connection and one user.
///
/// [`Self::start`] creates the shared state and its background tasks. Each serving thread derives
/// its own handle with [`Self::for_this_thread`]. From that handle, [`Api`](crate::Api) derives one
/// for each connection and user. To shut down, call [`Self::hand_over`] and then [`Self::close`].
#[derive(Clone, derive_more::Debug, derive_more::Deref)]
#[debug("Etcd {{ .. }}")]
pub struct Etcd {
    /// A node handle that acts as this connection and user.
    pub(crate) node: Node<Store>,
    /// The user, with the stamp of the token if the client has sent one. See [`Self::writer`].
    pub(crate) login: UserId,
    /// The credentials that identified the user. See [`Self::authenticate`].
    pub(crate) credentials: Arc<Credentials>,
    /// The connection's memory account and work meter.
    pub(crate) caller: Arc<Caller>,
    /// The client's name in `raft top`.
    pub(crate) client: Arc<ClientName>,
    /// Call counters of the thread that serves this connection.
    pub(crate) counters: Arc<CallCounters>,
    /// Records the same thread's requests for `raft top`.
    pub(crate) recorder: Arc<Recorder>,
    #[deref(forward)]
    shared: Arc<Shared>,
}

/// State that all clients share.
pub struct Shared {
    /// A node handle for the service's internal requests. These bypass permission checks, and do
    /// not queue behind client requests.
    pub(crate) own: Node<Store>,
    /// Creates clients for other servers, such as a server that is about to be added as a member.
    pub(crate) connect: Connect,
    /// The cluster ID for response headers, read once from the node's status.
    cluster_id: OnceCell<u128>,
    /// The member ID for response headers. It increases when this member is repaired and rejoins
    /// under a new ID.
    member_id: AtomicU64,
    /// Term of the last known leader, for response headers.
    term: AtomicU64,
    /// `true` while this member has a leader and nothing else prevents it from serving.
    pub(crate) is_serving: Sender<bool>,
    /// Connections and streams watch the phase, and close when the server stops or is removed.
    pub(crate) phase: Sender<Phase>,
    /// The state of the handlers for keys, leases and watches.
    pub(crate) handlers: raftwright_handlers::Shared,
    /// The settings of this server.
    pub(crate) options: ApiOptions,
    leases_renewed: AtomicU64,
    /// A rate-limited log of rejected calls and connections.
    pub rejections: Arc<RejectionLog>,
    /// Hashes and verifies passwords.
    pub(crate) passwords: PasswordHashes,
    /// The auth tokens that this member has issued or seen in use.
    tokens: LocalTokens,
    /// `true` if this member was a voter at the last status poll, in which case calls skip the
    /// learner check.
    has_vote: AtomicBool,
    /// `true` once the rollout check of `/readyz` has passed.
    has_passed_rollout: AtomicBool,
    /// The time and result of the last check of whether this member is a learner.
    learner_cache: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// Limits the number of snapshots that are sent concurrently.
    pub(crate) snapshots: Semaphore,
    /// Held while the store is hashed. Hundreds of scans at once would take most of a thread's time.
    hashing: tokio::sync::Mutex<()>,
    /// Call statistics for this server.
    call_counts: CallCounts,
    /// Builds the reports of `raft top`.
    pub(crate) collector: Arc<Collector>,
}

/// Current values of the metrics about the store and its watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of keys in the key-value store.
    pub keys: u64,
    /// Number of active leases.
    pub leases: usize,
    /// Number of renewals that this server has acknowledged to its clients.
    pub leases_renewed: u64,
    /// Number of watchers on this server.
    pub watchers: usize,
    /// Number of those watchers that are too far behind for the buffer of recent changes.
    pub slow_watchers: usize,
    /// Number of watch streams on this server.
    pub watch_streams: usize,
    /// Number of lines that the audit log has lost.
    pub audit_lines_lost: u64,
    /// The newest revision.
    pub revision: u64,
    /// The revision of the last compaction, or 0.
    pub compacted: u64,
    /// The revision of the users and roles.
    pub auth_revision: u64,
    /// What this member's store has applied.
    pub activity: Activity,
}

impl Etcd {
    /// Starts the service on top of `node`. `connect` creates clients for other servers, such as a
    /// server that is about to be added as a member.
    ///
    /// Must be called within a tokio runtime. The service's background tasks finish when the node
    /// stops.
    pub fn start(
        node: Node<Store>,
        collector: Arc<Collector>,
        options: ApiOptions,
        connect: impl Fn(Address) -> io::Result<Client> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let node = node.with_timeout(REQUEST_TIMEOUT).without_request_tokens();
        let shared = Arc::new(Shared {
            own: node.urgent(),
            connect: Box::new(connect),
            cluster_id: OnceCell::new(),
            member_id: AtomicU64::new(0),
            term: AtomicU64::new(0),
            is_serving: Sender::new(false),
            phase: Sender::new(Phase::Open),
            handlers: raftwright_handlers::Shared::new(
                node.budget(),
                options.limits.message_bytes(),
            ),
            leases_renewed: AtomicU64::new(0),
            passwords: PasswordHashes::new(options.bcrypt_cost),
            rejections: Arc::default(),
            tokens: LocalTokens::new(options.token_ttl),
            has_vote: AtomicBool::new(false),
            has_passed_rollout: AtomicBool::new(false),
            learner_cache: None.into(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            hashing: tokio::sync::Mutex::default(),
            call_counts: CallCounts::default(),
            collector,
            options,
        });
        shared.collector.etcd.get_or_init(|| Arc::downgrade(&shared));

        let client = Arc::default();
        let recorder = shared.collector.add_recorder();
        let counters = shared.call_counts.add_thread();
        let caller = Arc::new(Caller::new(node.budget().account(), Ipv4Addr::LOCALHOST.into()));
        let credentials = Arc::new(Credentials::new(&HeaderMap::new(), &login::Client::Trusted));
        let login = node.user();
        let service =
            Arc::new(Self { node, login, credentials, caller, client, counters, recorder, shared });

        tokio::spawn(Arc::clone(&service).follow_health());
        tokio::spawn(Arc::clone(&service).follow_changes());
        tokio::spawn(Arc::clone(&service).run_periodic_tasks());
        service
    }

    /// Returns a handle for the connections of the current thread. Must be called within that
    /// thread's runtime.
    #[must_use]
    pub fn for_this_thread(&self) -> Self {
        let (node, batches) = self.node.batched();
        tokio::spawn(batches);
        let counters = self.call_counts.add_thread();
        Self { node, counters, recorder: self.collector.add_recorder(), ..self.clone() }
    }

    /// Returns a handle for a new connection whose client has not authenticated yet.
    pub(crate) fn for_connection(&self, account: Arc<Account>, address: IpAddr) -> Self {
        let node = self.node.for_new_client().for_address(address);
        let caller = Arc::new(Caller::new(account, address));
        Self { node, caller, ..self.clone() }.as_user(UserId::ANONYMOUS)
    }

    /// Returns a handle for a client that has authenticated as `user`.
    pub(crate) fn as_user(&self, user: UserId) -> Self {
        Self { node: self.node.as_user(user.without_stamp()), login: user, ..self.clone() }
    }

    /// Returns the node handle for requests that change something. The leader rejects them if the
    /// client's token has been revoked, even if this member does not know that yet.
    pub(crate) fn writer(&self) -> Node<Store> {
        self.node.as_user(self.login).applying_locally()
    }

    /// Feeds the watchers until the node stops.
    async fn follow_changes(self: Arc<Self>) {
        tokio::select! {
            () = run_feed(&*self) => {}
            // The node reports why it has stopped.
            _ = self.node.ended() => {}
        }
    }

    /// Returns the current gauge values, or `None` if the state cannot be read within 1 s.
    ///
    /// The timeout keeps metrics available on a restored cluster, which serves no reads until it
    /// has elected a leader.
    pub async fn counts(&self) -> Option<Counts> {
        let read = |store: &Store| Counts {
            keys: store.key_count(),
            leases: store.lease_count(),
            leases_renewed: self.leases_renewed.load(Ordering::Relaxed),
            revision: store.revision(),
            compacted: compacted_revision(store),
            activity: store.activity(),
            ..Counts::default()
        };
        let own = self.own.with_timeout(COUNTS_INTERVAL);
        // The caller receives `None` rather than counts of zero.
        let of_store = own.read_inline_for_any_user(Consistency::Local, read).await.ok()?;
        Some(Counts {
            watchers: self.handlers.watchers(),
            slow_watchers: self.handlers.slow_watchers(),
            watch_streams: self.handlers.watch_streams(),
            audit_lines_lost: self.options.audit_log.as_ref().map_or(0, |log| log.lost_lines()),
            auth_revision: self.node.users().revision().0,
            ..of_store
        })
    }

    /// Renders the metrics about calls in the Prometheus text format.
    #[must_use]
    pub fn call_metrics(&self) -> String {
        self.call_counts.render(self.options.exports_call_durations)
    }

    /// Runs the service's periodic work. All of it shares one task, so that an idle server wakes up
    /// only once per interval.
    async fn run_periodic_tasks(self: Arc<Self>) {
        while !self.node.has_ended() {
            if let Some(counts) = self.counts().await {
                self.publish_counts(counts);
            }
            release_history(&*self).await;
            self.maintain_tokens();
            sleep(COUNTS_INTERVAL).await;
        }
    }

    /// Publishes the counts as gauges in the node's status, where the console reads them.
    fn publish_counts(&self, counts: Counts) {
        self.node.set_gauge("keys", counts.keys);
        self.node.set_gauge("leases", counts.leases as u64);
        self.node.set_gauge("watchers", counts.watchers as u64);
    }

    /// Returns the cluster ID. Once this has succeeded, it never fails again, and the member ID is
    /// known as well.
    async fn cluster_id(&self) -> Result<u128, Status> {
        if let Some(id) = self.cluster_id.get() {
            return Ok(*id);
        }
        let id = self.cluster_id.get_or_try_init(|| async {
            let status = self.own.status().await?;
            self.note_membership(&status);
            match (status.cluster, status.id) {
                (Some(cluster), Some(_)) => Ok(cluster),
                _ => Err(Status::starting()),
            }
        });
        Box::pin(id).await.copied()
    }

    /// Handles a call that has a single request and a single response, and records it for
    /// `raft top`.
    pub(crate) async fn call(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
        recording: &mut Recording<'_>,
    ) -> Result<LazyMessage, Status> {
        recording.set_request(method, &request);
        // The request may have arrived long after its headers.
        let etcd = self.authenticate(method).await?;
        let timed = async {
            let response = etcd.dispatch(method, request).await;
            // A call that fails may have waited again after its last answer.
            recording.details.cluster_answered =
                CLUSTER_ANSWERED.with(Cell::get).filter(|_| response.is_ok());
            response
        };
        let response = CLUSTER_ANSWERED.scope(Cell::new(None), timed).await?;
        // A member that was behind may have applied a change of the password during the read.
        if method.row().service == Service::Kv && response.is_read {
            etcd.authorize(etcd.login, method)?;
        }
        recording.set_response(&response);
        Ok(response)
    }

    /// Checks the request limits, and routes the call to its service.
    async fn dispatch(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
    ) -> Result<LazyMessage, Status> {
        let operation_bytes =
            self.options.limits.check_request(method, &request)? * OPERATION_BYTES;
        let mut charge = self.caller.charge(0);
        charge.raise_to(operation_bytes)?;
        self.caller.throttle(operation_bytes).await;

        if method == Method::Check {
            return Ok(encode(&Box::pin(health::check(self, &decode(request)?)).await?));
        }
        // Fetch the IDs for the response header first, so that building the header cannot fail
        // after a write has been applied.
        self.cluster_id().await?;
        match method.row().service {
            Service::Kv => kv::call(self, method, request).await,
            // These futures are large. Boxing them keeps the future of the frequent KV calls small
            // and cheap to move.
            _ => Box::pin(self.dispatch_rare(method, request)).await,
        }
    }

    /// Routes the calls of all services other than KV and Health.
    async fn dispatch_rare(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
    ) -> Result<LazyMessage, Status> {
        match method.row().service {
            Service::Lease => kv::call_lease(self, method, request).await,
            Service::Cluster => cluster::call(self, method, request).await,
            Service::Maintenance => maintenance::call(self, method, request).await,
            Service::Auth => auth::call(self, method, request).await,
            Service::Console => console::call(self, method, request).await,
            Service::Admin => admin::call(self, method, request).await,
            Service::Lock => lock::call(self, method, request).await.map_err(without_code),
            Service::Election => election::call(self, method, request).await.map_err(without_code),
            // `dispatch` handles KV and Health, and Watch has only a streaming method.
            Service::Kv | Service::Health | Service::Watch => Err(Status::unknown_method()),
        }
    }
}

pub(crate) fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(Status::malformed)
}

pub(crate) fn encode(message: &impl prost::Message) -> LazyMessage {
    LazyMessage::of(message)
}
