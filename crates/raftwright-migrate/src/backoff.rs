//! Pauses between attempts, which double while the attempts fail.

use std::cell::Cell;

use crate::POLL_MS;

pub(crate) struct Backoff {
    pause_ms: Cell<u64>,
    /// The part of the pause that has not passed. It is counted down, because the date can jump.
    left_ms: Cell<u64>,
    max_ms: u64,
}

impl Backoff {
    pub(crate) const fn up_to(max_ms: u64) -> Self {
        Self { pause_ms: Cell::new(0), left_ms: Cell::new(0), max_ms }
    }

    /// Begins the pause after a failure, and returns its length.
    pub(crate) fn record_failure(&self) -> u64 {
        self.pause_ms.set((2 * self.pause_ms.get()).clamp(POLL_MS, self.max_ms));
        self.left_ms.set(self.pause_ms.get());
        self.pause_ms.get()
    }

    /// Begins the longest pause.
    pub(crate) fn record_severe_failure(&self) {
        self.pause_ms.set(self.max_ms);
        self.left_ms.set(self.max_ms);
    }

    /// Lets the interval of one poll pass. Returns `true` if the pause is over then.
    pub(crate) fn tick(&self) -> bool {
        self.left_ms.set(self.left_ms.get().saturating_sub(POLL_MS));
        self.left_ms.get() == 0
    }

    /// Forgets one failure.
    pub(crate) fn forget_one_failure(&self) {
        self.pause_ms.set(self.pause_ms.get() / 2);
    }

    /// Forgets all failures.
    pub(crate) fn reset(&self) {
        self.pause_ms.set(0);
        self.left_ms.set(0);
    }

    /// Returns `true` if three or more failures are not forgotten.
    pub(crate) const fn is_repeated(&self) -> bool {
        self.pause_ms.get() >= 4 * POLL_MS
    }
}
