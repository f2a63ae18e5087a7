//! One node without `sr_check_user`, as `--migrate` writes it: only the sessions can notice what happens to its server.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use crate::harness::balancer::Conf;
use crate::harness::cluster::Node;
use crate::harness::namespace::{self, HostsFile};
use crate::harness::{Balancer, Client, Cluster, process, shared, wait};

const NAME: &str = "writer.test";
const OLD: &str = "127.0.0.21";
const NEW: &str = "127.0.0.22";
const PORT: u16 = 5432;
const WRITE: &str = "INSERT INTO t VALUES (1)";
const ROLE_QUERY: &str = "pg_is_in_recovery()";

/// An address that leads new connections to a chosen server, like a proxy in front of a cluster.
struct Forwarder(Arc<AtomicU16>);

impl Forwarder {
    fn start(address: &str, node: &Node) -> Forwarder {
        let listener = TcpListener::bind((address, PORT)).unwrap();
        let port = Arc::new(AtomicU16::new(node.port));
        let forwarder = Forwarder(Arc::clone(&port));
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if let Ok(server) = TcpStream::connect(("127.0.0.1", port.load(Ordering::SeqCst))) {
                    copy(client.try_clone().unwrap(), server.try_clone().unwrap());
                    copy(server, client);
                }
            }
        });
        forwarder
    }

    fn lead_to(&self, node: &Node) {
        self.0.store(node.port, Ordering::SeqCst);
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream) {
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// The limit for waits is longer than any deadline of a test.
fn conf_of(node: &Node) -> Conf {
    Conf::drop_in_with(&[node])
        .unset("sr_check_user")
        .set("profile", "recommended")
        .set("num_init_children", "2")
        .set("sessions_per_child", "100")
        .set("rest_api_enabled", "off")
        .set("backend_flag0", "'DISALLOW_TO_FAILOVER'")
        .set("failover_wait_timeout", "120")
        .with_statement_log()
        .without_auth_query()
        .without_pool_hba()
}

fn cluster_with_table(standbys: usize) -> Cluster {
    let cluster = Cluster::private_with_standbys(None, standbys);
    cluster.on_primary("postgres", "CREATE TABLE t (n int)");
    cluster.catch_up();
    cluster
}

fn demote(node: &Node) {
    node.stop();
    process::write(&node.data().join("standby.signal"), "");
    node.start();
}

/// A primary and a standby, of which pgbalancer knows only the name of the primary.
struct NamedPrimary {
    cluster: Cluster,
    hosts: HostsFile,
    old_address: Forwarder,
    balancer: Balancer,
}

impl NamedPrimary {
    fn start(change: impl FnOnce(Conf) -> Conf) -> NamedPrimary {
        namespace::enter();
        let hosts = HostsFile::mount(NAME, OLD);
        let cluster = cluster_with_table(1);
        let old_address = Forwarder::start(OLD, &cluster.nodes[0]);
        Forwarder::start(NEW, &cluster.nodes[1]);
        let conf = conf_of(cluster.primary())
            .set("backend_hostname0", &format!("'{NAME}'"))
            .set("backend_port0", &PORT.to_string());
        NamedPrimary { balancer: Balancer::start_unready(change(conf)), cluster, hosts, old_address }
    }

    /// Checks that writes wait at the former primary, and run once after `redirect`.
    fn switch_over(&self, redirect: impl FnOnce(&NamedPrimary)) {
        let mut clients =
            self.balancer.clients_of_workers(2, |_| Client::connect(&self.balancer.target("postgres")));
        clients[0].run(&[WRITE]);
        self.cluster.catch_up();
        demote(&self.cluster.nodes[0]);
        self.cluster.nodes[1].promote();
        // A read finds out that a connection has ended, without an uncertain result.
        clients.iter_mut().for_each(|client| client.run(&["SELECT 1"]));
        let questions = || self.balancer.log().matches(ROLE_QUERY).count();
        let before = questions();
        clients[0].simple(WRITE).send();
        clients[1].parse("", WRITE).bind("", "", &[]).execute("", 0).sync().send();
        wait::until_true("the rejection of both writes", || {
            questions() >= before + 3 || self.balancer.log_contains("is no longer the primary")
        });
        redirect(self);
        for client in &mut clients {
            client.read_until_ready().succeeded();
            client.run(&[WRITE]);
        }
        assert_eq!(self.cluster.on_node(1, "postgres", "SELECT count(*) FROM t"), "5");
    }

    /// Returns a client that has written on the primary, and has read there after it became a standby. Needs the replication check.
    fn demote_after_write(&self) -> Client {
        let target = self.balancer.target("postgres");
        let mut client = Client::connect(&target);
        client.run(&[WRITE]);
        demote(&self.cluster.nodes[0]);
        self.cluster.nodes[1].promote();
        self.balancer.wait_log("is no longer the primary");
        wait::until_true("the role", || Client::connect(&target).parameters["in_hot_standby"] == "on");
        assert_eq!(client.query_value("SELECT count(*) FROM t"), "1");
        client
    }

    fn move_name(&self) {
        self.hosts.set(NAME, NEW);
    }
}

#[test]
fn waiting_writes_follow_the_name_to_the_new_primary() {
    NamedPrimary::start(|conf| conf).switch_over(NamedPrimary::move_name);
}

#[test]
fn waiting_writes_follow_a_proxy_to_the_new_primary() {
    NamedPrimary::start(|conf| conf).switch_over(|it| it.old_address.lead_to(&it.cluster.nodes[1]));
}

/// A busy worker learns in one turn that there is a primary again, and that its connections lead to the former one.
#[test]
fn waiting_write_of_a_busy_worker_leaves_the_former_server() {
    let site =
        NamedPrimary::start(|conf| conf.set("sr_check_user", "postgres").set("num_init_children", "1"));
    let mut writer = site.demote_after_write();
    let mut reader = Client::connect(&site.balancer.target("postgres"));
    writer.simple(WRITE).send();
    // This leaves a connection to the standby in the pool, and the worker has seen the write by then.
    reader.run(&["SELECT count(*) FROM t"]);
    let worker = site.balancer.worker_of(&writer);
    process::stop(worker);
    let mut position = site.balancer.log().len();
    site.old_address.lead_to(&site.cluster.nodes[1]);
    site.balancer.wait_log_after(&mut position, "set new primary node: 0");
    process::resume(worker);
    writer.read_until_ready().succeeded();
    assert_eq!(site.cluster.on_node(1, "postgres", "SELECT count(*) FROM t"), "2");
}

#[test]
fn write_to_the_pooler_of_a_replica_fails_at_once() {
    let cluster = shared();
    let database = cluster.database("replica");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    cluster.catch_up();
    let plain = conf_of(&cluster.nodes[1]);
    let fixed = plain.clone().set("backend_flag0", "'ALWAYS_PRIMARY'");
    for conf in [plain.clone(), plain.set("sr_check_user", "postgres"), fixed] {
        let balancer = Balancer::start_unready(conf);
        let mut client = Client::connect(&balancer.target(&database));
        assert_eq!(client.query(WRITE).error_code(), "25006");
        assert_eq!(client.extended(WRITE, &[]).error_code(), "25006");
        assert_eq!(client.query_value("SELECT count(*) FROM t"), "0");
    }
}

#[test]
fn writes_stop_waiting_for_a_node_that_stays_a_standby() {
    let cluster = cluster_with_table(0);
    let balancer = Balancer::start_unready(conf_of(cluster.primary()).set("failover_wait_timeout", "3"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.run(&[WRITE]);
    demote(cluster.primary());
    client.run(&["SELECT 1"]);
    assert_eq!(client.query(WRITE).error_code(), "25006");
    let expired_waits = || balancer.log().matches("could not run statement").count();
    let before = expired_waits();
    assert_eq!(client.query(WRITE).error_code(), "25006");
    assert_eq!(expired_waits(), before);
}

#[test]
fn only_node_without_a_check_is_used_after_its_restart() {
    let cluster = cluster_with_table(0);
    let balancer = Balancer::start_unready(conf_of(cluster.primary()).unset("backend_flag0"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.run(&[WRITE]);
    cluster.primary().stop();
    client.simple("SELECT 1").send();
    balancer.wait_log("failed to connect to PostgreSQL server");
    cluster.primary().start();
    client.read_until_ready().succeeded();
    client.run(&[WRITE]);
}

#[test]
fn write_does_not_wait_for_a_node_that_nothing_attaches() {
    let cluster = cluster_with_table(0);
    let conf = conf_of(cluster.primary()).unset("backend_flag0").set("auto_failback", "off");
    let balancer = Balancer::start_unready(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.run(&[WRITE]);
    let mut writer = Client::connect(&balancer.target("postgres"));
    cluster.primary().stop();
    client.assert_query_ends("SELECT 1", "57P03");
    writer.assert_query_ends(WRITE, "57P03");
}

mod long {
    use super::*;

    #[test]
    fn waiting_writes_leave_an_old_address_that_is_silent() {
        let site = NamedPrimary::start(|conf| conf);
        site.switch_over(|it| {
            namespace::cut_off(OLD);
            wait::hold(std::time::Duration::from_secs(2));
            it.move_name();
        });
    }

    #[test]
    fn waiting_writes_follow_the_name_of_a_fixed_primary() {
        let site =
            NamedPrimary::start(|conf| conf.set("backend_flag0", "'ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER'"));
        site.switch_over(NamedPrimary::move_name);
    }

    #[test]
    fn waiting_writes_follow_the_name_with_session_pooling() {
        NamedPrimary::start(|conf| conf.set("pool_mode", "session")).switch_over(NamedPrimary::move_name);
    }

    /// Checks that a transaction reaches the new primary after its session has read on the former one.
    fn follow_name_in_transaction(pool_mode: &str) {
        let site =
            NamedPrimary::start(|conf| conf.set("sr_check_user", "postgres").set("pool_mode", pool_mode));
        let mut client = site.demote_after_write();
        client.simple("BEGIN").simple("SELECT count(*) FROM t").simple(WRITE).simple("COMMIT").send();
        // A worker may look up the name later than the check does.
        site.old_address.lead_to(&site.cluster.nodes[1]);
        site.move_name();
        for _ in 0..4 {
            client.read_until_ready().succeeded();
        }
        assert_eq!(site.cluster.on_node(1, "postgres", "SELECT count(*) FROM t"), "2");
    }

    #[test]
    fn transaction_follows_the_name() {
        follow_name_in_transaction("transaction");
    }

    #[test]
    fn transaction_follows_the_name_with_session_pooling() {
        follow_name_in_transaction("session");
    }

    #[test]
    fn waiting_writes_follow_the_name_with_a_check() {
        let site = NamedPrimary::start(|conf| conf.set("sr_check_user", "postgres"));
        site.switch_over(NamedPrimary::move_name);
    }
}
