//! Switchovers and kills of the primary, one after the other, under 32 clients that read and write. The variables
//! SWITCHOVERS and KILLS set their numbers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use pgbalancer::pgclient::client::{Client as PlainClient, Limits, Target};

use super::failover::{conf, start, wait_statuses};
use super::failover_under_load::{
    CLIENTS, LEDGER, WriteHistory, check, only_open_transactions_failed, write_row,
};
use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load, LoadReport};
use crate::harness::pcp::{self, tool};
use crate::harness::recovery::{source, with_settings};
use crate::harness::{Balancer, Client, Cluster, process, wait};

pub(super) fn count(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |number| number.parse().expect("a number"))
}

/// Asks all servers directly, all the time, whether they accept writes.
struct RoleWatch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Roles>,
}

#[derive(Default)]
struct Roles {
    /// When a server became the primary.
    promotions: Vec<Instant>,
    /// Servers that accepted writes at the same time.
    conflicts: Vec<[usize; 2]>,
}

impl RoleWatch {
    fn start(cluster: &Cluster, primary: usize) -> RoleWatch {
        let stop = Arc::new(AtomicBool::new(false));
        let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
        let thread = thread::spawn({
            let stop = Arc::clone(&stop);
            move || watch(&ports, primary, &stop)
        });
        RoleWatch { stop, thread }
    }

    fn finish(self) -> Roles {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

fn watch(ports: &[u16], mut primary: usize, stop: &AtomicBool) -> Roles {
    const LIMIT: Duration = Duration::from_secs(2);
    let mut clients: Vec<Option<PlainClient>> = ports.iter().map(|_| None).collect();
    let mut is_writable = |node: usize| {
        let target = Target {
            host: "127.0.0.1".to_owned(),
            port: ports[node],
            user: "postgres".to_owned(),
            database: "postgres".to_owned(),
            application_name: "watch",
            tls: None,
            password_command: None,
        };
        let kept = clients[node].take();
        let Some(mut client) = kept.or_else(|| PlainClient::connect(&target, None, Limits::from(LIMIT)).ok())
        else {
            return false;
        };
        let rows = client.rows("SELECT pg_is_in_recovery()", LIMIT);
        let answer = rows.ok().and_then(|rows| rows[0][0].clone());
        clients[node] = answer.is_some().then_some(client);
        answer.as_deref() == Some("f")
    };
    let mut roles = Roles::default();
    while !stop.load(Ordering::Relaxed) {
        let writable: Vec<usize> = (0..ports.len()).filter(|node| is_writable(*node)).collect();
        match writable[..] {
            [one] if one != primary => {
                roles.promotions.push(Instant::now());
                primary = one;
            }
            // The first one may have stopped before the second one was promoted.
            [one, other, ..] if is_writable(one) => roles.conflicts.push([one, other]),
            _ => thread::sleep(Duration::from_millis(5)),
        }
    }
    roles
}

/// Pause of a client after each round. Without it, the clients take the CPU time that the operations need.
const PAUSE: Duration = Duration::from_millis(50);

/// Clients that write rows, and check after each one that they see all their rows.
struct Clients {
    load: Load,
    started: Instant,
    history: Arc<Mutex<WriteHistory>>,
    stale: Arc<Mutex<Vec<String>>>,
}

impl Clients {
    fn start(balancer: &Balancer) -> Clients {
        let (history, stale) = (Arc::<Mutex<WriteHistory>>::default(), Arc::<Mutex<Vec<String>>>::default());
        let rows: Arc<Vec<AtomicU64>> = Arc::new((0..CLIENTS).map(|_| AtomicU64::new(0)).collect());
        let started = Instant::now();
        let load = Load::start(&balancer.target("postgres"), CLIENTS, {
            let (history, stale) = (Arc::clone(&history), Arc::clone(&stale));
            move |client, number, round| {
                write_row(client, number, round, &history)?;
                let written = rows[number].fetch_add(1, Ordering::Relaxed) + 1;
                let sql =
                    format!("SELECT count(*), current_setting('port') FROM ledger WHERE client = {number}");
                let reply = load::run(client, &sql)?;
                let seen: u64 = reply.value().unwrap().parse().unwrap();
                if seen < written {
                    let port = reply.rows()[0][1].clone().unwrap_or_default();
                    stale.lock().unwrap().push(format!("{seen} of {written} rows on port {port}"));
                }
                thread::sleep(PAUSE);
                Ok(())
            }
        });
        let clients = Clients { load, started, history, stale };
        clients.wait_rounds(200);
        clients
    }

    fn wait_rounds(&self, count: u64) {
        let before = self.load.completed_rounds();
        wait::until_true("clients to go on", || self.load.completed_rounds() >= before + count);
    }

    /// Checks the rows on a node, and returns the errors of the clients.
    fn finish(self, cluster: &Cluster, primary: usize) -> (LoadReport, Instant) {
        let report = self.load.finish();
        check(&cluster.target(primary, "postgres"), &self.history.lock().unwrap());
        let stale = self.stale.lock().unwrap();
        assert!(stale.is_empty(), "stale reads: {stale:?}");
        (report, self.started)
    }
}

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) balancer: Balancer,
    scripts: tempfile::TempDir,
    primary: usize,
    /// Beginning of the `application_name` of each standby; its node ID follows.
    standby_name: &'static str,
}

impl Fixture {
    pub(super) fn new(change: impl FnOnce(Conf) -> Conf) -> Fixture {
        let cluster = Cluster::private();
        cluster.prepare("postgres", &format!("{LEDGER}; CREATE INDEX ON ledger (client, round)"));
        let conf = conf(&cluster)
            .without_statement_log()
            .set("num_init_children", "4")
            .set("read_after_write", "session")
            .set("auto_failback", "on")
            .set("auto_failback_interval", "1")
            .set("failover_by_sql", "on");
        let balancer = start(change(conf));
        let scripts = process::server_dir("scripts");
        let fixture = Fixture { cluster, balancer, scripts, primary: 0, standby_name: "node" };
        fixture.settle();
        fixture
    }

    /// Lets the sample scripts promote nodes and re-point standbys.
    fn use_sample_scripts(&mut self) {
        let bin = self.cluster.nodes[0].bin.display().to_string();
        let pcp = format!("(-h localhost -p {} -U {} -w)", self.balancer.pcp_port(), pcp::USER);
        let follow =
            [("PGBIN", bin.as_str()), ("REPLICATION_USER", "postgres"), ("PCP", &pcp), ("LIMIT", "60")];
        for (name, settings) in [("failover.sh", &follow[..2]), ("follow_primary.sh", &follow[..])] {
            let text = with_settings(&source("conf-samples").join(name), settings);
            process::write_script(&self.scripts.path().join(name), text);
        }
        let passwords = self.scripts.path().join("pcppass");
        process::write(&passwords, format!("*:*:{}:{}\n", pcp::USER, pcp::PASSWORD));
        std::fs::set_permissions(&passwords, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let dir = self.scripts.path().display();
        self.balancer.rewrite(|conf| {
            let conf = conf
                .set("failover_command", &format!("'{dir}/failover.sh %d %h %p %D %m %H %M %P %r %R %N %S'"))
                .set(
                    "follow_primary_command",
                    &format!(
                        "'PCPPASSFILE={dir}/pcppass {dir}/follow_primary.sh %d %h %p %D %m %H %M %P %r %R'"
                    ),
                );
            (0..3).fold(conf, |conf, node| {
                conf.set(&format!("backend_application_name{node}"), &format!("'server{node}'"))
            })
        });
        self.balancer.reload();
        self.standby_name = "server";
    }

    /// Waits until all nodes are in use, and lets commits wait for both standbys, so that a kill loses none.
    pub(super) fn settle(&self) {
        wait_statuses(&self.balancer, ["up", "up", "up"]);
        self.cluster.wait_streaming(self.primary, 2);
        for node in 0..3 {
            let standbys = if node == self.primary { "2 (*)" } else { "" };
            let mut client = Client::connect(&self.cluster.target(node, "postgres"));
            client.query(&format!("ALTER SYSTEM SET synchronous_standby_names = '{standbys}'")).succeeded();
            client.query("ALTER SYSTEM SET log_statement = 'none'").succeeded();
            client.query("SELECT pg_reload_conf()").succeeded();
        }
    }

    fn set_failover_command(&mut self, command: &str) {
        let command = format!("'{command}'");
        self.balancer
            .rewrite(|conf| conf.set("failover_command", &command).set("failover_wait_timeout", "20"));
        self.balancer.reload();
    }

    /// Makes another node the primary, while clients work.
    pub(super) fn switch_over(&mut self) {
        let next = (self.primary + 1) % 3;
        tool(&self.balancer, &format!("pcp_promote_node {next}")).succeeded();
        self.primary = next;
    }

    pub(super) fn kill_primary(&mut self) {
        let killed = self.primary;
        self.cluster.nodes[killed].kill();
        let is_primary = |node: &usize| {
            *node != killed && self.cluster.on_node(*node, "postgres", "SELECT pg_is_in_recovery()") == "f"
        };
        self.primary = wait::until("a promotion", wait::LIMIT, || (0..3).find(is_primary));
        let nodes = &self.cluster.nodes;
        nodes[killed].rebuild_as_standby(&nodes[self.primary], self.standby_name);
        self.rebuild_if_diverged(3 - killed - self.primary);
    }

    /// Rebuilds a standby that has received more WAL than the new primary, and so cannot follow it. A failover_command
    /// promotes the first node, not the one with most WAL.
    fn rebuild_if_diverged(&self, node: usize) {
        /// Such a standby connects again and again, and then seems to stream for a moment.
        const CHECKS: usize = 20;
        let follows =
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND application_name = ";
        let follows = format!("{follows}'{}{node}'", self.standby_name);
        let limit = Instant::now() + Duration::from_secs(10);
        let mut successes = 0;
        while successes < CHECKS {
            successes = match self.cluster.on_node(self.primary, "postgres", &follows).as_str() {
                "1" => successes + 1,
                _ => 0,
            };
            if successes == 0 && limit < Instant::now() {
                let nodes = &self.cluster.nodes;
                return nodes[node].rebuild_as_standby(&nodes[self.primary], self.standby_name);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Repeats an operation under load. Returns the report of the clients.
    fn repeat(&mut self, times: usize, operate: impl Fn(&mut Fixture, usize)) -> LoadReport {
        self.cluster.on_node(self.primary, "postgres", "TRUNCATE ledger");
        let watch = RoleWatch::start(&self.cluster, self.primary);
        let clients = Clients::start(&self.balancer);
        for number in 0..times {
            operate(self, number);
            clients.wait_rounds(100);
            self.settle();
        }
        let roles = watch.finish();
        let (report, started) = clients.finish(&self.cluster, self.primary);
        assert!(roles.conflicts.is_empty(), "two writable servers: {:?}", roles.conflicts);
        let gap = |at: &Instant| {
            let at = at.duration_since(started);
            report.first_after(at).expect("a row after the promotion") - at
        };
        let mut gaps: Vec<Duration> = roles.promotions.iter().map(gap).collect();
        gaps.sort();
        eprintln!(
            "{times} operations: {} promotions, {} rounds, {} errors; time from a promotion to the next row: median {:?}, maximum {:?}",
            gaps.len(),
            report.completed_rounds,
            report.errors.len(),
            gaps.get(gaps.len() / 2).copied().unwrap_or_default(),
            gaps.last().copied().unwrap_or_default()
        );
        report
    }

    fn repeat_switchovers(&mut self, times: usize, operate: impl Fn(&mut Fixture, usize)) {
        let report = self.repeat(times, operate);
        assert!(report.errors.is_empty(), "{:?}", report.errors);
        assert!(report.disconnects.is_empty(), "{:?}", report.disconnects);
    }

    fn repeat_kills(&mut self, times: usize) {
        let report = self.repeat(times, |fixture, _| fixture.kill_primary());
        only_open_transactions_failed(&report, times);
    }
}

/// All parts share the servers. In the second part no node is promoted, so the old primary, which is a standby by
/// then, must become writable again. After a crash, SQL replaces a missing script.
#[test]
fn operations_lose_nothing_under_load() {
    const BAD_SCRIPTS: [(&str, &str); 3] = [
        ("exit 1", "failover_command failed: exit status 1"),
        ("/nowhere/failover.sh", "failover_command failed: exit status 127"),
        ("exec sleep 600", "failover_command has not finished in time"),
    ];
    let (switchovers, kills) = (count("SWITCHOVERS", 1), count("KILLS", 1));
    let mut fixture = Fixture::new(|conf| conf);
    fixture.repeat_switchovers(switchovers, |fixture, _| fixture.switch_over());
    fixture.repeat_kills(kills);

    fixture.repeat_switchovers(switchovers, |fixture, number| {
        let (command, why) = BAD_SCRIPTS[number % 3];
        fixture.set_failover_command(command);
        let refused = tool(&fixture.balancer, &format!("pcp_promote_node {}", (fixture.primary + 1) % 3));
        assert!(refused.err.contains(why), "{} {}", refused.out, refused.err);
    });
    fixture.set_failover_command("/nowhere/failover.sh");
    fixture.repeat_kills(kills);

    fixture.use_sample_scripts();
    fixture.repeat_switchovers(switchovers, |fixture, _| fixture.switch_over());
    fixture.repeat_kills(kills);
}
