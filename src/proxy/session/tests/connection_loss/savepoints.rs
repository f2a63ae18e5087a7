//! A client with savepoints takes an error for the failure of one statement, so the loss of its transaction ends the session.

use super::super::NO_MESSAGES;
use super::*;

const INSERT: &str = "INSERT INTO t VALUES (1)";

fn with_savepoint() -> SessionFixture {
    let mut fixture = in_transaction(PRIMARY);
    fixture.run_query("SAVEPOINT s", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture
}

#[track_caller]
fn assert_ended(fixture: &mut SessionFixture, error: &str) {
    assert_eq!(fixture.client_got(), [error]);
    assert!(fixture.client.is_closed());
}

#[test]
fn loss_ends_the_session_even_after_the_release_of_its_savepoint() {
    let mut fixture = with_savepoint();
    fixture.run_query("RELEASE s", PRIMARY, "RELEASE", TxStatus::InTransaction);
    fixture.lose_connection(PRIMARY);
    assert_ended(&mut fixture, "E 57P01");
}

#[test]
fn fatal_error_tells_whether_the_transaction_may_have_committed() {
    for (sql, error) in [(INSERT, "E 57P01"), ("COMMIT", "E 08007"), ("RELEASE s; COMMIT", "E 08007")] {
        let mut fixture = with_savepoint();
        fixture.client_sends(&query(sql));
        fixture.lose_connection(PRIMARY);
        assert_ended(&mut fixture, error);
    }
}

#[test]
fn savepoint_that_is_still_unanswered_counts() {
    for request in [query("SAVEPOINT s; SELECT 1"), parse_bind_execute("", "SAVEPOINT s")] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.client_sends(&request);
        fixture.lose_connection(PRIMARY);
        assert_ended(&mut fixture, "E 57P01");
    }
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("BEGIN; SAVEPOINT s"));
    fixture.lose_connection(PRIMARY);
    assert_ended(&mut fixture, "E 57P01");
}

/// Runs `sql` in a transaction. The server completes the statements with `tags`, reports an error for the next one, and is lost
/// before its ReadyForQuery. The client has taken the responses up to that error.
fn lost_after_error(sql: &str, tags: &[&str]) -> SessionFixture {
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query(sql));
    let mut responses = Vec::new();
    for tag in tags {
        backend::put_command_complete(&mut responses, tag);
    }
    let notice = Notice { severity: "ERROR", code: "3B001", message: "failed", detail: None, hint: None };
    backend::put_error(&mut responses, &notice);
    fixture.node_sends(PRIMARY, &responses);
    assert_eq!(fixture.client_got().last().map(String::as_str), Some("E 3B001"));
    fixture.lose_connection(PRIMARY);
    fixture
}

#[test]
fn savepoint_command_that_has_failed_or_was_skipped_does_not_count() {
    for sql in ["ROLLBACK TO missing", "RELEASE missing; SAVEPOINT s"] {
        let mut fixture = lost_after_error(sql, &[]);
        assert_eq!(fixture.client_got(), ["Z E"], "{sql}");
        fixture.client_sends(&query("ROLLBACK"));
        assert_eq!(fixture.client_got(), ["C", "Z I"], "{sql}");
    }
}

#[test]
fn savepoint_before_a_failed_statement_counts() {
    let mut fixture = lost_after_error("SAVEPOINT s; RELEASE missing", &["SAVEPOINT"]);
    assert_ended(&mut fixture, "E 57P01");
}

#[test]
fn savepoint_command_after_the_loss_ends_the_session() {
    for request in [
        query("SAVEPOINT s"),
        query("RELEASE s"),
        query("ROLLBACK TO s"),
        query("SELECT 1; SAVEPOINT s"),
        parse_bind_execute("", "SAVEPOINT s"),
    ] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.client_sends(&request);
        assert_ended(&mut fixture, "E 57P01");
    }
}

#[test]
fn savepoint_of_an_earlier_transaction_does_not_count() {
    let mut fixture = with_savepoint();
    fixture.run_query("COMMIT AND CHAIN", PRIMARY, "COMMIT", TxStatus::InTransaction);
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(&query("ROLLBACK"));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
}
