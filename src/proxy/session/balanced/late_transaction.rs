//! `late_transactions`: a transaction begins on a server only with its first statement that needs one.
//!
//! At READ COMMITTED each read has its own snapshot. So reads that could share a read batch run in autocommit, and only the
//! client is told of a transaction. Any other request starts the real transaction. In `BEGIN; SELECT …; UPDATE …; COMMIT`, a
//! server gets the BEGIN with the UPDATE. Without the UPDATE, no server gets BEGIN or COMMIT.
//!
//! `now()` is the time at which the real transaction starts. An operator who enables the parameter accepts this.

use super::Balanced;
use super::decode::Decoded;
use super::local::LocalAnswer;
use crate::base::wire::backend::TxStatus;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::servers::{Attach, wait_to_begin};
use crate::proxy::session::halt::{Halt, WaitFor};
use crate::proxy::session::node_choice::obstacle_of_statement;
use crate::proxy::session::transaction::{fail_transaction, start_transaction};
use crate::routing::route::WriteKind;
use crate::routing::statement::plans::CachedRoute;
use crate::sql::{Kind, ParsedQuery, has_time_keyword};
use crate::state::shm::{BatchObstacle, ObstacleEffect};

impl Balanced {
    /// True if `late_request` must examine the next request.
    #[inline(always)]
    pub(super) fn is_in_late_transaction(&self) -> bool {
        self.core.state.late().is_some() && self.core.requests.sync_group_node().is_none()
    }

    /// Decides whether the next request starts the real transaction. A `request` that could not be decoded (`None`) always
    /// does.
    ///
    /// Returns the answer to a COMMIT or ROLLBACK. Otherwise the caller handles the request.
    #[inline(never)]
    pub(super) fn late_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: Option<&Decoded<'_>>,
    ) -> Result<Option<LocalAnswer>, Halt> {
        // An earlier read may fail the transaction.
        self.drain(ctx)?;
        let mut obstacle = BatchObstacle::Protocol;
        // A portal with a name or a row limit must outlive the Sync, which needs a transaction on the server.
        if let Some(request) = request
            && self.core.state.transaction().is_none()
            && request.execution().is_none_or(|it| it.has_sync && it.portal.is_empty() && it.row_limit <= 0)
        {
            let query = &request.query;
            let text = request.text();
            let has_failed = self.core.state.status() == TxStatus::Failed;
            match query.single().map(|statement| &statement.kind) {
                // During a pause or a switchover, wait before `needs_no_transaction`, which may need a check of the catalog.
                Some(Kind::Select) if !has_failed && self.core.must_wait_to_begin(ctx) => {
                    return Err(wait_to_begin(ctx, &self.core.requests));
                }
                // A parameter value such as `now` must equal the `now()` of later statements, so it needs the real
                // transaction.
                Some(Kind::Select)
                    if !has_failed
                        && request.execution().is_some_and(|it| has_time_keyword(it.bind_parameters())) =>
                {
                    obstacle = BatchObstacle::TransactionTime
                }
                Some(Kind::Select) if !has_failed && self.needs_no_transaction(ctx, query, text)? => {
                    return Ok(None);
                }
                Some(end @ (Kind::Commit { chain: false } | Kind::Rollback { chain: false }))
                    if self.can_complete_command(request) && !self.channels.has_notifications() =>
                {
                    // As in PostgreSQL, the COMMIT of a failed transaction reports ROLLBACK.
                    let commits = !has_failed && matches!(end, Kind::Commit { .. });
                    return Ok(Some(LocalAnswer::End { commits }));
                }
                _ if has_failed => obstacle = BatchObstacle::Transaction,
                _ => {
                    obstacle =
                        obstacle_of_statement(ctx, &self.core, query, text).unwrap_or(BatchObstacle::Session)
                }
            }
        }
        // Count once: after a wait in `start_late_transaction`, the transaction is tracked already.
        if self.core.state.transaction().is_none() {
            ctx.shared.segment.routing.count_obstacle(
                ctx.shared.worker,
                ObstacleEffect::TransactionStart,
                obstacle,
            );
        }
        self.start_late_transaction(ctx)?;
        Ok(None)
    }

    /// True for a constant read such as `SELECT 1`, or a read whose tables and functions would allow a read batch.
    pub(super) fn needs_no_transaction(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<bool, WaitFor> {
        let mut route = self.cached_route(ctx, query);
        if route.is_none() {
            self.core.state.await_facts(ctx, &self.core.requests, query)?;
            // Called only to fill the cache of routes; `plan` chooses the node later.
            self.chooser.route_statement(ctx, &mut self.core, query, text);

            route = self.cached_route(ctx, query);
        }
        let only_reads = matches!(
            route,
            Some(CachedRoute::AnyNode { .. } | CachedRoute::Primary { write: WriteKind::No, .. })
        );
        Ok(only_reads
            && ctx.client.plan_of(query).is_some_and(|plan| plan.batch_group().is_ok() || plan.is_probe()))
    }

    /// Turns the late transaction into an ordinary one. If it has failed, it fails on the write node, too, so that all further
    /// errors are those of PostgreSQL.
    fn start_late_transaction(&mut self, ctx: &mut Ctx<'_>) -> Result<(), WaitFor> {
        let has_failed = self.core.state.status() == TxStatus::Failed;
        self.track_late_transaction();
        if let Some(node) = self.core.state.write_node(ctx)
            && has_failed
            && !self.core.must_wait_to_begin(ctx)
            && let Attach::Wait(reason) = self.core.attach_node(ctx, node)
        {
            return Err(reason);
        }
        self.core.state.end_late();
        if has_failed {
            fail_transaction(ctx, &mut self.core);
        }
        Ok(())
    }

    /// Tells the reports whether `late_transactions` could have saved the connections of the open transaction.
    pub(super) fn show_needless_transaction(&self, ctx: &Ctx<'_>) {
        let state = &self.core.state;
        let is_needless = state.transaction().is_some_and(|tx| !tx.writes().kind().is_write())
            && state.server_status() == TxStatus::InTransaction
            && ctx.routes.defers_begin
            && !state.keeps_snapshot()
            && !self.core.has_pinned_connection()
            && !state.wants_late_transactions(ctx);
        ctx.shared.segment.sessions.set_only_read(ctx.shared.worker, ctx.client.slot().index(), is_needless);
    }

    /// Begins to track the late transaction, if there is one. No node knows of it yet.
    pub(super) fn track_late_transaction(&mut self) {
        if let Some(late) = self.core.state.late()
            && self.core.state.transaction().is_none()
        {
            let started = late.started();
            let options = late.options();
            start_transaction(&mut self.core, started, None, Some(options));
        }
    }
}
