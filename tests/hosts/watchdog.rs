//! Watchdog clusters: leader election, followers, and server failures that only some members see.

use std::net::{TcpStream, UdpSocket};

use nix::sys::signal::Signal;

use crate::harness::balancer::Conf;
use crate::harness::members::{leader, members};
use crate::harness::pcp::{self, tool};
use crate::harness::{Balancer, Client, Cluster, process, rest, shared, wait};

fn started(conf: &Conf, count: usize) -> Vec<Balancer> {
    let mut all = members(conf, count, &[]);
    all.iter().for_each(|member| process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1));
    all.iter_mut().for_each(Balancer::start_prepared);
    all
}

fn statuses(member: &Balancer) -> Vec<String> {
    let mut client = Client::connect(&member.target("postgres"));
    let statuses = client.query("SHOW POOL_NODES").succeeded().column("status");
    client.terminate();
    statuses
}

#[test]
fn another_member_leads_when_the_leader_dies() {
    let mut all = started(&Conf::of(shared()), 3);
    let first = leader(&all);
    wait::until_true("a quorum", || all[first].log_contains("quorum found"));
    let mut dead = all.remove(first);
    dead.signal(Signal::SIGKILL);
    dead.exit();
    let second = leader(&all);
    // Scripts and monitoring wait for the messages of pgpool-II.
    all[second].wait_log("DETAIL:  starting escalation process\n");
    all[second].wait_log("LOG:  I am the cluster leader node. Starting escalation process\n");
    all[second].wait_log("LOG:  watchdog escalation successful\n");
    let name = format!("remote node \"localhost:{} Linux ", dead.port);
    assert!(
        all.iter().all(|member| member.log_contains(&name) && member.log_contains("\" is shutting down\n"))
    );
}

#[test]
fn node_is_detached_by_majority_and_leader_runs_scripts() {
    let cluster = Cluster::private();
    let scripts = process::server_dir("scripts");
    let notes = scripts.path().join("notes");
    let conf = Conf::of(&cluster)
        // The node only pretends to fail, so it would return.
        .set("auto_failback", "off")
        .set("health_check_period", "1")
        .set("health_check_user", "'postgres'")
        .set("health_check_test", "on")
        .set("rest_api_enabled", "on")
        .set("failover_command", &format!("'echo %d >>{}'", notes.display()));
    let all = started(&conf, 3);
    let leading = leader(&all);
    wait::until_true("a quorum", || all[leading].log_contains("quorum found"));
    all.iter().for_each(Balancer::wait_roles);

    let declare = |id: usize| {
        process::write(&all[id].dir.path().join("backend_down_request"), "2\tdown\n");
    };
    let (one, other) = ((leading + 1) % 3, (leading + 2) % 3);
    declare(one);
    wait::until_equal(["up", "up", "quarantine"].map(str::to_owned).to_vec(), || statuses(&all[one]));
    for id in [leading, other] {
        assert_eq!(statuses(&all[id]), ["up", "up", "up"], "member {id}");
    }
    all[one].wait_log("will be handled by watchdog, which is building consensus for request\n");
    all[one].wait_log("], is changed to quarantine node request by watchdog\n");
    all[leading].wait_log("DETAIL:  failover request noted\n");
    declare(other);
    for member in &all {
        wait::until_equal(["up", "up", "down"].map(str::to_owned).to_vec(), || statuses(member));
    }
    wait::until_true("the script", || std::fs::read_to_string(&notes).is_ok_and(|text| text == "2\n"));
    // A command is answered when the leader has executed it.
    tool(&all[one], "pcp_detach_node 1").succeeded();
    assert_eq!(statuses(&all[one]), ["up", "down", "down"]);
    // Each member may lead later, so each must learn that an operator keeps the failed node out.
    rest::post(&all[one], "/api/v1/nodes/2/detach", "").success_json();
    for member in &all {
        let reason = || rest::get(member, "/api/v1/nodes").success_json()["nodes"][2]["reason"].clone();
        wait::until_true("the detach", || reason() == "detached");
    }
}

#[test]
fn detached_node_stays_out_when_all_members_restart() {
    let mut all = started(&Conf::of(shared()), 2);
    let first = leader(&all);
    let detached = ["up", "up", "down"].map(str::to_owned).to_vec();
    tool(&all[1 - first], "pcp_detach_node 2").succeeded();
    all.iter().for_each(|member| wait::until_equal(detached.clone(), || statuses(member)));
    all.iter_mut().for_each(Balancer::stop);
    // The former standby decides alone which nodes are in use.
    all[1 - first].start_prepared();
    all[1 - first].wait_log("I am the cluster leader");
    assert_eq!(statuses(&all[1 - first]), detached);
    std::fs::remove_file(all[first].dir.path().join("pgpool_status")).unwrap();
    all[first].start_prepared();
    assert_eq!(statuses(&all[first]), detached, "it serves clients after it has joined");
}

#[test]
fn member_listens_only_on_its_configured_addresses() {
    let mut member = members(&Conf::of(shared()), 1, &[]).remove(0);
    let text = std::fs::read_to_string(member.conf_path()).unwrap();
    let port = |name: &str| -> u16 {
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("{name} = ")));
        value.unwrap().parse().unwrap()
    };
    let (wd_port, heartbeat_port) = (port("wd_port0"), port("heartbeat_port0"));
    member.rewrite(|conf| conf.set("wd_heartbeat_listen_addresses", "'127.0.0.1;127.0.0.3'"));
    member.start_prepared();
    let connects = |address: &str| TcpStream::connect((address, wd_port)).is_ok();
    wait::until_true("the watchdog to listen", || connects("127.0.0.1"));
    assert!(!connects("127.0.0.2"), "by default it listens on the address of its hostname");
    let is_free = |address: &str| UdpSocket::bind((address, heartbeat_port)).is_ok();
    wait::until_true("both sockets for heartbeats", || !is_free("127.0.0.1") && !is_free("127.0.0.3"));
    assert!(is_free("127.0.0.2"));
    member.stop();
    member.rewrite(|conf| conf.set("wd_listen_address", "'*'"));
    member.start_prepared();
    wait::until_true("the watchdog to listen on all addresses", || connects("127.0.0.2"));
}

/// Member states that pcp_watchdog_info prints, that of the queried member first. Empty if it does not
/// respond.
fn seen_by(member: &Balancer) -> Vec<String> {
    let all = tool(member, "pcp_watchdog_info -v").out;
    let states = all.lines().filter_map(|line| line.strip_prefix("Status Name"));
    states.map(|state| state.trim_start_matches([' ', ':']).to_owned()).collect()
}

mod interop {
    use super::*;

    #[test]
    fn pgpool_can_be_a_member() {
        let mut all = members(&Conf::of(shared()), 3, &[2]);
        let (name, text) = pcp::CONF;
        process::write(&all[2].dir.path().join(name), text);
        all[..2].iter_mut().for_each(Balancer::start_prepared);
        let first = leader(&all[..2]);
        all[2].start_prepared();
        // The queried member comes first.
        let expected =
            if first == 0 { ["STANDBY", "LEADER", "STANDBY"] } else { ["STANDBY", "STANDBY", "LEADER"] };
        wait::until_equal(expected.map(str::to_owned).to_vec(), || seen_by(&all[2]));

        let mut dead = all.remove(first);
        dead.signal(Signal::SIGKILL);
        dead.exit();
        leader(&all);
        wait::until_true("a quorum with it", || {
            all.iter().any(|member| member.log().matches("quorum found").count() > 0)
        });
        let left = || {
            let mut left = seen_by(&all[1]);
            left.sort_unstable();
            left
        };
        // The watchdog process of the killed program has announced its shutdown.
        wait::until_equal(["LEADER", "SHUTDOWN", "STANDBY"].map(str::to_owned).to_vec(), left);
    }

    #[test]
    fn cluster_wide_commands_reach_all_members() {
        let mut all = members(&Conf::of(shared()), 3, &[2]);
        let (name, text) = pcp::CONF;
        all.iter().for_each(|member| process::write(&member.dir.path().join(name), text));
        all[..2].iter_mut().for_each(Balancer::start_prepared);
        leader(&all[..2]);
        all[2].start_prepared();
        all[2].wait_log("we have joined the watchdog cluster as STANDBY node");

        tool(&all[0], "pcp_reload_config -s local").succeeded();
        all[0].wait_log("reload config files.");
        assert!(!all[1].log_contains("reload config files."));
        tool(&all[0], "pcp_reload_config -s cluster").succeeded();
        all[1].wait_log("reload config files.");
        all[2].wait_log("reload config files.");

        tool(&all[0], "pcp_stop_pgpool -s cluster -m fast").succeeded();
        for member in &mut all[..2] {
            member.exit();
        }
        // pgpool-II sometimes waits forever for a child that it has just started.
        all[2].wait_log("shutting down by signal 2");
    }
}
