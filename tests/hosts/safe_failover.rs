//! Failover by SQL on separate hosts: no acknowledged commit is lost without the consent of an operator.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use super::failover::{status_file, wait_statuses};
use crate::harness::balancer::{Conf, Program};
use crate::harness::history::{LEDGER, Verdict, Workload};
use crate::harness::network::Site;
use crate::harness::pcp::{self, tool};
use crate::harness::server_watch::ask_once;
use crate::harness::{Balancer, Client, Cluster, hardened, process, tools, wait};

pub(crate) const ANY_ONE: &str = "ANY 1 (node0, node1, node2)";

/// Returns the settings of doc/failover.md.
pub(crate) fn failover_conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .with_data_directories(cluster)
        .set("listen_addresses", "'*'")
        .set("pcp_listen_addresses", "'*'")
        .set("rest_api_enabled", "on")
        .set("failover_by_sql", "on")
        .set("recovery_user", "'postgres'")
        .set("health_check_user", "'postgres'")
        .set("health_check_period", "1")
        .set("health_check_timeout", "2")
}

/// Sets `synchronous_standby_names` of all servers, creates the ledger, and returns `failover_conf`.
pub(crate) fn prepare_failover(cluster: &Cluster, standby_names: &str) -> Conf {
    for node in 0..cluster.nodes.len() {
        let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{standby_names}'");
        cluster.on_node(node, "postgres", &set);
        cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
    }
    cluster.prepare("postgres", LEDGER);
    failover_conf(cluster)
}

/// Three servers and pgbalancer with the settings of doc/failover.md.
pub(crate) struct Trial {
    pub(crate) balancer: Balancer,
    pub(crate) site: Site,
}

impl Trial {
    /// `standby_names`: `synchronous_standby_names` of all servers.
    pub(crate) fn start(standby_names: &str, change: impl FnOnce(Conf) -> Conf) -> Trial {
        let site = Site::start(2);
        let conf = prepare_failover(&site.cluster, standby_names);
        Trial::start_on(site, change(conf))
    }

    /// As `start`, on a hardened cluster. `version`: of PostgreSQL, unless it is that of Debian.
    pub(crate) fn hardened(version: Option<u32>, change: impl FnOnce(Conf) -> Conf) -> Trial {
        let site = Site::start_with_version(2, version);
        hardened::harden(&site);
        let conf = hardened::configure(failover_conf(&site.cluster), &site.cluster);
        site.cluster.prepare("postgres", LEDGER);
        Trial::start_on(site, change(conf))
    }

    /// Starts pgbalancer for servers that are prepared.
    pub(crate) fn start_on(site: Site, conf: Conf) -> Trial {
        let mut balancer = Balancer::prepare(Program::under_test(), conf);
        let superuser = format!("postgres:TEXT{}\n", hardened::SUPERUSER_PASSWORD);
        for (name, text) in [pcp::CONF, ("pool_passwd", &superuser)] {
            let passwords = balancer.dir.path().join(name);
            process::write(&passwords, text);
            std::fs::set_permissions(passwords, PermissionsExt::from_mode(0o600)).unwrap();
        }
        balancer.start_on(&site.balancer_host);
        balancer.wait_roles();
        Trial { balancer, site }
    }

    pub(crate) fn start_workload(&self) -> Workload {
        Workload::start(&[self.balancer.target("postgres")], 2, self.site.cluster.targets())
    }

    /// Returns `None` if the server does not answer.
    pub(crate) fn ask(&self, node: usize, sql: &str) -> Option<String> {
        ask_once(&self.site.cluster.target(node, "postgres"), sql)
    }

    /// Returns the first value of a query on a server that must answer.
    pub(crate) fn value(&self, node: usize, sql: &str) -> String {
        self.site.cluster.on_node(node, "postgres", sql)
    }

    /// Runs `bctl` on the host of pgbalancer, and returns its output and errors.
    pub(crate) fn bctl(&self, words: &str) -> String {
        let (program, home) = (tools::own_tool("bctl"), self.balancer.dir.path().display());
        let port = self.balancer.rest_port();
        self.site
            .balancer_host
            .run(&format!("HOME={home} {} -p {port} {words} 2>&1 || true", program.display()))
    }

    pub(crate) fn doctor(&self) -> String {
        self.bctl(&format!("doctor --file {}", self.balancer.conf_path().display()))
    }

    pub(crate) fn is_promoted(&self, node: usize) -> bool {
        self.ask(node, "SELECT pg_is_in_recovery()").as_deref() == Some("f")
    }

    /// Waits until clients write, and returns the node that gets their writes.
    pub(crate) fn wait_primary(&self) -> usize {
        let sql = "/*NO LOAD BALANCE*/ SELECT host(inet_server_addr()) WHERE NOT pg_is_in_recovery()";
        let target = self.balancer.target("postgres");
        let address = wait::until("a primary", wait::LIMIT * 2, || ask_once(&target, sql));
        self.site.servers.iter().position(|host| host.address == address).unwrap()
    }

    pub(crate) fn finish(&self, workload: Workload) -> Verdict {
        workload.wait_writes();
        workload.finish(self.wait_primary())
    }

    /// Waits for the reason why no standby is promoted, and checks that none is.
    pub(crate) fn assert_refusal(&self, reason: &str) {
        let line = format!("no standby is promoted: {reason}");
        wait::until_true(&line, || self.is_promoted(2) || self.balancer.log_contains(&line));
        assert!(!self.is_promoted(1) && !self.is_promoted(2));
    }

    pub(crate) fn wait_read_only(&self, node: usize) {
        wait::until_equal(Some("on".to_owned()), || self.ask(node, "SHOW transaction_read_only"));
    }

    /// Changes a parameter of a server with ALTER SYSTEM.
    pub(crate) fn set(&self, node: usize, name: &str, value: &str) {
        self.site.cluster.on_node(node, "postgres", &format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.site.cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
        wait::until_equal(Some(value.to_owned()), || self.ask(node, &format!("SHOW {name}")));
    }

    /// Lets a promotion of node 1 hang at its end, as long as the returned directory exists.
    pub(crate) fn delay_promotion(&self) -> tempfile::TempDir {
        let dir = process::server_dir("promotion");
        let command = format!(": >promoting; while [ -d {} ]; do sleep 0.1; done", dir.path().display());
        self.set(1, "recovery_end_command", &command);
        self.site.cluster.catch_up();
        dir
    }

    /// Holds a lock that delays the replay of the next WAL on node 1.
    pub(crate) fn block_replay(&self) -> Client {
        let cluster = &self.site.cluster;
        cluster.prepare("postgres", "CREATE TABLE locked ()");
        self.set(1, "max_standby_streaming_delay", "-1");
        let mut reader = Client::connect(&cluster.target(1, "postgres"));
        reader.query("BEGIN; TABLE locked").succeeded();
        cluster.on_primary("postgres", "TRUNCATE locked");
        let written = cluster.on_primary("postgres", "SELECT pg_current_wal_flush_lsn()");
        let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{written}'");
        wait::until_true("the lock", || (1..3).all(|node| self.ask(node, &has_all).as_deref() == Some("t")));
        reader
    }

    /// Kills the primary, and waits until node 1 is asked to replace it. Node 2 must not get more WAL.
    fn kill_primary_for_node_1(&self) {
        self.site.servers[2].cut_from(&self.site.servers[0]);
        self.site.cluster.nodes[0].kill();
        wait::until_true("pg_promote()", || self.site.cluster.nodes[1].data().join("promoting").exists());
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no \"{part}\" in:\n{text}");
}

#[test]
fn instances_without_an_election_promote_nothing() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let (site, hosts) = (&trial.site, trial.site.add_hosts(1));
    let mut other = Balancer::prepare(Program::under_test(), prepare_failover(&site.cluster, ANY_ONE));
    other.start_on(&hosts[0]);
    let workload = trial.start_workload();
    [&trial.balancer, &other].iter().for_each(|it| it.wait_log("automatic failover is off"));
    site.servers[2].cut_from(&site.servers[0]);
    workload.wait_writes();
    site.cluster.nodes[0].kill();
    other.wait_log("no standby is promoted: another instance");
    trial.assert_refusal("another instance uses the same servers");
    other.stop();
    trial.bctl("nodes promote 1 --accept-loss --yes");
    trial.finish(workload).assert_durable();
}

#[test]
fn clean_failover_is_one_event() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let workload = trial.start_workload();
    trial.site.cluster.nodes[0].kill();
    trial.finish(workload).assert_sound();
    let (joined, steps) = (trial.bctl("events"), trial.bctl("events --steps"));
    assert_contains(&joined, &format!("failover  node {0}  0 -> {0}  (took ", trial.wait_primary()));
    for step in ["failover_start", "failover_end", "node 0  up -> down", "primary -> standby"] {
        assert!(steps.contains(step) && !joined.contains(step), "{step}\n{joined}\n{steps}");
    }
    assert!(!steps.contains("failover_refused"), "{steps}");
}

#[test]
fn standby_follows_after_a_silent_failure() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let workload = trial.start_workload();
    trial.site.servers[0].silence();
    trial.finish(workload).assert_sound();
    let first = trial.wait_primary();
    let count = || trial.value(trial.wait_primary(), "SELECT count(*) FROM public.ledger");
    let rows = count();
    trial.balancer.wait_log("a failover no longer needs the standby \"node0\"");
    trial.site.cluster.nodes[first].kill();
    trial.balancer.wait_log("could not commit");
    trial.set(3 - first, "synchronous_standby_names", "");
    wait::until_true("the second failover", || trial.is_promoted(3 - first));
    assert_eq!(count(), rows);
}

#[test]
fn synchronous_commits_wait_for_their_only_standby() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let (servers, workload) = (&trial.site.servers, trial.start_workload());
    servers[2].cut_from(&servers[0]);
    servers[1].cut_from(&trial.site.balancer_host);
    wait::until_equal("up\ndown\nup\n".to_owned(), || status_file(&trial.balancer));
    workload.wait_writes();
    trial.site.cluster.nodes[0].kill();
    trial.assert_refusal("synchronous commits may exist only on node 1");
    assert!(trial.balancer.log_contains("bctl nodes promote 2 --accept-loss"));
    // The host of the primary would still send the last WAL to node 2.
    [&servers[1], &trial.site.balancer_host].iter().for_each(|host| host.reconnect());
    trial.finish(workload).assert_sound();
    assert_eq!(trial.wait_primary(), 1, "the detached standby");
}

#[test]
fn loss_beyond_the_limit_waits_for_the_old_primary() {
    let trial = Trial::start("", |conf| conf.set("failover_max_loss_time", "1"));
    let (servers, workload) = (&trial.site.servers, trial.start_workload());
    servers[1..].iter().for_each(|standby| standby.cut_from(&servers[0]));
    wait::hold(Duration::from_secs(4));
    trial.site.cluster.nodes[0].kill();
    trial.assert_refusal("the loss exceeds");
    // The sockets of the killed server may still deliver the missing WAL, which would allow a promotion.
    trial.site.cluster.nodes[0].start();
    trial.site.heal();
    wait::until_true("the standbys", || trial.value(0, "SELECT count(*) FROM pg_stat_replication") == "2");
    trial.finish(workload).assert_durable();
    assert_eq!(trial.wait_primary(), 0);
}

#[test]
fn refusal_is_shown_with_the_command_that_ends_it() {
    let mut trial = Trial::start("", |conf| conf.set("failover_max_loss_bytes", "1000"));
    let (servers, command) = (&trial.site.servers, "nodes promote 1 --accept-loss");
    assert_contains(&trial.bctl(&format!("{command} --yes")), "node 0 is the primary");
    [2, 1].iter().for_each(|standby| servers[*standby].cut_from(&servers[0]));
    trial.site.cluster.on_primary("postgres", "INSERT INTO ledger SELECT 9, generate_series(1, 1000)");
    wait::until_true("the delay", || {
        let node: serde_json::Value = serde_json::from_str(&trial.bctl("-j nodes 1")).unwrap();
        node["replication_lag_bytes"].as_u64() > Some(50_000)
    });
    trial.site.cluster.nodes[0].kill();
    trial.assert_refusal("the loss exceeds");
    let assert_complete = |report: String| {
        ["the loss exceeds", "node 1 lacks ", command].iter().for_each(|part| assert_contains(&report, part));
    };
    [trial.doctor(), trial.bctl("status"), trial.bctl("events")].into_iter().for_each(assert_complete);
    let metrics =
        trial.site.balancer_host.run(&format!("curl -s localhost:{}/metrics", trial.balancer.rest_port()));
    assert_contains(&metrics, "\npgbalancer_failover_refused 1\n");
    assert!(!metrics.contains("pgbalancer_failover_refused_loss_bytes 0"));
    assert_contains(&trial.bctl("nodes promote 1 --yes"), command);

    trial.balancer.stop();
    assert_complete(trial.doctor());
    trial.balancer.start_again(&[]);
    wait::until_true("the refusal after the restart", || trial.bctl("status").contains(command));
    assert_contains(&trial.bctl(&format!("{command} --yes")), "Node 1 promoted");
    assert!(!trial.bctl("status").contains("Refused"));
    trial.start_workload().finish(1).assert_sound();
}

#[test]
fn faults_of_servers_are_never_shown_as_healthy() {
    let site = Site::start(2);
    hardened::allow_rewind(&site.cluster);
    let conf = prepare_failover(&site.cluster, "").set("health_check_timeout", "60");
    let trial = Trial::start_on(site, conf);
    let cluster = &trial.site.cluster;
    assert_contains(&trial.doctor(), "no problems");
    trial.bctl("nodes detach 2");
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    for _ in 0..3 {
        cluster.on_primary(
            "postgres",
            "SELECT pg_logical_emit_message(false, 'a', 'b'); SELECT pg_switch_wal()",
        );
    }
    Client::connect(&trial.balancer.target("postgres")).query("DO $$ BEGIN RAISE disk_full; END $$");
    let report = trial.doctor();
    for part in ["node 0: the server has reported a full disk", "MB of WAL to replay", "bctl nodes attach 2"]
    {
        assert_contains(&report, part);
    }
    assert_contains(&trial.bctl("nodes 0"), "Status: disk_full");
    trial.site.servers[0].silence();
    wait::until_true("the silence", || trial.bctl("nodes 0").contains("Status: no_answer"));
}

#[test]
fn old_primary_never_returns_with_its_old_data() {
    let mut trial = Trial::start("", |conf| conf);
    let old = &trial.site.cluster.nodes[0];
    old.kill();
    wait::until_true("a failover", || trial.is_promoted(1) || trial.is_promoted(2));
    let new = trial.wait_primary();
    trial.start_workload().finish(new).assert_sound();
    old.start();
    trial.wait_read_only(0);
    let refused = tool(&trial.balancer, "pcp_attach_node 0").err;
    assert!(refused.contains("was replaced by a failover"), "{refused}");
    let report = trial.doctor();
    assert_contains(&report, "node 0: the server is a second primary");
    assert_contains(&report, &format!("--primary '{}:5432'", trial.site.servers[new].address));

    // A new instance sees only the old primary, and a standby on a later timeline.
    trial.balancer.stop();
    let record = trial.balancer.dir.path().join("pgbalancer_primary.json");
    std::fs::remove_file(record).unwrap();
    trial.site.servers[new].cut_from(&trial.site.balancer_host);
    trial.balancer.start_again(&["-D"]);
    trial.balancer.wait_log("node 0 runs as a primary, but was replaced by a failover");
    assert!(!trial.balancer.log_contains("primary node is 0"));
    trial.site.heal();
    assert_eq!(trial.wait_primary(), new);
}

#[test]
fn printed_commands_rebuild_the_old_primary() {
    let mut trial = Trial::start(ANY_ONE, |conf| conf);
    let old = &trial.site.cluster.nodes[0];
    trial.balancer.stop();
    trial.site.cluster.on_primary("postgres", "ALTER SYSTEM SET wal_log_hints = on");
    old.stop();
    old.start();
    trial.balancer.start_again(&[]);
    let workload = trial.start_workload();
    old.kill();
    trial.finish(workload).assert_sound();
    old.start();
    trial.wait_read_only(0);
    let log = trial.balancer.log();
    let commands = log.lines().find_map(|line| Some(line.split_once("run on its host: ")?.1)).unwrap();
    tools::run(&mut old.shell(commands)).succeeded();
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    assert_eq!(trial.value(0, "SHOW default_transaction_read_only"), "off");
}

#[test]
fn old_primary_without_own_wal_returns_as_a_standby() {
    let trial = Trial::start("", |conf| conf);
    // It would log the running transactions at some time.
    let writer = trial.value(0, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'");
    process::stop(writer.parse().unwrap());
    trial.site.cluster.prepare("postgres", "INSERT INTO ledger VALUES (0, 0)");
    trial.site.servers[0].silence();
    wait::until_true("a failover", || trial.is_promoted(1));
    assert_eq!(trial.wait_primary(), 1);
    trial.site.heal();
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    trial.site.cluster.wait_streaming(1, 2);
    assert_eq!(trial.value(0, "SHOW default_transaction_read_only"), "off");
}

#[test]
fn standby_promoted_by_accident_is_never_chosen() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let workload = trial.start_workload();
    trial.site.cluster.nodes[1].promote();
    trial.balancer.wait_log("node 1 has WAL that contradicts that of the primary");
    assert_contains(&trial.doctor(), "node 1: the server is a second primary");
    assert_contains(&trial.bctl("nodes 1"), "Status: diverged");
    workload.wait_writes();
    // One standby is left, so it could confirm no commit after its promotion.
    trial.set(2, "synchronous_standby_names", "");
    trial.site.cluster.nodes[0].kill();
    let verdict = trial.finish(workload);
    verdict.assert_durable();
    assert_eq!(trial.wait_primary(), 2);
}

#[test]
fn primary_that_died_before_the_start_is_replaced() {
    let mut trial = Trial::start(ANY_ONE, |conf| conf);
    trial.balancer.stop();
    trial.site.cluster.nodes[0].kill();
    trial.balancer.start_again(&[]);
    let primary = trial.wait_primary();
    trial.start_workload().finish(primary).assert_sound();
}

#[test]
fn failover_is_finished_after_a_crash_of_pgbalancer() {
    let mut trial = Trial::start(ANY_ONE, |conf| conf);
    let delay = trial.delay_promotion();
    trial.kill_primary_for_node_1();
    trial.balancer.kill();
    drop(delay);
    wait::until_true("the promotion", || trial.is_promoted(1));
    trial.balancer.start_again(&[]);
    assert_eq!(trial.wait_primary(), 1);
    trial.start_workload().finish(1).assert_sound();
    assert!(trial.value(1, "SHOW primary_conninfo").starts_with("host="));
}

#[test]
fn interrupted_promotion_is_abandoned_for_the_old_primary() {
    let mut trial = Trial::start("", |conf| conf);
    let delay = trial.delay_promotion();
    trial.kill_primary_for_node_1();
    trial.balancer.kill();
    drop(delay);
    trial.site.heal();
    trial.site.cluster.nodes[0].start();
    wait::until_true("the promotion", || trial.is_promoted(1));
    trial.balancer.start_again(&[]);
    assert_eq!(trial.wait_primary(), 0);
    trial.balancer.wait_log("node 1 has WAL that contradicts");
}

#[test]
fn standbys_return_after_an_outage_of_the_own_network() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    let workload = trial.start_workload();
    trial.site.servers.iter().for_each(|server| server.cut_from(&trial.site.balancer_host));
    trial.balancer.wait_log("no valid backend node found");
    trial.site.heal();
    workload.wait_writes();
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    assert_eq!(trial.wait_primary(), 0);
    trial.site.cluster.nodes[0].kill();
    trial.finish(workload).assert_sound();
}

#[test]
fn primary_that_standbys_reach_is_not_replaced() {
    let trial = Trial::start("", |conf| conf);
    let cluster = &trial.site.cluster;
    let direct = Workload::start(&[cluster.target(0, "postgres")], 2, cluster.targets());
    trial.site.servers[0].cut_from(&trial.site.balancer_host);
    trial.assert_refusal("node ");
    assert!(trial.balancer.log_contains("still reaches the primary"));
    assert_contains(&trial.doctor(), "still reaches the primary");
    trial.site.heal();
    assert_eq!(trial.wait_primary(), 0);
    trial.finish(direct).assert_sound();
}

#[test]
fn standbys_with_wal_to_replay_prove_no_failure() {
    let trial = Trial::start("", |conf| conf);
    let cluster = &trial.site.cluster;
    let on_standbys = |sql| (1..3).for_each(|node| drop(cluster.on_node(node, "postgres", sql)));
    on_standbys("SELECT pg_wal_replay_pause()");
    (0..3).for_each(|_| drop(cluster.on_primary("postgres", "CREATE TABLE late (); DROP TABLE late")));
    let written = cluster.on_primary("postgres", "SELECT pg_current_wal_flush_lsn()");
    let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{written}'");
    wait::until_true("the WAL", || (1..3).all(|node| trial.ask(node, &has_all).as_deref() == Some("t")));
    trial.site.servers[0].cut_from(&trial.site.balancer_host);
    cluster.on_primary("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    trial.assert_refusal("node 1 must replay its WAL");
    on_standbys("SELECT pg_wal_replay_resume()");
    trial.balancer.wait_log("still reaches the primary");
    trial.site.heal();
    assert_eq!(trial.wait_primary(), 0);
}

#[test]
fn standby_that_goes_silent_in_its_promotion_is_replaced() {
    let trial = Trial::start("", |conf| conf);
    let delay = trial.delay_promotion();
    trial.kill_primary_for_node_1();
    trial.site.servers[1].cut_from(&trial.site.balancer_host);
    assert_eq!(trial.wait_primary(), 2);
    let workload = trial.start_workload();
    // Both have timeline 2 now.
    drop(delay);
    wait::until_true("the promotion", || trial.is_promoted(1));
    trial.site.heal();
    trial.wait_read_only(1);
    trial.finish(workload).assert_durable();
    assert!(trial.is_promoted(1), "as a standby, it would mix the WAL of both");
    assert_eq!(trial.wait_primary(), 2);
}
