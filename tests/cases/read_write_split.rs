//! Read/write split: reads go to standbys and writes to the primary, as the servers' logs show.

use super::fixture::{BOTH, Fixture, PRIMARY, STANDBY, pinned_reads_on_node_1, reads_on_node_1};
use super::transaction_snapshots::first_read;
use crate::harness::balancer::Conf;
use crate::harness::rest::post;
use crate::harness::{Balancer, Client, Cluster, POOL_ACTIVITY, server_version, shared, wait};

#[test]
fn each_statement_goes_where_it_can_run() {
    Fixture::new("places", reads_on_node_1).expect(&[
        ("SELECT n FROM t", STANDBY),
        ("WITH x AS (SELECT n FROM t) SELECT * FROM x", STANDBY),
        ("SELECT n FROM t FOR UPDATE", PRIMARY),
        ("WITH x AS (DELETE FROM t RETURNING n) SELECT * FROM x", PRIMARY),
        ("SELECT n INTO u FROM t", PRIMARY),
        ("INSERT INTO t VALUES (2)", PRIMARY),
        ("UPDATE t SET n = 3", PRIMARY),
        ("DELETE FROM t WHERE n = 4", PRIMARY),
        ("TRUNCATE t", PRIMARY),
        ("CREATE INDEX ON t (n)", PRIMARY),
        ("EXPLAIN SELECT n FROM t", PRIMARY),
        ("SELECT txid_current() > 0 FROM t", PRIMARY),
        ("SELECT abs(n) FROM t", STANDBY),
        ("SHOW work_mem", STANDBY),
        ("SELECT 1; SELECT 2", PRIMARY),
    ]);
}

#[test]
fn reads_reach_every_standby_and_writes_only_the_primary() {
    let fixture = Fixture::new("spread", |conf| conf.with_fixed_read_node().weights([0, 1, 1]));
    let since = fixture.log_positions();
    for number in 0..40 {
        let mut client = fixture.client();
        client.query("SELECT n FROM t").succeeded();
        client.query(&format!("INSERT INTO t VALUES ({number})")).succeeded();
        client.terminate();
    }
    for node in &fixture.cluster.nodes {
        let statements = node.log.statements(since[node.id], &fixture.database);
        let count = |start: &str| statements.iter().filter(|text| text.starts_with(start)).count();
        let (reads, writes) = (count("SELECT n"), count("INSERT"));
        match node.id {
            0 => assert_eq!((reads, writes), (0, 40)),
            _ => assert!(reads > 0 && writes == 0, "node {}: {reads} reads, {writes} writes", node.id),
        }
    }
}

#[test]
fn session_keeps_its_load_balance_node() {
    let fixture = Fixture::new("sticky", |conf| conf.with_fixed_read_node().weights([1, 1, 1]));
    for _ in 0..5 {
        let since = fixture.log_positions();
        let mut client = fixture.client();
        for number in 0..10 {
            client.query(&format!("SELECT n + {number} FROM t")).succeeded();
        }
        client.terminate();
        let first = fixture.nodes_that_ran("SELECT n + 0 FROM t", &since);
        for number in 1..10 {
            assert_eq!(fixture.nodes_that_ran(&format!("SELECT n + {number} FROM t"), &since), first);
        }
    }
}

#[test]
fn statement_level_load_balance_uses_every_node() {
    let fixture = Fixture::new("statement", |conf| {
        // Other tests write all the time, so `global` could keep all reads on the primary.
        conf.weights([1, 1, 1])
            .with_weighted_reads()
            .set("statement_level_load_balance", "on")
            .set("read_after_write", "off")
            // With monotonic reads, a busy session seldom changes its node.
            .set("monotonic_reads", "off")
    });
    let since = fixture.log_positions();
    let mut client = fixture.client();
    for _ in 0..60 {
        client.query("SELECT n FROM t").succeeded();
    }
    wait::until_equal(vec![0, 1, 2], || fixture.nodes_that_logged("SELECT n FROM t", &since));
}

#[test]
fn without_load_balance_mode_everything_goes_to_the_primary() {
    let fixture = Fixture::new("off", |conf| reads_on_node_1(conf).set("load_balance_mode", "off"));
    fixture.expect(&[
        ("SELECT n FROM t", PRIMARY),
        ("SET work_mem = '5MB'", PRIMARY),
        ("SHOW work_mem", PRIMARY),
    ]);
}

#[test]
fn in_raw_mode_everything_goes_to_the_first_node() {
    let cluster = shared();
    let database = cluster.database("raw");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let conf = reads_on_node_1(Conf::of(cluster)).set("backend_clustering_mode", "'raw'");
    let balancer = Balancer::start_unready(conf);
    let fixture = Fixture { cluster, database, balancer };
    fixture.expect(&[("SELECT n FROM t", PRIMARY), ("INSERT INTO t VALUES (1)", PRIMARY)]);
}

#[test]
fn primary_is_found_at_any_position_in_the_file() {
    let cluster = shared();
    let database = cluster.database("order");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let [primary, one, two] = &cluster.nodes[..] else { panic!("three nodes") };
    let balancer = Balancer::start(Conf::drop_in_with(&[two, one, primary]).weights([1, 0, 0]));
    let fixture = Fixture { cluster, database, balancer };
    fixture.expect(&[("SELECT n FROM t", &[2]), ("INSERT INTO t VALUES (1)", PRIMARY)]);
}

#[test]
fn settings_apply_to_both_nodes_of_a_session() {
    let fixture = Fixture::new("settings", reads_on_node_1);
    // A standby receives a setting only right before its next statement.
    fixture.expect(&[("SET work_mem = '5MB'", PRIMARY), ("SET LOCAL TIME ZONE 'Asia/Tokyo'", PRIMARY)]);
    let mut client = fixture.client();
    client.query("SET work_mem = '9MB'").succeeded();
    assert_eq!(client.query_value("SELECT current_setting('work_mem') FROM t"), "9MB", "on the standby");
    assert_eq!(
        client.query_value("SELECT current_setting('work_mem') FROM t FOR UPDATE"),
        "9MB",
        "on the primary"
    );
    client.query("RESET work_mem").succeeded();
    assert_eq!(client.query_value("SELECT current_setting('work_mem') FROM t"), "4MB");
    client.query("BEGIN; SET LOCAL work_mem = '3MB'; COMMIT").succeeded();
    assert_eq!(client.query_value("SELECT current_setting('work_mem') FROM t"), "4MB");
}

/// The standby gets a generated command if the client's text is not ASCII. That command must be as local as the original.
#[test]
fn local_reset_that_is_not_ascii_ends_with_the_transaction_on_the_standby() {
    // By default, SET LOCAL counts as a write, and the rest of its transaction stays on the primary.
    let fixture = Fixture::new("local_reset", |conf| {
        reads_on_node_1(conf).set("pool_mode", "session").set("disable_load_balance_on_write", "off")
    });
    for (name, default) in [("work_mem", "4MB"), ("app.größe", "")] {
        let read = format!("SELECT current_setting('{name}') FROM t");
        let since = fixture.log_positions();
        let mut client = fixture.client();
        client.run(&[&format!("SET {name} = '9MB'"), "BEGIN READ ONLY"]);
        client.run(&[&format!("SET LOCAL {name} /* zurück */ TO DEFAULT")]);
        assert_eq!(client.query_value(&read), default);
        client.run(&["COMMIT"]);
        assert_eq!(client.query_value(&read), "9MB", "{name}");
        let on_standby = fixture.cluster.nodes[1].log.statements(since[1], &fixture.database);
        assert_eq!(on_standby.iter().filter(|text| **text == read).count(), 2, "{on_standby:?}");
    }
}

#[test]
fn a_transaction_reads_on_the_standby_until_it_writes() {
    Fixture::new("tx", |conf| reads_on_node_1(conf).set("pool_mode", "session")).expect(&[
        ("BEGIN", BOTH),
        ("SELECT n FROM t", STANDBY),
        ("INSERT INTO t VALUES (5)", PRIMARY),
        ("SELECT n + 1 FROM t", PRIMARY),
        ("COMMIT", PRIMARY),
        ("SELECT n + 2 FROM t", STANDBY),
        ("BEGIN READ ONLY", BOTH),
        ("SELECT n + 3 FROM t", STANDBY),
        ("ROLLBACK", BOTH),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE", PRIMARY),
        ("SELECT n + 4 FROM t", PRIMARY),
        ("END", PRIMARY),
    ]);
}

/// Each row has the mode and the nodes of three reads.
///
/// They are in the transaction that wrote, outside of a transaction, and in a later one.
#[test]
fn disable_load_balance_on_write_modes() {
    let cases: [(&str, [&[usize]; 3]); 4] = [
        ("off", [STANDBY, STANDBY, STANDBY]),
        ("transaction", [PRIMARY, STANDBY, STANDBY]),
        ("trans_transaction", [PRIMARY, STANDBY, PRIMARY]),
        ("always", [PRIMARY, PRIMARY, PRIMARY]),
    ];
    for (mode, [inside, outside, later]) in cases {
        eprintln!("---- {mode}");
        let set =
            |conf: Conf| reads_on_node_1(conf).set("disable_load_balance_on_write", &format!("'{mode}'"));
        let fixture = Fixture::new("memory", set);
        let statements = [
            "BEGIN",
            "INSERT INTO t VALUES (6)",
            "SELECT n FROM t",
            "COMMIT",
            "SELECT n + 1 FROM t",
            "BEGIN",
            "SELECT n + 2 FROM t",
            "COMMIT",
        ];
        let places = fixture.nodes_of_each(&statements);
        assert_eq!([&places[2], &places[4], &places[6]], [inside, outside, later], "{mode}");
    }
}

#[test]
fn prepared_statements_follow_the_same_rules() {
    let fixture = Fixture::new("prepared", reads_on_node_1);
    let since = fixture.log_positions();
    let mut client = fixture.client();
    client.parse("read", "SELECT n FROM t WHERE n > $1").parse("write", "INSERT INTO t VALUES ($1)").sync();
    client.send().read_until_ready().succeeded();
    let mut run = |statement: &str| {
        client.bind("", statement, &["0"]).execute("", 0).sync();
        client.send().read_until_ready().succeeded();
    };
    run("read");
    assert_eq!(fixture.nodes_that_ran("SELECT n FROM t WHERE n > $1", &since), STANDBY);
    run("write");
    assert_eq!(fixture.nodes_that_ran("INSERT INTO t VALUES ($1)", &since), PRIMARY);

    // Parsed on the standby, and then executed on the primary.
    let since = fixture.log_positions();
    client.query("BEGIN; INSERT INTO t VALUES (1); COMMIT").succeeded();
    client.query("BEGIN").succeeded();
    client.query("INSERT INTO t VALUES (2)").succeeded();
    client.bind("", "read", &["0"]).execute("", 0).sync();
    client.send().read_until_ready().succeeded();
    assert_eq!(fixture.nodes_that_ran("SELECT n FROM t WHERE n > $1", &since), PRIMARY);
    client.query("COMMIT").succeeded();
}

#[test]
fn a_pipeline_over_several_nodes_is_answered_in_order() {
    let fixture = Fixture::new("order", reads_on_node_1);
    let mut client = fixture.client();
    for number in 0..50 {
        let value = number.to_string();
        client.parse("", "SELECT $1::text FROM t").bind("", "", &[&value]).execute("", 0);
        client.parse("", "UPDATE t SET n = n").bind("", "", &[]).execute("", 0);
        client.sync();
    }
    client.send();
    for number in 0..50 {
        let reply = client.read_until_ready().succeeded();
        assert_eq!(reply.kinds(), "12DC12CZ");
        assert_eq!(reply.value(), Some(number.to_string()));
        assert_eq!(reply.tags(), ["SELECT 1", "UPDATE 1"]);
    }
}

#[test]
fn temporary_tables_are_read_on_the_primary() {
    Fixture::new("temp", pinned_reads_on_node_1).expect(&[
        ("CREATE TEMP TABLE mine (n int)", PRIMARY),
        ("SELECT n FROM mine", PRIMARY),
        ("SELECT n FROM t", STANDBY),
    ]);
}

#[test]
fn function_lists_decide_the_node() {
    let fixture =
        Fixture::new("functions", |conf| reads_on_node_1(conf).set("write_function_list", "'abs,nextval'"));
    fixture.expect(&[("SELECT abs(n) FROM t", PRIMARY), ("SELECT sign(n) FROM t", STANDBY)]);
    let fixture =
        Fixture::new("functions", |conf| reads_on_node_1(conf).set("read_only_function_list", "'abs,s.*'"));
    fixture.expect(&[
        ("SELECT abs(n) FROM t", STANDBY),
        ("SELECT sign(n) FROM t", STANDBY),
        ("SELECT floor(n) FROM t", PRIMARY),
    ]);
}

/// Checks that each function of this server that is not volatile either runs on the primary, or has been reviewed.
pub(crate) fn assert_functions_are_classified(client: &mut Client) {
    let lines = include_str!("../data/balanced-functions.txt").lines().filter(|line| !line.starts_with('#'));
    let reviewed: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    let sql = "SELECT proname FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace GROUP BY 1 \
        HAVING max(provolatile::text) = 's' OR (max(provolatile::text) = 'i' AND proname ~ '^(pg|txid)_')";
    let mut wrong = client.query(sql).succeeded().column("proname");
    assert!(wrong.len() > 500, "{wrong:?}");
    wrong.retain(|name| {
        let route = client.query(&format!("PGPOOL EXPLAIN ROUTE SELECT \"{name}\"('port')")).succeeded();
        (route.column("target") != ["primary"]) != reviewed.contains(&name.as_str())
    });
    assert!(wrong.is_empty(), "balanced but not in balanced-functions.txt, or the reverse: {wrong:?}");
}

#[test]
fn each_stable_function_of_the_server_is_classified() {
    assert_functions_are_classified(&mut Fixture::new("classified", reads_on_node_1).client());
}

#[test]
fn snapshot_lists_open_transactions_however_it_is_read() {
    let fixture = Fixture::new("follower", reads_on_node_1);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE VIEW shown AS SELECT pg_current_snapshot() AS snapshot;
         CREATE FUNCTION taken() RETURNS pg_snapshot STABLE LANGUAGE sql AS 'TABLE shown';
         CREATE FUNCTION fixed() RETURNS pg_snapshot IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN taken(); END'",
    );
    let mut open = Client::connect(&fixture.cluster.target(0, &fixture.database));
    open.run(&["BEGIN"]);
    let id = open.query_value("SELECT pg_current_xact_id()");
    fixture.cluster.prepare(&fixture.database, "INSERT INTO t VALUES (2)");
    let lists_it = |snapshot: String| snapshot.rsplit(':').next().unwrap().split(',').any(|it| it == id);
    let mut client = fixture.client();
    for sql in ["pg_current_snapshot()", "txid_current_snapshot()", "* FROM shown", "taken()", "fixed()"] {
        let sql = format!("SELECT {sql}");
        assert!(lists_it(fixture.cluster.on_primary(&fixture.database, &sql)), "direct: {sql}");
        assert!(lists_it(client.query_value(&sql)), "{sql}");

        // The snapshot of this transaction is on the standby, and a newer one of the primary would not match its rows.
        let mut client = fixture.client();
        let begin = ["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", &first_read(&sql)];
        client.run(&begin);
        assert_eq!(client.query(&sql).error().map(|error| error.code).as_deref(), Some("40001"), "{sql}");
        client.run(&["ROLLBACK"]);
        client.run(&begin);
        assert!(lists_it(client.query_value(&sql)), "the retry: {sql}");
    }
    let mut client = fixture.client();
    client.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", &first_read("cursor")]);
    assert_eq!(client.query("DECLARE c CURSOR FOR SELECT pg_current_snapshot()").error_code(), "40001");
}

#[test]
fn function_that_asks_for_server_state_runs_on_the_primary() {
    let fixture = Fixture::new("server_state", reads_on_node_1);
    let mut client = fixture.client();
    for (query, node) in [
        ("SELECT pg_postmaster_start_time()", 0),
        ("SELECT pg_stat_get_live_tuples(1)", 0),
        ("SELECT pg_walfile_name('0/1000000')", 0),
        ("SELECT pg_current_wal_lsn()", 0),
        ("SELECT FROM pg_stat_activity", 0),
        ("SELECT FROM pg_locks", 0),
        ("SELECT FROM pg_class", 1),
        ("SELECT now(), inet_server_addr(), pg_is_in_recovery()", 1),
    ] {
        let body = format!("$$SELECT inet_server_port() FROM (SELECT count(*) FROM ({query}) q) c$$");
        client.run(&[&format!("CREATE OR REPLACE FUNCTION f() RETURNS int STABLE LANGUAGE sql AS {body}")]);
        fixture.cluster.catch_up();
        assert_eq!(fixture.cluster.node_of_port(&client.query_value("SELECT f()")), node, "{query}");
    }
}

/// Managed servers cannot report their delay, and `sr_check_period = 0` is the documented setting for them.
#[test]
fn standby_serves_reads_if_delays_are_not_checked() {
    let fixture = Fixture::new("unchecked_delay", |conf| {
        reads_on_node_1(conf)
            .set("backend_flag0", "'ALWAYS_PRIMARY'")
            .set("sr_check_user", "'nobody'")
            .set("sr_check_period", "0")
            .set("delay_threshold", "10000000")
    });
    fixture.expect(&[("SELECT n FROM t", STANDBY), ("INSERT INTO t VALUES (1)", PRIMARY)]);
}

#[test]
fn redirect_preference_lists_choose_the_node_for_reads() {
    let fixture = Fixture::new("redirect", |conf| {
        reads_on_node_1(conf)
            .set("database_redirect_preference_list", "'other_.*:0,.*redirect.*:standby'")
            .set("user_redirect_preference_list", "'alice:primary,.*:0'")
            .set("app_name_redirect_preference_list", "'to_the_third:2,half:2(0)'")
    });
    fixture.expect(&[("SELECT n FROM t", STANDBY)]);
    for (application, statement, node) in
        [("to_the_third", "SELECT n + 2 FROM t", 2), ("half", "SELECT n + 3 FROM t", 1)]
    {
        let since = fixture.log_positions();
        let mut client =
            Client::try_connect(&fixture.target(), &[("application_name", application)]).unwrap();
        client.query(statement).succeeded();
        client.terminate();
        assert_eq!(fixture.nodes_that_ran(statement, &since), [node], "{application}");
    }
    let by_user = |conf| reads_on_node_1(conf).set("user_redirect_preference_list", "'nobody:1,.*:0'");
    Fixture::new("redirect_user", by_user).expect(&[("SELECT n + 4 FROM t", PRIMARY)]);
}

#[test]
fn session_leaves_a_node_that_only_stood_in_for_another() {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on");
    let redirected = conf.clone().weights([0, 1, 0]).set("user_redirect_preference_list", "'postgres:2'");
    // Node 2 is meant to serve the reads. While it is detached, the second node of each pair does.
    for (conf, substitute) in [(conf.weights([0, 0, 1]), 0), (redirected, 1)] {
        let balancer = Balancer::start(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        for (command, node) in [("detach", substitute), ("attach", 2)] {
            post(&balancer, &format!("/api/v1/nodes/2/{command}"), "").success_json();
            wait_reads_on(&mut client, node);
        }
    }
}

#[test]
fn session_leaves_a_node_that_has_lost_its_weight() {
    let balancer = Balancer::start(Conf::of(shared()).with_fixed_read_node().weights([0, 1, 0]));
    let [mut client, mut operator] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
    wait_reads_on(&mut client, 1);
    for command in ["PGPOOL WEIGHT 2 1", "PGPOOL WEIGHT 1 0"] {
        operator.query(command).succeeded();
    }
    wait_reads_on(&mut client, 2);
}

fn wait_reads_on(client: &mut Client, node: usize) {
    wait::until_true(&format!("reads on node {node}"), || {
        shared().node_of_port(&client.query_value("SELECT current_setting('port')")) == node
    });
}

#[test]
fn other_clustering_modes_use_the_same_rules() {
    for mode in ["logical_replication", "slony"] {
        let cluster = shared();
        let database = cluster.database("mode");
        cluster.prepare(&database, "CREATE TABLE t (n int); CREATE UNLOGGED TABLE u (n int)");
        cluster.catch_up();
        let conf = reads_on_node_1(Conf::of(cluster)).set("backend_clustering_mode", mode);
        let fixture = Fixture { cluster, database, balancer: Balancer::start_unready(conf) };
        fixture.expect(&[
            ("SELECT n FROM t", STANDBY),
            ("INSERT INTO t VALUES (2)", PRIMARY),
            ("SELECT n FROM u", PRIMARY),
            ("BEGIN", BOTH),
            ("SELECT n + 1 FROM t", STANDBY),
            ("UPDATE t SET n = 3", PRIMARY),
            ("SELECT n + 2 FROM t", PRIMARY),
            ("COMMIT", PRIMARY),
        ]);
    }
}

#[test]
fn set_config_applies_to_all_nodes_or_keeps_reads_on_primary() {
    let fixture = Fixture::new("set_config", reads_on_node_1);
    let mut client = fixture.client();
    let read = "SELECT current_setting('my.own', true) || ' ' || current_setting('port') FROM t";
    let standby = fixture.cluster.nodes[1].port.to_string();
    client.query("SELECT set_config('my.own', 'it''s', false)").succeeded();
    assert_eq!(client.query_value(read), format!("it's {standby}"));
    client.query("BEGIN").succeeded();
    client.query("SELECT set_config('my.own', 'b', true)").succeeded();
    client.query("COMMIT").succeeded();
    assert_eq!(client.query_value(read), format!("it's {standby}"));
    client.extended("SELECT set_config('my.own', $1, false)", &["b"]).succeeded();
    assert_eq!(client.query_value(read), format!("b {standby}"));
    // The server cannot tell which setting this is, so reads stay on the primary.
    client.extended("SELECT set_config('my.' || $1, 'c', false)", &["own"]).succeeded();
    let primary = fixture.cluster.nodes[0].port.to_string();
    assert_eq!(client.query_value(read), format!("c {primary}"));
    client.query("DISCARD ALL").succeeded();
    assert!(client.query_value("SELECT current_setting('port') FROM t") == standby);
}

#[test]
fn pgpool_quirks_restore_the_routing_of_pgpool() {
    let fixture = Fixture::new("quirks", |conf| {
        reads_on_node_1(conf).set("pgpool_quirks", "on").set("allow_sql_comments", "off")
    });
    fixture.cluster.prepare(&fixture.database, "CREATE VIEW v AS SELECT random() AS n");
    fixture.cluster.catch_up();
    fixture.expect(&[
        ("SELECT n FROM v", STANDBY),
        ("VALUES (1)", PRIMARY),
        ("BEGIN", BOTH),
        ("INSERT INTO t VALUES (9)", PRIMARY),
        ("SAVEPOINT a", PRIMARY),
        ("ROLLBACK TO a", PRIMARY),
        ("SELECT n FROM t", STANDBY),
        ("COMMIT", BOTH),
    ]);
}

/// Returns clients with different startup options, which cannot use the server processes of each other.
fn separate_clients(fixture: &Fixture) -> (Client, Client) {
    (fixture.client(), Client::try_connect(&fixture.target(), &[("work_mem", "7MB")]).unwrap())
}

#[test]
fn pg_terminate_backend_runs_on_the_node_of_the_process() {
    if !server_version::has_or_skips(14, "pg_terminate_backend() with a timeout") {
        return;
    }
    let fixture = Fixture::new("terminate", reads_on_node_1);
    let (mut victim, mut other) = separate_clients(&fixture);
    victim.query("SELECT n FROM t").succeeded();
    let process = format!("SELECT pid FROM {POOL_ACTIVITY} WHERE datname = '{}'", fixture.database);
    let pid = fixture.cluster.on_node(1, "postgres", &process);
    assert_eq!(other.query_value(&format!("SELECT pg_terminate_backend({pid}, 10000)")), "t");
    // The session was not using that process, and continues.
    victim.query("SELECT n FROM t").succeeded();
    assert_ne!(fixture.cluster.on_node(1, "postgres", &process), pid);
}

#[test]
fn process_signals_reach_the_node_of_each_number() {
    let fixture = Fixture::new("signals", reads_on_node_1);
    let (mut client, mut idle) = separate_clients(&fixture);
    idle.query("SELECT n FROM t").succeeded();
    idle.query("INSERT INTO t VALUES (2)").succeeded();
    let pid_query = |node: usize| {
        let queries = ["INSERT INTO t", "SELECT n FROM t"];
        format!(
            "SELECT pid FROM pg_stat_activity WHERE datname = '{}' AND query LIKE '{}%'",
            fixture.database, queries[node]
        )
    };
    let pids = [0, 1].map(|node| fixture.cluster.on_node(node, "postgres", &pid_query(node)));
    for (node, pid) in pids.iter().enumerate().cycle().take(6) {
        for function in ["pg_cancel_backend", "pg_terminate_backend"] {
            let route = client.query(&format!("PGPOOL EXPLAIN ROUTE SELECT {function}({pid})")).succeeded();
            assert_eq!(route.column("node_id"), [node.to_string()], "{function}({pid})");
        }
        assert_eq!(client.query_value(&format!("SELECT pg_cancel_backend({pid})")), "t");
        // A server answers with a warning and false if it does not have the process.
        let bound = client.extended("SELECT pg_cancel_backend($1)", &[pid]).succeeded();
        assert_eq!(bound.value().as_deref(), Some("t"), "node {node}");
    }
}

#[test]
fn serializable_by_default_session_reads_on_the_primary() {
    let fixture = Fixture::new("serializable", reads_on_node_1);
    fixture.expect(&[
        ("SELECT n FROM t", STANDBY),
        ("SET default_transaction_isolation = 'serializable'", PRIMARY),
        ("SELECT n + 1 FROM t", PRIMARY),
        ("BEGIN", PRIMARY),
        ("SELECT n + 2 FROM t", PRIMARY),
        ("END", PRIMARY),
        ("BEGIN ISOLATION LEVEL READ COMMITTED", BOTH),
        ("SELECT n + 3 FROM t", STANDBY),
        ("COMMIT", BOTH),
        ("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ COMMITTED", &[0]),
        ("SELECT n + 4 FROM t", STANDBY),
    ]);
}

#[test]
fn partial_datestyle_setting_keeps_the_rest() {
    let fixture = Fixture::new("datestyle", reads_on_node_1);
    let mut client = fixture.client();
    client.query("SET DateStyle = 'ISO'").succeeded();
    client.query("SET DateStyle = 'DMY'").succeeded();
    let read = "SELECT '03-02-2001'::date || ' ' || current_setting('DateStyle') FROM t";
    assert_eq!(client.query_value(read), "2001-02-03 ISO, DMY");
}

mod hosts {
    use super::*;

    #[test]
    fn standby_with_replication_delay_gets_no_reads() {
        check_reads_leave_a_paused_standby(|conf| conf.set("delay_threshold", "100000"));
    }

    #[test]
    fn default_limits_take_the_reads_from_a_paused_standby() {
        check_reads_leave_a_paused_standby(Conf::with_real_limits);
    }

    fn check_reads_leave_a_paused_standby(with_limit: fn(Conf) -> Conf) {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.prepare("postgres", "CREATE TABLE t (n int)");
        let conf = Conf::of(&cluster).with_fixed_read_node().set("backend_weight0", "0");
        let balancer = Balancer::start(with_limit(conf));
        let target = balancer.target("postgres");
        let mut client = Client::connect(&target);
        let mut reads_on = |what: &str, expected: usize| {
            wait::until_true(what, || {
                let port =
                    client.query_value("SELECT current_setting('port') FROM (SELECT count(*) FROM t) AS x");
                cluster.node_of_port(&port) == expected
            });
        };
        reads_on("reads to go to the standby", 1);
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", "INSERT INTO t SELECT generate_series(1, 50000)");
        reads_on("reads to leave the standby that is behind", 0);
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
        reads_on("reads to come back", 1);
    }

    #[test]
    fn standby_without_name_is_read_if_it_lacks_nothing() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let conf = Conf::of(&cluster)
            .unset("backend_application_name0")
            .unset("backend_application_name1")
            .with_fixed_read_node()
            .set("backend_weight0", "0")
            .set("delay_threshold_by_time", "1000");
        let balancer = Balancer::start(conf);
        wait::until_equal(cluster.nodes[1].port.to_string(), || {
            Client::connect(&balancer.target("postgres")).query_value("SELECT inet_server_port()")
        });
        let missing = "delay_threshold_by_time needs backend_application_name0, backend_application_name1: ";
        assert!(balancer.log_contains(missing));
    }
}
