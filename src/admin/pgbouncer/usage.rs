//! The pools of `SHOW POOLS` with their connections to each node, because limits apply to each node.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;

use super::CONSOLE;
use super::connections::servers;
use super::pools::{capacity, pools};
use crate::Context;
use base::report::report;
use state::config::Budget;
use state::shm::PinCause;

/// Wait for a connection, in microseconds, after which a pool counts as full. We cannot count up to every limit: the server has one
/// of its own, and other members use a part of ours.
const LONG_WAIT: u64 = 1_000_000;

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

report! {
    /// Clients and connections of a server user to a database.
    #[derive(Debug)]
    pub struct PoolUsage {
        /// Database name.
        database: String => bctl(1, "Database"),
        /// User name.
        user: String => bctl(2, "User").major(),
        /// Its `pool_mode`.
        mode: &'static str => bctl(3, "Mode").minor(),
        /// Connected clients.
        clients: u64 => bctl(4, "Clients"),
        /// Clients in the queue of a rule.
        queued: u64 => bctl(7, "Queued by Rules").minor(),
        /// Other clients with a statement that no server has received yet.
        waiting: u64 => bctl(5, "Waiting").major(),
        /// Their longest current wait.
        longest_wait_seconds: f64 => bctl(6, "Longest Wait").seconds(),
        /// Connections of sessions in percent of the tightest limit, on the fullest node; 100 if a client has waited 1 s for one.
        utilization_percent: f64 => bctl(8, "In Use (%)").major(),
        /// Connections to each node.
        nodes: Vec<NodeUsage> => bctl(9, "Connections"),
    }
}

/// All pools of this instance.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PoolUsageReport {
    /// List of pools.
    pub pools: Vec<PoolUsage>,
}

/// The user and the database whose connections to a node count towards a limit; `None` stands for all.
type LimitScope<'a> = (Option<&'a str>, Option<&'a str>);

/// Returns the scopes of the limits of a pool, in the order of [`Budget::limits`].
pub(crate) fn limit_scopes<'a>(user: &'a str, database: &'a str) -> [LimitScope<'a>; 4] {
    [(Some(user), Some(database)), (Some(user), None), (None, Some(database)), (None, None)]
}

/// Returns the usage of all pools.
pub fn pool_usage(context: &Context<'_>) -> PoolUsageReport {
    let servers = servers(context);
    let mut counts: BTreeMap<_, NodeUsage> = BTreeMap::new();
    let mut in_use: BTreeMap<_, u64> = BTreeMap::new();
    for server in &servers {
        let key = (server.row.database.to_string(), server.row.user.to_string(), server.node);
        let usage = counts.entry(key).or_default();
        let Some((worker, slot)) = server.session else {
            usage.idle += 1;
            continue;
        };
        match context.segment.sessions.get(worker, slot as usize).pin_cause {
            PinCause::None => usage.used += 1,
            _ => usage.pinned += 1,
        }
        for scope in limit_scopes(server.row.user.as_str(), server.row.database.as_str()) {
            *in_use.entry((server.node, scope)).or_default() += 1;
        }
    }
    let budget = Budget::from_config(context.config);
    let backends = context.config.backends();
    let mut listed = Vec::new();
    for ((database, user), pool) in pools(context) {
        if database == CONSOLE {
            continue;
        }
        // Limits apply to each node, so clients wait for a full primary even if the standbys are idle.
        let mut share: f64 = if pool.max_connection_wait >= LONG_WAIT { 1.0 } else { 0.0 };
        let mut nodes = Vec::new();
        for node in backends.iter().map(|backend| backend.id) {
            let limits = budget.limits(node, &user, &database, Duration::ZERO);
            for (scope, limit) in limit_scopes(&user, &database).into_iter().zip(limits) {
                if limit > 0 {
                    let count = in_use.get(&(node, scope)).copied().unwrap_or(0);
                    share = share.max(count as f64 / limit as f64);
                }
            }
            let own = counts.remove(&(database.clone(), user.clone(), node)).unwrap_or_default();
            // Without a limit, each client may have a connection.
            share = share.max((own.used + own.pinned) as f64 / capacity(context).max(1) as f64);
            nodes.push(NodeUsage { node, allowed: budget.lowest_limit(node, &user, &database), ..own });
        }
        listed.push(PoolUsage {
            nodes,
            mode: context.config.pool_mode_of(&database, &user).word(),
            clients: pool.clients(),
            queued: pool.queued_clients,
            waiting: pool.waiting_clients - pool.queued_clients,
            longest_wait_seconds: pool.max_server_wait as f64 / 1e6,
            utilization_percent: 100.0 * share.min(1.0),
            database,
            user,
        });
    }
    PoolUsageReport { pools: listed }
}
