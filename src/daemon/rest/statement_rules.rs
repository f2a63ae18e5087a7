//! Reports on rules and blocked statements.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use admin::{BlockedStatement, RuleReport};

/// Rules for statements.
#[derive(Serialize, JsonSchema)]
pub(super) struct StatementRules {
    /// List of rules.
    pub rules: Vec<RuleReport>,
}

pub(super) fn rules(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<StatementRules, ApiError> {
    Ok(StatementRules { rules: admin::statement_rules(&view.admin) })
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
    Ok(BlockedStatements { statements: admin::blocked_statements(&view.admin) })
}
