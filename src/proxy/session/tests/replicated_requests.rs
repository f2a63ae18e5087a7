//! Long requests in the replicating modes, and the loss of the node that supplies their values.

use super::*;
use crate::session::replicated::INSPECTIONS;
use base::net::HIGH_WATER;

const MODES: [&str; 2] = ["native_replication", "snapshot_isolation"];

fn session(mode: &str) -> SessionFixture {
    SessionFixture::new(&format!("backend_clustering_mode = '{mode}'"))
}

#[test]
fn message_of_a_pipeline_does_not_inspect_all_earlier_ones() {
    const COUNT: usize = 1000;
    for mode in MODES {
        let mut fixture = session(mode);
        let mut pipeline = parse("", "SELECT 1");
        for _ in 0..COUNT {
            bind(&mut pipeline, "");
            frontend::put_execute(&mut pipeline, b"");
        }
        INSPECTIONS.set(0);
        fixture.client_sends(&pipeline);
        assert!(fixture.client.input().is_empty());
        assert!((COUNT..10 * COUNT).contains(&INSPECTIONS.get()), "{mode}: {}", INSPECTIONS.get());
    }
}

#[test]
fn long_bind_is_neither_buffered_nor_queued_a_second_time() {
    let mut fixture = session("native_replication");
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    fixture.sent_to(STANDBY);
    let conn = fixture.conn(STANDBY);

    let mut request = [parse("", "SELECT $1"), long_bind(2 << 20)].concat();
    frontend::put_execute(&mut request, b"");
    for part in request.chunks(100_000) {
        fixture.client_sends(part);
        assert!(fixture.client.input().is_empty());
    }
    // The node stops reading after the first part.
    fixture.wire.blocked.push(conn);
    fixture.client_sends(SYNC);
    assert!((HIGH_WATER..1 << 20).contains(&fixture.wire.sent[&conn].len()));

    fixture.wire.blocked.clear();
    fixture.step(|_, ctx| ctx.client.wake());
    assert!(fixture.wire.sent[&conn] == [&request[..], SYNC].concat());
}

#[test]
fn next_node_supplies_the_values_if_the_main_node_is_lost() {
    let mut fixture = session("native_replication");
    let mut request = parse("", "UPDATE t SET at = now()");
    bind(&mut request, "");
    frontend::put_execute(&mut request, b"");
    frontend::put_sync(&mut request);
    fixture.client_sends(&request);
    let value_queries = fixture.sent_to(PRIMARY);
    assert!(!value_queries.is_empty() && fixture.sent_to(STANDBY).is_empty());
    fixture.detach_node(PRIMARY, false);
    assert_eq!(fixture.sent_to(STANDBY), value_queries);
}
