//! `lastval()` and `currval()` return the session's own value, or 55000.

use super::{clients, on_both, one_connection, start};
use crate::harness::Client;

const SCHEMA: &str = "CREATE TABLE a (id serial, n int); CREATE TABLE b (id int GENERATED ALWAYS AS IDENTITY (CACHE 100), n int);
    CREATE FUNCTION last() RETURNS int8 LANGUAGE sql AS 'SELECT lastval()';
    CREATE FUNCTION evaluate(code text, OUT n int8) LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT ' || code INTO n; END$$";

fn insert(client: &mut Client, table: &str) -> String {
    client.query_value(&format!("INSERT INTO {table} (n) VALUES (1) RETURNING id"))
}

#[test]
fn value_of_another_session_is_never_returned() {
    on_both(SCHEMA, one_connection, |target| {
        let mut other = Client::connect(target);
        for before in [&[][..], &["BEGIN", "UPDATE t SET n = 1"], &["BEGIN", "INSERT INTO a VALUES (0, 0)"]] {
            for call in ["lastval()", "currval('b_id_seq')", "last()", "evaluate('lastval()')"] {
                insert(&mut other, "b");
                let mut client = Client::connect(target);
                client.run(before);
                assert_eq!(
                    client.query(&format!("SELECT {call}")).error_code(),
                    "55000",
                    "{before:?} {call}"
                );
                client.run(&["ROLLBACK"]);
            }
        }
        insert(&mut other, "b");
        let mut client = Client::connect(target);
        for sql in ["UPDATE t SET n = 1", "SELECT lastval()"] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        assert_eq!(client.sync().send().read_until_ready().error_code(), "55000");
    });
}

#[test]
fn own_value_is_returned_in_one_text_and_in_autocommit() {
    on_both(SCHEMA, one_connection, |target| {
        let mut other = Client::connect(target);
        for call in ["lastval()", "currval('a_id_seq')", "last()", "lastval()", "lastval()"] {
            insert(&mut other, "b");
            let mut client = Client::connect(target);
            // The other session waits for the connection meanwhile.
            client.simple("INSERT INTO a (n) VALUES (1) RETURNING id").send();
            other.simple("INSERT INTO b (n) VALUES (1) RETURNING id").send();
            client.simple(&format!("SELECT {call}")).send();
            assert_eq!(client.read_until_ready().value(), client.read_until_ready().succeeded().value());
            other.read_until_ready().succeeded();
            let rows = client
                .query(&format!("INSERT INTO a (n) VALUES (1) RETURNING id; SELECT {call}"))
                .succeeded()
                .rows();
            assert_eq!(rows[0], rows[1]);
        }
    });
}

#[test]
fn plain_inserts_waste_no_cached_values_and_a_transaction_may_still_ask() {
    on_both(SCHEMA, one_connection, |target| {
        let mut all: [Client; 2] = clients(target);
        for round in 0..40 {
            let id: u32 = insert(&mut all[round % 2], "b").parse().unwrap();
            assert!(id <= 500, "{id} in round {round}");
            insert(&mut all[1], "a");
        }
        all[0].run(&["BEGIN"]);
        let id = insert(&mut all[0], "b");
        for call in ["lastval()", "currval('b_id_seq')", "currval(pg_get_serial_sequence('b', 'id'))"] {
            assert_eq!(all[0].extended(&format!("SELECT {call}"), &[]).succeeded().value().unwrap(), id);
        }
        assert_eq!(all[0].query("SELECT currval('a_id_seq')").error_code(), "55000");
    });
}

#[test]
fn frequent_statement_gives_its_own_value_in_a_batch_and_none_after_an_error() {
    on_both(
        "CREATE SEQUENCE small MAXVALUE 9; CREATE TABLE a (id serial, n int)",
        one_connection,
        |target| {
            let [mut other, mut failing, mut client] = clients(target);
            let next = "SELECT nextval('small')";
            for _ in 0..9 {
                insert(&mut other, "a");
                other.run(&[next]);
            }
            failing.run(&["BEGIN", "SAVEPOINT s"]);
            failing.query(next);
            failing.run(&["ROLLBACK TO s"]);
            assert_eq!(failing.query("SELECT lastval()").error_code(), "55000");
            failing.run(&["ROLLBACK"]);
            insert(&mut other, "a");
            for sql in ["INSERT INTO a (n) VALUES (1) RETURNING id", "SELECT lastval()"] {
                client.parse("", sql).bind("", "", &[]).execute("", 0);
            }
            let rows = client.sync().send().read_until_ready().succeeded().rows();
            assert_eq!(rows[0], rows[1]);
        },
    );
}

#[test]
fn text_that_begins_with_rollback_to_gets_no_foreign_value() {
    on_both(SCHEMA, one_connection, |target| {
        for (encoding, name) in [("UTF8", "s"), ("UTF8", "é"), ("LATIN1", "é"), ("SQL_ASCII", "é")] {
            let [mut other, mut client] = clients(target);
            insert(&mut other, "b");
            client.run(&[
                &format!("SET client_encoding = {encoding}"),
                "BEGIN",
                &format!("SAVEPOINT {name}"),
            ]);
            assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
            for (savepoint, code) in [("missing", "3B001"), (name, "55000")] {
                let sql = format!("ROLLBACK TO {savepoint}; SELECT lastval()");
                assert_eq!(client.query(&sql).error_code(), code, "{encoding}: {sql}");
            }
            client.run(&["ROLLBACK"]);
        }
    });
}

#[test]
fn call_works_in_all_workers_once_a_client_has_made_it() {
    for batches in ["off", "on"] {
        let fixture =
            start(SCHEMA, |conf| one_connection(conf).with_8_workers().set("debug_batches", batches));
        let mut all = fixture.balancer.clients_of_workers(3, |_| fixture.client());
        let run_unasked = |all: &mut [Client]| (0..30).for_each(|n| _ = insert(&mut all[n % 3], "a"));
        run_unasked(&mut all);
        // Only this call may fail.
        let id = insert(&mut all[0], "a");
        let first = all[0].query("SELECT lastval()");
        assert!(first.value() == Some(id) || first.error_code() == "55000");
        for asker in [1, 2, 0] {
            run_unasked(&mut all);
            let id = insert(&mut all[asker], "a");
            insert(&mut all[(asker + 1) % 3], "a");
            assert_eq!(all[asker].query_value("SELECT lastval()"), id, "debug_batches = {batches}");
        }
    }
}

#[test]
fn values_outlast_the_connection_on_which_they_were_taken() {
    let schema = format!("{SCHEMA}; CREATE SEQUENCE free START 70; CREATE TABLE c (id serial, n int8)");
    on_both(&schema, one_connection, |target| {
        let [mut client, mut other] = clients(target);
        // The other session takes the only connection, and leaves its own values there.
        let mut step = |sql: &str, values: &[&str]| {
            other.run(&["SELECT nextval('a_id_seq'), nextval('free')"]);
            if values.is_empty() { client.query(sql) } else { client.extended(sql, values) }
        };
        let mut value = |sql: &str| step(sql, &[]).succeeded().value().unwrap();
        let a = value("INSERT INTO a (n) VALUES (1) RETURNING id");
        let free = value("SELECT nextval('free')");
        let b = value("INSERT INTO b (n) VALUES (1) RETURNING id");
        assert_eq!(value("INSERT INTO a VALUES (0, 0) RETURNING id"), "0");
        assert_eq!(value("UPDATE a SET n = 2 WHERE id = 0 RETURNING n"), "2");
        assert_eq!(value("SELECT pg_catalog.lastval()"), b);
        assert_eq!(value("SELECT currval('free')"), free);
        assert_eq!(value("SELECT id FROM b WHERE id = currval(pg_get_serial_sequence('b', 'id'))"), b);
        for _ in 0..2 {
            let child = "INSERT INTO c (n) VALUES (currval('a_id_seq')) RETURNING n";
            assert_eq!(value(child), a);
        }
        assert_eq!(value("INSERT INTO c (n) VALUES (currval('c_id_seq')) RETURNING n"), "3");
        let reply = step("SELECT currval($1), lastval()", &["a_id_seq"]).succeeded();
        assert_eq!(reply.columns(), ["currval", "lastval"]);
        assert_eq!(reply.rows(), [[Some(a.clone()), Some("3".to_owned())]]);

        client.run(&["BEGIN"]);
        let b = insert(&mut client, "b");
        assert_eq!(client.query("SELECT currval('a_id_seq'), lastval()").rows(), [[Some(a), Some(b)]]);
        client.run(&["COMMIT", "DISCARD SEQUENCES"]);
        assert_eq!(client.query("SELECT lastval()").error_code(), "55000");
    });
}

#[test]
fn saved_values_reach_from_and_execute_and_need_the_right_of_the_role() {
    on_both(SCHEMA, one_connection, |target| {
        let [mut client, mut other] = clients(target);
        client.run(&["PREPARE last AS SELECT lastval()", "PREPARE echo(int8) AS SELECT $1"]);
        client.parse("current", "SELECT currval($1)").sync().send().read_until_ready().succeeded();
        for sql in [
            "SELECT lastval FROM lastval()",
            "SELECT c FROM t, LATERAL currval('a_id_seq') AS c UNION SELECT lastval()",
            "EXECUTE last",
            "EXECUTE last",
            "EXECUTE echo(lastval())",
            "EXECUTE current('a_id_seq')",
        ] {
            for is_extended in [false, true] {
                let id = insert(&mut client, "a");
                insert(&mut other, "a");
                let reply = if is_extended { client.extended(sql, &[]) } else { client.query(sql) };
                assert_eq!(reply.succeeded().value(), Some(id), "{sql}");
            }
        }
        // The copy with the saved value must not outlive it.
        let rows = client.query("INSERT INTO a (n) VALUES (1) RETURNING id; EXECUTE last").succeeded().rows();
        assert_eq!(rows[0], rows[1]);
        insert(&mut other, "a");
        client.run(&["SET ROLE alice"]);
        for sql in ["SELECT lastval()", "SELECT currval('a_id_seq')"] {
            assert!(["42501", "55000"].contains(&&*client.query(sql).error_code()), "{sql}");
        }
    });
}

#[test]
fn saved_value_is_never_outdated() {
    const INSERT: &str = "INSERT INTO a (n) VALUES (1)";
    const OTHER: &str = "SELECT nextval('b_id_seq'), lastval()";
    let cases: [(&[&str], &str); 3] = [
        (&[INSERT, OTHER, "SELECT setval('a_id_seq', 100)", OTHER], "100"),
        (&[INSERT, OTHER, INSERT, "SET ROLE alice", OTHER, "RESET ROLE"], "102"),
        (
            &[
                INSERT,
                OTHER,
                "BEGIN",
                "DECLARE c CURSOR FOR SELECT nextval('a_id_seq')",
                "SELECT lastval()",
                "FETCH c",
            ],
            "104",
        ),
    ];
    let fixture = start(SCHEMA, one_connection);
    let mut other = fixture.client();
    for (steps, expected) in cases {
        let mut client = fixture.client();
        client.query("SELECT currval('a_id_seq')");
        for step in steps {
            let sender = if *step == OTHER { &mut other } else { &mut client };
            // An error must not fail the transaction.
            if *step == "SELECT lastval()" {
                sender.run(&["SAVEPOINT s"]);
                sender.query(step);
                sender.run(&["ROLLBACK TO s"]);
            } else {
                sender.run(&[step]);
            }
        }
        client.run(&["COMMIT"]);
        for call in ["SELECT lastval()", "SELECT currval('a_id_seq')"] {
            let reply = client.query(call);
            assert!(
                reply.value().map_or_else(|| reply.error_code() == "55000", |it| it == expected),
                "{steps:?}: {reply:?}"
            );
        }
    }
}
