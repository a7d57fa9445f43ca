//! Counters and latencies of requests while the load runs.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use raftwright_protocol::Outcome;
use raftwright_protocol::client_core::ClientError;

/// Counters and latencies of the benchmark, shared by the load generator, which updates them, and
/// the code that displays them. The throughput counts answers that arrived during the measurement.
/// The latencies include all requests that were due during the measurement, however late their
/// answers arrived.
pub(super) struct Tally(Mutex<TallyState>);

struct TallyState {
    /// Start and end of the measurement.
    from: Option<Instant>,
    until: Option<Instant>,
    whole: Summary,
    interval: Summary,
}

/// Numbers of answered and failed requests, and their latencies.
#[derive(Clone, Debug)]
pub(super) struct Summary {
    /// Number of successful requests, and the time over which they were counted.
    pub(super) done: u64,
    pub(super) over: Duration,
    /// Latencies in microseconds.
    pub(super) latency: Histogram<u64>,
    /// Failed requests: certainly not applied; never sent; of unknown outcome.
    pub(super) refused: u64,
    pub(super) unsent: u64,
    pub(super) unknown: u64,
    /// Requests that were due but never started, because the cluster does not keep up with the
    /// rate.
    pub(super) late: u64,
    /// Error of the first request that failed.
    pub(super) first_failure: Option<String>,
}

impl Summary {
    fn new() -> Self {
        // The range grows with the recorded values, because an outage may be long.
        let mut latency = Histogram::new(3).unwrap_or_else(|_| unreachable!("3 digits are valid"));
        latency.auto(true);
        Self {
            done: 0,
            over: Duration::ZERO,
            latency,
            refused: 0,
            unsent: 0,
            unknown: 0,
            late: 0,
            first_failure: None,
        }
    }

    fn record_latency(&mut self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        // The range grows, so that no value is too large.
        let _recorded = self.latency.record(micros);
    }

    fn count_failure(&mut self, error: &ClientError) {
        match error.outcome {
            Outcome::NotApplied => self.refused += 1,
            Outcome::NotSent => self.unsent += 1,
            Outcome::Unknown | Outcome::Applied => self.unknown += 1,
        }
        self.first_failure.get_or_insert_with(|| error.to_string());
    }
}

impl Tally {
    pub(super) fn new() -> Self {
        let (whole, interval) = (Summary::new(), Summary::new());
        Self(Mutex::new(TallyState { from: None, until: None, whole, interval }))
    }

    fn lock(&self) -> MutexGuard<'_, TallyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the benchmark's measurement now.
    pub(super) fn measure_from_now(&self) {
        self.lock().from = Some(Instant::now());
    }

    /// Ends the benchmark's measurement: requests that are due later do not count, and no more are
    /// started.
    pub(super) fn end_now(&self) {
        let mut state = self.lock();
        let now = Instant::now();
        state.until = Some(now);
        state.whole.over = now - state.from.unwrap_or(now);
    }

    /// Returns `true` until the benchmark's measurement has ended, also during the warm-up.
    pub(super) fn is_running(&self) -> bool {
        self.lock().until.is_none()
    }

    /// Records the end of a request that was due at `due`, with its error if it failed.
    pub(super) fn record_end_of_request(&self, due: Instant, failure: Option<&ClientError>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let was_due = state.is_due_in_measurement(due);
        let over = state.until.is_some();
        for (summary, counts) in [(&mut state.interval, true), (&mut state.whole, was_due)] {
            match failure {
                None if counts => summary.record_latency(now - due),
                Some(error) if counts => summary.count_failure(error),
                _ => {}
            }
        }
        if failure.is_none() {
            state.interval.done += 1;
            state.whole.done += u64::from(state.from.is_some() && !over);
        }
    }

    /// Records a request of the benchmark that was due at `due` and never started. Its latency is
    /// at least the time until now.
    pub(super) fn record_unsent_request(&self, due: Instant) {
        let mut state = self.lock();
        if state.is_due_in_measurement(due) {
            state.whole.late += 1;
            state.whole.record_latency(due.elapsed());
        }
    }

    /// Returns the benchmark's results since the last call.
    pub(super) fn take_interval_summary(&self) -> Summary {
        std::mem::replace(&mut self.lock().interval, Summary::new())
    }

    /// Returns the benchmark's results for the whole measurement.
    pub(super) fn summary(&self) -> Summary {
        self.lock().whole.clone()
    }
}

impl TallyState {
    fn is_due_in_measurement(&self, due: Instant) -> bool {
        self.from.is_some_and(|from| due >= from) && self.until.is_none_or(|until| due < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_due_while_it_counts_is_counted_however_late() {
        let tally = Tally::new();
        let early = Instant::now();
        tally.record_end_of_request(early, None);
        tally.measure_from_now();
        let due = Instant::now();
        tally.record_end_of_request(early, None);
        tally.record_end_of_request(due, None);
        let error = ClientError::new(Outcome::Unknown, None, "lost");
        tally.record_end_of_request(due, Some(&error));
        assert!(tally.is_running());
        tally.end_now();
        assert!(!tally.is_running());
        tally.record_end_of_request(due, None);
        tally.record_unsent_request(due);
        tally.record_unsent_request(Instant::now());
        let summary = tally.summary();
        // Two answers arrived in time. Two of the requests that were due got one, the third did
        // not.
        assert_eq!((summary.done, summary.latency.len()), (2, 3));
        assert_eq!((summary.unknown, summary.late), (1, 1));
        assert_eq!(summary.first_failure.as_deref(), Some(error.to_string().as_str()));
    }
}
