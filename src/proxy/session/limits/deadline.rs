//! Decides which time limit of a session ends first, and when. No I/O, no clock.

use std::time::Instant;

use base::wire::error_origin::{self, ErrorCode};
use state::config::Timeouts;
use state::shm::CountedFailure;

/// A time limit that ends a statement or a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeLimit {
    /// `query_timeout`.
    Query,
    /// The time limit of a rule for statements.
    Rule,
    /// The server's `statement_timeout`, for a read that has left its standby and is repeated on the primary.
    RepeatedRead,
    /// `transaction_timeout`.
    Transaction,
    /// `idle_transaction_timeout`.
    IdleTransaction,
}

impl TimeLimit {
    /// Returns the code and the text for a statement that exceeds the limit, as PostgreSQL has them.
    pub(super) fn error(self) -> (ErrorCode<'static>, &'static str) {
        match self {
            TimeLimit::Query | TimeLimit::Rule | TimeLimit::RepeatedRead => {
                (error_origin::STATEMENT_CANCELED, "canceling statement due to statement timeout")
            }
            TimeLimit::Transaction => {
                (error_origin::TRANSACTION_TIMEOUT, "terminating connection due to transaction timeout")
            }
            TimeLimit::IdleTransaction => (
                error_origin::IDLE_IN_TRANSACTION_TIMEOUT,
                "terminating connection due to idle-in-transaction timeout",
            ),
        }
    }

    /// True if the limit ends the session, and not only a statement.
    pub(super) fn ends_session(self) -> bool {
        matches!(self, TimeLimit::Transaction | TimeLimit::IdleTransaction)
    }

    /// Returns the name of the parameter.
    pub(super) fn parameter(self) -> &'static str {
        match self {
            TimeLimit::Query => "query_timeout",
            TimeLimit::Rule => "a rule for statements",
            TimeLimit::RepeatedRead => "statement_timeout",
            TimeLimit::Transaction => "transaction_timeout",
            TimeLimit::IdleTransaction => "idle_transaction_timeout",
        }
    }

    /// Returns the counter for metrics.
    pub(super) fn counter(self) -> CountedFailure {
        match self {
            TimeLimit::Query | TimeLimit::Rule | TimeLimit::RepeatedRead => CountedFailure::QueryTimeout,
            TimeLimit::Transaction => CountedFailure::TransactionTimeout,
            TimeLimit::IdleTransaction => CountedFailure::IdleTransactionTimeout,
        }
    }
}

/// What a session does, and since when.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Occupation {
    /// A statement is running.
    pub(super) statement: Option<Instant>,
    /// A sync group lacks its Sync, and none of its statements is being executed.
    pub(super) sync_group: Option<Instant>,
    /// A transaction is open, possibly a single-statement transaction.
    pub(super) transaction: Option<Instant>,
    /// The client sends nothing in an open transaction.
    pub(super) idle: Option<Instant>,
}

impl Occupation {
    /// Returns the limit that ends first, and its end.
    pub(super) fn first_deadline(self, timeouts: &Timeouts) -> Option<(Instant, TimeLimit)> {
        let ends = [
            (self.statement.or(self.sync_group), timeouts.query, TimeLimit::Query),
            (self.transaction, timeouts.transaction, TimeLimit::Transaction),
            (self.idle, timeouts.idle_transaction, TimeLimit::IdleTransaction),
        ];
        let ends =
            ends.into_iter().filter_map(|(since, timeout, limit)| Some((since? + timeout.get()?, limit)));
        ends.min_by_key(|(end, _)| *end)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use state::config::Timeout;

    #[test]
    fn limit_that_ends_first_decides() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let timeouts = |query, transaction, idle| Timeouts {
            query: Timeout::from_millis(query),
            transaction: Timeout::from_millis(transaction),
            idle_transaction: Timeout::from_millis(idle),
            query_wait: Timeout::from_millis(1),
        };
        let running =
            Occupation { statement: Some(at(10)), sync_group: None, transaction: Some(start), idle: None };
        let idle =
            Occupation { statement: None, sync_group: None, transaction: Some(start), idle: Some(at(10)) };
        for (occupation, timeouts, expected) in [
            (running, timeouts(50, 0, 5), Some((at(60), TimeLimit::Query))),
            (running, timeouts(50, 55, 5), Some((at(55), TimeLimit::Transaction))),
            (running, timeouts(0, 0, 5), None),
            (idle, timeouts(5, 0, 20), Some((at(30), TimeLimit::IdleTransaction))),
            (idle, timeouts(5, 25, 20), Some((at(25), TimeLimit::Transaction))),
            (Occupation::default(), timeouts(5, 5, 5), None),
        ] {
            assert_eq!(occupation.first_deadline(&timeouts), expected, "{occupation:?} {timeouts:?}");
        }
    }
}
