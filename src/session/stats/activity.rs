//! Reports the activity of a session: statement log, counters, row in shared memory, process title.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use thin_vec::ThinVec;

use super::protocol_log::ProtocolLogState;
use crate::config::{Config, LogBackendMessages};
use crate::log;
use crate::pool::{Checkout, IdleFilter, Phase};
use crate::route::adaptive::Choice;
use crate::route::{CounterClass, statement_class};
use crate::session::client::ClientIdentity;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::on_demand::OnDemand;
use crate::session::server::Servers;
use crate::session::state::PinnedState;
use crate::session::{Session, SessionPhase};
use crate::shm::{SessionCount, SessionRow, SessionStatus, TrafficCounts};
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement};
use crate::sys;
use crate::types::NodeId;
use crate::wire::backend::{self, ErrorFields, Notice, TxStatus};

/// Maximum length of a statement that is logged with its error.
pub(crate) const MAX_LOGGED: usize = 1024;
/// As above for slow statements, if these are logged.
const MAX_SLOW: usize = 64 * 1024;
/// Maximum number of log records that wait for the end of a server message.
const MAX_PENDING_NOTICES: usize = 100;
/// Maximum length of the command name in the process title; no SQL command is longer.
const LONGEST_COMMAND: usize = 16;

/// What the session reports of itself.
#[derive(Default)]
pub(crate) struct Activity {
    /// Start of the statement sent last, logged with its error.
    pub(crate) last_statement: Vec<u8>,
    /// Counters in shared memory for the session's user and database.
    pub(super) counts: TrafficCounts,
    /// Time since which the next statement waits for a server.
    pub(super) wait_start: Option<Instant>,
    /// How the node for the next statement was chosen.
    pub(super) choice: Option<Choice>,
    /// Length of the process title before the status, if the process serves one session only.
    pub(crate) title_length: usize,
    /// Client identity for the log prefix; owned by the log while the session runs.
    pub(crate) log_identity: Option<Rc<log::Client>>,
    /// Log records for the client, held back while a server message is incomplete.
    pub(crate) pending_notices: ThinVec<log::ClientNotice>,
    pub(crate) protocol_log: OnDemand<ProtocolLogState>,
}

/// Logs an internal statement, as pgpool-II does.
pub(crate) fn log_internal(config: &Config, node: NodeId, pid: i32, text: &str) {
    if config.log_per_node_statement {
        crate::log!(Log, "DB node id: {} backend pid: {} statement: {}", node, pid, text);
    }
}

impl ClientIdentity {
    pub(crate) fn application_name(&self) -> Option<&str> {
        self.application_name.as_deref()
    }

    /// Returns the client's host and port.
    pub(crate) fn client_address(&self) -> String {
        self.peer.format_with_port(&self.host())
    }

    /// As above, in the format of the connection log.
    pub(crate) fn origin(&self) -> String {
        match self.peer.port() {
            0 => format!("host={}", self.host()),
            port => format!("host={} port={port}", self.host()),
        }
    }
}

impl Activity {
    /// Shows the running command in the process title.
    fn show_command(&self) {
        let mut shown = [0; LONGEST_COMMAND];
        let text = skip_comments(&self.last_statement);
        let word = text.iter().take_while(|byte| byte.is_ascii_alphabetic());
        let length = shown.iter_mut().zip(word).map(|(to, byte)| *to = byte.to_ascii_uppercase()).count();
        let command = shown.get(..length).and_then(|word| std::str::from_utf8(word).ok()).unwrap_or_default();
        sys::title::set_end(self.title_length, if command.is_empty() { "active" } else { command });
    }

    pub(crate) fn log_error(&self, node: NodeId, pid: i32, fields: &ErrorFields<'_>, simple: bool) {
        let form = if simple { "pool_send_and_wait" } else { "Parse" };
        let statement = self.last_statement.get(..MAX_LOGGED).unwrap_or(&self.last_statement);
        let (statement, message) =
            (String::from_utf8_lossy(statement), String::from_utf8_lossy(fields.message));
        crate::log!(
            Log,
            "{form}: Error or notice message from backend: DB node id: {node} backend pid: {pid} \
             statement: \"{statement}\" message: \"{message}\""
        );
    }
}

impl Servers {
    /// True if the client has received only a part of a server message: no other may be sent now.
    pub(crate) fn is_mid_message(&self, ctx: &Ctx<'_>) -> bool {
        self.links
            .iter()
            .any(|link| ctx.pool.peek(link.pool_slot).is_some_and(|it| it.stream.is_mid_message()))
    }
}

impl Session {
    /// Logs a statement of the client (`log_statement`).
    pub(crate) fn log_statement(&self, ctx: &Ctx<'_>, text: &[u8]) {
        if ctx.config.log_statement {
            crate::log!(Log, "statement: {}", String::from_utf8_lossy(text));
        }
    }

    /// Logs a statement that could not be parsed, once for each cached text.
    /// The server reports the error to the client, unless the syntax is newer than the grammar.
    pub(crate) fn log_unparsed(&self, query: &ParsedQuery, text: &[u8]) {
        if query.parse == ParseOutcome::Failed && !query.is_logged.replace(true) {
            let (text, client) = (String::from_utf8_lossy(text), self.identity.client_address());
            crate::log!(Log, "Unable to parse the query: \"{text}\" from client {client}");
        }
    }

    /// Logs a message that is being sent to a node. `form`: the kind of message; empty for simple queries.
    pub(crate) fn log_sent_message(&mut self, ctx: &mut Ctx<'_>, node: NodeId, form: &str, text: &[u8]) {
        if ctx.config.log_per_node_statement {
            let pid = self.servers.backend(ctx, node).map_or(0, |backend| backend.pid);
            let text = String::from_utf8_lossy(text);
            crate::log!(Log, "DB node id: {} backend pid: {} statement: {}{}", node, pid, form, text);
        }
        if ctx.config.notice_per_node_statement {
            let text = format!("DB node id: {node} statement: {form}{}", String::from_utf8_lossy(text));
            let notice = log::ClientNotice { level: log::Level::Notice, text, detail: None, hint: None };
            self.send_notices(ctx, vec![notice]);
        }
    }

    pub(crate) fn count_statement(&self, ctx: &mut Ctx<'_>, node: NodeId, query: &ParsedQuery) {
        let counters = ctx.shared.segment.counters(ctx.shared.worker, node);
        let class = query.statements.first().map_or(CounterClass::Other, statement_class);
        let counter = match class {
            CounterClass::Select => {
                if ctx.shared.view.primary == Some(node) {
                    ctx.shared.segment.count_primary_read(ctx.shared.worker, self.balance.rule);
                }
                &counters.select
            }
            CounterClass::Insert => &counters.insert,
            CounterClass::Update => &counters.update,
            CounterClass::Delete => &counters.delete,
            CounterClass::Ddl => {
                for database in
                    query.statements.iter().filter_map(|statement| statement.exclusive_database.as_deref())
                {
                    // The server waits some seconds for other connections to the database: close idle ones.
                    ctx.shared
                        .tasks
                        .push(WorkerTask::CloseIdleConnections(IdleFilter::for_database(database)));
                }
                &counters.ddl
            }
            CounterClass::Other => &counters.other,
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Counts a finished transaction, also that of a single statement.
    #[inline(always)]
    pub(crate) fn count_transaction(&self, ctx: &Ctx<'_>, node: NodeId, committed: bool) {
        let counters = ctx.shared.segment.counters(ctx.shared.worker, node);
        let counter = if committed { counters.committed } else { counters.aborted };
        counter.fetch_add(1, Relaxed);
        self.activity.count(SessionCount::Transactions, 1);
    }

    /// Counts a checkout as pool hit or miss; a pooled connection that is still being reset is a hit.
    pub(crate) fn count_checkout(&self, ctx: &Ctx<'_>, node: NodeId, checkout: &Checkout) {
        let is_reset =
            |slot| ctx.pool.peek(slot).is_some_and(|backend| matches!(backend.phase, Phase::Resetting(_)));
        let is_there = match checkout {
            Checkout::Ready(_) => true,
            Checkout::Opening(slot) => is_reset(*slot),
            Checkout::Failed(_) | Checkout::Full => false,
        };
        let counters = ctx.shared.segment.counters(ctx.shared.worker, node);
        let counter = if is_there { counters.pool_hits } else { counters.pool_misses };
        counter.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_error(&self, ctx: &Ctx<'_>, node: NodeId, fields: &ErrorFields<'_>) {
        let counters = ctx.shared.segment.counters(ctx.shared.worker, node);
        let counter = match fields.severity_nonlocalized.unwrap_or(fields.severity) {
            b"PANIC" => &counters.panic,
            b"FATAL" => &counters.fatal,
            _ => &counters.error,
        };
        counter.fetch_add(1, Relaxed);
        if fields.code == b"53100" {
            ctx.shared.segment.note_full_disk(node);
        }
    }

    /// Sets the status that SHOW POOL_PROCESSES displays, according to the transaction status.
    #[inline(always)]
    pub(crate) fn update_status(&mut self, ctx: &mut Ctx<'_>) {
        let status = match self.status() {
            TxStatus::Idle => SessionStatus::Idle,
            _ => SessionStatus::IdleInTransaction,
        };
        self.set_status(ctx, status);
    }

    #[inline(always)]
    pub(crate) fn set_status(&mut self, ctx: &mut Ctx<'_>, status: SessionStatus) {
        let (segment, worker, slot) = (ctx.shared.segment, ctx.shared.worker, self.slot.index());
        segment.set_session_status(worker, slot, status);
        if self.activity.title_length > 0 {
            let state = match status {
                SessionStatus::WaitForConnection => return sys::title::set("wait for connection request"),
                SessionStatus::Connecting => "authentication",
                SessionStatus::Idle => "idle",
                SessionStatus::IdleInTransaction => "idle in transaction",
                SessionStatus::ExecuteCommand => return self.activity.show_command(),
                SessionStatus::AwaitingPrimary
                | SessionStatus::AwaitingConnection
                | SessionStatus::Paused => "waiting",
            };
            sys::title::set_end(self.activity.title_length, state);
        }
    }

    /// Logs the new connection; `name`: the client's host name, if it was looked up.
    pub fn log_connection(&mut self, config: &Config, name: Option<String>) {
        self.identity.awaits_host_name = false;
        if let Some(name) = name {
            self.identity.host_name = Some(name.into());
        }
        if config.log_connections {
            log::Line::new(log::Level::Log, "new connection received")
                .detail(format!("connecting {}", self.identity.origin()))
                .emit();
        }
    }

    /// Handles the client's host name, which may arrive later than the client.
    pub fn on_host_name(&mut self, ctx: &mut Ctx<'_>, name: &str) {
        self.log_connection(&ctx.config, Some(name.to_owned()));
        if log::has_client() {
            self.set_log_identity(ctx);
        }
        if matches!(self.phase, SessionPhase::Active) {
            self.write_row(ctx, SessionStatus::Idle);
            match self.requests.outstanding() {
                0 => self.update_status(ctx),
                _ => self.set_status(ctx, SessionStatus::ExecuteCommand),
            }
        }
    }

    /// Sets the client identity for the log prefix and the process title.
    pub(crate) fn set_log_identity(&mut self, ctx: &mut Ctx<'_>) {
        let (user, database, host) = (
            self.identity.key.user.clone(),
            self.identity.key.database.clone(),
            self.identity.host().into_owned(),
        );
        if ctx.config.sessions_per_child == 1 {
            let title = format!("{user} {database} {} ", self.identity.client_address());
            sys::title::set(&title);
            self.activity.title_length = title.len();
        }
        let application = self.identity.application_name().unwrap_or_default().to_string();
        let client = Rc::new(log::Client { application, user, database, host });
        log::set_client(Some(ctx.pool.known.clients.share(client)));
    }

    /// Keeps the start of a statement, to report it, and to log it with its error.
    pub(crate) fn set_last_statement(&mut self, ctx: &Ctx<'_>, text: &[u8]) {
        let limit = if ctx.config.log_min_duration_statement.is_some() { MAX_SLOW } else { MAX_LOGGED };
        let text = text.get(..limit).unwrap_or(text);
        // Clients often repeat a prepared statement.
        if self.activity.last_statement != text {
            self.activity.last_statement.clear();
            self.activity.last_statement.extend_from_slice(text);
            let shown = text.get(..MAX_LOGGED).unwrap_or(text);
            ctx.shared.segment.set_session_statement(ctx.shared.worker, self.slot.index(), shown);
        }
    }

    /// Sends log records to the client (`client_min_messages`).
    /// Not before its session has started, and not within another message.
    pub fn send_notices(&mut self, ctx: &mut Ctx<'_>, notices: Vec<log::ClientNotice>) {
        if !matches!(self.phase, SessionPhase::Active) {
            return;
        }
        self.activity.pending_notices.extend(notices);
        self.activity.pending_notices.truncate(MAX_PENDING_NOTICES);
        if self.servers.is_mid_message(ctx) || self.activity.pending_notices.is_empty() {
            return;
        }
        let mut out = Vec::new();
        for log::ClientNotice { level, text, detail, hint } in self.activity.pending_notices.drain(..) {
            let notice = Notice {
                severity: level.label(),
                code: if level == log::Level::Warning { "01000" } else { "00000" },
                message: &text,
                detail: detail.as_deref(),
                hint: hint.as_deref(),
            };
            backend::put_notice(&mut out, &notice);
        }
        ctx.wire.send(self.client, &out);
    }

    /// True if log records wait for `send_notices`.
    pub fn has_pending_notices(&self) -> bool {
        !self.activity.pending_notices.is_empty()
    }

    /// Writes the session's row in shared memory.
    pub(crate) fn write_row(&self, ctx: &mut Ctx<'_>, status: SessionStatus) {
        let here = ctx.shared.now.duration_since(self.identity.started).as_secs();
        let mut row = SessionRow {
            status,
            user: self.identity.key.user.as_str().into(),
            database: self.identity.key.database.as_str().into(),
            application: self.identity.application_name().unwrap_or_default().into(),
            client_host: (&*self.identity.host()).into(),
            client_port: u32::from(self.identity.peer.port()),
            connected_at: ctx.shared.clock.unix_now.saturating_sub(here),
            number: self.identity.number,
            admission: self.identity.admission,
            ..SessionRow::default()
        };
        row.set_key(self.identity.cancel_key.0, &self.identity.cancel_key.1);
        row.set_balance_node(self.balance.session_node);
        ctx.shared.segment.set_session(ctx.shared.worker, self.slot.index(), &row);
    }
}

/// True if the success of these statements changes state that routing or other nodes depend on.
pub(crate) fn changes_session(query: &ParsedQuery) -> bool {
    // A text that is too long to be parsed may contain several statements.
    query.parse == ParseOutcome::TooLong
        || query.statements.iter().map(Statement::run_statement).any(|statement| {
            !statement.creates_temp.is_empty()
                || !statement.set_config.is_empty()
                || !statement.signaled.is_none()
                || PinnedState::is_changed_by(statement)
                || statement.has_code_with_ddl()
                || matches!(
                    statement.kind,
                    Kind::Ddl
                        | Kind::Discard
                        | Kind::Begin(_)
                        | Kind::Commit { .. }
                        | Kind::Rollback { .. }
                        | Kind::Savepoint(_)
                        | Kind::Release(_)
                        | Kind::RollbackTo(_)
                        | Kind::PrepareTransaction
                        | Kind::Set { .. }
                        | Kind::SetTransaction { .. }
                        | Kind::Reset { .. }
                        | Kind::ResetAll
                        | Kind::DiscardAll
                        | Kind::Prepare { .. }
                        | Kind::Deallocate(_)
                        | Kind::Unknown
                )
        })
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

/// True if the log shows single messages, or the server process of each statement. Then no message may be left out or merged.
pub(crate) fn logs_messages(config: &Config) -> bool {
    config.log_client_messages
        || config.log_per_node_statement
        || config.notice_per_node_statement
        || config.log_backend_messages != LogBackendMessages::None
}
