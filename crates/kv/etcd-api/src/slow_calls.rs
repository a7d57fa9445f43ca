//! Logs the calls that took too long, and says where their time went.
//!
//! A call has up to four phases. It is logged if all together exceed one limit, or if this member's own
//! work exceeds the other, as with etcd's two `--warning-*` flags.
//!
//! ```text
//! slow request: Put "app/a" from alice at 10.0.0.5 took 1503 ms (0 ms receiving, 1502 ms waiting for
//! the cluster, 1 ms processing); request 24 B, response 30 B; meanwhile, a write to this member's log
//! took 1501 ms
//! ```

use std::cell::Cell;
use std::fmt::Write;
use std::time::{Duration, Instant};

use raftwright::Node;
use raftwright::internal::{LineLimit, RecordedCall};
use raftwright_handlers::client_name::{ClientName, printable};
use raftwright_store::Store;

tokio::task_local! {
    /// When the current call last got an answer from the cluster: a commit, or a read index.
    pub(crate) static CLUSTER_ANSWERED: Cell<Option<Instant>>;
}

/// Notes that the current call, if there is one, has stopped waiting for the cluster.
pub(crate) fn note_cluster_answer() {
    // Streams and background tasks are not timed.
    let _is_timed = CLUSTER_ANSWERED.try_with(|at| at.set(Some(Instant::now()))).is_ok();
}

/// The durations above which a call is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowLimits {
    /// For the whole call (`--warning-unary-request-duration`).
    pub call: Duration,
    /// For applying commands, or for reading and sending a response (`--warning-apply-duration`).
    pub work: Duration,
}

impl SlowLimits {
    /// etcd's defaults: 300 ms and 100 ms.
    pub const DEFAULT: Self =
        Self { call: Duration::from_millis(300), work: Duration::from_millis(100) };
}

/// What is known about a call of etcd's API beyond its [`RecordedCall`].
#[derive(Clone, Debug, Default)]
pub(crate) struct CallDetails {
    /// The end of its key range, or empty.
    pub(crate) range_end: Box<[u8]>,
    /// When the whole request had arrived.
    pub(crate) received: Option<Instant>,
    pub(crate) cluster_answered: Option<Instant>,
    /// When a large response was ready. Its values are read while it is sent.
    pub(crate) responded: Option<Instant>,
    pub(crate) error: Option<String>,
}

#[derive(derive_more::Debug)]
#[debug("SlowCalls")]
pub(crate) struct SlowCalls {
    node: Node<Store>,
    limits: SlowLimits,
    pub(crate) lines: LineLimit,
}

impl SlowCalls {
    pub(crate) const fn new(node: Node<Store>, limits: SlowLimits) -> Self {
        Self { node, limits, lines: LineLimit::new("slow requests", 10) }
    }

    /// Logs a call that has ended at `ended`, if it was slow.
    pub(crate) fn check(
        &self,
        client: &ClientName,
        call: &RecordedCall,
        details: &CallDetails,
        ended: Instant,
    ) {
        let Some(began) = call.began else { return };
        let took = ended - began;
        if took <= self.limits.call.min(self.limits.work) {
            return;
        }
        let (sync, apply) = self.node.delays_since(began);
        let processing = details.cluster_answered.map_or(Duration::ZERO, |at| ended - at);
        if took <= self.limits.call && processing.max(apply) <= self.limits.work
            || !self.lines.admit()
        {
            return;
        }

        let mut line = format!("slow request: {}", call.name);
        if !call.key().is_empty() {
            _ = write!(line, " {:?}", printable(call.key()));
        }
        if !details.range_end.is_empty() {
            _ = write!(line, " to {:?}", printable(&details.range_end));
        }
        _ = write!(line, " from {} took {} ms", client.describe(), took.as_millis());
        if let Some(received) = details.received {
            let responded = details.responded.unwrap_or(ended);
            let answered = details.cluster_answered.unwrap_or(responded);
            let [receiving, waiting, processing, sending] =
                [received - began, answered - received, responded - answered, ended - responded]
                    .map(|it| it.as_millis());
            _ = write!(
                line,
                " ({receiving} ms receiving, {waiting} ms waiting for the cluster, {processing} ms \
                 processing, {sending} ms sending)"
            );
        }
        _ = write!(line, "; request {} B, response {} B", call.received, call.sent);
        for (what, delay) in
            [("a write to this member's log", sync), ("applying a batch of commands", apply)]
        {
            if delay > took / 10 {
                _ = write!(line, "; meanwhile, {what} took {} ms", delay.as_millis());
            }
        }
        if let Some(error) = &details.error {
            _ = write!(line, "; failed: {error:.200}");
        }
        tracing::warn!(target: "raft", "{line}");
    }
}
