//! The checks of the recommended profile ask on kept connections, and still notice what only a login shows.

use std::time::Duration;

use auth::pgclient::auth_query::setup_sql;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::safe_failover::assert_contains;
use crate::cases::health::{column, counted, wait_counted};
use crate::harness::balancer::Conf;
use crate::harness::namespace::{self, HostsFile};
use crate::harness::{Balancer, Client, Cluster, process, wait};

const KEPT: &str = "FROM pg_stat_activity WHERE application_name = 'pgbalancer health'";

/// Waits until the health check uses a kept connection, and returns its server process.
fn wait_kept(cluster: &Cluster, node: usize) -> String {
    // The newest process need not have the highest ID, because process IDs wrap around.
    let newest = "(array_agg(pid ORDER BY backend_start DESC))[1]";
    let sql = format!("SELECT {newest} {KEPT} AND query LIKE '%EXECUTE pgbalancer%'");
    wait::until("a kept connection", wait::LIMIT, || {
        Some(cluster.on_node(node, "postgres", &sql)).filter(|pid| pid.parse::<i32>().is_ok())
    })
}

fn wait_more(balancer: &Balancer, what: &str, more: u64) {
    wait_counted(balancer, what, 0, counted(balancer, what)[0] + more);
}

fn change_setting(client: &mut Client, name: &str, value: &str) {
    client.run(&[&format!("ALTER SYSTEM SET {name} = {value}"), "SELECT pg_reload_conf()"]);
}

#[test]
fn idle_server_gets_no_logins_and_plans_nothing() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", &setup_sql("bob"));
    change_setting(&mut Client::connect(&cluster.target(0, "postgres")), "log_connections", "on");
    let conf = Conf::of(&cluster).set("sr_check_user", "bob").set("health_check_user1", "postgres");
    let balancer = Balancer::start(conf);
    wait_kept(&cluster, 0);
    wait::until_true("three checks without a login or a plan", || {
        let count = || {
            let log = cluster.primary().log.text();
            log.matches("user=bob").count()
                + log
                    .lines()
                    .filter(|it| {
                        it.contains("|bob|")
                            && it.contains("statement:")
                            && !it.contains("EXECUTE pgbalancer_")
                    })
                    .count()
        };
        let before = count();
        wait_more(&balancer, "success_count", 3);
        count() == before
    });

    let ended = wait_kept(&cluster, 1);
    cluster.on_node(1, "postgres", &format!("SELECT pg_terminate_backend({ended})"));
    wait::until_true("another connection", || wait_kept(&cluster, 1) != ended);
    // Stands for a connection that a firewall has forgotten.
    let silent = wait_kept(&cluster, 1);
    process::stop(silent.parse().unwrap());
    wait::until_true("another connection", || wait_kept(&cluster, 1) != silent);
    kill(Pid::from_raw(silent.parse().unwrap()), Signal::SIGCONT).unwrap();
    assert_eq!([counted(&balancer, "fail_count"), counted(&balancer, "retry_count")], [[0, 0], [0, 0]]);
}

#[test]
fn slow_or_rejected_logins_are_only_reported() {
    let cluster = Cluster::without_standbys();
    let balancer = Balancer::start(
        Conf::of(&cluster)
            .set("sr_check_user", "bob")
            .set("health_check_user", "alice")
            .set("health_check_timeout", "3"),
    );
    let mut admin = Client::connect(&cluster.target(0, "postgres"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TEMP TABLE t ()").succeeded();
    wait_kept(&cluster, 0);

    change_setting(&mut admin, "pre_auth_delay", "5");
    wait::until_equal("5s".to_owned(), || admin.query_value("SHOW pre_auth_delay"));
    // The slow login of a client causes that of the check.
    drop(Client::try_connect(&balancer.target("template1"), &[]));
    balancer.wait_log("health check of node 0: could not log in: no answer in time");
    // A reload must not cost the connection.
    balancer.reload();
    let failures = |client: &mut Client| -> u64 {
        client.query("SHOW POOL_HEALTH_CHECK_STATS").succeeded().column("fail_count")[0].parse().unwrap()
    };
    let before = failures(&mut client);
    wait::until_true("more slow logins", || failures(&mut client) > before + 3);
    admin.query("ALTER ROLE alice NOLOGIN").succeeded();
    change_setting(&mut admin, "pre_auth_delay", "0");
    balancer
        .wait_log("health check of node 0: the login was refused: FATAL: role \"alice\" is not permitted");
    admin.query("ALTER ROLE alice LOGIN").succeeded();
    wait_more(&balancer, "success_count", 1);
    client.query("INSERT INTO t DEFAULT VALUES").succeeded();
    assert!(!balancer.log_contains("health check failed"), "{}", balancer.log());
}

#[test]
fn statements_wait_for_no_login_that_hangs() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let conf = Conf::of(&cluster).with_8_workers().with_fixed_read_node().set("pool_mode", "transaction");
    let balancer = Balancer::start(conf.set("backend_weight0", "0").set("connect_timeout", "600s"));
    let mut clients = balancer.clients_of_workers(3, |_| Client::connect(&balancer.target("postgres")));
    clients[0].run(&["BEGIN", "INSERT INTO t VALUES (0)"]);
    for node in 0..2 {
        let mut admin = Client::connect(&cluster.target(node, "postgres"));
        change_setting(&mut admin, "pre_auth_delay", "60");
        wait::until_equal("1min".to_owned(), || admin.query_value("SHOW pre_auth_delay"));
    }
    for client in &mut clients[1..] {
        client.simple("INSERT INTO t VALUES (1)").send();
    }
    balancer.wait_log("a login to backend 0 is slow");
    clients[0].run(&["COMMIT"]);
    clients[1..].iter_mut().for_each(|client| drop(client.read_until_ready().succeeded()));
    assert_eq!(clients[1].query_value("SELECT count(*) FROM t WHERE NOT pg_is_in_recovery()"), "3");
}

#[test]
fn error_of_a_slow_login_reaches_its_client() {
    let cluster = Cluster::without_standbys();
    let balancer = Balancer::start(Conf::of(&cluster).set("pool_mode", "transaction"));
    let [mut holder, mut other] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
    holder.run(&["BEGIN", "SELECT txid_current()"]);
    let mut admin = Client::connect(&cluster.target(0, "template1"));
    admin.run(&["ALTER DATABASE postgres ALLOW_CONNECTIONS false"]);
    change_setting(&mut admin, "pre_auth_delay", "1");
    let others = "SELECT count(pg_terminate_backend(pid, 10000)) FROM pg_stat_activity WHERE state = 'idle' AND application_name = ''";
    admin.query(others).succeeded();
    other.simple("SELECT txid_current()").send();
    assert_contains(&format!("{:?}", other.read_until('E').error()), "not currently accepting connections");
}

#[test]
fn full_server_takes_no_working_connections() {
    let cluster = Cluster::without_standbys();
    cluster.primary().restart_with("max_connections = 30\nsuperuser_reserved_connections = 10");
    let conf =
        Conf::of(&cluster).with_8_workers().set("pool_mode", "transaction").set("query_wait_timeout", "1");
    let balancer = Balancer::start(conf.set("failover_wait_timeout", "1"));
    let [alice, bob] = ["alice", "bob"].map(|user| balancer.target("postgres").with_user(user));
    let mut writers = [(); 5].map(|()| Client::connect(&alice));
    for sql in ["BEGIN", "SELECT txid_current()", "COMMIT"] {
        writers.iter_mut().for_each(|client| drop(client.query(sql).succeeded()));
    }
    // Superusers also take the reserved places, so bob never gets the one that is freed for him.
    let direct = cluster.target(0, "postgres");
    let fill = || std::iter::from_fn(|| Client::try_connect(&direct, &[]).ok());
    let mut others: Vec<Client> = fill().collect();
    wait::hold(Duration::from_millis(1100));
    for _ in 0..3 {
        assert!(
            !Client::try_connect(&bob, &[])
                .is_ok_and(|mut it| it.query("SELECT txid_current()").error().is_none())
        );
        others.extend(fill());
    }
    assert_eq!(
        others[0].query_value("SELECT count(*) >= 4 FROM pg_stat_activity WHERE usename = 'alice'"),
        "t"
    );
    writers.iter_mut().for_each(|client| drop(client.query("SELECT txid_current()").succeeded()));
}

/// The users are a superuser, and one with the function of `init`.
#[test]
fn smart_shutdown_is_noticed_and_not_blocked() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", &setup_sql("bob"));
    let conf = Conf::of(&cluster).set("health_check_user1", "bob");
    let balancer = Balancer::start(conf);
    for node in [1, 0] {
        wait_kept(&cluster, node);
        let begun = std::time::Instant::now();
        cluster.nodes[node].stop_smartly();
        assert!(begun.elapsed() < wait::LIMIT, "node {node} has waited for a rare login");
        balancer.wait_log(&format!("health check failed on node {node} (timeout:0)"));
    }
}

#[test]
fn ordinary_user_logs_in_only_after_a_client_has_failed() {
    let cluster = Cluster::without_standbys();
    change_setting(&mut Client::connect(&cluster.target(0, "postgres")), "log_connections", "on");
    let balancer = Balancer::start(
        Conf::of(&cluster).set("health_check_user", "alice").set("failover_wait_timeout", "1"),
    );
    wait_kept(&cluster, 0);
    let logins = || cluster.primary().log.text().matches("user=alice").count();
    wait::until_true("three checks without a login", || {
        let before = logins();
        wait_more(&balancer, "success_count", 3);
        logins() == before
    });
    kill(Pid::from_raw(cluster.primary().postmaster_pid().unwrap()), Signal::SIGTERM).unwrap();
    wait::until_true("a refused client", || Client::try_connect(&balancer.target("template1"), &[]).is_err());
    balancer.wait_log("health check failed on node 0 (timeout:0)");
}

#[test]
fn suspended_postmaster_is_detached() {
    let cluster = Cluster::private_with_standbys(None, 1);
    let balancer = Balancer::start(Conf::of(&cluster).set("health_check_timeout1", "3"));
    wait_kept(&cluster, 1);
    process::stop(cluster.nodes[1].postmaster_pid().unwrap());
    balancer.wait_log("health check failed on node 1 (timeout:1)");
    cluster.nodes[1].resume();
}

#[test]
fn check_follows_the_name_and_notices_a_closed_port() {
    namespace::enter();
    let hosts = HostsFile::mount("moving.test", "127.0.0.21");
    let cluster = Cluster::without_standbys();
    cluster.primary().listen_everywhere();
    let balancer = Balancer::start(Conf::of(&cluster).set("backend_hostname0", "'moving.test'"));
    let old = wait_kept(&cluster, 0);
    hosts.set("moving.test", "127.0.0.22");
    wait::until_true("a connection to the new address", || wait_kept(&cluster, 0) != old);
    assert_eq!(counted(&balancer, "fail_count"), [0]);
    namespace::refuse_new_connections(cluster.primary().port);
    balancer.wait_log("health check failed on node 0 (timeout:0)");
}

#[test]
fn kept_connection_gives_way_to_drop_database() {
    let cluster = Cluster::without_standbys();
    cluster.on_primary("postgres", "CREATE DATABASE checked");
    let balancer = Balancer::start(Conf::of(&cluster).set("health_check_database", "checked"));
    wait_kept(&cluster, 0);
    Client::connect(&balancer.target("postgres")).query("DROP DATABASE checked").succeeded();
    balancer.wait_log("health check of node 0: the login was refused");
    assert_eq!(column(&balancer, "SHOW POOL_NODES", "status"), ["up"]);
}
