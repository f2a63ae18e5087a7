//! The configured limits for server connections (`default_pool_size` and others). `proxy/pool/limits/budget.rs` enforces them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Config, OTHER_DATABASES, PerNode, PoolMode, UserPool, limits_by_name};
use crate::shm::{LimitShare, PoolRow, Segment, UsageKey, usage_key};
use base::types::NodeId;

/// The configured limits. Each applies to every node separately; 0 means no limit.
#[derive(Clone, Debug, Default)]
pub struct Budget {
    /// Sizes for the names that `named_sizes` lacks.
    pub other_sizes: PoolSizes,
    /// Sizes by the name that clients use for a database.
    pub named_sizes: BTreeMap<String, PoolSizes>,
    /// Values of single users, which override those of the databases.
    pub user_pools: BTreeMap<String, UserPool>,
    pub reserve_timeout: Duration,
    pub user: u64,
    /// Limits of single users.
    pub users: BTreeMap<String, u64>,
    pub database: u64,
    /// Limits of single databases.
    pub databases: BTreeMap<String, u64>,
    /// Connections to each node.
    pub nodes: Vec<(NodeId, u64)>,
    /// Connections of a server that stay free for checks, `auth_query`, the logins of new clients, and direct clients.
    pub own_reserve: u64,
    /// Names of the nodes on all members.
    pub node_names: Vec<(NodeId, String)>,
}

/// Numbers of connections of a user to a database.
#[derive(Clone, Copy, Debug, Default)]
pub struct PoolSizes {
    /// Maximum; 0 means no limit.
    pub max: u64,
    /// Number of connections that are kept when they are idle, and opened again if they are lost.
    pub min: u64,
    /// Number of connections beyond `max` that are allowed if a client has waited for `reserve_timeout`.
    pub reserve: u64,
    /// The sizes are for `pool_mode = session`.
    pub is_per_session: bool,
}

impl PoolSizes {
    fn for_user(self, own: &UserPool) -> PoolSizes {
        PoolSizes {
            max: own.size.unwrap_or(self.max),
            min: self.min,
            reserve: own.reserve.unwrap_or(self.reserve),
            is_per_session: own.mode.map_or(self.is_per_session, |mode| mode == PoolMode::Session),
        }
    }
}

/// Returns the keys under which members count a connection: for its pool, user, database and node. A surplus has the inverted key.
pub fn usage_keys(node: &str, row: &PoolRow) -> [UsageKey; 4] {
    let user = Some(row.user.as_str());
    let database = Some(row.database.as_str());
    [(user, database), (user, None), (None, database), (None, None)].map(|names| usage_key((node, names)))
}

impl Budget {
    /// Reads the limits from a configuration.
    pub fn from_config(config: &Config) -> Budget {
        let size = |limit: i64| limit.unsigned_abs();
        let sizes = |row: Option<usize>| {
            let of = |own: &PerNode<i64>, common| size(*row.and_then(|row| own.own(row)).unwrap_or(&common));
            let mode = row.and_then(|row| config.database_pool_mode.own(row)).unwrap_or(&config.pool_mode);
            PoolSizes {
                max: of(&config.database_pool_size, config.default_pool_size),
                min: of(&config.database_min_pool_size, config.min_pool_size),
                reserve: of(&config.database_reserve_pool_size, config.reserve_pool_size),
                // Replicated sessions need all nodes at once, and would wait for each other.
                is_per_session: *mode == PoolMode::Session && !config.backend_clustering_mode.replicates(),
            }
        };
        let mut user_pools = config.user_pools();
        if config.backend_clustering_mode.replicates() {
            user_pools.clear();
        }
        let rows = config.database_name.own_values();
        Budget {
            other_sizes: sizes(config.find_database(OTHER_DATABASES)),
            named_sizes: rows.map(|(row, name)| (name.clone(), sizes(Some(row)))).collect(),
            user_pools,
            reserve_timeout: config.reserve_pool_timeout,
            user: size(config.max_user_connections),
            users: limits_by_name(&config.max_user_connections_list),
            database: size(config.max_db_connections),
            databases: limits_by_name(&config.max_db_connections_list),
            nodes: config
                .backends()
                .iter()
                .map(|backend| (backend.id, size(*config.backend_max_connections.get(backend.id))))
                .collect(),
            node_names: config.shared_node_names(),
            own_reserve: 2 + if config.auth_query.is_empty() {
                0
            } else {
                size(config.num_init_children + config.further_auth_users().len() as i64)
            },
        }
    }

    /// Returns the sizes of a pool.
    pub fn sizes(&self, user: &str, database: &str) -> PoolSizes {
        let sizes = self.database_sizes(database);
        self.user_pools.get(user).map_or(sizes, |own| sizes.for_user(own))
    }

    /// Returns the sizes of all possible pools.
    pub fn all_sizes(&self) -> impl Iterator<Item = PoolSizes> {
        let databases = self.named_sizes.values().chain([&self.other_sizes]);
        databases.flat_map(|sizes| self.user_pools.values().map(|own| sizes.for_user(own)).chain([*sizes]))
    }

    /// Returns the sizes for the name that clients use for a database.
    pub fn database_sizes(&self, database: &str) -> PoolSizes {
        *self.named_sizes.get(database).unwrap_or(&self.other_sizes)
    }

    /// True if any pool has a maximum size.
    pub fn has_sizes(&self) -> bool {
        self.all_sizes().any(|sizes| sizes.max > 0)
    }

    /// True if any database has a minimum size.
    pub fn has_minimum(&self) -> bool {
        self.named_sizes.values().chain([&self.other_sizes]).any(|sizes| sizes.min > 0)
    }

    /// Returns how many of the connections under a limit of a server are for statements. The reserve is at most a tenth,
    /// rounded up, and fewer than ten connections have none.
    pub fn without_reserve(&self, server: Option<u64>) -> Option<u64> {
        server.map(|free| free - self.own_reserve.min(if free < 10 { 0 } else { free.div_ceil(10) }))
    }

    /// Returns the limits for the pool, the user, the database and the node.
    pub fn limits(&self, node: NodeId, user: &str, database: &str, waited: Duration) -> [u64; 4] {
        let sizes = self.sizes(user, database);
        let reserve = if waited >= self.reserve_timeout { sizes.reserve } else { 0 };
        [
            if sizes.max > 0 { sizes.max.saturating_add(reserve) } else { 0 },
            self.users.get(user).copied().unwrap_or(self.user),
            self.databases.get(database).copied().unwrap_or(self.database),
            self.nodes.iter().find(|(id, _)| *id == node).map_or(0, |(_, limit)| *limit),
        ]
    }

    /// Returns the lowest limit for the connections of a pool to a node, for a client that has not waited.
    pub fn lowest_limit(&self, node: NodeId, user: &str, database: &str) -> Option<u64> {
        self.limits(node, user, database, Duration::ZERO).into_iter().filter(|limit| *limit > 0).min()
    }

    /// Returns the number of abandoned connections to a node that do not count towards the size of their pool.
    pub fn max_abandoned(&self, share: LimitShare, user: &str, database: &str) -> u64 {
        share.of(self.sizes(user, database).max, [0; 2])
    }

    /// Counts the connections of this instance for the other members: all, and those under each limit.
    pub fn count_for_members(&self, segment: &Segment) -> (u64, BTreeMap<UsageKey, u32>) {
        let share = segment.peers.limit_share();
        let mut total = 0;
        let mut counts = BTreeMap::<_, u32>::new();
        let mut abandoned = BTreeMap::<UsageKey, u64>::new();
        for (node, name) in &self.node_names {
            for row in &segment.connections.distinct_rows(*node) {
                total += 1;
                let limits = self.limits(*node, row.user.as_str(), row.database.as_str(), Duration::MAX);
                let keys @ [pool_key, ..] = usage_keys(name, row);
                // An exempt connection counts only for its node, and an abandoned one may not count for its pool.
                let skipped = if row.is_exempt {
                    3
                } else if row.is_abandoned() {
                    let count = abandoned.entry(pool_key).or_default();
                    *count += 1;
                    usize::from(*count <= self.max_abandoned(share, row.user.as_str(), row.database.as_str()))
                } else {
                    0
                };
                let all = keys.into_iter().zip(limits).skip(skipped);
                for (key, limit) in all.filter(|(_, limit)| *limit > 0) {
                    let count = counts.entry(key).or_default();
                    *count += 1;
                    if u64::from(*count) > share.of(limit, [0; 2]) {
                        *counts.entry(!key).or_default() += 1;
                    }
                }
            }
        }
        (total, counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn moving_connection_counts_once_for_other_members() {
        let sizes = Sizes { workers: 2, pools_per_worker: 1, nodes: 1, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        let row = PoolRow { user: "ann".into(), backend_pid: 70, ..PoolRow::default() };
        (0..2).for_each(|worker| segment.connections.set(worker, 0, 0, &row));
        let budget = Budget { user: 1, node_names: vec![(0, "db".into())], ..Budget::default() };

        let [_, user_key, ..] = usage_keys("db", &row);
        assert_eq!(budget.count_for_members(&segment), (1, BTreeMap::from([(user_key, 1)])));
    }
}
