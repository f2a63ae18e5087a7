//! A kept plan causes no wait, error or other answer that a direct connection would not have.

use super::*;

/// Its generic plan divides by zero, and the plan for the value 0 does not.
const FAILS_IF_GENERIC: &str = "SELECT CASE WHEN $1 = 0 THEN n ELSE 100 / 0 END FROM t WHERE n = 1";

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
fn scan_that_stops_early_is_not_prepared_in_a_transaction() {
    let mut pair = Pair::forced().with_skewed_data();
    for (sql, reason) in [
        ("SELECT id FROM p WHERE shop = 3 ORDER BY id DESC LIMIT 20", "unbounded"),
        ("SELECT 1 FROM p WHERE shop = 3 LIMIT 1", "unbounded"),
        ("SELECT max(id) FROM p WHERE shop = 3", "unbounded"),
        ("SELECT EXISTS (SELECT FROM p WHERE shop = 3)", "unbounded"),
        ("SELECT EXISTS (SELECT FROM p WHERE shop = 3) FROM q WHERE id = 3", "unbounded"),
        ("SELECT id FROM p WHERE id = 3 AND EXISTS (SELECT FROM q WHERE q.id = p.day)", ""),
        ("SELECT max(id) FROM p WHERE shop = 3 GROUP BY day", ""),
        ("SELECT * FROM p JOIN q ON q.id = p.day WHERE p.id = 3 ORDER BY p.id LIMIT 1", ""),
    ] {
        assert!(pair.count_prepared(|pair| pair.compare(sql)) > 0, "{sql}");
        pair.run("BEGIN ISOLATION LEVEL REPEATABLE READ");
        assert_eq!(pair.count_prepared(|pair| pair.compare(sql)) > 0, reason.is_empty(), "{sql}");
        assert_eq!(pair.obstacle(sql), reason, "{sql}");
        pair.run("COMMIT");
    }
}

#[test]
fn bad_generic_plan_does_not_reach_statement_timeout() {
    let mut pair = Pair::forced();
    // With its value, the planner drops the subquery. Without, that runs for hours.
    let read = "SELECT n FROM t WHERE (SELECT count(*) FROM t a, t b, t c, t d, t e, t f) > n OR abs(1) = 1";
    let target = &pair.crowd.target;
    pair.direct.run(&[&format!(
        "GRANT SELECT ON t TO alice; ALTER ROLE alice IN DATABASE {} SET statement_timeout = 250",
        target.database
    )]);
    let check = |mut client: Client, setting: &str| {
        client.run(&["SET plan_cache_mode = force_generic_plan; SET jit = off", setting, read]);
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
