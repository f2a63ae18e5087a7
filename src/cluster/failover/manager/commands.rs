//! An operator's commands that change the primary: a switchover, a promotion that pgbalancer must carry out itself (*by SQL*), and
//! one that only announces what another program has done.

use super::Manager;
use crate::failover::change::ChangeKind;
use crate::failover::planned::{Goal, Occasion, Plan};
use crate::failover::primary::Roles;
use crate::failover::request::SqlPromotion;
use crate::failover::scripts::{Job, Replacement, ServerTask};
use crate::failover::step::Decision;
use crate::promotion::Refusal;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus, StatusReason};

const OCCUPIED: &str = "another planned change or a search for a primary is in progress";
const NOT_STREAMING: &str = "not in streaming replication mode";

impl Manager {
    /// Refuses a command while another one is in progress.
    pub(super) fn check_no_command(&self) -> Decision {
        if self.planned.is_pending() || self.switchover.is_running() {
            Err(OCCUPIED.to_owned())
        } else {
            Ok(())
        }
    }

    /// Refuses a command that would have to wait, while another one or a search for a primary is in progress.
    pub(super) fn check_settled(&self) -> Decision {
        if self.primary.is_searching() { Err(OCCUPIED.to_owned()) } else { self.check_no_command() }
    }

    /// Handles an operator's command to make a node the primary.
    ///
    /// With `switchover`, the current primary is replaced, and the node is promoted. Without it, the command
    /// only records that the node is the primary, as `pcp_promote_node` does in pgpool-II; somebody else
    /// promotes the server.
    pub(super) fn promote(
        &mut self,
        id: NodeId,
        switchover: bool,
        gracefully: bool,
        accepts_slot_loss: bool,
        by: ProcessId,
    ) -> Decision {
        // With a configuration file of pgpool-II, the operator has the last word, and may name a second primary (a
        // *rival*) that we have kept out of use.
        if self.rules.defers_to_site
            && !switchover
            && let Some(why) = self.reconciler.rivalry(id)
        {
            if self.reconciler.was_replaced(id) && !self.may_rivals_return() {
                return Err(self.reconciler.refusal(&self.rules, &self.primary, id, why));
            }
            self.check_no_command()?;
            if !self.nodes.is_usable(id) {
                self.fail_back(id);
            }
        }
        let node = self.nodes.require(id)?;
        if !self.rules.streaming {
            return Err(NOT_STREAMING.to_owned());
        }
        if self.primary() == Some(id) {
            return self.confirm_primary(id);
        }

        if switchover {
            if self.primary.is_known() && !node.is_usable() {
                return Err(node.not_valid_for_failover());
            }
            // A switchover detaches the primary. If nothing would then promote the node, the cluster would be left without one.
            if self.primary.is_known()
                && self.rules.failover_command.is_empty()
                && !self.rules.failover_by_sql
            {
                return Err(format!(
                    "node {id} would not be promoted, since failover_command is not set and failover_by_sql is off"
                ));
            }
            return self.schedule_switchover(id, gracefully, accepts_slot_loss, by);
        }

        if !node.is_usable() {
            let code = node.status_code();
            return Err(format!(
                "invalid promote backend request, node id : {id} status: [{code}] not valid"
            ));
        }
        // A command that does not wait is allowed during a search for a primary, which it may end.
        if gracefully { self.check_settled() } else { self.check_no_command() }?;
        self.step.log_request("promote backend", id, by);
        if gracefully {
            self.planned.schedule(&mut self.step, &self.rules, Goal::Promote(id));
        } else {
            self.record_promotion(id);
        }
        Ok(())
    }

    /// Answers a command to promote the node that is the primary already.
    ///
    /// Tools that promote a server themselves send `pcp_promote_node` afterwards, because pgpool-II would not
    /// notice the promotion otherwise. We usually have noticed it by then. So the first such command
    /// succeeds, and runs `follow_primary_command` as the tool expects.
    fn confirm_primary(&mut self, id: NodeId) -> Decision {
        let Some(before) = self.primary.confirm() else {
            return Err(format!("specified node is already primary node, can't promote node id {id}"));
        };
        // Run `follow_primary_command` only if we have merely seen the roles change. After a failure of the old
        // primary, it has run already.
        if self.primary.reason() == FailoverReason::Roles && !self.rules.follow_primary_command.is_empty() {
            self.change.set_before(self.change.before().or(Some(before)));
        }
        Ok(())
    }

    /// Gives the role of primary to a node that an operator has promoted, or is about to promote.
    fn record_promotion(&mut self, id: NodeId) {
        let key = self.nodes.key(id);
        self.step.log(Level::Log, format!("starting promotion. promote {}", self.nodes.address_text(id)));
        self.change.set_before(Some(Roles::new(&self.nodes, self.primary(), self.nodes.main())));
        self.change.add(ChangeKind::Promotion, key);
        self.primary.end_search();
        self.primary.set_reason(FailoverReason::Operator);
        self.promotion.note_operator_choice(&self.step, &self.rules, key);
        self.set_primary(Some(id));
        self.primary.confirm();
    }

    /// Accepts a switchover to this node, unless there is no primary, the primary has `DISALLOW_TO_FAILOVER`, or
    /// another change is in progress. If we have a login with which to restart the primary as a standby, both servers
    /// are checked first, while clients still work.
    fn schedule_switchover(
        &mut self,
        id: NodeId,
        gracefully: bool,
        accepts_slot_loss: bool,
        by: ProcessId,
    ) -> Decision {
        let Some(primary) = self.primary() else {
            let command = Refusal::command(id);
            return Err(format!(
                "there is no primary node to switch over from; to risk a loss of commits, run: {command}"
            ));
        };
        self.nodes.check_failover_allowed(&mut self.step, primary, by)?;
        self.check_settled()?;
        self.step.log_detach_request(id, by);
        self.planned.schedule(&mut self.step, &self.rules, Goal::Switchover(id));
        self.planned.set_options(gracefully, accepts_slot_loss);
        if self.rules.demotes {
            self.scripts.add_task(ServerTask::Prepare { old: primary, new: id, accepts_slot_loss });
        }
        Ok(())
    }

    /// Makes a planned change, after all its waits have ended.
    pub(super) fn carry_out(&mut self, plan: Plan) {
        let decision = match (plan.goal, self.primary()) {
            // Other nodes may have been detached during the wait, so we check again that the primary would have a successor.
            (Goal::Detach(id), _) => match self.check_successor(id) {
                Ok(true) => return self.detach_for_operator(id, Some(plan.ticket)),
                checked => checked.map(|_| self.detach_for_operator(id, None)),
            },
            (Goal::Promote(id), _) => {
                self.record_promotion(id);
                Ok(())
            }
            (Goal::Switchover(_), None) => Err("there is no primary".to_owned()),
            (Goal::Switchover(new), Some(old)) => {
                self.switchover.begin(&self.step, &self.rules, plan, old);
                // The demotion is queued before `detach_node` queues the promotion. So the old primary has stopped accepting writes
                // before the new one starts to.
                if plan.demotes {
                    let job = Job::failover_of_primary(&self.nodes, old);
                    let restart = job
                        .line(&self.rules.server_restart_command, &self.nodes, Some(new))
                        .unwrap_or_default();
                    self.scripts.add_task(ServerTask::Demote { old, new, restart });
                }
                let reason = StatusReason::Switchover(new);
                return self.detach_node(old, NodeStatus::Down, reason, Some(new), FailoverReason::Operator);
            }
        };
        self.step.answer_deferred(plan.ticket, decision);
    }

    /// Handles an operator's command to promote a standby by SQL, while `failover_by_sql` is off. If the
    /// primary answers, this is a switchover. Otherwise it is a single attempt at a failover, with all the
    /// usual safety checks. The reply waits for the result.
    pub(super) fn promote_by_sql(&mut self, request: SqlPromotion, by: ProcessId) -> Decision {
        let id = request.node;
        if request.accepts_loss {
            return self.accept_loss(id, true);
        }
        if !self.nodes.require(id)?.is_usable() || self.primary() == Some(id) {
            return Err(format!("node {id} is no standby in use"));
        }
        let Some(old) = self.primary() else {
            self.check_no_command()?;
            self.fail_over_to(id);
            self.scripts.add_first(ServerTask::Replace(Replacement::new(&self.rules, &self.nodes, Some(id))));
            return Ok(());
        };
        if !request.is_primary_silent {
            return self.schedule_switchover(id, request.gracefully, request.accepts_slot_loss, by);
        }

        self.nodes.check_failover_allowed(&mut self.step, old, by)?;
        self.check_no_command()?;
        // The old primary counts as failed, so it is attached again if it answers before the promotion.
        let ticket = self.step.defer_answer();
        self.switchover.await_promotion(&self.step, &self.rules, ticket, old, id, Occasion::Failure);
        let reason = StatusReason::Other(format!("does not answer, and an operator promotes node {id}"));
        self.detach_node(old, NodeStatus::Down, reason, Some(id), FailoverReason::HealthCheck);
        Ok(())
    }

    /// Handles `--accept-loss`: makes a node the primary although it may lack acknowledged commits. This is
    /// allowed only while there is no primary, because otherwise a switchover does the same without a loss.
    /// The reply waits for the result.
    ///
    /// With `by_sql`, the node is promoted by SQL. Otherwise it must be running as a primary already.
    pub(super) fn accept_loss(&mut self, id: NodeId, by_sql: bool) -> Decision {
        self.nodes.require(id)?;
        if !self.rules.streaming {
            return Err(NOT_STREAMING.to_owned());
        }
        if let Some(primary) = self.primary() {
            return Err(format!("node {primary} is the primary: a switchover loses nothing"));
        }
        self.check_no_command()?;
        self.step
            .log(Level::Warning, format!("an operator accepts the loss of all commits that node {id} lacks"));
        self.fail_over_to(id);
        if by_sql {
            let task =
                Replacement { accepts_loss: true, ..Replacement::new(&self.rules, &self.nodes, Some(id)) };
            self.scripts.add_first(ServerTask::Replace(task));
        } else {
            self.promotion.note_operator_choice(&self.step, &self.rules, self.nodes.key(id));
            self.announce_successor(id);
        }
        Ok(())
    }

    /// Begins a failover while there is no primary, and lets the current request wait until this node has that role.
    fn fail_over_to(&mut self, id: NodeId) {
        self.begin_late_failover(FailoverReason::Operator);
        let ticket = self.step.defer_answer();
        let old = self.last_primary().unwrap_or(id);
        self.switchover.await_promotion(&self.step, &self.rules, ticket, old, id, Occasion::Failure);
    }
}
