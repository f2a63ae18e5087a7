//! `bctl doctor` finds broken configurations and clusters, and names the solution of each.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::Value;

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::tools::own_tool;
use crate::harness::{Balancer, Cluster, ports, process, wait};

/// Runs `bctl doctor` for a configuration without starting pgbalancer; returns the exit code and the problems.
fn examine(conf: Conf, passwords: &str) -> (i32, Vec<(String, String)>) {
    let balancer = Balancer::prepare(Program::under_test(), conf);
    let file = balancer.dir.path().join("pool_passwd");
    process::write(&file, passwords);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    run(&balancer.conf_path())
}

fn run(conf: &Path) -> (i32, Vec<(String, String)>) {
    run_with(conf, &[])
}

pub(crate) fn run_with(conf: &Path, options: &[&str]) -> (i32, Vec<(String, String)>) {
    let mut command = Command::new(own_tool("bctl"));
    let output = command.args(["-j", "doctor", "--file"]).arg(conf).args(options).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let found: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}"));
    let word = |one: &Value, key: &str| one[key].as_str().unwrap().to_owned();
    let problems = found["problems"].as_array().unwrap().iter();
    let problems =
        problems.map(|one| (format!("{} {}", one["nodes"], word(one, "problem")), word(one, "solution")));
    (output.status.code().unwrap(), problems.collect())
}

/// Checks that exactly one problem is found, with these parts of its text and solution.
#[track_caller]
fn expect((code, problems): (i32, Vec<(String, String)>), text: &str, solution: &str) {
    assert_eq!((code, problems.len()), (1, 1), "{text}: {problems:#?}");
    assert!(
        problems[0].0.contains(text) && problems[0].1.contains(solution),
        "{text}, {solution}: {problems:#?}"
    );
}

#[test]
fn unknown_extensions_and_closed_databases_are_named() {
    let cluster = crate::harness::shared();
    let [open, closed] = ["doctor_open", "doctor_closed"].map(|topic| cluster.database(topic));
    for extension in ["tsm_system_rows", "hstore", "intarray", "intagg"] {
        cluster.prepare(&open, &format!("CREATE EXTENSION {extension}"));
    }
    cluster.prepare(&closed, &format!("REVOKE CONNECT ON DATABASE {closed} FROM PUBLIC"));
    let conf = Conf::drop_in(cluster).set("sr_check_user", "alice").set("health_check_user", "alice");
    let balancer = Balancer::prepare(Program::under_test(), conf);
    let output = Command::new(own_tool("bctl")).args(["doctor", "--file"]).arg(balancer.conf_path()).output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(text.contains("note: user \"alice\" (sr_check_user) may not see"), "{text}");
    for (database, expected) in [(open, "extension \"tsm_system_rows\""), (closed, "are unknown")] {
        let notes: Vec<&str> = text.lines().filter(|line| line.contains(&database)).collect();
        assert!(matches!(notes[..], [note] if note.contains(expected)), "{text}");
    }
}

#[test]
fn short_retry_interval_is_recommended_with_standbys() {
    let cluster = crate::harness::shared();
    let report = |conf| {
        let balancer = Balancer::prepare(Program::under_test(), conf);
        let mut doctor = Command::new(own_tool("bctl"));
        let output = doctor.args(["doctor", "--file"]).arg(balancer.conf_path()).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = report(Conf::drop_in(cluster));
    assert!(text.contains("note: Set wal_retrieve_retry_interval = '500ms' on nodes 0, 1, 2,"), "{text}");
    let text = report(Conf::drop_in(cluster).set("backend_clustering_mode", "raw"));
    assert!(!text.contains("wal_retrieve_retry_interval"), "{text}");
}

#[test]
fn immutable_functions_that_read_settings_are_named() {
    let cluster = crate::harness::shared();
    let database = cluster.database("doctor_immutable");
    cluster.prepare(
        &database,
        "CREATE FUNCTION honest() RETURNS text STABLE LANGUAGE sql AS $$ SELECT current_setting('app.tenant') $$;
        CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 2 * n';
        CREATE FUNCTION tenant() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT honest()::int'",
    );
    let balancer = Balancer::prepare(Program::under_test(), Conf::drop_in(cluster));
    let output = Command::new(own_tool("bctl")).args(["doctor", "--file"]).arg(balancer.conf_path()).output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    let notes: Vec<&str> = text.lines().filter(|line| line.contains(&database)).collect();
    assert!(
        matches!(notes[..], [note] if note.starts_with("note: function \"public.tenant\" in ")),
        "{text}"
    );
}

#[test]
fn old_or_failing_auth_query_is_found() {
    let cluster = crate::harness::shared();
    let conf = || Conf::drop_in(cluster).with_data_directories(cluster).set("auth_user", "'postgres'");
    for (query, text) in [
        ("'SELECT rolpassword FROM pg_authid WHERE rolname = $1'", "locked or expired roles"),
        ("'SELECT password_of($1)'", "auth_query fails"),
    ] {
        expect(examine(conf().set("auth_query", query), ""), text, "init --print-sql");
    }
}

#[test]
fn fixed_server_user_is_checked_instead_of_its_clients() {
    let cluster = crate::harness::shared();
    let conf = Conf::drop_in(cluster).with_data_directories(cluster).set("database_name0", "postgres");
    let conf = conf.set("database_user0", "scram_user").set("pool_passwd", "pool_passwd");
    expect(examine(conf, "no_role:TEXTx\nscram_user:TEXTwrong\n"), "(database_user)", "database_password");
}

#[test]
fn running_program_names_its_file_and_state() {
    let conf =
        Conf::of(crate::harness::shared()).set("rest_api_enabled", "on").set("rest_api_trust_local", "off");
    let mut balancer = Balancer::start(conf);
    balancer.rewrite(|conf| conf.set("default_pool_size", "6"));
    let port = balancer.rest_port().to_string();
    let finds_change = |arguments: &[&str]| {
        let output =
            Command::new(own_tool("bctl")).args(["-p", &port, "doctor"]).args(arguments).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("default_pool_size in the file is not in force")
    };
    assert!(finds_change(&[]));
    let copy = balancer.dir.path().join("copy.conf");
    fs::copy(balancer.conf_path(), &copy).unwrap();
    assert!(!finds_change(&["--file", copy.to_str().unwrap()]), "the file of another installation");
    if nix::unistd::geteuid().is_root() {
        std::os::unix::fs::chown(balancer.conf_path(), Some(65534), None).unwrap();
        assert!(!finds_change(&[]), "the file of another user");
    }
}

#[test]
fn broken_configurations_are_found_with_their_solution() {
    let cluster = crate::harness::shared();
    let good = || Conf::drop_in(cluster).with_data_directories(cluster);
    assert_eq!(examine(good(), "scram_user:scram_user_secret\nbob:any\n"), (0, Vec::new()));
    assert_eq!(examine(good().weights([0, 1, 0]), ""), (0, Vec::new()));

    let unprivileged = || good().set("sr_check_user", "'alice'");
    assert_eq!(examine(unprivileged(), ""), (0, Vec::new()));
    expect(
        examine(unprivileged().set("detach_false_primary", "on"), ""),
        "may not see the state",
        "GRANT pg_monitor TO alice",
    );
    expect(
        examine(good(), "scram_user:wrong\n"),
        "rejects the password of user \"scram_user\"",
        "pg_enc -m -p -f ",
    );
    expect(
        examine(good(), "left:x\n"),
        "user \"left\" (pool_passwd) does not exist",
        "remove left from pool_passwd",
    );
    expect(examine(good().set("sr_check_user", "'nobody'"), ""), "\"nobody\"", "CREATE ROLE nobody LOGIN");
    expect(
        examine(good().set("sr_check_user", "''"), ""),
        "sr_check_user is not set",
        "CREATE ROLE pgbalancer",
    );
    expect(examine(good().weights([0, 0, 0]), ""), "no server has a weight", "set backend_weight2 = 1");
    let missing = good().set("failover_command", "'/nowhere/failover.sh %d'");
    expect(examine(missing, ""), "failover_command", "create /nowhere/failover.sh");
    let (_dir, script) = process::script("failover.sh", "#!/bin/sh\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o644)).unwrap();
    let path = script.display();
    let plain = good().set("failover_command", &format!("'{path} %d'"));
    expect(examine(plain, ""), "not executable", &format!("chmod 755 {path}"));
    let many = good().set("num_init_children", "200");
    expect(examine(many, ""), "[0,1,2] pgbalancer may open 800 connections", "set pool_mode = 'transaction'");
    let renamed = good().set("backend_application_name1", "'other'");
    expect(
        examine(renamed, ""),
        "[1] no standby streams as \"other\"",
        "backend_application_name1 = 'node1'",
    );
    let flagged = good().set("backend_flag2", "'ALLOW_TO_FAILOVER|ALWAYS_PRIMARY'");
    expect(
        examine(flagged, ""),
        "[2] backend_flag has ALWAYS_PRIMARY",
        "set backend_flag2 = 'ALLOW_TO_FAILOVER'",
    );
    let nowhere = ports::free().to_string();
    let down = good().set("backend_port1", &nowhere);
    expect(
        examine(down, ""),
        &format!("[1] the server 127.0.0.1:{nowhere} does not answer"),
        "start PostgreSQL on",
    );
    expect(examine(good().set("num_init_children", "'x'"), ""), "num_init_children", "correct the line in");
}

#[test]
fn open_files_and_old_certificates_are_found() {
    let cluster = crate::harness::shared();
    let authority = Authority::new();
    let (fresh, old) =
        (authority.sign("fresh", "host", "DNS:localhost"), authority.sign_expired("old", "host"));
    let with = |pair: &crate::harness::certs::CertifiedKey| {
        let conf =
            Conf::drop_in(cluster).set("ssl", "on").set("ssl_cert", &format!("'{}'", pair.cert.display()));
        conf.set("ssl_key", &format!("'{}'", pair.key.display()))
    };
    fs::set_permissions(&fresh.key, fs::Permissions::from_mode(0o600)).unwrap();
    fs::set_permissions(&old.key, fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(examine(with(&fresh), ""), (0, Vec::new()));
    expect(examine(with(&old), ""), "(ssl_cert) has expired", "renew ");

    let balancer = Balancer::prepare(Program::under_test(), Conf::drop_in(cluster));
    let file = balancer.dir.path().join("pool_passwd");
    process::write(&file, "bob:a-secret-password\n");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let found = run(&balancer.conf_path());
    assert!(!format!("{found:?}").contains("a-secret-password"));
    expect(found, "every user of this host may read", &format!("chmod o= {}", file.display()));
    let ran = balancer.command(&["-t", "--connect"]).output().unwrap();
    let text = String::from_utf8(ran.stderr).unwrap();
    assert!(ran.status.code() == Some(1) && text.contains("\n    solution: chmod o= "), "{text}");
}

mod hosts {
    use super::*;

    #[test]
    fn each_item_of_the_hardening_list_is_verified() {
        let authority = Authority::new();
        let pair = authority.sign("own", "host", "DNS:localhost");
        fs::set_permissions(&pair.key, fs::Permissions::from_mode(0o600)).unwrap();
        // The doctor examines a `database_user` in the first database. On the shared cluster, another test may drop that.
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE ROLE hardened LOGIN IN ROLE pg_monitor");
        let examine = |settings: &[(&str, &str)], first_rule: &str| {
            let conf = Conf::drop_in(&cluster)
                .set("sr_check_user", "hardened")
                .set("listen_addresses", "'*'")
                .set("enable_pool_hba", "on")
                .set("ssl", "on")
                .set("ssl_cert", &format!("'{}'", pair.cert.display()))
                .set("ssl_key", &format!("'{}'", pair.key.display()))
                .set("backend_require_auth", "'!password'")
                .set("rest_api_enabled", "on")
                .set("rest_api_trust_local", "off");
            let conf = settings.iter().fold(conf, |conf, (name, value)| conf.set(name, value));
            let balancer = Balancer::prepare(Program::under_test(), conf);
            let rules =
                "host all all 127.0.0.1/32 md5\nhost all hardened all reject\nhostnossl all all all reject";
            process::write(
                &balancer.dir.path().join("pool_hba.conf"),
                format!("{first_rule}\n{rules}\nhost all all all md5\n"),
            );
            process::write(&balancer.dir.path().join("pgpool_node_id"), "0");
            run_with(&balancer.conf_path(), &["--security"])
        };
        assert_eq!(examine(&[], ""), (0, Vec::new()));
        expect(examine(&[], "local all all trust"), ":1 admits clients without a password", "scram-sha-256");
        expect(examine(&[], "host all bob 10.0.0.0/8 md5"), ":1 admits other hosts without TLS", "hostssl");
        expect(examine(&[], "hostssl db all samenet md5"), "own user \"hardened\"", "reject");
        let forced = [("database_name0", "postgres"), ("database_user0", "postgres")];
        expect(examine(&forced, ""), "rights of a superuser", "set database_user");
        expect(
            examine(&[("sr_check_user", "postgres")], "host all postgres all reject"),
            "rights of a superuser",
            "--print-sql",
        );
        let expired = process::quoted(&authority.sign_expired("old", "authority").cert);
        expect(
            examine(&[("backend_sslrootcert", &expired)], ""),
            "(backend_sslrootcert) has expired",
            "renew",
        );
        let weak = [
            ("enable_pool_hba", "off"),
            ("ssl", "off"),
            ("rest_api_trust_local", "on"),
            ("rest_api_ssl", "off"),
            ("rest_api_jwt_enabled", "off"),
            ("pcp_listen_addresses", "'*'"),
            ("wd_authkey", "''"),
            ("backend_require_auth", "''"),
            ("backend_sslmode1", "prefer"),
        ];
        // The short form of the loopback address counts as the name of another host.
        let exposed = [
            ("backend_hostname1", "'127.1'"),
            ("rest_api_listen_addresses", "'*'"),
            ("use_watchdog", "on"),
            ("hostname0", "'localhost'"),
            ("wd_port0", "9000"),
        ];
        for (key, is_weak) in
            [("secret", true), (&"ab".repeat(20), true), ("f3b1c09a7d5e42868e0c1d7b9a6f5432", false)]
        {
            let (_, problems) = examine(&[&exposed[2..], &[("wd_authkey", key)]].concat(), "");
            assert_eq!(
                problems.iter().any(|(text, _)| text.contains("wd_authkey is weak")),
                is_weak,
                "{key}"
            );
        }
        let (_, problems) = examine(&[("ssl", "off"), exposed[0]], "");
        assert!(problems.iter().any(|(text, _)| text.contains("node 1 are not encrypted")), "{problems:#?}");
        let (_, problems) = examine(&[&weak[..], &exposed].concat(), "");
        for (name, _) in weak {
            assert!(
                problems.iter().any(|(_, fix)| fix.starts_with(&format!("set {name} "))),
                "{name}: {problems:#?}"
            );
        }
    }

    #[test]
    fn broken_servers_are_found_with_their_solution() {
        let cluster = Cluster::private();
        let good = || Conf::drop_in(&cluster).with_data_directories(&cluster);
        let reload = |node: usize| cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
        assert_eq!(examine(good(), "bob:any\n"), (0, Vec::new()));

        // The server refuses a user.
        let hba = cluster.nodes[1].data().join("pg_hba.conf");
        let rules = fs::read_to_string(&hba).unwrap();
        process::write(&hba, format!("host all bob all reject\n{rules}"));
        reload(1);
        wait::until_true("the new rules", || !examine(good(), "bob:any\n").1.is_empty());
        expect(
            examine(good(), "bob:any\n"),
            "[1] pg_hba.conf does not let user \"bob\"",
            "host all bob 127.0.0.1/32 scram-sha-256",
        );
        process::write(&hba, rules);
        reload(1);
        wait::until_true("the old rules", || examine(good(), "bob:any\n").1.is_empty());

        // A parameter was changed without a restart.
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET max_connections = 301");
        reload(1);
        wait::until_true("the pending restart", || !examine(good(), "").1.is_empty());
        expect(
            examine(good(), ""),
            "[1] changed parameters take effect only after a restart of the server: max_connections",
            "pg_ctl restart -D ",
        );
        cluster.on_node(1, "postgres", "ALTER SYSTEM RESET max_connections");
        reload(1);
        wait::until_true("no pending restart", || examine(good(), "").1.is_empty());

        // A server hangs: the others are checked, and the command ends.
        cluster.nodes[1].freeze();
        let begun = Instant::now();
        let found = examine(good(), "");
        let taken = begun.elapsed();
        cluster.nodes[1].resume();
        expect(found, "[1] the server 127.0.0.1:", "start PostgreSQL on");
        assert!(taken.as_secs() < 25, "{taken:?}");

        // A standby does not stream.
        cluster.on_node(2, "postgres", "ALTER SYSTEM SET primary_conninfo = ''");
        reload(2);
        let streams = "SELECT count(*) FROM pg_stat_wal_receiver";
        wait::until_true("the end of the replication", || cluster.on_node(2, "postgres", streams) == "0");
        let primary = format!("primary_conninfo = 'host=127.0.0.1 port={}", cluster.primary().port);
        expect(examine(good(), ""), "[2] the standby does not follow the primary, node 0", &primary);

        // There are two primaries, and no record shows which one is right.
        cluster.nodes[2].promote();
        expect(examine(good(), ""), "[2] a server was promoted while", "compare the data of both servers");

        // There is none.
        let standbys = Conf::drop_in_with(&[&cluster.nodes[1]]);
        let port = cluster.nodes[1].port.to_string();
        let both = standbys
            .set("backend_hostname1", "'localhost'")
            .set("backend_port1", &port)
            .set("backend_weight1", "1");
        expect(examine(both, ""), "there is no primary", "SELECT pg_promote()");
    }
}
