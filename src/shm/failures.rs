//! Failures and sent traces since the start, and the state of the configuration files, for metrics and alerts.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::layout;
use super::segment::Segment;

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
    /// A statement has not got a server connection in time (`query_wait_timeout`).
    QueryWaitTimeout,
    /// A statement was rejected because an operator has blocked it.
    BlockedStatement,
    /// A client has got an error from pgbalancer, and not from a server.
    OwnError,
}

impl CountedFailure {
    pub(super) const COUNT: usize = <CountedFailure as EnumCount>::COUNT;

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

row! {
    /// State of the configuration files.
    pub struct ConfigFilesRow {
        /// The last reload has rejected a file.
        pub is_rejected: bool,
        /// Time at which all files were last accepted (Unix seconds).
        pub accepted_at: u64,
        /// Parameters with changes that need a restart.
        pub pending_restart: u64,
        /// End of the certificate in `ssl_cert` (Unix seconds); `None` if it is not used.
        pub certificate_end: Option<u64>,
    }
}

row! {
    /// Why no standby is promoted (`cluster::probe::succession::Refusal`).
    pub struct RefusalRow {
        /// The obstacle and the estimated loss; empty unless a promotion is refused.
        pub reason: FixedStr<256>,
        /// The node that an operator can promote nevertheless.
        pub candidate: Option<u64>,
        /// WAL that this node lacks, if that is known.
        pub loss_bytes: Option<u64>,
        /// Time in which that WAL was written, if that is known.
        pub loss_seconds: Option<u64>,
    }
}

impl Segment {
    /// Number of errors that pgbalancer itself has sent to clients.
    pub fn own_errors(&self) -> u64 {
        self.failures(CountedFailure::OwnError)
    }

    /// Returns why no standby is promoted, while there is no primary.
    pub fn refusal(&self) -> Option<RefusalRow> {
        Some(self.read::<RefusalRow>(self.layout.refusal())).filter(|row| !row.reason.as_str().is_empty())
    }

    /// Stores why no standby is promoted. Only for the supervisor.
    pub fn set_refusal(&self, row: &RefusalRow) {
        self.write(self.layout.refusal(), row);
    }

    /// Counts a failure.
    pub fn count_failure(&self, failure: CountedFailure) {
        if let Some(word) = self.word(Some(self.layout.failures(failure))) {
            word.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Number of failures of this kind since the start.
    pub fn failures(&self, failure: CountedFailure) -> u64 {
        self.load(Some(self.layout.failures(failure)))
    }

    /// Counts traced statements that were sent to the collector or dropped.
    pub fn count_spans(&self, sent: u64, dropped: u64) {
        for (place, count) in [(layout::SPANS, sent), (layout::SPANS + 1, dropped)] {
            if let Some(word) = self.word(Some(place)) {
                word.fetch_add(count, Ordering::Relaxed);
            }
        }
    }

    /// Number of traced statements that were sent, and of those that were dropped.
    pub fn spans(&self) -> (u64, u64) {
        (self.load(Some(layout::SPANS)), self.load(Some(layout::SPANS + 1)))
    }

    /// Returns the state of the configuration files.
    pub fn config_files(&self) -> ConfigFilesRow {
        self.read(self.layout.config_files())
    }

    /// Stores the state of the configuration files. Only for the supervisor.
    pub fn set_config_files(&self, row: &ConfigFilesRow) {
        self.write(self.layout.config_files(), row);
    }
}

#[cfg(test)]
mod tests {
    use strum::IntoEnumIterator;

    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn each_kind_of_failure_is_counted_in_one_metric() {
        let segment = Segment::create(Sizes::default()).unwrap();
        segment.count_failure(CountedFailure::Pcp);
        segment.count_failure(CountedFailure::Pcp);
        let counted: Vec<CountedFailure> =
            CountedFailure::iter().filter(|kind| segment.failures(*kind) > 0).collect();
        assert_eq!((counted, segment.failures(CountedFailure::Pcp)), (vec![CountedFailure::Pcp], 2));
        let shown =
            [&CountedFailure::SCRIPTS[..], &CountedFailure::LOGINS, &CountedFailure::TIMEOUTS].concat();
        let shown = [shown, vec![CountedFailure::BlockedStatement, CountedFailure::OwnError]].concat();
        assert!(shown.into_iter().eq(CountedFailure::iter()));
        assert_eq!(CountedFailure::FollowPrimaryCommand.name(), "follow_primary_command");
    }
}
