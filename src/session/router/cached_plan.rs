//! Stores the plans of plain statements for all sessions, and applies them to this one.

use std::rc::Rc;

use super::Router;
use super::placement::{Placement, balanced_rule, with_routing_input};
use crate::config::ReadAfterWrite;
use crate::log;
use crate::route::{self, OnWrite, Reason, Route, Target, WriteKind};
use crate::session::client::Ctx;
use crate::session::requests::Requests;
use crate::session::servers::Servers;
use crate::session::state::{ServerState, changes_session};
use crate::session::statements::lists_prepared_statements;
use crate::shm::{BatchObstacle, Segment};
use crate::sql::{CachedPlan, CachedRoute, Kind, ParsedQuery, Statement};

impl Router {
    /// Chooses the node for a statement with a cached route.
    #[inline(always)]
    pub(crate) fn follow_cached_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        state: &ServerState,
        servers: &Servers,
        route: CachedRoute,
        (query, text): (&ParsedQuery, &[u8]),
    ) -> Placement {
        let write_node = state.write_node(ctx);
        let (node, write) = match route {
            CachedRoute::Primary { write, rule } => {
                self.rule = rule;
                (write_node, write)
            }
            CachedRoute::AnyNode { .. } => {
                self.rule = balanced_rule(requests, self.rule);
                let (commit, class) = (required_commit(ctx, query), ctx.shared.class(query, text));
                match self.up_to_date_node(ctx, requests, state, servers, commit, class) {
                    Ok(node) => (node, WriteKind::No),
                    Err(question) => return Placement::QueryCatalog(question),
                }
            }
        };
        node.map_or(Placement::NoNode, |node| Placement::Node { node, write })
    }
}

/// Returns the state of the catalog by which plans are cached; `None` if the routes of this session depend on more.
#[inline(always)]
pub(crate) fn plan_state(ctx: &mut Ctx<'_>, state: &ServerState) -> Option<u64> {
    let is_shared = ctx.routes.is_decided_by_catalog()
        && state.is_default_state(ctx)
        && !log::enabled(log::Level::Debug1);
    if is_shared { ctx.catalog_state() } else { None }
}

/// Returns the route of a plain statement for this session, if it follows from its cached plan.
#[inline(always)]
pub(crate) fn cached_route(
    ctx: &mut Ctx<'_>,
    requests: &Requests,
    state: &ServerState,
    servers: &Servers,
    query: &ParsedQuery,
) -> Option<CachedRoute> {
    let cached = query.plans.route(plan_state(ctx, state)?).filter(|_| !requests.has_effects())?;
    let route = match cached {
        CachedRoute::Primary { write, .. } if write.is_write() => cached,
        _ if let Some(reason) = state.history(&ctx.routes).reason_for_primary(&ctx.view, &ctx.routes) => {
            CachedRoute::Primary { write: WriteKind::No, rule: reason.rule_number() }
        }
        CachedRoute::AnyNode { .. } => cached,
        CachedRoute::Primary { .. } => return None,
    };
    let Some(tx) = state.transaction() else { return Some(route) };
    let needs_rules = match route {
        // Usually the write node must return this time.
        CachedRoute::AnyNode { reads_time } => reads_time,
        // The snapshot may be on a standby, although the function of a read counts as a write, or a lock does.
        CachedRoute::Primary { write, .. } => {
            tx.is_read_only() && (write.is_write() || servers.has_snapshot_elsewhere(ctx, state))
        }
    };
    (!needs_rules && tx.failed_on().is_none() && ctx.routes.on_write == OnWrite::Transaction).then_some(route)
}

/// Stores the plan of a plain statement for all sessions.
pub(super) fn cache_plan(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &Servers,
    query: &ParsedQuery,
    text: &[u8],
    route: &Route,
    catalog_state: u64,
) {
    if query.plans.is_balanced(catalog_state) || changes_session(query) || !state.is_stateless(ctx, query) {
        return;
    }
    let reads_time = query.reads_transaction_time || route.may_read_time;
    let balanced = Route {
        may_read_time: route.may_read_time,
        required_commit: route.required_commit,
        ..Route::new(Target::LoadBalanceNode, Reason::Read, WriteKind::No)
    };
    let route = if *route == balanced {
        CachedRoute::AnyNode { reads_time }
    } else if is_plain_primary_query(state, query, route) {
        CachedRoute::Primary { write: route.write, rule: route.reason.rule_number() }
    } else {
        return;
    };
    let (segment, key) = (ctx.shared.segment, Rc::clone(ctx.client.key()));
    let group = with_routing_input(ctx, state, servers, None, |view, cluster, routes, catalog| {
        if matches!(route, CachedRoute::AnyNode { .. }) {
            let tables = route::tables_read(query, text, view, cluster, routes, catalog);
            query.plans.store_tables(Some(match tables {
                Some(tables) => segment.places_of_read(key.dbname(), tables.iter().map(|name| &*name.name)),
                None => Segment::places_of_unknown_read(key.dbname()),
            }));
        }
        route::batch_group(query, text, view, cluster, routes, catalog)
    });
    // An insert into a partitioned table, for example. Only the conditions of batches tell that it runs no unknown code.
    if group.is_err() && matches!(route, CachedRoute::Primary { write: WriteKind::AnyTable, .. }) {
        return;
    }
    let batch_group = if route == (CachedRoute::AnyNode { reads_time: true }) {
        Err(BatchObstacle::TransactionTime)
    } else {
        group
    };
    query.plans.store(CachedPlan { catalog: catalog_state, route, batch_group });
}

/// True if any other session may send the statement to its write node as well.
/// Only whether it writes must be remembered of it.
fn is_plain_primary_query(state: &ServerState, query: &ParsedQuery, route: &Route) -> bool {
    let is_plain = |statement: &Statement| {
        statement.signaled.is_none()
            && statement.current_of.is_none()
            && matches!(statement.kind, Kind::Select | Kind::Insert | Kind::Update | Kind::Delete)
    };
    route.target == Target::Primary
            && (matches!(route.write, WriteKind::No | WriteKind::NamedTables) || query.is_insert())
            // After an opaque write, routing does not tell any more whether a statement writes.
            && state.transaction().is_none_or(|tx| tx.writes().kind() != WriteKind::AnyTable)
            && query.single().is_some_and(is_plain)
            && !lists_prepared_statements(query)
}

/// Returns the newest commit of any session that a standby must have for a read with a cached plan.
#[inline]
fn required_commit(ctx: &Ctx<'_>, query: &ParsedQuery) -> u64 {
    if ctx.routes.read_after_write != ReadAfterWrite::Global {
        return 0;
    }
    let segment = &ctx.shared.segment;
    query
        .plans
        .tables()
        .as_ref()
        .map_or_else(|| segment.last_write(), |tables| segment.last_commit_in(tables))
}
