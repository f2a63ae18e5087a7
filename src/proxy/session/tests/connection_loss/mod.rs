//! Loss of a server connection: tests each row of the table in `proxy/session/README.md`, for each protocol and
//! node.

mod commits;
mod copying;
mod edges;
mod pinned_sessions;
mod promotion;
mod read_only_primary;
mod reading;
mod shutdown_notices;
mod state_restore;
mod sync_groups;
mod transactions;
mod waiting;

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{FLUSH, SYNC, extended_response, parse_bind_execute};
use base::types::NodeId;
use base::wire::backend::{self, BEGIN_RESPONSE, Notice, TxStatus};
use base::wire::frontend;

const ROW: &[u8] = b"D\0\0\0\x06\0\0";

/// Ways to run a statement.
const FORMS: [&str; 3] = ["simple", "extended", "prepared"];

/// Creates a session that reads on `node`. For `prepared`, it has run SELECT 1 there as a named statement.
fn session_reading_on(node: NodeId, form: &str) -> SessionFixture {
    session_reading_with(node, form, "")
}

fn session_reading_with(node: NodeId, form: &str, conf: &str) -> SessionFixture {
    let mode = if node == PRIMARY { "load_balance_mode = off\n" } else { "" };
    let mut fixture = SessionFixture::new(&format!("{mode}{conf}"));
    if form == "prepared" {
        fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
        assert_eq!(fixture.sent_to(node), ["P", "B", "E", "S"]);
        fixture.node_sends(node, &extended_response(true, TxStatus::Idle));
        fixture.client_got();
    }
    fixture
}

fn read_messages(form: &str) -> Vec<u8> {
    match form {
        "simple" => query("SELECT 1"),
        "extended" => parse_bind_execute("", "SELECT 1"),
        _ => parse_bind_execute("s", ""),
    }
}

/// Messages for that read to a node that has run nothing for the session yet.
fn expected_messages(form: &str) -> &'static [&'static str] {
    if form == "simple" { &["Q SELECT 1"] } else { &["P", "B", "E", "S"] }
}

/// Returns the responses before the first row; `anew`: the statement had to be prepared first.
fn response_start(form: &str, with_parse: bool) -> Vec<u8> {
    match form {
        "simple" => b"T\0\0\0\x06\0\0".to_vec(),
        "extended" => b"1\0\0\0\x042\0\0\0\x04".to_vec(),
        _ if with_parse => b"1\0\0\0\x042\0\0\0\x04".to_vec(),
        _ => b"2\0\0\0\x04".to_vec(),
    }
}

fn response_start_kinds(form: &str) -> &'static [&'static str] {
    match form {
        "simple" => &["T"],
        "extended" => &["1", "2"],
        _ => &["2"],
    }
}

fn read_response(form: &str, with_parse: bool) -> Vec<u8> {
    let mut out = response_start(form, with_parse);
    out.extend_from_slice(ROW);
    out.extend(complete("SELECT 1", TxStatus::Idle));
    out
}

/// Crashes a node; returns the node that takes over.
fn fail_over(fixture: &mut SessionFixture, node: NodeId) -> NodeId {
    fixture.set_refusing(node, true);
    fixture.lose_connection(node);
    if node == STANDBY {
        fixture.detach_node(STANDBY, false);
        return PRIMARY;
    }
    fixture.start_failover();
    fixture.promote();
    STANDBY
}

/// Runs a test case for all nodes and forms.
fn for_each_node_and_form(mut case: impl FnMut(NodeId, &'static str)) {
    for node in [STANDBY, PRIMARY] {
        for form in FORMS {
            case(node, form);
        }
    }
}

/// Returns a session that is idle in a transaction that has read on `node`.
fn in_transaction(node: NodeId) -> SessionFixture {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    if node == STANDBY {
        fixture.client_sends(&query("SELECT 1"));
        fixture.node_sends(STANDBY, BEGIN_RESPONSE);
        fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
        fixture.client_got();
        fixture.sent_to(STANDBY);
    }
    fixture
}

const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// Returns a session that is idle in a transaction that has read on the standby, and that the primary does not know of.
fn reading_on_standby(begin: &str) -> SessionFixture {
    let mut fixture = SessionFixture::new("");
    // pgbalancer answers a BEGIN itself if it is part of a sync group.
    let begin = parse_bind_execute("", begin);
    fixture.client_sends(
        &[begin.strip_suffix(SYNC).unwrap(), &parse_bind_execute("", "SELECT * FROM t")].concat(),
    );
    fixture.sent_to(STANDBY);
    fixture
        .node_sends(STANDBY, &[BEGIN_RESPONSE, &extended_response(true, TxStatus::InTransaction)].concat());
    assert_eq!(fixture.client_got(), ["1", "2", "C", "1", "2", "C", "Z T"]);
    fixture
}

/// Returns the response to an internal catalog query.
fn catalog_response(letter: u8) -> Vec<u8> {
    let mut answer = b"D\0\0\0\x0b\0\x01\0\0\0\x01".to_vec();
    answer.push(letter);
    answer.extend(complete("SELECT 1", TxStatus::Idle));
    answer
}

fn shutdown_notice(severity: &'static str, code: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let notice = Notice { severity, code, message: "terminating", detail: None, hint: None };
    match severity {
        "FATAL" => backend::put_error(&mut out, &notice),
        _ => backend::put_notice(&mut out, &notice),
    }
    out
}

fn fatal_error(code: &str) -> Vec<u8> {
    shutdown_notice("FATAL", code)
}

fn read_only_error() -> Vec<u8> {
    let mut out = Vec::new();
    let text = "cannot execute INSERT in a read-only transaction";
    let notice = Notice { severity: "ERROR", code: "25006", message: text, detail: None, hint: None };
    backend::put_error(&mut out, &notice);
    backend::put_ready(&mut out, TxStatus::Idle);
    out
}

fn startup_packet() -> Vec<u8> {
    let mut packet = Vec::new();
    frontend::put_startup(&mut packet, base::wire::PROTOCOL_3_0, &[("user", "u"), ("database", "d")]);
    packet
}
