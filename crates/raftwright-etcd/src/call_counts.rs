//! Counters of calls, for metrics. Each thread has its own, in a table by the number of the method. So a call takes
//! no lock and no memory, and shares no cache line with other threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use raftwright_protocol::stats::Durations;

use crate::locked;
use crate::services::Etcd;
use crate::transport::grpc;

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
#[derive(Debug)]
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
    code: usize,
}

/// A write in progress. It counts as failed when it is dropped, as at the time limit of its call.
pub(crate) struct CountedWrite<'a>(Option<&'a AtomicU64>);

/// The counts of all threads since the start.
#[derive(Debug, Default)]
pub struct CallCounts {
    /// The gRPC methods that were called.
    pub methods: Vec<MethodCounts>,
    /// Bytes of the gRPC messages from clients.
    pub received_bytes: u64,
    /// Bytes of those for clients.
    pub sent_bytes: u64,
    /// Writes that found no leader, or got no answer in time.
    pub failed_writes: u64,
}

/// The counts of one gRPC method.
#[derive(Debug)]
pub struct MethodCounts {
    /// Kind, service and name, such as `unary`, `etcdserverpb.KV` and `Put`.
    pub labels: [String; 3],
    /// Calls that have begun.
    pub started: u64,
    /// Calls that have ended, by the name of their code. It always has `OK`.
    pub handled: BTreeMap<&'static str, u64>,
    /// Times until their response was ready, or their stream ended.
    pub durations: Durations,
}

fn add(counter: &AtomicU64, many: usize) {
    counter.fetch_add(many as u64, Ordering::Relaxed);
}

fn sum<'a>(counters: impl Iterator<Item = &'a AtomicU64>) -> u64 {
    counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
}

impl CallCounters {
    pub(crate) fn new() -> Arc<Self> {
        let methods = grpc::calls().map(|_| MethodCounters::default()).collect();
        let (received_bytes, sent_bytes, failed_writes) = Default::default();
        Arc::new(Self { methods, received_bytes, sent_bytes, failed_writes })
    }

    /// Counts the start of a call. `method` is its position in [`grpc::calls`].
    pub(crate) fn begin_call(self: &Arc<Self>, method: usize, began: Instant) -> CountedCall {
        add(&self.methods[method].started, 1);
        CountedCall { counters: Arc::clone(self), method, began, code: CANCELED }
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
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let method = &self.counters.methods[self.method];
        add(&method.handled[self.code], 1);
        method.durations.record(self.began.elapsed());
    }
}

impl CountedWrite<'_> {
    pub(crate) fn end(mut self, has_failed: bool) {
        self.0 = self.0.filter(|_| has_failed);
    }
}

impl Drop for CountedWrite<'_> {
    fn drop(&mut self) {
        self.0.inspect(|failed| add(failed, 1));
    }
}

impl Etcd {
    /// Returns the counts of the calls at this server.
    #[must_use]
    pub fn call_counts(&self) -> CallCounts {
        let threads = locked(&self.all_counters);
        let of_method = |(method, call): (usize, &str)| {
            let all = || threads.iter().map(move |thread| &thread.methods[method]);
            let handled = |(code, name): (usize, &'static str)| {
                (name, sum(all().map(|one| &one.handled[code])))
            };
            let handled = CODES.into_iter().enumerate().map(handled);
            // The ends are read before the starts, so that they are never more.
            let handled = handled.filter(|(name, count)| *count > 0 || *name == CODES[0]).collect();
            let durations = Durations::sum(all().map(|one| &one.durations));
            let started = sum(all().map(|one| &one.started));
            (started > 0).then(|| MethodCounts {
                labels: grpc::labels_of(call),
                started,
                handled,
                durations,
            })
        };
        CallCounts {
            methods: grpc::calls().enumerate().filter_map(of_method).collect(),
            received_bytes: sum(threads.iter().map(|thread| &thread.received_bytes)),
            sent_bytes: sum(threads.iter().map(|thread| &thread.sent_bytes)),
            failed_writes: sum(threads.iter().map(|thread| &thread.failed_writes)),
        }
    }
}
