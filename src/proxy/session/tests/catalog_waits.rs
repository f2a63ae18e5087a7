//! A statement waits for a schema cache once, and briefly.

use std::time::Duration;

use super::NO_MESSAGES;
use super::fixture::{PRIMARY, STANDBY, SessionFixture, catalog, complete, query};
use crate::session::WorkerTask;
use base::wire::backend::TxStatus;
use state::shm::NameMask;

/// Returns a session with a read that waits for a schema cache.
fn waiting_read() -> SessionFixture {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    fixture.outdate_catalog();
    fixture.client_sends(&query("TABLE t"));
    assert_eq!([fixture.sent_to(PRIMARY), fixture.sent_to(STANDBY)].concat(), NO_MESSAGES);
    assert!(fixture.take_tasks().iter().any(|task| matches!(task, WorkerTask::CheckCatalog(_))));
    fixture
}

#[test]
fn later_ddl_does_not_prolong_the_wait() {
    let mut fixture = waiting_read();
    fixture.shared.segment.catalog.invalidate("d", NameMask::ALL);
    catalog().install(fixture.shared.segment, "d", 1);
    fixture.step(|_, ctx| ctx.client.on_catalog_checked());
    assert_eq!(fixture.sent_to(STANDBY), ["Q TABLE t"]);
    fixture.node_sends(STANDBY, &complete("SELECT 0", TxStatus::Idle));
    fixture.client_sends(&query("TABLE t"));
    assert_eq!(fixture.sent_to(STANDBY), NO_MESSAGES, "the next statement must see that DDL");
}

#[test]
fn hung_check_delays_only_the_first_statements() {
    let mut fixture = waiting_read();
    fixture.shared.now += Duration::from_secs(2);
    fixture.step(|_, ctx| ctx.client.on_catalog_checked());
    assert_eq!(fixture.sent_to(PRIMARY), ["Q TABLE t"]);
    fixture.node_sends(PRIMARY, &complete("SELECT 0", TxStatus::Idle));
    fixture.report_no_state();
    fixture.run_query("TABLE u", PRIMARY, "SELECT 0", TxStatus::Idle);
    fixture.report_no_state();
    assert_eq!(fixture.state().pin_on(PRIMARY, true), None);
    fixture.set_catalog(&catalog());
    fixture.run_query("TABLE u", STANDBY, "SELECT 0", TxStatus::Idle);
}

#[test]
fn write_that_overlaps_ddl_counts_for_all_tables() {
    let mut fixture = SessionFixture::new("read_after_write = global");
    let segment = fixture.shared.segment;
    catalog().install(segment, "d", 0);
    let last_unknown_write = || segment.commit_log.last_commit(state::shm::Written::Database("d"));
    fixture.run_query("DELETE FROM t", PRIMARY, "DELETE 1", TxStatus::Idle);
    assert_eq!(last_unknown_write(), 0);
    fixture.client_sends(&query("DELETE FROM t"));
    segment.catalog.invalidate("d", NameMask::of_relation("public", "t"));
    fixture.node_sends(PRIMARY, &complete("DELETE 1", TxStatus::Idle));
    assert!(last_unknown_write() > 0);
}

#[test]
fn body_of_a_function_decides_whether_its_ddl_counts() {
    for (body, epoch) in [
        ("IF is_new THEN CREATE SEQUENCE x; END IF", 0),
        ("IF is_new THEN CREATE TABLE x (); END IF", 10),
        ("CREATE TABLE p PARTITION OF t DEFAULT; DROP TYPE mood", 10),
        ("EXECUTE 'CREATE TABLE ' || p || ' PARTITION OF t DEFAULT'; GRANT ALL ON t TO u", 0),
        ("IF is_old THEN ALTER TABLE t ADD n int; END IF", 10),
    ] {
        let mut fixture = SessionFixture::new("");
        let segment = fixture.shared.segment;
        for _ in 0..10 {
            fixture.set_catalog(&catalog().functions("f", 'v', body));
            fixture.run_query("SELECT f()", PRIMARY, "SELECT 1", TxStatus::Idle);
        }
        assert_eq!(segment.catalog.epoch(state::shm::catalog_place("d")), epoch, "{body}");
    }
}
