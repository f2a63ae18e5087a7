//! Compares many short random sequences through pgbalancer with the same sequences on PostgreSQL itself.
//!
//! The sequences mix text that pgbalancer's grammar can and cannot parse, settings, roles, prepared
//! statements, definitions that another session changes, failures of nodes, promotions, and new numbers for the nodes. After each sequence, role and
//! settings are compared, too. Some begin with many equal transactions and a different one, because no answer may
//! depend on earlier transactions. `RANDOM_SEQUENCES_SEED=n` runs sequence n with every configuration, and
//! `RANDOM_SEQUENCES=n` runs n sequences from there on, each with one configuration.
//! `RANDOM_SEQUENCES_SERVER` selects a version of PostgreSQL other than 19, or `debian`. A sequence that differs
//! is shrunk. The standby has other defaults than the primary, such as another time zone, which no sequence may notice.
//!
//! One in six sequences begins with 25 equal transactions. One in 1,000 crashes a server, one in 251 promotes the standby, and one in 40 renumbers
//! the nodes, half of the last two within a snapshot. A difference is printed with its seed, and with the steps that it needs.

mod failures;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cases::random_sessions::{
    Changes, EVENTS, Op, Random, Side, Step, Vocabulary, compare, describe, shrink,
};
use crate::harness::balancer::Conf;
use crate::harness::promtool::Page;
use crate::harness::rest::get;
use crate::harness::seeds::number;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, pcp};

const SEQUENCES: u64 = 45;
/// Index of the configuration whose reads run in batches.
const CONFIGURATION_WITH_CROWD: usize = 4;
/// Sequences that run on the same connections.
const SEQUENCES_PER_CONNECTION: u64 = 20;
const MAX_DIFFERENCES: u64 = 10;
/// One in this number of sequences begins with the second number of equal transactions.
const SEQUENCES_PER_HABIT: usize = 6;
const HABIT_LENGTH: usize = 25;

/// The defaults of the first primary and of the direct server. The standby keeps the built-in values of these.
const PRIMARY_DEFAULTS: [&str; 2] = ["timezone = 'Asia/Tokyo'", "DateStyle = 'SQL, DMY'"];
/// The defaults that only the standby has.
const STANDBY_DEFAULTS: [&str; 3] =
    ["bytea_output = escape", "search_path = other, public", "array_nulls = off"];

/// Definitions that no sequence changes.
const SETUP: &str = "
    CREATE SCHEMA other; GRANT USAGE ON SCHEMA other TO alice;
    CREATE TABLE owned (tenant text, n int); INSERT INTO owned VALUES ('one', 1), ('two', 2), ('é', 3);
    ALTER TABLE owned ENABLE ROW LEVEL SECURITY; GRANT ALL ON owned TO alice;
    CREATE POLICY own ON owned USING (tenant = current_setting('app.a', true));
    CREATE FUNCTION set_a(text) RETURNS text LANGUAGE sql AS 'SELECT set_config(''app.a'', $1, false)';
    CREATE PROCEDURE become_alice() LANGUAGE plpgsql AS 'BEGIN SET ROLE alice; END';
    CREATE TABLE stamps (created timestamptz DEFAULT now(), updated timestamptz, CHECK (updated >= created));
    CREATE VIEW current_owned AS SELECT * FROM owned WHERE now() > '2000-01-01';
    -- A prepared statement finds a new temporary table at the next invalidation, which depends on other sessions.
    CREATE FUNCTION discard_plans() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN DISCARD PLANS; END';
    CREATE EVENT TRIGGER discard_plans ON ddl_command_end WHEN TAG IN ('CREATE TABLE AS')
        EXECUTE FUNCTION discard_plans()";

/// Definitions that sequences change.
const TABLES: &str = "SET client_min_messages = error;
    DROP TABLE IF EXISTS t, other.t CASCADE; CREATE TABLE t (id int PRIMARY KEY, v text);
    INSERT INTO t SELECT n, 'v' || n FROM generate_series(1, 6) n; GRANT ALL ON t TO alice;
    CREATE TABLE other.t (id int PRIMARY KEY, v text); INSERT INTO other.t VALUES (1, 'other');
    GRANT ALL ON other.t TO alice;
    CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 1';
    DELETE FROM events; RESET client_min_messages";

/// Restores the rows of the tables.
const ROWS: &str = "DELETE FROM t; INSERT INTO t SELECT n, 'v' || n FROM generate_series(1, 6) n;
    DELETE FROM other.t; INSERT INTO other.t VALUES (1, 'other'); DELETE FROM events";

const STATE: &str = "SELECT current_user, session_user, nullif(current_setting('app.a', true), ''),
    nullif(current_setting('app.b', true), ''), current_setting('search_path'), current_setting('TimeZone'),
    current_setting('DateStyle'), current_setting('work_mem'), current_setting('client_encoding'),
    current_setting('bytea_output'), current_setting('default_transaction_isolation')";

static VOCABULARY: Vocabulary = Vocabulary {
    reads: &[
        STATE,
        "SELECT id, v FROM t ORDER BY id LIMIT 4",
        "SELECT * FROM t ORDER BY id",
        "SELECT lag(id) IGNORE NULLS OVER (ORDER BY id), v FROM t ORDER BY id",
        "SELECT first_value(v) RESPECT NULLS OVER (ORDER BY id) FROM t",
        "SELECT * FROM owned ORDER BY n",
        "SELECT lag(n) IGNORE NULLS OVER (ORDER BY n), tenant FROM owned ORDER BY n",
        "SELECT v FROM t WHERE v <> 'é' ORDER BY v",
        "SELECT 'é', 'ソ', length('é')",
        "COPY t TO STDOUT (FORMAT json)",
        "COPY (SELECT id FROM t ORDER BY id) TO STDOUT (FORMAT json)",
        "SELECT current_user, session_user",
        "SHOW role",
        "SHOW search_path",
        "SELECT answer()",
        "SELECT date '2020-02-01', '\\x41'::bytea, timestamptz '2020-01-01 00:00+00'",
        "TABLE t ORDER BY 1",
        "SELECT $$a;b$$ /* ; /* ; */ */, U&'\\00e9', E'a\\'b'",
        "SELECT set_config('app.a', 'two', true), lag(1) IGNORE NULLS OVER ()",
    ],
    errors: &[
        "SELECT new syntax FROM nothing",
        "SELECT 1/0, lag(1) IGNORE NULLS OVER ()",
        "SELECT lag(1) IGNORE NULLS OVER () FROM missing",
        "SET app.a = NULL NULL",
        "SELECT 1/(id - 3) FROM t",
        "SET ROLE missing",
        "SELECT 'not closed",
        "EXECUTE nothing",
    ],
    writes: &[
        "INSERT INTO t VALUES (1, 'é') ON CONFLICT (id) DO SELECT RETURNING id, v",
        "INSERT INTO t VALUES (11, 'é') ON CONFLICT (id) DO SELECT FOR UPDATE RETURNING id, v",
        "INSERT INTO t VALUES (12, 'ソ') ON CONFLICT DO NOTHING",
        "UPDATE t SET v = v || 'é' WHERE id % 2 = 0",
        "DELETE FROM t WHERE id > 5",
        "WITH w AS (INSERT INTO t VALUES (2, '') ON CONFLICT (id) DO SELECT RETURNING id) SELECT * FROM w",
        "SELECT set_a('one')",
        "INSERT INTO t VALUES (21, set_a('é'))",
        "ALTER TABLE t ADD IF NOT EXISTS more int DEFAULT 7",
        "ALTER TABLE t ALTER id TYPE bigint",
        "CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 3'",
        "CREATE TEMP TABLE t AS SELECT 1 AS id, 'temporary' AS v",
        "DISCARD TEMP",
        "EXPLAIN (COSTS OFF, ANALYZE, TIMING OFF, SUMMARY OFF, BUFFERS OFF) SELECT set_config('app.b', 'x', false)",
        "CALL become_alice()",
        "DO $$ BEGIN PERFORM set_config('app.b', 'é', false); END $$",
        "CREATE TEMP TABLE IF NOT EXISTS tmp AS SELECT lag(1) IGNORE NULLS OVER () AS a",
        "SELECT * FROM tmp",
    ],
    begins: &[
        "BEGIN",
        "BEGIN",
        "BEGIN",
        "START TRANSACTION READ ONLY",
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "BEGIN READ WRITE",
    ],
    inside: &[
        "SAVEPOINT a",
        "SAVEPOINT a",
        "ROLLBACK TO a",
        "ROLLBACK TO a",
        "RELEASE a",
        "SET LOCAL app.a = 'é'",
        "SET LOCAL app.a = NULL",
        "SET LOCAL work_mem = 7000",
        "SET LOCAL ROLE alice",
        "SET LOCAL search_path = other",
        "SELECT set_config('role', 'alice', true)",
    ],
    settings: &[
        "SET app.a = 'one'",
        "SET app.a = 'é'",
        "SET app.a TO NULL",
        "SET app.b = 'ソ'",
        "SELECT set_config('app.a', 'two', false)",
        "SELECT set_config('app.a', 'é', false), lag(1) IGNORE NULLS OVER ()",
        "SELECT set_config('search_path', 'other', false)",
        "RESET app.a",
        "SET search_path = other, public",
        "SET search_path = NULL",
        "RESET search_path",
        "SET ROLE alice",
        "SELECT set_config('role', 'alice', false)",
        "SET ROLE NONE",
        "RESET ROLE",
        "SET SESSION AUTHORIZATION alice",
        "SET SESSION AUTHORIZATION DEFAULT",
        "SET client_encoding = 'LATIN1'",
        "SET NAMES 'SJIS'",
        "SET client_encoding TO EUC_JP",
        "SET client_encoding TO UTF8",
        "SET DateStyle = 'German'",
        "SET TIME ZONE 'America/Lima'",
        "SET bytea_output = 'escape'",
        "SET default_transaction_isolation = 'repeatable read'",
        "SET work_mem = 5000",
        "SET work_mem = 'much'",
        "RESET work_mem",
        "SHOW work_mem",
        "SET DateStyle = 'ISO, YMD'",
        "RESET ALL",
        "DISCARD ALL",
    ],
    prepared: &[
        "PREPARE q1 AS SELECT set_config('app.a', 'two', false)",
        "PREPARE q1 AS SELECT * FROM t ORDER BY id LIMIT 2",
        "PREPARE q1 AS SELECT lag(v) IGNORE NULLS OVER (ORDER BY id) FROM t",
        "PREPARE q2 (int) AS INSERT INTO t VALUES ($1, 'é') ON CONFLICT (id) DO SELECT RETURNING *",
        "EXECUTE q1",
        "EXECUTE q1",
        "EXECUTE q1",
        "EXECUTE q2 (3)",
        "EXECUTE q2 (31)",
        "EXECUTE s1",
        "DEALLOCATE q1",
        "DEALLOCATE ALL",
    ],
    with_value: &[
        "SELECT v FROM t WHERE id = $1::int",
        "SELECT * FROM t WHERE id = $1",
        "SELECT lag(id) IGNORE NULLS OVER (ORDER BY id) FROM t WHERE id > $1",
        "INSERT INTO t VALUES ($1, 'é') ON CONFLICT (id) DO SELECT RETURNING *",
    ],
};

/// Definitions that another session changes.
const ELSEWHERE: &[&str] = &[
    "ALTER TABLE t ALTER v TYPE varchar(20)",
    "ALTER TABLE t ALTER id TYPE bigint",
    "ALTER TABLE t ALTER id TYPE int",
    "ALTER TABLE t ADD IF NOT EXISTS more int DEFAULT 7",
    "ALTER TABLE t DROP IF EXISTS more",
    "CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 2'",
    "UPDATE t SET v = 'elsewhere' WHERE id = 1",
    "REVOKE ALL ON t FROM alice",
];

/// Returns many transactions with the same read, and one more that continues in another way.
fn habit_with_exception(random: &mut Random) -> Vec<Step> {
    let simple = |sql: &str| Step::Simple(sql.to_owned());
    let extended = |sql: &str, value, rows| {
        Step::Extended(vec![
            Op::Parse("", sql.to_owned()),
            Op::Bind("", "", value),
            Op::Execute("", rows),
            Op::Sync,
        ])
    };
    // A text of its own has no history from other sequences.
    let sql = format!("SELECT id AS id_{}, v FROM t ORDER BY id", random.below(1_000_000));
    let (fetch, next) = (extended(&sql, None, 1), Step::Extended(vec![Op::Execute("", 1), Op::Sync]));
    let read = [simple(&sql), extended(&sql, None, 0), fetch.clone()][random.below(3)].clone();
    let begin = random.one(&["BEGIN", "BEGIN", "BEGIN READ WRITE", "START TRANSACTION READ ONLY"]);
    let begin = if random.below(2) == 0 { simple(begin) } else { extended(begin, None, 0) };
    let usual = [begin, read, simple("COMMIT")];
    let mut steps: Vec<Step> = usual.iter().cycle().take(usual.len() * HABIT_LENGTH + 2).cloned().collect();
    steps.extend(
        (random.below(2) == 0).then_some(Step::Elsewhere("UPDATE t SET v = 'elsewhere' WHERE id = 6")),
    );
    for _ in 0..=random.below(2) {
        steps.extend(match random.below(6) {
            0 => vec![fetch.clone(), next.clone()],
            1 => vec![extended("SELECT count(*) FROM t WHERE v = $1", Some("now"), 0)],
            2 => vec![simple("SELECT count(*) FROM current_owned")],
            3 => vec![simple("INSERT INTO stamps (updated) VALUES (now()) RETURNING updated = created")],
            4 => vec![simple("SELECT pg_typeof(at), at = now() FROM t, now() AS at")],
            _ => vec![simple("UPDATE t SET v = 'rare' WHERE id = 2"), simple(&sql)],
        });
    }
    steps.push(simple(random.one(&["COMMIT", "ROLLBACK"])));
    steps
}

fn step(random: &mut Random, state: char) -> Step {
    let step = match random.below(10) {
        0 | 1 => {
            let several: Vec<&str> = (0..=random.below(3) + 1).map(|_| random.sql(state)).collect();
            Step::Simple(several.join("; "))
        }
        // In a transaction, its locks would block the other session.
        2 if state == 'I' && random.below(3) == 0 => Step::Elsewhere(random.one(ELSEWHERE)),
        _ => random.step(state),
    };
    match step {
        Step::Extended(ops) => Step::Extended(ops.into_iter().flat_map(described).collect()),
        // An EXECUTE after other ends of a failed transaction is tested in `executed_statements` only.
        Step::Simple(text)
            if state == 'E'
                && text.contains("; ")
                && !text.starts_with("COMMIT; ")
                && !text.starts_with("ROLLBACK; ") =>
        {
            let others: Vec<&str> = text.split("; ").filter(|sql| !sql.starts_with("EXECUTE")).collect();
            Step::Simple(others.join("; "))
        }
        step => step,
    }
}

/// Adds a Describe after the Parse message of a named statement: pgbalancer notices that its result types have
/// changed only if the client has seen them.
fn described(op: Op) -> Vec<Op> {
    match op {
        Op::Parse(name, sql) if !name.is_empty() => {
            // EXECUTE would control the transaction only after the following statements of its text.
            let controls_transaction =
                ["COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE"].iter().any(|command| sql.starts_with(command));
            let sql = if controls_transaction { "SHOW DateStyle".to_owned() } else { sql };
            vec![Op::Parse(name, sql), Op::Describe('S', name)]
        }
        _ => vec![op],
    }
}

fn creates_temporary_table(step: &Step) -> bool {
    const COMMAND: &str = "CREATE TEMP TABLE";
    match step {
        Step::Simple(text) => text.contains(COMMAND),
        Step::Extended(ops) => {
            ops.iter().any(|op| matches!(op, Op::Parse(_, text) if text.contains(COMMAND)))
        }
        _ => false,
    }
}

/// One pgbalancer with a pair of databases.
struct Pair {
    /// Ends before pgbalancer does.
    crowd: Option<Crowd>,
    balancer: Arc<Balancer>,
    cluster: Arc<Cluster>,
    targets: [ConnectTarget; 2],
    sides: Option<[Side; 2]>,
    /// Number of sequences.
    ran: u64,
    /// Number of promotions that its pgbalancer is known to have followed.
    promotions: u64,
}

/// Clients that read all the time. A worker sends reads of the sequences together with theirs.
struct Crowd {
    is_done: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Crowd {
    fn start(target: &ConnectTarget) -> Crowd {
        let is_done = Arc::new(AtomicBool::new(false));
        let run = |number: usize| {
            let (is_done, target) = (Arc::clone(&is_done), target.clone());
            thread::spawn(move || {
                let mut reads = VOCABULARY.reads.iter().cycle().skip(number);
                while !is_done.load(Ordering::Relaxed) {
                    // Other sequences drop the table, and crash the server.
                    let Ok(mut client) = Client::try_connect(&target, &[]) else { continue };
                    let _ = client.try_query("DISCARD ALL");
                    while !is_done.load(Ordering::Relaxed) && client.try_query(reads.next().unwrap()).is_ok()
                    {
                        // Leaves most of the CPU time to the sequences.
                        thread::sleep(Duration::from_millis(10));
                    }
                }
            })
        };
        Crowd { threads: (0..8).map(run).collect(), is_done }
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl Pair {
    fn sides(&mut self) -> &mut [Side; 2] {
        self.sides.get_or_insert_with(|| {
            let [direct, mut through] = self.targets.each_ref().map(|target| Side::new(target, TABLES));
            let (balancer, cluster) = (Arc::clone(&self.balancer), Arc::clone(&self.cluster));
            // Only sessions with the same history of settings share batches.
            through.client.query("DISCARD ALL").succeeded();
            through.fail = Some(Box::new(move |failure| failures::cause(failure, &balancer, &cluster)));
            [direct, through]
        })
    }

    /// Runs a sequence, and compares the state of the sessions after it.
    fn run(&mut self, steps: impl FnMut(usize, char) -> Option<Step>) -> (Vec<Step>, Option<String>) {
        if failures::follow_promotions(&self.balancer, &mut self.promotions) {
            self.sides = None;
        }
        let sides = self.sides();
        let (mut done, mut difference) = compare(sides, steps, |_| ());
        let is_closed = |sides: &[Side]| sides.iter().any(|side| side.is_closed);
        if difference.is_none() && !is_closed(sides) {
            let mut ending = [STATE, "ROLLBACK"].into_iter().map(|sql| Step::Simple(sql.to_owned()));
            let (last, found) = compare(sides, |_, _| ending.next(), |_| ());
            if found.is_some() {
                (done, difference) = ([done, last].concat(), found);
            }
        }
        let is_closed = is_closed(sides);
        for step in &done {
            if let Step::Failure(failure) = step {
                // Undoing such a failure may end the sessions, too.
                self.sides.take_if(|_| failure.keeps_transaction());
                failures::repair(*failure, &self.balancer, &self.cluster);
            }
        }
        // A prepared statement finds a new temporary table only if it is the first one of its connection.
        if is_closed || done.iter().any(creates_temporary_table) {
            self.sides = None;
        }
        (done, difference)
    }

    /// Prepares the connections for the next sequence, or closes them.
    fn reset(&mut self) {
        self.ran += 1;
        if self.ran.is_multiple_of(SEQUENCES_PER_CONNECTION) {
            self.sides = None;
        }
        for side in self.sides.iter_mut().flatten() {
            side.client.query("DISCARD ALL").succeeded();
            match std::mem::replace(&mut side.changes, Changes::None) {
                Changes::None => {}
                Changes::Rows => drop(side.client.query(ROWS).succeeded()),
                Changes::Definitions => {
                    for sql in [TABLES, "DISCARD ALL"] {
                        side.client.query(sql).succeeded();
                    }
                }
            }
        }
    }

    /// Runs the sequence of a seed. Returns the description of a difference, or prints the steps if `verbose`.
    fn run_seed(&mut self, seed: u64, verbose: bool) -> Option<String> {
        let mut random = Random::new(seed, &VOCABULARY);
        let length = 5 + random.below(11);
        let mut failure = failures::draw(&mut random, seed).map(|failure| (random.below(length), failure));
        let is_plain = random.below(2) == 0;
        let has_habit = random.below(SEQUENCES_PER_HABIT) == 0;
        let first = match failure.take_if(|(_, it)| it.keeps_transaction() && random.below(2) == 0) {
            Some((_, failure)) => failures::within_snapshot(failure),
            None if has_habit => habit_with_exception(&mut random),
            None => Vec::new(),
        };
        let (steps, difference) = self.run(|number, state| {
            let Some(number) = number.checked_sub(first.len()) else { return first.get(number).cloned() };
            if let Some((_, failure)) = failure.take_if(|(at, _)| *at == number) {
                return Some(Step::Failure(failure));
            }
            (number < length).then(|| match is_plain && random.below(4) > 0 {
                true => random.plain_step(state),
                false => step(&mut random, state),
            })
        });
        let Some(difference) = difference else {
            if verbose {
                eprintln!("{}", describe(seed, &steps, "no difference"));
            }
            self.reset();
            return None;
        };
        // The search for fewer steps can fail itself.
        eprintln!("seed {seed} differs: {difference}");
        let (fewer, shrunk) = shrink(steps.clone(), |fewer| {
            self.sides = None;
            self.run(|number, _| fewer.get(number).cloned())
        });
        self.sides = None;
        Some(match shrunk {
            Some(shrunk) => describe(seed, &fewer, &shrunk),
            None => format!("not repeated: {}", describe(seed, &steps, &difference)),
        })
    }
}

fn pairs(direct: &Cluster, cluster: &Arc<Cluster>) -> Vec<Pair> {
    let conf = Conf::of(cluster).with_data_directories(cluster);
    let conf = conf.set("num_init_children", "2").set("sessions_per_child", "9");
    let conf =
        conf.set("read_after_write", "global").set("rest_api_enabled", "on").set("auto_failback", "on");
    let conf = conf.set("auto_failback_interval", "1").set("backend_weight0", "0");
    let batching = conf
        .clone()
        .set("num_init_children", "1")
        .set("sessions_per_child", "30")
        .set("pool_concurrency", "1");
    let confs = [
        conf.clone().set("pool_mode", "session"),
        conf.clone().set("pool_mode", "transaction"),
        batching.clone(),
        batching
            .clone()
            .set("backend_weight0", "1")
            .set("statement_level_load_balance", "on")
            .set("ai_cache_placement", "always")
            .with_balanced_transactions(),
        // All on the primary, which needs no `read_after_write`.
        batching.set("backend_weight0", "1").set("backend_weight1", "0").set("read_after_write", "off"),
        // Transactions that may write stay on the primary.
        conf.set("backend_weight0", "1"),
    ];
    let start = |(at, conf)| {
        let database = format!("sequences{at}");
        for cluster in [direct, cluster] {
            cluster.prepare("postgres", &format!("CREATE DATABASE {database} TEMPLATE template0"));
            cluster.prepare(&database, SETUP);
            cluster.prepare(&database, EVENTS);
        }
        let balancer = Balancer::start_with(conf, &[pcp::CONF]);
        balancer.wait_roles();
        let targets = [direct.target(0, &database), balancer.target(&database)];
        let crowd = (at == CONFIGURATION_WITH_CROWD).then(|| Crowd::start(&targets[1]));
        Pair {
            balancer: Arc::new(balancer),
            cluster: Arc::clone(cluster),
            targets,
            sides: None,
            ran: 0,
            promotions: 0,
            crowd,
        }
    };
    confs.into_iter().enumerate().map(start).collect()
}

#[test]
fn random_sequences_get_what_a_direct_connection_gets() {
    let server = std::env::var("RANDOM_SEQUENCES_SERVER").unwrap_or("19".to_owned());
    let direct = Cluster::private_with_standbys(server.parse().ok(), 0);
    let cluster = Arc::new(Cluster::private_with_standbys(server.parse().ok(), 1));
    for node in direct.nodes.iter().chain(&cluster.nodes) {
        let target = ConnectTarget { port: node.port, ..direct.target(0, "postgres") };
        let mut client = Client::connect(&target);
        // A crashed server must recover within the time limit.
        let common =
            ["log_statement = none", "wal_retrieve_retry_interval = 100", "checkpoint_timeout = '30s'"];
        let own = if node.id == 0 { &PRIMARY_DEFAULTS[..] } else { &STANDBY_DEFAULTS };
        for setting in common.iter().chain(own) {
            client.query(&format!("ALTER SYSTEM SET {setting}")).succeeded();
        }
        client.query("SELECT pg_reload_conf()").succeeded();
    }
    let first = number("RANDOM_SEQUENCES_SEED");
    let count = number("RANDOM_SEQUENCES").unwrap_or(if first.is_some() { 1 } else { SEQUENCES });
    let first = first.unwrap_or(1);
    eprintln!("{count} sequences from seed {first} on PostgreSQL {server}");
    let (done, differences) = (AtomicU64::new(0), AtomicU64::new(0));
    // A crash affects all sequences that run at the same time.
    let servers = RwLock::new(());
    std::thread::scope(|scope| {
        let pairs = pairs(&direct, &cluster);
        let configurations = pairs.len() as u64;
        for (at, mut pair) in (0..).zip(pairs) {
            let (done, differences, servers) = (&done, &differences, &servers);
            // Each configuration has its share of the crashes.
            let configuration =
                move |seed: u64| (seed + seed / failures::SEQUENCES_PER_CRASH) % configurations;
            let is_own = move |seed: &u64| count == 1 || configuration(*seed) == at;
            scope.spawn(move || {
                for seed in (first..first + count).filter(is_own) {
                    if differences.load(Ordering::Relaxed) >= MAX_DIFFERENCES {
                        return;
                    }
                    let found = if failures::stops_a_server(seed) {
                        let _alone = servers.write().unwrap();
                        pair.run_seed(seed, count == 1)
                    } else {
                        let _shared = servers.read().unwrap();
                        pair.run_seed(seed, count == 1)
                    };
                    if let Some(difference) = found {
                        eprintln!("{difference}");
                        differences.fetch_add(1, Ordering::Relaxed);
                    }
                    let done = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if done.is_multiple_of(1000) {
                        eprintln!("{done} sequences, {} differences", differences.load(Ordering::Relaxed));
                    }
                }
                // A few sequences may end before the reads are known to be short.
                if pair.crowd.is_some() && count >= 1000 {
                    let metrics = Page::parse(&get(&pair.balancer, "/metrics").body);
                    let reads = metrics.sum("pgbalancer_batched_reads_total");
                    eprintln!("{reads} reads ran in batches");
                    assert!(reads > 0.0);
                }
            });
        }
    });
    assert_eq!(differences.into_inner(), 0, "sequences differ, see above");
}
