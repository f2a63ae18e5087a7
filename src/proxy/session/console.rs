//! Sessions in the console database `pgbouncer`: answers all messages without a server connection.
//!
//! pgbouncer supports only simple queries there. The extended protocol works as well, for drivers that need it.

use std::collections::VecDeque;
use std::rc::Rc;

use crate::admin::console::{self, Operation, PgbouncerCommand};
use crate::admin::pgbouncer::{self, Column, Row};
use crate::admin::{AdminError, Command, DatabaseChange};
use crate::base::sys::random;
use crate::base::wire::backend::{self, Notice, TxStatus};
use crate::base::wire::{ParseError, frame, frontend, sqlstate};
use crate::proxy::pool::NameMap;
use crate::proxy::session::client::{Ctx, Ending, MAX_SHORT_MESSAGE, Stage, memory_exceeded, memory_limit};
use crate::proxy::session::commands::{Caller, CommandProgress, Commands, take_command_progress};
use crate::proxy::session::halt::{Halt, Step, WaitFor};
use crate::proxy::session::worker::{ADMIN_PLACES, STATS_PLACES};
use crate::state::config::Config;

/// SQLSTATE of all errors of pgbouncer's console.
const ERROR_CODE: &str = sqlstate::PROTOCOL_VIOLATION;

/// State of a session in the console.
#[derive(Default)]
pub(crate) struct Console {
    commands: Commands,
    statements: NameMap<Rc<PgbouncerCommand>>,
    portals: NameMap<ConsolePortal>,
    /// Messages are skipped until Sync, after an error.
    skip_to_sync: bool,
    /// PAUSE has taken effect, but the database still has server connections.
    is_draining: bool,
}

struct ConsolePortal {
    command: Rc<PgbouncerCommand>,
    /// Result formats from Bind.
    formats: Vec<i16>,
    /// Rows left for the next Execute; `None` before the first one.
    remaining_rows: Option<VecDeque<Row>>,
}

/// Result of a command.
enum Answer {
    Rows(&'static [Column], VecDeque<Row>),
    /// Command tag, and what precedes it.
    Done(&'static str, fn(&mut Vec<u8>)),
    Error(String),
}

impl Console {
    /// Each statement and portal counts as a message of the maximum length.
    fn kept_messages(&self) -> usize {
        (self.statements.names().count() + self.portals.names().count()) * MAX_SHORT_MESSAGE
    }

    /// Estimates the bytes that `Client::memory` does not count.
    pub(super) fn memory(&self) -> usize {
        let rows = self.portals.names().filter_map(|name| self.portals.get(name)?.remaining_rows.as_ref());
        self.kept_messages() + rows.flatten().map(|row| 2 * size_of_val(row.as_slice())).sum::<usize>()
    }

    /// Handles a message in the console.
    pub(super) fn on_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        // A reload may have removed the user.
        if !is_console_user(&ctx.config, &ctx.client.key().user) {
            return Err(Halt::close(ERROR_CODE, "not allowed"));
        }
        if header.length > MAX_SHORT_MESSAGE {
            return Err(Halt::close(ERROR_CODE, "message for the console is too long"));
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let body = frame::body(whole);
        if self.kept_messages() > memory_limit(ctx) {
            return Err(memory_exceeded(ctx));
        }
        match header.kind {
            frontend::TERMINATE => {
                ctx.client.end(Ending::Terminate);
                return Ok(rest.len());
            }
            frontend::SYNC => {
                self.skip_to_sync = false;
                self.portals = NameMap::default();
                ctx.send_ready_for_query(TxStatus::Idle);
            }
            frontend::FLUSH => {}
            _ if self.skip_to_sync => {}
            frontend::QUERY => self.run_console_query(ctx, frontend::query(body)?)?,
            frontend::EXECUTE => self.execute_console_portal(ctx, frontend::execute(body)?)?,
            kind => {
                let mut out = Vec::new();
                self.prepare(kind, body, &mut out)?;
                ctx.send(&out);
            }
        }
        ctx.client.end_message();
        Ok(header.length)
    }

    /// Answers a simple query.
    fn run_console_query(&mut self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<(), Halt> {
        let answer = self.run_pgbouncer_command(ctx, &console::parse_pgbouncer_command(text))?;
        ctx.log_statement(text);
        let mut out = Vec::new();
        match answer {
            Answer::Rows(columns, rows) => {
                console::put_typed_columns(columns, &[], &mut out);
                rows.iter().for_each(|row| console::put_typed_row(columns, &[], row, &mut out));
                backend::put_command_complete(&mut out, "SHOW");
            }
            Answer::Done(tag, put_notice) => {
                put_notice(&mut out);
                backend::put_command_complete(&mut out, tag);
            }
            Answer::Error(message) => put_error(&message, &mut out),
        }
        backend::put_ready(&mut out, TxStatus::Idle);
        ctx.send(&out);
        Ok(())
    }

    /// Handles an Execute message.
    fn execute_console_portal(
        &mut self,
        ctx: &mut Ctx<'_>,
        execute: frontend::Execute<'_>,
    ) -> Result<(), Halt> {
        let (name, max_rows) = (execute.portal, execute.max_rows);
        let mut out = Vec::new();
        let Some(portal) = self.portals.get_mut(name) else {
            self.reject(&format!("portal \"{}\" does not exist", String::from_utf8_lossy(name)), &mut out);
            ctx.send(&out);
            return Ok(());
        };
        let (command, rows) = (Rc::clone(&portal.command), portal.remaining_rows.take());
        let answer = match (command.columns(), rows) {
            (Some(columns), Some(rows)) => Answer::Rows(columns, rows),
            _ => self.run_pgbouncer_command(ctx, &command)?,
        };
        match answer {
            Answer::Rows(columns, mut rows) => {
                let Some(portal) = self.portals.get_mut(name) else { return Ok(()) };
                let limit = usize::try_from(max_rows).ok().filter(|most| *most > 0).unwrap_or(rows.len());
                for row in rows.drain(..limit.min(rows.len())) {
                    console::put_typed_row(columns, &portal.formats, &row, &mut out);
                }
                match rows.is_empty() {
                    true => backend::put_command_complete(&mut out, "SHOW"),
                    false => backend::put_portal_suspended(&mut out),
                }
                portal.remaining_rows = Some(rows);
            }
            Answer::Done(tag, put_notice) => {
                put_notice(&mut out);
                backend::put_command_complete(&mut out, tag);
            }
            Answer::Error(message) => self.reject(&message, &mut out),
        }
        ctx.send(&out);
        Ok(())
    }

    /// Runs a command.
    fn run_pgbouncer_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: &PgbouncerCommand,
    ) -> Result<Answer, Halt> {
        Ok(match command {
            PgbouncerCommand::Show(report) => {
                super::commands::warn_of_unreadable_program(ctx);
                let context = caller(ctx).admin_context(ctx);
                match context.has_access(report.access) {
                    true => Answer::Rows(report.columns, (report.rows)(&context).into()),
                    false => Answer::Error("admin access needed".to_owned()),
                }
            }
            PgbouncerCommand::ShowSetting(setting) => {
                Answer::Rows(command.columns().unwrap_or_default(), [setting.row()].into())
            }
            PgbouncerCommand::Help => Answer::Done("SHOW", console::put_help),
            PgbouncerCommand::SetSetting => Answer::Done("SET", console::put_set_ignored),
            PgbouncerCommand::Invalid(message) => Answer::Error(message.clone()),
            PgbouncerCommand::Operation(_) if !is_console_admin(ctx) => {
                Answer::Error("admin access needed".to_owned())
            }
            PgbouncerCommand::Operation(operation) => self.run_operation(ctx, operation)?,
        })
    }

    fn run_operation(&mut self, ctx: &mut Ctx<'_>, operation: &Operation) -> Result<Answer, Halt> {
        let is_executed = match take_command_progress(ctx) {
            CommandProgress::Waiting => return Err(WaitFor::Supervisor.into()),
            CommandProgress::NotSent => self.is_draining,
            CommandProgress::Finished(Ok(())) => true,
            // As in pgbouncer, PAUSE waits for running transactions without a time limit.
            CommandProgress::Finished(Err(AdminError::Draining)) => false,
            CommandProgress::Finished(Err(error)) => return Ok(Answer::Error(error.to_string())),
        };
        if is_executed {
            return match self.must_wait_for_servers(ctx, operation) {
                true => Err(WaitFor::Database.into()),
                false
                    if matches!(operation, Operation::Reload)
                        && ctx.shared.segment.program.config_files().pending_restart > 0 =>
                {
                    Ok(Answer::Done(operation.tag(), console::put_restart_needed))
                }
                false => Ok(Answer::Done(operation.tag(), |_| ())),
            };
        }
        let sent = self.find_command(ctx, operation).and_then(|command| {
            self.commands
                .send_supervisor_command(ctx, caller(ctx), &command)
                .map_err(|error| error.to_string())
        });
        match sent {
            Ok(()) => Err(WaitFor::Supervisor.into()),
            Err(message) => Ok(Answer::Error(message)),
        }
    }

    /// True if PAUSE must wait until the database has no server connections. This is checked every second.
    fn must_wait_for_servers(&mut self, ctx: &Ctx<'_>, operation: &Operation) -> bool {
        let Operation::Change(DatabaseChange::Pause, database) = operation else { return false };
        let has_servers = ctx.view.is_database_paused(database)
            && pgbouncer::has_servers(&caller(ctx).admin_context(ctx), database);
        self.is_draining = has_servers;
        has_servers
    }

    /// Returns the command for the supervisor, or the error for the client.
    fn find_command(&self, ctx: &Ctx<'_>, operation: &Operation) -> Result<Command, String> {
        let view = &ctx.view;
        Ok(match operation {
            Operation::Pause => Command::Pause,
            Operation::Resume if ctx.shared.segment.pause.number().is_none() => {
                return Err("pooler is not paused".to_owned());
            }
            Operation::Resume => Command::Resume,
            Operation::Change(DatabaseChange::Resume, database) if !view.is_database_paused(database) => {
                return Err(format!("database {database} is not paused"));
            }
            Operation::Change(change, database) => {
                Command::ChangeDatabase { database: database.clone(), change: *change }
            }
            Operation::Reload => Command::Reload,
            Operation::Shutdown(mode) => Command::Stop(*mode),
            Operation::KillUser(user) => Command::TerminateUser { user: user.clone() },
            Operation::KillClient(number) => pgbouncer::find_client(&caller(ctx).admin_context(ctx), *number)
                .map(|session| Command::TerminateSession { session })
                .ok_or("client not found")?,
        })
    }

    /// Handles Parse, Bind, Describe and Close.
    fn prepare(&mut self, kind: u8, body: &[u8], out: &mut Vec<u8>) -> Result<(), ParseError> {
        match kind {
            frontend::PARSE => {
                let parse = frontend::parse(body)?;
                if !parse.name.is_empty() && self.statements.contains(parse.name) {
                    let name = String::from_utf8_lossy(parse.name);
                    self.reject(&format!("prepared statement \"{name}\" already exists"), out);
                    return Ok(());
                }
                match console::parse_pgbouncer_command(parse.text) {
                    PgbouncerCommand::Invalid(message) => self.reject(&message, out),
                    command => {
                        self.statements.insert(parse.name, Rc::new(command));
                        backend::put_parse_complete(out);
                    }
                }
            }
            frontend::BIND => {
                let bind = frontend::bind(body)?;
                let names = frontend::bind_head(body)?;
                let command = names.and_then(|names| self.statements.get(names.statement)).cloned();
                match (names, command) {
                    (Some(names), Some(command)) if bind.parameter_count == 0 => {
                        let portal = ConsolePortal { command, formats: bind.formats, remaining_rows: None };
                        self.portals.insert(names.portal, portal);
                        backend::put_bind_complete(out);
                    }
                    (_, Some(_)) => self.reject("commands of the console have no parameters", out),
                    _ => self.reject("prepared statement does not exist", out),
                }
            }
            frontend::DESCRIBE => self.describe(frontend::describe(body)?, out),
            frontend::CLOSE => {
                let target = frontend::close(body)?;
                match target.kind {
                    frontend::STATEMENT => drop(self.statements.remove(target.name)),
                    _ => drop(self.portals.remove(target.name)),
                }
                backend::put_close_complete(out);
            }
            kind => {
                let text = format!("unsupported packet type for admin console: {}", kind.escape_ascii());
                self.reject(&text, out);
            }
        }
        Ok(())
    }

    fn describe(&mut self, target: frontend::Target<'_>, out: &mut Vec<u8>) {
        let found = match target.kind {
            frontend::STATEMENT => {
                self.statements.get(target.name).map(|command| (command.columns(), Vec::new()))
            }
            _ => {
                let portal = self.portals.get(target.name);
                portal.map(|portal| (portal.command.columns(), portal.formats.clone()))
            }
        };
        let Some((columns, formats)) = found else {
            return self.reject("prepared statement or portal does not exist", out);
        };
        if target.kind == frontend::STATEMENT {
            backend::put_parameter_description(out, backend::NO_PARAMETERS);
        }
        match columns {
            Some(columns) => console::put_typed_columns(columns, &formats, out),
            None => backend::put_no_data(out),
        }
    }

    /// Sends an error; further messages are skipped until Sync.
    fn reject(&mut self, message: &str, out: &mut Vec<u8>) {
        put_error(message, out);
        self.skip_to_sync = true;
    }
}

/// True if the session may run all commands.
fn is_console_admin(ctx: &Ctx<'_>) -> bool {
    ctx.config.pgbouncer_admin_users.contains(&ctx.client.key().user)
}

fn caller(ctx: &Ctx<'_>) -> Caller {
    Caller::of_console(is_console_admin(ctx))
}

fn is_console_user(config: &Config, user: &str) -> bool {
    config.pgbouncer_admin_users.iter().chain(&config.pgbouncer_stats_users).any(|listed| listed == user)
}

/// Starts a session in the console after the authentication.
pub(crate) fn greet(ctx: &mut Ctx<'_>) {
    if !is_console_user(&ctx.config, &ctx.client.key().user) {
        return ctx.fatal(ERROR_CODE, "not allowed");
    }
    let places = if is_console_admin(ctx) { ADMIN_PLACES } else { STATS_PLACES };
    if !ctx.shared.spare_slots.enter_console(ctx.client.slot(), places) {
        return ctx.refuse_surplus_client();
    }
    if let Err(text) = ctx.admit() {
        return ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, &text);
    }
    let mut key = vec![0; 4];
    random::fill(&mut key);
    let mut out = Vec::new();
    let version = format!("{}/bouncer", pgbouncer::VERSION);
    for (name, value) in [
        ("server_version", version.as_str()),
        ("client_encoding", "UTF8"),
        ("server_encoding", "UTF8"),
        ("DateStyle", "ISO"),
        ("TimeZone", "GMT"),
        ("standard_conforming_strings", "on"),
        ("is_superuser", "on"),
    ] {
        backend::put_parameter_status(&mut out, name.as_bytes(), value.as_bytes());
    }
    // Cancel requests have no effect, since no server is involved.
    backend::put_key_data(&mut out, 0, &key);
    backend::put_ready(&mut out, TxStatus::Idle);
    ctx.send(&out);
    ctx.start_session(Stage::Console, 0, None);
}

fn put_error(message: &str, out: &mut Vec<u8>) {
    let notice = Notice { severity: "ERROR", code: ERROR_CODE, message, detail: None, hint: None };
    backend::put_error(out, &notice);
}
