//! Mean that decays with time, packed into one word so that it is always read and written as a whole.
//!
//! The word holds the mean (an f32 without sign, 16 bits of mantissa), its weight in samples (12.4 bits) and
//! the time of its last update (24 bits, ticks of 8.2 ms, which wrap after 38 hours). Any word is valid; 0
//! has no samples.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum weight of a mean, in samples.
pub(super) const MAX_WEIGHT: f32 = 4095.0;
const TICK_BITS: u32 = 13;
const TIME_MASK: u64 = (1 << 24) - 1;
const LARGEST: f32 = 1e15;

/// A decoded word.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Mean {
    /// Never negative, finite.
    pub(super) mean: f32,
    /// In samples, at the last update.
    pub(super) weight: f32,
    tick: u32,
}

impl Mean {
    #[inline(always)]
    pub(super) fn decode(word: u64) -> Mean {
        let bits = ((word >> 40) as u32) << 7;
        let mean = f32::from_bits(bits);
        let weight = (((word >> 24) & 0xffff) as f32 / 16.0).min(MAX_WEIGHT);
        if mean.is_finite() && mean <= LARGEST {
            Mean { mean, weight, tick: (word & TIME_MASK) as u32 }
        } else {
            Mean::default()
        }
    }

    #[inline(always)]
    pub(super) fn encode(self) -> u64 {
        // Round to the 16 bits that are kept: truncation would lose small steps upwards but not downwards.
        let bits = (self.mean.clamp(0.0, LARGEST).to_bits() + (1 << 6)) >> 7;
        // `round` would call the C library, several times for each statement.
        let weight = u64::from((self.weight.clamp(0.0, MAX_WEIGHT) * 16.0 + 0.5) as u16);
        (u64::from(bits) << 40) | (weight << 24) | (u64::from(self.tick) & TIME_MASK)
    }

    #[inline(always)]
    pub(super) fn load(word: &AtomicU64) -> Mean {
        Mean::decode(word.load(Ordering::Relaxed))
    }

    /// Returns a mean that was updated now.
    #[inline(always)]
    pub(super) fn new(mean: f32, weight: f32, now: u64) -> Mean {
        Mean {
            mean: if mean.is_finite() { mean } else { 0.0 },
            weight,
            tick: ((now >> TICK_BITS) & TIME_MASK) as u32,
        }
    }

    /// Returns the decayed weight in samples, with the time constant `memory` in microseconds.
    #[inline(always)]
    pub(super) fn weight_at(&self, now: u64, time_constant: f32) -> f32 {
        let age = (now >> TICK_BITS).wrapping_sub(u64::from(self.tick)) & TIME_MASK;
        // The last update can be slightly newer, if another worker read the clock later.
        if age == 0 || age > TIME_MASK / 2 {
            return self.weight;
        }
        self.weight * decay((age << TICK_BITS) as f32 / time_constant)
    }

    /// Returns the mean combined with `prior`, which counts as `prior_weight` samples.
    #[inline(always)]
    pub(super) fn with_prior(&self, prior: f32, prior_weight: f32, now: u64, time_constant: f32) -> f32 {
        let weight = self.weight_at(now, time_constant);
        (self.mean * weight + prior * prior_weight) / (weight + prior_weight)
    }

    /// Adds a sample; `keep` (0 to 1) is the part of the old weight that remains.
    #[inline(always)]
    fn with_sample(self, sample: f32, sample_weight: f32, keep: f32, now: u64, time_constant: f32) -> Mean {
        let old = self.weight_at(now, time_constant) * keep;
        let weight = old + sample_weight;
        Mean::new((self.mean * old + sample * sample_weight) / weight, weight, now)
    }
}

/// Adds a sample to the mean in a word. One of several concurrent updates may be lost.
#[inline(always)]
pub(super) fn add_sample(
    word: &AtomicU64,
    sample: f32,
    sample_weight: f32,
    keep: f32,
    now: u64,
    time_constant: f32,
) {
    if !sample.is_finite() || sample_weight <= 0.0 {
        return;
    }
    for _ in 0..3 {
        let old = word.load(Ordering::Relaxed);
        let new = Mean::decode(old).with_sample(sample, sample_weight, keep, now, time_constant).encode();
        if word.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            return;
        }
    }
}

/// Approximates e^-x for x ≥ 0 by the series of e^x: cheap, never negative, never more than 1.
#[inline]
pub(super) fn decay(x: f32) -> f32 {
    1.0 / (1.0 + x * (1.0 + x * (0.5 + x * (1.0 / 6.0))))
}
