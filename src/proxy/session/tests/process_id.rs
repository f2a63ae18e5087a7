//! Clients see one process ID for their session.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, query};
use super::{SYNC, parse};
use crate::session::WorkerTask;
use base::wire::backend::{Column, TxStatus, put_parse_complete, put_ready, put_row_description};
use base::wire::frontend;
use state::shm::PoolRow;

fn notification(sender: i32) -> Vec<u8> {
    let mut message = b"A\0\0\0\x0e".to_vec();
    message.extend(sender.to_be_bytes());
    message.extend(b"news\0\0");
    message
}

#[test]
fn sender_of_own_notifications_is_the_login_process() {
    let mut fixture = SessionFixture::new("");
    let conn = fixture.conn(PRIMARY);
    let own = fixture.pool.slots().find(|(_, backend)| backend.conn == conn).unwrap().1.pid;
    let known = 7;
    for (login, sender, seen) in
        [(own, own, own), (own, 8, 8), (known, own, known), (known, known, own), (known, 8, 8)]
    {
        fixture.client.put_new_cancel_key(&mut Vec::new(), login);
        fixture.node_sends(PRIMARY, &notification(sender));
        assert_eq!(fixture.client_bytes(), notification(seen), "{login}, {sender}");
    }
}

#[test]
fn pg_cancel_backend_cancels_on_other_nodes() {
    let mut fixture = SessionFixture::new("");
    // The texts differ only in a number, but must not share their parse result.
    for pid in [5, 6] {
        let sql = format!("SELECT pg_cancel_backend({pid})");
        fixture.client_sends(&query(&sql));
        fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
        let tasks = fixture.take_tasks();
        assert!(matches!(&tasks[..], [WorkerTask::CancelOnOtherNodes(of)] if *of == pid), "{tasks:?}");
    }
}

#[test]
fn bound_process_id_selects_the_node_while_types_are_compared() {
    let mut fixture = SessionFixture::new("");
    fixture.shared.segment.connections.set(0, 0, STANDBY, &PoolRow { backend_pid: 70, ..PoolRow::default() });
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    answer.extend_from_slice(b"t\0\0\0\x0a\0\x01\0\0\0\x17");
    put_row_description(&mut answer, &[Column { name: "done", type_oid: 16, type_len: 1, format: 0 }]);
    let mut sync_group = parse("s", "SELECT pg_cancel_backend($1)");
    frontend::put_describe(&mut sync_group, b'S', b"s");
    sync_group.extend_from_slice(SYNC);
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.sent_to(PRIMARY).last().map(String::as_str), Some("S"));
    let mut ready = answer.clone();
    put_ready(&mut ready, TxStatus::Idle);
    fixture.node_sends(PRIMARY, &ready);

    let mut sync_group = Vec::new();
    frontend::put_bind_raw(&mut sync_group, b"s", b"\0\0\0\x01\0\0\0\x0270\0\0");
    frontend::put_execute(&mut sync_group, b"");
    sync_group.extend_from_slice(SYNC);
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.sent_to(STANDBY), ["P", "D", "H"], "the types are compared first");
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.sent_to(STANDBY), ["B", "E", "S"]);
}
