//! Execution times of reads in their original form, for all workers and tenants (`routing/statement/preparation.rs`).
//!
//! | | |
//! |---|---|
//! | Key | fingerprint, in all databases and search paths |
//! | Source | the first executions of each new route cache entry |
//! | End | with the program; newer times slowly replace older ones |
//! | If full | a text displaces the one in its cell, and workers then measure that one themselves |
//!
//! A wrong time only makes a worker try the prepared form too early or too late. It changes no answer.

use std::sync::atomic::Ordering::Relaxed;

use super::region::{Entries, Table, Word, region};

const CELLS: usize = 16_384;

/// Cap on the execution count. Beyond it, older executions gradually lose weight in the mean.
const MAX_COUNT: u8 = 32;

/// The mean of some executions.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MeanTime {
    pub count: u8,
    pub seconds: f32,
}

region! {
    /// Each word has 24 bits of a fingerprint, the count in 8 bits, and the seconds. Written by any worker.
    pub struct OriginalTimes(_) {
        words: Table<Word> = [CELLS],
    }
}

impl OriginalTimes {
    /// Returns what is known about the text with this fingerprint.
    pub fn get(&self, text: u64) -> MeanTime {
        let word = self.words.with(text as usize % CELLS, |word| word.get());
        if word >> 40 == text >> 40 {
            MeanTime { count: (word >> 32) as u8, seconds: f32::from_bits(word as u32) }
        } else {
            MeanTime::default()
        }
    }

    /// Adds an execution time. A concurrent update by another worker may be lost.
    pub fn add(&self, text: u64, seconds: f32) {
        let known = self.get(text);
        let count = known.count.min(MAX_COUNT - 1) + 1;
        let mean = known.seconds + (seconds - known.seconds) / f32::from(count);
        let new = (text >> 40 << 40) | (u64::from(count) << 32) | u64::from(mean.to_bits());
        self.words.with(text as usize % CELLS, |word| word.store(new, Relaxed));
    }
}
