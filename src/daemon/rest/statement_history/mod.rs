//! The past of each statement: its chart (`series`), the comparison with that past (`detector`), and the results (`slowdowns`).
//!
//! The key is fingerprint, user and database. The source is the growth of the workers' statistics between two samples of the
//! history, so a call costs nothing. A past ends with the REST process. At most `max_tracked_statements` are kept: when a
//! further statement is called, the statement with the least recent load loses its past, unless it is slow. A statement with a
//! single call loses its past together with its row in the statistics, so that statements that never repeat leave nothing here.

mod detector;
mod series;
mod slowdowns;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use schemars::JsonSchema;
use serde::Serialize;

use detector::{Calls, Ddl, Detector, Noise};
use series::Series;
pub(super) use series::StatementHistory;
use slowdowns::Slowdowns;
pub use slowdowns::SlowerStatement;

use super::ReportContext;
use super::error::ApiError;
use super::history::{HOUR, rounded};
use super::request::MatchedEndpoint;
use super::statement_load::{MeasuredLoad, statement_name};
use admin::{Context, StatementKey};
use base::sys::clock;
use state::shm::{EventKind, EventRow, IncidentNote, Segment, StatementCount, StatementSlot, stable_hash};

/// Share of its recent load that a statement keeps with each sample. A third remains after ten minutes.
const LOAD_DECAY: f64 = 0.99;
/// Number of tables that a slowdown names.
const MAX_TABLES: usize = 3;

/// What a statement has done between two samples.
#[derive(Clone, Copy, Default)]
struct Activity {
    is_read: bool,
    /// All calls, and the seconds of completed and running ones.
    calls: u64,
    seconds: f64,
    timed: Calls,
}

#[derive(Default)]
struct Past {
    series: Series,
    detector: Detector,
    /// Recent calls. 10 ms count as one more call, as in the statistics of a worker.
    load: f64,
    /// All calls.
    calls: u64,
}

/// The totals of a row of a worker at the last sample.
#[derive(Clone, Copy, Default)]
struct RowTotals {
    key_hash: u64,
    timed: Calls,
}

/// The pasts of all statements.
#[derive(Default)]
pub(super) struct StatementPasts {
    /// By worker and row. A sum over the workers would shrink when one of them frees a row.
    rows: HashMap<(usize, usize), RowTotals>,
    pasts: HashMap<StatementKey, Past>,
    slowdowns: Slowdowns,
    sampled_at: Option<SystemTime>,
}

impl StatementPasts {
    /// Takes a sample, and returns the state of the incidents. `seconds`: time since the last sample, if there was one.
    pub(super) fn advance(
        &mut self,
        context: &Context<'_>,
        loads: &[MeasuredLoad],
        seconds: Option<u64>,
    ) -> Vec<IncidentNote> {
        let (mut activities, slots) = self.read_rows(context.segment);
        let Some(seconds) = seconds else { return Vec::new() };
        for (key, calls, seconds) in loads {
            let activity = activities.entry(*key).or_default();
            activity.calls = *calls;
            activity.seconds = *seconds;
        }
        let migrations = LazyCell::new(|| {
            let mut rows = context.segment.events.incidents();
            rows.retain(|row| row.kind == EventKind::Migration);
            rows
        });
        let find_ddl = |key: &StatementKey, (first, last): (SystemTime, SystemTime)| {
            let database = context.config.real_database(key.2.as_str());
            let is_near = |row: &&EventRow| {
                row.incident.subject.as_str() == database
                    && clock::from_unix_seconds(row.incident.started_at_millis / 1000) <= last
                    && clock::from_unix_seconds(row.incident.seen_at_millis / 1000) >= first
            };
            let tables = migrations.iter().filter(is_near).flat_map(EventRow::changed_tables);
            ddl_for(slots.get(key)?.text().as_str(), tables.collect())
        };
        let now = clock::from_unix_seconds(context.now);
        let notes = self.add_sample((now - Duration::from_secs(seconds), now), &activities, find_ddl);
        self.drop_single_calls();
        self.shrink_to(context.segment.sizes().statements);
        notes
    }

    /// Returns the calls that have ended since the last sample, and a row of each of their statements.
    fn read_rows(
        &mut self,
        segment: &Segment,
    ) -> (HashMap<StatementKey, Activity>, HashMap<StatementKey, StatementSlot>) {
        let mut activities = HashMap::<_, Activity>::new();
        let mut slots = HashMap::new();
        for worker in 0..segment.sizes().workers {
            for (row, slot) in segment.statements.slots(worker).enumerate() {
                let Some((label, totals)) = slot.read_unchanged(|| (slot.label(), slot.totals())) else {
                    continue;
                };
                let key = (label.fingerprint, label.user, label.database);
                let key_hash = stable_hash(&key);
                let count = totals.timed_calls();
                let known = self.rows.entry((worker, row)).or_default();
                if known.key_hash != key_hash || count < known.timed.count {
                    *known = RowTotals { key_hash, timed: Calls::default() };
                }
                if label.fingerprint == 0 || count == known.timed.count {
                    continue;
                }
                let errors = totals.get(StatementCount::Errors);
                let log_sum = totals.log_sum();
                let before = std::mem::replace(&mut known.timed, Calls { count, errors, log_sum });
                let activity = activities.entry(key).or_default();
                activity.is_read = label.is_read;
                activity.timed.add(Calls {
                    count: count - before.count,
                    errors: errors.saturating_sub(before.errors),
                    log_sum: log_sum - before.log_sum,
                });
                slots.insert(key, slot);
            }
        }
        (activities, slots)
    }

    fn add_sample(
        &mut self,
        (start, now): (SystemTime, SystemTime),
        activities: &HashMap<StatementKey, Activity>,
        find_ddl: impl Fn(&StatementKey, (SystemTime, SystemTime)) -> Option<Ddl>,
    ) -> Vec<IncidentNote> {
        self.sampled_at = Some(now);
        let mut durations = Vec::new();
        for (key, activity) in activities {
            let past = self.pasts.entry(*key).or_default();
            past.series.add(now, activity.calls, activity.seconds, activity.timed);
            past.load += activity.calls as f64 + activity.seconds * 100.0;
            past.calls += activity.calls;
            past.detector.is_read |= activity.is_read;
            durations.extend(past.detector.usual_ms().zip(activity.timed.typical_ms()));
        }
        let noise = Noise::of(&durations);
        for (key, past) in &mut self.pasts {
            past.load *= LOAD_DECAY;
            let calls = activities.get(key).map(|activity| activity.timed).unwrap_or_default();
            if let Some(end) =
                past.detector.advance((start, now), calls, &noise, |period| find_ddl(key, period))
            {
                self.slowdowns.end(key, end);
            } else if let Some(slowdown) = past.detector.slowdown() {
                self.slowdowns.update(key, slowdown);
            }
        }
        self.slowdowns.take_notes()
    }

    /// Drops the pasts of the statements that had at most one call, and have no row any more.
    fn drop_single_calls(&mut self) {
        let with_row: HashSet<u64> = self.rows.values().map(|row| row.key_hash).collect();
        self.pasts.retain(|key, past| {
            past.calls > 1 || past.detector.slowdown().is_some() || with_row.contains(&stable_hash(key))
        });
    }

    fn shrink_to(&mut self, limit: usize) {
        let Some(excess @ 1..) = self.pasts.len().checked_sub(limit) else { return };
        let calm = self.pasts.iter().filter(|(_, past)| past.detector.slowdown().is_none());
        let mut loads: Vec<_> = calm.map(|(key, past)| (past.load, *key)).collect();
        loads.sort_unstable_by(|one, other| one.0.total_cmp(&other.0));
        for (_, key) in loads.iter().take(excess) {
            self.pasts.remove(key);
        }
    }
}

/// Returns the changed tables that a statement names, or else the other changed tables.
fn ddl_for(text: &str, mut tables: Vec<&str>) -> Option<Ddl> {
    let words = || text.split(|letter: char| !letter.is_alphanumeric() && !matches!(letter, '_' | '$'));
    let is_in_text = |table: &&str| {
        words().any(|word| word.eq_ignore_ascii_case(table)) || text.contains(&format!("\"{table}\""))
    };
    let is_named = tables.iter().any(is_in_text);
    tables.retain(|table| !is_named || is_in_text(table));
    tables.sort_unstable();
    tables.dedup();
    (!tables.is_empty())
        .then(|| Ddl { tables: tables.into_iter().take(MAX_TABLES).map(str::to_owned).collect(), is_named })
}

/// Slowdowns of this instance.
#[derive(Serialize, JsonSchema)]
pub(super) struct SlowerStatements {
    /// Lasting slowdowns, the highest factor first; then the last 200 ended ones, the newest first.
    pub statements: Vec<SlowerStatement>,
}

pub(super) fn slower(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<SlowerStatements, ApiError> {
    let all = view.history.statements.borrow().slowdowns.all(clock::from_unix_seconds(view.admin.now));
    let texts = admin::statement_texts(&view.admin, all.iter().map(|(key, _)| *key).collect());
    let statements =
        all.into_iter().map(|(key, report)| SlowerStatement { text: texts.get(&key).cloned(), ..report });
    Ok(SlowerStatements { statements: statements.collect() })
}

pub(super) fn history(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
) -> Result<StatementHistory, ApiError> {
    let all = view.history.statements.borrow();
    let name = matched.query_text("statement");
    let range = matched.query_number("range")?.unwrap_or(HOUR);
    let found = all.pasts.iter().find(|(key, _)| name == Some(&statement_name(key)));
    Ok(found
        .map_or(&Series::default(), |(_, past)| &past.series)
        .report(all.sampled_at.unwrap_or(UNIX_EPOCH), range))
}
