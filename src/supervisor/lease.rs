//! Tells workers and the failover manager what the other instances allow.

use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use crate::cluster::failover::{Input, Mandate};
use crate::cluster::view::NO_LEASE;
use crate::log::{Level, Line};
use crate::shm::{PgRole, WriteLease};
use crate::types::NodeId;

/// Interval for looking at the lease. Workers also check it before they pass an answer on.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What was announced last.
#[derive(Default)]
pub(super) struct LeaseState {
    /// The node with a valid lease.
    node: Option<NodeId>,
    /// The copy of the program before an upgrade.
    pub(super) shared: WriteLease,
    /// The program after an upgrade knows that the watchdog process has ended here.
    pub(super) is_handed_over: bool,
    /// Another instance uses the servers.
    is_contested: bool,
}

impl Supervisor {
    pub(super) fn next_lease_check(&self) -> Option<Instant> {
        let interval = if self.config.needs_write_lease() { CHECK_INTERVAL } else { 10 * CHECK_INTERVAL };
        self.config.promotes().then(|| Instant::now() + interval)
    }

    /// Announces changes of the lease and of the mandate; called once per loop.
    pub(super) fn check_lease(&mut self) {
        self.share_lease();
        let lease = self.segment.write_lease();
        let node = lease.is_valid().then_some(lease.node);
        if std::mem::replace(&mut self.lease.node, node) != node {
            match node {
                Some(node) => crate::log!(Log, "this member has the lease for writes to node {node}"),
                None => crate::log!(Log, "{NO_LEASE}"),
            }
            let mut last_generation = self.segment.generation();
            self.segment.announce_lease();
            self.announce_cluster_changes(&mut last_generation);
        }
        let mandate = self.find_mandate();
        if mandate != self.failover.manager.mandate() {
            if mandate == Mandate::Contested {
                Line::new(
                    Level::Warning,
                    "another instance uses the same servers: automatic failover is off",
                )
                .hint("Set use_watchdog on all instances, so that they elect a leader.")
                .emit();
            }
            self.step_manager(Input::Mandate(mandate));
        }
    }

    fn find_mandate(&mut self) -> Mandate {
        match () {
            () if !self.config.use_watchdog && self.config.promotes() && self.is_contested() => {
                Mandate::Contested
            }
            () if !self.config.needs_write_lease() => Mandate::Granted,
            () if !self.segment.watchdog().leads() => Mandate::Follower,
            () if self.segment.may_promote() && self.segment.primary().is_none() => Mandate::Granted,
            () => Mandate::Pending,
        }
    }

    /// True if another instance was noticed. Only the primary can tell that it is gone: both may be cut off together.
    fn is_contested(&mut self) -> bool {
        let rows = self.failover.manager.nodes().iter().map(|node| self.segment.node(node.id));
        let has_primary = rows.clone().any(|row| row.is_primary && row.probe.pg_role == PgRole::Primary);
        let is_noticed = rows.into_iter().any(|row| row.probe.has_other_instance);
        self.lease.is_contested = is_noticed || self.lease.is_contested && !has_primary;
        self.lease.is_contested
    }
}
