//! Reads that pgbalancer prepares by itself (`auto_prepare`) get the answers of a direct connection, byte by byte.
//!
//! The tests `prepared_sequences_…` run random conditions with `auto_prepare` forced, before and after a change of types, names or settings. A
//! quarter of them race with cancel requests. As many compare the rows of a random page of skewed data, with ties under limits, offsets,
//! `DISTINCT ON` and windows. `PREPARED_SEQUENCES` sets their number.

mod execution_paths;
mod guards;
mod local_answers;
mod places;
mod ties;

use std::time::Duration;

use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::crowd::{AddMessages, Crowd};
use crate::harness::message::Reply;
use crate::harness::seeds::number;
use crate::harness::{Client, Cluster, rest, server_version, shared, shared_with_tls, wait};
use crate::simulation::rng::Rng;

/// The function shows the statements of the server connection, which a read of the view would close first.
const SCHEMA: &str = "CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE TABLE u AS SELECT n, n / 10.0::real AS f, (n / 10.0)::real AS r, 'it''s ' || n AS s, 'glad'::mood AS m,
        timestamptz '2026-01-01 00:00+00' + n * interval '1 hour' AS at FROM generate_series(1, 100) AS n;
    CREATE FUNCTION kept() RETURNS text STABLE LANGUAGE sql AS $$
        SELECT coalesce(string_agg(statement, ';' ORDER BY prepare_time), '') FROM pg_prepared_statements $$";

/// Half of the rows belong to shop 0. Its own plan reads the days backwards, and a generic plan sorts them.
const SKEWED_SCHEMA: &str =
    "CREATE TABLE p (id int PRIMARY KEY, shop int, day int) WITH (autovacuum_enabled = off);
    INSERT INTO p SELECT n, n % 2 * n, n % 7 FROM generate_series(1, 600) n;
    CREATE INDEX ON p (shop); CREATE INDEX ON p (day);
    CREATE TABLE q (id int NOT NULL, shop int, day int) WITH (autovacuum_enabled = off);
    INSERT INTO q SELECT n, n, n % 3 FROM generate_series(0, 5) n;
    CREATE UNIQUE INDEX q_key ON q (id); ANALYZE p, q";

/// Lets the server prefer the generic plan for that schema.
const CHEAP_INDEXES: &str = "SET random_page_cost = 1";

/// A pool with one connection, and a direct client of the same database.
struct Pair {
    crowd: Crowd,
    direct: Client,
}

impl Pair {
    fn on(cluster: &Cluster, forced: &str) -> Pair {
        Pair::with(cluster, |conf| conf.set("debug_batches", forced))
    }

    fn with(cluster: &Cluster, change: impl FnOnce(Conf) -> Conf) -> Pair {
        let mut crowd = Crowd::on(cluster, "auto_prepare", 6, |conf| change(conf.set("auto_prepare", "on")));
        crowd.holder.query(SCHEMA).succeeded();
        let direct = Client::connect(&cluster.target(0, &crowd.target.database));
        Pair { crowd, direct }
    }

    fn forced() -> Pair {
        Pair::on(shared(), "on")
    }

    fn with_skewed_data(mut self) -> Pair {
        self.crowd.holder.query(SKEWED_SCHEMA).succeeded();
        self.run(CHEAP_INDEXES);
        self
    }

    fn kept(&mut self) -> String {
        self.crowd.holder.query_value("SELECT kept()")
    }

    /// Returns the name of the reason that `PGPOOL EXPLAIN ROUTE` gives.
    fn unprepared_reason(&mut self, sql: &str) -> String {
        let reply = self.crowd.clients[0].query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded();
        reply.column("not_prepared_because")[0].split(':').next().unwrap().to_owned()
    }

    fn prepared_calls(&mut self) -> u64 {
        let report = self.crowd.clients[0].query("SHOW POOL_STATEMENTS").succeeded();
        report.column("prepared").iter().map(|it| it.parse::<u64>().unwrap()).sum()
    }

    /// Returns the number of prepared calls while `run` runs.
    fn count_prepared(&mut self, run: impl FnOnce(&mut Pair)) -> u64 {
        let before = self.prepared_calls();
        run(self);
        self.prepared_calls() - before
    }

    fn replies(&mut self, add: impl Fn(&mut Client) -> &mut Client) -> [Reply; 2] {
        [&mut self.crowd.clients[0], &mut self.direct].map(|client| add(client).send().read_until_ready())
    }

    /// Compares the answers until the server has turned to its generic plan.
    fn compare(&mut self, sql: &str) {
        for _ in 0..8 {
            let [ours, expected] = self.replies(|client| client.simple(sql));
            assert_eq!(ours.messages, expected.messages, "{sql}");
        }
    }

    fn run(&mut self, sql: &str) {
        _ = self.replies(|client| client.simple(sql)).map(Reply::succeeded);
    }

    fn await_equal(&mut self, sql: &str) {
        wait::until_true(
            sql,
            || matches!(self.replies(|client| client.simple(sql)), [ours, expected] if ours.messages == expected.messages),
        );
    }
}

#[test]
fn frequent_read_is_prepared_with_its_varying_literals() {
    let mut pair = Pair::on(shared(), "off");
    let mut number = 0;
    wait::until_true("a prepared statement", || {
        number += 1;
        pair.compare(&format!(
            "SELECT s FROM u JOIN t USING (n) WHERE n = {number} AND m = 'glad' ORDER BY 1 LIMIT 21"
        ));
        pair.kept().ends_with("WHERE n = $1 AND m = 'glad' ORDER BY 1 LIMIT 21")
    });
    for number in 0..50 {
        pair.run(&format!("SELECT v FROM t WHERE n = 1 /* trace {number} */"));
    }
    assert!(!pair.kept().contains("trace"));
}

#[test]
fn reports_show_prepared_calls() {
    let mut pair = Pair::on(shared(), "off");
    let mut reads = super::gain::new_joins();
    assert_eq!(pair.unprepared_reason(&reads.next().unwrap()), "measuring");
    wait::until_true("prepared calls", || {
        let read = &reads.next().unwrap();
        (0..4).for_each(|_| pair.compare(read));
        let report = pair.crowd.holder.query("SHOW POOL_STATEMENTS");
        report.column("prepared").iter().any(|it| it.parse::<u64>().unwrap() > 0)
            && pair.unprepared_reason(read).is_empty()
    });
    let report = rest::get(&pair.crowd.balancer, "/api/v1/statements").success_json();
    let row =
        report["statements"].as_array().unwrap().iter().find(|it| it["prepared"].as_u64() > Some(0)).unwrap();
    assert!(row["prepared"].as_u64() < row["calls"].as_u64() && row.get("saved_ms").is_none(), "{row}");
}

#[test]
fn explained_reasons_and_rules_prevent_preparation() {
    let mut pair = Pair::forced();
    let check = |pair: &mut Pair, sql: &str, reason: &str| {
        wait::until_equal(reason.to_owned(), || pair.unprepared_reason(sql));
        let before = pair.prepared_calls();
        pair.compare(sql);
        assert_eq!(pair.prepared_calls() > before, reason.is_empty(), "{sql}: {reason}");
    };
    let read = "SELECT v FROM t WHERE n = 1";
    for (actions, reason) in
        [("NO_PREPARE COUNT_ONLY", ""), ("NO_PREPARE", "rule"), ("TIMEOUT_MS 60000", "rule")]
    {
        pair.crowd.holder.query(&format!("PGPOOL RULE 'r' STATEMENT '{read}' {actions}")).succeeded();
        check(&mut pair, read, reason);
    }
    bctl(&pair.crowd.balancer, &["rules", "set", "r", "--tag", "a=b", "--no-prepare"]).succeeded();
    let report = rest::get(&pair.crowd.balancer, "/api/v1/statements/rules").success_json();
    assert_eq!(report["rules"][0]["no_prepare"], true);
    for (sql, reason) in [
        (read, ""),
        ("SELECT v FROM t WHERE n = 1 /* a='b' */", "rule"),
        ("SELECT v FROM t WHERE n = 1 FOR UPDATE", "statement"),
        ("INSERT INTO t VALUES (0, 0)", "statement"),
        ("SELECT v FROM t WHERE n = 1 AND random() < 2", "statement"),
        ("SELECT length(kept()) * 0 FROM u WHERE n = 1", "statement"),
        ("SELECT n FROM u WHERE n = 1 AND at < now()", ""),
        (r"SELECT /* A\B */ n FROM u WHERE s LIKE 'a\_' ESCAPE '\' OR s = 'a\b'", ""),
        (&format!("{read} /* {} */", "x".repeat(40_000)), "text"),
        (r"SELECT n FROM u WHERE s = E'a\b'", "text"),
    ] {
        check(&mut pair, sql, reason);
    }
    pair.crowd.holder.run(&[
        "CREATE FUNCTION add_sequence() RETURNS void LANGUAGE sql AS 'CREATE SEQUENCE s'",
        "GRANT SELECT ON t, u TO alice",
    ]);
    for (begin, reason) in [
        ("BEGIN; INSERT INTO t VALUES (0, 0)", ""),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ", ""),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE", "session"),
        ("BEGIN; SET LOCAL transform_null_equals = on", ""),
        ("BEGIN; SELECT set_config('app.x', v::text, true) IS NULL FROM t WHERE n = 1", "session"),
        ("BEGIN; CREATE TABLE other ()", "session"),
        ("BEGIN; SELECT add_sequence()", "session"),
        ("BEGIN; SET LOCAL ROLE alice", ""),
    ] {
        pair.crowd.clients[0].query(begin).succeeded();
        pair.direct.query("BEGIN").succeeded();
        check(&mut pair, read, reason);
        pair.run("ROLLBACK");
    }
}

/// The three ways in which clients send a statement without a name.
const FORMS: [fn(&mut Client, &str); 3] = [
    |client, sql| _ = client.simple(sql),
    |client, sql| _ = client.parse("", sql).bind("", "", &[]).describe('P', "").execute("", 0).sync(),
    |client, sql| {
        if client.parse("", sql).describe('S', "").sync().send().read_until_ready().error().is_none() {
            client.bind("", "", &[]).execute("", 0);
        }
        client.sync();
    },
];

#[test]
fn transaction_notices_no_speculative_execution() {
    let mut pair = Pair::forced().with_skewed_data();
    let with_notice = format!("SELECT n AS {} FROM u WHERE n = 1", "a".repeat(70));
    let reads = [
        ("SELECT v FROM t WHERE n = 0", true),
        ("SELECT n FROM u WHERE n = 1 AND at < now()", true),
        // Only the simple query gets a parameter, with which it is invalid.
        ("SELECT n > 5 FROM u GROUP BY n > 5 ORDER BY 1", false),
        (&*with_notice, false),
        ("SELECT repeat(s, 2000) FROM u WHERE n > 0", false),
        ("SELECT id FROM p WHERE shop = 0 ORDER BY day DESC LIMIT 20", false),
        ("SELECT 1 / (n - 50) FROM u WHERE n > 0", false),
    ];
    let begins =
        ["BEGIN ISOLATION LEVEL REPEATABLE READ", "BEGIN; INSERT INTO t VALUES (0, 7); SAVEPOINT own"];
    for (form, send) in FORMS.into_iter().enumerate() {
        for (begin, (read, is_prepared)) in
            begins.into_iter().flat_map(|begin| reads.map(|read| (begin, read)))
        {
            let before = pair.prepared_calls();
            for _ in 0..2 {
                for sql in [begin, read, read, "ROLLBACK TO own", "SHOW transaction_isolation", "ROLLBACK"] {
                    let [ours, expected] = pair.replies(|client| {
                        if sql == read {
                            send(client, sql)
                        } else {
                            FORMS[0](client, sql)
                        }
                        client
                    });
                    assert!(
                        ours.messages == expected.messages,
                        "{form}, {begin}, {read}: {sql}: {}",
                        ours.kinds()
                    );
                }
            }
            assert!(!is_prepared || pair.prepared_calls() > before, "{form}, {begin}, {read}");
        }
    }
}

#[test]
fn first_read_of_a_transaction_is_prepared_with_its_time() {
    let mut pair = Pair::forced();
    let read = "SELECT n FROM u WHERE n = 1 AND at < now()";
    for (form, send) in FORMS.into_iter().enumerate() {
        let before = pair.prepared_calls();
        for _ in 0..3 {
            pair.run("BEGIN");
            let [ours, expected] = pair.replies(|client| (send(client, read), client).1);
            assert_eq!(ours.messages, expected.messages, "{form}");
            pair.run("COMMIT");
        }
        assert!(pair.prepared_calls() > before, "{form}");
    }
}

#[test]
fn kept_statements_follow_local_settings_and_row_security_in_all_workers() {
    let schema = "CREATE FUNCTION tenant() RETURNS int STABLE LANGUAGE sql AS $$SELECT current_setting('app.tenant')::int$$;
        CREATE TABLE owned AS SELECT n, n % 3 AS tenant FROM generate_series(1, 30) n;
        ALTER TABLE owned ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON owned USING (tenant = tenant())";
    let cluster = shared_with_tls();
    let crowd = Crowd::on(cluster, "auto_prepare", 1, |conf| {
        conf.with_8_workers().with_server_tls(true).set("auto_prepare", "on").set("debug_batches", "on")
    });
    let mut clients = crowd.balancer.clients_of_workers(3, |_| Client::connect(&crowd.target));
    let direct = Client::connect(&cluster.target(0, &crowd.target.database));
    let mut pair = Pair { crowd, direct };
    pair.crowd.holder.run(&[schema, "GRANT SELECT ON owned TO alice"]);
    let read = "SELECT n, timestamptz '2026-01-01' - timestamptz 'epoch' FROM owned WHERE n < 20 ORDER BY n";
    for round in 0..36 {
        std::mem::swap(&mut pair.crowd.clients[0], &mut clients[round % 3]);
        pair.run("BEGIN");
        pair.run(&format!("SELECT set_config('app.tenant', '{}', true)", round % 2));
        pair.run(&format!("SET LOCAL TimeZone = '{}'", ["UTC", "Asia/Tokyo"][round / 2 % 2]));
        pair.run(&format!("SET LOCAL ROLE {}", if round % 5 == 4 { "NONE" } else { "alice" }));
        let [ours, expected] = pair.replies(|client| (FORMS[round % 3](client, read), client).1);
        assert_eq!(ours.succeeded().messages, expected.messages, "round {round}");
        pair.run("COMMIT");
    }
    assert!(pair.prepared_calls() > 0);
}

#[test]
fn stable_function_is_prepared_unless_its_calls_can_be_noticed() {
    let mut pair = Pair::forced();
    for (number, (body, reason)) in [
        ("RETURN length(current_user);", ""),
        ("RAISE NOTICE 'called'; RETURN 1;", "statement"),
        ("RETURN max(n) FROM t;", "statement"),
    ]
    .into_iter()
    .enumerate()
    {
        let function = format!(
            "CREATE FUNCTION f{number}() RETURNS int STABLE LANGUAGE plpgsql AS $$BEGIN {body} END$$"
        );
        pair.crowd.holder.query(&function).succeeded();
        let (read, before) = (format!("SELECT n FROM u WHERE n = f{number}()"), pair.prepared_calls());
        pair.compare(&read);
        assert_eq!(
            (&*pair.unprepared_reason(&read), pair.prepared_calls() > before),
            (reason, reason.is_empty()),
            "{body}"
        );
    }
}

#[test]
fn new_tenant_gains_from_the_measurements_of_others() {
    let mut pair = Pair::on(shared(), "off");
    let read = "SELECT s FROM u JOIN t USING (n) WHERE n = 1";
    let mut tenant = 0;
    // No tenant runs the text often enough to measure it.
    wait::until_true("a prepared read", || {
        tenant += 1;
        pair.run(&format!("SET search_path = tenant{tenant}, public"));
        (0..4).for_each(|_| pair.run(read));
        pair.prepared_calls() > 0
    });
}

#[test]
fn transaction_misses_the_rows_of_a_partition_that_is_being_detached() {
    if !server_version::has_or_skips(14, "DETACH PARTITION CONCURRENTLY") {
        return;
    }
    let mut pair = Pair::forced();
    let (client, read) = (&mut pair.crowd.clients[0], "SELECT count(*) FROM parted");
    client.run(&[
        "CREATE TABLE parted (a int) PARTITION BY LIST (a); CREATE TABLE one PARTITION OF parted FOR VALUES IN (1);
         CREATE TABLE two PARTITION OF parted FOR VALUES IN (2); INSERT INTO parted VALUES (1), (2)",
        read,
        "BEGIN; INSERT INTO t VALUES (0, 7)",
        read,
        read,
    ]);
    pair.direct.simple("ALTER TABLE parted DETACH PARTITION two CONCURRENTLY").send();
    let pending = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'ALTER TABLE parted%' AND wait_event_type = 'Lock'";
    wait::until_equal("1".to_owned(), || shared().on_primary("postgres", pending));
    assert_eq!(client.query_value(read), "1");
}

#[test]
fn interrupted_speculation_frees_the_locks_of_its_transaction() {
    let mut pair = Pair::forced();
    let (read, database) = ("SELECT n FROM u WHERE n = 1", pair.crowd.target.database.clone());
    let (client, direct) = (&mut pair.crowd.clients[0], &mut pair.direct);
    let waiting = format!(
        "SELECT query FROM pg_stat_activity WHERE datname = '{database}' AND wait_event_type = 'Lock'"
    );
    client.query(read).succeeded();
    for code in ["57014", "55P03", "40P01"] {
        client.run(&[if code == "55P03" { "SET lock_timeout = 200" } else { "SET lock_timeout = 0" }]);
        client.run(&["SET deadlock_timeout = 200", "BEGIN", "UPDATE t SET v = v WHERE n = 1"]);
        direct.run(&["SET deadlock_timeout = '1h'", "BEGIN", "LOCK u"]);
        if code == "40P01" {
            direct.simple("UPDATE t SET v = v WHERE n = 1").send();
            wait::until_true("the other side", || !shared().on_primary("postgres", &waiting).is_empty());
        }
        client.simple(read).send();
        if code == "57014" {
            wait::until_equal(read.replace('1', "$1"), || shared().on_primary("postgres", &waiting));
            client.cancel();
        }
        let reply = client.read_until_ready();
        assert_eq!((&*reply.error_code(), reply.status()), (code, 'E'));
        if code != "40P01" {
            direct.simple("UPDATE t SET v = v WHERE n = 1").send();
        }
        direct.read_until_ready().succeeded();
        direct.run(&["ROLLBACK"]);
        assert_eq!(client.query("COMMIT").tags(), ["ROLLBACK"]);
    }
    // A signal of another session counts without a transaction, too.
    direct.run(&["BEGIN", "LOCK u"]);
    client.simple(&format!("{read} AND at < now()")).send();
    let cancel = waiting.replace("SELECT query", "SELECT pg_cancel_backend(pid)");
    wait::until_equal("t".to_owned(), || shared().on_primary("postgres", &cancel));
    assert_eq!(client.read_until_ready().error_code(), "57014");
}

#[test]
fn rows_errors_and_notices_are_those_of_the_text() {
    let mut pair = Pair::forced();
    for (condition, prepared) in [
        ("r = 0.1 OR r = '0.2' OR r IN (0.3, 0.4)", "r = $1 OR r = $2 OR r IN ($3, $4)"),
        (
            "n = ('3'::int4) OR n IN ((4), ('5')) OR n = (6) + 1",
            "n = ($1::int4) OR n IN (($2), ($3)) OR n = (6) + 1",
        ),
        ("s = 'it''s 7' OR n > 3000000000 /* x */", "s = $1 OR n > $2 /* x */"),
        ("at BETWEEN '2026-01-02' AND '2026-01-03'::date", "at BETWEEN $1 AND $2::date"),
    ] {
        pair.compare(&format!("SELECT *, 'x', 1 FROM u WHERE {condition}"));
        assert!(pair.kept().ends_with(prepared), "{}", pair.kept());
    }
    pair.crowd.holder.query(
        "CREATE FUNCTION last() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN max(n) FROM t; END'",
    );
    for sql in [
        "SELECT n FROM u WHERE n > 100000 OR n = 'x'",
        "SELECT n FROM u WHERE n > 100000 OR missing",
        "SELECT 1 / (n - 50) FROM u WHERE n > 0",
        "SELECT n > 5 FROM u GROUP BY n > 5 ORDER BY 1",
        "SELECT n > 5 FROM u GROUP BY ROLLUP (n, n > 5) ORDER BY 1",
        "SELECT CASE WHEN abs(0) = 0 THEN 0 ELSE 100 / 0 END FROM u",
        "SELECT n FROM u WHERE n > 100 AND n::oid = 3999999999",
        "SELECT n FROM u WHERE n > 100 AND n::oid = 39999999999",
        "SELECT repeat(s, 2000) FROM u WHERE n > 0",
        &format!("SELECT n AS {} FROM u WHERE n = 1", "a".repeat(70)),
        "SELECT last() FROM u WHERE n = 1",
    ] {
        pair.compare(sql);
    }
    pair.direct.query("DELETE FROM t WHERE n > 5");
    pair.compare("SELECT last() FROM u WHERE n = 1");
}

#[test]
fn statements_are_renewed_after_changes_of_catalog_and_settings() {
    let mut pair = Pair::forced();
    let read = "SELECT n, timestamptz '2026-01-01', mood 'glad' FROM u WHERE r < '0.70000000001' OR n = NULL";
    for setting in ["TimeZone = 'Asia/Tokyo'", "transform_null_equals = on", "search_path = a, public"] {
        pair.compare(read);
        pair.run(&format!("SET {setting}"));
    }
    for change in
        ["ALTER TABLE u ALTER r TYPE numeric; CREATE SCHEMA a", "CREATE TABLE a.u AS SELECT 5 AS n, 0.0 AS r"]
    {
        pair.compare(read);
        pair.crowd.holder.query(change).succeeded();
    }
    pair.compare(read);
    assert!(pair.kept().contains("r < $1"));
    pair.direct.query("ALTER TYPE mood RENAME VALUE 'glad' TO 'happy'").succeeded();
    pair.await_equal(read);
    pair.crowd.holder.run(&["CREATE TEXT SEARCH CONFIGURATION words (COPY = english)"]);
    let search = "SELECT to_tsquery('words', 'cats') FROM u";
    pair.compare(search);
    pair.direct.run(&["ALTER TEXT SEARCH CONFIGURATION words ALTER MAPPING FOR asciiword WITH simple"]);
    pair.await_equal(search);
}

#[test]
fn unnamed_statements_are_prepared_in_batches() {
    let mut pair = Pair::forced();
    let text =
        |number: usize| ["SELECT v FROM t WHERE n = $1", "SELECT n, v FROM t WHERE n = $1"][number % 2];
    let value = |number: usize| if number == 3 { "x".to_owned() } else { number.to_string() };
    let simple = |client: &mut Client, number| {
        _ = client.simple(&text(number).replace("$1", &format!("'{}'", value(number))))
    };
    let bind = |client: &mut Client, number| _ = client.bind("", "", &[&value(number)]).execute("", 0).sync();
    let extended = |client: &mut Client, number| bind(client.parse("", text(number)), number);
    let describe = |client: &mut Client, number| {
        client.parse("", text(number)).describe('S', "").sync().send().read_until_ready()
    };
    let forms: [(AddMessages<'_>, bool); 3] = [(&simple, false), (&extended, false), (&bind, true)];
    for (send, is_two_step) in forms {
        let (before, mut rounds) = (pair.crowd.batched(), 0);
        // Reads run alone while the schema cache is late, and for a while after a stall of the server.
        wait::until_true("four rounds with batches", || {
            for (number, client) in pair.crowd.clients.iter_mut().enumerate().filter(|_| is_two_step) {
                describe(client, number);
            }
            for (number, reply) in pair.crowd.run(send).into_iter().enumerate() {
                describe(&mut pair.direct, number);
                send(&mut pair.direct, number);
                assert_eq!(reply.messages, pair.direct.send().read_until_ready().messages);
            }
            rounds += usize::from(pair.crowd.batched() > before);
            rounds == 4
        });
    }
    assert!(pair.kept().contains(text(0)));
    pair.crowd.holder.query("ALTER TABLE t ALTER v TYPE text").succeeded();
    pair.crowd.holder.extended(text(0), &["1"]).succeeded();
    let replies = pair.replies(|client| client.bind("", "", &["1"]).execute("", 0).sync());
    assert_eq!(replies.map(|reply| reply.error_code()), ["0A000"; 2]);
}

#[test]
fn described_read_gets_the_types_of_the_present() {
    let read = "SELECT v FROM t WHERE n = $1";
    // pgbalancer has no time to notice a change. After the first one, the columns of the result stay the same.
    for (change, value) in [
        ("ALTER TABLE t ALTER n TYPE int8", "5000000000"),
        ("ALTER TABLE t ALTER v TYPE varchar", "1"),
        ("DROP TABLE t", "1"),
    ] {
        let mut pair = Pair::forced();
        let check = |pair: &mut Pair, value| {
            for _ in 0..3 {
                let [ours, expected] = pair.replies(|client| client.parse("", read).describe('S', "").sync());
                assert_eq!(ours.messages, expected.messages, "{change}");
                let [ours, expected] =
                    pair.replies(|client| client.bind("", "", &[value]).execute("", 0).sync());
                assert_eq!(ours.messages, expected.messages, "{change}");
            }
        };
        check(&mut pair, "1");
        // One statement is executed, and two are described.
        assert_eq!(pair.kept(), [read, r#"SELECT * FROM "t" t1"#, read].join(";"));
        pair.direct.run(&[change]);
        check(&mut pair, value);
    }
}

#[test]
fn invalid_argument_fails_although_no_row_needs_it() {
    let mut pair = Pair::forced();
    pair.crowd.holder.run(&[
        "CREATE FUNCTION number(x text) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN x::int; END'",
    ]);
    for (condition, code) in [
        ("at > to_date($1, 'YYYY')", "22007"),
        ("n = $1::text::int", "22P02"),
        ("n = number(x := $1)", "22P02"),
        ("n IN (SELECT n FROM t, (SELECT 1, $1::text) x (a, b) WHERE n = b::int)", "22P02"),
    ] {
        let sql = format!("SELECT n FROM u WHERE s = 'none' AND {condition}");
        for _ in 0..8 {
            pair.crowd.clients[0].extended(&sql, &["2026"]).succeeded();
        }
        assert_eq!(pair.crowd.clients[0].extended(&sql, &["x"]).error_code(), code, "{sql}");
        wait::until_equal("text".to_owned(), || pair.unprepared_reason(&sql));
    }
}

#[test]
fn bad_generic_plan_is_given_up() {
    let mut pair = Pair::forced();
    // With its value, the planner drops the subquery. Without, that runs for hours.
    pair.run("SET plan_cache_mode = force_generic_plan; SET jit = off");
    pair.run("SELECT n FROM t WHERE (SELECT count(*) FROM t a, t b, t c, t d, t e, t f) > n OR abs(1) = 1");
    let reasons = pair.crowd.holder.query("SHOW POOL_STATEMENTS").column("not_prepared_because");
    assert!(reasons.iter().any(|reason| reason.starts_with("slower")), "{reasons:?}");
}

#[test]
fn read_by_key_stays_prepared_after_a_stall() {
    let mut pair = Pair::on(shared(), "off").with_skewed_data();
    let mut round = 0;
    // A busy machine can cause further delays, and those may pause the preparation. So each round has a new statement.
    wait::until_true("prepared calls after a stall", || {
        round += 1;
        let read = |id: u32| format!("SELECT day AS day{round} FROM p WHERE id = {id}");
        let run = |pair: &mut Pair, ids: std::ops::Range<u32>| {
            pair.count_prepared(|pair| ids.for_each(|id| pair.crowd.clients[0].run(&[&read(id)])))
        };
        if run(&mut pair, 0..150) < 110 {
            return false;
        }

        // The lock is released before pgbalancer would ask the server why the read takes so long.
        pair.direct.run(&["BEGIN", "LOCK p"]);
        pair.crowd.clients[0].simple(&read(150)).send();
        pair.direct.run(&["SELECT pg_sleep(0.17)", "COMMIT"]);
        pair.crowd.clients[0].read_until_ready().succeeded();
        run(&mut pair, 151..191) > 30
    });
}

#[test]
fn read_is_streamed_while_its_results_are_large() {
    let mut pair = Pair::on(shared(), "off");
    // Each row has about 7 kB.
    let read = |rows: u32| format!("SELECT repeat(s, 1000) FROM u WHERE n <= {rows}");
    wait::until_true("the reason", || {
        pair.compare(&read(50));
        pair.unprepared_reason(&read(50)) == "long"
    });
    assert_eq!(pair.count_prepared(|pair| (50..54).for_each(|rows| pair.compare(&read(rows)))), 0);
    wait::until_true("prepared calls", || pair.count_prepared(|pair| pair.compare(&read(1))) > 0);
}

#[test]
fn plans_of_a_connection_are_bounded() {
    let mut pair = Pair::forced();
    for number in 0..410 {
        pair.run(&format!("SELECT {number} FROM t LIMIT 1"));
    }
    assert_eq!(pair.kept().split(';').count(), 400);
    for number in 0..20 {
        pair.run(&format!("SELECT length('{}'), {number} FROM t WHERE n = 1", "x".repeat(30_000)));
    }
    assert_eq!(pair.kept().split(';').count(), 10);
}

#[test]
fn reads_whose_rows_depend_on_the_plan_get_their_own() {
    let mut pair = Pair::forced().with_skewed_data();
    let page = "SELECT id FROM p WHERE shop = 0 ORDER BY day DESC LIMIT 20";
    pair.crowd.holder.run(&[
        "CREATE VIEW newest AS SELECT * FROM p ORDER BY day DESC LIMIT 20",
        "CREATE VIEW daily AS SELECT DISTINCT ON (shop, day) * FROM p",
        "CREATE VIEW numbered AS SELECT *, row_number() OVER (PARTITION BY shop) FROM p",
    ]);
    for (sql, reason) in [
        (page, "limit"),
        (&page.replace("LIMIT 20", "FETCH FIRST 20 ROWS ONLY"), "limit"),
        (&page.replace("LIMIT 20", "LIMIT 30 - 10"), "limit"),
        (&format!("{page} OFFSET 0"), "limit"),
        (&format!("{page} OFFSET 20"), "ties"),
        (&format!("SELECT * FROM ({page}) s LIMIT 100"), "ties"),
        (&format!("WITH c AS ({page}) TABLE c"), "ties"),
        ("SELECT id FROM newest WHERE shop = 0", "ties"),
        ("SELECT id FROM daily WHERE shop = 0", "ties"),
        ("SELECT * FROM numbered WHERE shop = 0", "ties"),
        ("SELECT DISTINCT ON (day) id FROM p WHERE shop = 0 ORDER BY day DESC", "ties"),
        ("SELECT id, row_number() OVER (ORDER BY day DESC) FROM p WHERE shop = 0", "ties"),
        ("SELECT id, day FROM p WHERE shop = 1 ORDER BY day DESC LIMIT 2", ""),
        ("SELECT 1 FROM p WHERE shop = 0 LIMIT 1 OFFSET 5", ""),
        ("SELECT DISTINCT ON (day) id FROM p WHERE shop = 0 ORDER BY day, id", ""),
        ("SELECT id, row_number() OVER (PARTITION BY day ORDER BY id) FROM p WHERE shop = 0 ORDER BY id", ""),
        ("SELECT (SELECT id FROM p WHERE p.day = q.day ORDER BY id LIMIT 1) FROM q WHERE id = 1", ""),
    ] {
        let before = pair.prepared_calls();
        pair.compare(sql);
        assert_eq!(
            (&*pair.unprepared_reason(sql), pair.prepared_calls() > before),
            (reason, reason.is_empty()),
            "{sql}"
        );
    }
    for (end, values, row_limit) in [("LIMIT $2", &["0", "20"][..], 0), ("", &["0"], 20)] {
        let sql = format!("SELECT id FROM p WHERE shop = $1 ORDER BY day DESC {end}");
        for _ in 0..8 {
            let [ours, expected] = pair
                .replies(|client| client.parse("", &sql).bind("", "", values).execute("", row_limit).sync());
            assert_eq!(ours.messages, expected.messages, "{sql}");
        }
        assert_eq!(pair.unprepared_reason(&sql), "limit");
    }
}

#[test]
fn positions_of_all_distinct_columns_exclude_ties() {
    let mut pair = Pair::forced().with_skewed_data();
    let mut count = |read: &str| {
        pair.count_prepared(|pair| pair.compare(&format!("SELECT DISTINCT {read} LIMIT 2 OFFSET 1")))
    };
    for read in ["day, shop FROM p ORDER BY 1, 2", "day, -shop FROM p ORDER BY 2 DESC, 1 NULLS FIRST"] {
        wait::until_true(read, || count(read) > 0);
    }
    // The first text shares its parse result with one above.
    for read in
        ["day, shop FROM p ORDER BY 1, 1", "day, shop FROM p ORDER BY 1, (1)", "day, * FROM p ORDER BY 1, 2"]
    {
        assert_eq!(count(read), 0, "{read}");
    }
}

#[test]
fn only_keys_of_the_result_exclude_ties() {
    let mut pair = Pair::forced().with_skewed_data();
    let mut check = |schema: &str, read: &str, is_proven: bool| {
        pair.crowd.holder.query(schema).succeeded();
        let read = format!("SELECT {read} LIMIT 1 OFFSET 1");
        pair.compare(&read);
        let otherwise = if schema.contains("PARTITION") { "tables" } else { "" };
        assert_eq!(
            pair.unprepared_reason(&read),
            if is_proven { otherwise } else { "ties" },
            "{schema}: {read}"
        );
    };
    check("CREATE TABLE nullable (a int, b int, UNIQUE (a, b))", "* FROM nullable ORDER BY a, b", false);
    for (read, is_proven) in [
        ("* FROM p WHERE shop = 0 ORDER BY day DESC, id", true),
        ("* FROM public.p WHERE public.p.id = '2'::int AND day > 0", true),
        ("p.id FROM p JOIN q ON q.id = p.day ORDER BY id", true),
        ("* FROM q RIGHT JOIN p a ON q.id = a.day AND a.shop > 0 WHERE a.id = 2", true),
        ("* FROM p, q ORDER BY q.id, p.id", true),
        ("* FROM nullable WHERE a = 1 AND b = 2", true),
        ("* FROM p JOIN nullable ON a = p.day AND b = 2 ORDER BY id", true),
        ("DISTINCT day + shop FROM p ORDER BY 1", true),
        ("DISTINCT p.day, p.shop, -day AS back FROM p ORDER BY back, shop DESC, p.day", true),
        ("DISTINCT day, shop FROM p ORDER BY day", false),
        ("DISTINCT day AS shop, shop AS other FROM p ORDER BY shop", false),
        ("DISTINCT p.* AS day FROM p ORDER BY day", false),
        ("DISTINCT day FROM p", false),
        ("* FROM nullable WHERE a = 1 ORDER BY b", false),
        ("* FROM nullable LEFT JOIN q ON q.id = a ORDER BY a, b", false),
        ("* FROM p WHERE id = 2 OR day = 2", false),
        ("* FROM p WHERE id = 2::float8", false),
        ("* FROM p JOIN q ON q.day = p.day ORDER BY p.id", false),
        ("* FROM p LEFT JOIN q ON q.id = p.day AND p.id = 2", false),
        ("* FROM p FULL JOIN q ON q.id = p.id ORDER BY p.id", false),
        ("day AS id FROM p ORDER BY id", false),
        ("day FROM p a (day, shop, id) ORDER BY id", false),
        ("id, unnest('{1,2}'::int[]) FROM p ORDER BY id", false),
        ("id FROM p GROUP BY CUBE (id, day) ORDER BY id", false),
        ("id FROM p UNION ALL SELECT id FROM q ORDER BY id", false),
        ("(WITH p AS (SELECT day AS id FROM q) SELECT id FROM p ORDER BY id LIMIT 1)", false),
    ] {
        check("", read, is_proven);
    }
    for (number, (definition, is_proven)) in [
        ("(a varchar NOT NULL, b int); CREATE UNIQUE INDEX ON k (a) INCLUDE (b)", true),
        ("(a int PRIMARY KEY) PARTITION BY LIST (a); CREATE TABLE k_all PARTITION OF k DEFAULT", true),
        ("(a int PRIMARY KEY); CREATE TABLE k_child () INHERITS (k)", false),
        ("(a int PRIMARY KEY); ALTER TABLE k DROP CONSTRAINT k_pkey", false),
        ("(a int PRIMARY KEY DEFERRABLE)", false),
        ("(a int UNIQUE)", false),
        ("(a int, b int, PRIMARY KEY (a, b))", false),
        ("(a int NOT NULL); CREATE UNIQUE INDEX ON k (a) WHERE a > 0", false),
        ("(a int NOT NULL, b int); CREATE UNIQUE INDEX ON k (a, abs(b))", false),
        ("(a text NOT NULL); CREATE UNIQUE INDEX ON k (a COLLATE \"POSIX\")", false),
        ("(a text NOT NULL); CREATE UNIQUE INDEX ON k (a text_pattern_ops)", false),
        // The index is invalid, because the partition lacks it.
        (
            "(a int NOT NULL) PARTITION BY LIST (a); CREATE TABLE k_all PARTITION OF k DEFAULT; \
             CREATE UNIQUE INDEX ON ONLY k (a)",
            false,
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let schema = format!("CREATE TABLE k {definition}").replace(" k", &format!(" k{number}"));
        check(
            &schema.replace("(k)", &format!("(k{number})")),
            &format!("a FROM k{number} ORDER BY a"),
            is_proven,
        );
    }
}

#[test]
fn comparison_with_null_proves_no_key() {
    let mut pair = Pair::forced();
    pair.crowd
        .holder
        .query("CREATE TABLE k (a int UNIQUE); INSERT INTO k VALUES (1), (NULL), (NULL)")
        .succeeded();
    pair.run("SET transform_null_equals = on");
    for (value, is_prepared) in [("1", true), ("NULL", false)] {
        let before = pair.prepared_calls();
        pair.compare(&format!("SELECT ctid FROM k WHERE a = {value} LIMIT 1"));
        assert_eq!(pair.prepared_calls() > before, is_prepared, "{value}");
    }
}

#[test]
fn reads_of_the_benchmark_page_stay_prepared() {
    let mut pair = Pair::forced();
    let tables = include_str!("../bench/shop/schema.sql").lines().filter(|it| it.starts_with("CREATE TABLE"));
    pair.crowd.holder.query(&tables.collect::<String>()).succeeded();
    for read in include_str!("../bench/shop/page.sql").lines().filter(|it| it.starts_with("SELECT")) {
        // With an offset, only keys can prove it.
        let read = read.replace(" LIMIT", " OFFSET 0 LIMIT");
        let read = [":c", ":p", ":o"].iter().fold(read, |read, variable| read.replace(variable, "1"));
        pair.compare(&read);
        assert_eq!(pair.unprepared_reason(&read), "", "{read}");
    }
}

#[test]
fn pages_of_a_prepared_statement_get_no_generic_plan() {
    let mut pair = Pair::on(shared(), "off").with_skewed_data();
    let page = "SELECT id FROM p WHERE shop = $1 ORDER BY day DESC LIMIT 20";
    let expected = pair.direct.extended(page, &["0"]).succeeded().rows();
    pair.crowd
        .holder
        .query(&format!("CREATE FUNCTION page(int) RETURNS SETOF int STABLE LANGUAGE sql AS '{page}'"));
    for client in &mut pair.crowd.clients {
        client.run(&[CHEAP_INDEXES, &format!("PREPARE by_sql AS {page}")]);
        client.parse("inlined", "SELECT * FROM page($1)").parse("named", page).describe('S', "named");
        client.sync().send().read_until_ready().succeeded();
    }
    let bind = |client: &mut Client, name: &str| _ = client.bind("", name, &["0"]).execute("", 0).sync();
    let forms: [AddMessages<'_>; 4] = [
        &|client, _| bind(client, "named"),
        &|client, _| bind(client, "inlined"),
        &|client, _| _ = client.simple("EXECUTE by_sql (0)"),
        &|client, _| bind(client.parse("", page), ""),
    ];
    for (number, send) in forms.into_iter().enumerate() {
        let client = &mut pair.crowd.clients[0];
        for [begin, end] in [["", ""], ["BEGIN; DELETE FROM t WHERE false", "COMMIT"]] {
            client.query(begin).succeeded();
            for _ in 0..8 {
                send(client, 0);
                assert_eq!(client.send().read_until_ready().succeeded().rows(), expected, "{number} {begin}");
            }
            client.query(end).succeeded();
        }
        for reply in pair.crowd.run(send) {
            assert_eq!(reply.succeeded().rows(), expected, "{number} in a batch");
        }
    }
}

/// Returns a read of the skewed tables with a parameter. Most such reads choose among rows that tie.
fn random_page(random: &mut Rng) -> String {
    let from = random.pick(&[
        "p",
        "p",
        "p JOIN q ON q.id = p.day",
        "p JOIN q ON q.day = p.day",
        "p LEFT JOIN q ON q.id = p.day AND q.day = 1",
        "p LEFT JOIN q ON q.day = p.day AND p.id = 2",
        "q RIGHT JOIN p ON q.id = p.day",
        "p FULL JOIN q ON q.id = p.day",
    ]);
    let condition = random.pick(&["p.shop = $1", "p.shop = $1", "p.shop <= $1", "p.id = $1", "q.id = $1"]);
    let order = random.pick(&["p.day DESC", "p.day DESC", "p.day DESC, p.id", "p.id", "q.id", "q.id, p.id"]);
    let limit = match (random.pick(&[1, 3, 20, 400]), random.below(4)) {
        (rows, 0) => format!("LIMIT {rows} OFFSET {}", random.pick(&[0, 1, 20])),
        (rows, 1) => format!("FETCH FIRST {rows} ROWS ONLY"),
        (rows, _) => format!("LIMIT {rows}"),
    };
    // The alias makes the text new, so that it has not reached a limit yet.
    let rows = format!("p.id, q.shop AS s{} FROM {from} WHERE {condition}", random.next());
    let read = match random.below(8) {
        0 => format!("SELECT * FROM (SELECT {rows} ORDER BY {order} {limit}) s"),
        1 => format!("WITH c AS (SELECT {rows} ORDER BY {order} {limit}) TABLE c LIMIT 1000"),
        2 => format!("SELECT DISTINCT ON (p.day) {rows} ORDER BY p.day DESC, {order}"),
        3 => format!("SELECT row_number() OVER (ORDER BY {order}), {rows}"),
        4 => format!("SELECT {rows} {limit}"),
        _ => format!("SELECT {rows} ORDER BY {order} {limit}"),
    };
    if *from == "p" { read.replace("q.", "p.") } else { read }
}

/// Runs a random page until the server may have turned to a generic plan, and compares the sets of rows.
fn compare_random_page(pair: &mut Pair, seed: u64) {
    const WITH_KEY: &str = "DELETE FROM q WHERE shop > 5; CREATE UNIQUE INDEX IF NOT EXISTS q_key ON q (id)";
    const WITHOUT_KEY: &str = "DELETE FROM q WHERE shop > 5; DROP INDEX IF EXISTS q_key; \
        INSERT INTO q SELECT id, shop + 6, day FROM q; ANALYZE q";
    let random = &mut Rng::new(seed).split();
    if random.chance(5) {
        pair.crowd.holder.query(random.pick::<&str>(&[WITH_KEY, WITH_KEY, WITHOUT_KEY])).succeeded();
    }
    let (read, name) = (random_page(random), random.pick(&[None, None, Some(""), Some("page")]));
    let sorted = |reply: Reply| {
        let mut rows = reply.succeeded().rows();
        rows.sort();
        rows
    };
    let (ours, direct) = (&mut pair.crowd.clients[1], &mut pair.direct);
    direct.query(&format!("BEGIN; {CHEAP_INDEXES}; SET plan_cache_mode = auto")).succeeded();
    ours.close('S', "page").parse("page", &read).describe('S', "page").sync().send().read_until_ready();
    let is_one_row = read.ends_with("LIMIT 1") || read.ends_with("FIRST 1 ROWS ONLY");
    for (earlier, value) in [["0"; 6].as_slice(), &["3", "2", "0"]].concat().into_iter().enumerate() {
        let text = read.replace("$1", value);
        match name {
            None => ours.simple(&text),
            Some("") => ours.parse("", &read).bind("", "", &[value]).execute("", 0).sync(),
            Some(name) => ours.bind("", name, &[value]).execute("", 0).sync(),
        };
        let expected = sorted(direct.query(&text));
        let found = sorted(ours.send().read_until_ready());
        if is_one_row && *name == Some("page") && earlier >= 5 {
            // As on a direct connection, a generic plan may choose that row.
            assert_eq!(found.len(), expected.len(), "sequence {seed}: {text}");
        } else {
            assert_eq!(found, expected, "sequence {seed}, {name:?}: {text}");
        }
    }
    direct.query("ROLLBACK").succeeded();
}

/// Returns a condition on the table `w`. Many have types that do not fit.
fn random_condition(random: &mut Rng) -> String {
    const OPERANDS: [(&[&str], &[&str]); 3] = [
        (
            &["a", "a + 0", "f(a)"],
            &["1", "-2", "0.1", "'0.1'", "'2'", "16777217", "3000000000", "'1'::int2", "1e0", "NULL"],
        ),
        (
            &["b", "lower(b)", "b::text"],
            &["'a'", "'a '", "'A%'", "'it''s'", "''", "'é'", "'a'::name", "upper('a')", "E'a'"],
        ),
        (
            &["c", "c::date"],
            &["'2026-01-02'", "'01/02/2026'", "'2026-01-02 00:00+09'", "date '01/02/2026'", "'epoch'::date"],
        ),
    ];
    let (columns, values) = *random.pick(&OPERANDS);
    let column = random.pick(columns);
    let values = if random.chance(5) { random.pick(&OPERANDS).1 } else { values };
    let (x, y) = (random.pick(values), random.pick(values));
    match random.below(12) {
        0 => format!("{column} IN ({x}, {y})"),
        1 => format!("{column} NOT BETWEEN {x} AND {y}"),
        2 => format!("{column} = ANY (ARRAY[{x},{y}])"),
        3 => format!("{x} IN ({column}, {y})"),
        4 => format!("({} OR {})", random_condition(random), random_condition(random)),
        _ => format!("{column}{}{x}", random.pick(&["=", " = ", " < ", ">=", " <> ", "!=", " LIKE "])),
    }
}

/// Returns a migration that changes the meaning of such conditions.
fn random_migration(random: &mut Rng) -> String {
    let number = random.pick(&["int", "bigint", "real", "float8", "numeric"]);
    match random.below(7) {
        0 | 1 => format!("ALTER TABLE w ALTER a TYPE {number} USING (ARRAY[0.1, 2, 16777216])[n]"),
        2 => {
            format!("ALTER TABLE w ALTER b TYPE {}", random.pick(&["text", "varchar(9)", "char(5)", "name"]))
        }
        3 => format!("ALTER TABLE w ALTER c TYPE {}", random.pick(&["date", "timestamp", "timestamptz"])),
        4 => "CREATE OR REPLACE FUNCTION f(int) RETURNS int IMMUTABLE STRICT LANGUAGE internal AS 'int4um'"
            .to_owned(),
        5 => "CREATE TABLE IF NOT EXISTS first.w AS SELECT * FROM w WHERE n > 1".to_owned(),
        _ => "DROP TABLE IF EXISTS first.w; DROP FUNCTION IF EXISTS f(int)".to_owned(),
    }
}

fn sequence_count() -> u64 {
    number("PREPARED_SEQUENCES").unwrap_or(60)
}

#[test]
fn prepared_sequences_of_pages_get_the_rows_of_a_direct_connection() {
    let mut pair = Pair::forced().with_skewed_data();
    pair.crowd.clients[1].query(CHEAP_INDEXES).succeeded();
    (0..sequence_count()).for_each(|seed| compare_random_page(&mut pair, seed));
}

/// If no server has seen the cancel request, pgbalancer fails the transaction itself. Its 25P02 then names no line of the source.
fn assert_equal_after_cancel(ours: &Reply, expected: &Reply, context: &str) {
    match [ours, expected].iter().all(|it| it.error().is_some() && it.error_code() == "25P02") {
        true => assert_eq!(ours.kinds(), expected.kinds(), "{context}"),
        false => assert_eq!(ours.messages, expected.messages, "{context}"),
    }
}

impl Pair {
    /// Sends a statement to both, and a cancel request to pgbalancer after `delay`. Returns whether that has ended the statement.
    ///
    /// The direct connection is left in the same state, so later statements must be equal in any case.
    fn compare_cancelled(&mut self, send: impl Fn(&mut Client), delay: Duration, context: &str) -> bool {
        let (client, direct) = (&mut self.crowd.clients[0], &mut self.direct);
        send(direct);
        let expected = direct.send().read_until_ready();
        send(client);
        client.send();
        std::thread::sleep(delay);
        client.cancel();
        let ours = client.read_until_ready();
        if ours.error().is_none() || ours.error_code() != "57014" {
            assert_equal_after_cancel(&ours, &expected, context);
            return false;
        }
        let before_error = &ours.messages[..ours.messages.len() - 2];
        assert!(expected.messages.starts_with(before_error), "{context}: {}", ours.kinds());
        assert_eq!(ours.status(), direct.query("SELECT 1 / 0").status(), "{context}");
        true
    }
}

/// Each sequence runs a random read before and after a migration or a setting. Some reads race with a cancel request.
#[test]
fn prepared_sequences_get_what_a_direct_connection_gets() {
    const SETTINGS: [&str; 6] = [
        "SET TimeZone = 'Asia/Tokyo'",
        "SET DateStyle = dmy",
        "SET search_path = first, public",
        "SET transform_null_equals = on",
        "SET plan_cache_mode = force_generic_plan",
        "RESET ALL",
    ];
    /// Runs for about as long as a cancel request takes.
    const SLOW: &str =
        "SELECT (SELECT count(*) FROM p x, p y WHERE x.day < y.day AND y.id < 60), ? FROM w ORDER BY n";
    const INSERT: &str = "INSERT INTO w VALUES (4, 2, 'a')";
    let mut pair = Pair::forced().with_skewed_data();
    pair.crowd.holder.run(&[
        "CREATE SCHEMA first; CREATE TABLE w (n int, a real, b text, c timestamptz)",
        "INSERT INTO w VALUES (1, 0.1, 'a', '2026-01-02'), (2, 2, 'it''s', '2026-02-01'), (3, NULL, 'A', NULL)",
        "CREATE FUNCTION f(float8) RETURNS float8 IMMUTABLE STRICT LANGUAGE internal AS 'float8abs'",
    ]);
    let (count, mut prepared, mut cancelled) = (sequence_count(), 0, 0);
    let mut kept = String::new();
    for seed in 0..5 * count {
        // Reads run unprepared while the schema cache is loaded after a migration. A fast machine runs more sequences meanwhile.
        if seed >= count && prepared > count / 5 {
            break;
        }
        let random = &mut Rng::new(seed);
        let cancels = random.chance(25);
        let form = random.pick(&["SELECT * FROM w WHERE ? ORDER BY 1", "SELECT n, ? FROM w ORDER BY 1"]);
        let read = if cancels { SLOW } else { form }.replace('?', &random_condition(random));
        let send = FORMS[*random.pick(&[0, 0, 0, 0, 1, 2])];
        let statements = match random.below(6) {
            0 => vec!["BEGIN", &read, &read, "COMMIT"],
            1 => vec!["BEGIN ISOLATION LEVEL REPEATABLE READ", &read, &read, "COMMIT"],
            2 => vec!["BEGIN", INSERT, &read, &read, "ROLLBACK"],
            3 => vec!["BEGIN", INSERT, "SAVEPOINT own", &read, "ROLLBACK TO own", &read, "ROLLBACK"],
            _ => vec![&*read, &read],
        };
        let context = format!("sequence {seed}: {read}");
        let mut compare = |pair: &mut Pair, random: &mut Rng| {
            for sql in &statements {
                if cancels && *sql == read && random.chance(50) {
                    let delay = Duration::from_micros(random.below(2000));
                    cancelled +=
                        u64::from(pair.compare_cancelled(|client| send(client, sql), delay, &context));
                    continue;
                }
                let [ours, expected] = pair.replies(|client| {
                    send(client, sql);
                    client
                });
                match cancels {
                    true => assert_equal_after_cancel(&ours, &expected, &context),
                    false => assert_eq!(ours.messages, expected.messages, "{context}: {sql}"),
                }
            }
        };
        compare(&mut pair, random);
        let earlier = std::mem::replace(&mut kept, pair.kept());
        let is_new = |it: &str| it.contains("$1") && it.contains("FROM w ") && !earlier.contains(it);
        prepared += u64::from(kept.split(';').any(is_new));
        match random.chance(30) {
            true => pair.crowd.holder.run(&[&random_migration(random)]),
            false => pair.run(random.pick::<&str>(&SETTINGS)),
        }
        compare(&mut pair, random);
    }
    eprintln!("{prepared} reads got parameters, and {cancelled} were cancelled");
    assert!(prepared > count / 5, "too few reads got parameters");
    assert!(count < 500 || cancelled > 0, "no cancel request has come in time");
}

mod hosts {
    use super::*;

    #[test]
    fn conflict_with_recovery_behind_a_savepoint_is_40001() {
        let cluster = Cluster::private();
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET max_standby_streaming_delay = 0");
        cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
        let mut crowd = Crowd::on(&cluster, "attempt_conflict", 1, |conf| {
            conf.set("auto_prepare", "on").set("debug_batches", "on").weights([0, 1, 0])
        });
        let (database, client) = (&crowd.target.database, &mut crowd.clients[0]);
        let on_standby = "SELECT inet_server_port() FROM t WHERE n = 1";
        wait::until_equal(cluster.on_node(1, "postgres", "SHOW port"), || client.query_value(on_standby));
        client.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SELECT v FROM t WHERE n = 1"]);
        client.simple("SELECT count(*) FROM t a, t b, t c, t d, t e, t f WHERE a.n > 0").send();
        let running = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%a.n > $' || 1";
        wait::until_equal("1".to_owned(), || cluster.on_node(1, "postgres", running));
        cluster.on_primary(database, "TRUNCATE t");
        client.assert_ends("40001");
    }

    #[test]
    fn statements_are_renewed_after_a_reload_of_the_server() {
        let cluster = Cluster::private();
        let mut pair = Pair::on(&cluster, "on");
        let read = "SELECT timestamptz '2026-01-01' < at, n = NULL FROM u WHERE n = 1";
        for (name, value) in [("TimeZone", "America/Lima"), ("transform_null_equals", "on")] {
            pair.compare(read);
            assert!(pair.kept().contains("n = $1"));
            pair.direct.run(&[&format!("ALTER SYSTEM SET {name} = '{value}'"), "SELECT pg_reload_conf()"]);
            wait::until_equal(value.to_owned(), || pair.direct.query_value(&format!("SHOW {name}")));
            pair.await_equal(read);
        }
    }
}
