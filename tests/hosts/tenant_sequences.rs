//! Compares random requests of several tenants with direct connections.
//!
//! The tenants share a small pool. Their policies, functions and triggers depend on settings, and their reports meet conflicts on the
//! standby. Each client has one tenant, one time zone and one way to set them, so its direct twin has only plans with these values.
//! `TENANT_SEQUENCES_SEED=n` runs sequence n, and `TENANT_SEQUENCES=n` runs n sequences from there on.

use crate::cases::built_in_settings::{SCHEMA, TENANT_READS};
use crate::cases::random_sessions::{Op, Side, Step, compare, describe};
use crate::harness::balancer::Conf;
use crate::harness::conflicts::Conflicts;
use crate::harness::seeds::number;
use crate::harness::{Balancer, Cluster, ConnectTarget, wait};
use crate::simulation::rng::Rng;

const SEQUENCES: u64 = 24;
const CLIENTS: usize = 3;
const REQUESTS: usize = 8;

/// The seeds use these in turn.
const CONFIGURATIONS: [fn(Conf) -> Conf; 4] = [
    |conf| conf.set("num_init_children", "1").set("default_pool_size", "1"),
    |conf| conf.set("num_init_children", "1").set("default_pool_size", "2").set("debug_batches", "on"),
    |conf| conf.with_8_workers().set("default_pool_size", "1"),
    |conf| conf.set("default_pool_size", "2").unset("balance_writable_transactions"),
];

/// Further statements. `SELECT 1 / 0` fails the transaction.
const OTHER_STATEMENTS: [&str; 6] = [
    "SELECT new_year()",
    "SELECT tenant FROM honest",
    "SELECT id, tenant() FROM honest ORDER BY id LIMIT 2",
    "SELECT extract(epoch FROM timestamptz '2026-06-01'), count(*) FROM notes",
    "SELECT current_setting('app.tenant'), current_setting('TimeZone')",
    "SELECT 1 / 0",
];

/// A read that lasts until the next conflict if it runs on the standby.
const REPORT: &str = "SELECT stall(), tenant, own_note(), new_year() FROM notes";

/// Ways to set the tenant for the session.
const FOR_SESSION: [&str; 3] = [
    "SET app.tenant = {tenant}",
    "SELECT set_config('app.tenant', '{tenant}', false)",
    "DO $$ BEGIN PERFORM set_config('app.tenant', '{tenant}', false); END $$",
];

/// Ways to set it in each transaction. The last one has a parameter.
const FOR_TRANSACTION: [&str; 4] = [
    "SET LOCAL app.tenant = {tenant}",
    "SELECT set_config('app.tenant', CAST({tenant} AS text), true)",
    "SELECT enter({tenant})",
    "SELECT set_config('app.tenant', $1, true)",
];

const NAMES: [&str; 11] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10"];

/// A client and its direct twin.
struct Tenant {
    sides: [Side; 2],
    /// The steps after each BEGIN; empty if the session has its settings for good.
    local_settings: Vec<Step>,
    prepared: Vec<&'static str>,
}

impl Tenant {
    fn connect(rng: &mut Rng, targets: &[ConnectTarget; 2]) -> Tenant {
        let tenant = *rng.pick(&["1", "2", "3"]);
        let zone = rng.pick(&["UTC", "UTC", "Asia/Tokyo", "America/Lima"]);
        let mut sides = targets.each_ref().map(|target| Side::new(target, ""));
        let mut local_settings = Vec::new();
        if rng.below(2) == 0 {
            let set_tenant = rng.pick(&FOR_SESSION).replace("{tenant}", tenant);
            for side in &mut sides {
                side.client.run(&[&set_tenant, &format!("SET TimeZone = '{zone}'")]);
            }
        } else {
            let sql = rng.pick(&FOR_TRANSACTION).replace("{tenant}", tenant);
            local_settings.push(Step::Simple(format!("SET LOCAL TimeZone = '{zone}'")));
            local_settings.push(if sql.contains("$1") {
                Step::Extended(vec![
                    Op::Parse("", sql),
                    Op::Bind("", "", Some(tenant)),
                    Op::Execute("", 0),
                    Op::Sync,
                ])
            } else {
                Step::Simple(sql)
            });
        }
        Tenant { sides, local_settings, prepared: Vec::new() }
    }

    /// Returns the steps of some statements, and of their transaction if they have one.
    fn request(&mut self, rng: &mut Rng) -> Vec<Step> {
        let has_transaction = !self.local_settings.is_empty() || rng.below(3) == 0;
        let mut steps = Vec::new();
        if has_transaction {
            steps.push(Step::Simple("BEGIN".to_owned()));
            steps.extend(self.local_settings.iter().cloned());
        }
        for _ in 0..=rng.below(3) {
            let index = rng.below(NAMES.len() as u64) as usize;
            let sql = TENANT_READS.iter().chain(&OTHER_STATEMENTS).nth(index).unwrap().to_string();
            let can_continue = !sql.contains("1 / 0");
            steps.extend(self.statement(rng, NAMES[index], sql));
            if !can_continue {
                break;
            }
        }
        if has_transaction {
            steps.push(Step::Simple(rng.pick(&["COMMIT", "ROLLBACK"]).to_string()));
        }
        steps
    }

    /// Returns the steps of a statement in one of the ways of drivers. `name`: its name if it is prepared.
    fn statement(&mut self, rng: &mut Rng, name: &'static str, sql: String) -> Vec<Step> {
        let execute = |name| vec![Op::Bind("", name, None), Op::Execute("", 0), Op::Sync];
        match rng.below(5) {
            0 => vec![Step::Simple(sql)],
            1 => vec![Step::Extended([vec![Op::Parse("", sql)], execute("")].concat())],
            2 => {
                let first =
                    vec![Op::Parse("", "SELECT 1".to_owned()), Op::Bind("", "", None), Op::Execute("", 0)];
                vec![Step::Extended([first, vec![Op::Parse("", sql)], execute("")].concat())]
            }
            _ if self.prepared.contains(&name) => vec![Step::Extended(execute(name))],
            _ => {
                self.prepared.push(name);
                let prepare = vec![Op::Parse(name, sql), Op::Describe('S', name), Op::Sync];
                vec![Step::Extended(prepare), Step::Extended(execute(name))]
            }
        }
    }

    /// Runs the report, and cancels it if it runs on the standby. Returns whether it has met a conflict.
    fn report(&mut self, conflicts: &mut Conflicts, seed: u64) -> bool {
        let [direct, through] = &mut self.sides;
        through.client.simple(REPORT).send();
        wait::until_true("the report", || through.client.has_unread_data() || conflicts.stalled() > 0);
        let has_conflict = conflicts.stalled() > 0;
        if has_conflict {
            conflicts.cancel_snapshots();
        }
        let rows = through.client.read_until_ready().succeeded().rows();
        assert_eq!(rows, direct.client.query(REPORT).rows(), "the report of seed {seed}");
        has_conflict
    }
}

/// Runs the sequence of a seed; returns the number of its conflicts.
fn run_seed(seed: u64, targets: &[ConnectTarget; 2], conflicts: &mut Conflicts) -> usize {
    let mut rng = Rng::new(seed);
    let mut tenants: Vec<Tenant> = (0..CLIENTS).map(|_| Tenant::connect(&mut rng, targets)).collect();
    let mut conflict_count = 0;
    for _ in 0..REQUESTS {
        let tenant = &mut tenants[rng.below(CLIENTS as u64) as usize];
        if tenant.local_settings.is_empty() && rng.below(10) == 0 {
            conflict_count += usize::from(tenant.report(conflicts, seed));
            continue;
        }
        let request = tenant.request(&mut rng);
        let (steps, difference) =
            compare(&mut tenant.sides, |number, _| request.get(number).cloned(), |_| ());
        if let Some(difference) = difference {
            panic!("{}", describe(seed, &steps, &difference));
        }
        assert!(
            tenant.sides.iter().all(|side| !side.is_closed),
            "a session of seed {seed} has ended: {steps:?}"
        );
    }
    for side in tenants.into_iter().flat_map(|tenant| tenant.sides) {
        side.client.terminate();
    }
    conflict_count
}

#[test]
fn tenant_sequences_get_what_a_direct_connection_gets() {
    let cluster = Cluster::private_with_standbys(None, 1);
    let database = cluster.database("tenants");
    cluster.prepare(&database, SCHEMA);
    cluster.prepare("postgres", "ALTER ROLE alice SET log_statement = none");
    let mut conflicts = Conflicts::prepare(&cluster, &database);
    // A primary with weight 0 would get no repeated report.
    let conf =
        || Conf::of(&cluster).with_weighted_reads().with_balanced_transactions().set("backend_weight1", "9");
    let balancers = CONFIGURATIONS.map(|change| Balancer::start(change(conf())));
    let first = number("TENANT_SEQUENCES_SEED");
    let count = number("TENANT_SEQUENCES").unwrap_or(if first.is_some() { 1 } else { SEQUENCES });
    let first = first.unwrap_or(1);
    let mut conflict_count = 0;
    for seed in first..first + count {
        let balancer = &balancers[seed as usize % balancers.len()];
        let targets =
            [cluster.target(0, &database), balancer.target(&database)].map(|it| it.with_user("alice"));
        conflict_count += run_seed(seed, &targets, &mut conflicts);
    }
    eprintln!("{count} sequences, {conflict_count} conflicts");
    assert!(conflict_count > 0 || count < SEQUENCES, "no report has run on the standby");
}
