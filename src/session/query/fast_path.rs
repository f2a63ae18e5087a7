//! Fast path for simple reads and writes that leave the session state unchanged.
//!
//! Gives the same results as the general path (`simple`, `routing`, `attach`; `reader`, `responses`,
//! `transaction`), but skips all checks that cannot matter in this case. With many clients, code and data of
//! a query have left the CPU caches by the next one, so skipping them saves most of the time. Each client
//! message closes the fast path; only the general path reopens it.
//!
//! Rarely needed functions are `inline(never)`, to keep their code and stack frames out of the fast path. Short steps of
//! every query are `inline(always)`: each call costs about 20 of its 4,500 instructions.

use std::rc::Rc;

use super::deferred_begin::begin_tag;
use super::routing::can_load_balance;
use crate::cache::Batch;
use crate::config::{Config, LogBackendMessages};
use crate::log;
use crate::pool::OutstandingRequest;
use crate::route::{OnWrite, WriteKind};
use crate::session::state::write_tracking::LastCommit;
use crate::session::{Ctx, Portal, PrepareSource, Prepared, Session, Step, WaitFor};
use crate::shm::{SessionCount, SessionStatus};
use crate::sql::{BeginOptions, Kind, ParsedQuery};
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame;

/// State of the fast path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::session) enum FastPath {
    /// Closed.
    #[default]
    Closed,
    /// Open: nothing is outstanding, and no state is tracked except that of an open transaction.
    Open,
    /// One simple query or batch is running that changes no session state. `reopens`: the fast path is open
    /// again after its response.
    AwaitingResponse { reopens: bool },
}

/// Node for a statement that may take the fast path.
pub(in crate::session) struct FastTarget {
    pub(in crate::session) node: NodeId,
    pub(in crate::session) write: WriteKind,
    is_write_node: bool,
}

/// Target of a fast-path statement.
#[derive(Clone, Copy)]
struct FastRoute {
    node: NodeId,
    write: WriteKind,
    /// The transaction must be opened on the node first.
    must_begin: bool,
}

/// Server response to a deferred BEGIN: ParseComplete, BindComplete and CommandComplete.
pub(in crate::session) const BEGIN_RESPONSE: &[u8] = b"1\0\0\0\x042\0\0\0\x04C\0\0\0\x0aBEGIN\0";

impl Session {
    /// Recomputes whether the fast path is open, after outstanding requests have been answered.
    pub(in crate::session) fn refresh_fast_path(&mut self, ctx: &mut Ctx<'_>) {
        let shared = &*ctx.shared;
        let is_open = self.pipeline.is_all_answered()
            && !self.pipeline.skip_to_sync
            && !self.pipeline.awaits_cancel
            && self.is_default_state()
            && self.listening.used().is_none()
            && match self.status() {
                TxStatus::Idle => true,
                TxStatus::InTransaction => ctx.routes.on_write == OnWrite::Transaction,
                TxStatus::Failed => false,
            }
            && !self.failover.replay_buffer.is_replaying()
            && ctx.routes.is_decided_by_catalog()
            && shared.cache.is_none()
            && shared.view.blocked_statements.is_empty()
            && logs_no_statements(&ctx.config);
        self.balance.fast_path = if is_open { FastPath::Open } else { FastPath::Closed };
        self.balance.forget_read_node();
        if is_open {
            self.join_shared_pool(ctx);
        }
    }

    /// Returns the node for a statement, if it may take the fast path.
    #[inline(always)]
    pub(in crate::session) fn fast_target(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<FastTarget> {
        if query.calls_lastval || self.must_wait_to_begin(ctx) {
            return None;
        }
        let state = ctx.shared.relations.state(&self.identity.key.database);
        let is_balanced = can_load_balance(query, state);
        let primary_entry =
            query.primary_at.get().filter(|(at, _)| Some(*at) == state && query.refused_at.get().is_none());
        let write = if primary_entry.is_some_and(|(_, writes)| writes) {
            WriteKind::NamedTables
        } else {
            WriteKind::No
        };
        let write_node = self.write_node(ctx);
        let node = match () {
            // The snapshot may be on a standby, although the function of a read counts as a write, or a lock does.
            () if let Some(tx) = self.transaction.as_ref().filter(|tx| tx.is_read_only())
                && (write.is_write()
                    || tx.has_lost_snapshot
                    || self.has_snapshot_elsewhere(ctx) && self.rule_of_write_node(ctx).is_some()) =>
            {
                return None;
            }
            () if write.is_write() => {
                self.balance.rule = query.primary_rule.get();
                write_node?
            }
            () if is_balanced => self.choose_fast_read_node(ctx, write_node, query, text)?,
            () if primary_entry.is_some()
                && let Some(rule) = self.rule_of_write_node(ctx) =>
            {
                self.balance.rule = rule;
                write_node?
            }
            () => return None,
        };
        Some(FastTarget { node, write, is_write_node: write_node == Some(node) })
    }

    /// Returns the target of a statement, if it may take the fast path.
    #[inline(always)]
    fn fast_route(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Option<FastRoute> {
        let FastTarget { node, write, is_write_node } = self.fast_target(ctx, query, text)?;
        if self.servers.attached_server(node).is_none() {
            // At a limit, the general path decides whether a session with other connections waits.
            let may_wait = !self.has_open_transaction()
                && (self.servers.links.is_empty() || !ctx.pool.is_at_limit(node, &self.identity.key));
            let slot = self.checkout_shared(ctx, node, may_wait, Some(query))?;
            self.add_server(ctx, node, slot, false);
        }
        let link = self.servers.links.iter_mut().find(|link| link.node == node && !link.opening)?;
        let backend = ctx.pool.peek(link.pool_slot)?;
        if !backend.outstanding.is_empty()
            || !backend.statements_to_close.is_empty()
            || (is_write_node && link.in_transaction)
            || self.state.lacks_application_name(self.identity.application_name(), backend)
            || self.state.gucs.has_newer_than(link.guc_version, is_write_node)
        {
            return None;
        }
        link.was_primary |= is_write_node;
        let must_begin = match &self.transaction {
            None => false,
            // Usually the write node must return this time.
            Some(_) if query.reads_transaction_time.get() && !is_write_node => return None,
            Some(tx) => !tx.is_open_on(link),
        };
        Some(FastRoute { node, write, must_begin })
    }

    /// Returns the number of the rule that sends all reads to the write node; `None` if there is none.
    fn rule_of_write_node(&self, ctx: &Ctx<'_>) -> Option<u8> {
        let reason = self.history(&ctx.routes).reason_for_primary(&ctx.shared.view, &ctx.routes);
        reason.map(|reason| reason.rule_number())
    }

    /// Returns the node for a read that any node may serve.
    fn choose_fast_read_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        write_node: Option<NodeId>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<NodeId> {
        let now = ctx.shared.generation;
        if let Some((generation, node, rule)) = self.balance.fast_read_node
            && generation == now
        {
            self.balance.rule = rule;
            return Some(node);
        }
        let bound_by = self.rule_of_write_node(ctx);
        let is_bound = bound_by.is_some();
        let node = match bound_by {
            Some(rule) => {
                self.balance.rule = rule;
                write_node?
            }
            None => self.up_to_date_node(ctx, write_node, 0, ctx.shared.class(query, text)).ok()??,
        };
        if !is_bound {
            self.note_read_node(query, node);
        }
        // SHOW does not choose the node for the reads of a transaction.
        let is_chosen = self.transaction.as_ref().is_none_or(|tx| tx.last_read_node == Some(node));
        let is_for_all = is_chosen
            && !ctx.routes.statement_level
            && !ctx.routes.monotonic_reads
            && self.writes.last_commit == LastCommit::None;
        self.balance.fast_read_node = (is_bound || is_for_all).then_some((now, node, self.balance.rule));
        Some(node)
    }

    /// Sends a simple query on the fast path; returns `None` if it must take the general path.
    #[inline(always)]
    pub(in crate::session) fn try_fast_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        whole: &[u8],
    ) -> Option<Step> {
        // A simple query destroys the unnamed prepared statement, which must be tracked.
        if self.prepared.used().is_some_and(|prepared| prepared.statements.contains(b"")) {
            return None;
        }
        let Some(route) = self.fast_route(ctx, query, text) else {
            return self
                .fast_path_wait(ctx, query, Some(text))
                .or_else(|| self.begin_transaction(ctx, query, text).then_some(Ok(whole.len())));
        };
        self.start_fast(ctx, route, query, text);
        self.time_simple(ctx, route.node, query, ctx.shared.class(query, text));
        self.push_request(ctx, route.node, OutstandingRequest::Query);
        self.send_to_node(ctx, route.node, whole);
        Some(Ok(whole.len()))
    }

    /// Stalls the input if the statement waits for a shared connection; the fast path stays open.
    fn fast_path_wait(
        &mut self,
        ctx: &Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: Option<&[u8]>,
    ) -> Option<Step> {
        self.servers.shared_pooling.is_waiting.then(|| {
            self.balance.fast_path = FastPath::Open;
            self.offer_read(ctx, query, text);
            Err(WaitFor::Connection.into())
        })
    }

    /// Sends the batch at the head of the input, if it asks for one result and may take the fast path. The
    /// batch may parse the unnamed statement again with the same text, as clients without named statements
    /// do.
    pub(in crate::session) fn try_fast_batch(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Option<Step> {
        let (batch, prepared) = self.known_batch(rest)?;
        let Some(route) = self.fast_route(ctx, &prepared.query, &prepared.text) else {
            return self.fast_path_wait(ctx, &prepared.query, None);
        };
        let FastRoute { node, write, must_begin } = route;
        if batch.parse.is_none() {
            let backend = self.servers.backend(ctx, node)?;
            let is_there = backend.statements.get(batch.statement) == Some(&prepared.id);
            if !is_there || (must_begin && batch.statement.is_empty()) {
                return None;
            }
        }
        self.start_fast(ctx, route, &prepared.query, &prepared.text);
        if batch.parse.is_some() {
            let backend = self.servers.backend(ctx, node)?;
            backend.statements.insert(b"", prepared.id);
            backend.outstanding.push_back(OutstandingRequest::Parse {
                name: Box::default(),
                id: prepared.id,
                is_internal: false,
            });
        }
        if self.transaction.is_some() {
            // A later batch of the transaction may execute the portal again.
            let portal =
                Portal { node: Some(node), prepared: Some(Rc::clone(&prepared)), write, ..Portal::default() };
            self.prepared.portals.insert(batch.portal, portal);
        }
        if !batch.statement.is_empty() {
            self.activity.count(SessionCount::Binds, 1);
        }
        self.time_execute(ctx, node, Some(prepared));
        self.push_request(ctx, node, OutstandingRequest::Sync { is_internal: false });
        self.send_to_node(ctx, node, rest.get(..batch.length)?);
        Some(Ok(batch.length))
    }

    /// Returns the batch at the head of the input with its statement, if it asks for one result and tells the session
    /// nothing new about the statement.
    #[inline]
    pub(in crate::session) fn known_batch<'a>(&self, rest: &'a [u8]) -> Option<(Batch<'a>, Rc<Prepared>)> {
        let batch = Batch::read(rest)?;
        let prepared =
            self.prepared.statements.get(batch.statement).filter(|known| known.console.is_none())?;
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

    #[inline(always)]
    fn start_fast(&mut self, ctx: &mut Ctx<'_>, route: FastRoute, query: &Rc<ParsedQuery>, text: &[u8]) {
        let FastRoute { node, write, must_begin } = route;
        if must_begin {
            self.begin_on_node(ctx, node);
        }
        self.balance.fast_path = FastPath::AwaitingResponse { reopens: true };
        if write.is_write() {
            self.note_plain_write(write);
            self.mark_written(ctx, node, write);
        }
        self.balance.statement_node = None;
        self.buffer_request(ctx, node);
        self.failover.replay_buffer.note_statement(query);
        self.begin_read(ctx, Some(node), query, text);
        self.count_statement(ctx, node, query);
        self.set_last_statement(ctx, text);
        self.set_status(ctx, SessionStatus::ExecuteCommand);
    }

    /// Answers a BEGIN that is sent alone, without contacting a server; returns whether it was one. A node
    /// gets the BEGIN with its first statement: this saves a round trip, and read-only transactions on a
    /// standby never reach the primary.
    #[inline(never)]
    pub(super) fn begin_transaction(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> bool {
        let options = BeginOptions::default();
        let is_begin = query.single().is_some_and(|statement| statement.kind == Kind::Begin(options));
        if !is_begin || ctx.routes.quirks || !self.defer_begin(ctx, query, options) {
            return false;
        }
        self.send_to_client(ctx, |out| {
            backend::put_command_complete(out, begin_tag(text));
            backend::put_ready(out, TxStatus::InTransaction);
        });
        true
    }

    /// Opens the transaction on the node, right before its first statement there.
    #[inline(never)]
    fn begin_on_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let (is_write_node, settings) = (self.write_node(ctx) == Some(node), self.state.gucs.at_begin());
        let link = self.servers.links.iter_mut().find(|link| link.node == node);
        let (Some(tx), Some(link)) = (&mut self.transaction, link) else { return };
        let Some(backend) = ctx.pool.get(link.pool_slot) else { return };
        let out = &mut ctx.shared.scratch.messages;
        out.clear();
        tx.open_on(link, backend, settings, is_write_node, out);
        ctx.wire.send(backend.conn, out);
    }

    /// Lets the response to a query from the general path take the fast path. `was`: state before the query.
    pub(in crate::session) fn expect_fast_response(
        &mut self,
        ctx: &Ctx<'_>,
        previous_path: FastPath,
        write: WriteKind,
    ) {
        let is_eligible = match &self.transaction {
            None => previous_path == FastPath::Open && !write.is_write(),
            Some(tx) => tx.failed_on.is_none() && tx.aborted.is_none(),
        };
        let shared = &*ctx.shared;
        if is_eligible
            && self.pipeline.effects.is_empty()
            && self.writes.unfinished.used().is_none_or(|writes| writes.pending.is_empty())
            && self.listening.used().is_none()
            && !self.failover.replay_buffer.is_replaying()
            && shared.cache.is_none()
            && ctx.config.log_backend_messages == LogBackendMessages::None
        {
            let reopens =
                previous_path == FastPath::Open && write != WriteKind::AnyTable && self.is_default_state();
            self.balance.fast_path = FastPath::AwaitingResponse { reopens };
        }
    }

    /// Forwards `bytes` if they are the whole response and need no interpretation.
    /// Otherwise returns false and changes nothing.
    pub(in crate::session) fn forward_fast_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        bytes: &[u8],
    ) -> bool {
        let tx = self.status();
        let Some(backend) = ctx.pool.get(slot) else { return false };
        let has_begun = matches!(backend.outstanding.front(), Some(OutstandingRequest::Begin));
        let Some(bytes) = bytes.strip_prefix(if has_begun { BEGIN_RESPONSE } else { b"" }) else {
            return false;
        };
        let is_next = backend.stream.is_between_messages() && backend.results.shutdown_notice.is_none();
        let is_from_client = |request: &OutstandingRequest| {
            request.is_client_request()
                || matches!(request, OutstandingRequest::Parse { is_internal: false, .. })
        };
        let mut requests = backend.outstanding.iter().skip(usize::from(has_begun));
        if self.pipeline.query_failed
            || !is_next
            || !requests.all(is_from_client)
            || !is_plain_answer(bytes, tx)
        {
            return false;
        }
        while backend.outstanding.pop_front().is_some() {}
        backend.tx = tx;
        (self.pipeline.outstanding, self.pipeline.completed_statements) = (0, 0);
        self.failover.replay_buffer.note_end();
        self.failover.replay_buffer.end_request(true);
        self.end_reads(ctx);
        self.activity.on_execute_done(ctx);
        self.activity.on_request_done(ctx, self.pipeline.request_number - 1);
        self.balance.fast_path = if self.balance.fast_path == (FastPath::AwaitingResponse { reopens: true }) {
            FastPath::Open
        } else {
            FastPath::Closed
        };
        self.update_status(ctx);
        self.activity.count(SessionCount::Sent, bytes.len() as u64);
        ctx.wire.send(self.client, bytes);
        if tx == TxStatus::Idle {
            self.count_transaction(ctx, node, true);
            if self.balance.fast_path == FastPath::Open {
                self.release_shared(ctx)
            } else {
                self.update_shared_pooling(ctx)
            }
        }
        true
    }
}

/// True if ordinary statements and their responses are not logged.
fn logs_no_statements(config: &Config) -> bool {
    !config.log_client_messages
        && !config.log_statement
        && !config.log_per_node_statement
        && !config.notice_per_node_statement
        && config.log_min_duration_statement.is_none()
        && config.log_backend_messages == LogBackendMessages::None
        && !log::enabled(log::Level::Debug1)
}

/// True if these are complete result messages followed by ReadyForQuery with this status.
#[inline(always)]
fn is_plain_answer(bytes: &[u8], status: TxStatus) -> bool {
    let Some((mut rest, end)) = bytes.split_last_chunk() else { return false };
    if status == TxStatus::Failed || *end != [b'Z', 0, 0, 0, 5, status.byte()] {
        return false;
    }
    while let Ok(Some(header)) = frame::header(rest)
        && matches!(header.kind, b'1' | b'2' | b'n' | b'T' | b'D' | b'C')
        && let Some(behind) = rest.get(header.length..)
    {
        rest = behind;
    }
    rest.is_empty()
}
