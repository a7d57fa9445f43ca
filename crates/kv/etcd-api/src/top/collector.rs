//! Builds a server's reports for `raft top`.
//!
//! Reports are built on a dedicated thread, so they never delay clients or heartbeats.
//!
//! The expensive part of a report is the data size per key prefix, which needs a scan of the whole
//! store. The thread scans only on demand, caches the result, and waits 100 times the duration of
//! the scan before it scans again. For example, after a scan that took 2 s, the next one starts no
//! earlier than 200 s later. During a long scan, waiting requests get a report about every 300 ms,
//! with the previous sizes or without sizes.

use std::net::IpAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, iter};

use bytes::Bytes;
use raftwright::internal::{AuditEnd, LineLimit, Monitor, RecordedCall, spawn_thread};
use raftwright::{Consistency, Node, block_on};
use raftwright_handlers::client_name::ClientName;
use raftwright_protocol::{Request, UserId};
use raftwright_store::{MESSAGE_FORMAT, Query, SizeOf, Store, verb_and_key};
use serde_json::Value;

use super::recorder::{Recorder, SECONDS_MAX};
use super::report::{Load, Report, Size, Sizes};
use super::{Lag, Prefix, Ranking, Watched};
use crate::audit::{AuditLog, Event};
use crate::options::ApiOptions;
use crate::services::Shared;
use crate::slow_calls::{CallDetails, SlowCalls};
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

/// Collects statistics on all client calls to a server, in every protocol, and builds the reports
/// for `raft top`. It also passes the calls on the members' port to the logs.
#[derive(derive_more::Debug)]
pub struct Collector {
    node: Node<Store>,
    started: Instant,
    /// The last whole second of the wall clock before startup. Counting seconds from here makes all
    /// members report the same period.
    epoch: Instant,
    recorders: Mutex<Vec<Arc<Recorder>>>,
    /// Records the calls that use the native protocol rather than etcd's API.
    own_recorder: Arc<Recorder>,
    /// Caches the name of the most recent native client.
    last_client: Mutex<Option<(UserId, IpAddr, Arc<ClientName>)>>,
    pub(crate) slow_calls: Arc<SlowCalls>,
    pub(crate) failed_logins: LineLimit,
    audit_log: Option<Arc<AuditLog>>,
    /// The state of etcd's API, if the server serves it. Reports read the watchers from it.
    pub(crate) etcd: OnceLock<Weak<Shared>>,
    /// The request queue and the handle of the thread that builds reports. `None` after
    /// [`Self::stop`].
    reporter: Mutex<Option<(SyncSender<ReportRequest>, JoinHandle<()>)>>,
}

impl Collector {
    /// Starts a collector and installs it as the monitor of `node`, for as long as the node runs.
    ///
    /// # Errors
    /// Fails if the operating system cannot start another thread.
    pub fn start(node: &Node<Store>, options: &ApiOptions) -> io::Result<Arc<Self>> {
        let started = Instant::now();
        let epoch = started.checked_sub(Duration::from_millis(date_ms() % 1000)).unwrap_or(started);
        let own_recorder = Arc::new(Recorder::new(epoch));
        let (report_requests, requests) = sync_channel(WAITING_MAX);
        let collector = Arc::new(Self {
            node: node.with_timeout(SIZES_TIMEOUT),
            started,
            epoch,
            recorders: Mutex::new(vec![Arc::clone(&own_recorder)]),
            own_recorder,
            last_client: Mutex::default(),
            slow_calls: Arc::new(SlowCalls::new(node.clone(), options.slow_limits)),
            failed_logins: LineLimit::new("failed logins", 20),
            audit_log: options.audit_log.clone(),
            etcd: OnceLock::new(),
            reporter: Mutex::default(),
        });
        let weak = Arc::downgrade(&collector);
        let thread = spawn_thread("top", move || serve(&weak, &requests))?;
        *locked(&collector.reporter) = Some((report_requests, thread));
        node.set_monitor(Arc::<Self>::clone(&collector));
        Ok(collector)
    }

    /// Waits for the collector's thread to exit. Call this after the node has stopped.
    pub fn stop(&self) {
        let reporter = locked(&self.reporter).take();
        if let Some((requests, thread)) = reporter {
            drop(requests);
            // If the thread panicked, it has already reported the panic.
            let _ended = thread.join();
        }
    }

    /// Logs how many lines the rate limits have dropped. Call this about once per second.
    pub fn report_dropped_lines(&self) {
        self.slow_calls.lines.report_dropped();
        self.failed_logins.report_dropped();
        if let Some(etcd) = self.etcd.get().and_then(Weak::upgrade) {
            etcd.rejections.report_dropped();
        }
    }

    /// Registers and returns a recorder for one more serving thread.
    pub(crate) fn add_recorder(&self) -> Arc<Recorder> {
        let recorder = Arc::new(Recorder::new(self.epoch));
        locked(&self.recorders).push(Arc::clone(&recorder));
        recorder
    }

    /// Builds and delivers a report for each pending request.
    fn answer(&self, pending: impl Iterator<Item = ReportRequest>, sizes: Option<&Sizes>) {
        for (seconds, done) in pending.take(WAITING_MAX) {
            let first =
                self.epoch.elapsed().as_secs().saturating_sub(seconds.min(SECONDS_MAX).into());
            let began = self.started.max(self.epoch + Duration::from_secs(first));
            let period_ms = began.elapsed().as_millis() as u64;
            let mut report = Report { period_ms, sizes: sizes.cloned(), ..Report::default() };

            let recorders = locked(&self.recorders).clone();
            for recorder in recorders.iter() {
                recorder.add_to(&mut report.calls, first);
            }
            report.calls.shrink();

            // `lags` returns a copy, so the watch feed is locked only while the list is copied.
            let etcd = self.etcd.get().and_then(Weak::upgrade);
            let lags = etcd.map(|etcd| etcd.handlers.watcher_lags()).unwrap_or_default();
            for (client, key, lag_revisions) in lags {
                let (client, lag) =
                    (ClientName::clone(&client), Lag { watchers: 1, lag_revisions });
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
    fn count_sizes(&self, mut meanwhile: impl FnMut()) -> Option<(Sizes, u64)> {
        let read = self.node.read_inline_for_any_user(Consistency::Local, Store::map_view);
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
                if self.node.has_ended() {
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
}

/// Runs the report thread until the collector is stopped. Sizes are scanned only when a report is
/// requested.
fn serve(collector: &Weak<Collector>, requests: &Receiver<ReportRequest>) {
    let mut sizes = None;
    let mut due = Instant::now();
    while let Some((first, collector)) = requests.recv().ok().zip(collector.upgrade()) {
        let began = Instant::now();
        let mut pending = iter::once(first);
        if began >= due {
            if began >= due + STALE_AFTER {
                sizes = None;
            }
            let answer_early =
                || collector.answer(pending.by_ref().chain(requests.try_iter()), sizes.as_ref());
            if let Some((counted, records)) = collector.count_sizes(answer_early) {
                let factor = if records < SLICE_RECORDS { 0 } else { PAUSE_FACTOR };
                sizes = Some(counted);
                due = Instant::now() + began.elapsed() * factor;
            }
        }
        collector.answer(pending, sizes.as_ref());
    }
}

impl Monitor for Collector {
    fn describe(&self, call: &mut RecordedCall, bytes: &Bytes, is_query: bool) {
        let mut set = |name, key: &[u8]| {
            call.name = name;
            call.set_key(key);
        };
        if is_query {
            return match Query::decode(bytes) {
                Ok(Query::Range(range)) => set("Range", range.keys.first()),
                Ok(Query::Events { keys, .. }) => set("Watch", keys.first()),
                _ => set("Query", b""),
            };
        }
        match verb_and_key(bytes) {
            Some(("put", key)) => set("Put", &key),
            Some(("del", key)) => set("DeleteRange", &key),
            Some((_, key)) => set("Txn", &key),
            None if bytes.first() == Some(&MESSAGE_FORMAT) => set("Append", b""),
            None => set("Command", b""),
        }
    }

    fn record(&self, user: UserId, address: IpAddr, calls: &[RecordedCall]) {
        let mut last = locked(&self.last_client);
        last.take_if(|last| (last.0, last.1) != (user, address));
        let (.., client) = last.get_or_insert_with(|| {
            (user, address, ClientName::new(self.node.users().name(user), address, b"raft").into())
        });
        self.own_recorder.record(client, calls, Load { calls: 1, ..Load::default() });
        let (details, now) = (CallDetails::default(), Instant::now());
        for call in calls {
            self.slow_calls.check(client, call, &details, now);
        }
    }

    fn begin_audit(&self, request: &Request) -> Option<AuditEnd> {
        let log = self.audit_log.as_ref()?;
        let mut event = Event::default();
        if !log.includes(event.describe_native(request)) {
            return None;
        }
        // Keep the users as they are now, because the request may remove its own sender.
        let (log, users) = (Arc::clone(log), self.node.users());
        Some(Box::new(move |user, address, answer| {
            if let Some(answer) = answer {
                event.describe_answer(answer);
            }
            log.add(users.name(user), &address.to_canonical().to_string(), event);
        }))
    }

    fn audit_denial(&self, text: &str) {
        if let Some(log) = &self.audit_log {
            let mut event = Event::new("Raft/Connect".into());
            event.set_result(text);
            log.add("", "", event);
        }
    }

    fn record_delays(&self, requests: u64) {
        self.own_recorder.record_delays(requests);
    }

    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>) {
        if let Some((requests, _)) = &*locked(&self.reporter) {
            // If the queue is full, the request is dropped and its sender times out.
            let _queued = requests.try_send((seconds, done));
        }
    }
}
