//! Three instances behind HAProxy are restarted one after the other, under load.

use std::time::Duration;

use nix::sys::signal::Signal;

use crate::cases::read_after_write::delayed;
use crate::harness::balancer::Conf;
use crate::harness::haproxy::Haproxy;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::instances::{Instances, System};
use crate::harness::load::{self, Load};
use crate::harness::seeds::short_or_full;
use crate::harness::wait;

/// No open transaction may break, and no read may miss a write through another instance.
fn roll_out(system: System) {
    let cluster = delayed(["50ms", "0"]);
    cluster.prepare("postgres", LEDGER);
    let conf = Conf::of(&cluster).set("read_after_write", "members").set("memory_cache_enabled", "on");
    let conf = conf
        .set("failover_by_sql", "on")
        .set("num_init_children", "1")
        .set("default_pool_size", "20")
        .set("drain_timeout", "10");
    let mut instances = Instances::start(system, &conf);
    let start = |instances: &mut Instances, id: usize| {
        instances.all[id].start_as_container();
        wait::until_true("all members to be ready", || (0..3).all(|id| instances.is_ready(id)));
    };
    for id in 0..3 {
        instances.all[id].stop();
        start(&mut instances, id);
    }
    let haproxy = Haproxy::start(&instances.all, "postgres", "");
    let workload =
        Workload::start(std::slice::from_ref(&haproxy.target), short_or_full(3, 6), cluster.targets());
    let clients = short_or_full(8, 32);
    let transactions = Load::start(&haproxy.target, clients, |client, _, _| {
        load::run(client, "BEGIN")?;
        for sql in ["SELECT n FROM written", "INSERT INTO quiet VALUES (1)", "COMMIT"] {
            wait::hold(Duration::from_millis(50));
            client.query(sql).succeeded();
        }
        Ok(())
    });
    for id in 0..3 {
        workload.wait_writes();
        instances.all[id].signal(Signal::SIGTERM);
        assert!(instances.all[id].exit().success());
        start(&mut instances, id);
    }
    let report = transactions.finish();
    assert!(report.disconnects.len() >= clients, "{report:?}");
    assert_eq!(
        cluster.on_primary("postgres", "SELECT sum(n) FROM quiet"),
        report.completed_rounds.to_string()
    );
    workload.finish(0).assert_sound();
}

#[test]
fn rollout_with_etcd_breaks_no_transaction() {
    roll_out(System::Etcd);
}

mod long {
    use super::*;

    #[test]
    fn rollout_with_kubernetes_breaks_no_transaction() {
        roll_out(System::Kubernetes);
    }

    #[test]
    fn rollout_with_watchdog_breaks_no_transaction() {
        roll_out(System::Watchdog);
    }
}
