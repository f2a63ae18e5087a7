//! Shutdown notices of servers, and detaching of nodes by an operator.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::super::{NO_MESSAGES, extended_response, parse_bind_execute};
use super::*;
use base::wire::backend::TxStatus;
use state::shm::QueryHold;

#[test]
fn statement_terminated_by_administrator_is_not_replayed() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, &fatal_error("57P01"));
    fixture.lose_connection(STANDBY);
    // The node still accepts connections, so only this session was terminated.
    assert_eq!(fixture.client_got(), ["E 57P01"]);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    assert!(fixture.take_tasks().is_empty(), "the node stays attached");
    assert!(fixture.client.is_closed());
}

#[test]
fn statement_on_a_stopping_server_is_replayed() {
    for code in ["57P01", "57P02"] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query("SELECT 1"));
        fixture.node_sends(STANDBY, &fatal_error(code));
        fixture.set_refusing(STANDBY, true);
        fixture.lose_connection(STANDBY);
        assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec!["Q SELECT 1".to_owned()]));
    }
}

#[test]
fn nothing_is_sent_after_a_shutdown_notice() {
    // A server sends the warning in an immediate shutdown (SIGQUIT).
    for (form, severity) in FORMS.iter().flat_map(|form| [(*form, "FATAL"), (*form, "WARNING")]) {
        let mut fixture = SessionFixture::new("");
        fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
        fixture.node_sends(PRIMARY, &shutdown_notice(severity, "57P01"));
        fixture.set_refusing(PRIMARY, true);
        let sql = "INSERT INTO t VALUES (2)";
        fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
        assert_eq!(
            (fixture.client_got(), fixture.has_connection(PRIMARY)),
            (vec![], false),
            "{form} {severity}"
        );
        fixture.start_failover();
        fixture.promote();
        assert_eq!(fixture.sent_to(STANDBY).len(), if form == "simple" { 1 } else { 4 }, "{form} {severity}");
    }
}

#[test]
fn shutdown_notice_is_hidden_if_the_statement_is_replayed() {
    for_each_node_and_form(|node, form| {
        let mut fixture = session_reading_on(node, form);
        fixture.client_sends(&read_messages(form));
        fixture.sent_to(node);
        let mut said = response_start(form, false);
        said.extend(shutdown_notice("WARNING", "57P02"));
        fixture.node_sends(node, &said);
        let other = fail_over(&mut fixture, node);
        fixture.node_sends(other, &read_response(form, true));
        let all = [response_start_kinds(form), &["D", "C", "Z I"]].concat();
        assert_eq!(fixture.client_got(), all, "{node} {form}");
    });
}

#[test]
fn warning_raised_by_a_statement_is_no_shutdown_notice() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("DO $$BEGIN RAISE WARNING USING ERRCODE = '57P01'; END$$"));
    fixture.node_sends(PRIMARY, &shutdown_notice("WARNING", "57P01"));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.node_sends(PRIMARY, &complete("DO", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["N", "C", "Z I"]);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert!(fixture.has_connection(PRIMARY));
    assert_eq!(fixture.sent_to(PRIMARY).len(), 2);
}

#[test]
fn shutdown_is_reported_if_it_triggers_failover() {
    for (conf, reports) in [("", 0), ("failover_on_backend_shutdown = on", 1)] {
        let mut fixture = SessionFixture::new(conf);
        fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
        fixture.node_sends(STANDBY, &fatal_error("57P01"));
        fixture.lose_connection(STANDBY);
        assert_eq!(fixture.take_tasks().len(), reports, "{conf}");
        assert_eq!(fixture.client_got(), NO_MESSAGES);
    }
}

#[test]
fn detaching_a_hung_node_replays_the_waiting_read() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    let conn = fixture.conn(STANDBY);
    fixture.detach_node(STANDBY, false);
    assert!(fixture.wire.closed.contains(&conn));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    let mut fixture = in_transaction(PRIMARY);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.start_failover();
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn work_on_a_node_detached_by_an_operator_is_completed() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    let conn = fixture.conn(STANDBY);
    fixture.detach_node(STANDBY, true);
    assert!(!fixture.wire.closed.contains(&conn));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    assert!(fixture.wire.closed.contains(&conn));
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::Idle);

    let mut fixture = in_transaction(STANDBY);
    fixture.detach_node(STANDBY, true);
    assert!(fixture.has_connection(STANDBY));
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    assert!(!fixture.has_connection(STANDBY));
    assert_eq!(fixture.client_got(), NO_MESSAGES);

    let mut fixture = SessionFixture::new("");
    fixture.run_query("CREATE TEMP TABLE x (n int)", PRIMARY, "CREATE TABLE", TxStatus::Idle);
    fixture.detach_node(PRIMARY, true);
    assert_eq!(fixture.client_got(), ["E 57P01"]);
}

#[test]
fn connection_returns_to_the_pool_if_its_node_is_attached_again() {
    let mut fixture = SessionFixture::new("sessions_per_child = 2\npool_mode = transaction");
    fixture.client_sends(&query("SELECT * FROM t"));
    fixture.detach_node(STANDBY, true);
    fixture.change_cluster(|view| view.nodes[STANDBY].usable = true);
    fixture.node_sends(STANDBY, &complete("SELECT 0", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    assert!(!fixture.has_connection(STANDBY));
}

#[test]
fn switchover_holds_new_transactions_but_not_open_ones() {
    for form in ["simple", "extended"] {
        let form_of = |sql: &str| if form == "simple" { query(sql) } else { parse_bind_execute("", sql) };
        let mut fixture = in_transaction(PRIMARY);
        fixture.change_cluster(|view| view.hold = QueryHold::Transactions);
        assert!(!fixture.session.is_idle());
        fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
        fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
        assert!(fixture.session.is_idle());
        fixture.client_sends(&form_of("SELECT 1"));
        fixture.wait(20);
        assert!(fixture.session.is_idle());
        assert_eq!((fixture.sent_to(PRIMARY), fixture.sent_to(STANDBY)), (vec![], vec![]));
        fixture.change_cluster(|view| {
            view.hold = QueryHold::Nothing;
            view.primary = Some(STANDBY);
        });
        let sent: Vec<_> = [PRIMARY, STANDBY].into_iter().flat_map(|node| fixture.sent_to(node)).collect();
        assert_eq!(sent, self::expected_messages(form));
        fixture.client_got();
    }
    let mut fixture = SessionFixture::new("failover_wait_timeout = 5");
    fixture.change_cluster(|view| view.hold = QueryHold::Transactions);
    fixture.client_sends(&query("BEGIN"));
    fixture.wait(5);
    fixture.assert_ended(&["E 57P03"]);
}

#[test]
fn switchover_holds_new_sync_groups_but_not_open_ones() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    sync_group.truncate(sync_group.len() - SYNC.len());
    fixture.client_sends(&sync_group);
    fixture.change_cluster(|view| view.hold = QueryHold::Transactions);
    fixture.client_sends(&sync_group);
    fixture.client_sends(SYNC);
    fixture.client_sends(&parse_bind_execute("", "INSERT INTO t VALUES (2)"));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "P", "B", "E", "S"]);
    assert!(!fixture.session.is_idle());
    let mut answer = extended_response(true, TxStatus::Idle);
    answer.truncate(answer.len() - 6);
    answer.extend(extended_response(true, TxStatus::Idle));
    fixture.node_sends(PRIMARY, &answer);
    assert!(fixture.session.is_idle());
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
}
