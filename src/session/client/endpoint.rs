//! Sessions that use only some nodes: read-only ones, and those of a database with `database_nodesN`.
//!
//! During its steps, such a session has its own view of the cluster in `WorkerState::view`. A read-only session sees one
//! usable node, its home, in the role of the primary. So statements, logins and internal queries all go there.

use std::mem::swap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Client, Ctx};
use crate::cache::QueryCache;
use crate::cluster::view::{ClusterView, NodeView};
use crate::config::Config;
use crate::route::{self, Reason};
use crate::session::worker::{ActiveConfig, WorkerState};
use crate::shm::{PgRole, QueryHold};
use crate::types::NodeId;

/// Time for which a node is the last choice after a failed attempt to connect.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The nodes of a session.
#[derive(Default)]
pub(super) struct Endpoint {
    /// The view of the session; during its steps, that of the others.
    view: ClusterView,
    /// The same for the query cache, which read-only sessions do not use.
    cache: Option<Rc<QueryCache>>,
    /// Set for a read-only session.
    home: Option<Home>,
}

/// The node that runs all statements of a read-only session.
#[derive(Default)]
struct Home {
    node: Option<NodeId>,
    /// The session moves as soon as it loses nothing by that.
    has_better_node: bool,
    /// The client opens several connections that need the same server.
    needs_first_node: bool,
    /// Number in 0..1 that draws the node.
    random: f64,
    /// Unreachable nodes, and when they may be tried again.
    failed: Vec<(NodeId, Instant)>,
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
    /// Chooses the node. `may_move`: also if the session could continue on its present one.
    fn choose(&mut self, cluster: &ClusterView, shared: &WorkerState, active: &ActiveConfig, may_move: bool) {
        self.failed.retain(|(_, until)| shared.now < *until);
        let is_allowed = |node: &NodeView| match shared.segment.node(node.id).probe.pg_role {
            _ if node.is_primary => active.config.read_only_fallback,
            // A node of unknown role may be the primary. But one failed check must not end transactions.
            PgRole::Unknown if self.node != Some(node.id) => false,
            role => role != PgRole::Primary && active.config.may_read_on(node.id),
        };
        let rate = |node: &NodeView| {
            (node.usable && is_allowed(node)).then(|| Drawbacks {
                is_unreachable: cluster.is_suspect(node.id)
                    || self.failed.iter().any(|(id, _)| *id == node.id),
                is_primary: node.is_primary,
                is_lagging: !self.needs_first_node
                    && route::node_for_read(cluster, &active.routes, node.id).1 != Reason::BalanceNode,
                has_no_weight: !node.shares_reads(),
            })
        };
        let best = cluster.nodes.iter().filter_map(rate).min();
        let present = self.node.and_then(|id| cluster.node(id)).and_then(rate);
        if present.is_some() && (present == best || !may_move) {
            self.has_better_node = present != best;
            return;
        }
        let is_best = |node: &NodeView| best.is_some() && rate(node) == best;
        let equals: Vec<NodeId> =
            cluster.nodes.iter().filter(|node| is_best(node)).map(|node| node.id).collect();
        self.node = route::draw_by_weight(cluster, self.random, &is_best)
            .or(equals.get((self.random * equals.len() as f64) as usize).copied());
        self.has_better_node = false;
    }
}

/// Returns the view of a read-only session with this home.
fn view_with_home(cluster: &ClusterView, home: Option<NodeId>) -> ClusterView {
    let mut view =
        ClusterView { primary: home, main: home, is_leased: false, lacks_lease: false, ..cluster.clone() };
    view.suspects.clear();
    view.hold = match cluster.hold {
        _ if home.is_none() => QueryHold::Writes,
        QueryHold::Writes => QueryHold::Nothing,
        hold => hold,
    };
    for node in &mut view.nodes {
        let is_home = Some(node.id) == home;
        // As on a removed node, a transaction may finish on a former home that still runs.
        node.is_removed |= !is_home && (node.usable || node.detached_by_operator);
        (node.usable, node.is_primary) = (is_home, is_home);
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

impl Endpoint {
    /// Exchanges what the session sees with what the others see.
    #[inline(never)]
    pub(super) fn exchange(&mut self, shared: &mut WorkerState) {
        swap(&mut self.view, &mut shared.view);
        if self.home.is_some() {
            swap(&mut self.cache, &mut shared.cache);
            swap(&mut shared.relations, &mut shared.standby_relations);
        }
    }

    pub(super) fn has_better_home(&self) -> bool {
        self.home.as_ref().is_some_and(|home| home.has_better_node)
    }
}

impl Client {
    fn endpoint(&mut self) -> Option<&mut Endpoint> {
        self.config.as_mut()?.endpoint.as_deref_mut()
    }

    /// Records that the client has connected to `read_only_port`.
    pub fn note_read_only_port(&mut self) {
        self.has_read_only_port = true;
    }

    /// True if the session belongs to a read-only endpoint.
    pub(crate) fn is_read_only(&self) -> bool {
        self.key().target.is_read_only
    }

    /// Returns the view of the session between its steps, unless that is the common one.
    pub(crate) fn own_view(&self) -> Option<&ClusterView> {
        self.config.as_ref()?.endpoint.as_ref().map(|endpoint| &endpoint.view)
    }

    /// Derives the view of the session from the common one and from its configuration, between its steps.
    pub(crate) fn update_view(&mut self, shared: &mut WorkerState) {
        let (active, is_read_only) = (self.config(shared).clone(), self.is_read_only());
        // The jobs of pg_dump share a snapshot, and pg_basebackup streams WAL on a second connection.
        let needs_first_node = self.application_name() == Some("pg_dump") || self.key().is_replication();
        let Some(own) = &mut self.config else { return };
        if !is_read_only {
            let view =
                active.config.has_node_list().then(|| view_with_listed_nodes(&shared.view, &active.config));
            own.endpoint = view.map(|view| Box::new(Endpoint { view, ..Endpoint::default() }));
            return;
        }
        let endpoint = own.endpoint.get_or_insert_default();
        let home = endpoint.home.get_or_insert_with(|| {
            let random = if needs_first_node { 0.0 } else { shared.random.uniform() };
            Home { needs_first_node, random, ..Home::default() }
        });
        home.choose(&shared.view, shared, &active, false);
        endpoint.view = view_with_home(&shared.view, home.node);
    }
}

impl Ctx<'_> {
    /// Gives a new session its view of the cluster.
    pub(crate) fn enter_endpoint(&mut self) {
        self.client.update_view(self.shared);
        self.client.endpoint().into_iter().for_each(|endpoint| endpoint.exchange(self.shared));
    }

    /// Checks the home of a read-only session; returns whether it has changed. `may_move`: the session has nothing there.
    pub(crate) fn update_home(&mut self, may_move: bool) -> bool {
        let Some(Endpoint { view: cluster, home: Some(home), .. }) = self.client.endpoint() else {
            return false;
        };
        let active = ActiveConfig { config: Rc::clone(&self.config), routes: Rc::clone(&self.routes) };
        home.choose(cluster, self.shared, &active, may_move);
        let has_changed = home.node != self.shared.view.primary;
        if has_changed {
            self.shared.view = view_with_home(cluster, home.node);
        }
        has_changed
    }

    /// Lets a read-only session leave a node to which it gets no connection.
    pub(super) fn leave_unreachable_home(&mut self, node: NodeId) {
        let home = self.client.endpoint().and_then(|endpoint| endpoint.home.as_mut());
        let Some(home) = home.filter(|home| home.node == Some(node)) else { return };
        home.failed.push((node, self.shared.now + RETRY_AFTER));
        self.update_home(true);
    }
}
