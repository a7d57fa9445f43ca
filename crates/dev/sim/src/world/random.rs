//! Independent streams of random numbers, all derived from the seed of a run.
//!
//! With a single generator, one extra draw would change every later random decision. Instead, each
//! purpose has a stream of its own, and so does each host, client and connection. An extra draw
//! from one stream does not affect the other streams. Removing one fault from a run therefore
//! leaves the rest of the run's random numbers unchanged.

use raftwright_core::Random;
use raftwright_protocol::credential::incarnation_of_key;

/// Returns the random stream for a `purpose`, such as `"wire"` or `"clock"`, in the run with this
/// `seed`. `index` distinguishes streams with the same purpose, for example by host.
#[must_use]
pub(crate) fn random_stream(seed: u64, purpose: &str, index: u64) -> Random {
    let mix = |mixed: u64, next: u64| Random::new(mixed ^ next).next_u64();
    let purpose = purpose.bytes().fold(seed, |mixed, byte| mix(mixed, u64::from(byte)));
    Random::new(mix(purpose, index))
}

/// Draws the incarnation (the unique ID) of a new data directory that has a key pair.
pub(crate) fn new_incarnation(random: &mut Random) -> u128 {
    let mut hash = [0; 32];
    for part in hash.chunks_mut(8) {
        part.copy_from_slice(&random.next_u64().to_le_bytes());
    }
    incarnation_of_key(&hash)
}

/// Picks one of the values at random.
pub(crate) fn pick<V: Copy, const N: usize>(random: &mut Random, values: [V; N]) -> V {
    values[random.below(N as u64) as usize]
}

/// Picks one of the values at random. Returns `None` if the slice is empty.
pub(crate) fn choose<'a, V>(random: &mut Random, values: &'a [V]) -> Option<&'a V> {
    values.get(random.below(values.len() as u64) as usize)
}

/// Shuffles the values with the Fisher-Yates algorithm.
pub(crate) fn shuffle<V>(random: &mut Random, values: &mut [V]) {
    for last in (1..values.len()).rev() {
        values.swap(last, random.below(last as u64 + 1) as usize);
    }
}
