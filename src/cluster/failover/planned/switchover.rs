//! Follows a switchover from the moment at which the old primary is detached, and answers the operator's request.
//!
//! The old primary is restarted as a standby, if that is possible, and the new one is promoted. If that fails, this file decides
//! whether the old primary is used again. The same state also tracks other commands that wait for a promotion, such as a detach of
//! the primary.
//!
//! The *replication check* is the periodic query of all servers' roles; a promotion counts only when that check has
//! seen it. A *server task* is work that pgbalancer does on the servers by SQL instead of through a script.

use std::time::Duration;

use super::Plan;
use crate::failover::nodes::Nodes;
use crate::failover::request::{Action, Ticket};
use crate::failover::rules::Rules;
use crate::failover::scripts::{Job, Scripts, ServerTask};
use crate::failover::step::Step;
use base::log::Level;
use base::types::NodeId;

/// Time in which the replication check finds a node that was promoted although the script has failed.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);

/// Extra time for a promotion, so that the write lease of another pgbalancer instance that does not answer can expire.
/// Until then, that instance may still write to the old primary.
const LEASE_WAIT: Duration = Duration::from_secs(8);

/// The operator's command that waits for a promotion, if there is one.
#[derive(Debug, Default)]
pub(in crate::failover) struct Switchover {
    attempt: Option<Attempt>,
}

#[derive(Debug)]
struct Attempt {
    ticket: Ticket,
    /// The old primary.
    old: NodeId,
    /// The node to promote.
    new: NodeId,
    occasion: Occasion,
    stage: Stage,
    /// The old primary is a standby, so it must be promoted before it is attached again.
    is_demoted: bool,
    /// The logical slots of the old primary are dropped after a success.
    accepts_slot_loss: bool,
    /// Deadline for the promotion.
    until: Duration,
    /// Why the switchover will probably fail.
    problem: Option<String>,
}

/// Why the old primary is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::failover) enum Occasion {
    /// An operator has named its successor.
    Switchover,
    /// An operator has detached it, so any other node may be promoted.
    Detach,
    /// It has failed, so it is not attached again if the promotion fails.
    Failure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The old primary becomes a standby.
    Demotion,
    /// `failover_command` or a server task promotes the new primary.
    Promotion,
    /// The promotion has failed, and the old primary becomes writable again.
    Return,
}

/// A switchover that has failed. The caller must attach the old primary again, and then refuse the request.
#[must_use]
pub(in crate::failover) struct Retreat {
    pub(in crate::failover) ticket: Ticket,
    pub(in crate::failover) old: NodeId,
    pub(in crate::failover) why: String,
}

impl Switchover {
    pub(in crate::failover) fn is_running(&self) -> bool {
        self.attempt.is_some()
    }

    /// True if a command waits for the replacement of this node.
    pub(in crate::failover) fn replaces(&self, old: NodeId) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.old == old)
    }

    /// Returns the node to promote if the old primary has stopped cleanly, so that the node has all its WAL.
    pub(in crate::failover) fn complete_standby(&self) -> Option<NodeId> {
        let attempt = self.attempt.as_ref()?;
        (attempt.is_demoted && attempt.stage == Stage::Promotion).then_some(attempt.new)
    }

    /// Returns when `check_deadline` must run next. The stages other than the promotion end with their server tasks.
    pub(in crate::failover) fn due(&self) -> Option<Duration> {
        let attempt = self.attempt.as_ref()?;
        (attempt.stage == Stage::Promotion).then_some(attempt.until)
    }

    /// Keeps the request with this ticket waiting until `new` becomes the primary in the place of `old`, or its promotion fails.
    pub(in crate::failover) fn await_promotion(
        &mut self,
        step: &Step,
        rules: &Rules,
        ticket: Ticket,
        old: NodeId,
        new: NodeId,
        occasion: Occasion,
    ) {
        self.attempt = Some(Attempt {
            ticket,
            old,
            new,
            occasion,
            stage: Stage::Promotion,
            is_demoted: false,
            accepts_slot_loss: false,
            until: promotion_deadline(step, rules),
            problem: None,
        });
    }

    /// Takes over a planned switchover from the primary `old`.
    pub(in crate::failover) fn begin(&mut self, step: &Step, rules: &Rules, plan: Plan, old: NodeId) {
        self.await_promotion(step, rules, plan.ticket, old, plan.goal.node(), Occasion::Switchover);
        if let Some(attempt) = &mut self.attempt {
            attempt.accepts_slot_loss = plan.accepts_slot_loss;
            attempt.stage = if plan.demotes { Stage::Demotion } else { Stage::Promotion };
        }
    }

    /// Continues with the promotion after the old primary was restarted as a standby. If that has failed, the new node may lack WAL,
    /// so its promotion is cancelled.
    pub(in crate::failover) fn on_demoted(
        &mut self,
        step: &mut Step,
        rules: &Rules,
        nodes: &mut Nodes,
        scripts: &mut Scripts,
        old: NodeId,
        problem: Option<String>,
    ) {
        let Some(attempt) = &mut self.attempt else { return };
        attempt.stage = Stage::Promotion;
        attempt.until = promotion_deadline(step, rules);
        // Even after a failure the server may be a standby by now, so going back requires a promotion of the old primary.
        attempt.is_demoted = true;
        nodes.set_returning(Some(old));
        if problem.is_some() {
            attempt.problem = problem;
            scripts.drop_failover(old);
            let retreat = self.give_up(step, rules, scripts);
            debug_assert!(retreat.is_none(), "a demoted primary returns through a server task");
        }
    }

    /// Ends the switchover because a primary was found, and answers the operator: with success if it is the wanted node, and
    /// otherwise with a refusal that names the actual primary.
    pub(in crate::failover) fn end(&mut self, step: &mut Step, primary: NodeId) {
        let Some(attempt) = self.attempt.take() else { return };
        let is_done =
            primary == attempt.new || (attempt.occasion == Occasion::Detach && primary != attempt.old);
        if is_done && attempt.accepts_slot_loss {
            step.act(Action::GiveUpSlots(attempt.old));
        }
        let decision = match (is_done, attempt.problem) {
            (true, _) => Ok(()),
            (false, Some(why)) => Err(format!("node {primary} is the primary: {why}")),
            (false, None) => Err(format!("node {primary} is the primary")),
        };
        step.answer_deferred(attempt.ticket, decision);
    }

    /// Called when a node was detached. If it is the node to promote, the switchover will fail.
    pub(in crate::failover) fn note_lost_node(&mut self, step: &Step, node: NodeId) {
        if self.attempt.as_ref().is_some_and(|attempt| attempt.new == node) {
            self.expect_failure(step, format!("node {node} was detached"));
        }
    }

    /// Notes that the promotion has probably failed, and shortens the wait for it. We still wait for a moment, because a script can
    /// fail after it has promoted the node, and the replication check must get the chance to see that.
    pub(in crate::failover) fn expect_failure(&mut self, step: &Step, why: String) {
        if let Some(attempt) = &mut self.attempt {
            attempt.until = attempt.until.min(step.now() + CONFIRMATION_TIME);
            attempt.problem.get_or_insert(why);
        }
    }

    /// Ends a switchover that has taken too long.
    pub(in crate::failover) fn check_deadline(
        &mut self,
        step: &mut Step,
        rules: &Rules,
        scripts: &mut Scripts,
    ) -> Option<Retreat> {
        if self.due()? > step.now() {
            return None;
        }
        // A script that is still running could promote the node after we have gone back to the old primary. So we terminate it
        // first, and then give the replication check time to see what it has done.
        let attempt = self.attempt.as_mut()?;
        if attempt.occasion != Occasion::Failure && scripts.stop_failover_script(step, attempt.old) {
            attempt.problem.get_or_insert_with(|| "failover_command has not finished in time".to_owned());
            attempt.until = step.now() + CONFIRMATION_TIME;
            return None;
        }
        self.give_up(step, rules, scripts)
    }

    /// Gives up the switchover, and goes back to the old primary if that is safe.
    fn give_up(&mut self, step: &mut Step, rules: &Rules, scripts: &mut Scripts) -> Option<Retreat> {
        let attempt = self.attempt.take()?;
        let Attempt { ticket, old, new, occasion, .. } = attempt;

        // A promotion that still waits for its permit (until no other instance can write to the old primary) must not start after we
        // have gone back. Only if the old primary has really failed is `failover_command` still needed.
        if occasion == Occasion::Failure {
            scripts.drop_postponed_tasks();
        } else {
            scripts.drop_postponed();
        }
        let problem = attempt.problem.unwrap_or_else(|| {
            if rules.promotes_by_sql() {
                format!("node {new} was not promoted in time")
            } else {
                format!("failover_command has not promoted node {new} in time")
            }
        });
        let mut why = if occasion == Occasion::Detach {
            format!("detach of node {old}, the primary, failed: {problem}")
        } else {
            format!("switchover to node {new} failed: {problem}")
        };
        if scripts.is_promoting_by_sql() {
            // Restoring the old primary now could leave two primaries, which is worse than waiting.
            why += "; the promotion continues";
        } else if occasion != Occasion::Failure {
            if !attempt.is_demoted {
                return Some(Retreat { ticket, old, why });
            }
            // The old primary is a standby now, and must be promoted first. `on_restored` goes on from there.
            self.attempt = Some(Attempt { stage: Stage::Return, problem: Some(why), ..attempt });
            scripts.add_first(ServerTask::Restore { old, new });
            return None;
        }
        step.log(Level::Warning, why.as_str());
        step.answer_deferred(ticket, Err(why));
        None
    }

    /// Takes the result of the attempt to promote the old primary again. If that has failed, too, the cluster may have no primary,
    /// so an ordinary failover follows.
    pub(in crate::failover) fn on_restored(
        &mut self,
        step: &mut Step,
        nodes: &Nodes,
        scripts: &mut Scripts,
        problem: Option<String>,
    ) -> Option<Retreat> {
        let Attempt { ticket, old, problem: why, .. } =
            self.attempt.take_if(|attempt| attempt.stage == Stage::Return)?;
        let why = why.unwrap_or_default();
        let Some(problem) = problem else { return Some(Retreat { ticket, old, why }) };
        let why = format!("{why}; node {old} could not become the primary again: {problem}");
        step.log(Level::Warning, why.as_str());
        scripts.add(Job::failover_of_primary(nodes, old));
        step.answer_deferred(ticket, Err(why));
        None
    }

    /// Abandons the switchover, and refuses its request.
    pub(in crate::failover) fn abandon(&mut self, step: &mut Step, why: &str) {
        if let Some(attempt) = self.attempt.take() {
            step.answer_deferred(attempt.ticket, Err(why.to_owned()));
        }
    }
}

/// Returns the deadline for a promotion that begins now. Together with the wait for transactions, this is `failover_wait_timeout`.
fn promotion_deadline(step: &Step, rules: &Rules) -> Duration {
    step.now() + rules.drain_timeout.max(CONFIRMATION_TIME) + LEASE_WAIT * u32::from(rules.has_leases)
}
