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
pub(crate) mod store;
mod store_election;
mod virtual_ip;

use std::io;
use std::ops::DerefMut;
use std::time::{Duration, Instant};

pub(super) use connections::listen_for_members;

use super::numbering::Numbering;
use crate::service::{self, Exit, Flow, Service};
use crate::supervisor::SLOW_CHECK;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Request, wake_supervisor};
use admin::ipc::service_command::WatchdogCommand;
use authentication::Authentication;
use base::log::{Level, Line};
use base::net::{ConnId, Event, Net, Owner, Resolver, Transport};
use base::sys::{clock, host};
use base::types::SessionSlot;
use cluster::watchdog::packet::{Packet, kind};
use cluster::watchdog::{Input, Member, MemberConfig, Output, Watchdog, members};
use connections::{CloseEffect, MemberConnections, listeners};
use event_source::EventSource;
use heartbeat::Signer;
use ipc::Ipc;
use leases::QuorumLeases;
use lifecheck::LifeCheck;
use state::shm::{EventKind, EventNote, MemberRow, UpgradeStage, WatchdogRow};
use virtual_ip::LeaderTasks;

const NAME: &str = "watchdog";

/// Number of the watched descriptor of the resolver. The frame uses the lower ones.
const NAMES: usize = 2;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_millis(200);

/// Runs the watchdog until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    let mut idle = Idle { may_join: false, context };
    if idle.context.segment.watchdog.is_stopped() {
        base::log!(Log, "the watchdog is stopped until it is started by bctl or the REST API");
    }
    let Err(reason) = service::serve(&mut idle);
    if !idle.may_join {
        service::exit(NAME, reason)
    }
    if idle.context.config.has_member_store() {
        service::run(NAME, || store_election::Election::new(idle.context))
    } else {
        service::run(NAME, || WatchdogProcess::new(idle.context))
    }
}

/// Waits while an operator has stopped the watchdog, or while the program before an upgrade is the member.
struct Idle {
    context: ChildContext,
    /// True if the wait is over, and this process continues as the member.
    may_join: bool,
}

impl Service for Idle {
    type Command = WatchdogCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, _: Instant) -> Flow<Option<Duration>> {
        let segment = self.context.segment;
        self.may_join =
            !segment.watchdog.is_stopped() && segment.lease.upgrade_stage() != UpgradeStage::Waiting;
        if self.may_join { Err(Exit::Stopped) } else { Ok(Some(SLOW_CHECK)) }
    }
}

struct WatchdogProcess {
    net: Net,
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
    next_tick: Instant,
}

impl Service for WatchdogProcess {
    type Command = WatchdogCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        if self.context.segment.watchdog.is_stopped() {
            // `finish` leaves the cluster, and the next process stays `Idle`.
            return Err(Exit::Stopped);
        }
        // Before any packet: the leader's statuses are compared with them, and other members ask for them.
        self.update_node_statuses();
        while let Some(event) = self.net.next_event() {
            self.handle(event, now);
        }
        let found: Vec<_> =
            self.event_sources.iter_mut().flat_map(|one| one.advance(&self.context.segment, now)).collect();
        for input in found {
            self.input(input);
        }
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.net.tick(now);
            self.links.close_expired(&mut self.net, now);
            self.input(Input::Time);
        }
        self.links.dial(&mut self.net, &mut self.resolver, &self.members, now);
        self.publish();
        self.leases.advance(&self.context);
        Ok(Some(TICK))
    }

    fn on_reload(&mut self) -> Flow {
        self.leases.observer.numbering = Numbering::of(&self.context);
        self.generation = None;
        self.update_node_statuses();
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
            Err(error) => base::log!(Warning, "watchdog: could not apply wd_authkey: {error}"),
        }
        self.input(Input::Reload(Box::new(setup)));
        Ok(())
    }

    fn on_command(&mut self, command: WatchdogCommand) -> Flow {
        self.update_node_statuses();
        match command {
            WatchdogCommand::Propose(proposal) => self.input(Input::Proposal(proposal)),
            WatchdogCommand::Broadcast(what) => self.input(Input::ClusterCommand(what)),
            WatchdogCommand::OfferRecord(_) => {}
        }
        Ok(())
    }

    fn finish(mut self, _: &Exit) {
        self.update_node_statuses();
        leases::give_up(&self.context.segment);
        self.watchdog.resumes_leading = self.context.segment.lease.upgrade_stage() == UpgradeStage::Sharing;
        self.input(Input::Leave);
        self.publish();
        self.event_sources.iter_mut().for_each(|one| one.shut_down());
        self.net.flush();
    }

    fn sleep(&mut self, limit: Option<Duration>) -> io::Result<()> {
        self.net.wait(limit)
    }
}

impl WatchdogProcess {
    fn new(context: ChildContext) -> io::Result<WatchdogProcess> {
        let config = &context.config;
        let now = Instant::now();
        let (own, others): (Vec<Member>, Vec<Member>) =
            members(config).into_iter().partition(|member| member.id == config.own_member);
        let own = own.first().ok_or_else(|| io::Error::other("this member is not in the configuration"))?;
        let mut net = Net::new(listeners(config, own)?)?;
        service::watch_in(&mut net, &context)?;
        let resolver = Resolver::new(net.waker(NAMES)?);
        net.listen(true)?;
        let signer = Signer::new(config);
        let event_sources: Vec<Box<dyn EventSource>> = vec![
            Box::new(LifeCheck::new(&context, &signer)?),
            Box::new(LeaderTasks::new(config, context.segment)?),
            Box::new(Ipc::new(&context)?),
        ];
        let mut watchdog =
            Watchdog::new(MemberConfig::configured(config, &host::system_and_name()), clock::unix_seconds());
        watchdog.resumes_leading = context.segment.lease.upgrade_stage() == UpgradeStage::SucceedingLeader;
        let name = watchdog.name_of(own.id);
        Line::new(Level::Log, format!("setting the local watchdog node name to \"{name}\""))
            .detail(format!("member {}, wd_port {}", own.id, own.wd_port))
            .emit();
        Ok(WatchdogProcess {
            net,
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
            next_tick: now,
            context,
        })
    }

    fn handle(&mut self, event: Event, now: Instant) {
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
            Event::Watched(NAMES) => {
                self.resolver.collect(now);
            }
            Event::Watched(_)
            | Event::Secured(..)
            | Event::Drained(..)
            | Event::InputEnded(..)
            | Event::Closed(..)
            | Event::Connected(..) => {}
        }
    }

    fn accept(&mut self, listener: usize, now: Instant) {
        loop {
            let (socket, peer) = match self.net.accept(listener) {
                Ok(Some(accepted)) => accepted,
                Ok(None) => return,
                Err(error) => return base::log!(Warning, "watchdog: could not accept connection: {error}"),
            };
            let slot = self.links.free_slot();
            match self.net.add(socket, Owner::Client(SessionSlot(slot as u32))) {
                Ok(conn) => self.links.add_incoming(&mut self.net, conn, slot, peer.ip(), now),
                Err(error) => base::log!(Warning, "watchdog: could not watch a connection: {error}"),
            }
        }
    }

    /// Processes all complete packets of a connection. An error is the reason to close it.
    fn process_packets(&mut self, slot: u32, conn: ConnId) -> Result<(), String> {
        while let Some(link) = self.links.get(slot, conn) {
            let from = link.from;
            let known = link.member;
            let is_secured = link.is_secured();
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
                // The supervisor would apply these node numbers to other servers.
                Output::Request(_) | Output::NodeStates(_) if self.is_renumbering() => {}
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
            base::log!(Warning, "watchdog: could not send a request to the supervisor: {error}");
        }
    }

    /// True from the moment at which a reload renumbers the nodes until the state machine has the new numbers.
    fn is_renumbering(&self) -> bool {
        self.generation.is_none() || self.leases.observer.numbering.is_changing(&self.context.segment)
    }

    /// Passes the node statuses to the state machine if they have changed.
    fn update_node_statuses(&mut self) {
        let segment = self.context.segment;
        let generation = segment.generation.get();
        if self.generation != Some(generation) && !self.leases.observer.numbering.is_changing(&segment) {
            let statuses = (0..segment.sizes().nodes).map(|node| segment.nodes.get(node).status);
            let statuses = statuses.collect::<Vec<_>>();
            let used = statuses.iter().rposition(|status| *status != state::shm::NodeStatus::Unused);
            let statuses = statuses.into_iter().take(used.map_or(0, |last| last + 1)).collect();
            let is_detached = |node: &usize| segment.nodes.get(*node).is_detached();
            let detached = (0..segment.sizes().nodes).filter(is_detached).collect();
            let primary = segment.nodes.primary();
            // A reload may have begun while the statuses were read.
            if self.leases.observer.numbering.is_changing(&segment) {
                return;
            }
            self.generation = Some(generation);
            self.input(Input::NodeList(self.leases.observer.numbering.nodes.clone()));
            self.input(Input::DetachedNodes(detached));
            self.input(Input::NodeStatuses(statuses, primary));
        }
    }

    /// Writes changes of the cluster to shared memory and reports them as events.
    fn publish(&mut self) {
        let rows = self.watchdog.rows();
        if rows == self.published {
            return;
        }
        let before = std::mem::replace(&mut self.published, rows.clone());
        let now = rows;
        for (id, row) in &now.1 {
            self.context.segment.watchdog.set_member(*id, row);
            let old = before.1.iter().find(|(known, _)| known == id).map(|(_, row)| row.state);
            if old != Some(row.state) {
                self.note(EventKind::Member, Some(*id), old.map_or("", |old| old.name()), row.state.name());
            }
        }
        self.context.segment.watchdog.set(&now.0);
        wake_supervisor();
        if (before.0.leader_plus_1, before.0.quorum) != (now.0.leader_plus_1, now.0.quorum) {
            self.note(EventKind::Quorum, now.0.leader(), quorum(before.0.quorum), quorum(now.0.quorum));
        }
    }

    fn note(&self, kind: EventKind, node: Option<usize>, old: &str, new: &str) {
        let note = EventNote { kind, node, old: old.to_owned(), new: new.to_owned(), ..EventNote::default() };
        self.send_request(&Request::NoteEvent(note));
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
