//! Statistics by fingerprint, database and user.

use std::process::Command;

use serde_json::{Value, json};

use crate::harness::balancer::Conf;
use crate::harness::crowd::Crowd;
use crate::harness::promtool::Page;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, crashes, rest, shared, tools, wait};

fn conf(cluster: &Cluster) -> Conf {
    let conf = Conf::of(cluster).set("rest_api_enabled", "on").set("pool_mode", "transaction");
    conf.set("num_init_children", "2").set("sessions_per_child", "40").set("default_pool_size", "4")
}

/// Starts pgbalancer with reads on node 1, for a database with ten rows in `t`.
fn start(change: impl FnOnce(Conf) -> Conf) -> (Balancer, ConnectTarget) {
    let database = shared().database("statistics");
    shared().prepare(
        &database,
        "CREATE TABLE t AS SELECT generate_series(1, 10) AS n; \
         CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    );
    let conf = conf(shared()).with_fixed_read_node().weights([0, 1, 0]).set("read_after_write", "off");
    let balancer = Balancer::start(change(conf));
    balancer.wait_roles();
    let target = balancer.target(&database);
    (balancer, target)
}

fn report(balancer: &Balancer) -> Value {
    rest::get(balancer, "/api/v1/statements").success_json()
}

fn all(balancer: &Balancer) -> Vec<Value> {
    report(balancer)["statements"].as_array().unwrap().clone()
}

/// Returns SQLSTATE, user, text and count of each group of errors.
fn error_groups(balancer: &Balancer) -> Value {
    let report = rest::get(balancer, "/api/v1/errors").success_json();
    let fields = |group: &Value| json!(["sqlstate", "user", "text", "count"].map(|key| &group[key]));
    let mut groups: Vec<_> = report["errors"].as_array().unwrap().iter().map(fields).collect();
    groups.sort_by_key(Value::to_string);
    groups.into()
}

/// Returns the output of `bctl`.
pub(super) fn bctl(balancer: &Balancer, arguments: &[&str]) -> String {
    let mut bctl = Command::new(tools::own_tool("bctl"));
    bctl.env("BCTL_PORT", balancer.rest_port().to_string());
    String::from_utf8(bctl.args(arguments).output().unwrap().stdout).unwrap()
}

/// Returns the row with this prefix in its text.
#[track_caller]
fn row(balancer: &Balancer, start: &str) -> Value {
    let all = all(balancer);
    let found = all.iter().find(|row| row["text"].as_str().unwrap().starts_with(start));
    found.unwrap_or_else(|| panic!("{start}: {all:?}")).clone()
}

/// Returns calls, errors and rows.
#[track_caller]
fn counts(balancer: &Balancer, start: &str) -> [u64; 3] {
    let row = row(balancer, start);
    ["calls", "errors", "rows"].map(|name| row[name].as_u64().unwrap())
}

#[test]
fn calls_rows_and_errors_are_counted_in_all_protocols() {
    let (balancer, target) = start(|conf| conf);
    let read = "SELECT n FROM t WHERE n <= $1";
    for mut client in [(); 3].map(|()| Client::connect(&target)) {
        client.query("SELECT n FROM t WHERE n <= 10").succeeded();
        client.extended(read, &["2"]).succeeded();
        client.parse("p", read).bind("", "p", &["5"]).execute("", 2).execute("", 2).execute("", 2).sync();
        client.send().read_until_ready().succeeded();
        // One call in two requests.
        client.query("BEGIN").succeeded();
        client.bind("", "p", &["3"]).execute("", 2).sync().send().read_until_ready().succeeded();
        client.execute("", 2).sync().send().read_until_ready().succeeded();
        client.query("COMMIT").succeeded();
    }
    assert_eq!(counts(&balancer, "SELECT n FROM"), [12, 0, 60]);
    assert_eq!(row(&balancer, "SELECT n FROM")["nodes"], json!([{ "node": 1, "calls": 12 }]));

    let mut client = Client::connect(&target);
    for divisor in [1, 1, 0] {
        for sql in ["UPDATE t SET n = n", &format!("SELECT 1 / {divisor}"), "SELECT -n FROM t LIMIT 2"] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready();
    }
    client.query("SELECT 2 / 0").error().unwrap();
    let counted = ["UPDATE", "SELECT ? / ?", "SELECT -n"].map(|start| counts(&balancer, start));
    assert_eq!(counted, [[3, 0, 30], [4, 2, 2], [2, 0, 4]]);

    let before = report(&balancer)["own_errors"].as_u64().unwrap();
    client.query("PGPOOL BLOCK 'UPDATE t SET n = n'").succeeded();
    client.query("UPDATE t SET n = n").error().unwrap();
    client.extended("UPDATE t SET n = n", &[]).error().unwrap();
    client.query("SELECT 3 / 0").error().unwrap();
    assert_eq!(counts(&balancer, "UPDATE"), [5, 2, 30]);
    assert_eq!(report(&balancer)["own_errors"], before + 2);
}

#[test]
fn errors_are_grouped_by_sqlstate_user_and_statement() {
    let (balancer, target) = start(|conf| conf);
    Client::connect(&target).query("PGPOOL BLOCK 'UPDATE t SET n = n'").succeeded();
    for mut client in [(); 3].map(|()| Client::connect(&target)) {
        client.query("SELECT 'secret'::int").error().unwrap();
        client.query("SELECT '99999999999'::int").error().unwrap();
        for sql in ["TABLE t", "SELECT 1 / 0", "SELECT -n FROM t"] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready().error().unwrap();
        client.query("SELECT 2 / 0").error().unwrap();
        client.parse("p", "TABLE missing").sync().send().read_until_ready().error().unwrap();
        client.bind("", "unknown", &[]).execute("", 0).sync().send().read_until_ready().error().unwrap();
        client.query("UPDATE t SET n = n").error().unwrap();
        client.extended("UPDATE t SET n = n", &[]).error().unwrap();
    }
    assert_eq!(Client::try_connect(&balancer.target("secret"), &[]).err().unwrap().code, "3D000");
    let user = &row(&balancer, "UPDATE")["user"];
    let expected = json!([
        ["22003", user, "SELECT ?::int", 3],
        ["22012", user, "SELECT ? / ?", 6],
        ["22P02", user, "SELECT ?::int", 3],
        ["26000", user, null, 3],
        ["3D000", null, null, 1],
        ["42P01", user, "TABLE missing", 3],
        ["57B01", user, "UPDATE t SET n = n", 6],
    ]);
    assert_eq!(error_groups(&balancer), expected);
    let printed = bctl(&balancer, &["errors"]);
    assert!(printed.contains("division by zero") && !printed.contains("secret"), "{printed}");
}

#[test]
fn viewers_get_errors_without_the_texts_of_statements() {
    let (balancer, target) = start(|conf| conf.set("rest_api_trust_local", "off"));
    Client::connect(&target.with_user("alice")).query("SELECT 1 / 0").error().unwrap();
    assert_eq!(error_groups(&balancer), json!([["22012", "alice", null, 1]]));
}

#[test]
fn statements_have_their_time_route_and_pin() {
    let (balancer, target) = start(|conf| conf);
    let mut client = Client::connect(&target);
    (0..3).for_each(|_| drop(client.query("SELECT f()").succeeded()));
    let text = "function f is volatile";
    let route = json!({ "name": "volatile_function", "detail": text, "text": text, "calls": 3 });
    assert_eq!(row(&balancer, "SELECT f()")["route"], route);

    client.query("BEGIN").succeeded();
    for sql in ["SAVEPOINT s", "SELECT pg_sleep(0.05)"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    for sql in ["CREATE TEMP TABLE mine (n int)", "INSERT INTO mine VALUES (f())", "COMMIT", "SELECT f()"] {
        client.query(sql).succeeded();
    }
    let slow = row(&balancer, "SELECT pg_sleep");
    assert!(slow["total_ms"].as_f64() >= Some(40.0) && slow["p50_ms"].as_f64() >= Some(30.0), "{slow}");
    wait::until_equal(json!("temporary_object"), || row(&balancer, "CREATE TEMP")["pin"]["name"].clone());
    assert_eq!(all(&balancer).iter().filter_map(|row| row["pins"].as_u64()).sum::<u64>(), 1);

    let table = bctl(&balancer, &["statements", "top", "--sort", "rows", "--limit", "1"]);
    assert!(table.contains("SELECT f()") && !table.contains("pg_sleep"), "{table}");
}

#[test]
fn batches_waits_and_unbatched_reads_are_counted() {
    let mut crowd = Crowd::new("statistics", 6);
    crowd.warm_up(&|client, _| _ = client.simple("SELECT v FROM t WHERE n < 3"));
    let [calls, errors, rows] = counts(&crowd.balancer, "SELECT v");
    assert_eq!([calls % 6, errors, rows], [0, 0, calls * 2]);
    wait::until_true("a batch, a wait and an obstacle", || {
        crowd.run(&|client, _| _ = client.simple("SELECT v FROM t WHERE n < 3"));
        crowd.run(&|client, _| _ = client.simple("DELETE FROM t WHERE n = 0"));
        let [read, write] = ["SELECT v", "DELETE"].map(|start| row(&crowd.balancer, start));
        read["batched"] != 0 && read["wait_ms"].as_f64() > Some(0.0) && write["obstacle"]["name"] == "write"
    });
}

#[test]
fn timeouts_in_the_queue_and_lost_calls_are_errors() {
    let mut crowd = Crowd::with("statistics", 1, |conf| conf.set("query_wait_timeout", "1"));
    crowd.holder.query("BEGIN").succeeded();
    crowd.holder.query(crowd.hold).succeeded();
    crowd.clients[0].assert_query_ends("DELETE FROM t", "53Q01");
    assert_eq!(counts(&crowd.balancer, "DELETE"), [1, 1, 0]);
    assert!(row(&crowd.balancer, "DELETE")["wait_ms"].as_f64() > Some(0.0));
    crowd.holder.simple("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(9)").send();
    wait::until_equal(2, || all(&crowd.balancer).iter().filter(|row| row["errors"] == 1).count());
    assert_eq!(error_groups(&crowd.balancer)[0][2], "DELETE FROM t");
}

#[test]
fn cache_hits_are_calls_without_a_node() {
    let (balancer, target) = start(|conf| conf.weights([1, 0, 0]).set("memory_cache_enabled", "on"));
    let (mut client, mut calls) = (Client::connect(&target), 0);
    wait::until_true("a hit", || {
        client.query("SELECT n FROM t").succeeded();
        calls += 1;
        row(&balancer, "SELECT n")["cache_hits"] == 1
    });
    assert_eq!(counts(&balancer, "SELECT n"), [calls, 0, calls * 10]);
    assert_eq!(row(&balancer, "SELECT n")["primary_calls"], calls - 1);
}

#[test]
fn frequent_statement_survives_rare_ones_and_its_worker() {
    let (balancer, target) =
        start(|conf| conf.set("num_init_children", "1").set("max_tracked_statements", "30"));
    let mut alice = Client::connect(&target.with_user("alice"));
    (0..100).for_each(|_| drop(alice.query("SELECT 'secret' AS own -- secret").succeeded()));
    let mut client = Client::connect(&target);
    (0..200).for_each(|number| drop(client.query(&format!("SELECT 1 AS rare{number}")).succeeded()));
    // Users see only their own statements.
    assert_eq!(alice.query("SHOW POOL_STATEMENTS").succeeded().column("statement"), ["SELECT ? AS own"]);
    assert!(all(&balancer).len() <= 30 && counts(&balancer, "(others)")[0] >= 170);
    let page = rest::get(&balancer, "/metrics").body;
    assert_eq!(page.matches("\npgbalancer_statement_calls_total{").count(), 20);
    assert!(Page::parse(&page).sum("pgbalancer_statement_calls_total") >= 20.0);

    let worker = balancer.worker_of(&client);
    crashes::kill(worker);
    balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
    Client::connect(&target.with_user("alice")).query("SELECT 2 AS own").succeeded();
    assert_eq!(counts(&balancer, "SELECT ? AS own"), [101, 0, 101]);
}

#[test]
fn statements_that_never_repeat_take_few_rows() {
    let (balancer, target) = start(|conf| conf.set("num_init_children", "1"));
    let mut client = Client::connect(&target);
    for number in 0..600 {
        client.query(&format!("SELECT 1 AS once{number}")).succeeded();
    }
    let rows = all(&balancer);
    // A loaded machine makes some calls so slow that they keep their rows.
    let fast = rows.iter().filter(|row| row["calls"] == 1 && row["total_ms"].as_f64() < Some(100.0)).count();
    assert!(fast <= 100, "{fast} rows");
    assert!(rows.iter().filter_map(|row| row["calls"].as_u64()).sum::<u64>() >= 600);
    assert_eq!(counts(&balancer, "SELECT ? AS once599"), [1, 0, 1]);
}

#[test]
fn statistics_can_be_turned_off() {
    let (balancer, target) = start(|conf| conf.set("max_tracked_statements", "0"));
    Client::connect(&target).query("SELECT f()").succeeded();
    assert!(all(&balancer).is_empty());
}

mod hosts {
    use super::*;
    use crate::hosts::native_replication::independent_servers;

    #[test]
    fn replicated_statements_count_once() {
        let cluster = independent_servers(2);
        let conf = Conf::of(&cluster).set("backend_clustering_mode", "'native_replication'");
        let balancer = Balancer::start_unready(conf.set("rest_api_enabled", "on"));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("CREATE TABLE t (n int UNIQUE)").succeeded();
        client.query("INSERT INTO t VALUES (1), (2)").succeeded();
        client.extended("INSERT INTO t VALUES (3), (4)", &[]).succeeded();
        client.query("INSERT INTO t VALUES (5), (1)").error().unwrap();
        assert_eq!(counts(&balancer, "INSERT"), [3, 1, 4]);
        let (groups, insert) = (error_groups(&balancer), row(&balancer, "INSERT"));
        assert_eq!(groups, json!([[groups[0][0], insert["user"], insert["text"], 1]]));
    }
}

mod long {
    use super::*;
    use crate::harness::process::data_memory_kib;

    #[test]
    fn calls_and_rows_agree_with_pg_stat_statements() {
        let cluster = Cluster::private();
        for (id, node) in [cluster.primary()].into_iter().chain(cluster.standbys()).enumerate() {
            cluster.on_node(id, "postgres", "ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements");
            node.stop();
            node.start();
        }
        tools::run(tools::pgbench(&cluster.target(0, "postgres")).arg("-i")).succeeded();
        cluster.prepare("postgres", "CREATE EXTENSION pg_stat_statements");
        let balancer = Balancer::start(conf(&cluster));
        balancer.wait_roles();
        for mode in ["simple", "extended", "prepared"] {
            // pgbench blocks all clients of a thread while it prepares a statement.
            let load = ["-n", "-c16", "-j16", "-t150", "-bselect-only@9", "-bsimple-update", "-M", mode];
            tools::run(tools::pgbench(&balancer.target("postgres")).args(load)).succeeded();
        }
        for start in ["SELECT abalance", "UPDATE pgbench_accounts", "INSERT INTO pgbench_history"] {
            let [calls, _, rows] = counts(&balancer, start);
            for (column, own) in [("calls", calls), ("rows", rows)] {
                let sql = format!(
                    "SELECT coalesce(sum({column}), 0) FROM pg_stat_statements WHERE query ^@ '{start}'"
                );
                let sum: u64 =
                    (0..3).map(|node| cluster.on_node(node, "postgres", &sql).parse::<u64>().unwrap()).sum();
                let page = Page::parse(&rest::get(&balancer, "/metrics").body);
                let repeated = if start.starts_with("SELECT") {
                    page.sum("pgbalancer_repeated_reads_total") as u64
                } else {
                    0
                };
                eprintln!("{start}: {own} {column}, {sum} on the servers, {repeated} repeated");
                assert!(own > 0 && (own..=own + repeated).contains(&sum));
            }
        }
    }

    #[test]
    fn million_texts_need_no_more_memory() {
        let (balancer, target) = start(|conf| conf.set("num_init_children", "1"));
        let mut client = Client::connect(&target);
        let worker = balancer.worker_of(&client);
        let mut memory_after = |hundreds: std::ops::Range<usize>| {
            for hundred in hundreds {
                (0..100).for_each(|number| _ = client.simple(&format!("SELECT 1 AS a{hundred}_{number}")));
                client.send();
                (0..100).for_each(|_| drop(client.read_until_ready().succeeded()));
            }
            data_memory_kib(worker)
        };
        // The caches reach their sizes after some thousand texts. Later, each hash table may double once more, because
        // removed entries leave tombstones in it.
        let (before, after) = (memory_after(0..1000), memory_after(1000..10_000));
        eprintln!("{before} KiB became {after} KiB");
        assert!(after <= before + 512 && all(&balancer).len() <= 1000);
        assert!(counts(&balancer, "(others)")[0] >= 999_000);
    }
}
