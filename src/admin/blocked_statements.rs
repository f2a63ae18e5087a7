//! Statements that an operator blocks in an emergency, and the fingerprints that identify them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{AdminError, Context, time_text};
use crate::shm::MAX_BLOCK_REASON;
use crate::sql;

/// Identifies all statements that differ only in literals, parameters, comments, white space and case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementFingerprint(pub u64);

/// Number of hexadecimal digits in the text of a fingerprint.
const DIGITS: usize = 16;

impl fmt::Display for StatementFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

impl StatementFingerprint {
    /// Returns the fingerprint that the text shows, or else that of the text as a statement.
    ///
    /// # Errors
    /// The text is empty.
    pub fn read(text: &str) -> Result<StatementFingerprint, AdminError> {
        let text = text.trim();
        let is_number = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16).ok().filter(|_| is_number) {
            Some(number) => Ok(StatementFingerprint(number)),
            None if text.is_empty() => Err(AdminError::NoStatement),
            None => Ok(StatementFingerprint::of(text)),
        }
    }

    /// Returns the fingerprint of a statement.
    pub fn of(statement: &str) -> StatementFingerprint {
        StatementFingerprint(sql::fingerprint(statement.as_bytes()).key)
    }
}

/// Checks the reason for blocking a statement, which clients get with the error.
///
/// # Errors
/// It is too long.
pub(super) fn check_reason(reason: &str) -> Result<(), AdminError> {
    if reason.chars().count() <= MAX_BLOCK_REASON { Ok(()) } else { Err(AdminError::LongReason) }
}

/// A blocked statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockReport {
    pub fingerprint: StatementFingerprint,
    pub reason: String,
    /// Unix seconds.
    pub blocked_at: u64,
}

/// Returns the blocked statements.
pub fn blocked_statements(context: &Context<'_>) -> Vec<BlockReport> {
    let rows = context.segment.blocked_statements();
    rows.map(|row| BlockReport {
        fingerprint: StatementFingerprint(row.fingerprint),
        reason: row.reason.to_string(),
        blocked_at: row.blocked_at,
    })
    .collect()
}

impl BlockReport {
    /// Returns the row of `SHOW pool_blocked_statements`.
    pub(super) fn values(self) -> Vec<String> {
        vec![self.fingerprint.to_string(), self.reason, time_text(self.blocked_at)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_and_its_fingerprint_are_equivalent() {
        let of = |text: &str| StatementFingerprint::read(text).unwrap();
        let fingerprint = of("SELECT * FROM t WHERE a = 1");
        assert_eq!(of("select * from t  where a = $1 -- x"), fingerprint);
        assert_eq!(of(&format!(" {fingerprint} ")), fingerprint);
        assert_ne!(of("SELECT * FROM u WHERE a = 1"), fingerprint);
        assert_ne!(of(&fingerprint.to_string()[1..]), fingerprint);
        assert_eq!(StatementFingerprint::read(" "), Err(AdminError::NoStatement));
        assert_eq!(StatementFingerprint(0x1f).to_string(), "000000000000001f");
    }

    #[test]
    fn long_reasons_are_refused() {
        assert!(check_reason("").is_ok() && check_reason(&"ü".repeat(MAX_BLOCK_REASON)).is_ok());
        assert_eq!(check_reason(&"x".repeat(MAX_BLOCK_REASON + 1)), Err(AdminError::LongReason));
    }
}
