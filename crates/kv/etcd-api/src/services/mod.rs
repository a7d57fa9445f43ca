//! The handlers of the etcd API, with one module per gRPC service.
//!
//! Three types carry a request, each with a shorter life than the one before:
//!
//! - [`Etcd`] is the state of the server, which all clients share.
//! - A [`Connection`](connection::Connection) is one client and its user.
//! - A [`Call`] is one request. The handlers reach the cluster through it, and it ends in the request's record.
//!
//! For example, a `KV/Put` takes these steps:
//!
//! 1. `routes.rs` checks the request's size, decodes it, and chooses its handler.
//! 2. The handler converts it to a command for the store.
//! 3. `call.rs` passes the command to the node, and waits until this member has applied it.
//! 4. The handler builds the response, which the transport sends as gRPC or JSON.

mod admin;
pub(crate) mod auth;
mod call;
pub(crate) mod cluster;
pub(crate) mod connection;
mod console;
pub(crate) mod election;
pub(crate) mod health;
mod health_loop;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod request_limits;
pub(crate) mod routes;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raftwright::Node;
use raftwright::client::Client;
use raftwright::internal::{LogLimit, spawn_thread};
use raftwright_handlers::REQUEST_TIMEOUT;
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::Status;
use raftwright_protocol::{Address, Consistency};
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Activity, Store};
use tokio::sync::watch::Sender;
use tokio::sync::{OnceCell, Semaphore};

pub(crate) use self::call::Call;
use crate::observe::top::{Collector, serve_reports};
use crate::observe::{Observers, Source};
use crate::options::ApiOptions;
use crate::password::PasswordHashes;
use crate::services::auth::tokens::LocalTokens;
use crate::services::health::Phase;
use crate::services::maintenance::snapshot::SNAPSHOTS_MAX;

/// How long [`Etcd::counts`] waits for the state.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates a client for the server at an address.
type Connect = Box<dyn Fn(Address) -> io::Result<Client> + Send + Sync>;

/// The state of a server that all its clients share.
///
/// After [`Self::start`], run [`Self::follow_health`], and call [`Self::for_this_thread`] on each serving
/// thread. To shut down, call [`Self::hand_over`] and then [`Self::close`].
#[derive(derive_more::Debug)]
#[debug("Etcd {{ .. }}")]
pub struct Etcd {
    /// The node handle from which those of the connections are derived.
    pub(crate) node: Node<Store>,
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
    /// Limits the lines in the server's log, such as those about refused calls and connections.
    pub log_limit: Arc<LogLimit>,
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
    pub(crate) observers: Arc<Observers>,
    /// The source of the server's own calls.
    own_source: Source,
    /// Starts the task that feeds the watchers.
    feed: Once,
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
    /// Starts observing the calls of `node`. `connect` creates clients for other servers, such as a
    /// server that is about to be added as a member. Also returns a thread, which exits when the result
    /// has been dropped.
    ///
    /// # Errors
    /// Fails if the operating system cannot start another thread.
    pub fn start(
        node: &Node<Store>,
        options: ApiOptions,
        connect: impl Fn(Address) -> io::Result<Client> + Send + Sync + 'static,
    ) -> io::Result<(Arc<Self>, JoinHandle<()>)> {
        let node = node.with_timeout(REQUEST_TIMEOUT).without_request_tokens();
        let (collector, report_requests) = Collector::new();
        let observers = Arc::new(Observers::new(&node, collector, &options));
        node.set_monitor(Arc::<Observers>::downgrade(&observers));
        let etcd = Arc::new(Self {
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
            log_limit: Arc::clone(node.log_limit()),
            tokens: LocalTokens::new(options.token_ttl),
            has_vote: AtomicBool::new(false),
            has_passed_rollout: AtomicBool::new(false),
            learner_cache: None.into(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            hashing: tokio::sync::Mutex::default(),
            own_source: observers.add_thread(),
            feed: Once::new(),
            observers,
            options,
            node,
        });
        let weak = Arc::downgrade(&etcd);
        Ok((etcd, spawn_thread("top", move || serve_reports(&weak, &report_requests))?))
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
        let own = self.own.with_timeout(COUNTS_TIMEOUT);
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
        self.observers.counts.render(self.options.exports_call_durations)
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
}

pub(crate) fn encode(message: &impl prost::Message) -> LazyMessage {
    LazyMessage::of(message)
}
