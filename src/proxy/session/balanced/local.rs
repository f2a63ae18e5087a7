//! Requests that pgbalancer answers itself.
//!
//! A new local answer is a variant of [`LocalAnswer`]: `find_local_answer` tells when it applies, and `answer_locally` gives it.
//! `complete_command` then serves the simple and the extended protocol.

use std::rc::Rc;

use super::Balanced;
use super::decode::{Decoded, Protocol};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::RequestOutcome;
use crate::session::halt::{Halt, Step};
use crate::session::prepared::Prepared;
use crate::session::statements::Imitation;
use crate::session::transaction::{
    aborted_message, defer_begin, deferrable_begin, end_transaction, is_worth_deferring, may_defer_begin,
    prefers_deferred_begin,
};
use admin::console::{self, ConsoleCommand};
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::frontend;
use sql::{BeginOptions, Kind, MAX_IDENTIFIER, skip_to_command};

/// An answer that needs no server.
pub(super) enum LocalAnswer {
    /// A simple query with a console command. In the extended protocol, `proxy/session/commands/messages.rs` answers each message.
    Console(Box<ConsoleCommand>),
    /// The servers no longer have the transaction, so pgbalancer answers for it until the client ends it.
    Aborted,
    /// A response of the query cache.
    Cached(Vec<u8>),
    /// Each node gets the BEGIN with its first statement. It is counted for this write node.
    Begin(BeginOptions, NodeId),
    /// The end of a transaction that has reached no server.
    End { commits: bool },
    /// A SET or RESET, with the ParameterStatus for its value if the server reports that (`remembered.rs`).
    Set(Rc<[u8]>),
    /// With the RowDescription and the DataRow.
    Show(Rc<[u8]>),
    /// A DEALLOCATE of this statement. Connections close their copies with their next statement.
    Deallocate(Rc<Prepared>),
    /// A Parse of this statement, with the answer to its Describe.
    Description(Rc<Prepared>, Rc<[u8]>),
}

impl Balanced {
    /// Returns the answer to a request, if it needs no server. Safe to repeat.
    #[inline(always)]
    pub(super) fn find_local_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
    ) -> Result<Option<LocalAnswer>, Halt> {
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
            && self.can_complete_command(request)
            && (!request.is_simple() || is_worth_deferring(ctx, &self.core, options, self.channels.is_used()))
            && let Some(node) = may_defer_begin(ctx, &mut self.core, &request.query, request.text())?
        {
            return Ok(Some(LocalAnswer::Begin(options, node)));
        }
        let may_be_known = match request.protocol {
            Protocol::Described { .. } => ctx.config.describe_from_memory,
            _ => request.query.single().is_some_and(|it| !it.kind.has_plan()),
        };
        Ok(if may_be_known { self.find_certain_answer(ctx, request) } else { None })
    }

    /// Returns the answer to a request that cannot fail.
    #[inline(never)]
    fn find_certain_answer(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>) -> Option<LocalAnswer> {
        let kind = &request.query.single()?.kind;
        let state = &self.core.state;
        if (kind.ends_transaction() && !self.has_unused_transaction())
            || !self.knows_servers(ctx)
            || state.rules(ctx, &request.query, request.text()).in_force().next().is_some()
        {
            return None;
        }
        if let Protocol::Described { .. } = request.protocol {
            return self.find_description(ctx, request);
        }
        // A later error in its sync group would undo the command. In a transaction, its portal would outlive the Sync.
        let is_whole = request
            .execution()
            .is_none_or(|it| it.has_sync && (state.transaction().is_none() || kind.ends_transaction()));
        if !is_whole || !self.can_complete_command(request) {
            return None;
        }
        match kind {
            Kind::Commit { chain: false } => Some(LocalAnswer::End { commits: true }),
            Kind::Rollback { chain: false } => Some(LocalAnswer::End { commits: false }),
            // As the first statement of a transaction, it would take the snapshot.
            Kind::Deallocate(Some(name))
                if !state.awaits_snapshot() && name.is_ascii() && name.len() < MAX_IDENTIFIER =>
            {
                self.find_closable(name.as_bytes()).cloned().map(LocalAnswer::Deallocate)
            }
            _ => self.find_setting(ctx, request, kind),
        }
    }

    /// True if the session knows all that its servers would answer by: nothing is outstanding, and no code has left any state.
    fn knows_servers(&self, ctx: &Ctx<'_>) -> bool {
        let Core { state, requests, servers } = &self.core;
        // Only a statement restarts the server's timer for an idle transaction.
        let is_timed =
            self.core.has_open_transaction() && state.gucs().transaction_limits()[0].get().is_some();
        prefers_deferred_begin(ctx, &self.core)
            && servers.has_shared_pool()
            && requests.is_all_answered()
            && !requests.is_replaying()
            && state.status() != TxStatus::Failed
            && state.is_default_state(ctx)
            && !state.history(&ctx.routes).unknown_setting
            && state.write_node(ctx).is_some()
            && !self.core.must_wait_to_begin(ctx)
            && !self.channels.is_used()
            && ctx.query_cache().is_none()
            && !is_timed
    }

    /// True in a transaction that has reached no server.
    fn has_unused_transaction(&self) -> bool {
        self.core
            .state
            .transaction()
            .is_some_and(|tx| tx.write_node().is_none() && tx.last_read_node().is_none())
            && !self.core.has_open_transaction()
    }

    /// Returns a statement that the session can drop without a server.
    fn find_closable(&self, name: &[u8]) -> Option<&Rc<Prepared>> {
        self.core
            .state
            .prepared()
            .statements()
            .get(name)
            .filter(|it| !name.is_empty() && it.can_be_copied(true))
    }

    /// Changes the state of the session as a server would, and sends the answer.
    #[inline(never)]
    pub(super) fn answer_locally(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        answer: LocalAnswer,
    ) -> Step {
        // Without a Sync, the client does not wait for this answer.
        if !matches!(answer, LocalAnswer::Console(_) | LocalAnswer::Aborted)
            && request.execution().is_none_or(|it| it.has_sync)
        {
            ctx.shared.segment.gain.count_saved_round_trip(ctx.shared.worker);
        }
        match answer {
            LocalAnswer::Console(command) => {
                self.commands.answer_query(
                    ctx,
                    &mut self.core,
                    &mut self.chooser,
                    &command,
                    request.text(),
                )?;
                Ok(request.messages.len())
            }
            LocalAnswer::Aborted => aborted_message(ctx, &mut self.core, request.header, request.input),
            LocalAnswer::Cached(response) => {
                self.send_cached_response(ctx, request, &response);
                Ok(request.messages.len())
            }
            LocalAnswer::Begin(options, node) => {
                ctx.count_statement(node, &request.query, self.chooser.rule());
                let tag = defer_begin(ctx, &mut self.core, &request.query, request.text(), options);
                self.limits.start_server_limits(ctx, &self.core.state);
                self.complete_command(ctx, request, tag)
            }
            LocalAnswer::End { commits } => {
                self.end_unused_transaction(ctx, commits);
                self.count_local_command(ctx, request, commits);
                self.complete_command(ctx, request, if commits { "COMMIT" } else { "ROLLBACK" })
            }
            LocalAnswer::Set(known) => {
                let report = self.apply_setting(ctx, request, &known);
                self.count_local_command(ctx, request, true);
                let is_reset = matches!(skip_to_command(request.text()), [b'r' | b'R', ..]);
                self.complete_command_with(ctx, request, if is_reset { "RESET" } else { "SET" }, report)
            }
            LocalAnswer::Show(rows) => {
                self.count_local_command(ctx, request, true);
                ctx.send(&rows);
                self.complete_command(ctx, request, "SHOW")
            }
            LocalAnswer::Deallocate(prepared) => {
                Imitation::new(ctx, &mut self.core).drop_statement(prepared.name());
                self.count_local_command(ctx, request, true);
                self.complete_command(ctx, request, "DEALLOCATE")
            }
            LocalAnswer::Description(prepared, description) => {
                ctx.client.log_further_messages(&ctx.config, request.messages);
                Imitation::new(ctx, &mut self.core).described_parse(prepared, &description).send();
                Ok(request.messages.len())
            }
        }
    }

    /// Ends a transaction that has reached no server.
    fn end_unused_transaction(&mut self, ctx: &mut Ctx<'_>, commits: bool) {
        end_transaction(ctx, &mut self.core, None, commits, false);
        self.core.state.publish_own_changes(ctx, RequestOutcome::Idle, true);
        self.core.state.close_portals();
    }

    /// Counts a command for the write node, and lets the session join the pool for its new settings.
    fn count_local_command(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, commits: bool) {
        let status = self.core.state.status();
        if let Some(node) = self.core.state.write_node(ctx) {
            ctx.count_statement(node, &request.query, 0);
            if status == TxStatus::Idle {
                ctx.count_transaction(node, commits);
            }
        }
        self.core.requests.note_local_answer(ctx.shared.now);
        self.core.join_shared_pool(ctx);
        ctx.set_last_statement(request.text());
        ctx.update_status(status);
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
        self.complete_command_with(ctx, request, tag, &[])
    }

    /// The same with ParameterStatus messages behind the tag.
    fn complete_command_with(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        tag: &str,
        reports: &[u8],
    ) -> Step {
        ctx.log_statement(request.text());
        let mut server = Imitation::new(ctx, &mut self.core);
        let Some(execution) = request.execution() else {
            server.query(tag, reports);
            server.send();
            return Ok(request.messages.len());
        };
        server.execution(&request.query, execution, tag)?;
        server.add(reports).send();
        let length = execution.length_without_sync();
        ctx.client.log_further_messages(&ctx.config, request.messages.get(..length).unwrap_or_default());
        Ok(length)
    }

    /// Handles a message on a statement or portal that is not the start of a decoded request.
    #[inline(never)]
    pub(super) fn on_undecoded_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        if header.kind == frontend::CLOSE && self.knows_servers(ctx) {
            let target = frontend::close(frame::body(input.get(..header.length).ok_or(Halt::Incomplete)?))?;
            if target.kind == frontend::STATEMENT && self.find_closable(target.name).is_some() {
                Imitation::new(ctx, &mut self.core).close(target).send();
                return Ok(header.length);
            }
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
