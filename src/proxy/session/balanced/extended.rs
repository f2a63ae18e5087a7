//! Extended query protocol: statements and portals belong to the session, the nodes have copies.
//!
//! The messages up to a Sync are a sync group. A group that started with reads on a standby moves to the primary if
//! necessary: pgbalancer first ends it on the standby with a Sync of its own. Groups are pipelined as long as they go to the
//! same node and change nothing that routing depends on.
//!
//! `single_execution` is the fast path for a complete group with one statement. All other groups pass through
//! `parse_message`, `bind_message` and the like. Parse and Bind choose a node; Execute follows its portal.

use std::rc::Rc;

use super::Balanced;
use super::auto_prepare::Read;
use super::plan::{Messages, Plan};
use crate::base::types::NodeId;
use crate::base::wire::backend::TxStatus;
use crate::base::wire::frame::{self, Header};
use crate::base::wire::frontend::{self, Execute, Target};
use crate::base::wire::single_execution::SingleExecution;
use crate::proxy::pool::OutstandingRequest;
use crate::proxy::session::client::{
    Ctx, MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT, bind_names, logs_messages,
};
use crate::proxy::session::core::requests::StatementKind;
use crate::proxy::session::core::servers::{Attach, wait_to_begin};
use crate::proxy::session::core::state::Portal;
use crate::proxy::session::halt::{Halt, Step, WaitFor};
use crate::proxy::session::prepared::{PrepareSource, Prepared, REJECTED_ID};
use crate::proxy::session::statements::{
    check_statement_name, close_after_use, close_locally, close_unnamed_statement, expect_description,
    is_prepare_outstanding, needs_own_plan, prepare_for_description, put_with_shared_name,
    query_parameter_types, reject_parameter_count, reject_parsed_parameter_count, reserve_name, send_parse,
    use_on_node,
};
use crate::routing::route::WriteKind;
use crate::sql::{Kind, ParsedQuery, has_time_keyword};
use crate::state::shm::SessionCount;

/// The Describe and the Sync that lib/pq sends behind a Parse.
const DESCRIBE_UNNAMED: [&[u8]; 2] = [b"D\0\0\0\x06S\0", b"S\0\0\0\x04"];

impl Balanced {
    /// Fast path: sends `[Parse] Bind [Describe] Execute Sync` of a plain statement in one piece, and returns its length.
    ///
    /// `None`: the caller must handle the messages one by one. A Parse is accepted only for the unnamed statement, which
    /// clients without named statements parse for each execution.
    pub(super) fn single_execution(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Result<Option<usize>, Halt> {
        if !self.may_skip_messages(ctx) {
            return Ok(None);
        }
        let mut known = self.core.state.prepared().known_execution(rest);
        if known.is_none() && self.define_unnamed(ctx, rest)? {
            known = self.core.state.prepared().known_execution(rest);
        }
        let Some((execution, prepared)) = known else { return Ok(None) };
        // A read with `now()` has no cached route in a transaction, but `auto_prepare` may still apply to it.
        let route = self.cached_route(ctx, prepared.query());
        if route.is_none() && !self.wants_attempt(ctx, prepared.query(), prepared.text(), false) {
            return Ok(None);
        }
        if self.may_need_saved_sequences(ctx, prepared.query()) {
            return Ok(None);
        }
        if self.needs_time_of_primary(ctx) && has_time_keyword(execution.bind_parameters()) {
            // A parameter value such as `now` needs the primary's transaction time; `node_for_bound_time` routes it there.
            return Ok(None);
        }
        self.chooser.allow_query_to_wait(execution.length);
        let plan =
            self.plan_with(ctx, prepared.query(), prepared.text(), Messages::SingleExecution, route)?;
        let Plan { node, write, .. } = plan;
        if self.chooser.has_planned_wait() {
            // WAIT FOR LSN is sent by `begin_sync_group`, which only the slow path calls.
            return Ok(None);
        }
        let has_own_plan = execution.parse.is_none() && needs_own_plan(ctx, &self.core, &prepared);
        // Only the last request of the input is diverted: a batch would make the rest of a pipeline wait for its answer.
        if plan.is_plain
            && (execution.statement.is_empty() || has_own_plan)
            && execution.portal.is_empty()
            && execution.length == rest.len()
        {
            self.divert_to_batch(ctx, prepared.query(), prepared.text(), has_own_plan)?;
        }
        if has_own_plan {
            // The server must parse the statement again for each execution; `bind_message` arranges that.
            return Ok(None);
        }
        let (messages, mut renamed) = (rest.get(..execution.length).unwrap_or_default(), Vec::new());
        let is_attempt = self.attempt_execution(ctx, plan, &execution, &prepared, rest).is_some();
        if !is_attempt && !plan.is_plain {
            return Ok(None);
        }
        // The connection may have the statement under the client's name, or under a name that all sessions share. In the
        // second case, `renamed` gets the messages with the shared name.
        let has_statement = is_attempt
            || use_on_node(ctx, &self.core.servers, node, &execution, &prepared)
            || self.core.servers.backend(ctx.pool, node).is_some_and(|backend| {
                put_with_shared_name(backend, &prepared, &execution, messages, &mut renamed)
            });
        if !has_statement {
            return match self.copies.prepare_shared(ctx, &self.core, node, &prepared) {
                true => Err(WaitFor::InternalQuery.into()),
                false => Ok(None),
            };
        }
        if !execution.statement.is_empty() {
            ctx.client.count(SessionCount::Binds, 1);
        }
        if self.core.state.transaction().is_some() {
            // A later sync group of the transaction may execute the portal again.
            let portal = Portal::new(Some(node), Some(Rc::clone(&prepared)), write, None);
            portal.note_execute(execution.portal, execution.row_limit);
            self.core.state.prepared_mut().bind(execution.portal, portal);
        }
        self.begin_request(ctx, Some(node));
        self.begin_statement(ctx, plan, prepared.query(), prepared.text());
        self.core.requests.time(
            ctx,
            node,
            StatementKind::Execute(Some(Rc::clone(&prepared))),
            prepared.text(),
            self.chooser.rule(),
        );
        if execution.row_limit != 0 {
            self.core.requests.note_portal(execution.row_limit, false);
        }
        // A replay needs the client's own messages, not the renamed or prepared form.
        self.core.requests.note_sent(messages);
        if !is_attempt {
            self.core.servers.send_to(ctx, node, if renamed.is_empty() { messages } else { &renamed });
        }
        self.close_request(ctx, Some(node), OutstandingRequest::Sync { is_internal: false });
        Ok(Some(execution.length))
    }

    /// True if nothing needs to see the single messages of the next sync group.
    #[inline(always)]
    fn may_skip_messages(&self, ctx: &Ctx<'_>) -> bool {
        self.core.requests.is_all_answered()
            && ctx.routes.is_decided_by_catalog()
            && ctx.query_cache().is_none()
            && !logs_messages(&ctx.config)
    }

    /// Sends the prepared form of the sync group that is all of `rest`. `None`: the sync group runs as it is.
    #[inline(always)]
    fn attempt_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        plan: Plan,
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
        rest: &[u8],
    ) -> Option<()> {
        let is_alone =
            execution.portal.is_empty() && execution.row_limit == 0 && execution.length == rest.len();
        if !(execution.statement.is_empty()
            && self.wants_attempt(ctx, prepared.query(), prepared.text(), false)
            && is_alone)
        {
            return None;
        }
        // If the attempt fails, the client's messages are sent unchanged. Without a Parse, they need the statement on the
        // server.
        let on_server = self.core.servers.backend(ctx.pool, plan.node)?.statements.get(b"");
        if execution.parse.is_none() && on_server != Some(&prepared.id()) {
            return None;
        }
        let read = self.unnamed_read(prepared, execution)?;
        self.begin_attempt(ctx, plan, read, Some(prepared), rest)?;
        if execution.parse.is_some() {
            let parse =
                OutstandingRequest::Parse { name: Box::default(), id: prepared.id(), is_internal: false };
            self.core.servers.send_own(ctx, plan.node, |backend, _| backend.outstanding.push_back(parse));
        }
        Some(())
    }

    /// Defines the unnamed statement from the Parse of a single execution, so that the fast path also takes a new text.
    ///
    /// Returns false and defines nothing unless the statement may join a batch or run with `auto_prepare`.
    #[inline(never)]
    fn define_unnamed(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Result<bool, Halt> {
        if !(ctx.config.auto_prepare || ctx.routes.batches_reads && self.core.state.transaction().is_none()) {
            return Ok(false);
        }
        let execution = SingleExecution::read_with_row_limit(rest).filter(|it| {
            it.statement.is_empty() && it.portal.is_empty() && it.length <= MAX_STATEMENT_LENGTH
        });
        let Some(message) = execution.and_then(|it| it.parse) else { return Ok(false) };
        let text = frontend::parse(frame::body(message))?.text;
        let query = ctx.parse(text, self.core.state.gucs().encoding())?;
        self.route_if_forced(ctx, &query, text)?;
        let may_join = self.cached_route(ctx, &query).is_some() && self.may_join_batch(ctx, &query, None)
            || self.wants_attempt(ctx, &query, text, false);
        if may_join {
            self.core.state.add_statement(
                ctx,
                &self.core.requests,
                b"",
                &query,
                text.into(),
                PrepareSource::Message(message.into()),
            );
        }
        Ok(may_join)
    }

    /// Handles Parse: records the statement in the session, so that other connections can get a copy, and sends it to a
    /// node.
    #[inline(never)]
    pub(super) fn parse_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let is_long = header.length > MAX_STATEMENT_LENGTH;
        // The session keeps both text and message, which takes twice the length. The factor 6 leaves room for other
        // statements.
        if is_long && (!ctx.config.shares_connections() || ctx.exceeds_memory_limit(6 * header.length)) {
            return self.long_parse(ctx, header, rest);
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let parse = frontend::parse(frame::body(whole))?;
        check_statement_name(parse.name)?;
        self.expect_sequence_read(rest);
        let is_taken = !parse.name.is_empty() && self.core.state.prepared().statements().contains(parse.name);
        if self.core.requests.outstanding() > 0
            && (is_taken || self.core.state.prepared().is_closing(&self.core.requests, parse.name))
        {
            // Whether the name is in use is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        if let Some(command) = crate::admin::console::parse_console_command(parse.text) {
            return self.console_parse(ctx, &parse, command, header.length);
        }
        if ctx.query_cache().is_some()
            && let Some(length) = self.execution_from_cache(ctx, rest)?
        {
            return Ok(length);
        }
        let query = match is_long {
            true => Rc::new(ParsedQuery::too_long(parse.text)),
            false => ctx.parse(parse.text, self.core.state.encoding_of_next_text(&self.core.requests))?,
        };
        self.chooser.allow_sync_group_to_wait(ctx, &self.core.requests, rest);
        if let Some(step) = self.begin_transaction_in_sync_group(ctx, &query, parse.text, rest) {
            return step;
        }
        self.begin_repetition(ctx, &query, parse.text, rest)?;
        // lib/pq sends Parse, Describe and Sync before each execution. A statement that the connection keeps can answer
        // these without parsing the text again.
        let may_use_kept = parse.name.is_empty()
            && frame::messages(rest).map(|(_, message)| message).skip(1).eq(DESCRIBE_UNNAMED)
            && rest.len() == header.length + DESCRIBE_UNNAMED.iter().map(|it| it.len()).sum::<usize>()
            && self.wants_kept_description(ctx, &query, parse.text);
        let (node, write) = self.route_in_sync_group(ctx, &query, parse.text)?;
        // A duplicate name must be rejected by the server, which therefore needs the existing statement.
        let existing = self
            .core
            .state
            .prepared()
            .statements()
            .get(parse.name)
            .filter(|_| !parse.name.is_empty())
            .cloned();
        let id = match existing {
            Some(existing) => {
                reserve_name(ctx, &self.core.servers, node, &existing);
                REJECTED_ID
            }
            None => {
                let (text, message) = self.shared_bytes(&parse, whole);
                self.core.state.add_statement(
                    ctx,
                    &self.core.requests,
                    parse.name,
                    &query,
                    text,
                    PrepareSource::Message(message),
                )
            }
        };
        ctx.client.log_unparsed(&query, parse.text);
        if !parse.name.is_empty() {
            ctx.client.count(SessionCount::ClientParses, 1);
        }
        if frame::messages(rest).skip(1).map(|(it, _)| it.kind).find(|kind| *kind != frontend::DESCRIBE)
            == Some(frontend::SYNC)
        {
            self.core.requests.time_description(ctx.shared);
        }
        if may_use_kept && self.describe_by_kept_statement(ctx, node, &parse, rest).is_some() {
            return Ok(rest.len());
        }
        send_parse(ctx, &self.core.servers, node, parse.name, parse.text, id);
        self.core.requests.note_sync_group_message();
        self.core.send_to_node(ctx, node, whole);
        query_parameter_types(ctx, &self.core, node, parse.name, id);
        // A Bind that follows at once reuses this route.
        self.copies.note_parsed(&self.core.requests, id, node, write);
        Ok(header.length)
    }

    /// Returns the text and the message of a Parse. Clients without named statements repeat the same one, which is not copied again.
    fn shared_bytes(&self, parse: &frontend::Parse<'_>, whole: &[u8]) -> (Rc<[u8]>, Rc<[u8]>) {
        let known =
            self.core.state.prepared().statements().get(parse.name).filter(|it| it.console().is_none());
        match known.and_then(|it| Some((it.text(), it.message().filter(|message| ***message == *whole)?))) {
            Some((text, message)) => (Rc::clone(text), Rc::clone(message)),
            None => (parse.text.into(), whole.into()),
        }
    }

    /// Completes a `Parse Describe Sync` of the unnamed statement by describing a statement that the connection keeps.
    fn describe_by_kept_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        parse: &frontend::Parse<'_>,
        rest: &[u8],
    ) -> Option<()> {
        let prepared = Rc::clone(self.core.state.prepared().statements().get(b"")?);
        let read = Read { text: parse.text, types: parse.types_raw, request: None };
        self.begin_description(ctx, node, (prepared.query(), read), rest)?;
        // Record the client's messages as outstanding. The server has not parsed the unnamed statement, so its entry is
        // removed.
        send_parse(ctx, &self.core.servers, node, b"", parse.text, prepared.id());
        expect_description(ctx, &self.core.servers, node, Some(&prepared));
        self.core.servers.send_own(ctx, node, |backend, _| _ = backend.statements.remove(b""));
        self.core.requests.note_sent(rest);
        self.close_request(ctx, Some(node), OutstandingRequest::Sync { is_internal: false });
        Some(())
    }

    /// Begins the sync group on a connection that keeps its settings, if the group only repeats a SET that the connection
    /// has.
    fn begin_repetition(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        rest: &[u8],
    ) -> Result<(), Halt> {
        if !self.core.may_repeat_settings(query) {
            return Ok(());
        }
        let executes = SingleExecution::read(rest).is_some();
        if executes || only_prepares(rest) {
            let Plan { node, .. } = self.plan(ctx, query, text, Messages::SingleExecution)?;
            if self.core.is_repeating_settings(ctx, node) {
                if executes {
                    self.core.show_repeated_settings(ctx, node, query);
                }
                self.begin_sync_group(ctx, node);
            }
        }
        Ok(())
    }

    /// Handles a Parse message that is too long to keep: only the primary gets the statement.
    fn long_parse(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let body = frame::body(rest);
        let Some(end) = memchr::memchr(0, body.get(..body.len().min(MAX_SHORT_MESSAGE)).unwrap_or_default())
        else {
            if body.len() >= MAX_SHORT_MESSAGE {
                return Err(Halt::violation("the statement name of a Parse message is too long"));
            }
            return Err(Halt::Incomplete);
        };
        let name = body.get(..end).unwrap_or_default();
        check_statement_name(name)?;
        let (query, outline) = self.outline_long_text(ctx, header, rest, end + 1)?;
        let query = Rc::new(query);
        let (node, _) = self.route_in_sync_group(ctx, &query, outline.as_bytes())?;
        let id = self.core.state.add_statement(
            ctx,
            &self.core.requests,
            name,
            &query,
            outline.as_bytes().into(),
            PrepareSource::OnlyOnNode(node),
        );
        send_parse(ctx, &self.core.servers, node, name, TOO_LONG_STATEMENT.as_bytes(), id);
        self.core.requests.note_sync_group_message();
        self.core.send_frame(ctx, node, header, rest)
    }

    /// Handles Bind: chooses the node of the portal, and copies the statement to its connection if necessary.
    #[inline(never)]
    pub(super) fn bind_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let body = rest.get(5..header.length.min(rest.len())).unwrap_or_default();
        let head = bind_names(header, rest)?;
        let (portal, statement) = (head.portal, head.statement);
        let prepared = self.core.state.prepared().statements().get(statement).cloned();
        if let Some(prepared) = &prepared
            && let Some(command) = prepared.console().cloned()
        {
            return self.console_bind(ctx, portal, prepared, command, header.length, rest);
        }
        if ctx.query_cache().is_some()
            && let Some(length) = self.execution_from_cache(ctx, rest)?
        {
            return Ok(length);
        }
        // The server skips an outstanding Close after an error, so it is not known yet whether the statement exists.
        if self.core.state.prepared().is_closing(&self.core.requests, statement) {
            return Err(WaitFor::Responses.into());
        }
        self.chooser.allow_sync_group_to_wait(ctx, &self.core.requests, rest);
        if let Some(prepared) = &prepared
            && let Some(step) =
                self.begin_transaction_in_sync_group(ctx, prepared.query(), prepared.text(), rest)
        {
            return step;
        }
        if let Some(prepared) = &prepared
            && self.core.may_repeat_settings(prepared.query())
            && matches!(prepared.source(), PrepareSource::Message(_))
            && prepared.literal_settings().is_none_or(|it| *it == self.core.state.literal_settings())
        {
            self.begin_repetition(ctx, prepared.query(), prepared.text(), rest)?;
        }
        let (node, write, signaled_pid) = self.route_bind(ctx, portal, prepared.as_ref(), header, rest)?;
        if is_prepare_outstanding(ctx, &self.core, node, statement) {
            return Err(WaitFor::InternalQuery.into());
        }
        if let Some(prepared) = &prepared {
            // Some routes of a Bind do not pass `plan`.
            let plan = Plan { node, write, is_plain: false };
            if let Some(statement) = self.plan_use(ctx, plan, prepared.query(), Messages::PartOfSyncGroup) {
                self.discard_foreign_plans(ctx, node, prepared.query(), &statement)?;
            }
            let count = || frontend::bind(body).ok().map(|bind| bind.parameter_count);
            let is_rejected = reject_parameter_count(ctx, &self.core.servers, node, prepared, count)
                || self.core.state.still_failed_on(&self.core.requests) == Some(node)
                    && reject_parsed_parameter_count(ctx, &self.core.servers, node, prepared, count());
            if !is_rejected {
                self.copies.ensure_prepared(ctx, &self.core, node, prepared)?;
            }
            close_after_use(ctx, &self.core, node, prepared);
            self.core.servers.log_sent_message(ctx, node, "Bind: ", prepared.text());
            self.note_bound_setting_names(ctx, prepared.query(), body);
        } else if statement.is_empty() {
            // The session has no unnamed statement, and must not bind the one that another session has left on the
            // connection.
            close_unnamed_statement(ctx, &self.core.servers, node);
        }
        // Counted only here, since a Bind that waits is handled again from the start.
        if !statement.is_empty() {
            ctx.client.count(SessionCount::Binds, 1);
        }
        let with_values = prepared.as_ref().and_then(|it| self.parse_with_saved_sequences(ctx, it));
        self.core
            .state
            .prepared_mut()
            .bind(portal, Portal::new(Some(node), prepared, write, signaled_pid).with_values(body));
        self.core.requests.note_sync_group_message();
        self.core.requests.note_bind();
        if let Some(parse) = with_values {
            return self.bind_rewritten(ctx, node, &parse, header, rest);
        }
        self.core.send_frame(ctx, node, header, rest)
    }

    /// Returns the node for the Bind at the start of `rest`, what its statement writes, and the process that it signals.
    fn route_bind(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        prepared: Option<&Rc<Prepared>>,
        header: Header,
        rest: &[u8],
    ) -> Result<(NodeId, WriteKind, Option<i32>), Halt> {
        let body = frame::body(rest.get(..header.length).unwrap_or(rest));
        let behind = rest.get(header.length..).unwrap_or_default();
        let signaled_parameter = prepared.and_then(|prepared| prepared.query().single()?.signaled.parameter);
        let needs_values = |it: &Rc<Prepared>| {
            it.query().single().is_some_and(|it| !it.set_config.is_empty())
                && header.length <= MAX_STATEMENT_LENGTH
        };
        // A Bind can be streamed once its names are known, unless its values matter: a process ID, or arguments of
        // `set_config`.
        if rest.len() < header.length && (signaled_parameter.is_some() || prepared.is_some_and(needs_values))
        {
            return Err(Halt::Incomplete);
        }
        let bound_pid =
            signaled_parameter.and_then(|parameter| frontend::bound_integer(body, parameter).ok().flatten());
        let signaled_pid = match prepared.filter(|it| it.query().signals_process) {
            Some(it) => self.signal_session(ctx, it.query(), it.text(), bound_pid)?,
            None => bound_pid,
        };
        let found = match signaled_parameter {
            Some(parameter) => self.node_for_signal(ctx, prepared.map(Rc::as_ref), body, parameter),
            None if let Some(prepared) = prepared
                && let Some(route) = self.node_for_bound_time(ctx, prepared, header, rest)? =>
            {
                Ok(route)
            }
            None => self
                .node_for_updatable_portal(ctx, portal, prepared.map(Rc::as_ref), behind)
                .unwrap_or_else(|| self.node_for_statement(ctx, prepared.map(Rc::as_ref))),
        };
        found.map(|(node, write)| (node, write, signaled_pid))
    }

    /// Returns the name of the read that a portal runs with EXECUTE, if the node could not prepare that read.
    fn unprepared_read(&self, node: NodeId, portal: &[u8]) -> Option<&[u8]> {
        let registry = self.core.state.prepared();
        let Kind::Execute(name) = &registry.portals().get(portal)?.prepared()?.query().single()?.kind else {
            return None;
        };
        let read = registry.statements().get(&self.core.state.gucs().encoding().name(name))?;
        let has_failed = registry.failed_prepares(&self.core.requests, read.id()).any(|it| it.node() == node);
        (has_failed && read.query().single()?.kind == Kind::Select).then(|| read.name())
    }

    pub(super) fn describe_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if let Some((command, formats)) = self.core.state.prepared_mut().console_target(target) {
            return self.console_describe(ctx, target, &command, &formats, whole.len());
        }
        let is_statement = target.kind == b'S';
        let prepared = match is_statement {
            true => self.core.state.prepared().statements().get(target.name).cloned(),
            // `single_execution` does not track types of the unnamed statement, which clients usually parse again.
            false => {
                let portal = self.core.state.prepared().portals().get(target.name);
                portal
                    .and_then(|portal| portal.prepared().cloned())
                    .filter(|prepared| !prepared.name().is_empty())
            }
        };
        let node = if is_statement {
            if self.core.state.prepared().is_closing(&self.core.requests, target.name) {
                return Err(WaitFor::Responses.into());
            }
            let (node, _) = self.node_for_statement(ctx, prepared.as_deref())?;
            if let Some(prepared) = &prepared {
                if is_prepare_outstanding(ctx, &self.core, node, target.name) {
                    return Err(WaitFor::InternalQuery.into());
                }
                let has_failed = self.core.state.still_failed_on(&self.core.requests) == Some(node);
                let avoids_analysis = has_failed || prepared.types().is_some();
                if !(avoids_analysis && prepare_for_description(ctx, &self.core.servers, node, prepared)) {
                    self.copies.ensure_prepared(ctx, &self.core, node, prepared)?;
                }
            } else if target.name.is_empty() {
                close_unnamed_statement(ctx, &self.core.servers, node);
            }
            node
        } else {
            self.node_for_portal(ctx, target.name)?
        };
        self.core.servers.log_sent_message(ctx, node, "", b"D message");
        expect_description(ctx, &self.core.servers, node, prepared.as_deref());
        self.core.requests.note_sync_group_message();
        self.core.requests.note_sent(whole);
        match self.unprepared_read(node, target.name).filter(|_| !is_statement) {
            // For the portal, the server would send NoData. Describing the missing statement causes an error instead, and
            // the client learns why the statement could not be prepared.
            Some(name) => {
                self.core.servers.send_own(ctx, node, |_, out| frontend::put_describe(out, b'S', name))
            }
            None => self.core.servers.send_to(ctx, node, whole),
        }
        Ok(whole.len())
    }

    pub(super) fn execute_message(&mut self, ctx: &mut Ctx<'_>, execute: Execute<'_>, whole: &[u8]) -> Step {
        let portal = execute.portal;
        if self.core.state.prepared_mut().console_portal(portal).is_some() {
            return self.console_execute(ctx, portal, execute.max_rows, whole.len());
        }
        if !ctx.shared.rules.all().is_empty()
            && let Some(prepared) =
                self.core.state.prepared().portals().get(portal).and_then(|it| it.prepared().cloned())
        {
            // Bind has applied the rules, but the portal may be from an earlier request, whose permit has ended.
            self.apply_rules(ctx, prepared.query(), prepared.text())?;
        }
        let node = self.node_for_portal(ctx, portal)?;
        let known = self.core.state.prepared().portals().get(portal);
        let (has_run, known) =
            (known.is_some_and(|it| it.note_execute(portal, execute.max_rows)), known.cloned());
        if let Some(portal) = &known
            && let Some(prepared) = portal.prepared()
        {
            self.begin_statement(
                ctx,
                Plan { node, write: portal.write(), is_plain: false },
                portal.bound().unwrap_or(prepared.query()),
                prepared.text(),
            );
            self.core.servers.log_sent_message(ctx, node, "Execute: ", prepared.text());
            // `auto_prepare` never applies on this path. The call only records the reason for the statistics.
            if prepared.name().is_empty() || needs_own_plan(ctx, &self.core, prepared) {
                self.wants_preparation(ctx, prepared.query(), prepared.text());
            } else {
                ctx.client.note_unprepared(None);
            }
            if let Some(pid) = portal.signaled_pid() {
                self.core.requests.note_signaled_process(pid);
            }
        } else {
            // The portal is a cursor, or was opened by a function.
            self.core.requests.note_unproven_statement();
        }
        let prepared = known.and_then(|portal| portal.prepared().cloned());
        let text = prepared.as_ref().map_or(&[][..], |prepared| prepared.text());
        self.core.requests.time(
            ctx,
            node,
            StatementKind::Execute(prepared.clone()),
            text,
            self.chooser.rule(),
        );
        self.core.requests.note_portal(execute.max_rows, has_run);
        self.core.requests.note_sync_group_message();
        self.core.send_to_node(ctx, node, whole);
        if let Some(prepared) = prepared {
            self.restore_settings_in_sync_group(ctx, node, prepared.query());
        }
        Ok(whole.len())
    }

    pub(super) fn close_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if self.core.state.prepared_mut().console_target(target).is_some() {
            self.drain(ctx)?;
            close_locally(ctx, &mut self.core, target);
            return Ok(whole.len());
        }
        if target.kind == b'S' {
            check_statement_name(target.name)?;
        }
        if target.kind == b'S' && self.core.requests.outstanding() > 0 {
            // Which statement has the name is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        let node = if target.kind == b'S' {
            let node = self
                .core
                .requests
                .sync_group_node()
                .or_else(|| self.core.state.failed_on())
                .or_else(|| self.core.servers.node_with_statement(ctx, target.name));
            self.set_sync_group_node(ctx, node)?
        } else if let Some(node) = self.node_of_held_cursor(ctx, target.name) {
            // This works in a failed transaction, too. After an earlier message of the sync group, the server may skip it.
            let is_first = self.core.requests.is_all_answered();
            self.set_sync_group_node(ctx, Some(node))?;
            if is_first {
                self.core.state.pinned_mut().close_cursor(&String::from_utf8_lossy(target.name));
            }
            node
        } else {
            self.node_for_portal(ctx, target.name)?
        };
        let mut statement = None;
        if target.kind == b'S' {
            statement = Some((target.name.into(), self.core.state.prepared_mut().begin_close(target.name)));
        } else {
            self.core.state.prepared_mut().close_portal(target.name);
        }
        if let Some(backend) = self.core.servers.backend(ctx.pool, node) {
            let there = if target.kind == b'S' { backend.statements.remove(target.name) } else { None };
            let is_there = statement.as_ref().is_some_and(|(_, id)| there == Some(*id));
            backend.outstanding.push_back(OutstandingRequest::Close {
                statement,
                existed: is_there,
                is_internal: false,
            });
        }
        self.core.servers.log_sent_message(ctx, node, "", b"C message");
        self.core.requests.note_sync_group_message();
        self.core.send_to_node(ctx, node, whole);
        Ok(whole.len())
    }

    pub(super) fn flush_message(&mut self, ctx: &mut Ctx<'_>, whole: &[u8]) -> Step {
        if let Some(node) = self.core.requests.sync_group_node() {
            self.core.send_to_node(ctx, node, whole);
        }
        Ok(whole.len())
    }

    pub(super) fn sync_message(&mut self, ctx: &mut Ctx<'_>, whole: &[u8]) -> Step {
        if let Some(node) = self.core.requests.copy_in() {
            // The server ignores Sync during COPY FROM STDIN.
            self.core.send_to_node(ctx, node, whole);
            return Ok(whole.len());
        }
        match self.core.requests.sync_group_node() {
            Some(node) => {
                self.close_request(ctx, Some(node), OutstandingRequest::Sync { is_internal: false });
                self.core.send_to_node(ctx, node, whole);
            }
            // No server has an open sync group, so pgbalancer answers the Sync, but not ahead of earlier responses.
            None if self.core.requests.outstanding() > 0 => return Err(WaitFor::Responses.into()),
            None => {
                self.core.requests.end_skipping();
                let status = self.core.state.status();
                if status == TxStatus::Idle {
                    self.core.state.close_portals();
                }
                ctx.send_ready_for_query(status);
            }
        }
        Ok(whole.len())
    }

    /// Returns the node for a prepared statement; an unknown one goes to a server, which reports the error.
    fn node_for_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        prepared: Option<&Prepared>,
    ) -> Result<(NodeId, WriteKind), Halt> {
        match prepared {
            Some(prepared) if let PrepareSource::OnlyOnNode(node) = prepared.source() => {
                self.set_sync_group_node(ctx, Some(*node)).map(|node| (node, WriteKind::AnyTable))
            }
            Some(prepared) => match self.copies.route_of_parsed(&self.core.requests, prepared.id()) {
                Some(_) if self.core.requests.must_wait_for_effects() => Err(WaitFor::Responses.into()),
                Some(route) => Ok(route),
                None => self.route_in_sync_group(ctx, prepared.query(), prepared.text()),
            },
            None => {
                let node = self.core.requests.sync_group_node();
                self.set_sync_group_node(ctx, node).map(|node| (node, WriteKind::No))
            }
        }
    }

    /// Returns the node that runs the server process given by a parameter of a Bind message.
    fn node_for_signal(
        &mut self,
        ctx: &mut Ctx<'_>,
        prepared: Option<&Prepared>,
        body: &[u8],
        parameter: u16,
    ) -> Result<(NodeId, WriteKind), Halt> {
        let pid = frontend::bound_integer(body, parameter).ok().flatten();
        let node = pid.and_then(|pid| ctx.shared.segment.connections.node_of_process(pid));
        // On the write node, normal routing also tells what the statement writes.
        let continues_on_write_node = |node| {
            self.core.requests.sync_group_node() == Some(node)
                && self.core.state.write_node(ctx) == Some(node)
        };
        match node.filter(|node| self.core.state.failed_on().is_none() && !continues_on_write_node(*node)) {
            // The earlier statements of the sync group belong to the same transaction, which cannot continue on another
            // node.
            Some(node)
                if self.core.requests.sent_statements() > 0
                    && self.core.requests.sync_group_node() != Some(node) =>
            {
                let text = "a process of another node cannot be signaled after other statements of a batch";
                Err(Halt::reject("0A000", text))
            }
            Some(node) => self.set_sync_group_node(ctx, Some(node)).map(|node| (node, WriteKind::No)),
            None => self.node_for_statement(ctx, prepared),
        }
    }

    /// Returns the write node if the name may be that of a cursor WITH HOLD.
    fn node_of_held_cursor(&self, ctx: &Ctx<'_>, portal: &[u8]) -> Option<NodeId> {
        let state = &self.core.state;
        let is_cursor = !portal.is_empty()
            && state.pinned().has_cursors()
            && state.prepared().portals().get(portal).is_none();
        is_cursor.then(|| state.write_node(ctx))?
    }

    /// Moves the sync group to the node for a message about this portal, and returns that node.
    fn node_for_portal(&mut self, ctx: &mut Ctx<'_>, portal: &[u8]) -> Result<NodeId, Halt> {
        let bound = self.core.state.prepared().portals().get(portal).and_then(|portal| portal.node());
        let here = bound.filter(|_| bound == self.core.requests.sync_group_node());
        // A portal exists only where it was bound. But if the transaction has failed on another node, that node must report
        // the error. A portal on the node of the open sync group stays there in any case.
        let node = here
            .or_else(|| self.core.state.failed_on())
            .or(bound)
            .or_else(|| self.node_of_held_cursor(ctx, portal))
            .or(self.core.requests.sync_group_node());
        self.set_sync_group_node(ctx, node)
    }

    /// Chooses the node for a statement of a sync group, and moves the group there. Also returns what the statement writes.
    pub(super) fn route_in_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) -> Result<(NodeId, WriteKind), Halt> {
        // An outstanding statement such as BEGIN or SET may change the route, depending on whether it succeeds.
        if self.core.requests.must_wait_for_effects() {
            return Err(WaitFor::Responses.into());
        }
        let Plan { node, write, .. } = self.plan(ctx, query, text, Messages::PartOfSyncGroup)?;
        self.set_sync_group_node(ctx, Some(node)).map(|node| (node, write))
    }

    /// Attaches `node` and moves the sync group to it. `None`: the node where the transaction has failed, or else the write
    /// node.
    pub(super) fn set_sync_group_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: Option<NodeId>,
    ) -> Result<NodeId, Halt> {
        let write_node = self.core.state.transaction().and_then(|tx| tx.failed_on().or(tx.write_node()));
        let Some(node) = node.or(write_node).or(ctx.view.default_node()) else {
            return Err(self.core.wait_for_any_node(ctx));
        };
        if self.core.requests.sync_group_node() == Some(node) {
            return Ok(node);
        }
        // This ends a group on another node with an internal Sync, and waits for the responses of that node.
        self.core.drain(ctx, Some(node))?;
        if self.core.must_wait_to_begin(ctx) {
            return Err(wait_to_begin(ctx, &self.core.requests));
        }
        match self.core.attach_node(ctx, node) {
            Attach::Ready(_) => {
                self.begin_sync_group(ctx, node);
                Ok(node)
            }
            Attach::Wait(reason) => Err(reason.into()),
            Attach::Failed => Err(self.core.wait_for_node(ctx, node)),
        }
    }

    fn begin_sync_group(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        self.chooser.send_sync_group_wait(ctx, &self.core.servers, node);
        self.begin_request(ctx, Some(node));
        self.core.requests.continue_on(node);
    }
}

/// True if the input begins with a Parse, perhaps a Describe of its statement, and a Sync.
fn only_prepares(input: &[u8]) -> bool {
    let mut messages = frame::messages(input).map(|(header, message)| (header.kind, frame::body(message)));
    let Some((frontend::PARSE, Ok(parse))) =
        messages.next().map(|(kind, body)| (kind, frontend::parse(body)))
    else {
        return false;
    };
    let describes = |(kind, body): &(u8, &[u8])| {
        *kind == frontend::DESCRIBE
            && frontend::describe(body).is_ok_and(|it| (it.kind, it.name) == (b'S', parse.name))
    };
    messages.take(2).find(|message| !describes(message)).is_some_and(|(kind, _)| kind == frontend::SYNC)
}
