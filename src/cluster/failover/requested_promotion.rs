//! Handles two kinds of promote commands from an operator: one that pgbalancer must carry out itself (*by SQL*)
//! although automatic failover (`failover_by_sql`) is off, and one that only announces a promotion which another
//! program has made already.

use super::manager::{Manager, PreviousRoles, unknown_node};
use super::request::{Reply, SqlPromotion};
use super::server_task::ServerTask;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus};

impl Manager {
    /// Handles an operator's command to promote a standby by SQL, while `failover_by_sql` is off. If the
    /// primary answers, this is a switchover. Otherwise it is a single attempt at a failover, with all the
    /// usual safety checks. The reply waits for the result.
    pub(super) fn promote_by_sql(&mut self, request: SqlPromotion, by: ProcessId) -> Reply {
        let id = request.node;
        if request.accepts_loss {
            return self.accept_loss(id, true);
        }
        let Some(node) = self.node(id) else { return unknown_node(id) };
        if !node.is_usable() || self.primary == Some(id) {
            return Reply::Refused(format!("node {id} is no standby in use"));
        }
        if self.primary.is_some() && !request.is_primary_silent {
            return self.schedule_switchover(id, request.gracefully, request.accepts_slot_loss, by);
        }
        let disallowed = self.primary.and_then(|old| self.disallowed(old, by));
        if let Some(refused) = disallowed.or_else(|| self.occupied(false)) {
            return refused;
        }
        let ticket = self.next_ticket();
        if let Some(old) = self.primary {
            // The old primary counts as failed, so it is attached again if it answers before the promotion.
            self.await_promotion(ticket, (old, true), id);
            let reason = format!("does not answer, and an operator promotes node {id}");
            self.detach_node(old, NodeStatus::Down, reason, Some(id), FailoverReason::HealthCheck);
        } else {
            self.begin_late_failover(FailoverReason::Operator);
            self.await_promotion(ticket, (self.last_primary.unwrap_or(id), true), id);
            self.scripts.add_first(ServerTask::Replace(self.replacement(Some(id))));
        }
        Reply::Done
    }

    /// True if the primary has replaced another one, and no operator's command has named it yet. A command to promote
    /// that primary is then passed to `confirm_primary`, instead of failing because the node is the primary already.
    pub fn is_primary_unconfirmed(&self) -> bool {
        self.unconfirmed_change.is_some()
    }

    /// Remembers the former roles when the primary changes without a switchover, in case a command confirms
    /// the change later (`confirm_primary`).
    pub(super) fn note_next_primary(&mut self, id: NodeId) {
        if self.last_primary != Some(id) {
            let before = PreviousRoles { primary: self.last_primary, main: self.main() };
            self.unconfirmed_change =
                (before.primary.is_some() && self.switchover.is_none()).then_some(before);
        }
    }

    /// Answers a command to promote the node that is the primary already.
    ///
    /// Tools that promote a server themselves send `pcp_promote_node` afterwards, because pgpool-II would not
    /// notice the promotion otherwise. We usually have noticed it by then. So the first such command
    /// succeeds, and runs `follow_primary_command` as the tool expects.
    pub(super) fn confirm_primary(&mut self, id: NodeId) -> Reply {
        let Some(before) = self.unconfirmed_change.take() else {
            return Reply::Refused(format!(
                "specified node is already primary node, can't promote node id {id}"
            ));
        };
        // Run `follow_primary_command` only if we have merely seen the roles change. After a failure of the old
        // primary, it has run already.
        if self.failover_reason == FailoverReason::Roles && !self.rules.follow_primary_command.is_empty() {
            self.change().before.get_or_insert(before);
        }
        Reply::Done
    }
}
