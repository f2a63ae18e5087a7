//! Test hosts: network namespaces on one bridge, which can lose packets without any error. Needs root.
//!
//! The test itself runs on the host of the bridge, and so do its clients.

use std::cell::Cell;
use std::process::{Child, Command};

use super::balancer::{Conf, Program};
use super::namespace::{self, ip};
use super::{Balancer, Cluster, tools, wait};

/// Address of the test. All addresses are in TEST-NET-1 (RFC 5737).
pub(crate) const TEST_ADDRESS: &str = "192.0.2.1";

/// Packets are dropped by their receiver: a sender would get an error from its own kernel.
const FILTER: &str = "table ip test {
    set cut { type ipv4_addr; }
    chain input { type filter hook input priority 0; ip saddr @cut drop; }
    chain silence { type filter hook input priority 0; }
}";

/// A bridge in a new network namespace of the calling thread.
pub(crate) struct Network {
    hosts: Cell<u8>,
}

impl Network {
    pub(crate) fn enter() -> Network {
        namespace::enter();
        // Otherwise the bridge changes its hardware address when a host joins.
        ip("link add bridge address 02:00:00:00:00:01 up type bridge");
        ip(&format!("addr add {TEST_ADDRESS}/24 dev bridge"));
        Network { hosts: Cell::new(0) }
    }

    /// Connects a new host with the interface `eth0`.
    pub(crate) fn add_host(&self) -> Host {
        let number = 10 + self.hosts.replace(self.hosts.get() + 1);
        let mut host = Host::new();
        host.address = format!("192.0.2.{number}");
        let (address, hardware, pid) = (&host.address, host.hardware_address(), host.pid());
        ip(&format!(
            "link add port{number} master bridge up type veth peer name eth0 address {hardware} netns {pid}"
        ));
        host.run_ip(&format!("link set lo up\nlink set eth0 up\naddr add {address}/24 dev eth0"));
        host.run(&format!("nft '{FILTER}'"));
        host
    }
}

/// Another host: a network namespace that exists as long as the process in it.
pub(crate) struct Host {
    process: Child,
    /// Empty unless the host is part of a `Network`.
    pub(crate) address: String,
}

impl Host {
    /// Creates a host without interfaces.
    pub(crate) fn new() -> Host {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "unshare", "--net", "--", "sleep", "infinity"]);
        let host = Host { process: command.spawn().unwrap(), address: String::new() };
        let net = |id: &str| std::fs::read_link(format!("/proc/{id}/ns/net")).ok();
        let id = host.pid().to_string();
        wait::until_true("another namespace", || net(&id).is_some_and(|it| Some(it) != net("thread-self")));
        host
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Moves a network interface of the test to this host.
    pub(crate) fn add_interface(&self, interface: &str) {
        ip(&format!("link set {interface} netns {}", self.pid()));
    }

    /// Returns the beginning of a command that runs on this host.
    pub(crate) fn launcher(&self) -> Vec<String> {
        ["nsenter", "-t", &self.pid().to_string(), "-n", "--"].map(str::to_owned).to_vec()
    }

    /// Runs a shell command on this host and returns its output.
    pub(crate) fn run(&self, line: &str) -> String {
        let launcher = self.launcher();
        tools::run(Command::new(&launcher[0]).args(&launcher[1..]).args(["sh", "-ec", line])).succeeded().out
    }

    /// Runs `ip` on this host for each of these lines.
    fn run_ip(&self, lines: &str) {
        self.run(&format!("echo '{lines}' | ip -batch -"));
    }

    /// Drops the packets from another host to this one. Those in the other direction still arrive.
    pub(crate) fn drop_from(&self, sender: &Host) {
        self.run(&format!("nft add element ip test cut '{{ {} }}'", sender.address));
    }

    /// Drops the packets between two hosts.
    pub(crate) fn cut_from(&self, other: &Host) {
        self.drop_from(other);
        other.drop_from(self);
    }

    /// Drops the packets between a group and the other ones of these hosts.
    pub(crate) fn separate<'a>(group: &[&Host], hosts: impl Iterator<Item = &'a Host>) {
        for other in hosts.filter(|host| group.iter().all(|it| it.address != host.address)) {
            group.iter().for_each(|host| host.cut_from(other));
        }
    }

    /// Drops all packets from and to this host, as after a power failure. Its processes continue.
    pub(crate) fn silence(&self) {
        self.run("nft add rule ip test silence iifname eth0 drop");
        ip(&format!("link set {} nomaster", self.port()));
    }

    /// Reverts `silence`, and accepts the packets of all hosts again.
    pub(crate) fn reconnect(&self) {
        self.run("nft 'flush chain ip test silence; flush set ip test cut'");
        ip(&format!("link set {} master bridge", self.port()));
    }

    /// Returns the name of the host's port on the bridge.
    fn port(&self) -> String {
        format!("port{}", self.number())
    }

    fn hardware_address(&self) -> String {
        format!("02:00:00:00:01:{}", self.number())
    }

    fn number(&self) -> &str {
        self.address.rsplit('.').next().unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A primary, its standbys and pgbalancer, each on a host of its own. All servers use port 5432.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// Hosts of the servers, by node ID.
    pub(crate) servers: Vec<Host>,
    pub(crate) balancer_host: Host,
    network: Network,
}

impl Site {
    pub(crate) fn start(standbys: usize) -> Site {
        Site::start_with_version(standbys, None)
    }

    /// As `start`, with another major version of PostgreSQL than that of Debian.
    pub(crate) fn start_with_version(standbys: usize, version: Option<u32>) -> Site {
        let network = Network::enter();
        let servers: Vec<Host> = (0..=standbys).map(|_| network.add_host()).collect();
        let site = Site {
            cluster: Cluster::on_hosts(&servers, version),
            servers,
            balancer_host: network.add_host(),
            network,
        };
        site.fix_hardware_addresses(&[]);
        site
    }

    /// Connects hosts for further instances.
    pub(crate) fn add_hosts(&self, count: usize) -> Vec<Host> {
        let hosts: Vec<Host> = (0..count).map(|_| self.network.add_host()).collect();
        self.fix_hardware_addresses(&hosts);
        hosts
    }

    /// Without this, ARP would reveal a silent host after some seconds. Behind a router, nothing does.
    fn fix_hardware_addresses(&self, more: &[Host]) {
        let entry = |host: &Host| {
            format!("neigh replace {} lladdr {} dev eth0\n", host.address, host.hardware_address())
        };
        let entries: String = self.hosts().chain(more).map(entry).collect();
        self.hosts().chain(more).for_each(|host| host.run_ip(&entries));
    }

    fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.servers.iter().chain([&self.balancer_host])
    }

    /// Starts pgbalancer on its host, and waits until it knows the role of each node.
    pub(crate) fn start_balancer(&self, conf: Conf) -> Balancer {
        let mut balancer = Balancer::prepare(Program::under_test(), conf.set("listen_addresses", "'*'"));
        balancer.start_on(&self.balancer_host);
        balancer.wait_roles();
        balancer
    }

    /// Lets all packets arrive again.
    pub(crate) fn heal(&self) {
        self.hosts().for_each(Host::reconnect);
    }
}
