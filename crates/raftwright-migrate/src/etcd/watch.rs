//! The changes of all keys at a source.
//!
//! For watchers that are behind, etcd reads all revisions up to its newest, and then sends each watcher only 1,000 of
//! them. Under load, a single one never catches up. Therefore one watch begins with the newest revision, and its events
//! wait while many others fill the gap, a slice each. The same is done again whenever that watch falls behind.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use raftwright_etcd::Method;
use raftwright_etcd::messages::watch_request::RequestUnion;
use raftwright_etcd::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use raftwright_store::Record;

use super::calls::{LONG_TIMEOUT, ZERO, record_of};
use super::connection::{Connection, Responses};
use crate::{Error, Records, Source};

/// Bytes of events from which on no more are taken for the next log entry.
const BATCH_BYTES: usize = 1 << 20;

/// Revisions that etcd sends at once to a watcher that is behind.
const SLICE_REVISIONS: u64 = 1000;

/// Limits for the slices that are read at once: their number, and their bytes.
pub(super) const SLICES_MAX: usize = 64;
const SLICES_BYTES: usize = 128 << 20;

/// All changes after a revision.
pub(super) struct Changes<'a> {
    source: &'a Connection,
    /// The gap: the revisions after `filled`, up to `newest`.
    filled: u64,
    newest: u64,
    /// Number of slices to read next, by the size of the last ones.
    slices: usize,
    /// Records of the gap that are read, in batches.
    batches: VecDeque<Vec<Record>>,
    /// Has the changes after `newest`, and maybe some before.
    live: Watch,
}

/// The first whole revisions of a slice.
#[derive(Default)]
struct Slice {
    batches: Vec<Vec<Record>>,
    bytes: usize,
    /// The last of these revisions.
    reached: u64,
}

/// A watch of all keys.
pub(super) struct Watch {
    responses: Responses,
    /// Records of a revision that the next fragment may continue.
    unfinished: Vec<Record>,
    /// The source has compacted the next events, and all before this revision.
    compacted: Option<u64>,
    /// Revision of the source when it sent the last response.
    source_revision: u64,
}

impl<'a> Changes<'a> {
    /// With the revision 0, the changes begin now, and there is no gap.
    pub(super) async fn after(source: &'a Connection, after: u64) -> Result<Self, Error> {
        let live = Watch::open(source, 0).await?;
        let newest = if after == 0 { 0 } else { source.revision().await?.1.max(after) };
        Ok(Self { source, filled: after, newest, slices: 1, batches: VecDeque::new(), live })
    }

    /// Reads the next slices of the gap. Returns `false` if the source has compacted some of it.
    async fn fill(&mut self) -> Result<bool, Error> {
        let Self { source, filled, newest, slices, .. } = *self;
        let starts = (filled..newest).step_by(SLICE_REVISIONS as usize).take(slices);
        let read = |after: u64| {
            let last = newest.min(after + SLICE_REVISIONS);
            Slice::read(source, after, last, SLICES_BYTES / slices)
        };
        let all = try_join_all(starts.clone().map(read)).await?;

        let largest = all.iter().map(|slice| slice.bytes).max().unwrap_or(0);
        self.slices = (SLICES_BYTES / 2 / largest.max(1)).clamp(1, SLICES_MAX);
        // Those after a slice that was cut short are read again.
        for (after, slice) in starts.zip(all) {
            if after == self.filled {
                self.batches.extend(slice.batches);
                self.filled = slice.reached;
            }
        }
        // Before 3.5.16, a watch that begins at the compacted revision lacks its deletions, without an error.
        Ok(self.filled > filled && source.compacted_above(filled).await?.is_none())
    }
}

impl Records for Changes<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        loop {
            if let Some(records) = self.batches.pop_front() {
                return Ok(Some(records));
            }
            if self.filled < self.newest {
                if !self.fill().await? {
                    return Ok(None);
                }
                continue;
            }

            let Some(mut records) = self.live.next().await? else { return Ok(None) };
            records.retain(|record| record.mod_revision() > self.newest);
            let reached = records.last().map_or(self.newest, Record::mod_revision);
            if self.live.source_revision > reached + SLICE_REVISIONS {
                // The watch has fallen behind and may never catch up, so a new gap begins here.
                *self = Self { slices: self.slices, ..Self::after(self.source, reached).await? };
            }
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
    }
}

impl Slice {
    /// Reads the revisions after one, up to the last, a compacted one, or about so many bytes.
    async fn read(
        source: &Connection,
        after: u64,
        last: u64,
        bytes_max: usize,
    ) -> Result<Self, Error> {
        let mut watch = Watch::open(source, after + 1).await?;
        let mut slice = Self { reached: after, ..Self::default() };
        while slice.reached < last && slice.bytes < bytes_max {
            let Some(mut records) = watch.next().await? else { break };
            records.retain(|record| record.mod_revision() <= last);
            let Some(newest) = records.last() else { break };
            slice.reached = newest.mod_revision();
            slice.bytes += records.iter().map(|record| record.as_bytes().len()).sum::<usize>();
            slice.batches.push(records);
        }
        Ok(slice)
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
        let responses = source.stream(Method::Watch, &request, LONG_TIMEOUT).await?;
        let mut watch =
            Self { responses, unfinished: Vec::new(), compacted: None, source_revision: 0 };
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
        let mut whole = Vec::new();
        let mut bytes = 0;
        while self.compacted.is_none() && (whole.is_empty() || bytes < BATCH_BYTES) {
            // The polls of the source find out if the connection is dead.
            let next = self.receive(Duration::MAX);
            let response = if whole.is_empty() { Some(next.await) } else { next.now_or_never() };
            let Some(response) = response.transpose()? else { break };

            self.source_revision = response.header.map_or(0, |it| it.revision.cast_unsigned());
            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                let record = record_of(kv)?;
                let previous = self.unfinished.last().map(Record::mod_revision);
                if previous.is_some_and(|revision| revision != record.mod_revision()) {
                    whole.append(&mut self.unfinished);
                }
                bytes += record.as_bytes().len();
                self.unfinished.push(record);
            }
            // Only a fragment can end within a revision.
            if !response.fragment && !response.events.is_empty() {
                whole.extend(mem::take(&mut self.unfinished));
            }
        }
        Ok(Some(whole).filter(|whole| !whole.is_empty()))
    }
}
