//! Sessions in the console database `pgbouncer`: answers all messages without a server connection.
//!
//! pgbouncer supports only simple queries there. The extended protocol works as well, for drivers that need it.

use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use crate::pool::NameMap;
use crate::session::client::{Ctx, Ending, MAX_SHORT_MESSAGE, Stage, memory_exceeded, memory_limit};
use crate::session::commands::{Caller, CommandProgress, Commands, take_command_progress, take_report};
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::worker_state::{ADMIN_PLACES, STATS_PLACES, WorkerTask};
use admin::AdminError;
use admin::console::{self, EncodedRows, Operation, PgbouncerCommand};
use admin::ipc::cluster_request::{ClusterRequest, ConsoleAnswer, ConsoleRequest, ConsoleRound};
use admin::pgbouncer::{self, Column, Report, Row};
use base::sys::random;
use base::wire::backend::{self, Notice, TxStatus};
use base::wire::{ParseError, frame, frontend, sqlstate};
use state::config::{Config, MAIN_CLUSTER};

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
    /// The current command in the further clusters, and its result in this one.
    round: Option<Arc<ConsoleRound>>,
    own_answer: Option<Answer>,
}

struct ConsolePortal {
    command: Rc<PgbouncerCommand>,
    /// Result formats from Bind.
    formats: Vec<i16>,
    /// Rows left for the next Execute; `None` before the first one.
    remaining_rows: Option<EncodedRows>,
}

/// Result of a command.
enum Answer {
    Rows(&'static [Column], EncodedRows),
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
        self.kept_messages() + rows.map(EncodedRows::memory).sum::<usize>()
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
        self.round = None;
        self.own_answer = None;
        ctx.client.end_message();
        Ok(header.length)
    }

    /// Answers a simple query.
    fn run_console_query(&mut self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<(), Halt> {
        let answer = self.run_pgbouncer_command(ctx, &console::parse_pgbouncer_command(text), Vec::new())?;
        ctx.log_statement(text);
        let mut out = Vec::new();
        match answer {
            Answer::Rows(columns, rows) => {
                console::put_typed_columns(columns, &[], &mut out);
                out.extend_from_slice(rows.remaining().1);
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
        let name = execute.portal;
        let max_rows = execute.max_rows;
        let mut out = Vec::new();
        let Some(portal) = self.portals.get_mut(name) else {
            self.reject(&format!("portal \"{}\" does not exist", String::from_utf8_lossy(name)), &mut out);
            ctx.send(&out);
            return Ok(());
        };
        let command = Rc::clone(&portal.command);
        let formats = portal.formats.clone();
        let rows = portal.remaining_rows.take();
        let answer = match (command.columns(), rows) {
            (Some(columns), Some(rows)) => Answer::Rows(columns, rows),
            _ => self.run_pgbouncer_command(ctx, &command, formats)?,
        };
        match answer {
            Answer::Rows(_, mut rows) => {
                let Some(portal) = self.portals.get_mut(name) else { return Ok(()) };
                rows.fetch(max_rows, &mut out);
                if rows.is_empty() {
                    backend::put_command_complete(&mut out, "SHOW");
                } else {
                    backend::put_portal_suspended(&mut out);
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

    /// Runs a command. `formats` are the result formats of its portal.
    fn run_pgbouncer_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: &PgbouncerCommand,
        formats: Vec<i16>,
    ) -> Result<Answer, Halt> {
        Ok(match command {
            PgbouncerCommand::Show(report) if !caller(ctx).admin_context(ctx).has_access(report.access) => {
                Answer::Error("admin access needed".to_owned())
            }
            PgbouncerCommand::Show(report) => self.report(ctx, report, formats)?,
            PgbouncerCommand::ShowSetting(setting) => {
                let columns = command.columns().unwrap_or_default();
                Answer::Rows(columns, console::typed_rows(columns, &formats, vec![setting.row()]))
            }
            PgbouncerCommand::Help => Answer::Done("SHOW", console::put_help),
            PgbouncerCommand::SetSetting => Answer::Done("SET", console::put_set_ignored),
            PgbouncerCommand::Invalid(message) => Answer::Error(message.clone()),
            PgbouncerCommand::Operation(_) if !is_console_admin(ctx) => {
                Answer::Error("admin access needed".to_owned())
            }
            PgbouncerCommand::Operation(operation) => self.run_in_service(ctx, operation)?,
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
            // This is checked again every second.
            self.is_draining = operation.is_draining(&caller(ctx).admin_context(ctx));
            if self.is_draining {
                return Err(WaitFor::Database.into());
            }
            if matches!(operation, Operation::Reload)
                && ctx.shared.segment.program.config_files().pending_restart > 0
            {
                return Ok(Answer::Done(operation.tag(), console::put_restart_needed));
            }
            return Ok(Answer::Done(operation.tag(), |_| ()));
        }
        let sent = operation.command(&caller(ctx).admin_context(ctx)).and_then(|command| {
            self.commands
                .send_supervisor_command(ctx, caller(ctx), &command)
                .map_err(|error| error.to_string())
        });
        match sent {
            Ok(()) => Err(WaitFor::Supervisor.into()),
            Err(message) => Ok(Answer::Error(message)),
        }
    }

    /// Returns the rows of a report, with those of the further clusters.
    fn report(
        &mut self,
        ctx: &mut Ctx<'_>,
        report: &'static Report,
        formats: Vec<i16>,
    ) -> Result<Answer, Halt> {
        match take_report(ctx)? {
            Some(Ok(rows)) => return Ok(Answer::Rows(report.columns, rows)),
            Some(Err(error)) => return Ok(Answer::Error(error.to_string())),
            None => {}
        }
        let request =
            ConsoleRequest::Show { report: report.name.to_owned(), is_admin: is_console_admin(ctx) };
        self.ask_clusters(ctx, request, |_| report.covers_all_clusters())?;
        super::commands::warn_of_unreadable_program(ctx);
        // The rows of the clusters may be many, so the thread also frees them.
        let round = self.round.take();
        for (cluster, answer) in answers(round.as_deref()) {
            warn_of_cluster(ctx, cluster, answer);
        }
        let wait = caller(ctx).start_report(ctx, move |context| {
            Ok(console::typed_rows(
                report.columns,
                &formats,
                rows_of_service(context, report, round.as_deref()),
            ))
        });
        Err(wait.into())
    }

    /// Runs an operation here and in the further clusters.
    ///
    /// The gateway holds new clients while a name is paused here. So a pause begins here, and ends here.
    fn run_in_service(&mut self, ctx: &mut Ctx<'_>, operation: &Operation) -> Result<Answer, Halt> {
        if !operation.is_release() && self.own_answer.is_none() {
            let answer = self.run_operation(ctx, operation)?;
            if matches!(answer, Answer::Error(_)) && !matches!(operation, Operation::KillClient(_)) {
                return Ok(answer);
            }
            self.own_answer = Some(answer);
        }
        let config = Rc::clone(&ctx.config);
        let request = ConsoleRequest::Run {
            operation: operation.clone(),
            user: ctx.client.user().to_owned(),
            from: ctx.client.client_address(),
        };
        // A name may have been paused in a cluster that it has left since.
        self.ask_clusters(ctx, request, |cluster| {
            operation.is_release() || operation.concerns(cluster, &config)
        })?;
        let mut result = match self.own_answer.take() {
            Some(answer) => answer,
            None => self.run_operation(ctx, operation)?,
        };
        if matches!(operation, Operation::KillClient(_))
            && answers(self.round.as_deref()).any(|(_, answer)| *answer == ConsoleAnswer::Done)
        {
            return Ok(Answer::Done(operation.tag(), |_| ()));
        }
        for (cluster, answer) in answers(self.round.as_deref()) {
            match answer {
                ConsoleAnswer::Failed(reason) if operation.concerns(cluster, &config) => {
                    result = Answer::Error(format!("cluster \"{cluster}\": {reason}"))
                }
                other => warn_of_cluster(ctx, cluster, other),
            }
        }
        Ok(result)
    }

    /// Sends a request to some of the further clusters once, and waits until `round` has their answers.
    fn ask_clusters(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: ConsoleRequest,
        is_asked: impl Fn(&str) -> bool,
    ) -> Result<(), WaitFor> {
        if let Some(round) = &self.round {
            return round.answers.get().map(drop).ok_or(WaitFor::Supervisor);
        }
        let clusters: Vec<String> = ctx
            .config
            .further_clusters()
            .into_iter()
            .filter(|name| is_asked(name))
            .map(str::to_owned)
            .collect();
        if clusters.is_empty() || !ctx.config.has_gateway() {
            return Ok(());
        }
        let round = Arc::new(ConsoleRound {
            request: ClusterRequest::Console(request),
            clusters,
            answers: OnceLock::new(),
        });
        self.round = Some(Arc::clone(&round));
        ctx.shared.tasks.push(WorkerTask::AskClusters {
            client: ctx.client.slot(),
            session: ctx.client.number(),
            round,
        });
        Err(WaitFor::Supervisor)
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
                    frontend::STATEMENT => {
                        self.statements.remove(target.name);
                    }
                    _ => {
                        self.portals.remove(target.name);
                    }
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

/// Returns the name and the answer of each further cluster that was asked.
fn answers(round: Option<&ConsoleRound>) -> impl Iterator<Item = (&str, &ConsoleAnswer)> {
    round.into_iter().flat_map(|round| {
        round.clusters.iter().map(String::as_str).zip(round.answers.get().into_iter().flatten())
    })
}

/// Builds the rows of a report, and joins them with those that further clusters have sent.
fn rows_of_service(context: &admin::Context<'_>, report: &Report, round: Option<&ConsoleRound>) -> Vec<Row> {
    let own = (report.rows)(context);
    if round.is_none() {
        return own;
    }
    let mut clusters = vec![(MAIN_CLUSTER, own)];
    for (cluster, answer) in answers(round) {
        if let ConsoleAnswer::Rows(rows) = answer {
            clusters.push((cluster, rows.clone()));
        }
    }
    report.merge(context.config, clusters)
}

/// Tells the client if a command has not reached a cluster.
fn warn_of_cluster(ctx: &mut Ctx<'_>, cluster: &str, answer: &ConsoleAnswer) {
    let reason = match answer {
        ConsoleAnswer::NotRunning => "it does not run",
        ConsoleAnswer::Failed(reason) => reason,
        _ => return,
    };
    let message = &format!("cluster \"{cluster}\" is left out: {reason}");
    let notice = Notice { severity: "WARNING", code: sqlstate::WARNING, message, detail: None, hint: None };
    ctx.send_to_client(|out| backend::put_notice(out, &notice));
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
    if let Err((code, text)) = ctx.admit() {
        return ctx.fatal(code, &text);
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
