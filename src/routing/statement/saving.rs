//! Estimates the time that the prepared form of one read saves, for the report in `admin/gain.rs`. Pure.
//!
//! Each prepared execution is compared with the typical time of the original text in its last measurement. A lock or a busy host can
//! delay either form, and one such delay would outweigh a thousand executions. So the times of both forms are cut off at
//! [`OUTLIER`] times the usual one. The cut time counts as a loss only if `preparation` concludes that the plan was slower.

use std::time::Duration;

/// Factor above which a time is taken for a delay.
const OUTLIER: f32 = 3.0;

/// Fewest times whose median ignores a delay, and most times that are kept.
const MIN_SAMPLES: usize = 3;
const MAX_SAMPLES: usize = 16;

/// The time of one kind of request without preparation, in seconds.
#[derive(Clone, Debug, Default)]
struct Baseline {
    /// Result of the last measurement; 0: unknown.
    typical: f32,
    samples: Vec<f32>,
}

impl Baseline {
    fn add(&mut self, time: f32) {
        if self.samples.len() < MAX_SAMPLES {
            self.samples.push(time);
        }
    }

    /// Turns the samples into the typical time; `otherwise` applies if they are too few.
    fn renew(&mut self, otherwise: f32) {
        let mut samples = std::mem::take(&mut self.samples);
        samples.sort_unstable_by(f32::total_cmp);
        self.typical = match samples.len() {
            ..MIN_SAMPLES => otherwise,
            count => {
                let limit = OUTLIER * samples[(count - 1) / 2];
                samples.iter().map(|time| time.min(limit)).sum::<f32>() / count as f32
            }
        };
    }

    /// Returns the microseconds that a request with this time has saved, and the seconds that were cut off.
    fn compare(&self, time: f32) -> (i64, f32) {
        let counted = time.min(OUTLIER * self.typical);
        (((self.typical - counted) * 1e6) as i64, time - counted)
    }
}

/// The baselines of one plan, and its losses.
#[derive(Clone, Debug, Default)]
pub struct Saving {
    execution: Baseline,
    /// For clients that send Parse and Describe as a separate request.
    description: Baseline,
    /// Seconds that were cut off, and have no known cause yet.
    delays: f32,
    /// Seconds that a slower plan has cost, until they are counted.
    loss: f32,
}

impl Saving {
    pub(super) fn note_original(&mut self, seconds: f32) {
        self.execution.add(seconds);
    }

    /// Records the time in which a server has parsed and described the original text.
    pub fn note_description(&mut self, time: Duration) {
        self.description.add(time.as_secs_f32());
    }

    /// Renews the baselines. `mean`: the seconds of an execution, which other workers may have measured.
    pub(super) fn end_measurement(&mut self, mean: f32) {
        self.execution.renew(mean);
        self.description.renew(self.description.typical);
    }

    /// Returns the microseconds that a prepared execution has saved; negative if it was slower.
    pub fn of_execution(&mut self, seconds: f32) -> i64 {
        let (saved, delay) = self.execution.compare(seconds);
        self.delays += delay;
        saved
    }

    /// Returns the microseconds that the description of a kept statement has saved.
    pub fn of_description(&self, time: Duration) -> i64 {
        self.description.compare(time.as_secs_f32()).0
    }

    pub(super) fn excuse_delays(&mut self) {
        self.delays = 0.0;
    }

    pub(super) fn blame_plan_for_delays(&mut self) {
        self.loss += std::mem::take(&mut self.delays);
    }

    /// Returns the time that a slower plan has cost since the last call, beyond the results of `of_execution`.
    #[inline]
    pub fn take_loss(&mut self) -> Option<Duration> {
        (self.loss > 0.0).then(|| Duration::from_secs_f32(std::mem::take(&mut self.loss)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statement::preparation::Preparation;

    /// Returns the estimated and the true milliseconds that 5,000 executions save. `micros`: of both forms, and of a delay.
    fn saved(micros: impl Fn(u64) -> [u64; 3]) -> [f64; 2] {
        let mut preparation = Preparation::default();
        let mut estimated = 0;
        let mut actual = 0;
        for number in 0..5000 {
            let [original, prepared, delay] = micros(number);
            if preparation.obstacle().is_some() {
                preparation.note_original(Duration::from_micros(original + delay), 1);
                estimated -= preparation.saving.take_loss().map_or(0, |loss| loss.as_micros() as i64);
            } else {
                estimated += preparation.note_prepared(Duration::from_micros(prepared + delay), 1, 7);
                actual += original as i64 - prepared as i64;
            }
        }
        [estimated, actual].map(|micros| micros as f64 / 1e3)
    }

    #[test]
    fn delays_of_either_form_hardly_change_the_estimate() {
        let [estimated, actual] = saved(|number| [1000, 300, if number % 100 == 4 { 90_000 } else { 0 }]);
        assert!(actual > 3000.0 && (estimated / actual - 1.0).abs() < 0.15, "{estimated} {actual}");
    }

    #[test]
    fn slower_plan_counts_in_full() {
        for prepared in [2000, 200_000] {
            let [estimated, actual] = saved(|_| [1000, prepared, 0]);
            assert!(actual < 0.0 && (estimated / actual - 1.0).abs() < 0.05, "{estimated} {actual}");
        }
    }
}
