//! A transaction reads on one node, which its first read chooses.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::{NO_MESSAGES, SYNC, extended_response, parse_bind_execute};
use base::wire::backend::{BEGIN_RESPONSE, TxStatus};
use base::wire::frontend;

/// A read that only the primary can serve.
const CATALOG_READ: &str = "SELECT relname FROM pg_catalog.pg_class";

/// Returns BEGIN and a statement in one sync group, as pgjdbc sends them.
fn begin_with(begin: &str, sql: &str) -> Vec<u8> {
    let mut sync_group = parse_bind_execute("", begin);
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", sql));
    sync_group
}

/// Completes a read whose node has just joined the transaction.
fn complete_first_read(fixture: &mut SessionFixture, node: usize) {
    fixture.node_sends(node, BEGIN_RESPONSE);
    fixture.node_sends(node, &extended_response(true, TxStatus::InTransaction));
}

#[test]
fn begin_in_the_sync_group_of_a_read_goes_to_the_standby() {
    for conf in ["", "log_statement = on", "log_client_messages = on", "pgpool_quirks = on"] {
        for begin in
            ["BEGIN", "BEGIN READ ONLY", "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY DEFERRABLE"]
        {
            let mut fixture = SessionFixture::new(conf);
            fixture.client_sends(&begin_with(begin, "SELECT 1"));
            assert_eq!(fixture.sent_to(STANDBY), [&format!("+ {begin}"), "P", "B", "E", "S"], "{conf}");
            complete_first_read(&mut fixture, STANDBY);
            assert_eq!(fixture.client_got(), ["1", "2", "C", "1", "2", "C", "Z T"]);
            fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::InTransaction);
            fixture.run_query("COMMIT", STANDBY, "COMMIT", TxStatus::Idle);
            assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES, "the primary never knows of the transaction");
        }
    }
}

#[test]
fn begin_in_fragments_is_answered_once() {
    let sync_group = begin_with("BEGIN", "SELECT 1");
    for at in 1..sync_group.len() {
        let mut fixture = SessionFixture::new("");
        let (first, second) = sync_group.split_at(at);
        fixture.client_sends(first);
        fixture.client_sends(second);
        assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "P", "B", "E", "S"], "split at {at}");
        complete_first_read(&mut fixture, STANDBY);
        assert_eq!(fixture.client_got(), ["1", "2", "C", "1", "2", "C", "Z T"], "split at {at}");
    }
}

#[test]
fn named_begin_is_executed_again_without_parse() {
    let mut fixture = SessionFixture::new("");
    for parse in ["BEGIN", ""] {
        let mut sync_group = parse_bind_execute("S_1", parse);
        sync_group.truncate(sync_group.len() - SYNC.len());
        sync_group.extend(parse_bind_execute("", "SELECT 1"));
        fixture.client_sends(&sync_group);
        assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "P", "B", "E", "S"]);
        complete_first_read(&mut fixture, STANDBY);
        fixture.run_query("COMMIT", STANDBY, "COMMIT", TxStatus::Idle);
    }
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
}

#[test]
fn write_in_the_sync_group_of_begin_goes_to_the_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&begin_with("BEGIN", "INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(PRIMARY), ["+ BEGIN", "P", "B", "E", "S"]);
    complete_first_read(&mut fixture, PRIMARY);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

#[test]
fn begin_that_cannot_be_deferred_keeps_reads_on_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&begin_with("BEGIN READ WRITE", "SELECT 1"));
    // The client's own BEGIN, which looks like that of pgbalancer.
    assert_eq!(fixture.sent_to(PRIMARY), ["+ BEGIN READ WRITE", "P", "B", "E", "S"]);
    let mut answer = extended_response(true, TxStatus::InTransaction);
    answer.truncate(answer.len() - 6);
    answer.extend(extended_response(true, TxStatus::InTransaction));
    fixture.node_sends(PRIMARY, &answer);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Returns the node of a read after one that only the primary can serve.
fn node_after_catalog_read(conf: &str, begin: &str) -> usize {
    let mut fixture = SessionFixture::new(conf);
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query(CATALOG_READ, PRIMARY, "SELECT 1", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1"));
    if fixture.has_connection(STANDBY) && !fixture.sent_to(STANDBY).is_empty() { STANDBY } else { PRIMARY }
}

#[test]
fn reads_stay_on_primary_after_a_read_there() {
    let repeatable_read = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    for (conf, begin, node) in [
        ("", "BEGIN", PRIMARY),
        ("disable_load_balance_on_write = off", "BEGIN", PRIMARY),
        ("", repeatable_read, PRIMARY),
        ("statement_level_load_balance = on", "BEGIN", PRIMARY),
        ("disable_load_balance_on_write = dml_adaptive", "BEGIN", STANDBY),
        ("pgpool_quirks = on", "BEGIN", STANDBY),
    ] {
        assert_eq!(node_after_catalog_read(conf, begin), node, "{conf} {begin}");
    }
}

#[test]
fn setting_does_not_move_the_reads_of_a_snapshot() {
    for (begin, node) in [("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", STANDBY), ("BEGIN", PRIMARY)] {
        let mut fixture = SessionFixture::new("");
        fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::InTransaction);
        fixture.run_query("SET LOCAL a.x TO 1", PRIMARY, "SET", TxStatus::InTransaction);
        fixture.client_sends(&query("SELECT 2"));
        let first = if node == STANDBY { "Q SET LOCAL a.x TO 1" } else { "Q SELECT 2" };
        assert_eq!(fixture.sent_to(node), [first], "{begin}");
    }
}

#[test]
fn rollback_to_before_a_read_keeps_the_transaction() {
    let mut fixture = SessionFixture::new("disable_load_balance_on_write = off");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("SAVEPOINT a", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    fixture.sent_to(STANDBY);
    fixture.run_query("ROLLBACK TO a; SELECT 1", PRIMARY, "SELECT 1", TxStatus::InTransaction);
    assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK"]);
    fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
}

#[test]
fn open_transaction_is_aborted_before_the_next_client() {
    for sql in ["SELECT 1", "INSERT INTO t VALUES (1)"] {
        let mut fixture = SessionFixture::new("");
        let node = if sql == "SELECT 1" { STANDBY } else { PRIMARY };
        fixture.run_query(sql, node, "X", TxStatus::Idle);
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.run_query(sql, node, "X", TxStatus::InTransaction);
        let conn = fixture.conn(node);
        fixture.client_sends(b"X\0\0\0\x04");
        let sent = fixture.wire.sent.remove(&conn).unwrap_or_default();
        assert_eq!(super::fixture::format_messages(&sent, true), ["Q ABORT"], "{sql}");
    }
}

#[test]
fn set_transaction_reaches_a_node_that_knows_of_the_reads() {
    for (sql, is_reported) in [
        ("SET TRANSACTION READ WRITE", true),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", true),
        ("SET transaction_read_only = off", true),
        ("SET TRANSACTION READ ONLY", false),
    ] {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&begin_with("BEGIN READ ONLY", "SELECT 1"));
        complete_first_read(&mut fixture, STANDBY);
        fixture.client_sends(&query(sql));
        let sent = fixture.sent_to(PRIMARY);
        let internal: &[&str] = if is_reported { &["P", "B", "E"] } else { &[] };
        assert_eq!((&*sent[0], &sent[1..sent.len() - 1]), ("+ BEGIN READ ONLY", &*to_strings(internal)));
        assert_eq!(sent.last(), Some(&format!("Q {sql}")));
    }
}

#[test]
fn modes_set_after_show_apply_to_later_reads() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SHOW work_mem", STANDBY, "SHOW", TxStatus::Idle);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("SHOW work_mem", STANDBY, "SHOW", TxStatus::InTransaction);
    let sql = "SET TRANSACTION READ ONLY, ISOLATION LEVEL REPEATABLE READ";
    fixture.client_sends(&query(sql));
    assert_eq!(fixture.sent_to(PRIMARY), ["+ BEGIN".to_owned(), format!("Q {sql}")]);
    fixture.node_sends(PRIMARY, BEGIN_RESPONSE);
    fixture.node_sends(PRIMARY, &complete("SET", TxStatus::InTransaction));
    assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK"]);
    fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
    fixture.client_sends(&query("SELECT 1"));
    let begin = "+ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    assert_eq!(fixture.sent_to(STANDBY), [begin, "Q SELECT 1"]);
}

#[test]
fn transaction_time_comes_from_the_node_that_writes() {
    for (begin, node) in [("BEGIN", PRIMARY), ("BEGIN READ ONLY", STANDBY)] {
        let mut fixture = SessionFixture::new("");
        let sql = "SELECT CURRENT_TIMESTAMP";
        fixture.run_query(sql, STANDBY, "SELECT 1", TxStatus::Idle);
        fixture.run_query(sql, STANDBY, "SELECT 1", TxStatus::Idle);
        fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.run_query(sql, node, "SELECT 1", TxStatus::InTransaction);
    }
}

#[test]
fn time_is_refused_after_a_read_without_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&begin_with("BEGIN", "SELECT 1"));
    complete_first_read(&mut fixture, STANDBY);
    fixture.start_failover();
    fixture.run_query("SELECT * FROM t", STANDBY, "SELECT 1", TxStatus::InTransaction);
    fixture.promote();
    fixture.client_sends(&query("SELECT now()"));
    assert_eq!(fixture.client_got(), ["E 40001", "Z E"]);
}

#[test]
fn empty_sync_group_after_begin_reports_the_transaction() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = Vec::new();
    frontend::put_parse(&mut sync_group, b"", b"BEGIN", &[]);
    frontend::put_bind(&mut sync_group, b"", b"");
    frontend::put_describe(&mut sync_group, b'P', b"");
    frontend::put_execute(&mut sync_group, b"");
    frontend::put_sync(&mut sync_group);
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.client_got(), ["1", "2", "n", "C", "Z T"]);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
}
