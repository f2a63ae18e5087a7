//! Leaves a node whose host has stopped acknowledging packets, before the health check decides about it.
//!
//! The suspicion may be wrong. So a session closes its connection only if the client cannot notice that: all unanswered
//! requests are replayed, and no state is lost. Otherwise it waits for the node or for its failure.

use crate::pool::ServerConn;
use crate::route::{Question, Reason};
use crate::session::context::Ctx;
use crate::session::server::AttachedServer;
use crate::session::{Session, SessionPhase};
use crate::types::NodeId;

impl Session {
    /// True if the session has a connection to the node.
    pub(crate) fn is_attached_to(&self, node: NodeId) -> bool {
        self.servers.links.iter().any(|link| link.node == node)
    }

    /// Continues without a node that has become suspect, if that is harmless.
    pub(crate) fn leave_suspect_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return };
        let Some(backend) = ctx.pool.peek(link.pool_slot) else { return };
        let count = backend.outstanding.iter().filter(|request| request.is_client_request()).count()
            + usize::from(self.requests.batch_node() == Some(node));
        let catalog = ctx.shared.relations.state(&self.identity.key.database);
        let may_leave = match self.phase {
            SessionPhase::AwaitingServer { .. } => link.opening,
            SessionPhase::Active => {
                (count == 0 || self.can_replay_all())
                    && self.can_continue_without(link, backend)
                    && (!link.was_primary || self.can_leave_primary(link, count, catalog))
            }
            _ => false,
        };
        if !may_leave || self.identity.key.is_replication() {
            return;
        }
        if let Some(link) = self.servers.attached_server(node) {
            // The transaction has only read there. The write node serves its further reads.
            link.in_transaction = false;
        }
        self.requests.spare_next_replay(count > 0);
        self.drop_running_server(ctx, node, "its host acknowledges no packets");
    }

    /// True if all requests can run again on another node.
    fn can_replay_all(&self) -> bool {
        self.requests.first_replayable() == Some(0)
            && !self.requests.is_replaying()
            && !self.requests.starts_with_portal()
            && !self.requests.has_effects()
            && !self.requests.has_unanswered_write()
            && !self.requests.awaits_cancel()
    }

    /// True if the session has no transaction, snapshot or portal that needs the connection.
    fn can_continue_without(&self, link: &AttachedServer, backend: &ServerConn) -> bool {
        let node = Some(link.node);
        let portals = &self.prepared.portals;
        // A replay binds the unnamed portal again.
        let is_replaced = |name: &[u8]| name.is_empty() && backend.has_client_request();
        let is_needed =
            |name: &[u8]| !is_replaced(name) && portals.get(name).is_some_and(|it| it.node == node);
        let has_transaction = self.transaction.as_ref().is_some_and(|tx| {
            tx.depends_on(link.node)
                || tx.aborted.is_some()
                || link.in_transaction && portals.names().any(is_needed)
        });
        !has_transaction
            && self.state.pin_on(link).is_none()
            && !self.has_snapshot_on(node)
            && !self.is_replicated()
            && !backend.stream.is_mid_message()
    }

    /// True if the session waits for the primary although a standby would do, and has no state there.
    /// `catalog`: state of the relation cache.
    fn can_leave_primary(&self, link: &AttachedServer, count: usize, catalog: Option<u64>) -> bool {
        let pooling = &self.servers.shared_pooling;
        // A connection of its own has more state after a write, such as the result of lastval().
        let has_state = link.is_pinned(&self.state)
            || link.listens
            || !self.is_default_state()
            || pooling.has_uncopyable_statement
            || self.writes.in_session && pooling.shared_pool.is_none() && !link.opening;
        let may_use_standby = match (count, self.balance.catalog.query.as_deref()) {
            (0, Some((question, ..))) => matches!(question, Question::Function(_) | Question::Relation(_)),
            (0, None) => self.input.is_blocked() && self.requests.is_all_answered(),
            _ => {
                let last_query = self.requests.last_query();
                self.balance.rule == Reason::BalanceNode.rule_number()
                    || last_query
                        .zip(catalog)
                        .is_some_and(|(query, catalog)| query.plans.is_balanced(catalog))
            }
        };
        may_use_standby && !has_state
    }
}
