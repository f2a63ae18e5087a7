//! Switchovers and kills of the primary, one after the other, under 32 clients that read and write. The variables
//! SWITCHOVERS and KILLS set their numbers. With `--no-capture`, the test prints how long writes have waited.

use std::thread;
use std::time::{Duration, Instant};

use super::failover::{conf, start, wait_statuses};
use super::failover_under_load::CLIENTS;
use crate::harness::balancer::Conf;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::pcp::{self, tool};
use crate::harness::recovery::{source, with_settings};
use crate::harness::seeds::number;
use crate::harness::tools::own_tool;
use crate::harness::{Balancer, Client, Cluster, process, wait};

pub(crate) fn count(variable: &str, default: usize) -> usize {
    number(variable).map_or(default, |it| it as usize)
}

pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    pub(crate) balancer: Balancer,
    scripts: tempfile::TempDir,
    pub(crate) primary: usize,
    /// Beginning of the `application_name` of each standby; its node ID follows.
    standby_name: &'static str,
}

impl Fixture {
    pub(crate) fn new(change: impl FnOnce(Conf) -> Conf) -> Fixture {
        let cluster = Cluster::private();
        let conf = conf(&cluster)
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
        // The script calls pcp_attach_node.
        let tool = process::accessible_copy(&own_tool("pcp_attach_node"), self.scripts.path());
        let (dir, tools) = (self.scripts.path().display(), tool.parent().unwrap().display());
        self.balancer.rewrite(|conf| {
            let conf = conf
                .set("failover_command", &format!("'{dir}/failover.sh %d %h %p %D %m %H %M %P %r %R %N %S'"))
                .set(
                    "follow_primary_command",
                    &format!(
                        "'PATH={tools}:$PATH PCPPASSFILE={dir}/pcppass {dir}/follow_primary.sh %d %h %p %D %m %H %M %P %r %R'"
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
    pub(crate) fn settle(&self) {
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
    pub(crate) fn switch_over(&mut self) {
        let next = (self.primary + 1) % 3;
        tool(&self.balancer, &format!("pcp_promote_node {next}")).succeeded();
        self.primary = next;
    }

    pub(crate) fn kill_primary(&mut self) {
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

    /// Repeats an operation under load. `errors`: the limit for the errors of each client in each operation.
    fn repeat(&mut self, times: usize, errors: usize, operate: impl Fn(&mut Fixture, usize)) {
        self.cluster.on_node(self.primary, "postgres", LEDGER);
        let ledger =
            "SELECT to_regclass('ledger') IS NOT NULL AND pg_relation_size(to_regclass('ledger')) = 0";
        (0..3).for_each(|node| {
            wait::until_equal("t".to_owned(), || self.cluster.on_node(node, "postgres", ledger))
        });
        let workload = Workload::start(&[self.balancer.target("postgres")], CLIENTS, self.cluster.targets());
        for number in 0..times {
            operate(self, number);
            workload.wait_writes();
            self.settle();
        }
        let verdict = workload.finish(self.primary);
        verdict.assert_sound();
        verdict.assert_only_open_transactions_failed(times * errors * CLIENTS);
    }

    fn repeat_switchovers(&mut self, times: usize, operate: impl Fn(&mut Fixture, usize)) {
        self.repeat(times, 0, operate);
    }

    fn repeat_kills(&mut self, times: usize) {
        self.repeat(times, 1, |fixture, _| fixture.kill_primary());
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
