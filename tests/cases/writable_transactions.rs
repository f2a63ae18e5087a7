//! With the recommended profile, COPY TO and transactions that may write run on the primary, unless an operator chooses otherwise.

use super::fixture::Fixture;
use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, rest, shared, wait};

const READ: &str = "SELECT v FROM t WHERE n = 1";
const FAILING_READ: &str = "SELECT v / (n - 1) FROM t WHERE n = 1";

/// Starts a balancer with one server connection, to the primary.
fn start(topic: &str, change: impl FnOnce(Conf) -> Conf) -> (Balancer, ConnectTarget) {
    let database = shared().database(topic);
    shared().prepare(
        &database,
        "CREATE TABLE t AS SELECT n, n * 10 AS v FROM generate_series(1, 3) AS n;
        CREATE TABLE other (n int);
        CREATE FUNCTION own() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'",
    );
    let conf =
        Conf::of(shared()).weights([1, 0, 0]).set("num_init_children", "1").set("default_pool_size", "1");
    let balancer = Balancer::start(change(conf.set("query_wait_timeout", "10")));
    balancer.wait_roles();
    let target = balancer.target(&database);
    (balancer, target)
}

fn run(client: &mut Client, is_simple: bool, sql: &str) -> Reply {
    if is_simple { client.query(sql) } else { client.extended(sql, &[]) }
}

#[test]
fn start_transaction_after_comments_keeps_its_tag() {
    let (_balancer, target) = start("writable_tag", |conf| conf);
    let mut client = Client::connect(&target);
    client.query(READ).succeeded();
    for is_simple in [true, false] {
        let reply = run(&mut client, is_simple, "; /* a /* b */ */ -- c\n START TRANSACTION");
        assert_eq!(reply.tags(), ["START TRANSACTION"]);
        client.query("COMMIT").succeeded();
    }
}

#[test]
fn chained_isolation_level_survives_a_failed_write() {
    let (_balancer, target) = start("writable_chain", |conf| conf.weights([0, 1, 0]));
    let mut client = Client::connect(&target);
    for sql in [
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "COMMIT AND CHAIN",
        "UPDATE t SET v = 1 / 0",
        "ROLLBACK AND CHAIN",
    ] {
        client.query(sql);
    }
    assert_eq!(client.query_value("SHOW transaction_isolation"), "serializable");
}

#[test]
fn client_gets_the_answers_of_postgresql() {
    let (_balancer, target) = start("writable_answers", |conf| conf.weights([1, 1, 0]));
    let mut clients = [Client::connect(&target), Client::connect(&shared().target(0, &target.database))];
    let next = [
        READ,
        "COMMIT",
        "ROLLBACK",
        "COMMIT AND CHAIN",
        "ROLLBACK AND CHAIN",
        "BEGIN",
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "SET TRANSACTION READ WRITE",
        "INSERT INTO other VALUES (1)",
        "ROLLBACK TO a",
        "VACUUM t",
        "COMMIT; TABLE t",
        "",
    ];
    for (is_simple, begin) in [(true, "BEGIN"), (false, "BEGIN"), (true, "BEGIN READ ONLY")] {
        for (read, next) in [READ, FAILING_READ].into_iter().flat_map(|read| next.map(|next| (read, next))) {
            for sql in [begin, read, next, READ, "SHOW transaction_read_only", "ROLLBACK"] {
                let [got, expected] = clients.each_mut().map(|client| {
                    let reply = run(client, is_simple, sql);
                    (
                        reply.kinds(),
                        reply.rows(),
                        reply.tags(),
                        reply.error().map(|error| error.code),
                        reply.status(),
                    )
                });
                assert_eq!(got, expected, "{sql} in: {begin}; {read}; {next}");
            }
        }
    }
}

#[test]
fn write_behind_a_failed_read_does_not_run() {
    let (_balancer, target) = start("writable_pipeline", |conf| conf);
    let mut client = Client::connect(&target);
    let statements = ["BEGIN", FAILING_READ, "INSERT INTO other VALUES (1)", "COMMIT"];
    for sql in statements {
        client.parse("", sql).bind("", "", &[]).execute("", 0).sync();
    }
    client.send();
    assert_eq!(statements.map(|_| client.read_until_ready().status()), ['T', 'E', 'E', 'I']);
    assert_eq!(client.query_value("SELECT count(*) FROM other"), "0");
}

#[test]
fn notifications_wait_for_the_end() {
    let (_balancer, target) = start("writable_notify", |conf| conf.set("default_pool_size", "2"));
    let [mut client, mut witness] = [(); 2].map(|()| Client::connect(&target));
    witness.query("LISTEN news").succeeded();
    for sql in ["LISTEN news", "BEGIN", READ] {
        client.query(sql).succeeded();
    }
    Client::connect(&target).query("NOTIFY news").succeeded();
    witness.read_until('A');
    assert_eq!(client.query(READ).kinds(), "TDCZ");
    assert_eq!(client.query("COMMIT").kinds(), "CAZ");
}

#[test]
fn time_limits_apply() {
    for (name, code) in [("idle_transaction_timeout", "25P03"), ("transaction_timeout", "25P04")] {
        let (balancer, target) = start(&format!("writable_{name}"), |conf| conf.set(name, "1s"));
        let mut client = Client::connect(&target);
        for sql in [READ, "BEGIN", READ] {
            client.query(sql).succeeded();
        }
        wait::until_true("the limit", || balancer.log().contains(&format!("({name})")));
        client.assert_ends(code);
    }
}

#[test]
fn reads_in_a_transaction_return_to_the_standby_after_a_write() {
    let (_balancer, target) =
        start("writable_standby", |conf| conf.weights([0, 1, 0]).set("sr_check_period", "600"));
    let mut client = Client::connect(&target);
    client.query("UPDATE t SET v = 7").succeeded();
    wait::until_equal(1, || node_after(&mut client, &["BEGIN"]));
}

const PORT: &str = "SELECT inet_server_port() FROM t WHERE n = 1";

/// Starts a balancer whose primary has a weight, although node 1 gets almost all balanced reads.
fn mostly_on_standby(change: impl FnOnce(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new("writable", |conf| {
        let conf = conf.with_fixed_read_node().weights([1, 100_000_000, 0]);
        change(conf.set("delay_threshold_by_time", "0").set("rest_api_enabled", "on"))
    });
    fixture.balancer.wait_roles();
    wait::until_equal(1, || shared().node_of_port(&fixture.client().query_value(PORT)));
    fixture
}

/// Returns the node of a transaction's reads in both protocols, and commits.
fn node_after(client: &mut Client, begin: &[&str]) -> usize {
    client.run(begin);
    let ports = [false, true].map(|is_simple| run(client, is_simple, PORT).succeeded().value().unwrap());
    assert_eq!(ports[0], ports[1]);
    client.run(&["COMMIT"]);
    shared().node_of_port(&ports[0])
}

fn node_of_copy(client: &mut Client) -> usize {
    let reply = client.query(&format!("COPY ({PORT}) TO STDOUT")).succeeded();
    let row = reply.messages.iter().find(|message| message.kind == 'd').unwrap();
    shared().node_of_port(String::from_utf8_lossy(&row.body).trim())
}

#[test]
fn only_read_only_transactions_use_a_standby() {
    let fixture = mostly_on_standby(|conf| conf);
    let mut client = fixture.client();
    let rows: [(&[&str], usize); 7] = [
        (&["BEGIN"], 0),
        (&["BEGIN READ ONLY"], 1),
        (&["BEGIN", ""], 0),
        (&["BEGIN", "COMMIT AND CHAIN"], 0),
        (&["BEGIN", "SET TRANSACTION READ ONLY"], 1),
        (&["BEGIN READ ONLY", "SET TRANSACTION READ WRITE"], 0),
        (&["BEGIN READ WRITE"], 0),
    ];
    for (begin, node) in rows {
        assert_eq!(node_after(&mut client, begin), node, "{begin:?}");
    }
    for sql in ["BEGIN", PORT] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    let mut migration = Client::connect(&shared().target(0, &fixture.database));
    assert_eq!(migration.query("BEGIN; LOCK t NOWAIT").error_code(), "55P03");
}

#[test]
fn only_reads_that_the_choice_would_move_are_counted() {
    let fixture = mostly_on_standby(|conf| conf);
    let mut client = fixture.client();
    for _ in 0..3 {
        node_after(&mut client, &["BEGIN"]);
        node_after(&mut client, &["BEGIN", "SELECT now() FROM t"]);
        node_after(&mut client, &["BEGIN", "DELETE FROM t WHERE false"]);
        node_after(&mut client, &["BEGIN ISOLATION LEVEL REPEATABLE READ"]);
    }
    let metrics = rest::get(&fixture.balancer, "/metrics").body;
    let line = metrics.lines().find(|line| line.contains("writable_transaction"));
    assert_eq!(line, Some(r#"pgbalancer_primary_reads_total{rule="writable_transaction"} 6"#));
    client.run(&["BEGIN"]);
    assert_eq!(
        client.query(&format!("PGPOOL EXPLAIN ROUTE {PORT}")).column("rule"),
        ["writable_transaction"]
    );
}

#[test]
fn copy_uses_a_standby_only_if_it_is_read_only() {
    let fixture = mostly_on_standby(Conf::with_balanced_transactions);
    let mut client = fixture.client();
    assert_eq!([(); 3].map(|()| node_of_copy(&mut client)), [0; 3]);
    for (begin, node) in [("BEGIN", 0), ("BEGIN READ ONLY", 1)] {
        assert_eq!(node_after(&mut client, &[begin]), 1);
        client.run(&[begin, PORT]);
        assert_eq!(node_of_copy(&mut client), node, "{begin}");
        client.run(&["COMMIT"]);
    }
}

#[test]
fn operator_chooses_standbys_for_an_application() {
    let fixture = mostly_on_standby(|conf| conf.set("app_name_redirect_preference_list", "'listed:standby'"));
    let command = |line: &str| bctl(&fixture.balancer, &line.split(' ').collect::<Vec<_>>());
    let nodes = |name| {
        let mut client = Client::try_connect(&fixture.target(), &[("application_name", name)]).unwrap();
        [node_after(&mut client, &["BEGIN"]), node_of_copy(&mut client)]
    };
    assert!(
        command("rules set --tag a=b --balance-writable-transactions")
            .err
            .contains("not to a statement or tag")
    );
    command("rules set --application web --balance-writable-transactions").succeeded();
    command("rules set --application routed --route standby").succeeded();
    for (name, expected) in [("web", [1, 0]), ("routed", [1, 1]), ("listed", [1, 1]), ("job", [0, 0])] {
        assert_eq!(nodes(name), expected, "{name}");
    }
    command("nodes weight 0 0").succeeded();
    assert_eq!(nodes("job"), [1, 1]);
}

#[test]
fn refused_wal_functions_abort_no_transaction() {
    let (_balancer, target) = start("writable_refused", |conf| {
        conf.weights([0, 1, 0])
            .set("pool_mode", "session")
            .set("default_pool_size", "2")
            .with_balanced_transactions()
    });
    let rights = "REVOKE ALL ON FUNCTION pg_current_wal_insert_lsn() FROM PUBLIC; GRANT ALL ON t TO bob";
    shared().prepare(&target.database, rights);
    let [mut client, mut writer] = [(); 2].map(|()| Client::connect(&target.with_user("bob")));
    for is_simple in [true, false].repeat(3) {
        for sql in ["BEGIN", READ] {
            run(&mut client, is_simple, sql).succeeded();
        }
        let written = writer.query_value("UPDATE t SET v = v + 1 WHERE n = 1 RETURNING v");
        assert_eq!(run(&mut client, is_simple, READ).succeeded().value(), Some(written));
        assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
    }
}
