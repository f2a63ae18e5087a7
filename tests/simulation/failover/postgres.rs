//! Model of PostgreSQL servers with streaming replication, and of the network between them. Uses no decision of
//! pgbalancer.

use cluster::probe::{SettingOrigin, StartupWait, Unreachable};
use cluster::promotion::QuorumChange;
use std::collections::BTreeMap;

use auth::pgclient::conninfo::{Fence, Source};
use base::net::ServerAddress;
use base::types::NodeId;
use cluster::probe::{Answer, Replica, Reply, Upstream};
use cluster::promotion::{Branch, Change, Fork};
use state::position::Lsn;

use super::super::rng::Rng;
use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::scenario::{BALANCER, Fault, FaultKind, Scenario};

/// Size of each WAL record.
pub(super) const RECORD_BYTES: Lsn = 100;
/// `wal_receiver_timeout` and `wal_sender_timeout`.
const STREAM_TIMEOUT: Micros = 60 * SECOND;
/// `wal_retrieve_retry_interval`.
const RETRY_INTERVAL: Micros = 5 * SECOND;

/// A WAL record. Two servers with an equal record also have the same WAL before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WalRecord {
    writer: NodeId,
    timeline: u32,
    pub(super) written_at: Micros,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Receiver {
    #[default]
    Absent,
    /// The process exists, but its source is silent or has forked before the standby's position.
    Waiting,
    Streaming {
        from: NodeId,
        heard_at: Micros,
    },
}

#[derive(Clone, Copy)]
struct Sender {
    heard_at: Micros,
    /// Number of records that the standby has confirmed; `None` if it cannot stream.
    confirmed: Option<usize>,
    /// Its name is in the `synchronous_standby_names` that this process has read.
    is_listed: bool,
}

/// What the drop-in of `rejoin` allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    #[default]
    Allowed,
    Waiting,
    /// The command waits, and runs the server as a standby meanwhile.
    Answering,
    /// The command has failed, since only a copy by an operator helps.
    Refused,
}

#[derive(Default)]
pub(super) struct Server {
    pub(super) start: Start,
    /// It was shut down cleanly as a primary, and has not started since.
    pub(super) is_clean: bool,
    /// A rewind or a copy has begun.
    pub(super) is_incomplete: bool,
    /// The timeline in the mark of `standby.signal`.
    former_timeline: Option<u32>,
    pub(super) wal: Vec<WalRecord>,
    pub(super) replayed: usize,
    history: Vec<Fork>,
    /// The highest timeline of which the server has fetched the history file.
    known_timeline: u32,
    pub(super) is_standby: bool,
    /// Time from which the server accepts logins; `None` while it is stopped.
    ready_at: Option<Micros>,
    /// `primary_conninfo`, and whether the receiver still has an earlier value.
    pub(super) source: Option<NodeId>,
    pub(super) fence: Option<Fence>,
    has_new_conninfo: bool,
    pub(super) receiver: Receiver,
    retry_at: Micros,
    /// A receiver has been started since the start of the server.
    has_receive_position: bool,
    /// End of the promotion that is in progress.
    pub(super) promotion_end: Option<Micros>,
    senders: BTreeMap<NodeId, Sender>,
    /// Changes that were sent, and wait in the network or for a hung server.
    pub(super) late_changes: Vec<Change>,
    pub(super) late_quorum: Option<QuorumChange>,
    /// `synchronous_standby_names` of ALTER SYSTEM: in the file, and as of the last reload.
    altered_names: Option<String>,
    loaded_names: Option<String>,
    /// Time from which the short `wal_receiver_timeout` counts.
    pub(super) pinged_at: Option<Micros>,
    /// Time of the last message. An idle sender sends none unless it is asked.
    message_at: Micros,
    /// End of the running `restore_command`.
    restore_end: Option<Micros>,
    /// The server has returned from an older snapshot.
    pub(super) is_restored: bool,
    /// The session of a `LongReport` was ended.
    is_unblocked: bool,
}

impl Server {
    pub(super) fn timeline(&self) -> u32 {
        self.wal.last().map_or(1, |record| record.timeline)
    }

    pub(super) fn branch(&self) -> Branch {
        Branch { timeline: self.timeline(), history: Some(self.history.clone()) }
    }

    pub(super) fn is_former_primary(&self) -> bool {
        self.is_standby && self.former_timeline == Some(self.timeline())
    }

    pub(super) fn start_as_former_primary(&mut self) {
        (self.start, self.is_standby, self.former_timeline) = (Start::Answering, true, Some(self.timeline()));
    }

    pub(super) fn begin_rebuild(&mut self) {
        self.stop();
        (self.start, self.is_incomplete) = (Start::Waiting, true);
    }

    /// Lets the server start as a standby that only an operator can release.
    pub(super) fn hold(&mut self) {
        self.stop();
        self.start_as_former_primary();
        self.start = Start::Allowed;
        self.fence = Some(Fence::Held);
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_standby && self.fence == Some(Fence::Held)
    }

    pub(super) fn refuse_start(&mut self) {
        self.stop();
        self.start = Start::Refused;
    }

    /// True if the server has the first `count` records of `other`.
    pub(super) fn contains(&self, other: &Server, count: usize) -> bool {
        self.wal.get(count - 1) == other.wal.get(count - 1)
    }

    /// True if the server has all WAL of `standby`.
    pub(super) fn can_feed(&self, standby: &Server) -> bool {
        self.contains(standby, standby.wal.len())
    }

    fn append(&mut self, record: WalRecord) {
        if record.timeline != self.timeline() {
            self.history.push(Fork { timeline: self.timeline(), end: lsn(self.wal.len()) });
        }
        self.wal.push(record);
    }

    pub(super) fn stop(&mut self) {
        (self.ready_at, self.receiver, self.promotion_end) = (None, Receiver::Absent, None);
        (self.has_receive_position, self.retry_at) = (false, 0);
        self.senders.clear();
        self.late_changes.clear();
        (self.late_quorum, self.loaded_names, self.restore_end) = (None, self.altered_names.clone(), None);
    }
}

fn lsn(records: usize) -> Lsn {
    records as Lsn * RECORD_BYTES
}

pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    pub(super) scenario: Scenario,
    /// The faults that are in effect.
    pub(super) faults: Vec<Fault>,
    pub(super) now: Micros,
    dice: Rng,
}

impl Cluster {
    /// Creates a cluster whose primary is node 0.
    pub(super) fn new(scenario: Scenario, dice: Rng) -> Cluster {
        let server = |id: NodeId| Server {
            wal: vec![WalRecord { writer: 0, timeline: 1, written_at: 0 }],
            replayed: 1,
            is_standby: id > 0,
            ready_at: Some(0),
            source: (id > 0).then_some(if scenario.cascading == Some(id) { 1 } else { 0 }),
            ..Server::default()
        };
        Cluster {
            servers: (0..scenario.nodes).map(server).collect(),
            scenario,
            faults: Vec::new(),
            now: 0,
            dice,
        }
    }

    pub(super) fn has_fault(&self, kind: FaultKind, host: NodeId) -> bool {
        self.faults.iter().any(|fault| fault.kind == kind && fault.host == host)
    }

    /// True if packets arrive in this direction, and both processes get to run.
    pub(super) fn delivers(&self, from: NodeId, to: NodeId) -> bool {
        !self.faults.iter().any(|fault| fault.blocks(from, to))
    }

    pub(super) fn connects(&self, one: NodeId, other: NodeId) -> bool {
        self.delivers(one, other) && self.delivers(other, one)
    }

    pub(super) fn is_running(&self, id: NodeId) -> bool {
        self.servers[id].ready_at.is_some_and(|at| at <= self.now) && !self.has_fault(FaultKind::Hang, id)
    }

    pub(super) fn accepts_login(&self, id: NodeId) -> bool {
        self.is_running(id)
            && self.connects(BALANCER, id)
            && !self.has_fault(FaultKind::TooManyConnections, id)
    }

    pub(super) fn is_writable(&self, id: NodeId) -> bool {
        self.is_running(id) && !self.servers[id].is_standby && self.servers[id].fence != Some(Fence::Writes)
    }

    /// Writes a record on a primary, and returns the number of its records.
    pub(super) fn write(&mut self, id: NodeId) -> usize {
        let server = &mut self.servers[id];
        server.append(WalRecord { writer: id, timeline: server.timeline(), written_at: self.now });
        server.replayed = server.wal.len();
        server.replayed
    }

    /// Returns the number of records whose commits no longer wait for a standby.
    pub(super) fn confirmed(&self, id: NodeId) -> usize {
        let Some(quorum) = &self.scenario.quorum else { return self.servers[id].wal.len() };
        let senders = self.servers[id].senders.iter().filter(|(_, sender)| sender.is_listed);
        let positions = senders.filter_map(|(_, sender)| sender.confirmed);
        let mut positions: Vec<usize> =
            positions.take(if quorum.is_any { usize::MAX } else { quorum.size }).collect();
        positions.sort_unstable();
        positions.iter().rev().nth(quorum.size - 1).copied().unwrap_or(0)
    }

    pub(super) fn standby_names(&self, id: NodeId) -> &str {
        self.servers[id].loaded_names.as_ref().unwrap_or(&self.scenario.standby_names)
    }

    /// True if the `synchronous_standby_names` of a server has this standby.
    pub(super) fn lists(&self, id: NodeId, standby: NodeId) -> bool {
        let Some(names) = &self.servers[id].loaded_names else {
            return self.scenario.quorum.as_ref().is_some_and(|it| standby < it.listed);
        };
        names
            .split(['(', ',', ')'])
            .any(|name| name.trim().strip_prefix("node").is_some_and(|it| it.parse() == Ok(standby)))
    }

    pub(super) fn has_sender(&self, id: NodeId, standby: NodeId) -> bool {
        self.servers[id].senders.contains_key(&standby)
    }

    /// Returns the standbys whose confirmation of these records counts.
    pub(super) fn confirming(&self, id: NodeId, records: usize) -> impl Iterator<Item = NodeId> {
        self.servers[id]
            .senders
            .iter()
            .filter(move |(_, it)| it.is_listed && it.confirmed >= Some(records))
            .map(|(id, _)| *id)
    }

    /// Runs the checks before a change of the quorum, and returns whether they pass.
    pub(super) fn begin_quorum_change(&mut self, change: &QuorumChange) -> bool {
        self.servers[change.node].late_quorum = None;
        let server = &self.servers[change.node];
        server.is_standby == change.in_recovery
            && self.standby_names(change.node) == change.from
            && server.altered_names.as_ref().is_none_or(|it| *it == change.from)
    }

    pub(super) fn reload(&mut self, id: NodeId) {
        let server = &mut self.servers[id];
        server.loaded_names = server.altered_names.clone();
    }

    fn is_blocked(&self, id: NodeId) -> bool {
        self.has_fault(FaultKind::LongReport, id) && !self.servers[id].is_unblocked
    }

    /// True if the standby replays nothing now.
    pub(super) fn is_stuck(&self, id: NodeId) -> bool {
        self.has_fault(FaultKind::SlowReplay, id) || self.is_blocked(id)
    }

    /// Lets each server work for one tick.
    pub(super) fn step(&mut self) {
        let now = self.now;
        for id in 0..self.servers.len() {
            if self.has_fault(FaultKind::Crash, id) {
                self.servers[id].stop();
                if self.scenario.has_drop_in {
                    self.servers[id].start = Start::Waiting;
                }
            } else if self.servers[id].ready_at.is_none()
                && matches!(self.servers[id].start, Start::Allowed | Start::Answering)
            {
                self.servers[id].ready_at = Some(now + self.dice.between(50, 1500) * MILLISECOND);
                if !std::mem::take(&mut self.servers[id].is_clean) && !self.servers[id].is_standby {
                    // The checkpoint at the end of crash recovery.
                    self.write(id);
                }
            }
            if !self.is_running(id) {
                continue;
            }
            if self.delivers(BALANCER, id) {
                for change in std::mem::take(&mut self.servers[id].late_changes) {
                    self.change(id, change);
                }
                if let Some(change) = self.servers[id].late_quorum.take() {
                    self.servers[id].altered_names = change.to;
                }
            }
            // Each WAL sender reads the configuration for itself, and may be late.
            for standby in 0..self.servers.len() {
                if self.servers[id].senders.contains_key(&standby) && self.dice.chance(10) {
                    let is_listed = self.lists(id, standby);
                    self.servers[id].senders.entry(standby).and_modify(|sender| sender.is_listed = is_listed);
                }
            }
            self.servers[id].senders.retain(|_, sender| now < sender.heard_at + STREAM_TIMEOUT);
            if self.servers[id].is_standby {
                self.recover(id);
                self.receive(id);
            }
        }
    }

    /// Lets a running primary send its last checkpoint to the connected standbys. Returns false for other servers.
    pub(super) fn shut_down(&mut self, id: NodeId) -> bool {
        if !self.is_running(id) || self.servers[id].is_standby {
            return false;
        }
        self.write(id);
        for standby in 0..self.servers.len() {
            if matches!(self.servers[standby].receiver, Receiver::Streaming { from, .. } if from == id)
                && self.connects(id, standby)
            {
                while let Some(record) = self.servers[id].wal.get(self.servers[standby].wal.len()).copied() {
                    self.servers[standby].append(record);
                }
                self.disconnect(standby);
            }
        }
        self.servers[id].is_clean = true;
        true
    }

    /// Runs the startup process. It starts and stops the receiver only when it has replayed all WAL.
    fn recover(&mut self, id: NodeId) {
        let (now, is_slow) = (self.now, self.is_stuck(id));
        let server = &mut self.servers[id];
        if !is_slow {
            server.replayed = server.wal.len();
        }
        if server.replayed < server.wal.len() {
            return;
        }
        if std::mem::take(&mut server.has_new_conninfo) || server.promotion_end.is_some() {
            self.disconnect(id);
        }
        let server = &mut self.servers[id];
        if server.promotion_end.take_if(|end| *end <= now).is_some() {
            let timeline = server.known_timeline.max(server.timeline()) + 1;
            server.append(WalRecord { writer: id, timeline, written_at: now });
            (server.is_standby, server.replayed) = (false, server.wal.len());
        } else if server.promotion_end.is_none()
            && !matches!(server.receiver, Receiver::Streaming { .. })
            && server.retry_at <= now
            && (server.receiver == Receiver::Waiting
                || *server.restore_end.get_or_insert(now + self.scenario.restore_time) <= now)
        {
            server.restore_end = None;
            self.connect(id);
        }
    }

    fn disconnect(&mut self, id: NodeId) {
        if let Receiver::Streaming { from, .. } = std::mem::take(&mut self.servers[id].receiver)
            && self.delivers(id, from)
        {
            self.servers[from].senders.remove(&id);
        }
    }

    fn connect(&mut self, id: NodeId) {
        let (now, server) = (self.now, &mut self.servers[id]);
        (server.retry_at, server.receiver) = (now + RETRY_INTERVAL, Receiver::Absent);
        server.has_receive_position |= server.source.is_some() || server.fence.is_some();
        // A waiting standby stays on its timeline.
        let Some(from) = server.source.filter(|_| server.fence.is_none() && server.start != Start::Answering)
        else {
            return;
        };
        if !self.connects(id, from) || self.has_fault(FaultKind::SlowLogins, from) {
            // TCP repeats its SYN.
            (self.servers[id].receiver, self.servers[id].retry_at) = (Receiver::Waiting, now + 2 * SECOND);
            return;
        }
        let can_stream = self.servers[from].can_feed(&self.servers[id]);
        let timeline = self.servers[from].timeline();
        if self.is_running(from) && (can_stream || timeline > self.servers[id].timeline()) {
            let sender =
                Sender { heard_at: now, confirmed: can_stream.then_some(0), is_listed: self.lists(from, id) };
            self.servers[from].senders.insert(id, sender);
            let server = &mut self.servers[id];
            server.message_at = now;
            server.known_timeline = server.known_timeline.max(timeline);
            server.receiver =
                if can_stream { Receiver::Streaming { from, heard_at: now } } else { Receiver::Waiting };
        }
    }

    fn receive(&mut self, id: NodeId) {
        let Receiver::Streaming { from, heard_at } = self.servers[id].receiver else { return };
        let (now, is_heard) = (self.now, self.delivers(from, id));
        let silence = self.servers[id].pinged_at.map_or(0, |at| now - at.max(self.servers[id].message_at));
        if silence >= SECOND && self.connects(id, from) {
            self.servers[id].message_at = now;
        }
        let has_timed_out = now >= heard_at + STREAM_TIMEOUT || silence >= 2 * SECOND;
        if is_heard && !self.servers[from].senders.contains_key(&id) || has_timed_out {
            self.disconnect(id);
        } else if is_heard && self.dice.chance(self.scenario.stream_chance) {
            while let Some(record) = self.servers[from].wal.get(self.servers[id].wal.len()).copied() {
                self.servers[id].append(record);
                self.servers[id].message_at = now;
            }
            self.servers[id].receiver = Receiver::Streaming { from, heard_at: now };
            if self.delivers(id, from) {
                let confirmed = Some(self.servers[id].wal.len());
                self.servers[from]
                    .senders
                    .entry(id)
                    .and_modify(|it| (it.heard_at, it.confirmed) = (now, confirmed));
            }
        }
    }

    /// Executes the statements of a change. Returns false if the server answers with an error.
    pub(super) fn change(&mut self, id: NodeId, change: Change) -> bool {
        let server = &mut self.servers[id];
        if server.is_held() {
            return change != Change::Promote && !change.repoints();
        }
        let before = (server.source, server.fence);
        (server.source, server.fence) = match change {
            Change::Promote if server.is_standby => {
                server.promotion_end.get_or_insert(self.now + self.scenario.promotion_time);
                return true;
            }
            Change::Promote => return false,
            Change::Unblock => {
                server.is_unblocked = true;
                return true;
            }
            Change::Ping => before,
            Change::StopReceiver => (server.source, Some(Fence::Receiver)),
            Change::StopWrites => (server.source, Some(Fence::Writes)),
            Change::Release => (server.source, None),
            Change::Follow(primary) => (Some(primary), None),
            Change::Rejoin(primary) => {
                server.stop();
                server.is_standby = true;
                (Some(primary), Some(Fence::Writes))
            }
        };
        server.has_new_conninfo |= before != (server.source, server.fence);
        server.retry_at = self.now;
        server.pinged_at = (change == Change::Ping).then_some(self.now);
        self.reload(id);
        true
    }

    /// Makes a diverged server a standby of the primary, as `pg_rewind` does. Returns whether that has happened.
    pub(super) fn rebuild(&mut self, id: NodeId, primary: NodeId) -> bool {
        let source = &self.servers[primary];
        let is_possible =
            self.is_writable(primary) && self.connects(id, primary) && !source.can_feed(&self.servers[id]);
        if is_possible {
            self.copy(id, primary);
        }
        is_possible
    }

    /// Replaces a server by a standby of another one.
    pub(super) fn copy(&mut self, id: NodeId, from: NodeId) {
        let source = &self.servers[from];
        let (wal, history, replayed) = (source.wal.clone(), source.history.clone(), source.wal.len());
        self.servers[id] =
            Server { wal, history, replayed, is_standby: true, source: Some(from), ..Server::default() };
    }

    /// True if the server does not return without an operator.
    pub(super) fn is_lost(&self, id: NodeId) -> bool {
        self.has_fault(FaultKind::Crash, id)
            || self.has_fault(FaultKind::Silence, id)
            || self.servers[id].start == Start::Refused
            || self.servers[id].is_held()
    }

    /// True if a commit on this server would be acknowledged.
    pub(super) fn can_commit(&self, id: NodeId) -> bool {
        let is_streaming = |standby: &NodeId| {
            self.connects(id, *standby)
                && matches!(self.servers[*standby].receiver, Receiver::Streaming { from, .. } if from == id)
        };
        let size = self.scenario.quorum.as_ref().map_or(0, |it| it.size);
        self.is_writable(id)
            && self.connects(BALANCER, id)
            && self.confirming(id, 0).filter(is_streaming).count() >= size
    }

    /// Returns the result of a login and the queries of a task.
    pub(super) fn reply(&self, id: NodeId) -> Reply {
        match self.servers[id].ready_at {
            _ if !self.connects(BALANCER, id) => Reply::TimedOut,
            None => {
                Reply::Failed(Unreachable { reason: "connection refused".to_owned(), is_port_closed: true })
            }
            Some(at) if at > self.now => Reply::Refused("the database system is starting up".to_owned()),
            _ if self.has_fault(FaultKind::TooManyConnections, id) => {
                Reply::Refused("too many clients".to_owned())
            }
            Some(_) => Reply::Answered(self.answer(id)),
        }
    }

    fn answer(&self, id: NodeId) -> Answer {
        let server = &self.servers[id];
        let (timeline, end) = (Some(server.timeline()), Some(lsn(server.wal.len())));
        let name = server.source.map_or("walreceiver".to_owned(), |_| format!("node{id}"));
        let address = server.source.map(|source| ServerAddress::new(format!("db{source}"), 5432));
        let common = Answer {
            in_recovery: server.is_standby,
            lsn: Some(lsn(server.replayed)),
            system_id: Some(1),
            history: (self.scenario.reads_histories || timeline == Some(1)).then(|| server.history.clone()),
            source: Some(Source { address, name, fence: server.fence }),
            synchronous_standby_names: self.standby_names(id).to_owned(),
            standby_names_origin: Some(SettingOrigin {
                configured: self.scenario.standby_names.clone(),
                altered: server.altered_names.clone(),
            }),
            is_pinged: server.pinged_at.is_some(),
            ..Answer::default()
        };
        if !server.is_standby {
            let replicas =
                server.senders.iter().map(|(standby, sender)| Cluster::replica(*standby, sender)).collect();
            return Answer { inserted: end, flushed: end, timeline, replicas, ..common };
        }
        let upstream = match server.receiver {
            Receiver::Streaming { from, .. } => Some(Upstream { host: format!("db{from}"), port: 5432 }),
            // A receiver starts at the beginning of a WAL file, so it streams even if the standby cannot replay that.
            _ => server
                .source
                .filter(|from| {
                    self.servers[*from].is_restored && self.is_running(*from) && server.fence.is_none()
                })
                .map(|from| Upstream { host: format!("db{from}"), port: 5432 }),
        };
        Answer {
            received: end.filter(|_| server.has_receive_position),
            is_startup_busy: server.replayed < server.wal.len(),
            startup_wait: match server.replayed < server.wal.len() {
                true if self.is_blocked(id) => StartupWait::Session,
                false if server.receiver == Receiver::Absent && server.retry_at > self.now => {
                    StartupWait::Retry
                }
                _ => StartupWait::Other,
            },
            last_message: upstream.as_ref().map(|_| server.message_at.to_string()),
            has_receiver: server.receiver != Receiver::Absent,
            is_receiving: Some(upstream.is_some()),
            timeline: timeline.filter(|_| upstream.is_some()),
            stored_timeline: timeline.filter(|_| upstream.is_none()),
            upstream,
            ..common
        }
    }

    fn replica(standby: NodeId, sender: &Sender) -> Replica {
        Replica {
            application_name: format!("node{standby}"),
            address: format!("db{standby}"),
            state: sender.confirmed.map_or("startup", |_| "streaming").to_owned(),
            sync_state: if sender.is_listed { "quorum" } else { "async" }.to_owned(),
            lag_micros: None,
            flushed: sender.confirmed.map(lsn),
        }
    }

    /// Describes the servers for the trace.
    pub(super) fn describe(&self) -> String {
        let describe = |(id, it): (NodeId, &Server)| {
            let role = if it.is_standby { "standby" } else { "primary" };
            let (timeline, records) = (it.timeline(), it.wal.len());
            let (replayed, source, fence, receiver) = (it.replayed, it.source, it.fence, it.receiver);
            format!(
                "\n{:14}{id}: {role} {timeline}/{records} ({replayed}) {source:?} {fence:?} {receiver:?} {:?}",
                "", it.start
            )
        };
        self.servers.iter().enumerate().map(describe).collect()
    }
}
