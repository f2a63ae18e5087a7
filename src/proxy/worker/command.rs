//! Commands: passes those of sessions to the supervisor, and cancels or terminates sessions on request.

use std::sync::Arc;
use std::time::Instant;

use super::Worker;
use crate::pool::Holder;
use crate::session::{CancelTarget, Client, Ctx, Session, SessionEvent};
use admin::ipc::cluster_request::ConsoleRound;
use admin::ipc::message::{Answer, RequestId};
use admin::{Actor, AdminError, Command};
use base::types::SessionSlot;
use base::wire::error_origin::{self, ErrorCode};

/// Session that sent a command.
pub(super) struct CommandRequester {
    /// Slot of the session.
    pub(super) client: SessionSlot,
    /// Number of the session.
    pub(super) session: u64,
    /// Number of the command.
    pub(super) number: u64,
}

impl Worker {
    pub(super) fn command(&mut self, requester: CommandRequester, actor: Actor, command: Command) {
        let now = self.sessions.shared.now;
        let failed = self.commands.send(&self.context.supervisor, actor, command, requester, now);
        if let Some((requester, error)) = failed {
            self.command_done(requester, Err(error));
        }
    }

    /// Passes a command of the console to further clusters, in a thread.
    pub(super) fn ask_clusters(&self, client: SessionSlot, session: u64, round: &Arc<ConsoleRound>) {
        let resume = self.resumptions.callback(client, session);
        let running = Arc::clone(round);
        let started = std::thread::Builder::new().spawn(move || {
            running.run();
            resume();
        });
        if let Err(error) = started {
            round.fail(&error);
            self.resumptions.callback(client, session)();
        }
    }

    /// Processes the supervisor's answer to a command.
    pub(super) fn on_supervisor_answer(&mut self, id: RequestId, answer: Answer) {
        if let Some((requester, result)) = self.commands.on_answer(id, answer) {
            self.command_done(requester, result.map(drop));
        }
    }

    pub(super) fn tick_commands(&mut self, now: Instant) {
        for (requester, error) in self.commands.take_expired(now) {
            self.command_done(requester, Err(error));
        }
    }

    fn command_done(&mut self, requester: CommandRequester, result: Result<(), AdminError>) {
        let CommandRequester { client, session, number } = requester;
        self.with_same_session(client, session, |session, ctx| {
            session.on_event(ctx, SessionEvent::CommandDone(number, result))
        });
    }

    /// Cancels the running statements of a session.
    pub(super) fn cancel_session(&mut self, place: SessionSlot, number: u64) {
        self.cancel_statements(place, number, Session::cancel_for_operator);
    }

    /// Ends a session for an operator.
    pub(super) fn terminate_session(&mut self, place: SessionSlot, number: u64) {
        self.end_session(
            place,
            number,
            error_origin::TERMINATED_BY_ADMINISTRATOR,
            "terminating connection due to administrator command",
        );
    }

    /// Ends a session and cancels its statements, as servers would notice the lost client only much later.
    pub(super) fn end_session(
        &mut self,
        place: SessionSlot,
        number: u64,
        code: ErrorCode<'_>,
        message: &str,
    ) {
        self.cancel_statements(place, number, |session, ctx| session.cancel_before_end(ctx));
        self.with_same_session(place, number, |_, ctx| ctx.fatal(code, message));
    }

    /// Ends all sessions in a database.
    pub(super) fn end_database_sessions(&mut self, database: &str) {
        self.terminate_matching(|client| client.is_in_database(database));
    }

    /// Ends all sessions and logins of a user, and closes its server connections.
    pub(super) fn end_user_sessions(&mut self, user: &str) {
        self.terminate_matching(|client| client.has_user(user));
        self.sessions.pool.forget_user(&mut self.net, user);
    }

    fn terminate_matching(&mut self, is_match: impl Fn(&Client) -> bool) {
        let sessions = &self.sessions;
        let slots = sessions.find_slots(is_match);
        let numbered: Vec<_> =
            slots.into_iter().filter_map(|slot| Some((slot, sessions.number(slot)?))).collect();
        for (slot, number) in numbered {
            self.terminate_session(slot, number);
        }
    }

    /// Completes a pg_cancel_backend() with the process ID that a client of this worker knows as its own: the
    /// function has signalled only that process, and the session may run a statement on another node.
    pub(super) fn cancel_on_other_nodes(&mut self, pid: i32) {
        let pool = &self.sessions.pool;
        // Without the process, the server has not checked the caller's privileges.
        let Some((_, backend)) = pool.slots().find(|(_, backend)| backend.pid == pid) else { return };
        let user = backend.holder;
        let is_on_primary = Some(backend.node) == self.sessions.shared.cluster.primary;
        let slots = match user {
            // `pg_backend_pid()` gives such a session this ID, even if its login has reported another one.
            Some(Holder::Session(slot)) if is_on_primary && !pool.settings().shares(&backend.key) => {
                vec![slot]
            }
            _ => self.sessions.find_slots(|client| client.has_process_id(pid)),
        };
        // With pool_mode, another session may use the process now, and was meant.
        for slot in slots.into_iter().filter(|slot| user.is_none_or(|user| user == Holder::Session(*slot))) {
            let mut targets = Vec::new();
            self.with_session(slot, |session, ctx| targets = session.cancel_targets(ctx));
            targets.retain(|target| target.pid != pid);
            self.sessions.cancel(&mut self.net, targets, None);
        }
    }

    /// Sends cancel requests to the servers that `find` returns.
    fn cancel_statements(
        &mut self,
        place: SessionSlot,
        number: u64,
        find: impl FnOnce(&mut Session, &mut Ctx<'_>) -> Vec<CancelTarget>,
    ) {
        let mut targets = Vec::new();
        self.with_same_session(place, number, |session, ctx| targets = find(session, ctx));
        self.sessions.cancel(&mut self.net, targets, None);
    }

    /// Calls `step` with the session, unless its slot has been reused.
    fn with_same_session(
        &mut self,
        place: SessionSlot,
        number: u64,
        step: impl FnOnce(&mut Session, &mut Ctx<'_>),
    ) {
        self.with_session(place, |session, ctx| {
            if ctx.client.has_number(number) {
                step(session, ctx);
            }
        });
    }
}
