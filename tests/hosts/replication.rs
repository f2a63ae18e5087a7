//! Replication connections: pg_receivewal, pg_basebackup and pg_recvlogical through the program, with real
//! servers.

use std::process::{Child, Command, Stdio};

use super::failover::{conf, start, wait_statuses};
use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::client::assert_closed;
use crate::harness::pcp::tool;
use crate::harness::process::quoted;
use crate::harness::process::{self, as_server_user};
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, POOL_ACTIVITY, ports, rest, shared, wait};

/// Returns a command for a replication tool, which writes files as the ordinary user.
fn replication_tool(program: &str, target: &ConnectTarget, arguments: &[&str]) -> Command {
    let mut command = as_server_user(&tools::pg_bin().join(program));
    command.args(["-w", "-h", &target.host, "-p", &target.port.to_string(), "-U", &target.user]);
    // libpq must not look for certificates in the home directory of another user.
    command.env("PGCONNECT_TIMEOUT", "30").env("HOME", "/").args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn finish(tool: Child) -> CommandOutput {
    tool.wait_with_output().unwrap().into()
}

/// Starts a server for logical replication, without standbys.
fn logical_cluster() -> Cluster {
    let cluster = Cluster::without_standbys();
    cluster.on_primary("postgres", "ALTER SYSTEM SET wal_level = logical");
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    cluster
}

/// Waits until a server sends WAL to a client with this application name.
fn wait_streaming(cluster: &Cluster, node: usize, application: &str) {
    let sql = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = '{application}' AND state = 'streaming'"
    );
    wait::until_true("the stream", || cluster.on_node(node, "postgres", &sql) == "1");
}

/// Receives WAL with more than 30 MB, and compares the files with those of the server.
/// `tls`: on both connections.
fn receive_wal(cluster: &Cluster, target: &ConnectTarget, tls: bool) {
    let directory = process::server_dir("wal");
    let path = directory.path().to_str().unwrap();
    let mut receiver = replication_tool("pg_receivewal", target, &["-D", path, "--no-loop"]);
    let receiver = receiver.env("PGSSLMODE", if tls { "require" } else { "disable" }).spawn().unwrap();
    wait_streaming(cluster, 0, "pg_receivewal");
    let is_secured = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_replication USING (pid)";
    assert_eq!(cluster.on_primary("postgres", is_secured), if tls { "t" } else { "f" });
    let first = cluster.on_primary("postgres", "SELECT pg_walfile_name(pg_current_wal_lsn())");
    let rows = "SELECT i, repeat('x', 100) FROM generate_series(1, 200000) i";
    cluster.on_primary("postgres", &format!("CREATE TABLE received AS {rows}"));
    let last = cluster.on_primary("postgres", "SELECT pg_walfile_name(pg_switch_wal())");
    assert_ne!(first, last);
    wait::until_true("the last file", || directory.path().join(&last).exists());
    for name in [first, last] {
        let original = cluster.primary().data().join("pg_wal").join(&name);
        let is_equal =
            std::fs::read(directory.path().join(&name)).unwrap() == std::fs::read(original).unwrap();
        assert!(is_equal, "{name}");
    }
    end(receiver);
    cluster.on_primary("postgres", "DROP TABLE received");
}

/// Ends a tool by SIGINT, on which it disconnects in an orderly way.
fn end(tool: Child) -> CommandOutput {
    let pid = nix::unistd::Pid::from_raw(tool.id() as i32);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    finish(tool).succeeded()
}

#[test]
fn pg_receivewal_gets_the_wal_of_the_primary() {
    let cluster = Cluster::without_standbys();
    let balancer = Balancer::start(Conf::of(&cluster));
    receive_wal(&cluster, &balancer.target("postgres"), false);
    let left = "SELECT count(*) FROM pg_stat_replication";
    wait::until_equal("0".to_owned(), || cluster.on_primary("postgres", left));
}

/// The tool opens two connections: for the files, and for the WAL that is written meanwhile.
#[test]
fn pg_basebackup_makes_a_copy_that_starts() {
    // The shared servers have the databases of all tests: gigabytes.
    let cluster = &Cluster::private();
    let database = cluster.database("backup");
    cluster.prepare(&database, "CREATE TABLE t AS SELECT generate_series(1, 300000) i");
    let standby = "'pg_basebackup:standby'";
    for preference in ["''", standby] {
        let balancer =
            Balancer::start(Conf::of(cluster).set("app_name_redirect_preference_list", preference));
        let copy = process::server_dir("copy");
        let data = copy.path().join("data");
        let arguments = ["-D", data.to_str().unwrap(), "-X", "stream", "-c", "fast", "--no-sync"];
        finish(replication_tool("pg_basebackup", &balancer.target(&database), &arguments).spawn().unwrap())
            .succeeded();
        let port = ports::free();
        let settings = format!("\nport = {port}\nunix_socket_directories = '{}'\n", copy.path().display());
        let conf = data.join("postgresql.conf");
        let text = std::fs::read_to_string(&conf).unwrap() + &settings;
        process::write(&conf, text);
        // A copy of a standby would stream from the primary.
        let _ = std::fs::remove_file(data.join("standby.signal"));
        let pg_ctl = |command: &str| {
            let mut run = as_server_user(&cluster.primary().bin.join("pg_ctl"));
            run.arg("-D").arg(&data).args(["-w", "-m", "immediate", "-l"]).arg(copy.path().join("log"));
            run.arg(command).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap()
        };
        assert!(pg_ctl("start").success(), "{preference}");
        let target = ConnectTarget { port, ..cluster.target(0, &database) };
        let count = Client::connect(&target).query_value("SELECT count(*) FROM t");
        pg_ctl("stop");
        assert_eq!(count, "300000", "{preference}");
    }
}

#[test]
fn pg_recvlogical_gets_the_changes_of_its_database() {
    let cluster = logical_cluster();
    let database = cluster.database("changes");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::of(&cluster));
    let target = balancer.target(&database);
    let slot = ["-d", &database, "-S", "changes"];
    let run = |arguments: &[&str]| {
        replication_tool("pg_recvlogical", &target, &[&slot, arguments].concat()).spawn().unwrap()
    };
    finish(run(&["--create-slot", "-P", "test_decoding"])).succeeded();
    let directory = process::server_dir("changes");
    let file = directory.path().join("changes");
    let receiver = run(&["--start", "-F", "0", "-f", file.to_str().unwrap()]);
    wait_streaming(&cluster, 0, "pg_recvlogical");
    Client::connect(&target).query("INSERT INTO t SELECT generate_series(1, 20000)").succeeded();
    let received = || std::fs::read_to_string(&file).unwrap_or_default();
    wait::until_true("the last change", || received().contains("INSERT: n[integer]:20000\nCOMMIT"));
    assert_eq!(received().matches("INSERT").count(), 20_000);
    end(receiver);
    finish(run(&["--drop-slot"])).succeeded();
}

/// Connects for logical replication.
fn connect_for_sql(target: &ConnectTarget) -> Client {
    Client::try_connect(target, &[("replication", "database")]).unwrap()
}

#[test]
fn replication_connection_runs_sql_and_can_be_cancelled() {
    let cluster = shared();
    let database = cluster.database("replication_sql");
    let balancer = Balancer::start(Conf::of(cluster).set("rest_api_enabled", "on"));
    let mut client = connect_for_sql(&balancer.target(&database));
    assert_eq!(client.query("IDENTIFY_SYSTEM").succeeded().columns().len(), 4);
    assert_eq!(client.query_value("SELECT current_database()"), database);
    assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
    client.simple("SELECT pg_sleep(60)").send();
    let sql = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}' AND wait_event = 'PgSleep'"
    );
    wait::until_true("the statement to run", || cluster.on_primary("postgres", &sql) == "1");
    let sessions = rest::get(&balancer, "/api/v1/sessions").success_json().to_string();
    assert!(sessions.contains(&database) && sessions.contains("active"), "{sessions}");
    client.cancel();
    assert_eq!(client.read_until_ready().error_code(), "57014");
    assert_eq!(client.query_value("SELECT repeat('x', 1000000)").len(), 1_000_000);
    // The server connection ends with the client.
    let sql = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    client.terminate();
    wait::until_equal("0".to_owned(), || cluster.on_primary("postgres", &sql));
}

/// Starts to stream WAL; returns the client when the first data has arrived.
fn stream_wal(cluster: &Cluster, target: &ConnectTarget, application: &str) -> Client {
    let options = [("replication", "true"), ("application_name", application)];
    let mut client = Client::try_connect(target, &options).unwrap();
    let from = client.query("IDENTIFY_SYSTEM").succeeded().rows()[0][2].clone().unwrap();
    client.simple(&format!("START_REPLICATION PHYSICAL {from}")).send();
    assert_eq!(client.read().unwrap().kind, 'W');
    cluster.on_primary("postgres", "CREATE TABLE IF NOT EXISTS written (); DROP TABLE written");
    assert_eq!(client.read().unwrap().kind, 'd');
    client
}

/// Returns the error that ends the stream.
fn read_stream_error(client: &mut Client) -> (String, String) {
    loop {
        let message = client.read().expect("an error before the end of the connection");
        if message.kind == 'E' {
            let report = message.report();
            assert_closed(client.read());
            return (report.code, report.message);
        }
    }
}

#[test]
fn lost_node_ends_its_replication_connections() {
    let cluster = Cluster::private();
    let rules = "'one:1,two:2,standby:standby'";
    let balancer = start(conf(&cluster).set("app_name_redirect_preference_list", rules));
    let target = balancer.target("postgres");
    let mut clients: Vec<Client> =
        ["any", "one", "two"].iter().map(|name| stream_wal(&cluster, &target, name)).collect();
    for (node, name) in ["any", "one", "two"].iter().enumerate() {
        wait_streaming(&cluster, node, name);
    }
    // The first standby, for all connections of a tool.
    let _also = stream_wal(&cluster, &target, "standby");
    wait_streaming(&cluster, 1, "standby");
    tool(&balancer, "pcp_detach_node 2").succeeded();
    let (code, message) = read_stream_error(&mut clients[2]);
    assert_eq!(code, "57P01");
    assert!(message.starts_with("terminating replication connection to backend 2: "), "{message}");
    cluster.nodes[0].kill();
    let (code, message) = read_stream_error(&mut clients[0]);
    assert_eq!(code, "57P01");
    assert!(message.contains("replication connection to backend 0"), "{message}");
    wait_statuses(&balancer, ["down", "up", "down"]);
    assert!(!clients[1].is_closed_within(std::time::Duration::from_millis(100)), "node 1 is still in use");
}

#[test]
fn shutdown_ends_replication_connections_with_an_error() {
    let mut balancer = Balancer::start(Conf::of(shared()));
    let mut client = stream_wal(shared(), &balancer.target("postgres"), "shutdown");
    balancer.signal(nix::sys::signal::Signal::SIGINT);
    assert_eq!(read_stream_error(&mut client).0, "57P01");
    assert!(balancer.exit().success());
}

#[test]
fn physical_replication_needs_its_own_hba_line() {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on");
    let rules =
        "host all all all trust\nhost replication postgres all trust\nhost replication alice all reject\n";
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules)]);
    let target = balancer.target("postgres");
    let log_in = |user: &str, kind: &str| {
        let result = Client::try_connect(&target.with_user(user), &[("replication", kind)]);
        result.map(drop).map_err(|error| error.message)
    };
    assert_eq!(log_in("postgres", "true"), Ok(()));
    assert_eq!(log_in("postgres", "database"), Ok(()));
    assert_eq!(log_in("alice", "true"), Err("client authentication failed".to_owned()));
    // Accepted here, but the server requires an attribute of the role.
    let refused = log_in("alice", "database").unwrap_err();
    assert!(refused.contains("REPLICATION") || refused.contains("replication role"), "{refused}");
}

/// The client stops reading while the server sends more than 100 MB.
#[test]
fn slow_receiver_pauses_the_server() {
    let cluster = Cluster::without_standbys();
    let conf = Conf::of(&cluster).set("num_init_children", "4");
    let balancer = Balancer::start(conf);
    let client = stream_wal(&cluster, &balancer.target("postgres"), "slow");
    let worker = balancer.worker_of(&client);
    let before = process::peak_memory_kib(worker);
    let rows = "SELECT i, repeat('x', 1000) FROM generate_series(1, 100000) i";
    cluster.on_primary("postgres", &format!("CREATE TABLE t AS {rows}"));
    // Written faster than the client reads, the WAL must wait on the server.
    let sent = "SELECT sent_lsn FROM pg_stat_replication";
    let mut observer = Client::connect(&cluster.target(0, "postgres"));
    wait::until_true("the server to be paused", || {
        let first = observer.query_value(sent);
        (0..500).all(|_| observer.query_value(sent) == first)
    });
    let behind = "SELECT pg_current_wal_flush_lsn() - sent_lsn > 50000000 FROM pg_stat_replication";
    assert_eq!(cluster.on_primary("postgres", behind), "t");
    let grown = process::peak_growth_kib(worker, before);
    assert!(grown < 4096, "the worker needs {grown} KiB more");
}

#[test]
fn replication_works_over_tls_on_both_sides() {
    let cluster = Cluster::without_standbys();
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost,IP:127.0.0.1");
    for (name, value) in
        [("ssl", "on".to_owned()), ("ssl_cert_file", quoted(&pair.cert)), ("ssl_key_file", quoted(&pair.key))]
    {
        cluster.on_primary("postgres", &format!("ALTER SYSTEM SET {name} = {value}"));
    }
    cluster.on_primary("postgres", "SELECT pg_reload_conf()");
    let conf = Conf::of(&cluster)
        .set("ssl", "on")
        .set("ssl_cert", &quoted(&pair.cert))
        .set("ssl_key", &quoted(&pair.key))
        .set("ssl_ca_cert", &quoted(&authority.cert()))
        .set("backend_sslmode0", "'verify-full'");
    let balancer = Balancer::start(conf);
    receive_wal(&cluster, &balancer.target("postgres"), true);
}
