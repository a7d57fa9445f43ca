//! Delays of messages: some milliseconds on a local network, and the latency between the places in
//! addition on a wide-area network.

use raftwright_core::Random;

use super::Participant;
use crate::plan::Reach;
use crate::world::random::random_stream;

/// Lowest and highest latency between two places of a wide-area network, in milliseconds.
const WAY_MIN: u64 = 20;
const WAY_MAX: u64 = 150;

/// Distribution of the message delays in the simulated network, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delays {
    /// Highest usual delay, in addition to the latency.
    pub usual: u64,
    /// One message in this many is slow; none if zero.
    pub slow_one_in: u64,
    /// Highest delay of a slow message.
    pub slow: u64,
}

impl Delays {
    /// Delays after the end of all faults.
    pub(crate) const WITHOUT_FAULTS: Self = Self { usual: 3, slow_one_in: 0, slow: 0 };

    /// Draws the random network delay of the next message, in milliseconds.
    pub(crate) fn draw(&self, random: &mut Random) -> u64 {
        if self.slow_one_in > 0 && random.below(self.slow_one_in) == 0 {
            return 1 + random.below(self.slow);
        }
        1 + random.below(self.usual)
    }
}

/// Returns the latency between two places of the simulated network in milliseconds, which is the
/// same in both directions.
pub(super) fn link_latency(seed: u64, reach: Reach, from: Participant, to: Participant) -> u64 {
    if reach == Reach::Local {
        return 0;
    }
    let (one, other) = (from.min(to).number(), from.max(to).number());
    WAY_MIN + random_stream(seed, "way", one << 20 | other).below(WAY_MAX - WAY_MIN + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_symmetric_and_only_in_wide_networks() {
        let (one, other) = (Participant::Host(0), Participant::Client(3));
        let mut lengths = Vec::new();
        for seed in 0..200 {
            let there = link_latency(seed, Reach::Wide, one, other);
            assert_eq!(there, link_latency(seed, Reach::Wide, other, one));
            assert_eq!(link_latency(seed, Reach::Local, one, other), 0);
            lengths.push(there);
        }
        assert!(lengths.iter().all(|length| (WAY_MIN..=WAY_MAX).contains(length)));
        let (short, long) = (WAY_MIN + 10, WAY_MAX - 10);
        assert!(lengths.iter().any(|l| *l < short) && lengths.iter().any(|l| *l > long));
    }
}
