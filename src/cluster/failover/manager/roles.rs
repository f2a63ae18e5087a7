//! Changes the primary: takes the reports of the replication check (the periodic query of each node's role and WAL position), and at
//! the end of a change makes the other nodes follow the new primary.

use super::Manager;
use crate::failover::nodes::Node;
use crate::failover::primary::Roles;
use crate::failover::promotion::PromotionPermit;
use crate::failover::scripts::ServerTask;
use crate::failover::step::Decision;
use crate::probe::Report;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus};

impl Manager {
    /// Sets the primary. A new primary also clears the state of the failover: postponed work, retries and the refusal.
    pub(super) fn set_primary(&mut self, primary: Option<NodeId>) {
        if primary.is_some() {
            self.nodes.forget_unseen();
            self.scripts.drop_postponed();
            self.promotion.finish(&mut self.step);
        }
        self.primary.set(&mut self.step, &mut self.nodes, primary, self.switchover.is_running());
    }

    /// Starts the search for a new primary.
    pub(super) fn lose_primary(&mut self) {
        if self.rules.streaming {
            self.set_primary(None);
            self.primary.begin_search(self.step.now());
        } else {
            // Nodes have no roles in this mode: the main node is the new primary.
            self.set_primary(self.nodes.main());
        }
    }

    /// Takes over the primary that the replication check has found, which ends the search and lets the waiting writes continue. An
    /// operator's promotion that has not begun is cancelled, because it was meant for the former primary.
    pub(super) fn on_primary_reported(&mut self, found: Option<NodeId>) -> Decision {
        // The report may be older than a detach.
        if let Some(id) = found
            && !self.nodes.require(id)?.is_usable()
        {
            return Err(format!("node {id} is not in use"));
        }
        let before = self.primary();
        if found == before {
            return Ok(());
        }
        // The first primary after the start replaces none, so it is not a change.
        if self.primary.has_existed() {
            self.change.open();
        }
        if before.is_some() {
            self.primary.set_reason(FailoverReason::Roles);
        }
        if let Some(id) = found {
            self.primary.end_search();
            self.planned.cancel_promotion(&mut self.step, &format!("node {id} is the primary"));
            self.set_primary(found);
            self.switchover.end(&mut self.step, id);
        } else if let Some(id) = before {
            // The primary has not failed, but another program may have restarted it as a standby.
            self.step.log(
                Level::Warning,
                format!("node {id} is no longer the primary: searching for the new one"),
            );
            self.planned.cancel_promotion(&mut self.step, "the primary is gone");
            self.lose_primary();
        }
        Ok(())
    }

    /// Acts on a new report: answers the attach requests that waited for it, and starts a failover or repair if one is
    /// needed.
    pub(super) fn on_report(&mut self, report: Report, by: ProcessId) {
        let now = self.step.now();
        self.reconciler.set_report(report);
        self.answer_attaches(by);

        // An up-to-date report would have let the attach of such a node make it the primary.
        for id in self.reconciler.take_exposed_rivals(now, &mut self.nodes) {
            if self.may_rivals_return() {
                self.reinstate(id);
            }
        }

        let is_handled =
            self.promotion.is_retry_scheduled() || self.switchover.is_running() || !self.scripts.is_idle();
        if !is_handled
            && let Some(delay) =
                self.reconciler.missed_failover(&self.step, &self.rules, &self.nodes, &self.primary)
        {
            if !self.primary.has_existed() {
                self.step.log(Level::Warning, "no primary was found since the start: starting a failover");
                self.begin_late_failover(FailoverReason::HealthCheck);
            }
            self.promotion.retry_at(now + delay);
        }

        self.begin_repair();
    }

    /// Starts one task that corrects the servers: a change of `synchronous_standby_names` if due, or else the
    /// reported repairs.
    fn begin_repair(&mut self) {
        let Some(primary) = self.primary() else { return };
        // During a failover or switchover, the WAL receivers or writes of servers are stopped on purpose. A repair
        // would undo that.
        let is_settled = !self.change.is_open() && self.check_no_command().is_ok();
        if !self.reconciler.repairs_servers(&self.rules)
            || !self.rules.streaming
            || !is_settled
            || self.scripts.is_repairing()
        {
            return;
        }

        // Only one pgbalancer instance may change the synchronous standbys. Each change must be in the saved record of
        // the primary, from which a later failover works out which standbys may have a commit.
        let now = self.step.now();
        if self.promotion.permit().is_in_charge()
            && let Some(task) = self.reconciler.next_quorum_change(now)
        {
            self.start_task(task);
        } else if let Some(task) =
            self.reconciler.next_repair(now, &self.rules, &self.nodes, &self.scripts, primary)
        {
            self.start_task(task);
        }
    }

    /// Holds writes back, and notes the roles before a failover that does not begin with the detach of the primary.
    pub(super) fn begin_late_failover(&mut self, reason: FailoverReason) {
        self.primary.assume_former(&self.nodes, self.reconciler.recorded_primary());
        self.primary.set_reason(reason);
        let before = self.last_primary().map(|last| Roles::new(&self.nodes, Some(last), self.nodes.main()));
        self.change.set_before(self.change.before().or(before));
        self.lose_primary();
    }

    /// Finishes the change: lets the other nodes follow a new primary, and logs the result.
    pub(super) fn finish_change(&mut self) {
        // The other nodes must be re-pointed only if the primary is a different one now: the standbys of a primary that
        // has returned still follow it. If several instances run with the watchdog, only their leader re-points the
        // nodes.
        let primary = self.primary();
        if let Some(before) = self.change.before()
            && before.primary(&self.nodes) != primary
            && self.promotion.permit() != PromotionPermit::Follower
            && self.rules.streaming
        {
            let has_command = !self.rules.follow_primary_command.is_empty();
            let is_by_sql =
                self.reconciler.repairs_servers(&self.rules) || self.nodes().iter().any(Node::is_returning);
            if has_command || (self.change.is_promotion() && !is_by_sql) {
                self.follow_by_script(before);
            } else if is_by_sql && let Some(primary) = primary {
                self.follow_by_sql(primary);
            }
        }
        self.change.finish(&mut self.step, &self.nodes, primary);
    }

    /// Lets the other standbys follow the new primary without a script. That needs no restart, so they stay attached.
    pub(super) fn follow_by_sql(&mut self, primary: NodeId) {
        let nodes = self.nodes.select(|node| node.id != primary && (node.is_usable() || node.is_returning()));
        if !nodes.is_empty() {
            self.start_task(ServerTask::Follow { nodes, primary });
        }
    }

    /// As in pgpool-II, detaches all nodes but the primary, because they serve stale data until `follow_primary_command` or an
    /// operator has set them up. Nodes that an operator has detached are left alone.
    fn follow_by_script(&mut self, before: Roles) {
        let others = self.nodes.select(|node| Some(node.id) != self.primary() && !node.is_detached);
        let primary = match self.primary() {
            Some(primary) if !others.is_empty() => primary,
            _ => return self.step.log(Level::Log, "failover: no follow backends are degenerated"),
        };
        for id in others.iter().copied() {
            self.step.log(
                Level::Log,
                format!("starting follow degeneration. shutdown {}", self.nodes.address_text(id)),
            );
            if self.node(id).is_some_and(|node| node.status != NodeStatus::Down) {
                let reason = format!("does not follow the new primary, node {primary}, yet");
                self.nodes.detach_healthy(&mut self.step, id, &reason);
            }
        }
        self.step
            .log(Level::Log, format!("failover: {} follow backends have been degenerated", others.len()));
        if !self.rules.follow_primary_command.is_empty() {
            self.scripts.begin_following(&mut self.step, others, primary, before);
        }
    }
}
