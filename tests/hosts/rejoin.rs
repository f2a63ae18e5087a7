//! `pgbalancer rejoin` on the hardened cluster.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::{Child, Stdio};

use super::failover::wait_statuses;
use super::safe_failover::{Trial, assert_contains};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Cluster, hardened, process, rejoin, tools, wait};

impl Trial {
    /// Starts a hardened cluster whose hosts reach the REST API.
    pub(crate) fn with_rejoin(version: Option<u32>) -> Trial {
        let trial = Trial::hardened(version, rejoin::admit_servers);
        rejoin::prepare(&trial.site.cluster);
        trial
    }

    fn api_option(&self) -> String {
        format!("-H {}:{}", self.site.balancer_host.address, self.balancer.rest_port())
    }

    /// Starts a server as systemd does with the drop-in. Returns the messages of `rejoin`.
    pub(crate) fn boot(&self, node: usize) -> String {
        let node = &self.site.cluster.nodes[node];
        let messages =
            tools::run(&mut node.rejoin(&format!("--before-start {}", self.api_option()))).succeeded().err;
        node.start();
        messages
    }

    fn assert_rejoin_fails(&self, node: usize, options: &str, reason: &str) {
        let result = tools::run(&mut self.site.cluster.nodes[node].rejoin(options));
        assert_contains(&result.err, reason);
        assert!(!result.ok);
    }

    /// Starts the command for node 0 as the drop-in does.
    pub(crate) fn begin_boot(&self) -> Child {
        let mut command = self.site.cluster.nodes[0].rejoin(&format!("--before-start {}", self.api_option()));
        command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits for the end of that command, and starts the server. Returns the messages.
    pub(crate) fn finish_boot(&self, mut child: Child) -> String {
        wait::until("the end of rejoin", wait::LIMIT * 3, || child.try_wait().unwrap());
        let output = tools::CommandOutput::from(child.wait_with_output().unwrap()).succeeded();
        self.site.cluster.nodes[0].start();
        output.err
    }

    /// Returns a directory with the programs of node 0. Its pg_rewind kills `rejoin` after a run with this option.
    fn killing_programs(&self, option: &str) -> tempfile::TempDir {
        let bin = &self.site.cluster.nodes[0].bin;
        let script = format!(
            "#!/bin/sh\n{}/pg_rewind \"$@\" || exit\ncase \"$*\" in *{option}*) kill -9 $PPID;; esac\n",
            bin.display()
        );
        let (directory, _) = process::script("pg_rewind", script);
        for name in ["postgres", "psql", "pg_controldata", "pg_waldump"] {
            symlink(bin.join(name), directory.path().join(name)).unwrap();
        }
        directory
    }

    /// Waits until a node streams with its own name and slot, as the user for replication.
    fn wait_rejoined(&self, node: usize) {
        let sql = format!(
            "SELECT usename || ' ' || slot_name FROM pg_stat_replication JOIN pg_replication_slots ON pid = active_pid \
             WHERE application_name = 'node{node}' AND state = 'streaming'"
        );
        wait::until_equal(Some(format!("replicator node{node}")), || self.ask(self.wait_primary(), &sql));
        wait::until_true("the own certificate", || {
            self.ask(node, "SHOW ssl_cert_file").is_some_and(|file| file.ends_with(&format!("db{node}.crt")))
        });
        let conninfo = self.value(node, "SHOW primary_conninfo");
        assert!(conninfo.contains("verify-full") && !conninfo.contains("password"), "{conninfo}");
    }
}

#[test]
fn primary_that_restarts_during_the_failover_rejoins() {
    let mut trial = Trial::with_rejoin(None);
    let (cluster, workload) = (&trial.site.cluster, trial.start_workload());
    let old = &cluster.nodes[0];
    trial.assert_rejoin_fails(0, &trial.api_option(), "this server is the current primary");
    trial.assert_rejoin_fails(0, "--primary db1 --full-copy", "db1:5432 is a standby");
    // pg_rewind alone fails on a read-only file, and copies the primary's version of the others.
    for node in &cluster.nodes {
        process::write(&node.data().join("own.key"), node.id.to_string());
        tools::run(&mut node.shell(&format!("chmod 400 {}/own.key", node.data().display()))).succeeded();
    }
    // Without the archive, the last common checkpoint is in a file that a crash recovery removes.
    cluster.on_primary("postgres", "ALTER SYSTEM SET restore_command = ''");
    cluster.prepare("postgres", "SELECT pg_switch_wal()");
    workload.wait_writes();

    // The failover cannot end before the standbys answer.
    cluster.standbys().iter().for_each(|node| node.freeze());
    old.kill();
    let mut command = old.rejoin(&format!("--before-start {}", trial.api_option()));
    let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert_contains(&lines.next().unwrap(), "waiting: ");
    cluster.standbys().iter().for_each(|node| node.resume());
    assert_contains(&lines.collect::<Vec<_>>().join("\n"), "the server is now a standby");
    assert!(child.wait().unwrap().success());
    old.start();
    trial.wait_rejoined(0);
    assert_eq!(fs::read_to_string(old.data().join("own.key")).unwrap(), "0");
    wait_statuses(&trial.balancer, ["up", "up", "up"]);
    trial.finish(workload).assert_sound();

    // After a power failure of all hosts, each server starts in its role, before or after pgbalancer.
    let primary = trial.wait_primary();
    trial.balancer.kill();
    cluster.nodes.iter().for_each(|node| node.kill());
    let mut alone =
        cluster.nodes[primary].rejoin(&format!("--before-start --timeout 1 {}", trial.api_option()));
    assert_contains(&tools::run(&mut alone).succeeded().err, "the server stays as it is");
    assert_contains(&trial.boot(0), "the server stays as it is");
    trial.balancer.start_again(&[]);
    assert_contains(&trial.boot(primary), "the server stays as it is");
    assert_eq!(trial.wait_primary(), primary);
    assert_contains(&trial.boot(3 - primary), "this standby has no WAL that");
    cluster.wait_streaming(primary, 2);
}

#[test]
fn interrupted_rewind_is_replaced_by_a_full_copy() {
    let trial = Trial::with_rejoin(None);
    let (cluster, api) = (&trial.site.cluster, trial.api_option());
    let (old, space) = (&cluster.nodes[0], hardened::file(cluster, "wal0"));
    let workload = trial.start_workload();
    old.kill();
    trial.finish(workload).assert_sound();
    fs::rename(old.data().join("pg_wal"), &space).unwrap();
    symlink(&space, old.data().join("pg_wal")).unwrap();
    let control = || fs::read(old.data().join("global/pg_control")).unwrap();
    let before = control();
    trial.assert_rejoin_fails(0, &format!("{api} --login password=wrong"), "nothing was changed");
    trial.assert_rejoin_fails(0, "-H localhost:1", "nothing was changed");
    assert!(control() == before);

    // The first kill leaves a copy in the place of the link.
    let (hba, linked) = (old.data().join("pg_hba.conf"), hardened::file(cluster, "linked_hba.conf"));
    fs::rename(&hba, &linked).unwrap();
    symlink(&linked, &hba).unwrap();
    // After the second one, the directory has the settings of the primary and no standby.signal.
    for (option, last_step) in [("--dry-run", "testing the rewind"), ("--progress", "rewinding")] {
        let bin = trial.killing_programs(option);
        trial.assert_rejoin_fails(
            0,
            &format!("{api} --accept-loss --bin-dir {}", bin.path().display()),
            last_step,
        );
    }
    let started = tools::run(process::as_server_user(&old.bin.join("postgres")).arg("-D").arg(old.data()));
    assert_contains(&started.err, "is not a valid data directory");
    trial.assert_rejoin_fails(0, &api, "with --full-copy");

    // The next failover needs its answer, which it can give only with the data of the last standby.
    let primary = trial.wait_primary();
    cluster.nodes[primary].kill();
    assert_contains(&trial.finish_boot(trial.begin_boot()), "copying the primary");
    trial.wait_rejoined(if trial.wait_primary() == 0 { 3 - primary } else { 0 });
    assert_eq!(fs::read_link(old.data().join("pg_wal")).unwrap(), space);
    assert_eq!(fs::read_link(hba).unwrap(), linked);
}

#[test]
fn former_primary_tells_its_position_and_stays_no_primary() {
    let mut trial = Trial::with_rejoin(None);
    let (cluster, workload) = (&trial.site.cluster, trial.start_workload());
    cluster.nodes[0].kill();
    workload.wait_writes();
    let second = trial.wait_primary();
    // Node 0 is still among the synchronous standbys, so it may have the last commit.
    cluster.nodes[second].kill();
    assert_contains(&trial.finish_boot(trial.begin_boot()), "the server answers as a standby");
    trial.finish(workload).assert_sound();
    trial.wait_rejoined(0);
    let third = 3 - second;
    assert_eq!(trial.wait_primary(), third);

    // Without pgbalancer, the timeline of the others keeps the second primary from starting.
    trial.balancer.kill();
    // Its checkpoint gets past the fork, so it can only start on its own timeline.
    cluster.nodes[second].start();
    cluster.nodes[second].kill();
    let options = format!("--before-start {}", trial.api_option());
    trial.assert_rejoin_fails(
        second,
        &format!("{options} --timeout 1 --servers db0,db1,db2"),
        "has a later timeline",
    );
    // Without a record, pgbalancer needs the answers of all servers.
    fs::remove_file(trial.balancer.dir.path().join("pgbalancer_primary.json")).unwrap();
    trial.balancer.start_again(&["-D"]);
    let messages = trial.boot(second);
    assert_contains(&messages, "the server answers as a standby");
    // The rewind permit was in the record, too.
    assert_contains(&messages, "no recorded failover has left this data here");
    tools::run(&mut cluster.nodes[second].rejoin(&format!("--as-node --accept-loss {}", trial.api_option())))
        .succeeded();
    trial.wait_rejoined(second);
    assert_eq!(trial.wait_primary(), third);
}

#[test]
fn working_primary_is_not_rewound_after_a_drill() {
    let trial = Trial::with_rejoin(None);
    let (cluster, workload) = (&trial.site.cluster, trial.start_workload());
    cluster.nodes[2].promote();
    trial.balancer.wait_log("node 2 has WAL that contradicts");
    let refused = tools::run(&mut cluster.nodes[0].rejoin("--primary db2 --name node0"));
    for part in
        ["clients, 1 standbys, and ", "clients, 0 standbys, and ", "add --stop-running\nnothing was changed"]
    {
        assert_contains(&refused.err, part);
    }
    trial.finish(workload).assert_only_open_transactions_failed(0);

    let hba = cluster.nodes[2].data().join("pg_hba.conf");
    process::write(&hba, fs::read_to_string(&hba).unwrap().replace("scram-sha-256", "password"));
    cluster.on_node(2, "postgres", "SELECT pg_reload_conf()");
    let mut unproven =
        cluster.nodes[0].rejoin("--primary db2 --login 'user=rewinder password=change-me sslmode=require'");
    wait::until_true("the refusal", || {
        tools::run(&mut unproven).err.contains("\"password\", and gets no password")
    });
}

#[test]
fn local_port_that_any_user_could_open_names_no_primary() {
    let cluster = Cluster::without_standbys();
    // With required tokens, the port does not name the Unix socket.
    let conf = crate::cases::rest_access::with_tokens(Conf::of(&cluster));
    let balancer = Balancer::start(conf.set("rest_api_enabled", "on"));
    let ask = |address: String| tools::run(&mut cluster.primary().rejoin(&format!("-H {address}"))).err;
    assert_contains(
        &ask(format!("localhost:{}", balancer.rest_port())),
        "any user of this host could listen on localhost",
    );
}

/// Crashes the primary while its archiver is behind, and then restores the first base backup to the last commit.
/// At the first crash, the archive is broken for `rejoin`, too.
pub(crate) fn assert_archive_outlasts(crashes: usize) {
    let trial = Trial::with_rejoin(None);
    let cluster = &trial.site.cluster;
    let [archive, backup] = ["archive", "backup"].map(|name| hardened::file(cluster, name));
    let lag = |node: usize| hardened::file(cluster, &format!("lag{node}"));
    for node in 0..3 {
        let (lag, archive) = (lag(node), archive.display());
        let command = format!(
            "test ! -e {} && cp %p {archive}/.{node} && mv {archive}/.{node} {archive}/%f",
            lag.display()
        );
        trial.set(node, "archive_command", &command);
    }
    let program = |name| process::as_server_user(&cluster.primary().bin.join(name));
    tools::run(
        program("pg_basebackup").args("-h db0 -U postgres -c fast --no-sync -D".split(' ')).arg(&backup),
    )
    .succeeded();
    let workload = trial.start_workload();
    for crash in 0..crashes {
        let old = trial.wait_primary();
        process::write(&lag(old), "");
        for _ in 0..4 {
            cluster.on_node(old, "postgres", "SELECT pg_switch_wal()");
            workload.wait_writes();
        }
        cluster.nodes[old].kill();
        if crash == 0 {
            assert_contains(&trial.boot(old), "warning: the archive lacks ");
            trial.wait_rejoined(old);
            assert_contains(&trial.doctor(), "node 0: the archive lacks ");
        }
        fs::remove_file(lag(old)).unwrap();
        let messages = match crash {
            0 => tools::run(&mut cluster.nodes[old].rejoin(&trial.api_option())).succeeded().err,
            _ => trial.boot(old),
        };
        assert!(messages.contains("archived 0000") && !messages.contains("the archive lacks"), "{messages}");
        trial.wait_rejoined(old);
        wait_statuses(&trial.balancer, ["up", "up", "up"]);
    }
    trial.finish(workload).assert_sound();
    let (primary, count) = (trial.wait_primary(), "SELECT count(*) FROM public.ledger");
    hardened::recycle_wal(cluster, primary, &[]);
    process::write(&backup.join("recovery.signal"), "");
    process::write(&backup.join("query"), format!("{count}\n"));
    let mut restore = program("postgres");
    restore.args(["--single", "-c", "archive_mode=off", "-D"]).arg(&backup).arg("postgres");
    let restored = tools::CommandOutput::from(
        restore.stdin(fs::File::open(backup.join("query")).unwrap()).output().unwrap(),
    );
    assert_contains(
        &format!("{}{}", restored.out, restored.err),
        &format!("count = \"{}\"", trial.value(primary, count)),
    );
}

#[test]
fn wal_that_waits_at_a_crash_reaches_the_archive() {
    assert_archive_outlasts(1);
}

mod long {
    use super::*;

    #[test]
    fn diverged_servers_rejoin_in_the_layout_of_debian() {
        let mut trial = Trial::with_rejoin(None);
        trial.balancer.stop();
        let cluster = &trial.site.cluster;
        let [old, new, ahead] = &cluster.nodes[..] else { unreachable!() };
        // Node 2 receives a commit that node 1 lacks, and does not replay it.
        new.stop();
        cluster.on_node(2, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", "INSERT INTO ledger VALUES (1, 1)");
        old.kill();
        ahead.kill();
        new.start();
        new.promote();

        for node in [old, ahead] {
            let (data, etc) = (node.data(), hardened::file(cluster, &format!("etc{}", node.id)));
            fs::create_dir(&etc).unwrap();
            process::give_to_server_user(&etc);
            for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
                fs::rename(data.join(name), etc.join(name)).unwrap();
            }
            let text = fs::read_to_string(etc.join("postgresql.conf")).unwrap();
            let (data, etc) = (data.display(), etc.display());
            process::write(
                format!("{etc}/postgresql.conf").as_ref(),
                format!("{text}\ndata_directory = '{data}'\nhba_file = '{etc}/pg_hba.conf'\n"),
            );
            let start = format!(
                "runuser -u postgres -- {}/pg_ctl start -D {data} -l {data}.log -o '-c config_file={etc}/postgresql.conf'",
                node.bin.display()
            );
            if node.id == 0 {
                // It runs as a second primary, and only its last start names the configuration.
                tools::run(&mut node.shell(&start)).succeeded();
                trial.assert_rejoin_fails(0, "--primary db1 --accept-loss", "add --name");
                tools::run(&mut node.rejoin("--primary db1 --name node0 --accept-loss")).succeeded();
            } else {
                tools::run(&mut node.rejoin(&format!("--primary db1 --accept-loss -D {etc}"))).succeeded();
                tools::run(&mut node.shell(&start)).succeeded();
            }
            assert!(!node.data().join("postgresql.conf").exists());
        }
        cluster.wait_streaming(1, 2);
        cluster.on_node(1, "postgres", "INSERT INTO ledger VALUES (2, 2)");
        for node in [0, 2] {
            wait::until_equal(Some("2".to_owned()), || {
                trial.ask(node, "SELECT sum(client) FROM public.ledger")
            });
        }
    }
}

mod interop {
    use super::*;

    /// Uses the programs of a newer version than the other cases: only their libpq knows `require_auth`.
    #[test]
    fn rewound_server_needs_its_source_no_more() {
        let trial = Trial::with_rejoin(Some(18));
        let cluster = &trial.site.cluster;
        let workload = trial.start_workload();
        cluster.nodes[0].kill();
        workload.wait_writes();
        let second = trial.wait_primary();
        tools::run(&mut cluster.nodes[0].rejoin(&format!("--accept-loss {}", trial.api_option())))
            .succeeded();
        cluster.nodes[second].kill();
        cluster.nodes[0].start();
        trial.finish(workload).assert_sound();
    }
}
