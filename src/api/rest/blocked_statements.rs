//! Report on blocked statements.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::admin::{self, BlockReport};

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
    let row = |BlockReport { fingerprint, reason, blocked_at }| BlockedStatement {
        fingerprint: fingerprint.to_string(),
        reason,
        blocked_at,
    };
    Ok(BlockedStatements {
        statements: admin::blocked_statements(&view.admin).into_iter().map(row).collect(),
    })
}
