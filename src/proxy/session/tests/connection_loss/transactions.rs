//! A transaction on a lost node fails, and pgbalancer keeps it failed until the client ends it.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::super::{NO_MESSAGES, bind, extended_response, parse_bind_execute};
use super::*;
use base::wire::backend::{self, TxStatus};
use base::wire::frontend;

/// Lets the client receive a row, after which no other node can repeat the read.
fn send_row(fixture: &mut SessionFixture) {
    let mut row = Vec::new();
    backend::put_data_row(&mut row, &[Some(b"1")]);
    fixture.node_sends(STANDBY, &row);
    assert_eq!(fixture.client_got().len(), 1);
}

#[test]
fn lost_node_fails_the_transaction_without_replay() {
    for node in [STANDBY, PRIMARY] {
        for form in ["simple", "extended"] {
            let mut fixture = in_transaction(node);
            let sql = if node == STANDBY { "SELECT 1" } else { "INSERT INTO t VALUES (1)" };
            fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
            fixture.sent_to(node);
            fixture.sent_to(PRIMARY);
            if node == STANDBY {
                send_row(&mut fixture);
            }
            fixture.lose_connection(node);
            assert_eq!(fixture.client_got(), ["E 08006", "Z E"], "{form} on {node}");
            // The primary's locks are released without waiting for the client.
            if node == STANDBY {
                assert_eq!(fixture.sent_to(PRIMARY), ["Q ROLLBACK"]);
            }
            fixture.client_sends(&query("SELECT 2"));
            assert_eq!(fixture.client_got(), ["E 25P02", "Z E"]);
            fixture.client_sends(&query("SELECT 2; COMMIT"));
            assert_eq!(fixture.client_got(), ["E 25P02", "Z E"]);
            fixture.client_sends(&query(""));
            assert_eq!(fixture.client_got(), ["I", "Z E"]);
            fixture.client_sends(&query("ROLLBACK"));
            assert_eq!(fixture.client_got(), ["C", "Z I"]);
            if node == STANDBY {
                fixture.node_sends(PRIMARY, &complete("ROLLBACK", TxStatus::Idle));
            }
            fixture.run_query("INSERT INTO t VALUES (2)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
        }
    }
}

#[test]
fn error_fails_a_transaction_although_its_ready_for_query_is_lost() {
    let mut fixture = in_transaction(STANDBY);
    fixture.client_sends(&query("SELECT * FROM t"));
    let response = error(TxStatus::Failed);
    fixture.node_sends(STANDBY, &response[..response.len() - 1]);
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.client_got(), ["E 22012", "Z E"]);
}

/// As in a failed transaction of PostgreSQL: what needs no catalog works.
#[test]
fn transaction_without_server_describes_statements_without_rows() {
    let mut fixture = in_transaction(PRIMARY);
    let describe = |name: &[u8]| {
        let mut out = Vec::new();
        frontend::put_describe(&mut out, b'S', name);
        frontend::put_sync(&mut out);
        out
    };
    let mut parse = Vec::new();
    frontend::put_parse(&mut parse, b"s", b"SET work_mem = 64", &[0, 0]);
    frontend::put_sync(&mut parse);
    fixture.client_sends(&parse);
    fixture.sent_to(PRIMARY);
    let mut parsed = Vec::new();
    backend::put_parse_complete(&mut parsed);
    backend::put_ready(&mut parsed, TxStatus::InTransaction);
    fixture.node_sends(PRIMARY, &parsed);
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(&describe(b"missing"));
    assert_eq!(fixture.client_got(), ["E 08006", "Z E"], "the client does not know of the loss");
    fixture.client_sends(&describe(b"missing"));
    assert_eq!(fixture.client_got(), ["E 26000", "Z E"]);
    fixture.client_sends(&describe(b"s"));
    assert_eq!(fixture.client_got(), ["t", "n", "Z E"]);
}

#[test]
fn idle_transaction_reports_the_loss_at_next_statement() {
    for (first, told) in [
        ("SELECT 2", &["E 08006", "Z E"][..]),
        ("COMMIT", &["E 08006", "Z I"]),
        ("END; SELECT 1", &["E 08006", "Z I"]),
        ("ROLLBACK", &["C", "Z I"]),
        ("COMMIT AND CHAIN", &["E 08006", "Z E"]),
    ] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.client_sends(&query(first));
        assert_eq!(fixture.client_got(), told, "{first}");
    }
}

#[test]
fn idle_transaction_forgives_the_loss_of_its_standby() {
    let mut fixture = in_transaction(STANDBY);
    fixture.lose_connection(STANDBY);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

#[test]
fn extended_protocol_works_in_a_lost_transaction() {
    let mut fixture = in_transaction(PRIMARY);
    // Prepared before the loss.
    let mut out = Vec::new();
    frontend::put_parse(&mut out, b"c", b"COMMIT", &[]);
    frontend::put_sync(&mut out);
    fixture.client_sends(&out);
    let mut answer = b"1\0\0\0\x04".to_vec();
    backend::put_ready(&mut answer, TxStatus::InTransaction);
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    // All messages after the error are skipped up to Sync.
    let mut sync_group = parse_bind_execute("", "SELECT 1");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "ROLLBACK"));
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.client_got(), ["E 08006", "Z E"]);
    fixture.client_sends(&parse_bind_execute("", "SELECT 1"));
    assert_eq!(fixture.client_got(), ["E 25P02", "Z E"]);
    let mut out = Vec::new();
    frontend::put_describe(&mut out, b'S', b"c");
    bind(&mut out, "c");
    frontend::put_describe(&mut out, b'P', b"");
    out.extend_from_slice(b"E\0\0\0\x09\0\0\0\0\0");
    frontend::put_sync(&mut out);
    fixture.client_sends(&out);
    assert_eq!(fixture.client_got(), ["t", "n", "2", "n", "E 08006", "Z I"]);
    fixture.run_query("INSERT INTO t VALUES (2)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
}

#[test]
fn sync_group_continues_after_the_end_of_a_lost_transaction() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.lose_connection(PRIMARY);
    let mut sync_group = parse_bind_execute("r", "ROLLBACK");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.client_got(), ["1", "2", "C"]);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
    // The statement prepared meanwhile can be used like any other.
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&parse_bind_execute("r", ""));
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "+ BEGIN", "P", "B", "E", "S"]);
}

#[test]
fn transaction_that_loses_both_nodes_fails_once() {
    let mut fixture = in_transaction(STANDBY);
    fixture.client_sends(&query("SELECT 1"));
    send_row(&mut fixture);
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.client_got(), ["E 08006", "Z E"]);
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.client_got(), ["E 08006", "Z I"]);
}

#[test]
fn failed_transaction_stays_failed_when_its_node_is_lost() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query("INSERT INTO t VALUES (1/0)"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.client_got(), ["E 25P02", "Z E"]);
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.client_got(), ["E 08006", "Z I"]);
}

#[test]
fn only_settings_of_the_lost_transaction_are_reverted() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET a.x = 1", PRIMARY, "SET", TxStatus::Idle);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("SET a.x = 2", PRIMARY, "SET", TxStatus::InTransaction);
    fixture.lose_connection(PRIMARY);
    fixture.start_failover();
    fixture.promote();
    fixture.client_sends(&query("ROLLBACK"));
    fixture.client_got();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET a.x = 1"]);
}
