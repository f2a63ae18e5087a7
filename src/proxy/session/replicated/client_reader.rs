//! Handles client messages. Simple queries are executed at once, extended-protocol messages are collected
//! until Sync.

use std::rc::Rc;

use super::flow::{FlowError, ReplicationFlow, TargetNodes};
use super::statement::ReplicatedStatement;
use super::{Replicated, RequestEnd, SyncGroup};
use crate::session::cache::{Lookup, report_hit};
use crate::session::client::{Ctx, Ending, bind_names};
use crate::session::commands::send_console_result;
use crate::session::halt::{ErrorReply, Halt, Step, WaitFor};
use admin::console;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::frontend::{self, Parse};
use base::wire::sqlstate;
use sql::{Kind, ParseOutcome, ParsedQuery, Statement, random_oid};

/// Maximum message length: messages are buffered until all nodes have them.
const MAX_MESSAGE: usize = 256 << 20;
/// Maximum length of a sync group in bytes.
const MAX_SYNC_GROUP: usize = MAX_MESSAGE;
/// Longer Bind messages are moved into the sync group as they arrive, so that the input holds no second copy.
const MAX_BUFFERED_BIND: usize = 1 << 20;

impl Replicated {
    /// True if the collected messages must be executed before the next one, which may execute `next`: a
    /// transaction begins with its BEGIN, and its end is sent alone.
    fn must_execute_sync_group_first(&self, next: Option<&ReplicatedStatement>) -> bool {
        // No message is collected behind the end of a transaction, so that can only be the last statement.
        let Some(last) = self.sync_group.executed.last() else { return false };
        last.has_kind(Kind::ends_transaction)
            || next.is_some_and(|next| next.has_kind(Kind::ends_transaction) || next.begins_transaction())
    }

    /// Consumes the next part of a long Bind, or of a rejected message, and returns its length.
    pub(super) fn receive_rest_of_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> usize {
        let (part, ..) = ctx.client.next_part(rest);
        if self.sync_group.is_incomplete {
            self.sync_group.messages.extend_from_slice(part);
            self.sync_group.is_incomplete = ctx.client.is_streaming();
        }
        part.len()
    }

    /// Adds the values of added columns to COPY data; `None` if there are none.
    fn extend_copy_rows(&mut self, kind: u8, frame: &[u8]) -> Option<Vec<u8>> {
        let rows = self.request.as_mut()?.copy_rows.as_mut()?;
        let mut out = Vec::new();
        match kind {
            frontend::COPY_DATA => frontend::put_copy_data(&mut out, &rows.extend(frame.get(5..)?)),
            frontend::COPY_DONE => {
                frontend::put_copy_data(&mut out, &rows.finish());
                out.extend_from_slice(frame);
            }
            _ => return None,
        }
        Some(out)
    }

    /// Handles a message of a client in a replicating clustering mode. Of a long Bind, it may consume only the start.
    #[inline(never)]
    pub(super) fn dispatch_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_MESSAGE {
            let limit = MAX_MESSAGE >> 20;
            return Err(Halt::close(
                sqlstate::PROGRAM_LIMIT_EXCEEDED,
                format!("a message is longer than {limit} MiB, the most that is replicated"),
            ));
        }
        let frame = match rest.get(..header.length) {
            Some(frame) => frame,
            None if header.kind == frontend::BIND && header.length > MAX_BUFFERED_BIND => {
                bind_names(header, rest)?;
                rest
            }
            None => return Err(Halt::Incomplete),
        };
        let done = Ok(frame.len());
        if !self.unclear_losses.is_empty() {
            return Err(WaitFor::Connection.into());
        }
        if self.core.requests.awaits_cancel() {
            return Err(WaitFor::Cancel.into());
        }
        if self.request.is_some() {
            return if self.copy_data_to_replicas(ctx, header.kind, frame) {
                done
            } else {
                Err(WaitFor::Replicas.into())
            };
        }
        if self.script.is_some() {
            return Err(WaitFor::Replicas.into());
        }
        if header.kind == frontend::TERMINATE {
            ctx.client.end(Ending::Terminate);
            return Ok(rest.len());
        }
        let body = frame::body(frame);
        match header.kind {
            // Late messages of a COPY that has ended.
            frontend::COPY_DATA | frontend::COPY_DONE | frontend::COPY_FAIL => done,
            frontend::SYNC => self.execute_replicated_sync_group(ctx, frame, RequestEnd::Sync),
            _ if self.is_skipping => done,
            frontend::FLUSH => self.execute_replicated_sync_group(ctx, frame, RequestEnd::Flush),
            frontend::QUERY => {
                let result = self.replicate_query(ctx, body);
                self.answer_rejection(ctx, RequestEnd::Query, frame, result)
            }
            frontend::FUNCTION_CALL => self.replicate_function_call(ctx, body, frame),
            frontend::PARSE | frontend::BIND | frontend::DESCRIBE | frontend::EXECUTE | frontend::CLOSE => {
                self.add_to_sync_group(ctx, header, body, frame)
            }
            kind => Err(Halt::violation(format!("invalid frontend message type {kind}"))),
        }
    }

    fn replicate_query(&mut self, ctx: &mut Ctx<'_>, body: &[u8]) -> Result<(), Halt> {
        if !self.sync_group.messages.is_empty() || self.in_internal_transaction {
            // End the sync group as if a Sync came first; the server would run sync group and query as one transaction.
            let mut sync = Vec::new();
            frontend::put_sync(&mut sync);
            self.execute_replicated_sync_group(ctx, &sync, RequestEnd::ImplicitSync)?;
            return Err(WaitFor::Replicas.into());
        }
        let text = frontend::query(body)?;
        if let Some(command) = console::parse_console_command(text) {
            let result =
                self.commands.run_console_command(ctx, &mut self.core, &mut self.chooser, &command)?;
            send_console_result(ctx, text, &result, self.status);
            return Ok(());
        }
        if self.replicated_query_from_cache(ctx, text)? {
            return Ok(());
        }
        let query = self.parse_text(ctx, text)?;
        if let Some(script) = self.split_script(ctx, &query, text) {
            self.script = Some(script);
            self.continue_script(ctx);
            return Ok(());
        }
        self.replicate_statement(ctx, text, RequestEnd::Query)
    }

    /// Answers a simple query from the query cache, if possible.
    fn replicated_query_from_cache(&mut self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<bool, Halt> {
        if ctx.query_cache().is_none() || self.status != TxStatus::Idle || self.core.must_wait_to_begin(ctx) {
            self.cache.stop_recording();
            return Ok(false);
        }
        let query = self.parse_text(ctx, text)?;
        match self.cache.look_up(ctx, &mut self.core, &query, text, None)? {
            Lookup::Hit(answer) => {
                report_hit(ctx, text);
                ctx.send(&answer);
                return Ok(true);
            }
            Lookup::Miss(key, table_slots) => {
                self.cache.begin_recording(ctx, &self.core.state, key, table_slots)
            }
            Lookup::NotCacheable => {}
        }
        Ok(false)
    }

    /// Executes a FunctionCall message. libpq calls the functions of large objects in this way.
    fn replicate_function_call(&mut self, ctx: &mut Ctx<'_>, body: &[u8], frame: &[u8]) -> Step {
        let messages = if self.has_single_replica(ctx) {
            frame.to_vec()
        } else {
            // All nodes must create the large object with the same OID.
            frontend::function_call_with_oid(body, random_oid).unwrap_or_else(|| frame.to_vec())
        };
        let mut sync_group = SyncGroup { messages, changes_session_state: true, ..SyncGroup::default() };
        let result = self.dispatch_replicated_request(ctx, &mut sync_group, RequestEnd::Query);
        self.answer_rejection(ctx, RequestEnd::Query, frame, result)
    }

    /// Drops the collected messages, which no node will get.
    fn discard_sync_group(&mut self, ctx: &Ctx<'_>) {
        self.sync_group = SyncGroup::default();
        self.end_statement_changes(ctx);
    }

    /// Answers a rejected message with its error.
    fn answer_rejection(
        &mut self,
        ctx: &mut Ctx<'_>,
        end: RequestEnd,
        frame: &[u8],
        result: Result<(), Halt>,
    ) -> Step {
        match result.map_err(|halt| self.send_pending_query(ctx, halt)) {
            Err(Halt::Reject(error)) => self.reject_replicated(ctx, end, *error),
            other => other?,
        }
        Ok(frame.len())
    }

    /// Answers messages that end in this way with an error.
    pub(super) fn reject_replicated(&mut self, ctx: &mut Ctx<'_>, end: RequestEnd, error_reply: ErrorReply) {
        if error_reply.is_fatal() {
            return ctx.end_with_error(&error_reply);
        }
        ctx.count_own_error();
        self.discard_sync_group(ctx);
        if self.in_internal_transaction {
            // Earlier parts of the sync group have been executed.
            let mut error = Vec::new();
            error_reply.put(&mut error);
            let mut flow = ReplicationFlow::new(TargetNodes::All, true);
            flow.must_begin = false;
            flow.error = Some(FlowError::ServerError(error));
            return self.create_replicated_request(ctx, SyncGroup::default(), end, flow, None);
        }
        ctx.group_error(error_reply.sqlstate(), 0);
        match end {
            RequestEnd::Query | RequestEnd::ScriptPart | RequestEnd::Sync => {
                ctx.send_to_client(|out| error_reply.put(out));
                ctx.send_ready_for_query(self.status);
            }
            RequestEnd::Flush | RequestEnd::ImplicitSync | RequestEnd::Internal { .. } => {
                ctx.send_to_client(|out| error_reply.put(out));
                self.is_skipping = true;
            }
        }
    }

    /// Adds a message of the extended protocol to the sync group.
    fn add_to_sync_group(&mut self, ctx: &mut Ctx<'_>, header: Header, body: &[u8], frame: &[u8]) -> Step {
        let kind = header.kind;
        let needs_snapshot = self.needs_snapshot(ctx, kind, body)?;
        let has_executed = !self.sync_group.executed.is_empty();
        let execute = if kind == frontend::EXECUTE { frontend::execute(body).ok() } else { None };
        let next = execute.and_then(|execute| self.replicated_portal(execute.portal));
        if self.must_execute_sync_group_first(next)
            || self.sync_group_begins_transaction()
            || (needs_snapshot && has_executed)
        {
            let mut flush = Vec::new();
            frontend::put_flush(&mut flush);
            self.execute_replicated_sync_group(ctx, &flush, RequestEnd::Flush)?;
            return Err(WaitFor::Replicas.into());
        }
        if needs_snapshot {
            let halt = self.take_transaction_snapshot(ctx, false);
            return self.answer_rejection(ctx, RequestEnd::Flush, frame, Err(halt));
        }
        if self.sync_group.messages.len() + header.length > MAX_SYNC_GROUP {
            return Err(Halt::close(
                sqlstate::PROGRAM_LIMIT_EXCEEDED,
                "a batch is too long to be replicated",
            ));
        }
        match kind {
            frontend::PARSE => return self.add_parse_to_sync_group(ctx, &frontend::parse(body)?, frame),
            frontend::BIND => frontend::bind_head(body).map(|head| {
                let Some(head) = head else { return };
                if let Some(statement) = self.note_bind(ctx, &head, body)
                    && (!statement.volatile_calls.is_empty() || statement.copy.is_some())
                {
                    let sync_group = &mut self.sync_group;
                    sync_group.volatile_binds.push((sync_group.messages.len(), statement));
                }
            }),
            frontend::DESCRIBE => frontend::describe(body).map(|target| {
                if target.kind == frontend::STATEMENT {
                    self.statement_changes.need(target.name);
                    let statement = self.replicated_statement(target.name);
                    let hidden = statement.map_or(0, |text| text.volatile_calls.count());
                    self.sync_group.hidden_parameters.push_back(hidden);
                }
            }),
            frontend::EXECUTE => frontend::execute(body).map(|execute| {
                // An unknown portal was created by DECLARE, or the server will report that it does not exist.
                let fetch = || vec![Statement::new(Kind::Fetch(Box::default()))];
                let unknown = || {
                    ReplicatedStatement::plain(Rc::new(ParsedQuery::new(ParseOutcome::Failed, fetch())), b"")
                };
                let statement = self.replicated_portal(execute.portal).cloned().unwrap_or_else(unknown);
                self.note_execution(ctx, &statement);
                self.sync_group.changes_settings |=
                    statement.query.statements.iter().any(|it| it.assignments().next().is_some());
                self.sync_group.executed.push(statement);
            }),
            frontend::CLOSE => frontend::close(body).map(|target| {
                self.sync_group.changes_session_state = true;
                match target.kind {
                    frontend::STATEMENT => self.note_close(target.name),
                    _ => self.statement_changes.close_portal(),
                }
            }),
            _ => Ok(()),
        }?;
        self.sync_group.messages.extend_from_slice(frame);
        self.sync_group.is_incomplete = frame.len() < header.length;
        Ok(frame.len())
    }

    /// Adds a Parse message. Calls with node-dependent results are replaced by additional parameters.
    fn add_parse_to_sync_group(&mut self, ctx: &mut Ctx<'_>, parse: &Parse<'_>, frame: &[u8]) -> Step {
        let done = Ok(frame.len());
        self.sync_group.changes_session_state |= !parse.name.is_empty();
        let statement = match self.rewrite_for_replication(ctx, parse.text) {
            Err(Halt::Reject(error)) => {
                self.sync_group.error_reply.get_or_insert(*error);
                return done;
            }
            other => other?,
        };
        let declared = parse.types_raw.len() / 4;
        if !statement.volatile_calls.fit_into_parameters(declared) {
            let text = "cannot replicate the statement: with its values of now() and similar functions, it needs more than \
                        65535 parameters; send fewer rows at once";
            let error = ErrorReply::Local(sqlstate::PROGRAM_LIMIT_EXCEEDED.into(), text.to_owned());
            self.sync_group.error_reply.get_or_insert(error);
            return done;
        }
        // Query the catalog now: a query after the Parse would destroy the unnamed statement on the server.
        if self.looks_like_a_read(&statement)
            && let Err(halt @ Halt::Wait(_)) = self.only_reads(ctx, &statement)
        {
            return Err(halt);
        }
        let sync_group = &mut self.sync_group;
        let start = sync_group.messages.len();
        if statement.volatile_calls.is_empty() && !statement.is_rewritten {
            sync_group.messages.extend_from_slice(frame);
        } else {
            let rewritten = statement.volatile_calls.with_parameters(&statement.sql_text(), declared);
            let text = statement.encode(&rewritten);
            frontend::put_parse(&mut sync_group.messages, parse.name, &text, parse.types_raw);
        }
        let message = sync_group.messages.get(start..).unwrap_or_default().into();
        self.note_parse(ctx, parse.name, statement, message);
        done
    }

    /// Executes the sync group, because the client waits for the responses.
    fn execute_replicated_sync_group(&mut self, ctx: &mut Ctx<'_>, frame: &[u8], end: RequestEnd) -> Step {
        let done = Ok(frame.len());
        if std::mem::take(&mut self.is_skipping) {
            self.discard_sync_group(ctx);
            ctx.send_ready_for_query(self.status);
            return done;
        }
        if let Some(error_reply) = self.sync_group.error_reply.take() {
            self.reject_replicated(ctx, end, error_reply);
            return done;
        }
        if self.sync_group.messages.is_empty() && !self.in_internal_transaction {
            if end == RequestEnd::Sync {
                ctx.send_ready_for_query(self.status);
            }
            return done;
        }
        let mut sync_group = std::mem::take(&mut self.sync_group);
        let length = sync_group.messages.len();
        frontend::put_sync(&mut sync_group.messages);
        // The unnamed statement must exist on the node that executes the next sync group.
        sync_group.changes_session_state |= sync_group.executed.is_empty();
        let result = self.dispatch_replicated_request(ctx, &mut sync_group, end);
        if matches!(result, Err(Halt::Wait(_))) {
            sync_group.messages.truncate(length);
            self.sync_group = sync_group;
        }
        self.answer_rejection(ctx, end, frame, result)
    }

    /// Forwards COPY data to all nodes that have requested it. Returns false if the message must wait.
    fn copy_data_to_replicas(&mut self, ctx: &mut Ctx<'_>, kind: u8, frame: &[u8]) -> bool {
        let Some(request) = self.request.as_ref().filter(|unit| unit.is_copying) else {
            return false;
        };
        let is_extended = request.end != RequestEnd::Query;
        if !(matches!(kind, frontend::COPY_DATA | frontend::COPY_DONE | frontend::COPY_FAIL)
            || (is_extended && matches!(kind, frontend::SYNC | frontend::FLUSH)))
        {
            return false;
        }
        let nodes: Vec<NodeId> =
            request.working_nodes.iter().filter(|run| run.awaits_copy_data).map(|run| run.node).collect();
        let extended = self.extend_copy_rows(kind, frame);
        for node in nodes {
            self.send_to_node(ctx, node, extended.as_deref().unwrap_or(frame));
        }
        true
    }
}
