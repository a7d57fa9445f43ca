//! The handlers of the etcd API, with one module per gRPC service.
//!
//! [`Etcd`] holds the state that all handlers share, and routes each call to its service. A
//! service's module, such as [`kv`], then routes the call to a handler. For
//! example, [`Etcd::call`] handles a `KV/Put` like this:
//!
//! 1. It checks the encoded request against the size limits (see [`request_limits`]).
//! 2. [`kv`] decodes the request and converts it to a command for the store.
//! 3. [`Etcd::write`] sends the command to the leader, and waits until this member has applied it.
//! 4. The handler builds the response, which the transport sends as gRPC or JSON.
//!
//! [`Etcd::start`] also spawns three background tasks. The first tracks this member's health. The
//! second copies each change from the store into the [`Feed`], from which all watchers read, and runs
//! the [`SharedPass`]. The third updates gauges and releases old history once per second.

mod admin;
pub(crate) mod auth;
pub(crate) mod charges;
pub(crate) mod cluster;
mod console;
pub(crate) mod election;
pub(crate) mod health;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod long_responses;
pub(crate) mod maintenance;
pub(crate) mod request_limits;
mod view;
pub(crate) mod watch;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use bytes::Bytes;
use raftwright::Node;
use raftwright::client::Client;
use raftwright::internal::budget::Account;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Address, Consistency, Reason, UserId};
use raftwright_store::watcher::{
    ChangeLimits, ChangeReader, EventBatch, KeySet, compacted_revision,
};
use raftwright_store::{
    Activity, Command, Keys, ReadError, ReadView, Store, StoreAnswer, StoreRejection,
};
use tokio::sync::watch::Sender;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{sleep, timeout};

use crate::call_counts::{CallCounters, CallCounts};
use crate::caller::Caller;
use crate::lazy_message::LazyMessage;
use crate::locked;
use crate::messages::ResponseHeader;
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
use crate::services::watch::feed::{Feed, shared_limits};
use crate::services::watch::shared_pass::SharedPass;
use crate::source::ViewSources;
use crate::status::{Code, Status};
use crate::top::{ClientName, Collector, Recorder, Recording};

/// How long to wait before retrying a failed request to the node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After a change that affects at least this many watchers, the feed pauses. The pause lasts
/// [`PAUSE_PER_WATCHER`] for each affected watcher, up to a total of [`PAUSE_MAX`].
///
/// Watch responses use the same thread as the responses to writes. The pause gives writes time to
/// proceed, and lets the next watch response carry the events of all those writes at once.
const MANY_WATCHERS: usize = 50;
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(30);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// How often the gauges in the node's status are updated.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a request to the cluster. etcd uses the same timeout.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// This bit is set in the reported cluster ID so that the ID always has 16 hexadecimal digits.
/// `etcdctl` pads a shorter ID with leading spaces, which scripts do not expect.
const FIRST_DIGIT: u64 = 1 << 60;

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
    /// The recent changes, and the keys that each watcher is watching.
    feed: Mutex<Feed>,
    /// The settings of this server.
    pub(crate) options: ApiOptions,
    /// The feed has read all changes up to and including this revision.
    feed_revision: Sender<u64>,
    /// Reads the history once for all watchers of wide ranges that are behind the feed.
    shared_pass: SharedPass,
    leases_renewed: AtomicU64,
    /// A rate-limited log of rejected calls and connections.
    pub rejections: Arc<RejectionLog>,
    /// Hashes and verifies passwords.
    pub(crate) passwords: PasswordHashes,
    /// The auth tokens that this member has issued or seen in use.
    tokens: LocalTokens,
    /// Each watch stream holds a clone, so the reference count tells their number.
    watch_streams: Arc<()>,
    /// The same for the watchers that read from the store instead of the feed.
    slow_watchers: Arc<()>,
    /// `true` once this member has applied everything that was committed before it started.
    pub(crate) is_current: AtomicBool,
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
    /// Limits the number of reads that wait for the disk. See [`view::disk_reads_max`].
    disk_reads: Arc<Semaphore>,
    /// The views of the store that long reads use.
    pub(crate) sources: ViewSources,
    /// Call statistics for this server.
    call_counts: CallCounts,
    /// Builds the reports of `raft top`.
    collector: Arc<Collector>,
}

impl Shared {
    pub(crate) fn feed(&self) -> MutexGuard<'_, Feed> {
        locked(&self.feed)
    }
}

/// What the feed has read from the store.
enum NewChanges {
    Whole(EventBatch),
    /// The next revision is too large for the feed. These are its lowest and its highest key.
    Bounds(Vec<u8>, Vec<u8>),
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
        let disk_reads = view::disk_reads_max(node.budget().bytes_max(), options.limits);
        let shared = Arc::new(Shared {
            own: node.urgent(),
            connect: Box::new(connect),
            cluster_id: OnceCell::new(),
            member_id: AtomicU64::new(0),
            term: AtomicU64::new(0),
            is_serving: Sender::new(false),
            phase: Sender::new(Phase::Open),
            feed: Mutex::new(Feed::new(node.budget().bytes_max())),
            feed_revision: Sender::new(0),
            shared_pass: SharedPass::new(node.budget().account()),
            leases_renewed: AtomicU64::new(0),
            passwords: PasswordHashes::new(options.bcrypt_cost),
            rejections: Arc::default(),
            tokens: LocalTokens::new(options.token_ttl),
            watch_streams: Arc::default(),
            slow_watchers: Arc::default(),
            is_current: AtomicBool::new(false),
            has_vote: AtomicBool::new(false),
            has_passed_rollout: AtomicBool::new(false),
            learner_cache: None.into(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            hashing: tokio::sync::Mutex::default(),
            disk_reads: Arc::new(Semaphore::new(disk_reads)),
            sources: ViewSources::default(),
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
        let (node, caller) = (self.node.for_new_client(), Arc::new(Caller::new(account, address)));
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

    /// Copies every change from the store into the feed, so that each change is read only once for
    /// all watchers. Runs as a background task until the node stops.
    async fn follow_changes(self: Arc<Self>) {
        // After startup, the node first replays old commands. Wait for that to finish, so that they
        // are not reported as new changes.
        while self.own.ready().await.is_err() {
            if self.node.has_ended() {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
        self.is_current.store(true, Ordering::Relaxed);

        let follow = async {
            let mut version = 0;
            loop {
                match self.update_feed(version).await {
                    Ok(newer) => version = newer,
                    // The node reports why it has stopped, and the diagnosis why it cannot read.
                    Err(_) if self.node.has_ended() => return,
                    Err(_) => sleep(RETRY_PAUSE).await,
                }
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.run_shared_pass() => {}
        }
    }

    /// Brings the feed up to date with the store, and then waits until the state has changed from
    /// `version`. Returns the new version of the state.
    async fn update_feed(&self, version: u64) -> Result<u64, ClientError> {
        loop {
            let (after, has_watchers) = {
                let feed = self.feed();
                (feed.through(), feed.watchers() > 0)
            };
            let read = |store: &Store| {
                // Prevent a compaction from discarding changes that the feed has not read yet.
                store.hold_changes(after);
                // Without watchers, only the revision is needed.
                let view = has_watchers.then(|| store.changes_view(after));
                (view, store.revision())
            };
            let (view, revision) = self.read_own(read).await?;
            let changes = match view {
                Some(view) => Some(self.read_all_changes(view, after).await),
                None => None,
            };

            let (through, marked) = match changes {
                Some(Ok(NewChanges::Whole((changes, through)))) => {
                    (through, self.feed().push(changes, through))
                }
                Some(Ok(NewChanges::Bounds(first, last))) => {
                    self.feed().skip_revision(&first, &last);
                    (after + 1, 0)
                }
                // The history no longer contains these changes.
                Some(Err(ReadError::Rejected(StoreRejection::Compacted { oldest }))) => {
                    self.feed().restart(oldest);
                    (oldest, 0)
                }
                // There are no watchers, or the read failed. Skip the changes, so that each watcher
                // tries to read them from the store and reports the error to its client.
                Some(Err(_)) | None => {
                    self.feed().restart(revision);
                    (revision, 0)
                }
            };
            self.feed_revision.send_replace(through);

            if marked >= MANY_WATCHERS {
                sleep(PAUSE_PER_WATCHER.mul_f64(marked as f64).min(PAUSE_MAX)).await;
            }
            if through >= revision {
                // A repair replaces the store without changing its version, and the new store must
                // be told to hold changes too.
                let changed = timeout(REQUEST_TIMEOUT / 2, self.own.changed(version)).await;
                return changed.unwrap_or(Ok(version));
            }
        }
    }

    /// Reads the next batch of changes to any key after the revision `after`.
    async fn read_all_changes(
        &self,
        view: Result<ReadView, StoreRejection>,
        after: u64,
    ) -> Result<NewChanges, ReadError> {
        let view = Arc::new(view?);
        let read = |reader: ChangeReader, limits| {
            self.read_view(&view, move |map, mode| reader.read(map, limits, mode))
        };
        let all = KeySet::of([&Keys::ALL]);
        let limits = shared_limits(self.node.budget().bytes_max());
        let mut reader = ChangeReader::scanning(all.clone(), KeySet::default(), after);
        let mut batch = read(reader.clone(), limits).await?;
        let previous = self.feed().previous_keys(&batch.changes);
        if batch.is_whole() && !previous.is_empty() {
            batch = read(ChangeReader::scanning(all, KeySet::of(&previous), after), limits).await?;
        }
        if batch.is_whole() {
            return Ok(NewChanges::Whole((batch.changes, batch.rest.after())));
        }
        drop(batch);

        let limits =
            ChangeLimits { last_revision: after + 1, ..ChangeLimits::of_bytes(limits.bytes_max) };
        // No key is empty, so an empty `first` means that there was no key yet.
        let (mut first, mut last) = (Vec::new(), Vec::new());
        while reader.after() == after {
            let batch = read(reader, limits).await?;
            for key in batch.changes.iter().map(|change| change.record.key()) {
                if first.is_empty() || *key < *first {
                    key.clone_into(&mut first);
                }
                if *key > *last {
                    key.clone_into(&mut last);
                }
            }
            reader = batch.rest;
            self.throttle(limits.bytes_max).await;
        }
        Ok(NewChanges::Bounds(first, last))
    }

    /// Reads this member's local state for internal use, without a permission check. `read` runs on
    /// the calling thread, so it must be quick.
    pub(crate) async fn read_own<T>(
        &self,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        self.own.read_inline_for_any_user(Consistency::Local, read).await
    }

    /// Waits until the feed has read all changes up to and including `revision`.
    pub(crate) async fn wait_for_feed(&self, revision: u64) {
        let mut through = self.feed_revision.subscribe();
        // This cannot fail, because the sender lives as long as this service.
        let _reached = through.wait_for(|through| *through >= revision).await;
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
            watchers: self.feed().watchers(),
            slow_watchers: Arc::strong_count(&self.slow_watchers) - 1,
            watch_streams: Arc::strong_count(&self.watch_streams) - 1,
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
            let read_by_now = self.feed().release();
            self.release_history(read_by_now).await;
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

    /// Lets the store free compacted changes up to the revision `through`. Also makes long reads
    /// release old memtables and files.
    async fn release_history(&self, through: u64) {
        let release = |store: &Store| {
            let replaced = self.sources.renew(store);
            store.release_changes(through);
            replaced
        };
        // If the state cannot be read, the next interval tries again.
        let _replaced = self.read_own(release).await;
        let now = tokio::time::Instant::now();
        self.sources.expire(now, self.node.budget().bytes_max() as u64 / 4);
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

    /// Builds a response header for `revision`. The term matters because clients abandon a member
    /// that reports an older term than they have already seen.
    pub(crate) async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        let cluster_id = self.cluster_id().await? as u64 | FIRST_DIGIT;
        let member_id = self.member_id.load(Ordering::Relaxed);
        let raft_term = self.term.load(Ordering::Relaxed);
        let revision = revision.cast_signed();
        Ok(Some(ResponseHeader { cluster_id, member_id, revision, raft_term }))
    }

    /// Sends a command to the leader, and waits until this member has applied it. If the store
    /// rejects the command, the rejection is returned as an error.
    pub(crate) async fn write(&self, command: Command) -> Result<StoreAnswer, Status> {
        self.write_through(&self.writer(), command).await
    }

    async fn write_through(
        &self,
        node: &Node<Store>,
        command: Command,
    ) -> Result<StoreAnswer, Status> {
        let counted = self.counters.begin_write();
        let pending = node.write(command.encode());
        // Drop the command before waiting, because it may hold the last reference to the request's
        // buffer.
        drop(command);
        let response = pending.await;
        if let Err(ClientError { reason: Some(Reason::Denied { .. }), .. }) = response {
            // A denial has no log entry to wait for, but later requests must see its cause. It
            // stands even if this member fails to catch up.
            let _caught_up = Box::pin(node.ready()).await;
        }
        let response = response.map_err(Status::of_write);
        counted.end(response.as_ref().is_err_and(|status| status.code == Code::Unavailable));
        match StoreAnswer::decode(&response?) {
            Ok(StoreAnswer::Rejected(rejection)) | Err(rejection) => Err(rejection.into()),
            Ok(answer) => Ok(answer),
        }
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
        let response = etcd.dispatch(method, request).await?;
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
        let mut charge = self.charge(0);
        charge.raise_to(operation_bytes)?;
        self.throttle(operation_bytes).await;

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
            Service::Lease => lease::call(self, method, request).await,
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
