//! TLS to clients and to servers, tested with psql, real servers and raw sockets.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use openssl::ssl::{SslConnector, SslMethod, SslVerifyMode, SslVersion};

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::{Authority, CertifiedKey};
use crate::harness::process::quoted;
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, Cluster, crashes, process, shared, shared_with_tls, wait};

const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

fn with_tls(conf: Conf, pair: &CertifiedKey) -> Conf {
    conf.set("ssl", "on").set("ssl_cert", &quoted(&pair.cert)).set("ssl_key", &quoted(&pair.key))
}

struct Site {
    authority: Authority,
    pair: CertifiedKey,
    balancer: Balancer,
}

impl Site {
    fn start(change: impl FnOnce(Conf, &Authority) -> Conf) -> Site {
        let authority = Authority::new();
        let pair = authority.sign("server", "localhost", "DNS:localhost,IP:127.0.0.1");
        let balancer = Balancer::start(change(with_tls(Conf::of(shared()), &pair), &authority));
        Site { authority, pair, balancer }
    }

    fn s_client(&self, arguments: &[&str], ticket: &str) -> Child {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-starttls", "postgres", "-tls1_2", "-connect"]);
        command.arg(format!("127.0.0.1:{}", self.balancer.port)).args(arguments);
        command.arg(ticket).arg(self.authority.path("ticket"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    }

    /// Starts a TLS session that stays open, and saves its ticket.
    fn begins_session(&self, arguments: &[&str]) -> OpenTlsSession {
        let child = self.s_client(arguments, "-sess_out");
        let ticket = self.authority.path("ticket");
        wait::until_true("a ticket", || std::fs::metadata(&ticket).is_ok_and(|about| about.len() > 0));
        OpenTlsSession(child)
    }

    /// Returns the output of `openssl s_client` for a session that is started with the saved ticket.
    fn resumes_session(&self, arguments: &[&str]) -> String {
        let ran = self.s_client(arguments, "-sess_in").wait_with_output().unwrap();
        String::from_utf8_lossy(&ran.stdout).into_owned()
    }

    /// Runs psql with additional connection settings.
    fn psql(&self, settings: &str, sql: &str) -> CommandOutput {
        let port = self.balancer.port;
        let conninfo =
            format!("host=localhost hostaddr=127.0.0.1 port={port} user=postgres dbname=postgres {settings}");
        let mut command = Command::new(tools::pg_bin().join("psql"));
        tools::run(command.args(["-X", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", &conninfo, "-c", sql]))
    }
}

struct OpenTlsSession(Child);

impl OpenTlsSession {
    fn end(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn psql_connects_with_and_without_tls() {
    let site = Site::start(|conf, _| conf);
    let ca = site.authority.cert();
    let verified = format!("sslmode=verify-full sslrootcert={}", ca.display());
    for settings in ["sslmode=require", "sslmode=disable", "sslmode=prefer", verified.as_str()] {
        let ran = site.psql(settings, "SELECT 'in'").succeeded();
        assert_eq!(ran.out, "in\n", "{settings}");
    }
    for (version, max) in [("TLSv1.2", "TLSv1.2"), ("TLSv1.3", "TLSv1.3")] {
        let settings = format!("{verified} ssl_max_protocol_version={max}");
        let ran = site.psql(&settings, "\\conninfo").succeeded();
        assert!(ran.out.contains(version), "{}", ran.out);
    }
    let stranger = Authority::new();
    let ran = site.psql(&format!("sslmode=verify-ca sslrootcert={}", stranger.cert().display()), "SELECT 1");
    assert!(!ran.ok && ran.err.contains("certificate verify failed"), "{}", ran.err);
}

/// The system's OpenSSL configuration disables old versions, so the test's client overrides it.
#[test]
fn old_tls_versions_must_be_enabled() {
    let handshake = |balancer: &Balancer| {
        let (socket, answer) = send_ssl_request(balancer, b"");
        assert_eq!(answer, b"S");
        let mut builder = SslConnector::builder(SslMethod::tls_client()).unwrap();
        builder.set_verify(SslVerifyMode::NONE);
        builder.set_security_level(0);
        builder.set_cipher_list("ALL:@SECLEVEL=0").unwrap();
        builder.set_min_proto_version(Some(SslVersion::TLS1)).unwrap();
        builder.set_max_proto_version(Some(SslVersion::TLS1_1)).unwrap();
        builder.build().connect("localhost", socket).map(|stream| stream.ssl().version_str())
    };
    let start = |min: &str| {
        let ciphers = "'ALL:@SECLEVEL=0'";
        Site::start(|conf, _| conf.set("ssl_ciphers", ciphers).set("ssl_min_protocol_version", min))
    };
    let refusal = handshake(&start("'TLSv1.2'").balancer).unwrap_err().to_string();
    assert!(refusal.contains("alert protocol version"), "{refusal}");
    assert_eq!(handshake(&start("'TLSv1'").balancer).unwrap(), "TLSv1.1");
}

#[test]
fn large_values_arrive_unchanged_in_both_directions() {
    let site = Site::start(|conf, _| conf);
    let sql = "SELECT string_agg(i::text, ',') FROM generate_series(1, 2000000) i";
    let direct = shared().on_primary("postgres", &format!("SELECT md5(({sql}))"));
    let ran = site.psql("sslmode=require", sql).succeeded();
    let text = ran.out.trim_end();
    assert_eq!(text.len(), 14_888_895);
    // In the other direction.
    let database = shared().database("tls");
    shared().prepare(&database, "CREATE TABLE t (a text)");
    let dir = process::server_dir("bulk");
    let file = dir.path().join("data");
    process::write(&file, format!("{text}\n"));
    let conninfo = format!("sslmode=require dbname={database}");
    site.psql(&conninfo, &format!("\\copy t FROM {}", file.display())).succeeded();
    assert_eq!(shared().on_primary(&database, "SELECT md5(a) FROM t"), direct);
}

/// Connects and sends an SSLRequest followed by the bytes in `behind`. Returns the connection and the
/// response.
fn send_ssl_request(balancer: &Balancer, behind: &[u8]) -> (TcpStream, Vec<u8>) {
    let mut socket = TcpStream::connect(("127.0.0.1", balancer.port)).unwrap();
    socket.set_read_timeout(Some(wait::LIMIT)).unwrap();
    socket.write_all(&[&SSL_REQUEST, behind].concat()).unwrap();
    let mut answer = vec![0; 1024];
    let length = socket.read(&mut answer).unwrap();
    answer.truncate(length);
    (socket, answer)
}

fn start_up() -> Vec<u8> {
    let body = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";
    [&(body.len() as u32 + 4).to_be_bytes()[..], body].concat()
}

#[test]
fn unencrypted_bytes_after_an_ssl_request_are_rejected() {
    let site = Site::start(|conf, _| conf);
    let (_socket, answer) = send_ssl_request(&site.balancer, &start_up());
    let text = String::from_utf8_lossy(&answer).into_owned();
    assert!(text.starts_with('E') && text.contains("received unencrypted data after SSL request"), "{text}");
    assert!(text.contains("08P01"), "{text}");
}

#[test]
fn unfinished_handshake_times_out_without_delaying_others() {
    let site = Site::start(|conf, _| conf.set("authentication_timeout", "2"));
    let (mut silent, answer) = send_ssl_request(&site.balancer, b"");
    assert_eq!(answer, b"S");
    let (mut garbage, answer) = send_ssl_request(&site.balancer, b"");
    assert_eq!(answer, b"S");
    garbage.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut rest = Vec::new();
    // An alert may come first; a reset also ends the connection.
    let _ = garbage.read_to_end(&mut rest);
    assert!(rest.len() < 64, "{rest:?}");
    site.psql("sslmode=require", "SELECT 1").succeeded();
    let _ = silent.read_to_end(&mut rest);
    assert!(rest.len() < 64, "data was sent without encryption: {rest:?}");
}

fn connector(alpn: Option<&[u8]>) -> SslConnector {
    let mut builder = SslConnector::builder(SslMethod::tls_client()).unwrap();
    builder.set_verify(SslVerifyMode::NONE);
    if let Some(alpn) = alpn {
        builder.set_alpn_protos(alpn).unwrap();
    }
    builder.build()
}

#[test]
fn direct_tls_handshake_requires_alpn() {
    let site = Site::start(|conf, _| conf);
    for (alpn, in_) in [(Some(&b"\x0apostgresql"[..]), true), (None, false)] {
        let socket = TcpStream::connect(("127.0.0.1", site.balancer.port)).unwrap();
        socket.set_read_timeout(Some(wait::LIMIT)).unwrap();
        let mut stream = connector(alpn).connect("localhost", socket).unwrap();
        let _ = stream.write_all(&start_up());
        let mut answer = vec![0; 8192];
        let length = stream.read(&mut answer).unwrap();
        let kind = char::from(answer[0]);
        let text = String::from_utf8_lossy(&answer[..length]).into_owned();
        assert_eq!(kind, if in_ { 'R' } else { 'E' }, "{text}");
        assert_eq!(text.contains("without ALPN"), !in_, "{text}");
    }
    // A handshake for another protocol fails.
    let socket = TcpStream::connect(("127.0.0.1", site.balancer.port)).unwrap();
    let refusal = connector(Some(b"\x08http/1.1")).connect("localhost", socket).unwrap_err().to_string();
    assert!(refusal.contains("SSL alert number 120"), "no_application_protocol is missing in {refusal}");
}

#[test]
fn request_before_close_notify_is_answered() {
    let site = Site::start(|conf, _| conf);
    let socket = TcpStream::connect(("127.0.0.1", site.balancer.port)).unwrap();
    socket.set_read_timeout(Some(wait::LIMIT)).unwrap();
    let mut stream = connector(Some(b"\x0apostgresql")).connect("localhost", socket).unwrap();
    stream.write_all(&start_up()).unwrap();
    let mut greeting = Vec::new();
    while !greeting.ends_with(b"Z\0\0\0\x05I") {
        let mut part = [0; 8192];
        let length = stream.read(&mut part).unwrap();
        assert!(length > 0, "{:?}", String::from_utf8_lossy(&greeting));
        greeting.extend_from_slice(&part[..length]);
    }
    let text = b"SELECT pg_sleep(0.1), 'answered'\0";
    let mut query = vec![b'Q', 0, 0, 0, text.len() as u8 + 4];
    query.extend_from_slice(text);
    stream.write_all(&query).unwrap();
    stream.shutdown().unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    assert!(String::from_utf8_lossy(&answer).contains("answered"));
}

/// A client can resume its TLS session in any worker, without a full handshake.
#[test]
fn tls_session_is_resumed_in_another_process() {
    let site = Site::start(|conf, _| conf.set("num_init_children", "3").set("sessions_per_child", "1"));
    let first = site.begins_session(&[]);
    // The first worker is busy with the first client, so another one gets this connection.
    assert!(site.resumes_session(&[]).contains("\nReused, TLSv1.2"));
    first.end();
}

/// A resumed session presents no certificate again, so it must not outlast a change of the files.
#[test]
fn session_is_not_resumed_after_certificate_revocation() {
    let site = Site::start(|conf, authority| {
        let crl = authority.revoke(&[]);
        let conf = conf.set("num_init_children", "1");
        conf.set("ssl_ca_cert", &quoted(&authority.cert())).set("ssl_crl_file", &quoted(&crl))
    });
    let client = site.authority.sign("client", "postgres", "DNS:client");
    let files = ["-cert", client.cert.to_str().unwrap(), "-key", client.key.to_str().unwrap()];
    site.begins_session(&files).end();
    assert!(site.resumes_session(&files).contains("\nReused, TLSv1.2"));
    site.authority.revoke(&[&client]);
    site.balancer.reload();
    let settings =
        format!("sslmode=require sslcert={} sslkey={}", client.cert.display(), client.key.display());
    wait::until_true("the new list", || !site.psql(&settings, "SELECT 1").ok);
    assert!(!site.resumes_session(&files).contains("\nReused"));
}

/// Without TLS, passwords would be readable on the network, so invalid files must not switch it off.
#[test]
fn new_worker_keeps_tls_and_rules_if_files_are_invalid() {
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("num_init_children", "1");
    let rules = "hostssl all alice 127.0.0.1/32 trust\nhost all postgres 127.0.0.1/32 trust\n";
    let balancer = Balancer::start_with(with_tls(conf, &pair), &[("pool_hba.conf", rules)]);
    let settings = format!("user=alice sslmode=verify-full sslrootcert={}", authority.cert().display());
    let site = Site { authority, pair, balancer };
    site.psql(&settings, "SELECT 1").succeeded();
    process::write(&site.pair.cert, "no certificate");
    process::write(&site.balancer.dir.path().join("pool_hba.conf"), "no rules");
    site.balancer.reload();
    site.balancer.wait_log("the old certificates stay in force: ssl_cert: ");
    site.balancer.wait_log("the old rules of pool_hba.conf stay in force: ");
    let worker = site.balancer.worker_of(&Client::connect(&site.balancer.target("postgres")));
    crashes::kill(worker);
    wait::until_true("the worker to be gone", || !site.balancer.children().contains(&worker));
    site.psql(&settings, "SELECT 1").succeeded();
    assert!(!site.psql("user=alice sslmode=disable", "SELECT 1").ok);
}

#[test]
fn revoked_and_foreign_client_certificates_are_rejected() {
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let [good, bad] = ["good", "bad"].map(|name| authority.sign(name, "postgres", "DNS:client"));
    let stranger = Authority::new();
    let strange = stranger.sign("strange", "postgres", "DNS:client");
    let crl = authority.revoke(&[&bad]);
    let conf = with_tls(Conf::of(shared()), &pair)
        .set("ssl_ca_cert", &quoted(&authority.cert()))
        .set("ssl_crl_file", &quoted(&crl));
    let balancer = Balancer::start(conf);
    let site = Site { authority, pair, balancer };
    site.psql("sslmode=require", "SELECT 'without'").succeeded();
    for (client, says) in [(&good, None), (&bad, Some("revoked")), (&strange, Some("unknown ca"))] {
        let files = format!("sslcert={} sslkey={}", client.cert.display(), client.key.display());
        let ran = site.psql(&format!("sslmode=require {files}"), "SELECT 1");
        assert_eq!(ran.ok, says.is_none(), "{}", ran.err);
        assert!(says.is_none_or(|says| ran.err.contains(says)), "{}", ran.err);
    }
}

#[test]
fn encrypted_key_is_opened_with_ssl_passphrase_command() {
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let locked = authority.encrypted_key(&pair, "a passphrase");
    let conf = |command: &str| {
        with_tls(Conf::of(shared()), &pair)
            .set("ssl_key", &quoted(&locked))
            .set("ssl_passphrase_command", &format!("'{command}'"))
    };
    let balancer = Balancer::start(conf("echo a passphrase"));
    let ran = tools::run(
        tools::psql(&balancer.target("postgres")).args(["-c", "SELECT 1"]).env("PGSSLMODE", "require"),
    );
    ran.succeeded();
    for (command, says) in [
        ("echo wrong", "ssl_key: "),
        ("exit 3", "ssl_passphrase_command: the command failed"),
        ("", "must be set, because the private key is encrypted"),
    ] {
        refuses_to_start(conf(command), says);
    }
}

fn refuses_to_start(conf: Conf, says: &str) {
    let balancer = Balancer::prepare(crate::harness::balancer::Program::under_test(), conf);
    let ran = tools::run(&mut balancer.command(&["-n"]));
    assert!(!ran.ok && ran.err.contains(says), "{says}: {}", ran.err);
}

#[test]
fn unusable_files_are_reported_at_startup() {
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let other = authority.sign("other", "other", "DNS:other");
    let open = authority.sign("open", "open", "DNS:open");
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(&open.key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let good = || with_tls(Conf::of(shared()), &pair);
    // TLS only for connections to servers.
    let for_servers = Balancer::start(good().set("ssl_cert", "''"));
    assert_eq!(Client::connect(&for_servers.target("postgres")).query_value("SELECT 1"), "1");
    refuses_to_start(good().set("ssl_cert", "'/nowhere'"), "ssl_cert: /nowhere: ");
    refuses_to_start(good().set("ssl_key", &quoted(&other.key)), "ssl_key: ");
    let leaky = with_tls(Conf::of(shared()), &open);
    refuses_to_start(leaky, "has group or world access");
    refuses_to_start(good().set("ssl_ca_cert", "'/nowhere'"), "ssl_ca_cert: /nowhere: ");
    refuses_to_start(good().set("ssl_crl_file", "'/nowhere'"), "ssl_crl_file: /nowhere: ");
    refuses_to_start(good().set("ssl_ciphers", "'nonsense'"), "ssl_ciphers: \"nonsense\" cannot be used");
    refuses_to_start(
        good().set("ssl_ecdh_curve", "'nonsense'"),
        "ssl_ecdh_curve: \"nonsense\" cannot be used",
    );
    refuses_to_start(good().set("ssl_dh_params_file", "'/nowhere'"), "ssl_dh_params_file: /nowhere: ");
    refuses_to_start(Conf::of(shared()).set("backend_sslmode0", "verify-ca"), "ssl_ca_cert_dir must be set");
}

#[test]
fn hba_rules_distinguish_tls_connections() {
    let rules =
        "hostssl all all 127.0.0.1/32 trust\nhostnossl all all 127.0.0.1/32 reject\nlocal all all trust\n";
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let conf = with_tls(Conf::of(shared()).set("enable_pool_hba", "on"), &pair);
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules)]);
    let site = Site { authority, pair, balancer };
    site.psql("sslmode=require", "SELECT 1").succeeded();
    let ran = site.psql("sslmode=disable", "SELECT 1");
    assert!(!ran.ok && ran.err.contains("SSL off"), "{}", ran.err);
}

/// A cluster with TLS enabled on all nodes.
struct TlsCluster {
    cluster: Cluster,
    authority: Authority,
}

impl TlsCluster {
    fn new() -> TlsCluster {
        let (cluster, authority) = (Cluster::private(), Authority::new());
        authority.secure(&cluster);
        TlsCluster { cluster, authority }
    }

    /// Puts these rules before the others in the pg_hba.conf of every node.
    fn rules(&self, rules: &str) {
        for node in std::iter::once(self.cluster.primary()).chain(self.cluster.standbys()) {
            let mut client = Client::connect(&self.cluster.target(node.id, "postgres"));
            let file = client.query("SHOW hba_file").value().unwrap();
            let text = std::fs::read_to_string(&file).unwrap();
            let marker = "# of the test\n";
            let before = text.split_once(marker).map_or(text.as_str(), |(_, before)| before);
            process::write(std::path::Path::new(&file), format!("{rules}{marker}{before}"));
            client.query("SELECT pg_reload_conf()").succeeded();
        }
    }

    /// Returns the TLS state of a session at its node, or the error if there is no session.
    fn session_tls_state(&self, conf: Conf) -> Result<String, String> {
        let balancer = Balancer::start_unready(conf);
        let sql =
            "SELECT ssl::text || ' ' || coalesce(version, '-') FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        let ran = tools::run(tools::psql(&balancer.target("postgres")).args(["-c", sql]));
        if ran.ok { Ok(ran.out.trim().to_owned()) } else { Err(ran.err + &balancer.log()) }
    }

    fn conf(&self) -> Conf {
        let mut conf = Conf::of(&self.cluster);
        for node in 0..3 {
            conf = conf.set(&format!("backend_hostname{node}"), "'localhost'");
        }
        conf
    }

    fn each(&self, conf: Conf, mode: &str) -> Conf {
        (0..3).fold(conf, |conf, node| conf.set(&format!("backend_sslmode{node}"), mode))
    }
}

#[test]
fn only_a_file_of_pgpool_with_ssl_off_begins_without_tls() {
    let drop_in = || Conf::drop_in(shared_with_tls()).set("num_init_children", "2");
    for (conf, expected) in [
        (drop_in(), "f"),
        (drop_in().set("ssl", "on"), "t"),
        (drop_in().set("backend_sslmode", "prefer"), "t"),
        (Conf::of(shared_with_tls()), "t"),
    ] {
        let balancer = Balancer::start(conf);
        let sql = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        assert_eq!(Client::connect(&balancer.target("postgres")).query_value(sql), expected);
    }
}

#[test]
fn server_without_tls_is_an_error_with_mode_require() {
    let conf = || Conf::of(shared());
    let all =
        |conf: Conf, mode: &str| (0..3).fold(conf, |conf, n| conf.set(&format!("backend_sslmode{n}"), mode));
    let door_of = |conf: Conf| Balancer::start_unready(conf);
    let balancer = door_of(all(conf(), "prefer"));
    tools::run(tools::psql(&balancer.target("postgres")).args(["-c", "SELECT 1"])).succeeded();
    let balancer = door_of(all(conf(), "require"));
    let ran = tools::run(tools::psql(&balancer.target("postgres")).args(["-c", "SELECT 1"]));
    assert!(!ran.ok && ran.err.contains("does not support TLS"), "{}", ran.err);
}

#[test]
fn backend_require_auth_limits_sessions_and_checks() {
    let conf = Conf::of(shared())
        // A second worker could get the reload later.
        .set("num_init_children", "1")
        .set("enable_pool_hba", "on")
        .set("pool_passwd", "'pool_passwd'")
        .set("backend_require_auth", "'none,scram-sha-256'")
        .set("health_check_period", "1")
        .set("health_check_user", "'password_user'");
    let passwords =
        ["scram", "md5", "password"].map(|kind| format!("{kind}_user:TEXT{kind}_user_secret\n")).concat();
    let files = [("pool_hba.conf", "host all all all trust\n"), ("pool_passwd", &passwords)];
    let mut balancer = Balancer::start_with(conf, &files);
    let refusal = |method| format!("\"{method}\", which backend_require_auth does not allow");
    balancer.wait_log(&refusal("password"));
    let target = balancer.target("postgres");
    let run = |user: &str| tools::run(tools::psql(&target.with_user(user)).args(["-c", "SELECT 1"]));
    run("scram_user").succeeded();
    for method in ["password", "md5"] {
        let ran = run(&format!("{method}_user"));
        assert!(ran.err.contains(&refusal(method)), "{}", ran.err);
    }
    balancer.rewrite(|conf| conf.set("backend_require_auth", "'!none'").set("sr_check_user", "'scram_user'"));
    balancer.reload();
    wait::until_true("the new rule", || run("md5_user").ok);
    assert!(run("alice").err.contains(&refusal("none")));
}

#[test]
fn rest_api_and_bctl_use_https() {
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    // `ssl` and `rest_api_ssl` are independent: database clients do not use TLS here.
    let conf = with_tls(Conf::of(shared()), &pair).set("ssl", "off");
    let conf = conf.set("rest_api_enabled", "on").set("rest_api_ssl", "on");
    let mut balancer = Balancer::start(conf);
    let port = balancer.rest_port().to_string();
    let url = format!("https://localhost:{port}/api/v1/status");
    let curl = |url: &str, authority: &Authority| {
        tools::run(Command::new("curl").args(["-sS", "--cacert"]).arg(authority.cert()).arg(url))
    };
    let ran = curl(&url, &authority).succeeded();
    assert!(ran.out.contains("\"status\":\"running\""), "{}", ran.out);
    let strangers = Authority::new();
    let stranger = strangers.cert();
    assert!(curl(&url, &strangers).err.contains("certificate"));
    assert!(curl(&url.replace("https", "http"), &authority).out.contains("\"status\":426"));

    let bctl = |arguments: &[&str]| {
        let home = process::server_dir("home");
        let mut command = Command::new(tools::own_tool("bctl"));
        tools::run(command.args(["-H", "localhost", "-p", &port]).args(arguments).env("HOME", home.path()))
    };
    let ca = authority.cert();
    let ran = bctl(&["--cacert", ca.to_str().unwrap(), "status"]).succeeded();
    assert!(ran.out.contains("Status: running"), "{}", ran.out);
    for (arguments, says) in [
        (vec!["--cacert", stranger.to_str().unwrap(), "status"], "certificate verify failed"),
        (vec!["--tls", "status"], "certificate verify failed"),
        (vec!["--cacert", "/nowhere", "status"], "cacert /nowhere"),
    ] {
        let ran = bctl(&arguments);
        assert!(!ran.ok && ran.err.contains(says), "{arguments:?}: {}", ran.err);
    }

    // A reload applies the new certificate.
    let pair = strangers.sign("server", "localhost", "DNS:localhost");
    balancer.rewrite(|conf| conf.set("ssl_cert", &quoted(&pair.cert)).set("ssl_key", &quoted(&pair.key)));
    balancer.reload();
    wait::until_true("the new certificate", || curl(&url, &strangers).ok);
}

const SCRAM_USER: &str = "user=scram_user password=scram_user_secret";

#[test]
fn scram_channel_binding_works_with_clients() {
    let rules = "host all scram_user 127.0.0.1/32 scram-sha-256\nhost all postgres 127.0.0.1/32 trust\n";
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let passwords = "scram_user:TEXTscram_user_secret\n";
    let files = [("pool_hba.conf", rules), ("pool_passwd", passwords)];
    let balancer = Balancer::start_with(with_tls(conf, &pair), &files);
    let site = Site { authority, pair, balancer };
    for binding in ["require", "prefer", "disable"] {
        let settings = format!("sslmode=require channel_binding={binding} {SCRAM_USER}");
        assert_eq!(site.psql(&settings, "SELECT current_user").succeeded().out, "scram_user\n", "{binding}");
    }
    let ran = site.psql(&format!("sslmode=disable channel_binding=require {SCRAM_USER}"), "SELECT 1");
    assert!(!ran.ok, "channel binding requires TLS");
    let wrong = "sslmode=require channel_binding=require user=scram_user password=wrong";
    let ran = site.psql(wrong, "SELECT 1");
    assert!(!ran.ok && ran.err.contains("password authentication failed"), "{}", ran.err);
}

#[test]
fn ident_map_assigns_certificates_to_users() {
    let rules = "hostssl all all 127.0.0.1/32 cert map=staff\n";
    let map = "staff Ann postgres\nstaff /^(.*)@example\\.com$ \\1\nother postgres postgres\n";
    let authority = Authority::new();
    let pair = authority.sign("server", "localhost", "DNS:localhost");
    let names = ["Ann", "postgres@example.com", "postgres", "somebody@example.com"];
    let pairs = names.map(|name| authority.sign(name, name, "DNS:client"));
    let conf = with_tls(Conf::of(shared()).set("enable_pool_hba", "on"), &pair)
        .set("ssl_ca_cert", &quoted(&authority.cert()));
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules), ("pool_ident.conf", map)]);
    let site = Site { authority, pair, balancer };
    for (name, own) in names.iter().zip(&pairs) {
        let ran = site.psql(
            &format!("sslmode=require sslcert={} sslkey={}", own.cert.display(), own.key.display()),
            "SELECT 'in'",
        );
        let comes_in = matches!(*name, "Ann" | "postgres@example.com");
        assert_eq!((ran.ok, ran.out == "in\n"), (comes_in, comes_in), "{name}: {}", ran.err);
    }
    site.balancer
        .wait_log("the certificate is for \"postgres\", which map \"staff\" does not allow for this user");
    // An invalid map changes nothing.
    std::fs::write(site.balancer.dir.path().join("pool_ident.conf"), "staff /( postgres\n").unwrap();
    site.balancer.reload();
    site.balancer.wait_log("pool_ident.conf:1: invalid regular expression");
}

mod hosts {
    use super::*;

    #[test]
    fn server_connections_follow_backend_sslmode() {
        let secured = TlsCluster::new();
        let ca = quoted(&secured.authority.cert());
        let on = Ok("true TLSv1.3".to_owned());
        let off = Ok("false -".to_owned());
        let conf = || secured.conf();
        // With `ssl = off` the default mode reads no files.
        assert_eq!(secured.session_tls_state(conf().set("ssl_ca_cert", "'missing.crt'")), on);
        // The servers need TLS 1.2, so the handshake fails.
        let old =
            conf().set("ssl_min_protocol_version", "'TLSv1.1'").set("ssl_max_protocol_version", "'TLSv1.1'");
        assert_eq!(secured.session_tls_state(secured.each(old, "prefer")), off);
        for mode in ["prefer", "require"] {
            assert_eq!(secured.session_tls_state(secured.each(conf(), mode)), on, "{mode}");
        }
        for mode in ["disable", "allow"] {
            assert_eq!(secured.session_tls_state(secured.each(conf(), mode)), off, "{mode}");
        }
        for mode in ["verify-ca", "verify-full"] {
            assert_eq!(
                secured.session_tls_state(secured.each(conf().set("ssl_ca_cert", &ca), mode)),
                on,
                "{mode}"
            );
        }
        // A certificate of an unknown authority, and one for another host.
        let strangers = Authority::new();
        let stranger = quoted(&strangers.cert());
        let seen = secured.session_tls_state(secured.each(conf().set("ssl_ca_cert", &stranger), "verify-ca"));
        assert!(seen.as_ref().is_err_and(|text| text.contains("certificate verify failed")), "{seen:?}");
        for (servers, clients, works) in [(&ca, &stranger, true), (&stranger, &ca, false)] {
            let conf = conf().set("backend_sslrootcert", servers).set("ssl_ca_cert", clients);
            assert_eq!(secured.session_tls_state(secured.each(conf, "verify-ca")).is_ok(), works);
        }
        let by_number = (0..3).fold(conf().set("ssl_ca_cert", &ca), |conf, node| {
            conf.set(&format!("backend_hostname{node}"), "'127.0.0.1'")
        });
        let seen = secured.session_tls_state(secured.each(by_number, "verify-full"));
        assert!(seen.as_ref().is_err_and(|text| text.contains("IP address mismatch")), "{seen:?}");
        // A server may require TLS although the mode prefers none, and the other way round. The checks of the
        // nodes must use the same mode, or no primary would be found.
        secured.rules("hostssl all postgres all reject\n");
        assert_eq!(secured.session_tls_state(secured.each(conf(), "prefer")), off);
        Balancer::start(secured.each(conf(), "prefer"));
        secured.rules("hostnossl all postgres all reject\n");
        let tls_only = Client::try_connect(&secured.cluster.target(0, "postgres"), &[]);
        assert_eq!(tls_only.err().unwrap().code, "28000", "the rule holds");
        assert_eq!(secured.session_tls_state(secured.each(conf(), "allow")), on);
        Balancer::start(secured.each(conf(), "allow"));
        let drop_in = Conf::drop_in(&secured.cluster).set("ssl_ca_cert", "'missing.crt'");
        assert_eq!(secured.session_tls_state(drop_in), on);
    }

    #[test]
    fn cancel_request_to_a_server_uses_tls() {
        let secured = TlsCluster::new();
        // The server accepts unencrypted cancel requests whatever its rules say, so a proxy records the
        // connections.
        let tap = RecordingProxy::start(&secured.cluster.target(0, "postgres"));
        let conf = secured.conf().set("backend_port0", &tap.target().port.to_string());
        let balancer = Balancer::start(secured.each(conf.weights([1, 0, 0]), "require"));
        let target = balancer.target("postgres");
        let mut client = Client::connect(&target);
        client.simple("SELECT pg_sleep(60)").send();
        let mut other = Client::connect(&target);
        wait::until_true("the statement to run", || {
            let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
            other.query(&format!("/*NO LOAD BALANCE*/ {sql}")).value().as_deref() != Some("0")
        });
        client.cancel();
        assert_eq!(
            client.read_until_ready().error().map(|error| error.code.clone()).as_deref(),
            Some("57014")
        );
        let begun = tap.first_packets();
        assert!(begun.len() > 2 && begun.iter().all(|bytes| *bytes == SSL_REQUEST), "{begun:x?}");
    }

    /// The server rejects a channel binding to any certificate but its own.
    #[test]
    fn scram_channel_binding_works_with_servers() {
        let secured = TlsCluster::new();
        secured.rules("hostssl all scram_user all scram-sha-256\n");
        let rules = "host all all 127.0.0.1/32 trust\n";
        let conf = secured.each(secured.conf(), "require");
        let conf = conf.set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
        let passwords = "scram_user:TEXTscram_user_secret\n";
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules), ("pool_passwd", passwords)]);
        let target = balancer.target("postgres").with_user("scram_user");
        assert_eq!(Client::connect(&target).query_value("SELECT current_user"), "scram_user");
    }
}

mod interop {
    use super::*;

    #[test]
    fn a_cancel_request_over_tls_reaches_its_statement() {
        let site = Site::start(|conf, _| conf);
        let ran =
            tools::run(&mut tools::python(&site.balancer.target("postgres"), "tls_cancel.py")).succeeded();
        assert_eq!(ran.out, "cancelled\n");
    }

    #[test]
    fn reload_applies_new_certificate_and_keeps_sessions() {
        let mut site = Site::start(|conf, _| conf);
        let mut old = tools::python(&site.balancer.target("postgres"), "tls_stays.py");
        let mut old = old.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut ask = |number: &str| {
            old.stdin.as_mut().unwrap().write_all(format!("{number}\n").as_bytes()).unwrap();
            let mut answer = [0; 2];
            old.stdout.as_mut().unwrap().read_exact(&mut answer).unwrap();
            assert_eq!(answer, [number.as_bytes(), b"\n"].concat()[..]);
        };
        ask("1");

        let stranger = Authority::new();
        let pair = stranger.sign("server", "localhost", "DNS:localhost");
        let settings = format!("sslmode=verify-full sslrootcert={}", stranger.cert().display());
        assert!(!site.psql(&settings, "SELECT 1").ok);
        site.balancer
            .rewrite(|conf| conf.set("ssl_cert", &quoted(&pair.cert)).set("ssl_key", &quoted(&pair.key)));
        site.balancer.reload();
        wait::until_true("the new certificate", || site.psql(&settings, "SELECT 1").ok);

        // Files that cannot be used change nothing.
        site.balancer.rewrite(|conf| conf.set("ssl_key", &quoted(&site.pair.key)));
        site.balancer.reload();
        site.balancer.wait_log("the old certificates stay in force: ssl_key: ");
        site.psql(&settings, "SELECT 1").succeeded();

        ask("2");
        old.kill().unwrap();
        old.wait().unwrap();
    }

    #[test]
    fn client_certificate_authenticates_the_named_user() {
        for program in [Program::under_test(), Program::Pgpool("/usr/sbin/pgpool".into())] {
            let is_pgpool = matches!(program, Program::Pgpool(_));
            let rules = "hostssl all all 127.0.0.1/32 cert\nlocal all all trust\n";
            let authority = Authority::new();
            let pair = authority.sign("server", "localhost", "DNS:localhost");
            let [own, other] = ["postgres", "somebody"].map(|name| authority.sign(name, name, "DNS:client"));
            let conf = with_tls(Conf::of(shared()).set("enable_pool_hba", "on"), &pair)
                .set("ssl_ca_cert", &quoted(&authority.cert()));
            let balancer = Balancer::start_program(program, conf, &[("pool_hba.conf", rules)]);
            let site = Site { authority, pair, balancer };
            let with = |pair: &CertifiedKey| {
                site.psql(
                    &format!("sslmode=require sslcert={} sslkey={}", pair.cert.display(), pair.key.display()),
                    "SELECT 'in'",
                )
            };
            assert_eq!(with(&own).succeeded().out, "in\n");
            let refused = [with(&other), site.psql("sslmode=require", "SELECT 1")];
            assert!(refused.iter().all(|ran| !ran.ok), "{refused:?}");
            // Monitoring waits for these messages of pgpool-II.
            let message = "LOG:  SSL certificate authentication for user \"postgres\"";
            site.balancer.wait_log(&format!("{message} with Pgpool-II is successful\n"));
            site.balancer.wait_log(&format!("{message} failed\n"));
            if !is_pgpool {
                let text = "certificate authentication failed for user \"postgres\"";
                assert!(refused.iter().all(|ran| ran.err.contains(text)), "{refused:?}");
                site.balancer.wait_log("the certificate is for \"somebody\"");
                site.balancer.wait_log("connection has no verified client certificate");
            }
        }
    }
}
