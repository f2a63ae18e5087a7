//! Executes the commands of operators, and decides which of them the other members must follow.

use super::event_loop::Supervisor;
use super::replies::Outcome;
use super::upgrade::{ServiceOwner, UPGRADE_IN_PROGRESS};
use admin::ipc::message::{Answer, Request, WorkerCommand};
use admin::ipc::service_command::{ChannelCommand, WatchdogCommand};
use admin::operator::{Change, Setting};
use admin::{Command, DatabaseChange, SessionId, SignalError, StopMode};
use base::sys::clock;
use base::sys::process::ProcessId;
use base::types::exit;
use cluster::failover;
use state::shm::UpgradeStage;

impl Supervisor {
    /// Handles a request of a process that has clients. Also returns the command that the other members must follow.
    pub(super) fn handle_for_client(
        &mut self,
        request: Request,
        by: ProcessId,
    ) -> (Outcome, Option<Command>) {
        let done = Outcome::Answered(Answer::Done);
        match request {
            // An operator means the service, which the new program has taken over.
            Request::Operator(
                Command::Reload
                | Command::RotateLog
                | Command::Stop(_)
                | Command::OnAllMembers(_)
                | Command::TerminateUser { .. },
            ) if self.service_owner == ServiceOwner::New => {
                (Outcome::Answered(Answer::Refused(UPGRADE_IN_PROGRESS.to_owned())), None)
            }
            _ if !self.segment.peers.has_channel() => (self.handle(request, by), None),
            Request::Cancel { worker: None, pid, ref key, ticket }
                if self.send_to_process(ChannelCommand::Cancel { pid, key: key.clone(), ticket }) =>
            {
                (done, None)
            }
            Request::Operator(command) if self.is_for_foreign_session(&command) => (done, Some(command)),
            Request::Operator(command) => {
                let is_shared = Change::of(&command, &self.config, 0).is_some()
                    || matches!(
                        command,
                        Command::ChangeDatabase { .. }
                            | Command::InvalidateCache
                            | Command::TerminateUser { .. }
                    );
                (self.execute(command.clone(), by), is_shared.then_some(command))
            }
            _ => (self.handle(request, by), None),
        }
    }

    fn is_for_foreign_session(&self, command: &Command) -> bool {
        match command {
            Command::CancelSession { session } | Command::TerminateSession { session } => {
                admin::find_session(&self.segment, *session).is_none()
            }
            Command::Signal(signal) => {
                signal.target(&self.segment, &self.config) == Err(SignalError::NoSession)
            }
            _ => false,
        }
    }

    /// Executes a command on this member.
    pub(super) fn execute(&mut self, command: Command, by: ProcessId) -> Outcome {
        if let Some(request) = failover_request(&command) {
            return self.handle_failover_request(request, by);
        }
        let mut answer = Answer::Done;
        match command {
            Command::Promote { .. } | Command::AcceptLoss { .. } => return self.await_roles(command),
            Command::Reload => answer = self.reload(),
            Command::RotateLog => answer = self.rotate_log(),
            Command::InvalidateCache => self.segment.cache.invalidate(),
            // The cluster will be restarted, and an idle session must not delay that forever.
            Command::Stop(StopMode::Smart) if self.config.is_further_cluster() => self.start_draining(),
            Command::Stop(mode) => self.stop(mode, exit::OK),
            Command::CancelSession { session } => answer = self.signal_session(session, false),
            Command::TerminateSession { session } => answer = self.signal_session(session, true),
            Command::TerminateUser { user } => answer = self.terminate_user(&user),
            Command::Signal(signal) => {
                answer = match signal.target(&self.segment, &self.config) {
                    Ok(session) => self.signal_session(session, signal.terminates),
                    Err(error) => Answer::NotSignaled(error),
                }
            }
            Command::ResetAdaptive => answer = self.reset_adaptive_state(),
            // The program from before the upgrade is still the member.
            Command::SetWatchdog(_) if self.segment.lease.upgrade_stage() == UpgradeStage::Waiting => {
                answer = Answer::Refused(UPGRADE_IN_PROGRESS.to_owned());
            }
            Command::SetWatchdog(on) => self.segment.watchdog.set_stopped(!on),
            Command::OnAllMembers(what) => {
                if !self.send_to_watchdog(WatchdogCommand::Broadcast(what)) {
                    base::log!(
                        Warning,
                        "could not forward the command to the other members: there is no watchdog process"
                    );
                }
                return self.handle(what.into(), by);
            }
            // The other commands change settings. A new program that is starting has read those already.
            _ if self.service_owner != ServiceOwner::Current || self.successor.is_some() => {
                answer = Answer::Refused(UPGRADE_IN_PROGRESS.to_owned());
            }
            Command::Pause => return self.pause(),
            Command::Resume => answer = self.resume(),
            Command::ChangeDatabase {
                change: change @ (DatabaseChange::Kill | DatabaseChange::Reconnect),
                ..
            } => {
                if change == DatabaseChange::Kill {
                    answer = self.execute_change(&command);
                }
                if answer == Answer::Done {
                    answer = self.apply_to_all_programs(Request::Operator(command));
                }
            }
            _ => answer = self.execute_change(&command),
        }
        Outcome::Answered(answer)
    }

    /// Changes the setting of a command.
    pub(super) fn execute_change(&mut self, command: &Command) -> Answer {
        match Change::of(command, &self.config, clock::unix_seconds()) {
            Some(Change { setting: rule @ Setting::Rule(_), value: None }) if !self.is_set(&rule) => {
                Answer::Refused("there is no such rule, or the statement is not blocked".to_owned())
            }
            Some(change) => self.change_setting(change, "requested by an operator"),
            None => Answer::Refused("not supported by the main process".to_owned()),
        }
    }

    /// Ends the sessions of a user, also in the programs before an upgrade.
    fn terminate_user(&mut self, user: &str) -> Answer {
        // This comes first: a client that a worker admits after the command must not find its old login.
        self.segment.logins.revoke(user, clock::monotonic_micros());
        self.apply_to_all_programs(Request::Operator(Command::TerminateUser { user: user.to_owned() }))
    }

    /// Sends a command for a session to its worker, or to the program before an upgrade that has the session.
    fn signal_session(&self, session: SessionId, terminates: bool) -> Answer {
        let SessionId { place, number, .. } = session;
        let (for_worker, for_predecessor) = if terminates {
            (WorkerCommand::TerminateSession { place, number }, Command::TerminateSession { session })
        } else {
            (WorkerCommand::CancelSession { place, number }, Command::CancelSession { session })
        };
        match admin::find_session(&self.segment, session) {
            Some((worker, _)) if worker < self.segment.sizes().workers => {
                self.send_to_worker(worker, for_worker)
            }
            Some(_) => self.forward_to_predecessor(Request::Operator(for_predecessor)),
            None => Answer::UnknownSession(session),
        }
    }
}

/// Returns the input of the failover manager, if that executes the command.
fn failover_request(command: &Command) -> Option<failover::Request> {
    Some(match *command {
        Command::Attach { node } => failover::Request::Attach { node },
        Command::Detach { node, gracefully } => failover::Request::Detach { node, gracefully },
        Command::ForceDetach { node } => failover::Request::ForceDetach { node },
        _ => return None,
    })
}
