//! Rejects statements that an operator has blocked by their fingerprint.
//!
//! Nothing is checked while no statement is blocked.

use super::context::Ctx;
use crate::session::halt::Halt;
use crate::shm::{BlockedStatement, CountedFailure};
use crate::sql::ParsedQuery;

/// SQLSTATE of a blocked statement: of the class "operator intervention", and not used by PostgreSQL.
pub(crate) const BLOCKED_STATEMENT: &str = "57B01";

impl Ctx<'_> {
    /// True if the statement is blocked.
    #[inline]
    pub(crate) fn is_blocked_statement(&self, query: &ParsedQuery, text: &[u8]) -> bool {
        !self.shared.view.blocked_statements.is_empty() && find_block(self, query, text).is_some()
    }

    /// Returns the error for a blocked statement, and counts it.
    pub(crate) fn reject_blocked_statement(&self, query: &ParsedQuery, text: &[u8]) -> Halt {
        let reason = find_block(self, query, text).map(|blocked| blocked.reason.to_string());
        let text = match reason.filter(|reason| !reason.is_empty()) {
            Some(reason) => format!("this statement is blocked by an operator: {reason}"),
            None => "this statement is blocked by an operator".to_owned(),
        };
        self.shared.segment.count_failure(CountedFailure::BlockedStatement);
        crate::log!(Log, "{text}");
        Halt::reject(BLOCKED_STATEMENT, text)
    }
}

#[cold]
fn find_block<'a>(ctx: &'a Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Option<&'a BlockedStatement> {
    let fingerprint = query.fingerprint(text).key;
    ctx.shared.view.blocked_statements.iter().find(|blocked| blocked.fingerprint == fingerprint)
}
