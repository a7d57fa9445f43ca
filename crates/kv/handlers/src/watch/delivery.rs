//! Sends the events of marked watchers: in batches, or in pieces if one revision is too large.

use std::mem;

use raftwright_store::KeyChange;
use raftwright_store::watcher::compacted_revision;

use super::access::DENIED;
use super::{LargeRevision, RESPONSE_WORK, REVISION_WORK, SLICE_WORK, WatchStream, Watcher};
use crate::backend::Backend;
use crate::messages::WatchResponse;
use crate::read::lazy_message::{LazyMessage, Piece, events_len};
use crate::read::view::check_read;
use crate::status::{Code, Status};
use crate::watch::backlog::{Backlog, Next, Stop};
use crate::watch::feed::WatcherId;

/// Maximum bytes of events per response, for a client that accepts fragmented responses. Tests use
/// a small value so that they reach the limit.
const FRAGMENT_BYTES: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };

/// Maximum bytes of events in one gRPC message, which leaves room for the other fields.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize - 1024;

impl<B: Backend> WatchStream<B> {
    /// Queues events for the marked watchers in round-robin order. Stops after about one batch of
    /// events, or when the stream is due for a pause.
    pub(super) async fn send_changes(&mut self) -> Result<(), Status> {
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
        let recent = self.etcd.shared().feed().read(&watcher.selection, after, batch_bytes);
        let next = if let Some(batch) = recent {
            self.work += batch.1.saturating_sub(after) as usize * REVISION_WORK;
            watcher.backlog = None;
            Ok(Next::Events(batch, None))
        } else {
            let Watcher { selection, backlog, .. } = watcher;
            let id = WatcherId { stream: self.number, watch_id };
            let new = || Box::new(Backlog::new(&self.etcd, id, selection, self.options.copies));
            Box::pin(backlog.get_or_insert_with(new).next(
                selection,
                after,
                batch_bytes,
                &self.marks,
            ))
            .await
        };
        self.work += RESPONSE_WORK;

        let (keys, accepts_fragments) = (watcher.selection.keys.clone(), watcher.accepts_fragments);
        let is_denied = match self.check_access(&keys).await {
            Ok(is_allowed) => !is_allowed,
            Err(status) => {
                self.marks.mark(watch_id, after);
                return self.ask_to_resume(status).await.map(|()| 0);
            }
        };
        match next {
            Err(stop) => self.stop(watch_id, stop).await?,
            Ok(_) if is_denied => self.cancel(watch_id, DENIED.into()).await?,
            Ok(Next::Parked) => {}
            Ok(Next::Large(len)) if len > RESPONSE_BYTES_MAX && !accepts_fragments => {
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
                if charge.is_none() && !has_turn && self.etcd.caller().account.may_wait(needed) {
                    // Hold no events while waiting, and serve the same watcher next.
                    drop(events);
                    self.marks.mark(watch_id, after);
                    self.last_served = watch_id.wrapping_sub(1);
                    let _guard = self.etcd.caller().admit(needed).await;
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

    /// Cancels a watcher that cannot continue, or fails the whole stream.
    async fn stop(&mut self, watch_id: i64, stop: Stop) -> Result<(), Status> {
        match stop {
            Stop::Compacted(compacted) => self.cancel_compacted(watch_id, compacted).await,
            Stop::Failed(status) => Err(status),
        }
    }

    /// Records that a watcher has read all changes up to the revision `through`, and marks it again
    /// if it is not up to date.
    fn advance(&mut self, watch_id: i64, through: u64) {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        watcher.cursor.advance(through);
        if through < self.etcd.shared().feed().through() {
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
        assert!(
            events.iter().all(|event| event.record.mod_revision() <= through),
            "an event is newer than the revision {through} of its response"
        );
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
    pub(super) async fn send_piece(&mut self, large: LargeRevision) -> Result<(), Status> {
        let LargeRevision { watch_id, revision, unsent_len, has_begun } = large;
        assert!(unsent_len > 0, "revision {revision} has been sent completely");
        assert!(self.responses.is_empty(), "another response would split revision {revision}");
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
        if check_read(&*self.etcd, &watcher.selection.keys).is_err() {
            return abort("were interrupted by a change of permissions");
        }
        let later_len = unsent_len.checked_sub(events_len(&events, &[]));
        let Some(later_len) = later_len.filter(|_| !events.is_empty()) else {
            // A compaction at this revision removes the previous values that its length includes.
            if self.etcd.read_own(compacted_revision).await? >= revision {
                return abort(
                    "lost their previous values to a compaction while they were being sent",
                );
            }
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
