//! Commits that succeed after a cancel request. The servers send no warning, as with `client_min_messages = error`.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::time_limits::{WRITE, cancelled_by_server, wait_and_check};
use crate::session::SessionEvent;
use crate::session::handler::Handler;
use base::wire::backend::{self, TxStatus};
use base::wire::frontend;

/// ParseComplete and BindComplete.
const BOUND: &[u8] = b"1\0\0\0\x042\0\0\0\x04";

/// Builds Parse, Bind and Execute.
fn execute(sql: &str) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_parse(&mut out, b"", sql.as_bytes(), &[]);
    frontend::put_bind(&mut out, b"", b"");
    frontend::put_execute(&mut out, b"");
    out
}

pub(super) fn sync_group(sql: &str) -> Vec<u8> {
    let mut out = execute(sql);
    frontend::put_sync(&mut out);
    out
}

fn tag(tag: &str) -> Vec<u8> {
    let mut out = Vec::new();
    backend::put_command_complete(&mut out, tag);
    out
}

fn idle() -> SessionFixture {
    SessionFixture::new("query_timeout = 5")
}

fn in_transaction() -> SessionFixture {
    let mut fixture = idle();
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query(WRITE, PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture
}

/// Lets a request exceed its limit before the primary responds; returns the messages for the client.
fn time_out(fixture: &mut SessionFixture, request: &[u8], response: &[u8]) -> String {
    fixture.client_sends(request);
    assert_eq!(wait_and_check(fixture, 5), 1);
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, response);
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    fixture.client_got().join(", ")
}

#[test]
fn cancelled_commit_is_uncertain_in_both_protocols() {
    for (start, sql, tag) in [
        (idle as fn() -> SessionFixture, WRITE, "INSERT 0 1"),
        (idle, "COMMIT PREPARED 'a'", "COMMIT PREPARED"),
        (in_transaction, "COMMIT", "COMMIT"),
        (in_transaction, "PREPARE TRANSACTION 'a'", "PREPARE TRANSACTION"),
    ] {
        let mut fixture = start();
        let response = complete(tag, TxStatus::Idle);
        assert_eq!(time_out(&mut fixture, &query(sql), &response), "E 08007", "{sql}");
        assert!(fixture.client.is_closed());
        let response = [BOUND, &response].concat();
        assert_eq!(time_out(&mut start(), &sync_group(sql), &response), "1, 2, E 08007", "{sql}");
    }
}

#[test]
fn request_that_continues_after_its_commit_is_ended() {
    let chained = complete("COMMIT", TxStatus::InTransaction);
    let with_write = [tag("COMMIT"), complete("INSERT 0 1", TxStatus::Idle)].concat();
    for (sql, response) in [("COMMIT AND CHAIN", chained), ("COMMIT; INSERT INTO t VALUES (1)", with_write)] {
        let mut fixture = in_transaction();
        assert_eq!(time_out(&mut fixture, &query(sql), &response), "E 08007", "{sql}");
        assert!(fixture.client.is_closed());
    }
}

#[test]
fn cancelled_commit_without_sync_is_uncertain() {
    for (mut fixture, sql, name) in
        [(in_transaction(), "COMMIT", "COMMIT"), (idle(), "COMMIT PREPARED 'a'", "COMMIT PREPARED")]
    {
        assert_eq!(time_out(&mut fixture, &execute(sql), &[BOUND, &tag(name)].concat()), "1, 2, E 08007");
        assert!(fixture.client.is_closed());
    }
}

#[test]
fn cancelled_commit_at_own_sync_is_uncertain() {
    // Routing does not look for writes then. A known write would get no such Sync.
    let mut fixture = SessionFixture::new("query_timeout = 5\nload_balance_mode = off");
    fixture.client_sends(&execute("SELECT 1"));
    fixture.step(|session, ctx| session.balanced().unwrap().core_mut().drain_all(ctx).unwrap_or_default());
    let response = [BOUND, &complete("INSERT 0 1", TxStatus::Idle)].concat();
    assert_eq!(time_out(&mut fixture, &sync_group(WRITE), &response), "1, 2, E 08007");
}

#[test]
fn cancelled_pipeline_ends_at_its_first_commit() {
    let mut fixture = idle();
    let request = [execute(WRITE), sync_group(WRITE), sync_group(WRITE)].concat();
    let committed = [BOUND, &complete("INSERT 0 1", TxStatus::Idle)].concat();
    let response = [BOUND, &tag("INSERT 0 1"), &committed, &committed].concat();
    let expected = "1, 2, C, 1, 2, E 08007";
    assert_eq!(time_out(&mut fixture, &request, &response), expected);
    assert!(fixture.client.is_closed());
}

#[test]
fn commit_in_single_bytes_is_uncertain() {
    let mut fixture = idle();
    assert_eq!(time_out(&mut fixture, &query(WRITE), b""), "");
    for byte in complete("INSERT 0 1", TxStatus::Idle).chunks(1) {
        fixture.node_sends(PRIMARY, byte);
    }
    fixture.assert_ended(&["C", "E 08007"]);
}

#[test]
fn cancelled_request_without_commit_keeps_its_result() {
    let written = complete("INSERT 0 1", TxStatus::InTransaction);
    assert_eq!(time_out(&mut in_transaction(), &query(WRITE), &written), "C, Z T");
    let rolled_back = complete("ROLLBACK", TxStatus::Idle);
    assert_eq!(time_out(&mut in_transaction(), &query("ROLLBACK"), &rolled_back), "C, Z I");
    let failed = [tag("INSERT 0 1"), cancelled_by_server(TxStatus::Idle)].concat();
    assert_eq!(time_out(&mut idle(), &query(&format!("{WRITE}; {WRITE}")), &failed), "C, E 57014, Z I");
    let mut fixture = idle();
    fixture.detach_node(STANDBY, false);
    assert_eq!(time_out(&mut fixture, &query("SELECT 1"), &complete("SELECT 1", TxStatus::Idle)), "C, Z I");
}

#[test]
fn only_the_client_cancels_a_commit_without_error() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(WRITE));
    assert_eq!(fixture.cancel(), 1);
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    fixture.client_sends(&query(WRITE));
    fixture.step(|session, ctx| assert_eq!(session.cancel_for_operator(ctx).len(), 1));
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::Idle));
    fixture.assert_ended(&["E 08007"]);
}
