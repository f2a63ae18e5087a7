//! Node discovery: real and simulated Patroni clusters, DNS, and a simulated Aurora cluster.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::cases::bctl_doctor::run_with;
use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::haproxy::Haproxy;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::http::FakeApiServer;
use crate::harness::name_server::NameServer;
use crate::harness::patroni::{KEY_PATH, PatroniCluster};
use crate::harness::process::quoted;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, namespace, shared, wait};

/// Clients that write through each program.
const WRITERS: usize = 8;

/// Returns a configuration without any node.
pub(crate) fn conf(source: &str, addresses: &str) -> Conf {
    Conf::default()
        .set("listen_addresses", "'localhost'")
        .set("num_init_children", "4")
        .set("sessions_per_child", "20")
        .set("sr_check_user", "'postgres'")
        .set("sr_check_period", "1")
        .set("failover_wait_timeout", "60")
        .set("backend_discovery", source)
        .set("backend_discovery_addresses", &format!("'{addresses}'"))
}

/// Returns the ports of the nodes in use with their roles, in order of node ID.
fn nodes(balancer: &Balancer) -> Vec<(String, String)> {
    let reply = Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded();
    let [ports, statuses, roles] = ["port", "status", "role"].map(|name| reply.column(name));
    let used = ports.into_iter().zip(roles).zip(statuses).filter(|(_, status)| status == "up");
    used.map(|(node, _)| node).collect()
}

/// Waits until exactly these servers are in use, in order of node ID.
fn wait_nodes(balancer: &Balancer, ports: &[u16], primary: u16) {
    let role = |port: &u16| if *port == primary { "primary" } else { "standby" };
    let expected: Vec<_> = ports.iter().map(|port| (port.to_string(), role(port).to_owned())).collect();
    wait::until_equal(expected, || nodes(balancer));
}

/// A Patroni cluster, and two programs that follow it: one asks Patroni, the other one etcd.
struct Fixture {
    patroni: PatroniCluster,
    balancers: [Balancer; 2],
    workload: Workload,
}

/// Waits until the programs use exactly the members of the cluster. IDs depend on the order in which they have joined.
pub(crate) fn wait_members(patroni: &PatroniCluster, balancers: &[Balancer]) {
    let ports: Vec<u16> = patroni.members.iter().map(|member| member.port).collect();
    balancers.iter().for_each(|balancer| wait_nodes(balancer, &ports, ports[patroni.leader()]));
}

impl Fixture {
    fn start(members: usize) -> Fixture {
        Fixture::with(PatroniCluster::start(members))
    }

    fn with(patroni: PatroniCluster) -> Fixture {
        Client::connect(&patroni.target(patroni.leader())).query(LEDGER).succeeded();
        let etcd = format!("http://127.0.0.1:{}/{KEY_PATH}", patroni.etcd_port);
        let sources = [("patroni", patroni.api_addresses()), ("etcd", etcd)];
        let balancers = sources.map(|(source, addresses)| Balancer::start_unready(conf(source, &addresses)));
        wait_members(&patroni, &balancers);
        let servers = (0..patroni.members.len()).map(|id| patroni.target(id)).collect();
        let workload =
            Workload::start(&balancers.each_ref().map(|it| it.target("postgres")), WRITERS, servers);
        Fixture { patroni, balancers, workload }
    }

    /// Waits until another member than this one leads.
    fn wait_successor(&self, former: usize) {
        wait::until("another leader", wait::LIMIT * 2, || (self.patroni.leader() != former).then_some(()));
        self.workload.wait_writes();
    }

    /// Stops the clients, and checks that no acknowledged row is lost.
    fn finish(mut self, crashes: usize) {
        self.workload.servers = (0..self.patroni.members.len()).map(|id| self.patroni.target(id)).collect();
        let verdict = self.workload.finish(self.patroni.leader());
        verdict.assert_durable();
        verdict.assert_only_open_transactions_failed(crashes * 2 * WRITERS);
    }
}

/// The REST API of a Patroni agent for the servers of the shared cluster. Paths without an answer return 503.
struct FakeAgent {
    server: FakeApiServer,
    answers: Arc<Mutex<Value>>,
}

impl FakeAgent {
    fn start() -> FakeAgent {
        let answers = Arc::<Mutex<Value>>::default();
        let known = Arc::clone(&answers);
        let server = FakeApiServer::start(move |request| {
            let answer = known.lock().unwrap()[request.line.trim_start_matches("GET ")].clone();
            if answer == "hangs" {
                wait::hold(Duration::from_secs(10));
            }
            (if answer.is_object() { 200 } else { 503 }, answer.to_string())
        });
        FakeAgent { server, answers }
    }

    fn answer(&self, path: &str, body: Value) {
        self.answers.lock().unwrap()[path] = body;
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.server.port)
    }

    /// Returns its entry in the answer to `/cluster`.
    fn member(&self, node: usize, role: &str) -> Value {
        json!({ "name": format!("node{node}"), "role": role, "state": "running", "api_url": self.url() + "/patroni",
            "host": "127.0.0.1", "port": shared().nodes[node].port })
    }

    /// Waits for a request to this path, and returns how often `/cluster` was requested since the last call.
    fn wait_request(&self, path: &str) -> usize {
        let mut lines = Vec::new();
        wait::until_true(path, || {
            lines.extend(self.server.take_requests().into_iter().map(|request| request.line));
            lines.contains(&format!("GET {path}"))
        });
        lines.iter().filter(|line| *line == "GET /cluster").count()
    }
}

#[test]
fn pending_pod_is_skipped_and_claims_about_the_leader_expire() {
    let agents = [FakeAgent::start(), FakeAgent::start()];
    let pending =
        json!({ "name": "node2", "role": "replica", "state": "", "api_url": null, "lag": "unknown" });
    let cluster =
        |role| json!({ "members": [agents[0].member(0, role), agents[1].member(1, "replica"), pending] });
    agents[0].answer("/cluster", cluster("leader"));
    agents[0].answer("/config", json!({ "ttl": 2 }));
    let balancer = Balancer::start_unready(conf("patroni", &agents[0].url()));
    balancer.wait_log("primary node is 0");
    let ports = [0, 1].map(|node| shared().nodes[node].port);
    wait_nodes(&balancer, &ports, ports[0]);

    let mut position = balancer.log().len();
    agents[0].answer("/cluster", cluster("replica"));
    balancer.wait_log_after(&mut position, "patroni names no leader, so no node gets writes");
    agents[0].answer("/cluster", Value::Null);
    balancer.wait_log_after(&mut position, "the roles that the servers report count");
    wait_nodes(&balancer, &ports, ports[0]);
    for agent in &agents {
        balancer.wait_log(&format!("{}/cluster: 503", agent.url()));
    }
}

#[test]
fn leader_in_failsafe_mode_keeps_its_writes() {
    let [leader, replica] = [FakeAgent::start(), FakeAgent::start()];
    leader
        .answer("/cluster", json!({ "members": [leader.member(0, "leader"), replica.member(1, "replica")] }));
    let balancer = Balancer::start_unready(conf("patroni", &leader.url()));
    balancer.wait_log("primary node is 0");
    let ports = [0, 1].map(|node| shared().nodes[node].port);
    wait_nodes(&balancer, &ports, ports[0]);

    // The leader has lost etcd, and its keys have expired.
    leader.answer("/primary", json!({ "failsafe_mode_is_active": true }));
    replica.answer(
        "/failsafe",
        json!({ "node0": leader.url() + "/patroni", "node1": replica.url() + "/patroni" }),
    );
    replica.answer("/cluster", json!({ "members": [replica.member(1, "replica")] }));
    leader.answer("/cluster", json!("hangs"));
    leader.wait_request("/primary");
    assert_eq!(leader.wait_request("/primary"), 0, "requests that hang would use up its threads");
    assert!(!balancer.log_contains("names no leader"));
    wait_nodes(&balancer, &ports, ports[0]);

    // An agent that has only not given up yet proves nothing.
    leader.answer("/primary", json!({ "role": "primary" }));
    balancer.wait_log("patroni names no leader");
}

#[test]
fn servers_join_and_move_with_dns() {
    namespace::enter();
    const SERVICE: &str = "_postgresql._tcp.db.test";
    let names = NameServer::start();
    let addresses = ["127.0.0.21", "127.0.0.22"];
    names.set_addresses("db.test", &addresses[..1]);
    let cluster = Cluster::private();
    cluster.nodes.iter().for_each(|node| node.listen_everywhere());
    cluster.catch_up();
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    names.set_service(SERVICE, "db.test", &ports[..2]);
    names.set_search_domain("test");
    let balancer = Balancer::start_unready(conf("dns", "_postgresql._tcp.db"));
    wait_nodes(&balancer, &ports[..2], ports[0]);
    names.set_service(SERVICE, "db.test", &ports);
    wait_nodes(&balancer, &ports, ports[0]);

    let address = |client: &mut Client| client.query_value("/*REPLICATION*/ SELECT host(inet_server_addr())");
    let mut times: Vec<Duration> = Vec::new();
    for number in 1..6 {
        let (old, new) = (addresses[(number + 1) % 2], addresses[number % 2]);
        let mut busy = Client::connect(&balancer.target("postgres"));
        // Each worker looks the name up itself, and this one may not have finished.
        wait::until_equal(old.to_owned(), || address(&mut busy));
        busy.query("BEGIN; SELECT 1 FOR UPDATE").succeeded();
        names.set_addresses("db.test", &[new]);
        let begun = Instant::now();
        let connect = || address(&mut Client::connect(&balancer.target("postgres")));
        wait::until_equal(new.to_owned(), connect);
        times.push(begun.elapsed());
        assert_eq!(address(&mut busy), old, "its transaction is open");
        busy.query("COMMIT").succeeded();
        wait::until_equal(new.to_owned(), || address(&mut busy));
    }
    times.sort();
    eprintln!("time until new connections use a new address: {times:?}");
    assert!(times[2] < Duration::from_secs(1), "{times:?}");

    names.set_service(SERVICE, "db.test", &ports[..2]);
    wait_nodes(&balancer, &ports[..2], ports[0]);
}

/// Servers that share a port and have their own addresses, as the instances of a cloud service.
fn separate_addresses(cluster: &Cluster) -> Vec<ConnectTarget> {
    let port = cluster.nodes[0].port;
    let host = |id: usize| format!("127.0.0.{}", 31 + id);
    for node in &cluster.nodes {
        let sender = format!("host={} port={port} user=postgres application_name=node{}", host(0), node.id);
        let lines = format!(
            "listen_addresses = '{}'\nunix_socket_directories = ''\nport = {port}\nprimary_conninfo = '{sender}'\n",
            host(node.id)
        );
        node.restart_with(&lines);
    }
    let target = |id| ConnectTarget { host: host(id), port, ..cluster.target(id, "postgres") };
    (0..cluster.nodes.len()).map(target).collect()
}

#[test]
fn each_address_of_a_name_is_a_node() {
    namespace::enter();
    let names = NameServer::start();
    let cluster = Cluster::private();
    let servers = separate_addresses(&cluster);
    let hosts: Vec<&str> = servers.iter().map(|server| server.host.as_str()).collect();
    names.set_addresses("db.test", &hosts);
    let balancer = Balancer::start_unready(conf("dns", &format!("db.test:{}", servers[0].port)));
    let has_nodes = |count| {
        let found = nodes(&balancer);
        found.len() == count && found.iter().filter(|(_, role)| role == "primary").count() == 1
    };
    wait::until_true("a node for each address", || has_nodes(3));
    names.set_addresses("db.test", &hosts[..2]);
    wait::until_true("the third node to be gone", || has_nodes(2));
}

#[test]
fn writer_of_an_aurora_cluster_is_followed() {
    const STATUS: &str = "CREATE TABLE instances (server_id text, session_id text);
        INSERT INTO instances VALUES ('31', 'MASTER_SESSION_ID'), ('32', 'a'), ('33', 'b');
        CREATE FUNCTION pg_catalog.aurora_replica_status(OUT server_id text, OUT session_id text,
            OUT last_update_timestamp timestamptz) RETURNS SETOF record LANGUAGE sql
            AS 'SELECT server_id, session_id, now() FROM public.instances'";
    let cluster = Cluster::private();
    cluster.prepare("postgres", STATUS);
    let servers = separate_addresses(&cluster);
    let port = servers[0].port;
    let addresses = format!("127.0.0.31:{port}, 127.0.0.?:{port}");
    let balancer = Balancer::start_unready(conf("aurora", &addresses).set("sr_check_period", "0"));
    let roles = || nodes(&balancer).into_iter().map(|(_, role)| role).collect::<Vec<_>>();
    wait::until_equal(["primary", "standby", "standby"].map(str::to_owned).to_vec(), roles);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (a int)").succeeded();
    let mut new = Client::connect(&servers[1]);
    wait::until_true("the table", || new.query_value("SELECT to_regclass('t') IS NOT NULL") == "t");
    new.query("SELECT pg_promote()").succeeded();
    new.query(
        "UPDATE instances SET session_id = CASE server_id WHEN '32' THEN 'MASTER_SESSION_ID' ELSE 'c' END",
    )
    .succeeded();
    Client::connect(&servers[0])
        .query("UPDATE instances SET session_id = CASE server_id WHEN '32' THEN 'MASTER_SESSION_ID' ELSE 'c' END")
        .succeeded();
    wait::until_equal("primary".to_owned(), || roles().get(1).cloned().unwrap_or_default());
    client.query("INSERT INTO t VALUES (1)").succeeded();
    assert_eq!(new.query_value("SELECT count(*) FROM t"), "1");
}

mod interop {
    use super::*;

    #[test]
    fn patroni_gets_a_client_certificate_and_doctor_asks_the_source() {
        let authority = Authority::new();
        let server = authority.sign("server", "patroni", "IP:127.0.0.1");
        let client = authority.sign("client", "pgbalancer", "DNS:client");
        let mut patroni = PatroniCluster::without_members();
        let [cert, key, ca] = [&server.cert, &server.key, &authority.cert()].map(|file| quoted(file));
        let tls = format!("certfile: {cert}, keyfile: {key}, cafile: {ca}, verify_client: required");
        patroni.add_member_with(patroni.etcd_port, &tls);
        let url = format!("https://{}", patroni.api_addresses());
        let anonymous = conf("patroni", &url).set("backend_discovery_ca_file", &ca);
        let certified = anonymous
            .clone()
            .set("backend_discovery_cert_file", &quoted(&client.cert))
            .set("backend_discovery_key_file", &quoted(&client.key));
        let balancer = Balancer::start_unready(certified);
        wait::until("the primary", wait::LIMIT * 3, || {
            balancer.log_contains("primary node is 0").then_some(())
        });

        let problems = |conf| {
            let balancer = Balancer::prepare(Program::under_test(), conf);
            format!("{:?}", run_with(&balancer.conf_path(), &[]).1)
        };
        assert!(problems(anonymous).contains("could not get the nodes from patroni"));
        let etcd = |path| conf("etcd", &format!("127.0.0.1:{}/{path}", patroni.etcd_port));
        assert!(problems(etcd("service/dmeo")).contains("no key begins with /service/dmeo/"));
        let found = problems(etcd(KEY_PATH).set("sr_check_user", "'unknown_role'"));
        assert!(found.contains("unknown_role"), "the discovered server is examined: {found}");
    }

    #[test]
    fn loss_of_the_primary_host_fails_only_open_transactions() {
        let mut fixture = Fixture::start(2);
        fixture.patroni.replicate_synchronously();
        fixture.workload.wait_writes();
        let primary = fixture.patroni.leader();
        fixture.patroni.kill_host(primary);
        fixture.wait_successor(primary);
        fixture.finish(1);
    }
}

mod long {
    use super::*;

    #[test]
    fn leader_without_etcd_gets_writes_in_failsafe_mode() {
        let mut patroni = PatroniCluster::without_members();
        let etcd = ConnectTarget { port: patroni.etcd_port, ..shared().target(0, "postgres") };
        let relay = Haproxy::before(&[etcd], "");
        patroni.add_member_with(relay.target.port, "");
        patroni.configure(r#"{"failsafe_mode": true}"#);
        patroni.add_member();
        patroni.wait_streaming();
        let fixture = Fixture::with(patroni);
        fixture.workload.wait_writes();
        let positions = fixture.balancers.each_ref().map(|balancer| balancer.log().len());
        drop(relay);
        wait::until("the keys of the leader to expire", wait::LIMIT * 2, || {
            (fixture.patroni.report().len() == 1).then_some(())
        });
        // Longer than a missing member stays a node.
        wait::hold(Duration::from_secs(12));
        for (balancer, position) in fixture.balancers.iter().zip(positions) {
            let log = balancer.log().split_off(position);
            assert!(!log.contains("names no leader") && !log.contains("nodes have changed"), "{log}");
        }
        fixture.workload.wait_writes();
        fixture.workload.finish(0).assert_durable();
    }

    #[test]
    fn patroni_cluster_is_followed_under_load() {
        let mut fixture = Fixture::start(2);
        fixture.patroni.add_member();
        fixture.patroni.wait_streaming();
        wait_members(&fixture.patroni, &fixture.balancers);
        fixture.patroni.switch_over((fixture.patroni.leader() + 1) % 3);
        fixture.workload.wait_writes();
        wait_members(&fixture.patroni, &fixture.balancers);
        fixture.patroni.kill_etcd();
        fixture.patroni.start_etcd();
        fixture.workload.wait_writes();
        // Without etcd, Patroni may have restarted the primary. A replica that does not stream yet would lose its writes.
        fixture.patroni.wait_streaming();
        wait::until_equal("2".to_owned(), || {
            let mut primary = Client::connect(&fixture.patroni.target(fixture.patroni.leader()));
            primary.query_value("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'")
        });
        // A replica leaves, and the server of the primary runs on without its agent: its lock expires.
        let (primary, standby) = (fixture.patroni.leader(), (fixture.patroni.leader() + 1) % 3);
        fixture.patroni.stop_member(standby);
        fixture.patroni.kill_agent(primary);
        fixture.wait_successor(primary);
        fixture.finish(2);
    }
}
