//! Counts gRPC calls for the Prometheus metrics.
//!
//! Each serving thread has its own counters, in a table indexed by method. Counting a call
//! therefore needs no lock and no allocation, and threads never share a cache line. The counters of
//! all threads are summed only when the metrics are rendered.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftwright_protocol::stats::Durations;

use super::record::CallRecord;
use crate::method::{Method, Row, Shape};
use crate::{locked, metrics_page};

/// Names of the gRPC status codes, indexed by their numeric value.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CANCELED: usize = 1;

/// The counters of one thread.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct CallCounters {
    methods: Vec<MethodCounters>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    failed_writes: AtomicU64,
    ranges: AtomicU64,
    events: AtomicU64,
    passed_health_checks: AtomicU64,
    failed_health_checks: AtomicU64,
}

#[derive(Debug, Default)]
struct MethodCounters {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    durations: Durations<AtomicU64>,
}

/// A write in progress. Dropping this guard counts the write as failed, unless [`Self::end`]
/// reported success. This also covers writes that are abandoned when their deadline expires.
pub(crate) struct CountedWrite<'a>(Option<&'a AtomicU64>);

/// The call counters of all serving threads, accumulated since startup.
#[derive(Debug, Default)]
pub struct CallCounts(Mutex<Vec<Arc<CallCounters>>>);

fn add(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Ordering::Relaxed);
}

fn sum<'a>(counters: impl Iterator<Item = &'a AtomicU64>) -> u64 {
    counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
}

/// Returns the Prometheus labels that the standard gRPC metrics use for `method`.
fn labels_of(method: Method) -> String {
    let Row { name, service, shape, .. } = method.row();
    let kind = match shape {
        Shape::Unary => "unary",
        Shape::Pieces | Shape::Stream => "server_stream",
        Shape::Bidi => "bidi_stream",
    };
    let service = format!("{}.{}", service.package(), service.name());
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

impl CallCounters {
    pub(crate) fn count_start(&self, method: Method) {
        add(&self.methods[method as usize].started, 1);
    }

    /// Counts a call as handled, if it is a gRPC call.
    pub(super) fn count_end(&self, record: &CallRecord, ended: Instant) {
        let Some(method) = record.grpc else { return };
        let is_ok =
            if method.is_stream() { record.is_complete } else { record.responded.is_some() };
        let code =
            if is_ok { 0 } else { record.error.as_ref().map_or(CANCELED, |it| it.code as usize) };
        let counters = &self.methods[method as usize];
        add(&counters.handled[code], 1);
        // The time that a client takes to read a response says nothing about the server.
        counters.durations.record(
            record.responded.filter(|_| !method.is_stream()).unwrap_or(ended) - record.began,
        );
    }

    pub(crate) const fn begin_write(&self) -> CountedWrite<'_> {
        CountedWrite(Some(&self.failed_writes))
    }

    pub(crate) fn count_received(&self, method: Method, bytes: usize) {
        add(&self.methods[method as usize].received, 1);
        add(&self.received_bytes, bytes);
    }

    pub(crate) fn count_sent(&self, method: Method, bytes: usize) {
        add(&self.methods[method as usize].sent, 1);
        add(&self.sent_bytes, bytes);
    }

    pub(crate) fn count_range(&self) {
        add(&self.ranges, 1);
    }

    pub(crate) fn count_events(&self, count: usize) {
        add(&self.events, count);
    }

    pub(crate) fn count_health_check(&self, has_passed: bool) {
        add(if has_passed { &self.passed_health_checks } else { &self.failed_health_checks }, 1);
    }
}

impl CountedWrite<'_> {
    pub(crate) fn end(mut self, has_failed: bool) {
        if !has_failed {
            self.0 = None;
        }
    }
}

impl Drop for CountedWrite<'_> {
    fn drop(&mut self) {
        if let Some(failed) = self.0 {
            add(failed, 1);
        }
    }
}

impl CallCounts {
    /// Registers and returns the counters for one more serving thread.
    pub(crate) fn add_thread(&self) -> Arc<CallCounters> {
        let methods = Method::ALL.iter().map(|_| MethodCounters::default()).collect();
        let counters = Arc::new(CallCounters { methods, ..CallCounters::default() });
        locked(&self.0).push(Arc::clone(&counters));
        counters
    }

    /// Renders the sums over all threads in the Prometheus text format.
    ///
    /// Except for the methods that etcd's dashboard shows, the series for a gRPC method appear only
    /// after the method has been called once. `has_durations` adds the histogram of call durations.
    #[must_use]
    pub fn render(&self, has_durations: bool) -> String {
        let threads = locked(&self.0).clone();
        let mut page = metrics_page();

        let total = |of: fn(&CallCounters) -> &AtomicU64| sum(threads.iter().map(|one| of(one)));
        let help = "Writes that failed because there was no leader or they timed out.";
        page.counter("etcd_server_proposals_failed_total", help, total(|it| &it.failed_writes));
        let name = "etcd_network_client_grpc_received_bytes_total";
        page.counter(name, "Bytes received in gRPC requests.", total(|it| &it.received_bytes));
        let name = "etcd_network_client_grpc_sent_bytes_total";
        page.counter(name, "Bytes sent in gRPC responses.", total(|it| &it.sent_bytes));
        page.counter("etcd_mvcc_range_total", "Range reads served.", total(|it| &it.ranges));
        let name = "etcd_debugging_mvcc_events_total";
        page.counter(name, "Events sent to watchers.", total(|it| &it.events));
        let help = "Requests for /health that passed.";
        page.counter("etcd_server_health_success", help, total(|it| &it.passed_health_checks));
        let help = "Requests for /health that failed.";
        page.counter("etcd_server_health_failures", help, total(|it| &it.failed_health_checks));

        let mut started = Vec::new();
        let mut handled = Vec::new();
        let mut received = Vec::new();
        let mut sent = Vec::new();
        let mut durations = Vec::new();
        for (method, call) in Method::ALL.iter().enumerate() {
            let all = || threads.iter().map(|thread| &thread.methods[method]);
            // Read the handled counts before the started count, so that a concurrent call cannot
            // make the metrics show more handled calls than started ones.
            let ended = |(code, name): (usize, _)| (name, sum(all().map(|one| &one.handled[code])));
            let ends: BTreeMap<_, _> = CODES.into_iter().enumerate().map(ended).collect();
            let times = Durations::sum(all().map(|one| &one.durations));
            let starts = sum(all().map(|one| &one.started));
            if starts > 0 || matches!(call, Method::Range | Method::Watch | Method::LeaseKeepAlive)
            {
                let labels = labels_of(*call);
                // Include the codes that have not occurred, because `rate` needs a sample from
                // before the first failure.
                for (name, count) in ends {
                    handled.push((format!("grpc_code=\"{name}\",{labels}"), count));
                }
                started.push((labels.clone(), starts));
                received.push((labels.clone(), sum(all().map(|one| &one.received))));
                sent.push((labels.clone(), sum(all().map(|one| &one.sent))));
                // etcd's alert on slow requests is critical, and exempts only `Defragment`.
                if !call.is_slow_by_design() {
                    durations.push((labels, times));
                }
            }
        }

        let started = started.into_iter();
        let handled = handled.into_iter();
        page.counters("grpc_server_started_total", "gRPC calls started.", started);
        page.counters("grpc_server_handled_total", "gRPC calls completed.", handled);
        let help = "gRPC messages received.";
        page.counters("grpc_server_msg_received_total", help, received.into_iter());
        page.counters("grpc_server_msg_sent_total", "gRPC messages sent.", sent.into_iter());
        if has_durations {
            page.histograms("grpc_server_handling_seconds", "How long gRPC calls took.", durations);
        }
        page.into()
    }
}
