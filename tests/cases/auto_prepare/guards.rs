//! A kept plan causes no wait, error or other answer that a direct connection would not have.

use super::*;
use crate::harness::recording_proxy::RecordingProxy;

/// Its generic plan divides by zero, and the plan for the value 0 does not.
const FAILS_IF_GENERIC: &str = "SELECT CASE WHEN $1 = 0 THEN n ELSE 100 / 0 END FROM t WHERE n = 1";

/// With its value, the planner drops the subquery. In a generic plan, the subquery runs for hours.
const ENDLESS_IF_GENERIC: &str =
    "SELECT n FROM t WHERE (SELECT count(*) FROM t a, t b, t c, t d, t e, t f) > n OR abs(1) = 1";

/// Replaces the statement `s`.
fn prepare(client: &mut Client, sql: &str) {
    client.close('S', "s").sync().send().read_until_ready().succeeded();
    client.parse("s", sql).describe('S', "s").sync().send().read_until_ready().succeeded();
}

fn add_execution(client: &mut Client) -> &mut Client {
    client.bind("", "s", &["0"]).execute("", 0)
}

fn execute(client: &mut Client) -> Reply {
    add_execution(client).sync().send().read_until_ready().succeeded()
}

#[test]
fn first_five_executions_are_planned_for_their_values() {
    let mut crowd = Crowd::batching("first_executions", 8);
    let log = &shared().primary().log;
    let since = log.position();
    let forms: [(AddMessages<'_>, usize); 4] = [
        (&|client, _| _ = add_execution(client).sync(), 5),
        (&|client, _| _ = add_execution(add_execution(client)).sync(), 2),
        (&|client, _| _ = client.simple("EXECUTE by_sql (0)"), 5),
        (&|client, _| _ = client.parse("", FAILS_IF_GENERIC).bind("", "", &["0"]).execute("", 0).sync(), 2),
    ];
    for (send, count) in forms {
        for is_crowded in [false, true] {
            for client in &mut crowd.clients {
                client.run(&["DEALLOCATE ALL", &format!("PREPARE by_sql AS {FAILS_IF_GENERIC}")]);
                prepare(client, FAILS_IF_GENERIC);
            }
            for _ in 0..count {
                if is_crowded {
                    crowd.send_all(send);
                }
                for client in &mut crowd.clients {
                    if !is_crowded {
                        send(client, 0);
                    }
                    client.send().read_until_ready().succeeded();
                }
            }
        }
    }
    assert!(crowd.batched() > 0);
    // The reads of a failed batch are repeated, so only the server shows its error.
    for entry in log.entries(since, &crowd.target.database) {
        assert!(!entry.text.contains("division by zero"), "{entry:?}");
    }
}

#[test]
fn first_five_executions_get_a_guarded_plan() {
    let mut pair = Pair::forced();
    for _ in ["autocommit", "transaction"] {
        prepare(&mut pair.crowd.clients[0], "SELECT n FROM u WHERE n = $1 AND at < now()");
        assert_eq!(
            pair.count_prepared(|pair| (0..8).for_each(|_| _ = execute(&mut pair.crowd.clients[0]))),
            5
        );
        for _ in 0..8 {
            prepare(&mut pair.crowd.clients[0], FAILS_IF_GENERIC);
            execute(&mut pair.crowd.clients[0]);
        }
        pair.run("BEGIN");
    }
}

#[test]
fn read_of_very_wide_tables_causes_no_error_on_the_server() {
    let mut pair = Pair::forced();
    let log = &shared().primary().log;
    let since = log.position();
    let client = &mut pair.crowd.clients[0];
    let columns: String = (0..900).map(|n| format!(", c{n} int")).collect();
    client.run(&[&format!("CREATE TABLE a (id int{columns})"), "CREATE TABLE b (LIKE a)"]);
    for _ in 0..20 {
        client.parse("", "SELECT count(*) FROM a JOIN b USING (id) WHERE id = $1").describe('S', "");
        let reply = client.bind("", "", &["0"]).execute("", 0).sync().send().read_until_ready();
        assert_eq!(reply.succeeded().value().unwrap(), "0");
    }
    for entry in log.entries(since, &pair.crowd.target.database) {
        assert!(!entry.text.contains("target lists can have at most"), "{entry:?}");
    }
}

#[test]
fn new_statement_has_the_present_tenant() {
    let mut pair = Pair::forced();
    let client = &mut pair.crowd.clients[0];
    client.run(&["CREATE FUNCTION tenant() RETURNS int IMMUTABLE LANGUAGE sql AS $$SELECT current_setting('app.tenant')::int$$"]);
    for tenant in ["1", "2", "3"] {
        client.run(&["BEGIN", &format!("SET LOCAL app.tenant = {tenant}")]);
        prepare(client, "SELECT n FROM t WHERE n = tenant() AND v <> $1");
        for _ in 0..14 {
            assert_eq!(execute(client).value().unwrap(), tenant);
        }
        client.run(&["COMMIT"]);
    }
}

#[test]
fn first_five_writes_are_planned_for_their_values() {
    let mut crowd = Crowd::new("first_writes", 2);
    let [client, other] = &mut crowd.clients[..] else { unreachable!() };
    let update = "UPDATE t SET v = CASE WHEN $1 = 0 THEN v ELSE 100 / 0 END WHERE n = 1";
    for sql in [update, &format!("{FAILS_IF_GENERIC} FOR UPDATE")] {
        // PDO gives the same names to the statements of all its sessions, whether their texts are equal or not.
        for (of_other, executions_of_other) in [("SELECT $1", 0), (sql, 5)] {
            for _ in 0..2 {
                prepare(client, sql);
                prepare(other, of_other);
                (0..executions_of_other).for_each(|_| _ = execute(other));
                (0..5).for_each(|_| _ = execute(client));
            }
        }
    }
}

#[test]
fn new_write_has_the_present_tenant() {
    let mut crowd = Crowd::new("tenant_of_writes", 0);
    crowd.holder.run(&[
        "CREATE FUNCTION tenant() RETURNS int IMMUTABLE LANGUAGE sql AS $$SELECT current_setting('app.tenant')::int$$",
        "CREATE TABLE added (n int DEFAULT tenant(), v int); GRANT ALL ON t, added TO alice",
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON t USING (n = tenant())",
    ]);
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(&crowd.target.with_user("alice")));
    for sql in [
        "UPDATE t SET v = $1 RETURNING n",
        "WITH changed AS (UPDATE t SET v = $1 RETURNING n) TABLE changed",
        "INSERT INTO added (v) VALUES ($1) RETURNING n",
        "SELECT n FROM t WHERE v >= $1 FOR UPDATE",
    ] {
        for tenant in ["1", "2"] {
            client.run(&[&format!("SET app.tenant = {tenant}")]);
            prepare(&mut client, sql);
            // The other session takes the name on the connection, so the client's own copy is gone.
            prepare(&mut other, "SELECT $1");
            for execution in 1..=14 {
                assert_eq!(execute(&mut client).value().unwrap(), tenant, "execution {execution} of {sql}");
            }
        }
    }
}

#[test]
fn time_literal_of_an_inlined_function_is_not_kept() {
    let mut pair = Pair::forced();
    let client = &mut pair.crowd.clients[0];
    client.run(&[
        "CREATE FUNCTION present() RETURNS timestamptz STABLE LANGUAGE sql AS $$SELECT 'now'::timestamptz$$",
    ]);
    for _ in 0..8 {
        assert_eq!(client.query_value("SELECT present() = now() FROM t WHERE n = 1"), "t");
    }
}

#[test]
fn lock_of_another_partition_blocks_no_read() {
    let mut pair = Pair::forced();
    pair.crowd.holder.run(&[
        "CREATE TABLE parted (a int) PARTITION BY LIST (a); CREATE TABLE new PARTITION OF parted FOR VALUES IN (0);
         CREATE TABLE old PARTITION OF parted FOR VALUES IN (1); CREATE VIEW shown AS TABLE parted",
    ]);
    let client = &mut pair.crowd.clients[0];
    client.run(&["SET lock_timeout = '5s'", "TABLE shown"]);
    pair.direct.run(&["BEGIN", "LOCK old"]);
    for _ in 0..8 {
        client.run(&["SELECT * FROM parted WHERE a = 0", "SELECT * FROM shown WHERE a = 0"]);
        prepare(client, "SELECT * FROM parted WHERE a = $1");
        execute(client);
    }
}

#[test]
fn release_waits_for_a_read_unless_it_is_a_key_lookup() {
    let network = RecordingProxy::start(&shared().target(0, "postgres"));
    let port = network.target().port.to_string();
    let mut pair = Pair::with(shared(), |conf| conf.set("debug_batches", "on").set("backend_port0", &port))
        .with_skewed_data();
    pair.crowd.holder.run(&[
        "CREATE VIEW shown AS TABLE p; CREATE TABLE guarded (id int PRIMARY KEY)",
        "ALTER TABLE guarded ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON guarded USING (id IN (SELECT day FROM p))",
    ]);
    // Returns the number of round trips from the last SAVEPOINT to its RELEASE.
    let round_trips = || {
        let replies = network.messages().concat();
        let attempt = &replies[replies.iter().rposition(|it| it.starts_with("C SAVEPOINT")).unwrap()..];
        let before_release = attempt.iter().take_while(|it| !it.starts_with("C RELEASE"));
        1 + before_release.filter(|it| it.starts_with("Z ")).count()
    };
    for (sql, expected) in [
        ("SELECT * FROM p WHERE id = 3", 1),
        ("SELECT * FROM p JOIN q ON q.id = p.day WHERE p.id = 3 ORDER BY p.id LIMIT 1", 2),
        ("SELECT EXISTS (SELECT FROM p WHERE id = 3)", 1),
        ("SELECT (SELECT day FROM q WHERE id = 3) FROM p WHERE id = 3", 2),
        ("SELECT a.day FROM p a JOIN p b ON b.id = a.day WHERE a.id = 3", 2),
        ("SELECT * FROM p WHERE shop = 3", 2),
        ("SELECT max(id) FROM p WHERE shop = 3", 2),
        ("SELECT count(*) FROM p JOIN q ON q.day = p.day WHERE p.id = 3", 2),
        ("SELECT EXISTS (SELECT FROM p WHERE shop = 3) FROM q WHERE id = 3", 2),
        ("WITH c AS (SELECT id FROM p WHERE shop = 3) SELECT * FROM c WHERE id = 3", 2),
        ("SELECT id FROM p WHERE id = 3 UNION ALL SELECT id FROM q WHERE day = 7", 2),
        ("SELECT * FROM shown WHERE id = 3", 2),
        ("SELECT * FROM guarded WHERE id = 3", 2),
    ] {
        wait::until_true(sql, || {
            pair.run("BEGIN ISOLATION LEVEL REPEATABLE READ");
            let prepared = pair.count_prepared(|pair| pair.compare(sql));
            pair.run("COMMIT");
            prepared > 1
        });
        assert_eq!(round_trips(), expected, "{sql}");
    }
}

#[test]
fn distant_server_gets_no_further_round_trip_for_a_short_read() {
    let network = RecordingProxy::delayed(&shared().target(0, "postgres"), Duration::from_millis(20));
    let port = network.target().port.to_string();
    let mut pair = Pair::with(shared(), |conf| conf.set("backend_port0", &port));
    pair.run("BEGIN; INSERT INTO u (n) VALUES (0)");
    wait::until_true("the obstacle", || {
        pair.run("SELECT v FROM t WHERE n = 1");
        let reasons = pair.crowd.clients[0].query("SHOW POOL_STATEMENTS").column("not_prepared_because");
        reasons.iter().any(|reason| reason.starts_with("unbounded"))
    });
}

#[test]
fn bad_generic_plan_is_given_up_in_a_transaction() {
    let mut pair = Pair::forced();
    let client = &mut pair.crowd.clients[0];
    client.run(&["SET plan_cache_mode = force_generic_plan; SET jit = off; SET statement_timeout = '10s'"]);
    client.run(&["TABLE t"]);
    for (start, inserted) in [
        (&["BEGIN"][..], "0"),
        (&["BEGIN ISOLATION LEVEL REPEATABLE READ", "INSERT INTO t VALUES (0, 0)"], "1"),
        (&["BEGIN", "INSERT INTO t VALUES (0, 0)", "SAVEPOINT own"], "2"),
    ] {
        client.run(start);
        let reply = client.query(ENDLESS_IF_GENERIC).succeeded();
        assert_eq!(reply.status(), 'T');
        assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
        assert_eq!(pair.direct.query_value("SELECT count(*) FROM t WHERE n = 0"), inserted);
    }
    let reasons = client.query("SHOW POOL_STATEMENTS").column("not_prepared_because");
    assert!(reasons.iter().any(|reason| reason.starts_with("slower")), "{reasons:?}");
}

#[test]
fn join_by_keys_that_was_planned_for_empty_tables_is_given_up() {
    const JOIN: &str = "SELECT b.v FROM batch b JOIN line l ON b.id = l.batch WHERE l.id = 7";
    let mut pair = Pair::forced();
    pair.crowd.holder.run(&[
        "CREATE TABLE batch (id int PRIMARY KEY, v int) WITH (autovacuum_enabled = off)",
        "CREATE TABLE line (id int PRIMARY KEY, batch int) WITH (autovacuum_enabled = off)",
        "VACUUM batch, line",
    ]);
    pair.run("SET statement_timeout = '4s'");
    // The server keeps the generic plan after five executions.
    wait::until_true("a generic plan", || pair.count_prepared(|pair| pair.compare(JOIN)) > 6);

    let client = &mut pair.crowd.clients[0];
    client.run(&[
        "BEGIN",
        "INSERT INTO batch SELECT n, -n FROM generate_series(1, 15000) n",
        "INSERT INTO line SELECT n, n FROM generate_series(1, 15000) n",
    ]);
    assert_eq!(client.query_value(JOIN), "-7");
    assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
    assert_eq!(pair.direct.query_value("SELECT count(*) FROM line"), "15000");
}

#[test]
fn bad_generic_plan_does_not_reach_statement_timeout() {
    let mut pair = Pair::forced();
    let target = &pair.crowd.target;
    pair.direct.run(&[&format!(
        "GRANT SELECT ON t TO alice; ALTER ROLE alice IN DATABASE {} SET statement_timeout = 250",
        target.database
    )]);
    let check = |mut client: Client, setting: &str| {
        client.run(&["SET plan_cache_mode = force_generic_plan; SET jit = off", setting, ENDLESS_IF_GENERIC]);
    };
    check(Client::connect(target), "SET statement_timeout = 250");
    check(Client::connect(target), "SET statement_timeout = 199");
    check(Client::try_connect(target, &[("options", "-c statement_timeout=250")]).unwrap(), "");
    check(Client::connect(&target.with_user("alice")), "");
}

#[test]
fn audited_read_keeps_its_literals() {
    let mut pair = Pair::forced();
    let target = pair.crowd.target.with_user("alice");
    pair.direct.run(&[&format!(
        "GRANT SELECT ON t TO alice; ALTER ROLE alice IN DATABASE {} SET pgaudit.log = 'read'",
        target.database
    )]);
    let mut client = Client::connect(&target);
    assert_eq!(pair.count_prepared(|_| client.run(&["SELECT v FROM t WHERE n = 1"; 3])), 0);
    assert_eq!(
        pair.count_prepared(|_| _ = client.extended("SELECT v FROM t WHERE n = $1", &["1"]).succeeded()),
        1
    );
}

mod hosts {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    /// A stopped postmaster accepts a cancel request, but passes it on only after the read has ended.
    #[test]
    fn late_cancel_request_aborts_no_transaction() {
        let cluster = Cluster::private();
        let mut pair = Pair::on(&cluster, "on");
        let mut observer = Client::connect(&cluster.target(0, &pair.crowd.target.database));
        let postmaster = observer.query_value(r"SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)");
        let postmaster = Pid::from_raw(postmaster.parse().unwrap());
        let read = "SELECT n FROM u WHERE n = 1";
        let client = &mut pair.crowd.clients[0];
        client.run(&["SET statement_timeout = '12s'", read, "BEGIN", "INSERT INTO t VALUES (0, 0)"]);
        pair.direct.run(&["BEGIN", "LOCK u"]);

        // pgbalancer cannot ask the server whether the read waits for a lock, so it cancels the read.
        kill(postmaster, Signal::SIGSTOP).unwrap();
        client.simple(read).send();
        pair.crowd.balancer.wait_log("forwarding cancel request");
        pair.direct.run(&["COMMIT"]);
        let last_query = "SELECT query FROM pg_stat_activity WHERE state = 'idle in transaction'";
        wait::until_equal(vec![read.replace('1', "$1")], || observer.query(last_query).column("query"));
        assert!(!client.has_unread_data());

        kill(postmaster, Signal::SIGCONT).unwrap();
        assert_eq!(client.read_until_ready().succeeded().value().unwrap(), "1");
        assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
        assert_eq!(observer.query_value("SELECT count(*) FROM t WHERE n = 0"), "1");
    }
}

mod interop {
    use super::*;
    use crate::harness::tools;

    #[test]
    fn large_tenant_does_not_stall_a_transaction_of_psycopg2() {
        let mut pair = Pair::forced();
        // Tenant 0 owns a sixth of the rows, and 20,000 tenants share the rest.
        pair.crowd.holder.run(&[
            "CREATE TABLE contacts AS SELECT n AS id, CASE WHEN n <= 20000 THEN 0 ELSE 1 + n % 20000 END AS tenant,
                n || '@example.org' AS email FROM generate_series(1, 120000) n",
            "CREATE TABLE orders AS SELECT *, id % 100 AS total FROM contacts",
            "CREATE INDEX ON contacts (tenant); CREATE INDEX ON orders (tenant); ANALYZE contacts, orders",
        ]);
        tools::run(&mut tools::python(&pair.crowd.target, "large_tenant.py")).succeeded();
        assert_eq!(pair.direct.query_value("SELECT count(*) FROM t WHERE n = 0"), "1");
        assert!(pair.prepared_calls() > 0);
    }
}

mod long {
    use super::*;

    /// The reads end at about the time at which pgbalancer cancels them.
    #[test]
    fn racing_cancel_requests_abort_no_transaction() {
        let mut pair = Pair::forced();
        let client = &mut pair.crowd.clients[0];
        // With this limit, a speculative execution is cancelled after 100 to 200 ms.
        client.run(&["SET statement_timeout = 800; SET jit = off; SET max_parallel_workers_per_gather = 0"]);
        let (mut rows, mut committed, mut cancels) = (200, 0, 0);
        for round in 0..200 {
            let read =
                format!("SELECT count(*) FROM t a, t b, generate_series(1, {rows}) WHERE a.n + b.n > 0");
            let insert = "INSERT INTO u (n) VALUES (0)";
            client.run(&["BEGIN"]);
            let statements = if round % 3 == 0 { [&*read, insert] } else { [insert, &*read] };
            if let Some(error) = statements.iter().find_map(|sql| client.query(sql).error()) {
                // On a busy machine, the original can exceed the limit, too.
                assert!(error.message.contains("statement timeout"), "round {round}: {error:?}");
                client.run(&["ROLLBACK"]);
            } else {
                assert_eq!(client.query("COMMIT").tags(), ["COMMIT"], "round {round}");
                committed += 1;
            }
            // Steer the duration of the read towards the time of the cancel request.
            let total = pair.crowd.balancer.log().matches("forwarding cancel request").count();
            rows = if total > cancels { rows * 9 / 10 } else { rows * 11 / 10 + 1 };
            cancels = total;
        }
        eprintln!("{cancels} cancel requests, {committed} commits");
        assert!(cancels > 20 && committed > 100);
        assert_eq!(pair.direct.query_value("SELECT count(*) FROM u WHERE n = 0"), committed.to_string());
    }
}
