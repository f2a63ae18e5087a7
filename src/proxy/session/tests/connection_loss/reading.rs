//! Reads outside a transaction are replayed once, unless the client has received a row.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, error, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use crate::session::tests::fixture::catalog;
use base::wire::backend::TxStatus;

#[test]
fn read_without_forwarded_rows_is_replayed() {
    for_each_node_and_form(|node, form| {
        for so_far in [Vec::new(), response_start(form, false)] {
            let mut fixture = session_reading_on(node, form);
            fixture.client_sends(&read_messages(form));
            let has = if so_far.is_empty() { &[][..] } else { response_start_kinds(form) };
            fixture.node_sends(node, &so_far);
            assert_eq!(fixture.client_got(), has, "{form} on {node}");
            let other = fail_over(&mut fixture, node);
            assert_eq!(fixture.sent_to(other), expected_messages(form), "{form} on {node}");
            fixture.node_sends(other, &read_response(form, true));
            let missing = if so_far.is_empty() { response_start_kinds(form) } else { &[] };
            let all = [missing, &["D", "C", "Z I"]].concat();
            assert_eq!(fixture.client_got(), all, "{form} on {node} {so_far:?}");
            fixture.run_query("SELECT 2", other, "SELECT 1", TxStatus::Idle);
        }
    });
}

#[test]
fn read_with_forwarded_rows_ends_the_session() {
    for_each_node_and_form(|node, form| {
        let mut fixture = session_reading_on(node, form);
        fixture.client_sends(&read_messages(form));
        let mut begun = response_start(form, false);
        begun.extend_from_slice(ROW);
        fixture.node_sends(node, &begun);
        fixture.client_got();
        let other = fail_over(&mut fixture, node);
        fixture.assert_ended(&["E 08006"]);
        assert!(!fixture.has_connection(other));
    });
}

#[test]
fn read_on_the_primary_is_replayed_on_a_standby() {
    let mut fixture = SessionFixture::new("");
    // Without load balancing the read runs on the primary, as one with an unknown function does.
    std::rc::Rc::make_mut(&mut fixture.shared.common.routes).load_balance = false;
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    std::rc::Rc::make_mut(&mut fixture.shared.common.routes).load_balance = true;
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
}

/// Sends a call of a function. DDL of another session then invalidates what the catalog has said about it.
fn call_function(fixture: &mut SessionFixture, form: &str) {
    let sql = "SELECT f()";
    fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
    fixture.outdate_catalog();
}

#[test]
fn function_call_is_replayed_only_if_it_is_read_only() {
    for letter in ['i', 's', 'v'] {
        for form in ["simple", "extended"] {
            let mut fixture = session_reading_on(PRIMARY, form);
            call_function(&mut fixture, form);
            let first = fixture.sent_to(PRIMARY);
            let other = fail_over(&mut fixture, PRIMARY);
            assert_eq!(
                (fixture.sent_to(other).len(), fixture.client_got()),
                (0, vec![]),
                "waits for the catalog"
            );
            fixture.set_catalog(&catalog().functions("f", letter, ""));
            if letter != 'v' {
                assert_eq!((fixture.sent_to(other), fixture.client_got()), (first, vec![]), "{form}");
            } else {
                fixture.assert_ended(&["E 08007"]);
                assert_eq!(fixture.sent_to(other), NO_MESSAGES);
            }
        }
    }
}

#[test]
fn replay_waits_for_a_later_check_if_one_brings_no_facts() {
    let mut fixture = session_reading_on(PRIMARY, "simple");
    call_function(&mut fixture, "simple");
    let first = fixture.sent_to(PRIMARY);
    let other = fail_over(&mut fixture, PRIMARY);
    fixture.wait(3);
    fixture.step(|_, ctx| ctx.client.on_catalog_checked());
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.set_catalog(&catalog().functions("f", 's', ""));
    fixture.wait(1);
    assert_eq!((fixture.sent_to(other), fixture.client_got()), (first, vec![]));
}

#[test]
fn timeout_of_possible_write_reports_unknown_result() {
    for form in ["simple", "extended"] {
        let mut fixture = session_reading_with(PRIMARY, form, "failover_wait_timeout = 5");
        call_function(&mut fixture, form);
        // No server can tell whether the function only reads.
        fixture.detach_node(STANDBY, false);
        fixture.start_failover();
        fixture.wait(4);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.wait(1);
        fixture.assert_ended(&["E 08007"]);
    }
}

#[test]
fn possible_writes_are_not_replayed() {
    for sql in [
        "INSERT INTO t VALUES (1)",
        "SELECT n FROM t FOR UPDATE",
        "SELECT 1; DELETE FROM t",
        "CALL p()",
        "SELECT pg_terminate_backend(7)",
        "LISTEN x",
        "NOTIFY x",
    ] {
        for form in ["simple", "extended"] {
            if form == "extended" && sql.contains(';') {
                continue;
            }
            let mut fixture = session_reading_on(PRIMARY, form);
            fixture.client_sends(&if form == "simple" { query(sql) } else { parse_bind_execute("", sql) });
            fixture.sent_to(PRIMARY);
            let other = fail_over(&mut fixture, PRIMARY);
            fixture.assert_ended(&["E 08007"]);
            assert_eq!(fixture.sent_to(other), NO_MESSAGES, "{sql}");
        }
    }
}

#[test]
fn statements_without_lasting_effect_are_replayed() {
    for sql in ["BEGIN", "SET search_path TO a", "SHOW work_mem"] {
        let mut fixture = session_reading_on(PRIMARY, "simple");
        fixture.client_sends(&query(sql));
        assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {sql}")]);
        let other = fail_over(&mut fixture, PRIMARY);
        assert_eq!(fixture.sent_to(other), [format!("Q {sql}")]);
    }
}

#[test]
fn statement_is_replayed_only_once() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08006"]);
    // The next statement may be replayed again.
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.lose_connection(STANDBY);
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    fixture.client_sends(&query("SELECT 2"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 2"]);
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
}

#[test]
fn commit_that_the_server_has_skipped_is_not_uncertain() {
    let mut fixture = in_transaction(PRIMARY);
    let mut sync_group = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "COMMIT"));
    fixture.client_sends(&sync_group);
    let refusal = error(TxStatus::Failed);
    fixture.node_sends(PRIMARY, &refusal[..refusal.len() - 6]);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 22012", "E 08006"]);
}
