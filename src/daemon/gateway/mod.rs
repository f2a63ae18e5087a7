//! The gateway of a service with several clusters: accepts all clients, and passes each one to the cluster of its database.
//!
//! Each cluster is a complete process tree with its own shared memory, so sessions, pools and the failover know only one cluster.
//! A service with one cluster has no gateway.
//!
//! ```text
//! main supervisor ─┬─ gateway ── port 5432
//!                  ├─ workers, checks, REST API …                        the cluster "main", and the console
//!                  └─ supervisor of "billing" ── workers, checks …       one such tree for each further cluster
//! ```
//!
//! For example, a client asks for `invoices`, which has `database_cluster1 = 'billing'`:
//!
//! 1. The gateway reads the PROXY header, makes the TLS handshake, and reads the startup packet (`greeting.rs`).
//! 2. It sends that packet and its facts about the client to the inbox of `billing` (`base/net/inbox.rs`).
//! 3. A worker with room takes them, as it would accept a client. It applies its own `pool_hba.conf` and passwords.
//!
//! Without TLS the socket itself is sent, and the gateway has no further work. The state of TLS cannot leave its process, so
//! the worker gets one end of a socket pair, and the gateway *relays* the bytes.
//!
//! * **A cluster fails alone.** Nothing waits for an inbox. Each cluster has its own queue, and a reserve of descriptors (`places.rs`).
//! * **Clients of a paused name wait here,** because a reload may give the name to another cluster before it is resumed.
//! * **A cancel request names no database,** so each cluster gets a copy. Its client waits for the cluster that has the session.
//! * **The workers decide.** They refuse a name that is not theirs, so an outdated table here cannot lead to the wrong servers.

mod cancel;
mod greeting;
mod places;
mod queue;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::ops::DerefMut;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::service::{self, Exit, Flow, LAST_REQUEST_TIME, NoCommand, Service};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::StopMode;
use base::net::inbox::{Arrival, CANCEL_FOUND, Inboxes};
use base::net::relays::Relays;
use base::net::{ConnId, Event, HIGH_WATER, Net, Owner, Socket, Transport};
use base::sys::{host, limits};
use base::types::SessionSlot;
use base::wire::sqlstate;
use base::wire::startup::Startup;
use cancel::CancelCopy;
use greeting::{Greeting, Refusal, Step, choose_cluster};
use places::{OpenFiles, Place};
use queue::{Queue, Waiting};
use state::config::{Config, MAIN_CLUSTER};
use state::shm::Heartbeat;
use state::view::ClusterView;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_secs(1);

/// The gateway has no sessions. This owner only lets a client end its input, and still get responses.
const CLIENT: Owner = Owner::Client(SessionSlot(0));

/// Returns the number of gateway processes. A relay needs about half the CPU time of its worker.
pub fn process_count(config: &Config) -> usize {
    const MAX_PROCESSES: usize = 8;
    if config.has_gateway() { host::processors().div_ceil(2).min(MAX_PROCESSES) } else { 0 }
}

/// Serves clients until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("could not run the gateway", || Gateway::new(context))
}

struct Gateway {
    context: ChildContext,
    inboxes: &'static Inboxes,
    net: Net,
    /// For each listening socket, whether it belongs to `read_only_port`.
    read_only_listeners: Vec<bool>,
    greetings: HashMap<ConnId, Greeting>,
    /// Connections for which the next turn chooses a queue.
    arrived: Vec<Waiting>,
    /// Connections for paused names.
    paused: VecDeque<Waiting>,
    /// By the name of the cluster.
    queues: BTreeMap<String, Queue>,
    relays: Relays,
    /// The place of each relayed connection, for both sides.
    relay_places: HashMap<ConnId, Place>,
    /// The copies of cancel requests.
    cancels: HashMap<ConnId, CancelCopy>,
    /// Tells which names are paused.
    view: ClusterView,
    /// The generation of the segment for that view.
    generation: Option<u64>,
    /// The frame must deliver a signal, or `advance` has work.
    needs_turn: bool,
    next_tick: Instant,
    /// There are further gateway processes.
    has_siblings: bool,
    open_files: OpenFiles,
    is_stopping: bool,
    /// End of the time in which a fast shutdown relays the last errors of the workers.
    stop_by: Option<Instant>,
}

impl Service for Gateway {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        if self.context.has_old_certificates() {
            self.context.load_certificates();
        }
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.net.listen(!self.is_stopping)?;
            // The kernel may have woken only a process that has ended since.
            self.net.check_listeners();
            self.net.tick(now);
            self.expire(now);
        }
        for waiting in std::mem::take(&mut self.arrived) {
            self.enqueue(waiting);
        }
        self.copy_cancel_requests();
        let pause = self
            .queues
            .iter_mut()
            .filter_map(|(cluster, queue)| queue.send(self.inboxes, cluster, now))
            .min();
        let is_unused = self.net.count() == 0 && pause.is_none() && self.paused.is_empty();
        if (self.is_stopping && is_unused) || self.stop_by.is_some_and(|end| end <= now) {
            return Err(Exit::Stopped);
        }
        Ok(Some(pause.unwrap_or(if self.is_stopping { TICK / 10 } else { TICK })))
    }

    fn on_reload(&mut self) -> Flow {
        self.context.load_certificates();
        for queue in self.queues.values_mut() {
            let (clients, cancels) = queue.waiting.drain(..).partition(|it| it.startup.is_some());
            queue.waiting = cancels;
            self.arrived.extend(clients);
        }
        Ok(())
    }

    fn on_stop(&mut self, mode: StopMode) -> Flow {
        self.is_stopping = true;
        self.net.stop_listening();
        if mode != StopMode::Smart {
            self.stop_by = Some(Instant::now() + LAST_REQUEST_TIME);
        }
        Ok(())
    }

    /// Relays without the system calls of a turn, until there is other work.
    fn sleep(&mut self, limit: Option<Duration>) -> io::Result<()> {
        let end = Instant::now() + limit.unwrap_or(TICK);
        let heartbeat_slot = self.context.heartbeat_slot;
        let note_life = || heartbeat_slot.note(Heartbeat::Awake);
        while !std::mem::take(&mut self.needs_turn)
            && let Some(first) = self.relays.run_until(&mut self.net, end, &note_life)?
        {
            self.on_event(first)?;
            while let Some(event) = self.relays.next_event(&mut self.net, &note_life) {
                self.on_event(event)?;
            }
        }
        // The frame reads the signals after this, so a reload that has preceded RESUME applies to the released clients.
        let generation = self.context.segment.generation.get();
        if self.generation.replace(generation) != Some(generation) {
            self.view = ClusterView::snapshot(&self.context.segment, &self.context.config);
            self.arrived.extend(self.paused.drain(..));
        }
        Ok(())
    }
}

impl Gateway {
    fn new(mut context: ChildContext) -> io::Result<Gateway> {
        let listeners = std::mem::take(&mut context.listeners);
        let read_only_listeners =
            listeners.iter().map(|it| it.kind.has_port(context.config.read_only_port)).collect();
        let mut net = Net::new(listeners.into_iter().map(Into::into).collect())?;
        net.keep_half_closed();
        service::watch_in(&mut net, &context)?;
        Ok(Gateway {
            inboxes: Inboxes::get().ok_or(ErrorKind::NotFound)?,
            net,
            read_only_listeners,
            greetings: HashMap::default(),
            arrived: Vec::new(),
            paused: VecDeque::new(),
            queues: BTreeMap::new(),
            relays: Relays::default(),
            relay_places: HashMap::default(),
            cancels: HashMap::default(),
            view: ClusterView::snapshot(&context.segment, &context.config),
            generation: None,
            needs_turn: false,
            next_tick: Instant::now(),
            has_siblings: process_count(&context.config) > 1,
            open_files: OpenFiles(limits::open_files()),
            is_stopping: false,
            stop_by: None,
            context,
        })
    }

    fn on_event(&mut self, event: Event) -> io::Result<()> {
        match event {
            Event::Received(id, _, chunk) => {
                self.on_received(id, chunk.bytes());
                self.net.recycle(chunk);
            }
            Event::Drained(..) => {}
            Event::Secured(id, _, tls) => {
                if let Some(Err(refusal)) =
                    self.greetings.get_mut(&id).map(|greeting| greeting.on_secured(*tls))
                {
                    self.refuse(id, &refusal);
                }
            }
            Event::InputEnded(id, _) => self.close(id),
            Event::Closed(id, _, reason) => {
                if let Some(greeting) = self.greetings.get(&id).filter(|greeting| greeting.is_in_handshake) {
                    base::log!(
                        Log,
                        "TLS handshake has failed: host={}: {reason}",
                        greeting.arrival.peer.host()
                    );
                }
                self.close(id);
            }
            Event::Incoming(listener) => {
                if let Err(error) = self.accept(listener) {
                    base::log!(Warning, "could not accept a client: {error}");
                    // The client stays in the listen queue, so the loop would spin until the next tick.
                    self.net.listen(false)?;
                }
            }
            Event::Watched(_) | Event::Connected(..) => self.needs_turn = true,
        }
        Ok(())
    }

    fn accept(&mut self, listener: usize) -> io::Result<()> {
        let Some((socket, peer)) = self.net.accept(listener)? else { return Ok(()) };
        if self.greetings.len() >= self.open_files.for_greetings() {
            self.end_oldest_greeting();
        }
        let arrival = Arrival::of(&socket, peer, self.read_only_listeners.get(listener) == Some(&true));
        let id = self.net.add(socket, CLIENT)?;
        self.greetings.insert(id, Greeting::new(arrival, &self.context.config, Instant::now()));
        if self.context.access_config.tls.clients.is_some() && self.has_siblings {
            // The kernel prefers the process that has listened longest, which would get all relays.
            self.net.listen(false)?;
            self.net.listen(true)?;
        }
        Ok(())
    }

    /// Ends the oldest greeting of the address that has the most, so that silent connections displace no client of another host.
    fn end_oldest_greeting(&mut self) {
        let mut counts: HashMap<_, usize> = HashMap::default();
        for greeting in self.greetings.values() {
            *counts.entry(greeting.arrival.peer.ip()).or_default() += 1;
        }
        let rank =
            |greeting: &Greeting| (counts.get(&greeting.arrival.peer.ip()), Reverse(greeting.accepted_at));
        if let Some((&id, _)) = self.greetings.iter().max_by_key(|(_, greeting)| rank(greeting)) {
            self.refuse(id, &too_many_clients("the place of this unfinished login is needed"));
        }
    }

    fn on_received(&mut self, id: ConnId, bytes: &[u8]) {
        if let Some(greeting) = self.greetings.get_mut(&id) {
            greeting.arrival.input.extend_from_slice(bytes);
            if let Err(refusal) = self.continue_greeting(id) {
                self.refuse(id, &refusal);
            }
        } else if bytes == CANCEL_FOUND {
            self.on_session_found(id);
        }
    }

    fn continue_greeting(&mut self, id: ConnId) -> Result<(), Refusal> {
        while let Some(greeting) = self.greetings.get_mut(&id) {
            let acceptor = self.context.access_config.tls.clients.as_ref();
            match greeting.next_step(acceptor.is_some())? {
                Step::Wait => break,
                Step::Decline if self.net.queued(id) > HIGH_WATER => self.close(id),
                Step::Decline => self.net.send(id, b"N"),
                Step::StartTls { answer, received } => {
                    let ssl = acceptor.and_then(|acceptor| acceptor.start().ok());
                    let ssl =
                        ssl.ok_or_else(|| (sqlstate::OUT_OF_MEMORY, "could not begin TLS".to_owned()))?;
                    greeting.is_in_handshake = true;
                    self.net.send(id, answer);
                    self.net.secure(id, CLIENT, ssl, &received);
                }
                Step::Cancel => self.enqueue_cancel_request(id),
                Step::Route(startup) => self.end_greeting(id, startup)?,
                Step::Close(reason) => {
                    base::log!(Log, "{reason}");
                    self.close(id);
                }
            }
        }
        Ok(())
    }

    /// Prepares the connection for a worker.
    fn end_greeting(&mut self, id: ConnId, startup: Startup) -> Result<(), Refusal> {
        let cluster = choose_cluster(&self.context.config, &startup)?;
        let cluster_count = self.context.config.cluster_count();
        let place =
            self.open_files.take_place(&cluster, cluster_count, &mut self.queues, &mut self.paused)?;
        let socket = if self.net.is_encrypted(id) {
            let (own, theirs) = open_pair(&mut self.net)?;
            self.relays.join(id, own);
            self.relay_places.extend([(id, place.clone()), (own, place.clone())]);
            theirs
        } else {
            self.net
                .take_socket(id)
                .ok_or_else(|| (sqlstate::PROTOCOL_VIOLATION, "the client does not read".to_owned()))?
        };
        if let Some(Greeting { arrival, accepted_at, .. }) = self.greetings.remove(&id) {
            self.arrived.push(Waiting { socket, arrival, startup: Some(startup), accepted_at, place });
        }
        self.needs_turn = true;
        Ok(())
    }

    fn enqueue(&mut self, waiting: Waiting) {
        let Some(startup) = &waiting.startup else { return };
        if self.view.is_database_paused(&startup.database) {
            return self.paused.push_back(waiting);
        }
        // The main cluster refuses a disabled name, wherever that has moved.
        let is_disabled = self.view.hold_of(&startup.database).is_some_and(|hold| hold.is_disabled);
        let cluster = if is_disabled {
            Ok(MAIN_CLUSTER.to_owned())
        } else {
            choose_cluster(&self.context.config, startup)
        };
        match cluster {
            Ok(cluster) => self.queues.entry(cluster).or_default().waiting.push_back(waiting),
            Err(refusal) => waiting.refuse(&refusal),
        }
    }

    /// Applies `authentication_timeout`.
    fn expire(&mut self, now: Instant) {
        let Some(timeout) = self.context.config.authentication_timeout else { return };
        let is_late = |accepted_at: Instant| accepted_at + timeout <= now;
        let refusal = (sqlstate::QUERY_CANCELED, "canceling authentication due to timeout".to_owned());
        for queue in self.queues.values_mut().map(|queue| &mut queue.waiting).chain([&mut self.paused]) {
            for waiting in queue.iter().filter(|it| is_late(it.accepted_at)) {
                waiting.refuse(&refusal);
            }
            queue.retain(|it| !is_late(it.accepted_at));
        }
        for queue in self.queues.values_mut() {
            while queue.cancel_requests.front().is_some_and(|it| is_late(it.accepted_at))
                && let Some(request) = queue.cancel_requests.pop_front()
            {
                request.finish(&mut self.net);
            }
        }
        let greetings = self.greetings.iter().map(|(id, greeting)| (*id, greeting.accepted_at));
        let cancels = self.cancels.iter().map(|(id, copy)| (*id, copy.request.accepted_at));
        let late: Vec<_> =
            greetings.chain(cancels).filter(|(_, accepted_at)| is_late(*accepted_at)).collect();
        for (id, _) in late {
            self.refuse(id, &refusal);
        }
    }

    fn refuse(&mut self, id: ConnId, refusal: &Refusal) {
        if let Some(greeting) = self.greetings.get(&id) {
            self.net.send(id, &queue::report(greeting.arrival.peer, refusal));
        }
        self.close(id);
    }

    /// Closes a connection, and the one that depends on it.
    fn close(&mut self, id: ConnId) {
        self.net.close_when_sent(id);
        self.greetings.remove(&id);
        if let Some(other) = self.relays.remove(id) {
            self.relay_places.remove(&id);
            self.relay_places.remove(&other);
            self.net.close_when_sent(other);
        }
        if let Some(copy) = self.cancels.remove(&id) {
            copy.request.finish(&mut self.net);
            // Another request may wait for the place.
            self.needs_turn = true;
        }
    }
}

/// Returns the gateway's end of a new socket pair, and the end for a worker.
fn open_pair(net: &mut Net) -> Result<(ConnId, Socket), Refusal> {
    let (own, theirs) = Socket::pair().map_err(too_many_clients)?;
    Ok((net.add(own, Owner::Relay).map_err(too_many_clients)?, theirs))
}

fn too_many_clients(reason: impl std::fmt::Display) -> Refusal {
    (sqlstate::TOO_MANY_CONNECTIONS, format!("too many clients: {reason}"))
}
