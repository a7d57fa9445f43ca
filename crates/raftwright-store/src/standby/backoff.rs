//! Pauses between attempts, which double while the attempts fail.

use std::cell::Cell;

use super::follow::LOOK_MS;

pub(super) struct Backoff {
    pause_ms: Cell<u64>,
    /// The part of the pause that has not passed. It is counted down, because the date can jump.
    left_ms: Cell<u64>,
    max_ms: u64,
}

impl Backoff {
    pub(super) const fn up_to(max_ms: u64) -> Self {
        Self { pause_ms: Cell::new(0), left_ms: Cell::new(0), max_ms }
    }

    /// Begins the pause after a failure, and returns its length.
    pub(super) fn fail(&self) -> u64 {
        self.pause_ms.set((2 * self.pause_ms.get()).clamp(LOOK_MS, self.max_ms));
        self.left_ms.set(self.pause_ms.get());
        self.pause_ms.get()
    }

    /// Begins the longest pause.
    pub(super) fn fail_badly(&self) {
        self.pause_ms.set(self.max_ms);
        self.left_ms.set(self.max_ms);
    }

    /// Lets the interval of one look pass. Returns `true` if the pause is over then.
    pub(super) fn tick(&self) -> bool {
        self.left_ms.set(self.left_ms.get().saturating_sub(LOOK_MS));
        self.left_ms.get() == 0
    }

    /// Forgets one failure.
    pub(super) fn relax(&self) {
        self.pause_ms.set(self.pause_ms.get() / 2);
    }

    /// Forgets all failures.
    pub(super) fn reset(&self) {
        self.pause_ms.set(0);
        self.left_ms.set(0);
    }

    /// Returns `true` if three or more failures are not forgotten.
    pub(super) const fn is_repeated(&self) -> bool {
        self.pause_ms.get() >= 4 * LOOK_MS
    }
}
