//! A converted pgbouncer.ini with three clusters: two of them fail, and the clients of the third notice nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::init::Running;
use crate::harness::load::{self, Load, WorkError};
use crate::harness::network::Network;
use crate::harness::{Client, Cluster, process, wait};

const NAMES: [&str; 3] = ["killed", "silent", "healthy"];
const WRITE: &str = "INSERT INTO t VALUES (1)";

/// The goal is 100 ms on a quiet machine. The failed clusters wait for 3 s and more.
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[test]
fn two_failed_clusters_do_not_disturb_the_third() {
    let network = Network::enter();
    let hosts = NAMES.map(|_| network.add_host());
    let clusters = hosts.each_ref().map(|host| Cluster::on_hosts(std::slice::from_ref(host), None));
    let mut text = "[pgbouncer]\nlisten_addr = 127.0.0.1\nauth_type = trust\nauth_user = postgres\npool_mode = transaction
        default_pool_size = 3\nquery_wait_timeout = 3\n[databases]\n".to_owned();
    for (name, cluster) in NAMES.iter().zip(&clusters) {
        cluster.on_primary("postgres", "CREATE TABLE t (n int)");
        text += &format!("{name} = host={} dbname=postgres\n", cluster.primary().host);
    }
    let directory = process::server_dir("ini");
    let ini = directory.path().join("pgbouncer.ini");
    process::write(&ini, text);
    let running = Running::after_migration(&ini);
    let targets = NAMES.map(|name| running.target.with_database(name));
    for (target, host) in targets.iter().zip(&hosts) {
        assert_eq!(Client::connect(target).query_value("SELECT host(inet_server_addr())"), host.address);
    }

    let [killed, silent, healthy] = targets;
    let failing = [&killed, &silent].map(|target| {
        let errors = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&errors);
        // Some clients have no connection when the fault begins, so they wait for `query_wait_timeout`.
        let load = Load::start(target, 5, move |client, _, _| {
            load::run(client, WRITE).map(drop).inspect_err(|_| _ = counter.fetch_add(1, Ordering::Relaxed))
        });
        (load, errors)
    });
    let longest = Arc::new(AtomicU64::new(0));
    let micros = Arc::clone(&longest);
    let load = Load::start(&healthy.clone(), 3, move |client, number, round| {
        let start = Instant::now();
        // Only new clients pass the gateway, which all clusters share.
        if number == 0 && round.is_multiple_of(10) {
            *client = Client::try_connect(&healthy, &[]).map_err(WorkError::ErrorResponse)?;
        }
        load::run(client, WRITE)?;
        micros.fetch_max(start.elapsed().as_micros() as u64, Ordering::Relaxed);
        Ok(())
    });
    wait::until_true("load on all clusters", || {
        failing.iter().map(|(load, _)| load).chain([&load]).all(|it| it.completed_rounds() > 100)
    });
    longest.store(0, Ordering::Relaxed);
    clusters[0].primary().kill();
    hosts[1].silence();
    let mut newcomers = [&killed, &silent].map(Client::open);
    for (client, name) in newcomers.iter_mut().zip(NAMES) {
        client.send_packet(format!("\0\x03\0\0user\0bob\0database\0{name}\0\0").as_bytes());
    }
    wait::until_true("errors of both clusters", || {
        failing.iter().all(|(_, errors)| errors.load(Ordering::Relaxed) > 0)
    });

    let report = load.finish();
    let pause = Duration::from_micros(longest.load(Ordering::Relaxed));
    eprintln!("longest pause of the third cluster: {pause:?} in {} writes", report.completed_rounds);
    hosts[1].reconnect();
    assert!(report.errors.is_empty() && report.disconnects.is_empty(), "{report:?}");
    assert!(pause < MAX_PAUSE, "{pause:?}");
    assert_eq!(
        clusters[2].on_primary("postgres", "SELECT count(*) FROM t"),
        report.completed_rounds.to_string()
    );
}
