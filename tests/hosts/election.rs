//! Whether a standby is promoted, and which one, on clusters that are not ideal.

use std::fs;

use super::safe_failover::{ANY_ONE, Trial, assert_contains, prepare_failover};
use crate::harness::history::Workload;
use crate::harness::namespace::HostsFile;
use crate::harness::network::Site;
use crate::harness::{Client, hardened, process, wait};

const NAMES: &str = "synchronous_standby_names";

fn wait_names(trial: &Trial, node: usize, names: &str) {
    wait::until_equal(Some(names.to_owned()), || trial.ask(node, &format!("SHOW {NAMES}")));
}

#[test]
fn server_with_two_addresses_is_not_its_own_rival() {
    let site = Site::start(1);
    let _hosts = HostsFile::mount("db1", &site.servers[1].address);
    let conf =
        prepare_failover(&site.cluster, "").set("backend_hostname2", "'db1'").set("backend_port2", "5432");
    let trial = Trial::start_on(site, conf);
    trial.balancer.wait_log("node 2 has the same server as another node");
    // `doctor` learns the second address from the record, which a thread writes shortly after that line of the log.
    let record = trial.balancer.dir.path().join("pgbalancer_primary.json");
    wait::until_true("the alias is recorded", || {
        fs::read_to_string(&record).is_ok_and(|text| text.contains("db1"))
    });
    assert_contains(&trial.doctor(), "remove backend_hostname2");
    let workload = trial.start_workload();
    trial.site.cluster.nodes[0].kill();
    (0..30).for_each(|_| workload.wait_writes());
    trial.finish(workload).assert_only_open_transactions_failed(4);
    assert_contains(&trial.bctl("nodes 2"), "Status: duplicate");
    assert!(!trial.site.cluster.nodes[1].log.text().contains("SET default_transaction_read_only"));
}

/// The primary is idle at first, so the standbys must ask it. No new connection would succeed in time.
fn assert_living_primary_stays(version: Option<u32>) {
    let trial = Trial::hardened(version, |conf| conf);
    let cluster = &trial.site.cluster;
    (1..3).for_each(|node| trial.set(node, "restore_command", "sleep 0.7; false"));
    trial.set(2, "wal_receiver_timeout", "50s");
    cluster.prepare("postgres", "ALTER ROLE replicator PASSWORD 'changed'");
    trial.site.servers[0].cut_from(&trial.site.balancer_host);
    trial.assert_refusal("node ");
    assert_contains(&trial.balancer.log(), "still reaches the primary");
    let direct = Workload::start(&[cluster.target(0, "postgres")], 2, cluster.targets());
    (0..10).for_each(|_| direct.wait_writes());
    trial.site.heal();
    assert_eq!(trial.wait_primary(), 0);
    trial.finish(direct).assert_sound();
    for (node, timeout) in [(1, "1min"), (2, "50s")] {
        wait::until_equal(Some(timeout.to_owned()), || trial.ask(node, "SHOW wal_receiver_timeout"));
    }
}

#[test]
fn primary_that_answers_its_standbys_is_not_replaced() {
    assert_living_primary_stays(None);
}

#[test]
fn slow_archive_does_not_hide_a_living_primary() {
    let trial = Trial::start("", |conf| conf);
    trial.balancer.freeze();
    (1..3).for_each(|node| trial.set(node, "restore_command", "sleep 2; false"));
    trial.site.servers[0].cut_from(&trial.site.balancer_host);
    trial.site.cluster.on_primary("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    trial.balancer.resume();
    trial.assert_refusal("node ");
    assert_contains(&trial.balancer.log(), "still reaches the primary");
}

#[test]
fn delayed_standby_loses_a_tie() {
    let trial = Trial::start(ANY_ONE, |conf| conf);
    trial.set(1, "recovery_min_apply_delay", "1h");
    trial.site.cluster.on_primary("postgres", "INSERT INTO ledger VALUES (0, 0)");
    trial.site.cluster.nodes[0].kill();
    assert_eq!(trial.wait_primary(), 2);
    assert_eq!(trial.value(2, "SELECT count(*) FROM public.ledger"), "1");
}

#[test]
fn standby_with_priority_0_only_passes_its_wal_on() {
    let trial = Trial::hardened(None, |conf| conf.set("backend_priority1", "0"));
    let workload = trial.start_workload();
    hardened::recycle_wal(&trial.site.cluster, 0, &[1, 2]);
    trial.site.servers[2].cut_from(&trial.site.servers[0]);
    workload.wait_writes();
    trial.site.cluster.nodes[0].kill();
    trial.finish(workload).assert_sound();
    assert_eq!(trial.wait_primary(), 2);
}

/// Node 1 must stop its receiver, and then confirm the commits of node 2.
fn assert_report_delays_no_failover(trial: &Trial) {
    let workload = trial.start_workload();
    let mut report = trial.block_replay();
    trial.site.servers[0].silence();
    let verdict = trial.finish(workload);
    verdict.assert_sound();
    assert!(verdict.without_writes < wait::LIMIT, "{:?}", verdict.without_writes);
    assert!(!report.try_query("SELECT 1").is_ok_and(|reply| reply.error().is_none()));
}

#[test]
fn report_on_a_needed_standby_is_ended() {
    assert_report_delays_no_failover(&Trial::start(ANY_ONE, |conf| conf));
}

#[test]
fn old_snapshot_delays_no_promotion() {
    let site = Site::start(1);
    let conf = prepare_failover(&site.cluster, "");
    let trial = Trial::start_on(site, conf);
    let cluster = &trial.site.cluster;
    trial.set(1, "max_standby_streaming_delay", "-1");
    trial.set(1, "hot_standby_feedback", "off");
    wait::until_equal("0".to_owned(), || {
        cluster.on_primary("postgres", "SELECT count(backend_xmin) FROM pg_stat_replication")
    });
    cluster.prepare("postgres", "INSERT INTO ledger VALUES (0, 0), (0, 1)");
    let mut report = Client::connect(&cluster.target(1, "postgres"));
    report.simple("SELECT pg_sleep(600)").send();
    let waits_for = |event: &str| {
        trial.ask(1, &format!("SELECT 1 FROM pg_stat_activity WHERE wait_event = '{event}'")).is_some()
    };
    wait::until_true("the report", || waits_for("PgSleep"));
    cluster.on_primary("postgres", "DELETE FROM ledger WHERE round = 1");
    wait::until_true("the conflict", || {
        cluster.on_primary("postgres", "VACUUM ledger");
        cluster.on_primary("postgres", "SELECT txid_current()");
        waits_for("RecoveryConflictSnapshot")
    });
    cluster.nodes[0].kill();
    assert_eq!(trial.wait_primary(), 1);
    assert_eq!(report.read_until_ready().error().unwrap().code, "57014");
}

#[test]
fn absent_standby_does_not_forbid_a_later_failover() {
    let trial = Trial::hardened(None, |conf| conf);
    let (cluster, workload) = (&trial.site.cluster, trial.start_workload());
    trial.site.servers[2].silence();
    wait_names(&trial, 0, "ANY 1 (node0, node1, \"absent: node2\")");
    trial.balancer.wait_log("a failover no longer needs the standby \"node2\"");
    cluster.nodes[0].kill();
    // Node 1 has won the election alone. It needs node 2 only for its own commits.
    trial.assert_refusal("node 1 could not commit");
    trial.site.heal();
    trial.finish(workload).assert_sound();

    wait_names(&trial, 1, "ANY 1 (\"absent: node0\", node1, node2)");
    let file = cluster.nodes[1].data().join("postgresql.conf");
    process::write(&file, format!("{}\n{NAMES} = 'node2'\n", std::fs::read_to_string(&file).unwrap()));
    trial.value(1, "SELECT pg_reload_conf()");
    wait_names(&trial, 1, "node2");
}

#[test]
fn cascade_and_quorum_outlast_a_dead_standby() {
    let site = Site::start(3);
    let conf = prepare_failover(&site.cluster, "ANY 1 (*)");
    let trial = Trial::start_on(site, conf);
    let cluster = &trial.site.cluster;
    trial.set(
        3,
        "primary_conninfo",
        &format!("host={} user=postgres application_name=node3", cluster.nodes[2].host),
    );
    cluster.wait_streaming(2, 1);
    cluster.nodes[2].kill();
    cluster.wait_streaming(0, 1);
    cluster.wait_streaming(0, 2);
    wait_names(&trial, 0, "ANY 1 (\"absent (ALTER SYSTEM): *\", node1, node3)");

    // Node 2 confirms this commit before it counts again. It then reports only if it gets more WAL.
    [1, 3].iter().for_each(|node| cluster.nodes[*node].kill());
    let mut writer = Client::connect(&cluster.target(0, "postgres"));
    writer.simple("INSERT INTO ledger VALUES (0, 0)").send();
    let conf = cluster.nodes[2].data().join("postgresql.auto.conf");
    let quiet = "wal_receiver_status_interval = 1h\nwal_receiver_timeout = 0\nhot_standby_feedback = off\n";
    process::write(&conf, std::fs::read_to_string(&conf).unwrap() + quiet);
    let next_xid =
        || trial.value(0, "SELECT pg_snapshot_xmax(pg_current_snapshot())").parse::<u64>().unwrap();
    let before = next_xid();
    cluster.nodes[2].start();
    wait_names(&trial, 0, "ANY 1 (*)");
    writer.read_until_ready().succeeded();
    // The server writes a record by itself within 15 s, but that has no transaction ID.
    wait::until_true("the record of pgbalancer", || next_xid() > before + 1);
}

/// From version 16 on, each reload restarts `wal_receiver_timeout`.
mod long {
    use super::*;

    #[test]
    fn newer_standbys_find_a_living_primary() {
        assert_living_primary_stays(Some(18));
    }

    #[test]
    fn report_on_a_newer_standby_is_ended() {
        assert_report_delays_no_failover(&Trial::hardened(Some(18), |conf| conf));
    }
}
