//! Watchdog clusters: states of the members in all interfaces, and tasks of the leader.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::harness::balancer::Conf;
use crate::harness::members::{leader, members};
use crate::harness::namespace::{self, ip};
use crate::harness::network::Host;
use crate::harness::pcp::{self, debian_tool};
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Cluster, crashes, process, shared, tools, wait};

fn started(conf: &Conf, count: usize) -> Vec<Balancer> {
    let mut all = members(conf, count, &[]);
    for member in &mut all {
        process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1);
        member.start_prepared();
    }
    all
}

fn info(member: &Balancer) -> Value {
    get(member, "/api/v1/watchdog/info").success_json()
}

/// State of a member as reported by the member `by`.
fn state(by: &Balancer, member: usize) -> Value {
    let nodes = info(by)["nodes"].as_array().cloned().unwrap_or_default();
    nodes.iter().find(|node| node["id"] == member).map(|node| node["status"].clone()).unwrap_or_default()
}

/// Runs Debian's `wd_cli` on the IPC socket of a member.
fn wd_cli(member: &Balancer, line: &str) -> tools::CommandOutput {
    crate::harness::tier::require_interop();
    let mut command = Command::new("/usr/sbin/wd_cli");
    command.args(["-f", member.conf_path().to_str().unwrap()]).args(line.split(' '));
    tools::run(&mut command)
}

#[test]
fn leader_holds_virtual_ip_and_always_releases_it() {
    namespace::enter();
    let neighbour = Host::new();
    ip("link add vip0 type veth peer name vip1");
    ip("link set vip0 up");
    neighbour.add_interface("vip1");
    neighbour.run("ip link set vip1 up; ip addr add 192.0.2.1/24 dev vip1");
    neighbour.run("echo 1 >/proc/sys/net/ipv4/conf/vip1/arp_accept");
    // Only root may change addresses, and pgbalancer does not run as root.
    let directory = process::server_dir("commands");
    let own = directory.path().join("ip");
    let copy = "cp \"$(command -v ip)\" \"$1\" && chown root \"$1\" && chmod 4755 \"$1\"";
    tools::run(Command::new("sh").args(["-ec", copy, "sh"]).arg(&own)).succeeded();
    let command = |what: &str| format!("'{} addr {what} $_IP_$/24 dev vip0'", own.display());
    let cluster = Cluster::private();
    let conf = Conf::of(&cluster)
        .set("delegate_ip", "'192.0.2.77'")
        .set("if_up_cmd", &command("add"))
        .set("if_down_cmd", &command("del"))
        .set("arping_cmd", "'/usr/bin/arping -U $_IP_$ -w 1 -I vip0'");
    let all = started(&conf, 1);
    let is_held = || ip("addr show dev vip0").contains("192.0.2.77/");
    wait::until_true("the address", is_held);
    wait::until_true("the neighbour to learn the address", || {
        neighbour.run("ip neigh show 192.0.2.77").contains("lladdr")
    });

    let mut position = all[0].log().len();
    crashes::kill(all[0].child_titled("watchdog").expect("the watchdog"));
    all[0].wait_log_after(&mut position, "this host no longer has the virtual IP 192.0.2.77");
    all[0].wait_log_after(&mut position, "this host has the virtual IP 192.0.2.77");
    assert!(is_held());

    all[0].signal(Signal::SIGINT);
    wait::until_true("the address to be removed", || !is_held());

    let killed = started(&conf, 1);
    wait::until_true("the address again", is_held);
    killed[0].signal(Signal::SIGKILL);
    wait::until_true("the address to be removed after the main process was killed", || !is_held());
}

#[test]
fn member_is_lost_while_its_life_check_query_fails() {
    let conf = Conf::of(shared())
        .set("rest_api_enabled", "on")
        .set("enable_pool_hba", "on")
        .set("wd_lifecheck_method", "'query'")
        .set("wd_lifecheck_user", "'postgres'")
        .set("wd_lifecheck_dbname", "'postgres'")
        .set("wd_interval", "1")
        .set("wd_life_point", "2");
    let mut all = members(&conf, 3, &[]);
    let answers = |member: &Balancer, how: &str| {
        process::write(&member.dir.path().join("pool_hba.conf"), format!("host all all localhost {how}\n"));
    };
    for member in &mut all {
        answers(member, "trust");
        member.start_prepared();
    }
    let leading = leader(&all);
    let (seen, other) = (&all[leading], (leading + 1) % 3);
    wait::until_equal(json!("standby"), || state(seen, other));
    // Failures count only after the life check has succeeded once.
    seen.wait_log("watchdog: lifecheck started");
    answers(&all[other], "reject");
    all[other].reload();
    wait::until_equal(json!("lost"), || state(seen, other));
    assert!(seen.log_contains("the life check query failed 2 times"), "{}", seen.log());
    answers(&all[other], "trust");
    all[other].reload();
    wait::until("that it is back", wait::LIMIT * 2, || (state(seen, other) == "standby").then_some(()));
}

#[test]
fn isolated_leader_resigns_and_rejoins_as_standby() {
    namespace::enter();
    let router = "192.0.2.1/32 dev lo";
    ip("link add wd0 type veth peer name wd1");
    ip("link set wd0 up");
    ip("link set wd1 up");
    ip(&format!("addr add {router}"));
    let cluster = Cluster::private();
    let mut all = members(&Conf::of(&cluster).set("wd_interval", "1"), 3, &[]);
    all[0].rewrite(|conf| {
        conf.set("wd_monitoring_interfaces_list", "'wd0'")
            .set("trusted_servers", "'192.0.2.1'")
            .set("trusted_server_command", "'ping -q -c1 -W1 %h'")
    });
    all[0].start_prepared();
    all[0].wait_log("I am the cluster leader node");
    all[1..].iter_mut().for_each(Balancer::start_prepared);
    assert_eq!(leader(&all), 0);

    let mut position = 0;
    ip("link set wd1 down");
    all[0].wait_log_after(&mut position, "this member is cut off: no network interface is running of: wd0");
    let second = 1 + leader(&all[1..]);
    ip("link set wd1 up");
    all[0].wait_log_after(&mut position, "successfully joined the watchdog cluster as standby node");
    assert_eq!(leader(&all), second);

    ip(&format!("addr del {router}"));
    all[0].wait_log_after(&mut position, "this member is cut off: no trusted server answers: 192.0.2.1");
    ip(&format!("addr add {router}"));
    all[0].wait_log_after(&mut position, "successfully joined the watchdog cluster as standby node");
}

mod interop {
    use super::*;

    #[test]
    fn hung_member_is_lost_until_its_heartbeats_resume() {
        let conf = Conf::of(shared())
            .set("rest_api_enabled", "on")
            .set("wd_heartbeat_keepalive", "1")
            .set("wd_heartbeat_deadtime", "8");
        let all = started(&conf, 3);
        let leading = leader(&all);
        let (seen, hanging) = (&all[leading], (leading + 1) % 3);
        wait::until_equal(json!("healthy"), || info(seen)["health"].clone());
        for (own, member) in all.iter().enumerate() {
            wait::until_equal(json!(leading), || info(member)["leader"].clone());
            let status = get(member, "/api/v1/watchdog/status").success_json();
            assert_eq!(
                (&status["status"], &status["quorum_status"]),
                (&json!("active"), &json!("established"))
            );
            let metrics = get(member, "/metrics").body;
            let state = if own == leading { 4 } else { 5 };
            assert!(metrics.contains(&format!("pgbalancer_watchdog_state {state}\n")), "{metrics}");
            assert!(metrics.contains("pgbalancer_watchdog_alive_nodes 3\n"), "{metrics}");
        }
        // Debian's pcp_watchdog_info understands the response.
        let told = debian_tool(seen, "pcp_watchdog_info -v").succeeded().out;
        assert!(told.contains("Quorum state") && told.contains("QUORUM EXIST"), "{told}");
        assert_eq!(told.matches("Status Name").count(), 3, "{told}");

        let watchdog = Pid::from_raw(all[hanging].child_titled("watchdog").expect("its watchdog"));
        kill(watchdog, Signal::SIGSTOP).unwrap();
        wait::until_equal(json!("lost"), || state(seen, hanging));
        for text in ["LOG:  watchdog: lifecheck started\n", "\" is lost\n", "no heartbeat for"] {
            assert!(seen.log_contains(text), "{text}: {}", seen.log());
        }
        assert_eq!(info(seen)["health"], "degraded");
        kill(watchdog, Signal::SIGCONT).unwrap();
        wait::until("it is back", wait::LIMIT * 2, || (state(seen, hanging) == "standby").then_some(()));
    }

    #[test]
    fn wd_cli_and_rest_api_remove_and_return_members() {
        let conf = Conf::of(shared())
            .set("rest_api_enabled", "on")
            .set("wd_lifecheck_method", "'external'")
            .set("wd_ipc_socket_dir", "'/tmp'");
        let all = started(&conf, 3);
        let leading = leader(&all);
        let (seen, other) = (&all[leading], (leading + 1) % 3);
        wait::until_equal(json!("healthy"), || info(seen)["health"].clone());
        let refused = wd_cli(seen, "-k wrong -i -a");
        assert!(!refused.out.contains("Status Name"), "{}{}", refused.out, refused.err);
        let told = wd_cli(seen, "-k secret -i -a -v");
        assert_eq!(told.out.matches("STANDBY").count(), 2, "{}{}", told.out, told.err);
        let output = wd_cli(seen, &format!("-k secret -I DEAD -n {other} -m unplugged"));
        wait::until("the member to be lost", wait::LIMIT, || (state(seen, other) == "lost").then_some(()));
        assert!(seen.log_contains("unplugged"), "{}{}", output.out, output.err);
        wd_cli(seen, &format!("-k secret -I ALIVE -n {other}"));
        wait::until("it is back", wait::LIMIT * 2, || (state(seen, other) == "standby").then_some(()));

        assert_eq!(
            post(&all[other], "/api/v1/watchdog/stop", "").success_json()["message"],
            "Watchdog stopped successfully"
        );
        wait::until_equal(json!("shutdown"), || state(seen, other));
        wait::until_equal(json!("stopped"), || info(&all[other])["status"].clone());
        post(&all[other], "/api/v1/watchdog/start", "").success_json();
        wait::until("it is back", wait::LIMIT * 2, || (state(seen, other) == "standby").then_some(()));
        assert_eq!(info(&all[other])["status"], "active");
    }

    #[test]
    fn last_of_several_stops_and_starts_counts() {
        let all = started(&Conf::of(shared()).set("rest_api_enabled", "on"), 3);
        let leading = &all[leader(&all)];
        // The process gets all commands at once when it continues.
        let send_at_once = |commands: &[&str]| {
            let watchdog = leading.child_titled("watchdog").expect("its watchdog");
            process::stop(watchdog);
            for command in commands {
                post(leading, &format!("/api/v1/watchdog/{command}"), "").success_json();
            }
            process::resume(watchdog);
        };
        send_at_once(&["stop"]);
        leading.wait_log("the watchdog is stopped until it is started");
        send_at_once(&["start", "stop", "start"]);
        wait::until_equal(json!("active"), || info(leading)["status"].clone());
    }
}
