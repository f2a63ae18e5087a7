//! Snapshots, restores and `pg_upgrade` on the recipe of doc/install.md, with the commands of doc/copies.md.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use base::sys::shell::quote_word;

use super::{Recipe, Service};
use crate::harness::server_watch::ask_once;
use crate::harness::{Client, process, tools, wait};
use crate::hosts::safe_failover::assert_contains;

const OLDER_DATA: &str = "has returned with older data";
const UPGRADED: &str = "has a new system identifier, as after pg_upgrade";
const ROWS: &str = "SELECT count(*) FROM public.ledger";

/// Returns the `sh` blocks of a section.
fn blocks<const N: usize>(heading: &str) -> [&'static str; N] {
    let section = include_str!("../../../doc/copies.md").split("\n## ").find(|it| it.starts_with(heading));
    let blocks = section.unwrap().split("```sh\n").skip(1).map(|it| it.split("```").next().unwrap());
    blocks.collect::<Vec<_>>().try_into().unwrap()
}

/// Returns the last line of `text` that has `context`, from the beginning of its command.
#[track_caller]
fn printed<'a>(text: &'a str, context: &str, program: &str) -> &'a str {
    let line =
        text.lines().rfind(|line| line.contains(context)).unwrap_or_else(|| panic!("{context}: {text}"));
    &line[line.rfind(program).unwrap()..]
}

/// A recipe, and the primary on which the operator works.
struct Day {
    recipe: Recipe,
    primary: usize,
    /// The programs after an upgrade.
    new_bin: PathBuf,
    /// Further variables for the commands.
    variables: Vec<(&'static str, String)>,
}

impl Day {
    fn begin(servers: usize, standby_names: &str) -> Day {
        let recipe = Recipe::follow(servers, standby_names);
        let new_bin = recipe.site.cluster.primary().bin.clone();
        Day { recipe, primary: 0, new_bin, variables: Vec::new() }
    }

    fn standbys(&self) -> Vec<usize> {
        (0..self.recipe.services.len()).filter(|id| *id != self.primary).collect()
    }

    fn data(&self, id: usize) -> PathBuf {
        self.recipe.site.cluster.nodes[id].data()
    }

    fn on_node(&self, id: usize, sql: &str) -> String {
        self.recipe.site.cluster.on_node(id, "postgres", sql)
    }

    fn wait_value(&mut self, id: usize, sql: &str, expected: &str) {
        wait::until_equal(Some(expected.to_owned()), || {
            self.recipe.step_services();
            ask_once(&self.recipe.site.cluster.target(id, "postgres"), sql)
        });
    }

    fn doctor(&self) -> String {
        self.recipe.bctl(&format!("doctor --file {}", self.recipe.path("pgbalancer.conf").display()))
    }

    fn node_report(&self, id: usize) -> serde_json::Value {
        serde_json::from_str::<serde_json::Value>(&self.recipe.bctl("--json nodes")).unwrap()["nodes"][id]
            .take()
    }

    /// Runs a block of the document where its first line says.
    fn run_block(&mut self, block: &str) {
        let (place, lines) = block.split_once('\n').unwrap();
        let nodes = if place.contains("each standby") { self.standbys() } else { vec![self.primary] };
        for id in nodes {
            lines.lines().for_each(|line| self.run_line(id, line));
        }
    }

    fn run_section(&mut self, heading: &str) {
        let [block] = blocks(heading);
        self.run_block(block);
    }

    fn run_line(&mut self, id: usize, line: &str) {
        eprintln!("node {id}: {line}");
        if let Some(words) = line.strip_prefix("bctl ") {
            let words = words.replace("$STANDBY", &id.to_string()).replace("$PRIMARY", &id.to_string());
            return assert_contains(
                &self.recipe.bctl(&format!("{words} --yes 2>&1 && echo succeeded")),
                "succeeded",
            );
        }
        let data = self.data(id);
        let old_data = data.with_extension("old");
        let nodes = &mut self.recipe.site.cluster.nodes;
        if let Some(unit) = line.strip_prefix("sudo systemctl stop ") {
            self.recipe.services[id] = Service::Off;
            nodes[id].stop();
            // The harness has one path for each server, so the old version gives it up.
            if unit == "$OLD_SERVICE" {
                fs::rename(&data, &old_data).unwrap();
            }
        } else if line == "sudo systemctl start $SERVICE" && old_data.exists() {
            // The unit of the new version has no drop-in yet.
            nodes[id].bin.clone_from(&self.new_bin);
            nodes[id].start();
        } else if line == "sudo systemctl start $SERVICE" {
            self.recipe.boot(id);
            self.wait_value(id, "SELECT 1", "1");
        } else {
            let line = line.replace("sudo -u postgres", "runuser -u postgres --").replace("sudo ", "");
            let mut shell = nodes[id].shell(&format!("sh -ec {}", quote_word(&line)));
            shell.env("DATA", &data).env("OLD_DATA", old_data).env("BACKUP", data.with_extension("snapshot"));
            shell.envs(self.variables.iter().cloned());
            shell.env("BIN", &self.new_bin).env("OLD_BIN", &nodes[id].bin);
            shell.env("INITDB_OPTIONS", "-E UTF8 --locale=C.UTF-8 --no-sync");
            shell.env("PRIMARY_HOST", &nodes[self.primary].host).env("REPLICATION_USER", "postgres");
            tools::run(shell.env("NAME", format!("node{id}")).current_dir("/")).succeeded();
        }
    }

    /// Inserts 100 rows through pgbalancer.
    fn insert(&self) {
        Client::connect(&self.recipe.target()).run(&["INSERT INTO ledger SELECT 0, generate_series(1, 100)"]);
    }

    /// Waits until all servers are in use, and checks their rows.
    fn assert_all_have(&mut self, rows: &str) {
        self.primary = self.recipe.settle();
        (0..self.recipe.services.len()).for_each(|id| self.wait_value(id, ROWS, rows));
    }

    /// Takes a snapshot of the primary with 100 rows, and inserts 100 more.
    fn take_snapshot(&mut self) {
        self.insert();
        self.on_node(self.primary, "CHECKPOINT");
        let data = self.data(self.primary);
        let snapshot = data.with_extension("snapshot");
        tools::run(Command::new("cp").arg("-a").arg(&data).arg(&snapshot)).succeeded();
        fs::remove_file(snapshot.join("postmaster.pid")).unwrap();
        // After its start, the restored server logs the pages of the catalog again.
        self.write_wal(self.primary, 1);
        self.insert();
        self.assert_all_have("200");
        let flushed: u64 =
            self.on_node(self.primary, "SELECT pg_current_wal_flush_lsn() - '0/0'").parse().unwrap();
        wait::until_true("the record of that position", || {
            let record = cluster::promotion::Record::load(&self.recipe.path("pgbalancer_primary.json"));
            let record: serde_json::Value = serde_json::from_slice(&record.unwrap().to_bytes()).unwrap();
            record["primary"]["samples"].as_array().unwrap().iter().any(|it| it[0].as_u64() >= Some(flushed))
        });
    }

    fn write_wal(&self, id: usize, megabytes: usize) {
        self.on_node(
            id,
            &format!("SELECT pg_logical_emit_message(false, '', repeat('x', {megabytes} << 20))"),
        );
    }

    fn crash(&mut self, id: usize) {
        self.recipe.services[id] = Service::Off;
        self.recipe.site.cluster.nodes[id].kill();
    }

    /// Starts a server from its snapshot. As with a snapshot of the memory, only the watch of the drop-in runs.
    fn roll_back(&mut self, id: usize) {
        self.crash(id);
        fs::remove_dir_all(self.data(id)).unwrap();
        fs::rename(self.data(id).with_extension("snapshot"), self.data(id)).unwrap();
        self.recipe.site.cluster.nodes[id].start();
        self.recipe.services[id] = Service::Running(self.recipe.rejoin(id, "--watch"));
    }

    /// Waits for the refusal, and returns the command that `bctl status` prints.
    fn wait_refusal(&mut self, cause: &str) -> String {
        let status = wait::until(cause, wait::LIMIT, || {
            self.recipe.pass(1);
            Some(self.recipe.bctl("status")).filter(|it| it.contains(cause))
        });
        printed(&status, "--accept-loss", "bctl ").to_owned()
    }

    /// Rolls the primary back while pgbalancer is stopped, so that no failover comes first.
    fn lose_commits(&mut self) {
        self.take_snapshot();
        self.recipe.kill_balancer();
        self.roll_back(self.primary);
        self.recipe.start_balancer();
        self.wait_refusal(OLDER_DATA);
    }

    /// Checks that a restored server keeps its data beside the primary, and rebuilds it as `doctor` says.
    fn rebuild_restored(&mut self, id: usize) {
        self.wait_value(id, "SHOW default_transaction_read_only", "on");
        self.recipe.wait_log("the read-only server keeps running");
        assert_eq!(self.node_report(id)["replaced"], false);
        assert!(self.node_report(id)["rewind_timeline"].is_null());
        assert_eq!(self.on_node(id, &format!("{ROWS} WHERE NOT pg_is_in_recovery()")), "100");
        let command =
            printed(&self.doctor(), "save the rows", "pgbalancer rejoin").replace("DATADIR", "$DATA");
        self.run_line(id, &command);
    }
}

fn keep_later_commits(mut day: Day) {
    let restored = day.primary;
    day.lose_commits();
    day.write_wal(restored, 2);
    day.on_node(restored, "CHECKPOINT");
    day.recipe.kill_balancer();
    day.recipe.start_balancer();
    let command = day.wait_refusal(OLDER_DATA);
    assert_eq!(day.node_report(restored)["replaced"], false);
    assert_eq!(Client::connect(&day.recipe.target()).query_value(ROWS), "200");
    let report = day.doctor();
    assert_contains(&report, &command);
    assert!(!report.contains("--primary"), "{report}");
    day.run_line(restored, &command);
    day.insert();
    day.rebuild_restored(restored);
    day.assert_all_have("300");
}

fn upgrade(mut day: Day) -> Day {
    let [upgrade, confirm, copy] = blocks("Upgrade with pg_upgrade");
    let primary = day.primary;
    day.insert();
    day.run_section("First suspend");
    day.run_block(upgrade);
    let command = day.wait_refusal(UPGRADED);
    assert_contains(&confirm.replace("$PRIMARY", &primary.to_string()), &command);
    let report = day.doctor();
    assert_eq!(printed(&report, "keep its data", "bctl "), command);
    assert!(!report.contains("pg_basebackup"), "{report}");
    day.run_block(confirm);
    day.insert();
    day.recipe.wait_log("pg_basebackup -R");
    day.run_block(copy);
    day.run_section("Resume");
    day.assert_all_have("200");
    assert_eq!(day.primary, primary);
    day
}

#[test]
fn primary_from_an_older_snapshot_waits_for_a_choice() {
    keep_later_commits(Day::begin(2, ""));
}

#[test]
fn upgraded_primary_serves_after_the_printed_command() {
    upgrade(Day::begin(2, ""));
}

/// Sets a target in each of the two files. PostgreSQL allows only one besides the timeline.
fn leave_recovery_targets(day: &mut Day) {
    let id = day.primary;
    day.on_node(id, "ALTER SYSTEM SET recovery_target_timeline = 'current'");
    let lines = "Recovery_Target_Time = '2020-01-01'\nrecovery_target_action = promote\n";
    day.run_line(id, &format!("printf %s {} >>$DATA/postgresql.conf", quote_word(lines)));
}

#[test]
fn rewound_server_ignores_old_recovery_targets() {
    let mut day = Day::begin(2, "");
    leave_recovery_targets(&mut day);
    day.recipe.replace_running_primary();
    day.recipe.site.heal();
    day.recipe.wait_log("the server is now a standby");
    day.insert();
    day.assert_all_have("100");
}

#[test]
fn held_server_ignores_old_recovery_targets() {
    let mut day = Day::begin(2, "");
    leave_recovery_targets(&mut day);
    day.recipe.replace_running_primary();
    day.crash(0);
    day.recipe.site.heal();
    day.run_line(0, "bctl nodes detach 0");
    day.run_line(0, "sudo systemctl start $SERVICE");
    let state = "SELECT pg_is_in_recovery() AND current_setting('recovery_target_time') = ''";
    assert_eq!(day.on_node(0, state), "t");
}

mod interop {
    use super::*;

    /// Lets all servers archive with pgBackRest. Node 0 is the one that is backed up.
    fn set_up_pgbackrest(day: &mut Day) {
        let repository = day.recipe.path("pgbackrest");
        let repository = repository.display();
        for id in [1, 0] {
            let node = &day.recipe.site.cluster.nodes[id];
            let file = day.recipe.path(&format!("pgbackrest{id}.conf"));
            let socket = day.recipe.dir.path().display();
            let text = format!(
                "[global]\nrepo1-path={repository}\nlock-path={repository}-locks\nspool-path={repository}-spool\n\
                 log-level-file=off\nstart-fast=y\ncompress-type=lz4\n\
                 [main]\npg1-path={}\npg1-port={}\npg1-socket-path={socket}\n\
                 recovery-option=restore_command=pgbackrest --config={} --stanza=main archive-get %f %p\n",
                node.data().display(),
                node.port,
                file.display()
            );
            process::write(&file, text);
            let mut settings = format!(
                "archive_mode = on\narchive_command = 'pgbackrest --config={} --stanza=main archive-push %p'\n",
                file.display()
            );
            if id == 0 {
                settings += &format!("unix_socket_directories = '{socket}'\n");
                day.variables =
                    vec![("STANZA", "main".to_owned()), ("PGBACKREST_CONFIG", file.display().to_string())];
            }
            node.restart_with(&settings);
            day.recipe.settle();
        }
        day.run_line(0, "sudo -u postgres pgbackrest --stanza=$STANZA stanza-create");
    }

    fn wait_archived(day: &mut Day) {
        let last = day.on_node(day.primary, "SELECT pg_walfile_name(pg_switch_wal())");
        let is_done = format!("SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name = '{last}.done'");
        day.wait_value(day.primary, &is_done, "1");
    }

    #[test]
    fn switchover_after_a_recovery_keeps_backups_whole() {
        let mut day = Day::begin(2, "");
        set_up_pgbackrest(&mut day);
        day.run_section("Take a full backup");
        day.insert();
        // pgBackRest chooses a backup that has ended in an earlier second than the target.
        let later = day.on_node(0, "SELECT now() + interval '1 s'");
        day.wait_value(0, &format!("SELECT now() > '{later}'"), "t");
        day.variables.push(("TARGET_TIME", day.on_node(0, "SELECT now()")));
        day.insert();
        day.assert_all_have("200");
        wait_archived(&mut day);

        let [stop, _, choose, copy] = blocks("Restore the primary");
        day.run_section("First suspend");
        day.run_block(stop);
        day.run_section("Point-in-time recovery");
        day.wait_value(0, "SELECT pg_is_in_recovery()", "f");
        day.wait_refusal(OLDER_DATA);
        day.run_block(choose);
        day.run_block(copy);
        day.run_section("Resume");
        day.assert_all_have("100");
        assert_ne!(day.on_node(0, "SHOW recovery_target_time"), "");

        day.run_line(1, "bctl nodes promote 1");
        day.insert();
        day.assert_all_have("200");
        assert_eq!(day.primary, 1);
        day.insert();
        wait_archived(&mut day);

        // A restore of the first backup must reach the last row. The server is on its own from here on.
        day.recipe.kill_balancer();
        day.run_line(0, "sudo systemctl stop $SERVICE");
        day.run_line(0, "sudo -u postgres pgbackrest --stanza=$STANZA restore --delta --archive-mode=off");
        day.recipe.site.cluster.nodes[0].start();
        day.wait_value(0, "SELECT pg_is_in_recovery()", "f");
        assert_eq!(day.on_node(0, ROWS), "300");
    }
}

mod long {
    use super::*;

    impl Day {
        /// Crashes the primary, and waits for its successor.
        fn lose_primary(&mut self) {
            self.crash(self.primary);
            let standbys = self.standbys();
            self.primary = wait::until("a successor", wait::LIMIT, || {
                self.recipe.pass(1);
                standbys.iter().copied().find(|id| self.node_report(*id)["role"] == "primary")
            });
        }

        fn after_failover(servers: usize) -> Day {
            let mut day = Day::begin(servers, "");
            day.lose_primary();
            day.recipe.boot(0);
            day.assert_all_have("0");
            day
        }
    }

    /// `prepare`: a command line that changes the backup.
    fn restore(mut day: Day, prepare: &str) {
        let [stop, restore, choose, copy] = blocks("Restore the primary");
        day.take_snapshot();
        day.run_line(day.primary, prepare);
        day.run_section("First suspend");
        day.run_block(stop);
        day.run_block(restore);
        day.wait_refusal(OLDER_DATA);
        day.run_block(choose);
        day.insert();
        day.insert();
        day.run_block(copy);
        day.run_section("Resume");
        day.assert_all_have("300");
    }

    #[test]
    fn snapshot_loses_no_row_in_any_cluster() {
        keep_later_commits(Day::begin(3, "ANY 1 (node0, node1, node2)"));
        keep_later_commits(Day::after_failover(2));
        keep_later_commits(Day::after_failover(3));
    }

    #[test]
    fn upgrade_loses_no_row_in_any_cluster() {
        upgrade(Day::begin(3, ""));
        upgrade(Day::after_failover(2));
        upgrade(Day::after_failover(3));
    }

    #[test]
    fn upgrade_to_a_later_version_loses_no_row() {
        let mut day = Day::begin(2, "");
        // The user of the servers may have no access to the source tree.
        let programs = day.recipe.path("postgres");
        tools::run(Command::new("cp").arg("-a").arg(tools::installed("postgres/17")).arg(&programs))
            .succeeded();
        day.new_bin = programs.join("bin");
        // 15.20 gives each column this option, which the earlier release 17.10 cannot restore.
        day.on_node(0, "UPDATE pg_attribute SET attoptions = NULL WHERE attoptions[1] LIKE 'pg_attver=%'");
        let mut day = upgrade(day);
        for id in 0..2 {
            let setup = day.recipe.path("rejoin.json");
            day.run_line(id, &format!("pgbalancer rejoin --install -D $DATA <{}", setup.display()));
        }
        day.lose_primary();
        day.recipe.boot(0);
        day.assert_all_have("200");
    }

    #[test]
    fn documented_restore_works_in_any_cluster() {
        for servers in [2, 3] {
            restore(Day::begin(servers, ""), "true");
            restore(Day::after_failover(servers), "true");
        }
    }

    #[test]
    fn documented_restore_works_with_a_new_timeline() {
        let prepare = "sudo -u postgres touch $BACKUP/recovery.signal; echo restore_command=false >>$BACKUP/postgresql.conf";
        restore(Day::begin(2, ""), prepare);
    }

    #[test]
    fn replaced_primary_from_a_snapshot_keeps_its_data() {
        for servers in [2, 3] {
            let mut day = Day::begin(servers, "");
            day.take_snapshot();
            day.lose_primary();
            day.roll_back(0);
            day.rebuild_restored(0);
            day.assert_all_have("200");
        }
    }

    #[test]
    fn rebuilding_all_standbys_chooses_the_older_data() {
        let mut day = Day::begin(3, "");
        day.lose_commits();
        day.run_line(0, "sudo systemctl stop $SERVICE");
        day.run_line(0, "sudo systemctl start $SERVICE");
        for id in day.standbys() {
            day.wait_refusal(OLDER_DATA);
            assert_eq!(Client::connect(&day.recipe.target()).query_value(ROWS), "200");
            let nodes = &day.recipe.site.cluster.nodes;
            nodes[id].rebuild_as_standby(&nodes[0], "node");
        }
        day.assert_all_have("100");
    }

    /// Two synchronous servers make no failover, so pgbalancer watches the whole rollback.
    #[test]
    fn standby_keeps_its_rows_if_the_older_data_is_chosen() {
        let mut day = Day::begin(2, "ANY 1 (node0, node1)");
        day.take_snapshot();
        day.roll_back(0);
        day.wait_refusal(OLDER_DATA);
        assert_eq!(Client::connect(&day.recipe.target()).query_value(ROWS), "200");
        let report = day.doctor();
        day.run_line(0, printed(&report, "go on with the older data", "bctl "));
        day.write_wal(0, 2);
        let command =
            printed(&day.doctor(), "save the rows", "pgbalancer rejoin").replace("DATADIR", "$DATA");
        assert_eq!(day.node_report(1)["needs_rebuild"], true);
        assert_eq!(day.on_node(1, "SELECT count(*) FROM pg_stat_wal_receiver WHERE sender_host <> ''"), "0");
        assert_eq!(day.on_node(1, ROWS), "200");
        day.run_line(1, &command);
        day.assert_all_have("100");
    }

    #[test]
    fn crash_with_unflushed_commits_is_no_rollback() {
        let mut day = Day::begin(2, "ANY 1 (node0, node1)");
        for setting in ["wal_writer_delay = '10s'", "wal_writer_flush_after = '1GB'"] {
            day.on_node(0, &format!("ALTER SYSTEM SET {setting}"));
        }
        day.on_node(0, "SELECT pg_reload_conf()");
        for _ in 0..3 {
            day.on_node(
                0,
                "SET synchronous_commit = off; INSERT INTO ledger SELECT 0, generate_series(1, 9000)",
            );
            day.recipe.pass(1);
        }
        day.crash(0);
        day.recipe.boot(0);
        assert_eq!(day.recipe.settle(), 0);
        assert!(!day.recipe.log().contains(OLDER_DATA));
    }

    #[test]
    fn upgraded_server_is_kept_after_a_failover() {
        let mut day = Day::begin(2, "");
        day.insert();
        let [upgrade, ..] = blocks::<3>("Upgrade with pg_upgrade");
        for line in upgrade.lines().skip(1) {
            day.run_line(0, line);
            day.recipe.wait_log("set new primary node: 1");
        }
        let report = day.doctor();
        assert_contains(&report, UPGRADED);
        day.run_line(1, "sudo systemctl stop $SERVICE");
        day.recipe.wait_log("no standby is promoted");
        day.run_line(0, printed(&report, "keep its data", "bctl "));
        day.insert();
        assert_eq!(day.on_node(0, ROWS), "200");
    }
}
