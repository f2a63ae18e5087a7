//! Failover manager: its state, the dispatch of inputs, and the order of the steps.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::choose_primary::Search;
use super::failback::FailedPrimary;
use super::node::{Node, Rules};
use super::planned::Planned;
use super::promotion_permit::PromotionPermit;
use super::reconcile::Reconciler;
use super::renumber::addresses;
use super::request::{Action, Input, NodeStates, Reply, Request, Ticket};
use super::scripts::Scripts;
use super::switchover::Switchover;
use crate::promotion::{Refusal, RefusalReason};
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus, QueryHold, Renumbering, StatusReason};

/// Manages the status and roles of the nodes; see the module documentation.
#[derive(Debug)]
pub struct Manager {
    pub(super) rules: Rules,
    pub(super) promotion_permit: PromotionPermit,
    is_switching_elsewhere: bool,
    pub(super) nodes: Vec<Node>,
    pub(super) primary: Option<NodeId>,
    /// Time of the first input.
    pub(super) started_at: Option<Duration>,
    /// A primary has been known since the start.
    pub(super) had_primary: bool,
    /// The primary, or the last one.
    pub(super) last_primary: Option<NodeId>,
    /// Roles before the last change of the primary, until an operator's command has named the new one.
    pub(super) unconfirmed_change: Option<PreviousRoles>,
    /// The node that was promoted by SQL, until the replication check has found it.
    pub(super) successor: Option<NodeId>,
    /// The running server that an operator has chosen, and the time until which the watchdog is told so.
    pub(super) operator_choice: Option<(NodeId, Duration)>,
    /// Why the last attempt has promoted no server.
    pub(super) refusal: Option<Refusal>,
    /// Why the last attempt has promoted no server, even if that was not reported as a refusal yet.
    pub(super) last_refusal_reason: Option<RefusalReason>,
    pub(super) reconciler: Reconciler,
    /// Nodes that were down when the last one in use failed. This host's network may have been the cause.
    pub(super) lost_together: Vec<NodeId>,
    /// Time of the next attempt to replace the lost primary by SQL. Attempts continue after the end of the search.
    pub(super) retry_promotion_at: Option<Duration>,
    /// The old primary of a switchover, which is attached as soon as it streams from the new one.
    pub(super) returning: Option<NodeId>,
    /// The last primary, if it was detached because it failed, or a detached node that was promoted later.
    pub(super) failed_primary: Option<FailedPrimary>,
    /// Nodes that have not answered at the start, until there is a primary. Writes wait, since one of these
    /// nodes may be the primary.
    pub(super) unseen: Vec<NodeId>,
    /// Why the primary was last lost or replaced.
    pub(super) failover_reason: FailoverReason,
    /// Roles when the primary went into quarantine; used if the watchdog members agree to detach it later.
    pub(super) before_quarantine: Option<PreviousRoles>,
    /// The last main node, kept while no node is usable.
    pub(super) last_main: Option<NodeId>,
    hold: QueryHold,
    /// The change in progress.
    pub(super) change: Option<Change>,
    pub(super) search: Option<Search>,
    pub(super) planned: Option<Planned>,
    /// The switchover in progress, until its result is known.
    pub(super) switchover: Option<Switchover>,
    /// The last ticket that was given out for a deferred reply.
    pub(super) last_ticket: Ticket,
    pub(super) scripts: Scripts,
    /// Nodes to attach as soon as no script is running.
    pub(super) attaches: VecDeque<NodeId>,
    /// Earliest time of the next `auto_failback` of a node.
    pub(super) failback_from: BTreeMap<NodeId, Duration>,
    /// When the log last said that a node must not be detached.
    pub(super) denied: BTreeMap<NodeId, Duration>,
    /// Another process manages the nodes now.
    retired: bool,
    /// The status file must be written when no session waits any more.
    is_file_outdated: bool,
    pub(super) now: Duration,
    actions: Vec<Action>,
}

/// A change in progress. Changes that begin before it is finished become part of it.
#[derive(Debug, Default)]
pub(super) struct Change {
    /// In the order in which they began.
    pub(super) node_changes: Vec<NodeChange>,
    /// Roles before the change, if the primary was lost or replaced.
    pub(super) before: Option<PreviousRoles>,
    /// An operator has named the new primary.
    pub(super) is_promotion: bool,
}

/// Roles before a change.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreviousRoles {
    pub(super) primary: Option<NodeId>,
    pub(super) main: Option<NodeId>,
}

/// Change of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeChange {
    pub(super) kind: ChangeKind,
    pub(super) node: NodeId,
}

/// Kind of a change, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    Failover,
    Quarantine,
    Failback,
    Promotion,
}

impl Manager {
    /// Creates a manager for these nodes with their current statuses; no primary is known yet.
    pub fn new(rules: Rules, nodes: Vec<Node>) -> Manager {
        let mut manager = Manager {
            rules,
            nodes,
            primary: None,
            promotion_permit: PromotionPermit::default(),
            is_switching_elsewhere: false,
            started_at: None,
            had_primary: false,
            last_primary: None,
            unconfirmed_change: None,
            successor: None,
            operator_choice: None,
            refusal: None,
            last_refusal_reason: None,
            reconciler: Reconciler::default(),
            lost_together: Vec::new(),
            retry_promotion_at: None,
            returning: None,
            failed_primary: None,
            unseen: Vec::new(),
            failover_reason: FailoverReason::Roles,
            before_quarantine: None,
            last_main: None,
            hold: QueryHold::Nothing,
            change: None,
            search: None,
            planned: None,
            switchover: None,
            last_ticket: 0,
            scripts: Scripts::default(),
            attaches: VecDeque::new(),
            failback_from: BTreeMap::new(),
            denied: BTreeMap::new(),
            retired: false,
            is_file_outdated: false,
            now: Duration::ZERO,
            actions: Vec::new(),
        };
        manager.last_main = manager.main();
        manager
    }

    /// Processes an input and returns the actions to carry out.
    /// `now` may count from any origin, but must not go back.
    pub fn step(&mut self, now: Duration, input: Input) -> Vec<Action> {
        self.now = self.now.max(now);
        self.started_at.get_or_insert(self.now);
        match input {
            Input::Request { request, by } => {
                let answer = self.handle_request(request, by);
                self.act(answer.map_or_else(Action::DeferAnswer, Action::Answer));
            }
            Input::TransactionsEnded => self.on_transactions_ended(),
            Input::ReplayLag(bytes) => self.on_replay_lag(bytes),
            Input::ScriptEnded { script, end } => self.script_ended(script, &end),
            Input::Time => self.time_passes(),
            Input::Reload(rules, nodes) => self.reload(rules, nodes),
            Input::Import(states) => self.import_states(states),
            Input::PromotionPermit(promotion_permit) => self.set_promotion_permit(promotion_permit),
            Input::SwitchoverElsewhere(is_running) => self.is_switching_elsewhere = is_running,
            Input::Retire => self.retire(),
        }
        // The handlers above mostly record state and queue work. Any input can unblock that work.
        if !self.retired {
            self.advance();
        }
        std::mem::take(&mut self.actions)
    }

    /// Time at which [`Input::Time`] is needed next.
    pub fn due(&self) -> Option<Duration> {
        let search = self.search.as_ref().map(Search::due);
        let planned = self.planned.as_ref().map(Planned::due);
        let switchover = self.switchover.as_ref().and_then(Switchover::due);
        let scripts = self.scripts.due(&self.rules);
        let choice = self.operator_choice.map(|(_, until)| until);
        [search, planned, switchover, scripts, choice, self.retry_promotion_at, self.reconciler.due()]
            .into_iter()
            .flatten()
            .min()
    }

    /// True while a change, search, planned change or script is unfinished.
    pub fn is_busy(&self) -> bool {
        self.change.is_some()
            || self.search.is_some()
            || self.planned.is_some()
            || self.switchover.is_some()
            || !self.attaches.is_empty()
            || !self.scripts.are_all_idle()
    }

    /// Returns the state of the nodes, to be handed to another process.
    pub fn node_states(&self) -> NodeStates {
        let failed = self.failed_primary.as_ref().map(FailedPrimary::node);
        let reason = |node: &Node| {
            if node.is_detached {
                StatusReason::Detached
            } else if failed == Some(node.id) {
                StatusReason::FailedPrimary
            } else if self.unseen.contains(&node.id) && !node.is_usable() {
                StatusReason::Unseen
            } else {
                "".into()
            }
        };
        let node = |node: &Node| (node.id, node.status, reason(node));
        NodeStates { nodes: self.nodes.iter().map(node).collect(), primary: self.primary, hold: self.hold }
    }

    /// The nodes, in order of node ID.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The current primary.
    pub fn primary(&self) -> Option<NodeId> {
        self.primary
    }

    /// Why the primary was last lost or replaced.
    pub fn failover_reason(&self) -> FailoverReason {
        self.failover_reason
    }

    /// The primary, or the last one.
    pub fn last_primary(&self) -> Option<NodeId> {
        self.last_primary
    }

    /// The usable node with the lowest ID.
    pub fn main(&self) -> Option<NodeId> {
        self.nodes.iter().find(|node| node.is_usable()).map(|node| node.id)
    }

    /// Work that sessions must hold back now.
    pub fn hold(&self) -> QueryHold {
        self.hold
    }

    /// Returns the reply, or if a planned change was started, the ticket of the later reply.
    fn handle_request(&mut self, request: Request, by: ProcessId) -> Result<Reply, Ticket> {
        // A handler defers its reply by taking a ticket (`next_ticket`), which changes `last_ticket`.
        let last_ticket = self.last_ticket;
        let reply = self.reply(request, by);
        if self.last_ticket == last_ticket { Ok(reply) } else { Err(self.last_ticket) }
    }

    fn reply(&mut self, request: Request, by: ProcessId) -> Reply {
        if self.retired {
            return Reply::Refused("this process no longer manages the nodes".to_owned());
        }
        match request {
            Request::Failed { node, reason, cause } => self.on_node_failure(node, &reason, cause, by),
            Request::FailureConfirmed { node, reason, cause } => {
                self.on_confirmed_failure(node, &reason, cause, by)
            }
            Request::NodeResponding { node, streams } => self.on_node_responding(node, streams, by),
            Request::PrimaryReturned { node, is_latest } => self.on_primary_returned(node, is_latest, by),
            Request::Primary { node } => self.on_primary_reported(node),
            Request::Detach { node, gracefully } => self.detach(node, gracefully, by),
            Request::ForceDetach { node } => self.force_detach(node, by),
            Request::Report(report) => self.on_report(report, by),
            Request::Attach { node } => self.attach_for_operator(node, by),
            Request::Promote { .. } | Request::PromoteBySql(_) | Request::AcceptLoss { .. }
                if self.rules.is_managed =>
            {
                Reply::Refused(
                    "another program manages the servers: use that one to promote a server".to_owned(),
                )
            }
            Request::Promote { node, switchover, gracefully, accepts_slot_loss } => {
                self.promote(node, switchover, gracefully, accepts_slot_loss, by)
            }
            Request::PromoteBySql(request) => self.promote_by_sql(request, by),
            Request::AcceptLoss { node } => self.accept_loss(node, self.rules.failover_by_sql),
            Request::Quarantine { node, reason } => self.quarantine(node, &reason),
        }
    }

    fn time_passes(&mut self) {
        self.operator_choice.take_if(|(_, until)| *until <= self.now);
        self.watch_scripts();
        self.continue_search();
        self.retry_promotion();
        self.check_planned_change();
        self.check_switchover();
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
            self.begin_planned();
            if let Some(node) = self.attaches.pop_front() {
                self.fail_back(node);
            } else if self.planned.as_ref().is_some_and(Planned::is_ready) {
                self.do_planned();
            } else {
                // No work is left. The change ends when the search has found a primary, or has given up.
                self.begin_searching();
                if self.search.is_some() || self.change.is_none() {
                    break;
                }
                self.finish();
            }
        }
        self.run_next_follow();
        self.end_completed_promotion();
        let wanted = self.wanted_hold();
        if self.hold != wanted {
            self.hold = wanted;
            // The hold must come first: without it a write would go to the main node once the primary is
            // gone. The end of a hold comes last, so that waiting sessions see the new roles.
            let changes =
                |action: &Action| matches!(action, Action::SetStatus { .. } | Action::SetPrimary(_));
            let first =
                if wanted == QueryHold::Nothing { None } else { self.actions.iter().position(changes) };
            self.actions.insert(first.unwrap_or(self.actions.len()), Action::SetHold(wanted));
        }
        if std::mem::take(&mut self.is_file_outdated) {
            self.write_status_file();
        }
    }

    /// Returns what sessions must hold back: all new transactions during a planned change here or a
    /// switchover on another member, and writes while the primary is unknown.
    fn wanted_hold(&self) -> QueryHold {
        if self.planned.as_ref().is_some_and(Planned::holds)
            || (self.is_switching_elsewhere && self.primary.is_some())
        {
            QueryHold::Transactions
        } else if !self.unseen.is_empty() || (self.search.is_some() && self.main().is_some()) {
            // Without any usable node sessions get an error instead of waiting.
            QueryHold::Writes
        } else {
            QueryHold::Nothing
        }
    }

    fn reload(&mut self, rules: Rules, nodes: Vec<Node>) {
        self.rules = rules;
        if let Some(renumbering) = Renumbering::between(&addresses(&self.nodes), &addresses(&nodes)) {
            self.renumber(&renumbering);
        }
        let known = std::mem::take(&mut self.nodes);
        let mut added = Vec::new();
        for mut node in nodes {
            match known.iter().find(|known| known.id == node.id) {
                Some(known) => {
                    node.status = known.status;
                    node.is_detached = known.is_detached;
                }
                None => added.push(node.id),
            }
            self.nodes.push(node);
        }
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for node in known.iter().filter(|node| !ids.contains(&node.id)) {
            self.remove_node(node);
        }
        if self.rules.is_managed {
            for id in std::mem::take(&mut added) {
                self.set_status(id, NodeStatus::Waiting, "discovered");
                self.write_status_file();
            }
        }
        for id in added {
            // It is unknown whether the new node belongs to the cluster yet, so it must be attached by hand.
            // Transactions from before a removal of the same node may still run there.
            self.detach_healthy(id, "added by a reload");
            self.write_status_file();
        }
    }

    /// Forgets a node that is no longer configured. Running transactions may finish there.
    fn remove_node(&mut self, node: &Node) {
        let id = node.id;
        let place = node.address_text();
        self.log(Level::Log, format!("node {id} at {place} was removed by a reload"));
        let reason = "removed by a reload".into();
        let status = NodeStatus::Unused;
        self.act(Action::SetStatus { node: id, status, reason, detached_by_operator: false });
        self.attaches.retain(|attached| *attached != id);
        self.failback_from.remove(&id);
        self.denied.remove(&id);
        if self.retired {
            return;
        }
        self.drop_planned(|goal| goal.node() == id, "the node was removed by a reload");
        if self.primary == Some(id) {
            self.lose_primary();
        }
        self.write_status_file();
    }

    /// Takes over the state of the nodes as decided by another process.
    fn import_states(&mut self, states: NodeStates) {
        // A retired manager copies the hold of the new program. As in `advance`, a hold begins before the
        // nodes change, and ends afterwards.
        let changes = self.retired && self.hold != states.hold;
        if changes && states.hold != QueryHold::Nothing {
            self.act(Action::SetHold(states.hold));
        }
        let failed = self.failed_primary_of(&states);
        for (id, status, reason) in states.nodes {
            if reason == StatusReason::Unseen && states.primary.is_none() {
                self.note_unseen(id);
            }
            if self.node(id).is_some_and(|node| node.status != status && status != NodeStatus::Unused) {
                self.set_status(id, status, reason);
                self.is_file_outdated |= !self.retired;
            }
        }
        if self.primary != states.primary {
            self.set_primary(states.primary);
            if let Some(id) = states.primary {
                self.search = None;
                self.end_switchover(id);
            }
        }
        if let Some(id) = failed {
            self.note_failed_primary(id);
        }
        if changes && states.hold == QueryHold::Nothing {
            self.act(Action::SetHold(states.hold));
        }
        if self.retired {
            self.hold = states.hold;
        } else if states.hold == QueryHold::Writes {
            // The other process was waiting for a primary, so this manager continues the search.
            self.had_primary = true;
            self.lose_primary();
        }
    }

    /// Returns the node that has failed as the primary, according to the node states of another process. We
    /// need to know it in order to attach it again if it returns before a promotion.
    fn failed_primary_of(&self, states: &NodeStates) -> Option<NodeId> {
        if states.primary.is_some() {
            return None;
        }
        let mut down = states.nodes.iter().filter(|(_, status, _)| *status == NodeStatus::Down);
        // If this member has put the primary into quarantine, only `before_quarantine` still names that node.
        let known = self.primary.or_else(|| self.before_quarantine?.primary);
        let is_it = |(id, _, reason): &&(NodeId, NodeStatus, StatusReason)| {
            *reason == StatusReason::FailedPrimary
                || (known == Some(*id) && *reason != StatusReason::Detached)
        };
        down.find(is_it).map(|(id, ..)| *id)
    }

    /// Stops managing the nodes, for example because the new program of an upgrade takes over. Work that has
    /// not begun is dropped, so that two processes never run the same failover.
    fn retire(&mut self) {
        self.retired = true;
        self.change = None;
        self.search = None;
        self.retry_promotion_at = None;
        self.drop_planned(|_| true, "this process no longer manages the nodes");
        self.drop_switchover("this process no longer manages the nodes");
        self.drop_attaches("this process no longer manages the nodes");
        self.attaches.clear();
        self.scripts.drop_waiting();
    }

    pub(super) fn change(&mut self) -> &mut Change {
        self.change.get_or_insert_default()
    }

    /// Returns a node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(super) fn address_text(&self, id: NodeId) -> String {
        self.node(id).map(Node::address_text).unwrap_or_default()
    }

    pub(super) fn set_status(&mut self, id: NodeId, status: NodeStatus, reason: impl Into<StatusReason>) {
        self.change_status(id, status, reason.into(), false);
    }

    /// Detaches a node that is healthy, so that running reads may finish there.
    pub(super) fn detach_healthy(&mut self, id: NodeId, reason: impl Into<StatusReason>) {
        self.change_status(id, NodeStatus::Down, reason.into(), true);
    }

    fn change_status(&mut self, id: NodeId, status: NodeStatus, reason: StatusReason, is_healthy: bool) {
        self.last_main = self.main().or(self.last_main);
        if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
            node.status = status;
            node.is_detached = status == NodeStatus::Down && reason == StatusReason::Detached;
            let detached_by_operator = is_healthy || node.is_detached;
            self.act(Action::SetStatus { node: id, status, reason, detached_by_operator });
        }
    }

    /// Sets the primary. A new primary also clears the state of the failover: postponed work, retries and the
    /// refusal.
    pub(super) fn set_primary(&mut self, primary: Option<NodeId>) {
        if let Some(id) = primary {
            self.note_next_primary(id);
            self.unseen.clear();
        }
        self.had_primary |= primary.is_some();
        if primary.is_some() {
            self.scripts.postponed.clear();
            self.last_primary = primary;
            self.successor = None;
            self.last_refusal_reason = None;
            if self.refusal.take().is_some() {
                self.act(Action::SetRefusal(None));
            }
            self.retry_promotion_at = None;
            if self.failed_primary.take().is_some() {
                self.is_file_outdated = true;
            }
            self.before_quarantine = None;
        }
        if self.primary != primary {
            self.primary = primary;
            self.act(Action::SetPrimary(primary));
        }
    }

    /// Writes the status file, unless all nodes are down: the next start could not use such a file.
    pub(super) fn write_status_file(&mut self) {
        match self.main() {
            Some(_) => self.act(Action::WriteStatusFile),
            None => {
                self.log(Level::Warning, "All the DB nodes are in down status and skip writing status file.");
            }
        }
    }

    pub(super) fn act(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.log_with(level, text, "");
    }

    pub(super) fn log_with(&mut self, level: Level, text: impl Into<String>, detail: &str) {
        self.act(Action::Log { level, text: text.into(), detail: detail.to_owned() });
    }
}

/// Reply to a request for a node that does not exist.
pub(super) fn unknown_node(id: NodeId) -> Reply {
    Reply::Refused(format!("there is no node {id}"))
}
