//! Reports on rules and blocked statements.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::admin::{self, RuleReport};

/// Rules for statements.
#[derive(Serialize, JsonSchema)]
pub(super) struct StatementRules {
    /// List of rules.
    pub rules: Vec<RuleReport>,
}

pub(super) fn rules(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<StatementRules, ApiError> {
    Ok(StatementRules { rules: admin::statement_rules(&view.admin) })
}

/// Blocked statement.
#[derive(Serialize, JsonSchema)]
pub(super) struct BlockedStatement {
    /// Fingerprint of the statement, equal for all literals.
    pub fingerprint: String,
    /// Reason, which clients get with the error.
    pub reason: String,
    /// Time of the command (unix seconds).
    pub blocked_at: u64,
}

/// Statements that operators have blocked.
#[derive(Serialize, JsonSchema)]
pub(super) struct BlockedStatements {
    /// List of statements.
    pub statements: Vec<BlockedStatement>,
}

pub(super) fn blocked_statements(
    view: &ReportContext<'_>,
    _: &MatchedEndpoint,
) -> Result<BlockedStatements, ApiError> {
    let row = |rule: RuleReport| BlockedStatement {
        fingerprint: rule.fingerprint.unwrap_or_default(),
        reason: rule.reason,
        blocked_at: rule.created_at,
    };
    Ok(BlockedStatements {
        statements: admin::blocked_statements(&view.admin).into_iter().map(row).collect(),
    })
}
