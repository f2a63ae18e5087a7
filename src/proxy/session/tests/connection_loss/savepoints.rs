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
