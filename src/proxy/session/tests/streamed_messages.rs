//! Long messages that are streamed to the client are not interrupted by messages of pgbalancer itself.

use super::fixture::{CLIENT, STANDBY, SessionFixture, query};
use super::parse_bind_execute;

/// Length of a row that is streamed instead of buffered.
const LONG: usize = 100_000;

/// Returns a row and the length of its first part.
fn row() -> (Vec<u8>, usize) {
    let mut row = vec![b'D'];
    row.extend((LONG as u32).to_be_bytes());
    row.resize(LONG + 1, b'x');
    (row, LONG / 2)
}

#[test]
fn termination_error_is_sent_only_between_messages() {
    let (row, half) = row();
    for (there, words) in [(half, 0), (row.len(), 1)] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&query("SELECT 1"));
        fixture.node_sends(STANDBY, &row[..there]);
        fixture.step(|_, ctx| ctx.fatal("57P01", "terminating connection"));
        let got = fixture.client_bytes();
        assert_eq!(got[..there], row[..there]);
        let end = String::from_utf8_lossy(&got[there..]);
        assert_eq!(end.matches("terminating connection").count(), words);
        assert_eq!(end.is_empty(), words == 0);
        assert!(fixture.wire.closed.contains(&CLIENT));
        // The session waits for the end of its read.
        fixture.lose_connection(STANDBY);
        assert!(fixture.client.is_closed());
    }
}

#[test]
fn statement_notice_waits_for_the_end_of_a_row() {
    let (row, half) = row();
    let mut fixture = SessionFixture::new("notice_per_node_statement = on\n");
    let of_the_sync_group = fixture.notices();
    fixture.node_sends(STANDBY, b"1\0\0\0\x042\0\0\0\x04");
    fixture.node_sends(STANDBY, &row[..half]);
    fixture.client_bytes();
    assert_eq!(fixture.notices(), 0, "the client has received only a part of a row");
    fixture.node_sends(STANDBY, &row[half..]);
    assert_eq!(fixture.client_bytes(), row[half..]);
    fixture.step(|session, ctx| ctx.send_notices(Vec::new(), session.is_mid_message(ctx)));
    assert_eq!(fixture.client_got(), vec!["N"; of_the_sync_group]);
}

impl SessionFixture {
    /// Sends one more sync group; returns the number of notices that the client gets.
    fn notices(&mut self) -> usize {
        self.client_sends(&parse_bind_execute("", "SELECT 1"));
        assert_eq!(self.sent_to(STANDBY), ["P", "B", "E", "S"]);
        self.client_got().len()
    }
}
