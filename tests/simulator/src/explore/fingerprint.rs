//! State fingerprints: 128 bits for the state of one process, 64 bits for a global state.
//!
//! A collision would hide one of the two states. For process states (well under a million), 128 bits make
//! that practically impossible. For a model with ten million global states, 64 bits leave a probability of
//! about 3 in a million that any state is missed, which is the cost of hash compaction (Holzmann, *An
//! Analysis of Bitstate Hashing*).

use std::hash::{DefaultHasher, Hash, Hasher};

/// A hasher that produces a 128-bit fingerprint.
#[derive(Clone, Debug)]
pub struct Fingerprint {
    left: DefaultHasher,
    right: DefaultHasher,
}

impl Fingerprint {
    pub fn new() -> Self {
        let mut right = DefaultHasher::new();
        right.write_u64(0x5359_4e4f_4400_0001);
        Self {
            left: DefaultHasher::new(),
            right,
        }
    }

    pub fn of(value: &impl Hash) -> u128 {
        let mut fingerprint = Self::new();
        value.hash(&mut fingerprint);
        fingerprint.value()
    }

    /// Returns all 128 bits.
    pub fn value(&self) -> u128 {
        (u128::from(self.left.finish()) << 64) | u128::from(self.right.finish())
    }
}

impl Default for Fingerprint {
    fn default() -> Self {
        Self::new()
    }
}

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        self.left.write(bytes);
        self.right.write(bytes);
    }

    fn finish(&self) -> u64 {
        self.left.finish()
    }
}

/// Returns the fingerprint of a global state, which is a short list of words.
pub fn of_words(words: &[u32]) -> u64 {
    let mut mixed = 0x9e37_79b9_7f4a_7c15 ^ words.len() as u64;
    for word in words {
        mixed = scramble(mixed ^ u64::from(*word)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    }
    scramble(mixed)
}

/// The SplitMix64 finalizer (Steele, Lea and Flood, 2014): every input bit affects every output bit.
pub const fn scramble(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
