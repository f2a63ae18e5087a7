//! Settings that functions change are repeated on other nodes if the server reports them.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, catalog, complete, error, query};
use super::{extended_response, parse_bind_execute};
use base::wire::backend::{
    TxStatus, put_bind_complete, put_command_complete, put_data_row, put_parameter_status, put_parse_complete,
};

/// Runs `sql` on the primary, which reports a new `search_path`.
fn change_search_path(fixture: &mut SessionFixture, sql: &str, tag: &str, value: &str, status: TxStatus) {
    fixture.client_sends(&query(sql));
    fixture.sent_to(PRIMARY);
    let ready = b"Z\0\0\0\x05I".len();
    let mut answer = complete(tag, status);
    let end = answer.split_off(answer.len() - ready);
    put_parameter_status(&mut answer, b"search_path", value.as_bytes());
    answer.extend(end);
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_got();
}

/// Sends a read. The function may have created temporary tables, so the primary is queried for them first.
fn read(fixture: &mut SessionFixture) {
    fixture.client_sends(&query("SELECT 1"));
    if !fixture.sent_to(PRIMARY).is_empty() {
        fixture.node_sends(PRIMARY, &complete("SELECT 0", TxStatus::Idle));
    }
}

#[test]
fn search_path_set_by_a_function_reaches_other_nodes() {
    let mut fixture = SessionFixture::new("");
    change_search_path(&mut fixture, "SELECT enter_tenant()", "SELECT 1", "tenant2", TxStatus::Idle);
    read(&mut fixture);
    let set = "Q SELECT pg_catalog.set_config('search_path', 'tenant2', false)";
    assert_eq!(fixture.sent_to(STANDBY), [set]);
}

#[test]
fn explicit_search_path_is_sent_once() {
    let mut fixture = SessionFixture::new("");
    change_search_path(&mut fixture, "SET search_path TO a", "SET", "a", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET search_path TO a"]);
}

#[test]
fn search_path_from_a_parameter_does_not_prevent_balancing() {
    let mut fixture = SessionFixture::new("");
    let sql = "SELECT set_config('search_path', lower('B'), false)";
    change_search_path(&mut fixture, sql, "SELECT 1", "b", TxStatus::Idle);
    read(&mut fixture);
    let set = "Q SELECT pg_catalog.set_config('search_path', 'b', false)";
    assert_eq!(fixture.sent_to(STANDBY), [set]);
}

/// Sends a read, and returns the last message to each node. `answer`: to the query about temporary tables;
/// `None`: it fails.
fn read_after_function(fixture: &mut SessionFixture, answer: Option<&[u8]>) -> [Option<String>; 2] {
    fixture.client_sends(&query("SELECT 1"));
    loop {
        let sent = fixture.sent_to(PRIMARY).pop();
        if sent.as_ref().is_none_or(|sent| !sent.contains("pg_my_temp_schema")) {
            return [sent, fixture.sent_to(STANDBY).pop()];
        }
        let mut response = Vec::new();
        match answer {
            Some(value) => {
                put_data_row(&mut response, &[Some(value)]);
                response.extend(complete("SELECT 1", TxStatus::Idle));
            }
            None => response.extend(error(TxStatus::Idle)),
        }
        fixture.node_sends(PRIMARY, &response);
    }
}

#[test]
fn function_of_own_ddl_is_looked_up_after_the_commit() {
    let read = Some("Q SELECT 1".to_owned());
    for (source, expected) in
        [("SELECT set_config(name, 1, false)", [read.clone(), None]), ("SELECT 1", [None, read])]
    {
        let mut fixture = SessionFixture::new("");
        fixture.outdate_catalog();
        fixture.run_query("ALTER FUNCTION g RENAME TO f; SELECT f()", PRIMARY, "SELECT 1", TxStatus::Idle);
        fixture.set_catalog(&catalog().functions("f", 'v', source));
        fixture.report_no_state();
        assert_eq!(read_after_function(&mut fixture, Some(b" ")), expected, "{source}");
    }
}

#[test]
fn read_after_failed_catalog_query_misses_no_temporary_table() {
    let read = Some("Q SELECT 1".to_owned());
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT f()", PRIMARY, "SELECT 1", TxStatus::Idle);
    assert_eq!(read_after_function(&mut fixture, None), [read, None]);
}

#[test]
fn function_called_after_failed_transaction_is_checked() {
    let mut fixture = SessionFixture::new("");
    let inside = TxStatus::InTransaction;
    fixture.set_catalog(&catalog().functions("f", 'v', "SET a.b = 1"));
    // Then routing need not know what further statements write.
    for (sql, tag, status) in [
        ("BEGIN", "BEGIN", inside),
        ("INSERT INTO t VALUES (1)", "INSERT 0 1", inside),
        ("COMMIT", "COMMIT", TxStatus::Idle),
        ("BEGIN", "BEGIN", inside),
        ("DO 'BEGIN END'", "DO", inside),
    ] {
        fixture.run_query(sql, PRIMARY, tag, status);
    }
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    let mut sync_group = parse_bind_execute("", "ROLLBACK");
    sync_group.truncate(sync_group.len() - b"S\0\0\0\x04".len());
    sync_group.extend(parse_bind_execute("", "SELECT f()"));
    fixture.client_sends(&sync_group);
    let mut response = Vec::new();
    put_parse_complete(&mut response);
    put_bind_complete(&mut response);
    put_command_complete(&mut response, "ROLLBACK");
    response.extend(extended_response(true, TxStatus::Idle));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &response);
    let read = Some("Q SELECT 1".to_owned());
    assert_eq!(read_after_function(&mut fixture, Some(b" ")), [read, None]);
}
