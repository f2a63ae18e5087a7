//! Read-only errors (25006) from the primary: the node may have become a standby.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::session::{Session, WorkerTask};
use base::wire::backend::{TxStatus, put_parse_complete};
use state::shm::QueryHold;

const ROLE: &str = "Q SELECT pg_catalog.pg_is_in_recovery()";

/// Lets the former primary answer the query of each second.
fn wait_at_standby(fixture: &mut SessionFixture, seconds: u64) {
    for _ in 0..seconds {
        fixture.wait(1);
        assert_eq!(fixture.sent_to(PRIMARY), [ROLE]);
        fixture.node_sends(PRIMARY, &catalog_response(b't'));
    }
}

#[test]
fn read_only_error_of_a_standby_is_retried_once() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query(""));
    for _ in 0..2 {
        assert_eq!(fixture.sent_to(STANDBY), ["Q "]);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.node_sends(STANDBY, &read_only_error());
    }
    assert_eq!(fixture.client_got(), ["E 25006", "Z I"]);
    // The next statement starts anew.
    fixture.client_sends(&query(""));
    assert_eq!(fixture.sent_to(STANDBY), ["Q "]);
}

#[test]
fn withheld_read_only_error_does_not_complete_a_statement() {
    let whole = read_only_error();
    let half = whole.strip_suffix(b"Z\0\0\0\x05I").unwrap();
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, half);
    fixture.lose_connection(STANDBY);
    assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec!["Q SELECT 1".to_owned()]));
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, half);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
}

#[test]
fn write_rejected_by_former_primary_waits_for_the_new_one() {
    for form in ["simple", "extended"] {
        let sql = "INSERT INTO t VALUES (1)";
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
        let first = fixture.sent_to(PRIMARY);
        fixture.node_sends(PRIMARY, &read_only_error());
        assert!(matches!(&fixture.take_tasks()[..], [WorkerTask::CheckNodeRoles]));
        assert_eq!(fixture.sent_to(PRIMARY), [ROLE]);
        fixture.node_sends(PRIMARY, &catalog_response(b't'));
        wait_at_standby(&mut fixture, 9);
        assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]));
        fixture.promote();
        assert_eq!(fixture.sent_to(STANDBY), first, "{form}");
        // An error of the new primary is final.
        fixture.node_sends(STANDBY, &read_only_error());
        assert_eq!(fixture.client_got(), ["E 25006", "Z I"]);
    }
}

#[test]
fn waiting_write_runs_when_its_node_is_the_primary_again() {
    let sql = "INSERT INTO t VALUES (1)";
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(sql));
    fixture.node_sends(PRIMARY, &read_only_error());
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &catalog_response(b't'));
    wait_at_standby(&mut fixture, 3);
    fixture.wait(1);
    assert_eq!(fixture.sent_to(PRIMARY), [ROLE]);
    fixture.node_sends(PRIMARY, &catalog_response(b'f'));
    assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![format!("Q {sql}")]));
}

#[test]
fn unanswered_query_does_not_keep_an_old_address() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    let mut response = Vec::new();
    put_parse_complete(&mut response);
    response.extend(read_only_error());
    fixture.node_sends(PRIMARY, &response);
    assert!(fixture.sent_to(PRIMARY).iter().any(|message| message.starts_with('C')), "an internal Close");
    let old = fixture.conn(PRIMARY);
    fixture.pool.replace_connections(&mut fixture.wire, None);
    fixture.step(Session::on_cluster_changed);
    assert!(fixture.wire.closed.contains(&old));
}

#[test]
fn silent_former_primary_does_not_prolong_the_wait() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &read_only_error());
    fixture.node_sends(PRIMARY, &catalog_response(b't'));
    fixture.wait(30);
    assert_eq!(fixture.client_got(), ["E 25006", "Z I"]);
}

/// The server has become a standby before its error arrives, and no new primary is known yet.
#[test]
fn write_rejected_while_there_is_no_primary_waits_for_the_new_one() {
    let sql = "INSERT INTO t VALUES (1)";
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(sql));
    fixture.sent_to(PRIMARY);
    fixture.change_cluster(|view| {
        view.primary = None;
        view.hold = QueryHold::Writes;
    });
    fixture.node_sends(PRIMARY, &read_only_error());
    assert_eq!(fixture.sent_to(PRIMARY), [ROLE]);
    fixture.node_sends(PRIMARY, &catalog_response(b't'));
    fixture.wait(1);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.promote();
    assert_eq!(fixture.sent_to(STANDBY), [format!("Q {sql}")]);
}

#[test]
fn read_only_error_of_a_real_primary_is_forwarded() {
    for (letter, seconds) in [(b'f', 0), (b't', 30)] {
        for form in ["simple", "extended"] {
            let sql = "INSERT INTO t VALUES (1)";
            let mut fixture = SessionFixture::new("");
            fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
            fixture.node_sends(PRIMARY, &read_only_error());
            fixture.sent_to(PRIMARY);
            fixture.node_sends(PRIMARY, &catalog_response(letter));
            if seconds > 0 {
                wait_at_standby(&mut fixture, seconds - 1);
                fixture.wait(1);
            }
            assert_eq!(fixture.client_got(), ["E 25006", "Z I"], "{form}");
            fixture.run_query(sql, PRIMARY, "INSERT 0 1", TxStatus::Idle);
        }
    }
}

#[test]
fn read_only_error_in_a_transaction_triggers_a_role_check() {
    for (begin, doubts) in [("BEGIN", 1), ("BEGIN READ ONLY", 0)] {
        let mut fixture = SessionFixture::new("");
        fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
        fixture.node_sends(PRIMARY, &read_only_error());
        assert_eq!(
            (fixture.client_got(), fixture.take_tasks().len()),
            (vec!["E 25006".into(), "Z I".into()], doubts)
        );
    }
}
