//! Data of a lost server connection: why it was lost, and which requests are unanswered.

use std::collections::VecDeque;

use super::Servers;
use super::link::AttachedServer;
use super::transaction_pooling::can_reset;
use crate::pool::{FatalError, OutstandingRequest, Pool, ServerConn};
use crate::session::client::{Ctx, Ending};
use crate::session::core::Core;
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::error_origin::{self, ErrorCode};
use base::wire::{backend, frame, sqlstate};
use state::config::FailoverSessionPolicy;
use state::config::Profile;
use state::shm::Cause;
use state::view::ClusterView;

/// SQLSTATE of `idle_in_transaction_session_timeout`.
const IDLE_IN_TRANSACTION: &str = sqlstate::IDLE_IN_TRANSACTION_SESSION_TIMEOUT;

/// Data of a lost server connection.
#[derive(Debug, Default)]
pub(crate) struct LostConnection {
    node: NodeId,
    /// Number of ReadyForQuery messages that the client still expects from the connection.
    request_count: usize,
    /// Socket error, or why pgbalancer closed the connection.
    reason: String,
    /// The server's FATAL error before it closed.
    fatal_error: Option<FatalError>,
    /// The client has received only the first part of a message.
    is_mid_message: bool,
    /// pgbalancer has closed the connection although the server is running.
    is_server_running: bool,
    /// When the server had started.
    server_start: Option<state::shm::ServerStart>,
    /// Unanswered requests.
    outstanding: VecDeque<OutstandingRequest>,
}

impl LostConnection {
    pub(crate) fn is_mid_message(&self) -> bool {
        self.is_mid_message
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Takes the data from a connection that is closed, or will be.
    pub(crate) fn of(backend: &mut ServerConn, reason: &str) -> LostConnection {
        LostConnection {
            node: backend.node,
            request_count: backend.outstanding.iter().filter(|request| request.is_client_request()).count(),
            reason: reason.to_owned(),
            fatal_error: backend.results.fatal_error.take(),
            is_mid_message: backend.stream.is_mid_message(),
            is_server_running: false,
            server_start: backend.login.server_start,
            outstanding: backend.on_lost(),
        }
    }

    /// Returns how many ReadyForQuery messages the client still expects from it.
    pub(crate) fn client_request_count(&self) -> usize {
        self.request_count
    }

    pub(crate) fn code(&self) -> &str {
        self.fatal_error.as_ref().map_or("", |error| &error.code)
    }

    pub(crate) fn text(&self) -> &str {
        self.fatal_error.as_ref().map_or(&self.reason, |error| &error.text)
    }

    /// Returns the text for a FATAL error of our own. If the server has sent a FATAL error, this is only its message,
    /// because the client would otherwise see the severity and the SQLSTATE twice.
    pub(crate) fn bare_message(&self) -> String {
        match self.fatal_error.as_ref().map(|error| backend::error(&error.body).unwrap_or_default()) {
            Some(fields) if fields.severity == b"FATAL" => {
                String::from_utf8_lossy(fields.message).into_owned()
            }
            _ => self.text().to_owned(),
        }
    }

    /// Returns the SQLSTATE if the server has ended a transaction that exceeded one of its time limits.
    pub(crate) fn timeout_code(&self) -> Option<ErrorCode<'static>> {
        [error_origin::IDLE_IN_TRANSACTION_TIMEOUT, error_origin::TRANSACTION_TIMEOUT]
            .into_iter()
            .find(|code| code.sqlstate == self.code())
    }

    /// True after `idle_in_transaction_session_timeout`: the server has run none of the unanswered requests.
    pub(crate) fn was_idle_in_transaction(&self) -> bool {
        self.code() == IDLE_IN_TRANSACTION
    }

    /// Returns the SQLSTATE for a session that ends with the connection.
    pub(crate) fn session_end_code(&self) -> ErrorCode<'static> {
        self.timeout_code().unwrap_or(if self.code() == sqlstate::IDLE_SESSION_TIMEOUT {
            sqlstate::IDLE_SESSION_TIMEOUT.into()
        } else if self.has_error(error_origin::TERMINATED_BY_ADMINISTRATOR) {
            error_origin::TERMINATED_BY_ADMINISTRATOR
        } else {
            sqlstate::ADMIN_SHUTDOWN.into()
        })
    }

    /// True if the server has ended the connection with this SQLSTATE from this routine.
    fn has_error(&self, code: ErrorCode<'_>) -> bool {
        let Some(error) = &self.fatal_error else { return false };
        let routine = backend::error(&error.body).unwrap_or_default().routine;
        error.code == code.sqlstate && routine == code.origin.map(|origin| origin.routine.as_bytes())
    }

    /// True if an administrator has terminated the connection or shuts the server down.
    pub(crate) fn is_terminated_by_admin(&self) -> bool {
        self.code() == sqlstate::ADMIN_SHUTDOWN
    }

    /// True if another connection to the node shows that its server has restarted.
    pub(crate) fn has_server_restarted(&self, pool: &Pool) -> bool {
        self.server_start.is_some()
            && pool.slots().any(|(_, it)| it.node == self.node && it.login.server_start > self.server_start)
    }

    /// True if the server is presumably gone, and not only this connection.
    pub(crate) fn is_server_down(&self) -> bool {
        // Other codes concern only this session, e.g. an idle timeout or a recovery conflict.
        !self.is_server_running
            && matches!(self.code(), "" | sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN)
    }

    /// Ends the session with the error of the server.
    pub(crate) fn end_session(&self, ctx: &mut Ctx<'_>) {
        let mut out = Vec::new();
        if let Some(error) = &self.fatal_error {
            backend::put_error_body(&mut out, &error.body);
        }
        ctx.client.end(Ending::Message(out));
    }

    /// Returns the text for the log and the client.
    pub(crate) fn message(&self) -> String {
        format!("connection to backend {} was lost: {}", self.node, self.text())
    }

    /// Takes the unanswered messages.
    pub(crate) fn take_outstanding(&mut self) -> VecDeque<OutstandingRequest> {
        std::mem::take(&mut self.outstanding)
    }
}

impl Servers {
    /// Closes the connection, but does not remove it from `links`.
    pub(crate) fn close_server(
        &self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        reason: &str,
        is_server_running: bool,
    ) -> Option<LostConnection> {
        let slot = self.links.iter().find(|link| link.node == node)?.pool_slot;
        // A link outlives a failed login until the pool reports the failure.
        let lost = LostConnection::of(ctx.pool.get(slot)?, reason);
        ctx.pool.close_connection(ctx.wire, slot);
        Some(LostConnection { is_server_running, ..lost })
    }

    /// True if the session has a connection to an old address of a server.
    pub(crate) fn has_outdated_server(&self, pool: &Pool) -> bool {
        self.links.iter().any(|link| pool.peek(link.pool_slot).is_some_and(|b| b.attempt.is_outdated))
    }

    /// Removes a lost connection from the session. Returns its entry, or `None` if the session ends, too.
    pub(crate) fn remove_lost(&mut self, ctx: &mut Ctx<'_>, lost: &LostConnection) -> Option<AttachedServer> {
        let node = lost.node;
        let link = self.links.extract_if(.., |link| link.node == node).next()?;
        self.shutting_down_node.take_if(|doomed| *doomed == node);
        base::log!(Log, "{}", lost.message());
        report_shutdown(ctx, node, lost);
        if lost.is_server_down() {
            // After a restart a standby may be at an older position, and the other pooled connections are dead,
            // too.
            ctx.shared.segment.commit_log.forget_replayed(node);
            ctx.pool.on_server_down(ctx.wire, node);
        }
        if lost.is_mid_message {
            // The client can never get the rest of the message.
            ctx.client.end(Ending::Abort);
        } else if ctx.client.is_active()
            && ctx.config.failover_session_policy == FailoverSessionPolicy::Disconnect
            && !lost.is_server_running
        {
            ctx.fatal(lost.session_end_code(), &lost.message());
        }
        (!ctx.client.is_closed()).then_some(link)
    }

    /// True if a connection leads to a node that is not in use any more, or to a former primary.
    pub(crate) fn has_unusable_node(&self, view: &ClusterView) -> bool {
        self.links.iter().any(|link| !view.is_usable(link.node) || link.has_lost_primary_role(view))
    }

    /// Closes the connection to a node, which the session does not need any more.
    pub(crate) fn discard(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        for link in self.links.extract_if(.., |link| link.node == node) {
            ctx.pool.close_connection(ctx.wire, link.pool_slot);
        }
    }

    /// Removes a connection from the session, and leaves it open.
    pub(crate) fn give_up(&mut self, slot: PoolSlot) {
        self.links.retain(|link| link.pool_slot != slot);
    }

    /// Handles a notice. Returns true if it announces the end of the server: the client gets it only if the session
    /// ends, too.
    pub(crate) fn must_hold_back_notice(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        whole: Option<&[u8]>,
    ) -> bool {
        let backend = ctx.pool.held(slot);
        let body = whole.map(frame::body).unwrap_or_default();
        let fields = backend::error(body).unwrap_or_default();
        // A notice belongs to the client, and PostgreSQL does not log it. pgpool-II does, with this text. The statement stays out of
        // the log, because it may have passwords or other data, and may raise a notice for each of its rows.
        if ctx.config.profile == Profile::Pgpool {
            base::log!(Log, "backend [{node}]: NOTICE: {}", String::from_utf8_lossy(fields.message));
        }
        // Sent at an immediate shutdown or a crash; a running statement may have raised it, too.
        if !matches!(fields.sqlstate(), sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN) {
            return false;
        }
        // No statement runs, so the notice comes from the server itself.
        if backend.outstanding.is_empty() {
            backend.results.fatal_error = Some(FatalError::new(body));
            self.shutting_down_node = Some(node);
            return true;
        }
        // If another message follows, the statement has raised the notice, and the client gets it then.
        backend.results.shutdown_notice = whole.map(Into::into);
        true
    }

    /// Records that a node has announced the end of the connection.
    pub(crate) fn note_shutdown(&mut self, node: NodeId) {
        self.shutting_down_node = Some(node);
    }
}

impl Core {
    /// Closes the next connection to a node that is not in use any more.
    ///
    /// If an operator has detached the node, running reads may finish. If a reload has removed it, transactions may
    /// finish.
    pub(crate) fn close_unused_node(&mut self, ctx: &mut Ctx<'_>) -> Option<LostConnection> {
        // A node may be attached again before its transaction ends. Nothing would close or release the connection then.
        for link in self.servers.links.iter_mut().filter(|link| ctx.view.is_usable(link.node)) {
            let attempt = ctx.pool.peek(link.pool_slot).map(|backend| &backend.attempt);
            link.is_detached &= attempt.is_some_and(|it| it.is_outdated || it.is_replaced_server);
        }
        let gone: Vec<NodeId> = self
            .servers
            .links
            .iter()
            .map(|link| link.node)
            .filter(|node| !ctx.view.is_usable(*node))
            .collect();
        for node in gone {
            let is_removed = ctx.view.is_removed(node);
            let is_busy = self.is_busy_on(ctx, node);
            let is_detached_by_operator = ctx.view.node(node).is_some_and(|node| node.detached_by_operator);
            let link = self.servers.attached_server(node)?;
            if ctx.client.is_closed() {
                return None;
            }
            // A detached primary is left at once: its commits would be lost if another node takes its place.
            if is_busy && (is_removed || (is_detached_by_operator && (!link.was_primary || link.is_detached)))
            {
                link.is_detached = true;
            } else {
                return self.servers.close_server(ctx, node, &ctx.why_unusable(node), is_removed);
            }
        }
        None
    }

    /// Returns the connections at the end of the session. Those that are not clean are closed.
    pub(crate) fn release_all(&mut self, ctx: &mut Ctx<'_>) {
        for link in std::mem::take(&mut self.servers.links) {
            // A sync group without its Sync still has outstanding responses.
            let is_clean = ctx.client.has_terminated()
                && !link.opening
                && self.requests.sync_group_node() != Some(link.node)
                && can_reset(ctx, &self.state, &link);
            ctx.pool.release(ctx.wire, link.pool_slot, is_clean, ctx.shared.now);
        }
    }
}

/// Reports the shutdown of a server to the supervisor, if `failover_on_backend_shutdown` is on.
fn report_shutdown(ctx: &mut Ctx<'_>, node: NodeId, lost: &LostConnection) {
    let is_shutdown = matches!(lost.code(), sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN);
    if is_shutdown && ctx.config.failover_on_backend_shutdown && ctx.view.is_usable(node) {
        let reason = lost.text().to_owned();
        ctx.shared.tasks.push(WorkerTask::Unreachable { node, reason, cause: Cause::Shutdown });
    }
}
