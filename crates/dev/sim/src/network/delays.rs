//! Network delays. Every message is delayed by a small random amount. On a wide-area network, each
//! pair of participants also has a fixed latency.

use raftwright_core::Random;

use super::Participant;
use crate::plan::Reach;
use crate::world::random::random_stream;

/// The range of one-way latencies on a wide-area network, in milliseconds.
const LATENCY_MIN: u64 = 20;
const LATENCY_MAX: u64 = 150;

/// Distribution of the message delays in the simulated network, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delays {
    /// The maximum delay of a normal message, in addition to the link's latency.
    pub usual: u64,
    /// One in this many messages is slow. Zero means that no message is slow.
    pub slow_one_in: u64,
    /// The maximum delay of a slow message.
    pub slow: u64,
}

impl Delays {
    /// The delays that apply after the fault phase.
    pub(crate) const WITHOUT_FAULTS: Self = Self { usual: 3, slow_one_in: 0, slow: 0 };

    /// Draws the random network delay of the next message, in milliseconds.
    pub(crate) fn draw(&self, random: &mut Random) -> u64 {
        if self.slow_one_in > 0 && random.below(self.slow_one_in) == 0 {
            return 1 + random.below(self.slow);
        }
        1 + random.below(self.usual)
    }
}

/// Returns the highest fixed latency that a link can have, in milliseconds.
pub(crate) const fn link_latency_max(reach: Reach) -> u64 {
    match reach {
        Reach::Local => 0,
        Reach::Wide => LATENCY_MAX,
    }
}

/// Returns the fixed latency between two participants in milliseconds. It is the same in both
/// directions, and zero on a local network.
pub(super) fn link_latency(seed: u64, reach: Reach, from: Participant, to: Participant) -> u64 {
    if reach == Reach::Local {
        return 0;
    }
    let (one, other) = (from.min(to).number(), from.max(to).number());
    LATENCY_MIN + random_stream(seed, "way", one << 20 | other).below(LATENCY_MAX - LATENCY_MIN + 1)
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
        assert!(lengths.iter().all(|length| (LATENCY_MIN..=LATENCY_MAX).contains(length)));
        let (short, long) = (LATENCY_MIN + 10, LATENCY_MAX - 10);
        assert!(lengths.iter().any(|l| *l < short) && lengths.iter().any(|l| *l > long));
    }
}
