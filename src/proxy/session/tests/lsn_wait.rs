//! Reads that wait on a standby of PostgreSQL 19 until it has replayed the session's last commit.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{NO_MESSAGES, extended_response, parse_bind_execute};
use base::types::PoolSlot;
use base::wire::backend::{TxStatus, put_command_complete, put_data_row, put_ready};
use base::wire::write;

const WAIT: &str = "WAIT FOR LSN 'F/1000' WITH (TIMEOUT '50ms')";
const LOCK: &str = "LOCK pg_catalog.pg_am IN ACCESS SHARE MODE";

/// Response to an internal query with one value.
pub(super) fn value(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_data_row(&mut out, &[Some(text)]);
    out.extend(complete("SELECT 1", TxStatus::Idle));
    out
}

/// Error of a server function, without ReadyForQuery.
fn error(code: &str, routine: &str, position: &str) -> Vec<u8> {
    let mut out = Vec::new();
    write::frame(&mut out, b'E', |out| {
        for (kind, text) in [(b'S', "ERROR"), (b'C', code), (b'M', "x"), (b'P', position), (b'R', routine)] {
            if !text.is_empty() {
                out.push(kind);
                write::string(out, text.as_bytes());
            }
        }
        out.push(0);
    });
    out
}

fn ready() -> Vec<u8> {
    let mut out = Vec::new();
    put_ready(&mut out, TxStatus::Idle);
    out
}

/// Returns a session that has read on a standby of version 19 and then written on the primary.
fn after_a_write() -> SessionFixture {
    let mut fixture = SessionFixture::new("read_after_write = session");
    fixture.run_query("SELECT 0", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.step(|_, ctx| {
        for slot in 0..4 {
            let backend = ctx.pool.get(PoolSlot(slot)).filter(|backend| backend.node == STANDBY);
            if let Some(backend) = backend {
                backend.login.parameters.set(b"server_version", b"19.0 (Debian)");
            }
        }
    });
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
    fixture
}

fn send_read(fixture: &mut SessionFixture, request: &[u8]) {
    fixture.client_sends(request);
    assert!(fixture.sent_to(PRIMARY)[0].contains("pg_current_wal_insert_lsn"));
    fixture.node_sends(PRIMARY, &value(b"F/1000 16777216 8192"));
}

#[test]
fn query_waits_for_the_commit_in_the_same_message() {
    let mut fixture = after_a_write();
    send_read(&mut fixture, &query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), [format!("Q {WAIT}; {LOCK}; SELECT 1")]);
    let mut answer = b"T\0\0\0\x06\0\0".to_vec();
    put_data_row(&mut answer, &[Some(b"success")]);
    put_command_complete(&mut answer, "WAIT");
    put_command_complete(&mut answer, "LOCK TABLE");
    answer.extend(value(b"1"));
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.client_got(), ["D", "C", "Z I"]);
    fixture.client_sends(&query("SELECT 2"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 2"], "the standby has the commit");
}

#[test]
fn sync_group_waits_for_the_commit_in_its_transaction() {
    let mut fixture = after_a_write();
    send_read(&mut fixture, &parse_bind_execute("", "SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), [&*format!("+ {WAIT}"), &format!("+ {LOCK}"), "P", "B", "E", "S"]);
    let mut answer = b"1\0\0\0\x042\0\0\0\x04".to_vec();
    put_data_row(&mut answer, &[Some(b"success")]);
    put_command_complete(&mut answer, "WAIT");
    answer.extend(b"1\0\0\0\x042\0\0\0\x04");
    put_command_complete(&mut answer, "LOCK TABLE");
    answer.extend(extended_response(true, TxStatus::Idle));
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
}

#[test]
fn read_moves_to_the_primary_if_the_wait_fails() {
    for request in [query("SELECT 1"), parse_bind_execute("", "SELECT 1")] {
        let mut fixture = after_a_write();
        send_read(&mut fixture, &request);
        fixture.sent_to(STANDBY);
        fixture.node_sends(STANDBY, &[error("57014", "ExecWaitStmt", ""), ready()].concat());
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        let sent = fixture.sent_to(PRIMARY);
        assert!(sent == ["Q SELECT 1"] || sent == ["P", "B", "E", "S"], "{sent:?}");
        fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
        assert_eq!(fixture.client_got(), ["C", "Z I"]);
    }
}

#[test]
fn cancelled_wait_is_reported_to_the_client() {
    for request in [query("SELECT 1"), parse_bind_execute("", "SELECT 1")] {
        let mut fixture = after_a_write();
        send_read(&mut fixture, &request);
        fixture.node_sends(STANDBY, &[error("57014", "ProcessInterrupts", ""), ready()].concat());
        assert_eq!(fixture.client_got(), ["E 57014", "Z I"]);
        assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    }
}

#[test]
fn error_position_does_not_count_the_wait() {
    let mut fixture = after_a_write();
    send_read(&mut fixture, &query("SELECT x"));
    fixture.sent_to(STANDBY);
    let mut answer = b"T\0\0\0\x06\0\0".to_vec();
    put_data_row(&mut answer, &[Some(b"success")]);
    put_command_complete(&mut answer, "WAIT");
    put_command_complete(&mut answer, "LOCK TABLE");
    answer.extend([error("42703", "errorMissingColumn", "60"), ready()].concat());
    fixture.node_sends(STANDBY, &answer);
    assert_eq!((fixture.client_got(), fixture.sent_to(STANDBY)), (vec![], vec!["Q SELECT x".to_owned()]));
    fixture.node_sends(STANDBY, &[error("42703", "errorMissingColumn", "8"), ready()].concat());
    assert_eq!(fixture.client_got(), ["E 42703", "Z I"]);
}
