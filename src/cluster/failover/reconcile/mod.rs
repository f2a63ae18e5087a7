//! Compares the last report of the replication check (the periodic query of each server's role and WAL position) with the wanted
//! state, and says what is missing. In this way a failover continues after a restart of the program, and a server that returns later
//! is corrected, too.
//!
//! | Question | File |
//! |---|---|
//! | Has a failover been missed? | this one |
//! | Which servers must be corrected now? | `repairs.rs` |
//! | May an operator attach a node that runs as a second primary? | `rivals.rs` |
//!
//! A report has the node numbers of its round. After a renumbering, all that follows from it is dropped until the next round.

mod repairs;
mod rivals;

use std::time::Duration;

use super::nodes::Nodes;
use super::primary::Primary;
use super::rules::Rules;
use super::step::Step;
use crate::probe::Report;
use base::types::NodeId;
use repairs::Attempts;
use rivals::WaitingAttach;

/// Time after the start in which the primary may still be starting, too.
const START_GRACE: Duration = Duration::from_secs(10);

/// The last report, and what was done about it.
#[derive(Debug, Default)]
pub(super) struct Reconciler {
    report: Report,
    attempts: Attempts,
    attaches: Vec<WaitingAttach>,
    /// A promotion by SQL has begun, and since then some node has always been unused or in need of a repair.
    is_completing_promotion: bool,
}

impl Reconciler {
    pub(super) fn set_report(&mut self, report: Report) {
        self.report = report;
    }

    /// Drops the report and all that depends on it, because its node numbers are no longer valid.
    pub(super) fn forget_report(&mut self, step: &mut Step) {
        self.refuse_attaches(step, "a reload has renumbered the nodes");
        *self = Reconciler { is_completing_promotion: self.is_completing_promotion, ..Reconciler::default() };
    }

    /// True if the replication check knows that no server is the rightful primary.
    pub(super) fn lacks_primary(&self) -> bool {
        self.report.lacks_primary
    }

    /// Returns the last primary according to the saved record of the replication check.
    pub(super) fn recorded_primary(&self) -> Option<NodeId> {
        self.report.last_primary
    }

    /// Returns the delay after which a failover should start although no node was reported as failed: the primary was lost before
    /// the program started, or it answers but has the wrong data or role. `None`: no failover is missing.
    pub(super) fn missed_failover(
        &self,
        step: &Step,
        rules: &Rules,
        nodes: &Nodes,
        primary: &Primary,
    ) -> Option<Duration> {
        // Instances that run with the watchdog, but without write leases (expiring rights to write to the primary), agree on a
        // failover only by voting on a failed node. There has been no such vote here, so another instance may still be using the
        // primary.
        let lacks_votes = rules.use_watchdog && !rules.has_leases;
        if !rules.promotes_by_sql() || lacks_votes || !self.report.lacks_primary || primary.is_known() {
            return None;
        }
        // If the primary was restored or upgraded, the failover will be refused. It must still run at once, because it stops the WAL
        // receivers before a restored primary can overwrite the standbys' WAL.
        if self.report.changed_primary.is_some() {
            return Some(Duration::ZERO);
        }
        // Another program may be about to finish a switchover.
        if primary.has_existed() {
            return Some(START_GRACE);
        }
        // The primary's server may still be starting, as after a reboot of all hosts.
        if primary.failed(nodes).is_none() && step.uptime() < START_GRACE {
            return None;
        }
        Some(Duration::ZERO)
    }
}
