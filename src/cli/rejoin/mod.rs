//! `pgbalancer rejoin`: makes a replaced primary, or a diverged standby, a standby of the current primary.
//!
//! It runs on the host of the server, by hand or before each start of PostgreSQL. All connections with a password are made by
//! PostgreSQL's own programs, so a login that was tested also works for pg_rewind and for the WAL receiver.
//!
//! `--install` adds a systemd *drop-in* to PostgreSQL's service. It runs `--before-start` before each start, and
//! `--watch` (the *watch*) beside the running server. An *instance* is a running pgbalancer, and its *report* lists the
//! configured servers (*nodes*) with their states. A *binding* is the stored proof that this host is a certain node,
//! and not a clone of it. A server in doubt is *held*: it runs as a standby without a *source* to stream from, until a
//! person decides.
//!
//! | Module | Content |
//! |---|---|
//! | [`decision`], [`rewind_permit`] | the decisions, without I/O: what the server needs, and whether that may happen without a person |
//! | `probe`, `binding`, `wal` | their input: from the cluster, from this host, and from the WAL |
//! | `rebuild`, `events` | the order of the changes, and their report |
//! | `hold` | keeps a server in doubt, or a copy, apart from the cluster |
//! | `server`, `saved`, `archive` | the server on this host, the copies of its files, and its WAL that waits for the archive |
//! | `waiting_standby` | runs that server as a standby while there is no primary |
//! | `login`, `primary`, `others` | logins; the server that is followed; the queries to all other ones |
//! | `install`, `watch`, `readiness` | the setup of a server; the wait beside a running one; its reports for `doctor` |
//! | `usage` | who uses a running server |

mod archive;
mod binding;
pub mod decision;
mod events;
mod hold;
mod install;
mod login;
mod others;
mod primary;
mod probe;
mod readiness;
mod rebuild;
pub mod rewind_permit;
mod saved;
mod server;
mod usage;
mod waiting_standby;
mod wal;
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
use auth::pgclient::conninfo::{self, Fence};
use base::sys::host::leads_to_this_host;
use base::sys::process::{become_user, own_program};
use base::sys::shell::quote_word;
use base::types::exit;
use binding::{Binding, Identity};
use decision::{Finding, Method, Report, Role, StartGate, Verdict};
pub(super) use install::Setup;
use primary::{Primary, Replication};
use probe::{OperatorPrompt, Step, probe};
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
    #[arg(long, conflicts_with_all = ["before_start", "watch", "install"])]
    accept_loss: bool,
    #[arg(long, conflicts_with_all = ["before_start", "watch", "install"])]
    as_node: bool,
    #[arg(long, conflicts_with_all = ["before_start", "watch", "install", "as_node", "accept_loss", "full_copy"])]
    as_copy: bool,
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

impl Options {
    /// True if no person has asked for this run.
    fn is_automatic(&self) -> bool {
        self.before_start || self.watch
    }

    /// Returns the command with which a person reaches the same server and instances. It contains no password.
    fn command_line(&self) -> String {
        let stored = self.setup.clone().unwrap_or_default();
        let path = |it: &PathBuf| crate::absolute(it).display().to_string();
        let mut login = conninfo::settings(&self.login).unwrap_or_default();
        login.retain(|(key, _)| !key.ends_with("password"));
        let words = [
            ("-D", Some(path(&self.directory))),
            ("-H", (self.instances != stored.instances).then(|| self.instances.join(","))),
            ("--primary", self.primary.as_ref().map(Address::to_string)),
            ("--cluster", self.cluster.clone()),
            ("--name", self.name.clone()),
            ("--login", (self.login != stored.login).then(|| conninfo::text(login.into_iter()))),
            ("--bin-dir", self.bin_dir.as_ref().map(path)),
            ("--save-dir", self.save_dir.as_ref().map(path)),
        ];
        let given = words
            .into_iter()
            .filter_map(|(option, value)| Some(format!(" {option} {}", quote_word(&value?))));
        format!("pgbalancer rejoin{}", given.collect::<String>())
    }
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

/// How a pass (one call of `run_pass`) ends without an error.
enum Pass {
    Done,
    /// The server or its source has changed, so all must be read again.
    Again,
    /// The time limit has passed, for this reason. The drop-in repeats such a start.
    TimedOut(String),
}

/// Does the work of the command as the owner of the data directory, and returns the exit code. Each pass reads the
/// state of the server again, because the previous pass may have changed it.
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
        if options.as_copy {
            return hold::declare_copy(&options, &server).map(|()| exit::OK);
        }
        if options.before_start && hold::is_copy(&server) {
            say("this is a declared copy: the server stays as it is");
            return Ok(exit::OK);
        }
        // Check `--as-node` now, but store the binding only later. A refused command must leave no binding, which could
        // let the next start rewind the server.
        if options.as_node && options.primary.is_none() {
            binding::find_declared(&options, &server, &binding::query_after_check(&options, &server)?)?;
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

/// Probes the cluster again and again, until the server may start as it is, has been rebuilt, or is held for
/// a person to decide. Before a start of PostgreSQL this may wait for a failover; a run by hand mostly fails
/// instead of waiting.
fn run_pass(options: &Options, server: &LocalServer) -> Result<Pass> {
    let started = Instant::now();
    if server.role == Role::Incomplete && !wants_copy(options, server) {
        return Err(rebuild::UNFINISHED.to_owned());
    }
    let mut standby = WaitingStandby::new(server)?;
    let mut gate = StartGate::new(server.role, server.branch.timeline, server.is_fenced());
    let mut last = String::new();

    // Ends the pass without changing the data. `--as-node` and the end of a hold are recorded first, and WAL
    // that an earlier run has saved is archived if there is time for that.
    let leave = |why: &str| {
        if options.as_node {
            declare_node(options, server)?;
        }
        // A hold ends if a person has declared the server to be the node, or has promoted it.
        if options.as_node || !server.is_held() {
            hold::end(server)?;
        }
        if hold::has_fence(server, Fence::Held) {
            say(&format!(
                "the server stays a standby without a source: {}",
                OperatorPrompt::new(why, server.role).describe(options)
            ));
            return Ok(Pass::Done);
        }

        // A primary must not delay its start for the archive, because a failover may begin meanwhile.
        if options.before_start && server.role != Role::Standby {
            archive::report_saved(server, "a primary does not wait for the archive")
        } else {
            archive::archive_saved(server)
        }
        say(&format!("the server stays as it is: {why}"));
        Ok(Pass::Done)
    };
    while !standby.is_promoted() {
        // Read the stored setup in each round: meanwhile, `--install` may have stored the API token that we need to
        // query pgbalancer.
        let options = &options.with_stored_setup(server)?;
        let finding = match probe(options, server, &mut gate, standby.is_running()) {
            Ok(Step::Leave(why)) => return leave(&why),
            // A standby may start even if it cannot follow. It accepts no writes, and its timeline may show
            // pgbalancer that the record of the primary is outdated.
            Ok(Step::Refuse(why)) if options.before_start && server.role == Role::Standby => {
                return leave(&why);
            }
            Ok(Step::Refuse(why)) => return Err(format!("{why}\nnothing was changed")),
            // A server with incomplete data cannot start, not even as a held standby. So we keep waiting: the
            // address that identifies this host may still come up.
            Ok(Step::Hold(prompt)) if server.role == Role::Incomplete => Finding::Unusable(format!(
                "{}; to replace its incomplete data, stop this start, and run: {} --as-node --full-copy",
                prompt.why,
                options.command_line()
            )),
            Ok(Step::Hold(prompt)) => {
                // If the server ran as our waiting standby, its role has changed since we read it. So the
                // next pass reads it again before it holds the server.
                let was_waiting = standby.is_running();
                standby.stop("immediate")?;
                return if was_waiting { Ok(Pass::Again) } else { hold_server(options, server, &prompt) };
            }
            Ok(Step::Rebuild(method, primary, replication)) => {
                standby.stop("immediate")?;
                return rebuild_server(options, server, method, (&primary, &replication));
            }
            Ok(Step::Wait(finding)) => finding,
            Err(why) => Finding::Unusable(why),
        };

        // There is no primary to follow. Before a start, the gate decides how long to wait for one. A person
        // gets an error instead, unless a failover is running or `--as-node` only declares the server.
        let mut why = finding.describe();
        let is_late = started.elapsed().as_secs() >= options.timeout;
        let mut verdict = match finding {
            _ if options.before_start && server.is_held() => return leave(&why),
            Finding::Current | Finding::NoFailover if options.as_node && !options.full_copy => {
                if server.role == Role::FormerPrimary && !options.accept_loss {
                    return Err(format!(
                        "{why}; as a node, the server would replay WAL over its present state; to go on, add --accept-loss"
                    ));
                }
                return leave(&why);
            }
            _ if options.before_start => gate.decide(&finding, started.elapsed(), is_late),
            Finding::Deciding => Verdict::Wait,
            _ => return Err(format!("{why}\nnothing was changed")),
        };

        // pgbalancer could begin a promotion just as this primary starts. The start permit makes sure that
        // only one of the two happens.
        if verdict == Verdict::Start
            && gate.needs_permit(&finding)
            && let Err(denial) = request_start_permits(options, server, &gate)
        {
            verdict = Verdict::Wait;
            why = denial;
        }
        match verdict {
            Verdict::Start => return leave(&why),
            Verdict::Wait if is_late => return Ok(Pass::TimedOut(why)),
            Verdict::Wait => {}
            Verdict::RunAsStandby => standby.keep_running()?,
        }
        if why != last {
            say(&format!("waiting: {why}{}", finding.tag()));
            last = why;
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    // pgbalancer has promoted our waiting standby, which must now restart in the usual way. We first wait
    // until pgbalancer has accepted it, because a server that stops earlier would count as a failed
    // promotion.
    let promoted_at = Instant::now();
    let is_accepted = |report: Report| {
        Identity::find(options, server, &report).presumed().is_some_and(|it| report.is_primary(it))
    };
    while !query_instances(options, server).is_ok_and(is_accepted) && promoted_at.elapsed() < ACCEPTANCE_TIME
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    say("the server was promoted: stopping it for its usual start");
    standby.stop("fast").map(|()| Pass::Again)
}

/// Stores the operator's declaration (`--as-node`) that this server is the node, and not a copy of it.
fn declare_node(options: &Options, server: &LocalServer) -> Result<()> {
    // With `--primary`, we do not query pgbalancer and so know no node. The watch binds the server later.
    if options.primary.is_none() {
        let report = query_instances(options, server)?;
        binding::bind(server, &report, binding::find_declared(options, server, &report)?)?;
    }
    hold::forget_copy(server)
}

/// Holds a server that we may not rewind: it starts as a standby without a source, which risks neither its
/// data nor the cluster's.
fn hold_server(options: &Options, server: &LocalServer, prompt: &OperatorPrompt) -> Result<Pass> {
    let text = prompt.describe(options);
    hold::begin(server)?;
    say(&format!("nothing is rewound, and the server starts as a standby without a source: {text}"));
    Ok(Pass::Done)
}

/// Rewinds, copies or re-points the server, and reports that to pgbalancer. If the primary fails meanwhile
/// during a start, the next pass looks for its successor instead of giving up.
fn rebuild_server(
    options: &Options,
    server: &LocalServer,
    method: Method,
    (primary, replication): (&Primary, &Replication),
) -> Result<Pass> {
    let declared = if options.as_node { declare_node(options, server) } else { Ok(()) };
    let result = declared.and_then(|()| rebuild::run(server, method, primary, replication));
    events::send_stored(options, server).unwrap_or_else(|why| say(&format!("warning: {why}")));
    let Err(why) = result else { return Ok(Pass::Done) };
    if options.before_start && !primary.answers(server) {
        say(&format!("{} has failed meanwhile: {why}", primary.address));
        return Ok(Pass::Again);
    }
    replication.drop_new_slot(server);
    Err(why)
}

/// True if the data should be replaced by a base backup. A person must normally ask for that, but what an
/// interrupted rewind has left has no value.
fn wants_copy(options: &Options, server: &LocalServer) -> bool {
    options.full_copy || (options.before_start && server.has_broken_rewind)
}

/// Queries all pgbalancer instances, and returns the report of the one that knows the latest primary, because
/// another one may be cut off. A detach on any instance counts. An answer that cannot be verified is an
/// error.
fn query_instances(options: &Options, server: &LocalServer) -> Result<Report> {
    let query = |instance| find_cluster(options, server, instance).map(|(_, report)| report);
    let mut reports: Vec<_> = options.addresses().into_iter().map(query).collect();
    reports.sort_by_key(|report| report.as_ref().ok().map(Report::rank));
    let mut latest = reports.pop().ok_or("no instance is known")??;
    reports.iter().flatten().for_each(|other| latest.add_detaches(other));
    Ok(latest)
}

/// Finds the cluster to which the server belongs among those that this instance serves, and returns its name and
/// report. The name is `None` if the instance serves only one cluster.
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
        return Ok((options.cluster.clone(), query_instance(options, instance, options.cluster.as_deref())?));
    }
    let running = listed.iter().filter(|it| !it["nodes"].is_null()).filter_map(|it| it["name"].as_str());
    let mut found: Vec<_> = running
        .filter_map(|name| Some((Some(name.to_owned()), query_instance(options, instance, Some(name)).ok()?)))
        .collect();
    let binding = Binding::load(server).ok().flatten();
    let has_address = |report: &Report| {
        report.nodes.iter().any(|it| {
            is_own_address(server, &it.replication_host, it.replication_port)
                || binding.as_ref().is_some_and(|binding| binding.names(it))
        })
    };
    // The `application_name` of a node may repeat in other clusters. So we match by name only if all clusters have
    // answered, and none has the server's address.
    if found.len() < listed.len() || found.iter().any(|(_, report)| has_address(report)) {
        found.retain(|(_, report)| has_address(report));
    } else {
        found.retain(|(_, report)| Identity::find(options, server, report).presumed().is_some());
    }
    if found.len() > 1 {
        return Err("several clusters have this server: add --cluster".to_owned());
    }
    found.pop().ok_or_else(|| {
        "no cluster that answers has this server: see bctl clusters, or add --cluster".to_owned()
    })
}

fn query_instance(options: &Options, instance: Option<&str>, cluster: Option<&str>) -> Result<Report> {
    let [status, mut nodes] = options.instance(instance, cluster)?.get(["/status", "/nodes"])?;
    let nodes = nodes.get_mut("nodes").map(serde_json::Value::take);
    serde_json::from_value(serde_json::json!({ "status": status, "nodes": nodes }))
        .map_err(|error| format!("invalid answer: {error}"))
}

/// Gets a start permit from each instance that answers: its promise to promote no standby while this server
/// starts.
fn request_start_permits(options: &Options, server: &LocalServer, gate: &StartGate) -> Result<()> {
    // Find the instances that answer first. A permit is short-lived, and waiting for a silent instance in
    // between would use up the permits of the others.
    let instances: Vec<_> = options
        .addresses()
        .into_iter()
        .filter_map(|it| Some((it, find_cluster(options, server, it).ok()?.0)))
        .collect();
    if instances.is_empty() {
        return Err("pgbalancer has stopped answering".to_owned());
    }
    for (instance, cluster) in instances {
        let permit = options.instance(instance, cluster.as_deref())?.post("/start-permit", None)?;
        // A promotion may have ended just before the permit, so the report is read after it.
        if permit["granted"] != true
            || gate.has_successor(&query_instance(options, instance, cluster.as_deref())?)
        {
            return Err(
                "pgbalancer does not permit the start now, since a standby may be promoted".to_owned()
            );
        }
    }
    Ok(())
}

fn is_own_address(server: &LocalServer, host: &str, port: u16) -> bool {
    port.to_string() == server.port && leads_to_this_host(host)
}
