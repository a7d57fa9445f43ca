//! A seeded random number generator, so that a test's random choices can be reproduced.

use std::env;
use std::time::{SystemTime, UNIX_EPOCH};

/// The environment variable with the seed.
const SEED: &str = "RAFT_E2E_SEED";

/// A pseudorandom number generator.
pub struct Rng(u64);

impl Rng {
    /// Takes the seed from the environment, or from the clock.
    #[expect(clippy::new_without_default, reason = "it prints its seed")]
    pub fn new() -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
        let given = env::var(SEED).ok().and_then(|seed| seed.parse().ok());
        let seed = given.unwrap_or(u64::from(now.subsec_nanos()));
        eprintln!("repeat these random choices with {SEED}={seed}");
        Self(seed)
    }

    /// Returns a new generator that is seeded from this one.
    pub fn fork(&mut self) -> Self {
        Self(self.below(u64::MAX))
    }

    /// Returns a number below `bound`. The algorithm is SplitMix64.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}
