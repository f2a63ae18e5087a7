//! Detaches nodes, that is, takes them out of use: after a failure, on request of an operator, or into quarantine.
//!
//! With the watchdog, several pgbalancer instances (*members*) share the servers, and vote on each failure. A node
//! whose failure the others do not confirm goes into *quarantine*: only this member stops using it. A promotion *by
//! SQL* is one that pgbalancer makes itself (`failover_by_sql`), without a `failover_command`.

use std::time::Duration;

use super::failback::FailedPrimary;
use super::manager::{ChangeKind, Manager, NodeChange, PreviousRoles, unknown_node};
use super::node::Node;
use super::request::{Action, Command, Reply, Request, Ticket};
use super::scripts::Job;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{Cause, FailoverReason, NodeStatus, StatusReason};

/// Minimum interval per node between log messages about a refused detach. Many sessions may report the same node at
/// once.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

impl Manager {
    /// Handles the report of a check or a session that a node has failed. Most failovers begin here.
    ///
    /// The node is detached, unless pgbalancer has only just started or the configuration forbids it. With
    /// the watchdog, this only starts a vote among the members.
    pub(super) fn on_node_failure(&mut self, id: NodeId, reason: &str, cause: Cause, by: ProcessId) -> Reply {
        let Some(node) = self.node(id) else { return unknown_node(id) };
        if matches!(node.status, NodeStatus::Down | NodeStatus::Unused) {
            // Another request has detached the node already.
            return Reply::Done;
        }
        if let Some(refused) = self.refuse_before_first_primary(id, reason) {
            return refused;
        }

        // As in pgpool-II, the operator can forbid that an error in a single session, or a server's shutdown
        // message, detaches a node. These two parameters do not apply to the checks.
        let switched_off = match cause {
            Cause::Session => (!self.rules.failover_on_backend_error).then_some("failover_on_backend_error"),
            Cause::Shutdown => {
                (!self.rules.failover_on_backend_shutdown).then_some("failover_on_backend_shutdown")
            }
            Cause::HealthCheck | Cause::FalsePrimary | Cause::Differs => None,
        };
        if let Some(parameter) = switched_off {
            self.log(Level::Debug1, format!("node {id} failed ({reason}) but is kept: {parameter} is off"));
            return Reply::Refused(format!("{parameter} is off"));
        }

        // Detaching the only node would be final if no check can log in to see it come back.
        if self.rules.keeps_only_node {
            let text = format!("node {id} failed ({reason}) but is kept: no check would notice its return");
            self.log_denial(id, &text);
            return Reply::Refused(text);
        }

        // While `follow_primary_command` is converting the other nodes, one of them may still run as a
        // primary. That is expected, and the script is about to correct it.
        if cause == Cause::FalsePrimary && self.scripts.is_following() {
            return Reply::Refused("follow_primary_command is running".to_owned());
        }
        if let Some(refused) = self.disallowed_for(cause, id, by) {
            return refused;
        }

        // This instance may be the only one that cannot reach the node. If the members agree, the request
        // returns as `FailureConfirmed`.
        if self.rules.use_watchdog {
            let request = Request::Failed { node: id, reason: reason.to_owned(), cause };
            self.act(Action::AskMembers { request, by });
            return Reply::Done;
        }
        self.on_confirmed_failure(id, reason, cause, by)
    }

    /// Detaches a failed node after the watchdog members have agreed, or at once without a watchdog. The
    /// conditions are tested again, because the vote takes time, and may have been started by another member.
    pub(super) fn on_confirmed_failure(
        &mut self,
        id: NodeId,
        reason: &str,
        cause: Cause,
        by: ProcessId,
    ) -> Reply {
        let Some(node) = self.node(id) else { return unknown_node(id) };
        if matches!(node.status, NodeStatus::Down | NodeStatus::Unused) {
            return Reply::Done;
        }
        if let Some(refused) = self.refuse_before_first_primary(id, reason) {
            return refused;
        }
        if let Some(refused) = self.disallowed_for(cause, id, by) {
            return refused;
        }
        self.log_degenerate_request(id, by);
        self.detach_node(id, NodeStatus::Down, reason, None, cause.into());
        Reply::Done
    }

    /// Applies `DISALLOW_TO_FAILOVER` to a failure. A node with missing data would return wrong results, so the flag does not keep it.
    fn disallowed_for(&mut self, cause: Cause, id: NodeId, by: ProcessId) -> Option<Reply> {
        if cause == Cause::Differs { None } else { self.disallowed(id, by) }
    }

    /// Refuses to detach a node until a first primary was found, or `search_primary_node_timeout` has passed
    /// since the start. After a reboot of all hosts the servers may still be starting, and `failover_command`
    /// could promote a standby although the primary is about to come up.
    fn refuse_before_first_primary(&mut self, id: NodeId, reason: &str) -> Option<Reply> {
        let limit = self.rules.search_primary_node_timeout;
        debug_assert!(self.started_at.is_some(), "the first step notes the start");
        let may_start = self.started_at.zip(limit).is_none_or(|(start, limit)| self.now < start + limit);
        if !self.rules.streaming || self.had_primary || !may_start {
            return None;
        }
        let text = format!("node {id} failed ({reason}) but is kept: no primary was found since the start");
        self.log_denial(id, &text);
        Some(Reply::Refused(text))
    }

    fn log_denial(&mut self, id: NodeId, text: &str) {
        if self.denied.get(&id).is_none_or(|at| self.now.saturating_sub(*at) >= DENIAL_LOG_INTERVAL) {
            self.denied.insert(id, self.now);
            self.log(Level::Log, text);
        }
    }

    /// Returns the refusal if the node must not be detached (`DISALLOW_TO_FAILOVER`).
    pub(super) fn disallowed(&mut self, id: NodeId, by: ProcessId) -> Option<Reply> {
        if self.node(id).is_none_or(|node| node.allow_to_failover) {
            return None;
        }
        let text = format!(
            "degenerate backend request for node_id: {id} from pid [{by}] is canceled because failover is \
             disallowed on the node"
        );
        self.log_denial(id, &text);
        Some(Reply::Refused(text))
    }

    pub(super) fn log_degenerate_request(&mut self, id: NodeId, by: ProcessId) {
        self.log_request(format!("received degenerate backend request for node_id: {id} from pid [{by}]"));
    }

    pub(super) fn log_request(&mut self, text: String) {
        self.log(Level::Log, text);
        self.log(Level::Log, "Pgpool-II parent process has received failover request");
    }

    /// Handles an operator's command to detach a node. With `gracefully`, open transactions may end first.
    pub(super) fn detach(&mut self, id: NodeId, gracefully: bool, by: ProcessId) -> Reply {
        // The node is down already because it has failed. Marking it as detached by the operator ends its rewind
        // permit, which lets `pgbalancer rejoin` rewind it automatically. So the operator can keep a failed primary
        // from being rewound when it comes back.
        let has_failed =
            self.node(id).is_some_and(|node| node.status == NodeStatus::Down && !node.is_detached);
        if has_failed && self.rules.promotes_by_sql() && self.primary.is_some() {
            self.set_status(id, NodeStatus::Down, StatusReason::Detached);
            self.act(Action::WriteStatusFile);
            return Reply::Done;
        }

        if let Some(refused) = self.refuse_detach(id, by).or_else(|| self.refuse_detach_of_primary(id)) {
            return refused;
        }
        if gracefully {
            return self.schedule_detach(id, by);
        }

        // Detaching the primary makes `failover_command` promote another node. The reply waits for that
        // result, and the old primary is attached again if the promotion fails.
        let replaces_primary = self.rules.streaming && self.primary == Some(id);
        if replaces_primary && let Some(refused) = self.occupied(true) {
            return refused;
        }
        self.log_degenerate_request(id, by);
        if replaces_primary {
            let ticket = self.next_ticket();
            self.replace_primary(ticket, id);
        } else {
            self.detach_for_operator(id);
        }
        Reply::Done
    }

    /// Detaches a node like `pcp_detach_node` of pgpool-II, even if no other node takes its place. If we
    /// promote by SQL, the usual checks apply instead, because such a promotion is refused while the old
    /// primary runs.
    pub(super) fn force_detach(&mut self, id: NodeId, by: ProcessId) -> Reply {
        if self.rules.promotes_by_sql() {
            return self.detach(id, false, by);
        }
        if let Some(refused) = self.refuse_detach(id, by) {
            return refused;
        }
        self.log_degenerate_request(id, by);
        self.detach_for_operator(id);
        Reply::Done
    }

    pub(super) fn detach_for_operator(&mut self, id: NodeId) {
        self.detach_node(id, NodeStatus::Down, StatusReason::Detached, None, FailoverReason::Operator);
    }

    /// Returns the refusal if an operator cannot detach the node: it is unknown, is detached already, or has
    /// `DISALLOW_TO_FAILOVER`.
    fn refuse_detach(&mut self, id: NodeId, by: ProcessId) -> Option<Reply> {
        let Some(node) = self.node(id) else { return Some(unknown_node(id)) };
        if !node.is_usable() && node.status != NodeStatus::Quarantine {
            return Some(Reply::Refused(not_valid_for_failover(node)));
        }
        self.disallowed(id, by)
    }

    /// Carries out a graceful detach once the open transactions have ended, and answers the request with this `ticket`.
    /// Other nodes may have been detached during the wait, so we check again that the primary would have a successor.
    pub(super) fn detach_as_planned(&mut self, ticket: Ticket, id: NodeId) {
        let refused = self.refuse_detach_of_primary(id);
        if refused.is_none() && self.rules.streaming && self.primary == Some(id) {
            return self.replace_primary(ticket, id);
        }
        if refused.is_none() {
            self.detach_for_operator(id);
        }
        self.act(Action::AnswerDeferred(ticket, refused.unwrap_or(Reply::Done)));
    }

    /// Refuses to detach the primary if no other node would take over, so that all writes would fail. Only
    /// `failover_command` can do that here, because a failover by SQL does not replace a primary that still
    /// runs.
    fn refuse_detach_of_primary(&self, id: NodeId) -> Option<Reply> {
        if !self.rules.streaming || self.primary != Some(id) {
            return None;
        }
        let has_others = self.nodes.iter().any(|node| node.id != id && node.is_usable());
        let text = if !has_others {
            format!("node {id} is the last one in use: without it, all statements would fail")
        } else if self.rules.failover_command.is_empty() {
            format!("node {id} is the primary: promote another node first, which replaces it")
        } else {
            return None;
        };
        Some(Reply::Refused(text))
    }

    /// Takes a node out of use on this member only, because the other members have not confirmed its failure.
    /// No script runs, and no standby is promoted.
    pub(super) fn quarantine(&mut self, id: NodeId, reason: &str) -> Reply {
        let Some(node) = self.node(id) else { return unknown_node(id) };
        if node.is_usable() {
            if let Some(refused) = self.refuse_before_first_primary(id, reason) {
                return refused;
            }
            self.detach_node(id, NodeStatus::Quarantine, reason, None, FailoverReason::HealthCheck);
        }
        Reply::Done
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
        reason: impl Into<StatusReason>,
        target: Option<NodeId>,
        why: FailoverReason,
    ) {
        // The scripts need the roles from before the failure. If the primary went into quarantine first,
        // `self.primary` was cleared at that time.
        let before = self.before_quarantine.filter(|before| before.primary == Some(id));
        let before =
            before.unwrap_or(PreviousRoles { primary: self.primary, main: self.main().or(self.last_main) });
        // If the primary fails while a switchover is waiting, the failover takes over the switchover's target.
        let target = target.or_else(|| self.cancel_conflicting_change(id));

        let (what, kind) = match to {
            NodeStatus::Quarantine => ("quarantine", ChangeKind::Quarantine),
            _ => ("degeneration", ChangeKind::Failover),
        };
        let place = self.address_text(id);
        let reason = reason.into();
        self.log_with(Level::Log, format!("=== Starting {what}. shutdown {place} ==="), &reason.to_string());

        // The status changes before any script runs, so that sessions stop using the node at once.
        self.set_status(id, to, reason);
        self.note_lost_node(id);
        self.change().node_changes.push(NodeChange { kind, node: id });

        if before.primary == Some(id) {
            self.failover_reason = why;
            self.lose_primary();
            // A failed primary is attached again if it returns before a promotion (`on_primary_returned`). A
            // primary that was detached on purpose does not count as failed.
            let has_failed = self.rules.streaming
                && to == NodeStatus::Down
                && !matches!(why, FailoverReason::Operator | FailoverReason::FalsePrimary);
            self.failed_primary = has_failed.then(|| FailedPrimary::new(id));
            match to {
                // The other watchdog members still use this primary, so no standby may follow another one.
                NodeStatus::Quarantine => self.before_quarantine = Some(before),
                _ => self.change().before = Some(before),
            }
        } else if self.primary.is_none() && self.had_primary {
            // There is no primary, and the script for this node may promote one of the remaining nodes. So
            // search again.
            self.lose_primary();
        }

        self.write_status_file();
        if self.main().is_none() {
            self.log(Level::Log, "failover: no valid backend node found");
            // The network of this host may be the cause, so these nodes may return without `auto_failback`.
            self.lost_together = self.nodes.iter().map(|node| node.id).collect();
        }

        if to == NodeStatus::Down {
            // The job is queued even without `failover_command`: `start_job` then turns it into a promotion
            // by SQL, if one is needed and allowed.
            let PreviousRoles { primary, main } = before;
            self.scripts.add(Job { command: Command::Failover, node: id, main, primary, target });
        }
    }
}

pub(super) fn not_valid_for_failover(node: &Node) -> String {
    let id = node.id;
    let status = node.status_code();
    format!("invalid degenerate backend request, node id : {id} status: [{status}] is not valid for failover")
}
