//! SHOW POOL_TRAFFIC (statements by user, database and node) and the log of slow statements.

use std::collections::BTreeMap;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, crashes, shared, wait};

/// Statements and errors by node and user, in one database.
fn counted(asker: &mut Client, database: &str) -> BTreeMap<(String, String), (u64, u64)> {
    let shown = asker.query("SHOW POOL_TRAFFIC").succeeded();
    let number = |text: &String| text.parse::<u64>().unwrap();
    let [nodes, users, databases] = ["node_id", "username", "database"].map(|name| shown.column(name));
    let [statements, errors] = ["statements", "errors"].map(|name| shown.column(name));
    let of = (0..nodes.len()).filter(|row| databases[*row] == database);
    of.map(|row| ((nodes[row].clone(), users[row].clone()), (number(&statements[row]), number(&errors[row]))))
        .collect()
}

fn expected(rows: &[(&str, &str, u64, u64)]) -> BTreeMap<(String, String), (u64, u64)> {
    rows.iter()
        .map(|(node, user, statements, errors)| {
            (((*node).to_owned(), (*user).to_owned()), (*statements, *errors))
        })
        .collect()
}

#[test]
fn statements_and_errors_are_counted_by_user_database_and_node() {
    let cluster = shared();
    let database = cluster.database("traffic");
    cluster.prepare(&database, "CREATE TABLE t (n int); GRANT ALL ON t TO alice");
    let balancer = Balancer::start(Conf::of(cluster).with_fixed_read_node().weights([0, 1, 0]));
    let target = balancer.target(&database);
    let mut asker = Client::connect(&balancer.target("postgres"));
    let mut client = Client::connect(&target);
    client.query("INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)").succeeded();
    client.query("SELECT pg_sleep(0), 1/0").error().unwrap();
    client.query("SELECT 1").succeeded();
    client.query("SHOW POOL_VERSION").succeeded();
    let simple = expected(&[("0", "postgres", 2, 1), ("1", "postgres", 1, 0)]);
    wait::until_equal(simple, || counted(&mut asker, &database));
    // Each Execute of a batch counts as a statement; those after an error do not count.
    let mut alice = Client::connect(&target.with_user("alice"));
    for sql in ["INSERT INTO t VALUES (3)", "SELECT 1/(n - 3) FROM t", "INSERT INTO t VALUES (4)"] {
        alice.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    alice.sync().send();
    alice.read_until_ready().error().unwrap();
    alice.parse("rows", "SELECT generate_series(1, 3)").bind("", "rows", &[]);
    alice.execute("", 2).execute("", 2).sync().send();
    alice.read_until_ready().succeeded();
    let extended = expected(&[
        ("0", "postgres", 2, 1),
        ("1", "postgres", 1, 0),
        ("0", "alice", 2, 1),
        ("1", "alice", 2, 0),
    ]);
    wait::until_equal(extended, || counted(&mut asker, &database));
}

#[test]
fn counts_of_a_killed_worker_are_kept() {
    let cluster = shared();
    let database = cluster.database("traffic_worker");
    let balancer = Balancer::start(Conf::of(cluster).weights([1, 0, 0]));
    let mut client = Client::connect(&balancer.target(&database));
    client.query("SELECT 1").succeeded();
    let worker = balancer.worker_of(&client);
    crashes::kill(worker);
    balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
    let mut asker = Client::connect(&balancer.target("postgres"));
    let one = expected(&[("0", "postgres", 1, 0)]);
    assert_eq!(counted(&mut asker, &database), one);
}

#[test]
fn slow_statements_are_logged_with_their_time_and_their_node() {
    let cluster = shared();
    let database = cluster.database("slow");
    let balancer = Balancer::start(Conf::of(cluster).weights([1, 0, 0]));
    let mut client = Client::connect(&balancer.target(&database));
    client.query("SELECT pg_sleep(0.2), 'unlogged'").succeeded();
    client.query("PGPOOL SET log_min_duration_statement TO 60000").succeeded();
    client.query("SELECT pg_sleep(0.2), 'below the limit'").succeeded();
    client.query("PGPOOL SET log_min_duration_statement TO 100").succeeded();
    client.query("SELECT pg_sleep(0.2), 'simple'").succeeded();
    client.parse("", "SELECT pg_sleep(0.2), 'unnamed'").bind("", "", &[]).execute("", 0).sync().send();
    client.read_until_ready().succeeded();
    client.parse("nap", "SELECT pg_sleep($1::float), 'named'").sync().send().read_until_ready().succeeded();
    client.bind("", "nap", &["0.2"]).execute("", 0).bind("", "nap", &["0"]).execute("", 0).sync().send();
    client.read_until_ready().succeeded();
    balancer.wait_log("execute nap: SELECT pg_sleep($1::float), 'named'\n");
    let log = balancer.log();
    let slow: Vec<&str> =
        log.lines().filter_map(|line| line.split_once("duration: ")).map(|(_, rest)| rest).collect();

    assert_eq!(slow.len(), 3, "{slow:?}");
    for (line, end) in slow.iter().zip([
        " ms  statement: SELECT pg_sleep(0.2), 'simple'",
        " ms  execute <unnamed>: SELECT pg_sleep(0.2), 'unnamed'",
        " ms  execute nap: SELECT pg_sleep($1::float), 'named'",
    ]) {
        let millis: f64 = line.strip_suffix(end).unwrap_or_else(|| panic!("{line}")).parse().unwrap();
        assert!(millis >= 100.0, "{line}");
    }
    assert!(log.contains("LOG:  DB node id: 0 duration: "));
    client.query("PGPOOL SET log_min_duration_statement TO 0").succeeded();
    client.query("SELECT 'all'").succeeded();
    balancer.wait_log(" ms  statement: SELECT 'all'\n");
}
