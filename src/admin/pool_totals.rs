//! Sums up the report on the usage of the pools.

use std::collections::BTreeMap;
use std::time::Duration;

use super::pgbouncer::{PoolUsage, limit_scopes, pool_usage};
use super::{Context, connection_slots};
use base::report::report;
use base::sys::clock;
use base::types::NodeId;
use state::config::Budget;

report! {
    /// Usage of the connection pools.
    #[derive(Debug, Clone, PartialEq)]
    pub struct PoolTotals {
        /// Maximum number of connections to all nodes that the limits allow the present pools.
        total_capacity: u64,
        /// Connections used by a client.
        active_connections: u64,
        /// Idle connections.
        idle_connections: u64,
        /// That of the fullest pool in `/api/v1/pools/usage`. At 100, further clients of that pool wait.
        utilization_percent: f64,
        /// Clients with a statement that no server has received yet, without those in the queues of rules.
        waiting_clients: u64,
        /// Their longest current wait.
        longest_wait_seconds: f64,
        /// `num_init_children`.
        num_init_children: i64,
        /// `max_pool`.
        max_pool: i64,
        /// `sessions_per_child`.
        sessions_per_child: i64,
        /// Workers that have used over 80 % of a processor for ten seconds in the last hour.
        saturated_workers: u64,
    }
}

/// Returns the totals of all pools.
pub fn pool_totals(context: &Context<'_>) -> PoolTotals {
    let pools = pool_usage(context).pools;
    let of_nodes = pools.iter().flat_map(|pool| &pool.nodes);
    let active_connections: u64 = of_nodes.clone().map(|usage| usage.used + usage.pinned).sum();
    let idle_connections: u64 = of_nodes.map(|usage| usage.idle).sum();
    let hour_ago = clock::unix_seconds().saturating_sub(3600);
    PoolTotals {
        // A reserve, or a limit that was just lowered, lets the pools have more connections.
        total_capacity: total_capacity(context, &pools).max(active_connections + idle_connections),
        active_connections,
        idle_connections,
        // An average would hide a full pool among idle ones.
        utilization_percent: pools.iter().map(|pool| pool.utilization_percent).fold(0.0, f64::max),
        waiting_clients: pools.iter().map(|pool| pool.waiting).sum(),
        longest_wait_seconds: pools.iter().map(|pool| pool.longest_wait_seconds).fold(0.0, f64::max),
        num_init_children: context.config.num_init_children,
        max_pool: context.config.max_pool,
        sessions_per_child: context.config.sessions_per_child,
        saturated_workers: context.segment.workers.saturated_after(hour_ago) as u64,
    }
}

fn total_capacity(context: &Context<'_>, pools: &[PoolUsage]) -> u64 {
    let mut names: Vec<_> = pools.iter().map(|pool| (pool.user.as_str(), pool.database.as_str())).collect();
    if names.is_empty() {
        // Before the first client, we count one pool with the default limits, because dashboards divide by the capacity.
        names.push(("", ""));
    }
    let budget = Budget::from_config(context.config);
    let backends = context.config.backends();
    let allowed = backends.iter().map(|backend| allowed_connections(&budget, backend.id, &names));
    allowed.fold(0, u64::saturating_add).min(connection_slots(context))
}

/// Returns how many connections to a node the pools with these users and databases may have together; `u64::MAX` without a limit.
///
/// Each kind of limit gives a bound, in which a limit that several pools share counts once.
fn allowed_connections(budget: &Budget, node: NodeId, names: &[(&str, &str)]) -> u64 {
    let mut kinds = [const { BTreeMap::new() }; 4];
    for (user, database) in names {
        let limits = budget.limits(node, user, database, Duration::ZERO);
        for ((kind, scope), limit) in kinds.iter_mut().zip(limit_scopes(user, database)).zip(limits) {
            kind.insert(scope, if limit == 0 { u64::MAX } else { limit });
        }
    }
    let bounds = kinds.into_iter().map(|kind| kind.into_values().fold(0, u64::saturating_add));
    bounds.fold(u64::MAX, u64::min)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::config;

    #[test]
    fn shared_limit_counts_once() {
        let names = [("ann", "shop"), ("bob", "shop"), ("ann", "blog")];
        for (lines, expected) in [
            ("", u64::MAX),
            ("default_pool_size = 10", 30),
            ("default_pool_size = 10\nmax_db_connections = 12", 24),
            ("default_pool_size = 10\nbackend_max_connections0 = 7", 7),
        ] {
            assert_eq!(
                allowed_connections(&Budget::from_config(&config(lines)), 0, &names),
                expected,
                "{lines}"
            );
        }
    }
}
