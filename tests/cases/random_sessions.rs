//! Compares random sessions through pgbalancer with the same sessions on PostgreSQL itself.
//!
//! Each step runs on a connection to the primary and, in a separate database, through pgbalancer; the
//! responses must be equal message by message. `RANDOM_SESSIONS_SEED=n` runs session n, `RANDOM_SESSIONS=n`
//! runs n sessions from there on, and `RANDOM_SESSIONS_SHRINK=1` removes steps as long as the comparison
//! still fails.
//!
//! The seed also selects the parameters, such as `balance_writable_transactions`, a pool of 1, 2 or 5 connections that other clients use, too,
//! and where messages are cut. A third of the seeds has 8 workers and TLS to the servers. Failed transactions are compared, too.

mod comparison;
mod disturbances;
mod generator;

pub(crate) use comparison::{Changes, Side, compare, describe, shrink};
use disturbances::{Disturbances, OTHER_NAME, OtherClients};
use generator::VOCABULARY;
pub(crate) use generator::{Failure, Op, Random, Step, Vocabulary};

use super::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::client::Client;
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::seeds::{number, short_or_full};
use crate::harness::{Balancer, Cluster, shared_with_tls, wait};

/// Creates the table for the plain reads and inserts of the generator.
pub(crate) const EVENTS: &str = "CREATE TABLE events (id int UNIQUE, v text CHECK (v <> '0'),
    day date DEFAULT '2020-02-01'); GRANT ALL ON events TO alice";

/// Seeds of a run without variables. They use each of the `POOLS`. The last three have 8 workers, with and without TLS.
const SEEDS: [u64; 6] = [1, 4, 5, 7, 8, 9];

/// Run at the start of every session.
const TABLES: &str = "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, v text);
    INSERT INTO t SELECT n, 'v' || n FROM generate_series(1, 6) n; GRANT ALL ON t TO alice; DELETE FROM events";

const FUNCTIONS: &str = "CREATE FUNCTION say(text) RETURNS text LANGUAGE plpgsql STABLE
    AS 'BEGIN RAISE NOTICE ''%'', $1; RETURN $1; END';
    CREATE FUNCTION shout(text) RETURNS text LANGUAGE plpgsql AS 'BEGIN RAISE WARNING ''%'', $1; RETURN $1; END'";

/// Parameters that select code paths. Within a step, standbys may lag behind, so `read_after_write` is never off.
const PARAMETERS: &[(&str, &[&str])] = &[
    ("read_after_write", &["session", "strict", "global"]),
    ("statement_level_load_balance", &["on", "off"]),
    ("load_balance_mode", &["on", "on", "on", "off"]),
    ("disable_load_balance_on_write", &["transaction", "transaction", "trans_transaction", "always"]),
    ("log_per_node_statement", &["off", "off", "on"]),
    ("pool_concurrency", &["0", "1", "1", "4", "-1"]),
    ("num_init_children", &["1", "1", "1", "2"]),
    ("balance_writable_transactions", &["off", "on"]),
];

/// Values of `pool_mode` and `default_pool_size`, which the seeds use in turn.
const POOLS: [(&str, usize); 6] = [
    ("session", 5),
    ("transaction", 1),
    ("transaction", 2),
    ("session", 5),
    ("transaction", 5),
    ("transaction", 5),
];

/// Waits until the standbys have replayed all commits of the primary.
struct StandbyReplay {
    clients: Vec<Client>,
    written: String,
}

impl StandbyReplay {
    fn new(cluster: &Cluster) -> StandbyReplay {
        let connect = |id| Client::connect(&cluster.target(id, "postgres"));
        StandbyReplay { clients: (0..cluster.nodes.len()).map(connect).collect(), written: String::new() }
    }

    fn wait(&mut self) {
        let [primary, standbys @ ..] = self.clients.as_mut_slice() else { return };
        let written = primary.query_value("SELECT pg_current_wal_flush_lsn()");
        if written == self.written {
            return;
        }
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        for standby in standbys {
            wait::until_true("a standby to catch up", || standby.query_value(&replayed) == "t");
        }
        self.written = written;
    }
}

/// Returns the number of steps of a session.
fn step_count() -> usize {
    short_or_full(120, 300)
}

#[test]
fn random_sessions_get_what_a_direct_connection_gets() {
    let cluster = shared_with_tls();
    let databases = ["random_direct", "random_through"].map(|topic| {
        let database = cluster.database(topic);
        cluster.prepare(&database, FUNCTIONS);
        cluster.prepare(&database, EVENTS);
        database
    });
    let seeds: Vec<u64> = match (number("RANDOM_SESSIONS_SEED"), number("RANDOM_SESSIONS")) {
        (None, None) => SEEDS.into(),
        (first, count) => (first.unwrap_or(1)..).take(count.unwrap_or(1) as usize).collect(),
    };
    let mut replay = StandbyReplay::new(cluster);
    let mut failed = Vec::new();
    for seed in seeds {
        let mut random = Random::new(!seed, &VOCABULARY);
        let (mode, size) = POOLS[seed as usize % POOLS.len()];
        let conf = Conf::of(cluster).set("pool_mode", mode).set("default_pool_size", &size.to_string());
        let conf = PARAMETERS.iter().fold(conf, |conf, (name, values)| conf.set(name, random.one(values)));
        // Every third round through the pools has server connections that move between workers.
        let has_moves = seed as usize / POOLS.len() % 3 == 1;
        let has_tls = has_moves && seed % 5 != 3;
        let conf = if has_moves { conf.with_8_workers() } else { conf }.with_server_tls(has_tls);
        let program = UpgradeFixture { balancer: Balancer::start(conf.set("query_wait_notify", "0")) };
        let balancer = &program.balancer;
        let target = balancer.target(&databases[1]);
        let proxy = (random.below(3) == 0).then(|| RecordingProxy::in_pieces(&target, 7 + random.below(40)));
        let doors = [
            cluster.target(0, &databases[0]),
            proxy.as_ref().map_or(&target, RecordingProxy::target).clone(),
        ];
        let connect = |number| {
            let name = format!("{OTHER_NAME} {number}");
            Client::try_connect(&target, &[("application_name", &name)]).unwrap()
        };
        let clients = match mode {
            "session" => Vec::new(),
            _ if has_moves => balancer.clients_of_workers(3, connect),
            _ => (0..3).map(connect).collect(),
        };
        let mut neighbours = OtherClients::new(clients, size < 5, random);
        let mut disturbances = has_moves.then(|| Disturbances::new(&program, &target, has_tls));
        let mut random = Random::new(seed, &VOCABULARY);
        let mut run = |steps: &mut dyn FnMut(usize, char) -> Option<Step>| {
            let mut sides = doors.each_ref().map(|door| Side::new(door, TABLES));
            replay.wait();
            let compared = compare(&mut sides, steps, |state| {
                if state == 'I' {
                    replay.wait();
                }
                neighbours.run_random_statements();
                disturbances.iter_mut().for_each(|it| it.cause_next(&neighbours));
            });
            sides.into_iter().for_each(|side| side.client.terminate());
            neighbours.check_progress();
            compared
        };
        let mut step = |number, state| match number % 100 < 30 && random.below(4) > 0 {
            // Removes the state that would prevent batches and cached routes.
            true if state == 'I' && number % 100 < 4 => Step::Simple("DISCARD ALL".to_owned()),
            true => random.plain_step(state),
            false => random.step(state),
        };
        let (mut steps, mut difference) =
            run(&mut |number, state| (number < step_count()).then(|| step(number, state)));
        if difference.is_some() && number("RANDOM_SESSIONS_SHRINK").is_some() {
            (steps, difference) = shrink(steps, |fewer| run(&mut |number, _| fewer.get(number).cloned()));
        }
        failed.extend(difference.map(|difference| describe(seed, &steps, &difference)));
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
