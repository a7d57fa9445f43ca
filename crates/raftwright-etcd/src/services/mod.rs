//! The gRPC services, one in each module. [`Etcd`] has the state that all handlers share, and chooses
//! the service for a call. A service, such as [`KvService`], only borrows it, and chooses the handler.

mod admin;
pub(crate) mod auth;
mod charges;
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
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright::Node;
use raftwright::budget::Account;
use raftwright::client::Client;
use raftwright::frontend::Frontend;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Address, Consistency, UserId};
use raftwright_store::watcher::EventBatch;
use raftwright_store::{
    ANSWER_BYTES_MAX, Answer, Command, Keys, ReadError, ReadView, Refusal, Store,
};
use tokio::sync::watch::{Receiver, Sender};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::sleep;

use crate::call_counts::{CallCounters, CallCounts};
use crate::caller::Caller;
use crate::date_ms;
use crate::locked;
use crate::message::{Kind, Message};
use crate::messages::ResponseHeader;
use crate::method::{Method, Service};
use crate::options::ApiOptions;
use crate::password::PasswordHashes;
use crate::refusal_log::RefusalLog;
use crate::services::admin::AdminService;
use crate::services::auth::AuthService;
use crate::services::auth::login::UsedTokens;
use crate::services::cluster::ClusterService;
use crate::services::console::ConsoleService;
use crate::services::election::ElectionService;
use crate::services::health::{HealthService, Phase};
use crate::services::kv::KvService;
use crate::services::lease::LeaseService;
use crate::services::lease::renewals::Renewals;
use crate::services::lock::{LockService, without_code};
use crate::services::long_responses::LongResponses;
use crate::services::maintenance::MaintenanceService;
use crate::services::maintenance::snapshot::SNAPSHOTS_MAX;
use crate::services::request_limits::OPERATION_BYTES;
use crate::services::watch::feed::Feed;
use crate::status::{Code, Status};
use crate::top::{ClientName, Collector, Recorder, Recording};

/// Pause after an error of the node, before the next question.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After changes for many watchers, the feed pauses. Their responses take time on the thread that also answers
/// writes. The pause lets those writes in, and the next response carries all their events.
const MANY_WATCHERS: usize = 50;
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(30);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Interval at which the counts in the status are updated.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit of a request to the cluster, as in etcd.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Bit that gives the id of a cluster all 16 hexadecimal digits. `etcdctl` prints a shorter one with spaces before it,
/// which scripts do not expect.
const FIRST_DIGIT: u64 = 1 << 60;

/// Creates a client for the server at an address.
type Connect = Box<dyn Fn(Address) -> io::Result<Client> + Send + Sync>;

/// Service that answers the calls of etcd's API from a node, for one client and one user.
///
/// [`Self::start`] creates the shared state and its background tasks. Each serving thread derives a handle with
/// [`Self::for_this_thread`], and [`Api`](crate::Api) derives one from that for each connection and user. To shut
/// down, call [`Self::hand_over`] and then [`Self::close`].
#[derive(Clone, derive_more::Debug, derive_more::Deref)]
#[debug("Etcd {{ .. }}")]
pub struct Etcd {
    /// Handle with the client and the user.
    pub(crate) node: Node<Store>,
    /// Memory accounts and work meters of the connection.
    pub(crate) caller: Arc<Caller>,
    /// Name of the client in `raft top`.
    pub(crate) client: Arc<ClientName>,
    /// Counters and recorder of the thread that serves the client.
    pub(crate) counters: Arc<CallCounters>,
    pub(crate) recorder: Arc<Recorder>,
    #[deref(forward)]
    shared: Arc<Shared>,
}

/// State that all clients share.
pub struct Shared {
    /// Handle for the service's own requests. They need no permission, and do not queue behind those of clients.
    pub(crate) own: Node<Store>,
    /// Creates clients for servers that are to be added.
    pub(crate) connect: Connect,
    /// Id for response headers, read once from the status of the node.
    cluster_id: OnceCell<u64>,
    /// Id for response headers. A repair gives this member a new, higher one.
    member_id: AtomicU64,
    /// Term of the last known leader, for response headers.
    term: AtomicU64,
    /// Highest revision in the answer to a write through this member.
    written_revision: AtomicU64,
    /// `true` while this member knows a leader, and nothing else keeps it from serving.
    pub(crate) is_serving: Sender<bool>,
    /// Connections and streams watch this to end when the server stops or is removed.
    pub(crate) phase: Sender<Phase>,
    /// Recent changes, and the keys of all watchers.
    feed: Mutex<Feed>,
    /// The settings of this server.
    pub(crate) options: ApiOptions,
    /// Revision up to which the feed has all changes.
    through: Sender<u64>,
    /// The store kept all its records in memory when the feed last read it.
    is_in_memory: AtomicBool,
    /// Batches the lease renewals of all clients.
    pub(crate) renewals: Renewals,
    /// Logs refused calls and connections, at a limited rate.
    pub refusals: Arc<RefusalLog>,
    /// Hashes and verifies passwords, one at a time.
    pub(crate) passwords: PasswordHashes,
    /// Last use of each login token, which extends its validity.
    pub(crate) used_tokens: Mutex<UsedTokens>,
    /// Signs the tokens of logins without a quorum, while the cluster has no key.
    own_token_key: Bytes,
    /// This node has applied everything that was committed before its start.
    pub(crate) is_current: AtomicBool,
    /// `is_current` holds, and this node is not a standby that still waits for the users of its source.
    pub(crate) knows_users: AtomicBool,
    /// This member had a vote at the last poll, so calls need not ask if it is a learner.
    has_vote: AtomicBool,
    /// Time and result of the last check whether this member is a learner.
    learner_cache: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// Limits the number of snapshots that are sent at once.
    pub(crate) snapshots: Arc<Semaphore>,
    /// Large responses in progress, which expire if their clients stop reading.
    pub(crate) long_responses: LongResponses,
    /// The counts of the calls at this server.
    pub call_counts: CallCounts,
    /// Builds the reports of `raft top`.
    collector: Arc<Collector>,
}

impl Shared {
    pub(crate) fn feed(&self) -> MutexGuard<'_, Feed> {
        locked(&self.feed)
    }
}

/// How far a standby is behind its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StandbyLag {
    /// Lag in milliseconds.
    pub ms: u64,
    /// Number of revisions that the standby is known to lack.
    pub revisions: u64,
}

/// Numbers for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Keys in the map.
    pub keys: u64,
    /// Leases that have not ended.
    pub leases: usize,
    /// Watchers of this server.
    pub watchers: usize,
    /// `None` unless the cluster is a standby.
    pub standby_lag: Option<StandbyLag>,
    /// The cluster is a standby for which `raft status` reports a problem with following.
    pub has_standby_problem: bool,
}

impl Etcd {
    /// Starts the service for a node. Must be called within a tokio runtime; the tasks of the service end with
    /// the node. `connect` creates clients for servers that are to be added.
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
            written_revision: AtomicU64::new(0),
            is_serving: Sender::new(false),
            phase: Sender::new(Phase::Open),
            feed: Mutex::new(Feed::new(node.budget().bytes_max())),
            through: Sender::new(0),
            is_in_memory: AtomicBool::new(true),
            renewals: Renewals::start(node.clone()),
            passwords: PasswordHashes::new(options.bcrypt_cost),
            refusals: Arc::default(),
            used_tokens: Mutex::default(),
            own_token_key: auth::new_token_key(),
            is_current: AtomicBool::new(false),
            knows_users: AtomicBool::new(false),
            has_vote: AtomicBool::new(false),
            learner_cache: None.into(),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            long_responses: LongResponses::default(),
            call_counts: CallCounts::default(),
            collector,
            options,
        });
        shared.collector.etcd.get_or_init(|| Arc::downgrade(&shared));

        let client = Arc::default();
        let recorder = shared.collector.add_recorder();
        let counters = shared.call_counts.add_thread();
        let caller = Arc::new(Caller::new(node.budget().account()));
        let service = Arc::new(Self { node, caller, client, counters, recorder, shared });

        tokio::spawn(Arc::clone(&service).follow_health());
        tokio::spawn(Arc::clone(&service).follow_changes());
        tokio::spawn(Arc::clone(&service).run_periodic_tasks());
        service
    }

    /// Returns the service for the connections of one thread. Must be called within the runtime of that thread.
    #[must_use]
    pub fn for_this_thread(&self) -> Self {
        let (node, batches) = self.node.batched();
        tokio::spawn(batches);
        let counters = self.call_counts.add_thread();
        Self { node, counters, recorder: self.collector.add_recorder(), ..self.clone() }
    }

    /// Returns the service for a new connection, whose client has not logged in.
    pub(crate) fn for_connection(&self, account: Arc<Account>) -> Self {
        let node = self.node.for_new_client().as_user(UserId::ANONYMOUS);
        Self { node, caller: Arc::new(Caller::new(account)), ..self.clone() }
    }

    /// Returns the service for a client that has logged in as this user.
    pub(crate) fn as_user(&self, user: UserId) -> Self {
        Self { node: self.node.as_user(user), ..self.clone() }
    }

    /// Reads all changes of the state, once for all watchers.
    async fn follow_changes(self: Arc<Self>) {
        // After a start, the node first applies old commands again; they are not reported.
        while self.own.ready().await.is_err() {
            if self.node.has_ended() {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
        self.is_current.store(true, Ordering::Relaxed);
        // The state may be busy at the first call.
        self.wait_for_users().await;

        let mut version = 0;
        loop {
            match self.update_feed(version).await {
                Ok(newer) => version = newer,
                Err(_) if self.node.has_ended() => return,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Reads the changes for the feed, and then waits for the next ones.
    async fn update_feed(&self, version: u64) -> Result<u64, ClientError> {
        loop {
            let (after, has_watchers) = {
                let feed = self.feed();
                (feed.through(), feed.watchers() > 0)
            };
            let read = |store: &Store| {
                store.hold_changes(after);
                self.is_in_memory.store(store.is_in_memory(), Ordering::Relaxed);
                // Without watchers, only the revision is needed.
                let view = has_watchers.then(|| store.changes_view(after));
                (view, store.revision(), store.oldest_revision(), store.replaced_revisions())
            };
            let (view, revision, oldest, generation) = self.read_own(read).await?;
            let changes = match view {
                Some(view) => Some(self.read_all_changes(view, after).await),
                None => None,
            };

            let is_replaced = generation != self.feed().generation();
            let (through, marked) = match changes {
                _ if is_replaced => {
                    // A standby has replaced its copy, so the old revisions mean nothing.
                    self.written_revision.store(0, Ordering::Relaxed);
                    self.feed().begin_generation(generation, revision);
                    (revision, 0)
                }
                Some(Ok((changes, through))) => (through, self.feed().push(changes, through)),
                // The history no longer has these changes, or they are too many.
                Some(Err(ReadError::Refused(Refusal::Compacted { oldest: first }))) => {
                    self.feed().restart(oldest.max(first));
                    (oldest.max(first), 0)
                }
                // The watchers fail when they try to read these changes themselves.
                Some(Err(_)) => {
                    self.feed().restart(revision);
                    (revision, 0)
                }
                None => {
                    self.feed().restart(revision);
                    (revision, 0)
                }
            };
            self.through.send_replace(through);

            if marked >= MANY_WATCHERS {
                sleep(PAUSE_PER_WATCHER.mul_f64(marked as f64).min(PAUSE_MAX)).await;
            }
            if through >= revision {
                return self.own.changed(version).await;
            }
        }
    }

    /// Reads the next changes of all keys. A watcher that wants a replaced record from the files reads that itself.
    async fn read_all_changes(
        &self,
        view: Result<ReadView, Refusal>,
        after: u64,
    ) -> Result<EventBatch, ReadError> {
        let everything = Keys::From(Bytes::new());
        let read = move |map: &ReadView, mode| {
            map.changes(&everything, after, ANSWER_BYTES_MAX, false, mode)
        };
        self.read_view(&Arc::new(view?), read).await
    }

    /// Reads this member's state for the service itself. `read` must be short.
    pub(crate) async fn read_own<T>(
        &self,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        self.own.read_inline_for_any_user(Consistency::Local, read).await
    }

    /// Returns a receiver that is notified of new changes.
    pub(crate) fn subscribe_to_feed(&self) -> Receiver<u64> {
        self.through.subscribe()
    }

    /// Waits until the feed has all changes up to a revision.
    pub(crate) async fn wait_for_feed(&self, revision: u64) {
        let mut through = self.subscribe_to_feed();
        // The sender lives as long as this service.
        let _reached = through.wait_for(|through| *through >= revision).await;
    }

    /// Returns the numbers of keys, leases and watchers, unless the state cannot be read soon. Metrics must not
    /// wait for the first leader of a restored cluster.
    pub async fn counts(&self) -> Option<Counts> {
        let read = |store: &Store| {
            let standby = store.standby().filter(|_| store.is_standby());
            let lag = standby
                .map(|it| StandbyLag { ms: it.lag_ms(date_ms()), revisions: it.lag_revisions() });
            let has_problem = standby.is_some_and(|it| it.diagnose(date_ms()).is_some());
            (store.key_count(), store.lease_count(), lag, has_problem)
        };
        let own = self.own.with_timeout(COUNTS_INTERVAL);
        let (keys, leases, standby_lag, has_standby_problem) =
            own.read_inline_for_any_user(Consistency::Local, read).await.ok()?;
        Some(Counts {
            keys,
            leases,
            watchers: self.feed().watchers(),
            standby_lag,
            has_standby_problem,
        })
    }

    /// Does the periodic work of the service, in one task so that an idle server wakes up once for it.
    async fn run_periodic_tasks(self: Arc<Self>) {
        let mut announced = 0;
        let mut was_standby = false;
        while !self.node.has_ended() {
            self.node.probe_members();
            if let Some(counts) = self.counts().await {
                // A gauge cannot be removed, so those of a promoted standby go to zero.
                was_standby |= counts.standby_lag.is_some();
                self.publish_counts(counts, was_standby);
            }
            // The watchers have had one interval to read these changes.
            let read_by_now = std::mem::replace(&mut announced, self.feed().through());
            self.release_history(read_by_now).await;
            sleep(COUNTS_INTERVAL).await;
        }
    }

    /// Copies the counts to the status of the node, from which the console gets them.
    fn publish_counts(&self, counts: Counts, with_standby: bool) {
        if with_standby {
            let StandbyLag { ms, revisions } = counts.standby_lag.unwrap_or_default();
            self.node.set_gauge("standby", counts.standby_lag.is_some().into());
            self.node.set_gauge("standby_problem", counts.has_standby_problem.into());
            self.node.set_gauge("standby_lag_ms", ms);
            self.node.set_gauge("standby_lag_revisions", revisions);
        }
        self.node.set_gauge("keys", counts.keys);
        self.node.set_gauge("leases", counts.leases as u64);
        self.node.set_gauge("watchers", counts.watchers as u64);
    }

    /// Lets the store free compacted changes up to a revision, and ends the responses that keep such records alive.
    async fn release_history(&self, through: u64) {
        let release = |store: &Store| {
            store.release_changes(through);
            store.oldest_revision()
        };
        if let Ok(oldest) = self.read_own(release).await {
            self.long_responses.expire(oldest);
        }
    }

    /// Returns the id of the cluster. After the first success, this cannot fail, and the member's id is known.
    async fn cluster_id(&self) -> Result<u64, Status> {
        if let Some(id) = self.cluster_id.get() {
            return Ok(*id);
        }
        let id = self.cluster_id.get_or_try_init(|| async {
            let status = self.own.status().await?;
            self.note_membership(&status);
            match (status.cluster, status.id) {
                (Some(cluster), Some(_)) => Ok(cluster as u64 | FIRST_DIGIT),
                _ => Err(Status::starting()),
            }
        });
        Box::pin(id).await.copied()
    }

    /// Returns the header of a response. Clients leave a member whose term is older than one that they know.
    pub(crate) async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        let cluster_id = self.cluster_id().await?;
        let member_id = self.member_id.load(Ordering::Relaxed);
        let raft_term = self.term.load(Ordering::Relaxed);
        let revision = revision.cast_signed();
        Ok(Some(ResponseHeader { cluster_id, member_id, revision, raft_term }))
    }

    /// Sends a command to the leader. A refusal of the store is an error.
    pub(crate) async fn write(&self, command: Command) -> Result<Answer, Status> {
        let counted = self.counters.begin_write();
        let pending = self.node.write(command.encode());
        // The command may hold the last reference to the buffer of its request.
        drop(command);
        let response = pending.await.map_err(Status::from);
        counted.end(response.as_ref().is_err_and(|status| status.code == Code::Unavailable));
        match Answer::decode(&response?) {
            Ok(Answer::Refused(refusal)) | Err(refusal) => Err(refusal.into()),
            Ok(answer) => {
                if let Answer::Txn { revision, .. } | Answer::Changed { revision } = answer {
                    self.written_revision.fetch_max(revision, Ordering::Relaxed);
                }
                Ok(answer)
            }
        }
    }

    /// Waits until this member has applied the writes that it has answered. A follower passes on the leader's
    /// answer before that. Clients of etcd expect their writes in a serializable read, and before a new watch.
    pub(crate) async fn wait_for_own_writes(&self) -> Result<(), Status> {
        let written_revision = self.written_revision.load(Ordering::Relaxed);
        let revision = self.read_own(Store::revision).await?;
        // A member that was just added is empty until its snapshot arrives. To its clients, all keys would be gone.
        if revision == 1 && !self.is_current.load(Ordering::Relaxed) {
            self.node.ready().await?;
        } else if revision < written_revision {
            // The feed needs no quorum, but it pauses if there are many watchers.
            tokio::select! {
                () = Box::pin(self.wait_for_feed(written_revision)) => {}
                ready = self.node.ready() => ready?,
            }
        }
        Ok(())
    }

    /// Answers a call with one encoded request and one response.
    pub(crate) async fn call(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
        recording: &mut Recording<'_>,
    ) -> Result<Message, Status> {
        recording.set_request(method, &request);
        self.dispatch(method, request).await.inspect(|response| recording.set_response(response))
    }

    async fn dispatch(self: &Arc<Self>, method: Method, request: Bytes) -> Result<Message, Status> {
        let operation_bytes =
            self.options.limits.check_request(method, &request)? * OPERATION_BYTES;
        let _decoded = self.charge(operation_bytes)?;
        self.throttle(operation_bytes).await;

        if method == Method::Check {
            let health = HealthService { etcd: self };
            return Ok(encode(&Box::pin(health.check(&decode(request)?)).await?));
        }
        // Fetch the ids for the response header first, so that building it cannot fail after a write was
        // applied.
        self.cluster_id().await?;
        match method.row().service {
            Service::Kv => KvService { etcd: self }.call(method, request).await,
            // These futures are large. Boxing them keeps the future of the frequent calls small and cheap to
            // move.
            _ => Box::pin(self.dispatch_rare(method, request)).await,
        }
    }

    async fn dispatch_rare(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
    ) -> Result<Message, Status> {
        self.authorize_again(method)?;
        let etcd = self;
        let mut message = match method.row().service {
            Service::Lease => LeaseService { etcd }.call(method, request).await?,
            Service::Cluster => ClusterService { etcd }.call(method, request).await?,
            Service::Maintenance => MaintenanceService { etcd }.call(method, request).await?,
            Service::Auth => AuthService { etcd }.call(method, request).await?,
            Service::Console => ConsoleService { etcd }.call(method, request).await?,
            Service::Admin => AdminService { etcd }.call(method, request).await?,
            Service::Lock => {
                LockService { etcd }.call(method, request).await.map_err(without_code)?
            }
            Service::Election => {
                ElectionService { etcd }.call(method, request).await.map_err(without_code)?
            }
            // `dispatch` answers the first two, and Watch has only a stream.
            Service::Kv | Service::Health | Service::Watch => return Err(Status::unknown_method()),
        };
        if method.is_long_read() {
            message.kind = Kind::Read;
        }
        Ok(message)
    }

    /// Repeats the check of the user, who may have been removed while the request was on its way.
    fn authorize_again(&self, method: Method) -> Result<(), Status> {
        self.authorize(self.node.user(), method)
    }
}

pub(crate) fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(Status::malformed)
}

pub(crate) fn encode(message: &impl prost::Message) -> Message {
    Message::of(message)
}
