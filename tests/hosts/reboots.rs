//! Reboots, freezes and power failures, also with only two servers.

use std::time::{Duration, Instant};

use base::sys::host;
use nix::sys::signal::Signal;

use super::failover::wait_statuses;
use super::safe_failover::{Trial, assert_contains, prepare_failover};
use crate::harness::balancer::Conf;
use crate::harness::network::Site;
use crate::harness::{Balancer, Client, Cluster, process, tools, wait};

fn two_servers(standby_names: &str, change: impl FnOnce(Conf) -> Conf) -> Trial {
    let site = Site::start(1);
    let conf = prepare_failover(&site.cluster, standby_names);
    Trial::start_on(site, change(conf))
}

#[test]
fn primary_does_not_start_during_a_promotion() {
    let trial = Trial::with_rejoin(None);
    let nodes = &trial.site.cluster.nodes;
    let delay = trial.delay_promotion();
    nodes[0].stop();
    wait::until_true("pg_promote()", || nodes[1].data().join("promoting").exists());
    let mut boot = trial.begin_boot();
    wait::hold(Duration::from_secs(2));
    assert!(boot.try_wait().unwrap().is_none(), "the old primary may start");
    drop(delay);
    assert_contains(&trial.finish_boot(boot), "the server is now a standby");
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
}

#[test]
fn permitted_start_outlasts_the_grace_time() {
    let trial = Trial::with_rejoin(None);
    trial.site.cluster.nodes[0].stop();
    trial.balancer.wait_log("was shut down: waiting");
    wait::hold(Duration::from_secs(3));
    let asked_at = Instant::now();
    assert!(trial.begin_boot().wait().unwrap().success());
    // The server does not start after all.
    trial.balancer.wait_log("promoting node");
    assert!(asked_at.elapsed() >= Duration::from_secs(10));
}

#[test]
fn two_synchronous_servers_wait_for_their_primary() {
    // A slow prepared read would be cancelled. After any cancel request, the standby does not prove that it has all commits.
    let trial = two_servers("ANY 1 (node0, node1)", |conf| conf.set("auto_prepare", "off"));
    let nodes = &trial.site.cluster.nodes;
    let workload = trial.start_workload();
    nodes[0].freeze();
    trial.balancer.wait_log("no standby is promoted: node 1 could not commit");
    assert_eq!(
        Client::connect(&trial.balancer.target("postgres")).query_value("SELECT count(*) > 0 FROM ledger"),
        "t"
    );
    assert_eq!(trial.value(1, "SELECT status FROM pg_stat_wal_receiver"), "streaming");
    nodes[0].resume();
    workload.wait_writes();
    assert_eq!(trial.wait_primary(), 0);
    nodes[0].kill();
    // The step that the refusal prints.
    trial.set(1, "synchronous_standby_names", "");
    trial.finish(workload).assert_durable();
}

/// Writes a row and stops the primary. Returns a thread that counts the rows.
fn read_after_last_write(trial: &Trial) -> std::thread::JoinHandle<String> {
    let mut client = Client::connect(&trial.balancer.target("postgres"));
    client.run(&["SELECT count(*) FROM busy", "INSERT INTO busy DEFAULT VALUES"]);
    trial.site.cluster.primary().stop();
    std::thread::spawn(move || client.query_value("SELECT count(*) FROM busy"))
}

#[test]
fn shutdown_checkpoint_covers_only_its_own_run() {
    let trial =
        two_servers("", |conf| conf.set("read_after_write", "global").set("failover_wait_timeout", "180"));
    let primary = trial.site.cluster.primary();
    trial.site.cluster.prepare("postgres", "CREATE TABLE busy ()");
    let read = read_after_last_write(&trial);
    wait::until_true("the read", || read.is_finished());
    assert_eq!(read.join().unwrap(), "1");

    trial.site.servers[1].cut_from(&trial.site.servers[0]);
    primary.start();
    let read = read_after_last_write(&trial);
    wait::hold(Duration::from_secs(3));
    primary.start();
    assert_eq!(read.join().unwrap(), "2");
}

#[test]
fn reads_go_on_if_only_the_first_check_has_seen_the_primary() {
    for standby_names in ["", "ANY 1 (node0, node1)"] {
        let cluster = Cluster::private_with_standbys(None, 1);
        let conf = prepare_failover(&cluster, standby_names).set("failover_wait_timeout", "180");
        let balancer = Balancer::start(conf);
        let check = balancer.child_titled("worker process").unwrap();
        process::stop(check);
        let mut client = Client::connect(&balancer.target("postgres"));
        client.run(&["SELECT count(*) FROM ledger", "INSERT INTO ledger VALUES (0, 0)"]);
        cluster.primary().stop();
        process::signal_with_children(check, Signal::SIGCONT);
        assert_eq!(client.query_value("SELECT count(*) FROM ledger"), "1");
    }
}

/// Cuts the power of all hosts for longer than a restart takes. The standby stays off.
fn return_without_standby(only_instance: &str) -> Trial {
    let mut trial = two_servers("", |conf| conf.set("only_instance", &format!("'{only_instance}'")));
    trial.balancer.stop();
    trial.site.cluster.nodes.iter().for_each(|node| node.kill());
    wait::hold(Duration::from_secs(15));
    trial.site.cluster.nodes[0].start();
    trial.balancer.start_again(&[]);
    trial
}

#[test]
fn only_instance_trusts_its_record_until_contradicted() {
    let trial = return_without_standby(&host::identity());
    assert_eq!(trial.wait_primary(), 0);
    trial.site.servers[1].cut_from(&trial.site.balancer_host);
    trial.site.cluster.nodes[1].start();
    trial.site.cluster.nodes[1].promote();
    (0..2).for_each(|node| drop(trial.value(node, "CREATE TABLE own_side ()")));
    trial.site.heal();
    trial.balancer.wait_log("the servers have parted unwatched");
    assert!(trial.is_promoted(0) && trial.is_promoted(1));
}

#[test]
fn declaration_of_another_host_does_not_count() {
    let trial = return_without_standby("0123456789abcdef");
    trial.balancer.wait_log("node 0 runs as a primary, but may have been replaced");
    assert_contains(&trial.doctor(), "only_instance has no effect");
}

#[test]
fn writes_wait_for_a_primary_that_boots_last() {
    let mut trial = two_servers("", |conf| conf);
    trial.balancer.stop();
    let nodes = &trial.site.cluster.nodes;
    nodes.iter().for_each(|node| node.kill());
    // pgbalancer has lost its power last.
    std::fs::write(trial.balancer.dir.path().join("pgpool_status"), "down\nup\n").unwrap();
    trial.balancer.start_again(&[]);
    nodes[1].start();
    let target = trial.balancer.target("postgres");
    std::thread::scope(|scope| {
        for _ in 0..5 {
            scope.spawn(|| Client::connect(&target).run(&["BEGIN", "SELECT txid_current()", "COMMIT"]));
            wait::hold(Duration::from_secs(1));
        }
        nodes[0].start();
    });
}

#[test]
fn transaction_waits_for_a_primary_that_restarts_as_a_standby() {
    let cluster = Cluster::without_standbys();
    let balancer = Balancer::start(Conf::of(&cluster).set("backend_flag0", "'DISALLOW_TO_FAILOVER'"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let transaction = ["BEGIN", "SELECT txid_current()", "COMMIT"];
    client.run(&transaction);
    // The session must reach the restarted server before the replication check does.
    let check = balancer.child_titled("worker process").unwrap();
    process::stop(check);
    let server = cluster.primary();
    server.stop();
    std::fs::write(server.data().join("standby.signal"), "").unwrap();
    server.start();
    std::thread::scope(|scope| {
        scope.spawn(|| client.run(&transaction));
        wait::hold(Duration::from_millis(500));
        process::signal_with_children(check, Signal::SIGCONT);
        server.promote();
    });
}

#[test]
fn rejoin_notices_a_promotion_at_the_same_position() {
    let site = Site::start(2);
    let nodes = &site.cluster.nodes;
    nodes[0].stop();
    nodes[1..].iter().for_each(|node| node.promote());
    site.cluster.on_node(2, "postgres", "CREATE TABLE foreign_rows ()");
    nodes[2].stop();
    std::fs::write(nodes[2].data().join("standby.signal"), "").unwrap();
    let line = format!(
        "pgbalancer rejoin -D {} --primary {}:{}",
        nodes[2].data().display(),
        nodes[1].host,
        nodes[1].port
    );
    let result = tools::run(&mut nodes[2].shell(&line));
    assert_contains(&result.err, "it is no successor of this server");
    assert!(!result.ok);
}

#[test]
fn forgotten_slot_is_reported_without_a_failover() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.on_primary("postgres", "SELECT pg_create_physical_replication_slot('forgotten', true)");
    cluster.nodes[1].restart_with("primary_slot_name = 'forgotten'\nhot_standby_feedback = on");
    let has_xmin = "SELECT xmin IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'forgotten'";
    wait::until_true("the feedback", || cluster.on_primary("postgres", has_xmin) == "t");
    cluster.nodes[1].restart_with("primary_slot_name = ''");
    Balancer::start(Conf::of(&cluster)).wait_log("unused slot \"forgotten\"");
}
