//! Attaches a node to the session and brings it up to date: connection, settings, transaction.

use std::time::{Duration, Instant};

use super::links::Servers;
use crate::cluster::failover::Cause;
use crate::config::FailoverSessionPolicy;
use crate::log;
use crate::pool::{
    Checkout, CheckoutRequest, Failure, FailureKind, Holder, IdleFilter, InternalQuery, OutstandingRequest,
};
use crate::session::Session;
use crate::session::client::ErrorReply;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{Halt, WaitFor};
use crate::session::listen::put_channels;
use crate::session::state::put_closes;
use crate::session::stats::log_internal;
use crate::shm::NodeStatus;
use crate::types::{NodeId, PoolSlot};

/// Time for which a session does not read from a node that has failed, unless there is no other.
const AVOID_DURATION: Duration = Duration::from_secs(5);

/// Result of attaching a node.
pub(crate) enum Attach {
    /// The node can take the client's next message, on the connection in this pool slot.
    Ready(PoolSlot),
    /// Not yet.
    Wait(WaitFor),
    /// There is no connection; the reason is in the log.
    Failed,
}

/// True if no statement may be sent before the end of the request.
fn is_awaited(request: &OutstandingRequest) -> bool {
    use InternalQuery::{ApplicationName, CatalogQuery, Prepare, Settings};
    matches!(request, OutstandingRequest::Internal(Settings | ApplicationName | CatalogQuery | Prepare))
}

impl Servers {
    /// True if the node has recently failed in this session.
    pub(crate) fn is_avoided(&self, now: Instant, node: NodeId) -> bool {
        self.avoided_nodes.iter().any(|(avoided, until)| *avoided == node && now < *until)
    }
}

impl Session {
    /// Attaches `node` and brings it to the state of the session.
    pub(crate) fn attach_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        self.attach_with_state(ctx, node, true)
    }

    /// As above. Internal queries save the round trip for `application_name` (`needs_name`).
    fn attach_with_state(&mut self, ctx: &mut Ctx<'_>, node: NodeId, needs_name: bool) -> Attach {
        if let Some(incomplete) = self.connect_node(ctx, node) {
            return incomplete;
        }
        let is_write_node = self.write_node(ctx) == Some(node);
        if is_write_node {
            self.restart_transaction_if_promoted(ctx, node);
        }
        let explicit = self.transaction.is_some();
        let Some(link) = self.servers.links.iter_mut().find(|link| link.node == node) else {
            return Attach::Wait(WaitFor::Connection);
        };
        link.was_primary |= is_write_node;
        let Some(backend) = ctx.pool.get(link.pool_slot).filter(|_| !link.opening) else {
            return Attach::Wait(WaitFor::Connection);
        };
        if backend.outstanding.iter().any(is_awaited) {
            return Attach::Wait(WaitFor::InternalQuery);
        }
        if self.transaction.as_ref().is_some_and(|tx| tx.failed_on == Some(node)) {
            // It accepts nothing but the end of the transaction.
            return Attach::Ready(link.pool_slot);
        }
        if self.requests.batch_node() == Some(node) {
            // It was brought up to date when the batch began, which now prevents internal queries.
            return Attach::Ready(link.pool_slot);
        }
        let out = &mut ctx.shared.scratch.messages;
        out.clear();
        if backend.outstanding.back().is_none_or(OutstandingRequest::ends_with_ready) {
            put_closes(backend, out);
        }
        let joining_transaction = self.transaction.as_deref_mut().filter(|tx| !tx.is_open_on(link));
        let inside = explicit && joining_transaction.is_none();
        let mut wait = false;
        if self.state.gucs.has_newer_than(link.guc_version, is_write_node) {
            let (before, after) = self.state.missing_settings(link.guc_version, is_write_node, explicit);
            let texts = before.into_iter().chain(after.into_iter().filter(|_| inside || !explicit));
            for text in texts {
                log_internal(&ctx.config, node, backend.pid, &text);
                backend.put_query(out, text.as_bytes(), InternalQuery::Settings);
                wait = true;
            }
        }
        // An outstanding request may be changing the name.
        if needs_name && self.requests.is_all_answered() {
            wait |=
                self.state.put_application_name(self.identity.application_name(), backend, inside, wait, out);
        }
        if is_write_node && !inside {
            wait |= put_channels(&self.state, self.listening.used(), link, backend, out);
        }
        if let Some(tx) = joining_transaction {
            let begin = tx.open_on(link, backend, self.state.gucs.at_begin(), is_write_node, out);
            log_internal(&ctx.config, node, backend.pid, &begin);
            let (_, after) = self.state.missing_settings(link.guc_version, is_write_node, true);
            for text in after {
                log_internal(&ctx.config, node, backend.pid, &text);
                backend.put_query(out, text.as_bytes(), InternalQuery::Settings);
                wait = true;
            }
        }
        link.guc_version.all = self.state.gucs.newest();
        if is_write_node {
            link.guc_version.primary_only = link.guc_version.all;
        }
        if !out.is_empty() {
            ctx.wire.send(backend.conn, out);
        }
        if wait { Attach::Wait(WaitFor::InternalQuery) } else { Attach::Ready(link.pool_slot) }
    }

    /// Attaches `node` for a query that depends on no session state. If the client's transaction is not open
    /// there, the query does not open it.
    pub(crate) fn attach_for_catalog(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Attach {
        let needs_transaction = match &self.transaction {
            Some(tx) => self.servers.links.iter().any(|link| link.node == node && tx.is_open_on(link)),
            None => true,
        };
        if needs_transaction {
            return self.attach_with_state(ctx, node, false);
        }
        if let Some(incomplete) = self.connect_node(ctx, node) {
            return incomplete;
        }
        let Some(link) = self.servers.attached_server(node).filter(|link| !link.opening) else {
            return Attach::Wait(WaitFor::Connection);
        };
        match ctx.pool.peek(link.pool_slot) {
            Some(backend) if !backend.outstanding.iter().any(is_awaited) => Attach::Ready(link.pool_slot),
            _ => Attach::Wait(WaitFor::InternalQuery),
        }
    }

    /// Takes a connection to `node` from the pool, unless the session has one. Returns a result if that is not
    /// possible at once.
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
                self.report_unreachable(ctx, node, &failure);
                Some(Attach::Failed)
            }
        }
    }

    /// Restarts the transaction on a node that joined it as a standby and was promoted since.
    /// The old transaction there is read-only.
    fn restart_transaction_if_promoted(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.transaction.as_ref().is_some_and(|tx| tx.write_node.is_none() && tx.failed_on != Some(node))
            && self.requests.batch_node() != Some(node)
            && let Some(link) = self.servers.attached_server(node).filter(|link| link.in_transaction)
        {
            link.roll_back(ctx);
        }
    }

    /// Returns what the pool needs to open a connection for this session.
    pub(crate) fn checkout_request(&self, now: Instant) -> CheckoutRequest<'_> {
        CheckoutRequest {
            holder: Holder::Session(self.slot),
            application_name: self.identity.application_name(),
            client_password: self.login.sent_password.as_ref(),
            scram_keys: self.login.proved_secret.as_ref(),
            waited: self.connection_wait(now),
            is_exempt: self.identity.key.is_replication(),
            login_need: self.login.need,
        }
    }

    pub(crate) fn checkout_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Checkout {
        // Many new clients must not open a connection each if a few are enough for their statements.
        let may_wait = self.servers.links.is_empty() && !self.has_open_transaction();
        if let Some(slot) = self.checkout_shared(ctx, node, may_wait, None) {
            return Checkout::Ready(slot);
        }
        if self.servers.shared_pooling.is_waiting {
            return Checkout::Full;
        }
        let request = self.checkout_request(ctx.shared.now);
        let checkout = ctx.pool.checkout(ctx.wire, &self.identity.key, node, request, ctx.shared.now);
        if !matches!(checkout, Checkout::Full) {
            self.count_checkout(ctx, node, &checkout);
        }
        checkout
    }

    /// Handles a server connection that is now open.
    pub fn on_backend_ready(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // In modes without replication checks, nothing else marks the node as up.
        if let Some(node) = ctx.pool.get(slot).map(|backend| backend.node)
            && ctx.shared.segment.node(node).status == NodeStatus::Waiting
        {
            ctx.shared.tasks.push(WorkerTask::ReportResponding(node));
        }
        if let Some(link) = self.servers.links.iter_mut().find(|link| link.pool_slot == slot) {
            link.opening = false;
        }
        if matches!(self.phase, crate::session::SessionPhase::Active) {
            self.wake();
        } else {
            self.send_application_name(ctx, slot);
            self.on_first_server_ready(ctx, slot);
        }
    }

    /// Handles a server connection that could not be opened.
    pub fn on_backend_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        self.servers.links.retain(|link| link.node != node);
        if failure.kind == FailureKind::Stale {
            // A pooled connection could not be reset: the retry gets another one.
            return self.wake();
        }
        self.report_unreachable(ctx, node, failure);
        if failure.kind == FailureKind::Denied {
            ctx.shared.segment.record_password_mismatch(&self.identity.key.user, ctx.shared.micros());
        }
        if !matches!(self.phase, crate::session::SessionPhase::Active) {
            self.on_first_server_failed(ctx, node, failure);
            return;
        }
        if self.replicated().is_some_and(|mut session| session.on_lost_node_checked(ctx, node, failure)) {
            return self.wake();
        }
        let was_suspected = self.failover.clear_terminated_node(node);
        if was_suspected || Some(node) != ctx.shared.view.writer() {
            // Reads can go to other nodes.
            self.avoid_node(ctx, node);
            self.wake();
        } else if let Some(error) = failure.server_error.as_ref().filter(|_| failure.is_refusal()) {
            self.send_and_close(ctx, error);
        } else if failure.is_refusal() {
            let text =
                format!("the password of user \"{}\" is no longer valid: reconnect", self.identity.key.user);
            self.fatal_with(ctx, "28P01", &text, Some(&failure.text), None);
        } else if !failure.is_transient() {
            let message = format!("failed to connect to backend {node}: {}", failure.text);
            self.reject_waiting_message(ctx, ErrorReply::Local("08006", message));
        } else if ctx.config.failover_session_policy == FailoverSessionPolicy::Disconnect {
            self.fatal(ctx, "57P01", &format!("failed to connect to backend {node}: {}", failure.text));
        } else if self.input.is_blocked() {
            match self.wait_for_node(ctx, node) {
                Halt::Wait(reason) => self.input.wait = Some(reason),
                Halt::Reject(error) => self.reject_waiting_message(ctx, *error),
                halt => self.on_halt(ctx, halt, &[]),
            }
        }
    }

    /// Avoids the node for reads of this session for a while.
    pub(crate) fn avoid_node(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        self.avoid_node_until(node, ctx.shared.now + AVOID_DURATION);
    }

    pub(super) fn avoid_node_until(&mut self, node: NodeId, until: Instant) {
        self.servers.avoided_nodes.retain(|(avoided, _)| *avoided != node);
        self.servers.avoided_nodes.push((node, until));
        self.balance.statement_node = None;
    }

    pub(crate) fn report_unreachable(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        // A read does not wait for a node only to move.
        self.writes.positions_queried |= self.writes.has_turn;
        if let FailureKind::TooManyConnections(limit) = failure.kind {
            let Some(limit) = limit else { return };
            ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(IdleFilter::for_limit(
                limit,
                node,
                &self.identity.key,
            )));
        }
        // LOG and not WARNING: the client does not need this message, as its statement goes to another node.
        if matches!(failure.kind, FailureKind::Unreachable | FailureKind::Unavailable) {
            self.activity.record_unreachable(ctx, node);
        }
        if failure.kind == FailureKind::Unreachable {
            if !self.failover.should_report(ctx.shared.now, node) {
                return;
            }
            let config = &ctx.config;
            let (host, port) = (config.backend_hostname.get(node), config.backend_port.get(node));
            let text =
                format!("failed to connect to PostgreSQL server on \"{host}:{port}\", getsockopt() failed");
            log::Line::new(log::Level::Log, text).detail(failure.text.as_str()).emit();
            ctx.shared.tasks.push(WorkerTask::Unreachable {
                node,
                reason: failure.text.clone(),
                cause: Cause::Session,
            });
        } else {
            crate::log!(Log, "failed to create a backend {} connection: {}", node, failure.text);
        }
    }
}
