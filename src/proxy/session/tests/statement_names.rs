//! A prepared statement's name means the same on every node, also if a node has missed its Close.

use proptest::prelude::*;

use super::fake_server::FakeServer;
use super::fixture::{PRIMARY, STANDBY, SessionFixture, query};
use super::random_messages::{FragmentedSession, format_sent};
use super::{bind, extended_response, fail_on_the_standby, parse_bind_execute};
use base::wire::backend::{TxStatus, put_close_complete, put_ready};
use base::wire::{frame, frontend};

#[test]
fn statement_closed_in_failed_transaction_is_gone_everywhere() {
    // With pgpool_quirks, BEGIN goes to the primary at once.
    let mut fixture = SessionFixture::new("pgpool_quirks = on");
    fixture.client_sends(&parse_bind_execute("s", "INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.client_got();
    fail_on_the_standby(&mut fixture);
    let mut close = Vec::new();
    frontend::put_close(&mut close, b'S', b"s");
    frontend::put_sync(&mut close);
    fixture.client_sends(&close);
    assert_eq!(fixture.sent_to(STANDBY), ["C", "S"]);
    let mut answer = Vec::new();
    put_close_complete(&mut answer);
    put_ready(&mut answer, TxStatus::Failed);
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.client_got(), ["3", "Z E"]);
    fixture.sent_to(PRIMARY);
    fixture.run_query("ROLLBACK", STANDBY, "ROLLBACK", TxStatus::Idle);
    // The primary has not yet responded to the internal ROLLBACK.
    assert_eq!(fixture.sent_to(PRIMARY), ["Q ROLLBACK"]);
    fixture.client_sends(&query("DEALLOCATE s"));
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "Q DEALLOCATE s"]);
}

#[test]
fn duplicate_statement_name_is_rejected_after_replay() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.sent_to(STANDBY);
    fixture.client_sends(&parse_bind_execute("s", "SELECT 2"));
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
    fixture.lose_connection(STANDBY);
    // The primary gets the existing statement, so that it rejects the new one.
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "P", "B", "E", "S"]);
}

/// Appends one or two messages, mostly about the statement `a`.
fn append_messages(out: &mut Vec<u8>, (what, text): (u8, usize)) {
    let text = ["SELECT 1", "SELECT 2", "INSERT INTO t VALUES (1)"][text % 3];
    let mut run = |text: &str| {
        frontend::put_parse(out, b"", text.as_bytes(), &[]);
        bind(out, "");
        frontend::put_execute(out, b"");
    };
    match what {
        0 => run("SELECT 1/0"),
        1 => run(text),
        2 => run("BEGIN"),
        3 => run("ROLLBACK"),
        4 => frontend::put_flush(out),
        5 => frontend::put_close(out, b'S', b"a"),
        6 => frontend::put_parse(out, b"a", text.as_bytes(), &[]),
        7..=9 => {
            frontend::put_close(out, b'S', b"a");
            frontend::put_parse(out, b"a", text.as_bytes(), &[]);
        }
        10..=12 => {
            bind(out, "a");
            frontend::put_execute(out, b"");
        }
        _ => frontend::put_sync(out),
    }
}

/// Returns the responses; errors without their contents.
fn list_responses(bytes: &[u8]) -> Vec<String> {
    let mut all = Vec::new();
    for (header, message) in frame::messages(bytes) {
        let end = if header.kind == b'E' { 1 } else { header.length };
        all.push(String::from_utf8_lossy(&message[..end]).escape_debug().to_string());
    }
    all
}

proptest! {
    /// Holds for errors before and after any Parse or Close, and on either node.
    #[test]
    fn statement_names_behave_as_on_a_single_server(
        steps in prop::collection::vec((0u8..17, any::<usize>()), 1..30),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
    ) {
        let mut bytes = Vec::new();
        for one in steps { append_messages(&mut bytes, one); }
        frontend::put_sync(&mut bytes);
        let mut direct = FakeServer::new(false);
        direct.receive(&bytes);
        let mut world = FragmentedSession::new(cuts);
        world.send(&bytes);
        world.deliver_all();
        prop_assert_eq!(list_responses(&world.client_received), list_responses(&direct.output), "{}", format_sent(&bytes));
    }
}
