//! Tells workers and the failover manager what the other instances allow.

use std::time::{Duration, Instant};

use super::Failover;
use crate::supervisor::children::{Children, SLOW_CHECK};
use crate::supervisor::upgrade::Upgrade;
use admin::LeaseDemand;
use base::log::{Level, Line};
use base::sys::clock::{self, Monotonic};
use base::types::NodeId;
use cluster::failover::{Input, PromotionPermit};
use state::config::Config;
use state::shm::{PgRole, WriteLease};
use state::view::NO_LEASE;

/// What was announced last.
#[derive(Default)]
pub(super) struct LeaseState {
    /// The node with a valid lease.
    node: Option<NodeId>,
    /// Generation and lease at the start of the last check.
    checked: (u64, WriteLease),
    /// Start of the last check.
    checked_at: Monotonic,
    /// Another instance uses the servers.
    is_contested: bool,
    /// The result of `admin::lease_wait`.
    wait: Option<String>,
    warning: Option<(&'static str, &'static str)>,
}

impl Failover {
    /// Returns when the lease or the permission to promote ends. For all other changes, their writer wakes the supervisor.
    ///
    /// Safety does not depend on this time: workers check the lease themselves before they pass an answer on.
    pub(super) fn next_lease_check(&self, config: &Config) -> Option<Instant> {
        if !config.promotes() && !config.uses_write_lease() {
            return None;
        }
        let lease = self.segment.lease.get();
        // The supervisor itself may have changed the primary or copied a lease after the check.
        if self.lease.checked != (self.segment.generation.get(), lease) {
            return Some(Instant::now());
        }
        let now = clock::monotonic_micros();
        let ends = [lease.until, self.segment.lease.may_promote_until()]
            .into_iter()
            .filter(|end| *end > self.lease.checked_at.as_micros());
        let waits = ends.map(|end| Duration::from_micros(end.saturating_sub(now)));
        Some(Instant::now() + waits.fold(SLOW_CHECK, Duration::min))
    }

    /// Announces changes of the write lease to the workers, and returns a change of the promotion permit as an input for the
    /// failover manager. It is called once per turn of the event loop.
    pub(in crate::supervisor) fn check_lease(
        &mut self,
        config: &Config,
        children: &Children,
        upgrade: &mut Upgrade,
    ) -> Option<Input> {
        self.lease.checked = (self.segment.generation.get(), self.segment.lease.get());
        self.lease.checked_at = Monotonic::now();
        upgrade.share_lease(config, children);
        let warning = config.promotion_warning();
        if std::mem::replace(&mut self.lease.warning, warning) != warning
            && let Some((text, remedy)) = warning
        {
            Line::new(Level::Warning, text).hint(format!("Use {remedy}.")).emit();
        }
        let lease = self.segment.lease.get();
        let node = (config.uses_write_lease() && lease.is_valid()).then_some(lease.node);
        if std::mem::replace(&mut self.lease.node, node) != node {
            match node {
                Some(WriteLease::ANY_NODE) => base::log!(Log, "this member has the lease for writes"),
                Some(node) => base::log!(Log, "this member has the lease for writes to node {node}"),
                None if config.uses_write_lease() => base::log!(Log, "{NO_LEASE}"),
                None => {}
            }
            let mut last_generation = self.segment.generation.get();
            self.segment.lease.announce();
            self.announce_cluster_changes(&mut last_generation, children, upgrade);
        }
        let wait = admin::lease_wait(&self.segment, config);
        if wait != self.lease.wait {
            if let Some(why) = &wait {
                base::log!(Log, "writes wait, because {why}");
            }
            self.lease.wait = wait;
        }
        let promotion_permit = self.find_promotion_permit(config);
        if promotion_permit == self.manager.promotion_permit() {
            return None;
        }
        if promotion_permit == PromotionPermit::Contested {
            let result = if config.defers_to_site() {
                "two instances may promote different standbys"
            } else {
                "automatic failover is off"
            };
            Line::new(Level::Warning, format!("another instance uses the same servers: {result}"))
                .hint("Set use_watchdog on all instances, so that they elect a leader.")
                .emit();
        }
        Some(Input::PromotionPermit(promotion_permit))
    }

    /// Decides whether this instance may promote a standby now.
    ///
    /// Without a watchdog, it may unless another instance uses the same servers. If no member needs write
    /// leases, there is nothing to wait for. Otherwise only the leader may promote, and only while the
    /// watchdog process confirms that all leases have ended, and no primary is in use.
    fn find_promotion_permit(&mut self, config: &Config) -> PromotionPermit {
        if !config.use_watchdog && config.promotes() && self.is_contested() {
            PromotionPermit::Contested
        } else if admin::lease_demand(&self.segment, config) == LeaseDemand::Absent {
            PromotionPermit::Granted
        } else if !self.segment.watchdog.get().leads() {
            PromotionPermit::Follower
        } else if self.segment.lease.may_promote() && self.segment.nodes.primary().is_none() {
            PromotionPermit::Granted
        } else {
            PromotionPermit::Pending
        }
    }

    /// True if another instance was seen on the servers. That stays true until a primary answers without one,
    /// because the other instance and the primary may be cut off from us together.
    fn is_contested(&mut self) -> bool {
        let rows = self.manager.nodes().iter().map(|node| self.segment.nodes.get(node.id));
        let has_primary = rows.clone().any(|row| row.is_primary && row.probe.pg_role == PgRole::Primary);
        let is_noticed = rows.into_iter().any(|row| row.probe.has_other_instance);
        self.lease.is_contested = is_noticed || (self.lease.is_contested && !has_primary);
        self.lease.is_contested
    }
}
