//! Threads of the life check: find out which members are alive (`wd_lifecheck_method`) and whether this
//! member is isolated. The `watchdog` module acts on the resulting liveness events.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::event_source::EventSource;
use super::heartbeat;
use crate::service::background_tasks::{BackgroundTasks, TaskSender};
use crate::service::check_login;
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError, Limits, Target};
use auth::pool_passwd::Secret;
use base::log;
use base::sys::command::{self, CommandResult};
use base::sys::interfaces;
use base::tls::{ServerTlsConfig, SslMode};
use cluster::watchdog::{Input, LivenessEvent, Network, QueryCheck, interface_error, members};
use state::config::{Config, WdLifecheckMethod};
use state::shm::{Purpose, Segment};

/// Exit codes of the shell if it cannot run a command.
const COMMAND_NOT_RUN: [i32; 2] = [126, 127];
/// Time limit for an answer of a member or a trusted server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The life check; runs until the process exits.
pub(super) struct LifeCheck(BackgroundTasks<LivenessEvent>);

impl LifeCheck {
    /// Starts the threads.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(super) fn new(context: &ChildContext, signer: &heartbeat::Signer) -> io::Result<LifeCheck> {
        let config = &context.config;
        let tasks = BackgroundTasks::new();
        match config.wd_lifecheck_method {
            WdLifecheckMethod::Heartbeat => heartbeat::start(config, signer, &tasks)?,
            WdLifecheckMethod::Query => start_queries(context, &tasks)?,
            // An external program reports through the IPC socket.
            WdLifecheckMethod::External => {}
        }
        let network_check = NetworkCheck {
            interfaces: config.wd_monitoring_interfaces_list.clone(),
            servers: words(&config.trusted_servers),
            command: config.trusted_server_command.clone(),
            pause: interval(config),
        };
        if !network_check.interfaces.is_empty() || !network_check.servers.is_empty() {
            let sender = tasks.sender();
            tasks.start("network".to_owned(), move || network_check.watch(&sender))?;
        }
        Ok(LifeCheck(tasks))
    }
}

impl EventSource for LifeCheck {
    fn advance(&mut self, _: &Segment, _: Instant) -> Vec<Input> {
        std::iter::from_fn(|| self.0.next_result()).map(Input::Liveness).collect()
    }

    /// Changes nothing: these parameters are read only at startup.
    fn reload(&mut self, _: &Config) {}

    fn shut_down(&mut self) {}
}

/// Returns `wd_interval`, but at least one second.
fn interval(config: &Config) -> Duration {
    config.wd_interval.max(Duration::from_secs(1))
}

fn words(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

fn start_queries(context: &ChildContext, tasks: &BackgroundTasks<LivenessEvent>) -> io::Result<()> {
    let config = &context.config;
    let user = &config.wd_lifecheck_user;
    let secret = check_login::secret(&context.load_passwords(), user, &config.wd_lifecheck_password);
    let others: Vec<_> =
        members(config).into_iter().filter(|member| member.id != config.own_member).collect();
    let unseen = Arc::new(AtomicUsize::new(others.len()));
    for member in others {
        let target = Target {
            host: member.host,
            port: member.pgpool_port,
            user: user.clone(),
            database: config.wd_lifecheck_dbname.clone(),
            application_name: "pgbalancer",
            purpose: Purpose::Other,
            tls: Some(ServerTlsConfig::unverified(SslMode::Prefer)),
            password_command: None,
            kerberos: None,
            require_auth: config.require_auth().cleartext_rule(),
            options: String::new(),
        };
        let checker = MemberChecker::new(member.id, target, secret.clone(), config);
        let sender = tasks.sender();
        let unseen = Arc::clone(&unseen);
        tasks.start(format!("life of {}", member.id), move || checker.run(&unseen, &sender))?;
    }
    Ok(())
}

/// Checks one member by queries, as a client.
struct MemberChecker {
    member: usize,
    target: Target,
    secret: Option<Secret>,
    query: String,
    most: u64,
    pause: Duration,
}

impl MemberChecker {
    fn new(member: usize, target: Target, secret: Option<Secret>, config: &Config) -> MemberChecker {
        let most = u64::try_from(config.wd_life_point).unwrap_or(1);
        let query = config.wd_lifecheck_query.clone();
        MemberChecker { member, target, secret, query, most, pause: interval(config) }
    }

    fn run(&self, unseen: &AtomicUsize, sender: &TaskSender<LivenessEvent>) -> ! {
        let mut answers = QueryCheck::default();
        let mut was_seen = false;
        loop {
            let answer = self.run_query().map_err(|error| error.to_string());
            let event = answers.note(self.member, answer, self.most);
            let is_first = event.is_some() && !std::mem::replace(&mut was_seen, true);
            if let Some(sign) = event {
                sender.send(sign);
            }
            if is_first && unseen.fetch_sub(1, Ordering::Relaxed) == 1 {
                sender.send(LivenessEvent::Started);
            }
            thread::sleep(self.pause);
        }
    }

    fn run_query(&self) -> Result<(), ClientError> {
        let limits = Limits { connect: ANSWER_TIMEOUT, whole: ANSWER_TIMEOUT };
        Client::connect(&self.target, self.secret.as_ref(), limits)?
            .without_own_settings()
            .rows(&self.query, ANSWER_TIMEOUT)
            .map(drop)
    }
}

/// Checks the network interfaces and the trusted servers.
struct NetworkCheck {
    interfaces: Vec<String>,
    servers: Vec<String>,
    command: String,
    pause: Duration,
}

impl NetworkCheck {
    fn watch(&self, sender: &TaskSender<LivenessEvent>) -> ! {
        let mut network = Network::default();
        loop {
            let trouble = self.interface_trouble().or_else(|| self.server_trouble());
            if let Some(event) = network.note(trouble) {
                sender.send(event);
            }
            thread::sleep(self.pause);
        }
    }

    fn interface_trouble(&self) -> Option<String> {
        match interfaces::states() {
            Ok(all) => interface_error(&self.interfaces, &all),
            Err(error) => {
                log!(Warning, "could not read the state of the network interfaces: {error}");
                None
            }
        }
    }

    /// Returns an error text if none of the trusted servers answers.
    fn server_trouble(&self) -> Option<String> {
        let is_there = |host: &String| answers(&self.command, host);
        let is_alone = !self.servers.is_empty() && !self.servers.iter().any(is_there);
        is_alone.then(|| format!("no trusted server answers: {}", self.servers.join(", ")))
    }
}

/// True if a host answers, according to `trusted_server_command` (`%h` is the host).
fn answers(line: &str, host: &str) -> bool {
    let why = match command::output(&line.replace("%h", host), ANSWER_TIMEOUT) {
        Ok(CommandResult::Failed(status))
            if status.code().is_some_and(|code| COMMAND_NOT_RUN.contains(&code)) =>
        {
            "command not found or not executable".to_owned()
        }
        Ok(ended) => return matches!(ended, CommandResult::Succeeded(_)),
        Err(error) => error.to_string(),
    };
    // No result for the host, so it counts as alive.
    log!(Warning, "trusted_server_command could not be run: {why}");
    true
}

#[test]
fn host_counts_as_alive_if_command_cannot_run() {
    assert!(answers("test %h = here", "here") && !answers("test %h = here", "there"));
    assert!(answers("/nowhere/ping %h", "here") && answers("/dev/null %h", "here"));
}
