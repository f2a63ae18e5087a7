//! Lets `pg_backend_pid()`, `pg_cancel_backend()` and `pg_terminate_backend()` work with the process ID of a session.
//!
//! A session on shared connections has no server process of its own, so it gets a synthetic ID, from `FIRST_SESSION_PID` on. This
//! file handles a SELECT of nothing but one of these calls, also with `FROM pg_stat_activity WHERE pid = …`. The server still
//! runs the statement, so its description and its errors are the usual ones, and only the value in its row is replaced. The
//! *supervisor* below is the parent of the worker processes that serve the sessions.
//!
//! We never translate the ID of a session into that of its server process, because another session may be using that process
//! when the signal arrives. A signal takes three steps instead:
//!
//! 1. An internal query tells which roles the caller may signal.
//! 2. The supervisor finds the session, here or on another pgbalancer instance, compares its role, and has it cancelled or
//!    terminated.
//! 3. The server runs the call, and finds no such process. Its warning is dropped, and its result is changed to true.

use std::rc::Rc;

use super::Commands;
use super::supervisor::{CommandProgress, take_command_progress};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::state::ServerState;
use crate::session::halt::{Halt, WaitFor};
use crate::session::message_state::PendingSignal;
use crate::session::worker_state::FIRST_SESSION_PID;
use admin::{AdminError, Command, Signal, SignalError};
use base::wire::{backend, error_origin, sqlstate};
use routing::catalog::info_query;
use routing::route::InfoQuery;
use sql::{ParsedQuery, ProcessCall};

/// A call of `pg_cancel_backend()` or `pg_terminate_backend()` with the synthetic ID of a session.
pub(crate) struct SessionSignal {
    pid: i32,
    terminates: bool,
}

/// A change to a message in the result of one of the three functions.
pub(crate) enum ResultChange {
    /// The client gets a DataRow with this value instead.
    ReplaceValue(Box<[u8]>),
    /// The client does not get the message.
    Drop,
}

impl SessionSignal {
    /// Returns the signal that a statement sends, or `None` if it is not for a session. `bound` is the process ID from the Bind,
    /// if the statement has it as a parameter.
    pub(crate) fn of(query: &ParsedQuery, bound: Option<i32>) -> Option<SessionSignal> {
        let statement = query.single()?;
        let pid = bound.or(statement.signaled.pids.first().copied())?;
        let terminates = statement.process_call == Some(ProcessCall::Terminate);
        (pid >= FIRST_SESSION_PID).then_some(SessionSignal { pid, terminates })
    }

    /// Performs steps 1 and 2 from the top of this file. While a step is running, returns a `Halt`, which makes the client's
    /// message wait; this function is then called again for it, and continues. In the end, returns the process ID if a session
    /// has received the signal.
    pub(crate) fn deliver(self, ctx: &mut Ctx<'_>) -> Result<Option<i32>, Halt> {
        let SessionSignal { pid, terminates } = self;
        let progress = take_command_progress(ctx);
        let signal = &mut ctx.client.message_mut().rare.signal;
        let signal = signal.get_or_insert(PendingSignal { pid, terminates, is_delivered: None });
        let is_delivered = match (signal.is_delivered, progress) {
            // The message has waited for something else since, and must not send the signal a second time.
            (Some(is_delivered), _) => is_delivered,
            (_, CommandProgress::Finished(Ok(()))) => true,
            (_, CommandProgress::Finished(Err(AdminError::Signal(SignalError::NoSession)))) => false,
            (_, CommandProgress::Finished(Err(AdminError::Signal(SignalError::Denied)))) => {
                let (code, action) = if terminates {
                    (error_origin::TERMINATE_DENIED, "terminate process")
                } else {
                    (error_origin::CANCEL_DENIED, "cancel query")
                };
                return Err(Halt::reject(code, format!("permission denied to {action}")));
            }
            (_, CommandProgress::Finished(Err(error))) => {
                return Err(Halt::reject(
                    sqlstate::SYSTEM_ERROR,
                    format!("could not signal the session: {error}"),
                ));
            }
            (_, CommandProgress::Waiting) => return Err(WaitFor::Supervisor.into()),
            (_, CommandProgress::NotSent) => return Err(InfoQuery::SignalRights { terminates }.into()),
        };
        signal.is_delivered = Some(is_delivered);
        Ok(is_delivered.then_some(pid))
    }
}

impl Commands {
    /// Takes the result of step 1, and passes the signal to the supervisor, together with the roles whose sessions the caller may
    /// signal. If `are_exceptions` is true, the list has the roles that the caller may not signal instead.
    pub(crate) fn on_signal_rights(&mut self, ctx: &mut Ctx<'_>, state: &ServerState, result: &[u8]) {
        let key = Rc::clone(ctx.client.key());
        let Some(pending) = ctx.client.message_mut().rare.used_mut().and_then(|rare| rare.signal.as_mut())
        else {
            // The message was cancelled meanwhile.
            return;
        };
        match info_query::signal_rights(result) {
            Some((are_exceptions, mut roles)) => {
                // The supervisor knows sessions by the user name of their login. An authentication provider may have mapped
                // that name to a role with another name.
                let own_role = state.gucs().login_role();
                if roles.iter().any(|it| Some(it.as_str()) == own_role) {
                    roles.push(key.user.clone());
                }
                let signal =
                    Signal { pid: pending.pid, terminates: pending.terminates, roles, are_exceptions };
                self.send_permitted_command(ctx, Command::Signal(signal));
            }
            // The caller may not run the function at all. The server will report that when it gets the statement.
            None => pending.is_delivered = Some(false),
        }
    }
}

/// Called for a CommandComplete with this `tag`. `pg_stat_activity` has no row with a synthetic ID, so a call with
/// `FROM pg_stat_activity` returns no row although the signal was delivered. In that case, returns the value for the missing
/// row: true, in the format that the client expects.
pub(crate) fn missing_signal_result(core: &Core, tag: &[u8]) -> Option<u8> {
    let (effect, statement) = core.requests.running_statement()?;
    let is_missing = statement.process_call.is_some()
        && !statement.relations.is_empty()
        && effect.signaled_pid() >= Some(FIRST_SESSION_PID)
        && tag == b"SELECT 0\0";
    if !is_missing {
        return None;
    }
    let portals = core.state.prepared().portals();
    let is_binary = !core.requests.last_was_simple()
        && portals.names().filter_map(|name| portals.get(name)).any(|it| it.signals_in_binary());
    Some(if is_binary { 1 } else { b't' })
}

/// Returns how a server message must change if the running statement calls one of the three functions, or `None` if the client
/// gets it unchanged. `server_pid` is the ID of the process that has sent the message.
pub(crate) fn adapt_process_call(
    ctx: &Ctx<'_>,
    requests: &Requests,
    server_pid: i32,
    kind: u8,
    body: &[u8],
) -> Option<ResultChange> {
    let (effect, statement) = requests.running_statement()?;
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
        // The new value has the format of the old one, binary or text.
        (ProcessCall::OwnId, backend::DATA_ROW) if value()? == server_pid.to_be_bytes() => {
            own.to_be_bytes().to_vec()
        }
        (ProcessCall::OwnId, backend::DATA_ROW) if value()? == server_pid.to_string().as_bytes() => {
            own.to_string().into_bytes()
        }
        // Step 3: the server has returned false, with a warning that the ID is not that of a server process.
        (_, backend::DATA_ROW) if is_delivered => vec![if value()? == b"f" { b't' } else { 1 }],
        (_, backend::NOTICE_RESPONSE)
            if is_delivered && backend::error(body).ok()?.routine == Some(b"pg_signal_backend") =>
        {
            return Some(ResultChange::Drop);
        }
        _ => return None,
    };
    Some(ResultChange::ReplaceValue(value.into()))
}
