//! A cluster that is set up with the commands of doc/install.md. The test does what systemd does with the drop-in.
//!
//! The modules have an operator's days on it: clones, restores, snapshots, drills, `pg_upgrade`, and a new address, token and certificate.
//! `scripts/test hosts::recipe` includes the long cases, with two and three servers, before and after a failover.

mod copies;
mod days;
mod trust;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::safe_failover::{assert_contains, prepare_failover};
use crate::harness::history::{Verdict, Workload};
use crate::harness::network::Site;
use crate::harness::server_watch::ask_once;
use crate::harness::{ConnectTarget, crashes, process, tools, wait};

/// A process that is killed on drop.
struct Job(Child);

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

enum Service {
    Off,
    /// With `rejoin --before-start`.
    Starting(Job),
    /// With `rejoin --watch`.
    Running(Job),
}

pub(crate) struct Recipe {
    services: Vec<Service>,
    balancer: Option<Job>,
    pub(crate) site: Site,
    program: PathBuf,
    dir: tempfile::TempDir,
}

impl Recipe {
    pub(crate) fn follow(servers: usize, standby_names: &str) -> Recipe {
        let site = Site::start(servers - 1);
        for node in &site.cluster.nodes {
            let rules = "local all postgres peer\nhost all,replication postgres all trust\nhost all all all scram-sha-256\n";
            process::write(&node.data().join("pg_hba.conf"), rules);
            site.cluster.on_node(node.id, "postgres", "ALTER SYSTEM SET wal_keep_size = 0");
        }
        prepare_failover(&site.cluster, standby_names);
        let dir = process::server_dir("recipe");
        let program = process::accessible_copy(Path::new(env!("CARGO_BIN_EXE_pgbalancer")), dir.path());
        let services = (0..servers).map(|_| Service::Off).collect();
        let mut recipe = Recipe { services, balancer: None, site, program, dir };
        assert_contains(&recipe.init(), "Still missing");
        // The clients of the tests know no passwords.
        std::fs::rename(recipe.path("pool_hba.conf"), recipe.path("pool_hba.init")).unwrap();
        process::write(&recipe.path("pool_hba.conf"), "host all postgres all trust\n");
        recipe.start_balancer();
        recipe.settle();
        for id in 0..servers {
            let node = &recipe.site.cluster.nodes[id];
            let line = format!(
                "pgbalancer rejoin --install --restart -D {} <{}",
                node.data().display(),
                recipe.path("rejoin.json").display()
            );
            let messages = tools::run(&mut node.shell(&line)).succeeded().err;
            assert!(!messages.contains("pg_rewind"), "{messages}");
            node.stop();
            recipe.boot(id);
            recipe.settle();
        }
        recipe
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log_file(&self) -> File {
        File::options().create(true).append(true).open(self.path("log")).unwrap()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    fn command(&self, words: &str) -> Command {
        let mut command = process::as_server_user(&self.program);
        command.arg("-f").arg(self.path("pgbalancer.conf")).args(words.split(' '));
        process::launched_by(&self.site.balancer_host.launcher(), command)
    }

    fn init(&self) -> String {
        let line = include_str!("../../doc/install.md")
            .lines()
            .find_map(|line| line.strip_prefix("sudo pgbalancer init "));
        let primary = self.site.cluster.primary();
        let options = line.unwrap().replace("db1", &format!("{}:{}", primary.host, primary.port));
        let words = format!(
            "init {options} --set unix_socket_directories={0} --set pcp_socket_dir={0}",
            self.dir.path().display()
        );
        tools::run(self.command(&words).stdin(Stdio::null())).succeeded().err
    }

    pub(crate) fn start_balancer(&mut self) {
        self.balancer = Some(Job(self.command("-n").stderr(self.log_file()).spawn().unwrap()));
    }

    pub(crate) fn bctl(&self, words: &str) -> String {
        let program = tools::own_tool("bctl");
        self.site.balancer_host.run(&format!(
            "HOME={} {} {words} 2>&1 || true",
            self.dir.path().display(),
            program.display()
        ))
    }

    pub(crate) fn target(&self) -> ConnectTarget {
        ConnectTarget {
            host: self.site.balancer_host.address.clone(),
            port: 6543,
            ..self.site.cluster.target(0, "postgres")
        }
    }

    fn rejoin(&self, id: usize, option: &str) -> Job {
        let node = &self.site.cluster.nodes[id];
        let mut shell = node.shell(&format!("pgbalancer rejoin {option} -D {}", node.data().display()));
        Job(shell.stdin(Stdio::null()).stdout(self.log_file()).stderr(self.log_file()).spawn().unwrap())
    }

    pub(crate) fn boot(&mut self, id: usize) {
        self.site.servers[id].reconnect();
        self.services[id] = Service::Starting(self.rejoin(id, "--before-start"));
    }

    fn step_services(&mut self) {
        for id in 0..self.services.len() {
            let (Service::Starting(job) | Service::Running(job)) = &mut self.services[id] else { continue };
            let Some(status) = job.0.try_wait().unwrap() else { continue };
            assert!(status.success(), "rejoin has failed on node {id}");
            if matches!(self.services[id], Service::Running(_)) {
                self.boot(id);
            } else {
                self.site.cluster.nodes[id].start();
                self.services[id] = Service::Running(self.rejoin(id, "--watch"));
            }
        }
    }

    pub(crate) fn pass(&mut self, seconds: u64) {
        let started = Instant::now();
        while started.elapsed().as_secs() < seconds {
            self.step_services();
            wait::hold(Duration::from_millis(100));
        }
    }

    /// Waits until all servers stream and are in use, and returns the primary.
    pub(crate) fn settle(&mut self) -> usize {
        let standbys = self.services.len() - 1;
        wait::until("all servers", wait::LIMIT * 3, || {
            // Each look starts a program.
            wait::hold(Duration::from_millis(250));
            self.step_services();
            let report: serde_json::Value = serde_json::from_str(&self.bctl("--json nodes")).ok()?;
            let nodes = report["nodes"].as_array()?;
            let is_used = nodes.iter().all(|it| it["state"] == "up" || it["state"] == "waiting");
            let primary = nodes.iter().position(|it| it["role"] == "primary")?;
            let is_starting = self.services.iter().any(|it| matches!(it, Service::Starting(_)));
            let sql = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
            let streams = || {
                ask_once(&self.site.cluster.target(primary, "postgres"), sql) == Some(standbys.to_string())
            };
            (is_used && !is_starting && streams()).then_some(primary)
        })
    }

    /// Runs an event under load, and waits until no person has anything to do. `event` gets the primary.
    pub(crate) fn under_load(&mut self, event: impl FnOnce(&mut Recipe, usize)) -> Verdict {
        let primary = self.settle();
        crate::harness::Client::connect(&self.target()).run(&["DELETE FROM ledger"]);
        let workload = Workload::start(&[self.target()], 2, self.site.cluster.targets());
        event(self, primary);
        let primary = self.settle();
        workload.wait_writes();
        workload.finish(primary)
    }

    pub(crate) fn reboot(&mut self, id: usize, seconds: u64) {
        self.services[id] = Service::Off;
        self.site.cluster.nodes[id].stop();
        self.site.servers[id].silence();
        self.pass(seconds);
        self.boot(id);
    }

    pub(crate) fn cut_power(&mut self) {
        self.services.fill_with(|| Service::Off);
        self.kill_balancer();
        self.site.servers.iter().for_each(|host| host.silence());
        self.site.cluster.nodes.iter().for_each(|node| node.kill());
    }

    fn kill_balancer(&mut self) {
        if let Some(job) = self.balancer.take() {
            let pid = job.0.id().cast_signed();
            let children = process::children(pid);
            process::signal_with_children(pid, nix::sys::signal::Signal::SIGKILL);
            // The next start needs their sockets.
            wait::until_true("the end of all processes", || {
                !children.iter().any(|pid| process::is_alive(*pid))
            });
        }
    }

    pub(crate) fn wait_log(&mut self, text: &str) {
        wait::until_true(text, || {
            self.step_services();
            self.log().contains(text)
        });
    }

    /// Cuts the primary off until it is replaced, and gives it a commit of its own.
    fn replace_running_primary(&mut self) {
        let site = &self.site;
        [&site.servers[1], &site.balancer_host].iter().for_each(|host| host.cut_from(&site.servers[0]));
        site.cluster.on_primary("postgres", "CREATE TABLE own_commit ()");
        let sql = "/*NO LOAD BALANCE*/ SELECT host(inet_server_addr()) WHERE NOT pg_is_in_recovery()";
        wait::until_equal(Some(site.servers[1].address.clone()), || ask_once(&self.target(), sql));
    }
}

impl Drop for Recipe {
    fn drop(&mut self) {
        if let Some(mut job) = self.balancer.take() {
            crashes::stop_and_check(&mut job.0, || self.log());
        } else {
            crashes::assert_none(&self.log());
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

#[test]
fn recipe_allows_a_switchover_and_may_be_repeated() {
    let mut recipe = Recipe::follow(2, "ANY 1 (node0, node1)");
    let secrets = |recipe: &Recipe| {
        ["pool_passwd", "rejoin.json"].map(|name| std::fs::read_to_string(recipe.path(name)).unwrap())
    };
    for node in 0..2 {
        assert_eq!(
            recipe.site.cluster.on_node(node, "postgres", "SHOW wal_retrieve_retry_interval"),
            "500ms"
        );
    }
    let before = secrets(&recipe);
    recipe.under_load(|recipe, _| eprintln!("{}", recipe.bctl("nodes promote 1 --yes"))).assert_durable();
    assert_eq!(recipe.settle(), 1);
    recipe.bctl("nodes promote 0 --yes");
    assert_eq!(recipe.settle(), 0);
    recipe.kill_balancer();
    assert_contains(&recipe.init(), "pgbalancer promotes none by itself");
    assert_eq!(secrets(&recipe), before);
}

#[test]
fn running_former_primary_rejoins_after_a_pause() {
    let mut recipe = Recipe::follow(2, "");
    recipe.replace_running_primary();
    for _ in 0..3 {
        for sql in ["SELECT txid_current(), pg_switch_wal()", "CHECKPOINT"] {
            (0..2).for_each(|node| drop(recipe.site.cluster.on_node(node, "postgres", sql)));
        }
    }
    recipe.site.heal();
    wait::until_equal(Some("on".to_owned()), || {
        ask_once(&recipe.site.cluster.target(0, "postgres"), "SHOW transaction_read_only")
    });
    recipe.bctl("pause");
    recipe.wait_log("the read-only server keeps running");
    recipe.bctl("resume");
    assert_eq!(recipe.settle(), 1);
    assert_eq!(recipe.site.cluster.on_node(0, "postgres", "SELECT to_regclass('own_commit') IS NULL"), "t");
}

#[test]
fn promotion_behind_the_only_instance_stops_the_writes() {
    let mut recipe = Recipe::follow(2, "");
    recipe.kill_balancer();
    recipe.site.cluster.nodes[1].promote();
    recipe.site.cluster.on_node(1, "postgres", "CREATE TABLE other_side ()");
    recipe.cut_power();
    recipe.pass(15);
    recipe.start_balancer();
    recipe.boot(0);
    wait::until("the primary", wait::LIMIT * 2, || {
        recipe.step_services();
        ask_once(&recipe.target(), "SELECT 1 WHERE NOT pg_is_in_recovery()")
    });
    recipe.boot(1);
    recipe.wait_log("the servers have parted unwatched");
    assert_eq!(recipe.site.cluster.on_node(1, "postgres", "SELECT count(*) FROM other_side"), "0");
}

#[test]
fn detached_former_primary_keeps_its_commits() {
    let mut recipe = Recipe::follow(2, "");
    recipe.replace_running_primary();
    eprintln!("{}", recipe.bctl("nodes detach 0 --yes"));
    recipe.site.heal();
    recipe.wait_log("the read-only server keeps running");
    assert_eq!(recipe.site.cluster.on_node(0, "postgres", "SELECT count(*) FROM own_commit"), "0");
}
