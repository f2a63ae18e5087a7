//! Recent number of statements per second.

use std::collections::VecDeque;
use std::time::Instant;

/// Number of samples, one per second.
const MAX_SAMPLES: usize = 11;

#[derive(Default)]
pub(super) struct StatementRate {
    samples: VecDeque<(Instant, u64)>,
}

impl StatementRate {
    /// Adds a sample: the total number of statements so far.
    pub(super) fn add_sample(&mut self, total: u64, now: Instant) {
        if self.samples.len() >= MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((now, total));
    }

    /// Statements per second since the oldest sample.
    pub(super) fn rate(&self) -> f64 {
        let Some((from, before)) = self.samples.front() else { return 0.0 };
        let Some((to, after)) = self.samples.back() else { return 0.0 };
        let seconds = to.saturating_duration_since(*from).as_secs_f64();
        if seconds > 0.0 { after.saturating_sub(*before) as f64 / seconds } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rate_covers_the_last_ten_seconds() {
        let start = Instant::now();
        let mut meter = StatementRate::default();
        assert_eq!(meter.rate(), 0.0);
        for second in 0..30 {
            let total = if second < 10 { second * 100 } else { 1000 + (second - 10) * 5 };
            meter.add_sample(total, start + Duration::from_secs(second));
        }
        assert_eq!(meter.rate(), 5.0);
    }
}
