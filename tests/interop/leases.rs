//! Three instances with `failover_by_sql` on separate hosts. `long::leases` runs each case with the other systems.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::history::{Verdict, Workload};
use crate::harness::instances::{Instances, Store, System};
use crate::harness::members::{LEASE_END, after_lease, with_lease};
use crate::harness::network::{Host, Site};
use crate::harness::server_watch::ask_once;
use crate::harness::{Balancer, Client, Cluster, rest, shared, wait};
use crate::hosts::safe_failover::{ANY_ONE, prepare_failover};

pub(crate) struct Trial {
    pub(crate) instances: Instances,
    /// Hosts of the instances.
    pub(crate) hosts: Vec<Host>,
    pub(crate) site: Site,
}

impl Trial {
    /// `standby_names`: `synchronous_standby_names` of all servers.
    pub(crate) fn start(system: System, standby_names: &str) -> Trial {
        let site = Site::start(2);
        let hosts = site.add_hosts(3);
        let conf = prepare_failover(&site.cluster, standby_names)
            .set("num_init_children", "1")
            .set("default_pool_size", "30")
            // A slow check on a busy machine would be a further vote.
            .set("connect_timeout", "4000")
            .set("health_check_timeout", "4")
            .set("failover_wait_timeout", "25");
        Trial { instances: Instances::start_on(system, &conf, &hosts), hosts, site }
    }

    pub(crate) fn start_workload(&self) -> Workload {
        let targets: Vec<_> = self.instances.all.iter().map(|it| it.target("postgres")).collect();
        Workload::start(&targets, 1, self.site.cluster.targets()).with_timelines()
    }

    fn connect(&self, member: usize) -> Client {
        Client::connect(&self.instances.all[member].target("postgres"))
    }

    /// Returns the node that gets the writes of a member.
    pub(crate) fn primary_of(&self, member: usize) -> Option<usize> {
        let sql = "/*NO LOAD BALANCE*/ SELECT host(inet_server_addr()) WHERE NOT pg_is_in_recovery()";
        let target =
            self.instances.uses_a_primary(member).then(|| self.instances.all[member].target("postgres"))?;
        let address = ask_once(&target, sql)?;
        self.site.servers.iter().position(|host| host.address == address)
    }

    fn has_promoted(&self) -> bool {
        (1..3).any(|node| self.site.cluster.on_node(node, "postgres", "SELECT pg_is_in_recovery()") == "f")
    }

    pub(crate) fn cut_from_store(&self, member: usize) {
        self.instances.store.iter().for_each(|store| store.cut_from(&self.hosts[member]));
    }

    /// Leaves a member and a server only each other, and the clients.
    pub(crate) fn isolate(&self, member: usize, node: usize) {
        let inside = [&self.hosts[member], &self.site.servers[node]];
        Host::separate(&inside, self.hosts.iter().chain(&self.site.servers));
        self.cut_from_store(member);
    }

    pub(crate) fn heal(&self) {
        self.hosts.iter().chain(&self.site.servers).for_each(Host::reconnect);
    }

    /// Waits until all members use the same primary, and returns it.
    pub(crate) fn wait_primary(&self) -> usize {
        wait::until("one primary for all members", wait::LIMIT * 3, || {
            self.primary_of(0).filter(|node| (1..3).all(|member| self.primary_of(member) == Some(*node)))
        })
    }

    pub(crate) fn finish(&self, workload: Workload) -> Verdict {
        self.heal();
        self.wait_primary();
        workload.wait_writes();
        let verdict = workload.finish(self.wait_primary());
        assert_eq!(verdict.late, [], "acknowledged by an old primary after a write of a new one");
        verdict
    }
}

/// The primary and one instance are cut off. Replication is asynchronous, so only the lease stops their writes.
pub(crate) fn cut_off_with_the_primary(system: System, is_leader: bool) {
    let trial = Trial::start(system, "");
    let member = (trial.instances.leader() + usize::from(!is_leader)) % 3;
    let workload = trial.start_workload();
    trial.isolate(member, 0);
    wait::until("a promotion", wait::LIMIT * 3, || trial.has_promoted().then_some(()));
    assert!(!trial.instances.is_ready(member));
    wait::until_true("the new primary", || trial.primary_of((member + 1) % 3).is_some());
    wait::hold(Duration::from_secs(1));
    let verdict = trial.finish(workload);
    eprintln!("{} asynchronous commits were lost", verdict.lost.len());
    assert_eq!((verdict.duplicated, verdict.failed_but_applied), (vec![], vec![]));
    assert_ne!(trial.wait_primary(), 0);
}

/// The standbys lose the primary, too. So only the other members can tell that it runs.
pub(crate) fn cut_leader_from_the_primary(system: System) {
    let trial = Trial::start(system, "");
    let (leader, workload) = (trial.instances.leader(), trial.start_workload());
    Host::separate(&[&trial.site.servers[0]], trial.site.servers.iter().chain([&trial.hosts[leader]]));
    let is_stored = system != System::Watchdog;
    trial.instances.all[leader].wait_log(if is_stored { "no longer leads" } else { "Starting quarantine" });
    wait::hold(if is_stored { Duration::ZERO } else { LEASE_END });
    wait::until_equal(Some(0), || trial.primary_of((leader + 1) % 3));
    trial.finish(workload).assert_durable();
    assert!(!trial.has_promoted() && !trial.instances.all[leader].log_contains("Starting degeneration"));
}

/// All members lose their `work_dir`, as pods do, and the primary dies before they return.
pub(crate) fn lose_all_files(system: System) {
    let mut trial = Trial::start(system, ANY_ONE);
    trial.start_workload().finish(0).assert_durable();
    let store = trial.instances.store.as_ref().unwrap();
    wait::until_true("the stored record", || store.contains("standby_names"));
    for member in &mut trial.instances.all {
        member.stop();
        for name in ["pgbalancer_primary.json", "pgpool_status"] {
            std::fs::remove_file(member.dir.path().join(name)).unwrap();
        }
    }
    let count = |node| trial.site.cluster.on_node(node, "postgres", "SELECT count(*) FROM public.ledger");
    let rows = count(0);
    trial.site.cluster.nodes[0].kill();
    trial.instances.all.iter_mut().zip(&trial.hosts).for_each(|(member, host)| member.start_on(host));
    assert_eq!(count(trial.wait_primary()), rows);
}

pub(crate) fn lose_the_store(system: System) {
    let mut trial = Trial::start(system, "");
    let workload = trial.start_workload();
    (0..3).for_each(|member| trial.cut_from_store(member));
    wait::hold(LEASE_END);
    workload.wait_writes();
    workload.finish(0).assert_only_open_transactions_failed(0);
    for end in [Balancer::stop, Balancer::kill] {
        end(&mut trial.instances.all[0]);
        trial.instances.all[0].start_on(&trial.hosts[0]);
        assert_eq!(trial.wait_primary(), 0);
    }
    trial.site.cluster.nodes[0].kill();
    wait::hold(LEASE_END * 2);
    assert!(!trial.has_promoted());
    trial.heal();
    assert_ne!(trial.wait_primary(), 0);
}

/// The old program keeps its sessions, and the new one can change the primary meanwhile.
pub(crate) fn upgrade_and_switch_over(system: System) {
    let trial = Trial::start(system, "");
    let (leader, workload) = (trial.instances.leader(), trial.start_workload());
    let (upgraded, mut client) = (&trial.instances.all[leader], trial.connect(leader));
    client.query("BEGIN; CREATE TABLE kept ()").succeeded();
    assert!(upgraded.command(&["--upgrade"]).status().unwrap().success());
    let _successor = Successor(upgraded.command(&["-m", "fast", "stop"]));
    wait::hold(LEASE_END);
    client.query("COMMIT").succeeded();
    assert_eq!(trial.instances.leader(), leader, "the old sessions need the virtual IP");
    switch_over(&trial, workload);
}

/// The leader waits for a transaction on another member, and no client gets an error.
fn switch_over(trial: &Trial, workload: Workload) {
    let leader = trial.instances.leader();
    let [leading, other] = [leader, (leader + 1) % 3].map(|id| &trial.instances.all[id]);
    wait::until_true("the channel", || leading.log().matches("answers on the channel").count() >= 2);
    let mut client = Client::connect(&other.target("postgres"));
    client.query("BEGIN; CREATE TABLE awaited ()").succeeded();
    std::thread::scope(|scope| {
        scope.spawn(|| rest::over_unix(leading, "POST", "/api/v1/nodes/2/promote").success_json());
        wait::until_true("the hold", || rest::over_unix(other, "GET", "/readyz").body.contains("switchover"));
        wait::hold(Duration::from_secs(1));
        client.query("COMMIT").succeeded();
    });
    assert_eq!(trial.wait_primary(), 2);
    client.query("DROP TABLE awaited").succeeded();
    let verdict = trial.finish(workload);
    verdict.assert_durable();
    verdict.assert_only_open_transactions_failed(0);
}

/// Stops the new program of an upgrade, which is no child of the test.
struct Successor(std::process::Command);

impl Drop for Successor {
    fn drop(&mut self) {
        let _ = self.0.output();
    }
}

#[test]
fn cut_off_member_stops_before_the_promotion() {
    cut_off_with_the_primary(System::Etcd, false);
}

#[test]
fn cut_off_watchdog_member_stops_before_the_promotion() {
    cut_off_with_the_primary(System::Watchdog, false);
}

#[test]
fn members_without_files_replace_a_dead_primary() {
    lose_all_files(System::Etcd);
}

#[test]
fn leader_alone_promotes_nothing() {
    cut_leader_from_the_primary(System::Etcd);
}

#[test]
fn switchover_drains_all_members() {
    let trial = Trial::start(System::Etcd, "");
    switch_over(&trial, trial.start_workload());
}

#[test]
fn member_restarts_without_etcd() {
    let store = Store::start(System::Etcd, "127.0.0.1");
    let mut member = Balancer::start(store.configure(with_lease(Conf::of(shared()))));
    member.wait_log("this member has the lease");
    drop(store);
    member.stop();
    member.start_again(&[]);
    Client::connect(&member.target("postgres")).query("CREATE TEMP TABLE written ()").succeeded();
}

#[test]
fn removed_primary_confirms_no_commit() {
    let mut member = Balancer::start(with_lease(Conf::of(shared())));
    let mut client = Client::connect(&member.target("postgres"));
    client.query("BEGIN; SELECT txid_current()").succeeded();
    member.rewrite(|conf| conf.without_node(0));
    let mut position = member.log().len();
    member.reload();
    member.wait_log_after(&mut position, "LOG:  this member has no lease for writes");
    client.assert_query_ends("COMMIT", "08006");
}

#[test]
fn commit_after_the_end_of_the_lease_is_uncertain() {
    let cluster = Cluster::private();
    let member = Balancer::start(with_lease(Conf::of(&cluster)));
    cluster.prepare("postgres", "CREATE TABLE keys (id int UNIQUE INITIALLY DEFERRED)");
    let mut rival = Client::connect(&cluster.target(0, "postgres"));
    rival.query("BEGIN; INSERT INTO keys VALUES (1), (2)").succeeded();
    let mut clients = [(); 2].map(|()| Client::connect(&member.target("postgres")));
    clients[0].query("BEGIN; INSERT INTO keys VALUES (1)").succeeded();
    clients[0].simple("COMMIT").send();
    clients[1].simple("INSERT INTO keys VALUES (2)").send();
    wait::until_true("two commits", || {
        cluster.on_primary("postgres", "SELECT count(*) FROM pg_locks WHERE NOT granted") == "2"
    });
    let replies = after_lease(&member, || {
        rival.query("ROLLBACK").succeeded();
        clients.each_mut().map(|client| client.read_until('E'))
    });
    replies.into_iter().for_each(|reply| assert_eq!(reply.error_code(), "08007"));
    Client::connect(&member.target("postgres")).query("INSERT INTO keys VALUES (3)").succeeded();
}

#[test]
fn kubernetes_accepts_the_chart_and_its_role_suffices() {
    let mut instances =
        Instances::start(System::Kubernetes, &Conf::of(shared()).set("num_init_children", "1"));
    let kubernetes = instances.store.as_ref().unwrap().kubernetes.as_ref().unwrap();
    let promoting = "parameters.failover_by_sql=on,tlsSecret=tls,adminSecret=admin";
    for (values, kind, replicas) in [("", "Deployment", 2), (promoting, "StatefulSet", 3)] {
        let objects = kubernetes.install_chart(values);
        assert_eq!(objects.iter().find(|it| it["kind"] == kind).unwrap()["spec"]["replicas"], replicas);
    }
    let other = "apis/coordination.k8s.io/v1/namespaces/default/leases/other";
    assert!(kubernetes.request("member", other, &[]).contains("Forbidden"));

    instances.all.remove(instances.leader());
    instances.leader();
    // Another program promotes, so nothing depends on the store, or on other members.
    instances.store = None;
    instances.all.pop();
    instances.all[0].wait_log("could not renew the membership");
    wait::hold(LEASE_END);
    assert!(instances.is_ready(0));
    Client::connect(&instances.all[0].target("postgres")).query("CREATE TEMP TABLE written ()").succeeded();
}
