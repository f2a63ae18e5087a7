//! Lost COMMIT and ROLLBACK: the client gets the result if it is known, otherwise 08007.

use super::super::fixture::{PRIMARY, STANDBY, complete, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::session::tests::fixture::catalog;
use base::wire::backend::TxStatus;

#[test]
fn commit_of_a_lost_transaction_fails_although_the_loss_was_reported() {
    for (commit, expected) in [
        (query("COMMIT"), &["E 08006", "Z I"][..]),
        (query("END"), &["E 08006", "Z I"]),
        (query("PREPARE TRANSACTION 'x'"), &["E 08006", "Z I"]),
        (query("COMMIT; SELECT 1"), &["E 08006", "Z I"]),
        (query("COMMIT AND CHAIN"), &["E 08006", "Z E"]),
        (parse_bind_execute("", "COMMIT"), &["1", "2", "E 08006", "Z I"]),
        (parse_bind_execute("", "COMMIT AND CHAIN"), &["E 08006", "Z E"]),
    ] {
        let mut fixture = in_transaction(PRIMARY);
        fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), ["E 08006", "Z E"]);
        fixture.client_sends(&commit);
        assert_eq!(fixture.client_got(), expected, "{}", String::from_utf8_lossy(&commit));
    }
}

/// If the session were idle after the error, the client's next statements would be committed one by one.
#[test]
fn transaction_that_a_lost_request_leaves_open_stays_failed() {
    let unparsed = "INSERT INTO t VALUES (1) WITH A FUTURE CLAUSE";
    for (is_open, sql, code) in [
        (false, "BEGIN; INSERT INTO t VALUES (1)", "E 08007"),
        (true, "ROLLBACK AND CHAIN", "E 08006"),
        (true, "COMMIT; BEGIN; INSERT INTO t VALUES (1)", "E 08007"),
        (true, unparsed, "E 08007"),
    ] {
        let mut fixture = if is_open { in_transaction(PRIMARY) } else { SessionFixture::new("") };
        fixture.client_sends(&query(sql));
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), [code, "Z E"], "{sql}");
        fixture.client_sends(&query("INSERT INTO t VALUES (2)"));
        assert_eq!(fixture.client_got(), ["E 25P02", "Z E"], "{sql}");
        fixture.client_sends(&query("COMMIT"));
        assert_eq!(fixture.client_got(), ["E 08006", "Z I"], "{sql}");
    }
}

#[test]
fn commit_fails_if_the_transaction_has_found_no_primary() {
    let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
    // After this read, pgbalancer answers BEGIN itself.
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query("BEGIN"));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
    fixture.start_failover();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.wait(6);
    assert_eq!(fixture.client_got(), ["E 57P03", "Z E"]);
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.client_got(), ["E 57P03", "Z I"]);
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
        assert_eq!(fixture.client_got(), ["E 08007", "Z I"], "{form}");
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    }
    // Executed, but no Sync yet.
    let mut fixture = in_transaction(PRIMARY);
    let mut sync_group = parse_bind_execute("", "COMMIT");
    sync_group.truncate(sync_group.len() - SYNC.len());
    fixture.client_sends(&sync_group);
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(SYNC);
    assert_eq!(fixture.client_got(), ["E 08007", "Z I"]);
    // COMMIT in a pipeline: a client that applies the first error to all of it must not repeat the whole
    // pipeline.
    let mut fixture = in_transaction(PRIMARY);
    let mut two = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    two.extend(parse_bind_execute("", "COMMIT"));
    fixture.client_sends(&two);
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 08007", "Z E", "E 08007", "Z I"]);
}

#[test]
fn lost_rollback_ends_transaction_but_later_writes_are_unknown() {
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query("ROLLBACK"));
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 08006", "Z I"]);
    let mut fixture = in_transaction(PRIMARY);
    let mut sync_group = parse_bind_execute("", "ROLLBACK");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 08007", "Z I"]);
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
        assert_eq!(fixture.client_got(), ["D", "E 08007", "Z I"], "{conf}");
    }
}
