//! Executes a [`Procedure`] step by step; blocks the calling thread. Each step except the first stage ends within
//! `recovery_timeout`; the first stage has no limit, but ends when the server or its host is lost.

use std::time::{Duration, Instant};

use super::error::RecoveryError;
use super::procedure::{Procedure, Stage, Step};
use super::server_functions::{self, Functions};
use super::traits::{RecoveryConnection, Servers, Supervisor};
use auth::pgclient::client::{ClientError, Row, Target};
use base::log;
use base::log::{Level, Line};

/// Interval of log messages while the first stage runs.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Pauses between attempts to connect to a starting node: short at first, later as in pgpool-II.
const RETRY_DELAYS: [Duration; 5] = [
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_secs(1),
    Duration::from_secs(1),
    Duration::from_secs(3),
];
/// Polling interval for the state of the supervisor.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Recovers the node of the procedure; returns when it is attached.
///
/// # Errors
/// The source cannot be used, a step fails, or the clients cannot be unblocked.
pub fn run<S: Servers>(
    procedure: &Procedure,
    servers: &mut S,
    supervisor: &mut impl Supervisor,
) -> Result<(), RecoveryError> {
    log!(Log, "starting recovering node {}", procedure.target.id);
    let (source, functions) = connect(procedure, servers)?;
    let mut recovery = Recovery { procedure, servers, supervisor, source, functions, holding: false };
    let done = procedure.steps.iter().try_for_each(|step| recovery.step(*step));
    let let_in = recovery.unblock_clients();
    done?;
    let_in?;
    log!(Log, "recovery done");
    Ok(())
}

struct Recovery<'a, S: Servers, V> {
    procedure: &'a Procedure,
    servers: &'a mut S,
    supervisor: &'a mut V,
    source: S::Connection,
    functions: Functions,
    /// True while new clients are blocked.
    holding: bool,
}

/// Connects to the source node, in a database that has the functions.
fn connect<S: Servers>(
    procedure: &Procedure,
    servers: &mut S,
) -> Result<(S::Connection, Functions), RecoveryError> {
    let with_stage = procedure.steps.iter().any(|step| matches!(step, Step::Script(_)));
    let mut error = None;
    for database in &procedure.databases {
        let target = Target::of(&procedure.source, &procedure.user, database);
        let found = servers.connect(&target, procedure.connect).and_then(|mut server| {
            let functions = Functions::of(&server.rows(server_functions::FIND_FUNCTIONS, procedure.timeout)?);
            Ok((server, functions))
        });
        match found {
            Ok((server, functions)) => match functions.missing(with_stage) {
                None => return Ok((server, functions)),
                // Reported rather than a failed connection to the other database.
                Some(function) => error = Some(no_function(procedure, function)),
            },
            Err(reason) => {
                error.get_or_insert(RecoveryError::Connect {
                    node: procedure.source.id,
                    reason: reason.to_string(),
                });
            }
        }
    }
    Err(error.unwrap_or(RecoveryError::NoSource))
}

fn no_function(procedure: &Procedure, function: &'static str) -> RecoveryError {
    let databases: Vec<String> =
        procedure.databases.iter().map(|database| format!("\"{database}\"")).collect();
    RecoveryError::NoFunction { function, node: procedure.source.id, databases: databases.join(" and ") }
}

impl<S: Servers, V: Supervisor> Recovery<'_, S, V> {
    fn step(&mut self, step: Step) -> Result<(), RecoveryError> {
        self.supervisor.publish_step(&step.text());
        match step {
            Step::Checkpoint(stage) => self.checkpoint(stage),
            Step::Script(stage) => self.script(stage),
            Step::WaitForClients => self.wait_for_clients(),
            Step::RemoteStart => self.remote_start(),
            Step::WaitForServer => self.wait_for_server(),
            Step::Attach => self.attach(),
        }
    }

    /// Runs CHECKPOINT. It may take long in the first stage; in the second one clients are waiting.
    fn checkpoint(&mut self, stage: Stage) -> Result<(), RecoveryError> {
        self.run_sql(stage, server_functions::CHECKPOINT, "CHECKPOINT")
            .map_err(|error| RecoveryError::Checkpoint(error.to_string()))?;
        log!(Log, "node recovery, CHECKPOINT in the {} done", stage.name());
        Ok(())
    }

    fn script(&mut self, stage: Stage) -> Result<(), RecoveryError> {
        let command = self.procedure.command(stage);
        let failed = |reason: String| RecoveryError::Script { stage, command: command.to_owned(), reason };
        let sql = self
            .functions
            .stage(command, &self.procedure.source, &self.procedure.target)
            .ok_or_else(|| no_function(self.procedure, server_functions::RECOVERY_FUNCTION))?;
        log("executing recovery", format!("starting recovery command: \"{sql}\""));
        // Each query of pgbalancer begins with that.
        log("executing recovery", "disabling statement_timeout");
        succeeded(self.run_sql(stage, &sql, command), self.procedure.timeout).map_err(failed)?;
        log!(Log, "node recovery, {} is done", stage.name());
        Ok(())
    }

    /// Runs SQL on the source node; `what` describes it in the log.
    fn run_sql(&mut self, stage: Stage, sql: &str, what: &str) -> Result<Vec<Row>, ClientError> {
        if stage == Stage::Second {
            return self.source.rows(sql, self.procedure.timeout);
        }
        let mut beats = 0;
        self.source.rows_without_limit(sql, PROGRESS_INTERVAL, &mut || {
            beats += 1;
            log!(Log, "node recovery, {what} in the {} has been running for {beats} min", stage.name());
        })
    }

    fn wait_for_clients(&mut self) -> Result<(), RecoveryError> {
        log!(Log, "node recovery, starting 2nd stage");
        self.holding = true;
        self.supervisor.hold_clients(true).map_err(RecoveryError::BlockClients)?;
        let deadline = self.deadline();
        loop {
            let clients = self.supervisor.clients();
            if clients == 0 {
                log!(Log, "node recovery, all connections from clients have been closed");
                return Ok(());
            }
            if self.servers.now() >= deadline {
                return Err(RecoveryError::ClientsStay { clients, limit: self.procedure.timeout });
            }
            self.servers.pause(POLL_INTERVAL);
        }
    }

    fn unblock_clients(&mut self) -> Result<(), RecoveryError> {
        if !std::mem::take(&mut self.holding) {
            return Ok(());
        }
        self.supervisor.hold_clients(false).map_err(RecoveryError::BlockClients)
    }

    fn remote_start(&mut self) -> Result<(), RecoveryError> {
        let sql = self
            .functions
            .remote_start(&self.procedure.target)
            .ok_or_else(|| no_function(self.procedure, server_functions::REMOTE_START_FUNCTION))?;
        log("executing remote start", "start pgpool_remote_start");
        let limit = self.procedure.timeout;
        succeeded(self.source.rows(&sql, limit), limit).map_err(RecoveryError::RemoteStart)?;
        log("executing remote start", "finish pgpool_remote_start");
        Ok(())
    }

    /// Waits until the node accepts a connection, and checks that it is a standby if required.
    fn wait_for_server(&mut self) -> Result<(), RecoveryError> {
        let deadline = self.deadline();
        let node = &self.procedure.target;
        let mut tries = 0;
        loop {
            // A database may be missing on the node; a connection to any of them shows that the server is up.
            let databases = &self.procedure.databases;
            let database = databases.get(tries % databases.len().max(1)).map_or("postgres", String::as_str);
            let place =
                format!("hostname:{} database:{database} user:{}", node.hostname, self.procedure.user);
            log(
                "checking if postmaster is started",
                format!("trying to connect to postmaster on {place} (retry {tries} times)"),
            );
            let left = deadline.saturating_duration_since(self.servers.now());
            let limit = left.min(self.procedure.connect).max(POLL_INTERVAL);
            let target = Target::of(node, &self.procedure.user, database);
            let reason = match self.servers.connect(&target, limit) {
                Ok(server) => return self.check_standby(server),
                Err(error) => error.to_string(),
            };
            log(
                "checking if postmaster is started",
                format!("failed to connect to postmaster on {place}, {reason}"),
            );
            if self.servers.now() >= deadline {
                let host = node.hostname.clone();
                let user = self.procedure.user.clone();
                let database = database.to_owned();
                let limit = self.procedure.timeout;
                return Err(RecoveryError::NotStarted { host, database, user, limit, reason });
            }
            let pause = RETRY_DELAYS.get(tries).or(RETRY_DELAYS.last()).copied().unwrap_or(POLL_INTERVAL);
            self.servers.pause(pause.min(deadline.saturating_duration_since(self.servers.now())));
            tries += 1;
        }
    }

    fn check_standby(&mut self, mut server: S::Connection) -> Result<(), RecoveryError> {
        let node = self.procedure.target.id;
        if self.procedure.standby {
            let rows = server.rows(server_functions::IS_STANDBY, self.procedure.timeout);
            let rows = rows.map_err(|error| RecoveryError::Attach { node, reason: error.to_string() })?;
            if single(&rows) != Some("t") {
                return Err(RecoveryError::NoStandby(node));
            }
        }
        log!(Log, "node recovery, node: {node} restarted");
        Ok(())
    }

    fn attach(&mut self) -> Result<(), RecoveryError> {
        let node = self.procedure.target.id;
        let failed = |reason| RecoveryError::Attach { node, reason };
        self.supervisor.attach(node).map_err(failed)?;
        let deadline = self.deadline();
        while !self.supervisor.is_attached(node) {
            if self.servers.now() >= deadline {
                let seconds = self.procedure.timeout.as_secs();
                return Err(failed(format!(
                    "The server is running, but the node was not attached within {seconds} seconds."
                )));
            }
            self.servers.pause(POLL_INTERVAL);
        }
        Ok(())
    }

    fn deadline(&self) -> Instant {
        self.servers.now() + self.procedure.timeout
    }
}

/// Checks the result of a function that runs a script: `true`, or an error.
fn succeeded(answer: Result<Vec<Row>, ClientError>, limit: Duration) -> Result<(), String> {
    match answer {
        Ok(rows) if single(&rows) == Some("t") => Ok(()),
        Ok(_) => Err("the function did not return true".to_owned()),
        Err(ClientError::TimedOut) => {
            Err(format!("no answer within {} s; the script may still run", limit.as_secs()))
        }
        Err(error) => Err(error.to_string()),
    }
}

fn single(rows: &[Row]) -> Option<&str> {
    rows.first()?.first()?.as_deref()
}

fn log(text: &str, detail: impl Into<String>) {
    Line::new(Level::Log, text).detail(detail).emit();
}
