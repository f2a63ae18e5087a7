//! External authentication: LDAP, PAM, passwords checked by a backend, and host names in rules.

use std::net::UdpSocket;
use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::harness::balancer::{Conf, Program};
use crate::harness::pam::Service;
use crate::harness::slapd::Slapd;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Cluster, ConnectTarget, namespace, process, shared, wait};

fn conf() -> Conf {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    conf.set("num_init_children", "1").set("sessions_per_child", "20")
}

fn start(pool_hba: &str, pool_passwd: &str) -> Balancer {
    Balancer::start_with(conf(), &[("pool_hba.conf", pool_hba), ("pool_passwd", pool_passwd)])
}

fn log_in(target: &ConnectTarget, password: &str) -> CommandOutput {
    tools::run(tools::psql(target).args(["-c", "SELECT current_user"]).env("PGPASSWORD", password))
}

#[track_caller]
fn assert_accepted(balancer: &Balancer, user: &str, password: &str) {
    let ran = log_in(&balancer.target("postgres").with_user(user), password);
    assert!(ran.ok, "{user}: {}\n{}", ran.err, balancer.log());
    assert_eq!(ran.out, format!("{user}\n"));
}

#[track_caller]
fn assert_refused(balancer: &Balancer, user: &str, password: &str, says: &str) {
    let ran = log_in(&balancer.target("postgres").with_user(user), password);
    assert!(!ran.ok, "{user} got in with \"{password}\"");
    assert!(ran.err.contains(says), "{user} with \"{password}\": {}", ran.err);
}

#[test]
fn clear_password_is_checked_by_pool_passwd_or_backend() {
    let md5 = shared().on_primary("postgres", "SELECT 'md5' || md5('alice_secretalice')");
    let verifier =
        shared().on_primary("postgres", "SELECT rolpassword FROM pg_authid WHERE rolname = 'scram_user'");
    let passwd = format!("alice:{md5}\nscram_user:{verifier}\nbob:TEXTbob_secret\n");
    let balancer = start("host all all 127.0.0.1/32 password\n", &passwd);
    let refused = "password authentication failed for user";
    for user in ["alice", "scram_user", "bob", "md5_user", "password_user"] {
        let secret = format!("{user}_secret");
        for _ in 0..2 {
            assert_accepted(&balancer, user, &secret);
            assert_refused(&balancer, user, "wrong", refused);
        }
        assert_refused(&balancer, user, "", "password");
    }
    // The backends trust postgres, so they would accept any password.
    assert_refused(&balancer, "postgres", "anything", refused);
    assert!(!balancer.log_contains("_secret"));
}

#[test]
fn unknown_user_may_be_asked_for_clear_text_password() {
    let start = |allowed: &str| {
        let conf = Conf::of(shared())
            .without_pool_hba()
            .set("pool_passwd", "'pool_passwd'")
            .set("num_init_children", "1");
        let conf = conf.set("allow_clear_text_frontend_auth", allowed);
        Balancer::start_with(conf, &[("pool_passwd", "")])
    };
    let balancer = start("on");
    for user in ["scram_user", "md5_user", "password_user"] {
        for _ in 0..2 {
            assert_accepted(&balancer, user, &format!("{user}_secret"));
            assert_refused(&balancer, user, "wrong", "password authentication failed");
        }
    }
    assert_accepted(&balancer, "alice", "");
    assert_refused(&start("off"), "scram_user", "scram_user_secret", "failed to authenticate with backend");
}

#[test]
fn servers_check_local_clients_if_no_login_is_configured() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "1").set("listen_addresses", "'*'");
    let mut balancer = Balancer::start(conf);
    balancer.wait_log("no login is configured for clients");
    let (local, file) = (balancer.target("postgres"), balancer.dir.path().join("pool_passwd"));
    let is_admitted = |target: &ConnectTarget, user: &str, password: &str| {
        let mut psql = tools::psql(&target.with_user(user));
        tools::run(psql.args(["-c", "SELECT 1"]).env("PGPASSWORD", password)).ok
    };
    let admits = |target: &ConnectTarget| is_admitted(target, "scram_user", "scram_user_secret");
    for target in [&local, &balancer.unix_target("postgres")] {
        for user in ["scram_user", "md5_user"] {
            assert!(is_admitted(target, user, &format!("{user}_secret")));
            assert!(!is_admitted(target, user, "wrong"), "a pooled connection proves no password");
        }
    }
    let addresses = base::sys::interfaces::addresses().unwrap();
    for (address, _) in
        addresses.iter().filter(|(address, _)| address.is_ipv4() && !address.is_loopback()).take(1)
    {
        assert!(!admits(&ConnectTarget { host: address.to_string(), ..local.clone() }));
    }
    for (text, is_open) in
        [("alice:secret\n", false), ("# no entry\n", true), ("invalid\n", false), ("", true)]
    {
        process::write(&file, text);
        assert_eq!(admits(&local), is_open, "{text}");
    }
    balancer.rewrite(|conf| conf.set("allow_clear_text_frontend_auth", "off"));
    balancer.reload();
    wait::until_true("the reload", || !admits(&local));
}

#[test]
fn pool_hba_matches_host_names_and_samehost() {
    let balancer = start("host all alice localhost trust\n", "");
    assert_accepted(&balancer, "alice", "");
    let balancer = start("host all alice .nowhere.example trust\nhost all bob samehost trust\n", "");
    assert_refused(&balancer, "alice", "", "no pool_hba.conf entry");
    assert_accepted(&balancer, "bob", "");
}

#[test]
fn invalid_pool_hba_line_prevents_start() {
    let mut balancer =
        Balancer::prepare(Program::under_test(), Conf::of(shared()).set("enable_pool_hba", "on"));
    process::write(
        &balancer.dir.path().join("pool_hba.conf"),
        "local all all trust\nhost all all all peer\n",
    );
    let ran = tools::run(&mut balancer.command(&["-n"]));
    assert!(!ran.ok && ran.err.contains("pool_hba.conf:2: "), "{}", ran.err);
    assert!(!balancer.is_running());
}

#[test]
fn invalid_pool_hba_line_keeps_old_rules_on_reload() {
    let balancer = start("host all alice all trust\nhost all bob all reject\n", "");
    let path = balancer.dir.path().join("pool_hba.conf");
    process::write(&path, "host all all all trust\n\nhost all all all ldap ldapserver=h\n");
    balancer.reload();
    balancer.wait_log("the old rules of pool_hba.conf stay in force");
    balancer.wait_log("pool_hba.conf:3: authentication method \"ldap\" requires argument \"ldapbasedn\"");
    assert_accepted(&balancer, "alice", "");
    assert_refused(&balancer, "bob", "", "pool_hba.conf rejects connection");
    process::write(&path, "host all all all trust\n");
    balancer.reload();
    wait::until_true("the new rules to apply", || {
        log_in(&balancer.target("postgres").with_user("bob"), "").ok
    });
}

#[test]
fn a_certificate_is_asked_for_only_over_tls() {
    let balancer = start("hostssl all all all cert\nhost all bob all trust\n", "");
    assert_refused(&balancer, "alice", "", "no pool_hba.conf entry");
    assert_accepted(&balancer, "bob", "");
}

/// Answers DNS SRV queries for LDAP in the domain `test`: first port 1, which is closed, then `port`.
fn answer_srv_queries(socket: &UdpSocket, port: u16) {
    let mut question = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut question) {
        let question = &question[..length];
        // Query name, type SRV, class IN.
        let asked = b"\x05_ldap\x04_tcp\x04test\0\0\x21\0\x01";
        let is_known = question.get(12..12 + asked.len()) == Some(asked);
        let mut answer = question[..2].to_vec();
        answer.extend([
            0x81,
            if is_known { 0x80 } else { 0x83 },
            0,
            1,
            0,
            if is_known { 2 } else { 0 },
            0,
            0,
            0,
            0,
        ]);
        let rest = &question[12..];
        let end = rest.iter().position(|byte| *byte == 0).unwrap() + 5;
        answer.extend(&rest[..end]);
        for (priority, port) in [(2_u16, port), (1, 1)].into_iter().filter(|_| is_known) {
            answer.extend(b"\xC0\x0C\0\x21\0\x01\0\0\0\x3C\0\x11");
            [priority, 0, port].iter().for_each(|number| answer.extend(number.to_be_bytes()));
            answer.extend(b"\x09localhost\0");
        }
        socket.send_to(&answer, from).unwrap();
    }
}

#[test]
fn missing_pam_service_refuses_login() {
    let balancer = start("host all all all pam pamservice=pgbalancer_no_such_service\n", "");
    assert_refused(&balancer, "bob", "bob_secret", "PAM authentication failed for user");
}

mod hosts {
    use super::*;

    #[test]
    fn pam_checks_password_and_account() {
        let service = Service::new();
        let hba = format!(
            "host all alice all pam pamservice={0} pam_use_hostname=1\nhost all all all pam pamservice={0}\n",
            service.name
        );
        let balancer = start(&hba, "");
        let refused = "PAM authentication failed for user";
        assert_accepted(&balancer, "bob", "bob_secret");
        assert_accepted(&balancer, "alice", "alice_secret");
        // The password is also used for the backends, because pool_passwd has no entry.
        assert_accepted(&balancer, "scram_user", "scram_user_secret");
        assert_refused(&balancer, "bob", "wrong", refused);
        assert_refused(&balancer, "locked", "locked_secret", refused);
        assert_refused(&balancer, "bob", "", "password");
        let seen = std::fs::read_to_string(service.dir.path().join("seen")).unwrap();
        assert!(seen.contains("bob from 127.0.0.1\n") && seen.contains("alice from localhost"), "{seen}");
        balancer.wait_log("pam_acct_mgmt failed");
        assert!(!balancer.log_contains("bob_secret"));
    }
}

mod interop {
    use super::*;

    #[test]
    fn ldap_simple_bind_uses_prefix_and_suffix() {
        let slapd = Slapd::start();
        let port = slapd.port;
        // No server listens on 127.0.0.2.
        let balancer = start(
            &format!(
                "host all all all ldap ldapserver=\"127.0.0.2 127.0.0.1\" ldapport={port} ldapprefix=uid= \
             ldapsuffix=\",ou=people,dc=test\"\n"
            ),
            "scram_user:TEXTscram_user_secret\n",
        );
        let refused = "LDAP authentication failed for user";
        assert_accepted(&balancer, "alice", "alice_secret");
        assert_accepted(&balancer, "scram_user", "scram_user_secret");
        assert_refused(&balancer, "alice", "wrong", refused);
        assert_refused(&balancer, "bob", "bob_secret", refused);
        assert_refused(&balancer, "alice", "", "password");
        assert!(balancer.log_contains("LDAP login failed for user \"uid=alice,ou=people,dc=test\""));
        assert!(!balancer.log_contains("alice_secret"));
    }

    #[test]
    fn ldap_search_and_bind_finds_unique_user() {
        let slapd = Slapd::start();
        let hba = format!(
            "host all all all ldap ldapurl=\"ldap://127.0.0.1:{}/dc=test?uid?sub\" backend_use_passwd=1\n",
            slapd.port
        );
        shared().on_primary("postgres", "DROP ROLE IF EXISTS \"star*user\"");
        // A reused cluster may still have the role.
        shared().on_primary("postgres", "DROP ROLE IF EXISTS \"star*user\"");
        shared().prepare("postgres", "CREATE ROLE \"star*user\" LOGIN");
        let balancer = start(&hba, "");
        assert_accepted(&balancer, "alice", "alice_secret");
        // With backend_use_passwd the LDAP password is also used for the backends.
        assert_accepted(&balancer, "scram_user", "scram_user_secret");
        // A star in a name is no wildcard.
        assert_accepted(&balancer, "star*user", "star*user_secret");
        assert_refused(&balancer, "alic*", "alice_secret", "LDAP authentication failed");
        assert_refused(&balancer, "alice", "wrong", "LDAP authentication failed");
        assert_refused(&balancer, "twin", "twin_secret", "LDAP authentication failed");
        for text in ["LDAP user \"twin\" is not unique", "LDAP user \"alic*\" does not exist"] {
            balancer.wait_log(text);
        }
        // Without the option there is no password for the backends.
        let balancer = start(&hba.replace(" backend_use_passwd=1", ""), "");
        assert_refused(&balancer, "scram_user", "scram_user_secret", "failed to authenticate with backend");
    }

    #[test]
    fn ldap_servers_are_found_by_dns_srv_records() {
        namespace::enter();
        let (_names, socket) = namespace::capture_dns_queries();
        let slapd = Slapd::start();
        let port = slapd.port;
        std::thread::spawn(move || answer_srv_queries(&socket, port));
        let cluster = Cluster::without_standbys();
        let conf = Conf::of(&cluster).set("enable_pool_hba", "on").set("num_init_children", "1");
        let rules = "host all alice all ldap \"ldapbasedn=ou=people,dc=test\"\nhost all postgres all trust\n\
                 host all bob all ldap ldapbasedn=dc=elsewhere\n";
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules)]);
        assert_accepted(&balancer, "alice", "alice_secret");
        assert_refused(&balancer, "alice", "wrong", "LDAP authentication failed");
        assert_refused(&balancer, "bob", "bob_secret", "LDAP authentication failed");
        balancer.wait_log("could not find DNS SRV records for \"elsewhere\"");
    }

    #[test]
    fn ldap_over_tls_requires_a_trusted_certificate() {
        let slapd = Slapd::start();
        let hba = format!(
            "host all alice all ldap ldapserver=127.0.0.1 ldapport={} ldaptls=1 ldapbasedn=dc=test\n\
         host all scram_user all ldap ldapurl=\"ldaps://127.0.0.1:{}/dc=test??sub\" backend_use_passwd=1\n",
            slapd.port, slapd.tls_port
        );
        let trusted = slapd.dir.path().join("cert.pem");
        let balancer = Balancer::start_with_launcher(conf(), |dir| {
            process::write(&dir.join("pool_hba.conf"), &hba);
            vec!["env".to_owned(), format!("SSL_CERT_FILE={}", trusted.display())]
        });
        for user in ["alice", "scram_user"] {
            assert_accepted(&balancer, user, &format!("{user}_secret"));
            assert_refused(&balancer, user, "wrong", "LDAP authentication failed");
        }
        let balancer = start(&hba, "");
        for user in ["alice", "scram_user"] {
            assert_refused(&balancer, user, &format!("{user}_secret"), "LDAP authentication failed");
        }
        balancer.wait_log("check its certificate");
    }

    /// All clients are in one worker.
    #[test]
    fn ldap_filter_and_tls_settings_are_those_of_libldap() {
        let slapd = Slapd::start_with_client_certificates();
        let hba = format!(
            "host all all all ldap ldapserver=127.0.0.1 ldapport={} ldaptls=1 ldapbasedn=dc=test \
             ldapsearchfilter=\"(& (uid=$username) (| (sn=alice) (sn=star\\*user)) )\"\n",
            slapd.port
        );
        let home = slapd.dir.path().display();
        let balancer = Balancer::start_with_launcher(conf(), |dir| {
            process::write(&dir.join("pool_hba.conf"), &hba);
            vec!["env".to_owned(), format!("HOME={home}"), format!("LDAPCONF={home}/ldap.conf")]
        });
        let write = |name: &str, text: String| process::write(&slapd.dir.path().join(name), text);
        write(".ldaprc", format!("TLS_CERT {home}/cert.pem\nTLS_KEY {home}/key.pem\n"));
        write("ldap.conf", format!("TLS_CACERT {home}/missing.pem\n"));
        assert_refused(&balancer, "alice", "alice_secret", "LDAP authentication failed");
        balancer.wait_log("missing.pem\": No such file or directory");
        for line in [format!("TLS_CACERT {home}/cert.pem"), format!("TLS_CACERTDIR {home}")] {
            write("ldap.conf", line);
            assert_accepted(&balancer, "alice", "alice_secret");
        }
        assert_refused(&balancer, "scram_user", "scram_user_secret", "LDAP authentication failed");
        balancer.wait_log("LDAP user \"scram_user\" does not exist");
        write("ldap.conf", "TLS_REQCERT never".to_owned());
        assert_accepted(&balancer, "alice", "alice_secret");
        balancer.wait_log("the certificates of LDAP servers are not verified");
    }

    #[test]
    fn hung_ldap_server_delays_only_waiting_clients() {
        let slapd = Slapd::start();
        let balancer = start(
            &format!(
                "host all alice all ldap ldapserver=127.0.0.1 ldapport={} ldapbasedn=dc=test\n\
             host all bob all trust\n",
                slapd.port
            ),
            "",
        );
        slapd.signal(Signal::SIGSTOP);
        let target = balancer.target("postgres").with_user("alice");
        let mut waiting = tools::psql(&target)
            .args(["-c", "SELECT 1"])
            .env("PGPASSWORD", "alice_secret")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut leaving =
            tools::psql(&target).args(["-c", "SELECT 1"]).env("PGPASSWORD", "alice_secret").spawn().unwrap();
        let threads = || {
            let tasks = |pid: &i32| std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
            balancer.children().iter().map(tasks).max()
        };
        wait::until_true("both LDAP requests", || threads() >= Some(3));
        leaving.kill().unwrap();
        leaving.wait().unwrap();
        for _ in 0..3 {
            assert_accepted(&balancer, "bob", "");
        }
        assert!(waiting.try_wait().unwrap().is_none());
        slapd.signal(Signal::SIGCONT);
        assert!(waiting.wait().unwrap().success());
        assert_accepted(&balancer, "alice", "alice_secret");
    }

    #[test]
    fn ldap_login_ends_after_authentication_timeout() {
        let slapd = Slapd::start();
        let hba = format!(
            "host all alice all ldap ldapserver=127.0.0.1 ldapport={} ldapbasedn=dc=test\nhost all all all trust\n",
            slapd.port
        );
        let conf = conf().set("authentication_timeout", "2");
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", &*hba), ("pool_passwd", "")]);
        slapd.signal(Signal::SIGSTOP);
        assert_refused(&balancer, "alice", "alice_secret", "canceling authentication due to timeout");
        // The late response of the LDAP server is discarded.
        slapd.signal(Signal::SIGCONT);
        assert_accepted(&balancer, "bob", "");
        assert_accepted(&balancer, "alice", "alice_secret");
    }
}
