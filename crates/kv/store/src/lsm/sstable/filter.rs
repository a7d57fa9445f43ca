//! Bloom filters for the leaf pages of an index file. A lookup of an absent key can usually skip
//! reading the leaf.

use xxhash_rust::xxh3::xxh3_64;

/// With 10 bits per key and 7 probes, the false-positive rate is about 1%.
const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 7;

/// The hash of a key. It is computed once per lookup, and determines the key's bits in a filter of
/// any size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Returns the byte offset and the mask of each of the key's bits, derived by double hashing.
    fn bits(self, filter_bytes: usize) -> impl Iterator<Item = (usize, u8)> {
        (0..PROBES).map(move |probe| {
            let hash = self.0.wrapping_add(probe.wrapping_mul(self.0.rotate_left(32)));
            let bit = (u128::from(hash) * (8 * filter_bytes as u128)) >> 64;
            (bit as usize / 8, 1 << (bit % 8))
        })
    }

    /// Returns `false` if the filter proves that the key is absent. Every key passes an empty
    /// filter.
    pub(super) fn passes(self, filter: &[u8]) -> bool {
        filter.is_empty() || self.bits(filter.len()).all(|(at, mask)| filter[at] & mask != 0)
    }
}

/// Builds a filter for `keys` and appends it to `to`.
pub(super) fn append_filter(keys: &[KeyHash], to: &mut Vec<u8>) {
    let start = to.len();
    let bytes = (keys.len() * BITS_PER_KEY).div_ceil(8);
    to.resize(start + bytes, 0);
    for (at, mask) in keys.iter().flat_map(|key| key.bits(bytes)) {
        to[start + at] |= mask;
    }
}
