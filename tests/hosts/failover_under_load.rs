//! Clients at work while servers crash. Each test has its own cluster.

use std::path::PathBuf;

use crate::harness::balancer::Conf;
use crate::harness::cluster::other_versions;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, Cluster, process, tools, wait};

pub(crate) const CLIENTS: usize = 32;

/// Standbys are attached again automatically, and sessions share four workers.
pub(super) fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .with_data_directories(cluster)
        .set("num_init_children", "4")
        .set("sessions_per_child", "20")
        .set("auto_failback", "on")
        .set("auto_failback_interval", "1")
}

/// Status of each node in SHOW POOL_NODES.
fn statuses(balancer: &Balancer) -> Vec<String> {
    Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded().column("status")
}

/// Creates a shell script from `text`, in which PG_CTL stands for the path of pg_ctl.
pub(crate) fn promote_script(cluster: &Cluster, text: &str) -> (tempfile::TempDir, PathBuf) {
    let pg_ctl = cluster.nodes[0].bin.join("pg_ctl");
    process::script(
        "promote.sh",
        format!("#!/bin/sh\n{}\n", text.replace("PG_CTL", pg_ctl.to_str().unwrap())),
    )
}

#[test]
fn standby_crashes_are_invisible_to_readers() {
    let cluster = Cluster::private();
    let target = cluster.target(0, "postgres");
    tools::run(tools::pgbench(&target).args(["-i", "-q", "-s", "1"])).succeeded();
    cluster.catch_up();
    let balancer = Balancer::start(conf(&cluster).with_weighted_reads());
    balancer.wait_roles();
    let through = balancer.target("postgres");
    let modes = ["simple", "extended", "prepared"];
    // Three rounds have each protocol, and six have it with each standby.
    let (mut round, mut transactions) = (0, 300);
    while round < short_or_full(3, 6) {
        let victim = &cluster.standbys()[round % 2];
        // Connected before the load starts: later, a new connection could take as long as the load lasts.
        let mut watcher = Client::connect(&cluster.target(victim.id, "postgres"));
        let bench = std::thread::spawn({
            let (through, mode) = (through.clone(), modes[round % 3]);
            move || {
                let mut bench = tools::pgbench(&through);
                let (clients, count) = (CLIENTS.to_string(), transactions.to_string());
                bench.args(["-n", "-S", "-c", &clients, "-j", "2", "-t", &count, "-M", mode]);
                tools::run(&mut bench)
            }
        });
        let busy = "SELECT count(*) > 3 FROM pg_stat_activity WHERE application_name = 'pgbench'";
        wait::until_true("the clients to be at work", || {
            bench.is_finished() || watcher.query_value(busy) == "t"
        });
        if bench.is_finished() {
            // The test got too little CPU time to notice the load.
            transactions *= 2;
            continue;
        }
        victim.kill();
        let told = bench.join().unwrap();
        assert!(told.ok, "round {round}: {}\n{}", told.out, told.err);
        assert!(told.out.contains("number of failed transactions: 0 "), "round {round}: {}", told.out);
        assert!(!told.err.contains("aborted"), "round {round}: {}", told.err);
        victim.start();
        wait::until_equal("up".to_owned(), || statuses(&balancer)[victim.id].clone());
        round += 1;
    }
}

/// Lets commits wait for both standbys, so that a promoted standby has all acknowledged writes.
pub(super) fn make_synchronous(cluster: &Cluster) {
    cluster.on_primary("postgres", "ALTER SYSTEM SET synchronous_standby_names = '2 (node1, node2)'");
    cluster.on_primary("postgres", "SELECT pg_reload_conf()");
}

fn check_primary_crash(cluster: &Cluster) {
    cluster.prepare("postgres", LEDGER);
    make_synchronous(cluster);
    let (_scripts, script) = promote_script(cluster, "exec PG_CTL -D \"$1\" -w promote");
    let command = format!("'{} %R'", script.display());
    let balancer = Balancer::start(conf(cluster).set("failover_command", &command));
    balancer.wait_roles();
    let workload = Workload::start(&[balancer.target("postgres")], CLIENTS, cluster.targets());
    cluster.nodes[0].kill();
    workload.wait_writes();
    // The script does not let the other standby follow.
    cluster.nodes[2].kill();
    let verdict = workload.finish(1);
    verdict.assert_sound();
    verdict.assert_only_open_transactions_failed(CLIENTS);
    let nodes = Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded();
    assert_eq!(nodes.column("role")[..2], ["standby", "primary"]);
    assert_eq!(nodes.column("status")[0], "down");
}

mod interop {
    use super::*;

    /// With the oldest and the newest supported version. `operations_under_load` crashes Debian's.
    #[test]
    fn primary_crash_with_other_server_versions() {
        for version in other_versions() {
            check_primary_crash(&Cluster::private_with_version(Some(version)));
        }
    }
}
