//! `pgbalancer rejoin`: makes a replaced primary, or a diverged standby, a standby of the current primary.
//!
//! It runs on the host of the server, by hand or before each start of PostgreSQL. All connections with a password are made by
//! PostgreSQL's own programs, so a login that was tested also works for pg_rewind and for the WAL receiver.
//!
//! | Module | Content |
//! |---|---|
//! | [`plan`] | the decisions, without I/O |
//! | `rebuild` | the order of the changes |
//! | `server`, `saved`, `archive` | the server on this host, the copies of its files, and its WAL that waits for the archive |
//! | `waiting_standby` | runs that server as a standby while there is no primary |
//! | `login`, `primary`, `others` | logins; the server that is followed; the questions to all other ones |
//! | `install`, `watch`, `readiness` | the setup of a server; the wait beside a running one; its reports for `doctor` |
//! | `usage` | who uses a running server |

mod archive;
mod install;
mod login;
mod others;
pub mod plan;
mod primary;
mod readiness;
mod rebuild;
mod saved;
mod server;
mod usage;
mod waiting_standby;
mod watch;

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use nix::unistd::{self, User};

use super::init::Address;
use crate::base::sys::host::leads_to_this_host;
use crate::base::sys::process::{become_user, own_program};
use crate::base::types::exit;
pub(super) use install::Setup;
use plan::{Finding, Gate, Method, Node, Relation, Report, Role, Verdict};
use primary::{Primary, Replication};
use server::LocalServer;
use waiting_standby::WaitingStandby;

/// An error is a message for the operator.
type Result<T> = std::result::Result<T, String>;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time in which pgbalancer accepts a server that it has promoted.
const ACCEPTANCE_TIME: Duration = Duration::from_secs(10);

/// Options of the command. `usage` describes them.
#[derive(Clone, Parser)]
#[command(no_binary_name = true, args_override_self = true)]
struct Options {
    #[arg(short = 'D', long = "pgdata")]
    directory: PathBuf,
    #[arg(short = 'H', long = "host", value_delimiter = ',')]
    instances: Vec<String>,
    /// A fixed address would be wrong after the next failover.
    #[arg(long, conflicts_with_all = ["instances", "before_start"])]
    primary: Option<Address>,
    #[arg(long, conflicts_with = "primary")]
    cluster: Option<String>,
    #[arg(long)]
    name: Option<String>,
    #[arg(long, default_value = "")]
    login: String,
    #[arg(long, conflicts_with = "before_start")]
    full_copy: bool,
    #[arg(long, conflicts_with = "before_start")]
    stop_running: bool,
    #[arg(long)]
    before_start: bool,
    #[arg(long, conflicts_with_all = ["before_start", "primary", "full_copy", "stop_running"])]
    watch: bool,
    #[arg(long, conflicts_with_all = ["before_start", "primary", "full_copy", "watch"])]
    install: bool,
    #[arg(long, requires = "install")]
    restart: bool,
    #[arg(skip)]
    setup: Option<Setup>,
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Address>,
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
            eprint!("{}", super::usage::rejoin_text());
            return exit::OK;
        }
    };
    let result = if unistd::geteuid().is_root() {
        run_as_owner(&options).map(|()| exit::OK)
    } else {
        rejoin(&options)
    };
    match result {
        Ok(code) => code,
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

/// Runs the command again as the owner of the directory. Root must not trust the files there.
fn run_as_owner(options: &Options) -> Result<()> {
    let directory = &options.directory;
    let uid = directory.metadata().map_err(failed("read", directory))?.uid();
    let owner = User::from_uid(uid.into()).ok().flatten().filter(|user| !user.uid.is_root());
    let owner = owner.ok_or("the directory has no ordinary owner: run this as the user of the server")?;
    install::provide_save_directory(options, &owner).unwrap_or_else(|why| say(&format!("warning: {why}")));
    if options.install {
        return install::prepare_service(options, &owner);
    }
    become_user(&owner).map_err(|error| format!("could not become user \"{}\": {error}", owner.name))?;
    Err(format!("could not run the program again: {}", own_command(&owner)?.exec()))
}

/// Returns the command line of this process, for another user.
fn own_command(owner: &User) -> Result<Command> {
    let program = own_program().map_err(|error| format!("could not find the running program: {error}"))?;
    let mut again = Command::new(program);
    again.arg0("pgbalancer").args(std::env::args_os().skip(1)).env("HOME", &owner.dir);
    Ok(again)
}

/// Result of one look at the cluster. The server is still unchanged.
enum Step {
    Leave(String),
    Wait(Finding),
    Refuse(String),
    Rebuild(Method, Box<Primary>, Box<Replication>),
}

/// How a pass ends without an error.
enum Pass {
    Done,
    /// The server or its source has changed, so all must be read again.
    Again,
    /// The time limit has passed, for this reason. The drop-in repeats such a start.
    TimedOut(String),
}

/// Returns the exit code.
fn rejoin(options: &Options) -> Result<u8> {
    if options.install {
        return install::run(options).map(|()| exit::OK);
    }
    loop {
        let server = LocalServer::open(options)?;
        let options = options.with_stored_setup(&server)?;
        if options.watch {
            let server = Arc::new(server);
            readiness::start(options.clone(), Arc::clone(&server))?;
            return watch::run(&options, &server).map(|()| exit::OK);
        }
        match run_pass(&options, &server)? {
            Pass::Done => return Ok(exit::OK),
            Pass::Again => {}
            Pass::TimedOut(why) => {
                say(&format!("error: {why}\nnothing was changed within {} s", options.timeout));
                return Ok(exit::TRY_AGAIN);
            }
        }
    }
}

/// Waits until the server may start, or rebuilds it.
fn run_pass(options: &Options, server: &LocalServer) -> Result<Pass> {
    let started = Instant::now();
    if server.role == Role::Incomplete && !wants_copy(options, server) {
        return Err(rebuild::UNFINISHED.to_owned());
    }
    let mut standby = WaitingStandby::new(server)?;
    let mut gate = Gate::new(server.role, server.branch.timeline, server.is_fenced());
    let mut last = String::new();
    let leave = |why: &str| {
        // A failover may begin while a primary waits for the archive.
        if options.before_start && server.role != Role::Standby {
            archive::report_saved(server, "a primary does not wait for the archive")
        } else {
            archive::archive_saved(server)
        }
        say(&format!("{why}: the server stays as it is"));
        Ok(Pass::Done)
    };
    while !standby.is_promoted() {
        // `--install` may bring the token for which this start waits.
        let options = &options.with_stored_setup(server)?;
        let finding = match look(options, server, &mut gate, standby.is_running()) {
            Ok(Step::Leave(why)) => return leave(&why),
            // It accepts no writes, and its timeline may show pgbalancer that the record is outdated.
            Ok(Step::Refuse(why)) if options.before_start && server.role == Role::Standby => {
                return leave(&why);
            }
            Ok(Step::Refuse(why)) => return Err(format!("{why}\nnothing was changed")),
            Ok(Step::Rebuild(method, primary, replication)) => {
                standby.stop("immediate")?;
                return rebuild_server(options, server, method, (&primary, &replication));
            }
            Ok(Step::Wait(finding)) => finding,
            Err(why) => Finding::Unusable(why),
        };
        let mut why = finding.describe();
        let is_late = started.elapsed().as_secs() >= options.timeout;
        let mut verdict = match finding {
            _ if options.before_start => gate.decide(&finding, started.elapsed(), is_late),
            Finding::Deciding => Verdict::Wait,
            _ => return Err(format!("{why}\nnothing was changed")),
        };
        if verdict == Verdict::Start
            && gate.needs_permit(&finding)
            && let Err(denial) = ask_permits(options, server, &gate)
        {
            verdict = Verdict::Wait;
            why = denial;
        }
        match verdict {
            Verdict::Start => return leave(&why),
            Verdict::Wait if is_late => return Ok(Pass::TimedOut(why)),
            Verdict::Wait => {}
            Verdict::Answer => standby.keep_running()?,
        }
        if why != last {
            say(&format!("waiting: {why}"));
            last = why;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // A server that stops before pgbalancer has accepted it would count as a failed promotion.
    let promoted_at = Instant::now();
    let is_accepted = |report: Report| {
        report.nodes.iter().any(|it| report.is_primary(it) && is_own_node(options, server, it))
    };
    while !ask_instances(options, server).is_ok_and(is_accepted) && promoted_at.elapsed() < ACCEPTANCE_TIME {
        std::thread::sleep(POLL_INTERVAL);
    }
    say("the server was promoted: stopping it for its usual start");
    standby.stop("fast").map(|()| Pass::Again)
}

fn rebuild_server(
    options: &Options,
    server: &LocalServer,
    method: Method,
    (primary, replication): (&Primary, &Replication),
) -> Result<Pass> {
    let Err(why) = rebuild::run(server, method, primary, replication) else { return Ok(Pass::Done) };
    if options.before_start && !primary.answers(server) {
        say(&format!("{} has failed meanwhile: {why}", primary.address));
        return Ok(Pass::Again);
    }
    replication.drop_new_slot(server);
    Err(why)
}

/// True if the data is replaced. What an interrupted rewind has left has no value, so that needs no operator.
fn wants_copy(options: &Options, server: &LocalServer) -> bool {
    options.full_copy || (options.before_start && server.has_broken_rewind)
}

/// Finds the primary, and compares the server with it. An error may be gone at the next attempt.
///
/// `is_own_start`: the server runs only because this command has started it.
fn look(options: &Options, server: &LocalServer, gate: &mut Gate, is_own_start: bool) -> Result<Step> {
    if server.data.join("recovery.signal").exists() && !options.full_copy {
        return Ok(Step::Leave("recovery.signal asks for the recovery of a backup".to_owned()));
    }
    let mut is_unjudged = false;
    let (address, name, may_be_standby) = match &options.primary {
        Some(it) if is_own_address(server, &it.host, it.port) => return Ok(Step::Wait(Finding::Current)),
        Some(address) => (address.clone(), options.name.clone(), false),
        None => {
            let report = match ask_instances(options, server) {
                Ok(report) => report,
                Err(why) => return Ok(Step::Wait(others::ask_timelines(options, server, why))),
            };
            others::remember(server, &report);
            let own = report.nodes.iter().find(|node| is_own_node(options, server, node));
            is_unjudged = own.is_some_and(|node| !node.diverged);
            let name = options.name.clone().or_else(|| own.map(|node| node.application_name.clone()));
            match gate.find_source(&report, own) {
                Ok(node) if report.is_primary(node) || server.has_broken_rewind => {
                    (others::address_of(node), name, node.pg_role == "standby" && !report.is_primary(node))
                }
                Ok(_) => return Ok(Step::Wait(Finding::NoFailover)),
                Err(finding) => return Ok(Step::Wait(finding)),
            }
        }
    };
    let primary = Primary::connect(server, address, &options.login, may_be_standby)?;
    let mut comparison = server.compare(&primary)?;
    comparison.is_running &= !is_own_start;
    let is_later = comparison.relation == Relation::Other && server.branch.timeline > primary.branch.timeline;
    if options.before_start && is_later && is_unjudged {
        return Ok(Step::Wait(Finding::Unjudged));
    }
    let method = match plan::choose_method(&comparison, wants_copy(options, server)) {
        Ok(Some(method)) => method,
        Ok(None) => {
            archive::save_waiting(server, &primary.branch)?;
            return Ok(Step::Leave(format!("this standby has no WAL that {} lacks", primary.address)));
        }
        Err(why) => return Ok(Step::Refuse(format!("could not follow {}: {why}", primary.address))),
    };
    // pgbalancer fences only a server that it has replaced, and a stranded one accepts no connections.
    if comparison.is_running
        && !server.is_fenced()
        && !comparison.is_stranded
        && let Err(why) = usage::confirm_stop(options, server, &primary)
    {
        return Ok(Step::Refuse(why));
    }
    let replication = primary.prepare_replication(server, &name.unwrap_or_default())?;
    Ok(Step::Rebuild(method, Box::new(primary), Box::new(replication)))
}

/// Returns the report of the instance that knows the latest primary. An unverified answer is an error.
fn ask_instances(options: &Options, server: &LocalServer) -> Result<Report> {
    let ask = |instance| find_cluster(options, server, instance).map(|(_, report)| report);
    let reports = options.instances.iter().map(|instance| ask(Some(instance.as_str())));
    reports.max_by_key(|report| report.as_ref().ok().map(Report::rank)).unwrap_or_else(|| ask(None))
}

/// Returns the cluster of the server with its report. It has no name if the instance has only one.
///
/// A clone has the system identifier and the files of its original, so only the list of nodes decides.
fn find_cluster(
    options: &Options,
    server: &LocalServer,
    instance: Option<&str>,
) -> Result<(Option<String>, Report)> {
    let listed = match options.cluster {
        Some(_) => Vec::new(),
        None => options.instance(instance, None)?.list_clusters()?,
    };
    if listed.is_empty() {
        return Ok((options.cluster.clone(), ask_instance(options, instance, options.cluster.as_deref())?));
    }
    let running = listed.iter().filter(|it| !it["nodes"].is_null()).filter_map(|it| it["name"].as_str());
    let mut found: Vec<_> = running
        .filter_map(|name| Some((Some(name.to_owned()), ask_instance(options, instance, Some(name)).ok()?)))
        .collect();
    let has_address = |report: &Report| {
        report.nodes.iter().any(|it| is_own_address(server, &it.replication_host, it.replication_port))
    };
    // Names repeat between clusters, so they count only if all have answered, and none has the address.
    if found.len() < listed.len() || found.iter().any(|(_, report)| has_address(report)) {
        found.retain(|(_, report)| has_address(report));
    } else {
        found.retain(|(_, report)| report.nodes.iter().any(|it| is_own_node(options, server, it)));
    }
    if found.len() > 1 {
        return Err("several clusters have this server: add --cluster".to_owned());
    }
    found.pop().ok_or_else(|| {
        "no cluster that answers has this server: see bctl clusters, or add --cluster".to_owned()
    })
}

fn ask_instance(options: &Options, instance: Option<&str>, cluster: Option<&str>) -> Result<Report> {
    let [status, mut nodes] = options.instance(instance, cluster)?.get(["/status", "/nodes"])?;
    let nodes = nodes.get_mut("nodes").map(serde_json::Value::take);
    serde_json::from_value(serde_json::json!({ "status": status, "nodes": nodes }))
        .map_err(|error| format!("invalid answer: {error}"))
}

/// Gets the promise of each instance that answers to promote no standby while the server starts.
fn ask_permits(options: &Options, server: &LocalServer, gate: &Gate) -> Result<()> {
    // The wait for a silent instance would use up the permits of the others.
    let instances: Vec<_> = options
        .addresses()
        .into_iter()
        .filter_map(|it| Some((it, find_cluster(options, server, it).ok()?.0)))
        .collect();
    if instances.is_empty() {
        return Err("pgbalancer has stopped answering".to_owned());
    }
    for (instance, cluster) in instances {
        // A version without permits does not object.
        let permit = options.instance(instance, cluster.as_deref())?.post("/start-permit", None)?;
        // A promotion may have ended just before the permit, so the report is read after it.
        if permit.is_some_and(|it| it["granted"] != true)
            || gate.has_successor(&ask_instance(options, instance, cluster.as_deref())?)
        {
            return Err(
                "pgbalancer does not permit the start now, since a standby may be promoted".to_owned()
            );
        }
    }
    Ok(())
}

fn is_own_node(options: &Options, server: &LocalServer, node: &Node) -> bool {
    options.name.as_ref() == Some(&node.application_name)
        || is_own_address(server, &node.replication_host, node.replication_port)
}

fn is_own_address(server: &LocalServer, host: &str, port: u16) -> bool {
    port.to_string() == server.port && leads_to_this_host(host)
}
