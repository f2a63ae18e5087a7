//! The regular report of the watch: whether this server could rejoin after a failover.
//!
//! A rejoin is needed once in months, and meanwhile a new token or `pg_upgrade` can break it. The report takes the same way as
//! the queries before a start, so `bctl doctor` notices such a change by its absence. A stopped server and a copy send none.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::binding::Identity;
use super::decision::{Node, NodeState, Report};
use super::primary::Primary;
use super::server::{LocalServer, output};
use super::{Options, Result, find_cluster, hold, install, is_own_address, others, saved, say};
use crate::bctl::Instance;
use admin::watch_report::{INTERVAL, WatchReport};
use base::types::exit;

/// Pause after a report that no instance has taken.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Time for which a successful test of the logins counts. Each test appears in the logs of the other servers.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);
/// Index of the port in `postmaster.pid`, from PostgreSQL's `pidfile.h`.
const PORT_LINE: usize = 3;
/// Name of the file that tests the save directory.
const TEST_FILE: &str = "write-test";

/// Starts the reports. They have a thread, since a silent instance must not delay the restart after a switchover.
pub(super) fn start(options: Options, server: Arc<LocalServer>) -> Result<()> {
    let mut reporter = Reporter { server, logged_in_at: None, receivers: BTreeMap::new() };
    let repeat = move || {
        let mut last_errors = Vec::new();
        loop {
            let errors = reporter.report_to_all(&options).unwrap_or_else(|why| vec![why]);
            for why in errors.iter().filter(|why| !last_errors.contains(*why)) {
                say(&format!("could not report that a rejoin would work: {why}"));
            }
            last_errors = errors;
            thread::sleep(if reporter.receivers.is_empty() { RETRY_PAUSE } else { INTERVAL });
        }
    };
    thread::Builder::new()
        .spawn(repeat)
        .map(drop)
        .map_err(|error| format!("could not start a thread: {error}"))
}

struct Reporter {
    server: Arc<LocalServer>,
    logged_in_at: Option<Instant>,
    /// The instances that have taken the last report, by address, each with the number of this node there.
    receivers: BTreeMap<Option<String>, (Instance, usize)>,
}

impl Reporter {
    /// Returns the errors of single instances.
    fn report_to_all(&mut self, options: &Options) -> Result<Vec<String>> {
        let options = &options.with_stored_setup(&self.server)?;
        let receivers = std::mem::take(&mut self.receivers);
        if let Err(why) = check_in_service(&self.server) {
            // Only once: after pg_upgrade, another watch reports for this node.
            for (instance, node) in receivers.values() {
                send(instance, *node, &self.server, Some(why.clone()))?;
            }
            return Err(why);
        }
        if has_changed(&self.server)? {
            // The loop of the drop-in starts another watch.
            say("error: the server has got another version or port, so this watch ends");
            std::process::exit(exit::FATAL.into());
        }
        Ok(options
            .addresses()
            .into_iter()
            .filter_map(|address| self.report(options, address).err())
            .collect())
    }

    fn report(&mut self, options: &Options, address: Option<&str>) -> Result<()> {
        if let Err(why) = options.instance(address, None) {
            // The missing proof is the more useful message, also if the instance does not answer.
            let _ = report_missing_proof(options, &self.server, address, &why);
            return Err(why);
        }
        let (cluster, report) = find_cluster(options, &self.server, address)?;
        let own = Identity::find(options, &self.server, &report).proven();
        let own = own.ok_or("this server is no node of pgbalancer")?;
        let problem = check_host(&self.server).and_then(|()| self.check_logins(options, &report, own)).err();
        let instance = options.instance(address, cluster.as_deref())?;
        send(&instance, own.id, &self.server, problem)?;
        self.receivers.insert(address.map(str::to_owned), (instance, own.id));
        Ok(())
    }

    /// Tests the login for pg_rewind on each server that could replace this one.
    fn check_logins(&mut self, options: &Options, report: &Report, own: &Node) -> Result<()> {
        if self.logged_in_at.is_some_and(|at| at.elapsed() < LOGIN_INTERVAL) {
            return Ok(());
        }
        let is_in_use = |node: &Node| node.state == NodeState::InUse;
        for node in report.nodes.iter().filter(|node| node.id != own.id && is_in_use(node)) {
            Primary::connect(&self.server, others::address_of(node), &options.login, true)
                .map_err(|why| format!("the login for pg_rewind fails on node {}; check its pg_hba.conf, and the password in rejoin.json: {why}", node.id))?;
        }
        self.logged_in_at = Some(Instant::now());
        Ok(())
    }
}

/// Fails if the server is stopped, or is a declared copy.
fn check_in_service(server: &LocalServer) -> Result<()> {
    let data = server.data.display();
    if hold::is_copy(server) {
        return Err(format!("the watched server in {data} is a declared copy"));
    }
    if server.postmaster()?.is_none() {
        return Err(format!("the watched server in {data} does not run"));
    }
    Ok(())
}

/// True if the running server differs from the one that the watch has found at its start, as after `pg_upgrade`.
fn has_changed(server: &LocalServer) -> Result<bool> {
    let read = |name: &str, line: usize| -> Result<Option<u32>> {
        let path = server.data.join(name);
        let text = std::fs::read_to_string(&path).map_err(super::failed("read", &path))?;
        Ok(text.lines().nth(line).and_then(|it| it.trim().parse().ok()))
    };
    // A port in the configuration may still wait for a restart, and a running rewind marks the version.
    let port = read("postmaster.pid", PORT_LINE)?.map(|it| it.to_string());
    Ok(read("PG_VERSION", 0)?.is_some_and(|it| it != server.version)
        || (port.is_some_and(|it| it != server.port) && server.setting("port")? != server.port))
}

/// Tests what a rewind needs on this host. `doctor` reads the parameters of the server itself.
fn check_host(server: &LocalServer) -> Result<()> {
    saved::create_directory(&server.save_root)?;
    let path = server.save_root.join(TEST_FILE);
    std::fs::write(&path, "test").map_err(super::failed("write", &path))?;
    saved::remove(&path)?;
    output(server.program("pg_rewind").arg("--version"))?;
    if let Some(unit) = install::find_unit(server)?
        && !output(Command::new("systemctl").args(["cat", &unit]))?.contains("--before-start")
    {
        return Err(format!("{unit} lacks the drop-in"));
    }
    Ok(())
}

/// Tells an instance without a token that this server ignores its answers. It expects no reports, so it would not miss one.
/// Only an instance on this host takes such a report, because other hosts need credentials.
fn report_missing_proof(
    options: &Options,
    server: &LocalServer,
    address: Option<&str>,
    why: &str,
) -> Result<()> {
    let instance = Instance::unverified(address, options.cluster.as_deref())?;
    let [mut answer] = instance.get(["/nodes"])?;
    let nodes = answer.get_mut("nodes").map(serde_json::Value::take).unwrap_or_default();
    let nodes: Vec<Node> = serde_json::from_value(nodes).map_err(|error| error.to_string())?;
    let is_own = |node: &&Node| {
        options.name.as_ref() == Some(&node.application_name)
            || is_own_address(server, &node.replication_host, node.replication_port)
    };
    nodes.iter().find(is_own).map_or(Ok(()), |node| send(&instance, node.id, server, Some(why.to_owned())))
}

fn send(instance: &Instance, node: usize, server: &LocalServer, problem: Option<String>) -> Result<()> {
    let report = WatchReport { data_directory: server.data.display().to_string(), problem };
    instance.post(&format!("/nodes/{node}/watch"), Some(&serde_json::json!(report))).map(drop)
}
