//! PostgreSQL clusters. The tests of a run share a primary with two standbys, and each has its own database
//! there. A test that stops or slows down a node starts a private cluster.
//!
//! `scripts/cluster` creates the clusters. Every test process holds a shared lock on a file while it runs. A
//! guard process stops the servers when the file is no longer locked, so that no server is left after a
//! panic, after `kill -9`, or with a test runner that starts a process per test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};

use super::certs::Authority;
use super::client::Client;
use super::network::Host;
use super::node_log::NodeLog;
use super::{databases, ports, tier, tools, wait};

const STANDBYS: usize = 2;

/// Each password is the user name with the suffix `_secret`; `HBA` has the authentication methods.
const ROLES: &str = "
    CREATE ROLE alice LOGIN; CREATE ROLE bob LOGIN;
    SET password_encryption = 'md5'; CREATE ROLE md5_user LOGIN PASSWORD 'md5_user_secret';
    SET password_encryption = 'scram-sha-256'; CREATE ROLE scram_user LOGIN PASSWORD 'scram_user_secret';
    CREATE ROLE password_user LOGIN PASSWORD 'password_user_secret';";

const HBA: &str = "local all all trust
host replication all all trust
host all md5_user all md5
host all scram_user all scram-sha-256
host all password_user all password
host all all all trust
";

/// The files of the servers are in memory. Each start of a server also clears its WAL buffers and lock tables.
const SETTINGS: &str = "wal_keep_size = 192MB
max_wal_size = 192MB
wal_buffers = 512kB
max_pred_locks_per_transaction = 10";

/// PostgreSQL versions for tests that lose and recover whole clusters, besides Debian's version. The oldest
/// and the newest supported one, or those in PGBALANCER_SERVERS ("14 16").
pub(crate) fn other_versions() -> Vec<u32> {
    let named = std::env::var("PGBALANCER_SERVERS").unwrap_or("13 19".to_owned());
    named.split_whitespace().map(|version| version.parse().expect("a major version")).collect()
}

pub(crate) struct Node {
    pub(crate) id: usize,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Beginning of a command that runs on the host of the server; empty for the host of the test.
    pub(super) launcher: Vec<String>,
    pub(crate) log: NodeLog,
    pub(super) dir: PathBuf,
    /// Directory of the server's programs.
    pub(crate) bin: PathBuf,
    /// The connection of `Cluster::administer`.
    admin: Mutex<Option<Client>>,
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    _user: File,
    /// Directory of the lock file of a private cluster.
    private: Option<tempfile::TempDir>,
}

/// Target of a client connection: a PostgreSQL server, or the program under test.
#[derive(Clone)]
pub(crate) struct ConnectTarget {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) user: String,
    pub(crate) database: String,
}

impl ConnectTarget {
    pub(crate) fn with_user(&self, user: &str) -> ConnectTarget {
        ConnectTarget { user: user.to_owned(), ..self.clone() }
    }

    pub(crate) fn with_database(&self, database: &str) -> ConnectTarget {
        ConnectTarget { database: database.to_owned(), ..self.clone() }
    }
}

/// Returns the cluster of this test run. The first caller starts it.
pub(crate) fn shared() -> &'static Cluster {
    static SHARED: OnceLock<Cluster> = OnceLock::new();
    SHARED.get_or_init(|| join_or_start(Path::new(env!("CARGO_TARGET_TMPDIR")), None, &Layout::USUAL))
}

/// Returns a second cluster of this test run, whose servers offer TLS and log each login.
pub(crate) fn shared_with_tls() -> &'static Cluster {
    static SHARED: OnceLock<Cluster> = OnceLock::new();
    let layout = Layout { has_tls: true, ..Layout::USUAL };
    SHARED.get_or_init(|| join_or_start(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("tls"), None, &layout))
}

/// The servers of a new cluster.
struct Layout<'a> {
    /// Major version of PostgreSQL, unless it is that of Debian.
    version: Option<u32>,
    standbys: usize,
    /// A host for each server. Without hosts, the servers use free ports on the host of the test.
    hosts: &'a [Host],
    has_tls: bool,
}

impl Layout<'_> {
    const USUAL: Layout<'static> = Layout { version: None, standbys: STANDBYS, hosts: &[], has_tls: false };
}

impl Cluster {
    /// Starts a cluster for one test.
    pub(crate) fn private() -> Cluster {
        Cluster::private_with_version(None)
    }

    /// As `private`, with another major version of PostgreSQL, which scripts/need has installed.
    pub(crate) fn private_with_version(version: Option<u32>) -> Cluster {
        Cluster::private_with_standbys(version, STANDBYS)
    }

    /// Starts a primary without standbys for one test.
    pub(crate) fn without_standbys() -> Cluster {
        Cluster::private_with_standbys(None, 0)
    }

    /// Starts a primary with this number of standbys for one test.
    pub(crate) fn private_with_standbys(version: Option<u32>, standbys: usize) -> Cluster {
        Cluster::start_private(&Layout { version, standbys, ..Layout::USUAL })
    }

    /// Starts a primary on the first host and a standby on each other one, all on port 5432.
    pub(crate) fn on_hosts(hosts: &[Host], version: Option<u32>) -> Cluster {
        Cluster::start_private(&Layout { version, standbys: hosts.len() - 1, hosts, has_tls: false })
    }

    fn start_private(layout: &Layout) -> Cluster {
        tier::require_hosts();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        join_or_start(&path, Some(dir), layout)
    }

    /// True if other tests use it, too.
    pub(super) fn is_shared(&self) -> bool {
        self.private.is_none()
    }

    pub(crate) fn primary(&self) -> &Node {
        &self.nodes[0]
    }

    pub(crate) fn standbys(&self) -> &[Node] {
        &self.nodes[1..]
    }

    /// Returns the target for direct connections to a node.
    pub(crate) fn target(&self, node: usize, database: &str) -> ConnectTarget {
        ConnectTarget {
            host: self.nodes[node].host.clone(),
            port: self.nodes[node].port,
            user: "postgres".to_owned(),
            database: database.to_owned(),
        }
    }

    /// Returns the targets for direct connections to the database `postgres`, by node ID.
    pub(crate) fn targets(&self) -> Vec<ConnectTarget> {
        self.nodes.iter().map(|node| self.target(node.id, "postgres")).collect()
    }

    /// Creates a database and waits until every node has it.
    pub(crate) fn database(&self, topic: &str) -> String {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("{topic}_{}_{number}", std::process::id());
        self.primary().assert_running();
        // Other tests may be connected to template1, which cannot be copied then.
        self.administer(0, |client| {
            // Since version 15, the default writes each page to the WAL, which takes three times as long.
            let is_old = ["13", "14"].iter().any(|it| client.parameters["server_version"].starts_with(it));
            let strategy = if is_old { "" } else { "STRATEGY FILE_COPY" };
            client.query(&format!("CREATE DATABASE {name} TEMPLATE template0 {strategy}")).succeeded();
        });
        if self.is_shared() {
            databases::drop_at_end(self.target(0, &name));
        }
        self.catch_up();
        name
    }

    /// Runs statements directly on the primary, and waits until the standbys have replayed them.
    pub(crate) fn prepare(&self, database: &str, sql: &str) {
        self.on_primary(database, sql);
        self.catch_up();
    }

    pub(crate) fn on_primary(&self, database: &str, sql: &str) -> String {
        self.on_node(0, database, sql)
    }

    /// Returns the first value of the first row, or an empty string.
    pub(crate) fn on_node(&self, node: usize, database: &str, sql: &str) -> String {
        let mut client = Client::connect(&self.target(node, database));
        client.query(sql).succeeded().value().unwrap_or_default()
    }

    /// Waits until every standby has replayed all WAL that the primary has written so far.
    pub(crate) fn catch_up(&self) {
        let written = self.administer(0, |client| client.query_value("SELECT pg_current_wal_flush_lsn()"));
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        for node in self.standbys() {
            self.administer(node.id, |client| {
                wait::until_true("a standby to catch up", || {
                    client.query(&replayed).value().as_deref() == Some("t")
                });
            });
        }
    }

    /// Calls `work` with a connection to the database `postgres` of a node.
    ///
    /// A login costs a server as much as 50 queries, so a shared cluster keeps the connection. A private cluster does not: its
    /// test may count connections or stop the server.
    fn administer<T>(&self, node: usize, work: impl FnOnce(&mut Client) -> T) -> T {
        let admin = &self.nodes[node].admin;
        let kept = admin.lock().unwrap().take();
        let mut client = kept.unwrap_or_else(|| Client::connect(&self.target(node, "postgres")));
        let result = work(&mut client);
        *admin.lock().unwrap() = self.is_shared().then_some(client);
        result
    }

    /// Logs in to template0 on each node. The first login to a database writes its `pg_internal.init`, which is slow. Copies
    /// of the template now inherit that file.
    fn warm_template(&self) {
        self.prepare("postgres", "ALTER DATABASE template0 ALLOW_CONNECTIONS true");
        self.nodes.iter().for_each(|node| Client::connect(&self.target(node.id, "template0")).terminate());
        self.prepare("postgres", "ALTER DATABASE template0 ALLOW_CONNECTIONS false");
    }

    /// Returns the node with this port.
    pub(crate) fn node_of_port(&self, port: &str) -> usize {
        self.nodes.iter().find(|node| node.port.to_string() == port).expect("a port of the cluster").id
    }
}

/// Returns the cluster that belongs to the lock file in `dir`; starts it if it does not run.
fn join_or_start(dir: &Path, private: Option<tempfile::TempDir>, layout: &Layout) -> Cluster {
    std::fs::create_dir_all(dir).unwrap();
    let lock_path = dir.join("cluster.lock");
    let ready_path = dir.join("cluster.lock.ready");

    // The first process starts the cluster, the others wait here.
    let starting = File::create(dir.join("cluster.starting")).unwrap();
    starting.lock().unwrap();
    let user = File::options().create(true).append(true).open(&lock_path).unwrap();
    user.lock_shared().unwrap();

    if let Some(nodes) =
        std::fs::read_to_string(&ready_path).ok().and_then(|at| running_nodes(Path::new(at.trim()), &[]))
    {
        return Cluster { nodes, _user: user, private };
    }
    let servers = start(dir, layout);
    start_guard(&servers, &lock_path);
    let nodes = running_nodes(&servers, layout.hosts).expect("the servers that were just started");
    let cluster = Cluster { nodes, _user: user, private };
    cluster.prepare("postgres", ROLES);
    if cluster.is_shared() {
        cluster.warm_template();
    }
    if layout.has_tls {
        for node in &cluster.nodes {
            cluster.on_node(node.id, "postgres", "ALTER SYSTEM SET log_connections = on");
        }
        // The servers keep the certificate in memory.
        Authority::new().secure(&cluster);
    }
    std::fs::write(&ready_path, servers.to_str().unwrap()).unwrap();
    cluster
}

fn start(dir: &Path, &Layout { version, standbys, hosts, .. }: &Layout) -> PathBuf {
    let servers = tempfile::Builder::new()
        .prefix("pgbalancer-test.")
        .tempdir_in(super::process::scratch_dir())
        .unwrap()
        .keep();
    let hba = dir.join("cluster.hba");
    std::fs::write(&hba, HBA).unwrap();
    let mut script = script();
    if let Some(version) = version {
        script.env("PGBIN", tools::installed(&format!("postgres/{version}/bin"))).env("SETTINGS", SETTINGS);
    } else {
        // The installed server may be PostgreSQL 13, which stores passwords as MD5 hashes by default.
        script.env("SETTINGS", format!("{SETTINGS}\npassword_encryption = 'scram-sha-256'"));
    }
    let port = |_| if hosts.is_empty() { ports::free().to_string() } else { "5432".to_owned() };
    let ports: Vec<String> = (0..=standbys).map(port).collect();
    let hosts: Vec<String> = hosts.iter().map(|host| format!("{}@{}", host.address, host.pid())).collect();
    let output = script
        .env("PORTS", ports.join(" "))
        .env("HOSTS", hosts.join(" "))
        .arg("up")
        .arg(&servers)
        .arg(standbys.to_string())
        .arg(&hba)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.status.success(), "scripts/cluster up: {}", String::from_utf8_lossy(&output.stderr));
    servers
}

/// Starts the guard process. It outlives this process by seconds, so it must not inherit a pipe that another
/// program reads to its end.
#[expect(clippy::zombie_processes, reason = "the guard outlives this process")]
pub(super) fn start_guard(servers: &Path, lock: &Path) {
    let mut guard = script();
    guard.arg("guard").arg(servers).arg(lock);
    guard.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    guard.spawn().expect("the guard of the cluster");
}

/// Returns the script in a new session, so that Ctrl-C on the test run does not interrupt it.
fn script() -> Command {
    let mut command = Command::new("setsid");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/cluster"));
    command
}

/// Returns the nodes of the cluster in `dir` if it runs. After a power failure the file exists without
/// servers.
fn running_nodes(dir: &Path, hosts: &[Host]) -> Option<Vec<Node>> {
    let text = std::fs::read_to_string(dir.join("nodes")).ok()?;
    let bin = PathBuf::from(std::fs::read_to_string(dir.join("bin")).ok()?.trim_end());
    let node = |line: &str| {
        let (id, port) = line.split_once(' ')?;
        let (id, port): (usize, u16) = (id.parse().ok()?, port.parse().ok()?);
        let host = hosts.get(id).map_or("127.0.0.1", |host| &host.address).to_owned();
        let node = Node {
            id,
            host,
            port,
            launcher: hosts.get(id).map(Host::launcher).unwrap_or_default(),
            log: NodeLog::new(dir.join(format!("node{id}.log"))),
            dir: dir.to_owned(),
            bin: bin.clone(),
            admin: Mutex::default(),
        };
        // The PID may belong to another process by now.
        let directory = std::fs::read_link(format!("/proc/{}/cwd", node.postmaster_pid()?)).ok()?;
        (directory == node.data().canonicalize().ok()?).then_some(node)
    };
    text.lines().map(node).collect()
}
