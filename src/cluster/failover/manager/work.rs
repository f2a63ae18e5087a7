//! Starts the queued scripts and server tasks, and continues the failover or switchover with their results.
//!
//! A promoted node is used only after the *replication check*, the periodic query of all servers, has saved it in its record of the
//! primary.

use super::Manager;
use crate::failover::planned::Goal;
use crate::failover::promotion::PromotionPermit;
use crate::failover::request::{Action, Command, ScriptEnd, ScriptId};
use crate::failover::scripts::{Replacement, RunKind, ServerTask, Work};
use crate::promotion::{Refusal, RefusalReason};
use base::log::Level;
use base::types::NodeId;
use state::shm::PromotionNeed;

impl Manager {
    /// Starts the next script or server task, if none is running.
    pub(super) fn run_scripts(&mut self) {
        let primary = self.primary();
        self.scripts.end_task(&mut self.step, |task| task.is_needless(primary, self.planned.is_pending()));

        while let Some(work) = self.scripts.next_work() {
            match self.admit(work) {
                Some(Work::Script(job)) => {
                    let template = self.rules.command_line(job.command);
                    if !template.is_empty() {
                        self.scripts.start_job(&mut self.step, &self.nodes, job, template);
                    } else if job.command == Command::Failover
                        && let Some(task) = self.promotion_task(job.target)
                    {
                        self.start_task(task);
                    }
                }
                // A failover by SQL may have waited in the queue. It is dropped if a primary was found meanwhile, or if earlier work
                // has promoted a node that the replication check has yet to confirm.
                Some(Work::Task(ServerTask::Replace(task)))
                    if primary.is_some()
                        || (self.promotion.has_successor(&self.nodes) && !task.accepts_loss) => {}
                Some(Work::Task(task)) => self.start_task(task),
                None => {}
            }
        }
    }

    /// Returns the work if it may start now. Otherwise the work is postponed until the permit changes.
    /// Postponed work blocks nothing else, so the old primary can still be attached again if it returns.
    fn admit(&mut self, work: Work) -> Option<Work> {
        let permit = self.promotion.permit();
        if !work.may_promote() || self.primary.is_known() || permit.allows_promotion(&self.rules) {
            return Some(work);
        }
        self.scripts.postpone(&self.nodes, work);

        // Without a watchdog, no election will ever grant the permit. An operator's command proceeds anyway,
        // and an automatic failover is reported as refused, so that somebody notices.
        if permit == PromotionPermit::Contested {
            if self.promotion_need() == PromotionNeed::Operator {
                return self.scripts.take_postponed();
            }
            let candidate = if self.rules.failover_by_sql { self.nodes.main() } else { None };
            let refusal = Refusal { reason: RefusalReason::OtherInstance, candidate, loss: None };
            self.promotion.note_refusal(&mut self.step, &refusal);
        }
        None
    }

    /// Takes a new permit from the supervisor, and lets the postponed work try again.
    pub(super) fn set_promotion_permit(&mut self, permit: PromotionPermit) {
        self.promotion.set_permit(permit);
        // If this instance has lost the leadership, the new leader may promote another standby. So our own
        // promotion by SQL is ended.
        if permit == PromotionPermit::Follower && self.scripts.end_task(&mut self.step, ServerTask::promotes)
        {
            self.promotion.retry_later(&self.step, &self.primary);
        }
        self.scripts.resume_postponed();
    }

    fn promotion_task(&self, target: Option<NodeId>) -> Option<ServerTask> {
        self.promotion.task(
            &self.rules,
            &self.nodes,
            &self.primary,
            target,
            self.switchover.complete_standby(),
        )
    }

    /// Queues another attempt to replace the lost primary, if it is due.
    pub(super) fn retry_promotion(&mut self) {
        if self.promotion.take_due_retry(self.step.now())
            && let Some(task) = self.promotion_task(None)
        {
            if self.scripts.is_idle() && !self.switchover.is_running() {
                self.scripts.add_task(task);
            } else {
                self.promotion.retry_later(&self.step, &self.primary);
            }
        }
    }

    pub(super) fn start_task(&mut self, task: ServerTask) {
        if matches!(task, ServerTask::Prepare { .. }) {
            self.planned.await_server_check(&self.step);
        }
        if task.promotes() {
            self.reconciler.begin_promotion(&self.rules);
        }
        // A refused failover is retried each second, which would flood the log.
        let level = if self.promotion.is_refused() { Level::Debug1 } else { Level::Log };
        self.scripts.start_task(&mut self.step, task, level);
    }

    pub(super) fn on_script_ended(&mut self, id: ScriptId, end: &ScriptEnd) {
        let Some(run) = self.scripts.on_ended(&mut self.step, id, end) else { return };
        // The next step is up to the process that manages the nodes now.
        if self.is_retired {
            return;
        }
        match run {
            RunKind::Task(task) => self.on_task_ended(task, end),
            RunKind::Script(Command::Failover, node) if let Some(why) = end.script_failure() => {
                if self.switchover.replaces(node) {
                    self.switchover.expect_failure(&self.step, format!("failover_command {why}"));
                } else if end.has_not_run() {
                    // The script cannot have promoted a node. With `failover_by_sql`, we do that ourselves.
                    self.promotion.retry_later(&self.step, &self.primary);
                }
            }
            RunKind::Script(..) => {}
        }
        // The script may have promoted a node.
        if self.primary.is_searching() {
            self.step.act(Action::CheckNodes);
        }
    }

    fn on_task_ended(&mut self, task: ServerTask, end: &ScriptEnd) {
        match (task, end.problem()) {
            (ServerTask::Prepare { .. }, None) => self.planned.allow_demotion(),
            // The old primary cannot be demoted by SQL, but `failover_command` may have another way to stop it.
            (ServerTask::Prepare { old, .. }, Some(why))
                if matches!(end, ScriptEnd::Unable(_)) && !self.rules.failover_command.is_empty() =>
            {
                let text =
                    format!("switchover: node {old} keeps running while the other node is promoted: {why}");
                self.step.log(Level::Warning, text);
            }
            (ServerTask::Prepare { .. }, Some(why)) => {
                self.planned.cancel(&mut self.step, |goal| matches!(goal, Goal::Switchover(_)), &why);
            }
            (ServerTask::Demote { old, .. }, problem) => {
                self.switchover.on_demoted(
                    &mut self.step,
                    &self.rules,
                    &mut self.nodes,
                    &mut self.scripts,
                    old,
                    problem,
                );
            }
            (ServerTask::Restore { .. }, problem) => {
                if let Some(retreat) =
                    self.switchover.on_restored(&mut self.step, &self.nodes, &mut self.scripts, problem)
                {
                    self.restore_primary(retreat.old, &retreat.why);
                    self.step.act(Action::AcceptPrimary(retreat.old));
                    // The standbys lost their connections when the old primary restarted.
                    self.follow_by_sql(retreat.old);
                    self.step.answer_deferred(retreat.ticket, Err(retreat.why));
                }
            }
            (ServerTask::Replace(task), problem) => self.on_replaced(&task, end, problem),
            (ServerTask::Promote { node }, None) => self.announce_successor(node),
            (ServerTask::Promote { .. }, Some(why)) if self.switchover.is_running() => {
                self.switchover.expect_failure(&self.step, why);
            }
            (ServerTask::Promote { .. }, Some(_)) => self.promotion.retry_later(&self.step, &self.primary),
            // The next report of the replication check shows what is still missing.
            (ServerTask::Follow { .. } | ServerTask::Repair { .. } | ServerTask::SetQuorum(_), _) => {}
        }
    }

    /// Handles the result of a failover by SQL: passes the chosen node to the replication check, or publishes
    /// the refusal.
    fn on_replaced(&mut self, task: &Replacement, end: &ScriptEnd, problem: Option<String>) {
        if problem.is_some() {
            self.reconciler.abandon_promotion();
        }
        if self.primary.is_known() {
            return;
        }

        // Every result gets a retry, because even a promoted node may fail before it is used. A new primary cancels it.
        self.promotion.retry_later(&self.step, &self.primary);
        match end {
            // The task has found the old primary running, but an operator has detached it. We must not undo that.
            ScriptEnd::Chose(node)
                if self.last_primary() == Some(*node)
                    && task.detached.contains(node)
                    && !task.accepts_loss => {}
            ScriptEnd::Chose(node) => {
                self.announce_successor(*node);
                if task.accepts_loss && task.preferred == Some(*node) {
                    self.step.act(Action::AcceptLoss);
                }
            }
            ScriptEnd::Refused(refusal) => self.promotion.note_refusal(&mut self.step, refusal),
            _ => {}
        }
        if let Some(why) = problem
            && task.preferred.is_some()
        {
            self.switchover.expect_failure(&self.step, why);
        }
    }

    /// Tells the replication check to accept this running server as the next primary. The node is attached
    /// first if necessary, because even a detached node can win the election.
    pub(super) fn announce_successor(&mut self, node: NodeId) {
        if self.primary.is_known() {
            return;
        }
        if !self.nodes.is_usable(node) {
            self.step.log(Level::Log, format!("node {node} runs as the primary: attaching it"));
            self.scripts.drop_failover(node);
            self.nodes.queue_attach(node);
        }
        self.promotion.announce_successor(&mut self.step, &self.nodes, node);
    }
}
