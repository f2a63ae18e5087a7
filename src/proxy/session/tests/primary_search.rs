//! Without a replication check, a session finds the primary before its first write.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{NO_MESSAGES, parse_bind_execute};
use crate::session::WorkerTask;
use base::wire::backend::{TxStatus, put_data_row};
use state::shm::Probe;

const ROLE: &str = "Q SELECT pg_catalog.pg_is_in_recovery()";

fn role(letter: &[u8]) -> Vec<u8> {
    let mut answer = Vec::new();
    put_data_row(&mut answer, &[Some(letter)]);
    answer.extend(complete("SELECT 1", TxStatus::Idle));
    answer
}

/// Creates a session whose presumed primary is not known to be one.
fn without_roles() -> SessionFixture {
    let fixture = SessionFixture::new("");
    [PRIMARY, STANDBY]
        .into_iter()
        .for_each(|node| fixture.shared.segment.nodes.set_probe(node, Probe::default()));
    fixture
}

#[test]
fn write_waits_until_the_real_primary_is_found() {
    let sql = "INSERT INTO t VALUES (1)";
    let messages = [query(sql), parse_bind_execute("", sql), query("BEGIN"), query(sql)];
    for (at, message) in messages.iter().enumerate() {
        let mut fixture = without_roles();
        let is_in_transaction = at == 3;
        if is_in_transaction {
            fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
            // Answered by pgbalancer.
            fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
        }
        fixture.client_got();
        fixture.client_sends(message);
        assert_eq!(fixture.sent_to(PRIMARY), [ROLE], "{at}");
        fixture.node_sends(PRIMARY, &role(b"t"));
        assert_eq!(fixture.sent_to(STANDBY), [ROLE]);
        fixture.node_sends(STANDBY, &role(b"f"));
        assert!(matches!(&fixture.take_tasks()[..], [WorkerTask::ReportPrimary(STANDBY)]));
        assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]));
        fixture.promote();
        assert_eq!(fixture.sent_to(STANDBY), [ROLE], "the cluster state has changed");
        fixture.node_sends(STANDBY, &role(b"f"));
        let sent = fixture.sent_to(STANDBY);
        assert_eq!(sent.first().is_some_and(|first| first == "+ BEGIN"), is_in_transaction, "{sent:?}");
        assert!(sent.len() > usize::from(is_in_transaction), "{sent:?}");
    }
}

#[test]
fn role_of_the_primary_is_checked_once() {
    let mut fixture = without_roles();
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(PRIMARY), [ROLE]);
    fixture.node_sends(PRIMARY, &role(b"f"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q INSERT INTO t VALUES (1)"]);
    fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::Idle));
    fixture.run_query("DELETE FROM t", PRIMARY, "DELETE 1", TxStatus::Idle);
}

#[test]
fn write_without_any_primary_is_sent_as_before() {
    let mut fixture = without_roles();
    fixture.client_got();
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &role(b"t"));
    fixture.node_sends(STANDBY, &role(b"t"));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    assert_eq!(fixture.sent_to(PRIMARY), [ROLE, "Q INSERT INTO t VALUES (1)"]);
}
