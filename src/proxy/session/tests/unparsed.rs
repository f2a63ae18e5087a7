//! Statements that the grammar does not accept, and texts in other encodings than UTF-8.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{extended_response, fail_on_the_standby, parse_bind_execute};
use base::wire::backend::{TxStatus, put_parameter_status};
use base::wire::frontend;

const NEW: &str = "SELECT lag(1) IGNORE NULLS OVER ()";

/// Leaves the session with another `client_encoding`.
fn set_encoding(fixture: &mut SessionFixture, name: &str) {
    let sql = format!("SET client_encoding TO {name}");
    fixture.client_sends(&query(&sql));
    let mut response = Vec::new();
    put_parameter_status(&mut response, b"client_encoding", name.as_bytes());
    response.extend(complete("SET", TxStatus::Idle));
    fixture.node_sends(PRIMARY, &response);
    fixture.sent_to(PRIMARY);
    fixture.client_got();
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), [format!("Q {sql}")]);
    fixture.node_sends(STANDBY, &complete("SET", TxStatus::Idle));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    fixture.sent_to(STANDBY);
    fixture.client_got();
}

fn raw_query(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_query(&mut out, text);
    out
}

#[test]
fn settings_beside_newer_syntax_reach_the_standby() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    let text = format!("SET ROLE r; {NEW}; SET search_path TO \"A b\", c");
    fixture.run_query(&text, PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET ROLE r", "Q SET search_path TO \"A b\", c"]);
}

#[test]
fn settings_beside_unknown_syntax_reach_a_new_primary() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    fixture.run_query("SET ROLE r; SELECT some new syntax", PRIMARY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET ROLE r"]);
}

#[test]
fn unknown_statement_keeps_reads_on_the_primary() {
    for sql in ["SET some new syntax", "SELECT some new syntax set_config('role', 'r', false)"] {
        let mut fixture = SessionFixture::new("check_temp_table = trace");
        fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
        fixture.run_query(sql, PRIMARY, "SET", TxStatus::Idle);
        fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::Idle);
        // RESET ALL keeps the role.
        fixture.run_query("RESET ALL", PRIMARY, "RESET", TxStatus::Idle);
        fixture.run_query("SELECT 3", PRIMARY, "SELECT 1", TxStatus::Idle);
        fixture.run_query("DISCARD ALL", PRIMARY, "DISCARD ALL", TxStatus::Idle);
        fixture.client_sends(&query("SELECT 4"));
        assert_eq!(fixture.sent_to(STANDBY).len(), 1, "{sql}");
    }
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    fixture.run_query("SET some new syntax", PRIMARY, "SET", TxStatus::Idle);
    fixture.lose_connection(PRIMARY);
    assert!(fixture.client.is_closed(), "the setting is lost");
}

#[test]
fn unknown_statement_in_a_sync_group_keeps_reads_on_the_primary() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    fixture.client_sends(&parse_bind_execute("", "SET some new syntax"));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.sent_to(PRIMARY);
    fixture.client_got();
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn long_text_with_several_statements_may_change_anything() {
    let long = format!("INSERT INTO t VALUES ('{}')", "x".repeat(1 << 20));
    for (text, statements, node) in [(long.clone(), 1, STANDBY), (format!("{long}; SET ROLE r"), 2, PRIMARY)]
    {
        let mut fixture = SessionFixture::new("check_temp_table = trace");
        fixture.client_sends(&query(&text));
        let mut response = Vec::new();
        for _ in 1..statements {
            base::wire::backend::put_command_complete(&mut response, "INSERT 0 1");
        }
        response.extend(complete("INSERT 0 1", TxStatus::Idle));
        fixture.node_sends(PRIMARY, &response);
        fixture.sent_to(PRIMARY);
        fixture.client_got();
        fixture.client_sends(&query("SELECT 1"));
        assert_eq!(fixture.sent_to(node), ["Q SELECT 1"], "{statements} statements");
    }
}

#[test]
fn write_after_rollback_in_one_string_goes_to_the_primary() {
    for write in ["INSERT INTO t VALUES (1) ON CONFLICT (i) DO SELECT RETURNING i", "INSERT some new syntax"]
    {
        let mut fixture = SessionFixture::new("check_temp_table = trace");
        fail_on_the_standby(&mut fixture);
        let text = format!("ROLLBACK; {write}");
        fixture.client_sends(&query(&text));
        assert_eq!(fixture.sent_to(PRIMARY).last(), Some(&format!("Q {text}")));
    }
}

#[test]
fn settings_in_other_encodings_are_restored_in_ascii() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    set_encoding(&mut fixture, "LATIN1");
    fixture.client_sends(&raw_query(b"SET app.name = '\xe9'"));
    fixture.node_sends(PRIMARY, &complete("SET", TxStatus::Idle));
    fixture.client_got();
    fixture.client_sends(&raw_query(b"SELECT '\xe9'"));
    let expected = "Q SELECT pg_catalog.set_config('app.name', \
                    pg_catalog.convert_from(pg_catalog.decode('e9', 'hex'), 'LATIN1'), false)";
    assert_eq!(fixture.sent_to(STANDBY), [expected]);
}

#[test]
fn quotes_are_found_in_multibyte_encodings() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    set_encoding(&mut fixture, "SJIS");
    // The second byte of the character is a backslash.
    fixture.client_sends(&raw_query(b"SELECT E'\x83\x5c'"));
    assert_eq!(fixture.sent_to(STANDBY).len(), 1);
}
