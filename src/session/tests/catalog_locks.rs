//! Catalog queries leave no locks and no snapshot in the client's transaction.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::{NO_MESSAGES, parse_bind_execute};
use crate::wire::backend::TxStatus;

const END: &str = "Q ROLLBACK TO pgbalancer_catalog; RELEASE pgbalancer_catalog";

/// Leaves the session in a transaction that is open on the primary.
fn in_transaction_on_primary() -> SessionFixture {
    let mut fixture = SessionFixture::new("");
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture
}

#[test]
fn catalog_query_in_a_transaction_uses_a_savepoint() {
    for message in [query("SELECT f()"), parse_bind_execute("", "SELECT f()")] {
        let mut fixture = in_transaction_on_primary();
        fixture.client_sends(&message);
        let [begin, end] = &fixture.sent_to(PRIMARY)[..] else { panic!("two queries") };
        assert!(
            begin.starts_with("Q SAVEPOINT pgbalancer_catalog; SET LOCAL jit = off; SELECT CASE WHEN"),
            "{begin}"
        );
        assert_eq!(end, END);
    }
}

#[test]
fn failed_catalog_query_leaves_the_transaction_open() {
    let mut fixture = in_transaction_on_primary();
    fixture.client_sends(&query("SELECT f()"));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    fixture.node_sends(PRIMARY, &complete("RELEASE", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT f()"]);
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
}

#[test]
fn catalog_query_does_not_open_the_transaction() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    // Answered by pgbalancer.
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT n FROM u"));
    let [sent] = &fixture.sent_to(PRIMARY)[..] else { panic!("one query") };
    assert!(sent.starts_with("Q SET LOCAL jit = off; WITH RECURSIVE found"), "{sent}");
    let mut answer = b"D\0\0\0\x0b\0\x01\0\0\0\x01|".to_vec();
    answer.extend(complete("SELECT 1", TxStatus::Idle));
    fixture.node_sends(PRIMARY, &answer);
    assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "Q SELECT n FROM u"]);
    // The primary joins with its first statement.
    fixture.node_sends(STANDBY, crate::wire::backend::BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
    fixture.client_sends(&query("LISTEN a"));
    assert_eq!(fixture.sent_to(PRIMARY), ["+ BEGIN", "Q LISTEN a"]);
}
