//! Replication slots follow the primary, and nothing blocks a switchover while clients are held.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::failover::wait_statuses;
use super::safe_failover::{ANY_ONE, Trial, assert_contains};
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

/// The loop of doc/replication.md, which is killed on drop.
struct WalArchiver {
    shell: Child,
    dir: tempfile::TempDir,
}

impl WalArchiver {
    fn start(trial: &Trial) -> WalArchiver {
        let block = include_str!("../../doc/replication.md").split("```sh\n").nth(1).unwrap();
        let (_, commands) = block.split("```").next().unwrap().split_once('\n').unwrap();
        let dir = process::server_dir("archiver");
        std::fs::create_dir(dir.path().join("archive")).unwrap();
        let target = trial.balancer.target("postgres");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("PATH={}:$PATH; {commands}", tools::pg_bin().display()));
        shell.env("PGHOST", &target.host).env("PGPORT", target.port.to_string()).env("PGUSER", "postgres");
        WalArchiver { shell: shell.current_dir(&dir).process_group(0).spawn().unwrap(), dir }
    }

    /// Lets the primary complete a WAL file, and waits until the archive has it.
    fn wait_next_file(&self, trial: &Trial, primary: usize) {
        let is_streaming =
            "SELECT active AND restart_lsn IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'archive'";
        wait_value(trial, primary, is_streaming, "t");
        trial.value(primary, "SELECT pg_logical_emit_message(false, '', '')");
        let name = trial.value(primary, "SELECT pg_walfile_name(pg_switch_wal())");
        wait::until_true(&name, || self.dir.path().join("archive").join(&name).exists());
    }

    fn signal(&self, signal: Signal) -> nix::Result<()> {
        killpg(Pid::from_raw(self.shell.id().cast_signed()), signal)
    }
}

impl Drop for WalArchiver {
    fn drop(&mut self) {
        let _ = (self.signal(Signal::SIGKILL), self.shell.wait());
    }
}

#[test]
fn documented_archive_survives_switchover_and_failover() {
    const AT_RISK: &str = "a change of the primary leaves the physical slot \"archive\" behind";
    const LEFT: &str = "the receiver of the physical slot \"archive\" gets no WAL";
    let trial = Trial::start(ANY_ONE, |conf| conf.set("enable_pool_hba", "off"));
    let archiver = WalArchiver::start(&trial);
    archiver.wait_next_file(&trial, 0);
    wait::until_true("the note", || trial.doctor().contains(AT_RISK));

    assert_contains(&trial.bctl("nodes promote 1 --yes"), "promoted");
    trial.balancer.wait_log(AT_RISK);
    archiver.wait_next_file(&trial, 1);
    // The old slot is dropped only after pgbalancer has found the receiver on the new primary, and has then seen it advance.
    wait::until_true("the receiver on the new primary", || !trial.doctor().contains(LEFT));
    archiver.wait_next_file(&trial, 1);
    wait_value(&trial, 0, "SELECT count(*) FROM pg_replication_slots", "0");
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    let written = trial.value(1, "SELECT pg_current_wal_flush_lsn()");
    for standby in [0, 2] {
        wait_value(&trial, standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{written}'"), "t");
    }

    // While it is stopped, the loop stands for a receiver that does not create its slot again. The primary is idle, so the next
    // timeline usually begins exactly at the start of a file, where pg_receivewal cannot resume by itself.
    archiver.signal(Signal::SIGSTOP).unwrap();
    trial.site.cluster.nodes[1].kill();
    let primary = trial.wait_primary();
    trial.balancer.wait_log(LEFT);
    assert_contains(&trial.doctor(), LEFT);
    archiver.signal(Signal::SIGCONT).unwrap();
    archiver.wait_next_file(&trial, primary);
    // pg_receivewal confirms its position only every 10 s.
    wait::until_true("the end of the report", || !trial.doctor().contains(LEFT));

    // The last file of a timeline stays partial, and the next timeline has its segment again.
    let files = std::fs::read_dir(archiver.dir.path().join("archive")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut segments: Vec<u64> = names
        .filter(|name| name.len() == 24)
        .map(|name| u64::from_str_radix(&name[8..], 16).unwrap())
        .collect();
    segments.sort_unstable();
    assert!(segments.windows(2).all(|pair| pair[1] == pair[0] + 1), "{segments:?}");
}

#[test]
fn switchover_clears_recovery_targets_or_is_refused() {
    let trial = Trial::start("", |conf| conf);
    let cluster = &trial.site.cluster;
    let primary = cluster.primary();
    cluster.nodes[2].restart_with("recovery_target_name = 'never'");
    trial.value(0, "ALTER SYSTEM SET recovery_target_timeline = '1'");
    primary.stop();
    primary.start_with(&["-o", "--recovery-target-xid=5"]);
    cluster.wait_streaming(0, 2);
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    let report = trial.doctor();
    assert_contains(&report, "remove recovery_target_xid from the command line");
    assert_contains(&report, "node 2: recovery_target_name is set");
    assert!(!report.contains("timeline"), "{report}");
    assert_contains(&trial.bctl("nodes promote 1 --yes"), "recovery_target_xid is on its command line");

    primary.restart_with("recovery_target_lsn = '0/1'\nrecovery_target_action = promote");
    cluster.wait_streaming(0, 2);
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    assert_contains(&trial.bctl("nodes promote 1 --yes"), "promoted");
    trial.value(1, "CREATE TABLE later ()");
    wait_value(&trial, 0, "SELECT count(*) FROM public.later", "0");
    let overrides = std::fs::read_to_string(primary.data().join("postgresql.auto.conf")).unwrap();
    assert!(!overrides.contains("recovery_target_timeline"), "{overrides}");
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
