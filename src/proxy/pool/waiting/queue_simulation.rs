//! Runs the real queues, limits and batch sizes of several workers against a model of a server, in simulated time.
//!
//! A request travels to the server, shares its processors with the others, waits for storage, and travels back. More processes
//! than processors cost efficiency. Each time is random, and the speed of the server changes every 10 ms. Times are microseconds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::concurrency::MIN_CONCURRENCY;
use super::node_queue::{BatchOffer, ConcurrencyLimits, NodeQueue, Work};
use crate::pool::RoundTrips;
use base::types::{PoolSlot, SessionSlot};
use routing::statement::route_cache::RouteEntry;

/// Processor time for each request, which the statements of a batch share.
const WAKE_UP: u64 = 100;

/// Times of a statement, and the pause of its client after it.
#[derive(Clone, Copy, Debug)]
struct Load {
    processor: u64,
    storage: u64,
    pause: u64,
    /// Number of different reads that can be batched.
    reads: u64,
}

const STORAGE: Load = Load { processor: 10, storage: 3000, pause: 100, reads: 0 };
const COMPUTING: Load = Load { processor: 400, storage: 0, ..STORAGE };
const POINT: Load = Load { processor: 40, reads: 1, ..COMPUTING };
const PAGE: Load = Load { processor: 100, reads: 6, ..COMPUTING };

#[derive(Clone, Copy, Debug)]
struct Setup {
    processors: usize,
    is_local: bool,
    delay: u64,
    workers: usize,
    clients: usize,
    load: Load,
}

const SMALL: Setup =
    Setup { processors: 2, is_local: false, delay: 0, workers: 2, clients: 100, load: COMPUTING };

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    sessions: Vec<u32>,
    slot: u32,
    sent: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Statement(u32),
    Login(u32),
    Arrival(Request),
    Response(Request),
    Tick,
}

struct Worker {
    queue: NodeQueue,
    entries: Vec<Rc<RouteEntry>>,
    round_trips: RoundTrips,
    logins: usize,
}

/// Averages over a run.
#[derive(Debug)]
struct Report {
    rate: f64,
    batch_size: f64,
    /// Connections in use per worker.
    connections: f64,
    /// Rate of the slowest worker, relative to the average.
    fairness: f64,
}

struct Simulation {
    setup: Setup,
    fixed_limit: Option<usize>,
    origin: Instant,
    now: u64,
    random: u64,
    events: BinaryHeap<Reverse<(u64, Event)>>,
    workers: Vec<Worker>,
    /// Number of statements that each client has sent.
    counts: Vec<u64>,
    opened: u32,
    /// Processor time that a request would have received since the start.
    progress: f64,
    speed: f64,
    /// Requests that need a processor, by the progress at which they end.
    running: BinaryHeap<Reverse<(u64, Request)>>,
}

impl Simulation {
    fn new(setup: Setup, fixed_limit: Option<usize>) -> Simulation {
        let worker = |_| Worker {
            queue: NodeQueue::new(0),
            entries: (1..=PAGE.reads).map(|group| RouteEntry::batched_read(group, 1)).collect(),
            round_trips: RoundTrips::default(),
            logins: 0,
        };
        let events = (0..setup.clients as u32).map(Event::Statement).chain([Event::Tick]);
        Simulation {
            setup,
            fixed_limit,
            origin: Instant::now(),
            now: 0,
            random: 1,
            events: events.map(|event| Reverse((0, event))).collect(),
            workers: (0..setup.workers).map(worker).collect(),
            counts: vec![0; setup.clients],
            opened: 0,
            progress: 0.0,
            speed: 1.0,
            running: BinaryHeap::new(),
        }
    }

    /// Returns between 0.5 and 1.5 times the mean.
    fn vary(&mut self, mean: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        mean / 2 + (self.random >> 33) % (mean + 1)
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.events.push(Reverse((self.now + after, event)));
    }

    fn worker(&mut self, session: u32) -> (&mut Worker, ConcurrencyLimits, Instant) {
        let Setup { processors, workers, is_local, .. } = self.setup;
        let worker = &mut self.workers[session as usize % workers];
        let limits = ConcurrencyLimits {
            all: self.fixed_limit.unwrap_or(MIN_CONCURRENCY),
            cycle_origin: self.fixed_limit.is_none().then_some(self.origin),
            round_trip: worker.round_trips.get(0),
            reads: if is_local { processors / workers } else { usize::MAX },
            reads_elsewhere: 0,
            batch_size: 64,
        };
        (worker, limits, self.origin + Duration::from_micros(self.now))
    }

    fn entry(&mut self, session: u32) -> Option<Rc<RouteEntry>> {
        let read = self.counts[session as usize].checked_rem(self.setup.load.reads)?;
        Some(Rc::clone(&self.worker(session).0.entries[read as usize]))
    }

    fn send(&mut self, sessions: Vec<u32>, slot: u32) {
        let delay = self.setup.delay * 4 / 5 + self.vary(self.setup.delay / 5);
        self.schedule(delay, Event::Arrival(Request { sessions, slot, sent: self.now }));
    }

    /// Does what `Pool::checkout_shared` does.
    fn check_out(&mut self, session: u32) {
        let entry = self.entry(session);
        let runs_reads = entry.as_ref().is_some_and(|entry| entry.is_short_read());
        let (worker, limits, now) = self.worker(session);
        if worker.queue.free_places(limits, runs_reads, now) > 0 {
            if let Some(slot) = worker.queue.idle.pop() {
                worker.queue.add_busy(slot, now, Work { statements: 1, runs_reads, is_exempt: false });
                return self.send(vec![session], slot.0);
            }
            if limits.all == 0 || worker.logins < limits.all {
                worker.logins += 1;
                let time = self.vary(10_000) + 7 * self.setup.delay;
                return self.schedule(time, Event::Login(session));
            }
        }
        worker.queue.add_waiter(SessionSlot(session), now, false);
        worker.queue.waiting.back_mut().unwrap().read =
            entry.map(|entry| BatchOffer { entry, is_simple: true, application_name: None });
    }

    fn release(&mut self, request: Request) {
        let first = request.sessions[0];
        let size = request.sessions.len() as u32;
        let entry = self.entry(first);
        let time = Duration::from_micros(self.now - request.sent);
        let (worker, limits, now) = self.worker(first);
        worker.round_trips.note(0, time);
        if let Some(entry) = entry.filter(|entry| size > 1 || !entry.is_short_read()) {
            entry.batch_limit.note(size, worker.round_trips.server_time(0, time));
        }
        if size > 1 {
            worker.queue.note_read_time(time / size);
        }
        match worker.queue.pass_on(PoolSlot(request.slot), limits, now) {
            Some(next) => self.send(
                next.others.iter().chain([&next.session]).map(|session| session.0).collect(),
                request.slot,
            ),
            None => worker.queue.add_idle(PoolSlot(request.slot), false),
        }
        for session in request.sessions {
            self.counts[session as usize] += 1;
            let pause = self.vary(self.setup.load.pause);
            self.schedule(pause, Event::Statement(session));
        }
    }

    /// Does what `Pool::serve_queue` does.
    fn tick(&mut self) {
        for number in 0..self.setup.workers as u32 {
            let (Worker { queue, .. }, limits, now) = self.worker(number);
            let count = queue.free_places_for_waiters(limits, now).min(queue.waiting.len());
            for waiter in queue.waiting.drain(..count).collect::<Vec<_>>() {
                self.check_out(waiter.session.0);
            }
        }
        self.speed = 0.5 + self.vary(500) as f64 / 1000.0;
        self.schedule(10_000, Event::Tick);
    }

    /// Lets the server work until the next event.
    fn next_event(&mut self) -> Event {
        loop {
            let crowding = (self.running.len() as f64 / self.setup.processors as f64).max(1.0);
            let pace = self.speed / crowding / (1.0 + 0.1 * crowding.ln());
            let until_event = self.events.peek().unwrap().0.0 - self.now;
            let until_end = self
                .running
                .peek()
                .map_or(u64::MAX, |first| ((first.0.0 as f64 - self.progress) / pace) as u64);
            let time = until_event.min(until_end);
            self.now += time;
            self.progress += time as f64 * pace;
            if time == until_event {
                return self.events.pop().unwrap().0.1;
            }
            let request = self.running.pop().unwrap().0.1;
            let wait = self.vary(self.setup.load.storage * request.sessions.len() as u64);
            self.schedule(wait, Event::Response(request));
        }
    }

    fn run(&mut self, seconds: u64) -> Report {
        let end = self.now + seconds * 1_000_000;
        let workers = self.setup.workers;
        let mut statements = vec![0.0; workers];
        let mut requests = 0.0;
        let mut busy_time = 0;
        while self.now < end {
            match self.next_event() {
                Event::Statement(session) => self.check_out(session),
                Event::Login(session) => {
                    let step = Duration::from_micros(self.setup.delay + self.vary(300));
                    let worker = self.worker(session).0;
                    worker.logins -= 1;
                    worker.round_trips.note(0, step);
                    self.opened += 1;
                    self.send(vec![session], self.opened);
                }
                Event::Arrival(request) => {
                    let work = self.vary(WAKE_UP + self.setup.load.processor * request.sessions.len() as u64);
                    self.running.push(Reverse((self.progress as u64 + work, request)));
                }
                Event::Response(request) => {
                    statements[request.sessions[0] as usize % workers] += request.sessions.len() as f64;
                    requests += 1.0;
                    busy_time += self.now - request.sent;
                    self.release(request);
                }
                Event::Tick => self.tick(),
            }
        }
        let total: f64 = statements.iter().sum();
        Report {
            rate: total / seconds as f64,
            batch_size: total / requests,
            connections: busy_time as f64 / 1e6 / seconds as f64 / workers as f64,
            fairness: statements.into_iter().fold(total, f64::min) * workers as f64 / total,
        }
    }
}

/// Returns the report for `seconds` after the first `skipped` ones.
fn measure(setup: Setup, fixed_limit: Option<usize>, skipped: u64, seconds: u64) -> Report {
    let mut simulation = Simulation::new(setup, fixed_limit);
    simulation.run(skipped);
    simulation.run(seconds)
}

const DELAYS: [u64; 3] = [0, 1000, 5000];

#[test]
fn limit_opens_within_a_second_for_storage_waits() {
    for delay in DELAYS {
        let setup = Setup { delay, clients: 40, load: STORAGE, ..SMALL };
        let unlimited = measure(setup, Some(0), 1, 1);
        let mut simulation = Simulation::new(setup, None);
        let [_, early, later] = [1, 1, 6].map(|seconds| simulation.run(seconds));
        assert!(
            early.rate.min(later.rate) > 0.95 * unlimited.rate,
            "{delay}: {early:?} {later:?} {unlimited:?}"
        );
    }
}

#[test]
fn limit_opens_for_long_statements_and_for_clients_with_pauses() {
    for load in [Load { storage: 30_000, ..STORAGE }, Load { pause: 20_000, ..STORAGE }] {
        let setup = Setup { clients: 200, load, ..SMALL };
        let [found, unlimited] = [None, Some(0)].map(|limit| measure(setup, limit, 1, 1));
        assert!(found.rate > 0.95 * unlimited.rate, "{load:?}: {found:?} {unlimited:?}");
    }
}

#[test]
fn limit_follows_the_number_of_processors() {
    let load = Load { processor: 4000, ..COMPUTING };
    for (processors, workers) in [(16, 1), (64, 4)] {
        for delay in DELAYS {
            let setup = Setup { processors, workers, delay, clients: 100 * workers, load, ..SMALL };
            let found = measure(setup, None, 2, 2);
            let capacity = processors as f64 * 1e6 / (WAKE_UP + load.processor) as f64;
            assert!(found.rate > 0.85 * capacity, "{setup:?}: {found:?}");
            let needed = (processors as f64 + capacity * delay as f64 / 1e6) / workers as f64;
            assert!(found.connections < 1.75 * needed && found.fairness > 0.8, "{setup:?}: {found:?}");
        }
    }
}

#[test]
fn workers_do_not_outbid_each_other_on_a_saturated_server() {
    let load = Load { processor: 1500, ..COMPUTING };
    let found = measure(Setup { processors: 16, workers: 8, clients: 400, load, ..SMALL }, None, 8, 2);
    assert!(found.connections < 8.0 && found.fairness > 0.9, "{found:?}");
}

#[test]
fn saturated_server_keeps_its_batches() {
    for load in [POINT, PAGE] {
        for (is_local, delay, share) in [(true, 0, 0.99), (false, 1000, 0.85), (false, 5000, 0.85)] {
            let setup = Setup { is_local, delay, load, ..SMALL };
            let [found, fixed] = [None, Some(MIN_CONCURRENCY)].map(|limit| measure(setup, limit, 1, 3));
            assert!(found.rate > share * fixed.rate, "{setup:?}: {found:?} {fixed:?}");
            assert!(
                found.batch_size > 1.5 && found.connections < 2.0 * fixed.connections,
                "{setup:?}: {found:?}"
            );
        }
    }
}

#[test]
fn limit_follows_a_changing_load() {
    let mut simulation = Simulation::new(Setup { clients: 40, is_local: true, ..SMALL }, None);
    for load in [PAGE, COMPUTING, POINT] {
        for (load, seconds, expected) in [(STORAGE, 1, 17.0..21.0), (load, 8, 0.0..8.0)] {
            simulation.setup.load = load;
            simulation.run(seconds);
            let found = simulation.run(1);
            assert!(expected.contains(&found.connections), "{load:?}: {found:?}");
        }
    }
}
