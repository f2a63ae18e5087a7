//! Passes commands of operators to the channel process, and adopts the settings of other members.

use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::reply_queue::Outcome;
use super::upgrade::{ServiceOwner, UPGRADE_IN_PROGRESS};
use crate::admin::{self, DatabaseChange, Weight};
use crate::cluster::failover::{self, DETACHED, Input, NodeStates, Ticket};
use crate::cluster::shared_settings::{Setting, Version};
use crate::ipc::message::{Answer, Request};
use crate::ipc::service_command::ChannelCommand;
use crate::shm::{NodeStatus, QueryHold};
use crate::sys::process::ProcessId;
use crate::types::NodeId;

/// Above the tickets of the failover manager, and below those of the watchdog.
const FIRST_TICKET: Ticket = 1 << 61;

/// Time limit for the channel process, which has shorter ones for the members.
const CHANNEL_TIMEOUT: Duration = Duration::from_secs(18);

const NO_CHANNEL: &str = "the other members have not confirmed this: the channel process does not answer";

/// Commands that are answered when all members have executed them.
#[derive(Default)]
pub(super) struct SharedCommands {
    count: u64,
    /// Commands that this member still executes.
    local: Vec<(Ticket, Request)>,
    /// Deadlines of the commands that the channel process has.
    sent: Vec<(Ticket, Instant)>,
}

impl SharedCommands {
    /// Time at which the next command is given up.
    pub(super) fn due(&self) -> Option<Instant> {
        self.sent.first().map(|(_, deadline)| *deadline)
    }
}

impl Supervisor {
    /// Executes a request here, and then on the other members if it concerns them.
    pub(super) fn handle_for_all_members(&mut self, request: Request, pid: ProcessId) -> Outcome {
        use failover::Request::{Attach, Detach, ForceDetach};
        let outcome = match request {
            Request::Cancel { worker: None, pid, ref key, ticket }
                if self.send_to_process(ChannelCommand::Cancel { pid, key: key.clone(), ticket }) =>
            {
                return Outcome::Answered(Answer::Done);
            }
            Request::CancelSession(id) | Request::TerminateSession(id)
                if admin::find_session(&self.segment, id).is_none() =>
            {
                Outcome::Answered(Answer::Done)
            }
            Request::Signal(ref signal)
                if signal.target(&self.segment, &self.config) == Err(admin::Signal::NO_SESSION) =>
            {
                Outcome::Answered(Answer::Done)
            }
            Request::Failover(Attach { .. } | Detach { .. } | ForceDetach { .. })
                if !self.config.watchdog_copies_nodes() =>
            {
                self.handle(request.clone(), pid)
            }
            Request::Pause
            | Request::Resume
            | Request::ChangeDatabase { .. }
            | Request::SetRule(_)
            | Request::DropRule(_)
            | Request::SetWeight { .. }
            | Request::InvalidateCache => self.handle(request.clone(), pid),
            _ => return self.handle(request, pid),
        };
        match outcome {
            Outcome::Answered(Answer::Done) => self.share_new(request),
            Outcome::Deferred(ticket) => {
                self.shared_commands.local.push((ticket, request));
                outcome
            }
            Outcome::Answered(_) => outcome,
        }
    }

    /// Passes a request that has no ticket yet to the other members.
    pub(super) fn share_new(&mut self, request: Request) -> Outcome {
        self.shared_commands.count += 1;
        self.share(FIRST_TICKET + self.shared_commands.count, request)
    }

    fn share(&mut self, ticket: Ticket, request: Request) -> Outcome {
        if !self.send_to_process(ChannelCommand::Share(ticket, Box::new(request))) {
            return Outcome::Answered(Answer::Refused(NO_CHANNEL.to_owned()));
        }
        self.shared_commands.sent.push((ticket, Instant::now() + CHANNEL_TIMEOUT));
        Outcome::Deferred(ticket)
    }

    /// Defers a reply once more if the other members must confirm its command.
    pub(super) fn await_members(&mut self, ticket: Ticket, answer: &Answer) -> Outcome {
        self.shared_commands.sent.retain(|(sent, _)| *sent != ticket);
        let command = self.shared_commands.local.extract_if(.., |(local, _)| *local == ticket).next();
        match (command, answer) {
            (Some((_, request)), Answer::Done | Answer::Draining) => self.share(ticket, request),
            _ => Outcome::Answered(answer.clone()),
        }
    }

    /// Gives up commands that the channel process has not answered; called once per loop.
    pub(super) fn check_shared_commands(&mut self) {
        if let Some(&(ticket, deadline)) = self.shared_commands.sent.first()
            && deadline <= Instant::now()
        {
            self.complete_reply(ticket, &Answer::Refused(NO_CHANNEL.to_owned()));
        }
    }

    /// Puts a setting of another member in force. The channel process repeats it until the answer is `Done`.
    pub(super) fn adopt(&mut self, setting: Setting, Version { time, value }: Version) -> Answer {
        if self.service_owner == ServiceOwner::New {
            return Answer::Refused(UPGRADE_IN_PROGRESS.to_owned());
        }
        let is_set = value.is_some();
        let change =
            |database, on, off| Request::ChangeDatabase { database, change: if is_set { on } else { off } };
        let request = match (setting, value) {
            (Setting::Pause, _) => {
                let reason = "requested on another member";
                if is_set {
                    self.begin_pause(reason)
                } else {
                    self.end_pause(reason)
                }
                return Answer::Done;
            }
            (Setting::PausedDatabase(name), _) => change(name, DatabaseChange::Pause, DatabaseChange::Resume),
            (Setting::DisabledDatabase(name), _) => {
                change(name, DatabaseChange::Disable, DatabaseChange::Enable)
            }
            (Setting::Rule(_), Some(json)) => match serde_json::from_str(&json) {
                Ok(rule) => Request::SetRule(rule),
                Err(error) => return Answer::Refused(format!("could not read the rule: {error}")),
            },
            (Setting::Rule(name), None) if self.segment.rules.find(&name).is_none() => {
                return Answer::Done;
            }
            (Setting::Rule(name), None) => Request::DropRule(name),
            (Setting::Detached(name), _) => {
                return self.with_node(&name, is_set, |own, node| own.adopt_detached(node, is_set, time));
            }
            (Setting::Weight(name), value) => {
                return self.with_node(&name, is_set, |own, node| own.adopt_weight(node, value));
            }
        };
        self.apply_to_all_programs(request)
    }

    fn with_node(
        &mut self,
        name: &str,
        is_set: bool,
        adopt: impl FnOnce(&mut Self, NodeId) -> Answer,
    ) -> Answer {
        match self.config.node_with_shared_name(name) {
            Some(node) => adopt(self, node),
            None if is_set => Answer::Refused(format!("there is no node {name}")),
            None => Answer::Done,
        }
    }

    fn adopt_weight(&mut self, node: NodeId, value: Option<String>) -> Answer {
        match value.map(|text| Weight::new(text.parse().unwrap_or(f64::NAN))) {
            Some(Ok(weight)) => self.apply_to_all_programs(Request::SetWeight { node, weight }),
            Some(Err(error)) => Answer::Refused(error.to_string()),
            None => {
                self.segment.nodes.set_weight(node, None);
                Answer::Done
            }
        }
    }

    /// Changes only the status: the scripts have run on the member that got the command.
    fn adopt_detached(&mut self, node: NodeId, is_detached: bool, time: u64) -> Answer {
        let (row, primary) = (self.segment.nodes.get(node), self.failover.manager.primary());
        if failover::is_detached_by_operator(row.status, row.reason.as_str()) == is_detached {
            return Answer::Done;
        }
        // The primary stays if the leader replaces it, or if only an old status file names it.
        let stays = primary == Some(node) && (self.config.promotes() || time == 0);
        // A failed node is detached when it returns.
        if is_detached && (stays || row.status == NodeStatus::Down) {
            return Answer::Draining;
        }
        let (status, reason) =
            if is_detached { (NodeStatus::Down, DETACHED) } else { (NodeStatus::Waiting, "attached") };
        crate::log!(Log, "node {node} was {reason} on another member");
        let (nodes, primary) = (vec![(node, status, reason.to_owned())], primary.filter(|id| *id != node));
        self.step_manager(Input::Import(NodeStates { nodes, primary, hold: QueryHold::Nothing }));
        self.request_replication_check();
        Answer::Done
    }
}
