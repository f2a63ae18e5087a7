//! Real server failures while clients are at work: log messages, client errors and waiting times.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::failover_under_load::{self, make_synchronous};
use crate::harness::balancer::Conf;
use crate::harness::cluster::Node;
use crate::harness::history::{LEDGER, Verdict, Workload};
use crate::harness::load::{self, WorkError};
use crate::harness::namespace;
use crate::harness::network::Site;
use crate::harness::recovery::{source, with_settings};
use crate::harness::{Balancer, Client, Cluster, process, wait};

const TABLE: &str = "CREATE TABLE t (a int)";

const WRITERS: usize = 8;

/// Time limit for detaching a failed node.
///
/// That takes two checks of 2 s with 1 s between them; the rest is a reserve for a busy machine.
const DETACH_LIMIT: Duration = Duration::from_secs(15);

fn conf(cluster: &Cluster) -> Conf {
    failover_under_load::conf(cluster)
        .set("health_check_period", "1")
        .set("health_check_timeout", "2")
        .set("health_check_user", "'postgres'")
        .set("health_check_max_retries", "1")
        .set("health_check_retry_delay", "1")
        // Longer than the health checks take, or a new connection of a session could detach the node first.
        .set("connect_timeout", "20000")
        .set("read_after_write", "session")
        .set("failover_wait_timeout", "20")
        .set("search_primary_node_timeout", "10")
}

/// Creates a failover script.
fn script(text: &str) -> (tempfile::TempDir, PathBuf) {
    process::script("failover.sh", text)
}

/// Creates the failover script of conf-samples with the settings of the test.
fn sample(cluster: &Cluster) -> (tempfile::TempDir, PathBuf) {
    let bin = cluster.nodes[0].bin.to_str().unwrap();
    script(&with_settings(&source("conf-samples/failover.sh"), &[("PGBIN", bin)]))
}

fn command(script: &std::path::Path) -> String {
    format!("'{} %d %h %p %D %m %H %M %P %r %R %N %S'", script.display())
}

fn column(balancer: &Balancer, name: &str) -> Vec<String> {
    Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded().column(name)
}

fn wait_status(balancer: &Balancer, node: usize, status: &str) {
    wait::until_equal(status.to_owned(), || column(balancer, "status")[node].clone());
}

/// Waits until the log has lines with these texts in this order, and returns the lines.
fn wait_log_lines(balancer: &Balancer, texts: &[&str]) -> Vec<String> {
    wait::until(&format!("{texts:?} in the log"), wait::LIMIT, || {
        let log = balancer.log();
        let mut lines = log.lines();
        texts.iter().map(|text| lines.find(|line| line.contains(text)).map(str::to_owned)).collect()
    })
}

/// Waits for the log messages of a detached node.
///
/// The DETAIL varies with the process that notices the failure first.
fn wait_detach_logged(balancer: &Balancer, cluster: &Cluster, node: usize) {
    let place = format!("host {}({})", cluster.nodes[node].host, cluster.nodes[node].port);
    wait_log_lines(
        balancer,
        &[
            &format!("received degenerate backend request for node_id: {node} from pid ["),
            &format!("=== Starting degeneration. shutdown {place} ==="),
            "DETAIL:  ",
            &format!("=== Failover done. shutdown {place} ==="),
        ],
    );
}

fn start_workload(balancer: &Balancer, cluster: &Cluster) -> Workload {
    cluster.prepare("postgres", LEDGER);
    Workload::start(&[balancer.target("postgres")], WRITERS, cluster.targets())
}

/// Waits for further writes and stops the clients. Fails if a write was lost, a read failed, or clients waited too long.
#[track_caller]
fn finish(workload: Workload, primary: usize) -> Verdict {
    workload.wait_writes();
    let verdict = workload.finish(primary);
    verdict.assert_durable();
    assert_eq!(verdict.stale_own_reads, []);
    assert!(verdict.failed_reads.is_empty(), "{:?}", verdict.failed_reads);
    assert!(verdict.clients.disconnects.is_empty(), "{:?}", verdict.clients.disconnects);
    assert!(verdict.without_reads.max(verdict.without_writes) <= DETACH_LIMIT, "the clients waited too long");
    verdict
}

fn cluster_with_table() -> Cluster {
    let cluster = Cluster::private();
    cluster.prepare("postgres", TABLE);
    cluster
}

#[test]
fn hung_standby_is_detached_and_comes_back() {
    let cluster = cluster_with_table();
    let balancer = Balancer::start(conf(&cluster));
    let node = &cluster.nodes[1];
    let workload = start_workload(&balancer, &cluster);
    node.freeze();
    wait_status(&balancer, 1, "down");
    wait_log_lines(
        &balancer,
        &["health check retrying on DB node: 1 (round:1)", "health check failed on node 1 (timeout:1)"],
    );
    wait_detach_logged(&balancer, &cluster, 1);
    finish(workload, 0).assert_only_open_transactions_failed(WRITERS);
    node.resume();
    wait_status(&balancer, 1, "up");
    wait_log_lines(&balancer, &[&format!("=== Failback done. reconnect host 127.0.0.1({}) ===", node.port)]);
}

#[test]
fn hung_primary_is_replaced_and_stays_detached() {
    let cluster = cluster_with_table();
    let (_dir, script) = sample(&cluster);
    let balancer = Balancer::start(conf(&cluster).set("failover_command", &command(&script)));
    let node = &cluster.nodes[0];
    make_synchronous(&cluster);
    let workload = start_workload(&balancer, &cluster);
    node.freeze();
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[1].clone());
    wait_detach_logged(&balancer, &cluster, 0);
    wait_log_lines(
        &balancer,
        &[
            "execute command: ",
            "failover.sh: primary 0 (127.0.0.1) failed: node 1 (127.0.0.1) is promoted",
            "failover_command for node 0 succeeded after ",
            "failover: set new primary node: 1",
        ],
    );
    workload.wait_writes();
    // The old primary continues without knowing of the failover. Of the two primaries, only the new one gets
    // writes.
    node.resume();
    finish(workload, 1).assert_only_open_transactions_failed(WRITERS);
    assert_eq!(column(&balancer, "status")[0], "down");
    assert_eq!(column(&balancer, "role")[..2], ["standby", "primary"]);
}

#[test]
fn standby_with_lost_packets_is_detached_and_comes_back() {
    let site = Site::start(2);
    let (cluster, host) = (&site.cluster, &site.servers[1]);
    let balancer = site.start_balancer(conf(cluster));
    let workload = start_workload(&balancer, cluster);
    host.silence();
    wait_status(&balancer, 1, "down");
    wait_log_lines(&balancer, &["health check failed on node 1 (timeout:1)"]);
    wait_detach_logged(&balancer, cluster, 1);
    finish(workload, 0).assert_only_open_transactions_failed(WRITERS);
    host.reconnect();
    wait_status(&balancer, 1, "up");
}

#[test]
fn primary_with_lost_packets_is_replaced() {
    let site = Site::start(2);
    let cluster = &site.cluster;
    make_synchronous(cluster);
    let (_dir, script) = process::script(
        "failover.sh",
        format!("#!/bin/sh\nexec {}/pg_ctl -D ${{10}} -w promote\n", cluster.nodes[0].bin.display()),
    );
    let mut balancer = site.start_balancer(conf(cluster).set("failover_command", &command(&script)));
    let workload = start_workload(&balancer, cluster);
    site.servers[0].silence();
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[1].clone());
    wait_detach_logged(&balancer, cluster, 0);
    wait_log_lines(
        &balancer,
        &["failover_command for node 0 succeeded", "failover: set new primary node: 1"],
    );
    finish(workload, 1).assert_only_open_transactions_failed(WRITERS);
    // Stopping pgbalancer does not wait for the node, either.
    let begun = Instant::now();
    balancer.stop();
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
}

#[test]
fn full_tablespace_fails_only_the_statement() {
    namespace::enter();
    let cluster = cluster_with_table();
    let space = cluster.primary().data().with_file_name("space");
    std::fs::create_dir(&space).unwrap();
    process::give_to_server_user(&space);
    namespace::small_disk(&space, "6m");
    // A standby would use the same directory, since it is on the same machine.
    cluster.standbys().iter().for_each(Node::kill);
    cluster.on_primary("postgres", &format!("CREATE TABLESPACE small LOCATION '{}'", space.display()));
    cluster.on_primary("postgres", "CREATE TABLE big (a text) TABLESPACE small");
    let balancer = Balancer::start_unready(conf(&cluster));
    wait_status(&balancer, 2, "down");
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("BEGIN").succeeded();
    let reply = client.query("INSERT INTO big SELECT repeat('x', 1000) FROM generate_series(1, 20000)");
    assert_eq!(reply.error_code(), "53100");
    client.query("ROLLBACK").succeeded();
    client.query("INSERT INTO t VALUES (1)").succeeded();
    assert_eq!(column(&balancer, "status")[0], "up");
    assert!(!balancer.log_contains("degenerate backend request for node_id: 0"));
}

#[test]
fn primary_crashed_by_a_full_disk_is_replaced() {
    namespace::enter();
    let cluster = cluster_with_table();
    let (_dir, script) = sample(&cluster);
    let node = &cluster.nodes[0];
    node.stop();
    namespace::small_disk(&node.data().join("pg_wal"), "96m");
    node.start();
    cluster.wait_streaming(0, 2);
    let balancer = Balancer::start(conf(&cluster).set("failover_command", &command(&script)));
    make_synchronous(&cluster);
    let workload = start_workload(&balancer, &cluster);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE filler (a int)").succeeded();
    // Fills the disk with WAL until the server crashes.
    let fill = "INSERT INTO filler SELECT g FROM generate_series(1, 200000) g";
    let error =
        wait::until("the primary to die", Duration::from_secs(60), || load::run(&mut client, fill).err());
    assert!(matches!(&error, WorkError::ErrorResponse(it) if it.code == "08007"), "{error:?}");
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[1].clone());
    wait_log_lines(
        &balancer,
        &["=== Starting degeneration", "execute command: ", "failover: set new primary node: 1"],
    );
    Client::connect(&balancer.target("postgres")).query("INSERT INTO t VALUES (1)").succeeded();
    finish(workload, 1);
    assert!(node.log.text().contains("No space left on device"));
}

/// Adds a rule at the start of a node's pg_hba.conf.
fn set_hba(cluster: &Cluster, node: usize, first: &str) {
    let path = cluster.nodes[node].data().join("pg_hba.conf");
    let text = std::fs::read_to_string(&path).unwrap();
    process::write(&path, format!("{first}\n{text}"));
    cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
}

#[test]
fn server_that_rejects_health_checks_stays_attached() {
    let cluster = cluster_with_table();
    cluster.prepare("postgres", "CREATE ROLE checker LOGIN");
    let conf = conf(&cluster).set("health_check_user", "'checker'");
    let balancer = Balancer::start(conf);
    let workload = start_workload(&balancer, &cluster);
    set_hba(&cluster, 1, "host all checker all reject");
    // With its kept connection, the check would log in only after a minute.
    wait::until_true("a login of the check", || {
        cluster.on_node(
            1,
            "postgres",
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'checker'",
        );
        balancer.log_contains("rejects connection")
    });
    wait_log_lines(&balancer, &["pg_hba.conf rejects connection for host \"127.0.0.1\", user \"checker\""]);
    let checks = || balancer.log().matches("rejects connection").count();
    finish(workload, 0).assert_only_open_transactions_failed(0);
    assert_eq!(column(&balancer, "status")[1], "up");
    assert!(checks() < 10, "it is logged once, not every second");
}

#[test]
fn standby_that_rejects_a_user_stays_attached() {
    let cluster = cluster_with_table();
    let balancer = Balancer::start(conf(&cluster).weights([0, 1, 0]));
    set_hba(&cluster, 1, "host all alice all reject");
    let mut client = Client::connect(&balancer.target("postgres").with_user("alice"));
    let begun = Instant::now();
    let reply = client.query("SELECT 1");
    assert!(begun.elapsed() < Duration::from_secs(5));
    // Either another node answers, or the client gets the server's error.
    let error = reply.error();
    assert!(error.as_ref().is_none_or(|error| error.code == "28000"), "{error:?}");
    assert_eq!(column(&balancer, "status")[1], "up");
    assert!(!balancer.log_contains("=== Starting degeneration"));
}

/// Statements wait 2 s for a primary. With `monotonic_reads`, so would the reads of a session that has last read on the old one.
fn impatient_conf(cluster: &Cluster) -> Conf {
    conf(cluster).set("failover_wait_timeout", "2").set("monotonic_reads", "off")
}

/// Kills the primary, checks that a write fails after `failover_wait_timeout` (2 s), and returns a new client.
fn client_without_primary(balancer: &Balancer, cluster: &Cluster) -> Client {
    cluster.nodes[0].kill();
    wait_log_lines(balancer, &["execute command: "]);
    let connect = || Client::connect(&balancer.target("postgres"));
    let begun = Instant::now();
    connect().assert_query_ends("INSERT INTO t VALUES (1)", "57P03");
    assert!(begun.elapsed() < Duration::from_secs(6));
    connect()
}

#[test]
fn failed_failover_command_is_logged_and_waiting_ends() {
    let cluster = cluster_with_table();
    let (_dir, script) = script("#!/bin/sh\necho no idea how; exit 3\n");
    let conf = impatient_conf(&cluster)
        .set("failover_command", &command(&script))
        .set("search_primary_node_timeout", "5");
    let balancer = Balancer::start(conf);
    make_synchronous(&cluster);
    let workload = start_workload(&balancer, &cluster);
    let mut client = client_without_primary(&balancer, &cluster);
    wait_log_lines(
        &balancer,
        &[
            "execute command: ",
            "no idea how",
            "failover_command for node 0 failed: exit status 3 after ",
            "find_primary_node_repeatedly: waiting for finding a primary node",
            "no primary node was found within search_primary_node_timeout (5 s)",
        ],
    );
    // The search for a primary has ended, so the write no longer waits, and a standby rejects it.
    let begun = Instant::now();
    assert_eq!(client.query("INSERT INTO t VALUES (1)").error_code(), "25006");
    assert!(begun.elapsed() < Duration::from_secs(2));
    // An operator promotes a standby.
    cluster.nodes[2].promote();
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[2].clone());
    wait_log_lines(&balancer, &["failover: set new primary node: 2"]);
    client.query("INSERT INTO t VALUES (1)").succeeded();
    finish(workload, 2);
}

#[test]
fn hung_failover_command_is_waited_for_within_limits() {
    let cluster = cluster_with_table();
    let dir = process::server_dir("go");
    let go = dir.path().join("go");
    let bin = cluster.nodes[0].bin.display();
    let text = format!(
        "#!/bin/sh\nuntil [ -e {}  ]; do sleep 0.1; done; exec {bin}/pg_ctl -D ${{10}} -w promote\n",
        go.display()
    );
    let (_dir, script) = script(&text);
    let conf = impatient_conf(&cluster)
        .set("failover_command", &command(&script))
        .set("search_primary_node_timeout", "3");
    let balancer = Balancer::start(conf);
    make_synchronous(&cluster);
    let workload = start_workload(&balancer, &cluster);
    let mut client = client_without_primary(&balancer, &cluster);
    wait_log_lines(
        &balancer,
        &[
            "failover_command for node 0 has not finished after 3 s: continuing without it",
            "no primary node was found within search_primary_node_timeout (3 s)",
        ],
    );
    // The command promotes the standby in the end.
    process::write(&go, "");
    // In either order, since pgbalancer no longer waits for the command.
    wait_log_lines(&balancer, &["failover_command for node 0 succeeded after "]);
    wait_log_lines(&balancer, &["failover: set new primary node: 1"]);
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[1].clone());
    client.query("INSERT INTO t VALUES (1)").succeeded();
    finish(workload, 1);
}

#[test]
fn reload_and_stop_do_not_wait_for_a_hung_node() {
    let cluster = cluster_with_table();
    let mut balancer = Balancer::start(conf(&cluster).set("health_check_period", "0"));
    let mut clients: Vec<Client> = (0..4).map(|_| Client::connect(&balancer.target("postgres"))).collect();
    cluster.nodes[0].freeze();
    clients.iter_mut().for_each(|client| {
        client.simple("INSERT INTO t VALUES (1)").send();
    });
    balancer.reload();
    balancer.wait_log("reload config files.");
    let begun = Instant::now();
    balancer.stop();
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    cluster.nodes[0].resume();
}
