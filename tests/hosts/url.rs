//! `pgbalancer URL` serves at once, with an ordinary role only.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cases::bctl_doctor::run_with;
use crate::harness::balancer::Program;
use crate::harness::certs::Authority;
use crate::harness::replay::Replay;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Cluster, ConnectTarget, crashes, ports, process, shared, wait};

const USER: &str = "scram_user";

/// It has the characters that URLs and configuration files reserve.
const PASSWORD: &str = "secret'\"\\:/:@ #ä";
const ENCODED_PASSWORD: &str = "secret'\"%5C:%2F:%40%20%23%C3%A4";

/// A connection that moves to another worker gets a new server process, which would be counted again.
const ONE_WORKER: &str = "--set=num_init_children=1";

/// Starts servers on which ordinary roles may use only the database `shop`.
pub(super) fn managed_cluster(standbys: usize) -> Cluster {
    let cluster = Cluster::private_with_standbys(None, standbys);
    cluster.on_primary("postgres", "CREATE DATABASE shop OWNER scram_user");
    cluster.prepare("postgres", "REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC");
    cluster
}

/// The home directory of a user without privileges.
struct Home {
    dir: tempfile::TempDir,
    program: PathBuf,
}

impl Home {
    fn new() -> Home {
        let dir = process::server_dir("url");
        let Program::Pgbalancer(program) = Program::under_test() else {
            panic!("this test needs pgbalancer")
        };
        Home { program: process::accessible_copy(&program, dir.path()), dir }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = process::as_server_user(&self.program);
        command
            .args(arguments)
            .env("HOME", self.dir.path())
            .env("TMPDIR", self.dir.path())
            .env_remove("XDG_STATE_HOME")
            .stdin(Stdio::null());
        command
    }

    fn start(&self, command: &mut Command) -> Pooler {
        let (port, rest_port) = (ports::free(), ports::free());
        let path = self.dir.path().join(format!("log{port}"));
        let log = File::options().create(true).append(true).open(&path).unwrap();
        if command.get_envs().any(|(name, _)| name == "DATABASE_URL_FILE") {
            command
                .env("PGPOOL_PARAMS_PORT", port.to_string())
                .env("PGPOOL_PARAMS_REST_API_PORT", rest_port.to_string());
        } else {
            command.arg(format!("--port={port}")).arg(format!("--set=rest_api_port={rest_port}"));
        }
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let [host, user, database] = ["127.0.0.1", USER, "shop"].map(str::to_owned);
        let mut pooler =
            Pooler { child, log: path, rest_port, target: ConnectTarget { host, port, user, database } };
        wait::until_true("the start", || {
            assert_eq!(pooler.child.try_wait().unwrap(), None);
            pooler.log().contains("Ctrl-C stops")
        });
        pooler
    }

    fn temporary_directories(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("pgbalancer-url."))
            .collect()
    }
}

struct Pooler {
    child: Child,
    log: PathBuf,
    rest_port: u16,
    target: ConnectTarget,
}

impl Pooler {
    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    fn psql(&self, user: &str, password: &str, sql: &str) -> CommandOutput {
        tools::run(tools::psql(&self.target.with_user(user)).args(["-c", sql]).env("PGPASSWORD", password))
    }

    /// Returns the body of `/readyz`.
    fn readiness(&self) -> String {
        let url = format!("http://localhost:{}/readyz", self.rest_port);
        tools::run(Command::new("curl").args(["-s", "--noproxy", "*", &url])).out.trim().to_owned()
    }

    fn sql(&self, sql: &str) -> String {
        self.psql(USER, "scram_user_secret", sql).succeeded().out.trim().to_owned()
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || {
            String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
        });
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

/// Connects 100 clients of each user, and lets all write at once. Returns the number of server processes of each user.
async fn count_server_processes(port: u16, logins: [(&str, &str); 2]) -> [usize; 2] {
    let mut clients = Vec::new();
    for (user, password) in logins.into_iter().cycle().take(200) {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(port).dbname("shop").user(user).password(password);
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        clients.push((user, client));
    }
    let rows = join_all(clients.iter().map(async |(user, client)| {
        let row =
            client.query_one("INSERT INTO visits DEFAULT VALUES RETURNING name, pid", &[]).await.unwrap();
        assert_eq!(row.get::<_, &str>(0), *user);
        (*user, row.get::<_, i32>(1))
    }));
    let processes = BTreeSet::from_iter(rows.await);
    logins.map(|(user, _)| processes.iter().filter(|(owner, _)| *owner == user).count())
}

#[test]
fn clients_of_two_users_share_five_connections_each() {
    let (cluster, home) = (managed_cluster(0), Home::new());
    cluster.on_primary(
        "shop",
        &format!(
            "ALTER ROLE {USER} PASSWORD $${PASSWORD}$$;
             CREATE TABLE visits (name text DEFAULT session_user, pid int DEFAULT pg_backend_pid());
             GRANT ALL ON visits TO PUBLIC"
        ),
    );
    let url = format!("postgres://{USER}:{ENCODED_PASSWORD}@localhost:{}/shop", cluster.primary().port);
    let pooler = home.start(&mut home.command(&[
        &url,
        "--set",
        "default_pool_size=5",
        ONE_WORKER,
        "--operator=md5_user",
    ]));
    let (port, logins) = (pooler.target.port, [(USER, PASSWORD), ("md5_user", "md5_user_secret")]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let counts = runtime.block_on(count_server_processes(port, logins));
    assert!(counts.iter().all(|count| *count <= 5), "{counts:?}");

    // The server trusts `postgres`.
    for (user, password) in [(USER, ""), (USER, "wrong"), ("md5_user", PASSWORD), ("postgres", "any")] {
        assert!(!pooler.psql(user, password, "SELECT 1").ok, "{user} {password}");
    }
    let log = pooler.log();
    assert!(
        log.contains(&format!("postgres://{USER}@localhost:{port}/shop "))
            && log.contains("Dashboard: http://localhost:")
    );
    assert!(log.contains("primary node is 0"), "the checks can log in");
    assert_eq!(
        TcpStream::connect(("127.0.0.2", port)).unwrap_err().kind(),
        std::io::ErrorKind::ConnectionRefused,
        "only localhost"
    );
    let rules = auth::hba::load(&home.temporary_directories()[0].join("pool_hba.conf")).unwrap();
    assert_eq!([false, true].map(|has_tls| rules.find_remote_access(None, has_tls).is_some()), [false, true]);
    let pid = pooler.child.id() as i32;
    let titles = process::children(pid)
        .into_iter()
        .chain([pid])
        .flat_map(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")));
    let report = pooler.psql("md5_user", "md5_user_secret", "SHOW POOL_STATUS").succeeded().out;
    for text in titles.chain([log, report]) {
        assert!(!text.contains("secret'") && !text.contains("secret%"), "{text}");
    }

    // The password of the URL decides nothing about clients.
    cluster.on_primary("shop", &format!("ALTER ROLE {USER} PASSWORD 'new'"));
    pooler.psql(USER, "new", "SELECT 1").succeeded();
    let path = pooler.log.clone();
    drop(pooler);
    let output = fs::read_to_string(path).unwrap();
    assert!(
        output.contains(" round trip") && output.contains(" to the busiest server, at the peak"),
        "the gain at Ctrl-C: {output}"
    );
    assert!(home.temporary_directories().is_empty());
}

#[test]
fn checks_read_a_changed_password_from_its_file() {
    let (cluster, home) = (managed_cluster(0), Home::new());
    let (port, file) = (cluster.primary().port, home.dir.path().join("secret"));
    let url = |password: &str| format!("postgres://{USER}:{password}@127.0.0.1:{port}/shop");
    let checks = format!("FROM pg_stat_activity WHERE usename = '{USER}'");
    let container = format!("--container={}", home.dir.path().display());
    for (variable, argument) in [("DATABASE_URL_FILE", container), ("PGPASSFILE", url(""))] {
        let rotate = |password: &str| {
            cluster.on_primary("shop", &format!("ALTER ROLE {USER} PASSWORD '{password}'"));
            let text = if variable == "PGPASSFILE" { format!("*:*:*:*:{password}") } else { url(password) };
            process::write(&file, text + "\n");
            fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        };
        rotate("first");
        let _pooler = home.start(home.command(&[&argument]).env(variable, &file));
        rotate("second");
        cluster.on_primary("shop", &format!("SELECT pg_terminate_backend(pid, 10000) {checks}"));
        wait::until_true(variable, || {
            cluster.on_primary("shop", &format!("SELECT count(*) {checks}")) != "0"
        });
    }
}

#[test]
fn wal_functions_that_aurora_refuses_are_reported_once() {
    const REFUSE: &str = "DO $$ DECLARE name text; BEGIN
        FOREACH name IN ARRAY '{pg_current_wal_lsn, pg_current_wal_insert_lsn, pg_last_wal_replay_lsn}'::text[] LOOP
            EXECUTE format('ALTER FUNCTION %I RENAME TO %I', name, 'real_' || name);
            EXECUTE format('CREATE FUNCTION pg_catalog.%I() RETURNS pg_lsn LANGUAGE plpgsql AS %L', name,
                $f$BEGIN RAISE feature_not_supported USING MESSAGE = 'not supported for ' || 'Aurora'; END$f$);
        END LOOP; END $$";
    let (cluster, home) = (managed_cluster(1), Home::new());
    cluster.prepare("shop", REFUSE);
    let urls = [0, 1]
        .map(|node| format!("postgres://{USER}:{USER}_secret@127.0.0.1:{}/shop", cluster.nodes[node].port));
    let start = |options: &[&str]| home.start(home.command(&[&urls[0], &urls[1]]).args(options));
    let problems = || {
        let conf = home.temporary_directories()[0].join("pgbalancer.conf");
        let (_, problems) = run_with(&conf, &[]);
        problems.into_iter().filter(|(text, _)| text.contains("WAL position")).collect::<Vec<_>>()
    };
    let refusals =
        || [0, 1].map(|node| cluster.nodes[node].log.text().matches("not supported for Aurora").count());

    let pooler = start(&[]);
    let warnings = || pooler.log().matches("Its WAL position is unknown").count();
    wait::until_equal(2, warnings);
    let before = refusals();
    let mut rounds = BTreeSet::new();
    wait::until_true("further rounds", || {
        pooler.sql("SELECT count(*) FROM pg_am");
        let last =
            "SELECT max(query_start) FROM pg_stat_activity WHERE application_name LIKE 'pgbalancer check %'";
        rounds.insert(cluster.on_node(1, "postgres", last));
        rounds.len() > 3
    });
    assert_eq!((refusals(), warnings()), (before, 2));

    let (text, solution) = problems().remove(0);
    assert!(text.starts_with("[0,1] "), "{text}");
    drop(pooler);
    let (lines, _) = solution.split_once(": set ").unwrap().1.split_once(" in /").unwrap();
    let options: Vec<String> =
        lines.split(", ").map(|line| format!("--set={}", line.replace(' ', ""))).collect();
    let pooler = start(&options.iter().map(String::as_str).collect::<Vec<_>>());
    wait::until_equal(cluster.nodes[1].port.to_string(), || pooler.sql("SELECT inet_server_port()"));
    assert_eq!(problems(), []);
}

#[test]
fn standby_serves_fresh_reads_without_pg_monitor() {
    let (cluster, home) = (managed_cluster(1), Home::new());
    let passwords = home.dir.path().join(".pgpass");
    process::write(&passwords, "127.0.0.1:*:shop:scram_user:scram_user_secret");
    fs::set_permissions(passwords, PermissionsExt::from_mode(0o600)).unwrap();
    let urls = [0, 1].map(|node| format!("postgres://127.0.0.1:{}/shop", cluster.nodes[node].port));
    let mut command = home.command(&["--url-from-env", "DATABASE_URL", "--set=backend_weight0=0"]);
    let pooler = home.start(command.env("DATABASE_URL", urls.join("\n")).env("PGUSER", USER));
    // Only the schema cache knows the table behind the view.
    pooler.sql("CREATE TABLE t AS SELECT 0 AS n; CREATE VIEW v AS TABLE t");
    let read = || pooler.sql("SELECT n, inet_server_port() FROM v");
    let row = |value: u8, node: usize| format!("{value}|{}", cluster.nodes[node].port);
    wait::until_equal(row(0, 1), read);
    Replay::of(&cluster).pause();
    wait::until_true("the pause", || {
        cluster.on_node(1, "shop", "SELECT pg_get_wal_replay_pause_state()") == "paused"
    });
    pooler.sql("UPDATE t SET n = 1");
    assert_eq!(read(), row(1, 0));

    cluster.nodes[1].stop();
    wait::until_true("the detach", || pooler.log().contains("Starting degeneration"));
    cluster.nodes[1].start();
    wait::until_equal(row(1, 1), read);
    let denied = fs::read_to_string(cluster.primary().data().with_file_name("node0.log")).unwrap();
    assert!(!denied.contains("permission denied"), "{denied}");
    let conf = home.temporary_directories()[0].join("pgbalancer.conf");
    assert_eq!(crate::cases::bctl_doctor::run_with(&conf, &[]), (0, Vec::new()));
}

#[test]
fn wrong_url_gives_one_error_with_its_remedy() {
    let (cluster, home) = (managed_cluster(0), Home::new());
    let assert_refused = |url: &str, cause: &str, remedy: &str| {
        let terminal = openpty(None, None).unwrap();
        let ran = tools::run(home.command(&[url]).stdin(terminal.slave));
        let is_clear = matches!(ran.err.lines().collect::<Vec<_>>()[..], [one, two] if one.contains(cause) && two.contains(remedy));
        assert!(!ran.ok && is_clear && !ran.err.contains("secret"), "{url}: {}", ran.err);
    };
    let port = cluster.primary().port.to_string();
    let url = format!("postgres://scram_user:scram_user_secret@localhost:{port}/shop");
    assert_refused(
        &url.replace("localhost", "no-such-host.invalid"),
        "could not resolve",
        "Check the host name",
    );
    assert_refused(&url.replace(&port, &ports::free().to_string()), "could not connect", "the port");
    assert_refused(
        &url.replace("secret", "secret2"),
        "password authentication failed",
        "the password in the URL",
    );
    assert_refused(&url.replace("secret", "/secret"), "malformed", "%2F");
    assert_refused(&url.replace("shop", "postgres"), "permission denied", "Name a database");
    assert_refused(&format!("{url}?gssencmode=require"), "not supported", "Remove it");
    assert_refused(&format!("{url}?sslmode=require"), "does not support TLS", "sslmode=disable");
    let authority = Authority::new();
    authority.secure(&cluster);
    assert_refused(&format!("{url}?sslmode=verify-full"), "TLS", "sslrootcert=FILE");
    let verified = format!("{url}?sslmode=verify-full&sslrootcert={}", authority.cert().display());
    assert_refused(&verified.replace("localhost", "127.0.0.1"), "certificate", "host name");
    cluster.primary().stop();
    let settings = cluster.primary().data().join("postgresql.auto.conf");
    process::write(
        &settings,
        fs::read_to_string(&settings).unwrap() + "ssl_max_protocol_version = 'TLSv1.2'\n",
    );
    cluster.primary().start();
    assert_refused(&format!("{verified}&ssl_min_protocol_version=TLSv1.3"), "TLS", "sslrootcert");
    assert_eq!(home.start(&mut home.command(&[&verified])).sql("SELECT 1"), "1");
}

fn url_of(cluster: &Cluster, node: usize) -> String {
    format!("postgres://{USER}:{USER}_secret@127.0.0.1:{}/shop", cluster.nodes[node].port)
}

#[test]
fn unattended_start_uses_the_servers_that_answer_and_later_the_others() {
    let (cluster, home) = (managed_cluster(1), Home::new());
    let foreign = managed_cluster(0);
    cluster.on_primary("shop", "CREATE TABLE t AS SELECT 1; GRANT ALL ON t TO PUBLIC");
    cluster.catch_up();
    [&cluster.nodes[1], foreign.primary()].iter().for_each(|node| node.stop());
    let urls = [url_of(&cluster, 1), url_of(&foreign, 0), url_of(&cluster, 0)];
    let pooler = home.start(home.command(&["--set=backend_weight0=0"]).args(&urls));
    let read = || pooler.sql("SELECT inet_server_port() FROM t");
    assert_eq!(read(), cluster.primary().port.to_string());
    assert!(pooler.log().contains("node 1: is used when it answers") && pooler.readiness() == "ready");
    [foreign.primary(), &cluster.nodes[1]].iter().for_each(|node| node.start());
    wait::until_equal(cluster.nodes[1].port.to_string(), read);
    // Its first answer may be too late for the round that has found the standby.
    let row = wait::until("an answer of the foreign server", wait::LIMIT, || {
        let row = pooler.sql("SHOW POOL_NODES").lines().nth(2).unwrap().to_owned();
        (!row.contains("|unknown|")).then_some(row)
    });
    assert!(row.contains("|down|up|"), "{row}");

    let wrong = tools::run(&mut home.command(&[&urls[2].replace("secret", "wrong")]));
    assert!(!wrong.ok && wrong.err.contains("password authentication failed"), "{}", wrong.err);
}

#[test]
fn clients_of_an_unattended_start_wait_for_the_primary() {
    let (cluster, home) = (managed_cluster(1), Home::new());
    cluster.catch_up();
    cluster.primary().stop();
    let urls = [url_of(&cluster, 0), url_of(&cluster, 1)];
    let with_standby = home.start(home.command(&[]).args(&urls));
    cluster.nodes[1].stop();
    let without_any = home.start(home.command(&[]).args(&urls));
    std::thread::scope(|scope| {
        for (table, pooler) in [("a", &with_standby), ("b", &without_any)] {
            assert!(!pooler.readiness().starts_with("ready"));
            scope.spawn(move || pooler.sql(&format!("CREATE TABLE {table} ()")));
        }
        wait::hold(Duration::from_millis(500));
        cluster.nodes[1].start();
        // A standby that cannot stream must not hold the primary back.
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET primary_conninfo = ''");
        cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
        cluster.primary().start();
    });
    for pooler in [&with_standby, &without_any] {
        wait::until_equal("ready".to_owned(), || pooler.readiness());
    }
}

impl Home {
    fn serve(&self, cluster: &Cluster, nodes: &[usize], options: &[&str]) -> Pooler {
        let mut command = self.command(options);
        command.arg("--set=failover_wait_timeout=1").args(nodes.iter().map(|node| url_of(cluster, *node)));
        self.start(&mut command)
    }

    /// Runs a command of `bctl` as the log has printed it.
    fn bctl(&self, command: &str) -> CommandOutput {
        let link = self.dir.path().join("bctl");
        if !link.exists() {
            std::os::unix::fs::symlink(&self.program, &link).unwrap();
        }
        let mut bctl = process::as_server_user(&link);
        tools::run(bctl.args(command.split(' ').skip(1)).env("HOME", self.dir.path()).stdin(Stdio::null()))
    }
}

impl Pooler {
    /// Returns the port of the server that has committed the row, if any.
    fn insert(&self, row: u32) -> Option<u16> {
        let sql = format!("WITH added AS (INSERT INTO t VALUES ({row})) SELECT inet_server_port()");
        self.psql(USER, "scram_user_secret", &sql).out.trim().parse().ok()
    }

    fn wait_for_insert(&self, row: u32) -> u16 {
        wait::until("a commit", wait::LIMIT, || self.insert(row))
    }

    fn wait_log(&self, text: &str) {
        wait::until_true(text, || self.log().contains(text));
    }
}

/// Returns a primary and its standby, with the table `t`.
fn pair_with_table() -> Cluster {
    let cluster = managed_cluster(1);
    cluster.on_primary("shop", "CREATE TABLE t (n int); GRANT ALL ON t TO PUBLIC");
    cluster.catch_up();
    cluster
}

/// Lets node 1 replace node 0 while pgbalancer runs, commits row 1, and stops everything.
fn fail_over_and_stop(cluster: &Cluster, pooler: Pooler) {
    cluster.nodes[0].stop();
    cluster.nodes[1].promote();
    assert_eq!(pooler.wait_for_insert(1), cluster.nodes[1].port);
    drop(pooler);
    cluster.nodes[1].stop();
}

#[test]
fn restart_does_not_return_to_the_replaced_primary() {
    let (cluster, home) = (pair_with_table(), Home::new());
    let [old, new] = [0, 1].map(|node| &cluster.nodes[node]);
    fail_over_and_stop(&cluster, home.serve(&cluster, &[0, 1], &[]));

    // No server tells its system identifier at this start.
    let pooler = home.serve(&cluster, &[1, 0], &[]);
    old.start();
    wait::until_true("a verdict", || {
        ["has replaced", "primary node is"].iter().any(|it| pooler.log().contains(it))
    });
    assert_eq!(pooler.insert(2), None);
    new.start();
    assert_eq!(pooler.wait_for_insert(3), new.port);
    assert_eq!(cluster.on_node(0, "shop", "SELECT count(*) FROM t"), "0");
    pooler.wait_log(&format!("--primary '127.0.0.1:{}'", new.port));
    drop(pooler);

    let pooler = home.serve(&cluster, &[0, 1], &[]);
    assert_eq!(pooler.insert(4), Some(new.port));
    assert_eq!(pooler.sql("SELECT sum(n) FROM t"), "8");
    drop(pooler);

    // A restored copy has the same system identifier and the earlier timeline, but another address.
    let copy = url_of(&cluster, 0).replace("127.0.0.1", "localhost");
    assert_eq!(home.start(&mut home.command(&[&copy])).insert(5), Some(old.port));
}

#[test]
fn printed_command_ends_the_refusal_in_a_container() {
    let (cluster, home) = (pair_with_table(), Home::new());
    let volume = process::server_dir("volume");
    let container = format!("--container={}", volume.path().display());
    let start = || home.serve(&cluster, &[0, 1], &[&container, "--listen=127.0.0.1"]);
    fail_over_and_stop(&cluster, start());
    cluster.nodes[0].start();
    let pooler = start();
    assert_eq!(pooler.insert(2), None);
    assert!(!home.dir.path().join(".local").exists());
    let log = pooler.log();
    let command = log.split_once("instead, run: ").unwrap().1.lines().next().unwrap();
    home.bctl(&format!("{command} --yes")).succeeded();
    assert_eq!(pooler.wait_for_insert(3), cluster.nodes[0].port);
    drop(pooler);

    // The choice outlasts a restart, although the other server has the later timeline.
    assert_eq!(start().insert(4), Some(cluster.nodes[0].port));
    cluster.nodes[0].stop();
    cluster.nodes[1].start();
    assert_eq!(start().insert(5), None);
}

#[test]
fn two_primaries_without_a_record_get_no_advice_to_rewind() {
    const BOTH: &str = "both run as primaries, and no record shows which one is right";
    let (cluster, home) = (pair_with_table(), Home::new());
    // No record can be written below a file.
    fs::write(home.dir.path().join(".local"), "").unwrap();
    fail_over_and_stop(&cluster, home.serve(&cluster, &[0, 1], &[]));
    cluster.nodes[0].start();
    let pooler = home.serve(&cluster, &[0, 1], &[]);
    assert_eq!(pooler.insert(2), Some(cluster.nodes[0].port));
    cluster.nodes[1].start();
    wait::until_true("a report", || [BOTH, "rejoin"].iter().any(|it| pooler.log().contains(it)));
    let report = home.bctl(&format!("bctl doctor -p {}", pooler.rest_port));
    for text in [pooler.log(), report.out] {
        assert!(text.contains("only on node 0") && text.contains("only on node 1"), "{text}");
        assert!(!text.contains("pgbalancer rejoin"), "{text}");
    }
    assert!(pooler.log().contains("could not keep the record of the primary"));
    let refused = tools::run(home.command(&[]).args([0, 1].map(|node| url_of(&cluster, node))));
    assert!(!refused.ok && refused.err.contains(BOTH), "{}", refused.err);

    // The steps of the hint.
    cluster.nodes[0].stop();
    let choice = format!("bctl nodes promote 1 --accept-loss --yes -p {}", pooler.rest_port);
    wait::until_true("the choice", || home.bctl(&choice).ok);
    assert_eq!(pooler.wait_for_insert(3), cluster.nodes[1].port);
}

#[test]
fn instance_of_a_promoted_copy_does_not_bar_the_primary() {
    let (cluster, home) = (pair_with_table(), Home::new());
    let [primary, copy] = [0, 1].map(|node| Some(cluster.nodes[node].port));
    let twins = [(); 2].map(|()| home.serve(&cluster, &[0, 1], &[]));
    assert_eq!(twins.each_ref().map(|pooler| pooler.insert(1)), [primary; 2]);
    drop(twins);
    cluster.nodes[1].promote();
    let of_copy = home.serve(&cluster, &[1], &[]);
    assert_eq!(of_copy.insert(2), copy);
    assert_eq!(home.serve(&cluster, &[0], &[]).insert(3), primary);
}

#[test]
fn single_server_sleeps_until_the_next_client() {
    let (cluster, home) = (managed_cluster(0), Home::new());
    let settings = ["--set=server_sleep_timeout=1", "--set=min_pool_size=2", "--set=health_check_timeout=1"];
    let pooler = home.start(home.command(&settings).arg(url_of(&cluster, 0)));
    pooler.sql("CREATE TABLE t AS SELECT 1; TABLE t");
    let connections = format!("SELECT count(*) FROM pg_stat_activity WHERE usename = '{USER}'");
    wait::until_equal("ready, asleep".to_owned(), || pooler.readiness());
    wait::until_equal("0".to_owned(), || cluster.on_primary("postgres", &connections));

    // As a provider does. The probes of an orchestrator wake nothing.
    cluster.primary().stop();
    let provider = TcpListener::bind(("127.0.0.1", cluster.primary().port)).unwrap();
    provider.set_nonblocking(true).unwrap();
    for _ in 0..5 {
        assert_eq!(pooler.readiness(), "ready, asleep");
        assert!(!pooler.psql(USER, "", "SELECT").ok);
        wait::hold(Duration::from_millis(500));
    }
    assert_eq!(
        provider.accept().unwrap_err().kind(),
        std::io::ErrorKind::WouldBlock,
        "a connection during the sleep"
    );
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(pooler.sql("TABLE t"), "1"));
        wait::until_true("the first connection", || provider.accept().is_ok());
        drop(provider);
        cluster.primary().start();
    });
    assert!(!pooler.log().contains("Starting degeneration"));
}

/// Passes a connection on to the server if its `options` begin with `endpoint=one`, without that word.
fn relay_as_provider(mut client: TcpStream, port: u16) -> io::Result<()> {
    let mut length = [0; 4];
    client.read_exact(&mut length)?;
    let mut packet = vec![0; u32::from_be_bytes(length) as usize - 4];
    client.read_exact(&mut packet)?;
    let word = b"endpoint=one";
    let Some(at) = packet.windows(word.len()).position(|it| it == word) else { return Ok(()) };
    packet[at..at + word.len()].fill(b' ');
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    server.write_all(&[&length, &*packet].concat())?;
    let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
    io::copy(&mut client, &mut server)?;
    server.shutdown(Shutdown::Both)
}

#[test]
fn printed_url_means_what_the_given_one_means() {
    let (home, port, database) = (Home::new(), shared().primary().port, shared().database("printed_url"));
    let provider = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "postgres://{}/{database}?user={USER}&password={USER}_secret&sslmode=disable&application_name=a%26b\
         &options=endpoint%3Done%20-c%20search_path%3Dtenant",
        provider.local_addr().unwrap()
    );
    std::thread::spawn(move || {
        for client in provider.incoming().flatten() {
            std::thread::spawn(move || relay_as_provider(client, port));
        }
    });
    let pooler = home.start(&mut home.command(&[&url]));
    let log = pooler.log();
    let printed = log.split_whitespace().find(|word| word.starts_with("postgres://")).unwrap();
    assert!(!printed.contains("endpoint") && !log.contains("_secret"));
    wait::until_true("a login of the checks", || pooler.log().contains("primary node is 0"));
    let mut psql = tools::psql(&pooler.target);
    psql.args([printed, "-c", "SHOW search_path", "-c", "SHOW application_name"]);
    assert_eq!(tools::run(psql.env("PGPASSWORD", "scram_user_secret")).succeeded().out, "tenant\na&b\n");
}

#[test]
fn hangup_of_the_terminal_ends_the_program_and_removes_the_password() {
    let (home, terminal) = (Home::new(), openpty(None, None).unwrap());
    // The program must not inherit the end of the window.
    let window = terminal.master.try_clone().unwrap();
    drop(terminal.master);
    let url = format!("postgres://alice@127.0.0.1:{}", shared().primary().port);
    let mut pooler = home.start(home.command(&[&url]).stdin(terminal.slave));
    let pid = Pid::from_raw(pooler.child.id() as i32);
    kill(pid, Signal::SIGHUP).unwrap();
    wait::until_true("a reload", || pooler.log().contains("reload"));
    drop(window);
    kill(pid, Signal::SIGHUP).unwrap();
    wait::until_true("the end", || pooler.child.try_wait().unwrap().is_some());
    assert!(home.temporary_directories().is_empty());
}

#[test]
fn renewed_authority_of_the_url_is_used() {
    let (cluster, home, [first, second]) =
        (managed_cluster(0), Home::new(), [(); 2].map(|()| Authority::new()));
    first.secure(&cluster);
    let file = home.dir.path().join("ca.crt");
    process::write(&file, fs::read(first.cert()).unwrap());
    let port = cluster.primary().port;
    let url = format!(
        "postgres://{USER}:scram_user_secret@localhost:{port}/shop?sslmode=verify-full&sslrootcert=ca.crt"
    );
    let pooler = home.start(home.command(&[&url, ONE_WORKER]).current_dir(home.dir.path()));
    process::write(&file, [&first, &second].map(|it| fs::read(it.cert()).unwrap()).concat());
    wait::until_true("the renewal", || pooler.log().contains("loaded the changed certificates"));
    second.secure(&cluster);
    wait::until_true("a new connection", || pooler.psql(USER, "scram_user_secret", "SELECT 1").ok);
}

#[test]
fn channel_binding_works_with_hashes_or_gets_a_remedy() {
    let (cluster, home, authority) = (managed_cluster(0), Home::new(), Authority::new());
    authority.secure(&cluster);
    let (port, ca) = (cluster.primary().port, authority.cert());
    let url = format!(
        "postgres://{USER}:{USER}_secret@localhost:{port}/shop?channel_binding=require&sslrootcert={}",
        ca.display()
    );
    let log_in = |pooler: &Pooler| {
        let mut psql = tools::psql(&pooler.target);
        let settings = "dbname=shop sslmode=require channel_binding=require password=scram_user_secret";
        tools::run(psql.args(["-d", settings, "-c", "SELECT 1"]))
    };
    let remedies = |pooler: &Pooler| pooler.log().matches("give clients sslmode=verify-full").count();
    let pooler = home.start(&mut home.command(&[&url, ONE_WORKER]));
    assert_eq!(remedies(&pooler), 1);
    assert!(log_in(&pooler).err.contains("channel binding"));
    wait::until_equal(2, || remedies(&pooler));

    cluster.on_primary("shop", &format!("ALTER ROLE {USER} SUPERUSER"));
    let pooler = home.start(&mut home.command(&[&url, ONE_WORKER]));
    log_in(&pooler).succeeded();
    assert_eq!(remedies(&pooler), 0);
}

#[test]
fn trusting_server_admits_only_the_login_of_the_url() {
    let url = format!("postgres://alice:{ENCODED_PASSWORD}@127.0.0.1:{}/postgres", shared().primary().port);
    let home = Home::new();
    let mut pooler = home.start(&mut home.command(&[&url, "--set=auth_failure_delay=0"]));
    pooler.target.database = "postgres".to_owned();
    // The second round finds known logins and pooled connections.
    for _ in 0..2 {
        assert_eq!(pooler.psql("alice", PASSWORD, "SELECT current_user").succeeded().out.trim(), "alice");
        for (user, password) in [("alice", "wrong"), ("bob", PASSWORD)] {
            assert!(pooler.psql(user, password, "").err.contains("password authentication failed"), "{user}");
        }
    }
}

#[test]
fn start_removes_only_the_files_of_killed_processes() {
    let (home, url) = (Home::new(), format!("postgres://alice@127.0.0.1:{}", shared().primary().port));
    let start = || home.start(&mut home.command(&[&url]));
    let mut killed = start();
    assert!(killed.log().contains("--set allow_server_trust=on"), "the server trusts alice");
    let left = home.temporary_directories().remove(0);
    let _running = start();
    crashes::kill(killed.child.id().cast_signed());
    killed.child.wait().unwrap();
    wait::until_true("the end of its children", || File::open(&left).unwrap().try_lock().is_ok());
    drop(start());
    assert!(!left.exists() && home.temporary_directories().len() == 1);
}

#[test]
fn ordinary_role_counts_the_connections_of_others() {
    use auth::pgclient::client::{Client, Target};
    let _others = [(); 3].map(|()| crate::harness::Client::connect(&shared().target(0, "postgres")));
    let text = format!("backend_hostname0 = '127.0.0.1'\nbackend_port0 = {}", shared().primary().port);
    let config = state::config::parse_text(&text, Path::new("/a"), &|_| Ok(String::new())).unwrap().config;
    let mut client =
        Client::connect(&Target::of(&config.backends()[0], "bob", "postgres"), None, wait::LIMIT).unwrap();
    let answer = cluster::probe::query::query_node(&mut client, wait::LIMIT).unwrap();
    assert!(answer.connections.unwrap().open >= 4);
}

mod long {
    use super::*;

    #[test]
    fn failover_of_a_managed_service_is_followed() {
        let (cluster, home) = (managed_cluster(1), Home::new());
        let urls = [0, 1].map(|node| url_of(&cluster, node));
        let pooler = home.start(&mut home.command(&[&urls[1], &urls[0]]));
        let alone = home.start(&mut home.command(&[&urls[0]]));
        pooler.sql("CREATE TABLE t ()");
        let wait_for_write = |pooler: &Pooler| {
            wait::until_true("a write", || {
                pooler.psql(USER, "scram_user_secret", "INSERT INTO t DEFAULT VALUES").ok
            });
        };
        cluster.primary().stop();
        wait::hold(Duration::from_secs(6));
        cluster.primary().start();
        [&pooler, &alone].into_iter().for_each(wait_for_write);
        cluster.catch_up();
        cluster.primary().kill();
        cluster.on_node(1, "postgres", "SELECT pg_promote()");
        wait_for_write(&pooler);
    }
}
