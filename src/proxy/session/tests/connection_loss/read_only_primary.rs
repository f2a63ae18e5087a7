//! Read-only errors (25006) from the primary: the node may have become a standby.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::base::wire::backend::TxStatus;
use crate::proxy::session::WorkerTask;
use crate::state::shm::QueryHold;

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
    assert_eq!(fixture.client_got(), ["E 08007", "Z I"]);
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
        assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT pg_catalog.pg_is_in_recovery()"]);
        fixture.node_sends(PRIMARY, &catalog_response(b't'));
        fixture.wait(9);
        assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]));
        fixture.promote();
        assert_eq!(fixture.sent_to(STANDBY), first, "{form}");
        // An error of the new primary is final.
        fixture.node_sends(STANDBY, &read_only_error());
        assert_eq!(fixture.client_got(), ["E 25006", "Z I"]);
    }
}

/// The server has become a standby before its error arrives, and no new primary is known yet.
#[test]
fn write_rejected_while_there_is_no_primary_waits_for_the_new_one() {
    let sql = "INSERT INTO t VALUES (1)";
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(sql));
    fixture.sent_to(PRIMARY);
    fixture.change_cluster(|view| (view.primary, view.hold) = (None, QueryHold::Writes));
    fixture.node_sends(PRIMARY, &read_only_error());
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT pg_catalog.pg_is_in_recovery()"]);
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
            fixture.wait(seconds);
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
