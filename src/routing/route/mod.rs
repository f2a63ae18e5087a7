//! Routing rules: which node a statement goes to, and why.
//!
//! Pure functions of the parsed query, its effects, the session, the cluster and the configuration; every result has its
//! [`Reason`]. Does no I/O: if a rule needs a fact that only the session's server has, the result is
//! [`Decision::QueryCatalog`]. Called by `session`, and to explain a route.
//!
//! A read may use a standby if it passes these steps:
//!
//! 1. [`decide`] (`rules.rs`) sorts statements by kind. Writes and unparsed texts go to the primary.
//! 2. `read_rules.rs` checks the read and the history of its session; `relations.rs` checks its tables and
//!    functions. The result is a [`Target`], such as "the load balance node".
//! 3. `node.rs` draws the load balance node, and checks its replication delay.
//! 4. The session checks that the node has replayed [`Route::required_commit`] (`proxy/session/node_choice`).

pub mod adaptive;
mod batch_group;
mod config;
mod explain;
mod input;
mod node;
pub mod placement;
mod read_demand;
mod read_rules;
mod reason;
mod redirect;
mod relations;
mod remedy;
mod replay_safety;
mod rules;
mod session_history;
mod shared_writes;
#[cfg(test)]
mod tests;

pub use batch_group::batch_group;
pub use config::{FunctionLists, Mode, OnWrite, ReadAfterWrite, RouteConfig};
pub use explain::{Explanation, explain};
pub use node::{
    Draw, are_reads_directed, candidates, choose_balance_node, choose_by_weight, draw_by_weight, has_standby,
    may_keep_balance_node, node_for_read,
};
pub use read_demand::{ReadDemand, may_catch_up};
pub use reason::{Reason, describe_rule, numbered_rules};
pub use redirect::{Preference, application_preference, preference};
pub use remedy::{REMEDIES, remedy};
pub use replay_safety::only_reads;
pub use rules::decide;
pub use session_history::{SessionHistory, SessionRule};
pub(crate) use shared_writes::NoRecentWrites;
pub use shared_writes::{RecentWrites, SharedWrites};

pub use crate::catalog::Effects;
pub use crate::catalog::info_query::InfoQuery;
pub use sql::WriteKind;
pub use state::config::{PatternError, PatternList};
pub use state::view::{ClusterView, NodeView};

use base::types::NodeId;
use sql::{Kind, Statement};
use state::shm::{Segment, TableId};

/// State of adaptive load balancing, shared by all workers; `None` if the segment has no room for it.
pub fn adaptive_model(segment: &Segment) -> Option<adaptive::Model<'static>> {
    let sizes = segment.sizes();
    adaptive::Model::new(segment.adaptive, sizes.workers, sizes.nodes)
}

/// Session state that routing depends on.
pub struct SessionView<'a> {
    /// The session's load balance node.
    pub load_balance_node: Option<NodeId>,
    /// What the session has done so far.
    pub history: SessionHistory,
    /// Tables that the transaction has written, if written tables are tracked.
    pub written: &'a [TableId],
    /// Recent writes of all sessions.
    pub recent_writes: &'a dyn RecentWrites,
    /// The transaction is READ ONLY, and keeps the snapshot that it has taken on a standby.
    pub snapshot_elsewhere: bool,
    /// `now()` must come from the write node, because the transaction may also store that time there.
    pub time_from_write_node: bool,
    /// Finds the node that runs the server process with this PID, among the connections of all sessions.
    pub node_of_process: &'a dyn Fn(i32) -> Option<NodeId>,
    /// The session has a temporary relation.
    pub has_any_temp: bool,
    /// A standby has just refused the request.
    pub is_refused: bool,
    /// True if a text mentions a temporary relation or type, perhaps in a literal; `None` if unknown.
    pub mentions_temp: &'a dyn Fn(&[u8]) -> Option<bool>,
}

impl SessionView<'static> {
    /// Returns a new session in a cluster without recent writes, to explain routes outside of any session.
    pub fn idle() -> SessionView<'static> {
        SessionView {
            load_balance_node: None,
            history: SessionHistory::default(),
            written: &[],
            recent_writes: &NoRecentWrites,
            snapshot_elsewhere: false,
            time_from_write_node: false,
            node_of_process: &|_| None,
            has_any_temp: false,
            is_refused: false,
            mentions_temp: &|_| Some(false),
        }
    }
}

/// Result of [`decide`].
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// Send the statement to this target.
    Route(Route),
    /// Run this catalog query on the session's server, then decide again.
    QueryCatalog(InfoQuery),
}

/// Target of a statement, and the reason for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// The target.
    pub target: Target,
    /// The rule that decided.
    pub reason: Reason,
    /// What the statement counts as in the session's write tracking.
    pub write: WriteKind,
    /// Newest commit that a standby must have replayed to serve the statement; 0 if none.
    pub required_commit: u64,
    /// A view or a function may read the start time of the transaction. Known only for balanced reads.
    pub may_read_time: bool,
    /// Another session or transaction may get another route, so it must not be cached. Known only for balanced reads.
    pub depends_on_session: bool,
}

impl Route {
    /// Creates a route that needs no particular commit, and has none of the other properties of balanced reads.
    pub fn new(target: Target, reason: Reason, write: WriteKind) -> Route {
        Route { target, reason, write, required_commit: 0, may_read_time: false, depends_on_session: false }
    }
}

/// Target node or nodes, by their role in the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The primary; the main node if there is no primary.
    Primary,
    /// The session's load balance node.
    LoadBalanceNode,
    /// All nodes that hold state of the session, the primary first.
    AllSessionNodes,
    /// The node on which the statement of this name was prepared.
    Prepared(Box<str>),
    /// This node and no other.
    Node(NodeId),
    /// The session's load balance node, or any other standby if that is the primary.
    Standby,
}

/// Columns of `SHOW pool_backend_stats`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the columns")]
pub enum CounterClass {
    Select,
    Insert,
    Update,
    Delete,
    Ddl,
    Other,
}

/// Returns the counter that a statement increments.
pub fn statement_class(statement: &Statement) -> CounterClass {
    match statement.kind {
        Kind::Select => CounterClass::Select,
        Kind::Insert => CounterClass::Insert,
        Kind::Update => CounterClass::Update,
        Kind::Delete => CounterClass::Delete,
        Kind::Ddl | Kind::Truncate => CounterClass::Ddl,
        _ => CounterClass::Other,
    }
}
