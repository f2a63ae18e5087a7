//! Decides about each server message: forward it to the client, drop it, or act on it.
//!
//! Most messages are recognized by type and length alone. Only messages that end a query, report an error or
//! a parameter, start a COPY or answer an internal query are parsed.

use std::rc::Rc;

use super::lsn_wait::is_failed_wait;
use crate::config::LogBackendMessages;
use crate::pool::{FatalError, InternalQuery, OutstandingRequest, ServerConn};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::state::CHANGED_TYPES;
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame::{self, Header};
use crate::wire::frontend;

/// What to do with a server message.
pub(crate) enum ResponseAction {
    Forward,
    Drop,
    /// Replace a ReadyForQuery, since the node does not know that the transaction has failed elsewhere.
    ReportFailedTransaction,
    /// Replace a ReadyForQuery, since notifications may precede it.
    HoldReady,
    /// Replace a ParameterStatus with the `application_name` of another session.
    ReportApplicationName,
    /// Replace an error: the types of a prepared statement have changed.
    ReportChangedTypes,
    /// Replace an error by the ErrorResponse with this body.
    ReplaceError(Rc<[u8]>),
    /// Forward a notification with this process ID as its sender.
    ReplaceSender(i32),
    /// An internal query failed with this error: drop the node.
    DropNode(String),
}

impl Session {
    /// Forwards `bytes` in one piece if they are a whole response that tells nothing but the result; returns whether they are.
    #[inline(always)]
    pub(crate) fn forward_plain_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        bytes: &[u8],
    ) -> bool {
        if !self.requests.expects_plain_response()
            || self.listening.used().is_some()
            || ctx.config.log_backend_messages != LogBackendMessages::None
        {
            return false;
        }
        let status = self.status();
        let Some(response) =
            ctx.pool.get(slot).and_then(|backend| take_plain_response(backend, bytes, status))
        else {
            return false;
        };
        self.finish_request(ctx, Some(node), status);
        self.forward_to_client(ctx, Some(response));
        true
    }

    /// Handles one message; `whole` is `None` if it is streamed. Inlined, because it runs for each row of a
    /// result, and returning the action through memory would cost as much as all the rest.
    #[inline(always)]
    pub(crate) fn on_server_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        header: Header,
        whole: Option<&[u8]>,
    ) -> ResponseAction {
        let log_messages = ctx.config.log_backend_messages;
        if log_messages != LogBackendMessages::None {
            self.activity.log_server_message(log_messages, node, header.kind);
        }
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        let body = whole.map(frame::body).unwrap_or_default();
        let internal_query = backend.internal_query();
        match header.kind {
            b'Z' => return self.on_ready(ctx, node, slot, body),
            b'E' => return self.on_error(ctx, node, slot, body, internal_query),
            b'1' | b'2' | b'C' if backend.take_internal_answer(header.kind) => return ResponseAction::Drop,
            b'1' if backend.on_parse_complete() => return ResponseAction::Drop,
            b'3' => match backend.on_close_complete() {
                Some(OutstandingRequest::Close { is_internal: true, .. }) => return ResponseAction::Drop,
                Some(OutstandingRequest::Close { statement: Some((name, id)), .. }) => {
                    self.on_statement_closed(ctx, node, &name, id);
                }
                _ => {}
            },
            b't' | b'T' | b'n' => {
                backend.remove_ignored_copy_ends();
                if matches!(backend.outstanding.front(), Some(OutstandingRequest::Describe { .. }))
                    && self.on_description(ctx, node, header.kind, body)
                {
                    return ResponseAction::Drop;
                }
                if header.kind == b'T' && internal_query.is_none() && !self.requests.note_columns(body) {
                    return ResponseAction::DropNode("the columns of the result have changed".to_owned());
                }
            }
            b'C' if internal_query == Some(InternalQuery::WaitForLsn) => {
                self.servers.on_lsn_replayed(ctx, node);
                return ResponseAction::Drop;
            }
            b'S' if self.note_application_name(backend, body) && internal_query.is_none() => {
                return ResponseAction::ReportApplicationName;
            }
            b'S' => return self.on_parameter(ctx, node, body, internal_query.is_some()),
            b'A' => return self.on_notification(ctx, slot, body),
            b'N' if internal_query.is_none() => {
                let is_held_back = self.must_hold_back_notice(ctx, node, slot, whole);
                if is_held_back {
                    return ResponseAction::Drop;
                }
            }
            b'C' if internal_query.is_none() => self.on_command_complete(ctx, body),
            b'I' | b's' if internal_query.is_none() => self.complete_statement(ctx, b""),
            b'D' if internal_query == Some(InternalQuery::CatalogQuery) => {
                let row = backend::data_row(body).unwrap_or_default();
                backend.results.catalog_result = row.first().copied().flatten().map(<[u8]>::to_vec);
            }
            b'G' if internal_query.is_none() => self.begin_copy_in(ctx, node, slot),
            _ => {}
        }
        if internal_query.is_none() {
            self.requests.note_batch_answer(node, header.kind);
        }
        if internal_query.is_some() || self.requests.note_answer(header.kind) {
            ResponseAction::Drop
        } else {
            ResponseAction::Forward
        }
    }

    /// Counts a completed statement, and records what its command tag tells.
    fn on_command_complete(&mut self, ctx: &mut Ctx<'_>, tag: &[u8]) {
        self.complete_statement(ctx, tag);
        if tag == b"DROP DATABASE\0" {
            self.on_database_dropped(ctx);
        }
        // PREPARE TRANSACTION commits nothing; COMMIT PREPARED counts as a write to any table.
        self.announce_writes(ctx, self.transaction.is_none() || tag == b"COMMIT\0");
    }

    fn on_notification(&mut self, ctx: &Ctx<'_>, slot: PoolSlot, body: &[u8]) -> ResponseAction {
        let Some(backend) = ctx.pool.peek(slot) else { return ResponseAction::Drop };
        if self.is_on_shared_channel(body) {
            return ResponseAction::Drop;
        }
        // client_idle_limit counts from the last notification: the client waits for the next one.
        self.input.last_active = ctx.shared.now;
        match self.identity.notification_sender(backend.pid, body) {
            Some(sender) => ResponseAction::ReplaceSender(sender),
            None => ResponseAction::Forward,
        }
    }

    /// Logs a notice. Returns true if it announces the end of the server: the client gets it only if the session
    /// ends, too.
    fn must_hold_back_notice(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        whole: Option<&[u8]>,
    ) -> bool {
        let Some(backend) = ctx.pool.get(slot) else { return true };
        let is_simple = matches!(backend.outstanding.front(), Some(OutstandingRequest::Query));
        let body = whole.map(frame::body).unwrap_or_default();
        let fields = backend::error(body).unwrap_or_default();
        self.activity.log_error(node, backend.pid, &fields, is_simple);
        // Sent at an immediate shutdown or a crash; a running statement may have raised it, too.
        if !matches!(fields.code, b"57P01" | b"57P02") {
            return false;
        }
        if backend.outstanding.is_empty() {
            backend.results.fatal_error = Some(FatalError::from(&fields));
            self.servers.shutting_down_node = Some(node);
            return true;
        }
        if !self.is_replicated() {
            backend.results.shutdown_notice = whole.map(Into::into);
        }
        !self.is_replicated()
    }

    /// Handles the start of a COPY FROM STDIN.
    /// The server ignores Syncs until the end of the data. Those sent ahead get no response, unless the
    /// client has sent the end of its data ahead of them.
    fn begin_copy_in(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot) {
        let Some(backend) = ctx.pool.get(slot) else { return };
        if matches!(backend.outstanding.front(), Some(OutstandingRequest::Query)) {
            match backend.outstanding.get(1) == Some(&OutstandingRequest::CopyEnd) {
                true => drop(backend.outstanding.remove(1)),
                false => self.requests.begin_copy(node),
            }
            return;
        }
        while let Some(OutstandingRequest::Sync { is_internal: false }) = backend.outstanding.front() {
            backend.outstanding.pop_front();
            self.requests.ignore_sync(node);
        }
        match backend.outstanding.front() {
            Some(OutstandingRequest::CopyEnd) => drop(backend.outstanding.pop_front()),
            Some(OutstandingRequest::Sync { .. }) => {
                // The internal Sync precedes a message that is not allowed in a COPY: end it like the server.
                let mut out = Vec::new();
                frontend::put_copy_fail(&mut out, "unexpected message type during COPY from stdin");
                frontend::put_sync(&mut out);
                ctx.wire.send(backend.conn, &out);
            }
            _ => self.requests.begin_copy(node),
        }
        self.wake();
    }

    fn on_ready(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot, body: &[u8]) -> ResponseAction {
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        let status = backend::ready(body).unwrap_or(backend.tx);
        backend.tx = status;
        let mut ended = None;
        let mut skipped = Vec::new();
        while let Some(request) = backend.outstanding.pop_front() {
            if request.ends_with_ready() {
                ended = Some(request);
                break;
            }
            skipped.push(request);
        }
        if !skipped.is_empty() {
            self.prepared.revert_skipped(Some(backend), skipped);
        }
        backend.remove_ignored_copy_ends();
        match ended {
            Some(OutstandingRequest::Internal(purpose)) => self.internal_query_done(ctx, node, slot, purpose),
            Some(OutstandingRequest::Sync { is_internal: true }) => {
                // The batch may continue elsewhere, unless it has failed.
                self.finish_request(ctx, Some(node), status);
                self.writes.allow_position_queries();
                self.wake();
                ResponseAction::Drop
            }
            None => ResponseAction::Drop,
            Some(_) if self.replay_after_read_only_error(ctx, node, status) => ResponseAction::Drop,
            Some(_) => {
                self.finish_request(ctx, Some(node), status);
                let must_report_failure = status == TxStatus::InTransaction && self.failed_on().is_some();
                if must_report_failure {
                    ResponseAction::ReportFailedTransaction
                } else if self.must_hold_ready(status) {
                    ResponseAction::HoldReady
                } else {
                    ResponseAction::Forward
                }
            }
        }
    }

    fn on_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        body: &[u8],
        internal_query: Option<InternalQuery>,
    ) -> ResponseAction {
        let mut fields = backend::error(body).unwrap_or_default();
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        let has_changed_types =
            fields.code == b"26000" && backend.outstanding.front() == Some(&OutstandingRequest::ChangedTypes);
        if has_changed_types {
            fields = CHANGED_TYPES;
        }
        let own_error = match !has_changed_types && internal_query.is_none() {
            true => self.error_of_failed_prepare(node, &fields).or_else(|| self.time_limit_error(&fields)),
            false => None,
        };
        if let Some(body) = &own_error {
            fields = backend::error(body).unwrap_or_default();
        }
        self.count_error(ctx, node, &fields);
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        if is_before_simple_query(backend) && !fields.is_fatal() {
            // The server would skip everything up to a Sync, which a simple query does not have.
            return ResponseAction::DropNode(fields.to_string());
        }
        let is_wait = internal_query == Some(InternalQuery::WaitForLsn);
        if internal_query.is_some() && !is_wait {
            backend.results.internal_error = Some(body.into());
            return ResponseAction::Drop;
        }
        let (pid, simple) =
            (backend.pid, matches!(backend.outstanding.front(), Some(OutstandingRequest::Query)));
        let has_failed_to_wait = is_wait && is_failed_wait(&fields);
        let will_be_retried = if has_failed_to_wait {
            self.retry_after_lsn_wait(ctx, node)
        } else {
            self.retry_read_only_error(ctx, node, &fields, body) || self.retry_with_position(node, &fields)
        };
        if has_failed_to_wait && !will_be_retried {
            return ResponseAction::DropNode(fields.to_string());
        }
        if !will_be_retried {
            self.activity.log_error(node, pid, &fields, simple);
        }
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        if fields.is_fatal() {
            // The server closes the connection now; the client is answered when it is closed.
            backend.results.fatal_error = Some(FatalError::from(&fields));
            self.servers.shutting_down_node = Some(node);
            return ResponseAction::Drop;
        }
        // The server skips everything between the error and the Sync.
        let mut skipped = Vec::new();
        while let Some(request) = backend.outstanding.pop_front_if(|expect| !expect.ends_with_ready()) {
            skipped.push(request);
        }
        self.prepared.revert_skipped(Some(backend), skipped);
        self.requests.note_error(node);
        if will_be_retried {
            return ResponseAction::Drop;
        }
        // Errors in the text that a function runs have no position.
        if fields.code == b"42601" && fields.position.is_some() {
            self.on_syntax_error(node);
        }
        self.fail_statement(ctx, node, fields.code);
        match own_error {
            Some(body) => ResponseAction::ReplaceError(body),
            None if has_changed_types => ResponseAction::ReportChangedTypes,
            None => ResponseAction::Forward,
        }
    }

    /// Forwards parameters of the primary, and values that differ on a standby.
    /// Parameters that only distinguish a standby are dropped.
    pub(crate) fn on_parameter(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        body: &[u8],
        is_internal: bool,
    ) -> ResponseAction {
        let Ok((name, value)) = backend::parameter_status(body) else { return ResponseAction::Drop };
        let is_primary = ctx.shared.view.primary.is_none_or(|primary| primary == node);
        let roles: [&[u8]; 2] = [b"in_hot_standby", b"default_transaction_read_only"];
        if is_internal || (!is_primary && roles.contains(&name)) {
            return ResponseAction::Drop;
        }
        if !self.state.report_parameter(name, value) {
            return ResponseAction::Drop;
        }
        if is_primary {
            self.state.note_reported_setting(name);
        }
        ResponseAction::Forward
    }

    /// Handles the end of an internal query.
    fn internal_query_done(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        purpose: InternalQuery,
    ) -> ResponseAction {
        let Some(backend) = ctx.pool.get(slot) else { return ResponseAction::Drop };
        let body = backend.results.internal_error.take();
        let error = body.as_deref().map(|body| backend::error(body).unwrap_or_default().to_string());
        self.wake();
        match purpose {
            InternalQuery::CatalogQuery => {
                let answer = backend.results.catalog_result.take();
                self.on_catalog_result(ctx, answer, error);
            }
            InternalQuery::Settings | InternalQuery::EndTransaction | InternalQuery::EndSavepoint => {
                if let Some(error) = error {
                    return ResponseAction::DropNode(error);
                }
            }
            InternalQuery::ApplicationName => match error {
                Some(error) => return ResponseAction::DropNode(error),
                // The server may have shortened it.
                None => {
                    backend.application_name =
                        Some(self.identity.application_name.clone().unwrap_or_default())
                }
            },
            InternalQuery::Prepare => {
                let prepared = self.prepared.preparing.take();
                if let (Some(prepared), Some(error), Some(body)) = (prepared, error, body) {
                    self.note_failed_prepare(prepared, node, body);
                    crate::log!(Debug1, "could not prepare a statement on backend {}: {}", node, error);
                }
            }
            InternalQuery::FailTransaction | InternalQuery::Reset | InternalQuery::WaitForLsn => {}
        }
        ResponseAction::Drop
    }
}

/// True if the server handles an internal message without a Sync that was sent ahead of a simple query.
fn is_before_simple_query(backend: &ServerConn) -> bool {
    use OutstandingRequest::{Begin, Close, Parse, Prepare, Query};
    match backend.outstanding.front() {
        Some(Begin) => true,
        Some(Close { is_internal: true, .. } | Parse { is_internal: true, .. } | Prepare { .. }) => {
            backend.outstanding.iter().find(|request| request.ends_with_ready()) == Some(&Query)
        }
        _ => false,
    }
}

/// Returns the client's part of a plain response that answers all that the connection has got, and records that.
#[inline(always)]
fn take_plain_response<'a>(backend: &mut ServerConn, bytes: &'a [u8], status: TxStatus) -> Option<&'a [u8]> {
    let has_begun = matches!(backend.outstanding.front()?, OutstandingRequest::Begin);
    let bytes = if has_begun { bytes.strip_prefix(backend::BEGIN_RESPONSE)? } else { bytes };
    let is_from_client = |request: &OutstandingRequest| {
        request.is_client_request()
            || matches!(
                request,
                OutstandingRequest::Parse { is_internal: false, .. }
                    | OutstandingRequest::Describe { statement: None, is_internal: false }
            )
    };
    let is_plain = backend.stream.is_between_messages()
        && backend.results.shutdown_notice.is_none()
        && backend.outstanding.iter().skip(usize::from(has_begun)).all(is_from_client)
        && is_plain_answer(bytes, status);
    if !is_plain {
        return None;
    }
    while backend.outstanding.pop_front().is_some() {}
    backend.tx = status;
    Some(bytes)
}

/// True if these are complete result messages followed by ReadyForQuery with this status.
#[inline(always)]
fn is_plain_answer(bytes: &[u8], status: TxStatus) -> bool {
    let Some((mut rest, end)) = bytes.split_last_chunk() else { return false };
    if status == TxStatus::Failed || *end != [b'Z', 0, 0, 0, 5, status.byte()] {
        return false;
    }
    while let Ok(Some(header)) = frame::header(rest)
        && matches!(header.kind, b'1' | b'2' | b'n' | b'T' | b'D' | b'C')
        && let Some(behind) = rest.get(header.length..)
    {
        rest = behind;
    }
    rest.is_empty()
}
