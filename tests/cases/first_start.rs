//! What a new user sees: the help, the greeting at a terminal, and the limits of its login link.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::harness::terminal_start::TerminalStart;
use crate::harness::{Client, crashes, process, shared, tools, wait};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgbalancer");

fn start(adapt: impl FnOnce(&mut Command, &Path)) -> TerminalStart {
    TerminalStart::new(&shared().target(0, "postgres"), adapt)
}

fn request(started: &TerminalStart, path: &str, options: &[&str]) -> Value {
    let url = format!("http://127.0.0.1:{}/api/v1/{path}", started.rest_port);
    let ran = tools::run(Command::new("curl").args(["-s", "--noproxy", "*", &url]).args(options));
    serde_json::from_str(&ran.succeeded().out).unwrap()
}

fn redeem_from(address: &str, started: &TerminalStart, secret: &str) -> Value {
    request(started, "auth/link", &["--interface", address, "-d", &json!({ "secret": secret }).to_string()])
}

fn redeem(started: &TerminalStart, secret: &str) -> Value {
    redeem_from("127.0.0.1", started, secret)
}

fn is_in_a_file(started: &TerminalStart, text: &str) -> bool {
    tools::run(Command::new("grep").args(["-rqFe", text]).arg(started.dir.path())).ok
}

#[test]
fn terminal_gets_five_lines_and_warnings() {
    let started = start(|_, _| {});
    let log = started.word_after("Log:");
    wait::until_true("the log", || is_in_a_file(&started, "primary node is 0"));
    redeem(&started, "wrong");
    started.word_after("WARNING:  refused a login");
    assert_eq!(started.screen().lines().count(), 5 + 1);

    // A full file loses no record.
    File::options().write(true).open(log).unwrap().set_len(16 << 20).unwrap();
    redeem(&started, &started.word_after("#login="));
    started.word_after("LOG:  REST user");
}

#[test]
fn terminal_shows_an_incident_with_its_cause() {
    let started = start(|_, _| {});
    started.word_after("Log:");
    for _ in 0..10 {
        assert_eq!(
            Client::with_password(&started.target.with_user("scram_user"), "wrong").err().unwrap().code,
            "28P01"
        );
    }
    assert_eq!(started.word_after("10 logins refused. 10 ×"), "wrong");
}

#[test]
fn link_logs_in_once_and_is_in_no_log() {
    let started = start(|command, dir| {
        command.arg("--set=log_min_messages=debug5").stderr(File::create(dir.join("log")).unwrap());
    });
    let secret = started.word_after("#login=");
    for wrong in ["", &secret[1..]] {
        assert!(redeem(&started, wrong)["message"].as_str().unwrap().contains("incomplete"));
    }
    let header = format!("Authorization: Bearer {}", redeem(&started, &secret)["token"].as_str().unwrap());
    assert_eq!(request(&started, "auth/identity", &["-H", &header])["may_change"], true);
    assert_eq!(redeem(&started, &secret)["message"], "the link has been used already");

    let rest = process::children(started.pid())
        .into_iter()
        .find(|pid| process::title(*pid).contains("REST"))
        .unwrap();
    crashes::kill(rest);
    wait::until_true("the end of the REST process", || !process::is_alive(rest));
    assert_eq!(redeem(&started, &secret)["message"], "the link has been used already");
    assert!(is_in_a_file(&started, "login by link") && !is_in_a_file(&started, &secret[1..]));
}

#[test]
fn output_that_may_be_a_log_gets_no_link() {
    for case in ["file", "collector", "container"] {
        let started = start(|command, dir| {
            match case {
                "file" => command.stdout(File::create(dir.join("output")).unwrap()),
                "collector" => command
                    .arg("--set=logging_collector=on")
                    .arg(format!("--set=log_directory={}", dir.display())),
                _ => command.arg("--container").arg(dir),
            };
        });
        let is_printed = |text| started.screen().contains(text) || is_in_a_file(&started, text);
        wait::until_true(case, || is_printed("Dashboard: "));
        assert!(!is_printed("#login") && redeem(&started, "")["token"].is_null(), "{case}");
    }
}

#[test]
fn gain_at_the_end_has_no_statement_texts_in_a_container() {
    for is_container in [false, true] {
        let started = start(|command, dir| {
            if is_container {
                command.arg("--container").arg(dir);
            }
        });
        started.word_after("Dashboard:");
        let mut client =
            Client::with_password(&started.target.with_user("scram_user"), "scram_user_secret").unwrap();
        wait::until_true("a read with an obstacle", || {
            client.run(&[r"SELECT E'\n' AS hidden FROM generate_series(1, 2)"; 20]);
            request(&started, "gain", &[])["candidates"][0].is_object()
        });
        kill(Pid::from_raw(started.pid()), Signal::SIGINT).unwrap();
        started.word_after("calls by");
        assert_eq!(started.screen().contains("hidden"), !is_container);
    }
}

#[test]
fn help_of_init_is_about_init() {
    for (option, is_ok) in [("--help", true), ("--bogus", false)] {
        let ran = tools::run(Command::new(PROGRAM).args(["init", option]));
        let found = ["Examples:", "--standby", "--listen", "pgbalancer rejoin", "--mode"]
            .map(|it| ran.err.contains(it));
        assert_eq!((ran.ok, found), (is_ok, [true, true, true, false, false]), "{}", ran.err);
    }
}

mod hosts {
    use super::*;
    use crate::harness::certs::Authority;
    use crate::harness::{Cluster, ConnectTarget, namespace};

    const OTHER_HOST: &str = "192.0.2.7";

    fn cluster_with_other_address() -> Cluster {
        namespace::enter();
        namespace::ip(&format!("address add {OTHER_HOST}/32 dev lo"));
        Cluster::private_with_standbys(None, 0)
    }

    #[test]
    fn other_host_can_neither_use_nor_spend_the_link() {
        let cluster = cluster_with_other_address();
        let started = TerminalStart::new(&cluster.target(0, "postgres"), |_, _| {});
        let secret = started.word_after("#login=");
        assert_eq!(
            redeem_from(OTHER_HOST, &started, &secret)["message"],
            "the link works only on the host of pgbalancer"
        );
        assert_eq!(redeem(&started, &secret)["role"], "operator");
        assert!(is_in_a_file(&started, OTHER_HOST) && !is_in_a_file(&started, &secret));
    }

    #[test]
    fn terminal_shows_the_loss_and_return_of_a_server() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let standby = format!("127.0.0.1:{}", cluster.nodes[1].port);
        let started = TerminalStart::new(&cluster.target(0, "postgres"), |command, _| {
            command.arg(format!("postgres://{standby}"));
        });
        started.word_after("Log:");
        cluster.nodes[1].stop();
        started.word_after(&format!("{standby} is not used:"));
        cluster.nodes[1].start();
        assert_eq!(started.word_after(&format!("{standby} is used")), "again");
    }

    #[test]
    fn hint_about_tls_fits_the_server() {
        let (cluster, authority) = (cluster_with_other_address(), Authority::new());
        cluster.primary().listen_everywhere();
        let server = ConnectTarget { host: OTHER_HOST.to_owned(), ..cluster.target(0, "postgres") };
        let hints = |sslmode| {
            let started = TerminalStart::new(&server, |command, _| {
                command.env("PGSSLMODE", sslmode);
            });
            started.word_after("Log:");
            ["ssl = on", "CA file", "Your sslmode"].map(|hint| started.screen().contains(hint))
        };
        assert_eq!(hints("prefer"), [true, false, false]);
        authority.secure(&cluster);
        assert_eq!(hints("prefer"), [false, true, false]);
        assert_eq!(hints("allow"), [false, false, true]);
    }

    #[test]
    fn no_arguments_start_a_default_file_or_say_how_to_begin() {
        let run = |script: &str| {
            let script = format!("mount -t tmpfs none /etc && {script}");
            tools::run(Command::new("unshare").args(["-m", "sh", "-c", &script, PROGRAM]))
        };
        let ran = run("\"$0\"");
        assert!(!ran.ok && ran.err.contains("pgbalancer postgres://"), "{}", ran.err);
        let dir = process::server_dir("default");
        let (path, port) = (dir.path().display(), crate::harness::ports::free());
        let conf = format!(
            "port = {port}\nnum_init_children = 1\nbackend_hostname0 = '127.0.0.1'\nrest_api_enabled = off\n\
             pcp_listen_addresses = ''\nlisten_addresses = ''\npcp_socket_dir = '{path}'\n\
             unix_socket_directories = '{path}'\nwork_dir = '{path}'\npid_file_name = '{path}/pid'\n"
        );
        process::write(&dir.path().join("pgpool.conf"), conf);
        let at_terminal = run(&format!("ln -s {path} /etc/pgpool2 && script -qec \"$0\" /dev/null"));
        assert!(at_terminal.out.contains("pgbalancer -f /etc/pgpool2/pgpool.conf -n"), "{}", at_terminal.out);
        assert!(!at_terminal.ok && !dir.path().join("pid").exists());
        run(&format!("ln -s {path} /etc/pgpool2 && \"$0\" && \"$0\" -m fast stop")).succeeded();
    }
}

mod long {
    use super::*;

    #[test]
    fn link_expires_after_five_minutes() {
        let started = start(|_, _| {});
        let secret = started.word_after("#login=");
        wait::hold(std::time::Duration::from_secs(300));
        assert_eq!(redeem(&started, &secret)["message"], "the link has expired");
    }
}
