//! Collects the counters, latencies and recent events that appear in a node's status.
//!
//! Counters are atomic integers, so incrementing one is a single addition and never waits for a
//! reader.

use std::collections::{BTreeMap, VecDeque};
use std::path::{self, Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use raftwright_core::{NodeId, Term};
use raftwright_log::Space;
use raftwright_protocol::report::RecentEvent;
use raftwright_protocol::report::host::{Host, Resource, WINDOW_MS};
use raftwright_protocol::report::incident::Incident;
use raftwright_protocol::report::problem::Period;
use raftwright_protocol::stats::{Counters, Durations, SlowSyncs, Stats};
use raftwright_protocol::{MemberProblem, fill};
use raftwright_replica::notice::Notice;
use tokio::sync::watch;

use crate::log_limit::{LogLimit, Topic};
use crate::notice;
use crate::threads::lock;

/// Maximum number of recent events that are kept.
const EVENTS_MAX: usize = 512;
/// The text of an event is truncated to this many bytes.
const EVENT_BYTES_MAX: usize = 1024;

/// Maximum total size of the event texts in one response, so that they fit into a report.
const ANSWER_BYTES_MAX: usize = 24 * 1024;

/// Length of a latency window. Percentiles cover the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(30);

/// Minimum number of fsyncs that are needed to report a 99th percentile.
const PERCENTILE_MIN: u64 = 100;

/// Upper limit of recorded latencies: an hour, in microseconds.
const LATENCY_MAX_US: u64 = 3_600_000_000;

/// As in etcd, a sync of the log that takes longer than this is logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);
const SLOW_SYNC_LINES: Topic = Topic { what: "slow writes to the log", lines_max: 3 };

/// Counters and events of a node, shared by its threads.
#[derive(Debug)]
pub(crate) struct Observed {
    started_at: Instant,
    run_id: u32,
    pub(crate) counters: Arc<AtomicCounters>,
    /// The size of the data directory at the last disk check, in bytes.
    pub(crate) disk_used: AtomicU64,
    /// The free space on the data directory's file system at the last disk check, in bytes.
    pub(crate) disk_free: AtomicU64,
    /// The size of that file system, in bytes.
    pub(crate) disk_size: AtomicU64,
    pub(crate) repairs: AtomicU64,
    /// The version of the state machine, for [`Node::changed`](crate::Node::changed).
    pub(crate) state_version: watch::Sender<u64>,
    /// The index of the last applied entry, which wakes the [feeds](crate::Feed).
    pub(crate) applied: watch::Sender<u64>,
    /// Whether a local read may skip the event loop, because the server would not refuse it.
    pub(crate) serves_local_reads: AtomicBool,
    pub(crate) syncs: Latencies,
    pub(crate) requests: Latencies,
    sync_durations: Durations<AtomicU64>,
    apply_durations: Durations<AtomicU64>,
    sync_delays: Delays,
    apply_delays: Delays,
    election_timeout: Duration,
    /// The latest series, with its period in milliseconds since the node started.
    slow_syncs: Mutex<SlowSyncs>,
    pub(crate) log_limit: Arc<LogLimit>,
    /// What the application has [published](crate::Node::publish_health), and when.
    pub(crate) published: Mutex<(Instant, Vec<MemberProblem>, Vec<Incident>)>,
    /// When the current WAL write began, in microseconds since the node started. Zero if no write
    /// is in progress.
    log_write_since_us: AtomicU64,
    /// When the event loop was last seen running, and when its last long pause ended.
    running: Mutex<Option<(Instant, Instant)>>,
    /// The node's recent events, for its status.
    events: Mutex<VecDeque<RecentEvent>>,
    /// The data directory, as an absolute path.
    pub(crate) dir: PathBuf,
    /// Gauges that the application has set, by name.
    gauges: Mutex<BTreeMap<String, u64>>,
    /// The last measurement of the process's memory and file descriptors.
    host: Mutex<Host>,
    /// Since when a read from the data directory has been in progress, at least.
    reading_since: Mutex<Option<Instant>>,
    /// Describes a corrupt block that the scrub of the log has found.
    log_corruption: Mutex<Option<String>>,
}

/// Counters that accumulate from the node's startup.
pub(crate) type AtomicCounters = Counters<AtomicU64>;

/// Adds one to a counter of the node.
pub(crate) fn count(counter: &AtomicU64) {
    add(counter, 1);
}

/// Adds `amount` to a counter of the node.
pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Request or fsync latencies over the last minute, from which percentiles are computed.
#[derive(Debug)]
pub(crate) struct Latencies(Mutex<Windows>);

/// Histograms of the recorded durations, for the current and the previous time window.
#[derive(Debug)]
struct Windows {
    since: Instant,
    now: Histogram<u64>,
    before: Histogram<u64>,
}

impl Latencies {
    fn new() -> Self {
        let windows = Windows { since: Instant::now(), now: histogram(), before: histogram() };
        Self(Mutex::new(windows))
    }

    /// Records durations in microseconds, for the percentiles in the node's status.
    pub(crate) fn record(&self, micros: impl IntoIterator<Item = u64>) {
        let mut windows = lock(&self.0);
        windows.rotate_windows();
        for value in micros {
            // The histogram grows as needed.
            let _recorded = windows.now.record(value.clamp(1, LATENCY_MAX_US));
        }
    }

    /// Returns the durations of both windows. Without any, all percentiles are zero.
    fn recent(&self) -> Histogram<u64> {
        let mut windows = lock(&self.0);
        windows.rotate_windows();
        let mut both = windows.before.clone();
        // Both histograms have the same bounds.
        let _added = both.add(&windows.now);
        both
    }
}

impl Windows {
    /// Starts a new window if the current one has expired.
    fn rotate_windows(&mut self) {
        if self.since.elapsed() >= WINDOW {
            let stale = self.since.elapsed() >= 2 * WINDOW;
            std::mem::swap(&mut self.now, &mut self.before);
            self.now.reset();
            if stale {
                self.before.reset();
            }
            self.since = Instant::now();
        }
    }
}

/// The recent operations of one kind that took long enough to delay a request.
#[derive(Debug, Default)]
struct Delays(Mutex<VecDeque<(Instant, Duration)>>);

impl Delays {
    /// Shorter operations are not recorded, so a healthy server never takes the lock.
    const SHORTEST: Duration = Duration::from_millis(5);
    const COUNT_MAX: usize = 64;

    /// Records an operation that has just ended.
    fn record(&self, took: Duration) {
        if took >= Self::SHORTEST {
            let mut delays = lock(&self.0);
            // An earlier operation that was no longer can never be the answer again.
            while delays.pop_back_if(|(_, earlier)| *earlier <= took).is_some() {}
            delays.push_back((Instant::now(), took));
            if delays.len() > Self::COUNT_MAX {
                delays.pop_front();
            }
        }
    }

    /// Returns the longest operation that has ended after `start`.
    fn longest_since(&self, start: Instant) -> Duration {
        let delays = lock(&self.0);
        delays.iter().find(|(ended, _)| *ended >= start).map_or(Duration::ZERO, |(_, took)| *took)
    }
}

/// Returns an empty histogram with two significant digits, which keeps the error within 1%. Its
/// range grows as needed.
fn histogram() -> Histogram<u64> {
    Histogram::new(2).expect("2 significant digits is a valid precision")
}

impl Observed {
    pub(crate) fn new(dir: &Path, election_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            run_id: rand::random(),
            counters: Arc::default(),
            disk_used: AtomicU64::new(0),
            // Assume that there is enough space until the first disk check.
            disk_free: AtomicU64::new(Space::Unknown.as_limit()),
            disk_size: AtomicU64::new(Space::Unknown.as_limit()),
            repairs: AtomicU64::new(0),
            serves_local_reads: AtomicBool::new(false),
            syncs: Latencies::new(),
            requests: Latencies::new(),
            sync_durations: Durations::default(),
            apply_durations: Durations::default(),
            sync_delays: Delays::default(),
            apply_delays: Delays::default(),
            election_timeout,
            slow_syncs: Mutex::default(),
            log_limit: Arc::default(),
            published: Mutex::new((Instant::now(), Vec::new(), Vec::new())),
            log_write_since_us: AtomicU64::new(0),
            running: Mutex::default(),
            state_version: watch::Sender::new(0),
            applied: watch::Sender::new(0),
            events: Mutex::default(),
            dir: path::absolute(dir).unwrap_or_else(|_| dir.into()),
            gauges: Mutex::default(),
            host: Mutex::default(),
            reading_since: Mutex::default(),
            log_corruption: Mutex::default(),
        })
    }

    /// Returns the microseconds since the node started.
    pub(crate) fn now_us(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records that the WAL thread has started a write.
    pub(crate) fn record_log_write_start(&self) {
        self.log_write_since_us.store(self.now_us().max(1), Ordering::Relaxed);
    }

    /// Records that the WAL thread is idle, waiting either for more work or for free disk space.
    pub(crate) fn record_log_write_end(&self) {
        self.log_write_since_us.store(0, Ordering::Relaxed);
    }

    /// Adds the counts that the `Server` has accumulated since the last call.
    pub(crate) fn add_counts(&self, counts: &Counters) {
        for ((.., counter), (.., amount)) in self.counters.iter().zip(counts.iter()) {
            if *amount > 0 {
                add(counter, *amount);
            }
        }
    }

    /// Records that the event loop is running. Call this several times per second.
    pub(crate) fn note_running(&self) {
        let (mut running, now) = (lock(&self.running), Instant::now());
        let unbroken = running.filter(|(seen, _)| now - *seen <= SLOW_SYNC);
        *running = Some((now, unbroken.map_or(now, |(_, since)| since)));
    }

    /// Records the duration of a WAL fsync. If the whole process stood still meanwhile, the duration counts
    /// in the metrics, but is no evidence of a slow disk.
    pub(crate) fn record_sync(&self, took: Duration) {
        self.sync_durations.record(took);
        self.sync_delays.record(took);
        let has_paused = |(seen, since): (Instant, Instant)| {
            seen.elapsed() > SLOW_SYNC || since.elapsed() < took / 2
        };
        if took > SLOW_SYNC && lock(&self.running).is_some_and(has_paused) {
            return;
        }
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.syncs.record([micros]);
        if took > self.election_timeout / 10 {
            let (now_ms, took_ms) = (self.now_us() / 1000, took.as_millis() as u64);
            let mut series = lock(&self.slow_syncs);
            if series.count == 0 || series.period.ended_ms + WINDOW_MS + took_ms < now_ms {
                *series = SlowSyncs::default();
                series.period.began_ms = now_ms.saturating_sub(took_ms);
            }
            series.count += 1;
            series.total_ms += took_ms;
            series.period.ended_ms = now_ms;
        }
        if took > SLOW_SYNC && self.log_limit.admit(SLOW_SYNC_LINES) {
            let ms = took.as_millis();
            let text = format!("slow disk: a write to the log took {ms} ms, including its fsync");
            notice::emit(&Notice::Warning(text));
        }
    }

    /// Records the duration of a job in which the state machine has applied entries.
    pub(crate) fn record_apply(&self, took: Duration) {
        self.apply_durations.record(took);
        self.apply_delays.record(took);
    }

    /// Returns the longest write to the log, which may still be in progress, and the longest job of
    /// the state machine since `start`.
    pub(crate) fn delays_since(&self, start: Instant) -> (Duration, Duration) {
        let writing = Duration::from_millis(self.log_write_ms());
        (self.sync_delays.longest_since(start).max(writing), self.apply_delays.longest_since(start))
    }

    /// Returns for how long the current write to the log has been in progress, or 0.
    fn log_write_ms(&self) -> u64 {
        match self.log_write_since_us.load(Ordering::Relaxed) {
            0 => 0,
            since => self.now_us().saturating_sub(since) / 1000,
        }
    }

    /// Returns the published incidents, with their current ages.
    pub(crate) fn incidents(&self) -> Vec<Incident> {
        let (at, _, incidents) = &*lock(&self.published);
        let age_ms = at.elapsed().as_millis() as u64;
        incidents
            .iter()
            .map(|it| Incident { ended_ms: it.ended_ms + age_ms, ..it.clone() })
            .collect()
    }

    /// Adds an event to the node's recent events, and drops the oldest one if there are too many.
    pub(crate) fn record_event(&self, kind: &str, mut text: String, vote: Option<(NodeId, Term)>) {
        text.truncate(text.floor_char_boundary(EVENT_BYTES_MAX));
        let mut events = lock(&self.events);
        let event = fill!(RecentEvent {
            number: events.back().map_or(1, |last| last.number + 1),
            at_ms: self.now_us() / 1000,
            kind: kind.to_owned(),
            text,
            voted_for: vote.map(|(candidate, _)| candidate.0),
            vote_term: vote.map(|(_, term)| term.0),
        });
        events.push_back(event);
        if events.len() > EVENTS_MAX {
            events.pop_front();
        }
    }

    /// Returns the events that follow event `number`, as many as fit into one response.
    pub(crate) fn events_after(&self, number: u64) -> Vec<RecentEvent> {
        let events = lock(&self.events);
        let mut room = ANSWER_BYTES_MAX;
        let mut answer = Vec::new();
        for event in events.iter().filter(|event| event.number > number) {
            if event.text.len() > room {
                break;
            }
            room -= event.text.len();
            answer.push(event.clone());
        }
        answer
    }

    pub(crate) fn set_resources(&self, memory: Option<Resource>, descriptors: Option<Resource>) {
        let mut host = lock(&self.host);
        (host.memory, host.descriptors) = (memory, descriptors);
    }

    /// Sets the time from which [`Host::read_wait_ms`] is measured.
    pub(crate) fn set_reading_since(&self, since: Option<Instant>) {
        *lock(&self.reading_since) = since;
    }

    fn host(&self) -> Host {
        let waited = lock(&self.reading_since).map(|since| since.elapsed().as_millis() as u64);
        let mut host = lock(&self.host).clone();
        host.read_wait_ms = waited.filter(|ms| *ms >= 1000);
        host
    }

    pub(crate) fn has_hanging_read(&self) -> bool {
        self.host().hanging_read_ms().is_some()
    }

    /// Records the corrupt block that the log has now, if any. Logs it unless it is known already.
    pub(crate) fn set_log_corruption(&self, what: Option<String>) {
        let advice = "this member cannot restart from its log until the block is compacted; if the \
                      other voters are healthy and are a majority without it, which takes a \
                      cluster of three, restart it so that the leader repairs it";
        let new = what.map(|what| format!("{what}; {advice}"));
        let old = std::mem::replace(&mut *lock(&self.log_corruption), new.clone());
        if let (None, Some(text)) = (old, new) {
            notice::emit(&Notice::Warning(text));
        }
    }

    pub(crate) fn log_corruption(&self) -> Option<String> {
        lock(&self.log_corruption).clone()
    }

    pub(crate) fn set_gauge(&self, name: &str, value: u64) {
        lock(&self.gauges).insert(name.into(), value);
    }

    /// Returns the node's counters and durations, for its status.
    pub(crate) fn stats(&self) -> Stats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let sync_durations = Durations::sum([&self.sync_durations]);
        let syncs = self.syncs.recent();
        let has_enough_syncs = syncs.len() >= PERCENTILE_MIN;
        let requests = self.requests.recent();
        let slow_syncs = *lock(&self.slow_syncs);
        let age = |at_ms| (self.now_us() / 1000).saturating_sub(at_ms);
        let Period { began_ms, ended_ms } = slow_syncs.period;
        let period = Period { began_ms: age(began_ms), ended_ms: age(ended_ms) };
        fill!(Stats {
            uptime_ms: self.now_us() / 1000,
            run_id: self.run_id,
            counters: self.counters.map(read),
            syncs: sync_durations.buckets.iter().sum(),
            processor_us: processor_us(),
            sync_p50_us: syncs.value_at_quantile(0.5),
            sync_p99_us: if has_enough_syncs { syncs.value_at_quantile(0.99) } else { 0 },
            sync_max_us: syncs.max(),
            slow_syncs: SlowSyncs { period, ..slow_syncs },
            request_p50_us: requests.value_at_quantile(0.5),
            request_p99_us: requests.value_at_quantile(0.99),
            sync_durations,
            apply_durations: Durations::sum([&self.apply_durations]),
            repairs: read(&self.repairs),
            disk_used: read(&self.disk_used),
            disk_free: Space::from_limit(read(&self.disk_free)).known(),
            disk_size: Space::from_limit(read(&self.disk_size)).known(),
            log_write_ms: self.log_write_ms(),
            problems: lock(&self.published).1.clone(),
            host: self.host(),
            data_dir: self.dir.display().to_string(),
            gauges: lock(&self.gauges).clone()
        })
    }
}

/// Returns the CPU time that this process has used, in microseconds.
fn processor_us() -> u64 {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(spent).map_or(0, |spent| spent.as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_during_a_pause_of_the_process_is_no_slow_sync() {
        let observed = Observed::new(Path::new("data"), SLOW_SYNC);
        observed.record_sync(2 * SLOW_SYNC);
        // The event loop has just woken up.
        observed.note_running();
        observed.record_sync(3600 * SLOW_SYNC);
        assert_eq!(lock(&observed.slow_syncs).total_ms, 2000);
        assert_eq!(observed.sync_delays.longest_since(observed.started_at), 3600 * SLOW_SYNC);
    }

    /// Other servers control part of an event's text. However long the texts are, a client must be
    /// able to page through all events.
    #[test]
    fn long_events_are_split_across_responses() {
        let observed = Observed::new(Path::new("data"), SLOW_SYNC);
        for _ in 0..EVENTS_MAX {
            observed.record_event("link", "ä".repeat(10_000), None);
        }
        let mut last = 0;
        let mut received = 0;
        loop {
            let events = observed.events_after(last);
            let Some(event) = events.last() else { break };
            last = event.number;
            received += events.len();
            let bytes: usize = events.iter().map(|event| event.text.len()).sum();
            assert!(bytes <= ANSWER_BYTES_MAX, "{bytes}");
        }
        assert_eq!(received, EVENTS_MAX);
    }

    #[test]
    fn fewer_than_100_syncs_have_no_99th_percentile() {
        let observed = Observed::new(Path::new("data"), SLOW_SYNC);
        for _ in 0..99 {
            observed.record_sync(Duration::from_millis(70));
        }
        let stats = observed.stats();
        assert_eq!((stats.syncs, stats.sync_p99_us), (99, 0));
        assert!(stats.sync_p50_us > 69_000 && stats.sync_max_us > 69_000, "{stats:?}");
        observed.record_sync(Duration::from_millis(70));
        assert!(observed.stats().sync_p99_us > 69_000);
    }

    #[test]
    fn only_the_delays_during_a_request_explain_it() {
        let (delays, before) = (Delays::default(), Instant::now());
        delays.record(Duration::from_millis(900));
        let between = Instant::now() + Duration::from_nanos(1);
        while Instant::now() < between {}
        for ms in [20, 30, 1, 10] {
            delays.record(Duration::from_millis(ms));
        }
        assert_eq!([before, between].map(|it| delays.longest_since(it).as_millis()), [900, 30]);
    }

    #[test]
    fn percentiles_match_the_recorded_latencies() {
        let latencies = Latencies::new();
        let summary = || {
            let all = latencies.recent();
            [all.value_at_quantile(0.5), all.value_at_quantile(0.99), all.max(), all.len()]
        };
        assert_eq!(summary(), [0; 4]);
        latencies.record((1..=100).map(|millis| millis * 1000));
        let [p50_us, p99_us, max_us, count] = summary();
        assert_eq!(count, 100);
        assert!((49_000..=51_000).contains(&p50_us), "{p50_us}");
        assert!((98_000..=100_000).contains(&p99_us), "{p99_us}");
        assert!((99_000..=101_000).contains(&max_us), "{max_us}");
    }
}
