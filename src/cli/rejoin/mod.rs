//! `pgbalancer rejoin`: makes a replaced primary, or a diverged standby, a standby of the current primary.
//!
//! It runs on the host of the server, by hand or before each start of PostgreSQL. `plan` decides; `server`, `primary`
//! and `saved` do the I/O; `rebuild` has the order of the changes. All connections are made by PostgreSQL's own programs,
//! so a login that was tested also works for pg_rewind and for the WAL receiver.

mod plan;
mod primary;
mod rebuild;
mod saved;
mod server;

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Parser;
use nix::unistd::{self, User};

use super::init::Address;
use crate::sys::process::{become_user, own_program};
use crate::types::exit;
use plan::{Finding, Method, Node, Report};
use primary::{Primary, Replication};
use server::Server;

/// An error is a message for the operator.
type Result<T> = std::result::Result<T, String>;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of the command. `usage` describes them.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, args_override_self = true)]
struct Options {
    #[arg(short = 'D', long = "pgdata")]
    directory: PathBuf,
    #[arg(short = 'H', long = "host", value_delimiter = ',')]
    instances: Vec<String>,
    /// A fixed address would be wrong after the next failover.
    #[arg(long, conflicts_with_all = ["instances", "before_start"])]
    primary: Option<Address>,
    #[arg(long)]
    name: Option<String>,
    #[arg(long, default_value = "")]
    login: String,
    #[arg(long, conflicts_with = "before_start")]
    full_copy: bool,
    #[arg(long)]
    before_start: bool,
    #[arg(long, default_value_t = 300)]
    timeout: u64,
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    #[arg(long)]
    save_dir: Option<PathBuf>,
}

/// Runs the command with the arguments after its name. Success means that the server may start.
pub(super) fn run(words: &[OsString]) -> u8 {
    let options = match Options::try_parse_from(words) {
        Ok(options) => options,
        Err(error) if error.use_stderr() => {
            say(error.to_string().split("\n\n").next().unwrap_or_default());
            return exit::USAGE;
        }
        Err(_) => {
            eprint!("{}", super::usage::text());
            return exit::OK;
        }
    };
    match become_owner(&options.directory).and_then(|()| rejoin(&options)) {
        Ok(()) => exit::OK,
        Err(why) => {
            say(&format!("error: {why}"));
            exit::FATAL
        }
    }
}

/// Prints progress. A closed terminal must not interrupt the work.
fn say(text: &str) {
    let _ = writeln!(io::stderr(), "rejoin: {text}");
}

/// Returns the conversion of an I/O error into a message.
fn failed<'a>(verb: &'a str, path: &'a Path) -> impl Fn(io::Error) -> String + 'a {
    move |error| format!("could not {verb} {}: {error}", path.display())
}

/// Runs the command again as the owner of the directory, if root has started it. Root must not trust the files there.
fn become_owner(directory: &Path) -> Result<()> {
    if !unistd::geteuid().is_root() {
        return Ok(());
    }
    let uid = directory.metadata().map_err(failed("read", directory))?.uid();
    let owner = User::from_uid(uid.into()).ok().flatten().filter(|user| !user.uid.is_root());
    let owner = owner.ok_or("the directory has no ordinary owner: run this as the user of the server")?;
    become_user(&owner).map_err(|error| format!("could not become user \"{}\": {error}", owner.name))?;
    let program = &own_program().map_err(|error| format!("could not find the running program: {error}"))?;
    let mut again = Command::new(program);
    again.arg0("pgbalancer").args(std::env::args_os().skip(1)).env("HOME", owner.dir);
    Err(failed("run", program)(again.exec()))
}

/// Result of one look at the cluster. The server is still unchanged.
enum Step {
    Leave(String),
    Wait(Finding),
    Refuse(String),
    Rebuild(Method, Box<Primary>, Replication),
}

fn rejoin(options: &Options) -> Result<()> {
    let server = Server::open(options)?;
    if server.is_unfinished && !options.full_copy {
        return Err(rebuild::UNFINISHED.to_owned());
    }
    let started = Instant::now();
    let (mut last, mut since, mut is_replaced) = (String::new(), started, server.is_fenced());
    let leave = |why: &str| {
        say(&format!("{why}: the server stays as it is"));
        Ok(())
    };
    loop {
        let (why, patience) = match look(options, &server, &mut is_replaced) {
            Ok(Step::Leave(why)) => return leave(&why),
            Ok(Step::Refuse(why)) => return Err(format!("{why}\nnothing was changed")),
            Ok(Step::Rebuild(method, primary, replication)) => {
                let result = rebuild::run(&server, method, &primary, &replication);
                return result.inspect_err(|_| replication.drop_new_slot(&server));
            }
            Ok(Step::Wait(finding)) if options.before_start || finding == Finding::Deciding => {
                (finding.describe(), finding.patience(server.role, is_replaced))
            }
            Ok(Step::Wait(finding)) => return Err(format!("{}\nnothing was changed", finding.describe())),
            Err(why) if options.before_start => (why, Finding::Replaced.patience(server.role, is_replaced)),
            Err(why) => return Err(format!("{why}\nnothing was changed")),
        };
        let is_new = why != last;
        if is_new {
            last = why;
            since = Instant::now();
        }
        let is_late = started.elapsed().as_secs() >= options.timeout;
        if options.before_start && patience.is_some_and(|time| is_late || since.elapsed() >= time) {
            return leave(&last);
        }
        if is_late {
            return Err(format!("{last}\nnothing was changed within {} s", options.timeout));
        }
        if is_new {
            say(&format!("waiting: {last}"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Finds the primary, and compares the server with it. An error may be gone at the next attempt.
///
/// `is_replaced` is set by proof of a later primary, which stays true if pgbalancer or that primary then fail.
fn look(options: &Options, server: &Server, is_replaced: &mut bool) -> Result<Step> {
    if server.data.join("recovery.signal").exists() && !options.full_copy {
        return Ok(Step::Leave("recovery.signal asks for the recovery of a backup".to_owned()));
    }
    let (address, name) = match &options.primary {
        Some(it) if is_own_address(server, &it.host, it.port) => return Ok(Step::Wait(Finding::Current)),
        Some(address) => (address.clone(), options.name.clone()),
        None => {
            let report = match ask_instances(options) {
                Ok(report) => report,
                Err(why) => return Ok(Step::Wait(Finding::Unreachable(why))),
            };
            let own = report.nodes.iter().find(|node| is_own_node(options, server, node));
            let name = options.name.clone().or_else(|| own.map(|node| node.application_name.clone()));
            match report.find_successor(own, server.branch.timeline) {
                Ok(node) => {
                    *is_replaced |= node.timeline > Some(server.branch.timeline);
                    (Address { host: node.replication_host.clone(), port: node.replication_port }, name)
                }
                Err(finding) => {
                    *is_replaced |= finding == Finding::Replaced;
                    return Ok(Step::Wait(finding));
                }
            }
        }
    };
    let primary = Primary::connect(server, address, &options.login)?;
    let method = match plan::choose_method(&server.compare(&primary)?, options.full_copy) {
        Ok(Some(method)) => method,
        Ok(None) => {
            return Ok(Step::Leave(format!("this standby has no WAL that {} lacks", primary.address)));
        }
        Err(why) => return Ok(Step::Refuse(format!("could not follow {}: {why}", primary.address))),
    };
    let replication = primary.prepare_replication(server, &name.unwrap_or_default())?;
    Ok(Step::Rebuild(method, Box::new(primary), replication))
}

/// Returns the report of the instance that knows the latest primary.
fn ask_instances(options: &Options) -> Result<Report> {
    let ask = |instance: Option<&str>| -> Result<Report> {
        let [status, mut nodes] = super::bctl::fetch(instance, ["/status", "/nodes"])?;
        let nodes = nodes.get_mut("nodes").map(serde_json::Value::take);
        serde_json::from_value(serde_json::json!({ "status": status, "nodes": nodes }))
            .map_err(|error| format!("invalid answer: {error}"))
    };
    let reports = options.instances.iter().map(|instance| ask(Some(instance)));
    reports.max_by_key(|report| report.as_ref().ok().map(Report::rank)).unwrap_or_else(|| ask(None))
}

fn is_own_node(options: &Options, server: &Server, node: &Node) -> bool {
    options.name.as_ref() == Some(&node.application_name)
        || is_own_address(server, &node.replication_host, node.replication_port)
}

fn is_own_address(server: &Server, host: &str, port: u16) -> bool {
    // Packets to a local address have it as their source. A successful bind proves nothing with `ip_nonlocal_bind`.
    let is_local = |address: std::net::SocketAddr| {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
        let source = socket.and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
        address.ip().is_loopback() || source.is_ok_and(|source| source.ip() == address.ip())
    };
    port.to_string() == server.port
        && (host.starts_with('/') || (host, port).to_socket_addrs().is_ok_and(|mut all| all.any(is_local)))
}
