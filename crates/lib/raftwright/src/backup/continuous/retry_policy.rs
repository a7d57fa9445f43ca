//! Decides whether a restore, a verification or a listing retries a failed call.
//!
//! A restore runs during an emergency and may take hours, so it must survive an outage of the
//! target. It must also not keep an operator waiting for an error that can never go away.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::credentials::variable;
use super::fault::{Cause, Fault};
use crate::threads::lock;

/// How long a call is retried by default.
const WAIT: Duration = Duration::from_secs(600);

/// The default if the target has never accepted a connection, in which case its address is probably
/// wrong.
const WAIT_FOR_FIRST_CONTACT: Duration = Duration::from_secs(30);

/// The pause between attempts doubles from the first value to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(8)];

/// Minimum interval between two messages about retries.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);

type OnRetry = Arc<dyn Fn(&str) + Send + Sync>;

/// The retry policy of a target.
#[derive(Clone, Default, derive_more::Debug)]
pub(super) struct RetryPolicy {
    pub(super) wait: Option<Duration>,
    #[debug(skip)]
    pub(super) on_retry: Option<OnRetry>,
    history: Arc<History>,
}

/// What all calls to a target have experienced so far.
#[derive(Debug, Default)]
struct History {
    has_connected: AtomicBool,
    has_succeeded: AtomicBool,
    last_message: Mutex<Option<Instant>>,
}

impl RetryPolicy {
    pub(super) fn note_success(&self) {
        self.history.has_connected.store(true, Ordering::Relaxed);
        self.history.has_succeeded.store(true, Ordering::Relaxed);
    }

    /// Returns the pause before the next attempt of a call that has been running for `elapsed` and
    /// has been retried `retries` times. Returns the fault if the call must fail.
    pub(super) fn pause_after(
        &self,
        fault: Fault,
        target: &dyn std::fmt::Display,
        elapsed: Duration,
        retries: u32,
    ) -> Result<Duration, Fault> {
        let History { has_connected, has_succeeded, last_message } = &*self.history;
        match fault.cause {
            Cause::Unreachable => {}
            Cause::Stalled | Cause::Transient | Cause::Internal => {
                has_connected.store(true, Ordering::Relaxed);
            }
            // Credentials that have worked are being rotated, unless they cannot change.
            Cause::Credentials
                if has_succeeded.load(Ordering::Relaxed)
                    && variable("AWS_ACCESS_KEY_ID").is_none() => {}
            _ => return Err(fault),
        }
        let default =
            if has_connected.load(Ordering::Relaxed) { WAIT } else { WAIT_FOR_FIRST_CONTACT };
        let wait = self.wait.unwrap_or(default);
        let left = wait.saturating_sub(elapsed);
        if left.is_zero() {
            let text = format!("{}; gave up after {} s", fault.text, elapsed.as_secs());
            return Err(Fault { text, ..fault });
        }

        let is_due = {
            let mut last = lock(last_message);
            last.take_if(|last| last.elapsed() >= MESSAGE_INTERVAL);
            let is_due = last.is_none();
            last.get_or_insert_with(Instant::now);
            is_due
        };
        if let Some(on_retry) = self.on_retry.as_ref().filter(|_| is_due) {
            let limit = match wait {
                Duration::MAX => String::new(),
                _ => format!(" for up to {} s", left.as_secs() + 1),
            };
            on_retry(&format!("waiting for {target}, retrying{limit}: {}", fault.text));
        }
        let [first, longest] = PAUSES;
        Ok(first.saturating_mul(2_u32.saturating_pow(retries)).min(longest).min(left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retries(retry_policy: &RetryPolicy, cause: Cause, seconds: u64) -> bool {
        retry_policy
            .pause_after(Fault::new(cause, ""), &"", Duration::from_secs(seconds), 99)
            .is_ok()
    }

    #[test]
    fn retries_last_minutes_only_for_a_target_that_has_responded_before() {
        let retry_policy = RetryPolicy::default();
        assert!(retries(&retry_policy, Cause::Unreachable, 29));
        assert!(!retries(&retry_policy, Cause::Unreachable, 30));
        for cause in [Cause::Credentials, Cause::Denied, Cause::Permanent, Cause::Absent] {
            assert!(!retries(&retry_policy, cause, 0), "{cause:?}");
        }
        retry_policy.note_success();
        assert!(retries(&retry_policy, Cause::Unreachable, 599));
        assert!(!retries(&retry_policy, Cause::Transient, 600));

        let endless = RetryPolicy { wait: Some(Duration::MAX), ..RetryPolicy::default() };
        assert!(retries(&endless, Cause::Unreachable, 1 << 40));
    }
}
