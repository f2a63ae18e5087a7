//! Console commands in a balanced session. In the extended protocol, their statements and portals share the names of those on the
//! servers. Requests sent to a node before are finished first, so that responses stay in order.

use std::rc::Rc;

use super::Balanced;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE};
use crate::session::commands::{Caller, send_console_result};
use crate::session::core::state::{ConsolePortal, Portal};
use crate::session::halt::{ErrorReply, Halt, Step};
use crate::session::prepared::{PrepareSource, Prepared};
use crate::session::statements::Imitation;
use crate::session::transaction::fail_transaction;
use admin::console::{self, ConsoleCommand, ConsoleResult};
use base::wire::frontend::{self, Bind, Parse};
use base::wire::{backend, frame, sqlstate};

impl Balanced {
    /// Answers a console command sent as a simple query.
    #[inline(never)]
    pub(super) fn answer_console_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: &ConsoleCommand,
        text: &[u8],
    ) -> Result<(), Halt> {
        let answer = self.commands.run_console_command(ctx, &mut self.core, &mut self.chooser, command)?;

        if matches!(answer, ConsoleResult::Error { .. }) {
            fail_transaction(ctx, &mut self.core);
        }
        send_console_result(ctx, text, &answer, self.core.state.status());
        Ok(())
    }

    /// Handles a Parse message with a console command.
    pub(super) fn console_parse(
        &mut self,
        ctx: &mut Ctx<'_>,
        parse: &Parse<'_>,
        command: ConsoleCommand,
        length: usize,
    ) -> Step {
        self.drain(ctx)?;

        let query = ctx.shared.parsed_queries.get(b"");
        let source = PrepareSource::Message(backend::NO_PARAMETERS.into());
        let placeholder =
            self.core.state.new_prepared(ctx, &self.core.requests, parse.name, query, Rc::default(), source);
        let prepared = placeholder.for_console(
            parse.text,
            command,
            ctx.client.charge(size_of::<Prepared>() + 3 * length),
        );
        Imitation::new(ctx, &mut self.core).define(prepared)?.send();
        Ok(length)
    }

    /// Handles a Bind message for a console command.
    pub(super) fn console_bind(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        prepared: &Rc<Prepared>,
        command: Rc<ConsoleCommand>,
        length: usize,
        rest: &[u8],
    ) -> Step {
        if length > MAX_SHORT_MESSAGE {
            return Err(Halt::violation("Bind message for a console command is too long"));
        }
        let whole = rest.get(..length).ok_or(Halt::Incomplete)?;
        self.drain(ctx)?;
        let refusal = match frontend::bind(frame::body(whole)) {
            Err(error) => ErrorReply::Local(sqlstate::PROTOCOL_VIOLATION, error.to_string()),
            Ok(Bind { parameter_count: 1.., .. }) => ErrorReply::Local(
                sqlstate::PROTOCOL_VIOLATION,
                "bind message supplies parameters, but the prepared statement requires none".to_owned(),
            ),
            Ok(_) if !portal.is_empty() && self.core.state.prepared().portals().contains(portal) => {
                let name = String::from_utf8_lossy(portal);
                ErrorReply::Local(sqlstate::DUPLICATE_CURSOR, format!("cursor \"{name}\" already exists"))
            }
            Ok(Bind { formats, .. }) => {
                let charge = ctx.client.charge(size_of::<ConsolePortal>() + length);
                let bound = Portal::of_console(Rc::clone(prepared), command, formats, charge);
                Imitation::new(ctx, &mut self.core).bind(portal, bound).send();
                return Ok(length);
            }
        };
        Err(refusal.into())
    }

    /// Handles a Describe message for a console command or portal.
    pub(super) fn console_describe(
        &mut self,
        ctx: &mut Ctx<'_>,
        target: frontend::Target<'_>,
        command: &ConsoleCommand,
        formats: &[i16],
        length: usize,
    ) -> Step {
        self.drain(ctx)?;
        let columns = match command {
            ConsoleCommand::Report(request) => {
                match Caller::of_session(&self.core.state, &self.chooser).report(ctx, request.clone()) {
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
        Imitation::new(ctx, &mut self.core).describe(parameters, put_columns).send();
        Ok(length)
    }

    /// Handles an Execute message for a console portal.
    pub(super) fn console_execute(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        max_rows: i32,
        length: usize,
    ) -> Step {
        self.drain(ctx)?;
        let mut out = Vec::new();
        if let Some(command) =
            self.core.state.prepared_mut().console_portal(portal).and_then(|known| known.command_to_run())
        {
            let answer =
                self.commands.run_console_command(ctx, &mut self.core, &mut self.chooser, &command)?;
            if let Some(statement) =
                self.core.state.prepared().portals().get(portal).and_then(|it| it.prepared().cloned())
            {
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
                    if let Some(portal) = self.core.state.prepared_mut().console_portal(portal) {
                        portal.keep_rows(ctx.client, rows);
                    }
                }
            }
        }
        if let Some(portal) = self.core.state.prepared_mut().console_portal(portal) {
            portal.put_rows(max_rows, &mut out);
        }
        ctx.send(&out);
        Ok(length)
    }
}
