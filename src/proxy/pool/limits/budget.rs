//! pgbalancer's own limits for server connections (`default_pool_size` and others), counted over all workers. Together they are
//! called the *budget*. Here, a *pool* means all connections of one user to one database on one node (a PostgreSQL server).
//!
//! A worker first publishes an entry for a new connection, its *row*, in shared memory, and then counts all rows. If two workers
//! open a connection at the same time, at least one worker sees both rows. So a limit is never exceeded, although no lock is taken.
//! If several instances of pgbalancer work together (they are then called *members*), each has a share of each limit.
//!
//! The statement of a killed client may keep running for a long time. Such *abandoned* connections may double the size of their pool,
//! so that they do not lock the other clients out. The other limits protect the server, and therefore count all connections.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::{Limit, Limits};
use crate::pool::connections::Connections;
use crate::pool::{CheckoutRequest, Key};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};
use state::config::{Budget, usage_keys};
use state::shm::{LimitShare, PoolRow, Segment};

/// Number of connections to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    /// With the same user and database, except for the abandoned connections that may exceed the pool.
    pool: u64,
    user: u64,
    database: u64,
    node: u64,
    /// Connections of all other watchdog members for the pool, the user, the database and the node.
    /// Each pair has their number, and the part of that number that exceeds the shares of those members.
    elsewhere: [[u64; 2]; 4],
    share: LimitShare,
}

impl Usage {
    /// Returns the limit that the counted connections exceed. `server`: number of connections that the server has
    /// for pgbalancer, if known; `waited`: waiting time of the client that needs the last connection.
    fn exceeded(
        self,
        budget: &Budget,
        node: NodeId,
        key: &Key,
        server: Option<u64>,
        waited: Duration,
    ) -> Option<Limit> {
        let is_over =
            |count: u64, limit: u64, elsewhere| limit > 0 && count > self.share.of(limit, elsewhere);
        let [in_pool, of_user, to_database, to_node] = self.elsewhere;
        let [pool, user, database, configured] = budget.limits(node, &key.user, &key.database, waited);
        if is_over(self.pool, pool, in_pool) {
            Some(Limit::Pool)
        } else if is_over(self.user, user, of_user) {
            Some(Limit::User)
        } else if is_over(self.database, database, to_database) {
            Some(Limit::DatabaseName)
        } else if is_over(self.node, configured, to_node) {
            Some(Limit::Server)
        } else if server.is_some_and(|free| self.node > free.max(1)) {
            // One connection is always allowed, so that the server itself can decide.
            Some(Limit::Server)
        } else {
            None
        }
    }

    /// Returns what the counts would be if `change` connections of the same user and database were added, or removed if negative.
    fn plus(self, change: i64) -> Usage {
        let [pool, user, database, node] =
            [self.pool, self.user, self.database, self.node].map(|count| count.saturating_add_signed(change));
        Usage { pool, user, database, node, ..self }
    }

    /// Counts the connections of all workers to the node, by their rows in shared memory.
    fn count(segment: &Segment, budget: &Budget, node: NodeId, key: &Key) -> Usage {
        Usage::of_rows(&segment.connections.distinct_rows(node), segment, budget, node, key)
    }

    /// Like `count`, without the connections that are being opened.
    fn count_open(segment: &Segment, budget: &Budget, node: NodeId, key: &Key) -> Usage {
        Usage::of_rows(&segment.connections.open_rows(node), segment, budget, node, key)
    }

    fn of_rows(rows: &[PoolRow], segment: &Segment, budget: &Budget, node: NodeId, key: &Key) -> Usage {
        let wanted = PoolRow {
            user: key.user.as_str().into(),
            database: key.database.as_str().into(),
            ..PoolRow::default()
        };
        let mut usage = Usage::default();
        let mut abandoned = 0;
        for row in rows {
            let user = row.user == wanted.user;
            let database = row.database == wanted.database;
            usage.node += 1;
            if row.is_exempt {
                continue;
            }
            usage.user += u64::from(user);
            usage.database += u64::from(database);
            usage.pool += u64::from(user && database);
            abandoned += u64::from(user && database && row.is_abandoned());
        }
        usage.share = segment.peers.limit_share();
        if abandoned > 0 {
            usage.pool -= abandoned.min(budget.max_abandoned(usage.share, &key.user, &key.database));
        }
        if let Some((_, name)) =
            budget.node_names.iter().find(|(id, _)| *id == node && usage.share.members > 1)
        {
            usage.elsewhere = usage_keys(name, &wanted)
                .map(|key| [key, !key].map(|key| segment.peers.usage_elsewhere(key)));
        }
        usage
    }
}

impl Limits {
    /// Publishes the newest connection, and returns the limit that it exceeds.
    ///
    /// With `is_brief`, the connection only logs in, so it may exceed the size of its pool and use the *reserve*, the few
    /// connections that are otherwise left free under the server's limits (`reserve.rs`). An *exempt* request, such as that for
    /// LISTEN, is subject only to the limits of the node. No limit applies to sessions that cannot queue for a connection
    /// (`has_queue`).
    pub(super) fn exceeded_budget(
        &self,
        table: &mut Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        is_brief: bool,
    ) -> Option<Limit> {
        let segment = table.shm.segment()?;
        if !table.settings.has_queue(key) {
            return None;
        }
        table.publish();
        let budget = &table.settings.budget;
        let usage = Usage::count(&segment, budget, node, key);

        // The measured capacity of the server is ignored once a connection was closed to make room, and the login is
        // simply tried. Otherwise one connection after the other would be closed while direct clients take the freed
        // places.
        let server = match segment.nodes.get(node).probe.connections {
            Some(capacity) if !segment.pool_board.has_room(node, 0) => Some(capacity),
            _ => None,
        };
        let (usage, server) = if request.is_exempt {
            (Usage { pool: 0, user: 0, database: 0, ..usage }, server)
        } else if is_brief {
            (Usage { pool: 0, ..usage }, server)
        } else {
            (usage, budget.without_reserve(server))
        };
        if let Some(limit) = usage.exceeded(budget, node, key, server, request.waited) {
            return Some(limit);
        }
        if !is_brief && table.count_to(node) > table.descriptors_per_node {
            return Some(Limit::Server);
        }

        // An ordinary connection must also leave the reserve under the `CONNECTION LIMIT` of its role and database.
        if is_brief || request.is_exempt {
            return None;
        }
        let limit = self.limit_with_reserve(table, node, key, 0)?;
        if self.may_read_limits_again(table, node, key) { None } else { Some(limit) }
    }

    /// Returns the limit that one more connection would exceed, for a session that has waited this long.
    fn next_limit(&self, table: &Connections, node: NodeId, key: &Key, waited: Duration) -> Option<Limit> {
        let segment = table.shm.segment()?;
        let budget = &table.settings.budget;
        let server = budget.without_reserve(segment.nodes.get(node).probe.connections);
        Usage::count(&segment, budget, node, key)
            .plus(1)
            .exceeded(budget, node, key, server, waited)
            .or_else(|| self.limit_with_reserve(table, node, key, 1))
    }

    /// True if no limit has recently been hit, and a count shows that the budget allows one more connection.
    pub(in crate::pool) fn has_room(&self, table: &Connections, node: NodeId, key: &Key) -> bool {
        !self.is_at_limit(node, key)
            && table.shm.segment().is_some()
            && self.next_limit(table, node, key, Duration::ZERO).is_none()
    }

    /// True if the budget allows one more connection, or if some worker has an idle one that could be closed to make room.
    pub(crate) fn has_place_for_login(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        waited: Duration,
    ) -> bool {
        let Some(segment) = table.shm.segment() else { return false };
        let Some(limit) = self.next_limit(table, node, key, waited) else { return true };
        let filter = limit.idle_filter(node, key);
        let is_idle = |row: &PoolRow| row.backend_pid != 0 && row.session_plus_1 == 0 && !row.is_exempt;
        segment.connections.distinct_rows(node).iter().any(|row| is_idle(row) && filter.matches_row(row))
    }

    /// True if the server has refused a connection with this key because of a limit, or if pgbalancer uses all the connections that
    /// the server had left for it at the last replication check.
    pub(crate) fn is_server_full(&self, table: &Connections, node: NodeId, key: &Key) -> bool {
        let Some(segment) = table.shm.segment() else { return false };
        let is_used_up = |free: u64| segment.connections.distinct_rows(node).len() as u64 >= free.max(1);
        self.server_limit(node, key).is_some()
            || segment.nodes.get(node).probe.connections.is_some_and(is_used_up)
    }

    /// If the pool of this key is below `min_pool_size`, and all limits allow one more connection, returns how many connections the
    /// pool has now.
    pub(in crate::pool) fn size_below_minimum(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
    ) -> Option<u64> {
        let segment = table.shm.segment()?;
        let budget = &table.settings.budget;
        let size = Usage::count(&segment, budget, node, key).pool;
        let may_grow = size < budget.sizes(&key.user, &key.database).min
            && self.next_limit(table, node, key, Duration::ZERO).is_none()
            && self.server_limit(node, key).is_none()
            && table.has_free_row(node);
        may_grow.then_some(size)
    }

    /// Gives up connections if this instance's share of the limits has changed, for example because another member has started.
    pub(crate) fn follow_limit_share(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        share: LimitShare,
    ) {
        if std::mem::replace(&mut self.share, share) != share {
            apply_lower_limits(table, wire);
        }
    }
}

/// True if closing a connection with this key would take its pool below `min_pool_size`.
pub(super) fn is_needed_for_minimum(table: &mut Connections, node: NodeId, key: &Key) -> bool {
    let min_size = table.settings.budget.sizes(&key.user, &key.database).min;
    let Some(segment) = table.shm.segment() else { return false };
    if min_size == 0 || !table.settings.has_queue(key) {
        return false;
    }
    table.publish();
    Usage::count_open(&segment, &table.settings.budget, node, key).pool <= min_size
}

/// True if the open connections with this key exceed the budget, which happens after a limit has been lowered.
pub(in crate::pool) fn is_above_budget(table: &mut Connections, node: NodeId, key: &Key) -> bool {
    let Some(segment) = table.shm.segment() else { return false };
    table.publish();
    let budget = &table.settings.budget;
    Usage::count_open(&segment, budget, node, key).exceeded(budget, node, key, None, Duration::MAX).is_some()
}

/// Closes the idle connections that exceed the budget. If that is not enough, connections in use are closed at their release.
pub(in crate::pool) fn apply_lower_limits(table: &mut Connections, wire: &mut dyn Transport) {
    let Some(segment) = table.shm.segment() else { return };
    let mut pools: BTreeMap<_, Vec<PoolSlot>> = BTreeMap::new();
    for (slot, it) in table.slots().filter(|(_, it)| !it.usage.is_exempt && table.settings.has_queue(&it.key))
    {
        // `false` sorts first, so idle connections are closed before any connection in use is marked.
        pools.entry((!it.is_idle(), it.node, Rc::clone(&it.key))).or_default().push(slot);
    }
    for ((is_in_use, node, key), slots) in pools {
        table.publish();
        // The connections of other members are ignored, because each member closes its own surplus.
        let mut usage = Usage {
            elsewhere: Default::default(),
            ..Usage::count(&segment, &table.settings.budget, node, &key)
        };
        for slot in slots {
            if usage.exceeded(&table.settings.budget, node, &key, None, Duration::MAX).is_none() {
                break;
            }
            if is_in_use && !table.settings.shares(&key) {
                // In session pooling, `is_above_budget` is checked again at the end of each session.
                break;
            } else if is_in_use {
                // All connections in use are marked, because it is unknown which will be released first.
                table.set_outdated(slot, true);
            } else {
                table.close(wire, slot);
                usage = usage.plus(-1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::config::{PoolSizes, limits_by_name};

    #[test]
    fn each_limit_applies_to_its_connections() {
        let key = Key::new("u", "d");
        let usage = Usage { pool: 3, user: 4, database: 5, node: 6, ..Usage::default() };
        let seconds = Duration::from_secs;
        let exceeded = |budget: &Budget, server, waited| usage.exceeded(budget, 1, &key, server, waited);
        let none = Budget::default();
        assert_eq!(exceeded(&none, None, seconds(0)), None);
        assert_eq!(exceeded(&none, Some(6), seconds(0)), None);
        assert_eq!(exceeded(&none, Some(5), seconds(0)), Some(Limit::Server));
        let pool = Budget {
            other_sizes: PoolSizes { max: 2, reserve: 1, ..PoolSizes::default() },
            reserve_timeout: seconds(5),
            ..Budget::default()
        };
        assert_eq!(exceeded(&pool, None, seconds(4)), Some(Limit::Pool));
        assert_eq!(exceeded(&pool, None, seconds(5)), None);
        let lists = Budget {
            user: 3,
            users: limits_by_name("x:1,u:4"),
            database: 9,
            databases: limits_by_name("d:4"),
            ..none
        };
        assert_eq!(exceeded(&lists, None, seconds(0)), Some(Limit::DatabaseName));
        let nodes = |limit| Budget { nodes: vec![(0, 1), (1, limit)], ..Budget::default() };
        assert_eq!(exceeded(&nodes(5), None, seconds(0)), Some(Limit::Server));
        assert_eq!(exceeded(&nodes(6), None, seconds(0)), None);
    }

    #[test]
    fn first_connection_is_always_allowed() {
        let key = Key::new("u", "d");
        let usage = Usage { pool: 1, user: 1, database: 1, node: 1, ..Usage::default() };
        assert_eq!(usage.exceeded(&Budget::default(), 0, &key, Some(0), Duration::ZERO), None);
    }
}
