//! Transaction pooling (`pool_mode`): the session releases a server connection after each transaction, unless it
//! has state there. Its next statement takes any free connection.
//!
//! Session state is restored on the next connection: settings by `attach`, statements by
//! `prepared`. A connection with state that cannot be restored (`pinned`, `temp_tables`) stays
//! with the session.

use std::rc::Rc;

use super::link::{AttachedServer, Cleanup};
use super::spare_connections::is_in_use;
use crate::pool::{ServerConn, SharedCheckout, SharedPoolHandle, SharedPoolKey};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::settings::tracked::GucVersion;
use crate::session::settings::tracked::{Delivery, put_settings};
use base::sys::random::secret_hash;
use base::types::{NodeId, PoolSlot};
use routing::route::Mode;
use sql::ParsedQuery;
use state::shm::{PinCause, SessionCount};

/// Transaction pooling state of a session.
#[derive(Debug, Default)]
pub(crate) struct SharedPooling {
    /// The number of the session's newest SET when it joined its shared pool, and that pool.
    pub(super) shared_pool: Option<(u64, SharedPoolHandle)>,
    /// The session is in a queue of the pool, or in a batch. Each retry leaves both first.
    pub(super) is_waiting: bool,
    /// Number of the batch that has the waiting read.
    pub(super) batch: Option<u64>,
}

impl Core {
    /// Takes an idle connection from the shared pool.
    ///
    /// `may_wait`: the pool may queue the session instead. `query`: the statement to run, if it is known.
    #[inline(never)]
    pub(super) fn checkout_shared(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        may_wait: bool,
        query: Option<&ParsedQuery>,
    ) -> Option<PoolSlot> {
        let now = ctx.shared.now;
        let since = may_wait.then(|| ctx.client.message().connection.since.unwrap_or(now));
        let is_short_read = self.state.transaction().is_none()
            && query
                .and_then(|query| ctx.client.route_entry_of(query))
                .is_some_and(|entry| entry.is_short_read());

        let (_, shared_pool) = self.servers.shared_pooling.shared_pool.as_mut()?;
        let mask = ctx.client.setting_mask();
        ctx.pool.waiting.follow_setting_bits(shared_pool, mask.bits);
        let kind = (is_short_read, mask.is_strict);
        let checkout = ctx.pool.checkout_shared(shared_pool, node, ctx.client.slot(), kind, since, now);
        if checkout == SharedCheckout::Wait {
            self.servers.shared_pooling.start_waiting(ctx);
        }
        match checkout {
            SharedCheckout::Ready(slot) => Some(slot),
            SharedCheckout::Wait | SharedCheckout::None => None,
        }
    }

    /// Takes a connection of the shared pool for a plain statement, unless `node` is attached.
    ///
    /// Returns true if this call has queued the session.
    #[inline(always)]
    pub(crate) fn queue_plain_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
    ) -> bool {
        if self.servers.is_attached_to(node) || self.servers.shared_pooling.is_waiting {
            return false;
        }
        // At a limit, `wait_for_budget` decides whether a session with other connections waits.
        let may_wait = !self.has_open_transaction()
            && (self.servers.links.is_empty() || !ctx.pool.is_at_limit(node, ctx.client.key()));
        if let Some(slot) = self.checkout_shared(ctx, node, may_wait, Some(query)) {
            self.add_server(ctx, node, slot, false);
        }
        self.servers.shared_pooling.is_waiting
    }

    /// Adds a server connection to the session, ready or still being opened.
    pub(crate) fn add_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId, pool_slot: PoolSlot, opening: bool) {
        let mut link = AttachedServer {
            node,
            pool_slot,
            opening,
            guc_version: GucVersion::default(),
            guc_version_at_begin: GucVersion::default(),
            is_unadjusted: false,
            in_transaction: false,
            joined_in_request: 0,
            paused: false,
            was_primary: false,
            is_former_primary: false,
            is_detached: false,
            listens: false,
            lists_channels: false,
            is_held: false,
            has_run_strict: false,
            cleanup: Cleanup::default(),
            catalog_query: None,
        };
        if let Some(connection) = ctx.pool.get(pool_slot) {
            connection.define_settings(ctx.client.defined_settings());
        }
        link.is_unadjusted = !opening && self.reuse_server_state(ctx, &mut link);

        // Most sessions use one or two nodes, and `push` alone would allocate room for four.
        self.servers.links.reserve_exact(1);
        self.servers.links.push(link);
        if !ctx.client.message().connection.awaits_repetition {
            self.adjust_settings(ctx, node);
        }

        // A login may fail and send the session back to its queue. That must not restart `query_wait_timeout`.
        if !opening {
            ctx.client.message_mut().connection.stop_clock();
        }
        ctx.client.count(SessionCount::ServerAssignments, 1);
    }

    /// Schedules the statements of a connection that this session does not know to be closed. Returns true if the connection has
    /// the settings of another shared pool.
    fn reuse_server_state(&self, ctx: &mut Ctx<'_>, link: &mut AttachedServer) -> bool {
        let backend = ctx.pool.held(link.pool_slot);
        let statements = self.state.prepared().statements();
        let is_known = |name: &[u8], id: &u64| statements.get(name).is_some_and(|known| known.id() == *id);
        backend.statements_to_close.extend(backend.statements.take_unless(is_known));

        // A new or reset connection has only its startup settings.
        if backend.shared_pool.is_none() {
            return false;
        }
        link.guc_version = self.version_of_shared_pool();
        let own = self.servers.shared_pooling.shared_pool.as_ref();
        let is_other = !own.is_some_and(|(_, it)| it.is_same_pool(backend.shared_pool.as_ref()));
        // The idle list of the other shared pool may still name this connection.
        backend.is_from_shared_pool &= !is_other;
        is_other
    }

    /// Returns a secret hash of the settings of the session's shared pool, and of the statements by which its transaction has
    /// changed them since. `None`: it belongs to no shared pool with its settings.
    #[inline]
    pub(crate) fn settings_id(&self) -> Option<u64> {
        let (newest, pool) = self.servers.shared_pooling.shared_pool.as_ref()?;
        if self.state.gucs().newest_valid() <= *newest {
            return Some(pool.settings_id());
        }
        self.state.transaction()?;
        Some(secret_hash(&(pool.settings_id(), self.state.gucs().statements_after(*newest))))
    }

    /// Returns [`SharedPoolHandle::login_id`]; `None` outside of shared pools.
    pub(crate) fn login_id(&self) -> Option<u64> {
        self.servers.shared_pooling.shared_pool.as_ref().map(|(_, pool)| pool.login_id())
    }

    /// Returns the version of the settings that the connections of the session's shared pool have.
    fn version_of_shared_pool(&self) -> GucVersion {
        let own = self.servers.shared_pooling.shared_pool.as_ref();
        own.map(|(newest, _)| self.state.gucs().applied_by(*newest)).unwrap_or_default()
    }

    /// Gives the connection to `node` the settings of the session's shared pool, if it comes from another shared
    /// pool.
    #[inline]
    pub(super) fn adjust_settings(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let Some(at) = self.servers.links.iter().position(|link| link.node == node && link.is_unadjusted)
        else {
            return;
        };

        let version = self.version_of_shared_pool();
        let link = &mut self.servers.links[at];
        link.is_unadjusted = false;
        link.guc_version = version;
        let own = self.servers.shared_pooling.shared_pool.as_ref().map(|(_, pool)| pool);
        let backend = ctx.pool.held(link.pool_slot);
        let change = backend.change_pool(own);

        let mut out = Vec::new();
        put_settings(
            &ctx.config,
            &mut ctx.shared.parsed_queries,
            backend,
            change,
            Delivery::Committed,
            &mut out,
        );
        if !out.is_empty() {
            ctx.wire.send(backend.conn, &out);
        }
    }

    /// Returns the connections without state, unless a request or a transaction needs them.
    #[inline(always)]
    pub(crate) fn release_at_rest(&mut self, ctx: &mut Ctx<'_>) {
        let is_at_rest = !ctx.client.is_closed()
            && self.requests.is_all_answered()
            && !self.servers.shared_pooling.is_waiting;
        if is_at_rest {
            // After a time limit, the servers have no transaction any more, although the client has.
            if self.state.transaction().is_none() || self.state.is_aborted() {
                self.join_shared_pool(ctx);
                self.release_shared(ctx);
                if self.servers.shown_pin != PinCause::None || !self.servers.links.is_empty() {
                    self.show_pin(ctx);
                }
            }
        }
    }

    /// Joins the shared pool for the session's current settings, or leaves it if the session cannot share
    /// connections.
    #[inline(always)]
    pub(crate) fn join_shared_pool(&mut self, ctx: &mut Ctx<'_>) {
        if !ctx.config.shares_connections() {
            return;
        }
        if !may_share(ctx, self) {
            self.servers.shared_pooling.shared_pool = None;
            return;
        }
        let newest = self.state.gucs().newest();
        let is_known = self.servers.shared_pooling.shared_pool.as_ref().is_some_and(|(at, _)| *at == newest);
        // ROLLBACK can undo a SET, so the session changes its shared pool only between transactions.
        if is_known || self.state.transaction().is_some() {
            return;
        }
        self.change_shared_pool(ctx);
    }

    #[inline(never)]
    fn change_shared_pool(&mut self, ctx: &mut Ctx<'_>) {
        let pool_key = SharedPoolKey {
            key: Rc::clone(ctx.client.key()),
            has_proved: ctx.client.secret().is_some(),
            settings: self.state.gucs().all(ctx.catalog_epoch()),
            setting_bits: ctx.client.defined_settings().bits(),
        };
        self.servers.shared_pooling.shared_pool =
            Some((self.state.gucs().newest(), ctx.pool.waiting.join(pool_key)));
    }

    /// Returns the connections on which the session has no state. They must have the settings of its shared pool.
    #[inline]
    pub(super) fn release_shared(&mut self, ctx: &mut Ctx<'_>) {
        if self
            .servers
            .shared_pooling
            .shared_pool
            .as_ref()
            .is_some_and(|(at, _)| *at >= self.state.gucs().newest_valid())
        {
            self.release_unpinned(ctx);
        }
    }

    #[inline(never)]
    fn release_unpinned(&mut self, ctx: &mut Ctx<'_>) {
        let (_, shared_pool) =
            self.servers.shared_pooling.shared_pool.as_ref().expect("the session has a shared pool");
        let settings = self.state.gucs();
        let primary = ctx.view.primary_or_home();

        let mut at = 0;
        while let Some(link) = self.servers.links.get(at) {
            // A connection that lacks a SET of the session stays attached: the shared pool promises that setting.
            let is_releasable = |backend: &&mut ServerConn| {
                !is_in_use(self, link)
                    && self.servers.is_at_rest(link, backend)
                    && !settings.has_newer_than(link.guc_version, primary == Some(link.node))
            };
            match ctx.pool.get(link.pool_slot).filter(is_releasable) {
                Some(backend) => {
                    // The unnamed statement belongs to this session, so the next session must not rely on it.
                    backend.statements.remove(b"");
                    if link.is_unadjusted {
                        // The connection still has the settings of the shared pool that it came from, and returns
                        // there.
                        ctx.pool.release_unchanged(ctx.wire, link.pool_slot, ctx.shared.now);
                    } else {
                        ctx.pool.release_shared(ctx.wire, shared_pool, link.pool_slot, ctx.shared.now);
                    }
                    self.servers.links.remove(at);
                }
                None => at += 1,
            }
        }
    }
}

/// Returns why the session shares none of its connections.
#[inline(always)]
pub(crate) fn reason_not_to_share(ctx: &Ctx<'_>, state: &ServerState) -> Option<PinCause> {
    let has_uncopyable_statement = || state.prepared().uncopyable_statements().next().is_some();
    if ctx.client.has_own_config() {
        Some(PinCause::OwnParameters)
    } else if ctx.routes.mode == Mode::Raw {
        Some(PinCause::RawMode)
    } else if state.prepared().has_uncopyable_statement() && has_uncopyable_statement() {
        Some(PinCause::PreparedStatement)
    } else {
        None
    }
}

/// True if the reset at the end of the session removes all that it may have left on the connection.
pub(crate) fn can_reset(ctx: &Ctx<'_>, state: &ServerState, link: &AttachedServer) -> bool {
    let has_state = link.cleanup != Cleanup::default()
        || link.pin(state).is_some()
        || state.has_uncompared_calls(link.node);
    let is_reset_complete = ctx.pool.settings().can_recycle() || !ctx.config.shares_connections();
    !has_state
        || (is_reset_complete && !link.cleanup.must_look_up && !state.pinned().has(PinCause::ProcessState))
}

/// True if any connection with the settings of the session can serve it.
#[inline(always)]
pub(super) fn may_share(ctx: &Ctx<'_>, core: &Core) -> bool {
    !core.requests.is_replaying()
        && !core.requests.has_effects()
        && reason_not_to_share(ctx, &core.state).is_none()
}
