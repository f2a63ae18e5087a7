//! The schema cache and the statements on shared connections follow DDL.

use std::time::{Duration, Instant};

use super::{Application, NEEDS_PRIMARY, PRIMARY, one_connection};
use crate::harness::balancer::Conf;
use crate::harness::{shared, wait};

const PLAIN_VIEW: &str = "CREATE OR REPLACE VIEW probe AS SELECT 1::bigint AS n";

fn live_view() -> String {
    format!("CREATE OR REPLACE VIEW probe AS {NEEDS_PRIMARY}")
}

#[test]
fn direct_ddl_is_noticed_within_two_seconds() {
    let application = Application::start(shared(), PLAIN_VIEW, Conf::with_fixed_read_node);
    let (mut client, mut direct) = (application.client(), application.direct());
    application.wait_for_standby(&mut client, "probe");
    // The statistics of the server show the second DDL of a session only after 10 s.
    direct.run(&["CREATE TABLE unrelated ()", &live_view()]);
    let changed = Instant::now();
    wait::until_true("a read on the primary", || {
        let age = changed.elapsed();
        let node = application.node_of(&mut client, "probe");
        assert!(node == PRIMARY || age < Duration::from_secs(2), "the old view counts after {age:?}");
        node == PRIMARY
    });
}

#[test]
fn ddl_counts_at_once_for_other_sessions() {
    let more =
        format!("{PLAIN_VIEW}; CREATE PROCEDURE migrate(text) LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END'");
    // Each session has a worker of its own.
    let application = Application::start(shared(), &more, |conf| {
        conf.with_fixed_read_node().set("sessions_per_child", "1")
    });
    let (mut migration, mut reader) = (application.client(), application.client());
    for form in ["#", "BEGIN|#|COMMIT", "BEGIN; #; COMMIT", "DO 'BEGIN #; END'", "CALL migrate('#')"] {
        application.wait_for_standby(&mut reader, "probe");
        for sql in form.replace('#', &live_view()).split('|') {
            migration.run(&[sql]);
        }
        assert_eq!(application.node_of(&mut reader, "probe"), PRIMARY, "{form}");
        migration.run(&[PLAIN_VIEW]);
    }
}

#[test]
fn uncommitted_ddl_does_not_count_for_other_sessions() {
    let application = Application::start(shared(), &live_view(), Conf::with_fixed_read_node);
    let (mut migration, mut reader) = (application.client(), application.client());
    for client in [&mut migration, &mut reader] {
        client.run(&["SET search_path = tenant_1, public"]);
    }
    migration.run(&["BEGIN", "CREATE TABLE tenant_1.probe (n bigint)"]);
    assert_eq!(application.node_of(&mut migration, "probe"), PRIMARY);
    assert_eq!(application.node_of(&mut reader, "probe"), PRIMARY);
    migration.run(&["COMMIT"]);
    application.wait_for_standby(&mut reader, "probe");
}

/// Lets open sessions prepare a text before and after a change. Its result must change from `old` to `new`.
fn assert_prepared_anew(before: &str, change: &str, sql: &str) {
    let more = format!(
        "{before}; GRANT CREATE ON SCHEMA tenant_1 TO alice;
         ALTER DATABASE :database SET search_path = tenant_1, public"
    );
    let application = Application::start(shared(), &more, one_connection);
    let mut clients = [(); 4].map(|()| application.client());
    let mut results = |prefix: &str| {
        let name = |number: usize| format!("{prefix}_{number}");
        for (number, client) in clients.iter_mut().enumerate() {
            client.parse(&name(number), sql).describe('S', &name(number));
            client.sync().send().read_until_ready().succeeded();
        }
        let execute = |number: usize| {
            let client = clients[number].bind("", &name(number), &[]).execute("", 0);
            client.sync().send().read_until_ready().succeeded().value().unwrap()
        };
        (0..4).cycle().take(20).map(execute).collect::<Vec<_>>()
    };
    // Another user has another server connection, so the DDL does not reset the shared one.
    let mut migration = application.client_as("alice");
    assert_eq!(results("first"), ["old"; 20]);
    migration.run(&[change]);
    assert_eq!(results("second"), ["new"; 20]);
}

#[test]
fn new_statement_finds_a_table_earlier_in_search_path() {
    assert_prepared_anew(
        "CREATE TABLE probe AS SELECT 'old' AS v",
        "CREATE TABLE tenant_1.probe AS SELECT 'new' AS v",
        "SELECT v FROM probe",
    );
}

#[test]
fn new_statement_finds_a_better_overload() {
    assert_prepared_anew(
        "CREATE FUNCTION label(bigint) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'old'$$",
        "CREATE FUNCTION label(int) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'new'$$",
        "SELECT label(n) FROM counters",
    );
}
