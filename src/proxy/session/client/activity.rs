//! Reports the activity of a session: statement log, counters, row in shared memory, process title.

use std::rc::Rc;
use std::time::Instant;

use thin_vec::ThinVec;

use super::Client;
use super::context::Ctx;
use super::protocol_log::ProtocolLogState;
use super::statistics::Statistics;
use crate::session::on_demand::OnDemand;
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields, Notice, TxStatus};
use base::wire::sqlstate;
use base::{log, sys};
use routing::route::adaptive::ChoiceReason;
use sql::{ParseOutcome, ParsedQuery};
use state::config::{Config, LogBackendMessages};
use state::shm::{SessionRow, SessionStatus, TrafficCounts};

/// Maximum length of a statement that is logged with its error.
pub(crate) const MAX_LOGGED: usize = 1024;
/// Maximum length of a statement that is logged as slow.
const MAX_SLOW: usize = 64 * 1024;
/// Maximum number of log records that wait for the end of a server message.
const MAX_PENDING_NOTICES: usize = 100;
/// Maximum length of the command name in the process title; no SQL command is longer.
const LONGEST_COMMAND: usize = 16;
/// Process title of a worker without a client.
pub(super) const IDLE_TITLE: &str = "wait for connection request";

/// What the session reports of itself.
#[derive(Default)]
pub(crate) struct Activity {
    /// Start of the statement sent last, logged with its error.
    pub(super) last_statement: Vec<u8>,
    /// Counters in shared memory for the session's user and database.
    pub(super) counts: TrafficCounts,
    pub(super) statistics: Statistics,
    /// Time since which the next statement waits for a server.
    pub(super) wait_start: Option<Instant>,
    /// How the node for the next statement was chosen.
    pub(super) choice: Option<(NodeId, ChoiceReason)>,
    /// Client identity for the log prefix; owned by the log while the session runs.
    log_identity: Option<Rc<log::Client>>,
    /// Log records for the client, held back while a server message is incomplete.
    pending_notices: ThinVec<log::ClientNotice>,
    pub(super) protocol_log: OnDemand<ProtocolLogState>,
}

impl Client {
    /// Shows the running command in the process title.
    fn show_command(&self) {
        let mut shown = [0; LONGEST_COMMAND];
        let text = skip_comments(&self.activity.last_statement);
        let word = text.iter().take_while(|byte| byte.is_ascii_alphabetic());
        let length = shown.iter_mut().zip(word).map(|(to, byte)| *to = byte.to_ascii_uppercase()).count();
        let command = shown.get(..length).and_then(|word| std::str::from_utf8(word).ok()).unwrap_or_default();
        sys::title::set_end(
            self.identity.title_length.into(),
            if command.is_empty() { "active" } else { command },
        );
    }

    pub(crate) fn log_error(&self, node: NodeId, pid: i32, fields: &ErrorFields<'_>, simple: bool) {
        let form = if simple { "pool_send_and_wait" } else { "Parse" };
        let statement =
            self.activity.last_statement.get(..MAX_LOGGED).unwrap_or(&self.activity.last_statement);
        let statement = String::from_utf8_lossy(statement);
        let message = String::from_utf8_lossy(fields.message);
        base::log!(
            Log,
            "{form}: Error or notice message from backend: DB node id: {node} backend pid: {pid} \
             statement: \"{statement}\" message: \"{message}\""
        );
    }

    /// Logs a statement that could not be parsed, once for each cached text.
    /// The server reports the error to the client, unless the syntax is newer than the grammar.
    pub(crate) fn log_unparsed(&self, query: &ParsedQuery, text: &[u8]) {
        if query.parse == ParseOutcome::Failed && !query.is_logged.replace(true) {
            let text = String::from_utf8_lossy(text);
            let client = self.client_address();
            base::log!(Log, "Unable to parse the query: \"{text}\" from client {client}");
        }
    }

    /// Logs the new connection; `name`: the client's host name, if it was looked up.
    pub(crate) fn log_connection(&mut self, config: &Config, name: Option<String>) {
        self.identity.awaits_host_name = false;
        if let Some(name) = name {
            self.identity.host_name.replace_with(Some(name));
        }
        if config.log_connections {
            log::Line::new(log::Level::Log, "new connection received")
                .detail(format!("connecting {}", self.origin()))
                .emit();
        }
    }

    /// True if log records wait for `send_notices`.
    pub(crate) fn has_pending_notices(&self) -> bool {
        !self.activity.pending_notices.is_empty()
    }

    /// Returns the start of the statement that was sent last.
    pub(crate) fn last_statement(&self) -> &[u8] {
        &self.activity.last_statement
    }

    /// Exchanges the identity for the log prefix with that of the log, before and after each step.
    #[inline]
    pub(crate) fn exchange_log_identity(&mut self) {
        log::exchange_client(&mut self.activity.log_identity);
    }
}

impl Ctx<'_> {
    /// Logs a statement of the client (`log_statement`).
    pub(crate) fn log_statement(&self, text: &[u8]) {
        if self.config.log_statement {
            base::log!(Log, "statement: {}", String::from_utf8_lossy(text));
        }
    }

    /// Sets the status that SHOW POOL_PROCESSES displays, according to the transaction status.
    #[inline(always)]
    pub(crate) fn update_status(&self, transaction: TxStatus) {
        let status = match transaction {
            TxStatus::Idle => SessionStatus::Idle,
            _ => SessionStatus::IdleInTransaction,
        };
        self.set_status(status);
    }

    #[inline(always)]
    pub(crate) fn set_status(&self, status: SessionStatus) {
        let segment = self.shared.segment;
        let worker = self.shared.worker;
        let slot = self.client.slot().index();
        segment.sessions.set_status(worker, slot, status);
        if self.client.identity.title_length > 0 {
            let state = match status {
                SessionStatus::WaitForConnection => return sys::title::set(IDLE_TITLE),
                SessionStatus::Connecting => "authentication",
                SessionStatus::Idle => "idle",
                SessionStatus::IdleInTransaction => "idle in transaction",
                SessionStatus::ExecuteCommand => return self.client.show_command(),
                SessionStatus::AwaitingPrimary
                | SessionStatus::AwaitingConnection
                | SessionStatus::AwaitingPermit
                | SessionStatus::Paused => "waiting",
            };
            sys::title::set_end(self.client.identity.title_length.into(), state);
        }
    }

    /// Handles the client's host name, which may arrive later than the client.
    pub(crate) fn on_host_name(&mut self, name: &str) {
        self.client.log_connection(&self.config, Some(name.to_owned()));
        if log::has_client() {
            self.set_log_identity();
        }
        if self.client.is_active() {
            let row = self.shared.segment.sessions.get(self.shared.worker, self.client.slot().index());
            self.write_row(row.status, row.balance_node());
        }
    }

    /// Sets the client identity for the log prefix and the process title.
    pub(crate) fn set_log_identity(&mut self) {
        let user = self.client.user().to_owned();
        let database = self.client.key().database.clone();
        let host = self.client.host().into_owned();
        if self.config.sessions_per_child == 1 {
            let title = format!("{user} {database} {} ", self.client.client_address());
            sys::title::set(&title);
            self.client.identity.title_length = u16::try_from(title.len()).unwrap_or(u16::MAX);
        }
        let application = self.client.sent_application_name().to_string();
        let client = Rc::new(log::Client { application, user, database, host });
        log::set_client(Some(self.pool.known.clients.share(client)));
    }

    /// Keeps the start of a statement, to report it, and to log it with its error.
    pub(crate) fn set_last_statement(&mut self, text: &[u8]) {
        let limit = if self.config.log_min_duration_statement.is_some() { MAX_SLOW } else { MAX_LOGGED };
        let text = text.get(..limit).unwrap_or(text);
        // Clients often repeat a prepared statement.
        if self.client.activity.last_statement != text {
            self.client.activity.last_statement.clear();
            self.client.activity.last_statement.extend_from_slice(text);
            let shown = text.get(..MAX_LOGGED).unwrap_or(text);
            self.shared.segment.sessions.set_statement(self.shared.worker, self.client.slot().index(), shown);
        }
    }

    /// Sends log records to the client (`client_min_messages`).
    /// Not before its session has started, and not within another message.
    pub(crate) fn send_notices(&mut self, notices: Vec<log::ClientNotice>, is_mid_message: bool) {
        if !self.client.is_active() {
            return;
        }
        self.client.activity.pending_notices.extend(notices);
        self.client.activity.pending_notices.truncate(MAX_PENDING_NOTICES);
        if is_mid_message || self.client.activity.pending_notices.is_empty() {
            return;
        }
        let mut out = Vec::new();
        for log::ClientNotice { level, text, detail, hint } in self.client.activity.pending_notices.drain(..)
        {
            let notice = Notice {
                severity: level.label(),
                code: if level == log::Level::Warning {
                    sqlstate::WARNING
                } else {
                    sqlstate::SUCCESSFUL_COMPLETION
                },
                message: &text,
                detail: detail.as_deref(),
                hint: hint.as_deref(),
            };
            backend::put_notice(&mut out, &notice);
        }
        self.send(&out);
    }

    /// Writes the session's row in shared memory.
    pub(crate) fn write_row(&self, status: SessionStatus, balance_node: Option<NodeId>) {
        let here = self.shared.now.duration_since(self.client.identity.started).as_secs();
        let mut row = SessionRow {
            status,
            user: self.client.user().into(),
            system_user: self.client.credentials.system_user.as_deref().unwrap_or_default().into(),
            database_id: self.client.key().database_id(),
            database: self.client.key().database.as_str().into(),
            application: self.client.sent_application_name().into(),
            client_host: (&*self.client.host()).into(),
            client_port: u32::from(self.client.peer().port()),
            connected_at: self.shared.clock.unix_now.saturating_sub(here),
            number: self.client.number(),
            admission: self.client.identity.admission,
            ..SessionRow::default()
        };
        row.set_key(self.client.identity.cancel_key.0, &self.client.identity.cancel_key.1);
        row.set_balance_node(balance_node);
        self.shared.segment.sessions.set(self.shared.worker, self.client.slot().index(), &row);
    }
}

/// Logs an internal statement, as pgpool-II does.
pub(crate) fn log_internal(config: &Config, node: NodeId, pid: i32, text: &str) {
    if config.log_per_node_statement {
        base::log!(Log, "DB node id: {} backend pid: {} statement: {}", node, pid, text);
    }
}

/// Skips comments before a statement; the result is empty if a comment exceeds the text that is kept.
fn skip_comments(mut text: &[u8]) -> &[u8] {
    loop {
        text = text.trim_ascii_start();
        let Some(comment) = text.strip_prefix(b"/*") else { return text };
        let end = comment.windows(2).position(|end| end == b"*/");
        text = end.and_then(|end| comment.get(end + 2..)).unwrap_or_default();
    }
}

/// True if the log shows single messages, or the server process of each statement.
pub(crate) fn logs_messages(config: &Config) -> bool {
    config.log_client_messages
        || config.log_per_node_statement
        || config.notice_per_node_statement
        || config.log_backend_messages != LogBackendMessages::None
}
