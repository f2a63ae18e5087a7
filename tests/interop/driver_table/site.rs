//! A cluster behind pgbalancer and pgbouncer, and the experiment for each column of the table.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::drivers::Program;
use super::relay::{HELD_KEY, LOST_KEY, Relay};
use crate::harness::balancer::Conf;
use crate::harness::node_log::LogPosition;
use crate::harness::pgbouncer::Pgbouncer;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, tools, wait};

const DATABASE: &str = "postgres";
const KEYS: usize = 1000;

/// Plans are counted in rounds of this many calls. Each call has two reads.
const CALLS_PER_ROUND: usize = 5;

/// Rounds in which a kept plan must appear. pgbalancer measures 8 executions, and then each server connection plans 6 times.
const MAX_ROUNDS: usize = 6;

/// The same once automatic preparation has begun. After each delay on a busy machine, it measures the original 16 times.
const MAX_PREPARED_ROUNDS: usize = 60;

/// One way of a driver, in or outside of transactions, with a join that no other case uses.
#[derive(Clone)]
pub(super) struct Case<'a> {
    program: &'a Program,
    driver: &'static str,
    way: &'static str,
    scope: &'static str,
    port: u16,
    /// A table alias that identifies the join in logs and statistics.
    alias: String,
    /// Number of reads that the driver was asked for.
    reads: usize,
}

impl Case<'_> {
    /// Returns a join that takes far longer to plan than to execute.
    fn sql(&self) -> String {
        let alias = &self.alias;
        format!(
            "SELECT {alias}.value FROM items {alias} JOIN items b ON b.parent = {alias}.id \
             JOIN items c ON c.parent = b.id JOIN items d ON d.parent = c.id WHERE d.key = $1"
        )
    }

    /// Returns the join as the reports show it to an operator.
    fn sent_sql(&self) -> String {
        if self.way == "preferQueryMode=simple" { self.sql().replace("$1", "($1)") } else { self.sql() }
    }

    /// Keys rarely repeat, because pgbalancer stops preparing the values of a delayed execution.
    fn next_key(&self) -> String {
        format!("key{}", self.reads % KEYS)
    }

    /// Begins a call with this first key, and returns the correct answer.
    fn send(&mut self, first: &str) -> String {
        self.reads += 1;
        let second = self.next_key();
        self.reads += 1;
        let port = self.port.to_string();
        self.program.send(&[self.driver, self.way, &port, &self.sql(), self.scope, first, &second]);
        format!("{first} {second}").to_uppercase()
    }

    fn call(&mut self) {
        let expected = self.send(&self.next_key());
        assert_eq!(self.program.answer(), expected, "{}, {}, {}", self.driver, self.way, self.scope);
    }
}

pub(super) struct Site {
    admin: Client,
    balancer: Balancer,
    /// Between pgbalancer and the standbys.
    standby_relay: Arc<Relay>,
    _pgbouncer: Pgbouncer,
    /// Between the drivers and pgbouncer.
    pgbouncer_relay: Arc<Relay>,
    pgbouncer_port: u16,
    cluster: Cluster,
    cases: usize,
}

impl Site {
    pub(super) fn start() -> Site {
        // In the shared cluster, the writes of other tests would let the standbys lag.
        let cluster = Cluster::private();
        let schema = format!(
            "CREATE TABLE items (id int PRIMARY KEY, parent int NOT NULL, key text NOT NULL UNIQUE, value text)
                 WITH (autovacuum_enabled = off);
             INSERT INTO items SELECT n, n, 'key' || n, 'KEY' || n FROM generate_series(0, {KEYS}) n;
             INSERT INTO items VALUES (-1, -1, '{LOST_KEY}', upper('{LOST_KEY}'));
             ANALYZE items;
             ALTER DATABASE {DATABASE} SET log_planner_stats = on"
        );
        cluster.prepare(DATABASE, &schema);

        let standby_relay = Arc::new(Relay::default());
        // Plans are counted on one server, as behind pgbouncer. Random nodes would give random counts.
        let mut conf =
            Conf::of(&cluster).with_weighted_reads().weights([0, 1, 0]).set("num_init_children", "1");
        for node in cluster.standbys() {
            conf =
                conf.set(&format!("backend_port{}", node.id), &standby_relay.listen(node.port).to_string());
        }
        let balancer = Balancer::start(conf);
        let mut admin = Client::connect(&balancer.target(DATABASE));
        let read = "SELECT inet_server_port() FROM items WHERE id = 1";
        wait::until_equal(cluster.nodes[1].port.to_string(), || admin.query_value(read));

        let ini = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nauth_type = trust\nauth_file = users\n\
             pool_mode = transaction\nmax_prepared_statements = 200\nignore_startup_parameters = extra_float_digits",
            cluster.primary().port
        );
        let pgbouncer = Pgbouncer::start(
            &tools::installed("peers/bin/pgbouncer"),
            &ini,
            &[("users", "\"postgres\" \"\"\n")],
        );
        let pgbouncer_relay = Arc::new(Relay::default());
        let pgbouncer_port = pgbouncer_relay.listen(pgbouncer.port);
        Site {
            admin,
            balancer,
            standby_relay,
            _pgbouncer: pgbouncer,
            pgbouncer_relay,
            pgbouncer_port,
            cluster,
            cases: 0,
        }
    }

    pub(super) fn use_both_standbys(&mut self) {
        self.balancer.rewrite(|conf| conf.weights([0, 1, 1]));
        self.balancer.reload();
    }

    pub(super) fn target(&self) -> ConnectTarget {
        self.balancer.target(DATABASE)
    }

    pub(super) fn new_case<'a>(
        &mut self,
        program: &'a Program,
        driver: &'static str,
        way: &'static str,
        scope: &'static str,
    ) -> Case<'a> {
        self.cases += 1;
        let alias = format!("case{:03}", self.cases);
        Case { program, driver, way, scope, port: self.balancer.port, alias, reads: 0 }
    }

    fn log_positions(&self) -> Vec<LogPosition> {
        self.cluster.nodes.iter().map(|node| node.log.position()).collect()
    }

    /// Runs a round, and returns how often the servers have planned the join.
    fn count_plans(&self, case: &mut Case) -> usize {
        let since = self.log_positions();
        for _ in 0..CALLS_PER_ROUND {
            case.call();
        }
        let mut plans = 0;
        for node in &self.cluster.nodes {
            // Each plan has the entries LOG, DETAIL and STATEMENT.
            for entries in node.log.entries(since[node.id], DATABASE).windows(3) {
                if entries[0].text == "PLANNER STATISTICS" && entries[2].text.contains(&case.alias) {
                    plans += 1;
                }
            }
        }
        plans
    }

    /// Returns the plans in a round after the warm-up.
    pub(super) fn plans(&mut self, case: &mut Case) -> usize {
        let mut fewest = self.count_plans(case);
        assert!(fewest > 0, "the logs lack the first plan");
        let mut rounds = 1;
        while fewest > 0 && rounds < self.max_rounds(case) {
            fewest = fewest.min(self.count_plans(case));
            rounds += 1;
            // A busy machine can pause the preparation. The warm-up begins again after that pause.
            if self.is_preparation_paused(case) {
                assert!(case.reads < 50_000, "the preparation stays paused");
                rounds = 0;
            }
        }
        fewest
    }

    fn max_rounds(&mut self, case: &Case) -> usize {
        if self.statistic(case, "prepared") == "0" { MAX_ROUNDS } else { MAX_PREPARED_ROUNDS }
    }

    fn is_preparation_paused(&mut self, case: &Case) -> bool {
        // Some drivers put the key into the text: pgx with spaces, and pgjdbc in parentheses.
        ["$1", "'key1'", " 'key1' ", "('key1')"].iter().any(|key| {
            let sql = case.sql().replace("$1", key);
            let route = self.admin.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded();
            let reason = &route.column("not_prepared_because")[0];
            ["slower", "long", "failed"].iter().any(|name| reason.starts_with(name))
        })
    }

    /// Returns the plans in a round after the warm-up, and the messages of a call.
    pub(super) fn observe_pgbouncer(&self, case: &Case) -> (usize, String) {
        let mut case = Case { port: self.pgbouncer_port, ..case.clone() };
        // Some drivers prepare the sixth execution, and the server then plans 6 more times.
        for _ in 0..7 {
            case.call();
        }
        let plans = self.count_plans(&mut case);
        (plans, self.pgbouncer_relay.record(|| case.call()))
    }

    /// True if the reads of the session reach both standbys.
    pub(super) fn is_balanced(&self, case: &mut Case) -> bool {
        let since = self.log_positions();
        // `monotonic_reads` lets a session change its standby only from time to time.
        let start = Instant::now();
        while start.elapsed() < wait::LIMIT {
            case.call();
            let is_on_both = self.cluster.standbys().iter().all(|node| {
                node.log.statements(since[node.id], DATABASE).iter().any(|text| text.contains(&case.alias))
            });
            if is_on_both {
                return true;
            }
        }
        false
    }

    /// Returns a column of `SHOW POOL_STATEMENTS` for the join.
    pub(super) fn statistic(&mut self, case: &Case, column: &str) -> String {
        let report = self.admin.query("SHOW POOL_STATEMENTS").succeeded();
        let row = report.column("statement").iter().position(|text| text.contains(&case.alias));
        row.map(|row| report.column(column).swap_remove(row)).unwrap_or_default()
    }

    /// True if the statistics have one call for each read so far.
    pub(super) fn is_counted_once(&mut self, case: &Case) -> bool {
        self.statistic(case, "calls") == case.reads.to_string()
    }

    /// True if one rule for the join lets it queue, and another one rejects it.
    pub(super) fn is_limited(&mut self, case: &mut Case) -> bool {
        let rule = format!("PGPOOL RULE 'limit' STATEMENT '{}'", case.sent_sql());
        self.admin.run(&[&format!("{rule} MAX_CONCURRENT 1")]);
        let has_queued = self.queues_behind_other_session(case);
        self.admin.run(&[&format!("{rule} REJECT")]);
        case.send(&case.next_key());
        let is_rejected = case.program.answer() == "error 57B01";
        self.admin.run(&["PGPOOL DROP RULE 'limit'"]);
        // The error may have emptied the statement cache of the driver, which later experiments need.
        for _ in 0..3 {
            case.call();
        }
        has_queued && is_rejected
    }

    fn queues_behind_other_session(&mut self, case: &mut Case) -> bool {
        let mut holder = Client::connect(&self.target());
        let mut count = |name| self.admin.query("SHOW POOL_RULES").succeeded().column(name).remove(0);
        let gate = self.standby_relay.gate.lock().unwrap();
        holder.simple(&case.sent_sql().replace("$1", &format!("'{HELD_KEY}'"))).send();
        wait::until_true("the other session to reach the limit", || count("running") == "1");

        let expected = case.send(&case.next_key());
        let mut early_answer = None;
        wait::until_true("the read to queue or to end", || {
            early_answer = case.program.try_answer();
            early_answer.is_some() || count("queued") != "0"
        });
        let has_queued = count("queued") != "0";

        drop(gate);
        holder.read_until_ready().succeeded();
        holder.terminate();
        assert_eq!(early_answer.unwrap_or_else(|| case.program.answer()), expected);
        has_queued
    }

    /// Breaks the connection to a standby during a read. Returns the SQLSTATE if the application gets an error.
    pub(super) fn lose_standby(&self, case: &mut Case) -> Result<(), String> {
        let is_armed = &self.standby_relay.is_armed;
        is_armed.store(true, Ordering::SeqCst);
        // Reads may avoid the standbys for a moment after the losses of earlier cases.
        let (expected, answer) = wait::until("a read on a standby", wait::LIMIT, || {
            let expected = case.send(LOST_KEY);
            let answer = case.program.answer();
            if is_armed.load(Ordering::SeqCst) { None } else { Some((expected, answer)) }
        });
        // The session must continue even after an error.
        case.call();
        if let Some(code) = answer.strip_prefix("error ") {
            return Err(code.to_owned());
        }
        assert_eq!(answer, expected);
        Ok(())
    }
}
