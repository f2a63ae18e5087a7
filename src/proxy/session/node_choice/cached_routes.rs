//! Stores and reuses the routes of plain statements, so that a repeated text skips the routing rules.
//!
//! A *route* is the result of the routing rules: where a statement may run. Each worker keeps it in its *route cache*, in the
//! entry for the text. The *write node* is the node of the open transaction, or else normally the primary.
//!
//! A statement is *plain* if it changes no session state, and leaves none on its server connection. All sessions of a worker
//! share these routes, so a route must not depend on anything that is special about the session that has stored it. It says
//! only "primary" or "any node". The node itself is chosen for each execution, and so is the check that it has the required
//! commits.

use std::rc::Rc;

use super::NodeChooser;
use super::placement::{Placement, apply_rule, balanced_rule, log_decision};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{ServerState, changes_session, is_stateless};
use crate::session::prepared::lists_prepared_statements;
use base::log;
use routing::catalog::Effects;
use routing::route::{self, OnWrite, Reason, Route, Target, WriteKind};
use routing::statement::route_cache::CachedRoute;
use sql::{Kind, ParsedQuery, Statement};
use state::shm::Unbatched;

impl NodeChooser {
    /// Chooses the node for a statement whose route `cached_route` has returned, and records the deciding rule for the
    /// statistics. A read may first need a WAL position or the reports of other pgbalancer instances; the result then says so
    /// instead of naming a node.
    #[inline(always)]
    pub(crate) fn follow_cached_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        route: CachedRoute,
        (query, text): (&ParsedQuery, &[u8]),
    ) -> Placement {
        if log::enabled(log::Level::Debug1) {
            // The cached route does not keep its reason in full, so the rules run again, only for the log.
            log_decision(&apply_rule(ctx, core, self.session_node, (query, text), route::decide));
        }
        let write_node = core.state.write_node(ctx);
        let (node, write) = match route {
            // Texts that differ only in their literals share a route, but a configured pattern that sends queries to the primary
            // may match only some of them. A transaction with its snapshot on a standby stays there.
            CachedRoute::AnyNode { .. }
                if ctx.routes.matches_primary_pattern(text) && !core.has_snapshot_elsewhere(ctx) =>
            {
                self.rule = Reason::PrimaryPattern.rule_number();
                (write_node, WriteKind::No)
            }
            CachedRoute::Primary { write, rule } => {
                self.rule = rule;
                (write_node, write)
            }
            CachedRoute::AnyNode { .. } => {
                self.rule = balanced_rule(&core.requests, self.rule);
                let commit = required_commit(ctx, query);
                match self.balanced_node(ctx, core, commit, query, text) {
                    Ok(node) => (node, WriteKind::No),
                    Err(reason) => return reason.into(),
                }
            }
        };
        node.map_or(Placement::NoNode, |node| Placement::Node { node, write })
    }
}

/// True if all objects that a text uses, including the functions that it calls, are known, and have no effect that the session
/// would have to track, apart from writes. Only such a text can have a cached route.
pub(crate) fn has_plain_code(ctx: &Ctx<'_>, query: &ParsedQuery, effects: &Effects) -> bool {
    !(effects.lacks_facts
        || effects.has_missing_name
        || effects.sets_locally
        || !effects.defined_settings.is_empty()
        || effects.changes_commits
        || effects.has_ddl)
        && (!ctx.routes.follows_state || is_stateless(query, effects))
}

/// Returns the route of a plain statement for this session, if it follows from the route cache. `None` means that the
/// routing rules must decide.
#[inline(always)]
pub(crate) fn cached_route(ctx: &mut Ctx<'_>, core: &Core, query: &ParsedQuery) -> Option<CachedRoute> {
    // A statement that was sent but is not answered yet may be about to change the session state. And a read that a standby has
    // rejected must not follow the route that has sent it there.
    if !core.state.shares_routes(ctx) || core.requests.has_effects() || core.requests.is_retrying_rejected() {
        return None;
    }
    let cached = core.state.cached_route_entry(ctx, query)?.route()?;
    let route = match cached {
        CachedRoute::Primary { write, .. } if write.is_write() => cached,
        // The session's history, such as a write in its transaction, can keep any read on the primary.
        _ if let Some(reason) =
            core.state.history(&ctx.routes).reason_for_primary(&ctx.view, &ctx.routes) =>
        {
            CachedRoute::Primary { write: WriteKind::No, rule: reason.rule_number() }
        }
        CachedRoute::AnyNode { .. } => cached,
        // The session that stored this route may have had its own reason for the primary, so the rules decide again.
        CachedRoute::Primary { .. } => return None,
    };

    // Within a transaction, some cases need the full rules. So does a failed transaction, and any other setting of
    // `disable_load_balance_on_write` than the default.
    let Some(tx) = core.state.transaction() else { return Some(route) };
    let needs_rules = match route {
        // The transaction's `now()` must usually come from the write node (`balanced::transaction_time`).
        CachedRoute::AnyNode { reads_time } => reads_time,
        // A read-only transaction may have its snapshot on a standby. That matters even if a function or a lock makes the
        // read count as a write.
        CachedRoute::Primary { write, .. } => {
            tx.is_read_only() && (write.is_write() || core.has_snapshot_elsewhere(ctx))
        }
    };
    (!needs_rules && tx.failed_on().is_none() && ctx.routes.on_write == OnWrite::Transaction).then_some(route)
}

/// Stores the route that the rules have just found in the route cache entry of the text, if the statement is plain.
pub(super) fn cache_route(
    ctx: &mut Ctx<'_>,
    core: &Core,
    (query, text): (&ParsedQuery, &[u8]),
    route: &Route,
) {
    // Never replace "any node" by "primary". This session may have its own reason for the primary, such as an earlier write.
    let Some(entry) = ctx.client.route_entry_of(query).filter(|entry| !entry.is_balanced()).map(Rc::clone)
    else {
        return;
    };
    if changes_session(query)
        || !has_plain_code(ctx, query, &entry.effects)
        || core.requests.is_retrying_rejected()
    {
        return;
    }

    // Only two results can be shared: an ordinary load-balanced read, and an ordinary statement for the primary.
    let reads_time = query.reads_transaction_time || route.may_read_time;
    let balanced = Route {
        may_read_time: route.may_read_time,
        required_commit: route.required_commit,
        ..Route::new(Target::LoadBalanceNode, Reason::Read, WriteKind::No)
    };
    let route = if *route == balanced {
        CachedRoute::AnyNode { reads_time }
    } else if is_plain_primary_query(&core.state, query, route) {
        CachedRoute::Primary { write: route.write, rule: route.reason.rule_number() }
    } else {
        return;
    };
    // Also store whether the statement may go to a server in one batch with the reads of other sessions, or why it may not.
    let batch_group = match route {
        CachedRoute::AnyNode { reads_time: true } => Err(Unbatched::TransactionTime),
        _ => apply_rule(ctx, core, None, (query, text), route::batch_group),
    };

    // The rules have looked the entry up again. If DDL in another worker has replaced it meanwhile, the route is not stored.
    if ctx.client.last_route_entry().is_some_and(|last| Rc::ptr_eq(last, &entry)) {
        entry.set_route(route, batch_group);
        if ctx.config.debug_batches {
            entry.batch_limit.ignore_times();
        }
    }
}

/// True for a single SELECT, INSERT, UPDATE or DELETE that any other session can send to its write node in the same way, and
/// of which a session has to record only whether it writes.
fn is_plain_primary_query(state: &ServerState, query: &ParsedQuery, route: &Route) -> bool {
    let is_plain = |statement: &Statement| {
        statement.signaled.is_none()
            && matches!(statement.kind, Kind::Select | Kind::Insert | Kind::Update | Kind::Delete)
    };
    route.target == Target::Primary
            && matches!(route.write, WriteKind::No | WriteKind::NamedTables)
            // After a write to unknown tables, the rules no longer report what later statements of the transaction write.
            && state.transaction().is_none_or(|tx| tx.writes().kind() != WriteKind::AnyTable)
            && query.single().is_some_and(is_plain)
            && !lists_prepared_statements(query)
}

/// Returns the number of the last commit, by any session, that has written the tables of a read. A standby may serve the read
/// only if it has replayed that commit. Returns 0 if the `read_after_write` mode does not depend on the tables.
#[inline]
fn required_commit(ctx: &Ctx<'_>, query: &ParsedQuery) -> u64 {
    if !ctx.routes.read_after_write.follows_tables() {
        return 0;
    }
    let segment = &ctx.shared.segment;
    ctx.client.route_entry_of(query).map_or_else(
        || segment.commit_log.last_write(),
        |entry| entry.required_commit(segment, || ctx.client.key().dbname()),
    )
}
