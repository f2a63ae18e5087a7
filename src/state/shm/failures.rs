//! Failures and sent traces since the start, for metrics and alerts.

use std::sync::atomic::Ordering;

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::region::{Entries, Word, region};

/// A failure that is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CountedFailure {
    /// `failover_command` has failed.
    FailoverCommand,
    /// `failback_command` has failed.
    FailbackCommand,
    /// `follow_primary_command` has failed.
    FollowPrimaryCommand,
    /// A change of roles by SQL has failed (`failover_by_sql`).
    FailoverBySql,
    /// An online recovery, or one of its scripts, has failed.
    OnlineRecovery,
    /// A command for the virtual IP or `wd_escalation_command` has failed.
    Escalation,
    /// A PostgreSQL client was not authenticated.
    Client,
    /// A login to the REST API was refused.
    Rest,
    /// A login of a `pcp_*` tool was refused.
    Pcp,
    /// A statement was cancelled (`query_timeout`).
    QueryTimeout,
    /// A transaction was ended (`transaction_timeout`).
    TransactionTimeout,
    /// A transaction was ended (`idle_transaction_timeout`).
    IdleTransactionTimeout,
    /// A statement did not get a server connection in time (`query_wait_timeout`).
    QueryWaitTimeout,
    /// A statement was rejected because an operator has blocked it.
    BlockedStatement,
    /// A client received an error from pgbalancer, and not from a server.
    OwnError,
    /// A session has lost its empty temporary tables (`drop_empty_temp_tables`).
    DroppedTempTables,
}

impl CountedFailure {
    /// Failures of scripts and other long tasks.
    pub const SCRIPTS: [CountedFailure; 6] = [
        CountedFailure::FailoverCommand,
        CountedFailure::FailbackCommand,
        CountedFailure::FollowPrimaryCommand,
        CountedFailure::FailoverBySql,
        CountedFailure::OnlineRecovery,
        CountedFailure::Escalation,
    ];

    /// Refused logins.
    pub const LOGINS: [CountedFailure; 3] =
        [CountedFailure::Client, CountedFailure::Rest, CountedFailure::Pcp];

    /// Time limits that have ended a statement or a transaction.
    pub const TIMEOUTS: [CountedFailure; 4] = [
        CountedFailure::QueryTimeout,
        CountedFailure::TransactionTimeout,
        CountedFailure::IdleTransactionTimeout,
        CountedFailure::QueryWaitTimeout,
    ];

    /// Label in metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

region! {
    /// Counts since the start. Written by any process.
    pub struct FailureCounts(_) {
        counts: &'static [Word; CountedFailure::COUNT],
        sent_spans: &'static Word,
        dropped_spans: &'static Word,
    }
}

impl FailureCounts {
    /// Number of errors that pgbalancer itself has sent to clients.
    pub fn own_errors(&self) -> u64 {
        self.get(CountedFailure::OwnError)
    }

    /// Counts a failure.
    pub fn count(&self, failure: CountedFailure) {
        self.counts.with(failure as usize, Word::increment);
    }

    /// Number of failures of this kind since the start.
    pub fn get(&self, failure: CountedFailure) -> u64 {
        self.counts.with(failure as usize, Word::get)
    }

    /// Counts traced statements that were sent to the collector or dropped.
    pub fn count_spans(&self, sent: u64, dropped: u64) {
        self.sent_spans.fetch_add(sent, Ordering::Relaxed);
        self.dropped_spans.fetch_add(dropped, Ordering::Relaxed);
    }

    /// Number of traced statements that were sent, and of those that were dropped.
    pub fn spans(&self) -> (u64, u64) {
        (self.sent_spans.get(), self.dropped_spans.get())
    }
}

#[cfg(test)]
mod tests {
    use strum::IntoEnumIterator;

    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn each_kind_of_failure_is_counted_in_one_metric() {
        let segment = Segment::create(Sizes::default()).unwrap();
        segment.failures.count(CountedFailure::Pcp);
        segment.failures.count(CountedFailure::Pcp);
        let counted: Vec<CountedFailure> =
            CountedFailure::iter().filter(|kind| segment.failures.get(*kind) > 0).collect();
        assert_eq!((counted, segment.failures.get(CountedFailure::Pcp)), (vec![CountedFailure::Pcp], 2));
        let shown =
            [&CountedFailure::SCRIPTS[..], &CountedFailure::LOGINS, &CountedFailure::TIMEOUTS].concat();
        let shown = [
            shown,
            vec![
                CountedFailure::BlockedStatement,
                CountedFailure::OwnError,
                CountedFailure::DroppedTempTables,
            ],
        ]
        .concat();
        assert!(shown.into_iter().eq(CountedFailure::iter()));
        assert_eq!(CountedFailure::FollowPrimaryCommand.name(), "follow_primary_command");
    }
}
