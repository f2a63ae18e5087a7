//! Failover and failback: arguments of the commands, node statuses and the status file.
//! Each test has a cluster of its own.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::balancer::{Conf, Program};
use crate::harness::history::{LEDGER, Workload};
use crate::harness::pcp::{self, tool};
use crate::harness::{Balancer, Client, Cluster, process, wait};

/// Directory of scripts and of the files that they write.
pub(crate) struct Scripts {
    dir: tempfile::TempDir,
}

/// All placeholders, each with its letter.
pub(crate) const ALL_PLACEHOLDERS: &str = "d=%d h=%h p=%p D=%D m=%m H=%H M=%M P=%P r=%r R=%R N=%N S=%S";

impl Scripts {
    pub(crate) fn new() -> Scripts {
        Scripts { dir: process::server_dir("scripts") }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command that appends its arguments to the file `name`, one line a run, and then runs `then`.
    pub(crate) fn command(&self, name: &str, arguments: &str, then: &str) -> String {
        let (script, notes) = (self.path(&format!("{name}.sh")), self.path(name));
        process::write(&script, format!("echo \"$@\" >>'{}'\n{then}\n", notes.display()));
        format!("'sh {} {arguments}'", script.display())
    }

    pub(crate) fn recorded_runs(&self, name: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.path(name)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn wait_runs(&self, name: &str, count: usize) -> Vec<String> {
        wait::until(&format!("{count} notes of {name}"), wait::LIMIT, || {
            Some(self.recorded_runs(name)).filter(|notes| notes.len() >= count)
        })
    }
}

/// Expected expansion of `ALL`.
fn expected_arguments(
    cluster: &Cluster,
    node: usize,
    new_main: usize,
    old_main: usize,
    old_primary: usize,
) -> String {
    let port = |node: usize| cluster.nodes[node].port;
    let data = |node: usize| cluster.nodes[node].data().display().to_string();
    format!(
        "d={node} h=127.0.0.1 p={} D={} m={new_main} H=127.0.0.1 M={old_main} P={old_primary} r={} R={} \
         N=127.0.0.1 S={}",
        port(node),
        data(node),
        port(new_main),
        data(new_main),
        port(old_primary)
    )
}

/// Checks the health of each node every second.
pub(crate) fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .with_data_directories(cluster)
        .set("num_init_children", "2")
        .set("sessions_per_child", "20")
        .set("health_check_period", "1")
        .set("health_check_user", "'postgres'")
}

/// Script that promotes the new main node if the primary has failed.
pub(crate) fn promote_command(cluster: &Cluster) -> String {
    let pg_ctl = cluster.nodes[0].bin.join("pg_ctl");
    format!(
        "for word; do eval \"${{word%%=*}}_is=${{word#*=}}\"; done\n\
         if [ \"$d_is\" = \"$P_is\" ]; then {} -D \"$R_is\" -w -s promote; fi",
        pg_ctl.display()
    )
}

pub(crate) fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

fn show(balancer: &Balancer, column: &str) -> Vec<String> {
    Client::connect(&balancer.target("postgres")).query("SHOW POOL_NODES").succeeded().column(column)
}

pub(crate) fn wait_statuses(balancer: &Balancer, expected: [&str; 3]) {
    let is_up = |status: String| if status == "waiting" { "up".to_owned() } else { status };
    let found = || show(balancer, "status").into_iter().map(is_up).collect::<Vec<_>>();
    wait::until_equal(expected.map(str::to_owned).to_vec(), found);
}

pub(crate) fn status_file(balancer: &Balancer) -> String {
    std::fs::read_to_string(balancer.dir.path().join("pgpool_status")).unwrap_or_default()
}

/// Log lines of the main process about failover.
fn lines(balancer: &Balancer) -> Vec<String> {
    let log = balancer.log();
    let texts = log.lines().filter_map(|line| line.split_once("LOG:  ").map(|(_, text)| text.to_owned()));
    let begins = [
        "received",
        "Pgpool-II",
        "===",
        "execute",
        "failover",
        "starting",
        "start ",
        "find_primary_node_rep",
    ];
    texts.filter(|text| begins.iter().any(|begin| text.starts_with(begin))).collect()
}

#[test]
fn follow_primary_command_runs_after_promotion() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, &promote_command(&cluster)))
        .set(
            "follow_primary_command",
            &scripts.command("follow", ALL_PLACEHOLDERS, "echo up; echo down >&2"),
        );
    let balancer = start(conf);
    wait::until_equal("up\nup\nup\n".to_owned(), || status_file(&balancer));
    cluster.nodes[0].kill();
    let followed = scripts.wait_runs("follow", 2);
    assert_eq!(scripts.recorded_runs("failover"), [expected_arguments(&cluster, 0, 1, 0, 0)]);
    assert_eq!(
        followed,
        [expected_arguments(&cluster, 0, 1, 0, 0), expected_arguments(&cluster, 2, 1, 0, 0)]
    );
    wait_statuses(&balancer, ["down", "up", "down"]);
    assert_eq!(show(&balancer, "role"), ["standby", "primary", "standby"]);
    wait::until_equal("down\nup\ndown\n".to_owned(), || status_file(&balancer));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE after_it (n int)").succeeded();
    assert_eq!(client.query_value("SELECT inet_server_port()"), cluster.nodes[1].port.to_string());
    balancer.wait_log("follow_primary_command for node 2: up");
    balancer.wait_log("follow_primary_command for node 2: down");
    balancer.wait_log("follow_primary_command for node 2 succeeded after ");
    let host = |node: usize| format!("host 127.0.0.1({})", cluster.nodes[node].port);
    let mut expected = vec![
        "Pgpool-II parent process has received failover request".to_owned(),
        format!("=== Starting degeneration. shutdown {} ===", host(0)),
        format!(
            "execute command: sh {} {}",
            scripts.path("failover.sh").display(),
            expected_arguments(&cluster, 0, 1, 0, 0)
        ),
    ];
    let found = lines(&balancer);
    assert!(
        found[0].starts_with("received degenerate backend request for node_id: 0 from pid ["),
        "{found:?}"
    );
    assert_eq!(found[1..4], expected);
    expected = vec![
        format!("starting follow degeneration. shutdown {}", host(0)),
        format!("starting follow degeneration. shutdown {}", host(2)),
        "failover: 2 follow backends have been degenerated".to_owned(),
        "failover: set new primary node: 1".to_owned(),
        "failover: set new main node: 1".to_owned(),
        format!("=== Failover done. shutdown {} ===", host(0)),
        "start triggering follow command.".to_owned(),
    ];
    let at = found.iter().position(|line| *line == expected[0]).expect("the follow degeneration");
    assert_eq!(found[at..at + 7], expected, "{found:?}");
}

#[test]
fn streaming_standby_is_reattached_by_auto_failback() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("auto_failback", "off")
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, "exit 7"))
        .set("failback_command", &scripts.command("failback", ALL_PLACEHOLDERS, ""))
        .set("auto_failback_interval", "1");
    let mut balancer = start(conf);
    cluster.nodes[1].kill();
    wait_statuses(&balancer, ["up", "down", "up"]);
    assert_eq!(scripts.wait_runs("failover", 1), [expected_arguments(&cluster, 1, 0, 0, 0)]);
    balancer.wait_log("failover_command for node 1 failed: exit status 7 after");
    cluster.nodes[1].start();
    // The node streams again but stays detached.
    wait::until_equal("streaming".to_owned(), || show(&balancer, "replication_state")[1].clone());
    wait_statuses(&balancer, ["up", "down", "up"]);
    assert!(scripts.recorded_runs("failback").is_empty());
    balancer.rewrite(|conf| conf.set("auto_failback", "on"));
    balancer.reload();
    wait_statuses(&balancer, ["up", "up", "up"]);
    assert_eq!(scripts.wait_runs("failback", 1), [expected_arguments(&cluster, 1, 0, 0, 0)]);
    balancer.wait_log("request auto failback, node id:1");
    balancer.wait_log(&format!("=== Failback done. reconnect host 127.0.0.1({}) ===", cluster.nodes[1].port));
    wait::until_equal("up\nup\nup\n".to_owned(), || status_file(&balancer));
}

#[test]
fn disallow_to_failover_keeps_the_node_attached() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, ""))
        .set("backend_flag1", "'DISALLOW_TO_FAILOVER'");
    let balancer = start(conf);
    let text = "is canceled because failover is disallowed on the node";
    cluster.nodes[1].kill();
    wait::until_true("the health check to notice", || {
        balancer.log_contains("failover is disallowed") || balancer.log_contains(text)
    });
    cluster.nodes[2].kill();
    wait_statuses(&balancer, ["up", "up", "down"]);
    assert_eq!(scripts.wait_runs("failover", 1), [expected_arguments(&cluster, 2, 0, 0, 0)]);
}

#[test]
fn failover_on_backend_shutdown_detaches_stopped_node() {
    let cluster = Cluster::private();
    for (wanted, status) in [("off", "up"), ("on", "down")] {
        let conf = conf(&cluster)
            .with_fixed_read_node()
            .set("pool_mode", "session")
            .set("health_check_period", "0")
            .set("failover_on_backend_error", "off")
            .set("failover_on_backend_shutdown", wanted)
            .weights([0, 1, 0]);
        let balancer = start(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query_value("SELECT inet_server_port()"), cluster.nodes[1].port.to_string());
        cluster.nodes[1].stop();
        balancer.wait_log("connection to backend 1 was lost: FATAL: terminating connection due to administrator command (57P01)");
        // In both cases another node serves the session.
        assert_ne!(client.query_value("SELECT inet_server_port()"), cluster.nodes[1].port.to_string());
        wait_statuses(&balancer, ["up", status, "up"]);
        cluster.nodes[1].start();
    }
}

#[test]
fn failover_commands_run_one_after_the_other() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let command = scripts.command("failover", "%d %m %P", "sleep 0.5; echo done >>\"$0.ends\"");
    let balancer = start(conf(&cluster).set("failover_command", &command));
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    wait_statuses(&balancer, ["up", "down", "down"]);
    wait::until_equal(2, || scripts.recorded_runs("failover.sh.ends").len());
    let mut notes = scripts.recorded_runs("failover");
    notes.sort();
    assert_eq!(notes, ["1 0 0", "2 0 0"]);
    let found = lines(&balancer);
    let begins: Vec<usize> = (0..found.len()).filter(|at| found[*at].starts_with("execute")).collect();
    let ended = found.iter().position(|line| line.starts_with("failover_command for node")).unwrap();
    assert!(begins[0] < ended && ended < begins[1], "{found:?}");
    wait::until_equal("up\ndown\ndown\n".to_owned(), || status_file(&balancer));
}

#[test]
fn hung_failover_command_does_not_block_sessions() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let hang = "trap 'echo ended >>$0.ends; exit 1' TERM; while :; do sleep 0.1; done";
    let conf = conf(&cluster)
        .with_fixed_read_node()
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, hang))
        .set("failover_wait_timeout", "60");
    let mut balancer = start(conf);
    cluster.nodes[0].kill();
    scripts.wait_runs("failover", 1);
    // New sessions can connect and read in the meantime.
    wait_statuses(&balancer, ["down", "up", "up"]);
    assert_eq!(Client::connect(&balancer.target("postgres")).query("SELECT 1").value().as_deref(), Some("1"));
    balancer.wait_log("failover_command for node 0 is still running after 10 s");
    // An operator promotes a standby in place of the script.
    cluster.nodes[2].promote();
    wait::until_equal("primary".to_owned(), || show(&balancer, "role")[2].clone());
    Client::connect(&balancer.target("postgres")).query("CREATE TABLE after_it (n int)").succeeded();
    let begin = Instant::now();
    balancer.stop();
    assert!(begin.elapsed() < Duration::from_secs(8), "{:?}", begin.elapsed());
    assert_eq!(scripts.recorded_runs("failover.sh.ends"), ["ended"]);
}

#[test]
fn failover_requests_are_ignored_during_shutdown() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster).set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, ""));
    let mut balancer = start(conf);
    // The supervisor gets the failover request and the stop signal at the same time. In the middle of a turn of its
    // loop, it would have looked for signals already.
    wait::until_true("the supervisor to wait for events", || process::is_sleeping(balancer.pid()));
    process::stop(balancer.pid());
    cluster.nodes[0].kill();
    balancer.wait_log("health check failed on node 0 (timeout:0)");
    balancer.signal(Signal::SIGINT);
    process::resume(balancer.pid());
    assert!(balancer.exit().success());
    assert!(scripts.recorded_runs("failover").is_empty());
    assert!(!balancer.log_contains("=== Starting degeneration"));
}

#[test]
fn late_primary_is_used_after_the_search_has_ended() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, "exit 3"))
        .set("follow_primary_command", &scripts.command("follow", ALL_PLACEHOLDERS, ""))
        .set("search_primary_node_timeout", "1");
    let balancer = start(conf);
    cluster.nodes[0].kill();
    balancer.wait_log("failover_command for node 0 failed: exit status 3 after ");
    balancer.wait_log(
        "no primary node was found within search_primary_node_timeout (1 s): sessions no longer wait for one",
    );
    balancer.wait_log("failover: no follow backends are degenerated");
    balancer.wait_log("failover: set new primary node: -1");
    wait_statuses(&balancer, ["down", "up", "up"]);
    cluster.nodes[1].promote();
    wait::until_equal("primary".to_owned(), || show(&balancer, "role")[1].clone());
    balancer.wait_log("failover: set new primary node: 1");
    assert!(scripts.recorded_runs("follow").is_empty());
}

#[test]
fn status_file_keeps_nodes_detached_after_restart() {
    let cluster = Cluster::private();
    let mut balancer = start(conf(&cluster).set("auto_failback", "off"));
    let path = balancer.dir.path().join("pgpool_status");
    let name = path.display().to_string();
    balancer.wait_log(&format!("Backend status file {name} does not exist"));
    cluster.nodes[1].kill();
    wait::until_equal("up\ndown\nup\n".to_owned(), || status_file(&balancer));
    cluster.nodes[1].start();
    let mut restart = |content: Option<&[u8]>, options: &[&'static str], expected: [&str; 3], line: &str| {
        balancer.stop();
        content.into_iter().for_each(|content| process::write(&path, content));
        balancer.start_again(options);
        balancer.wait_log(line);
        wait_statuses(&balancer, expected);
    };
    let down = |node| format!("reading status file: {node} th backend is set to down status");
    restart(None, &[], ["up", "down", "up"], &down(1));
    let old: Vec<u8> = [2i32, 2, 3].into_iter().chain([0; 125]).flat_map(i32::to_ne_bytes).collect();
    restart(Some(&old), &[], ["up", "up", "down"], &down(2));
    // After the start the file is rewritten in the current format.
    wait::until_equal("up\nup\ndown\n".to_owned(), || std::fs::read_to_string(&path).unwrap());
    let discarded = format!("Backend status file {name} discarded");
    restart(None, &["-D"], ["up", "up", "up"], &discarded);
    let ignored = "no backend is up in status file, ignoring it";
    restart(Some(b"down\ndown\ndown\n"), &[], ["up", "up", "up"], ignored);
}

#[test]
fn upgrade_hands_over_node_statuses() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let command = scripts.command("failover", "%d %m %P", "");
    let mut balancer = start(conf(&cluster).set("auto_failback", "off").set("failover_command", &command));
    let mut old = Client::connect(&balancer.target("postgres"));
    cluster.nodes[1].kill();
    wait_statuses(&balancer, ["up", "down", "up"]);
    cluster.nodes[1].start();
    scripts.wait_runs("failover", 1);
    // Only the old process checks the health of nodes.
    balancer.rewrite(|conf| conf.set("health_check_period", "0"));
    let upgrade = balancer.command(&["--upgrade"]).output().unwrap();
    assert!(upgrade.status.success(), "{}", String::from_utf8_lossy(&upgrade.stderr));
    wait_statuses(&balancer, ["up", "down", "up"]);
    // Only one of the two processes runs the failover, and the sessions of both see the result.
    cluster.nodes[2].kill();
    wait_statuses(&balancer, ["up", "down", "down"]);
    let seen = || old.query("SHOW POOL_NODES").succeeded().column("status")[1..].to_vec();
    wait::until_equal(vec!["down".to_owned(), "down".to_owned()], seen);
    assert_eq!(scripts.wait_runs("failover", 2), ["1 0 0", "2 0 0"]);
    let stop = balancer.command(&["-m", "fast", "stop"]).output().unwrap();
    assert!(stop.status.success());
    assert!(matches!(Program::under_test(), Program::Pgbalancer(_)));
}

#[test]
fn clients_wait_for_a_restart_of_the_only_server() {
    let cluster = Cluster::without_standbys();
    let conf = |flag| Conf::of(&cluster).set("backend_flag0", flag).set("failover_wait_timeout", "60");
    let [kept, detached] =
        ["DISALLOW_TO_FAILOVER", "ALLOW_TO_FAILOVER"].map(|flag| Balancer::start(conf(flag)));
    let impatient = Balancer::start(conf("DISALLOW_TO_FAILOVER").set("failover_wait_timeout", "2"));
    let mut earlier = Client::connect(&kept.target("postgres"));
    cluster.primary().kill();
    detached.wait_log("=== Failover done.");
    earlier.simple("SELECT 1").send();
    let log_in = |balancer: &Balancer, user: &str| {
        let mut psql = crate::harness::tools::psql(&balancer.target("postgres").with_user(user));
        psql.args(["-c", "SELECT txid_current()"]).env("PGPASSWORD", format!("{user}_secret"));
        std::thread::spawn(move || crate::harness::tools::run(&mut psql))
    };
    let waiting =
        [&kept, &detached].map(|balancer| ["alice", "scram_user"].map(|user| log_in(balancer, user)));
    let error = log_in(&impatient, "alice").join().unwrap().err;
    assert!(error.contains("Start a server"), "{error}");
    cluster.primary().start();
    earlier.read_until_ready().succeeded();
    for client in waiting.into_iter().flatten() {
        client.join().unwrap().succeeded();
    }
}

#[test]
fn first_attached_node_works_after_all_were_down() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", "%d %m %H %P %N", ""))
        .set("failback_command", &scripts.command("failback", "%d %m %M %P", ""))
        .set("search_primary_node_timeout", "20")
        .set("auto_failback", "on")
        .set("auto_failback_interval", "1");
    let balancer = start(conf);
    for (count, node) in [1, 2, 0].into_iter().enumerate() {
        cluster.nodes[node].kill();
        scripts.wait_runs("failover", count + 1);
        let place = format!("host 127.0.0.1({})", cluster.nodes[node].port);
        balancer.wait_log(&format!("=== Failover done. shutdown {place} ==="));
    }
    assert_eq!(scripts.recorded_runs("failover")[2], "0 -1  0 127.0.0.1");
    balancer.wait_log(
        "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node",
    );
    assert!(
        balancer.log_contains("WARNING:  All the DB nodes are in down status and skip writing status file.")
    );
    assert_eq!(status_file(&balancer), "up\ndown\ndown\n", "unchanged since the last node went down");
    let refused = Client::try_connect(&balancer.target("postgres"), &[]).err().expect("an error");
    assert!(refused.message.contains("all backend nodes are down"), "{refused:?}");
    cluster.nodes.iter().for_each(|node| node.start());
    // The last primary is attached as soon as it runs.
    wait::until_equal(vec!["up".to_owned(); 3], || pg_statuses(&balancer));
    wait::until_true("node 0 to be attached", || pcp::node(&balancer, 0)[2] != "3");
    Client::connect(&balancer.target("postgres")).query("CREATE TABLE after_it (n int)").succeeded();
    // auto_failback attaches the others, because they stream from it.
    wait_statuses(&balancer, ["up", "up", "up"]);
    assert_eq!(scripts.wait_runs("failback", 1)[0], "0 0 0 0");
    wait::until_equal("up\nup\nup\n".to_owned(), || status_file(&balancer));
}

/// Reads pg_status by PCP, because no session can connect while all nodes are down.
fn pg_statuses(balancer: &Balancer) -> Vec<String> {
    (0..3).map(|id| pcp::node(balancer, id)[5].clone()).collect()
}

const CLIENTS: usize = 32;

#[test]
fn switchover_under_load_loses_no_session_and_no_row() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", LEDGER);
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, &promote_command(&cluster)))
        .set("follow_primary_command", &scripts.command("follow", ALL_PLACEHOLDERS, ""));
    let balancer = start(conf);
    let workload = Workload::start(&[balancer.target("postgres")], CLIENTS, cluster.targets());
    tool(&balancer, "pcp_promote_node -s 2").succeeded();
    workload.wait_writes();
    assert_eq!(scripts.recorded_runs("failover"), [expected_arguments(&cluster, 0, 2, 0, 0)]);
    assert_eq!(scripts.wait_runs("follow", 2).len(), 2);
    // The script does not let the standby follow.
    cluster.nodes[1].kill();
    let verdict = workload.finish(2);
    verdict.assert_durable();
    verdict.assert_only_open_transactions_failed(0);
}

#[test]
fn graceful_detach_of_a_standby_holds_nobody_and_waits_for_its_work() {
    let cluster = Cluster::private();
    let mut balancer = start(conf(&cluster).weights([0, 0, 1]).set("failover_wait_timeout", "4"));
    let target = balancer.target("postgres");
    let port = "SELECT current_setting('port')";
    let begin_report = || {
        let mut report = Client::connect(&target);
        wait::until_true("a transaction on node 2", || {
            report.query("ROLLBACK");
            report.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").succeeded();
            cluster.node_of_port(&report.query_value(port)) == 2
        });
        report
    };

    // The report outlasts the limit. The operator is told so, and the report goes on.
    let mut report = begin_report();
    let refused = tool(&balancer, "pcp_detach_node -g 2");
    assert!(
        refused.err.contains("earlier transactions are still running"),
        "{} {}",
        refused.out,
        refused.err
    );
    assert_eq!(cluster.node_of_port(&report.query_value(port)), 2);
    report.query("COMMIT").succeeded();
    tool(&balancer, "pcp_attach_node 2").succeeded();

    balancer.rewrite(|conf| conf.set("failover_wait_timeout", "120"));
    balancer.reload();
    let mut report = begin_report();
    std::thread::scope(|scope| {
        let detach = scope.spawn(|| tool(&balancer, "pcp_detach_node -g 2"));
        let mut other = Client::connect(&target);
        wait::until_true("new reads to go elsewhere", || cluster.node_of_port(&other.query_value(port)) != 2);
        assert!(!detach.is_finished());
        report.query("COMMIT").succeeded();
        detach.join().unwrap().succeeded();
    });
}

#[test]
fn graceful_commands_wait_for_transactions_up_to_limit() {
    let cluster = Cluster::private();
    let scripts = Scripts::new();
    let conf = conf(&cluster)
        .set("failover_command", &scripts.command("failover", ALL_PLACEHOLDERS, &promote_command(&cluster)))
        .set("failover_wait_timeout", "10");
    let balancer = start(conf);
    let target = balancer.target("postgres");
    let mut open = Client::connect(&target);
    open.query("BEGIN; CREATE TABLE t (n int)").succeeded();
    let refused = tool(&balancer, "pcp_promote_node -s -g 1");
    let why = "given up after 5 s, since transactions are still open";
    assert!(refused.err.contains(why), "{} {}", refused.out, refused.err);
    assert!(balancer.log_contains(&format!("WARNING:  switchover to node 1: {why}")));
    open.query("INSERT INTO t VALUES (1)").succeeded();
    // A transaction on the primary does not delay the detach of a standby.
    tool(&balancer, "pcp_detach_node -g 2").succeeded();
    open.query("COMMIT").succeeded();
    balancer.wait_log("failover_command for node 2 succeeded");
    wait_statuses(&balancer, ["up", "up", "down"]);
    // A standby that has not replayed all commits is not promoted, also if it stops after the check.
    open.query("BEGIN; INSERT INTO t SELECT generate_series(1, 1000)").succeeded();
    let mut position = balancer.log().len();
    let refused = std::thread::scope(|scope| {
        let switchover = scope.spawn(|| tool(&balancer, "pcp_promote_node -s 1").err);
        balancer.wait_log_after(&mut position, "until open ones have ended, at most 5 s");
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        wait::until_equal("paused".to_owned(), || {
            cluster.on_node(1, "postgres", "SELECT pg_get_wal_replay_pause_state()")
        });
        open.query("COMMIT").succeeded();
        switchover.join().unwrap()
    });
    assert!(refused.contains("given up after 5 s, since the standby has not replayed "), "{refused}");
    wait_statuses(&balancer, ["up", "up", "down"]);
    let refused = tool(&balancer, "pcp_promote_node -s 1").err;
    assert!(refused.contains("its replay is paused"), "{refused}");
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
    tool(&balancer, "pcp_promote_node -s 1").succeeded();
    // The old primary returns as a standby.
    wait_statuses(&balancer, ["up", "up", "down"]);
    assert_eq!(
        scripts.wait_runs("failover", 2),
        [expected_arguments(&cluster, 2, 0, 0, 0), expected_arguments(&cluster, 0, 1, 0, 0)]
    );
    assert_eq!(open.query_value("SELECT count(*) FROM t"), "1001");
}
