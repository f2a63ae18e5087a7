//! What the statement rules of operators demand for a load-balanced read, and how long a read may wait for a standby.
//!
//! These demands apply only to a read that the routing rules allow on a standby. Writes, and reads that need the primary, run
//! there whatever a rule says. `proxy/session/node_choice/steered_reads.rs` acts on the results.

use std::time::Duration;

use super::adaptive::Candidate;
use super::{ClusterView, NodeView, Reason, RouteConfig, node_for_read};
use base::sys::clock;
use base::types::NodeId;
use state::shm::{LongRead, NodeSet, StatementRule};

/// A read waits for a standby for at most its own duration divided by this number.
const WAIT_DIVISOR: u32 = 5;

/// The demands of all rules that match a read. The default stands for a read without such a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadDemand {
    /// The read runs on the primary. This overrides all other demands, since the primary can serve any read.
    pub uses_primary: bool,
    /// The read runs on a standby, if one can serve it.
    pub uses_standby: bool,
    /// The read fails instead of falling back on the primary.
    pub excludes_primary: bool,
    /// The nodes for the read, if a rule names any.
    pub nodes: Option<NodeSet>,
    /// The replication lag that replaces the read guarantees and the delay thresholds.
    pub max_lag: Option<Duration>,
}

impl ReadDemand {
    /// Adds the demands of a matching rule. `nodes` is the result of [`StatementRule::nodes_among`]. Where two rules differ, the
    /// read gets the nodes that both name, and the shorter lag.
    pub fn and(self, rule: &StatementRule, nodes: Option<NodeSet>) -> ReadDemand {
        let lag = (rule.max_lag_seconds > 0).then(|| Duration::from_secs(rule.max_lag_seconds));
        ReadDemand {
            uses_primary: self.uses_primary || rule.uses_primary,
            uses_standby: self.uses_standby || rule.uses_standby,
            excludes_primary: self.excludes_primary || rule.excludes_primary,
            nodes: self.nodes.into_iter().chain(nodes).reduce(NodeSet::intersection),
            max_lag: self.max_lag.into_iter().chain(lag).min(),
        }
    }

    /// True if no rule says anything about the node of the read.
    pub fn is_empty(&self) -> bool {
        *self == ReadDemand::default()
    }

    /// Returns the nodes that satisfy a demand other than `uses_primary`, among those that `is_allowed` accepts. With `max_lag`,
    /// the caller must still prove that a standby is recent enough.
    ///
    /// The primary is among them only if a rule names it. As with `database_nodesN`, named nodes serve even with the weight 0, if
    /// none of them has a weight. That is how a standby is reserved for reports.
    pub fn candidates(
        &self,
        cluster: &ClusterView,
        config: &RouteConfig,
        is_allowed: &dyn Fn(&NodeView) -> bool,
    ) -> Vec<Candidate> {
        let is_wanted = |node: &NodeView| match self.nodes {
            Some(nodes) => nodes.contains(node.id) && !(node.is_primary && self.uses_standby),
            None => !node.is_primary && node.weight > 0.0,
        };
        let is_recent = |node: &NodeView| {
            self.max_lag.is_some() || node_for_read(cluster, config, node.id).1 == Reason::BalanceNode
        };
        let nodes = cluster.nodes.iter().filter(|node| {
            node.usable
                && !cluster.is_suspect(node.id)
                && is_wanted(node)
                && is_recent(node)
                && is_allowed(node)
        });
        let has_weights = nodes.clone().any(NodeView::shares_reads);
        let candidate = |node: &NodeView| Candidate {
            node: node.id,
            weight: if has_weights { node.weight } else { 1.0 },
            relative_delay: 0.0,
        };
        nodes.map(candidate).filter(|it| it.weight > 0.0).collect()
    }

    /// Returns how long a read may wait for a standby to catch up before it falls back on the primary. `long` is what is known
    /// about its duration, and `keeps_snapshot` is true at REPEATABLE READ.
    ///
    /// A standby may cancel a read for a conflict with recovery, which the primary never does. So without a rule, a read waits
    /// only if it could then be repeated on the primary without the client noticing.
    pub fn patience(&self, long: Option<LongRead>, keeps_snapshot: bool) -> Duration {
        long.filter(|long| !self.is_empty() || (long.is_repeatable && !keeps_snapshot))
            .map_or(Duration::ZERO, |long| long.duration / WAIT_DIVISOR)
    }
}

/// False if the last replication check has found the node so far behind that a wait of this length would be in vain.
pub fn may_catch_up(cluster: &ClusterView, node: NodeId, patience: Duration) -> bool {
    cluster.node(node).is_some_and(|node| node.lag_micros.is_none_or(|lag| lag <= clock::micros(patience)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_rule_only_a_repeatable_read_waits() {
        let long = |is_repeatable| Some(LongRead { duration: Duration::from_secs(3), is_repeatable });
        let cases = [(long(true), false), (long(true), true), (long(false), false), (None, false)];
        let waits = |demand: ReadDemand| cases.map(|(long, keeps)| demand.patience(long, keeps).as_millis());
        assert_eq!(waits(ReadDemand::default()), [600, 0, 0, 0]);
        assert_eq!(waits(ReadDemand { uses_standby: true, ..ReadDemand::default() }), [600, 600, 600, 0]);
    }

    #[test]
    fn two_rules_give_their_common_nodes_and_the_shorter_lag() {
        let rule = |max_lag_seconds| StatementRule { max_lag_seconds, ..StatementRule::default() };
        let nodes = |nodes: &[NodeId]| Some(nodes.iter().copied().collect());
        let demand = ReadDemand::default().and(&rule(60), nodes(&[1, 2])).and(&rule(0), None);
        let demand = demand.and(&rule(5), nodes(&[2, 3]));
        assert_eq!((demand.nodes, demand.max_lag), (nodes(&[2]), Some(Duration::from_secs(5))));
    }
}
