//! The cases of `interop::leases` with all systems, and random sequences of partitions.
//!
//! `FAULT_SEQUENCES=n` runs n sequences instead of 30, from the seed `FAULT_SEQUENCES_SEED` on.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::instances::System::{self, Etcd, Kubernetes, Watchdog};
use crate::harness::instances::{ETCD_KEY, Store};
use crate::harness::seeds::run_fault_sequences;
use crate::harness::{Balancer, shared, wait};
use crate::hosts::safe_failover::ANY_ONE;
use crate::interop::leases::{
    Trial, cut_leader_from_the_primary, cut_off_with_the_primary, lose_all_files, lose_the_store,
    upgrade_and_switch_over,
};
use crate::simulation::rng::Rng;

const SYSTEMS: [System; 3] = [Etcd, Kubernetes, Watchdog];
const PARTITIONS: usize = 3;

/// Runs each case in a thread, which has the network namespace of its site.
fn for_each<T: Send + std::fmt::Debug + 'static>(cases: impl IntoIterator<Item = T>, run: fn(T)) {
    for case in cases {
        eprintln!("case {case:?}");
        std::thread::spawn(move || run(case)).join().expect("a case without a fault");
    }
}

#[test]
fn cut_off_leader_stops_before_the_promotion() {
    for_each(SYSTEMS, |system| cut_off_with_the_primary(system, true));
}

#[test]
fn cut_off_pod_stops_before_the_promotion() {
    cut_off_with_the_primary(Kubernetes, false);
}

#[test]
fn pods_without_files_replace_a_dead_primary() {
    lose_all_files(Kubernetes);
}

#[test]
fn stored_record_lets_members_reduce_the_quorum() {
    let mut trial = Trial::start(Etcd, ANY_ONE);
    let (cluster, store) = (&trial.site.cluster, trial.instances.store.as_ref().unwrap());
    cluster.nodes[2].kill();
    wait::until("the removal", wait::LIMIT * 2, || {
        (store.contains(": node2") && !store.contains("Leaving")).then_some(())
    });
    let leader = trial.instances.leader();
    trial.instances.all[leader].stop();
    cluster.nodes[0].kill();
    // The last server is promoted only if it can commit alone.
    cluster.on_node(1, "postgres", "ALTER SYSTEM SET synchronous_standby_names = ''");
    cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
    wait::until("the failover", wait::LIMIT * 2, || {
        trial.primary_of((leader + 1) % 3).filter(|node| *node == 1)
    });
}

#[test]
fn leader_alone_promotes_nothing() {
    for_each([Kubernetes, Watchdog], cut_leader_from_the_primary);
}

#[test]
fn lost_store_stops_promotions_but_no_writes() {
    for_each([Etcd, Kubernetes], lose_the_store);
}

#[test]
fn lease_outlasts_an_upgrade_and_follows_a_switchover() {
    for_each([Etcd, Watchdog], upgrade_and_switch_over);
}

#[test]
fn renewals_do_not_fill_etcd() {
    let store = Store::start(Etcd, "127.0.0.1");
    (0..10).for_each(|_| drop(store.post("kv/put?[1-1100]", &format!("{{{ETCD_KEY}}}"))));
    let is_compacted =
        |at| store.post("kv/range", &format!(r#"{{{ETCD_KEY}, "revision": {at}}}"#)).contains("compacted");
    assert!(!is_compacted(500));
    let _member = Balancer::start(store.configure(Conf::of(shared()).set("use_watchdog", "on")));
    wait::until_true("a compaction", || is_compacted(500));
    assert!(!is_compacted(1500));
}

#[test]
fn history_of_other_programs_stays_in_etcd() {
    let store = Store::start(Etcd, "127.0.0.1");
    store.post("kv/put", r#"{"key": "b3RoZXI="}"#);
    (0..10).for_each(|_| drop(store.post("kv/put?[1-1100]", &format!("{{{ETCD_KEY}}}"))));
    let member = Balancer::start(store.configure(Conf::of(shared()).set("use_watchdog", "on")));
    wait::until_true("a renewal", || store.post("kv/range", &format!("{{{ETCD_KEY}}}")).contains("value"));
    assert!(!store.post("kv/range", r#"{"key": "b3RoZXI=", "revision": 2}"#).contains("compacted"));
    let found = crate::harness::tools::run(&mut member.command(&["-t", "--connect"]));
    assert!((found.out + &found.err).contains("nothing compacts etcd"));
}

/// Adds a partition, and returns its description.
fn partition(trial: &Trial, dice: &mut Rng) -> String {
    let (hosts, servers) = (&trial.hosts, &trial.site.servers);
    let primary = (0..3).find_map(|member| trial.primary_of(member)).filter(|_| dice.chance(80));
    let (member, node) = (dice.below(3) as usize, primary.unwrap_or_else(|| dice.below(3) as usize));
    let kind = dice.below(9);
    match kind {
        0..=3 => trial.isolate(member, node),
        4 => servers[node].silence(),
        5 => hosts[member].cut_from(&servers[node]),
        6 => hosts[member].drop_from(&hosts[(member + 1) % 3]),
        7 => (0..=member).for_each(|member| trial.cut_from_store(member)),
        _ => hosts[member..].iter().for_each(|host| servers[node].drop_from(host)),
    }
    format!("partition {kind} with member {member} and node {node}")
}

fn run_sequence(seed: u64) {
    let (mut dice, is_synchronous) = (Rng::new(seed), seed.is_multiple_of(2));
    let trial = Trial::start(SYSTEMS[seed as usize % 3], if is_synchronous { ANY_ONE } else { "" });
    let workload = trial.start_workload();
    for _ in 0..PARTITIONS {
        eprintln!("seed {seed}: {}", partition(&trial, &mut dice));
        wait::hold(Duration::from_millis(dice.between(3_000, 24_000)));
        if dice.chance(60) {
            trial.heal();
            wait::hold(Duration::from_millis(dice.between(0, 4_000)));
        }
    }
    trial.heal();
    // Until the last failover has ended, the primary may be one that is about to be replaced.
    wait::hold(Duration::from_secs(8));
    let primary = trial.wait_primary();
    // After two failovers, no standby may be left to confirm commits.
    trial.site.cluster.on_node(primary, "postgres", "ALTER SYSTEM RESET synchronous_standby_names");
    trial.site.cluster.on_node(primary, "postgres", "SELECT pg_reload_conf()");
    let mut verdict = trial.finish(workload);
    eprintln!("seed {seed}: primary {primary}, {} commits lost", verdict.lost.len());
    verdict.lost.retain(|_| is_synchronous);
    verdict.assert_durable();
}

#[test]
fn partition_sequences_keep_the_order_of_primaries() {
    run_fault_sequences(run_sequence);
}
