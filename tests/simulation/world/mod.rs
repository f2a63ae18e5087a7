//! Event loop of a run. It ends when all clients have been served after the faults, or when a rule is broken.

mod clients;
mod commands;
mod features;
mod judge;
mod moves;
mod nodes;
mod troubles;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::failover::Request;
use state::config::Config;
use state::shm::{NodeStatus, Segment};

use super::client::Client;
use super::cluster::Cluster;
use super::event::Event;
use super::mutations::Mutation;
use super::network::{Arrival, End, Network};
use super::rng::Rng;
use super::scenario::{FaultStart, Scenario};
use super::schedule::{Micros, SECOND};
use super::supervisor::Supervisor;
use super::trace::Trace;
use super::worker::{Worker, configuration};
use super::write_history::WriteHistory;
use commands::Commands;

/// Maximum waiting time of a client: for a script, the detection of a hung node and a new primary.
const MAX_CLIENT_WAIT: Micros = 60 * SECOND;

/// Time for recovery after the last fault; after that no statement may fail.
const RECOVERY: Micros = 40 * SECOND;

/// State of a run.
pub(super) struct World {
    pub(super) scenario: Scenario,
    pub(super) config: Rc<Config>,
    pub(super) segment: Segment,
    pub(super) network: Network,
    pub(super) cluster: Cluster,
    pub(super) supervisor: Supervisor,
    pub(super) dice: Rng,
    pub(super) trace: Trace,
    pub(super) mutation: Option<Mutation>,
    pub(super) deliveries: u64,
    clients: Vec<Client>,
    pub(super) workers: Vec<Worker>,
    /// Time since which a connection is unused although a session waits, by node, process ID, number of checkouts and
    /// tolerated duration.
    wasted_since: BTreeMap<(usize, i32, u64, Micros), Micros>,
    /// Connections that have run statements of clients, with the name under which the pool limit counts them.
    limited: BTreeMap<usize, String>,
    ledger: WriteHistory,
    base: Instant,
    /// Standbys that have a planned `Event::Stream`.
    is_stream_scheduled: Vec<bool>,
    violation: Option<String>,
    /// Times at which server connections may have been lost.
    pub(super) losses: Vec<Micros>,
    event_counts: EventCounts,
    commands: Commands,
    /// Progress of each client in the final check: 0 to 2.
    final_steps: Vec<u8>,
}

/// Number of occurrences of each event listed in `REQUIRED_EVENTS`, and of some others.
pub(super) type EventCounts = BTreeMap<&'static str, u64>;

/// Result of a run.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) violation: Option<String>,
    pub(super) succeeded: u64,
    pub(super) events: u64,
    pub(super) hash: u64,
    pub(super) event_counts: EventCounts,
}

impl World {
    pub(super) fn new(seed: u64, segment: Segment, mutation: Option<Mutation>, is_traced: bool) -> World {
        let mut dice = Rng::new(seed);
        let mut scenario = Scenario::draw(&mut dice)
            .with_commands(&mut Rng::new(!seed))
            .with_variations(&mut Rng::new(seed.rotate_left(32)))
            .with_relays(&mut Rng::new(seed.rotate_left(48)))
            .with_interruptions(&mut Rng::new(seed.rotate_left(8)))
            .with_features(&mut Rng::new(seed.rotate_left(16)));
        if let Some(mutation) = mutation {
            mutation.alter_configuration(&mut scenario.configuration);
        }
        segment.reset();
        let config = Rc::new(configuration(&scenario.configuration));
        let mut network = Network::new(dice.split(), scenario.workers);
        (network.latency, network.cuts, network.uses_tls) =
            (scenario.latency, scenario.cuts, scenario.uses_tls);
        let base = Instant::now();
        let mut cluster = Cluster::new(scenario.nodes, scenario.is_synchronous, dice.split());
        if mutation == Some(Mutation::EarlyCommit) {
            cluster.commit_early();
        }
        for node in 0..scenario.nodes {
            segment.nodes.set_status(node, NodeStatus::Up, "", 0);
        }
        let client = |number| Client::new(number, dice.split(), &scenario);
        let clients: Vec<Client> = (0..scenario.clients).map(client).collect();
        let room = scenario.clients * 2;
        let worker = |number| Worker::new(number, dice.next(), &config, segment, room, base);
        let workers: Vec<Worker> = (0..scenario.workers).map(worker).collect();
        World {
            clients,
            workers,
            is_stream_scheduled: vec![false; scenario.nodes],
            final_steps: vec![0; scenario.clients],
            supervisor: Supervisor::new(&config, dice.split()),
            trace: Trace::new(is_traced),
            mutation,
            ledger: WriteHistory::new(&scenario),
            deliveries: 0,
            wasted_since: BTreeMap::new(),
            limited: BTreeMap::new(),
            violation: None,
            losses: Vec::new(),
            event_counts: EventCounts::new(),
            commands: Commands::default(),
            scenario,
            config,
            segment,
            network,
            cluster,
            dice,
            base,
        }
    }

    /// Runs to the end.
    pub(super) fn run(mut self) -> Outcome {
        self.trace.note(0, || format!("{:#?}", self.scenario));
        self.begin();
        let mut events = 0;
        while self.violation.is_none()
            && let Some(event) = self.network.schedule.next()
        {
            if self.is_over() {
                break;
            }
            events += 1;
            self.ledger.now = self.now();
            self.ledger.primary_since = self.segment.nodes.primary().map(|_| self.supervisor.primary_since);
            self.handle(event);
        }
        if self.violation.is_none() {
            self.check_final_state();
        }
        self.count_features();
        let succeeded = self.clients.iter().map(|client| client.succeeded).sum();
        Outcome {
            violation: self.violation,
            succeeded,
            events,
            hash: self.trace.hash(),
            event_counts: self.event_counts,
        }
    }

    fn begin(&mut self) {
        self.send_request(Request::Primary { node: Some(0) });
        self.schedule_check(1);
        self.schedule_rules();
        for node in 0..self.scenario.nodes {
            self.network.schedule.after(1, Event::Health(node));
        }
        for client in 0..self.clients.len() {
            let delay = self.dice.below(self.scenario.pause + 1);
            self.network.schedule.after(delay, Event::Client(client));
        }
        for worker in 0..self.workers.len() {
            self.network.schedule.after(SECOND, Event::Tick(worker));
        }
        for fault in 0..self.scenario.faults.len() {
            if let FaultStart::At(at) = self.scenario.faults[fault].start {
                self.network.schedule.after(at, Event::StartFault(fault));
            }
        }
        self.network.schedule.after(SECOND / 2, Event::SupervisorTick);
        self.network.schedule.after(SECOND, Event::CheckWaitingClients);
    }

    pub(super) fn now(&self) -> Micros {
        self.network.schedule.now
    }

    pub(super) fn instant(&self) -> Instant {
        self.base + Duration::from_micros(self.now())
    }

    fn is_over(&self) -> bool {
        self.now() > self.end_of_recovery() + MAX_CLIENT_WAIT
            || self.final_steps.iter().all(|passed| *passed >= 2)
    }

    /// True after the end of the faults.
    pub(super) fn are_faults_over(&self) -> bool {
        self.now() >= self.scenario.faults_end
    }

    fn end_of_recovery(&self) -> Micros {
        self.scenario.faults_end + RECOVERY
    }

    /// Counts an event.
    pub(super) fn count_event(&mut self, what: &'static str) {
        *self.event_counts.entry(what).or_default() += 1;
    }

    /// Reports a broken rule, which ends the run.
    pub(super) fn fail(&mut self, text: String) {
        self.trace.note(self.network.schedule.now, || format!("WRONG: {text}"));
        self.violation.get_or_insert(text);
    }

    fn check_result(&mut self, client: usize, verdict: Result<(), String>) {
        if let Err(text) = verdict {
            self.fail(format!("client {client}: {text}"));
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Connect(connection) => self.connect(connection),
            Event::Connected(connection) => self.arrive(connection, End::Worker, Arrival::Connected),
            Event::Deliver(connection, to) => self.deliver(connection, to),
            Event::Work(connection) => self.work(connection),
            Event::Stream(node) => self.stream(node),
            Event::Replay(node, up_to) => self.cluster.replay(node, up_to),
            Event::DropSyncStandby(node) => {
                self.cluster.drop_sync_standby(node);
                self.wake_processes(self.cluster.leader);
            }
            Event::Rejoin(node) => self.rejoin(node),
            Event::Tick(worker) => {
                let now = self.instant();
                let tasks = self.workers[worker].tick(&mut self.network, now);
                self.run_worker_tasks(tasks);
                if self.workers[worker].stop(&mut self.network) {
                    self.count_event("a drained worker ends");
                    self.replace_worker(worker);
                }
                self.network.schedule.after(SECOND, Event::Tick(worker));
            }
            Event::ServeQueue(worker) => {
                let now = self.instant();
                let tasks = self.workers[worker].serve_queue(&mut self.network, now);
                self.run_worker_tasks(tasks);
            }
            Event::Mail(worker) => self.deliver_mail(worker),
            Event::SetRules(are_in_force) => self.set_rules(are_in_force),
            Event::Wake(worker) => self.wake_worker(worker),
            Event::Client(client) => self.step_client(client),
            Event::Cancel(client) => self.cancel(client),
            Event::StartFault(fault) => self.start_fault(fault),
            Event::EndFault(fault) => self.end_fault(fault),
            Event::SupervisorTick => self.supervise(),
            Event::ManagerDue => self.run_due_manager(),
            Event::CheckDrained => self.check_drained(),
            Event::NodeFailed(node, is_shutdown) => self.on_node_failed(node, is_shutdown),
            Event::ClusterChanged => self.wake_workers(),
            Event::ScriptActs(id) => self.script_acts(id),
            Event::ScriptEnds(id, killed) => self.script_ends(id, killed),
            Event::PromoteManually => self.promote_manually(),
            Event::Restart(node) => self.restart(node),
            Event::ReplicationCheck(turn) => self.run_scheduled_check(turn),
            Event::CheckReply(node) => self.on_check_reply(node),
            Event::Health(node) => self.check_health(node),
            Event::HealthReply(node, since) => self.health_answers(node, since),
            Event::CheckWaitingClients => self.check_waiting_clients(),
        }
    }

    /// Wakes the workers after a change of the cluster state.
    fn wake_workers(&mut self) {
        for worker in 0..self.workers.len() {
            self.wake_worker(worker);
        }
    }

    fn wake_worker(&mut self, worker: usize) {
        let now = self.instant();
        let tasks = self.workers[worker].wake(&mut self.network, now);
        self.run_worker_tasks(tasks);
    }
}
