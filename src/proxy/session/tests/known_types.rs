//! The client never gets rows with other types than it knows of their prepared statement.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{NO_MESSAGES, SYNC, extended_response, parse, parse_bind_execute};
use base::wire::backend::{
    Column, Notice, TxStatus, put_close_complete, put_data_row, put_error, put_parse_complete, put_ready,
    put_row_description,
};
use base::wire::frontend;

const INTEGER: u32 = 23;
const FLOAT: u32 = 700;

/// Builds a RowDescription for one column.
fn columns(type_oid: u32) -> Vec<u8> {
    let mut out = Vec::new();
    put_row_description(&mut out, &[Column { name: "n", type_oid, type_len: 4, format: 0 }]);
    out
}

/// Builds ParameterDescription and RowDescription for one column.
fn description(type_oid: u32) -> Vec<u8> {
    [b"t\0\0\0\x06\0\0", &*columns(type_oid)].concat()
}

/// Builds an error of this function of the server.
fn server_error(code: &str, routine: &str) -> Vec<u8> {
    let body = format!("SERROR\0C{code}\0Mtranslated\0R{routine}\0\0");
    let mut out = vec![b'E'];
    out.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
    out.extend_from_slice(body.as_bytes());
    out
}

/// Prepares and describes the statement `s` on the standby, with an integer result.
fn prepared_on_standby() -> SessionFixture {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse("s", "SELECT 1");
    frontend::put_describe(&mut sync_group, b'S', b"s");
    sync_group.extend_from_slice(SYNC);
    fixture.client_sends(&sync_group);
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    answer.extend(description(INTEGER));
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.client_got(), ["1", "t", "T", "Z I"]);
    fixture.sent_to(STANDBY);
    fixture
}

/// Builds an execution of `s` with a further message behind it, so that its Bind must wait for the types.
fn execution_in_pipeline() -> Vec<u8> {
    let mut messages = parse_bind_execute("s", "");
    frontend::put_flush(&mut messages);
    messages
}

/// Executes `s` in a transaction on the primary, which prepares it with a result of this type.
fn execute_on_primary(fixture: &mut SessionFixture, type_oid: u32) {
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&execution_in_pipeline());
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "D", "H"], "the types are compared first");
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    answer.extend(description(type_oid));
    fixture.node_sends(PRIMARY, &answer);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
}

#[test]
fn changed_result_type_on_a_standby_is_not_retried() {
    let mut fixture = prepared_on_standby();
    fixture.client_sends(&parse_bind_execute("s", ""));
    let mut answer = server_error("0A000", "RevalidateCachedQuery");
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(
        (fixture.client_got(), fixture.sent_to(PRIMARY)),
        (vec!["E 0A000".into(), "Z I".into()], vec![])
    );
}

#[test]
fn statement_with_known_types_runs_on_the_next_node() {
    let mut fixture = prepared_on_standby();
    execute_on_primary(&mut fixture, INTEGER);
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(false, TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["2", "C", "Z T"]);
    // Now the primary has the statement.
    fixture.client_sends(&parse_bind_execute("s", ""));
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "E", "S"]);
}

#[test]
fn missing_statement_travels_with_its_bind() {
    for type_oid in [INTEGER, FLOAT] {
        let mut fixture = prepared_on_standby();
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
        fixture.client_sends(&parse_bind_execute("s", ""));
        assert_eq!(fixture.sent_to(PRIMARY), ["P", "D", "B", "E", "S"]);
        fixture.client_sends(&parse_bind_execute("", "COMMIT"));
        assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES, "the execution may still fail");
        let mut answer = Vec::new();
        put_parse_complete(&mut answer);
        answer.extend(description(type_oid));
        answer.extend(extended_response(false, TxStatus::InTransaction));
        fixture.node_sends(PRIMARY, &answer);
        if type_oid == INTEGER {
            assert_eq!(fixture.client_got(), ["2", "C", "Z T"]);
            continue;
        }
        assert_eq!(fixture.sent_to(PRIMARY)[..2], ["D", "S"], "the transaction fails before its COMMIT");
        let mut answer = server_error("26000", "FetchPreparedStatement");
        put_ready(&mut answer, TxStatus::Failed);
        fixture.node_sends(PRIMARY, &answer);
        assert_eq!(fixture.client_got(), ["E 0A000", "Z E"]);
    }
}

#[test]
fn statement_with_other_types_is_rejected_on_the_next_node() {
    let mut fixture = prepared_on_standby();
    execute_on_primary(&mut fixture, FLOAT);
    // Without the statement, the server rejects the Bind.
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "B", "E", "S"]);
    let mut answer = Vec::new();
    put_close_complete(&mut answer);
    let message = "prepared statement \"s\" does not exist";
    put_error(&mut answer, &Notice { severity: "ERROR", code: "26000", message, detail: None, hint: None });
    put_ready(&mut answer, TxStatus::Failed);
    fixture.node_sends(PRIMARY, &answer);
    assert_eq!(fixture.client_got(), ["E 0A000", "Z E"]);
    fixture.run_query("ROLLBACK", PRIMARY, "ROLLBACK", TxStatus::Idle);
    // The types are compared again, since the table may have changed back.
    execute_on_primary(&mut fixture, INTEGER);
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "E", "S"]);
}

#[test]
fn error_while_types_are_compared_skips_the_sync_group() {
    let mut fixture = prepared_on_standby();
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&execution_in_pipeline());
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "D", "H"]);
    fixture.node_sends(PRIMARY, &server_error("42P01", "parserOpenTable"));
    assert_eq!(fixture.client_got(), ["E 42P01"]);
    assert_eq!(fixture.sent_to(PRIMARY).last().map(String::as_str), Some("S"));
    let mut ready = Vec::new();
    put_ready(&mut ready, TxStatus::Failed);
    fixture.node_sends(PRIMARY, &ready);
    assert_eq!(fixture.client_got(), ["Z E"]);
}

#[test]
fn replayed_read_with_other_columns_is_an_error() {
    for (type_oid, expected) in [(INTEGER, &["D", "C", "Z I"][..]), (FLOAT, &["E 08006"])] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query("SELECT 1"));
        fixture.node_sends(STANDBY, &columns(INTEGER));
        assert_eq!(fixture.client_got(), ["T"]);
        fixture.lose_connection(STANDBY);
        assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
        let mut answer = columns(type_oid);
        put_data_row(&mut answer, &[Some(b"1")]);
        answer.extend(complete("SELECT 1", TxStatus::Idle));
        fixture.node_sends(PRIMARY, &answer);
        assert_eq!(fixture.client_got(), expected);
    }
}
