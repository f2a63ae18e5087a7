//! Real applications on five server connections per node, with a standby that is 200 ms behind.
//!
//! A script of `tests/clients/applications` checks its own results, and writes each error of the application to standard
//! error. Then it prints `idle`, and keeps its sessions until its input ends.
//!
//! They are Django, a pool of asyncpg, Procrastinate, graphile-worker, pg-boss, Gitea and sysbench. `scripts/need applications` installs them.

use std::convert::identity;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Cluster, ports, rest, tools, wait};
use crate::hosts::init::{CLIENT_PASSWORD, Running};

fn lagging_cluster() -> Cluster {
    let cluster = Cluster::private();
    cluster.on_node(1, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '200ms'");
    cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
    cluster
}

struct Fixture {
    balancer: Balancer,
    database: String,
    _cluster: Cluster,
}

impl Fixture {
    fn start(configure: fn(Conf) -> Conf) -> Fixture {
        let cluster = lagging_cluster();
        let database = cluster.database("application");
        let conf = Conf::of(&cluster).set("rest_api_enabled", "on").set("query_wait_timeout", "20");
        Fixture { balancer: Balancer::start(configure(conf)), database, _cluster: cluster }
    }

    /// Returns the sessions that are pinned.
    fn pinned_sessions(&self) -> Vec<String> {
        let report = rest::get(&self.balancer, "/api/v1/sessions").success_json();
        let sessions = report["sessions"].as_array().unwrap();
        assert!(!sessions.is_empty(), "the application has closed its sessions");
        let is_pinned = |session: &&serde_json::Value| {
            session.get("pinned_by").unwrap().as_str().is_some_and(|cause| !cause.is_empty())
        };
        sessions.iter().filter(is_pinned).map(ToString::to_string).collect()
    }
}

/// Runs a script, and checks that it has no error and leaves no session pinned.
fn check(script: &str, arguments: &[&str]) {
    // By default, the transactions of all sessions share the five connections to the primary.
    check_with(&Fixture::start(identity), script, arguments);
    check_with(&Fixture::start(Conf::with_balanced_transactions), script, arguments);
}

fn check_with(fixture: &Fixture, script: &str, arguments: &[&str]) {
    let errors = tempfile::NamedTempFile::new().unwrap();
    let read_errors = || std::fs::read_to_string(errors.path()).unwrap();
    let mut command = tools::application(&fixture.balancer.target(&fixture.database), script);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.reopen().unwrap());
    let mut child = command.spawn().unwrap();
    let line = BufReader::new(child.stdout.as_mut().unwrap()).lines().next().map(Result::unwrap);
    assert_eq!(line.as_deref(), Some("idle"), "{}", read_errors());
    if !matches!(Program::under_test(), Program::Direct) {
        wait::until_equal(Vec::new(), || fixture.pinned_sessions());
    }
    let status = child.wait().unwrap();
    assert!(status.success() && read_errors().is_empty(), "{status}: {}", read_errors());
}

#[test]
fn django_migrates_and_serves_requests() {
    check("django_site.py", &[]);
}

#[test]
fn asyncpg_pool_serves_requests() {
    check("asyncpg_pool.py", &[]);
}

#[test]
fn procrastinate_runs_each_job_once() {
    check("procrastinate_jobs.py", &[]);
}

#[test]
fn graphile_worker_runs_each_job_once() {
    check("job_queues.js", &["graphile-worker"]);
}

#[test]
fn pg_boss_runs_each_job_once() {
    check("job_queues.js", &["pg-boss"]);
}

#[test]
fn gitea_migrates_and_serves_requests() {
    let program = tools::installed("applications/gitea/bin/gitea");
    check("gitea_site.py", &[program.to_str().unwrap(), &ports::free().to_string()]);
}

#[test]
fn applications_work_with_the_files_of_init() {
    let cluster = lagging_cluster();
    let running = Running::after_init(&cluster);
    let (gitea, port) = (tools::installed("applications/gitea/bin/gitea"), ports::free().to_string());
    for (script, arguments) in [
        ("gitea_site.py", &[gitea.to_str().unwrap(), &port][..]),
        ("django_site.py", &[]),
        ("asyncpg_pool.py", &[]),
        ("procrastinate_jobs.py", &[]),
        ("job_queues.js", &["graphile-worker"]),
        ("job_queues.js", &["pg-boss"]),
    ] {
        let mut command =
            tools::application(&running.target.with_database(&cluster.database("application")), script);
        let ran = tools::run(command.args(arguments).env("PGPASSWORD", CLIENT_PASSWORD));
        assert!(ran.ok && ran.err.is_empty() && ran.out.starts_with("idle"), "{script}: {}", ran.err);
    }
}

/// Its sessions are never idle. Pinned ones would let the others wait until the end, or fail.
#[test]
fn sysbench_threads_share_the_connections() {
    let fixture = Fixture::start(identity);
    let target = fixture.balancer.target(&fixture.database);
    let sysbench = |arguments: &[&str]| {
        let mut command = Command::new("sysbench");
        command.args(["oltp_read_write", "--db-driver=pgsql", "--tables=2", "--rand-type=uniform"]);
        command.arg(format!("--pgsql-host={}", target.host)).arg(format!("--pgsql-port={}", target.port));
        command.arg(format!("--pgsql-user={}", target.user)).arg(format!("--pgsql-db={}", target.database));
        let out = tools::run(command.args(arguments)).succeeded().out;
        assert!(!out.contains("FATAL"), "{out}");
        out
    };
    sysbench(&["prepare"]);
    let out = sysbench(&["--threads=20", "--events=600", "--time=0", "run"]);
    let line = out.lines().find(|line| line.contains("events (avg/stddev):")).unwrap();
    let deviation: f64 = line.rsplit('/').next().unwrap().parse().unwrap();
    assert!(deviation < 15.0, "each thread should run about 30 transactions: {out}");
    sysbench(&["cleanup"]);
}
