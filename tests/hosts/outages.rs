//! Clients wait no longer than necessary while a server is away, and a restart of the primary is no failover.

use std::time::{Duration, Instant};

use super::safe_failover::{ANY_ONE, Trial, prepare_failover};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, process, wait};

const GRACE: &str = "was shut down: waiting";
const BUSY: &str = "SELECT count(*) FROM busy";
const QUIET: &str = "SELECT count(*) FROM quiet";

/// A cluster in which no standby is promoted.
struct Outage {
    balancer: Balancer,
    cluster: Cluster,
}

impl Outage {
    fn start(standby_names: &str, change: impl FnOnce(Conf) -> Conf) -> Outage {
        let cluster = Cluster::private();
        prepare_failover(&cluster, standby_names);
        cluster.prepare("postgres", "CREATE TABLE busy (n int); CREATE TABLE quiet (n int)");
        let conf = Conf::of(&cluster).weights([1, 1, 1]).set("failover_wait_timeout", "2");
        Outage { balancer: Balancer::start(change(conf)), cluster }
    }

    fn connect(&self) -> Client {
        Client::connect(&self.balancer.target("postgres"))
    }

    /// Waits until the replication check has asked the primary for a position, which the standbys have.
    fn wait_position(&self) {
        let sql =
            "SELECT max(query_start) FROM pg_stat_activity WHERE application_name LIKE 'pgbalancer check%'";
        let mut primary = Client::connect(&self.cluster.target(0, "postgres"));
        let later = primary.query_value("SELECT now() + '1.5 s'");
        wait::until_true("a round", || primary.query_value(&format!("SELECT ({sql}) > '{later}'")) == "t");
        self.cluster.prepare("postgres", "INSERT INTO ledger SELECT 0, count(*) FROM ledger");
    }

    fn pause_replay(&self, node: usize) {
        self.cluster.on_node(node, "postgres", "SELECT pg_wal_replay_pause()");
        let state = || self.cluster.on_node(node, "postgres", "SELECT pg_get_wal_replay_pause_state()");
        wait::until_equal("paused".to_owned(), state);
    }

    /// Lets the standbys get no more WAL.
    fn stop_senders(&self) {
        let pids =
            self.cluster.on_primary("postgres", "SELECT string_agg(pid::text, ' ') FROM pg_stat_replication");
        for pid in pids.split(' ').map(|pid| pid.parse().unwrap()) {
            process::stop(pid);
            wait::until_true("the sender to stand still", || process::is_stopped(pid));
        }
    }

    fn kill_primary(&self) {
        self.cluster.nodes[0].kill();
        self.balancer.wait_log("Starting degeneration");
    }
}

/// Asserts that the read is served soon, and then each time, whichever node is drawn.
#[track_caller]
fn assert_served(client: &mut Client, sql: &str, expected: &str) {
    assert_eq!(wait::until(sql, wait::LIMIT, || client.query(sql).value()), expected);
    (0..20).for_each(|_| assert_eq!(client.query_value(sql), expected));
}

#[test]
fn writable_transaction_waits_for_the_new_primary() {
    let outage = Outage::start(ANY_ONE, |conf| conf.set("failover_wait_timeout", "60"));
    let [mut writer, mut reader] = [(); 2].map(|()| outage.connect());
    writer.run(&[QUIET, "BEGIN"]);
    outage.wait_position();
    outage.kill_primary();
    writer.simple(QUIET).send();
    assert_served(&mut reader, QUIET, "0");
    outage.cluster.on_node(1, "postgres", "SELECT pg_promote()");
    writer.read_until_ready().succeeded();
    // After a read on a standby, this would fail with 40001.
    writer.run(&["INSERT INTO busy SELECT extract(year FROM now())", "ROLLBACK"]);
}

#[test]
fn synchronous_commits_are_read_without_a_primary() {
    let outage = Outage::start(ANY_ONE, |conf| conf);
    let mut client = outage.connect();
    client.run(&[BUSY]);
    outage.wait_position();
    (1..3).for_each(|node| outage.pause_replay(node));
    client.run(&["INSERT INTO busy VALUES (1)"]);
    let written = outage.cluster.on_primary("postgres", "SELECT pg_current_wal_flush_lsn()");
    let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{written}'");
    wait::until_true("the WAL", || outage.cluster.on_node(2, "postgres", &has_all) == "t");
    client.run(&[BUSY]);
    outage.kill_primary();
    // No standby has replayed the commit.
    outage.connect().assert_query_ends(BUSY, "57P03");
    outage.cluster.on_node(2, "postgres", "SELECT pg_wal_replay_resume()");
    assert_served(&mut client, BUSY, "1");
    assert_served(&mut outage.connect(), "SELECT max(n) FROM busy", "1");
}

#[test]
fn only_reads_of_missing_commits_wait_for_a_primary() {
    let outage =
        Outage::start("", |conf| conf.set("memory_cache_enabled", "on").set("monotonic_reads", "off"));
    let [mut early, mut late] = [(); 2].map(|()| outage.connect());
    early.run(&["PGPOOL SET read_after_write TO session", "INSERT INTO quiet VALUES (1)"]);
    outage.wait_position();
    outage.stop_senders();
    late.run(&["PGPOOL SET read_after_write TO session", "INSERT INTO busy VALUES (1)"]);
    outage.kill_primary();
    assert_served(&mut early, "SELECT max(n) FROM quiet", "1");
    assert_served(&mut outage.connect(), QUIET, "1");
    let mut waiting = [late, outage.connect()];
    for client in &mut waiting {
        client.simple(BUSY).send();
    }
    waiting.iter_mut().for_each(|client| client.assert_ends("57P03"));
}

/// Asserts that the standbys prove nothing about a commit that has not waited for them.
fn assert_local_commit_is_awaited(setup: &str, options: &[(&str, &str)], write: &[&str]) {
    let outage = Outage::start(ANY_ONE, |conf| conf);
    outage.connect().run(&[setup]);
    outage.wait_position();
    outage.stop_senders();
    Client::try_connect(&outage.balancer.target("postgres"), options).unwrap().run(write);
    outage.kill_primary();
    outage.connect().assert_query_ends(BUSY, "57P03");
}

#[test]
fn local_commit_is_not_expected_on_synchronous_standbys() {
    let write = ["BEGIN", "SET LOCAL synchronous_commit = off", "INSERT INTO busy VALUES (1)", "COMMIT"];
    assert_local_commit_is_awaited(BUSY, &[], &write);
}

#[test]
fn cancel_request_to_a_silent_server_blocks_no_session() {
    let trial = Trial::start("", |conf| conf);
    let mut client = Client::connect(&trial.balancer.target("postgres"));
    client.simple("INSERT INTO ledger SELECT 1, 1 FROM pg_sleep(100)").send();
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait::until_equal(Some("1".to_owned()), || trial.ask(0, sleeping));
    trial.site.servers[0].silence();
    let started = Instant::now();
    client.cancel();
    client.assert_ends("08007");
    Client::connect(&trial.balancer.target("postgres")).run(&["SELECT 1"]);
    assert!(started.elapsed() < Duration::from_secs(25), "{:?}", started.elapsed());
}

#[test]
fn primary_is_kept_in_a_restart_but_not_after_a_crash() {
    let trial = Trial::start(ANY_ONE, |conf| conf.set("failover_wait_timeout", "300"));
    let (primary, mut client) =
        (&trial.site.cluster.nodes[0], Client::connect(&trial.balancer.target("postgres")));
    primary.stop();
    client.simple("INSERT INTO ledger VALUES (0, 0)").send();
    trial.balancer.wait_log(GRACE);
    primary.start();
    client.read_until_ready().succeeded();
    assert_eq!(trial.wait_primary(), 0);

    // Without their postmaster, sessions end with the same SQLSTATE as in a shutdown.
    trial.site.cluster.wait_streaming(0, 2);
    let postmaster = nix::unistd::Pid::from_raw(primary.postmaster_pid().unwrap());
    nix::sys::signal::kill(postmaster, nix::sys::signal::Signal::SIGKILL).unwrap();
    wait::until_true("a failover", || trial.is_promoted(1) || trial.is_promoted(2));
    assert_eq!(trial.balancer.log().matches(GRACE).count(), 1);
    primary.kill();
}

#[test]
fn primary_is_replaced_a_grace_time_after_a_long_shutdown() {
    let trial = Trial::start(ANY_ONE, |conf| conf.set("failover_wait_timeout", "9"));
    let checkpointer = trial.value(0, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
    let (checkpointer, primary) = (checkpointer.parse().unwrap(), &trial.site.cluster.nodes[0]);
    process::stop(checkpointer);
    let postmaster = nix::unistd::Pid::from_raw(primary.postmaster_pid().unwrap());
    nix::sys::signal::kill(postmaster, nix::sys::signal::Signal::SIGINT).unwrap();
    trial.assert_refusal("the server of node 0 is running");
    let resumed = Instant::now();
    process::resume(checkpointer);
    wait::until_true("a failover", || trial.is_promoted(1) || trial.is_promoted(2));
    assert!(resumed.elapsed() >= Duration::from_secs(3), "{:?}", resumed.elapsed());
    trial.start_workload().finish(trial.wait_primary()).assert_sound();
}

mod long {
    use super::*;

    #[test]
    fn local_commits_by_options_roles_and_code_are_awaited() {
        let insert = ["INSERT INTO busy VALUES (1)"];
        assert_local_commit_is_awaited(BUSY, &[("options", "--synchronous-commit=local")], &insert);
        let role = "ALTER ROLE postgres SET synchronous_commit = local";
        assert_local_commit_is_awaited(role, &[("timezone", "CET")], &insert);
        let trigger = "CREATE FUNCTION hurry() RETURNS trigger LANGUAGE plpgsql AS \
            'BEGIN SET LOCAL synchronous_commit = off; RETURN NULL; END'; \
            CREATE TRIGGER hurry AFTER INSERT ON busy EXECUTE FUNCTION hurry()";
        assert_local_commit_is_awaited(trigger, &[], &insert);
    }

    #[test]
    fn cancelled_wait_for_standbys_proves_no_commit() {
        let outage = Outage::start(ANY_ONE, |conf| conf);
        let mut client = outage.connect();
        outage.wait_position();
        outage.stop_senders();
        client.simple("INSERT INTO busy VALUES (1)").send();
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        wait::until_equal("1".to_owned(), || outage.cluster.on_primary("postgres", waiting));
        client.cancel();
        client.read_until_ready();
        outage.kill_primary();
        client.assert_query_ends(BUSY, "57P03");
    }
}
