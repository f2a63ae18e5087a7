//! pgpool-II's `wd_cli` for hosts without pgpool-II. Shows watchdog members, and reports the result of an
//! external health check of a member.
//!
//! Options, output and messages are those of version 4.3, for the sake of scripts. Where the original reports
//! the health of the wrong member, or fails without a message, this program reports an error: see
//! compat/quirks.md.

#[cfg(test)]
mod man;
mod options;

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::usage;
use base::types::exit;
use cluster::watchdog::ipc;
use options::{Action, Options};

/// Program name that selects this tool.
pub(super) const NAME: &str = "wd_cli";

/// Timeout for the response of the watchdog.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a response in bytes; a member needs some 400.
const MAX_RESPONSE_LEN: usize = 1024 * 1024;

/// Exit code if the watchdog cannot be reached or refuses.
const WATCHDOG_ERROR: u8 = 255;

/// Error that ends the program.
struct Failure {
    text: String,
    code: u8,
}

impl Failure {
    /// Error for a wrong command line, or if no single member matches.
    fn usage(text: impl Into<String>) -> Failure {
        Failure { text: text.into(), code: exit::USAGE }
    }
}

/// Member in the response of the watchdog.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    #[serde(rename = "ID")]
    id: i64,
    state: i64,
    state_name: String,
    node_name: String,
    host_name: String,
    wd_port: i64,
    pgpool_port: i64,
}

pub(super) fn main(program_name: &str, words: Vec<OsString>) -> u8 {
    let words: Vec<String> = words.into_iter().map(|word| word.to_string_lossy().into_owned()).collect();
    // These options are only recognized as the first argument.
    match words.first().map(String::as_str) {
        Some("-?" | "-h" | "--help") => {
            eprint!("{}", options::help());
            return exit::OK;
        }
        Some("-V" | "--version") => {
            eprint!("{}", options::version());
            return exit::OK;
        }
        _ => {}
    }
    match Options::parse(program_name, words).and_then(|options| run_action(&options)) {
        Ok(()) => exit::OK,
        Err(failure) => {
            eprint!("{}", failure.text);
            failure.code
        }
    }
}

fn run_action(options: &Options) -> Result<(), Failure> {
    let socket = WatchdogSocket::find(options)?;
    if options.debug {
        eprintln!("DEBUG: asking at {}", socket.path.display());
    }
    let answer = socket.ask(&ipc::ask_list(&socket.key))?;
    if options.debug {
        eprintln!("DEBUG: {answer}");
    }
    let members = answer.get("WatchdogNodes").cloned().unwrap_or_default();
    let members: Vec<Member> = serde_json::from_value(members).map_err(|error| socket.query_error(&error))?;
    let found: Vec<&Member> = members.iter().filter(|member| options.matches_member(member)).collect();
    match (&options.action, found.as_slice()) {
        (_, []) => Err(Failure::usage(format!(
            "ERROR: unable to find the node with the requested criteria\nCriteria:[{}]\n",
            options.criteria()
        ))),
        (Action::Info, found) => {
            if options.selects_all() && !options.all {
                eprintln!("WARNING: Missing node search criteria. applying --all option");
            }
            let text = format_members(found, members.len(), options.verbose);
            // Standard output may be closed.
            let _ = io::stdout().write_all(text.as_bytes());
            Ok(())
        }
        (Action::Inform(lives), [member]) => {
            let word = if *lives { "alive" } else { "dead" };
            let message = &options.message;
            eprintln!("INFO: informing the node status change to watchdog");
            let status = word.to_uppercase();
            eprintln!("INFO: node id :{} status = \"NODE {status}\" message:\"{message}\"", member.id);
            socket.ask(&ipc::encode_status_change(&socket.key, member.id, *lives, message))?;
            eprintln!("INFO: informed watchdog about node id {} is {word}", member.id);
            Ok(())
        }
        (Action::Inform(_), several) => {
            let ids: Vec<String> = several.iter().map(|member| member.id.to_string()).collect();
            let text = format!("ERROR: several nodes match the search criteria: {}\n", ids.join(", "));
            Err(Failure::usage(text))
        }
    }
}

/// Formats members for `--info`.
fn format_members(found: &[&Member], count: usize, verbose: bool) -> String {
    let mut out = format!("Total Watchdog nodes configured for lifecheck:    {count}\n");
    if verbose {
        out += "*****************\n";
    }
    for member in found {
        let Member { id, state, state_name, node_name, host_name, wd_port, pgpool_port } = member;
        let _ = if verbose {
            write!(
                out,
                "Node ID:           {id}\nNode Status code:  {state}\nNode Status:       {state_name}\n\
                 Node Name:         {node_name}\nNode Host:         {host_name}\n\
                 Node WD Port:      {wd_port}\nNode Pgpool Port:  {pgpool_port}\n\n"
            )
        } else {
            // The second number is always 0, as in pgpool-II.
            writeln!(out, "{id} 0 \"{state_name}\"\"{node_name}\"\"{host_name}\" {wd_port} {pgpool_port}")
        };
    }
    out
}

/// Unix socket of the watchdog, and its authentication key.
struct WatchdogSocket {
    path: PathBuf,
    key: String,
}

impl WatchdogSocket {
    /// Reads both from the options, or else from the configuration.
    fn find(options: &Options) -> Result<WatchdogSocket, Failure> {
        let (directory, port, key) = match (&options.directory, options.port, &options.config) {
            (Some(directory), Some(port), None) => (directory.clone(), port, String::new()),
            (directory, port, config) => {
                let config = config.clone().unwrap_or_else(usage::default_config);
                let config = usage::load_tool_config(&config).map_err(|text| {
                    Failure::usage(format!("{text}\nERROR: Unable to get configuration. Exiting...\n\n"))
                })?;
                let own = ipc::socket_location(&config);
                (directory.clone().unwrap_or(own.0), port.unwrap_or(own.1), config.wd_authkey)
            }
        };
        let key = options.key.clone().unwrap_or(key);
        Ok(WatchdogSocket { path: directory.join(ipc::socket(port)), key })
    }

    /// Sends a request and returns the response.
    fn ask(&self, request: &[u8]) -> Result<Value, Failure> {
        let answer = exchange(&self.path, request).map_err(|error| self.query_error(&error))?;
        // pgpool-II closes the connection without a response after a successful command.
        let Some((kind, data)) = answer else { return Ok(Value::Null) };
        ipc::parse_answer(kind, &data).map_err(|why| Failure {
            text: format!("ERROR: the watchdog refused the request: {why}\n"),
            code: WATCHDOG_ERROR,
        })
    }

    fn query_error(&self, error: &dyn std::error::Error) -> Failure {
        let text = format!("ERROR: could not query the watchdog at \"{}\": {error}\n", self.path.display());
        Failure { text, code: WATCHDOG_ERROR }
    }
}

/// Returns packet type and data of the response, or `None` if there is none.
fn exchange(path: &Path, request: &[u8]) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut socket = UnixStream::connect(path)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.write_all(request)?;
    let mut head = [0; 5];
    let count = socket.read(&mut head)?;
    if count == 0 {
        return Ok(None);
    }
    socket.read_exact(head.get_mut(count..).unwrap_or_default())?;
    let [kind, length @ ..] = head;
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_RESPONSE_LEN {
        return Err(io::Error::other("response is too long"));
    }
    let mut data = vec![0; length];
    socket.read_exact(&mut data)?;
    Ok(Some((kind, data)))
}
