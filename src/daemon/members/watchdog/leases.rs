//! Connects `watchdog::lease` with the shared memory, for all kinds of elections.

use std::time::Duration;

use crate::members::numbering::Numbering;
use admin::LeaseDemand;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Request, wake_supervisor};
use base::sys::clock;
use base::types::NodeId;
use cluster::failover::NodeStates;
use cluster::promotion::Policy;
use cluster::watchdog::QuorumRules;
use cluster::watchdog::lease::{Grant, LeaseVote, Observation, Primary, ReceivedVote, Voter};
use state::shm::{Membership, NodeStatus, PgRole, PgStatus, QueryHold, Segment, UpgradeStage, WriteLease};

/// Returns the time in which all processes measure leases.
pub(super) fn now() -> Duration {
    Duration::from_micros(clock::monotonic_micros())
}

/// Returns the last vote of a member.
pub(super) fn heard(segment: &Segment, member: usize) -> ReceivedVote {
    let answer = segment.peers.view(member).unwrap_or_default();
    ReceivedVote {
        vote: LeaseVote::from_words(answer.view),
        asked_at: Duration::from_micros(answer.asked_at),
    }
}

/// Ends lease and vote, unless the other program of an upgrade continues as this member. Returns whether it has.
pub(super) fn give_up(segment: &Segment) -> bool {
    segment.lease.allow_promotion(0);
    segment.peers.set_own_view(LeaseVote::default().to_words());
    let is_alone = segment.lease.upgrade_stage() == UpgradeStage::Alone;
    if is_alone {
        segment.lease.set(WriteLease::default());
    }
    wake_supervisor();
    is_alone
}

/// Returns the node if it has answered the last check as a primary.
fn probed_primary(segment: &Segment, node: NodeId) -> Option<Primary> {
    let probe = segment.nodes.get(node).probe;
    (probe.pg_role == PgRole::Primary).then_some(Primary {
        node,
        timeline: probe.timeline,
        system_id: probe.system_id,
    })
}

/// Source of observations.
pub(super) struct Observer {
    pub(super) numbering: Numbering,
    /// The last observation.
    seen: Observation,
}

impl Observer {
    pub(super) fn new(context: &ChildContext) -> Observer {
        Observer { numbering: Numbering::of(context), seen: Observation::default() }
    }

    /// Returns what this member knows of the servers. While a reload renumbers the nodes, the shared memory could show the
    /// number of one server with the probe of another, so the last observation stays in force.
    pub(super) fn observe(&mut self, context: &ChildContext) -> Observation {
        if !self.numbering.is_changing(&context.segment) {
            self.seen.renumber(&self.numbering.nodes);
            let seen = self.read(context);
            if !self.numbering.is_changing(&context.segment) {
                self.seen = seen;
            }
        }
        self.seen.clone()
    }

    fn read(&self, context: &ChildContext) -> Observation {
        let ChildContext { segment, config, .. } = context;
        // The members may have other IDs for the nodes.
        if config.has_external_manager() {
            return Observation::default();
        }
        let primary = segment.nodes.primary().and_then(|node| {
            if !config.grants_write_leases() {
                return None;
            }
            let probe = segment.nodes.get(node).probe;
            let has_no_login = config.sr_check_user.is_empty() || probe.pg_status == PgStatus::Up;
            let unknown = has_no_login.then_some(Primary { node, timeline: 0, system_id: 0 });
            let silent = self.seen.last.filter(|last| last.node == node).or(unknown);
            let probed = probed_primary(segment, node);
            if probe.pg_role == PgRole::Standby { probed } else { probed.or(silent) }
        });
        let has_failed = |node: &NodeId| {
            let row = segment.nodes.get(*node);
            row.status == NodeStatus::Quarantine
                || (row.status == NodeStatus::Down && row.probe.pg_status != PgStatus::Up)
        };
        Observation {
            primary,
            last: primary.or(self.seen.last),
            nodes: self.numbering.nodes.clone(),
            failed: (0..segment.sizes().nodes).filter(has_failed).collect(),
            shares_lease: segment.lease.upgrade_stage() != UpgradeStage::Alone,
            need: segment.lease.promotion_need(),
            are_earlier_stopped: segment.lease.are_earlier_stopped(),
        }
    }
}

/// Puts a grant into force.
pub(super) fn apply(context: &ChildContext, numbering: &Numbering, grant: Grant) {
    let segment = context.segment;
    let before = context.segment.lease.get();
    let extended = |(node, until)| WriteLease {
        node,
        until: clock::micros(until).max(if before.node == node { before.until } else { 0 }),
    };
    let lease = grant.lease.map(extended).unwrap_or_default();
    let could_promote_until = segment.lease.may_promote_until();
    segment.lease.set(lease);
    segment.lease.allow_promotion(clock::micros(grant.may_promote_until));
    segment.peers.set_own_view(grant.vote.to_words());
    // A renewal matters to the supervisor only in an upgrade, where it copies the lease to the other program.
    let is_renewal = lease.node == before.node && lease.until > before.until && before.is_valid();
    let is_news = lease != before && (!is_renewal || segment.lease.upgrade_stage() != UpgradeStage::Alone);
    if is_news || segment.lease.may_promote_until() != could_promote_until {
        wake_supervisor();
    }
    if let Some(chosen) = grant
        .follow
        .filter(|_| !numbering.is_changing(&segment))
        .filter(|it| context.config.needs_write_lease() && Some(it.node) != segment.nodes.primary())
    {
        follow(context, chosen);
    }
}

/// Makes the choice of the members the primary, as soon as it answers with the right timeline.
fn follow(context: &ChildContext, chosen: Primary) {
    let segment = &context.segment;
    let node = chosen.node;
    let row = segment.nodes.get(node);
    let own = segment.nodes.primary().and_then(|own| probed_primary(segment, own));
    // The leader is about to notice the promotion by another program, too.
    let is_ahead = !Policy::configured(&context.config).is_sole_promoter
        && own.is_some_and(|own| own.timeline > chosen.timeline);
    let is_excluded = row.status == NodeStatus::Quarantine || row.is_detached();
    if is_ahead || is_excluded || probed_primary(segment, node) != Some(chosen) {
        return;
    }
    let attached =
        (!row.status.is_used()).then(|| (node, NodeStatus::Waiting, "chosen by the members".into()));
    let states =
        NodeStates { nodes: attached.into_iter().collect(), primary: Some(node), hold: QueryHold::Nothing };
    // The next grant repeats it.
    let _ = context.supervisor.send(&Request::NodeStates(states));
}

/// Leases of a member that uses the protocol of the watchdog.
pub(super) struct QuorumLeases {
    pub(super) observer: Observer,
    voter: Voter,
}

impl QuorumLeases {
    pub(super) fn new(context: &ChildContext) -> QuorumLeases {
        let mut observer = Observer::new(context);
        let leased =
            observer.observe(context).primary.filter(|it| context.segment.lease.is_valid_for(Some(it.node)));
        QuorumLeases { observer, voter: Voter::new(leased) }
    }

    /// Renews the lease. The members must be in shared memory.
    pub(super) fn advance(&mut self, context: &ChildContext) {
        let ChildContext { segment, config, .. } = context;
        if !config.grants_write_leases() {
            return;
        }
        let counted =
            segment.watchdog.members().into_iter().filter(|(_, row)| row.membership == Membership::Member);
        let others: Vec<ReceivedVote> = counted
            .map(|(id, _)| id)
            .filter(|id| *id != config.own_member)
            .map(|id| heard(segment, id))
            .collect();
        let is_dropped = |primary: Primary| {
            let row = segment.nodes.get(primary.node);
            matches!(row.status, NodeStatus::Down | NodeStatus::Unused)
                || row.probe.pg_role == PgRole::Standby
                || row.probe.diverged
        };
        let seen = self.observer.observe(context);
        let quorum = QuorumRules::configured(config).votes(others.len());
        let mut grant = self.voter.grant(now(), &seen, is_dropped, &others, quorum);
        // A firewall may block the channel of a site that has never asked for leases. That must not prevent its failover.
        if admin::lease_demand(segment, config) != LeaseDemand::Known {
            grant = grant.without_reachable_quorum(now(), &others, quorum);
        }
        let of_follower = Grant { lease: grant.lease, vote: grant.vote, ..Grant::default() };
        apply(
            context,
            &self.observer.numbering,
            if segment.watchdog.get().leads() { grant } else { of_follower },
        );
    }
}
