//! The primary is none of the nodes: a pooler on the host of a standby, or one for several replicas.

use std::collections::BTreeMap;

use crate::harness::balancer::Conf;
use crate::harness::cluster::Node;
use crate::harness::{Balancer, Client, Cluster, process, wait};
use crate::hosts::init::Running;

const WRITE: &str = "INSERT INTO t VALUES (1)";
const COUNT: &str = "SELECT count(*) FROM t";
const NAP: &str =
    "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(60); END'";
const NAPPING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

/// The limit for waits is longer than any deadline of a test.
fn conf_of(nodes: &[&Node]) -> Conf {
    Conf::drop_in_with(nodes)
        .set("profile", "recommended")
        .set("num_init_children", "2")
        .set("sessions_per_child", "100")
        .set("rest_api_enabled", "off")
        .set("failover_wait_timeout", "120")
        .set("login_cache_ttl", "120")
        .without_auth_query()
        .without_pool_hba()
}

fn cluster_with_table(standbys: usize) -> Cluster {
    let cluster = Cluster::private_with_standbys(None, standbys);
    cluster.on_primary("postgres", "CREATE TABLE t (n int)");
    cluster.catch_up();
    cluster
}

fn connect(balancer: &Balancer) -> Client {
    Client::connect(&balancer.target("postgres"))
}

fn wait_for_role(balancer: &Balancer, in_hot_standby: &str) {
    wait::until_equal(in_hot_standby.to_owned(), || connect(balancer).parameters["in_hot_standby"].clone());
}

fn node_of(cluster: &Cluster, client: &mut Client) -> usize {
    cluster
        .node_of_port(&client.query_value("SELECT current_setting('port') FROM (SELECT count(*) FROM t) s"))
}

/// Returns a session on each of the two standbys, by node of the cluster.
fn session_on_each_standby(cluster: &Cluster, balancer: &Balancer) -> BTreeMap<usize, Client> {
    let mut sessions = BTreeMap::new();
    wait::until_true("reads on both standbys", || {
        let mut client = connect(balancer);
        sessions.insert(node_of(cluster, &mut client), client);
        sessions.len() == 2
    });
    sessions
}

/// Waits for a round of the replication check that has begun after this call. The replay of the first standby must be paused.
fn wait_for_round(cluster: &Cluster, balancer: &Balancer) {
    let mut observer = connect(balancer);
    let mut delay = || observer.query("SHOW POOL_NODES").column("replication_delay").remove(0);
    // The first round that sees a write may have begun earlier.
    for _ in 0..3 {
        let before = delay();
        cluster.on_primary("postgres", "SELECT pg_logical_emit_message(true, '', '')");
        wait::until_true("a round", || delay() != before);
    }
}

/// Waits until the replication check has ended a round in which this standby had no WAL receiver.
fn wait_for_two_checks(cluster: &Cluster, node: usize) {
    let value = |sql| cluster.on_node(node, "postgres", sql);
    wait::until_equal("0".to_owned(), || value("SELECT count(*) FROM pg_stat_wal_receiver"));
    for _ in 0..2 {
        let since = value("SELECT now() + interval '0.5 s'");
        let sql = format!(
            "SELECT bool_or(state_change > '{since}') FROM pg_stat_activity WHERE application_name LIKE 'pgbalancer check %'"
        );
        wait::until_equal("t".to_owned(), || cluster.on_node(node, "postgres", &sql));
    }
}

#[test]
fn replica_that_is_down_at_the_start_stops_no_reads() {
    let cluster = cluster_with_table(2);
    cluster.nodes[1].stop();
    let replicas = [&cluster.nodes[1], &cluster.nodes[2]];
    for conf in [conf_of(&replicas), Conf::drop_in_with(&replicas)] {
        let balancer = Balancer::start_unready(conf);
        let mut client = connect(&balancer);
        client.run(&["BEGIN", COUNT, "COMMIT", COUNT]);
        assert_eq!(client.query(WRITE).error_code(), "25006");
    }
}

#[test]
fn lost_read_is_not_reported_as_a_possible_commit() {
    let cluster = cluster_with_table(0);
    cluster.prepare("postgres", NAP);
    let balancer = Balancer::start(conf_of(&[&cluster.nodes[0]]).set("failover_wait_timeout", "1"));
    let statements = ["SELECT nap()", "SELECT pg_sleep(60), random()", "SELECT pg_sleep(60), lo_create(0)"];
    let mut clients = statements.map(|sql| {
        let mut client = connect(&balancer);
        client.simple(sql).send();
        client
    });
    wait::until_equal("3".to_owned(), || cluster.on_primary("postgres", NAPPING));
    cluster.nodes[0].kill();
    let is_uncertain = |client: &mut Client| client.read_until('E').error_code() == "08007";
    assert_eq!(clients.each_mut().map(is_uncertain), [false, false, true]);
}

#[test]
fn converted_list_of_replicas_uses_each_of_them() {
    let cluster = cluster_with_table(2);
    let dir = process::server_dir("replicas");
    process::write(&dir.path().join("users"), "\"admin\" \"x\"\n\"scram_user\" \"scram_user_secret\"\n");
    // pgbouncer has one port for all hosts, so each standby gets a directory with a socket of that name.
    let hosts = [1, 2].map(|node: usize| {
        let sockets = cluster.on_node(node, "postgres", "SHOW unix_socket_directories");
        let host = dir.path().join(node.to_string());
        std::fs::create_dir(&host).unwrap();
        let socket = format!("{sockets}/.s.PGSQL.{}", cluster.nodes[node].port);
        std::os::unix::fs::symlink(socket, host.join(".s.PGSQL.5432")).unwrap();
        host.display().to_string()
    });
    for fixed_user in ["", "user=bob"] {
        let ini = dir.path().join("pgbouncer.ini");
        let text = format!(
            "[databases]\npostgres = host={} {fixed_user}
            [pgbouncer]\nlisten_addr = 127.0.0.1\nauth_type = scram-sha-256\nauth_file = users\nadmin_users = admin\npool_mode = transaction",
            hosts.join(",")
        );
        process::write(&ini, text);
        let running = Running::after_migration(&ini);
        let mut ports = std::collections::BTreeSet::new();
        wait::until_true("sessions on both replicas", || {
            let mut client =
                Client::with_password(&running.target.with_user("scram_user"), "scram_user_secret").unwrap();
            client.run(&["BEGIN"]);
            ports.insert(client.query_value("SELECT current_setting('port')"));
            ports.len() == 2
        });
    }
}

#[test]
fn demoted_server_serves_reads_and_writes_wait_for_its_promotion() {
    let cluster = cluster_with_table(1);
    let conf = conf_of(&[&cluster.nodes[0]]).set("backend_flag0", "'DISALLOW_TO_FAILOVER'");
    let balancer = Balancer::start(conf);
    let [mut writer, mut in_transaction] = [(); 2].map(|()| connect(&balancer));
    writer.run(&[WRITE]);
    in_transaction.run(&[WRITE]);

    cluster.nodes[0].hand_over_to(&cluster.nodes[1]);
    balancer.wait_log("is no longer the primary");
    wait_for_role(&balancer, "on");
    assert_eq!(writer.query_value(COUNT), "2");
    // psycopg sends each read in a transaction.
    in_transaction.run(&["BEGIN", COUNT, "COMMIT"]);
    assert_eq!(writer.query(WRITE).error_code(), "25006");
    let mut reader = connect(&balancer);
    assert_eq!(reader.query_value("SELECT pg_is_in_recovery()"), "t");
    assert_eq!(reader.query_value("SHOW transaction_read_only"), "on");

    // Without a source, the server may be in the middle of a failover.
    cluster.on_node(0, "postgres", "ALTER SYSTEM SET primary_conninfo = ''");
    cluster.on_node(0, "postgres", "SELECT pg_reload_conf()");
    wait_for_two_checks(&cluster, 0);
    connect(&balancer).run(&["BEGIN", COUNT, "COMMIT"]);
    writer.simple(WRITE).send();
    in_transaction.simple("BEGIN").simple(COUNT).simple(WRITE).simple("COMMIT").send();
    reader.run(&[COUNT]);
    cluster.nodes[0].promote();
    writer.read_until_ready().succeeded();
    for _ in 0..4 {
        in_transaction.read_until_ready().succeeded();
    }
    wait_for_role(&balancer, "off");
    assert_eq!(reader.query_value(COUNT), "4");
}

#[test]
fn detached_server_returns_as_a_standby_and_rejects_writes() {
    let cluster = cluster_with_table(1);
    let conf = conf_of(&[&cluster.nodes[0]])
        .set("failover_wait_timeout", "2")
        .set("health_check_period", "1")
        .set("health_check_max_retries", "0");
    let balancer = Balancer::start(conf);
    connect(&balancer).run(&[WRITE]);
    cluster.nodes[0].stop();
    balancer.wait_log("Failover done");
    cluster.nodes[0].start_as_standby_of(&cluster.nodes[1]);
    balancer.wait_log("Starting fail back");

    wait_for_role(&balancer, "on");
    let mut client = connect(&balancer);
    assert_eq!(client.query(WRITE).error_code(), "25006");
    assert_eq!(client.query_value(COUNT), "1");
}

#[test]
fn promotion_is_reported_without_a_replication_check() {
    let cluster = cluster_with_table(1);
    let balancer = Balancer::start_unready(conf_of(&[&cluster.nodes[1]]).unset("sr_check_user"));
    let roles = || {
        let clients = balancer.clients_of_workers(2, |_| connect(&balancer));
        clients.iter().map(|client| client.parameters["in_hot_standby"].clone()).collect::<Vec<_>>()
    };
    let mut with_connections = balancer.clients_of_workers(2, |_| connect(&balancer));
    with_connections.iter_mut().for_each(|client| client.run(&["BEGIN", COUNT]));
    assert_eq!(roles(), ["on", "on"]);
    cluster.nodes[1].promote();
    wait::until_true("the new role", || roles() == ["off", "off"]);
}

#[test]
fn replicas_share_the_sessions_and_none_reads_older_data() {
    let cluster = cluster_with_table(2);
    cluster.prepare("postgres", NAP);
    cluster.catch_up();
    let conf = conf_of(&[&cluster.nodes[1], &cluster.nodes[2]]).set("delay_threshold_by_time", "0");
    let balancer = Balancer::start_unready(conf);
    let mut sessions = session_on_each_standby(&cluster, &balancer);
    let mut client = sessions.remove(&2).unwrap();
    assert_eq!(client.query(WRITE).error_code(), "25006");

    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    cluster.on_primary("postgres", WRITE);
    wait::until_equal("1".to_owned(), || client.query_value(COUNT));
    // With a primary, these would run on different nodes.
    for sql in
        [COUNT, "SELECT count(*) FROM t WHERE random() < 2", "/*NO LOAD BALANCE*/ SELECT count(*) FROM t"]
    {
        for _ in 0..10 {
            assert_eq!(client.query_value(sql), "1");
        }
    }

    // The check learns what this session has seen, but not what a read may see that runs until the replica stops.
    let mut busy = session_on_each_standby(&cluster, &balancer).remove(&2).unwrap();
    wait_for_round(&cluster, &balancer);
    busy.simple("SELECT nap()").send();
    wait::until_equal("1".to_owned(), || cluster.on_node(2, "postgres", NAPPING));
    cluster.nodes[2].stop();
    let last = busy.read_until('E').error().unwrap();
    assert!(last.code == "08006" && last.message.contains("has just read"), "{last:?}");
    client.simple(COUNT).send();
    balancer.wait_log("failed to connect to PostgreSQL server");
    assert_eq!(connect(&balancer).query_value(COUNT), "0");
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
    assert_eq!(client.read_until_ready().value().unwrap(), "1");
}

mod long {
    use std::time::Duration;

    use super::*;

    #[test]
    fn session_waits_for_its_replica_after_a_restart_with_older_data() {
        let cluster = cluster_with_table(2);
        cluster.on_primary("postgres", "CHECKPOINT");
        cluster.catch_up();
        cluster.on_node(2, "postgres", "CHECKPOINT");
        let conf = conf_of(&[&cluster.nodes[1], &cluster.nodes[2]]).set("delay_threshold_by_time", "0");
        let balancer = Balancer::start_unready(conf.set("backend_flag1", "'DISALLOW_TO_FAILOVER'"));
        let mut client = session_on_each_standby(&cluster, &balancer).remove(&2).unwrap();
        cluster.on_primary("postgres", WRITE);
        wait::until_equal("1".to_owned(), || client.query_value(COUNT));

        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        wait_for_round(&cluster, &balancer);

        // After a crash, the server opens as soon as it is consistent, and the delay keeps it from replaying the commit again.
        cluster.on_node(2, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '1h'");
        cluster.nodes[2].kill();
        cluster.nodes[2].start();
        assert_eq!(cluster.on_node(2, "postgres", COUNT), "0");
        client.simple(COUNT).send();
        wait::hold(Duration::from_secs(1));
        cluster.on_node(2, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = 0");
        cluster.on_node(2, "postgres", "SELECT pg_reload_conf()");
        assert_eq!(client.read_until_ready().value().unwrap(), "1");
    }

    #[test]
    fn sessions_from_before_the_answer_of_a_late_replica_continue() {
        let cluster = cluster_with_table(2);
        cluster.nodes[2].stop();
        let conf =
            conf_of(&[&cluster.nodes[1], &cluster.nodes[2]]).set("backend_flag1", "'DISALLOW_TO_FAILOVER'");
        let balancer = Balancer::start_unready(conf);
        let mut early: Vec<Client> = (0..6).map(|_| connect(&balancer)).collect();
        early.iter_mut().for_each(|client| client.run(&[COUNT]));
        cluster.nodes[2].start();
        session_on_each_standby(&cluster, &balancer);
        early.iter_mut().for_each(|client| assert_eq!(client.query_value(COUNT), "0"));
    }

    #[test]
    fn sessions_leave_a_replica_that_lags_behind_the_other() {
        let cluster = cluster_with_table(2);
        let balancer = Balancer::start_unready(conf_of(&[&cluster.nodes[1], &cluster.nodes[2]]));
        let mut client = session_on_each_standby(&cluster, &balancer).remove(&1).unwrap();
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", WRITE);
        wait::until_equal("1".to_owned(), || client.query_value(COUNT));
    }

    #[test]
    fn sessions_follow_the_promotion_of_a_replica() {
        for pool_mode in ["transaction", "session"] {
            let cluster = cluster_with_table(2);
            let conf = conf_of(&[&cluster.nodes[1], &cluster.nodes[2]]).set("pool_mode", pool_mode);
            let balancer = Balancer::start_unready(conf);
            let mut sessions = session_on_each_standby(&cluster, &balancer);
            cluster.primary().stop();
            cluster.nodes[2].promote();
            wait_for_role(&balancer, "off");
            for (client, count) in sessions.values_mut().zip(["1", "2"]) {
                client.run(&[WRITE]);
                assert_eq!(client.query_value(COUNT), count);
            }
        }
    }
}
