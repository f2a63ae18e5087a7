//! Several clusters behind one port. Most tests give all of them the shared servers, and tell them apart by a setting.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use openssl::ssl::{SslConnector, SslMethod, SslStream};

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::message::{Message, Report};
use crate::harness::process::quoted;
use crate::harness::promtool::Page;
use crate::harness::{Balancer, Client, crashes, process, rest, shared, tools, wait};

const WHICH: &str = "SELECT current_setting('test.cluster')";

fn cluster(name: &str) -> Conf {
    let options = format!("'-c test.cluster={name}'");
    Conf::of(shared()).without_node(2).set("backend_options0", &options).set("backend_options1", &options)
}

/// `shop` is in the main cluster, `invoices` in `billing`, and all other names in `rest`.
fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    start_by(&[], change)
}

/// As `start`, with these words before the command.
fn start_by(launcher: &[&str], change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let main =
        cluster("main").with_row(0, "shop", "").with_row(1, "invoices", "billing").with_row(2, "*", "rest");
    let mut balancer = Balancer::prepare(Program::under_test(), change(main));
    balancer.launcher = launcher.iter().copied().map(str::to_owned).collect();
    for name in ["billing", "rest"] {
        balancer.write_cluster(name, &cluster(name));
    }
    balancer.start_prepared();
    for name in ["billing", "rest"] {
        balancer.wait_log(&format!("[{name}] pgbalancer successfully started"));
    }
    balancer
}

fn with_tls(conf: Conf, authority: &Authority) -> Conf {
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    conf.set("ssl", "on")
        .set("ssl_cert", &quoted(&pair.cert))
        .set("ssl_key", &quoted(&pair.key))
        .set("ssl_ca_cert", &quoted(&authority.cert()))
}

fn start_with_tls(authority: &Authority) -> Balancer {
    start(|conf| with_tls(conf, authority))
}

fn tls_connector(authority: &Authority) -> SslConnector {
    let mut connector = SslConnector::builder(SslMethod::tls()).unwrap();
    connector.set_ca_file(authority.cert()).unwrap();
    connector.set_alpn_protos(b"\x0apostgresql").unwrap();
    connector.build()
}

fn open_tls(balancer: &Balancer, connector: &SslConnector) -> SslStream<TcpStream> {
    let socket = TcpStream::connect(("127.0.0.1", balancer.port)).unwrap();
    socket.set_read_timeout(Some(wait::LIMIT)).unwrap();
    socket.set_nodelay(true).unwrap();
    connector.connect("localhost", socket).unwrap()
}

fn packet(kind: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    let body = body.as_ref();
    [kind.as_bytes(), &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

/// Returns the cluster that serves a name, or the SQLSTATE of the refusal.
fn cluster_of(balancer: &Balancer, database: &str) -> String {
    let answer =
        Client::try_connect(&balancer.target(database), &[]).map(|mut client| client.try_query(WHICH));
    match answer {
        Ok(reply) => reply.ok().and_then(|reply| reply.rows().concat().pop()?).unwrap_or_default(),
        Err(refusal) => refusal.code,
    }
}

fn psql(balancer: &Balancer, settings: &str) -> Command {
    let mut command = Command::new(tools::pg_bin().join("psql"));
    command
        .arg("-XAtwd")
        .arg(format!("host=127.0.0.1 port={} user=postgres dbname=invoices {settings}", balancer.port));
    command
}

fn psql_output(balancer: &Balancer, settings: &str, sql: &str) -> String {
    let output = tools::run(psql(balancer, settings).args(["-c", sql]));
    (output.out + &output.err).trim().to_owned()
}

fn set_rules(balancer: &Balancer, rules: &str) {
    process::write(&balancer.cluster_file("billing", "pool_hba.conf"), rules);
    balancer.reload();
    wait::until_true("the new rules", || cluster_of(balancer, "invoices") == "28000");
}

#[test]
fn name_chooses_the_cluster_and_a_stop_ends_all() {
    let mut balancer = start(|conf| conf);
    for (database, cluster) in [("shop", "main"), ("invoices", "billing"), ("other", "rest")] {
        assert_eq!(cluster_of(&balancer, database), cluster);
    }
    let mut client = Client::connect(&balancer.target("invoices"));
    let billing = balancer.cluster_pid("billing");
    balancer.signal(Signal::SIGTERM);
    wait::until_true("the end of an unused cluster", || {
        balancer.log_contains("[rest] pgbalancer system is shutdown")
    });
    assert_eq!(client.query_value(WHICH), "billing");
    assert!(balancer.is_running());
    client.terminate();
    assert!(balancer.exit().success());
    assert!(!process::is_alive(billing));
    assert!(!balancer.dir.path().join("pgbalancer.clusters").exists());
}

#[test]
fn certificate_and_channel_binding_reach_the_cluster() {
    let authority = Authority::new();
    let balancer = start_with_tls(&authority);
    set_rules(
        &balancer,
        "hostssl all scram_user all scram-sha-256\nhostssl all postgres 127.0.0.1/32 cert\n",
    );
    let with_certificate = |name| {
        let pair = authority.sign(name, name, "DNS:client");
        format!("sslmode=require sslcert={} sslkey={}", pair.cert.display(), pair.key.display())
    };
    assert_eq!(psql_output(&balancer, &with_certificate("postgres"), WHICH), "billing");
    for settings in [&with_certificate("alice"), "sslmode=require"] {
        assert!(psql_output(&balancer, settings, WHICH).contains("FATAL"), "{settings}");
    }
    let bound = "user=scram_user password=scram_user_secret channel_binding=require";
    assert_eq!(psql_output(&balancer, bound, WHICH), "billing");
    assert_eq!(psql_output(&balancer, bound, "SELECT repeat('x', 20000000)").len(), 20_000_000);
}

#[test]
fn relayed_client_gets_all_responses_after_its_last_input() {
    let authority = Authority::new();
    let balancer = start_with_tls(&authority);
    let mut stream = open_tls(&balancer, &tls_connector(&authority));
    stream.write_all(&packet("", "\0\x03\0\0user\0postgres\0database\0invoices\0\0")).unwrap();
    let query = packet("Q", format!("SELECT 'marker', pg_sleep(0.002){}\0", " ".repeat(3000)));
    stream.write_all(&query.repeat(500)).unwrap();
    stream.shutdown().unwrap();
    let mut responses = Vec::new();
    stream.read_to_end(&mut responses).unwrap();
    assert_eq!(String::from_utf8_lossy(&responses).matches("marker").count(), 500);
}

#[test]
fn proxy_header_and_read_only_port_reach_the_cluster() {
    let port = crate::harness::ports::free();
    let balancer = start(|conf| {
        conf.set("proxy_protocol_networks", "'127.0.0.0/8'").set("read_only_port", &port.to_string())
    });
    process::write(&balancer.cluster_file("billing", "pool_hba.conf"), "host all all 192.0.2.7/32 trust\n");
    balancer.reload();
    let mut target = balancer.target("invoices");
    target.port = port;
    let log_in = |address: &str| {
        let mut client = Client::open(&target);
        client.send_raw(format!("PROXY TCP4 {address} 192.0.2.1 4711 5432\r\n").as_bytes());
        client.send_startup(&target, PROTOCOL_3_0, &[]).map(|()| client)
    };
    wait::until_true("the new rules", || log_in("192.0.2.8").is_err());
    assert_eq!(log_in("192.0.2.7").unwrap().query_value("SHOW transaction_read_only"), "on");
    assert_eq!(cluster_of(&balancer, "invoices"), "08P01");
}

#[test]
fn password_of_one_cluster_counts_in_no_other() {
    let balancer = start(|conf| conf.set("database_user1", "postgres").set("database_user2", "postgres"));
    for name in ["billing", "rest"] {
        process::write(&balancer.cluster_file(name, "pool_passwd"), format!("guest:TEXT{name}\n"));
        process::write(&balancer.cluster_file(name, "pool_hba.conf"), "host all guest all scram-sha-256\n");
    }
    balancer.reload();
    let is_admitted = |database, password| {
        Client::with_password(&balancer.target(database).with_user("guest"), password).is_ok()
    };
    wait::until_true("the new rules", || {
        !is_admitted("other", "billing") && !is_admitted("invoices", "rest")
    });
    assert!(is_admitted("invoices", "billing") && is_admitted("other", "rest"));
    assert!(!is_admitted("other", "billing"));
}

#[test]
fn frozen_cluster_delays_no_login_and_no_cancel_request() {
    let balancer = start(|conf| conf);
    let frozen = balancer.cluster_pid("rest");
    process::signal_with_children(frozen, Signal::SIGSTOP);
    std::thread::scope(|scope| {
        // More than fit into an inbox by default.
        let waiting: Vec<_> = (0..30).map(|_| scope.spawn(|| cluster_of(&balancer, "other"))).collect();
        let mut client = Client::connect(&balancer.target("invoices"));
        client.simple("SELECT pg_sleep(100)").send();
        wait::until_true("the end of the statement", || {
            client.cancel();
            client.has_unread_data()
        });
        assert_eq!(client.read_until_ready().error_code(), "57014");
        process::signal_with_children(frozen, Signal::SIGCONT);
        for client in waiting {
            assert_eq!(client.join().unwrap(), "rest");
        }
    });
}

/// Logs in with TLS until a client is refused. Returns the admitted clients and the refusal.
fn take_all_places(
    balancer: &Balancer,
    connector: &SslConnector,
    database: &str,
) -> (Vec<SslStream<TcpStream>>, Report) {
    let startup = packet("", format!("\0\x03\0\0user\0postgres\0database\0{database}\0\0"));
    let mut admitted = Vec::new();
    loop {
        let mut stream = open_tls(balancer, connector);
        stream.write_all(&startup).unwrap();
        loop {
            let mut header = [0_u8; 5];
            stream.read_exact(&mut header).unwrap();
            let [kind, length @ ..] = header;
            let mut body = vec![0_u8; u32::from_be_bytes(length) as usize - 4];
            stream.read_exact(&mut body).unwrap();
            match kind {
                b'E' => return (admitted, Message { kind: 'E', body }.report()),
                b'Z' => break,
                _ => {}
            }
        }
        admitted.push(stream);
    }
}

fn cancel_request(pid: i32, key: &[u8]) -> Vec<u8> {
    let code = 80_877_102_i32.to_be_bytes();
    packet("", [code.as_slice(), pid.to_be_bytes().as_slice(), key].concat())
}

/// Checks that a single request cancels a statement, without and with TLS.
fn assert_can_cancel(balancer: &Balancer, connector: &SslConnector, client: &mut Client) {
    for uses_tls in [false, true] {
        client.simple("DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_sleep(60); END $$").send().read_until('N');
        if uses_tls {
            let mut stream = open_tls(balancer, connector);
            stream.write_all(&cancel_request(client.pid, &client.key)).unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        } else {
            client.cancel();
        }
        assert_eq!(client.read_until_ready().error_code(), "57014");
    }
}

#[test]
fn busy_cluster_borrows_open_files_and_can_still_cancel() {
    let authority = Authority::new();
    let connector = tls_connector(&authority);
    // With one processor there is one gateway process. The library of scripts/with-processors would show another number.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
    let processor = allowed.trim().split([',', '-']).next().unwrap();
    let launcher = ["env", "--unset=LD_PRELOAD", "taskset", "-c", processor, "prlimit", "--nofile=256:256"];
    let balancer = start_by(&launcher, |conf| with_tls(conf, &authority));
    let mut client = Client::connect(&balancer.target("invoices"));

    // A client needs two descriptors. Each cluster has a reserve of 11, and 96 can be lent.
    let mut admitted = Vec::new();
    for (database, count) in [("invoices", 54), ("shop", 6), ("other", 6)] {
        let (clients, refusal) = take_all_places(&balancer, &connector, database);
        assert_eq!((clients.len(), refusal.code.as_str()), (count, "53300"), "{database}: {refusal:?}");
        admitted.extend(clients);
    }

    // Requests for no session wait for the frozen cluster, and take all its places for copies.
    let frozen = balancer.cluster_pid("rest");
    process::signal_with_children(frozen, Signal::SIGSTOP);
    let mut strays: Vec<_> = (0..10).map(|_| open_tls(&balancer, &connector)).collect();
    for stray in &mut strays {
        stray.write_all(&cancel_request(1, b"none")).unwrap();
    }
    assert_can_cancel(&balancer, &connector, &mut client);
    process::signal_with_children(frozen, Signal::SIGCONT);
    for stray in &mut strays {
        assert_eq!(stray.read(&mut [0]).unwrap(), 0);
    }
    assert!(!balancer.log_contains("could not pass a cancel request"));
    drop(admitted);
}

#[test]
fn cancel_request_passes_clients_that_wait_for_a_slot() {
    let authority = Authority::new();
    let connector = tls_connector(&authority);
    let balancer =
        start(|conf| with_tls(conf, &authority).set("num_init_children", "1").set("sessions_per_child", "1"));
    let mut client = Client::connect(&balancer.target("shop"));
    let mut waiting = open_tls(&balancer, &connector);
    waiting.write_all(&packet("", "\0\x03\0\0user\0postgres\0database\0shop\0\0")).unwrap();
    assert_can_cancel(&balancer, &connector, &mut client);
    drop(client);
    let mut kind = [0_u8];
    waiting.read_exact(&mut kind).unwrap();
    assert_eq!(&kind, b"R");
}

#[test]
fn full_instance_without_a_gateway_can_still_cancel() {
    let authority = Authority::new();
    let connector = tls_connector(&authority);
    let conf = cluster("main").set("sessions_per_child", "3").set("reserved_connections", "1");
    // Otherwise a connection ends if a busy host delays its first packet.
    let conf = conf.set("max_unfinished_logins", "0");
    let balancer = Balancer::start(with_tls(conf, &authority));
    let mut client = Client::connect(&balancer.target("postgres"));
    let (_admitted, refusal) = take_all_places(&balancer, &connector, "postgres");
    assert_eq!(refusal.code, "53300");
    assert_can_cancel(&balancer, &connector, &mut client);
}

#[test]
fn physical_replication_names_its_cluster() {
    let balancer = start(|conf| conf.with_row(3, "replication", "billing").with_row(4, "replication", ""));
    let ask =
        |settings: &str| psql_output(&balancer, &format!("replication=true {settings}"), "SHOW test.cluster");
    assert_eq!(ask("dbname=replication options=--cluster=main"), "main");
    assert_eq!(ask("dbname=invoices"), "billing");
    assert_eq!(ask("dbname=other replication=database"), "rest");
    assert!(ask("dbname=replication").contains("options=--cluster=NAME"));
    assert!(ask("dbname=other").contains("no row \"replication\""));
}

#[test]
fn faulty_cluster_is_refused_until_a_reload_mends_it() {
    let balancer = start(|conf| conf.with_row(3, "mail", "post"));
    assert_eq!(cluster_of(&balancer, "mail"), "57P03");
    assert_eq!(cluster_of(&balancer, "other"), "rest");
    let check = tools::run(&mut balancer.command(&["-t"]));
    assert!(!check.ok && check.err.contains("post/pgbalancer.conf does not exist"), "{}", check.err);
    balancer.write_cluster("post", &cluster("post"));
    balancer.reload();
    wait::until_equal("post".to_owned(), || cluster_of(&balancer, "mail"));
}

#[test]
fn name_leaves_a_cluster_although_its_file_is_gone() {
    let mut balancer = start(|conf| conf);
    let billing = balancer.cluster_pid("billing");
    let [mut moved, mut listed, mut kept] =
        ["invoices", "new", "other"].map(|name| Client::connect(&balancer.target(name)));
    for name in ["billing", "rest"] {
        std::fs::remove_file(balancer.cluster_file(name, "pgbalancer.conf")).unwrap();
    }
    balancer.rewrite(|conf| conf.with_row(1, "invoices", "rest").with_row(3, "new", "main"));
    balancer.reload();
    moved.assert_ends("57P01");
    listed.assert_ends("57P01");
    wait::until_true("the end of the removed cluster", || !process::is_alive(billing));
    assert_eq!(kept.query_value(WHICH), "rest");
    assert_eq!([cluster_of(&balancer, "invoices"), cluster_of(&balancer, "new")], ["rest", "main"]);
}

#[test]
fn console_shows_and_controls_the_databases_of_all_clusters() {
    let balancer = start(|conf| conf.set("pgbouncer_admin_users", "postgres").with_row(3, "mail", "faulty"));
    let [_shop, mut invoices, mut other] =
        ["shop", "invoices", "other"].map(|name| Client::connect(&balancer.target(name)));
    let mut console = Client::connect(&balancer.target("pgbouncer"));
    for (report, column) in [("DATABASES", "name"), ("POOLS", "database"), ("CLIENTS", "database")] {
        let mut names = console.query(&format!("SHOW {report}")).succeeded().column(column);
        names.sort();
        assert_eq!(names, ["invoices", "other", "pgbouncer", "shop"], "{report}");
    }
    assert!(console.query("SHOW USERS").column("current_client_connections").contains(&"4".to_owned()));
    assert!(
        psql_output(&balancer, "dbname=pgbouncer", "SHOW STATS").contains("cluster \"faulty\" is left out")
    );
    let clients = console.query("SHOW CLIENTS");
    let row = clients.column("database").iter().position(|name| name == "invoices").unwrap();
    console.run(&[&format!("KILL_CLIENT {}", clients.column("id")[row]), "PAUSE"]);
    invoices.assert_ends("57P01");
    other.simple(WHICH).send();
    wait::hold(Duration::from_millis(300));
    assert!(!other.has_unread_data());
    balancer.write_cluster("faulty", &cluster("mended"));
    console.run(&["RELOAD"]);
    let target = balancer.target("mail");
    let waiting = std::thread::spawn(move || Client::connect(&target).query_value(WHICH));
    wait::hold(Duration::from_secs(1));
    assert!(!waiting.is_finished(), "the pause also holds a cluster that is new");
    console.run(&["RESUME"]);
    assert_eq!(waiting.join().unwrap(), "mended");
    other.read_until_ready().succeeded();
}

#[test]
fn name_moves_to_another_cluster_between_pause_and_resume() {
    let mut balancer = start(|conf| conf.set("pgbouncer_admin_users", "postgres"));
    balancer.write_cluster("new", &cluster("new"));
    let mut console = Client::connect(&balancer.target("pgbouncer"));
    for next in ["rest", "new", "main", "rest"] {
        let target = balancer.target("invoices");
        let mut former = Client::connect(&target);
        former.run(&["BEGIN", "SELECT txid_current()"]);
        console.simple("PAUSE invoices").send();
        wait::hold(Duration::from_millis(200));
        assert!(!console.has_unread_data(), "PAUSE waits for the transaction");
        former.run(&["COMMIT"]);
        console.read_until_ready().succeeded();
        let waiting = std::thread::spawn(move || Client::connect(&target).query_value(WHICH));
        former.simple(WHICH).send();
        wait::hold(Duration::from_millis(100));
        balancer.rewrite(|conf| conf.with_row(1, "invoices", next));
        console.run(&["RELOAD"]);
        assert!(!waiting.is_finished());
        console.run(&["RESUME invoices"]);
        assert_eq!(waiting.join().unwrap(), next);
        let last = former.read_until('E');
        assert!(last.rows().is_empty() && last.error_code() == "57P01", "{last:?}");
    }
}

#[test]
fn crashed_cluster_is_replaced_and_none_outlives_the_service() {
    let mut balancer = start(|conf| conf.set("rest_api_enabled", "on"));
    let crashed = balancer.cluster_pid("billing");
    crashes::kill(crashed);
    balancer.wait_log(&format!("cluster \"billing\" process with pid: {crashed} was terminated by sigkill"));
    wait::until_equal("billing".to_owned(), || {
        if balancer.cluster_pid("billing") == crashed {
            String::new()
        } else {
            cluster_of(&balancer, "invoices")
        }
    });
    let metrics = Page::parse(&rest::get(&balancer, "/metrics").body);
    assert_eq!(metrics.sum("pgbalancer_process_crashes_total"), 1.0);
    let clusters = ["billing", "rest"].map(|name| balancer.cluster_pid(name));
    balancer.signal(Signal::SIGKILL);
    balancer.exit();
    wait::until_true("the end of the clusters", || !clusters.into_iter().any(process::is_alive));
    balancer.start_again(&[]);
    assert_eq!(cluster_of(&balancer, "invoices"), "billing");
}

/// Stops a service that is no child of the test any more.
struct Upgraded<'a>(&'a Balancer);

impl Drop for Upgraded<'_> {
    fn drop(&mut self) {
        tools::run(&mut self.0.command(&["-m", "fast", "stop"]));
    }
}

fn upgrade(balancer: &Balancer) -> Upgraded<'_> {
    let upgraded = Upgraded(balancer);
    tools::run(&mut balancer.command(&["--upgrade"])).succeeded();
    upgraded
}

fn ask_psql(psql: &mut Child) -> String {
    writeln!(psql.stdin.as_ref().unwrap(), "{WHICH};").unwrap();
    BufReader::new(psql.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap()
}

#[test]
fn upgrade_replaces_all_clusters_and_keeps_their_sessions() {
    let authority = Authority::new();
    let balancer = start_with_tls(&authority);
    let mut relayed =
        psql(&balancer, "sslmode=require").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(ask_psql(&mut relayed), "billing");
    let mut plain = Client::connect(&balancer.target("other"));
    let old = [balancer.pid(), balancer.cluster_pid("billing")];
    let upgraded = upgrade(&balancer);
    assert_ne!(balancer.cluster_pid("billing"), old[1]);
    assert_eq!(ask_psql(&mut relayed), "billing");
    assert!(relayed.wait().unwrap().success());
    wait::until_true("the end of the old programs", || !old.into_iter().any(process::is_alive));
    assert_eq!(plain.query_value(WHICH), "rest");
    assert_eq!(cluster_of(&balancer, "invoices"), "billing");
    drop(upgraded);
    plain.assert_ends("57P01");
    wait::until_true("the end of all processes", || {
        process::processes_logging_to(balancer.dir.path()).is_empty()
    });
}

#[test]
fn upgrade_gives_a_running_instance_its_second_cluster() {
    let mut balancer =
        Balancer::start(cluster("main").set("database_name0", "'*'").with_row(1, "invoices", ""));
    let mut moved = Client::connect(&balancer.target("invoices"));
    assert_eq!(balancer.child_titled("gateway"), None);
    let mut client = Client::connect(&balancer.target("postgres"));
    balancer.write_cluster("billing", &cluster("billing"));
    balancer.rewrite(|conf| conf.with_row(1, "invoices", "billing"));
    let _upgraded = upgrade(&balancer);
    moved.assert_ends("57P01");
    wait::until_equal("billing".to_owned(), || cluster_of(&balancer, "invoices"));
    assert_eq!(client.query_value(WHICH), "main");
}
