//! Sends a request to its node (a PostgreSQL server) as the client has written it. The node has been chosen before, and the session
//! holds a connection to it. A *request* is the messages that one ReadyForQuery answers.
//!
//! A simple query, or a complete `[Parse] Bind [Describe] Execute Sync`, is sent in one piece. Other messages of the
//! extended protocol go to `extended.rs` one by one. `finish_request` ends the request when the response has arrived.
//!
//! Sometimes the server gets another statement name or text. The replay buffer, which is sent to another node if this one is lost,
//! always gets the client's own messages.
//!
//! A statement that the client has prepared is prepared again on each connection that needs it. That is a *copy* of the statement,
//! and it has another name if sessions share it. A *sync group* is the extended-protocol messages up to a Sync. A *plain* statement
//! changes no session state.

use std::rc::Rc;

use super::Balanced;
use super::execution_path::Routed;
use crate::pool::{CopyUse, OutstandingRequest, Reply};
use crate::session::cache::drop_cached_portal;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, logs_messages};
use crate::session::code::note_suspended_portal;
use crate::session::core::Core;
use crate::session::core::requests::StatementKind;
use crate::session::decode::{Decoded, Protocol};
use crate::session::halt::{Step, WaitFor};
use crate::session::limits::outline_long_text;
use crate::session::node_choice::{Messages, ResolvedRoute};
use crate::session::prepared::{
    PlanScope, Portal, Prepared, StatementCopy, close_after_use, copy_for_execution, describe_entry,
    forget_statement, put_with_shared_name, send_copy, unnamed_parse,
};
use crate::session::settings::{note_setting_names, show_repeated_settings, with_restored_settings};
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
                if routed.route.is_plain
                    && let Some(copy) = copy_for_execution(
                        ctx,
                        &self.core,
                        routed.route.node,
                        execution,
                        prepared,
                        routed.scope,
                        // If a new copy turns out to have other columns than the client knows, we replace its result by an error.
                        // This closure tells whether that is safe: the execution must be a read or within a transaction, and no
                        // later request may follow it.
                        |ctx| {
                            request.is_last()
                                && (self.core.state.transaction().is_some()
                                    || self
                                        .core
                                        .facts_of(ctx, routed.route.is_plain, &request.query)
                                        .is_proven_read)
                        },
                    ) =>
            {
                self.forward_execution(ctx, request.messages, execution, prepared, routed, copy);
                Ok(request.messages.len())
            }
            _ => self.forward_message(ctx, request.header, request.input),
        }
    }

    /// Sends the single message at the start of `input`, which was not taken as part of a whole request. Its node is
    /// chosen here.
    #[inline(never)]
    pub(super) fn forward_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        match header.kind {
            // Only the extended protocol is pipelined.
            frontend::QUERY | frontend::FUNCTION_CALL if self.core.requests.outstanding() > 0 => {
                Err(WaitFor::Responses.into())
            }
            frontend::QUERY => {
                // `decode` takes any other query, so this one is too long to be parsed.
                let (query, outline) = outline_long_text(ctx, &self.core.state, header, input, 0)?;
                let length = self.send_unparsed(ctx, header, input, query, outline.as_bytes())?;
                note_setting_names(&mut self.core.state, input.get(..length).unwrap_or_default());
                Ok(length)
            }
            frontend::FUNCTION_CALL => {
                let query = ParsedQuery::new(ParseOutcome::TooLong, vec![Statement::new(Kind::Call)]);
                self.send_unparsed(ctx, header, input, query, b"(function call)")
            }
            frontend::PARSE => self.parse_message(ctx, header, input),
            frontend::BIND => self.bind_message(ctx, header, input),
            _ => self.short_message(ctx, header, input),
        }
    }

    /// Sends a simple query. It begins a new request, or ends an open sync group in place of a Sync.
    #[inline(always)]
    fn forward_query(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, routed: Routed) -> Step {
        let route = routed.route;
        let query = &request.query;
        // The text may need a rewrite. Saved values replace `lastval()` and `currval()`, because this connection may not have run
        // the `nextval()`. And after a statement that resets the client's startup settings, added statements set them again.
        let with_values = self.sequences.rewrite_text(ctx, &self.core, query, request.text());
        ctx.may_wait_here()?;
        let restoring = if route.is_plain {
            None
        } else {
            with_restored_settings(ctx, &self.core, route.node, query, request.text())?
        };
        if self.core.requests.sync_group_node().is_none() {
            self.begin_request(ctx, Some(route.node));
        } else if !join_sync_group(ctx, &mut self.core, route.node)? {
            return Ok(request.messages.len());
        }

        // From here on nothing may wait: a retry would count and send the statement twice.
        if !route.is_plain {
            show_repeated_settings(ctx, &self.core, route.node, query);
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

    /// Sends `[Parse] Bind [Describe] Execute Sync` in one piece. If the connection lacks the `copy` of the prepared
    /// statement that the Bind needs, the Parse of that copy goes first.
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
        // This statement must never get a generic plan, so its copy is closed, and the next execution parses it again.
        if routed.scope == PlanScope::Execution {
            close_after_use(ctx, &self.core, node, prepared);
        }
        self.begin_request(ctx, Some(node));
        self.record_execution(ctx, messages, execution, prepared, routed.route);
        self.core.requests.note_sent(messages);
        let sync = OutstandingRequest::Sync { reply: Reply::Forward };
        self.close_request(&sync);

        // The connection's queue of expected replies gets an entry for each reply that the session must act on. A Bind that uses a
        // shared copy is renamed in a scratch buffer.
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

    /// Adds a simple query to the open request, without sending it. Automatic preparation also calls this, and then sends other
    /// messages in the place of the query.
    #[inline(always)]
    pub(super) fn record_query(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, route: ResolvedRoute) {
        // In PostgreSQL, a simple query drops the unnamed prepared statement.
        forget_statement(ctx, &mut self.core, route.node, b"");
        self.begin_simple_statement(ctx, route, Rc::clone(&request.query), request.text());
    }

    /// Adds an execution to the open request, without sending it: records its portal, and counts, logs and times its
    /// statement.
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

    /// Counts, logs and times the text of a simple query or a function call.
    #[inline(always)]
    fn begin_simple_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: Rc<ParsedQuery>,
        text: &[u8],
    ) {
        drop_cached_portal(&mut self.core.state);
        self.begin_statement(ctx, route, &query, text);
        ctx.client.log_unparsed(&query, text);
        if logs_messages(&ctx.config) {
            self.core.servers.log_sent_message(ctx, route.node, "", text);
        }
        self.core.requests.time(ctx, route.node, StatementKind::Simple(query), text, self.chooser.rule());
    }

    /// Routes and sends a FunctionCall, or a Query that is too long to be parsed. Such a message counts as a write to unknown
    /// tables. `name` stands for its text in rules and in the log. If the message is incomplete, its rest is streamed.
    #[inline(never)]
    fn send_unparsed(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        query: ParsedQuery,
        name: &[u8],
    ) -> Step {
        self.core.drain_all(ctx)?;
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

/// Prepares for a Query that follows extended-protocol messages without a Sync. It ends their sync group, in the same
/// transaction.
///
/// Waits for the answers to these messages, and returns false if one has failed. PostgreSQL would then skip the Query,
/// and send no ReadyForQuery for it.
fn join_sync_group(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> Result<bool, WaitFor> {
    if !core.await_sync_group_answers(ctx, node)? {
        return Ok(false);
    }
    // All earlier messages are answered. So the server has ignored any CopyDone or CopyFail that arrived outside a
    // COPY, and no reply will come.
    core.servers.connection(ctx.pool, node).remove_ignored_copy_ends();
    Ok(true)
}
