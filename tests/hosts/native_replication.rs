//! `backend_clustering_mode = native_replication` on independent servers: their data stay equal.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::cases::query_cache::is_cached;
use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load};
use crate::harness::message::{Body, Reply};
use crate::harness::recovery::install_functions;
use crate::harness::{Balancer, Client, Cluster, pcp, tools, wait};

/// Independent servers with the same data.
pub(crate) fn independent_servers(count: usize) -> Cluster {
    let cluster = Cluster::private_with_standbys(None, count - 1);
    cluster.standbys().iter().for_each(|node| node.promote());
    cluster
}

const MODE: &str = "'native_replication'";

fn conf(cluster: &Cluster) -> Conf {
    Conf::drop_in(cluster).set("backend_clustering_mode", MODE)
}

/// Returns the result of the query, which must be equal on all given nodes.
#[track_caller]
pub(crate) fn assert_equal_on_nodes(cluster: &Cluster, nodes: &[usize], sql: &str) -> String {
    let values: Vec<String> = nodes.iter().map(|node| cluster.on_node(*node, "postgres", sql)).collect();
    assert!(values.iter().all(|value| *value == values[0]), "{sql}: {values:?}");
    values[0].clone()
}

/// Query for the number of rows and a checksum of a table.
pub(crate) fn checksum_query(table: &str) -> String {
    format!("SELECT count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)), 0) FROM {table} t")
}

#[test]
fn writes_apply_to_all_nodes_and_failed_ones_to_none() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int PRIMARY KEY, s text)").succeeded();
    assert_eq!(client.query("INSERT INTO t VALUES (1, 'a'), (2, 'b')").succeeded().tags(), ["INSERT 0 2"]);
    let reply = client.query("INSERT INTO t VALUES (3, 'c'), (1, 'a')");
    assert_eq!((reply.error_code().as_str(), reply.status()), ("23505", 'I'));
    client.query("BEGIN").succeeded();
    assert_eq!(client.query("UPDATE t SET s = 'x' WHERE n = 1").succeeded().status(), 'T');
    assert_eq!(client.query_value("SELECT s FROM t WHERE n = 1"), "x");
    assert_eq!(client.query("COMMIT").succeeded().tags(), ["COMMIT"]);
    client.query("BEGIN").succeeded();
    client.query("DELETE FROM t").succeeded();
    client.query("SAVEPOINT a").succeeded();
    assert_eq!(client.query("SELECT 1/0").status(), 'E');
    assert_eq!(client.query("DELETE FROM t").error_code(), "25P02");
    client.query("ROLLBACK TO a").succeeded();
    client.query("INSERT INTO t VALUES (9, 'z')").succeeded();
    assert_eq!(client.query("SELECT 1/0").status(), 'E');
    assert_eq!(client.query("COMMIT").succeeded().tags(), ["ROLLBACK"]);
    // Statements that cannot run in a transaction block.
    client.query("VACUUM t").succeeded();
    client.query("CREATE DATABASE other").succeeded();
    // The idle connections of all nodes make way for an owner that is no superuser.
    client.query("CREATE DATABASE of_bob OWNER bob").succeeded();
    Client::connect(&balancer.target("of_bob")).terminate();
    Client::connect(&balancer.target("postgres").with_user("bob"))
        .extended("DROP DATABASE of_bob", &[])
        .succeeded();
    assert_eq!(client.query_value("SELECT string_agg(n || s, ' ' ORDER BY n) FROM t"), "1x 2b");
    assert_eq!(
        assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("t")).split(' ').next(),
        Some("2")
    );
    assert_equal_on_nodes(&cluster, &[0, 1, 2], "SELECT count(*) FROM pg_database");
}

#[test]
fn eight_clients_of_pgbench_leave_all_nodes_equal() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster).set("num_init_children", "16"));
    let target = balancer.target("postgres");
    tools::run(tools::pgbench(&target).args(["-i", "-q"])).succeeded();
    for protocol in ["simple", "extended", "prepared"] {
        tools::run(tools::pgbench(&target).args(["-M", protocol, "-c", "8", "-j", "2", "-t", "15", "-n"]))
            .succeeded();
    }
    for table in ["pgbench_accounts", "pgbench_branches", "pgbench_tellers"] {
        assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(table));
    }
    let history = "(SELECT tid, bid, aid, delta, mtime FROM pgbench_history)";
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(history)).starts_with("360 "));
}

/// Starts clients that insert rows. The second value collects the rows that were confirmed to a client.
fn insert_under_load(balancer: &Balancer, clients: usize) -> (Load, Arc<Mutex<Vec<String>>>) {
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&acknowledged);
    let number = AtomicUsize::new(0);
    let load = Load::start(&balancer.target("postgres"), clients, move |client, _, round| {
        let row = number.fetch_add(1, Ordering::Relaxed).to_string();
        if round % 2 == 0 {
            load::run(client, &format!("INSERT INTO t VALUES ({row})"))?;
        } else {
            load::run(client, "BEGIN")?;
            let done = load::run(client, &format!("INSERT INTO t VALUES ({row})"))
                .and_then(|_| load::run(client, "UPDATE sum SET n = n + 1"));
            if done.is_err() {
                load::run(client, "ROLLBACK")?;
            }
            done?;
            load::run(client, "COMMIT")?;
        }
        noted.lock().unwrap().push(row);
        Ok(())
    });
    (load, acknowledged)
}

/// Number of confirmed rows that are missing on the node.
fn lost_rows(cluster: &Cluster, node: usize, acknowledged: &[String]) -> String {
    let told = acknowledged.join(",");
    cluster.on_node(
        node,
        "postgres",
        &format!("SELECT count(*) FROM unnest('{{{told}}}'::int[]) n WHERE n NOT IN (SELECT n FROM t)"),
    )
}

pub(crate) fn check_node_crash_under_load(mode: &str, victim: usize) {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster).set("backend_clustering_mode", mode));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int PRIMARY KEY); CREATE TABLE sum AS SELECT 0 AS n").succeeded();
    let (load, acknowledged) = insert_under_load(&balancer, 5);
    wait::until_true("rows", || load.completed_rounds() > 100);
    cluster.nodes[victim].kill();
    let done = load.completed_rounds();
    wait::until_true("work to go on", || load.completed_rounds() > done + 100);
    let results = load.finish();
    let acknowledged = acknowledged.lock().unwrap();
    assert!(results.completed_rounds > 200 && acknowledged.len() > 200);
    let left: Vec<usize> = (0..3).filter(|node| *node != victim).collect();
    assert_equal_on_nodes(&cluster, &left, &checksum_query("t"));
    assert_equal_on_nodes(&cluster, &left, "SELECT n FROM sum");
    assert_eq!(lost_rows(&cluster, left[0], &acknowledged), "0");
    // A session that was idle during the failover continues.
    assert_eq!(client.query("INSERT INTO t VALUES (-1)").succeeded().tags(), ["INSERT 0 1"]);
    let states = client.query("SHOW POOL_NODES").succeeded().column("status");
    assert_eq!(states.iter().position(|state| state == "down"), Some(victim), "{states:?}");
}

#[test]
fn no_row_is_lost_when_a_replica_is_killed() {
    check_node_crash_under_load(MODE, 2);
}

#[test]
fn no_row_is_lost_when_the_main_node_is_killed() {
    check_node_crash_under_load(MODE, 0);
}

#[test]
fn a_node_is_recovered_in_two_stages_and_equal_again() {
    let cluster = independent_servers(2);
    install_functions(&cluster.target(0, "postgres"));
    let bin = cluster.nodes[0].bin.to_str().unwrap().to_owned();
    for name in ["replica_1st_stage", "replica_2nd_stage"] {
        cluster.nodes[0].sample_script(name, &[("PGBIN", &bin), ("REPLICATION_USER", "postgres")]);
    }
    cluster.nodes[0].sample_script("pgpool_remote_start", &[("PGBIN", &bin)]);
    let conf = conf(&cluster)
        .with_data_directories(&cluster)
        .set("recovery_user", "'postgres'")
        .set("recovery_1st_stage_command", "'replica_1st_stage'")
        .set("recovery_2nd_stage_command", "'replica_2nd_stage'")
        .set("recovery_timeout", "60")
        .set("client_idle_limit_in_recovery", "-1");
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    let target = balancer.target("postgres");
    let tables = "CREATE TABLE t (n int PRIMARY KEY); CREATE TABLE sum AS SELECT 0 AS n";
    Client::connect(&target).query(tables).succeeded();
    // Node 0 is then rebuilt from the recovered node 1.
    for victim in [1, 0] {
        Client::connect(&target).query("TRUNCATE t").succeeded();
        let mut idle = Client::connect(&target);
        cluster.nodes[victim].kill();
        let (load, acknowledged) = insert_under_load(&balancer, 4);
        wait::until_true("rows without the node", || load.completed_rounds() > 50);
        pcp::tool(&balancer, &format!("pcp_recovery_node {victim}")).succeeded();
        let done = load.completed_rounds();
        wait::until_true("work to go on", || load.completed_rounds() > done + 50);
        load.finish();
        assert_eq!(idle.read().unwrap().report().code, "57000", "it had to leave");
        assert_equal_on_nodes(&cluster, &[0, 1], &checksum_query("t"));
        assert_equal_on_nodes(&cluster, &[0, 1], "SELECT n FROM sum");
        assert_eq!(lost_rows(&cluster, victim, &acknowledged.lock().unwrap()), "0");
        let roles = Client::connect(&target).query("SHOW POOL_NODES").succeeded().column("role");
        assert_eq!(roles, ["main", "replica"]);
    }
}

#[test]
fn volatile_values_are_those_of_the_main_node() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster));
    let target = balancer.target("postgres");
    let mut client = Client::connect(&target);
    let table = "CREATE TABLE t (n serial PRIMARY KEY, i int GENERATED ALWAYS AS IDENTITY, a timestamptz, b date, c text, u uuid)";
    client.query(table).succeeded();
    client.query("CREATE SEQUENCE s").succeeded();
    let insert = "INSERT INTO t (a, b, c, u) VALUES (now(), CURRENT_DATE, random()::text, gen_random_uuid())";
    client.query(insert).succeeded();
    // These need a parser process; the last one only after its calls are replaced.
    client
        .query("CREATE TABLE d (c text, u uuid DEFAULT gen_random_uuid(), a timestamptz DEFAULT now())")
        .succeeded();
    let long = format!("INSERT INTO d (c) VALUES ('{}')", "x".repeat(5000));
    client.extended(&long, &[]).succeeded();
    client.query(&format!("{long}; {long}; PREPARE long AS {long}; EXECUTE long")).succeeded();
    client
        .query(&format!("INSERT INTO d (c) SELECT concat(''{})", ", gen_random_uuid()".repeat(40)))
        .succeeded();
    assert_equal_on_nodes(&cluster, &[0, 1, 2], "SELECT md5(string_agg(d::text, '' ORDER BY u)) FROM d");
    // A failed statement advances sequences on the main node only.
    assert_eq!(client.query("INSERT INTO t (a, u) VALUES (now(), 'none')").error_code(), "22P02");
    assert_eq!(client.query("INSERT INTO t (n, c) VALUES (DEFAULT, 1/(SELECT 0))").error_code(), "22012");
    client.query("BEGIN").succeeded();
    client.query(insert).succeeded();
    client.query("UPDATE t SET a = CURRENT_TIMESTAMP, c = clock_timestamp() WHERE n = 1");
    client.query("ROLLBACK").succeeded();
    client.query("UPDATE t SET a = CURRENT_TIMESTAMP, b = LOCALTIMESTAMP(0) WHERE n = 1").succeeded();
    client.query("SELECT nextval('s')").succeeded();
    client.query("INSERT INTO t (c) SELECT nextval('s') FROM generate_series(1, 3)").succeeded();
    client.query("UPDATE t SET c = random(), u = gen_random_uuid()").succeeded();
    for (protocol, values) in [("extended", ["x"]), ("extended", ["y"])] {
        let reply =
            client.extended("INSERT INTO t (c, a) VALUES ($1, now()) RETURNING c, a = now()", &values);
        assert_eq!(
            reply.succeeded().rows(),
            [[Some(values[0].to_owned()), Some("t".to_owned())]],
            "{protocol}"
        );
    }
    // A prepared statement gets the time of each execution, and Describe reports only the client's
    // parameters.
    client.parse("p", "INSERT INTO t (c, a) VALUES ($1, clock_timestamp())").describe('S', "p").sync().send();
    let reply = client.read_until_ready().succeeded();
    let described = reply.messages.iter().find(|message| message.kind == 't').expect("a description");
    assert_eq!(described.body, [0, 1, 0, 0, 0, 25]);
    for value in ["1", "2", "3"] {
        client.bind("", "p", &[value]).execute("", 0).sync().send();
        client.read_until_ready().succeeded();
    }
    assert_eq!(client.query_value("SELECT count(DISTINCT a) FROM t WHERE c IN ('1', '2', '3')"), "3");
    assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("t"));
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1, 2], "SELECT last_value FROM s"), "4");
    // Volatile column defaults are evaluated on the main node, too.
    client
        .query("CREATE TABLE u (n int, a timestamptz DEFAULT now(), u uuid DEFAULT gen_random_uuid())")
        .succeeded();
    client.query("INSERT INTO u VALUES (1), (2)").succeeded();
    client.query("INSERT INTO u (n, a) VALUES (3, DEFAULT)").succeeded();
    client.extended("INSERT INTO u (n) VALUES ($1)", &["4"]).succeeded();
    client.query("INSERT INTO u (n) SELECT n FROM generate_series(5, 6) n").succeeded();
    client.extended("INSERT INTO u SELECT $1::int", &["7"]).succeeded();
    client.query("INSERT INTO u (n) SELECT 8 UNION SELECT 9").succeeded();
    for (options, rows) in [("", "10\n11"), ("(FORMAT csv, HEADER)", "n\n12\n")] {
        client.simple(&format!("COPY u (n) FROM STDIN {options}")).send();
        client.read_until('G');
        client.message('d', Body::default().bytes(rows.as_bytes())).message('c', Body::default()).send();
        client.read_until_ready().succeeded();
    }
    // SQL statements can prepare such values, too.
    client
        .query("PREPARE past (int) AS INSERT INTO u (n, a) VALUES ($1, now() - '1 day'::interval)")
        .succeeded();
    client.query("EXECUTE past (13)").succeeded();
    client.query("PREPARE q AS INSERT INTO u (n) SELECT 14").succeeded();
    client.query("EXECUTE q").succeeded();
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("u")).starts_with("14 "));
    assert_eq!(client.query_value("SELECT count(DISTINCT u) FROM u"), "14");
    client.query("CREATE TABLE archive (LIKE u INCLUDING DEFAULTS, stored timestamptz DEFAULT now())");
    client.query("INSERT INTO archive SELECT * FROM u").succeeded();
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("archive")).starts_with("14 "));
    // Large objects have the same OID everywhere, also if libpq creates them.
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    tools::run(tools::psql(&target).args(["-c", &format!("\\lo_import {file}")])).succeeded();
    client.query("SELECT lo_from_bytea(0, 'x'), lo_creat(-1), lo_create(0)").succeeded();
    let objects = "SELECT string_agg(oid || md5(lo_get(oid)), ' ' ORDER BY oid) FROM pg_largeobject_metadata";
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1, 2], objects).split(' ').count(), 4);
    // With concurrent sessions, too.
    let load = Load::start(&target, 4, move |client, _, round| {
        let end = if round % 3 == 0 { "ROLLBACK" } else { "COMMIT" };
        for sql in
            ["BEGIN", "INSERT INTO t (a) VALUES (now())", "INSERT INTO t (c) VALUES (nextval('s'))", end]
        {
            load::run(client, sql)?;
        }
        Ok(())
    });
    wait::until_true("rows", || load.completed_rounds() > 100);
    assert_eq!(load.finish().errors.len(), 0);
    assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("t"));
}

#[test]
fn copy_data_goes_to_all_nodes_or_none() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int PRIMARY KEY, s serial)").succeeded();
    let rows = |from: usize, to: usize| (from..to).map(|n| format!("{n}\n")).collect::<String>();
    let mut copy = |text: &str, end: char| {
        client.simple("COPY t (n) FROM STDIN").send();
        assert_eq!(client.read_until('G').messages.last().unwrap().kind, 'G');
        for part in text.as_bytes().chunks(10_000) {
            client.message('d', Body::default().bytes(part));
        }
        let end = if end == 'f' {
            client.message('f', Body::default().text("no"))
        } else {
            client.message('c', Body::default())
        };
        end.send();
        client.read_until_ready()
    };
    assert_eq!(copy(&rows(0, 50_000), 'c').succeeded().tags(), ["COPY 50000"]);
    assert_eq!(copy(&rows(60_000, 60_010), 'f').error_code(), "57014");
    assert_eq!(copy("70000\n70000\n", 'c').error_code(), "23505");
    assert_eq!(copy("70000\nx\n70001\n", 'c').error_code(), "22P02");
    assert_eq!(copy("70000\n", 'c').succeeded().tags(), ["COPY 1"]);
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("t")).starts_with("50001 "));
    // In the extended protocol, the Sync after the Execute is ignored during COPY, as in PostgreSQL.
    client.parse("", "COPY t (n) FROM STDIN").bind("", "", &[]).execute("", 0).sync().send();
    client.read_until('G');
    client.message('d', Body::default().bytes(b"80000\n")).message('c', Body::default()).sync().send();
    assert_eq!(client.read_until_ready().succeeded().tags(), ["COPY 1"]);
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query("t")).starts_with("50002 "));
}

#[test]
fn nodes_with_different_data_block_writes_or_are_detached() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE u (n int)").succeeded();
    cluster.on_node(2, "postgres", "INSERT INTO t VALUES (1); DROP TABLE u");
    let update = client.query("UPDATE t SET n = 2");
    assert_eq!((update.error_code().as_str(), update.status()), ("XX001", 'I'));
    balancer.wait_log("pgpool detected difference of the number of inserted, updated or deleted tuples");
    client.query("BEGIN").succeeded();
    assert_eq!(client.query("INSERT INTO u VALUES (1)").status(), 'E');
    balancer.wait_log("kind mismatch among backends. Possible last query was: \"INSERT INTO u VALUES (1)\"");
    assert_eq!(client.query("SELECT 1").error_code(), "25P02");
    client.query("ROLLBACK").succeeded();
    for node in 0..3 {
        assert_eq!(cluster.on_node(node, "postgres", "SELECT max(n) FROM t"), "1");
    }
    client.terminate();
    drop(balancer);
    let detach = conf(&cluster).set("failover_if_affected_tuples_mismatch", "on");
    let balancer = Balancer::start_unready(detach);
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query("UPDATE t SET n = 2").succeeded().tags(), ["UPDATE 1"]);
    for (column, last) in [("status", "down"), ("pg_status", "unknown")] {
        let states = || client.query("SHOW POOL_NODES").succeeded().column(column);
        wait::until_equal(["up", "up", last].map(str::to_owned).to_vec(), states);
    }
    assert_eq!(client.query("SHOW POOL_NODES").succeeded().column("role"), ["main", "replica", "replica"]);
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1], "SELECT max(n) FROM t"), "2");
    assert_eq!(cluster.on_node(2, "postgres", "SELECT max(n) FROM t"), "1");
}

#[test]
fn extended_protocol_batches_apply_to_all_nodes() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster).set("backend_weight0", "0"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int PRIMARY KEY)").succeeded();
    // A whole transaction in one batch, as drivers with pipelining send it.
    let all = |client: &mut Client, values: [&str; 2], end: &str| {
        client.parse("", "BEGIN").bind("", "", &[]).execute("", 0);
        for value in values {
            client.parse("", "INSERT INTO t VALUES ($1)").bind("", "", &[value]).execute("", 0);
        }
        client.parse("", end).bind("", "", &[]).execute("", 0).sync().send();
        client.read_until_ready()
    };
    assert_eq!(
        all(&mut client, ["1", "2"], "COMMIT").succeeded().tags(),
        ["BEGIN", "INSERT 0 1", "INSERT 0 1", "COMMIT"]
    );
    assert_eq!(all(&mut client, ["3", "4"], "ROLLBACK").succeeded().status(), 'I');
    let failed = all(&mut client, ["5", "1"], "COMMIT");
    assert_eq!((failed.error_code().as_str(), failed.status()), ("23505", 'E'));
    client.query("ROLLBACK").succeeded();
    // A Flush requests responses before the end of the batch, which is still one transaction.
    client.parse("i", "INSERT INTO t VALUES ($1)").describe('S', "i").flush().send();
    client.read_until('n');
    client.bind("", "i", &["6"]).execute("", 0).flush().send();
    client.read_until('C');
    client.bind("", "i", &["2"]).execute("", 0).sync().send();
    assert_eq!(client.read_until_ready().error_code(), "23505");
    client.bind("", "i", &["7"]).execute("", 0).sync().send();
    client.read_until_ready().succeeded();
    // A batch that ends with a read is committed, too.
    client.bind("", "i", &["8"]).execute("", 0).flush().send();
    client.read_until('C');
    client.parse("", "SELECT count(*) FROM t").bind("", "", &[]).execute("", 0).sync().send();
    assert_eq!(client.read_until_ready().value().as_deref(), Some("4"));
    // Reads go to the node with a weight above 0.
    let port = cluster.nodes[1].port.to_string();
    assert_eq!(client.query_value("SELECT inet_server_port()"), port);
    assert_eq!(client.extended("SELECT inet_server_port()", &[]).value(), Some(port));
    assert_eq!(
        assert_equal_on_nodes(&cluster, &[0, 1], "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t"),
        "1 2 7 8"
    );
}

/// If a client disconnects during a write, the write is on all nodes or on none.
#[test]
fn disconnecting_clients_leave_all_nodes_equal() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster));
    let target = balancer.target("postgres");
    Client::connect(&target).query("CREATE TABLE t (n int PRIMARY KEY)").succeeded();
    for round in 0..150_u64 {
        let mut client = Client::connect(&target);
        if round % 2 == 0 {
            client.simple(&format!("INSERT INTO t VALUES ({round})")).send();
        } else {
            client.query("BEGIN").succeeded();
            client.query(&format!("INSERT INTO t VALUES ({round})")).succeeded();
            client.simple("COMMIT").send();
        }
        // Disconnects at a different moment in each round.
        std::hint::black_box((0..round * 2000).sum::<u64>());
    }
    let busy = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'postgres' AND pid <> pg_backend_pid() AND xact_start IS NOT NULL";
    for node in 0..3 {
        wait::until_equal("0".to_owned(), || cluster.on_node(node, "postgres", busy));
    }
    // A worker may begin its last write only now.
    wait::until_equal(None, || {
        let sums = [0, 1, 2].map(|node| cluster.on_node(node, "postgres", &checksum_query("t")));
        (sums[0] != sums[1] || sums[0] != sums[2]).then_some(sums)
    });
}

#[track_caller]
fn assert_no_node_is_down(client: &mut Client) {
    let states = client.query("SHOW POOL_NODES").succeeded().column("status");
    assert!(states.iter().all(|state| state != "down"), "{states:?}");
}

/// `pg_terminate_backend()` and timeouts concern one session. Its node stays in use, as with pgpool-II.
#[test]
fn terminated_server_process_ends_only_its_session() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let target = balancer.target("postgres");
    Client::connect(&target).query("CREATE TABLE t (n int)").succeeded();
    let terminate =
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'victim'";
    for (number, nodes) in [&[0][..], &[1], &[0, 1]].into_iter().enumerate() {
        let victims = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'victim'";
        wait::until_equal("0".to_owned(), || cluster.on_node(nodes[0], "postgres", victims));
        let options = [("application_name", "victim")];
        let mut idle = Client::try_connect(&target, &options).unwrap();
        let mut writing = Client::try_connect(&target, &options).unwrap();
        idle.query(&format!("INSERT INTO t VALUES ({number})")).succeeded();
        writing.query("BEGIN; INSERT INTO t VALUES (-1)").succeeded();
        // The sessions may end before the second node is reached.
        let ended: Vec<_> = nodes.iter().map(|node| cluster.on_node(*node, "postgres", terminate)).collect();
        assert_eq!(ended[0], "2");
        for client in [&mut idle, &mut writing] {
            let error = client.read().unwrap().report();
            assert_eq!((error.severity.as_str(), error.code.as_str()), ("FATAL", "57P01"));
        }
        let mut next = Client::connect(&target);
        assert_no_node_is_down(&mut next);
    }
    let mut patient = Client::connect(&target);
    // The time may end on one node before the other one has answered.
    patient.simple("SET idle_session_timeout = 100").send();
    assert_eq!(patient.read_until('E').error_code(), "57P05");
    let mut next = Client::connect(&target);
    next.query("INSERT INTO t VALUES (3)").succeeded();
    assert_no_node_is_down(&mut next);
    assert!(assert_equal_on_nodes(&cluster, &[0, 1], &checksum_query("t")).starts_with("4 "));
}

/// Statements that each node would execute differently.
const NODE_DEPENDENT: &[&str] = &[
    "BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO t VALUES (1); COMMIT",
    "INSERT INTO t VALUES (now/* no argument */())",
];

#[test]
fn single_server_and_quirks_refuse_no_statement() {
    let cluster = independent_servers(2);
    let single = Conf::drop_in_with(&[&cluster.nodes[0]]).set("backend_clustering_mode", MODE);
    let both = conf(&cluster);
    for (conf, is_refused, warns) in
        [(both.clone(), true, false), (single, false, false), (both.set("pgpool_quirks", "on"), false, true)]
    {
        let balancer = Balancer::start_unready(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("DROP TABLE IF EXISTS t; CREATE TABLE t (at text DEFAULT now())").succeeded();
        for statement in NODE_DEPENDENT {
            let reply = client.query(statement);
            let code = reply.error().map(|error| error.code);
            assert_eq!(code.as_deref() == Some("0A000"), is_refused, "{statement}: {code:?}");
            assert_eq!(!reply.notices().is_empty(), warns, "{statement}");
            if !is_refused {
                reply.succeeded();
            }
            client.query("ROLLBACK");
        }
    }
}

#[test]
fn query_cache_serves_replicated_sessions() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster).set("memory_cache_enabled", "on"));
    let target = balancer.target("postgres");
    let (mut one, mut two) = (Client::connect(&target), Client::connect(&target));
    one.query("CREATE TABLE t (n int); INSERT INTO t VALUES (1)").succeeded();
    wait::until_true("the result to be cached", || is_cached(&mut two, "SELECT n FROM t"));
    one.query("UPDATE t SET n = 2").succeeded();
    assert_eq!(two.query_value("SELECT n FROM t"), "2");
    one.query("BEGIN; UPDATE t SET n = 3").succeeded();
    assert_eq!([&mut one, &mut two].map(|client| client.query_value("SELECT n FROM t")), ["3", "2"]);
    one.query("COMMIT").succeeded();
    assert_eq!(two.query_value("SELECT n FROM t"), "3");
    two.query("CREATE TEMP TABLE t AS SELECT 4 AS n").succeeded();
    assert_eq!([&mut one, &mut two].map(|client| client.query_value("SELECT n FROM t")), ["3", "4"]);
}

/// If the name still stood for the read, the write would run on one node only.
#[test]
fn name_of_a_statement_changes_only_when_the_server_accepts_that() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int)").succeeded();
    let (read, write) = ("SELECT 1", "INSERT INTO t VALUES (1)");
    let mut rows = 0;
    let mut expect_write = |client: &mut Client, name: &str| {
        client.bind("", name, &[]).execute("", 0).sync().send();
        assert_eq!(client.read_until_ready().succeeded().tags(), ["INSERT 0 1"]);
        rows += 1;
        assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1], "SELECT count(*) FROM t"), rows.to_string());
    };
    client.parse("rejected", write).parse("rejected", read).sync().send();
    assert_eq!(client.read_until_ready().error_code(), "42P05");
    expect_write(&mut client, "rejected");
    client.parse("", "SELECT missing").close('S', "rejected").parse("rejected", read).sync().send();
    assert_eq!(client.read_until_ready().error_code(), "42703");
    expect_write(&mut client, "rejected");
    // Only the main node gets a request that fails there.
    client.close('S', "rejected").parse("", "SELECT missing").sync().send();
    assert_eq!(client.read_until_ready().error_code(), "42703");
    client.parse("rejected", write).sync().send().read_until_ready().succeeded();
    expect_write(&mut client, "rejected");
    client.parse("closed", read).parse("deallocated", read).close('S', "closed").sync().send();
    client.read_until_ready().succeeded();
    client.query("DEALLOCATE deallocated").succeeded();
    for name in ["closed", "deallocated"] {
        client.query(&format!("PREPARE {name} AS {write}")).succeeded();
        expect_write(&mut client, name);
    }
}

#[test]
fn prepared_statements_write_equal_values_in_sql_and_in_the_extended_protocol() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (at timestamptz, value float8)").succeeded();
    let write = "INSERT INTO t VALUES (now(), random())";
    let run_both_ways = |client: &mut Client, name: &str| {
        client.query(&format!("EXECUTE {name}")).succeeded();
        client.bind("", name, &[]).execute("", 0).sync().send().read_until_ready().succeeded();
    };
    client.parse("parsed", write).sync().send().read_until_ready().succeeded();
    run_both_ways(&mut client, "parsed");
    client.query(&format!("PREPARE p AS {write}")).succeeded();
    assert_eq!(client.query("PREPARE p AS SELECT 1").error_code(), "42P05");
    run_both_ways(&mut client, "p");
    // Within a batch, the last change of a name counts.
    let for_each_row = "PREPARE p AS INSERT INTO t SELECT 'epoch', random() FROM generate_series(1, 2)";
    for sql in ["DEALLOCATE p", for_each_row, "EXECUTE p", "DEALLOCATE parsed"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.parse("parsed", write).sync().send().read_until_ready().succeeded();
    run_both_ways(&mut client, "p");
    run_both_ways(&mut client, "parsed");
    assert_equal_on_nodes(&cluster, &[0, 1], "SELECT string_agg(t::text, ' ' ORDER BY t) FROM t");
    assert_eq!(client.query_value("SELECT count(at) FROM t"), "12");
}

#[test]
fn execute_runs_the_same_statement_with_the_same_values_on_all_nodes() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (id serial, value float8 CHECK (value >= 0))").succeeded();
    let batch = |client: &mut Client, texts: &[&str]| {
        for sql in texts {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready()
    };
    let prepare = "PREPARE p AS INSERT INTO t (value) SELECT random() FROM generate_series(1, 2)";
    // The EXECUTE is parsed before its statement exists.
    client.parse("prepare", prepare).parse("execute", "EXECUTE p");
    client.bind("", "prepare", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
    client.bind("", "execute", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
    // Only the main node has used a value of the sequence.
    assert_eq!(client.query("INSERT INTO t (value) VALUES (-1)").error_code(), "23514");
    client.query("EXPLAIN ANALYZE EXECUTE p").succeeded();
    // Only the main node gets a request that fails there.
    let replaced = batch(
        &mut client,
        &["DEALLOCATE p", "PREPARE p AS INSERT INTO t (value) VALUES (7)", "SELECT 1 / 0"],
    );
    assert_eq!(replaced.error_code(), "22012");
    client.query("EXECUTE p").succeeded();
    // The portal belongs to the new statement, which is no read.
    client.query("DEALLOCATE ALL; PREPARE p AS SELECT 1").succeeded();
    client.query("BEGIN").succeeded();
    for sql in ["DEALLOCATE p", prepare] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.bind("c", "p", &[]).sync().send().read_until_ready().succeeded();
    client.execute("c", 0).sync().send().read_until_ready().succeeded();
    client.query("COMMIT").succeeded();
    assert_equal_on_nodes(&cluster, &[0, 1], "SELECT string_agg(t::text, ' ' ORDER BY t) FROM t");
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "7");
}

#[test]
fn unnamed_statement_follows_the_reads_of_a_session_that_has_not_written() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster).set("statement_level_load_balance", "on"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.parse("", "SELECT 1");
    for _ in 0..64 {
        client.bind("", "", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
    }
}

#[test]
fn statements_of_a_failed_request_reach_other_nodes_only_when_they_are_needed() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE a (n int); CREATE TABLE b (n int CHECK (n > 0))").succeeded();
    let run = |client: &mut Client, name: &str, value: &str| {
        client.bind("", name, &[value]).execute("", 0).sync().send().read_until_ready()
    };
    run(client.parse("", "INSERT INTO a VALUES ($1)"), "", "1").succeeded();
    assert_eq!(run(client.parse("", "INSERT INTO b VALUES ($1)"), "", "0").error_code(), "23514");
    run(&mut client, "", "2").succeeded();
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1], "SELECT sum(n) FROM b"), "2");
    // The other node could not prepare this statement after the rollback.
    let removals: [&dyn Fn(&mut Client) -> Reply; 3] = [
        &|client| client.close('S', "s").sync().send().read_until_ready(),
        &|client| client.query("DEALLOCATE S"),
        &|client| client.extended("DEALLOCATE ALL", &[]),
    ];
    for remove in removals {
        client.query("BEGIN").succeeded();
        client.query("CREATE TABLE gone (n int CHECK (n > 0))").succeeded();
        assert_eq!(run(client.parse("s", "INSERT INTO gone VALUES ($1)"), "s", "0").error_code(), "23514");
        client.query("ROLLBACK").succeeded();
        remove(&mut client).succeeded();
        run(client.parse("s", "INSERT INTO a VALUES ($1)"), "s", "1").succeeded();
        client.query("DEALLOCATE s").succeeded();
    }
    assert_eq!(assert_equal_on_nodes(&cluster, &[0, 1], "SELECT count(*) FROM a"), "4");
}
