//! Remembers which keys a cache has evicted, so that it can tell a statement that returns from one that it has never seen.
//!
//! This is the ghost queue of the 2Q algorithm (Johnson and Shasha, 1994). It keeps only 32 bits of a hash for each key. A
//! collision makes a new key look like a returning one, which costs a cache entry and nothing else.

use std::hash::{BuildHasher, Hash};

use foldhash::HashSet;
use foldhash::fast::RandomState;

/// The keys that were added last: at least `capacity` of them, and at most twice as many.
pub struct EvictedKeys {
    capacity: usize,
    hasher: RandomState,
    newer: HashSet<u32>,
    older: HashSet<u32>,
}

impl EvictedKeys {
    /// Creates an empty set, which allocates no memory yet.
    pub fn new(capacity: usize) -> EvictedKeys {
        EvictedKeys {
            capacity,
            hasher: RandomState::default(),
            newer: HashSet::default(),
            older: HashSet::default(),
        }
    }

    /// Adds a key. That may make the set forget its older half.
    pub fn add(&mut self, key: impl Hash) {
        if self.newer.len() >= self.capacity {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(self.hasher.hash_one(key) as u32);
    }

    /// True if the key was added recently.
    pub fn contains(&self, key: impl Hash) -> bool {
        let hash = self.hasher.hash_one(key) as u32;
        self.newer.contains(&hash) || self.older.contains(&hash)
    }
}

#[test]
fn last_keys_are_kept_and_old_ones_forgotten() {
    let mut keys = EvictedKeys::new(10);
    for key in 0..45_u64 {
        keys.add(key);
        assert!((key.saturating_sub(9)..=key).all(|recent| keys.contains(recent)));
    }
    assert!(!(0..25_u64).any(|old| keys.contains(old)));
}
