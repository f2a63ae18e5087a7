//! Runs a test in its own network and mount namespaces, where it can drop packets and fill disks. Needs root.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::cluster::Node;
use super::{process, tier, tools};

/// Moves the calling thread, and the threads and processes that it starts later, to new namespaces. The shared cluster
/// cannot be reached from there.
#[track_caller]
pub(crate) fn enter() {
    tier::require_root();
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("the privilege to create namespaces");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    ip("link set lo up");
    // The rules of the tests must come before the rule that finds local addresses.
    ip("rule add pref 100 lookup local");
    ip("rule del pref 0");
}

/// Runs `ip` with these arguments, and returns its output.
pub(crate) fn ip(arguments: &str) -> String {
    tools::run(Command::new("ip").args(arguments.split_whitespace())).succeeded().out
}

/// Drops all packets from this address, without ICMP errors.
pub(crate) fn cut_off(address: &str) {
    ip(&format!("rule add pref 50 from {address} blackhole"));
}

/// Refuses new TCP connections to a port. The open ones continue.
pub(crate) fn refuse_new_connections(port: u16) {
    let rules = format!(
        "add table ip refusal; add chain ip refusal input {{ type filter hook input priority 0; }}; \
         add rule ip refusal input tcp dport {port} tcp flags syn reject with tcp reset"
    );
    tools::run(Command::new("nft").arg(rules)).succeeded();
}

/// Redirects all DNS queries to the returned socket. They remain unanswered unless the caller responds.
pub(crate) fn capture_dns_queries() -> (tempfile::TempDir, UdpSocket) {
    let socket = UdpSocket::bind("127.0.0.1:53").unwrap();
    let dir = process::server_dir("names");
    let file = dir.path().join("resolv.conf");
    process::write(&file, "nameserver 127.0.0.1\n");
    tools::run(Command::new("mount").arg("--bind").arg(&file).arg("/etc/resolv.conf")).succeeded();
    (dir, socket)
}

/// The file `/etc/hosts` of a test.
pub(crate) struct HostsFile(tempfile::TempDir);

impl HostsFile {
    /// Creates the file with one more host.
    pub(crate) fn mount(name: &str, address: &str) -> HostsFile {
        let hosts = HostsFile(process::server_dir("hosts"));
        hosts.set(name, address);
        tools::run(Command::new("mount").arg("--bind").arg(hosts.path()).arg("/etc/hosts")).succeeded();
        hosts
    }

    /// Gives the host another address.
    pub(crate) fn set(&self, name: &str, address: &str) {
        process::write(&self.path(), format!("127.0.0.1 localhost\n{address} {name}\n"));
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("hosts")
    }
}

/// Mounts a file system of this size at a directory, with the current content of the directory.
pub(crate) fn small_disk(directory: &Path, size: &str) {
    let script = r#"
        owner=$(stat -c %U:%G "$1") && mv "$1" "$1.before" && mkdir -m 700 "$1" &&
        mount -t tmpfs -o "size=$2,mode=700" none "$1" && chown "$owner" "$1" &&
        cp -a "$1.before/." "$1" && rm -r "$1.before""#;
    tools::run(Command::new("sh").args(["-ec", script, "sh"]).arg(directory).arg(size)).succeeded();
}

impl Node {
    /// Restarts the server so that it listens on all addresses.
    pub(crate) fn listen_everywhere(&self) {
        self.restart_with("listen_addresses = '*'\n");
    }

    /// Restarts the server with more lines in postgresql.conf.
    pub(crate) fn restart_with(&self, lines: &str) {
        self.stop();
        let conf = self.data().join("postgresql.conf");
        let text = format!("{}\n{lines}", std::fs::read_to_string(&conf).unwrap());
        super::process::write(&conf, text);
        self.start();
    }
}
