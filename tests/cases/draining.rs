//! Draining: SIGTERM in a container, and the old program after an upgrade.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::upgrade::UpgradeFixture;
use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, rest, shared, wait};

fn container(drain_timeout: &str) -> Balancer {
    let conf = Conf::of(shared()).set("drain_timeout", drain_timeout).set("rest_api_enabled", "on");
    let mut balancer = Balancer::prepare(Program::under_test(), conf);
    balancer.start_as_container();
    balancer
}

fn client_after(balancer: &Balancer, statements: &[&str]) -> Client {
    let mut client = Client::connect(&balancer.target("postgres"));
    statements.iter().for_each(|sql| drop(client.query(sql).succeeded()));
    client
}

fn assert_drained(client: &mut Client) {
    let error = client.read().unwrap().report();
    assert!(error.code == "57P01" && error.message.contains("between transactions"), "{error:?}");
}

#[test]
fn sessions_end_one_by_one_between_transactions() {
    let mut balancer = container("8");
    let late = client_after(&balancer, &["BEGIN", "SELECT 1"]);
    let writing = client_after(&balancer, &["BEGIN", "SELECT txid_current()"]);
    let mut in_batch = client_after(&balancer, &[]);
    in_batch.parse("", "SELECT 1").bind("", "", &[]).execute("", 0).flush().send().read_until('C');
    let mut idle: Vec<Client> = (0..20).map(|_| client_after(&balancer, &[])).collect();
    let began = Instant::now();
    balancer.signal(Signal::SIGTERM);
    wait::until_true("the first session to end", || idle.iter().any(Client::has_unread_data));
    assert!(!idle.iter().all(Client::has_unread_data));
    assert!(rest::get(&balancer, "/readyz").error_message(503).starts_with("draining"));
    assert_eq!(rest::get(&balancer, "/healthz").status, 200);
    idle.iter_mut().for_each(assert_drained);
    assert!(began.elapsed() > Duration::from_secs(3));
    in_batch.sync().send().read_until_ready().succeeded();
    assert_drained(&mut in_batch);
    for mut client in [late, writing] {
        assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
        assert_drained(&mut client);
    }
    assert!(balancer.exit().success() && !balancer.log_contains("after drain_timeout"));
}

#[test]
fn endless_transaction_ends_after_drain_timeout() {
    for timeout in ["0", "1"] {
        let mut balancer = container(timeout);
        let mut client = client_after(&balancer, &["BEGIN"]);
        balancer.signal(Signal::SIGTERM);
        assert_eq!(client.read().unwrap().report().code, "57P01");
        assert!(balancer.exit().success());
    }
}

#[test]
fn old_program_drains_after_upgrade_drain_delay() {
    let conf = Conf::of(shared()).set("upgrade_drain_delay", "0").set("drain_timeout", "2");
    let mut service = UpgradeFixture { balancer: Balancer::start(conf) };
    let mut old = client_after(&service.balancer, &[]);
    service.upgrade();
    assert!(!old.is_closed_within(Duration::from_secs(1)) && !service.balancer.log_contains("draining"));
    let mut new = client_after(&service.balancer, &[]);
    service.balancer.rewrite(|conf| conf.set("upgrade_drain_delay", "1"));
    service.balancer.signal(Signal::SIGHUP);
    assert_drained(&mut old);
    assert!(service.balancer.exit().success());
    new.query("SELECT 1").succeeded();
}
