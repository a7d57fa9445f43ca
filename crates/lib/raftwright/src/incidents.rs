//! Makes the log tell what has happened: when each finding began and ended, and which operations
//! were slow.
//!
//! ```text
//! warning: problem began: :9991: slow disk: the median fsync latency is 1204 ms
//! warning: a write to the log took 1210 ms, including its fsync
//! warning: 14 more slow writes to the log were not logged in the last 10 s
//! info: problem ended after 41 s: :9991: slow disk: the median fsync latency is 1199 ms
//! ```

use std::collections::VecDeque;
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use raftwright_protocol::diagnosis::PastFinding;
use raftwright_protocol::health::Finding;
use raftwright_replica::notice::Notice;

use crate::notice;
use crate::threads::lock;

/// A finding is logged once it has lasted this long. Starts and elections cause shorter ones.
const BEGINS_AFTER: Duration = Duration::from_millis(2500);

/// A finding has ended once it was absent for this long, so one that comes and goes is a single
/// incident. Together with the limited number of kinds, this bounds the rate of lines.
const ENDS_AFTER: Duration = Duration::from_secs(5);

/// Number of ended findings that are kept for `raft why`.
const PAST_MAX: usize = 16;

/// The text of a finding that is kept has at most this many bytes, so that all fit into a report.
const TEXT_BYTES_MAX: usize = 512;

/// The period of a [`LineLimit`].
const PERIOD: Duration = Duration::from_secs(10);

/// Follows the findings of one server over time.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    open: Vec<Incident>,
    past: VecDeque<Incident>,
}

#[derive(Debug)]
struct Incident {
    /// The finding as it was when its beginning was logged.
    first: Option<Finding>,
    latest: Finding,
    began: Instant,
    last_seen: Instant,
}

impl Incidents {
    /// Compares the current findings with the earlier ones, and returns the lines to log.
    pub(crate) fn update(&mut self, now: Instant, findings: Vec<Finding>) -> Vec<Notice> {
        for finding in findings {
            let is_same = |it: &&mut Incident| {
                (it.latest.kind, &it.latest.member) == (finding.kind, &finding.member)
            };
            match self.open.iter_mut().find(is_same) {
                Some(incident) => (incident.latest, incident.last_seen) = (finding, now),
                None => {
                    self.open.push(Incident {
                        first: None,
                        latest: finding,
                        began: now,
                        last_seen: now,
                    });
                }
            }
        }

        let mut lines = Vec::new();
        for mut incident in mem::take(&mut self.open) {
            let lasted = incident.last_seen - incident.began;
            if incident.first.is_none() && lasted >= BEGINS_AFTER {
                lines.push(Notice::Warning(format!("problem began: {}", incident.latest)));
                incident.first = Some(incident.latest.clone());
            }
            if now - incident.last_seen < ENDS_AFTER {
                self.open.push(incident);
            } else if incident.first.is_some() {
                let (seconds, last) = (lasted.as_secs(), &incident.latest);
                lines.push(Notice::Fact(format!("problem ended after {seconds} s: {last}")));
                self.past.push_back(incident);
                self.past.drain(..self.past.len().saturating_sub(PAST_MAX));
            }
        }
        lines
    }

    /// Returns the findings that have ended, oldest first.
    pub(crate) fn past(&self, now: Instant) -> Vec<PastFinding> {
        // A finding that is no longer current must not vanish until `ENDS_AFTER` has passed.
        let newest = self.open.iter().map(|it| it.last_seen).max();
        let is_absent = |it: &&Incident| {
            Some(it.last_seen) < newest || now - it.last_seen > Duration::from_millis(1500)
        };
        let describe = |incident: &Incident| {
            let mut text = incident.first.as_ref()?.to_string();
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            let lasted_ms = (incident.last_seen - incident.began).as_millis() as u64;
            let ended_ms = (now - incident.last_seen).as_millis() as u64;
            Some(PastFinding { text, lasted_ms, ended_ms })
        };
        self.past.iter().chain(self.open.iter().filter(is_absent)).filter_map(describe).collect()
    }
}

/// Limits one kind of log line to a number per 10 s, and reports how many were dropped.
#[derive(Debug)]
pub struct LineLimit {
    /// What the lines are about, in the plural.
    what: &'static str,
    lines_max: u64,
    /// The start of the current period, and the number of lines that were wanted in it.
    period: Mutex<Option<(Instant, u64)>>,
}

impl LineLimit {
    /// Creates a limit of `lines_max` lines per 10 s. `what` names their subject, in the plural.
    #[must_use]
    pub const fn new(what: &'static str, lines_max: u64) -> Self {
        Self { what, lines_max, period: Mutex::new(None) }
    }

    /// Counts a line. Returns `true` if it should be logged.
    pub fn admit(&self) -> bool {
        self.report_dropped();
        let mut period = lock(&self.period);
        let (_, wanted) = period.get_or_insert_with(|| (Instant::now(), 0));
        *wanted += 1;
        *wanted <= self.lines_max
    }

    /// Logs the number of dropped lines if the period is over. Call this about once per second.
    pub fn report_dropped(&self) {
        let dropped = self.end_period(Instant::now());
        if dropped > 0 {
            let text = format!("{dropped} more {} were not logged in the last 10 s", self.what);
            notice::emit(&Notice::Warning(text));
        }
    }

    /// Ends the period if it is over at `now`, and returns how many of its lines were dropped.
    fn end_period(&self, now: Instant) -> u64 {
        let ended = lock(&self.period).take_if(|(began, _)| now >= *began + PERIOD);
        ended.map_or(0, |(_, wanted)| wanted.saturating_sub(self.lines_max))
    }
}

/// The recent operations of one kind that took long enough to delay a request.
#[derive(Debug, Default)]
pub(crate) struct Delays(Mutex<VecDeque<(Instant, Duration)>>);

impl Delays {
    /// Shorter operations are not recorded, so a healthy server never takes the lock.
    const SHORTEST: Duration = Duration::from_millis(5);
    const COUNT_MAX: usize = 64;

    /// Records an operation that has just ended.
    pub(crate) fn record(&self, took: Duration) {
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
    pub(crate) fn longest_since(&self, start: Instant) -> Duration {
        let delays = lock(&self.0);
        delays.iter().find(|(ended, _)| *ended >= start).map_or(Duration::ZERO, |(_, took)| *took)
    }
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::ProblemKind;
    use raftwright_protocol::health::{Remedy, Severity};

    use super::*;

    /// Reports a slow disk in each second that has an `x`, and returns the lines with their seconds.
    fn lines_for(seconds: &str) -> Vec<String> {
        let (mut incidents, start) = (Incidents::default(), Instant::now());
        let mut lines = Vec::new();
        for (second, letter) in (0..).zip(seconds.chars()) {
            let finding = Finding {
                severity: Severity::Warning,
                kind: ProblemKind::SlowDisk,
                member: Some(":9990".into()),
                summary: "slow disk".into(),
                cause: format!("{second}00 ms"),
                remedy: Remedy::Authenticate,
            };
            let findings = Vec::from_iter((letter == 'x').then_some(finding));
            let new = incidents.update(start + Duration::from_secs(second), findings);
            lines.extend(new.iter().map(|line| format!("{second}: {line}")));
        }
        let now = start + Duration::from_secs(seconds.len() as u64);
        lines.extend(incidents.past(now).iter().map(|it| format!("{} ms ago", it.ended_ms)));
        lines
    }

    #[test]
    fn a_finding_that_comes_and_goes_has_two_lines_and_a_brief_one_has_none() {
        assert_eq!(lines_for("xxx........x......"), [""; 0]);
        assert_eq!(
            lines_for("xxxx..x...x......."),
            [
                "3: problem began: :9990: 300 ms",
                "15: problem ended after 10 s: :9990: 1000 ms",
                "8000 ms ago"
            ]
        );
    }

    #[test]
    fn dropped_lines_are_counted_once() {
        let limit = LineLimit::new("tests", 3);
        assert_eq!((0..10).filter(|_| limit.admit()).count(), 3);
        let later = Instant::now() + PERIOD;
        assert_eq!([limit.end_period(later), limit.end_period(later)], [7, 0]);
        assert!(limit.admit());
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
}
