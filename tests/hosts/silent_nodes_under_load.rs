//! Hosts that drop packets, as sessions see them before the health check decides.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::load::{self, Load};
use crate::harness::network::Site;
use crate::harness::{Balancer, Client, wait};

/// Longest pause of reads.
const MAX_PAUSE: Duration = Duration::from_millis(1500);

/// Duration of a silence: well above `MAX_PAUSE`, and below `health_check_timeout`.
const SILENCE: Duration = Duration::from_millis(2500);

fn conf(site: &Site) -> Conf {
    site.cluster.prepare("postgres", LEDGER);
    Conf::of(&site.cluster)
        .set("failover_by_sql", "on")
        .set("recovery_user", "'postgres'")
        .set("health_check_user", "'postgres'")
        .set("health_check_period", "5")
        .set("health_check_timeout", "20")
}

fn start_workload(site: &Site, balancer: &Balancer) -> Workload {
    Workload::start(&[balancer.target("postgres")], 2, site.cluster.targets())
}

/// Checks that no client has got an error and no node was detached; returns the longest pauses of reads and writes.
fn finish(workload: Workload, balancer: &Balancer) -> (Duration, Duration) {
    workload.wait_writes();
    let verdict = workload.finish(0);
    verdict.assert_durable();
    verdict.assert_only_open_transactions_failed(0);
    assert_eq!((verdict.stale_own_reads, verdict.two_primaries), (vec![], vec![]));
    let nodes = Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded();
    assert_eq!(nodes.column("status"), ["up", "up", "up"]);
    (verdict.without_reads, verdict.without_writes)
}

#[test]
fn silent_standby_pauses_reads_only_briefly() {
    let site = Site::start(2);
    // With few connections, reads wait in queues and run in batches.
    let balancer = site.start_balancer(
        conf(&site).with_weighted_reads().set("default_pool_size", "2").set("num_init_children", "1"),
    );
    let workload = start_workload(&site, &balancer);
    let readers = Load::start(&balancer.target("postgres"), 8, |client, _, _| {
        let start = Instant::now();
        load::run(client, "SELECT 1")?;
        assert!(start.elapsed() < MAX_PAUSE, "{:?}", start.elapsed());
        Ok(())
    });
    wait::until_true("reads", || readers.completed_rounds() > 200);
    site.servers[1].silence();
    wait::hold(SILENCE);
    site.heal();
    assert!(readers.finish().errors.is_empty());
    let (without_reads, without_writes) = finish(workload, &balancer);
    assert!(without_reads.max(without_writes) < MAX_PAUSE, "{without_reads:?} {without_writes:?}");
    balancer.wait_log("backend 1 is no longer suspect");
}

#[test]
fn silent_primary_pauses_reads_and_logins_only_briefly() {
    let site = Site::start(2);
    let conf = conf(&site).set("read_after_write", "session").set("delay_threshold", "10000000");
    // After a read on the primary, only its position could prove that a standby is not older.
    let balancer = site.start_balancer(conf.set("monotonic_reads", "off"));
    let workload = start_workload(&site, &balancer);
    site.servers[0].silence();
    let start = Instant::now();
    // The pool knows no login to this database, and the catalog cache does not know the function.
    Client::connect(&balancer.target("template1")).query("SELECT lower('A')").succeeded();
    let login = start.elapsed();
    eprintln!("login and first read took {login:?}");
    wait::hold(SILENCE.saturating_sub(login));
    site.heal();
    let (without_reads, _) = finish(workload, &balancer);
    assert!(without_reads.max(login) < MAX_PAUSE, "{without_reads:?} {login:?}");
}

#[test]
fn short_pause_or_silence_of_all_servers_is_harmless() {
    let site = Site::start(2);
    let balancer = site.start_balancer(conf(&site).with_weighted_reads());
    let workload = start_workload(&site, &balancer);
    site.cluster.nodes.iter().for_each(|node| node.freeze());
    wait::hold(Duration::from_secs(1));
    site.cluster.nodes.iter().for_each(|node| node.resume());
    workload.wait_writes();
    assert!(!balancer.log_contains("suspect"));
    site.servers.iter().for_each(|host| host.silence());
    (0..3).for_each(|node| balancer.wait_log(&format!("backend {node} is suspect")));
    site.heal();
    finish(workload, &balancer);
}

#[test]
fn commit_without_its_standby_is_no_success_after_timeout() {
    let site = Site::start(1);
    let balancer =
        site.start_balancer(conf(&site).set("query_timeout", "'300ms'").set("load_balance_mode", "off"));
    site.cluster.on_primary("postgres", "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'");
    site.cluster.on_primary("postgres", "SELECT pg_reload_conf()");
    let state = "SELECT sync_state FROM pg_stat_replication";
    wait::until_equal("quorum".to_owned(), || site.cluster.on_primary("postgres", state));
    let mut client = Client::connect(&balancer.target("postgres"));
    let insert = "INSERT INTO ledger VALUES (1, 1)";
    client
        .query("CREATE FUNCTION append() RETURNS void LANGUAGE sql AS 'INSERT INTO ledger VALUES (1, 1)'")
        .succeeded();
    site.servers[1].silence();
    for sql in [insert, "SELECT append()", "COMMIT", "COMMIT AND CHAIN"] {
        for is_simple in [true, false] {
            let mut client = Client::connect(&balancer.target("postgres"));
            client.query("SET client_min_messages = error").succeeded();
            if sql.starts_with("COMMIT") {
                client.query("BEGIN").succeeded();
                client.query(insert).succeeded();
            }
            if is_simple {
                client.simple(sql)
            } else {
                client.parse("", sql).bind("", "", &[]).execute("", 0).sync()
            }
            .send();
            let reply = client.read_until('E');
            assert_eq!((reply.error_code(), reply.tags()), ("08007".into(), vec![]), "{sql}");
        }
    }
    site.heal();
    assert_eq!(client.query_value("SELECT count(*) FROM ledger"), "8");
}
