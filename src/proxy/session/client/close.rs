//! Ends a session. Any step may decide that; the loop then releases what the session has, and closes the socket.

use super::Client;
use super::activity::IDLE_TITLE;
use super::context::Ctx;
use super::input::Input;
use crate::session::halt::ErrorReply;
use crate::session::worker_state::WorkerTask;
use base::net::ConnId;
use base::wire::backend::{self, Notice};
use base::wire::error_origin::ErrorCode;
use base::wire::sqlstate;
use base::{log, sys};
use state::shm::{Admission, LoginRefusal, RefusedClient, SessionRow, SessionStatus};

impl Client {
    fn log_disconnection(&self, ctx: &Ctx<'_>) {
        let time = ctx.shared.now.duration_since(self.identity.started);
        let seconds = time.as_secs();
        // pgpool-II prints missing names as C prints a null pointer.
        let (user, database) = match self.user() {
            "" => ("(null)", "(null)"),
            user => (user, self.identity.key.database.as_str()),
        };
        base::log!(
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

    /// Ends the session at the end of this step. The first reason counts.
    #[cold]
    pub(crate) fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(Box::new(ending));
    }

    /// Tells the operator more about a refused login than the error for the client does.
    pub(crate) fn explain_refusal(&mut self, reason: LoginRefusal) {
        self.credentials.refusal = Some(reason);
    }

    /// Lets the session handle its buffered messages although its socket is closed. Their responses are discarded.
    pub(crate) fn finish_input_without_socket(&mut self) {
        self.conn = ConnId::NONE;
        if self.end_input() {
            self.append_terminate();
        }
    }

    /// False if the session outlives the connection of its client.
    pub(crate) fn is_connected(&self) -> bool {
        self.conn != ConnId::NONE
    }

    /// True if other sessions may get the server connections. As in pgpool-II, that needs a Terminate of the client.
    pub(crate) fn has_terminated(&self) -> bool {
        matches!(self.ending.as_deref(), Some(Ending::Terminate)) && !self.input.has_ended
    }
}

impl Ctx<'_> {
    /// Sends a FATAL error and ends the session.
    pub fn fatal<'a>(&mut self, code: impl Into<ErrorCode<'a>>, message: &str) {
        self.fatal_with(code, message, None, None);
    }

    pub(crate) fn fatal_with<'a>(
        &mut self,
        code: impl Into<ErrorCode<'a>>,
        message: &str,
        detail: Option<&str>,
        hint: Option<&str>,
    ) {
        let ErrorCode { sqlstate: code, origin } = code.into();
        let mut out = Vec::new();
        backend::put_error_from(&mut out, &Notice { severity: "FATAL", code, message, detail, hint }, origin);
        self.count_own_error();
        log_fatal(message, detail, hint);
        self.client.end(Ending::Message(out));
    }

    /// Sends this error and ends the session.
    pub(crate) fn end_with_error(&mut self, error: &ErrorReply) {
        if let ErrorReply::Fatal { message, detail, .. } = error {
            log_fatal(message, detail.as_deref(), None);
        }
        let mut out = Vec::new();
        error.put(&mut out);
        self.count_own_error();
        let is_login = self.client.stage.is_none();
        self.client.end(if is_login { Ending::Message(out) } else { Ending::FailedRequest(out) });
    }

    /// Like `fatal`, but the worker sends the error after `auth_failure_delay`; the session ends at once.
    pub(crate) fn fatal_later(&mut self, code: ErrorCode<'_>, message: &str) {
        if self.config.auth_failure_delay.is_zero() {
            return self.fatal(code, message);
        }
        let mut bytes = Vec::new();
        let notice = Notice { severity: "FATAL", code: code.sqlstate, message, detail: None, hint: None };
        backend::put_error_from(&mut bytes, &notice, code.origin);
        self.count_own_error();
        log_fatal(message, None, None);
        self.client.end(Ending::DelayedMessage(bytes));
    }

    /// Counts and logs a login that ends with an error, of pgbalancer or of a server.
    #[cold]
    fn note_refused_login(&self) {
        let Some(Ending::Message(bytes) | Ending::DelayedMessage(bytes)) = self.client.ending.as_deref()
        else {
            return;
        };
        let [backend::ERROR_RESPONSE, _, _, _, _, body @ ..] = bytes.as_slice() else { return };
        let code = backend::error(body).unwrap_or_default().code;
        let key = self.client.key();
        let reason = self
            .client
            .credentials
            .used()
            .and_then(|it| it.refusal)
            .unwrap_or_else(|| LoginRefusal::of(code));
        // A port scan is no login, and a shutdown is no refusal. A limit may apply before the user is known.
        if (key.user.is_empty() && reason != LoginRefusal::Limit)
            || code == sqlstate::ADMIN_SHUTDOWN.as_bytes()
        {
            return;
        }
        let client = RefusedClient {
            host: self.client.peer().host().as_str().into(),
            user: key.user.as_str().into(),
            database: key.database.as_str().into(),
        };
        self.shared.segment.refused_logins.count(reason, &client);
        // The address comes before the names that the client has chosen, for tools such as fail2ban.
        let RefusedClient { host, user, database } = client;
        base::log!(
            Log,
            "login refused: host={host} user={user:?} database={database:?}: {}",
            reason.describe()
        );
    }

    /// Closes the socket of a session that has ended.
    pub(crate) fn close_socket(&mut self, is_mid_message: bool) {
        let client = self.client.conn;
        if self.client.stage.is_none() {
            self.note_refused_login();
        }
        match self.client.ending.as_deref() {
            Some(Ending::Message(bytes) | Ending::DelayedMessage(bytes)) => self.group_error_in(bytes, 0),
            Some(Ending::FailedRequest(bytes)) => self.group_error_in(bytes, self.last_fingerprint()),
            _ => {}
        }
        match self.client.ending.replace(Box::new(Ending::Lost)).map(|ending| *ending) {
            // The client may still read the last response.
            Some(Ending::Terminate) if self.wire.queued(client) > 0 => self.wire.close_when_sent(client),
            Some(Ending::Terminate | Ending::Abort) => self.wire.close(client),
            Some(Ending::Message(bytes) | Ending::FailedRequest(bytes)) => {
                if !is_mid_message {
                    self.wire.send(client, &bytes);
                }
                self.wire.close_when_sent(client);
            }
            Some(Ending::DelayedMessage(bytes)) => self.shared.tasks.push(WorkerTask::SendErrorLater {
                client,
                from: self.client.peer().ip(),
                bytes,
            }),
            Some(Ending::Lost) | None => {}
        }
        self.client.log_repeated_messages();
        if self.client.identity.awaits_host_name {
            self.client.log_connection(&self.config, None);
        }
        if self.config.log_disconnections {
            self.client.log_disconnection(self);
        }
    }

    /// Lets a session go on after `close_socket`. Reports show it as abandoned, and the limits for clients ignore it.
    pub(crate) fn continue_without_client(&mut self) {
        let client = &mut *self.client;
        client.ending = None;
        client.conn = ConnId::NONE;
        client.input = Input::new(self.shared.now);
        client.identity.admission = Admission::Out;
        // The next client of the worker gets the process title.
        if std::mem::take(&mut client.identity.title_length) > 0 {
            sys::title::set(IDLE_TITLE);
        }
        self.shared.position_queries.withdraw(client.slot);
        self.shared.spare_slots.add_abandoned(client.slot);
        self.write_row(SessionStatus::ExecuteCommand, None);
    }

    /// Clears the row of a session that has ended.
    pub(crate) fn clear_row(&self) {
        self.set_status(SessionStatus::WaitForConnection);
        let segment = self.shared.segment;
        let worker = self.shared.worker;
        let slot = self.client.slot.index();
        segment.sessions.set(worker, slot, &SessionRow::default());
        // Another user may get the slot.
        segment.sessions.set_statement(worker, slot, b"");
        segment.sessions.set_fingerprint(worker, slot, 0);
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

/// How a session ends.
pub(crate) enum Ending {
    /// The client has sent Terminate.
    Terminate,
    /// The client gets these bytes, unless it has received only a part of a server message.
    Message(Vec<u8>),
    /// Like `Message`, but the statistics count the error for the client's last statement.
    FailedRequest(Vec<u8>),
    /// The worker sends these bytes after `auth_failure_delay`.
    DelayedMessage(Vec<u8>),
    /// The socket is closed at once.
    Abort,
    /// The socket is closed already.
    Lost,
}
