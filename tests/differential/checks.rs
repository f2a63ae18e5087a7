//! The checks of a file without a profile disturb no site that pgpool-II serves.

use std::time::Duration;

use super::sites::both_programs;
use crate::harness::balancer::{Conf, Program};
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::{Balancer, Client, Cluster, shared, wait};

fn column(client: &mut Client, name: &str) -> Vec<String> {
    client.query("SHOW POOL_NODES").succeeded().column(name)
}

#[test]
fn connect_timeout_limits_only_the_handshake() {
    let [primary, standby, _] = &shared().nodes[..] else { panic!("three nodes") };
    let slow = RecordingProxy::delayed(&shared().target(0, "postgres"), Duration::from_millis(20));
    for program in both_programs() {
        let conf = Conf::drop_in_with(&[standby, primary])
            .set("backend_port1", &slow.target().port.to_string())
            .set("connect_timeout", "10");
        let balancer = Balancer::start_program(program, conf, &[]);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(column(&mut client, "role"), ["standby", "primary"]);
    }
}

#[test]
fn period_of_zero_causes_no_periodic_logins() {
    let cluster = Cluster::private_with_standbys(None, 1);
    let start = |(program, user): (Program, &str)| {
        let conf = Conf::drop_in(&cluster).set("sr_check_period", "0").set("sr_check_user", user);
        Balancer::start_program(program, conf.set("search_primary_node_timeout", "1"), &[])
    };
    let [pgpool, own] = both_programs();
    let balancers = [(pgpool, "nobody"), (own.clone(), "nobody"), (own, "postgres")].map(start);
    let mut client = Client::connect(&balancers[2].target("postgres"));
    let rejections = || cluster.primary().log.text().matches("\"nobody\"").count();
    let before = rejections();
    wait::hold(Duration::from_secs(3));
    assert!(rejections() - before <= 1, "{} rejected logins", rejections() - before);
    let checks = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pgbalancer check%'";
    assert_eq!(cluster.on_primary("postgres", checks), "0");

    cluster.nodes[1].promote();
    wait::until_true("a command to ask for the roles", || {
        column(&mut client, "pg_role") == ["primary", "primary"]
    });
}

#[test]
fn checks_give_way_to_clients_and_to_create_database() {
    let cluster = Cluster::without_standbys();
    for (number, program) in both_programs().into_iter().enumerate() {
        let conf = Conf::drop_in(&cluster).set("sr_check_database", "template1");
        let balancer = Balancer::start_program(program, conf, &[]);
        balancer.wait_roles();
        cluster.prepare("postgres", &format!("CREATE DATABASE copy{number}"));
    }
    let direct = cluster.target(0, "copy0").with_user("alice");
    let mut others: Vec<Client> = std::iter::from_fn(|| Client::try_connect(&direct, &[]).ok()).collect();
    others.split_off(others.len() - 3).into_iter().for_each(Client::terminate);
    let count = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'";
    wait::until_equal(others.len().to_string(), || cluster.on_primary("postgres", count));
    // pgpool-II holds no slot between its checks. It is left out here, because its first check competes with the first clients.
    let conf = Conf::drop_in(&cluster).set("num_init_children", "3").set("sr_check_period", "60");
    let balancer = Balancer::start_unready(conf);
    balancer.wait_idle();
    let connect = |_| {
        let mut client = Client::connect(&balancer.target("copy0").with_user("alice"));
        client.query("SELECT length(current_user)").succeeded();
        client
    };
    assert_eq!(column(&mut [0, 1, 2].map(connect)[0], "status"), ["up"]);
}
