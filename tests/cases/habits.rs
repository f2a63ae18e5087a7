//! Ordinary habits of applications and drivers keep batches and the local answer to BEGIN.

use std::cell::Cell;

use crate::harness::crowd::Crowd;
use crate::harness::{Client, POOL_ACTIVITY, shared, wait};

const READ: &str = "SELECT v FROM t WHERE n > $1 ORDER BY n";

fn start(topic: &str, schema: &str) -> (Crowd, Client) {
    let mut crowd = Crowd::new(topic, 5);
    crowd.holder.query(schema).succeeded();
    let direct = Client::connect(&shared().target(0, &crowd.target.database));
    (crowd, direct)
}

fn send(client: &mut Client, sql: &str) {
    if sql.contains("$1") {
        client.parse("", sql).bind("", "", &["1"]).execute("", 0).sync();
    } else {
        client.simple(sql);
    }
}

/// Sends a text with a new number for each `#` until it is batched, and compares the answers.
fn assert_batched(crowd: &mut Crowd, direct: &mut Client, text: &str) {
    let (before, round) = (crowd.batched(), Cell::new(0));
    let sql = |number: usize| {
        text.replace('#', &format!("{}{number}", round.get()))
            .replace('?', ["true", "false", "NULL"][number % 3])
    };
    wait::until_true(text, || {
        round.update(|it| it + 1);
        for (number, reply) in crowd.run(&|client, number| send(client, &sql(number))).into_iter().enumerate()
        {
            send(direct, &sql(number));
            assert_eq!(reply.succeeded().messages, direct.send().read_until_ready().messages, "{text}");
        }
        crowd.batched() > before
    });
}

fn describe(client: &mut Client, sql: &str) {
    client.parse("", sql).describe('S', "").sync().send().read_until_ready().succeeded();
}

#[test]
fn reads_with_new_comments_and_literals_are_batched() {
    let (mut crowd, mut direct) = start("habit_texts", "");
    for text in [
        "SELECT v FROM t WHERE n = # /*controller='show',traceparent='00-#'*/;",
        "/* # */ WITH w AS (SELECT v FROM t WHERE n = #) TABLE w -- #",
        "(SELECT v FROM t WHERE n = $1) UNION ALL (SELECT #) /* # */",
        r"SELECT #.5,  -#e-2, ?, 'it''s #', '[#]'::jsonb,  E'%\\_#', '\x##'::bytea, $a$'#$a$ FROM t WHERE n = 1",
        "SELECT current_setting('work_mem') FROM t WHERE n = #",
    ] {
        assert_batched(&mut crowd, &mut direct, text);
    }
    for text in ["/*+ SeqScan(t) */ SELECT v FROM t WHERE n = 1", r"SELECT '\' FROM t WHERE n = 1"] {
        crowd.run_unbatched(&|client, _| send(client, text));
    }
}

#[test]
fn leading_comment_decides_the_route_of_its_own_text() {
    let mut crowd =
        Crowd::with("habit_route", 0, |conf| conf.weights([0, 1, 0]).set("allow_sql_comments", "off"));
    for (comment, node) in [("", 1), ("/*NO LOAD BALANCE*/", 0)].repeat(3) {
        let sql = format!("{comment} SELECT inet_server_port() /* {node} */");
        wait::until_equal(shared().nodes[node].port.to_string(), || crowd.holder.query_value(&sql));
    }
}

#[test]
fn hint_for_the_primary_holds_in_the_recommended_profile() {
    let mut crowd = Crowd::with("habit_hint", 0, |conf| conf.weights([0, 1, 0]));
    let [primary, standby] = [0, 1].map(|node| shared().nodes[node].port.to_string());
    for hint in ["/*NO LOAD BALANCE*/", " /* no load balance */", "/* trace */ /*NO LOAD BALANCE*/ -- x\n"] {
        // The cached route of a text with another comment must not apply.
        wait::until_equal(standby.clone(), || {
            crowd.holder.query_value("/* trace */ SELECT inet_server_port()")
        });
        let sql = format!("{hint} SELECT inet_server_port()");
        assert_eq!(crowd.holder.query_value(&sql), primary, "{sql}");
        assert_eq!(crowd.holder.extended(&sql, &[]).value().unwrap(), primary, "{sql}");
    }
    crowd.holder.run(&["PREPARE p AS SELECT inet_server_port()"]);
    wait::until_equal(standby, || crowd.holder.query_value("EXECUTE p"));
    assert_eq!(crowd.holder.query_value("/*NO LOAD BALANCE*/ EXECUTE p"), primary);
}

#[test]
fn batched_reads_see_the_rows_of_their_own_policy() {
    let (mut crowd, _) = start(
        "habit_policy",
        "GRANT SELECT ON t TO PUBLIC; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
         CREATE POLICY fixed ON t TO pg_signal_backend USING (n = 9);
         CREATE POLICY own ON t TO pg_monitor USING (n = current_setting('app.tenant')::int)",
    );
    for (number, client) in crowd.clients.iter_mut().enumerate() {
        let role = if number == 4 { "pg_signal_backend" } else { "pg_monitor" };
        client.run(&[
            &format!("SET ROLE {role}"),
            if number == 3 { "SET app.tenant = 2" } else { "SET app.tenant = 1" },
        ]);
    }
    crowd.clients.extend((0..3).map(|_| Client::connect(&crowd.target)));
    wait::until_true("batches", || {
        let replies = crowd.run(&|client, _| send(client, "SELECT sum(n) FROM t"));
        let sums: Vec<String> = replies.iter().map(|it| it.value().unwrap()).collect();
        assert_eq!(sums, ["1", "1", "1", "2", "9", "5050", "5050", "5050"]);
        crowd.batched() > 10
    });
    crowd.holder.query("ALTER POLICY fixed ON t USING (now() > '2000-01-01')").succeeded();
    let reply = crowd.holder.query("PGPOOL EXPLAIN ROUTE TABLE t");
    assert!(reply.column("not_batched_because")[0].starts_with("transaction_time"));
}

#[test]
fn begin_read_write_takes_no_connection() {
    let (mut crowd, mut direct) = start("habit_begin", "");
    let reports_default =
        direct.query_value("SELECT current_setting('server_version_num')::int >= 140000") == "t";
    let client = &mut crowd.holder;
    client.run(&[if reports_default { "BEGIN READ WRITE" } else { "BEGIN" }]);
    let open = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = current_database() AND state LIKE 'idle in%'"
    );
    assert_eq!(direct.query_value(&open), "0");
    assert_eq!(client.query("SELECT 1").status(), 'T');
    describe(client, READ);
    let reply = client.bind("", "", &["99"]).execute("", 0).sync().send().read_until_ready();
    assert_eq!((reply.value().as_deref(), reply.status()), (Some("1000"), 'T'));
    assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
    client.run(&["BEGIN READ WRITE"]);
    let statuses = [(); 2].map(|()| client.parse("twice", READ).sync().send().read_until_ready().status());
    assert_eq!(statuses, ['T', 'E']);
    assert_eq!(client.query("COMMIT").tags(), ["ROLLBACK"]);
    for default in ["off", "on"] {
        client.run(&[&format!("SET default_transaction_read_only = {default}")]);
        client.run(&["BEGIN READ WRITE", "SELECT 1", "DELETE FROM t", "ROLLBACK"]);
    }
    assert_eq!(direct.query_value("SELECT count(*) FROM t"), "100");
}
