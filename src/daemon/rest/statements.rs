//! Statistics by statement, as a report and as metrics.

use std::time::{Duration, SystemTime};

use foldhash::HashMap;
use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::prometheus_text::Page;
use super::request::MatchedEndpoint;
use admin::{Context, StatementKey, StatementReport};
use base::sys::clock;

/// Number of statements with metrics.
const WITH_METRICS: usize = 20;
/// Time between two copies of the total times.
const COPY_INTERVAL: Duration = Duration::from_secs(300);

/// Statistics of this instance since its start.
#[derive(Serialize, JsonSchema)]
pub(super) struct Statements {
    /// Statements, those with the most time first.
    pub statements: Vec<StatementReport>,
    /// Errors that pgbalancer itself has sent to clients.
    pub own_errors: u64,
}

pub(super) fn statements(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
) -> Result<Statements, ApiError> {
    let limit = matched.query_number("limit")?.and_then(|limit| usize::try_from(limit).ok());
    let statements = admin::statements(&view.admin, limit.unwrap_or(usize::MAX));
    Ok(Statements { statements, own_errors: view.admin.segment.failures.own_errors() })
}

/// Earlier total times, so that a new expensive statement gets metrics at once.
#[derive(Default)]
pub(super) struct EarlierTimes {
    older: HashMap<StatementKey, f64>,
    newer: HashMap<StatementKey, f64>,
    copied_at: Option<SystemTime>,
}

impl EarlierTimes {
    /// Returns the statements with the most time since the older copy. `total_ms` returns the key and the time of a statement.
    fn select<'a, T>(
        &mut self,
        all: &'a [T],
        total_ms: impl Fn(&T) -> (StatementKey, f64),
        now: SystemTime,
    ) -> Vec<&'a T> {
        if self.copied_at.is_none_or(|at| clock::distance(at, now) >= COPY_INTERVAL) {
            self.older = std::mem::replace(&mut self.newer, all.iter().map(&total_ms).collect());
            self.copied_at = Some(now);
        }
        let mut selected: Vec<&T> = all.iter().collect();
        selected.sort_by_cached_key(|it| {
            let (key, total) = total_ms(it);
            (self.older.get(&key).unwrap_or(&0.0) - total) as i64
        });
        selected.truncate(WITH_METRICS);
        selected
    }
}

fn labels(statement: &StatementReport) -> [(&str, &str); 3] {
    let fingerprint = statement.fingerprint.as_deref().unwrap_or_default();
    [("fingerprint", fingerprint), ("database", &statement.database), ("user", &statement.user)]
}

/// Appends the metrics of the statements with the most recent time.
pub(super) fn statement_metrics(page: &mut Page, context: &Context<'_>, earlier: &mut EarlierTimes) {
    let mut all = admin::tracked_statements(context);
    all.retain(|it| it.label.fingerprint != 0);
    let selected =
        earlier.select(&all, |it| (it.key(), it.total_ms()), clock::from_unix_seconds(context.now));
    let statements: Vec<StatementReport> = selected.into_iter().filter_map(|it| it.report(context)).collect();
    let mut metric = |name: &str, about: &str, value: fn(&StatementReport) -> f64| {
        page.family(name, "counter", about);
        statements.iter().for_each(|it| page.sample(name, &labels(it), value(it)));
    };
    let about = format!("Calls of the {WITH_METRICS} statements with the most time in the last minutes.");
    metric("statement_calls_total", &about, |it| it.calls as f64);
    metric("statement_errors_total", "Failed calls of a statement.", |it| it.errors as f64);
    metric("statement_rows_total", "Rows that a statement has returned or changed.", |it| it.rows as f64);
    metric("statement_seconds_total", "Time of a statement on servers.", |it| it.total_ms / 1e3);
    metric("statement_wait_seconds_total", "Time that a statement has waited for connections.", |it| {
        it.wait_ms / 1e3
    });
    let about = "Errors that pgbalancer itself has sent to clients.";
    page.metric("own_errors_total", "counter", about, context.segment.failures.own_errors());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_expensive_statement_gets_metrics() {
        let row = |number: u64, total_ms| ((number, "ann".into(), "db".into()), total_ms);
        let mut earlier = EarlierTimes::default();
        let mut all: Vec<(StatementKey, f64)> = (0..50).map(|it| row(it, 1e9)).collect();
        assert_eq!(earlier.select(&all, |it| *it, SystemTime::UNIX_EPOCH).len(), WITH_METRICS);
        all.push(row(50, 9.0));
        assert_eq!(*earlier.select(&all, |it| *it, SystemTime::UNIX_EPOCH + COPY_INTERVAL)[0], row(50, 9.0));
    }
}
