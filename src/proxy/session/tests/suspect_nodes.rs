//! Nodes that acknowledge no packets, and nodes with a full disk.

use super::NO_MESSAGES;
use super::cancelled_commit::sync_group;
use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::time_limits::WRITE;
use base::types::NodeId;
use base::wire::backend::{self, Notice, TxStatus};

const READ: &str = "SELECT 1";

fn suspect(fixture: &mut SessionFixture, node: NodeId) {
    std::rc::Rc::make_mut(&mut fixture.shared.cluster).suspects = vec![node];
    fixture.step(|session, ctx| session.leave_suspect_node(ctx, node));
    fixture.change_cluster(|_| {});
}

/// Returns a session whose next read goes to the primary, although the standby could serve it.
fn reading_on_primary(conf: &str) -> SessionFixture {
    let mut fixture = SessionFixture::without_login(conf);
    fixture.change_cluster(|view| {
        view.nodes[PRIMARY].weight = 1.0;
        view.nodes[STANDBY].weight = 1e-9;
    });
    fixture.log_in();
    fixture
}

#[test]
fn read_on_suspect_standby_is_replayed() {
    for (request, sent) in [(query(READ), vec!["Q SELECT 1"]), (sync_group(READ), vec!["P", "B", "E", "S"])] {
        let mut fixture = SessionFixture::new("failover_session_policy = disconnect");
        fixture.client_sends(&request);
        suspect(&mut fixture, STANDBY);
        assert_eq!(fixture.sent_to(PRIMARY), sent);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
    }
}

#[test]
fn new_read_avoids_suspect_node_until_it_answers() {
    let mut fixture = SessionFixture::new("");
    suspect(&mut fixture, STANDBY);
    fixture.run_query(READ, PRIMARY, "SELECT 1", TxStatus::Idle);
    fixture.change_cluster(|view| view.suspects.clear());
    fixture.run_query(READ, STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn read_leaves_suspect_primary_despite_unknown_delay() {
    let mut fixture = reading_on_primary("delay_threshold = 1000");
    fixture.change_cluster(|view| view.nodes[STANDBY].lag_bytes = None);
    fixture.client_sends(&query(READ));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    suspect(&mut fixture, PRIMARY);
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
}

#[test]
fn moved_read_is_still_replayed_after_a_failure() {
    let mut fixture = reading_on_primary("");
    fixture.client_sends(&sync_group(READ));
    fixture.node_sends(PRIMARY, b"1\0\0\0\x04");
    suspect(&mut fixture, PRIMARY);
    fixture.change_cluster(|view| view.suspects.clear());
    fixture.detach_node(STANDBY, false);
    fixture
        .node_sends(PRIMARY, &[b"1\0\0\0\x042\0\0\0\x04", &*complete("SELECT 1", TxStatus::Idle)].concat());
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
}

#[test]
fn transaction_leaves_suspect_standby_without_snapshot() {
    for (begin, moves) in [("BEGIN", true), ("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", false)] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query(begin));
        fixture.sent_to(PRIMARY);
        fixture.node_sends(PRIMARY, &complete("BEGIN", TxStatus::InTransaction));
        fixture.run_query(READ, STANDBY, "SELECT 1", TxStatus::InTransaction);
        fixture.client_sends(&query(READ));
        suspect(&mut fixture, STANDBY);
        assert_eq!(fixture.has_connection(STANDBY), !moves);
        if moves {
            assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
        }
        let node = if moves { PRIMARY } else { STANDBY };
        fixture.node_sends(node, &complete("SELECT 1", TxStatus::InTransaction));
        assert_eq!(fixture.client_got(), ["C", "Z T"]);
    }
}

#[test]
fn suspicion_aborts_no_write_and_loses_no_state() {
    let idle = TxStatus::Idle;
    let open = TxStatus::InTransaction;
    for (before, sql, status) in [
        (vec![], WRITE, idle),
        (vec!["BEGIN", WRITE], READ, open),
        (vec!["BEGIN", WRITE], "COMMIT", open),
        (vec!["LISTEN a"], READ, idle),
        (vec![WRITE], READ, idle),
    ] {
        let mut fixture = reading_on_primary("");
        for sql in before.iter() {
            fixture.run_query(sql, PRIMARY, "OK", status);
        }
        fixture.client_sends(&query(sql));
        let connection = fixture.conn(PRIMARY);
        suspect(&mut fixture, PRIMARY);
        assert_eq!((fixture.conn(PRIMARY), fixture.client_got()), (connection, vec![]), "{before:?} {sql}");
    }
}

#[test]
fn read_with_rows_stays_on_suspect_node() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(READ));
    fixture.node_sends(STANDBY, b"D\0\0\0\x06\0\0");
    suspect(&mut fixture, STANDBY);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["D", "C", "Z I"]);
}

#[test]
fn error_53100_marks_the_disk_as_full() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query(WRITE));
    assert!(!fixture.shared.segment.nodes.has_full_disk(PRIMARY));
    let mut error = Vec::new();
    let notice = Notice { severity: "ERROR", code: "53100", message: "no space", detail: None, hint: None };
    backend::put_error(&mut error, &notice);
    fixture.node_sends(PRIMARY, &error);
    assert!(
        fixture.shared.segment.nodes.has_full_disk(PRIMARY)
            && !fixture.shared.segment.nodes.has_full_disk(STANDBY)
    );
}
