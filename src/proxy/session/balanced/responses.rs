//! Decides what to do with each message from a server: forward it to the client, drop it, replace it, or act on it.
//!
//! The server answers not only the client's messages, but also those that pgbalancer has added. Examples are a *deferred BEGIN*,
//! which pgbalancer has answered itself and sends only with a later statement; the Parse that gives this connection a *copy* of a
//! client's prepared statement; and an *internal query*, which pgbalancer sends for its own purposes. The client must see nothing
//! of these. Each connection has a queue of the messages that it has been sent (`outstanding`), whose first entry tells whom a
//! reply belongs to. A *request* consists of the messages that one ReadyForQuery answers: a simple query, or a *sync group*,
//! which is the extended-protocol messages up to a Sync.
//!
//! Most messages are recognized by their type and length alone. We parse only those that end a query, report an error or a
//! parameter, start a COPY, or answer an internal query. `reader.rs` splits the server's output and carries out the decisions.

use std::rc::Rc;

use super::Balanced;
use crate::pool::{FatalError, InternalQuery, OutstandingRequest, Reply, ServerConn};
use crate::session::catalog::on_catalog_result;
use crate::session::client::Ctx;
use crate::session::commands::{ResultChange, adapt_process_call, missing_signal_result};
use crate::session::core::Core;
use crate::session::core::servers::{begin_copy_in, end_internal_query, on_internal_message};
use crate::session::core::state::ServerState;
use crate::session::failover::{
    is_recovery_conflict, on_recovery_conflict, repeat_for_missing_file, replace_refusal,
};
use crate::session::listen::is_on_shared_channel;
use crate::session::prepared::{CHANGED_TYPES, forget_description, on_statement_closed};
use crate::session::settings::{
    expect_follow_up, on_shown_setting, report_shown_settings, reports_startup_setting,
    with_original_position,
};
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, ErrorFields, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::sqlstate;
use state::config::LogBackendMessages;
use state::shm::{ConflictOutcome, Purpose};

/// What to do with a server message.
pub(crate) enum ResponseAction {
    Forward,
    Drop,
    /// Replace a ReadyForQuery by one with the session's status. The transaction has failed on another node, and this node does
    /// not know that.
    ReportStatus,
    /// Send these ParameterStatus messages before a ReadyForQuery.
    AddParameters(Box<[u8]>),
    /// Hold a ReadyForQuery back, because the client must first get notifications from the connection that runs LISTEN on behalf
    /// of many sessions.
    HoldReady,
    /// The ParameterStatus has the `application_name` of another session that has used the connection. Report the client's own
    /// instead.
    ReportApplicationName,
    /// Replace an error: the types of a prepared statement have changed.
    ReportChangedTypes,
    /// Replace an error by the ErrorResponse with this body.
    ReplaceError(Rc<[u8]>),
    /// Forward a notification with this process ID as its sender.
    ReplaceSender(i32),
    /// Close the session's connection to this node, for this reason. For example, an internal query has failed.
    DropNode(String),
    /// The standby has cancelled a read for a conflict with recovery: close the connection, so that the read runs again on the
    /// primary.
    RepeatOnPrimary,
    /// The server has refused a setting of the session with the ErrorResponse that has this body.
    RefusedSetting(Rc<[u8]>),
    /// Replace the only value of a row.
    ReplaceValue(Box<[u8]>),
    /// Replace the CommandComplete of an empty result by a row whose value is this byte, and a CommandComplete for that row.
    AddRow(u8),
}

impl Balanced {
    /// The fast path: if `bytes` are the complete response to the session's request, and contain nothing but a result, forwards
    /// them in one piece. Otherwise returns false without having changed anything, and the caller goes through them message by
    /// message.
    #[inline(always)]
    pub(super) fn forward_plain_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        bytes: &[u8],
    ) -> bool {
        if !self.core.requests.expects_plain_response()
            || self.channels.is_used()
            || self.answer_recorder.is_recording()
            || ctx.config.log_backend_messages != LogBackendMessages::None
        {
            return false;
        }

        let status = self.core.state.status();
        let Some((response, rows)) = take_plain_response(ctx.pool.held(slot), bytes, status) else {
            return false;
        };

        self.core.requests.count_rows(rows);
        self.core.requests.count_answer_bytes(response.len(), ctx.shared.now);
        // Commits are recorded before the client learns of them, so that its next read finds them (`read_after_write`).
        self.finish_request(ctx, Some(node), status);
        self.cache.forward_to_client(ctx, response);
        true
    }

    /// Decides about one message. `whole` is `None` if the message is so long that it is streamed.
    ///
    /// This function is inlined because it runs for each row of a result, and returning the action through memory would cost as
    /// much as all the rest.
    #[inline(always)]
    pub(super) fn on_server_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        header: Header,
        whole: Option<&[u8]>,
    ) -> ResponseAction {
        if ctx.config.log_backend_messages != LogBackendMessages::None {
            ctx.client.log_server_message(ctx.config.log_backend_messages, node, header.kind);
        }

        let body = whole.map(frame::body).unwrap_or_default();
        if self.core.requests.has_effects()
            && let Some(action) = self.adapt_result(ctx, slot, header.kind, body)
        {
            return action;
        }
        let backend = ctx.pool.held(slot);
        let internal_query = backend.internal_query();
        let is_internal = internal_query.is_some();
        let ends_statement = header.kind == backend::COMMAND_COMPLETE && !backend.is_beginning();
        let mut missing_row = None;
        match header.kind {
            backend::READY_FOR_QUERY => return self.on_ready(ctx, node, slot, body),
            backend::ERROR_RESPONSE => return self.on_error(ctx, node, slot, body, internal_query),
            // The client must not see the responses to messages that pgbalancer has added,
            // such as a deferred BEGIN or the copy of a statement.
            backend::PARSE_COMPLETE
            | backend::BIND_COMPLETE
            | backend::CLOSE_COMPLETE
            | backend::NOTICE_RESPONSE
            | backend::COMMAND_COMPLETE
                if backend.on_hidden_statement(header.kind) =>
            {
                if ends_statement && !is_internal {
                    ctx.pool.count_own_queries(Purpose::Restoring, 1);
                }
                return ResponseAction::Drop;
            }
            backend::PARSE_COMPLETE if backend.on_parse_complete() == Reply::Hide => {
                return ResponseAction::Drop;
            }
            backend::CLOSE_COMPLETE => {
                let reply = on_close_complete(ctx, &mut self.core, node);
                if reply == Reply::Hide {
                    return ResponseAction::Drop;
                }
            }
            backend::PARAMETER_DESCRIPTION | backend::ROW_DESCRIPTION | backend::NO_DATA => {
                if let Some(action) = self.on_description(ctx, node, header.kind, body, is_internal) {
                    return action;
                }
            }
            backend::PARAMETER_STATUS => {
                let is_hidden = internal_query
                    .is_some_and(|purpose| !rolls_back_for_client(&self.core.state, node, purpose));
                return on_parameter(ctx, &mut self.core, node, body, is_hidden);
            }
            backend::NOTIFICATION_RESPONSE => return on_notification(ctx, &self.core, slot, body),
            // A notice of a server shutdown is held back, since the session may continue on another node.
            backend::NOTICE_RESPONSE if !is_internal => {
                let is_held_back = self.core.servers.must_hold_back_notice(ctx, node, slot, whole);
                if is_held_back {
                    return ResponseAction::Drop;
                }
            }
            backend::COMMAND_COMPLETE if !is_internal => {
                if self.core.requests.has_effects() {
                    missing_row = missing_signal_result(&self.core, body);
                }
                self.on_command_complete(ctx, node, body)
            }
            // EmptyQueryResponse and PortalSuspended end an execution in place of CommandComplete.
            backend::EMPTY_QUERY_RESPONSE | backend::PORTAL_SUSPENDED if !is_internal => {
                self.core.requests.count_rows((header.kind == backend::EMPTY_QUERY_RESPONSE).then_some(0));
                self.core.requests.complete_statement(ctx, b"");
            }
            backend::DATA_ROW if backend.hides_rows() => return ResponseAction::Drop,
            // A DataRow is parsed only for internal queries.
            backend::DATA_ROW if internal_query == Some(InternalQuery::CatalogQuery) => {
                on_internal_message(backend, header.kind, body);
            }
            backend::DATA_ROW if internal_query == Some(InternalQuery::ShowSettings) => {
                on_shown_setting(backend, body)
            }
            backend::COPY_IN_RESPONSE if !is_internal => {
                begin_copy_in(ctx, &mut self.core.requests, node, slot)
            }
            _ => {}
        }

        if !is_internal {
            self.core.requests.note_sync_group_answer(node, header.kind);
            self.core.requests.count_answer_bytes(header.length, ctx.shared.now);
        }
        // In a replay, the request runs again because its connection was lost. `note_answer` is true for the messages that the
        // client has already got from the lost node.
        if is_internal || self.core.requests.note_answer(header.kind) {
            ResponseAction::Drop
        } else {
            missing_row.map_or(ResponseAction::Forward, ResponseAction::AddRow)
        }
    }

    /// Handles a ParameterDescription, RowDescription or NoData, from which the session learns the types of its prepared
    /// statements. Returns `None` if the message is then treated like any other.
    fn on_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        kind: u8,
        body: &[u8],
        is_internal: bool,
    ) -> Option<ResponseAction> {
        let backend = self.core.servers.connection(ctx.pool, node);
        backend.remove_ignored_copy_ends();
        if matches!(
            backend.outstanding.front(),
            Some(OutstandingRequest::Describe { .. } | OutstandingRequest::CopyCheck(_))
        ) && self.copies.on_description(ctx, &mut self.core, node, kind, body) == Reply::Hide
        {
            return Some(ResponseAction::Drop);
        }
        // After a replay, the client may have the RowDescription of the lost node. Rows with other columns would not fit it.
        (kind == backend::ROW_DESCRIPTION && !is_internal && !self.core.requests.note_columns(body))
            .then(|| ResponseAction::DropNode("the columns of the result have changed".to_owned()))
    }

    /// Called for each message while a statement that may change the session state is running. Returns an action if the message
    /// belongs to something that pgbalancer has added to the client's text, or to a result that it must change, such as that of
    /// `pg_backend_pid()`.
    #[inline(never)]
    fn adapt_result(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        kind: u8,
        body: &[u8],
    ) -> Option<ResponseAction> {
        let backend = ctx.pool.held(slot);
        if backend.internal_query().is_some()
            || backend.outstanding.front() == Some(&OutstandingRequest::FollowUp)
            || (kind == backend::DATA_ROW && backend.hides_rows())
        {
            return None;
        }
        let pid = backend.pid;
        if kind == backend::PARAMETER_STATUS && reports_startup_setting(ctx, &mut self.core, body) {
            return Some(ResponseAction::Drop);
        }
        if kind == backend::DATA_ROW {
            self.core.requests.note_lock_row(body);
        }
        adapt_process_call(ctx, &self.core.requests, pid, kind, body).map(|change| match change {
            ResultChange::ReplaceValue(value) => ResponseAction::ReplaceValue(value),
            ResultChange::Drop => ResponseAction::Drop,
        })
    }

    /// Counts a completed statement. If its command tag means that something has been committed, tells the other sessions before
    /// the client learns of it.
    fn on_command_complete(&mut self, ctx: &mut Ctx<'_>, node: NodeId, tag: &[u8]) {
        if self.core.requests.has_effects() {
            expect_follow_up(ctx, &self.core, node);
        }
        self.core.requests.count_rows(Some(backend::tag_rows(tag)));
        self.core.requests.complete_statement(ctx, tag);
        if tag == b"DROP DATABASE\0" {
            self.core.requests.on_database_dropped(ctx);
        }
        // PREPARE TRANSACTION commits nothing; COMMIT PREPARED counts as a write to any table.
        self.cache.announce_writes(
            ctx,
            &self.core.state,
            self.core.state.transaction().is_none() || tag == b"COMMIT\0",
        );
    }

    /// Handles ReadyForQuery, which ends the oldest request of the connection: a client request or an internal one.
    fn on_ready(&mut self, ctx: &mut Ctx<'_>, node: NodeId, slot: PoolSlot, body: &[u8]) -> ResponseAction {
        let backend = ctx.pool.held(slot);
        // A malformed status counts as unchanged.
        let status = backend::ready(body).unwrap_or(backend.tx);
        let (ended, skipped) = backend.on_ready(status);
        // A skipped Parse or Close was recorded when it was sent, and must be undone.
        if !skipped.is_empty() {
            self.core.state.prepared_mut().revert_skipped(Some(backend), skipped);
        }

        let shown = match ended {
            Some(OutstandingRequest::Internal(_)) => Vec::new(),
            _ => std::mem::take(&mut backend.results.shown_settings),
        };
        match ended {
            Some(OutstandingRequest::Internal(purpose)) => self.internal_query_done(ctx, slot, purpose),
            Some(OutstandingRequest::Sync { reply: Reply::Hide }) => {
                // The client has not sent this Sync, and expects no ReadyForQuery. Its sync group may now continue on
                // another node, unless the group has failed.
                self.finish_request(ctx, Some(node), status);
                self.chooser.allow_position_queries();
                ctx.client.wake();
                ResponseAction::Drop
            }
            None => ResponseAction::Drop,
            // `on_error` has withheld the error of a request that will run again, so its ReadyForQuery is withheld, too.
            Some(_) if self.failover.replay_after_read_only_error(ctx, &mut self.core, node) => {
                ResponseAction::Drop
            }
            Some(_) => {
                let parameters = report_shown_settings(ctx, &mut self.core, node, shown);
                self.finish_request(ctx, Some(node), status);
                let must_report_failure =
                    status == TxStatus::InTransaction && self.core.state.failed_on().is_some();
                if must_report_failure {
                    ResponseAction::ReportStatus
                } else if self.channels.must_hold_ready(&self.core.requests, status) {
                    ResponseAction::HoldReady
                } else if !parameters.is_empty() {
                    ResponseAction::AddParameters(parameters.into())
                } else {
                    ResponseAction::Forward
                }
            }
        }
    }

    /// Handles an ErrorResponse: forwards it, replaces it, or withholds it if the request is internal or will run again.
    fn on_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        body: &[u8],
        internal_query: Option<InternalQuery>,
    ) -> ResponseAction {
        // A malformed error has no fields, but still fails its request.
        let mut fields = backend::error(body).unwrap_or_default();
        let backend = ctx.pool.held(slot);

        // Sometimes pgbalancer must make a request fail on its server, so that the transaction fails there, too. It does that by
        // referring to a statement that does not exist. The client then gets the real reason instead of that 26000. We compare
        // the name because an earlier EXECUTE in the same text may have named another missing statement.
        let (has_changed_types, rejection) = match backend.outstanding.front() {
            Some(OutstandingRequest::ChangedTypes(name)) => (fields.reports_missing_statement(name), None),
            Some(OutstandingRequest::Rejection(body))
                if fields.sqlstate() == sqlstate::INVALID_SQL_STATEMENT_NAME =>
            {
                (false, Some(body.clone()))
            }
            _ => (false, None),
        };
        if has_changed_types {
            fields = CHANGED_TYPES;
        } else if (fields.sqlstate() == sqlstate::INVALID_SQL_STATEMENT_NAME && rejection.is_none())
            || fields.routine == CHANGED_TYPES.routine
        {
            // We can no longer trust the statements that this connection keeps: a function may have run DEALLOCATE ALL, or their
            // result types have changed. The latter can happen without any change of their names, for example with another
            // collation.
            backend.close_shared(0);
        }
        let own_error = if !has_changed_types && internal_query.is_none() {
            rejection.or_else(|| self.replacement_of_error(ctx, node, body, &fields))
        } else {
            None
        };
        if ctx.client.is_closed() {
            return ResponseAction::Drop;
        }
        if let Some(body) = &own_error {
            fields = backend::error(body).unwrap_or_default();
        }

        ctx.count_error(node, &fields);
        self.sequences.on_error(ctx, &fields);

        // Errors of pgbalancer's own messages are not for the client.
        let backend = ctx.pool.held(slot);
        if is_before_simple_query(backend) && !fields.is_fatal() {
            // After this error the server skips everything up to a Sync. The simple query behind it has none, so the client would
            // wait forever.
            return ResponseAction::DropNode(fields.to_string());
        }
        // An internal query is judged at its ReadyForQuery.
        if internal_query.is_some() {
            backend.results.fatal_error = fields.is_fatal().then(|| FatalError::new(body));
            backend.results.internal_error = Some(body.into());
            if fields.is_changed_result_type() {
                self.copies.on_rejected_description(ctx, &mut self.core, node);
            }
            return ResponseAction::Drop;
        }

        // Decide whether the request runs again, so that the client never sees this error. That is possible for a read that a
        // standby has cancelled for a conflict with recovery, and for a write that a former primary has rejected.
        let pid = backend.pid;
        let simple = matches!(backend.outstanding.front(), Some(OutstandingRequest::Query));
        if is_recovery_conflict(ctx, node, &fields)
            && on_recovery_conflict(ctx, &mut self.core, &self.chooser, node)
                == ConflictOutcome::RepeatedOnPrimary
        {
            return ResponseAction::RepeatOnPrimary;
        }
        let reported = own_error.as_deref().unwrap_or(body);
        let will_be_retried = self.failover.retry_read_only_error(ctx, &mut self.core, node, reported);
        if !will_be_retried {
            if repeat_for_missing_file(ctx, &mut self.core, &self.chooser, node, &fields) {
                return ResponseAction::RepeatOnPrimary;
            }
            ctx.client.log_error(node, pid, &fields, simple);
            self.core.count_failed_message(ctx, slot);
        }

        // Record what the error does to the connection.
        let backend = ctx.pool.held(slot);
        if fields.is_fatal() {
            // The server closes the connection now; the client is answered when it is closed.
            backend.results.fatal_error = Some(FatalError::new(body));
            self.core.servers.note_shutdown(node);
            return ResponseAction::Drop;
        }
        let skipped = backend.on_error();
        self.core.state.prepared_mut().revert_skipped(Some(backend), skipped);
        self.core.requests.note_error(node);
        if will_be_retried {
            return ResponseAction::Drop;
        }

        // The error is final, and the client gets it.
        let refusal = replace_refusal(ctx, &mut self.core, node, &fields);
        self.core.requests.fail_statement(ctx, node, fields.code);
        forget_description(ctx, &self.core);
        match refusal.or(own_error) {
            Some(body) => ResponseAction::ReplaceError(body),
            None if has_changed_types => ResponseAction::ReportChangedTypes,
            None => ResponseAction::Forward,
        }
    }

    /// Returns the body of the error that the client must get instead of the server's, if there is one. That can be the error of
    /// a failed attempt to prepare its statement, that of a time limit which pgbalancer enforces, or the server's error with a
    /// corrected position, if pgbalancer has inserted statements into the client's text.
    fn replacement_of_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        body: &[u8],
        fields: &ErrorFields<'_>,
    ) -> Option<Rc<[u8]>> {
        let of_prepare =
            self.core.state.prepared().error_of_failed_prepare(&self.core.requests, node, fields);
        of_prepare
            .or_else(|| self.limits.time_limit_error(ctx, fields))
            .or_else(|| with_original_position(ctx, &self.core, node, body))
    }

    /// Handles the ReadyForQuery of an internal query, and passes its result or error to the part of the session that has sent
    /// it.
    fn internal_query_done(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        purpose: InternalQuery,
    ) -> ResponseAction {
        if purpose == InternalQuery::Settings
            && let Some(error) = ctx.pool.held(slot).results.internal_error.take()
        {
            return ResponseAction::RefusedSetting(error);
        }
        match (end_internal_query(ctx, slot, purpose), purpose) {
            (Err(error), _) => return ResponseAction::DropNode(error),
            (Ok(error), InternalQuery::CatalogQuery) => {
                let answer = on_catalog_result(ctx, &mut self.core, slot, error.as_deref());
                self.on_answer(ctx, answer);
            }
            (Ok(error), InternalQuery::Prepare) => {
                self.copies.on_prepared(&mut self.core, ctx.pool.held(slot).node, error)
            }
            (Ok(_), _) => {}
        }
        ResponseAction::Drop
    }
}

/// Handles a CloseComplete, and returns whether the client gets it. A statement that the client has closed counts as gone
/// only now, because the server would have skipped the Close after an error.
fn on_close_complete(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> Reply {
    let close = core.servers.connection(ctx.pool, node).on_close_complete();
    if let Some(OutstandingRequest::Close { statement: Some((name, id)), reply: Reply::Forward, .. }) = &close
    {
        on_statement_closed(ctx, core, node, name, *id);
    }
    close.map_or(Reply::Forward, |close| close.reply())
}

/// Records a ParameterStatus, and decides whether the client gets it. `is_internal` is true if one of our own queries has
/// caused it.
fn on_parameter(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    body: &[u8],
    is_internal: bool,
) -> ResponseAction {
    let backend = core.servers.connection(ctx.pool, node);
    // A shared connection may report the `application_name` of another session.
    let is_foreign_name = core.state.settings().note_application_name(
        &core.requests,
        ctx.client.application_name(),
        backend,
        body,
    );
    if is_foreign_name && !is_internal {
        return ResponseAction::ReportApplicationName;
    }

    if !is_internal && !core.requests.has_effects() {
        // No statement of the session explains this change, so the server has reloaded its configuration. That may have changed
        // how literals are read, so drop the statements that the connection keeps for all sessions.
        backend.close_shared(0);
        let name = backend::parameter_status(body).map(|(name, _)| name).unwrap_or_default();
        if ctx.pool.logins.server_defaults.suspects_reload(name, ctx.shared.now) {
            ctx.shared.tasks.push(WorkerTask::CheckNodeRoles);
        }
    }
    let is_for_client = core.state.settings_mut().on_parameter(ctx, node, body, is_internal);
    if is_for_client { ResponseAction::Forward } else { ResponseAction::Drop }
}

/// Decides about a notification that arrives on the session's own connection. It is dropped if the shared listening
/// connection delivers the same one. Its sender is replaced if the client would otherwise be misled about who has sent it.
fn on_notification(ctx: &mut Ctx<'_>, core: &Core, slot: PoolSlot, body: &[u8]) -> ResponseAction {
    let pid = ctx.pool.held(slot).pid;
    if is_on_shared_channel(&core.state, body) {
        return ResponseAction::Drop;
    }
    ctx.note_notification();
    match ctx.client.notification_sender(pid, body) {
        Some(sender) => ResponseAction::ReplaceSender(sender),
        None => ResponseAction::Forward,
    }
}

/// True if an internal query makes the client's transaction fail, or rolls it back ahead of the client (`recovery_sql`). The
/// server reports the restored settings at that moment, and not again at the client's own ROLLBACK, so the client must get
/// those reports.
fn rolls_back_for_client(state: &ServerState, node: NodeId, purpose: InternalQuery) -> bool {
    let Some(tx) = state.transaction() else { return false };
    matches!(purpose, InternalQuery::FailTransaction | InternalQuery::Discard(_))
        && tx.failed_on().is_some()
        && tx.write_node() == Some(node)
}

/// True if the server is handling a message that pgbalancer has sent, without a Sync, ahead of a simple query or an
/// automatically prepared read.
fn is_before_simple_query(backend: &ServerConn) -> bool {
    use OutstandingRequest::{Begin, Close, Parse, Prelude, Prepare, Query};
    match backend.outstanding.front() {
        Some(Begin | Prelude) => true,
        Some(Close { reply: Reply::Hide, .. } | Parse { reply: Reply::Hide, .. } | Prepare { .. }) => {
            let end = backend.outstanding.iter().find(|it| it.ends_with_ready() || it.reply() == Reply::Hold);
            matches!(end, Some(Query | OutstandingRequest::Speculation))
        }
        _ => false,
    }
}

/// If `bytes` are the response to all outstanding messages of the connection, and contain nothing but a result, marks these
/// messages as answered.
///
/// Returns the client's part of the response, and its number of rows. That number is `None` if the portal was suspended.
#[inline(always)]
fn take_plain_response<'a>(
    backend: &mut ServerConn,
    bytes: &'a [u8],
    status: TxStatus,
) -> Option<(&'a [u8], Option<u64>)> {
    // pgbalancer has answered a deferred BEGIN already, so the server's response to it is cut off.
    let has_begun = matches!(backend.outstanding.front()?, OutstandingRequest::Begin);
    let bytes = if has_begun { bytes.strip_prefix(backend::BEGIN_RESPONSE)? } else { bytes };
    let is_from_client = |request: &OutstandingRequest| {
        request.is_client_request()
            || matches!(
                request,
                OutstandingRequest::Parse { reply: Reply::Forward, .. }
                    | OutstandingRequest::Describe { statement: None, reply: Reply::Forward }
            )
    };

    let mut rows = Some(0);
    // The queue is searched last, or each part of a long response would search it again.
    let is_plain = backend.stream.is_between_messages()
        && backend.results.shutdown_notice.is_none()
        && is_plain_answer(bytes, status, &mut rows)
        && backend.outstanding.iter().skip(usize::from(has_begun)).all(is_from_client);
    if !is_plain {
        return None;
    }

    backend.on_all_answered(status);
    Some((bytes, rows))
}

/// True if these are complete result messages followed by ReadyForQuery with this status. Counts their rows.
#[inline(always)]
fn is_plain_answer(bytes: &[u8], status: TxStatus, rows: &mut Option<u64>) -> bool {
    let Some((mut rest, end)) = bytes.split_last_chunk() else { return false };
    if status == TxStatus::Failed || *end != [backend::READY_FOR_QUERY, 0, 0, 0, 5, status.byte()] {
        return false;
    }

    while let Ok(Some(header)) = frame::header(rest)
        && matches!(
            header.kind,
            backend::PARSE_COMPLETE
                | backend::BIND_COMPLETE
                | backend::NO_DATA
                | backend::ROW_DESCRIPTION
                | backend::DATA_ROW
                | backend::COMMAND_COMPLETE
                | backend::PORTAL_SUSPENDED
        )
        && let Some((message, behind)) = rest.split_at_checked(header.length)
    {
        match header.kind {
            backend::COMMAND_COMPLETE => {
                *rows = rows.map(|rows| rows.wrapping_add(backend::tag_rows(frame::body(message))))
            }
            backend::PORTAL_SUSPENDED => *rows = None,
            _ => {}
        }
        rest = behind;
    }
    rest.is_empty()
}
