//! Safe operations: switchovers that fail, servers that start late, and nodes that an operator has detached.

use serde_json::{Value, json};

use super::failover::{ALL_PLACEHOLDERS, Scripts, conf, promote_command, start, status_file, wait_statuses};
use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp::{self, tool};
use crate::harness::rest::{get, post};
use crate::harness::tools::{own_tool, run};
use crate::harness::{Balancer, Client, Cluster, wait};

fn with_rest(conf: Conf) -> Conf {
    conf.set("rest_api_enabled", "on")
}

fn nodes(balancer: &Balancer, field: &str) -> Vec<Value> {
    let answer = get(balancer, "/api/v1/nodes").success_json();
    answer["nodes"].as_array().unwrap().iter().map(|node| node[field].clone()).collect()
}

/// Checks that node 0 is the primary of both standbys, and writes.
fn assert_unchanged(balancer: &Balancer, cluster: &Cluster) {
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE IF NOT EXISTS t (n int)").succeeded();
    client.query("INSERT INTO t VALUES (1)").succeeded();
    wait_statuses(balancer, ["up", "up", "up"]);
    assert_eq!(nodes(balancer, "role"), ["primary", "standby", "standby"]);
    assert_eq!((0..3).map(|id| in_recovery(cluster, id)).collect::<Vec<_>>(), ["f", "t", "t"]);
    wait::until_equal(200, || get(balancer, "/readyz").status);
}

fn in_recovery(cluster: &Cluster, node: usize) -> String {
    cluster.on_node(node, "postgres", "SELECT pg_is_in_recovery()")
}

#[test]
fn failed_switchover_changes_nothing_and_is_reported() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = with_rest(conf(&cluster))
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, "exit 127"))
        .set("follow_primary_command", &scripts.command("follow", ALL_PLACEHOLDERS, ""));
    let balancer = start(conf);
    let why = "switchover to node 1 failed: failover_command failed: exit status 127";
    let answer = post(&balancer, "/api/v1/nodes/1/promote", "").error_message(409);
    assert!(answer.contains(why), "{answer}");
    assert_unchanged(&balancer, &cluster);
    let mut bctl = std::process::Command::new(own_tool("bctl"));
    bctl.env("BCTL_PORT", balancer.rest_port().to_string()).args(["nodes-promote", "1"]);
    let ran = run(&mut bctl);
    assert!(!ran.ok && ran.err.contains(why), "{} {}", ran.out, ran.err);
    assert_unchanged(&balancer, &cluster);
    let ran = tool(&balancer, "pcp_promote_node 1");
    assert!(ran.err.contains(why), "{} {}", ran.out, ran.err);
    assert_unchanged(&balancer, &cluster);
    assert_eq!(scripts.recorded_runs("failover").len(), 3);
    assert!(scripts.recorded_runs("follow").is_empty(), "the standbys still follow node 0");
    assert!(balancer.log_contains(&format!("WARNING:  {why}; attaching node 0 again")));
    let events = get(&balancer, "/api/v1/events?since=0&follow=0").body;
    assert_eq!(
        events.matches(&format!(r#""new":"failed","reason":"promote node 1: {why}"#)).count(),
        3,
        "{events}"
    );
}

#[test]
fn promotion_without_options_is_a_switchover() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = with_rest(conf(&cluster))
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, &promote_command(&cluster)));
    let balancer = start(conf);
    tool(&balancer, "pcp_promote_node 2").succeeded();
    // The tool waits for the result.
    assert_eq!(in_recovery(&cluster, 2), "f");
    assert_eq!(nodes(&balancer, "role"), ["standby", "standby", "primary"]);
    Client::connect(&balancer.target("postgres")).query("CREATE TABLE t (n int)").succeeded();
}

#[test]
fn node_in_recovery_is_not_recorded_as_the_primary() {
    let cluster = Cluster::private();
    let balancer = start(with_rest(conf(&cluster)).set("sr_check_period", "1"));
    let only_record = || post(&balancer, "/api/v1/nodes/1/promote", r#"{"switchover": false}"#);
    let refused = only_record().error_message(409);
    assert!(refused.contains("the node is in recovery"), "{refused}");
    let refused = post(&balancer, "/api/v1/nodes/1/promote", "").error_message(409);
    assert!(refused.contains("failover_command is not set"), "{refused}");
    assert_unchanged(&balancer, &cluster);
    cluster.nodes[1].promote();
    wait::until_equal(200, || only_record().status);
    assert_eq!(nodes(&balancer, "role")[1], "primary");
}

#[test]
fn primary_that_starts_late_is_awaited() {
    for late in [vec![0], vec![0, 1, 2]] {
        let cluster = Cluster::private();
        let scripts = Scripts::new();
        let conf = with_rest(conf(&cluster))
            .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, ""))
            .set("sr_check_period", "1");
        late.iter().rev().for_each(|node| cluster.nodes[*node].stop());
        let balancer = Balancer::start_program(Program::under_test(), conf, &[pcp::CONF]);
        let kept = |node: &usize| {
            let log = balancer.log();
            let lines =
                log.lines().filter(|line| line.contains(&format!("node {node} failed (health check")));
            lines.filter(|line| line.contains("is kept: no primary was found since the start")).count()
        };
        wait::until_true("two failed health checks of each node", || late.iter().all(|node| kept(node) >= 2));
        assert_eq!(nodes(&balancer, "status").iter().filter(|status| **status == "down").count(), 0);
        assert_eq!(get(&balancer, "/readyz").status, 503);
        // The primary last: once it is known, a node that is still missing is detached.
        late.iter().rev().for_each(|node| cluster.nodes[*node].start());
        balancer.wait_roles();
        assert_unchanged(&balancer, &cluster);
        assert!(scripts.recorded_runs("failover").is_empty());
        wait::until_true("the status file", || !status_file(&balancer).contains("down"));
    }
}

#[test]
fn detach_by_an_operator_lasts_until_attach() {
    let cluster = Cluster::private();
    let conf = with_rest(conf(&cluster))
        .set("auto_failback", "on")
        .set("auto_failback_interval", "1")
        .set("sr_check_period", "1");
    let mut balancer = start(conf);
    tool(&balancer, "pcp_detach_node 2").succeeded();
    wait_statuses(&balancer, ["up", "up", "down"]);
    // Node 1 fails and returns, which shows that auto_failback works meanwhile.
    let fail_and_return = |balancer: &Balancer| {
        cluster.nodes[1].kill();
        wait::until_equal(vec![json!("up"), json!("down"), json!("detached")], || {
            nodes(balancer, "state")
                .into_iter()
                .map(|state| if state == "waiting" { json!("up") } else { state })
                .collect()
        });
        cluster.nodes[1].start();
        wait_statuses(balancer, ["up", "up", "down"]);
    };
    fail_and_return(&balancer);
    wait::until_equal("up\nup\ndown op\n".to_owned(), || status_file(&balancer));
    balancer.stop();
    balancer.start_again(&[]);
    balancer.wait_roles();
    fail_and_return(&balancer);
    tool(&balancer, "pcp_attach_node 2").succeeded();
    wait_statuses(&balancer, ["up", "up", "up"]);
}
