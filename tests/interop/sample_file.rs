//! The sample file of the original project description, with all its commands, `curl` lines and MQTT topics.
//! Only ports and paths differ from the description. The servers demand SCRAM.

use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::{Conf, Program};
use crate::harness::mosquitto::{Mosquitto, Subscriber};
use crate::harness::{Balancer, Cluster, ports, process, tools, wait};

const PSQL: &str = "psql -h localhost -p 5432 -U postgres mydb";
const LOGIN: &str = r#"curl -X POST http://localhost:8080/api/login -H "Content-Type: application/json" -d '{"username":"admin","password":"secret"}'"#;

/// Commands that change nothing, each with a part of its output.
const REPORTS: &[(&str, &str)] = &[
    ("bctl --help", "nodes"),
    ("bctl status", "running"),
    ("bctl nodes", "standby"),
    ("bctl --table nodes", "│ primary"),
    ("bctl -t nodes", "│ standby"),
    ("bctl --json nodes | jq -r '.nodes[0].role'", "primary"),
    ("bctl -j nodes | jq -r '.nodes[1].role'", "standby"),
    ("bctl nodes-count", "2"),
    ("bctl processes", "PID"),
    ("bctl processes-count", "32"),
    ("bctl health", "localhost"),
    ("bctl cache", "memory_cache_enabled = on"),
    ("bctl watchdog-status", "Status: active"),
    ("bctl -H localhost -p 8080 -U admin -v --json status", "\"healthy_nodes\""),
    ("curl http://localhost:8080/api/status | jq '.'", "\"status\": \"running\""),
    ("curl http://localhost:8080/api/nodes", "\"role\":\"primary\""),
    ("curl http://localhost:8080/api/pool-stats", "connections"),
    ("curl http://localhost:8080/api/ai-stats", "\"algorithm\":\"adaptive\""),
    ("curl http://localhost:8080/api/health | jq '.'", "healthy"),
    ("curl http://localhost:8080/api/processes | jq '.'", "\"pid\""),
    ("curl http://localhost:8080/api/v1/status", "\"healthy_nodes\":2"),
    ("curl http://localhost:8080/api/v1/nodes | jq '.'", "\"role\": \"standby\""),
    ("curl http://localhost:8080/api/v1/nodes/1", "\"role\":\"standby\""),
    ("curl http://localhost:8080/api/v1/health/stats | jq '.'", "\"success_count\""),
    ("curl http://localhost:8080/api/v1/processes", "\"pid\""),
    ("curl http://localhost:8080/api/v1/watchdog/info", "localhost"),
    ("curl http://localhost:8080/api/v1/watchdog/status", "quorum"),
    ("curl -s http://localhost:8080/api/v1/status | jq -e '.healthy_nodes > 0'", "true"),
    ("curl -s http://localhost:8080/api/v1/nodes | jq '.nodes | length'", "2"),
    ("curl -s http://localhost:8080/api/v1/status | jq '.uptime | type'", "number"),
    (
        r#"TOKEN=$(curl -s -X POST http://localhost:8080/api/v1/auth/login | jq -r .token)
        curl -H "Authorization: Bearer $TOKEN" http://localhost:8080/api/v1/status"#,
        "\"status\":\"running\"",
    ),
];

/// Commands for features that the file leaves off, each with the line that turns the feature on. Node 1 is detached.
const FEATURES_OFF: &[(&str, &str)] = &[
    ("bctl logrotate", "logging_collector = on"),
    ("curl -X POST http://localhost:8080/api/v1/control/logrotate", "logging_collector = on"),
    ("curl -X POST http://localhost:8080/api/v1/cache/invalidate", "memory_cache_enabled = on"),
    ("bctl nodes-recovery 1", "recovery_user = 'postgres'"),
    ("curl -X POST http://localhost:8080/api/v1/nodes/1/recovery", "recovery_user = 'postgres'"),
];

/// Two servers, a broker, and pgbalancer with the sample file.
struct SampleSite {
    balancer: Balancer,
    broker: Mosquitto,
    cluster: Cluster,
}

impl SampleSite {
    /// Starts everything but pgbalancer.
    fn prepare() -> SampleSite {
        let (cluster, broker) = (Cluster::private_with_standbys(None, 1), Mosquitto::start());
        cluster.on_primary("postgres", "CREATE DATABASE mydb");
        cluster.prepare("mydb", "CREATE TABLE t (n int); SET password_encryption = 'scram-sha-256'; ALTER ROLE postgres PASSWORD 'postgres'");
        for node in &cluster.nodes {
            let rules = "host replication all all trust\nhost all all all scram-sha-256\n";
            process::write(&node.data().join("pg_hba.conf"), rules);
            cluster.on_node(node.id, "postgres", "SELECT pg_reload_conf()");
            let mut without_password = tools::psql(&cluster.target(node.id, "postgres"));
            wait::until_true("the server to demand SCRAM", || !tools::run(&mut without_password).ok);
        }
        let balancer = Balancer::prepare(Program::under_test(), Conf::default());
        let dir = process::quoted(balancer.dir.path());
        let mut text = include_str!("../data/seed.conf").replace("'/tmp'", &dir);
        for (name, old, new) in [
            ("port", 5432, balancer.port),
            ("pcp_port", 9898, balancer.pcp_port()),
            ("backend_port0", 5433, cluster.nodes[0].port),
            ("backend_port1", 5434, cluster.nodes[1].port),
            ("wd_port", 9000, ports::free()),
            ("rest_api_port", 8080, balancer.rest_port()),
            ("mqtt_port", 1883, broker.port),
        ] {
            text = text.replace(&format!("\n{name} = {old}\n"), &format!("\n{name} = {new}\n"));
        }
        for node in &cluster.nodes {
            text = text
                .replace(&format!("'/usr/local/pgsql/data{}'", node.id + 1), &process::quoted(&node.data()));
        }
        // The defaults of these paths and of this port would be shared with other tests.
        text += &format!(
            "pcp_socket_dir = {dir}\nwd_ipc_socket_dir = {dir}\nwork_dir = {dir}\npid_file_name = 'pid'\nwd_heartbeat_port = {}\n",
            ports::free()
        );
        process::write(&balancer.conf_path(), text);
        process::write(&balancer.dir.path().join("pcp.conf"), "");
        SampleSite { balancer, broker, cluster }
    }

    /// Runs a command of the description. Returns whether it has succeeded, and all its output.
    fn shell(&self, line: &str) -> (bool, String) {
        let rest_port = self.balancer.rest_port().to_string();
        let line = line.replace("8080", &rest_port).replace("-p 5432", &format!("-p {}", self.balancer.port));
        let [bctl, pg_md5] = ["bctl", "pg_md5"].map(tools::own_tool);
        let script = format!(
            "set -o pipefail; curl() {{ command curl -sS --fail-with-body \"$@\"; }}
             bctl() {{ {bctl:?} \"$@\"; }}; pg_md5() {{ {pg_md5:?} \"$@\"; }}; PATH={:?}:$PATH
             {line}",
            tools::pg_bin()
        );
        let mut bash = Command::new("bash");
        bash.args(["-c", &script]).current_dir(self.balancer.dir.path()).stdin(Stdio::null());
        bash.env("HOME", self.balancer.dir.path()).env("BCTL_PORT", rest_port).env("PGPASSWORD", "postgres");
        let output = tools::run(&mut bash);
        (output.ok, output.out + &output.err)
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        let (is_ok, output) = self.shell(line);
        assert!(is_ok, "{line}: {output}");
        output
    }

    /// Checks the result and a part of the output of each command. Reports all differences at once.
    #[track_caller]
    fn assert_answers(&self, must_succeed: bool, commands: &[(&str, &str)]) {
        let difference = |(line, part): &(&str, &str)| {
            let (is_ok, output) = self.shell(line);
            (is_ok != must_succeed || !output.contains(part))
                .then(|| format!("{line}: success {is_ok}, expected {part}:\n{output:.900}"))
        };
        let differences: Vec<String> = commands.iter().filter_map(difference).collect();
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }

    /// Waits until a node has this status and role.
    #[track_caller]
    fn wait_node(&self, id: usize, expected: &str) {
        let line =
            format!(r#"curl http://localhost:8080/api/nodes | jq -j '.nodes[{id}] | .status + " " + .role'"#);
        wait::until_equal(expected.to_owned(), || self.shell(&line).1.replace("waiting", "up"));
    }

    /// Inserts a row with the `psql` line. Returns the port of the server.
    #[track_caller]
    fn write(&self) -> u16 {
        let line = format!("{PSQL} -XAtq -c 'INSERT INTO t VALUES (1) RETURNING inet_server_port()'");
        self.run(&line).trim().parse().unwrap()
    }

    /// Returns the ID of the daemon while it runs.
    fn daemon(&self) -> Option<i32> {
        let text = std::fs::read_to_string(self.balancer.dir.path().join("pid")).ok()?;
        text.trim_end_matches(['\0', '\n']).parse().ok()
    }
}

impl Drop for SampleSite {
    fn drop(&mut self) {
        let _ = self.daemon().map(|pid| kill(Pid::from_raw(pid), Signal::SIGINT));
    }
}

#[test]
fn sample_file_serves_all_commands_through_a_promotion() {
    let mut site = SampleSite::prepare();
    let [all, status, failover, health] = ["#", "nodes/status", "cluster/failover", "health"]
        .map(|topic| site.broker.subscribe(&["-t", &format!("pgbalancer/{topic}")]));
    site.balancer.start_again(&[]);
    all.wait_status("pgbalancer", "online");
    site.wait_node(0, "up primary");
    site.wait_node(1, "up standby");
    assert_eq!(site.write(), site.cluster.nodes[0].port);
    site.assert_answers(false, &[(&format!("PGPASSWORD=wrong {PSQL}"), "password authentication failed")]);
    add_login(&site);
    site.assert_answers(true, REPORTS);
    change_nodes_and_watchdog(&site, &status);
    promote_after_failure(&site, &status, &failover);
    health.wait("a health check", |got| got.json()["node_id"] == 1 && got.json()["status"] == "healthy");
    site.run("bctl stop");
    assert!(site.balancer.exit().success());

    let mut daemon = site.balancer.command(&["-D"]);
    assert!(daemon.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success());
    site.wait_node(1, "up primary");
    assert_eq!(site.write(), site.cluster.nodes[1].port);
    site.run("curl -X POST http://localhost:8080/api/v1/control/stop");
    wait::until_equal(None, || site.daemon());
}

/// Follows the advice of the refused login, and uses the token.
fn add_login(site: &SampleSite) {
    let advice = "echo \"admin:$(pg_md5 PASSWORD)\" >> ";
    site.balancer.wait_log(&format!("no login is configured for the REST API; add a user with: {advice}"));
    site.assert_answers(false, &[(LOGIN, "no login is configured")]);
    let message = site.shell(&format!("{LOGIN} 2>/dev/null | jq -r .message")).1;
    site.run(&message[message.find(advice).unwrap()..].replace("PASSWORD", "secret"));
    let token = site.run(&format!("{LOGIN} | jq -j .token"));
    let line = format!("curl -H \"Authorization: Bearer {token}\" http://localhost:8080/api/nodes");
    site.assert_answers(true, &[(&line, "\"role\":\"primary\"")]);
}

fn change_nodes_and_watchdog(site: &SampleSite, status: &Subscriber) {
    let post = |path: &str| format!("curl -X POST http://localhost:8080/api/v1/{path}");
    for (detach, attach) in [
        ("bctl nodes-detach 1", "bctl nodes attach 1"),
        (&post("nodes/1/detach"), "bctl nodes-attach 1"),
        ("bctl nodes-detach 1", &post("nodes/1/attach")),
    ] {
        site.run(detach);
        site.wait_node(1, "down standby");
        if attach == "bctl nodes attach 1" {
            site.assert_answers(false, FEATURES_OFF);
        }
        site.run(attach);
        site.wait_node(1, "up standby");
    }
    status.wait("the detached node", |got| got.json()["node_id"] == 1 && got.json()["new_status"] == "down");
    for line in [
        &post("nodes/0/attach"),
        "bctl reload",
        &post("control/reload"),
        "bctl watchdog-stop",
        "bctl watchdog-start",
        &post("watchdog/stop"),
        &post("watchdog/start"),
    ] {
        site.run(line);
    }
    // The primary is alive, so this is a switchover.
    site.assert_answers(false, &[(&post("nodes/1/promote"), "failover_by_sql")]);
    assert_eq!(site.write(), site.cluster.nodes[0].port);
}

fn promote_after_failure(site: &SampleSite, status: &Subscriber, failover: &Subscriber) {
    site.cluster.nodes[0].stop();
    // The file has `health_check_period = 30`, and three retries.
    wait::until("the failure to be published", Duration::from_secs(90), || {
        status.all().into_iter().find(|got| got.json()["node_id"] == 0 && got.json()["new_status"] == "down")
    });
    site.wait_node(1, "up standby");
    site.run("umask 077; echo secret > password; bctl -U admin --password-file password login");
    assert_eq!(failover.all(), [], "nothing was promoted");
    site.run("bctl nodes-promote 1");
    failover.wait("the new primary", |got| got.json()["new_primary"] == 1);
    site.wait_node(1, "up primary");
    assert_eq!(site.write(), site.cluster.nodes[1].port);
    assert_eq!(site.run(&format!("{PSQL} -XAt -c 'SELECT count(*) FROM t'")), "3\n");
}
