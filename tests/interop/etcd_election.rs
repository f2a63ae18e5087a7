//! Leader election by a lease in etcd, on hosts that lose their connection to etcd.
//!
//! ETCD_PARTITIONS sets how often random hosts are cut off.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::harness::balancer::{Conf, Program};
use crate::harness::network::{Host, Network, TEST_ADDRESS as ETCD};
use crate::harness::patroni::spawn_etcd;
use crate::harness::seeds::number;
use crate::harness::{Balancer, ports, process, tools, wait};

const MEMBERS: usize = 3;
const ADDRESS: &str = "192.0.2.77";

fn run(line: &str) -> String {
    tools::run(Command::new("sh").args(["-ec", line])).succeeded().out
}

/// Members on hosts of their own, connected by a bridge.
struct Members {
    hosts: Vec<Host>,
    members: Vec<Balancer>,
    _commands: tempfile::TempDir,
}

impl Members {
    fn start(network: &Network, etcd_port: u16) -> Members {
        // Only root may change addresses, and pgbalancer does not run as root.
        let commands = process::server_dir("commands");
        let ip = commands.path().join("ip").display().to_string();
        run(&format!("cp \"$(command -v ip)\" {ip} && chown root {ip} && chmod 4755 {ip}"));
        let command = |what: &str| format!("'{ip} addr {what} $_IP_$/24 dev eth0'");
        let conf = Conf::default()
            .set("backend_hostname0", "'127.0.0.1'")
            .set("backend_port0", "5432")
            .set("num_init_children", "1")
            .set("use_watchdog", "on")
            .set("wd_leader_election", "etcd")
            .set("wd_etcd_addresses", &format!("'http://{ETCD}:{etcd_port}/pgbalancer/leader'"))
            .set("delegate_ip", &format!("'{ADDRESS}'"))
            .set("if_up_cmd", &command("add"))
            .set("if_down_cmd", &command("del"))
            .set("arping_cmd", "''");
        let hosts: Vec<Host> = (0..MEMBERS).map(|_| network.add_host()).collect();
        let members = hosts.iter().map(|host| {
            let mut member = Balancer::prepare(Program::under_test(), conf.clone());
            member.start_on(host);
            member
        });
        Members { members: members.collect(), hosts, _commands: commands }
    }

    fn set_connected(&self, id: usize, is_connected: bool) {
        if is_connected { self.hosts[id].reconnect() } else { self.hosts[id].silence() }
    }

    fn holds_address(&self, id: usize) -> bool {
        self.hosts[id].run("ip addr show dev eth0").contains(&format!("{ADDRESS}/"))
    }

    /// Returns the member with the virtual IP. Fails if two have it at the same time.
    fn holder(&self) -> Option<usize> {
        let holders: Vec<usize> = (0..MEMBERS).filter(|id| self.holds_address(*id)).collect();
        // The first one may have released the address before the second one has taken it.
        assert!(
            holders.len() < 2 || !self.holds_address(holders[0]),
            "two members have the address: {holders:?}"
        );
        holders.last().copied()
    }

    /// Checks for some time that no two members have the address.
    fn watch(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.holder();
        }
    }
}

#[test]
fn virtual_ip_has_one_holder_when_hosts_are_cut_off() {
    let network = Network::enter();
    let (dir, port) = (process::server_dir("etcd"), ports::free());
    let mut etcd = spawn_etcd(dir.path(), ETCD, port, ports::free());
    let all = Members::start(&network, port);
    let limit = wait::LIMIT * 2;
    let first = wait::until("a leader", limit, || all.holder());
    all.set_connected(first, false);
    let second = wait::until("another leader", limit, || all.holder().filter(|holder| *holder != first));
    assert!(!all.holds_address(first));
    all.set_connected(first, true);

    let partitions = number("ETCD_PARTITIONS").unwrap_or(0);
    let mut random = 1_u64;
    let mut below = |limit: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % limit
    };
    let (mut holder, mut changes) = (second, 0);
    for _ in 0..partitions {
        (0..MEMBERS).for_each(|id| all.set_connected(id, below(2) == 0));
        all.watch(Duration::from_millis(below(15_000)));
        (0..MEMBERS).for_each(|id| all.set_connected(id, true));
        all.watch(Duration::from_millis(below(3_000)));
        let now = all.holder().unwrap_or(holder);
        changes += usize::from(std::mem::replace(&mut holder, now) != now);
    }
    eprintln!("{partitions} partitions, {changes} changes of the leader");

    // A member that stops releases address and lock, so that another one takes over at once.
    let last = wait::until("a leader", limit, || all.holder());
    let begun = Instant::now();
    all.members[last].signal(nix::sys::signal::Signal::SIGINT);
    wait::until("a successor", limit, || all.holder().filter(|holder| *holder != last));
    eprintln!("successor after {:?}", begun.elapsed());
    etcd.kill().unwrap();
    etcd.wait().unwrap();
}
