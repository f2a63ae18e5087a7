//! The history checker with insert batches, next to duplicate keys, cancel requests, switchovers and crashes. The variable
//! INSERT_FAILOVERS sets the number of changes of the primary.

use super::operations_under_load::{Fixture, count};
use crate::harness::history::{LEDGER, LEDGER_KEY, Workload};
use crate::harness::promtool::Page;
use crate::harness::{rest, wait};

const WRITERS: usize = 30;

/// Batched inserts before and after each change of the primary.
const INSERTS: f64 = 1000.0;

fn batched_inserts(fixture: &Fixture) -> f64 {
    Page::parse(&rest::get(&fixture.balancer, "/metrics").body).sum("pgbalancer_batched_inserts_total")
}

fn wait_for_batches(fixture: &Fixture) {
    let end = batched_inserts(fixture) + INSERTS;
    wait::until("batched inserts", 3 * wait::LIMIT, || (batched_inserts(fixture) >= end).then_some(()));
}

#[test]
fn batched_inserts_are_applied_exactly_as_reported() {
    let mut fixture = Fixture::new(|conf| {
        let conf = conf.set("num_init_children", "1").set("sessions_per_child", "100");
        conf.set("default_pool_size", "3").set("rest_api_enabled", "on")
    });
    fixture.cluster.prepare("postgres", &format!("{LEDGER}; {LEDGER_KEY}"));
    let targets = [fixture.balancer.target("postgres")];
    let workload = Workload::start_inserts(&targets, WRITERS, fixture.cluster.targets());
    for number in 0..count("INSERT_FAILOVERS", 2) {
        wait_for_batches(&fixture);
        match number % 2 {
            0 => fixture.kill_primary(),
            _ => fixture.switch_over(),
        }
        fixture.settle();
    }
    wait_for_batches(&fixture);
    let verdict = workload.finish(fixture.primary);
    verdict.assert_sound();
    let clients = verdict.clients;
    assert!(clients.disconnects.is_empty(), "{:?}", clients.disconnects);
    let with_code = |code| clients.errors.iter().filter(|(_, error)| error.code.starts_with(code)).count();
    let [duplicates, cancelled, lost] = ["23505", "57014", "08"].map(with_code);
    eprintln!(
        "{} inserts, {} in batches, {duplicates} duplicate keys, {cancelled} cancelled, {lost} lost their server",
        clients.completed_rounds,
        batched_inserts(&fixture)
    );
    assert_eq!(duplicates + cancelled + lost, clients.errors.len(), "{:?}", clients.errors);
    assert!(duplicates > 0);
}
