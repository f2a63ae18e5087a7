//! Replication connections (`replication=true` or `database` in the startup packet): pg_basebackup,
//! pg_receivewal, pg_recvlogical, standbys and Debezium.
//!
//! Each has its own server connection, which is closed with the client. All messages are passed through. They
//! are split only to find the end of the session, statements for reports, and places where an error of
//! pgbalancer may be inserted.

use std::borrow::Cow;

use crate::pool::{Failure, FatalError, ServerConn};
use crate::session::client::{Ctx, Ending, Stage};
use crate::session::core::Core;
use crate::session::core::servers::LostConnection;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::handler::Handler;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::{Piece, frontend, sqlstate};
use routing::catalog::NameMask;
use state::shm::{SessionStatus, Written};

/// Maximum length of a message that is forwarded only when it is complete. If the server fails before that,
/// the client still gets an error. Messages with WAL have up to 128 KiB.
const MAX_HELD_MESSAGE: usize = 256 * 1024;
/// Maximum length of a statement in reports.
const MAX_SHOWN: usize = 1024;

/// A replication connection.
pub(crate) struct Walsender {
    core: Core,
}

impl Walsender {
    /// Starts the session on its server connection, with the server's own parameters.
    fn start_walsender(&self, ctx: &mut Ctx<'_>) {
        let link = self.core.servers.links().first();
        let Some(server) = link.and_then(|link| ctx.pool.get(link.pool_slot())) else { return };
        server.is_clean = false;
        let node = server.node;
        let mut out = Vec::new();
        for (name, value) in server.login.parameters.iter() {
            backend::put_parameter_status(&mut out, name, value);
        }
        ctx.client.put_new_cancel_key(&mut out, server.pid);
        out.extend_from_slice(&server.login.login_notices);
        backend::put_ready(&mut out, TxStatus::Idle);
        ctx.send(&out);
        ctx.start_session(Stage::ReplicationStream, 1, Some(node));
        // The node may have lost its role during the login.
        self.check_walsender_node(ctx);
    }

    /// Forwards a message of the client to its server.
    pub(super) fn on_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        let node = self.core.servers.links().first().ok_or(WaitFor::Connection)?.node();
        if self.core.servers.is_backlogged(ctx) {
            return Err(WaitFor::Output.into());
        }
        if ctx.client.is_streaming() {
            let (part, ..) = ctx.client.next_part(rest);
            self.core.servers.send_to(ctx, node, part);
            return Ok(part.len());
        }
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        match header.kind {
            frontend::TERMINATE => {
                ctx.client.end(Ending::Terminate);
                return Ok(rest.len());
            }
            frontend::QUERY | frontend::FUNCTION_CALL | frontend::SYNC => {
                self.core.servers.connection(ctx.pool, node).expect_ready();

                if header.kind == frontend::QUERY {
                    let text = rest.get(frame::HEADER_LENGTH..header.length.min(rest.len()));
                    let text = text.and_then(|text| text.split(|byte| *byte == 0).next()).unwrap_or_default();
                    ctx.set_last_statement(text.get(..MAX_SHOWN).unwrap_or(text));
                    ctx.log_statement(text);
                }
                ctx.set_status(SessionStatus::ExecuteCommand);
            }
            _ => {}
        }
        self.core.send_frame(ctx, node, header, rest)
    }

    /// Forwards data of the server to the client.
    fn on_walsender_data(&self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let server = ctx.pool.held(slot);
        // The client gets what began in earlier input, and then one range of this input.
        let mut held = Vec::new();
        let mut unsent = bytes;
        let mut rest = bytes;
        let node = server.node;
        let mut has_written = false;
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
            ctx.forward(part);
        }
        if let Some(error) = error {
            return ctx.fatal(
                sqlstate::PROTOCOL_VIOLATION,
                &format!("backend {node} sent an invalid message: {error}"),
            );
        }
        if is_idle {
            ctx.set_status(SessionStatus::Idle);
        }
    }

    /// Tells all sessions that any table and definition may have changed, before the client learns of it.
    fn announce_unknown_write(&self, ctx: &Ctx<'_>) {
        let segment = &ctx.shared.segment;
        segment.catalog.invalidate(ctx.client.key().dbname(), NameMask::ALL);
        segment.commit_log.note_written(Written::AllDatabases, clock::monotonic_micros());
        segment.commit_log.note_commit(&[Written::AllDatabases]);
    }

    /// Ends the session, since the server has closed the connection.
    fn on_walsender_lost(&mut self, ctx: &mut Ctx<'_>, node: NodeId, lost: &LostConnection) {
        self.core.servers.forget(node);
        if lost.is_mid_message() || !lost.code().is_empty() {
            // The client has received the server's own error, or can get none within a message.
            base::log!(Log, "replication connection to backend {node} ended: {}", lost.text());
            return ctx.client.end(Ending::Message(Vec::new()));
        }
        let text = format!("replication connection to backend {node} was lost: {}", lost.text());
        ctx.fatal(sqlstate::ADMIN_SHUTDOWN, &text);
    }

    /// Ends the session if its node is not in use any more, or is no longer the primary.
    fn check_walsender_node(&self, ctx: &mut Ctx<'_>) {
        let Some(link) = self.core.servers.links().first() else { return };
        let node = link.node();

        let cause = if link.has_lost_primary_role(&ctx.view) {
            "another node is the primary now".to_owned()
        } else if ctx.view.is_usable(node) {
            return;
        } else {
            ctx.why_unusable(node)
        };
        let text = format!("terminating replication connection to backend {node}: {cause}");
        ctx.fatal(sqlstate::ADMIN_SHUTDOWN, &text);
    }

    /// Takes over from the login.
    pub(super) fn start(ctx: &mut Ctx<'_>, core: Core) -> Walsender {
        let session = Walsender { core };
        session.start_walsender(ctx);
        session
    }
}

impl Handler for Walsender {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let Some(node) = self.core.servers.sender(ctx, slot).map(|link| link.node()) else { return };
        self.on_walsender_data(ctx, slot, bytes);
        self.core.servers.pause_server_if_backlogged(ctx, node, slot);
    }

    fn on_server_failed(&mut self, ctx: &mut Ctx<'_>, _: NodeId, failure: &Failure) {
        ctx.fatal(sqlstate::ADMIN_SHUTDOWN, &failure.text);
    }

    fn on_server_lost(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) {
        self.on_walsender_lost(ctx, lost.node(), &lost);
    }

    fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        self.check_walsender_node(ctx);
    }

    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.core.release_all(ctx);
    }
}

/// Applies a message of the server: the end of a statement, or the error that ends the connection. Returns true
/// if SQL may have written something.
fn on_walsender_message(server: &mut ServerConn, header: Header, body: &[u8]) -> bool {
    match header.kind {
        backend::COMMAND_COMPLETE => {
            return !is_replication_command(backend::command_tag(body).unwrap_or_default());
        }
        backend::READY_FOR_QUERY => {
            server.on_ready(backend::ready(body).unwrap_or(TxStatus::Idle));
        }
        backend::ERROR_RESPONSE => {
            let fields = backend::error(body).unwrap_or_default();
            if fields.is_fatal() {
                server.results.fatal_error = Some(FatalError::new(body));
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
