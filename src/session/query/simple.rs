//! The simple query protocol: one string at a time, answered before the next one is sent.

use std::rc::Rc;

use super::deferred_begin::is_plain_begin;
use super::plan::{Messages, Plan};
use crate::console;
use crate::pool::OutstandingRequest;
use crate::route::WriteKind;
use crate::session::Session;
use crate::session::client::{MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT};
use crate::session::context::Ctx;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::requests::StatementKind;
use crate::session::stats::logs_messages;
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement};
use crate::types::NodeId;
use crate::wire::frame::{self, Header};
use crate::wire::frontend;

impl Session {
    /// Handles a simple query. This is the way of each statement to its server; `finish_request` ends it.
    #[inline(always)]
    pub(crate) fn simple_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if self.requests.outstanding() > 0 {
            return Err(WaitFor::Responses.into());
        }
        if header.length > MAX_STATEMENT_LENGTH {
            return self.long_query(ctx, header, rest);
        }
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let text = frontend::query(frame::body(whole))?;

        // Some statements need no server.
        if let Some(command) = console::parse_console_command(text) {
            self.drain(ctx, None)?;
            self.answer_console_query(ctx, &command, text)?;
            return Ok(header.length);
        }
        let query = self.parse(ctx, text, self.state.gucs.encoding)?;
        if ctx.shared.cache.is_some()
            && let Some(answer) = self.query_from_cache(ctx, &query, text)?
        {
            self.send_cached(ctx, &query, text, &answer);
            return Ok(header.length);
        }
        if is_plain_begin(&query) && self.begin_transaction(ctx, &query, text) {
            return Ok(header.length);
        }

        // Choose the node, take a connection, and give it the state of the session.
        self.writes.allow_query_to_wait(header.length);
        let plan = self.plan(ctx, &query, text, Messages::Simple)?;
        if self.requests.batch_node().is_none() {
            self.begin_request(ctx, Some(plan.node));
        } else if !self.join_batch(ctx, plan.node)? {
            return Ok(header.length);
        }

        // From here on nothing waits.
        self.forget_statement(ctx, plan.node, b"");
        self.begin_simple_statement(ctx, plan, query, text);
        match self.take_query_wait(ctx, plan.node) {
            Some(lsn) => self.send_waiting_query(ctx, plan.node, lsn, text, whole),
            None => self.send_to_node(ctx, plan.node, whole),
        }
        self.close_request(ctx, Some(plan.node), OutstandingRequest::Query);
        Ok(header.length)
    }

    /// Lets a query replace the Sync of the open batch, in the same transaction. False: the batch has failed, so the query is skipped.
    fn join_batch(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<bool, WaitFor> {
        if !self.is_batch_answered(ctx, node) {
            return if self.requests.query_failed() { Ok(false) } else { Err(WaitFor::Responses) };
        }
        if let Some(backend) = self.servers.backend(ctx, node) {
            // Everything before it is answered: the server has ignored the end of COPY data without a COPY.
            backend.remove_ignored_copy_ends();
        }
        Ok(true)
    }

    #[inline(always)]
    fn begin_simple_statement(&mut self, ctx: &mut Ctx<'_>, plan: Plan, query: Rc<ParsedQuery>, text: &[u8]) {
        self.begin_statement(ctx, plan, &query, text);
        self.log_unparsed(&query, text);
        if logs_messages(&ctx.config) {
            self.log_sent_message(ctx, plan.node, "", text);
        }
        self.time(ctx, plan.node, StatementKind::Simple(query), text, self.balance.rule);
    }

    /// Waits for what must finish before a statement goes to `node`, or to none.
    /// That is a batch on another node, which is ended here, or responses of other nodes, which would
    /// otherwise get out of order. Nothing is pipelined after a simple query, since it may be a COPY.
    pub(crate) fn drain(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>) -> Result<(), Halt> {
        let must_wait = match self.requests.batch_node() {
            Some(batch) if Some(batch) == node => false,
            Some(batch) => {
                self.end_batch(ctx, batch);
                true
            }
            None => {
                self.requests.outstanding() > 0
                    && (self.requests.last_was_simple()
                        || self.is_waiting_for_lsn(ctx)
                        || node.is_none_or(|node| !self.servers.is_only_busy_node(ctx, node)))
            }
        };
        if must_wait { Err(WaitFor::Responses.into()) } else { Ok(()) }
    }

    /// Excludes a node to which the session gets no connection.
    pub(crate) fn read_elsewhere(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        if !self.servers.is_avoided(ctx.shared.now, node) {
            self.avoid_node(ctx, node);
        }
        let write_node = self.write_node(ctx);
        // Later reads must not return to the node: it lacks the snapshot.
        if let Some(tx) = self.transaction.as_mut().filter(|tx| tx.last_read_node == Some(node)) {
            tx.last_read_node = write_node.or(Some(node));
        }
    }

    /// Handles a query that is too long to be parsed.
    #[inline(never)]
    pub(crate) fn long_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let query = ParsedQuery::too_long(frame::body(rest));
        self.send_unparsed(ctx, header, rest, query, TOO_LONG_STATEMENT.as_bytes())
    }

    #[inline(never)]
    pub(crate) fn function_call(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if self.requests.outstanding() > 0 {
            return Err(WaitFor::Responses.into());
        }
        let query = ParsedQuery::new(ParseOutcome::TooLong, vec![Statement::new(Kind::Call)]);
        self.send_unparsed(ctx, header, rest, query, b"(function call)")
    }

    /// Sends a message that cannot be parsed, which counts as an opaque write. `name`: its text in the log.
    fn send_unparsed(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        query: ParsedQuery,
        name: &[u8],
    ) -> Step {
        self.drain(ctx, None)?;
        let query = Rc::new(query);
        let plan = self.plan(ctx, &query, b"", Messages::Simple)?;
        let node = plan.node;
        self.begin_request(ctx, Some(node));
        self.requests.exclude_last_request();
        self.begin_simple_statement(ctx, Plan { write: WriteKind::AnyTable, ..plan }, query, name);
        self.close_request(ctx, Some(node), OutstandingRequest::Query);
        self.send_frame(ctx, node, header, rest)
    }
}
