//! Hands each command of an operator to the part that executes it.

use std::time::{Duration, SystemTime};

use super::Supervisor;
use super::on_setting::BY_OPERATOR;
use crate::supervisor::outcome::{Outcome, Wait};
use crate::supervisor::upgrade::{Duty, UPGRADE_IN_PROGRESS};
use crate::supervisor::{commands, failover};
use admin::ipc::message::{Answer, Request, StopMode};
use admin::ipc::service_command::WatchdogCommand;
use admin::{Command, DatabaseChange, SessionId};
use base::sys::process::ProcessId;
use base::types::exit;

/// Longest time that a pause request waits for running transactions.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Supervisor {
    /// Executes a command on this member.
    pub(super) fn execute(&mut self, command: Command, by: ProcessId) -> Outcome {
        let news = commands::needs_event(&command, &self.segment).then(|| command.to_string());
        let outcome = self.dispatch(command, by);
        if let Some(news) = news
            && !matches!(outcome, Outcome::Answered(ref answer) if *answer != Answer::Done)
        {
            self.announcements.note_command(None, &news);
        }
        outcome
    }

    /// Handles a command whose goal holds already on this member.
    pub(super) fn repeat(&mut self, command: Command, by: ProcessId) -> Outcome {
        match command {
            // A pause still waits for the running transactions. A weight may hold only because the configuration has it, and must
            // also apply on members with another configuration.
            Command::Pause | Command::SetWeight { .. } => self.execute(command, by),
            // An earlier attach that still waits must not undo this command.
            Command::Detach { node, .. } if self.failover.manager().may_return(node) => {
                self.execute(command, by)
            }
            _ => match commands::failover_request(&command) {
                Some(request) => commands::await_drain(&request, &self.config),
                None => Outcome::Answered(Answer::Done),
            },
        }
    }

    fn dispatch(&mut self, command: Command, by: ProcessId) -> Outcome {
        if let Some(request) = commands::failover_request(&command) {
            return match self.handle_failover_request(request.clone(), by) {
                Outcome::Answered(Answer::Done) => commands::await_drain(&request, &self.config),
                outcome => outcome,
            };
        }
        let mut answer = Answer::Done;
        match command {
            Command::Promote { .. } | Command::AcceptLoss { .. } => {
                return commands::await_roles(command, &self.children);
            }
            Command::Reload => answer = self.reload(),
            Command::RotateLog => answer = self.children.rotate_log(),
            Command::InvalidateCache => self.segment.cache.invalidate(),
            // The cluster will be restarted, and an idle session must not delay that forever.
            Command::Stop(StopMode::Smart) if self.config.is_further_cluster() => self.start_draining(),
            Command::Stop(mode) => self.stop(mode, exit::OK),
            Command::CancelSession { session } => answer = self.signal_session(session, false),
            Command::TerminateSession { session } => answer = self.signal_session(session, true),
            Command::TerminateUser { user } => {
                answer =
                    commands::terminate_user(user, &self.config, &self.segment, &self.children, &self.upgrade)
            }
            Command::Signal(signal) => {
                answer = match signal.target(&self.segment, &self.config) {
                    Ok(session) => self.signal_session(session, signal.terminates),
                    Err(error) => Answer::NotSignaled(error),
                }
            }
            Command::ResetAdaptive => self.adaptive_state.reset(&self.config, &self.work_dir, &self.upgrade),
            // The program from before the upgrade is still the member.
            Command::SetWatchdog(_) if !self.upgrade.has(Duty::Membership) => {
                answer = Answer::Refused(UPGRADE_IN_PROGRESS.to_owned());
            }
            Command::SetWatchdog(on) => self.segment.watchdog.set_stopped(!on),
            Command::OnAllMembers(what) => {
                let is_sent = failover::send_to_watchdog(
                    WatchdogCommand::Broadcast(what),
                    &self.children,
                    &self.upgrade,
                );
                if !is_sent {
                    base::log!(
                        Warning,
                        "could not forward the command to the other members: there is no watchdog process"
                    );
                }
                return self.handle(what.into(), by);
            }
            _ => return self.execute_setting_command(command),
        }
        Outcome::Answered(answer)
    }

    fn signal_session(&self, session: SessionId, terminates: bool) -> Answer {
        commands::signal_session(session, terminates, &self.segment, &self.children, &self.upgrade)
    }

    /// Executes a command that changes a setting, or that concerns a database.
    fn execute_setting_command(&mut self, command: Command) -> Outcome {
        if !self.upgrade.has(Duty::ChangeSettings) {
            return Outcome::Answered(Answer::Refused(UPGRADE_IN_PROGRESS.to_owned()));
        }
        if let Some(answer) = self.settings.refuse_pause_command(&command, &self.upgrade) {
            return Outcome::Answered(answer);
        }
        let answer = match command {
            Command::ChangeDatabase { change: DatabaseChange::Reconnect, .. } => Answer::Done,
            _ => match self.settings.change_of(&command, &self.config) {
                Ok(change) => self.change_setting(change, BY_OPERATOR, SystemTime::now()),
                Err(why) => Answer::Refused(why.to_owned()),
            },
        };
        match command {
            // Each worker wakes the supervisor when its older transactions have ended.
            Command::Pause => Outcome::Deferred(Wait::Drain, Some(DRAIN_TIMEOUT)),
            Command::ChangeDatabase { change: DatabaseChange::Kill | DatabaseChange::Reconnect, .. }
                if answer == Answer::Done =>
            {
                let request = Request::Operator(command);
                Outcome::Answered(commands::apply_to_all_programs(
                    request,
                    &self.config,
                    &self.children,
                    &self.upgrade,
                ))
            }
            _ => Outcome::Answered(answer),
        }
    }

    /// Executes the deferred commands and sends the answers that are due; called once per loop.
    pub(super) fn check_replies(&mut self) {
        for due in self.commands.take_due_promotions(&self.failover) {
            let outcome = self.promote(&due.command, due.is_checked, due.id.pid);
            self.commands.reply(due.id, outcome, None, &self.config, &mut self.children, &mut self.settings);
        }
        self.commands.send_due_answers(
            &self.config,
            &mut self.children,
            &self.upgrade,
            &self.work_dir,
            &self.failover,
            &mut self.settings,
        );
    }

    fn promote(&mut self, command: &Command, is_checked: bool, by: ProcessId) -> Outcome {
        let manager = self.failover.manager();
        let request =
            match commands::promotion_request(command, is_checked, &self.config, &self.segment, manager) {
                Ok(request) => request,
                Err(answer) => return Outcome::Answered(answer),
            };
        let is_unused = match request {
            cluster::failover::Request::Promote { node, .. } => self.segment.nodes.get(node).probe.diverged,
            _ => false,
        };
        match self.handle_failover_request(request, by) {
            // Sessions avoid a second primary until the check has seen it in its new role.
            Outcome::Answered(Answer::Done) if is_unused => commands::await_round(&self.children),
            outcome => outcome,
        }
    }

    /// Answers the requests that are waiting for `wait`.
    pub(super) fn end_wait(&mut self, wait: &Wait, answer: &Answer) {
        self.commands.end_wait(wait, answer, &self.config, &mut self.children, &mut self.settings);
    }
}
