//! Decides where a statement runs, and makes that node ready for it.
//!
//! `resolve_route_with` has the steps: admit the statement, choose a node, take a connection, and give that connection the state of
//! the session. Each step may have to wait, and the statement is then planned again from the start.
//!
//! A *plain* statement changes no session state, and leaves none on its connection. Only plain statements have a cached
//! route, which replaces the routing rules and lets the statement skip most other steps.

use std::rc::Rc;

use super::Balanced;
use crate::pool::{InternalQuery, OutstandingRequest, PlanUse};
use crate::session::client::Ctx;
use crate::session::core::servers::{Attach, wait_to_begin};
use crate::session::core::state::starts_with_transaction_end;
use crate::session::halt::{Halt, WaitFor};
use crate::session::node_choice::{Placement, cached_route, is_strict_read};
use crate::session::prepared::check_statement_name;
use crate::session::sequences::SequenceStatement;
use crate::session::settings::{attach_for_query, discard_foreign_plans, plan_use_of};
use crate::session::transaction::{
    keep_transaction_time, needs_time_of_primary, report_earlier_reads, wait_for_exclusive_database,
    would_leave_snapshot,
};
use base::types::{NodeId, PoolSlot};
use base::wire::sqlstate;
use routing::route::{InfoQuery, WriteKind};
use routing::statement::route_cache::{CachedRoute, RouteEntry};
use sql::{Kind, ParsedQuery, Statement};

/// How a statement runs.
#[derive(Clone, Copy)]
pub(crate) struct ResolvedRoute {
    pub(super) node: NodeId,
    /// What later reads must see.
    pub(super) write: WriteKind,
    /// The statement is known to change no session state, and to leave none on its server connection.
    pub(super) is_plain: bool,
}

/// Result of `resolve_route_with`.
pub(super) enum Resolution {
    Ready(ResolvedRoute),
    /// A whole plain request has entered the queue for a shared connection.
    Queued,
}

/// The messages that bring a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Messages {
    /// A simple query or a function call.
    Simple,
    /// A sync group with one statement, up to its Sync.
    SingleExecution,
    /// One message of any other sync group.
    PartOfSyncGroup,
}

impl Balanced {
    /// Returns the route of a plain statement, if it follows from its cached plan.
    #[inline(always)]
    pub(crate) fn cached_route(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> Option<CachedRoute> {
        cached_route(ctx, &self.core, query)
    }

    /// Returns what the catalog knows of a text that was just routed, or of the statements that it executes.
    pub(super) fn facts_of(
        &self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
    ) -> Rc<RouteEntry> {
        self.core.facts_of(ctx, route.is_plain, query)
    }

    /// Returns how a text that was just routed uses the plans of its connection; `None` if no setting matters.
    #[inline(always)]
    pub(super) fn plan_use(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
        messages: Messages,
    ) -> Option<PlanUse> {
        let facts = self.facts_of(ctx, route, query);
        self.core.state.note_built_in_settings(&facts.effects);
        plan_use_of(ctx, &self.core.state, query, &facts.effects, messages != Messages::Simple)
    }

    /// Waits until all requests are answered, so that pgbalancer can answer the next one itself.
    pub(crate) fn drain(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Halt> {
        self.core.drain_all(ctx)
    }

    /// Returns the plan for a statement. Its node is attached, and has the state of the session.
    #[inline(always)]
    pub(super) fn resolve_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
    ) -> Result<ResolvedRoute, Halt> {
        let cached = self.cached_route(ctx, query);
        match self.resolve_route_with(ctx, query, text, messages, cached)? {
            Resolution::Ready(route) => Ok(route),
            Resolution::Queued => Err(WaitFor::Connection.into()),
        }
    }

    /// Returns the plan for a statement, given the result of `cached_route`. The node of the plan is attached, and has the
    /// state of the session.
    pub(super) fn resolve_route_with(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
        cached: Option<CachedRoute>,
    ) -> Result<Resolution, Halt> {
        self.admit_statement(ctx, query, text, cached.is_some())?;
        // Each iteration excludes one unreachable node.
        for _ in 0..ctx.view.nodes.len() + 1 {
            let placement = match cached {
                Some(route) => self.chooser.follow_cached_route(ctx, &self.core, route, (query, text)),
                None => self.chooser.route_statement(ctx, &mut self.core, query, text),
            };
            let (node, write) = match placement {
                Placement::Node { node, write } => (node, write),
                // Another session is already querying the position of that node, so wait for its result.
                Placement::QueryCatalog(info_query)
                    if self.chooser.join_position_query(ctx, &self.core, &info_query) =>
                {
                    return Err(WaitFor::Position.into());
                }
                // The standby cannot be asked for its position, so choose another node instead of waiting for this one.
                Placement::QueryCatalog(InfoQuery::ReplayLsn(node, _))
                    if self.fails_to_connect(ctx, node) =>
                {
                    self.chooser.read_elsewhere(ctx, &mut self.core, node);
                    continue;
                }
                Placement::QueryCatalog(info_query) => return Err(info_query.into()),
                Placement::AwaitMembers => return Err(WaitFor::Members.into()),
                Placement::NoNode => break,
            };
            ctx.may_wait_here()?;
            let route = ResolvedRoute { node, write, is_plain: cached.is_some() };
            // `route_statement` records the node for other statements; `follow_cached_route` does not.
            if route.is_plain && self.core.state.transaction().is_some() {
                self.core.state.note_read_node(query, node, self.chooser.rule());
            }
            self.check_node(ctx, route, query)?;
            if needs_time_of_primary(ctx, &self.core) {
                keep_transaction_time(ctx, &mut self.core, node, route.is_plain, query)?;
            }
            // This precedes the checkout, so that the pool can prefer the connection that has the session's `lastval()`.
            let with_sequences = SequenceStatement::of(ctx, &self.core, node, route.is_plain, query, text);
            if let Some(known) = &with_sequences {
                self.sequences.before_checkout(ctx, &mut self.core, node, known)?;
            }
            ctx.may_wait_here()?;
            // Only a complete request can join a batch while it waits for a connection.
            if route.is_plain
                && messages != Messages::PartOfSyncGroup
                && self.core.queue_plain_statement(ctx, node, query)
            {
                return Ok(Resolution::Queued);
            }
            ctx.may_wait_here()?;
            match self.attach_for_statement(ctx, route, query, text, messages)? {
                Attach::Ready(slot) => {
                    if let Some(known) = with_sequences {
                        self.sequences.after_checkout(ctx, &mut self.core, slot, &known)?;
                    }
                    return self
                        .prepare_node(ctx, route, (query, text), messages)
                        .map(|()| Resolution::Ready(route));
                }
                Attach::Wait(reason) => return Err(reason.into()),
                // Reads fall back on the default node, but nothing replaces that node: wait for its recovery or a failover.
                Attach::Failed if Some(node) == ctx.view.default_node() => {
                    return Err(self.core.wait_for_node(ctx, node));
                }
                Attach::Failed => self.chooser.read_elsewhere(ctx, &mut self.core, node),
            }
        }
        Err(self.core.wait_for_any_node(ctx))
    }

    /// Connects to a standby for a query of its position. True if the session gets no connection, and cannot queue for one.
    pub(super) fn fails_to_connect(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        self.core.requests.is_all_answered()
            && matches!(self.core.connect_node(ctx, node), Some(Attach::Failed))
    }

    /// Attaches the node of a statement. Its connection gets the state of the session, and loses the plans that the statement
    /// must not use.
    #[inline(always)]
    fn attach_for_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
        text: &[u8],
        messages: Messages,
    ) -> Result<Attach, Halt> {
        if let Some(statement) = self.plan_use(ctx, route, query, messages) {
            if let Some(incomplete) = self.core.connect_node(ctx, route.node) {
                return Ok(incomplete);
            }
            // This precedes a deferred BEGIN: DISCARD takes a snapshot, after which the text could not set the isolation level.
            discard_foreign_plans(ctx, &mut self.core, route.node, query, &statement)?;
        } else if !route.is_plain && messages != Messages::PartOfSyncGroup && !self.channels.is_used() {
            // A request that only repeats a SET can use a connection that has the setting already.
            return Ok(attach_for_query(ctx, &mut self.core, route.node, query, text));
        }
        Ok(self.core.attach_node(ctx, route.node))
    }

    /// Returns the facts of a plain read if it may run on this connection without any further step, as part of a batch or pipeline.
    pub(super) fn admit_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        query: &ParsedQuery,
        text: &[u8],
        messages: Messages,
    ) -> Option<Rc<RouteEntry>> {
        let route = self.cached_route(ctx, query)?;
        let Placement::Node { node, write } =
            self.chooser.follow_cached_route(ctx, &self.core, route, (query, text))
        else {
            return None;
        };
        if node != ctx.pool.held(slot).node || write.is_write() {
            return None;
        }
        let facts = Rc::clone(ctx.client.route_entry_of(query)?);
        match plan_use_of(ctx, &self.core.state, query, &facts.effects, messages != Messages::Simple) {
            // The connection would have to discard its plans first.
            Some(statement) if !ctx.pool.held(slot).plan_origins.admit(&statement) => None,
            _ => Some(facts),
        }
    }

    /// Checks that the statement may run now, on whichever node.
    #[inline(always)]
    pub(super) fn admit_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_plain: bool,
    ) -> Result<(), Halt> {
        if self.core.requests.is_replaying() {
            self.failover.check_replay(ctx, &mut self.core, query, text)?;
        }

        ctx.may_wait_here()?;
        // During a pause or a switchover, only open transactions and sync groups continue.
        if self.core.must_wait_to_begin(ctx) {
            return Err(wait_to_begin(ctx, &self.core.requests));
        }
        if !is_plain {
            // Routing needs the catalog's facts about the tables and functions. A cached route was derived from them
            // already.
            self.core.state.await_facts(ctx, &self.core.requests, query)?;
        }
        self.limits.apply_rules(ctx, &mut self.core, &mut self.chooser, query, text, false)?;
        if !is_plain {
            if ctx.client.is_read_only() && query.statements.iter().any(Statement::may_bypass_read_only) {
                self.drain(ctx)?;
                return Err(Halt::reject(
                    sqlstate::READ_ONLY_SQL_TRANSACTION,
                    "cannot execute this statement on a read-only endpoint",
                ));
            }
            wait_for_exclusive_database(ctx, &mut self.core, query)?;
            query
                .statements
                .iter()
                .filter_map(Statement::prepared_name)
                .try_for_each(|name| check_statement_name(name.as_bytes()))?;
            if query.single().is_some_and(|it| it.updates_extension) {
                // TimescaleDB can be updated only on a connection that has not loaded its library yet.
                self.core.take_unused_connection(ctx);
            }
        }
        if !is_plain || self.channels.is_used() {
            self.channels.prepare_channels(ctx, &mut self.core, query)?;
        }
        Ok(())
    }

    /// Checks that the statement may go to its node now.
    #[inline(always)]
    fn check_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        if self.core.state.transaction().is_some() && would_leave_snapshot(ctx, &self.core, query, route.node)
        {
            self.drain(ctx)?;
            return Err(self.core.state.reject_second_snapshot());
        }
        // Responses of different nodes could reach the client out of order, so a pipeline uses one node at a time.
        if !self.core.requests.is_all_answered() {
            self.core.drain(ctx, Some(route.node))?;
        }
        let begins = || query.statements.iter().any(|statement| matches!(statement.kind, Kind::Begin(_)));
        // A strict read needs the current WAL position of the primary, so it waits for a primary as a write does.
        let lacks_primary = ctx.view.primary.is_none() && is_strict_read(ctx, &self.core, query, route.node);
        if lacks_primary || route.write >= WriteKind::NamedTables || (!route.is_plain && begins()) {
            self.failover.verify_primary(ctx, &self.core, route.node)?;
        }
        if lacks_primary {
            return Err(self.core.wait_for_any_node(ctx));
        }
        Ok(())
    }

    /// Gives the attached node what this statement needs.
    #[inline(always)]
    fn prepare_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        (query, text): (&ParsedQuery, &[u8]),
        messages: Messages,
    ) -> Result<(), Halt> {
        let ResolvedRoute { node, write, is_plain } = route;
        ctx.may_wait_here()?;
        if !is_plain {
            let with_values = self.sequences.rewrite_executed(ctx, &self.core, query, text);
            let may_describe = messages != Messages::Simple;
            if self.copies.provide_for_commands(ctx, &mut self.core, node, query, &with_values, may_describe)
            {
                return Err(WaitFor::InternalQuery.into());
            }
        }
        ctx.may_wait_here()?;
        if self.channels.is_used()
            && self.channels.must_sync_notifications(ctx, &self.core.servers, node, query, write)
        {
            return Err(WaitFor::Listener.into());
        }
        if !is_plain {
            if self.core.state.failed_on().is_some_and(|failed| failed != node)
                && starts_with_transaction_end(query)
            {
                // The first statement ends a failed transaction: let it fail on this node, too.
                let last = self.core.servers.connection(ctx.pool, node).outstanding.back();
                let is_sent = last == Some(&OutstandingRequest::Internal(InternalQuery::FailTransaction));
                if !is_sent {
                    self.core.servers.fail_on(ctx, node);
                }
            }
            report_earlier_reads(ctx, &mut self.core, node, query)?;
        }
        Ok(())
    }
}
