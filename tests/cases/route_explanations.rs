//! `bctl route`, the REST API and `PGPOOL EXPLAIN ROUTE` name the node on which a statement really runs.
//!
//! Explanations are also compared with the real nodes under drawn settings, rules and lag: three configurations in the tier `hosts`, and 60 more
//! in the long tier. `EXPLANATIONS_SEED=n` repeats one.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::replay::Replay;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, Cluster, seeds, wait};
use crate::simulation::rng::Rng;

fn route(balancer: &Balancer, request: &Value) -> Value {
    post(balancer, "/api/v1/route", &request.to_string()).success_json()
}

fn set_rule(balancer: &Balancer, rule: &Value) {
    post(balancer, "/api/v1/statements/rules", &rule.to_string()).success_json();
}

#[test]
fn explanation_names_rules_and_missing_facts() {
    let fixture = Fixture::new("missing_facts", |conf| reads_on_node_1(conf).set("rest_api_enabled", "on"));
    let balancer = &fixture.balancer;
    for (sql, object) in [("TABLE t", "table t"), ("SELECT total()", "function total")] {
        let unknown = route(balancer, &json!({"sql": sql}));
        assert_eq!((&unknown["node"], &unknown["target"]), (&Value::Null, &json!("unknown")));
        assert!(unknown["reason"].as_str().unwrap().contains(&format!("postgres has no {object}")));
    }
    let mut client = fixture.client();
    let explained = client.query("PGPOOL EXPLAIN ROUTE SELECT total()");
    assert_eq!(
        [explained.column("rule"), explained.column("functions")].concat(),
        ["unknown_function", "total (unknown)"]
    );

    set_rule(balancer, &json!({"name": "bi", "user": "bi", "route": "primary"}));
    let read = route(balancer, &json!({"sql": "TABLE t", "database": fixture.database}));
    assert_eq!(read["passed_over"], json!(["node 0: its weight is 0", "node 2: its weight is 0"]));
    assert_eq!(
        (&read["node"], &read["assumed"][0]),
        (&json!(1), &json!("no rule or redirect list names the user"))
    );
    let routed = route(balancer, &json!({"sql": "TABLE t", "database": fixture.database, "user": "bi"}));
    assert_eq!(
        json!([routed["node"], routed["target"], routed["rule"], routed["statement_rules"]]),
        json!([0, "primary", "operator_route", ["bi"]])
    );

    set_rule(balancer, &json!({"statement": "TABLE t", "reject": true, "reason": "too slow"}));
    wait::until_equal(vec!["this statement is blocked by an operator: too slow".to_owned()], || {
        client.query("PGPOOL EXPLAIN ROUTE TABLE t").column("reason")
    });
    let rules = get(balancer, "/api/v1/statements/rules").success_json();
    assert!(rules["rules"].as_array().unwrap().iter().all(|rule| rule["matched"] == 0), "{rules}");
}

/// The explanation needs the primary's WAL position, and so the only connection. It then answers without a server.
#[test]
fn session_is_idle_after_an_explanation_that_has_waited() {
    let fixture = Fixture::new("explanation_waits", |conf| {
        let conf = reads_on_node_1(conf).set("rest_api_enabled", "on").set("read_after_write", "strict");
        conf.set("num_init_children", "1").set("default_pool_size", "1")
    });
    let waits = || {
        let report = get(&fixture.balancer, "/api/v1/sessions").success_json();
        report["sessions"].as_array().unwrap().iter().filter(|it| it["wait"] == "connection").count()
    };
    let [mut holder, mut asker] = [fixture.client(), fixture.client()];
    asker.query("TABLE t").succeeded();
    holder.run(&["BEGIN", "UPDATE t SET n = 2"]);
    asker.simple("PGPOOL EXPLAIN ROUTE TABLE t").send();
    wait::until_equal(1, waits);
    holder.run(&["COMMIT"]);
    asker.read_until_ready().succeeded();
    wait::until_equal(0, waits);
}

#[test]
fn session_with_a_long_statement_shows_that_it_is_cut() {
    let fixture = Fixture::new("shortened", |conf| conf.set("rest_api_enabled", "on"));
    let mut client = fixture.client();
    client.query("BEGIN").succeeded();
    for (letters, is_cut) in [("x".repeat(900), false), ("x".repeat(1100), true), ("ü".repeat(600), true)] {
        client.query(&format!("SELECT '{letters}' FROM t FOR SHARE")).succeeded();
        wait::until_true("the statement of the session", || {
            let report = get(&fixture.balancer, "/api/v1/sessions").success_json();
            let is_it = |it: &Value| {
                it["state"] == "idle in transaction"
                    && it["fingerprint"].is_string()
                    && it["is_statement_shortened"] == is_cut
            };
            report["sessions"].as_array().unwrap().iter().any(is_it)
        });
    }
}

const SCHEMA: &str = "CREATE TABLE quiet AS SELECT 1 AS n; CREATE TABLE written (n int); INSERT INTO written VALUES (1);
    CREATE TABLE other (n int); CREATE UNLOGGED TABLE staging AS SELECT 1 AS n; CREATE VIEW v AS TABLE written;
    CREATE FUNCTION reads() RETURNS int STABLE LANGUAGE sql AS 'SELECT max(n) FROM written';
    CREATE FUNCTION may_write() RETURNS int VOLATILE LANGUAGE sql AS 'SELECT 1'";

/// Each returns the port of its server. The first four are plain reads, which have the most choices.
const STATEMENTS: [&str; 12] = [
    "SELECT current_setting('port') FROM quiet",
    "SELECT current_setting('port') FROM quiet /*team='bi'*/",
    "SELECT current_setting('port') FROM written LIMIT 1",
    "SELECT current_setting('port') FROM written LIMIT 1 /*team='bi'*/",
    "SELECT current_setting('port') FROM v LIMIT 1",
    "SELECT current_setting('port'), reads()",
    "SELECT current_setting('port'), may_write()",
    "SELECT current_setting('port') FROM staging",
    "/*NO LOAD BALANCE*/ SELECT current_setting('port')",
    "SELECT current_setting('port'); SELECT 2",
    "SELECT current_setting('port') FROM quiet FOR SHARE",
    "INSERT INTO other VALUES (1) RETURNING current_setting('port')",
];

/// The parameters that are drawn, each with its values.
const SETTINGS: [(&str, &[&str]); 14] = [
    ("backend_weight0", &["0", "1"]),
    ("backend_weight1", &["1", "1", "0"]),
    ("backend_weight2", &["1", "0"]),
    ("load_balance_algorithm", &["weighted_random", "adaptive"]),
    ("statement_level_load_balance", &["on", "off"]),
    ("read_after_write", &["global", "global", "off", "session", "strict"]),
    ("monotonic_reads", &["on", "off"]),
    ("delay_threshold", &["0", "100000"]),
    ("prefer_lower_delay_standby", &["on", "off"]),
    ("balance_writable_transactions", &["on", "off"]),
    ("read_only_fallback", &["on", "off"]),
    ("app_name_redirect_preference_list", &["''", "'bi:1'", "'bi:primary'", "'bi:standby(0.5)'"]),
    ("database_redirect_preference_list", &["''", "''", "'listed:standby'", "'shop:2'"]),
    ("database_nodes1", &["'1'", "'0,2'"]),
];

/// Where a statement ends; `None` stands for an error of pgbalancer.
type Outcomes = BTreeSet<Option<usize>>;

/// Returns the outcomes that an explanation allows.
fn explained_outcomes(target: &str, node: Option<usize>, candidates: Vec<usize>) -> Outcomes {
    let has_choice = ["load balance node", "read-only endpoint"].contains(&target);
    if has_choice { candidates.into_iter().map(Some).collect() } else { [node].into() }
}

/// A statement, and the sessions that run it.
#[derive(Debug)]
struct Case {
    sql: &'static str,
    database: &'static str,
    application: &'static str,
    /// Only `PGPOOL EXPLAIN ROUTE` knows about a transaction.
    begin: Option<&'static str>,
}

/// pgbalancer with drawn settings, in front of a cluster whose node 1 may lag.
struct World<'a> {
    cluster: &'a Cluster,
    balancer: Balancer,
    /// The settings draw each candidate so often that a test can expect to see it.
    is_drawn_by_weight: bool,
}

impl World<'_> {
    fn start<'a>(cluster: &'a Cluster, database: &str, rng: &mut Rng) -> World<'a> {
        let mut conf = Conf::of(cluster)
            .set("rest_api_enabled", "on")
            .set("sr_check_period", "1")
            .set("failover_wait_timeout", "1")
            .set("delay_threshold_by_time", "0")
            .set("database_read_only2", "on")
            .set("database_name3", "'*'");
        for (row, name) in ["shop", "listed", "reports"].into_iter().enumerate() {
            conf = conf
                .set(&format!("database_name{row}"), name)
                .set(&format!("database_dbname{row}"), database);
        }
        let conf = SETTINGS.iter().fold(conf, |conf, (name, values)| conf.set(name, rng.pick(values)));
        let is_drawn_by_weight = conf.text().contains("weighted_random");
        World { cluster, balancer: Balancer::start(conf), is_drawn_by_weight }
    }

    /// Lets node 1 lack a write to the table `written`, which is larger than the delay threshold.
    fn let_standby_lag(&self, replay: &mut Replay) {
        replay.pause();
        let mut client = Client::connect(&self.balancer.target("shop"));
        client
            .query("DELETE FROM written WHERE n > 1; INSERT INTO written SELECT generate_series(2, 3000)")
            .succeeded();
    }

    /// Waits until the replication check has measured the present delays.
    fn await_delays(&self, lags: bool) {
        wait::until_equal([lags, false].map(Some), || {
            let nodes = get(&self.balancer, "/api/v1/nodes").success_json();
            [1, 2].map(|id| Some(nodes["nodes"][id]["replication_lag_bytes"].as_u64()? > 100_000))
        });
    }

    /// Replaces a rule with a drawn one.
    fn draw_rule(&self, name: &str, rng: &mut Rng) -> Value {
        let conditions = [
            json!({"application": "bi"}),
            json!({"database": "shop"}),
            json!({"database": "reports"}),
            json!({"user": "postgres", "application": "web"}),
            json!({"user": "another"}),
            json!({"tag": "team=bi"}),
            json!({"statement": rng.pick(&STATEMENTS)}),
        ];
        let actions = [
            json!({"route": "standby"}),
            json!({"route": "standby"}),
            json!({"route": "primary"}),
            json!({"reject": true}),
            json!({"route": "primary", "count_only": true}),
            json!({"max_concurrent": 1}),
            json!({"nodes": [1]}),
            json!({"nodes": [0, 2]}),
            json!({"nodes": [1], "max_lag_seconds": 3600}),
            json!({"nodes": [1, 2], "max_lag_seconds": 1}),
            json!({"max_lag_seconds": 3600, "no_primary": true}),
            json!({"nodes": [1], "no_primary": true}),
        ];
        let mut rule = json!({"name": name});
        for part in [rng.pick(&conditions), rng.pick(&actions)] {
            rule.as_object_mut().unwrap().extend(part.as_object().unwrap().clone());
        }
        set_rule(&self.balancer, &rule);
        rule
    }

    /// Runs the statement in a new session, after that session has explained it. Returns where it has run.
    fn run(&self, case: &Case) -> Result<Option<usize>, String> {
        let options = [("application_name", case.application)];
        let mut client = Client::try_connect(&self.balancer.target(case.database), &options).unwrap();
        case.begin.iter().for_each(|sql| drop(client.query(sql).succeeded()));
        let explained = client.query(&format!("PGPOOL EXPLAIN ROUTE {}", case.sql)).succeeded();
        let column = |name: &str| explained.column(name).remove(0);
        let node = column("node_id").parse().ok();
        let candidates = column("candidates").split(", ").filter_map(|it| it.parse().ok()).collect();

        let mut reply = Reply::default();
        // The error 57P03 ends the session, so that no ReadyForQuery follows.
        _ = client.simple(case.sql).send().try_read_until_ready(&mut reply);
        let real = match reply.error() {
            None => Some(self.cluster.node_of_port(&reply.value().unwrap())),
            Some(error) if error.code == "57B01" => None,
            // A rule excludes the primary, and its standby has not caught up.
            Some(error) if error.code == "57P03" => None,
            // A read-only session or transaction cannot run some statements, so their node does not show.
            Some(error) if ["25006", "0A000"].contains(&&*error.code) => node,
            Some(error) => return Err(format!("{error:?}")),
        };
        if !explained_outcomes(&column("target"), node, candidates).contains(&real) {
            return Err(format!("it ran on {real:?}, but the session has explained {:?}", explained.rows()));
        }
        Ok(real)
    }

    /// Checks that the statement runs only on the nodes that the REST API names, and on each of them.
    fn compare(&self, case: &Case) -> Result<(), String> {
        let Case { sql, database, application, begin } = case;
        let request =
            json!({"sql": sql, "database": database, "application": application, "user": "postgres"});
        let report = route(&self.balancer, &request);
        let candidates = serde_json::from_value(report["candidates"].clone()).unwrap();
        let node = report["node"].as_u64().map(|node| node as usize);
        let explained = explained_outcomes(report["target"].as_str().unwrap(), node, candidates);

        let mut real = Outcomes::new();
        let expects_all = self.is_drawn_by_weight && begin.is_none();
        for session in 0..60 {
            real.insert(self.run(case)?);
            // A rejection has no random part, and may take a second.
            if (session >= 5 || real.contains(&None)) && (!expects_all || explained.is_subset(&real)) {
                break;
            }
        }
        let is_right = begin.is_some() || (real.is_subset(&explained) && (!expects_all || real == explained));
        if is_right { Ok(()) } else { Err(format!("it ran on {real:?}, but the API has explained {report}")) }
    }
}

/// Compares drawn statements in one drawn world for each seed. `EXPLANATIONS_SEED` repeats a single seed.
fn compare_explanations(seeds: std::ops::Range<u64>) {
    let cluster = Cluster::private();
    let database = cluster.database("explained");
    cluster.prepare(&database, SCHEMA);
    let mut replay = Replay::of(&cluster);
    for seed in seeds::number("EXPLANATIONS_SEED").map_or(seeds, |seed| seed..seed + 1) {
        let rng = &mut Rng::new(seed);
        replay.catch_up();
        let world = World::start(&cluster, &database, rng);
        let lags = seed % 3 != 0;
        if lags {
            world.let_standby_lag(&mut replay);
        }
        world.await_delays(lags);
        let mut rules = [Value::Null, Value::Null];
        for number in 0..20 {
            if number % 3 == 2 {
                rules[number % 2] = world.draw_rule(&format!("rule{}", number % 2), rng);
            }
            let case = Case {
                sql: rng.pick(&STATEMENTS[..if number % 2 == 0 { 4 } else { STATEMENTS.len() }]),
                database: rng.pick(&["shop", "shop", "shop", "listed", "reports"]),
                application: rng.pick(&["web", "bi"]),
                begin: *rng.pick(&[None, None, None, None, Some("BEGIN"), Some("BEGIN READ ONLY")]),
            };
            // A standby may replay a write, or a worker may get a new rule, between an explanation and its statement. Only
            // a difference that lasts is a fault.
            let differences = (0..5).map(|_| {
                let difference = world.compare(&case).err()?;
                await_replay(&cluster, &database, lags);
                Some(difference)
            });
            if let Some(all) = differences.collect::<Option<Vec<_>>>() {
                let conf = std::fs::read_to_string(world.balancer.conf_path()).unwrap();
                panic!("seed {seed}, lag {lags}: {case:?}: {}\n{rules:?}\n{conf}", all[0]);
            }
        }
    }
}

/// Waits until the standbys that do not lag have all WAL, also the part that the primary has not flushed yet.
fn await_replay(cluster: &Cluster, database: &str, lags: bool) {
    cluster.on_primary(database, "INSERT INTO other VALUES (1) RETURNING n");
    let written = cluster.on_primary(database, "SELECT pg_current_wal_flush_lsn()");
    let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
    for node in if lags { 2..=2 } else { 1..=2 } {
        wait::until_true("a standby to catch up", || cluster.on_node(node, database, &replayed) == "t");
    }
}

mod hosts {
    #[test]
    fn explanation_names_the_nodes_that_run_a_statement() {
        super::compare_explanations(1..4);
    }
}

mod long {
    #[test]
    fn explanation_names_the_nodes_in_many_worlds() {
        super::compare_explanations(4..64);
    }
}
