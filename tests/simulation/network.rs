//! Simulated network between clients, workers and nodes.
//!
//! Bytes of one connection stay in order but may be split anywhere; different connections may overtake each
//! other. A connection may be reset in the middle of a message, or stop transmitting. Workers send each other mail,
//! which can carry a server connection.

use std::collections::{HashMap, VecDeque};

use base::net::{Address, ConnId, HIGH_WATER, Mail, Owner, Transport};
use base::types::NodeId;

use super::event::Event;
use super::rng::Rng;
use super::schedule::{MILLISECOND, Micros, Schedule};

/// A Terminate message.
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// Size of a socket buffer; more than that is queued by the sender.
const SOCKET_BUFFER: usize = 64 * 1024;

/// End of a connection: the worker's, or that of its client or node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Worker,
    Peer,
}

/// Client or node that a worker is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Client(usize),
    Node(NodeId),
}

/// Event at an end of a connection.
#[derive(Debug)]
pub(super) enum Arrival {
    Connected,
    Bytes(Vec<u8>),
    Drained,
    Closed(String),
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    bytes: Vec<u8>,
    /// Reason of the close that the receiver sees after the bytes.
    end: Option<String>,
    /// The receiver has closed its end, or has seen the close.
    over: bool,
    scheduled: bool,
}

/// A connection of a worker.
pub(super) struct Connection {
    pub(super) id: ConnId,
    /// Worker that has the connection, or to which it is moving.
    pub(super) worker: usize,
    /// Worker that has opened it.
    origin: usize,
    /// Number of its moves.
    moves: u32,
    /// The connection is in a mail, and its receiver has not set the owner yet.
    pub(super) is_moving: bool,
    pub(super) owner: Owner,
    pub(super) peer: Peer,
    /// Time at which the worker last sent anything except Terminate.
    pub(super) sent_at: Micros,
    /// The connection is established.
    is_established: bool,
    to_worker: Pipe,
    to_peer: Pipe,
    paused: bool,
    /// Nothing is transmitted, and neither end notices.
    silent: bool,
    /// The worker waits for its send queue to drain.
    above_high_water: bool,
}

impl Connection {
    fn pipe(&mut self, to: End) -> &mut Pipe {
        match to {
            End::Worker => &mut self.to_worker,
            End::Peer => &mut self.to_peer,
        }
    }

    /// True if nothing arrives at this end for now.
    fn is_held(&self, to: End) -> bool {
        self.silent || (to == End::Worker && (self.paused || self.is_moving))
    }

    /// True if nothing more can arrive at either end.
    pub(super) fn is_over(&self) -> bool {
        self.to_worker.over && self.to_peer.over
    }
}

/// All connections and the event queue.
pub(super) struct Network {
    pub(super) schedule: Schedule<Event>,
    pub(super) connections: Vec<Connection>,
    numbers: HashMap<ConnId, usize>,
    dice: Rng,
    /// Typical transit time of a packet.
    pub(super) latency: Micros,
    /// Percentage of deliveries that bring only part of the waiting bytes.
    pub(super) cuts: u64,
    /// Server connections use TLS, so the worker that has opened one relays it after a move.
    pub(super) uses_tls: bool,
    /// Mail in transit, by receiver.
    mailboxes: Vec<VecDeque<(Vec<u8>, Option<usize>)>>,
}

impl Network {
    pub(super) fn new(dice: Rng, workers: usize) -> Network {
        Network {
            schedule: Schedule::new(),
            connections: Vec::new(),
            numbers: HashMap::new(),
            dice,
            latency: MILLISECOND / 5,
            cuts: 40,
            uses_tls: false,
            mailboxes: vec![VecDeque::new(); workers],
        }
    }

    /// Adds a connection that a worker opens, or that a client has opened to it.
    pub(super) fn open(&mut self, worker: usize, owner: Owner, peer: Peer) -> (usize, ConnId) {
        let number = self.connections.len();
        let id = ConnId::new(number as u32, 0);
        let (to_worker, to_peer) = (Pipe::default(), Pipe::default());
        self.connections.push(Connection {
            id,
            worker,
            origin: worker,
            moves: 0,
            is_moving: false,
            owner,
            peer,
            sent_at: 0,
            is_established: matches!(peer, Peer::Client(_)),
            to_worker,
            to_peer,
            paused: false,
            silent: false,
            above_high_water: false,
        });
        self.numbers.insert(id, number);
        (number, id)
    }

    pub(super) fn number(&self, id: ConnId) -> Option<usize> {
        self.numbers.get(&id).copied()
    }

    /// True if the worker has not closed its end.
    pub(super) fn is_open(&self, number: usize) -> bool {
        !self.connections[number].to_worker.over
    }

    fn delay(&mut self) -> Micros {
        let usual = self.dice.between(self.latency / 2, self.latency * 2);
        if self.dice.chance(2) { usual * 20 } else { usual }
    }

    fn plan(&mut self, number: usize, to: End) {
        let delay = self.delay();
        let connection = &mut self.connections[number];
        let held = connection.is_held(to) || !connection.is_established;
        let pipe = connection.pipe(to);
        if !held && !pipe.scheduled && !pipe.over && (!pipe.bytes.is_empty() || pipe.end.is_some()) {
            pipe.scheduled = true;
            self.schedule.after(delay, Event::Deliver(number, to));
        }
    }

    /// Sends bytes to the end `to`.
    pub(super) fn send(&mut self, number: usize, to: End, bytes: &[u8]) {
        let pipe = self.connections[number].pipe(to);
        if !pipe.over && pipe.end.is_none() {
            pipe.bytes.extend_from_slice(bytes);
            self.plan(number, to);
        }
    }

    /// Closes the end `from`: data that it has sent still arrives, but it receives nothing more.
    pub(super) fn close(&mut self, number: usize, from: End, reason: &str) {
        let (back, forth) = match from {
            End::Worker => (End::Worker, End::Peer),
            End::Peer => (End::Peer, End::Worker),
        };
        let connection = &mut self.connections[number];
        connection.pipe(back).over = true;
        let pipe = connection.pipe(forth);
        pipe.end.get_or_insert_with(|| reason.to_owned());
        self.plan(number, forth);
    }

    /// Resets the connection: both ends are told, and may receive only part of the data in transit.
    pub(super) fn reset(&mut self, number: usize, reason: &str) {
        for to in [End::Worker, End::Peer] {
            self.truncate(number, to);
            let pipe = self.connections[number].pipe(to);
            pipe.end = Some(reason.to_owned());
            self.plan(number, to);
        }
    }

    /// Closes the peer's end as when its process is killed: data in transit may be lost in part.
    pub(super) fn kill_peer(&mut self, number: usize, reason: &str) {
        self.truncate(number, End::Worker);
        self.close(number, End::Peer, reason);
    }

    fn truncate(&mut self, number: usize, to: End) {
        let length = self.connections[number].pipe(to).bytes.len();
        if length > 0 && self.dice.chance(60) {
            let kept = self.dice.below(length as u64) as usize;
            self.connections[number].pipe(to).bytes.truncate(kept);
        }
    }

    /// Stops or resumes transmission.
    pub(super) fn set_silent(&mut self, number: usize, silent: bool) {
        self.connections[number].silent = silent;
        self.plan(number, End::Worker);
        self.plan(number, End::Peer);
    }

    /// Resets a connection that has stopped transmitting.
    pub(super) fn reset_if_silent(&mut self, number: usize) {
        if self.connections[number].silent {
            self.connections[number].silent = false;
            self.reset(number, "connection reset by peer");
        }
    }

    /// Establishes the connection: the node has accepted it.
    pub(super) fn establish(&mut self, number: usize) {
        self.connections[number].is_established = true;
        self.plan(number, End::Peer);
    }

    /// Returns the events due at an end; empty if the connection is paused or closed.
    pub(super) fn deliver(&mut self, number: usize, to: End) -> Vec<Arrival> {
        let part = self.dice.chance(self.cuts);
        let cut = self.dice.next();
        let connection = &mut self.connections[number];
        let held = connection.is_held(to);
        let pipe = connection.pipe(to);
        pipe.scheduled = false;
        if held || pipe.over {
            return Vec::new();
        }
        let mut arrivals = Vec::new();
        // At most one read at a time, so that an answer of several reads may break off between two of them.
        let length = pipe.bytes.len().min(SOCKET_BUFFER);
        if length > 0 {
            let take = if part { 1 + cut as usize % length } else { length };
            let rest = pipe.bytes.split_off(take);
            arrivals.push(Arrival::Bytes(std::mem::replace(&mut pipe.bytes, rest)));
        } else if let Some(reason) = pipe.end.clone() {
            pipe.over = true;
            arrivals.push(Arrival::Closed(reason));
        }
        self.plan(number, to);
        arrivals
    }

    /// True once when a send queue of the worker that was above the high-water mark has drained.
    pub(super) fn has_drained(&mut self, number: usize) -> bool {
        let connection = &mut self.connections[number];
        let drained = connection.above_high_water && connection.to_peer.bytes.len() <= SOCKET_BUFFER;
        connection.above_high_water &= !drained;
        drained && !connection.to_worker.over && !connection.is_moving
    }

    /// Returns the worker that relays an open connection for another one.
    pub(super) fn relay(&self, number: usize) -> Option<usize> {
        let Connection { origin, worker, .. } = self.connections[number];
        (self.uses_tls && origin != worker && self.is_open(number)).then_some(origin)
    }

    /// Sends mail, which arrives in order. Its connection gets another ID.
    fn send_mail(&mut self, worker: usize, message: Vec<u8>, number: Option<usize>) {
        let Some(mailbox) = self.mailboxes.get_mut(worker) else {
            // Shared memory has room for more workers than some runs have.
            return assert!(number.is_none(), "a connection is sent to worker {worker}, which has never run");
        };
        mailbox.push_back((message, number));
        if let Some(number) = number {
            let connection = &mut self.connections[number];
            self.numbers.remove(&connection.id);
            (connection.worker, connection.is_moving, connection.paused) = (worker, true, false);
            connection.moves += 1;
            connection.id = ConnId::new(number as u32, connection.moves);
            self.numbers.insert(connection.id, number);
        }
        // The receiver sometimes waits for a processor.
        let longest = if self.dice.chance(3) { 30 * MILLISECOND } else { MILLISECOND / 5 };
        let delay = self.dice.between(10, longest);
        self.schedule.after(delay, Event::Mail(worker));
    }

    /// Takes the next mail of a worker. A connection that has ended on the way may be missing.
    pub(super) fn receive_mail(&mut self, worker: usize) -> Option<Mail> {
        let (message, mut number) = self.mailboxes[worker].pop_front()?;
        if let Some(ended) = number.filter(|number| self.connections[*number].to_worker.end.is_some())
            && self.dice.chance(50)
        {
            self.close(ended, End::Worker, "closed by the program");
            number = None;
        }
        let connection = number.map(|number| self.connections[number].id);
        Some(Mail { message, connection, relay: number.and_then(|number| self.relay(number)) })
    }

    /// Drops the mail for a killed worker, and ends the connections that it relays. Returns their number.
    pub(super) fn end_worker(&mut self, worker: usize) -> usize {
        self.mailboxes[worker].clear();
        let all = 0..self.connections.len();
        let relayed: Vec<usize> = all.filter(|number| self.relay(*number) == Some(worker)).collect();
        for number in &relayed {
            // The socket between two workers is independent of the network.
            self.connections[*number].silent = false;
            self.reset(*number, "connection reset by peer");
        }
        relayed.len()
    }

    /// Returns the connections to a node that are not closed at both ends.
    pub(super) fn of_node(&self, node: NodeId) -> Vec<usize> {
        let its = |connection: &Connection| connection.peer == Peer::Node(node) && !connection.is_over();
        (0..self.connections.len()).filter(|number| its(&self.connections[*number])).collect()
    }
}

/// Socket interface of one worker.
pub(super) struct Sockets<'a> {
    pub(super) network: &'a mut Network,
    pub(super) worker: usize,
}

impl Sockets<'_> {
    fn open(&self, id: ConnId) -> Option<usize> {
        let number = self.network.number(id).filter(|number| self.network.is_open(*number))?;
        assert_eq!(self.network.connections[number].worker, self.worker, "the worker of connection {number}");
        Some(number)
    }
}

impl Transport for Sockets<'_> {
    fn send(&mut self, id: ConnId, bytes: &[u8]) {
        let Some(number) = self.open(id) else { return };
        if bytes != TERMINATE {
            self.network.connections[number].sent_at = self.network.schedule.now;
        }
        self.network.send(number, End::Peer, bytes);
        let queued = self.queued(id);
        self.network.connections[number].above_high_water |= queued > HIGH_WATER;
    }

    fn queued(&self, id: ConnId) -> usize {
        let queued = |number: usize| self.network.connections[number].to_peer.bytes.len();
        self.open(id).map_or(0, |number| queued(number).saturating_sub(SOCKET_BUFFER))
    }

    fn pause(&mut self, id: ConnId) {
        if let Some(number) = self.open(id) {
            self.network.connections[number].paused = true;
        }
    }

    fn resume(&mut self, id: ConnId) {
        if let Some(number) = self.open(id) {
            self.network.connections[number].paused = false;
            self.network.plan(number, End::Worker);
        }
    }

    fn close(&mut self, id: ConnId) {
        if let Some(number) = self.open(id) {
            self.network.close(number, End::Worker, "closed by the program");
        }
    }

    fn close_when_sent(&mut self, id: ConnId) {
        self.close(id);
    }

    fn secure(&mut self, _id: ConnId, _owner: Owner, _ssl: openssl::ssl::Ssl, _already: &[u8]) {}

    fn connect(&mut self, address: &Address, owner: Owner) -> std::io::Result<ConnId> {
        let Address::Tcp(address) = address else { return Err(std::io::ErrorKind::Unsupported.into()) };
        let node = usize::from(address.port() - FIRST_PORT);
        let (number, id) = self.network.open(self.worker, owner, Peer::Node(node));
        let delay = self.network.delay();
        self.network.schedule.after(delay, Event::Connect(number));
        Ok(id)
    }

    fn send_mail(&mut self, worker: usize, message: Vec<u8>, connection: Option<ConnId>) {
        let number = connection.and_then(|id| self.open(id));
        self.network.send_mail(worker, message, number);
    }

    fn set_owner(&mut self, id: ConnId, owner: Owner) {
        if let Some(number) = self.open(id) {
            let connection = &mut self.network.connections[number];
            (connection.owner, connection.is_moving) = (owner, false);
            self.network.plan(number, End::Worker);
        }
    }
}

/// Port of node 0; node n has this port plus n.
pub(super) const FIRST_PORT: u16 = 5000;
