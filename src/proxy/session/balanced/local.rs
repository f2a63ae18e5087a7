//! Requests that pgbalancer answers itself.
//!
//! A new local answer is a variant of [`LocalAnswer`]: `find_local_answer` tells when it applies, and `answer_locally` gives it.
//! `complete_command` then serves the simple and the extended protocol.

use super::Balanced;
use super::decode::{Decoded, Protocol};
use super::deferred_begin::{begin_tag, deferrable_begin};
use crate::admin::console::{self, ConsoleCommand};
use crate::base::types::NodeId;
use crate::base::wire::frame::Header;
use crate::base::wire::frontend;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::halt::{Halt, Step};
use crate::proxy::session::statements::Imitation;
use crate::proxy::session::transaction::aborted_message;
use crate::sql::BeginOptions;

/// An answer that needs no server.
pub(super) enum LocalAnswer {
    /// A simple query with a console command. In the extended protocol, `console.rs` answers each message.
    Console(Box<ConsoleCommand>),
    /// The servers no longer have the transaction, so pgbalancer answers for it until the client ends it.
    Aborted,
    /// A response of the query cache.
    Cached(Vec<u8>),
    /// Each node gets the BEGIN with its first statement. It is counted for this write node.
    Begin(BeginOptions, NodeId),
    /// The end of a late transaction that has reached no server.
    End { commits: bool },
}

impl Balanced {
    /// Returns the answer to a request, if it needs no server. Otherwise a late transaction may have to start. Safe to repeat.
    #[inline(always)]
    pub(super) fn find_local_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
    ) -> Result<Option<LocalAnswer>, Halt> {
        // This comes first, since any other request than a read starts the real transaction.
        if self.is_in_late_transaction()
            && let Some(end) = self.late_request(ctx, Some(request))?
        {
            return Ok(Some(end));
        }
        // Console commands also work in an aborted transaction.
        if let Protocol::Simple(text) = request.protocol
            && let Some(command) = console::parse_console_command(text)
        {
            self.drain(ctx)?;
            return Ok(Some(LocalAnswer::Console(Box::new(command))));
        }
        if self.core.state.is_aborted() {
            return Ok(Some(LocalAnswer::Aborted));
        }
        if ctx.query_cache().is_some()
            && let Some(response) = self.find_cached_response(ctx, request)?
        {
            return Ok(Some(LocalAnswer::Cached(response)));
        }
        if let Some(options) = deferrable_begin(ctx, &self.core, &request.query)
            && let Some(node) = self.may_defer_begin(ctx, request, options)?
        {
            return Ok(Some(LocalAnswer::Begin(options, node)));
        }
        Ok(None)
    }

    /// Changes the state of the session as a server would, and sends the answer.
    #[inline(never)]
    pub(super) fn answer_locally(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        answer: LocalAnswer,
    ) -> Step {
        match answer {
            LocalAnswer::Console(command) => {
                self.answer_console_query(ctx, &command, request.text())?;
                Ok(request.messages.len())
            }
            LocalAnswer::Aborted => aborted_message(ctx, &mut self.core, request.header, request.input),
            LocalAnswer::Cached(response) => {
                self.send_cached_response(ctx, request, &response);
                Ok(request.messages.len())
            }
            LocalAnswer::Begin(options, node) => {
                self.defer_begin(ctx, &request.query, options, node);
                self.complete_command(ctx, request, begin_tag(request.text()))
            }
            LocalAnswer::End { commits } => {
                self.end_late(ctx, &request.query, commits);
                self.complete_command(ctx, request, if commits { "COMMIT" } else { "ROLLBACK" })
            }
        }
    }

    /// True if the request executes a statement without parameters, and no server would reject its messages.
    pub(super) fn can_complete_command(&self, request: &Decoded<'_>) -> bool {
        let Some(execution) = request.execution() else { return request.is_simple() };
        let prepared = self.core.state.prepared();
        let name = execution.statement;
        let is_taken = execution.parse.is_some()
            && !name.is_empty()
            && (prepared.statements().contains(name) || prepared.is_closing(&self.core.requests, name));
        !is_taken
            && execution.portal.is_empty()
            && frontend::bind(execution.bind).is_ok_and(|bind| bind.parameter_count == 0)
    }

    /// Answers a request that `can_complete_command` with a command tag. Its Sync stays in the input.
    fn complete_command(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, tag: &str) -> Step {
        ctx.log_statement(request.text());
        let mut server = Imitation::new(ctx, &mut self.core);
        let Some(execution) = request.execution() else {
            server.query(tag);
            server.send();
            return Ok(request.messages.len());
        };
        server.execution(&request.query, execution, tag)?;
        server.send();
        let length = execution.length_without_sync();
        ctx.client.log_further_messages(&ctx.config, request.messages.get(..length).unwrap_or_default());
        Ok(length)
    }

    /// Handles a message on a statement or portal that is not the start of a decoded request.
    #[inline(never)]
    pub(super) fn on_undecoded_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        if self.is_in_late_transaction() {
            self.late_request(ctx, None)?;
        }
        if self.core.state.is_aborted() {
            return aborted_message(ctx, &mut self.core, header, input);
        }
        if matches!(header.kind, frontend::PARSE | frontend::BIND)
            && self.core.requests.sync_group_node().is_none()
        {
            self.cache.stop_recording();
        }
        self.forward_message(ctx, header, input)
    }
}
