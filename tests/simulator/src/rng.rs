//! Helpers for random choices.

use synod_coordinator_core::random::Random;

/// Maps a random number to an index into a list of `count` entries.
pub(crate) fn index_of(number: u64, count: usize) -> usize {
    usize::try_from(number % count as u64).expect("an index fits in usize")
}

pub(crate) fn random_index(random: &mut Random, count: usize) -> usize {
    index_of(random.between(0, count as u64 - 1), count)
}

pub(crate) fn pick<T: Clone>(random: &mut Random, list: &[T]) -> T {
    list[random_index(random, list.len())].clone()
}

pub(crate) fn random_u32(random: &mut Random, low: u32, high: u32) -> u32 {
    u32::try_from(random.between(low.into(), high.into())).expect("the result lies between two u32 bounds")
}
