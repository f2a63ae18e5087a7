//! PGPOOL commands that the supervisor executes (`PGPOOL CANCEL`, `PGPOOL PAUSE` …), and their permissions.
//!
//! The message with the command stays at the head of the input until the supervisor has answered.

use super::{Caller, Commands, send_warning};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::message_state::PendingCommand;
use crate::session::worker_state::WorkerTask;
use admin::console::ConsoleResult;
use admin::{Actor, AdminError, Command};

/// Progress of a command for the supervisor.
pub(crate) enum CommandProgress {
    NotSent,
    /// The supervisor has not answered yet.
    Waiting,
    Finished(Result<(), AdminError>),
}

impl Commands {
    /// Has the supervisor execute a command.
    pub(super) fn run_supervisor_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<ConsoleResult, WaitFor> {
        match take_command_progress(ctx) {
            CommandProgress::Finished(Err(warning @ AdminError::NotSaved(_))) => {
                send_warning(ctx, &warning.to_string());
                Ok(ConsoleResult::CommandComplete(command.tag()))
            }
            CommandProgress::Finished(result) => {
                if *command == Command::Pause {
                    self.own_pause = ctx.shared.segment.pause.number();
                }
                Ok(result.map(|()| command.tag()).into())
            }
            CommandProgress::NotSent => match self.send_supervisor_command(ctx, caller, command) {
                Ok(()) => Err(WaitFor::Supervisor),
                Err(error) => Ok(Err::<&str, _>(error).into()),
            },
            CommandProgress::Waiting => Err(WaitFor::Supervisor),
        }
    }

    /// True if the command ends the pause of this session. That needs no server: all of them may be down.
    pub(super) fn ends_own_pause(&self, ctx: &Ctx<'_>, command: &Command) -> bool {
        *command == Command::Resume
            && self.own_pause.is_some()
            && self.own_pause == ctx.shared.segment.pause.number()
    }

    /// Sends a command to the supervisor, if the client may run it.
    pub(crate) fn send_supervisor_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<(), AdminError> {
        if !self.ends_own_pause(ctx, command)
            && let Err(error) = caller.check_command_permission(ctx, command)
        {
            admin::audit(&actor(ctx), command, &Err(error.clone()));
            return Err(error);
        }
        self.send_permitted_command(ctx, command.clone());
        Ok(())
    }

    /// Sends a command without a check of the user's rights.
    pub(crate) fn send_permitted_command(&mut self, ctx: &mut Ctx<'_>, command: Command) {
        let actor = actor(ctx);
        self.last_command += 1;
        let number = self.last_command;
        ctx.client.message_mut().rare.command = Some(PendingCommand { number, result: None });
        ctx.shared.tasks.push(WorkerTask::Command {
            client: ctx.client.slot(),
            session: ctx.client.number(),
            number,
            actor,
            command,
        });
    }
}

/// Returns the progress of the command at the head of the input; its result is returned once.
pub(crate) fn take_command_progress(ctx: &mut Ctx<'_>) -> CommandProgress {
    let command = &mut ctx.client.message_mut().rare.command;
    match command.take() {
        None => CommandProgress::NotSent,
        Some(PendingCommand { result: Some(result), .. }) => CommandProgress::Finished(result),
        Some(pending) => {
            *command = Some(pending);
            CommandProgress::Waiting
        }
    }
}

/// Handles the supervisor's answer to a command, unless its message was cancelled meanwhile.
pub(crate) fn on_command_done(ctx: &mut Ctx<'_>, number: u64, result: Result<(), AdminError>) {
    if let Some(rare) = ctx.client.message_mut().rare.used_mut()
        && let Some(pending) = &mut rare.command
        && pending.number == number
    {
        pending.result = Some(result);
        ctx.client.wake();
    }
}

impl Caller {
    /// Checks the client's permission to run a command.
    /// Superusers may run every command, others only those on their own sessions, if they may call
    /// `pg_cancel_backend()` or `pg_terminate_backend()`.
    fn check_command_permission(&self, ctx: &Ctx<'_>, command: &Command) -> Result<(), AdminError> {
        let context = self.admin_context(ctx);
        admin::check(command, &context)?;
        if matches!(command, Command::Pause) && self.in_transaction {
            return Err(AdminError::PauseInTransaction);
        }
        if context.is_privileged() {
            return Ok(());
        }
        if !self.signals_own_session(ctx, command) {
            return Err(AdminError::NotPermitted);
        }
        if !self.may_signal {
            return Err(AdminError::Refused(
                "permission denied for the function that signals sessions".to_owned(),
            ));
        }
        Ok(())
    }

    /// True if the command cancels or terminates a session whose rights the client has.
    pub(super) fn signals_own_session(&self, ctx: &Ctx<'_>, command: &Command) -> bool {
        let (Command::CancelSession { session } | Command::TerminateSession { session }) = command else {
            return false;
        };
        let context = self.admin_context(ctx);
        admin::find_session(context.segment, *session)
            .is_some_and(|(_, row)| context.has_rights_of(row.user.as_str()))
    }
}

fn actor(ctx: &Ctx<'_>) -> Actor {
    Actor { interface: "SQL", user: ctx.client.user().to_owned(), from: ctx.client.client_address() }
}
