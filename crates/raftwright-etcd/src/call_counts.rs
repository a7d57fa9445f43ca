//! Counters of calls, for metrics. Each thread has its own, in a table by the number of the method. So a call takes
//! no lock and no memory, and shares no cache line with other threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftwright::metrics::Durations;

use crate::method::{Method, Row, Shape};
use crate::{locked, metrics_page};

/// Names of gRPC's status codes, by number.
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
}

#[derive(Debug, Default)]
struct MethodCounters {
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    durations: Durations<AtomicU64>,
}

/// A gRPC call in progress. It counts as handled when it is dropped.
pub(crate) struct CountedCall {
    counters: Arc<CallCounters>,
    method: usize,
    began: Instant,
    ended: Option<Instant>,
    code: usize,
}

/// A write in progress. It counts as failed when it is dropped, as at the time limit of its call.
pub(crate) struct CountedWrite<'a>(Option<&'a AtomicU64>);

/// The counters of all threads since the start.
#[derive(Debug, Default)]
pub struct CallCounts(Mutex<Vec<Arc<CallCounters>>>);

fn add(counter: &AtomicU64, many: usize) {
    counter.fetch_add(many as u64, Ordering::Relaxed);
}

fn sum<'a>(counters: impl Iterator<Item = &'a AtomicU64>) -> u64 {
    counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
}

/// Returns the labels that gRPC's metrics give a method.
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
    /// Counts the start of a call.
    pub(crate) fn begin_call(self: &Arc<Self>, method: Method, began: Instant) -> CountedCall {
        let method = method as usize;
        add(&self.methods[method].started, 1);
        CountedCall { counters: Arc::clone(self), method, began, ended: None, code: CANCELED }
    }

    pub(crate) const fn begin_write(&self) -> CountedWrite<'_> {
        CountedWrite(Some(&self.failed_writes))
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        add(&self.received_bytes, bytes);
    }

    pub(crate) fn count_sent(&self, bytes: usize) {
        add(&self.sent_bytes, bytes);
    }
}

impl CountedCall {
    /// Sets the number of the call's status code. Without one, its client has cancelled it.
    pub(crate) const fn set_code(&mut self, code: usize) {
        self.code = code;
    }

    /// Drops the call, which counts it, with a time that the caller has already read from the clock.
    pub(crate) fn end_at(mut self, now: Instant) {
        self.ended = Some(now);
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let method = &self.counters.methods[self.method];
        add(&method.handled[self.code], 1);
        method.durations.record(self.ended.unwrap_or_else(Instant::now) - self.began);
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
    /// Returns new counters for a thread.
    pub(crate) fn add_thread(&self) -> Arc<CallCounters> {
        let methods = Method::ALL.iter().map(|_| MethodCounters::default()).collect();
        let counters = Arc::new(CallCounters { methods, ..CallCounters::default() });
        locked(&self.0).push(Arc::clone(&counters));
        counters
    }

    /// Returns their sums as metrics. Those of a gRPC method appear with its first call.
    #[must_use]
    pub fn render(&self) -> String {
        let threads = locked(&self.0).clone();
        let mut page = metrics_page();
        let total = |of: fn(&CallCounters) -> &AtomicU64| sum(threads.iter().map(|one| of(one)));
        let help = "Writes that found no leader, or timed out.";
        page.counter("etcd_server_proposals_failed_total", help, total(|it| &it.failed_writes));
        let name = "etcd_network_client_grpc_received_bytes_total";
        page.counter(name, "Bytes of gRPC requests.", total(|it| &it.received_bytes));
        let name = "etcd_network_client_grpc_sent_bytes_total";
        page.counter(name, "Bytes of gRPC responses.", total(|it| &it.sent_bytes));
        let mut started = Vec::new();
        let mut handled = Vec::new();
        let mut durations = Vec::new();
        for (method, call) in Method::ALL.iter().enumerate() {
            let all = || threads.iter().map(|thread| &thread.methods[method]);
            // The ends are read before the starts, so that they are never more.
            let ended = |(code, name): (usize, _)| (name, sum(all().map(|one| &one.handled[code])));
            let mut ends: BTreeMap<_, _> = CODES.into_iter().enumerate().map(ended).collect();
            let times = Durations::sum(all().map(|one| &one.durations));
            let starts = sum(all().map(|one| &one.started));
            if starts > 0 {
                let labels = labels_of(*call);
                ends.retain(|name, count| *count > 0 || *name == CODES[0]);
                for (name, count) in ends {
                    handled.push((format!("grpc_code=\"{name}\",{labels}"), count));
                }
                started.push((labels.clone(), starts));
                durations.push((labels, times));
            }
        }
        let started = started.into_iter();
        let handled = handled.into_iter();
        page.counters("grpc_server_started_total", "gRPC calls that have begun.", started);
        page.counters("grpc_server_handled_total", "gRPC calls that have ended.", handled);
        page.histograms("grpc_server_handling_seconds", "How long gRPC calls took.", durations);
        page.into()
    }
}
