//! The monitor of a server. Its thread builds the reports, so that they delay no client and no heartbeat.

use std::net::IpAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, iter};

use bytes::Bytes;
use raftwright::frontend::{Frontend, spawn_thread};
use raftwright::monitor::{Call, Monitor, Value};
use raftwright::{Consistency, Node, UserId, block_on};
use raftwright_store::{MESSAGE_FORMAT, Query, SizeOf, Store, verb_and_key};

use super::recorder::{Recorder, SECONDS_MAX};
use super::report::{ClientName, Load, Report, Size, Sizes};
use super::{Prefix, Ranking, Watched};
use crate::date_ms;
use crate::locked;
use crate::services::Shared;

/// Maximum number of requests for a report that wait. Further ones get no answer.
const WAITING_MAX: usize = 64;

/// Maximum time for which a report waits for the sizes.
const SIZES_TIMEOUT: Duration = Duration::from_millis(300);

/// The pause after a count of the sizes, as a multiple of its duration. So counting takes 1 % of a core at most.
const PAUSES: u32 = 100;

/// Time after that pause for which the sizes are still reported while they are counted again.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// Number of records between two reads of the clock. A count of fewer records is not followed by a pause.
const SLICE_RECORDS: u64 = 16 * 1024;

/// Receiver of a report or an inspection.
type Done = Box<dyn FnOnce(Value) + Send>;

/// Queues an inspection, whose result goes to the receiver.
type Inspect = Box<dyn Fn(Done) + Send>;

/// A request for a report: the number of seconds, and its receiver.
type ReportRequest = (u32, Done);

/// Collects the calls of all clients of a server, in whichever protocol, and reports them.
#[derive(derive_more::Debug)]
pub struct Collector {
    node: Node<Store>,
    started: Instant,
    /// A whole second of the wall clock before the start, so that all members report the same period.
    epoch: Instant,
    recorders: Mutex<Vec<Arc<Recorder>>>,
    /// The recorder for the own protocol, and its last client.
    own_recorder: Arc<Recorder>,
    last_client: Mutex<Option<(UserId, IpAddr, Arc<ClientName>)>>,
    /// etcd's API with its watchers, if the server has it.
    pub(crate) etcd: OnceLock<Weak<Shared>>,
    /// The queue of the thread that builds the reports, and that thread; `None` after [`Self::stop`].
    reporter: Mutex<Option<(SyncSender<ReportRequest>, JoinHandle<()>)>>,
    #[debug(skip)]
    inspector: Mutex<Option<Inspect>>,
}

impl Collector {
    /// Becomes the monitor of a node, until that is stopped.
    ///
    /// # Errors
    /// The system has no thread left.
    pub fn start(node: &Node<Store>) -> io::Result<Arc<Self>> {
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
            etcd: OnceLock::new(),
            reporter: Mutex::default(),
            inspector: Mutex::default(),
        });
        let weak = Arc::downgrade(&collector);
        let thread = spawn_thread("top", move || serve(&weak, &requests))?;
        *locked(&collector.reporter) = Some((report_requests, thread));
        node.set_monitor(Arc::<Self>::clone(&collector));
        Ok(collector)
    }

    /// Passes all requests for an inspection to this inspector.
    pub fn set_inspector(&self, inspector: impl Fn(Done) + Send + Sync + 'static) {
        *locked(&self.inspector) = Some(Box::new(inspector));
    }

    /// Drops the inspector, and waits for the end of the collector's thread. Call this after the node has ended.
    pub fn stop(&self) {
        // The inspector refers to etcd's API, which refers to this collector. So neither would ever be dropped by itself.
        *locked(&self.inspector) = None;
        let reporter = locked(&self.reporter).take();
        if let Some((requests, thread)) = reporter {
            drop(requests);
            // A panic was reported by the thread itself.
            let _ended = thread.join();
        }
    }

    /// Returns a recorder for one more thread.
    pub(crate) fn add_recorder(&self) -> Arc<Recorder> {
        let recorder = Arc::new(Recorder::new(self.epoch));
        locked(&self.recorders).push(Arc::clone(&recorder));
        recorder
    }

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
            // Only the copy of this list holds up the feed.
            let etcd = self.etcd.get().and_then(Weak::upgrade);
            for (marks, key, lag) in etcd.map(|etcd| etcd.feed().lags()).unwrap_or_default() {
                let client = ClientName::clone(&marks.client);
                report.watchers.add(&Watched { client, prefix: Prefix::of(&key) }, &lag);
            }
            report.watchers.shrink();
            done(serde_json::to_value(report).unwrap_or_default());
        }
    }

    /// Counts the sizes, and calls `meanwhile` whenever that has taken too long. Returns the number of records, too.
    fn count_sizes(&self, mut meanwhile: impl FnMut()) -> Option<(Sizes, u64)> {
        let read = self.node.read_inline_for_any_user(Consistency::Local, Store::map_view);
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
                // A count may take minutes, and the end of the server waits for this thread.
                if self.node.has_ended() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                meanwhile();
                since = Instant::now();
            }
            Ok(())
        };
        view.visit_sizes(add).ok()?;
        prefixes.shrink();
        Some((Sizes { revision: view.revision(), counted_ms, prefixes }, records))
    }
}

/// Answers requests for reports. The sizes are only counted when somebody asks.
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
                let pauses = if records < SLICE_RECORDS { 0 } else { PAUSES };
                sizes = Some(counted);
                due = Instant::now() + began.elapsed() * pauses;
            }
        }
        collector.answer(pending, sizes.as_ref());
    }
}

impl Monitor for Collector {
    fn describe(&self, call: &mut Call, bytes: &Bytes, is_query: bool) {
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

    fn record(&self, user: UserId, address: IpAddr, calls: &[Call]) {
        let mut last = locked(&self.last_client);
        last.take_if(|last| (last.0, last.1) != (user, address));
        let (.., client) = last.get_or_insert_with(|| {
            (user, address, ClientName::new(self.node.users().name(user), address, b"raft").into())
        });
        self.own_recorder.record(client, calls, Load { calls: 1, ..Load::default() });
    }

    fn record_delays(&self, requests: u64) {
        self.own_recorder.record_delays(requests);
    }

    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>) {
        if let Some((requests, _)) = &*locked(&self.reporter) {
            // If too many wait, the asker times out.
            let _queued = requests.try_send((seconds, done));
        }
    }

    fn inspect(&self, done: Box<dyn FnOnce(Value) + Send>) {
        match &*locked(&self.inspector) {
            Some(inspector) => inspector(done),
            None => done(Value::Null),
        }
    }
}
