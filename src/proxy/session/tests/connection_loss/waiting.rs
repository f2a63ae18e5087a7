//! Waiting for a primary during a failover, by existing sessions and by new clients.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::session::WorkerTask;
use base::wire::backend::TxStatus;
use state::shm::QueryHold;

#[test]
fn idle_session_reads_from_another_node_after_a_loss() {
    for_each_node_and_form(|node, form| {
        let mut fixture = session_reading_on(node, form);
        fixture.client_sends(&read_messages(form));
        fixture.node_sends(node, &read_response(form, false));
        fixture.client_got();
        let other = fail_over(&mut fixture, node);
        assert_eq!(fixture.client_got(), NO_MESSAGES, "{form} on {node}");
        fixture.client_sends(&read_messages(form));
        assert_eq!(fixture.sent_to(other), expected_messages(form), "{form} on {node}");
        fixture.node_sends(other, &read_response(form, true));
        let all = [response_start_kinds(form), &["D", "C", "Z I"]].concat();
        assert_eq!(fixture.client_got(), all, "{form} on {node}");
    });
}

#[test]
fn write_waits_for_the_new_primary_while_reads_continue() {
    for form in ["simple", "extended"] {
        let mut fixture = SessionFixture::new("");
        fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
        fixture.start_failover();
        fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
        let write = "INSERT INTO t VALUES (1)";
        fixture.client_sends(&if form == "simple" { query(write) } else { parse_bind_execute("", write) });
        fixture.wait(20);
        assert_eq!((fixture.client_got(), fixture.sent_to(STANDBY)), (vec![], vec![]), "{form}");
        assert!(fixture.session.is_idle());
        fixture.promote();
        let expected: &[&str] =
            if form == "simple" { &["Q INSERT INTO t VALUES (1)"] } else { expected_messages(form) };
        assert_eq!(fixture.sent_to(STANDBY), expected, "{form}");
    }
}

#[test]
fn write_that_finds_no_primary_in_time_ends_the_session() {
    for form in ["simple", "extended"] {
        let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
        fixture.start_failover();
        let write = "INSERT INTO t VALUES (1)";
        fixture.client_sends(&if form == "simple" { query(write) } else { parse_bind_execute("", write) });
        fixture.wait(4);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.wait(1);
        let bytes = fixture.client_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        assert!(text.contains("no primary: waited 5 s for a new one"), "{text}");
        assert_eq!(super::super::fixture::format_messages(&bytes, false), ["E 57P03"], "{form}");
        assert!(text.contains("FATAL") && fixture.client.is_closed(), "{text}");
    }
}

#[test]
fn write_fails_at_once_if_timeout_is_zero() {
    let mut fixture = SessionFixture::new("failover_wait_timeout = 0");
    fixture.start_failover();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.assert_ended(&["E 57P03"]);
}

#[test]
fn unreachable_primary_is_reported_once_and_retried() {
    let mut fixture = SessionFixture::new("");
    fixture.lose_connection(PRIMARY);
    fixture.set_refusing(PRIMARY, true);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.wait(9);
    let tasks = fixture.take_tasks();
    assert!(matches!(&tasks[..], [WorkerTask::Unreachable { node: PRIMARY, .. }]), "{tasks:?}");
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    // The server has been restarted.
    fixture.set_refusing(PRIMARY, false);
    fixture.wait(1);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q INSERT INTO t VALUES (1)"]);
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
}

#[test]
fn write_for_unreachable_primary_goes_to_the_new_one() {
    let mut fixture = SessionFixture::new("");
    fixture.lose_connection(PRIMARY);
    fixture.set_refusing(PRIMARY, true);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.start_failover();
    fixture.promote();
    assert_eq!(fixture.sent_to(STANDBY), ["Q INSERT INTO t VALUES (1)"]);
}

#[test]
fn unreachable_standby_is_reported_and_avoided() {
    for_each_node_and_form(|node, form| {
        if node == PRIMARY {
            return;
        }
        let mut fixture = session_reading_on(node, form);
        if fixture.has_connection(STANDBY) {
            fixture.lose_connection(STANDBY);
        }
        fixture.set_refusing(STANDBY, true);
        fixture.client_sends(&read_messages(form));
        assert_eq!(fixture.sent_to(PRIMARY), expected_messages(form), "{form}");
        assert!(matches!(&fixture.take_tasks()[..], [WorkerTask::Unreachable { node: STANDBY, .. }]));
    });
}

#[test]
fn waiting_session_is_not_idle_and_can_be_canceled() {
    let mut fixture = SessionFixture::new("client_idle_limit = 3");
    fixture.start_failover();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    let now = fixture.shared.now + std::time::Duration::from_secs(9);
    let later = now + std::time::Duration::from_secs(1);
    fixture.client.check_idle_time(&fixture.shared, later, fixture.session.is_all_answered());
    assert_eq!(fixture.client.last_active(), later);
    assert_eq!(fixture.cancel(), 0);
    assert_eq!(fixture.client_got(), ["E 57014", "Z I"]);
}

#[test]
fn commit_without_transaction_does_not_wait_for_a_primary() {
    for sql in ["ROLLBACK", "COMMIT"] {
        let mut fixture = SessionFixture::new("");
        fixture.start_failover();
        fixture.run_query(sql, STANDBY, sql, TxStatus::Idle);
    }
}

#[test]
fn new_client_waits_while_nodes_refuse_connections() {
    let mut fixture = SessionFixture::without_login("failover_wait_timeout = 9");
    fixture.set_refusing(PRIMARY, true);
    fixture.set_refusing(STANDBY, true);
    fixture.client_sends(&startup_packet());
    fixture.wait(5);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    assert_eq!(fixture.take_tasks().len(), 2, "one report per node");
    fixture.set_refusing(PRIMARY, false);
    fixture.wait(1);
    assert_eq!(fixture.client_got(), ["R", "S", "K", "Z I"]);

    let mut fixture = SessionFixture::without_login("failover_wait_timeout = 9");
    fixture.change_cluster(|view| view.hold = QueryHold::Writes);
    fixture.detach_node(PRIMARY, false);
    fixture.detach_node(STANDBY, false);
    fixture.client_sends(&startup_packet());
    fixture.wait(9);
    assert_eq!(fixture.client_got().last().map(String::as_str), Some("E 57P03"));
    assert!(fixture.client.is_closed());
}

#[test]
fn new_client_is_rejected_if_all_nodes_are_detached() {
    let mut fixture = SessionFixture::without_login("");
    fixture.detach_node(PRIMARY, false);
    fixture.detach_node(STANDBY, false);
    fixture.client_sends(&startup_packet());
    assert_eq!(fixture.client_got().last().map(String::as_str), Some("E 57P03"));
}
