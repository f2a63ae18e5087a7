//! Recognizes an instance that has only standbys, because the primary is none of its nodes. Its sessions then use these standbys
//! instead of waiting for a primary. There are two such cases:
//!
//! * **There has been no primary since the start, and the nodes answer as standbys,** as with `host=replica1,replica2`. A node
//!   that is down might be the primary, unless a standby streams from a server that is none of the nodes. The finding lasts until
//!   there is a primary, also if a node fails.
//! * **The only node has become a standby,** as at a switchover with a pooler on each host. Its address might lead to another
//!   server by now, which lags. So that server must first replay the last known position of the primary, and all that it had
//!   received at its first answer. It then has the commits that a failover to it would keep.
//!
//! If one of several nodes was the primary, a failover is expected, and `outage.rs` tells which reads may run meanwhile.
//!
//! The most advanced standby takes the place of the primary in comparisons: the replication delay of the others is measured
//! against it.

use std::collections::VecDeque;
use std::time::{Instant, SystemTime};

use super::primary::streams_from;
use super::{Answer, CheckedNode, Findings, Reply};
use base::sys::clock;
use base::types::NodeId;
use state::position::Lsn;
use state::shm::{NodeStatus, PgRole, ServerStart};

/// Number of positions that are kept for the replication delay; a round adds one.
const KEPT: usize = 600;

/// What is known of the primary before a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrimaryHistory {
    /// There has been none since the start, and none of the nodes is expected to be one.
    NeverSeen,
    /// There was one.
    Missing,
    Present(NodeId),
}

/// What the rounds have shown of the standbys.
#[derive(Debug, Default)]
pub struct OnlyStandbys {
    is_found: bool,
    /// Position of the primary at its last answer.
    primary_position: Lsn,
    /// The clock of the primary at that answer.
    primary_time: Option<SystemTime>,
    /// The server of the only node, and the position that it must replay before it serves reads.
    goal: Option<(Option<ServerStart>, Lsn)>,
    /// Positions of the most advanced standby that another one lacks, each with the time when it was first seen.
    lacking: VecDeque<(Lsn, Instant)>,
}

impl OnlyStandbys {
    /// Continues with the finding of an earlier process.
    pub fn new(is_found: bool) -> OnlyStandbys {
        OnlyStandbys { is_found, ..OnlyStandbys::default() }
    }

    /// Evaluates a round, and returns whether there are only standbys. If so, adds their delays to `findings`, and lets detached
    /// ones return.
    pub fn update(
        &mut self,
        nodes: &[CheckedNode],
        history: PrimaryHistory,
        findings: &mut Findings,
        now: Instant,
    ) -> bool {
        let current = if let PrimaryHistory::Present(id) = history { Some(id) } else { None };
        if let Some(id) = findings.new_primary.unwrap_or(current) {
            let answer = nodes.iter().find(|node| node.id() == id).and_then(CheckedNode::answer);
            *self = OnlyStandbys {
                // The sessions stay on their standbys until the supervisor has announced a new primary.
                is_found: self.is_found && current.is_none(),
                primary_position: answer.and_then(|answer| answer.lsn).unwrap_or(self.primary_position),
                primary_time: answer.and_then(|answer| answer.server_time).or(self.primary_time),
                ..OnlyStandbys::default()
            };
            return self.is_found;
        }

        self.is_found = match nodes {
            _ if history == PrimaryHistory::NeverSeen => self.is_found || lacks_primary(nodes),
            [only] => {
                only.answer().map_or(self.is_found, |answer| answer.in_recovery && self.has_caught_up(answer))
            }
            _ => false,
        };
        if self.is_found {
            self.measure_delays(nodes, findings, now);
            if let ([only], [(_, probe)]) = (nodes, &mut *findings.probes) {
                probe.has_rejoined = self.has_rejoined(only);
            }
            for node in nodes.iter().filter(|node| node.status == NodeStatus::Down && is_standby(node)) {
                findings.responding_nodes.retain(|(id, _)| *id != node.id());
                findings.responding_nodes.push((node.id(), node.is_receiving() || nodes.len() == 1));
            }
        }
        self.is_found
    }

    /// True if the former primary has restarted as a streaming standby. A server that is older than the primary's last answer is
    /// another one, to which the address has moved.
    fn has_rejoined(&self, node: &CheckedNode) -> bool {
        let started_at = node.answer().and_then(|answer| answer.server);
        let is_restarted = |(start, seen)| start / 1_000_000 >= clock::to_unix_seconds(seen);
        node.is_receiving() && started_at.zip(self.primary_time).is_some_and(is_restarted)
    }

    /// True if the server of the only node has replayed what the former primary has left it.
    fn has_caught_up(&mut self, answer: &Answer) -> bool {
        self.goal.take_if(|(server, _)| *server != answer.server);
        let first_goal = self.primary_position.max(answer.received.unwrap_or(0));
        let (_, goal) = self.goal.get_or_insert((answer.server, first_goal));
        answer.lsn.unwrap_or(0) >= *goal
    }

    fn measure_delays(&mut self, nodes: &[CheckedNode], findings: &mut Findings, now: Instant) {
        let replayed = || nodes.iter().filter_map(|node| node.answer()?.lsn);
        let Some((last, first)) = replayed().min().zip(replayed().max()) else { return };
        if !have_same_wal(nodes) {
            return self.lacking.clear();
        }
        self.lacking.retain(|(lsn, _)| last < *lsn && *lsn <= first);
        if self.lacking.len() < KEPT && self.lacking.back().map_or(last, |(lsn, _)| *lsn) < first {
            self.lacking.push_back((first, now));
        }
        for (_, probe) in &mut findings.probes {
            if probe.pg_role == PgRole::Standby && probe.replay_lsn > 0 {
                let oldest = self.lacking.iter().find(|(lsn, _)| *lsn > probe.replay_lsn);
                probe.lag_bytes = Some(first.saturating_sub(probe.replay_lsn));
                probe.lag_micros = Some(oldest.map_or(0, |(_, seen)| clock::micros(now - *seen)));
            }
        }
    }

    /// Returns the position of each node that has answered, if there are only standbys. A session that leaves one of them waits
    /// until its next one has replayed that position.
    pub fn comparable_positions(&self, nodes: &[CheckedNode]) -> Vec<(NodeId, Lsn)> {
        if !self.is_found || !have_same_wal(nodes) {
            return Vec::new();
        }
        nodes.iter().filter_map(|node| Some((node.id(), node.answer()?.lsn?))).collect()
    }
}

/// True if the answers show that the primary is none of the nodes. A node that is only slow, or refuses the check, may be the primary.
fn lacks_primary(nodes: &[CheckedNode]) -> bool {
    let has_other_source =
        |node: &CheckedNode| node.is_receiving() && !nodes.iter().any(|sender| streams_from(node, sender));
    let is_fed = nodes.iter().any(has_other_source);
    nodes.iter().all(|node| is_standby(node) || (is_fed && matches!(node.reply, Reply::Failed(_))))
}

fn is_standby(node: &CheckedNode) -> bool {
    node.answer().is_some_and(|answer| answer.in_recovery)
}

/// False if two nodes are known to be of different clusters or timelines, so that their positions cannot be compared.
fn have_same_wal(nodes: &[CheckedNode]) -> bool {
    are_equal(nodes.iter().filter_map(|node| node.answer()?.system_id))
        && are_equal(nodes.iter().filter_map(CheckedNode::timeline))
}

fn are_equal<T: PartialEq>(mut values: impl Iterator<Item = T>) -> bool {
    values.next().is_none_or(|first| values.all(|value| value == first))
}

#[cfg(test)]
mod tests {
    use super::PrimaryHistory::{Missing, NeverSeen, Present};
    use super::*;
    use crate::probe::Reply;
    use crate::probe::tests::{failed, node};

    fn standby(replayed: Lsn, received: Lsn) -> Answer {
        Answer {
            in_recovery: true,
            lsn: Some(replayed),
            received: Some(received),
            is_receiving: Some(true),
            ..Answer::default()
        }
    }

    /// `None` stands for a node that does not answer.
    fn nodes(answers: &[Option<Answer>]) -> Vec<CheckedNode> {
        let replies = answers.iter().map(|answer| answer.clone().map_or_else(failed, Reply::Answered));
        replies.enumerate().map(|(id, reply)| node(id, reply)).collect()
    }

    fn round(state: &mut OnlyStandbys, history: PrimaryHistory, answers: &[Option<Answer>]) -> bool {
        state.update(&nodes(answers), history, &mut Findings::default(), Instant::now())
    }

    #[test]
    fn node_that_is_down_may_be_the_source_of_an_idle_standby() {
        let both = [Some(standby(5, 5)), Some(standby(7, 7))];
        let one = [None, Some(standby(7, 7))];
        let mut state = OnlyStandbys::default();
        let idle = [None, Some(Answer { is_receiving: Some(false), ..standby(7, 7) })];
        assert!(round(&mut OnlyStandbys::default(), NeverSeen, &one));
        assert!(!round(&mut state, NeverSeen, &idle));
        assert!(round(&mut state, NeverSeen, &both));
        assert!(round(&mut state, NeverSeen, &idle));
        assert!(!round(&mut state, Present(0), &[Some(Answer::default()), None]));
        assert!(!round(&mut state, Missing, &both));
    }

    #[test]
    fn only_node_must_replay_what_the_primary_has_left() {
        let mut state = OnlyStandbys::default();
        round(&mut state, Present(0), &[Some(Answer { lsn: Some(500), ..Answer::default() })]);
        assert!(!round(&mut state, Missing, &[None]));
        assert!(!round(&mut state, Missing, &[Some(standby(400, 540))]));
        assert!(!round(&mut state, Missing, &[Some(standby(520, 600))]));
        assert!(round(&mut state, Missing, &[Some(standby(540, 700))]));
        let other_server = Answer { server: Some(9), ..standby(400, 400) };
        assert!(!round(&mut state, Missing, &[Some(other_server)]));
    }

    #[test]
    fn positions_of_different_clusters_prove_nothing() {
        let positions =
            |answers: &[Option<Answer>]| OnlyStandbys::new(true).comparable_positions(&nodes(answers));
        assert_eq!(positions(&[None, Some(standby(7, 9))]), [(1, 7)]);
        let of_cluster = |id| Some(Answer { system_id: Some(id), ..standby(9, 9) });
        assert_eq!(positions(&[of_cluster(1), of_cluster(2)]), []);
    }
}
