//! Attaches a node to the session and brings it up to date: connection, settings, transaction.
//!
//! A session connects to a node only when a statement needs that node. The connection may then lack the session's
//! SET commands and its BEGIN, so these are sent first. After [`Attach::Wait`] the client's message stays in the
//! input, and the session attaches the node again when it is woken.

use std::time::{Duration, Instant};

use super::Servers;
use super::link::AttachedServer;
use crate::pool::{Checkout, CheckoutRequest, Failure, InternalQuery, OutstandingRequest, Reply, ServerConn};
use crate::session::client::{Ctx, Ending, log_internal};
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use crate::session::settings::tracked::{Delivery, put_settings};
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::sqlstate;
use sql::quote_ident;
use state::config::FailoverSessionPolicy;
use state::shm::NodeStatus;

/// Time for which a session does not read from a node that has failed, unless there is no other.
const AVOID_DURATION: Duration = Duration::from_secs(5);

/// Result of attaching a node.
pub(crate) enum Attach {
    /// The node can take the client's next message, on the connection in this pool slot.
    Ready(PoolSlot),
    /// The session must wait for this event, and then attach the node again.
    Wait(WaitFor),
    /// There is no connection; the reason is in the log.
    Failed,
}

impl Servers {
    /// True if the node has recently failed in this session.
    pub(crate) fn is_avoided(&self, now: Instant, node: NodeId) -> bool {
        self.avoided_nodes.iter().any(|(avoided, until)| *avoided == node && now < *until)
    }

    /// Avoids the node for reads of this session for a while.
    pub(crate) fn avoid_node(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        self.avoid_node_until(node, ctx.shared.now + AVOID_DURATION);
    }

    pub(super) fn avoid_node_until(&mut self, node: NodeId, until: Instant) {
        self.avoided_nodes.retain(|(avoided, _)| *avoided != node);
        self.avoided_nodes.push((node, until));
    }

    /// Schedules a statement to be closed on all nodes that have it.
    pub(crate) fn close_on_other_nodes(&self, ctx: &mut Ctx<'_>, name: &[u8]) {
        for link in &self.links {
            // A link outlives a failed login until the pool reports the failure.
            let Some(backend) = ctx.pool.get(link.pool_slot) else { continue };
            if backend.statements.remove(name).is_some() {
                backend.statements_to_close.insert(name.into());
            }
        }
    }

    /// Records that a connection is open now.
    pub(crate) fn on_opened(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // The connection may have been closed since the pool has queued this event.
        let Some(link) = self.links.iter_mut().find(|link| link.pool_slot == slot) else { return };
        link.opening = false;
        ctx.client.message_mut().connection.stop_clock();
        // In modes without replication checks, nothing else marks the node as up.
        if ctx.shared.segment.nodes.get(link.node).status == NodeStatus::Waiting {
            ctx.shared.tasks.push(WorkerTask::ReportResponding(link.node));
        }
    }

    /// Removes a connection that the pool has closed.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.links.retain(|link| link.node != node);
    }

    /// Lets the session try all nodes again.
    pub(crate) fn forget_avoided_nodes(&mut self) {
        self.avoided_nodes.clear();
    }

    /// Sets whether the write node must listen on all channels of the session before the next statement.
    pub(crate) fn expect_channel_list(&mut self, is_expected: bool) {
        self.must_list_channels = is_expected;
    }
}

impl Core {
    /// Connects to a node in order to query its WAL position. Returns true if the session gets no connection and cannot queue for
    /// one either, so that its read should go to another node.
    pub(crate) fn fails_to_connect(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        self.requests.is_all_answered() && matches!(self.connect_node(ctx, node), Some(Attach::Failed))
    }

    /// Connects to the primary for a read that needs its WAL position because of other instances. Returns true if that fails at
    /// once, as with a missing Unix socket, so that the read does without the position.
    pub(crate) fn misses_primary(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let primary = ctx.mode_for_instances().and(ctx.view.primary);
        primary.is_some_and(|node| self.fails_to_connect(ctx, node)) && ctx.mode_for_instances().is_none()
    }

    /// Replaces the connection to the write node by a connection that has run no statement, unless the session
    /// would lose state.
    ///
    /// TimescaleDB loads its library with the first statement, and cannot be updated after that.
    pub(crate) fn take_unused_connection(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.state.write_node(ctx) else { return };
        let must_stay = |link: &AttachedServer| {
            link.is_pinned(&self.state)
                || ctx.pool.peek(link.pool_slot).is_some_and(|it| it.login.stays_unused)
        };
        // A login with the password of another client must query the role, and that query would be the first
        // statement.
        let borrows_password = ctx
            .pool
            .passwords
            .newer_secret(ctx.client.key(), ctx.client.checkout_request(std::time::Duration::ZERO))
            .is_some();
        if self.state.transaction().is_some()
            || borrows_password
            || !self.requests.is_all_answered()
            || (!ctx.config.shares_connections() && self.requests.request_number() > 0)
            || self.servers.links.iter().any(|link| link.node == node && must_stay(link))
        {
            return;
        }

        self.servers.discard(ctx, node);
        if let Checkout::Opening(slot) = ctx.open_connection(node) {
            ctx.pool.held(slot).login.stays_unused = true;
            self.add_server(ctx, node, slot, true);
        }
    }

    /// Attaches `node` and brings it to the state of the session.
    pub(crate) fn attach_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        self.attach_with_state(ctx, node, true)
    }

    /// Attaches `node` and brings it to the state of the session. Internal queries pass false for `needs_name`, which saves
    /// the round trip for `application_name`.
    fn attach_with_state(&mut self, ctx: &mut Ctx<'_>, node: NodeId, needs_name: bool) -> Attach {
        if !self.servers.is_attached_to(node)
            && let Some(incomplete) = self.connect_node(ctx, node)
        {
            return incomplete;
        }
        // An open sync group keeps the settings with which it has begun.
        if self.requests.sync_group_node() != Some(node) {
            self.adjust_settings(ctx, node);
        }
        self.update_server(ctx, node, needs_name)
    }

    /// Sends what an attached connection lacks of the session's state, beyond the settings of its shared pool.
    ///
    /// # Panics
    /// If `node` is not attached. The panic ends only this session.
    pub(crate) fn update_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId, needs_name: bool) -> Attach {
        let is_write_node = self.state.write_node(ctx) == Some(node);
        if is_write_node && let Err(reason) = self.follow_promotion(ctx, node) {
            return Attach::Wait(reason);
        }

        let explicit = self.state.transaction().is_some();
        let link =
            self.servers.links.iter_mut().find(|link| link.node == node).expect("the node is attached");
        link.was_primary |= is_write_node;
        if link.opening {
            return Attach::Wait(WaitFor::Connection);
        }
        if explicit
            && !link.in_transaction
            && is_write_node
            && is_demoted_primary(ctx, link)
            && self.requests.is_all_answered()
            && self.requests.sync_group_node().is_none()
        {
            // Unlike a single write, a transaction could not be repeated after the standby's error.
            return Attach::Wait(WaitFor::Cluster);
        }
        // A link outlives a failed login until the pool reports the failure.
        let Some(backend) = ctx.pool.get(link.pool_slot) else {
            return Attach::Wait(WaitFor::Connection);
        };

        // An internal query of an earlier call is still running.
        if !backend.outstanding.is_empty() && backend.must_await_internal_query() {
            return Attach::Wait(WaitFor::InternalQuery);
        }
        if self.state.transaction().is_some_and(|tx| tx.failed_on() == Some(node)) {
            // In a failed transaction the server would reject the internal queries below.
            return Attach::Ready(link.pool_slot);
        }
        if self.requests.sync_group_node() == Some(node) {
            // The connection was brought up to date when the sync group began. No internal query fits in before the
            // Sync.
            return Attach::Ready(link.pool_slot);
        }

        // Collect all that the connection lacks, to send it in one piece.
        let out = ctx.shared.scratch.messages_mut();
        out.clear();
        // The Close messages must not join an unfinished sync group, in which the server skips them after an error.
        if !backend.statements_to_close.is_empty()
            && backend.outstanding.back().is_none_or(may_precede_closes)
        {
            put_closes(backend, out);
        }

        let inside = self.state.transaction().is_some_and(|tx| link.has_transaction(tx));
        let parsed = &mut ctx.shared.parsed_queries;
        let mut wait = false;
        if self.state.gucs().has_newer_than(link.guc_version, is_write_node) {
            // Settings from before the client's BEGIN go first, so that ROLLBACK keeps them. Settings from after
            // BEGIN must run inside the transaction: here if it is open on this connection, or else below.
            let (mut texts, after_begin) =
                self.state.missing_settings(link.guc_version, is_write_node, explicit);
            if inside || !explicit {
                texts.extend(after_begin);
            }
            wait |= put_settings(&ctx.config, parsed, backend, texts, delivery_to(link, &self.state), out);
        }

        // An outstanding request may be changing `application_name`, so the name is compared only when all are
        // answered.
        if needs_name
            && self.requests.is_all_answered()
            && (wait || !backend.has_application_name(ctx.client.application_name()))
        {
            let at_begin = if inside { None } else { self.state.settings_at_begin() };
            let name = ctx.client.application_name();
            wait |= self.state.settings().put_application_name(name, backend, at_begin, wait, out);
        }

        // LISTEN takes effect only at commit, so it must run before BEGIN.
        if is_write_node && !inside && self.servers.must_list_channels {
            wait |= put_channels(&self.state, link, backend, out);
        }

        let at_begin = self.state.gucs().at_begin();
        // A node joins the client's transaction only when a statement of that transaction needs the node.
        if !inside && let Some(tx) = self.state.transaction_mut() {
            link.joined_in_request = self.requests.request_number();
            let begin = link.join(tx, backend, at_begin, is_write_node, out);
            log_internal(&ctx.config, node, backend.pid, &begin);
            if self.state.gucs().has_newer_than(link.guc_version, is_write_node) {
                let (_, after) = self.state.missing_settings(link.guc_version, is_write_node, true);
                wait |=
                    put_settings(&ctx.config, parsed, backend, after, delivery_to(link, &self.state), out);
            }
        }

        link.guc_version = link.guc_version.updated(self.state.gucs().newest(), is_write_node);
        if !out.is_empty() {
            ctx.wire.send(backend.conn, out);
        }
        // The client's statement must not run with wrong settings, so it waits for their result. BEGIN and
        // deferred settings need no wait: if they fail, the server skips the messages behind them.
        if wait { Attach::Wait(WaitFor::InternalQuery) } else { Attach::Ready(link.pool_slot) }
    }

    /// Attaches `node` for a query that depends on no session state. If the client's transaction is not open
    /// there, the query does not open it.
    pub(crate) fn attach_for_catalog(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        let needs_transaction = match self.state.transaction() {
            Some(tx) => self.servers.links.iter().any(|link| link.node == node && link.has_transaction(tx)),
            None => true,
        };
        if needs_transaction {
            return self.attach_with_state(ctx, node, false);
        }

        if let Some(incomplete) = self.connect_node(ctx, node) {
            return incomplete;
        }
        self.adjust_settings(ctx, node);
        let link = self.servers.attached_server(node).expect("the node is attached");
        if link.opening {
            return Attach::Wait(WaitFor::Connection);
        }
        if ctx.pool.held(link.pool_slot).must_await_internal_query() {
            Attach::Wait(WaitFor::InternalQuery)
        } else {
            Attach::Ready(link.pool_slot)
        }
    }

    /// Takes a connection to `node` from the pool, unless the session has such a connection.
    ///
    /// Returns `None` if the caller can go on, or else the wait or the failure.
    pub(crate) fn connect_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Option<Attach> {
        if self.servers.attached_server(node).is_some() {
            return None;
        }
        if self.servers.shared_pooling.is_waiting {
            return Some(Attach::Wait(WaitFor::Connection));
        }
        match self.checkout_server(ctx, node) {
            Checkout::Ready(slot) => {
                self.add_server(ctx, node, slot, false);
                None
            }
            Checkout::Opening(slot) => {
                self.add_server(ctx, node, slot, true);
                Some(Attach::Wait(WaitFor::Connection))
            }
            Checkout::Full => Some(self.wait_for_budget(ctx, node)),
            Checkout::Failed(failure) => {
                ctx.report_unreachable(node, &failure);
                ctx.note_missed_primary(node, &failure);
                Some(Attach::Failed)
            }
        }
    }

    /// Called before a statement goes to the write node. Handles a transaction that has joined this node as a standby, before its
    /// promotion. PostgreSQL keeps such a transaction read-only for good.
    #[inline]
    fn follow_promotion(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<(), WaitFor> {
        let Some(tx) = self.state.transaction().filter(|tx| tx.write_node().is_none()) else { return Ok(()) };
        let links = &self.servers.links;
        let Some(at) = links.iter().position(|link| link.node == node && link.in_transaction) else {
            return Ok(());
        };
        // An earlier request may still fail the transaction, and beginning it again would hide that failure.
        if self.requests.outstanding() > 0 {
            return Err(WaitFor::Responses);
        }

        // A transaction that may write must begin again in order to do so. We do that only if the client cannot tell, that is,
        // without a snapshot or an open portal. Its start time needs no check here (`transaction::start_time`). Any other
        // transaction continues where it is, and the server rejects its writes.
        let may_restart = !tx.is_read_only() && self.is_dispensable(&links[at]);
        let link = &mut self.servers.links[at];
        match self.state.transaction_mut() {
            Some(tx) if !may_restart => link.take_over(tx),
            // No internal query fits in before the Sync.
            _ if self.requests.sync_group_node() == Some(node) => {}
            _ => link.roll_back(ctx),
        }
        Ok(())
    }

    /// True during the first requests of a session. Work that only matters for new sessions is left out afterwards.
    #[inline]
    pub(crate) fn is_new_session(&self) -> bool {
        self.requests.request_number() < 16
    }

    /// Checks out a connection from the session's shared pool, or else from the whole pool of the worker.
    pub(crate) fn checkout_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Checkout {
        // Queueing keeps many new clients from opening a connection each. But a session with a connection or a
        // transaction may hold something that the running statements wait for, so it does not queue here.
        let may_wait = self.servers.links.is_empty() && !self.has_open_transaction();
        if let Some(slot) = self.checkout_shared(ctx, node, may_wait, None) {
            return Checkout::Ready(slot);
        }
        if self.servers.shared_pooling.is_waiting {
            return Checkout::Full;
        }

        // Whether custom settings cause a login shows only now: the login may close the connection that has them.
        if self.is_new_session()
            && ctx.pool.has_only_unfit_connections(
                node,
                ctx.client.key(),
                ctx.client.checkout_request(Duration::ZERO),
            )
        {
            ctx.client.note_passed_connection();
        }

        let request = CheckoutRequest {
            takes_any_settings: self.servers.has_shared_pool(),
            // With other connections, a session waits only for its write node (`wait_for_budget`).
            may_wait_for_move: self.servers.links.is_empty() || self.state.write_node(ctx) == Some(node),
            has_other_node: ctx.view.default_node().is_some_and(|it| it != node)
                && !self.servers.is_avoided(ctx.shared.now, node),
            ..ctx.client.checkout_request(ctx.client.message().connection.duration(ctx.shared.now))
        };

        let checkout = ctx.pool.checkout(ctx.wire, ctx.client.key(), node, request, ctx.shared.now);
        if !matches!(checkout, Checkout::Full) {
            ctx.count_checkout(node, &checkout);
        }
        checkout
    }

    /// Decides about the waiting message after a connection could not be opened. Returns its error, if it gets one.
    pub(crate) fn on_connect_failure(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        failure: &Failure,
    ) -> Option<ErrorReply> {
        let message = format!("failed to connect to backend {node}: {}", failure.text);
        if Some(node) != ctx.view.default_node() {
            // Reads can go to other nodes.
            self.servers.avoid_node(ctx, node);
            ctx.client.wake();
        } else if let Some(error) = failure.server_error.as_ref()
            && failure.is_refusal()
        {
            // The server refuses the user or the database. The session ends with that error, as a direct login
            // would.
            ctx.client.end(Ending::Message(error.clone()));
        } else if failure.is_refusal() {
            end_without_password(ctx, &failure.text);
        } else if !failure.is_transient() {
            return Some(ErrorReply::fatal(sqlstate::CONNECTION_FAILURE, message));
        } else if ctx.client.is_blocked() && ctx.note_missed_primary(node, failure) {
            ctx.client.wake();
        } else if ctx.config.failover_session_policy == FailoverSessionPolicy::Disconnect {
            ctx.fatal(sqlstate::ADMIN_SHUTDOWN, &message);
        } else if ctx.client.is_blocked() {
            // The failure may pass with a restart or a failover, so the statement waits.
            match self.wait_for_node(ctx, node) {
                Halt::Reject(error) => return Some(*error),
                halt => ctx.halt(halt),
            }
        }
        None
    }
}

/// Ends a session that gets no server connection, since the server refuses its password.
pub(super) fn end_without_password(ctx: &mut Ctx<'_>, detail: &str) {
    let text = format!("the password of user \"{}\" is no longer valid: reconnect", ctx.client.key().user);
    ctx.fatal_with(sqlstate::INVALID_PASSWORD, &text, Some(detail), None);
}

/// True if the primary has restarted as a standby, as Patroni makes it do, and the replication check will soon report that.
fn is_demoted_primary(ctx: &Ctx<'_>, link: &AttachedServer) -> bool {
    ctx.pool.connections.has_found_demotion(link.pool_slot, ctx.shared.now)
        && ctx.view.primary == Some(link.node)
        && !ctx.config.sr_check_user.is_empty()
}

/// True unless an error of this message lets the server skip a Close behind it. A failed prelude ends the connection.
fn may_precede_closes(request: &OutstandingRequest) -> bool {
    request.ends_with_ready()
        || matches!(
            request,
            OutstandingRequest::Prelude | OutstandingRequest::Close { reply: Reply::Hide, .. }
        )
}

/// Closes the statements that the session does not have any more.
pub(crate) fn put_closes(backend: &mut ServerConn, out: &mut Vec<u8>) {
    for name in backend.take_due_closes() {
        backend.put_hidden_close(out, name);
    }
}

/// Lets the session's own connection listen on all its channels, for a statement that calls `pg_listening_channels()`;
/// returns whether that is necessary. The transaction must not be open there.
pub(crate) fn put_channels(
    state: &ServerState,
    link: &mut AttachedServer,
    server: &mut ServerConn,
    out: &mut Vec<u8>,
) -> bool {
    if link.lists_channels {
        return false;
    }
    let names = state.shared_channels().iter().filter(|name| state.listens_on(name));
    let texts: Vec<String> = names.map(|name| format!("LISTEN {}", quote_ident(name))).collect();
    server.put_query(out, texts.join("; ").as_bytes(), InternalQuery::Settings);
    link.listens = true;
    link.lists_channels = true;
    true
}

/// Decides whether missing settings may be sent to this connection together with the client's statement.
///
/// A cancel request for that statement could hit one of the SET commands instead, and the connection would then be closed. So a
/// connection with state that cannot be restored, such as locks or savepoints, gets its settings in a round trip of their own.
fn delivery_to(link: &AttachedServer, state: &ServerState) -> Delivery {
    if link.is_pinned(state) || state.has_savepoint() {
        Delivery::Awaited
    } else if state.transaction().is_some_and(|tx| link.has_transaction(tx)) {
        Delivery::InTransaction
    } else {
        Delivery::Committed
    }
}
