//! A fast non-cryptographic digest, and hash table helpers that use it.
//!
//! The digest is deterministic across replicas and runs. It detects accidents, not attacks: a client that
//! chooses colliding gtids can slow the replicas down, as it can by filling the outcome table.

use hashbrown::HashTable;

/// Adds a word to a digest.
pub(super) const fn mix(digest: u64, word: u64) -> u64 {
    let mixed = (digest.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ mixed >> 32
}

/// Adds bytes to a digest as little-endian words, padding the last word with zeros.
#[inline]
pub(super) fn mix_bytes(digest: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let digest = words
        .iter()
        .map(|word| u64::from_le_bytes(*word))
        .fold(digest, mix);
    let last = rest
        .iter()
        .rev()
        .fold(0, |word, byte| word << 8 | u64::from(*byte));
    if rest.is_empty() {
        digest
    } else {
        mix(digest, last)
    }
}

/// Hashes an id for use in a hash table.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the id is deliberately split into halves"
)]
pub(super) const fn hash_of(id: u128) -> u64 {
    mix(mix(0, (id >> 64) as u64), id as u64)
}

/// Inserts an element that is not in the table yet.
#[inline]
pub(super) fn insert_new<T>(table: &mut HashTable<T>, hash: u64, element: T, hash_of: impl Fn(&T) -> u64) {
    // Growing rehashes every element, so a table with more than a few elements skips the small sizes.
    if table.len() == table.capacity() && !table.is_empty() {
        table.reserve(table.len().max(128), &hash_of);
    }
    table.insert_unique(hash, element, hash_of);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// J9: replicas of different versions compare their digests.
    #[test] // Covers J9.
    fn bytes_count_as_little_endian_words() {
        let bytes = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];
        let first = mix(5, 0x0807_0605_0403_0201);
        assert_eq!(mix_bytes(5, &[]), 5);
        assert_eq!(mix_bytes(5, &bytes[..8]), first);
        assert_eq!(mix_bytes(5, &bytes), mix(first, 0x0a09));
    }
}
