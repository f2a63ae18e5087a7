//! Kerberos logins of clients, and logins to servers with the ticket or certificate of pgbalancer.

use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::cluster::Node;
use crate::harness::kdc::{Kdc, SERVICE};
use crate::harness::message::Body;
use crate::harness::process::quoted;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, process, shared, wait};

const BY_MAP: &str = "host all postgres all trust\nhost all,replication all all gss map=staff\n";
const TRUST: &str = "host all all all trust\n";
const MAP: &str = "staff ann@TEST alice\nstaff bob@TEST alice\nstaff ann@TEST scram_user\n";
const REFUSED: &str = "GSSAPI authentication failed for user";

/// Runs a command that can write only to the directory `$0`.
const READ_ONLY_ROOT: &str = r#"mount --bind "$0" "$0" && mount --bind -o ro /var/tmp /var/tmp &&
    mount -o remount,bind,ro / && exec "$@""#;

fn conf(kdc: &Kdc, cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .set("num_init_children", "1")
        .set("enable_pool_hba", "on")
        .set("auth_failure_delay", "0")
        .set("login_cache_ttl", "1s")
        .set("backend_hostname0", "localhost")
        .set("krb_server_keyfile", &quoted(&kdc.path("service")))
        .set("backend_krb_keyfile", &quoted(&kdc.path("balancer")))
}

/// Starts pgbalancer on a read-only root file system.
fn start(kdc: &Kdc, conf: Conf, rules: &str) -> Balancer {
    Balancer::start_with_launcher(conf.set("pool_passwd", "pool_passwd"), |dir| {
        process::write(&dir.join("pool_hba.conf"), rules);
        process::write(&dir.join("pool_ident.conf"), MAP);
        process::write(&dir.join("pool_passwd"), "scram_user:TEXTscram_user_secret\n");
        let realm = format!("KRB5_CONFIG={}", kdc.path("krb5.conf").display());
        ["unshare", "-m", "sh", "-c", READ_ONLY_ROOT, dir.to_str().unwrap(), "env", &realm]
            .map(String::from)
            .into()
    })
}

/// Starts a server that admits alice and scram_user only by pgbalancer's ticket, and bob by its certificate.
fn start_server(kdc: &Kdc) -> Cluster {
    let cluster = Cluster::without_standbys();
    require_ticket(kdc, cluster.primary());
    cluster
}

fn require_ticket(kdc: &Kdc, node: &Node) {
    let rules = "local all all trust\nhost all,replication postgres all trust\nhostssl all bob all cert map=own\n\
                 host all,replication all all gss map=own\n";
    process::write(&node.data().join("pg_hba.conf"), rules);
    process::write(
        &node.data().join("pg_ident.conf"),
        "own balancer@TEST alice\nown balancer@TEST scram_user\nown balancer bob\n",
    );
    node.restart_with(&format!("krb_server_keyfile = {}\n", quoted(&kdc.path("service"))));
}

fn target(balancer: &Balancer, role: &str) -> ConnectTarget {
    ConnectTarget { host: "localhost".to_owned(), ..balancer.target("postgres").with_user(role) }
}

fn psql(balancer: &Balancer, role: &str, sql: &str) -> Command {
    let mut command = tools::psql(&target(balancer, role));
    command.args(["-c", sql]);
    command
}

fn log_in(balancer: &Balancer, role: &str) -> CommandOutput {
    tools::run(psql(balancer, role, "SELECT current_user").env("PGPASSWORD", "scram_user_secret"))
}

fn log_in_as(kdc: &Kdc, person: &str, balancer: &Balancer, role: &str) -> CommandOutput {
    tools::run(psql(balancer, role, "SELECT current_user").envs(kdc.sign_in(person)))
}

#[track_caller]
fn assert_refused(ran: CommandOutput, text: &str) {
    assert!(!ran.ok && ran.err.contains(text), "{ran:?}");
}

/// Returns the SQLSTATE if the token does not log in as alice.
fn send_token(balancer: &Balancer, token: &[u8]) -> Result<(), String> {
    let mut client = Client::open(&balancer.target("postgres"));
    let startup =
        Body::default().int32(PROTOCOL_3_0).text("user").text("alice").text("database").text("postgres");
    client.send_packet(&startup.text("").0);
    client.message('p', Body::default().bytes(token)).send();
    loop {
        let message = client.read().unwrap();
        match message.kind {
            'Z' => return Ok(()),
            'E' => return Err(message.report().code),
            _ => {}
        }
    }
}

fn doctor(kdc: &Kdc, conf: Conf) -> String {
    let balancer = Balancer::prepare(Program::under_test(), conf);
    process::write(&balancer.dir.path().join("pool_hba.conf"), "host all all all gss\n");
    let mut command = Command::new(tools::own_tool("bctl"));
    command.args(["doctor", "--file"]).arg(balancer.conf_path());
    tools::run(command.env("KRB5_CONFIG", kdc.path("krb5.conf"))).out
}

#[test]
fn libpq_pgjdbc_and_asyncpg_log_in_with_a_ticket() {
    let (kdc, authority) = (Kdc::start(), Authority::new());
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let conf = conf(&kdc, shared())
        .set("ssl", "on")
        .set("ssl_cert", &quoted(&pair.cert))
        .set("ssl_key", &quoted(&pair.key));
    let balancer =
        start(&kdc, conf, "hostssl all bob all gss include_realm=0\nhostssl all all all gss map=staff\n");
    // The servers get the stored password of this role.
    let (role, ann) = ("scram_user", kdc.sign_in("ann"));
    let run = |command: &mut Command| tools::run(command.envs(ann.clone()));
    let sessions = run(&mut psql(&balancer, role, "SHOW pool_sessions")).succeeded().out;
    assert!(sessions.contains("gss:ann@TEST"), "{sessions}");
    balancer.wait_log("identity=\"ann@TEST\" method=gss user=\"scram_user\"");
    assert_eq!(
        run(&mut tools::python_with_gssapi(&target(&balancer, role), "kerberos.py")).succeeded().out,
        "scram_user\n"
    );

    // pgjdbc looks for the ticket of the principal with the name of the role.
    let url = format!("jdbc:postgresql://localhost:{}/postgres?user=bob&jaasLogin=false", balancer.port);
    let options = format!(
        "-Djavax.security.auth.useSubjectCredsOnly=false -Djava.security.krb5.conf={}",
        kdc.path("krb5.conf").display()
    );
    let ran = tools::run(
        tools::jdbc(&url)
            .envs(kdc.sign_in("bob"))
            .arg(format!("{url}&useSpnego=true"))
            .env("JDK_JAVA_OPTIONS", options),
    );
    assert_eq!(ran.succeeded().out, "bob\nbob\n");
    assert_refused(
        run(psql(&balancer, role, "").env("PGGSSENCMODE", "require")),
        "support GSSAPI encryption",
    );
}

#[test]
fn principal_gets_only_the_roles_of_its_rule() {
    let kdc = Kdc::start();
    for (options, person, role, refusal) in [
        ("map=staff", "bob", "alice", None),
        ("map=staff", "bob", "scram_user", Some("may not use this role")),
        ("", "bob", "bob", Some("is not the name of the role")),
        ("include_realm=0 krb_realm=TEST", "bob", "bob", None),
        ("include_realm=0", "ann", "bob", Some("is not the name of the role")),
        ("include_realm=0 krb_realm=OTHER", "bob", "bob", Some("is not in the realm")),
    ] {
        let balancer = start(&kdc, conf(&kdc, shared()), &format!("host all all all gss {options}\n"));
        let ran = log_in_as(&kdc, person, &balancer, role);
        if let Some(reason) = refusal {
            assert_refused(ran, REFUSED);
            balancer.wait_log(reason);
        } else {
            assert_eq!(ran.succeeded().out.trim(), role);
        }
    }
}

#[test]
fn replayed_ticket_and_other_key_are_refused() {
    let kdc = Kdc::start();
    let mut balancer = start(&kdc, conf(&kdc, shared()), BY_MAP);
    let mut script = tools::python_with_gssapi(&target(&balancer, "alice"), "kerberos.py");
    let token = script.arg("token").envs(kdc.sign_in("ann")).output().unwrap().stdout;
    let refused = Err("28000".to_owned());
    assert_eq!(send_token(&balancer, &token), Ok(()));
    assert_eq!(send_token(&balancer, &token), refused);
    // Other processes know the ticket, too.
    balancer.stop();
    balancer.start_again(&[]);
    assert_eq!(send_token(&balancer, &token), refused);
    balancer.wait_log("Request is a replay");
    assert_eq!(send_token(&balancer, "no ticket ".repeat(6000).as_bytes()), refused);

    kdc.export_new_key(SERVICE, "other");
    assert_refused(log_in_as(&kdc, "ann", &balancer, "alice"), REFUSED);
    kdc.export_new_key(SERVICE, "service");
    log_in_as(&kdc, "ann", &balancer, "alice").succeeded();

    tools::run(Command::new("sh").args(["-c", "chmod o+w *.rcache2"]).current_dir(&balancer.dir)).succeeded();
    assert_refused(log_in_as(&kdc, "ann", &balancer, "alice"), REFUSED);
    balancer.wait_log("another user can write it");
}

#[test]
fn people_share_the_pool_until_the_role_is_locked() {
    let kdc = Kdc::start();
    let cluster = start_server(&kdc);
    cluster.on_primary("postgres", "ALTER ROLE alice REPLICATION; GRANT pg_monitor TO scram_user");
    let conf = conf(&kdc, &cluster).set("sr_check_user", "scram_user");
    let balancer = start(&kdc, conf.clone().set("login_cache_ttl", "10min"), BY_MAP);
    balancer.wait_roles();
    let sql = "SELECT principal, pid FROM pg_stat_gssapi WHERE pid = pg_backend_pid()";
    let run = |person| tools::run(psql(&balancer, "alice", sql).envs(kdc.sign_in(person))).succeeded().out;
    let first = run("ann");
    assert!(first.starts_with("balancer@TEST|"), "{first}");
    assert_eq!(run("bob"), first);
    tools::run(psql(&balancer, "alice", "IDENTIFY_SYSTEM").arg("replication=true").envs(kdc.sign_in("ann")))
        .succeeded();

    let balancer = start(&kdc, conf.set("backend_require_auth", "gss"), BY_MAP);
    log_in_as(&kdc, "ann", &balancer, "alice").succeeded();
    cluster.on_primary("postgres", "ALTER ROLE alice NOLOGIN");
    wait::until_true("the refusal", || {
        log_in_as(&kdc, "ann", &balancer, "alice").err.contains("is not permitted to log in")
    });
}

#[test]
fn own_ticket_and_certificate_admit_no_unchecked_client() {
    let (kdc, authority) = (Kdc::start(), Authority::new());
    let cluster = start_server(&kdc);
    cluster.on_primary("postgres", &format!("ALTER SYSTEM SET ssl_ca_file = {}", quoted(&authority.cert())));
    authority.secure(&cluster);
    let pair = authority.sign("own", "balancer", "DNS:client");
    let for_clients = conf(&kdc, &cluster)
        .set("enable_pool_hba", "off")
        .set("ssl", "on")
        .set("ssl_cert", &quoted(&pair.cert))
        .set("ssl_key", &quoted(&pair.key));
    assert!(!log_in(&start(&kdc, for_clients, TRUST), "bob").ok);
    let conf = conf(&kdc, &cluster)
        .set("backend_sslcert", &quoted(&pair.cert))
        .set("backend_sslkey", &quoted(&pair.key))
        .set("sr_check_user", "bob")
        .without_auth_query();
    for uses_rules in ["on", "off"] {
        let balancer =
            start(&kdc, conf.clone().set("enable_pool_hba", uses_rules), "host all all all password\n");
        log_in(&balancer, "scram_user").succeeded();
        for role in ["alice", "bob"] {
            assert_refused(log_in(&balancer, role), "password authentication failed");
        }
    }
    let balancer = start(&kdc, conf.set("backend_require_auth", "none"), TRUST);
    balancer.wait_roles();
    log_in(&balancer, "bob").succeeded();
    assert_refused(log_in(&balancer, "alice"), "\"gss\", which backend_require_auth does not allow");
}

#[test]
fn own_ticket_is_kept_and_renewed() {
    let kdc = Kdc::start();
    let cluster = start_server(&kdc);
    let balancer = start(&kdc, conf(&kdc, &cluster).set("connection_cache", "off"), TRUST);
    log_in(&balancer, "alice").succeeded();
    process::stop(kdc.pid());
    log_in(&balancer, "scram_user").succeeded();
    process::resume(kdc.pid());

    kdc.admin(&["modprinc", "-maxlife", "4s", "balancer"]);
    kdc.export_new_key(SERVICE, "service");
    wait::until_true("a ticket for the new key", || log_in(&balancer, "alice").ok);
    let before = kdc.logins_of("balancer");
    wait::until_true("a renewal", || log_in(&balancer, "alice").ok && kdc.logins_of("balancer") > before);
}

#[test]
fn silent_kdc_fails_only_logins_that_need_it() {
    let mut kdc = Kdc::start();
    let cluster = start_server(&kdc);
    let conf = conf(&kdc, &cluster)
        .set("connect_timeout", "2000")
        .set("health_check_user", "alice")
        .set("health_check_period", "1")
        .set("health_check_timeout", "4")
        .set("health_check_max_retries", "10");
    process::stop(kdc.pid());
    let balancer = start(&kdc, conf, TRUST);
    let error = "could not log in to the backend with Kerberos: the KDC did not answer in time";
    assert_refused(log_in(&balancer, "alice"), error);
    log_in(&balancer, "postgres").succeeded();
    balancer.wait_log(&format!("health check of node 0: the login was refused: {error}"));
    kdc.kill();
    wait::until_true("the error of the library", || {
        log_in(&balancer, "alice").err.contains("Cannot contact any KDC")
    });
}

#[test]
fn slow_kdc_does_not_prevent_a_promotion() {
    let (kdc, cluster) = (Kdc::start(), Cluster::private());
    cluster.prepare("postgres", "ALTER ROLE alice SUPERUSER");
    let mut conf = conf(&kdc, &cluster).set("failover_by_sql", "on").set("recovery_user", "alice");
    for node in &cluster.nodes {
        require_ticket(&kdc, node);
        conf = conf.set(&format!("backend_hostname{}", node.id), "localhost");
    }
    // The library waits a second for the first KDC, in each of its requests.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let realm =
        std::fs::read_to_string(kdc.path("krb5.conf")).unwrap().replace("udp_preference_limit = 1", "");
    let first = format!("TEST = {{\nkdc = {}", silent.local_addr().unwrap());
    process::write(&kdc.path("krb5.conf"), realm.replace("TEST = {", &first));
    let balancer =
        start(&kdc, conf.set("health_check_user", "postgres").set("health_check_period", "1"), TRUST);
    balancer.wait_roles();
    cluster.primary().stop();
    wait::until("a promotion", wait::LIMIT * 3, || {
        (1..3).find(|node| cluster.on_node(*node, "postgres", "SELECT pg_is_in_recovery()") == "f")
    });
}

#[test]
fn server_must_answer_the_ticket() {
    let (kdc, listener) = (Kdc::start(), TcpListener::bind("127.0.0.1:0").unwrap());
    let port = listener.local_addr().unwrap().port().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // AuthenticationGSS, and AuthenticationOk.
            for code in [7, 0] {
                let _ = stream
                    .read(&mut [0; 8192])
                    .and_then(|_| stream.write_all(&[b'R', 0, 0, 0, 8, 0, 0, 0, code]));
            }
        }
    });
    let conf = conf(&kdc, shared())
        .without_node(1)
        .without_node(2)
        .set("backend_port0", &port)
        .set("backend_sslmode0", "disable");
    start(&kdc, conf, TRUST).wait_log("authentication message out of order");
}

#[test]
fn doctor_checks_keytab_kdc_and_clock() {
    let expect = |found: String, text: &str| assert!(found.contains(text), "{found}");
    let mut kdc = Kdc::start();
    let good = conf(&kdc, shared());
    let found = doctor(&kdc, good.clone());
    assert!(!found.is_empty() && !found.contains("KDC") && !found.contains("keyfile"), "{found}");
    expect(
        doctor(&kdc, good.clone().set("krb_server_keyfile", "missing")),
        "krb_server_keyfile: could not access",
    );
    kdc.export_new_key(SERVICE, "other");
    expect(doctor(&kdc, good.clone()), "service (krb_server_keyfile)");
    kdc.kill();
    expect(doctor(&kdc, good), "(backend_krb_keyfile): Cannot contact any KDC");

    let kdc = Kdc::start_in_the_past();
    expect(doctor(&kdc, conf(&kdc, shared())), "KDC differ by 2880 min");
    // Its tickets have expired yesterday.
    assert_refused(log_in_as(&kdc, "ann", &start(&kdc, conf(&kdc, shared()), BY_MAP), "alice"), REFUSED);
}
