//! Computes 128-bit fingerprints. The search treats two states with the same fingerprint as equal.
//! In a search of 100 million states, the probability of any collision is about 1 in 10^22.

use std::hash::{Hash, Hasher};

/// A 128-bit hasher that consists of two independent 64-bit lanes, which hash the same input.
#[derive(Clone)]
struct FingerprintHasher {
    left: u64,
    right: u64,
}

/// Returns the fingerprint of a value. `kind` distinguishes values of different types.
pub(super) fn fingerprint(kind: u64, value: &impl Hash) -> u128 {
    let mut hasher =
        FingerprintHasher { left: 0x243f_6a88_85a3_08d3, right: 0x1319_8a2e_0370_7344 };
    hasher.write_u64(kind);
    value.hash(&mut hasher);
    let (left, right) =
        (mix_bits(hasher.left), mix_bits(hasher.right ^ hasher.left.rotate_left(32)));
    u128::from(left) << 64 | u128::from(right)
}

/// Mixes the bits of a number, so that every bit of the result depends on every bit of the input.
/// This is the final step of SplitMix64.
pub(super) const fn mix_bits(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Hasher for FingerprintHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
            self.write_u64(word);
        }
    }

    /// For a given word, each lane's update is a bijection, so different states stay different.
    fn write_u64(&mut self, word: u64) {
        let left = (self.left ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.left = (left ^ (left >> 32)).rotate_left(17);
        let right = (self.right.rotate_left(23) ^ word ^ 0xa409_3822_299f_31d0)
            .wrapping_mul(0xc2b2_ae3d_27d4_eb4f);
        self.right = right ^ (right >> 29);
    }

    fn write_u128(&mut self, value: u128) {
        self.write_u64(value as u64);
        self.write_u64((value >> 64) as u64);
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }

    fn finish(&self) -> u64 {
        mix_bits(self.left ^ self.right)
    }
}
