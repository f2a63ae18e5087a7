//! Chooses the node for a statement: `route::rules`, adapted to the open transaction and batch.

use crate::cluster::view::ClusterView;
use crate::log;
use crate::pool::InternalQuery;
use crate::route::adaptive::StatementClass;
use crate::route::{
    self, Catalog, Decision, OnWrite, Question, Reason, Route, RouteConfig, SessionHistory, SessionView,
    SharedWrites, Target, WriteKind,
};
use crate::session::Session;
use crate::session::context::{Ctx, WorkerState};
use crate::session::failover::starts_with_transaction_end;
use crate::session::server::Servers;
use crate::session::state::{Portal, PrepareSource, lists_prepared_statements};
use crate::session::stats::changes_session;
use crate::shm::PinCause;
use crate::sql::{CachedPlan, CachedRoute, Kind, Name, ParsedQuery, Statement};
use crate::types::NodeId;

/// Error if no node can run the statement.
pub(crate) const NO_NODE_AVAILABLE: &str = "no backend node can serve this statement now";

/// Result of routing.
pub(crate) enum Placement {
    /// Send it to this node; `write`: what later reads must see.
    Node { node: NodeId, write: WriteKind },
    /// Query the catalog first.
    QueryCatalog(Question),
    /// No node can run it.
    NoNode,
}

impl Servers {
    /// True if the node may serve reads of this session now.
    pub(crate) fn is_node_usable(&self, shared: &WorkerState, node: NodeId) -> bool {
        shared.view.is_usable(node) && !self.is_avoided(shared.now, node)
    }

    /// As above, and the node is not suspect.
    pub(crate) fn is_node_responsive(&self, shared: &WorkerState, node: NodeId) -> bool {
        self.is_node_usable(shared, node) && !shared.view.is_suspect(node)
    }
}

impl Session {
    /// Returns the state of the catalog by which plans are cached; `None` if the routes of this session depend on more.
    #[inline(always)]
    pub(crate) fn plan_state(&self, ctx: &mut Ctx<'_>) -> Option<u64> {
        let is_shared = ctx.routes.is_decided_by_catalog()
            && self.is_default_state()
            && !log::enabled(log::Level::Debug1);
        if is_shared { ctx.shared.relations.state(&self.identity.key.database) } else { None }
    }

    /// Returns the route of a plain statement for this session, if it follows from its cached plan.
    #[inline(always)]
    pub(crate) fn cached_route(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> Option<CachedRoute> {
        let cached = query.plans.route(self.plan_state(ctx)?).filter(|_| !self.requests.has_effects())?;
        let route = match cached {
            CachedRoute::Primary { writes: true, .. } => cached,
            _ if let Some(reason) =
                self.history(&ctx.routes).reason_for_primary(&ctx.shared.view, &ctx.routes) =>
            {
                CachedRoute::Primary { writes: false, rule: reason.rule_number() }
            }
            CachedRoute::AnyNode { .. } => cached,
            CachedRoute::Primary { .. } => return None,
        };
        let Some(tx) = &self.transaction else { return Some(route) };
        let needs_rules = match route {
            // Usually the write node must return this time.
            CachedRoute::AnyNode { reads_time } => reads_time,
            // The snapshot may be on a standby, although the function of a read counts as a write, or a lock does.
            CachedRoute::Primary { writes, .. } => {
                tx.is_read_only() && (writes || self.has_snapshot_elsewhere(ctx))
            }
        };
        (!needs_rules && tx.failed_on.is_none() && ctx.routes.on_write == OnWrite::Transaction)
            .then_some(route)
    }

    /// Chooses the node for a statement with a cached route.
    #[inline(always)]
    pub(crate) fn follow_cached_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: CachedRoute,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Placement {
        let write_node = self.write_node(ctx);
        let (node, write) = match route {
            CachedRoute::Primary { writes, rule } => {
                self.balance.rule = rule;
                (write_node, if writes { WriteKind::NamedTables } else { WriteKind::No })
            }
            CachedRoute::AnyNode { .. } => {
                self.balance.rule = 0;
                match self.up_to_date_node(ctx, write_node, 0, ctx.shared.class(query, text)) {
                    Ok(node) => (node, WriteKind::No),
                    Err(question) => return Placement::QueryCatalog(question),
                }
            }
        };
        let Some(node) = node else { return Placement::NoNode };
        if self.transaction.is_some() {
            self.note_read_node(query, node);
        }
        Placement::Node { node, write }
    }

    /// Lets the next statement choose its node and query WAL positions.
    #[inline]
    pub(crate) fn forget_placement(&mut self) {
        self.balance.statement_node = None;
        self.writes.allow_position_queries();
    }

    /// Chooses the node for a statement.
    pub(crate) fn route_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Placement {
        let replaced = self.replace_executes(query);
        let placement = self.place_statement(ctx, replaced.as_deref().unwrap_or(query), text);
        if let Placement::Node { node, .. } = placement {
            self.note_read_node(query, node);
            self.note_snapshot_export(query, text);
        }
        placement
    }

    /// Returns the placement of a statement that the state of the transaction or of the batch decides.
    fn place_by_state(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Option<Placement> {
        if let Some((node, runs)) = self.failed_node(ctx, query) {
            let write = if runs { self.known_write_kind(ctx, query, text) } else { WriteKind::No };
            return Some(Placement::Node { node, write });
        }
        if let Some(portal) = self.portal_used_as_cursor(query)
            && let Some(node) = portal.node.filter(|_| portal.node != self.write_node(ctx))
        {
            return Some(Placement::Node { node, write: portal.write });
        }
        if let Some(node) = self.read_only_transaction_node(query) {
            return Some(Placement::Node { node, write: WriteKind::No });
        }
        if let Some(node) = self.only_node_with_statement(query) {
            return Some(Placement::Node { node, write: WriteKind::AnyTable });
        }
        if let Some(batch) =
            self.requests.batch_node().filter(|_| self.requests.batch_node() == self.write_node(ctx))
            && self.requests.has_effects()
        {
            // The transaction that may have begun in this batch must know whether the statement writes.
            let write = self.known_write_kind(ctx, query, text);
            return Some(Placement::Node { node: batch, write });
        }
        None
    }

    fn place_statement(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Placement {
        self.balance.rule = 0;
        if let Some(placement) = self.place_by_state(ctx, query, text) {
            return placement;
        }
        self.resolve_earlier_code(ctx);
        self.clear_outdated_rejection(ctx, query);
        let decision = self.decide_executed(ctx, query, text);
        let route = match decision {
            Decision::Route(route) if self.is_unknown_statement(&route.target) => {
                Route { write: WriteKind::AnyTable, ..route }
            }
            Decision::Route(route) => route,
            // A catalog query would end the batch that runs on the primary.
            Decision::QueryCatalog(_)
                if self.requests.batch_node().is_some()
                    && self.requests.batch_node() == self.write_node(ctx) =>
            {
                return Placement::Node {
                    node: self.requests.batch_node().unwrap_or_default(),
                    write: WriteKind::AnyTable,
                };
            }
            Decision::QueryCatalog(questions) => {
                return questions.into_iter().next().map_or(Placement::NoNode, Placement::QueryCatalog);
            }
        };
        if route.reason == Reason::Empty && ctx.config.shares_connections() {
            return self.place_empty_query(ctx);
        }
        let question = match route.target {
            Target::LoadBalanceNode | Target::Standby => self.question_about_earlier_code(),
            _ => self.question_before(ctx, query),
        };
        if let Some(question) = question {
            return Placement::QueryCatalog(question);
        }
        self.balance.rule = route.reason.rule_number();
        let write_node = self.write_node(ctx);
        let node = match &route.target {
            // Without a transaction, COMMIT and ROLLBACK give the same result on every node.
            Target::Primary | Target::AllSessionNodes => {
                write_node.or(ctx.shared.view.main.filter(|_| is_transaction_end(query)))
            }
            Target::Node(node) => Some(*node),
            Target::Standby => {
                let class = ctx.shared.class(query, text);
                self.standby_node(ctx, class).or(write_node)
            }
            Target::LoadBalanceNode => {
                match self.up_to_date_node(
                    ctx,
                    write_node,
                    route.required_commit,
                    ctx.shared.class(query, text),
                ) {
                    Ok(node) => node,
                    Err(question) => return Placement::QueryCatalog(question),
                }
            }
            Target::Prepared(name) if is_deallocate(query) => {
                self.servers.node_with_statement(ctx, &self.state.gucs.encoding.name(name)).or(write_node)
            }
            Target::Prepared(_) => write_node,
        };
        match node {
            // A batch that runs on the primary stays there.
            Some(_) if self.requests.batch_node().is_some() && self.requests.batch_node() == write_node => {
                self.balance.rule = 0;
                Placement::Node { node: write_node.unwrap_or_default(), write: route.write }
            }
            Some(node) => Placement::Node { node, write: route.write },
            None => Placement::NoNode,
        }
    }

    /// Places an empty query on a connection that the session has, if possible. It reads nothing, so it needs no WAL
    /// position.
    fn place_empty_query(&mut self, ctx: &mut Ctx<'_>) -> Placement {
        let write_node = self.write_node(ctx);
        let attached = self.servers.links.iter().map(|link| link.node);
        let attached = attached
            .filter(|node| self.servers.is_node_responsive(ctx.shared, *node))
            .max_by_key(|node| Some(*node) == write_node);
        let node =
            self.requests.batch_node().or(attached).or_else(|| self.read_node(ctx, StatementClass::UNKNOWN));
        node.or(write_node).map_or(Placement::NoNode, |node| Placement::Node { node, write: WriteKind::No })
    }

    /// Decides about a statement, or about the one that an EXECUTE runs.
    fn decide_executed(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Decision {
        let mut decision = self.decide(ctx, query, text);
        if let Decision::Route(Route { target: Target::Prepared(name), .. }) = &decision
            && !is_deallocate(query)
            && let Some(prepared) =
                self.prepared.statements.get(&self.state.gucs.encoding.name(name)).cloned()
        {
            // Resolved only once: prepared statements may execute each other.
            self.clear_outdated_rejection(ctx, &prepared.query);
            decision = self.decide(ctx, &prepared.query, &prepared.text);
            let write_node = self.write_node(ctx);
            if let Decision::Route(route) = &mut decision
                && self.failed_prepares(prepared.id).any(|failed| Some(failed.node) != write_node)
            {
                route.target = Target::Primary;
            }
        }
        decision
    }

    /// True for a prepared statement that the session does not know. It was perhaps prepared by a statement
    /// that could not be parsed, and may write.
    fn is_unknown_statement(&self, target: &Target) -> bool {
        matches!(target, Target::Prepared(name)
            if [PinCause::UnknownState, PinCause::PreparedStatement].iter().any(|it| self.state.pinned.has(*it))
                && !self.prepared.statements.contains(&self.state.gucs.encoding.name(name)))
    }

    /// Returns the portal of a Bind message that a statement refers to by a cursor name. Only its node has
    /// it; for DECLARE, that node reports the duplicate name.
    fn portal_used_as_cursor(&self, query: &ParsedQuery) -> Option<&Portal> {
        query.statements.iter().find_map(|statement| match &statement.kind {
            Kind::Fetch(name) | Kind::CloseCursor(Some(name)) | Kind::Declare { name, .. } => {
                self.prepared.portals.get(&self.state.gucs.encoding.name(name))
            }
            _ => None,
        })
    }

    /// Forgets the portals that CLOSE closes, and notes those of WHERE CURRENT OF. CLOSE ALL must reach the other
    /// nodes, too.
    pub(crate) fn note_used_cursors(&mut self, ctx: &mut Ctx<'_>, node: NodeId, query: &ParsedQuery) {
        for statement in &query.statements {
            match &statement.kind {
                Kind::CloseCursor(Some(name)) => {
                    drop(self.prepared.portals.remove(&self.state.gucs.encoding.name(name)))
                }
                Kind::CloseCursor(None) => {
                    for link in
                        self.servers.links.iter().filter(|link| link.node != node && link.in_transaction)
                    {
                        ctx.run_internal_query(link.pool_slot, "CLOSE ALL", InternalQuery::EndTransaction);
                    }
                }
                Kind::Update | Kind::Delete => {
                    let name =
                        statement.current_of.as_deref().map(|name| self.state.gucs.encoding.name(name));
                    let portal = name.and_then(|name| self.prepared.portals.get(&name));
                    if let Some(prepared) = portal.and_then(|portal| portal.prepared.as_ref()) {
                        prepared.query.is_updatable_portal.set(true);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns what the statement writes, without asking the catalog.
    fn known_write_kind(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> WriteKind {
        let executed = self.executed_statement(query);
        let (query, text) =
            executed.as_ref().map_or((query, text), |executed| (&*executed.query, &*executed.text));
        match self.decide(ctx, query, text) {
            Decision::Route(route) => route.write,
            Decision::QueryCatalog(_) => WriteKind::AnyTable,
        }
    }

    /// Returns the node for everything but reads: that of the transaction, or else the primary.
    pub(crate) fn write_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let primary = ctx.shared.view.writer();
        self.transaction.as_ref().and_then(|tx| tx.write_node).or(primary)
    }

    /// Returns the node for WAIT FOR LSN. Later reads go there, too, unless they go to the primary.
    pub(crate) fn standby_node(&mut self, ctx: &mut Ctx<'_>, class: StatementClass) -> Option<NodeId> {
        let read_node = self.read_node(ctx, class);
        let shared = &*ctx.shared;
        let nodes = read_node.into_iter().chain(shared.view.nodes.iter().map(|node| node.id));
        let mut standbys = nodes.filter(|node| Some(*node) != shared.view.primary);
        standbys.find(|node| self.servers.is_node_responsive(shared, *node))
    }

    /// Returns the node on which to end a read-only transaction that the write node does not know of.
    fn read_only_transaction_node(&self, query: &ParsedQuery) -> Option<NodeId> {
        let tx = self.transaction.as_ref().filter(|tx| tx.write_node.is_none())?;
        let (Kind::Commit { chain: false } | Kind::Rollback { chain: false }) = query.single()?.kind else {
            return None;
        };
        self.servers.links.iter().find(|link| tx.is_open_on(link)).map(|link| link.node)
    }

    /// Returns the only node that has a prepared statement, because it is too long to copy.
    /// Applies to EXECUTE, and to a PREPARE of the same name, which that node must reject.
    fn only_node_with_statement(&self, query: &ParsedQuery) -> Option<NodeId> {
        let (Kind::Prepare { name, .. } | Kind::Execute(name)) = &query.single()?.kind else { return None };
        match self.prepared.statements.get(&self.state.gucs.encoding.name(name))?.source {
            PrepareSource::OnlyOnNode(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the node on which the transaction has failed.
    pub(crate) fn failed_on(&self) -> Option<NodeId> {
        self.transaction.as_ref().and_then(|tx| tx.failed_on)
    }

    /// As above, but `None` if the end of the transaction is outstanding.
    /// Only that can be outstanding, since a failed transaction rejects everything else.
    pub(crate) fn still_failed_on(&self) -> Option<NodeId> {
        self.failed_on().filter(|_| !self.requests.has_effects())
    }

    /// Returns the node for a statement in a failed transaction, and whether it may run there: the node that
    /// failed rejects it. Exceptions are ROLLBACK TO, also as the first of several statements, since only the
    /// write node has the savepoints, and a string of several statements that first ends the transaction: it may
    /// write, and the transaction must end on the write node, too.
    fn failed_node(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> Option<(NodeId, bool)> {
        let failed = self.still_failed_on()?;
        let write_node = self.write_node(ctx).unwrap_or(failed);
        let is_rollback_to =
            query.statements.first().is_some_and(|first| matches!(first.kind, Kind::RollbackTo(_)));
        let runs = is_rollback_to || starts_with_transaction_end(query);
        Some(if runs { (write_node, true) } else { (failed, false) })
    }

    fn decide(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> Decision {
        // Read before the decision, since the catalog may change meanwhile.
        let catalog_state = self.plan_state(ctx);
        let decision = self.with_routing_input(ctx, |view, cluster, routes, catalog| {
            route::decide(query, text, view, cluster, routes, catalog)
        });
        if let (Some(catalog_state), Decision::Route(route)) = (catalog_state, &decision) {
            self.cache_plan(ctx, query, text, route, catalog_state);
        }
        if let Decision::Route(route) = &decision
            && log::enabled(log::Level::Debug1)
        {
            crate::log!(Debug1, "route: {:?} because {}", route.target, route.reason);
            log_obstacle(&route.reason);
        }
        decision
    }

    /// Stores the plan of a plain statement for all sessions.
    fn cache_plan(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        route: &Route,
        catalog_state: u64,
    ) {
        if query.plans.is_balanced(catalog_state) || changes_session(query) || !self.is_stateless(ctx, query)
        {
            return;
        }
        let reads_time = query.reads_transaction_time || route.may_read_time;
        let balanced = Route {
            may_read_time: route.may_read_time,
            ..Route::new(Target::LoadBalanceNode, Reason::Read, WriteKind::No)
        };
        let route = if *route == balanced {
            CachedRoute::AnyNode { reads_time }
        } else if self.is_plain_primary_query(query, route) && !ctx.routes.must_track_tables() {
            CachedRoute::Primary { writes: route.write.is_write(), rule: route.reason.rule_number() }
        } else {
            return;
        };
        let group = self.with_routing_input(ctx, |view, cluster, routes, catalog| {
            route::batch_group(query, text, view, cluster, routes, catalog)
        });
        let batch_group = group.filter(|_| route != CachedRoute::AnyNode { reads_time: true });
        query.plans.store(CachedPlan { catalog: catalog_state, route, batch_group });
    }

    /// True if any other session may send the statement to its write node as well.
    /// Only whether it writes must be remembered of it.
    fn is_plain_primary_query(&self, query: &ParsedQuery, route: &Route) -> bool {
        let is_plain = |statement: &Statement| {
            statement.signaled.is_none()
                && statement.current_of.is_none()
                && matches!(statement.kind, Kind::Select | Kind::Insert | Kind::Update | Kind::Delete)
        };
        route.target == Target::Primary
            && matches!(route.write, WriteKind::No | WriteKind::NamedTables)
            // After an opaque write, routing does not tell any more whether a statement writes.
            && self.transaction.as_ref().is_none_or(|tx| tx.writes.kind != WriteKind::AnyTable)
            && query.single().is_some_and(is_plain)
            && !lists_prepared_statements(query)
    }

    /// True if the routing input has nothing special about the session, except for an open transaction.
    /// Its reads may then go where those of any other session may.
    pub(crate) fn is_default_state(&self) -> bool {
        self.console.config.is_none()
            && !self.state.has_unknown_setting()
            && self.state.check.used().is_none()
            && !self.state.is_serializable
            && self.balance.catalog.of_transaction.is_none()
            && self.state.temp_tables.is_certainly_empty()
    }

    /// Returns what matters to all reads of the session.
    #[inline]
    pub(super) fn history(&self, routes: &RouteConfig) -> SessionHistory {
        let tx = self.transaction.as_ref();
        let is_serializable = self.state.is_serializable;
        SessionHistory {
            in_transaction: tx.is_some(),
            tx_failed: tx.is_some_and(|tx| tx.failed_on.is_some()),
            tx_primary_only: tx.is_some_and(|tx| !tx.can_join_nodes()),
            tx_wrote: tx.map_or(WriteKind::No, |tx| tx.writes.kind),
            any_tx_wrote: self.writes.in_earlier_transaction,
            session_wrote: self.writes.in_session,
            unknown_setting: self.state.has_unknown_setting() || tx.is_some_and(|tx| tx.has_unknown_setting),
            serializable: tx.map_or(is_serializable, |tx| tx.is_serializable(is_serializable)),
            snapshot_on_write_node: self.needs_snapshot_on_write_node(routes),
        }
    }

    /// Calls `callback` with everything that routing depends on.
    pub(crate) fn with_routing_input<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        callback: impl FnOnce(&SessionView<'_>, &ClusterView, &RouteConfig, &dyn Catalog) -> T,
    ) -> T {
        let is_writable = self.is_in_writable_transaction(&ctx.routes);
        let history = self.history(&ctx.routes);
        let has_snapshot_elsewhere = self.has_snapshot_elsewhere(ctx);
        let read_node = self.transaction_read_node(&ctx.routes).or(self.balance.session_node);
        let routes = &*ctx.routes;
        let WorkerState { relations, view: cluster, now, segment, .. } = &mut *ctx.shared;
        let writes = SharedWrites { segment, database: &self.identity.key.database, routes, view: cluster };
        let tx = self.transaction.as_ref();
        let view = SessionView {
            load_balance_node: read_node,
            history,
            written: tx.map_or(&[], |tx| tx.writes.tables.as_slice()),
            recent_writes: &writes,
            snapshot_elsewhere: has_snapshot_elsewhere,
            time_from_write_node: is_writable,
            node_of_process: &|pid| segment.node_of_process(pid),
            has_any_temp: self.state.temp_tables.is_any(),
            mentions_temp: &|text| self.state.temp_tables.is_mentioned(text),
            has_temp: &|name: &Name| self.state.temp_tables.has(name),
        };
        let relations = self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(relations);
        let catalog = relations.catalog(&self.identity.key.database, *now);
        callback(&view, cluster, routes, &catalog)
    }

    /// Lets a statement that a standby has rejected go to standbys again, if the catalog has changed.
    fn clear_outdated_rejection(&self, ctx: &Ctx<'_>, query: &ParsedQuery) {
        query.plans.expire_refusal(|| ctx.shared.relations.epoch(&self.identity.key.database));
    }

    /// Looks the session up in the redirect preference lists.
    pub(crate) fn load_redirect_preference(&mut self, routes: &RouteConfig) {
        let application = self.identity.application_name().unwrap_or_default();
        self.balance.redirect_preference =
            route::preference(routes, &self.identity.key.user, &self.identity.key.database, application)
                .map(Box::new);
    }

    /// Returns the node for a read of this class, considering the current replication delay.
    pub(crate) fn read_node(&mut self, ctx: &mut Ctx<'_>, class: StatementClass) -> Option<NodeId> {
        if let Some(node) = self.transaction_read_node(&ctx.routes) {
            // Without it, the write node must serve the read: another standby may lag behind.
            let is_available =
                self.has_snapshot_on(Some(node)) || self.servers.is_node_responsive(ctx.shared, node);
            return is_available.then_some(node);
        }
        let shared = &mut *ctx.shared;
        let known = match () {
            () if !ctx.routes.statement_level => self.balance.session_node,
            () => self.balance.statement_node,
        };
        let preference = self.balance.redirect_preference.as_deref().copied();
        let may_keep = |node| {
            self.servers.is_node_usable(shared, node)
                && route::may_keep_balance_node(&shared.view, &ctx.routes, preference, node)
        };
        if !known.is_some_and(may_keep) {
            let drawn = self
                .choose_load_balance_node(shared, class)
                .filter(|node| self.servers.is_node_usable(shared, *node));
            self.balance.session_node = drawn;
            if ctx.routes.statement_level {
                self.balance.statement_node = drawn;
            }
        } else {
            self.balance.session_node = known;
        }
        let load_balance_node = self.balance.session_node?;
        let (node, reason): (NodeId, Reason) =
            route::node_for_read(&shared.view, &ctx.routes, load_balance_node);
        self.balance.rule = reason.rule_number();
        if node != load_balance_node {
            log_obstacle(&reason);
        }
        if log::enabled(log::Level::Debug1) {
            let line = log::Line::new(log::Level::Debug1, "selecting load balance node");
            line.detail(format!("selected backend id is {node}")).emit();
        }
        self.servers.is_node_usable(shared, node).then_some(node)
    }
}

/// Logs why a read is not load balanced: pgpool-II's text, with the exact reason as DETAIL.
fn log_obstacle(reason: &Reason) {
    if log::enabled(log::Level::Debug1)
        && let Some(obstacle) = reason.pgpool_log_text()
    {
        let line = log::Line::new(log::Level::Debug1, format!("could not load balance because {obstacle}"));
        line.detail(reason.to_string()).emit();
    }
}

fn is_transaction_end(query: &ParsedQuery) -> bool {
    query.single().is_some_and(|statement| statement.kind.ends_transaction())
}

fn is_deallocate(query: &ParsedQuery) -> bool {
    query.single().is_some_and(|statement| matches!(statement.kind, Kind::Deallocate(_)))
}
