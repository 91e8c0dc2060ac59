//! Random numbers and ids from the operating system.

/// Returns a random number from the operating system, so that ids do not repeat in forked or restored
/// processes.
pub(crate) fn random_u64() -> u64 {
    let [number] = random_u64s();
    number
}

/// Like [`random_u64`], for several numbers with one system call.
pub(crate) fn random_u64s<const N: usize>() -> [u64; N] {
    let mut numbers = [[0; 8]; N];
    fill_random(numbers.as_flattened_mut());
    numbers.map(u64::from_be_bytes)
}

/// Returns a random 16-byte id from the operating system.
pub(crate) fn random_id() -> [u8; 16] {
    let mut bytes = [0; 16];
    fill_random(&mut bytes);
    bytes
}

pub(crate) fn fill_random(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("the operating system provides random bytes");
}
