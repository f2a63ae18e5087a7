//! Decides on which node a statement runs, and makes that node ready for it.
//!
//! `resolve_route_with` has the steps: admit the statement, choose a node, take a connection, and give that connection the state
//! of the session. Each step may have to wait, and then returns a `Halt`. The client's message then stays in the input, and all
//! steps run again from the start, so each of them must be safe to repeat. `ctx.may_wait_here()` does nothing in production;
//! tests use it to force such a wait.
//!
//! A *plain* statement changes no session state, and leaves none on its connection. Only plain statements have a cached route,
//! which replaces the routing rules and lets the statement skip most other steps. A *route* says where the rules allow a
//! statement to run; `ResolvedRoute` has the node that was then chosen.

use std::rc::Rc;

use super::Balanced;
use crate::pool::{DefinedSettings, InternalQuery, OutstandingRequest};
use crate::session::client::Ctx;
use crate::session::core::servers::{Attach, wait_to_begin};
use crate::session::core::state::starts_with_transaction_end;
use crate::session::failover::{await_primary_after_demotion, reject_second_snapshot};
use crate::session::halt::{Halt, WaitFor};
use crate::session::node_choice::{Messages, Placement, ResolvedRoute, cached_route, is_strict_read};
use crate::session::prepared::check_statement_name;
use crate::session::sequences::SequenceStatement;
use crate::session::settings::{
    attach_for_query, choose_allowed_settings, discard_foreign_plans, leave_other_settings, note_plan_use,
    read_lenient_names, repair_resets, return_reset_options,
};
use crate::session::transaction::{
    keep_transaction_time, needs_time_of_primary, report_earlier_reads, wait_for_exclusive_database,
    would_leave_snapshot,
};
use base::wire::sqlstate;
use routing::route::{InfoQuery, WriteKind};
use routing::statement::route_cache::CachedRoute;
use sql::{Kind, ParsedQuery, Statement};

/// Result of `resolve_route_with`.
pub(super) enum Resolution {
    Ready(ResolvedRoute),
    /// The request has entered the queue for a shared connection. It is plain and complete, so it may be offered for a batch, in
    /// which the waiting reads of several sessions are sent to a server together.
    Queued,
}

impl Balanced {
    /// Like `resolve_route_with`, for a caller that does not offer its statement for a batch, and so simply waits if it is
    /// queued. On success, the session holds a connection to the statement's node, and has given that connection its state.
    #[inline(always)]
    pub(super) fn resolve_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
    ) -> Result<ResolvedRoute, Halt> {
        let cached = cached_route(ctx, &self.core, query);
        match self.resolve_route_with(ctx, query, text, messages, cached)? {
            Resolution::Ready(route) => Ok(route),
            Resolution::Queued => Err(WaitFor::Connection.into()),
        }
    }

    /// Chooses the node for a statement, and takes a connection to it that has the state of the session. `cached` is the result
    /// of `cached_route`, so it is `Some` for a plain statement.
    pub(super) fn resolve_route_with(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
        cached: Option<CachedRoute>,
    ) -> Result<Resolution, Halt> {
        self.admit_statement(ctx, query, text, cached.is_some())?;
        // Decide which custom settings the connection may have, before a query for a WAL position takes one.
        let entry = self.core.facts_of(ctx, cached.is_some(), query);
        if ctx.client.options_to_return() != 0
            || (cached.is_none() && !self.core.state.gucs().startup_settings().is_empty())
        {
            return_reset_options(ctx, &mut self.core, query, &entry.effects)?;
        }
        let is_whole =
            messages != Messages::PartOfSyncGroup || ctx.client.message().connection.is_whole_request;
        let allowed_settings = choose_allowed_settings(ctx, &self.core, (query, text), &entry, is_whole);
        // If the chosen node turns out to be unreachable, a read avoids it and chooses again. Each iteration excludes one node in
        // this way.
        for _ in 0..ctx.view.nodes.len() + 1 {
            // Choose the node. For a read on a standby, we may first have to find out whether the standby has replayed the writes
            // that the read must see.
            let placement = match cached {
                Some(route) => self.chooser.follow_cached_route(ctx, &self.core, route, (query, text)),
                None => self.chooser.route_statement(ctx, &mut self.core, query, text),
            };
            let (node, write) = match placement {
                Placement::Node { node, write } => (node, write),
                // The worker or another session queries the WAL position of that node, so wait for its result.
                Placement::QueryCatalog(info_query)
                    if self.chooser.join_position_query(ctx, &self.core, &info_query) =>
                {
                    return Err(WaitFor::Position.into());
                }
                // We cannot connect to the standby to query its position, so choose another node instead of waiting for this one.
                Placement::QueryCatalog(InfoQuery::ReplayLsn(node, _))
                    if self.core.fails_to_connect(ctx, node) =>
                {
                    self.chooser.read_elsewhere(ctx, &mut self.core, node);
                    continue;
                }
                Placement::QueryCatalog(InfoQuery::InsertLsn) if self.core.misses_primary(ctx) => continue,
                Placement::QueryCatalog(info_query) => return Err(info_query.into()),
                Placement::Halt(halt) => return Err(halt),
                Placement::NoNode => break,
            };
            ctx.may_wait_here()?;
            let route = ResolvedRoute { node, write, is_plain: cached.is_some() };
            // A transaction remembers the node of its reads. `route_statement` has recorded that already, but
            // `follow_cached_route` has not.
            if route.is_plain && self.core.state.transaction().is_some() {
                self.core.state.note_read_node(query, node, self.chooser.rule());
            }
            self.check_node(ctx, route, query)?;
            // A transaction that may write gets its `now()` from the primary, and that time must not be later than its reads. So
            // the primary must begin the transaction before a standby serves a read.
            if needs_time_of_primary(ctx, &self.core) {
                keep_transaction_time(ctx, &mut self.core, node, route.is_plain, query)?;
            }
            // Look at the statement's use of sequences before taking a connection, so that the pool can prefer the one that has
            // the session's `lastval()`.
            let with_sequences = SequenceStatement::of(ctx, &self.core, node, route.is_plain, query, text);
            if let Some(known) = &with_sequences {
                self.sequences.before_checkout(ctx, &mut self.core, node, known)?;
            }
            ctx.may_wait_here()?;
            // Take a connection, or wait for one. Only a plain and complete request can join a batch while it is waiting.
            if route.is_plain
                && messages != Messages::PartOfSyncGroup
                && self.core.queue_plain_statement(ctx, node, query)
            {
                return Ok(Resolution::Queued);
            }
            ctx.may_wait_here()?;
            match self.attach_for_statement(ctx, route, (query, text), messages, allowed_settings.as_ref())? {
                Attach::Ready(slot) => {
                    if let Some(known) = with_sequences {
                        self.sequences.after_checkout(ctx, &mut self.core, slot, &known)?;
                    }
                    return self
                        .prepare_node(ctx, route, (query, text), messages)
                        .map(|()| Resolution::Ready(route));
                }
                Attach::Wait(reason) => return Err(reason.into()),
                // Reads fall back on the default node (usually the primary), but nothing replaces that node: wait for its
                // recovery or a failover.
                Attach::Failed if Some(node) == ctx.view.default_node() => {
                    return Err(self.core.wait_for_node(ctx, node));
                }
                Attach::Failed => self.chooser.read_elsewhere(ctx, &mut self.core, node),
            }
        }
        Err(self.core.wait_for_any_node(ctx))
    }

    /// Takes a connection to the node of a statement, and gives it the state of the session. A shared connection may have cached
    /// plans that other sessions have made under other settings. If the statement could use those, the connection discards them
    /// first. `allowed_settings` has the custom settings that may exist on the connection; `None`: any.
    #[inline(always)]
    fn attach_for_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        (query, text): (&ParsedQuery, &[u8]),
        messages: Messages,
        allowed_settings: Option<&DefinedSettings>,
    ) -> Result<Attach, Halt> {
        if self.core.state.check().used().is_some() {
            repair_resets(ctx, &mut self.core, route.node)?;
        }
        if let Some(allowed) = allowed_settings {
            if let Some(incomplete) = self.core.connect_node(ctx, route.node) {
                // DDL may have changed the lenient settings, so that the connections of newer sessions only seem to be unfit.
                if self.core.servers.is_attached_to(route.node) {
                    read_lenient_names(ctx);
                }
                return Ok(incomplete);
            }
            leave_other_settings(ctx, &mut self.core, allowed)?;
        }
        if let Some(statement) =
            note_plan_use(ctx, &mut self.core, route.is_plain, query, messages != Messages::Simple)
        {
            if let Some(incomplete) = self.core.connect_node(ctx, route.node) {
                return Ok(incomplete);
            }
            // Discard the plans before the server gets the client's BEGIN, which pgbalancer has held back: DISCARD takes a
            // snapshot, after which the text could not set the isolation level.
            discard_foreign_plans(ctx, &mut self.core, route.node, query, &statement)?;
        } else if !route.is_plain && messages != Messages::PartOfSyncGroup && !self.channels.is_used() {
            // A request that only repeats a SET can use a connection that has the setting already.
            return Ok(attach_for_query(ctx, &mut self.core, route.node, query, text));
        }
        Ok(self.core.attach_node(ctx, route.node))
    }

    /// Checks that a statement may run now, on whichever node. The error makes it wait or rejects it.
    #[inline(always)]
    pub(super) fn admit_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_plain: bool,
    ) -> Result<(), Halt> {
        // The request is being sent again after a lost connection. Make sure that running it a second time is still safe.
        if self.core.requests.is_replaying() {
            self.failover.check_replay(ctx, &mut self.core, query, text)?;
        }

        ctx.may_wait_here()?;
        // During a pause or a switchover, only open transactions continue, and extended-protocol messages whose Sync is still to
        // come.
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
            if let Some(text) = ctx.client.read_only_refusal(query) {
                self.core.drain_all(ctx)?;
                return Err(Halt::reject(sqlstate::READ_ONLY_SQL_TRANSACTION, text));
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

    /// Checks that a statement may go to the node that has been chosen for it. The error makes it wait or rejects it.
    #[inline(always)]
    fn check_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        // At REPEATABLE READ or above, a transaction that has its snapshot on a standby cannot continue on another node, because
        // that node would take a second snapshot.
        if self.core.state.transaction().is_some() && would_leave_snapshot(ctx, &self.core, query, route.node)
        {
            self.core.drain_all(ctx)?;
            return Err(reject_second_snapshot(ctx, &mut self.core));
        }
        // Responses of different nodes could reach the client out of order, so a pipeline uses one node at a time.
        if !self.core.requests.is_all_answered() {
            self.core.drain(ctx, Some(route.node))?;
        }
        if ctx.view.has_only_standbys {
            await_primary_after_demotion(ctx, &self.core, query, route.write)?;
            self.chooser.verify_home(ctx, &self.core, route.node)?;
        }
        let begins = || query.statements.iter().any(|statement| matches!(statement.kind, Kind::Begin(_)));
        // A strict read must see the commits made through other pgbalancer instances. It needs the current WAL position of the
        // primary, so it waits for a primary as a write does.
        let lacks_primary = ctx.view.primary.is_none() && is_strict_read(ctx, &self.core, query, route.node);
        if lacks_primary || route.write >= WriteKind::NamedTables || (!route.is_plain && begins()) {
            self.failover.verify_primary(ctx, &self.core, route.node)?;
        }
        if lacks_primary {
            return Err(self.core.wait_for_any_node(ctx));
        }
        Ok(())
    }

    /// Gives the attached connection whatever else this statement needs: the prepared statements that it names, and the state of
    /// its transaction.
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
                // The transaction has failed on another node, and this text begins by ending it. Let the transaction fail on this
                // node, too, so that a COMMIT rolls back here as it would on a direct connection.
                let last = self.core.servers.connection(ctx.pool, node).outstanding.back();
                let is_sent = last == Some(&OutstandingRequest::Internal(InternalQuery::FailTransaction));
                if !is_sent {
                    self.core.servers.fail_on(ctx, node);
                }
            }
            // PostgreSQL rejects some SET TRANSACTION commands after the first query. If that query ran on another node, this
            // node must learn of it.
            report_earlier_reads(ctx, &mut self.core, node, query)?;
        }
        Ok(())
    }
}
