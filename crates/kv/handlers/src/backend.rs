//! The interface between the handlers and their cluster member, and the state that they share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use raftwright::internal::Users;
use raftwright::internal::budget::Budget;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Reason, UserId};
use raftwright_store::{Command, Store, StoreAnswer};
use tokio::sync::watch::Sender;
use tokio::sync::{Notify, Semaphore};

use crate::caller::{Caller, DISK_READS_MAX};
use crate::client_name::ClientName;
use crate::locked;
use crate::messages::ResponseHeader;
use crate::read::source::ViewSources;
use crate::status::Status;
use crate::watch::feed::Feed;
use crate::watch::shared_pass::SharedPass;

/// Timeout for a request to the cluster. etcd uses the same timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// A cluster member, as one connection and its user see it.
///
/// Every method that waits for the member fails after [`REQUEST_TIMEOUT`], except
/// [`changed`](Self::changed). The outcome of a [`ClientError`] says whether a command may have been
/// applied.
#[allow(async_fn_in_trait, reason = "only the server needs `Send`, and it knows its own type")]
pub trait Backend: Sized + 'static {
    /// Returns the limits of the connection.
    fn caller(&self) -> &Caller;

    /// Returns the state that all connections of this member share.
    fn shared(&self) -> &Shared;

    /// Returns the user whose permissions apply.
    fn user(&self) -> UserId;

    /// Returns the users and roles. They are at least as recent as any state that was read before.
    fn users(&self) -> Arc<Users>;

    /// Checks the credentials of a watch stream again, and returns a backend for the user whom they
    /// identify now.
    async fn authenticate_watch(self: &Arc<Self>) -> Result<Arc<Self>, Status>;

    /// Builds the header of a response at `revision`.
    async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status>;

    /// Replicates a command exactly once, and returns its response when this member has applied it.
    async fn write(&self, command: Bytes) -> Result<Bytes, ClientError>;

    /// Sends a command about leases that is harmless to repeat. The leader may answer it from memory.
    async fn write_without_session(&self, command: Bytes) -> Result<Bytes, ClientError>;

    /// Waits for the connection's turn and for a state with this `consistency`, and calls `read`, which
    /// must be quick. Fails for an unknown user, but checks no permission.
    async fn read<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError>;

    /// Like a local [`read`](Self::read), but for the server itself: it has no user, and waits for no
    /// client.
    async fn read_own<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, ClientError>;

    /// Waits until the version of the state differs from `version`, and returns the new one.
    async fn changed(&self, version: u64) -> Result<u64, ClientError>;

    /// Runs `work` on a thread that may wait for the disk.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError>;

    /// Passes something on to the metrics, `raft top` or the log.
    fn record(&self, observation: Observation<'_>);
}

/// What a handler tells operators, beyond the request and response that the transport sees.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Observation<'a> {
    /// A range is read.
    Range,
    /// A transaction that cannot write has compared or read these keys.
    TxnRead { op: &'static str, key: &'a [u8], end: &'a [u8] },
    /// Such a transaction, or one that is nested in it, has run the branch for this result.
    TxnEnded { succeeded: bool },
    /// This many leases were renewed.
    LeasesRenewed(usize),
    /// A request of `bytes` asks for a watcher of `key`, with etcd's `range_end` as `end`.
    WatchRequested { key: &'a [u8], end: &'a [u8], bytes: usize },
    /// A watcher was refused, for a reason that says what to do.
    WatchRefused(&'a str),
    /// A response of `bytes` with this many `events` is ready. `key` is that of the first event.
    WatchResponse { key: &'a [u8], events: usize, bytes: usize },
}

/// The state that the handlers of one member share. [`crate::watch::run_feed`] and
/// [`crate::watch::release_history`] maintain it.
#[derive(Debug)]
pub struct Shared {
    /// `true` once this member has applied everything that was committed before it started.
    pub is_current: AtomicBool,
    /// The recent changes, and the keys that each watcher is watching.
    feed: Mutex<Feed>,
    /// The feed has read all changes up to and including this revision.
    pub(crate) feed_revision: Sender<u64>,
    /// Notified when a watcher has been added to the feed.
    pub(crate) has_new_watcher: Notify,
    /// Reads the history once for all watchers of wide ranges that are behind the feed.
    pub(crate) shared_pass: SharedPass,
    /// Each watch stream holds a clone, so the reference count tells their number.
    pub(crate) watch_streams: Arc<()>,
    /// The same for the watchers that read from the store instead of the feed.
    pub(crate) slow_watchers: Arc<()>,
    /// Limits the number of reads that wait for the disk.
    pub(crate) disk_reads: Arc<Semaphore>,
    /// The views of the store that long reads use.
    pub(crate) sources: ViewSources,
}

impl Shared {
    /// Creates the state of a member whose clients share `budget`, and send requests of up to
    /// `request_bytes`.
    #[must_use]
    pub fn new(budget: &Arc<Budget>, request_bytes: usize) -> Self {
        // Each disk read briefly holds a page and a copy of a record in it. Both may be as large as a
        // request, even if the read returns little, as for a compare or a sort by value.
        let disk_reads = (budget.bytes_max() / (4 * request_bytes)).max(DISK_READS_MAX);
        Self {
            is_current: AtomicBool::new(false),
            feed: Mutex::new(Feed::new(budget.bytes_max())),
            feed_revision: Sender::new(0),
            has_new_watcher: Notify::new(),
            shared_pass: SharedPass::new(budget.account()),
            watch_streams: Arc::default(),
            slow_watchers: Arc::default(),
            disk_reads: Arc::new(Semaphore::new(disk_reads)),
            sources: ViewSources::default(),
        }
    }

    /// Returns the value of the field of the same name.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    /// Returns the number of watch streams.
    #[must_use]
    pub fn watch_streams(&self) -> usize {
        Arc::strong_count(&self.watch_streams) - 1
    }

    /// Returns the number of watchers.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.feed().watchers()
    }

    /// Returns the number of watchers that are too far behind for the buffer of recent changes.
    #[must_use]
    pub fn slow_watchers(&self) -> usize {
        Arc::strong_count(&self.slow_watchers) - 1
    }

    /// Returns each watcher's client, its first key, and by how many revisions it lags.
    #[must_use]
    pub fn watcher_lags(&self) -> Vec<(Arc<ClientName>, Bytes, u64)> {
        self.feed().lags()
    }

    pub(crate) fn feed(&self) -> MutexGuard<'_, Feed> {
        locked(&self.feed)
    }

    /// Waits until the feed has read all changes up to and including `revision`.
    pub(crate) async fn wait_for_feed(&self, revision: u64) {
        let mut through = self.feed_revision.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _reached = through.wait_for(|through| *through >= revision).await;
    }
}

/// Sends a command to the leader, and waits until this member has applied it.
///
/// # Errors
/// Fails with etcd's timeout error if the outcome is unknown. After any other error, which includes a
/// rejection by the store, the command has changed nothing.
pub async fn write(etcd: &impl Backend, command: Command) -> Result<StoreAnswer, Status> {
    write_encoded(etcd, command.encode()).await
}

/// Like [`write()`], for a command that is already encoded.
pub(crate) async fn write_encoded(
    etcd: &impl Backend,
    command: Bytes,
) -> Result<StoreAnswer, Status> {
    let response = etcd.write(command).await;
    if let Err(ClientError { reason: Some(Reason::Denied { .. }), .. }) = response {
        // A denial has no log entry to wait for, but later requests must see its cause. It stands even
        // if this member fails to catch up.
        let _caught_up = Box::pin(etcd.read(Consistency::Linearizable, |_| ())).await;
    }
    decode_answer(response)
}

/// Converts the result of a write, in which a rejection by the store counts as an error too.
pub fn decode_answer(response: Result<Bytes, ClientError>) -> Result<StoreAnswer, Status> {
    match StoreAnswer::decode(&response.map_err(Status::of_write)?) {
        Ok(StoreAnswer::Rejected(rejection)) | Err(rejection) => Err(rejection.into()),
        Ok(answer) => Ok(answer),
    }
}
