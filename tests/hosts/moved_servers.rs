//! Servers whose host name has a new address.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::name_server::{NameServer, Outage};
use crate::harness::namespace::{self, HostsFile, cut_off};
use crate::harness::{Balancer, Client, Cluster, wait};

const NAME: &str = "moving.test";
const OLD: &str = "127.0.0.21";
const NEW: &str = "127.0.0.22";

/// Starts a server that is reachable at both addresses, and pgbalancer that knows its name.
fn start(hosts: &HostsFile, workers: &str) -> (Cluster, Balancer) {
    hosts.set(NAME, OLD);
    let cluster = Cluster::without_standbys();
    cluster.primary().listen_everywhere();
    let conf = Conf::of(&cluster).set("backend_hostname0", &format!("'{NAME}'"));
    let balancer = Balancer::start(conf.set("num_init_children", workers));
    (cluster, balancer)
}

fn server_address(client: &mut Client) -> String {
    client.query_value("SELECT host(inet_server_addr())")
}

#[test]
fn connections_move_with_the_name_of_their_server() {
    namespace::enter();
    let hosts = HostsFile::mount(NAME, OLD);
    let (cluster, balancer) = start(&hosts, "8");
    let mut idle = Client::connect(&balancer.target("postgres"));
    let mut busy = Client::connect(&balancer.target("postgres"));
    let mut pinned = Client::connect(&balancer.target("postgres"));
    pinned.query("CREATE TEMP TABLE kept AS SELECT 1 AS a").succeeded();
    let mut lost = Client::connect(&balancer.target("postgres"));
    busy.query("BEGIN").succeeded();
    for client in [&mut idle, &mut busy, &mut pinned, &mut lost] {
        assert_eq!(server_address(client), OLD);
    }
    hosts.set(NAME, NEW);
    // One lost connection makes all workers look up the name.
    let pid = lost.query_value("SELECT pg_backend_pid() + 0");
    // Until the process has ended, the pool may give its connection to another client, which then gets the error.
    assert_eq!(cluster.on_primary("postgres", &format!("SELECT pg_terminate_backend({pid}, 10000)")), "t");
    let begun = Instant::now();
    wait::until_equal(NEW.to_owned(), || server_address(&mut Client::connect(&balancer.target("postgres"))));
    wait::until_equal(NEW.to_owned(), || server_address(&mut idle));
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    assert_eq!(server_address(&mut busy), OLD, "its transaction is open");
    busy.query("COMMIT").succeeded();
    assert_eq!(server_address(&mut busy), NEW);
    assert_eq!(pinned.query_value("SELECT a FROM kept"), "1");
    assert_eq!(balancer.log().matches("LOG:  host name ").count(), 1);
}

#[test]
fn last_address_outlasts_failing_dns_but_not_its_name() {
    namespace::enter();
    let names = NameServer::start();
    names.set_addresses(NAME, &["127.0.0.1"]);
    let cluster = Cluster::without_standbys();
    let conf =
        Conf::of(&cluster).set("backend_hostname0", &format!("'{NAME}'")).set("failover_wait_timeout", "3");
    for outage in [Outage::Failure, Outage::Silence] {
        names.set_outage(None);
        let balancer = Balancer::start(conf.clone().with_8_workers());
        balancer.wait_roles();
        names.set_outage(Some(outage));
        // No worker has needed the name yet. Each client needs `auth_query` and a connection of its own.
        let target = balancer.target("template1").with_user("scram_user");
        let log_in = || Client::with_password(&target, "scram_user_secret");
        std::thread::scope(|scope| {
            for _ in 0..9 {
                scope.spawn(|| log_in().unwrap().run(&["SELECT txid_current()"]));
            }
        });
    }
    names.set_outage(None);
    let balancer = Balancer::start(
        conf.without_health_checks().set("num_init_children", "1").set("failover_wait_timeout", "0"),
    );
    let log_in = || Client::try_connect(&balancer.target("template1"), &[]).map(Client::terminate);
    log_in().unwrap();
    names.remove(NAME);
    wait::until_true("the end of the address", || log_in().is_err());
    balancer.wait_log("cannot find host");
}

#[test]
fn server_that_moved_is_not_taken_out() {
    namespace::enter();
    let hosts = HostsFile::mount(NAME, OLD);
    // The only worker knows the old address from its first client.
    let (_cluster, balancer) = start(&hosts, "1");
    drop(Client::connect(&balancer.target("postgres")));
    // The old address does not respond any more, not even with an error.
    hosts.set(NAME, NEW);
    cut_off(OLD);
    let begun = Instant::now();
    let mut client = Client::connect(&balancer.target("template1"));
    assert_eq!(server_address(&mut client), NEW);
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    assert_eq!(client.query("SHOW POOL_NODES").succeeded().column("status"), ["up"]);
    assert!(!balancer.log_contains("received degenerate backend request"));
}
