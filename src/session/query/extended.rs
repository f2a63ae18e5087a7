//! Extended query protocol: statements and portals belong to the session, the nodes have copies.
//!
//! The messages up to a Sync are a batch. A batch that started with reads on a standby moves to the primary
//! if necessary: pgbalancer first ends it on the standby with a Sync of its own. Batches are pipelined as
//! long as they go to the same node and change nothing that routing depends on.

use std::rc::Rc;

use super::plan::{Messages, Plan};
use crate::cache::Batch;
use crate::pool::OutstandingRequest;
use crate::route::WriteKind;
use crate::session::Session;
use crate::session::client::{MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT};
use crate::session::context::Ctx;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::requests::StatementKind;
use crate::session::server::{Attach, Servers};
use crate::session::state::{JustParsed, Portal, PrepareSource, Prepared, put_close};
use crate::session::stats::logs_messages;
use crate::shm::SessionCount;
use crate::sql::ParsedQuery;
use crate::types::NodeId;
use crate::wire::backend::TxStatus;
use crate::wire::encoding::ClientEncoding;
use crate::wire::frame::{self, Header};
use crate::wire::frontend::{self, Execute, Target};

/// Replaces the number of a statement that the server will reject, or that only reserves a name.
pub(crate) const REJECTED_ID: u64 = 0;

impl Servers {
    /// True if no other node has outstanding requests, so that responses stay in order.
    pub(crate) fn is_only_busy_node(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        self.links
            .iter()
            .filter(|link| link.node != node)
            .all(|link| ctx.pool.peek(link.pool_slot).is_none_or(|backend| !backend.has_client_request()))
    }
}

impl Session {
    /// Sends the batch at the head of the input in one piece, if it runs one plain statement that its node has. Returns its length.
    ///
    /// The batch may parse the unnamed statement again with the same text, as clients without named statements do.
    pub(crate) fn whole_batch(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Result<Option<usize>, Halt> {
        let may_skip_messages = self.requests.is_all_answered()
            && ctx.routes.is_decided_by_catalog()
            && ctx.shared.cache.is_none()
            && !logs_messages(&ctx.config);
        let Some((batch, prepared)) = may_skip_messages.then(|| self.known_batch(rest)).flatten() else {
            return Ok(None);
        };
        let Some(route) = self.cached_route(ctx, &prepared.query) else { return Ok(None) };
        self.writes.allow_query_to_wait(batch.length);
        let plan = self.plan_with(ctx, &prepared.query, &prepared.text, Messages::WholeBatch, Some(route))?;
        let Plan { node, write, .. } = plan;
        if self.writes.has_planned_wait() || !self.use_on_node(ctx, node, &batch, &prepared) {
            return Ok(None);
        }
        if self.transaction.is_some() {
            // A later batch of the transaction may execute the portal again.
            self.prepared
                .bind(batch.portal, Portal::new(Some(node), Some(Rc::clone(&prepared)), write, None));
        }
        self.begin_request(ctx, Some(node));
        self.begin_statement(ctx, plan, &prepared.query, &prepared.text);
        self.time(
            ctx,
            node,
            StatementKind::Execute(Some(Rc::clone(&prepared))),
            &prepared.text,
            self.balance.rule,
        );
        self.send_to_node(ctx, node, rest.get(..batch.length).unwrap_or_default());
        self.close_request(ctx, Some(node), OutstandingRequest::Sync { is_internal: false });
        Ok(Some(batch.length))
    }

    /// Records that the node gets a batch with this statement. Returns false if it lacks the statement.
    #[inline(always)]
    fn use_on_node(&self, ctx: &mut Ctx<'_>, node: NodeId, batch: &Batch<'_>, prepared: &Prepared) -> bool {
        let Some(backend) = self.servers.backend(ctx, node) else { return false };
        if batch.parse.is_some() {
            backend.statements.insert(b"", prepared.id);
            backend.outstanding.push_back(OutstandingRequest::Parse {
                name: Box::default(),
                id: prepared.id,
                is_internal: false,
            });
        } else if backend.statements.get(batch.statement) != Some(&prepared.id) {
            return false;
        }
        if !batch.statement.is_empty() {
            self.activity.count(SessionCount::Binds, 1);
        }
        true
    }

    /// Returns the batch at the head of the input with its statement, if it asks for one result and tells the session
    /// nothing new about the statement.
    #[inline]
    pub(crate) fn known_batch<'a>(&self, rest: &'a [u8]) -> Option<(Batch<'a>, Rc<Prepared>)> {
        let batch = Batch::read(rest)?;
        let prepared =
            self.prepared.statements.get(batch.statement).filter(|known| known.can_be_copied(true))?;
        let is_known = |parse: &[u8]| {
            batch.statement.is_empty()
                && matches!(&prepared.source, PrepareSource::Message(known) if **known == *parse)
        };
        if batch.parse.is_some_and(|parse| !is_known(parse)) {
            return None;
        }
        let changes_known_types = match batch.parse {
            Some(_) => prepared.types.is_some(),
            None => batch.describes && !batch.statement.is_empty() && prepared.types.is_none(),
        };
        (!changes_known_types).then(|| (batch, Rc::clone(prepared)))
    }

    #[inline(never)]
    pub(crate) fn parse_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_STATEMENT_LENGTH {
            return self.long_parse(ctx, header, rest);
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let parse = frontend::parse(frame::body(whole))?;
        let is_taken = !parse.name.is_empty() && self.prepared.statements.contains(parse.name);
        if self.requests.outstanding() > 0 && (is_taken || self.is_closing(parse.name)) {
            // Whether the name is in use is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        if let Some(command) = crate::console::parse_console_command(parse.text) {
            return self.console_parse(ctx, &parse, command, header.length);
        }
        if ctx.shared.cache.is_some()
            && let Some(length) = self.batch_from_cache(ctx, rest)?
        {
            return Ok(length);
        }
        let query = self.parse(ctx, parse.text, self.encoding_of_next_text())?;
        self.allow_batch_to_wait(ctx, rest);
        if let Some(step) = self.begin_transaction_in_batch(ctx, &query, rest) {
            return step;
        }
        let (node, write) = self.route_in_batch(ctx, &query, parse.text)?;
        // A duplicate name must be rejected by the server, which therefore needs the existing statement.
        let existing = self.prepared.statements.get(parse.name).filter(|_| !parse.name.is_empty()).cloned();
        let id = match existing {
            Some(existing) => {
                self.servers.reserve_name(ctx, node, &existing);
                REJECTED_ID
            }
            None => {
                let (text, message) =
                    match self.prepared.statements.get(parse.name).map(Rc::as_ref) {
                        // Clients without named statements repeat the same Parse: share its text.
                        Some(Prepared {
                            text, source: PrepareSource::Message(known), console: None, ..
                        }) if **known == *whole => (Rc::clone(text), Rc::clone(known)),
                        _ => (parse.text.into(), whole.into()),
                    };
                self.add_statement(parse.name, &query, text, PrepareSource::Message(message))
            }
        };
        self.log_unparsed(&query, parse.text);
        if !parse.name.is_empty() {
            self.activity.count(SessionCount::ClientParses, 1);
        }
        self.send_parse(ctx, node, parse.name, parse.text, id);
        self.requests.note_batch_message();
        self.send_to_node(ctx, node, whole);
        self.query_parameter_types(ctx, node, parse.name, id);
        self.prepared.just_parsed = Some((JustParsed::new(&self.requests, id, node), write));
        Ok(header.length)
    }

    /// Returns the encoding of a text in a batch, which may have changed `client_encoding` before.
    pub(super) fn encoding_of_next_text(&self) -> ClientEncoding {
        self.state.gucs.encoding_after(self.requests.effects().flat_map(|effect| &effect.query.statements))
    }

    pub(crate) fn add_statement(
        &mut self,
        name: &[u8],
        query: &Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
    ) -> u64 {
        let prepared = self.new_prepared(name, Rc::clone(query), text, source);
        let id = prepared.id;
        self.prepared.statements.insert(name, Rc::new(prepared));
        id
    }

    fn send_parse(&mut self, ctx: &mut Ctx<'_>, node: NodeId, name: &[u8], text: &[u8], id: u64) {
        self.set_last_statement(ctx, text);
        self.log_sent_message(ctx, node, "Parse: ", text);
        let Some(backend) = self.servers.backend(ctx, node) else { return };
        self.activity.count_server_parse(name);
        let mut out = Vec::new();
        if id != REJECTED_ID {
            put_close(backend, name, &mut out);
            backend.statements.insert(name, id);
        }
        backend.outstanding.push_back(OutstandingRequest::Parse {
            name: name.into(),
            id,
            is_internal: false,
        });
        if !out.is_empty() {
            let conn = backend.conn;
            ctx.wire.send(conn, &out);
        }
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
        let query = Rc::new(ParsedQuery::too_long(body.get(end + 1..).unwrap_or_default()));
        let (node, _) = self.route_in_batch(ctx, &query, b"")?;
        let id = self.add_statement(name, &query, Rc::default(), PrepareSource::OnlyOnNode(node));
        self.send_parse(ctx, node, name, TOO_LONG_STATEMENT.as_bytes(), id);
        self.requests.note_batch_message();
        self.send_frame(ctx, node, header, rest)
    }

    #[inline(never)]
    pub(crate) fn bind_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let body = rest.get(5..header.length.min(rest.len())).unwrap_or_default();
        let head = bind_names(header, rest)?;
        let (portal, statement) = (head.portal, head.statement);
        let prepared = self.prepared.statements.get(statement).cloned();
        if let Some(prepared) = &prepared
            && let Some(command) = prepared.console.clone()
        {
            return self.console_bind(ctx, portal, prepared, command, header.length, rest);
        }
        if ctx.shared.cache.is_some()
            && let Some(length) = self.batch_from_cache(ctx, rest)?
        {
            return Ok(length);
        }
        if self.is_closing(statement) {
            return Err(WaitFor::Responses.into());
        }
        self.allow_batch_to_wait(ctx, rest);
        if let Some(prepared) = &prepared
            && let Some(step) = self.begin_transaction_in_batch(ctx, &prepared.query, rest)
        {
            return step;
        }
        let behind = rest.get(header.length..).unwrap_or_default();
        let signaled_parameter =
            prepared.as_ref().and_then(|prepared| prepared.query.single()?.signaled.parameter);
        let found = match signaled_parameter {
            Some(_) if rest.len() < header.length => return Err(Halt::Incomplete),
            Some(parameter) => self.node_for_signal(ctx, prepared.as_deref(), body, parameter),
            None => self
                .node_for_updatable_portal(ctx, portal, prepared.as_deref(), behind)
                .unwrap_or_else(|| self.node_for_statement(ctx, prepared.as_deref())),
        };
        let (node, write) = found?;
        if self.is_prepare_outstanding(ctx, node, statement) {
            return Err(WaitFor::InternalQuery.into());
        }
        if !statement.is_empty() {
            self.activity.count(SessionCount::Binds, 1);
        }
        if let Some(prepared) = &prepared {
            let count = || frontend::bind(body).ok().map(|bind| bind.parameter_count);
            if !self.servers.reject_parameter_count(ctx, node, prepared, count) {
                self.ensure_prepared(ctx, node, statement, prepared)?;
            }
            self.log_sent_message(ctx, node, "Bind: ", &prepared.text);
        } else if statement.is_empty() {
            self.servers.close_unnamed_statement(ctx, node);
        }
        let signaled_pid =
            signaled_parameter.and_then(|parameter| frontend::bound_integer(body, parameter).ok().flatten());
        self.prepared.bind(portal, Portal::new(Some(node), prepared, write, signaled_pid));
        self.requests.note_batch_message();
        self.send_frame(ctx, node, header, rest)
    }

    pub(crate) fn describe_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if let Some((command, formats)) = self.console_target(target) {
            return self.console_describe(ctx, target, &command, &formats, whole.len());
        }
        let is_statement = target.kind == b'S';
        let prepared = match is_statement {
            true => self.prepared.statements.get(target.name).cloned(),
            // The fast path does not track types of the unnamed statement, which clients usually parse again.
            false => {
                let portal = self.prepared.portals.get(target.name);
                portal.and_then(|portal| portal.prepared.clone()).filter(|prepared| !prepared.name.is_empty())
            }
        };
        let node = if is_statement {
            if self.is_closing(target.name) {
                return Err(WaitFor::Responses.into());
            }
            let (node, _) = self.node_for_statement(ctx, prepared.as_deref())?;
            if let Some(prepared) = &prepared {
                if self.is_prepare_outstanding(ctx, node, target.name) {
                    return Err(WaitFor::InternalQuery.into());
                }
                let has_failed = self.still_failed_on() == Some(node);
                if !(has_failed && self.servers.prepare_for_description(ctx, node, prepared)) {
                    self.ensure_prepared(ctx, node, target.name, prepared)?;
                }
            } else if target.name.is_empty() {
                self.servers.close_unnamed_statement(ctx, node);
            }
            node
        } else {
            self.node_for_portal(ctx, target.name)?
        };
        self.log_sent_message(ctx, node, "", b"D message");
        self.expect_description(ctx, node, prepared.as_deref());
        self.requests.note_batch_message();
        self.send_to_node(ctx, node, whole);
        Ok(whole.len())
    }

    pub(crate) fn execute_message(&mut self, ctx: &mut Ctx<'_>, execute: Execute<'_>, whole: &[u8]) -> Step {
        let portal = execute.portal;
        if self.prepared.console_portal(portal).is_some() {
            return self.console_execute(ctx, portal, execute.max_rows, whole.len());
        }
        let node = self.node_for_portal(ctx, portal)?;
        let known = self.prepared.portals.get(portal).cloned();
        if let Some(Portal { prepared: Some(prepared), write, signaled_pid, .. }) = &known {
            self.begin_statement(
                ctx,
                Plan { node, write: *write, is_plain: false },
                &prepared.query,
                &prepared.text,
            );
            self.log_sent_message(ctx, node, "Execute: ", &prepared.text);
            if let Some(pid) = signaled_pid {
                self.requests.note_signaled_process(*pid);
            }
        }
        let prepared = known.and_then(|portal| portal.prepared);
        let text = prepared.as_ref().map_or(&[][..], |prepared| &prepared.text);
        self.time(ctx, node, StatementKind::Execute(prepared.clone()), text, self.balance.rule);
        self.requests.note_batch_message();
        self.send_to_node(ctx, node, whole);
        Ok(whole.len())
    }

    pub(crate) fn close_message(&mut self, ctx: &mut Ctx<'_>, target: Target<'_>, whole: &[u8]) -> Step {
        if self.console_target(target).is_some() {
            self.drain(ctx, None)?;
            self.close_locally(ctx, target);
            return Ok(whole.len());
        }
        if target.kind == b'S' && self.requests.outstanding() > 0 {
            // Which statement has the name is known only after the outstanding requests.
            return Err(WaitFor::Responses.into());
        }
        let node = if target.kind == b'S' {
            let node = self
                .requests
                .batch_node()
                .or_else(|| self.failed_on())
                .or_else(|| self.servers.node_with_statement(ctx, target.name));
            self.set_batch_node(ctx, node)?
        } else {
            self.node_for_portal(ctx, target.name)?
        };
        let mut statement = None;
        if target.kind == b'S' {
            let prepared = self.prepared.statements.remove(target.name);
            statement = Some((target.name.into(), prepared.as_ref().map_or(0, |prepared| prepared.id)));
            self.prepared.closing.extend(prepared);
        } else {
            self.prepared.portals.remove(target.name);
        }
        if let Some(backend) = self.servers.backend(ctx, node) {
            let there = if target.kind == b'S' { backend.statements.remove(target.name) } else { None };
            let is_there = statement.as_ref().is_some_and(|(_, id)| there == Some(*id));
            backend.outstanding.push_back(OutstandingRequest::Close {
                statement,
                existed: is_there,
                is_internal: false,
            });
        }
        self.log_sent_message(ctx, node, "", b"C message");
        self.requests.note_batch_message();
        self.send_to_node(ctx, node, whole);
        Ok(whole.len())
    }

    pub(crate) fn flush_message(&mut self, ctx: &mut Ctx<'_>, whole: &[u8]) -> Step {
        if let Some(node) = self.requests.batch_node() {
            self.send_to_node(ctx, node, whole);
        }
        Ok(whole.len())
    }

    pub(crate) fn sync_message(&mut self, ctx: &mut Ctx<'_>, whole: &[u8]) -> Step {
        if let Some(node) = self.requests.copy_in() {
            // The server ignores Sync during COPY FROM STDIN.
            self.send_to_node(ctx, node, whole);
            return Ok(whole.len());
        }
        match self.requests.batch_node() {
            Some(node) => {
                self.close_request(ctx, Some(node), OutstandingRequest::Sync { is_internal: false });
                self.send_to_node(ctx, node, whole);
            }
            None if self.requests.outstanding() > 0 => return Err(WaitFor::Responses.into()),
            None => {
                self.requests.end_skipping();
                let status = self.status();
                if status == TxStatus::Idle {
                    self.close_portals();
                }
                self.send_ready_for_query(ctx, status);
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
            Some(Prepared { source: PrepareSource::OnlyOnNode(node), .. }) => {
                self.set_batch_node(ctx, Some(*node)).map(|node| (node, WriteKind::AnyTable))
            }
            Some(prepared) => match (self.prepared.just_parsed, self.requests.batch_node()) {
                (Some((just, write)), Some(node))
                    if just == JustParsed::new(&self.requests, prepared.id, node) =>
                {
                    if self.requests.must_wait_for_effects() {
                        Err(WaitFor::Responses.into())
                    } else {
                        Ok((node, write))
                    }
                }
                _ => self.route_in_batch(ctx, &prepared.query, &prepared.text),
            },
            None => {
                let node = self.requests.batch_node();
                self.set_batch_node(ctx, node).map(|node| (node, WriteKind::No))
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
        let node = pid.and_then(|pid| ctx.shared.segment.node_of_process(pid));
        // On the write node, normal routing also tells what the statement writes.
        let is_routed = |node| self.requests.batch_node() == Some(node) && self.write_node(ctx) == Some(node);
        match node.filter(|node| self.failed_on().is_none() && !is_routed(*node)) {
            // The statements before it belong to the same transaction, which cannot continue on another node.
            Some(node) if self.requests.sent_statements() > 0 && self.requests.batch_node() != Some(node) => {
                let text = "a process of another node cannot be signaled after other statements of a batch";
                Err(Halt::reject("0A000", text))
            }
            Some(node) => self.set_batch_node(ctx, Some(node)).map(|node| (node, WriteKind::No)),
            None => self.node_for_statement(ctx, prepared),
        }
    }

    fn node_for_portal(&mut self, ctx: &mut Ctx<'_>, portal: &[u8]) -> Result<NodeId, Halt> {
        let bound = self.prepared.portals.get(portal).and_then(|portal| portal.node);
        let here = bound.filter(|_| bound == self.requests.batch_node());
        let node = here.or_else(|| self.failed_on()).or(bound).or(self.requests.batch_node());
        self.set_batch_node(ctx, node)
    }

    fn route_in_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) -> Result<(NodeId, WriteKind), Halt> {
        if self.requests.must_wait_for_effects() {
            return Err(WaitFor::Responses.into());
        }
        let Plan { node, write, .. } = self.plan(ctx, query, text, Messages::PartOfBatch)?;
        self.set_batch_node(ctx, Some(node)).map(|node| (node, write))
    }

    /// Attaches `node` and moves the batch to it. `None`: the current node of the batch, or the primary.
    pub(super) fn set_batch_node(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>) -> Result<NodeId, Halt> {
        let write_node = self.transaction.as_ref().and_then(|tx| tx.failed_on.or(tx.write_node));
        let Some(node) = node.or(write_node).or(ctx.shared.view.writer()) else {
            return Err(self.wait_for_any_node(ctx));
        };
        if self.requests.batch_node() == Some(node) {
            return Ok(node);
        }
        self.drain(ctx, Some(node))?;
        if self.must_wait_to_begin(ctx) {
            return Err(self.wait_to_begin(ctx));
        }
        match self.attach_node(ctx, node) {
            Attach::Ready(_) => {
                self.send_batch_wait(ctx, node);
                self.begin_request(ctx, Some(node));
                self.requests.continue_on(node);
                Ok(node)
            }
            Attach::Wait(reason) => Err(reason.into()),
            Attach::Failed => Err(self.wait_for_node(ctx, node)),
        }
    }

    /// True if all messages of the batch are answered without an error; otherwise requests the responses.
    /// A server skips a simple query after an error in the batch, so its response is unknown before.
    pub(crate) fn is_batch_answered(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        if self.requests.unanswered_messages() == 0 && !self.requests.query_failed() {
            return true;
        }
        if self.requests.take_flush() {
            let mut out = Vec::new();
            frontend::put_flush(&mut out);
            self.send_to_node(ctx, node, &out);
        }
        false
    }

    /// Ends the batch on its current node with an internal Sync.
    pub(crate) fn end_batch(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.requests.own_sync_sent() {
            return;
        }
        let end = OutstandingRequest::Sync { is_internal: true };
        self.requests.close(&end);
        if let Some(backend) = self.servers.backend(ctx, node) {
            backend.outstanding.push_back(end);
        }
        let mut out = Vec::new();
        frontend::put_sync(&mut out);
        self.send_to_node(ctx, node, &out);
    }
}

/// Returns the names at the start of a Bind message, of which `rest` may have only a part.
pub(crate) fn bind_names(header: Header, rest: &[u8]) -> Result<frontend::BindHead<'_>, Halt> {
    let body = rest.get(5..header.length.min(rest.len())).unwrap_or_default();
    frontend::bind_head(body)?.ok_or_else(|| match rest.len() < header.length {
        true => Halt::Incomplete,
        false => Halt::violation("Bind message ends within its names"),
    })
}
