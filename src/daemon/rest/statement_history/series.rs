//! The chart of one statement: a fixed number of points for each range. Intervals without calls take no memory.

use std::collections::VecDeque;
use std::time::SystemTime;

use schemars::JsonSchema;
use serde::Serialize;

use super::super::history::{HOUR, SAMPLE_SECONDS, rounded};
use super::detector::{Calls, DAY};
use base::sys::clock;

/// Range and interval of each resolution, in seconds.
const RESOLUTIONS: [(u64, u64); 3] = [(900, SAMPLE_SECONDS), (HOUR, 30), (DAY.as_secs(), 360)];

/// Measurements of one statement. The lists are empty if it has none in the range.
#[derive(Default, Serialize, JsonSchema)]
pub(in crate::rest) struct StatementHistory {
    /// Seconds between two measurements.
    pub interval: u64,
    /// Times of the measurements (unix seconds).
    pub at: Vec<u64>,
    /// Typical duration (geometric mean) in milliseconds; null without calls on a server.
    pub duration_ms: Vec<Option<f64>>,
    /// Completed calls per second.
    pub calls: Vec<f64>,
    /// Seconds of completed and running calls per second.
    pub load: Vec<f64>,
}

/// Sums of one interval.
#[derive(Clone, Copy, Default)]
struct Point {
    /// Unix time, divided by the interval.
    number: u32,
    calls: f32,
    seconds: f32,
    timed_calls: f32,
    log_sum: f32,
}

/// The points of each resolution: at most 13 kB.
#[derive(Default)]
pub(super) struct Series([VecDeque<Point>; RESOLUTIONS.len()]);

impl Series {
    /// Adds the sample at `now`. `timed`: those of its calls that have a duration.
    pub(super) fn add(&mut self, now: SystemTime, calls: u64, seconds: f64, timed: Calls) {
        for (points, (range, interval)) in self.0.iter_mut().zip(RESOLUTIONS) {
            let number = (clock::to_unix_seconds(now) / interval) as u32;
            let length = (range / interval) as u32;
            // The clock may be set back.
            while points.pop_back_if(|point| point.number > number).is_some() {}
            while points.pop_front_if(|point| number - point.number >= length).is_some() {}
            let sum = points.pop_back_if(|point| point.number == number).unwrap_or_default();
            points.push_back(Point {
                number,
                calls: sum.calls + calls as f32,
                seconds: sum.seconds + seconds as f32,
                timed_calls: sum.timed_calls + timed.count as f32,
                log_sum: sum.log_sum + timed.log_sum as f32,
            });
        }
    }

    /// Returns the `range` seconds up to the sample at `now`, from the first point on.
    pub(super) fn report(&self, now: SystemTime, range: u64) -> StatementHistory {
        let second = clock::to_unix_seconds(now);
        // A new statement has its whole past in a finer resolution.
        let [.., (_, longest)] = RESOLUTIONS;
        let [.., day] = &self.0;
        let age = day.front().map_or(0, |point| second.saturating_sub(u64::from(point.number) * longest));
        let range = range.min(age + SAMPLE_SECONDS).min(DAY.as_secs());
        let fitting = self.0.iter().zip(RESOLUTIONS).find(|(_, (kept, _))| range <= *kept);
        let (points, interval) = fitting.map_or((day, longest), |(points, (_, interval))| (points, interval));
        let mut report = StatementHistory { interval, ..StatementHistory::default() };
        let last = second / interval;
        let mut points =
            points.iter().filter(|it| u64::from(it.number) + range.div_ceil(interval) > last).peekable();
        for number in points.peek().map_or(u64::MAX, |point| point.number.into())..=last {
            let point =
                points.next_if(|point| u64::from(point.number) == number).copied().unwrap_or_default();
            // The last interval has only a part of its samples.
            let seconds = interval.min((second / SAMPLE_SECONDS + 1) * SAMPLE_SECONDS - number * interval);
            let timed = Calls { count: point.timed_calls as u64, errors: 0, log_sum: point.log_sum.into() };
            report.at.push(number * interval + seconds - SAMPLE_SECONDS + second % SAMPLE_SECONDS);
            report.duration_ms.push(timed.typical_ms().map(rounded));
            report.calls.push(rounded(f64::from(point.calls) / seconds as f64));
            report.load.push(rounded(f64::from(point.seconds) / seconds as f64));
        }
        report
    }
}

#[test]
fn two_days_keep_one_day_with_correct_rates() {
    let mut series = Series::default();
    let end = 2 * DAY.as_secs() + 42;
    for now in (2..=end).step_by(5) {
        series.add(
            clock::from_unix_seconds(now),
            10,
            5.0,
            Calls { count: 10, errors: 0, log_sum: 10.0 * 3f64.ln() },
        );
    }
    assert_eq!(series.0.each_ref().map(VecDeque::len), [180, 120, 240]);
    for (range, points) in [(900, 180), (HOUR, 120), (6 * HOUR, 60), (u64::MAX, 240)] {
        let report = series.report(clock::from_unix_seconds(end), range);
        assert_eq!((report.calls, report.at.last()), (vec![2.0; points], Some(&end)));
        assert_eq!(report.duration_ms, vec![Some(3.0); points]);
    }
    assert_eq!(series.report(clock::from_unix_seconds(end + 5), 10).duration_ms, [Some(3.0), None]);
    assert!(series.report(clock::from_unix_seconds(end), 0).at.is_empty());
}
