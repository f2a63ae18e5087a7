//! An operator's days: copies, restores and drills. No row that a person has put or kept somewhere disappears, and at most one
//! printed command restores the service.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Job, Recipe, Service};
use crate::harness::network::Host;
use crate::harness::server_watch::ask_once;
use crate::harness::{Client, ConnectTarget, process, tools, wait};
use crate::hosts::safe_failover::assert_contains;

/// The files of a host: the data directory, and the directory of `rejoin` beside it.
struct Snapshot(tempfile::TempDir);

/// Another host with the name, the machine ID, the paths and the files of a node. Only its network differs.
struct Twin {
    host: Host,
    files: Snapshot,
    data: String,
    pg_ctl: String,
    target: ConnectTarget,
}

impl Twin {
    fn shell(&self, line: &str) -> Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_pgbalancer")).parent().unwrap().display();
        let place = Path::new(&self.data).parent().unwrap().display();
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-ec"]);
        shell.arg(format!(
            "mount --bind {} {place}; PATH={programs}:$PATH; exec {line}",
            self.files.0.path().display()
        ));
        process::launched_by(&self.host.launcher(), shell)
    }

    fn run(&self, line: &str) -> tools::CommandOutput {
        tools::run(&mut self.shell(line))
    }

    fn control(&self, words: &str) -> tools::CommandOutput {
        self.run(&format!("{} {words} -D {1} -l {1}.log", self.pg_ctl, self.data))
    }

    /// Starts the server anew with the drop-in, and returns the messages of that.
    fn reboot(&self) -> String {
        self.control("stop");
        let messages =
            self.run(&format!("pgbalancer rejoin --before-start -D {}", self.data)).succeeded().err;
        self.control("start").succeeded();
        messages
    }
}

impl Drop for Twin {
    fn drop(&mut self) {
        self.control("stop -m immediate");
    }
}

/// Returns the last printed command with this option.
fn printed<'a>(messages: &'a str, option: &str) -> &'a str {
    let line = messages.lines().rfind(|line| line.starts_with("  if it is") && line.contains(option));
    let line = line.unwrap_or_else(|| panic!("no command with {option}:\n{messages}"));
    &line[line.find("pgbalancer rejoin").unwrap()..]
}

fn wait_answer(target: &ConnectTarget, sql: &str, expected: &str) {
    wait::until_equal(Some(expected.to_owned()), || ask_once(target, sql));
}

impl Recipe {
    fn sql_on(&self, node: usize, sql: &str) -> String {
        self.site.cluster.on_node(node, "postgres", sql)
    }

    /// Waits until all servers have the WAL of the primary.
    fn spread(&self, primary: usize) {
        let written = self.sql_on(primary, "SELECT pg_current_wal_flush_lsn()");
        for node in (0..self.services.len()).filter(|node| *node != primary) {
            let sql = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
            wait_answer(&self.site.cluster.target(node, "postgres"), &sql, "t");
        }
    }

    /// The server must be idle or stopped.
    fn copy_files(&self, node: usize) -> Snapshot {
        let directory = process::server_dir("snapshot");
        let data = self.site.cluster.nodes[node].data();
        self.site.servers[node].run(&format!(
            "cp -a --sparse=always {0} {0}.rejoin {1}; rm -f {1}/*/postmaster.pid",
            data.display(),
            directory.path().display()
        ));
        Snapshot(directory)
    }

    fn put_files_back(&self, node: usize, snapshot: &Snapshot) {
        let data = self.site.cluster.nodes[node].data();
        let line =
            format!("rm -r {0}; cp -a {1}/node{node} {0}", data.display(), snapshot.0.path().display());
        self.site.servers[node].run(&line);
    }

    fn clone_host(&self, node: usize) -> Twin {
        let host = self.site.add_hosts(1).remove(0);
        let server = &self.site.cluster.nodes[node];
        Twin {
            target: ConnectTarget {
                host: host.address.clone(),
                ..self.site.cluster.target(node, "postgres")
            },
            host,
            files: self.copy_files(node),
            data: server.data().display().to_string(),
            pg_ctl: format!(
                "setpriv --reuid postgres --regid postgres --init-groups {}/pg_ctl",
                server.bin.display()
            ),
        }
    }

    fn power_off(&mut self, node: usize) {
        self.services[node] = Service::Off;
        self.site.cluster.nodes[node].kill();
    }

    fn wait_writable(&self) {
        wait_answer(&self.target(), "SELECT txid_current() > 0", "t");
    }

    /// Kills the primary after a commit that no standby gets, and waits for the failover.
    fn lose_commit(&mut self, primary: usize, sql: &str) {
        self.spread(primary);
        let hosts = &self.site.servers;
        hosts
            .iter()
            .filter(|it| it.address != hosts[primary].address)
            .for_each(|it| it.drop_from(&hosts[primary]));
        // Otherwise the kernel would deliver the WAL after the end of its sender.
        self.sql_on(primary, "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_replication");
        self.sql_on(primary, sql);
        self.power_off(primary);
        self.site.heal();
        self.wait_writable();
    }

    fn boot_and_wait(&mut self, node: usize) {
        self.boot(node);
        wait::until_true("the start", || {
            self.step_services();
            matches!(self.services[node], Service::Running(_))
        });
    }

    /// Starts a server twice. Checks that it keeps this table, also after an attach, and accepts no writes.
    fn assert_held(&mut self, node: usize, table: &str) {
        for _ in 0..2 {
            self.power_off(node);
            self.boot_and_wait(node);
            let sql = format!("SELECT pg_is_in_recovery() AND count(*) = 1 FROM public.{table}");
            wait_answer(&self.site.cluster.target(node, "postgres"), &sql, "t");
            wait::until_true("the finding", || self.bctl("--json nodes").contains("is held by rejoin"));
            self.bctl(&format!("nodes attach {node}"));
        }
        self.wait_writable();
    }

    /// Runs the printed command that makes a held server the node again. Without its last option, it must change nothing.
    fn declare_node(&mut self, node: usize) {
        let log = self.log();
        let command = printed(&log, "--as-node");
        let (without_consent, option) = command.rsplit_once(' ').unwrap();
        let server = &self.site.cluster.nodes[node];
        let refused = tools::run(&mut server.shell(without_consent));
        assert_contains(&refused.err, &format!("add {option}\nnothing was changed"));
        tools::run(&mut server.shell(command)).succeeded();
        self.settle();
    }

    fn wait_event(&self, text: &str) -> String {
        wait::until(text, wait::LIMIT, || {
            let report: serde_json::Value = serde_json::from_str(&self.bctl("--json events")).ok()?;
            let rewinds = report["events"].as_array()?.iter().filter(|it| it["kind"] == "rewind");
            rewinds.filter_map(|it| it["reason"].as_str()).rfind(|it| it.contains(text)).map(str::to_owned)
        })
    }

    fn senders_to(&self, primary: usize, twin: &Twin) -> String {
        self.sql_on(
            primary,
            &format!("SELECT count(*) FROM pg_stat_replication WHERE client_addr = '{}'", twin.host.address),
        )
    }

    /// Crashes the primary, which must rejoin by itself.
    fn pass_failover(&mut self) {
        let primary = self.settle();
        self.lose_commit(primary, "SELECT txid_current()");
        self.boot(primary);
        assert_ne!(self.settle(), primary);
    }
}

/// `keeps_binding`: the whole host is cloned. Otherwise only the data is restored on a host that has the drop-in.
fn copy_primary_elsewhere(recipe: &mut Recipe, keeps_binding: bool) {
    let primary = recipe.settle();
    recipe.sql_on(primary, "CREATE TABLE staging AS SELECT 1 AS n");
    let twin = recipe.clone_host(primary);
    if !keeps_binding {
        twin.run(&format!("rm {}.rejoin/binding.json", twin.data)).succeeded();
    }
    recipe.sql_on(primary, "DROP TABLE staging");
    let next = (primary + 1) % recipe.services.len();
    recipe.bctl(&format!("nodes promote {next} --yes"));
    assert_eq!(recipe.settle(), next);

    twin.reboot();
    let messages = twin.reboot();
    wait_answer(&twin.target, "SELECT n FROM public.staging WHERE pg_is_in_recovery()", "1");
    assert_eq!(recipe.senders_to(next, &twin), "0");
    let reason = if keeps_binding { "another server answers as node" } else { "no node has the address" };
    assert_contains(&twin.run(printed(&messages, "--as-node")).err, reason);

    twin.run(printed(&messages, "--as-copy")).succeeded();
    wait_answer(&twin.target, "SELECT pg_is_in_recovery()", "f");
    Client::connect(&twin.target).run(&["INSERT INTO staging VALUES (2)"]);
    twin.reboot();
    wait_answer(&twin.target, "SELECT sum(n) FROM public.staging WHERE NOT pg_is_in_recovery()", "3");
}

fn clone_running_nodes(recipe: &mut Recipe) {
    let primary = recipe.settle();
    let standby = (primary + 1) % recipe.services.len();
    assert_contains(&recipe.clone_host(primary).reboot(), "starts as a standby without a source");
    let twin = recipe.clone_host(standby);
    assert_contains(&twin.reboot(), "starts as a standby without a source");
    assert_eq!(recipe.senders_to(primary, &twin), "0");

    // This one starts as while no pgbalancer answers.
    let twin = recipe.clone_host(standby);
    twin.control("start").succeeded();
    wait::until_true("the stream", || recipe.senders_to(primary, &twin) == "1");
    let mut watch = twin.shell(&format!("pgbalancer rejoin --watch -D {}", twin.data));
    let _watch = Job(watch.stdin(Stdio::null()).spawn().unwrap());
    wait::until_true("the end of the stream", || recipe.senders_to(primary, &twin) == "0");
}

/// The failover has granted a rewind permit for this node and timeline, so only the WAL tells the backup from the replaced primary.
fn restore_in_place(recipe: &mut Recipe) {
    let primary = recipe.settle();
    let backup = recipe.copy_files(primary);
    // A commit without a change is not flushed at once. The standby could miss it, and then the backup would lead to the fork.
    recipe.sql_on(primary, "CREATE TABLE after_backup ()");
    recipe.lose_commit(primary, "SELECT txid_current()");
    recipe.put_files_back(primary, &backup);

    // The work on the backup takes its WAL past the fork, unseen by pgbalancer.
    recipe.site.servers[primary].cut_from(&recipe.site.balancer_host);
    recipe.site.cluster.nodes[primary].start();
    recipe.sql_on(primary, "CREATE TABLE restored AS SELECT 1");
    recipe.power_off(primary);
    recipe.site.heal();
    recipe.assert_held(primary, "restored");
    recipe.declare_node(primary);
    recipe.wait_event("a full copy replaces all data");
}

/// The snapshot has exactly the data that was rewound with a permit.
fn roll_back_after_rewind(recipe: &mut Recipe) {
    let primary = recipe.settle();
    recipe.lose_commit(primary, "CREATE TABLE rescued AS SELECT 1");
    let snapshot = recipe.copy_files(primary);
    let twin = recipe.clone_host(primary);
    let declaration = printed(&twin.reboot(), "--as-node").replace("--accept-loss", "");
    assert_contains(&twin.run(&declaration).err, "the rewind would remove 1 commit");
    twin.reboot();
    wait_answer(&twin.target, "SELECT count(*) FROM public.rescued", "1");
    drop(twin);

    recipe.boot(primary);
    recipe.settle();
    let event = recipe.wait_event("a rewind removes 1 commit of");
    let saved = event.rsplit(' ').next().unwrap();
    assert_ne!(std::fs::read_dir(saved).unwrap().count(), 0);

    recipe.power_off(primary);
    recipe.put_files_back(primary, &snapshot);
    recipe.assert_held(primary, "rescued");
    recipe.declare_node(primary);
    recipe.wait_event(&saved.replace("/pg_wal", ".2/pg_wal"));
}

fn detach_to_rescue(recipe: &mut Recipe) {
    let primary = recipe.settle();
    recipe.lose_commit(primary, "CREATE TABLE kept AS SELECT 1");
    recipe.bctl(&format!("nodes detach {primary} --yes"));
    recipe.assert_held(primary, "kept");
    recipe.declare_node(primary);
}

#[test]
fn clones_keep_their_data_and_do_not_stream() {
    let mut recipe = Recipe::follow(2, "");
    copy_primary_elsewhere(&mut recipe, true);
    clone_running_nodes(&mut recipe);
}

#[test]
fn rewind_permit_is_used_once() {
    roll_back_after_rewind(&mut Recipe::follow(2, ""));
}

#[test]
fn server_that_has_just_restarted_is_no_copy() {
    let mut recipe = Recipe::follow(2, "");
    let standby = 1 - recipe.settle();
    // Without its checks, pgbalancer reports the former start.
    let mut checks = process::children(recipe.balancer.as_ref().unwrap().0.id().cast_signed());
    checks.retain(|pid| !process::title(*pid).contains("REST"));
    checks.iter().copied().for_each(process::stop);
    let server = &recipe.site.cluster.nodes[standby];
    server.stop();
    server.start();

    let mut declaration = recipe.rejoin(standby, "--as-node");
    wait::until_true("the first report", || {
        recipe.log().contains("has not reached this server") || declaration.0.try_wait().unwrap().is_some()
    });
    checks.into_iter().for_each(process::resume);
    assert!(declaration.0.wait().unwrap().success());
}

#[test]
fn start_rewinds_no_detached_or_restored_server() {
    let mut recipe = Recipe::follow(2, "");
    restore_in_place(&mut recipe);
    detach_to_rescue(&mut recipe);
}

#[test]
fn removed_standby_keeps_its_source_at_a_boot() {
    let mut recipe = Recipe::follow(3, "");
    let file = recipe.path("pgbalancer.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    let is_of_node_2 =
        |line: &str| line.starts_with("backend_") && line.split([' ', '=']).next().unwrap().ends_with('2');
    process::write(&file, text.split_inclusive('\n').filter(|line| !is_of_node_2(line)).collect::<String>());
    recipe.bctl("reload");
    wait::until_true("the removal", || !recipe.bctl("--json nodes").contains("\"node2\""));

    recipe.power_off(2);
    recipe.boot_and_wait(2);
    recipe.sql_on(0, "CREATE TABLE after_boot ()");
    wait_answer(&recipe.site.cluster.target(2, "postgres"), "SELECT count(*) FROM public.after_boot", "0");
    assert_contains(&recipe.clone_host(2).reboot(), "starts as a standby without a source");
}

/// A control group with the name of a service, by which a server knows that it cannot restart itself.
struct ServiceGroup(PathBuf);

impl ServiceGroup {
    /// Creates the group, and moves a process there.
    fn with_process(pid: i32) -> ServiceGroup {
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
        let root = mounts.lines().find(|line| line.contains(" cgroup2 ")).expect("a mount of cgroup2");
        let path = Path::new(root.split(' ').nth(1).unwrap()).join(format!("postgresql-test{pid}.service"));
        std::fs::create_dir(&path).unwrap();
        let group = ServiceGroup(path);
        std::fs::write(group.0.join("cgroup.procs"), pid.to_string()).unwrap();
        group
    }
}

impl Drop for ServiceGroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

#[test]
fn watch_that_starts_late_completes_the_switchover() {
    let mut recipe = Recipe::follow(2, "");
    recipe.services[0] = Service::Off;
    let _group = ServiceGroup::with_process(recipe.site.cluster.nodes[0].postmaster_pid().unwrap());
    recipe.bctl("nodes promote 1 --yes");
    wait::until_true("the stop", || recipe.site.cluster.nodes[0].postmaster_pid().is_none());
    let request = recipe.site.cluster.nodes[0].data().join("rejoin.restart");
    let served = std::fs::read(&request);
    recipe.services[0] = Service::Running(recipe.rejoin(0, "--watch"));
    assert_eq!(recipe.settle(), 1);

    // If a person has started the server instead, the next watch must not wait for its stop.
    recipe.services[0] = Service::Off;
    let lock = request.with_extension("lock");
    std::fs::remove_file(&lock).ok();
    process::write(&request, served.unwrap());
    let _watch = recipe.rejoin(0, "--watch");
    wait::until_true("the watch", || lock.exists() && !request.exists());
}

mod long {
    use super::*;

    fn promote_for_a_drill(recipe: &mut Recipe) {
        let primary = recipe.settle();
        let standby = (primary + 1) % recipe.services.len();
        recipe.site.cluster.nodes[standby].promote();
        recipe.sql_on(standby, "CREATE TABLE drilled AS SELECT 1");
        recipe.assert_held(standby, "drilled");
        recipe.declare_node(standby);
        assert_eq!(recipe.settle(), primary);
    }

    /// A standby gets an address that its host does not have, and the host gets another identity. It needs no command.
    fn move_behind_nat(recipe: &mut Recipe) {
        const OUTER: &str = "192.0.2.200";
        let moved = (recipe.settle() + 1) % recipe.services.len();
        let inner = recipe.site.servers[moved].address.clone();
        for host in
            recipe.site.servers.iter().chain([&recipe.site.balancer_host]).filter(|it| it.address != inner)
        {
            host.run(&format!(
                "nft 'table ip nat {{ chain out {{ type nat hook output priority -100; ip daddr {OUTER} dnat to {inner}; }}; }}'"
            ));
        }
        let edit = |path: &Path, old: &str, new: &str| {
            process::write(path, std::fs::read_to_string(path).unwrap().replace(old, new));
        };
        recipe.power_off(moved);
        let data = recipe.site.cluster.nodes[moved].data();
        edit(&data.with_extension("rejoin").join("binding.json"), "\"host\":\"", "\"host\":\"0");
        edit(&recipe.path("pgbalancer.conf"), &inner, OUTER);
        recipe.bctl("reload");
        recipe.boot(moved);
        recipe.wait_log(&format!("is bound to node {moved} ({OUTER}"));
        recipe.settle();
        let install = format!(
            "pgbalancer rejoin --install -D {} <{}",
            data.display(),
            recipe.path("rejoin.json").display()
        );
        tools::run(&mut recipe.site.cluster.nodes[moved].shell(&install)).succeeded();
        recipe.bctl(&format!("nodes promote {moved} --yes"));
        assert_eq!(recipe.settle(), moved);
        recipe.pass_failover();
    }

    /// Lives a day with two and three servers, before and after a failover.
    fn live(day: fn(&mut Recipe)) {
        for (servers, is_after_failover) in [(2, false), (3, true), (2, true), (3, false)] {
            eprintln!("{servers} servers, after a failover: {is_after_failover}");
            let mut recipe = Recipe::follow(servers, "");
            recipe.site.cluster.prepare("postgres", "CREATE TABLE production AS SELECT 1");
            if is_after_failover {
                recipe.pass_failover();
            }
            day(&mut recipe);
            let primary = recipe.settle();
            Client::connect(&recipe.target()).run(&["INSERT INTO production VALUES (2)"]);
            recipe.spread(primary);
            (0..servers)
                .for_each(|node| assert_eq!(recipe.sql_on(node, "SELECT count(*) FROM production"), "2"));
        }
    }

    #[test]
    fn day_of_a_clone() {
        live(|recipe| {
            clone_running_nodes(recipe);
            copy_primary_elsewhere(recipe, true);
        });
    }

    #[test]
    fn day_of_a_restore_elsewhere() {
        live(|recipe| copy_primary_elsewhere(recipe, false));
    }

    #[test]
    fn day_of_a_restore_in_place() {
        live(restore_in_place);
    }

    #[test]
    fn day_of_a_snapshot() {
        live(roll_back_after_rewind);
    }

    #[test]
    fn day_of_a_drill() {
        live(promote_for_a_drill);
    }

    #[test]
    fn day_of_a_new_address() {
        live(move_behind_nat);
    }

    #[test]
    fn day_of_a_new_token_and_certificate() {
        live(|recipe| {
            recipe.renew_secrets();
            recipe.pass_failover();
        });
    }

    #[test]
    fn running_standby_past_the_fork_rejoins() {
        let mut recipe = Recipe::follow(3, "");
        let site = &recipe.site;
        site.servers[2].cut_from(&site.balancer_host);
        site.servers[1].cut_from(&site.servers[0]);
        recipe.sql_on(0, "CREATE TABLE ahead ()");
        wait_answer(&site.cluster.target(2, "postgres"), "SELECT count(*) FROM public.ahead", "0");
        recipe.power_off(0);
        recipe.wait_writable();
        recipe.site.heal();
        recipe.boot(0);
        assert_eq!(recipe.settle(), 1);
        assert_eq!(recipe.sql_on(2, "SELECT to_regclass('ahead') IS NULL"), "t");
    }

    #[test]
    fn primary_replaced_just_after_an_outage_rejoins() {
        let mut recipe = Recipe::follow(3, "ANY 1 (node0, node1, node2)");
        recipe.kill_balancer();
        recipe.pass(12);
        let site = &recipe.site;
        site.servers[1..]
            .iter()
            .chain([&site.balancer_host])
            .for_each(|host| host.cut_from(&site.servers[0]));
        recipe.sql_on(0, "SET synchronous_commit = local; CREATE TABLE own_commit ()");
        recipe.start_balancer();
        wait::until("the failover", wait::LIMIT * 3, || ask_once(&recipe.target(), "SELECT txid_current()"));
        recipe.site.heal();
        assert_ne!(recipe.settle(), 0);
    }
}
