//! Splits server output into messages, and forwards ranges of it to the client.
//!
//! Short messages and those that must be parsed are handled when they are complete; others are streamed.
//! `responses` decides what to do with each message.

use super::responses::ResponseAction;
use crate::net::HIGH_WATER;
use crate::pool::{InternalQuery, OutstandingRequest, ServerConn};
use crate::session::limits::cancelled_commit::CancelledCommit;
use crate::session::query::fast_path::FastPath;
use crate::session::{AttachedServer, Ctx, Session, SessionPhase};
use crate::shm::SessionCount;
use crate::types::NodeId;
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame::{self, Header};

/// Maximum length of a message that is parsed; longer ones are streamed.
const MAX_PARSED_MESSAGE: usize = 1 << 20;

/// Maximum length of a message that is forwarded only when it is complete.
/// If the server fails before that, the session can continue.
const MAX_BUFFERED_MESSAGE: usize = 16 * 1024;

impl Session {
    /// Handles bytes from one of the session's servers.
    pub fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: u32, bytes: &[u8]) {
        let Some(&AttachedServer { node, is_former_primary: was_replaced, .. }) =
            self.servers.links.iter().find(|link| link.pool_slot == slot)
        else {
            return;
        };
        if let Some(backend) = ctx.pool.get(slot) {
            backend.is_clean = false;
        }
        if matches!(self.balance.fast_path, FastPath::AwaitingResponse { .. })
            && self.input.wait.is_none()
            && self.forward_fast_response(ctx, node, slot, bytes)
        {
            return;
        }
        let is_within = || {
            ctx.pool
                .peek(slot)
                .is_some_and(|b| b.stream.remaining > 0 || !b.stream.partial_message.is_empty())
        };
        if was_replaced && (is_within() || has_completed_statement(bytes)) {
            // A statement has completed on a former primary: the new one does not have its writes.
            return self.drop_former_primary(ctx, node);
        }
        if let Some(mut session) = self.replicated() {
            session.on_replica_data(ctx, node, slot, bytes);
        } else if self.is_walsender() {
            self.on_walsender_data(ctx, slot, bytes);
        } else if let Some(rest) = self.complete_partial_message(ctx, node, slot, bytes) {
            self.process_server_messages(ctx, node, slot, rest);
        }
        self.pause_server_if_backlogged(ctx, node, slot);
        if self.servers.links.iter().any(|link| link.is_detached || link.is_former_primary) {
            self.drop_unused_nodes(ctx);
        }
        // Client messages may have waited for this response.
        self.wake_or_release(ctx);
    }

    /// Completes and handles a partly buffered message; returns the remaining bytes.
    /// These need not be copied to the buffer. `None`: the connection was dropped.
    fn complete_partial_message<'a>(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: u32,
        mut bytes: &'a [u8],
    ) -> Option<&'a [u8]> {
        let conn = ctx.pool.peek(slot)?.conn;
        loop {
            let backend = ctx.pool.get(slot).filter(|backend| backend.conn == conn)?;
            if backend.stream.partial_message.is_empty() {
                return Some(bytes);
            }
            let mut partial = std::mem::take(&mut backend.stream.partial_message);
            let wanted = match frame::header(&partial) {
                Ok(Some(header)) if must_be_complete(backend, header) => header.length,
                Ok(None) => frame::HEADER_LENGTH,
                Ok(Some(_)) | Err(_) => partial.len(),
            };
            let part = wanted.saturating_sub(partial.len()).min(bytes.len());
            let (now, later) = bytes.split_at(part);
            partial.extend_from_slice(now);
            bytes = later;
            if partial.len() < wanted {
                backend.stream.partial_message = partial;
                return Some(bytes);
            }
            // If the message need not be complete, it is streamed from here on.
            self.process_server_messages(ctx, node, slot, &partial);
        }
    }

    #[inline(never)]
    fn process_server_messages(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: u32, bytes: &[u8]) {
        let mut at = 0;
        // Start of the bytes that still have to be forwarded.
        let mut from = 0;
        while at < bytes.len() {
            let Some(backend) = ctx.pool.get(slot) else { return };
            if backend.stream.remaining > 0 {
                let part = backend.stream.remaining.min(bytes.len() - at);
                backend.stream.remaining -= part;
                if !backend.stream.is_forwarded {
                    from = at + part;
                }
                at += part;
                continue;
            }
            if let Some(notice) = backend.results.shutdown_notice.take() {
                // The server continues, so the notice came from the statement and not from a shutdown.
                self.forward_to_client(ctx, Some(&notice));
                continue;
            }
            let rest = bytes.get(at..).unwrap_or_default();
            let header = match frame::header(rest) {
                Ok(Some(header)) => header,
                Ok(None) => break,
                Err(e) => {
                    crate::log!(Error, "backend {} sent an invalid message: {}", node, e);
                    self.forward_to_client(ctx, bytes.get(from..at));
                    return self.drop_failed_node(ctx, node, "it sent an invalid message");
                }
            };
            let whole = rest.get(..header.length);
            if whole.is_none() && must_be_complete(backend, header) {
                break;
            }
            let mut commit = CancelledCommit::Unaffected;
            if self.pipeline.is_cancelled() {
                commit = self.check_cancelled_commit(ctx, slot, rest);
                self.forward_to_client(ctx, bytes.get(from..at));
                from = at;
                if commit == CancelledCommit::Report {
                    self.report_cancelled_commit(ctx, node);
                } else if commit == CancelledCommit::Disconnect {
                    return self.drop_running_server(ctx, node, "a commit was cancelled");
                }
            }
            let mut action = self.on_server_message(ctx, node, slot, header, whole);
            if commit == CancelledCommit::Withhold {
                action = ResponseAction::Drop;
            }
            let received = header.length.min(rest.len());
            if received < header.length
                && let Some(backend) = ctx.pool.get(slot)
            {
                backend.stream.remaining = header.length - received;
                backend.stream.is_forwarded = matches!(action, ResponseAction::Forward);
            }
            if !matches!(action, ResponseAction::Forward) {
                self.forward_to_client(ctx, bytes.get(from..at));
                from = at + received;
            }
            match action {
                ResponseAction::Forward | ResponseAction::Drop => {}
                ResponseAction::ReportFailedTransaction => self.send_ready_for_query(ctx, TxStatus::Failed),
                ResponseAction::ReportApplicationName => self.report_application_name(ctx),
                ResponseAction::HoldReady => self.end_listening_request(ctx),
                ResponseAction::ReportChangedTypes => self.send_changed_types(ctx),
                ResponseAction::ReplaceError(body) => {
                    self.send_to_client(ctx, |out| backend::put_error_body(out, &body));
                }
                ResponseAction::ReplaceSender(sender) => {
                    self.forward_notification(ctx, whole.unwrap_or_default(), sender);
                }
                ResponseAction::DropNode(error) => {
                    crate::log!(Log, "could not apply the session state to backend {}: {}", node, error);
                    return self.drop_unsynced_node(ctx, node, &error);
                }
            }
            at += received;
        }
        self.forward_to_client(ctx, bytes.get(from..at));
        if let Some(backend) = ctx.pool.get(slot) {
            backend.stream.partial_message.extend_from_slice(bytes.get(at..).unwrap_or_default());
        }
    }

    pub(in crate::session) fn forward_to_client(&mut self, ctx: &mut Ctx<'_>, bytes: Option<&[u8]>) {
        // Clients get no server messages before their session has started.
        let active = matches!(self.phase, SessionPhase::Active);
        if let Some(bytes) = bytes.filter(|bytes| active && !bytes.is_empty()) {
            self.result_cache.record(ctx, bytes);
            self.activity.count(SessionCount::Sent, bytes.len() as u64);
            ctx.wire.send(self.client, bytes);
        }
    }

    /// Pauses reading from the server if its client reads too slowly.
    fn pause_server_if_backlogged(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: u32) {
        if ctx.wire.queued(self.client) > HIGH_WATER
            && let Some(backend) = ctx.pool.peek(slot)
            && let Some(link) = self.servers.links.iter_mut().find(|link| link.node == node)
        {
            link.paused = true;
            ctx.wire.pause(backend.conn);
            self.activity.note_slow_client();
        }
    }

    /// Resumes reading from the servers, since the client has read everything.
    pub fn on_client_drained(&mut self, ctx: &mut Ctx<'_>) {
        for link in self.servers.links.iter_mut().filter(|link| link.paused) {
            link.paused = false;
            if let Some(backend) = ctx.pool.peek(link.pool_slot) {
                ctx.wire.resume(backend.conn);
            }
        }
        if self.input.is_blocked() {
            self.wake();
        }
        if self.listening.used().is_some() {
            self.deliver_notifications(ctx);
        }
    }
}

/// True if a statement has completed. Incomplete messages are checked when they are complete.
fn has_completed_statement(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    while let Ok(Some(header)) = frame::header(rest) {
        if header.kind == b'C' {
            return true;
        }
        rest = rest.get(header.length..).unwrap_or_default();
    }
    false
}

/// True if the message must be complete before it is handled.
fn must_be_complete(backend: &ServerConn, header: Header) -> bool {
    header.length <= MAX_BUFFERED_MESSAGE
        || (header.length <= MAX_PARSED_MESSAGE && is_parsed(backend, header.kind))
}

fn is_parsed(backend: &ServerConn, kind: u8) -> bool {
    match kind {
        b'Z' | b'E' | b'N' | b'S' | b'C' => true,
        b't' | b'T' => matches!(backend.outstanding.front(), Some(OutstandingRequest::Describe { .. })),
        b'D' => {
            matches!(
                backend.outstanding.front(),
                Some(OutstandingRequest::Internal(InternalQuery::CatalogQuery))
            )
        }
        _ => false,
    }
}
