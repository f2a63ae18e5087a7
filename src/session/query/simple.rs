//! General path of the simple query protocol: one string at a time, answered before the next one is sent.

use std::rc::Rc;

use super::fast_path::FastPath;
use super::routing::Placement;
use crate::pool::OutstandingRequest;
use crate::route::adaptive::StatementClass;
use crate::route::{Question, WriteKind};
use crate::session::client::reader::TOO_LONG_STATEMENT;
use crate::session::failover::aborted_transaction::starts_with_transaction_end;
use crate::session::server::attach::Attach;
use crate::session::{Ctx, Halt, Session, Step, WaitFor};
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement};
use crate::types::NodeId;
use crate::wire::frame::Header;

impl Session {
    /// Handles a parsed query on the general path.
    #[inline(never)]
    pub(in crate::session) fn send_simple_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        query: &Rc<ParsedQuery>,
        text: &[u8],
        previous_path: FastPath,
    ) -> Step {
        if ctx.shared.cache.is_some() && self.query_from_cache(ctx, query, text)? {
            return Ok(header.length);
        }
        if self.listening.used().is_some()
            && self.pipeline.is_all_answered()
            && !self.failover.replay_buffer.is_replaying()
            && self.begin_transaction(ctx, query, text)
        {
            // The fast path is closed for sessions with LISTEN.
            return Ok(header.length);
        }
        self.writes.allow_query_to_wait(header.length);
        let (node, write) = self.route_and_attach(ctx, query, text, false)?;
        if self.pipeline.batch_node == Some(node) && !self.is_batch_answered(ctx, node) {
            return if self.pipeline.query_failed {
                Ok(self.input.skip_or_stream(header, rest, None))
            } else {
                Err(WaitFor::Responses.into())
            };
        }
        if self.pipeline.batch_node == Some(node)
            && let Some(backend) = self.servers.backend(ctx, node)
        {
            // Everything before it is answered: the server has ignored the end of COPY data without a COPY.
            backend.remove_ignored_copy_ends();
        }
        self.balance.statement_node = None;
        self.forget_statement(ctx, node, b"");
        if self.pipeline.batch_node != Some(node) {
            self.buffer_request(ctx, node);
        }
        self.begin_statement(ctx, node, query, text, "", write);
        let class = ctx.shared.class(query, text);
        self.time_simple(ctx, node, query, class);
        let needed_lsn = self.take_query_wait(ctx, node);
        self.push_request(ctx, node, OutstandingRequest::Query);
        // After a batch without its Sync, the query replaces the Sync; both belong to the same transaction.
        self.pipeline.batch_node = None;
        let whole = rest.get(..header.length).unwrap_or_default();
        match needed_lsn {
            Some(lsn) => self.send_waiting_query(ctx, node, lsn, text, whole),
            None => self.send_to_node(ctx, node, whole),
        }
        self.expect_fast_response(ctx, previous_path, write);
        Ok(header.length)
    }

    /// Waits for what must finish before a statement goes to `node`, or to none.
    /// That is a batch on another node, which is ended here, or responses of other nodes, which would
    /// otherwise get out of order. Nothing is pipelined after a simple query, since it may be a COPY.
    pub(in crate::session) fn drain(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>) -> Result<(), Halt> {
        let must_wait = match self.pipeline.batch_node {
            Some(batch) if Some(batch) == node => false,
            Some(batch) => {
                self.end_batch(ctx, batch);
                true
            }
            None => {
                self.pipeline.outstanding > 0
                    && (self.pipeline.last_was_simple
                        || self.is_waiting_for_lsn(ctx)
                        || node.is_none_or(|node| !self.servers.is_only_busy_node(ctx, node)))
            }
        };
        if must_wait { Err(WaitFor::Responses.into()) } else { Ok(()) }
    }

    /// Chooses and attaches a node.
    /// `may_describe`: the client may ask for the columns of the result before it executes the text.
    pub(in crate::session) fn route_and_attach(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        may_describe: bool,
    ) -> Result<(NodeId, WriteKind), Halt> {
        if self.failover.replay_buffer.is_replaying() {
            self.check_replay(ctx, query, text)?;
        }
        self.check_last_value(ctx, query)?;
        if self.is_blocked_statement(ctx, query, text) {
            self.drain(ctx, None)?;
            return Err(self.reject_blocked_statement(ctx, query, text));
        }
        if self.must_wait_to_begin(ctx) {
            return Err(self.wait_to_begin(ctx));
        }
        self.wait_for_exclusive_database(ctx, query)?;
        self.prepare_channels(ctx, query)?;
        let may_wait = self.writes.begin_lsn_wait();
        // Each iteration excludes one unreachable node.
        for _ in 0..=ctx.shared.view.nodes.len() {
            let (node, write) = match self.route_statement(ctx, query, text) {
                Placement::Node { node, write } => (node, write),
                Placement::QueryCatalog(Question::ReplayLsn(node, lsn))
                    if may_wait && self.plan_lsn_wait(ctx, node, lsn) =>
                {
                    (node, WriteKind::No)
                }
                Placement::QueryCatalog(Question::ReplayLsn(node, _))
                    if self.pipeline.is_all_answered()
                        && matches!(self.connect_node(ctx, node), Some(Attach::Failed)) =>
                {
                    self.read_elsewhere(ctx, node);
                    continue;
                }
                Placement::QueryCatalog(question) => return Err(self.query_catalog(ctx, question)),
                Placement::NoNode => return Err(self.wait_for_any_node(ctx)),
            };
            let leaves_snapshot = self.would_leave_snapshot(ctx, query, node);
            self.drain(ctx, Some(node).filter(|_| !leaves_snapshot))?;
            if leaves_snapshot {
                return Err(self.reject_second_snapshot());
            }
            self.verify_primary(ctx, node, write, query)?;
            match self.attach_node(ctx, node) {
                Attach::Ready(_) if self.prepare_on_node(ctx, node, query, may_describe) => {
                    return Err(WaitFor::InternalQuery.into());
                }
                Attach::Ready(_) => {
                    if self.failed_on().is_some_and(|failed| failed != node)
                        && starts_with_transaction_end(query)
                    {
                        // The first statement ends a failed transaction: let it fail on this node, too.
                        self.servers.fail_on(ctx, node);
                    }
                    if self.must_sync_notifications(ctx, node, query, write) {
                        return Err(WaitFor::Listener.into());
                    }
                    self.report_earlier_reads(ctx, node, query);
                    return Ok((node, write));
                }
                Attach::Wait(reason) => return Err(reason.into()),
                Attach::Failed if Some(node) == ctx.shared.view.writer() => {
                    return Err(self.wait_for_node(ctx, node));
                }
                Attach::Failed => self.read_elsewhere(ctx, node),
            }
        }
        Err(self.wait_for_any_node(ctx))
    }

    /// Excludes a node to which the session gets no connection.
    fn read_elsewhere(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        if !self.servers.is_avoided(ctx.shared.now, node) {
            self.avoid_node(ctx, node);
        }
        let write_node = self.write_node(ctx);
        // Later reads must not return to the node: it lacks the snapshot.
        if let Some(tx) = self.transaction.as_mut().filter(|tx| tx.last_read_node == Some(node)) {
            tx.last_read_node = write_node.or(Some(node));
        }
        self.balance.forget_read_node();
    }

    /// Handles a query that is too long to be parsed.
    #[inline(never)]
    pub(in crate::session) fn long_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let query = ParsedQuery::too_long(rest.get(5..).unwrap_or_default());
        self.send_unparsed(ctx, header, rest, query, TOO_LONG_STATEMENT.as_bytes())
    }

    #[inline(never)]
    pub(in crate::session) fn function_call(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
    ) -> Step {
        if self.pipeline.outstanding > 0 {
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
        let (node, _) = self.route_and_attach(ctx, &query, b"", false)?;
        self.failover.replay_buffer.begin_request(node, false, false);
        self.begin_statement(ctx, node, &query, name, "", WriteKind::AnyTable);
        self.time_simple(ctx, node, &query, StatementClass::UNKNOWN);
        self.push_request(ctx, node, OutstandingRequest::Query);
        self.send_frame(ctx, node, header, rest)
    }
}
