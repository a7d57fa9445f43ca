//! A small seeded pseudo-random number generator for election timeouts, request IDs and tests.
//!
//! The same seed produces the same numbers on every platform. The generator is only a dozen lines,
//! which saves a dependency.

/// The `SplitMix64` pseudo-random number generator (Steele, Lea and Flood, 2014).
#[derive(Clone, Debug, Hash)]
pub struct Random(u64);

impl Random {
    /// Creates a pseudo-random number generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns 64 random bits.
    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns 128 random bits.
    pub const fn next_u128(&mut self) -> u128 {
        ((self.next_u64() as u128) << 64) | self.next_u64() as u128
    }

    /// Returns a pseudo-random number below `bound`, or zero if `bound` is zero.
    pub const fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next_u64() % bound }
    }
}
