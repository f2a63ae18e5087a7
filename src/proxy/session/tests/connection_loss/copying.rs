//! Connection loss during COPY.

use super::super::fixture::{PRIMARY, SessionFixture, query};
use super::super::parse_bind_execute;
use super::*;

#[test]
fn lost_copy_ends_the_session() {
    for (request, bound, code) in [
        (query("COPY t FROM STDIN"), &b""[..], "E 08007"),
        (parse_bind_execute("", "COPY t FROM STDIN"), b"1\0\0\0\x042\0\0\0\x04", "E 08006"),
    ] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&request);
        fixture.node_sends(PRIMARY, &[bound, b"G\0\0\0\x07\0\0\0"].concat());
        fixture.client_sends(b"d\0\0\0\x05x");
        fixture.client_got();
        fixture.lose_connection(PRIMARY);
        fixture.assert_ended(&[code]);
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
    fixture.assert_ended(&["E 08006"]);
}
