//! Tests of session behaviour over a fake transport.

mod cancelled_commit;
mod catalog_locks;
mod catalog_waits;
mod connection_loss;
mod dormant;
mod fake_server;
mod fast_path;
mod fixture;
mod forced_waits;
mod known_types;
mod long_pipelines;
mod memcached_fetch;
mod pause;
mod primary_search;
mod process_id;
mod random_messages;
mod regressions;
mod replicated_requests;
mod reported_settings;
mod sequence_holds;
mod server_crashes;
mod statement_names;
mod streamed_messages;
mod strict_reads;
mod suspect_nodes;
mod time_limits;
mod transaction_reads;
mod unparsed;
mod walsender;

use crate::session::SessionEvent;
use base::wire::backend::BEGIN_RESPONSE;
use fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};

use base::wire::backend::{
    TxStatus, put_bind_complete, put_close_complete, put_command_complete, put_parse_complete, put_ready,
};
use base::wire::frontend;

const NO_MESSAGES: [&str; 0] = [];

const SYNC: &[u8] = b"S\0\0\0\x04";
const FLUSH: &[u8] = b"H\0\0\0\x04";

fn parse(name: &str, sql: &str) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_parse(&mut out, name.as_bytes(), sql.as_bytes(), &[]);
    out
}

fn parse_bind_execute(name: &str, sql: &str) -> Vec<u8> {
    let mut out = Vec::new();
    if !sql.is_empty() {
        frontend::put_parse(&mut out, name.as_bytes(), sql.as_bytes(), &[0, 0]);
    }
    bind(&mut out, name);
    out.extend_from_slice(b"E\0\0\0\x09\0\0\0\0\0");
    frontend::put_sync(&mut out);
    out
}

fn bind(out: &mut Vec<u8>, statement: &str) {
    bind_portal(out, "", statement);
}

fn bind_portal(out: &mut Vec<u8>, portal: &str, statement: &str) {
    let mut body = portal.as_bytes().to_vec();
    body.push(0);
    body.extend_from_slice(statement.as_bytes());
    body.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0]);
    out.push(b'B');
    out.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
    out.extend_from_slice(&body);
}

/// Returns a Bind of the unnamed statement, with one value of this length.
fn long_bind(length: usize) -> Vec<u8> {
    let parameters =
        [&[0, 0, 0, 1][..], &(length as u32).to_be_bytes(), &vec![b'x'; length], &[0, 0]].concat();
    let mut out = Vec::new();
    frontend::put_bind_raw(&mut out, b"", &parameters);
    out
}

fn extended_response(parse: bool, status: TxStatus) -> Vec<u8> {
    let mut out = Vec::new();
    if parse {
        put_parse_complete(&mut out);
    }
    put_bind_complete(&mut out);
    out.extend_from_slice(&complete("SELECT 0", status));
    out
}

/// Leaves the session in a transaction that has failed on the standby.
fn fail_on_the_standby(fixture: &mut SessionFixture) {
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    assert_eq!(fixture.client_got(), ["E 22012", "Z E"]);
    fixture.sent_to(STANDBY);
}

#[test]
fn client_gets_the_primarys_parameters_at_startup() {
    let mut fixture = SessionFixture::without_login("");
    let mut packet = Vec::new();
    frontend::put_startup(&mut packet, base::wire::PROTOCOL_3_0, &[("user", "u")]);
    fixture.client_sends(&packet);
    assert_eq!(fixture.client_got(), ["R", "S", "K", "Z I"]);
}

#[test]
fn reads_go_to_the_standby_and_writes_to_the_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn statement_after_failed_transaction_runs_on_primary() {
    for (end, conf) in [("ROLLBACK", ""), ("COMMIT", ""), ("COMMIT", "pgpool_quirks = on")] {
        let mut fixture = SessionFixture::new(conf);
        fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
        fail_on_the_standby(&mut fixture);
        let sql = format!("{end}; DROP TABLE t");
        fixture.client_sends(&query(&sql));
        // The transaction has not failed on the primary, where COMMIT would commit it.
        let [.., fails, runs] = &fixture.sent_to(PRIMARY)[..] else { panic!("{sql}") };
        assert!(fails.starts_with("Q ROLLBACK TO"), "{fails}");
        assert_eq!(*runs, format!("Q {sql}"));
        if conf.is_empty() {
            // BEGIN had not been sent to it before.
            fixture.node_sends(PRIMARY, BEGIN_RESPONSE);
        }
        fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
        assert_eq!(fixture.client_got(), NO_MESSAGES);
        let mut answer = complete("ROLLBACK", TxStatus::Idle);
        answer.truncate(answer.len() - 6);
        answer.extend(complete("DROP TABLE", TxStatus::Idle));
        fixture.node_sends(PRIMARY, &answer);
        assert_eq!(fixture.client_got(), ["C", "C", "Z I"]);
        assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK"]);
        fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
        assert!(fixture.session.is_idle());
    }
}

#[test]
fn console_error_fails_the_transaction() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("SAVEPOINT s", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture.client_sends(&query("PGPOOL SET no_such_parameter TO 1"));
    assert_eq!(fixture.client_got().last().map(String::as_str), Some("Z E"));
    assert!(fixture.sent_to(PRIMARY)[0].starts_with("Q ROLLBACK TO"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.run_query("ROLLBACK TO s", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    // If BEGIN has not been sent to any server, the error stays local.
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("PGPOOL SET no_such_parameter TO 1"));
    fixture.client_sends(&query("SELECT 1"));
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.client_got()[1..], ["Z E", "E 25P02", "Z E", "C", "Z I"]);
    assert_eq!((fixture.sent_to(PRIMARY), fixture.sent_to(STANDBY)), (vec![], vec![]));
}

#[test]
fn node_joins_transaction_at_first_read_and_ends_with_it() {
    let mut fixture = SessionFixture::new("");
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), [&*format!("+ {begin}"), "Q SELECT 1"]);
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["C", "Z T"]);
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    assert_eq!(fixture.sent_to(STANDBY), ["Q COMMIT"]);
}

#[test]
fn after_a_write_the_transaction_reads_from_the_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("UPDATE t SET a = 1", PRIMARY, "UPDATE 1", TxStatus::InTransaction);
    fixture.run_query("SELECT 1", PRIMARY, "SELECT 1", TxStatus::InTransaction);
    fixture.run_query("SAVEPOINT s", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture.run_query("ROLLBACK TO s", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

#[test]
fn failure_on_the_standby_fails_the_transaction_everywhere() {
    let mut fixture = SessionFixture::new("");
    fail_on_the_standby(&mut fixture);
    // The failed node itself sends the error for further statements.
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q INSERT INTO t VALUES (1)"]);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q COMMIT"]);
    fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q ROLLBACK"]);
    fixture.node_sends(PRIMARY, &complete("ROLLBACK", TxStatus::Idle));
    fixture.run_query("INSERT INTO t VALUES (2)", PRIMARY, "INSERT 0 1", TxStatus::Idle);
}

#[test]
fn duplicate_statement_name_is_rejected_on_every_node() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.client_sends(&parse_bind_execute("s", "INSERT INTO t VALUES (1)"));
    let conn = fixture.conn(PRIMARY);
    let mut taken = Vec::new();
    frontend::put_parse(&mut taken, b"s", b"", &[0, 0]);
    assert!(fixture.wire.sent[&conn].starts_with(&taken));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "P", "B", "E", "S"]);
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    answer.extend(error(TxStatus::Idle));
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_sends(&query("INSERT INTO t VALUES (2)"));
    assert_eq!(fixture.sent_to(PRIMARY), ["C", "Q INSERT INTO t VALUES (2)"]);
}

#[test]
fn setting_is_reverted_by_rollback_seen_only_in_the_tag() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("BEGIN; SET a.x TO 1; EXECUTE the_end"));
    let mut answer = Vec::new();
    for tag in ["BEGIN", "SET"] {
        put_command_complete(&mut answer, tag);
    }
    answer.extend(complete("ROLLBACK", TxStatus::Idle));
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
}

#[test]
fn setting_of_prepared_statement_is_replayed_as_its_text() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&[&parse("s", "SET a.x TO 1"), SYNC].concat());
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(PRIMARY, &answer);
    fixture.run_query("EXECUTE s", PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY)[0], "Q SET a.x TO 1");
}

#[test]
fn split_request_is_routed_only_with_its_execute() {
    let request = parse_bind_execute("", "SELECT 1");
    for cut in 1..request.len() - SYNC.len() {
        let mut fixture = SessionFixture::new("");
        fixture.client_sends(&request[..cut]);
        assert_eq!(fixture.sent_to(STANDBY), NO_MESSAGES, "{cut}");
        fixture.client_sends(&request[cut..]);
        assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"], "{cut}");
    }
}

#[test]
fn bind_below_the_limit_is_routed_with_all_its_values() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&[&parse("", "SELECT $1"), FLUSH].concat());
    assert_eq!(fixture.sent_to(STANDBY), ["P", "H"]);
    let bind = long_bind(100_000);
    let (begin, end) = bind.split_at(90_000);
    fixture.client_sends(begin);
    assert_eq!(fixture.sent_to(STANDBY), NO_MESSAGES);
    fixture.client_sends(&[end, SYNC].concat());
    assert_eq!(fixture.sent_to(STANDBY), ["B", "S"]);
}

#[test]
fn skipped_sync_group_keeps_the_next_unnamed_statement() {
    let mut fixture = SessionFixture::new("load_balance_mode = off");
    let failing = [parse("s", "SELECT 1/0"), parse_bind_execute("", "SELECT 1")].concat();
    fixture.client_sends(&[failing, parse("", "SELECT 1"), FLUSH.to_vec()].concat());
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "P", "B", "E", "S", "P", "H"]);
    fixture.node_sends(PRIMARY, &error(TxStatus::Idle));
    fixture.client_sends(&parse_bind_execute("", ""));
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "E", "S"]);
}

#[test]
fn skipped_close_does_not_restore_replaced_statement() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    let mut close = Vec::new();
    frontend::put_parse(&mut close, b"s", b"SELECT 1/0", &[]);
    frontend::put_close(&mut close, b'S', b"");
    frontend::put_sync(&mut close);
    fixture.client_sends(&close);
    fixture.client_sends(&parse_bind_execute("", "SELECT 2"));
    fixture.sent_to(STANDBY);
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
    let text = fixture.state().prepared().statements().get(b"").map(|prepared| prepared.text().to_vec());
    assert_eq!(text.as_deref(), Some(b"SELECT 2".as_slice()));
}

#[test]
fn preparing_rollback_to_keeps_transaction_failed() {
    let mut fixture = SessionFixture::new("");
    fail_on_the_standby(&mut fixture);
    fixture.client_sends(&[&parse("s", "ROLLBACK TO a"), SYNC].concat());
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "S"]);
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    put_ready(&mut answer, TxStatus::InTransaction);
    fixture.node_sends(PRIMARY, &answer);
    assert_eq!(fixture.client_got(), ["1", "Z E"]);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
}

#[test]
fn rollback_to_savepoint_makes_failed_standby_usable() {
    let mut fixture = SessionFixture::new("disable_load_balance_on_write = 'off'");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("SAVEPOINT s", PRIMARY, "SAVEPOINT", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    fixture.sent_to(STANDBY);
    fixture.run_query("ROLLBACK TO s", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK"]);
    fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
    fixture.client_sends(&query("SELECT 2"));
    assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "Q SELECT 2"]);
}

#[test]
fn transaction_begun_in_multi_statement_stays_on_primary() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN; SELECT 1", PRIMARY, "SELECT 1", TxStatus::InTransaction);
    fixture.run_query("SELECT 2", PRIMARY, "SELECT 1", TxStatus::InTransaction);
}

#[test]
fn settings_reach_the_standby_before_its_next_statement() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET search_path TO a", PRIMARY, "SET", TxStatus::Idle);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET search_path TO a"]);
    fixture.node_sends(STANDBY, &complete("SET", TxStatus::Idle));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SELECT 1"]);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
    // Only once.
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn statement_is_prepared_on_primary_before_use_there() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.client_sends(&parse_bind_execute("s", ""));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::InTransaction));
    assert_eq!(fixture.client_got(), ["2", "C", "Z T"]);
}

#[test]
fn sync_groups_to_one_node_are_pipelined() {
    let mut fixture = SessionFixture::new("");
    let mut two = parse_bind_execute("", "SELECT 1");
    two.extend(parse_bind_execute("", "SELECT 2"));
    two.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&two);
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S", "P", "B", "E", "S"]);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
}

#[test]
fn sync_group_moves_to_the_primary_when_it_writes() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse_bind_execute("", "SELECT 1");
    sync_group.truncate(sync_group.len() - 5);
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C"]);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "C", "Z I"]);
}

#[test]
fn error_before_the_move_ends_the_sync_group() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = parse_bind_execute("", "SELECT 1/0");
    sync_group.truncate(sync_group.len() - 5);
    sync_group.extend(parse_bind_execute("", "INSERT INTO t VALUES (1)"));
    fixture.client_sends(&sync_group);
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["E 22012", "Z I"]);
    assert_eq!(fixture.sent_to(PRIMARY), NO_MESSAGES);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn extended_begin_and_commit_are_tracked() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("", "BEGIN READ WRITE"));
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::InTransaction));
    fixture.client_sends(&parse_bind_execute("", "SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "P", "B", "E", "S"]);
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::InTransaction));
    fixture.client_sends(&parse_bind_execute("", "COMMIT"));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    assert_eq!(fixture.sent_to(STANDBY), ["Q COMMIT"]);
}

#[test]
fn sync_sent_ahead_of_copy_data_has_no_response() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("", "COPY t FROM STDIN"));
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    put_bind_complete(&mut answer);
    answer.extend_from_slice(b"G\0\0\0\x07\0\0\0");
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_sends(b"d\0\0\0\x05x");
    fixture.client_sends(b"c\0\0\0\x04S\0\0\0\x04");
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S", "d", "c", "S"]);
    fixture.node_sends(PRIMARY, &complete("COPY 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["1", "2", "G", "C", "Z I"]);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn close_of_a_statement_is_answered_once() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.client_got();
    let mut out = Vec::new();
    frontend::put_close(&mut out, b'S', b"s");
    frontend::put_sync(&mut out);
    fixture.client_sends(&out);
    let mut answer = Vec::new();
    put_close_complete(&mut answer);
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(STANDBY, &answer);
    assert_eq!(fixture.client_got(), ["3", "Z I"]);
}

#[test]
fn loss_of_idle_standby_is_unnoticed() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn slow_client_pauses_reading_from_the_server() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.wire.queued_bytes.insert(fixture.client.conn(), 1 << 20);
    fixture.node_sends(STANDBY, b"D\0\0\0\x06\0\0");
    let conn = fixture.conn(STANDBY);
    assert_eq!(fixture.wire.paused, [conn]);
    fixture.wire.queued_bytes.clear();
    fixture.step(|session, ctx| session.on_client_drained(ctx));
    assert!(fixture.wire.paused.is_empty());
}

#[test]
fn huge_row_is_streamed() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    fixture.node_sends(STANDBY, b"D\x3f\xff\xff\xff\0\x01");
    assert_eq!(fixture.client_bytes(), b"D\x3f\xff\xff\xff\0\x01");
    fixture.node_sends(STANDBY, &[7; 1000]);
    assert_eq!(fixture.client_bytes(), [7; 1000]);
}

#[test]
fn fragmented_responses_are_forwarded_completely() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    let mut answer = b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0".to_vec();
    answer.extend(complete("SELECT 1", TxStatus::Idle));
    for byte in answer {
        fixture.node_sends(STANDBY, &[byte]);
    }
    assert_eq!(fixture.client_got(), ["T", "D", "C", "Z I"]);
}

#[test]
fn fragmented_requests_are_forwarded_completely() {
    let mut fixture = SessionFixture::new("");
    for byte in parse_bind_execute("", "SELECT 1") {
        fixture.client_sends(&[byte]);
    }
    assert_eq!(fixture.sent_to(STANDBY), ["P", "B", "E", "S"]);
}

#[test]
fn invalid_message_type_ends_the_session() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(b"!\0\0\0\x04");
    assert_eq!(fixture.client_got(), ["E 08P01"]);
    assert!(fixture.client.is_closed());
}

#[test]
fn cancel_request_is_passed_to_the_worker() {
    let mut fixture = SessionFixture::without_login("");
    let mut packet = Vec::new();
    frontend::put_cancel(&mut packet, 7, b"abcd");
    fixture.client_sends(&packet);
    assert_eq!(fixture.take_tasks().len(), 1);
    assert!(!fixture.client.is_closed(), "the client waits until the request was sent");
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    assert!(fixture.client.is_closed());
}

#[test]
fn connection_is_reset_before_the_next_client() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    let conn = fixture.conn(STANDBY);
    fixture.client_sends(b"X\0\0\0\x04");
    let sent = fixture.wire.sent.remove(&conn).unwrap();
    assert_eq!(sent, query("DISCARD ALL"));
    assert!(!fixture.wire.closed.contains(&conn));
}

/// The primary has only supplied the startup parameters, all statements went to the standby.
#[test]
fn unused_connection_is_not_reset() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    let conn = fixture.conn(PRIMARY);
    fixture.wire.sent.clear();
    fixture.client_sends(b"X\0\0\0\x04");
    assert!(!fixture.wire.sent.contains_key(&conn) && !fixture.wire.closed.contains(&conn));
    assert!(
        fixture
            .pool
            .slots()
            .any(|(_, backend)| backend.conn == conn && matches!(backend.phase, crate::pool::Phase::Idle))
    );
}

#[test]
fn connection_with_unfinished_statement_is_closed() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("SELECT 1"));
    let conn = fixture.conn(STANDBY);
    fixture.step(|session, ctx| session.on_client_closed(ctx));
    assert!(fixture.wire.sent[&conn].ends_with(b"X\0\0\0\x04"), "the server closes it after the statement");
    // This server ignores the cancel request, too.
    fixture.shared.now += super::limits::CANCEL_TIMEOUT;
    fixture.step(|session, ctx| session.tick(ctx, ctx.shared.now));
    assert!(fixture.wire.closed.contains(&conn) && fixture.client.is_closed());
}

#[test]
fn node_joining_a_transaction_gets_old_and_new_setting() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("SET a.x = 1", PRIMARY, "SET", TxStatus::Idle);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SET a.x = 2"));
    fixture.node_sends(PRIMARY, &complete("SET", TxStatus::InTransaction));
    std::rc::Rc::make_mut(&mut fixture.shared.common.routes).on_write = routing::route::OnWrite::Off;
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["Q SET a.x = 1", "+ BEGIN", "Q SET a.x = 2"]);
}

#[test]
fn chained_transaction_continues_on_primary_after_failure() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &error(TxStatus::Failed));
    fixture.run_query("ROLLBACK AND CHAIN", STANDBY, "ROLLBACK", TxStatus::InTransaction);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q ROLLBACK; BEGIN"]);
    fixture.node_sends(PRIMARY, &complete("ROLLBACK", TxStatus::InTransaction));
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
}

#[test]
fn only_the_primary_knows_chained_modes_after_its_error() {
    let mut fixture = SessionFixture::new("disable_load_balance_on_write = 'off'");
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    fixture.run_query(begin, PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("ROLLBACK AND CHAIN", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY)[0], format!("+ {begin}"));
    fixture.node_sends(STANDBY, BEGIN_RESPONSE);
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::InTransaction));
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    fixture.client_got();
    fixture.run_query("ROLLBACK AND CHAIN", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    fixture.sent_to(STANDBY);
    fixture.node_sends(STANDBY, &complete("ROLLBACK", TxStatus::Idle));
    fixture.client_sends(&query("SELECT 2"));
    assert_eq!([PRIMARY, STANDBY].map(|node| fixture.sent_to(node).len()), [1, 0]);
}

#[test]
fn begin_in_pipelined_sync_group_takes_effect_on_success() {
    let mut fixture = SessionFixture::new("");
    let mut out = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    out.extend(parse_bind_execute("", "BEGIN READ WRITE"));
    fixture.client_sends(&out);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "S", "P", "B", "E", "S"]);
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::Idle));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::InTransaction));
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(STANDBY), ["+ BEGIN", "Q SELECT 1"]);
}

#[test]
fn closed_statement_is_closed_elsewhere_before_name_reuse() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("s", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    let mut out = Vec::new();
    frontend::put_parse(&mut out, b"w", b"INSERT INTO t VALUES (1)", &[0, 0]);
    frontend::put_close(&mut out, b'S', b"s");
    frontend::put_sync(&mut out);
    fixture.client_sends(&out);
    fixture.sent_to(STANDBY);
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    put_close_complete(&mut answer);
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_sends(&parse_bind_execute("s", "SELECT 2"));
    assert_eq!(fixture.sent_to(STANDBY), ["C", "P", "B", "E", "S"]);
}

#[test]
fn open_sync_group_on_primary_is_not_ended_by_catalog_query() {
    let mut fixture = SessionFixture::new("");
    let mut out = parse_bind_execute("", "INSERT INTO t VALUES (1)");
    out.truncate(out.len() - 5);
    out.extend(parse_bind_execute("", "SELECT f()"));
    fixture.client_sends(&out);
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "B", "E", "P", "B", "E", "S"]);
}

#[test]
fn balanced_read_is_rerouted_when_conditions_change() {
    let mut fixture = SessionFixture::new("");

    let read = "SELECT x FROM t";
    let read_on_standby = |fixture: &mut SessionFixture| {
        for _ in 0..2 {
            fixture.run_query(read, STANDBY, "SELECT 0", TxStatus::Idle);
        }
    };

    read_on_standby(&mut fixture);
    // Another session has made the table unlogged.
    fixture.outdate_catalog();
    fixture.set_catalog(&routing::catalog::sketch::Sketch::default().unlogged_tables("t"));
    fixture.run_query(read, PRIMARY, "SELECT 0", TxStatus::Idle);
    fixture.outdate_catalog();
    fixture.set_catalog(&fixture::catalog());
    read_on_standby(&mut fixture);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    fixture.run_query(read, PRIMARY, "SELECT 1", TxStatus::InTransaction);
    fixture.run_query("ROLLBACK", PRIMARY, "ROLLBACK", TxStatus::Idle);
    read_on_standby(&mut fixture);
    fixture.run_query("CREATE TEMP TABLE t (x int)", PRIMARY, "CREATE TABLE", TxStatus::Idle);
    fixture.run_query(read, PRIMARY, "SELECT 0", TxStatus::Idle);
}

#[test]
fn failed_prepare_does_not_reserve_the_name() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&query("PREPARE q AS SELECT 1"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q PREPARE q AS SELECT 1"]);
    fixture.node_sends(PRIMARY, &error(TxStatus::Idle));
    fixture.client_sends(&query("PREPARE q AS INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q PREPARE q AS INSERT INTO t VALUES (1)"]);
}

#[test]
fn drop_reverted_by_an_error_is_forgotten() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("CREATE TEMP TABLE a (x int)", PRIMARY, "CREATE TABLE", TxStatus::Idle);
    fixture.client_sends(&query("DROP TABLE a; SELECT 1/0"));
    let mut answer = complete("DROP TABLE", TxStatus::Idle);
    answer.truncate(answer.len() - 6);
    answer.extend(error(TxStatus::Idle));
    fixture.sent_to(PRIMARY);
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_got();
    fixture.run_query("SELECT x FROM a", PRIMARY, "SELECT 0", TxStatus::Idle);
}

#[test]
fn skipped_close_keeps_the_statement_on_its_node() {
    let mut fixture = SessionFixture::new("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&parse_bind_execute("s", "INSERT INTO t VALUES (1)"));
    fixture.node_sends(PRIMARY, &extended_response(true, TxStatus::InTransaction));
    fixture.sent_to(PRIMARY);
    let mut failing = Vec::new();
    frontend::put_bind(&mut failing, b"", b"unknown");
    frontend::put_close(&mut failing, b'S', b"s");
    frontend::put_sync(&mut failing);
    fixture.client_sends(&failing);
    assert_eq!(fixture.sent_to(PRIMARY), ["B", "C", "S"]);
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    // Preparing it again would be rejected.
    let mut describe = Vec::new();
    frontend::put_describe(&mut describe, b'S', b"s");
    frontend::put_sync(&mut describe);
    fixture.client_sends(&describe);
    assert_eq!(fixture.sent_to(PRIMARY), ["D", "S"]);
}

#[test]
fn prepare_of_a_name_used_on_another_node_is_rejected() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("q", "SELECT 1"));
    fixture.node_sends(STANDBY, &extended_response(true, TxStatus::Idle));
    fixture.client_got();
    fixture.client_sends(&query("PREPARE q AS INSERT INTO t VALUES (1)"));
    // The primary gets the existing statement, so that it rejects the new one.
    assert_eq!(fixture.sent_to(PRIMARY), ["P", "S"]);
    let mut answer = Vec::new();
    put_parse_complete(&mut answer);
    put_ready(&mut answer, TxStatus::Idle);
    fixture.node_sends(PRIMARY, &answer);
    assert_eq!(fixture.client_got(), NO_MESSAGES);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q PREPARE q AS INSERT INTO t VALUES (1)"]);
}

#[test]
fn mutually_recursive_execute_is_harmless() {
    let mut fixture = SessionFixture::new("");
    fixture.client_sends(&parse_bind_execute("a", "EXECUTE b"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Idle));
    let mut out = Vec::new();
    frontend::put_parse(&mut out, b"a", b"EXECUTE b", &[0, 0]);
    frontend::put_parse(&mut out, b"b", b"EXECUTE a", &[0, 0]);
    fixture.client_sends(&out);
    fixture.client_sends(&parse_bind_execute("b", ""));
    assert_eq!(fixture.sent_to(PRIMARY).last().map(String::as_str), Some("S"));
}

#[test]
fn write_in_the_sync_group_of_begin_is_tracked() {
    let mut fixture = SessionFixture::new("");
    let mut sync_group = Vec::new();
    for sql in ["BEGIN READ WRITE", "INSERT INTO t VALUES (1)"] {
        let mut one = parse_bind_execute("", sql);
        // One Sync for both.
        one.truncate(one.len() - 5);
        sync_group.extend(one);
    }
    frontend::put_sync(&mut sync_group);
    fixture.client_sends(&sync_group);
    assert_eq!(fixture.sent_to(PRIMARY).last().map(String::as_str), Some("S"));
    let mut answer = Vec::new();
    for tag in ["BEGIN", "INSERT 0 1"] {
        put_parse_complete(&mut answer);
        put_bind_complete(&mut answer);
        base::wire::backend::put_command_complete(&mut answer, tag);
    }
    put_ready(&mut answer, TxStatus::InTransaction);
    fixture.node_sends(PRIMARY, &answer);
    fixture.client_sends(&query("SELECT 1"));
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 1"], "a standby does not have the uncommitted row");
}

#[test]
fn rollback_reverts_statements_before_begin_in_its_sync_group() {
    let mut fixture = SessionFixture::new("check_temp_table = trace");
    fixture.run_query("CREATE TEMP TABLE tmp (a int)", PRIMARY, "CREATE TABLE", TxStatus::Idle);
    let mut sync_group = parse_bind_execute("", "DROP TABLE tmp");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("", "BEGIN"));
    fixture.client_sends(&sync_group);
    let mut answer = extended_response(true, TxStatus::Idle);
    answer.truncate(answer.len() - 6);
    answer.extend(extended_response(true, TxStatus::InTransaction));
    fixture.node_sends(PRIMARY, &answer);
    fixture.run_query("ROLLBACK", PRIMARY, "ROLLBACK", TxStatus::Idle);
    fixture.run_query("SELECT * FROM tmp", PRIMARY, "SELECT 0", TxStatus::Idle);
}

/// Returns committed and aborted transactions, pool hits and pool misses of both nodes.
fn read_counters(fixture: &SessionFixture) -> [u64; 4] {
    let of = |node| fixture.shared.segment.counters.node_totals(node);
    let both = [of(PRIMARY), of(STANDBY)];
    let sum = |count: fn(&state::shm::Totals) -> u64| both.iter().map(count).sum::<u64>();
    [sum(|of| of.committed), sum(|of| of.aborted), sum(|of| of.pool_hits), sum(|of| of.pool_misses)]
}

#[test]
fn transactions_are_counted_by_their_ends() {
    let mut fixture = SessionFixture::new("");
    let ends = |fixture: &SessionFixture| read_counters(fixture)[..2].to_vec();
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    assert_eq!(ends(&fixture), [1, 0]);
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(ends(&fixture), [1, 1]);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", TxStatus::InTransaction);
    assert_eq!(ends(&fixture), [1, 1], "the transaction is still open");
    fixture.run_query("COMMIT", PRIMARY, "COMMIT", TxStatus::Idle);
    assert_eq!(ends(&fixture), [2, 1]);
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("ROLLBACK AND CHAIN", PRIMARY, "ROLLBACK", TxStatus::InTransaction);
    fixture.run_query("COMMIT AND CHAIN", PRIMARY, "COMMIT", TxStatus::InTransaction);
    assert_eq!(ends(&fixture), [3, 2]);
    // A transaction left open by the client is aborted.
    fixture.step(|session, ctx| session.on_client_closed(ctx));
    assert_eq!(ends(&fixture), [3, 3]);
}

#[test]
fn transaction_in_one_query_message_is_counted_once() {
    let mut fixture = SessionFixture::new("");
    let mut out = Vec::new();
    for tag in ["BEGIN", "INSERT 0 1"] {
        base::wire::backend::put_command_complete(&mut out, tag);
    }
    out.extend_from_slice(&complete("COMMIT", TxStatus::Idle));
    fixture.client_sends(&query("BEGIN; INSERT INTO t VALUES (1); COMMIT"));
    fixture.node_sends(PRIMARY, &out);
    assert_eq!(read_counters(&fixture)[..2], [1, 0]);
}

#[test]
fn pool_hits_and_misses_are_counted() {
    let mut fixture = SessionFixture::new("");
    assert_eq!(read_counters(&fixture)[2..], [0, 1], "the primary's, for the startup parameters");
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
    assert_eq!(read_counters(&fixture)[2..], [0, 2]);
}
