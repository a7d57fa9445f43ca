//! Generates random numbers for salts, nonces and directory incarnations. These only need to be
//! unique, not cryptographically secure. The same seed produces the same numbers.

use std::hash::{BuildHasher, RandomState};

use raftwright_core::Random;

#[derive(Debug)]
pub(crate) struct NonceGenerator(Random);

impl NonceGenerator {
    /// Creates a generator. If `seed` is `None`, it is seeded from the operating system's
    /// randomness.
    pub(crate) fn new(seed: Option<u64>) -> Self {
        let seed = seed.unwrap_or_else(|| RandomState::new().hash_one(std::process::id()));
        Self(Random::new(seed))
    }

    /// Returns the next random number. It is never 0, because 0 means "none" in the file formats.
    pub(crate) fn next_u64(&mut self) -> u64 {
        loop {
            let number = self.0.next_u64();
            if number != 0 {
                return number;
            }
        }
    }

    pub(crate) fn next_u128(&mut self) -> u128 {
        (u128::from(self.next_u64()) << 64) | u128::from(self.next_u64())
    }
}
