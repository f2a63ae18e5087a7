//! Health check of one node: logs in periodically, and asks the supervisor to detach the node if that fails.
//!
//! `cluster::health` decides when to log in, what a result means and what is counted. This file has the
//! clock, the thread that logs in, and the counters in shared memory. Changes no node status itself.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::ops::DerefMut;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::background_tasks::BackgroundTasks;
use super::check_login;
use super::silence_check::SilenceCheck;
use crate::auth::pool_passwd::{PoolPasswd, Secret};
use crate::cluster::down_request;
use crate::cluster::failover::{self, Cause};
use crate::cluster::health::{Checker, Moment, Outcome, Report, Rules, Step};
use crate::config::WorkFile;
use crate::config::{Backend, Config};
use crate::ipc::message::Request;
use crate::log;
use crate::pgclient::client::{Client, ClientError, Limits, Target};
use crate::process::service::{self, Flow, NoCommand, Service};
use crate::shm::{EventKind, EventNote, HealthRow, NodeStatus};
use crate::supervisor::ChildContext;
use crate::sys::state_file;
use crate::sys::{clock, title};
use crate::types::NodeId;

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
    tasks: BackgroundTasks<Outcome>,
    checker: Checker,
    silence: SilenceCheck,
    /// Counters at the last reported result.
    reported: HealthRow,
}

impl Service for Check {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, _: Instant) -> Flow<Option<Duration>> {
        let next_probe = self.silence.advance(&self.context.segment, &self.context.config);
        Ok(self.check_login().into_iter().chain(next_probe).min())
    }

    fn on_reload(&mut self) -> Flow {
        self.passwords = check_login::load_passwords(&self.context);
        self.checker.forget_refusal();
        Ok(())
    }
}

impl Check {
    fn new(context: ChildContext) -> Check {
        let node = context.index;
        log!(Log, "process started");
        Check {
            node,
            passwords: check_login::load_passwords(&context),
            tasks: BackgroundTasks::new(),
            checker: Checker::new(node, context.segment.nodes.health(node)),
            silence: SilenceCheck::new(node),
            reported: context.segment.nodes.health(node),
            context,
        }
    }

    /// Processes results and does what is due; returns the time until the next action.
    fn check_login(&mut self) -> Option<Duration> {
        let backend = self.context.config.backends().into_iter().find(|backend| backend.id == self.node)?;
        let rules = Rules::configured(&self.context.config, &backend);
        while let Some(outcome) = self.tasks.next_result() {
            let reason = outcome.reason().to_owned();
            let reports = self.checker.outcome(outcome, moment(), self.status(), &rules);
            for report in reports {
                self.report(report);
            }
            self.report_result(reason);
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
                    let started = self.tasks.start(format!("node {}", self.node), move || attempt.make());
                    if let Err(error) = started {
                        // No result for the node; the next check may get a thread again.
                        log!(Warning, "could not start a thread: {error}");
                        self.checker.abandon(moment());
                    }
                }
            }
        }
    }

    /// Reports a finished check as an event.
    fn report_result(&mut self, reason: String) {
        let (before, now) = (self.reported, *self.checker.counts());
        let is_well = now.success > before.success;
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
        // The next check finds the same and repeats the request.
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

/// Login to the node, made in a thread.
struct Attempt {
    target: Target,
    /// Tried in order until one exists.
    databases: Vec<String>,
    secret: Option<Secret>,
    limits: Limits,
    node: NodeId,
    /// Set if `health_check_test` is on.
    request_file: Option<PathBuf>,
}

impl Attempt {
    fn new(config: &Config, passwords: &PoolPasswd, backend: &Backend) -> Attempt {
        let user = config.health_check_user.get(backend.id).clone();
        let databases = match config.health_check_database.get(backend.id).as_str() {
            "" => vec!["postgres".to_owned(), "template1".to_owned()],
            name => vec![name.to_owned()],
        };
        Attempt {
            secret: check_login::secret(passwords, &user, config.health_check_password.get(backend.id)),
            target: Target::of(backend, &user, ""),
            databases,
            limits: Limits {
                whole: config.health_check_timeout.get(backend.id).unwrap_or(check_login::MAX_TIMEOUT),
                ..check_login::limits(config, backend)
            },
            node: backend.id,
            request_file: config.health_check_test.then(|| config.work_file(WorkFile::DownRequest)),
        }
    }

    fn make(self) -> Outcome {
        match self.log_in() {
            Err(error) => error.into(),
            Ok(()) if self.is_declared_down() => Outcome::DeclaredDown,
            Ok(()) => Outcome::LoggedIn,
        }
    }

    fn log_in(&self) -> Result<(), ClientError> {
        const NO_DATABASE: &str = "3D000";
        let deadline = Instant::now() + self.limits.whole;
        let mut last = Ok(());
        for database in &self.databases {
            let target = Target { database: database.clone(), ..self.target.clone() };
            let whole = deadline.saturating_duration_since(Instant::now());
            last = Client::connect(&target, self.secret.as_ref(), Limits { whole, ..self.limits }).map(drop);
            if !matches!(&last, Err(ClientError::Server { code, .. }) if code == NO_DATABASE) {
                break;
            }
        }
        last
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
    Moment { at: Instant::now(), unix: clock::unix_seconds() }
}
