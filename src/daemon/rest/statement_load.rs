//! The load of each statement between two samples of the history.
//!
//! Workers count a call at its end. Eight calls of a minute would thus cause no load while they fill a pool, and an absurd
//! one afterwards. So running calls are counted in advance: if more sessions run a statement than have completed it since the
//! last sample, each further one counts for the whole interval. When the calls end, that time is deducted from theirs.

use std::collections::HashMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use admin::{Context, StatementFingerprint, StatementKey};

/// Number of statements in a sample.
const MAX_STATEMENTS: usize = 20;

/// Load of a statement between two measurements.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct StatementLoad {
    /// `FINGERPRINT USER@DATABASE`.
    pub statement: String,
    /// Completed calls per second.
    pub calls: f64,
    /// Seconds of completed and running calls per second.
    pub load: f64,
}

/// A statement with its calls and seconds in one interval.
pub(super) type MeasuredLoad = (StatementKey, u64, f64);

/// What the samples so far have counted of a statement.
#[derive(Clone, Copy, Default)]
struct Counted {
    calls: u64,
    seconds: f64,
    /// Seconds that were counted for calls that still run.
    advance: f64,
}

impl Counted {
    /// Takes the totals of the workers after `interval` seconds. Returns the new calls and seconds.
    fn update(&mut self, calls: u64, seconds: f64, running: u64, interval: f64) -> (u64, f64) {
        let new_calls = calls.saturating_sub(self.calls);
        let completed = (seconds - self.seconds).max(0.0);
        let deducted = completed.min(self.advance);
        let unfinished = running.saturating_sub(new_calls) as f64 * interval;
        let advance = if running == 0 { 0.0 } else { self.advance - deducted + unfinished };
        *self = Counted { calls, seconds, advance };
        (new_calls, completed - deducted + unfinished)
    }
}

/// The counts at a sample. An entry ends with the row of its statement.
#[derive(Default)]
pub(super) struct LoadCounts(HashMap<StatementKey, Counted>);

impl LoadCounts {
    /// Returns the statements of the `interval` seconds since these counts, the busiest first, and the next counts.
    pub(super) fn measure(&self, context: &Context<'_>, interval: f64) -> (Vec<MeasuredLoad>, LoadCounts) {
        let running = admin::running_calls(context);
        let times = admin::statement_times(context);
        let mut next = HashMap::with_capacity(times.len());
        let mut busiest = Vec::new();
        for (key, (calls, micros)) in times {
            let running = running.get(&key).copied().unwrap_or(0);
            let mut counted = self.0.get(&key).copied().unwrap_or_default();
            let (calls, seconds) = counted.update(calls, micros as f64 / 1e6, running, interval);
            if calls > 0 || running > 0 {
                busiest.push((key, calls, seconds));
            }
            next.insert(key, counted);
        }
        busiest.sort_unstable_by(|one, other| other.2.total_cmp(&one.2).then(one.0.0.cmp(&other.0.0)));
        (busiest, LoadCounts(next))
    }
}

/// Returns the name of a statement in reports: `FINGERPRINT USER@DATABASE`.
pub(super) fn statement_name((fingerprint, user, database): &StatementKey) -> String {
    format!("{} {user}@{database}", StatementFingerprint(*fingerprint))
}

/// Returns the first statements that [`LoadCounts::measure`] has found, with their rates.
pub(super) fn busiest(loads: &[MeasuredLoad], interval: f64) -> Vec<StatementLoad> {
    let load = |(key, calls, seconds): &MeasuredLoad| StatementLoad {
        statement: statement_name(key),
        calls: (*calls as f64 * 1e3 / interval).round() / 1e3,
        load: (seconds * 1e6 / interval).round() / 1e6,
    };
    loads.iter().take(MAX_STATEMENTS).map(load).collect()
}

#[test]
fn long_calls_count_while_they_run_and_only_once() {
    let mut long = Counted::default();
    let samples = [(0, 0.0, 8), (0, 0.0, 8), (8, 96.0, 0)];
    let loads = samples.map(|(calls, seconds, running)| long.update(calls, seconds, running, 5.0));
    assert_eq!(loads, [(0, 40.0), (0, 40.0), (8, 16.0)]);
    assert_eq!(Counted::default().update(1000, 1.0, 3, 5.0), (1000, 1.0), "short calls");
}
