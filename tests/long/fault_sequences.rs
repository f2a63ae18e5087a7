//! Random sequences of faults on separate hosts with synchronous replication, and the pauses that clients see.
//!
//! `FAULT_SEQUENCES=n` runs n sequences instead of 30, from the seed `FAULT_SEQUENCES_SEED` on.

use std::process::Command;
use std::time::Duration;

use state::shm::TimelineState;

use crate::harness::history::LEDGER;
use crate::harness::seeds::run_fault_sequences;
use crate::harness::{Client, process, tools, wait};
use crate::hosts::safe_failover::{ANY_ONE, Trial};
use crate::simulation::rng::Rng;

const FAULTS: usize = 4;

/// Causes a fault, and returns its description. `stopped`: servers that were killed.
fn cause_fault(trial: &mut Trial, dice: &mut Rng, stopped: &mut Vec<usize>) -> String {
    let is_writable = |node: &usize| trial.ask(*node, "SHOW transaction_read_only").as_deref() == Some("off");
    let primary = (0..3).find(is_writable).filter(|_| dice.chance(60));
    let node = primary.unwrap_or_else(|| dice.below(3) as usize);
    let other = (node + dice.between(1, 2) as usize) % 3;
    let (site, servers) = (&trial.site, &trial.site.servers);
    let name = match dice.below(9) {
        0 | 1 if !stopped.contains(&node) => {
            site.cluster.nodes[node].kill();
            stopped.push(node);
            "crash"
        }
        2 | 3 => {
            servers[node].silence();
            "silence"
        }
        4 => {
            servers[node].drop_from(&servers[other]);
            "one-way cut"
        }
        5 => {
            servers[node].cut_from(&site.balancer_host);
            "cut from pgbalancer"
        }
        6 if !stopped.contains(&node) => {
            site.cluster.nodes[node].freeze();
            wait::hold(Duration::from_millis(dice.between(500, 5000)));
            site.cluster.nodes[node].resume();
            "hang"
        }
        7 => {
            trial.balancer.kill();
            trial.balancer.start_again(&[]);
            "crash of pgbalancer"
        }
        _ => {
            repair(trial, stopped);
            "repair"
        }
    };
    format!("{name} ({node}, {other})")
}

fn repair(trial: &Trial, stopped: &mut Vec<usize>) {
    trial.site.heal();
    stopped.drain(..).for_each(|node| trial.site.cluster.nodes[node].start());
}

fn run_sequence(seed: u64) {
    let (mut dice, mut stopped) = (Rng::new(seed), Vec::new());
    let mut trial = Trial::start(ANY_ONE, |conf| conf);
    let workload = trial.start_workload();
    for _ in 0..FAULTS {
        eprintln!("seed {seed}: {}", cause_fault(&mut trial, &mut dice, &mut stopped));
        wait::hold(Duration::from_millis(dice.between(0, 6000)));
    }
    repair(&trial, &mut stopped);
    // Until the last failover has ended, the primary may be one that is about to be replaced.
    wait::hold(Duration::from_secs(8));
    let primary = trial.wait_primary();
    let fault = |node: usize| {
        let report: serde_json::Value =
            serde_json::from_str(&trial.bctl(&format!("-j nodes {node}"))).unwrap();
        report["fault"].as_str().unwrap().to_owned()
    };
    let is_replaced = |node: usize| fault(node) == TimelineState::Superseded.describe();
    // A promotion that was given up can still take place when the host returns.
    let has_diverged = |node: usize| fault(node) == TimelineState::Diverged.describe();
    let is_reported = |node: usize| is_replaced(node) || has_diverged(node);
    let is_settled = |node: usize| match is_replaced(node) {
        true => trial.ask(node, "SHOW transaction_read_only").as_deref() == Some("on"),
        false => has_diverged(node) || trial.ask(node, "SELECT status FROM pg_stat_wal_receiver").is_some(),
    };
    wait::until_true("standbys that follow", || (0..3).filter(|node| *node != primary).all(is_settled));
    // After two failovers, no standby may be left to confirm commits.
    trial.site.cluster.on_node(primary, "postgres", "ALTER SYSTEM RESET synchronous_standby_names");
    trial.site.cluster.on_node(primary, "postgres", "SELECT pg_reload_conf()");
    let verdict = trial.finish(workload);
    verdict.assert_durable();
    assert!(verdict.not_following.iter().all(|node| is_reported(*node)), "{:?}", verdict.not_following);
    let rebuild: Vec<usize> = (0..3).filter(|node| *node != primary && is_reported(*node)).collect();
    eprintln!("seed {seed}: primary {primary}, to rebuild: {rebuild:?}");
}

#[test]
fn fault_sequences_lose_no_synchronous_commit() {
    run_fault_sequences(run_sequence);
}

#[test]
fn silent_primary_pauses_writes_for_seconds() {
    let trial =
        Trial::start(ANY_ONE, |conf| conf.set("read_after_write", "session").set("monotonic_reads", "off"));
    let workload = trial.start_workload();
    trial.site.cluster.nodes.iter().for_each(|node| node.freeze());
    wait::hold(Duration::from_secs(1));
    trial.site.cluster.nodes.iter().for_each(|node| node.resume());
    workload.wait_writes();
    assert!(!trial.balancer.log_contains("Starting degeneration"), "a short pause is no failure");
    trial.finish(workload).assert_only_open_transactions_failed(0);

    trial.site.cluster.prepare("postgres", LEDGER);
    let workload = trial.start_workload();
    trial.site.servers[0].silence();
    let verdict = trial.finish(workload);
    verdict.assert_durable();
    // The last query to the silent host, just before the promotion, takes 400 ms of this.
    assert!(verdict.without_writes <= Duration::from_millis(6400), "{:?}", verdict.without_writes);
    assert!(verdict.without_reads <= Duration::from_millis(1500), "{:?}", verdict.without_reads);
}

/// Needs a loop device: the WAL of the primary is on a file system that is frozen.
#[test]
fn stalled_disk_of_the_primary_is_reported() {
    let mut trial = Trial::start("", |conf| conf);
    let (primary, dir) = (&trial.site.cluster.nodes[0], process::server_dir("disk"));
    let run = |line: &str| {
        let mut shell = Command::new("sh");
        tools::run(shell.args(["-ec", line]).env("WAL", primary.data().join("pg_wal")).current_dir(&dir))
    };
    trial.balancer.stop();
    primary.stop();
    run("truncate -s 300M image; mkfs.ext4 -q image; mv $WAL old; mkdir $WAL; mount image $WAL; cp -a old/. $WAL")
        .succeeded();
    primary.start();
    trial.balancer.start_again(&[]);
    let mut client = Client::connect(&trial.balancer.target("postgres"));
    run("fsfreeze -f $WAL; (sleep 9; fsfreeze -u $WAL; umount -l $WAL) >/dev/null 2>&1 &").succeeded();
    client.simple("INSERT INTO ledger VALUES (0, 0)").send();
    wait::until_true("the report", || trial.bctl("nodes 0").contains("Status: disk_stalled"));
    client.read_until_ready().succeeded();
    assert!(trial.balancer.log_contains("the disk of node 0 has completed no write"));
}
