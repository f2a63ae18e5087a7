//! `late_transactions`: a transaction that has only read holds no server connection, if the operator has chosen that.

use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, rest, shared, wait};

const READ: &str = "SELECT v FROM t WHERE n = 1";
const FAILING_READ: &str = "SELECT v / (n - 1) FROM t WHERE n = 1";

/// Starts a balancer with one server connection, to the primary, and late transactions.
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
    let balancer = Balancer::start(change(conf.with_late_transactions().set("query_wait_timeout", "10")));
    balancer.wait_roles();
    let target = balancer.target(&database);
    (balancer, target)
}

fn run(client: &mut Client, is_simple: bool, sql: &str) -> Reply {
    if is_simple { client.query(sql) } else { client.extended(sql, &[]) }
}

fn server_transactions(target: &ConnectTarget) -> String {
    let sql = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{}' AND state LIKE 'idle in%'",
        target.database
    );
    shared().on_node(0, "postgres", &sql)
}

#[test]
fn start_transaction_after_comments_keeps_its_tag() {
    let (_balancer, target) = start("late_tag", |conf| conf);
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
    let (_balancer, target) = start("late_chain", |conf| conf.weights([0, 1, 0]));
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
fn idle_readers_share_one_connection_and_see_commits() {
    let (_balancer, target) = start("late_readers", |conf| conf);
    let mut clients: Vec<Client> = (0..6).map(|_| Client::connect(&target)).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        let begin =
            ["BEGIN", "BEGIN READ ONLY", "START TRANSACTION ISOLATION LEVEL READ COMMITTED"][number % 3];
        run(client, number < 3, begin).succeeded();
        assert_eq!(run(client, number < 3, READ).succeeded().status(), 'T');
    }
    Client::connect(&target).query("UPDATE t SET v = 11").succeeded();
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!(run(client, number < 3, READ).value().as_deref(), Some("11"));
        let end = run(client, number < 3, "COMMIT");
        assert_eq!((end.tags(), end.status()), (vec!["COMMIT".to_owned()], 'I'));
    }
}

#[test]
fn other_statements_start_the_transaction() {
    let (_balancer, target) = start("late_start", |conf| conf);
    let mut client = Client::connect(&target);
    for sql in [
        "INSERT INTO other VALUES (1)",
        "LOCK t",
        "SELECT v FROM t FOR SHARE",
        "SAVEPOINT a",
        "DECLARE c CURSOR FOR TABLE t",
        "SET LOCAL work_mem = '5MB'",
        "SELECT txid_current() FROM t",
        "SELECT own() FROM t",
        "SELECT now() FROM t",
    ] {
        client.query("BEGIN").succeeded();
        client.query(READ).succeeded();
        assert_eq!(server_transactions(&target), "0", "{sql}");
        client.query(sql).succeeded();
        assert_eq!(server_transactions(&target), "1", "{sql}");
        client.query("ROLLBACK").succeeded();
    }
    assert_eq!(client.query_value("SELECT count(*) FROM other"), "0");
}

#[test]
fn snapshot_starts_the_transaction_at_once() {
    let (_balancer, target) = start("late_snapshot", |conf| conf);
    let mut client = Client::connect(&target);
    client.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ", READ]);
    assert_eq!(server_transactions(&target), "1");
}

#[test]
fn former_on_is_off_until_the_suggested_rule_is_set() {
    let (balancer, target) = start("late_rule", |conf| {
        conf.set("late_transactions", "on").set("rest_api_enabled", "on").unset("query_wait_timeout")
    });
    assert!(balancer.log().contains("late_transactions = on is taken as off"));
    let [mut web, mut job] =
        ["web", "job"].map(|name| Client::try_connect(&target, &[("application_name", name)]).unwrap());
    let usage = || rest::get(&balancer, "/api/v1/pools/usage").json()["pools"].to_string();
    for (sql, is_suggested) in [(READ, true), ("INSERT INTO other VALUES (1)", false)] {
        web.run(&["BEGIN", sql]);
        assert!(!usage().contains("late_transactions"), "no client waits");
        job.simple(READ).send();
        wait::until_true("the waiting client", || usage().contains(r#""waiting":1"#));
        // A worker publishes the users of its connections with a delay.
        wait::until_equal(is_suggested, || usage().contains("late_transactions = always"));
        assert!(!is_suggested || bctl(&balancer, &["doctor"]).out.contains("late_transactions = always"));
        web.run(&["COMMIT"]);
        job.read_until_ready().succeeded();
    }

    let set_rule =
        |condition, value| bctl(&balancer, &["rules", "set", condition, value, "--late-transactions"]);
    assert!(set_rule("--tag", "a=b").err.contains("not to a statement or tag"));
    set_rule("--application", "web").succeeded();
    let open_after_read = |client: &mut Client| {
        client.run(&["BEGIN", READ]);
        let open = server_transactions(&target);
        client.run(&["COMMIT"]);
        open
    };
    wait::until_equal("0".to_owned(), || open_after_read(&mut web));
    assert_eq!(open_after_read(&mut job), "1");
}

#[test]
fn client_gets_the_answers_of_postgresql() {
    let (_balancer, target) = start("late_answers", |conf| conf);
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
    let (_balancer, target) = start("late_pipeline", |conf| conf);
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
    let (_balancer, target) = start("late_notify", |conf| conf);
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
        let (balancer, target) = start(&format!("late_{name}"), |conf| conf.set(name, "1s"));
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
    for value in ["always", "off"] {
        let (_balancer, target) = start(&format!("late_standby_{value}"), |conf| {
            conf.weights([0, 1, 0]).set("sr_check_period", "600").set("late_transactions", value)
        });
        let mut client = Client::connect(&target);
        client.query("UPDATE t SET v = 7").succeeded();
        wait::until_equal(shared().nodes[1].port.to_string(), || {
            client.query("BEGIN").succeeded();
            let port = client.query_value("SELECT inet_server_port() FROM t WHERE n = 1 AND v = 7");
            client.query("COMMIT").succeeded();
            port
        });
    }
}

#[test]
fn failed_transaction_ends_without_a_free_connection() {
    let (_balancer, target) = start("late_exhausted", |conf| conf.set("query_wait_timeout", "1"));
    let [mut client, mut holder] = [(); 2].map(|()| Client::connect(&target));
    client.query("BEGIN").succeeded();
    assert_eq!(client.query(FAILING_READ).status(), 'E');
    holder.query("BEGIN; LOCK other").succeeded();
    assert_eq!(client.query(READ).status(), 'E');
    assert_eq!(client.query("ROLLBACK").succeeded().status(), 'I');
}

#[test]
fn paused_transactions_send_nothing_to_servers() {
    let (_balancer, target) = start("late_pause", |conf| conf.set("pause_timeout", "1"));
    let [mut failed, mut reader] = [(); 2].map(|()| Client::connect(&target));
    reader.query("BEGIN").succeeded();
    failed.query("BEGIN").succeeded();
    assert_eq!(failed.query(FAILING_READ).status(), 'E');
    Client::connect(&target).query("PGPOOL PAUSE").succeeded();
    let paused_at = shared().on_node(0, "postgres", "SELECT now()");
    assert_eq!(reader.query("TABLE other").error_code(), "57P03");
    assert_eq!(failed.query(READ).error_code(), "25P02");
    let used = format!(
        "SELECT count(*) FROM pg_stat_activity
        WHERE datname = '{}' AND backend_type = 'client backend' AND query_start > '{paused_at}'",
        target.database
    );
    assert_eq!(shared().on_node(0, "postgres", &used), "0");
}
