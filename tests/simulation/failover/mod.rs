//! Simulation of `failover_by_sql` on separate hosts.
//!
//! The real replication check, failover manager and server tasks run against a model of streaming replication, with
//! timelines, synchronous commits, silent hosts, `rejoin`, and restarts of pgbalancer. Sessions are reduced to their commits.
//!
//! Packets are lost in one direction, standbys are promoted by accident, and pgbalancer is killed at any step and restarts with an old or
//! empty record. In the end, the primary may return from an older snapshot. With synchronous replication no acknowledged commit may be lost,
//! and without it no more than the limits. A minute after the last fault, writes must work, unless doc/failover.md says that an operator
//! must decide.
//!
//! `SIMULATION_SEED=7` starts with that seed, `SIMULATION_RUNS=1000` sets the number of runs, and `SIMULATION_TRACE=1` prints their events.

mod balancer;
mod judge;
mod postgres;
mod progress;
mod record_faults;
mod rejoin;
mod scenario;
mod snapshot;
mod tasks;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use base::types::NodeId;
use cluster::failover::Request;
use cluster::promotion::Change;
use state::config::{Backend, Config};
use state::shm::Cause;

use super::rng::Rng;
use super::schedule::{MILLISECOND, Micros, SECOND, Schedule};
use super::trace::Trace;
use super::worker::configuration;
use super::{is_traced, number};
use balancer::Balancer;
use judge::Judge;
use postgres::Cluster;
use rejoin::Rejoin;
use scenario::{BALANCER, Fault, FaultKind, Scenario};
use tasks::Tasks;

/// Number of runs without `SIMULATION_RUNS`.
const RUNS: u64 = 150;

/// Events that must occur in at least one of these runs.
const REQUIRED_EVENTS: [&str; 25] = [
    "a running former primary is stopped",
    "a primary is shut down",
    "a start is permitted",
    "refusal: CannotCommit",
    "a former primary answers as a standby",
    "a server is rewound",
    "the record is that of a spare",
    "a report is ended",
    "a change is delayed",
    "a former primary rejoins",
    "a second primary is seen",
    "a task is killed",
    "end: an operator decides, since too few standbys are left",
    "failover: asynchronous",
    "failover: synchronous",
    "refusal: NeverObserved",
    "refusal: NoQuorum",
    "refusal: PrimaryReachable",
    "the quorum is reduced",
    "the quorum is restored",
    "refusal: Unwatched",
    "the record is lost",
    "the record is old",
    snapshot::OPERATOR_DECIDES,
    snapshot::FAILOVER_IS_FIRST,
];

const ACCIDENT: &str = "a server is promoted by accident";

/// Interval at which servers, clients and checks work.
const TICK: Micros = 50 * MILLISECOND;
/// Time after which no fault begins.
const FAULTS_END: Micros = 60 * SECOND;
/// Time from the end of the last fault to the final state. It exceeds `wal_receiver_timeout`.
const SETTLE_LIMIT: Micros = 100 * SECOND;
/// The same for the plain loss of the primary, including the slowest promotion.
const PLAIN_LIMIT: Micros = 20 * SECOND;
/// Time for which the final state must last.
const STABLE_TIME: Micros = 3 * SECOND;

type Counts = BTreeMap<String, u64>;

enum Event {
    Tick,
    /// The end of a wait.
    Wake,
    /// A fault of this server; `None`: of the primary.
    Begin(Option<NodeId>),
    End(Fault),
}

/// A commit that waits for its acknowledgement.
struct Commit {
    node: NodeId,
    records: usize,
    is_direct: bool,
}

struct World {
    schedule: Schedule<Event>,
    dice: Rng,
    cluster: Cluster,
    config: Config,
    backends: Vec<Backend>,
    balancer: Option<Balancer>,
    tasks: Tasks,
    status_file: String,
    record_file: Vec<u8>,
    /// The record after the first rounds.
    spare_record: Vec<u8>,
    rejoins: BTreeMap<NodeId, Rejoin>,
    /// The last time at which no commit through pgbalancer would have been acknowledged.
    stalled_at: Micros,
    commits: Vec<Commit>,
    /// The server of the job that writes without pgbalancer. It moves only if that server refuses its writes.
    direct_target: NodeId,
    /// Time of the last planned start or end of a fault.
    calm_from: Micros,
    judge: Judge,
    violation: Option<String>,
    counts: Counts,
    trace: Trace,
}

impl World {
    fn new(seed: u64, is_traced: bool) -> World {
        let mut dice = Rng::new(seed);
        let scenario = Scenario::draw(&mut dice);
        let config = configuration(&scenario.configuration());
        let mut trace = Trace::new(is_traced);
        trace.note(0, || format!("{scenario:?}"));
        World {
            schedule: Schedule::new(),
            cluster: Cluster::new(scenario, dice.split()),
            dice,
            backends: config.backends(),
            config,
            balancer: None,
            tasks: Tasks::default(),
            status_file: String::new(),
            record_file: Vec::new(),
            spare_record: Vec::new(),
            rejoins: BTreeMap::new(),
            stalled_at: 0,
            commits: Vec::new(),
            direct_target: 0,
            calm_from: 0,
            judge: Judge::default(),
            violation: None,
            counts: Counts::new(),
            trace,
        }
    }

    fn run(&mut self) {
        let is_plain = self.cluster.scenario.is_plain;
        let mut at = 3 * SECOND;
        for _ in 0..if is_plain { 1 } else { self.dice.between(2, 14) } {
            let gap = *self.dice.pick(&[SECOND / 2, 4 * SECOND, 12 * SECOND]);
            at = FAULTS_END.min(at + self.dice.below(gap));
            let node = self.dice.below(self.backends.len() as u64) as NodeId;
            let target = (!is_plain && self.dice.chance(50)).then_some(node);
            self.plan(at, Event::Begin(target));
        }
        if !is_plain && self.dice.chance(15) {
            let report = Fault { kind: FaultKind::LongReport, host: 1, duration: Some(at + 20 * SECOND) };
            self.cluster.faults.push(report);
            self.plan(at + 20 * SECOND, Event::End(report));
        }
        self.schedule.after(0, Event::Tick);
        self.start_balancer();
        let mut wrong_at = 0;
        while self.violation.is_none() {
            self.advance(TICK * 5);
            let now = self.schedule.now;
            match self.judge_end().and_then(|()| self.judge_progress()) {
                Ok(end) if now >= wrong_at.max(self.calm_from) + STABLE_TIME => {
                    self.count(end);
                    return self.draw_snapshot_fault();
                }
                Ok(_) => {}
                Err(why) if now > self.calm_from + if is_plain { PLAIN_LIMIT } else { SETTLE_LIMIT } => {
                    self.fail(format!("at the end, {why}"));
                }
                Err(_) => wrong_at = now,
            }
        }
    }

    fn plan(&mut self, delay: Micros, event: Event) {
        self.calm_from = self.calm_from.max(self.schedule.now + delay);
        self.schedule.after(delay, event);
    }

    /// Plans a fault just before or after a change of this server.
    fn plan_ambush(&mut self, node: NodeId) {
        if self.schedule.now < FAULTS_END {
            let delay = *self.dice.pick(&[0, 40, 150]) * MILLISECOND;
            self.plan(delay, Event::Begin(Some(node)));
        }
    }

    /// Lets at least this time pass.
    fn advance(&mut self, time: Micros) {
        let until = self.schedule.now + time;
        self.schedule.after(time, Event::Wake);
        while self.schedule.now < until {
            let event = self.schedule.next().expect("a tick");
            self.cluster.now = self.schedule.now;
            match event {
                Event::Tick => self.tick(),
                Event::Wake => {}
                Event::Begin(target) => self.begin_fault(target.unwrap_or(self.last_primary())),
                Event::End(fault) => self.end_fault(fault),
            }
            self.update_witnesses();
            self.run_tasks();
        }
    }

    fn tick(&mut self) {
        self.schedule.after(TICK, Event::Tick);
        assert!(self.schedule.now < self.calm_from + 2 * SETTLE_LIMIT, "a task does not end");
        self.cluster.step();
        self.step_rejoins();
        self.step_clients();
        self.step_balancer();
        if !self.announced_primary().is_some_and(|id| self.cluster.can_commit(id)) {
            self.stalled_at = self.schedule.now;
        }
        if self.schedule.now.is_multiple_of(2 * SECOND) {
            self.repeat_attaches();
        }
    }

    /// Repeats the operator's requests. A crash of pgbalancer loses those that wait for a task.
    fn repeat_attaches(&mut self) {
        for node in 0..self.backends.len() {
            let is_detached = self.balancer.as_ref().is_some_and(|it| it.manager.nodes()[node].is_detached);
            if is_detached && !self.cluster.has_fault(FaultKind::Detach, node) {
                self.request(Request::Attach { node });
            }
        }
    }

    fn begin_fault(&mut self, server: NodeId) {
        let mut fault = Fault::draw(&mut self.dice, self.backends.len(), server);
        if self.cluster.scenario.is_plain {
            let kind = *self.dice.pick(&[FaultKind::Crash, FaultKind::Silence]);
            fault = Fault { kind, host: server, duration: None };
        }
        match fault.kind {
            FaultKind::Reboot => {
                if self.cluster.shut_down(server)
                    && self.announced_primary() == Some(server)
                    && self.cluster.connects(BALANCER, server)
                {
                    self.count("a primary is shut down");
                    self.balancer.iter_mut().for_each(|it| it.shutdown_at = Some(self.schedule.now));
                }
                self.inject(Fault { kind: FaultKind::Crash, ..fault });
                self.inject(Fault {
                    kind: FaultKind::Silence,
                    host: server,
                    duration: fault.duration.map(|time| time / 10 * 9),
                });
            }
            FaultKind::Blackout => {
                for host in (0..self.backends.len()).chain([BALANCER]) {
                    let duration =
                        if host == server { fault.duration } else { Some(self.dice.between(5, 40) * SECOND) };
                    self.inject(Fault { kind: FaultKind::Crash, host, duration });
                }
            }
            _ => self.inject(fault),
        }
    }

    fn inject(&mut self, fault: Fault) {
        let server = fault.host;
        self.trace.note(self.schedule.now, || format!("BEGIN {fault:?}{}", self.cluster.describe()));
        self.cluster.faults.push(fault);
        if let Some(duration) = fault.duration {
            self.plan(duration, Event::End(fault));
        }
        match fault.kind {
            FaultKind::Crash if fault.host == BALANCER => self.kill_balancer(),
            FaultKind::AccidentalPromotion if self.cluster.is_running(server) => {
                self.count(ACCIDENT);
                self.cluster.change(server, Change::Promote);
            }
            FaultKind::Detach => {
                self.judge.detached.push(server);
                self.request(Request::Detach { node: server, gracefully: false });
            }
            FaultKind::Rebuild => {
                let Some(primary) = self.announced_primary() else { return };
                if self.cluster.rebuild(server, primary) {
                    self.count("a server is rebuilt");
                    self.forget_server(server);
                }
            }
            _ => {}
        }
    }

    /// Notes that a server has got the data of another one.
    fn forget_server(&mut self, server: NodeId) {
        self.commits.retain(|commit| commit.node != server);
        self.judge.rivals.retain(|(id, _)| *id != server);
    }

    fn end_fault(&mut self, fault: Fault) {
        self.note(|| format!("END {fault:?}"));
        let faults = &mut self.cluster.faults;
        faults.remove(faults.iter().position(|it| *it == fault).expect("a fault in effect"));
        if fault.kind == FaultKind::Detach {
            self.request(Request::Attach { node: fault.host });
        } else if self.balancer.is_none() && !self.cluster.has_fault(FaultKind::Crash, BALANCER) {
            self.count("pgbalancer restarts");
            self.start_balancer();
        }
    }

    /// Acknowledges commits, and starts new ones.
    fn step_clients(&mut self) {
        let primary = self.announced_primary();
        for commit in std::mem::take(&mut self.commits) {
            let Commit { node, records, is_direct } = commit;
            let has_session = self.cluster.is_writable(node) && (is_direct || primary == Some(node));
            if has_session && self.cluster.confirmed(node) < records {
                self.commits.push(commit);
            } else if has_session && (is_direct || self.cluster.delivers(node, BALANCER)) {
                self.judge_commit(node, records);
            }
        }
        if !self.cluster.is_writable(self.direct_target) {
            self.direct_target = self.last_primary();
        }
        if self.dice.chance(self.cluster.scenario.direct_chance) {
            self.commit(self.direct_target, true);
        }
        let Some(node) = primary.filter(|id| self.cluster.connects(BALANCER, *id)) else { return };
        if self.dice.chance(self.cluster.scenario.write_chance) {
            self.commit(node, false);
            if !self.cluster.is_running(node) {
                self.request(Request::Failed {
                    node,
                    reason: "connection refused".to_owned(),
                    cause: Cause::Session,
                });
            }
        }
    }

    fn commit(&mut self, node: NodeId, is_direct: bool) {
        const SESSIONS: usize = 4;
        let waiting = self.commits.iter().filter(|commit| commit.is_direct == is_direct).count();
        if self.cluster.is_writable(node) && waiting < SESSIONS {
            self.commits.push(Commit { node, records: self.cluster.write(node), is_direct });
        }
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        self.trace.note(self.schedule.now, text);
    }

    fn count(&mut self, event: &str) {
        *self.counts.entry(event.to_owned()).or_default() += 1;
    }

    fn fail(&mut self, text: String) {
        if self.violation.is_none() {
            self.trace.note(self.schedule.now, || format!("VIOLATION: {text}{}", self.cluster.describe()));
            self.violation = Some(text);
        }
    }
}

#[test]
fn failover_simulation_keeps_acknowledged_commits() {
    let first = number("SIMULATION_SEED").unwrap_or(1);
    let runs = number("SIMULATION_RUNS").unwrap_or(if is_traced() { 1 } else { RUNS });
    let (mut wrong, mut counts, begin) = (Vec::new(), Counts::new(), Instant::now());
    for seed in first..first + runs {
        let mut world = World::new(seed, is_traced());
        if catch_unwind(AssertUnwindSafe(|| world.run())).is_err() {
            world.fail("panic".to_owned());
        }
        for (event, count) in world.counts {
            *counts.entry(event).or_default() += count;
        }
        if let Some(text) = world.violation {
            eprintln!("seed {seed}: {text}");
            wrong.push(seed);
        }
    }
    eprintln!("{runs} runs in {:?}: {} wrong", begin.elapsed(), wrong.len());
    for (event, count) in &counts {
        eprintln!("{count:8} times {event}");
    }
    assert!(wrong.is_empty(), "SIMULATION_SEED={} SIMULATION_TRACE=1 repeats the first", wrong[0]);
    let missing: Vec<&str> =
        REQUIRED_EVENTS.into_iter().filter(|event| !counts.contains_key(*event)).collect();
    assert!(runs < RUNS || missing.is_empty(), "events that did not occur in any run: {missing:?}");
}

/// In these runs a server is lost, a standby has priority 0, and one is promoted by accident.
#[test]
fn refusal_beside_an_accidental_promotion_names_its_true_reason() {
    assert_no_violation(98_105_092);
    assert_no_violation(98_204_637);
}

/// Two servers were promoted at the same position, and `rejoin` starts the unused one as a standby.
#[test]
fn twin_of_the_primary_stays_diverged_as_a_standby() {
    assert_no_violation(3778);
}

/// A spare starts with a record from before the failover. The old primary has too many connections, and the new one is silent.
#[test]
fn outdated_record_makes_no_full_server_the_primary() {
    assert_no_violation(14_694);
}

fn assert_no_violation(seed: u64) {
    let mut world = World::new(seed, is_traced());
    world.run();
    assert_eq!(world.violation, None, "seed {seed}");
}
