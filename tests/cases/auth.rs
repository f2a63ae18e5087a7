//! Client authentication by pool_hba.conf and pool_passwd, and pgbalancer's logins to the backends.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use crate::harness::balancer::Conf;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Cluster, ConnectTarget, shared};

/// The backends ask `md5_user`, `scram_user` and `password_user` for a password, and trust all others.
const POOL_HBA: &str = "
# TYPE  DATABASE  USER           ADDRESS       METHOD
local   all       all                          trust
host    all       md5_user       127.0.0.1/32  md5
host    all       scram_user     127.0.0.1/32  scram-sha-256
host    all       password_user  127.0.0.1/32  scram-sha-256
host    all       alice          127.0.0.1/32  md5
host    all       bob            127.0.0.1/32  reject
host    postgres  postgres       127.0.0.1/32  trust
";

fn md5_of(user: &str) -> String {
    shared().on_primary("postgres", &format!("SELECT 'md5' || md5('{user}_secret' || '{user}')"))
}

fn pool_passwd() -> String {
    let plain = ["scram_user", "password_user"].map(|user| format!("{user}:TEXT{user}_secret\n"));
    let md5 = ["md5_user", "alice"].map(|user| format!("{user}:{}\n", md5_of(user)));
    [plain.concat(), md5.concat()].concat()
}

fn start() -> Balancer {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    Balancer::start_with(conf, &[("pool_hba.conf", POOL_HBA), ("pool_passwd", &pool_passwd())])
}

fn log_in(target: &ConnectTarget, password: &str) -> CommandOutput {
    tools::run(
        tools::psql(target).args(["-c", "SELECT current_user, session_user"]).env("PGPASSWORD", password),
    )
}

#[test]
fn clients_with_the_right_password_get_in() {
    let balancer = start();
    for user in ["md5_user", "scram_user", "password_user", "alice"] {
        let ran = log_in(&balancer.target("postgres").with_user(user), &format!("{user}_secret"));
        assert!(ran.ok, "{user}: {}", ran.err);
        assert_eq!(ran.out, format!("{user}|{user}\n"));
    }
}

#[test]
fn pooled_connection_does_not_bypass_password_check() {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let conf = conf.set("num_init_children", "1");
    let files = [("pool_hba.conf", POOL_HBA), ("pool_passwd", &pool_passwd())];
    let balancer = Balancer::start_with(conf, &files);
    for user in ["md5_user", "scram_user"] {
        let target = balancer.target("postgres").with_user(user);
        let secret = format!("{user}_secret");
        for (password, ok) in [(secret.as_str(), true), (&secret, true), ("wrong", false), (&secret, true)] {
            assert_eq!(log_in(&target, password).ok, ok, "{user} with {password}");
        }
    }
}

#[test]
fn clients_without_the_right_password_do_not_get_in() {
    let balancer = start();
    let cases = [
        ("md5_user", "wrong", "authentication failed"),
        ("scram_user", "wrong", "authentication failed"),
        ("scram_user", "", "password"),
        ("alice", "scram_user_secret", "authentication failed"),
        ("bob", "bob_secret", "pool_hba.conf"),
        ("nobody_we_know", "secret", "pool_hba.conf"),
    ];
    for (user, password, says) in cases {
        let ran = log_in(&balancer.target("postgres").with_user(user), password);
        assert!(!ran.ok, "{user} got in with {password}");
        assert!(ran.err.contains(says), "{user}: {}", ran.err);
    }
}

#[test]
fn pool_hba_rules_match_database_and_address() {
    let database = shared().database("hba");
    let balancer = start();
    let refused = log_in(&balancer.target(&database), "");
    assert!(!refused.ok, "postgres may only go to the database postgres");
    let local = log_in(&balancer.unix_target(&database), "").succeeded();
    assert_eq!(local.out, "postgres|postgres\n");
}

/// PostgreSQL truncates names to 63 bytes, so a name with one more letter is the same role.
#[test]
fn truncated_user_name_does_not_bypass_pool_hba() {
    let name = format!("rejected_{}", "x".repeat(54));
    shared().prepare("postgres", &format!("DROP ROLE IF EXISTS {name}; CREATE ROLE {name} LOGIN"));
    let conf = Conf::of(shared()).set("enable_pool_hba", "on");
    let rules = format!("host all {name} all reject\nhost all all all trust\n");
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", &rules)]);
    for user in [name.clone(), name + "y"] {
        let ran = log_in(&balancer.target("postgres").with_user(&user), "");
        assert!(!ran.ok && ran.err.contains("client authentication failed"), "{}{}", ran.out, ran.err);
    }
}

#[test]
fn changed_pool_passwd_takes_effect_after_reload() {
    let balancer = start();
    let target = balancer.target("postgres").with_user("alice");
    assert!(log_in(&target, "alice_secret").ok);
    let changed = pool_passwd().replace(&format!("alice:{}", md5_of("alice")), "alice:TEXTnew_secret");
    crate::harness::process::write(&balancer.dir.path().join("pool_passwd"), changed);
    balancer.reload();
    crate::harness::wait::until_true("the new password to take effect", || log_in(&target, "new_secret").ok);
    assert!(!log_in(&target, "alice_secret").ok);
}

/// Without enable_pool_hba the backends authenticate, so their `trust` also applies to clients.
#[test]
fn without_pool_hba_a_trusted_user_needs_no_password() {
    let balancer = Balancer::start(Conf::of(shared()).without_pool_hba());
    for user in ["alice", "bob", "postgres"] {
        let ran = log_in(&balancer.target("postgres").with_user(user), "").succeeded();
        assert_eq!(ran.out, format!("{user}|{user}\n"));
    }
}

#[test]
fn without_pool_hba_pool_passwd_serves_backend_logins() {
    let conf = Conf::of(shared()).without_pool_hba().set("pool_passwd", "'pool_passwd'");
    let balancer = Balancer::start_with(conf, &[("pool_passwd", &pool_passwd())]);
    for user in ["md5_user", "scram_user", "password_user"] {
        let target = balancer.target("postgres").with_user(user);
        let ran = log_in(&target, &format!("{user}_secret"));
        assert!(ran.ok, "{user}: {}", ran.err);
        assert!(!log_in(&target, "wrong").ok, "{user} got in with a wrong password");
    }
}

#[test]
fn unusable_pool_passwd_entry_fails_login_not_worker() {
    let conf = Conf::of(shared())
        .without_pool_hba()
        .set("pool_passwd", "'pool_passwd'")
        .set("num_init_children", "1");
    let passwd = format!("scram_user:{}\n", md5_of("scram_user"));
    let balancer = Balancer::start_with(conf, &[("pool_passwd", &passwd)]);
    assert!(!log_in(&balancer.target("postgres").with_user("scram_user"), "scram_user_secret").ok);
    assert!(log_in(&balancer.target("postgres").with_user("alice"), "").ok);
}

#[test]
fn passwords_are_not_logged() {
    let balancer = start();
    log_in(&balancer.target("postgres").with_user("scram_user"), "scram_user_secret").succeeded();
    log_in(&balancer.target("postgres").with_user("md5_user"), "wrong_but_private");
    for secret in ["scram_user_secret", "wrong_but_private", &md5_of("md5_user")] {
        assert!(!balancer.log_contains(secret), "{secret}");
    }
}

/// Content of `.pgpoolkey`. With this key `pg_enc` prints the same text as `encrypted`.
const KEY: &str = "pgpoolkey\n";
fn encrypted(password: &str) -> String {
    let key = auth::pool_key::PoolKey::new(KEY.trim().as_bytes()).unwrap();
    format!("AES{}", key.encrypt(password.as_bytes()).unwrap())
}

#[test]
fn encrypted_passwords_work_for_clients_and_backends() {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let passwd: String = ["scram_user", "password_user", "md5_user"]
        .map(|user| format!("{user}:{}\n", encrypted(&format!("{user}_secret"))))
        .concat();
    let files = [("pool_hba.conf", POOL_HBA), ("pool_passwd", &passwd), (".pgpoolkey", KEY)];
    let balancer = Balancer::start_with(conf, &files);
    for user in ["scram_user", "password_user", "md5_user"] {
        let target = balancer.target("postgres").with_user(user);
        log_in(&target, &format!("{user}_secret")).succeeded();
        assert!(!log_in(&target, "wrong").ok);
    }
    assert!(balancer.log_contains("has group or world access; permissions should be u=rw (0600) or less"));
}

#[test]
fn undecryptable_password_is_logged_and_login_fails() {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let passwd = format!("alice:TEXTx\nscram_user:{}\n", encrypted("scram_user_secret"));
    let files = [("pool_hba.conf", POOL_HBA), ("pool_passwd", &passwd), (".pgpoolkey", "another key\n")];
    let balancer = Balancer::start_with(conf, &files);
    assert!(balancer.log_contains("pool_passwd:2: unable to decrypt password of user \"scram_user\""));
    let target = balancer.target("postgres").with_user("scram_user");
    for password in ["scram_user_secret", &encrypted("scram_user_secret")] {
        let ran = log_in(&target, password);
        assert!(!ran.ok && ran.err.contains("password authentication failed"), "{}", ran.err);
    }
    assert!(balancer.log_contains("unable to decrypt password from pool_passwd"));
    assert!(balancer.log_contains("verify the valid pool_key exists"));
}

#[test]
fn parameters_may_hold_encrypted_passwords() {
    let conf = Conf::of(shared())
        .set("sr_check_user", "'scram_user'")
        .set("sr_check_password", &format!("'{}'", encrypted("scram_user_secret")));
    // The primary is found only if the login succeeds.
    let balancer = Balancer::start_with(conf, &[(".pgpoolkey", KEY)]);
    assert!(!balancer.log_contains("unable to decrypt"));
}

/// Password hash of a user from pg_authid, usable as a pool_passwd entry.
fn verifier(user: &str) -> String {
    shared().on_primary("postgres", &format!("SELECT rolpassword FROM pg_authid WHERE rolname = '{user}'"))
}

const SCRAM_HBA: &str = "local all all trust\nhost all postgres all trust\n\
                         host all scram_user all scram-sha-256\nhost all all all md5\n";

fn start_with_scram(conf: Conf, passwd: &str) -> Balancer {
    let conf = conf.set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    Balancer::start_with(conf, &[("pool_hba.conf", SCRAM_HBA), ("pool_passwd", passwd)])
}

#[test]
fn scram_verifier_alone_suffices_for_backend_login() {
    // No clear-text password is stored: the login to the backends uses the key from the client's SCRAM proof.
    let conf = Conf::of(shared()).with_fixed_read_node().set("num_init_children", "1").weights([0, 1, 0]);
    let balancer = start_with_scram(conf, &format!("scram_user:{}\n", verifier("scram_user")));
    let target = balancer.target("postgres").with_user("scram_user");
    for (password, ok) in [("wrong", false), ("scram_user_secret", true), ("wrong", false)] {
        assert_eq!(log_in(&target, password).ok, ok, "{password}: {}", balancer.log());
    }
    // On the primary and on a standby, over new and over pooled connections.
    for _ in 0..2 {
        let ports = [0, 1].map(|id: usize| format!("{}\n", shared().nodes[id].port));
        let written = format!("CREATE TABLE\n{}", ports[0]);
        for (sql, want) in
            [("CREATE TEMP TABLE t (n int)", written.as_str()), ("SELECT 1", ports[1].as_str())]
        {
            let mut client = tools::psql(&target);
            client.args(["-c", sql, "-c", "SELECT inet_server_port()"]);
            let ran = tools::run(client.env("PGPASSWORD", "scram_user_secret")).succeeded();
            assert!(ran.out.ends_with(want), "{sql}: {}", ran.out);
        }
    }
}

#[test]
fn verifier_without_pool_hba_is_reported_as_unusable() {
    let conf = Conf::of(shared())
        .without_pool_hba()
        .set("pool_passwd", "'pool_passwd'")
        .set("num_init_children", "1");
    let passwd = format!("scram_user:{}\n", verifier("scram_user"));
    let balancer = Balancer::start_with(conf, &[("pool_passwd", &passwd)]);
    let ran = log_in(&balancer.target("postgres").with_user("scram_user"), "scram_user_secret");
    assert!(!ran.ok && ran.err.contains("authenticate with it (enable_pool_hba = on"), "{}", ran.err);
    log_in(&balancer.target("postgres").with_user("alice"), "").succeeded();
}

#[test]
fn scram_connection_is_not_reused_without_scram_login() {
    let database = shared().database("open");
    let conf = Conf::of(shared()).set("num_init_children", "1");
    let conf = conf.set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let passwd = format!("scram_user:{}\n", verifier("scram_user"));
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", SCRAM_HBA), ("pool_passwd", &passwd)]);
    let proved = balancer.target(&database).with_user("scram_user");
    log_in(&proved, "scram_user_secret").succeeded();
    // pool_hba.conf trusts local clients, but the backends still require SCRAM.
    let ran = log_in(&balancer.unix_target(&database).with_user("scram_user"), "");
    assert!(!ran.ok, "logged in over the pooled connection of another client: {}", ran.out);
    log_in(&proved, "scram_user_secret").succeeded();
}

#[test]
fn mismatched_scram_verifier_is_logged_with_hint() {
    // SCRAM verifier of the password `pencil`; its salt differs from the server's.
    let other = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
                 WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
    let balancer = start_with_scram(Conf::of(shared()), &format!("scram_user:{other}\n"));
    let ran = log_in(&balancer.target("postgres").with_user("scram_user"), "pencil");
    assert!(!ran.ok && ran.err.contains("has another salt or iteration count"), "{}", ran.err);
    assert!(balancer.log_contains("store in pool_passwd the rolpassword of pg_authid"));
}

mod hosts {
    use super::*;
    use crate::harness::network::{Network, TEST_ADDRESS};
    use crate::harness::{Client, process};

    #[test]
    fn trust_of_a_server_in_its_host_admits_no_other_host() {
        let network = Network::enter();
        let (other_host, cluster) = (network.add_host(), Cluster::without_standbys());
        let socket = cluster.on_primary("postgres", "SHOW unix_socket_directories");
        let passwords = "alice:TEXTalice_secret\nscram_user:TEXTscram_user_secret\n";
        let drop_in = Conf::drop_in(&cluster).set("num_init_children", "1");
        let shared_pool = Conf::of(&cluster).without_pool_hba().set("allow_server_trust", "on");
        for (conf, server) in [(drop_in, "localhost"), (shared_pool, socket.as_str())] {
            let conf = conf.set("listen_addresses", "'*'").set("backend_hostname0", &format!("'{server}'"));
            let mut balancer = Balancer::start_with(conf, &[("pool_passwd", passwords)]);
            let target = ConnectTarget { host: TEST_ADDRESS.to_owned(), ..balancer.target("postgres") };
            let from_other_host = |user: &str, password: &str| {
                let psql = process::launched_by(&other_host.launcher(), tools::psql(&target));
                let mut psql = tools::with_environment(psql, &target.with_user(user));
                tools::run(psql.args(["-c", "SELECT 1"]).env("PGPASSWORD", password))
            };
            let rule = format!("host all all {}/32 scram-sha-256", other_host.address);
            // In the second round, the pool has a connection and remembers its login.
            for _ in 0..2 {
                let refused = from_other_host("postgres", "wrong");
                assert!(!refused.ok && refused.err.contains(&rule), "{}", refused.err);
                for own in [&balancer.target("postgres"), &target] {
                    assert_eq!(Client::connect(own).query_value("SELECT 1"), "1");
                }
            }
            // The server asks this user for a password, but only over TCP.
            assert_eq!(from_other_host("scram_user", "scram_user_secret").ok, server == "localhost");
            let is_reported = |balancer: &Balancer| {
                let checked = tools::run(&mut balancer.command(&["-t", "--connect"]));
                checked.err.contains("clients of other hosts cannot log in as user")
            };
            assert!(is_reported(&balancer));

            process::write(&balancer.dir.path().join("pool_hba.conf"), rule);
            balancer.stop();
            balancer.rewrite(|conf| conf.set("enable_pool_hba", "on"));
            balancer.start_again(&[]);
            assert_eq!(["alice_secret", "wrong"].map(|it| from_other_host("alice", it).ok), [true, false]);
            assert!(!is_reported(&balancer));
        }
    }
}

mod interop {
    use super::*;

    /// The session continues and logs in to the new primary with the key from the client's SCRAM proof.
    #[test]
    fn session_logs_in_to_new_primary_with_scram_key() {
        let cluster = Cluster::private();
        let verifier =
            cluster.on_primary("postgres", "SELECT rolpassword FROM pg_authid WHERE rolname = 'scram_user'");
        let (_scripts, script) =
            crate::hosts::failover_under_load::promote_script(&cluster, "exec PG_CTL -D \"$1\" -w promote");
        let conf = Conf::of(&cluster).with_data_directories(&cluster).weights([1, 0, 0]);
        let conf = conf.set("failover_command", &format!("'{} %R'", script.display()));
        let balancer = start_with_scram(conf, &format!("scram_user:{verifier}\n"));
        balancer.wait_roles();
        let target = balancer.target("postgres").with_user("scram_user");
        let mut client = tools::python(&target, "stays.py");
        client.env("PGPASSWORD", "scram_user_secret").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = client.spawn().unwrap();
        let (mut input, output) = (client.stdin.take().unwrap(), client.stdout.take().unwrap());
        let mut answers = BufReader::new(output).lines();
        let mut ask = |sql: &str| {
            writeln!(input, "{sql}").unwrap();
            answers.next().expect("an answer").unwrap()
        };
        let port = |node: usize| format!("scram_user {}", cluster.nodes[node].port);
        let who = "/*NO LOAD BALANCE*/ SELECT concat_ws(' ', session_user, inet_server_port())";
        assert_eq!(ask(who), port(0));
        cluster.nodes[0].kill();
        assert_eq!(ask(who), port(1));
        drop(input);
        assert!(client.wait().unwrap().success());
    }
}
