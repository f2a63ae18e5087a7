//! Half an hour of mixed load with reloads, DDL and failovers, in which memory, descriptors and connections stay level.
//!
//! `SOAK_SECONDS` sets the duration. The first third of the rounds fills caches and pools; the other two are compared.

use std::time::{Duration, Instant};

use crate::harness::history::{LEDGER, Workload};
use crate::harness::{Balancer, Client, ConnectTarget, process, seeds, wait};
use crate::hosts::operations_under_load::Fixture;

const WRITERS: usize = 4;
const ROUND_SECONDS: u64 = 50;
/// A short run has shorter rounds, so that each third has several samples.
const MIN_ROUNDS: u64 = 12;
/// Number of events that pgbalancer keeps (doc/monitoring.md).
const KEPT_EVENTS: usize = 1024;

/// Name and tolerated growth of each value of a sample. The allocator and the pools vary with the load.
///
/// In half an hour the thirds are 12 rounds apart, so the leak of one descriptor or connection in each round is too much.
const RESOURCES: [(&str, u64); 3] = [("KiB of memory", 2048), ("descriptors", 10), ("server connections", 8)];

type Sample = [u64; 3];

fn count_descriptors(pid: i32) -> u64 {
    match std::fs::read_dir(format!("/proc/{pid}/fd")) {
        Ok(entries) => entries.count() as u64,
        Err(error) => {
            assert!(!process::is_alive(pid), "could not list the descriptors of {pid}: {error}");
            0
        }
    }
}

/// Returns the sums over all processes and servers.
fn take_sample(fixture: &Fixture) -> Sample {
    let pids = process::processes_logging_to(fixture.balancer.dir.path());
    let sql = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
    [
        pids.iter().copied().map(process::data_memory_share_kib).sum(),
        pids.iter().copied().map(count_descriptors).sum(),
        (0..3).map(|node| fixture.cluster.on_node(node, "postgres", sql).parse::<u64>().unwrap()).sum(),
    ]
}

fn median(samples: &[Sample], resource: usize) -> u64 {
    let mut values: Vec<u64> = samples.iter().map(|sample| sample[resource]).collect();
    values.sort_unstable();
    values[values.len() / 2]
}

/// Changes a weight. The file is replaced in one step, since the previous reload may still read it.
fn reload(balancer: &Balancer) {
    let path = balancer.conf_path();
    let text = std::fs::read_to_string(&path).unwrap();
    let (low, high) = ("backend_weight1 = 1", "backend_weight1 = 2");
    let changed = if text.contains(low) { text.replace(low, high) } else { text.replace(high, low) };
    let draft = path.with_extension("new");
    process::write(&draft, changed);
    std::fs::rename(draft, path).unwrap();
    balancer.reload();
}

/// Reloads the configuration until pgbalancer's history of events is full.
///
/// Each reload adds an event. The history has a fixed size, but it takes memory only as it fills, both in shared memory and in the
/// process that saves it to a file. The mixed load alone would fill it late in the run, and that would look like a leak.
fn fill_event_history(balancer: &Balancer) {
    let mut log_position = balancer.log().len();
    for _ in 0..KEPT_EVENTS {
        reload(balancer);
        balancer.wait_log_after(&mut log_position, "changed: backend_weight1");
    }
}

/// Replaces a table and its view.
fn migrate(client: &mut Client, version: &str) {
    client.run(&[
        "DROP TABLE IF EXISTS items CASCADE",
        "CREATE TABLE items (id int PRIMARY KEY)",
        "ALTER TABLE items ADD COLUMN version text",
        "CREATE VIEW offers AS SELECT id, version FROM items",
    ]);
    client.extended("INSERT INTO items VALUES (1, $1)", &[version]).succeeded();
}

/// Runs a short session, which leaves a prepared statement and other state behind.
fn visit(target: &ConnectTarget, number: usize, version: &str) {
    let mut client = Client::connect(target);
    client.parse("offer", "SELECT version FROM offers WHERE id = $1");
    client.bind("", "offer", &["1"]).execute("", 0).sync().send();
    assert_eq!(client.read_until_ready().succeeded().value().as_deref(), Some(version));

    match number % 5 {
        0 => client.run(&["SET work_mem = '8MB'", "SELECT count(*) FROM offers"]),
        1 => client.run(&["CREATE TEMP TABLE basket (id int)", "INSERT INTO basket VALUES (1)"]),
        2 => client.run(&["BEGIN", "UPDATE items SET id = 1"]),
        3 => assert_eq!(client.query("SELECT 1 / 0").error_code(), "22012"),
        _ => assert_eq!(client.query_value("SELECT repeat('x', 200000)").len(), 200_000),
    }
    // The others only close their sockets.
    if number % 2 == 1 {
        client.terminate();
    }
}

/// Repeats a reload, a migration and some short sessions until `end`, and at least once.
fn run_mixed_load(fixture: &Fixture, residents: &mut [Client], round: u64, end: Instant) {
    let target = fixture.balancer.target("postgres");
    for turn in 0_usize.. {
        reload(&fixture.balancer);
        let version = format!("{round}.{turn}");
        migrate(&mut residents[turn % residents.len()], &version);
        for number in 0..40 {
            visit(&target, number, &version);
            wait::hold(Duration::from_millis(25));
        }
        if Instant::now() >= end {
            return;
        }
    }
}

#[test]
fn resources_stay_level_under_mixed_load() {
    let seconds = seeds::number("SOAK_SECONDS").unwrap_or(1800);
    let rounds = (seconds / ROUND_SECONDS).max(MIN_ROUNDS);
    let mut fixture = Fixture::new(|conf| conf);
    fixture.cluster.on_node(fixture.primary, "postgres", LEDGER);
    fixture.cluster.catch_up();
    let target = fixture.balancer.target("postgres");
    // A new worker would hide a leak. These sessions would end with the old one.
    let mut residents = fixture.balancer.clients_of_workers(2, |_| Client::connect(&target));
    fill_event_history(&fixture.balancer);
    let workload = Workload::start(&[target], WRITERS, fixture.cluster.targets());

    let started = Instant::now();
    let mut samples = Vec::new();
    let mut kills = 0;
    eprintln!("samples: {:?}", RESOURCES.map(|(name, _)| name));
    for round in 1..=rounds {
        if round % 2 == 1 {
            fixture.switch_over();
        } else {
            fixture.kill_primary();
            kills += 1;
        }
        workload.wait_writes();
        fixture.settle();

        let end = started + Duration::from_secs(seconds * round / rounds);
        run_mixed_load(&fixture, &mut residents, round, end);
        let sample = take_sample(&fixture);
        eprintln!("round {round} of {rounds}, after {:.0?}: {sample:?}", started.elapsed());
        samples.push(sample);
    }

    for client in &mut residents {
        assert_eq!(client.query_value("SELECT count(*) FROM offers"), "1");
    }
    let verdict = workload.finish(fixture.primary);
    verdict.assert_sound();
    verdict.assert_only_open_transactions_failed(kills * WRITERS);

    let third = samples.len() / 3;
    let (middle, last) = samples[third..].split_at(third);
    for (resource, (name, slack)) in RESOURCES.into_iter().enumerate() {
        let (before, after) = (median(middle, resource), median(last, resource));
        assert!(before > 0 && after <= before + slack, "{before} {name} became {after}");
    }
}
