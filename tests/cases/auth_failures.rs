//! Failed logins: prompts, errors and delays do not reveal whether a user exists, and cost other clients nothing.

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, ConnectTarget, shared};

fn start(conf: Conf, pool_hba: &str, pool_passwd: &str) -> Balancer {
    let conf = conf.set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    Balancer::start_with(conf, &[("pool_hba.conf", pool_hba), ("pool_passwd", pool_passwd)])
}

fn delayed(delay: &str, processes: &str, places: &str) -> Balancer {
    let conf = Conf::of(shared()).set("num_init_children", processes).set("sessions_per_child", places);
    let rules = "host all postgres all trust\nhost all scram_user all scram-sha-256\nhost all all all password\n\
                 local all all scram-sha-256\n";
    start(conf.set("auth_failure_delay", delay), rules, "scram_user:TEXTscram_user_secret\n")
}

fn log_in(target: &ConnectTarget, password: &str) -> CommandOutput {
    tools::run(tools::psql(target).args(["-c", "SELECT current_user"]).env("PGPASSWORD", password))
}

/// Starts a login without a time limit.
fn spawn_login(target: &ConnectTarget, password: &str) -> Child {
    let mut psql = tools::psql(target);
    psql.args(["-c", "SELECT 1"]).env("PGPASSWORD", password).env("PGCONNECT_TIMEOUT", "0");
    psql.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// One worker with `sessions_per_child = 1`.
#[test]
fn failed_login_delay_does_not_block_other_clients() {
    let mut balancer = delayed("1min", "1", "1");
    let known = balancer.target("postgres").with_user("scram_user");
    // pgbalancer checks the first password, the backend checks the second.
    let waiting = ["scram_user", "md5_user"].map(|user| {
        let waiting = spawn_login(&balancer.target("postgres").with_user(user), "wrong");
        let told = format!("FATAL:  password authentication failed for user \"{user}\"\n");
        balancer.wait_log(&told);
        waiting
    });
    for _ in 0..3 {
        log_in(&known, "scram_user_secret").succeeded();
    }
    // Shutdown sends the delayed errors at once, so the check below does not depend on timing.
    let waiting = waiting.map(|mut waiting| {
        assert!(waiting.try_wait().unwrap().is_none(), "answered before the end of the delay");
        waiting
    });
    balancer.stop();
    for waiting in waiting {
        let ran = CommandOutput::from(waiting.wait_with_output().unwrap());
        assert!(!ran.ok && ran.err.contains("password authentication failed for user"), "{}", ran.err);
    }
}

#[test]
fn failed_logins_from_one_address_are_delayed_in_turn() {
    let balancer = delayed("200", "4", "1");
    let begun = Instant::now();
    let target = balancer.target("postgres").with_user("scram_user");
    let waiting = [(); 3].map(|()| spawn_login(&target, "wrong"));
    for waiting in waiting {
        let ran = CommandOutput::from(waiting.wait_with_output().unwrap());
        assert!(!ran.ok && ran.err.contains("password authentication failed for user"), "{}", ran.err);
    }
    let taken = begun.elapsed();
    assert!(taken >= Duration::from_millis(600), "{taken:?}");
    // The correct password is not delayed. This cannot be timed reliably, so only the login is checked.
    log_in(&target, "scram_user_secret").succeeded();
}

const CLIENT_FIRST: &[u8] = b"n,,n=,r=nonce";

/// Type and body of a message, without user names and random parts.
type ServerMessage = (char, String);

/// Logs in with a wrong password or proof; returns all messages of the server.
fn failed_login(target: &ConnectTarget) -> Vec<ServerMessage> {
    let mut client = Client::open(target);
    let packet =
        Body::default().int32(0x3_0000).text("user").text(&target.user).text("database").text("postgres");
    client.send_packet(&packet.bytes(&[0]).0);
    let mut messages = Vec::new();
    while let Ok(message) = client.read() {
        let (kind, body) = (message.kind, message.body);
        let asked = (kind == 'R').then(|| i32::from_be_bytes(body[..4].try_into().unwrap()));
        let text = String::from_utf8_lossy(body.get(4..).unwrap_or_default()).into_owned();
        let answer = match asked {
            Some(3) => Some(Body::default().text("wrong")),
            Some(5) => Some(Body::default().text(&format!("md5{}", "0".repeat(32)))),
            Some(10) => {
                let body = Body::default().text("SCRAM-SHA-256").int32(CLIENT_FIRST.len() as i32);
                Some(body.bytes(CLIENT_FIRST))
            }
            Some(11) => {
                let nonce = text.strip_prefix("r=").and_then(|rest| rest.split(',').next()).unwrap();
                Some(Body::default().bytes(format!("c=biws,r={nonce},p={}=", "A".repeat(43)).as_bytes()))
            }
            _ => None,
        };
        if let Some(answer) = answer {
            client.message('p', answer).send();
        }
        messages.push(match asked {
            // The MD5 salt is random for each login. With SCRAM only the nonce is; each user has one salt.
            Some(method @ (5 | 11)) => (kind, format!("{method}, {} bytes", body.len())),
            _ => (kind, String::from_utf8_lossy(&body).replace(&target.user, "USER")),
        });
    }
    messages
}

#[test]
fn unknown_user_gets_same_replies_as_wrong_password() {
    let verifier =
        shared().on_primary("postgres", "SELECT rolpassword FROM pg_authid WHERE rolname = 'scram_user'");
    let md5 = format!("md5{}", "a".repeat(32));
    let forms = format!("one_form:{verifier}\n");
    let all = format!("one_text:TEXTsecret\none_hash:{md5}\n{forms}");
    for (method, steps, passwd, known) in [
        ("scram-sha-256", "RRE", &all, &["one_text", "one_form", "one_hash"][..]),
        ("md5", "RE", &all, &["one_text", "one_hash"]),
        // With only a SCRAM verifier `md5` uses SCRAM, so it must do the same for unknown users.
        ("md5", "RRE", &forms, &["one_form"]),
        ("password", "RE", &all, &["one_text", "one_form", "one_hash"]),
    ] {
        let rules = format!("host all postgres all trust\nhost all all all {method}\n");
        let balancer =
            start(Conf::of(shared()).without_auth_query().set("num_init_children", "2"), &rules, passwd);
        let unknown = failed_login(&balancer.target("postgres").with_user("nobody_x"));
        assert_eq!(unknown.iter().map(|(kind, _)| kind).collect::<String>(), steps);
        let last = unknown.last().unwrap();
        assert!(
            last.0 == 'E' && last.1.contains("password authentication failed for user \"USER\""),
            "{last:?}"
        );
        for user in known {
            assert_eq!(
                failed_login(&balancer.target("postgres").with_user(user)),
                unknown,
                "{user}, {method}"
            );
            if method == "password" {
                // The server is asked even for roles that do not exist, so that the reply takes as long.
                balancer.wait_log(&format!("connection: FATAL: role \"{user}\" does not exist"));
            }
        }
    }
}

/// At most 16 failed logins may be pending for an address; disconnecting early does not remove one.
#[test]
fn disconnecting_does_not_skip_failed_login_delay() {
    let balancer = delayed("1min", "8", "1");
    let target = balancer.target("postgres").with_user("scram_user");
    let mut seen = 0;
    for _ in 0..16 {
        let mut child = spawn_login(&target, "wrong");
        let told = "FATAL:  password authentication failed for user \"scram_user\"";
        balancer.wait_log_after(&mut seen, told);
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let right = log_in(&target, "scram_user_secret");
    assert!(!right.ok && right.err.contains("too many failed logins from this address"), "{}", right.err);
    // Other addresses are not affected.
    log_in(&balancer.unix_target("postgres").with_user("scram_user"), "scram_user_secret").succeeded();
    // Clients that need no password are not affected either.
    log_in(&balancer.target("postgres"), "").succeeded();
}

/// Returns the SCRAM salt that is sent for a user. For an existing user it never changes.
fn salt(target: &ConnectTarget) -> String {
    scram_attribute(target, "s=")
}

/// Returns an attribute of the server's first SCRAM message.
fn scram_attribute(target: &ConnectTarget, prefix: &str) -> String {
    let mut client = Client::open(target);
    let packet =
        Body::default().int32(0x3_0000).text("user").text(&target.user).text("database").text("postgres");
    client.send_packet(&packet.bytes(&[0]).0);
    client.read_until('R');
    let body = Body::default().text("SCRAM-SHA-256").int32(CLIENT_FIRST.len() as i32).bytes(CLIENT_FIRST);
    client.message('p', body).send();
    let text = client.read_until('R').messages.pop().unwrap().text();
    text.split(',').find_map(|part| part.strip_prefix(prefix).map(str::to_owned)).expect("the attribute")
}

#[test]
fn each_user_name_has_one_salt_in_all_workers() {
    let conf = Conf::of(shared()).set("num_init_children", "4");
    let mut balancer =
        start(conf, "host all postgres all trust\nhost all all all scram-sha-256\n", "ann:TEXTsecret\n");
    let mut salts = Vec::new();
    for user in ["ann", "nobody", "nobody_else"] {
        let target = balancer.target("postgres").with_user(user);
        // Concurrently, so that every worker gets a client.
        let clients: Vec<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| salt(&target))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(clients.iter().all(|salt| *salt == clients[0]), "{user}: {clients:?}");
        salts.push(clients[0].clone());
    }
    salts.dedup();
    assert_eq!(salts.len(), 3, "the salt differs by name: {salts:?}");
    // The salt of an unknown user survives a restart, as that of an existing user does.
    balancer.stop();
    balancer.start_again(&[]);
    assert_eq!(salt(&balancer.target("postgres").with_user("nobody")), salts[1]);
}

/// Returns a SCRAM verifier that matches no password.
fn verifier_with_iterations(iterations: i32) -> String {
    let key = format!("{}=", "A".repeat(43));
    format!("SCRAM-SHA-256${iterations}:c2FsdA==${key}:{key}")
}

#[test]
fn unknown_user_gets_the_usual_count_of_pool_passwd() {
    let [usual, rare] = [10_000, 20_000].map(verifier_with_iterations);
    let conf = Conf::drop_in(shared()).unset("sr_check_user").set("sr_check_period", "0");
    let balancer =
        start(conf, "host all all all scram-sha-256\n", &format!("a:{usual}\nb:{usual}\nc:{rare}\n"));
    let count = |user| scram_attribute(&balancer.target("postgres").with_user(user), "i=");
    assert_eq!(["a", "c", "nobody"].map(count), ["10000", "20000", "10000"]);
}

/// A derivation with this count would take ten minutes, and the client would give up.
#[test]
fn refusal_does_not_run_the_highest_iteration_count() {
    let passwords = format!("by_scram:{0}\nby_password:{0}\n", verifier_with_iterations(i32::MAX));
    let rules =
        "host all postgres all trust\nhost all by_scram all scram-sha-256\nhost all all all password\n";
    let balancer = start(Conf::of(shared()), rules, &passwords);
    for user in ["by_scram", "by_password"] {
        let (kind, text) = failed_login(&balancer.target("postgres").with_user(user)).pop().unwrap();
        assert!(kind == 'E' && text.contains("password authentication failed"), "{user}: {text}");
    }
    balancer.wait_log("the SCRAM verifier has 2147483647 iterations");
}

#[test]
fn long_startup_texts_are_cut_in_the_log() {
    let conf = Conf::of(shared()).set("log_line_prefix", "'%a %u %d: '");
    let balancer = start(conf, "host all postgres all trust\nhost all all all reject\n", "");
    let long = "x".repeat(3000);
    let stranger = balancer.target(&long).with_user(&long);
    for (option, logged) in
        [("application_name", "login refused"), ("replication", "invalid value for parameter")]
    {
        assert!(Client::try_connect(&stranger, &[(option, &long)]).is_err());
        balancer.wait_log(logged);
    }
    let mut client = Client::open(&stranger);
    client.send_packet(&Body::default().int32(0x3_0000).text(&long).bytes(b"\xff\0\0").0);
    balancer.wait_log("is not valid UTF-8");
    assert!(!balancer.log().contains(&long[..64]));

    for target in [balancer.target("postgres"), shared().target(0, "postgres")] {
        let mut client = Client::try_connect(&target, &[("application_name", &long)]).unwrap();
        assert_eq!(client.parameters["application_name"], long[..63]);
        assert_eq!(client.query_value("SHOW application_name"), long[..63]);
    }
}

mod hosts {
    use super::*;
    use crate::harness::Cluster;

    /// Returns the user CPU time of a process or thread, in clock ticks.
    fn cpu_ticks(directory: &str) -> u64 {
        let stat = std::fs::read_to_string(format!("{directory}/stat")).unwrap();
        stat.rsplit_once(')').unwrap().1.split_whitespace().nth(11).unwrap().parse().unwrap()
    }

    /// The main thread's share of the worker's CPU time shows where the keys are derived, however busy the machine is.
    #[test]
    fn cleartext_guesses_are_checked_outside_the_event_loop() {
        let cluster = Cluster::without_standbys();
        let verifier = verifier_with_iterations(1_000_000);
        cluster.on_primary("postgres", &format!("ALTER ROLE scram_user PASSWORD '{verifier}'"));
        let conf = Conf::of(&cluster).without_auth_query().set("num_init_children", "1");
        let rules = "host all postgres all trust\nhost all all all password\n";
        let balancer = start(conf, rules, &format!("listed:{verifier}\n"));
        let worker = balancer.worker_of(&Client::connect(&balancer.target("postgres")));
        let ticks =
            || [format!("/proc/{worker}"), format!("/proc/{worker}/task/{worker}")].map(|it| cpu_ticks(&it));
        // The first password is compared with pool_passwd, and the second one is used for a login to the server.
        for user in ["listed", "scram_user"] {
            let before = ticks();
            let refusal = Client::with_password(&balancer.target("postgres").with_user(user), "wrong").err();
            assert_eq!(refusal.unwrap().code, "28P01");
            let after = ticks();
            let [all_threads, event_loop] = [0, 1].map(|index| after[index] - before[index]);
            assert!(2 * event_loop < all_threads, "{user}: {event_loop} of {all_threads} ticks");
        }
    }
}

mod interop {
    use super::*;
    use crate::harness::{Cluster, wait};

    #[test]
    fn unknown_user_gets_the_scram_iterations_of_the_server() {
        let cluster = Cluster::private_with_standbys(Some(18), 0);
        let set_count = |count: &str| {
            cluster.on_primary("postgres", &format!("ALTER SYSTEM SET scram_iterations = {count}"));
            cluster.on_primary("postgres", "SELECT pg_reload_conf()");
            wait::until_true("the reload", || {
                cluster.on_primary("postgres", "SHOW scram_iterations") == count
            });
        };
        set_count("10000");
        cluster.on_primary("postgres", "ALTER ROLE bob PASSWORD 'new'");
        let start_with = |conf| start(conf, "host all all all scram-sha-256\n", "alice:TEXTsecret\n");
        let count =
            |balancer: &Balancer, user| scram_attribute(&balancer.target("postgres").with_user(user), "i=");

        // Only the lookups tell the count. The verifier of scram_user is older than the setting.
        let balancer = start_with(Conf::of(&cluster).unset("sr_check_user").set("auth_user", "postgres"));
        let counts = ["nobody", "bob", "alice", "scram_user"].map(|user| count(&balancer, user));
        assert_eq!(counts, ["10000", "10000", "10000", "4096"]);
        let alice = balancer.target("postgres").with_user("alice");
        assert_eq!(["secret", "wrong", "secret"].map(|it| log_in(&alice, it).ok), [true, false, true]);

        // Only the replication check tells it.
        let balancer = start_with(Conf::of(&cluster).without_auth_query());
        set_count("20000");
        wait::until_true("the new count", || count(&balancer, "nobody") == "20000");
    }
}
