//! A run: events in order of time. Arrival times and run times depend only on the seed, so they are the same
//! for all algorithms.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use routing::route::adaptive::Candidate;

use super::node::{Arrival, Node};
use super::policy::{Policy, Token, random_unit};
use super::scenario::{CACHE_FILL, COOLING_TIME, Change, Clients, SECOND, Scenario, THINK_TIME};
use crate::simulation::rng::Rng;

/// Number of workers; statements and sessions are given to them in turn.
pub(super) const WORKERS: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Change(usize),
    /// A new statement or session arrives.
    Arrive,
    /// The next statement of a session or client.
    Next(usize),
    /// A statement leaves its slot.
    Done(usize),
    /// A statement fails without having used a slot.
    Failed(usize),
    /// A statement ends on a node with shared processors, unless the node has changed since this version.
    Shared(usize, u64),
}

struct Statement {
    kind: usize,
    worker: usize,
    token: Token,
    begin: u64,
    session: Option<usize>,
}

struct Session {
    /// Node chosen for the whole session.
    node: Option<usize>,
    left: u32,
    worker: usize,
    /// A generator of its own, so that its statements do not depend on other sessions.
    dice: Rng,
}

/// Measurements of a run.
#[derive(Default)]
pub(super) struct Measurements {
    /// Latencies in microseconds of the successful statements of each kind.
    pub(super) latencies: Vec<Vec<u64>>,
    pub(super) failed: u64,
    /// Statements sent to each node in each second.
    pub(super) sent: Vec<Vec<u32>>,
    /// Latencies of the successful statements of all kinds, by the second in which they began.
    pub(super) by_second: Vec<Vec<u64>>,
}

pub(super) struct World<'a> {
    scenario: &'a Scenario,
    policies: Vec<Box<dyn Policy>>,
    nodes: Vec<Node>,
    is_away: Vec<bool>,
    /// Time of the last statement for each node.
    last_sent: Vec<u64>,
    /// Time that each node loses to cache misses, as a multiple of the run time.
    cache_misses: Vec<f64>,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    number: u64,
    now: u64,
    statements: Vec<Option<Statement>>,
    free: Vec<usize>,
    sessions: Vec<Session>,
    arrivals: Rng,
    choices: Rng,
    turn: usize,
    measurements: Measurements,
}

impl<'a> World<'a> {
    pub(super) fn new(scenario: &'a Scenario, seed: u64, make: &dyn Fn() -> Box<dyn Policy>) -> World<'a> {
        let mut dice = Rng::new(seed);
        let policies = (0..if scenario.own_models { WORKERS } else { 1 }).map(|_| make()).collect();
        let seconds = scenario.until.div_ceil(SECOND) as usize + 1;
        let nodes = scenario.slowness.len();
        World {
            scenario,
            policies,
            nodes: scenario
                .slowness
                .iter()
                .map(|slow| Node::new(scenario.slots, *slow, scenario.is_shared))
                .collect(),
            is_away: vec![false; nodes],
            last_sent: vec![0; nodes],
            cache_misses: vec![0.0; nodes],
            events: BinaryHeap::new(),
            number: 0,
            now: 0,
            statements: Vec::new(),
            free: Vec::new(),
            sessions: Vec::new(),
            arrivals: dice.split(),
            choices: dice.split(),
            turn: 0,
            measurements: Measurements {
                latencies: vec![Vec::new(); scenario.kinds.len()],
                failed: 0,
                sent: vec![vec![0; seconds]; nodes],
                by_second: vec![Vec::new(); seconds],
            },
        }
    }

    /// Runs until all statements that arrived before the end are done.
    pub(super) fn run(mut self) -> Measurements {
        for (number, (at, ..)) in self.scenario.changes.iter().enumerate() {
            self.schedule(*at, Event::Change(number));
        }
        match self.scenario.clients {
            Clients::Closed(clients) => (0..clients).for_each(|_| {
                let session = self.session(u32::MAX);
                let begin = exponential(&mut self.arrivals, THINK_TIME as f64);
                self.schedule(begin, Event::Next(session));
            }),
            _ => self.schedule(0, Event::Arrive),
        }
        while let Some(Reverse((at, _, event))) = self.events.pop() {
            self.now = at;
            self.handle_event(event);
        }
        self.measurements
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.number += 1;
        self.events.push(Reverse((at, self.number, event)));
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Change(number) => {
                let (_, node, change) = self.scenario.changes[number];
                self.nodes[node].change(change, self.now);
                self.schedule_end(node);
                match change {
                    Change::Unavailable => self.is_away[node] = true,
                    Change::Recovered | Change::CaughtUp => self.is_away[node] = false,
                    Change::EmptyCaches(factor) => self.cache_misses[node] = factor - 1.0,
                    _ => {}
                }
                if change == Change::Recovered {
                    let now = self.now;
                    self.policies.iter_mut().for_each(|policy| policy.node_recovered(node, now));
                }
            }
            Event::Arrive => self.arrive(),
            Event::Next(session) => self.next_statement(session),
            Event::Done(number) => {
                let node = self.statements[number].as_ref().map(|statement| statement.token.node);
                let node = node.expect("it runs");
                if let Some((next, time)) = self.nodes[node].leave() {
                    self.schedule(self.now + time, Event::Done(next));
                }
                self.end(number, true);
            }
            Event::Failed(number) => self.end(number, false),
            Event::Shared(node, version) => {
                if let Some(number) = self.nodes[node].end_of(version, self.now) {
                    self.end(number, true);
                    self.schedule_end(node);
                }
            }
        }
    }

    /// Starts a statement or session, and schedules the next arrival.
    fn arrive(&mut self) {
        if self.now >= self.scenario.until {
            return;
        }
        let mut each: f64 = self.scenario.kinds.iter().map(|kind| kind.mean as f64 * kind.fraction).sum();
        if let Some(expensive) = self.scenario.expensive_values {
            each += (expensive.time as f64 - each) * expensive.fraction;
        }
        let slots = (self.scenario.slots * self.nodes.len()) as f64;
        let mut gap = each / (slots * self.scenario.load);
        if let Clients::Sessions(statements) = self.scenario.clients {
            gap *= f64::from(statements);
            let session = self.session(statements);
            self.next_statement(session);
        } else {
            let mut dice = self.arrivals.split();
            let worker = self.next_worker();
            self.send(worker, None, &mut dice);
        }
        let gap = exponential(&mut self.arrivals, gap);
        self.schedule(self.now + gap, Event::Arrive);
    }

    fn next_worker(&mut self) -> usize {
        self.turn += 1;
        self.turn % WORKERS
    }

    fn session(&mut self, statements: u32) -> usize {
        let (dice, worker) = (self.arrivals.split(), self.next_worker());
        self.sessions.push(Session { node: None, left: statements, worker, dice });
        self.sessions.len() - 1
    }

    fn next_statement(&mut self, number: usize) {
        let session = &mut self.sessions[number];
        if session.left == 0 || self.now >= self.scenario.until {
            return;
        }
        session.left -= 1;
        let worker = session.worker;
        let mut dice = session.dice.split();
        if matches!(self.scenario.clients, Clients::Sessions(_)) && self.sessions[number].node.is_none() {
            self.sessions[number].node = Some(self.choose(worker, None));
        }
        self.send(worker, Some(number), &mut dice);
    }

    fn policy(&mut self, worker: usize) -> &mut dyn Policy {
        let number = worker % self.policies.len();
        &mut *self.policies[number]
    }

    fn choose(&mut self, worker: usize, kind: Option<usize>) -> usize {
        let weights = self.scenario.weights.iter().enumerate();
        let may = weights.filter(|(node, _)| !self.is_away[*node]);
        let candidates: Vec<Candidate> =
            may.map(|(node, weight)| Candidate { node, weight: *weight, relative_delay: 0.0 }).collect();
        let (now, mut dice) = (self.now, self.choices.split());
        self.policy(worker).choose(&candidates, kind, now, &mut dice)
    }

    /// Sends a statement to the node of its session, or chooses one.
    fn send(&mut self, worker: usize, session: Option<usize>, dice: &mut Rng) {
        let (mut left, kinds) = (random_unit(dice), &self.scenario.kinds);
        let kind = kinds.iter().position(|kind| {
            left -= kind.fraction;
            left < 0.0
        });
        let kind = kind.unwrap_or(0);
        let time = match self.scenario.expensive_values {
            Some(expensive) => {
                let mean =
                    if random_unit(dice) < expensive.fraction { expensive.time } else { kinds[kind].mean };
                dice.between(mean * 8 / 10, mean * 12 / 10)
            }
            None => exponential(dice, kinds[kind].mean as f64),
        };
        let fixed = session.and_then(|session| self.sessions[session].node);
        let node = fixed.unwrap_or_else(|| self.choose(worker, Some(kind)));
        let now = self.now;
        let token = self.policy(worker).begin(worker, node, kind, now);
        let statement = Statement { kind, worker, token, begin: now, session };
        let number = self.free.pop().unwrap_or(self.statements.len());
        if number == self.statements.len() {
            self.statements.push(None);
        }
        self.statements[number] = Some(statement);
        if let Some(count) = self.measurements.sent[node].get_mut((now / SECOND) as usize) {
            *count += 1;
        }
        let idle = now - std::mem::replace(&mut self.last_sent[node], now);
        let time = time + self.scenario.cold_time * idle.min(COOLING_TIME) / COOLING_TIME;
        let time = time + (time as f64 * self.cache_misses[node]) as u64;
        self.cache_misses[node] *= 1.0 - 1.0 / CACHE_FILL;
        match self.nodes[node].arrive(number, time, now) {
            Arrival::Runs(time) => self.schedule(now + time, Event::Done(number)),
            Arrival::Fails(time) => self.schedule(now + time, Event::Failed(number)),
            Arrival::Waits => self.schedule_end(node),
        }
    }

    fn schedule_end(&mut self, node: usize) {
        if let Some((at, version)) = self.nodes[node].next_end() {
            self.schedule(at, Event::Shared(node, version));
        }
    }

    fn end(&mut self, number: usize, is_ok: bool) {
        let Some(statement) = self.statements[number].take() else { return };
        self.free.push(number);
        let now = self.now;
        self.policy(statement.worker).end(statement.worker, statement.token, is_ok, now);
        if statement.begin >= self.scenario.from {
            let latency = now - statement.begin;
            if is_ok {
                self.measurements.latencies[statement.kind].push(latency);
                self.measurements.by_second[(statement.begin / SECOND) as usize].push(latency);
            } else {
                self.measurements.failed += 1;
            }
        }
        if let Some(session) = statement.session {
            let think = exponential(&mut self.sessions[session].dice, THINK_TIME as f64);
            self.schedule(now + think, Event::Next(session));
        }
    }
}

/// Returns an exponentially distributed number with this mean, at least 1.
fn exponential(dice: &mut Rng, mean: f64) -> u64 {
    ((-(1.0 - random_unit(dice)).ln() * mean) as u64).max(1)
}
