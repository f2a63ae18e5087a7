//! Time limits: cancel requests that come too late or have no effect, and statements that wait.

use std::time::Duration;

use super::NO_MESSAGES;
use super::fixture::{PRIMARY, SessionFixture, complete, query};
use crate::session::{SessionEvent, WorkerTask};

use base::wire::backend::{Notice, TxStatus, put_error, put_ready};
use base::wire::frontend;

pub(super) const WRITE: &str = "INSERT INTO t VALUES (1)";

/// Lets some time pass, then checks the limits; returns the number of cancel requests.
pub(super) fn wait_and_check(fixture: &mut SessionFixture, seconds: u64) -> usize {
    fixture.wait(seconds);
    fixture.shared.limit_schedule = Default::default();
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::TimeLimit));
    let cancelled = |task| match task {
        WorkerTask::CancelStatements { targets, .. } => targets.len(),
        _ => 0,
    };
    fixture.take_tasks().into_iter().map(cancelled).sum()
}

pub(super) fn cancelled_by_server(status: TxStatus) -> Vec<u8> {
    let severity = "ERROR";
    let code = "57014";
    let message = "canceling statement due to user request";
    let mut out = Vec::new();
    put_error(&mut out, &Notice { severity, code, message, detail: None, hint: None });
    put_ready(&mut out, status);
    out
}

#[test]
fn next_statement_waits_for_a_late_cancel_request() {
    let mut fixture = SessionFixture::new("query_timeout = 5");
    fixture.client_sends(&query(WRITE));
    assert_eq!(wait_and_check(&mut fixture, 4), 0);
    assert_eq!(wait_and_check(&mut fixture, 1), 1);
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &super::fixture::error(TxStatus::Idle));
    fixture.client_sends(&query(WRITE));
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    assert_eq!(wait_and_check(&mut fixture, 9), 0, "the waiting statement has not begun");
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {WRITE}")]);
    fixture.client_got();
    // An error that the limit has not caused is not changed.
    fixture.node_sends(PRIMARY, &cancelled_by_server(TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["E 57014", "Z I"]);
}

#[test]
fn transaction_timeout_ends_the_session_after_the_cancellation() {
    let mut fixture = SessionFixture::new("transaction_timeout = 5");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query(WRITE, PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&query(WRITE));
    assert_eq!(wait_and_check(&mut fixture, 5), 1);
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &cancelled_by_server(TxStatus::Failed));
    fixture.assert_ended(&["E 25P04"]);
}

#[test]
fn transaction_timeout_ends_the_session_of_a_failed_transaction() {
    let mut fixture = SessionFixture::new("transaction_timeout = 5");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query(WRITE));
    fixture.node_sends(PRIMARY, &super::fixture::error(TxStatus::Failed));
    fixture.client_got();
    wait_and_check(&mut fixture, 5);
    fixture.assert_ended(&["E 25P04"]);
}

#[test]
fn server_that_ignores_cancel_requests_is_left() {
    let mut fixture = SessionFixture::new("query_timeout = 5");
    fixture.client_sends(&query(WRITE));
    assert_eq!(wait_and_check(&mut fixture, 5), 1);
    assert_eq!(wait_and_check(&mut fixture, 2), 0, "the request is not done");
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    assert_eq!(wait_and_check(&mut fixture, 1), 1, "the server may have got it before the statement");
    assert_eq!(wait_and_check(&mut fixture, 7), 0);
    // The write may have taken effect.
    fixture.assert_ended(&["E 08007"]);
    assert!(!fixture.has_connection(PRIMARY));
}

#[test]
fn idle_time_is_limited_after_a_long_statement() {
    let mut fixture = SessionFixture::new("idle_transaction_timeout = 5\ntransaction_timeout = 1000");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query(WRITE, PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&query(WRITE));
    assert_eq!(wait_and_check(&mut fixture, 8), 0);
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::InTransaction));
    let next_check = fixture.shared.limit_schedule.next_check().unwrap();
    assert_eq!(next_check, fixture.shared.now + Duration::from_secs(5));
    wait_and_check(&mut fixture, 5);
    assert_eq!(fixture.client_got().last().unwrap(), "E 25P03");
}

#[test]
fn time_in_a_pause_does_not_count() {
    let mut fixture = SessionFixture::new("query_timeout = 5\ntransaction_timeout = 5");
    fixture.change_cluster(|view| view.paused = true);
    fixture.client_sends(&query(WRITE));
    assert_eq!(wait_and_check(&mut fixture, 100), 0);
    fixture.change_cluster(|view| view.paused = false);
    assert_eq!(wait_and_check(&mut fixture, 4), 0);
    assert_eq!(wait_and_check(&mut fixture, 1), 1);
}

/// Sends the messages of a sync group with a Flush, and then a Bind whose Execute never follows.
fn stall_in_sync_group(fixture: &mut SessionFixture, has_execute: bool) {
    let mut messages = Vec::new();
    frontend::put_parse(&mut messages, b"", WRITE.as_bytes(), &[]);
    if has_execute {
        frontend::put_bind(&mut messages, b"", b"");
        frontend::put_execute(&mut messages, b"");
    }
    frontend::put_flush(&mut messages);
    fixture.client_sends(&messages);
    if has_execute {
        fixture.node_sends(PRIMARY, b"1\0\0\0\x042\0\0\0\x04C\0\0\0\x0fINSERT 0 1\0");
    }
    fixture.sent_to(PRIMARY);
    messages.clear();
    frontend::put_bind(&mut messages, b"", b"");
    fixture.client_sends(&messages);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
}

#[test]
fn incomplete_request_does_not_prolong_a_transaction() {
    let mut fixture = SessionFixture::new("transaction_timeout = 5");
    stall_in_sync_group(&mut fixture, true);
    wait_and_check(&mut fixture, 4);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    fixture.client_got();
    wait_and_check(&mut fixture, 1);
    fixture.assert_ended(&["E 25P04"]);
}

#[test]
fn waiting_parse_is_cancelled_before_an_incomplete_request() {
    let mut fixture = SessionFixture::new("query_timeout = 5");
    stall_in_sync_group(&mut fixture, false);
    assert_eq!(wait_and_check(&mut fixture, 5), 0, "the sync group is made to fail first");
    assert_eq!(wait_and_check(&mut fixture, 1), 1);
}
