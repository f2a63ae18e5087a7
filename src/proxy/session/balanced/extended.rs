//! Extended query protocol: statements and portals belong to the session, the nodes have copies.
//!
//! The messages up to a Sync are a sync group. A group that started with reads on a standby moves to the primary if
//! necessary: pgbalancer first ends it on the standby with a Sync of its own. Groups are pipelined as long as they go to the
//! same node and change nothing that routing depends on.
//!
//! This file forwards message by message what `execution_path.rs` does not take as a unit.
//! Parse and Bind choose a node; Execute follows its portal.

use std::rc::Rc;

use super::Balanced;
use super::decode::read_description;
use super::route::{Messages, ResolvedRoute};
use crate::pool::{OutstandingRequest, Reply, shared_name};
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT, bind_names};
use crate::session::code::note_suspended_portal;
use crate::session::commands::{bind_command, describe_command, parse_command};
use crate::session::core::requests::StatementKind;
use crate::session::core::servers::{Attach, wait_to_begin};
use crate::session::core::state::Portal;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::limits::outline_long_text;
use crate::session::prepared::{PrepareSource, Prepared, REJECTED_ID};
use crate::session::statements::{
    Imitation, PlanScope, can_describe_empty, cause_of_planning, check_statement_name, close_after_use,
    close_unnamed_statement, describe_entry, is_prepare_outstanding, plan_scope, prepare_empty,
    query_parameter_types, reject_parameter_count, reject_parsed_parameter_count, reserve_name, send_parse,
};
use crate::session::transaction::binds_transaction_time;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::frontend::{self, Execute, Target};
use base::wire::single_execution::SingleExecution;
use base::wire::sqlstate;
use routing::route::WriteKind;
use sql::{Kind, ParsedQuery};
use state::shm::{SessionCount, Unprepared};

impl Balanced {
    /// Handles Parse: records the statement in the session, so that other connections can get a copy, and sends it to a
    /// node.
    #[inline(never)]
    pub(super) fn parse_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let is_long = header.length > MAX_STATEMENT_LENGTH;
        // The input and the kept text take twice the length. The factor 6 leaves room for other
        // statements.
        if is_long && (!ctx.config.shares_connections() || ctx.exceeds_memory_limit(6 * header.length)) {
            return self.long_parse(ctx, header, rest);
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let parse = frontend::parse(frame::body(whole))?;
        check_statement_name(parse.name)?;
        self.sequences.look_ahead(&self.core.requests, rest);
        let is_taken = !parse.name.is_empty() && self.core.state.prepared().statements().contains(parse.name);
        if self.core.requests.outstanding() > 0
            && (is_taken || self.core.state.prepared().is_closing(&self.core.requests, parse.name))
        {
            // Whether the name is in use is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        if let Some(command) = admin::console::parse_console_command(parse.text) {
            return parse_command(ctx, &mut self.core, &parse, command, header.length);
        }

        let query = if is_long {
            Rc::new(ParsedQuery::too_long(parse.text))
        } else {
            ctx.parse(parse.text, self.core.state.encoding_of_next_text(&self.core.requests))?
        };
        self.begin_repetition(ctx, &query, parse.text, rest)?;
        let (node, write) = self.route_in_sync_group(ctx, &query, parse.text)?;
        if read_description(rest).is_none() {
            self.confirm_description(ctx, node, parse.text)?;
        }
        // A duplicate name must be rejected by the server, which therefore needs the existing statement.
        let existing = if parse.name.is_empty() {
            None
        } else {
            self.core.state.prepared().statements().get(parse.name).cloned()
        };
        let id = match existing {
            Some(existing) => {
                reserve_name(ctx, &self.core.servers, node, &existing);
                REJECTED_ID
            }
            None => self.core.state.add_statement(
                ctx,
                &self.core.requests,
                parse.name,
                &query,
                parse.text.into(),
                PrepareSource::Message(parse.types_raw.into()),
            ),
        };
        ctx.client.log_unparsed(&query, parse.text);
        if !parse.name.is_empty() {
            ctx.client.count(SessionCount::ClientParses, 1);
        }
        if frame::messages(rest).skip(1).map(|(it, _)| it.kind).find(|kind| *kind != frontend::DESCRIBE)
            == Some(frontend::SYNC)
        {
            self.core.requests.time_description(
                ctx.shared,
                parse.name.is_empty() && self.core.state.status() == TxStatus::Idle,
            );
        }

        send_parse(ctx, &mut self.core, node, parse.name, id, parse.text, whole);
        query_parameter_types(ctx, &self.core, node, parse.name, id);
        // A Bind that follows at once reuses this route.
        self.copies.note_parsed(&self.core.requests, id, node, write);
        Ok(header.length)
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
        if executes || read_description(rest).is_some() {
            let ResolvedRoute { node, .. } =
                self.resolve_route(ctx, query, text, Messages::SingleExecution)?;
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
        let (query, outline) = outline_long_text(ctx, &self.core.state, header, rest, end + 1)?;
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
        let received = rest.get(..header.length).unwrap_or(rest);
        send_parse(ctx, &mut self.core, node, name, id, TOO_LONG_STATEMENT.as_bytes(), received);
        Ok(ctx.client.skip_or_stream(header, rest, Some(node)))
    }

    /// Handles Bind: chooses the node of the portal, and copies the statement to its connection if necessary.
    #[inline(never)]
    pub(super) fn bind_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let body = rest.get(5..header.length.min(rest.len())).unwrap_or_default();
        let head = bind_names(header, rest)?;
        let portal = head.portal;
        let statement = head.statement;
        let prepared = self.core.state.prepared().statements().get(statement).cloned();
        if let Some(prepared) = &prepared
            && let Some(command) = prepared.console().cloned()
        {
            return bind_command(ctx, &mut self.core, portal, prepared, command, header.length, rest);
        }

        // The server skips an outstanding Close after an error, so it is not known yet whether the statement exists.
        if self.core.state.prepared().is_closing(&self.core.requests, statement) {
            return Err(WaitFor::Responses.into());
        }
        if let Some(prepared) = &prepared
            && self.core.may_repeat_settings(prepared.query())
            && matches!(prepared.source(), PrepareSource::Message(_))
            && prepared.literal_settings().is_none_or(|it| *it == self.core.state.literal_settings())
        {
            self.begin_repetition(ctx, prepared.query(), prepared.text(), rest)?;
        }
        let (node, write, signaled_pid) = self.route_bind(ctx, portal, prepared.as_ref(), header, rest)?;
        ctx.may_wait_here()?;
        if is_prepare_outstanding(ctx, &self.core, node, statement) {
            return Err(WaitFor::InternalQuery.into());
        }
        let mut shared_id = None;
        if let Some(prepared) = &prepared {
            // Some routes of a Bind do not pass `route`.
            let route = ResolvedRoute { node, write, is_plain: false };
            if let Some(statement) = self.plan_use(ctx, route, prepared.query(), Messages::PartOfSyncGroup) {
                self.discard_foreign_plans(ctx, node, prepared.query(), &statement)?;
            }
            let count = || frontend::bind(body).ok().map(|bind| bind.parameter_count);
            let is_rejected = reject_parameter_count(ctx, &self.core.servers, node, prepared, count)
                || (self.core.state.still_failed_on(&self.core.requests) == Some(node)
                    && reject_parsed_parameter_count(ctx, &self.core.servers, node, prepared, count()));
            if !is_rejected {
                let values = body.get(portal.len() + statement.len() + 2..).unwrap_or_default();
                shared_id = self.copies.provide_copy(ctx, &self.core, node, prepared, body, values)?;
            }
            prepared.note_execution();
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
        let has_saved_values =
            prepared.as_ref().is_some_and(|it| self.sequences.parse_rewritten(ctx, &self.core, node, it));
        self.core
            .state
            .prepared_mut()
            .bind(portal, Portal::new(Some(node), prepared, write, signaled_pid).with_values(body));
        self.core.requests.note_sync_group_message();
        self.core.requests.note_bind();
        let name_on_server: &[u8] = match shared_id {
            _ if has_saved_values => b"",
            Some(id) => &shared_name(id),
            None => return self.core.send_frame(ctx, node, header, rest),
        };
        let received = rest.get(..header.length).unwrap_or(rest);
        self.core.requests.note_sent(received);
        self.core.servers.send_own(ctx, node, |_, out| {
            frontend::put_renamed_bind(out, received, header.length, &head, name_on_server)
        });
        Ok(ctx.client.skip_or_stream(header, rest, Some(node)))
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
        // A long Bind is streamed once its names are known, unless a value is a process ID.
        if rest.len() < header.length && signaled_parameter.is_some() {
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
                && binds_transaction_time(ctx, &self.core, prepared, body)? =>
            {
                // A rejection ends the open sync group, so the statement is admitted before the group is opened.
                self.admit_statement(ctx, prepared.query(), prepared.text(), false)?;
                // Opening the sync group on the write node forces the route: a group that runs there stays there.
                self.set_sync_group_node(ctx, None)?;
                self.route_in_sync_group(ctx, prepared.query(), prepared.text())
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
            return describe_command(
                ctx,
                &mut self.core,
                &self.chooser,
                target,
                &command,
                &formats,
                whole.len(),
            );
        }
        let is_statement = target.kind == frontend::STATEMENT;
        let prepared = if is_statement {
            self.core.state.prepared().statements().get(target.name).cloned()
        } else {
            // `forward_execution` does not track types of the unnamed statement, which clients usually parse again.
            let portal = self.core.state.prepared().portals().get(target.name);
            portal
                .and_then(|portal| portal.prepared().cloned())
                .filter(|prepared| !prepared.name().is_empty())
        };
        let node = if is_statement {
            if self.core.state.prepared().is_closing(&self.core.requests, target.name) {
                return Err(WaitFor::Responses.into());
            }
            let (node, _) = self.node_for_statement(ctx, prepared.as_deref())?;
            if let Some(prepared) = &prepared {
                ctx.may_wait_here()?;
                if is_prepare_outstanding(ctx, &self.core, node, target.name) {
                    return Err(WaitFor::InternalQuery.into());
                }
                let has_failed = self.core.state.still_failed_on(&self.core.requests) == Some(node);
                let avoids_analysis = has_failed || prepared.types().is_some();
                let can_be_empty = can_describe_empty(ctx, &self.core.servers, node, prepared);
                if can_be_empty && avoids_analysis {
                    prepare_empty(ctx, &self.core.servers, node, prepared);
                } else if can_be_empty && self.core.requests.outstanding() > 0 {
                    // An earlier request may fail the transaction.
                    return Err(WaitFor::Responses.into());
                } else {
                    self.copies.ensure_prepared(ctx, &self.core, node, prepared)?;
                }
            } else if target.name.is_empty() {
                close_unnamed_statement(ctx, &self.core.servers, node);
            }
            node
        } else {
            let node = self.node_for_portal(ctx, target.name)?;
            self.restore_cached_portal(ctx, node, target.name);
            node
        };
        self.core.servers.log_sent_message(ctx, node, "", b"D message");
        self.core.requests.note_sync_group_message();
        let entry = describe_entry(prepared.as_deref());
        if !is_statement && let Some(name) = self.unprepared_read(node, target.name) {
            // For the portal, the server would send NoData. Describing the missing statement causes an error instead, and
            // the client learns why the statement could not be prepared.
            let mut out = Vec::new();
            frontend::put_describe(&mut out, frontend::STATEMENT, name);
            self.core.requests.note_sent(whole);
            self.core.servers.connection(ctx.pool, node).send(ctx.wire, &out, [entry]);
        } else {
            self.core.forward(ctx, node, whole, entry);
        }
        Ok(whole.len())
    }

    pub(super) fn execute_message(&mut self, ctx: &mut Ctx<'_>, execute: Execute<'_>, whole: &[u8]) -> Step {
        let portal = execute.portal;
        if self.core.state.prepared_mut().console_portal(portal).is_some() {
            return self.commands.execute_portal(
                ctx,
                &mut self.core,
                &mut self.chooser,
                &execute,
                whole.len(),
            );
        }
        if !ctx.shared.rules.all().is_empty()
            && let Some(prepared) =
                self.core.state.prepared().portals().get(portal).and_then(|it| it.prepared().cloned())
        {
            self.limits.apply_rules(
                ctx,
                &mut self.core,
                &mut self.chooser,
                prepared.query(),
                prepared.text(),
                true,
            )?;
        }
        let node = self.node_for_portal(ctx, portal)?;
        self.restore_cached_portal(ctx, node, portal);
        let known = self.core.state.prepared().portals().get(portal);
        let has_run = known.is_some_and(|it| it.note_execute(portal, execute.max_rows));
        let known = known.cloned();
        if let Some(portal) = &known
            && let Some(prepared) = portal.prepared()
        {
            self.begin_statement(
                ctx,
                ResolvedRoute { node, write: portal.write(), is_plain: false },
                portal.bound().unwrap_or(prepared.query()),
                prepared.text(),
            );
            self.core.servers.log_sent_message(ctx, node, "Execute: ", prepared.text());
            self.note_stepwise_execution(ctx, prepared, execute.portal);
            if execute.max_rows > 0 && !execute.portal.is_empty() {
                note_suspended_portal(ctx, &mut self.core, node, prepared.query());
            }
            if let Some(pid) = portal.signaled_pid() {
                self.core.requests.note_signaled_process(pid);
            }
        } else {
            // The portal is a cursor, or was opened by a function.
            self.core.requests.note_unproven_statement();
            self.core.requests.note_dependent_statement();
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

    /// Records why a statement is not prepared, and whether later reads of its sync group may be.
    fn note_stepwise_execution(&mut self, ctx: &mut Ctx<'_>, prepared: &Prepared, portal: &[u8]) {
        if ctx.client.route_entry_of(prepared.query()).is_none_or(|entry| entry.batch_group().is_err()) {
            self.core.requests.note_dependent_statement();
        }
        let scope = plan_scope(ctx, &self.core, prepared);
        if scope == PlanScope::Shared {
            return ctx.client.note_unprepared(None);
        }
        let of_messages = if portal.is_empty() { Unprepared::Pipeline } else { Unprepared::Protocol };
        // `on_request` may have found a reason in the values.
        let reason = self
            .unprepared_reason_of_text(ctx, prepared.query(), prepared.text())
            .or(ctx.client.unprepared());
        let cause = cause_of_planning(ctx, prepared, scope, reason.unwrap_or(of_messages));
        ctx.client.note_unprepared(Some(cause));
    }

    pub(super) fn close_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if self.core.state.prepared_mut().console_target(target).is_some() {
            self.drain(ctx)?;
            Imitation::new(ctx, &mut self.core).close(target).send();
            return Ok(whole.len());
        }
        if target.kind == frontend::STATEMENT {
            check_statement_name(target.name)?;
        }
        if target.kind == frontend::STATEMENT && self.core.requests.outstanding() > 0 {
            // Which statement has the name is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        let node = if target.kind == frontend::STATEMENT {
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
        let entry = if target.kind == frontend::STATEMENT {
            let id = self.core.state.prepared_mut().begin_close(target.name);
            let existed =
                self.core.servers.connection(ctx.pool, node).statements.remove(target.name) == Some(id);
            OutstandingRequest::Close {
                statement: Some((target.name.into(), id)),
                existed,
                reply: Reply::Forward,
            }
        } else {
            self.core.state.prepared_mut().close_portal(target.name);
            OutstandingRequest::Close { statement: None, existed: false, reply: Reply::Forward }
        };
        self.core.servers.log_sent_message(ctx, node, "", b"C message");
        self.core.requests.note_sync_group_message();
        self.core.forward(ctx, node, whole, entry);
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
                let end = OutstandingRequest::Sync { reply: Reply::Forward };
                self.close_request(&end);
                self.core.forward(ctx, node, whole, end);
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
    pub(super) fn node_for_statement(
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
                Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text))
            }
            Some(node) => self.set_sync_group_node(ctx, Some(node)).map(|node| (node, WriteKind::No)),
            None => self.node_for_statement(ctx, prepared),
        }
    }

    /// Returns the write node if the name may refer to a cursor WITH HOLD.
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
        let here = if bound == self.core.requests.sync_group_node() { bound } else { None };
        // A portal exists only where it was bound. But if the transaction has failed on another node, that node must report
        // the error. A portal on the node of the open sync group stays there in any case.
        let node = here
            .or_else(|| self.core.state.failed_on())
            .or(bound)
            .or_else(|| self.node_of_held_cursor(ctx, portal))
            .or(self.core.requests.sync_group_node());
        let node = self.set_sync_group_node(ctx, node)?;
        if portal.is_empty()
            && bound.is_none()
            && self.core.state.transaction().is_some_and(|tx| tx.has_dropped_portal())
        {
            self.core.servers.send_own(ctx, node, |backend, out| backend.put_hidden_portal_close(out, b""));
        }
        Ok(node)
    }

    /// Chooses the node for a statement of a sync group, and moves the group there. Also returns what the statement writes.
    pub(super) fn route_in_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) -> Result<(NodeId, WriteKind), Halt> {
        ctx.may_wait_here()?;
        // An outstanding statement such as BEGIN or SET may change the route, depending on whether it succeeds.
        if self.core.requests.must_wait_for_effects() {
            return Err(WaitFor::Responses.into());
        }
        let ResolvedRoute { node, write, .. } =
            self.resolve_route(ctx, query, text, Messages::PartOfSyncGroup)?;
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
        ctx.may_wait_here()?;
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
        self.begin_request(ctx, Some(node));
        self.core.requests.continue_on(node);
    }
}
