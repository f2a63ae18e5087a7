//! Decides where a request of a client is executed: on this member, on the others, or on all.

use crate::supervisor::children::Children;
use crate::supervisor::upgrade::{Duty, UPGRADE_IN_PROGRESS, Upgrade};
use admin::ipc::message::{Answer, Request};
use admin::ipc::service_command::ChannelCommand;
use admin::operator::Change;
use admin::{Command, SignalError};
use cluster::failover;
use state::config::Config;
use state::shm::Segment;

/// Where a request is executed.
pub(in crate::supervisor) enum Scope {
    /// Nothing is left to do but to send this answer.
    Settled(Answer),
    ThisMember(Request),
    /// The command is for a session that this member does not have.
    OtherMembers(Command),
    /// The other members must follow if the command succeeds here.
    AllMembers(Command),
}

/// Returns the scope of a request of a process that has clients. A cancel request for a foreign session is passed on at once.
pub(in crate::supervisor) fn find_scope(
    request: Request,
    config: &Config,
    segment: &Segment,
    children: &Children,
    upgrade: &Upgrade,
) -> Scope {
    match request {
        // An operator means the service, which the new program has taken over.
        Request::Operator(
            Command::Reload
            | Command::RotateLog
            | Command::Stop(_)
            | Command::OnAllMembers(_)
            | Command::TerminateUser { .. },
        ) if !upgrade.has(Duty::ServiceCommands) => {
            Scope::Settled(Answer::Refused(UPGRADE_IN_PROGRESS.to_owned()))
        }
        _ if !segment.peers.has_channel() => Scope::ThisMember(request),
        Request::Cancel { worker: None, pid, ref key, ticket } => {
            let is_taken = children.send_to_process(ChannelCommand::Cancel { pid, key: key.clone(), ticket });
            if is_taken { Scope::Settled(Answer::Done) } else { Scope::ThisMember(request) }
        }
        Request::Operator(command) if is_for_foreign_session(&command, config, segment) => {
            Scope::OtherMembers(command)
        }
        Request::Operator(command) if is_shared(&command, config) => Scope::AllMembers(command),
        _ => Scope::ThisMember(request),
    }
}

fn is_shared(command: &Command, config: &Config) -> bool {
    Change::of(command, config, 0).is_some()
        || matches!(
            command,
            Command::ChangeDatabase { .. } | Command::InvalidateCache | Command::TerminateUser { .. }
        )
}

fn is_for_foreign_session(command: &Command, config: &Config, segment: &Segment) -> bool {
    match command {
        Command::CancelSession { session } | Command::TerminateSession { session } => {
            admin::find_session(segment, *session).is_none()
        }
        Command::Signal(signal) => signal.target(segment, config) == Err(SignalError::NoSession),
        _ => false,
    }
}

/// Returns the input of the failover manager, if that executes the command.
pub(in crate::supervisor) fn failover_request(command: &Command) -> Option<failover::Request> {
    Some(match *command {
        Command::Attach { node } => failover::Request::Attach { node },
        Command::Detach { node, gracefully } => failover::Request::Detach { node, gracefully },
        Command::ForceDetach { node } => failover::Request::ForceDetach { node },
        _ => return None,
    })
}
