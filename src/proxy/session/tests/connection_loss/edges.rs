//! Cases beyond that table: partial responses, nodes dropped without a connection loss, waiting requests.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::super::{NO_MESSAGES, extended_response, parse_bind_execute};
use super::*;
use crate::pool::{Phase, ServerConn};
use base::wire::backend::TxStatus;
use routing::catalog::info_query::{InfoQuery, info_query_sql};

/// Returns an error without its ReadyForQuery.
fn error_without_ready() -> Vec<u8> {
    let whole = error(TxStatus::Idle);
    whole.strip_suffix(b"Z\0\0\0\x05I").unwrap().to_vec()
}

#[test]
fn rejected_setting_drops_the_node_but_not_the_session() {
    let mut fixture = SessionFixture::new("failover_session_policy = disconnect");
    fixture.run_query("SET search_path TO a", PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET search_path TO a"]);
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    assert!(!fixture.client.is_closed() && !fixture.has_connection(STANDBY));
}

#[test]
fn listening_session_survives_the_loss_of_a_standby() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("LISTEN x", PRIMARY, "LISTEN", TxStatus::Idle);
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.lose_connection(STANDBY);
    assert_eq!((fixture.client_got(), fixture.client.is_closed()), (vec![], false));
}

#[test]
fn idle_connections_are_closed_when_their_server_dies() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    // Another session ends and releases its connection.
    let first = fixture.another_session();
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    let left = fixture.conn(STANDBY);
    fixture.client_sends(b"X\0\0\0\x04");
    (fixture.client, fixture.session) = first;
    fixture.pool_receives(left, &complete("DISCARD ALL", TxStatus::Idle));
    let waits = |b: &ServerConn| b.node == STANDBY && matches!(b.phase, Phase::Idle);
    let idle = |fixture: &SessionFixture| fixture.pool.slots().filter(|(_, b)| waits(b)).count();
    assert_eq!(idle(&fixture), 1);
    fixture.lose_connection(STANDBY);
    assert_eq!(idle(&fixture), 0);
}

/// A server process can finish its statement after the crash, and end then. A replay there would fail for good.
#[test]
fn replay_does_not_get_a_connection_that_was_busy_when_its_server_died() {
    for pool_mode in ["session", "transaction"] {
        let conf = format!("load_balance_mode = off\nsessions_per_child = 2\npool_mode = {pool_mode}");
        let mut fixture = SessionFixture::new(&conf);
        fixture.client_sends(&query("SELECT 1"));
        let mut other = fixture.another_session();
        fixture.client_sends(&query("SELECT 2"));
        fixture.set_refusing(PRIMARY, true);
        fixture.lose_connection(PRIMARY);

        std::mem::swap(&mut fixture.session, &mut other.1);
        std::mem::swap(&mut fixture.client, &mut other.0);
        fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
        assert_eq!(fixture.client_got(), ["C", "Z I"], "{pool_mode}");
        fixture.client_sends(b"X\0\0\0\x04");

        (fixture.client, fixture.session) = other;
        fixture.wait(1);
        assert!(fixture.pool.slots().all(|(_, connection)| connection.node != PRIMARY), "{pool_mode}");
        fixture.start_failover();
        fixture.promote();
        assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 2"], "{pool_mode}");
    }
}

#[test]
fn request_that_has_failed_is_not_replayed() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&[parse_bind_execute("", "SELECT 1"), parse_bind_execute("", "SELECT 2")].concat());
    assert_eq!(fixture.sent_to(STANDBY).len(), 8);
    fixture.node_sends(STANDBY, &error_without_ready());
    fixture.lose_connection(STANDBY);
    fixture.assert_ended(&["E 22012", "E 08006"]);
}

#[test]
fn reads_after_an_unknown_commit_see_its_writes() {
    let mut fixture = SessionFixture::new("read_after_write = global");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&query("COMMIT"));
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
    fixture.another_session();
    fixture.client_sends(&query("SELECT * FROM t"));
    assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {}", info_query_sql(&InfoQuery::InsertLsn))]);
}

#[test]
fn detaching_the_primary_fails_an_idle_transaction() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.detach_node(PRIMARY, true);
    assert!(!fixture.has_connection(PRIMARY));
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn failover_timeout_starts_after_outstanding_responses() {
    let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
    fixture.client_sends(&parse_bind_execute("", "SELECT 1"));
    fixture.start_failover();
    fixture.client_sends(&parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.wait(20);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
    fixture.wait(4);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.wait(2);
    fixture.assert_ended(&["E 57P03"]);
}
