//! Report on the errors that clients have received, by SQLSTATE, user, database and statement.

use std::cmp::Reverse;
use std::collections::HashMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::{Context, StatementFingerprint, statement_texts};
use base::report::report;
use state::shm::{ErrorGroup, FixedStr};

/// Names of frequent SQLSTATEs of PostgreSQL and pgbalancer, each before the name of its class.
const CONDITIONS: &[(&str, &str)] = &[
    ("08006", "connection failure"),
    ("08007", "transaction resolution unknown"),
    ("08P01", "protocol violation"),
    ("08", "connection exception"),
    ("0A", "feature not supported"),
    ("21", "cardinality violation"),
    ("22001", "string data right truncation"),
    ("22003", "numeric value out of range"),
    ("22012", "division by zero"),
    ("22P02", "invalid text representation"),
    ("22", "data exception"),
    ("23502", "not null violation"),
    ("23503", "foreign key violation"),
    ("23505", "unique violation"),
    ("23514", "check violation"),
    ("23", "integrity constraint violation"),
    ("25006", "read-only transaction"),
    ("25P02", "in failed transaction"),
    ("25P03", "idle in transaction timeout"),
    ("25", "invalid transaction state"),
    ("26", "invalid statement name"),
    ("28P01", "invalid password"),
    ("28", "invalid authorization"),
    ("34", "invalid cursor name"),
    ("3D", "invalid database name"),
    ("3F", "invalid schema name"),
    ("40001", "serialization failure"),
    ("40P01", "deadlock detected"),
    ("40", "transaction rollback"),
    ("42501", "insufficient privilege"),
    ("42601", "syntax error"),
    ("42703", "undefined column"),
    ("42883", "undefined function"),
    ("42P01", "undefined table"),
    ("42", "syntax error or access rule violation"),
    ("53100", "disk full"),
    ("53200", "out of memory"),
    ("53300", "too many connections"),
    ("53Q01", "no server connection in time"),
    ("53", "insufficient resources"),
    ("54", "program limit exceeded"),
    ("55P03", "lock not available"),
    ("55", "object not in prerequisite state"),
    ("57014", "query canceled"),
    ("57B01", "blocked by an operator"),
    ("57P03", "cannot connect now"),
    ("57", "operator intervention"),
    ("58", "system error"),
    ("P0", "PL/pgSQL error"),
    ("XX", "internal error"),
];

report! {
    /// Errors with the same SQLSTATE, user, database and statement.
    pub struct ErrorReport {
        /// Error code.
        sqlstate: String => bctl(1, "SQLSTATE"),
        /// Name of the code or its class; null for a rare class.
        condition: Option<&'static str> => bctl(2, "Condition").major(),
        /// Number of errors.
        count: u64 => bctl(3, "Count").major(),
        /// Time of the first error (unix seconds).
        first_at: u64 => bctl(4, "First").minor().time(),
        /// Time of the last error (unix seconds).
        last_at: u64 => bctl(5, "Last").time(),
        /// User name; null before the login.
        user: Option<String> => bctl(6, "User"),
        /// Database name; null before the login.
        database: Option<String> => bctl(7, "Database"),
        /// Fingerprint of the statement; null if it is unknown, or if the error has ended the session.
        fingerprint: Option<String> => bctl(8, "Fingerprint").minor(),
        /// Text without literals; null without the role operator, or if the statistics lack the statement.
        text: Option<String> => bctl(9, "Statement").major(),
    }
}

/// Errors that clients of this instance have received since its start.
#[derive(Serialize, JsonSchema)]
pub struct ErrorList {
    /// Groups of errors, the most recent first.
    pub errors: Vec<ErrorReport>,
    /// Further errors, in groups that newer groups have displaced.
    pub displaced: u64,
}

/// Returns the groups of errors that the request may see.
pub fn errors(context: &Context<'_>) -> ErrorList {
    // The total is read first, so that a new error does not look displaced.
    let mut displaced = context.segment.errors.total();
    let statement = |group: &ErrorGroup| (group.fingerprint, group.user, group.database);
    let mut sums = HashMap::new();
    for group in context.segment.errors.all() {
        displaced = displaced.saturating_sub(group.count);
        let sum = sums.entry((group.sqlstate, statement(&group))).or_insert(ErrorGroup { count: 0, ..group });
        sum.count += group.count;
        sum.first_at = sum.first_at.min(group.first_at);
        sum.last_at = sum.last_at.max(group.last_at);
    }
    let mut groups: Vec<_> =
        sums.into_values().filter(|group| context.may_see(group.user.as_str())).collect();
    groups
        .sort_by_cached_key(|it| (Reverse((it.last_at, it.count)), it.fingerprint, it.sqlstate.to_string()));
    let texts = statement_texts(context, groups.iter().map(statement).collect());
    let name = |name: FixedStr<64>| (!name.is_empty()).then(|| name.to_string());
    let report = |group: &ErrorGroup| ErrorReport {
        sqlstate: group.sqlstate.to_string(),
        condition: CONDITIONS
            .iter()
            .find(|(prefix, _)| group.sqlstate.as_str().starts_with(prefix))
            .map(|&(_, name)| name),
        count: group.count,
        first_at: group.first_at,
        last_at: group.last_at,
        user: name(group.user),
        database: name(group.database),
        fingerprint: (group.fingerprint != 0).then(|| StatementFingerprint(group.fingerprint).to_string()),
        text: texts.get(&statement(group)).cloned(),
    };
    ErrorList { errors: groups.iter().map(report).collect(), displaced }
}
