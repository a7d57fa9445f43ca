//! Counts the requests of `raft bench` and records their latencies while the load runs.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use raftwright_protocol::Outcome;
use raftwright_protocol::client_core::ClientError;

/// The benchmark's statistics. The load generator updates them, and the main thread displays them.
///
/// Throughput and latency count different requests. Throughput counts the responses that *arrived*
/// during the measurement. Latency covers all requests that were *due* during the measurement, even
/// if their responses arrived after it ended.
pub(super) struct Tally(Mutex<TallyState>);

struct TallyState {
    /// When the measurement started. `None` during the warm-up.
    from: Option<Instant>,
    /// When the measurement ended. `None` while the load runs.
    until: Option<Instant>,
    /// Statistics of the whole measurement.
    whole: Summary,
    /// Statistics since the progress line was last updated, including the warm-up.
    interval: Summary,
}

/// Counts of successful and failed requests, and their latencies.
#[derive(Clone, Debug)]
pub(super) struct Summary {
    /// Number of successful requests.
    pub(super) done: u64,
    /// Duration of the measurement.
    pub(super) over: Duration,
    /// Latencies in microseconds.
    pub(super) latency: Histogram<u64>,
    /// Number of failed requests that were definitely not applied.
    pub(super) refused: u64,
    /// Number of failed requests that never reached a server.
    pub(super) unsent: u64,
    /// Number of failed requests that may have been applied.
    pub(super) unknown: u64,
    /// Number of requests that were due but never started, because the cluster could not keep up
    /// with the rate.
    pub(super) late: u64,
    /// Error of the first request that failed.
    pub(super) first_failure: Option<String>,
}

impl Summary {
    fn new() -> Self {
        // Let the histogram resize itself, because an outage can cause very high latencies.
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
        // The histogram resizes itself, so no value is out of range.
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

    /// Ends the warm-up and starts the measurement.
    pub(super) fn measure_from_now(&self) {
        self.lock().from = Some(Instant::now());
    }

    /// Ends the measurement. Requests that are due later are not counted, and the load generator
    /// starts no more requests.
    pub(super) fn end_now(&self) {
        let mut state = self.lock();
        let now = Instant::now();
        state.until = Some(now);
        state.whole.over = now - state.from.unwrap_or(now);
    }

    /// Returns `true` during the warm-up and the measurement.
    pub(super) fn is_running(&self) -> bool {
        self.lock().until.is_none()
    }

    /// Records the result of a request that was due at `due`. `failure` is `None` if the request
    /// succeeded.
    pub(super) fn record_end_of_request(&self, due: Instant, failure: Option<&ClientError>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let was_due = state.is_due_in_measurement(due);
        if let Some(error) = failure {
            state.interval.count_failure(error);
            if was_due {
                state.whole.count_failure(error);
            }
            return;
        }

        state.interval.record_latency(now - due);
        state.interval.done += 1;
        if was_due {
            state.whole.record_latency(now - due);
        }
        if state.from.is_some() && state.until.is_none() {
            state.whole.done += 1;
        }
    }

    /// Records a request that was due at `due` but never started. The time since `due` is recorded
    /// as a lower bound of its latency.
    pub(super) fn record_unsent_request(&self, due: Instant) {
        let mut state = self.lock();
        if state.is_due_in_measurement(due) {
            state.whole.late += 1;
            state.whole.record_latency(due.elapsed());
        }
    }

    /// Returns the statistics since the previous call, and starts a new interval.
    pub(super) fn take_interval_summary(&self) -> Summary {
        std::mem::replace(&mut self.lock().interval, Summary::new())
    }

    /// Returns the statistics of the whole measurement.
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
    fn latency_includes_late_responses_to_requests_due_during_the_measurement() {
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
        // Two responses arrived during the measurement. There are three latencies: two of
        // successful requests that were due during the measurement, and one of the request that was
        // due but never started.
        assert_eq!((summary.done, summary.latency.len()), (2, 3));
        assert_eq!((summary.unknown, summary.late), (1, 1));
        assert_eq!(summary.first_failure.as_deref(), Some(error.to_string().as_str()));
    }
}
