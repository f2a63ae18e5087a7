//! Changes that an operator has requested: a promotion, a switchover, or a graceful detach.
//!
//! Unlike a failover, such a change can wait for a good moment. It first waits for running scripts, then
//! holds back new transactions until the open ones have ended, and for a switchover also until the standby
//! has replayed all WAL. `switchover` continues from there.
//!
//! The operator's request is answered only when the change has ended; a *ticket* identifies that deferred reply. A
//! *search* is the wait for a new primary after the old one was lost.

use std::time::Duration;

use super::detach::not_valid_for_failover;
use super::manager::{ChangeKind, Manager, NodeChange, PreviousRoles, unknown_node};
use super::request::{Action, Reply, Ticket};
use super::server_task::ServerTask;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::FailoverReason;

/// Interval at which the replication delay of the standby to be promoted is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a switchover that aborts open transactions waits for the WAL replay of the standby.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);

/// Longest duration of the check before a switchover, which includes a checkpoint of both servers.
const SERVER_CHECK_TIME: Duration = Duration::from_secs(150);

/// A planned change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Planned {
    goal: Goal,
    /// Ticket of the later reply.
    ticket: Ticket,
    /// Cancels the change if transactions do not end in time, instead of aborting them.
    gracefully: bool,
    /// Deadline of the present wait.
    until: Duration,
    wait: Wait,
    next_check: Duration,
    /// The old primary is restarted as a standby before the new one is promoted.
    demotes: bool,
    /// The switchover may lose logical slots.
    accepts_slot_loss: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Detach(NodeId),
    Promote(NodeId),
    Switchover(NodeId),
}

impl Goal {
    /// Returns the node that changes.
    pub(super) fn node(self) -> NodeId {
        match self {
            Goal::Detach(id) | Goal::Promote(id) | Goal::Switchover(id) => id,
        }
    }
}

/// What the planned change is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The scripts of an earlier change; sessions continue meanwhile.
    Scripts,
    /// The end of open transactions.
    Sessions,
    /// WAL replay of the standby, with its replication delay in bytes if known.
    Standby(Option<u64>),
    /// Nothing: the change can be made.
    Ready,
}

impl Planned {
    /// Returns when `check_planned_change` must run next.
    pub(super) fn due(&self) -> Duration {
        match self.wait {
            Wait::Standby(_) => self.until.min(self.next_check),
            Wait::Scripts | Wait::Sessions | Wait::Ready => self.until,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.wait == Wait::Ready
    }

    /// True if sessions must hold back new transactions.
    pub(super) fn holds(&self) -> bool {
        self.wait != Wait::Scripts
    }

    fn name(&self) -> String {
        match self.goal {
            Goal::Detach(id) => format!("graceful detach of node {id}"),
            Goal::Promote(id) => format!("promotion of node {id}"),
            Goal::Switchover(id) => format!("switchover to node {id}"),
        }
    }
}

impl Manager {
    /// True while an operator replaces the primary. The other pgbalancer instances that share these servers must then
    /// hold back new transactions, too.
    pub fn is_switching(&self) -> bool {
        let concerns_primary = |goal| !matches!(goal, Goal::Detach(id) if Some(id) != self.primary);
        self.switchover.is_some() || self.planned.is_some_and(|it| it.holds() && concerns_primary(it.goal))
    }

    /// Returns the standby whose WAL replay a switchover is waiting for. The caller measures its lag, and reports that
    /// to `on_replay_lag`.
    pub fn awaited_standby(&self) -> Option<NodeId> {
        match self.planned {
            Some(Planned { goal: Goal::Switchover(id), wait: Wait::Standby(_), .. }) => Some(id),
            _ => None,
        }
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
    ) -> Reply {
        // With a configuration file of pgpool-II, the operator has the last word, and may name a second primary (a
        // *rival*) that we have kept out of use.
        if self.rules.defers_to_site
            && !switchover
            && let Some(refused) = self.admit_rival(id)
        {
            return refused;
        }
        let Some(node) = self.node(id) else { return unknown_node(id) };
        let is_usable = node.is_usable();
        let code = node.status_code();
        if !self.rules.streaming {
            return Reply::Refused("not in streaming replication mode".to_owned());
        }
        if self.primary == Some(id) {
            return self.confirm_primary(id);
        }
        if !is_usable && switchover && self.primary.is_none() {
            return self.refuse_without_primary(id);
        }
        if !is_usable && switchover {
            return Reply::Refused(not_valid_for_failover(node));
        }
        if !is_usable {
            let text = format!("invalid promote backend request, node id : {id} status: [{code}] not valid");
            return Reply::Refused(text);
        }

        // A switchover detaches the primary. If nothing would then promote the node, the cluster would be
        // left without one.
        let has_promoter = !self.rules.failover_command.is_empty() || self.rules.failover_by_sql;
        if switchover && self.primary.is_some() && !has_promoter {
            let text = format!(
                "node {id} would not be promoted, since failover_command is not set and failover_by_sql is off"
            );
            return Reply::Refused(text);
        }
        if switchover {
            return self.schedule_switchover(id, gracefully, accepts_slot_loss, by);
        }
        // Allowed during a search for a primary, which it may end.
        if let Some(refused) = self.occupied(gracefully) {
            return refused;
        }
        self.log_request(format!("received promote backend request for node_id: {id} from pid [{by}]"));
        if gracefully {
            self.schedule(Goal::Promote(id), true)
        } else {
            self.start_promotion(id)
        }
        Reply::Done
    }

    /// Accepts a switchover to this node, unless there is no primary, the primary has `DISALLOW_TO_FAILOVER`, or
    /// another change is in progress. If we have a login with which to restart the primary as a standby, both servers
    /// are checked first, while clients still work.
    pub(super) fn schedule_switchover(
        &mut self,
        id: NodeId,
        gracefully: bool,
        accepts_slot_loss: bool,
        by: ProcessId,
    ) -> Reply {
        let Some(primary) = self.primary else { return self.refuse_without_primary(id) };
        if let Some(refused) = self.disallowed(primary, by).or_else(|| self.occupied(true)) {
            return refused;
        }
        self.log_degenerate_request(id, by);
        self.schedule(Goal::Switchover(id), gracefully);
        if let Some(planned) = &mut self.planned {
            planned.accepts_slot_loss = accepts_slot_loss;
        }
        if self.rules.demotes {
            self.scripts.add_task(ServerTask::Prepare { old: primary, new: id, accepts_slot_loss });
        }
        Reply::Done
    }

    /// Moves the deadline of the planned switchover, because the check of its servers has started and includes
    /// checkpoints that may take long. Sessions continue meanwhile.
    pub(super) fn await_check(&mut self) {
        let until = self.now + SERVER_CHECK_TIME;
        if let Some(planned) = &mut self.planned {
            planned.until = until;
        }
    }

    /// Notes that the old primary can be restarted as a standby.
    pub(super) fn demote_in_switchover(&mut self) {
        if let Some(planned) = &mut self.planned {
            planned.demotes = true;
        }
    }

    /// Accepts a graceful detach, which waits for open transactions and is cancelled if they do not end in time.
    pub(super) fn schedule_detach(&mut self, id: NodeId, by: ProcessId) -> Reply {
        if let Some(refused) = self.occupied(true) {
            return refused;
        }
        self.log_degenerate_request(id, by);
        self.schedule(Goal::Detach(id), true);
        Reply::Done
    }

    /// Returns the refusal if another planned change or a switchover is in progress. With `waits`, which is for a
    /// change that would itself have to wait, a search for a primary is a reason to refuse, too.
    pub(super) fn occupied(&self, waits: bool) -> Option<Reply> {
        let is_occupied =
            self.planned.is_some() || self.switchover.is_some() || (waits && self.search.is_some());
        is_occupied.then(|| {
            Reply::Refused("another planned change or a search for a primary is in progress".to_owned())
        })
    }

    /// Returns a ticket, which defers the answer to the current request.
    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn schedule(&mut self, goal: Goal, gracefully: bool) {
        let ticket = self.next_ticket();
        let until = self.now + self.rules.drain_timeout;
        let wait = Wait::Scripts;
        let next_check = self.now;
        self.planned = Some(Planned {
            goal,
            ticket,
            gracefully,
            until,
            wait,
            next_check,
            demotes: false,
            accepts_slot_loss: false,
        });
    }

    /// Starts holding back new transactions for the planned change; called when no script is running.
    pub(super) fn begin_planned(&mut self) {
        let limit = self.rules.drain_timeout;
        let Some(planned) = self.planned.as_mut().filter(|planned| planned.wait == Wait::Scripts) else {
            return;
        };
        planned.wait = Wait::Sessions;
        planned.until = self.now + limit;
        let text = format!(
            "{}: new transactions wait until open ones have ended, at most {} s",
            planned.name(),
            limit.as_secs()
        );
        self.log(Level::Log, text);
    }

    /// Called when no session has an open transaction any more. A switchover must now wait until the standby has
    /// replayed those transactions; any other change is ready.
    pub(super) fn on_transactions_ended(&mut self) {
        let Some(planned) = self.planned.as_mut().filter(|planned| planned.wait == Wait::Sessions) else {
            return;
        };
        planned.wait = Wait::Ready;
        if matches!(planned.goal, Goal::Switchover(_)) {
            planned.wait = Wait::Standby(None);
            planned.next_check = self.now + CHECK_INTERVAL;
            self.act(Action::CheckNodes);
        }
    }

    /// Takes the number of WAL bytes that the standby of a switchover has yet to replay, if known. At 0, the switchover
    /// can begin.
    pub(super) fn on_replay_lag(&mut self, bytes: Option<u64>) {
        let Some(planned) = &mut self.planned else { return };
        if let Wait::Standby(_) = planned.wait
            && let Some(bytes) = bytes
        {
            planned.wait = if bytes == 0 { Wait::Ready } else { Wait::Standby(Some(bytes)) };
        }
    }

    /// Called as time passes: handles the deadline, and has the standby's lag measured again while a switchover waits
    /// for it.
    pub(super) fn check_planned_change(&mut self) {
        let now = self.now;
        let Some(planned) = &mut self.planned else { return };
        if planned.until <= now {
            return self.on_planned_timeout();
        }
        if matches!(planned.wait, Wait::Standby(_)) && planned.next_check <= now {
            planned.next_check = now + CHECK_INTERVAL;
            self.act(Action::CheckNodes);
        }
    }

    /// Handles the timeout of the planned change.
    ///
    /// If only open transactions are in the way, a change without `gracefully` goes on and aborts them. In
    /// all other cases it is given up. In particular, a switchover never goes on while the standby lacks WAL,
    /// because that would lose commits.
    fn on_planned_timeout(&mut self) {
        let Some(planned) = self.planned else { return };
        let (goes_on, why) = match planned.wait {
            Wait::Sessions => (!planned.gracefully, "transactions are still open".to_owned()),
            Wait::Standby(None) => (false, "the replication delay of the standby is unknown".to_owned()),
            Wait::Standby(Some(bytes)) => {
                (false, format!("the standby has not replayed {bytes} bytes of WAL"))
            }
            Wait::Scripts | Wait::Ready => {
                (false, "a script of an earlier change is still running".to_owned())
            }
        };
        let goes_on = goes_on && self.scripts.is_idle();
        let name = planned.name();
        let limit = self.rules.drain_timeout.as_secs();
        if goes_on {
            self.log(Level::Warning, format!("{name}: continuing after {limit} s, although {why}"));
            let wait = match planned.goal {
                Goal::Switchover(_) => Wait::Standby(None),
                Goal::Detach(_) | Goal::Promote(_) => Wait::Ready,
            };
            let until = self.now + CATCH_UP_TIME;
            let next_check = self.now + CHECK_INTERVAL;
            self.planned = Some(Planned { wait, until, next_check, ..planned });
            self.act(Action::CheckNodes);
        } else {
            self.planned = None;
            let text = format!("given up after {limit} s, since {why}");
            self.log(Level::Warning, format!("{name}: {text}"));
            self.act(Action::AnswerDeferred(planned.ticket, Reply::Refused(text)));
        }
    }

    /// Makes the planned change, after all waits have ended.
    pub(super) fn do_planned(&mut self) {
        let Some(planned) = self.planned.take() else { return };
        match planned.goal {
            Goal::Detach(id) => return self.detach_as_planned(planned.ticket, id),
            Goal::Promote(id) => self.start_promotion(id),
            Goal::Switchover(id) => {
                return self.begin_switchover(planned.ticket, id, planned.demotes, planned.accepts_slot_loss);
            }
        }
        self.act(Action::AnswerDeferred(planned.ticket, Reply::Done));
    }

    /// Cancels a planned change that the detach of the node `failed` makes impossible or needless.
    ///
    /// If the primary fails while a switchover waits, the switchover turns into a failover. Its target is
    /// then returned as the preferred node, and the operator's request is answered with the result.
    pub(super) fn cancel_conflicting_change(&mut self, failed: NodeId) -> Option<NodeId> {
        let (target, is_done, why) = match self.planned?.goal {
            Goal::Switchover(id) if self.primary == Some(failed) => {
                (Some(id), true, "the primary is being detached anyway")
            }
            Goal::Switchover(id) | Goal::Promote(id) if id == failed => {
                (None, false, "that node is being detached")
            }
            Goal::Detach(id) if id == failed => (None, true, "the node is being detached anyway"),
            _ => return None,
        };
        if is_done && let Some(planned) = self.planned.take() {
            self.log(Level::Log, format!("{}: canceled, since {why}", planned.name()));
            match target {
                Some(id) => self.await_promotion(planned.ticket, (failed, true), id),
                None => self.act(Action::AnswerDeferred(planned.ticket, Reply::Done)),
            }
        }
        self.drop_planned(|_| true, why);
        target
    }

    /// Cancels a planned promotion or switchover, because the primary has changed for another reason.
    pub(super) fn drop_promotion(&mut self, why: &str) {
        self.drop_planned(|goal| !matches!(goal, Goal::Detach(_)), why);
    }

    pub(super) fn drop_planned(&mut self, which: impl Fn(Goal) -> bool, why: &str) {
        if let Some(planned) = self.planned.take_if(|planned| which(planned.goal)) {
            let text = format!("canceled, since {why}");
            self.log(Level::Log, format!("{}: {text}", planned.name()));
            self.act(Action::AnswerDeferred(planned.ticket, Reply::Refused(text)));
        }
    }

    /// Gives the role of primary to a node that an operator has promoted, or is about to promote.
    fn start_promotion(&mut self, id: NodeId) {
        let place = self.address_text(id);
        self.log(Level::Log, format!("starting promotion. promote {place}"));
        let before = PreviousRoles { primary: self.primary, main: self.main() };
        let change = self.change();
        change.before = Some(before);
        change.is_promotion = true;
        change.node_changes.push(NodeChange { kind: ChangeKind::Promotion, node: id });
        self.search = None;
        self.failover_reason = FailoverReason::Operator;
        self.note_operator_choice(id);
        self.set_primary(Some(id));
        self.unconfirmed_change = None;
    }
}
