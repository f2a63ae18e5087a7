//! Which members need write leases, and why writes wait for one. `watchdog::lease` has the protocols.

use super::members::{Instance, instances};
use base::types::NodeId;
use cluster::watchdog::QuorumRules;
use cluster::watchdog::lease::LeaseVote;
use state::config::Config;
use state::shm::{Membership, PromotionNeed, Segment};
use state::view::NO_LEASE;

/// Whether any member needs a lease to use the primary. The variants are ordered by increasing demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseDemand {
    /// No member needs leases.
    Absent,
    /// Some members have not answered on the channel since this member started. The others need no leases.
    Unknown,
    /// At least one member needs leases.
    Known,
}

/// Returns whether a promotion must wait for leases. The last answer of a member holds until its next one.
pub fn lease_demand(segment: &Segment, config: &Config) -> LeaseDemand {
    if config.needs_write_lease() {
        return LeaseDemand::Known;
    }
    if !config.grants_write_leases() {
        return LeaseDemand::Absent;
    }
    let demand = |member: &Instance| match segment.peers.view(member.number) {
        Some(answer) if answer.needs_no_lease => LeaseDemand::Absent,
        Some(_) => LeaseDemand::Known,
        None => LeaseDemand::Unknown,
    };
    instances(segment, config).iter().filter(|it| !it.is_own).map(demand).max().unwrap_or(LeaseDemand::Absent)
}

/// Returns why writes wait for a lease, or for the end of the leases; `None` if writes are not waiting.
///
/// Any client may get this text, so it names no hosts.
pub fn lease_wait(segment: &Segment, config: &Config) -> Option<String> {
    if !config.uses_write_lease() && lease_demand(segment, config) == LeaseDemand::Absent {
        return None;
    }
    let Some(primary) = segment.nodes.primary() else {
        let is_postponed =
            segment.lease.promotion_need() != PromotionNeed::Nothing && !segment.lease.may_promote();
        return is_postponed.then(|| {
            let text = "a promotion waits for the end of the leases of the members".to_owned();
            [text].into_iter().chain(describe_silent(segment, config)).collect::<Vec<_>>().join("; ")
        });
    };
    if !config.uses_write_lease() || segment.lease.is_valid_for(Some(primary)) {
        return None;
    }
    // A lease would not help if the node itself is unusable.
    let row = segment.nodes.get(primary);
    let is_usable = row.status.is_used() && !row.probe.diverged;
    let is_configured = config.backends().iter().any(|backend| backend.id == primary);
    (is_usable && is_configured).then(|| format!("{NO_LEASE}: {}", find_cause(segment, config, primary)))
}

/// Returns why this member gets no lease for its primary.
fn find_cause(segment: &Segment, config: &Config, primary: NodeId) -> String {
    let disagreement = format!("the members have not agreed on node {primary} as the primary");
    if !segment.watchdog.get().is_running {
        return "its watchdog does not run".to_owned();
    }
    if config.has_member_store() {
        // The store renews the lease for the backed primary with each answer. The term is 0 before the first one.
        let vote = LeaseVote::from_words(segment.peers.own_view());
        let store = config.wd_leader_election.word();
        return if vote.term > 0 && vote.backed.is_none() && config.needs_write_lease() {
            disagreement
        } else if config.demands_member_writes() {
            format!("{store} does not answer, or the other members do not know this one yet")
        } else {
            format!("{store} does not answer")
        };
    }
    let others = counted_others(segment, config).len();
    let silent = describe_silent(segment, config);
    let quorum = QuorumRules::configured(config).votes(others);
    if 1 + others < quorum + silent.len() {
        format!("it needs {quorum} of {} members; {}", 1 + others, silent.join("; "))
    } else {
        disagreement
    }
}

/// Returns the other members that count for the quorum of the watchdog's protocol.
fn counted_others(segment: &Segment, config: &Config) -> Vec<Instance> {
    let is_counted = |it: &Instance| segment.watchdog.member(it.number).membership == Membership::Member;
    instances(segment, config).into_iter().filter(|it| !it.is_own && is_counted(it)).collect()
}

/// Returns a text for each member whose vote is missing. Members with a store vote there, and not on the channel.
fn describe_silent(segment: &Segment, config: &Config) -> Vec<String> {
    let is_silent = |it: &Instance| {
        !config.has_member_store() && !segment.peers.view(it.number).is_some_and(|answer| answer.is_recent())
    };
    let describe = |Instance { number, port, is_live, .. }| {
        if is_live {
            format!("member {number} runs, but does not answer on wd_channel_port {port}")
        } else {
            format!("member {number} is down")
        }
    };
    counted_others(segment, config).into_iter().filter(is_silent).map(describe).collect()
}
