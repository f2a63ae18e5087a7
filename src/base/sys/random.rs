//! Cryptographically secure random numbers from the kernel.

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
    let mut bytes = [0; 8];
    fill(&mut bytes);
    (u64::from_ne_bytes(bytes) >> 11) as f64 / (1_u64 << 53) as f64
}
