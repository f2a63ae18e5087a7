//! `now()` is not later than the reads of its transaction.

use super::{clients, on_both, start};

use crate::harness::Client;
use crate::harness::promtool::Page;
use crate::harness::rest;

const SCHEMA: &str = "CREATE TABLE events (id serial PRIMARY KEY, at timestamptz DEFAULT now()); CREATE TABLE mark AS SELECT now() AS at;
    CREATE FUNCTION set_mark() RETURNS void LANGUAGE sql AS 'UPDATE mark SET at = now()'";

/// Returns the read of an export. Each number gives another statement.
fn export(number: usize) -> String {
    format!("SELECT count(*) AS export_{number} FROM events WHERE at >= (SELECT at FROM mark)")
}

const INSERT: &str = "INSERT INTO events DEFAULT VALUES";

#[test]
fn export_by_time_loses_no_row() {
    let marks: [fn(&mut Client); 3] = [
        |client| client.run(&["UPDATE mark SET at = now()"]),
        |client| drop(client.extended("UPDATE mark SET at = CURRENT_TIMESTAMP WHERE $1", &["t"]).succeeded()),
        |client| {
            drop(client.bind("", "mark", &[]).execute("", 0).sync().send().read_until_ready().succeeded())
        },
    ];
    on_both(
        SCHEMA,
        |conf| conf.weights([0, 1, 0]),
        |target| {
            let [mut exporter, mut writer] = clients(target);
            exporter.parse("mark", "UPDATE mark SET at = pg_catalog.now()").sync().send().read_until_ready();
            for number in 0..9 {
                let read = export(number);
                if number >= 3 {
                    exporter.make_late(&read);
                }
                for _ in 0..2 {
                    // After `SELECT 1` the transaction is open on the standby.
                    exporter.run(&["BEGIN", if number >= 6 { "SELECT 1" } else { &read }, &read]);
                    writer.run(&[INSERT]);
                    marks[number % 3](&mut exporter);
                    let reply = exporter.query("SELECT now(), localtime(1), at = now() AS same, extract(day FROM current_date) FROM mark");
                    assert_eq!(reply.columns(), ["now", "localtime", "same", "extract"]);
                    assert_eq!(reply.column("same"), ["t"]);
                    exporter.run(&["COMMIT"]);
                    assert_ne!(exporter.query_value(&read), "0", "{number}");
                }
            }
        },
    );
}

#[test]
fn function_that_would_get_a_later_time_fails_once_if_rows_were_written() {
    let fixture = start(SCHEMA, |conf| conf.weights([0, 1, 0]));
    let [mut exporter, mut writer] = clients(&fixture.target());
    for (number, write, errors) in [(0, "SELECT 1", [None, None]), (1, INSERT, [Some("40001"), None])] {
        exporter.make_late(&export(number));
        for expected in errors {
            exporter.run(&["BEGIN", &export(number)]);
            writer.run(&[write]);
            assert_eq!(exporter.query("SELECT set_mark()").error().map(|it| it.code).as_deref(), expected);
            exporter.run(&["COMMIT"]);
        }
    }
    assert_eq!(exporter.query_value(&export(1)), "1");
    exporter.make_late(&export(2));
    exporter.run(&["BEGIN", &export(2)]);
    writer.run(&[INSERT]);
    assert_eq!(exporter.extended("UPDATE mark SET at = $1", &["now"]).error_code(), "40001");
}

#[test]
fn indexed_time_and_hints_are_not_batched() {
    let more = "CREATE TABLE paged (n int, at timestamptz DEFAULT now()); CREATE INDEX ON paged (at); CREATE INDEX ON mark (at)";
    let fixture = start(&format!("{SCHEMA}; {more}"), |conf| {
        super::one_connection(conf).set("debug_batches", "on").set("rest_api_enabled", "on")
    });
    let mut client = fixture.client();
    let batched = || {
        let page = Page::parse(&rest::get(&fixture.balancer, "/metrics").body);
        page.sum("pgbalancer_batched_inserts_total") + page.sum("pgbalancer_batched_reads_total")
    };
    for (sql, is_batched) in [
        (INSERT, true),
        ("INSERT INTO events (at) VALUES (now())", true),
        ("INSERT INTO paged VALUES (1)", false),
        ("INSERT INTO mark VALUES (now())", false),
        ("/* plain */ SELECT n FROM t", true),
        ("/*+ SeqScan(t) */ SELECT n FROM t", false),
    ] {
        let before = batched();
        client.run(&[sql; 8]);
        assert_eq!(batched() > before, is_batched, "{sql}");
    }
}

#[test]
fn default_is_not_later_than_the_next_now() {
    on_both(
        SCHEMA,
        |conf| conf,
        |target| {
            let mut client = Client::connect(target);
            client.make_late("TABLE t");
            client.run(&["BEGIN", "TABLE t", INSERT]);
            assert_eq!(client.query_value("SELECT at = now() FROM events"), "t");
        },
    );
}
