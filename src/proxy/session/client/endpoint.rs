//! Sessions that use only some nodes: read-only ones, and those of a database with `database_nodesN`.
//!
//! Such a session has its own view of the cluster, which its steps find in `Ctx::view`. A read-only session sees one
//! usable node, its home. That is its default node, so statements, logins and internal queries all go there.
//!
//! While all nodes are standbys, other sessions get a home, too. No node has the newest data then, so there is none that a read could
//! fall back on, and staying on one node is what keeps a session's reads from going back in time. The load is balanced by session.
//! After a change of its home, such a session waits until the new one has all that it has read (`node_choice/monotonic_reads.rs`).

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Client, Ctx};
use crate::session::worker_state::{Endpoint, NodePolicy, WorkerState};
use base::types::{NodeId, RoutingScope};
use routing::cache::QueryCache;
use routing::route::{self, ReadAfterWrite, Reason, RouteConfig};
use sql::{ParsedQuery, Statement};
use state::config::Config;
use state::shm::{PgRole, QueryHold, ServerStart};
use state::view::{ClusterView, NO_LEASE, NodeView};

/// Time for which a node is the last choice after a failed attempt to connect.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The nodes of a session, if its endpoint does not use all of them.
pub(super) struct OwnNodes {
    view: Rc<ClusterView>,
    /// Set if the session stays on one node.
    home: Option<Home>,
}

/// The node that runs all statements of a session.
#[derive(Default)]
struct Home {
    node: Option<NodeId>,
    history: HomeHistory,
    /// The session moves as soon as it loses nothing by that.
    has_better_node: bool,
    /// The client opens several connections that need the same server.
    needs_first_node: bool,
    /// Number in 0..1 that draws the node.
    random: f64,
    /// Unreachable nodes, and when they may be tried again.
    failed: Vec<(NodeId, Instant)>,
}

/// Where a session has read while all nodes are standbys (`node_choice/standby_homes.rs`).
#[derive(Clone, Copy, Default)]
pub(crate) struct HomeHistory {
    /// The last home that was known to have all that the session had read.
    pub(in crate::session) node: Option<NodeId>,
    /// The server that has shown the session its data, if that is known.
    pub(in crate::session) server: Option<ServerStart>,
    /// The commit number that stands for the session's reads, and the position that its next server must replay for them.
    pub(in crate::session) goal: Option<(u64, u64)>,
}

/// Reasons against a node, the strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    is_unreachable: bool,
    is_primary: bool,
    is_lagging: bool,
    has_no_weight: bool,
}

impl Home {
    /// Returns the reasons against a node; `None` if the session must not use it.
    fn rate(&self, shared: &WorkerState, endpoint: &Endpoint, node: &NodeView) -> Option<Drawbacks> {
        let cluster = &*shared.cluster;
        let is_allowed = match shared.segment.nodes.get(node.id).probe.pg_role {
            _ if node.is_primary => endpoint.config.read_only_fallback,
            // Until a promoted server is announced as the primary, only read-only sessions have a reason to leave it.
            _ if self.node == Some(node.id) && endpoint.nodes != NodePolicy::ReadOnly => true,
            // A node of unknown role may be the primary. But one failed check must not end transactions.
            PgRole::Unknown if self.node != Some(node.id) => false,
            role => role != PgRole::Primary && endpoint.config.may_read_on(node.id),
        };
        (node.usable && is_allowed).then(|| Drawbacks {
            is_unreachable: cluster.is_suspect(node.id) || self.failed.iter().any(|(id, _)| *id == node.id),
            is_primary: node.is_primary,
            is_lagging: !self.needs_first_node
                && route::node_for_read(cluster, &endpoint.routes, node.id).1 != Reason::BalanceNode,
            has_no_weight: !node.shares_reads(),
        })
    }

    /// Returns the nodes with the least drawbacks, among which a new home is drawn.
    fn best_nodes(&self, shared: &WorkerState, endpoint: &Endpoint) -> Vec<NodeId> {
        let nodes = || shared.cluster.nodes.iter();
        let best = nodes().filter_map(|node| self.rate(shared, endpoint, node)).min();
        let is_best = |node: &&NodeView| best.is_some() && self.rate(shared, endpoint, node) == best;
        nodes().filter(is_best).map(|node| node.id).collect()
    }

    /// Chooses the node. `may_move`: also if the session could continue on its present one.
    fn choose(&mut self, shared: &WorkerState, endpoint: &Endpoint, may_move: bool) {
        let cluster = &*shared.cluster;
        self.failed.retain(|(_, until)| shared.now < *until);
        let rate = |node: &NodeView| self.rate(shared, endpoint, node);
        let best = cluster.nodes.iter().filter_map(rate).min();
        let present = self.node.and_then(|id| cluster.node(id)).and_then(rate);
        if present.is_some() && (present == best || !may_move) {
            self.has_better_node = present != best;
            return;
        }
        let equals = self.best_nodes(shared, endpoint);
        self.node = route::draw_by_weight(cluster, self.random, &|node| equals.contains(&node.id))
            .or(equals.get((self.random * equals.len() as f64) as usize).copied());
        self.has_better_node = false;
    }
}

/// Returns the view of a session with this home.
fn view_with_home(cluster: &ClusterView, home: Option<NodeId>) -> ClusterView {
    let primary = cluster.primary.filter(|primary| Some(*primary) == home);
    let mut view =
        ClusterView { primary, home, main: home, is_leased: false, lacks_lease: false, ..cluster.clone() };
    view.suspects.clear();
    view.has_rule_against_primary = false;
    view.hold = match cluster.hold {
        _ if home.is_none() => QueryHold::Writes,
        QueryHold::Writes => QueryHold::Nothing,
        hold => hold,
    };
    for node in &mut view.nodes {
        let is_home = Some(node.id) == home;
        // As on a removed node, a transaction may finish on a former home that still runs.
        node.is_removed |= !is_home && (node.usable || node.detached_by_operator);
        node.usable = is_home;
    }
    view
}

/// Returns the view in which only the nodes of `database_nodesN` have weights: equal ones, if all have none.
fn view_with_listed_nodes(cluster: &ClusterView, config: &Config) -> ClusterView {
    let mut view = ClusterView { main: cluster.primary.or(cluster.main), ..cluster.clone() };
    let has_weights = cluster.nodes.iter().any(|node| node.shares_reads() && config.may_read_on(node.id));
    for node in &mut view.nodes {
        if !config.may_read_on(node.id) {
            node.weight = 0.0;
        } else if !has_weights {
            node.weight = 1.0;
        }
    }
    view
}

/// True if a session that may write needs a home. Without guarantees for its reads, it may change its node with each of them.
fn needs_home(cluster: &ClusterView, routes: &RouteConfig) -> bool {
    let has_guarantees = routes.monotonic_reads || routes.read_after_write != ReadAfterWrite::Off;
    cluster.has_only_standbys && (cluster.nodes.len() == 1 || (routes.load_balance && has_guarantees))
}

impl Client {
    fn home(&self) -> Option<&Home> {
        self.nodes.as_ref()?.home.as_ref()
    }

    fn home_mut(&mut self) -> Option<&mut Home> {
        self.nodes.as_mut()?.home.as_mut()
    }

    /// True if the session stays on one node, or waits for one to stay on.
    pub(crate) fn has_home(&self) -> bool {
        self.home().is_some()
    }

    /// True if the session should move to another node.
    #[inline]
    pub(crate) fn has_better_home(&self) -> bool {
        self.home().is_some_and(|home| home.has_better_node)
    }

    /// Returns the history of the session's homes, if this node is its home.
    pub(crate) fn home_history(&mut self, node: NodeId) -> Option<&mut HomeHistory> {
        self.home_mut().filter(|home| home.node == Some(node)).map(|home| &mut home.history)
    }

    /// Records that the client has connected to `read_only_port`.
    pub fn note_read_only_port(&mut self) {
        self.has_read_only_port = true;
    }

    /// True if the session belongs to a read-only endpoint.
    pub(crate) fn is_read_only(&self) -> bool {
        self.key().target.is_read_only
    }

    /// Returns the error message if the session is read-only, and the statement could lift that restriction.
    #[inline]
    pub(crate) fn read_only_refusal(&self, query: &ParsedQuery) -> Option<&'static str> {
        (self.is_read_only() && query.statements.iter().any(Statement::may_bypass_read_only))
            .then_some("cannot execute this statement on a read-only endpoint")
    }

    /// Returns the cluster as the endpoint of the session may use it.
    #[inline]
    pub(crate) fn view<'a>(&'a self, shared: &'a WorkerState) -> &'a Rc<ClusterView> {
        self.nodes.as_ref().map_or(&shared.cluster, |nodes| &nodes.view)
    }

    /// Derives the view of the session from the state of the cluster and from its endpoint.
    pub(crate) fn update_view(&mut self, shared: &mut WorkerState) {
        let home = self.nodes.take().and_then(|nodes| nodes.home);
        let endpoint = self.endpoint(shared);
        let is_at_home =
            endpoint.nodes == NodePolicy::ReadOnly || needs_home(&shared.cluster, &endpoint.routes);
        if !is_at_home && endpoint.nodes == NodePolicy::AllReaders {
            return;
        }
        // The primary checks the password, because a standby may still have an old one.
        if self.has_unverified_password() && !self.key().is_physical_replication() {
            return;
        }
        let (view, home) = if is_at_home {
            let mut home = home.unwrap_or_else(|| self.new_home(shared));
            home.choose(shared, self.endpoint(shared), false);
            (view_with_home(&shared.cluster, home.node), Some(home))
        } else {
            (view_with_listed_nodes(&shared.cluster, &endpoint.config), None)
        };
        self.nodes = Some(Box::new(OwnNodes { view: Rc::new(view), home }));
    }

    fn new_home(&self, shared: &mut WorkerState) -> Home {
        // The jobs of pg_dump share a snapshot, and pg_basebackup streams WAL on a second connection.
        let needs_first_node = self.sent_application_name() == "pg_dump" || self.key().is_replication();
        let random = if needs_first_node { 0.0 } else { shared.random.uniform() };
        Home { needs_first_node, random, ..Home::default() }
    }
}

impl Ctx<'_> {
    /// Gives a new session its view of the cluster.
    pub(crate) fn enter_endpoint(&mut self) {
        self.client.update_view(self.shared);
        self.view = Rc::clone(self.client.view(self.shared));
    }

    /// Returns the scope of the cached routes that the session may use.
    #[inline]
    pub(crate) fn routing_scope(&self) -> RoutingScope {
        self.routes.scope
    }

    /// Returns the query cache, if it is enabled. Read-only endpoints do not use it.
    #[inline]
    pub(crate) fn query_cache(&self) -> Option<&Rc<QueryCache>> {
        let cache = self.shared.cache.as_ref()?;
        if self.client.is_read_only() { None } else { Some(cache) }
    }

    /// Checks the home of the session; returns whether it has changed. `may_move`: the session has nothing there.
    pub(crate) fn update_home(&mut self, may_move: bool) -> bool {
        let Client { config, nodes, .. } = &mut *self.client;
        let Some(OwnNodes { view, home: Some(home) }) = nodes.as_deref_mut() else { return false };
        home.choose(self.shared, config.as_ref().map_or(&self.shared.common, |own| &own.active), may_move);
        let has_changed = home.node != view.home;
        if has_changed {
            *view = Rc::new(view_with_home(&self.shared.cluster, home.node));
            self.view = Rc::clone(view);
        }
        has_changed
    }

    /// Returns the nodes that a new session like this one may get as its home.
    pub(crate) fn possible_homes(&self) -> Vec<NodeId> {
        match self.client.home() {
            Some(home) if home.needs_first_node => home.node.into_iter().collect(),
            Some(home) => home.best_nodes(self.shared, self.client.endpoint(self.shared)),
            None => Vec::new(),
        }
    }

    /// Lets a session leave a home to which it gets no connection.
    pub(super) fn leave_unreachable_home(&mut self, node: NodeId) {
        let Some(home) = self.client.home_mut().filter(|home| home.node == Some(node)) else { return };
        home.failed.push((node, self.shared.now + RETRY_AFTER));
        self.update_home(true);
    }

    /// Returns why writes wait for a lease, if they do.
    pub(crate) fn lease_wait(&self) -> Option<String> {
        admin::lease_wait(&self.shared.segment, &self.shared.common.config)
    }

    /// Returns why this member has no lease, for a view that lacks one.
    pub(crate) fn why_no_lease(&self) -> String {
        self.lease_wait().unwrap_or_else(|| NO_LEASE.to_owned())
    }

    /// Returns why the session does not use a node any more.
    pub(crate) fn why_unusable(&self, node: NodeId) -> String {
        let row = self.shared.segment.nodes.get(node);
        match row.reason.as_str() {
            _ if self.shared.cluster.is_removed(node) => "the node was removed from the configuration",
            _ if self.view.is_removed(node) => "the session has left the node",
            _ if self.view.lacks_lease && row.status.is_used() => return self.why_no_lease(),
            "" => "the node is down or detached",
            reason => reason,
        }
        .to_owned()
    }
}
