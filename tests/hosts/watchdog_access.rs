//! Only peers that prove `wd_authkey` by TLS take part in the watchdog.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use base::tls::SharedKey;
use cluster::watchdog::packet::{Packet, kind};
use cluster::watchdog::{Heartbeat, PACKET_LENGTH};
use openssl::ssl::{Ssl, SslContext, SslFiletype, SslMethod};

use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::members::{leader, members};
use crate::harness::{Balancer, pcp, process, shared, tools, wait};

fn setting(member: &Balancer, name: &str) -> String {
    let text = std::fs::read_to_string(member.conf_path()).unwrap();
    text.lines().find_map(|line| line.strip_prefix(&format!("{name} = "))).unwrap().replace('\'', "")
}

fn address(member: &Balancer, port: &str) -> String {
    format!("localhost:{}", setting(member, port))
}

fn packet(kind: u8) -> Vec<u8> {
    Packet { kind, id: 0, data: Vec::new() }.bytes()
}

/// Sends a packet, and returns all that arrives until the connection ends.
fn answer_to(mut stream: TcpStream, kind: u8) -> Vec<u8> {
    stream.set_read_timeout(Some(wait::LIMIT)).unwrap();
    stream.write_all(&packet(kind)).unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    received
}

fn negotiated(mut stream: TcpStream) -> TcpStream {
    stream.write_all(&packet(kind::START_TLS)).unwrap();
    stream.read_exact(&mut [0; 9]).unwrap();
    stream
}

#[test]
fn member_talks_only_after_a_handshake_with_its_key() {
    let mut member = members(&Conf::of(shared()), 2, &[]).remove(0);
    member.start_prepared();
    let other = TcpListener::bind(address(&member, "wd_port1")).unwrap();
    assert_eq!(answer_to(other.accept().unwrap().0, kind::ASK_INFO), packet(kind::START_TLS));
    member.wait_log("closed a connection with member 1: it does not use TLS");

    let own = address(&member, "wd_port0");
    let connect = || TcpStream::connect(&own).unwrap();
    assert_eq!(answer_to(connect(), kind::ASK_INFO), b"");
    let is_accepted = |secret, receiver| {
        let ssl = SharedKey::derive(secret).unwrap().connect(receiver).unwrap();
        ssl.connect(negotiated(connect())).is_ok()
    };
    let _silent: Vec<TcpStream> = (0..70).map(|_| connect()).collect();
    assert!(is_accepted("secret", "watchdog member 0"));
    assert!(!is_accepted("other", "watchdog member 0"));
    assert!(!is_accepted("secret", "watchdog member 1"));

    member.rewrite(|conf| conf.set("wd_authkey", "'other'"));
    member.reload();
    wait::until_true("the new key", || is_accepted("other", "watchdog member 0"));
    assert!(!is_accepted("secret", "watchdog member 0"));
    let wd_cli = |key| {
        tools::run(
            Command::new(tools::own_tool("wd_cli")).arg("-f").arg(member.conf_path()).args(["-i", "-k", key]),
        )
        .ok
    };
    assert_eq!((wd_cli("other"), wd_cli("secret")), (true, false));
    let socket =
        format!("{}/.s.PGPOOLWD_CMD.{}", setting(&member, "wd_ipc_socket_dir"), setting(&member, "wd_port0"));
    assert_eq!(std::fs::metadata(socket).unwrap().permissions().mode() & 0o077, 0);
}

#[test]
fn certificate_does_not_replace_the_key() {
    let authority = Authority::new();
    let pair = authority.sign("member", "localhost", "DNS:localhost");
    let mut context = SslContext::builder(SslMethod::tls()).unwrap();
    context.set_certificate_chain_file(&pair.cert).unwrap();
    context.set_private_key_file(&pair.key, SslFiletype::PEM).unwrap();
    let context = context.build();
    let (key, keyless) = (SharedKey::derive("secret").unwrap(), || Ssl::new(&context).unwrap());
    for (client, server, reason) in [
        (key.connect("a").unwrap(), keyless(), "certificate verify failed"),
        (keyless(), key.accept("a").unwrap(), "alert handshake failure"),
    ] {
        let (near, far) = UnixStream::pair().unwrap();
        let server = std::thread::spawn(move || server.accept(far).is_ok());
        let error = client.connect(near).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(!server.join().unwrap());
    }
}

#[test]
fn repeated_heartbeat_does_not_revive_a_member() {
    let conf = Conf::of(shared()).set("wd_heartbeat_keepalive", "1").set("wd_heartbeat_deadtime", "2");
    let mut all = members(&conf, 2, &[]);
    // The heartbeats of member 1 go through this test.
    let relay = UdpSocket::bind("localhost:0").unwrap();
    relay.set_read_timeout(Some(wait::LIMIT)).unwrap();
    all[1].rewrite(|conf| conf.set("heartbeat_port0", &relay.local_addr().unwrap().port().to_string()));
    process::write(&all[0].dir.path().join(pcp::CONF.0), pcp::CONF.1);
    all.iter_mut().for_each(Balancer::start_prepared);
    leader(&all);
    let send = |packet: &[u8]| relay.send_to(packet, address(&all[0], "heartbeat_port0")).unwrap();
    let forward = || {
        let mut packet = [0; PACKET_LENGTH];
        relay.recv(&mut packet).unwrap();
        send(&packet);
        packet
    };
    let last = wait::until("a heartbeat", wait::LIMIT, || {
        let packet = forward();
        all[0].log_contains("lifecheck started").then_some(packet)
    });
    let is_lost = || pcp::tool(&all[0], "pcp_watchdog_info").succeeded().out.contains("LOST");
    wait::until_true("the loss", is_lost);
    send(&last);
    // wd_authkey signs no heartbeats. The warning also shows that the repetition was handled.
    let mut later = Heartbeat::read(&last, "").unwrap();
    later.sent += Duration::from_secs(60);
    send(&later.packet("secret"));
    all[0].wait_log("ignored heartbeat");
    assert!(is_lost());
    wait::until_true("its return", || {
        forward();
        !is_lost()
    });
}

#[test]
fn members_switch_to_tls_one_after_the_other() {
    let mut all = members(&Conf::of(shared()).set("wd_auth_method", "pgpool"), 2, &[]);
    all.iter().for_each(|member| process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1));
    all.iter_mut().for_each(Balancer::start_prepared);
    all[0].wait_log("wd_auth_method is pgpool: the watchdog needs a trusted network");
    let leading = leader(&all);
    for (id, node) in [(1 - leading, 1), (leading, 2)] {
        all[id].stop();
        all[id].rewrite(|conf| conf.set("wd_auth_method", "tls"));
        all[id].start_prepared();
        all[id].wait_log("lifecheck started");
        wait::until_true("a common decision", || pcp::tool(&all[id], &format!("pcp_detach_node {node}")).ok);
        wait::until_true("its effect", || {
            pcp::tool(&all[1 - id], &format!("pcp_node_info {node}")).out.contains(" down ")
        });
    }
}

#[test]
fn empty_key_is_reported_until_a_reload_sets_one() {
    let mut all = members(&Conf::of(shared()), 2, &[]);
    for member in &mut all {
        member.rewrite(|conf| conf.set("wd_authkey", "''"));
        member.start_prepared();
        member.wait_log("wd_authkey is empty: the watchdog needs a trusted network");
    }
    leader(&all);
    all[0].rewrite(|conf| conf.set("wd_auth_method", "tls"));
    all[0].reload();
    all[0].wait_log("wd_auth_method = tls needs wd_authkey");
    all[0].rewrite(|conf| conf.set("wd_authkey", "'secret'"));
    all[0].reload();
    all[1].wait_log("it asks for TLS, but wd_authkey is empty");
}

mod interop {
    use super::*;

    #[test]
    fn pgpool_is_a_member_only_with_its_method() {
        let mut all = members(&Conf::of(shared()).set("wd_heartbeat_keepalive", "1"), 2, &[1]);
        all[0].rewrite(|conf| conf.set("wd_auth_method", "auto"));
        all.iter_mut().for_each(Balancer::start_prepared);
        all[0].wait_log("set wd_auth_method = pgpool");
        assert!(!all[0].log_contains("new node joined"));
        all[0].rewrite(|conf| conf.set("wd_auth_method", "pgpool"));
        all[0].reload();
        all[1].wait_log("new node joined");
        all[0].wait_log("lifecheck started");
    }
}
