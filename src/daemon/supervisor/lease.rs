//! Tells workers and the failover manager what the other instances allow.

use std::time::{Duration, Instant};

use super::SLOW_CHECK;
use super::event_loop::Supervisor;
use admin::LeaseDemand;
use base::log::{Level, Line};
use base::sys::clock;
use base::types::NodeId;
use cluster::failover::{Input, PromotionPermit};
use state::shm::{PgRole, QueryHold, WriteLease};
use state::view::{ClusterView, NO_LEASE};

/// Silence in microseconds after which a member neither delays a switchover nor holds transactions for its own.
const MAX_SILENCE: u64 = 5_000_000;

/// What was announced last.
#[derive(Default)]
pub(super) struct LeaseState {
    /// The node with a valid lease.
    node: Option<NodeId>,
    /// Generation and lease at the start of the last check.
    checked: (u64, WriteLease),
    /// Start of the last check (CLOCK_MONOTONIC in microseconds).
    checked_at: u64,
    /// The copy of the program before an upgrade.
    pub(super) shared: WriteLease,
    /// The program after an upgrade knows that the watchdog process has ended here.
    pub(super) is_handed_over: bool,
    /// Another instance uses the servers.
    is_contested: bool,
    is_switching_elsewhere: bool,
    /// This member led when the new program of an upgrade took over.
    pub(super) was_leader: bool,
    /// The result of `admin::lease_wait`.
    wait: Option<String>,
    warning: Option<(&'static str, &'static str)>,
}

impl Supervisor {
    /// Returns when the lease or the permission to promote ends. For all other changes, their writer wakes the supervisor.
    ///
    /// Safety does not depend on this time: workers check the lease themselves before they pass an answer on.
    pub(super) fn next_lease_check(&self) -> Option<Instant> {
        if !self.config.promotes() && !self.config.uses_write_lease() {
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
            .filter(|end| *end > self.lease.checked_at);
        let waits = ends.map(|end| Duration::from_micros(end.saturating_sub(now)));
        Some(Instant::now() + waits.fold(SLOW_CHECK, Duration::min))
    }

    /// Announces changes of the write lease to the workers, and changes of the promotion permit to the
    /// failover manager. It is called once per turn of the event loop.
    pub(super) fn check_lease(&mut self) {
        self.lease.checked = (self.segment.generation.get(), self.segment.lease.get());
        self.lease.checked_at = clock::monotonic_micros();
        self.share_lease();
        let warning = self.config.promotion_warning();
        if std::mem::replace(&mut self.lease.warning, warning) != warning
            && let Some((text, remedy)) = warning
        {
            Line::new(Level::Warning, text).hint(format!("Use {remedy}.")).emit();
        }
        let lease = self.segment.lease.get();
        let node = (self.config.uses_write_lease() && lease.is_valid()).then_some(lease.node);
        if std::mem::replace(&mut self.lease.node, node) != node {
            match node {
                Some(WriteLease::ANY_NODE) => base::log!(Log, "this member has the lease for writes"),
                Some(node) => base::log!(Log, "this member has the lease for writes to node {node}"),
                None if self.config.uses_write_lease() => base::log!(Log, "{NO_LEASE}"),
                None => {}
            }
            let mut last_generation = self.segment.generation.get();
            self.segment.lease.announce();
            self.announce_cluster_changes(&mut last_generation);
        }
        let wait = admin::lease_wait(&self.segment, &self.config);
        if wait != self.lease.wait {
            if let Some(why) = &wait {
                base::log!(Log, "writes wait, because {why}");
            }
            self.lease.wait = wait;
        }
        let promotion_permit = self.find_promotion_permit();
        if promotion_permit != self.failover.manager.promotion_permit() {
            if promotion_permit == PromotionPermit::Contested {
                let result = if self.config.defers_to_site() {
                    "two instances may promote different standbys"
                } else {
                    "automatic failover is off"
                };
                Line::new(Level::Warning, format!("another instance uses the same servers: {result}"))
                    .hint("Set use_watchdog on all instances, so that they elect a leader.")
                    .emit();
            }
            self.step_manager(Input::PromotionPermit(promotion_permit));
        }
    }

    /// Holds transactions on all members during a switchover; returns false while this member must wait for others.
    pub(super) fn share_switchover(&mut self) -> bool {
        let segment = self.segment;
        if !segment.peers.has_channel() {
            return true;
        }
        let members = admin::instances(&segment, &self.config);
        let now = clock::monotonic_micros();
        let answers = members.iter().filter(|it| !it.is_own).filter_map(|it| segment.peers.view(it.number));
        let others: Vec<_> = answers
            .filter(|it| self.config.promotes() && now < it.asked_at + MAX_SILENCE)
            .map(|it| it.switchovers)
            .collect();
        let foreign = others.iter().map(|[id, _]| *id).find(|id| *id != 0);
        if std::mem::replace(&mut self.lease.is_switching_elsewhere, foreign.is_some()) != foreign.is_some() {
            self.step_manager(Input::SwitchoverElsewhere(foreign.is_some()));
        }
        let is_drained = || {
            ClusterView::snapshot(&segment, &self.config).primary.is_none()
                || matches!(segment.pause.hold(), (QueryHold::Transactions, number) if self.is_hold_drained(number))
        };
        let drained = match foreign {
            Some(id) if is_drained() => id,
            _ => 0,
        };
        let own = match segment.lease.switchovers() {
            _ if !self.failover.manager.is_switching() => 0,
            [0, _] => now,
            [own, _] => own,
        };
        segment.lease.set_switchovers([own, drained]);
        own == 0 || others.iter().all(|[_, drained]| *drained == own)
    }

    /// Decides whether this instance may promote a standby now.
    ///
    /// Without a watchdog, it may unless another instance uses the same servers. If no member needs write
    /// leases, there is nothing to wait for. Otherwise only the leader may promote, and only while the
    /// watchdog process confirms that all leases have ended, and no primary is in use.
    fn find_promotion_permit(&mut self) -> PromotionPermit {
        if !self.config.use_watchdog && self.config.promotes() && self.is_contested() {
            PromotionPermit::Contested
        } else if admin::lease_demand(&self.segment, &self.config) == LeaseDemand::Absent {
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
        let rows = self.failover.manager.nodes().iter().map(|node| self.segment.nodes.get(node.id));
        let has_primary = rows.clone().any(|row| row.is_primary && row.probe.pg_role == PgRole::Primary);
        let is_noticed = rows.into_iter().any(|row| row.probe.has_other_instance);
        self.lease.is_contested = is_noticed || (self.lease.is_contested && !has_primary);
        self.lease.is_contested
    }
}
