//! Health check of one node: tests it periodically, and asks the supervisor to detach the node if that fails.
//!
//! `cluster::health` decides when to test, what a result means and what is counted; `health_connection` makes the attempts.
//! This file has the clock, the thread of an attempt, and the counters in shared memory. Changes no node status itself.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::ops::DerefMut;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use super::health_connection::{HealthConnection, HealthLogin};
use super::silence_check::SilenceCheck;
use crate::service::background_tasks::BackgroundTasks;
use crate::service::{self, Flow, Service, check_login};
use crate::supervisor::SLOW_CHECK;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::Request;
use admin::ipc::service_command::HealthCommand;
use auth::pgclient::client::{Limits, Target};
use auth::pool_passwd::PoolPasswd;
use base::log;
use base::net::ServerAddress;
use base::sys::{state_file, title};
use base::types::NodeId;
use cluster::health::{Checker, Moment, Outcome, Report, Rules, Step};
use cluster::{down_request, failover};
use state::config::{Backend, Config, Profile, WorkFile, is_template};
use state::shm::{Cause, EventKind, EventNote, HealthRow, NodeStatus, PgRole, PgStatus, Purpose};

/// Checks the node with the number of this process, until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    let node = context.index;
    // Leaked only once per process.
    log::set_process(format!("health_check{node}").leak());
    title::set(&format!("health check process({node})"));
    service::run(&format!("health check of node {node}"), || Ok(Check::new(context)))
}

struct Check {
    node: NodeId,
    context: ChildContext,
    passwords: PoolPasswd,
    tasks: BackgroundTasks<(Outcome, HealthConnection)>,
    /// The connection that is kept between checks. Empty while the thread of an attempt uses it.
    connection: HealthConnection,
    /// There was a reload or a failed login of a client since the start of the last attempt.
    must_log_in: bool,
    /// When a statement last needed exclusive access to the database of the check.
    gave_way_at: Option<Instant>,
    /// When a failed login of a client last started a check.
    hurried_at: Option<Instant>,
    checker: Checker,
    silence: SilenceCheck,
    /// Counters at the last reported result.
    reported: HealthRow,
    /// Host name and port of the server that is checked.
    address: Option<ServerAddress>,
}

impl Service for Check {
    type Command = HealthCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, _: Instant) -> Flow<Option<Duration>> {
        let next_probe = self.silence.advance(&self.context.segment, &self.context.config);
        Ok(self.check_login().into_iter().chain(next_probe).min())
    }

    fn on_reload(&mut self) -> Flow {
        self.passwords = self.context.load_passwords();
        let address = self.context.config.node_addresses().remove(&self.node);
        if self.address != address {
            // The failures of the former server, and its attempt that may still run, must not count against the new one.
            self.address = address;
            self.tasks = BackgroundTasks::new();
            self.checker = Checker::new(self.node, HealthRow::default());
            self.reported = HealthRow::default();
            self.silence = SilenceCheck::new(self.node);
            self.context.segment.nodes.set_suspect(self.node, false);
        }
        self.checker.forget_refusal();
        self.must_log_in = true;
        Ok(())
    }

    fn on_command(&mut self, command: HealthCommand) -> Flow {
        match command {
            HealthCommand::CloseIdle(filter) => {
                if filter.may_match_database(databases(&self.context.config, self.node).0) {
                    self.gave_way_at = Some(Instant::now());
                }
            }
            HealthCommand::CheckLogins(node) => {
                // All workers report the same trouble.
                let is_new = self.hurried_at.is_none_or(|at| at.elapsed() >= SLOW_CHECK);
                if node == self.node && is_new && self.may_keep_connection() {
                    self.hurried_at = Some(Instant::now());
                    self.must_log_in = true;
                    self.checker.hurry();
                }
            }
        }
        Ok(())
    }
}

impl Check {
    fn new(context: ChildContext) -> Check {
        let node = context.index;
        log!(Log, "process started");
        Check {
            node,
            passwords: context.load_passwords(),
            tasks: BackgroundTasks::new(),
            connection: HealthConnection::default(),
            must_log_in: false,
            gave_way_at: None,
            hurried_at: None,
            checker: Checker::new(node, context.segment.nodes.health(node)),
            silence: SilenceCheck::new(node),
            reported: context.segment.nodes.health(node),
            address: context.config.node_addresses().remove(&node),
            context,
        }
    }

    /// Processes results and does what is due; returns the time until the next action.
    fn check_login(&mut self) -> Option<Duration> {
        let backend = self.context.config.backends().into_iter().find(|backend| backend.id == self.node)?;
        let rules = Rules::configured(&self.context.config, &backend);
        while let Some((outcome, connection)) = self.tasks.next_result() {
            self.connection = connection;
            let reason = outcome.reason().to_owned();
            let reports = self.checker.outcome(outcome, moment(), self.status(), &rules);
            for report in reports {
                self.report(report);
            }
            self.report_result(reason);
        }
        // A connection or a login would keep a sleeping server awake.
        if self.context.segment.nodes.is_asleep() {
            self.connection = HealthConnection::default();
            return Some(SLOW_CHECK);
        }
        let keeps_connection = rules.period.is_some() && self.may_keep_connection();
        if !keeps_connection {
            self.connection = HealthConnection::default();
        }
        loop {
            let step = self.checker.step(moment(), self.status(), &rules);
            self.context.segment.nodes.set_health(self.node, self.checker.counts());
            match step {
                Step::Wait(sleep) => return sleep,
                Step::MarkRequestDone => self.end_request(),
                Step::Probe => {
                    self.passwords.refresh();
                    let attempt = Attempt::new(&self.context.config, &self.passwords, &backend);
                    // The attempt blocks, so it runs in a thread. The thread returns the connection with the
                    // result.
                    let mut connection = std::mem::take(&mut self.connection);
                    if std::mem::take(&mut self.must_log_in) {
                        connection.renew();
                    }
                    let work =
                        move || (attempt.make(keeps_connection.then_some(&mut connection)), connection);
                    let started = self.tasks.start(format!("node {}", self.node), work);
                    if let Err(error) = started {
                        // No result for the node; the next check may get a thread again.
                        log!(Warning, "could not start a thread: {error}");
                        self.checker.abandon(moment());
                    }
                }
            }
        }
    }

    /// False if each attempt is a login, as in pgpool-II.
    fn may_keep_connection(&self) -> bool {
        let config = &self.context.config;
        let node = self.context.segment.nodes.get(self.node);
        // The server is up, but its role is unknown: the replication check may have hit a connection limit.
        // Closing this connection makes room for that check.
        let is_other_check_refused =
            node.probe.pg_status == PgStatus::Up && node.probe.pg_role == PgRole::Unknown;
        config.profile == Profile::Recommended
            && node.status.is_used()
            && !is_other_check_refused
            && !is_template(databases(config, self.node).0)
            && self.gave_way_at.is_none_or(|at| at.elapsed() >= check_login::GIVE_WAY_TIME)
    }

    /// Reports a finished check as an event.
    fn report_result(&mut self, reason: String) {
        let before = self.reported;
        let now = *self.checker.counts();
        let is_well = now.success > before.success;
        // Neither counter changes if a retry follows, or if the attempt could not be made.
        if !is_well && now.fail == before.fail {
            return;
        }
        self.reported = now;
        let note = EventNote {
            kind: EventKind::HealthCheck,
            node: Some(self.node),
            new: if is_well { "healthy" } else { "unhealthy" }.to_owned(),
            reason,
            values: [
                now.micros.saturating_sub(before.micros),
                now.retry.saturating_sub(before.retry),
                now.success,
                now.fail,
                0,
                0,
            ],
            ..EventNote::default()
        };
        if let Err(error) = self.context.supervisor.send(&Request::NoteEvent(note)) {
            log!(Debug1, "health check: could not tell the supervisor of its result: {error}");
        }
    }

    fn status(&self) -> NodeStatus {
        self.context.segment.nodes.get(self.node).status
    }

    fn report(&self, report: Report) {
        let node = self.node;
        let request = match report {
            Report::Line(line) => return line.emit(),
            Report::Failed(reason) => failover::Request::Failed { node, reason, cause: Cause::HealthCheck },
            Report::Healthy => failover::Request::NodeResponding { node, streams: false },
        };
        // A lost request does no harm: the next check repeats it.
        if let Err(error) = self.context.supervisor.send(&Request::Failover(request)) {
            log!(Warning, "health check: could not ask the supervisor: {error}");
        }
    }

    /// Marks the request in the file as done. Locks the file, as the checks of other nodes write to it too.
    fn end_request(&self) {
        let path = self.context.config.work_file(WorkFile::DownRequest);
        let rewrite = || {
            let mut file = state_file::open(&path, File::options().read(true).write(true))?;
            file.lock()?;
            let text = read_some(&mut file)?;
            file.set_len(0)?;
            file.rewind()?;
            file.write_all(down_request::mark_done(&text, self.node).as_bytes())
        };
        if let Err(error) = rewrite() {
            log!(
                Warning,
                "could not record in \"{}\" that node {} is down: {error}",
                path.display(),
                self.node
            );
        }
    }
}

/// Returns the database of the check, and a fallback in case that database does not exist.
fn databases(config: &Config, node: NodeId) -> (&str, Option<&'static str>) {
    match config.health_check_database.get(node).as_str() {
        "" => ("postgres", Some("template1")),
        name => (name, None),
    }
}

/// Test of the node, made in a thread.
struct Attempt {
    login: HealthLogin,
    node: NodeId,
    /// Set if `health_check_test` is on.
    request_file: Option<PathBuf>,
}

impl Attempt {
    fn new(config: &Config, passwords: &PoolPasswd, backend: &Backend) -> Attempt {
        let user = config.health_check_user.get(backend.id).clone();
        let (database, other_database) = databases(config, backend.id);
        let login = HealthLogin {
            secret: check_login::secret(passwords, &user, config.health_check_password.get(backend.id)),
            target: Target {
                application_name: "pgbalancer health",
                purpose: Purpose::HealthChecks,
                ..Target::of(backend, &user, database)
            },
            other_database,
            limits: Limits {
                whole: config.health_check_timeout.get(backend.id).unwrap_or(check_login::MAX_TIMEOUT),
                ..check_login::limits(config, backend)
            },
        };
        Attempt {
            login,
            node: backend.id,
            request_file: config.health_check_test.then(|| config.work_file(WorkFile::DownRequest)),
        }
    }

    fn make(&self, connection: Option<&mut HealthConnection>) -> Outcome {
        match connection.map_or_else(|| self.login.log_in(false).into(), |it| it.check(&self.login)) {
            Outcome::LoggedIn if self.is_declared_down() => Outcome::DeclaredDown,
            outcome => outcome,
        }
    }

    fn is_declared_down(&self) -> bool {
        let Some(path) = &self.request_file else { return false };
        match state_file::open(path, File::options().read(true)).and_then(|mut file| read_some(&mut file)) {
            Ok(text) => down_request::is_declared_down(&text, self.node),
            Err(error) => {
                log!(Debug1, "check_backend_down_request: failed to open file {}: {error}", path.display());
                false
            }
        }
    }
}

/// Reads at most 64 KiB, which is more than a line for each possible node.
fn read_some(file: &mut File) -> io::Result<String> {
    const MOST: u64 = 64 * 1024;
    let mut text = String::new();
    file.take(MOST).read_to_string(&mut text)?;
    Ok(text)
}

fn moment() -> Moment {
    Moment { at: Instant::now(), wall: SystemTime::now() }
}
