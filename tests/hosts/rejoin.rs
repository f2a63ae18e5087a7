//! `pgbalancer rejoin` on the hardened cluster.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::Stdio;

use super::failover::wait_statuses;
use super::safe_failover::{Trial, assert_contains};
use crate::harness::{hardened, process, rejoin, tools, wait};

impl Trial {
    /// Starts a hardened cluster whose hosts reach the REST API.
    pub(crate) fn with_rejoin(version: Option<u32>) -> Trial {
        let trial = Trial::hardened(version, |conf| conf.set("rest_api_listen_addresses", "'*'"));
        rejoin::create_role(&trial.site.cluster);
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
        let conninfo = self.ask(node, "SHOW primary_conninfo").unwrap();
        assert!(conninfo.contains("verify-full") && !conninfo.contains("password"), "{conninfo}");
    }
}

#[test]
fn primary_that_restarts_during_the_failover_rejoins() {
    let mut trial = Trial::with_rejoin(None);
    let (cluster, workload) = (&trial.site.cluster, trial.start_workload());
    let old = &cluster.nodes[0];
    trial.assert_rejoin_fails(0, &trial.api_option(), "this server is the current primary");
    trial.assert_rejoin_fails(0, "--primary db1 --full-copy", "recovery is in progress");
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
fn interrupted_rewind_allows_only_a_full_copy() {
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

    // At this point, the directory has the settings of the primary and no standby.signal.
    let script = format!(
        "#!/bin/sh\n{}/pg_rewind \"$@\" || exit\ncase \"$*\" in *--progress*) kill -9 $PPID;; esac\n",
        old.bin.display()
    );
    let (bin, _) = process::script("pg_rewind", script);
    for name in ["postgres", "psql", "pg_controldata"] {
        symlink(old.bin.join(name), bin.path().join(name)).unwrap();
    }
    trial.assert_rejoin_fails(0, &format!("{api} --bin-dir {}", bin.path().display()), "rewinding");
    let started = tools::run(process::as_server_user(&old.bin.join("postgres")).arg("-D").arg(old.data()));
    assert_contains(&started.err, "is not a valid data directory");
    trial.assert_rejoin_fails(0, &format!("{api} --before-start"), "with --full-copy");
    tools::run(&mut old.rejoin(&format!("{api} --full-copy"))).succeeded();
    old.start();
    trial.wait_rejoined(0);
    assert_eq!(fs::read_link(old.data().join("pg_wal")).unwrap(), space);
}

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
            trial.assert_rejoin_fails(0, "--primary db1", "add --name");
            tools::run(&mut node.rejoin("--primary db1 --name node0")).succeeded();
        } else {
            tools::run(&mut node.rejoin(&format!("--primary db1 -D {etc}"))).succeeded();
            tools::run(&mut node.shell(&start)).succeeded();
        }
        assert!(!node.data().join("postgresql.conf").exists());
    }
    cluster.wait_streaming(1, 2);
    cluster.on_node(1, "postgres", "INSERT INTO ledger VALUES (2, 2)");
    for node in [0, 2] {
        wait::until_equal(Some("2".to_owned()), || trial.ask(node, "SELECT sum(client) FROM public.ledger"));
    }
}
