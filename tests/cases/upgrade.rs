//! `--upgrade` and USR2: a new program takes over the sockets while old sessions finish.

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::pgbouncer_console;
use crate::harness::balancer::{Conf, Program};
use crate::harness::mosquitto::Mosquitto;
use crate::harness::{Balancer, Client, ConnectTarget, pcp, process, rest, shared, tools, wait};

/// A program with its pid file; the process named there at the end is stopped on drop.
pub(crate) struct UpgradeFixture {
    pub(crate) balancer: Balancer,
}

impl UpgradeFixture {
    fn start(conf: Conf) -> UpgradeFixture {
        UpgradeFixture { balancer: Balancer::start(conf) }
    }

    fn pid_path(&self) -> PathBuf {
        self.balancer.dir.path().join("pgbalancer.pid")
    }

    /// Pid of the supervisor that is in service.
    fn pid(&self) -> i32 {
        let text = std::fs::read_to_string(self.pid_path()).unwrap_or_default();
        text.trim_end_matches('\0').parse().unwrap_or(0)
    }

    fn target(&self) -> ConnectTarget {
        self.balancer.target("postgres")
    }

    /// Returns a session of the program in service. For a moment, the old one accepts clients as well.
    fn connect_to_new(&self, connect: impl Fn() -> Client) -> Client {
        wait::until("a session of the new program", wait::LIMIT, || {
            let client = connect();
            let inode = process::socket_inode(self.balancer.port, client.local_port())?;
            if process::children(self.pid()).into_iter().any(|pid| process::has_socket(pid, &inode)) {
                return Some(client);
            }
            client.terminate();
            None
        })
    }

    /// Runs `--upgrade` and returns the pid of the new supervisor.
    pub(crate) fn upgrade(&self) -> i32 {
        let old = self.pid();
        let ran = self.balancer.command(&["--upgrade"]).output().unwrap();
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        let new = self.pid();
        assert!(ran.status.success() && new != old, "{output}");
        assert!(output.contains(&format!("process {new} has taken over from {old}")), "{output}");
        new
    }
}

impl Drop for UpgradeFixture {
    fn drop(&mut self) {
        let pid = self.pid();
        if pid > 0 && kill(Pid::from_raw(pid), Signal::SIGINT).is_ok() {
            wait::until_true("the service to be gone", || !process::is_alive(pid));
        }
    }
}

fn conf() -> Conf {
    Conf::of(shared()).set("num_init_children", "3").set("sessions_per_child", "20")
}

/// Starts a thread that connects and queries until `stop` is set, and counts the sessions. None may fail.
fn start_client_load(
    target: &ConnectTarget,
    stop: &Arc<AtomicBool>,
    count: &Arc<AtomicUsize>,
) -> std::thread::JoinHandle<()> {
    let (target, stop, count) = (target.clone(), Arc::clone(stop), Arc::clone(count));
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            let mut client = Client::connect(&target);
            assert_eq!(client.query_value("SELECT 1"), "1");
            client.terminate();
            count.fetch_add(1, Ordering::Relaxed);
        }
    })
}

/// Runs a query over a Unix socket.
fn query_over_unix_socket(target: &ConnectTarget, sql: &str) -> String {
    tools::run(tools::psql(target).args(["-A", "-t", "-c", sql])).succeeded().out.trim().to_owned()
}

#[test]
fn no_client_is_refused_and_old_sessions_finish() {
    let mut fixture = UpgradeFixture::start(conf());
    let first = fixture.pid();
    let mut old = Client::connect(&fixture.target());
    old.query("BEGIN").succeeded();
    old.query("CREATE TEMP TABLE mine AS SELECT 7 AS n").succeeded();
    let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let target = fixture.target();
    let threads: Vec<_> = (0..3).map(|_| start_client_load(&target, &stop, &count)).collect();
    let mut pids = vec![first];
    for _ in 0..2 {
        pids.push(fixture.upgrade());
        let so_far = count.load(Ordering::Relaxed);
        wait::until_true("new clients to be served", || count.load(Ordering::Relaxed) > so_far + 50);
    }
    stop.store(true, Ordering::Relaxed);
    threads.into_iter().for_each(|thread| thread.join().unwrap());
    assert_eq!(old.query_value("SELECT n FROM mine"), "7");
    old.query("COMMIT").succeeded();
    // The second process has no sessions, but waits for the first, which still has one.
    assert!(pids.iter().all(|pid| process::is_alive(*pid)), "{pids:?}");
    old.terminate();
    assert!(fixture.balancer.exit().success());
    wait::until_true("the second to be gone", || !process::is_alive(pids[1]));
    assert!(process::is_alive(pids[2]) && fixture.pid() == pids[2]);
    assert_eq!(query_over_unix_socket(&fixture.balancer.unix_target("postgres"), "SELECT 1"), "1");
    let stop = fixture.balancer.command(&["-m", "fast", "stop"]).output().unwrap();
    assert!(stop.status.success());
    assert!(!fixture.pid_path().exists() && !process::is_alive(pids[2]));
    let left: Vec<_> = std::fs::read_dir(fixture.balancer.dir.path()).unwrap().flatten().collect();
    assert!(
        !left.iter().any(|entry| entry.file_name().to_string_lossy().starts_with(".s.PGSQL")),
        "{left:?}"
    );
}

#[test]
fn an_old_session_can_still_be_cancelled_and_stopped() {
    let mut fixture = UpgradeFixture::start(conf());
    let mut old = Client::connect(&fixture.target());
    old.simple("DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_sleep(60); END $$").send().read_until('N');
    fixture.upgrade();
    let middle = fixture.upgrade();
    old.cancel();
    assert_eq!(old.read_until_ready().error_code(), "57014");
    // A cancel request with an unknown key ends as well: its connection is closed.
    let mut new = Client::connect(&fixture.target());
    new.cancel_with(&[1, 2, 3, 4]);
    assert_eq!(new.query_value("SELECT 1"), "1");
    let stop = fixture.balancer.command(&["-m", "fast", "stop"]).output().unwrap();
    assert!(stop.status.success());
    for client in [&mut old, &mut new] {
        assert!(client.is_closed_within(Duration::from_secs(5)));
    }
    assert!(fixture.balancer.exit().success());
    assert!(!process::is_alive(middle));
}

#[test]
fn failed_upgrade_leaves_the_old_program_in_service() {
    let mut fixture = UpgradeFixture::start(conf());
    let first = fixture.pid();
    let mut old = Client::connect(&fixture.target());
    // The new program starts, but cannot listen.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    fixture.balancer.rewrite(|conf| conf.set("port", &port).set("listen_addresses", "'127.0.0.1'"));
    fixture.balancer.signal(Signal::SIGUSR2);
    fixture
        .balancer
        .wait_log("upgrade: the new program has exited (Exited(3)); the old one stays in service");
    fixture.balancer.wait_log("upgrade: the new program cannot start: ");
    // The command reports the failure long before its timeout.
    let begun = Instant::now();
    let ran = fixture.balancer.command(&["--upgrade"]).output().unwrap();
    assert_eq!((ran.status.code(), begun.elapsed() < Duration::from_secs(30)), (Some(3), true));
    assert_eq!(fixture.pid(), first);
    assert_eq!(old.query_value("SELECT 1"), "1");
    assert_eq!(Client::connect(&fixture.target()).query_value("SELECT 1"), "1");
    assert_eq!(query_over_unix_socket(&fixture.balancer.unix_target("postgres"), "SELECT 1"), "1");
    // The command checks the configuration file first.
    fixture.balancer.rewrite(|conf| conf.set("max_pool", "many"));
    let ran = fixture.balancer.command(&["--upgrade"]).output().unwrap();
    assert_eq!(ran.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&ran.stderr).contains("max_pool"));
}

#[test]
fn upgrade_applies_new_parameters_and_sockets() {
    let mut fixture = UpgradeFixture::start(conf());
    // A socket file that was removed is created again.
    let local = fixture.balancer.unix_target("postgres");
    std::fs::remove_file(fixture.balancer.dir.path().join(format!(".s.PGSQL.{}", fixture.balancer.port)))
        .unwrap();
    fixture.upgrade();
    assert_eq!(query_over_unix_socket(&local, "SELECT 1"), "1");
    let other = process::server_dir("other");
    let (dir, more) = (fixture.balancer.dir.path().display().to_string(), other.path().display().to_string());
    assert!(std::path::Path::new(&dir).join(format!(".s.PGSQL.{}", fixture.balancer.port)).exists());
    fixture
        .balancer
        .rewrite(|conf| conf.set("max_pool", "7").set("unix_socket_directories", &format!("'{more}'")));
    fixture.upgrade();
    let target = ConnectTarget { host: more.clone(), ..fixture.target() };
    // For a moment, the old program accepts clients as well.
    wait::until_equal("7".to_owned(), || {
        Client::connect(&fixture.target()).query_value("PGPOOL SHOW max_pool")
    });
    assert_eq!(query_over_unix_socket(&target, "PGPOOL SHOW max_pool"), "7");
    wait::until_true("the old socket file to be gone", || {
        !std::path::Path::new(&dir).join(format!(".s.PGSQL.{}", fixture.balancer.port)).exists()
    });
}

#[test]
fn upgrade_keeps_the_program_name_and_the_log_file() {
    let Program::Pgbalancer(_) = Program::under_test() else { panic!("only ours does this") };
    let conf =
        conf().set("logging_collector", "on").set("log_directory", "'logs'").set("log_filename", "'x.log'");
    let mut balancer = Balancer::prepare(Program::under_test(), conf);
    let link = balancer.dir.path().join("pgpool");
    std::fs::copy(balancer.program_path(), &link).unwrap();
    balancer.start_as(&link);
    let fixture = UpgradeFixture { balancer };
    let collected =
        || std::fs::read_to_string(fixture.balancer.dir.path().join("logs/x.log")).unwrap_or_default();
    let started = "pgpool-II successfully started";
    wait::until_true("the first to have started", || collected().contains(started));
    let new = fixture.upgrade();
    wait::until_true("the second to have started", || collected().matches(started).count() == 2);
    wait::until_true("the titles of the second", || {
        let titles: Vec<String> = process::children(new).into_iter().map(process::title).collect();
        titles.iter().any(|title| title == "pgpool: wait for connection request")
    });
    // The new program does not log through the pipe of the old one, which ends.
    wait::until_true("the end of the first", || collected().contains("Pgpool-II system is shutdown"));
    let mut client = Client::connect(&fixture.target());
    client.query("PGPOOL SET log_statement = on").succeeded();
    client.query("SELECT 'said later'").succeeded();
    wait::until_true("the later statement", || collected().contains("statement: SELECT 'said later'"));
}

#[test]
fn service_manager_is_notified_of_the_new_main_process() {
    let dir = process::server_dir("notify");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    process::give_to_server_user(&path);
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let heard = || {
        let mut buffer = [0; 500];
        let length = socket.recv(&mut buffer).expect("a message to the service manager");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let path = path.display().to_string();
    let balancer = Balancer::start_with_launcher(conf(), |_| {
        vec!["/usr/bin/env".to_owned(), format!("NOTIFY_SOCKET={path}")]
    });
    let mut fixture = UpgradeFixture { balancer };
    assert!(heard().starts_with("READY=1\n"));
    fixture.balancer.reload();
    assert!(heard().starts_with("RELOADING=1\nMONOTONIC_USEC="));
    assert!(heard().starts_with("READY=1\n"));
    let new = fixture.upgrade();
    assert!(heard().starts_with(&format!("MAINPID={new}\nREADY=1\n")));
    assert!(fixture.balancer.exit().success());
    kill(Pid::from_raw(new), Signal::SIGHUP).unwrap();
    assert!(heard().starts_with("RELOADING=1\n"));
    assert!(heard().starts_with("READY=1\n"));
    kill(Pid::from_raw(new), Signal::SIGTERM).unwrap();
    assert!(heard().starts_with("STOPPING=1\n"));
    // Children do not inherit the notification socket, so they cannot send messages for the service.
    for child in process::children(new) {
        let environment = std::fs::read(format!("/proc/{child}/environ")).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&environment).contains("NOTIFY_SOCKET"));
    }
}

#[test]
fn watchdog_messages_continue_after_an_upgrade() {
    let dir = process::server_dir("notify");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    process::give_to_server_user(&path);
    socket.set_read_timeout(Some(wait::LIMIT)).unwrap();
    // Read continuously, as a service manager does: the socket queue holds only a few messages.
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 500];
        while let Ok(length) = socket.recv(&mut buffer)
            && tell.send(String::from_utf8_lossy(&buffer[..length]).into_owned()).is_ok()
        {}
    });
    let heard = || told.recv_timeout(wait::LIMIT).expect("a message to the service manager");
    let wait_heard = |text: &str| while heard() != text {};
    let socket_variable = format!("NOTIFY_SOCKET={}", path.display());
    let starter = vec!["/usr/bin/env".to_owned(), socket_variable, "WATCHDOG_USEC=200000".to_owned()];
    let balancer = Balancer::start_with_launcher(conf(), |_| starter);
    let mut fixture = UpgradeFixture { balancer };
    (0..3).for_each(|_| wait_heard("WATCHDOG=1"));
    let new = fixture.upgrade();
    assert!(fixture.balancer.exit().success());
    while !heard().starts_with(&format!("MAINPID={new}\n")) {}
    (0..3).for_each(|_| wait_heard("WATCHDOG=1"));
    // A main process that is stopped sends no watchdog messages.
    let new = Pid::from_raw(new);
    kill(new, Signal::SIGSTOP).unwrap();
    UnixDatagram::unbound().unwrap().send_to(b"stopped", &path).unwrap();
    wait_heard("stopped");
    while told.recv_timeout(Duration::from_millis(10)).is_ok() {}
    assert_eq!(
        told.recv_timeout(Duration::from_secs(1)).err(),
        Some(std::sync::mpsc::RecvTimeoutError::Timeout),
        "watchdog message of a stopped process"
    );
    kill(new, Signal::SIGCONT).unwrap();
    wait_heard("WATCHDOG=1");
    kill(new, Signal::SIGTERM).unwrap();
}

#[test]
fn pcp_tools_reach_only_the_new_program() {
    let fixture = UpgradeFixture { balancer: Balancer::start_with(conf(), &[pcp::CONF]) };
    let is_pcp = |pid: &i32| process::title(*pid).ends_with("PCP: wait for connection request");
    let old =
        wait::until("the PCP process", wait::LIMIT, || fixture.balancer.children().into_iter().find(is_pcp));
    let mut session = Client::connect(&fixture.target());
    assert_eq!(session.query_value("SELECT 1"), "1");
    let new = fixture.upgrade();
    wait::until_true("the end of the old PCP process", || !process::is_alive(old));
    assert_eq!(pcp::tool(&fixture.balancer, "pcp_node_count").succeeded().out, "3\n");
    assert_eq!(session.query_value("SELECT 2"), "2", "the old program still serves its session");
    session.terminate();
    pcp::tool(&fixture.balancer, "pcp_stop_pgpool -m f").succeeded();
    wait::until_true("the end of the new program", || !process::is_alive(new));
}

#[test]
fn old_program_answers_accepted_rest_and_pcp_clients() {
    let conf = conf().set("rest_api_enabled", "on");
    let fixture = UpgradeFixture { balancer: Balancer::start_with(conf, &[pcp::CONF]) };
    let balancer = &fixture.balancer;
    let _session = Client::connect(&fixture.target());
    let ask = |stream: &mut TcpStream, line: &str| {
        stream.write_all(format!("{line} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).unwrap();
    };
    let answer = |stream: &mut TcpStream| String::from_utf8(rest::read_to_end(stream)).unwrap();
    let [mut report, mut command, mut silent, mut used] = [(); 4].map(|()| rest::open(balancer));
    // Connections are accepted in their order.
    ask(&mut used, "GET /healthz");
    used.peek(&mut [0]).unwrap();
    let mut tool = pcp::PcpClient::log_in(balancer.pcp_port());
    fixture.upgrade();
    // This connection ends when the shutdown begins.
    answer(&mut used);
    ask(&mut report, "GET /api/v1/status");
    ask(&mut command, "POST /api/v1/control/stop");
    tool.assert_served();
    assert!(answer(&mut report).starts_with("HTTP/1.1 200"));
    assert!(answer(&mut command).contains("an upgrade is in progress"));
    assert_eq!(answer(&mut silent), "");
    tool.assert_closed();
}

#[test]
fn upgrade_keeps_weights_unless_the_file_has_new_ones() {
    let mut fixture = UpgradeFixture::start(conf());
    Client::connect(&fixture.target()).run(&["PGPOOL WEIGHT 1 0", "PGPOOL WEIGHT 2 0"]);
    let old = fixture.pid();
    fixture.balancer.rewrite(|conf| conf.set("backend_weight2", "3"));
    fixture.upgrade();
    wait::until_true("the old program to end", || !process::is_alive(old));
    let nodes = Client::connect(&fixture.target()).query("SHOW POOL_NODES");
    assert_eq!(nodes.column("lb_weight"), ["0.250000", "0.000000", "0.750000"]);
}

#[test]
fn upgrade_keeps_settings_events_and_history() {
    let database = shared().database("kept_settings");
    let fixture =
        UpgradeFixture { balancer: pgbouncer_console::start(|conf| conf.set("rest_api_enabled", "on")) };
    let get =
        |path: &str| rest::over_unix(&fixture.balancer, "GET", &format!("/api/v1/{path}")).success_json();
    let list = |path, field: &str| get(path)[field].as_array().unwrap().clone();
    let console = || pgbouncer_console::console(&fixture.balancer, "boss");
    console().query(&format!("DISABLE {database}")).succeeded();
    Client::connect(&fixture.target()).run(&["PGPOOL BLOCK 'SELECT 1 + 1'"]);
    let file = fixture.balancer.dir.path().join("pgbalancer_settings");
    wait::until_true("the saved rule", || std::fs::remove_file(&file).is_ok());
    wait::until_true("a sample", || !list("history", "at").is_empty());
    let (old, times, events) = (fixture.pid(), list("history", "at"), list("events?follow=0", "events"));
    fixture.upgrade();
    wait::until_true("the old program to end", || !process::is_alive(old));
    assert!(list("history", "at").starts_with(&times));
    assert!(!events.is_empty() && list("events?follow=0", "events").starts_with(&events));
    assert_eq!(Client::connect(&fixture.target()).query("SELECT 1 + 1").error_code(), "57B01");
    assert!(console().query("SHOW DATABASES").column("disabled").iter().any(|it| it == "1"));
    wait::until_true("the file of the new program", || file.exists());
}

#[test]
fn upgrade_without_the_old_state_is_refused() {
    let mut balancer = Balancer::prepare(Program::under_test(), conf());
    let script = balancer.dir.path().join("without-state");
    let program = balancer.program_path();
    let text = format!("#!/bin/bash\nunset PGBALANCER_STATE\nexec -a \"$0\" {} \"$@\"\n", program.display());
    process::write_script(&script, text);
    balancer.start_as(&script);
    let fixture = UpgradeFixture { balancer };
    let mut old = Client::connect(&fixture.target());
    let first = fixture.pid();

    fixture.balancer.signal(Signal::SIGUSR2);
    fixture.balancer.wait_log("the old program has passed no state");
    fixture.balancer.wait_log("the old one stays in service");

    assert_eq!(fixture.pid(), first);
    assert_eq!(old.query_value("SELECT 1"), "1");
    assert_eq!(query_over_unix_socket(&fixture.balancer.unix_target("postgres"), "SELECT 1"), "1");
}

#[test]
fn command_right_after_an_upgrade_reaches_the_new_program() {
    let fixture = UpgradeFixture::start(conf().set("rest_api_enabled", "on"));
    let (old, _session) = (fixture.pid(), Client::connect(&fixture.target()));
    rest::get(&fixture.balancer, "/api/v1/status").success_json();
    fixture.balancer.signal(Signal::SIGUSR2);
    fixture.balancer.wait_log("upgrade: started");
    // The old supervisor is slow to tell its children.
    fixture.balancer.signal(Signal::SIGSTOP);
    wait::until_true("the takeover", || fixture.pid() != old);
    for _ in 0..10 {
        rest::post(&fixture.balancer, "/api/v1/control/reload", "").success_json();
    }
    fixture.balancer.signal(Signal::SIGCONT);
}

#[test]
fn rest_api_is_served_by_the_new_program() {
    let fixture = UpgradeFixture { balancer: Balancer::start(conf().set("rest_api_enabled", "on")) };
    let status = || rest::get(&fixture.balancer, "/api/v1/status").success_json();
    let before = status()["started_at"].clone();
    rest::post(&fixture.balancer, "/api/v1/nodes/2/detach", "").success_json();
    // The old REST API process has answered its last request when it is gone.
    let is_rest = |pid: &i32| process::title(*pid).ends_with("REST API");
    let old = fixture.balancer.children().into_iter().find(is_rest).expect("the REST API process");
    let new = fixture.upgrade();
    wait::until_true("the old REST API process to end", || !process::is_alive(old));
    wait::until_true("the new program to answer", || status()["healthy_nodes"] == 2);
    assert!(status()["started_at"].as_u64() >= before.as_u64());
    assert_eq!(rest::over_unix(&fixture.balancer, "GET", "/api/v1/nodes/2").success_json()["status"], "down");
    rest::post(&fixture.balancer, "/api/v1/control/stop", "{\"mode\": \"fast\"}").success_json();
    wait::until_true("the new program to end", || !process::is_alive(new));
}

#[test]
fn upgrade_changes_localhost_to_all_addresses() {
    let mut fixture = UpgradeFixture::start(conf());
    let mut old = Client::connect(&fixture.target());
    old.query("BEGIN").succeeded();
    let elsewhere = ConnectTarget { host: "127.0.0.9".to_owned(), ..fixture.target() };
    for (addresses, is_open) in [("'*'", true), ("'localhost'", false), ("'*'", true)] {
        fixture.balancer.rewrite(|conf| conf.set("listen_addresses", addresses));
        fixture.upgrade();
        assert_eq!(Client::connect(&fixture.target()).query_value("SELECT 1"), "1");
        // The old program stops listening a moment later.
        wait::until_equal(is_open, || TcpStream::connect((elsewhere.host.as_str(), elsewhere.port)).is_ok());
    }
    assert_eq!(Client::connect(&elsewhere).query_value("SELECT 1"), "1");
    old.query("COMMIT").succeeded();
}

#[test]
fn old_sessions_are_reported_cancelled_and_terminated() {
    let conf = conf().set("rest_api_enabled", "on").set("num_init_children", "4");
    let fixture = UpgradeFixture { balancer: Balancer::start_with(conf, &[pcp::CONF]) };
    let connect = |name: &str| {
        let options = [("application_name", name)];
        Client::try_connect(&fixture.target(), &options).unwrap_or_else(|_| panic!("a connection"))
    };
    let (mut first, mut second) = (connect("first"), connect("second"));
    first.query("BEGIN; SELECT 1").succeeded();
    fixture.upgrade();
    // A session of the program in the middle, which passes commands on.
    let mut third = fixture.connect_to_new(|| connect("third"));
    assert_eq!(third.query_value("SELECT 1"), "1");
    fixture.upgrade();
    let mut new = fixture.connect_to_new(|| connect("new"));
    let sessions = |client: &mut Client| {
        let rows = client.query("SHOW POOL_SESSIONS").succeeded();
        rows.column("application_name").into_iter().zip(rows.column("session_id")).collect::<Vec<_>>()
    };
    let mut names: Vec<String> = sessions(&mut new).into_iter().map(|(name, _)| name).collect();
    names.sort();
    assert_eq!(names, ["first", "new", "second", "third"]);
    let id = |client: &mut Client, wanted: &str| {
        sessions(client).into_iter().find(|(name, _)| name == wanted).expect("the session").1
    };
    let listed = rest::get(&fixture.balancer, "/api/v1/sessions").success_json();
    assert_eq!(listed["sessions"].as_array().unwrap().len(), 4, "{listed}");
    let metrics = rest::get(&fixture.balancer, "/metrics").body;
    assert!(metrics.contains("\npgbalancer_clients 4\n"), "{metrics}");
    let worker = id(&mut new, "first").split('-').next().unwrap().to_owned();
    let processes = pcp::tool(&fixture.balancer, &format!("pcp_proc_info -P {worker}")).succeeded().out;
    assert!(processes.contains("postgres"), "{processes}");
    first.simple("SELECT pg_sleep(60)").send();
    let session = id(&mut new, "first");
    wait::until_true("the statement to be cancelled", || {
        rest::post(&fixture.balancer, &format!("/api/v1/sessions/{session}/cancel"), "").success_json();
        first.has_unread_data()
    });
    assert_eq!(first.read_until_ready().error_code(), "57014");
    for (name, client) in [("second", &mut second), ("third", &mut third), ("first", &mut first)] {
        let session = id(&mut new, name);
        new.query(&format!("PGPOOL TERMINATE '{session}'")).succeeded();
        assert!(client.is_closed_within(wait::LIMIT), "{name}");
    }
    wait::until_equal(1, || sessions(&mut new).len());
}

#[test]
fn unreadable_old_program_is_reported_until_it_ends() {
    let mut balancer = Balancer::prepare(Program::under_test(), conf().set("rest_api_enabled", "on"));
    // The new program gets the directory of a release with other versions of all regions.
    let script = balancer.dir.path().join("other-release");
    let change = r#"[ -z "$MEMORY" ] || MEMORY=${MEMORY//'"version":'/'"version":9'}"#;
    let change = change.replace("MEMORY", "PGBALANCER_FORMER_MEMORY");
    let program = balancer.program_path();
    let text = format!("#!/bin/bash\n{change}\nexec -a \"$0\" {} \"$@\"\n", program.display());
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    balancer.start_as(&script);
    let fixture = UpgradeFixture { balancer };
    let mut old = Client::connect(&fixture.target());
    fixture.upgrade();
    let mut new = fixture.connect_to_new(|| Client::connect(&fixture.target()));
    let warning = "could not read the shared memory of the old program (workers, sessions,";
    let mut is_warned =
        || new.query("SHOW POOL_SESSIONS").notices().iter().any(|it| it.message.contains(warning));
    assert!(is_warned());
    fixture.balancer.wait_log(warning);
    for (path, text) in [("/api/v1/sessions", warning), ("/metrics", "clients_of_old_program NaN\n")] {
        wait::until_true(path, || rest::get(&fixture.balancer, path).body.contains(text));
    }
    assert_eq!(old.query_value("SELECT 1"), "1");
    old.terminate();
    wait::until_true("the end of the warning", || !is_warned());
}

#[test]
fn commands_of_operators_reach_old_sessions() {
    let database = shared().database("old_sessions");
    let fixture = UpgradeFixture { balancer: pgbouncer_console::start(|conf| conf) };
    let mut old = Client::connect(&fixture.balancer.target(&database));
    fixture.upgrade();
    fixture.balancer.wait_log("has taken over");
    let mut operator = fixture.connect_to_new(|| Client::connect(&fixture.target()));
    let mut error = || old.query("SELECT 1 + 1").error().map(|error| error.code);
    operator.query("PGPOOL BLOCK 'SELECT 1 + 1' 'too slow'").succeeded();
    wait::until_equal(Some("57B01".to_owned()), &mut error);
    operator.query("PGPOOL UNBLOCK 'SELECT 1 + 1'").succeeded();
    wait::until_equal(None, &mut error);
    let mut boss = pgbouncer_console::console(&fixture.balancer, "boss");
    for command in ["PAUSE", "RESUME"] {
        boss.query(&format!("{command} {database}")).succeeded();
    }
    assert_eq!(error(), None);
    boss.query(&format!("KILL {database}")).succeeded();
    assert_eq!(old.read().unwrap().report().code, "57P01");
}

#[test]
fn old_connections_leave_the_pool_to_the_new_program() {
    let database = shared().database("old_pool");
    let conf = conf().set("num_init_children", "1").set("default_pool_size", "1");
    let fixture = UpgradeFixture::start(conf.weights([1, 0, 0]).set("query_wait_timeout", "2"));
    let target = fixture.balancer.target(&database);
    let mut old = Client::connect(&target);
    old.query("BEGIN").succeeded();
    let pid = old.query_value("SELECT pg_backend_pid() + 0");
    fixture.upgrade();
    fixture.balancer.wait_log("has taken over");
    let mut new = fixture.connect_to_new(|| Client::connect(&target));
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
    assert_eq!(new.query_value(&count), "1");
    old.query("COMMIT").succeeded();
    wait::until_equal("0".to_owned(), || new.query_value(&count));
    assert_eq!(old.query_value("SELECT 1"), "1");
}

mod interop {
    use super::*;

    #[test]
    fn new_program_takes_over_the_mqtt_connection() {
        let broker = Mosquitto::start();
        let all = broker.subscribe(&["-t", "pgbalancer/#"]);
        let conf =
            conf().set("mqtt_enabled", "on").set("mqtt_port", &broker.port.to_string()).set("mqtt_qos", "1");
        let fixture = UpgradeFixture::start(conf.set("rest_api_enabled", "on"));
        let status = all.wait_status("pgbalancer", "online");
        let mut session = Client::connect(&fixture.target());
        fixture.upgrade();
        let told = || all.all().into_iter().filter(|got| got.topic == status.topic).collect::<Vec<_>>();
        wait::until_true("the new program to be there for good", || {
            rest::get(&fixture.balancer, "/api/v1/mqtt").success_json()["connected"] == true
                && told().last().is_some_and(|got| got.payload == "online")
                && told().len() > 1
        });
        rest::post(&fixture.balancer, "/api/v1/control/reload", "").success_json();
        all.wait_on_topic("pgbalancer/events/config_reload", |_| true);
        assert_eq!(session.query_value("SELECT 1"), "1", "the old program still serves");
    }
}

mod hosts {
    use super::*;
    use crate::harness::network::Network;
    use crate::harness::replay::Replay;
    use crate::harness::{Cluster, ports, tier};
    use crate::hosts::strict_reads::{READ, WRITE, reads_on_standbys};

    /// `CAP_NET_ADMIN` and `CAP_NET_RAW` in the masks of /proc/PID/status.
    const NETWORK: u64 = 0x3000;

    /// Returns the network capabilities in the inheritable, permitted, effective and ambient set.
    fn network_capabilities(status: &str) -> [u64; 4] {
        ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"].map(|set| {
            let mask = status.lines().find_map(|line| line.strip_prefix(set)).unwrap();
            u64::from_str_radix(mask.trim(), 16).unwrap() & NETWORK
        })
    }

    /// Returns the titles of the processes below `pid` in which a thread has a network capability.
    fn capable_descendants(pid: i32) -> Vec<String> {
        let read = |pid: i32, file: &str| -> Vec<String> {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join(file)).ok()).collect()
        };
        let mut titles = Vec::new();
        for child in read(pid, "children").concat().split_whitespace().map(|it| it.parse().unwrap()) {
            if read(child, "status").iter().any(|status| network_capabilities(status) != [0; 4]) {
                titles.push(process::title(child));
            }
            titles.extend(capable_descendants(child));
        }
        titles
    }

    #[test]
    fn only_watchdog_and_scripts_get_the_network_capabilities() {
        tier::require_root();
        let conf = Conf::of(shared())
            .set("rest_api_enabled", "on")
            .set("use_watchdog", "on")
            .set("wd_hostname", "'localhost'")
            .set("wd_port", &ports::free().to_string());
        // As with the systemd unit: the capabilities are ambient, and the user is not root.
        let balancer = Balancer::start_with_launcher(conf, |dir| {
            process::write(&dir.join(pcp::CONF.0), pcp::CONF.1);
            let capabilities = "+net_admin,+net_raw";
            [
                "setpriv",
                "--securebits=+no_setuid_fixup",
                "--inh-caps",
                capabilities,
                "--ambient-caps",
                capabilities,
            ]
            .map(str::to_owned)
            .into()
        });
        let mut service = UpgradeFixture { balancer };
        let check_children = |service: &UpgradeFixture| {
            // A text of this length starts a parser process.
            let mut client = service.connect_to_new(|| Client::connect(&service.target()));
            assert_eq!(client.query_value(&format!("SELECT length('{}')", "x".repeat(5000))), "5000");
            wait::until_equal(vec!["pgbalancer: watchdog".to_owned()], || capable_descendants(service.pid()));
        };
        check_children(&service);
        let supervisor = service.upgrade();
        check_children(&service);

        // The script comes with a reload, after the upgrade.
        let status = service.balancer.dir.path().join("status");
        let script = format!("'cat /proc/self/status >{0}.new; mv {0}.new {0}'", status.display());
        service.balancer.rewrite(|conf| conf.set("failover_command", &script));
        kill(Pid::from_raw(supervisor), Signal::SIGHUP).unwrap();
        service.balancer.wait_log("reload config files");
        wait::until_true("the detach", || pcp::tool(&service.balancer, "pcp_detach_node 2").ok);
        let status = wait::until("the script", wait::LIMIT, || std::fs::read_to_string(&status).ok());
        assert_eq!(network_capabilities(&status), [NETWORK; 4]);
    }

    #[test]
    fn old_program_stays_if_its_clients_would_be_refused() {
        let network = Network::enter();
        let host = network.add_host();
        let cluster = Cluster::on_hosts(std::slice::from_ref(&host), None);
        let conf = Conf::of(&cluster).set("listen_addresses", "'*'").set("backend_hostname0", "'localhost'");
        let mut balancer = Balancer::prepare(Program::under_test(), conf);
        let rules = "host all scram_user all scram-sha-256\nhost all all all trust\n";
        process::write(&balancer.dir.path().join("pool_hba.conf"), rules);
        balancer.start_on(&host);
        let mut fixture = UpgradeFixture { balancer };
        let target = fixture.target();
        let mut trusted = Client::connect(&target);
        let _with_password =
            Client::with_password(&target.with_user("scram_user"), "scram_user_secret").unwrap();

        fixture.balancer.rewrite(Conf::without_pool_hba);
        let ran = fixture.balancer.command(&["--upgrade"]).output().unwrap();
        assert_eq!(ran.status.code(), Some(3));
        fixture.balancer.wait_log("user \"postgres\" on host \"192.0.2.1\" could not log in again");
        assert_eq!(trusted.query_value("SELECT 1"), "1");
        // The server asks the remaining client for its password, so the rule does not concern it.
        trusted.terminate();
        fixture.upgrade();
    }

    #[test]
    fn reads_see_the_writes_through_the_other_program() {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.prepare("postgres", "CREATE TABLE written AS SELECT 0 AS n");
        let conf = Conf::of(&cluster)
            .with_weighted_reads()
            .set("backend_weight0", "0")
            .set("monotonic_reads", "off");
        let (service, mut replay) = (UpgradeFixture::start(conf), Replay::of(&cluster));
        let (old_pid, mut old) = (service.pid(), Client::connect(&service.target()));
        service.upgrade();
        let mut new = service.connect_to_new(|| Client::connect(&service.target()));
        let mut write_and_read = |writer: &mut Client, reader: &mut Client| {
            replay.catch_up();
            let before = reads_on_standbys(reader);
            wait::until_true("a read on the standby", || {
                reader.query_value(READ);
                reads_on_standbys(reader) > before
            });
            replay.pause();
            assert_eq!(writer.query_value(WRITE), reader.query_value(READ));
        };
        write_and_read(&mut new, &mut old);
        write_and_read(&mut old, &mut new);

        old.terminate();
        wait::until_true("the end of the old program", || !process::is_alive(old_pid));
        (0..50).for_each(|_| assert_eq!(new.query_value(READ), "2"));
    }
}
