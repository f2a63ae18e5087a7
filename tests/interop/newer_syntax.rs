//! Syntax that is newer than pgbalancer's grammar, on servers of PostgreSQL 19.

use std::collections::BTreeSet;

use crate::cases::query_cache::is_cached;
use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::{Balancer, Client, Cluster, wait};

const NEW: &str = "SELECT lag(1) IGNORE NULLS OVER ()";
const UPSERT: &str = "INSERT INTO t VALUES (1) ON CONFLICT (n) DO SELECT RETURNING n";

/// A primary and a standby with the table `t`.
fn cluster() -> Cluster {
    let cluster = Cluster::private_with_standbys(Some(19), 1);
    // Connections to the database `postgres` are not pooled.
    cluster.prepare("postgres", "CREATE DATABASE app");
    cluster.prepare(
        "app",
        "CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE ROLE tenant;
         CREATE TABLE owned (tenant text); INSERT INTO owned VALUES ('1'), ('2'); GRANT SELECT ON owned TO tenant;
         ALTER TABLE owned ENABLE ROW LEVEL SECURITY;
         CREATE POLICY own ON owned USING (tenant = current_setting('app.tenant'))",
    );
    cluster
}

/// All reads go to the standby.
fn reads_on_standby(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .with_fixed_read_node()
        .set("backend_weight0", "0")
        .set("num_init_children", "1")
        .set("sessions_per_child", "20")
}

#[test]
fn state_set_beside_newer_syntax_is_kept() {
    let cluster = cluster();
    for mode in ["session", "transaction"] {
        let balancer = Balancer::start(reads_on_standby(&cluster).set("pool_mode", mode));
        let mut client = Client::connect(&balancer.target("app"));
        client.query(&format!("SET app.tenant = '1'; SET ROLE tenant; {NEW}")).succeeded();
        let read = "SELECT current_user || tenant || inet_server_port() FROM owned";
        // The standby gets such reads once the check has compared the setting of the policy.
        wait::until_equal(format!("tenant1{}", cluster.nodes[1].port), || client.query_value(read));
        let expected = format!("tenant2{}", cluster.nodes[1].port);
        client.query(&format!("{NEW}; SET app.tenant = '2'")).succeeded();
        assert_eq!(client.query_value(read), expected, "{mode}");
        assert_eq!(client.extended(read, &[]).succeeded().value().unwrap(), expected, "{mode}");
        client.query("SET search_path = NULL").succeeded();
        assert_eq!(client.query("SELECT n FROM t").error_code(), "42P01", "{mode}");
        client.query("RESET search_path; PREPARE q AS SELECT 1").succeeded();
        client.query("EXECUTE q; SET search_path = NULL").succeeded();
        assert_eq!(client.query_value("SELECT current_setting('search_path')"), "", "{mode}");
        // Without its text, the setting is repeated from its value.
        let mut client =
            Client::try_connect(&balancer.target("app"), &[("client_encoding", "LATIN1")]).unwrap();
        client.message('Q', Body::default().bytes(b"SELECT '\xe9'; SET search_path = NULL\0")).send();
        client.read_until_ready().succeeded();
        assert_eq!(client.query_value("SELECT current_setting('search_path')"), "", "{mode}");
    }
}

#[test]
fn chained_transaction_keeps_its_options_after_an_error() {
    let cluster = cluster();
    let balancer = Balancer::start(reads_on_standby(&cluster));
    let mut client = Client::connect(&balancer.target("app"));
    for begin in ["BEGIN READ ONLY", "BEGIN READ ONLY; SELECT n FROM t"] {
        client.query(begin).succeeded();
        assert_eq!(client.query("SELECT 1/0 FROM t").error_code(), "22012", "{begin}");
        client.query("COMMIT AND CHAIN").succeeded();
        assert_eq!(client.query("INSERT INTO t VALUES (5)").error_code(), "25006", "{begin}");
        client.query("ROLLBACK").succeeded();
    }
}

#[test]
fn newer_statements_run_on_the_right_node() {
    let cluster = cluster();
    let balancer = Balancer::start(reads_on_standby(&cluster));
    let mut client = Client::connect(&balancer.target("app"));
    let node = |client: &mut Client, sql: &str| {
        client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded().column("node_id")[0].clone()
    };
    for (sql, expected) in [
        (NEW, "1"),
        ("COPY t TO STDOUT (FORMAT json)", "1"),
        ("WAIT FOR LSN '0/1'", "1"),
        ("WAIT FOR LSN '0/1' WITH (MODE 'primary_flush')", "0"),
        (UPSERT, "0"),
        ("REPACK t", "0"),
        ("CHECKPOINT (MODE FAST)", "0"),
        ("CREATE PUBLICATION p FOR ALL SEQUENCES", "0"),
    ] {
        assert_eq!(node(&mut client, sql), expected, "{sql}");
        client.query(sql).succeeded();
        client.extended(sql, &[]);
    }
    // A read has failed on the standby; the write after the transaction belongs to the primary.
    client.query("BEGIN").succeeded();
    assert_eq!(client.query("SELECT 1/(n - 1) FROM t").error_code(), "22012");
    assert_eq!(client.query(&format!("ROLLBACK; {UPSERT}")).succeeded().tags(), ["ROLLBACK", "INSERT 0 1"]);

    let text = "Unable to parse the query: \"CREATE PUBLICATION";
    assert_eq!(balancer.log().matches(text).count(), 1, "a text is logged once");
}

#[test]
fn reads_with_newer_syntax_pin_and_invalidate_nothing() {
    let cluster = cluster();
    let conf =
        Conf::of(&cluster).with_fixed_read_node().set("backend_weight1", "0").set("num_init_children", "1");
    let balancer = Balancer::start(conf.set("sessions_per_child", "20").set("pool_mode", "transaction"));
    let mut pids = BTreeSet::new();
    let mut clients: Vec<Client> = (0..9).map(|_| Client::connect(&balancer.target("app"))).collect();
    for client in &mut clients {
        client.query(NEW).succeeded();
        client.query(UPSERT).succeeded();
        pids.insert(client.query_value("SELECT pg_backend_pid() + 0"));
    }
    assert_eq!(pids.len(), 1, "the clients share one connection");
    drop((clients, balancer));

    let balancer = Balancer::start(reads_on_standby(&cluster).set("memory_cache_enabled", "on"));
    let mut client = Client::connect(&balancer.target("app"));
    wait::until_true("results to be kept", || is_cached(&mut client, "SELECT n FROM t"));
    let hits = crate::cases::query_cache::cache_hits(&mut client);
    for _ in 0..5 {
        client.query(NEW).succeeded();
        client.query("SELECT n FROM t").succeeded();
    }
    assert!(crate::cases::query_cache::cache_hits(&mut client) >= hits + 5);
}
