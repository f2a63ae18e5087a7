//! Failed and detached nodes: when they return, also after a restart, an upgrade or a change of the watchdog leader.
//! Each test has a cluster of its own.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::failover::{conf, start, status_file, wait_statuses};
use crate::harness::members::{leader, members};
use crate::harness::rest::get;
use crate::harness::{Balancer, Client, Cluster, process, wait};

/// Kills the primary, and waits until it is detached and its failure is in the status file.
fn lose_primary(balancer: &Balancer, cluster: &Cluster) {
    cluster.nodes[0].kill();
    wait::until_equal("down pr\nup\nup\n".to_owned(), || status_file(balancer));
}

fn write(balancer: &Balancer) {
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE IF NOT EXISTS t (n int)").succeeded();
}

/// Waits until writes are possible again. After the end of the search for a primary they do not wait.
fn wait_writes(balancer: &Balancer) {
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("a write", || client.query("CREATE TABLE IF NOT EXISTS t (n int)").error().is_none());
}

#[test]
fn failed_primary_returns_after_a_restart_of_pgbalancer() {
    let cluster = Cluster::private();
    let mut balancer = start(conf(&cluster));
    lose_primary(&balancer, &cluster);
    balancer.stop();
    balancer.start_again(&[]);
    wait_statuses(&balancer, ["down", "up", "up"]);
    cluster.nodes[0].start();
    balancer.wait_log("node 0 is the primary again: attaching it");
    write(&balancer);
    wait_statuses(&balancer, ["up", "up", "up"]);
    wait::until_equal("up\nup\nup\n".to_owned(), || status_file(&balancer));
}

#[test]
fn failed_primary_returns_after_an_upgrade() {
    let cluster = Cluster::private();
    let balancer = start(conf(&cluster).set("search_primary_node_timeout", "1"));
    lose_primary(&balancer, &cluster);
    // An upgrade does not begin during a search.
    wait::until_true("the end of the search", || {
        balancer.log_contains("no primary node was found within search_primary_node_timeout")
    });
    let upgrade = balancer.command(&["--upgrade"]).output().unwrap();
    assert!(upgrade.status.success(), "{}", String::from_utf8_lossy(&upgrade.stderr));
    let text = std::fs::read_to_string(balancer.dir.path().join("pgbalancer.pid")).unwrap();
    let pid: i32 = text.trim_end_matches('\0').trim().parse().unwrap();
    cluster.nodes[0].start();
    wait_writes(&balancer);
    wait_statuses(&balancer, ["up", "up", "up"]);
    kill(Pid::from_raw(pid), Signal::SIGINT).unwrap();
    wait::until_true("the new program to end", || !process::is_alive(pid));
}

#[test]
fn failed_primary_returns_under_another_watchdog_leader() {
    let cluster = Cluster::private();
    let mut all = members(&conf(&cluster), 3, &[]);
    all.iter_mut().for_each(Balancer::start_prepared);
    let first = leader(&all);
    wait::until_true("a quorum", || all[first].log_contains("quorum found"));
    all.iter().for_each(Balancer::wait_roles);
    cluster.nodes[0].kill();
    all.iter().for_each(|member| wait_statuses(member, ["down", "up", "up"]));
    let mut dead = all.remove(first);
    dead.signal(Signal::SIGKILL);
    dead.exit();
    let second = leader(&all);
    cluster.nodes[0].start();
    all[second].wait_log("node 0 is the primary again: attaching it");
    for member in &all {
        wait_statuses(member, ["up", "up", "up"]);
        write(member);
    }
}

#[test]
fn refused_check_login_leaves_the_service_ready() {
    let cluster = Cluster::private();
    let conf = conf(&cluster)
        .set("rest_api_enabled", "on")
        .set("sr_check_user", "'missing'")
        .set("health_check_period", "0")
        .weights([1, 0, 0]);
    let balancer = Balancer::start_unready(conf);
    wait::until_equal(200, || get(&balancer, "/readyz").status);
    cluster.nodes[2].kill();
    wait_statuses(&balancer, ["up", "up", "down"]);
    write(&balancer);
}
