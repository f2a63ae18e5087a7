//! Returns server connections that a session holds without needing them (`pool_mode`).
//!
//! A statement may need several nodes in turn, for catalog queries and WAL positions. Sessions that kept these connections
//! while they wait for the next one would wait for each other.

use super::links::{AttachedServer, Servers};
use crate::pool::ServerConn;
use crate::session::context::Ctx;
use crate::session::{Session, SessionPhase};

impl Servers {
    /// True if nothing runs on the connection, and it can serve further statements.
    #[inline(always)]
    pub(super) fn is_at_rest(&self, link: &AttachedServer, backend: &ServerConn) -> bool {
        !(link.opening || link.paused || link.is_former_primary || link.is_detached)
            && self.shutting_down_node != Some(link.node)
            && backend.can_release_shared()
    }
}

impl Session {
    /// True if the connection is pinned, or has the transaction or the batch of the client.
    #[inline(always)]
    pub(super) fn is_in_use(&self, link: &AttachedServer) -> bool {
        link.is_pinned(&self.state)
            || link.in_transaction
            || self.requests.batch_node() == Some(link.node)
            || self.transaction.as_ref().is_some_and(|tx| tx.aborted.is_none() && tx.depends_on(link.node))
    }

    /// True if the session cannot return the connection, even after its internal queries.
    pub(super) fn must_keep(&self, ctx: &Ctx<'_>, link: &AttachedServer) -> bool {
        self.is_in_use(link)
            || link.was_primary && !self.may_share(ctx)
            || !self.identity.key.is_poolable(true)
    }

    /// True if the session has more connections than its running request needs.
    #[inline(always)]
    pub(crate) fn may_have_spare_connection(&self) -> bool {
        self.servers.links.len() > usize::from(self.requests.outstanding() > 0)
    }

    /// Returns spare connections. Called after each event of the session.
    #[inline(never)]
    pub(crate) fn return_spare_connections(&mut self, ctx: &mut Ctx<'_>) {
        if self.state.check.used().is_some() || !self.servers.links.iter().all(|link| self.is_in_use(link)) {
            self.update_shared_pooling(ctx);
            let is_waiting = self.servers.shared_pooling.is_waiting;
            self.return_connections(ctx, is_waiting);
        }
    }

    /// Returns the connections to standbys of a session outside of shared pools, if others wait for them. Called once a
    /// second, since they must be reset.
    pub(crate) fn return_scarce_connections(&mut self, ctx: &mut Ctx<'_>) {
        if self.servers.links.iter().any(|link| !self.must_keep(ctx, link) && ctx.pool.is_awaited(link.node))
        {
            self.return_connections(ctx, true);
        }
    }

    /// Returns connections to the shared pool. Those with other settings are reset: between the requests of a member,
    /// or if `is_urgent`.
    fn return_connections(&mut self, ctx: &mut Ctx<'_>, is_urgent: bool) {
        if !matches!(self.phase, SessionPhase::Active) || self.is_awaiting_notifications() {
            return;
        }
        let joined_at = self.servers.shared_pooling.shared_pool.as_ref().map(|(at, _)| *at);
        let is_member = joined_at == Some(self.state.gucs.newest()) && self.may_share(ctx);
        if is_member {
            self.release_shared(ctx);
        }
        if !(is_urgent || is_member && self.requests.is_all_answered() && !self.input.is_blocked()) {
            return;
        }
        while let Some(at) = self.servers.links.iter().position(|link| {
            let backend = ctx.pool.peek(link.pool_slot);
            !self.must_keep(ctx, link)
                && backend.is_some_and(|backend| self.servers.is_at_rest(link, backend))
        }) {
            let link = self.servers.links.remove(at);
            ctx.pool.release(ctx.wire, link.pool_slot, ctx.pool.can_recycle(), ctx.shared.now);
        }
    }
}
