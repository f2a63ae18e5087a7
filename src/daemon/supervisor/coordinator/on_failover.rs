//! Passes requests and timeouts to the failover manager, and hands each of its actions to the part that executes it.

use std::io;
use std::time::{Instant, SystemTime};

use super::Supervisor;
use crate::supervisor::failover::{self, OtherMembers};
use crate::supervisor::outcome::{Outcome, Wait};
use crate::supervisor::upgrade::Decider;
use admin::ipc::message::Answer;
use admin::ipc::service_command::CheckCommand;
use base::log::Line;
use base::sys::process::ProcessId;
use base::sys::{clock, shell};
use cluster::failover::{Action, Input, Request, ScriptEnd, ScriptId, ServerTask};
use state::shm::QueryHold;

impl Supervisor {
    /// Passes a request to the process that decides: the local manager, the new program after an upgrade, or
    /// the watchdog leader.
    pub(super) fn handle_failover_request(&mut self, request: Request, by: ProcessId) -> Outcome {
        if let Some(answer) = self.failover.refuse_former_numbers(&request, &self.children) {
            return Outcome::Answered(answer);
        }
        if let Some(answer) = self.upgrade.divert_node_request(&request, by) {
            return Outcome::Answered(answer);
        }

        if let Some(answer) = self.settings.refuse_failover_in_pause(&request, &self.node_keys) {
            return Outcome::Answered(answer);
        }
        let forwarded = failover::forward_to_leader(
            request,
            by,
            &self.config,
            &self.segment,
            &self.children,
            &self.upgrade,
        );
        let request = match forwarded {
            Ok(request) => request,
            Err(outcome) => return outcome,
        };
        if let Some(answer) = self.failover.refuse_false_primary(&request, &self.children) {
            return Outcome::Answered(answer);
        }

        // This process decides.
        let promoted = match &request {
            Request::Promote { node, .. } | Request::AcceptLoss { node } => Some(*node),
            Request::PromoteBySql(request) => Some(request.node),
            _ => None,
        };
        let planned = match request {
            Request::Detach { node, .. } | Request::ForceDetach { node } => Some(("detach", node)),
            _ => promoted.map(|node| ("promote", node)),
        };
        let Some(outcome) = self.step_manager(Input::Request { request, by }) else {
            debug_assert!(false, "the manager answers each request");
            return Outcome::Answered(Answer::Refused("the result of the request is unknown".to_owned()));
        };
        if let Some(node) = promoted
            && !matches!(outcome, Outcome::Answered(Answer::Refused(_)))
        {
            self.announcements.note_promotion(node);
        }
        if let (Some((verb, node)), Outcome::Deferred(Wait::Manager(ticket), _)) = (planned, &outcome) {
            self.announcements.note_planned(*ticket, verb, node);
        }
        outcome
    }

    /// Gives the manager an input and executes its actions. Returns the reply if the input was a request.
    pub(super) fn step_manager(&mut self, input: Input) -> Option<Outcome> {
        let actions = self.failover.step(input);
        let mut outcome = None;
        let mut later = Vec::new();
        let mut last_generation = self.segment.generation.get();
        for action in actions {
            // These actions may take a moment: tell waiting sessions first.
            if matches!(action, Action::WriteStatusFile | Action::Run(_) | Action::RunTask(..)) {
                self.failover.announce_cluster_changes(&mut last_generation, &self.children, &self.upgrade);
            }

            match action {
                Action::Log { level, text, detail } if detail.is_empty() => Line::new(level, text).emit(),
                Action::Log { level, text, detail } => Line::new(level, text).detail(detail).emit(),
                Action::SetStatus { node, status, reason, detached_by_operator } => {
                    self.announcements.publish_status(
                        node,
                        status,
                        &reason.to_string(),
                        detached_by_operator,
                        &self.config,
                    );
                    self.settings.record_node_status(node, SystemTime::now(), &self.config);
                }
                Action::SetPrimary(primary) => {
                    self.segment.nodes.set_primary(primary, clock::unix_seconds());
                    self.announce_primary();
                }
                Action::AcceptPrimary(node) => {
                    self.children.send_to_replication_check(CheckCommand::AcceptPrimary(node))
                }
                Action::AcceptLoss => self.children.send_to_replication_check(CheckCommand::AcceptLoss),
                Action::GiveUpSlots(node) => {
                    self.children.send_to_replication_check(CheckCommand::GiveUpSlots(node))
                }
                Action::SetRefusal(refusal) => {
                    self.announcements.publish_refusal(refusal.as_ref(), &self.config)
                }
                Action::SetHold(hold) => self.failover.set_hold(hold),
                Action::WriteStatusFile => self.write_status_file(),
                Action::Run(script) => {
                    if let Err(error) = self.failover.scripts_mut().start(&script) {
                        let end = ScriptEnd::NotStarted(error.to_string());
                        later.push(Input::ScriptEnded { script: script.id, end });
                    }
                }
                Action::RunTask(id, task) => {
                    if let Err(error) = self.start_server_task(id, &task) {
                        let end = ScriptEnd::NotStarted(error.to_string());
                        later.push(Input::ScriptEnded { script: id, end });
                    }
                }
                Action::AskMembers { request, by } => {
                    later.extend(failover::ask_members(request, by, &self.children, &self.upgrade))
                }
                Action::End(script) => self.failover.scripts_mut().end(script, Instant::now()),
                Action::CountFailure(failure) => self.segment.failures.count(failure),
                Action::CheckNodes => self.children.request_replication_check(),
                Action::Answer(reply) => outcome = Some(Outcome::Answered(reply.into())),
                Action::DeferAnswer(ticket) => outcome = Some(Outcome::Deferred(Wait::Manager(ticket), None)),
                Action::AnswerDeferred(ticket, reply) => {
                    self.announcements.note_planned_end(ticket, &reply);
                    self.end_wait(&Wait::Manager(ticket), &reply.into());
                }
            }
        }

        self.failover.finish_step();
        self.failover.announce_cluster_changes(&mut last_generation, &self.children, &self.upgrade);

        // These inputs were deferred, so that the manager's next actions cannot overtake the actions above.
        for input in later {
            self.step_manager(input);
        }
        outcome
    }

    pub(super) fn announce_primary(&mut self) {
        let reason = self.failover.manager().failover_reason();
        self.announcements.announce_primary(reason, &self.config, &self.node_keys);
    }

    pub(super) fn write_status_file(&self) {
        self.work_dir.save_status(self.failover.manager().node_states(), &self.config, &self.upgrade);
    }

    fn start_server_task(&mut self, id: ScriptId, task: &ServerTask) -> io::Result<()> {
        let grace = self.failover.prepare_task(task, &self.config, &self.children);
        let shell = shell::fork(|output| {
            self.close_inherited(None);
            self.children.close_inherited();
            self.failover.run_task(task, grace, output, &self.config, self.config_files.paths())
        })?;
        self.failover.add_task(id, task, shell);
        Ok(())
    }

    /// Handles timeouts of the manager, script output and ended transactions; called once per loop.
    pub(super) fn poll_failover(&mut self) {
        if let Some(input) = self.failover.poll() {
            self.step_manager(input);
        }
        if self.failover.is_reload_due(&self.upgrade) {
            // Errors are in the log.
            let _ = self.reload();
        }
        let mut are_members_drained = true;
        if let Some(others) = OtherMembers::read(&self.segment, &self.config) {
            if let Some(input) = self.failover.follow_members(&others) {
                self.step_manager(input);
            }
            are_members_drained =
                self.failover.share_switchover(&others, &self.config, &self.children, &self.upgrade);
        }
        if let (QueryHold::Transactions, number) = self.segment.pause.hold() {
            let is_drained =
                are_members_drained && self.failover.is_hold_drained(number, &self.children, &self.upgrade);
            self.check_planned_change(is_drained);
        }
    }

    /// Tells the manager when the open transactions have ended, and then how far the standby to promote is
    /// behind.
    fn check_planned_change(&mut self, is_drained: bool) {
        if self.upgrade.node_decider() == Decider::Successor {
            if is_drained {
                self.upgrade.report_drained_hold();
            }
            return;
        }
        if is_drained && let Some(input) = self.failover.note_drained() {
            self.step_manager(input);
        }
        if let Some(bytes) = self.failover.bytes_behind() {
            self.step_manager(Input::ReplayLag(Some(bytes)));
        }
    }
}
