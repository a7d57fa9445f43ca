//! Random numbers come in streams, one for each purpose and place. An additional draw from one
//! stream does not change the others. So a run without one of its faults is the same run
//! otherwise.

use raftwright_core::Random;
use raftwright_protocol::credential::incarnation_of_key;

/// Returns the random number generator for one purpose (`"wire"`, `"clock"`) and place in the run
/// of a seed. Additional draws from one generator do not change the others.
#[must_use]
pub(crate) fn random_stream(seed: u64, purpose: &str, place: u64) -> Random {
    let mix = |mixed: u64, next: u64| Random::new(mixed ^ next).next_u64();
    let purpose = purpose.bytes().fold(seed, |mixed, byte| mix(mixed, u64::from(byte)));
    Random::new(mix(purpose, place))
}

/// Returns the random incarnation of a data directory that has a key.
pub(crate) fn new_incarnation(random: &mut Random) -> u128 {
    let mut hash = [0; 32];
    hash.chunks_mut(8).for_each(|part| part.copy_from_slice(&random.next_u64().to_le_bytes()));
    incarnation_of_key(&hash)
}

/// Returns one of the values at random.
pub(crate) fn pick<V: Copy, const N: usize>(random: &mut Random, values: [V; N]) -> V {
    values[random.below(N as u64) as usize]
}

/// Returns one of the values at random; `None` if there are none.
pub(crate) fn choose<'a, V>(random: &mut Random, values: &'a [V]) -> Option<&'a V> {
    values.get(random.below(values.len() as u64) as usize)
}

/// Puts the values into a random order.
pub(crate) fn shuffle<V>(random: &mut Random, values: &mut [V]) {
    for last in (1..values.len()).rev() {
        values.swap(last, random.below(last as u64 + 1) as usize);
    }
}
