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
    // Keepalives may have ended the old connections a moment before the check finds the new server.
    wait::until_equal(1, || balancer.log().matches(REPLACED).count());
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

/// Promotes server 1 behind the primary's address, while server 2 is ahead of it on the old timeline. `leave` makes the
/// connections of clients leave the old primary.
fn promote_a_standby_that_is_behind(leave: impl FnOnce(&Site)) {
    let site = Site::start(2);
    let cluster = &site.cluster;
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    lead_service_to(&site, &site.servers[0].address);
    // As in the example for CloudNativePG.
    let conf = conf_of_primary(&site, SERVICE).set("backend_flag0", "'ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER'");
    let conf = conf.without_node(2).set("backend_hostname1", &format!("'{}'", site.servers[2].address));
    let conf = conf.set("backend_weight0", "0").set("failover_on_backend_error", "off");
    let balancer = site.start_balancer(conf.with_8_workers());
    let connect = || Client::connect(&balancer.target("postgres"));
    let reads_on_standby = || connect().query_value(ADDRESS_QUERY) == site.servers[2].address;
    wait::until_true("a read on the standby", reads_on_standby);

    site.servers[1].cut_from(&site.servers[0]);
    cluster.on_primary("postgres", "CREATE TABLE lost AS SELECT generate_series(1, 100000)");
    wait::until_equal("1".to_owned(), || {
        cluster.on_node(2, "postgres", "SELECT count(*) FROM pg_class WHERE relname = 'lost'")
    });
    cluster.nodes[1].promote();
    lead_service_to(&site, &site.servers[1].address);
    leave(&site);
    wait::until_true("a write to the new primary", || {
        let reply = connect().try_query("INSERT INTO t VALUES (0) RETURNING host(inet_server_addr())");
        reply.is_ok_and(|it| it.error().is_none() && it.value().as_ref() == Some(&site.servers[1].address))
    });
    let (mut client, mut written) = (connect(), 0);
    wait::until_true("the report on the standby", || {
        written += 1;
        client.run(&[&format!("INSERT INTO t VALUES ({written})")]);
        assert_eq!(client.query_value("SELECT coalesce(max(n), 0) FROM t"), written.to_string());
        client.query("SHOW POOL_NODES").column("replication_state")[1] == "not following"
    });

    cluster.nodes[2].rebuild_as_standby(&cluster.nodes[1], "node");
    wait::until_true("a read on the rebuilt standby", reads_on_standby);
}

#[test]
fn standby_on_a_dead_timeline_gets_no_reads() {
    promote_a_standby_that_is_behind(|site| site.cluster.nodes[0].kill());
}

/// Clients reach the new primary, while the replication check still has its connection to the old one.
#[test]
fn login_finds_the_new_primary_before_the_check() {
    promote_a_standby_that_is_behind(|site| {
        let others =
            "backend_type = 'client backend' AND pid <> pg_backend_pid() AND application_name !~ ' check '";
        let sql = format!("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE {others}");
        site.cluster.on_primary("postgres", &sql);
    });
}

#[test]
fn clients_leave_a_silent_standby_behind_a_service() {
    let site = Site::start(2);
    site.cluster.prepare("postgres", "CREATE TABLE t (n int)");
    lead_service_to(&site, &site.servers[1].address);
    let conf = Conf::of(&site.cluster).with_weighted_reads().weights([0, 1, 0]).without_node(2);
    let conf = conf.set("backend_hostname1", &format!("'{SERVICE}'")).set("failover_on_backend_error", "off");
    let balancer = site.start_balancer(conf.set("default_pool_size", "20").with_8_workers());
    let begin_on_standby = |_| {
        wait::until("a transaction on the standby", wait::LIMIT, || {
            let mut client = Client::connect(&balancer.target("postgres"));
            client.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"]);
            (client.query_value(ADDRESS_QUERY) == site.servers[1].address).then_some(client)
        })
    };
    let [mut running, mut open, mut readers @ ..] = [(); 8].map(begin_on_standby);
    readers.iter_mut().for_each(|client| client.run(&["COMMIT", READ]));
    running.simple("SELECT pg_sleep(60)").send();
    wait::until_equal("1".to_owned(), || {
        site.cluster.on_node(
            1,
            "postgres",
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
    });

    lead_service_to(&site, &site.servers[2].address);
    site.servers[1].silence();
    let begun = Instant::now();
    open.simple(READ).send();
    readers.iter_mut().for_each(|client| _ = client.simple(READ).send());
    for client in &mut readers {
        assert_eq!(client.read_until_ready().succeeded().value().as_deref(), Some("0"));
    }
    for client in [&mut running, &mut open] {
        assert!(client.read_until('E').error_code().starts_with("08"));
    }
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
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
    use crate::harness::message::Body;

    #[test]
    fn clients_leave_a_silent_primary_without_a_check() {
        let site = Site::start(1);
        lead_service_to(&site, &site.servers[0].address);
        let conf = Conf::drop_in(&site.cluster).without_node(1).set("sr_check_period", "0");
        let balancer = site.start_balancer(conf.set("backend_hostname0", &format!("'{SERVICE}'")));
        let [mut writer, mut idle] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
        writer.run(&["BEGIN", "CREATE TABLE t ()"]);
        idle.run(&["SELECT 1"]);
        site.cluster.nodes[1].promote();
        lead_service_to(&site, &site.servers[1].address);
        site.servers[0].silence();
        let begun = Instant::now();
        assert_eq!(writer.simple("COMMIT").send().read_until('E').error_code(), "08007");
        assert_eq!(idle.query_value(ADDRESS_QUERY), site.servers[1].address);
        assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    }

    /// The host still acknowledges packets, so the connection is not silent.
    #[test]
    fn copy_outlasts_a_server_that_reads_nothing() {
        let site = Site::start(0);
        site.cluster.prepare(
            "postgres",
            "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(8); RETURN NEW; END';
             CREATE TABLE t (line text);
             CREATE TRIGGER stall BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.line = 'first') EXECUTE FUNCTION stall()",
        );
        let conf = Conf::of(&site.cluster).set("tcp_keepalives_idle", "1").set("tcp_keepalives_count", "1");
        let balancer = site.start_balancer(conf.set("tcp_keepalives_interval", "1"));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.simple("COPY t FROM STDIN").send().read_until('G');
        let lines = format!("first\n{}", format!("{}\n", "x".repeat(999)).repeat(30_000));
        for part in lines.as_bytes().chunks(100_000) {
            client.message('d', Body::default().bytes(part)).send();
        }
        client.message('c', Body::default()).send().read_until_ready().succeeded();
        assert_eq!(client.query_value(READ), "30001");
    }

    #[test]
    fn clients_leave_a_silent_primary_behind_a_name() {
        let site = Site::start(1);
        let hosts = HostsFile::mount(NAME, &site.servers[0].address);
        // The check waits as long as this for a slow server, but not for a silent connection.
        let conf = conf_of_primary(&site, NAME).set("connect_timeout", "30s").set("pool_mode", "session");
        // With late keepalives, only the check can end the old connections in time.
        fail_over(&site, conf.set("tcp_keepalives_idle", "600"), |address| hosts.set(NAME, address));
    }
}
