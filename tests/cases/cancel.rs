//! Cancel requests: the correct key cancels the running statement and nothing else.

use super::directly_and_proxied;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, shared, wait};

const SLEEP: &str = "SELECT pg_sleep(60)";

fn wait_until_asleep(cluster: &Cluster, node: usize, target: &ConnectTarget) {
    let sql = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}' AND wait_event = 'PgSleep'",
        target.database
    );
    wait::until_true("the statement to run", || cluster.on_node(node, "postgres", &sql) == "1");
}

#[test]
fn cancelled_statement_leaves_the_session_usable() {
    directly_and_proxied("cancel", |target| {
        let mut client = Client::connect(target);
        for _ in 0..2 {
            client.simple(SLEEP).send();
            wait_until_asleep(shared(), 0, target);
            client.cancel();
            assert_eq!(client.read_until_ready().error_code(), "57014");
            assert_eq!(client.query_value("SELECT 1"), "1");
        }
    });
}

#[test]
fn a_cancel_reaches_a_read_on_a_standby() {
    let cluster = shared();
    // The function is declared STABLE, so that the sleep may run on a standby.
    let database = cluster.database("cancel_standby");
    cluster.prepare(
        &database,
        "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(60)'",
    );
    let balancer =
        Balancer::start(Conf::of(cluster).with_8_workers().with_fixed_read_node().weights([0, 1, 0]));
    let target = balancer.target(&database);
    let mut client = Client::connect(&target);
    client.parse("", "SELECT nap()").bind("", "", &[]).execute("", 0).sync().send();
    wait_until_asleep(cluster, 1, &target);
    client.cancel();
    assert_eq!(client.read_until_ready().error_code(), "57014");
    assert_eq!(client.query_value("SELECT 1"), "1");
}

#[test]
fn a_wrong_key_cancels_nothing() {
    directly_and_proxied("wrong_key", |target| {
        let mut client = Client::connect(target);
        let mut holder = Client::connect(&shared().target(0, &target.database));
        holder.query("SELECT pg_advisory_lock(1)").succeeded();
        // The sleep gives a wrongly forwarded request time to arrive.
        let sql = "DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_advisory_xact_lock(1), pg_sleep(0.5); END $$";
        client.simple(sql).send().read_until('N');
        let wrong: Vec<u8> = client.key.iter().map(|byte| byte ^ 0x55).collect();
        client.cancel_with(&wrong);
        client.cancel_with(&[]);
        holder.terminate();
        client.read_until_ready().succeeded();
    });
}

#[test]
fn a_cancel_between_statements_harms_nothing() {
    directly_and_proxied("late_cancel", |target| {
        let mut client = Client::connect(target);
        client.query("SELECT 1").succeeded();
        client.cancel();
        // The request may cancel the next statement, but no later one.
        client.query("SELECT pg_sleep(0.2)");
        client.query("SELECT 1").succeeded();
    });
}

#[test]
fn wait_for_the_catalog_can_be_cancelled() {
    let cluster = shared();
    let database = cluster.database("cancel_catalog");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer =
        Balancer::start(Conf::of(cluster).with_8_workers().with_fixed_read_node().weights([0, 1, 0]));
    let mut client = Client::connect(&balancer.target(&database));

    let mut locker = Client::connect(&cluster.target(0, &database));
    locker.query("BEGIN").succeeded();
    locker.query("LOCK TABLE pg_catalog.pg_policy, t IN ACCESS EXCLUSIVE MODE").succeeded();
    client.simple("SELECT inet_server_port() FROM (SELECT count(n) FROM t) x").send();
    let waits = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}' AND wait_event_type = 'Lock'"
    );
    wait::until_true("the lookup to block", || cluster.on_node(0, "postgres", &waits) != "0");
    client.cancel();
    assert_eq!(client.read_until_ready().error_code(), "57014");
    locker.query("ROLLBACK").succeeded();
    assert_eq!(client.query_value("SELECT count(n) FROM t"), "0");
}
