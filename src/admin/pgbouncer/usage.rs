//! The pools of `SHOW POOLS` with their connections to each node, because limits apply to each node.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::CONSOLE;
use super::connections::servers;
use super::pools::pools;
use crate::Context;
use state::config::Budget;
use state::shm::PinCause;

/// Connections of a pool to a node.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct NodeUsage {
    /// Node number.
    pub node: usize,
    /// Connections of sessions that are not pinned.
    pub used: u64,
    /// Connections of pinned sessions.
    pub pinned: u64,
    /// Connections without a session.
    pub idle: u64,
    /// Lowest configured limit, without the reserve; null if there is none. Members share it.
    pub allowed: Option<u64>,
}

/// Clients and connections of a server user to a database.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PoolUsage {
    /// Database name.
    pub database: String,
    /// User name.
    pub user: String,
    /// Its `pool_mode`.
    pub mode: &'static str,
    /// Connected clients.
    pub clients: u64,
    /// Clients in the queue of a rule.
    pub queued: u64,
    /// Other clients with a statement that no server has received yet.
    pub waiting: u64,
    /// Their longest current wait.
    pub longest_wait_seconds: f64,
    /// Connections to each node.
    pub nodes: Vec<NodeUsage>,
}

/// All pools of this instance.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PoolUsageReport {
    /// List of pools.
    pub pools: Vec<PoolUsage>,
}

/// Returns the usage of all pools.
pub fn pool_usage(context: &Context<'_>) -> PoolUsageReport {
    let mut counts: BTreeMap<_, NodeUsage> = BTreeMap::new();
    for server in servers(context) {
        let key = (server.row.database.to_string(), server.row.user.to_string(), server.node);
        let usage = counts.entry(key).or_default();
        match server
            .session
            .map(|(worker, slot)| context.segment.sessions.get(worker, slot as usize).pin_cause)
        {
            None => usage.idle += 1,
            Some(PinCause::None) => usage.used += 1,
            Some(_) => usage.pinned += 1,
        }
    }
    let budget = Budget::from_config(context.config);
    let backends = context.config.backends();
    let listed = pools(context).into_iter().filter(|((database, _), _)| database != CONSOLE);
    let pools = listed.map(|((database, user), pool)| {
        let of_node = |node| NodeUsage {
            node,
            allowed: budget.lowest_limit(node, &user, &database),
            ..counts.remove(&(database.clone(), user.clone(), node)).unwrap_or_default()
        };
        PoolUsage {
            nodes: backends.iter().map(|backend| backend.id).map(of_node).collect(),
            mode: context.config.pool_mode_of(&database, &user).word(),
            clients: pool.clients(),
            queued: pool.queued_clients,
            waiting: pool.waiting_clients - pool.queued_clients,
            longest_wait_seconds: pool.max_server_wait as f64 / 1e6,
            database,
            user,
        }
    });
    PoolUsageReport { pools: pools.collect() }
}
