//! Commands of REST clients for the supervisor. They state a goal, so a client may repeat them.

use std::sync::mpsc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::RestServer;
use crate::rest::ApiError;
use crate::service::online_recovery::{RecoveryEvent, attach_result};
use admin::ipc::message::Request;
use admin::ipc::pending_commands::CommandResult;
use admin::{AccessLevel, Actor, AdminError, Command, ReloadReport};

/// What became of a command.
pub(super) enum Performed {
    Completed,
    /// Its goal held already.
    Unchanged,
    /// Completed, with this warning.
    NotSaved(String),
    Accepted,
    Reloaded(ReloadReport),
}

/// Requester of a command.
pub(super) enum Requester {
    Client(oneshot::Sender<CommandResult>),
    /// An online recovery that needs its node attached.
    Recovery(mpsc::Sender<Result<(), String>>),
}

impl Requester {
    /// Sends the result to the requester, if it still waits.
    pub(super) fn send_result(self, result: CommandResult) {
        match self {
            Requester::Client(client) => {
                let _ = client.send(result);
            }
            Requester::Recovery(thread) => {
                drop(thread.send(attach_result(result)));
            }
        }
    }
}

impl RestServer {
    /// Executes a command and waits for the result.
    ///
    /// Returns `Accepted` if the command is not completed: a recovery is only started, and a pause applies before
    /// running transactions have ended.
    pub(super) async fn perform(&self, command: Command, actor: Actor) -> Result<Performed, ApiError> {
        if let Err(error) = self.check(&command).await {
            admin::audit(&actor, &command, &Err(error.clone()));
            return Err(error.into());
        }
        if let Command::Recover { node } = command {
            let failed = self.recovering.borrow_mut().begin(&self.context.borrow(), node, actor, ());
            return failed.map_or(Ok(Performed::Accepted), |((), error)| Err(error.into()));
        }
        let (sender, receiver) = oneshot::channel();
        self.send(Request::Goal, command, actor, Requester::Client(sender));
        let ended = || AdminError::NoReply("shutting down; the command may still be executed".to_owned());
        match receiver.await.unwrap_or_else(|_| Err(ended())) {
            Ok(None) => Ok(Performed::Completed),
            Ok(Some(report)) => Ok(Performed::Reloaded(report)),
            Err(warning @ AdminError::NotSaved(_)) => Ok(Performed::NotSaved(warning.to_string())),
            Err(AdminError::Unchanged | AdminError::AlreadyPrimary { .. }) => Ok(Performed::Unchanged),
            Err(AdminError::Draining) => Ok(Performed::Accepted),
            Err(error) => Err(error.into()),
        }
    }

    async fn check(&self, command: &Command) -> Result<(), AdminError> {
        admin::check_goal(
            command,
            &super::serve::admin_context(&self.context.borrow(), AccessLevel::Operator),
        )?;
        if let Command::Attach { node } = *command
            && let Err(cause) = self.check_running(node).await
        {
            return Err(AdminError::Refused(format!("could not attach node {node}: {cause}")));
        }
        Ok(())
    }

    fn send(&self, request: fn(Command) -> Request, command: Command, actor: Actor, requester: Requester) {
        let context = self.context.borrow();
        let mut commands = self.commands.borrow_mut();
        let failed =
            commands.send_as(request, &context.supervisor, actor, command, requester, Instant::now());
        if let Some((requester, error)) = failed {
            requester.send_result(Err(error));
        }
    }

    /// Processes the messages of the recovery thread.
    pub(super) fn process_recovery_events(&self) {
        loop {
            let event = self.recovering.borrow_mut().next_event(&self.context.borrow());
            match event {
                None => return,
                Some(RecoveryEvent::Attach(actor, command, answer)) => {
                    self.send(Request::Operator, command, actor, Requester::Recovery(answer));
                }
                // The client got its answer when the recovery started; the result is in the log.
                Some(RecoveryEvent::Finished((), _)) => {}
            }
        }
    }
}
