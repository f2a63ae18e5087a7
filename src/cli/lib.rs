//! Implements the command lines: one executable is the server, `bctl` and the tools of pgpool-II, depending on its name.
//!
//! This is the only area that knows both `proxy` and `daemon`, so it joins them into one program.
//!
//! * **Main items:** [`main`] chooses the program. `arguments::Action` is the task that the command line of the server names.
//!   `CHILD_PROCESSES` is the table from which the supervisor starts its children.
//! * **Must not know:** how routing or failover decide. Tools reach a running instance from outside, for example by REST, PCP or a
//!   signal. No other area may use `cli`.
//! * **Read first:** [`main`] in this file, then `cli/arguments.rs`.
//!
//! # Where to find what
//!
//! | Question | File |
//! |---|---|
//! | Which child processes exist? | `cli/child_processes.rs` |
//! | How do `stop` and `reload` find the running program? | `cli/control.rs` |
//! | What does `pgbalancer URL` do, and where does it print the login link? | `cli/init/serve.rs`, `cli/init/greeting.rs` |
//! | Which servers does `init` find, and which files does it write? | `cli/init/servers.rs`, `cli/init/draft.rs` |
//! | How do I add a command to `bctl`? | `cli/bctl/args.rs`, `cli/bctl/help.rs`, and `cli/bctl/report.rs` or `cli/bctl/action.rs` |
//! | How does `--migrate` convert the files of another pooler? | `cli/migrate/mod.rs` |
//! | What does `--migrate --profile` print and write? | `cli/migrate/profile.rs` |
//! | How do the variables of a container become a configuration? | `cli/container/mod.rs` |
//! | Does `rejoin` start an old primary, wait, or rebuild it? | `cli/rejoin/decision.rs` |
//! | Where are `pcp_*`, `wd_cli`, `pg_md5` and `pg_enc`? | `cli/pcp/tool.rs`, `cli/wd_cli/mod.rs`, `cli/encode/mod.rs` |
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod arguments;
mod bctl;
mod child_processes;
mod container;
mod control;
mod encode;
mod getopt;
mod init;
#[cfg(test)]
mod man;
mod migrate;
mod passfile;
mod pcp;
pub mod rejoin;
mod usage;
mod wd_cli;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use arguments::{Action, Arguments};
use base::identity;
use base::sys::notify::Notifier;
use base::sys::{threads, title};
use base::types::exit;
use daemon::supervisor::{self, Launch, Program};

/// Runs the program that the file name in `argv[0]` selects; any other name runs the server.
pub fn main() -> ExitCode {
    threads::note_start();
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    match Path::new(&name).file_name().and_then(OsStr::to_str).unwrap_or_default() {
        "bctl" => return bctl::main(),
        routing::parser::TITLE => {
            return routing::parser::serve().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        "pg_md5" | "pg_enc" => return encode::main(),
        tool if tool == wd_cli::NAME || tool.starts_with("pcp_") => return pcp::main(),
        _ => {}
    }
    base::sys::limits::ensure_usual_stack();
    identity::set_program_name(&name.to_string_lossy());
    if identity::is_pool() {
        base::sys::process::set_name(identity::program());
    }
    let words: Vec<_> = words.collect();
    // Its `-D` is that of PostgreSQL's programs, not that of pgpool-II.
    if let Some((_, options)) = words.split_first().filter(|(command, _)| *command == "rejoin") {
        return ExitCode::from(rejoin::run(options));
    }
    // pgpool-II starts without a file, too.
    if words.is_empty()
        && !identity::is_pool()
        && let Some(text) = usage::first_steps()
    {
        eprint!("{text}");
        return ExitCode::from(exit::USAGE);
    }
    let help = if words.iter().any(|word| word == "init") { usage::init_text } else { usage::text };
    title::prepare(&format!("{}: ", identity::program()));
    let code = match arguments::parse(words) {
        Ok(arguments) => run_action(arguments, &name, help),
        Err(error) => {
            eprintln!("{}: {error}", identity::program());
            eprint!("{}", help());
            exit::USAGE
        }
    };
    ExitCode::from(code)
}

fn run_action(mut arguments: Arguments, name: &OsStr, help: fn() -> String) -> u8 {
    if arguments.init.has_urls() {
        // All users of the host can read a command line.
        title::set(if arguments.action == Action::Init { "init" } else { "supervisor" });
    }
    let mut derived_files = None;
    if matches!(arguments.action, Action::Start | Action::Serve)
        && let Some(directory) = arguments.container.as_ref().map(absolute)
        && let Err(mistakes) =
            container::configure(&directory, &mut arguments).map(|files| derived_files = files)
    {
        for mistake in mistakes {
            eprintln!("{}: {mistake}", identity::program());
        }
        return exit::USAGE;
    }
    match arguments.action {
        Action::Help => {
            eprint!("{}", help());
            exit::OK
        }
        Action::Version => {
            eprintln!("{}", usage::version());
            exit::OK
        }
        Action::Migrate => {
            let target = arguments.config_path.is_some().then(|| launch(&arguments, name));
            migrate::run(&arguments.migrated.as_ref().map(absolute).unwrap_or_default(), target.as_ref())
        }
        Action::SwitchProfile(mode) => {
            arguments.config_path = arguments.migrated.take();
            migrate::switch_profile(&launch(&arguments, name), mode)
        }
        Action::Connect => control::connect(&launch(&arguments, name)),
        Action::Init => {
            // The default of other commands may be the file of pgpool-II.
            let path = arguments.config_path.as_ref().map_or_else(|| usage::OWN_CONFIG.into(), absolute);
            init::run(&arguments.init, &init::with_own_files(&launch(&arguments, name), path))
        }
        Action::Serve => {
            init::serve::run(&arguments.init, &launch(&arguments, name), arguments.container.as_deref())
        }
        Action::Test => control::test(&launch(&arguments, name)),
        Action::Stop(mode) => control::stop(&config_path(&arguments), mode),
        Action::Reload => control::reload(&launch(&arguments, name)),
        Action::Upgrade => control::upgrade(&config_path(&arguments)),
        Action::Start => supervisor::start(
            &Launch { derived_files, ..launch(&arguments, name) },
            crate::child_processes::CHILD_PROCESSES,
        ),
    }
}

/// Returns the paths of all configuration files, for tools that start no server.
fn tool_launch(config_path: Option<PathBuf>) -> Launch {
    let mut arguments = Arguments::default();
    arguments.config_path = config_path;
    launch(&arguments, OsStr::new(""))
}

fn launch(arguments: &Arguments, name: &OsStr) -> Launch {
    let config_path = config_path(arguments);
    let named_or = |named: &Option<PathBuf>, name| {
        named
            .as_ref()
            .map_or_else(|| usage::file_next_to_config(&config_path, name), |it| absolute(it).into())
    };
    Launch {
        hba: named_or(&arguments.hba_path, "pool_hba.conf"),
        pcp: named_or(&arguments.pcp_path, "pcp.conf"),
        key_path: arguments.key_path.as_ref().map(absolute),
        foreground: arguments.foreground,
        is_container: arguments.container.is_some(),
        debug: arguments.debug,
        discard_status: arguments.discard_status,
        program: Program::new(name),
        greeting: String::new(),
        login_link: None,
        derived_files: None,
        unseen_nodes: Vec::new(),
        ends_with_terminal: false,
        notifier: Notifier::take(),
        config_path,
    }
}

fn config_path(arguments: &Arguments) -> PathBuf {
    arguments.config_path.as_ref().map(absolute).unwrap_or_else(usage::default_config)
}

/// Makes a path absolute, because a daemon changes its working directory.
fn absolute(path: &PathBuf) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.clone())
}
