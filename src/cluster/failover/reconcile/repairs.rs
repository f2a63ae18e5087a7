//! Chooses the task that corrects the servers, and repeats one that has had no effect at growing intervals.

use std::time::Duration;

use super::Reconciler;
use crate::failover::nodes::{Node, Nodes};
use crate::failover::rules::Rules;
use crate::failover::scripts::{Scripts, ServerTask};
use crate::probe::Report;
use crate::promotion::{Change, QuorumChange};
use base::types::NodeId;

/// First and longest interval at which a repair without effect is repeated.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPAIR_INTERVAL: Duration = Duration::from_secs(16);

/// The repairs that were started.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    repairs: Vec<(NodeId, Change)>,
    repairs_backoff: Backoff,
    quorum: Option<QuorumChange>,
    quorum_backoff: Backoff,
}

#[derive(Debug, Default)]
struct Backoff {
    repeat_at: Duration,
    interval: Duration,
}

impl Backoff {
    /// Returns whether an attempt may start now, and if so, records it. New work starts at once.
    fn admit(&mut self, now: Duration, is_new: bool) -> bool {
        if !is_new && now < self.repeat_at {
            return false;
        }
        self.interval = if is_new { MIN_REPAIR_INTERVAL } else { MAX_REPAIR_INTERVAL.min(self.interval * 2) };
        self.repeat_at = now + self.interval;
        true
    }
}

impl Reconciler {
    /// True if the servers are brought into the wanted state by SQL. Without `failover_by_sql`, that only completes the promotion
    /// that an operator has asked for.
    pub(in crate::failover) fn repairs_servers(&self, rules: &Rules) -> bool {
        rules.failover_by_sql || self.is_completing_promotion
    }

    /// Called when a promotion by SQL starts.
    pub(in crate::failover) fn begin_promotion(&mut self, rules: &Rules) {
        self.is_completing_promotion = !rules.failover_by_sql;
    }

    /// Called when no standby was promoted. The servers may then be left to another program.
    pub(in crate::failover) fn abandon_promotion(&mut self) {
        self.is_completing_promotion = false;
    }

    /// Ends the repairs that complete an operator's promotion, if all nodes are in use and the report lists nothing more to do.
    /// Called while there is a primary, and nothing is in progress.
    pub(in crate::failover) fn end_completed_promotion(&mut self, nodes: &Nodes) {
        if self.is_completing_promotion
            && self.report == Report::default()
            && nodes.all().iter().all(Node::is_usable)
        {
            self.is_completing_promotion = false;
        }
    }

    /// Returns the task for the reported change of the synchronous standbys, unless it has just been attempted.
    pub(in crate::failover) fn next_quorum_change(&mut self, now: Duration) -> Option<ServerTask> {
        let attempts = &mut self.attempts;
        let is_new = attempts.quorum != self.report.quorum;
        attempts.quorum.clone_from(&self.report.quorum);
        let change = self.report.quorum.clone()?;
        attempts.quorum_backoff.admit(now, is_new).then_some(ServerTask::SetQuorum(change))
    }

    /// Returns the task for the reported repairs, unless they have just been attempted.
    pub(in crate::failover) fn next_repair(
        &mut self,
        now: Duration,
        rules: &Rules,
        nodes: &Nodes,
        scripts: &Scripts,
        primary: NodeId,
    ) -> Option<ServerTask> {
        // A node keeps its `primary_conninfo` if `follow_primary_command` is in charge of that, or an operator has detached it. It
        // still gets the other repairs, such as being made read-only.
        let may_repoint = |id: NodeId| {
            rules.follow_primary_command.is_empty() && nodes.get(id).is_some_and(|node| !node.is_detached)
        };
        let mut wanted = self.report.repairs.clone();
        wanted.retain(|(id, change)| !scripts.is_repointing(*id) && (!change.repoints() || may_repoint(*id)));

        let attempts = &mut self.attempts;
        attempts.repairs.retain(|repair| wanted.contains(repair));
        let is_new = wanted.iter().any(|repair| !attempts.repairs.contains(repair));
        if wanted.is_empty() || !attempts.repairs_backoff.admit(now, is_new) {
            return None;
        }

        let mut nodes: Vec<NodeId> = wanted.iter().map(|(id, _)| *id).collect();
        nodes.dedup();
        let kept = nodes.iter().copied().filter(|id| !may_repoint(*id)).collect();
        let misdirected = wanted
            .iter()
            .filter(|(_, change)| *change == Change::Follow(primary))
            .map(|(node, _)| *node)
            .collect();
        attempts.repairs = wanted;
        Some(ServerTask::Repair { nodes, primary, kept, misdirected })
    }
}
