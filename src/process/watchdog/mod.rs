//! The watchdog process: one event loop for the connections to other members and for the other components.
//!
//! A thin layer around `watchdog::Watchdog`, which makes the decisions. Writes the state of the members to
//! shared memory, and asks the supervisor to change the status of nodes.

mod authentication;
mod connections;
mod event_source;
mod heartbeat;
mod ipc;
mod leases;
mod lifecheck;
mod saved_roster;
mod store;
mod store_election;
mod virtual_ip;

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

pub(super) use connections::listen_for_members;

use super::FAILED;
use crate::cluster::failover::is_detached_by_operator;
use crate::log::{Level, Line};
use crate::net::{ConnId, Event, Method, Net, Owner, Resolver, Transport};
use crate::shm::{EventKind, EventNote, MemberRow, UpgradeStage, WatchdogRow};
use crate::supervisor::{ChildCommand, ChildContext, FromSupervisor, Request};
use crate::sys::signals::{Signal, Signals};
use crate::sys::{clock, host, poll, process};
use crate::types::SessionSlot;
use crate::watchdog::packet::{Packet, kind};
use crate::watchdog::{Input, Member, MemberConfig, Output, Watchdog, members};
use authentication::Authentication;
use connections::{CloseEffect, MemberConnections, listeners};
use event_source::EventSource;
use heartbeat::Signer;
use ipc::Ipc;
use leases::QuorumLeases;
use lifecheck::LifeCheck;
use virtual_ip::LeaderTasks;

// Numbers of the watched descriptors other than sockets.
const SIGNALS: usize = 0;
const SUPERVISOR: usize = 1;
const NAMES: usize = 2;
/// First number for the descriptors of the event sources.
const EVENT_SOURCES: usize = 3;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_millis(200);

/// Runs the watchdog until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    let code = match serve(context) {
        Ok(()) => 0,
        Err(error) => {
            crate::log!(Error, "watchdog: {error}");
            FAILED
        }
    };
    process::exit_now(code)
}

fn serve(mut context: ChildContext) -> io::Result<()> {
    match context.segment.watchdog().is_stopped {
        true => wait_until_started(context),
        false if !wait_for_old_program(&mut context)? => Ok(()),
        false if context.config.has_member_store() => store_election::run(context),
        false => WatchdogProcess::new(context)?.run(),
    }
}

/// Waits while the program before an upgrade is the member; returns false if the process must exit.
fn wait_for_old_program(context: &mut ChildContext) -> io::Result<bool> {
    let signals = Signals::new()?;
    while context.segment.upgrade_stage() == UpgradeStage::Waiting {
        poll::readable([signals.as_fd(), context.supervisor.as_fd()], Some(TICK / 4))?;
        match (signals.read(), context.supervisor.recv()) {
            (Some(Signal::Terminate | Signal::Interrupt | Signal::Quit), _)
            | (_, Some(FromSupervisor::Disconnected)) => return Ok(false),
            (Some(Signal::Hangup), _) => context.reload(),
            _ => {}
        }
    }
    Ok(true)
}

/// Waits while the watchdog is stopped by an operator. When it is started again, a new process takes over.
fn wait_until_started(context: ChildContext) -> io::Result<()> {
    let signals = Signals::new()?;
    crate::log!(Log, "the watchdog is stopped until it is started by bctl or the REST API");
    loop {
        poll::readable([signals.as_fd(), context.supervisor.as_fd()], None)?;
        while let Some(signal) = signals.read() {
            if matches!(signal, Signal::Terminate | Signal::Interrupt | Signal::Quit) {
                return Ok(());
            }
        }
        while let Some(incoming) = context.supervisor.recv() {
            match incoming {
                FromSupervisor::Disconnected => return Ok(()),
                FromSupervisor::Command(ChildCommand::SetWatchdogMembership(true)) => {
                    context.segment.set_watchdog_stopped(false);
                    return Ok(());
                }
                FromSupervisor::Command(_) | FromSupervisor::Answer(_) => {}
            }
        }
    }
}

struct WatchdogProcess {
    net: Net,
    signals: Signals,
    context: ChildContext,
    resolver: Resolver,
    links: MemberConnections,
    signer: Signer,
    members: Vec<Member>,
    watchdog: Watchdog,
    leases: QuorumLeases,
    /// Start time, from which the time of the state machine counts.
    started_at: Instant,
    /// State as last written to shared memory.
    published: (WatchdogRow, Vec<(usize, MemberRow)>),
    /// Generation of the node statuses that the state machine got last.
    generation: Option<u64>,
    event_sources: Vec<Box<dyn EventSource>>,
    last_tick: Instant,
}

impl WatchdogProcess {
    fn new(context: ChildContext) -> io::Result<WatchdogProcess> {
        let signals = Signals::new()?;
        let (config, now) = (&context.config, Instant::now());
        let (own, others): (Vec<Member>, Vec<Member>) =
            members(config).into_iter().partition(|member| member.id == config.own_member);
        let own = own.first().ok_or_else(|| io::Error::other("this member is not in the configuration"))?;
        let mut net = Net::new(Method::Epoll, 0, listeners(config, own)?, |_| ())?;
        net.watch(&signals, SIGNALS)?;
        net.watch(&context.supervisor, SUPERVISOR)?;
        let resolver = Resolver::new(net.waker(NAMES)?);
        net.listen(true)?;
        let signer = Signer::new(config);
        let event_sources: Vec<Box<dyn EventSource>> = vec![
            Box::new(LifeCheck::new(&context, &signer)?),
            Box::new(LeaderTasks::new(config, context.segment)?),
            Box::new(Ipc::new(&context)?),
        ];
        let descriptors = event_sources.iter().flat_map(|one| one.descriptors());
        for (number, fd) in (EVENT_SOURCES..).zip(descriptors) {
            net.watch(fd, number)?;
        }
        let mut watchdog =
            Watchdog::new(MemberConfig::configured(config, &host::system_and_name()), clock::unix_seconds());
        watchdog.resumes_leading = context.segment.upgrade_stage() == UpgradeStage::SucceedingLeader;
        let name = watchdog.name_of(own.id);
        Line::new(Level::Log, format!("setting the local watchdog node name to \"{name}\""))
            .detail(format!("member {}, wd_port {}", own.id, own.wd_port))
            .emit();
        Ok(WatchdogProcess {
            net,
            signals,
            resolver,
            links: MemberConnections::new(Authentication::configured(config)?),
            signer,
            members: others,
            watchdog,
            leases: QuorumLeases::new(&context),
            started_at: now,
            published: Default::default(),
            generation: None,
            event_sources,
            last_tick: now,
            context,
        })
    }

    fn run(&mut self) -> io::Result<()> {
        loop {
            self.net.wait(Some(self.context.segment.lease_interval(TICK)))?;
            let now = Instant::now();
            // Before any packet: the leader's statuses are compared with them, and other members ask for them.
            self.update_node_statuses();
            while let Some(event) = self.net.next_event() {
                if !self.handle(event, now) {
                    // A cluster-wide stop may still be queued here, as the stop signal arrives separately.
                    self.process_supervisor_commands();
                    self.leave();
                    return Ok(());
                }
            }
            let found: Vec<_> = self
                .event_sources
                .iter_mut()
                .flat_map(|one| one.advance(&self.context.segment, now))
                .collect();
            found.into_iter().for_each(|input| self.input(input));
            if now.saturating_duration_since(self.last_tick) >= TICK {
                self.last_tick = now;
                self.net.tick(now);
                self.links.close_expired(&mut self.net, now);
                self.input(Input::Time);
            }
            self.links.dial(&mut self.net, &mut self.resolver, &self.members, now);
            self.publish();
            self.leases.advance(&self.context);
        }
    }

    fn leave(&mut self) {
        leases::give_up(&self.context.segment);
        self.watchdog.resumes_leading = self.context.segment.upgrade_stage() == UpgradeStage::Sharing;
        self.input(Input::Leave);
        self.publish();
        self.event_sources.iter_mut().for_each(|one| one.shut_down());
        self.net.finish();
    }

    /// Handles an event; returns false if the process must exit.
    fn handle(&mut self, event: Event, now: Instant) -> bool {
        match event {
            Event::Incoming(listener) => self.accept(listener, now),
            Event::Connected(conn, Owner::Client(SessionSlot(slot))) => {
                if let Some(member) = self.links.connected(&mut self.net, slot, conn) {
                    self.input(Input::Connected(member));
                }
            }
            Event::Secured(conn, Owner::Client(SessionSlot(slot)), _) => {
                if let Some(member) = self.links.secured(slot, conn) {
                    self.input(Input::Connected(member));
                    self.announce_heartbeat_key(conn);
                }
            }
            Event::Received(conn, Owner::Client(SessionSlot(slot)), chunk) => {
                if let Some(link) = self.links.get(slot, conn) {
                    link.input.extend_from_slice(chunk.bytes());
                }
                self.net.recycle(chunk);
                if let Err(why) = self.process_packets(slot, conn) {
                    self.links.reject(&mut self.net, slot, &why, now);
                }
            }
            Event::Received(_, _, chunk) => self.net.recycle(chunk),
            Event::Closed(conn, Owner::Client(SessionSlot(slot)), reason) => {
                match self.links.closed(slot, conn, &reason, now) {
                    CloseEffect::Nothing => {}
                    CloseEffect::Gone(member) => self.input(Input::Disconnected(member)),
                    CloseEffect::Refused(member) => self.input(Input::Refused(member)),
                }
            }
            Event::Watched(SIGNALS) => {
                while let Some(signal) = self.signals.read() {
                    match signal {
                        Signal::Terminate | Signal::Interrupt | Signal::Quit => return false,
                        Signal::Hangup => self.reload(),
                        Signal::User1 | Signal::User2 | Signal::Child => {}
                    }
                }
            }
            Event::Watched(SUPERVISOR) => return self.process_supervisor_commands(),
            Event::Watched(NAMES) => drop(self.resolver.collect(now)),
            Event::Watched(_)
            | Event::Secured(..)
            | Event::Drained(..)
            | Event::InputEnded(..)
            | Event::Closed(..)
            | Event::Connected(..) => {}
        }
        true
    }

    /// Processes commands of the supervisor; returns false if the process must exit.
    fn process_supervisor_commands(&mut self) -> bool {
        while let Some(incoming) = self.context.supervisor.recv() {
            match incoming {
                FromSupervisor::Command(ChildCommand::Propose(proposal)) => {
                    self.update_node_statuses();
                    self.input(Input::Proposal(proposal));
                }
                FromSupervisor::Command(ChildCommand::ClusterCommand(what)) => {
                    self.input(Input::ClusterCommand(what))
                }
                // Leaves the cluster; the next process stays idle in `rest`.
                FromSupervisor::Command(ChildCommand::SetWatchdogMembership(false)) => {
                    self.context.segment.set_watchdog_stopped(true);
                    return false;
                }
                FromSupervisor::Disconnected => return false,
                FromSupervisor::Command(_) | FromSupervisor::Answer(_) => {}
            }
        }
        true
    }

    fn accept(&mut self, listener: usize, now: Instant) {
        loop {
            let (socket, peer) = match self.net.accept(listener) {
                Ok(Some(accepted)) => accepted,
                Ok(None) => return,
                Err(error) => return crate::log!(Warning, "watchdog: could not accept connection: {error}"),
            };
            let slot = self.links.free_slot();
            match self.net.add(socket, Owner::Client(SessionSlot(slot as u32))) {
                Ok(conn) => self.links.add_incoming(&mut self.net, conn, slot, peer.ip(), now),
                Err(error) => crate::log!(Warning, "watchdog: could not watch a connection: {error}"),
            }
        }
    }

    /// Processes all complete packets of a connection. An error is the reason to close it.
    fn process_packets(&mut self, slot: u32, conn: ConnId) -> Result<(), String> {
        while let Some(link) = self.links.get(slot, conn) {
            let (from, known, is_secured) = (link.from, link.member, link.is_secured());
            let Some(packet) = self.links.next_packet(&mut self.net, slot)? else { break };
            let member = known.map_or_else(|| self.watchdog.recognise(from, &packet), Ok)?;
            if known.is_none() {
                self.links.assign_member(&mut self.net, slot, member);
                if is_secured {
                    self.announce_heartbeat_key(conn);
                }
            }
            if !self.links.uses_tls(member) {
                self.signer.keys().forget(member);
            }
            match packet.kind {
                kind::HEARTBEAT_KEY if is_secured => self.signer.keys().on_announcement(member, &packet.data),
                _ => self.input(Input::Packet(member, packet)),
            }
        }
        Ok(())
    }

    /// Sends the key of this member's heartbeats. The connection must have TLS.
    fn announce_heartbeat_key(&mut self, conn: ConnId) {
        let data = self.signer.keys().announcement(self.signer.time());
        self.net.send(conn, &Packet { kind: kind::HEARTBEAT_KEY, id: 0, data }.bytes());
    }

    fn input(&mut self, input: Input) {
        for output in self.watchdog.step(self.started_at.elapsed(), input) {
            match output {
                Output::Send(member, packet) => self.links.send(&mut self.net, member, &packet),
                Output::CloseConnections(member) => self.links.close_member(&mut self.net, member),
                Output::Request(request) => self.send_request(&Request::Failover(request)),
                Output::NodeStates(told) => self.send_request(&Request::NodeStates(told)),
                Output::Execute(what) => self.send_request(&what.into()),
                Output::Log { level, text, detail } if detail.is_empty() => Line::new(level, text).emit(),
                Output::Log { level, text, detail } => Line::new(level, text).detail(detail).emit(),
            }
        }
    }

    fn send_request(&self, request: &Request) {
        if let Err(error) = self.context.supervisor.send(request) {
            crate::log!(Warning, "watchdog: could not send a request to the supervisor: {error}");
        }
    }

    /// Passes the node statuses to the state machine if they have changed.
    fn update_node_statuses(&mut self) {
        let segment = self.context.segment;
        let generation = segment.generation();
        if self.generation.replace(generation) != Some(generation) {
            let statuses = (0..segment.sizes().nodes).map(|node| segment.node(node).status);
            let statuses = statuses.collect::<Vec<_>>();
            let used = statuses.iter().rposition(|status| *status != crate::shm::NodeStatus::Unused);
            let statuses = statuses.into_iter().take(used.map_or(0, |last| last + 1)).collect();
            let is_detached = |node: &usize| {
                let row = segment.node(*node);
                is_detached_by_operator(row.status, row.reason.as_str())
            };
            self.input(Input::DetachedNodes((0..segment.sizes().nodes).filter(is_detached).collect()));
            self.input(Input::NodeStatuses(statuses, segment.primary()));
        }
    }

    /// Writes changes of the cluster to shared memory and reports them as events.
    fn publish(&mut self) {
        let rows = self.watchdog.rows();
        if rows == self.published {
            return;
        }
        let (before, now) = (std::mem::replace(&mut self.published, rows.clone()), rows);
        for (id, row) in &now.1 {
            self.context.segment.set_member(*id, row);
            let old = before.1.iter().find(|(known, _)| known == id).map(|(_, row)| row.state);
            if old != Some(row.state) {
                self.note(EventKind::Member, Some(*id), old.map_or("", |old| old.name()), row.state.name());
            }
        }
        self.context.segment.set_watchdog(&now.0);
        if (before.0.leader_plus_1, before.0.quorum) != (now.0.leader_plus_1, now.0.quorum) {
            self.note(EventKind::Quorum, now.0.leader(), quorum(before.0.quorum), quorum(now.0.quorum));
        }
    }

    fn note(&self, kind: EventKind, node: Option<usize>, old: &str, new: &str) {
        let note = EventNote { kind, node, old: old.to_owned(), new: new.to_owned(), ..EventNote::default() };
        self.send_request(&Request::NoteEvent(note));
    }

    fn reload(&mut self) {
        self.context.reload();
        let config = &self.context.config;
        self.members = members(config).into_iter().filter(|member| member.id != config.own_member).collect();
        let setup = MemberConfig::configured(config, &host::system_and_name());
        self.event_sources.iter_mut().for_each(|one| one.reload(config));
        self.signer.configure(config);
        match Authentication::configured(config) {
            Ok(authentication) => {
                for member in self.links.reload(&mut self.net, authentication) {
                    self.input(Input::Disconnected(member));
                }
            }
            Err(error) => crate::log!(Warning, "watchdog: could not apply wd_authkey: {error}"),
        }
        self.input(Input::Reload(Box::new(setup)));
    }
}

/// Name of the quorum status in events.
fn quorum(status: i32) -> &'static str {
    match status {
        1.. => "exists",
        0 => "on the edge",
        -1 => "absent",
        _ => "no leader",
    }
}
