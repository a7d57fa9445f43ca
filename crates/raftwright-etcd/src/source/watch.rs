//! The changes of all keys at a source.
//!
//! etcd sends a watcher that is behind at most 10,000 revisions a second, so under more load it would never catch up.
//! Therefore one watch begins with the newest revision, and its events wait while a second one fills the gap.

use std::mem;
use std::time::Duration;

use futures_util::FutureExt;
use raftwright_store::Record;
use raftwright_store::standby::{Error, Records, Source};

use super::calls::{LONG_TIMEOUT, ZERO, record_of};
use super::connection::{Connection, Responses};
use crate::messages::watch_request::RequestUnion;
use crate::messages::{WatchCreateRequest, WatchRequest, WatchResponse};

/// Bytes of events from which on no more are taken for the next log entry.
const BATCH_BYTES: usize = 1 << 20;

/// All changes after a revision.
pub(super) struct Changes {
    /// Has the changes up to `newest`, until they are read.
    gap: Option<Watch>,
    newest: u64,
    /// Has the changes after `newest`, and maybe some before.
    live: Watch,
}

/// A watch of all keys.
pub(super) struct Watch {
    responses: Responses,
    /// Records of a revision that the next fragment may continue.
    unfinished: Vec<Record>,
    /// The source has compacted the next events, and all before this revision.
    compacted: Option<u64>,
}

impl Changes {
    pub(super) async fn after(source: &Connection, after: u64) -> Result<Self, Error> {
        let live = Watch::open(source, 0).await?;
        let newest = source.revision().await?.1.max(after);
        let gap = if newest > after { Some(Watch::open(source, after + 1).await?) } else { None };
        Ok(Self { gap, newest, live })
    }
}

impl Records for Changes {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        loop {
            let is_gap = self.gap.is_some();
            let Some(mut records) = self.gap.as_mut().unwrap_or(&mut self.live).next().await?
            else {
                return Ok(None);
            };
            self.gap.take_if(|_| records.iter().any(|record| record.mod_revision() >= self.newest));
            records.retain(|record| (record.mod_revision() <= self.newest) == is_gap);
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
    }
}

impl Watch {
    /// Creates a watch from a revision on; 0 stands for the next one.
    pub(super) async fn open(source: &Connection, start: u64) -> Result<Self, Error> {
        let create = WatchCreateRequest {
            key: ZERO,
            range_end: ZERO,
            start_revision: start.cast_signed(),
            fragment: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses = source.stream("Watch/Watch", &request, LONG_TIMEOUT).await?;
        let mut watch = Self { responses, unfinished: Vec::new(), compacted: None };
        watch.receive(LONG_TIMEOUT).await.map(|_created| watch)
    }

    /// Returns the compacted revision, if the watch begins before it.
    pub(super) async fn first_compacted(mut self) -> Result<Option<u64>, Error> {
        if self.compacted.is_none() {
            self.receive(LONG_TIMEOUT).await?;
        }
        Ok(self.compacted)
    }

    async fn receive(&mut self, limit: Duration) -> Result<WatchResponse, Error> {
        match self.responses.next::<WatchResponse>(limit).await? {
            Some(response) if response.compact_revision > 0 => {
                self.compacted = Some(response.compact_revision.cast_unsigned());
                Ok(response)
            }
            Some(response) if !response.canceled => Ok(response),
            end => {
                let why = end.unwrap_or_default().cancel_reason;
                Err(self.responses.failed(format_args!("the watch has ended: {why}")))
            }
        }
    }

    /// Waits for a whole revision, and returns all that have arrived. `None` means that the next one is compacted.
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let (mut whole, mut bytes) = (Vec::new(), 0);
        while self.compacted.is_none() && (whole.is_empty() || bytes < BATCH_BYTES) {
            // The looks at the source find out if the connection is dead.
            let next = self.receive(Duration::MAX);
            let response = if whole.is_empty() { Some(next.await) } else { next.now_or_never() };
            let Some(response) = response.transpose()? else { break };
            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                let record = record_of(kv)?;
                if self
                    .unfinished
                    .last()
                    .is_some_and(|last| last.mod_revision() != record.mod_revision())
                {
                    whole.append(&mut self.unfinished);
                }
                bytes += record.as_bytes().len();
                self.unfinished.push(record);
            }
            if !response.fragment && !response.events.is_empty() {
                whole.extend(mem::take(&mut self.unfinished));
            }
        }
        Ok(Some(whole).filter(|whole| !whole.is_empty()))
    }
}
