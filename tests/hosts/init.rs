//! `pgbalancer init` writes a configuration that works at the first start.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::Program;
use crate::harness::certs::Authority;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Cluster, ConnectTarget, ports, process, shared, wait};

/// The servers ask this role for a password.
const USER: &str = "scram_user";
const PASSWORD: &str = "scram_user_secret";

const FILES: [&str; 5] = ["pgbalancer.conf", "pool_hba.conf", "pool_passwd", "pcp.conf", "pcppass"];

struct Site {
    dir: tempfile::TempDir,
    program: PathBuf,
}

impl Site {
    fn new() -> Site {
        let dir = process::server_dir("init");
        let Program::Pgbalancer(program) = Program::under_test() else {
            panic!("the command is one of this program")
        };
        let program = process::accessible_copy(&program, dir.path());
        Site { dir, program }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("pgb").join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    fn init(&self, password: &str, arguments: &[&str]) -> CommandOutput {
        let mut command = process::as_server_user(&self.program);
        command.arg("-f").arg(self.path("pgbalancer.conf")).args(["init", "-U", USER]).args(arguments);
        // No password file of the developer.
        command.env("HOME", self.dir.path()).env("PGPASSWORD", password).stdin(Stdio::null());
        tools::run(&mut command)
    }

    /// Checks that the command fails with this message, and writes nothing.
    fn assert_refused(&self, password: &str, arguments: &[&str], why: &str) {
        let ran = self.init(password, arguments);
        assert!(!ran.ok && ran.err.contains(why), "{arguments:?}: {}", ran.err);
        assert!(!self.path("").exists(), "{arguments:?}");
    }
}

fn address(cluster: &Cluster, node: usize) -> String {
    format!("127.0.0.1:{}", cluster.nodes[node].port)
}

fn grant(cluster: &Cluster) {
    let print = ["init", "--print-sql", "-U", "scram_user"];
    let sql =
        tools::run(std::process::Command::new(env!("CARGO_BIN_EXE_pgbalancer")).args(print)).succeeded().out;
    cluster.prepare("postgres", &format!("{sql} GRANT CREATE ON SCHEMA public TO md5_user"));
}

/// The program in the foreground, killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id() as i32), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

#[test]
fn init_writes_a_configuration_that_works() {
    let cluster = Cluster::private();
    grant(&cluster);
    let site = Site::new();
    let ran = site.init(PASSWORD, &["--primary", &address(&cluster, 0)]);
    assert!(ran.ok, "{}", ran.err);
    assert!(
        ran.err.contains("pgbalancer.conf is valid") && ran.err.contains("psql -h localhost"),
        "{}",
        ran.err
    );
    for name in FILES {
        let mode = std::fs::metadata(site.path(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{name}");
    }
    // Other tests look for free ports, too.
    let mut text = site.read("pgbalancer.conf");
    let (port, rest_port) = (ports::free(), ports::free());
    for (name, port) in [("port", port), ("pcp_port", ports::free()), ("rest_api_port", rest_port)] {
        text.push_str(&format!("{name} = {port}\n"));
    }
    text.push_str(&format!(
        "unix_socket_directories = '{0}'\npcp_socket_dir = '{0}'\n",
        site.dir.path().display()
    ));
    process::write(&site.path("pgbalancer.conf"), text);
    let log = std::fs::File::create(site.dir.path().join("log")).unwrap();
    let mut command = process::as_server_user(&site.program);
    command.arg("-f").arg(site.path("pgbalancer.conf")).arg("-n").stdin(Stdio::null()).stderr(log);
    let _running = Running(command.spawn().unwrap());
    let target = ConnectTarget {
        host: "127.0.0.1".to_owned(),
        port,
        user: USER.to_owned(),
        database: "postgres".to_owned(),
    };
    let psql = |sql: &str| {
        let ran = tools::run(
            tools::psql(&target.with_user("md5_user")).args(["-c", sql]).env("PGPASSWORD", "md5_user_secret"),
        );
        ran.ok.then_some(ran.out)
    };
    wait::until("the first write", wait::LIMIT, || psql("CREATE TABLE t AS SELECT 1 AS n"));
    assert_eq!(psql("INSERT INTO t VALUES (2)").as_deref(), Some("INSERT 0 1\n"));
    assert_eq!(psql("SELECT count(*) FROM t").as_deref(), Some("2\n"));
    let own = tools::run(tools::psql(&target).args(["-c", "SELECT 1"]).env("PGPASSWORD", PASSWORD));
    assert!(!own.ok && own.err.contains("reject"), "the user of the checks is no client: {}", own.err);
    let mut unseen: Vec<String> = cluster.nodes.iter().map(|node| format!("{}\n", node.port)).collect();
    wait::until_true("a read on each node", || {
        let port = psql("SELECT inet_server_port()").unwrap();
        unseen.retain(|other| *other != port);
        unseen.is_empty()
    });
    let nodes = psql("SHOW POOL_NODES").unwrap();
    let count = |role: &str| nodes.lines().filter(|line| line.contains(role)).count();
    assert_eq!((count("|primary|"), count("|standby|")), (1, 2), "{nodes}");
    assert_only_owners_are_operators(&site, rest_port);
}

fn assert_only_owners_are_operators(site: &Site, port: u16) {
    let bctl = |user: &str, arguments: &[&str]| {
        let user = nix::unistd::User::from_name(user).unwrap().unwrap();
        let mut command = std::process::Command::new(&site.program);
        command.arg0("bctl").uid(user.uid.as_raw()).gid(user.gid.as_raw()).env_clear();
        command.env("BCTL_PORT", port.to_string()).args(arguments).output().unwrap().status.code().unwrap()
    };
    std::fs::set_permissions(site.dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    assert_eq!(["root", "postgres", "nobody"].map(|user| bctl(user, &["reload"])), [0, 0, 3]);
    let socket = format!("unix:{}/.s.PGREST.{port}", site.dir.path().display());
    assert_eq!(["status", "reload"].map(|command| bctl("nobody", &["-H", &socket, command])), [0, 3]);
}

#[test]
fn init_explains_a_wrong_server_or_login() {
    let cluster = shared();
    let site = Site::new();
    let (primary, standby) = (address(cluster, 0), address(cluster, 1));
    let unused = format!("127.0.0.1:{}", ports::free());
    site.assert_refused(PASSWORD, &[], "the primary is missing");
    site.assert_refused(PASSWORD, &["--primary", &unused], "Check the host name and the port");
    site.assert_refused(PASSWORD, &["--primary", "no-such-host.invalid"], "could not resolve host");
    site.assert_refused("wrong", &["--primary", &primary], "password authentication failed");
    site.assert_refused("", &["--primary", &primary], "Set PGPASSWORD");
    let cleartext = ["-U", "password_user", "--primary", &primary];
    site.assert_refused("password_user_secret", &cleartext, "PGREQUIREAUTH");
    let advice = format!("use --primary {primary}");
    site.assert_refused("", &["-U", "postgres", "--primary", &standby], &advice);
    site.assert_refused("", &["-U", "alice", "--primary", &primary], "GRANT pg_monitor TO \"alice\"");
}

#[test]
fn init_writes_the_strictest_sslmode_that_works() {
    let (cluster, authority, site) = (Cluster::without_standbys(), Authority::new(), Site::new());
    authority.secure(&cluster);
    let expect = |host: &str, mode: &str| {
        let primary = format!("{host}:{}", cluster.primary().port);
        let ran = site.init("", &["-U", "postgres", "--force", "--primary", &primary]).succeeded();
        assert!(ran.err.contains("all addresses without TLS"), "{}", ran.err);
        let text = site.read("pgbalancer.conf");
        assert!(text.contains(&format!("backend_sslmode0 = '{mode}'")), "{text}");
        assert!(text.contains("backend_require_auth = '!password'"), "{text}");
    };
    expect("localhost", "require");
    let certificates = std::fs::read_to_string(authority.cert()).unwrap();
    std::fs::create_dir(site.dir.path().join(".postgresql")).unwrap();
    process::write(&site.dir.path().join(".postgresql/root.crt"), &certificates);
    expect("localhost", "verify-full");
    expect("127.0.0.1", "verify-ca");
    assert_eq!(site.read("server-ca.crt"), certificates);
    assert!(!site.read("pool_hba.conf").contains("reject"), "a superuser stays a client");
}

#[test]
fn init_keeps_existing_files_unless_forced() {
    let cluster = Cluster::without_standbys();
    let site = Site::new();
    let primary = address(&cluster, 0);
    std::fs::create_dir(site.path("")).unwrap();
    process::give_to_server_user(&site.path(""));
    process::write(&site.path("pool_hba.conf"), "mine");
    let arguments = ["-U", "postgres", "--primary", &primary];
    let ran = site.init("", &arguments);
    assert!(!ran.ok && ran.err.contains("pool_hba.conf exists already"), "{}", ran.err);
    assert_eq!(site.read("pool_hba.conf"), "mine");
    assert!(!site.path("pgbalancer.conf").exists());
    let ran = site.init("", &[&arguments[..], &["--force"]].concat());
    assert!(ran.ok && ran.err.contains("has no standbys"), "{}", ran.err);
    assert!(site.read("pool_hba.conf").contains("host    all"));
    assert!(!site.read("pgbalancer.conf").contains("backend_hostname1"));
}

#[test]
fn init_reports_standbys_that_cannot_be_reached() {
    let cluster = Cluster::private();
    cluster.on_node(2, "postgres", "ALTER SYSTEM SET hot_standby = off");
    cluster.nodes[2].stop();
    cluster.nodes[2].start();
    cluster.wait_streaming(0, 2);
    let site = Site::new();
    let ran = site.init("", &["-U", "postgres", "--primary", &address(&cluster, 0)]);
    assert!(ran.ok && ran.err.contains("standby \"node2\" streams from"), "{}", ran.err);
    let text = site.read("pgbalancer.conf");
    assert!(
        text.contains("backend_application_name1 = 'node1'") && !text.contains("backend_port2"),
        "{text}"
    );
}
