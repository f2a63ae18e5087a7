//! Endpoints: what a port and a database name stand for. A session gets its endpoint at login and at each reload.

use std::rc::Rc;

use routing::route::RouteConfig;
use state::config::{Config, PoolMode};

/// The configuration of a group of sessions, with the routing rules and the nodes that follow from it.
#[derive(Clone)]
pub struct Endpoint {
    pub config: Rc<Config>,
    /// Has the routing scope of the endpoint.
    pub routes: Rc<RouteConfig>,
    pub nodes: NodePolicy,
}

/// How an endpoint differs from the common one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct EndpointKey {
    /// Row in the table of databases.
    pub(super) row: Option<usize>,
    /// From `user_pool_mode_list`.
    pub(super) user_mode: Option<PoolMode>,
    pub(super) is_read_only: bool,
}

/// The nodes that the sessions of an endpoint use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodePolicy {
    /// The primary writes, and all nodes share the reads.
    AllReaders,
    /// The primary writes, and the nodes of `database_nodesN` share the reads.
    ListedReaders,
    /// One standby runs all statements of a session.
    ReadOnly,
}

impl Endpoint {
    /// Creates an endpoint with a new routing scope.
    pub fn new(config: Rc<Config>, nodes: NodePolicy) -> Endpoint {
        Endpoint { routes: Rc::new(RouteConfig::from(&*config)), config, nodes }
    }

    /// Derives an endpoint from the common one.
    pub(super) fn derive(&self, EndpointKey { row, user_mode, is_read_only }: EndpointKey) -> Endpoint {
        let mut config =
            row.map_or_else(|| Config::clone(&self.config), |row| self.config.for_database_row(row));
        config.pool_mode = user_mode.unwrap_or(config.pool_mode);
        if is_read_only {
            return Endpoint::new(Rc::new(config.into_read_only()), NodePolicy::ReadOnly);
        }
        let nodes = if config.has_node_list() { NodePolicy::ListedReaders } else { NodePolicy::AllReaders };
        Endpoint::new(Rc::new(config), nodes)
    }
}
