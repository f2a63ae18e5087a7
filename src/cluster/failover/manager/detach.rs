//! Detaches nodes, that is, takes them out of use: after a failure, on request of an operator, or into quarantine.
//!
//! With the watchdog, several pgbalancer instances (*members*) share the servers, and vote on each failure. A node
//! whose failure the others do not confirm goes into *quarantine*: only this member stops using it. A promotion *by
//! SQL* is one that pgbalancer makes itself (`failover_by_sql`), without a `failover_command`.

use super::Manager;
use crate::failover::change::ChangeKind;
use crate::failover::planned::{Goal, Occasion};
use crate::failover::request::{Action, Command, Request, Ticket};
use crate::failover::scripts::Job;
use crate::failover::step::Decision;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{Cause, FailoverReason, NodeStatus, StatusReason};

impl Manager {
    /// Handles the report of a check or a session that a node has failed. Most failovers begin here.
    ///
    /// The node is detached, unless pgbalancer has only just started or the configuration forbids it. With
    /// the watchdog, this only starts a vote among the members.
    pub(super) fn on_node_failure(
        &mut self,
        id: NodeId,
        reason: &str,
        cause: Cause,
        by: ProcessId,
    ) -> Decision {
        // Another request may have detached the node already.
        if self.nodes.require(id)?.is_down() {
            return Ok(());
        }
        self.check_first_primary(id, reason)?;

        if let Some(parameter) = self.rules.parameter_that_ignores(cause) {
            self.step
                .log(Level::Debug1, format!("node {id} failed ({reason}) but is kept: {parameter} is off"));
            return Err(format!("{parameter} is off"));
        }

        // Detaching the only node would be final if no check can log in to see it come back.
        if self.rules.keeps_only_node {
            let text = format!("node {id} failed ({reason}) but is kept: no check would notice its return");
            return self.nodes.deny_detach(&mut self.step, id, text);
        }

        // While `follow_primary_command` is converting the other nodes, one of them may still run as a
        // primary. That is expected, and the script is about to correct it.
        if cause == Cause::FalsePrimary && self.scripts.is_following() {
            return Err("follow_primary_command is running".to_owned());
        }
        if !self.rules.use_watchdog {
            return self.on_confirmed_failure(id, reason, cause, by);
        }

        // This instance may be the only one that cannot reach the node. If the members agree, the request
        // returns as `FailureConfirmed`.
        self.nodes.check_failure(&mut self.step, id, cause, by)?;
        let request = Request::Failed { node: id, reason: reason.to_owned(), cause };
        self.step.act(Action::AskMembers { request, by });
        Ok(())
    }

    /// Detaches a failed node after the watchdog members have agreed, or at once without a watchdog. The
    /// conditions are tested again, because the vote takes time, and may have been started by another member.
    pub(super) fn on_confirmed_failure(
        &mut self,
        id: NodeId,
        reason: &str,
        cause: Cause,
        by: ProcessId,
    ) -> Decision {
        if self.nodes.require(id)?.is_down() {
            return Ok(());
        }
        self.check_first_primary(id, reason)?;
        self.nodes.check_failure(&mut self.step, id, cause, by)?;
        self.step.log_detach_request(id, by);
        self.detach_node(id, NodeStatus::Down, reason.into(), None, cause.into());
        Ok(())
    }

    /// Takes a node out of use on this member only, because the other members have not confirmed its failure.
    /// No script runs, and no standby is promoted.
    pub(super) fn quarantine(&mut self, id: NodeId, reason: &str) -> Decision {
        if self.nodes.require(id)?.is_usable() {
            self.check_first_primary(id, reason)?;
            self.detach_node(id, NodeStatus::Quarantine, reason.into(), None, FailoverReason::HealthCheck);
        }
        Ok(())
    }

    /// Refuses to detach a node until a first primary was found, or `search_primary_node_timeout` has passed
    /// since the start. After a reboot of all hosts the servers may still be starting, and `failover_command`
    /// could promote a standby although the primary is about to come up.
    fn check_first_primary(&mut self, id: NodeId, reason: &str) -> Decision {
        let may_start = self.rules.search_primary_node_timeout.is_none_or(|limit| self.step.uptime() < limit);
        if !self.rules.streaming || self.primary.has_existed() || !may_start {
            return Ok(());
        }
        let text = format!("node {id} failed ({reason}) but is kept: no primary was found since the start");
        self.nodes.deny_detach(&mut self.step, id, text)
    }

    /// Handles an operator's command to detach a node. With `gracefully`, the open transactions of a node that gets writes
    /// may end first. A standby needs no such wait, because its running reads finish after any detach by an operator.
    pub(super) fn detach(&mut self, id: NodeId, gracefully: bool, by: ProcessId) -> Decision {
        // The node is down already because it has failed. Marking it as detached by the operator keeps it from being
        // attached automatically. It also ends its rewind permit, which lets `pgbalancer rejoin` rewind it. So the operator
        // can keep a failed primary from being rewound when it comes back.
        if self.may_return(id) && self.primary.is_known() {
            self.nodes.keep_out(&mut self.step, id);
            self.step.act(Action::WriteStatusFile);
            return Ok(());
        }

        self.nodes.check_detachable(&mut self.step, id, by)?;
        let replaces_primary = self.check_successor(id)?;
        if gracefully || replaces_primary {
            self.check_settled()?;
        }
        self.step.log_detach_request(id, by);
        if gracefully && (self.rules.replicates || self.primary() == Some(id)) {
            self.planned.schedule(&mut self.step, &self.rules, Goal::Detach(id));
        } else {
            let ticket = replaces_primary.then(|| self.step.defer_answer());
            self.detach_for_operator(id, ticket);
        }
        Ok(())
    }

    /// True if the node is down, but not kept out: no operator has detached it, or an attach waits for the end of a script.
    pub fn may_return(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| {
            node.status == NodeStatus::Down && (!node.is_detached || self.nodes.awaits_attach(id))
        })
    }

    /// Detaches a node like `pcp_detach_node` of pgpool-II, even if no other node takes its place. If we
    /// promote by SQL, the usual checks apply instead, because such a promotion is refused while the old
    /// primary runs.
    pub(super) fn force_detach(&mut self, id: NodeId, by: ProcessId) -> Decision {
        if self.rules.promotes_by_sql() {
            return self.detach(id, false, by);
        }
        self.nodes.check_detachable(&mut self.step, id, by)?;
        self.step.log_detach_request(id, by);
        self.detach_for_operator(id, None);
        Ok(())
    }

    /// Returns whether the node is a primary that another one must replace if it is detached. Refuses the detach if no node would,
    /// so that all writes would fail. Only `failover_command` can do that here, because a failover by SQL does not replace a primary
    /// that still runs.
    pub(super) fn check_successor(&self, id: NodeId) -> Result<bool, String> {
        if !self.rules.streaming || self.primary() != Some(id) {
            Ok(false)
        } else if !self.nodes().iter().any(|node| node.id != id && node.is_usable()) {
            Err(format!("node {id} is the last one in use: without it, all statements would fail"))
        } else if self.rules.failover_command.is_empty() {
            Err(format!("node {id} is the primary: promote another node first, which replaces it"))
        } else {
            Ok(true)
        }
    }

    /// Detaches a node for an operator. With a `ticket`, the node is the primary, and that request waits until `failover_command`
    /// has promoted another node. We expect the usable node with the lowest ID, but any other one counts as a success, too.
    pub(super) fn detach_for_operator(&mut self, id: NodeId, ticket: Option<Ticket>) {
        self.detach_node(id, NodeStatus::Down, StatusReason::Detached, None, FailoverReason::Operator);
        if let (Some(ticket), Some(new)) = (ticket, self.nodes.main()) {
            self.switchover.await_promotion(&self.step, &self.rules, ticket, id, new, Occasion::Detach);
        }
    }

    /// Takes a node out of use, and starts what follows from that: the search for a new primary, and
    /// `failover_command` or a promotion by SQL.
    ///
    /// `to` is `Down` or `Quarantine`. `target` is the node to promote in its place, if an operator has named
    /// one.
    pub(super) fn detach_node(
        &mut self,
        id: NodeId,
        to: NodeStatus,
        reason: StatusReason,
        mut target: Option<NodeId>,
        why: FailoverReason,
    ) {
        let before = self.primary.roles_before_detach(&self.nodes, id);
        let is_primary = self.primary() == Some(id);

        // If the primary fails while a switchover is waiting, the failover takes over the switchover's target.
        if target.is_none()
            && let Some(plan) = self.planned.cancel_for_detach(&mut self.step, id, is_primary)
        {
            let new = plan.goal.node();
            self.switchover.await_promotion(&self.step, &self.rules, plan.ticket, id, new, Occasion::Failure);
            target = Some(new);
        }

        let (what, kind) = match to {
            NodeStatus::Quarantine => ("quarantine", ChangeKind::Quarantine),
            _ => ("degeneration", ChangeKind::Failover),
        };
        let text = format!("=== Starting {what}. shutdown {} ===", self.nodes.address_text(id));
        self.step.act(Action::Log { level: Level::Log, text, detail: reason.to_string() });

        // The status changes before any script runs, so that sessions stop using the node at once.
        self.nodes.set_status(&mut self.step, id, to, reason);
        self.promotion.note_lost_node(self.nodes.key(id));
        self.switchover.note_lost_node(&self.step, id);
        self.change.add(kind, self.nodes.key(id));

        if before.primary(&self.nodes) == Some(id) {
            self.lose_primary();
            self.primary.note_detach(&self.rules, before, to, why);
            // The other watchdog members still use a primary in quarantine, so no standby may follow another one.
            if to == NodeStatus::Down {
                self.change.set_before(Some(before));
            }
        } else if self.primary.is_lost() {
            // The script for this node may promote one of the remaining nodes, so search again.
            self.lose_primary();
        }

        self.nodes.write_status_file(&mut self.step);
        if self.nodes.main().is_none() {
            self.step.log(Level::Log, "failover: no valid backend node found");
            self.nodes.note_all_lost();
        }

        // The job is queued even without `failover_command`: `run_scripts` then turns it into a promotion by SQL, if one is needed
        // and allowed.
        if to == NodeStatus::Down {
            self.scripts.add(Job { command: Command::Failover, node: id, before, target });
        }
    }
}
