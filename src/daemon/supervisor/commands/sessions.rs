//! Passes commands to the workers that have the sessions, in this program and in those from before an upgrade.

use crate::supervisor::children::Children;
use crate::supervisor::upgrade::Upgrade;
use admin::ipc::message::{Answer, Request, WorkerCommand};
use admin::ipc::service_command::{CatalogCommand, CheckCommand, HealthCommand};
use admin::{Command, DatabaseChange, SessionId};
use base::sys::clock;
use state::config::Config;
use state::shm::Segment;

/// Executes a request that concerns all sessions, also those of the programs before an upgrade.
pub(in crate::supervisor) fn apply_to_all_programs(
    request: Request,
    config: &Config,
    children: &Children,
    upgrade: &Upgrade,
) -> Answer {
    children.send_to_workers(&match request.clone() {
        Request::CloseIdle(filter) => {
            // Shared connections need the schema cache, and a full server might not admit its check again.
            if filter.ignores_idle_time() || !config.shares_connections() {
                children.send_to_process(CatalogCommand::CloseIdle(filter.clone()));
            }
            children.send_to_replication_check(CheckCommand::CloseIdle(filter.clone()));
            // On a full server, the kept connection is the only way to check it.
            if filter.ignores_idle_time() {
                children.send_to_process(HealthCommand::CloseIdle(filter.clone()));
            }
            WorkerCommand::CloseIdle(filter)
        }
        Request::CancelOnOtherNodes(pid) => WorkerCommand::CancelOnOtherNodes(pid),
        Request::DatabaseDropped(database)
        | Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Kill }) => {
            WorkerCommand::EndDatabaseSessions(database)
        }
        Request::Operator(Command::TerminateUser { user }) => WorkerCommand::EndUserSessions(user),
        Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Reconnect }) => {
            WorkerCommand::ReplaceServers((!database.is_empty()).then_some(database))
        }
        _ => return Answer::Refused("the request concerns only one program".to_owned()),
    });
    upgrade.share_with_predecessor(request)
}

/// Ends the sessions of a user, also in the programs before an upgrade.
pub(in crate::supervisor) fn terminate_user(
    user: String,
    config: &Config,
    segment: &Segment,
    children: &Children,
    upgrade: &Upgrade,
) -> Answer {
    // This comes first: a client that a worker admits after the command must not find its old login.
    segment.logins.revoke(&user, clock::monotonic_micros());
    apply_to_all_programs(Request::Operator(Command::TerminateUser { user }), config, children, upgrade)
}

/// Sends a command for a session to its worker, or to the program before an upgrade that has the session.
pub(in crate::supervisor) fn signal_session(
    session: SessionId,
    terminates: bool,
    segment: &Segment,
    children: &Children,
    upgrade: &Upgrade,
) -> Answer {
    let SessionId { place, number, .. } = session;
    let (for_worker, for_predecessor) = if terminates {
        (WorkerCommand::TerminateSession { place, number }, Command::TerminateSession { session })
    } else {
        (WorkerCommand::CancelSession { place, number }, Command::CancelSession { session })
    };
    match admin::find_session(segment, session) {
        Some((worker, _)) if worker < segment.sizes().workers => children.send_to_worker(worker, for_worker),
        Some(_) => upgrade.forward_to_predecessor(Request::Operator(for_predecessor)),
        None => Answer::UnknownSession(session),
    }
}
