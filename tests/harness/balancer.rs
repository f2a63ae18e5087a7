//! The program under test: its configuration, process and log.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use auth::pgclient::auth_query::DIRECT_QUERY;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::client::Client;
use super::cluster::{Cluster, ConnectTarget, Node};
use super::network::Host;
use super::{crashes, ports, process, shared, tier, wait};

/// pool_hba.conf of `Conf::of`, unless a test has its own. Roles with a password need it, as on the servers.
pub(super) const POOL_HBA: &str = "local all all trust
host all md5_user,scram_user,password_user all md5
host all,replication all all trust
";

/// Time limits that no test should reach unless it is about them. The program is not optimised, and it shares the processors with
/// the servers of all other tests, so it can be late by seconds. A test of such a limit sets its own value, or `with_real_limits`.
///
/// The values have no units, which pgpool-II would refuse.
const GENEROUS_LIMITS: [(&str, &str); 5] = [
    // These two stay below `wait::LIMIT`, so that a test can wait until the program has given up on a silent server.
    ("health_check_timeout", "20"),
    ("connect_timeout", "20000"),
    // A test may pause a standby for as long as it needs.
    ("delay_threshold_by_time", "600000"),
    // A text that is parsed too slowly counts as a write.
    ("parser_timeout", "100000"),
    // The notice would be a message that a direct connection does not get.
    ("query_wait_notify", "600"),
];

/// Lines of a configuration file. Setting a name again replaces its value.
#[derive(Clone, Default)]
pub(crate) struct Conf {
    values: BTreeMap<String, String>,
    /// Other tests write to its servers.
    has_shared_cluster: bool,
}

impl Conf {
    /// Creates the configuration that users are advised to run, with all nodes of a cluster, a small pool and generous time limits.
    /// pgpool-II has no such settings, so it gets those of `drop_in`.
    pub(crate) fn of(cluster: &Cluster) -> Conf {
        if matches!(Program::under_test(), Program::Pgpool(_)) {
            return Conf::drop_in(cluster);
        }
        Conf::drop_in(cluster)
            .with_application_names(cluster)
            .set("profile", "recommended")
            .unset("health_check_period")
            // As `pgbalancer init` writes it for a superuser.
            .set("auth_query", &format!("'{DIRECT_QUERY}'"))
            .set("num_init_children", "2")
            .set("sessions_per_child", "100")
            .set("default_pool_size", "5")
            // The API needs credentials, which only its own tests provide.
            .set("rest_api_enabled", "off")
            .set("rest_api_trust_local", "on")
            .with_generous_limits()
    }

    /// Sets the `GENEROUS_LIMITS`.
    pub(crate) fn with_generous_limits(self) -> Conf {
        GENEROUS_LIMITS.iter().fold(self, |conf, (name, value)| conf.set(name, value))
    }

    /// Leaves the limits for lag, logins and checks at the defaults that users get.
    pub(crate) fn with_real_limits(self) -> Conf {
        GENEROUS_LIMITS.iter().fold(self, |conf, (name, _)| conf.unset(name))
    }

    /// Leaves only the limit for lag at its default, for a test in which a paused standby must count as lagging.
    pub(crate) fn with_real_lag_limit(self) -> Conf {
        self.unset("delay_threshold_by_time")
    }

    /// Lets standbys serve the reads of transactions that may write, as pgpool-II does.
    pub(crate) fn with_balanced_transactions(self) -> Conf {
        self.set("balance_writable_transactions", "on")
    }

    /// Lets standbys serve the reads of pinned sessions, as pgpool-II does. That needs session pooling, and no profile.
    pub(crate) fn with_balanced_pinned_sessions(self) -> Conf {
        self.set("profile", "pgpool").unset("auth_query").set("pool_mode", "session")
    }

    /// Creates a configuration with the defaults of pgpool-II: one session per worker, with connections of its own.
    pub(crate) fn drop_in(cluster: &Cluster) -> Conf {
        let conf = Conf::drop_in_with(&cluster.nodes.iter().collect::<Vec<_>>());
        Conf { has_shared_cluster: cluster.is_shared(), ..conf }
    }

    /// As `drop_in`, with these nodes, numbered in this order.
    pub(crate) fn drop_in_with(nodes: &[&Node]) -> Conf {
        let mut conf = Conf::default()
            .set("backend_clustering_mode", "'streaming_replication'")
            .set("listen_addresses", "'localhost'")
            .set("num_init_children", "8")
            .set("sr_check_user", "'postgres'")
            .set("sr_check_period", "1")
            .set("health_check_period", "0");
        for (id, node) in nodes.iter().enumerate() {
            conf = conf
                .set(&format!("backend_hostname{id}"), &format!("'{}'", node.host))
                .set(&format!("backend_port{id}"), &node.port.to_string())
                .set(&format!("backend_weight{id}"), "1");
        }
        conf
    }

    /// Draws the node of each read by weight, for tests that need reads on a certain node or a certain share.
    /// The servers share the processors with other tests, so the adaptive algorithm may avoid any of them for seconds.
    pub(crate) fn with_weighted_reads(self) -> Conf {
        self.set("load_balance_algorithm", "weighted_random")
    }

    /// Lets the weights alone decide where reads run: a session keeps its node, however far that is behind.
    pub(crate) fn with_fixed_read_node(self) -> Conf {
        self.set("read_after_write", "off")
            .set("monotonic_reads", "off")
            .set("delay_threshold_by_time", "0")
            .set("statement_level_load_balance", "off")
    }

    /// Starts as many workers as the recommended profile does on a large host.
    pub(crate) fn with_8_workers(self) -> Conf {
        self.set("num_init_children", "8")
    }

    /// Switches TLS to the servers on or off. It needs those of `shared_with_tls`.
    pub(crate) fn with_server_tls(self, is_on: bool) -> Conf {
        self.set("backend_sslmode", if is_on { "require" } else { "disable" })
    }

    /// Enables the log line for each statement. Then no reads are batched, and BEGIN is sent at once.
    pub(crate) fn with_statement_log(self) -> Conf {
        self.set("log_per_node_statement", "on")
    }

    /// Sets a parameter. `value` is written as it is, so strings need quotes.
    pub(crate) fn set(mut self, name: &str, value: &str) -> Conf {
        self.values.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Gives a parameter the default of the profile.
    pub(crate) fn unset(mut self, name: &str) -> Conf {
        self.values.remove(name);
        self
    }

    /// Leaves the authentication of clients to the servers.
    pub(crate) fn without_pool_hba(self) -> Conf {
        self.set("enable_pool_hba", "off").without_auth_query()
    }

    /// Takes passwords from pool_passwd only.
    pub(crate) fn without_auth_query(self) -> Conf {
        self.set("auth_query", "''")
    }

    /// Leaves it to sessions and operators to notice a failed node.
    pub(crate) fn without_health_checks(self) -> Conf {
        self.set("health_check_period", "0")
    }

    fn with_application_names(self, cluster: &Cluster) -> Conf {
        let ids = cluster.nodes.iter().map(|node| node.id);
        ids.fold(self, |conf, id| conf.set(&format!("backend_application_name{id}"), &format!("'node{id}'")))
    }

    /// Removes all parameters of a node.
    pub(crate) fn without_node(mut self, id: usize) -> Conf {
        let id = id.to_string();
        self.values.retain(|name, _| !(name.starts_with("backend_") && name.ends_with(&id)));
        self
    }

    /// Sets the application name and the data directory of each node, for `auto_failback` and scripts.
    pub(crate) fn with_data_directories(self, cluster: &Cluster) -> Conf {
        cluster.nodes.iter().fold(self.with_application_names(cluster), |conf, node| {
            conf.set(&format!("backend_data_directory{}", node.id), &format!("'{}'", node.data().display()))
        })
    }

    /// Sets the weight of each node.
    pub(crate) fn weights(self, weights: [u32; 3]) -> Conf {
        let each = weights.iter().enumerate();
        each.fold(self, |conf, (id, weight)| conf.set(&format!("backend_weight{id}"), &weight.to_string()))
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for (name, value) in &self.values {
            writeln!(text, "{name} = {value}").unwrap();
        }
        // The instances of all other tests use the same primary, so the default would make every read strict.
        let is_recommended =
            self.values.get("profile").is_some_and(|profile| profile.contains("recommended"));
        if self.has_shared_cluster && is_recommended && !self.values.contains_key("read_after_write") {
            text += "read_after_write = global\n";
        }
        text
    }
}

/// The program that the tests run against; see `tests/main.rs`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Program {
    Pgbalancer(PathBuf),
    Pgpool(PathBuf),
    /// No program: clients connect to the primary.
    Direct,
}

impl Program {
    pub(crate) fn under_test() -> Program {
        match std::env::var("PGBALANCER_PROGRAM") {
            Err(_) => Program::Pgbalancer(PathBuf::from(env!("CARGO_BIN_EXE_pgbalancer"))),
            Ok(name) if name == "direct" => Program::Direct,
            Ok(name) if name.ends_with("pgpool") => Program::Pgpool(PathBuf::from(name)),
            Ok(name) => Program::Pgbalancer(PathBuf::from(name)),
        }
    }
}

/// Without root, the tests can inspect the program through /proc only if its processes are dumpable.
fn allow_inspection(command: &mut Command) {
    if !nix::unistd::Uid::effective().is_root() {
        command.env("PGBALANCER_DUMPABLE", "1");
    }
}

pub(crate) struct Balancer {
    program: Program,
    child: Option<Child>,
    pub(crate) dir: tempfile::TempDir,
    host: String,
    pub(crate) port: u16,
    /// Ports and directories of this instance.
    instance_conf: Conf,
    conf: Conf,
    /// Command that starts the program, and the program's options. Empty if it is started directly.
    pub(crate) launcher: Vec<String>,
    options: Vec<&'static str>,
}

impl Balancer {
    /// Starts the program and waits until it knows the role of each node, and may read on the standbys.
    pub(crate) fn start(conf: Conf) -> Balancer {
        let balancer = Balancer::start_unready(conf);
        balancer.wait_roles();
        balancer.wait_delays();
        balancer
    }

    /// True if this instance runs pgpool-II.
    pub(crate) fn is_pgpool(&self) -> bool {
        matches!(self.program, Program::Pgpool(_))
    }

    /// Starts the program and waits only until it reports that it has started.
    pub(crate) fn start_unready(conf: Conf) -> Balancer {
        Balancer::start_program(Program::under_test(), conf, &[])
    }

    /// As `start_unready`, with further files next to the configuration: (name, text).
    pub(crate) fn start_with(conf: Conf, files: &[(&str, &str)]) -> Balancer {
        Balancer::start_program(Program::under_test(), conf, files)
    }

    /// Writes the configuration without starting the program, for commands that use it.
    pub(crate) fn prepare(program: Program, conf: Conf) -> Balancer {
        let balancer = Balancer::new_instance(program, conf, &[]);
        balancer.write_conf();
        balancer
    }

    /// Starts the program with a configuration that suppresses its messages, and waits until it listens.
    pub(crate) fn start_silent(conf: Conf) -> Balancer {
        Balancer::start_with_options(conf, &[])
    }

    /// Starts the program with these options besides `-n`, and waits until it listens.
    pub(crate) fn start_with_options(conf: Conf, options: &[&'static str]) -> Balancer {
        let mut balancer = Balancer::prepare(Program::under_test(), conf);
        balancer.options.extend(options);
        balancer.start_prepared();
        balancer
    }

    /// Starts a prepared instance from this executable.
    pub(crate) fn start_as(&mut self, program: &Path) {
        self.program = Program::Pgbalancer(program.to_owned());
        self.start_prepared();
    }

    /// Starts a prepared instance.
    pub(crate) fn start_prepared(&mut self) {
        self.spawn();
        self.wait_listens();
    }

    /// Starts a stopped instance again, with these options besides `-n`. Its log is truncated.
    pub(crate) fn start_again(&mut self, options: &[&'static str]) {
        self.options = [&["-n"], options].concat();
        self.spawn();
        assert!(self.has_started(), "the program did not start:\n{}", self.log());
    }

    /// Starts the program through another command, which `starter` creates from the instance's directory.
    pub(crate) fn start_with_launcher(conf: Conf, starter: impl FnOnce(&Path) -> Vec<String>) -> Balancer {
        let mut balancer = Balancer::prepare(Program::under_test(), conf);
        balancer.launcher = starter(balancer.dir.path());
        balancer.start_prepared();
        balancer
    }

    /// Starts a prepared or stopped instance as the container image does, with its configuration in a volume.
    pub(crate) fn start_as_container(&mut self) {
        let volume = self.dir.path().join("volume");
        std::fs::create_dir_all(&volume).unwrap();
        process::write(&volume.join("pgpool.conf"), format!("include = '{}'\n", self.conf_path().display()));
        process::write(&volume.join("pool_hba.conf"), "host all all all trust\n");
        let volume = format!("PGPOOL_CONF_VOLUME={}", volume.display());
        self.launcher =
            ["env", &volume, "PGPOOL_PARAMS_PROFILE=recommended", "PGPOOL_PARAMS_LISTEN_ADDRESSES=127.0.0.1"]
                .map(str::to_owned)
                .into();
        self.start_again(&[format!("--container={}", self.dir.path().display()).leak()]);
    }

    /// Starts a prepared instance on another host.
    pub(crate) fn start_on(&mut self, host: &Host) {
        (self.launcher, self.host) = (host.launcher(), host.address.clone());
        self.start_again(&[]);
    }

    fn wait_listens(&mut self) {
        let port = self.port;
        wait::until_true("the program to listen", || {
            assert!(self.is_running(), "the program ended:\n{}", self.log());
            std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
    }

    fn new_instance(program: Program, conf: Conf, files: &[(&str, &str)]) -> Balancer {
        if matches!(program, Program::Pgpool(_)) {
            tier::require_interop();
        }
        let dir = process::server_dir("balancer");
        if conf.values.contains_key("profile") {
            process::write(&dir.path().join("pool_hba.conf"), POOL_HBA);
        }
        for (name, text) in files {
            process::write(&dir.path().join(name), text);
        }
        let (starter, options) = (Vec::new(), vec!["-n"]);
        let mut balancer = Balancer {
            program,
            child: None,
            dir,
            host: "127.0.0.1".to_owned(),
            port: 0,
            instance_conf: Conf::default(),
            conf,
            launcher: starter,
            options,
        };
        balancer.choose_instance_conf();
        balancer
    }

    pub(crate) fn start_program(program: Program, conf: Conf, files: &[(&str, &str)]) -> Balancer {
        let mut balancer = Balancer::new_instance(program, conf, files);
        if balancer.program == Program::Direct {
            balancer.port = balancer.conf.values["backend_port0"].parse().unwrap();
            return balancer;
        }
        // Another test may have taken the port since it was chosen.
        wait::until_true("the program to get what it needs", || {
            balancer.write_conf();
            balancer.spawn();
            if balancer.has_started() {
                return true;
            }
            assert!(
                balancer.log_contains("ddress already in use"),
                "the program did not start:\n{}",
                balancer.log()
            );
            balancer.choose_instance_conf();
            false
        });
        balancer
    }

    fn spawn(&mut self) {
        // Checks an earlier run, before its log is truncated.
        self.stop();
        let log = File::create(self.log_path()).unwrap();
        let mut command = process::launched_by(&self.launcher, self.command(&self.options));
        allow_inspection(&mut command);
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.child = Some(child);
    }

    fn has_started(&mut self) -> bool {
        wait::until("the program to start", wait::LIMIT, || {
            if self.log_contains("successfully started") {
                return Some(true);
            }
            self.child.as_mut().unwrap().try_wait().unwrap().map(|_| false)
        })
    }

    /// Returns a command that runs the program with this configuration and other arguments, e.g. `reload`.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        // Linux divides the CPU time between Unix sessions, and each process of PostgreSQL has its own. In that of
        // the tests, the program would stall for seconds.
        let mut command = process::as_server_user("setsid".as_ref());
        command.arg(self.program_path()).arg("-f").arg(self.conf_path()).args(arguments);
        // Relative file names must not find files of the project.
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        allow_inspection(&mut command);
        for (option, name) in [("-a", "pool_hba.conf"), ("-F", "pcp.conf"), ("-k", ".pgpoolkey")] {
            if self.dir.path().join(name).exists() {
                command.arg(option).arg(self.dir.path().join(name));
            }
        }
        command
    }

    pub(crate) fn program_path(&self) -> PathBuf {
        let (Program::Pgbalancer(path) | Program::Pgpool(path)) = &self.program else {
            panic!("there is no program in a direct run");
        };
        process::accessible_copy(path, self.dir.path())
    }

    pub(crate) fn conf_path(&self) -> PathBuf {
        self.dir.path().join("pgbalancer.conf")
    }

    /// Returns the child process with a title that ends with `title`.
    pub(crate) fn child_titled(&self, title: &str) -> Option<i32> {
        self.children().into_iter().find(|pid| {
            let shown = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&shown).trim_end_matches('\0').ends_with(title)
        })
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("pgbalancer.log")
    }

    fn choose_instance_conf(&mut self) {
        self.port = ports::free();
        let dir = self.dir.path().display();
        let quoted = format!("'{dir}'");
        // Debian's version of pgpool-II has only the old names.
        let old = matches!(self.program, Program::Pgpool(_));
        let (sockets, work) =
            if old { ("socket_dir", "logdir") } else { ("unix_socket_directories", "work_dir") };
        self.instance_conf = Conf::default()
            .set("port", &self.port.to_string())
            .set("pcp_port", &ports::free().to_string())
            .set(sockets, &quoted)
            .set("pcp_socket_dir", &quoted)
            .set("wd_ipc_socket_dir", &quoted)
            .set(work, &quoted)
            .set("pid_file_name", &format!("'{dir}/pgbalancer.pid'"));
        if !old {
            let places = std::mem::take(&mut self.instance_conf);
            self.instance_conf = places.set("rest_api_port", &ports::free().to_string());
        }
    }

    fn write_conf(&self) {
        process::write(&self.conf_path(), self.instance_conf.text() + &self.conf.text());
    }

    /// Writes the configuration with other values, without reloading it.
    pub(crate) fn rewrite(&mut self, change: impl FnOnce(Conf) -> Conf) {
        self.conf = change(std::mem::take(&mut self.conf));
        self.write_conf();
    }

    /// Returns the node of the shared cluster that serves the reads of a new session.
    pub(crate) fn read_node(&self) -> usize {
        let port = Client::connect(&self.target("postgres")).query_value("SELECT inet_server_port()");
        shared().node_of_port(&port)
    }

    /// Waits for a primary, and until the replication check has a result for each node.
    ///
    /// The first check does not wait long for a standby. Its role is shown as standby meanwhile, but it gets no reads.
    pub(crate) fn wait_roles(&self) {
        if self.program == Program::Direct {
            return;
        }
        let is_checked = matches!(self.program, Program::Pgbalancer(_))
            && self.conf.values.get("sr_check_user").is_some_and(|user| user != "''");
        let nodes = self.conf.values.keys().filter(|name| name.starts_with("backend_hostname")).count();
        let mut client = Client::connect(&self.target("postgres"));
        wait::until_true("the roles of the nodes", || {
            let rows = client.query("SHOW POOL_NODES").succeeded();
            let count =
                |column: &str, value: &str| rows.column(column).iter().filter(|it| *it == value).count();
            count("role", "primary") == 1
                && count("role", "standby") == nodes - 1
                && (!is_checked || count("pg_status", "unknown") == 0)
        });
        client.terminate();
    }

    /// Waits for the replication delays in a shared cluster, if reads depend on them.
    ///
    /// The first check finds no delay for a standby that lacks a write of another test, and has not reported since.
    fn wait_delays(&self) {
        let value = |name: &str| self.conf.values.get(name).map(String::as_str);
        let is_awaited = matches!(self.program, Program::Pgbalancer(_))
            && self.conf.has_shared_cluster
            && value("profile").is_some()
            && value("sr_check_period") != Some("0")
            && value("replication_delay_source_cmd").is_none();
        if !is_awaited {
            return;
        }
        let mut client = Client::connect(&self.target("postgres"));
        wait::until_true("the delays of the standbys", || {
            let nodes = client.query("SHOW POOL_NODES").succeeded();
            let mut rows =
                nodes.column("replication_state").into_iter().zip(nodes.column("replication_delay"));
            rows.all(|(state, delay)| state != "streaming" || !delay.is_empty())
        });
        client.terminate();
    }

    /// Returns the target for connections through the program.
    pub(crate) fn target(&self, database: &str) -> ConnectTarget {
        ConnectTarget {
            host: self.host.clone(),
            port: self.port,
            user: "postgres".to_owned(),
            database: database.to_owned(),
        }
    }

    /// As `target`, over the Unix-domain socket, for clients that accept a path as host.
    pub(crate) fn unix_target(&self, database: &str) -> ConnectTarget {
        ConnectTarget { host: self.dir.path().to_str().unwrap().to_owned(), ..self.target(database) }
    }

    pub(crate) fn pcp_port(&self) -> u16 {
        self.instance_conf.values["pcp_port"].parse().unwrap()
    }

    pub(crate) fn rest_port(&self) -> u16 {
        self.instance_conf.values["rest_api_port"].parse().unwrap()
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.as_ref().expect("a running program").id() as i32
    }

    pub(crate) fn children(&self) -> Vec<i32> {
        process::children(self.pid())
    }

    /// Returns one client of each of `count` workers. `connect` gets the position of the client.
    pub(crate) fn clients_of_workers(&self, count: usize, connect: impl Fn(usize) -> Client) -> Vec<Client> {
        // Surplus clients stay connected meanwhile, so that their workers leave the next ones to others.
        let (mut workers, mut clients, mut surplus) = (Vec::new(), Vec::new(), Vec::new());
        wait::until_equal(count, || {
            for _ in clients.len()..count {
                let client = connect(clients.len());
                let worker = self.worker_of(&client);
                if workers.contains(&worker) {
                    surplus.push(client);
                } else {
                    workers.push(worker);
                    clients.push(client);
                }
            }
            clients.len()
        });
        surplus.into_iter().for_each(Client::terminate);
        clients
    }

    /// Returns the worker process that serves this client.
    pub(crate) fn worker_of(&self, client: &Client) -> i32 {
        self.child_with_socket(self.port, client.local_port())
    }

    /// Returns the child process that has the loopback connection with these ports.
    pub(crate) fn child_with_socket(&self, local: u16, remote: u16) -> i32 {
        // The kernel's list can skip sockets while others are opened and closed.
        wait::until("a child process that holds the connection", wait::LIMIT, || {
            let inode = process::socket_inode(local, remote)?;
            self.children().into_iter().find(|pid| process::has_socket(*pid, &inode))
        })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if signal == Signal::SIGKILL {
            crashes::expect(self.pid());
        }
        kill(Pid::from_raw(self.pid()), signal).unwrap();
    }

    /// Stops all processes with SIGSTOP, until `resume`.
    pub(crate) fn freeze(&self) {
        process::signal_with_children(self.pid(), Signal::SIGSTOP);
    }

    pub(crate) fn resume(&self) {
        process::signal_with_children(self.pid(), Signal::SIGCONT);
    }

    /// Waits until the program has started, and all its children wait for work.
    ///
    /// If pgpool-II is stopped earlier, it sometimes waits forever for a child that it has just started.
    pub(crate) fn wait_idle(&self) {
        self.wait_log("successfully started");
        wait::until_true("all children to sleep", || self.children().into_iter().all(process::is_sleeping));
    }

    /// Waits until the program has exited.
    pub(crate) fn exit(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("a running program");
        wait::until("the program to end", wait::LIMIT, || child.try_wait().unwrap())
    }

    /// Runs `-m MODE stop` and waits for both processes. They must run concurrently: `stop` waits until the
    /// process is gone, and it remains a zombie until this process, its parent, has reaped it.
    pub(crate) fn stop_by_command(&mut self, mode: &str) -> (Output, ExitStatus) {
        let mut command = self.command(&["-m", mode, "stop"]);
        let stopping = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let status = self.exit();
        (stopping.wait_with_output().unwrap(), status)
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    pub(crate) fn reload(&self) {
        self.signal(Signal::SIGHUP);
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&self.log_after(0)).into_owned()
    }

    /// Returns the log without its first bytes.
    fn log_after(&self, position: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Ok(mut file) = File::open(self.log_path()) {
            file.seek(SeekFrom::Start(position as u64)).unwrap();
            file.read_to_end(&mut bytes).unwrap();
        }
        bytes
    }

    pub(crate) fn log_contains(&self, text: &str) -> bool {
        self.log().contains(text)
    }

    /// Waits for a line after `position` that ends with `text`, and returns the text up to there. `position`
    /// moves behind the line.
    pub(crate) fn wait_log_after(&self, position: &mut usize, text: &str) -> String {
        wait::until(&format!("\"{text}\" in the log"), wait::LIMIT, || {
            let new = self.log_after(*position);
            let mut end = 0;
            let mut lines = new.split_inclusive(|byte| *byte == b'\n');
            lines.find(|line| {
                end += line.len();
                line.strip_suffix(b"\n").is_some_and(|line| line.ends_with(text.as_bytes()))
            })?;
            *position += end;
            Some(String::from_utf8_lossy(&new[..end]).into_owned())
        })
    }

    pub(crate) fn wait_log(&self, text: &str) {
        wait::until_true(&format!("\"{text}\" in the log"), || self.log_contains(text));
    }

    /// Kills the program, as a crash does, and waits until its processes have ended.
    pub(crate) fn kill(&mut self) {
        let children = self.children();
        self.signal(Signal::SIGKILL);
        self.exit();
        wait::until_true("the end of all processes", || !children.iter().any(|pid| process::is_alive(*pid)));
    }

    /// Returns the log, followed by the files of the log collector.
    fn all_logs(&self) -> String {
        let mut log = self.log();
        let Some(directory) = self.conf.values.get("log_directory") else { return log };
        let entries = std::fs::read_dir(self.dir.path().join(directory.trim_matches('\'')));
        for path in entries.into_iter().flatten().flatten().map(|entry| entry.path()) {
            if path.is_file() {
                log += &String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default());
            }
        }
        log
    }

    /// Stops the program with a fast shutdown, and applies the checks of [`crashes`]. Its directory with the log remains.
    pub(crate) fn stop(&mut self) {
        match (&self.program, self.child.take()) {
            (Program::Pgbalancer(_), Some(mut child)) => {
                crashes::stop_and_check(&mut child, || self.all_logs())
            }
            // The new program of an upgrade is no child, but writes to the same log.
            (Program::Pgbalancer(_), None) => crashes::assert_none(&self.all_logs()),
            (_, Some(mut child)) => _ = crashes::stop_within(&mut child, Duration::from_secs(10)),
            (_, None) => {}
        }
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        if self.is_running() {
            // A process that the test has left frozen could not stop.
            self.resume();
        }
        self.stop();
        if std::thread::panicking() {
            eprintln!("---- the end of the program's log\n{}\n----", crashes::end_of(&self.log()));
        }
    }
}
