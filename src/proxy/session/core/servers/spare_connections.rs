//! Returns server connections that a session holds without needing them (`pool_mode`).
//!
//! A statement may need several nodes in turn, for catalog queries and WAL positions. Sessions that kept these connections
//! while they wait for the next one would wait for each other.

use std::rc::Rc;

use super::Servers;
use super::link::AttachedServer;
use super::transaction_pooling::may_share;
use crate::pool::Key;
use crate::pool::{OutstandingRequest, Reply, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use base::wire::frontend;

impl Servers {
    /// True if nothing runs on the connection, and it can serve further statements.
    #[inline(always)]
    pub(super) fn is_at_rest(&self, link: &AttachedServer, backend: &ServerConn) -> bool {
        !(link.opening || link.paused || link.is_former_primary || link.is_detached)
            && self.shutting_down_node != Some(link.node)
            && backend.can_release_shared()
    }

    /// Asks for the responses to internal Close messages that no statement has followed. A server holds them back, and
    /// the connection cannot be released without them.
    pub(crate) fn flush_closes(&self, ctx: &mut Ctx<'_>) {
        for link in self.links.iter().filter(|link| !link.opening) {
            self.send_own(ctx, link.node, |backend, out| {
                if matches!(
                    backend.outstanding.back(),
                    Some(OutstandingRequest::Close { reply: Reply::Hide, .. })
                ) {
                    frontend::put_flush(out);
                }
            });
        }
    }
}

impl Core {
    /// True if the session has more connections than its running request needs, and other sessions could use them.
    #[inline(always)]
    pub(crate) fn has_spare_connection(&self, ctx: &Ctx<'_>) -> bool {
        self.servers.links.len() > usize::from(self.requests.outstanding() > 0)
            && ctx.pool.settings().shares(ctx.client.key())
    }

    /// True if only the open sync group keeps the connection to `node` from other sessions.
    pub(crate) fn may_release_after_sync_group(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        let is_free =
            |link: &AttachedServer| link.node == node && !link.is_pinned(&self.state) && !link.is_held;
        self.servers.has_shared_pool() && may_share(ctx, self) && self.servers.links.iter().any(is_free)
    }

    /// Returns the connections to standbys of a session outside of shared pools, if others wait for them. Called once a
    /// second, since they must be reset.
    pub(crate) fn return_scarce_connections(&mut self, ctx: &mut Ctx<'_>) {
        if self.servers.links.iter().any(|link| !must_keep(ctx, self, link) && ctx.pool.is_awaited(link.node))
        {
            self.return_connections(ctx, true);
        }
    }

    /// Returns the connection to `node`, because it has custom settings that the next statement must not see. It has run nothing
    /// that the next connection does not repeat, which may include BEGIN.
    #[cold]
    pub(crate) fn exchange_connection(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let slot = self.servers.link(node).pool_slot;
        // If the pool cannot tell these settings from the session's own, it would offer the same connection again.
        let would_return = ctx.client.setting_mask().may_use(ctx.pool.held(slot).setting_mask());
        if !would_return && self.state.transaction().is_none() && may_share(ctx, self) {
            self.release_shared(ctx);
        }
        if !self.servers.is_attached_to(node) {
            return;
        }
        self.servers.forget(node);
        if let Some(tx) = self.state.transaction_mut() {
            tx.forget_begin(node);
        }
        if would_return {
            ctx.pool.evict_unfit(ctx.wire, slot);
        } else {
            let may_reset = ctx.pool.settings().can_recycle() || !ctx.config.shares_connections();
            ctx.pool.release(ctx.wire, slot, may_reset, ctx.shared.now);
        }
    }

    /// True if the session could continue on other connections without its client noticing. All requests must be answered.
    pub(crate) fn may_change_key(&self) -> bool {
        let is_in_transaction = self.state.transaction().is_some();
        let must_stay = |link: &AttachedServer| {
            link.is_pinned(&self.state)
                || link.is_held
                || self.state.has_uncompared_calls(link.node)
                || (is_in_transaction && link.has_run_strict)
        };
        !(self.servers.links.iter().any(must_stay)
            || self.requests.is_replaying()
            || self.state.failed_on().is_some()
            || self.state.has_shared_channels()
            || self.state.prepared().has_uncopyable_statement())
    }

    /// Returns all connections, and lets the session use those with another key from now on. Requires `may_change_key`.
    #[cold]
    pub(crate) fn change_key(&mut self, ctx: &mut Ctx<'_>, key: Key) {
        if self.state.transaction().is_none() && may_share(ctx, self) {
            self.release_shared(ctx);
        }
        while let Some(link) = self.servers.links.pop() {
            if let Some(tx) = self.state.transaction_mut() {
                tx.forget_begin(link.node);
            }
            ctx.pool.release(ctx.wire, link.pool_slot, ctx.pool.settings().can_recycle(), ctx.shared.now);
        }
        ctx.client.set_key(ctx.pool.known.keys.share(Rc::new(key)));
        self.servers.shared_pooling.shared_pool = None;
        self.join_shared_pool(ctx);
    }

    /// Returns connections to the shared pool. Those with other settings are reset: between the requests of a member,
    /// or if `is_urgent`.
    pub(crate) fn return_connections(&mut self, ctx: &mut Ctx<'_>, is_urgent: bool) {
        let joined_at = self.servers.shared_pooling.shared_pool.as_ref().map(|(at, _)| *at);
        let is_member = joined_at == Some(self.state.gucs().newest()) && may_share(ctx, self);
        if is_member {
            self.release_shared(ctx);
        }
        if !(is_urgent || (is_member && self.requests.is_all_answered() && !ctx.client.is_blocked())) {
            return;
        }
        while let Some(at) = self.servers.links.iter().position(|link| {
            let backend = ctx.pool.peek(link.pool_slot);
            !must_keep(ctx, self, link)
                && backend.is_some_and(|backend| self.servers.is_at_rest(link, backend))
        }) {
            let link = self.servers.links.remove(at);
            ctx.pool.release(ctx.wire, link.pool_slot, ctx.pool.settings().can_recycle(), ctx.shared.now);
        }
    }
}

/// True if the connection is pinned, or has the transaction or the sync group of the client.
#[inline(always)]
pub(crate) fn is_in_use(core: &Core, link: &AttachedServer) -> bool {
    link.is_pinned(&core.state)
        || link.in_transaction
        || link.is_held
        || core.state.has_uncompared_calls(link.node)
        || core.requests.sync_group_node() == Some(link.node)
        || core.state.transaction().is_some_and(|tx| tx.aborted().is_none() && tx.depends_on(link.node))
}

/// True if the session cannot return the connection, even after its internal queries.
pub(super) fn must_keep(ctx: &Ctx<'_>, core: &Core, link: &AttachedServer) -> bool {
    !ctx.config.shares_connections()
        || is_in_use(core, link)
        || (link.was_primary && !may_share(ctx, core))
        || !ctx.client.key().is_poolable(true)
}
