//! Checks each row of `doc/ref/routing.md` against the routing rules of the library, against pgbalancer with
//! real servers, and against pgpool-II. Rows where pgpool-II differs state its target and the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use routing::catalog::sketch::Sketch;
use routing::route::{Explanation, RouteConfig, SessionHistory, SessionView, Target, WriteKind, explain};
use sql::parse_query;
use state::shm::TableId;
use state::view::{ClusterView, NodeView};

use super::{PGPOOL, node_and_statement};
use crate::harness::balancer::{Conf, Program};
use crate::harness::client::Client;
use crate::harness::rest::post;
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, ConnectTarget, shared};

const DOCUMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/doc/ref/routing.md");

/// Relations and functions used in the rows. All tables have the column `n`.
const SCHEMA: &str = "
    CREATE TABLE t (n int); INSERT INTO t VALUES (0); CREATE TABLE u (n int); CREATE SCHEMA other;
    CREATE TABLE other.t (n int); CREATE UNLOGGED TABLE unlogged (n int); CREATE TABLE pg_mine (n int);
    CREATE SEQUENCE s; CREATE MATERIALIZED VIEW mv AS SELECT n FROM t;
    CREATE TABLE parts (n int) PARTITION BY LIST (n); CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
    CREATE TABLE mixed (n int) PARTITION BY LIST (n);
    CREATE UNLOGGED TABLE mixed_1 PARTITION OF mixed FOR VALUES IN (1);
    CREATE FUNCTION reader() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION imm() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION writer() RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (3) RETURNING n';
    CREATE FUNCTION other.reader() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION other.writer() RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (3) RETURNING n';
    CREATE FUNCTION put_it() RETURNS int LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION input_it() RETURNS int LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION get_it() RETURNS int LANGUAGE sql AS 'SELECT 1';
    CREATE PROCEDURE proc() LANGUAGE sql AS 'INSERT INTO t VALUES (4)';
    CREATE VIEW v AS SELECT n FROM t; CREATE VIEW v_unlogged AS SELECT n FROM unlogged;
    CREATE VIEW v_view AS SELECT v.n FROM v, v_unlogged; CREATE VIEW v_writer AS SELECT writer() AS n;
    CREATE VIEW v_random AS SELECT random() AS n; CREATE VIEW v_catalog AS SELECT count(*) AS n FROM pg_class;
    CREATE EXTENSION postgres_fdw; CREATE SERVER nowhere FOREIGN DATA WRAPPER postgres_fdw OPTIONS (port '1');
    CREATE USER MAPPING FOR PUBLIC SERVER nowhere; CREATE FOREIGN TABLE far (n int) SERVER nowhere";

/// Returns the schema as a catalog for the routing rules.
fn described() -> Sketch {
    Sketch::default().tables("t u other.t pg_mine mv parts parts_1").foreign_tables("far").tables("pg_catalog.pg_class pg_catalog.pg_stat_activity pg_catalog.pg_am").tables("pg_catalog.pg_database pg_catalog.pg_namespace pg_catalog.pg_type").unlogged_tables("unlogged mixed mixed_1").sequences("s")
.builtins("nextval currval setval lastval random clock_timestamp timeofday gen_random_uuid pg_notify set_config", 'v').builtins("pg_advisory_lock pg_advisory_xact_lock pg_try_advisory_lock pg_sleep pg_is_in_recovery", 'v').builtins("pg_last_wal_replay_lsn pg_current_wal_lsn lo_create pg_relation_size", 'v')
.builtins("abs array_agg count current_setting date generate_series jsonb_build_object lower max now rank", 's').builtins("upper pg_backend_pid pg_current_snapshot pg_current_xact_id pg_export_snapshot pg_walfile_name", 's').builtins("statement_timestamp txid_current txid_current_if_assigned", 's')
.functions("imm", 'i', "SELECT 1").functions("reader other.reader", 's', "SELECT 1").functions("put_it input_it get_it", 'v', "SELECT 1").functions("writer other.writer proc", 'v', "INSERT INTO t VALUES (3)")
.view("v", "TABLE t").view("v_unlogged", "TABLE unlogged").view("v_view", "SELECT v.n FROM v, v_unlogged").view("v_writer", "SELECT writer()").view("v_random", "SELECT random()").view("v_catalog", "SELECT count(*) FROM pg_class")
}

/// State of a session before the statement of a row: as SQL, and as input of the routing rules.
struct State {
    name: &'static str,
    before: &'static [&'static str],
    view: SessionView<'static>,
}

static WRITTEN: LazyLock<Vec<TableId>> = LazyLock::new(|| vec![TableId::new("public", "t")]);

fn idle() -> SessionView<'static> {
    SessionView { load_balance_node: Some(1), ..SessionView::idle() }
}

/// Returns a session that differs from an idle one only in its history.
fn after(history: SessionHistory) -> SessionView<'static> {
    SessionView { history, ..idle() }
}

fn states() -> Vec<State> {
    let open = || after(SessionHistory { in_transaction: true, ..idle().history });
    let state = |name, before, view| State { name, before, view };
    let wrote = || SessionView {
        history: SessionHistory { tx_wrote: WriteKind::NamedTables, session_wrote: true, ..open().history },
        written: &WRITTEN,
        ..open()
    };
    vec![
        state("idle", &[], idle()),
        state(
            "temporary table",
            &["CREATE TEMP TABLE temp (n int)"],
            SessionView {
                history: SessionHistory { session_wrote: true, ..idle().history },
                mentions_temp: &|text| Some(text.windows(4).any(|part| part == b"temp")),
                ..idle()
            },
        ),
        state("transaction", &["BEGIN"], open()),
        state("transaction that wrote", &["BEGIN", "INSERT INTO t VALUES (1)"], wrote()),
        state(
            "rolled back to a savepoint",
            &[
                "BEGIN",
                "INSERT INTO t VALUES (1)",
                "SAVEPOINT a",
                "INSERT INTO t VALUES (2)",
                "ROLLBACK TO a",
            ],
            wrote(),
        ),
        state(
            "later transaction",
            &["BEGIN", "INSERT INTO t VALUES (1)", "COMMIT", "BEGIN"],
            after(SessionHistory { any_tx_wrote: true, session_wrote: true, ..open().history }),
        ),
        state(
            "after a write",
            &["INSERT INTO t VALUES (1)"],
            after(SessionHistory { session_wrote: true, ..idle().history }),
        ),
        state("read-only transaction", &["BEGIN READ ONLY"], open()),
        state(
            "repeatable read transaction",
            &["BEGIN ISOLATION LEVEL REPEATABLE READ"],
            after(SessionHistory { snapshot_on_write_node: true, ..open().history }),
        ),
        state(
            "repeatable read, read-only transaction",
            &["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SELECT n FROM t"],
            SessionView { snapshot_elsewhere: true, ..open() },
        ),
        state(
            "serializable transaction",
            &["BEGIN ISOLATION LEVEL SERIALIZABLE"],
            after(SessionHistory { serializable: true, ..open().history }),
        ),
        state(
            "failed transaction",
            &["BEGIN", "INSERT INTO no_such_table VALUES (1)"],
            SessionView { history: SessionHistory { tx_failed: true, ..wrote().history }, ..wrote() },
        ),
        state(
            "transaction begun among several statements",
            &["BEGIN; SELECT 1"],
            after(SessionHistory { tx_primary_only: true, ..open().history }),
        ),
        state(
            "prepared statements",
            &["PREPARE r AS SELECT n FROM t", "PREPARE w AS INSERT INTO t VALUES (2)"],
            after(SessionHistory { session_wrote: true, ..idle().history }),
        ),
        state(
            "cursor",
            &["BEGIN", "DECLARE c CURSOR FOR SELECT n FROM t"],
            after(SessionHistory {
                tx_wrote: WriteKind::SessionState,
                session_wrote: true,
                ..open().history
            }),
        ),
    ]
}

/// A row of the document.
struct Row {
    line: usize,
    state: String,
    /// A configuration parameter.
    conf: String,
    statement: String,
    node: String,
    reason: String,
    /// Target in pgpool-II and the reason of the difference; empty if there is none.
    otherwise: String,
}

fn rows(document: &str) -> Vec<Row> {
    let (mut state, mut conf) = (String::new(), String::new());
    let mut rows = Vec::new();
    for (line, text) in document.lines().enumerate() {
        if let Some(session) = text.strip_prefix("Session: ") {
            let (name, with) = session
                .trim_end_matches('.')
                .split_once(" · ")
                .unwrap_or((session.trim_end_matches('.'), ""));
            state = name.to_owned();
            conf = with.trim_start_matches("Configuration: ").trim_matches('`').to_owned();
        }
        let Some(cells) = text.strip_prefix("| `") else { continue };
        let (statement, rest) =
            cells.split_once("` |").unwrap_or_else(|| panic!("line {}: {text}", line + 1));
        let cells: Vec<&str> = rest.split('|').map(str::trim).collect();
        let [node, reason, otherwise, _] = cells.as_slice() else { panic!("line {}: {text}", line + 1) };
        rows.push(Row {
            line,
            state: state.clone(),
            conf: conf.clone(),
            statement: statement.replace("\\|", "|").replace("\\n", "\n"),
            node: (*node).to_owned(),
            reason: (*reason).to_owned(),
            otherwise: (*otherwise).to_owned(),
        });
    }
    rows
}

fn state<'a>(states: &'a [State], row: &Row) -> &'a State {
    let found = states.iter().find(|state| state.name == row.state);
    found.unwrap_or_else(|| panic!("line {}: no state {:?}", row.line + 1, row.state))
}

fn explained(row: &Row, states: &[State]) -> Explanation {
    let missing = |_: &Path| Err(std::io::ErrorKind::NotFound.into());
    let conf = format!("load_balance_mode = on\n{}", row.conf);
    let loaded = state::config::parse_text(&conf, Path::new("routing.md"), &missing).unwrap();
    let node = |id, weight| NodeView {
        id,
        usable: true,
        detached_by_operator: false,
        is_removed: false,
        weight,
        is_primary: id == 0,
        lag_bytes: Some(0),
        lag_micros: Some(0),
    };
    let cluster = ClusterView {
        nodes: vec![node(0, 0.0), node(1, 1.0), node(2, 0.0)],
        primary: Some(0),
        main: Some(0),
        ..ClusterView::default()
    };
    let view = &state(states, row).view;
    let config = RouteConfig::from(&loaded.config);
    let query = parse_query(&row.statement);
    explain(
        &query,
        row.statement.as_bytes(),
        view,
        &cluster,
        &config,
        &described().effects(&query, &config.declared),
    )
    .unwrap()
}

fn place(target: &Target) -> &'static str {
    match target {
        Target::Primary => "primary",
        Target::LoadBalanceNode => "balance",
        Target::AllSessionNodes => "both",
        Target::Prepared(_) => "where prepared",
        Target::Node(_) => "that node",
        Target::Standby => "standby",
    }
}

/// True with UPDATE_ROUTES=1: the tests then rewrite the columns of the document instead of checking them.
fn updates() -> bool {
    std::env::var_os("UPDATE_ROUTES").is_some()
}

fn update(change: impl Fn(&Row) -> Option<[String; 3]>) {
    let document = fs::read_to_string(DOCUMENT).unwrap();
    let mut lines: Vec<String> = document.lines().map(str::to_owned).collect();
    for row in rows(&document) {
        if let Some([node, reason, otherwise]) = change(&row) {
            let statement = row.statement.replace('|', "\\|").replace('\n', "\\n");
            lines[row.line] = format!("| `{statement}` | {node} | {reason} | {otherwise} |");
        }
    }
    fs::write(DOCUMENT, lines.join("\n") + "\n").unwrap();
}

#[test]
fn rules_of_the_document_are_those_of_the_library() {
    let states = states();
    if updates() {
        return update(|row| {
            let found = explained(row, &states);
            Some([
                place(&found.route.target).to_owned(),
                found.route.reason.to_string(),
                row.otherwise.clone(),
            ])
        });
    }
    let document = fs::read_to_string(DOCUMENT).unwrap();
    let rows = rows(&document);
    assert!(rows.len() >= 400, "{} rows", rows.len());
    let mut wrong = Vec::new();
    for row in &rows {
        let found = explained(row, &states);
        let (node, reason) = (place(&found.route.target), found.route.reason.to_string());
        if (node, reason.as_str()) != (&row.node, &row.reason) {
            wrong.push(format!("line {}: {}: {node}, {reason}", row.line + 1, row.statement));
        }
        assert_eq!(
            row.otherwise.is_empty(),
            !row.otherwise.contains(": "),
            "line {}: missing reason",
            row.line + 1
        );
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Reasons of differences that remain with `pgpool_quirks` (compat/quirks.md) or in some session states.
const REMAINING_DIFFERENCES: &[&str] = &[
    "the comment applies to every read",
    "a transaction begun in a multi-statement query is on the primary only",
    "pgbalancer forwards PostgreSQL's error for the failed transaction",
    "an unknown function may be created at any time, and may write",
    "the name refers to a CTE, not to the table",
    "a name in the list applies to all schemas",
    "an unlogged partition cannot be read on a standby",
    "temporary tables exist only on the primary",
    "one node is enough to report an unknown name",
    "EXECUTE and DEALLOCATE are routed like the prepared statement",
    "the other node joins with a BEGIN that a standby accepts",
    "no other node has a transaction to end",
    "rows written before the savepoint are only on the primary",
];

#[test]
fn routing_with_pgpool_quirks_equals_that_of_pgpool() {
    let states = states();
    let document = fs::read_to_string(DOCUMENT).unwrap();
    let mut brought_back = BTreeSet::new();
    for row in rows(&document) {
        let Some((their, why)) = row.otherwise.split_once(": ") else { continue };
        let (their, why) = (their.to_owned(), why.to_owned());
        let quirky = Row { conf: format!("{}\npgpool_quirks = on", row.conf), ..row };
        let node = place(&explained(&quirky, &states).route.target);
        assert_eq!(
            node == their,
            !REMAINING_DIFFERENCES.contains(&why.as_str()),
            "line {}: {}: {node}",
            quirky.line + 1,
            quirky.statement
        );
        if node == their {
            brought_back.insert(why);
        }
    }
    assert!(brought_back.len() > 5, "{brought_back:?}");
}

/// One of the programs with a configuration.
struct Side {
    balancer: Balancer,
    door: ConnectTarget,
    control: Client,
    read_up_to: usize,
    marks: usize,
}

impl Side {
    fn start(program: Program, database: &str, conf: &str) -> Side {
        let mut settings = Conf::drop_in(shared())
            .with_statement_log()
            .weights([0, 1, 0])
            .set("num_init_children", "4")
            .set("sr_check_period", "1");
        if let Some((name, value)) = conf.split_once(" = ") {
            settings = settings.set(name, value);
        }
        let balancer = Balancer::start_program(program, settings, &[]);
        balancer.wait_roles();
        let target = balancer.target(database);
        let control = Client::connect(&balancer.target("postgres"));
        Side { balancer, door: target, control, read_up_to: 0, marks: 0 }
    }

    /// Returns the log since the last mark. Another session sends it, since the tested one may be closed.
    fn mark(&mut self) -> String {
        self.marks += 1;
        let mark = format!("SELECT 'mark {}'", self.marks);
        self.control.query(&mark);
        self.balancer.wait_log_after(&mut self.read_up_to, &mark)
    }

    /// Returns the nodes that receive the statement of a row.
    fn nodes(&mut self, row: &Row, before: &[&str]) -> BTreeSet<usize> {
        let mut client = Client::connect(&self.door);
        // Connect to both nodes first: the time at which a connection is opened is not compared.
        client.query("SELECT 'connect'");
        for statement in before {
            client.query(statement);
        }
        self.mark();
        client.simple(&row.statement).send();
        while client.read().is_ok_and(|message| message.kind != 'Z') {}
        let mut log = self.mark();
        let mut statement = row.statement.as_str();
        if matches!(statement, "BEGIN" | "START TRANSACTION") && !log.contains(statement) {
            // A node gets a deferred BEGIN with its first statement.
            client.query("SAVEPOINT first").succeeded();
            log = self.mark();
            statement = "BEGIN";
        }
        let got = log.lines().filter_map(node_and_statement);
        // In the log, a statement of several lines begins on the line of its node.
        let first = statement.lines().find(|line| !line.is_empty()).unwrap_or_default();
        let begins = if statement.starts_with('\n') { "" } else { first };
        got.filter(|(_, of)| of.trim_end() == begins.trim_end()).map(|(node, _)| node).collect()
    }
}

fn word(nodes: &BTreeSet<usize>) -> &'static str {
    match nodes.iter().collect::<Vec<_>>().as_slice() {
        [] => "nowhere",
        [0] => "primary",
        [1] => "balance",
        [0, 1] => "both",
        _ => "elsewhere",
    }
}

/// Returns the nodes to which one of the programs sends the statements of rows with the same configuration.
fn nodes_of_rows<'a>(
    rows: impl Iterator<Item = &'a Row>,
    conf: &str,
    is_ours: bool,
) -> Vec<(&'a Row, BTreeSet<usize>)> {
    let states = states();
    let cluster = shared();
    let database = cluster.database("routes");
    cluster.prepare(&database, SCHEMA);
    cluster.catch_up();
    let program = if is_ours { Program::under_test() } else { Program::Pgpool(PathBuf::from(PGPOOL)) };
    let mut side = Side::start(program, &database, conf);
    rows.map(|row| (row, side.nodes(row, state(&states, row).before))).collect()
}

fn reaches_documented_node(row: &Row, nodes: &BTreeSet<usize>) -> bool {
    match row.node.as_str() {
        "primary" => *nodes == BTreeSet::from([0]),
        "balance" if row.conf.contains("redirect") => *nodes == BTreeSet::from([0]),
        // The primary repeats a write that the rules did not detect and a standby rejected.
        "balance" => nodes.contains(&1),
        // Other nodes receive it before their next statement.
        "both" => nodes.contains(&0),
        _ => nodes.len() == 1,
    }
}

#[test]
fn rules_of_the_document_hold_on_servers_and_for_pgpool() {
    let document = fs::read_to_string(DOCUMENT).unwrap();
    let rows = rows(&document);
    let confs: BTreeSet<&str> = rows.iter().map(|row| row.conf.as_str()).collect();
    let (mut theirs, mut wrong) = (BTreeMap::new(), Vec::new());
    // No change of pgbalancer changes the routes of pgpool-II.
    let runs_pgpool = short_or_full(updates(), true);
    // The programs wait more than they work. But if all start at once, first reads outlast their wait for the catalog.
    for confs in Vec::from_iter(confs).chunks(4) {
        std::thread::scope(|scope| {
            let started = confs
                .iter()
                .flat_map(|conf| [(*conf, false), (*conf, true)])
                .filter(|(_, is_ours)| *is_ours || runs_pgpool)
                .map(|(conf, is_ours)| {
                    let of_conf = rows.iter().filter(move |row| row.conf == conf);
                    (is_ours, scope.spawn(move || nodes_of_rows(of_conf, conf, is_ours)))
                });
            for (is_ours, thread) in started.collect::<Vec<_>>() {
                for (row, nodes) in thread.join().unwrap() {
                    if !is_ours {
                        let is_primary = row.conf.contains("redirect") && nodes == BTreeSet::from([0]);
                        theirs.insert(row.line, if is_primary { "balance or primary" } else { word(&nodes) });
                    } else if !reaches_documented_node(row, &nodes) && !updates() {
                        wrong.push(format!(
                            "line {}: {}: pgbalancer to {nodes:?}",
                            row.line + 1,
                            row.statement
                        ));
                    }
                }
            }
        });
    }
    if updates() {
        return update(|row| {
            let their = theirs.get(&row.line)?;
            let why = row.otherwise.split_once(": ").map_or("", |(_, why)| why);
            let differs = !their.contains(row.node.as_str());
            let otherwise = if differs { format!("{their}: {why}") } else { String::new() };
            Some([row.node.clone(), row.reason.clone(), otherwise])
        });
    }
    for row in rows.iter().filter(|_| runs_pgpool) {
        let expected = row.otherwise.split_once(": ").map_or(row.node.as_str(), |(node, _)| node);
        let their = theirs.get(&row.line).copied().unwrap_or_default();
        if !their.contains(expected) {
            wrong.push(format!("line {}: {}: pgpool-II to {their}", row.line + 1, row.statement));
        }
    }
    assert!(wrong.is_empty(), "{} rows:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn rest_api_routes_like_explain_route() {
    let document = fs::read_to_string(DOCUMENT).unwrap();
    // Both explain statements for a new session.
    let rows: Vec<Row> = rows(&document).into_iter().filter(|row| row.state == "idle").collect();
    let confs: BTreeSet<&str> = rows.iter().map(|row| row.conf.as_str()).collect();
    let cluster = shared();
    let database = cluster.database("rest_routes");
    cluster.prepare(&database, SCHEMA);
    cluster.catch_up();
    let (mut compared, mut wrong) = (0, Vec::new());
    for conf in confs {
        let mut settings = Conf::drop_in(cluster).weights([0, 1, 0]).set("rest_api_enabled", "on");
        if let Some((name, value)) = conf.split_once(" = ") {
            settings = settings.set(name, value);
        }
        let balancer = Balancer::start(settings);
        let mut client = Client::connect(&balancer.target(&database));
        for row in rows.iter().filter(|row| row.conf == conf) {
            let body = serde_json::json!({"sql": row.statement, "user": "postgres", "database": database});
            // First, as the answers to EXPLAIN ROUTE are shared.
            let route = post(&balancer, "/api/v1/route", &body.to_string()).success_json();
            let of = |name: &str| route[name].to_string().trim_matches('"').to_owned();
            let found = [of("node"), of("target"), of("rule"), of("reason")];
            // The document has the routing rules, which leave the choice of the load balance node to the session.
            if found[3].replace('\\', "") != row.reason && found[2] != "redirect_list" {
                wrong.push(format!("line {}: {}: {found:?}", row.line + 1, row.statement));
            }
            let explained = client.query(&format!("PGPOOL EXPLAIN ROUTE {}", row.statement));
            if explained.error().is_some() {
                assert_eq!(row.statement, ";", "cannot be explained");
                continue;
            }
            let expected =
                ["node_id", "target", "rule", "reason"].map(|name| explained.column(name)[0].clone());
            if found != expected {
                wrong.push(format!("{}: {found:?} instead of {expected:?}", row.statement));
            }
            compared += 1;
        }
    }
    assert!(wrong.is_empty() && compared > 200, "{compared} rows:\n{}", wrong.join("\n"));
}
