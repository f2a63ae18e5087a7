//! Sites of pgpool-II with `wd_authkey` and a `failover_command`: leases stop their writes only on request.

use std::process::Command;

use crate::harness::balancer::Conf;
use crate::harness::members::{leader, members};
use crate::harness::{Balancer, Client, Cluster, pcp, ports, process, shared, tools, wait};
use crate::hosts::failover::promote_command;

const WRITE: &str = "CREATE TEMP TABLE written ()";

fn site(cluster: &Cluster) -> Conf {
    Conf::drop_in(cluster).set("num_init_children", "3").set("failover_command", "'true'")
}

/// Gives each member other ports for the channels, so that only the ports of pgpool-II reach the others.
fn block_channel(all: &mut [Balancer]) {
    for member in all {
        member.rewrite(|conf| {
            (0..3)
                .fold(conf, |conf, id| conf.set(&format!("wd_channel_port{id}"), &ports::free().to_string()))
        });
    }
}

/// Starts the members, so that the first one leads.
fn start(all: &mut [Balancer]) {
    all[0].rewrite(|conf| conf.set("wd_priority", "9"));
    all.iter().for_each(|member| process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1));
    all[0].start_prepared();
    all[0].wait_log("I am the cluster leader node");
    all[1..].iter_mut().for_each(Balancer::start_prepared);
    assert_eq!(leader(all), 0);
}

fn connect(member: &Balancer) -> Client {
    Client::connect(&member.target("postgres"))
}

/// The members with a number in `real` run pgpool-II.
fn write_without_the_channel(real: &[usize]) {
    let mut all = members(&site(shared()), 3, real);
    block_channel(&mut all);
    start(&mut all);
    all.iter().for_each(|member| _ = connect(member).query(WRITE).succeeded());
    for line in ["pcp_detach_node 2", "pcp_attach_node 2"] {
        pcp::after_failover(&all[0], || pcp::debian_tool(&all[0], line)).succeeded();
        wait::until_true("the status", || (pcp::node(&all[0], 2)[2] == "3") == line.contains("detach"));
    }
    all[1..].iter_mut().for_each(Balancer::stop);
    wait::until_true("a write of the last member", || {
        let psql = || tools::run(tools::psql(&all[0].target("postgres")).args(["-c", WRITE]));
        psql().ok
    });
}

#[test]
fn writes_need_no_channel_and_no_majority() {
    write_without_the_channel(&[]);
}

#[test]
fn writes_of_pgpool_need_no_channel_and_no_majority() {
    write_without_the_channel(&[0, 1, 2]);
}

/// Fails over with three members. `prepare` changes their files, and `check` runs before the primary dies.
fn fail_over(prepare: fn(&mut [Balancer]), check: fn(&[Balancer])) -> Vec<Balancer> {
    let (cluster, scripts) = (Cluster::private_with_standbys(None, 1), process::server_dir("scripts"));
    let script = scripts.path().join("failover");
    process::write(&script, promote_command(&cluster));
    let conf = site(&cluster)
        .with_data_directories(&cluster)
        .set("health_check_period", "1")
        .set("health_check_user", "'postgres'")
        .set("failover_command", &format!("'sh {} d=%d P=%P R=%R'", script.display()));
    let mut all = members(&conf, 3, &[]);
    prepare(&mut all);
    start(&mut all);
    all.iter().for_each(|member| _ = connect(member).query(WRITE).succeeded());
    check(&all);
    cluster.nodes[0].kill();
    wait::until_equal("f".to_owned(), || cluster.on_node(1, "postgres", "SELECT pg_is_in_recovery()"));
    all[..2].iter().for_each(|member| _ = connect(member).query(WRITE).succeeded());
    all
}

#[test]
fn failover_needs_no_channel() {
    fail_over(block_channel, |_| {});
}

/// The member with the lease hangs, so it cannot return its lease early.
#[test]
fn promotion_waits_for_the_lease_of_another_member() {
    let all = fail_over(
        |all| all[2].rewrite(|conf| conf.set("wd_write_leases", "on")),
        |all| {
            all[2].wait_log("this member has the lease");
            all[0].wait_log("member \"2\" answers on the channel");
            all[2].freeze();
        },
    );
    all[2].resume();
    assert!(all[0].log_contains("writes wait, because a promotion waits for the end of the leases"));
    assert!(!all[0].log_contains("this member has the lease"));
}

#[test]
fn requested_lease_is_awaited_with_its_cause() {
    let conf = site(shared()).set("rest_api_enabled", "on").set("failover_wait_timeout", "1");
    let mut all = members(&conf, 3, &[]);
    block_channel(&mut all);
    let notes = |member: &Balancer, line: &[&str]| tools::run(&mut member.command(line)).err;
    for line in [&["-t"][..], &["-t", "--connect"]] {
        let printed = notes(&all[0], line);
        assert!(printed.contains("We recommend `wd_write_leases = on`"), "{printed}");
        assert!(
            printed.contains("`wd_channel_port` (9010)") && !printed.contains("SERIALIZABLE"),
            "{printed}"
        );
    }
    all[0].rewrite(|conf| conf.set("wd_write_leases", "on"));
    assert!(notes(&all[0], &["-t"]).contains("note: Writes stop without a lease"));
    start(&mut all[..2]);

    let cause =
        "no lease for writes: it needs 2 of 3 members; member 1 runs, but does not answer on wd_channel_port";
    all[0].wait_log(cause);
    let reply = connect(&all[0]).simple(WRITE).send().read_until('E');
    let error = &reply.error().unwrap().message;
    assert!(error.contains(cause) && error.contains("member 2 is down"), "{error}");
    let port = all[0].rest_port().to_string();
    let status = tools::run(Command::new(tools::own_tool("bctl")).args(["-p", &port, "status"])).out;
    assert!(status.contains(cause), "{status}");

    all[0].rewrite(|conf| conf.set("wd_write_leases", "off"));
    all[0].reload();
    wait::until_true("a write", || connect(&all[0]).try_query(WRITE).is_ok_and(|it| it.error().is_none()));
}
