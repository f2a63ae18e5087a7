//! Decides where a statement runs, and makes that node ready for it.
//!
//! Each step may have to wait, and the statement is then planned again. A cached route is the fast path: it replaces the routing
//! rules, and tells that the statement is plain, so that the steps for other statements are skipped.

use std::rc::Rc;

use super::routing::Placement;
use crate::route::{Question, WriteKind};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::failover::starts_with_transaction_end;
use crate::session::halt::{Halt, WaitFor};
use crate::session::server::Attach;
use crate::sql::{CachedRoute, ParsedQuery};
use crate::types::NodeId;

/// How a statement runs.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) node: NodeId,
    /// What later reads must see.
    pub(crate) write: WriteKind,
    /// It is known to change no session state, and to leave none on its server connection.
    pub(crate) is_plain: bool,
}

/// The messages that bring a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Messages {
    /// A simple query or a function call.
    Simple,
    /// A batch with one result, up to its Sync.
    WholeBatch,
    /// One message of any other batch.
    PartOfBatch,
}

impl Session {
    /// Returns the plan for a statement. Its node is attached, and has the state of the session.
    #[inline(always)]
    pub(crate) fn plan(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
    ) -> Result<Plan, Halt> {
        let cached = self.cached_route(ctx, query);
        self.plan_with(ctx, query, text, messages, cached)
    }

    /// As above, with the result of `cached_route`.
    pub(crate) fn plan_with(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        messages: Messages,
        cached: Option<CachedRoute>,
    ) -> Result<Plan, Halt> {
        self.admit_statement(ctx, query, text, cached.is_some())?;
        let may_wait = self.writes.begin_lsn_wait();
        // Each iteration excludes one unreachable node.
        for _ in 0..ctx.shared.view.nodes.len() + 1 {
            let placement = match cached {
                Some(route) => self.follow_cached_route(ctx, route, query, text),
                None => self.route_statement(ctx, query, text),
            };
            let (node, write) = match placement {
                Placement::Node { node, write } => (node, write),
                Placement::QueryCatalog(Question::ReplayLsn(node, lsn))
                    if may_wait && self.plan_lsn_wait(ctx, node, lsn) =>
                {
                    (node, WriteKind::No)
                }
                Placement::QueryCatalog(Question::ReplayLsn(node, _))
                    if self.requests.is_all_answered()
                        && matches!(self.connect_node(ctx, node), Some(Attach::Failed)) =>
                {
                    self.read_elsewhere(ctx, node);
                    continue;
                }
                Placement::QueryCatalog(question) => return Err(self.query_catalog(ctx, question)),
                Placement::NoNode => break,
            };
            let plan = Plan { node, write, is_plain: cached.is_some() };
            self.check_node(ctx, plan, query)?;
            if plan.is_plain
                && messages != Messages::PartOfBatch
                && self.queue_plain_statement(ctx, node, query)
            {
                self.offer_read(ctx, query, Some(text).filter(|_| messages == Messages::Simple));
                return Err(WaitFor::Connection.into());
            }
            match self.attach_node(ctx, node) {
                Attach::Ready(_) => return self.prepare_node(ctx, plan, query, messages).map(|()| plan),
                Attach::Wait(reason) => return Err(reason.into()),
                Attach::Failed if Some(node) == ctx.shared.view.writer() => {
                    return Err(self.wait_for_node(ctx, node));
                }
                Attach::Failed => self.read_elsewhere(ctx, node),
            }
        }
        Err(self.wait_for_any_node(ctx))
    }

    /// Checks that the statement may run now, on whichever node.
    #[inline(always)]
    fn admit_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_plain: bool,
    ) -> Result<(), Halt> {
        if self.requests.is_replaying() {
            self.check_replay(ctx, query, text)?;
        }
        if query.calls_lastval {
            self.check_last_value(ctx)?;
        }
        if self.is_blocked_statement(ctx, query, text) {
            self.drain(ctx, None)?;
            return Err(self.reject_blocked_statement(ctx, query, text));
        }
        if self.must_wait_to_begin(ctx) {
            return Err(self.wait_to_begin(ctx));
        }
        if !is_plain {
            self.wait_for_exclusive_database(ctx, query)?;
        }
        if !is_plain || self.listening.used().is_some() {
            self.prepare_channels(ctx, query)?;
        }
        Ok(())
    }

    /// Checks that the statement may go to its node now.
    #[inline(always)]
    fn check_node(&mut self, ctx: &mut Ctx<'_>, plan: Plan, query: &ParsedQuery) -> Result<(), Halt> {
        if self.transaction.is_some() && self.would_leave_snapshot(ctx, query, plan.node) {
            self.drain(ctx, None)?;
            return Err(self.reject_second_snapshot());
        }
        if !self.requests.is_all_answered() {
            self.drain(ctx, Some(plan.node))?;
        }
        if plan.write.is_write() || !plan.is_plain {
            self.verify_primary(ctx, plan.node, plan.write, query)?;
        }
        Ok(())
    }

    /// Gives the attached node what this statement needs.
    #[inline(always)]
    fn prepare_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        plan: Plan,
        query: &ParsedQuery,
        messages: Messages,
    ) -> Result<(), Halt> {
        let Plan { node, write, is_plain } = plan;
        if !is_plain && self.prepare_on_node(ctx, node, query, messages != Messages::Simple) {
            return Err(WaitFor::InternalQuery.into());
        }
        if self.listening.used().is_some() && self.must_sync_notifications(ctx, node, query, write) {
            return Err(WaitFor::Listener.into());
        }
        if !is_plain {
            if self.failed_on().is_some_and(|failed| failed != node) && starts_with_transaction_end(query) {
                // The first statement ends a failed transaction: let it fail on this node, too.
                self.servers.fail_on(ctx, node);
            }
            self.report_earlier_reads(ctx, node, query);
        }
        Ok(())
    }
}
