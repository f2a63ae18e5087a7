//! A transaction on a standby that is promoted begins again only if its client cannot tell.

use super::*;

#[test]
fn read_only_transaction_continues_on_its_promoted_standby() {
    for begin in [SNAPSHOT, "BEGIN READ ONLY"] {
        let mut fixture = reading_on_standby(begin);
        fixture.start_failover();
        fixture.promote();
        fixture.client_sends(&query("SELECT * FROM u"));
        assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT * FROM u"], "{begin}");
        fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
        // The node has its savepoints from now on, so the transaction cannot do without it.
        fixture.run_query("SAVEPOINT s", STANDBY, "SAVEPOINT", TxStatus::InTransaction);
        fixture.lose_connection(STANDBY);
        fixture.assert_ended(&["E 08006"]);
    }
}

/// Returns a session whose transaction may write, and has run `read` on the standby during a failover, which is now over.
fn promoted_after(read: &[u8], response: &[u8]) -> SessionFixture {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query("BEGIN"));
    fixture.start_failover();
    fixture.client_sends(read);
    assert_eq!(fixture.sent_to(STANDBY).first().unwrap(), "+ BEGIN");
    fixture.node_sends(STANDBY, &[BEGIN_RESPONSE, response].concat());
    fixture.promote();
    fixture
}

#[test]
fn transaction_begins_again_in_order_to_write() {
    let mut fixture =
        promoted_after(&query("SELECT * FROM t"), &complete("SELECT 1", TxStatus::InTransaction));
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK", "+ BEGIN", "Q INSERT INTO t VALUES (1)"]);
}

#[test]
fn transaction_with_an_open_portal_does_not_begin_again() {
    let mut read = Vec::new();
    frontend::put_parse(&mut read, b"", b"SELECT * FROM t", &[]);
    frontend::put_bind(&mut read, b"p", b"");
    frontend::put_sync(&mut read);
    let mut response = response_start("extended", true);
    backend::put_ready(&mut response, TxStatus::InTransaction);
    let mut fixture = promoted_after(&read, &response);
    fixture.client_sends(&query("SELECT * FROM u"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT * FROM u"]);
}

#[test]
fn failure_of_a_running_read_is_not_hidden_by_beginning_again() {
    let mut fixture = promoted_after(&parse_bind_execute("", "SELECT * FROM t"), b"");
    fixture.client_sends(&parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(STANDBY), super::super::NO_MESSAGES);
    fixture.node_sends(STANDBY, &super::super::fixture::error(TxStatus::Failed));
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
}
