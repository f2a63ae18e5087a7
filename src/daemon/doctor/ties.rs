//! Names the reads that a server plans each time, because their rows may tie under a limit.

use serde::Deserialize;

use routing::statement::preparation::LONG_READ;
use state::shm::Unprepared;

/// Fewest planned calls of a statement that is named.
const MIN_CALLS: u64 = 100;

/// Number of statements that are named.
const MAX_NAMED: usize = 5;

/// A row of the report on statements.
#[derive(Debug, Deserialize)]
pub struct LiveStatement {
    fingerprint: Option<String>,
    database: String,
    calls: u64,
    p50_ms: Option<f64>,
    not_prepared: Option<LiveCause>,
}

#[derive(Debug, Deserialize)]
struct LiveCause {
    name: String,
    calls: u64,
}

/// Returns the advice for the first statements that would gain from a kept plan.
pub(super) fn notes(statements: &[LiveStatement]) -> Vec<String> {
    statements.iter().filter_map(note).take(MAX_NAMED).collect()
}

fn note(statement: &LiveStatement) -> Option<String> {
    let fingerprint = statement.fingerprint.as_ref()?;
    let cause = statement.not_prepared.as_ref()?;
    let has_ties = [Unprepared::Ties, Unprepared::Limit].map(|it| it.to_string()).contains(&cause.name);
    let is_frequent = cause.calls >= MIN_CALLS.max(statement.calls / 10);
    let is_short = statement.p50_ms? < f64::from(LONG_READ) * 1e3;
    if !(has_ties && is_frequent && is_short) {
        return None;
    }
    Some(format!(
        "statement {fingerprint} in database {:?} was planned {} times, because its rows may tie. End its ORDER BY \
         with the primary key. Or, if no client reads it in pages: bctl rules set --statement {fingerprint} --allow-ties",
        statement.database, cause.calls
    ))
}
