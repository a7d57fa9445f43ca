//! Refused clients in the server's log. Anybody can cause refusals, so their rate is limited.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// In each period, the log gets each cause once, and at most [`CAUSES_MAX`] causes.
const PERIOD: Duration = Duration::from_secs(10);
const CAUSES_MAX: usize = 20;

/// Maximum characters of a line. Parts of it come from the client.
const LINE_CHARS_MAX: usize = 600;

/// Logs the refusals of one server. Each server has its own rate limit, so that a flood at one server does not hide the
/// refusals of another server in the same process.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<RateLimit>);

#[derive(Debug, Default)]
struct RateLimit {
    period_began: Option<Instant>,
    causes: BTreeSet<String>,
    /// Refusals without a line since the last line.
    skipped: u64,
}

impl RefusalLog {
    /// Reports a refusal as a `tracing` event with the target `raft`. `what` names the call or connection, and
    /// `cause` includes the remedy.
    pub fn log(&self, what: impl Display, cause: &str) {
        let mut limit = crate::locked(&self.0);
        let Some(skipped) = limit.admit(Instant::now(), cause) else { return };
        drop(limit);
        let line = printable(&format!("refused {what}: {cause}"));
        match skipped {
            0 => tracing::warn!(target: "raft", "{line}"),
            _ => {
                tracing::warn!(target: "raft", "{line} ({skipped} earlier refusals are not shown)")
            }
        }
    }
}

fn printable(text: &str) -> String {
    let replace = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(LINE_CHARS_MAX).map(replace).collect()
}

impl RateLimit {
    /// If this refusal gets a line, returns the number of those that got none since the last one.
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
    fn a_flood_of_refusals_takes_few_lines() {
        let mut limit = RateLimit::default();
        let now = Instant::now();
        assert_eq!(["a", "a", "b"].map(|cause| limit.admit(now, cause)), [Some(0), None, Some(1)]);
        let lines = (0..100).filter_map(|number| limit.admit(now, &number.to_string()));
        assert_eq!(lines.count(), CAUSES_MAX - 2);
        assert_eq!(limit.admit(now + PERIOD, "a"), Some(102 - CAUSES_MAX as u64));
    }

    #[test]
    fn a_client_cannot_write_lines_of_its_own() {
        assert_eq!(printable("a\nb\x1b"), "a\u{fffd}b\u{fffd}");
    }
}
