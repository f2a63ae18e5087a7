//! Bulk writes in the replicating modes: internal queries stay within the limits of the servers, and the nodes stay equal.

use super::native_replication::{assert_equal_on_nodes, checksum_query, independent_servers};
use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::process::{peak_growth_kib, peak_memory_kib};
use crate::harness::{Balancer, Client, Cluster};

const MODES: [&str; 2] = ["native_replication", "snapshot_isolation"];
const ITEMS: usize = 10_000;

const TABLE: &str = "CREATE TABLE t (id serial, value text, created timestamptz DEFAULT now(),
    changed timestamptz DEFAULT now(), key uuid UNIQUE DEFAULT gen_random_uuid())";

/// Two servers that do not log the statements.
fn servers() -> Cluster {
    let cluster = independent_servers(2);
    for node in 0..2 {
        cluster.on_node(node, "postgres", "ALTER DATABASE postgres SET log_statement = none");
    }
    cluster
}

fn start(cluster: &Cluster, mode: &str) -> (Balancer, Client) {
    let conf = Conf::drop_in(cluster).set("backend_clustering_mode", &format!("'{mode}'"));
    let balancer = Balancer::start_unready(conf.set("parser_timeout", "'60s'"));
    let client = Client::connect(&balancer.target("postgres"));
    (balancer, client)
}

/// Returns the items from 1 to `count`, separated by commas.
fn list(count: usize, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect::<Vec<_>>().join(", ")
}

/// Inserts the rows with one statement that has a parameter for each.
fn insert_with_parameters(client: &mut Client, rows: usize) -> &mut Client {
    let sql = format!("INSERT INTO t (value) VALUES {}", list(rows, |n| format!("(${n})")));
    client.parse("", &sql).bind("", "", &vec!["x"; rows]).execute("", 0).sync().send()
}

#[track_caller]
fn assert_equal_rows(cluster: &Cluster, table: &str, count: usize) {
    let checksum = assert_equal_on_nodes(cluster, &[0, 1], &checksum_query(table));
    assert!(checksum.starts_with(&format!("{count} ")), "{checksum}");
}

/// Lets the main node's sequences run ahead, as a failed statement does.
fn advance_sequences_of_main_node(cluster: &Cluster) {
    cluster.on_node(0, "postgres", "SELECT count(nextval(seqrelid)) FROM pg_sequence");
}

/// Creates the sequences `s1` and so on, on each node.
fn create_sequences(cluster: &Cluster, count: usize) {
    for node in 0..2 {
        let sql =
            format!("DO $$BEGIN FOR n IN 1..{count} LOOP EXECUTE 'CREATE SEQUENCE s' || n; END LOOP; END$$");
        cluster.on_node(node, "postgres", &sql);
    }
    advance_sequences_of_main_node(cluster);
}

const SEQUENCE_STATES: &str = "(SELECT sequencename, last_value FROM pg_sequences)";

/// Inserts so many rows in each of the ways that drivers have.
fn check_bulk_inserts(cluster: &Cluster, mode: &str, rows: usize) {
    let (_balancer, mut client) = start(cluster, mode);
    client.run(&["DROP TABLE IF EXISTS t", TABLE]);
    client.query(&format!("INSERT INTO t (value) VALUES {}", list(rows, |n| format!("({n})")))).succeeded();
    advance_sequences_of_main_node(cluster);
    insert_with_parameters(&mut client, rows).read_until_ready().succeeded();
    advance_sequences_of_main_node(cluster);
    client.parse("", "INSERT INTO t (value) VALUES ($1)");
    for _ in 0..rows {
        client.bind("", "", &["x"]).describe('P', "").execute("", 0);
    }
    assert_eq!(client.sync().send().read_until_ready().succeeded().tags().len(), rows);
    assert_equal_rows(cluster, "t", 3 * rows);
    assert_eq!(client.query_value("SELECT count(DISTINCT created) FROM t WHERE created = changed"), "3");
}

#[test]
fn rows_with_defaults_are_inserted_in_bulk() {
    let cluster = servers();
    check_bulk_inserts(&cluster, "native_replication", ITEMS);
    check_bulk_inserts(&cluster, "snapshot_isolation", 200);

    // A driver may parse the statement again for each row.
    let conf = Conf::drop_in(&cluster).set("backend_clustering_mode", "'native_replication'");
    let balancer = Balancer::start_unready(conf.set("session_memory_limit", "4MB"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let insert = format!("INSERT INTO t (value) VALUES ($1) -- {}", "x".repeat(3000));
    for _ in 0..800 {
        client.parse("", &insert).bind("", "", &["x"]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    assert_equal_rows(&cluster, "t", 3 * 200 + 800);

    // A function takes at most 100 arguments.
    let columns = list(150, |n| format!("c{n} timestamptz DEFAULT now() + interval '{n} days'"));
    client.query(&format!("CREATE TABLE wide (n int, {columns})")).succeeded();
    client.simple("COPY wide (n) FROM STDIN").send().read_until('G');
    client.message('d', Body::default().bytes(b"1\n")).message('c', Body::default()).send();
    client.read_until_ready().succeeded();
    assert_equal_rows(&cluster, "wide", 1);
    assert_eq!(client.query_value("SELECT c150::date - c2::date FROM wide"), "148");
}

#[test]
fn nodes_stay_equal_with_salts_and_with_names_in_other_encodings() {
    let cluster = servers();
    let (_balancer, mut client) = start(&cluster, "native_replication");
    client.run(&[
        "CREATE EXTENSION pgcrypto",
        r#"CREATE TABLE t ("é" serial, salt text DEFAULT gen_salt('bf'), token bytea DEFAULT gen_random_bytes(8))"#,
        "SET client_encoding = 'LATIN1'",
    ]);
    advance_sequences_of_main_node(&cluster);
    client.run(&["INSERT INTO t DEFAULT VALUES"]);
    for sql in ["UPDATE t SET token = gen_random_bytes(8)", "INSERT INTO t SELECT 7"] {
        assert_eq!(client.query(sql).error_code(), "0A000", "{sql}");
    }
    assert_equal_rows(&cluster, "t", 1);
}

#[test]
fn statement_gets_the_sequences_that_it_needs_among_many() {
    // A result has at most 1,664 columns.
    const SEQUENCES: usize = 1700;
    let cluster = servers();
    create_sequences(&cluster, SEQUENCES);
    let (_balancer, mut client) = start(&cluster, "native_replication");

    client.query("BEGIN").succeeded();
    assert_eq!(client.extended("SELECT nextval($1)", &["s7"]).succeeded().value().unwrap(), "2");
    assert_eq!(
        cluster.on_node(0, "postgres", "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"),
        "1"
    );
    client.query("COMMIT").succeeded();
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1], "SELECT last_value FROM s7"), "2");

    assert_eq!(client.query_value("SELECT nextval('s' || 8)"), "2");
    assert_equal_rows(&cluster, SEQUENCE_STATES, SEQUENCES);

    // The server does not evaluate these calls, so most of the sequences need not exist.
    advance_sequences_of_main_node(&cluster);
    let calls = list(ITEMS, |n| format!("nextval('s{n}'::text)"));
    client.query(&format!("SELECT CASE WHEN false THEN ARRAY[{calls}] END")).succeeded();
    assert_equal_rows(&cluster, SEQUENCE_STATES, SEQUENCES);

    // A table that a batch only updates is not taken for one without sequences.
    client.run(&[TABLE, "CREATE TABLE plain (n int)"]);
    for sql in ["INSERT INTO plain VALUES (1)", "UPDATE t SET value = 'x'"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    cluster.on_node(0, "postgres", "SELECT nextval('t_id_seq')");
    client.query("INSERT INTO t DEFAULT VALUES").succeeded();
    assert_equal_rows(&cluster, "t", 1);
}

#[test]
fn large_parameter_is_kept_only_once() {
    const KIB: u64 = 24 << 10;
    let cluster = servers();
    let value = "x".repeat(KIB as usize * 1024);
    for mode in MODES {
        let (balancer, mut client) = start(&cluster, mode);
        client.run(&["DROP TABLE IF EXISTS t", TABLE]);
        let insert = "INSERT INTO t (value) VALUES (length($1))";
        client.extended(insert, &["x"]).succeeded();
        let worker = balancer.worker_of(&client);
        let before = peak_memory_kib(worker);
        client.extended(insert, &[&value]).succeeded();
        assert_eq!(client.extended("SELECT length($1)", &[&value]).value(), Some(value.len().to_string()));
        let growth = peak_growth_kib(worker, before);
        assert!(growth < KIB * 3 / 2, "{mode}: {growth} KiB");
        assert_equal_rows(&cluster, "t", 2);
    }
}

mod long {
    use super::*;

    /// The values of so many rows are longer than the messages that a session buffers.
    #[test]
    fn inserts_work_up_to_the_limit_of_parameters() {
        let cluster = servers();
        for mode in MODES {
            check_bulk_inserts(&cluster, mode, 40_000);
        }
        let (_balancer, mut client) = start(&cluster, "native_replication");
        insert_with_parameters(&mut client, 65_534).read_until_ready().succeeded();
        assert_eq!(insert_with_parameters(&mut client, 65_535).read_until_ready().error_code(), "54000");
        assert_equal_rows(&cluster, "t", 120_000 + 65_534);
    }

    #[test]
    fn batch_uses_ten_thousand_sequences_and_tables() {
        let cluster = servers();
        for node in &cluster.nodes {
            node.stop();
            node.start_with(&["-o", "-c max_locks_per_transaction=400"]);
        }
        create_sequences(&cluster, ITEMS);
        let sql = format!(
            "DO $$BEGIN FOR n IN 1..{ITEMS} LOOP
                EXECUTE format('CREATE TABLE t%s (id int DEFAULT nextval(''s%1$s''))', n); END LOOP; END$$"
        );
        for node in 0..2 {
            cluster.on_node(node, "postgres", &sql);
        }
        let (_balancer, mut client) = start(&cluster, "native_replication");
        for n in 1..=ITEMS {
            client.parse("", &format!("INSERT INTO t{n} DEFAULT VALUES")).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready().succeeded();
        assert_equal_rows(&cluster, SEQUENCE_STATES, ITEMS);

        advance_sequences_of_main_node(&cluster);
        client.parse("", "SELECT nextval($1)");
        for n in 1..=ITEMS {
            client.bind("", "", &[&format!("s{n}")]).execute("", 0);
        }
        client.sync().send().read_until_ready().succeeded();
        assert_equal_rows(&cluster, SEQUENCE_STATES, ITEMS);
    }
}
