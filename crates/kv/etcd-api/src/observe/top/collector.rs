//! Builds a server's reports for `raft top`.
//!
//! Reports are built on a dedicated thread, so they never delay clients or heartbeats.
//!
//! The expensive part of a report is the data size per key prefix, which needs a scan of the whole
//! store. The thread scans only on demand, caches the result, and waits 100 times the duration of
//! the scan before it scans again. For example, after a scan that took 2 s, the next one starts no
//! earlier than 200 s later. During a long scan, waiting requests get a report about every 300 ms,
//! with the previous sizes or without sizes.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{io, iter};

use raftwright::{Consistency, block_on};
use raftwright_handlers::client_name::ClientName;
use raftwright_store::{SizeOf, Store};
use serde_json::Value;

use super::recorder::{Recorder, SECONDS_MAX};
use super::report::{Calls, Report, Size, Sizes};
use super::{Lag, Prefix, Ranking, Watched};
use crate::services::Etcd;
use crate::{date_ms, locked};

/// Maximum number of queued report requests. Further requests get no response.
const WAITING_MAX: usize = 64;

/// How long a report waits for the size scan before it is sent without the new sizes.
const SIZES_TIMEOUT: Duration = Duration::from_millis(300);

/// The pause after a size scan, as a multiple of the scan's duration. This limits scanning to 1% of
/// one CPU core.
const PAUSE_FACTOR: u32 = 100;

/// Cached sizes are still reported during the next scan, unless that scan starts more than this
/// long after it was due.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// A scan checks the clock once per this many records. A scan of fewer records is so cheap that no
/// pause follows it.
const SLICE_RECORDS: u64 = 16 * 1024;

/// A callback that receives a report.
type Done = Box<dyn FnOnce(Value) + Send>;

/// A report request: the number of seconds to cover, and the callback for the result.
type ReportRequest = (u32, Done);

/// Merges the statistics of all serving threads.
pub(crate) struct Collector {
    started: Instant,
    /// The last whole second of the wall clock before startup. Counting seconds from here makes all
    /// members report the same period.
    epoch: Instant,
    recorders: Mutex<Vec<Arc<Recorder>>>,
    requests: SyncSender<ReportRequest>,
}

impl Collector {
    /// Creates a collector, and the queue for [`serve_reports`].
    pub(crate) fn new() -> (Self, Receiver<ReportRequest>) {
        let started = Instant::now();
        let epoch = started.checked_sub(Duration::from_millis(date_ms() % 1000)).unwrap_or(started);
        let (requests, queue) = sync_channel(WAITING_MAX);
        (Self { started, epoch, recorders: Mutex::default(), requests }, queue)
    }

    /// Registers and returns a recorder for one more serving thread.
    pub(crate) fn add_recorder(&self) -> Arc<Recorder> {
        let recorder = Arc::new(Recorder::new(self.epoch));
        locked(&self.recorders).push(Arc::clone(&recorder));
        recorder
    }

    pub(crate) fn request_report(&self, seconds: u32, done: Done) {
        // If the queue is full, the request is dropped and its sender times out.
        let _queued = self.requests.try_send((seconds, done));
    }

    /// Returns the calls of about the last `seconds`, and the exact length of that period.
    pub(crate) fn calls_since(&self, seconds: u32) -> (Calls, Duration) {
        let first = self.epoch.elapsed().as_secs().saturating_sub(seconds.min(SECONDS_MAX).into());
        let period = self.started.max(self.epoch + Duration::from_secs(first)).elapsed();
        let (recorders, mut calls) = (locked(&self.recorders).clone(), Calls::default());
        for recorder in recorders {
            recorder.add_to(&mut calls, first);
        }
        calls.shrink();
        (calls, period)
    }
}

/// Builds and delivers a report for each pending request.
fn answer(etcd: &Etcd, pending: impl Iterator<Item = ReportRequest>, sizes: Option<&Sizes>) {
    for (seconds, done) in pending.take(WAITING_MAX) {
        let (calls, period) = etcd.observers.top.calls_since(seconds);
        let period_ms = period.as_millis() as u64;
        let mut report = Report { period_ms, calls, sizes: sizes.cloned(), ..Report::default() };

        for (client, key, lag_revisions) in etcd.handlers.watcher_lags() {
            let (client, lag) = (ClientName::clone(&client), Lag { watchers: 1, lag_revisions });
            report.watchers.add(&Watched { client, prefix: Prefix::of(&key) }, &lag);
        }
        report.watchers.shrink();

        // Serialization cannot fail, because the report is plain data.
        done(serde_json::to_value(report).unwrap_or_default());
    }
}

/// Scans the store to compute the data size per prefix. Returns the sizes and the number of
/// records scanned, or `None` if the scan failed or the node has stopped.
///
/// Calls `meanwhile` about once per [`SIZES_TIMEOUT`], so that the caller can respond to
/// waiting requests during a long scan.
fn count_sizes(etcd: &Etcd, mut meanwhile: impl FnMut()) -> Option<(Sizes, u64)> {
    let node = etcd.node.with_timeout(SIZES_TIMEOUT);
    let read = node.read_inline_for_any_user(Consistency::Local, Store::map_view);
    // The read fails if the node has stopped or is not serving. No sizes are reported then.
    let view = block_on(read).ok()?;
    let counted_ms = date_ms();

    let mut prefixes = Ranking::default();
    let mut records = 0;
    let mut since = Instant::now();
    let add = |key: &[u8], of, bytes| {
        let size = match of {
            SizeOf::Key => Size { keys: 1, bytes, history_bytes: 0 },
            SizeOf::History => Size { history_bytes: bytes, ..Size::default() },
        };
        prefixes.add_key(key, &size);
        records += 1;
        if records % SLICE_RECORDS == 0 && since.elapsed() > SIZES_TIMEOUT {
            // A scan may take minutes, and shutdown waits for this thread.
            if node.has_ended() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            meanwhile();
            since = Instant::now();
        }
        Ok(())
    };
    // A partial scan is not reported. The store records a failed read as corruption.
    view.visit_sizes(add).ok()?;
    prefixes.shrink();
    Some((Sizes { revision: view.revision(), counted_ms, prefixes }, records))
}

/// Runs the report thread until the server is dropped. Sizes are scanned only when a report is
/// requested.
pub(crate) fn serve_reports(etcd: &Weak<Etcd>, requests: &Receiver<ReportRequest>) {
    let mut sizes = None;
    let mut due = Instant::now();
    while let Some((first, etcd)) = requests.recv().ok().zip(etcd.upgrade()) {
        let began = Instant::now();
        let mut pending = iter::once(first);
        if began >= due {
            if began >= due + STALE_AFTER {
                sizes = None;
            }
            let answer_early =
                || answer(&etcd, pending.by_ref().chain(requests.try_iter()), sizes.as_ref());
            if let Some((counted, records)) = count_sizes(&etcd, answer_early) {
                let factor = if records < SLICE_RECORDS { 0 } else { PAUSE_FACTOR };
                sizes = Some(counted);
                due = Instant::now() + began.elapsed() * factor;
            }
        }
        answer(&etcd, pending, sizes.as_ref());
    }
}
