//! The work for a pipeline grows in proportion to its length.

use super::fixture::{format_messages, query};
use super::forced_waits::{Run, SHARED};
use super::{SYNC, bind, bind_portal, parse};
use crate::pool::visits;
use base::wire::frontend;

fn execute(statement: &str) -> Vec<u8> {
    let mut out = Vec::new();
    bind(&mut out, statement);
    frontend::put_describe(&mut out, frontend::PORTAL, b"");
    frontend::put_execute(&mut out, b"");
    out
}

fn run(sql: &str) -> Vec<u8> {
    [parse("", sql), execute("")].concat()
}

fn close(statement: &str) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_close(&mut out, frontend::STATEMENT, statement.as_bytes());
    out
}

/// Sends `rows` as a pipeline in a transaction, first with one Sync and then with a Sync after each row. The session has the
/// statements `read` and `config`. Asserts that four times as many rows take little more than four times the work.
fn assert_linear(row: impl Fn(usize) -> Vec<u8>) {
    let prepare = [
        parse("read", "SELECT * FROM t WHERE id = 7"),
        parse("config", "SELECT set_config('app.tenant', '7', true)"),
        SYNC.to_vec(),
    ];
    for conf in ["", SHARED] {
        for separator in [&[][..], SYNC] {
            let [short, long] = [100, 400].map(|count| {
                let mut pipeline: Vec<u8> =
                    (0..count).flat_map(|at| [&row(at), separator].concat()).collect();
                pipeline.extend(SYNC);
                let packets = [prepare.concat(), query("BEGIN"), query("INSERT INTO t VALUES (1)"), pipeline];
                visits::during(|| {
                    let mut run = Run::new(conf, None, &packets);
                    let answers = format_messages(&run.fixture.client_bytes(), false);
                    assert_eq!(answers.iter().find(|it| it.starts_with('E')), None);
                    assert!(answers.len() > count && run.fixture.is_waiting_for_nothing());
                })
            });
            assert!(long <= 5 * short, "{short} and {long} visits with {separator:?} and {conf:?}");
        }
    }
}

#[test]
fn pipeline_of_plain_statements_takes_linear_work() {
    assert_linear(|_| execute("read"));
    assert_linear(|_| run("INSERT INTO t VALUES (2)"));
}

#[test]
fn pipeline_of_settings_takes_linear_work() {
    assert_linear(|_| execute("config"));
    assert_linear(|at| run(&format!("SET app.tenant = '{at}'")));
}

#[test]
fn pipeline_of_locks_and_savepoints_takes_linear_work() {
    assert_linear(|_| run("SELECT pg_advisory_lock(1)"));
    assert_linear(|at| run(&format!("SAVEPOINT s{at}")));
    assert_linear(|_| [run("SAVEPOINT s"), run("ROLLBACK TO s"), run("RELEASE s")].concat());
}

#[test]
fn pipeline_of_named_statements_takes_linear_work() {
    let prepare = |name: &str| parse(name, "SELECT $1");
    assert_linear(|at| prepare(&format!("s{at}")));
    assert_linear(|_| [parse("s", "SELECT 1"), execute("s"), close("s")].concat());
    assert_linear(|at| {
        let name = format!("s{at}");
        [run(&format!("PREPARE {name} AS SELECT 1")), run(&format!("EXECUTE {name}"))].concat()
    });
    assert_linear(|at| {
        let mut out = Vec::new();
        bind_portal(&mut out, &format!("p{at}"), "read");
        out
    });
}
