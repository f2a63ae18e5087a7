//! PAUSE and RESUME: PAUSE waits for open transactions and blocks new ones until RESUME.

use nix::sys::signal::Signal;

use super::operator_commands::{error, start};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, crashes, rest, shared, wait};
use crate::hosts::failover_under_load::promote_script;

/// Waits until SHOW POOL_STATUS reports the pause; statements sent from then on are blocked.
fn wait_paused(balancer: &Balancer) {
    let mut asker = Client::connect(&balancer.target("postgres"));
    wait::until_equal(["1".to_owned()].to_vec(), || {
        let status = asker.query("SHOW POOL_STATUS").succeeded();
        let of = status.column("item").into_iter().zip(status.column("value"));
        of.filter(|(item, _)| item == "paused").map(|(_, value)| value).collect()
    });
}

/// Returns a client with a statement that the pause blocks.
fn blocked_client(target: &ConnectTarget, sql: &str) -> Client {
    let mut client = Client::connect(target);
    client.simple(sql).send();
    client
}

#[test]
fn pause_waits_for_transactions_and_blocks_new_ones() {
    let cluster = shared();
    let database = cluster.database("pause");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(|conf| conf.set("failover_wait_timeout", "1"));
    let target = balancer.target(&database);
    let mut operator = Client::connect(&target);
    let mut writer = Client::connect(&target);
    writer.query("BEGIN").succeeded();
    writer.query("INSERT INTO t VALUES (1)").succeeded();
    operator.simple("PGPOOL PAUSE").send();
    wait_paused(&balancer);
    let mut waiting: Vec<Client> =
        (0..2).map(|_| blocked_client(&target, "INSERT INTO t VALUES (2)")).collect();
    // Open transactions continue, and PAUSE returns when they have ended.
    writer.query("INSERT INTO t VALUES (1)").succeeded();
    writer.query("COMMIT").succeeded();
    assert_eq!(operator.read_until_ready().succeeded().tags(), ["PAUSE"]);
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), "2");
    let mut extended = Client::connect(&target);
    extended.parse("", "INSERT INTO t VALUES (2)").bind("", "", &[]).execute("", 0).sync().send();
    // A second PAUSE returns at once. Blocked statements do not fail after failover_wait_timeout.
    assert_eq!(operator.query("PGPOOL PAUSE").succeeded().tags(), ["PAUSE"]);
    waiting.push(blocked_client(&target, "BEGIN"));
    // A blocked statement can be cancelled.
    let mut cancelled = blocked_client(&target, "INSERT INTO t VALUES (3)");
    wait::until_true("the statement to be cancelled", || {
        cancelled.cancel();
        cancelled.has_unread_data()
    });
    assert_eq!(cancelled.read_until_ready().error_code(), "57014");
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), "2");
    assert_eq!(operator.query("PGPOOL RESUME").succeeded().tags(), ["RESUME"]);
    for client in waiting.iter_mut().chain([&mut extended]) {
        client.read_until_ready().succeeded();
    }
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), "5");
    assert_eq!(error(&operator.query("PGPOOL RESUME")), "nothing is paused");
    operator.query("BEGIN").succeeded();
    let own = error(&operator.query("PGPOOL PAUSE"));
    assert!(own.starts_with("PAUSE waits for all transactions to end"), "{own}");
}

#[test]
fn pause_outlives_worker_and_rejects_after_pause_timeout() {
    let cluster = shared();
    let database = cluster.database("pause_worker");
    // The operator must not be in the worker that is killed.
    let balancer = start(|conf| conf.set("num_init_children", "4").set("sessions_per_child", "1"));
    let target = balancer.target(&database);
    let mut operator = Client::connect(&target);
    let victim = Client::connect(&target);
    operator.query("PGPOOL PAUSE").succeeded();
    let worker = balancer.worker_of(&victim);
    crashes::kill(worker);
    balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
    assert_eq!(operator.query("PGPOOL PAUSE").succeeded().tags(), ["PAUSE"], "the new worker is quiet, too");
    // Sessions of the other workers are blocked as well.
    let mut waiting: Vec<Client> =
        (0..2).map(|_| blocked_client(&target, "CREATE TEMP TABLE made (n int)")).collect();
    operator.query("PGPOOL SET pause_timeout TO 1").succeeded();
    let refused = operator.simple("SELECT 1").send().read_until('E');
    assert_eq!(
        (refused.error_code().as_str(), error(&refused).as_str()),
        ("57P03", "pgbalancer is paused: waited 1 s for RESUME (pause_timeout)")
    );
    assert!(waiting.iter().all(|client| !client.has_unread_data()));
    let mut operator = Client::connect(&target);
    operator.query("PGPOOL RESUME").succeeded();
    waiting.iter_mut().for_each(|client| drop(client.read_until_ready().succeeded()));
    assert_eq!(operator.query_value("SELECT 1"), "1");
}

#[test]
fn pause_that_times_out_is_reported_and_stays_in_force() {
    let balancer = start(|conf| conf);
    let target = balancer.target("postgres");
    let mut holder = Client::connect(&target);
    holder.query("BEGIN; SELECT 1").succeeded();
    let mut operator = Client::connect(&target);
    let told = error(&operator.query("PGPOOL PAUSE"));
    assert!(told.starts_with("paused, but earlier transactions are still running"), "{told}");
    let mut waits = blocked_client(&target, "SELECT 1");
    holder.query("COMMIT").succeeded();
    assert_eq!(operator.query("PGPOOL PAUSE").succeeded().tags(), ["PAUSE"]);
    assert!(!waits.has_unread_data());
    operator.query("PGPOOL RESUME").succeeded();
    assert_eq!(waits.read_until_ready().value().as_deref(), Some("1"));
}

#[test]
fn forgotten_pause_ends_by_itself() {
    let mut balancer = start(|conf| conf.set("rest_api_enabled", "on"));
    let target = balancer.target("postgres");
    let mut operator = Client::connect(&target);
    operator.query("PGPOOL PAUSE").succeeded();
    let readiness = || {
        let response = rest::get(&balancer, "/readyz");
        (response.status, response.body)
    };
    wait::until_equal((200, "ready, paused\n".to_owned()), readiness);
    let metrics = rest::get(&balancer, "/metrics").body;
    assert!(metrics.contains("\npgbalancer_paused 1\n"));
    operator.query("PGPOOL RESUME").succeeded();

    // The short limit could have expired before the requests above.
    balancer.rewrite(|conf| conf.set("max_pause_duration", "2"));
    balancer.reload();
    balancer.wait_log("changed: max_pause_duration");
    operator.query("PGPOOL PAUSE").succeeded();
    let mut waits = blocked_client(&target, "SELECT 1");
    assert_eq!(waits.read_until_ready().value().as_deref(), Some("1"));
    balancer.wait_log("the pause has ended after 2 s (max_pause_duration)");
    wait::until_equal("ready\n".to_owned(), || rest::get(&balancer, "/readyz").body);
}

#[test]
fn paused_program_rejects_upgrade_and_stops_on_sigint() {
    let mut balancer = start(|conf| conf);
    let target = balancer.target("postgres");
    let mut operator = Client::connect(&target);
    operator.query("PGPOOL PAUSE").succeeded();
    balancer.signal(Signal::SIGUSR2);
    balancer.wait_log("could not upgrade: the program is paused");
    let mut waits = blocked_client(&target, "SELECT 1");
    // Console commands need no server and still run.
    assert_eq!(operator.query("SHOW POOL_VERSION").succeeded().rows().len(), 1);
    balancer.signal(Signal::SIGINT);
    assert!(waits.is_closed_within(wait::LIMIT));
    assert!(balancer.exit().success());
}

mod hosts {
    use super::*;

    #[test]
    fn resume_waits_for_a_server_unless_the_session_has_paused() {
        let cluster = Cluster::private();
        let balancer = Balancer::start(Conf::of(&cluster));
        let [mut operator, mut other] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
        operator.query("PGPOOL PAUSE").succeeded();
        cluster.nodes.iter().for_each(|node| node.stop());
        other.simple("PGPOOL RESUME").send();
        cluster.nodes[0].start();
        other.read_until_ready().succeeded();
        operator.query("PGPOOL PAUSE").succeeded();
        cluster.nodes[0].stop();
        operator.query("PGPOOL RESUME").succeeded();
    }

    #[test]
    fn primary_can_be_restarted_in_a_pause() {
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE TABLE t (n int)");
        let (_scripts, script) =
            promote_script(&cluster, "[ $1 = $2 ] || exit 0; exec PG_CTL -D \"$3\" -w promote");
        let conf = Conf::of(&cluster)
            .with_data_directories(&cluster)
            .set("health_check_period", "1")
            .set("health_check_user", "'postgres'")
            .set("failover_wait_timeout", "3")
            .set("failover_command", &format!("'{} %d %P %R'", script.display()));
        let mut balancer = Balancer::start(conf);
        let target = balancer.target("postgres");
        let mut operator = Client::connect(&target);
        let roles = |operator: &mut Client| operator.query("SHOW POOL_NODES").succeeded().column("role");
        operator.query("PGPOOL PAUSE").succeeded();
        let mut waits = blocked_client(&target, "INSERT INTO t VALUES (1)");
        cluster.nodes[0].stop();
        balancer.wait_log("node 0 does not respond, but stays in use until the end of the pause");
        let new = std::thread::spawn({
            let target = target.clone();
            move || Client::connect(&target).query_value("SELECT 1")
        });
        // Longer than failover_wait_timeout.
        wait::until_true("more health checks", || {
            balancer.log().matches("health check failed on node 0").count() > 4
        });
        cluster.nodes[0].start();
        assert!(!waits.has_unread_data());
        operator.query("PGPOOL RESUME").succeeded();
        waits.read_until_ready().succeeded();
        assert_eq!(new.join().unwrap(), "1");
        assert_eq!(cluster.on_node(0, "postgres", "SELECT count(*) FROM t"), "1");
        assert_eq!(roles(&mut operator), ["primary", "standby", "standby"]);
        assert!(!balancer.log_contains("received degenerate backend request"));
        cluster.wait_streaming(0, 2);
        // A server that is still down after the pause is replaced.
        balancer.rewrite(|conf| conf.set("failover_wait_timeout", "30"));
        balancer.reload();
        balancer.wait_log("changed: failover_wait_timeout");
        operator.query("PGPOOL PAUSE").succeeded();
        let mut waits = blocked_client(&target, "INSERT INTO t VALUES (1)");
        cluster.nodes[0].kill();
        operator.query("PGPOOL RESUME").succeeded();
        wait::until_equal(["standby", "primary", "standby"].map(str::to_owned).to_vec(), || {
            roles(&mut operator)
        });
        waits.read_until_ready().succeeded();
    }
}
