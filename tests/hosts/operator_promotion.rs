//! Promotions by SQL at an operator's command, with a file that has neither `failover_by_sql` nor a script.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::failover::{start, wait_statuses};
use super::safe_failover::assert_contains;
use crate::harness::balancer::Conf;
use crate::harness::pcp::{self, tool};
use crate::harness::{Balancer, Client, Cluster, ports, rest, shared, tools, wait};

/// A single watchdog member that notices a failure only after minutes.
fn conf(cluster: &Cluster) -> Conf {
    Conf::drop_in(cluster)
        .unset("sr_check_period")
        .set("num_init_children", "4")
        .set("rest_api_enabled", "on")
        .set("health_check_period", "30")
        .set("health_check_user", "'postgres'")
        .set("health_check_max_retries", "3")
        .set("failover_on_backend_error", "off")
        .set("detach_false_primary", "on")
}

/// Runs `bctl` with a login, and returns its output and errors.
fn bctl(balancer: &Balancer, line: &str) -> String {
    let (home, port) = (balancer.dir.path(), balancer.rest_port().to_string());
    let password = home.join("password");
    std::fs::write(&password, pcp::PASSWORD).unwrap();
    std::fs::set_permissions(&password, PermissionsExt::from_mode(0o600)).unwrap();
    let mut command = Command::new(tools::own_tool("bctl"));
    command.env("HOME", home).args(["-p", &port, "-U", pcp::USER, "--password-file"]).arg(password);
    let ran = tools::run(command.args(line.split(' ')));
    ran.out + &ran.err
}

fn is_standby(cluster: &Cluster, node: usize) -> bool {
    cluster.on_node(node, "postgres", "SELECT pg_is_in_recovery()") == "t"
}

fn assert_writes_on(balancer: &Balancer, cluster: &Cluster, node: usize) {
    let insert = "INSERT INTO public.t VALUES (1) RETURNING current_setting('port')";
    let port = Client::connect(&balancer.target("postgres")).query_value(insert);
    assert_eq!(cluster.node_of_port(&port), node);
}

#[test]
fn operator_replaces_a_dead_primary_by_sql() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let member = conf(&cluster).set("use_watchdog", "on").set("wd_hostname", "'localhost'");
    let balancer = start(member.set("wd_port", &ports::free().to_string()));
    balancer.wait_log("if the primary fails, nobody promotes a standby");
    balancer.wait_log("failover_by_sql = on");
    wait::until_true("the leader", || tool(&balancer, "pcp_watchdog_info").out.contains("LEADER"));
    cluster.nodes[2].stop();
    cluster.on_primary("postgres", "INSERT INTO t VALUES (7)");
    wait::until_equal("1".to_owned(), || cluster.on_node(1, "postgres", "SELECT count(*) FROM t"));
    cluster.nodes[0].stop();
    cluster.nodes[2].start();

    assert_contains(&tool(&balancer, "pcp_promote_node 1").err, "pcp_promote_node -s");
    assert_contains(&rest::post(&balancer, "/api/v1/nodes/1/promote", "").error_message(409), "login");
    assert_contains(&bctl(&balancer, "nodes-promote 2"), "node 1 may have commits that the named node lacks");
    assert!(is_standby(&cluster, 1) && is_standby(&cluster, 2));

    assert_contains(&bctl(&balancer, "nodes-promote 1"), "Node 1 promoted");
    assert_writes_on(&balancer, &cluster, 1);
    cluster.wait_streaming(1, 1);
    assert!(!cluster.on_node(1, "postgres", "SHOW primary_conninfo").contains("stopped_by_pgbalancer"));
}

#[test]
fn operator_switches_over_by_sql_unless_patroni_runs() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let balancer = start(conf(&cluster));
    let mut agent = Client::connect(&cluster.target(1, "postgres"));
    agent.query("SET application_name = 'Patroni heartbeat'").succeeded();
    assert_contains(&bctl(&balancer, "nodes-promote 1"), "patroni manages node 1");
    assert_writes_on(&balancer, &cluster, 0);
    agent.query("RESET application_name").succeeded();

    tool(&balancer, "pcp_promote_node -s 1").succeeded();
    assert_writes_on(&balancer, &cluster, 1);
    cluster.wait_streaming(1, 2);
    assert!(is_standby(&cluster, 0));
    wait_statuses(&balancer, ["up", "up", "up"]);
}

#[test]
fn operator_needs_privileges_and_consent_to_a_loss() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let limited = conf(&cluster).set("failover_max_loss_bytes", "0").set("recovery_user", "'alice'");
    let mut balancer = start(limited);
    cluster.nodes[1].stop();
    cluster.on_primary("postgres", "INSERT INTO t VALUES (7)");
    // The command waits for a check, which records the position.
    assert_contains(&bctl(&balancer, "nodes-promote 0"), "node 0 is the primary already");
    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    assert_contains(&bctl(&balancer, "nodes-promote 1"), "user \"alice\" may not promote");

    balancer.rewrite(|conf| conf.unset("recovery_user"));
    bctl(&balancer, "reload");
    assert_contains(&tool(&balancer, "pcp_promote_node -s 1").err, "bctl nodes promote 1 --accept-loss");
    assert!(is_standby(&cluster, 1));
    assert_contains(&bctl(&balancer, "nodes promote 1 --accept-loss --yes"), "Node 1 promoted");
    assert_writes_on(&balancer, &cluster, 1);
}

#[test]
fn members_without_leases_refuse_a_promotion_by_sql() {
    let mut members = conf(shared()).set("use_watchdog", "on");
    for member in 0..2 {
        members = members
            .set(&format!("hostname{member}"), "'localhost'")
            .set(&format!("wd_port{member}"), &ports::free().to_string());
    }
    let balancer = Balancer::start_with(members, &[pcp::CONF, ("pgpool_node_id", "0\n")]);
    // Without -s, no fault can promote a server of the shared cluster.
    assert_contains(&tool(&balancer, "pcp_promote_node 1").err, "members have no write leases");
}
