//! The alert rules and the Grafana dashboard in `packaging`, evaluated by a real Prometheus.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use state::shm::{EventKind, Severity};

use crate::cases::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::prometheus::Prometheus;
use crate::harness::recovery::source;
use crate::harness::{
    Balancer, Client, Cluster, ConnectTarget, crashes, members, process, rest, tools, wait,
};
use crate::hosts::failover::{ALL_PLACEHOLDERS, Scripts, conf, promote_command};

/// Prometheus and the alerts that it has sent for a target.
struct Alerts {
    prometheus: Prometheus,
    target: u16,
    seen: BTreeSet<String>,
}

impl Alerts {
    /// Waits until these alerts fire.
    fn expect(&mut self, names: &[&str]) {
        for name in names {
            let name = format!("Pgbalancer{name}");
            wait::until_true(&name, || self.prometheus.firing(self.target).contains(&name));
            self.seen.insert(name);
        }
    }

    /// Waits until no other alerts than these fire.
    fn expect_only(&self, names: &[&str]) {
        let expected: BTreeSet<String> = names.iter().map(|name| format!("Pgbalancer{name}")).collect();
        wait::until_equal(expected, || self.prometheus.firing(self.target));
    }
}

/// Series for the alerts whose faults take long, or need a mistake in the program.
const SIMULATED_FAULTS: &str = "tests/data/simulated-alerts.yml";

fn rules_path() -> PathBuf {
    source("packaging/alert-rules.yml")
}

/// Returns the rules without their waiting times.
fn immediate_rules() -> String {
    let text = std::fs::read_to_string(rules_path()).unwrap();
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("for: "));
    lines.collect::<Vec<_>>().join("\n") + "\n"
}

fn alert_names() -> BTreeSet<String> {
    let text = std::fs::read_to_string(rules_path()).unwrap();
    text.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).map(str::to_owned).collect()
}

#[test]
fn promtool_accepts_the_alert_rules() {
    let checked = tools::run(Command::new("promtool").args(["check", "rules"]).arg(rules_path())).succeeded();
    assert!(checked.out.contains(&format!("{} rules found", alert_names().len())), "{}", checked.out);
}

#[test]
fn simulated_faults_trigger_their_alerts() {
    tools::run(Command::new("promtool").args(["test", "rules"]).arg(source(SIMULATED_FAULTS))).succeeded();
}

/// Goes by the table of kinds, so that it also covers each new one.
#[test]
fn each_lasting_incident_fires_one_alert_of_its_severity() {
    let mut series = Vec::new();
    let mut expected = Vec::new();
    for (kind, severity) in EventKind::INCIDENTS {
        let kind_label = format!(r#"kind="{}""#, kind.name());
        let labels = format!(r#"{{{kind_label},severity="{}"}}"#, severity.name());
        series.push(
            json!({ "series": format!("pgbalancer_open_incidents{{{kind_label}}}"), "values": "1x10" }),
        );
        if severity > Severity::Info {
            series.push(json!({ "series": format!("pgbalancer_problems{labels}"), "values": "1x10" }));
            expected.push(json!({ "labels": labels, "value": 1 }));
        }
    }
    let firing = r#"count by (kind, severity) (ALERTS{alertstate="firing"})"#;
    let check = json!({ "expr": firing, "eval_time": "10m", "exp_samples": expected });
    let test = json!({ "interval": "1m", "input_series": series, "promql_expr_test": [check] });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("incidents.yml");
    process::write(&path, json!({ "rule_files": [rules_path()], "tests": [test] }).to_string());
    tools::run(Command::new("promtool").args(["test", "rules"]).arg(path)).succeeded();
}

/// The documentation explains each alert.
#[test]
fn each_alert_is_documented() {
    let text = std::fs::read_to_string(source("doc/monitoring.md")).unwrap();
    for name in alert_names() {
        let short = name.strip_prefix("Pgbalancer").unwrap();
        assert!(text.lines().any(|line| line.starts_with('|') && line.contains(short)), "{short}");
    }
}

#[test]
fn real_fault_triggers_each_alert() {
    let cluster = Cluster::private();
    cluster.on_primary("postgres", "CREATE ROLE monitor SUPERUSER LOGIN");
    cluster.catch_up();
    let (scripts, authority) = (Scripts::new(), Authority::new());
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let permission = scripts.path("permission");
    let failover = format!(
        "until [ -e '{}' ]; do sleep 0.05; done\n{}\nexit 3",
        permission.display(),
        promote_command(&cluster)
    );
    let conf = conf(&cluster)
        .set("sessions_per_child", "5")
        .set("rest_api_enabled", "on")
        .set("rest_api_exporter_metrics", "on")
        .set("sr_check_user", "'monitor'")
        .set("health_check_user", "'monitor'")
        .set("auth_failure_delay", "0")
        .set("ssl", "on")
        .set("ssl_cert", &format!("'{}'", pair.cert.display()))
        .set("ssl_key", &format!("'{}'", pair.key.display()))
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, &failover));
    let mut lonely = members::members(&conf, 3, &[]).into_iter().next().unwrap();
    lonely.start_prepared();
    let mut fixture = UpgradeFixture { balancer: Balancer::start(conf) };
    let target = fixture.balancer.target("postgres");
    let main = Conf::default().set("rest_api_enabled", "on").with_row(0, "shop", "missing");
    let service = Balancer::start_with_clusters(main, &[]);
    let ports = [fixture.balancer.rest_port(), lonely.rest_port(), service.rest_port()];
    let prometheus = Prometheus::start(&immediate_rules(), &ports);
    let mut alerts = Alerts { prometheus, target: ports[1], seen: BTreeSet::new() };
    alerts.expect(&["NoQuorum"]);
    cause_restart_alert(&mut alerts, &mut lonely);
    drop(lonely);
    alerts.target = ports[2];
    alerts.expect(&["ClusterDown"]);
    alerts.expect_only(&["ClusterDown"]);
    wait_for_sample(&alerts.prometheus, &service, "pgbalancer_processes{process='gateway'}");
    crashes::kill(child_titled(&service, "gateway"));
    alerts.expect(&["ProcessCrashed"]);
    drop(service);
    alerts.target = ports[0];
    alerts.expect(&["CertificateExpires"]);
    alerts.expect_only(&["CertificateExpires"]);
    cause_client_alerts(&mut alerts, &target);
    cause_rule_alerts(&mut alerts, &fixture.balancer);
    cause_configuration_alerts(&mut alerts, &mut fixture.balancer);
    cause_replication_alerts(&mut alerts, &cluster);
    cause_rejoin_alert(&mut alerts, &fixture.balancer);
    check_dashboard(&alerts.prometheus);

    let mut writer = Client::connect(&target);
    cluster.nodes[0].kill();
    writer.simple("CREATE TABLE t (n int)").send();
    alerts.expect(&["NodeDown", "ClientsWaiting", "NotReady"]);
    process::write(&permission, "");
    writer.read_until_ready().succeeded();
    alerts.expect(&["Failover", "ScriptFailed"]);

    fixture.upgrade();
    alerts.expect(&["UpgradeUnfinished"]);
    writer.terminate();
    drop(fixture);
    alerts.expect(&["Down"]);
    let simulated = std::fs::read_to_string(source(SIMULATED_FAULTS)).unwrap();
    alerts.seen.extend(alert_names().into_iter().filter(|name| simulated.contains(&format!("\"{name}\""))));
    assert_eq!(alerts.seen, alert_names());
}

fn child_titled(balancer: &Balancer, title: &str) -> i32 {
    wait::until(title, wait::LIMIT, || balancer.child_titled(title))
}

/// Waits until Prometheus has a sample of this instance. A change of a counter needs the value before it.
fn wait_for_sample(prometheus: &Prometheus, balancer: &Balancer, selector: &str) {
    let query = format!("{selector} and on (instance) up{{instance='127.0.0.1:{}'}}", balancer.rest_port());
    wait::until_true(&query, || prometheus.count(&query) > 0);
}

fn cause_restart_alert(alerts: &mut Alerts, balancer: &mut Balancer) {
    wait_for_sample(&alerts.prometheus, balancer, "pgbalancer_supervisor_recovery_time_seconds == 0");
    balancer.kill();
    balancer.start_prepared();
    alerts.expect(&["Restarted"]);
}

fn cause_rejoin_alert(alerts: &mut Alerts, balancer: &Balancer) {
    let report = |problem: &str| {
        let body = format!(r#"{{"data_directory": "/data", "problem": {problem}}}"#);
        rest::post(balancer, "/api/v1/nodes/1/watch", &body).success_json();
    };
    report("null");
    wait_for_sample(&alerts.prometheus, balancer, "pgbalancer_rejoin_ready == 1");
    report(r#""no login for pg_rewind""#);
    alerts.expect(&["RejoinWouldFail"]);
}

fn cause_client_alerts(alerts: &mut Alerts, target: &ConnectTarget) {
    let mut client = Client::connect(target);
    client.query("SELECT pg_sleep(1.1)").succeeded();
    alerts.expect(&["SlowStatements"]);
    client.query("SELECT 1/0").error().unwrap();
    alerts.expect(&["AbortedTransactions"]);
    client.query("DO $$ BEGIN RAISE disk_full; END $$").error().unwrap();
    alerts.expect(&["NodeFaulty"]);
    for _ in 0..35 {
        assert_eq!(Client::try_connect(&target.with_user("nobody"), &[]).err().unwrap().code, "28000");
    }
    alerts.expect(&["FailedLogins"]);
    client.query("PGPOOL PAUSE").succeeded();
    alerts.expect(&["Paused"]);
    client.query("PGPOOL RESUME").succeeded();
    let others: Vec<Client> = (0..8).map(|_| Client::connect(target)).collect();
    alerts.expect(&["ManyClients"]);
    others.into_iter().for_each(Client::terminate);
}

fn cause_rule_alerts(alerts: &mut Alerts, balancer: &Balancer) {
    const SQL: &str = "SELECT pg_advisory_xact_lock(1)";
    let set_rule = |action: &str| {
        let body = format!(r#"{{"statement": "{SQL}", {action}}}"#);
        rest::post(balancer, "/api/v1/statements/rules", &body).success_json();
    };
    let [mut holder, mut others @ ..] = [(); 3].map(|()| Client::connect(&balancer.target("postgres")));
    set_rule(r#""reject": true"#);
    (0..35).for_each(|_| assert_eq!(holder.query(SQL).error_code(), "57B01"));
    alerts.expect(&["OwnErrors"]);
    set_rule(r#""max_concurrent": 1"#);
    holder.query("SELECT pg_advisory_lock(1)").succeeded();
    for client in &mut others {
        client.simple(SQL).send();
    }
    alerts.expect(&["RuleQueue"]);
    holder.query("SELECT pg_advisory_unlock(1)").succeeded();
    for client in &mut others {
        client.read_until_ready().succeeded();
    }
}

fn cause_configuration_alerts(alerts: &mut Alerts, balancer: &mut Balancer) {
    balancer.rewrite(|conf| conf.set("num_init_children", "'many'"));
    rest::post(balancer, "/api/v1/control/reload", "");
    alerts.expect(&["ReloadFailed"]);
    balancer.rewrite(|conf| conf.set("num_init_children", "3"));
    rest::post(balancer, "/api/v1/control/reload", "").success_json();
    alerts.expect(&["RestartPending"]);
    assert!(!alerts.prometheus.firing(alerts.target).contains("PgbalancerReloadFailed"));
}

fn cause_replication_alerts(alerts: &mut Alerts, cluster: &Cluster) {
    cluster.on_node(2, "postgres", "SELECT pg_wal_replay_pause()");
    for _ in 0..7 {
        // Fills a segment of 16 MiB.
        cluster.on_primary(
            "postgres",
            "SELECT pg_logical_emit_message(false, 'a', 'b'); SELECT pg_switch_wal()",
        );
    }
    alerts.expect(&["ReplicationDelay"]);
    cluster.on_node(2, "postgres", "SELECT pg_wal_replay_resume()");
    cluster.on_primary("postgres", "ALTER ROLE monitor NOLOGIN");
    cluster.catch_up();
    for node in 0..3 {
        let sql = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'monitor'";
        cluster.on_node(node, "postgres", sql);
    }
    alerts.expect(&["ReplicationDelayUnknown", "HealthCheckFailed"]);
    cluster.on_primary("postgres", "ALTER ROLE monitor LOGIN");
    wait::until_true("the replication check", || {
        !alerts.prometheus.firing(alerts.target).contains("PgbalancerReplicationDelayUnknown")
    });
}

/// Checks that each panel of the dashboard has data.
fn check_dashboard(prometheus: &Prometheus) {
    let text = std::fs::read_to_string(source("packaging/grafana-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array());
    for expression in targets.flatten().filter_map(|target| target["expr"].as_str()) {
        let query =
            expression.replace("$instance", ".*").replace("$cluster", "").replace("$__rate_interval", "1m");
        // These features are off.
        let is_optional =
            ["_cache_", "_mqtt_", "_failover_ready"].iter().any(|part| expression.contains(part));
        // Some panels hide the series that are zero. A failed scrape hides all for a moment.
        wait::until_true(expression, || prometheus.count(query.trim_end_matches(" > 0")) > 0 || is_optional);
    }
}

mod long {
    use std::time::Duration;

    use nix::sys::signal::Signal;

    use super::*;
    use crate::harness::ports;

    /// Label in the metrics, and end of the title.
    const CHILDREN: [(&str, &str); 14] = [
        ("worker", "pgbalancer: wait for connection request"),
        ("gateway", "gateway"),
        ("logger", "PgpoolLogger"),
        ("pcp_main", "PCP: wait for connection request"),
        ("mqtt", "MQTT"),
        ("watchdog", "watchdog"),
        ("member_channel", "member channel"),
        ("discovery", "discovery"),
        ("certificate_watch", "certificate watch"),
        ("incident_watch", "incident watch"),
        ("catalog", "catalog process"),
        ("sr_check_worker", "worker process"),
        ("health_check", "health check process(0)"),
        ("rest_api", "REST API"),
    ];

    /// Starts an instance that has this kind of process.
    fn start(kind: &str, cluster: &Cluster, authority: &Authority) -> Balancer {
        let conf = Conf::of(cluster).with_real_lag_limit().set("num_init_children", "1");
        let conf = match kind {
            "gateway" => Conf::default().with_row(0, "shop", "missing"),
            "logger" => conf.set("logging_collector", "on").set("log_directory", "'logs'"),
            "mqtt" => conf
                .set("mqtt_enabled", "on")
                .set("mqtt_broker", "'localhost'")
                .set("mqtt_port", &ports::free().to_string()),
            "watchdog" | "member_channel" => members::with_lease(conf),
            "discovery" => conf.set("backend_hostname2", "'standby.invalid'"),
            "certificate_watch" => {
                let pair = authority.sign("server", "localhost", "DNS:localhost");
                conf.set("ssl", "on")
                    .set("ssl_cert", &process::quoted(&pair.cert))
                    .set("ssl_key", &process::quoted(&pair.key))
            }
            _ => conf,
        };
        Balancer::start_silent(conf.set("rest_api_enabled", "on"))
    }

    fn wait_for_alert(prometheus: &Prometheus, balancer: &Balancer, name: &str, kind: &str) {
        wait::until(&format!("{name} for {kind}"), Duration::from_secs(100), || {
            prometheus.firing(balancer.rest_port()).contains(name).then_some(())
        });
    }

    /// The rules are unchanged, so their alerts last for minutes. Each kind has an instance of its own, where no other can cause them.
    #[test]
    fn each_killed_or_frozen_process_triggers_an_alert() {
        let cluster = Cluster::private();
        let authority = Authority::new();
        let instances = CHILDREN.map(|(kind, _)| start(kind, &cluster, &authority));
        let mut last = start("supervisor", &cluster, &authority);
        let targets: Vec<u16> = instances.iter().chain([&last]).map(Balancer::rest_port).collect();
        let prometheus = Prometheus::start(&std::fs::read_to_string(rules_path()).unwrap(), &targets);

        for ((kind, title), balancer) in CHILDREN.into_iter().zip(&instances) {
            wait_for_sample(
                &prometheus,
                balancer,
                &format!("pgbalancer_process_crashes_total{{process='{kind}'}} == 0"),
            );
            crashes::kill(child_titled(balancer, title));
            let alert = format!(
                "ALERTS{{alertname='PgbalancerProcessCrashed',alertstate='firing',process='{kind}'}}"
            );
            wait_for_sample(&prometheus, balancer, &alert);
        }
        assert_eq!(prometheus.count("ALERTS{alertname=~'.*Silent|.*Restarted'}"), 0);

        let mut frozen = Vec::new();
        for ((kind, title), balancer) in CHILDREN.into_iter().zip(&instances) {
            let pid = child_titled(balancer, title);
            // The supervisor may replace it.
            crashes::expect(pid);
            process::stop(pid);
            frozen.push((kind, balancer, pid));
        }
        process::stop(last.pid());
        for (kind, balancer, pid) in frozen {
            let name = if kind == "rest_api" { "PgbalancerDown" } else { "PgbalancerProcessSilent" };
            wait_for_alert(&prometheus, balancer, name, kind);
            process::signal_with_children(pid, Signal::SIGCONT);
        }
        wait_for_alert(&prometheus, &last, "PgbalancerSupervisorSilent", "supervisor");
        process::resume(last.pid());
        wait_for_sample(&prometheus, &last, "pgbalancer_supervisor_silent_seconds == 0");

        let mut alerts = Alerts { prometheus, target: last.rest_port(), seen: BTreeSet::new() };
        cause_restart_alert(&mut alerts, &mut last);
    }
}
