//! The session's state is restored on the new primary.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::super::{extended_response, parse_bind_execute};
use base::wire::backend::TxStatus;
use routing::catalog::info_query::{InfoQuery, info_query_sql};

#[test]
fn new_primary_gets_settings_and_prepared_statements() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET search_path TO a", PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, &complete("SET", TxStatus::Idle));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    fixture.run_query("SET default_transaction_isolation TO serializable", PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&parse_bind_execute("w", "INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    fixture.start_failover();
    fixture.promote();
    fixture.sent_to(STANDBY);
    fixture.client_sends(&parse_bind_execute("w", ""));
    // It got the other settings while it was a standby.
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET default_transaction_isolation TO serializable"]);
    fixture.node_sends(STANDBY, &complete("SET", TxStatus::Idle));
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
}

#[test]
fn wal_positions_of_the_old_primary_are_discarded() {
    let mut fixture = SessionFixture::new("read_after_write = session");
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
    let lsn = |lsn: &[u8]| {
        let mut answer = b"D".to_vec();
        answer.extend_from_slice(&(10 + lsn.len() as u32).to_be_bytes());
        answer.extend_from_slice(b"\0\x01");
        answer.extend_from_slice(&(lsn.len() as u32).to_be_bytes());
        answer.extend_from_slice(lsn);
        answer.extend(complete("SELECT 1", TxStatus::Idle));
        answer
    };
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {}", info_query_sql(&InfoQuery::InsertLsn))]);
    fixture.node_sends(PRIMARY, &lsn(b"F/1000"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT pg_catalog.pg_last_wal_replay_lsn()"]);
    fixture.node_sends(STANDBY, &lsn(b"F/1000"));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    fixture.client_got();
    // Fail over and back: positions on the former timeline of PRIMARY are invalid.
    fixture.lose_connection(PRIMARY);
    fixture.start_failover();
    fixture.promote();
    fixture.change_cluster(|view| {
        view.primary = Some(PRIMARY);
        view.nodes[PRIMARY].usable = true;
    });
    fixture.client_sends(&query("SELECT 2"));
    assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {}", info_query_sql(&InfoQuery::InsertLsn))]);
}
