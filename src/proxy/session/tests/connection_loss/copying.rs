//! Connection loss during COPY.

use super::super::fixture::{PRIMARY, SessionFixture, query};
use super::super::{NO_MESSAGES, parse_bind_execute};
use super::*;
use base::wire::backend::TxStatus;

#[test]
fn copy_data_for_a_lost_node_is_discarded() {
    let write = "INSERT INTO t VALUES (1)";
    for done in [&b"c\0\0\0\x04"[..], b"f\0\0\0\x07no\0"] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query("COPY t FROM STDIN"));
        fixture.node_sends(PRIMARY, b"G\0\0\0\x07\0\0\0");
        fixture.client_sends(b"d\0\0\0\x05x");
        fixture.client_got();
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), ["E 08007", "Z I"]);
        fixture.client_sends(b"d\0\0\0\x05x");
        fixture.client_sends(done);
        fixture.run_query(write, PRIMARY, "INSERT 0 1", TxStatus::Idle);

        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&parse_bind_execute("", "COPY t FROM STDIN"));
        let mut answer = b"1\0\0\0\x042\0\0\0\x04".to_vec();
        answer.extend_from_slice(b"G\0\0\0\x07\0\0\0");
        fixture.node_sends(PRIMARY, &answer);
        fixture.client_got();
        fixture.lose_connection(PRIMARY);
        assert_eq!(fixture.client_got(), ["E 08006"]);
        fixture.client_sends(b"d\0\0\0\x05x");
        fixture.client_sends(done);
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        fixture.client_sends(SYNC);
        assert_eq!(fixture.client_got(), ["Z I"]);
        fixture.run_query(write, PRIMARY, "INSERT 0 1", TxStatus::Idle);
    }
}

#[test]
fn copy_out_is_replayed_only_before_its_first_row() {
    let mut fixture = session_reading_on(PRIMARY, "simple");
    fixture.client_sends(&query("COPY (SELECT 1) TO STDOUT"));
    let other = fail_over(&mut fixture, PRIMARY);
    assert_eq!(fixture.sent_to(other), ["Q COPY (SELECT 1) TO STDOUT"]);
    let mut fixture = session_reading_on(PRIMARY, "simple");
    fixture.client_sends(&query("COPY (SELECT 1) TO STDOUT"));
    fixture.node_sends(PRIMARY, b"H\0\0\0\x07\0\0\0d\0\0\0\x05x");
    fixture.client_got();
    fail_over(&mut fixture, PRIMARY);
    assert_eq!(fixture.client_got(), ["E 08006", "Z I"]);
}
