//! Replication slots follow the primary, and nothing blocks a switchover while clients are held.

use std::process::{Child, Command, Stdio};

use super::failover::wait_statuses;
use super::safe_failover::{Trial, assert_contains};
use crate::harness::{Cluster, hardened, process, tools, wait};

const SLOTS: &str =
    "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE NOT temporary";
const QUORUM: &str = "SELECT string_agg(application_name || ' ' || slot_name, ', ' ORDER BY slot_name) \
    FROM pg_stat_replication JOIN pg_replication_slots ON pid = active_pid WHERE sync_state = 'quorum'";

#[track_caller]
fn wait_value(trial: &Trial, node: usize, sql: &str, expected: &str) {
    wait::until_equal(Some(expected.to_owned()), || trial.ask(node, sql));
}

fn set(cluster: &Cluster, node: usize, name: &str, value: &str) {
    cluster.on_node(node, "postgres", &format!("ALTER SYSTEM SET {name} = '{value}'"));
    cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
    wait::until_equal(value.to_owned(), || cluster.on_node(node, "postgres", &format!("SHOW {name}")));
}

/// A consumer of the slot `feed` on node 0 that is connected, and confirms nothing.
struct PausedConsumer(Child);

impl PausedConsumer {
    fn start(trial: &Trial) -> PausedConsumer {
        let mut command = Command::new(tools::pg_bin().join("pg_recvlogical"));
        command.args("-h db0 -p 5432 -U postgres -d postgres -S feed --start -f -".split(' '));
        let consumer = PausedConsumer(command.stdout(Stdio::null()).spawn().unwrap());
        let state = "SELECT state FROM pg_stat_replication WHERE application_name = 'pg_recvlogical'";
        wait_value(trial, 0, state, "streaming");
        process::stop(consumer.0.id() as i32);
        consumer
    }
}

impl Drop for PausedConsumer {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn standby_far_behind_follows_without_the_archive() {
    let trial = Trial::hardened(None, |conf| conf);
    let cluster = &trial.site.cluster;
    set(cluster, 2, "restore_command", "false");
    wait_value(&trial, 1, SLOTS, "node0 node2");
    trial.site.servers[2].cut_from(&trial.site.servers[0]);
    hardened::recycle_wal(cluster, 0, &[1]);
    let is_advanced = "SELECT restart_lsn > '0/4000000' FROM pg_replication_slots WHERE slot_name = 'node0'";
    wait_value(&trial, 1, is_advanced, "t");
    hardened::recycle_wal(cluster, 0, &[1]);
    cluster.nodes[0].kill();
    assert_eq!(trial.wait_primary(), 1);
    wait_value(&trial, 1, QUORUM, "node2 node2");

    // The slot of the lost primary keeps the WAL from before the promotion, but not without limit.
    let has_old_wal = "SELECT count(*) > 0 FROM pg_ls_waldir() WHERE name ~ '^00000001.{16}(.partial)?$'";
    hardened::recycle_wal(cluster, 1, &[]);
    wait_value(&trial, 1, has_old_wal, "t");
    set(cluster, 1, "max_wal_size", "4MB");
    trial.balancer.wait_log("node 1: slot \"node0\" has reached its limit of 16 MB");
    wait::until_true("the removal of the WAL", || {
        cluster.on_node(1, "postgres", "CHECKPOINT");
        cluster.on_node(1, "postgres", has_old_wal) == "f"
    });
}

#[test]
fn standby_that_leaves_keeps_no_copies() {
    let mut trial = Trial::hardened(None, |conf| conf);
    wait_value(&trial, 2, SLOTS, "node0 node1");
    trial.site.servers[2].cut_from(&trial.site.balancer_host);
    trial.balancer.rewrite(|conf| conf.without_node(2).unset("backend_sslmode2"));
    trial.balancer.reload();
    let problem = "db2:5432 has left the configuration, and its copies of the slots \"node0\", \"node1\"";
    trial.balancer.wait_log(problem);
    assert_contains(&trial.doctor(), problem);
    trial.balancer.stop();
    trial.site.heal();
    trial.balancer.start_again(&[]);
    trial.balancer.wait_log("has no copies of slots any more");
    wait_value(&trial, 2, "SELECT count(*) FROM pg_replication_slots", "0");
    wait_value(&trial, 0, SLOTS, "node1 node2");
}

#[test]
fn switchover_is_refused_early_or_completes() {
    let trial = Trial::hardened(None, |conf| conf.unset("backend_application_name0"));
    let cluster = &trial.site.cluster;
    let refuse = |reason| assert_contains(&trial.bctl("nodes promote 1 --yes"), reason);
    set(cluster, 1, "recovery_min_apply_delay", "1h");
    refuse("recovery_min_apply_delay delays its replay");
    set(cluster, 1, "recovery_min_apply_delay", "0");
    set(cluster, 1, "synchronous_standby_names", "node1");
    refuse("node 1 would lack synchronous standbys for 'node1'");
    set(cluster, 1, "synchronous_standby_names", "ANY 1 (node0, node1, node2)");
    let conninfo = "user=replicator password=replicator_secret sslmode=require";
    set(cluster, 0, "primary_conninfo", &conninfo.replace("secret", "wrong"));
    refuse("node 0 could not log in to node 1 for replication");
    set(cluster, 0, "primary_conninfo", conninfo);
    for name in ["postgresql.conf", "pg_hba.conf"] {
        let file = cluster.primary().data().join(name);
        let text = std::fs::read_to_string(&file).unwrap();
        process::write(&file, format!("{text}\nmistake = 1\n"));
        refuse("node 0 would not start again");
        process::write(&file, text);
    }
    cluster.on_primary("postgres", "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')");
    refuse("logical slots \"feed\"; to lose them, run: bctl nodes promote 1 --accept-slot-loss");
    assert!(!trial.balancer.log_contains("new transactions wait"));

    let _consumer = PausedConsumer::start(&trial);
    let workload = trial.start_workload();
    assert_contains(&trial.bctl("nodes promote 1 --accept-slot-loss --yes"), "promoted");
    trial.finish(workload).assert_sound();
    wait_value(&trial, 1, QUORUM, "node2 node2, node0 pgbalancer_node0");
    wait_value(&trial, 0, &format!("{SLOTS} AND xmin IS NULL"), "node1 node2");
}

#[test]
fn primary_returns_despite_relative_path_and_hung_standby() {
    let trial = Trial::start("", |conf| conf.set("health_check_timeout", "60"));
    let cluster = &trial.site.cluster;
    // As after `pg_ctl -D node0 start -o …`.
    let options =
        format!("{}/postgres \"-D\" \"node0\" \"-c\" \"work_mem=7MB\"\n", cluster.primary().bin.display());
    process::write(&cluster.primary().data().join("postmaster.opts"), options);
    trial.site.servers[2].cut_from(&trial.site.servers[0]);
    trial.bctl("nodes promote 1 --yes");
    wait_value(&trial, 0, "SELECT current_setting('work_mem') WHERE pg_is_in_recovery()", "7MB");
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
}

mod interop {
    use super::*;
    use crate::harness::network::Site;
    use crate::hosts::safe_failover::failover_conf;

    const AWAITED: &str = "SHOW synchronized_standby_slots";
    const CONSUME: &str = "SELECT coalesce(string_agg(substring(data FROM '\\d+$'), ' '), '') \
        FROM pg_logical_slot_get_changes('feed', NULL, NULL) WHERE data LIKE 'table%'";

    /// Creates a failover slot, and lets these standbys copy it.
    fn create_feed(trial: &Trial, standbys: &[usize]) {
        let cluster = &trial.site.cluster;
        cluster.prepare("postgres", "CREATE TABLE t (n int)");
        let create = "SELECT pg_create_logical_replication_slot('feed', 'test_decoding', failover => true)";
        cluster.on_primary("postgres", create);
        standbys.iter().for_each(|standby| wait_copy(trial, 0, *standby));
    }

    /// A copy becomes permanent only after the consumer has advanced.
    fn wait_copy(trial: &Trial, primary: usize, standby: usize) {
        let count =
            "SELECT count(*), pg_reload_conf() FROM pg_replication_slots WHERE synced AND NOT temporary";
        wait::until_true("the copy of the slot", || {
            trial.ask(primary, "SELECT pg_log_standby_snapshot()");
            trial.ask(primary, CONSUME);
            trial.ask(standby, count).as_deref() == Some("1")
        });
    }

    #[test]
    fn paused_consumer_continues_after_a_switchover() {
        let trial = Trial::hardened(Some(18), |conf| conf);
        let cluster = &trial.site.cluster;
        create_feed(&trial, &[1]);
        cluster.on_primary("postgres", "INSERT INTO t VALUES (1)");
        assert_eq!(cluster.on_primary("postgres", CONSUME), "1");
        let _consumer = PausedConsumer::start(&trial);
        cluster.on_primary("postgres", "INSERT INTO t VALUES (2)");
        trial.bctl("nodes promote 1 --yes");
        assert!(trial.is_promoted(1));
        wait_value(&trial, 1, AWAITED, "node2, node0");
        assert_eq!(cluster.on_node(1, "postgres", CONSUME), "2");
        wait_copy(&trial, 1, 0);
        // The slot of node 1 is still marked as a copy.
        cluster.on_node(1, "postgres", "INSERT INTO t VALUES (3)");
        wait_statuses(&trial.balancer, ["up", "up", "up"]);
        assert_contains(&trial.bctl("nodes promote 0 --yes"), "promoted");
        assert_eq!(cluster.on_node(0, "postgres", CONSUME), "3");
        wait_copy(&trial, 0, 1);
    }

    #[test]
    fn failover_without_superuser_saves_the_failover_slot() {
        let site = Site::start_with_version(2, Some(18));
        hardened::harden(&site);
        let mut init = Command::new(env!("CARGO_BIN_EXE_pgbalancer"));
        let sql = tools::run(init.args(["init", "--print-sql", "--promote=pgbalancer"])).out;
        let grants = &sql[sql.find("GRANT EXECUTE ON FUNCTION pg_promote").unwrap()..];
        let role = "CREATE ROLE pgbalancer LOGIN PASSWORD 'secret' IN ROLE pg_monitor";
        site.cluster.prepare("postgres", &format!("{role}; {grants}"));
        set(&site.cluster, 1, "sync_replication_slots", "off");
        let conf = hardened::configure(failover_conf(&site.cluster), &site.cluster).unset("recovery_user");
        let trial = Trial::start_on(
            site,
            conf.set("sr_check_user", "'pgbalancer'").set("sr_check_password", "'secret'"),
        );
        let cluster = &trial.site.cluster;
        create_feed(&trial, &[2]);
        // Only the standby without the copy gets the last commit.
        trial.site.servers[2].cut_from(&trial.site.servers[0]);
        cluster.on_primary(
            "postgres",
            "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = 'node2'",
        );
        cluster.on_primary("postgres", "INSERT INTO t VALUES (1)");
        assert_contains(&trial.doctor(), "the consumers of failover slots wait for \"node2\"");
        cluster.nodes[0].kill();
        assert_eq!(trial.wait_primary(), 2);
        wait_value(&trial, 2, AWAITED, "node1");
        wait_value(&trial, 2, SLOTS, "feed node0 node1");
        cluster.on_node(2, "postgres", "INSERT INTO t VALUES (2)");
        assert_eq!(cluster.on_node(2, "postgres", CONSUME), "1 2");
    }
}
