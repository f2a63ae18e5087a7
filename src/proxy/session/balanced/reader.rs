//! Splits the output of a server into messages, and forwards them to the client. `responses` decides what happens to each message.
//!
//! Most messages pass unchanged, so consecutive ones are forwarded as a single range of the received bytes, without a copy. Short
//! messages, and those that pgbalancer must parse, are handled only when they are complete. Others, such as a large row, are
//! streamed as their parts arrive, so that they need no memory.
//!
//! Forwarded bytes go through `cache.forward_to_client`, so that the query cache can record a response on its way.

use std::borrow::Cow;

use super::Balanced;
use super::responses::ResponseAction;
use crate::pool::{InternalQuery, Outstanding, OutstandingRequest};
use crate::session::auto_prepare::MAX_HELD;
use crate::session::client::Ctx;
use crate::session::handler::Handler;
use crate::session::limits::{confirms_cancelled_commit, report_cancelled_commit};
use crate::session::prepared::changed_types_error;
use base::types::{NodeId, PoolSlot};
use base::wire::frame::{self, Header};
use base::wire::{Piece, backend};

/// Maximum length of a message that is parsed; longer ones are streamed.
const MAX_PARSED_MESSAGE: usize = 1 << 20;
/// Messages up to this length are forwarded only when they are complete. If the server fails in the middle of one, the client has
/// seen no partial message, so the session can continue.
const MAX_BUFFERED_MESSAGE: usize = 16 * 1024;

impl Balanced {
    /// Handles bytes from the connection to `node`, which is in `slot` of the pool. If the client then has too much to read, we
    /// stop reading from the server, so that a large result does not pile up in memory.
    #[inline(always)]
    pub(super) fn read_response(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot, bytes: &[u8]) {
        if !self.forward_plain_response(ctx, node, slot, bytes) {
            self.process_server_messages(ctx, node, slot, bytes);
            if self.core.servers.pause_server_if_backlogged(ctx, node, slot) {
                self.core.requests.note_slow_client();
            }
        }
    }

    /// Handles server output message by message. This is the general path, for all output that the fast path for ordinary results,
    /// `forward_plain_response`, declines.
    #[inline(never)]
    fn process_server_messages(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot, bytes: &[u8]) {
        // Consecutive messages are forwarded as one range. The bytes from `unsent` up to `rest` still have to be forwarded.
        let mut unsent = bytes;
        let mut rest = bytes;
        while !rest.is_empty() {
            // The previous message may have made the session close the connection.
            let Some(backend) = ctx.pool.get(slot) else { return };
            if let Some(notice) = backend.results.shutdown_notice.take() {
                // A notice that looked like a shutdown was held back. The server continues, so the statement itself has raised
                // that notice, and the client must get it.
                self.cache.forward_to_client(ctx, &notice);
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
                // `backend.stream` keeps the incomplete message until its remaining bytes arrive.
                Ok(None) => return self.cache.forward_to_client(ctx, frame::before(unsent, start)),
                Err(e) => {
                    base::log!(Error, "backend {} sent an invalid message: {}", node, e);
                    self.cache.forward_to_client(ctx, frame::before(unsent, start));
                    return self.drop_node(ctx, node, "it sent an invalid message", false);
                }
            };

            // A speculative execution runs an automatically prepared statement in the place of the client's own. Its responses are
            // held back until it is complete, because the client's statement may still have to run instead. What precedes them is
            // forwarded first.
            if backend.outstanding.is_holding() {
                backend.stream.drop_message();
                if unsent.len() > start.len() {
                    self.cache.forward_to_client(ctx, frame::before(unsent, start));
                    unsent = start;
                }
                let progress = self.auto_prepare.hold_message(ctx, &mut self.core, header, &message);
                if self.continue_speculation(ctx, progress) {
                    unsent = rest;
                    continue;
                }
            }
            let whole = message.get(..header.length);
            let is_in_input = matches!(message, Cow::Borrowed(_));

            // A cancel request can end the wait for a synchronous standby. PostgreSQL then confirms a commit that the
            // standby may lack. The client must not be told of such a commit as a success.
            if self.core.requests.is_cancelled()
                && confirms_cancelled_commit(
                    ctx,
                    &mut self.core,
                    slot,
                    if is_in_input { start } else { &message },
                )
            {
                self.cache.forward_to_client(ctx, frame::before(unsent, start));
                return report_cancelled_commit(ctx, &self.core, &self.cache);
            }

            // Let the session act on the message, and then either extend the range or send what replaces the message.
            let action = self.on_server_message(ctx, node, slot, header, whole);
            if self.answer_recorder.is_recording() && matches!(action, ResponseAction::Forward) {
                self.answer_recorder.add(header.kind, whole);
            }
            if !matches!(action, ResponseAction::Forward) {
                // The range ends before this message. Sending the range now keeps it ahead of any replacement.
                // The connection is gone if this message has made the session close it.
                if let Some(backend) = ctx.pool.get(slot) {
                    backend.stream.drop_message();
                }
                self.cache.forward_to_client(ctx, frame::before(unsent, start));
                unsent = rest;
            } else if !is_in_input {
                // The message was assembled from several reads, so it is not part of a range of `bytes`.
                self.cache.forward_to_client(ctx, &message);
                unsent = rest;
            }
            if !matches!(action, ResponseAction::Forward)
                && (!self.replace_message(ctx, node, action, &message) || ctx.client.is_closed())
            {
                return;
            }
        }
        self.cache.forward_to_client(ctx, unsent);
    }

    /// Carries out an action other than forwarding, which usually sends the client something in place of `message`. Returns
    /// false if the action has closed the connection, so that the rest of its output must be ignored.
    fn replace_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        action: ResponseAction,
        message: &[u8],
    ) -> bool {
        match action {
            ResponseAction::Forward | ResponseAction::Drop => {}
            ResponseAction::ReportStatus => ctx.send_ready_for_query(self.core.state.status()),
            ResponseAction::AddParameters(parameters) => {
                self.cache.forward_to_client(ctx, &[&*parameters, message].concat())
            }
            ResponseAction::ReportApplicationName => {
                self.core.state.settings_mut().report_application_name(ctx)
            }
            ResponseAction::HoldReady => {
                self.channels.end_listening_request(ctx, &mut self.core, &mut self.cache)
            }
            ResponseAction::ReportChangedTypes => ctx.send(&changed_types_error()),
            ResponseAction::ReplaceError(body) => {
                ctx.send_to_client(|out| backend::put_error_body(out, &body));
            }
            ResponseAction::ReplaceSender(sender) => {
                let mut message = message.to_vec();
                // These bytes are the process ID in a NotificationResponse.
                if let Some(place) = message.get_mut(5..9) {
                    place.copy_from_slice(&sender.to_be_bytes());
                }
                self.cache.forward_to_client(ctx, &message);
            }
            ResponseAction::ReplaceValue(value) => {
                ctx.send_to_client(|out| backend::put_data_row(out, &[Some(&value)]))
            }
            ResponseAction::AddRow(value) => ctx.send_to_client(|out| {
                backend::put_data_row(out, &[Some(&[value])]);
                backend::put_command_complete(out, "SELECT 1");
            }),
            ResponseAction::DropNode(error) => {
                self.drop_unsynced_node(ctx, node, &error);
                return false;
            }
            ResponseAction::RepeatOnPrimary => {
                // The read gets its full timeout again on the primary. Otherwise a report that needs most of its timeout would fail
                // after each conflict with recovery, although it succeeds on a direct connection.
                self.limits.limit_repeated_read(ctx, &self.core.state, ctx.shared.now);
                self.drop_node(
                    ctx,
                    node,
                    "closed after a conflict with recovery, to repeat the read on the primary",
                    true,
                );
                return false;
            }
            ResponseAction::RefusedSetting(error) => {
                self.on_refused_setting(ctx, node, &error);
                return false;
            }
        }
        true
    }
}

/// True if `bytes`, which must begin at a message boundary, contain the header of a CommandComplete. The caller uses this to keep
/// the client from seeing a statement succeed on a server that is no longer the primary. Only the responses to this many `requests`
/// are searched, because an internal query may follow them.
pub(super) fn has_completed_statement(bytes: &[u8], mut requests: usize) -> bool {
    let mut rest = bytes;
    while requests > 0
        && let Ok(Some(header)) = frame::header(rest)
    {
        requests -= usize::from(header.kind == backend::READY_FOR_QUERY);
        if header.kind == backend::COMMAND_COMPLETE {
            return true;
        }
        rest = rest.get(header.length..).unwrap_or_default();
    }
    false
}

/// True if a message with this header is buffered until it is complete, and false if it is streamed. The length limit is higher
/// while a response is held back, and for messages that pgbalancer must parse. `outstanding` lists the requests that the server has
/// yet to answer.
fn must_be_complete(outstanding: &Outstanding, header: Header) -> bool {
    header.length <= MAX_BUFFERED_MESSAGE
        || (header.length <= MAX_HELD && outstanding.is_holding())
        || (header.length <= MAX_PARSED_MESSAGE && is_parsed(outstanding, header.kind))
}

/// True if pgbalancer needs the content of a message of this type, given the request that the server is answering.
fn is_parsed(outstanding: &Outstanding, kind: u8) -> bool {
    match kind {
        backend::READY_FOR_QUERY
        | backend::ERROR_RESPONSE
        | backend::NOTICE_RESPONSE
        | backend::PARAMETER_STATUS
        | backend::COMMAND_COMPLETE => true,
        backend::PARAMETER_DESCRIPTION | backend::ROW_DESCRIPTION => matches!(
            outstanding.front(),
            Some(OutstandingRequest::Describe { .. } | OutstandingRequest::CopyCheck(_))
        ),
        backend::DATA_ROW => {
            matches!(outstanding.front(), Some(OutstandingRequest::Internal(InternalQuery::CatalogQuery)))
        }
        _ => false,
    }
}
