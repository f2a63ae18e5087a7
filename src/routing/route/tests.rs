//! Tests of the routing rules as a table: text × session × configuration → target and reason.
//!
//! A row reads `target | reason`. Targets: `P` primary, `B` load balance node, `E` all nodes of the session,
//! `X` the node where the statement was prepared, `N` a certain node. The letter after it tells what the
//! statement counts as in write tracking: `s` no change of data, `w` writes the tables that it names, `W` may
//! write any table. `after 5`: the node must have replayed commit 5.

use super::config::CheckTemp;
use super::*;
use crate::catalog::effects::Declarations;
use crate::catalog::sketch::Sketch;
use sql::{Events, ParsedQuery, parse_query};
use state::config::RedirectTo;

fn choose(
    cluster: &ClusterView,
    config: &RouteConfig,
    preference: Option<Preference>,
    random: f64,
) -> Option<NodeId> {
    choose_balance_node(cluster, config, preference, random, &mut |random, may| {
        draw_by_weight(cluster, random, may)
    })
}

/// Returns the effects of a text. One that mentions `ask` has no facts.
fn effects(query: &ParsedQuery, text: &str, config: &RouteConfig) -> Effects {
    let effects = Sketch::default()
        .builtins(
            "f g now count max lower current_setting statement_timestamp pg_relation_size pg_walfile_name",
            's',
        )
        .builtins(
            "txid_current txid_current_if_assigned pg_current_xact_id pg_terminate_backend pg_cancel_backend",
            's',
        )
        .builtins("pg_my_temp_schema pg_backend_pid pg_listening_channels pg_stat_get_live_tuples", 's')
        .builtins("nextval setval random", 'v')
        .functions("my.txid_current my.pg_my_temp_schema my.pg_terminate_backend s.current_setting", 'i', "")
        .functions("vol s.vol vol_known", 'v', "EXECUTE q")
        .functions("reads", 's', "EXECUTE q")
        .functions("reads_late", 's', "TABLE late")
        .functions("reads_sequence", 's', "TABLE seq")
        .functions("hides_write", 's', "SELECT vol()")
        .tables("t u s.u one x.one s.two x.two late s.late orders pgbench_accounts s.pg_class")
        .tables("pg_catalog.pg_class pg_catalog.pg_stat_activity pg_catalog.pg_settings")
        .tables("wide")
        .trigger(Events::ROWS | Events::TRUNCATE, "SELECT vol()")
        .tables("wide_known")
        .trigger(Events::ROWS, "SELECT vol()")
        .unlogged_tables("unlogged s.unlogged")
        .sequences("seq")
        .guarded_table("guarded", "EXISTS (TABLE late)")
        .view("view_plain", "SELECT f(x) FROM t")
        .view("view_vol", "SELECT vol() FROM t")
        .view("view_random", "SELECT random()")
        .view("view_unl", "SELECT * FROM t, s.unlogged")
        .view("view_catalog", "SELECT * FROM pg_class")
        .view("view_lock", "SELECT * FROM t FOR SHARE")
        .view("view_view", "SELECT * FROM view_plain, view_unl")
        .view("view_self", "SELECT * FROM view_self")
        .effects(query, &config.declared);
    if text.contains("ask") { effects.without_facts() } else { effects }
}

/// Tables beginning with `late` were written recently, by commit 5 of 9.
struct TestWrites {
    all: bool,
}

impl RecentWrites for TestWrites {
    fn written_recently(&self, table: Option<TableId>) -> bool {
        table.map_or(self.all, |table| {
            ["public", "s"].iter().any(|schema| table == TableId::new(schema, "late"))
        })
    }

    fn required_commit(&self, effects: &Effects) -> u64 {
        if effects.reads_any {
            9
        } else if effects.relations.iter().any(|it| self.written_recently(Some(it.table))) {
            5
        } else {
            1
        }
    }
}

fn node(id: NodeId, weight: f64) -> NodeView {
    NodeView {
        id,
        usable: true,
        detached_by_operator: false,
        is_removed: false,
        weight,
        is_primary: id == 0,
        lag_bytes: Some(0),
        lag_micros: Some(0),
    }
}

fn cluster() -> ClusterView {
    ClusterView {
        nodes: vec![node(0, 1.0), node(1, 1.0), node(2, 2.0)],
        primary: Some(0),
        main: Some(0),
        ..ClusterView::default()
    }
}

fn idle<'a>() -> SessionView<'a> {
    SessionView {
        load_balance_node: Some(1),
        recent_writes: &TestWrites { all: false },
        node_of_process: &|pid| (pid == 7).then_some(2),
        ..SessionView::idle()
    }
}

/// Returns a session that differs from an idle one only in its history.
fn after<'a>(history: SessionHistory) -> SessionView<'a> {
    SessionView { history, ..idle() }
}

fn in_tx<'a>() -> SessionView<'a> {
    after(SessionHistory { in_transaction: true, ..idle().history })
}

fn wrote<'a>() -> SessionView<'a> {
    after(SessionHistory {
        tx_wrote: WriteKind::NamedTables,
        any_tx_wrote: true,
        session_wrote: true,
        ..in_tx().history
    })
}

fn show(decision: Decision) -> String {
    let route = match decision {
        Decision::Route(route) => route,
        Decision::QueryCatalog(info_query) => return format!("ask {info_query:?}").to_lowercase(),
    };
    let target = match route.target {
        Target::Primary => "P".to_owned(),
        Target::LoadBalanceNode => "B".to_owned(),
        Target::AllSessionNodes => "E".to_owned(),
        Target::Prepared(name) => format!("X {name}"),
        Target::Node(node) => format!("N{node}"),
        Target::Standby => "S".to_owned(),
    };
    let reason = route.reason.to_string();
    assert!(!reason.is_empty(), "{:?} has no text", route.reason);
    let write = match route.write {
        WriteKind::No => "",
        WriteKind::SessionState => " s",
        WriteKind::NamedTables => " w",
        WriteKind::AnyTable => " W",
    };
    let after =
        if route.required_commit > 0 { format!(" after {}", route.required_commit) } else { String::new() };
    format!("{target}{write}{after} | {reason}")
}

fn route_in(text: &str, session: &SessionView<'_>, cluster: &ClusterView, config: &RouteConfig) -> String {
    let query = parse_query(text);
    show(decide(&query, text.as_bytes(), session, cluster, config, &effects(&query, text, config)))
}

/// Checks all rows and reports all differences at once.
fn check(session: &SessionView<'_>, config: &RouteConfig, rows: &[(&str, &str)]) {
    let wrong: Vec<_> = rows
        .iter()
        .map(|(text, expected)| (text, route_in(text, session, &cluster(), config), expected))
        .filter(|(_, got, expected)| got != *expected)
        .map(|(text, got, expected)| format!("{text}\n     got {got}\n  wanted {expected}"))
        .collect();
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

fn with(change: impl FnOnce(&mut RouteConfig)) -> RouteConfig {
    let mut config = RouteConfig::default();
    change(&mut config);
    config
}

fn patterns(items: &[&str]) -> PatternList {
    PatternList::new(items).unwrap()
}

const NO_FACTS: &str = "P W | its tables and functions are not known now, so treated as a write";
const READ: &str = "B | read";
const LETTER: &str = "P w | does not begin like a read (allow_sql_comments is off)";
const MODIFIES: &str = "P w | changes data inside a query";
const LOCKS: &str = "P w | locks rows";
const CONTROL: &str = "E | transaction control";
const STATE: &str = "E s | changes the state of the session";
const REFUSED: &str = "P s | a standby refuses this setting";
const DDL: &str = "P w | DDL runs on the primary";
/// Needed there for EXPLAIN, CREATE TABLE AS and functions; other nodes prepare it before EXECUTE.
const PREPARE: &str = "P | PREPARE runs on the primary";
const DDL_OF_ANY: &str = "P W | DDL runs on the primary";
const SEVERAL: &str = "P | several statements in one query";
const SEVERAL_W: &str = "P w | several statements in one query";

#[test]
fn reads_outside_a_transaction() {
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            ("SELECT 1", READ),
            ("select 1", READ),
            ("  \n\tSELECT 1", READ),
            ("SELECT 1;", READ),
            ("(SELECT 1)", READ),
            ("TABLE t", READ),
            ("WITH c AS (SELECT 1) SELECT * FROM c", READ),
            ("SELECT * FROM t JOIN s.u USING (x) WHERE f(x) > 1", READ),
            ("SELECT 1 UNION SELECT 2 FROM t", READ),
            ("SELECT now(), count(*) FROM t", READ),
            ("SELECT 'x'::regclass", READ),
            ("SELECT 1 /* a comment inside */", READ),
            ("SELECT 1 -- behind", READ),
            ("SELECT * FROM t WHERE x = $1", READ),
            ("COPY t TO STDOUT", READ),
            ("COPY (SELECT f(x) FROM t) TO STDOUT", READ),
            ("SHOW work_mem", READ),
            ("SHOW TIME ZONE", READ),
            ("PREPARE p AS SELECT 1", PREPARE),
            ("  PREPARE p AS SELECT * FROM t", PREPARE),
            // pgpool-II's test of the text if allow_sql_comments is off.
            ("/*NO LOAD BALANCE*/ SELECT 1", LETTER),
            ("/* any comment */ SELECT 1", LETTER),
            ("-- any comment\nSELECT 1", LETTER),
            ("/*NO LOAD BALANCE*/ COPY t TO STDOUT", LETTER),
            ("/*NO LOAD BALANCE*/ PREPARE p AS SELECT 1", PREPARE),
            ("/*x*/ SHOW work_mem", LETTER),
            ("VALUES (1)", READ),
            ("/*x*/ VALUES (1)", LETTER),
            // Locks and writes inside queries.
            ("SELECT * FROM t FOR UPDATE", LOCKS),
            ("SELECT * FROM t FOR NO KEY UPDATE", LOCKS),
            ("SELECT * FROM t FOR SHARE", LOCKS),
            ("SELECT * FROM t FOR KEY SHARE SKIP LOCKED", LOCKS),
            ("SELECT * FROM (SELECT * FROM t FOR UPDATE) x", LOCKS),
            ("WITH c AS (SELECT * FROM t FOR SHARE) SELECT * FROM c", LOCKS),
            ("PREPARE p AS SELECT * FROM t FOR UPDATE", PREPARE),
            ("SELECT * INTO n FROM t", MODIFIES),
            ("SELECT * INTO TEMP n FROM t", MODIFIES),
            ("WITH c AS (INSERT INTO t VALUES (1) RETURNING *) SELECT * FROM c", MODIFIES),
            ("WITH c AS (UPDATE t SET x = 1 RETURNING *) SELECT * FROM c", MODIFIES),
            ("WITH c AS (DELETE FROM t RETURNING *) TABLE c", MODIFIES),
            ("COPY (DELETE FROM t RETURNING *) TO STDOUT", MODIFIES),
            // Empty queries.
            ("", "B | empty query"),
            (";", "B | empty query"),
            ("/* x */", "B | empty query"),
        ],
    );
}

#[test]
fn relations_only_on_primary_forbid_balancing() {
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            ("SELECT * FROM pg_class", "P | reads system catalog pg_class"),
            ("SELECT * FROM pg_catalog.pg_class", "P | reads system catalog pg_catalog.pg_class"),
            ("SELECT * FROM t, pg_stat_activity", "P | reads system catalog pg_stat_activity"),
            ("SELECT (SELECT relname FROM pg_class LIMIT 1)", "P | reads system catalog pg_class"),
            ("COPY pg_class TO STDOUT", "P | reads system catalog pg_class"),
            ("COPY (SELECT * FROM pg_class) TO STDOUT", "P | reads system catalog pg_class"),
            ("TABLE pg_settings", "P | reads system catalog pg_settings"),
            ("PREPARE p AS TABLE pg_class", PREPARE),
            ("SELECT * FROM s.pg_class", READ),
            ("SELECT * FROM pgbench_accounts", READ),
            ("WITH pg_class AS (SELECT 1) SELECT * FROM pg_class", READ),
            ("SELECT * FROM information_schema.tables", "P | reads system catalog information_schema.tables"),
            ("SELECT pg_relation_size('t')", READ),
            ("SELECT * FROM temp", "P | reads temporary table temp"),
            ("SELECT * FROM t WHERE x IN (TABLE temp)", "P | reads temporary table temp"),
            ("COPY temp TO STDOUT", "P | reads temporary table temp"),
            ("SELECT * FROM pg_temp.other", "P | reads temporary table pg_temp.other"),
            ("SELECT * FROM pg_temp_3.other", "P | reads temporary table pg_temp_3.other"),
            ("WITH temp AS (SELECT 1) SELECT * FROM temp", READ),
            ("SELECT * FROM unlogged", "P | reads unlogged table unlogged"),
            // On a standby the value may be up to 32 ahead.
            ("SELECT last_value FROM seq", "P | reads sequence seq"),
            ("SELECT * FROM t, s.unlogged", "P | reads unlogged table s.unlogged"),
            ("COPY unlogged TO STDOUT", "P | reads unlogged table unlogged"),
            ("SELECT * FROM pg_class, unlogged", "P | reads system catalog pg_class"),
            ("SELECT * FROM unlogged, pg_class", "P | reads unlogged table unlogged"),
        ],
    );
    check(
        &idle(),
        &with(|c| {
            c.check_temp = CheckTemp::None;
            c.check_unlogged = false;
        }),
        &[
            ("SELECT * FROM temp", READ),
            ("SELECT * FROM unlogged", READ),
            // It may be a view.
            ("SELECT * FROM ask", NO_FACTS),
            ("SELECT * FROM pg_temp.x", "P | reads temporary table pg_temp.x"),
        ],
    );
}

#[test]
fn views_are_checked_like_their_queries() {
    let row = |view: &str, expected: &str| (format!("SELECT * FROM {view}"), expected.to_owned());
    let rows = [
        row("view_plain", READ),
        row("view_self", READ),
        row("view_vol", "P W | view view_vol: function vol is volatile"),
        row("view_random", "P w | view view_random: function random is volatile"),
        row("view_unl", "P | view view_unl: reads unlogged table s.unlogged"),
        row("view_catalog", "P | view view_catalog: reads system catalog pg_class"),
        row("view_lock", "P | view view_lock: locks rows"),
        row("view_view", "P | view view_unl: reads unlogged table s.unlogged"),
        row("view_vol, view_unl", "P W | view view_unl: reads unlogged table s.unlogged"),
        (
            "COPY view_unl TO STDOUT".to_owned(),
            "P | view view_unl: reads unlogged table s.unlogged".to_owned(),
        ),
        (
            "COPY (TABLE view_vol) TO STDOUT".to_owned(),
            "P W | view view_vol: function vol is volatile".to_owned(),
        ),
    ];
    let rows: Vec<(&str, &str)> =
        rows.iter().map(|(text, expected)| (text.as_str(), expected.as_str())).collect();
    check(&idle(), &RouteConfig::default(), &rows);
    check(
        &idle(),
        &with(|c| c.check_unlogged = false),
        &[("TABLE view_unl", READ), ("TABLE unlogged", READ), ("TABLE view_vol", rows[2].1)],
    );
}

#[test]
fn unknown_temporary_tables_are_looked_up() {
    let unsure = || SessionView { mentions_temp: &|_| None, ..idle() };
    check(
        &unsure(),
        &RouteConfig::default(),
        &[
            ("TABLE temp", "P | reads temporary table temp"),
            ("TABLE t", "ask temporary"),
            ("SELECT ask() FROM ask_t", NO_FACTS),
            ("TABLE pg_class", "P | reads system catalog pg_class"),
            ("TABLE pg_temp.x", "P | reads temporary table pg_temp.x"),
        ],
    );
    check(&unsure(), &with(|c| c.check_temp = CheckTemp::Trace), &[("TABLE t", READ)]);
    check(&unsure(), &with(|c| c.check_temp = CheckTemp::None), &[("TABLE t", READ), ("TABLE temp", READ)]);
}

#[test]
fn functions_by_volatility() {
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            ("SELECT nextval('s')", "P w | function nextval is volatile"),
            ("SELECT NEXTVAL('s')", "P w | function nextval is volatile"),
            ("SELECT pg_catalog.nextval('s')", "P w | function pg_catalog.nextval is volatile"),
            ("SELECT s.vol(1)", "P W | function s.vol is volatile"),
            ("SELECT * FROM vol(1)", "P W | function vol is volatile"),
            ("SELECT * FROM t WHERE x = (SELECT vol())", "P W | function vol is volatile"),
            ("SELECT f(g(vol()))", "P W | function vol is volatile"),
            ("SELECT 1 FROM t ORDER BY random()", "P w | function random is volatile"),
            ("SELECT 1 LIMIT vol()", "P W | function vol is volatile"),
            ("WITH c AS (SELECT vol()) SELECT * FROM c", "P W | function vol is volatile"),
            ("PREPARE p AS SELECT vol()", PREPARE),
            // pgpool-II does not check functions here.
            ("COPY (SELECT vol()) TO STDOUT", "P W | function vol is volatile"),
            // Not volatile, but a standby refuses them; pgpool-II balances them.
            ("SELECT txid_current()", "P w | function txid_current fails on a standby"),
            ("SELECT pg_current_xact_id()", "P w | function pg_current_xact_id fails on a standby"),
            ("SELECT pg_catalog.txid_current()", "P w | function pg_catalog.txid_current fails on a standby"),
            ("SELECT pg_walfile_name('0/0')", "P w | function pg_walfile_name fails on a standby"),
            ("SELECT my.txid_current()", READ),
            ("SELECT hides_write()", "P W | function hides_write fails on a standby"),
            ("SELECT reads_sequence()", "P | reads sequence seq"),
            ("SELECT lower('A'), now(), current_timestamp", READ),
            ("SELECT * FROM temp WHERE vol()", "P W | reads temporary table temp"),
            ("SELECT vol() FROM pg_class", "P W | reads system catalog pg_class"),
        ],
    );
}

#[test]
fn node_dependent_functions_run_on_primary() {
    let of = |name: &str| format!("P | function {name} depends on the node that it runs on");
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            ("SELECT pg_my_temp_schema()", &of("pg_my_temp_schema")),
            ("SELECT pg_backend_pid()", &of("pg_backend_pid")),
            ("SELECT * FROM pg_catalog.pg_listening_channels()", &of("pg_catalog.pg_listening_channels")),
            ("SELECT pg_stat_get_live_tuples(1)", &of("pg_stat_get_live_tuples")),
            ("SELECT txid_current_if_assigned()", &of("txid_current_if_assigned")),
            ("SELECT my.pg_my_temp_schema()", READ),
        ],
    );
}

#[test]
fn text_mentioning_temporary_table_goes_to_primary() {
    let mentions = SessionView { mentions_temp: &|text| Some(text.ends_with(b"'temp'::regclass")), ..idle() };
    let reason = "P | mentions a temporary table or type of the session";
    let config = RouteConfig::default();
    check(&mentions, &config, &[("SELECT 'temp'::regclass", reason), ("SELECT 'other'::regclass", READ)]);
    let has = || SessionView { has_any_temp: true, ..idle() };
    let may = "P | function reads may read the session's temporary tables";
    check(&has(), &config, &[("SELECT reads()", may), ("SELECT lower('A')", READ), ("TABLE t", READ)]);
    let unsure = SessionView { mentions_temp: &|_| None, ..idle() };
    check(&unsure, &config, &[("SELECT 1", "ask temporary")]);
    check(&unsure, &with(|c| c.check_temp = CheckTemp::Trace), &[("SELECT 1", READ)]);
}

#[test]
fn backend_signal_goes_to_node_of_process() {
    let there = "N2 | process 7 runs on that node";
    let rows = [
        ("SELECT pg_terminate_backend(7)", there),
        ("SELECT pg_catalog.pg_cancel_backend(7)", there),
        ("SELECT pg_terminate_backend(7, 1000)", there),
        ("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid IN (8, 7)", there),
        ("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid = ANY ('{7}')", there),
        ("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid = ANY (ARRAY[8, 7]::int[])", there),
        // An unknown PID, not a constant, a user's function.
        ("SELECT pg_terminate_backend(8)", READ),
        ("SELECT pg_terminate_backend(pid) FROM t", READ),
        ("SELECT my.pg_terminate_backend(7)", READ),
    ];
    check(&idle(), &RouteConfig::default(), &rows);
}

#[test]
fn write_with_a_backend_signal_counts_as_a_write() {
    let session = SessionView { node_of_process: &|_| Some(0), ..idle() };
    let rows = [("INSERT INTO t SELECT pg_cancel_backend(7)", "N0 w | process 7 runs on that node")];
    check(&session, &RouteConfig::default(), &rows);
}

#[test]
fn functions_by_list() {
    check(
        &idle(),
        &with(|c| c.functions.write = patterns(&["nextval", "put_.*", "s\\.only"])),
        &[
            ("SELECT nextval('s')", "P w | function nextval is in write_function_list"),
            ("SELECT pg_catalog.nextval('s')", "P w | function pg_catalog.nextval is in write_function_list"),
            ("SELECT \"PUT_IT\"()", "P W | function PUT_IT is in write_function_list"),
            ("SELECT input_it()", READ),
            ("SELECT s.only()", "P W | function s.only is in write_function_list"),
            ("SELECT only_()", READ),
            ("SELECT r.only()", READ),
            ("SELECT vol()", READ),
            ("SELECT ask()", NO_FACTS),
            ("SELECT txid_current()", "P w | function txid_current fails on a standby"),
        ],
    );
    check(
        &idle(),
        &with(|c| {
            c.functions.read_only = patterns(&["get_.*", "count", "vol"]);
            c.functions.write = patterns(&["get_and_set"]);
        }),
        &[
            ("SELECT get_it()", READ),
            ("SELECT count(*) FROM t", READ),
            ("SELECT vol()", READ),
            ("SELECT get_and_set()", READ),
            ("SELECT now()", "P w | function now is not in read_only_function_list"),
            ("SELECT get_it(), reads()", "P W | function reads is not in read_only_function_list"),
            ("SELECT 1", READ),
        ],
    );
}

#[test]
fn statement_without_facts_counts_as_a_write() {
    let rows = [
        ("SELECT ask()", NO_FACTS),
        ("SELECT * FROM ask_t, temp", NO_FACTS),
        ("COPY ask_t TO STDOUT", NO_FACTS),
        ("SELECT ask() FOR UPDATE", "P W | locks rows"),
    ];
    check(&idle(), &RouteConfig::default(), &rows);
    check(&in_tx(), &RouteConfig::default(), &rows);
    check(&wrote(), &RouteConfig::default(), &[("SELECT ask()", "P W | the transaction has written")]);
}

#[test]
fn primary_only_commands() {
    let rows = [
        ("INSERT INTO t VALUES (1)", "P w | INSERT runs on the primary"),
        ("WITH c AS (SELECT 1) INSERT INTO t TABLE c", "P w | INSERT runs on the primary"),
        ("UPDATE t SET x = 1", "P w | UPDATE runs on the primary"),
        ("DELETE FROM t", "P w | DELETE runs on the primary"),
        ("MERGE INTO t USING u ON true WHEN MATCHED THEN DELETE", "P w | MERGE runs on the primary"),
        ("TRUNCATE t", "P w | TRUNCATE runs on the primary"),
        ("COPY t FROM STDIN", "P w | COPY FROM runs on the primary"),
        ("COPY t TO '/tmp/x'", "P w | COPY to a file runs on the primary"),
        ("COPY (SELECT 1) TO PROGRAM 'x'", "P w | COPY to a file runs on the primary"),
        ("PREPARE p AS INSERT INTO t VALUES (1)", PREPARE),
        ("PREPARE TRANSACTION 'x'", "P s | PREPARE TRANSACTION runs on the primary"),
        ("COMMIT PREPARED 'x'", "P W | COMMIT PREPARED runs on the primary"),
        ("ROLLBACK PREPARED 'x'", "P s | ROLLBACK PREPARED runs on the primary"),
        ("SET CONSTRAINTS ALL DEFERRED", "P s | SET CONSTRAINTS runs on the primary"),
        ("EXPLAIN SELECT 1", "P s | EXPLAIN runs on the primary"),
        ("EXPLAIN ANALYZE SELECT 1", "P s | EXPLAIN runs on the primary"),
        ("EXPLAIN ANALYZE UPDATE t SET x = 1", "P w | EXPLAIN runs on the primary"),
        ("DECLARE c CURSOR FOR SELECT 1", "P s | DECLARE runs on the primary"),
        ("FETCH 1 FROM c", "P w | FETCH runs on the primary"),
        ("MOVE 1 FROM c", "P w | FETCH runs on the primary"),
        ("CLOSE c", "P s | CLOSE runs on the primary"),
        ("LISTEN x", "P s | LISTEN runs on the primary"),
        ("UNLISTEN x", "P s | UNLISTEN runs on the primary"),
        ("NOTIFY x", "P s | NOTIFY runs on the primary"),
        ("LOCK t", "P s | LOCK runs on the primary"),
        ("LOCK t IN ROW EXCLUSIVE MODE", "P s | LOCK runs on the primary"),
        ("LOCK t IN SHARE MODE", "P s | LOCK runs on the primary"),
        ("CALL p()", "P W | CALL runs on the primary"),
        ("DO 'x'", "P W | DO runs on the primary"),
        ("VACUUM", "P s | VACUUM runs on the primary"),
        ("ANALYZE t", "P s | VACUUM runs on the primary"),
        ("CHECKPOINT", "P s | CHECKPOINT runs on the primary"),
        ("LOAD 'x'", "P W | this command runs on the primary"),
        ("CREATE TABLE t (x int)", DDL),
        ("CREATE TABLE t AS SELECT 1", DDL),
        ("CREATE TEMP TABLE t (x int)", DDL),
        ("DROP TABLE t", DDL),
        ("CREATE VIEW v AS SELECT 1", DDL),
        ("GRANT SELECT ON t TO u", DDL_OF_ANY),
        ("CREATE DATABASE d", DDL_OF_ANY),
    ];
    check(&idle(), &RouteConfig::default(), &rows);
    check(&in_tx(), &RouteConfig::default(), &rows);
    check(&wrote(), &with(|c| c.load_balance = false), &rows);
}

#[test]
fn session_state_commands_run_on_all_nodes() {
    let rows = [
        ("BEGIN", CONTROL),
        ("START TRANSACTION", CONTROL),
        ("BEGIN READ WRITE", CONTROL),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE", CONTROL),
        ("/* x */ BEGIN", CONTROL),
        ("COMMIT", CONTROL),
        ("END", CONTROL),
        ("ROLLBACK", CONTROL),
        ("ABORT", CONTROL),
        ("COMMIT AND CHAIN", CONTROL),
        ("ROLLBACK TO s", CONTROL),
        // pgpool-II counts these as writes.
        ("SAVEPOINT s", "E s | transaction control"),
        ("RELEASE s", "E s | transaction control"),
        ("SET work_mem = '1MB'", STATE),
        ("SET LOCAL work_mem = '1MB'", STATE),
        ("SET search_path TO x", STATE),
        ("SET ROLE r", STATE),
        ("SET SESSION AUTHORIZATION r", STATE),
        ("SET TIME ZONE 'UTC'", STATE),
        ("SET work_mem TO DEFAULT", STATE),
        ("RESET work_mem", STATE),
        ("RESET ALL", STATE),
        ("DISCARD ALL", STATE),
        ("DISCARD TEMP", STATE),
        ("DEALLOCATE ALL", STATE),
        ("SET TRANSACTION READ ONLY", "E | changes the state of the session"),
        ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", STATE),
        (
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY",
            "E | changes the state of the session",
        ),
        ("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", "E | changes the state of the session"),
        ("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ COMMITTED", STATE),
        ("SET transaction_read_only = on", STATE),
        ("SET default_transaction_isolation = 'read committed'", STATE),
        // A standby refuses these.
        ("SET transaction_read_only = off", REFUSED),
        ("SET transaction_read_only TO false", REFUSED),
        ("SET transaction_read_only = 0", REFUSED),
        ("SET TRANSACTION READ WRITE", REFUSED),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", REFUSED),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY", "P | a standby refuses this setting"),
        ("SET SESSION CHARACTERISTICS AS TRANSACTION READ WRITE", REFUSED),
        ("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE", REFUSED),
        ("SET transaction_isolation = 'SERIALIZABLE'", REFUSED),
        ("SET default_transaction_isolation TO serializable", REFUSED),
        ("SET TRANSACTION SNAPSHOT '00000003-1'", REFUSED),
        ("LOCK t IN ACCESS SHARE MODE", "E s | lock that a standby accepts"),
        ("LOCK t IN ROW SHARE MODE", "E s | lock that a standby accepts"),
        ("EXECUTE p", "X p | where it was prepared"),
        ("EXECUTE \"P\" (1, 'x')", "X P | where it was prepared"),
        ("DEALLOCATE p", "X p | where it was prepared"),
    ];
    check(&idle(), &RouteConfig::default(), &rows);
    check(&in_tx(), &RouteConfig::default(), &rows);
    check(&wrote(), &RouteConfig::default(), &rows);
}

#[test]
fn multi_statements_and_unparsed_text_go_to_primary() {
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            ("SELECT 1; SELECT 2", SEVERAL),
            ("SELECT 1;;", READ),
            ("BEGIN; SELECT 1", SEVERAL),
            ("BEGIN; COMMIT", SEVERAL),
            ("BEGIN; INSERT INTO t VALUES (1)", SEVERAL_W),
            ("SELECT 1; SELECT vol()", "P W | several statements in one query"),
            ("SELECT 1; SELECT ask()", "P W | several statements in one query"),
            ("SELECT 1; SELECT 1 FOR UPDATE", SEVERAL_W),
            ("SELECT 1; PREPARE p AS DELETE FROM t", SEVERAL),
            ("SET x.y = 1; SELECT 1", "P s | several statements in one query"),
            ("SELEC 1", "P W | could not be parsed, so treated as a write"),
            ("SELECT 1 FROM", "P W | could not be parsed, so treated as a write"),
            ("PGPOOL SHOW x", "P W | could not be parsed, so treated as a write"),
        ],
    );
    let deep = format!("SELECT {}", vec!["1"; 2000].join("+"));
    let long = format!("SELECT '{}'", "x".repeat(4096));
    check(
        &idle(),
        &RouteConfig::default(),
        &[
            (&deep, "P W | nested too deep, so treated as a write"),
            (&long, "P W | too long to parse, so treated as a write"),
        ],
    );
    let text = b"SELECT '\xe9'";
    let facts = sql::ParseCache::new(1).get(text);
    let decision = decide(&facts, text, &idle(), &cluster(), &RouteConfig::default(), &Effects::default());
    assert_eq!(show(decision), "P W | not UTF-8, so treated as a write");
}

#[test]
fn reads_inside_a_transaction() {
    let config = RouteConfig::default();
    let read =
        [("SELECT 1", READ), ("SHOW work_mem", READ), ("COPY t TO STDOUT", READ), ("", "B | empty query")];
    check(&in_tx(), &config, &read);
    check(
        &in_tx(),
        &config,
        &[
            ("SELECT vol()", "P W | function vol is volatile"),
            ("TABLE temp", "P | reads temporary table temp"),
        ],
    );
    let after_write = [
        ("SELECT 1", "P | the transaction has written"),
        ("SHOW work_mem", "P | the transaction has written"),
        ("COPY t TO STDOUT", "P | the transaction has written"),
        ("PREPARE p AS SELECT 1", PREPARE),
        ("SELECT vol()", "P W | the transaction has written"),
        ("SELECT * FROM pg_class", "P | the transaction has written"),
        ("SELECT 1 FOR UPDATE", LOCKS),
        ("", "B | empty query"),
    ];
    check(&wrote(), &config, &after_write);
    check(
        &after(SessionHistory { serializable: true, ..in_tx().history }),
        &config,
        &[
            ("SELECT 1", "P | the transaction is serializable"),
            ("SELECT vol()", "P W | the transaction is serializable"),
            ("COMMIT", CONTROL),
        ],
    );
    // SERIALIZABLE by default_transaction_isolation.
    let serializable = after(SessionHistory { serializable: true, ..idle().history });
    check(&serializable, &config, &[("SELECT 1", "P | the transaction is serializable"), ("BEGIN", CONTROL)]);
    check(
        &after(SessionHistory { tx_failed: true, ..in_tx().history }),
        &config,
        &[("SELECT 1", "P | the transaction has failed"), ("ROLLBACK", CONTROL), ("ROLLBACK TO s", CONTROL)],
    );
    // Begun inside a multi-statement query: pgpool-II sends these reads to the standby, outside of their
    // transaction.
    check(
        &after(SessionHistory { tx_primary_only: true, ..in_tx().history }),
        &config,
        &[
            ("SELECT 1", "P | the transaction is open on the primary only"),
            ("SELECT vol()", "P W | the transaction is open on the primary only"),
            ("", "P | the transaction is open on the primary only"),
            ("COMMIT", "P | the transaction is open on the primary only"),
            ("ROLLBACK", "P | the transaction is open on the primary only"),
            ("SAVEPOINT s", "P s | the transaction is open on the primary only"),
            ("SET x.y = 1", "P s | the transaction is open on the primary only"),
            ("INSERT INTO t VALUES (1)", "P w | INSERT runs on the primary"),
        ],
    );
}

#[test]
fn disable_load_balance_on_write_modes() {
    let on = |on_write| with(|c| c.on_write = on_write);
    let earlier = || after(SessionHistory { any_tx_wrote: true, session_wrote: true, ..in_tx().history });
    let autocommit = || after(SessionHistory { session_wrote: true, ..idle().history });
    let tx = "P | the transaction has written";
    let trans = "P | an earlier transaction of the session has written";
    let always = "P | the session has written";
    let table = [
        // on_write; reads after a write in this transaction, in a later transaction, outside of one
        (OnWrite::Off, READ, READ, READ),
        (OnWrite::Transaction, tx, READ, READ),
        (OnWrite::TransTransaction, tx, trans, READ),
        (OnWrite::Always, always, always, always),
        // No written tables are tracked here.
        (OnWrite::DmlAdaptive, READ, READ, READ),
        (OnWrite::DmlAdaptiveGlobal, READ, READ, READ),
    ];
    for (on_write, now, later, outside) in table {
        check(&wrote(), &on(on_write), &[("SELECT 1", now)]);
        check(&earlier(), &on(on_write), &[("SELECT 1", later)]);
        check(&autocommit(), &on(on_write), &[("SELECT 1", outside)]);
        check(
            &after(SessionHistory { any_tx_wrote: true, ..autocommit().history }),
            &on(on_write),
            &[("SELECT 1", outside)],
        );
        check(&in_tx(), &on(on_write), &[("SELECT 1", READ)]);
        check(&idle(), &on(on_write), &[("SELECT 1", READ)]);
    }
}

/// `read_after_write` needs each write, also while no read can go to a standby.
#[test]
fn function_counts_as_a_write_after_earlier_writes() {
    let history =
        SessionHistory { any_tx_wrote: true, session_wrote: true, unknown_setting: true, ..idle().history };
    let expected = "P w | a setting has a value that only the primary knows";
    check(&after(history), &RouteConfig::default(), &[("SELECT nextval('s')", expected)]);
}

#[test]
fn dml_adaptive_reads_written_tables_on_primary() {
    let written = [TableId::new("public", "one"), TableId::new("s", "two")];
    let session = || SessionView { written: &written, ..wrote() };
    let config = || with(|c| c.on_write = OnWrite::DmlAdaptive);
    check(
        &session(),
        &config(),
        &[
            ("SELECT * FROM t", READ),
            ("SELECT * FROM one", "P | the transaction has written table one"),
            ("SELECT * FROM t, x.one", READ),
            ("TABLE s.two", "P | the transaction has written table s.two"),
            ("SELECT reads()", "P | the transaction has written"),
            ("SELECT * FROM x.two", READ),
            ("WITH one AS (SELECT 1) TABLE one", READ),
            ("SELECT (SELECT max(x) FROM one)", "P | the transaction has written table one"),
            ("COPY one TO STDOUT", "P | the transaction has written table one"),
            ("INSERT INTO t VALUES (f())", "P w | INSERT runs on the primary"),
            ("INSERT INTO t VALUES (vol())", "P W | INSERT runs on the primary"),
            ("INSERT INTO t VALUES (nextval('s'))", "P w | INSERT runs on the primary"),
            // Other tables that the function writes must be known for later reads.
            ("INSERT INTO t VALUES (ask())", "P W | INSERT runs on the primary"),
            // A table with a trigger that runs dynamic SQL.
            ("INSERT INTO wide VALUES (1)", "P W | INSERT runs on the primary"),
            ("TRUNCATE t, wide", "P W | TRUNCATE runs on the primary"),
            ("UPDATE ask_t SET x = ask()", "P W | UPDATE runs on the primary"),
            ("WITH c AS (DELETE FROM wide RETURNING *) TABLE c", "P W | changes data inside a query"),
            ("WITH c AS (DELETE FROM t RETURNING *) TABLE c", "P w | changes data inside a query"),
            ("DO 'x'", "P W | DO runs on the primary"),
            ("SAVEPOINT a", "E s | transaction control"),
        ],
    );
    let opaque = || SessionView {
        history: SessionHistory { tx_wrote: WriteKind::AnyTable, ..session().history },
        ..session()
    };
    check(&opaque(), &config(), &[("SELECT * FROM t", "P | the transaction has written")]);
    check(&SessionView { written: &written, ..idle() }, &config(), &[("SELECT * FROM one", READ)]);
    let declared = Declarations::new("", "vol_known():one,wide_known:two");
    let known = RouteConfig { on_write: OnWrite::DmlAdaptive, declared, ..RouteConfig::default() };
    check(
        &in_tx(),
        &known,
        &[
            ("SELECT vol_known()", "P w | function vol_known is volatile"),
            ("SELECT vol_known(), vol()", "P W | function vol_known is volatile"),
            ("INSERT INTO wide_known VALUES (1)", "P w | INSERT runs on the primary"),
            ("UPDATE t SET x = vol_known()", "P w | UPDATE runs on the primary"),
        ],
    );
    // The list of relationships says which tables a function writes, also if it is in write_function_list.
    let mut listed = known;
    listed.functions.write = patterns(&["vol.*"]);
    check(
        &in_tx(),
        &listed,
        &[
            ("SELECT vol_known()", "P w | function vol_known is in write_function_list"),
            ("SELECT vol()", "P W | function vol is in write_function_list"),
        ],
    );
}

#[test]
fn only_rules_that_read_the_session_keep_a_read_out_of_the_cache() {
    for (config, expected) in [
        (RouteConfig::default(), false),
        (with(|c| c.batches_reads = true), false),
        (with(|c| c.on_write = OnWrite::DmlAdaptive), false),
        (with(|c| c.read_after_write = ReadAfterWrite::Session), false),
        (with(|c| c.on_write = OnWrite::DmlAdaptiveGlobal), true),
        (with(|c| c.read_after_write = ReadAfterWrite::Global), false),
    ] {
        for session in [idle(), in_tx()] {
            let text = "SELECT f() FROM t";
            let query = parse_query(text);
            let decision = decide(
                &query,
                text.as_bytes(),
                &session,
                &cluster(),
                &config,
                &effects(&query, text, &config),
            );
            let Decision::Route(route) = decision else { panic!("{decision:?}") };
            assert_eq!((route.reason, route.depends_on_session), (Reason::Read, expected), "{config:?}");
        }
    }
}

#[test]
fn dml_adaptive_global_reads_recent_writes_on_primary() {
    let config = with(|c| c.on_write = OnWrite::DmlAdaptiveGlobal);
    for session in [idle(), in_tx()] {
        check(
            &session,
            &config,
            &[
                ("TABLE t", READ),
                ("TABLE late", "P | table late was written recently"),
                ("SELECT * FROM t WHERE x IN (TABLE s.late)", "P | table s.late was written recently"),
                ("SELECT 1", READ),
            ],
        );
    }
    let all = SessionView { recent_writes: &TestWrites { all: true }, ..idle() };
    let lately = "P | unknown tables were written recently, or pgbalancer has just started";
    check(&all, &config, &[("TABLE t", lately), ("SELECT 1", lately)]);
    check(&all, &RouteConfig::default(), &[("TABLE late", READ)]);
}

#[test]
fn settings_that_show_the_role_are_read_on_the_primary() {
    let role = "P | reads a setting that may differ on a standby";
    let statements = [
        ("SHOW transaction_read_only", role),
        ("SHOW IN_HOT_STANDBY", role),
        ("SHOW ALL", role),
        ("SELECT current_setting('transaction_read_only')", role),
        ("SELECT pg_catalog.current_setting('Transaction_Read_Only'::text, true)", role),
        // The parameter may be any setting.
        ("SELECT current_setting($1)", role),
        ("COPY (SELECT current_setting('in_hot_standby')) TO STDOUT", role),
        ("SHOW work_mem", READ),
        ("SELECT current_setting('app.tenant', true)", READ),
        ("SELECT s.current_setting('transaction_read_only')", READ),
    ];
    check(&idle(), &RouteConfig::default(), &statements);
    let quirks = with(|c| c.quirks = true);
    check(&idle(), &quirks, &[("SHOW transaction_read_only", READ)]);
}

#[test]
fn read_after_write_global_requires_commits() {
    let config = with(|c| c.read_after_write = ReadAfterWrite::Global);
    check(
        &idle(),
        &config,
        &[
            // Types and functions may have changed, but SHOW depends on no definition.
            ("SELECT 'a'::mood", "B after 1 | read"),
            ("SELECT lower('A')", "B after 1 | read"),
            ("SHOW work_mem", READ),
            ("TABLE t", "B after 1 | read"),
            ("SELECT * FROM t, late", "B after 5 | read"),
            ("SELECT reads_late()", "B after 5 | read"),
            ("SELECT t.reads_late FROM t", "B after 5 | read"),
            ("TABLE guarded", "B after 5 | read"),
            // Dynamic SQL may read any table.
            ("SELECT reads()", "B after 9 | read"),
            ("TABLE view_plain", "B after 1 | read"),
        ],
    );
    check(&idle(), &RouteConfig::default(), &[("TABLE late", READ), ("SELECT reads()", READ)]);
    // The lists say what a function writes, not what it reads.
    let any = "B after 9 | read";
    let functions = |lists: FunctionLists| RouteConfig { functions: lists, ..config.clone() };
    let get = || patterns(&["get_.*"]);
    let read_only = functions(FunctionLists { read_only: get(), ..FunctionLists::default() });
    check(&idle(), &read_only, &[("SELECT get_it()", any), ("TABLE t", "B after 1 | read")]);
    let write = functions(FunctionLists { write: get(), ..FunctionLists::default() });
    check(&idle(), &write, &[("SELECT other()", any), ("TABLE t", "B after 1 | read")]);
    check(
        &idle(),
        &RouteConfig { quirks: true, ..config.clone() },
        &[("TABLE guarded", "B after 5 | read"), ("COPY (TABLE late) TO STDOUT", "B after 5 | read")],
    );
}

#[test]
fn text_parameters() {
    check(
        &idle(),
        &with(|c| c.allow_sql_comments = true),
        &[
            ("/* NO LOAD BALANCE here */ SELECT 1", READ),
            ("-- x\nSELECT 1", READ),
            ("VALUES (1)", READ),
            ("/* x */ SELECT vol()", "P W | function vol is volatile"),
            ("/* x */ INSERT INTO t VALUES (1)", "P w | INSERT runs on the primary"),
        ],
    );
    check(
        &idle(),
        &with(|c| c.ignore_leading_white_space = false),
        &[("SELECT 1", READ), (" SELECT 1", LETTER), ("\nSELECT 1", LETTER)],
    );
    let matched = "P | matches primary_routing_query_pattern_list";
    check(
        &idle(),
        &with(|c| c.primary_routing = patterns(&[".*orders.*", "SELECT 1"])),
        &[
            ("SELECT * FROM orders", matched),
            ("SELECT *\nFROM ORDERS", matched),
            ("select 1", matched),
            ("SELECT 10", READ),
            ("COPY orders TO STDOUT", matched),
            ("SELECT vol() FROM orders", "P W | matches primary_routing_query_pattern_list"),
            ("SELECT * FROM temp, orders", "P | reads temporary table temp"),
            ("BEGIN /* orders */", CONTROL),
        ],
    );
}

#[test]
fn clustering_modes_without_load_balancing() {
    let off = "P | load_balance_mode is off";
    check(
        &idle(),
        &with(|c| c.load_balance = false),
        &[
            ("SELECT 1", off),
            ("SELECT vol()", off),
            ("SHOW work_mem", off),
            ("COPY t TO STDOUT", off),
            ("", off),
            ("BEGIN", off),
            ("COMMIT", off),
            ("SET x.y = 1", "P s | load_balance_mode is off"),
            ("DISCARD ALL", "P s | load_balance_mode is off"),
            ("LOCK t IN ACCESS SHARE MODE", "P s | load_balance_mode is off"),
            ("EXECUTE p", "X p | where it was prepared"),
            ("INSERT INTO t VALUES (1)", "P w | INSERT runs on the primary"),
        ],
    );
    for (mode, reason) in [
        (Mode::Raw, "P W | raw mode uses the main node only"),
        (
            Mode::NativeReplication,
            "P W | in replication modes the session sends writes to all nodes, and reads to one",
        ),
        (
            Mode::SnapshotIsolation,
            "P W | in replication modes the session sends writes to all nodes, and reads to one",
        ),
    ] {
        check(
            &idle(),
            &with(|c| c.mode = mode),
            &[
                ("SELECT 1", reason),
                ("INSERT INTO t VALUES (1)", reason),
                ("BEGIN", reason),
                ("", reason),
                ("x", reason),
            ],
        );
    }
    for mode in [Mode::LogicalReplication, Mode::Slony] {
        check(
            &idle(),
            &with(|c| c.mode = mode),
            &[("SELECT 1", READ), ("BEGIN", CONTROL), ("SELECT vol()", "P W | function vol is volatile")],
        );
    }
}

#[test]
fn single_usable_primary_gets_all_reads() {
    let mut alone = cluster();
    alone.nodes[1].usable = false;
    alone.nodes[2].usable = false;
    let config = RouteConfig::default();
    let route = |text: &str, cluster: &ClusterView| route_in(text, &idle(), cluster, &config);
    assert_eq!(route("SELECT 1", &alone), "P | no other node is usable");
    assert_eq!(route("SELECT ask() FROM ask_t", &alone), "P W | no other node is usable");
    alone.nodes[0].usable = false;
    alone.nodes[1].usable = true;
    assert_eq!(route("SELECT 1", &alone), READ, "the primary is away, a standby still reads");
    alone.primary = None;
    assert_eq!(route("SELECT 1", &alone), READ);
}

#[test]
fn counters_by_class() {
    for (text, class) in [
        ("SELECT 1", CounterClass::Select),
        ("VALUES (1)", CounterClass::Select),
        ("INSERT INTO t VALUES (1)", CounterClass::Insert),
        ("UPDATE t SET x = 1", CounterClass::Update),
        ("DELETE FROM t", CounterClass::Delete),
        ("CREATE TABLE t (x int)", CounterClass::Ddl),
        ("TRUNCATE t", CounterClass::Ddl),
        ("BEGIN", CounterClass::Other),
        ("SET x.y = 1", CounterClass::Other),
        ("COPY t TO STDOUT", CounterClass::Other),
    ] {
        assert_eq!(statement_class(parse_query(text).single().unwrap()), class, "{text}");
    }
}

mod nodes {
    use super::*;
    use state::config::RedirectTo;

    #[test]
    fn nodes_are_drawn_by_weight() {
        let config = RouteConfig::default();
        let draw = |cluster: &ClusterView, random| choose(cluster, &config, None, random);
        // Weights 1, 1, 2.
        for (random, node) in
            [(0.0, 0), (0.24, 0), (0.25, 1), (0.49, 1), (0.5, 2), (0.99, 2), (1.0, 2), (7.0, 2)]
        {
            assert_eq!(draw(&cluster(), random), Some(node), "{random}");
        }
        let mut view = cluster();
        view.nodes[0].weight = 0.0;
        assert_eq!(draw(&view, 0.0), Some(1), "weight 0 never serves reads");
        view.nodes[1].usable = false;
        assert_eq!(draw(&view, 0.0), Some(2));
        view.nodes[2].weight = 0.0;
        assert_eq!(draw(&view, 0.5), Some(0), "without any weight the main node serves");
        view.main = None;
        assert_eq!(draw(&view, 0.5), None);
        assert_eq!(draw(&ClusterView::default(), 0.5), None);
        let total = 100_000;
        let hits = (0..total).filter(|n| draw(&cluster(), *n as f64 / total as f64) == Some(2)).count();
        assert_eq!(hits, total / 2);
    }

    fn preferred(cluster: &ClusterView, to: RedirectTo, weight: f64, random: f64) -> Option<NodeId> {
        choose(cluster, &RouteConfig::default(), Some(Preference { to, weight }), random)
    }

    #[test]
    fn preference_gets_its_share_of_draws() {
        use RedirectTo::{Node, Primary, Standby};
        let view = cluster();
        let total = 10_000;
        let shares = |to, weight| {
            let drawn = (0..total).filter_map(|n| preferred(&view, to, weight, n as f64 / total as f64));
            let mut counts = [0; 3];
            drawn.for_each(|node| counts[node] += 1);
            counts.map(|count| (count * 100 + total / 2) / total)
        };
        // Weights 1, 1, 2.
        assert_eq!(shares(Node(1), 1.0), [0, 100, 0]);
        assert_eq!(shares(Node(1), 0.4), [20, 40, 40]);
        assert_eq!(shares(Node(1), 0.0), [33, 0, 67]);
        assert_eq!(shares(Primary, 1.0), [100, 0, 0]);
        assert_eq!(shares(Primary, 0.7), [70, 10, 20]);
        assert_eq!(shares(Standby, 1.0), [0, 33, 67]);
        assert_eq!(shares(Standby, 0.4), [60, 13, 27]);
        assert_eq!(shares(Node(7), 1.0), [25, 25, 50], "unknown node");
        assert_eq!(preferred(&view, Node(1), 1.0, 1.0), Some(1));
    }

    #[test]
    fn preference_for_unusable_node_is_ignored() {
        use RedirectTo::{Node, Primary, Standby};
        let mut view = cluster();
        view.nodes[1].usable = false;
        assert_eq!(preferred(&view, Node(1), 1.0, 0.0), Some(0));
        view.nodes[2].usable = false;
        assert_eq!(preferred(&view, Standby, 1.0, 0.0), Some(0));
        assert_eq!(preferred(&view, Node(0), 0.0, 0.5), Some(0), "no other node is usable");
        view.nodes[0].usable = false;
        view.nodes[2].usable = true;
        assert_eq!(preferred(&view, Primary, 1.0, 0.0), Some(2));
        assert_eq!(preferred(&view, Standby, 0.0, 0.0), Some(2));
    }

    #[test]
    fn redirects_prefer_application_then_database_then_user() {
        let text = "app_name_redirect_preference_list = 'psql:0'\ndatabase_redirect_preference_list = 'd.*:1,db:0'\n\
                    user_redirect_preference_list = 'ann:2(0.5)'";
        let missing = |_: &std::path::Path| Err(std::io::ErrorKind::NotFound.into());
        let loaded = state::config::parse_text(text, std::path::Path::new("x"), &missing).unwrap();
        let config = RouteConfig::from(&loaded.config);
        let found = |user, database, application| {
            preference(&config, user, database, application).map(|found| (found.to, found.weight))
        };
        assert_eq!(found("ann", "db", "psql"), Some((RedirectTo::Node(0), 1.0)));
        assert_eq!(found("ann", "DB", "other"), Some((RedirectTo::Node(1), 1.0)), "the first that matches");
        assert_eq!(found("ann", "other", ""), Some((RedirectTo::Node(2), 0.5)));
        assert_eq!(found("bob", "other", "psqlx"), None);
    }

    #[test]
    fn no_draw_without_load_balancing() {
        let mut view = cluster();
        view.primary = Some(1);
        let off = with(|c| c.load_balance = false);
        assert_eq!(choose(&view, &off, None, 0.99), Some(1));
        view.primary = None;
        assert_eq!(choose(&view, &off, None, 0.99), Some(0));
        assert_eq!(choose(&view, &with(|c| c.mode = Mode::Raw), None, 0.99), Some(0));
    }

    #[test]
    fn session_keeps_only_a_node_that_could_be_drawn() {
        let kept = |view: &ClusterView, preference: Option<(RedirectTo, f64)>| -> Vec<NodeId> {
            let preference = preference.map(|(to, weight)| Preference { to, weight });
            (0..3).filter(|node| may_keep_balance_node(view, &with(|_| ()), preference, *node)).collect()
        };
        let mut view = cluster();
        assert_eq!(kept(&view, None), [0, 1, 2]);
        assert_eq!(kept(&view, Some((RedirectTo::Primary, 1.0))), [0]);
        assert_eq!(kept(&view, Some((RedirectTo::Primary, 0.5))), [0, 1, 2]);
        assert_eq!(kept(&view, Some((RedirectTo::Standby, 1.0))), [1, 2]);
        assert_eq!(kept(&view, Some((RedirectTo::Node(2), 0.0))), [0, 1]);
        view.nodes[1].weight = 0.0;
        assert_eq!(kept(&view, None), [0, 2]);
        assert_eq!(kept(&view, Some((RedirectTo::Node(1), 0.5))), [0, 1, 2]);
        view.nodes[0].weight = 0.0;
        view.nodes[2].usable = false;
        assert_eq!(kept(&view, None), [0]);
        view.primary = None;
        assert!(kept(&view, Some((RedirectTo::Primary, 1.0))).contains(&1));
    }

    /// Columns: thresholds in bytes and µs, delay of nodes 1 and 2, prefer_lower_delay_standby, node, reason.
    #[test]
    fn replication_delay_overrides_load_balance_node() {
        let low = Some(10);
        let high = Some(1000);
        let within = "load balancing has chosen this node";
        let over = "replication delay of node 1 is over the threshold";
        let unknown = "replication delay of node 1 is not known";
        let lower = "node 1 lags, a standby with lower delay is used";
        let table = [
            ((0, 0), (high, high), (low, low), false, 1, within),
            ((0, 0), (None, None), (low, low), true, 1, within),
            ((100, 0), (low, high), (low, low), false, 1, within),
            ((100, 0), (Some(100), None), (low, low), false, 1, within),
            ((100, 0), (Some(101), low), (low, low), false, 0, over),
            ((100, 0), (None, low), (low, low), false, 0, unknown),
            ((0, 100), (high, low), (low, low), false, 1, within),
            ((0, 100), (low, high), (low, low), false, 0, over),
            ((0, 100), (low, None), (low, low), false, 0, unknown),
            ((100, 100), (low, low), (low, low), false, 1, within),
            ((100, 100), (low, high), (low, low), false, 0, over),
            ((100, 100), (high, None), (low, low), false, 0, over),
            ((100, 100), (low, None), (low, low), false, 0, unknown),
            ((100, 0), (high, high), (low, high), true, 2, lower),
            ((100, 0), (None, None), (low, None), true, 2, lower),
            ((100, 0), (high, high), (high, low), true, 0, over),
            ((100, 0), (high, high), (None, low), true, 0, over),
            ((0, 100), (low, high), (high, low), true, 2, lower),
        ];
        for (thresholds, one, two, prefer, expected, reason) in table {
            let config = with(|c| {
                (c.delay_threshold, c.delay_threshold_micros) = thresholds;
                c.prefer_lower_delay_standby = prefer;
            });
            let mut view = cluster();
            (view.nodes[1].lag_bytes, view.nodes[1].lag_micros) = one;
            (view.nodes[2].lag_bytes, view.nodes[2].lag_micros) = two;
            let (node, why) = node_for_read(&view, &config, 1);
            assert_eq!(
                (node, why.to_string().as_str()),
                (expected, reason),
                "{thresholds:?} {one:?} {two:?}"
            );
            // The primary has no replication delay.
            assert_eq!(node_for_read(&view, &config, 0), (0, Reason::BalanceNode));
            let logical = RouteConfig { mode: Mode::LogicalReplication, ..config };
            assert_eq!(node_for_read(&view, &logical, 1), (1, Reason::BalanceNode));
        }
    }

    /// With prefer_lower_delay_standby only standbys get the share of a lagging one, otherwise all nodes.
    #[test]
    fn candidates_have_delay_and_inherited_weight() {
        let mut view = cluster();
        view.nodes.push(node(3, 1.0));
        let weights = [view.nodes[0].weight, view.nodes[1].weight, view.nodes[2].weight];
        for (id, lag) in [(1, 101), (2, 50), (3, 0)] {
            view.nodes[id].lag_bytes = Some(lag);
        }
        let found = |prefer| {
            let config = with(|c| {
                c.delay_threshold = 100;
                c.prefer_lower_delay_standby = prefer;
            });
            let all = candidates(&view, &config, &|_| true);
            all.map(|one| (one.node, one.weight, one.relative_delay)).collect::<Vec<_>>()
        };
        assert_eq!(found(false), [(0, weights[0], 0.0), (2, weights[2], 0.5), (3, 1.0, 0.0)]);
        let more = (weights[1] + weights[2] + 1.0) / (weights[2] + 1.0);
        assert_eq!(found(true), [(0, weights[0], 0.0), (2, weights[2] * more, 0.5), (3, more, 0.0)]);
        let no_limit = RouteConfig::default();
        assert!(candidates(&view, &no_limit, &|_| true).all(|one| one.relative_delay == 0.0));
    }

    #[test]
    fn lagging_node_is_replaced_by_lowest_delay_standby() {
        let config = with(|c| {
            c.delay_threshold = 100;
            c.prefer_lower_delay_standby = true;
        });
        let mut view = cluster();
        view.nodes.push(node(3, 1.0));
        view.nodes.push(node(4, 1.0));
        for (id, lag) in [(1, 1000), (2, 50), (3, 20), (4, 30)] {
            view.nodes[id].lag_bytes = Some(lag);
        }
        let chosen = |view: &ClusterView| node_for_read(view, &config, 1).0;
        assert_eq!(chosen(&view), 3);
        view.nodes[3].weight = 0.0;
        assert_eq!(chosen(&view), 4);
        view.nodes[4].usable = false;
        assert_eq!(chosen(&view), 2);
        view.nodes[2].lag_bytes = None;
        assert_eq!(chosen(&view), 0);
    }

    #[test]
    fn unusable_node_is_replaced_by_primary_or_main_node() {
        let config = RouteConfig::default();
        let mut view = cluster();
        view.nodes[1].usable = false;
        assert_eq!(node_for_read(&view, &config, 1), (0, Reason::NodeUnusable(1)));
        assert_eq!(node_for_read(&view, &config, 9), (0, Reason::NodeUnusable(9)));
        view.primary = None;
        view.main = Some(2);
        assert_eq!(node_for_read(&view, &config, 1), (2, Reason::NodeUnusable(1)));
        view.main = None;
        assert_eq!(node_for_read(&view, &config, 1), (1, Reason::NodeUnusable(1)));
        assert_eq!(node_for_read(&cluster(), &with(|c| c.mode = Mode::Raw), 2), (0, Reason::RawMode));
    }
}

#[test]
fn only_plain_reads_may_run_together() {
    let config = with(|config| config.batches_reads = true);
    let group = |text: &str| {
        let query = parse_query(text);
        batch_group(&query, text.as_bytes(), &idle(), &cluster(), &config, &effects(&query, text, &config))
            .ok()
    };
    let plain = group("SELECT a FROM t WHERE b = 1");
    assert!(plain.is_some());
    assert_eq!(group("SELECT f(c) FROM t ORDER BY 1"), plain);
    assert_eq!(group("SELECT * FROM t, u"), group("SELECT * FROM u JOIN t USING (a)"));
    assert!(group("SELECT * FROM t, u") != plain);
    assert!(group("SELECT * FROM view_plain").is_some());
    assert!(group("SELECT * FROM guarded").is_some());
    for text in [
        "SELECT * FROM t FOR SHARE",
        "SELECT now() FROM t",
        "SELECT * FROM t WHERE a < CURRENT_DATE",
        "SELECT statement_timestamp() FROM t",
        "SELECT 1",
        "SELECT t.reads FROM t",
        "SELECT (a).reads FROM t",
        "SELECT vol() FROM t",
        "SELECT reads(a) FROM t",
        "SELECT * FROM temp",
        "SELECT * FROM ask_t",
        "SELECT ask() FROM t",
        "SELECT * FROM pg_class",
        "SELECT * FROM t; SELECT * FROM t",
        "SHOW work_mem",
        "INSERT INTO t VALUES (1)",
        "WITH x AS (DELETE FROM t RETURNING a) SELECT * FROM x",
        "COPY t TO STDOUT",
    ] {
        assert_eq!(group(text), None, "{text}");
    }
}

#[test]
fn suspect_node_is_drawn_only_as_preferred_primary() {
    let config = RouteConfig::default();
    for random in [0.0, 0.3, 0.99] {
        let view = ClusterView { suspects: vec![0, 2], ..cluster() };
        let draw = |to: Option<RedirectTo>| {
            let preference = to.map(|to| Preference { to, weight: 1.0 });
            let by_weight = &mut |random, may: &dyn Fn(&NodeView) -> bool| draw_by_weight(&view, random, may);
            choose_balance_node(&view, &config, preference, random, by_weight)
        };
        let targets = [None, Some(RedirectTo::Node(2)), Some(RedirectTo::Standby), Some(RedirectTo::Primary)];
        assert_eq!(targets.map(draw), [Some(1), Some(1), Some(1), Some(0)]);
    }
}
