//! Chooses the node for a statement that has no cached route, that is, no stored result of the routing rules for its text.
//!
//! The routing rules (`routing::route`) only return a target, such as "the primary" or "the load balance node". This file
//! turns that target into a node. It also handles the cases in which the session has no choice, because a failed
//! transaction, a portal or an open sync group (extended-protocol messages without a Sync yet) binds it to one node.
//!
//! The *write node* is the node of the open transaction, or else normally the primary. An *internal query* is one that pgbalancer
//! sends for its own purposes, while the client's statement waits.

use super::cached_routes::cache_route;
use super::positions::Undecided;
use super::{NodeChooser, log_unbalanced_reason};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::halt::Halt;
use crate::session::transaction::read_only_transaction_node;
use base::log;
use base::types::NodeId;
use routing::route::adaptive::StatementClass;
use routing::route::{
    self, Decision, Effects, InfoQuery, Reason, Route, RouteConfig, SessionView, Target, WriteKind,
};
use sql::{Kind, ParsedQuery, has_primary_hint};
use state::view::ClusterView;

/// Result of routing.
pub(crate) enum Placement {
    /// Send the statement to this node. `write` tells what the statement may write, which later reads must see.
    Node { node: NodeId, write: WriteKind },
    /// Run this internal query first, for example for a WAL position.
    QueryCatalog(InfoQuery),
    /// The statement must wait, for example until a standby has caught up, or fails.
    Halt(Halt),
    /// No node can run the statement.
    NoNode,
}

impl From<Undecided> for Placement {
    fn from(reason: Undecided) -> Placement {
        match reason {
            Undecided::Position(info_query) => Placement::QueryCatalog(info_query),
            other => Placement::Halt(other.into()),
        }
    }
}

impl NodeChooser {
    /// Chooses the node for a statement by the routing rules, and records that node in the open transaction. An EXECUTE is routed
    /// like the prepared statement that it runs.
    #[inline(never)]
    pub(crate) fn route_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Placement {
        let replaced = core.state.replace_executes(&core.requests, query);
        let placed = replaced.as_deref().unwrap_or(query);
        let placement = self
            .place_statement(ctx, core, placed, text, |ctx, route| describe_route(ctx, placed, text, route));
        if let Placement::Node { node, .. } = placement {
            core.state.note_read_node(query, node, self.rule);
            core.state.note_snapshot_export(query, text);
        }
        placement
    }

    /// Returns the node that the session's state forces on a statement. `None`: the routing rules decide.
    fn place_by_state(
        &self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Placement> {
        // The node where the transaction has failed must answer: any other node would run the statement instead of reporting
        // 25P02.
        if let Some((node, runs)) = core.state.failed_node(ctx, &core.requests, query) {
            let write = if runs { self.known_write_kind(ctx, core, query, text) } else { WriteKind::No };
            return Some(Placement::Node { node, write });
        }

        // SQL such as FETCH can name a portal, which exists only on the node of its Bind.
        if let Some(portal) = core.state.portal_used_as_cursor(query)
            && let Some(node) = portal.node()
            && Some(node) != core.state.write_node(ctx)
        {
            return Some(Placement::Node { node, write: portal.write() });
        }

        // A read-only transaction that has not begun on the write node must end on the node where it has been reading.
        if let Some(node) = read_only_transaction_node(core, query) {
            return Some(Placement::Node { node, write: WriteKind::No });
        }

        // A prepared statement that pgbalancer cannot prepare again on another connection must run on the node that has it.
        if let Some(node) = core.state.only_node_with_statement(query) {
            return Some(Placement::Node { node, write: WriteKind::AnyTable });
        }

        // An earlier statement of this sync group may have changed the session on the write node, for example with BEGIN or
        // SET. The rules cannot see that change until it is answered, so the statement stays on the same node.
        if let Some(group_node) = core.requests.sync_group_node()
            && Some(group_node) == core.state.write_node(ctx)
            && core.requests.has_effects()
        {
            // The transaction that may have begun in this sync group must know whether the statement writes.
            let write = self.known_write_kind(ctx, core, query, text);
            return Some(Placement::Node { node: group_node, write });
        }
        None
    }

    /// Chooses the node: by the session's state if that leaves no choice, and otherwise by the routing rules, whose result
    /// `on_route` gets.
    pub(super) fn place_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
        on_route: impl FnOnce(&mut Ctx<'_>, &Route),
    ) -> Placement {
        let earlier_rule = std::mem::take(&mut self.rule);
        if let Some(placement) = self.place_by_state(ctx, core, query, text) {
            return placement;
        }

        let decision = self.decide_executed(ctx, core, query, text);
        let route = match decision {
            // A function or an unparsed query may have prepared a statement that the session does not know. It could write
            // anything.
            Decision::Route(route) if core.state.is_unknown_statement(&route.target) => {
                Route { write: WriteKind::AnyTable, ..route }
            }
            Decision::Route(route) => route,
            // An internal query would end the sync group on the primary, and commit its first part. The primary can run any
            // statement.
            Decision::QueryCatalog(_)
                if let Some(node) = core.requests.sync_group_node()
                    && Some(node) == core.state.write_node(ctx) =>
            {
                return Placement::Node { node, write: WriteKind::No };
            }
            Decision::QueryCatalog(info_query) => return Placement::QueryCatalog(info_query),
        };
        if route.reason == Reason::Empty && ctx.config.shares_connections() {
            return self.place_empty_query(ctx, core);
        }

        on_route(ctx, &route);
        self.rule = if route.reason == Reason::Read {
            balanced_rule(&core.requests, earlier_rule)
        } else {
            route.reason.rule_number()
        };

        // Turn the target of the route into a node.
        let write_node = core.state.write_node(ctx);
        let node = match &route.target {
            // Without a transaction, COMMIT and ROLLBACK give the same result on every node.
            Target::Primary | Target::AllSessionNodes => {
                if write_node.is_none() && is_transaction_end(query) { ctx.view.main } else { write_node }
            }
            Target::Node(node) if may_use(ctx, *node) => Some(*node),
            Target::Node(_) => write_node,
            Target::Standby => {
                let class = ctx.shared.class(query, text);
                self.standby_node(ctx, core, class).or(write_node)
            }
            Target::LoadBalanceNode => {
                match self.balanced_node(ctx, core, route.required_commit, query, text) {
                    Ok(node) => node,
                    Err(reason) => return reason.into(),
                }
            }
            Target::Prepared(name) if is_deallocate(query) => {
                core.servers.node_with_statement(ctx, &core.state.gucs().encoding().name(name)).or(write_node)
            }
            Target::Prepared(_) => write_node,
        };

        match node {
            // A sync group on the primary stays there: a move needs a Sync, which would commit its implicit transaction too
            // early.
            Some(node)
                if Some(node) != write_node
                    && let Some(group_node) = core.requests.sync_group_node()
                    && Some(group_node) == write_node =>
            {
                // No routing rule has chosen this node, which the statistics show as rule 0.
                self.rule = 0;
                Placement::Node { node: group_node, write: route.write }
            }
            Some(node) => Placement::Node { node, write: route.write },
            None => Placement::NoNode,
        }
    }

    /// Chooses the node for an empty query. It prefers a node to which the session already has a connection, so that it need not
    /// take another one from the pool. The query reads nothing, so it needs no WAL position.
    fn place_empty_query(&mut self, ctx: &mut Ctx<'_>, core: &Core) -> Placement {
        let write_node = core.state.write_node(ctx);
        if let Some(node) = write_node
            && self.keeps_transaction_on_primary(ctx, core)
        {
            return Placement::Node { node, write: WriteKind::No };
        }

        let attached = core.servers.links().iter().map(|link| link.node());
        let attached = attached
            .filter(|node| core.servers.is_node_responsive(ctx, *node))
            .max_by_key(|node| Some(*node) == write_node);
        let node = core
            .requests
            .sync_group_node()
            .or(attached)
            .or_else(|| self.read_node(ctx, core, StatementClass::UNKNOWN));
        node.or(write_node).map_or(Placement::NoNode, |node| Placement::Node { node, write: WriteKind::No })
    }

    /// Applies the routing rules to a statement. For an EXECUTE, applies them to the prepared statement that it runs.
    fn decide_executed(
        &self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Decision {
        let mut decision = self.decide(ctx, core, query, text);
        if let Decision::Route(Route { target: Target::Prepared(name), .. }) = &decision
            && !is_deallocate(query)
            && let Some(prepared) =
                core.state.prepared().statements().get(&core.state.gucs().encoding().name(name)).cloned()
        {
            // Resolved only once: prepared statements may execute each other.
            decision = self.decide(ctx, core, prepared.query(), prepared.text());
            let write_node = core.state.write_node(ctx);
            if let Decision::Route(route) = &mut decision
                && core
                    .state
                    .prepared()
                    .failed_prepares(&core.requests, prepared.id())
                    .any(|failed| Some(failed.node()) != write_node)
            {
                // A standby could not prepare the statement. For example, it may not have replayed a CREATE TABLE yet.
                route.target = Target::Primary;
            }

            // The rules have seen only the text of the prepared statement, and the hint may precede the EXECUTE.
            if let Decision::Route(route) = &mut decision
                && route.reason == Reason::Read
                && has_primary_hint(text)
            {
                *route = Route::new(Target::Primary, Reason::PrimaryHint, WriteKind::No);
            }
        }
        decision
    }

    /// Returns what a statement writes, for one whose node is already fixed. The session must still record those writes, so that
    /// later reads see them. Never needs an internal query.
    fn known_write_kind(
        &self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> WriteKind {
        let executed = core.state.executed_statement(&core.requests, query);
        let (query, text) =
            executed.as_ref().map_or((query, text), |executed| (&**executed.query(), &**executed.text()));
        match self.decide(ctx, core, query, text) {
            Decision::Route(route) => route.write,
            // The rules need an internal query only to find out whether a read uses temporary tables.
            Decision::QueryCatalog(_) => WriteKind::No,
        }
    }

    /// Applies the routing rules, and caches the route if other sessions can use it.
    fn decide(&self, ctx: &mut Ctx<'_>, core: &mut Core, query: &ParsedQuery, text: &[u8]) -> Decision {
        let mut decision = apply_rule(ctx, core, self.session_node, (query, text), route::decide);
        // A route that depends on this session's own state must not be stored for other sessions.
        if let Decision::Route(route) = &decision
            && core.state.shares_routes(ctx)
        {
            cache_route(ctx, core, (query, text), route);
        }
        // An operator whose rule chooses the nodes of a read knows where its foreign tables lead.
        if let Decision::Route(route @ Route { reason: Reason::ForeignData(_), .. }) = &mut decision
            && !core.state.rules(ctx, query, text).demand().is_empty()
        {
            (route.target, route.reason) = (Target::LoadBalanceNode, Reason::Read);
        }
        if log::enabled(log::Level::Debug1) {
            log_decision(&decision);
        }
        decision
    }
}

/// Returns the number of the routing rule that the statistics show for a load-balanced read. `earlier` is the number that was
/// recorded for the client's previous message.
#[inline]
pub(super) fn balanced_rule(requests: &Requests, earlier: u8) -> u8 {
    match requests.sync_group_node() {
        None => Reason::Read.rule_number(),
        // Nothing was executed yet, so the Parse of this same read has chosen the node.
        Some(_) if requests.running_since().is_none() => earlier,
        // Rule 0: the read only follows the earlier statements of its sync group.
        Some(_) => 0,
    }
}

#[cold]
pub(super) fn log_decision(decision: &Decision) {
    if let Decision::Route(route) = decision {
        base::log!(Debug1, "route: {:?} because {}", route.target, route.reason);
        log_unbalanced_reason(&route.reason);
    }
}

/// If a read must run on the primary because of its own text or objects, records that reason in the statement statistics.
fn describe_route(ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8], route: &Route) {
    if route.target == Target::Primary
        && !matches!(route.reason, Reason::Session(_))
        && query.single().is_some_and(|statement| matches!(statement.kind, Kind::Select | Kind::Execute(_)))
        && let Some(statement) = ctx.tracked_statement(query, text)
    {
        statement.describe_route(&route.reason);
    }
}

/// False if `node` is the primary and the client has connected to a read-only port or database name, whose sessions must not use
/// it.
fn may_use(ctx: &Ctx<'_>, node: NodeId) -> bool {
    !ctx.client.is_read_only() || ctx.shared.cluster.primary != Some(node)
}

fn is_transaction_end(query: &ParsedQuery) -> bool {
    query.single().is_some_and(|statement| statement.kind.ends_transaction())
}

fn is_deallocate(query: &ParsedQuery) -> bool {
    query.single().is_some_and(|statement| matches!(statement.kind, Kind::Deallocate(_)))
}

/// Calls `rule`, a function of `routing::route`, with a text and with the views of session, cluster and catalog that routing
/// needs.
pub(crate) fn apply_rule<T>(
    ctx: &mut Ctx<'_>,
    core: &Core,
    balance_node: Option<NodeId>,
    (query, text): (&ParsedQuery, &[u8]),
    rule: fn(&ParsedQuery, &[u8], &SessionView<'_>, &ClusterView, &RouteConfig, &Effects) -> T,
) -> T {
    let has_snapshot_elsewhere = core.has_snapshot_elsewhere(ctx);
    core.state.with_session_view(
        ctx,
        query,
        balance_node,
        has_snapshot_elsewhere,
        &core.requests,
        |session, cluster, routes, effects| rule(query, text, session, cluster, routes, effects),
    )
}
