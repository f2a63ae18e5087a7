//! Failover and switchover without scripts. Each test has a cluster of its own.

use super::failover::{conf, start, status_file, wait_statuses};
use crate::harness::balancer::Conf;
use crate::harness::pcp::tool;
use crate::harness::{Balancer, Client, Cluster, wait};

fn without_scripts(cluster: &Cluster) -> Conf {
    conf(cluster).set("failover_by_sql", "on")
}

fn roles(balancer: &Balancer) -> Vec<String> {
    Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded().column("role")
}

/// Checks that both standbys stream from this node, and that all nodes have the same rows.
fn assert_one_cluster(balancer: &Balancer, cluster: &Cluster, primary: usize) {
    wait_statuses(balancer, ["up", "up", "up"]);
    cluster.wait_streaming(primary, 2);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("INSERT INTO t VALUES (1)").succeeded();
    let count = client.query_value("/*NO LOAD BALANCE*/ SELECT count(*) FROM t");
    for node in 0..3 {
        wait::until_equal(count.clone(), || cluster.on_node(node, "postgres", "SELECT count(*) FROM t"));
    }
    let expected = (0..3).map(|node| if node == primary { "primary" } else { "standby" });
    assert_eq!(roles(balancer), expected.collect::<Vec<_>>());
}

#[test]
fn switchover_without_scripts_rebuilds_no_server() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let balancer = start(without_scripts(&cluster));
    for node in [1, 2, 0, 1] {
        tool(&balancer, &format!("pcp_promote_node {node}")).succeeded();
        assert_one_cluster(&balancer, &cluster, node);
    }
}

#[test]
fn switchover_keeps_the_retry_interval_of_the_standby() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    for (node, interval) in [(1, "300ms"), (2, "700ms")] {
        let set = format!("ALTER SYSTEM SET wal_retrieve_retry_interval = '{interval}'");
        cluster.on_node(node, "postgres", &set);
        cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
    }
    let balancer = start(without_scripts(&cluster));
    for node in [1, 2] {
        tool(&balancer, &format!("pcp_promote_node {node}")).succeeded();
        assert_one_cluster(&balancer, &cluster, node);
    }
    let intervals =
        [0, 1, 2].map(|node| cluster.on_node(node, "postgres", "SHOW wal_retrieve_retry_interval"));
    assert_eq!(intervals, ["300ms", "300ms", "700ms"]);
}

/// Each standby has inactive copies of the slots of the other nodes.
#[test]
fn replication_slots_move_to_the_new_primary() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    for node in 0..3 {
        let mut client = Client::connect(&cluster.target(node, "postgres"));
        client.query(&format!("ALTER SYSTEM SET primary_slot_name = 'slot{node}'")).succeeded();
        if node > 0 {
            let create = format!("SELECT pg_create_physical_replication_slot('slot{node}', true)");
            cluster.on_primary("postgres", &create);
        }
        client.query("SELECT pg_reload_conf()").succeeded();
    }
    let balancer = start(without_scripts(&cluster));
    let slots = "SELECT string_agg(slot_name || active, ' ' ORDER BY slot_name) FROM pg_replication_slots";
    for (primary, expected) in [(1, "slot0true slot2true"), (2, "slot0true slot1true")] {
        tool(&balancer, &format!("pcp_promote_node {primary}")).succeeded();
        assert_one_cluster(&balancer, &cluster, primary);
        for node in 0..3 {
            let copies: Vec<String> =
                (0..3).filter(|of| *of != node).map(|of| format!("slot{of}false")).collect();
            let expected = if node == primary { expected } else { &copies.join(" ") };
            wait::until_equal(expected.to_owned(), || cluster.on_node(node, "postgres", slots));
        }
    }
}

/// Lets a standby connect to a wrong port, so that it gets no more WAL.
fn stop_streaming(cluster: &Cluster, node: usize) {
    let conninfo = cluster.on_node(node, "postgres", "SHOW primary_conninfo").replace('\'', "''");
    cluster.on_node(node, "postgres", &format!("ALTER SYSTEM SET primary_conninfo = '{conninfo} port=1'"));
    cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
    let receivers = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    wait::until_equal("0".to_owned(), || cluster.on_node(node, "postgres", receivers));
}

#[test]
fn standby_with_the_most_wal_is_promoted() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let balancer = start(without_scripts(&cluster));
    stop_streaming(&cluster, 1);
    cluster.on_primary("postgres", "INSERT INTO t SELECT generate_series(1, 1000)");
    wait::until_equal("1000".to_owned(), || cluster.on_node(2, "postgres", "SELECT count(*) FROM t"));
    cluster.nodes[0].kill();
    wait::until_equal("primary".to_owned(), || roles(&balancer)[2].clone());
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "1000");
    client.query("INSERT INTO t VALUES (1)").succeeded();
    // The other standby follows without a script.
    wait::until_equal("1001".to_owned(), || cluster.on_node(1, "postgres", "SELECT count(*) FROM t"));
    wait_statuses(&balancer, ["down", "up", "up"]);
}

/// A lock on node 1 delays the replay, and so the promotion. Meanwhile the server hangs until it is detached.
#[test]
fn slow_and_hung_promotion_is_awaited() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let balancer = start(without_scripts(&cluster).set("health_check_timeout1", "1"));
    let mut reader = Client::connect(&cluster.target(1, "postgres"));
    reader.query("BEGIN").succeeded();
    reader.query("SELECT count(*) FROM t").succeeded();
    // Node 2 gets less WAL, so node 1 is chosen.
    stop_streaming(&cluster, 2);
    cluster.on_primary("postgres", "TRUNCATE t");
    let written = cluster.on_primary("postgres", "SELECT pg_current_wal_lsn()");
    let received = format!("SELECT pg_last_wal_receive_lsn() >= '{written}'");
    wait::until_equal("t".to_owned(), || cluster.on_node(1, "postgres", &received));
    balancer.wait_log("node 2 does not follow the primary, node 0");
    // The reader is cancelled at once, so this holds the promotion until the freeze.
    let delay =
        "ALTER SYSTEM SET recovery_end_command = ': >promoting; while [ -e promoting ]; do sleep 0.1; done'";
    cluster.on_node(1, "postgres", delay);
    cluster.nodes[0].kill();
    let signal_file = cluster.nodes[1].data().join("promoting");
    wait::until_true("pg_promote()", || signal_file.exists());
    cluster.nodes[1].freeze();
    // New clients wait for the promotion, as node 2 does not follow the primary.
    wait::until_equal("down pr\ndown\nup\n".to_owned(), || status_file(&balancer));
    assert_eq!(cluster.on_node(2, "postgres", "SELECT pg_is_in_recovery()"), "t");
    drop(reader);
    std::fs::remove_file(signal_file).unwrap();
    cluster.nodes[1].resume();
    wait::until_equal("primary".to_owned(), || roles(&balancer)[1].clone());
    assert_eq!(cluster.on_node(2, "postgres", "SELECT pg_is_in_recovery()"), "t");
    Client::connect(&balancer.target("postgres")).query("INSERT INTO t VALUES (1)").succeeded();
    wait_statuses(&balancer, ["down", "up", "up"]);
}

#[test]
fn switchover_without_superuser_changes_nothing() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let conf = without_scripts(&cluster).set("recovery_user", "'alice'");
    let balancer = start(conf);
    let refused = tool(&balancer, "pcp_promote_node 1").err;
    assert!(refused.contains("user \"alice\" is not a superuser: set recovery_user"), "{refused}");
    assert_one_cluster(&balancer, &cluster, 0);
}

#[test]
fn server_restart_command_restarts_the_old_primary() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let restart = |node: &str| {
        format!("'{}/pg_ctl -D {node} -l {node}.log -s -m fast restart'", cluster.nodes[0].bin.display())
    };
    let mut balancer = start(without_scripts(&cluster).set("server_restart_command", "'echo no; exit 3'"));
    let refused = tool(&balancer, "pcp_promote_node 1").err;
    assert!(refused.contains("server_restart_command failed: exit status: 3"), "{refused}");
    assert_one_cluster(&balancer, &cluster, 0);
    assert!(
        !cluster.nodes[0].data().join("standby.signal").exists(),
        "the primary would restart as a standby"
    );
    balancer.rewrite(|conf| conf.set("server_restart_command", &restart("%D")));
    balancer.reload();
    tool(&balancer, "pcp_promote_node 1").succeeded();
    assert_one_cluster(&balancer, &cluster, 1);
    assert!(balancer.log_contains("execute command: "));
}

/// With the privileges of doc/failover.md.
#[test]
fn failover_needs_no_superuser() {
    let cluster = Cluster::private();
    let grants = "CREATE TABLE t (n int); GRANT pg_monitor, pg_signal_backend TO alice;
        GRANT EXECUTE ON FUNCTION pg_promote, pg_reload_conf TO alice;
        GRANT ALTER SYSTEM ON PARAMETER primary_conninfo, default_transaction_read_only TO alice";
    cluster.prepare("postgres", grants);
    let balancer = start(without_scripts(&cluster).set("sr_check_user", "'alice'"));
    cluster.nodes[0].kill();
    wait::until_equal("primary".to_owned(), || roles(&balancer)[1].clone());
    cluster.wait_streaming(1, 1);
    cluster.nodes[0].start();
    wait::until_equal("on".to_owned(), || cluster.on_node(0, "postgres", "SHOW transaction_read_only"));
    Client::connect(&balancer.target("postgres")).query("INSERT INTO t VALUES (1)").succeeded();
    wait_statuses(&balancer, ["down", "up", "up"]);
}

mod long {
    use super::*;
    use crate::harness::process;

    /// Waits for the command's time limit of 20 s.
    #[test]
    fn hanging_server_restart_command_is_killed_with_its_children() {
        let cluster = Cluster::private();
        let dir = process::server_dir("restart");
        let file = dir.path().join("pid");
        let command = format!("'sleep 600 & echo $! >{}; wait'", file.display());
        let balancer = start(without_scripts(&cluster).set("server_restart_command", &command));
        let refused = tool(&balancer, "pcp_promote_node 1").err;
        assert!(refused.contains("server_restart_command has not finished in time"), "{refused}");
        let child = std::fs::read_to_string(&file).unwrap().trim().parse().unwrap();
        wait::until_true("the end of the command's child", || !process::is_alive(child));
    }
}
