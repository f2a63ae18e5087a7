//! A session ends with its transaction, unless the transaction can do without the lost node.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use base::wire::backend::{self, TxStatus};

/// Lets the client receive a row, after which no other node can repeat the read.
fn send_row(fixture: &mut SessionFixture) {
    let mut row = Vec::new();
    backend::put_data_row(&mut row, &[Some(b"1")]);
    fixture.node_sends(STANDBY, &row);
    assert_eq!(fixture.client_got().len(), 1);
}

#[test]
fn lost_transaction_ends_the_session_without_replay() {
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
            fixture.assert_ended(&["E 08006"]);
            assert!(!fixture.has_connection(PRIMARY), "the locks on the primary are released");
        }
    }
}

#[test]
fn error_before_the_loss_does_not_save_the_session() {
    let mut fixture = in_transaction(STANDBY);
    fixture.client_sends(&query("SELECT * FROM t"));
    let response = error(TxStatus::Failed);
    fixture.node_sends(STANDBY, &response[..response.len() - 1]);
    fixture.lose_connection(STANDBY);
    fixture.assert_ended(&["E 22012", "E 08006"]);
}

#[test]
fn idle_transaction_ends_its_session_at_once() {
    for sql in ["INSERT INTO t VALUES (1)", "SAVEPOINT s"] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.run_query(sql, PRIMARY, "DONE", TxStatus::InTransaction);
        fixture.lose_connection(PRIMARY);
        fixture.assert_ended(&["E 08006"]);
    }
}

#[test]
fn idle_transaction_forgives_the_loss_of_its_standby() {
    let mut fixture = in_transaction(STANDBY);
    fixture.lose_connection(STANDBY);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

#[test]
fn failed_transaction_ends_its_session_when_its_node_is_lost() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query("INSERT INTO t VALUES (1/0)"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08006"]);
}

/// ROLLBACK TO would revive the transaction, and its next read would take a second snapshot.
#[test]
fn snapshot_is_lost_even_if_the_transaction_has_failed_elsewhere() {
    let mut fixture = reading_on_standby(SNAPSHOT);
    fixture.run_query("SAVEPOINT s", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    assert_eq!(fixture.client_got(), ["E 22012", "Z E"]);
    fixture.lose_connection(STANDBY);
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn snapshot_is_lost_with_a_standby_that_refuses_a_setting() {
    let mut fixture = reading_on_standby(SNAPSHOT);
    fixture.run_query("SET LOCAL search_path TO a", PRIMARY, "SET", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT * FROM t"));
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn loss_during_an_answer_of_another_node_is_reported_afterwards() {
    for (sql, status) in [("COMMIT", TxStatus::Idle), ("SAVEPOINT b", TxStatus::InTransaction)] {
        let mut fixture = reading_on_standby(SNAPSHOT);
        fixture.run_query("SAVEPOINT a", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
        fixture.client_sends(&query(sql));
        fixture.lose_connection(STANDBY);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.node_sends(PRIMARY, &complete(sql, status));
        assert_eq!(fixture.client_got().first().unwrap(), "C");
        fixture.client_sends(&query("SELECT * FROM t"));
        if status == TxStatus::Idle {
            assert!(!fixture.client.is_closed());
        } else {
            fixture.assert_ended(&["E 08006"]);
        }
    }
}
