//! Effects of EXECUTE on the session are those of the statement that it runs.

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::Client;

#[test]
fn execute_among_other_statements_keeps_its_effects() {
    let fixture = Fixture::new("executed", reads_on_node_1);
    fixture.cluster.prepare(&fixture.database, "GRANT ALL ON t TO alice");
    for (change, expected) in [
        ("SELECT 1; EXECUTE q", "postgres/1"),
        ("PREPARE r AS SELECT set_config('app.tenant', '2', false); EXECUTE r", "postgres/2"),
        ("SELECT 1; EXECUTE s", "alice/"),
        ("EXPLAIN ANALYZE EXECUTE q", "postgres/1"),
        ("SELECT 1; EXPLAIN ANALYZE EXECUTE q", "postgres/1"),
    ] {
        let mut client = fixture.client();
        client.query("PREPARE q AS SELECT set_config('app.tenant', '1', false)").succeeded();
        client.parse("s", "SET ROLE alice").sync().send().read_until_ready().succeeded();
        client.query(change).succeeded();
        let state = "SELECT current_user || '/' || coalesce(current_setting('app.tenant', true), '') FROM t";
        for reply in [client.query(state), client.extended(state, &[])] {
            assert_eq!(reply.succeeded().value().as_deref(), Some(expected), "{change}");
        }
        let port = client.query_value("SELECT inet_server_port() FROM t");
        assert_eq!(fixture.cluster.node_of_port(&port), 1, "{change}");
    }
}

/// A session with new settings takes a connection without any, and repeats all of them there, including its DISCARD ALL.
#[test]
fn statement_outlasts_the_repetition_of_an_earlier_discard() {
    let fixture = Fixture::new("repeated_discard", reads_on_node_1);
    let mut client = fixture.client();
    // At first the connections still drop their statements, because the catalog is being read.
    for round in 0..20 {
        client.run(&["discard  all"]);
        client.parse("s", "SELECT count(*) FROM t").describe('S', "s");
        for sql in [&format!("SET app.round = {round}"), "SELECT 1"] {
            client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
            client.run(&[sql]);
        }
    }
}

#[test]
fn outdated_statements_fail_only_when_they_are_executed() {
    let fixture = Fixture::new("outdated_statements", |conf| conf.weights([1, 0, 0]));
    let mut client = fixture.client();
    client.run(&["CREATE TABLE changed (n int); CREATE TABLE gone (n int)"]);
    for (name, sql) in [("s", "TABLE changed"), ("w", "INSERT INTO gone VALUES ($1)")] {
        client.parse(name, sql).describe('S', name).sync().send().read_until_ready().succeeded();
    }
    client.run(&["ALTER TABLE changed ALTER n TYPE bigint; DROP TABLE gone"]);
    assert_eq!(client.describe('S', "w").sync().send().read_until_ready().kinds(), "tnZ");
    for (sql, code) in
        [("EXECUTE w (1)", "42P01"), ("EXECUTE s2; EXECUTE s", "26000"), ("EXECUTE s", "0A000")]
    {
        assert_eq!(client.query(sql).error().unwrap().code, code, "{sql}");
    }
}

#[test]
fn execute_in_the_batch_of_its_prepare_keeps_its_effects() {
    let fixture =
        Fixture::new("executed_in_batch", |conf| reads_on_node_1(conf).set("read_after_write", "session"));
    let mut client = fixture.client();
    for (prepared, read, expected) in [
        ("SELECT set_config('app.tenant', '2', false)", "SELECT current_setting('app.tenant') FROM t", "2"),
        ("INSERT INTO t VALUES (70)", "SELECT count(*) FROM t WHERE n = 70", "1"),
    ] {
        for sql in [&format!("PREPARE r AS {prepared}"), "EXECUTE r", "DEALLOCATE r"] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready().succeeded();
        assert_eq!(client.query_value(read), expected, "{prepared}");
    }
    // The table of the statement is hidden before its types are known.
    client.query("CREATE TABLE own (n int PRIMARY KEY); BEGIN; SELECT 1").succeeded();
    for sql in [
        "PREPARE r AS INSERT INTO own VALUES (1) ON CONFLICT (n) DO NOTHING RETURNING n",
        "CREATE TEMP TABLE own (n int)",
    ] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    assert_eq!(client.query_value("SELECT count(*) FROM own"), "0");
}

#[test]
fn execute_without_arguments_is_described_before_it_fails() {
    let fixture = Fixture::new("described_execute", reads_on_node_1);
    let mut client = fixture.client();
    client.query("PREPARE q (int) AS SELECT n + $1 FROM t").succeeded();
    // Its parameters are known from the primary, and node 1 lacks it.
    client.query("BEGIN").succeeded();
    client.query("INSERT INTO t VALUES (80)").succeeded();
    client.describe('S', "q").sync().send().read_until_ready().succeeded();
    client.query("COMMIT").succeeded();
    client.parse("", "EXECUTE q").bind("", "", &[]).describe('P', "").execute("", 0).sync().send();
    let reply = client.read_until_ready();
    assert_eq!((reply.kinds().as_str(), reply.error_code().as_str()), ("12TEZ", "42601"));
}

#[test]
fn execute_reports_why_its_statement_cannot_be_prepared() {
    let fixture = Fixture::new("failed_prepare", reads_on_node_1);
    fixture.cluster.prepare(&fixture.database, "CREATE TABLE u (n int)");
    let mut client = fixture.client();
    for (name, table) in [("a", "t"), ("b", "u")] {
        client
            .parse(name, &format!("SELECT count(*) FROM {table}"))
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
    }
    client.query("SET search_path = nowhere").succeeded();
    // An advisory lock belongs to the primary, which lacks the statements.
    for (sql, table) in [
        ("EXECUTE a; SELECT pg_advisory_lock(1)", "t"),
        ("EXECUTE b; EXECUTE a; SELECT pg_advisory_lock(1)", "u"),
    ] {
        let error = client.query(sql).error().unwrap();
        assert_eq!(error.code, "42P01", "{sql}: {error:?}");
        assert_eq!(error.message, format!("relation \"{table}\" does not exist"), "{sql}");
    }
    client.query("RESET search_path").succeeded();
    client.query("EXECUTE b; EXECUTE a; SELECT pg_advisory_lock(1)").succeeded();
}

#[test]
fn statement_closed_after_a_wrong_bind_is_gone_on_each_node() {
    let fixture = Fixture::new("wrong_bind", reads_on_node_1);
    let mut client = fixture.client();
    client.query("BEGIN; UPDATE t SET n = n").succeeded();
    client.parse("s", "SELECT n FROM t WHERE n = $1::int").describe('S', "s").sync().send();
    client.read_until_ready().succeeded();
    client.query("COMMIT").succeeded();
    let reply = client.bind("", "s", &[]).sync().send().read_until_ready();
    assert_eq!(reply.error_code(), "08P01");
    client.close('S', "s").sync().send().read_until_ready().succeeded();
    // The batch, and so the Describe, goes to the other node.
    client.parse("", "SELECT n FROM t").describe('S', "s").sync().send();
    assert_eq!(client.read_until_ready().error_code(), "26000");
}

#[test]
fn statement_with_a_skipped_close_keeps_its_types() {
    let fixture = Fixture::new("skipped_close", reads_on_node_1);
    let mut client = fixture.client();
    client.parse("s", "SELECT * FROM t WHERE n = $1::int").describe('S', "s");
    let reply = client.bind("", "s", &[]).close('S', "s").sync().send().read_until_ready();
    assert_eq!(reply.error_code(), "08P01");
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ADD more int");
    for begin in ["BEGIN", "BEGIN; UPDATE t SET n = n"] {
        client.query(begin).succeeded();
        let reply = client.describe('S', "s").sync().send().read_until_ready();
        assert_eq!(reply.error_code(), "0A000", "{begin}");
        client.query("ROLLBACK").succeeded();
    }
}

#[test]
fn statement_survives_a_skipped_replacement_in_a_pipeline() {
    // The plan decides which rows this read returns, so pgbalancer closes it after one use, ahead of the next request.
    const REPLACEMENT: &str = "SELECT n FROM pin WHERE n > $1 LIMIT 2";
    let fixture = Fixture::new("skipped_replacement", |conf| conf);
    let mut client = fixture.client();
    client.query("CREATE TEMP TABLE pin (n int)").succeeded();
    // A new text may wait for the catalog, and the error would then arrive before the rest of the pipeline is sent.
    client
        .parse("", REPLACEMENT)
        .bind("", "", &["4"])
        .execute("", 0)
        .sync()
        .send()
        .read_until_ready()
        .succeeded();
    client.parse("s", "DISCARD TEMP").sync().send().read_until_ready().succeeded();
    client.parse("s", "SELECT 1").close('S', "s").parse("s", REPLACEMENT).bind("p", "s", &["4"]).sync();
    client.close('P', "p").sync().send();
    assert_eq!(client.read_until_ready().error_code(), "42P05");
    client.read_until_ready().succeeded();
    client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
}

#[test]
fn statement_survives_a_skipped_batch_that_replaces_it_twice() {
    let fixture = Fixture::new("skipped_batch", reads_on_node_1);
    let mut client = fixture.client();
    client.parse("s", "SHOW DateStyle").describe('S', "s").sync().send().read_until_ready().succeeded();
    client.parse("", "SELECT missing FROM t");
    for sql in ["SHOW DateStyle", "SELECT 1"] {
        client.close('S', "s").parse("s", sql).describe('S', "s");
    }
    assert_eq!(client.sync().send().read_until_ready().error_code(), "42703");
    client.parse("s", "SELECT 1").sync().send();
    assert_eq!(client.read_until_ready().error_code(), "42P05");
}

#[test]
fn executed_commit_is_undone_by_a_later_error_in_the_text() {
    let fixture = Fixture::new("executed_commit", reads_on_node_1);
    let mut client = fixture.client();
    client.parse("s", "COMMIT").sync().send().read_until_ready().succeeded();
    let text = "SET app.a = 'lost'; BEGIN; EXECUTE s; SELECT 1/0";
    assert_eq!(client.query(text).error_code(), "22012");
    let read = "SELECT coalesce(current_setting('app.a', true), '') FROM t";
    assert_eq!(client.query_value(read), "");
    client.query("SET app.a = 'kept'; BEGIN; EXECUTE s").succeeded();
    assert_eq!(client.query_value(read), "kept");
}

#[test]
fn executed_commit_and_chain_keeps_settings_of_its_text() {
    let fixture = Fixture::new("executed_chain", reads_on_node_1);
    let mut client = fixture.client();
    for (sql, expected) in [("COMMIT AND CHAIN", "kept"), ("ROLLBACK AND CHAIN", "old")] {
        client.query("SET app.a = 'old'").succeeded();
        client.parse("s", sql).sync().send().read_until_ready().succeeded();
        client.query("BEGIN").succeeded();
        client.query("EXECUTE s; SET app.a = 'kept'").succeeded();
        client.query("SET app.a = 'lost'").succeeded();
        client.query("ROLLBACK").succeeded();
        assert_eq!(client.query_value("SELECT current_setting('app.a') FROM t"), expected, "{sql}");
        client.close('S', "s").sync().send().read_until_ready().succeeded();
    }
}

#[test]
fn statement_is_executed_after_end_of_failed_transaction() {
    let fixture = Fixture::new("executed_after_end", reads_on_node_1);
    let mut client = fixture.client();
    for end in ["ROLLBACK", "COMMIT", "ROLLBACK AND CHAIN", "ROLLBACK TO a"] {
        // The primary lacks the statement.
        client.query("DEALLOCATE ALL").succeeded();
        client.parse("s", "SELECT date '01/02/2020' FROM t").describe('S', "s").sync().send();
        client.read_until_ready().succeeded();
        client.query("BEGIN").succeeded();
        client.query("SAVEPOINT a").succeeded();
        client.query("UPDATE t SET n = 7").succeeded();
        assert_eq!(client.query("SELECT 1/0 FROM t").error_code(), "22012");
        let reply = client.query(&format!("{end}; EXECUTE s; SELECT n FROM t")).succeeded();
        assert_eq!(reply.tags(), ["ROLLBACK", "SELECT 1", "SELECT 1"], "{end}");
        assert_eq!(reply.value().as_deref(), Some("2020-01-02"), "{end}");
        client.query("ROLLBACK").succeeded();
        assert_eq!(client.query_value("SELECT max(n) FROM t"), "1", "{end}");
    }
}

#[test]
fn wrong_number_of_arguments_is_reported_before_changed_types() {
    let fixture = Fixture::new("wrong_arguments", reads_on_node_1);
    let mut client = fixture.client();
    client.parse("s", "SELECT n FROM t WHERE n = $1").describe('S', "s").sync().send();
    client.read_until_ready().succeeded();
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE bigint");
    for (sql, code) in [("EXECUTE s", "42601"), ("EXECUTE s (1)", "0A000")] {
        client.query("BEGIN").succeeded();
        client.query("INSERT INTO t VALUES (2)").succeeded();
        assert_eq!(client.extended(sql, &[]).error_code(), code, "{sql}");
        client.query("ROLLBACK").succeeded();
    }
}

#[test]
fn wrong_number_of_arguments_is_reported_before_missing_tables() {
    let fixture = Fixture::new("missing_table", reads_on_node_1);
    let mut client = fixture.client();
    client.parse("s", "SELECT n FROM t WHERE n = $1").describe('S', "s").sync().send();
    client.read_until_ready().succeeded();
    client.query("SET search_path = pg_catalog").succeeded();
    for (sql, code) in
        [("/*NO LOAD BALANCE*/ EXECUTE s", "42601"), ("/*NO LOAD BALANCE*/ EXECUTE s (1)", "42P01")]
    {
        let reply = client.parse("", sql).bind("", "", &[]).execute("", 0).sync().send().read_until_ready();
        assert_eq!(reply.error_code(), code, "{sql}");
    }
    client.query("BEGIN").succeeded();
    client.query("CREATE TEMP TABLE u ()").succeeded();
    assert_eq!(client.extended("EXECUTE s (1)", &[]).error_code(), "42P01");
}

#[test]
fn prepare_among_other_statements_is_known_on_each_node() {
    let fixture =
        Fixture::new("prepared_in_text", |conf| reads_on_node_1(conf).set("pool_mode", "transaction"));
    let mut client = fixture.client();
    for first in ["SELECT 1", "ROLLBACK"] {
        client
            .query(&format!("{first}; PREPARE q AS SELECT inet_server_port() FROM t; SELECT 2"))
            .succeeded();
        let port = client.query_value("EXECUTE q");
        assert_eq!(fixture.cluster.node_of_port(&port), 1, "{first}");
        client.query("BEGIN; UPDATE t SET n = n").succeeded();
        assert_eq!(fixture.cluster.node_of_port(&client.query_value("EXECUTE q")), 0, "{first}");
        client.query("COMMIT; DEALLOCATE q").succeeded();
    }
}

#[test]
fn name_is_known_even_if_its_statement_cannot_be_prepared_again() {
    let fixture = Fixture::new("only_the_name", reads_on_node_1);
    let mut client = fixture.client();
    for (sql, error) in
        [("DEALLOCATE s", None), ("PREPARE s AS SELECT 1", Some("42P05")), ("EXECUTE p", Some("42P05"))]
    {
        for is_simple in [true, false] {
            client.query("DISCARD ALL").succeeded();
            for (name, text) in [("p", "PREPARE s AS SELECT 1"), ("s", "SELECT n FROM t")] {
                client.parse(name, text).sync().send().read_until_ready().succeeded();
            }
            // The primary lacks the statement.
            client.query("BEGIN; UPDATE t SET n = n; SET search_path = pg_catalog").succeeded();
            let reply = if is_simple { client.query(sql) } else { client.extended(sql, &[]) };
            match error {
                Some(code) => assert_eq!(reply.error_code(), code, "{sql}"),
                None => assert_eq!(reply.tags(), ["DEALLOCATE"]),
            }
            client.query("ROLLBACK").succeeded();
        }
    }
}

/// Returns a client with the statement `s`, which reads `t`. Only node 1 has that statement.
fn client_with_statement(fixture: &Fixture) -> Client {
    let mut client = fixture.client();
    client.parse("s", "SELECT n FROM t").describe('S', "s").sync().send().read_until_ready().succeeded();
    client
}

#[test]
fn execute_uses_the_search_path_that_its_query_has_set() {
    let fixture = Fixture::new("path_of_execute", reads_on_node_1);
    let mut clients: Vec<_> = (0..5).map(|_| client_with_statement(&fixture)).collect();
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE SCHEMA alice; CREATE TABLE alice.t AS SELECT 7 AS n; ALTER TABLE t ALTER n TYPE bigint;
         GRANT USAGE ON SCHEMA alice TO alice; GRANT SELECT ON alice.t TO alice",
    );
    for (before, sql) in [
        ("SELECT 1", "SET search_path = alice"),
        ("SELECT 1", "SET ROLE alice"),
        ("BEGIN; UPDATE t SET n = n", "SET LOCAL search_path = alice"),
        ("SET search_path = alice; COMMIT; BEGIN; SET search_path = nowhere", "ROLLBACK"),
        ("SET search_path = alice; COMMIT; BEGIN; SET LOCAL search_path = public", "COMMIT"),
    ] {
        let mut client = clients.pop().unwrap();
        client.run(&[before]);
        let reply = client.query(&format!("/*NO LOAD BALANCE*/ {sql}; EXECUTE s")).succeeded();
        assert_eq!(reply.value().as_deref(), Some("7"), "{sql}");
        client.run(&["ROLLBACK"]);
    }
}

#[test]
fn statements_before_an_execute_run_even_if_its_statement_cannot_be_prepared() {
    let fixture = Fixture::new("before_failed_copy", reads_on_node_1);
    let mut client = client_with_statement(&fixture);
    client.run(&["SET search_path = nowhere", "BEGIN", "INSERT INTO public.t VALUES (2)"]);
    let reply = client.query("INSERT INTO public.t VALUES (3); COMMIT; EXECUTE s");
    assert_eq!(reply.error_code(), "42P01");
    assert_eq!(reply.tags(), ["INSERT 0 1", "COMMIT"]);
    assert_eq!(client.query_value("/*NO LOAD BALANCE*/ SELECT sum(n) FROM public.t"), "6");
}

#[test]
fn outdated_statement_keeps_its_name_until_its_query_replaces_it() {
    let fixture = Fixture::new("replaced_in_query", reads_on_node_1);
    let clients = ["DEALLOCATE s", "DEALLOCATE ALL"].map(|sql| (client_with_statement(&fixture), sql));
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE bigint");
    for (mut client, deallocate) in clients {
        let replace = "PREPARE s AS SELECT 5; EXECUTE s";
        assert_eq!(client.query(replace).error_code(), "42P05");
        assert_eq!(client.query_value(&format!("{deallocate}; {replace}")), "5");
    }
}
