//! Waiting for a server connection that other sessions use (`pool_mode`).

use std::time::{Duration, Instant};

use super::Servers;
use super::attach::{Attach, end_without_password};
use super::spare_connections::must_keep;
use super::transaction_pooling::SharedPooling;
use crate::pool::{BatchOffer, Pool, SharedPoolHandle};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{ErrorReply, WaitFor};
use base::log::{ClientNotice, Level};
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::backend::TxStatus;
use state::shm::CountedFailure;

/// SQLSTATE of a statement that has waited too long for a server connection. Class 53: insufficient resources; the
/// standard leaves subclasses from I to Z to implementations.
pub(crate) const WAITED_TOO_LONG: &str = "53Q01";
/// Time for which reads that must not wait avoid a node without a free connection.
const AVOID_FULL_NODE: Duration = Duration::from_millis(20);
/// Time in which a waiting read tries another node, before a stalled pool may end its session.
const MIN_WAIT_BEFORE_END: Duration = Duration::from_secs(2);

impl SharedPooling {
    /// Marks the session as waiting; returns when the wait began.
    pub(super) fn start_waiting(&mut self, ctx: &mut Ctx<'_>) -> Instant {
        self.is_waiting = true;
        *ctx.client.message_mut().connection.since.get_or_insert(ctx.shared.now)
    }
}

impl Servers {
    /// Queues the session for the next connection to `node` that another session returns.
    pub(crate) fn queue_for_connection(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.shared_pooling.is_waiting {
            return;
        }
        let since = self.shared_pooling.start_waiting(ctx);
        match &self.shared_pooling.shared_pool {
            Some((_, shared_pool)) => {
                ctx.pool.enqueue(
                    shared_pool,
                    node,
                    ctx.client.slot(),
                    since,
                    ctx.client.setting_mask().is_strict,
                );
            }
            None => ctx.pool.wait_outside(
                ctx.client.slot(),
                ctx.client.checkout_request(Duration::ZERO),
                node,
                ctx.client.key(),
                since,
            ),
        }
    }

    /// Retries the input or the login: the session may open a connection instead of waiting for one.
    pub(crate) fn on_may_retry(&mut self, ctx: &mut Ctx<'_>) {
        if std::mem::take(&mut self.shared_pooling.is_waiting) {
            ctx.client.wake();
        }
    }

    /// Stops waiting for a shared connection, because the input is handled again.
    #[inline]
    pub(crate) fn stop_waiting_for_connection(&mut self, pool: &mut Pool, slot: SessionSlot) {
        if std::mem::take(&mut self.shared_pooling.is_waiting) {
            if self.shared_pooling.batch.take().is_some() {
                // The read was already sent in a batch, so the session is in no queue. The batch drops the
                // response.
                return;
            }
            pool.revoke_connection(slot);
            match &self.shared_pooling.shared_pool {
                Some((_, shared_pool)) => shared_pool.stop_waiting(slot),
                None => pool.stop_waiting_outside(slot),
            }
        }
    }

    /// Tells the client that its statement waits, or rejects the statement after the time limit.
    fn check_wait_time(&mut self, ctx: &mut Ctx<'_>, limit: Option<Duration>) -> Result<(), ErrorReply> {
        let waited = ctx.client.message().connection.duration(ctx.shared.now);
        let config = &ctx.config;
        if limit.is_some_and(|limit| waited >= limit) {
            let text = format!("no server connection became free in {} s", waited.as_secs());
            base::log!(Log, "could not run statement: {}", text);
            ctx.shared.segment.failures.count(CountedFailure::QueryWaitTimeout);
            let detail = ctx.shared.describe_pinned_sessions(ctx.client.key());
            return Err(ErrorReply::Fatal { code: WAITED_TOO_LONG.into(), message: text, detail });
        }
        if config.query_wait_notify.is_some_and(|limit| waited >= limit)
            && !ctx.client.message().connection.has_told_client
        {
            ctx.client.message_mut().connection.has_told_client = true;
            let text = "all server connections are in use: the statement waits for one".to_owned();
            ctx.send_notices(
                vec![ClientNotice { level: Level::Notice, text, detail: None, hint: None }],
                self.is_mid_message(ctx),
            );
        }
        Ok(())
    }

    /// True if the session is in a queue for this node.
    fn is_queued_for(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        match &self.shared_pooling.shared_pool {
            Some((_, shared_pool)) => shared_pool.is_waiting(ctx.client.slot(), node),
            None => ctx.pool.waiting.is_waiting_outside(ctx.client.slot(), node),
        }
    }

    /// True if all connections of the session's shared pool to the node are in use.
    pub(crate) fn is_exhausted(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        self.shared_pooling.shared_pool.as_ref().is_some_and(|(_, pool)| ctx.pool.is_exhausted(pool, node))
    }

    /// True if the session could get a connection to the node only from another worker or pool.
    pub(crate) fn must_borrow(&self, pool: &Pool, node: NodeId) -> bool {
        self.shared_pooling.shared_pool.as_ref().is_some_and(|(_, member)| pool.must_borrow(member, node))
    }

    /// True if the session waits in a queue of the pool.
    #[inline]
    pub(crate) fn is_queued(&self) -> bool {
        self.shared_pooling.is_waiting
    }

    /// Records that the pool will wake the session after the login of another session.
    pub(crate) fn queue_behind_login(&mut self) {
        self.shared_pooling.is_waiting = true;
    }

    /// Records that the waiting statement has joined batch `number`.
    pub(crate) fn enter_batch(&mut self, ctx: &mut Ctx<'_>, number: u64) {
        self.shared_pooling.batch = Some(number);
        self.shared_pooling.is_waiting = true;
        let message = ctx.client.message_mut();
        message.connection.stop_clock();
        message.must_run_alone = false;
    }

    /// True if the session waits for the batch with this number.
    pub(crate) fn is_in_batch(&self, number: u64) -> bool {
        self.shared_pooling.batch == Some(number)
    }

    /// Ends the wait for the batch with this number; returns false if the session has left it before.
    pub(crate) fn leave_batch(&mut self, number: u64) -> bool {
        let is_member = self.is_in_batch(number);
        let pooling = &mut self.shared_pooling;
        if is_member {
            pooling.batch = None;
            pooling.is_waiting = false;
        }
        is_member
    }

    /// Undoes `enter_batch`.
    pub(crate) fn leave_unsent_batch(&mut self) {
        self.shared_pooling.batch = None;
    }

    /// True if the session belongs to a shared pool.
    pub(crate) fn has_shared_pool(&self) -> bool {
        self.shared_pooling.shared_pool.is_some()
    }
}

impl Core {
    /// Handles a session that still waits for a connection. Returns the error of its statement after the time `limit`.
    /// Called once a second.
    pub(crate) fn check_connection_wait(
        &mut self,
        ctx: &mut Ctx<'_>,
        limit: Option<Duration>,
    ) -> Result<(), ErrorReply> {
        let waited = ctx.client.message().connection.duration(ctx.shared.now);
        // At the time limit a transaction fails in any case. Some drivers send no statement outside of one.
        let is_due = limit.is_some_and(|limit| waited >= limit)
            || (self.state.status() == TxStatus::Idle && waited >= MIN_WAIT_BEFORE_END);
        // A session without an attached server has no pin and no transaction work to lose.
        if is_due && self.servers.links.is_empty() && self.must_end_for_stall(ctx, waited) {
            let detail =
                "The server accepts no further connection with it, and other sessions keep the open ones.";
            end_without_password(ctx, detail);
            return Ok(());
        }
        self.servers.check_wait_time(ctx, limit)
    }

    /// True if the session must end, so that its application reconnects with the new password (`proxy/pool/passwords/mod.rs`).
    fn must_end_for_stall(&self, ctx: &mut Ctx<'_>, waited: Duration) -> bool {
        let key = ctx.client.key();
        let request = ctx.client.checkout_request(waited);
        for node in &ctx.view.nodes {
            if ctx.pool.is_stalled_by_password(node.id, key, request, ctx.shared.now)
                && self.servers.is_queued_for(ctx, node.id)
            {
                return ctx.pool.take_turn_to_end(key, ctx.shared.now);
            }
        }
        false
    }

    /// Queues the session, as all connections to `node` that pgbalancer may open are in use.
    ///
    /// A session that must keep another connection waits only for the write node. Otherwise two sessions could each
    /// hold the connection that the other needs. Its read is routed again without `node`, and returns here only if
    /// no other node can serve the read.
    pub(super) fn wait_for_budget(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        let write_node = self.state.write_node(ctx);
        let now = ctx.shared.now;
        let has_write_node = self.servers.links.iter().any(|link| Some(link.node) == write_node);
        // Routing may change during each wait. So a read gives up its connection to the write node only once, or it
        // could go back and forth for ever.
        let keeps_one = (has_write_node && ctx.client.message().connection.has_left_write_node)
            || self.servers.links.iter().any(|link| must_keep(ctx, self, link));
        if keeps_one && write_node != Some(node) && !self.servers.is_avoided(now, node) {
            self.servers.avoid_node_until(node, now + AVOID_FULL_NODE);
            return Attach::Failed;
        }
        ctx.client.message_mut().connection.has_left_write_node |= has_write_node;
        self.servers.queue_for_connection(ctx, node);
        Attach::Wait(WaitFor::Connection)
    }

    /// Handles a connection that is being reset for the session.
    pub(crate) fn on_connection_opening(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // The connection may have been closed since the pool has queued this outcome.
        let Some(node) = ctx.pool.peek(slot).map(|backend| backend.node) else { return };
        if std::mem::take(&mut self.servers.shared_pooling.is_waiting)
            && self.servers.attached_server(node).is_none()
        {
            self.add_server(ctx, node, slot, true);
        } else {
            // The session no longer needs the connection, which becomes idle after its reset.
            ctx.pool.release(ctx.wire, slot, true, ctx.shared.now);
        }
    }

    /// Handles a connection that the session has queued for.
    pub(crate) fn on_shared_connection(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // The connection may have been closed since the pool has queued this outcome.
        let Some(node) = ctx.pool.peek(slot).map(|backend| backend.node) else { return };
        if !std::mem::take(&mut self.servers.shared_pooling.is_waiting)
            || self.servers.attached_server(node).is_some()
        {
            return ctx.pool.close_connection(ctx.wire, slot);
        }
        self.add_server(ctx, node, slot, false);
        ctx.client.wake();
    }

    /// Sends the statement again, as the batch has not answered it. `is_alone`: not in another batch.
    pub(crate) fn repeat_batched(&mut self, ctx: &mut Ctx<'_>, number: u64, is_alone: bool) {
        if self.servers.leave_batch(number) {
            if is_alone {
                ctx.client.message_mut().must_run_alone = true;
            }
            ctx.client.wake();
        }
    }

    /// Lets the shared pool put the waiting statement into a batch, unless it must run alone or needs other settings.
    pub(crate) fn offer_to_pool(&self, ctx: &Ctx<'_>, read: BatchOffer) {
        if let Some(shared_pool) = self.pool_for_batch(ctx) {
            shared_pool.offer_for_batch(ctx.client.slot(), read);
        }
    }

    fn pool_for_batch(&self, ctx: &Ctx<'_>) -> Option<&SharedPoolHandle> {
        let (at, shared_pool) = self.servers.shared_pooling.shared_pool.as_ref()?;
        let is_excluded = ctx.client.message().must_run_alone;
        (*at == self.state.gucs().newest() && !is_excluded).then_some(shared_pool)
    }
}
