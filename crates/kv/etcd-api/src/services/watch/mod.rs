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
//!    reads the events from the [feed], a buffer of recent changes that all watchers share, or from
//!    the store if the feed does not reach back far enough (see [`backlog`] and [`shared_pass`]).
//! 3. Revision 31 changes a watched key. The feed marks the watcher as having unread changes, and
//!    the stream sends the event.
//!
//! If the history is compacted beyond the cursor of a slow watcher, the watcher is canceled with
//! `compact_revision` set, as in etcd.

mod backlog;
pub(crate) mod feed;
pub(crate) mod shared_pass;
pub(crate) mod subscription;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use prost::Message as _;
use raftwright::internal::budget::{Charge, SMALL_CALL_BYTES};
use raftwright_protocol::UserId;
use raftwright_protocol::users::Access;
use raftwright_store::watcher::{WatchCursor, WatchFilter, allows_progress, compacted_revision};
use raftwright_store::{KeyChange, Keys, Store};
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use crate::lazy_message::{LazyMessage, Piece, events_len, records_of};
use crate::messages::watch_create_request::FilterType;
use crate::messages::watch_request::RequestUnion;
use crate::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::method::Method;
use crate::services::Etcd;
use crate::services::charges::SHARED_VALUE_BYTES;
use crate::services::view::HistoryBounds;
use crate::services::watch::backlog::{Backlog, Next, Stop};
use crate::services::watch::feed::{EVENT_BYTES, Marks, WatcherId, watcher_bytes};
use crate::status::{Code, Status};
use crate::top::Load;

/// Maximum bytes of events per response, for a client that accepts fragmented responses. Tests use
/// a small value so that they reach the limit.
const FRAGMENT_BYTES: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };

/// Maximum bytes of events in one gRPC message, which leaves room for the other fields.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize - 1024;

/// A stream measures its CPU usage in *work units*, so that it can be throttled. These are the
/// costs of a response, of each event in it, and of each revision that is searched for events. The
/// size of the events is not counted, because the writes that produced them were already throttled.
const RESPONSE_WORK: usize = 512;
const EVENT_WORK: usize = 512;
const REVISION_WORK: usize = 64;

/// Work units after which a stream pauses to let other calls run.
const SLICE_WORK: usize = 64 * 1024;

/// How long the creation of a watcher waits for this member to find a leader and catch up after
/// startup.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Default interval between progress notifications, for idle watchers that have requested them.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// The watch ID in responses that are not for a specific watcher, or that report a failure to
/// create one.
const NO_WATCHER: i64 = -1;

/// The cancel reason for a watcher whose user lacks, or has lost, read permission for the keys.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// Returns the stream of responses to one client's watch requests. The stream continues until
/// the client closes it, or until it has yielded an error.
pub(crate) fn watch<R>(
    etcd: &Arc<Etcd>,
    requests: R,
    copies: usize,
) -> impl Stream<Item = Result<Vec<LazyMessage>, Status>> + Send + use<R>
where
    R: Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
{
    let stream = WatchStream::new(Arc::clone(etcd), requests, copies);
    stream::try_unfold(stream, async |mut stream| Ok(Some((stream.next().await?, stream))))
}

#[derive(Debug)]
struct Watcher {
    selection: WatchFilter,
    cursor: WatchCursor,
    wants_idle_progress: bool,
    accepts_fragments: bool,
    /// `true` if no events have been sent since the last tick of the progress timer.
    is_idle: bool,
    /// Set while the watcher reads from the store instead of the feed.
    backlog: Option<Box<Backlog>>,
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
struct WatchStream {
    etcd: Arc<Etcd>,
    requests: Pin<Box<dyn Stream<Item = Result<WatchRequest, Status>> + Send>>,
    /// The transport needs this many bytes of memory for each byte of events.
    copies: usize,
    /// `false` until the credentials have been valid once. The client learns nothing meanwhile, not
    /// even the revision.
    has_user: bool,
    /// The error that ends the stream once `responses` have been sent.
    end: Option<Status>,
    /// Identifies this stream in the feed.
    number: u64,
    watchers: BTreeMap<i64, Watcher>,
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

impl WatchStream {
    fn new(
        etcd: Arc<Etcd>,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
        copies: usize,
    ) -> Self {
        let mut progress = interval(etcd.options.progress_interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        progress.reset();
        let number = etcd.feed().allocate_stream_number();
        Self {
            copies,
            has_user: etcd.login != UserId::ANONYMOUS || !etcd.requires_logins(),
            end: None,
            charge: etcd.caller.account.charge_lasting(0),
            marks: Arc::new(Marks::new(Arc::clone(&etcd.client))),
            _counted: Arc::clone(&etcd.watch_streams),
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
                self.etcd.throttle(mem::take(&mut self.work)).await;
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
                    etcd.wait_for_feed(wanted_from_feed).await;
                }
            };
            tokio::select! {
                biased;
                _ = self.progress.tick() => self.notify_idle().await?,
                Some(request) = self.requests.next() => self.handle_request(request?).await?,
                () = has_changes => self.send_changes().await?,
                () = etcd.wait_for_feed(known_revision), if may_report => self.send_progress().await?,
            }
        }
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
        self.etcd.counters.count_events(events.len());
        let first = events.first().map(|event| event.record.clone());
        let mut message = fields.with_events(events);
        message.piece = piece;
        let key = first.as_ref().map_or(&[][..], |record| record.key());
        self.etcd.record_stream_response("Watch", key, message.len());
        self.responses.push(message);
    }

    /// Returns the highest revision that the client knows of. A progress notification must not
    /// report a lower revision.
    fn newest_known(&self) -> u64 {
        self.watchers.values().map(|watcher| watcher.cursor.after()).fold(self.newest, u64::max)
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.handle_create(request).await,
            _ if !self.has_user => {
                self.work += RESPONSE_WORK;
                Ok(())
            }
            Some(RequestUnion::CancelRequest(request)) => {
                let watch_id = request.watch_id;
                if !self.remove(watch_id) {
                    return Ok(());
                }
                let revision = self.etcd.feed().through().max(self.newest);
                let response = WatchResponse { watch_id, canceled: true, ..Default::default() };
                self.queue_response(revision, response, Vec::new()).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                // The feed may not have read the writes that this member has acknowledged yet.
                let revision = self.etcd.read_own(Store::revision).await;
                let revision = revision.map_err(|why| Status::rejection(Code::Unavailable, why))?;
                self.newest = self.newest.max(revision);
                self.wants_progress = true;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Creates a watcher, and queues the response that confirms or rejects it.
    async fn handle_create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        let received_bytes = request.encoded_len() as u64;
        if self.has_user {
            let load = Load { calls: 1, received_bytes, ..Load::default() };
            self.etcd.record_messages("WatchCreate", &request.key, load);
        }
        // A request can repeat a filter a million times, and is kept while this function waits.
        let filters: BTreeSet<FilterType> = request.filters().collect();
        request.filters = filters.into_iter().map(i32::from).collect();
        if !self.has_user {
            if let Err(status) = self.etcd.authenticate(Method::Watch).await {
                if !status.is_about_credentials() {
                    return Err(status);
                }
                self.etcd.rejections.log("a watch", status.reason().unwrap_or(&status.text));
                return self.reject(0, cancel_reason(&status)).await;
            }
            self.has_user = true;
        }
        // After startup, wait until the node has replayed its old commands and the feed has
        // started.
        let started = timeout(START_TIMEOUT, self.etcd.wait_for_feed(1)).await;
        started.map_err(|_| Status::starting())?;
        let HistoryBounds { newest: revision, oldest, compacted } =
            self.etcd.as_user(UserId::ROOT).history_bounds().await?;
        match self.etcd.authenticate(Method::Watch).await {
            Ok(etcd) => self.etcd = etcd,
            Err(status) if should_resume(&self.etcd, &status) => {
                return self.ask_to_resume(status).await;
            }
            Err(status) => return self.reject(revision, cancel_reason(&status)).await,
        }

        let cursor = WatchCursor::new(request.start_revision.max(0).cast_unsigned(), revision);
        let watch_id = match request.watch_id {
            0 => (self.next_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or_default(),
            id => id,
        };
        let selection = WatchFilter { compacted: compacted.min(revision), ..(&request).into() };
        if let Err(reason) = self.add(watch_id, &request, selection, cursor) {
            return self.reject(revision, reason.into()).await;
        }
        if request.watch_id == 0 {
            self.next_id = watch_id + 1;
        }

        let response = WatchResponse { watch_id, created: true, ..Default::default() };
        self.queue_response(revision, response, Vec::new()).await?;
        if cursor.after() < oldest || (1..compacted.cast_signed()).contains(&request.start_revision)
        {
            return self.cancel_compacted(watch_id, compacted).await;
        }
        // The feed marks watchers only for new changes. Mark this watcher now, so that it reads the
        // past changes.
        self.marks.mark(watch_id, cursor.after());
        if cursor.after() < revision {
            self.wanted_from_feed = revision;
        }
        Ok(())
    }

    /// Tells the client that its watcher was not created.
    async fn reject(&mut self, revision: u64, cancel_reason: String) -> Result<(), Status> {
        let failure = WatchResponse { created: true, canceled: true, ..Default::default() };
        let response = WatchResponse { watch_id: NO_WATCHER, cancel_reason, ..failure };
        self.queue_response(revision, response, Vec::new()).await
    }

    /// Ends the stream with `Unavailable`, after which clients resume their watchers on a new one.
    ///
    /// A watcher resumes after the last revision that it was sent. If a compaction may have passed
    /// that revision, the watcher first gets a progress notification.
    async fn ask_to_resume(&mut self, error: Status) -> Result<(), Status> {
        self.end = Some(Status { code: Code::Unavailable, reason: None, ..error });
        let compacted = self.etcd.read_own(compacted_revision).await?;
        // Read this before the marks, which then cover all unread changes up to it.
        let through = self.etcd.feed().through();
        let mut positions = Vec::new();
        for (id, Watcher { selection, cursor, .. }) in &self.watchers {
            let revision = self.marks.get(*id).unwrap_or(through).min(through).max(cursor.after());
            if selection.compacted < compacted && revision <= through {
                positions.push((*id, revision));
            }
        }
        for (watch_id, revision) in positions {
            let response = WatchResponse { watch_id, ..Default::default() };
            self.queue_response(revision, response, Vec::new()).await?;
        }
        Ok(())
    }

    /// Validates and registers a watcher. On failure, returns the cancel reason for the client.
    fn add(
        &mut self,
        watch_id: i64,
        request: &WatchCreateRequest,
        selection: WatchFilter,
        cursor: WatchCursor,
    ) -> Result<(), &'static str> {
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        if let Err(status) = self.etcd.check_access(Access::Read, &selection.keys) {
            self.etcd.rejections.log("a watch", status.reason().unwrap_or_default());
            return Err(DENIED);
        }
        if selection.keys.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if self.watchers.contains_key(&watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if let Err(error) =
            self.etcd.caller.account.check_lasting_room(watcher_bytes(&selection.keys))
        {
            let why = format!("{error}; raise --client-memory, or watch fewer keys");
            self.etcd.rejections.log("a watch", &why);
            return Err("etcdserver: too many requests");
        }

        self.charge.grow(watcher_bytes(&selection.keys));
        self.etcd.feed().add(&selection, WatcherId { stream: self.number, watch_id }, &self.marks);
        let watcher = Watcher {
            selection,
            cursor,
            wants_idle_progress: request.progress_notify,
            accepts_fragments: request.fragment,
            is_idle: true,
            backlog: None,
        };
        self.watchers.insert(watch_id, watcher);
        Ok(())
    }

    /// Removes a watcher. Returns `false` if there is no watcher with this ID.
    fn remove(&mut self, watch_id: i64) -> bool {
        let Some(Watcher { selection, .. }) = self.watchers.remove(&watch_id) else { return false };
        self.charge.set(self.charge.bytes() - watcher_bytes(&selection.keys));
        self.etcd.feed().remove(&selection.keys, WatcherId { stream: self.number, watch_id });
        self.marks.clear(watch_id);
        true
    }

    /// Cancels a watcher because the changes that it needs have been compacted.
    async fn cancel_compacted(&mut self, watch_id: i64, compacted: u64) -> Result<(), Status> {
        self.remove(watch_id);
        let compact_revision = compacted.cast_signed();
        let response =
            WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() };
        self.queue_response(0, response, Vec::new()).await
    }

    /// Cancels a watcher for a reason other than a compaction.
    async fn cancel(&mut self, watch_id: i64, cancel_reason: String) -> Result<(), Status> {
        self.remove(watch_id);
        let response =
            WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
        self.queue_response(self.newest, response, Vec::new()).await
    }

    /// Cancels a watcher that cannot continue, or fails the whole stream.
    async fn stop(&mut self, watch_id: i64, stop: Stop) -> Result<(), Status> {
        match stop {
            Stop::Compacted(compacted) => self.cancel_compacted(watch_id, compacted).await,
            Stop::Failed(status) => Err(status),
        }
    }

    /// Queues events for the marked watchers in round-robin order. Stops after about one batch of
    /// events, or when the stream is due for a pause.
    async fn send_changes(&mut self) -> Result<(), Status> {
        self.wanted_from_feed = 0;
        let mut bytes = 0;
        while bytes < self.batch_bytes()
            && self.response_charges.is_empty()
            && self.work < 2 * SLICE_WORK
            && self.large.is_none()
            && self.end.is_none()
            && let Some((watch_id, mark)) = self.marks.take_next(self.last_served)
        {
            self.last_served = watch_id;
            bytes += self.send_changes_of(watch_id, mark).await?;
        }
        Ok(())
    }

    /// Queues the next batch of events for one watcher, whose unread changes all come after the
    /// revision `mark`. Returns the size of the events in bytes.
    async fn send_changes_of(&mut self, watch_id: i64, mark: u64) -> Result<usize, Status> {
        let (batch_bytes, has_turn) = (self.batch_bytes(), mem::take(&mut self.has_turn));
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return Ok(0) };
        watcher.cursor.advance(mark);
        let after = watcher.cursor.after();
        let recent = self.etcd.feed().read(&watcher.selection, after, batch_bytes);
        let next = if let Some(batch) = recent {
            self.work += batch.1.saturating_sub(after) as usize * REVISION_WORK;
            watcher.backlog = None;
            Ok(Next::Events(batch, None))
        } else {
            let Watcher { selection, backlog, .. } = watcher;
            let id = WatcherId { stream: self.number, watch_id };
            let new = || Box::new(Backlog::new(&self.etcd, id, selection, self.copies));
            Box::pin(backlog.get_or_insert_with(new).next(selection, after, &self.marks)).await
        };
        self.work += RESPONSE_WORK;

        // The permission may have been revoked since the last batch. The credentials may also
        // identify another user by now, for example because authentication has been enabled.
        let keys = &watcher.selection.keys;
        let mut is_denied = self.etcd.check_access(Access::Read, keys).is_err();
        if is_denied {
            match self.etcd.authenticate(Method::Watch).await {
                Ok(etcd) => {
                    is_denied = etcd.check_access(Access::Read, keys).is_err();
                    self.etcd = etcd;
                }
                Err(status) if should_resume(&self.etcd, &status) => {
                    self.marks.mark(watch_id, after);
                    return self.ask_to_resume(status).await.map(|()| 0);
                }
                // The watcher is canceled below.
                Err(_) => {}
            }
        }
        match next {
            Err(stop) => self.stop(watch_id, stop).await?,
            Ok(_) if is_denied => self.cancel(watch_id, DENIED.into()).await?,
            Ok(Next::Parked) => {}
            Ok(Next::Large(len)) if len > RESPONSE_BYTES_MAX && !watcher.accepts_fragments => {
                let reason = format!(
                    "the events of revision {} exceed gRPC's limit of 2 GiB; create the watch \
                     with `fragment`, or without `prev_kv`",
                    after + 1
                );
                self.cancel(watch_id, reason).await?;
            }
            Ok(Next::Large(unsent_len)) => {
                let revision = after + 1;
                self.large =
                    Some(LargeRevision { watch_id, revision, unsent_len, has_begun: false });
            }
            Ok(Next::Events((events, through), charge)) => {
                let needed = self.own_bytes(&events);
                if charge.is_none() && !has_turn && self.etcd.caller.account.may_wait(needed) {
                    // Hold no events while waiting, and serve the same watcher next.
                    drop(events);
                    self.marks.mark(watch_id, after);
                    self.last_served = watch_id.wrapping_sub(1);
                    let _guard = self.etcd.admit(needed).await;
                    self.has_turn = true;
                    return Ok(0);
                }
                let bytes = events.iter().map(KeyChange::bytes).sum();
                self.response_charges.extend(charge.filter(|_| bytes > 0));
                self.advance(watch_id, through);
                self.queue_events(watch_id, through, events, false).await?;
                return Ok(bytes);
            }
        }
        Ok(0)
    }

    /// Returns the target size of a batch. Without spare memory, batches are so small that they never
    /// wait, and that a frozen client holds little.
    fn batch_bytes(&self) -> usize {
        if self.etcd.budget().spare_bytes() >= self.copies * EVENT_BYTES {
            EVENT_BYTES
        } else {
            SMALL_CALL_BYTES / 2 / self.copies
        }
    }

    /// Returns the memory that sending `events` takes, apart from values that watchers share.
    fn own_bytes(&self, events: &[KeyChange]) -> usize {
        let mut bytes = 0;
        for record in records_of(events) {
            let is_shared = self.copies == 1 && record.value().len() >= SHARED_VALUE_BYTES;
            bytes += record.as_bytes().len() - if is_shared { record.value().len() } else { 0 };
        }
        self.copies * bytes
    }

    /// Records that a watcher has read all changes up to the revision `through`, and marks it again
    /// if it is not up to date.
    fn advance(&mut self, watch_id: i64, through: u64) {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        watcher.cursor.advance(through);
        if through < self.etcd.feed().through() {
            self.marks.mark(watch_id, through);
        } else {
            watcher.backlog = None;
        }
    }

    /// Queues `events` as one response, or as fragments if the client accepts them. `continues`
    /// tells that more fragments of the same revision will follow.
    async fn queue_events(
        &mut self,
        watch_id: i64,
        through: u64,
        events: Vec<KeyChange>,
        continues: bool,
    ) -> Result<(), Status> {
        let watcher = self.watchers.get_mut(&watch_id).filter(|_| !events.is_empty());
        let Some(watcher) = watcher else { return Ok(()) };
        watcher.is_idle = false;
        let mut parts = split(events, watcher.accepts_fragments).into_iter().peekable();
        while let Some(events) = parts.next() {
            let fragment = continues || parts.peek().is_some();
            let response = WatchResponse { watch_id, fragment, ..Default::default() };
            self.queue_response(through, response, events).await?;
        }
        Ok(())
    }

    /// Reads and queues the next piece of a large revision.
    async fn send_piece(&mut self, large: LargeRevision) -> Result<(), Status> {
        let LargeRevision { watch_id, revision, unsent_len, has_begun } = large;
        let watcher = self.watchers.get_mut(&watch_id).expect("no request was handled meanwhile");
        let backlog = watcher.backlog.as_mut().expect("large revisions come from the store");
        let abort = |why| {
            let text = format!("the events of revision {revision} {why}; resume the watch");
            Err(Status::rejection(Code::Unavailable, text))
        };
        let (events, charge) = match backlog.next_piece(revision).await {
            Ok(piece) => piece,
            // Nothing can follow an incomplete gRPC message. The client learns of the compaction
            // when it resumes.
            Err(Stop::Compacted(_)) if has_begun && !watcher.accepts_fragments => {
                return abort("were compacted while they were being sent");
            }
            Err(stop) => return self.stop(watch_id, stop).await,
        };
        if self.etcd.check_access(Access::Read, &watcher.selection.keys).is_err() {
            return abort("were interrupted by a change of permissions");
        }
        let later_len = unsent_len.checked_sub(events_len(&events, &[]));
        let Some(later_len) = later_len.filter(|_| !events.is_empty()) else {
            return abort("do not match their lengths in the index");
        };

        self.response_charges.push(charge);
        watcher.is_idle = false;
        if watcher.accepts_fragments {
            self.queue_events(watch_id, revision, events, later_len > 0).await?;
        } else {
            let mut fields = LazyMessage::default();
            if !has_begun {
                let header = self.etcd.header(revision).await?;
                fields = LazyMessage::of(&WatchResponse { header, watch_id, ..Default::default() });
            }
            self.newest = self.newest.max(revision);
            self.queue(fields, events, Some(Piece { is_first: !has_begun, later_len }));
        }
        if later_len == 0 {
            self.advance(watch_id, revision);
        } else {
            self.large = Some(LargeRevision { unsent_len: later_len, has_begun: true, ..large });
        }
        Ok(())
    }

    /// Answers a progress request with the revision up to which every watcher of the stream has
    /// received all changes. Does nothing if such a response is not possible yet.
    async fn send_progress(&mut self) -> Result<(), Status> {
        let known_revision = self.newest_known();
        let revision = {
            // The feed advances and marks watchers under this lock, so the revision and the marks
            // are consistent with each other.
            let feed = self.etcd.feed();
            if !allows_progress(feed.through(), known_revision, !self.marks.is_empty()) {
                return Ok(());
            }
            feed.through()
        };
        self.wants_progress = false;
        let response = WatchResponse { watch_id: NO_WATCHER, ..Default::default() };
        self.queue_response(revision, response, Vec::new()).await
    }

    /// Sends a progress notification to each idle, up-to-date watcher that has requested
    /// notifications.
    async fn notify_idle(&mut self) -> Result<(), Status> {
        let mut idle = Vec::new();
        let revision = {
            let feed = self.etcd.feed();
            for (id, watcher) in &mut self.watchers {
                let is_idle = mem::replace(&mut watcher.is_idle, true);
                let has_all = allows_progress(
                    feed.through(),
                    watcher.cursor.after(),
                    self.marks.get(*id).is_some(),
                );
                if is_idle && watcher.wants_idle_progress && has_all {
                    idle.push(*id);
                }
            }
            feed.through()
        };

        for watch_id in idle {
            let response = WatchResponse { watch_id, ..Default::default() };
            self.queue_response(revision, response, Vec::new()).await?;
        }
        Ok(())
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut feed = self.etcd.feed();
        for (id, watcher) in &self.watchers {
            feed.remove(&watcher.selection.keys, WatcherId { stream: self.number, watch_id: *id });
        }
    }
}

impl From<&WatchCreateRequest> for WatchFilter {
    fn from(request: &WatchCreateRequest) -> Self {
        // Copy the keys. The fields of a decoded request share one buffer, and a reference would
        // keep the whole buffer alive.
        let key = match &*request.key {
            [] => Bytes::from_static(&[0]),
            key => Bytes::copy_from_slice(key),
        };
        let keys = match &*request.range_end {
            [] => Keys::One(key),
            [0] => Keys::From(key),
            end => Keys::Between(key, Bytes::copy_from_slice(end)),
        };
        let has_filter = |kind| request.filters().any(|filter| filter == kind);
        let has_puts = !has_filter(FilterType::Noput);
        let has_deletions = !has_filter(FilterType::Nodelete);
        Self { keys, has_puts, has_deletions, has_previous: request.prev_kv, compacted: 0 }
    }
}

/// Returns `true` if a new stream may get past this authentication error. etcd's Go client gives
/// up a canceled watcher whatever the reason, but logs in for each stream that it opens.
fn should_resume(etcd: &Etcd, error: &Status) -> bool {
    etcd.credentials.is_go_client || error.code == Code::Unavailable
}

/// Formats an error as etcd does when it cancels a watcher. Clients search this text.
fn cancel_reason(Status { code, text, .. }: &Status) -> String {
    format!("rpc error: code = {code:?} desc = {text}")
}

/// Splits a large batch of events into fragments of up to [`FRAGMENT_BYTES`], if the client accepts
/// fragments. A single event is never split.
fn split(events: Vec<KeyChange>, accepts_fragments: bool) -> Vec<Vec<KeyChange>> {
    if !accepts_fragments {
        return vec![events];
    }
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for event in events {
        if !part.is_empty() && bytes + event.bytes() > FRAGMENT_BYTES {
            parts.push(mem::take(&mut part));
            bytes = 0;
        }
        bytes += event.bytes();
        part.push(event);
    }
    parts.push(part);
    parts
}

#[cfg(test)]
pub(crate) mod tests;
