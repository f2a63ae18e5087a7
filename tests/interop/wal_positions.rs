//! WAL positions for `read_after_write`: standbys serve reads soon after a commit, wherever it ends.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, wait};

/// Far below the interval at which PostgreSQL writes WAL by itself (15 s).
const LIMIT: Duration = Duration::from_secs(3);

fn wait_for_standby(cluster: &Cluster, client: &mut Client, what: &str) {
    wait::until(what, LIMIT, || {
        let port = client.query_value("SELECT current_setting('port') FROM t");
        (cluster.node_of_port(&port) == 1).then_some(())
    });
}

/// Commits until the last record ends with a WAL page.
fn fill_page(cluster: &Cluster) {
    let mut client = Client::connect(&cluster.target(0, "postgres"));
    let mut offset = || -> u64 {
        let sql = "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')::int8 % 8192";
        client.query_value(sql).parse().unwrap()
    };
    let mut writer = Client::connect(&cluster.target(0, "postgres"));
    let mut emit = |length: u64| {
        let sql = format!("SELECT pg_logical_emit_message(true, '', repeat('x', {length}))");
        writer.query(&sql).succeeded();
    };
    // A message of 1000 bytes shows the size of the records around its text.
    let mut overhead = 0;
    wait::until("a commit at the end of a page", Duration::from_secs(20), || {
        let before = offset();
        if overhead == 0 {
            emit(1000);
            overhead = offset().saturating_sub(before + 1000);
        } else {
            let rest = 8192 - before;
            emit(if rest > overhead + 300 { rest - overhead } else { 1000 });
        }
        (offset() == 24).then_some(())
    });
}

#[test]
fn standby_serves_reads_after_a_commit_at_a_page_end() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
    // If the primary has a weight, the positions are queried in the background.
    for (mode, weight) in [("session", "0"), ("global", "0"), ("global", "0.001")] {
        let conf = standby_conf(&cluster).set("read_after_write", mode);
        let conf = conf.set("backend_weight0", weight).with_weighted_reads();
        let balancer = Balancer::start(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        wait_for_standby(&cluster, &mut client, "the first read on the standby");
        for round in 0..3 {
            client.query("UPDATE t SET n = n + 1").succeeded();
            match round {
                // The insert position is behind the header of the next segment.
                0 => drop(cluster.on_primary("postgres", "SELECT pg_switch_wal()")),
                _ => fill_page(&cluster),
            }
            let what = format!("a read on the standby, read_after_write = {mode}, round {round}");
            wait_for_standby(&cluster, &mut client, &what);
        }
    }
}

#[test]
fn standby_of_version_19_serves_reads_after_commits() {
    let cluster = Cluster::private_with_standbys(Some(19), 1);
    cluster.prepare("postgres", "CREATE TABLE t (n int); INSERT INTO t VALUES (0)");
    for (mode, pool_mode) in
        [("session", "session"), ("global", "session"), ("session", "transaction"), ("strict", "transaction")]
    {
        let conf = standby_conf(&cluster).set("read_after_write", mode).set("pool_mode", pool_mode);
        let balancer = Balancer::start(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        wait_for_standby(&cluster, &mut client, "the first read on the standby");
        let (mut turn, mut by_standby) = (0, 0);
        wait::until_true("10 reads on the standby", || {
            turn += 1;
            let written = client.query_value("UPDATE t SET n = n + 1 RETURNING n");
            cluster.catch_up();
            let read = "SELECT current_setting('port') || ' ' || n FROM t";
            let reply = if turn % 2 == 0 { client.query(read) } else { client.extended(read, &[]) };
            let row = reply.succeeded().value().unwrap();
            let (port, n) = row.split_once(' ').unwrap();
            assert_eq!(n, written, "read_after_write = {mode}, pool_mode = {pool_mode}, turn {turn}");
            by_standby += cluster.node_of_port(port);
            by_standby >= 10
        });
    }
}

#[test]
fn delayed_standby_of_version_19_returns_no_stale_rows() {
    let cluster = Cluster::private_with_standbys(Some(19), 1);
    cluster.prepare("postgres", "CREATE TABLE t (n int); INSERT INTO t VALUES (0)");
    cluster.on_node(1, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '300ms'");
    cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
    wait::until_true("the delay", || {
        cluster.on_node(1, "postgres", "SHOW recovery_min_apply_delay") == "300ms"
    });
    let conf = standby_conf(&cluster).set("read_after_write", "session");
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    for turn in 0..40 {
        let written = client.query_value("UPDATE t SET n = n + 1 RETURNING n");
        let read = "SELECT n FROM t";
        let reply = if turn % 2 == 0 { client.query(read) } else { client.extended(read, &[]) };
        assert_eq!(reply.succeeded().value(), Some(written), "turn {turn}");
    }
}

/// Only `read_after_write` keeps reads from the standby.
fn standby_conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster).set("backend_weight0", "0").set("monotonic_reads", "off")
}
