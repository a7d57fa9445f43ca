//! The rate limit for all log lines that clients, peers or a disk can cause in any number.
//!
//! Each [`Topic`] has its own allowance for every 10 s, so a flood of one kind hides no other kind, and
//! nothing stays silent once the flood is over.
//!
//! ```text
//! warning: slow disk: a write to the log took 1210 ms, including its fsync
//! warning: 14 more slow writes to the log were not logged in the last 10 s
//! ```

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use raftwright_replica::notice::Notice;

use crate::notice;
use crate::threads::lock;

const PERIOD: Duration = Duration::from_secs(10);

/// Other servers retry forever, so a line about one is repeated only after this long.
const RETRY_SILENCE: Duration = Duration::from_secs(600);

/// Maximum length of a line about a refusal, in characters. The client controls parts of it.
const REFUSAL_CHARS_MAX: usize = 600;

/// One kind of log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Topic {
    /// What the lines are about, in the plural.
    pub what: &'static str,
    /// How many of them are logged in 10 s.
    pub lines_max: usize,
}

/// The rate limit of one server, so that a flood at one server hides nothing of another in its process.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<BTreeMap<Topic, Allowance>>);

#[derive(Debug, Default)]
struct Allowance {
    /// The end of the current period.
    until: Option<Instant>,
    logged: usize,
    dropped: u64,
    /// The causes that were logged recently, with the time from which each may be logged again.
    causes: BTreeMap<String, Instant>,
}

impl Allowance {
    /// Ends the period if it is over, and logs how many of its lines were dropped.
    fn advance(&mut self, now: Instant, what: &str) {
        if self.until.take_if(|until| now >= *until).is_none() {
            return;
        }
        self.logged = 0;
        self.causes.retain(|_, until| *until > now);
        if let dropped @ 1.. = std::mem::take(&mut self.dropped) {
            let text = format!("{dropped} more {what} were not logged in the last 10 s");
            notice::emit(&Notice::Warning(text));
        }
    }
}

impl LogLimit {
    /// Counts a line. Returns `true` if it should be logged.
    pub fn admit(&self, topic: Topic) -> bool {
        self.admit_at(Instant::now(), topic, None, false)
    }

    /// Like [`Self::admit`], for a line that another server causes again with each retry.
    pub(crate) fn admit_unless_repeated(&self, topic: Topic, line: &str) -> bool {
        self.admit_at(Instant::now(), topic, Some(line), true)
    }

    /// Logs that `what` was refused, once per period for each `cause`, which also says what to do.
    pub fn log_refusal(&self, what: impl Display, cause: &str) {
        let topic = Topic { what: "refusals", lines_max: 20 };
        let cut = |text: &str| text.chars().take(REFUSAL_CHARS_MAX).collect::<String>();
        if self.admit_at(Instant::now(), topic, Some(&cut(cause)), false) {
            notice::emit(&Notice::Warning(cut(&format!("refused {what}: {cause}"))));
        }
    }

    fn admit_at(&self, now: Instant, topic: Topic, cause: Option<&str>, is_retried: bool) -> bool {
        let mut topics = lock(&self.0);
        let allowance = topics.entry(topic).or_default();
        allowance.advance(now, topic.what);
        let until = *allowance.until.get_or_insert(now + PERIOD);
        let is_repeated = cause.is_some_and(|cause| allowance.causes.contains_key(cause));
        if is_repeated || allowance.logged == topic.lines_max {
            allowance.dropped += u64::from(!(is_repeated && is_retried));
            return false;
        }
        allowance.logged += 1;
        let until = if is_retried { now + RETRY_SILENCE } else { until };
        allowance.causes.extend(cause.map(|cause| (cause.into(), until)));
        true
    }

    /// Logs the numbers of dropped lines for the periods that are over. Call this about once per second.
    pub(crate) fn report_dropped(&self) {
        for (topic, allowance) in lock(&self.0).iter_mut() {
            allowance.advance(Instant::now(), topic.what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: Topic = Topic { what: "tests", lines_max: 3 };

    #[test]
    fn a_flood_is_counted_and_hides_neither_other_topics_nor_later_lines() {
        let (limit, now) = (LogLimit::default(), Instant::now());
        let admit = |at, cause: u32| limit.admit_at(at, TOPIC, Some(&cause.to_string()), false);
        assert_eq!([1, 1, 2].map(|cause| admit(now, cause)), [true, false, true]);
        assert_eq!((10..1000).filter(|cause| admit(now, *cause)).count(), 1);
        assert_eq!(lock(&limit.0)[&TOPIC].dropped, 990);
        assert!(limit.admit(Topic { what: "others", ..TOPIC }));
        assert!(admit(now + PERIOD, 1) && admit(now + PERIOD, 1000));
    }

    #[test]
    fn the_retries_of_a_server_are_logged_again_after_ten_minutes() {
        let (limit, now) = (LogLimit::default(), Instant::now());
        let admit =
            |second| limit.admit_at(now + Duration::from_secs(second), TOPIC, Some("a"), true);
        assert_eq!(Vec::from_iter((0..1000).filter(|second| admit(*second))), [0, 600]);
        assert_eq!(lock(&limit.0)[&TOPIC].dropped, 0);
    }
}
