//! A session survives the loss of a server, but not an end that was meant for it.
//!
//! Applications rely on that end. For example, `idle_in_transaction_session_timeout` removes a leaked transaction from the
//! pool of an application only because the connection is closed.
//!
//! The time limits have codes of their own. But a shutdown sends the same 57P01 as `pg_terminate_backend()`. A server stops
//! accepting logins before it signals its processes, so one login right after the error tells which it was. The client gets
//! nothing until then. In doubt the session survives.
//!
//! The error can arrive late, for example behind the rows of a slow client. The server may run again by then, so the login
//! also compares its start time.

use super::Balanced;
use crate::pool::{Checkout, Failure};
use crate::session::client::Ctx;
use crate::session::core::servers::{AttachedServer, LostConnection};
use base::types::{NodeId, PoolSlot};
use state::shm::QueryHold;

/// A connection that has ended with 57P01, while a login tests whether its server still runs.
pub(super) struct Termination {
    lost: LostConnection,
    link: AttachedServer,
    login: PoolSlot,
}

impl Balanced {
    /// Handles the loss of a connection; returns whether the session continues now.
    pub(super) fn handle_connection_loss(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) -> bool {
        self.cache.stop_recording();
        self.cache.mark_writes_uncertain(ctx);
        let node = lost.node();
        self.speculation.take_if(|it| it.node == node);
        let is_busy = lost.client_request_count() > 0 || self.core.requests.sync_group_node() == Some(node);
        if is_busy {
            // Its writes may have been committed.
            self.cache.announce_writes(ctx, &self.core.state, true);
        }
        let Some(link) = self.core.servers.remove_lost(ctx, &lost) else { return false };
        self.decide_termination(ctx, false);
        let has_transaction = self.core.state.transaction().is_some_and(|tx| {
            link.has_transaction(tx) && (tx.write_node().is_none() || !self.core.is_dispensable(&link))
        });
        // A server also counts the time in which the session works on another node as idle.
        let is_elsewhere =
            !is_busy && !self.core.requests.is_all_answered() && lost.was_idle_in_transaction();
        if lost.timeout_code().is_some() && (is_busy || has_transaction) && !is_elsewhere {
            lost.end_session(ctx);
            return false;
        }
        let is_own = is_busy || has_transaction || (link.was_primary() && !ctx.config.shares_connections());
        if lost.is_terminated_by_admin()
            && is_own
            && link.pin(&self.core.state).is_none()
            && is_undisturbed(ctx, &link)
            && let Checkout::Opening(login) = ctx.open_connection(node)
        {
            self.termination = Some(Box::new(Termination { lost, link, login }));
            return false;
        }
        self.continue_without(ctx, lost, &link)
    }

    /// Handles the result of a login to this node; returns whether it was that of the test.
    pub(crate) fn on_test_login(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        failure: Option<&Failure>,
    ) -> bool {
        let is_test = self.termination.as_ref().is_some_and(|it| it.lost.node() == node);
        if is_test {
            self.decide_termination(
                ctx,
                failure.is_none_or(|it| it.is_refusal() || it.exceeded_limit().is_some()),
            );
        }
        is_test
    }

    /// Ends the test, if there is one. `is_running`: the server has proved that it is not shutting down.
    pub(super) fn decide_termination(&mut self, ctx: &mut Ctx<'_>, is_running: bool) {
        let Some(Termination { lost, link, login }) = self.termination.take().map(|it| *it) else { return };
        let has_restarted = lost.has_server_restarted(ctx.pool);
        if ctx
            .pool
            .peek(login)
            .is_some_and(|it| it.session() == Some(ctx.client.slot()) && it.node == lost.node())
        {
            ctx.pool.close_connection(ctx.wire, login);
        }
        if is_running && !has_restarted && is_undisturbed(ctx, &link) {
            lost.end_session(ctx);
        } else if !ctx.client.is_closed() && self.continue_without(ctx, lost, &link) {
            ctx.client.wake();
        }
    }

    /// Gives the test up if the cluster is changing.
    pub(super) fn review_termination(&mut self, ctx: &mut Ctx<'_>) {
        if self.termination.as_ref().is_some_and(|it| !is_undisturbed(ctx, &it.link)) {
            self.decide_termination(ctx, false);
        }
    }
}

/// False during a failover or a switchover, which terminate the sessions of a running server.
fn is_undisturbed(ctx: &Ctx<'_>, link: &AttachedServer) -> bool {
    let view = &ctx.view;
    view.is_usable(link.node())
        && !view.is_suspect(link.node())
        && !matches!(view.hold, QueryHold::Writes | QueryHold::Transactions)
        && !link.has_lost_primary_role(view)
}
