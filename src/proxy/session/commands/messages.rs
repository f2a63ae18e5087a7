//! Answers the protocol messages for console commands, such as `SHOW POOL_NODES`, in a session that also runs ordinary SQL. A
//! *console command* is a statement that pgbalancer answers itself.
//!
//! No server sees these messages. In the extended protocol, a command is a prepared statement or a portal of the session like any
//! other, so it shares their names, and pgbalancer imitates the responses of a server. Each handler first waits until the servers
//! have answered the earlier requests, because its own answer would otherwise overtake theirs. It waits by returning a `Halt`
//! (`drain_all`), and is then called again for the same message.
//!
//! A handler that returns a `Step` gets the `length` of its message, and returns it as the number of consumed bytes.

use std::rc::Rc;

use super::{Caller, Commands, send_console_result};
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE};
use crate::session::core::Core;
use crate::session::halt::{ErrorReply, Halt, Step};
use crate::session::node_choice::NodeChooser;
use crate::session::prepared::{ConsolePortal, Imitation, Portal, PrepareSource, Prepared};
use crate::session::transaction::fail_transaction;
use admin::console::{self, ConsoleCommand, ConsoleResult};
use base::wire::frontend::{self, Bind, Execute, Parse};
use base::wire::{backend, error_origin, frame, sqlstate};

impl Commands {
    /// Runs a command that has come as a simple query, and sends its result. An error fails the open transaction, as that of
    /// any other statement does. The caller has waited for the earlier requests.
    #[inline(never)]
    pub(crate) fn answer_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        command: &ConsoleCommand,
        text: &[u8],
    ) -> Result<(), Halt> {
        let answer = self.run_console_command(ctx, core, chooser, command)?;
        if matches!(answer, ConsoleResult::Error { .. }) {
            fail_transaction(ctx, core);
        }
        send_console_result(ctx, text, &answer, core.state.status());
        Ok(())
    }

    /// Handles an Execute of a portal with a command. The first Execute runs the command. The portal keeps the rows, because a
    /// client with a row limit fetches them with several Execute messages.
    pub(crate) fn execute_portal(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        execute: &Execute<'_>,
        length: usize,
    ) -> Step {
        core.drain_all(ctx)?;
        let name = execute.portal;
        let mut out = Vec::new();
        if let Some(command) =
            core.state.prepared_mut().console_portal(name).and_then(|it| it.command_to_run())
        {
            let answer = self.run_console_command(ctx, core, chooser, &command)?;
            if let Some(statement) = core.state.prepared().portals().get(name).and_then(|it| it.prepared()) {
                ctx.log_statement(statement.text());
            }
            match answer {
                ConsoleResult::Error { message, detail } => {
                    let error =
                        ErrorReply::with_detail(sqlstate::INTERNAL_ERROR, &message, detail.as_deref());
                    return Err(error.into());
                }
                ConsoleResult::CommandComplete(tag) => backend::put_command_complete(&mut out, tag),
                ConsoleResult::Table { rows, .. } => {
                    if let Some(portal) = core.state.prepared_mut().console_portal(name) {
                        portal.keep_rows(ctx.client, rows);
                    }
                }
            }
        }
        if let Some(portal) = core.state.prepared_mut().console_portal(name) {
            portal.put_rows(execute.max_rows, &mut out);
        }
        ctx.send(&out);
        Ok(length)
    }
}

/// Handles a Parse whose text is a command. The session gets a prepared statement with an empty query, which carries the
/// command.
pub(crate) fn parse_command(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    parse: &Parse<'_>,
    command: ConsoleCommand,
    length: usize,
) -> Step {
    core.drain_all(ctx)?;

    let query = ctx.shared.parsed_queries.get(b"");
    let source = PrepareSource::Message(backend::NO_PARAMETERS.into());
    let placeholder = core.state.new_prepared(ctx, &core.requests, parse.name, query, Rc::default(), source);
    let prepared =
        placeholder.for_console(parse.text, command, ctx.client.charge(size_of::<Prepared>() + 3 * length));
    Imitation::new(ctx, core).define(prepared)?.send();
    Ok(length)
}

/// Handles the Bind at the start of `input`, whose prepared statement carries a command. As in PostgreSQL's
/// `exec_bind_message`, the number of parameters must fit, and a named portal must not exist yet.
pub(crate) fn bind_command(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    portal: &[u8],
    prepared: &Rc<Prepared>,
    command: Rc<ConsoleCommand>,
    length: usize,
    input: &[u8],
) -> Step {
    if length > MAX_SHORT_MESSAGE {
        return Err(Halt::violation("Bind message for a console command is too long"));
    }
    let whole = input.get(..length).ok_or(Halt::Incomplete)?;
    core.drain_all(ctx)?;
    let refusal = match frontend::bind(frame::body(whole)) {
        Err(error) => ErrorReply::Local(sqlstate::PROTOCOL_VIOLATION.into(), error.to_string()),
        Ok(Bind { parameter_count: 1.., .. }) => ErrorReply::Local(
            sqlstate::PROTOCOL_VIOLATION.into(),
            "bind message supplies parameters, but the prepared statement requires none".to_owned(),
        ),
        Ok(_) if !portal.is_empty() && core.state.prepared().portals().contains(portal) => {
            let name = String::from_utf8_lossy(portal);
            ErrorReply::Local(error_origin::CURSOR_EXISTS, format!("cursor \"{name}\" already exists"))
        }
        Ok(Bind { formats, .. }) => {
            let charge = ctx.client.charge(size_of::<ConsolePortal>() + length);
            let bound = Portal::of_console(Rc::clone(prepared), command, formats, charge);
            Imitation::new(ctx, core).bind(portal, bound).send();
            return Ok(length);
        }
    };
    Err(refusal.into())
}

/// Handles a Describe of a prepared statement or a portal that carries a command. `formats` are the result formats of the portal.
/// A short report, such as `SHOW POOL_NODES`, has no effects, so we simply run it to learn its columns.
pub(crate) fn describe_command(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &NodeChooser,
    target: frontend::Target<'_>,
    command: &ConsoleCommand,
    formats: &[i16],
    length: usize,
) -> Step {
    core.drain_all(ctx)?;
    let columns = match command {
        ConsoleCommand::Report(request) if let Some(columns) = request.columns_of_long_report() => {
            Some(columns)
        }
        ConsoleCommand::Report(request) => {
            match Caller::of_session(&core.state, chooser).report(ctx, request.clone()) {
                Ok(admin::Reply::Table { columns, .. }) => Some(columns),
                Err(error) => return Err(Halt::reject(sqlstate::INTERNAL_ERROR, error.to_string())),
            }
        }
        ConsoleCommand::ExplainRoute(_) => Some(console::explain_columns()),
        ConsoleCommand::Help => Some(console::help_columns()),
        ConsoleCommand::Invalid(_)
        | ConsoleCommand::Set(..)
        | ConsoleCommand::ResetAll
        | ConsoleCommand::Command(_)
        | ConsoleCommand::DeleteCachedQuery(_) => None,
    };
    let parameters = (target.kind == frontend::STATEMENT).then_some(backend::NO_PARAMETERS);
    let put_columns = |out: &mut Vec<u8>| match columns {
        Some(columns) => console::put_columns(&columns, formats, out),
        None => backend::put_no_data(out),
    };
    Imitation::new(ctx, core).describe(parameters, put_columns).send();
    Ok(length)
}
