//! Decides whether the watchdog has a quorum, and counts the votes on the failure of a node (a PostgreSQL server).
//!
//! The *members* are the pgbalancer instances that share their servers. A member that cannot reach a node may have a network
//! problem of its own, so it only votes, and the elected leader decides whether the node is detached. The numbers follow pgpool-II.

use std::collections::BTreeMap;
use std::time::Duration;

use super::payload::Decision;
use super::settings::Settings;
use base::types::NodeId;
use state::config::Config;

/// Parameters for quorum and consensus.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumRules {
    /// `failover_when_quorum_exists`
    pub require_quorum: bool,
    /// `failover_require_consensus`
    pub require_consensus: bool,
    /// `allow_multiple_failover_requests_from_node`
    pub allow_repeated_votes: bool,
    /// `enable_consensus_with_half_votes`
    pub accept_half_votes: bool,
    /// How long a vote counts: long enough for the slowest health check to find the same failure. It is computed from the settings
    /// of this member, although other members may have slower health checks.
    pub vote_lifetime: Duration,
}

impl QuorumRules {
    pub fn configured(config: &Config) -> QuorumRules {
        QuorumRules {
            require_quorum: config.failover_when_quorum_exists,
            require_consensus: config.failover_require_consensus,
            allow_repeated_votes: config.allow_multiple_failover_requests_from_node,
            accept_half_votes: config.enable_consensus_with_half_votes,
            vote_lifetime: Settings::configured(config).vote_lifetime(),
        }
    }

    /// Returns how many of the `remote` other members must be alive for the leader to have at least half of
    /// all members.
    pub fn needed(remote: usize) -> usize {
        remote / 2
    }

    /// Returns 1 with a quorum, −1 without, and 0 if exactly half of the members are alive and `enable_consensus_with_half_votes`
    /// accepts that. `remote` is the number of other members, and `alive` the number of those that are alive.
    pub fn quorum(&self, remote: usize, alive: usize) -> i32 {
        match alive.cmp(&Self::needed(remote)) {
            std::cmp::Ordering::Greater => 1,
            std::cmp::Ordering::Less => -1,
            std::cmp::Ordering::Equal if remote.is_multiple_of(2) => 1,
            std::cmp::Ordering::Equal => {
                if self.accept_half_votes {
                    0
                } else {
                    -1
                }
            }
        }
    }

    /// Returns the number of votes that detach a node: a majority of all members, or exactly half with
    /// `enable_consensus_with_half_votes`.
    pub fn votes(&self, remote: usize) -> usize {
        Self::needed(remote) + 1 + usize::from(!remote.is_multiple_of(2) && !self.accept_half_votes)
    }
}

/// Votes of the members, counted by the leader.
#[derive(Debug, Default)]
pub(super) struct Votes {
    /// For each node, the members that have voted, and when.
    given: BTreeMap<NodeId, Vec<(usize, Duration)>>,
}

impl Votes {
    /// Counts a member's vote that a node has failed, and returns the leader's decision. `quorum` is the
    /// result of [`QuorumRules::quorum`], and `remote` the number of other members.
    pub(super) fn vote(
        &mut self,
        rules: &QuorumRules,
        (quorum, remote): (i32, usize),
        node: NodeId,
        member: usize,
        now: Duration,
    ) -> Decision {
        // A leader without a quorum may be on the minority side of a partition, so it must not detach
        // anything. The operator can turn off this check, and the vote, as in pgpool-II.
        if !rules.require_quorum {
            return Decision::Proceed;
        }
        if quorum < 0 {
            return Decision::NoQuorum;
        }
        if !rules.require_consensus {
            return Decision::Proceed;
        }

        // Old votes expire, so that unrelated short failures on different members do not add up to a
        // majority.
        let given = self.given.entry(node).or_default();
        given.retain(|(_, at)| now.saturating_sub(*at) <= rules.vote_lifetime);
        let again = given.iter_mut().find(|(who, _)| *who == member);
        let is_repeated = again.is_some();
        match again {
            // The vote is renewed, but counts once.
            Some((_, at)) if !rules.allow_repeated_votes => *at = now,
            _ => given.push((member, now)),
        }
        if given.len() >= rules.votes(remote) {
            self.given.remove(&node);
            return Decision::Proceed;
        }

        // If a member votes again and there is still no majority, the others probably reach the node. That answer makes the member
        // put the node in quarantine, which means that only this member stops using it.
        if is_repeated { Decision::ConsensusMayFail } else { Decision::BuildingConsensus }
    }

    /// Drops all votes. Called when this member becomes the leader, and when the nodes get other numbers.
    pub(super) fn forget(&mut self) {
        self.given.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(half_is_enough: bool) -> QuorumRules {
        let vote_lasts = Duration::from_secs(15);
        QuorumRules {
            require_quorum: true,
            require_consensus: true,
            allow_repeated_votes: false,
            accept_half_votes: half_is_enough,
            vote_lifetime: vote_lasts,
        }
    }

    #[test]
    fn quorum_and_votes_by_number_of_members() {
        // Members, other members alive, quorum without and with half votes, votes without and with them.
        let cases = [
            (1, 0, 1, 1, 1, 1),
            (2, 0, -1, 0, 2, 1),
            (2, 1, 1, 1, 2, 1),
            (3, 0, -1, -1, 2, 2),
            (3, 1, 1, 1, 2, 2),
            (4, 1, -1, 0, 3, 2),
            (4, 2, 1, 1, 3, 2),
            (5, 1, -1, -1, 3, 3),
            (5, 2, 1, 1, 3, 3),
        ];
        for (members, alive, strict, half, votes, half_votes) in cases {
            let remote = members - 1;
            let found =
                [false, true].map(|half| (rules(half).quorum(remote, alive), rules(half).votes(remote)));
            assert_eq!(found, [(strict, votes), (half, half_votes)], "{members} members, {alive} others");
        }
    }

    #[test]
    fn node_fails_by_enough_recent_votes_of_different_members() {
        let at = Duration::from_secs;
        let mut votes = Votes::default();
        let mut vote =
            |rules: &QuorumRules, quorum, member, now| votes.vote(rules, (quorum, 2), 1, member, at(now));
        let strict = rules(false);
        assert_eq!(vote(&strict, -1, 0, 0), Decision::NoQuorum);
        assert_eq!(vote(&strict, 1, 0, 0), Decision::BuildingConsensus);
        assert_eq!(vote(&strict, 1, 0, 10), Decision::ConsensusMayFail);
        assert_eq!(vote(&strict, 1, 2, 26), Decision::BuildingConsensus, "the first vote has expired");
        assert_eq!(vote(&strict, 1, 0, 27), Decision::Proceed);
        assert_eq!(vote(&strict, 1, 0, 28), Decision::BuildingConsensus, "a new count");
        assert_eq!(
            vote(&QuorumRules { allow_repeated_votes: true, ..strict.clone() }, 1, 0, 29),
            Decision::Proceed
        );
        assert_eq!(
            vote(&QuorumRules { require_consensus: false, ..strict.clone() }, 1, 0, 30),
            Decision::Proceed
        );
        assert_eq!(vote(&QuorumRules { require_quorum: false, ..strict }, -1, 0, 31), Decision::Proceed);
    }
}
