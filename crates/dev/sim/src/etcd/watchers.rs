//! The watch stream of a simulated etcd client, and its watchers.
//!
//! Like etcd's Go client, it resumes each watcher on a new stream if the old one ends. A watcher that
//! has seen revision 45, in an event or in a progress notification, then starts at 46.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use prost::Message;
use raftwright_core::{Index, Random};
use raftwright_handlers::messages::watch_create_request::FilterType;
use raftwright_handlers::messages::watch_request::RequestUnion;
use raftwright_handlers::messages::{
    Event, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use raftwright_handlers::read::long_responses::chunks;
use raftwright_handlers::watch::{StreamOptions, watch};
use raftwright_handlers::{Backend, LazyMessage, Status};
use raftwright_store::Keys;
use raftwright_store::watcher::WatchFilter;
use tokio::sync::mpsc;

use super::calls::{bounds_of, receive};
use super::member::Connection;
use super::task::Task;
use super::{Link, Pace};
use crate::checkers::{Checkers, WatchHistory};
use crate::client::workload::random_keys;
use crate::host::Host;
use crate::probes::Probe;
use crate::world::random::pick;

/// A client has at most this many watchers.
const WATCHERS_MAX: usize = 3;

/// The watch ID of a response that is about the whole stream.
const WHOLE_STREAM: i64 = -1;

/// The watchers of one client.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// The watchers to create once there is a stream.
    wanted: Vec<Wanted>,
    stream: Option<WatchStream>,
    /// `true` if the client should try another member.
    has_failed: bool,
}

#[derive(Clone, Debug)]
struct Wanted {
    filter: WatchFilter,
    /// As in etcd, 0 means the changes after the current revision.
    start: u64,
    accepts_fragments: bool,
}

#[derive(Debug)]
struct WatchStream {
    requests: mpsc::UnboundedSender<RequestUnion>,
    /// Runs the handler until the stream ends.
    task: Task<Status>,
    /// The bytes that have arrived, and are not a whole gRPC message yet.
    received: Rc<RefCell<Vec<u8>>>,
    is_limited: bool,
    connection: Arc<Connection>,
    /// The watchers that have been requested, and not answered yet.
    requested: VecDeque<Requested>,
    active: BTreeMap<i64, Active>,
    /// While a progress request is open: the lowest revision that its response may have.
    progress_from: Option<u64>,
    /// Set if the member has no reason to drop changes until it restores another snapshot than this.
    keeps_all_since: Option<u64>,
}

#[derive(Debug)]
struct Requested {
    wanted: Wanted,
    /// The member's applied index at the time of the request.
    requested_at: Index,
    had_token: bool,
}

#[derive(Debug)]
struct Active {
    wanted: Wanted,
    history: WatchHistory,
    requested_at: Index,
    /// The events of the fragments so far.
    fragments: Vec<Event>,
    has_caught_up: bool,
    is_canceled: bool,
}

impl Wanted {
    /// Draws a watcher that starts near the revision `newest`, or at any older one, like a client that
    /// was disconnected for a long time.
    fn draw(random: &mut Random, newest: u64) -> Self {
        let keys = if random.below(2) == 0 { Keys::prefix("") } else { random_keys(random) };
        let start = match random.below(4) {
            0 => 0,
            1 => 1 + random.below(newest),
            _ => (newest + 5).saturating_sub(random.below(12)).max(1),
        };
        let (has_puts, has_deletions) =
            pick(random, [(true, true), (true, true), (true, false), (false, true)]);
        let has_previous = random.below(2) == 0;
        let filter = WatchFilter { keys, has_puts, has_deletions, has_previous, compacted: 0 };
        Self { filter, start, accepts_fragments: random.below(2) == 0 }
    }

    fn request(&self) -> RequestUnion {
        let WatchFilter { keys, has_puts, has_deletions, has_previous, .. } = &self.filter;
        let (key, range_end) = bounds_of(keys.clone());
        let filters = [(has_puts, FilterType::Noput), (has_deletions, FilterType::Nodelete)];
        RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            start_revision: self.start.cast_signed(),
            progress_notify: true,
            filters: filters
                .into_iter()
                .filter(|(has, _)| !**has)
                .map(|(_, it)| it.into())
                .collect(),
            prev_kv: *has_previous,
            watch_id: 0,
            fragment: self.accepts_fragments,
        })
    }
}

impl Watchers {
    pub(super) const fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    pub(super) fn is_watching(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| !stream.active.is_empty())
    }

    /// Returns `true` once if the stream has ended, or the member has refused a watcher.
    pub(super) fn take_failure(&mut self) -> bool {
        mem::take(&mut self.has_failed)
    }

    /// Opens a stream. `keeps_all` says that the member's buffer of recent changes never overflows.
    pub(super) fn open(
        &mut self,
        link: &Link,
        host: &Host,
        pace: Pace,
        keeps_all: bool,
        random: &mut Random,
    ) {
        let options = StreamOptions {
            client: Arc::default(),
            // With many copies and little memory, a batch has only one revision.
            copies: pick(random, [1, 1, 4, 64]),
            progress_interval: Duration::from_millis(pick(random, [300, 3000])),
            logs_in_again: random.below(2) == 0,
        };
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let incoming = stream::poll_fn(move |context| receiver.poll_recv(context));
        let incoming = incoming.map(|request| Ok(WatchRequest { request_union: Some(request) }));
        let received = Rc::new(RefCell::new(Vec::new()));
        let (connection, output) = (Arc::clone(&link.connection), Rc::clone(&received));
        let task = Task::new(async move {
            let mut responses = pin!(watch(&connection, incoming, options));
            loop {
                let group = match responses.next().await.expect("a stream ends with an error") {
                    Ok(group) => group,
                    Err(status) => return status,
                };
                let mut bytes = Vec::new();
                if let Err(status) = receive(
                    chunks(Arc::clone(&connection), LazyMessage::framed(group)),
                    &pace,
                    &mut bytes,
                )
                .await
                {
                    return status;
                }
                output.borrow_mut().append(&mut bytes);
            }
        });
        self.stream = Some(WatchStream {
            requests,
            task,
            received,
            is_limited: !link.connection.user().is_root(),
            connection: Arc::clone(&link.connection),
            requested: VecDeque::new(),
            active: BTreeMap::new(),
            progress_from: None,
            keeps_all_since: host.restored_revision().filter(|_| keeps_all),
        });
    }

    /// Ends the stream, and remembers where each watcher resumes.
    pub(super) fn close(&mut self) {
        let Some(stream) = self.stream.take() else { return };
        self.wanted.extend(stream.requested.into_iter().map(|it| it.wanted));
        for Active { wanted, history, .. } in
            stream.active.into_values().filter(|it| !it.is_canceled)
        {
            self.wanted.push(Wanted { start: history.known_revision() + 1, ..wanted });
        }
    }

    /// Creates the wanted watchers. At random, adds or cancels one, or asks for progress.
    pub(super) fn act(&mut self, link: &Link, host: &Host, random: &mut Random, newest: u64) {
        let Some(stream) = &mut self.stream else { return };
        let count = self.wanted.len() + stream.requested.len() + stream.active.len();
        match random.below(12) {
            0..3 if count < WATCHERS_MAX => self.wanted.push(Wanted::draw(random, newest)),
            3 if count == WATCHERS_MAX => {
                let first = stream.active.keys().next().copied();
                stream.cancel(|id, _| Some(id) == first);
            }
            4..8 => stream.request_progress(link),
            _ => {}
        }
        stream.create(self.wanted.drain(..), host);
    }

    /// Asks for progress until all watchers have received the changes up to `revision`.
    pub(super) fn catch_up(&mut self, link: &Link, host: &Host, revision: u64) {
        let Some(stream) = &mut self.stream else { return };
        // A watcher that waits for a later revision would hold back all progress notifications.
        stream.cancel(|_, active| active.history.known_revision() >= revision);
        stream.create(self.wanted.drain(..), host);
        stream.request_progress(link);
    }

    pub(super) fn has_reached(&self, revision: u64) -> bool {
        self.wanted.is_empty()
            && self.stream.as_ref().is_none_or(|stream| {
                let has_all = |active: &Active| active.history.known_revision() >= revision;
                stream.requested.is_empty() && stream.active.values().all(has_all)
            })
    }

    /// Advances the handler, and checks the responses that have arrived.
    pub(super) fn step(&mut self, checkers: &mut Checkers, host: &Host, random: &mut Random) {
        let Some(stream) = &mut self.stream else { return };
        let end = stream.task.step();
        while let Some(response) = stream.next_response(checkers) {
            if response.created {
                self.has_failed |= stream.handle_created(&response, &mut self.wanted, checkers);
            } else if response.canceled {
                let again = stream.handle_canceled(&response, checkers, host);
                self.wanted.extend(again.filter(|_| random.below(2) == 0));
            } else if response.events.is_empty() {
                stream.handle_progress(&response, checkers);
            } else {
                stream.handle_events(response, checkers, host);
            }
        }
        if let Some(status) = end {
            checkers.check_watch_end(&status);
            self.has_failed = true;
            self.close();
        }
    }
}

fn revision_of(response: &WatchResponse) -> u64 {
    response.header.map_or(0, |header| header.revision.cast_unsigned())
}

impl WatchStream {
    fn send(&self, request: RequestUnion) {
        self.requests.send(request).expect("the handler runs until the stream is closed");
    }

    fn create(&mut self, watchers: impl Iterator<Item = Wanted>, host: &Host) {
        for wanted in watchers {
            self.send(wanted.request());
            let had_token = !self.connection.has_expired.load(Ordering::Relaxed);
            self.requested.push_back(Requested {
                wanted,
                requested_at: host.applied_index(),
                had_token,
            });
        }
    }

    fn cancel(&mut self, is_chosen: impl Fn(i64, &Active) -> bool) {
        let mut canceled = Vec::new();
        for (id, active) in &mut self.active {
            if is_chosen(*id, active) && !mem::replace(&mut active.is_canceled, true) {
                canceled.push(*id);
            }
        }
        for watch_id in canceled {
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
    }

    fn request_progress(&mut self, link: &Link) {
        if self.progress_from.is_none() {
            self.progress_from = Some(link.written);
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
    }

    /// Removes the first gRPC message from the received bytes, if it is complete.
    fn next_response(&self, checkers: &mut Checkers) -> Option<WatchResponse> {
        let mut bytes = self.received.borrow_mut();
        let end = 5 + u32::from_be_bytes(*bytes.get(1..)?.first_chunk()?) as usize;
        let decoded = WatchResponse::decode(bytes.get(5..end)?);
        bytes.drain(..end);
        if let Err(error) = &decoded {
            checkers.fail("etcd responses", format!("a watch response is malformed: {error}"));
        }
        decoded.ok()
    }

    /// Handles the response to the oldest request for a watcher. Returns `true` if the client should log
    /// in again.
    fn handle_created(
        &mut self,
        response: &WatchResponse,
        again: &mut Vec<Wanted>,
        checkers: &mut Checkers,
    ) -> bool {
        let Requested { wanted, requested_at, had_token } =
            self.requested.pop_front().expect("a watcher was requested");
        let reason = &response.cancel_reason;
        if reason.contains("invalid auth token") {
            again.push(wanted);
            return true;
        }
        if response.canceled {
            let is_empty = wanted.filter.keys.is_empty();
            if !is_empty && !reason.contains("too many requests") {
                checkers.check_watch_denied(reason, self.is_limited);
            }
            return false;
        }
        if !had_token {
            checkers.fail("authority", format!("{wanted:?} was created with an expired token"));
        }
        checkers.probe_if(wanted.start > revision_of(response) + 1, Probe::WatchFromFuture);
        let history = WatchHistory::new(wanted.filter.clone(), wanted.start, revision_of(response));
        let active = Active {
            wanted,
            history,
            requested_at,
            fragments: Vec::new(),
            has_caught_up: false,
            is_canceled: false,
        };
        assert!(self.active.insert(response.watch_id, active).is_none(), "a watch ID is reused");
        false
    }

    /// Handles the end of a watcher. After a compaction, returns a watcher that starts there.
    fn handle_canceled(
        &mut self,
        response: &WatchResponse,
        checkers: &mut Checkers,
        host: &Host,
    ) -> Option<Wanted> {
        let active = self.active.remove(&response.watch_id).expect("the watcher was created");
        let start = response.compact_revision.cast_unsigned();
        if start == 0 {
            if !active.is_canceled {
                checkers.check_watch_denied(&response.cancel_reason, self.is_limited);
            }
            return None;
        }
        let was_kept =
            self.keeps_all_since.is_some() && self.keeps_all_since == host.restored_revision();
        checkers.check_watch_compacted(&active.history, start, was_kept && active.has_caught_up);
        Some(Wanted { start, ..active.wanted })
    }

    fn handle_progress(&mut self, response: &WatchResponse, checkers: &mut Checkers) {
        let (revision, is_for_all) = (revision_of(response), response.watch_id == WHOLE_STREAM);
        if is_for_all && self.progress_from.take().is_none_or(|written| revision < written) {
            let what = format!(
                "progress at revision {revision} is older than the client's write, or was not requested"
            );
            checkers.fail("watch bookmarkable", what);
        }
        for (id, active) in &mut self.active {
            if is_for_all || *id == response.watch_id {
                checkers.check_watch_progress(&mut active.history, revision);
                active.has_caught_up |= is_for_all;
            }
        }
    }

    fn handle_events(&mut self, mut response: WatchResponse, checkers: &mut Checkers, host: &Host) {
        let active = self.active.get_mut(&response.watch_id).expect("the watcher was created");
        if self.is_limited {
            checkers.check_watch_permission(&active.history, &response.events, active.requested_at);
        }
        let first = response.events[0].kv.as_ref().map(|kv| kv.mod_revision.cast_unsigned());
        checkers.probe_if(first <= host.restored_revision(), Probe::WatchReadsSnapshot);
        active.fragments.append(&mut response.events);
        if response.fragment {
            return checkers.probe(Probe::WatchInPieces);
        }
        let events = mem::take(&mut active.fragments);
        checkers.check_watch_response(&mut active.history, &events, revision_of(&response));
    }
}
