//! The rehearsal names the mistakes that would break a failover, and `init` writes names with which one works.

use std::fs;

use super::safe_failover::{Trial, assert_contains, failover_conf};
use crate::harness::balancer::Program;
use crate::harness::history::LEDGER;
use crate::harness::network::Site;
use crate::harness::{Cluster, hardened, process, rest, wait};

const READY: [&str; 3] = ["if node 0 fails: ready", "if node 1 fails: ready", "if node 2 fails: ready"];

fn reload(cluster: &Cluster, node: usize) {
    let ask = |sql| cluster.on_node(node, "postgres", sql);
    let before = ask("SELECT pg_conf_load_time(), pg_reload_conf()");
    wait::until_true("the reload", || ask("SELECT pg_conf_load_time()") != before);
}

fn set(cluster: &Cluster, node: usize, setting: &str) {
    cluster.on_node(node, "postgres", &format!("ALTER SYSTEM SET {setting}"));
    reload(cluster, node);
}

/// Replaces a text in a file of the data directory. The server does not read it yet.
fn edit(cluster: &Cluster, node: usize, file: &str, old: &str, new: &str) {
    let path = cluster.nodes[node].data().join(file);
    let text = fs::read_to_string(&path).unwrap();
    assert_contains(&text, old);
    process::write(&path, text.replace(old, new));
}

/// Checks that each pattern matches a line; `…` stands for any text.
#[track_caller]
fn assert_lines(report: &str, patterns: &[&str]) {
    for pattern in patterns {
        let matches =
            |line| pattern.split('…').try_fold(line, |rest: &str, part| Some(rest.split_once(part)?.1));
        assert!(report.lines().any(|line| matches(line).is_some()), "no \"{pattern}\" in:\n{report}");
    }
}

fn wait_metric(trial: &Trial, value: &str) {
    let line = format!("pgbalancer_failover_ready{{node_id=\"0\",hostname=\"db0\"}} {value}\n");
    wait::until_true(&line, || rest::over_unix(&trial.balancer, "GET", "/metrics").body.contains(&line));
}

#[test]
fn doctor_names_planted_mistakes_and_nothing_else() {
    let site = Site::start(2);
    let authority = hardened::harden(&site);
    site.cluster.prepare("postgres", LEDGER);
    let conf =
        hardened::configure(failover_conf(&site.cluster), &site.cluster).set("health_check_timeout", "20");
    edit(
        &site.cluster,
        2,
        "postgresql.conf",
        "user=replicator",
        "user=replicator password=replicator_secret",
    );
    site.cluster.nodes[2].restart_with("");
    site.cluster.wait_streaming(0, 2);
    set(&site.cluster, 0, "log_statement = 'all'");
    let mut trial = Trial::start_on(site, conf);
    let cluster = &trial.site.cluster;
    let workload = trial.start_workload();
    let report = trial.doctor();
    assert_lines(
        &report,
        &[&READY[..], &["no problems found", "is promoted; no acknowledged commit is lost"]].concat(),
    );
    wait_metric(&trial, "1");
    trial.finish(workload).assert_sound();
    let log = fs::read_to_string(hardened::file(cluster, "node0.log")).unwrap();
    assert!(log.contains("TO PROGRAM") && !log.contains("password=replicator_secret"));
    let mut files = fs::read_dir(cluster.nodes[1].data()).unwrap().flatten();
    assert!(!files.any(|file| file.file_name().to_string_lossy().contains("rehearsal")));

    // No mistake disturbs the running cluster.
    trial.balancer.stop();
    let pair = authority.sign("other", "other", "DNS:other");
    fs::write(hardened::file(cluster, "db1.crt"), fs::read(pair.cert).unwrap()).unwrap();
    fs::write(hardened::file(cluster, "db1.key"), fs::read(pair.key).unwrap()).unwrap();
    trial.balancer.rewrite(|conf| conf.set("backend_sslmode1", "'verify-ca'"));
    let only_primary = format!("replicator {}/32", cluster.nodes[0].host);
    edit(cluster, 2, "pg_hba.conf", "replicator all", &only_primary);
    edit(cluster, 2, "postgresql.conf", " password=replicator_secret", "");
    fs::write(hardened::file(cluster, "pgpass"), "db0:*:replication:replicator:replicator_secret\n").unwrap();
    let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
    cluster.on_node(1, "postgres", drop_slots);
    cluster.nodes[0].restart_with("wal_log_hints = off");
    cluster.nodes[1]
        .restart_with("max_replication_slots = 1\narchive_mode = off\nsynchronous_standby_names = ''");
    cluster.nodes[2].restart_with(
        "recovery_target_timeline = 'current'\ndefault_transaction_read_only = on\nsynchronous_standby_names = 'node2'",
    );
    edit(cluster, 1, "postgresql.conf", "min_wal_size", "min_wall_size");
    cluster.wait_streaming(0, 2);
    cluster.on_primary("postgres", "SELECT pg_create_logical_replication_slot('orders', 'pgoutput')");
    let visible_from_outside = [
        "nodes 0, 2: it could not follow node 1…does not match host name \"db1\"",
        "node 1: it could not follow node 2…no pg_hba.conf entry",
        "node 0: it could not be rewound",
        "node 1: max_replication_slots is too low",
        "node 1: as the primary, it would not archive",
        "node 1: as the primary, it would replicate asynchronously",
        "node 2: it would not follow a new primary onto its timeline",
        "node 2: as the primary, it would refuse writes",
        "node 2: as the primary, it could not commit",
        "node 2: node 0 would return as \"node0\"",
        "the consumer of the logical slot \"orders\" would stop",
        "if node 0 fails: not ready",
    ];
    let report = trial.doctor();
    assert_lines(&report, &visible_from_outside);
    assert_lines(
        &report,
        &["node 0: it could not follow node 2…no password", "node 1: …could not reload", READY[1]],
    );

    cluster.prepare(
        "postgres",
        "GRANT pg_monitor TO scram_user; GRANT SELECT ON pg_hba_file_rules TO scram_user;
         GRANT EXECUTE ON FUNCTION pg_hba_file_rules TO scram_user",
    );
    trial.balancer.rewrite(|conf| {
        conf.set("recovery_user", "scram_user").set("recovery_password", "scram_user_secret")
    });
    let folded = trial.doctor();
    assert_lines(&folded, &["if node 1…fails: not verified (bctl doctor --details"]);
    assert_eq!(folded.matches("not verified").count(), 1, "{folded}");
    let report = trial.bctl(&format!("doctor --details --file {}", trial.balancer.conf_path().display()));
    assert_lines(&report, &visible_from_outside);
    assert_lines(
        &report,
        &["lacks privileges", "unknown: whether node 0 can follow", "if node 1 fails: not verified"],
    );
    trial.balancer.start_again(&[]);
    wait_metric(&trial, "0");
    let forecasts = wait::until("the findings", wait::LIMIT, || {
        let findings = rest::over_unix(&trial.balancer, "GET", "/api/v1/doctor").json();
        findings["rehearsal"].as_array().filter(|all| !all.is_empty()).cloned()
    });
    assert_eq!(
        forecasts.iter().map(|it| it["is_ready"].as_bool()).collect::<Vec<_>>(),
        [Some(false), None, None]
    );
}

/// Runs `init` on the host of pgbalancer; returns its output and the configuration.
fn init(site: &Site, arguments: &str) -> (String, String) {
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("only pgbalancer has init") };
    let dir = process::server_dir("init");
    let conf = dir.path().join("pgbalancer.conf");
    let output = site.balancer_host.run(&format!(
        "PGPASSWORD={} PGSSLROOTCERT={} {} -f {} init -U postgres --promote=pgbalancer {arguments} 2>&1",
        hardened::SUPERUSER_PASSWORD,
        hardened::file(&site.cluster, "ca.crt").display(),
        program.display(),
        conf.display()
    ));
    (output, fs::read_to_string(conf).unwrap())
}

#[test]
fn init_keeps_names_and_standbys_follow_by_them() {
    let site = Site::start(2);
    hardened::harden(&site);
    let hosts: Vec<String> = site.cluster.nodes.iter().map(|node| node.host.clone()).collect();
    // Reverse DNS has another name for node 2 than its certificate.
    let path = hardened::file(&site.cluster, "hosts");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("db2", "rack7 db2")).unwrap();
    let (output, text) = init(&site, &format!("--primary db0 --standby {} --standby db1", hosts[1]));
    assert!(
        !text.contains("hostname3") && !text.contains("sslmode2") && !text.contains("192.0.2."),
        "{text}"
    );
    assert_lines(
        &text,
        &[
            "hostname1 = 'db1'",
            "hostname2 = 'db2'",
            "backend_sslmode = 'verify-full'",
            "application_name0 = 'node0'",
        ],
    );
    assert_lines(&output, &READY);

    let (output, text) =
        init(&site, &format!("--primary {} --standby {} --standby {}", hosts[0], hosts[1], hosts[2]));
    assert_lines(&text, &["backend_hostname1 = '192.0.2.", "backend_replication_hostname1 = 'db1'"]);
    assert_lines(&output, &READY);
    let names = text
        .lines()
        .filter(|line| line.starts_with("backend_replication") || line.starts_with("backend_hostname"));
    let conf = hardened::configure(failover_conf(&site.cluster), &site.cluster);
    let conf = names
        .filter_map(|line| line.split_once(" = "))
        .fold(conf, |conf, (name, value)| conf.set(name, value));
    let conf = (0..3).fold(conf, |conf, id| conf.set(&format!("backend_sslmode{id}"), "'verify-ca'"));
    let trial = Trial::start_on(site, conf);
    let cluster = &trial.site.cluster;
    cluster.nodes[0].kill();
    let primary = trial.wait_primary();
    let source =
        || trial.ask(3 - primary, "SELECT sender_host FROM pg_stat_wal_receiver WHERE status = 'streaming'");
    wait::until_equal(Some(format!("db{primary}")), source);
    cluster.on_node(primary, "postgres", "CREATE TABLE confirmed ()");

    let readiness = || rest::over_unix(&trial.balancer, "GET", "/readyz");
    wait::until_equal(200, || readiness().status);
    cluster.nodes[3 - primary].stop();
    wait::until_true("the reason", || readiness().body.contains("lacks synchronous standbys"));
    assert_eq!(readiness().status, 503);
    cluster.nodes[3 - primary].start();
    wait::until_equal(200, || readiness().status);
}

mod long {
    use super::*;

    #[test]
    fn doctor_names_stopping_consumers_and_wrong_routes() {
        let mut trial = Trial::hardened(Some(18), |conf| conf.set("health_check_timeout", "20"));
        let cluster = &trial.site.cluster;
        let create = |name: &str, is_failover: bool| {
            let sql = format!(
                "SELECT pg_create_logical_replication_slot('{name}', 'pgoutput', failover => {is_failover})"
            );
            cluster.on_primary("postgres", &sql);
        };
        create("orders", true);
        wait::until_true("the copies", || {
            cluster.on_primary(
                "postgres",
                "SELECT pg_log_standby_snapshot(), pg_logical_emit_message(true, '', '')",
            );
            cluster.on_primary(
                "postgres",
                "SELECT pg_replication_slot_advance('orders', pg_current_wal_flush_lsn())",
            );
            let has_copy =
                "SELECT count(*), pg_reload_conf() FROM pg_replication_slots WHERE synced AND NOT temporary";
            (1..3).all(|node| cluster.on_node(node, "postgres", has_copy) == "1")
        });
        assert_lines(&trial.doctor(), &[&READY[..], &["no problems found"]].concat());

        trial.balancer.stop();
        set(cluster, 2, "sync_replication_slots = off");
        set(cluster, 1, "synchronized_standby_slots = 'gone'");
        set(cluster, 0, "synchronous_standby_names = 'node1'");
        create("late", true);
        create("plain", false);
        trial.site.servers[2].cut_from(&trial.site.servers[1]);
        trial.balancer.rewrite(|conf| conf.set("backend_replication_hostname2", "'db0'"));
        let expected = [
            "\"late\" would stop: this server has no valid copy",
            "set sync_replication_slots = on",
            "node 0: …\"plain\" would stop: it is no failover slot",
            "node 1: …wait for the slot \"gone\"",
            "node 1: without it, the primary would lack synchronous standbys",
            "node 2: it could not follow node 1…timeout",
            "could not follow node 2 at db0:5432: that address leads to another server",
        ];
        assert_lines(&trial.doctor(), &expected);
        trial.balancer.rewrite(|conf| conf.set("recovery_password", "wrong"));
        assert_lines(&trial.doctor(), &["a failover could not use the server…password"]);
        trial
            .balancer
            .rewrite(|conf| conf.unset("recovery_password").set("backend_flag0", "'DISALLOW_TO_FAILOVER'"));
        assert_lines(&trial.doctor(), &["node 0: no standby would replace it"]);
    }
}
