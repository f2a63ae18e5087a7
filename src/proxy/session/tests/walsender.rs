//! Replication connections: the client gets complete messages, or an error that says why the stream ends.

use super::fixture::{CLIENT, PRIMARY, STANDBY, SessionFixture, complete, query};
use base::net::HIGH_WATER;
use base::wire::backend::TxStatus;
use base::wire::frontend;
use state::shm::catalog_place;

const START: &str = "START_REPLICATION 0/1000000";

/// CopyBothResponse.
const COPY_BOTH: &[u8] = b"W\0\0\0\x07\0\0\0";

fn wal(length: usize) -> Vec<u8> {
    let mut message = vec![b'd'];
    message.extend((length as u32 + 4).to_be_bytes());
    message.resize(length + 5, b'w');
    message
}

/// A session that has connected with these startup options.
fn log_in(conf: &str, options: &[(&str, &str)]) -> SessionFixture {
    let mut fixture = SessionFixture::without_login(conf);
    let mut packet = Vec::new();
    let options = [&[("user", "u"), ("database", "d")], options].concat();
    frontend::put_startup(&mut packet, base::wire::PROTOCOL_3_0, &options);
    fixture.client_sends(&packet);
    assert_eq!(fixture.client_got(), ["R", "S", "K", "Z I"]);
    fixture
}

/// A session that receives WAL of the primary.
fn streaming() -> SessionFixture {
    let mut fixture = log_in("", &[("replication", "true")]);
    fixture.client_sends(&query(START));
    assert_eq!(fixture.sent_to(PRIMARY), [format!("Q {START}")]);
    fixture.node_sends(PRIMARY, COPY_BOTH);
    assert_eq!(fixture.client_got(), ["W"]);
    fixture
}

#[test]
fn error_follows_the_last_complete_message() {
    let mut fixture = streaming();
    let message = wal(100_000);
    fixture.node_sends(PRIMARY, &[&wal(10), &message[..50_000]].concat());
    assert_eq!(fixture.client_got(), ["d"]);
    fixture.node_sends(PRIMARY, &[&message[50_000..], &message[..7]].concat());
    assert_eq!(fixture.client_bytes(), message);
    fixture.lose_connection(PRIMARY);
    assert_eq!(fixture.client_got(), ["E 57P01"]);
    assert!(fixture.client.is_closed() && fixture.wire.closed.contains(&CLIENT));
}

#[test]
fn no_error_is_inserted_into_a_long_message() {
    let mut fixture = streaming();
    let message = wal(1_000_000);
    fixture.node_sends(PRIMARY, &message[..10_000]);
    assert_eq!(fixture.client_bytes(), &message[..10_000]);
    fixture.detach_node(PRIMARY, false);
    assert_eq!(fixture.client_bytes(), b"");
    assert!(fixture.client.is_closed() && fixture.wire.closed.contains(&CLIENT));
}

#[test]
fn slow_receiver_pauses_only_its_sender() {
    let mut fixture = streaming();
    let server = fixture.conn(PRIMARY);
    fixture.wire.queued_bytes.insert(CLIENT, HIGH_WATER + 1);
    fixture.node_sends(PRIMARY, &wal(10));
    assert_eq!(fixture.wire.paused, [server]);
    fixture.wire.queued_bytes.clear();
    fixture.step(|session, ctx| session.on_client_drained(ctx));
    assert_eq!(fixture.wire.paused, []);
    fixture.wire.queued_bytes.insert(server, HIGH_WATER + 1);
    fixture.client_sends(&wal(HIGH_WATER * 2));
    assert_eq!(fixture.wire.paused, [CLIENT]);
    fixture.wire.queued_bytes.clear();
    fixture.step(|_, ctx| ctx.client.wake());
    assert_eq!((fixture.sent_to(PRIMARY), fixture.wire.paused.len()), (vec!["d".to_owned()], 0));
}

#[test]
fn server_connection_ends_with_the_client() {
    for options in [[("replication", "true")], [("replication", "database")]] {
        let mut fixture = log_in("", &options);
        fixture.client_sends(&query("IDENTIFY_SYSTEM"));
        fixture.node_sends(PRIMARY, &complete("IDENTIFY_SYSTEM", TxStatus::Idle));
        let server = fixture.conn(PRIMARY);
        fixture.client_sends(b"X\0\0\0\x04");
        assert!(fixture.wire.closed.contains(&server) && fixture.pool.slots().count() == 0);
    }
}

#[test]
fn sql_invalidates_what_other_sessions_know() {
    let mut fixture = log_in("", &[("replication", "database")]);
    let database = catalog_place("d");
    for (statement, tag, writes) in [
        ("IDENTIFY_SYSTEM", "IDENTIFY_SYSTEM", 0),
        ("DROP TABLE t", "DROP TABLE", 1),
        ("SELECT f()", "SELECT 1", 1),
    ] {
        let before = fixture.shared.segment.catalog.epoch(database);
        fixture.client_sends(&query(statement));
        fixture.node_sends(PRIMARY, &complete(tag, TxStatus::Idle));
        assert_eq!(fixture.shared.segment.catalog.epoch(database) - before, writes, "{statement}");
    }
}

#[test]
fn connection_follows_the_primary_or_its_standby() {
    let conf = "app_name_redirect_preference_list = 'backup:standby'";
    for (application, node) in [("backup", STANDBY), ("other", PRIMARY)] {
        let mut fixture = log_in(conf, &[("replication", "true"), ("application_name", application)]);
        assert!(fixture.has_connection(node), "{application}");
        fixture.promote();
        let expected: &[&str] = if node == PRIMARY { &["E 57P01"] } else { &[] };
        assert_eq!(fixture.client_got(), expected, "{application}");
    }
}
