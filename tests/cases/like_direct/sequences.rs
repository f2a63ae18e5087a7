//! `lastval()` and `currval()` return the session's own value, or 55000.

use super::{clients, on_both, one_connection};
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
