//! Watchdog process for `wd_leader_election = etcd` or `kubernetes`: a thin layer around `watchdog::lease::Participant`.
//!
//! Each member puts a failed node into quarantine, which is its vote. With a majority, the leader detaches the node.

use std::collections::BTreeMap;
use std::io;
use std::ops::DerefMut;
use std::time::{Duration, Instant};

use super::event_source::EventSource;
use super::leases::{self, Observer};
use super::saved_roster::SavedRoster;
use super::store;
use super::virtual_ip::LeaderTasks;
use crate::members::numbering::Numbering;
use crate::service::background_tasks::BackgroundTasks;
use crate::service::{Exit, Flow, Service};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Request, wake_supervisor};
use admin::ipc::service_command::WatchdogCommand;
use base::log::{Level, Line};
use base::sys::{clock, host};
use base::types::NodeId;
use cluster::failover;
use cluster::watchdog::Input;
use cluster::watchdog::lease::{Contact, Participant, Roster};
use state::config::Config;
use state::shm::{Cause, MAX_MEMBERS, MemberRow, MemberState, NodeStatus, WatchdogRow};

/// Interval for checking time limits and the nodes.
const TICK: Duration = Duration::from_millis(100);

fn contact(config: &Config) -> Contact {
    let own = config.own_member;
    let has_address = config.hostname.ids().any(|id| id == own);
    Contact {
        name: format!("{}:{}", host::name(), config.port),
        instance: config.instance_id(),
        host: if has_address { config.hostname.get(own).clone() } else { host::name() },
        port: u32::try_from(config.port).unwrap_or(0),
        channel_port: if config.has_channel() { config.channel_port(own) } else { 0 },
    }
}

pub(super) struct Election {
    context: ChildContext,
    requests: BackgroundTasks<Result<Roster, String>>,
    participant: Participant,
    saved: SavedRoster,
    observer: Observer,
    tasks: LeaderTasks,
    /// State as last written to shared memory.
    row: WatchdogRow,
    /// How the last failure of each node was noticed.
    causes: BTreeMap<NodeId, Cause>,
    /// Number of failed requests, and whether the last one has failed.
    failures: usize,
    has_failed: bool,
}

impl Service for Election {
    type Command = WatchdogCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        let segment = self.context.segment;
        if segment.watchdog.is_stopped() {
            // `finish` leaves the list of members, and the next process stays `Idle`.
            return Err(Exit::Stopped);
        }
        let answer = self.requests.next_result();
        let has_new_votes = matches!(answer, Some(Ok(_)));
        if let Some(answer) = answer {
            self.on_store_answer(answer);
        }
        self.publish();
        self.participant.guards_writes = self.context.config.needs_write_lease();
        self.participant.shares_writes = self.context.config.demands_member_writes();
        let is_current = !self.observer.numbering.is_changing(&segment);
        let seen = self.observer.observe(&self.context);
        let grant = self.participant.grant(leases::now(), seen, |member| leases::heard(&segment, member));
        leases::apply(&self.context, &self.observer.numbering, grant);
        if has_new_votes && self.row.leads() && is_current && !self.observer.numbering.is_changing(&segment) {
            self.confirm_failures();
        }
        if let Some(update) = self.participant.next_request(leases::now()) {
            let store = store::open(&self.context.config, self.failures);
            if let Err(error) = self.requests.start("store".to_owned(), move || store?.update(&update)) {
                self.on_store_answer(Err(format!("could not start a thread: {error}")));
            }
        }
        for input in self.tasks.advance(&segment, now) {
            if let Input::Escalated(escalated) = input {
                self.row.escalated = escalated;
            }
        }
        Ok(Some(TICK))
    }

    fn on_reload(&mut self) -> Flow {
        // Other credentials may fail for another reason.
        self.has_failed = false;
        self.observer.numbering = Numbering::of(&self.context);
        self.tasks.reload(&self.context.config);
        Ok(())
    }

    fn on_command(&mut self, command: WatchdogCommand) -> Flow {
        match command {
            WatchdogCommand::Propose(proposal) => {
                if let failover::Request::Failed { node, reason, cause } = proposal.request {
                    self.causes.insert(node, cause);
                    self.request(failover::Request::Quarantine { node, reason });
                }
            }
            WatchdogCommand::OfferRecord(offer) => self.participant.offer = Some(*offer),
            WatchdogCommand::Broadcast(_) => {}
        }
        Ok(())
    }

    fn finish(mut self, reason: &Exit) {
        if let Err(error) = self.leave(matches!(reason, Exit::Orphaned)) {
            base::log!(Log, "watchdog: could not leave the list of members: {error}");
        }
    }
}

impl Election {
    pub(super) fn new(context: ChildContext) -> io::Result<Election> {
        let contact = contact(&context.config);
        base::log!(Log, "watchdog: taking part in the leader election as \"{}\"", contact.name);
        Ok(Election {
            requests: BackgroundTasks::new(),
            participant: Participant::new(contact),
            saved: SavedRoster::configured(&context.config),
            observer: Observer::new(&context),
            tasks: LeaderTasks::new(&context.config, context.segment)?,
            row: WatchdogRow {
                started_at: clock::unix_seconds(),
                knows_nodes: true,
                ..WatchdogRow::default()
            },
            causes: BTreeMap::new(),
            failures: 0,
            has_failed: false,
            context,
        })
    }

    fn on_store_answer(&mut self, answer: Result<Roster, String>) {
        match &answer {
            Ok(roster) if self.saved.has_failed || !roster.is_equivalent(self.participant.known()) => {
                self.saved.save(roster, &self.context.supervisor);
            }
            Err(_) if self.failures == 0 => {
                if let Some(roster) = self.saved.load() {
                    self.participant.recall(roster);
                }
            }
            _ => {}
        }
        if let Ok(roster) = &answer {
            // The next answer repeats it.
            let _ = self.context.supervisor.send(&Request::StoredRecord(roster.record.clone().map(Box::new)));
        }
        let error = answer.as_ref().err().cloned();
        self.participant.on_answer(leases::now(), answer.ok());
        let refusal = "Another instance has the same host name and port, or the list is full.";
        let error = error.or_else(|| self.participant.number().is_none().then(|| refusal.to_owned()));
        self.failures += usize::from(error.is_some());
        let had_failed = std::mem::replace(&mut self.has_failed, error.is_some());
        if !had_failed && let Some(error) = error {
            Line::new(Level::Warning, "watchdog: could not renew the membership").detail(error).emit();
        }
    }

    fn confirm_failures(&self) {
        let segment = self.context.segment;
        for node in (0..segment.sizes().nodes).filter(|node| self.participant.has_failed(*node)) {
            let row = segment.nodes.get(node);
            let cause = self.causes.get(&node).copied().unwrap_or(Cause::HealthCheck);
            if row.status == NodeStatus::Quarantine {
                self.request(failover::Request::FailureConfirmed {
                    node,
                    reason: row.reason.to_string(),
                    cause,
                });
            }
        }
    }

    /// Writes members and leader to shared memory.
    fn publish(&mut self) {
        let segment = self.context.segment;
        let before = self.row;
        let own = self.participant.number();
        let leader = self.participant.leader(leases::now());
        let members: Vec<_> = self.participant.members().collect();
        let (term, complete_until) = self.participant.complete_list(leases::now());
        if term != segment.member_writes.term() {
            segment.member_writes.set_term(0, 0);
        }
        for id in 0..MAX_MEMBERS {
            let old = segment.watchdog.member(id);
            let member = members.iter().find(|(number, ..)| *number == id);
            let row =
                member.map(|(_, contact, is_live)| member_row(contact, *is_live, leader == Some(id), &old));
            if row.unwrap_or_default() != old {
                segment.watchdog.set_member(id, &row.unwrap_or_default());
            }
        }
        segment.member_writes.set_term(term, clock::micros(complete_until));
        segment.lease.set_earlier_members(self.participant.earlier_members());
        self.row = WatchdogRow {
            is_running: true,
            own: own.unwrap_or(MAX_MEMBERS) as u32,
            leader_plus_1: leader.map_or(0, |id| id as u32 + 1),
            quorum: if leader.is_some() { 1 } else { -2 },
            remote_members: members.len().saturating_sub(1) as u32,
            needed: members.len() as u32 / 2,
            alive: members.iter().filter(|(id, _, is_live)| *is_live && Some(*id) != own).count() as u32,
            changed_at: if before.leader() == leader { before.changed_at } else { clock::unix_seconds() },
            ..before
        };
        if segment.watchdog.get() != self.row {
            segment.watchdog.set(&self.row);
            wake_supervisor();
        }
        match (self.row.leads(), before.leads()) {
            (true, false) => base::log!(Log, "watchdog: this member leads"),
            (false, true) => base::log!(Log, "watchdog: this member no longer leads"),
            _ => {}
        }
    }

    fn request(&self, request: failover::Request) {
        if let Err(error) = self.context.supervisor.send(&Request::Failover(request)) {
            base::log!(Warning, "watchdog: could not send a request to the supervisor: {error}");
        }
    }

    /// Releases the lease and the virtual IP, then the lock, so that another member can take over at once.
    /// With `is_orphan`, the supervisor has crashed, so the member is expected to return.
    fn leave(&mut self, is_orphan: bool) -> Result<(), String> {
        // New members do not wait for one that has left.
        self.context.segment.member_writes.set_term(0, 0);
        let has_ended = leases::give_up(&self.context.segment);
        self.context.segment.watchdog.set(&WatchdogRow { leader_plus_1: 0, quorum: -2, ..self.row });
        wake_supervisor();
        self.tasks.shut_down();
        if !has_ended {
            return Ok(());
        }
        // A request on its way would add the member again.
        if self.participant.is_asking() {
            let answer = self.requests.wait_result(store::TIMEOUT).ok_or("there is no answer")?;
            self.on_store_answer(answer);
        }
        let store = store::open(&self.context.config, self.failures)?;
        if !is_orphan {
            // If the store is down, the member stays in the list and needs its copy.
            store.read()?;
            self.saved.remove();
        }
        store.update(&self.participant.leave(is_orphan)).map(drop)
    }
}

fn member_row(contact: &Contact, is_live: bool, is_leader: bool, before: &MemberRow) -> MemberRow {
    let state = match (is_leader, is_live) {
        (true, _) => MemberState::Leader,
        (false, true) => MemberState::Standby,
        (false, false) => MemberState::Lost,
    };
    MemberRow {
        is_used: true,
        state,
        since: if before.state == state { before.since } else { clock::unix_seconds() },
        node_name: contact.name.as_str().into(),
        host: contact.host.as_str().into(),
        pgpool_port: contact.port,
        channel_port: contact.channel_port,
        ..MemberRow::default()
    }
}
