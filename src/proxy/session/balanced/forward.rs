//! Sends the messages of a request to its node as the client has sent them. `finish_request` ends the request.
//!
//! The replay buffer always gets the client's own messages, also if the server gets another name or text.

use std::rc::Rc;

use super::Balanced;
use super::decode::{Decoded, Protocol};
use super::execution_path::Routed;
use super::route::{Messages, ResolvedRoute};
use crate::pool::{CopyUse, OutstandingRequest, Reply};
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, logs_messages};
use crate::session::code::note_suspended_portal;
use crate::session::core::requests::StatementKind;
use crate::session::core::state::Portal;
use crate::session::halt::{Step, WaitFor};
use crate::session::limits::outline_long_text;
use crate::session::prepared::Prepared;
use crate::session::statements::{
    PlanScope, StatementCopy, close_after_use, describe_entry, find_copy, forget_statement,
    put_with_shared_name, send_copy,
};
use base::types::NodeId;
use base::wire::frame::Header;
use base::wire::frontend;
use base::wire::single_execution::SingleExecution;
use routing::route::WriteKind;
use sql::{Kind, ParseOutcome, ParsedQuery, Statement};
use state::shm::SessionCount;

impl Balanced {
    /// Sends a routed request in one piece if possible, or else its first message.
    #[inline(always)]
    pub(super) fn forward_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        routed: Routed,
    ) -> Step {
        match &request.protocol {
            Protocol::Simple(_) => self.forward_query(ctx, request, routed),
            Protocol::Known(execution, prepared)
                if let Some(copy) = self.copy_for_execution(ctx, request, execution, prepared, routed) =>
            {
                self.forward_execution(ctx, request.messages, execution, prepared, routed, copy);
                Ok(request.messages.len())
            }
            _ => self.forward_message(ctx, request.header, request.input),
        }
    }

    /// Sends one message on a statement or portal.
    #[inline(never)]
    pub(super) fn forward_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        match header.kind {
            // Only the extended protocol is pipelined.
            frontend::QUERY | frontend::FUNCTION_CALL if self.core.requests.outstanding() > 0 => {
                Err(WaitFor::Responses.into())
            }
            frontend::QUERY => self.long_query(ctx, header, input),
            frontend::FUNCTION_CALL => self.function_call(ctx, header, input),
            frontend::PARSE => self.parse_message(ctx, header, input),
            frontend::BIND => self.bind_message(ctx, header, input),
            _ => self.short_message(ctx, header, input),
        }
    }

    #[inline(always)]
    fn forward_query(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, routed: Routed) -> Step {
        let route = routed.route;
        let query = &request.query;
        // The text may need a rewrite: saved values replace `lastval()` and `currval()`, or added statements restore
        // settings.
        let with_values = self.sequences.rewrite_text(ctx, &self.core, query, request.text());
        ctx.may_wait_here()?;
        let restoring = if route.is_plain {
            None
        } else {
            self.with_restored_settings(ctx, route.node, query, request.text())?
        };
        if self.core.requests.sync_group_node().is_none() {
            self.begin_request(ctx, Some(route.node));
        } else if !self.join_sync_group(ctx, route.node)? {
            return Ok(request.messages.len());
        }

        // From here on nothing may wait: a retry would count and send the statement twice.
        if !route.is_plain {
            self.core.show_repeated_settings(ctx, route.node, query);
        }
        self.record_query(ctx, request, route);
        if let Some(pid) = routed.signaled_pid {
            self.core.requests.note_signaled_process(pid);
        }
        if restoring.is_some() {
            self.core.requests.note_follow_ups();
        }
        if let Some(text) = restoring.or(with_values) {
            let mut out = Vec::new();
            frontend::put_query(&mut out, &text);
            self.core.requests.note_sent(request.messages);
            self.core.servers.connection(ctx.pool, route.node).send(
                ctx.wire,
                &out,
                [OutstandingRequest::Query],
            );
        } else {
            self.core.forward(ctx, route.node, request.messages, OutstandingRequest::Query);
        }
        self.close_request(&OutstandingRequest::Query);
        Ok(request.messages.len())
    }

    /// Returns the copy of the statement that an execution in one piece uses. `None`: it must be sent message by message.
    #[inline(always)]
    fn copy_for_execution(
        &self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        execution: &SingleExecution<'_>,
        prepared: &Prepared,
        routed: Routed,
    ) -> Option<StatementCopy> {
        if !routed.route.is_plain || !self.core.requests.is_all_answered() {
            return None;
        }
        if execution.parse.is_some() {
            return Some(StatementCopy::OF_REQUEST);
        }
        let backend = self.core.servers.connection(ctx.pool, routed.route.node);
        let values = execution.bind_parameters();
        let copy = if routed.scope == PlanScope::Shared {
            find_copy(&self.core, backend, prepared, values)
        } else {
            StatementCopy::own(backend, prepared)
        };
        if copy.exists() {
            return Some(copy);
        }
        // If the copy has different columns than the client knows, the execution must leave no trace, and no
        // request may follow it.
        let can_be_rejected = request.is_last()
            && (self.core.state.transaction().is_some()
                || self.facts_of(ctx, routed.route, &request.query).is_proven_read);
        let may_travel = prepared.types().is_none_or(|types| {
            let has_all_values = types
                .parameter_count()
                .is_none_or(|count| frontend::bound_parameter_count(values) == Some(count));
            has_all_values && (can_be_rejected || !types.has_columns())
        });
        (may_travel && prepared.parse().is_some()).then_some(copy)
    }

    /// Sends `[Parse] Bind [Describe] Execute Sync`, behind the Parse of the copy if the connection lacks that.
    #[inline(always)]
    fn forward_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        messages: &[u8],
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
        routed: Routed,
        copy: StatementCopy,
    ) {
        let node = routed.route.node;
        if !copy.exists() {
            send_copy(ctx, &self.core, node, prepared, copy.shared_id(), CopyUse::Follows);
        }
        if routed.scope == PlanScope::Execution {
            close_after_use(ctx, &self.core, node, prepared);
        }
        self.begin_request(ctx, Some(node));
        self.record_execution(ctx, messages, execution, prepared, routed.route);
        self.core.requests.note_sent(messages);
        let sync = OutstandingRequest::Sync { reply: Reply::Forward };
        self.close_request(&sync);

        let backend = self.core.servers.connection(ctx.pool, node);
        if execution.parse.is_some() {
            backend.statements.insert(b"", prepared.id());
            if execution.describes_statement {
                let describe = describe_entry(Some(&**prepared));
                backend.send(ctx.wire, messages, [unnamed_parse(prepared), describe, sync]);
            } else {
                backend.send(ctx.wire, messages, [unnamed_parse(prepared), sync]);
            }
        } else if let Some(id) = copy.shared_id() {
            let renamed = ctx.shared.scratch.messages_mut();
            renamed.clear();
            put_with_shared_name(id, execution, messages, renamed);
            backend.send(ctx.wire, renamed, [sync]);
            renamed.clear();
            renamed.shrink_to(MAX_SHORT_MESSAGE);
        } else {
            backend.send(ctx.wire, messages, [sync]);
        }
    }

    /// Adds a simple query to the open request.
    #[inline(always)]
    pub(super) fn record_query(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, route: ResolvedRoute) {
        // In PostgreSQL, a simple query drops the unnamed prepared statement.
        forget_statement(ctx, &mut self.core, route.node, b"");
        self.begin_simple_statement(ctx, route, Rc::clone(&request.query), request.text());
    }

    /// Adds an execution to the open request.
    #[inline(always)]
    pub(super) fn record_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        messages: &[u8],
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
        route: ResolvedRoute,
    ) {
        if !execution.statement.is_empty() {
            ctx.client.count(SessionCount::Binds, 1);
        }
        if self.core.state.transaction().is_some() || !execution.has_sync {
            // The portal outlives these messages, and the client may execute it again.
            let portal = Portal::new(Some(route.node), Some(Rc::clone(prepared)), route.write, None);
            portal.note_execute(execution.portal, execution.row_limit);
            self.core.state.prepared_mut().bind(execution.portal, portal);
        }
        prepared.note_execution();
        self.begin_statement(ctx, route, prepared.query(), prepared.text());
        if logs_messages(&ctx.config) {
            let pid = self.core.servers.connection(ctx.pool, route.node).pid;
            self.core.servers.log_sent_messages(ctx, route.node, pid, messages, prepared.text());
        }
        let kind = StatementKind::Execute(Some(Rc::clone(prepared)));
        self.core.requests.time(ctx, route.node, kind, prepared.text(), self.chooser.rule());
        if execution.row_limit != 0 {
            self.core.requests.note_portal(execution.row_limit, false);
            if !execution.portal.is_empty() {
                note_suspended_portal(ctx, &mut self.core, route.node, prepared.query());
            }
        }
    }

    /// Lets a Query end the open sync group in place of a Sync, in the same transaction.
    ///
    /// Returns false if the group has failed. PostgreSQL would then skip the Query, and send no ReadyForQuery for it.
    fn join_sync_group(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<bool, WaitFor> {
        if !self.core.await_sync_group_answers(ctx, node)? {
            return Ok(false);
        }
        // All earlier messages are answered. So the server has ignored any CopyDone or CopyFail that arrived outside a
        // COPY, and no reply will come.
        self.core.servers.connection(ctx.pool, node).remove_ignored_copy_ends();
        Ok(true)
    }

    #[inline(always)]
    fn begin_simple_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: Rc<ParsedQuery>,
        text: &[u8],
    ) {
        self.drop_cached_portal();
        self.begin_statement(ctx, route, &query, text);
        ctx.client.log_unparsed(&query, text);
        if logs_messages(&ctx.config) {
            self.core.servers.log_sent_message(ctx, route.node, "", text);
        }
        self.core.requests.time(ctx, route.node, StatementKind::Simple(query), text, self.chooser.rule());
    }

    /// Handles a query that is too long to be parsed.
    #[inline(never)]
    fn long_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let (query, outline) = outline_long_text(ctx, &self.core.state, header, rest, 0)?;
        let length = self.send_unparsed(ctx, header, rest, query, outline.as_bytes())?;
        self.note_setting_names(rest.get(..length).unwrap_or_default());
        Ok(length)
    }

    #[inline(never)]
    fn function_call(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let query = ParsedQuery::new(ParseOutcome::TooLong, vec![Statement::new(Kind::Call)]);
        self.send_unparsed(ctx, header, rest, query, b"(function call)")
    }

    /// Sends a message that cannot be parsed, which counts as an opaque write. `name`: its text for rules and the log.
    fn send_unparsed(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        query: ParsedQuery,
        name: &[u8],
    ) -> Step {
        self.drain(ctx)?;
        let query = Rc::new(query);
        let route = self.resolve_route(ctx, &query, name, Messages::Simple)?;
        let node = route.node;
        self.begin_request(ctx, Some(node));
        // The message may write anything, and may be streamed, so it is never replayed on another node.
        self.core.requests.exclude_last_request();
        self.begin_simple_statement(ctx, ResolvedRoute { write: WriteKind::AnyTable, ..route }, query, name);
        self.close_request(&OutstandingRequest::Query);
        self.core.forward(ctx, node, rest.get(..header.length).unwrap_or(rest), OutstandingRequest::Query);
        Ok(ctx.client.skip_or_stream(header, rest, Some(node)))
    }
}

/// Returns the entry for a client's Parse of the unnamed statement.
#[inline(always)]
pub(super) fn unnamed_parse(prepared: &Prepared) -> OutstandingRequest {
    OutstandingRequest::Parse { name: Box::default(), id: prepared.id(), reply: Reply::Forward }
}
