//! Handles client messages. Simple queries are executed at once, extended-protocol messages are collected
//! until Sync.

use std::rc::Rc;

use super::plan::{PlanError, ReplicationPlan, TargetNodes};
use super::{Batch, ReplicatedSession, ReplicatedStatement, Replication, RequestEnd};
use crate::console;
use crate::session::client::close::ErrorReply;
use crate::session::{Ctx, Servers, Step};
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement, random_oid};
use crate::types::NodeId;
use crate::wire::backend::TxStatus;
use crate::wire::frame::Header;
use crate::wire::frontend::{self, Parse};

/// Maximum message length: messages are buffered until all nodes have them.
const MAX_MESSAGE: usize = 256 << 20;
/// Maximum length of a batch in bytes.
const MAX_BATCH: usize = MAX_MESSAGE;

impl Replication {
    /// True if the collected messages must be executed before the next one, which may execute `next`: a
    /// transaction begins with its BEGIN, and its end is sent alone.
    fn must_execute_batch_first(&self, next: Option<&ReplicatedStatement>) -> bool {
        let has_transaction_end = |text: &ReplicatedStatement| {
            text.query.statements.iter().any(|statement| statement.kind.ends_transaction())
        };
        let executed = &self.batch.executed;
        let begins = |text: &ReplicatedStatement| {
            text.query.statements.iter().any(|statement| matches!(statement.kind, Kind::Begin(_)))
        };
        !executed.is_empty()
            && (next.is_some_and(|next| has_transaction_end(next) || begins(next))
                || executed.iter().any(has_transaction_end))
    }

    /// Adds the values of added columns to COPY data; `None` if there are none.
    fn extend_copy_rows(&mut self, kind: u8, frame: &[u8]) -> Option<Vec<u8>> {
        let rows = self.request.as_mut()?.copy_rows.as_mut()?;
        let mut out = Vec::new();
        match kind {
            b'd' => frontend::put_copy_data(&mut out, &rows.extend(frame.get(5..)?)),
            b'c' => {
                frontend::put_copy_data(&mut out, &rows.finish());
                out.extend_from_slice(frame);
            }
            _ => return None,
        }
        Some(out)
    }
}

impl Servers {
    pub(super) fn send_to(&self, ctx: &mut Ctx<'_>, node: NodeId, bytes: &[u8]) {
        let server = self.links.iter().find(|link| link.node == node);
        if let Some(backend) = server.and_then(|link| ctx.pool.peek(link.pool_slot)) {
            ctx.wire.send(backend.conn, bytes);
        }
    }
}

impl ReplicatedSession<'_> {
    /// Handles a message of a client in a replicating clustering mode.
    #[inline(never)]
    pub(in crate::session) fn on_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_MESSAGE {
            let limit = MAX_MESSAGE >> 20;
            self.session.fatal(
                ctx,
                "54000",
                &format!("a message is longer than {limit} MiB, the most that is replicated"),
            );
            return Step::Incomplete;
        }
        let Some(frame) = rest.get(..header.length) else { return Step::Incomplete };
        let done = Step::Done(header.length);
        if !self.session.replication.unclear_losses.is_empty() || self.session.pipeline.awaits_cancel {
            return Step::Stall;
        }
        if self.session.replication.request.is_some() {
            return if self.copy_data_to_replicas(ctx, header.kind, frame) { done } else { Step::Stall };
        }
        if self.session.replication.script.is_some() {
            return Step::Stall;
        }
        if header.kind == b'X' {
            self.session.on_terminate_message(ctx);
            return Step::Done(rest.len());
        }
        let body = frame.get(5..).unwrap_or_default();
        match header.kind {
            // Late messages of a COPY that has ended.
            b'd' | b'c' | b'f' => done,
            b'S' => self.execute_replicated_batch(ctx, frame, RequestEnd::Sync),
            _ if self.session.replication.is_skipping => done,
            b'H' => self.execute_replicated_batch(ctx, frame, RequestEnd::Flush),
            b'Q' => self.replicate_query(ctx, body, frame),
            b'F' => self.replicate_function_call(ctx, body, frame),
            b'P' | b'B' | b'D' | b'E' | b'C' => self.add_to_batch(ctx, header.kind, body, frame),
            kind => {
                self.session.fatal(ctx, "08P01", &format!("invalid frontend message type {kind}"));
                Step::Incomplete
            }
        }
    }

    fn replicate_query(&mut self, ctx: &mut Ctx<'_>, body: &[u8], frame: &[u8]) -> Step {
        let done = Step::Done(frame.len());
        if !self.session.replication.batch.messages.is_empty()
            || self.session.replication.in_internal_transaction
        {
            // End the batch as if a Sync came first; the server would run batch and query as one transaction.
            let mut sync = Vec::new();
            frontend::put_sync(&mut sync);
            self.execute_replicated_batch(ctx, &sync, RequestEnd::ImplicitSync);
            return Step::Stall;
        }
        let text = match frontend::query(body) {
            Ok(text) => text,
            Err(e) => {
                self.session.fatal(ctx, "08P01", &e.to_string());
                return Step::Incomplete;
            }
        };
        if let Some(command) = console::parse_console_command(text) {
            return match self.session.answer_console_query(ctx, &command, text) {
                Some(Step::Done(_)) => done,
                Some(step) => step,
                None => self.reject_replicated_message(ctx, RequestEnd::Query, done),
            };
        }
        match self.replicated_query_from_cache(ctx, text) {
            Ok(false) => {}
            Ok(true) => return done,
            Err(Some(step)) => return step,
            Err(None) => return self.reject_replicated_message(ctx, RequestEnd::Query, done),
        }
        let Ok(query) = self.parse(ctx, text) else { return Step::Stall };
        if let Some(script) = self.split_script(ctx, &query, text) {
            self.session.replication.script = Some(script);
            self.continue_script(ctx);
            return done;
        }
        match self.replicate_statement(ctx, text, RequestEnd::Query) {
            Ok(()) => done,
            Err(Some(step)) => step,
            Err(None) => self.reject_replicated_message(ctx, RequestEnd::Query, done),
        }
    }

    /// Answers a simple query from the query cache, if possible.
    fn replicated_query_from_cache(&mut self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<bool, Option<Step>> {
        if ctx.shared.cache.is_none() || self.session.replication.status != TxStatus::Idle {
            return Ok(false);
        }
        let query = self.parse(ctx, text)?;
        self.session.query_from_cache(ctx, &query, text)
    }

    /// Executes a FunctionCall message. libpq calls the functions of large objects in this way.
    fn replicate_function_call(&mut self, ctx: &mut Ctx<'_>, body: &[u8], frame: &[u8]) -> Step {
        let done = Step::Done(frame.len());
        let messages = if self.session.replication.has_single_replica(ctx) {
            frame.to_vec()
        } else {
            // All nodes must create the large object with the same OID.
            frontend::function_call_with_oid(body, random_oid).unwrap_or_else(|| frame.to_vec())
        };
        let batch = Batch { messages, changes_session_state: true, ..Batch::default() };
        match self.dispatch_replicated_request(ctx, &batch, RequestEnd::Query) {
            Ok(()) => done,
            Err(Some(step)) => step,
            Err(None) => self.reject_replicated_message(ctx, RequestEnd::Query, done),
        }
    }

    /// Drops the collected messages, which no node will get.
    fn discard_batch(&mut self) {
        self.session.replication.batch = Batch::default();
        self.end_statement_changes();
    }

    /// Rejects the client's next message.
    fn reject_replicated_message(&mut self, ctx: &mut Ctx<'_>, end: RequestEnd, done: Step) -> Step {
        let error_reply = self.session.failover.take_error();
        self.reject_replicated(ctx, end, error_reply);
        done
    }

    /// Answers messages that end in this way with an error.
    pub(super) fn reject_replicated(&mut self, ctx: &mut Ctx<'_>, end: RequestEnd, error_reply: ErrorReply) {
        self.discard_batch();
        if self.session.replication.in_internal_transaction {
            // Earlier parts of the batch have been executed.
            let mut error = Vec::new();
            error_reply.put(&mut error);
            let mut plan = ReplicationPlan::new(TargetNodes::All, true);
            (plan.must_begin, plan.error) = (false, Some(PlanError::ServerError(error)));
            return self.create_replicated_request(ctx, &Batch::default(), end, plan, None);
        }
        match end {
            RequestEnd::Query | RequestEnd::ScriptPart | RequestEnd::Sync => {
                self.session.reject_query(ctx, error_reply)
            }
            RequestEnd::Flush | RequestEnd::ImplicitSync | RequestEnd::Internal { .. } => {
                self.session.send_to_client(ctx, |out| error_reply.put(out));
                self.session.replication.is_skipping = true;
            }
        }
    }

    /// Adds a message of the extended protocol to the batch.
    fn add_to_batch(&mut self, ctx: &mut Ctx<'_>, kind: u8, body: &[u8], frame: &[u8]) -> Step {
        let Ok(needs_snapshot) = self.needs_snapshot(ctx, kind, body) else { return Step::Stall };
        let has_executed = !self.session.replication.batch.executed.is_empty();
        let execute = frontend::execute(body).ok().filter(|_| kind == b'E');
        let next =
            execute.and_then(|execute| self.session.prepared.used()?.replicated_portal(execute.portal));
        if self.session.replication.must_execute_batch_first(next)
            || self.session.replication.batch_begins_transaction()
            || needs_snapshot && has_executed
        {
            let mut flush = Vec::new();
            frontend::put_flush(&mut flush);
            self.execute_replicated_batch(ctx, &flush, RequestEnd::Flush);
            return Step::Stall;
        }
        if needs_snapshot {
            let refused = Step::Done(frame.len());
            return self
                .take_transaction_snapshot(ctx, false)
                .unwrap_or_else(|| self.reject_replicated_message(ctx, RequestEnd::Flush, refused));
        }
        if self.session.replication.batch.messages.len() + frame.len() > MAX_BATCH {
            self.session.fatal(ctx, "54000", "a batch is too long to be replicated");
            return Step::Incomplete;
        }
        let result = match kind {
            b'P' => match frontend::parse(body) {
                Ok(parse) => return self.add_parse_to_batch(ctx, &parse, frame),
                Err(e) => Err(e),
            },
            b'B' => frontend::bind_head(body).map(|head| {
                let Some(head) = head else { return };
                if let Some(statement) = self.note_bind(head.portal, head.statement)
                    && (!statement.volatile_calls.is_empty() || statement.copy.is_some())
                {
                    let batch = &mut self.session.replication.batch;
                    batch.volatile_binds.push((batch.messages.len(), Rc::unwrap_or_clone(statement)));
                }
            }),
            b'D' => frontend::describe(body).map(|target| {
                if target.kind == b'S' {
                    self.session.replication.statement_changes.need(target.name);
                    let statement = self.session.prepared.replicated_statement(target.name);
                    let hidden = statement.map_or(0, |text| text.volatile_calls.count());
                    self.session.replication.batch.hidden_parameters.push_back(hidden);
                }
            }),
            b'E' => frontend::execute(body).map(|execute| {
                // An unknown portal was created by DECLARE, or the server will report that it does not exist.
                let fetch = || vec![Statement::new(Kind::Fetch(Box::default()))];
                let unknown = || {
                    ReplicatedStatement::plain(Rc::new(ParsedQuery::new(ParseOutcome::Failed, fetch())), b"")
                };
                let statement =
                    self.session.prepared.replicated_portal(execute.portal).cloned().unwrap_or_else(unknown);
                self.note_execution(&statement);
                self.session.replication.batch.executed.push(statement);
            }),
            b'C' => frontend::close(body).map(|target| {
                self.session.replication.batch.changes_session_state = true;
                match target.kind {
                    b'S' => self.note_close(target.name),
                    _ => self.session.replication.statement_changes.close_portal(),
                }
            }),
            _ => Ok(()),
        };
        if let Err(e) = result {
            self.session.fatal(ctx, "08P01", &e.to_string());
            return Step::Incomplete;
        }
        self.session.replication.batch.messages.extend_from_slice(frame);
        Step::Done(frame.len())
    }

    /// Adds a Parse message. Calls with node-dependent results are replaced by additional parameters.
    fn add_parse_to_batch(&mut self, ctx: &mut Ctx<'_>, parse: &Parse<'_>, frame: &[u8]) -> Step {
        let done = Step::Done(frame.len());
        let statement = match self.rewrite_for_replication(ctx, parse.text) {
            Err(Some(step)) => return step,
            // Query the catalog now: a query after the Parse would destroy the unnamed statement on the
            // server.
            Ok(text) if self.session.replication.looks_like_a_read(&text) => {
                match self.only_reads(ctx, &text) {
                    Err(Some(step)) => return step,
                    Ok(_) | Err(None) => Some(text),
                }
            }
            text => text.ok(),
        };
        let error_reply =
            self.session.failover.routing_error.take_if(|_| statement.is_none()).map(|error| *error);
        let batch = &mut self.session.replication.batch;
        batch.changes_session_state |= !parse.name.is_empty();
        let Some(statement) = statement else {
            batch.error_reply = batch.error_reply.take().or(error_reply);
            return done;
        };
        let start = batch.messages.len();
        if statement.volatile_calls.is_empty() && !statement.is_rewritten {
            batch.messages.extend_from_slice(frame);
        } else {
            let declared = parse.types_raw.len() / 4;
            let rewritten = statement.volatile_calls.with_parameters(&statement.sql_text(), declared);
            let text = statement.encode(&rewritten);
            frontend::put_parse(&mut batch.messages, parse.name, &text, parse.types_raw);
        }
        let message = batch.messages.get(start..).unwrap_or_default().into();
        self.note_parse(parse.name, statement, message);
        done
    }

    /// Executes the batch, because the client waits for the responses.
    fn execute_replicated_batch(&mut self, ctx: &mut Ctx<'_>, frame: &[u8], end: RequestEnd) -> Step {
        let done = Step::Done(frame.len());
        if std::mem::take(&mut self.session.replication.is_skipping) {
            self.discard_batch();
            self.session.send_ready_for_query(ctx, self.session.status());
            return done;
        }
        if let Some(error_reply) = self.session.replication.batch.error_reply.take() {
            self.session.failover.set_routing_error(error_reply);
            return self.reject_replicated_message(ctx, end, done);
        }
        if self.session.replication.batch.messages.is_empty()
            && !self.session.replication.in_internal_transaction
        {
            if end == RequestEnd::Sync {
                self.session.send_ready_for_query(ctx, self.session.status());
            }
            return done;
        }
        let mut batch = std::mem::take(&mut self.session.replication.batch);
        let length = batch.messages.len();
        frontend::put_sync(&mut batch.messages);
        // The unnamed statement must exist on the node that executes the next batch.
        batch.changes_session_state |= batch.executed.is_empty();
        match self.dispatch_replicated_request(ctx, &batch, end) {
            Ok(()) => done,
            Err(Some(step)) => {
                batch.messages.truncate(length);
                self.session.replication.batch = batch;
                step
            }
            Err(None) => self.reject_replicated_message(ctx, end, done),
        }
    }

    /// Forwards COPY data to all nodes that have requested it. Returns false if the message must wait.
    fn copy_data_to_replicas(&mut self, ctx: &mut Ctx<'_>, kind: u8, frame: &[u8]) -> bool {
        let Some(request) = self.session.replication.request.as_ref().filter(|unit| unit.is_copying) else {
            return false;
        };
        let is_extended = request.end != RequestEnd::Query;
        if !(matches!(kind, b'd' | b'c' | b'f') || is_extended && matches!(kind, b'S' | b'H')) {
            return false;
        }
        let nodes: Vec<NodeId> =
            request.working_nodes.iter().filter(|run| run.awaits_copy_data).map(|run| run.node).collect();
        let extended = self.session.replication.extend_copy_rows(kind, frame);
        for node in nodes {
            self.session.servers.send_to(ctx, node, extended.as_deref().unwrap_or(frame));
        }
        true
    }
}
