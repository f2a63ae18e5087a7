//! Cryptographically secure random numbers from the kernel, and the arithmetic that other generators and hashes share.

use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

/// Returns a hash with a secret key. Processes have the same key if their parent has called this before the fork.
pub fn secret_hash(value: &impl Hash) -> u64 {
    static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEYS.hash_one(value)
}

/// Returns a seed for a generator of pseudo-random numbers.
pub fn seed() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Fills `bytes` with random data.
///
/// # Panics
/// The kernel has no random numbers: a predictable key would be worse.
pub fn fill(bytes: &mut [u8]) {
    if let Err(error) = getrandom::fill(bytes) {
        panic!("the system has no random numbers: {error}");
    }
}

/// Random number from 0 to below 1.
pub fn uniform() -> f64 {
    fraction(seed())
}

/// Converts 64 evenly distributed bits to a number from 0 to below 1.
#[inline]
pub fn fraction(bits: u64) -> f64 {
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}

/// Makes each bit of the result depend on all bits of the argument (the last step of SplitMix64).
#[inline]
pub fn mix(bits: u64) -> u64 {
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
