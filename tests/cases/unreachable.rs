//! An unreachable backend does not delay sessions that do not need it.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ports, shared};

/// Time limit for the fastest session; waiting for a DNS lookup or a retry would take longer.
const PROMPT: Duration = Duration::from_millis(600);
/// Time limit for each session; it is below `connect_timeout`.
const LONGEST: Duration = Duration::from_secs(8);

fn sessions_are_prompt(conf: Conf) {
    let database = shared().database("unreachable");
    let conf = conf.weights([1, 0, 0]).set("sr_check_period", "0").set("num_init_children", "2");
    let balancer = Balancer::start_unready(conf);
    let target = balancer.target(&database);
    let mut times = Vec::new();
    for _ in 0..5 {
        let start = Instant::now();
        let mut client = Client::connect(&target);
        assert_eq!(client.query_value("SELECT 1"), "1");
        client.query("CREATE TABLE IF NOT EXISTS t (n int)").succeeded();
        client.terminate();
        times.push(start.elapsed());
    }
    times.sort();
    assert!(times[0] < PROMPT && times[4] < LONGEST, "{times:?}");
}

#[test]
fn unresolvable_backend_delays_no_session() {
    sessions_are_prompt(Conf::of(shared()).set("backend_hostname2", "'nowhere.invalid'"));
}

#[test]
fn closed_backend_port_delays_no_session() {
    sessions_are_prompt(Conf::of(shared()).set("backend_port2", &ports::free().to_string()));
}

/// A listener with a full backlog: connections to it neither succeed nor fail.
#[test]
fn silent_backend_host_delays_no_session() {
    let deaf = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = deaf.local_addr().unwrap().port();
    // The kernel accepts as many connections as the backlog holds (128 in std) and lets further ones hang.
    let address = deaf.local_addr().unwrap();
    let connect = || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(200));
    let _held: Vec<_> = std::iter::from_fn(|| connect().ok()).take(5000).collect();
    sessions_are_prompt(Conf::of(shared()).set("backend_port2", &port.to_string()));
}

#[test]
fn read_for_an_unreachable_node_runs_elsewhere_or_fails() {
    let cluster = shared();
    let database = cluster.database("elsewhere");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let conf = Conf::of(cluster)
        .with_fixed_read_node()
        .weights([0, 0, 1])
        .set("backend_port2", &ports::free().to_string());
    let balancer = Balancer::start_unready(conf.set("sr_check_period", "0"));
    let start = Instant::now();
    let mut client = Client::connect(&balancer.target(&database));
    let reply = client.query("SELECT count(*) FROM t");
    assert!(reply.error().is_some() || reply.value().as_deref() == Some("0"), "{}", reply.kinds());
    assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
}

/// Detaching a server that is slow because of many logins could mean losing the primary.
#[test]
fn node_with_slow_logins_stays_attached() {
    // The kernel accepts the connections, but they get no response.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port().to_string();
    let conf = Conf::of(shared())
        .with_fixed_read_node()
        .weights([0, 0, 1])
        .set("backend_port2", &port)
        .set("connect_timeout2", "300");
    let balancer = Balancer::start_unready(conf.set("sr_check_period", "0"));
    let mut read_up_to = 0;
    // The second session is late enough to see the effect of the first failure.
    for _ in 0..2 {
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query("SELECT 1").value().as_deref(), Some("1"));
        balancer.wait_log_after(&mut read_up_to, "the login timed out");
        assert_ne!(client.query("SHOW POOL_NODES").succeeded().column("status")[2], "down");
    }
}
