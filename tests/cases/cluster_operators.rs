//! The REST API, `bctl`, `rejoin` and `init` for a service with several clusters.

use std::io::{BufRead, BufReader, Write};
use std::process::Command;

use nix::sys::signal::Signal;

use crate::harness::balancer::{Conf, Program};
use crate::harness::promtool::Page;
use crate::harness::rest::{self, get, post};
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, Cluster, pcp, process, shared, wait};

const MAIN_TOKEN: &str = "main-0123456789abcdef0123456789abcdef";
const OWN_TOKEN: &str = "own-0123456789abcdef0123456789abcdef";
const METRICS_TOKEN: &str = "metrics-0123456789abcdef0123456789abcdef";

fn without_servers() -> Conf {
    Conf::default().set("profile", "recommended").set("rest_api_trust_local", "on")
}

/// Each cluster has a database with its name.
fn start(mut main: Conf, clusters: &[(&str, Conf)]) -> Balancer {
    for (row, (name, _)) in clusters.iter().enumerate() {
        main = main.with_row(row, name, name);
    }
    let mut balancer = Balancer::prepare(Program::under_test(), main.set("rest_api_enabled", "on"));
    process::write(&balancer.dir.path().join("pcp.conf"), pcp::CONF.1);
    for (name, conf) in clusters {
        balancer.write_cluster(name, conf);
        process::write(&balancer.cluster_file(name, "pcp.conf"), pcp::CONF.1);
    }
    balancer.start_prepared();
    for (name, _) in clusters.iter().filter(|(name, _)| *name != "faulty") {
        wait_ready(&balancer, name);
    }
    balancer
}

fn wait_ready(balancer: &Balancer, name: &str) {
    balancer.wait_log("REST API process");
    wait::until_equal("ready\n".to_owned(), || get(balancer, &format!("/clusters/{name}/readyz")).body);
}

#[track_caller]
fn wait_states(balancer: &Balancer, expected: &str) {
    wait::until_equal(expected.to_owned(), || {
        let list = get(balancer, "/api/v1/clusters").success_json();
        let rows = list["clusters"].as_array().unwrap().iter();
        rows.map(|it| format!("{}:{}", it["name"], it["state"]).replace('"', ""))
            .collect::<Vec<_>>()
            .join(" ")
    });
}

fn bctl(balancer: &Balancer, line: &str) -> CommandOutput {
    let mut command = Command::new(tools::own_tool("bctl"));
    command.args(["--yes", "-p", &balancer.rest_port().to_string()]).args(line.split(' '));
    tools::run(command.env("HOME", balancer.dir.path()))
}

fn with_token(balancer: &Balancer, token: &str, method: &str, path: &str) -> rest::Response {
    rest::request(balancer, method, path, &format!("Authorization: Bearer {token}\r\n"), "")
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

#[test]
fn command_needs_a_name_and_changes_only_that_cluster() {
    let balancer = start(Conf::of(shared()), &[("billing", Conf::of(shared()))]);
    assert_has(&bctl(&balancer, "nodes detach 2").err, "the clusters are main, billing");
    post(&balancer, "/clusters/other/api/v1/control/pause", "").error_message(404);
    post(&balancer, "/clusters/main/api/v1/control/%73top/", "").error_message(409);
    rest::request(&balancer, "POST", "/clusters/billing/api/v1/control/pause", "Origin: http://evil\r\n", "")
        .error_message(403);

    let mut stream = rest::open(&balancer);
    stream.write_all(b"GET /clusters/billing/api/v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("retry")));
    bctl(&balancer, "--cluster billing nodes detach 2").succeeded();
    assert!(lines.any(|line| line.contains("node_status")));
    wait_states(&balancer, "main:healthy billing:degraded");
    assert_has(&bctl(&balancer, "status").out, "Name: billing");
    assert_has(&bctl(&balancer, "nodes").err, "only the cluster main");
    let file = balancer.conf_path().display().to_string();
    bctl(&balancer, &format!("--cluster billing config diff {file}")).succeeded();
    assert_has(&bctl(&balancer, &format!("doctor -f {file}")).out, "bctl --cluster billing nodes attach 2");

    let pid = balancer.cluster_pid("billing");
    bctl(&balancer, "--cluster billing stop -m fast").succeeded();
    wait::until_true("the end of the cluster", || !process::is_alive(pid));
    bctl(&balancer, "reload").succeeded();
    wait_ready(&balancer, "billing");
}

#[test]
fn frozen_and_faulty_clusters_are_reported_alone() {
    let sound = || Conf::of(shared());
    let clusters =
        [("faulty", sound().set("pool_mode", "nonsense")), ("frozen", sound()), ("sound", sound())];
    let balancer = start(without_servers().set("rest_api_trust_local", "off"), &clusters);
    wait_states(&balancer, "faulty:failed frozen:healthy sound:healthy");
    assert_has(&bctl(&balancer, "status").out, "nonsense");
    assert!(!get(&balancer, "/api/v1/clusters").body.contains("nonsense"));
    post(&balancer, "/clusters/sound/api/v1/control/pause", "").error_message(401);
    get(&balancer, "/api/v1/nodes").error_message(409);

    let pid = balancer.cluster_pid("frozen");
    process::signal_with_children(pid, Signal::SIGSTOP);
    let metrics = std::thread::scope(|scope| {
        scope.spawn(|| wait_states(&balancer, "faulty:failed frozen:no_answer sound:healthy"));
        scope.spawn(|| {
            rest::over_unix(&balancer, "POST", "/clusters/frozen/api/v1/control/pause").error_message(503)
        });
        wait::until_equal(200, || get(&balancer, "/readyz").status);
        wait::until("metrics", wait::LIMIT, || {
            Some(get(&balancer, "/metrics").body).filter(|it| it.contains("pgbalancer_ready"))
        })
    });
    process::signal_with_children(pid, Signal::SIGCONT);
    assert_has(&metrics, "pgbalancer_cluster_up{pgbalancer_cluster=\"frozen\"} 0");
    assert_has(&metrics, "pgbalancer_ready{pgbalancer_cluster=\"sound\"} 1");
    assert!(!metrics.contains("pgbalancer_ready{pgbalancer_cluster=\"main\"}"));
    wait_states(&balancer, "faulty:failed frozen:healthy sound:healthy");
    wait::until_equal((Vec::new(), 2.0), || {
        let mut page = Page::parse(&get(&balancer, "/metrics").body);
        // There are no rules, and no statements yet.
        page.faults.retain(|fault| !fault.ends_with("has no sample"));
        (page.faults.clone(), page.sum("pgbalancer_ready"))
    });
}

#[test]
fn only_logins_of_the_main_file_count_in_all_clusters() {
    let main = Conf::of(shared())
        .set("rest_api_server_token", MAIN_TOKEN)
        .set("rest_api_metrics_token", METRICS_TOKEN);
    let strict = Conf::of(shared())
        .without_node(2)
        .set("rest_api_server_token", OWN_TOKEN)
        .set("rest_api_jwt_enabled", "on")
        .set("rest_api_jwt_secret", &"s".repeat(32));
    let balancer = start(main, &[("strict", strict)]);
    let log_in = |prefix: &str, body: &str| {
        post(&balancer, &format!("{prefix}/api/v1/auth/login"), body).success_json()["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let account = format!(r#"{{"username":"operator","password":"{}"}}"#, pcp::PASSWORD);
    wait_states(&balancer, "main:healthy strict:denied");
    for (token, expected) in [
        (log_in("", &account).as_str(), [200, 200, 200, 200]),
        (&log_in("/clusters/strict", &account), [401, 200, 200, 200]),
        (&log_in("", ""), [200, 401, 401, 401]),
        (MAIN_TOKEN, [200, 401, 401, 401]),
        (OWN_TOKEN, [401, 200, 200, 403]),
        (METRICS_TOKEN, [401, 401, 200, 401]),
    ] {
        let requests = [
            ("GET", "main/api/v1/nodes"),
            ("GET", "strict/api/v1/nodes"),
            ("GET", "strict/metrics"),
            ("POST", "strict/api/v1/control/reload"),
        ];
        let found = requests
            .map(|(method, path)| with_token(&balancer, token, method, &format!("/clusters/{path}")).status);
        assert_eq!(found, expected, "{token}");
    }
    let ended = log_in("", &account);
    with_token(&balancer, &ended, "POST", "/clusters/strict/api/v1/auth/logout").success_json();
    assert_eq!(with_token(&balancer, &ended, "GET", "/clusters/strict/api/v1/nodes").status, 401);
    // A request that names no cluster goes to the main one.
    assert_eq!(with_token(&balancer, OWN_TOKEN, "GET", "/api/v1/status").status, 401);
    assert_eq!(with_token(&balancer, MAIN_TOKEN, "GET", "/api/v1/status").success_json()["nodes"], 3);
}

#[test]
fn init_writes_a_further_cluster_that_works() {
    let mut balancer = Balancer::prepare(Program::under_test(), without_servers());
    let mut init = process::as_server_user(&balancer.program_path());
    init.args(["init", "--promote=nobody", "-f"]).arg(balancer.cluster_file("billing", "pgbalancer.conf"));
    let url = format!("postgres://postgres:secret@127.0.0.1:{}/postgres", shared().primary().port);
    let advice = tools::run(init.arg(url)).succeeded().err;
    assert_has(&advice, "database_cluster0 = 'billing'");
    assert!(!advice.contains("ignored"), "{advice}");
    balancer.rewrite(|conf| conf.with_row(0, "invoices", "billing"));
    let checked = tools::run(&mut balancer.command(&["-t", "--connect"])).succeeded();
    assert!(!checked.err.contains(" 0 servers"), "{}", checked.err);
    process::write(&balancer.cluster_file("billing", "pool_hba.conf"), "host all all all trust\n");
    balancer.start_prepared();
    wait_ready(&balancer, "billing");
    Client::connect(&balancer.target("invoices")).query("SELECT 1").succeeded();
    for option in ["-t", "--cluster=billing"] {
        bctl(&balancer, &format!("{option} doctor -f {}", balancer.conf_path().display())).succeeded();
    }
}

mod hosts {
    use super::*;

    #[test]
    fn rejoin_finds_its_cluster_by_its_address() {
        let own = Cluster::without_standbys();
        let mut balancer = start(Conf::of(shared()), &[("own", Conf::of(&own))]);
        let socket = balancer.dir.path().join(format!(".s.PGREST.{}", balancer.rest_port()));
        let rejoin = |options: &str| {
            tools::run(&mut own.primary().rejoin(&format!("-H unix:{} {options}", socket.display())))
        };
        assert_has(&rejoin("").err, "this server is the current primary");

        balancer.write_cluster("twin", &Conf::of(&own));
        balancer.rewrite(|conf| conf.with_row(1, "twin", "twin"));
        balancer.reload();
        wait_ready(&balancer, "twin");
        assert_has(&rejoin("").err, "several clusters have this server");
        assert_has(
            &rejoin("--cluster twin --before-start --timeout 0").succeeded().err,
            "this server is the current primary",
        );
    }

    #[test]
    fn other_hosts_get_only_probes_and_metrics_without_a_login() {
        crate::harness::namespace::enter();
        crate::harness::namespace::ip("address add 192.0.2.1/32 dev lo");
        let own = Cluster::without_standbys();
        let balancer =
            start(Conf::of(&own).set("rest_api_listen_addresses", "'*'"), &[("own", Conf::of(&own))]);
        let curl = |method: &str, path: &str| {
            let url = format!("http://192.0.2.1:{}{path}", balancer.rest_port());
            tools::run(Command::new("curl").args(["--noproxy", "*", "-siX", method, &url])).succeeded().out
        };
        for prefix in ["", "/clusters/own"] {
            assert_has(&curl("GET", &format!("{prefix}/api/v1/sessions")), "HTTP/1.1 401");
            assert_has(&curl("POST", &format!("{prefix}/api/v1/nodes/0/rewinds")), "HTTP/1.1 401");
            assert_has(&curl("GET", &format!("{prefix}/healthz")), "HTTP/1.1 200");
        }
        assert_has(&curl("GET", "/"), "HTTP/1.1 200");
        assert_has(&curl("GET", "/metrics"), "pgbalancer_up{pgbalancer_cluster=\"own\"} 1");
    }

    #[test]
    fn rejoin_verifies_the_token_of_a_further_cluster() {
        let own = Cluster::without_standbys();
        crate::harness::rejoin::prepare(&own);
        let conf = crate::harness::rejoin::admit_servers(Conf::of(&own));
        let balancer = start(Conf::of(shared()), &[("own", conf)]);
        let mut rejoin = own.primary().rejoin(&format!("-H localhost:{}", balancer.rest_port()));
        assert_has(&tools::run(&mut rejoin).err, "this server is the current primary");
        assert_has(&bctl(&balancer, "doctor").out, "cluster \"own\": its watch does not report");
    }
}
