//! What sites of pgpool-II depend on: the same steps through Debian's pgpool-II and through pgbalancer. Where
//! version 4.7 differs from Debian's, only pgbalancer runs, and the case states the result of 4.7.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use super::PGPOOL;
use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::{Balancer, Client, Cluster, process, shared, tools, wait};

pub(super) fn both_programs() -> [Program; 2] {
    [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()]
}

/// True if the user can log in with this password.
fn can_log_in(balancer: &Balancer, user: &str, password: &str) -> bool {
    let target = balancer.target("postgres").with_user(user);
    tools::run(tools::psql(&target).args(["-c", "SELECT 1"]).env("PGPASSWORD", password)).ok
}

#[test]
fn servers_with_clear_text_logins_get_the_clients_password() {
    for program in both_programs() {
        let conf = Conf::drop_in(shared()).set("num_init_children", "2");
        let balancer = Balancer::start_program(program, conf, &[("pool_passwd", "")]);
        for _ in 0..2 {
            assert!(can_log_in(&balancer, "password_user", "password_user_secret"), "{}", balancer.log());
            assert!(!can_log_in(&balancer, "password_user", "wrong"));
        }
    }
}

#[test]
fn users_added_by_pg_enc_log_in_without_a_reload() {
    for program in both_programs() {
        let tool = |name: &str| match program {
            Program::Pgpool(_) => PathBuf::from(PGPOOL).with_file_name(name),
            _ => tools::own_tool(name),
        };
        // With one worker, each login meets a process that has read the file before.
        let conf = Conf::drop_in(shared()).set("num_init_children", "1");
        let files = [("pool_passwd", "alice:TEXTunused\n"), (".pgpoolkey", "key\n")];
        let mut balancer = Balancer::prepare(program.clone(), conf);
        for (name, text) in files {
            let path = balancer.dir.path().join(name);
            process::write(&path, text);
            std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        }
        balancer.start_again(&[]);
        let add = |name: &str, options: &[&str], user: &str, password: &str| {
            let mut command = Command::new(tool(name));
            command.args(options).arg("-f").arg(balancer.conf_path()).args(["-m", "-u", user, password]);
            tools::run(&mut command).succeeded();
        };
        for (name, options, user) in
            [("pg_enc", &["-K", "key"][..], "scram_user"), ("pg_md5", &[], "md5_user")]
        {
            let password = format!("{user}_secret");
            assert!(!can_log_in(&balancer, user, &password));
            add(name, options, user, &password);
            assert!(can_log_in(&balancer, user, &password), "{name}");
        }
        if !matches!(program, Program::Pgpool(_)) {
            process::write(&balancer.dir.path().join("pool_passwd"), files[0].1);
            assert!(!can_log_in(&balancer, "scram_user", "scram_user_secret"), "the user was removed");
        }
    }
}

#[test]
fn names_without_a_value_do_not_prevent_the_start() {
    for program in both_programs() {
        let is_pgpool = matches!(program, Program::Pgpool(_));
        let mut balancer = Balancer::prepare(program, Conf::drop_in(shared()).set("num_init_children", "2"));
        let text = std::fs::read_to_string(balancer.conf_path()).unwrap();
        let lines = "failover_command =\nnonsense\nlog_hostname # bare\nmax_pool = 7\n";
        process::write(&balancer.conf_path(), text + lines);
        balancer.start_again(&[]);
        let mut client = Client::connect(&balancer.target("postgres"));
        for (name, value) in [("failover_command", ""), ("log_hostname", "on"), ("max_pool", "7")] {
            assert_eq!(client.query_value(&format!("PGPOOL SHOW {name}")).trim(), value);
        }
        if !is_pgpool {
            balancer.wait_log("failover_command has no value; the line is ignored");
            balancer.wait_log("log_hostname has no value; taken as on");
        }
    }
}

/// A wrapper script may give the name by `exec -a`; the packages have a link.
#[test]
fn processes_started_as_pgpool_have_that_name() {
    for (program, exec) in
        both_programs().into_iter().flat_map(|it| [(it.clone(), "-a pgpool \"$file\""), (it, "./pgpool")])
    {
        let mut balancer = Balancer::prepare(program, Conf::drop_in(shared()).set("num_init_children", "2"));
        let (file, dir) = (balancer.program_path(), balancer.dir.path().to_owned());
        std::os::unix::fs::symlink(&file, dir.join("pgpool")).unwrap();
        let script = format!("#!/bin/bash\nfile='{}'\nexec {exec} \"$@\"\n", file.display());
        process::write_script(&dir.join("wrapper"), script);
        balancer.start_as(&dir.join("wrapper"));
        balancer.wait_idle();
        // `killall -0 pgpool` compares these names, but would also find the processes of other tests.
        for pid in balancer.children().into_iter().chain([balancer.pid()]) {
            assert_eq!(std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap(), "pgpool\n", "{exec}");
        }
    }
}

/// pool_passwd of many sites has MD5 hashes only, although the servers ask LDAP.
#[test]
fn servers_decide_about_passwords_that_they_get_in_clear_text() {
    let outdated = "password_user:md500000000000000000000000000000000\n";
    let conf = Conf::drop_in(shared()).set("num_init_children", "2").set("pool_passwd", "'pool_passwd'");
    let balancer = Balancer::start_with(conf, &[("pool_passwd", outdated)]);
    assert!(can_log_in(&balancer, "password_user", "password_user_secret"), "{}", balancer.log());
    assert!(!can_log_in(&balancer, "password_user", "wrong"));
}

#[test]
fn short_addresses_in_pool_hba_have_the_meaning_of_pgpool() {
    for (address, is_allowed) in
        [("0/0", true), ("127.1/32", true), ("127/8", false), ("127.0 255.0.0.0", true), ("10/8", false)]
    {
        for program in both_programs() {
            let conf = Conf::drop_in(shared()).set("num_init_children", "2").set("enable_pool_hba", "on");
            let rule = format!("host all all {address} trust\n");
            let balancer = Balancer::start_program(program, conf, &[("pool_hba.conf", &rule)]);
            assert_eq!(can_log_in(&balancer, "alice", ""), is_allowed, "{address}\n{}", balancer.log());
        }
    }
}

#[test]
fn unusual_values_and_missing_files_do_not_prevent_the_start() {
    for program in both_programs() {
        let is_pgpool = matches!(program, Program::Pgpool(_));
        let mut conf = Conf::drop_in(shared())
            .set("num_init_children", "2")
            .set("pool_passwd", "'new_passwd'")
            .set("log_statement", "'all'");
        if !is_pgpool {
            // pgpool-II refuses some parameters with double quotes, and takes the quotes as part of others.
            conf = conf.set("log_connections", "\"on\"");
        }
        let balancer = Balancer::start_program(program, conf, &[]);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query_value("PGPOOL SHOW log_statement"), "on");
        assert!(balancer.dir.path().join("new_passwd").exists());
        if !is_pgpool {
            balancer.wait_log("log_connections: use single quotes around a value");
            balancer.wait_log("log_statement: \"all\" is not a boolean: use on or off; taken as on");
        }
    }
}

/// In 4.7 the time is that of the last notification; Debian's version ends both clients.
#[test]
fn notifications_keep_listening_clients_connected() {
    let balancer = Balancer::start_unready(Conf::drop_in(shared()).set("client_idle_limit", "2"));
    let target = balancer.target(&shared().database("idle_listeners"));
    let (mut listening, mut idle) = (Client::connect(&target), Client::connect(&target));
    listening.query("LISTEN news").succeeded();
    let mut sender = Client::connect(&target);
    let end = Instant::now() + Duration::from_secs(5);
    while Instant::now() < end {
        sender.query("NOTIFY news").succeeded();
        assert_eq!(listening.read().unwrap().kind, 'A');
        std::thread::sleep(Duration::from_millis(300));
    }
    assert_eq!(idle.read().unwrap().report().code, "57000");
}

/// As with pgpool-II, nothing waits for a failover that cannot happen.
#[test]
fn statements_fail_at_once_if_failover_is_disallowed() {
    for program in both_programs() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let conf = Conf::drop_in(&cluster)
            .set("num_init_children", "2")
            .set("backend_flag0", "'DISALLOW_TO_FAILOVER'")
            .set("backend_weight0", "0");
        let balancer = Balancer::start_program(program, conf, &[]);
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("CREATE TABLE t (n int)").succeeded();
        cluster.nodes[0].kill();
        let start = Instant::now();
        client.simple("INSERT INTO t VALUES (1)").send();
        let mut last = client.read();
        while last.as_ref().is_ok_and(|message| message.kind != 'E') {
            last = client.read();
        }
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    }
}

#[test]
fn refused_tls_handshake_is_logged_with_its_reason() {
    let authority = Authority::new();
    let pair = authority.sign("server", "server", "DNS:localhost");
    let conf = Conf::drop_in(shared())
        .set("ssl", "on")
        .set("ssl_cert", &format!("'{}'", pair.cert.display()))
        .set("ssl_key", &format!("'{}'", pair.key.display()))
        .set("ssl_min_protocol_version", "'TLSv1.3'");
    let balancer = Balancer::start_unready(conf);
    let target = balancer.target("postgres");
    let old = tools::run(
        tools::psql(&target)
            .args(["-c", "SELECT 1"])
            .env("PGSSLMODE", "require")
            .env("PGSSLMAXPROTOCOLVERSION", "TLSv1.2"),
    );
    assert!(!old.ok);
    wait::until_true("the reason", || {
        balancer.log().lines().any(|line| line.contains("LOG:  pool_ssl: \"SSL_accept\": "))
    });
}

#[test]
fn large_prepared_statements_end_no_session() {
    for program in both_programs() {
        let conf = Conf::drop_in(shared()).weights([1, 0, 0]).set("num_init_children", "2");
        let balancer = Balancer::start_program(program, conf, &[]);
        let mut client = Client::connect(&balancer.target("postgres"));
        let padding = "x".repeat(900_000);
        for number in 0..80 {
            client.parse(&format!("s{number}"), &format!("SELECT {number} /* {padding} */")).sync().send();
            client.read_until_ready().succeeded();
        }
        assert_eq!(client.query_value("SELECT 1"), "1");
    }
}
