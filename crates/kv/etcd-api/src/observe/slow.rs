//! Logs the calls that took too long, says where their time went, and finds the client that causes them.
//!
//! A call has up to four phases. It is logged if all together exceed one limit, or if this member's own
//! work exceeds the other, as with etcd's two `--warning-*` flags.
//!
//! ```text
//! slow request: Put "app/a" from alice at 10.0.0.5 took 1503 ms (0 ms receiving, 1502 ms waiting for
//! the cluster, 1 ms processing); request 24 B, response 30 B; meanwhile, a write to this member's log
//! took 1501 ms
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raftwright::Node;
use raftwright::internal::Topic;
use raftwright_handlers::client_name::{ClientName, printable};
use raftwright_protocol::{MemberProblem, ProblemKind};
use raftwright_store::Store;

use super::record::{CallRecord, Pace};
use super::top::{Amount, Collector};
use crate::locked;

const LINES: Topic = Topic { what: "slow requests", lines_max: 10 };

/// A busy client is found among the slow calls of this long, of which this many are kept.
const WINDOW: Duration = Duration::from_secs(10);
const RECENT_MAX: usize = 1024;

/// Fewer slow calls than this are no evidence.
const CALLS_MIN: usize = 3;

/// A client with less [weight](Amount::weight) in the window is too light to be the cause of slow calls.
const WEIGHT_MIN: u64 = 100 << 20;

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

pub(super) struct SlowCalls {
    limits: SlowLimits,
    /// The latest slow calls that have succeeded, and that this member's disk does not explain.
    recent: Mutex<VecDeque<SlowCall>>,
}

struct SlowCall {
    client: Arc<ClientName>,
    /// Its name and its keys.
    what: String,
    began: Instant,
    ended: Instant,
    /// The time from the cluster's answer to the response.
    processing: Duration,
}

impl SlowCalls {
    pub(super) fn new(limits: SlowLimits) -> Self {
        Self { limits, recent: Mutex::default() }
    }

    /// Logs a call that has ended at `ended`, if it was slow.
    pub(super) fn check(
        &self,
        node: &Node<Store>,
        client: &Arc<ClientName>,
        call: &CallRecord,
        ended: Instant,
    ) {
        let (began, took) = (call.began, ended - call.began);
        if took <= self.limits.call.min(self.limits.work)
            || call.pace != Pace::Quick
            || call.name.is_empty()
        {
            return;
        }
        let (sync, apply) = node.delays_since(began);
        let responded = call.responded.unwrap_or(ended);
        let answered = call.answered.unwrap_or(responded);
        let processing = responded - answered;
        if took <= self.limits.call && (ended - answered).max(apply) <= self.limits.work {
            return;
        }

        let mut what = call.name.to_owned();
        for (word, key) in [("", call.key.get()), (" to", call.range_end.get())] {
            if !key.is_empty() {
                _ = write!(what, "{word} {:?}", printable(key));
            }
        }
        if processing > self.limits.work
            || call.error.is_none() && sync < took / 2 && ended == responded
        {
            let mut recent = locked(&self.recent);
            if recent.len() == RECENT_MAX {
                recent.pop_front();
            }
            recent.push_back(SlowCall {
                client: Arc::clone(client),
                what: what.clone(),
                began,
                ended,
                processing,
            });
        }
        if !node.log_limit().admit(LINES) {
            return;
        }

        let mut line =
            format!("slow request: {what} from {} took {} ms", client.describe(), took.as_millis());
        if let Some(received) = call.received {
            let [receiving, waiting, processing, sending] =
                [received - began, answered - received, processing, ended - responded]
                    .map(|it| it.as_millis());
            _ = write!(
                line,
                " ({receiving} ms receiving, {waiting} ms waiting for the cluster, {processing} ms \
                 processing, {sending} ms sending)"
            );
        }
        _ = write!(line, "; request {} B, response {} B", call.request_bytes, call.response_bytes);
        for (what, delay) in
            [("a write to this member's log", sync), ("applying a batch of commands", apply)]
        {
            if delay > took / 10 {
                _ = write!(line, "; meanwhile, {what} took {} ms", delay.as_millis());
            }
        }
        if let Some(error) = &call.error {
            _ = write!(line, "; failed: {:.200}", error.text);
        }
        tracing::warn!(target: "raft", "{line}");
    }

    /// Reports a client whose slow calls were being processed for half of the window, or that has caused
    /// nearly all of a heavy load while the calls of others were slow.
    pub(super) fn find_busy_client(&self, top: &Collector) -> Option<MemberProblem> {
        let mut recent = locked(&self.recent);
        while recent.pop_front_if(|it| it.ended.elapsed() > WINDOW).is_some() {}
        let mut work = BTreeMap::<&ClientName, Vec<&SlowCall>>::new();
        for call in recent.iter().filter(|it| it.processing > self.limits.work) {
            work.entry(&call.client).or_default().push(call);
        }
        let total = |calls: &[&SlowCall]| calls.iter().map(|it| it.processing).sum::<Duration>();
        let (details, calls) = match work.into_iter().max_by_key(|(_, calls)| total(calls)) {
            Some((client, calls)) if calls.len() >= CALLS_MIN && total(&calls) >= WINDOW / 2 => {
                let slowest = calls.iter().max_by_key(|it| it.processing)?;
                let (client, what, ms) =
                    (client.describe(), &slowest.what, slowest.processing.as_millis());
                (
                    format!(
                        "{client} keeps this member busy with calls such as {what}, which took {ms} ms to process"
                    ),
                    calls,
                )
            }
            _ if recent.len() < CALLS_MIN => return None,
            _ => {
                let clients = top.calls_since(WINDOW.as_secs() as u32).0.clients;
                let (client, load) = *clients.rows().first()?;
                let others = Vec::from_iter(recent.iter().filter(|it| *it.client != *client));
                let percent = load.weight().saturating_mul(100) / clients.total().weight().max(1);
                if others.len() < CALLS_MIN
                    || load.weight() < WEIGHT_MIN
                    || percent < 80
                    || client.address.is_empty()
                {
                    return None;
                }
                (
                    format!(
                        "{} causes {percent}% of the load, and the calls of other clients are slow",
                        client.describe()
                    ),
                    others,
                )
            }
        };
        let age_ms = |at: Instant| at.elapsed().as_millis() as u64;
        let (began, ended) = (calls.iter().map(|it| it.began).min()?, calls.last()?.ended);
        Some(
            MemberProblem::new(ProblemKind::BusyClient, "busy client", &details)
                .during(age_ms(began), age_ms(ended)),
        )
    }
}
