//! `pgbalancer init` writes a configuration that works at the first start.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::harness::balancer::Program;
use crate::harness::certs::Authority;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::patroni::PatroniCluster;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Client, Cluster, ConnectTarget, crashes, ports, process, shared, wait};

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

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Moves the files to another directory, and starts the program there. Only paths, ports and sockets are changed.
    fn start(self) -> Running {
        let (port, pcp_port, rest_port) = (ports::free(), ports::free(), ports::free());
        let (text, dir) = (self.read("pgbalancer.conf"), self.dir.path().display());
        let text = format!(
            "{text}port = {port}\npcp_port = {pcp_port}\nrest_api_port = {rest_port}\n\
             unix_socket_directories = '{dir}'\npcp_socket_dir = '{dir}'\n"
        );
        let text = text.replace(&format!("{dir}/pgb/"), &format!("{dir}/etc/"));
        let has_syslog = text.contains("\nlog_destination = 'syslog'");
        process::write(&self.path("pgbalancer.conf"), text);
        let moved = self.dir.path().join("etc");
        std::fs::rename(self.path(""), &moved).unwrap();
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        let mut command = process::as_server_user(&self.program);
        command.arg("-f").arg(moved.join("pgbalancer.conf")).arg("-n").stdin(Stdio::null()).stderr(log);
        let [host, user, database] = ["127.0.0.1", "postgres", "postgres"].map(str::to_owned);
        let target = ConnectTarget { host, port, user, database };
        let running = Running { child: command.spawn().unwrap(), target, rest_port, site: self };
        wait::until_true("the start", || has_syslog || running.site.log().contains("successfully started"));
        let directories: Vec<_> = match std::fs::read_dir(moved.join("clusters")) {
            Ok(clusters) => clusters.map(|entry| entry.unwrap().path()).collect(),
            Err(_) => vec![moved],
        };
        wait::until_true("the status files", || {
            directories.iter().all(|it| it.join("pgpool_status").exists())
        });
        running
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

#[test]
fn superuser_adopts_no_role_or_schema_of_others() {
    let cluster = Cluster::without_standbys();
    let arguments = ["--primary", &address(&cluster, 0), "--promote=pgbalancer", "--superuser=postgres"];
    Site::new().assert_refused(PASSWORD, &arguments, "already has a password");
    cluster.on_primary("postgres", &format!("ALTER ROLE {USER} PASSWORD NULL"));
    cluster.on_primary(
        "postgres",
        &format!("CREATE ROLE {USER}_admin; CREATE SCHEMA pgbalancer AUTHORIZATION {USER}_admin"),
    );
    Site::new().assert_refused(PASSWORD, &arguments, "another role owns it");
    cluster.on_primary("postgres", "DROP SCHEMA pgbalancer");
    Site::new().assert_refused(PASSWORD, &arguments, "init has not created it");
}

#[test]
fn superuser_on_a_second_host_keeps_the_passwords() {
    let cluster = Cluster::without_standbys();
    let primary = address(&cluster, 0);
    let arguments = ["-U", "own", "--primary", &primary, "--promote=pgbalancer", "--superuser=postgres"];
    let [first, second] = [Site::new(), Site::new()];
    // This attempt fails after it has created the roles, and must not stand in the way of the next one.
    first.assert_refused("", &[&arguments[..], &["--set=max_pol=3"]].concat(), "did you mean max_pool?");
    first.init("", &arguments).succeeded();
    let verifiers =
        || cluster.on_primary("postgres", "SELECT array_agg(rolpassword ORDER BY oid) FROM pg_authid");
    let before = verifiers();
    second.assert_refused("", &arguments, "already has a password");
    assert_eq!(verifiers(), before);

    // The advice in the message works.
    std::fs::create_dir(second.path("")).unwrap();
    process::give_to_server_user(&second.path(""));
    for name in ["pool_passwd", "rejoin.json"] {
        process::write(&second.path(name), first.read(name));
    }
    second.init("", &[&arguments[..], &["--force"]].concat()).succeeded();
    assert_eq!(second.read("pool_passwd"), first.read("pool_passwd"));
}

#[test]
fn superuser_on_several_hosts_at_once_succeeds_on_one() {
    let cluster = Cluster::without_standbys();
    cluster.on_primary("postgres", "CREATE ROLE own");
    let arguments = ["-U", "own", "--primary", &address(&cluster, 0), "--superuser=postgres"];
    let results = std::thread::scope(|scope| {
        [(); 4].map(|()| scope.spawn(|| Site::new().init("", &arguments))).map(|host| host.join().unwrap())
    });
    let refused = results.iter().filter(|ran| ran.err.contains("already has a password")).count();
    assert_eq!((results.iter().filter(|ran| ran.ok).count(), refused), (1, 3));
}

fn grant(cluster: &Cluster) {
    let print = ["init", "--print-sql", "--promote=pgbalancer", "-U", "scram_user"];
    let sql =
        tools::run(std::process::Command::new(env!("CARGO_BIN_EXE_pgbalancer")).args(print)).succeeded().out;
    cluster.prepare("postgres", &format!("{sql} GRANT CREATE ON SCHEMA public TO md5_user"));
}

/// The program in the foreground, killed on drop.
pub(crate) struct Running {
    child: Child,
    pub(crate) target: ConnectTarget,
    rest_port: u16,
    site: Site,
}

/// Password of `postgres` for `Running::after_init`.
pub(crate) const CLIENT_PASSWORD: &str = "postgres_secret";

impl Running {
    /// Runs `init` for a private cluster, and starts the program with its files.
    pub(crate) fn after_init(cluster: &Cluster) -> Running {
        let (site, arguments) = (Site::new(), ["--primary", &address(cluster, 0), "--promote=pgbalancer"]);
        cluster.on_primary("postgres", &format!("ALTER ROLE postgres PASSWORD '{CLIENT_PASSWORD}'"));
        grant(cluster);
        site.init(PASSWORD, &arguments).succeeded();
        site.start()
    }

    /// Runs `--migrate`, and starts the program with its files.
    pub(crate) fn after_migration(source: &Path) -> Running {
        let site = Site::new();
        let mut command = process::as_server_user(&site.program);
        tools::run(command.arg("-f").arg(site.path("pgbalancer.conf")).arg("--migrate").arg(source))
            .succeeded();
        site.start()
    }

    /// Returns the directory of the Unix socket.
    pub(crate) fn socket_dir(&self) -> &Path {
        self.site.dir.path()
    }

    /// Returns the output of statements that run in a new session; `None` after an error.
    fn try_sql(&self, sql: &str) -> Option<String> {
        let ran = tools::run(tools::psql(&self.target).args(["-c", sql]).env("PGPASSWORD", CLIENT_PASSWORD));
        ran.ok.then(|| ran.out.trim().to_owned())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || self.site.log());
        if std::thread::panicking() {
            eprintln!("{}", self.site.log());
        }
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
    assert!(ran.err.contains("Set wal_retrieve_retry_interval = '500ms' on "), "{}", ran.err);
    for name in FILES {
        let mode = std::fs::metadata(site.path(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{name}");
    }
    assert!(
        ran.err.contains("Dashboard: http://localhost:") && ran.err.contains("is asynchronous"),
        "{}",
        ran.err
    );
    let running = site.start();
    let target = running.target.with_user(USER);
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
    assert_only_owners_are_operators(&running.site, running.rest_port);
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
fn init_requires_tls_from_other_hosts() {
    let (cluster, site) = (Cluster::without_standbys(), Site::new());
    grant(&cluster);
    cluster.on_primary("postgres", "CREATE ROLE app LOGIN PASSWORD 'app_secret'");
    let networks = "--set=proxy_protocol_networks=127.0.0.0/8";
    site.init(PASSWORD, &["--primary", &address(&cluster, 0), networks]).succeeded();
    let running = site.start();
    let target = running.target.with_user("app");
    for (host, expected) in [("127.0.0.1", Ok(())), ("192.0.2.7", Err("28000".to_owned()))] {
        let mut client = Client::open(&target);
        client.password = Some("app_secret".to_owned());
        // The PROXY header says where the client is.
        client.send_raw(format!("PROXY TCP4 {host} 192.0.2.1 4711 5432\r\n").as_bytes());
        assert_eq!(client.send_startup(&target, PROTOCOL_3_0, &[]).map_err(|error| error.code), expected);
    }
}

#[test]
fn init_keeps_blanks_and_quotes_in_names() {
    let (cluster, site) = (Cluster::private_with_standbys(None, 1), Site::new());
    grant(&cluster);
    let source =
        format!("host=127.0.0.1 port={} user=postgres application_name=''rack 2''", cluster.nodes[0].port);
    for sql in [&format!("ALTER SYSTEM SET primary_conninfo = '{source}'"), "SELECT pg_reload_conf()"] {
        cluster.on_node(1, "postgres", sql);
    }
    let mut primary = Client::connect(&cluster.target(0, "postgres"));
    let streams =
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'rack 2' AND state = 'streaming'";
    wait::until_true("the new name", || primary.query_value(streams) == "1");
    let path = site.path("ann's files/pgbalancer.conf");
    let mut init = process::as_server_user(&site.program);
    init.arg("-f").arg(&path).args(["init", "-U", USER, "--set=syslog_ident=it's\\"]);
    init.args(["--primary", &address(&cluster, 0), "--standby", &address(&cluster, 1)]);
    let ran = tools::run(init.env("PGPASSWORD", PASSWORD).stdin(Stdio::null())).succeeded();
    let config = state::config::load(&path).unwrap().config;
    assert_eq!([config.backend_application_name.get(1), &config.syslog_ident], ["rack 2", "it's\\"]);
    let start = format!("pgbalancer -f {} -n", base::sys::shell::quote_word(path.to_str().unwrap()));
    assert!(ran.err.contains(&start), "{}", ran.err);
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
    site.assert_refused(
        "",
        &["-U", "alice", "--promote=pgbalancer", "--primary", &primary],
        "GRANT pg_monitor TO \"alice\"",
    );
}

#[test]
fn init_writes_the_strictest_sslmode_that_works() {
    let (cluster, authority, site) = (Cluster::without_standbys(), Authority::new(), Site::new());
    authority.secure(&cluster);
    let expect = |host: &str, mode: &str| {
        let primary = format!("{host}:{}", cluster.primary().port);
        site.init("", &["-U", "postgres", "--force", "--primary", &primary]).succeeded();
        let text = site.read("pgbalancer.conf");
        assert!(text.contains(&format!("backend_sslmode = '{mode}'")), "{text}");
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

    // Ansible validates a copy in another directory, where the certificates must be found, too.
    let copy = site.dir.path().join("copy");
    process::write(&copy, site.read("pgbalancer.conf"));
    let mut check = process::as_server_user(&site.program);
    tools::run(check.arg("-f").arg(copy).arg("-a").arg(site.path("pool_hba.conf")).arg("-t")).succeeded();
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
    let certificate = site.read("pgbalancer.crt");
    process::write(&site.path("pool_hba.conf"), "mine again");
    site.init("", &[&arguments[..], &["--force"]].concat()).succeeded();
    assert_eq!(
        ["pool_hba.conf.old.1", "pool_hba.conf.old.2"].map(|name| site.read(name)),
        ["mine", "mine again"]
    );
    assert_eq!(site.read("pgbalancer.crt"), certificate);
}

/// The host has the directories of a package whose service has never run.
#[test]
fn init_as_root_succeeds_and_leaves_pgpool_alone() {
    let script = r#"
        mount -t tmpfs -o mode=755 none /run
        mount -t tmpfs -o mode=755 none /var/lib
        mkdir /run/upper /run/work
        mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
        rm -rf /etc/pgbalancer /etc/pgpool2
        install -d -o postgres /run/pgpool
        install -d -m 750 -g postgres /etc/pgbalancer /etc/pgpool2
        echo mine | tee /etc/pgpool2/pgpool.conf >/etc/pgpool2/pool_hba.conf
        "$0" init --force "$1"
        test -f /etc/pgbalancer/pgbalancer.conf
        mkdir -m 700 /run/home
        "$0" -f /run/home/pgb/pgbalancer.conf init "$1"
        "$0" -f /run/new/pgb/pgbalancer.conf init "$1"
        cat /etc/pgpool2/*"#;
    let url = format!("postgres://{USER}:{PASSWORD}@{}", address(shared(), 0));
    let mut shell = std::process::Command::new("unshare");
    shell.args(["--mount", "sh", "-ec", script, env!("CARGO_BIN_EXE_pgbalancer"), &url]).stdin(Stdio::null());
    assert_eq!(tools::run(&mut shell).succeeded().out, "mine\nmine\n");
}

#[test]
fn role_of_an_application_stays_a_client_although_it_can_read_hashes() {
    let (cluster, site) = (Cluster::without_standbys(), Site::new());
    cluster.on_primary("postgres", &format!("GRANT pg_read_all_data TO {USER}"));
    let url = format!("postgres://{USER}:{PASSWORD}@{}/postgres", address(&cluster, 0));
    let mut init = process::as_server_user(&site.program);
    tools::run(init.arg("-f").arg(site.path("pgbalancer.conf")).args(["init", &url]).stdin(Stdio::null()))
        .succeeded();
    assert!(!site.read("pool_hba.conf").contains("reject") && site.read("pool_passwd").is_empty());

    let own = Site::new();
    assert!(
        own.init(PASSWORD, &[&url]).succeeded().err.contains("rejects it as a client"),
        "-U names our role"
    );
}

#[test]
fn init_uses_an_ordinary_role_and_names_the_limits() {
    let (cluster, site) = (super::url::managed_cluster(1), Site::new());
    let authority = Authority::new();
    authority.secure(&cluster);
    let url = format!("postgres://{}/shop?sslmode=require", address(&cluster, 0));
    let ran = site.init(PASSWORD, &[&url, "--operator", "md5_user"]).succeeded();
    for part in ["cannot read password hashes", "lacks pg_monitor"] {
        assert!(ran.err.contains(part), "{part}: {}", ran.err);
    }
    let standby = format!("backend_hostname1 = '127.0.0.1'\nbackend_port1 = {}\n", cluster.nodes[1].port);
    process::write(&site.path("pgbalancer.conf"), site.read("pgbalancer.conf") + &standby);
    let running = site.start();
    let psql = |user: &str, statements: &[&str]| {
        let mut psql = tools::psql(&running.target.with_user(user).with_database("shop"));
        psql.env("PGSSLMODE", "verify-full")
            .env("PGSSLROOTCERT", running.site.dir.path().join("etc/pgbalancer.crt"));
        tools::run(
            psql.env("PGPASSWORD", format!("{user}_secret"))
                .args(statements.iter().flat_map(|sql| ["-c", sql])),
        )
    };
    assert_eq!(psql("md5_user", &["PGPOOL SHOW backend_sslmode1"]).succeeded().out, "require\n");
    assert_eq!(psql("md5_user", &["PGPOOL PAUSE", "PGPOOL RESUME"]).succeeded().err, "");
    assert!(psql(USER, &["PGPOOL PAUSE"]).err.contains("permission denied"));
    let withdrawn = psql("md5_user", &["ALTER ROLE md5_user PASSWORD 'other'", "PGPOOL PAUSE"]);
    assert!(!withdrawn.ok && withdrawn.out == "ALTER ROLE\n", "{}", withdrawn.err);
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

#[test]
fn files_of_init_pool_balance_and_fail_over() {
    let cluster = Cluster::private();
    cluster.on_primary("postgres", "CREATE TABLE t (n int); CREATE TABLE direct AS SELECT 0 AS n");
    let running = Running::after_init(&cluster);
    let sql = |text: &str| running.try_sql(text).unwrap_or_else(|| panic!("{text} has failed"));
    let wait_for_read_on = |node: usize| {
        wait::until_equal(node, || {
            cluster.node_of_port(&sql("/* tag */ SELECT inet_server_port() FROM direct"))
        });
    };

    // More clients than a default server has connections.
    let script = running.site.dir.path().join("write.sql");
    process::write(&script, "INSERT INTO t VALUES (1)");
    let mut pgbench = tools::pgbench(&running.target);
    tools::run(pgbench.args(["-n", "-c104", "-t1", "-f"]).arg(script).env("PGPASSWORD", CLIENT_PASSWORD))
        .succeeded();
    let used = "SELECT count(*) < 50 FROM pg_stat_activity WHERE backend_type = 'client backend'";
    assert_eq!(cluster.on_primary("postgres", used), "t");

    // A paused standby hides no write, and then gets no reads at all.
    wait_for_read_on(1);
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    sql("INSERT INTO t VALUES (1)");
    (0..15).for_each(|_| assert_eq!(sql("SELECT count(*) FROM t"), "105"));
    cluster.on_primary("postgres", "UPDATE direct SET n = 1");
    wait::until_true("only current reads", || (0..30).all(|_| sql("SELECT n FROM direct") == "1"));
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");

    cluster.nodes[2].stop();
    wait::until_true("the detach", || running.site.log().contains("Starting degeneration"));
    cluster.nodes[2].start();
    wait_for_read_on(2);
    wait_for_read_on(1);

    cluster.nodes[0].kill();
    sql("INSERT INTO t VALUES (1)");
    assert_eq!(sql("SELECT count(*) FROM t"), "106");
}

#[test]
fn init_asks_for_the_promoter_and_checks_it() {
    let (cluster, site) = (Cluster::private_with_standbys(None, 1), Site::new());
    let primary = address(&cluster, 0);
    grant(&cluster);
    cluster.on_primary("postgres", "REVOKE pg_signal_backend FROM scram_user");
    site.assert_refused(
        PASSWORD,
        &["--primary", &primary, "--promote=pgbalancer"],
        "GRANT pg_signal_backend",
    );
    cluster.on_primary("postgres", "ALTER SYSTEM SET synchronous_standby_names = 'node1'");
    cluster.on_primary("postgres", "SELECT pg_reload_conf()");
    wait::until_equal("node1".to_owned(), || {
        cluster.on_primary("postgres", "SHOW synchronous_standby_names")
    });
    let terminal = nix::pty::openpty(None, None).unwrap();
    nix::unistd::write(&terminal.master, b"me\npgbalancer\n").unwrap();
    let mut command = process::as_server_user(&site.program);
    command.arg("-f").arg(site.path("pgbalancer.conf")).args([
        "init",
        "-U",
        "postgres",
        "--primary",
        &primary,
    ]);
    let output = command.env("HOME", site.dir.path()).stdin(terminal.slave).output().unwrap();
    let shown = String::from_utf8_lossy(&output.stderr);
    for part in
        ["Answer [nobody]", "invalid value", "is synchronous: node1", "would replicate asynchronously"]
    {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    assert!(site.read("pgbalancer.conf").contains("failover_by_sql = on\nrecovery_user = 'postgres'"));
}

#[test]
fn only_server_of_pgbouncer_is_used_after_its_restart() {
    let (cluster, dir) = (Cluster::without_standbys(), process::server_dir("ini"));
    let (ini, port) = (dir.path().join("pgbouncer.ini"), cluster.primary().port);
    let text = format!(
        "[databases]\n* = host=127.0.0.1 port={port} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\nauth_type = any
        query_wait_timeout = 3"
    );
    process::write(&ini, text);
    let running = Running::after_migration(&ini);
    Client::connect(&running.target).query("CREATE TABLE t ()").succeeded();
    cluster.primary().stop();
    assert_eq!(running.try_sql("SELECT count(*) FROM t"), None);
    cluster.primary().start();
    assert_eq!(running.try_sql("SELECT count(*) FROM t").as_deref(), Some("0"));
}

mod interop {
    use super::*;

    #[test]
    fn init_finds_patroni() {
        let (patroni, site) = (PatroniCluster::start(2), Site::new());
        let leader = patroni.leader();
        let member = &patroni.members[leader];
        let [primary, api] = [member.port, member.api_port].map(|port| format!("127.0.0.1:{port}"));
        let password = format!("ALTER ROLE postgres PASSWORD '{CLIENT_PASSWORD}'");
        Client::connect(&patroni.target(leader)).query(&password).succeeded();
        site.assert_refused(
            "",
            &["-U", "postgres", "--primary", &primary, "--promote=pgbalancer"],
            "--promote=patroni",
        );
        site.init("", &["-U", "postgres", "--primary", &primary, "--patroni", &api]).succeeded();
        assert!(!site.read("pgbalancer.conf").contains("backend_hostname"));
        let running = site.start();
        wait::until("a write", wait::LIMIT, || running.try_sql("CREATE TABLE t ()"));
    }
}

#[test]
fn grants_are_exact_and_doctor_repairs_differences() {
    let (cluster, site) = (Cluster::without_standbys(), Site::new());
    let run = |sql: &str| cluster.on_primary("postgres", sql);
    run("ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO alice; ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO alice, PUBLIC;
         REVOKE CONNECT ON DATABASE postgres FROM PUBLIC");
    let mut print = std::process::Command::new(&site.program);
    run(&tools::run(print.args(["init", "--print-sql", "--promote=pgbalancer", "-U", USER])).succeeded().out);
    let has_access = "SELECT has_function_privilege('alice', 'pgbalancer.password_of(text)', 'EXECUTE')
                      OR has_schema_privilege('alice', 'pgbalancer', 'USAGE, CREATE')";
    assert_eq!(run(has_access), "f");
    site.init(PASSWORD, &["--primary", &address(&cluster, 0), "--promote=pgbalancer"]).succeeded();
    let examine = || {
        let (_, mut problems) =
            crate::cases::bctl_doctor::run_with(&site.path("pgbalancer.conf"), &["--security"]);
        problems.retain(|(text, _)| text.contains("privilege") || text.contains("auth_query"));
        problems
    };
    let repair = |count: usize| {
        let problems = examine();
        assert_eq!(problems.len(), count, "{problems:#?}");
        for (_, solution) in problems {
            run(solution.split_once("postgres: ").expect(&solution).1);
        }
        assert_eq!(examine(), []);
    };
    assert_eq!(examine(), []);
    let changes = [
        "GRANT EXECUTE ON FUNCTION pgbalancer.password_of TO alice",
        "GRANT EXECUTE ON FUNCTION pgbalancer.password_of TO PUBLIC",
        "GRANT CREATE ON SCHEMA pgbalancer TO alice",
        "GRANT scram_user TO bob",
        "GRANT pg_read_server_files TO scram_user",
        "GRANT SELECT (rolpassword) ON pg_authid TO scram_user",
        "GRANT ALTER SYSTEM ON PARAMETER archive_command TO scram_user",
        "ALTER ROLE scram_user CREATEROLE",
        "ALTER ROLE scram_user NOREPLICATION",
        "REVOKE SELECT ON pg_hba_file_rules FROM scram_user",
    ];
    run(&changes.join(";"));
    repair(changes.len());
    run("ALTER SCHEMA pgbalancer OWNER TO alice");
    repair(1);
    run("ALTER DATABASE postgres OWNER TO alice; ALTER SCHEMA pgbalancer OWNER TO pg_database_owner");
    repair(1);
    // Without the feature, each of its grants is needless.
    process::write(&site.path("pgbalancer.conf"), site.read("pgbalancer.conf") + "failover_by_sql = off\n");
    repair(12 + usize::from(run("SELECT current_setting('server_version_num')::int >= 170000") == "t"));
}
