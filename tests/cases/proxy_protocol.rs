//! PROXY protocol: rules, limits and logs see the client behind a TCP balancer.

use crate::harness::balancer::Conf;
use crate::harness::client::{PROTOCOL_3_0, assert_closed};
use crate::harness::{Balancer, Client, shared, wait};

fn start(networks: &str, rule: &str, change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared()).set("proxy_protocol_networks", &format!("'{networks}'"));
    Balancer::start_with(
        change(conf.set("enable_pool_hba", "on").set("log_connections", "on")),
        &[("pool_hba.conf", rule)],
    )
}

/// Sends a header byte by byte.
fn open(balancer: &Balancer, header: &str) -> Client {
    let mut client = Client::open(&balancer.target("postgres"));
    header.bytes().for_each(|byte| client.send_raw(&[byte]));
    client
}

fn log_in(balancer: &Balancer, mut client: Client) -> Result<(), String> {
    client.send_startup(&balancer.target("postgres"), PROTOCOL_3_0, &[]).map_err(|error| error.message)
}

const HEADER: &str = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 5432\r\n";
const RULE: &str = "host all all 192.0.2.7/32 trust\n";

#[test]
fn application_name_gets_the_host_only_on_the_servers() {
    let balancer = start("127.0.0.0/8", RULE, |conf| {
        let conf = conf
            .set("application_name_add_host", "on")
            .set("app_name_redirect_preference_list", "'^shop$:primary'");
        conf.weights([0, 1, 1]).set("num_init_children", "1").set("default_pool_size", "1")
    });
    let clients = ["4711", "4712"].map(|port| {
        let mut client = open(&balancer, &HEADER.replace("4711", port));
        client
            .send_startup(&balancer.target("postgres"), PROTOCOL_3_0, &[("application_name", "shop")])
            .unwrap();
        (client, format!("shop - 192.0.2.7:{port}"))
    });
    for (mut client, name) in clients {
        for (sql, expected) in
            [("SELECT", &*name), ("SET application_name = own", "own"), ("RESET ALL", &*name)]
        {
            client.run(&[sql]);
            assert_eq!(client.query_value("SELECT current_setting('application_name')"), expected);
        }
        assert_eq!(client.query_value("SELECT inet_server_port()"), shared().primary().port.to_string());
    }
}

#[test]
fn only_listed_networks_send_exactly_one_header() {
    let mut balancer = start("127.0.0.0/8", RULE, |conf| conf);
    assert_eq!(log_in(&balancer, open(&balancer, HEADER)), Ok(()));
    balancer.wait_log("connecting host=192.0.2.7 port=4711");
    for (header, error, part) in [
        ("PROXY TCP6 2001:db8::7 ::1 4711 5432\r\n", "authentication failed", "2001:db8::7"),
        ("PROXY UNKNOWN\r\n", "authentication failed", "connecting host=127.0.0.1"),
        ("", "must begin with a valid PROXY header", "valid PROXY header"),
    ] {
        let message = log_in(&balancer, open(&balancer, header)).unwrap_err();
        assert!(message.contains(error), "{message}");
        balancer.wait_log(part);
    }
    let assert_refused = |mut client: Client| {
        client.send_raw(HEADER.as_bytes());
        // As in PostgreSQL, a packet of invalid length gets no answer.
        assert_closed(client.read());
    };
    assert_refused(open(&balancer, HEADER));
    balancer.stop();
    assert_refused(open(&start("10.0.0.0/8", RULE, |conf| conf), ""));
}

#[test]
fn trust_of_a_local_server_admits_no_proxied_client() {
    let balancer = start("127.0.0.0/8", "", Conf::without_pool_hba);
    for header in [HEADER, "PROXY TCP4 127.0.0.1 127.0.0.1 4711 5432\r\n"] {
        let message = log_in(&balancer, open(&balancer, header)).unwrap_err();
        assert!(message.starts_with("no pool_hba.conf entry for host"), "{message}");
    }
}

#[test]
fn unfinished_logins_count_for_the_address_of_the_client() {
    let balancer = start("127.0.0.1", RULE, |conf| {
        conf.set("max_unfinished_logins", "1").set("num_init_children", "1").set("sessions_per_child", "4")
    });
    let open_as = |header: &str, port: &str| {
        let client = open(&balancer, &header.replace("4711", port));
        balancer.wait_log(&format!("host={} port={port}", header.split(' ').nth(2).unwrap()));
        client
    };
    let (oldest, other) = (open_as(HEADER, "1"), HEADER.replace(".7 ", ".8 "));
    let mut others = ["2", "3", "4"].map(|port| open_as(&other, port));
    assert_eq!(others[0].read().unwrap().report().code, "53300");
    assert_eq!(log_in(&balancer, oldest), Ok(()));
}

mod interop {
    use super::*;
    use crate::harness::certs::Authority;
    use crate::harness::haproxy::Haproxy;
    use crate::harness::tools;

    #[test]
    fn haproxy_passes_addresses_tls_and_cancel_requests() {
        let authority = Authority::new();
        let pair = authority.sign("host", "host", "DNS:localhost");
        let balancers = [start(Haproxy::SOURCE, "host all all 127.0.0.1/32 trust\n", |conf| {
            conf.set("ssl", "on")
                .set("ssl_cert", &format!("'{}'", pair.cert.display()))
                .set("ssl_key", &format!("'{}'", pair.key.display()))
        })];
        for options in ["send-proxy check", "send-proxy-v2 proxy-v2-options crc32c check"] {
            let haproxy = Haproxy::start(&balancers, "postgres", options);
            tools::run(tools::psql(&haproxy.target).env("PGSSLMODE", "require").args(["-c", "SELECT 1"]))
                .succeeded();
            let mut client = Client::connect(&haproxy.target);
            balancers[0].wait_log(&format!("host=127.0.0.1 port={}", client.local_port()));
            client.simple("SELECT pg_sleep(60)").send();
            wait::until_true("the cancellation", || {
                client.cancel();
                client.has_unread_data()
            });
            assert_eq!(client.read_until_ready().error_code(), "57014");
        }
        assert!(!balancers[0].log_contains("FATAL"));
    }
}
