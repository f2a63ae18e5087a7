//! Splits server output into messages, and forwards ranges of it to the client.
//!
//! Short messages and those that must be parsed are handled when they are complete; others are streamed.
//! `responses` decides what to do with each message.

use std::borrow::Cow;
use std::collections::VecDeque;

use super::links::AttachedServer;
use super::responses::ResponseAction;
use crate::net::HIGH_WATER;
use crate::pool::{InternalQuery, OutstandingRequest};
use crate::session::context::Ctx;
use crate::session::limits::CancelledCommit;
use crate::session::{Session, SessionPhase};
use crate::shm::SessionCount;
use crate::types::{NodeId, PoolSlot};
use crate::wire::Piece;
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame::{self, Header};

/// Maximum length of a message that is parsed; longer ones are streamed.
const MAX_PARSED_MESSAGE: usize = 1 << 20;
/// Maximum length of a message that is forwarded only when it is complete.
/// If the server fails before that, the session can continue.
const MAX_BUFFERED_MESSAGE: usize = 16 * 1024;

impl Session {
    /// Handles bytes from one of the session's servers.
    pub fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let Some(&AttachedServer { node, is_former_primary: was_replaced, .. }) =
            self.servers.links.iter().find(|link| link.pool_slot == slot)
        else {
            return;
        };
        if let Some(backend) = ctx.pool.get(slot) {
            backend.is_clean = false;
        }
        if !was_replaced && !self.is_replicated() && self.forward_plain_response(ctx, node, slot, bytes) {
            if self.servers.links.iter().any(|link| link.is_detached) {
                self.drop_unused_nodes(ctx);
            }
            return self.wake_or_release(ctx);
        }
        let is_within = || ctx.pool.peek(slot).is_some_and(|b| !b.stream.is_between_messages());
        if was_replaced && (is_within() || has_completed_statement(bytes)) {
            // A statement has completed on a former primary: the new one does not have its writes.
            return self.drop_former_primary(ctx, node);
        }
        if let Some(mut session) = self.replicated() {
            session.on_replica_data(ctx, node, slot, bytes);
        } else if self.is_walsender() {
            self.on_walsender_data(ctx, slot, bytes);
        } else {
            self.process_server_messages(ctx, node, slot, bytes);
        }
        self.pause_server_if_backlogged(ctx, node, slot);
        if self.servers.links.iter().any(|link| link.is_detached || link.is_former_primary) {
            self.drop_unused_nodes(ctx);
        }
        // Client messages may have waited for this response.
        self.wake_or_release(ctx);
    }

    #[inline(never)]
    fn process_server_messages(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot, bytes: &[u8]) {
        // The bytes from `unsent` up to `rest` still have to be forwarded.
        let (mut unsent, mut rest) = (bytes, bytes);
        while !rest.is_empty() {
            let Some(backend) = ctx.pool.get(slot) else { return };
            if let Some(notice) = backend.results.shutdown_notice.take() {
                // The server continues, so the notice came from the statement and not from a shutdown.
                self.forward_to_client(ctx, Some(&notice));
                continue;
            }
            let start = rest;
            let piece =
                backend.stream.next(&mut rest, |header| must_be_complete(&backend.outstanding, header));
            let (header, message) = match piece {
                Ok(Some(Piece::Message(header, message))) => (header, message),
                Ok(Some(Piece::Part { is_forwarded, .. })) => {
                    if !is_forwarded {
                        unsent = rest;
                    }
                    continue;
                }
                Ok(None) => return self.forward_to_client(ctx, Some(frame::before(unsent, start))),
                Err(e) => {
                    crate::log!(Error, "backend {} sent an invalid message: {}", node, e);
                    self.forward_to_client(ctx, Some(frame::before(unsent, start)));
                    return self.drop_failed_node(ctx, node, "it sent an invalid message");
                }
            };
            let whole = message.get(..header.length);
            let is_in_input = matches!(message, Cow::Borrowed(_));
            let mut commit = CancelledCommit::Unaffected;
            if self.requests.is_cancelled() {
                commit = self.check_cancelled_commit(ctx, slot, if is_in_input { start } else { &message });
                self.forward_to_client(ctx, Some(frame::before(unsent, start)));
                unsent = start;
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
            if !matches!(action, ResponseAction::Forward) {
                if let Some(backend) = ctx.pool.get(slot) {
                    backend.stream.drop_message();
                }
                self.forward_to_client(ctx, Some(frame::before(unsent, start)));
                unsent = rest;
            } else if !is_in_input {
                self.forward_to_client(ctx, Some(&message));
                unsent = rest;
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
        }
        self.forward_to_client(ctx, Some(unsent));
    }

    pub(crate) fn forward_to_client(&mut self, ctx: &mut Ctx<'_>, bytes: Option<&[u8]>) {
        // Clients get no server messages before their session has started.
        let active = matches!(self.phase, SessionPhase::Active);
        if let Some(bytes) = bytes.filter(|bytes| active && !bytes.is_empty()) {
            self.result_cache.record(ctx, bytes);
            self.activity.count(SessionCount::Sent, bytes.len() as u64);
            ctx.wire.send(self.client, bytes);
        }
    }

    /// Pauses reading from the server if its client reads too slowly.
    fn pause_server_if_backlogged(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot) {
        if ctx.wire.queued(self.client) > HIGH_WATER
            && let Some(backend) = ctx.pool.peek(slot)
            && let Some(link) = self.servers.links.iter_mut().find(|link| link.node == node)
        {
            link.paused = true;
            ctx.wire.pause(backend.conn);
            self.requests.note_slow_client();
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
fn must_be_complete(outstanding: &VecDeque<OutstandingRequest>, header: Header) -> bool {
    header.length <= MAX_BUFFERED_MESSAGE
        || (header.length <= MAX_PARSED_MESSAGE && is_parsed(outstanding, header.kind))
}

fn is_parsed(outstanding: &VecDeque<OutstandingRequest>, kind: u8) -> bool {
    match kind {
        b'Z' | b'E' | b'N' | b'S' | b'C' => true,
        b't' | b'T' => matches!(outstanding.front(), Some(OutstandingRequest::Describe { .. })),
        b'D' => {
            matches!(outstanding.front(), Some(OutstandingRequest::Internal(InternalQuery::CatalogQuery)))
        }
        _ => false,
    }
}
