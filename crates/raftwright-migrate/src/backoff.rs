//! Exponential backoff for retries. The delay starts at [`POLL_MS`] and doubles with each failure,
//! up to a maximum.

use std::cell::Cell;

use crate::POLL_MS;

/// The backoff state of one operation. A caller can either sleep for the delay that
/// [`Self::record_failure`] returns, or call [`Self::tick`] from a polling loop.
pub(crate) struct Backoff {
    /// The current delay, or 0 if there are no recent failures.
    pause_ms: Cell<u64>,
    /// How much of the current delay remains. A countdown is used instead of a deadline because the
    /// wall clock can jump.
    left_ms: Cell<u64>,
    max_ms: u64,
}

impl Backoff {
    pub(crate) const fn up_to(max_ms: u64) -> Self {
        Self { pause_ms: Cell::new(0), left_ms: Cell::new(0), max_ms }
    }

    /// Doubles the delay and restarts the countdown. Returns the new delay in milliseconds.
    pub(crate) fn record_failure(&self) -> u64 {
        self.pause_ms.set((2 * self.pause_ms.get()).clamp(POLL_MS, self.max_ms));
        self.left_ms.set(self.pause_ms.get());
        self.pause_ms.get()
    }

    /// Raises the delay to its maximum and restarts the countdown.
    pub(crate) fn record_severe_failure(&self) {
        self.pause_ms.set(self.max_ms);
        self.left_ms.set(self.max_ms);
    }

    /// Counts down by one poll interval. Returns `true` if the delay has elapsed.
    pub(crate) fn tick(&self) -> bool {
        self.left_ms.set(self.left_ms.get().saturating_sub(POLL_MS));
        self.left_ms.get() == 0
    }

    /// Halves the delay, which undoes the effect of one failure.
    pub(crate) fn forget_one_failure(&self) {
        self.pause_ms.set(self.pause_ms.get() / 2);
    }

    /// Clears the delay, as if nothing had failed.
    pub(crate) fn reset(&self) {
        self.pause_ms.set(0);
        self.left_ms.set(0);
    }

    /// Returns `true` if the delay has grown to at least its value after three failures in a row.
    pub(crate) const fn is_repeated(&self) -> bool {
        self.pause_ms.get() >= 4 * POLL_MS
    }
}
