//! Statistics by statement, as a report and as metrics.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::prometheus_text::Page;
use super::request::MatchedEndpoint;
use admin::{Context, StatementReport};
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
    let mut statements = admin::statements(&view.admin);
    statements.truncate(limit.unwrap_or(usize::MAX));
    Ok(Statements { statements, own_errors: view.admin.segment.failures.own_errors() })
}

/// Earlier total times, so that a new expensive statement gets metrics at once.
#[derive(Default)]
pub(super) struct EarlierTimes {
    older: BTreeMap<[String; 3], f64>,
    newer: BTreeMap<[String; 3], f64>,
    copied_at: Option<SystemTime>,
}

impl EarlierTimes {
    /// Returns the statements with the most time since the older copy.
    fn select(&mut self, mut all: Vec<StatementReport>, now: SystemTime) -> Vec<StatementReport> {
        let key = |it: &StatementReport| labels(it).map(|(_, value)| value.to_owned());
        all.retain(|it| it.fingerprint.is_some());
        if self.copied_at.is_none_or(|at| clock::distance(at, now) >= COPY_INTERVAL) {
            self.older =
                std::mem::replace(&mut self.newer, all.iter().map(|it| (key(it), it.total_ms)).collect());
            self.copied_at = Some(now);
        }
        all.sort_by_cached_key(|it| (self.older.get(&key(it)).unwrap_or(&0.0) - it.total_ms) as i64);
        all.truncate(WITH_METRICS);
        all
    }
}

fn labels(statement: &StatementReport) -> [(&str, &str); 3] {
    let fingerprint = statement.fingerprint.as_deref().unwrap_or_default();
    [("fingerprint", fingerprint), ("database", &statement.database), ("user", &statement.user)]
}

/// Appends the metrics of the statements with the most recent time.
pub(super) fn statement_metrics(page: &mut Page, context: &Context<'_>, earlier: &mut EarlierTimes) {
    let statements = earlier.select(admin::statements(context), clock::from_unix_seconds(context.now));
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
        let row = |number: u32, total_ms| StatementReport {
            fingerprint: Some(number.to_string()),
            total_ms,
            ..Default::default()
        };
        let mut earlier = EarlierTimes::default();
        let mut all = (0..50).map(|it| row(it, 1e9)).collect::<Vec<_>>();
        assert_eq!(earlier.select(all.clone(), SystemTime::UNIX_EPOCH).len(), WITH_METRICS);
        all.push(row(50, 9.0));
        assert_eq!(earlier.select(all, SystemTime::UNIX_EPOCH + COPY_INTERVAL)[0], row(50, 9.0));
    }
}
