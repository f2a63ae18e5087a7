//! Simulation of a watchdog cluster: links fail in one or both directions, members crash and restart.
//!
//! At any time at most one leader has a quorum, and no server is detached without enough votes. After the
//! faults have ended, all members must follow one leader again.
//!
//! `WATCHDOG_SEED=7` starts with that seed, `WATCHDOG_RUNS=1000` sets the number of runs and
//! `WATCHDOG_TRACE=1` prints their events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cluster::failover::Request;
use cluster::watchdog::packet::Packet;
use cluster::watchdog::payload::Proposal;
use cluster::watchdog::{Input, Member, MemberConfig, Output, QuorumRules, Settings, Watchdog};
use state::shm::{Cause, MemberState, NodeStatus};

use super::rng::Rng;
use crate::harness::seeds::{number, short_or_full};

const TICK: Duration = Duration::from_millis(100);
const SECOND: u64 = 10;
/// Duration of the faults and of the recovery after them, in ticks.
const FAULT_TICKS: u64 = 400 * SECOND;
const RECOVERY_TICKS: u64 = 120 * SECOND;
const SERVERS: usize = 16;

enum Item {
    Packet(Packet),
    End,
}

/// One direction of the connection that a member has opened to another.
struct Pipe {
    from: usize,
    to: usize,
    /// Not closed by the sender.
    is_open: bool,
    /// End of TCP's retransmission delay.
    stuck_until: u64,
    queue: VecDeque<(u64, Item)>,
}

struct Process {
    watchdog: Watchdog,
    started_at: u64,
    statuses: Vec<NodeStatus>,
}

struct World {
    dice: Rng,
    now: u64,
    processes: Vec<Option<Process>>,
    pipes: Vec<Pipe>,
    cut: BTreeSet<(usize, usize)>,
    /// For each server the members that have seen it fail.
    failure_reports: BTreeMap<usize, BTreeSet<usize>>,
    detached: BTreeSet<usize>,
    trace: bool,
}

fn setup(own: usize, count: usize) -> MemberConfig {
    let member = |id: usize| Member { id, host: format!("h{id}"), wd_port: 9000, pgpool_port: 9999 };
    MemberConfig {
        own,
        members: (0..count).map(member).collect(),
        priority: 1,
        key: "secret".to_owned(),
        delegate_ip: String::new(),
        version: "1".to_owned(),
        host: "Linux".to_owned(),
        rules: QuorumRules {
            require_quorum: true,
            require_consensus: true,
            vote_lifetime: Duration::from_secs(30),
            ..QuorumRules::default()
        },
        settings: Settings::default(),
        remove_shutdown_members: false,
        lost_removal_timeout: None,
        no_show_removal_timeout: None,
    }
}

impl World {
    fn new(seed: u64, count: usize) -> World {
        World {
            dice: Rng::new(seed),
            now: 0,
            processes: (0..count).map(|_| None).collect(),
            pipes: Vec::new(),
            cut: BTreeSet::new(),
            failure_reports: BTreeMap::new(),
            detached: BTreeSet::new(),
            trace: std::env::var_os("WATCHDOG_TRACE").is_some(),
        }
    }

    fn print_trace(&self, text: impl FnOnce() -> String) {
        if self.trace {
            eprintln!("{:7.1} {}", self.now as f64 / SECOND as f64, text());
        }
    }

    fn start(&mut self, id: usize) {
        if self.processes[id].is_none() {
            self.print_trace(|| format!("{id} starts"));
            let watchdog = Watchdog::new(setup(id, self.processes.len()), 1_000_000 + self.now / SECOND);
            let statuses = vec![NodeStatus::Up; SERVERS];
            self.processes[id] = Some(Process { watchdog, started_at: self.now, statuses: statuses.clone() });
            self.input(id, Input::NodeStatuses(statuses, Some(0)));
        }
    }

    fn kill(&mut self, id: usize) {
        self.print_trace(|| format!("{id} is killed"));
        self.processes[id] = None;
        self.pipes.retain(|pipe| pipe.to != id);
        self.close_pipes(|pipe| pipe.from == id);
    }

    /// Closes connections from the sender's side: data already sent still arrives.
    fn close_pipes(&mut self, which: impl Fn(&Pipe) -> bool) {
        let now = self.now;
        for pipe in self.pipes.iter_mut().filter(|pipe| pipe.is_open && which(pipe)) {
            pipe.is_open = false;
            pipe.queue.push_back((now, Item::End));
        }
    }

    fn input(&mut self, id: usize, input: Input) {
        let Some(process) = &mut self.processes[id] else { return };
        let age = TICK * u32::try_from(self.now - process.started_at).unwrap();
        for output in process.watchdog.step(age, input) {
            self.output(id, output);
        }
    }

    fn output(&mut self, id: usize, output: Output) {
        match output {
            Output::Send(to, packet) => {
                let at = self.now + self.dice.below(3);
                let open =
                    self.pipes.iter_mut().find(|pipe| pipe.is_open && (pipe.from, pipe.to) == (id, to));
                if let Some(pipe) = open {
                    pipe.queue.push_back((at, Item::Packet(packet)));
                }
            }
            Output::CloseConnections(other) => {
                self.pipes.retain(|pipe| (pipe.from, pipe.to) != (other, id));
                self.close_pipes(|pipe| (pipe.from, pipe.to) == (id, other));
            }
            Output::Log { text, detail, .. } => self.print_trace(|| format!("{id}: {text} {detail}")),
            // No cluster command is sent in this simulation.
            Output::Execute(what) => panic!("{id} has to execute {what:?}"),
            Output::Request(Request::FailureConfirmed { node, .. }) => {
                self.print_trace(|| format!("{id} detaches server {node}"));
                let votes = self.failure_reports.get(&node).map_or(0, BTreeSet::len);
                assert!(votes > self.processes.len() / 2, "server {node} is detached with {votes} votes");
                self.detached.insert(node);
                self.set_status(id, node, NodeStatus::Down);
            }
            Output::Request(Request::Quarantine { node, .. }) => {
                self.set_status(id, node, NodeStatus::Quarantine)
            }
            Output::Request(request) => panic!("unexpected request {request:?}"),
            Output::NodeStates(told) => {
                for (node, status, _) in told.nodes {
                    let was_agreed = self.detached.contains(&node) || status != NodeStatus::Down;
                    assert!(was_agreed, "{id} is told that server {node} is {status:?}");
                    self.set_status(id, node, status);
                }
            }
        }
    }

    fn set_status(&mut self, id: usize, node: usize, status: NodeStatus) {
        let Some(process) = &mut self.processes[id] else { return };
        process.statuses[node] = status;
        let statuses = process.statuses.clone();
        self.input(id, Input::NodeStatuses(statuses, Some(0)));
    }

    fn report_failure(&mut self, node: usize, id: usize) {
        self.print_trace(|| format!("{id} sees server {node} fail"));
        self.failure_reports.entry(node).or_default().insert(id);
        let request = Request::Failed { node, reason: "gone".to_owned(), cause: Cause::HealthCheck };
        self.input(id, Input::Proposal(Proposal { request, confirmed: false, by: 7 }));
    }

    fn tick(&mut self) {
        self.now += 1;
        self.connect_members();
        self.deliver();
        for id in 0..self.processes.len() {
            self.input(id, Input::Time);
        }
        let leads = |process: &&Process| {
            let row = process.watchdog.rows().0;
            row.leader() == Some(row.own as usize) && row.quorum >= 0
        };
        let leaders = self.processes.iter().flatten().filter(leads).count();
        assert!(leaders <= 1, "{leaders} leaders have a quorum");
    }

    /// Lets each member connect to the others that it has no connection to, once a second.
    fn connect_members(&mut self) {
        for from in 0..self.processes.len() {
            for to in 0..self.processes.len() {
                let is_due = self.now % SECOND == from as u64 && from != to && self.processes[from].is_some();
                let stands = |pipe: &Pipe| pipe.is_open && (pipe.from, pipe.to) == (from, to);
                let is_cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
                if !is_due || is_cut || self.pipes.iter().any(stands) {
                    continue;
                }
                if self.processes[to].is_none() {
                    self.input(from, Input::Refused(to));
                    continue;
                }
                self.pipes.push(Pipe { from, to, is_open: true, stuck_until: 0, queue: VecDeque::new() });
                self.input(from, Input::Connected(to));
            }
        }
    }

    fn deliver(&mut self) {
        let mut arrived = Vec::new();
        for pipe in &mut self.pipes {
            if self.cut.contains(&(pipe.from, pipe.to)) {
                pipe.stuck_until = self.now + self.dice.below(60 * SECOND);
            }
            while pipe.stuck_until <= self.now && pipe.queue.front().is_some_and(|(at, _)| *at <= self.now) {
                arrived.extend(pipe.queue.pop_front().map(|(_, item)| (pipe.from, pipe.to, item)));
            }
        }
        self.pipes.retain(|pipe| pipe.is_open || !pipe.queue.is_empty());
        for (from, to, item) in arrived {
            match item {
                Item::Packet(packet) => self.input(to, Input::Packet(from, packet)),
                Item::End => {
                    let is_other = |pipe: &Pipe| pipe.is_open && (pipe.from, pipe.to) == (from, to);
                    if !self.pipes.iter().any(is_other) {
                        self.pipes.retain(|pipe| (pipe.from, pipe.to) != (to, from));
                        self.input(to, Input::Disconnected(from));
                    }
                }
            }
        }
    }

    fn inject_fault(&mut self) {
        let count = self.processes.len();
        let id = self.dice.below(count as u64) as usize;
        match self.dice.below(8) {
            0 => self.kill(id),
            1 | 2 => (0..count).for_each(|id| self.start(id)),
            3 => {
                let side: BTreeSet<usize> = (0..count).filter(|_| self.dice.chance(50)).collect();
                self.print_trace(|| format!("{side:?} are cut off from the others"));
                let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
                self.cut = pairs.filter(|(from, to)| side.contains(from) != side.contains(to)).collect();
            }
            4 => {
                let to = (id + 1 + self.dice.below(count as u64 - 1) as usize) % count;
                self.print_trace(|| format!("{to} receives nothing from {id}"));
                self.cut.insert((id, to));
            }
            5 | 6 => {
                self.print_trace(|| "all links are restored".to_owned());
                self.cut.clear();
            }
            _ => {
                let node = 1 + self.dice.below(SERVERS as u64 - 2) as usize;
                self.report_failure(node, id);
            }
        }
    }

    /// True if all members follow one leader that has a quorum.
    fn is_united(&self) -> bool {
        let rows = self.processes.iter().flatten().map(|process| process.watchdog.rows());
        let seen: BTreeSet<_> = rows.clone().map(|(row, _)| (row.leader(), row.quorum >= 0)).collect();
        let states = rows.map(|(row, members)| members[row.own as usize].1.state);
        let settled = states.clone().all(|state| matches!(state, MemberState::Leader | MemberState::Standby));
        let one = states.filter(|state| *state == MemberState::Leader).count() == 1;
        settled && one && seen.len() == 1 && seen.iter().all(|(leader, quorum)| leader.is_some() && *quorum)
    }

    fn run_until(&mut self, limit: u64, what: &str, is_so: impl Fn(&World) -> bool) {
        let end = self.now + limit;
        while !is_so(self) {
            assert!(self.now < end, "not so after {} s: {what}", limit / SECOND);
            self.tick();
        }
    }
}

fn run(seed: u64) {
    let mut world = World::new(seed, if seed.is_multiple_of(2) { 3 } else { 5 });
    (0..world.processes.len()).for_each(|id| world.start(id));
    world.run_until(15 * SECOND, "a first leader", World::is_united);
    while world.now < FAULT_TICKS {
        world.tick();
        if world.dice.chance(1) {
            world.inject_fault();
        }
    }
    world.print_trace(|| "end of the faults".to_owned());
    world.cut.clear();
    (0..world.processes.len()).for_each(|id| world.start(id));
    // Longer than TCP's retransmission delay, and than the members' timeout for a silent one.
    (0..RECOVERY_TICKS).for_each(|_| world.tick());
    world.run_until(30 * SECOND, "all follow one leader again", World::is_united);
    let last = SERVERS - 1;
    world.report_failure(last, 0);
    (0..5 * SECOND).for_each(|_| world.tick());
    assert!(!world.detached.contains(&last), "one vote is not enough");
    (1..world.processes.len()).for_each(|id| world.report_failure(last, id));
    world.run_until(10 * SECOND, "all members detach a server that all see fail", |world| {
        world.processes.iter().flatten().all(|process| process.statuses[last] == NodeStatus::Down)
    });
}

#[test]
fn members_of_a_watchdog_agree_despite_faults() {
    let first = number("WATCHDOG_SEED").unwrap_or(1);
    let runs = number("WATCHDOG_RUNS").unwrap_or(if number("WATCHDOG_SEED").is_some() {
        1
    } else {
        short_or_full(4, 12)
    });
    for seed in first..first + runs {
        let outcome = std::panic::catch_unwind(|| run(seed));
        assert!(outcome.is_ok(), "WATCHDOG_SEED={seed} WATCHDOG_TRACE=1 repeats the run");
    }
}

/// Maximum time of an election without faults, in ticks. It includes a second in which a member waits for an
/// existing leader, and a second until the host of a dead leader has refused a connection.
const MAX_ELECTION_TICKS: u64 = 4 * SECOND;

mod long {
    use super::*;

    #[test]
    fn members_elect_a_new_leader_within_4_seconds() {
        let mut slow = Vec::new();
        let first = number("WATCHDOG_SEED");
        for seed in first.map_or(0..500, |first| first..first + 1) {
            let mut world = World::new(seed, 3);
            let first = world.dice.below(3) as usize;
            for id in (0..3).map(|id| (first + id) % 3) {
                world.start(id);
                (0..world.dice.below(3 * SECOND)).for_each(|_| world.tick());
            }
            world.run_until(15 * SECOND, "a first leader", World::is_united);
            (0..world.dice.below(30 * SECOND)).for_each(|_| world.tick());
            let leads = |process: &Process| process.watchdog.rows().0.leader();
            let leader = world.processes[0].as_ref().and_then(leads).unwrap();
            world.kill(leader);
            let killed = world.now;
            world.run_until(30 * SECOND, "another leader", World::is_united);
            if world.now - killed > MAX_ELECTION_TICKS {
                slow.push((seed, world.now - killed));
            }
        }
        assert!(slow.is_empty(), "seeds that needed more than {MAX_ELECTION_TICKS} ticks: {slow:?}");
    }
}
