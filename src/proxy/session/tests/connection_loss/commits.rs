//! Lost COMMIT and ROLLBACK: the client gets the result if it is known, otherwise 08007.

use super::super::fixture::{PRIMARY, STANDBY, complete, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::session::tests::fixture::catalog;
use base::wire::backend::TxStatus;

#[test]
fn error_tells_whether_the_lost_request_may_have_committed() {
    let write = "INSERT INTO t VALUES (1)";
    let unparsed = "INSERT INTO t VALUES (1) WITH A FUTURE CLAUSE";
    for (is_open, sql, code) in [
        (false, "BEGIN; INSERT INTO t VALUES (1)", "E 08007"),
        (true, write, "E 08006"),
        (true, "ROLLBACK AND CHAIN", "E 08006"),
        (true, "COMMIT; BEGIN; INSERT INTO t VALUES (1)", "E 08007"),
        (true, "RELEASE s; COMMIT", "E 08007"),
        (true, unparsed, "E 08007"),
    ] {
        let mut fixture = if is_open { in_transaction(PRIMARY) } else { SessionFixture::new("") };
        fixture.client_sends(&query(sql));
        fixture.lose_connection(PRIMARY);
        fixture.assert_ended(&[code]);
    }
}

#[test]
fn transaction_that_finds_no_primary_ends_its_session() {
    let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
    // After this read, pgbalancer answers BEGIN itself.
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query("BEGIN"));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
    fixture.start_failover();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.wait(6);
    fixture.assert_ended(&["E 57P03"]);
}

#[test]
fn lost_commit_has_unknown_result() {
    for form in ["simple", "extended"] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
        fixture.client_sends(&if form == "simple" {
            query("COMMIT")
        } else {
            parse_bind_execute("", "COMMIT")
        });
        fixture.lose_connection(PRIMARY);
        fixture.assert_ended(&["E 08007"]);
    }
    // Executed, but no Sync yet.
    let mut fixture = in_transaction(PRIMARY);
    let mut sync_group = parse_bind_execute("", "COMMIT");
    sync_group.truncate(sync_group.len() - SYNC.len());
    fixture.client_sends(&sync_group);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
    // COMMIT in a pipeline: a client that applies the first error to all of it must not repeat the whole
    // pipeline.
    let mut fixture = in_transaction(PRIMARY);
    let mut two = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    two.extend(parse_bind_execute("", "COMMIT"));
    fixture.client_sends(&two);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
}

#[test]
fn lost_rollback_ends_transaction_but_later_writes_are_unknown() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query("ROLLBACK"));
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08006"]);
    let mut fixture = in_transaction(PRIMARY);
    let mut sync_group = parse_bind_execute("", "ROLLBACK");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
}

#[test]
fn primary_commits_despite_the_loss_of_a_standby() {
    let mut fixture = in_transaction(STANDBY);
    fixture.client_sends(&query("COMMIT"));
    fixture.sent_to(PRIMARY);
    fixture.lose_connection(STANDBY);
    fixture.node_sends(PRIMARY, &complete("COMMIT", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    fixture.run_query("INSERT INTO t VALUES (2)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
}

#[test]
fn transaction_that_has_left_a_standby_survives_its_loss() {
    let mut fixture = in_transaction(STANDBY);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.sent_to(PRIMARY);
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
}

#[test]
fn function_that_writes_may_have_committed_after_its_row() {
    for conf in ["", "load_balance_mode = off"] {
        let mut fixture = SessionFixture::new(conf);
        fixture.set_catalog(&catalog().functions("put", 'v', "INSERT INTO t VALUES (1)"));
        fixture.client_sends(&query("SELECT put(1)"));
        let mut row = Vec::new();
        base::wire::backend::put_data_row(&mut row, &[Some(b"1")]);
        fixture.node_sends(PRIMARY, &row);
        fixture.lose_connection(PRIMARY);
        fixture.assert_ended(&["D", "E 08007"]);
    }
}
