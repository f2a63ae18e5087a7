//! Regression tests for faults that left a client waiting or gave it a wrong result.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::{FLUSH, NO_MESSAGES, SYNC, bind, extended_response, parse, parse_bind_execute};
use base::net::HIGH_WATER;
use base::wire::backend::{BEGIN_RESPONSE, TxStatus, put_parse_complete, put_ready};
use routing::catalog::info_query::{InfoQuery, info_query_sql};

#[test]
fn mutually_recursive_execute_is_resolved_once() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("a", "EXECUTE b"));
    fixture.client_sends(&parse("b", "EXECUTE a"));
    let mut out = Vec::new();
    bind(&mut out, "a");
    fixture.client_sends(&[&out, FLUSH].concat());
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "P", "B", "H"]);
}

#[test]
fn position_query_is_repeated_if_its_connection_is_exchanged() {
    let mut fixture = SessionFixture::new("read_after_write = session");
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
    let position_query = [format!("Q {}", info_query_sql(&InfoQuery::InsertLsn))];
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(PRIMARY), position_query);
    fixture.step(|session, ctx| {
        session.with_core(|core| core.exchange_connection(ctx, PRIMARY));
        ctx.client.wake();
    });
    assert_eq!(fixture.sent_to(PRIMARY), position_query);
}

#[test]
fn query_after_an_error_in_its_sync_group_does_not_hang() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("", "BAD"));
    fixture.client_sends(&query("SELECT 1"));
    fixture.client_sends(SYNC);
    // After a Flush, the server sends the error; the query is skipped, and the Sync ends the sync group.
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "H"]);
    let error = error(TxStatus::Idle);
    let ready = b"Z\0\0\0\x05I";
    fixture.node_sends(PRIMARY, error.strip_suffix(ready).unwrap());
    assert_eq!(
        (fixture.client_got(), fixture.sent_to(PRIMARY)),
        (vec!["E 22012".to_owned()], vec!["S".to_owned()])
    );
    fixture.node_sends(PRIMARY, ready);
    assert_eq!(fixture.client_got(), ["Z I"]);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn error_in_one_sync_group_keeps_settings_of_the_next() {
    let mut fixture = SessionFixture::new("");
    let mut two = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    two.extend(parse_bind_execute("", "SET search_path TO a"));
    fixture.client_sends(&two);
    fixture.node_sends(PRIMARY, &error(TxStatus::Idle));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET search_path TO a"]);
}

#[test]
fn sync_group_on_primary_is_not_split_by_a_catalog_query() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("a", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&parse("b", "SELECT f(1)"));
    fixture.client_sends(SYNC);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "P", "S"]);
}

#[test]
fn connection_with_an_open_sync_group_is_not_reused() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("", "SELECT 1"));
    let mut out = Vec::new();
    bind(&mut out, "");
    fixture.client_sends(&[&out, FLUSH].concat());
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    fixture.node_sends(STANDBY, &answer);
    let conn = fixture.conn(STANDBY);
    fixture.client_sends(b"X\0\0\0\x04");
    // PostgreSQL reads the Terminate after it has handled the Bind.
    assert!(!fixture.client.is_closed());
    fixture.node_sends(STANDBY, b"2\0\0\0\x04");
    assert!(fixture.wire.closed.contains(&conn));
}

#[test]
fn console_results_wait_for_a_slow_client() {
    let mut fixture = SessionFixture::new("");
    fixture.wire.queued_bytes.insert(fixture.client.conn(), 2 * HIGH_WATER);
    fixture.client_sends(&query("SHOW POOL_STATUS"));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.wire.queued_bytes.clear();
    fixture.step(|session, ctx| session.on_client_drained(ctx));
    assert_eq!(fixture.client_got().last().map(String::as_str), Some("Z I"));
}

#[test]
fn long_message_waits_for_a_slow_server() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("", "INSERT INTO t VALUES ($1)"));
    fixture.sent_to(PRIMARY);
    fixture.client_sends(b"B\x3f\xff\xff\xff\0\0\0\0");
    let conn = fixture.conn(PRIMARY);
    fixture.wire.sent.remove(&conn);
    fixture.wire.queued_bytes.insert(conn, 2 * HIGH_WATER);
    fixture.client_sends(&vec![1; 100_000]);
    assert!(!fixture.wire.sent.contains_key(&conn));
    assert_eq!(fixture.wire.paused, [fixture.client.conn()]);
    fixture.wire.queued_bytes.clear();
    fixture.step(|_, ctx| ctx.client.wake());
    assert_eq!(fixture.wire.sent[&conn].len(), 100_000);
    assert!(fixture.wire.paused.is_empty());
}

#[test]
fn unterminated_name_is_not_buffered() {
    let mut fixture = SessionFixture::new("");
    let mut frame = b"P\x3f\xff\xff\xff".to_vec();
    frame.extend_from_slice(&[b'x'; 70_000]);
    fixture.client_sends(&frame);
    assert_eq!(fixture.client_got(), ["E 08P01"]);
}

#[test]
fn read_moves_to_primary_if_its_node_cannot_join() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!((fixture.client_got(), fixture.sent_to(PRIMARY)), (Vec::new(), vec!["Q SELECT 1".to_owned()]));
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
}

#[test]
fn rejected_setting_is_not_sent_to_the_primary_forever() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET search_path TO a", PRIMARY, "SET", TxStatus::Idle);
    fixture.lose_connection(PRIMARY);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["E 57P01"]);
}

#[test]
fn transaction_replaced_in_one_query_ends_on_the_standby() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
    fixture.sent_to(STANDBY);
    fixture.run_query("COMMIT; BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    assert_eq!(fixture.sent_to(STANDBY), ["Q COMMIT"]);
}

#[test]
fn copy_data_sent_before_copy_in_response_is_kept() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("COPY t FROM STDIN"));
    fixture.client_sends(b"d\0\0\0\x05xc\0\0\0\x04");
    assert_eq!(fixture.sent_to(PRIMARY), ["Q COPY t FROM STDIN", "d", "c"]);
    fixture.node_sends(PRIMARY, b"G\0\0\0\x07\0\0\0");
    fixture.node_sends(PRIMARY, &complete("COPY 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["G", "C", "Z I"]);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn sync_after_early_copy_data_is_awaited() {
    let mut fixture = SessionFixture::new("");
    let mut all = parse_bind_execute("", "COPY t FROM STDIN");
    all.truncate(all.len() - SYNC.len());
    all.extend_from_slice(b"d\0\0\0\x05xc\0\0\0\x04S\0\0\0\x04");
    fixture.client_sends(&all);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "d", "c", "S"]);
    let mut answer = extended_response(true, TxStatus::Idle);
    answer.truncate(10);
    answer.extend_from_slice(b"G\0\0\0\x07\0\0\0");
    fixture.node_sends(PRIMARY, &answer);
    fixture.node_sends(PRIMARY, &complete("COPY 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "G", "C", "Z I"]);
}

#[test]
fn name_closed_on_one_node_is_free_on_the_others() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&parse_bind_execute("s", ""));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::InTransaction));
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    fixture.client_sends(b"C\0\0\0\x07Ss\0S\0\0\0\x04");
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "S"]);
    let mut answer = b"3\0\0\0\x04".to_vec();
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(PRIMARY, &answer);
    fixture.sent_to(STANDBY);
    fixture.client_sends(&[&parse("s", "SELECT 2"), FLUSH].concat());
    assert_eq!(fixture.sent_to(STANDBY), ["C", "P", "H"]);
}

#[test]
fn sync_group_continues_on_primary_after_failed_transaction() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    let mut sync_group = parse_bind_execute("", "ROLLBACK");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.sent_to(PRIMARY);
    fixture.client_sends(&sync_group);
    let mut answer = b"1\0\0\0\x042\0\0\0\x04".to_vec();
    answer.extend(complete("ROLLBACK", TxStatus::Idle));
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q ROLLBACK", "P", "B", "E", "S"]);
}

#[test]
fn write_after_a_read_in_its_sync_group_goes_to_the_primary() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse_bind_execute("", "SELECT 1");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
}

#[test]
fn cancel_request_reaches_a_sync_group_without_sync() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse("", "SELECT 1"));
    fixture.client_sends(FLUSH);
    fixture.node_sends(STANDBY, b"1\0\0\0\x04");
    assert_eq!(fixture.cancel(), 1);
}

#[test]
fn cancel_ends_a_statement_that_waits_for_the_catalog() {
    let mut fixture = SessionFixture::new("");
    fixture.client_got();
    fixture.outdate_catalog();
    fixture.client_sends(&query("SELECT n FROM u"));
    assert_eq!(fixture.cancel(), 0);
    let reply = fixture.client_bytes();
    assert!(reply.windows(5).any(|code| code == b"57014") && reply.ends_with(b"Z\0\0\0\x05I"), "{reply:?}");
    // The next statement uses the result of the check, and is served.
    fixture.client_sends(&query("SELECT n FROM u"));
    assert!(fixture.sent_to(STANDBY).is_empty());
    fixture.set_catalog(&super::fixture::catalog());
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT n FROM u"]);
    assert!(fixture.client_got().is_empty());
    // A running statement is canceled on its server.
    assert_eq!(fixture.cancel(), 1);
}

#[test]
fn extended_statement_waiting_for_the_catalog_is_canceled() {
    let mut fixture = SessionFixture::new("");
    fixture.client_got();
    fixture.outdate_catalog();
    fixture.client_sends(&parse_bind_execute("", "SELECT n FROM u"));
    assert_eq!(fixture.cancel(), 0);
    fixture.set_catalog(&super::fixture::catalog());
    let reply = fixture.client_bytes();
    assert!(reply.windows(5).any(|code| code == b"57014") && reply.ends_with(b"Z\0\0\0\x05I"), "{reply:?}");
    assert!(fixture.sent_to(STANDBY).is_empty());
}

#[test]
fn prepared_statement_is_prepared_once_per_node() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("PREPARE a AS SELECT 1", PRIMARY, "PREPARE", TxStatus::Idle);
    fixture.client_sends(&parse_bind_execute("a", ""));
    // It is also prepared on the node that executes it.
    assert_eq!(fixture.sent_to(STANDBY), ["C", "P", "B", "E", "C", "C", "D", "H"]);
    let mut answer = Vec::new();
    base::wire::backend::put_close_complete(&mut answer);
    put_parse_complete(&mut answer);
    base::wire::backend::put_bind_complete(&mut answer);
    base::wire::backend::put_command_complete(&mut answer, "PREPARE");
    base::wire::backend::put_close_complete(&mut answer);
    base::wire::backend::put_close_complete(&mut answer);
    base::wire::backend::put_no_data(&mut answer);
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.sent_to(STANDBY), ["B", "E", "S"]);
    fixture.node_sends(STANDBY, &extended_response(false, TxStatus::Idle));
    // The node still has this version of the statement.
    fixture.client_sends(&parse_bind_execute("a", ""));
    assert_eq!(fixture.sent_to(STANDBY), ["B", "E", "S"]);
    fixture.node_sends(STANDBY, &extended_response(false, TxStatus::Idle));
    fixture.client_sends(b"C\0\0\0\x07Sa\0S\0\0\0\x04");
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "S"]);
}

#[test]
fn statement_not_preparable_on_standby_runs_on_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("PREPARE a AS SELECT 1", PRIMARY, "PREPARE", TxStatus::Idle);
    fixture.client_sends(&query("EXECUTE a"));
    assert_eq!(fixture.sent_to(STANDBY), ["C", "P", "B", "E", "C", "C", "D", "S"]);
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q EXECUTE a"]);
}

#[test]
fn statement_that_cannot_be_copied_is_executed_on_its_node() {
    let mut fixture = SessionFixture::new("");
    // With other settings on another node, its literals could have another meaning.
    let text = "SET DateStyle = 'German'; PREPARE a AS SELECT date '1.2.2020'";
    fixture.run_query(text, PRIMARY, "PREPARE", TxStatus::Idle);
    fixture.run_query("EXECUTE a", PRIMARY, "SELECT 1", TxStatus::Idle);
}

/// The routing of a statement parsed just before is reused, including whether it writes.
#[test]
fn write_is_tracked_after_reusing_its_routing() {
    for (sql, next) in [("INSERT INTO t VALUES (1)", PRIMARY), ("SELECT 1", STANDBY)] {
        let mut fixture = SessionFixture::new("");
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
        fixture.client_sends(&parse_bind_execute("", sql));
        if next == STANDBY {
            fixture.node_sends(STANDBY, BEGIN_RESPONSE);
        }
        fixture.node_sends(next, &extended_response(true, TxStatus::InTransaction));
        for node in [PRIMARY, STANDBY] {
            fixture.sent_to(node);
        }
        fixture.client_sends(&query("SELECT 2"));
        assert_eq!(fixture.sent_to(next), ["Q SELECT 2"], "{sql}");
    }
}

/// Completes all catalog queries with empty results.
fn complete_catalog_queries(fixture: &mut SessionFixture) {
    while fixture.sent_to(PRIMARY).first().is_some_and(|sent| sent.contains("pg_catalog")) {
        fixture.node_sends(PRIMARY, &complete("SELECT 0", TxStatus::Idle));
    }
}

#[test]
fn pipelined_writes_are_announced_when_completed() {
    let mut fixture = SessionFixture::new("read_after_write = global");
    let insert = |fixture: &mut SessionFixture| {
        fixture.client_sends(&parse_bind_execute("", "INSERT INTO a VALUES (1)"));
        complete_catalog_queries(fixture);
    };
    insert(&mut fixture);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    let before = fixture.shared.segment.commit_log.commits();
    insert(&mut fixture);
    insert(&mut fixture);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    let first = fixture.shared.segment.commit_log.commits();
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    let second = fixture.shared.segment.commit_log.commits();
    assert!(before < first && first < second, "{before} {first} {second}");
}

#[test]
fn transaction_pipelined_after_a_sync_group_reads_its_own_write() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    let mut sync_group = parse_bind_execute("", "BEGIN");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (2)"));
    fixture.client_sends(&sync_group);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    let mut answer = b"1\0\0\0\x042\0\0\0\x04C\0\0\0\x0aBEGIN\0".to_vec();
    answer.extend(extended_response(true, TxStatus::InTransaction));
    fixture.node_sends(PRIMARY, &answer);
    fixture.sent_to(PRIMARY);
    fixture.client_sends(&query("SELECT n FROM t"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT n FROM t"]);
}

#[test]
fn writes_of_execute_are_announced() {
    let unknown = "PREPARE p AS INSERT INTO a VALUES (1) WITH NEW SYNTAX";
    for (prepare, is_extended) in [
        ("PREPARE p AS INSERT INTO a VALUES (1)", false),
        ("PREPARE p AS INSERT INTO a VALUES (1)", true),
        (unknown, false),
        (unknown, true),
    ] {
        let mut fixture = SessionFixture::new("read_after_write = global");
        fixture.run_query(prepare, PRIMARY, "PREPARE", TxStatus::Idle);
        let before = fixture.shared.segment.commit_log.commits();
        let execute = if is_extended { parse_bind_execute("", "EXECUTE p") } else { query("EXECUTE p") };
        fixture.client_sends(&execute);
        complete_catalog_queries(&mut fixture);
        if is_extended {
            fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
        } else {
            fixture.node_sends(PRIMARY, &complete("INSERT 0 1", TxStatus::Idle));
        }
        assert!(fixture.shared.segment.commit_log.commits() > before, "{prepare}, extended: {is_extended}");
    }
}

#[test]
fn terminate_waits_for_the_response() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.client_sends(b"X\0\0\0\x04");
    assert!(!fixture.client.is_closed());
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    assert!(fixture.client.is_closed());
}

#[test]
fn end_of_input_waits_for_the_response() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    // A message that is cut off is dropped.
    fixture.client_sends(b"Q\0\0");
    fixture.step(|session, ctx| session.on_client_input_ended(ctx));
    // Makes a client that has disconnected completely report that.
    assert_eq!(fixture.client_got(), ["S"]);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    assert!(fixture.client.is_closed());
}
