//! A worker process without sockets and signals: real sessions and server pool, simulated network.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use base::net::{ConnId, Mail, Owner, Peer, Resolver, Waker};
use base::types::{NodeId, SessionSlot};
use proxy::pool::{Holder, Phase, Pool, ServerConn, Settings};
use proxy::session::{Client, Session, SessionTable, WorkerState, WorkerTask};
use routing::cache::QueryCache;
use routing::catalog::sketch::Sketch;
use state::config::{self, Config};
use state::shm::{Segment, WorkerRow};

use super::event::Event;
use super::features::Endpoint;
use super::network::{Arrival, Network, Sockets};
use super::schedule::MILLISECOND;

/// Parses the configuration of a run.
pub(super) fn configuration(text: &str) -> Config {
    let missing = |_: &Path| Err(std::io::ErrorKind::NotFound.into());
    match config::parse_text(text, Path::new("simulation.conf"), &missing) {
        Ok(loaded) => loaded.config,
        Err(_) => panic!("invalid configuration: {text}"),
    }
}

/// The read that may run together with those of other clients.
const BATCHED_READ: &[u8] = b"SELECT n FROM ledger WHERE n = 1";

/// A worker.
pub(super) struct Worker {
    number: usize,
    pub(super) sessions: SessionTable,
    /// An `Event::ServeQueue` is planned.
    is_queue_scheduled: bool,
}

impl Worker {
    pub(super) fn new(
        number: usize,
        seed: u64,
        config: &Rc<Config>,
        segment: Segment,
        slots: usize,
        now: Instant,
    ) -> Worker {
        // Other workers notice by the process ID that a worker was replaced.
        segment.workers.set(number, &WorkerRow { pid: (seed >> 33) as i32 | 1, ..WorkerRow::default() });
        let mut shared = WorkerState::new(number, segment, Rc::clone(config), now, seed);
        shared.cache = QueryCache::new(config, segment).map(Rc::new);
        let resolver = Resolver::new(Waker::new().expect("a waker"));
        let nonce = Box::new(|| "nonce".to_owned());
        let mut pool = Pool::new(Settings::from_config(config), Rc::default(), resolver, nonce);
        pool.connections.shm.attach(segment, number);
        pool.connections.shm.enable_mail();
        Worker { number, is_queue_scheduled: false, sessions: SessionTable::new(slots, pool, shared) }
    }

    pub(super) fn sessions(&self) -> usize {
        self.sessions.count()
    }

    /// Number of server connections attached to sessions that no longer exist.
    pub(super) fn orphans(&self) -> usize {
        let is_gone = |holder| match holder {
            Holder::Session(slot) => self.sessions.owner(Owner::Client(slot)).is_none(),
            Holder::Listener(_) | Holder::PositionQuery => false,
            Holder::Batch | Holder::CatalogCheck => true,
        };
        let is_leased = |backend: &ServerConn| matches!(backend.phase, Phase::CheckedOut);
        let slots = self.sessions.pool.slots();
        slots.filter(|(_, backend)| is_leased(backend) && backend.holder.is_none_or(is_gone)).count()
    }

    /// Reserves a session slot, if it takes a client.
    pub(super) fn reserve_slot(&mut self) -> Option<SessionSlot> {
        (!self.is_draining()).then(|| self.sessions.reserve_slot())?
    }

    /// Starts the session of a new client.
    pub(super) fn add_client(&mut self, slot: SessionSlot, client: ConnId, endpoint: Endpoint, now: Instant) {
        let deadline = now + Duration::from_secs(60);
        let number = self.sessions.shared.segment.sessions.next_number();
        let mut client = Client::new(slot, client, Peer::Local, number, now);
        if endpoint == Endpoint::ReadOnlyPort {
            client.note_read_only_port();
        }
        self.sessions.add(client, Session::new(Some(deadline), false));
    }

    /// Passes an event of a connection to its session.
    pub(super) fn on_arrival(
        &mut self,
        network: &mut Network,
        now: Instant,
        (id, owner): (ConnId, Owner),
        arrival: Arrival,
    ) -> Vec<WorkerTask> {
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        match arrival {
            Arrival::Connected => self.sessions.on_connected(wire, id, owner),
            Arrival::Bytes(bytes) => self.sessions.on_received(wire, id, owner, &bytes),
            Arrival::Drained => self.sessions.on_drained(wire, id, owner),
            Arrival::Closed(reason) => self.sessions.on_closed(wire, id, owner, &reason),
        }
        self.finish_turn(network)
    }

    /// Handles a change of the cluster state, or a free permit of a rule.
    pub(super) fn wake(&mut self, network: &mut Network, now: Instant) -> Vec<WorkerTask> {
        self.sessions.refresh_cluster_view(&mut Sockets { network, worker: self.number }, now);
        self.sessions.shared.rules.request_check();
        self.finish_turn(network)
    }

    /// Reloads the unchanged configuration.
    pub(super) fn reload(&mut self, network: &mut Network, now: Instant) -> Vec<WorkerTask> {
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.on_reload(wire);
        self.finish_turn(network)
    }

    /// Cancels the statements of a session.
    pub(super) fn cancel(
        &mut self,
        network: &mut Network,
        now: Instant,
        slot: SessionSlot,
    ) -> Vec<WorkerTask> {
        let (wire, mut targets) = (&mut Sockets { network, worker: self.number }, Vec::new());
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.run_step(wire, slot, |session, ctx| targets = session.cancel(ctx));
        self.sessions.cancel(wire, targets, None);
        self.finish_turn(network)
    }

    /// Takes no further client, and ends each session between two transactions, as after an upgrade.
    pub(super) fn drain(&mut self, network: &mut Network, now: Instant) -> Vec<WorkerTask> {
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.drain(wire, 100);
        self.finish_turn(network)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.sessions.shared.drained_percent > 0
    }

    /// Closes the connections of a drained worker, once the others have given up those that it relays. True: it may exit.
    pub(super) fn stop(&mut self, network: &mut Network) -> bool {
        if !self.is_draining() || self.sessions() > 0 {
            return false;
        }
        let relays = (0..network.connections.len()).any(|it| network.relay(it) == Some(self.number));
        let wire = &mut Sockets { network, worker: self.number };
        if relays {
            self.sessions.pool.recall_relayed(wire);
        }
        let may_exit = !relays && !self.sessions.pool.connections.has_departures();
        if may_exit {
            self.sessions.close_all_servers(wire);
        }
        may_exit
    }

    /// Runs the timers, once a second.
    pub(super) fn tick(&mut self, network: &mut Network, now: Instant) -> Vec<WorkerTask> {
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.pool.serve_queue(now);
        self.sessions.abandon_overdue_batches(wire, now);
        self.sessions.tick(wire, now);
        self.finish_turn(network)
    }

    /// Handles the mail of another worker.
    pub(super) fn on_mail(&mut self, network: &mut Network, now: Instant, mail: Mail) -> Vec<WorkerTask> {
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.on_mail(wire, mail);
        self.finish_turn(network)
    }

    fn schedule_queue(&mut self, network: &mut Network) {
        if !std::mem::replace(&mut self.is_queue_scheduled, true) {
            network.schedule.after(10 * MILLISECOND, Event::ServeQueue(self.number));
        }
    }

    /// Serves the sessions that wait for connections.
    pub(super) fn serve_queue(&mut self, network: &mut Network, now: Instant) -> Vec<WorkerTask> {
        self.is_queue_scheduled = false;
        let wire = &mut Sockets { network, worker: self.number };
        self.sessions.refresh_cluster_view(wire, now);
        self.sessions.pool.serve_queue(now);
        self.finish_turn(network)
    }

    /// True if a session waits for a connection to the node.
    pub(super) fn awaits(&self, node: NodeId) -> bool {
        self.sessions.pool.is_awaited(node)
    }

    /// True if the worker has a connection to the node for statements.
    pub(super) fn is_connected_to(&self, node: NodeId) -> bool {
        self.sessions.pool.slots().any(|(_, it)| it.node == node && !it.usage.is_exempt)
    }

    /// Returns the connections without a request or a transaction, each with the client that holds it.
    pub(super) fn unused_connections(&self) -> impl Iterator<Item = (&ServerConn, Option<ConnId>)> {
        let is_unused = |it: &ServerConn| {
            !it.usage.is_exempt && (matches!(it.phase, Phase::Idle) || it.can_release_shared())
        };
        let unused = self
            .sessions
            .pool
            .slots()
            .filter(move |(_, it)| is_unused(it) && it.holder != Some(Holder::Batch));
        unused.map(|(slot, it)| (it, self.sessions.owner(Owner::Backend(slot)).map(|(_, client)| client)))
    }

    /// Ends a turn of the event loop.
    fn finish_turn(&mut self, network: &mut Network) -> Vec<WorkerTask> {
        // The network is too slow for statements to be short.
        let shared = &mut self.sessions.shared;
        let query = shared.parsed_queries.get(BATCHED_READ);
        shared.route_cache.entries_of(&query).for_each(|entry| entry.batch_limit.allow(64));
        let sockets = &mut Sockets { network, worker: self.number };
        let mut tasks = self.sessions.process_pending(sockets);
        while let Some(at) = tasks.iter().position(|task| matches!(task, WorkerTask::CheckCatalog(_)))
            && let WorkerTask::CheckCatalog(request) = tasks.remove(at)
        {
            catalog().install(self.sessions.shared.segment, &request.dbname, u64::MAX);
            self.sessions.wake_catalog_waiters(sockets);
            tasks.extend(self.sessions.process_pending(sockets));
        }
        while let Some(at) = tasks.iter().position(|task| matches!(task, WorkerTask::ResumeNotifications)) {
            tasks.remove(at);
            self.sessions.resume_notifications(sockets);
            tasks.extend(self.sessions.process_pending(sockets));
        }
        while self.sessions.serve_moves(sockets) {
            tasks.extend(self.sessions.process_pending(sockets));
        }
        for task in tasks.extract_if(.., |task| matches!(task, WorkerTask::CancelStatements { .. })) {
            if let WorkerTask::CancelStatements { targets, .. } = task {
                self.sessions.cancel(sockets, targets, None);
            }
        }
        self.sessions.take_ended();
        self.sessions.report_quiesced();
        if self.sessions.pool.queue_interval().is_some() {
            self.schedule_queue(network);
        }
        tasks
    }
}

/// Returns the objects that the simulated clients use.
fn catalog() -> Sketch {
    Sketch::default()
        .tables("ledger numbers wide huge")
        .functions("book", 'v', "INSERT INTO ledger VALUES ($1)")
        .builtins("pg_listening_channels", 's')
        .builtins("pg_sleep pg_advisory_lock pg_advisory_unlock set_config", 'v')
}
