//! Connection loss in the middle of sync groups and messages.

use super::super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::super::{NO_MESSAGES, extended_response, long_bind, parse_bind_execute};
use super::*;
use crate::session::client::MAX_STATEMENT_LENGTH;
use base::wire::backend::TxStatus;
use base::wire::frontend;

#[test]
fn lost_sync_group_without_sync_was_not_committed() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    sync_group.truncate(sync_group.len() - SYNC.len());
    fixture.client_sends(&sync_group);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn lost_sync_group_with_its_own_commit_has_unknown_result() {
    let mut fixture = SessionFixture::new("");
    for sql in ["INSERT INTO t VALUES (1)", "COMMIT", "INSERT INTO t VALUES (2)"] {
        let statement = parse_bind_execute("", sql);
        fixture.client_sends(&statement[..statement.len() - SYNC.len()]);
    }
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
}

#[test]
fn pipelined_sync_groups_are_replayed_together() {
    let mut fixture = SessionFixture::new("");
    let mut all = parse_bind_execute("", "SELECT 1");
    all.extend(parse_bind_execute("a", "SELECT 2"));
    all.extend(parse_bind_execute("", "SELECT 3"));
    fixture.client_sends(&all);
    assert_eq!(fixture.sent_to(STANDBY).len(), 12);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.client_got();
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S", "P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I", "1", "2", "C", "Z I"]);
    // The named statement was prepared once.
    fixture.client_sends(&parse_bind_execute("a", ""));
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "E", "S"]);
}

#[test]
fn lost_pipeline_is_uncertain_if_any_of_its_groups_is() {
    let mut fixture = SessionFixture::new("");
    let mut all = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    all.extend(parse_bind_execute("", "INSERT INTO t VALUES (2)"));
    let mut open = parse_bind_execute("", "INSERT INTO t VALUES (3)");
    open.truncate(open.len() - SYNC.len());
    all.extend(open);
    fixture.client_sends(&all);
    fixture.lose_connection(PRIMARY);
    fixture.assert_ended(&["E 08007"]);
}

#[test]
fn sync_group_without_sync_continues_on_another_node() {
    let mut fixture = SessionFixture::new("");
    let all = parse_bind_execute("", "SELECT 1");
    let (begin, end) = all.split_at(all.len() - SYNC.len() - 10);
    fixture.client_sends(begin);
    fixture.client_sends(FLUSH);
    fixture.node_sends(STANDBY, b"1\0\0\0\x042\0\0\0\x04");
    fixture.client_got();
    fixture.lose_connection(STANDBY);
    fixture.client_sends(end);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "H", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
}

#[test]
fn partly_forwarded_message_is_replayed_completely() {
    let mut fixture = SessionFixture::new("");
    let mut out = Vec::new();
    frontend::put_parse(&mut out, b"", b"SELECT $1", &[]);
    let cut = out.len() + 20;
    out.extend(long_bind(MAX_STATEMENT_LENGTH));
    fixture.client_sends(&out[..cut]);
    fixture.lose_connection(STANDBY);
    fixture.client_sends(&out[cut..]);
    fixture.client_sends(SYNC);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "S"]);
}

#[test]
fn buffered_partial_row_does_not_garble_the_error() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    let mut row = b"D\0\0\x20\0\0\x01".to_vec();
    row.resize(5000, b'x');
    let mut begun = ROW.to_vec();
    begun.extend(&row);
    fixture.node_sends(STANDBY, &begun);
    fixture.node_sends(STANDBY, b"more");
    assert_eq!(fixture.client_got(), ["D"], "a partial row is not forwarded");
    fixture.lose_connection(STANDBY);
    fixture.assert_ended(&["E 08006"]);
    // A complete row is forwarded.
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 2"));
    fixture.node_sends(STANDBY, &row);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    row.resize(0x2001, b'y');
    let mut rest = row.split_off(5000);
    rest.extend(complete("SELECT 1", TxStatus::Idle));
    fixture.node_sends(STANDBY, &rest);
    assert_eq!(fixture.client_got(), ["D", "C", "Z I"]);
}

#[test]
fn buffered_partial_message_is_replayed() {
    let table = b"T\0\0\0\x06\0\0";
    for (begun, had, rest) in [
        (table[..6].to_vec(), &[][..], &["T", "D", "C", "Z I"][..]),
        ([table, &ROW[..6]].concat(), &["T"], &["D", "C", "Z I"]),
    ] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query("SELECT 1"));
        fixture.node_sends(STANDBY, &begun);
        assert_eq!(fixture.client_got(), had);
        let other = fail_over(&mut fixture, STANDBY);
        assert_eq!(fixture.sent_to(other), ["Q SELECT 1"]);
        // Also in fragments.
        let first = read_response("simple", true);
        let second = 6;
        fixture.node_sends(other, &first[..second]);
        fixture.node_sends(other, &first[second..]);
        assert_eq!(fixture.client_got(), rest);
    }
}

#[test]
fn streamed_partial_row_ends_the_session() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, b"D\x3f\xff\xff\xff\0\x01");
    fixture.lose_connection(STANDBY);
    assert!(fixture.client.is_closed());
    assert!(fixture.wire.closed.contains(&fixture.client.conn()));
}
