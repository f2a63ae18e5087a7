//! The state of a node follows its address when the list of servers is renumbered.

use nix::sys::signal::Signal;

use super::failover::{self, Scripts, status_file};
use crate::cases::upgrade::UpgradeFixture;
use crate::harness::balancer::{Conf, Program};
use crate::harness::instances::{Instances, System};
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

#[test]
fn transaction_on_a_renumbered_primary_is_reported_as_it_has_ended() {
    let cluster = shared();
    let database = cluster.database("renumbered_transaction");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let mut balancer = start(listing(cluster, &[1, 0, 2]));
    let endings = [
        &["COMMIT"][..],
        &["INSERT INTO t VALUES ($n)", "COMMIT"],
        &["ROLLBACK TO s", "INSERT INTO t VALUES ($n)", "COMMIT"],
    ];
    let begin = |n: usize| {
        let mut client = Client::connect(&balancer.target(&database));
        client.run(&["BEGIN", &format!("INSERT INTO t VALUES ({n})"), "SAVEPOINT s"]);
        client
    };
    let clients: Vec<_> = (0..endings.len()).map(begin).collect();
    reload(&mut balancer, listing(cluster, &[0, 2]));
    wait_nodes(&balancer, cluster, &[(0, "primary"), (2, "standby")]);
    for (n, (mut client, ending)) in clients.into_iter().zip(endings).enumerate() {
        let replies: Vec<_> =
            ending.iter().map(|sql| client.try_query(&sql.replace("$n", &n.to_string()))).collect();
        // Drivers take a COMMIT without an error for a success, unless they have seen an error before.
        let has_succeeded = replies.iter().all(|it| it.as_ref().is_ok_and(|reply| reply.error().is_none()));
        let expected = if has_succeeded { ending.len().min(2) } else { 0 };
        let stored = cluster.on_primary(&database, &format!("SELECT count(*) FROM t WHERE n = {n}"));
        assert_eq!(stored, expected.to_string(), "{ending:?}");
    }
}

#[test]
fn programs_of_an_upgrade_may_have_different_numbers() {
    let cluster = &Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let conf = |order: &[usize], period: &str| {
        listing(cluster, order)
            .set("load_balance_mode", "off")
            .set("health_check_period", period)
            .set("health_check_user", "'postgres'")
    };
    let mut service = UpgradeFixture { balancer: start(conf(&[0, 1, 2], "1")) };
    let mut old = Client::connect(&service.balancer.target("postgres"));
    service.balancer.rewrite(|_| conf(&[0, 1, 2], "3600"));
    service.upgrade();
    service.balancer.wait_log("has taken over");

    // Only the old program reloads. Its health check then reports node 0, which is the primary to the new program.
    service.balancer.rewrite(|_| conf(&[2, 0, 1], "1"));
    service.balancer.signal(Signal::SIGHUP);
    service.balancer.wait_log("a reload has renumbered the nodes");
    cluster.nodes[2].kill();
    wait_nodes(&service.balancer, cluster, &[(0, "primary"), (1, "standby"), (2, "down")]);
    assert!(!service.balancer.log_contains(&format!("shutdown host 127.0.0.1({})", cluster.primary().port)));

    // The states and weights of the new program reach the right servers.
    let mut column = |name: &str| old.query("SHOW POOL_NODES").succeeded().column(name);
    wait::until_equal(Some(0), || column("status").iter().position(|status| status == "down"));
    Client::connect(&service.balancer.target("postgres")).run(&["PGPOOL WEIGHT 1 0"]);
    wait::until_true("the weight", || column("lb_weight")[2] == "0.000000");
    old.run(&["INSERT INTO t VALUES (1)"]);
    assert_eq!(cluster.on_primary("postgres", "SELECT count(*) FROM t"), "1");
}

/// Begins an upgrade, and kills the primary before the new program runs. Returns a session of the old program, too.
fn lose_primary_in_upgrade(cluster: &Cluster, conf: Conf) -> (UpgradeFixture, Client) {
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    cluster.catch_up();
    let mut balancer = Balancer::prepare(Program::under_test(), conf);
    let [script, release] = ["late-start", "release"].map(|name| balancer.dir.path().join(name));
    let text = format!(
        "#!/bin/bash\nuntil [ -z \"$PGBALANCER_TAKEOVER\" ] || [ -e {} ]; do sleep 0.01; done\nexec -a \"$0\" {} \"$@\"\n",
        release.display(),
        balancer.program_path().display()
    );
    process::write_script(&script, text);
    balancer.start_as(&script);
    balancer.wait_roles();
    let old = Client::connect(&balancer.target("postgres"));
    balancer.signal(Signal::SIGUSR2);
    balancer.wait_log("upgrade: started");
    cluster.primary().kill();
    balancer.wait_log("=== Starting degeneration.");
    process::write(&release, "");
    (UpgradeFixture { balancer }, old)
}

#[test]
fn upgrade_takes_over_after_a_failover_by_sql() {
    let cluster = Cluster::private();
    let conf = failover::conf(&cluster).set("failover_by_sql", "on").set("rest_api_enabled", "on");
    let (mut service, mut old) = lose_primary_in_upgrade(&cluster, conf);
    old.run(&["INSERT INTO t VALUES (1)"]);
    service.balancer.wait_log("has taken over");
    let log = service.balancer.log();
    assert!(log.split("has taken over").next().unwrap().contains("=== Failover done."));

    // The operator removes the dead node, and then swaps the other two.
    let is_primary = |node: &usize| cluster.on_node(*node, "postgres", "SELECT pg_is_in_recovery()") == "f";
    let primary = [1, 2].into_iter().find(is_primary).unwrap();
    for order in [[1, 2], [2, 1]] {
        relist(&mut service.balancer, &cluster, &order);
        command(&service.balancer, "control/reload");
        let ports = order.map(|server| cluster.nodes[server].port.to_string()).to_vec();
        wait::until_equal(ports, || old.query("SHOW POOL_NODES").succeeded().column("port"));
        let roles = order.map(|server| (server, if server == primary { "primary" } else { "standby" }));
        wait_nodes(&service.balancer, &cluster, &roles);
        old.run(&["INSERT INTO t VALUES (1)"]);
        Client::connect(&service.balancer.target("postgres")).run(&["INSERT INTO t VALUES (1)"]);
    }
    assert_eq!(cluster.on_node(primary, "postgres", "SELECT count(*) FROM t"), "5");
}

#[test]
fn upgrade_waits_for_the_scripts_of_a_failover() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let release = scripts.path("release");
    let promote = failover::promote_command(&cluster);
    let promote = format!("until [ -e {} ]; do sleep 0.05; done\n{promote}", release.display());
    let conf = failover::conf(&cluster)
        .set("failover_command", &scripts.command("failover", failover::ALL_PLACEHOLDERS, &promote))
        .set("follow_primary_command", &scripts.command("follow", "%d", ""));
    let (service, mut old) = lose_primary_in_upgrade(&cluster, conf);
    wait::until_true("the new program", || {
        ["the new program waits", "has taken over"].iter().any(|text| service.balancer.log_contains(text))
    });

    // Either program may accept these clients.
    let target = service.balancer.target("postgres");
    let mut clients: Vec<_> = (0..8).map(|_| Client::connect(&target)).collect();
    for client in clients.iter_mut().chain([&mut old]) {
        client.simple("INSERT INTO t VALUES (1)").send();
    }
    process::write(&release, "");
    for client in clients.iter_mut().chain([&mut old]) {
        client.read_until_ready().succeeded();
    }
    service.balancer.wait_log("has taken over");
    wait::until_equal(vec!["0".to_owned(), "2".to_owned()], || scripts.recorded_runs("follow"));
    assert_eq!(scripts.recorded_runs("failover").len(), 1);
    assert_eq!(cluster.on_node(1, "postgres", "SELECT count(*) FROM t"), "9");
}

/// Gives a member other servers, and keeps its other parameters.
fn relist(member: &mut Balancer, cluster: &Cluster, order: &[usize]) {
    member.rewrite(|conf| {
        let conf = conf.without_node(order.len());
        order.iter().enumerate().fold(conf, |conf, (id, server)| {
            conf.set(&format!("backend_port{id}"), &cluster.nodes[*server].port.to_string())
        })
    });
}

/// Retires node 0 on one member after the other, by a restart or a reload. Each member must take writes after each step.
fn assert_rolling_renumbering_is_safe(system: System, database: &str) {
    let cluster = shared();
    let database = cluster.database(database);
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let conf = listing(cluster, &[1, 0, 2]).set("failover_command", "'true'").set("wd_write_leases", "on");
    let mut instances = Instances::start(system, &conf);
    let leader = instances.leader();
    let [first, last] = [1, 2].map(|offset| (leader + offset) % 3);
    let mut clients: Vec<_> = instances.all.iter().map(|it| Client::connect(&it.target(&database))).collect();
    let mut confirmed = 0;
    let mut check = |all: &[Balancer], clients: &mut [Client], renumbered: &[usize], standby: &str| {
        for (id, member) in all.iter().enumerate() {
            let states = [(1, "down"), (0, "primary"), (2, standby)];
            wait_nodes(member, cluster, &states[usize::from(renumbered.contains(&id))..]);
            clients[id].run(&["INSERT INTO t VALUES (1)"]);
            confirmed += 1;
        }
    };
    command(&instances.all[leader], "nodes/0/detach");
    check(&instances.all, &mut clients, &[], "standby");

    // Like a new pod, this member remembers nothing.
    let member = &mut instances.all[first];
    member.stop();
    relist(member, cluster, &[0, 2]);
    member.start_again(&["-D"]);
    wait::until_true("the new member to be ready", || instances.is_ready(first));
    clients[first] = Client::connect(&instances.all[first].target(&database));
    check(&instances.all, &mut clients, &[first], "standby");

    // Commands mean the same server in both directions.
    command(&instances.all[first], "nodes/1/detach");
    check(&instances.all, &mut clients, &[first], "down");
    relist(&mut instances.all[leader], cluster, &[0, 2]);
    instances.all[leader].reload();
    check(&instances.all, &mut clients, &[first, leader], "down");
    command(&instances.all[last], "nodes/2/attach");
    check(&instances.all, &mut clients, &[first, leader], "standby");

    relist(&mut instances.all[last], cluster, &[0, 2]);
    instances.all[last].reload();
    check(&instances.all, &mut clients, &[0, 1, 2], "standby");
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), confirmed.to_string());
    for member in &instances.all {
        let events = get(member, "/api/v1/events?follow=0").success_json();
        let is_failover = |event: &serde_json::Value| event["kind"] == "failover_start";
        assert!(!events["events"].as_array().unwrap().iter().any(is_failover), "{events}");
    }
}

#[test]
fn watchdog_members_are_renumbered_one_by_one() {
    assert_rolling_renumbering_is_safe(System::Watchdog, "rolling_watchdog");
}

mod interop {
    use super::*;

    #[test]
    fn members_with_a_store_are_renumbered_one_by_one() {
        assert_rolling_renumbering_is_safe(System::Etcd, "rolling_store");
    }
}
