//! Queries for temporary tables leave no locks and no snapshot in the client's transaction.

use super::fixture::{PRIMARY, SessionFixture, complete, error, query};
use super::{NO_MESSAGES, parse_bind_execute};
use base::wire::backend::TxStatus;

const END: &str = "Q ROLLBACK TO pgbalancer_catalog; RELEASE pgbalancer_catalog";

/// Leaves the session in a transaction that is open on the primary, and may have created temporary tables there.
fn in_transaction_on_primary() -> SessionFixture {
    let mut fixture = SessionFixture::new("disable_load_balance_on_write = off");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("DO 'BEGIN END'", PRIMARY, "DO", TxStatus::InTransaction);
    fixture
}

#[test]
fn catalog_query_in_a_transaction_uses_a_savepoint() {
    for message in [query("TABLE t"), parse_bind_execute("", "TABLE t")] {
        let mut fixture = in_transaction_on_primary();
        fixture.client_sends(&message);
        let [begin, end] = &fixture.sent_to(PRIMARY)[..] else { panic!("two queries") };
        assert!(
            begin.starts_with("Q SAVEPOINT pgbalancer_catalog; SET LOCAL jit = off; WITH RECURSIVE found"),
            "{begin}"
        );
        assert_eq!(end, END);
    }
}

#[test]
fn failed_catalog_query_leaves_the_transaction_open() {
    let mut fixture = in_transaction_on_primary();
    fixture.client_sends(&query("TABLE t"));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    fixture.node_sends(PRIMARY, &complete("RELEASE", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q TABLE t"]);
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
}
