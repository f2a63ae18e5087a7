//! The test hosts and the history checker themselves: each planted fault must be noticed.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::network::{Host, Site};
use crate::harness::{Client, wait};

#[test]
fn packets_are_dropped_in_one_or_both_directions() {
    let site = Site::start(1);
    let [one, other] = [&site.servers[0], &site.servers[1]];
    let reaches = |sender: &Host, receiver: &Host| {
        let count = || receiver.run("awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp");
        let before = count();
        sender.run(&format!("bash -c 'echo >/dev/udp/{}/9'", receiver.address));
        count() != before
    };
    let directions = || (reaches(one, other), reaches(other, one));
    assert_eq!(directions(), (true, true));
    other.drop_from(one);
    assert_eq!(directions(), (false, true));
    other.cut_from(one);
    assert_eq!(directions(), (false, false));
    assert!(reaches(&site.balancer_host, one));
    site.heal();
    one.silence();
    assert_eq!(directions(), (false, false));
    site.heal();
    assert_eq!(directions(), (true, true));
    assert!(site.cluster.nodes.iter().all(|node| node.port == 5432));
}

#[test]
fn checker_reports_each_planted_fault() {
    let site = Site::start(2);
    let cluster = &site.cluster;
    cluster.prepare("postgres", LEDGER);
    let mut balancer = site.start_balancer(Conf::of(cluster));
    let start = |target| Workload::start(&[target], 2, cluster.targets());
    let without_faults = start(balancer.target("postgres")).finish(0);
    without_faults.assert_sound();
    without_faults.assert_only_open_transactions_failed(0);

    cluster.prepare("postgres", LEDGER);
    balancer.stop();
    let balancer = site.start_balancer(
        Conf::of(cluster).with_weighted_reads().set("read_after_write", "off").set("monotonic_reads", "off"),
    );
    let workload = start(balancer.target("postgres"));
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    balancer.freeze();
    wait::hold(Duration::from_secs(1));
    balancer.resume();
    let mut primary = Client::connect(&cluster.target(0, "postgres"));
    primary.query("ALTER TABLE ledger ADD CONSTRAINT refuse CHECK (false) NOT VALID").succeeded();
    let failed = wait::until("a failed write", wait::LIMIT, || workload.failed_writes().pop());
    primary.query("ALTER TABLE ledger DROP CONSTRAINT refuse").succeeded();
    primary.query(&format!("INSERT INTO ledger VALUES {failed:?}")).succeeded();
    primary
        .query("DELETE FROM ledger WHERE (client, round) = (0, 1); INSERT INTO ledger VALUES (1, 1)")
        .succeeded();
    (0..10).for_each(|_| workload.wait_writes());
    cluster.nodes[2].promote();
    workload.wait_writes();
    let other = format!("host={} user=postgres", cluster.nodes[2].host);
    cluster.on_node(1, "postgres", &format!("ALTER SYSTEM SET primary_conninfo = '{other}'"));
    cluster.on_node(1, "postgres", "SELECT pg_reload_conf(), pg_wal_replay_resume()");

    let verdict = workload.finish(0);
    assert_eq!((verdict.lost, verdict.duplicated), (vec![(0, 1)], vec![(1, 1)]));
    assert_eq!(verdict.failed_but_applied, [failed]);
    for reads in [verdict.stale_own_reads, verdict.stale_reads, verdict.backward_reads] {
        assert_ne!(reads, []);
    }
    assert_eq!(verdict.two_primaries[0].0, [0, 2]);
    assert_eq!(verdict.not_following, [1]);
    assert!(verdict.without_writes.min(verdict.without_reads) > Duration::from_millis(900));
}
