//! Statements that still run when their client has gone.

use super::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, POOL_ACTIVITY, rest, server_version, shared, wait};

/// Starts pgbalancer with a pool of 3, and all statements on the primary.
fn start(topic: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new(topic, |conf| {
        change(conf.with_weighted_reads().weights([1, 0, 0]).set("default_pool_size", "3"))
    });
    await_schema_cache(&fixture);
    fixture
}

/// Waits until the catalog can prove that a statement only reads.
fn await_schema_cache(fixture: &Fixture) {
    let mut client = fixture.client();
    wait::until_true("the model of the catalog", || {
        let route = client.query("PGPOOL EXPLAIN ROUTE SELECT pg_sleep(0) FROM t").succeeded();
        !format!("{:?}", route.rows()).contains("anything")
    });
    client.terminate();
}

/// Returns a direct session that keeps all other sessions from using the table `t`.
fn lock_table(fixture: &Fixture) -> Client {
    let mut holder = Client::connect(&fixture.cluster.target(0, &fixture.database));
    holder.run(&["BEGIN", "LOCK t"]);
    holder
}

/// Returns the number of statements on the primary that sleep or wait for a lock.
fn stuck(fixture: &Fixture) -> usize {
    let sql = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{}' AND wait_event_type IN ('Lock', 'Timeout')",
        fixture.database
    );
    fixture.cluster.on_primary("postgres", &sql).parse().unwrap()
}

/// Lets a new client send messages, and kills it as soon as the server is stuck in them.
fn kill_during(fixture: &Fixture, put: impl FnOnce(&mut Client) -> &mut Client) {
    let before = stuck(fixture);
    let mut client = fixture.client();
    put(&mut client).send();
    wait::until_equal(before + 1, || stuck(fixture));
}

/// Returns the IDs of the sessions with this status.
fn sessions(operator: &mut Client, status: &str) -> Vec<String> {
    let all = operator.query("SHOW POOL_SESSIONS").succeeded();
    let with_status = all.column("session_id").into_iter().zip(all.column("status"));
    with_status.filter(|(_, it)| it == status).map(|(id, _)| id).collect()
}

fn operator(fixture: &Fixture) -> Client {
    Client::connect(&fixture.balancer.target("postgres"))
}

#[test]
fn reads_of_killed_clients_are_cancelled() {
    type Put = fn(&mut Client) -> &mut Client;
    let reads: [Put; 7] = [
        |client| client.simple("SELECT pg_sleep(600)"),
        |client| client.simple("SELECT count(*) FROM t"),
        |client| client.parse("", "SELECT n FROM t WHERE n = $1").bind("", "", &["1"]).execute("", 0).sync(),
        |client| client.parse("", "SELECT pg_sleep(600)").bind("", "", &[]).execute("", 0).flush(),
        |client| client.simple("SELECT pg_sleep(600)").simple("SELECT pg_sleep(601)").simple("ROLLBACK"),
        |client| {
            client.parse("", "SELECT pg_sleep(600)").bind("", "", &[]).execute("", 0).sync();
            client.bind("", "", &[]).execute("", 0).sync()
        },
        |client| {
            client.run(&["BEGIN", "CREATE TEMP SEQUENCE s"]);
            client.simple("SELECT pg_sleep(600)")
        },
    ];
    for (mode, balances) in [("transaction", "on"), ("session", "off")] {
        let topic = format!("killed_reads_{mode}");
        let fixture = start(&topic, |conf| {
            conf.with_8_workers().set("pool_mode", mode).set("load_balance_mode", balances)
        });
        let _holder = lock_table(&fixture);
        for read in reads {
            kill_during(&fixture, read);
            wait::until_equal(0, || stuck(&fixture));
        }
        let mut operator = operator(&fixture);
        wait::until_true("the end of the sessions", || sessions(&mut operator, "abandoned").is_empty());
    }
}

#[test]
fn writes_of_killed_clients_are_not_cancelled() {
    const INSERT: &str = "INSERT INTO t VALUES (2)";
    let fixture = start("killed_writes", |conf| {
        conf.set("load_balance_mode", "off").set("default_pool_size", "7").set("num_init_children", "1")
    });
    let setup =
        format!("CREATE TABLE u (n int); CREATE FUNCTION add() RETURNS void LANGUAGE sql AS '{INSERT}'");
    fixture.run(&[&setup, "SELECT count(*) FROM t, u"]);
    let mut holder = lock_table(&fixture);
    kill_during(&fixture, |client| client.simple(INSERT));
    kill_during(&fixture, |client| client.simple("SELECT add()"));
    kill_during(&fixture, |client| client.simple(&format!("SELECT count(*) FROM t; {INSERT}")));
    kill_during(&fixture, |client| client.simple("SELECT count(*) FROM t").simple(INSERT));
    kill_during(&fixture, |client| {
        client.run(&["BEGIN", "INSERT INTO u VALUES (2)"]);
        client.simple("SELECT count(*) FROM t").simple("COMMIT")
    });
    kill_during(&fixture, |client| {
        for sql in ["SELECT count(*) FROM t", INSERT] {
            client.parse("", sql).bind("", "", &[]).execute("", 0).sync();
        }
        client
    });
    // The only worker notices the clients in their order, so all others are gone when this read is cancelled.
    kill_during(&fixture, |client| client.simple("SELECT pg_sleep(600)"));
    wait::until_equal(6, || stuck(&fixture));
    holder.run(&["COMMIT"]);
    let mut operator = operator(&fixture);
    wait::until_equal(1, || operator.query("SHOW POOL_SESSIONS").rows().len());
    let count = "SELECT count(*) FROM (TABLE t UNION ALL TABLE u) rows WHERE n = 2";
    assert_eq!(fixture.cluster.on_primary(&fixture.database, count), "6");
}

#[test]
fn abandoned_writes_exceed_the_pool_by_its_size() {
    let fixture = start("killed_pool", |conf| {
        conf.with_8_workers().set("default_pool_size", "2").set("rest_api_enabled", "on")
    });
    let mut operator = operator(&fixture);
    let mut waiter = fixture.client();
    let _holder = lock_table(&fixture);
    for _ in 0..4 {
        kill_during(&fixture, |client| client.simple("UPDATE t SET n = 2"));
    }
    wait::until_equal(4, || sessions(&mut operator, "abandoned").len());
    waiter.simple("SELECT txid_current()").send();
    let is_queued = |it: &serde_json::Value| it["wait"] == "connection";
    wait::until_true("a full pool", || {
        let report = rest::get(&fixture.balancer, "/api/v1/sessions").success_json();
        report["sessions"].as_array().unwrap().iter().any(is_queued)
    });
    for (command, left) in [("TERMINATE", 3), ("CANCEL", 2)] {
        let id = sessions(&mut operator, "abandoned").remove(0);
        operator.run(&[&format!("PGPOOL {command} '{id}'")]);
        wait::until_equal((left, left), || (stuck(&fixture), sessions(&mut operator, "abandoned").len()));
    }
    waiter.read_until_ready().succeeded();
}

#[test]
fn server_that_checks_its_clients_ends_their_writes() {
    if !server_version::has_or_skips(14, "client_connection_check_interval") {
        return;
    }
    let setting = "client_connection_check_interval = 100";
    let fixture = Fixture::new("killed_checked", |conf| conf.weights([1, 0, 0]));
    let _holder = lock_table(&fixture);
    let kill_writer = |first: &str| {
        kill_during(&fixture, |client| {
            client.run(&[first]);
            client.simple("UPDATE t SET n = 2").simple("UPDATE t SET n = 3")
        });
        wait::until_equal(0, || stuck(&fixture));
    };
    kill_writer(&format!("SET {setting}"));
    operator(&fixture).run(&[&format!("ALTER DATABASE {} SET {setting}", fixture.database)]);
    wait::until_true("the new default", || {
        fixture.client().query_value("SHOW client_connection_check_interval") != "0"
    });
    kill_writer("SELECT 1");
}

#[test]
fn pause_waits_for_an_abandoned_write() {
    let fixture = start("killed_pause", |conf| conf);
    let mut operator = operator(&fixture);
    let mut holder = lock_table(&fixture);
    kill_during(&fixture, |client| client.simple("UPDATE t SET n = 2"));
    wait::until_equal(1, || sessions(&mut operator, "abandoned").len());
    operator.simple("PGPOOL PAUSE").send();
    wait::hold(std::time::Duration::from_millis(2500));
    assert!(!operator.has_unread_data(), "the pause has begun while a write runs");
    holder.run(&["COMMIT"]);
    operator.read_until_ready().succeeded();
}

#[test]
fn abandoned_write_stays_under_the_time_limits() {
    for limit in ["query_timeout", "transaction_timeout"] {
        let mut fixture = start(&format!("killed_{limit}"), |conf| conf);
        let _holder = lock_table(&fixture);
        kill_during(&fixture, |client| client.simple("UPDATE t SET n = 2"));
        fixture.balancer.rewrite(|conf| conf.set(limit, "'1s'"));
        fixture.balancer.reload();
        wait::until_equal(0, || stuck(&fixture));
        fixture.balancer.wait_log(&format!("({limit})"));
    }
}

#[test]
fn abandoned_write_leaves_its_worker_to_the_next_client() {
    let cluster = shared();
    let database = cluster.database("killed_drop_in");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::drop_in(cluster).set("num_init_children", "1"));
    let fixture = Fixture { cluster, database, balancer };
    let _holder = lock_table(&fixture);
    kill_during(&fixture, |client| client.simple("UPDATE t SET n = 2"));
    assert_eq!(sessions(&mut operator(&fixture), "abandoned").len(), 1);
}
