//! The state machine's part in the repair of its corrupt files.
//!
//! Only the state machine knows what its files contain, so it decides what to request from the
//! other members and writes the replacement files. The server decides when a repair runs, carries
//! the requests, and rebuilds the state from the repaired checkpoint.
//!
//! A repair is a long sequence of reads, requests and writes, so it is written as an `async`
//! function. No async runtime is involved: the server polls the function once per job, which keeps
//! the repair deterministic.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{self, Context, Waker};

use bytes::Bytes;
use raftwright_log::{ListedFile, StateFiles};

use super::hosted::lock;

/// A checkpoint on this member's disk, any of whose files may be corrupt. See
/// [`StoreHooks::open_checkpoint`](super::StoreHooks::open_checkpoint).
pub trait StoredCheckpoint: Send {
    /// Responds to a request that another member's repair has [sent](RepairPeers::ask). That
    /// member's checkpoint may be older or newer than this one.
    ///
    /// # Errors
    /// Fails if the request is invalid or this checkpoint does not have the data.
    fn respond(&self, request: &[u8]) -> io::Result<Bytes>;

    /// Writes new files in `dir` to replace those that are [corrupt](crate::StateFile::is_corrupt).
    /// The checkpoint must describe the same state with the new files as with the old ones.
    ///
    /// The future may await only the methods of `peers`.
    fn repair(self: Box<Self>, dir: StateFiles, peers: RepairPeers) -> RepairFuture;
}

/// A repair in progress. See [`StoredCheckpoint::repair`].
pub type RepairFuture = Pin<Box<dyn Future<Output = RepairedFiles> + Send>>;

/// The result of [`StoredCheckpoint::repair`].
#[derive(Debug)]
pub struct RepairedFiles {
    /// The complete file list for the checkpoint. A file that could not be repaired stays listed.
    pub files: Vec<ListedFile>,
    /// Why a file could not be repaired. The server tries again later.
    pub error: Option<io::Error>,
}

/// The other members of the cluster, as a repair sees them.
#[derive(Debug)]
pub struct RepairPeers {
    count: usize,
    mailbox: Arc<Mutex<Mailbox>>,
}

/// Passes one request from the repair to the server, and the response back.
#[derive(Debug, Default)]
struct Mailbox {
    request: Option<(usize, Bytes)>,
    response: Option<Bytes>,
}

/// Drives a [`StoredCheckpoint::repair`] step by step, for the server or for a test.
#[derive(derive_more::Debug)]
#[debug("RunningRepair")]
pub struct RunningRepair {
    future: RepairFuture,
    mailbox: Arc<Mutex<Mailbox>>,
}

/// The reason why [`RunningRepair::poll`] has returned.
#[derive(Debug)]
pub enum RepairPoll {
    /// The repair needs the response of the peer at this position to this request.
    Ask(usize, Bytes),
    /// The repair is ready to continue.
    Paused,
    /// The repair has finished, and must not be polled again.
    Done(RepairedFiles),
}

impl RepairPeers {
    /// Returns the number of other members.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    /// Sends a request to the member at position `peer`, which must be below [`Self::count`].
    /// Returns its [response](StoredCheckpoint::respond), or `None` if it fails or is unreachable.
    pub async fn ask(&self, peer: usize, request: Bytes) -> Option<Bytes> {
        lock(&self.mailbox).request = Some((peer, request));
        self.pause().await;
        lock(&self.mailbox).response.take()
    }

    /// Lets the server run other jobs on this thread. Call it a few times per second of work.
    pub async fn pause(&self) {
        let mut has_paused = false;
        poll_fn(|_| {
            if std::mem::replace(&mut has_paused, true) {
                task::Poll::Ready(())
            } else {
                task::Poll::Pending
            }
        })
        .await;
    }
}

impl RunningRepair {
    /// Prepares the repair of `checkpoint` in a cluster with `count` other members.
    #[must_use]
    pub fn new(checkpoint: Box<dyn StoredCheckpoint>, dir: StateFiles, count: usize) -> Self {
        let mailbox = Arc::default();
        let peers = RepairPeers { count, mailbox: Arc::clone(&mailbox) };
        Self { future: checkpoint.repair(dir, peers), mailbox }
    }

    /// Continues the repair. `response` is the response to its last request, if there is one.
    pub fn poll(&mut self, response: Option<Bytes>) -> RepairPoll {
        lock(&self.mailbox).response = response;
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            task::Poll::Ready(repaired) => RepairPoll::Done(repaired),
            task::Poll::Pending => match lock(&self.mailbox).request.take() {
                Some((peer, request)) => RepairPoll::Ask(peer, request),
                None => RepairPoll::Paused,
            },
        }
    }
}
