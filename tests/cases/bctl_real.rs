//! bctl with pgbalancer itself: the command lines of the original project description, checked by
//! their effect on the cluster.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use nix::pty::{Winsize, openpty};
use serde_json::Value;

use crate::harness::balancer::Conf;
use crate::harness::tools::own_tool;
use crate::harness::{Balancer, Client, Cluster, ports, shared, wait};

/// pgbalancer with the REST API, and a home directory for bctl.
struct RestFixture {
    balancer: Balancer,
    port: u16,
    home: tempfile::TempDir,
}

/// Exit code and output of a command.
struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

impl RestFixture {
    fn new(cluster: &Cluster, change: impl FnOnce(Conf) -> Conf) -> RestFixture {
        let port = ports::free();
        let conf =
            Conf::drop_in(cluster).set("rest_api_enabled", "on").set("rest_api_port", &port.to_string());
        let balancer = Balancer::start(change(conf));
        let fixture = RestFixture { balancer, port, home: tempfile::tempdir().unwrap() };
        wait::until_true("the REST API", || fixture.run("bctl status").code == 0);
        fixture
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(own_tool("bctl"));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("BCTL_")) {
            command.env_remove(name);
        }
        // The command lines of the description do not set the port.
        command.env("HOME", self.home.path()).env("BCTL_PORT", self.port.to_string());
        command.args(words).stdin(Stdio::null());
        command
    }

    /// Runs a command line that begins with `bctl`.
    fn run(&self, line: &str) -> CommandOutput {
        self.words(&line.split_whitespace().skip(1).collect::<Vec<_>>())
    }

    fn words(&self, words: &[&str]) -> CommandOutput {
        let output = self.command(words).output().unwrap();
        CommandOutput {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    #[track_caller]
    fn run_successfully(&self, line: &str) -> String {
        let ran = self.run(line);
        assert_eq!(ran.code, 0, "{line}: {}{}", ran.out, ran.err);
        ran.out
    }

    /// Returns what a command prints on a terminal of this width.
    fn on_terminal(&self, words: &[&str], columns: u16) -> Vec<String> {
        let size = Winsize { ws_row: 30, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(&size, None).unwrap();
        let mut slave = fs::File::from(pair.slave);
        let lines = BufReader::new(fs::File::from(pair.master)).lines().map(Result::unwrap);
        let reader = std::thread::spawn(move || lines.take_while(|it| it != "END").collect::<Vec<_>>());
        let status = self.command(words).env("NO_COLOR", "1").stdout(slave.try_clone().unwrap()).status();
        assert!(status.unwrap().success(), "{words:?}");
        slave.write_all(b"END\n").unwrap();
        reader.join().unwrap()
    }

    fn json(&self, line: &str) -> Value {
        let out = self.run_successfully(line);
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line}: {error}:\n{out}"))
    }

    fn status_of(&self, id: usize) -> String {
        self.json("bctl -j nodes")["nodes"][id]["status"].as_str().unwrap().to_owned()
    }
}

#[test]
fn described_report_commands_work() {
    let fixture = RestFixture::new(shared(), |conf| conf);
    assert!(fixture.run_successfully("bctl status").starts_with("Server: pgbalancer\nStatus: running\n"));
    assert!(
        fixture
            .run_successfully("bctl nodes")
            .starts_with("Nodes Information:\n  Total Nodes: 3\n  Node 0:\n    ID: 0\n")
    );
    for line in ["bctl --table nodes", "bctl -t nodes"] {
        let out = fixture.run_successfully(line);
        // The writes of other tests can cause a lag that widens the last column.
        let head = "\n│ ID │ Host            │ Port  │ Status   │ Weight │ Role    │ Rep Lag  ";
        assert!(out.contains(head) && out.contains("│ primary │") && out.contains("│ standby │"), "{out}");
    }
    for line in ["bctl --json nodes", "bctl -j nodes"] {
        assert_eq!(fixture.json(line)["nodes"].as_array().unwrap().len(), 3, "{line}");
    }
    assert_eq!(fixture.run_successfully("bctl nodes-count"), "3\n");
    assert!(fixture.run_successfully("bctl processes").starts_with("Processes Information:\n"));
    assert_eq!(fixture.run_successfully("bctl processes-count"), "8\n");
    assert!(fixture.run_successfully("bctl health").starts_with("Health: healthy\n"));
    assert!(fixture.run_successfully("bctl cache").starts_with("Query Cache:\n"));
    assert!(fixture.run_successfully("bctl watchdog-status").starts_with("Watchdog Status:\nStatus: off\n"));
    assert!(fixture.run_successfully("bctl --help").contains("nodes"));
    let ran = fixture.run("bctl -H localhost -U admin -v --json status");
    assert_eq!(serde_json::from_str::<Value>(&ran.out).unwrap()["status"], "running");
    assert!(ran.err.contains("HTTP 200"), "{}", ran.err);
    for line in ["bctl watchdog-start", "bctl watchdog-stop"] {
        let ran = fixture.run(line);
        assert!(ran.code == 1 && !ran.err.is_empty(), "{line}: no watchdog is configured");
    }
}

#[test]
fn other_report_commands_work_in_all_formats() {
    let fixture = RestFixture::new(shared(), |conf| conf);
    let client = Client::connect(&fixture.balancer.target("postgres"));
    for line in [
        "nodes list",
        "nodes info 1",
        "nodes 1",
        "processes list",
        "pools",
        "traffic",
        "gain",
        "ai",
        "health stats",
        "sessions",
        "cache stats",
        "watchdog info",
        "events",
        "config show",
        "config show port",
        "top --once",
    ] {
        assert!(!fixture.json(&format!("bctl -j {line}")).is_null());
        assert_eq!(fixture.run(&format!("bctl {line}")).code, 0, "{line}");
        assert!(fixture.run_successfully(&format!("bctl -t {line}")).contains('┌'), "{line}");
    }
    let route = fixture.words(&["route", "INSERT INTO t VALUES (1)"]);
    assert!(
        route.code == 0 && route.out.contains(&format!("Node: {}\n", shared().primary().id)),
        "{}",
        route.out
    );
    assert_eq!(fixture.run("bctl nodes info 99").code, 1);
    let process = &fixture.json("bctl -j processes")["processes"][0]["pid"];
    assert_eq!(&fixture.json(&format!("bctl -j processes {process}"))["pid"], process);
    drop(client);
}

#[test]
fn tables_fit_a_terminal_and_stay_whole_in_a_pipe() {
    let fixture = RestFixture::new(shared(), |conf| conf);
    let mut client = Client::connect(&fixture.balancer.target("postgres"));
    client.query(&format!("SELECT {}1", "missing_column, ".repeat(20)));
    let commands = "status,nodes,nodes 1,processes,pools,traffic,gain,ai,health,sessions,rules,errors,members,\
        locks,cache,watchdog,events,config show,top --once,statements top,statements slower,\
        statements blocked,route SELECT";
    for command in commands.split(',') {
        let words: Vec<&str> = std::iter::once("-t").chain(command.split(' ')).collect();
        for columns in [80, 100] {
            let lines = fixture.on_terminal(&words, columns);
            let text = lines.join("\n");
            let table = lines.iter().filter(|it| it.starts_with(['┌', '│']) || it.starts_with("Left out"));
            let widest = table.map(|it| it.chars().count()).max();
            assert!(widest.is_some_and(|it| it <= usize::from(columns)), "{command}:\n{text}");
            assert!(command != "sessions" || text.contains("Left out: "), "{text}");
        }
    }
    let piped = fixture.run_successfully("bctl -t sessions");
    assert!(piped.contains("│ Fingerprint ") && !piped.contains("Left out"), "{piped}");
}

#[test]
fn nodes_are_detached_attached_and_weighted() {
    let fixture = RestFixture::new(shared(), |conf| conf.weights([0, 1, 0]));
    let reader = || fixture.balancer.read_node();
    assert_eq!(reader(), 1);
    assert_eq!(fixture.run_successfully("bctl nodes-detach 1"), "Node 1 detached\n");
    wait::until_equal("down".to_owned(), || fixture.status_of(1));
    assert_ne!(reader(), 1);
    assert_eq!(fixture.run_successfully("bctl nodes-attach 1"), "Node 1 attached\n");
    wait::until_equal(1, reader);
    fixture.run_successfully("bctl nodes weight 1 0");
    fixture.run_successfully("bctl nodes weight 2 1");
    wait::until_equal(2, reader);
    assert_eq!(fixture.run("bctl nodes attach 99").code, 1);
}

#[test]
fn reload_pause_and_session_commands_work() {
    let mut fixture = RestFixture::new(shared(), |conf| conf);
    fixture.balancer.rewrite(|conf| conf.set("client_idle_limit", "77"));
    assert_eq!(
        fixture.run_successfully("bctl reload"),
        "Configuration reloaded; changed: client_idle_limit\n"
    );
    wait::until_equal("client_idle_limit = 77s\n".to_owned(), || {
        fixture.run_successfully("bctl config show client_idle_limit")
    });
    let conf = fixture.balancer.conf_path().display().to_string();
    assert!(fixture.run_successfully(&format!("bctl config check {conf}")).ends_with("is valid\n"));
    let diff = fixture.run(&format!("bctl config diff {conf}"));
    assert_eq!((diff.code, diff.out.as_str()), (0, "no differences\n"), "{}", diff.err);
    assert_eq!(fixture.run("bctl logrotate").code, 1, "there is no log file");

    fixture.run_successfully("bctl pause");
    assert_eq!(fixture.json("bctl -j status")["paused"], true);
    fixture.run_successfully("bctl resume");
    assert_eq!(fixture.json("bctl -j status")["paused"], false);

    let mut client = Client::connect(&fixture.balancer.target("postgres"));
    assert_eq!(client.query_value("SELECT 1"), "1");
    let sessions = fixture.json("bctl -j sessions");
    let id = sessions["sessions"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(fixture.run(&format!("bctl sessions terminate {id}")).code, 1, "cannot be confirmed");
    fixture.run_successfully(&format!("bctl sessions cancel {id}"));
    fixture.run_successfully(&format!("bctl sessions terminate {id} --yes"));
    wait::until_equal(0, || fixture.json("bctl -j sessions")["sessions"].as_array().unwrap().len());
}

#[test]
fn events_are_followed() {
    let fixture = RestFixture::new(shared(), |conf| conf);
    let file = fixture.home.path().join("events");
    let mut follow = fixture.command(&["events", "--follow", "-j"]);
    let mut child = follow.stdout(fs::File::create(&file).unwrap()).stderr(Stdio::null()).spawn().unwrap();
    // Events from before the start of the stream are missed, so repeat until one arrives.
    wait::until_true("an event", || {
        fixture.run_successfully("bctl nodes-detach 2");
        wait::until_equal("down".to_owned(), || fixture.status_of(2));
        fixture.run_successfully("bctl nodes-attach 2");
        wait::until_true("the node", || fixture.status_of(2) != "down");
        fs::read_to_string(&file).unwrap().lines().any(|line| {
            serde_json::from_str::<Value>(line)
                .is_ok_and(|event| event["kind"] == "node_status" && event["node"] == 2)
        })
    });
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn stop_command_shuts_down_pgbalancer() {
    let mut fixture = RestFixture::new(shared(), |conf| conf);
    assert_eq!(fixture.run_successfully("bctl stop"), "Server stop initiated (smart)\n");
    assert!(fixture.balancer.exit().success());
    assert_eq!(fixture.run("bctl status").code, 2);
}

#[test]
fn login_is_required_if_jwt_is_enabled() {
    let secret = "'0123456789abcdef0123456789abcdef'";
    let port = ports::free();
    let conf = Conf::of(shared())
        .set("rest_api_enabled", "on")
        .set("rest_api_port", &port.to_string())
        .set("rest_api_jwt_enabled", "on")
        .set("rest_api_jwt_secret", secret);
    let balancer = Balancer::start_with(conf, &[crate::harness::pcp::CONF]);
    let fixture = RestFixture { balancer, port, home: tempfile::tempdir().unwrap() };
    wait::until_equal(3, || fixture.run("bctl status").code);
    let password = fixture.home.path().join("password");
    fs::write(&password, format!("{}\n", crate::harness::pcp::PASSWORD)).unwrap();
    fs::set_permissions(&password, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let user = crate::harness::pcp::USER;
    fixture.run_successfully(&format!("bctl -U {user} --password-file {} login", password.display()));
    fixture.run_successfully("bctl status");
    fixture.run_successfully("bctl nodes-attach 1");
    let path = fixture.home.path().join(".cache/bctl/tokens.json");
    let copy = fs::read(&path).unwrap();
    fixture.run_successfully("bctl logout");
    fs::write(&path, copy).unwrap();
    assert_eq!(fixture.run("bctl status").code, 3);
}

mod hosts {
    use super::*;

    #[test]
    fn nodes_promote_can_record_a_promoted_server() {
        let cluster = Cluster::private();
        let fixture = RestFixture::new(&cluster, |conf| conf);
        cluster.on_node(1, "postgres", "SELECT pg_promote()");
        assert_eq!(fixture.run("bctl nodes-promote --no-switchover 1").out, "Node 1 promoted\n");
        wait::until_true("the new primary", || fixture.json("bctl -j status")["primary"] == 1);
    }
}
