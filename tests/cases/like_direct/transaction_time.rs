//! A transaction has one `now()`, whatever earlier transactions have done. It is not later than the first read.

use super::{clients, on_both, start};

use crate::cases::fixture::reads_on_node_1;
use crate::harness::{Client, ConnectTarget};

const SCHEMA: &str = "CREATE TABLE events (id serial PRIMARY KEY, at timestamptz DEFAULT now()); CREATE TABLE mark AS SELECT now() AS at;
    ALTER TABLE mark ALTER at SET DEFAULT now();
    CREATE TABLE item (title text, created timestamptz DEFAULT now(), updated timestamptz, CHECK (updated >= created));
    INSERT INTO item VALUES ('now'), ('other'); CREATE VIEW recent AS SELECT title FROM item WHERE created <= now()";

const INSERT: &str = "INSERT INTO events DEFAULT VALUES";
const READ: &str = "SELECT title FROM item ORDER BY title";

/// Returns two clients. The first one has run 20 transactions with only this read, and has it in its open transaction, too.
fn after_readers(target: &ConnectTarget, read: impl Fn(&mut Client)) -> [Client; 2] {
    let [mut client, other] = clients(target);
    for round in 0..=20 {
        client.run(if round == 0 { &["BEGIN"] } else { &["COMMIT", "BEGIN"] });
        read(&mut client);
    }
    [client, other]
}

/// Runs a case directly, with reads on a standby, and with the default.
fn with_each_value(case: impl Fn(&ConnectTarget)) {
    on_both(SCHEMA, reads_on_node_1, &case);
    case(&start(SCHEMA, |conf| conf).target());
}

#[test]
fn rare_use_of_the_time_gets_no_serialization_failure() {
    with_each_value(|target| {
        let [mut client, mut other] = after_readers(target, |client| client.run(&[READ]));
        other.run(&["UPDATE item SET updated = now() WHERE title = 'other'"]);
        let reply = client.extended("SELECT count(*) FROM item WHERE title = $1", &["now"]);
        assert_eq!(reply.succeeded().value().unwrap(), "1");
        assert_eq!(client.query_value("SELECT count(*) FROM recent"), "2");
    });
}

#[test]
fn rare_insert_gets_one_time_for_values_and_defaults() {
    with_each_value(|target| {
        let [mut client, _] = after_readers(target, |client| client.run(&[READ]));
        assert_eq!(
            client.query_value("INSERT INTO item (updated) VALUES (now()) RETURNING updated = created"),
            "t"
        );
    });
}

#[test]
fn rare_time_function_in_from_keeps_its_type() {
    with_each_value(|target| {
        let [mut client, _] = after_readers(target, |client| client.run(&[READ]));
        let sql = "SELECT pg_typeof(t) FROM item, now() AS t LIMIT 1";
        assert_eq!(client.query_value(sql), "timestamp with time zone");
    });
}

#[test]
fn rare_second_fetch_gets_the_next_row() {
    with_each_value(|target| {
        let next = |client: &mut Client| client.execute("", 1).sync().send().read_until_ready().succeeded();
        let [mut client, _] =
            after_readers(target, |client| drop(next(client.parse("", READ).bind("", "", &[]))));
        assert_eq!(next(&mut client).value().unwrap(), "other");
    });
}

#[test]
fn bound_now_is_the_time_of_the_transaction() {
    with_each_value(|target| {
        let mut client = Client::connect(target);
        let sql = "SELECT $1::timestamptz FROM t";
        client.parse("s", sql).sync().send().read_until_ready().succeeded();
        for is_named in [false, true, true] {
            client.run(&["BEGIN", READ]);
            let bound = match is_named {
                true => client.bind("", "s", &["Now"]).execute("", 0).sync().send().read_until_ready(),
                false => client.extended(sql, &["now"]),
            };
            assert_eq!(bound.succeeded().value().unwrap(), client.query_value("SELECT now()"));
            client.run(&["COMMIT"]);
        }
    });
}

#[test]
fn rare_export_with_a_default_time_loses_no_row() {
    on_both(
        SCHEMA,
        |conf| conf.weights([0, 1, 0]),
        |target| {
            let export = "SELECT count(*) FROM events WHERE at >= (SELECT max(at) FROM mark)";
            let [mut exporter, mut writer] = after_readers(target, |client| client.run(&[export]));
            writer.run(&[INSERT]);
            exporter.run(&["INSERT INTO mark DEFAULT VALUES", "COMMIT"]);
            assert_eq!(exporter.query_value(export), "1");
        },
    );
}

#[test]
fn time_is_not_later_than_a_read_within_a_batch() {
    on_both("", reads_on_node_1, |target| {
        let mut client = Client::connect(target);
        for read in ["SELECT statement_timestamp()", "SELECT statement_timestamp() FROM t"] {
            for sql in ["BEGIN", "SELECT WHERE false", read] {
                client.parse("", sql).bind("", "", &[]).execute("", 0);
            }
            let clock = client.sync().send().read_until_ready().succeeded().value().unwrap();
            assert_eq!(client.query_value(&format!("SELECT now() <= '{clock}'")), "t", "{read}");
            client.run(&["COMMIT"]);
        }
    });
}
