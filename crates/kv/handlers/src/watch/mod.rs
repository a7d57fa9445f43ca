//! The Watch service. A client opens a stream, and creates any number of watchers on it.
//!
//! A watcher consists of a key range and a cursor, which is the revision up to which the client has
//! been sent all changes. Events are never queued. The stream prepares its next response only after
//! the client has read the previous one, which provides backpressure.
//!
//! For example, a client creates a watcher with `start_revision` 5 while the store is at revision
//! 20:
//!
//! 1. The stream confirms the watcher, and sets its cursor to 4.
//! 2. The stream sends the events after the cursor in batches, and advances the cursor to 20. It
//!    reads the events from the *feed* (`feed.rs`), a buffer of recent changes that all watchers share, or from
//!    the store if the feed does not reach back far enough (see `backlog.rs` and `shared_pass.rs`).
//! 3. Revision 31 changes a watched key. The feed marks the watcher as having unread changes, and
//!    the stream sends the event.
//!
//! If the history is compacted beyond the cursor of a slow watcher, the watcher is canceled with
//! `compact_revision` set, as in etcd.
//!
//! This file has the stream's state and its loop. The loop calls `requests.rs` to create and cancel
//! watchers, `delivery.rs` to send events, and `progress.rs` for progress notifications. They ask
//! `access.rs` what the user may see, and `memory.rs` what fits.

mod access;
mod backlog;
mod delivery;
pub(crate) mod feed;
mod feed_task;
mod memory;
mod progress;
mod requests;
pub(crate) mod shared_pass;
pub mod subscription;

use std::collections::BTreeMap;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use raftwright::internal::budget::Charge;
use raftwright_protocol::UserId;
use raftwright_store::KeyChange;
use raftwright_store::watcher::{WatchCursor, WatchFilter};
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::backend::{Backend, Observation};
use crate::client_name::ClientName;
use crate::messages::{WatchRequest, WatchResponse};
use crate::read::lazy_message::{LazyMessage, Piece};
use crate::status::{Code, Status};
use crate::watch::backlog::Backlog;
use crate::watch::feed::{Marks, WatcherId};

pub use feed_task::{release_history, run_feed};

/// A stream measures its CPU usage in *work units*, so that it can be throttled. These are the
/// costs of a response, of each event in it, and of each revision that is searched for events. The
/// size of the events is not counted, because the writes that produced them were already throttled.
const RESPONSE_WORK: usize = 512;
const EVENT_WORK: usize = 512;
const REVISION_WORK: usize = 64;

/// Work units after which a stream pauses to let other calls run.
const SLICE_WORK: usize = 64 * 1024;

/// The watch ID in responses that are not for a specific watcher, or that report a failure to
/// create one.
const NO_WATCHER: i64 = -1;

/// The properties of a watch stream and its client.
#[derive(Clone, Debug)]
pub struct StreamOptions {
    /// The client's name in `raft top`.
    pub client: Arc<ClientName>,
    /// The transport needs this many bytes of memory for each byte of events. It must be at least 1.
    pub copies: usize,
    /// How often an idle watcher gets a progress notification, if it has asked for them.
    pub progress_interval: Duration,
    /// `true` if the client logs in for each stream that it opens, but gives up a canceled watcher
    /// whatever the reason. etcd's Go client does so.
    pub logs_in_again: bool,
}

/// Returns the stream of responses to one client's watch requests. The stream continues until
/// the client closes it, or until it has yielded an error.
pub fn watch<B: Backend, R>(
    etcd: &Arc<B>,
    requests: R,
    options: StreamOptions,
) -> impl Stream<Item = Result<Vec<LazyMessage>, Status>> + use<B, R>
where
    R: Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
{
    let stream = WatchStream::new(Arc::clone(etcd), requests, options);
    stream::try_unfold(stream, async |mut stream| match stream.next().await {
        Ok(responses) => Ok(Some((responses, stream))),
        // The error is temporary, but clients resume their watchers only after `Unavailable`.
        Err(status) if status.is_too_many_requests() => {
            Err(Status { code: Code::Unavailable, ..status })
        }
        Err(status) => Err(status),
    })
}

struct Watcher<B: Backend> {
    selection: WatchFilter,
    cursor: WatchCursor,
    wants_idle_progress: bool,
    accepts_fragments: bool,
    /// `true` if no events have been sent since the last tick of the progress timer.
    is_idle: bool,
    /// Set while the watcher reads from the store instead of the feed.
    backlog: Option<Box<Backlog<B>>>,
}

/// A revision that is being sent in pieces. The stream sends nothing else meanwhile, because the
/// pieces form one gRPC message, or fragments that clients expect in a row.
#[derive(Clone, Copy, Debug)]
struct LargeRevision {
    watch_id: i64,
    revision: u64,
    /// The encoded length of the events that have not been queued yet, in bytes.
    unsent_len: usize,
    has_begun: bool,
}

/// The state of one watch stream and its watchers.
struct WatchStream<B: Backend> {
    etcd: Arc<B>,
    requests: Pin<Box<dyn Stream<Item = Result<WatchRequest, Status>> + Send>>,
    options: StreamOptions,
    /// `false` until the credentials have been valid once. The client learns nothing meanwhile, not
    /// even the revision.
    has_user: bool,
    /// The error that ends the stream once `responses` have been sent.
    end: Option<Status>,
    /// Identifies this stream in the feed.
    number: u64,
    watchers: BTreeMap<i64, Watcher<B>>,
    /// The memory charge for all watchers of this stream.
    charge: Charge,
    /// Work units that the stream has used since it was last throttled.
    work: usize,
    /// The lowest ID to try for the next watcher whose client does not choose an ID.
    next_id: i64,
    /// The watchers that have unread changes. The feed sets these marks.
    marks: Arc<Marks>,
    /// The watcher that was served most recently, for round-robin scheduling.
    last_served: i64,
    /// The highest revision that the client may know of, such as from a response header.
    newest: u64,
    /// Events are held back until the feed has reached this revision. The first response to a
    /// watcher that starts in the past then contains all past changes, as in etcd.
    wanted_from_feed: u64,
    /// `true` if the client has sent a progress request that has not been answered yet.
    wants_progress: bool,
    /// Timer for the progress notifications of idle watchers.
    progress: Interval,
    /// Responses that `next` has not returned yet.
    responses: Vec<LazyMessage>,
    /// The memory of the events in `responses` that were read from the store.
    response_charges: Vec<Charge>,
    /// `true` if the stream has just waited for the memory of its next batch.
    has_turn: bool,
    large: Option<LargeRevision>,
    _counted: Arc<()>,
}

impl<B: Backend> WatchStream<B> {
    fn new(
        etcd: Arc<B>,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
        options: StreamOptions,
    ) -> Self {
        let mut progress = interval(options.progress_interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        progress.reset();
        let number = etcd.shared().feed().allocate_stream_number();
        Self {
            has_user: etcd.user() != UserId::ANONYMOUS || !etcd.users().is_auth_enabled(),
            end: None,
            charge: etcd.caller().account.charge_lasting(0),
            marks: Arc::new(Marks::new(Arc::clone(&options.client))),
            options,
            _counted: Arc::clone(&etcd.shared().watch_streams),
            etcd,
            // Keep the stream open after the client has finished sending requests, because it still
            // expects events.
            requests: Box::pin(requests.chain(stream::pending())),
            number,
            watchers: BTreeMap::new(),
            work: 0,
            next_id: 0,
            last_served: NO_WATCHER,
            newest: 0,
            wanted_from_feed: 0,
            wants_progress: false,
            progress,
            responses: Vec::new(),
            response_charges: Vec::new(),
            has_turn: false,
            large: None,
        }
    }

    /// Handles requests, changes and timers until at least one response is ready, and returns the
    /// ready responses.
    async fn next(&mut self) -> Result<Vec<LazyMessage>, Status> {
        let marks = Arc::clone(&self.marks);
        let etcd = Arc::clone(&self.etcd);
        while self.responses.is_empty() {
            if let Some(status) = self.end.take() {
                return Err(status);
            }
            if self.work >= SLICE_WORK {
                self.etcd.caller().throttle(mem::take(&mut self.work)).await;
            }
            if let Some(large) = self.large.take() {
                Box::pin(self.send_piece(large)).await?;
                continue;
            }
            // A progress request can be answered only after all pending changes have been sent.
            let may_report = self.wants_progress && marks.is_empty();
            let known_revision = if may_report { self.newest_known() } else { 0 };
            if may_report {
                self.work += self.watchers.len() * REVISION_WORK;
            }

            let wanted_from_feed = self.wanted_from_feed;
            let has_changes = async {
                marks.wait().await;
                if wanted_from_feed > 0 {
                    etcd.shared().wait_for_feed(wanted_from_feed).await;
                }
            };
            tokio::select! {
                biased;
                _ = self.progress.tick() => self.notify_idle().await?,
                Some(request) = self.requests.next() => self.handle_request(request?).await?,
                () = has_changes => self.send_changes().await?,
                () = etcd.shared().wait_for_feed(known_revision), if may_report => self.send_progress().await?,
            }
        }
        assert!(self.large.is_none() || self.end.is_none(), "a stream would end within a revision");
        // The transport charges the responses from here on.
        self.response_charges.clear();
        Ok(mem::take(&mut self.responses))
    }

    /// Adds the header and `events` to a response, and queues it for [`Self::next`].
    async fn queue_response(
        &mut self,
        revision: u64,
        response: WatchResponse,
        events: Vec<KeyChange>,
    ) -> Result<(), Status> {
        let header = self.etcd.header(revision).await?;
        self.newest = self.newest.max(revision);
        self.queue(LazyMessage::of(&WatchResponse { header, ..response }), events, None);
        Ok(())
    }

    /// Queues `fields` followed by `events`, as a response or as a piece of one.
    fn queue(&mut self, fields: LazyMessage, events: Vec<KeyChange>, piece: Option<Piece>) {
        self.work += RESPONSE_WORK + events.len() * EVENT_WORK;
        let count = events.len();
        let first = events.first().map(|event| event.record.clone());
        let mut message = fields.with_events(events);
        message.piece = piece;
        let key = first.as_ref().map_or(&[][..], |record| record.key());
        self.etcd.record(Observation::WatchResponse { key, events: count, bytes: message.len() });
        self.responses.push(message);
    }
}

impl<B: Backend> Drop for WatchStream<B> {
    fn drop(&mut self) {
        let mut feed = self.etcd.shared().feed();
        for (id, watcher) in &self.watchers {
            feed.remove(&watcher.selection.keys, WatcherId { stream: self.number, watch_id: *id });
        }
    }
}

#[cfg(test)]
mod tests;
