//! The state of a node follows its address when the list of servers is renumbered.

use super::failover::{Scripts, status_file};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, Cluster, process, shared, wait};

/// Returns a configuration with these servers of the cluster, numbered by position. Node states change only by commands.
fn listing(cluster: &Cluster, order: &[usize]) -> Conf {
    let nodes: Vec<_> = order.iter().map(|node| &cluster.nodes[*node]).collect();
    Conf::drop_in_with(&nodes).set("rest_api_enabled", "on").set("num_init_children", "8")
}

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start(conf);
    balancer.wait_roles();
    balancer
}

fn command(balancer: &Balancer, path: &str) {
    post(balancer, &format!("/api/v1/{path}"), "").success_json();
}

fn reload(balancer: &mut Balancer, conf: Conf) {
    balancer.rewrite(|_| conf);
    command(balancer, "control/reload");
}

/// Waits until each node has this server of the cluster, and is in this state: `primary`, `standby` or `down`.
#[track_caller]
fn wait_nodes(balancer: &Balancer, cluster: &Cluster, expected: &[(usize, &str)]) {
    let expected: Vec<_> = expected.iter().map(|(server, state)| (*server, (*state).to_owned())).collect();
    wait::until_equal(expected, || {
        let rows = Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded();
        let states = rows.column("status").into_iter().zip(rows.column("role"));
        let states = states.map(|(status, role)| if status == "down" { status } else { role });
        rows.column("port").iter().map(|port| cluster.node_of_port(port)).zip(states).collect::<Vec<_>>()
    });
}

#[test]
fn primary_does_not_inherit_the_state_of_a_retired_node() {
    let cluster = shared();
    let database = cluster.database("retired_node");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let mut balancer = start(listing(cluster, &[1, 0, 2]));
    let mut client = Client::connect(&balancer.target(&database));
    client.run(&["INSERT INTO t VALUES (1)"]);
    command(&balancer, "nodes/0/detach");
    reload(&mut balancer, listing(cluster, &[0, 2]));
    client.run(&["INSERT INTO t VALUES (1)"]);
    wait_nodes(&balancer, cluster, &[(0, "primary"), (2, "standby")]);
    wait::until_equal("up\nup\n".to_owned(), || status_file(&balancer));
    let events = get(&balancer, "/api/v1/events?follow=0").success_json();
    let is_failover = |event: &serde_json::Value| event["kind"].as_str().unwrap().starts_with("failover");
    assert!(!events["events"].as_array().unwrap().iter().any(is_failover), "{events}");
}

#[test]
fn detach_and_weight_follow_their_servers_in_a_reload() {
    let cluster = shared();
    let mut balancer = start(listing(cluster, &[0, 1, 2]));
    command(&balancer, "nodes/1/detach");
    let mut operator = Client::connect(&balancer.target("postgres"));
    operator.run(&["PGPOOL WEIGHT 2 0"]);
    reload(&mut balancer, listing(cluster, &[2, 0, 1]));
    wait_nodes(&balancer, cluster, &[(2, "standby"), (0, "primary"), (1, "down")]);
    let weights = operator.query("SHOW POOL_NODES").succeeded().column("lb_weight");
    assert_eq!(weights, ["0.000000", "0.500000", "0.500000"]);
    wait::until_equal("up\nup\ndown op\n".to_owned(), || status_file(&balancer));
    command(&balancer, "nodes/2/attach");
    reload(&mut balancer, listing(cluster, &[0, 1]));
    wait_nodes(&balancer, cluster, &[(0, "primary"), (1, "standby")]);
    // A server that is inserted at the front is new, whatever number it gets.
    reload(&mut balancer, listing(cluster, &[2, 0, 1]));
    wait_nodes(&balancer, cluster, &[(2, "down"), (0, "primary"), (1, "standby")]);
}

#[test]
fn saved_states_follow_their_servers_in_a_restart() {
    let cluster = shared();
    let mut balancer = start(listing(cluster, &[1, 0, 2]));
    command(&balancer, "nodes/0/detach");
    balancer.rewrite(|_| listing(cluster, &[0, 2, 1]));
    let upgrade = balancer.command(&["--upgrade"]).output().unwrap();
    assert!(!upgrade.status.success());
    balancer.wait_log("reload it before the upgrade");
    balancer.stop();
    balancer.start_again(&[]);
    wait_nodes(&balancer, cluster, &[(0, "primary"), (2, "standby"), (1, "down")]);
    // Whoever writes the status file by hand means the present numbers.
    balancer.stop();
    balancer.rewrite(|_| listing(cluster, &[2, 0]));
    process::write(&balancer.dir.path().join("pgpool_status"), "down\nup\n");
    balancer.start_again(&[]);
    wait_nodes(&balancer, cluster, &[(2, "down"), (0, "primary")]);
}

#[test]
fn renumbering_waits_for_a_running_script() {
    let cluster = shared();
    let scripts = Scripts::new();
    let release = scripts.path("release");
    let script = scripts.command(
        "failover",
        "%d",
        &format!("until [ -e {} ]; do sleep 0.05; done", release.display()),
    );
    let conf = |order| listing(cluster, order).set("failover_command", &script);
    let mut balancer = start(conf(&[1, 0, 2]));
    command(&balancer, "nodes/0/detach");
    balancer.rewrite(|_| conf(&[0, 2]));
    balancer.reload();
    balancer.wait_log("the reload is repeated after its end");
    wait_nodes(&balancer, cluster, &[(1, "down"), (0, "primary"), (2, "standby")]);
    process::write(&release, "");
    wait_nodes(&balancer, cluster, &[(0, "primary"), (2, "standby")]);
}

#[test]
fn no_write_reaches_another_server_during_renumberings() {
    let cluster = shared();
    let database = cluster.database("renumberings");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let mut balancer = start(listing(cluster, &[0, 1, 2]));
    let mut client = Client::connect(&balancer.target(&database));
    let mut confirmed = 0;
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for order in [[1, 0, 2], [2, 1, 0], [0, 2, 1]].repeat(3) {
                reload(&mut balancer, listing(cluster, &order));
                let states = order.map(|server| (server, if server == 0 { "primary" } else { "standby" }));
                wait_nodes(&balancer, cluster, &states);
            }
        });
        while !operator.is_finished() {
            client.run(&["INSERT INTO t VALUES (1)"]);
            confirmed += 1;
        }
    });
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), confirmed.to_string());
}
