//! Controls the servers of a private cluster: kill, start, promote, rebuild.
//! Only for `Cluster::private`, as other tests of a run need the shared cluster.

use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;

use super::cluster::{Cluster, Node};
use super::process::{self, as_server_user, is_alive};
use super::{Client, tools, wait};

impl Node {
    /// Returns the data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join(format!("node{}", self.id))
    }

    /// Returns the PID of the postmaster, if it runs.
    pub(crate) fn postmaster_pid(&self) -> Option<i32> {
        let text = std::fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        text.lines().next()?.trim().parse().ok().filter(|pid| is_alive(*pid))
    }

    /// Panics if the server has ended, and tells why it may have.
    pub(super) fn assert_running(&self) {
        if self.postmaster_pid().is_none() {
            let free = statvfs(&self.dir).map(|disk| (disk.blocks_available() * disk.fragment_size()) >> 20);
            let end = self.end_of_log();
            panic!("node {} has ended. Free MiB on its disk: {free:?}. End of its log:\n{end}", self.id);
        }
    }

    fn end_of_log(&self) -> String {
        let log = self.log.text();
        log[log.ceil_char_boundary(log.len().saturating_sub(2000))..].to_owned()
    }

    /// Kills the server and all its processes at once, as in a power failure.
    pub(crate) fn kill(&self) {
        let segment = self.shared_memory();
        process::kill_all_in(&self.data());
        // If the process is not reaped, its PID appears to be in use.
        let _ = std::fs::remove_file(self.data().join("postmaster.pid"));
        let _ = std::fs::remove_file(self.dir.join(format!(".s.PGSQL.{}.lock", self.port)));
        // The number of segments is limited, and unlike in a real power failure they remain.
        if let Some(id) = segment {
            tools::run(as_server_user(Path::new("ipcrm")).args(["-m", &id]));
        }
    }

    /// Returns the System V segment that prevents a second server: the second number in the seventh line.
    fn shared_memory(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        text.lines().nth(6)?.split_whitespace().nth(1).map(str::to_owned)
    }

    /// Stops all processes of the server, so that it hangs as with a dead disk or a cut cable. `resume`
    /// reverts it.
    pub(crate) fn freeze(&self) {
        self.signal_all(Signal::SIGSTOP);
    }

    pub(crate) fn resume(&self) {
        self.signal_all(Signal::SIGCONT);
    }

    fn signal_all(&self, signal: Signal) {
        process::signal_with_children(self.postmaster_pid().expect("a running server"), signal);
    }

    /// Starts the server on its existing data, and waits until it accepts connections.
    pub(crate) fn start(&self) {
        self.start_with(&[]);
    }

    /// As `start`, with further options of `pg_ctl`.
    pub(crate) fn start_with(&self, options: &[&str]) {
        self.start_in(&[], options);
    }

    fn start_in(&self, environment: &[&str], options: &[&str]) {
        let log = self.dir.join(format!("node{}.log", self.id));
        self.pg_ctl_in(
            environment,
            &[&["start", "-w", "-t", "60", "-l", log.to_str().unwrap()], options].concat(),
        );
    }

    /// Restarts the server with a clock that is wrong by an offset such as `-2s`.
    pub(crate) fn restart_with_clock(&self, offset: &str) {
        self.stop();
        let library = "LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1";
        self.start_in(&[library, &format!("FAKETIME={offset}")], &[]);
    }

    /// Runs `pg_ctl stop -m fast`.
    pub(crate) fn stop(&self) {
        self.pg_ctl(&["stop", "-w", "-m", "fast"]);
    }

    /// Runs `pg_ctl stop -m smart`, which waits until all clients have disconnected.
    pub(crate) fn stop_smartly(&self) {
        self.pg_ctl(&["stop", "-w", "-m", "smart"]);
    }

    /// Promotes the standby.
    pub(crate) fn promote(&self) {
        self.pg_ctl(&["promote", "-w"]);
    }

    /// Stops this primary, promotes its standby `successor`, and starts again as the standby of that one, as Patroni does.
    pub(crate) fn hand_over_to(&self, successor: &Node) {
        self.stop();
        successor.promote();
        self.start_as_standby_of(successor);
    }

    /// Starts this stopped primary as a standby.
    pub(crate) fn start_as_standby_of(&self, successor: &Node) {
        let source = format!(
            "primary_conninfo = 'host={} port={} user=postgres application_name=node{}'\n",
            successor.host, successor.port, self.id
        );
        let conf = self.data().join("postgresql.auto.conf");
        process::write(&conf, std::fs::read_to_string(&conf).unwrap() + &source);
        process::write(&self.data().join("standby.signal"), "");
        self.start();
    }

    fn pg_ctl(&self, arguments: &[&str]) {
        self.pg_ctl_in(&[], arguments);
    }

    fn pg_ctl_in(&self, environment: &[&str], arguments: &[&str]) {
        // libpq looks for certificates in the home directory, and fails on one that it may not read.
        let mut command = as_server_user(Path::new("env"));
        command.arg(format!("HOME={}", self.dir.display())).args(environment).arg(self.bin.join("pg_ctl"));
        command.arg("-p").arg(self.bin.join("postgres"));
        command.arg("-D").arg(self.data()).arg("-s").args(arguments);
        let output = tools::run(&mut process::launched_by(&self.launcher, command));
        assert!(output.ok, "{}End of the log of node {}:\n{}", output.err, self.id, self.end_of_log());
    }

    /// Rebuilds the data directory as a standby of `primary`, and starts the server. `name`: its
    /// `application_name` without the node ID.
    pub(crate) fn rebuild_as_standby(&self, primary: &Node, name: &str) {
        self.kill();
        std::fs::remove_dir_all(self.data()).unwrap();
        let from = format!(
            "host={} port={} user=postgres application_name={name}{}",
            primary.host, primary.port, self.id
        );
        let mut command = as_server_user(&tools::pg_bin().join("pg_basebackup"));
        command.arg("-D").arg(self.data()).args([
            "-R",
            "-c",
            "fast",
            "-X",
            "stream",
            "--no-sync",
            "-d",
            &from,
        ]);
        tools::run(&mut command).succeeded();
        let conf = self.data().join("postgresql.conf");
        let text = std::fs::read_to_string(&conf).unwrap() + &format!("\nport = {}\n", self.port);
        process::write(&conf, text);
        self.start();
    }
}

impl Cluster {
    /// Waits until this number of standbys streams from a node.
    pub(crate) fn wait_streaming(&self, primary: usize, standbys: usize) {
        let mut client = Client::connect(&self.target(primary, "postgres"));
        let states = "SELECT string_agg(state, ' ') FROM pg_stat_replication";
        let expected = vec!["streaming"; standbys].join(" ");
        wait::until_equal(expected, || client.query(states).succeeded().value().unwrap_or_default());
    }
}
