//! The manager, which passes each input to the parts in the right order. It has no facts about nodes of its own.
//!
//! | File | Handles |
//! |---|---|
//! | `detach.rs` | a failed node, quarantine, and an operator's detach |
//! | `attach.rs` | a node that answers again, and an operator's attach |
//! | `commands.rs` | an operator's promotion and switchover |
//! | `roles.rs` | the reports of the replication check; the begin and the end of a change of the primary |
//! | `work.rs` | the start and the end of scripts and server tasks |
//! | `reload.rs` | a reload, and the handover of the nodes to or from another process |

mod attach;
mod commands;
mod detach;
mod reload;
mod roles;
mod work;

use std::time::Duration;

use super::change::Change;
use super::nodes::{Node, Nodes};
use super::planned::{Goal, Planned, Switchover};
use super::primary::Primary;
use super::promotion::{Promotion, PromotionPermit};
use super::reconcile::Reconciler;
use super::request::{Action, Input, Request};
use super::rules::Rules;
use super::scripts::Scripts;
use super::step::{Decision, Step};
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, PromotionNeed, QueryHold};

const RETIRED: &str = "this process no longer manages the nodes";

/// Manages the status and roles of the nodes; see the module documentation.
#[derive(Debug)]
pub struct Manager {
    rules: Rules,
    step: Step,
    nodes: Nodes,
    primary: Primary,
    change: Change,
    promotion: Promotion,
    planned: Planned,
    switchover: Switchover,
    scripts: Scripts,
    reconciler: Reconciler,
    hold: QueryHold,
    is_switching_elsewhere: bool,
    /// Another process manages the nodes now.
    is_retired: bool,
}

impl Manager {
    /// Creates a manager for these nodes with their current statuses; no primary is known yet.
    pub fn new(rules: Rules, nodes: Vec<Node>) -> Manager {
        Manager {
            rules,
            step: Step::default(),
            nodes: Nodes::new(nodes),
            primary: Primary::unknown(),
            change: Change::default(),
            promotion: Promotion::default(),
            planned: Planned::default(),
            switchover: Switchover::default(),
            scripts: Scripts::default(),
            reconciler: Reconciler::default(),
            hold: QueryHold::Nothing,
            is_switching_elsewhere: false,
            is_retired: false,
        }
    }

    /// Processes an input and returns the actions to carry out.
    /// `now` may count from any origin, but must not go back.
    pub fn step(&mut self, now: Duration, input: Input) -> Vec<Action> {
        self.step.begin(now);
        match input {
            Input::Request { request, by } => {
                let decision = self.decide(request, by);
                self.step.answer(decision);
            }
            Input::TransactionsEnded => self.planned.on_transactions_ended(&mut self.step),
            Input::ReplayLag(bytes) => self.planned.on_replay_lag(bytes),
            Input::ScriptEnded { script, end } => self.on_script_ended(script, &end),
            Input::Time => self.on_time(),
            Input::Reload(rules, nodes) => self.reload(rules, nodes),
            Input::Import(states) => self.import_states(states),
            Input::PromotionPermit(permit) => self.set_promotion_permit(permit),
            Input::SwitchoverElsewhere(is_running) => self.is_switching_elsewhere = is_running,
            Input::Retire => self.retire(),
        }
        // The handlers above mostly record state and queue work. Any input can unblock that work.
        if !self.is_retired {
            self.advance();
        }
        self.step.end()
    }

    fn decide(&mut self, request: Request, by: ProcessId) -> Decision {
        if self.is_retired {
            return Err(RETIRED.to_owned());
        }
        match request {
            Request::Failed { node, reason, cause } => self.on_node_failure(node, &reason, cause, by),
            Request::FailureConfirmed { node, reason, cause } => {
                self.on_confirmed_failure(node, &reason, cause, by)
            }
            Request::Quarantine { node, reason } => self.quarantine(node, &reason),
            Request::Detach { node, gracefully } => self.detach(node, gracefully, by),
            Request::ForceDetach { node } => self.force_detach(node, by),
            Request::NodeResponding { node, streams } => self.on_node_responding(node, streams, by),
            Request::PrimaryReturned { node, is_latest } => self.on_primary_returned(node, is_latest, by),
            Request::Attach { node } => self.attach_for_operator(node, by),
            Request::Primary { node } => self.on_primary_reported(node),
            Request::Report(report) => {
                self.on_report(report, by);
                Ok(())
            }
            Request::Promote { .. } | Request::PromoteBySql(_) | Request::AcceptLoss { .. }
                if self.rules.is_managed =>
            {
                Err("another program manages the servers: use that one to promote a server".to_owned())
            }
            Request::Promote { node, switchover, gracefully, accepts_slot_loss } => {
                self.promote(node, switchover, gracefully, accepts_slot_loss, by)
            }
            Request::PromoteBySql(request) => self.promote_by_sql(request, by),
            Request::AcceptLoss { node } => self.accept_loss(node, self.rules.failover_by_sql),
        }
    }

    fn on_time(&mut self) {
        self.scripts.watch(&mut self.step, &self.rules);
        self.primary.continue_search(&mut self.step, &self.rules);
        self.retry_promotion();
        self.planned.check_deadline(&mut self.step, &self.rules, self.scripts.is_idle());
        if let Some(retreat) = self.switchover.check_deadline(&mut self.step, &self.rules, &mut self.scripts)
        {
            self.restore_primary(retreat.old, &retreat.why);
            self.step.answer_deferred(retreat.ticket, Err(retreat.why));
        }
        self.answer_attaches(0);
    }

    /// Continues everything that is no longer blocked.
    fn advance(&mut self) {
        loop {
            // Scripts and server tasks come first: they may change the roles, on which all steps below
            // depend. Those steps can queue further scripts, hence the loop.
            self.run_scripts();
            if !self.scripts.is_idle() {
                break;
            }
            self.planned.begin_hold(&mut self.step, &self.rules);
            if let Some(node) = self.nodes.next_attach() {
                self.fail_back(node);
            } else if let Some(plan) = self.planned.take_ready() {
                self.carry_out(plan);
            } else {
                // A promotion may still wait until other instances have lost their right to write to the old primary. That wait
                // does not count towards the limit of the search.
                if self.promotion.permit() != PromotionPermit::Pending || !self.scripts.has_postponed() {
                    self.primary.time_search(&mut self.step, &self.rules, &self.nodes);
                }
                // No work is left. The change ends when the search has found a primary, or has given up.
                if self.primary.is_searching() || !self.change.is_open() {
                    break;
                }
                self.finish_change();
            }
        }
        self.scripts.run_next_follow(&mut self.step, &self.rules, &self.nodes);
        if self.primary.is_known() && !self.is_busy() {
            self.reconciler.end_completed_promotion(&self.nodes);
        }
        let wanted = self.wanted_hold();
        if self.hold != wanted {
            self.hold = wanted;
            self.step.set_hold(wanted);
        }
        self.nodes.write_outdated_file(&mut self.step);
    }

    /// Returns what sessions must hold back: all new transactions during a planned change here or a
    /// switchover on another member, and writes while the primary is unknown.
    fn wanted_hold(&self) -> QueryHold {
        if self.planned.holding().is_some() || (self.is_switching_elsewhere && self.primary.is_known()) {
            QueryHold::Transactions
        } else if self.nodes.all().iter().any(Node::is_unseen)
            || (self.primary.is_searching() && self.nodes.main().is_some())
        {
            // Without any usable node sessions get an error instead of waiting.
            QueryHold::Writes
        } else {
            QueryHold::Nothing
        }
    }
}

/// What the supervisor can ask.
impl Manager {
    /// Time at which [`Input::Time`] is needed next.
    pub fn due(&self) -> Option<Duration> {
        let times = [
            self.primary.due(),
            self.planned.due(),
            self.switchover.due(),
            self.scripts.due(&self.rules),
            self.promotion.due(),
            self.reconciler.due(),
        ];
        times.into_iter().flatten().min()
    }

    /// True while a change, search, planned change or script is unfinished.
    pub fn is_busy(&self) -> bool {
        self.change.is_open() || self.primary.is_searching() || self.has_work()
    }

    /// False while a script, a server task or an operator's command is unfinished. Those have been given node numbers, and
    /// their results would be applied to the wrong servers. A retired manager applies no results.
    pub fn may_renumber(&self) -> bool {
        self.is_retired || (!self.has_work() && !self.scripts.has_postponed())
    }

    fn has_work(&self) -> bool {
        self.planned.is_pending()
            || self.switchover.is_running()
            || self.nodes.has_attaches()
            || !self.scripts.are_all_idle()
    }

    /// The nodes, in order of node ID.
    pub fn nodes(&self) -> &[Node] {
        self.nodes.all()
    }

    /// Returns a node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }

    /// The current primary.
    pub fn primary(&self) -> Option<NodeId> {
        self.primary.id(&self.nodes)
    }

    /// The primary, or the last one.
    pub fn last_primary(&self) -> Option<NodeId> {
        self.primary.last(&self.nodes)
    }

    /// Why the primary was last lost or replaced.
    pub fn failover_reason(&self) -> FailoverReason {
        self.primary.reason()
    }

    /// Work that sessions must hold back now.
    pub fn hold(&self) -> QueryHold {
        self.hold
    }

    /// True from the start until a primary is found or a failover begins. Writes should wait for that.
    pub fn awaits_first_primary(&self) -> bool {
        self.rules.promotes_by_sql()
            && !self.rules.use_watchdog
            && !self.primary.has_existed()
            && self.reconciler.lacks_primary()
    }

    /// True if the primary has replaced another one, and no operator's command has named it yet. A command to promote
    /// that primary then succeeds, instead of failing because the node is the primary already.
    pub fn is_primary_unconfirmed(&self) -> bool {
        self.primary.is_unconfirmed()
    }

    /// True while an operator replaces the primary. The other pgbalancer instances that share these servers must then
    /// hold back new transactions, too.
    pub fn is_switching(&self) -> bool {
        let concerns_primary = |goal| !matches!(goal, Goal::Detach(id) if Some(id) != self.primary());
        self.switchover.is_running() || self.planned.holding().is_some_and(concerns_primary)
    }

    /// Returns the standby whose WAL replay a switchover is waiting for. The caller measures its lag, and reports that
    /// with [`Input::ReplayLag`].
    pub fn awaited_standby(&self) -> Option<NodeId> {
        self.planned.awaited_standby()
    }

    /// True while a task may promote a standby, and until the promoted node is accepted as the primary. During that
    /// time, `rejoin` gets no permit to start a stopped primary.
    pub fn may_be_promoting(&self) -> bool {
        self.scripts.is_promoting_by_sql() || self.promotion.has_successor(&self.nodes)
    }

    /// Returns whether this instance may promote a server.
    pub fn promotion_permit(&self) -> PromotionPermit {
        self.promotion.permit()
    }

    /// Tells the watchdog process whether this instance wants to replace the primary, so that the members'
    /// write leases must end. An operator's command counts for more than a failure, because it also applies
    /// to a primary that the other members still reach.
    pub fn promotion_need(&self) -> PromotionNeed {
        let is_waiting = self.scripts.has_postponed();
        let is_detached =
            self.last_primary().and_then(|id| self.node(id)).is_some_and(|node| node.is_detached);
        let is_chosen =
            self.primary().is_some_and(|id| self.promotion.is_operator_choice(self.nodes.key(id)));
        if self.switchover.is_running() || is_chosen || (is_waiting && is_detached) {
            PromotionNeed::Operator
        } else if is_waiting {
            PromotionNeed::Failure
        } else {
            PromotionNeed::Nothing
        }
    }
}
