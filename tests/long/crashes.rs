//! The primary of the hardened cluster crashes again and again under load, and no operator helps. Patroni gets the same
//! crashes and clients at the same time. `PGBALANCER_CRASHES` is their number.
//!
//! The host returns in turn after the failover, and at once. The next crash comes when the cluster has healed.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use crate::harness::history::{LEDGER, Workload};
use crate::harness::patroni::PatroniCluster;
use crate::harness::seeds::number;
use crate::harness::{Balancer, Client, Cluster, hardened, wait};
use crate::hosts::discovery;
use crate::hosts::failover::wait_statuses;
use crate::hosts::safe_failover::Trial;

/// A standby synchronises its slots at intervals of up to 30 s, and needs several of them for a new one.
const HEALING_LIMIT: Duration = Duration::from_secs(180);

/// pg_recvlogical on a failover slot. It finds each new primary by itself.
struct Consumer {
    process: Child,
    output: PathBuf,
}

impl Consumer {
    fn start(cluster: &Cluster) -> Consumer {
        cluster.on_primary(
            "postgres",
            "SELECT pg_create_logical_replication_slot('consumer', 'test_decoding', failover => true)",
        );
        let output = hardened::file(cluster, "changes");
        let mut command = Command::new(cluster.primary().bin.join("pg_recvlogical"));
        command.args(["-d", "host=db0,db1,db2 user=postgres dbname=postgres target_session_attrs=primary"]);
        command.args(["--slot=consumer", "--start", "--fsync-interval=1", "--status-interval=1", "-f"]);
        Consumer { process: command.arg(&output).spawn().unwrap(), output }
    }

    /// Waits until each row of the primary has arrived. PostgreSQL may send a row again after a crash.
    fn assert_complete(&self, cluster: &Cluster, primary: usize) {
        let sql = "SELECT format('table public.ledger: INSERT: client[integer]:%s round[bigint]:%s', client, round) FROM ledger";
        let rows = Client::connect(&cluster.target(primary, "postgres")).query(sql).succeeded().rows();
        let stored: BTreeSet<String> = rows.into_iter().flatten().flatten().collect();
        let received = || -> Vec<String> {
            let text = std::fs::read_to_string(&self.output).unwrap();
            text.lines().filter(|line| line.starts_with("table public.ledger")).map(str::to_owned).collect()
        };
        wait::until_equal(Vec::new(), || {
            stored.symmetric_difference(&received().into_iter().collect()).take(5).cloned().collect()
        });
        eprintln!(
            "the consumer got all {} rows, and {} repetitions",
            stored.len(),
            received().len() - stored.len()
        );
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn standbys_of(primary: usize) -> Vec<usize> {
    (0..3).filter(|node| *node != primary).collect()
}

/// Waits until both standbys are in use, confirm commits, and have the failover slot. Returns the primary.
fn wait_healed(trial: &Trial) -> usize {
    let primary = trial.wait_primary();
    let expect = |node: usize, sql: &str| {
        wait::until(&format!("node {node}: {sql}"), HEALING_LIMIT, || {
            trial.ask(node, sql).filter(|it| it == "t")
        });
    };
    expect(
        primary,
        "SELECT count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'",
    );
    for standby in standbys_of(primary) {
        expect(
            standby,
            "SELECT count(*) = 1 FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL",
        );
    }
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    primary
}

fn returns_at_once(crash: usize) -> bool {
    crash % 2 == 1
}

/// Returns the pause of the writes at each crash.
fn crash_with_pgbalancer(crashes: usize) -> Vec<Duration> {
    let trial = Trial::with_rejoin(Some(18));
    let cluster = &trial.site.cluster;
    let (consumer, workload) = (Consumer::start(cluster), trial.start_workload());
    let (mut primary, mut pauses) = (wait_healed(&trial), Vec::new());
    for crash in 0..crashes {
        hardened::recycle_wal(cluster, primary, &standbys_of(primary));
        workload.wait_writes();
        let (old, crashed) = (primary, Instant::now());
        cluster.nodes[old].kill();
        if !returns_at_once(crash) {
            workload.wait_writes();
            let new = trial.wait_primary();
            hardened::recycle_wal(cluster, new, &[3 - old - new]);
        }
        let messages = trial.boot(old);
        assert!(messages.contains("is now a standby"), "{messages}");
        let booted = crashed.elapsed();
        workload.wait_writes();
        primary = wait_healed(&trial);
        pauses.push(workload.longest_pause_since(crashed));
        eprintln!(
            "crash {crash} of node {old}: no writes for {:.1?}, standby after {booted:.1?}, healed after {:.1?}",
            pauses[crash],
            crashed.elapsed()
        );
    }
    trial.finish(workload).assert_sound();
    consumer.assert_complete(cluster, primary);
    let digest =
        |node| trial.value(node, "SELECT md5(string_agg(l::text, '' ORDER BY l)) FROM public.ledger l");
    standbys_of(primary).into_iter().for_each(|node| wait::until_equal(digest(primary), || digest(node)));
    pauses
}

fn crash_with_patroni(crashes: usize) -> Vec<Duration> {
    let mut patroni = PatroniCluster::start(3);
    Client::connect(&patroni.target(patroni.leader())).query(LEDGER).succeeded();
    let balancers = [Balancer::start_unready(discovery::conf("patroni", &patroni.api_addresses()))];
    discovery::wait_members(&patroni, &balancers);
    let workload =
        Workload::start(&[balancers[0].target("postgres")], 2, (0..3).map(|id| patroni.target(id)).collect());
    let mut pauses = Vec::new();
    for crash in 0..crashes {
        patroni.replicate_synchronously();
        workload.wait_writes();
        let (old, crashed) = (patroni.leader(), Instant::now());
        patroni.kill_host(old);
        if !returns_at_once(crash) {
            workload.wait_writes();
        }
        patroni.start_host(old);
        workload.wait_writes();
        patroni.wait_streaming();
        pauses.push(workload.longest_pause_since(crashed));
        eprintln!("crash {crash} with Patroni: no writes for {:.1?}", pauses[crash]);
    }
    workload.finish(patroni.leader()).assert_durable();
    pauses
}

#[test]
fn cluster_heals_after_each_crash_of_the_primary() {
    let crashes = number("PGBALANCER_CRASHES").unwrap_or(20) as usize;
    // The thread must begin before this one enters the network of the test hosts.
    let patroni = std::thread::spawn(move || crash_with_patroni(crashes));
    let (own, patroni) = (crash_with_pgbalancer(crashes), patroni.join().unwrap());
    let [own, patroni] =
        [own, patroni].map(|pauses| (pauses.iter().sum::<Duration>(), pauses.into_iter().max().unwrap()));
    eprintln!("sum and maximum of the pauses: {own:.1?}, with Patroni {patroni:.1?}");
    assert!(own.0 * 3 <= patroni.0 && own.1 * 3 <= patroni.1);
}

#[test]
fn first_backup_is_restored_after_all_crashes() {
    crate::hosts::rejoin::assert_archive_outlasts(number("PGBALANCER_CRASHES").unwrap_or(20) as usize);
}
