//! Servers that fail, return or are replaced without pgbalancer's help: no outdated reads, no lost writes.
//! Each test has a cluster of its own.

use std::time::{Duration, Instant};

use super::failover_under_load::promote_script;
use crate::harness::balancer::Conf;
use crate::harness::cluster::Node;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::{Balancer, Client, Cluster, wait};

fn column(balancer: &Balancer, column: &str) -> Vec<String> {
    Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded().column(column)
}

/// Lets a standby follow another primary without a restart, as failover managers do.
fn repoint(cluster: &Cluster, standby: usize, primary: &Node) {
    let place = format!("host=127.0.0.1 port={} user=postgres application_name=node{standby}", primary.port);
    let mut client = Client::connect(&cluster.target(standby, "postgres"));
    client.query(&format!("ALTER SYSTEM SET primary_conninfo = '{place}'")).succeeded();
    client.query("SELECT pg_reload_conf()").succeeded();
}

/// The primary dies, another node is promoted, and the third one still tries to follow the dead server.
#[test]
fn standby_without_the_primary_gets_no_reads() {
    for pool_mode in ["session", "transaction"] {
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE TABLE t (n int)");
        let conf = Conf::of(&cluster).with_fixed_read_node().weights([0, 0, 1]).set("pool_mode", pool_mode);
        let balancer = Balancer::start(conf.set("sr_check_period", "10"));
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query_value("SELECT count(*) FROM t"), "0");
        cluster.nodes[0].kill();
        cluster.nodes[1].promote();
        client.query("INSERT INTO t SELECT generate_series(1, 1000)").succeeded();
        for _ in 0..20 {
            assert_eq!(client.query_value("SELECT count(*) FROM t"), "1000");
            let rows = client.extended("SELECT count(*) FROM t WHERE n > $1", &["0"]).succeeded();
            assert_eq!(rows.value().as_deref(), Some("1000"));
            let mut other = Client::connect(&balancer.target("postgres"));
            assert_eq!(other.query_value("SELECT count(*) FROM t"), "1000");
            other.terminate();
        }
        balancer.wait_log("WARNING:  node 2 does not follow the primary, node 1: it gets no reads");
        balancer.wait_log("DETAIL:  Node 2 does not stream from any server.");
        wait::until_equal("not following".to_owned(), || column(&balancer, "replication_state")[2].clone());
        assert_eq!(column(&balancer, "replication_delay")[1..], ["0", ""]);

        repoint(&cluster, 2, &cluster.nodes[1]);
        balancer.wait_log("node 2 follows the primary, node 1, again");
        let port = cluster.nodes[2].port.to_string();
        let read = "SELECT current_setting('port') FROM (SELECT count(*) FROM t) AS x";
        wait::until_equal(port, || Client::connect(&balancer.target("postgres")).query_value(read));
    }
}

/// The replication check may not see the details of pg_stat_wal_receiver; the timeline decides.
#[test]
fn unprivileged_check_finds_outdated_standbys() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int); CREATE ROLE checker LOGIN");
    cluster.catch_up();
    let conf = Conf::of(&cluster).with_fixed_read_node().weights([0, 0, 1]).set("sr_check_user", "'checker'");
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    let read = "SELECT current_setting('port') FROM (SELECT count(*) FROM t) AS x";
    assert_eq!(client.query_value(read), cluster.nodes[2].port.to_string());
    cluster.nodes[0].kill();
    cluster.nodes[1].promote();
    client.query("INSERT INTO t VALUES (1)").succeeded();
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "1");
    repoint(&cluster, 2, &cluster.nodes[1]);
    cluster.on_node(1, "postgres", "CHECKPOINT");
    wait::until_equal(cluster.nodes[2].port.to_string(), || {
        cluster.on_node(2, "postgres", "CHECKPOINT");
        Client::connect(&balancer.target("postgres")).query_value(read)
    });
}

/// As with Patroni or systemd, which start PostgreSQL again within seconds.
#[test]
fn primary_that_crashed_and_restarted_is_used_again() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::of(&cluster).with_fixed_read_node());
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("INSERT INTO t VALUES (1)").succeeded();
    cluster.nodes[0].kill();
    client.simple("INSERT INTO t VALUES (2)").send();
    wait::until_equal("down".to_owned(), || column(&balancer, "status")[0].clone());
    cluster.nodes[0].start();
    client.read_until_ready().succeeded();
    balancer.wait_log("node 0 is the primary again: attaching it");
    wait::until_equal(vec!["up".to_owned(); 3], || column(&balancer, "status"));
    assert_eq!(column(&balancer, "role"), ["primary", "standby", "standby"]);
    client.query("INSERT INTO t VALUES (3)").succeeded();
    assert_eq!(cluster.on_node(0, "postgres", "SELECT count(*) FROM t"), "3");
}

/// The former primary lacks the writes of its successor, so only the successor may return.
#[test]
fn replaced_primary_stays_detached_after_its_restart() {
    let cluster = Cluster::private();
    let (_scripts, script) = promote_script(&cluster, "[ $1 = 1 ] && exec PG_CTL -D \"$2\" -w promote");
    let command = format!("'{} %m %R'", script.display());
    let conf = Conf::of(&cluster)
        .with_fixed_read_node()
        .with_data_directories(&cluster)
        .set("failover_command", &command);
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    let mut observer = Client::connect(&balancer.target("postgres"));
    let mut nodes = |column: &str| observer.query("SHOW POOL_NODES").succeeded().column(column);
    client.query("CREATE TABLE t (n int)").succeeded();
    cluster.catch_up();
    cluster.nodes[0].kill();
    client.query("INSERT INTO t VALUES (1)").succeeded();
    cluster.nodes[0].start();
    wait::until_equal("up".to_owned(), || nodes("pg_status")[0].clone());
    // The new primary dies, too. The old one lacks its writes.
    cluster.nodes[1].kill();
    client.simple("INSERT INTO t VALUES (2)").send();
    balancer.wait_log("failover_command for node 1 failed");
    wait::until_equal("down".to_owned(), || nodes("pg_status")[1].clone());
    assert_eq!(nodes("status")[..2], ["down", "down"]);
    cluster.nodes[1].start();
    client.read_until_ready().succeeded();
    assert_eq!(nodes("role")[1], "primary");
    assert_eq!(nodes("status")[0], "down");
    assert_eq!(cluster.on_node(0, "postgres", "SELECT count(*) FROM t"), "0");
}

/// The failover manager of the primary has died, so the server stays writable while another one is promoted.
#[test]
fn writes_leave_a_primary_that_was_replaced() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", LEDGER);
    // The default period.
    let conf =
        Conf::of(&cluster).with_fixed_read_node().set("sr_check_period", "10").set("num_init_children", "16");
    let balancer = Balancer::start(conf);
    let workload = Workload::start(&[balancer.target("postgres")], 8, cluster.targets());
    let mut in_transaction = Client::connect(&balancer.target("postgres"));
    in_transaction.query("BEGIN").succeeded();
    in_transaction.query("INSERT INTO ledger VALUES (-1, 0)").succeeded();
    cluster.nodes[1].promote();
    repoint(&cluster, 2, &cluster.nodes[1]);
    // Node 2 may need pg_rewind, because it has later writes of the old primary.
    let abandoned = Instant::now();
    let count = "SELECT count(*) FROM ledger WHERE client >= 0";
    let written_there = || cluster.on_node(0, "postgres", count);
    balancer.wait_log("find_primary_node: primary node is 1");
    let took = abandoned.elapsed();
    eprintln!("the new primary was found after {took:?}");
    assert!(took < Duration::from_secs(3), "{took:?}");
    wait::until_equal("primary".to_owned(), || column(&balancer, "role")[1].clone());
    // Writes that were sent before the change may still run.
    workload.wait_writes();
    let old = written_there();
    workload.wait_writes();
    assert_eq!(written_there(), old, "no write reaches the old primary");
    in_transaction.assert_ends("08006");
    // Writes between the promotion and its detection are lost.
    let verdict = workload.finish(1);
    assert_eq!(verdict.duplicated, []);
    assert_eq!(verdict.failed_but_applied, []);
    verdict.assert_only_open_transactions_failed(8);
}

#[test]
fn dead_standby_is_detached_without_a_health_check() {
    let cluster = Cluster::private();
    let (scripts, script) = promote_script(&cluster, "echo \"$@\" >>\"$(dirname \"$0\")/runs\"");
    let command = format!("'{} %d %P'", script.display());
    let conf = Conf::of(&cluster)
        .without_health_checks()
        .with_fixed_read_node()
        .weights([1, 0, 0])
        .set("failover_command", &command);
    let balancer = Balancer::start(conf);
    cluster.nodes[2].kill();
    let runs = || std::fs::read_to_string(scripts.path().join("runs")).unwrap_or_default();
    wait::until_equal("2 0\n".to_owned(), runs);
    wait::until_equal("up up down".to_owned(), || column(&balancer, "status").join(" "));
}

#[test]
fn refusing_standby_is_detached_after_a_new_session() {
    let cluster = Cluster::private();
    let conf = Conf::drop_in(&cluster).weights([1, 0, 0]).set("health_check_period", "600");
    let balancer = Balancer::start(conf.set("health_check_user", "'postgres'"));
    cluster.nodes[2].stop();
    wait::until_true("the detach", || {
        Client::connect(&balancer.target("postgres")).terminate();
        balancer.log_contains("Failover done")
    });
    assert_eq!(column(&balancer, "status"), ["up", "up", "down"]);
    cluster.nodes[1].stop();
    assert_eq!(column(&balancer, "status"), ["up", "down", "down"], "the first session sees it");
}
