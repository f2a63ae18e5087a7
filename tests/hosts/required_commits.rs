//! The commits that a read needs: those of its database, of its snapshot, and of its notifications.

use crate::cases::query_cache::is_cached;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, wait};

const WRITE: &str = "UPDATE written SET n = n + 1 RETURNING n";
const READ: &str = "SELECT n FROM written";
const READ_PORT: &str = "SELECT current_setting('port') FROM quiet";
const UNKNOWN_WRITE: &str = "DO 'BEGIN EXECUTE ''UPDATE '' || ''written SET n = 5''; END'";

/// Starts a primary and a standby, with the same tables in the databases `postgres` and `other`.
fn start_cluster() -> Cluster {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", "CREATE DATABASE other");
    for database in ["postgres", "other"] {
        cluster
            .prepare(database, "CREATE TABLE written AS SELECT 0 AS n; CREATE TABLE quiet AS SELECT 0 AS n");
    }
    cluster.catch_up();
    cluster
}

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start(conf.set("backend_weight0", "0").set("monotonic_reads", "off"));
    balancer.wait_roles();
    balancer
}

fn read_node(cluster: &Cluster, client: &mut Client) -> usize {
    cluster.node_of_port(&client.query_value(READ_PORT))
}

/// Lets the standby catch up until it serves the client, and then stops its replay.
fn pause_current_standby(cluster: &Cluster, client: &mut Client) {
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
    cluster.catch_up();
    wait::until_equal(1, || read_node(cluster, client));
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    wait::until_equal("paused".to_owned(), || {
        cluster.on_node(1, "postgres", "SELECT pg_get_wal_replay_pause_state()")
    });
}

#[test]
fn write_moves_only_reads_of_databases_that_it_reaches() {
    let cluster = start_cluster();
    let balancer = start(Conf::of(&cluster));
    let mut clients = ["postgres", "other"].map(|database| Client::connect(&balancer.target(database)));
    for (write, nodes) in [
        (UNKNOWN_WRITE, [0, 1]),
        ("ALTER TABLE quiet ADD m int", [0, 1]),
        ("GRANT pg_monitor TO alice", [0, 0]),
    ] {
        pause_current_standby(&cluster, &mut clients[0]);
        clients[0].query(write).succeeded();
        assert_eq!(clients.each_mut().map(|client| read_node(&cluster, client)), nodes, "{write}");
    }
}

#[test]
fn dml_adaptive_global_keeps_databases_apart() {
    let cluster = start_cluster();
    let conf = Conf::of(&cluster)
        .set("read_after_write", "off")
        .set("disable_load_balance_on_write", "dml_adaptive_global")
        .set("track_table_mutation_cold_start_duration", "0");
    let balancer = start(conf);
    let [mut writer, mut reader] =
        ["postgres", "other"].map(|database| Client::connect(&balancer.target(database)));
    pause_current_standby(&cluster, &mut reader);
    writer.query(UNKNOWN_WRITE).succeeded();
    assert_eq!(read_node(&cluster, &mut reader), 1);
}

#[test]
fn transaction_reads_nothing_older_than_its_cached_results() {
    let cluster = start_cluster();
    let balancer = start(Conf::of(&cluster).set("memory_cache_enabled", "on").set("read_after_write", "off"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let from_primary = format!("/*NO LOAD BALANCE*/ {READ}");
    pause_current_standby(&cluster, &mut client);
    client.run(&[WRITE]);
    wait::until_true("a cached result", || is_cached(&mut client, &from_primary));
    client.run(&["BEGIN READ ONLY", READ]);
    assert_eq!(client.query_value(&from_primary), "1");
    assert_eq!(client.query_value(READ), "1");
}

#[test]
fn write_keeps_cached_results_of_other_databases() {
    let cluster = start_cluster();
    let balancer =
        start(Conf::of(&cluster).set("memory_cache_enabled", "on").set("load_balance_mode", "off"));
    let mut clients = ["postgres", "other"].map(|database| Client::connect(&balancer.target(database)));
    assert_eq!(clients.each_mut().map(|client| client.query_value(READ)), ["0", "0"]);
    // Only the cache still has the old value.
    cluster.on_primary("other", WRITE);
    for (write, values) in [(UNKNOWN_WRITE, ["5", "0"]), ("GRANT pg_monitor TO alice", ["5", "1"])] {
        clients[0].query(write).succeeded();
        assert_eq!(clients.each_mut().map(|client| client.query_value(READ)), values, "{write}");
    }
}

#[test]
fn snapshot_has_all_commits_of_its_database() {
    const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    let cluster = start_cluster();
    cluster.prepare("postgres", "ALTER DATABASE other SET default_transaction_isolation = 'repeatable read'");
    let balancer = start(Conf::of(&cluster));
    for (database, begin) in [
        ("postgres", &[BEGIN][..]),
        ("postgres", &["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY"]),
        ("postgres", &["SET default_transaction_isolation = 'repeatable read'", "BEGIN READ ONLY"]),
        ("postgres", &[BEGIN, "COMMIT AND CHAIN"]),
        ("other", &["BEGIN READ ONLY"]),
    ] {
        // Only the first text has a cached route from the beginning.
        for first in [READ_PORT, "SELECT 1"] {
            let mut client = Client::connect(&balancer.target(database));
            pause_current_standby(&cluster, &mut client);
            let value = client.query_value(WRITE);
            for sql in begin {
                client.query(sql).succeeded();
            }
            client.extended(first, &[]).succeeded();
            assert_eq!(client.query_value(READ), value, "{begin:?}, {first}");
        }
    }
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query(BEGIN).succeeded();
    assert_eq!(read_node(&cluster, &mut client), 1, "the standby lacks only a commit of the other database");
}

#[test]
fn listener_sees_the_commit_that_has_notified_it() {
    let cluster = &start_cluster();
    for (name, value) in [
        ("read_after_write", "global"),
        ("read_after_write", "session"),
        ("read_after_write", "strict"),
        ("pool_mode", "session"),
        ("memory_cache_enabled", "on"),
    ] {
        let conf = match name {
            // LISTEN pins such a session.
            "pool_mode" => {
                Conf::of(cluster).with_balanced_pinned_sessions().set("read_after_write", "global")
            }
            _ => Conf::of(cluster),
        };
        let balancer = start(conf.set(name, value));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("LISTEN news").succeeded();
        for is_in_transaction in [false, true] {
            pause_current_standby(cluster, &mut client);
            let before: u32 = client.query_value(READ).parse().unwrap();
            cluster.on_primary("postgres", &format!("NOTIFY news; {WRITE}"));
            client.read_until('A');
            if is_in_transaction {
                client.query("BEGIN").succeeded();
            }
            assert_eq!(client.query_value(READ), (before + 1).to_string(), "{name} = {value}");
        }
    }
}

#[test]
fn other_sessions_see_the_commit_that_has_notified_a_listener() {
    let cluster = &start_cluster();
    let other_instance = start(Conf::of(cluster));
    let writers = [cluster.target(0, "postgres"), other_instance.target("postgres")];
    for (name, value) in
        [("pool_mode", "transaction"), ("pool_mode", "session"), ("memory_cache_enabled", "on")]
    {
        // Beside the other instance, the default would make all reads strict.
        let balancer = start(Conf::of(cluster).set("read_after_write", "global").set(name, value));
        let mut reader = Client::connect(&balancer.target("postgres"));
        let mut elsewhere = Client::connect(&balancer.target("other"));
        // LISTEN in a function pins its session, and the notification arrives on the session's own connection.
        for (listen, is_busy, writer) in [
            ("LISTEN news", false, &writers[0]),
            ("LISTEN news", true, &writers[1]),
            ("DO 'BEGIN LISTEN news; END'", false, &writers[1]),
            ("DO 'BEGIN LISTEN news; END'", true, &writers[0]),
        ] {
            let mut listener = Client::connect(&balancer.target("postgres"));
            listener.run(&[listen]);
            if is_busy {
                // The notification then arrives within the response to ROLLBACK.
                listener.run(&["BEGIN", "LOCK quiet IN ACCESS SHARE MODE"]);
            }
            wait::until_equal(1, || read_node(cluster, &mut elsewhere));
            pause_current_standby(cluster, &mut reader);
            let before: u32 = reader.query_value(READ).parse().unwrap();
            if name == "memory_cache_enabled" {
                wait::until_true("a cached result", || is_cached(&mut reader, READ));
            }
            Client::connect(writer).run(&[&format!("NOTIFY news; {WRITE}")]);
            if is_busy {
                listener.simple("ROLLBACK").send();
            }
            listener.read_until('A');
            let case = format!("{name} = {value}, {listen}, busy: {is_busy}");
            assert_eq!(reader.query_value(READ), (before + 1).to_string(), "{case}");
            assert_eq!(read_node(cluster, &mut elsewhere), 1, "other databases keep the standby: {case}");
            cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
        }
    }
}

#[test]
fn kept_statement_is_renewed_when_its_standby_replays_ddl() {
    let cluster = start_cluster();
    cluster.prepare("postgres", "CREATE SCHEMA postgres");
    let balancer = start(Conf::of(&cluster).set("read_after_write", "off").set("num_init_children", "1"));
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
    pause_current_standby(&cluster, &mut client);
    other.query("CREATE TABLE postgres.written AS SELECT 7 AS n").succeeded();
    client.parse("a", READ).describe('S', "a").sync().send().read_until_ready().succeeded();
    let mut run = || {
        other.query(READ).succeeded();
        client.bind("", "a", &[]).execute("", 0).sync().send().read_until_ready().value().unwrap()
    };
    assert_eq!(run(), "0");
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
    wait::until_equal("7".to_owned(), run);
}
