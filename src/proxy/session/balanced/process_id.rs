//! Lets `pg_backend_pid()`, `pg_cancel_backend()` and `pg_terminate_backend()` work with the ID of a session.
//!
//! This concerns a SELECT of nothing but the call, also with `FROM pg_stat_activity WHERE pid = …`.
//! The server still runs it, so its description and its errors are the usual
//! ones, and only the value in its row is replaced. A signal never goes to a server process by its real ID, because another
//! session may have that by then. Instead:
//!
//! 1. The server tells which roles the caller may signal.
//! 2. The supervisor finds the session, here or on another member, compares its role, and has it cancelled or terminated.
//! 3. The server runs the call, and finds no such process. Its warning is dropped, and its result becomes true.

use std::rc::Rc;

use super::Balanced;
use super::responses::ResponseAction;
use crate::session::client::Ctx;
use crate::session::commands::{CommandProgress, take_command_progress};
use crate::session::halt::{Halt, WaitFor};
use crate::session::message_state::PendingSignal;
use crate::session::worker_state::FIRST_SESSION_PID;
use admin::{AdminError, Command, Signal};
use base::wire::backend::{self, TxStatus};
use base::wire::sqlstate;
use routing::catalog::info_query;
use routing::route::InfoQuery;
use sql::{ParsedQuery, ProcessCall};

impl Balanced {
    /// Sends the signal of a statement if it is for a session. `bound`: the value of its parameter. Safe to repeat.
    ///
    /// Returns the ID of the session that has received it, or else `bound` if that is the ID of a server process.
    #[cold]
    pub(super) fn signal_session(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        bound: Option<i32>,
    ) -> Result<Option<i32>, Halt> {
        let Some(statement) = query.single() else { return Ok(bound) };
        let pid = bound.or(statement.signaled.pids.first().copied());
        let Some(pid) = pid.filter(|pid| *pid >= FIRST_SESSION_PID) else { return Ok(bound) };
        let terminates = statement.process_call == Some(ProcessCall::Terminate);
        self.drain(ctx)?;
        if self.core.state.status() == TxStatus::Failed {
            return Ok(None);
        }
        self.admit_statement(ctx, query, text, false)?;
        let progress = take_command_progress(ctx);
        let signal = &mut ctx.client.message_mut().rare.signal;
        let signal = signal.get_or_insert(PendingSignal { pid, terminates, is_delivered: None });
        let is_delivered = match (signal.is_delivered, progress) {
            (Some(is_delivered), _) => is_delivered,
            (_, CommandProgress::Finished(Ok(()))) => true,
            (_, CommandProgress::Finished(Err(AdminError::Refused(why)))) if why == Signal::NO_SESSION => {
                false
            }
            (_, CommandProgress::Finished(Err(AdminError::Refused(why)))) if why == Signal::DENIED => {
                let action = if terminates { "terminate process" } else { "cancel query" };
                return Err(Halt::reject(
                    sqlstate::INSUFFICIENT_PRIVILEGE,
                    format!("permission denied to {action}"),
                ));
            }
            (_, CommandProgress::Finished(Err(error))) => {
                return Err(Halt::reject(
                    sqlstate::SYSTEM_ERROR,
                    format!("could not signal the session: {error}"),
                ));
            }
            (_, CommandProgress::Waiting) => return Err(WaitFor::Supervisor.into()),
            _ => return Err(InfoQuery::SignalRights { terminates }.into()),
        };
        signal.is_delivered = Some(is_delivered);
        Ok(is_delivered.then_some(pid))
    }

    /// Takes the answer to `InfoQuery::SignalRights`.
    pub(super) fn on_signal_rights(&mut self, ctx: &mut Ctx<'_>, answer: &[u8]) {
        let key = Rc::clone(ctx.client.key());
        let Some(pending) = ctx.client.message_mut().rare.used_mut().and_then(|rare| rare.signal.as_mut())
        else {
            // The message was cancelled meanwhile.
            return;
        };
        match info_query::signal_rights(answer) {
            Some((are_exceptions, mut roles)) => {
                // Sessions have the names of their logins, which a provider may map to other roles.
                let own_role = self.core.state.gucs().login_role();
                if roles.iter().any(|it| Some(it.as_str()) == own_role) {
                    roles.push(key.user.clone());
                }
                let signal =
                    Signal { pid: pending.pid, terminates: pending.terminates, roles, are_exceptions };
                self.commands.send_permitted_command(ctx, Command::Signal(signal));
            }
            // The server refuses the call itself.
            None => pending.is_delivered = Some(false),
        }
    }

    /// Returns the value true if a signal was delivered, but `pg_stat_activity` has had no row for it. `tag`: the
    /// statement's tag.
    pub(super) fn missing_signal_result(&self, tag: &[u8]) -> Option<u8> {
        let (effect, _) = self
            .core
            .requests
            .running_statement()
            .filter(|(_, it)| it.process_call.is_some() && !it.relations.is_empty())?;
        let portals = self.core.state.prepared().portals();
        let is_binary = !self.core.requests.last_was_simple()
            && portals.names().filter_map(|name| portals.get(name)).any(|it| it.signals_in_binary());
        (effect.signaled_pid() >= Some(FIRST_SESSION_PID) && tag == b"SELECT 0\0").then_some(if is_binary {
            1
        } else {
            b't'
        })
    }

    /// Decides about a message in the result of one of these calls. `server_pid`: the process that sends it.
    pub(super) fn adapt_process_call(
        &self,
        ctx: &Ctx<'_>,
        server_pid: i32,
        kind: u8,
        body: &[u8],
    ) -> Option<ResponseAction> {
        let (effect, statement) = self.core.requests.running_statement()?;
        let own = ctx.client.process_id();
        let is_delivered = effect.signaled_pid() >= Some(FIRST_SESSION_PID);
        let value = || *backend::data_row(body).ok()?.first()?;
        let value = match (statement.process_call?, kind) {
            // With `pool_mode = session` and a pool size, the login has no server process yet, so it reports a synthetic ID.
            // But the session keeps the process that answers here, and tools look its ID up in `pg_locks` and elsewhere.
            (ProcessCall::OwnId, backend::DATA_ROW)
                if own < FIRST_SESSION_PID || !ctx.config.shares_connections() =>
            {
                return None;
            }
            (ProcessCall::OwnId, backend::DATA_ROW) if value()? == server_pid.to_be_bytes() => {
                own.to_be_bytes().to_vec()
            }
            (ProcessCall::OwnId, backend::DATA_ROW) if value()? == server_pid.to_string().as_bytes() => {
                own.to_string().into_bytes()
            }
            (_, backend::DATA_ROW) if is_delivered => vec![if value()? == b"f" { b't' } else { 1 }],
            (_, backend::NOTICE_RESPONSE)
                if is_delivered && backend::error(body).ok()?.routine == Some(b"pg_signal_backend") =>
            {
                return Some(ResponseAction::Drop);
            }
            _ => return None,
        };
        Some(ResponseAction::ReplaceValue(value.into()))
    }
}
