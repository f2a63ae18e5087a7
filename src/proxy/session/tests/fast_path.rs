//! Fast path: when it is used, and that clients see no difference.

use super::fixture::{PRIMARY, STANDBY, SessionFixture, complete, error, query};
use super::{SYNC, extended_response, parse_bind_execute};
use crate::session::handler::Handler;
use crate::session::node_choice::cached_route;
use base::wire::backend::{BEGIN_RESPONSE, TxStatus};

/// Returns a session that has run a read.
fn session_after_read(conf: &str) -> SessionFixture {
    let mut fixture = SessionFixture::new(conf);
    fixture.run_query("SELECT 1", STANDBY, "SELECT 1", TxStatus::Idle);
    fixture
}

/// True if the session would send the statement by its cached route.
fn is_cached(fixture: &mut SessionFixture, sql: &str) -> bool {
    let query = fixture.shared.parsed_queries.get(sql.as_bytes());
    let mut route = None;
    fixture.step(|session, ctx| route = cached_route(ctx, session.balanced().unwrap().core(), &query));
    route.is_some()
}

#[test]
fn cached_route_applies_only_without_special_session_state() {
    use TxStatus::{Idle, InTransaction};
    for (before, expected) in [
        (vec![("SELECT 2", STANDBY, Idle)], true),
        (vec![("INSERT INTO t VALUES (1)", PRIMARY, Idle)], true),
        (vec![("BEGIN", PRIMARY, InTransaction)], true),
        (vec![("BEGIN", PRIMARY, InTransaction), ("CREATE TABLE t (n int)", PRIMARY, InTransaction)], false),
        (vec![("BEGIN", PRIMARY, InTransaction), ("DO ''", PRIMARY, InTransaction)], false),
        (vec![("BEGIN", PRIMARY, InTransaction), ("COMMIT", PRIMARY, Idle)], true),
        (vec![("CREATE TEMP TABLE t (n int)", PRIMARY, Idle)], false),
        (vec![("SET default_transaction_isolation TO serializable", PRIMARY, Idle)], false),
    ] {
        let mut fixture = self::session_after_read("");
        for (sql, node, status) in &before {
            fixture.run_query(sql, *node, sql.split(' ').next().unwrap(), *status);
        }
        assert_eq!(is_cached(&mut fixture, "SELECT 1"), expected, "{before:?}");
    }
    assert!(!is_cached(&mut SessionFixture::new(""), "SELECT 1"), "the statement is new");
    for conf in ["log_statement = on", "log_min_duration_statement = 5", "log_backend_messages = terse"] {
        assert!(is_cached(&mut session_after_read(conf), "SELECT 1"), "{conf}");
    }
}

#[test]
fn fast_path_takes_reads_and_known_writes() {
    for (sql, node, taken) in [
        ("SELECT 2", STANDBY, true),
        ("INSERT INTO t VALUES (1)", PRIMARY, true),
        ("SELECT n FROM t FOR UPDATE", PRIMARY, true),
        ("TRUNCATE t", PRIMARY, false),
        ("VACUUM", PRIMARY, false),
    ] {
        let mut fixture = session_after_read("");
        fixture.run_query(sql, node, "X", TxStatus::Idle);
        assert_eq!(is_cached(&mut fixture, sql), taken, "{sql}");
        fixture.client_sends(&query(sql));
        assert_eq!(fixture.sent_to(node).last(), Some(&format!("Q {sql}")));
        fixture.client_sends(&query("SELECT 3"));
        fixture.node_sends(node, &complete("X", TxStatus::Idle));
        assert_eq!(fixture.client_got(), ["C", "Z I"], "{sql}");
    }
}

#[test]
fn fast_path_takes_sync_groups_of_prepared_statements() {
    let mut fixture = session_after_read("");
    let run = |fixture: &mut SessionFixture, name: &str, sql: &str, is_known: bool| {
        if !sql.is_empty() {
            assert_eq!(is_cached(fixture, sql), is_known, "{name} {sql}");
        }
        fixture.client_sends(&parse_bind_execute(name, sql));
        let parses = fixture.sent_to(STANDBY).first().is_some_and(|first| first == "P");
        assert_eq!(parses, !sql.is_empty());
        fixture.node_sends(STANDBY, &extended_response(parses, TxStatus::Idle));
        let got: &[&str] = if parses { &["1", "2", "C", "Z I"] } else { &["2", "C", "Z I"] };
        assert_eq!(fixture.client_got(), got);
        assert!(fixture.is_waiting_for_nothing());
    };
    run(&mut fixture, "", "SELECT 1 AS n2", false);
    run(&mut fixture, "", "SELECT 1 AS n2", true);
    run(&mut fixture, "", "", true);
    run(&mut fixture, "", "SELECT 1 AS n3", false);
    run(&mut fixture, "a", "SELECT 1 AS n4", false);
    run(&mut fixture, "a", "", true);
    // A simple query drops the unnamed statement.
    fixture.client_sends(&query("SELECT 5"));
    fixture.node_sends(STANDBY, &complete("SELECT 1", TxStatus::Idle));
    assert!(!fixture.state().prepared().statements().contains(b""));
    fixture.client_got();
    run(&mut fixture, "a", "", true);
}

#[test]
fn statement_is_forgotten_after_a_parse_error() {
    let mut fixture = session_after_read("");
    for answer in [extended_response(true, TxStatus::Idle), error(TxStatus::Idle)] {
        fixture.client_sends(&parse_bind_execute("", "SELECT 2"));
        fixture.node_sends(STANDBY, &answer);
    }
    assert!(!fixture.state().prepared().statements().contains(b""));
}

#[test]
fn fragmented_response_completes_the_fast_path() {
    let answer = complete("SELECT 1", TxStatus::Idle);
    for at in 1..answer.len() {
        let mut fixture = session_after_read("");
        fixture.client_sends(&query("SELECT 2"));
        let (begin, end) = answer.split_at(at);
        fixture.node_sends(STANDBY, begin);
        fixture.node_sends(STANDBY, end);
        assert_eq!(fixture.client_bytes(), answer, "{at}");
        assert!(fixture.is_waiting_for_nothing(), "{at}");
    }
}

#[test]
fn error_and_lost_connection_leave_the_fast_path() {
    let mut fixture = session_after_read("");
    fixture.client_sends(&query("SELECT 1/0"));
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["E 22012", "Z I"]);
    fixture.client_sends(&query("SELECT 2"));
    fixture.lose_connection(STANDBY);
    assert_eq!(fixture.sent_to(PRIMARY), ["Q SELECT 2"], "a read is replayed");
    fixture.node_sends(PRIMARY, &complete("SELECT 1", TxStatus::Idle));
    assert_eq!(fixture.client_got(), ["C", "Z I"]);
}

#[test]
fn transaction_reads_on_the_primary_after_its_first_write() {
    use TxStatus::{Idle, InTransaction};
    let mut fixture = session_after_read("");
    // In the second round, every statement that can use the fast path does.
    for round in 0..2 {
        fixture.client_sends(&query("BEGIN"));
        assert_eq!(
            (fixture.client_got(), fixture.sent_to(PRIMARY)),
            (vec!["C".into(), "Z T".into()], vec![])
        );
        for (sql, node, joins) in [
            ("SELECT 2", STANDBY, true),
            ("SELECT 2", STANDBY, false),
            ("UPDATE t SET n = 1", PRIMARY, true),
            ("SELECT 2", PRIMARY, false),
            ("UPDATE t SET n = 1", PRIMARY, false),
        ] {
            fixture.client_sends(&query(sql));
            let begin = if joins { BEGIN_RESPONSE } else { b"" };
            let sent = [joins.then(|| "+ BEGIN".to_owned()), Some(format!("Q {sql}"))];
            assert_eq!(fixture.sent_to(node), sent.into_iter().flatten().collect::<Vec<_>>(), "{round}");
            fixture.node_sends(node, &[begin, &complete("X", InTransaction)].concat());
            assert_eq!(fixture.client_got(), ["C", "Z T"], "{round} {sql}");
            assert!(is_cached(&mut fixture, sql), "{round} {sql}");
        }
        fixture.run_query("COMMIT", PRIMARY, "COMMIT", Idle);
        assert_eq!(fixture.sent_to(STANDBY), ["Q ROLLBACK"]);
        fixture.node_sends(STANDBY, &complete("ROLLBACK", Idle));
    }
}

#[test]
fn unused_primary_does_not_join_the_transaction() {
    use TxStatus::{Idle, InTransaction};
    let mut fixture = session_after_read("");
    for end in ["COMMIT", "ROLLBACK"] {
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", InTransaction);
        assert!(fixture.session.is_idle(), "BEGIN was not sent to any server");
        fixture.run_query("SELECT 2", STANDBY, "SELECT 1", InTransaction);
        assert!(!fixture.session.is_idle());
        fixture.run_query(end, STANDBY, end, Idle);
        assert!(fixture.session.is_idle());
        assert_eq!(fixture.sent_to(PRIMARY), Vec::<String>::new());
    }
    let mut as_pgpool = session_after_read("pgpool_quirks = on");
    as_pgpool.client_sends(&query("BEGIN"));
    assert_eq!(as_pgpool.sent_to(PRIMARY), ["Q BEGIN"]);
    // COMMIT of an empty transaction goes to the primary.
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", InTransaction);
    fixture.client_sends(&query("COMMIT"));
    assert_eq!(fixture.sent_to(PRIMARY), ["+ BEGIN", "Q COMMIT"]);
}

#[test]
fn empty_transaction_survives_the_loss_of_the_primary() {
    let mut fixture = session_after_read("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.lose_connection(PRIMARY);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::InTransaction);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    assert_eq!(fixture.client_got(), Vec::<String>::new(), "it waits for a connection");
}

#[test]
fn transaction_on_a_standby_restarts_after_its_promotion() {
    use TxStatus::{Idle, InTransaction};
    for reads in [0, 1] {
        let mut fixture = session_after_read("");
        fixture.run_query("INSERT INTO t VALUES (1)", PRIMARY, "INSERT 0 1", Idle);
        fixture.run_query("SELECT 2", STANDBY, "SELECT 1", Idle);
        fixture.run_query("BEGIN", PRIMARY, "BEGIN", InTransaction);
        fixture.run_query("SELECT 2", STANDBY, "SELECT 1", InTransaction);
        fixture.lose_connection(PRIMARY);
        fixture.promote();
        let anew = ["Q ROLLBACK".to_owned(), "+ BEGIN".to_owned()];
        for sql in ["SELECT 2", "INSERT INTO t VALUES (1)"].iter().skip(1 - reads) {
            fixture.client_sends(&query(sql));
            let sent = fixture.sent_to(STANDBY);
            let [begin @ .., last] = &sent[..] else { panic!("{sql} waits") };
            assert_eq!(*last, format!("Q {sql}"));
            if begin.is_empty() {
                assert!(reads > 0 && sql.starts_with("INSERT"));
            } else {
                assert_eq!(begin, anew);
                fixture.node_sends(STANDBY, &complete("ROLLBACK", Idle));
                fixture.node_sends(STANDBY, BEGIN_RESPONSE);
            }
            fixture.node_sends(STANDBY, &complete("X", InTransaction));
            assert_eq!(fixture.client_got(), ["C", "Z T"]);
        }
    }
}

#[test]
fn failure_of_a_delayed_begin_fails_the_transaction() {
    let mut fixture = session_after_read("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.client_sends(&query("INSERT INTO t VALUES (1)"));
    let mut answer = error(TxStatus::Idle);
    // The server skips the INSERT and waits for a Sync.
    answer.truncate(answer.len() - 6);
    fixture.node_sends(PRIMARY, &answer);
    fixture.assert_ended(&["E 08006"]);
}

#[test]
fn error_in_a_transaction_closes_the_fast_path() {
    let mut fixture = session_after_read("");
    fixture.run_query("BEGIN", PRIMARY, "BEGIN", TxStatus::InTransaction);
    fixture.run_query("UPDATE t SET n = 2", PRIMARY, "UPDATE 1", TxStatus::InTransaction);
    fixture.client_sends(&query("UPDATE t SET n = 1/0"));
    fixture.node_sends(PRIMARY, &error(TxStatus::Failed));
    assert_eq!(fixture.client_got(), ["E 22012", "Z E"]);
    assert!(!is_cached(&mut fixture, "SELECT 1"));
    fixture.run_query("ROLLBACK", PRIMARY, "ROLLBACK", TxStatus::Idle);
    fixture.run_query("SELECT 2", STANDBY, "SELECT 1", TxStatus::Idle);
}

#[test]
fn messages_after_an_error_in_a_sync_group_are_skipped() {
    let mut fixture = session_after_read("");
    for parses in [true, false] {
        fixture.client_sends(&parse_bind_execute("w", if parses { "INSERT INTO t VALUES (1)" } else { "" }));
        fixture.node_sends(PRIMARY, &extended_response(parses, TxStatus::Idle));
    }
    fixture.client_got();
    fixture.sent_to(PRIMARY);
    let mut sync_group = parse_bind_execute("", "SELECT 1/0");
    sync_group.truncate(sync_group.len() - SYNC.len());
    sync_group.extend(parse_bind_execute("w", ""));
    fixture.client_sends(&sync_group);
    assert_eq!(
        fixture.sent_to(STANDBY).last().map(String::as_str),
        Some("S"),
        "the write needs another node"
    );
    fixture.node_sends(STANDBY, &error(TxStatus::Idle));
    assert_eq!(
        (fixture.client_got(), fixture.sent_to(PRIMARY)),
        (vec!["E 22012".into(), "Z I".into()], vec![])
    );
}

/// A worker has thousands of idle sessions. What few of them need belongs in an `OnDemand` or a `Box`.
#[test]
fn session_that_only_reads_has_no_rare_components() {
    let mut fixture = session_after_read("");
    assert!(!fixture.state().is_unsettled() && fixture.state().prepared().used().is_none());
    assert!(!fixture.session.balanced().unwrap().has_rare_components());
    let size = size_of_val(&fixture.client) + size_of_val(&fixture.session);
    assert!(size <= 1176, "{size}");
}
