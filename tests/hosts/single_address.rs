//! Servers behind an address that stays: a name as on RDS, or a virtual address as that of a Kubernetes Service.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::harness::balancer::{Conf, Program};
use crate::harness::load;
use crate::harness::namespace::HostsFile;
use crate::harness::network::Site;
use crate::harness::{Client, process, tools, wait};

const SERVICE: &str = "192.0.2.100";
const NAME: &str = "writer.test";
const ADDRESS_QUERY: &str = "SELECT host(inet_server_addr())";
const READ: &str = "SELECT count(*) FROM t";
const REPLACED: &str = "was restarted or replaced";

/// Leads new connections to [`SERVICE`] to this target. As with kube-proxy, open connections keep their server.
fn lead_service_to(site: &Site, target: &str) {
    site.balancer_host.run(&format!(
        "nft 'add table ip service; add chain ip service output {{ type nat hook output priority -100; }}; \
         flush chain ip service output; add rule ip service output ip daddr {SERVICE} dnat to {target}'"
    ));
}

fn conf_of_primary(site: &Site, host: &str) -> Conf {
    Conf::of(&site.cluster).without_node(1).set("backend_hostname0", &format!("'{host}'"))
}

/// Replaces the primary by its standby, and silences the old host. `redirect` changes where the address leads.
fn fail_over(site: &Site, conf: Conf, redirect: impl FnOnce(&str)) {
    site.cluster.on_primary("postgres", "CREATE TABLE t (n int)");
    site.cluster.catch_up();
    let conf = conf.set("failover_on_backend_error", "on").set("default_pool_size", "20");
    let balancer = site.start_balancer(conf);
    let target = balancer.target("postgres");
    let log_in = || Client::with_password(&target.with_user("scram_user"), "scram_user_secret").unwrap();
    log_in().run(&["SELECT 1"]);
    let [mut writer, mut pinned, mut reader, mut idle] = [(); 4].map(|()| Client::connect(&target));
    writer.run(&["BEGIN", "INSERT INTO t VALUES (1)"]);
    pinned.run(&["CREATE TEMP TABLE own ()"]);
    for client in [&mut reader, &mut idle] {
        assert_eq!(client.query_value(READ), "0");
    }

    site.cluster.nodes[1].promote();
    redirect(&site.servers[1].address);
    site.servers[0].silence();
    let begun = Instant::now();
    writer.simple("COMMIT").send();
    // The read is repeated only if the schema cache is still recent enough to prove that it writes nothing.
    if let Err(error) = load::run(&mut reader, READ) {
        assert!(matches!(&error, load::WorkError::ErrorResponse(it) if it.code == "08007"), "{error:?}");
        reader = Client::connect(&target);
    }
    assert_eq!(reader.query_value(READ), "0");
    assert_eq!(writer.read_until('E').error_code(), "08007");
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    pinned.assert_ends("57P01");
    idle.run(&["INSERT INTO t VALUES (2)"]);
    log_in().run(&["SELECT 1"]);
    assert_eq!(site.cluster.on_node(1, "postgres", "SELECT sum(n) FROM t"), "2");
    assert_eq!(idle.query("SHOW POOL_NODES").succeeded().column("status"), ["up"]);
    assert!(!balancer.log_contains("received degenerate backend request"));
    assert_eq!(balancer.log().matches(REPLACED).count(), 1);
}

#[test]
fn clients_leave_a_silent_primary_behind_a_service() {
    let site = Site::start(1);
    lead_service_to(&site, &site.servers[0].address);
    let conf = conf_of_primary(&site, SERVICE).set("profile", "recommended").with_8_workers();
    fail_over(&site, conf, |address| lead_service_to(&site, address));
}

#[test]
fn standbys_behind_a_service_keep_their_transactions() {
    let site = Site::start(2);
    let [first, second] = [1, 2].map(|node| &site.servers[node].address);
    lead_service_to(&site, &format!("numgen random mod 2 map {{ 0 : {first}, 1 : {second} }}"));
    let conf = Conf::of(&site.cluster).with_weighted_reads().weights([0, 1, 0]).without_node(2);
    let conf = conf.set("backend_hostname1", &format!("'{SERVICE}'")).set("default_pool_size", "50");
    let balancer = site.start_balancer(conf);
    let (mut readers, mut reached) = (Vec::new(), BTreeSet::new());
    wait::until_true("a transaction on each standby", || {
        let mut reader = Client::connect(&balancer.target("postgres"));
        reader.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"]);
        let address = reader.query_value(ADDRESS_QUERY);
        if address != site.servers[0].address {
            reached.insert(address.clone());
            readers.push((reader, address));
        }
        reached.len() == 2
    });
    // The replication check is sent from one standby to the other. It runs EXECUTE from the second round on a connection.
    let checks = "FROM pg_stat_activity WHERE application_name LIKE 'pgbalancer check%'";
    let count = format!("SELECT count(*) {checks} AND query LIKE '%EXECUTE%'");
    for (node, other) in [(1, 2), (2, 1), (1, 2)] {
        lead_service_to(&site, &site.servers[node].address);
        wait::until_equal("1".to_owned(), || {
            site.cluster.on_node(
                other,
                "postgres",
                &format!("SELECT count(pg_terminate_backend(pid)) {checks}"),
            );
            site.cluster.on_node(node, "postgres", &count)
        });
    }
    for (reader, address) in &mut readers {
        assert_eq!(reader.query_value(ADDRESS_QUERY), *address);
        reader.run(&["COMMIT"]);
    }
    assert!(!balancer.log_contains(REPLACED));
}

/// No other server takes over the address, and there is no health check. So only the kernel can end the wait.
#[test]
fn migrated_user_timeout_ends_the_wait_for_a_silent_host() {
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("this needs pgbalancer") };
    let site = Site::start(0);
    let dir = process::server_dir("migration");
    let ini = dir.path().join("pgbouncer.ini");
    process::write(&ini, "[databases]\n* = host=db\n[pgbouncer]\ntcp_user_timeout = 2000\ntcp_keepcnt = 9\n");
    let converted = tools::run(std::process::Command::new(program).arg("--migrate").arg(ini)).succeeded().out;
    let keepalives =
        converted.lines().filter(|line| line.starts_with("tcp_")).filter_map(|line| line.split_once(" = "));
    let conf = Conf::drop_in(&site.cluster);
    let balancer = site.start_balancer(keepalives.fold(conf, |conf, (name, value)| conf.set(name, value)));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.run(&["BEGIN", "CREATE TABLE t ()"]);
    site.servers[0].silence();
    assert!(client.simple("COMMIT").send().read_until('E').error().is_some());
}

mod long {
    use super::*;

    #[test]
    fn clients_leave_a_silent_primary_behind_a_name() {
        let site = Site::start(1);
        let hosts = HostsFile::mount(NAME, &site.servers[0].address);
        // The check waits as long as this for a slow server, but not for a silent connection.
        let conf = conf_of_primary(&site, NAME).set("connect_timeout", "30s").set("pool_mode", "session");
        fail_over(&site, conf, |address| hosts.set(NAME, address));
    }
}
