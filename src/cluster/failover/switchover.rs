//! Carries out a switchover from the moment at which the old primary is detached, and answers the operator's
//! request.
//!
//! `planned` has already waited for open transactions and for the standby's replay. Here the old primary is
//! restarted as a standby, if that is possible, and the new one is promoted. If that fails, the old primary
//! is used again. The same state also tracks other commands that wait for a promotion, such as a detach of
//! the primary.
//!
//! The *replication check* is the periodic query of all servers' roles; a promotion counts only when that check has
//! seen it. A *server task* is work that pgbalancer does on the servers by SQL instead of through a script.

use std::time::Duration;

use super::manager::{ChangeKind, Manager, NodeChange};
use super::request::{Action, Command, Reply, ScriptEnd, Ticket};
use super::scripts::{Job, Work};
use super::server_task::ServerTask;
use base::log::Level;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus, StatusReason};

/// Time in which the replication check finds a node that was promoted although the script has failed.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);

/// Extra time for a promotion, so that the write lease of another pgbalancer instance that does not answer can expire.
/// Until then, that instance may still write to the old primary.
const LEASE_WAIT: Duration = Duration::from_secs(8);

/// A switchover after the detach of the old primary.
#[derive(Debug)]
pub(super) struct Switchover {
    /// Ticket of the later reply.
    ticket: Ticket,
    /// The old primary.
    old: NodeId,
    /// The old primary has failed meanwhile, so it is not attached again.
    has_failed: bool,
    /// The node to promote.
    new: NodeId,
    /// An operator has detached the old primary, so any other node may be promoted.
    is_detach: bool,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The old primary becomes a standby.
    Demotion,
    /// `failover_command` or a server task promotes the new primary.
    Promotion,
    /// The promotion has failed, and the old primary becomes writable again.
    Return,
}

impl Switchover {
    /// Returns the node to promote if the old primary has stopped cleanly, so that the node has all its WAL.
    pub(super) fn complete_standby(&self) -> Option<NodeId> {
        (self.is_demoted && self.stage == Stage::Promotion).then_some(self.new)
    }

    pub(super) fn due(&self) -> Option<Duration> {
        // The other stages end with their server tasks.
        (self.stage == Stage::Promotion).then_some(self.until)
    }
}

impl Manager {
    /// Detaches the old primary, so that `failover_command` or a server task promotes `new`.
    /// `demotes`: the old primary becomes a standby first.
    pub(super) fn begin_switchover(
        &mut self,
        ticket: Ticket,
        new: NodeId,
        demotes: bool,
        accepts_slot_loss: bool,
    ) {
        let Some(old) = self.primary else {
            return self
                .act(Action::AnswerDeferred(ticket, Reply::Refused("there is no primary".to_owned())));
        };
        self.await_promotion(ticket, (old, false), new);
        if let Some(switchover) = &mut self.switchover {
            switchover.accepts_slot_loss = accepts_slot_loss;
        }

        // The demotion is queued before `detach_node` queues the promotion. So the old primary has stopped
        // accepting writes before the new one starts to.
        if demotes {
            if let Some(switchover) = &mut self.switchover {
                switchover.stage = Stage::Demotion;
            }
            let restart = self.restart_line(old, new);
            self.scripts.add_task(ServerTask::Demote { old, new, restart });
        }
        let reason = StatusReason::Switchover(new);
        self.detach_node(old, NodeStatus::Down, reason, Some(new), FailoverReason::Operator);
    }

    /// Detaches the primary for an operator, and defers the reply until `failover_command` has promoted another node.
    /// We expect the usable node with the lowest ID, but any other one counts as a success, too.
    pub(super) fn replace_primary(&mut self, ticket: Ticket, old: NodeId) {
        self.detach_for_operator(old);
        if let Some(new) = self.main() {
            self.await_promotion(ticket, (old, false), new);
            if let Some(switchover) = &mut self.switchover {
                switchover.is_detach = true;
            }
        }
    }

    /// Defers the reply until `new` becomes the primary or its promotion fails. If it fails, we go back to `old`,
    /// unless `has_failed` says that this node cannot simply be used again.
    pub(super) fn await_promotion(&mut self, ticket: Ticket, (old, has_failed): (NodeId, bool), new: NodeId) {
        self.switchover = Some(Switchover {
            ticket,
            old,
            has_failed,
            new,
            is_detach: false,
            stage: Stage::Promotion,
            is_demoted: false,
            accepts_slot_loss: false,
            until: self.promotion_limit(),
            problem: None,
        });
    }

    /// Returns the deadline for a promotion that begins now.
    /// Together with the wait for transactions, this is `failover_wait_timeout`.
    fn promotion_limit(&self) -> Duration {
        self.now
            + self.rules.drain_timeout.max(CONFIRMATION_TIME)
            + LEASE_WAIT * u32::from(self.rules.has_leases)
    }

    /// Continues with the promotion after the old primary was restarted as a standby. If that has failed, the
    /// new node may lack WAL, so its promotion is cancelled.
    pub(super) fn on_demoted(&mut self, old: NodeId, problem: Option<String>) {
        let until = self.promotion_limit();
        let Some(switchover) = &mut self.switchover else { return };
        switchover.stage = Stage::Promotion;

        // Even after a failure the server may be a standby by now, so going back requires a promotion of the
        // old primary.
        switchover.is_demoted = true;
        switchover.until = until;
        self.returning = Some(old);
        if let Some(why) = problem {
            switchover.problem = Some(why);
            self.scripts.drop_failover(old);
            self.fail_switchover();
        }
    }

    /// Ends the switchover because a primary was found, and answers the operator: with success if it is the wanted
    /// node, and otherwise with a refusal that names the actual primary.
    pub(super) fn end_switchover(&mut self, primary: NodeId) {
        let Some(switchover) = self.switchover.take() else { return };
        let is_done = primary == switchover.new || (switchover.is_detach && primary != switchover.old);
        if is_done && switchover.accepts_slot_loss {
            self.act(Action::GiveUpSlots(switchover.old));
        }
        let reply = match (is_done, switchover.problem) {
            (true, _) => Reply::Done,
            (false, Some(why)) => Reply::Refused(format!("node {primary} is the primary: {why}")),
            (false, None) => Reply::Refused(format!("node {primary} is the primary")),
        };
        self.act(Action::AnswerDeferred(switchover.ticket, reply));
    }

    /// Called whenever `failover_command` has ended, and does nothing if it has succeeded. `node` is the
    /// detached node for which it ran, not the one to promote.
    ///
    /// If an operator is waiting for the replacement of that node, we shorten the wait, and keep the reason
    /// for the reply. Otherwise, if the command is missing or not executable, it cannot have promoted a
    /// node, and the cluster might stay without a primary. So we schedule `retry_promotion`, in which
    /// pgbalancer promotes a standby itself, but only if `failover_by_sql` is on and there is still no primary.
    pub(super) fn note_failed_script(&mut self, node: NodeId, end: &ScriptEnd) {
        let why = match end {
            ScriptEnd::Exited(status @ 1..) => format!("failover_command failed: exit status {status}"),
            ScriptEnd::Killed(signal) => format!("failover_command was killed by signal {signal}"),
            ScriptEnd::NotStarted(why) => format!("failover_command could not be started: {why}"),
            _ => return,
        };
        if self.switchover.as_ref().is_some_and(|switchover| switchover.old == node) {
            self.expect_failure(why);
        } else if end.has_not_run() {
            self.retry_promotion_later();
        }
    }

    /// Called when a node was detached. If it is the node that was being promoted, we stop expecting it as the primary.
    pub(super) fn note_lost_node(&mut self, node: NodeId) {
        self.successor = self.successor.filter(|successor| *successor != node);
        if self.switchover.as_ref().is_some_and(|switchover| switchover.new == node) {
            self.expect_failure(format!("node {node} was detached"));
        }
    }

    /// Notes that the promotion has probably failed, and shortens the wait for it. We still wait for a
    /// moment, because a script can fail after it has promoted the node, and the replication check must get
    /// the chance to see that.
    pub(super) fn expect_failure(&mut self, why: String) {
        let soon = self.now + CONFIRMATION_TIME;
        if let Some(switchover) = &mut self.switchover {
            switchover.until = switchover.until.min(soon);
            switchover.problem.get_or_insert(why);
        }
    }

    /// Ends a switchover that has taken too long.
    pub(super) fn check_switchover(&mut self) {
        let now = self.now;
        let due =
            self.switchover.as_ref().filter(|switchover| switchover.due().is_some_and(|due| due <= now));
        let Some((old, has_failed)) = due.map(|switchover| (switchover.old, switchover.has_failed)) else {
            return;
        };

        // A script that is still running could promote the node after we have gone back to the old primary.
        // So we terminate it first, and then give the replication check time to see what it has done.
        if !has_failed && self.stop_failover_script(old) {
            self.expect_failure("failover_command has not finished in time".to_owned());
            let until = now + CONFIRMATION_TIME;
            if let Some(switchover) = &mut self.switchover {
                switchover.until = until;
            }
            return;
        }
        self.fail_switchover();
    }

    /// Gives up the switchover, and goes back to the old primary if that is safe.
    fn fail_switchover(&mut self) {
        let Some(switchover) = self.switchover.take() else { return };
        let Switchover { ticket, old, new, .. } = switchover;

        // A promotion that still waits for its permit (until no other instance can write to the old primary) must not
        // start after we have gone back. Only if the old primary has really failed is `failover_command` still needed.
        self.scripts.postponed.retain(|work| switchover.has_failed && matches!(work, Work::Script(_)));
        let why = switchover.problem.unwrap_or_else(|| {
            if self.rules.promotes_by_sql() {
                format!("node {new} was not promoted in time")
            } else {
                format!("failover_command has not promoted node {new} in time")
            }
        });
        let mut text = if switchover.is_detach {
            format!("detach of node {old}, the primary, failed: {why}")
        } else {
            format!("switchover to node {new} failed: {why}")
        };
        if self.scripts.is_promoting_by_sql() {
            // Restoring the old primary now could leave two primaries, which is worse than waiting.
            text += "; the promotion continues";
            self.log(Level::Warning, text.as_str());
        } else if switchover.has_failed {
            self.log(Level::Warning, text.as_str());
        } else if switchover.is_demoted {
            // The old primary is a standby now, and must be promoted first. `on_restored` answers the
            // request.
            let stage = Stage::Return;
            let problem = Some(text);
            self.switchover = Some(Switchover { stage, problem, ..switchover });
            return self.scripts.add_first(ServerTask::Restore { old, new });
        } else {
            self.restore_primary(old, &text);
        }
        self.act(Action::AnswerDeferred(ticket, Reply::Refused(text)));
    }

    /// Answers the request after the attempt to promote the old primary again. If that has failed, too, the
    /// cluster may have no primary, so an ordinary failover follows.
    pub(super) fn on_restored(&mut self, old: NodeId, problem: Option<String>) {
        let Some(switchover) = self.switchover.take_if(|switchover| switchover.stage == Stage::Return) else {
            return;
        };
        let mut text = switchover.problem.unwrap_or_default();
        if let Some(why) = problem {
            text += &format!("; node {old} could not become the primary again: {why}");
            self.log(Level::Warning, text.as_str());
            let main = self.main();
            let job = Job { command: Command::Failover, node: old, main, primary: Some(old), target: None };
            self.scripts.add(job);
        } else {
            self.restore_primary(old, &text);
            self.act(Action::AcceptPrimary(old));
            // The standbys lost their connections when the old primary restarted.
            self.follow_by_sql(old);
        }
        self.act(Action::AnswerDeferred(switchover.ticket, Reply::Refused(text)));
    }

    /// Attaches the old primary again. It gets its role back when the replication check confirms it.
    fn restore_primary(&mut self, old: NodeId, why: &str) {
        self.returning = None;
        self.log(Level::Warning, format!("{why}; attaching node {old} again"));
        self.set_status(old, NodeStatus::Waiting, why);
        self.write_status_file();
        let change = self.change();
        // The standbys still follow the old primary.
        change.before = None;
        change.node_changes.retain(|change| change.node != old);
        change.node_changes.push(NodeChange { kind: ChangeKind::Failback, node: old });
        self.lose_primary();
        self.act(Action::CheckNodes);
    }

    /// Abandons the switchover and refuses its request, because another process manages the nodes now.
    pub(super) fn drop_switchover(&mut self, why: &str) {
        if let Some(switchover) = self.switchover.take() {
            self.act(Action::AnswerDeferred(switchover.ticket, Reply::Refused(why.to_owned())));
        }
    }
}
