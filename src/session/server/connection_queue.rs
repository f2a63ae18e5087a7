//! Waiting for a server connection that other sessions use (`pool_mode`).

use std::time::{Duration, Instant};

use super::attach::Attach;
use super::transaction_pooling::SharedPooling;
use crate::log::{ClientNotice, Level};
use crate::pool::Pool;
use crate::route::adaptive::StatementClass;
use crate::session::client::ErrorReply;
use crate::session::context::Ctx;
use crate::session::halt::WaitFor;
use crate::session::read_batch::Membership;
use crate::session::{Session, SessionPhase};
use crate::shm::CountedFailure;
use crate::types::{NodeId, PoolSlot};

/// SQLSTATE of a statement that has waited too long for a server connection. Class 53: insufficient resources; the
/// standard leaves subclasses from I to Z to implementations.
const WAITED_TOO_LONG: &str = "53Q01";
/// Time after which a read that waits for a connection may use another node.
const MOVE_AFTER: Duration = Duration::from_millis(500);
/// Time for which reads that must not wait avoid a node without a free connection.
const AVOID_FULL_NODE: Duration = Duration::from_millis(20);
/// Attempts to choose that node by the rules of load balancing.
const DRAWS: usize = 16;

impl SharedPooling {
    /// Marks the session as waiting; returns the time since which it waits.
    pub(crate) fn start_waiting(&mut self, now: Instant) -> Instant {
        self.is_waiting = true;
        *self.waiting_since.get_or_insert(now)
    }

    /// Forgets the waiting time, as the session has a connection.
    pub(crate) fn end_wait(&mut self) {
        (self.waiting_since, self.has_told_client) = (None, false);
    }
}

impl Session {
    /// Queues the session for the next connection to `node` that another session returns.
    pub(crate) fn queue_for_connection(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.servers.shared_pooling.is_waiting {
            return;
        }
        let since = self.servers.shared_pooling.start_waiting(ctx.shared.now);
        match &self.servers.shared_pooling.shared_pool {
            Some((_, shared_pool)) => ctx.pool.enqueue(shared_pool, node, self.slot, since),
            None => ctx.pool.wait_outside(
                self.slot,
                self.checkout_request(since),
                node,
                &self.identity.key,
                since,
            ),
        }
    }

    /// Queues the session, as all connections to `node` that pgbalancer may open are in use.
    ///
    /// With a connection that it must keep, a session waits only for the write node, so that no sessions wait for each other.
    /// Its read is routed again without `node`. It returns here only if no other node can serve it.
    pub(crate) fn wait_for_budget(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        let (write_node, now) = (self.write_node(ctx), ctx.shared.now);
        let has_write_node = self.servers.links.iter().any(|link| Some(link.node) == write_node);
        // Routing may change during each wait. A read must not go back and forth for ever.
        let keeps_one = has_write_node && self.servers.shared_pooling.has_left_write_node
            || self.servers.links.iter().any(|link| self.must_keep(ctx, link));
        if keeps_one && write_node != Some(node) && !self.servers.is_avoided(now, node) {
            self.avoid_node_until(node, now + AVOID_FULL_NODE);
            return Attach::Failed;
        }
        self.servers.shared_pooling.has_left_write_node |= has_write_node;
        self.queue_for_connection(ctx, node);
        Attach::Wait(WaitFor::Connection)
    }

    /// Time that the session has waited for a connection.
    pub(crate) fn connection_wait(&self, now: Instant) -> Duration {
        let since = self.servers.shared_pooling.waiting_since;
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Handles a connection that is being reset for the session.
    pub fn on_connection_opening(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        let Some(node) = ctx.pool.peek(slot).map(|backend| backend.node) else { return };
        if std::mem::take(&mut self.servers.shared_pooling.is_waiting)
            && self.servers.attached_server(node).is_none()
        {
            self.add_server(ctx, node, slot, true);
        } else {
            ctx.pool.release(ctx.wire, slot, true, ctx.shared.now);
        }
    }

    /// Handles a connection that the session has queued for.
    pub(crate) fn on_shared_connection(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        let Some(node) = ctx.pool.peek(slot).map(|backend| backend.node) else { return };
        if !std::mem::take(&mut self.servers.shared_pooling.is_waiting)
            || self.servers.attached_server(node).is_some()
        {
            return ctx.pool.close_connection(ctx.wire, slot);
        }
        self.add_server(ctx, node, slot, false);
        self.wake();
    }

    /// Retries the input or the login: the session may open a connection instead of waiting for one.
    pub fn on_may_retry(&mut self) {
        if std::mem::take(&mut self.servers.shared_pooling.is_waiting) {
            self.wake();
        }
    }

    /// Stops waiting for a shared connection, because the input is handled again.
    #[inline]
    pub(crate) fn stop_waiting_for_connection(&mut self, pool: &mut Pool) {
        if std::mem::take(&mut self.servers.shared_pooling.is_waiting) {
            if let Membership::Member(_) = self.servers.shared_pooling.membership {
                // The answer will be dropped.
                self.servers.shared_pooling.membership = Membership::None;
                return;
            }
            pool.revoke_connection(self.slot);
            match &self.servers.shared_pooling.shared_pool {
                Some((_, shared_pool)) => shared_pool.stop_waiting(self.slot),
                None => pool.stop_waiting_outside(self.slot),
            }
        }
    }

    /// Ends a login that has taken too long.
    pub fn end_late_login(&mut self, ctx: &mut Ctx<'_>) {
        match self.servers.shared_pooling.is_waiting {
            true => self.terminate(
                ctx,
                "53300",
                "too many clients: no server connection became free for the login",
            ),
            false => self.terminate(ctx, "57014", "canceling authentication due to timeout"),
        }
    }

    /// True if the session waits for a server connection, for a statement.
    pub fn is_queued_for_connection(&self) -> bool {
        self.servers.shared_pooling.is_waiting && matches!(self.phase, SessionPhase::Active)
    }

    /// Chooses another load balance node if all connections to the current one are in use; returns whether it has.
    fn leave_exhausted_node(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let is_exhausted = |session: &Session, pool: &Pool, node: NodeId| {
            let shared_pool = session.servers.shared_pooling.shared_pool.as_ref();
            shared_pool.is_some_and(|(_, shared_pool)| pool.is_exhausted(shared_pool, node))
        };
        if !self.balance.session_node.is_some_and(|node| is_exhausted(self, ctx.pool, node)) {
            return false;
        }
        for _ in 0..DRAWS {
            let drawn = self.choose_load_balance_node(ctx.shared, StatementClass::UNKNOWN);
            if drawn.is_some_and(|node| !is_exhausted(self, ctx.pool, node)) {
                (self.balance.session_node, self.balance.statement_node) = (drawn, drawn);
                self.writes.reads.used_mut().into_iter().for_each(|reads| reads.leave_home());
                return true;
            }
        }
        false
    }

    /// Tells the client that its statement waits, or rejects the statement after the time limit. A read may continue on
    /// another node. Called once a second.
    pub fn check_connection_wait(&mut self, ctx: &mut Ctx<'_>) {
        let waited = self.connection_wait(ctx.shared.now);
        let config = &ctx.config;
        if self.wait_timeout().is_some_and(|limit| waited >= limit) {
            let text = format!("no server connection became free in {} s", waited.as_secs());
            crate::log!(Log, "could not run statement: {}", text);
            ctx.shared.segment.count_failure(CountedFailure::QueryWaitTimeout);
            let error = ErrorReply::with_detail(
                WAITED_TOO_LONG,
                &text,
                self.describe_pinned_sessions(ctx).as_deref(),
            );
            return self.reject_waiting_message(ctx, error);
        }
        if config.query_wait_notify.is_some_and(|limit| waited >= limit)
            && !self.servers.shared_pooling.has_told_client
        {
            self.servers.shared_pooling.has_told_client = true;
            let text = "all server connections are in use: the statement waits for one".to_owned();
            self.send_notices(
                ctx,
                vec![ClientNotice { level: Level::Notice, text, detail: None, hint: None }],
            );
        }
        if waited >= MOVE_AFTER && self.leave_exhausted_node(ctx) {
            self.wake();
        }
    }
}
