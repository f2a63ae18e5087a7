//! Ends a session, and sends errors that pgbalancer raises itself.

use super::identity::ClientIdentity;
use crate::log;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::query::NO_NODE_AVAILABLE;
use crate::session::replicated::Replication;
use crate::session::{Session, SessionPhase};
use crate::shm::SessionStatus;
use crate::wire::backend::{self, Notice, TxStatus};
use crate::wire::frame::{self, Header};

/// Error for a statement that is not executed.
pub(crate) enum ErrorReply {
    /// SQLSTATE and text.
    Local(&'static str, String),
    /// Complete ErrorResponse, usually of a server.
    FromServer(Vec<u8>),
}

impl ErrorReply {
    /// Error if no node can run the statement.
    pub(crate) fn no_node_available() -> ErrorReply {
        ErrorReply::Local("57P03", NO_NODE_AVAILABLE.to_owned())
    }

    /// Error of pgbalancer that may have a DETAIL.
    pub(crate) fn with_detail(code: &str, message: &str, detail: Option<&str>) -> ErrorReply {
        let mut frame = Vec::new();
        backend::put_error(&mut frame, &Notice { severity: "ERROR", code, message, detail, hint: None });
        ErrorReply::FromServer(frame)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match self {
            ErrorReply::Local(code, message) => {
                let notice = Notice { severity: "ERROR", code, message, detail: None, hint: None };
                backend::put_error(out, &notice);
            }
            ErrorReply::FromServer(frame) => out.extend_from_slice(frame),
        }
    }
}

impl ClientIdentity {
    fn log_disconnection(&self, ctx: &Ctx<'_>) {
        let time = ctx.shared.now.duration_since(self.started);
        let seconds = time.as_secs();
        // pgpool-II prints missing names as C prints a null pointer.
        let (user, database) = match self.key.user.as_str() {
            "" => ("(null)", "(null)"),
            user => (user, self.key.database.as_str()),
        };
        crate::log!(
            Log,
            "frontend disconnection: session time: {}:{:02}:{:02}.{:03} user={} database={} {}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60,
            time.subsec_millis(),
            user,
            database,
            self.origin()
        );
    }
}

impl Session {
    /// Handles a Terminate message.
    pub(crate) fn on_terminate_message(&mut self, ctx: &mut Ctx<'_>) {
        // As in pgpool-II, the server connections of a client that sends no Terminate are not reused.
        self.end_session(ctx, !self.input.has_ended);
        if ctx.wire.queued(self.client) > 0 {
            // The client may still read the last response.
            ctx.wire.close_when_sent(self.client);
        } else {
            ctx.wire.close(self.client);
        }
    }

    /// True if the client must get responses before a Terminate ends the session. PostgreSQL reads that
    /// message only after it has completed the earlier ones.
    pub(crate) fn must_answer_before_end(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.requests.copy_in().is_some() {
            return false;
        }
        self.requests.outstanding() > 0
            || self
                .requests
                .batch_node()
                .is_some_and(|node| !self.requests.query_failed() && !self.is_batch_answered(ctx, node))
    }

    /// Closes the connection that brought a cancel request, now that it is done; the client waits for that. A session
    /// that has cancelled its own statement continues.
    pub fn on_cancel_done(&mut self, ctx: &mut Ctx<'_>) {
        if matches!(self.phase, SessionPhase::Cancelling) {
            self.on_terminate_message(ctx);
        } else {
            self.on_statement_cancelled(ctx);
        }
    }

    /// Handles a client connection that was closed without Terminate.
    pub fn on_client_closed(&mut self, ctx: &mut Ctx<'_>) {
        if self.replication.used_mut().is_some_and(Replication::must_complete_request) {
            return;
        }
        self.end_session(ctx, false);
    }

    /// Ends the session with a FATAL error, at shutdown or after a timeout.
    pub fn terminate(&mut self, ctx: &mut Ctx<'_>, code: &str, message: &str) {
        self.fatal(ctx, code, message);
    }

    /// Sends a FATAL error and ends the session.
    pub(crate) fn fatal(&mut self, ctx: &mut Ctx<'_>, code: &str, message: &str) {
        self.fatal_with(ctx, code, message, None, None);
    }

    pub(crate) fn fatal_with(
        &mut self,
        ctx: &mut Ctx<'_>,
        code: &str,
        message: &str,
        detail: Option<&str>,
        hint: Option<&str>,
    ) {
        let mut out = Vec::new();
        backend::put_error(&mut out, &Notice { severity: "FATAL", code, message, detail, hint });
        log_fatal(message, detail, hint);
        self.send_and_close(ctx, &out);
    }

    /// Like `fatal`, but the worker sends the error after `auth_failure_delay`; the session ends at once.
    pub(crate) fn fatal_later(&mut self, ctx: &mut Ctx<'_>, code: &str, message: &str) {
        if ctx.config.auth_failure_delay.is_zero() {
            return self.fatal(ctx, code, message);
        }
        let mut bytes = Vec::new();
        let notice = Notice { severity: "FATAL", code, message, detail: None, hint: None };
        backend::put_error(&mut bytes, &notice);
        log_fatal(message, None, None);
        self.end_session(ctx, false);
        let task = WorkerTask::SendErrorLater { client: self.client, from: self.identity.peer.ip(), bytes };
        ctx.shared.tasks.push(task);
    }

    /// Sends these bytes and ends the session. Nothing is sent within an incomplete server message.
    pub(crate) fn send_and_close(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        if !self.servers.is_mid_message(ctx) {
            ctx.wire.send(self.client, bytes);
        }
        self.end_session(ctx, false);
        ctx.wire.close_when_sent(self.client);
    }

    /// Ends the session and releases its server connections; `polite`: they may be reused.
    pub(crate) fn end_session(&mut self, ctx: &mut Ctx<'_>, can_reuse_servers: bool) {
        if matches!(self.phase, SessionPhase::Closed) {
            return;
        }
        self.activity.log_repeated_messages();
        self.stop_waiting_for_connection(ctx.pool);
        self.leave_channels(ctx);
        if self.identity.awaits_host_name {
            self.log_connection(&ctx.config, None);
        }
        self.phase = SessionPhase::Closed;
        if !self.requests.is_all_answered() {
            self.mark_writes_uncertain(ctx);
        }
        if let Some(mut session) = self.replicated() {
            session.commit_on_main_node(ctx);
        }
        ctx.shared.snapshot_lock.release(self.slot);
        if let Some(write_node) = self.transaction.as_ref().and_then(|tx| tx.write_node) {
            self.count_transaction(ctx, write_node, false);
        }
        for link in std::mem::take(&mut self.servers.links) {
            // A batch without its Sync still has outstanding responses.
            let clean = can_reuse_servers
                && !link.opening
                && self.requests.batch_node() != Some(link.node)
                && self.can_reset(ctx, &link);
            ctx.pool.release(ctx.wire, link.pool_slot, clean, ctx.shared.now);
        }
        if ctx.config.log_disconnections {
            self.identity.log_disconnection(ctx);
        }
        self.input.bytes = Vec::new();
        (self.login.proved_secret, self.login.auth_query_secret) = (None, None);
        self.identity.cancel_key.1.clear();
        self.set_status(ctx, SessionStatus::WaitForConnection);
        self.clear_row(ctx);
    }

    fn clear_row(&self, ctx: &mut Ctx<'_>) {
        let empty = crate::shm::SessionRow::default();
        let (segment, worker, slot) = (ctx.shared.segment, ctx.shared.worker, self.slot.index());
        segment.set_session(worker, slot, &empty);
        // Another user may get the slot.
        segment.set_session_statement(worker, slot, b"");
    }

    /// Answers a simple query with an error and ReadyForQuery.
    pub(crate) fn reject_query(&mut self, ctx: &mut Ctx<'_>, refusal: ErrorReply) {
        self.requests.end_response();
        self.fail_transaction(ctx);
        let status = self.status();
        self.send_to_client(ctx, |out| {
            refusal.put(out);
            backend::put_ready(out, status);
        });
    }

    /// Answers an extended query with an error; further messages are skipped until Sync.
    pub(crate) fn reject_until_sync(&mut self, ctx: &mut Ctx<'_>, refusal: ErrorReply) {
        self.requests.end_response();
        self.fail_transaction(ctx);
        self.send_to_client(ctx, |out| refusal.put(out));
        self.requests.begin_skipping();
    }

    /// Answers the waiting message at the head of the input with an error.
    pub(crate) fn reject_waiting_message(&mut self, ctx: &mut Ctx<'_>, refusal: ErrorReply) {
        if self.replication.is_script_waiting()
            && let Some(mut session) = self.replicated()
        {
            session.reject_script(ctx, refusal);
            return self.wake();
        }
        if !self.input.is_blocked() || self.input.bytes.is_empty() {
            return;
        }
        if let Some(console) = self.console.used_mut() {
            console.pending_command = None;
        }
        self.servers.shared_pooling.end_wait();
        if let Ok(Some(header)) = frame::header(&self.input.bytes) {
            let mut input = std::mem::take(&mut self.input.bytes);
            let received = self.input.skip_or_stream(header, &input, None);
            input.drain(..received);
            self.input.bytes = input;
            self.activity.on_client_message_done();
            self.consume_bytes(received);
            self.reject_message(ctx, header, refusal);
            self.wake();
        }
    }

    /// Answers a message with an error, by the rules of its query protocol.
    pub(super) fn reject_message(&mut self, ctx: &mut Ctx<'_>, header: Header, refusal: ErrorReply) {
        match header.kind {
            b'Q' | b'F' => self.reject_query(ctx, refusal),
            _ => self.reject_until_sync(ctx, refusal),
        }
    }

    /// Sends messages of pgbalancer to the client.
    pub(crate) fn send_to_client(&self, ctx: &mut Ctx<'_>, put: impl FnOnce(&mut Vec<u8>)) {
        let mut out = Vec::new();
        put(&mut out);
        ctx.wire.send(self.client, &out);
    }

    pub(crate) fn send_ready_for_query(&mut self, ctx: &mut Ctx<'_>, status: TxStatus) {
        self.send_to_client(ctx, |out| backend::put_ready(out, status));
    }
}

/// Logs a FATAL error; the log prefix identifies the client.
fn log_fatal(message: &str, detail: Option<&str>, hint: Option<&str>) {
    let mut line = log::Line::new(log::Level::Fatal, message);
    if let Some(detail) = detail {
        line = line.detail(detail);
    }
    if let Some(hint) = hint {
        line = line.hint(hint);
    }
    line.emit();
}
