//! Logs rejected calls and connections. The log is rate-limited, because anyone who can reach the
//! server can cause rejections.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The rate limit: within each period, every distinct cause is logged once, up to [`CAUSES_MAX`]
/// causes.
const PERIOD: Duration = Duration::from_secs(10);
const CAUSES_MAX: usize = 20;

/// Maximum length of a log line in characters. Parts of the line are controlled by the client.
const LINE_CHARS_MAX: usize = 600;

/// Logs the calls and connections that one server rejects.
///
/// Each server has its own rate limit, so that a flood at one server does not hide the rejections
/// of another server in the same process.
#[derive(Debug, Default)]
pub struct RejectionLog(Mutex<RateLimit>);

#[derive(Debug, Default)]
struct RateLimit {
    period_began: Option<Instant>,
    causes: BTreeSet<String>,
    /// Number of rejections that were suppressed since the last logged line.
    skipped: u64,
}

impl RejectionLog {
    /// Logs a rejection as a `tracing` warning with the target `raft`, unless the rate limit
    /// suppresses it.
    ///
    /// `what` identifies the call or connection. `cause` says why it was rejected and how to fix
    /// that.
    pub fn log(&self, what: impl Display, cause: &str) {
        let mut limit = crate::locked(&self.0);
        let Some(skipped) = limit.admit(Instant::now(), cause) else { return };
        drop(limit);
        let line = printable(&format!("refused {what}: {cause}"));
        if skipped == 0 {
            tracing::warn!(target: "raft", "{line}");
        } else {
            tracing::warn!(target: "raft", "{line} ({skipped} earlier refusals were not logged)");
        }
    }

    /// Logs how many rejections were suppressed, if no later line has said so within the period.
    pub(crate) fn report_dropped(&self) {
        let mut limit = crate::locked(&self.0);
        if limit.skipped > 0 && limit.period_began.is_some_and(|began| began.elapsed() >= PERIOD) {
            let skipped = mem::take(&mut limit.skipped);
            tracing::warn!(target: "raft", "{skipped} more refusals were not logged in the last 10 s");
        }
    }
}

/// Truncates `text` and replaces control characters, so that a client cannot forge log lines.
fn printable(text: &str) -> String {
    let replace = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(LINE_CHARS_MAX).map(replace).collect()
}

impl RateLimit {
    /// Decides whether to log a rejection. Returns `None` to suppress it, or else the number of
    /// rejections that were suppressed since the last logged line.
    fn admit(&mut self, now: Instant, cause: &str) -> Option<u64> {
        if self.period_began.is_none_or(|began| now >= began + PERIOD) {
            self.period_began = Some(now);
            self.causes.clear();
        }
        if self.causes.len() < CAUSES_MAX && self.causes.insert(printable(cause)) {
            return Some(mem::take(&mut self.skipped));
        }
        self.skipped += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_rejections_takes_few_lines() {
        let mut limit = RateLimit::default();
        let now = Instant::now();
        assert_eq!(["a", "a", "b"].map(|cause| limit.admit(now, cause)), [Some(0), None, Some(1)]);
        let lines = (0..100).filter_map(|number| limit.admit(now, &number.to_string()));
        assert_eq!(lines.count(), CAUSES_MAX - 2);
        assert_eq!(limit.admit(now + PERIOD, "a"), Some(102 - CAUSES_MAX as u64));
    }

    #[test]
    fn control_characters_from_clients_cannot_forge_log_lines() {
        assert_eq!(printable("a\nb\x1b"), "a\u{fffd}b\u{fffd}");
    }
}
