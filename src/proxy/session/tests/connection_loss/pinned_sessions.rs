//! Sessions with state that cannot be restored are closed when their node is lost.

use super::super::NO_MESSAGES;
use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::*;
use base::wire::backend::TxStatus;

#[test]
fn pinned_session_is_closed_only_with_the_primary() {
    for sql in [
        "CREATE TEMP TABLE x (n int)",
        "LISTEN x",
        "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        "SELECT pg_advisory_lock(1)",
        "SELECT set_config('a.x', now()::text, false)",
    ] {
        for lost in [STANDBY, PRIMARY] {
            let mut fixture = SessionFixture::new("load_balance_mode = off");
            fixture.run_query(sql, PRIMARY, "DONE", TxStatus::Idle);
            std::rc::Rc::make_mut(&mut fixture.shared.common.routes).load_balance = true;
            if lost == STANDBY {
                fixture.client_sends(&query("SHOW work_mem"));
                let node = if fixture.has_connection(STANDBY) { STANDBY } else { PRIMARY };
                fixture.node_sends(node, &complete("SHOW", TxStatus::Idle));
                fixture.client_got();
                if node == STANDBY {
                    fixture.lose_connection(STANDBY);
                }
                assert!(!fixture.client.is_closed(), "{sql}");
            } else {
                fixture.lose_connection(PRIMARY);
                assert_eq!(fixture.client_got(), ["E 57P01"], "{sql}");
                assert!(fixture.client.is_closed(), "{sql}");
            }
        }
    }
}

#[test]
fn session_is_closed_with_a_statement_that_cannot_be_prepared_again() {
    let mut fixture = SessionFixture::new("load_balance_mode = off");
    fixture.client_sends(&query("SET TimeZone = 'UTC'; PREPARE q AS SELECT '2000-01-01'::timestamptz"));
    let mut answer = Vec::new();
    base::wire::backend::put_command_complete(&mut answer, "SET");
    answer.extend(complete("PREPARE", TxStatus::Idle));
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_got();
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 57P01"]);
    assert!(fixture.client.is_closed());
}

#[test]
fn session_without_pinned_state_survives() {
    for texts in [
        &["LISTEN x", "UNLISTEN *"][..],
        &["SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock_all()"],
        &["DECLARE c CURSOR WITH HOLD FOR SELECT 1", "CLOSE c"],
        &["CREATE TEMP TABLE x (n int)", "DROP TABLE x"],
        &["CREATE TEMP TABLE x (n int)", "DISCARD ALL"],
        &["SELECT set_config(now()::text, 'x', false)", "DISCARD ALL"],
    ] {
        let mut fixture = SessionFixture::new("load_balance_mode = off");
        for sql in texts.iter() {
            fixture.run_query(sql, PRIMARY, "DONE", TxStatus::Idle);
        }
        fixture.lose_connection(PRIMARY);
        assert!(!fixture.client.is_closed(), "{texts:?}");
    }
}

/// The effects of a request are recorded at its ReadyForQuery, but the client may rely on a statement as soon as it has its result.
#[test]
fn state_of_an_unfinished_request_is_not_lost_silently() {
    for sql in ["SELECT pg_advisory_lock(1)", "SET search_path TO s", "LISTEN x", "DISCARD ALL"] {
        let mut fixture = SessionFixture::new("load_balance_mode = off");
        fixture.client_sends(parse_bind_execute("", sql).strip_suffix(SYNC).unwrap());
        let mut response = response_start("extended", true);
        backend::put_command_complete(&mut response, sql);
        fixture.node_sends(PRIMARY, &response);
        assert_eq!(fixture.client_got(), ["1", "2", "C"], "{sql}");
        fixture.lose_connection(PRIMARY);
        assert!(fixture.client.is_closed(), "{sql}");
    }
}

#[test]
fn pinned_session_is_closed_when_the_primary_changes() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("LISTEN x", PRIMARY, "LISTEN", TxStatus::Idle);
    fixture.promote();
    assert_eq!(fixture.client_got(), ["E 57P01"]);
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET a.b TO 1", PRIMARY, "SET", TxStatus::Idle);
    fixture.promote();
    assert!(!fixture.client.is_closed() && fixture.has_connection(PRIMARY), "a setting can be restored");
}

#[test]
fn write_on_the_former_primary_is_not_reported_as_done() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("UPDATE t SET n = 1"));
    fixture.promote();
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.node_sends(PRIMARY, &complete("UPDATE 1", TxStatus::Idle));
    assert_eq!((fixture.client_got(), fixture.has_connection(PRIMARY)), (vec!["E 08007".to_owned()], false));
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("UPDATE t SET n = 1"));
    fixture.promote();
    fixture.node_sends(PRIMARY, &read_only_error());
    assert_eq!(
        (fixture.client_got(), fixture.sent_to(STANDBY)),
        (vec![], vec!["Q UPDATE t SET n = 1".to_owned()])
    );
    let mut fixture = in_transaction(PRIMARY);
    fixture.promote();
    fixture.assert_ended(&["E 08006"]);
    let mut fixture = SessionFixture::new("load_balance_mode = off");
    fixture.client_sends(&query("SELECT 1"));
    fixture.promote();
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!((fixture.client_got(), fixture.sent_to(STANDBY)), (vec![], vec!["Q SELECT 1".to_owned()]));
}

#[test]
fn advisory_lock_of_prepared_statement_pins_the_session() {
    let mut fixture = SessionFixture::new("load_balance_mode = off");
    fixture.run_query("PREPARE l AS SELECT pg_advisory_lock(1)", PRIMARY, "PREPARE", TxStatus::Idle);
    fixture.run_query("EXECUTE l", PRIMARY, "SELECT 1", TxStatus::Idle);
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 57P01"]);
}

#[test]
fn disconnect_policy_ends_sessions_with_their_nodes() {
    let conf = "failover_session_policy = disconnect";
    let mut fixture = SessionFixture::new(conf);
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.client_got(), ["E 57P01"]);
    assert!(fixture.client.is_closed());
    // A session that does not use the node is not affected.
    let mut fixture = SessionFixture::new(conf);
    fixture.detach_node(STANDBY, false);
    assert!(!fixture.client.is_closed());
    fixture.lose_connection(PRIMARY);
    assert!(fixture.client.is_closed());
}
