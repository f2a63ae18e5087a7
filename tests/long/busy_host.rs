//! Load that keeps all cores busy, with bursts of logins, reloads, upgrades and failovers. `BUSY_SECONDS` shortens its ten minutes.
//!
//! An overloaded host must get no process replaced. `OVERLOAD_SECONDS` shortens the ten minutes of that test.

use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, process, rejoin, seeds, shared, tools, wait};
use crate::hosts::failover::wait_statuses;
use crate::hosts::safe_failover::Trial;

/// Every second round has a failover. The first ten of these touch new pages in the heaps of all checks, less each time.
const ROUNDS: usize = 30;

/// Growth of the memory that the last third of the rounds may have, per mille of its size.
const GROWTH_LIMIT: u64 = 50;

/// The program that runs now. After an upgrade it is no child of the test.
struct Running<'a>(&'a Trial);

impl Running<'_> {
    fn command(&self, word: &str) {
        tools::run(&mut self.0.balancer.command(&[word])).succeeded();
    }

    fn processes(&self) -> Vec<i32> {
        process::processes_logging_to(self.0.balancer.dir.path())
    }

    fn memory_kib(&self) -> u64 {
        self.processes().into_iter().map(process::data_memory_share_kib).sum()
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.processes().into_iter().for_each(|pid| process::signal_with_children(pid, Signal::SIGKILL));
    }
}

/// Runs long-lived clients for a round, and meanwhile clients that log in for each statement, also directly.
fn run_load(trial: &Trial, primary: usize) {
    let script = trial.balancer.dir.path().join("load.sql");
    process::write(&script, "SELECT count(*) FROM generate_series(1, 20000)");
    let start = |target: &ConnectTarget, options: &[&str]| {
        let mut pgbench = tools::pgbench(target);
        pgbench.args(["-n", "-j4", "-f"]).arg(&script).args(options).stdout(Stdio::null()).spawn().unwrap()
    };
    let (pooled, direct) =
        (trial.balancer.target("postgres"), trial.site.cluster.target(primary, "postgres"));
    let seconds = seeds::number("BUSY_SECONDS").unwrap_or(600).div_ceil(ROUNDS as u64);
    let (round, burst) = (format!("-T{seconds}"), format!("-T{}", seconds.div_ceil(3)));
    let loads = [
        start(&pooled, &["-c16", &round]),
        start(&pooled, &["-c24", "-C", &burst]),
        start(&direct, &["-c8", "-C", &burst]),
    ];
    for mut load in loads {
        assert!(load.wait().unwrap().success());
    }
}

#[test]
fn busy_servers_stay_in_use_and_the_memory_levels_off() {
    let trial = Trial::hardened(None, |conf| crate::harness::rejoin::admit_servers(conf).with_real_limits());
    rejoin::prepare(&trial.site.cluster);
    let (running, workload) = (Running(&trial), trial.start_workload());
    let detached = || trial.balancer.log().matches("Starting degeneration").count();
    let mut sizes = Vec::new();
    for round in 0..ROUNDS {
        let (primary, before) = (trial.wait_primary(), detached());
        let mut phase = Instant::now();
        let mut end_phase = |name: &str| {
            let since = std::mem::replace(&mut phase, Instant::now());
            for (begin, length) in workload.pauses_since(since) {
                eprintln!("round {round}, {name}: writes paused after {begin:.1?}, for {length:.1?}");
            }
        };
        run_load(&trial, primary);
        end_phase("load");
        assert_eq!(detached(), before, "a server was detached in round {round}");
        sizes.push(running.memory_kib());
        eprintln!("round {round}: {} KiB", sizes[round]);
        running.command("reload");
        if round % 2 == 0 {
            trial.site.cluster.nodes[primary].kill();
            workload.wait_writes();
            end_phase("failover");
            trial.boot(primary);
            wait_statuses(&trial.balancer, ["up", "up", "up"]);
            let sql = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
            wait::until_equal(Some("2".to_owned()), || trial.ask(trial.wait_primary(), sql));
        } else if round < ROUNDS / 6 {
            // Later upgrades would hide a growth. The first program stays, since it has the sessions of the workload.
            running.command("--upgrade");
        }
        workload.wait_writes();
        end_phase("rejoin, reload or upgrade");
    }
    let verdict = trial.finish(workload);
    verdict.assert_durable();
    assert!(
        verdict.without_writes <= Duration::from_secs(5),
        "writes paused for {:?}",
        verdict.without_writes
    );
    let (warm, last) = (sizes[ROUNDS * 2 / 3], sizes[ROUNDS - 1]);
    assert!(warm > 0 && last * 1000 <= warm * (1000 + GROWTH_LIMIT), "from {warm} to {last} KiB");
}

#[test]
fn overloaded_host_gets_no_process_replaced() {
    let balancer = Balancer::start(Conf::of(shared()).without_health_checks());
    let mut client = Client::connect(&balancer.target("postgres"));
    // The worst case: the supervisor gets much more CPU time than the worker, which may be a scheduling group of its own.
    let worker = balancer.worker_of(&client).to_string();
    let _ = std::fs::write(format!("/proc/{worker}/autogroup"), "19");
    tools::run(process::as_server_user("renice".as_ref()).args(["-n", "19", "-p", worker.as_str()]))
        .succeeded();
    let end = Instant::now() + Duration::from_secs(seeds::number("OVERLOAD_SECONDS").unwrap_or(600));
    std::thread::scope(|scope| {
        for _ in 0..32 * std::thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while Instant::now() < end {
                    std::hint::spin_loop();
                }
            });
        }
    });
    assert_eq!(client.query_value("SELECT 1"), "1");
    assert!(!balancer.log_contains("no sign of life for a minute"), "{}", balancer.log());
}
