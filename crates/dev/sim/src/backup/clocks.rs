//! The wall clocks of the servers in a run with a backup.
//!
//! A clock is right to within [`SKEW_MS`], or wrong by whole hours. No run lasts an hour, so a
//! checker can tell the true date of a log entry from its recorded date.

use std::ops::Range;

use raftwright_core::{Random, Time};

use crate::world::random::pick;

/// The maximum difference between two clocks that are right, in milliseconds.
pub(crate) const SKEW_MS: u64 = 300;

const HOUR_MS: u64 = 3_600_000;

/// The true date at which a run begins. It is a whole number of hours.
const START_MS: u64 = 500_000 * HOUR_MS;

#[derive(Debug)]
pub(crate) struct WallClocks {
    /// Servers whose index exceeds the length share a clock with another server.
    clocks: Vec<WallClock>,
}

#[derive(Debug)]
struct WallClock {
    skew_ms: u64,
    /// The period of simulation time during which the clock is off by `hours`.
    wrong: Range<u64>,
    hours: i64,
}

impl WallClocks {
    /// Draws clocks that are all right, that are years apart, or that jump during the run.
    pub(super) fn draw(random: &mut Random, t: u64) -> Self {
        let kind = random.below(3);
        let clock = |_| {
            let from = random.below(8 * t);
            let wrong = match kind {
                0 => 0..0,
                1 => 0..u64::MAX,
                _ => from..pick(random, [from + t / 2, from + 3 * t, u64::MAX]),
            };
            let hours = pick(random, [-90_000, -1, 0, 1, 90_000]);
            WallClock { skew_ms: random.below(SKEW_MS), wrong, hours }
        };
        Self { clocks: (0..7).map(clock).collect() }
    }

    pub(super) fn are_right(&self) -> bool {
        self.clocks.iter().all(|clock| clock.wrong.is_empty())
    }

    /// Returns the date that the clock of `host` shows at the simulation time `now`.
    pub(crate) fn date(&self, host: usize, now: Time) -> u64 {
        let clock = &self.clocks[host % self.clocks.len()];
        let hours = if clock.wrong.contains(&now.0) { clock.hours } else { 0 };
        (START_MS + now.0 + clock.skew_ms).saturating_add_signed(hours * HOUR_MS.cast_signed())
    }
}

/// Returns the date that a right clock would have shown instead of `date_ms`.
pub(crate) const fn true_date(date_ms: u64) -> u64 {
    START_MS + date_ms % HOUR_MS
}
