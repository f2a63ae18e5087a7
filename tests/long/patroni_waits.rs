//! The events of `one_year` with Patroni behind HAProxy, for the table of waits in doc/benchmarks.md.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::haproxy::Haproxy;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::patroni::{Member, PatroniCluster};
use crate::harness::server_watch::ask_once;
use crate::harness::{Client, wait};

#[test]
fn patroni_behind_haproxy_needs_no_person() {
    let mut cluster = PatroniCluster::start(3);
    // The defaults of Patroni, and the timing of its sample for HAProxy.
    cluster.configure(r#"{"ttl": 30, "loop_wait": 10, "retry_timeout": 10}"#);
    let line = |Member { name, port, api_port, .. }: &Member| {
        format!(
            " server {name} 127.0.0.1:{port} source 127.0.0.1 check port {api_port} inter 3s fall 3 rise 2 on-marked-down shutdown-sessions\n"
        )
    };
    let servers: String = cluster.members.iter().map(line).collect();
    let haproxy =
        Haproxy::with_lines(&cluster.target(0), &format!(" option httpchk\n timeout check 5s\n{servers}"));
    Client::connect(&cluster.target(cluster.leader())).run(&[LEDGER]);
    let workload = Workload::start(std::slice::from_ref(&haproxy.target), 2, Vec::new());
    let mut measure = |name: &str, event: &dyn Fn(&mut PatroniCluster, usize)| {
        // Patroni and HAProxy need a round to see the last event.
        wait::hold(Duration::from_secs(12));
        cluster.wait_streaming();
        let leader = cluster.leader();
        let since = Instant::now();
        event(&mut cluster, leader);
        workload.wait_writes();
        eprintln!("| Patroni | {name} | {:.1?} |", workload.longest_pause_since(since));
    };
    for seconds in [0, 5, 15, 30] {
        measure(&format!("reboot of the primary, {seconds} s"), &|cluster, leader| {
            cluster.shut_down_host(leader);
            wait::hold(Duration::from_secs(seconds));
            cluster.start_host(leader);
        });
    }
    measure("switchover", &|cluster, leader| cluster.switch_over((leader + 1) % 3));
    for seconds in [10, 20] {
        measure(&format!("freeze of the primary, {seconds} s"), &|cluster, leader| {
            cluster.signal_host(leader, Signal::SIGSTOP);
            wait::hold(Duration::from_secs(seconds));
            cluster.signal_host(leader, Signal::SIGCONT);
        });
    }
    assert_eq!(ask_once(&haproxy.target, "SELECT pg_is_in_recovery()").as_deref(), Some("f"));
}
