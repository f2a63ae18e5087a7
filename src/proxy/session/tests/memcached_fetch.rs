//! Results in memcached: a statement waits for the cached result and handles events that happen meanwhile.

use std::rc::Rc;

use super::NO_MESSAGES;
use super::fixture::{PRIMARY, SessionFixture, complete, query};
use crate::session::{SessionEvent, WorkerTask};
use base::wire::backend::{self, TxStatus};
use routing::cache::{EntryName, QueryCache};
use state::shm::{Segment, Sizes, Written};

const READ: &str = "SELECT 1";

fn row(value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    backend::put_data_row(&mut out, &[Some(value)]);
    out.extend(complete("SELECT 1", TxStatus::Idle));
    out
}

/// Returns a session that has requested the result of `READ` from memcached, and the name of the entry.
fn session_awaiting_cache() -> (SessionFixture, EntryName) {
    let conf = "load_balance_mode = off\nmemory_cache_enabled = on\nmemqcache_method = memcached";
    let mut fixture = SessionFixture::new(conf);
    let sizes = Sizes { results_in_memcached: true, ..fixture.shared.segment.sizes() };
    fixture.shared.segment = Segment::create(sizes).unwrap();
    fixture.shared.segment.nodes.set_primary(Some(PRIMARY), 1);
    fixture.shared.cache =
        QueryCache::new(&fixture.shared.common.config, fixture.shared.segment).map(Rc::new);
    fixture.client_sends(&query(READ));
    assert!(fixture.sent_to(PRIMARY)[0].contains("search_path"));
    fixture.node_sends(PRIMARY, &row(b"settings"));
    let name = take_requested_name(&mut fixture);
    (fixture, name)
}

fn take_requested_name(fixture: &mut SessionFixture) -> EntryName {
    assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]));
    match fixture.take_tasks().pop() {
        Some(WorkerTask::Fetch { name, .. }) => name,
        other => panic!("{other:?}"),
    }
}

fn deliver_value(fixture: &mut SessionFixture, name: &EntryName, value: Option<&[u8]>) {
    fixture.step(|session, ctx| {
        session.on_event(ctx, SessionEvent::Fetched(name.clone(), value.map(<[u8]>::to_vec)))
    });
}

/// Runs `READ` on the server; returns the entry that is stored in memcached.
fn run_and_store() -> (SessionFixture, EntryName, Vec<u8>) {
    let (mut fixture, name) = session_awaiting_cache();
    deliver_value(&mut fixture, &name, None);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
    fixture.node_sends(PRIMARY, &row(b"1"));
    assert_eq!(fixture.client_got(), ["D", "C", "Z I"]);
    match &mut fixture.take_tasks()[..] {
        [WorkerTask::StoreCachedResult { name: its, value }] if *its == name => {
            let value = std::mem::take(value);
            (fixture, name, value)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn cached_result_is_served_without_a_server() {
    let (mut fixture, name, value) = run_and_store();
    fixture.client_sends(&query(READ));
    assert_eq!(take_requested_name(&mut fixture), name);
    deliver_value(&mut fixture, &name, Some(&value));
    assert_eq!(
        (fixture.client_got(), fixture.sent_to(PRIMARY)),
        (vec!["D".into(), "C".into(), "Z I".into()], vec![])
    );
}

#[test]
fn commit_during_the_request_invalidates_the_result() {
    let (mut fixture, name, value) = run_and_store();
    fixture.client_sends(&query(READ));
    fixture.shared.segment.commit_log.note_commit(&[Written::AllDatabases]);
    deliver_value(&mut fixture, &name, Some(&value));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"]);
}

#[test]
fn canceled_memcached_request_ignores_the_late_reply() {
    let (mut fixture, name) = session_awaiting_cache();
    assert_eq!(fixture.cancel(), 0);
    assert_eq!(fixture.client_got(), ["E 57014", "Z I"]);
    deliver_value(&mut fixture, &name, Some(b"late"));
    assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (vec![], vec![]));
    fixture.client_sends(&query("SELECT 2"));
    let other = take_requested_name(&mut fixture);
    deliver_value(&mut fixture, &name, Some(b"late"));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    deliver_value(&mut fixture, &other, None);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 2"]);
}
