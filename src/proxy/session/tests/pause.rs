//! PAUSE holds new transactions, not running ones, and does not count towards failover_wait_timeout.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{NO_MESSAGES, parse_bind_execute};
use base::wire::backend::TxStatus;

const WRITE: &str = "INSERT INTO t VALUES (1)";

fn pause(fixture: &mut SessionFixture, paused: bool) {
    fixture.change_cluster(|view| view.paused = paused);
}

#[test]
fn new_statements_wait_until_the_pause_ends() {
    for (form, bytes) in [("simple", query(WRITE)), ("extended", parse_bind_execute("", WRITE))] {
        let mut fixture = SessionFixture::new("failover_wait_timeout = 1");
        pause(&mut fixture, true);
        fixture.client_sends(&bytes);
        fixture.wait(1000);
        assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]), "{form}");
        assert!(fixture.session.is_idle(), "{form}");
        pause(&mut fixture, false);
        assert_eq!(fixture.sent_to(PRIMARY).len(), if form == "simple" { 1 } else { 4 }, "{form}");
    }
}

#[test]
fn open_transaction_continues_during_a_pause() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    pause(&mut fixture, true);
    assert!(!fixture.session.is_idle());
    fixture.run_query(WRITE, PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    assert!(fixture.session.is_idle());
    fixture.client_sends(&query("BEGIN"));
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
}

#[test]
fn pause_timeout_counts_from_the_statement_and_ends_the_session() {
    let mut fixture = SessionFixture::new("pause_timeout = 5");
    pause(&mut fixture, true);
    fixture.wait(4);
    fixture.client_sends(&query(WRITE));
    fixture.wait(4);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.wait(1);
    fixture.assert_ended(&["E 57P03"]);
}

#[test]
fn pause_does_not_count_towards_failover_wait_timeout() {
    let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
    pause(&mut fixture, true);
    fixture.client_sends(&query(WRITE));
    fixture.wait(100);
    fixture.start_failover();
    pause(&mut fixture, false);
    fixture.wait(4);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.promote();
    fixture.node_sends(STANDBY, &complete("INSERT 0 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
}
