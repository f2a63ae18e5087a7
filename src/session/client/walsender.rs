//! Replication connections (`replication=true` or `database` in the startup packet): pg_basebackup,
//! pg_receivewal, pg_recvlogical, standbys and Debezium.
//!
//! Each has its own server connection, which is closed with the client. All messages are passed through. They
//! are split only to find the end of the session, statements for reports, and places where an error of
//! pgbalancer may be inserted.

use std::borrow::Cow;

use crate::config::RedirectTo;
use crate::pool::{FatalError, OutstandingRequest, ServerConn};
use crate::route::RouteConfig;
use crate::session::context::{Ctx, WorkerState};
use crate::session::failover::LostConnection;
use crate::session::halt::{Step, WaitFor};
use crate::session::server::Attach;
use crate::session::{Session, SessionPhase};
use crate::shm::{SessionCount, SessionStatus};
use crate::sys::clock;
use crate::types::{NodeId, PoolSlot};
use crate::wire::Piece;
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame::{self, Header};

/// Maximum length of a message that is forwarded only when it is complete. If the server fails before that,
/// the client still gets an error. Messages with WAL have up to 128 KiB.
const MAX_HELD_MESSAGE: usize = 256 * 1024;
/// Maximum length of a statement in reports.
const MAX_SHOWN: usize = 1024;

/// Applies a message of the server: the end of a statement, or the error that ends the connection. Returns true
/// if SQL may have written something.
fn on_walsender_message(server: &mut ServerConn, header: Header, body: &[u8]) -> bool {
    match header.kind {
        b'C' => return !is_replication_command(backend::command_tag(body).unwrap_or_default()),
        b'Z' => {
            server.outstanding.pop_front();
            server.tx = backend::ready(body).unwrap_or(TxStatus::Idle);
        }
        b'E' => {
            let fields = backend::error(body).unwrap_or_default();
            if fields.is_fatal() {
                server.results.fatal_error = Some(FatalError::from(&fields));
            }
        }
        _ => {}
    }
    false
}

/// True for the tags of replication commands, such as IDENTIFY_SYSTEM. SQL is not parsed here, and also a SELECT may
/// write.
fn is_replication_command(tag: &[u8]) -> bool {
    tag.contains(&b'_') || tag == b"SHOW"
}

/// Returns the node for a replication connection: the preferred one of the application, or else the primary.
///
/// Of several standbys, the first is taken: pg_basebackup opens two connections, which need the same node.
fn choose_node(
    shared: &WorkerState,
    preferred: Option<RedirectTo>,
    is_usable: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let writer = shared.view.writer();
    let preferred = match preferred {
        Some(RedirectTo::Node(node)) => Some(node),
        Some(RedirectTo::Standby) => {
            let mut standbys = shared.view.nodes.iter().map(|node| node.id).filter(|id| Some(*id) != writer);
            standbys.find(|node| is_usable(*node))
        }
        Some(RedirectTo::Primary) | None => None,
    };
    preferred.filter(|node| is_usable(*node)).or(writer.filter(|node| is_usable(*node)))
}

impl Session {
    /// True if the session is a started replication connection.
    pub(crate) fn is_walsender(&self) -> bool {
        matches!(self.phase, SessionPhase::Walsender)
    }

    /// Attaches the server connection, or waits for a node.
    pub(super) fn attach_walsender(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.choose_walsender_node(ctx.shared, &ctx.routes) else {
            if self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout) {
                return self.servers.avoided_nodes.clear();
            }
            return self.fatal(ctx, "57P03", "no backend node is available for the replication connection");
        };
        // A connection that is still being opened to another node is of no use.
        for link in self.servers.links.extract_if(.., |link| link.node != node) {
            ctx.pool.release(ctx.wire, link.pool_slot, false, ctx.shared.now);
        }
        let attached = self.attach_node(ctx, node);
        if let Some(link) = self.servers.links.first_mut() {
            link.was_primary = ctx.shared.view.writer() == Some(node);
        }
        match attached {
            Attach::Ready(slot) => self.on_first_server_ready(ctx, slot),
            Attach::Wait(_) => {}
            Attach::Failed => {
                self.avoid_node(ctx, node);
                // The next check of the cluster tries again.
                if !self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout) {
                    let text = format!("could not connect to backend {node} for the replication connection");
                    self.fatal(ctx, "57P03", &text);
                }
            }
        }
    }

    fn choose_walsender_node(&self, shared: &WorkerState, routes: &RouteConfig) -> Option<NodeId> {
        let application = self.identity.application_name().unwrap_or_default();
        let preferred = crate::route::application_preference(routes, application);
        choose_node(shared, preferred, |node| self.servers.is_node_usable(shared, node))
    }

    /// Starts the session on its server connection, with the server's own parameters.
    pub(super) fn start_walsender(&mut self, ctx: &mut Ctx<'_>) {
        let link = self.servers.links.first();
        let Some(server) = link.and_then(|link| ctx.pool.get(link.pool_slot)) else { return };
        server.is_clean = false;
        let mut out = Vec::new();
        for (name, value) in server.login.parameters.iter() {
            backend::put_parameter_status(&mut out, name, value);
        }
        self.identity.put_new_cancel_key(&mut out, server.pid);
        out.extend_from_slice(&server.login.login_notices);
        backend::put_ready(&mut out, TxStatus::Idle);
        ctx.wire.send(self.client, &out);
        self.balance.session_node = Some(server.node);
        self.phase = SessionPhase::Walsender;
        self.begin_timing(ctx);
        self.login.deadline = None;
        self.failover.wait = None;
        self.write_row(ctx, SessionStatus::Idle);
        self.set_status(ctx, SessionStatus::Idle);
        // The node may have lost its role during the login.
        self.check_walsender_node(ctx);
        self.wake();
    }

    /// Forwards a message of the client to its server.
    pub(super) fn walsender_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let node = self.servers.links.first().ok_or(WaitFor::Connection)?.node;
        match header.kind {
            b'X' => {
                self.on_terminate_message(ctx);
                return Ok(rest.len());
            }
            b'Q' | b'F' | b'S' => {
                if let Some(server) = self.servers.backend(ctx, node) {
                    server.outstanding.push_back(OutstandingRequest::Query);
                }

                if header.kind == b'Q' {
                    let text = rest.get(frame::HEADER_LENGTH..header.length.min(rest.len()));
                    let text = text.and_then(|text| text.split(|byte| *byte == 0).next()).unwrap_or_default();
                    self.set_last_statement(ctx, text.get(..MAX_SHOWN).unwrap_or(text));
                    self.log_statement(ctx, text);
                }
                self.set_status(ctx, SessionStatus::ExecuteCommand);
            }
            _ => {}
        }
        self.send_frame(ctx, node, header, rest)
    }

    /// Forwards data of the server to the client.
    pub(crate) fn on_walsender_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let Some(server) = ctx.pool.get(slot) else { return };
        // The client gets what began in earlier input, and then one range of this input.
        let (mut held, mut unsent, mut rest) = (Vec::new(), bytes, bytes);
        let (node, mut has_written) = (server.node, false);
        let (range, error) = loop {
            let start = rest;
            match server.stream.next(&mut rest, |header| header.length <= MAX_HELD_MESSAGE) {
                Ok(Some(Piece::Message(header, message))) => {
                    has_written |= message.len() == header.length
                        && on_walsender_message(server, header, frame::body(&message));
                    if let Cow::Owned(message) = message {
                        held.push(message);
                        unsent = rest;
                    }
                }
                Ok(Some(Piece::Part { .. })) => {}
                end => break (frame::before(unsent, start), end.err()),
            }
        };
        let is_idle = server.outstanding.is_empty();
        if has_written {
            self.announce_unknown_write(ctx);
        }
        for part in held.iter().map(Vec::as_slice).chain([range]) {
            self.activity.count(SessionCount::Sent, part.len() as u64);
            ctx.wire.send(self.client, part);
        }
        if let Some(error) = error {
            return self.fatal(ctx, "08P01", &format!("backend {node} sent an invalid message: {error}"));
        }
        if is_idle {
            self.set_status(ctx, SessionStatus::Idle);
        }
    }

    /// Tells all sessions that any table and definition may have changed, before the client learns of it.
    fn announce_unknown_write(&self, ctx: &Ctx<'_>) {
        let segment = &ctx.shared.segment;
        segment.invalidate_catalog(&self.identity.key.database);
        segment.note_written(None, clock::monotonic_micros());
        segment.note_commit(&[None]);
    }

    /// Ends the session, since the server has closed the connection.
    pub(crate) fn on_walsender_lost(&mut self, ctx: &mut Ctx<'_>, node: NodeId, lost: &LostConnection) {
        self.servers.links.clear();
        if lost.is_mid_message || !lost.code().is_empty() {
            // The client has got the server's own error, or can get none within a message.
            crate::log!(Log, "replication connection to backend {node} ended: {}", lost.text());
            self.end_session(ctx, false);
            return ctx.wire.close_when_sent(self.client);
        }
        let text = format!("replication connection to backend {node} was lost: {}", lost.text());
        self.fatal(ctx, "57P01", &text);
    }

    /// Ends the session if its node is not in use any more, or is no longer the primary.
    pub(crate) fn check_walsender_node(&mut self, ctx: &mut Ctx<'_>) {
        let Some(link) = self.servers.links.first() else { return };
        let (node, shared) = (link.node, &*ctx.shared);
        let reason = shared.segment.node(node).reason;
        let cause = match () {
            () if self.has_lost_primary_role(link, shared) => "another node is the primary now",
            () if shared.view.is_usable(node) => return,
            () if shared.view.is_removed(node) => "the node was removed from the configuration",
            () if reason.is_empty() => "the node is down or detached",
            () => reason.as_str(),
        };
        let text = format!("terminating replication connection to backend {node}: {cause}");
        self.fatal(ctx, "57P01", &text);
    }
}
