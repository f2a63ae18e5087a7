//! Compares random sequences on the schema of a grown application with a direct connection.
//!
//! The standby replays nothing during a sequence, so a stale read is a difference. Another session writes and
//! changes the definitions in use, and a third one migrates another tenant meanwhile. `GROWN_SEQUENCES_SEED=n`
//! runs sequence n, and `GROWN_SEQUENCES=n` runs n sequences from there on. `GROWN_SEQUENCES_CONFIGURATION=n`
//! uses configuration n for all of them. A sequence that differs is shrunk.
//!
//! A fifth of the sequences run with `ai_cache_placement = always`, which is configuration 4.

use crate::cases::random_sessions::{Changes, Op, Random, Side, Step, Vocabulary, compare, describe, shrink};
use crate::harness::balancer::Conf;
use crate::harness::replay::Replay;
use crate::harness::seeds::number;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, grown_schema, wait};

const SEQUENCES: u64 = 40;
const MAX_DIFFERENCES: usize = 5;
/// Tenants that the sequences use. The next one gets the concurrent migrations.
const TENANTS: usize = 2;

/// The seeds use these in turn.
const CONFIGURATIONS: [fn(Conf) -> Conf; 5] = [
    |conf| conf,
    |conf| conf.set("debug_batches", "on"),
    |conf| conf.set("num_init_children", "1").set("default_pool_size", "3").set("monotonic_reads", "off"),
    |conf| conf.set("memory_cache_enabled", "on"),
    |conf| conf.set("ai_cache_placement", "always").set("backend_weight0", "0.5"),
];

static VOCABULARY: Vocabulary = Vocabulary {
    reads: &[
        "SELECT code, names -> 'en' FROM countries ORDER BY 1",
        "SELECT id, team, title FROM documents ORDER BY id",
        "SELECT count(*) FROM documents WHERE title % 'plans'",
        "TABLE notes ORDER BY 1, 2",
        "TABLE members ORDER BY 1, 2",
        "SELECT id, t.member_count FROM teams t ORDER BY id",
        "TABLE team_sizes ORDER BY id",
        "TABLE visits ORDER BY 1, 2",
        "SELECT count(*) FROM visits_new_1",
        "TABLE counters",
        "TABLE prices",
        "TABLE payments ORDER BY 1, 2",
        "SELECT sum(total) FROM card_payments",
        "SELECT count(*) FROM refunds",
        "SELECT id, address FROM customers ORDER BY id",
        "TABLE orders ORDER BY id",
        "TABLE open_orders ORDER BY id",
        "TABLE tenant_2.open_orders ORDER BY id",
        "WITH orders AS (TABLE items) SELECT sum(price) FROM orders",
        "SELECT action, count(*) FROM audit_log GROUP BY 1 ORDER BY 1",
        "SELECT turnover()",
        "SELECT tenant_1.turnover()",
        "SELECT current_user, current_schema, nullif(current_setting('app.team', true), '')",
    ],
    errors: &["INSERT INTO items VALUES (99, 1)", "SELECT (-1)::amount", "SELECT 'lost'::order_state"],
    writes: &[
        "UPDATE countries SET names = 'en => Chile'",
        "DELETE FROM members WHERE login = 'alice'",
        "CALL join_team(2, 'alice')",
        "DELETE FROM teams WHERE id = 1",
        "UPDATE teams SET id = 3 WHERE id = 2",
        "UPDATE documents SET title = title || 's'",
        "INSERT INTO visits VALUES (2025, 1)",
        "INSERT INTO visits_old VALUES (2001, 2)",
        "UPDATE visits SET year = 2025",
        "INSERT INTO card_payments (total) VALUES (5)",
        "UPDATE payments SET total = total + 1",
        "DELETE FROM card_payments",
        "SELECT next_number()",
        "INSERT INTO customers VALUES (3, 'new@tenant')",
        "DELETE FROM customers WHERE id = 1",
        "WITH gone AS (DELETE FROM tenant_2.customers RETURNING id) SELECT count(*) FROM gone",
        "INSERT INTO open_orders VALUES (3, 2)",
        "UPDATE orders SET state = 'sent'",
        "INSERT INTO items VALUES (2, 7)",
        "DO $$BEGIN EXECUTE 'DELETE FROM ' || 'items'; END$$",
    ],
    begins: &[
        "BEGIN",
        "BEGIN",
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
    ],
    inside: &[
        "SAVEPOINT a",
        "ROLLBACK TO a",
        "SET LOCAL search_path = tenant_2, public",
        "SET LOCAL ROLE alice",
        "SELECT set_config('app.team', '2', true)",
    ],
    settings: &[
        "SET search_path = tenant_2, public",
        "SELECT set_config('search_path', 'public, tenant_2', false)",
        "RESET search_path",
        "SET ROLE alice",
        "SET ROLE alice",
        "RESET ROLE",
        "SET app.team = 2",
    ],
    prepared: &[
        "PREPARE q1 AS SELECT count(*) FROM open_orders",
        "PREPARE q1 AS DELETE FROM orders WHERE id = 1",
        "EXECUTE q1",
        "EXECUTE q1",
    ],
    with_value: &[],
};

/// Statements with exclusive locks. Most of them change the tables that other statements read or write.
const MIGRATIONS: &[&str] = &[
    "TRUNCATE products CASCADE",
    "TRUNCATE customers CASCADE",
    "CREATE TRIGGER added AFTER INSERT OR DELETE ON tenant_1.items FOR EACH ROW EXECUTE FUNCTION count_row()",
    "CREATE POLICY added ON documents USING ((SELECT n > 2 FROM public.counters))",
    "CREATE VIEW tenant_1.refunds AS TABLE public.visits",
    "CREATE OR REPLACE VIEW tenant_1.open_orders AS SELECT id, customer FROM tenant_2.orders",
    "ALTER FUNCTION tenant_1.turnover SET search_path = tenant_2",
    "ALTER TABLE tenant_1.orders ALTER state SET DEFAULT CASE WHEN next_number() > 0 THEN order_state 'paid' END",
];

const UNDO_MIGRATIONS: &str = "DROP TRIGGER IF EXISTS added ON tenant_1.items; DROP POLICY IF EXISTS added ON documents;
    DROP VIEW IF EXISTS tenant_1.refunds;
    CREATE OR REPLACE VIEW tenant_1.open_orders AS SELECT id, customer FROM tenant_1.orders WHERE state = 'open';
    ALTER FUNCTION tenant_1.turnover SET search_path = tenant_1;
    ALTER TABLE tenant_1.orders ALTER state SET DEFAULT 'open'";

/// Commits a change while a sequence runs, and then holds exclusive locks until its end.
const CONCURRENT_MIGRATION: &str = "BEGIN; DROP VIEW IF EXISTS tenant_3.documents;
    CREATE VIEW tenant_3.documents AS TABLE tenant_3.orders; COMMIT;
    BEGIN; LOCK tenant_3.open_orders, tenant_3.customers, tenant_3.items, tenant_3.audit_log";

/// Returns the next step. `may_lock_rows`: the open transaction would block the writes of another session.
fn step(random: &mut Random, state: char, may_lock_rows: &mut bool) -> Step {
    *may_lock_rows &= state != 'I';
    let sql = match random.below(100) {
        0 if state == 'I' => return Step::Elsewhere(random.one(MIGRATIONS)),
        1 => random.one(MIGRATIONS),
        2..15 if !*may_lock_rows => return Step::Elsewhere(random.one(VOCABULARY.writes)),
        15..55 if state != 'E' => random.one(VOCABULARY.reads),
        _ => random.sql(state),
    };
    *may_lock_rows |= !VOCABULARY.reads.contains(&sql) && !VOCABULARY.begins.contains(&sql);
    let Some(name) = random.one(&[None, None, Some(""), Some("s1")]) else {
        return Step::Simple(sql.to_owned());
    };
    let mut ops = vec![Op::Parse(name, sql.to_owned())];
    if !name.is_empty() {
        ops.insert(0, Op::Close('S', name));
        ops.extend([Op::Describe('S', name), Op::Sync]);
    }
    ops.extend([Op::Bind("", name, None), Op::Execute("", 0), Op::Sync]);
    Step::Extended(ops)
}

/// One pgbalancer with a pair of databases: for direct connections, and for those through pgbalancer.
struct Pair {
    targets: [ConnectTarget; 2],
    sides: [Side; 2],
    /// Sessions for concurrent migrations of the second database: past pgbalancer, and through it.
    migrators: [Client; 2],
    replay: Replay,
    standby_port: String,
    _balancer: Balancer,
}

impl Pair {
    fn start(cluster: &Cluster, template: &str, at: usize) -> Pair {
        // Copies have the same OIDs of types.
        let [direct, through] = ["direct", "through"].map(|side| {
            let name = format!("{side}_{at}");
            cluster.prepare("postgres", &format!("CREATE DATABASE {name} TEMPLATE {template}"));
            cluster.prepare("postgres", &format!("ALTER DATABASE {name} SET search_path = tenant_1, public"));
            name
        });
        let balancer = Balancer::start(CONFIGURATIONS[at](Conf::of(cluster).set("backend_weight0", "0")));
        let targets = [cluster.target(0, &direct), balancer.target(&through)];
        Pair {
            sides: targets.each_ref().map(|target| Side::new(target, "")),
            migrators: [&cluster.target(0, &through), &targets[1]].map(Client::connect),
            targets,
            replay: Replay::of(cluster),
            standby_port: cluster.nodes[1].port.to_string(),
            _balancer: balancer,
        }
    }

    /// Restores the sessions, the definitions and the rows.
    fn reset(&mut self) {
        for (side, target) in self.sides.iter_mut().zip(&self.targets) {
            let changes = std::mem::replace(&mut side.changes, Changes::None);
            if side.is_closed {
                *side = Side::new(target, "");
            }
            if std::mem::replace(&mut side.state, 'I') != 'I' {
                side.client.query("ROLLBACK").succeeded();
            }
            for sql in ["RESET ROLE", "RESET ALL", "DEALLOCATE ALL"] {
                side.client.query(sql).succeeded();
            }
            if changes == Changes::Definitions {
                side.client.query(UNDO_MIGRATIONS).succeeded();
            }
            side.client.query(&grown_schema::rows(TENANTS)).succeeded();
        }
    }

    /// Runs a sequence, which begins with a standby that has all commits and gets the reads.
    fn run(
        &mut self,
        seed: u64,
        steps: impl FnMut(usize, char) -> Option<Step>,
    ) -> (Vec<Step>, Option<String>) {
        // Only a standby that has replayed a migration shows whether its effects are known.
        if seed.is_multiple_of(13) {
            let migration = Step::Elsewhere(Random::new(seed, &VOCABULARY).one(MIGRATIONS));
            self.sides.iter_mut().for_each(|side| drop(side.run(&migration)));
        }
        self.replay.catch_up();
        wait::until_true("a read on the standby", || {
            self.sides[1].client.query_value("SELECT current_setting('port') FROM countries")
                == self.standby_port
        });
        self.replay.pause();
        let migrator =
            self.migrators.get_mut((seed % 20) as usize).map(|it| it.simple(CONCURRENT_MIGRATION).send());
        let result = compare(&mut self.sides, steps, |_| ());
        if let Some(migrator) = migrator {
            migrator.read_until_ready().succeeded();
            migrator.query("ROLLBACK").succeeded();
        }
        self.reset();
        result
    }

    /// Runs the sequence of a seed. Returns the description of a difference.
    fn run_seed(&mut self, seed: u64) -> Option<String> {
        let mut random = Random::new(seed, &VOCABULARY);
        let (length, mut may_lock_rows) = (8 + random.below(12), false);
        let (steps, difference) = self.run(seed, |number, state| match number {
            0 => Some(Step::Simple(random.one(VOCABULARY.settings).to_owned())),
            _ => (number < length).then(|| step(&mut random, state, &mut may_lock_rows)),
        });
        let difference = difference?;
        let (fewer, shrunk) =
            shrink(steps.clone(), |fewer| self.run(seed, |number, _| fewer.get(number).cloned()));
        Some(match shrunk {
            Some(shrunk) => describe(seed, &fewer, &shrunk),
            None => format!("not repeated: {}", describe(seed, &steps, &difference)),
        })
    }
}

#[test]
fn grown_sequences_get_what_a_direct_connection_gets() {
    let cluster = Cluster::private_with_standbys(None, 1);
    // After the removal of a COMMIT by `shrink`, the other session may wait for a lock.
    for setting in ["log_statement = none", "client_min_messages = warning", "lock_timeout = '5s'"] {
        cluster.prepare("postgres", &format!("ALTER ROLE postgres SET {setting}"));
    }
    let template = grown_schema::create(&cluster, "grown", TENANTS + 1);
    let mut pairs: Vec<Pair> =
        (0..CONFIGURATIONS.len()).map(|at| Pair::start(&cluster, &template, at)).collect();
    let first = number("GROWN_SEQUENCES_SEED");
    let count = number("GROWN_SEQUENCES").unwrap_or(if first.is_some() { 1 } else { SEQUENCES });
    let first = first.unwrap_or(1);
    let configuration = number("GROWN_SEQUENCES_CONFIGURATION");
    let differences: Vec<String> = (first..first + count)
        .filter_map(|seed| {
            pairs[configuration.unwrap_or(seed) as usize % CONFIGURATIONS.len()].run_seed(seed)
        })
        .take(MAX_DIFFERENCES)
        .collect();
    for pair in &mut pairs {
        let reads = pair.sides[1].client.query("SHOW POOL_NODES").succeeded().column("select_cnt");
        eprintln!("reads on the primary and on the standby: {reads:?}");
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
