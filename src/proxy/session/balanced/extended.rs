//! Forwards the extended query protocol message by message, if the messages were not recognized as one request
//! (`decode.rs`).
//!
//! This file chooses the node for each message, and `session::prepared` gives that node the statements that it needs. Parse and
//! Bind are routed by their statement, and Execute follows its portal.
//!
//! A *node* is a PostgreSQL server. The *write node* is the one that has the open transaction, or else the primary. A prepared
//! statement belongs to the session, and is prepared again on each connection that needs it; that is a *copy* of the statement.
//! *Console* commands, such as `SHOW POOL_NODES`, are answered by pgbalancer itself.
//!
//! The messages up to a Sync are a *sync group*, which is open on one node at a time. If a group has begun with reads
//! on a standby and then needs the primary, pgbalancer ends it on the standby with a Sync of its own, and continues on
//! the primary. Several groups can be outstanding at once, as long as they go to the same node and change nothing that
//! routing depends on.
//!
//! Each handler returns the number of input bytes that it has consumed. If it must wait, the message stays in the input
//! and is handled again from the start.

use std::rc::Rc;

use super::Balanced;
use crate::pool::{OutstandingRequest, Reply, shared_name};
use crate::session::auto_prepare::unprepared_reason_of_text;
use crate::session::cache::restore_cached_portal;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, bind_names};
use crate::session::code::note_suspended_portal;
use crate::session::commands::{bind_command, describe_command, parse_command};
use crate::session::core::Core;
use crate::session::core::requests::StatementKind;
use crate::session::core::servers::{Attach, wait_to_begin};
use crate::session::decode::read_description;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::limits::outline_long_text;
use crate::session::node_choice::{Messages, ResolvedRoute};
use crate::session::prepared::{
    Imitation, PlanScope, Portal, PrepareSource, Prepared, cause_of_planning, check_statement_name,
    close_dropped_portal, described_statement, forward_close, forward_describe, forward_long_parse,
    forward_renamed_bind, node_for_updatable_portal, node_of_held_cursor, node_of_portal, plan_scope,
    wait_for_close, wait_for_copy, wait_for_name,
};
use crate::session::settings::{
    discard_foreign_plans, is_repeating_settings, look_at_binds, may_repeat_settings,
    note_bound_setting_names, note_plan_use, restore_settings_in_sync_group, show_repeated_settings,
};
use crate::session::transaction::binds_transaction_time;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::frontend::{self, Execute, Target};
use base::wire::single_execution::SingleExecution;
use base::wire::sqlstate;
use routing::route::WriteKind;
use sql::ParsedQuery;
use state::shm::{SessionCount, Unprepared};

impl Balanced {
    /// Handles Parse: records the statement in the session, so that other connections can get a copy, and sends it to a
    /// node.
    #[inline(never)]
    pub(super) fn parse_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let is_long = header.length > MAX_STATEMENT_LENGTH;
        // With shared connections, even a long statement is kept if memory allows, because it would otherwise tie the session to
        // the one connection that has it. The input and the kept text take twice its length, and the factor 6 leaves room for other
        // statements.
        if is_long && (!ctx.config.shares_connections() || ctx.exceeds_memory_limit(6 * header.length)) {
            return self.long_parse(ctx, header, rest);
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let parse = frontend::parse(frame::body(whole))?;
        check_statement_name(parse.name)?;
        self.sequences.look_ahead(&self.core.requests, rest);
        wait_for_name(&self.core, parse.name)?;
        if let Some(command) = admin::console::parse_console_command(parse.text) {
            return parse_command(ctx, &mut self.core, &parse, command, header.length);
        }

        let query = if is_long {
            Rc::new(ParsedQuery::too_long(parse.text))
        } else {
            ctx.parse(parse.text, self.core.state.settings().encoding_of_next_text(&self.core.requests)?)?
        };
        look_at_binds(ctx, &query, (parse.name, parse.text), rest);
        self.begin_repetition(ctx, &query, parse.text, rest)?;
        let (node, write) = self.route_in_sync_group(ctx, &query, parse.text)?;
        // If we have answered a Describe of this text from memory, a server must confirm those types before a second Parse replaces
        // the statement. A request that asks for the description again needs no such check.
        if read_description(rest).is_none() {
            self.copies.confirm_description(ctx, &mut self.core, node, parse.text)?;
        }
        // A request that only parses and describes is timed, which shows what answering it from memory would save.
        if frame::messages(rest).skip(1).map(|(it, _)| it.kind).find(|kind| *kind != frontend::DESCRIBE)
            == Some(frontend::SYNC)
        {
            self.core.requests.time_description(
                ctx.shared,
                parse.name.is_empty() && self.core.state.status() == TxStatus::Idle,
            );
        }
        self.copies.forward_parse(ctx, &mut self.core, (node, write), &parse, &query, whole);
        Ok(header.length)
    }

    /// If the sync group at the start of `rest` consists of one SET, tries to open it on a pooled connection that has this setting
    /// already, without resetting that connection (`settings/repeated.rs`). Otherwise the caller routes the message as usual.
    ///
    /// Clients often send the same SET commands after each login. Resetting a connection only to give it the same settings again
    /// would waste round trips.
    fn begin_repetition(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        rest: &[u8],
    ) -> Result<(), Halt> {
        if !may_repeat_settings(&self.core, query) {
            return Ok(());
        }
        let executes = SingleExecution::read(rest).is_some();
        if executes || read_description(rest).is_some() {
            let ResolvedRoute { node, .. } =
                self.resolve_route(ctx, query, text, Messages::SingleExecution)?;
            if is_repeating_settings(ctx, &self.core, node) {
                if executes {
                    show_repeated_settings(ctx, &self.core, node, query);
                }
                self.begin_request(ctx, Some(node));
                self.core.requests.continue_on(node);
            }
        }
        Ok(())
    }

    /// Handles a Parse message that is too long to keep. It is streamed to one node, which is then the only one with
    /// this statement.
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
        let received = rest.get(..header.length).unwrap_or(rest);
        forward_long_parse(ctx, &mut self.core, node, name, query, outline.as_bytes(), received);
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

        wait_for_close(&self.core, statement)?;
        if let Some(prepared) = &prepared {
            look_at_binds(ctx, prepared.query(), (statement, prepared.text()), rest);
        }
        if let Some(prepared) = &prepared
            && may_repeat_settings(&self.core, prepared.query())
            && matches!(prepared.source(), PrepareSource::Message(_))
            && prepared
                .literal_settings()
                .is_none_or(|it| *it == self.core.state.settings().literal_settings())
        {
            self.begin_repetition(ctx, prepared.query(), prepared.text(), rest)?;
        }
        let (node, write, signaled_pid) = self.route_bind(ctx, portal, prepared.as_ref(), header, rest)?;
        wait_for_copy(ctx, &self.core, node, statement)?;
        if let Some(prepared) = &prepared {
            // A plan that another session has cached on this connection may have that session's settings built in, and must then be
            // discarded. Routing normally checks this, but a Bind can get its node without being routed.
            if let Some(statement) = note_plan_use(ctx, &mut self.core, false, prepared.query(), true) {
                discard_foreign_plans(ctx, &mut self.core, node, prepared.query(), &statement)?;
            }
        }
        let shared_id =
            self.copies.prepare_for_bind(ctx, &self.core, node, prepared.as_deref(), &head, body)?;
        if let Some(prepared) = &prepared {
            note_bound_setting_names(ctx, &mut self.core.state, prepared.query(), body);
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
        // The server may have the statement under another name: as the unnamed one, rewritten with saved values for
        // `lastval()`, or as a copy that sessions share.
        let name_on_server: &[u8] = match shared_id {
            _ if has_saved_values => b"",
            Some(id) => &shared_name(id),
            None => return self.core.send_frame(ctx, node, header, rest),
        };
        Ok(forward_renamed_bind(ctx, &mut self.core, node, header, rest, &head, name_on_server))
    }

    /// Returns the node for the Bind at the start of `rest`, what its statement writes, and the process ID that it passes to
    /// `pg_cancel_backend()` or `pg_terminate_backend()`.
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
        // In three cases the Bind itself decides the node: a value is the ID of a server process, a value such as `now`
        // needs the primary's transaction time, or the portal may be used for `WHERE CURRENT OF`.
        let found = match (signaled_parameter, prepared) {
            (Some(_), _) if let Some(node) = node_for_signal(ctx, &self.core, bound_pid)? => {
                self.set_sync_group_node(ctx, Some(node)).map(|node| (node, WriteKind::No))
            }
            (None, Some(prepared)) if binds_transaction_time(ctx, &self.core, prepared, body)? => {
                // An operator's rule may reject the statement, which ends the open sync group. So that check comes before the group
                // is opened.
                self.admit_statement(ctx, prepared.query(), prepared.text(), false)?;
                // Opening the sync group on the write node forces the route: a group that runs there stays there.
                self.set_sync_group_node(ctx, None)?;
                self.route_in_sync_group(ctx, prepared.query(), prepared.text())
            }
            (None, Some(prepared))
                if let Some(node) =
                    node_for_updatable_portal(ctx, &mut self.core.state, portal, prepared, behind) =>
            {
                self.set_sync_group_node(ctx, Some(node)).map(|node| (node, WriteKind::No))
            }
            _ => self.node_for_statement(ctx, prepared.map(Rc::as_ref)),
        };
        found.map(|(node, write)| (node, write, signaled_pid))
    }

    /// Handles Describe. A statement is described where it would run, and a portal where it was bound.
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
        let prepared = described_statement(&self.core, target);
        let node = if target.kind == frontend::STATEMENT {
            wait_for_close(&self.core, target.name)?;
            let (node, _) = self.node_for_statement(ctx, prepared.as_deref())?;
            self.copies.prepare_for_describe(ctx, &self.core, node, target.name, prepared.as_deref())?;
            node
        } else {
            let node = self.node_for_portal(ctx, target.name)?;
            restore_cached_portal(ctx, &mut self.core, node, target.name);
            node
        };
        forward_describe(ctx, &mut self.core, node, target, prepared.as_deref(), whole);
        Ok(whole.len())
    }

    /// Handles Execute. Only now does the statement run, so this is where an operator's statement rules apply, and where it is
    /// counted, logged and timed.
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
        // Which statement an SQL EXECUTE runs depends on whether an outstanding PREPARE succeeds.
        if self.core.requests.must_wait_for_effects()
            && let Some(prepared) =
                self.core.state.prepared().portals().get(portal).and_then(Portal::prepared)
            && prepared.query().statements.iter().any(|it| it.run_statement().prepared_name().is_some())
        {
            return Err(WaitFor::Responses.into());
        }
        let node = self.node_for_portal(ctx, portal)?;
        restore_cached_portal(ctx, &mut self.core, node, portal);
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
            // The portal is a cursor, or was opened by a function. We do not know its statement, so we must assume that it writes,
            // and that it depends on the implicit transaction.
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
            restore_settings_in_sync_group(ctx, &mut self.core, node, prepared.query());
        }
        Ok(whole.len())
    }

    /// Records for the statistics why this execution is not prepared automatically. Also records if the statement depends on the
    /// implicit transaction of its sync group, because later reads of the group then cannot be prepared either: a failure of their
    /// prepared form would end that transaction.
    fn note_stepwise_execution(&mut self, ctx: &mut Ctx<'_>, prepared: &Prepared, portal: &[u8]) {
        if ctx.client.route_entry_of(prepared.query()).is_none_or(|entry| entry.batch_group().is_err()) {
            self.core.requests.note_dependent_statement();
        }
        let scope = plan_scope(ctx, &self.core, prepared);
        if scope == PlanScope::Shared {
            return ctx.client.note_unprepared(None);
        }
        let of_messages = if portal.is_empty() { Unprepared::Pipeline } else { Unprepared::Protocol };
        // `on_request` may have tried to prepare this execution, and found a reason against that in its parameter values.
        let reason = unprepared_reason_of_text(ctx, &self.core, prepared.query(), prepared.text())
            .or(ctx.client.unprepared());
        let cause = cause_of_planning(ctx, prepared, scope, reason.unwrap_or(of_messages));
        ctx.client.note_unprepared(Some(cause));
    }

    /// Handles Close. For a statement, any node can answer, so one is preferred that the session is using anyway.
    pub(super) fn close_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if self.core.state.prepared_mut().console_target(target).is_some() {
            self.core.drain_all(ctx)?;
            Imitation::new(ctx, &mut self.core).close(target).send();
            return Ok(whole.len());
        }
        if target.kind == frontend::STATEMENT {
            check_statement_name(target.name)?;
        }
        if target.kind == frontend::STATEMENT && self.core.requests.outstanding() > 0 {
            // An outstanding Parse, PREPARE or DEALLOCATE may still change which statement has this name.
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
        } else if let Some(node) = node_of_held_cursor(ctx, &self.core.state, target.name) {
            // Closing a cursor works in a failed transaction, too. But the server may skip the message after an error
            // in an earlier one, so the session forgets the cursor only if there is no earlier message.
            let is_first = self.core.requests.is_all_answered();
            self.set_sync_group_node(ctx, Some(node))?;
            if is_first {
                self.core.state.pinned_mut().close_cursor(&String::from_utf8_lossy(target.name));
            }
            node
        } else {
            self.node_for_portal(ctx, target.name)?
        };
        forward_close(ctx, &mut self.core, node, target, whole);
        Ok(whole.len())
    }

    /// Handles Sync, which ends the open sync group and its request.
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

    /// Moves the sync group to the node for a prepared statement, and returns that node and what the statement writes.
    /// If the statement is unknown, a server must report the error.
    pub(super) fn node_for_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        prepared: Option<&Prepared>,
    ) -> Result<(NodeId, WriteKind), Halt> {
        match prepared {
            // We have not kept the text, so the statement can run nowhere else, and may write anything.
            Some(prepared) if let PrepareSource::OnlyOnNode(node) = prepared.source() => {
                self.set_sync_group_node(ctx, Some(*node)).map(|node| (node, WriteKind::AnyTable))
            }
            // Directly after its Parse, the statement need not be routed again. But an outstanding BEGIN or SET must finish first.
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

    /// Moves the sync group to the node for a message about this portal, and returns that node.
    fn node_for_portal(&mut self, ctx: &mut Ctx<'_>, portal: &[u8]) -> Result<NodeId, Halt> {
        let node = node_of_portal(ctx, &self.core, portal);
        let node = self.set_sync_group_node(ctx, node)?;
        close_dropped_portal(ctx, &self.core, node, portal);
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

    /// Opens the sync group on `node`, or moves it there, and returns the node. Without a `node`, it takes the one
    /// where the transaction has failed, or else the write node.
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
        // No new work begins during a pause or a switchover.
        if self.core.must_wait_to_begin(ctx) {
            return Err(wait_to_begin(ctx, &self.core.requests));
        }
        match self.core.attach_node(ctx, node) {
            Attach::Ready(_) => {
                self.begin_request(ctx, Some(node));
                self.core.requests.continue_on(node);
                Ok(node)
            }
            Attach::Wait(reason) => Err(reason.into()),
            Attach::Failed => Err(self.core.wait_for_node(ctx, node)),
        }
    }
}

/// Returns the node for a Bind that passes the process ID `pid` to `pg_cancel_backend()` or `pg_terminate_backend()`. These
/// functions work only on the server that runs the process. `None` means that the statement is routed like any other.
fn node_for_signal(ctx: &Ctx<'_>, core: &Core, pid: Option<i32>) -> Result<Option<NodeId>, Halt> {
    let Some(node) = pid.and_then(|pid| ctx.shared.segment.connections.node_of_process(pid)) else {
        return Ok(None);
    };
    // A failed transaction must report its error. And if the sync group is on the write node already, normal routing stays
    // there, and also finds out what the statement writes.
    let is_current = core.requests.sync_group_node() == Some(node);
    if core.state.failed_on().is_some() || (is_current && core.state.write_node(ctx) == Some(node)) {
        return Ok(None);
    }
    // The earlier statements of the sync group belong to the same transaction, which cannot continue on another node.
    if core.requests.sent_statements() > 0 && !is_current {
        let text = "a process of another node cannot be signaled after other statements of a batch";
        return Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text));
    }
    Ok(Some(node))
}
