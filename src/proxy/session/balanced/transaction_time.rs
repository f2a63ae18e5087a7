//! Gives a transaction that may write a single `now()`: the primary's time, taken no later than the first read.
//!
//! pgbalancer answers BEGIN itself, and a standby may serve the reads. If the primary got the BEGIN only with the first write,
//! this job would never export the rows of the time in between:
//!
//! ```text
//! BEGIN; SELECT … WHERE at >= (SELECT at FROM mark); UPDATE mark SET at = now(); COMMIT
//! ```
//!
//! So the primary begins the transaction before a standby or the query cache gets a read, and it runs all statements that
//! may use the time.
//! While the primary is unavailable, reads continue without it. Such a transaction gets 40001 if it then uses its time.

use super::Balanced;
use super::route::ResolvedRoute;
use crate::pool::{InternalQuery, OutstandingRequest};
use crate::session::client::Ctx;
use crate::session::core::servers::Attach;
use crate::session::core::state::starts_with_transaction_end;
use crate::session::halt::{Halt, WaitFor};
use crate::session::prepared::Prepared;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::sqlstate;
use routing::route::{self, WriteKind};
use sql::{Kind, ParsedQuery, has_time_keyword};

impl Balanced {
    /// True in a transaction that may write and has not failed.
    #[inline]
    pub(super) fn needs_time_of_primary(&self, ctx: &Ctx<'_>) -> bool {
        let state = &self.core.state;
        state.is_in_writable_transaction(&ctx.routes) && state.status() == TxStatus::InTransaction
    }

    /// Begins a writable transaction on the write node before a standby gets its read. Safe to repeat.
    pub(super) fn keep_transaction_time(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        self.check_missed_begin(|it| {
            !starts_with_transaction_end(query) && it.facts_of(ctx, route, query).effects.uses_time
        })?;
        let write_node = self.core.state.write_node(ctx);
        // `SELECT 1` reads nothing that could be older than the transaction.
        if write_node == Some(route.node)
            || self.has_begun_on_write_node(ctx)
            || self.facts_of(ctx, route, query).effects.is_constant()
        {
            return Ok(());
        }
        let has_begun = match write_node.filter(|node| self.core.servers.is_node_responsive(ctx, *node)) {
            Some(node) => self.begin_on_write_node(ctx, node)?,
            None => false,
        };
        if let Some(tx) = self.core.state.transaction_mut()
            && !has_begun
        {
            // The read runs anyway. Only a later statement that uses the time fails, in `check_missed_begin`.
            tx.note_missed_begin();
        }
        Ok(())
    }

    /// Begins the transaction on the write node before the query cache answers a read, if its time comes from that node.
    /// Returns false if a server must run the read. Safe to repeat.
    pub(super) fn begin_before_cached_read(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, Halt> {
        if self.core.state.transaction().is_none() || self.has_begun_on_write_node(ctx) {
            return Ok(true);
        }
        let has_standby = ctx.config.load_balance_mode
            && route::candidates(&ctx.view, &ctx.routes, &|node| !node.is_primary).next().is_some();
        if has_standby && !self.needs_time_of_primary(ctx) {
            // The first read chooses the node that gives the transaction its time.
            return Ok(ctx.routes.quirks || self.core.has_open_transaction());
        }
        match self.core.state.write_node(ctx) {
            Some(node) => self.begin_on_write_node(ctx, node),
            None => Ok(false),
        }
    }

    /// Rejects a statement that would get a later time than the reads of its transaction.
    fn check_missed_begin(&self, uses_time: impl FnOnce(&Self) -> bool) -> Result<(), Halt> {
        if !(self.core.state.transaction().is_some_and(|tx| tx.has_missed_begin()) && uses_time(self)) {
            return Ok(());
        }
        let text = "could not serialize access: the transaction has read while the primary was unavailable, and this \
                    statement may use its start time; retry the transaction";
        Err(Halt::reject(sqlstate::SERIALIZATION_FAILURE, text))
    }

    /// True if the write node has confirmed the BEGIN.
    fn has_begun_on_write_node(&self, ctx: &mut Ctx<'_>) -> bool {
        let node = self.core.state.transaction().and_then(|tx| tx.write_node());
        node.and_then(|node| self.core.servers.backend(ctx.pool, node))
            .is_some_and(|backend| backend.outstanding.is_empty())
    }

    /// Lets the statement wait until the write node has begun the transaction. False: that node accepts no connection.
    fn begin_on_write_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<bool, Halt> {
        if self.core.state.transaction().is_some_and(|tx| tx.write_node().is_none()) {
            // A session must not wait for a connection while a sync group is open on another node.
            self.drain(ctx)?;
        }
        match self.core.attach_node(ctx, node) {
            Attach::Wait(reason) => Err(reason.into()),
            Attach::Ready(slot)
                if ctx
                    .pool
                    .peek(slot)
                    .is_some_and(|it| it.outstanding.contains(&OutstandingRequest::Begin)) =>
            {
                // Attaching has queued a BEGIN that expects a statement to follow. None follows here, so a Sync requests the
                // response.
                self.core.servers.send_own(ctx, node, |backend, out| {
                    backend.put_hidden_sync(out, InternalQuery::Settings);
                });
                Err(WaitFor::InternalQuery.into())
            }
            Attach::Ready(_) => Ok(true),
            // A primary at its connection limit is still available, so wait instead of risking a 40001 later.
            Attach::Failed if ctx.pool.is_at_limit(node, ctx.client.key()) => {
                Err(self.core.wait_for_node(ctx, node))
            }
            Attach::Failed => Ok(false),
        }
    }

    /// Routes a read to the write node if the Bind at the start of `rest` has a value such as `now`. `None`: it has none.
    pub(super) fn node_for_bound_time(
        &mut self,
        ctx: &mut Ctx<'_>,
        prepared: &Prepared,
        header: Header,
        rest: &[u8],
    ) -> Result<Option<(NodeId, WriteKind)>, Halt> {
        if !self.needs_time_of_primary(ctx) {
            return Ok(None);
        }
        let has_time = || has_time_keyword(frame::body(rest.get(..header.length).unwrap_or(rest)));
        self.check_missed_begin(|_| has_time())?;
        let query = prepared.query();
        let text = prepared.text();
        let is_select = query.single().is_some_and(|it| it.kind == Kind::Select);
        if !(is_select && prepared.can_be_copied(true) && has_time()) {
            return Ok(None);
        }
        // A rejection ends the open sync group, so the statement is admitted before the group is opened.
        self.admit_statement(ctx, query, text, false)?;
        // Opening the sync group on the write node forces the route: a group that runs there stays there.
        self.set_sync_group_node(ctx, None)?;
        self.route_in_sync_group(ctx, query, text).map(Some)
    }
}
