//! Handles the requests on a watch stream, which create and cancel watchers.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raftwright_store::watcher::{WatchCursor, WatchFilter};
use raftwright_store::{Keys, Store};
use tokio::time::timeout;

use super::access::DENIED;
use super::{NO_WATCHER, RESPONSE_WORK, WatchStream, Watcher};
use crate::backend::{Backend, Observation};
use crate::messages::watch_create_request::FilterType;
use crate::messages::watch_request::RequestUnion;
use crate::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::read::view::{HistoryBounds, check_read};
use crate::status::{Code, Status};
use crate::watch::feed::WatcherId;

/// How long the creation of a watcher waits for this member to find a leader and catch up after
/// startup.
const START_TIMEOUT: Duration = Duration::from_secs(5);

impl<B: Backend> WatchStream<B> {
    pub(super) async fn handle_request(&mut self, request: WatchRequest) -> Result<(), Status> {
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
                let revision = self.etcd.shared().feed().through().max(self.newest);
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
    pub(super) async fn handle_create(
        &mut self,
        mut request: WatchCreateRequest,
    ) -> Result<(), Status> {
        if self.has_user {
            let (key, end, bytes) = (&request.key, &request.range_end, request.encoded_len());
            self.etcd.record(Observation::WatchRequested { key, end, bytes });
        }
        // A request can repeat a filter a million times, and is kept while this function waits.
        let filters: BTreeSet<FilterType> = request.filters().collect();
        request.filters = filters.into_iter().map(i32::from).collect();
        if !self.find_user().await? {
            return Ok(());
        }
        // After startup, wait until the node has replayed its old commands and the feed has
        // started.
        let started = timeout(START_TIMEOUT, self.etcd.shared().wait_for_feed(1)).await;
        started.map_err(|_| Status::starting())?;
        let HistoryBounds { newest: revision, oldest, compacted } =
            self.etcd.read_own(HistoryBounds::of).await?;
        if !self.renew_user(revision).await? {
            return Ok(());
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
    pub(super) async fn reject(
        &mut self,
        revision: u64,
        cancel_reason: String,
    ) -> Result<(), Status> {
        let failure = WatchResponse { created: true, canceled: true, ..Default::default() };
        let response = WatchResponse { watch_id: NO_WATCHER, cancel_reason, ..failure };
        self.queue_response(revision, response, Vec::new()).await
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
        if let Err(status) = check_read(&*self.etcd, &selection.keys) {
            self.etcd.record(Observation::WatchRefused(status.reason().unwrap_or_default()));
            return Err(DENIED);
        }
        if selection.keys.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if self.watchers.contains_key(&watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if !self.charge_watcher(&selection.keys) {
            return Err("etcdserver: too many requests");
        }

        self.etcd.shared().feed().add(
            &selection,
            WatcherId { stream: self.number, watch_id },
            &self.marks,
        );
        self.etcd.shared().has_new_watcher.notify_one();
        let watcher = Watcher {
            selection,
            cursor,
            wants_idle_progress: request.progress_notify,
            accepts_fragments: request.fragment,
            is_idle: true,
            backlog: None,
        };
        assert!(self.watchers.insert(watch_id, watcher).is_none(), "the ID was checked above");
        Ok(())
    }

    /// Removes a watcher. Returns `false` if there is no watcher with this ID.
    fn remove(&mut self, watch_id: i64) -> bool {
        let Some(Watcher { selection, .. }) = self.watchers.remove(&watch_id) else { return false };
        self.release_watcher(&selection.keys);
        self.etcd
            .shared()
            .feed()
            .remove(&selection.keys, WatcherId { stream: self.number, watch_id });
        self.marks.clear(watch_id);
        true
    }

    /// Cancels a watcher because the changes that it needs have been compacted.
    pub(super) async fn cancel_compacted(
        &mut self,
        watch_id: i64,
        compacted: u64,
    ) -> Result<(), Status> {
        self.remove(watch_id);
        let compact_revision = compacted.cast_signed();
        let response =
            WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() };
        self.queue_response(0, response, Vec::new()).await
    }

    /// Cancels a watcher for a reason other than a compaction.
    pub(super) async fn cancel(
        &mut self,
        watch_id: i64,
        cancel_reason: String,
    ) -> Result<(), Status> {
        self.remove(watch_id);
        let response =
            WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
        self.queue_response(self.newest, response, Vec::new()).await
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
