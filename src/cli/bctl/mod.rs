//! `bctl`: command line client for the REST API. Prints text and tables for users, JSON and exit codes for
//! scripts.
//!
//! It depends on the API only: the server may run on another host, and have another version.

mod action;
mod aliases;
mod api;
mod args;
mod client;
mod confirm;
mod doctor;
mod events;
mod failure;
mod files;
mod format;
mod health;
mod help;
mod instance;
mod json;
mod lists;
#[cfg(test)]
mod man;
#[cfg(feature = "mqtt")]
mod mqtt;
#[cfg(not(feature = "mqtt"))]
#[path = "no_mqtt.rs"]
mod mqtt;
mod output;
mod password;
mod pools;
mod progress;
mod report;
mod secret_files;
mod server;
mod settings;
mod since;
mod table;
mod token_tls;
mod tokens;
mod top;
mod unix;

pub(super) use confirm::ask_yes;
pub(super) use instance::Instance;
use std::process::ExitCode;

use clap::error::ErrorKind;

use api::Api;
use args::{Ai, Cache, Command, Config, Mqtt, Nodes, Password, Processes, Sessions, Statements, Watchdog};
use confirm::WithoutTerminal;
use failure::{Failure, code};
use output::Output;
use settings::Settings;

use daemon::rest::body::{WatchdogInfo, WatchdogStatus};

/// Runs `bctl`.
pub(crate) fn main() -> ExitCode {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    ExitCode::from(match aliases::parse(words.clone()) {
        Ok((line, joined)) => run(line, joined),
        Err(error) => print_parse_result(&error, &aliases::format_options(&words)),
    })
}

/// Prints the help, the version or the mistake in a command line. Returns the exit code.
fn print_parse_result(error: &clap::Error, options: &args::Options) -> u8 {
    let is_mistake = !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if is_mistake && settings::wants_json(options) {
        // The first paragraph has the mistake, and the others have the usage.
        let text = error.to_string();
        let mistake = text.strip_prefix("error: ").and_then(|rest| rest.split("\n\n").next());
        let words: Vec<&str> = mistake.unwrap_or("no command given").split_whitespace().collect();
        output::print_json_error(&Failure::Usage(words.join(" ")));
    } else {
        // Standard output may be closed.
        let _ = error.print();
    }
    if is_mistake { code::USAGE } else { code::OK }
}

fn run(line: args::CommandLine, joined: bool) -> u8 {
    if let Command::Health { check: true, .. } = line.command {
        return health::run_as_plugin(&line.options);
    }
    let settings = match settings::read(&line.options) {
        Ok(settings) => settings,
        Err(failure) => {
            if settings::wants_json(&line.options) {
                output::print_json_error(&failure);
            } else {
                eprintln!("bctl: {}", failure.text());
            }
            return failure.code();
        }
    };
    let out = Output { format: settings.format, quiet: settings.quiet, color: settings.color };
    let logs_in = matches!(line.command, Command::Login);
    match run_command(line.command, &settings, out, joined) {
        Ok(true) => code::OK,
        Ok(false) => code::FAILED,
        Err(failure) => {
            out.print_error(&failure);
            if matches!(failure, Failure::Refused(401, _)) && !logs_in {
                out.print_hint("log in with: bctl -U NAME login");
            }
            failure.code()
        }
    }
}

/// Executes a command. False: it succeeded, but its result is negative (errors or differences in a file).
fn run_command(command: Command, settings: &Settings, out: Output, joined: bool) -> Result<bool, Failure> {
    let api = || Api::new(settings);
    let simple = |path, done| action::post_without_body(&mut api()?, out, path, done);
    match command {
        Command::Status => report::status(&mut api()?, out)?,
        Command::Clusters => report::clusters(&mut api()?, out)?,
        Command::Stop { mode } => action::stop(&mut api()?, out, mode)?,
        Command::Reload => action::reload(&mut api()?, out)?,
        Command::Logrotate => simple("/control/logrotate", "Logs rotated")?,
        Command::Pause => simple("/control/pause", "Paused: new transactions wait")?,
        Command::Resume => simple("/control/resume", "Resumed")?,
        Command::Nodes { command: Some(_), id: Some(id) } => return Err(command_after_id(&id.to_string())),
        Command::Nodes { command, id } => nodes(command, id, &mut api()?, out, joined)?,
        Command::Processes { command: Some(_), pid: Some(pid) } => {
            return Err(command_after_id(&pid.to_string()));
        }
        Command::Processes { command, pid } => processes(command, pid, &mut api()?, out)?,
        Command::Pools { connections: true } => report::list(&mut api()?, out, &lists::POOLS)?,
        Command::Pools { connections: false } => pools::usage(&mut api()?, out)?,
        Command::Gain => report::gain(&mut api()?, out)?,
        Command::Traffic => report::traffic(&mut api()?, out)?,
        Command::Ai { command } => match command {
            Some(Ai::Reset) => simple("/ai-stats/reset", "Adaptive load balancing data reset")?,
            Some(Ai::Stats) | None => report::adaptive(&mut api()?, out)?,
        },
        Command::Health { command, .. } => health::report(&mut api()?, out, command.as_ref())?,
        Command::Sessions { command, backend_pid } => sessions(command, backend_pid, &mut api()?, out)?,
        Command::Rules { command } => action::rules(&mut api()?, out, command)?,
        Command::Statements { command } => statements(command, &mut api()?, out)?,
        Command::Errors => report::list(&mut api()?, out, &lists::ERRORS)?,
        Command::Members => report::list(&mut api()?, out, &lists::INSTANCES)?,
        Command::Locks => report::locks(&mut api()?, out)?,
        Command::Cache { command } => match command {
            Some(Cache::Invalidate) => simple("/cache/invalidate", "Query cache invalidated")?,
            Some(Cache::Stats) | None => report::cache(&mut api()?, out)?,
        },
        Command::Watchdog { command } => match command {
            Some(Watchdog::Status) => {
                report::watchdog::<WatchdogStatus>(&mut api()?, out, "/watchdog/status")?
            }
            Some(Watchdog::Start) => simple("/watchdog/start", "Watchdog started successfully")?,
            Some(Watchdog::Stop) => simple("/watchdog/stop", "Watchdog stopped successfully")?,
            Some(Watchdog::Info) | None => {
                report::watchdog::<WatchdogInfo>(&mut api()?, out, "/watchdog/info")?
            }
        },
        Command::Events { follow, since, readings, steps } => {
            if follow {
                events::follow(&mut api()?, out, since, readings)?
            } else {
                events::list(&mut api()?, out, since, readings, steps)?
            }
        }
        Command::Config { command } => match command {
            Config::Show { name } => report::parameters(&mut api()?, out, name.as_deref())?,
            Config::Check { file } => return files::check(out, &files::of_cluster(settings, &file)?),
            Config::Diff { file } => {
                return files::diff(&mut api()?, out, &files::of_cluster(settings, &file)?);
            }
        },
        Command::Route { sql, user, database, application, read_only_port } => {
            report::route(&mut api()?, out, &sql, &user, &database, &application, read_only_port)?;
        }
        Command::Doctor { file, security, details } => {
            return doctor::run(settings, out, file, security, details);
        }
        Command::Top { once } => top::run(&mut api()?, out, once)?,
        Command::Login => action::login(&mut Api::without_token(settings)?, out)?,
        Command::Logout => action::logout(settings, out)?,
        Command::Password { command: Some(_), hash: Some(hash) } => return Err(command_after_id(&hash.user)),
        Command::Password { command, hash } => match (command, hash) {
            (Some(Password::Encrypt { .. }), _) => return Err(password::no_encryption()),
            (Some(Password::Hash(hash)), _) | (None, Some(hash)) => password::hash(out, hash)?,
            (None, None) => {
                return Err(Failure::Usage("no user name given; see bctl help password".to_owned()));
            }
        },
        Command::Completion { shell } => completion(shell),
        Command::Mqtt { command } => run_mqtt_command(command, settings, out)?,
    }
    Ok(true)
}

fn processes(
    command: Option<Processes>,
    pid: Option<u32>,
    api: &mut Api,
    out: Output,
) -> Result<(), Failure> {
    match (command, pid) {
        (Some(Processes::Info { pid }), _) | (None, Some(pid)) => report::process(api, out, pid),
        (Some(Processes::Count), _) => report::count(api, out, &lists::PROCESSES),
        (Some(Processes::List) | None, _) => report::processes(api, out),
    }
}

fn sessions(
    command: Option<Sessions>,
    backend_pid: Option<u32>,
    api: &mut Api,
    out: Output,
) -> Result<(), Failure> {
    match command {
        Some(Sessions::Cancel { id }) => action::cancel(api, out, &id),
        Some(Sessions::Terminate { of_user: Some(user), .. }) => action::terminate_user(api, out, &user),
        Some(Sessions::Terminate { id, .. }) => action::terminate(api, out, &id.unwrap_or_default()),
        Some(Sessions::List) | None => report::sessions(api, out, backend_pid),
    }
}

fn statements(command: Option<Statements>, api: &mut Api, out: Output) -> Result<(), Failure> {
    match command {
        Some(Statements::Top(options)) => top::statements::run(api, out, &options),
        Some(Statements::Slower) => report::list(api, out, &lists::SLOWER),
        Some(Statements::Block { statement, reason }) => action::block(api, out, &statement, &reason),
        Some(Statements::Unblock { statement }) => action::unblock(api, out, &statement),
        Some(Statements::Blocked) | None => report::list(api, out, &lists::BLOCKED),
    }
}

fn run_mqtt_command(command: Option<Mqtt>, settings: &Settings, out: Output) -> Result<(), Failure> {
    match command {
        Some(Mqtt::Subscribe { topic, at }) => mqtt::subscribe(settings, out, &at, &topic),
        Some(Mqtt::Monitor { at }) => mqtt::monitor(settings, out, &at),
        Some(Mqtt::Publish { topic, message, retain, at }) => {
            mqtt::publish(settings, out, &at, &topic, &message, retain)
        }
        Some(Mqtt::Info) | None => report::mqtt(&mut Api::new(settings)?, out),
    }
}

fn nodes(
    command: Option<Nodes>,
    id: Option<u16>,
    api: &mut Api<'_>,
    out: Output,
    joined: bool,
) -> Result<(), Failure> {
    // The original `bctl` has only the joined form of these commands, and never asks for confirmation.
    let without_terminal = if joined { WithoutTerminal::Continue } else { WithoutTerminal::Fail };
    match (command, id) {
        (Some(Nodes::Info { id }), _) | (None, Some(id)) => report::node(api, out, id),
        (Some(Nodes::Count), _) => report::count(api, out, &lists::NODES),
        (Some(Nodes::Attach { id }), _) => action::attach(api, out, id),
        (Some(Nodes::Detach { id, gracefully }), _) => {
            action::detach(api, out, id, gracefully, without_terminal)
        }
        (Some(Nodes::Recovery { id }), _) => action::recovery(api, out, id),
        (Some(Nodes::Promote { id, accept_loss: true, members_are_stopped, .. }), _) => {
            let options =
                serde_json::json!({ "accept_loss": true, "members_are_stopped": members_are_stopped });
            action::promote(api, out, id, Some(options), without_terminal)
        }
        (Some(Nodes::Promote { id, accept_slot_loss: true, gracefully, .. }), _) => {
            let options = serde_json::json!({ "accept_slot_loss": true, "gracefully": gracefully });
            action::promote(api, out, id, Some(options), without_terminal)
        }
        (Some(Nodes::Promote { id, switchover, no_switchover, gracefully, .. }), _) => {
            let is_default = !(switchover || no_switchover || gracefully);
            let options = serde_json::json!({ "switchover": !no_switchover, "gracefully": gracefully });
            action::promote(api, out, id, (!is_default).then_some(options), without_terminal)
        }
        (Some(Nodes::Weight { id, weight }), _) => action::weight(api, out, id, &weight),
        (Some(Nodes::List) | None, _) => report::list(api, out, &lists::NODES),
    }
}

/// Error for a subcommand after an ID, where the meaning is ambiguous.
fn command_after_id(first: &str) -> Failure {
    Failure::Usage(format!("unexpected command after \"{first}\": put the command first"))
}

fn completion(shell: args::Shell) {
    let shell = match shell {
        args::Shell::Bash => clap_complete::Shell::Bash,
        args::Shell::Zsh => clap_complete::Shell::Zsh,
        args::Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut aliases::visible_commands(), "bctl", &mut script);
    output::print(&String::from_utf8_lossy(&script));
}
