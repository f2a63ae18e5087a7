//! pgpool-II's `pcp_*` tools and `wd_cli` for hosts without pgpool-II, one program under all names.
//!
//! Options, messages, output streams and exit codes are those of the originals, for the sake of scripts: an
//! error that the server reports after the login is printed, but the exit code is 0 (except pcp_promote_node). The columns depend on
//! the data received, so servers of all versions are supported.

mod client;
#[cfg(test)]
mod man;
mod options;
mod password;
mod print;
mod tool;
mod watchdog;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use super::wd_cli;
use base::identity;
use base::types::exit;
use client::{Client, Failure, Response};
use options::{Options, UsageError};
use tool::{ResponseType, Tool};

/// Runs the tool selected by the program name.
pub(crate) fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let program_name = words.next().unwrap_or_default().to_string_lossy().into_owned();
    let name = program_name.rsplit('/').next().unwrap_or_default();
    let code = match Tool::find(name) {
        Some(tool) => run(tool, &program_name, words.collect()),
        None if name == wd_cli::NAME => wd_cli::main(&program_name, words.collect()),
        None => {
            eprintln!("{name} is a invalid PCP utility");
            exit::USAGE
        }
    };
    ExitCode::from(code)
}

fn run(tool: &'static Tool, program_name: &str, words: Vec<OsString>) -> u8 {
    let words: Vec<String> = words.into_iter().map(|word| word.to_string_lossy().into_owned()).collect();
    // These options are only recognized as the first argument.
    match words.first().map(String::as_str) {
        Some("-?" | "--help") => {
            eprint!("{}", tool.help());
            return exit::OK;
        }
        Some("-V" | "--version") => {
            eprintln!("{} (pgpool-II) {}", tool.name, identity::pool_version());
            return exit::OK;
        }
        _ => {}
    }
    match options::parse(tool, program_name, words) {
        Ok((options, warnings)) => {
            for warning in &warnings {
                eprintln!("{warning}");
            }
            run_tool(tool, &options)
        }
        Err(UsageError { text, code }) => {
            eprint!("{text}");
            code
        }
    }
}

fn run_tool(tool: &Tool, options: &Options) -> u8 {
    let password = if options.never_prompt { String::new() } else { password::prompt() };
    let mut client = match Client::connect(options, &password) {
        Ok(client) => client,
        Err(failure) => {
            eprint!("{}", failure.text());
            return exit::USAGE;
        }
    };
    let mut out = Vec::new();
    let outcome = run_request(tool, options, &mut client, &mut out);
    // Standard output may be closed.
    let _ = io::stdout().write_all(&out);
    let code = match outcome {
        Ok(()) => exit::OK,
        Err(failure) => {
            eprint!("{}", failure.text());
            // An error response of the server does not count as a failure of the tool, except for a switchover:
            // scripts must learn that the primary has not changed.
            let is_ok = matches!(failure, Failure::ServerError(_)) && tool.name != "pcp_promote_node";
            if is_ok { exit::OK } else { exit::USAGE }
        }
    };
    client.disconnect();
    code
}

/// Sends the request, and writes the formatted response to `out`.
fn run_request(
    tool: &Tool,
    options: &Options,
    client: &mut Client,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let answer = client.execute(&tool.request(options))?;
    let text = match tool.response {
        ResponseType::Command => format!("{} -- Command Successful\n", tool.name),
        ResponseType::NodeCount => print::node_count(&answer, options),
        ResponseType::NodeInfo => print::nodes(&answer, options),
        ResponseType::HealthStats => print::health(&answer, options),
        ResponseType::ProcessCount => print::process_count(&answer, options),
        ResponseType::ProcessInfo => print::processes(&answer, options),
        ResponseType::PoolStatus => print::pool_status(&answer, options),
        ResponseType::WatchdogInfo => watchdog::print(&answer, options).ok_or(Failure::InvalidResponse)?,
    };
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Returns the rows that start with `word`, without it.
fn rows<'a>(answer: &'a Response, word: &str) -> Vec<&'a [String]> {
    let rows = answer.iter().filter(|row| row.first().is_some_and(|first| first == word));
    rows.map(|row| row.get(1..).unwrap_or_default()).collect()
}
