//! Streams the changes to all keys of the source (the etcd cluster being migrated), even when the
//! standby is far behind.
//!
//! A single watch is not enough. To serve watchers that are behind, etcd reads all revisions up to
//! its current one, but then sends each watcher only 1,000 of them. Under a heavy write load, a
//! single watcher never catches up.
//!
//! This module therefore opens one *live* watch at the current revision, where it is not behind.
//! The *gap* between the standby's revision and the start of the live watch is split into *slices*
//! of 1,000 revisions, and several slices are read concurrently, each by its own watch. Meanwhile,
//! the live watch's events wait in the connection's receive buffer. If the live watch later falls
//! behind, the procedure is repeated.
//!
//! # Example
//!
//! The standby is at revision 5,000, and the source is at revision 8,500.
//!
//! ```text
//! live watch   8,501 and later   buffered until the gap is filled
//! round 1      5,001 to 6,000    one slice, to measure how large a slice is
//! round 2      6,001 to 7,000    three slices, read concurrently
//!              7,001 to 8,000
//!              8,001 to 8,500
//! ```

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use raftwright_etcd::Method;
use raftwright_etcd::messages::watch_request::RequestUnion;
use raftwright_etcd::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use raftwright_store::Record;

use super::calls::{LONG_TIMEOUT, ZERO_KEY, record_of};
use super::connection::{Connection, Responses};
use crate::{Error, Records, Source};

/// Once a batch of events has reached this size, no further responses are added to it.
const BATCH_BYTES: usize = 1 << 20;

/// How many revisions etcd sends at a time to a watcher that is behind.
const SLICE_REVISIONS: u64 = 1000;

/// Limits on the slices that are read concurrently: their number and their total size in bytes.
pub(super) const SLICES_MAX: usize = 64;
const SLICES_BYTES: usize = 128 << 20;

/// A stream of all changes after a given revision.
pub(super) struct Changes<'a> {
    source: &'a Connection,
    /// The unread part of the gap starts after `filled` and ends at `newest`, inclusive.
    filled: u64,
    newest: u64,
    /// How many slices to read in the next round, based on the slice sizes in the last round.
    slices: usize,
    /// Batches of records from the gap that have been read but not yet returned.
    batches: VecDeque<Vec<Record>>,
    /// The live watch. It delivers all changes after `newest`, and possibly a few earlier ones.
    live: Watch,
}

/// The complete revisions that were read from the start of a slice. Reading may stop before the end
/// of the slice.
#[derive(Default)]
struct Slice {
    batches: Vec<Vec<Record>>,
    bytes: usize,
    /// The last revision that was read.
    reached: u64,
}

/// A watch on all keys.
pub(super) struct Watch {
    responses: Responses,
    /// The records received so far for a revision that may continue in the next fragment.
    unfinished: Vec<Record>,
    /// The source's compacted revision, if the source has compacted the events that this watch
    /// would deliver next.
    compacted: Option<u64>,
    /// The source's revision at the time of the last response.
    source_revision: u64,
}

impl<'a> Changes<'a> {
    /// Opens the stream of changes after the revision `after`. If `after` is 0, the stream starts
    /// at the current revision and there is no gap.
    pub(super) async fn after(source: &'a Connection, after: u64) -> Result<Self, Error> {
        let live = Watch::open(source, 0).await?;
        let newest = if after == 0 { 0 } else { source.revision().await?.1.max(after) };
        Ok(Self { source, filled: after, newest, slices: 1, batches: VecDeque::new(), live })
    }

    /// Reads the next slices of the gap concurrently. Returns `false` if the source has compacted
    /// part of the gap.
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
        // If a slice ended early, discard the slices after it. The next round reads them again.
        for (after, slice) in starts.zip(all) {
            if after == self.filled {
                self.batches.extend(slice.batches);
                self.filled = slice.reached;
            }
        }
        // Check for compaction explicitly. Before etcd 3.5.16, a watch that starts exactly at the
        // compacted revision silently omits that revision's deletions.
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
                // The live watch has fallen behind and may never catch up. Replace it, and treat
                // the missing revisions as a new gap.
                *self = Self { slices: self.slices, ..Self::after(self.source, reached).await? };
            }
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
    }
}

impl Slice {
    /// Reads the revisions from `after + 1` to `last`. Stops early at a compacted revision, or
    /// after about `bytes_max` bytes.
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
    /// Opens a watch that starts at the revision `start`, or at the next revision if `start` is 0.
    pub(super) async fn open(source: &Connection, start: u64) -> Result<Self, Error> {
        let create = WatchCreateRequest {
            key: ZERO_KEY,
            range_end: ZERO_KEY,
            start_revision: start.cast_signed(),
            fragment: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses = source.stream(Method::Watch, &request, LONG_TIMEOUT).await?;
        let mut watch =
            Self { responses, unfinished: Vec::new(), compacted: None, source_revision: 0 };
        // The first response confirms that the watch was created.
        watch.receive(LONG_TIMEOUT).await?;
        Ok(watch)
    }

    /// Returns the source's compacted revision if the watch starts before it, and `None` otherwise.
    pub(super) async fn first_compacted(mut self) -> Result<Option<u64>, Error> {
        if self.compacted.is_none() {
            self.receive(LONG_TIMEOUT).await?;
        }
        Ok(self.compacted)
    }

    /// Receives one response and records any compacted revision in it. Fails if the watch was
    /// canceled for another reason.
    async fn receive(&mut self, limit: Duration) -> Result<WatchResponse, Error> {
        match self.responses.next::<WatchResponse>(limit).await? {
            Some(response) if response.compact_revision > 0 => {
                self.compacted = Some(response.compact_revision.cast_unsigned());
                Ok(response)
            }
            Some(response) if !response.canceled => Ok(response),
            end => {
                let why = end.unwrap_or_default().cancel_reason;
                Err(self.responses.failed(format_args!("the source closed the watch: {why}")))
            }
        }
    }

    /// Waits for at least one complete revision, and returns it together with any others that have
    /// already arrived. Returns `None` if the next revision is compacted.
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let mut whole = Vec::new();
        let mut bytes = 0;
        while self.compacted.is_none() && (whole.is_empty() || bytes < BATCH_BYTES) {
            // No timeout is needed, because the leader's regular polls of the source detect a dead
            // connection.
            let next = self.receive(Duration::MAX);
            let response = if whole.is_empty() {
                next.await?
            } else {
                // There are records to return, so take only responses that have already arrived.
                let Some(response) = next.now_or_never() else { break };
                response?
            };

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
            // A response that is not a fragment always ends with a complete revision.
            if !response.fragment && !response.events.is_empty() {
                whole.extend(mem::take(&mut self.unfinished));
            }
        }
        Ok(if whole.is_empty() { None } else { Some(whole) })
    }
}
