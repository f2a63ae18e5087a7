//! The supervisor and its children: signals, replacement, pid file, commands.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::{Conf, Program};
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::cluster::ConnectTarget;
use crate::harness::process::{self, is_alive, title};
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, crashes, ports, shared, wait};

fn start() -> Balancer {
    Balancer::start(Conf::drop_in(shared()).set("num_init_children", "3"))
}

fn run(balancer: &Balancer, arguments: &[&str]) -> CommandOutput {
    tools::run(&mut balancer.command(arguments))
}

/// Returns standard output and standard error: pgpool-II writes even its version to the latter.
fn output_text(ran: &CommandOutput) -> String {
    format!("{}{}", ran.out, ran.err)
}

fn workers(balancer: &Balancer) -> Vec<i32> {
    let idle =
        |pid: &i32| title(*pid).ends_with(": wait for connection request") && !title(*pid).contains("PCP");
    balancer.children().into_iter().filter(idle).collect()
}

#[test]
fn process_titles_show_the_current_state() {
    let database = shared().database("titles");
    let balancer = start();
    wait::until_true("three idle workers", || workers(&balancer).len() == 3);
    wait::until_true("the replication check", || {
        balancer.children().into_iter().any(|pid| title(pid).contains("worker process"))
    });
    let mut client = Client::connect(&balancer.target(&database));
    client.query("BEGIN").succeeded();
    let worker = balancer.worker_of(&client);
    let title = || title(worker).split_once(": ").map(|(_, rest)| rest.to_owned()).unwrap_or_default();
    let who = format!("postgres {database} 127.0.0.1({})", client.local_port());
    wait::until_equal(format!("{who} idle in transaction"), title);
    client.query("COMMIT").succeeded();
    wait::until_equal(format!("{who} idle"), title);
    let mut holder = Client::connect(&shared().target(0, &database));
    holder.query("SELECT pg_advisory_lock(1)").succeeded();
    client.simple("/* a comment */ copy (SELECT pg_advisory_xact_lock(1)) TO STDOUT").send();
    wait::until_equal(format!("{who} COPY"), title);
    holder.terminate();
    client.read_until_ready().succeeded();
}

#[test]
fn each_child_is_a_session_leader() {
    let balancer = start();
    let leads = |pid: &i32| nix::unistd::getsid(Some(Pid::from_raw(*pid))) == Ok(Pid::from_raw(*pid));
    wait::until_true("all children to be session leaders", || {
        let children = balancer.children();
        children.len() > 3 && children.iter().all(leads)
    });
}

#[test]
fn sigterm_waits_for_sessions_and_refuses_new_ones() {
    let mut balancer = start();
    let target = balancer.target("postgres");
    let mut client = Client::connect(&target);
    client.query("BEGIN").succeeded();
    let children = balancer.children();
    balancer.signal(Signal::SIGTERM);
    // New connections are refused instead of waiting in the backlog of a socket that is no longer read.
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], target.port));
    let try_new = || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(200));
    let refused = Err(std::io::ErrorKind::ConnectionRefused);
    wait::until_equal(refused, || try_new().map(drop).map_err(|error| error.kind()));
    assert_eq!(client.query_value("SELECT 'still here'"), "still here");
    assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
    assert!(balancer.is_running());
    client.terminate();
    assert!(balancer.exit().success());
    wait::until_true("every child to be gone", || !children.iter().any(|pid| is_alive(*pid)));
}

#[test]
fn sigint_and_sigquit_close_sessions_at_once() {
    for signal in [Signal::SIGINT, Signal::SIGQUIT] {
        let mut balancer = start();
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("BEGIN").succeeded();
        let children = balancer.children();
        balancer.signal(signal);
        assert!(client.is_closed_within(Duration::from_secs(10)), "{signal}");
        assert!(balancer.exit().success(), "{signal}");
        wait::until_true("every child to be gone", || !children.iter().any(|pid| is_alive(*pid)));
        assert!(!balancer.dir.path().join("pgbalancer.pid").exists(), "{signal}");
        let socket = balancer.dir.path().join(format!(".s.PGSQL.{}", balancer.port));
        assert!(!socket.exists(), "{signal}");
    }
}

#[test]
fn killed_worker_is_replaced_without_affecting_others() {
    let balancer = start();
    let target = balancer.target("postgres");
    let mut bystander = Client::connect(&target);
    bystander.query("BEGIN").succeeded();
    let mut victim = Client::connect(&target);
    let worker = balancer.worker_of(&victim);
    crashes::kill(worker);
    assert!(victim.is_closed_within(Duration::from_secs(5)));
    wait::until_true("two idle workers again", || workers(&balancer).len() == 2);
    balancer.wait_log(&format!("WARNING:  child process with pid: {worker} was terminated by sigkill\n"));
    balancer.wait_log("LOG:  fork a new child process with pid: ");
    let next = workers(&balancer)[0];
    crashes::expect(next);
    kill(Pid::from_raw(next), Signal::SIGSEGV).unwrap();
    balancer.wait_log(&format!(
        "WARNING:  child process with pid: {next} was terminated by segmentation fault\n"
    ));
    assert_eq!(bystander.query("SELECT 1").succeeded().status(), 'T');
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
}

#[test]
fn every_kind_of_child_is_replaced() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "3").set("rest_api_enabled", "on");
    let balancer =
        Balancer::start(conf.set("mqtt_enabled", "on").set("mqtt_port", &ports::free().to_string()));
    wait::until_true("the MQTT process", || balancer.child_titled(": MQTT").is_some());
    let before = balancer.children();
    for pid in &before {
        crashes::kill(*pid);
    }
    wait::until_true("as many children as before, all new", || {
        let now = balancer.children();
        now.len() == before.len() && !now.iter().any(|pid| before.contains(pid))
    });
    assert_eq!(Client::connect(&balancer.target("postgres")).query_value("SELECT 1"), "1");
}

#[test]
fn children_exit_when_the_supervisor_is_killed() {
    let mut balancer = start();
    let mut client = Client::connect(&balancer.target("postgres"));
    let children = balancer.children();
    balancer.signal(Signal::SIGKILL);
    assert_eq!(balancer.exit().signal(), Some(9));
    wait::until_true("every child to be gone", || !children.iter().any(|pid| is_alive(*pid)));
    assert!(client.is_closed_within(Duration::from_secs(5)));
}

#[test]
fn sighup_applies_changes_and_logs_required_restarts() {
    let mut balancer = start();
    let mut client = Client::connect(&balancer.target("postgres"));
    balancer.rewrite(|conf| conf.set("log_statement", "on").set("num_init_children", "7"));
    balancer.reload();
    wait::until_true("the parameter that needs a restart in the log", || {
        balancer.log().lines().any(|line| line.contains("num_init_children") && line.contains("restart"))
    });
    let mut show = |name: &str| client.query_value(&format!("PGPOOL SHOW {name}"));
    wait::until_true("the new value", || show("log_statement") == "on");
    assert_eq!(show("num_init_children"), "3");
}

#[test]
fn sighup_with_an_invalid_file_changes_nothing() {
    let mut balancer = start();
    balancer.rewrite(|conf| conf.set("log_statement", "on").set("max_pool", "'many'"));
    balancer.reload();
    wait::until_true("the wrong value in the log", || balancer.log_contains("max_pool"));
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query_value("PGPOOL SHOW log_statement"), "off");
}

#[test]
fn pid_file_prevents_a_second_instance() {
    let mut balancer = start();
    let path = balancer.dir.path().join("pgbalancer.pid");
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(text.trim_end_matches('\0'), balancer.pid().to_string());
    let second = balancer.command(&["-n"]).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&second.stderr).contains(&balancer.pid().to_string()));
    assert!(balancer.is_running());
    balancer.stop();
    assert!(!path.exists());
}

#[test]
fn stale_pid_file_does_not_prevent_the_start() {
    let balancer = Balancer::start_with(Conf::drop_in(shared()), &[("pgbalancer.pid", "999999999\0")]);
    let text = std::fs::read_to_string(balancer.dir.path().join("pgbalancer.pid")).unwrap();
    assert_eq!(text.trim_end_matches('\0'), balancer.pid().to_string());
}

#[test]
fn stale_pid_file_sends_no_signal_to_another_process() {
    let mut other = start();
    let mut unrelated = process::as_server_user(Path::new("/bin/cat")).stdin(Stdio::piped()).spawn().unwrap();
    let mut balancer = start();
    balancer.stop();
    let mut pgpool = start_process_named_pgpool(&balancer);
    let path = balancer.dir.path().join("pgbalancer.pid");
    let now = SystemTime::now();
    for (content, written) in [
        // A copy of the directory of another service.
        (std::fs::read_to_string(other.dir.path().join("pgbalancer.pid")).unwrap(), now),
        // Files of pgpool-II, whose number a later pgpool-II or another program has got.
        (format!("{}\0", pgpool.id()), now - Duration::from_secs(3600)),
        (format!("{}\0", unrelated.id()), now),
    ] {
        process::write(&path, &content);
        std::fs::File::open(&path).unwrap().set_modified(written).unwrap();
        for verb in ["stop", "reload", "--upgrade"] {
            let ran = run(&balancer, &[verb]);
            assert!(
                !ran.ok && ran.err.contains("is not the one that wrote"),
                "{content:?} {verb}: {}",
                ran.err
            );
        }
    }
    let content = format!("{}\0", unrelated.id());
    let mut restarted = Balancer::start_with(Conf::drop_in(shared()), &[("pgbalancer.pid", &content)]);
    assert!(restarted.is_running() && other.is_running());
    for bystander in [&mut unrelated, &mut pgpool] {
        drop(bystander.stdin.take());
        assert!(bystander.wait().unwrap().success());
    }
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "a symbolic link does not rename a process there")]
fn pid_file_of_a_running_pgpool_is_recognised() {
    let mut balancer = start();
    balancer.stop();
    let mut pgpool = start_process_named_pgpool(&balancer);
    process::write(&balancer.dir.path().join("pgbalancer.pid"), format!("{}\0", pgpool.id()));
    let ran = run(&balancer, &["reload"]);
    assert!(ran.ok, "{}", ran.err);
    pgpool.wait().unwrap();
}

/// Starts a process that has the name of pgpool-II, and runs until its input is closed.
fn start_process_named_pgpool(balancer: &Balancer) -> Child {
    let program = balancer.dir.path().join("pgpool");
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
    let mut command = process::as_server_user(&program);
    command.args(["-c", "echo; read line; exit 0"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Only its output proves that the process has got its name.
    child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    child
}

#[test]
fn stop_and_reload_commands_reach_the_supervisor() {
    let mut balancer = start();
    balancer.rewrite(|conf| conf.set("log_statement", "on"));
    assert!(run(&balancer, &["reload"]).ok);
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("the new value", || client.query_value("PGPOOL SHOW log_statement") == "on");
    let (stop, status) = balancer.stop_by_command("fast");
    assert!(stop.status.success() && status.success(), "{stop:?}");
    assert!(client.is_closed_within(Duration::from_secs(5)));
}

#[test]
fn stop_and_reload_commands_fail_if_nothing_runs() {
    let mut balancer = start();
    balancer.stop();
    for (verb, code) in [("stop", 3), ("reload", 1)] {
        let output = balancer.command(&[verb]).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{verb}");
        assert!(!output.stderr.is_empty(), "{verb}");
    }
}

#[test]
fn daemon_starts_and_stops() {
    let database = shared().database("daemon");
    let mut balancer = start();
    balancer.stop();
    let started = run(&balancer, &[]);
    assert!(started.ok, "{}", started.err);
    let target = balancer.target(&database);
    let pid_file = balancer.dir.path().join("pgbalancer.pid");
    wait::until_true("the daemon to listen", || {
        pid_file.exists() && std::net::TcpStream::connect(("127.0.0.1", target.port)).is_ok()
    });
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
    let pid: i32 = std::fs::read_to_string(&pid_file).unwrap().trim_end_matches('\0').parse().unwrap();
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap();
    assert_eq!(cwd, Path::new("/"));
    let stop = run(&balancer, &["-m", "fast", "stop"]);
    assert!(stop.ok, "{}", stop.err);
    wait::until_true("the daemon to be gone", || !is_alive(pid));
}

#[test]
fn version_help_and_wrong_usage() {
    let mut balancer = start();
    balancer.stop();
    let version = run(&balancer, &["-v"]);
    assert!(version.ok && output_text(&version).starts_with("pgbalancer"), "{}", output_text(&version));
    let help = run(&balancer, &["--help"]);
    assert!(help.ok);
    for option in
        ["--hba-file", "--config-file", "--pcp-file", "--key-file", "--dont-detach", "--discard-status"]
    {
        assert!(output_text(&help).contains(option), "{option}");
    }
    for wrong in [&["--no-such-option"][..], &["no_such_verb"], &["-m", "later", "stop"]] {
        let output = balancer.command(wrong).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{wrong:?}");
    }
}

#[test]
fn program_called_pgpool_reports_the_pgpool_version() {
    let mut balancer = start();
    balancer.stop();
    let link = balancer.dir.path().join("pgpool");
    std::os::unix::fs::symlink(balancer.program_path(), &link).unwrap();
    let ran = tools::run(Command::new(&link).arg("--version"));
    assert!(output_text(&ran).starts_with("pgpool-II version 4.7"), "{}", output_text(&ran));
}

#[test]
fn port_in_use_is_a_fatal_error() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let mut balancer = start();
    balancer.stop();
    let text = std::fs::read_to_string(balancer.conf_path()).unwrap();
    process::write(&balancer.conf_path(), text + &format!("port = {port}\nlisten_addresses = '127.0.0.1'\n"));
    let output = balancer.command(&["-n"]).output().unwrap();
    assert_eq!(output.status.code(), Some(3));
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("FATAL") && error.contains(&port.to_string()), "{error}");
}

/// The kernel wakes one worker per client. A worker woken for two clients but with room for one must wake
/// another.
#[test]
fn client_signalled_to_a_full_worker_is_accepted_by_another() {
    let conf = Conf::drop_in(shared())
        .set("num_init_children", "2")
        .set("listen_addresses", "'127.0.0.1,127.0.0.2'");
    let balancer = Balancer::start(conf);
    let doors = ["127.0.0.1", "127.0.0.2"]
        .map(|host| ConnectTarget { host: host.to_owned(), ..balancer.target("postgres") });
    for first in [0, 1] {
        wait::until_true("two idle workers", || workers(&balancer).len() == 2);
        let pids = workers(&balancer);
        pids.iter().for_each(|pid| process::stop(*pid));
        let mut clients = doors.each_ref().map(Client::open);
        for pid in [pids[first], pids[1 - first]] {
            process::resume(pid);
            wait::until_true("the worker to have done what it can", || process::is_sleeping(pid));
        }
        for (client, target) in clients.iter_mut().zip(&doors) {
            client.send_startup(target, PROTOCOL_3_0, &[]).expect("a worker that takes the client");
        }
        clients.into_iter().for_each(Client::terminate);
    }
}

#[test]
fn stale_socket_file_is_replaced_but_an_active_one_is_not() {
    let balancer = Balancer::prepare(Program::under_test(), Conf::drop_in(shared()));
    let path = balancer.dir.path().join(format!(".s.PGSQL.{}", balancer.port));
    let live = std::os::unix::net::UnixListener::bind(&path).unwrap();
    process::give_to_server_user(&path);
    let refused = balancer.command(&["-n"]).output().unwrap();
    let output = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(3), "{output}");
    assert!(output.contains(&format!("{}: address in use", path.display())), "{output}");
    std::os::unix::net::UnixStream::connect(&path).expect("the live one, untouched");
    drop(live);
    assert!(path.exists());
    let mut balancer = balancer;
    balancer.start_prepared();
    let ran = tools::run(tools::psql(&balancer.unix_target("postgres")).args(["-A", "-t", "-c", "SELECT 7"]));
    assert_eq!(ran.succeeded().out.trim(), "7");
    balancer.stop();
    // A file that is not a socket is never replaced.
    process::write(&path, "mine");
    let refused = balancer.command(&["-n"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(3));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
}

/// Several addresses and directories, and socket files with the configured group and permissions.
#[test]
fn all_configured_addresses_and_sockets_accept_clients() {
    let dirs = [process::server_dir("sockets"), process::server_dir("sockets")];
    let paths = dirs.each_ref().map(|dir| dir.path().to_str().unwrap().to_owned());
    // Root and an ordinary user may both assign a file to their own group.
    let group = nix::unistd::Group::from_gid(std::fs::metadata(dirs[0].path()).unwrap().gid().into())
        .unwrap()
        .unwrap();
    let conf = Conf::drop_in(shared())
        .set("listen_addresses", "'127.0.0.1, 127.0.0.2'")
        .set("unix_socket_directories", &format!("'{}, {}'", paths[0], paths[1]))
        .set("unix_socket_group", &format!("'{}'", group.name))
        .set("unix_socket_permissions", "0640");
    let mut balancer = Balancer::start(conf);
    for host in ["127.0.0.1", "127.0.0.2", &paths[0], &paths[1]] {
        let target = ConnectTarget { host: host.to_owned(), ..balancer.target("postgres") };
        assert_eq!(
            tools::run(tools::psql(&target).args(["-A", "-t", "-c", "SELECT 1"])).succeeded().out,
            "1\n"
        );
    }
    let files = paths.each_ref().map(|path| Path::new(path).join(format!(".s.PGSQL.{}", balancer.port)));
    for file in &files {
        let meta = std::fs::metadata(file).unwrap();
        assert_eq!((meta.mode() & 0o777, meta.gid()), (0o640, group.gid.as_raw()));
    }
    balancer.stop();
    assert!(!files.iter().any(|file| file.exists()));
}

#[test]
fn unknown_unix_socket_group_is_reported() {
    let balancer = Balancer::prepare(
        Program::under_test(),
        Conf::drop_in(shared()).set("unix_socket_group", "'no_such_group'"),
    );
    let ran = run(&balancer, &["-n"]);
    assert!(
        !ran.ok && output_text(&ran).contains("unix_socket_group = 'no_such_group'"),
        "{}",
        output_text(&ran)
    );
}
