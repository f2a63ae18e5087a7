//! A real Patroni cluster with a real etcd. Members can be added, stopped and killed.
//!
//! Both programs have time limits of a few seconds, and must keep them while other tests load the machine. So they
//! never wait for the disk, and each runs in a session of its own: Linux distributes CPU time between sessions, and
//! each server process of PostgreSQL has one.

use std::fs::File;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::cluster::{ConnectTarget, shared, start_guard};
use super::{ports, process, tools, wait};

/// Scope of the cluster, below Patroni's default namespace.
pub(crate) const KEY_PATH: &str = "service/demo";

/// Shortest timing that Patroni accepts, so that the tests do not wait for long.
const SETTINGS: &str = "{ttl: 20, loop_wait: 1, retry_timeout: 3, maximum_lag_on_failover: 104857600, \
    postgresql: {use_pg_rewind: true, parameters: {fsync: 'off', max_connections: 100}}}";

/// Time limit for the start of a member, which copies a server.
const START_LIMIT: Duration = Duration::from_secs(180);

/// A Patroni process and its PostgreSQL server.
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) api_port: u16,
    agent: Child,
}

/// Members and etcd; all processes end with the test.
pub(crate) struct PatroniCluster {
    pub(crate) members: Vec<Member>,
    pub(crate) etcd_port: u16,
    etcd_peer_port: u16,
    etcd: Child,
    dir: PathBuf,
    /// The guard kills all processes when this lock is released.
    _lock: File,
    _lock_dir: tempfile::TempDir,
}

impl PatroniCluster {
    /// Starts etcd and this number of members, and waits until all replicas stream.
    pub(crate) fn start(count: usize) -> PatroniCluster {
        let mut cluster = PatroniCluster::without_members();
        (0..count).for_each(|_| cluster.add_member());
        cluster.wait_streaming();
        cluster
    }

    /// Starts only etcd.
    pub(crate) fn without_members() -> PatroniCluster {
        let dir = process::server_dir("patroni").keep();
        let lock_dir = tempfile::tempdir().unwrap();
        let lock_path = lock_dir.path().join("lock");
        let lock = File::create(&lock_path).unwrap();
        lock.lock_shared().unwrap();
        start_guard(&dir, &lock_path);
        let (etcd_port, etcd_peer_port) = (ports::free(), ports::free());
        let etcd = spawn_etcd(&dir, "127.0.0.1", etcd_port, etcd_peer_port);
        let members = Vec::new();
        PatroniCluster { members, etcd_port, etcd_peer_port, etcd, dir, _lock: lock, _lock_dir: lock_dir }
    }

    /// Starts another member, which copies the leader.
    pub(crate) fn add_member(&mut self) {
        self.add_member_with(self.etcd_port, "");
    }

    /// Starts a member that reaches etcd only through this port. `restapi`: further settings of its REST API.
    pub(crate) fn add_member_with(&mut self, etcd_port: u16, restapi: &str) {
        let name = format!("node{}", self.members.len());
        // `pgbalancer init` looks for standbys on the five ports after a server. An HTTP server there would let it wait.
        let [api_port, port, ..] = [(); 7].map(|()| ports::free());
        let home = self.dir.join(&name);
        std::fs::create_dir(&home).unwrap();
        process::give_to_server_user(&home);
        let data = home.join("data");
        let bin = &shared().nodes[0].bin;
        let text = format!(
            "scope: demo\nname: {name}\netcd3: {{hosts: '127.0.0.1:{etcd_port}', use_proxies: true}}\n\
             restapi: {{listen: '127.0.0.1:{api_port}', connect_address: '127.0.0.1:{api_port}', {restapi}}}\n\
             bootstrap: {{dcs: {SETTINGS}, initdb: [{{encoding: UTF8}}, {{locale: C.UTF-8}}, no-sync]}}\n\
             postgresql:\n  basebackup: [{{checkpoint: fast}}, no-sync]\n  listen: 127.0.0.1:{port}\n  pgpass: {}\n  connect_address: 127.0.0.1:{port}\n  data_dir: {}\n  bin_dir: {}\n  \
             parameters: {{unix_socket_directories: '{}'}}\n  \
             pg_hba: [host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]\n  \
             authentication: {{superuser: {{username: postgres}}, replication: {{username: repl}}}}\n",
            home.join("pgpass").display(),
            data.display(),
            bin.display(),
            home.display(),
        );
        process::write(&home.join("patroni.yml"), text);
        let agent = self.spawn_agent(&home);
        self.members.push(Member { name, port, api_port, agent });
    }

    fn spawn_agent(&self, home: &Path) -> Child {
        let mut command = process::as_server_user_with_access(Path::new("setsid"));
        spawn(command.arg(tools::installed("venv/bin/patroni")).arg("patroni.yml"), home)
    }

    /// Kills only the agent of a member. Its server runs on.
    pub(crate) fn kill_agent(&mut self, id: usize) {
        self.members[id].agent.kill().unwrap();
        self.members[id].agent.wait().unwrap();
    }

    /// Kills agent and server of a member at once, as if its host had failed.
    pub(crate) fn kill_host(&mut self, id: usize) {
        self.kill_agent(id);
        process::kill_all_in(&self.dir.join(&self.members[id].name).join("data"));
    }

    /// Starts the agent of a member again after `kill_host`.
    pub(crate) fn start_host(&mut self, id: usize) {
        let home = self.dir.join(&self.members[id].name);
        // If the server is not reaped, its PID appears to be in use.
        let _ = std::fs::remove_file(home.join("data/postmaster.pid"));
        let _ = std::fs::remove_file(home.join(format!(".s.PGSQL.{}.lock", self.members[id].port)));
        self.members[id].agent = self.spawn_agent(&home);
    }

    /// Changes settings of the cluster, given as JSON.
    pub(crate) fn configure(&self, settings: &str) {
        let url = format!("http://127.0.0.1:{}/config", self.members[self.leader()].api_port);
        ureq::patch(&url).send(settings).unwrap();
    }

    /// Sends a signal to agent and server of a member.
    pub(crate) fn signal_host(&self, id: usize, signal: Signal) {
        let server = process::processes_in(&self.dir.join(&self.members[id].name).join("data"));
        for pid in server.into_iter().chain([self.members[id].agent.id().cast_signed()]) {
            // A backend may have ended meanwhile.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Lets each commit wait for a replica, so that a failover loses none.
    pub(crate) fn replicate_synchronously(&self) {
        self.configure(r#"{"synchronous_mode": true}"#);
        wait::until_true("a synchronous replica", || {
            self.report().iter().any(|member| member["role"] == "sync_standby")
        });
    }

    /// Stops agent and server of a member in order.
    pub(crate) fn stop_member(&mut self, id: usize) {
        kill(Pid::from_raw(self.members[id].agent.id().cast_signed()), Signal::SIGTERM).unwrap();
        let data = self.dir.join(&self.members[id].name).join("data");
        wait::until_true("the server to stop", || process::processes_in(&data).is_empty());
        // After an outage of etcd, the agent does not always exit.
        self.kill_agent(id);
    }

    /// Stops a member as a reboot does: its agent has the time to give up the lead.
    pub(crate) fn shut_down_host(&mut self, id: usize) {
        let agent = &mut self.members[id].agent;
        kill(Pid::from_raw(agent.id().cast_signed()), Signal::SIGTERM).unwrap();
        wait::until("the end of the agent", wait::LIMIT, || agent.try_wait().unwrap());
    }

    pub(crate) fn kill_etcd(&mut self) {
        self.etcd.kill().unwrap();
        self.etcd.wait().unwrap();
    }

    pub(crate) fn start_etcd(&mut self) {
        self.etcd = spawn_etcd(&self.dir, "127.0.0.1", self.etcd_port, self.etcd_peer_port);
    }

    /// Returns the members as the first agent reports them that answers.
    pub(crate) fn report(&self) -> Vec<Value> {
        let ask = |member: &Member| {
            let url = format!("http://127.0.0.1:{}/cluster", member.api_port);
            let request = ureq::get(&url).config().timeout_global(Some(Duration::from_secs(2))).build();
            let text = request.call().ok()?.body_mut().read_to_string().ok()?;
            serde_json::from_str::<Value>(&text).ok()?["members"].as_array().cloned()
        };
        self.members.iter().find_map(ask).unwrap_or_default()
    }

    /// Waits until there is a leader, and all other members stream from it.
    pub(crate) fn wait_streaming(&self) {
        wait::until("all members to stream", START_LIMIT, || {
            let members = self.report();
            let count = |key: &str, word: &str| members.iter().filter(|member| member[key] == word).count();
            (count("role", "leader") == 1 && count("state", "streaming") + 1 == self.members.len())
                .then_some(())
        });
    }

    /// Returns the number of the leader.
    pub(crate) fn leader(&self) -> usize {
        wait::until("a leader", START_LIMIT, || {
            let leader = self.report().into_iter().find(|member| member["role"] == "leader")?;
            self.members.iter().position(|member| leader["name"] == member.name.as_str())
        })
    }

    /// Makes another member the leader, and waits until that is done.
    pub(crate) fn switch_over(&self, to: usize) {
        let (leader, candidate) = (&self.members[self.leader()], &self.members[to].name);
        let url = format!("http://127.0.0.1:{}/switchover", leader.api_port);
        let body = serde_json::json!({ "leader": leader.name, "candidate": candidate }).to_string();
        let answer = ureq::post(&url).send(body).unwrap().body_mut().read_to_string().unwrap();
        assert!(answer.contains("Successfully switched over"), "{answer}");
    }

    /// Returns the target for direct connections to a member.
    pub(crate) fn target(&self, id: usize) -> ConnectTarget {
        ConnectTarget {
            host: "127.0.0.1".to_owned(),
            port: self.members[id].port,
            user: "postgres".to_owned(),
            database: "postgres".to_owned(),
        }
    }

    /// Returns the addresses of all REST APIs.
    pub(crate) fn api_addresses(&self) -> String {
        let addresses = self.members.iter().map(|member| format!("127.0.0.1:{}", member.api_port));
        addresses.collect::<Vec<_>>().join(", ")
    }
}

impl Drop for PatroniCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for member in &self.members {
                let log =
                    std::fs::read_to_string(self.dir.join(&member.name).join("log")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let end = lines[lines.len().saturating_sub(10)..].join("\n");
                eprintln!("---- the end of the log of {}\n{end}\n----", member.name);
            }
        }
        (0..self.members.len()).for_each(|id| {
            let _ = self.members[id].agent.kill();
            let _ = self.members[id].agent.wait();
        });
        let _ = self.etcd.kill();
        let _ = self.etcd.wait();
    }
}

/// Starts etcd, which listens for clients on this address.
pub(crate) fn spawn_etcd(dir: &Path, host: &str, port: u16, peer_port: u16) -> Child {
    spawn_etcd_with_tls(dir, host, port, peer_port, &[])
}

/// Starts etcd with these options for TLS; without any it serves HTTP.
pub(crate) fn spawn_etcd_with_tls(
    dir: &Path,
    host: &str,
    port: u16,
    peer_port: u16,
    tls: &[String],
) -> Child {
    let scheme = if tls.is_empty() { "http" } else { "https" };
    super::tier::require_interop();
    let home = dir.join("node-etcd");
    std::fs::create_dir_all(&home).unwrap();
    process::give_to_server_user(&home);
    let (client, peer) = (format!("{scheme}://{host}:{port}"), format!("http://127.0.0.1:{peer_port}"));
    let mut command = process::as_server_user(Path::new("setsid"));
    command.args(["etcd", "--unsafe-no-fsync"]).args(tls);
    command.args(["--data-dir", "data", "--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("default={peer}")]);
    let child = spawn(&mut command, &home);
    wait::until_true("etcd to listen", || TcpStream::connect((host, port)).is_ok());
    child
}

/// Starts a program in its directory, where its log is.
pub(super) fn spawn(command: &mut Command, home: &Path) -> Child {
    let log = File::options().create(true).append(true).open(home.join("log")).unwrap();
    command
        .current_dir(home)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap()
}
