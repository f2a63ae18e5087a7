//! `read_after_write = strict`.

use super::NO_MESSAGES;
use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use base::types::NodeId;
use base::wire::backend::{TxStatus, put_data_row};

/// Response to a query with one value.
fn value(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_data_row(&mut out, &[Some(text)]);
    out.extend(complete("SELECT 1", TxStatus::Idle));
    out
}

fn answer(fixture: &mut SessionFixture, node: NodeId, position: &str) {
    assert!(fixture.sent_to(node)[0].contains("_lsn()"));
    fixture.node_sends(node, &value(position.as_bytes()));
}

#[test]
fn reads_that_arrive_together_need_one_position() {
    let mut fixture = SessionFixture::new("read_after_write = strict");
    fixture.client_sends(&query("SELECT 1").repeat(2));
    answer(&mut fixture, PRIMARY, "F/1000");
    answer(&mut fixture, STANDBY, "F/1000");
    for _ in 0..2 {
        assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
        fixture.node_sends(STANDBY, &value(b"1"));
    }
    fixture.client_sends(&query("SELECT 1"));
    answer(&mut fixture, PRIMARY, "F/2000");
    answer(&mut fixture, STANDBY, "F/1000");
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
}

#[test]
fn position_that_was_queried_before_a_read_does_not_count() {
    let mut fixture = SessionFixture::new("read_after_write = strict");
    fixture.client_sends(&query("SELECT 1"));
    fixture.cancel();
    fixture.client_sends(&query("SELECT 2"));
    answer(&mut fixture, PRIMARY, "F/1000");
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 2"]);
}

#[test]
fn strict_read_waits_for_a_primary() {
    for read in ["SELECT 1", "SELECT 1; SELECT 2"] {
        let mut fixture = SessionFixture::new("read_after_write = strict");
        fixture.change_cluster(|view| view.primary = None);
        fixture.client_sends(&query(read));
        assert_eq!([fixture.sent_to(PRIMARY), fixture.client_got()].concat(), NO_MESSAGES);
        fixture.change_cluster(|view| view.primary = Some(PRIMARY));
        assert_eq!(fixture.sent_to(PRIMARY).len(), 1);
    }
}
