//! Keeps a few connections free under each connection limit of a server: `max_connections`, and the `CONNECTION LIMIT` of a role or
//! a database. These connections are the *reserve*. pgbalancer needs them for the logins of new clients, and tools such as a
//! schema migration need them to connect directly. The connections that the checks keep are no part of the reserve.
//!
//! The replication check, which polls each server in the background, measures how many connections the server has left. The limits
//! of a role and a database are read at each login, and each worker remembers those that its own logins have found.
//!
//! The pool can still end up in the reserve: a worker may open connections before it knows a limit, and other clients of the
//! server may connect after the pool has grown. So each worker gives back the surplus once a second.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::reached::PROBE_INTERVAL;
use super::{Limit, Limits};
use crate::pool::connections::Connections;
use crate::pool::passwords::{must_stay_idle, outdate_unless_last};
use crate::pool::{Key, Phase, ServerConn};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use state::shm::PoolRow;

/// Idle time after which a connection is closed to leave room for the other clients of a server.
const UNUSED: Duration = Duration::from_secs(2);

/// Seconds after which a worker forgets limits that no login has confirmed.
const MEMORY_SECONDS: u64 = 600;

/// The `CONNECTION LIMIT` of a role and of a database, as far as they exist and apply to the role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::pool) struct ConnectionLimits {
    pub(in crate::pool) role: Option<u64>,
    pub(in crate::pool) database: Option<u64>,
}

/// The limits that logins have found, and the Unix time of the last such login. The key is the result of [`limits_id`].
pub(super) type KnownLimits = BTreeMap<(NodeId, u64, u64), (ConnectionLimits, u64)>;

/// Identifies a role and a database on a node. The server knows nothing of pgbalancer's names for databases, so this file always
/// identifies a database by [`Key::database_id`], except where it counts the connections of a pool.
fn limits_id(node: NodeId, key: &Key) -> (NodeId, u64, u64) {
    (node, Limit::User.scope(key), key.database_id())
}

impl Limits {
    /// Records the limits that a login with this key has found.
    pub(in crate::pool) fn note_connection_limits(
        &mut self,
        node: NodeId,
        key: &Key,
        limits: ConnectionLimits,
        unix_now: u64,
    ) {
        if limits == ConnectionLimits::default() {
            self.known.remove(&limits_id(node, key));
        } else {
            self.known.insert(limits_id(node, key), (limits, unix_now));
        }
    }

    /// Returns the limit of the role or the database whose reserve would be in use if the node had the connections in `rows`, and
    /// `further` new ones with the user and database of `key`. `rows` are the entries that all workers publish for their
    /// connections. Connections that are exempt from pgbalancer's own limits, such as those for LISTEN, count here, because the
    /// server counts them. So do those of the checks, which have the role and the database of the clients after a start from a URL.
    fn used_reserve(
        &self,
        table: &Connections,
        rows: &[PoolRow],
        node: NodeId,
        key: &Key,
        further: u64,
    ) -> Option<Limit> {
        let segment = table.shm.segment()?;
        let (limits, _) = self.known.get(&limits_id(node, key))?;
        let address = table.settings.node_addresses.iter().find(|address| address.node == node)?;
        let is_over = |limit: Option<u64>, pooled: usize, checks: usize| {
            // A limit that is too low for a reserve is left to the server.
            let usable = table.settings.budget.without_reserve(limit).filter(|usable| Some(*usable) != limit);
            usable.is_some_and(|usable| {
                let share = segment.peers.limit_share().of(usable, [0; 2]);
                // With many members, the checks alone could fill a share.
                pooled as u64 + further > share.saturating_sub(checks as u64).max(1)
            })
        };
        let own =
            PoolRow { user: key.user.as_str().into(), database_id: key.database_id(), ..PoolRow::default() };
        let pooled = rows.iter().filter(|row| row.user == own.user).count();
        let checks = address.check_logins.iter().filter(|(user, _)| *user == key.user).count();
        if is_over(limits.role, pooled, checks) {
            return Some(Limit::User);
        }
        let pooled = rows.iter().filter(|row| row.database_id == own.database_id).count();
        let checks = address.check_logins.iter().filter(|(_, database)| database == key.dbname()).count();
        is_over(limits.database, pooled, checks).then_some(Limit::Database)
    }

    /// Like `used_reserve`, for the connections that all workers have published.
    pub(super) fn limit_with_reserve(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        further: u64,
    ) -> Option<Limit> {
        let segment = table.shm.segment()?;
        // Most roles and databases have no limit, and then the rows need not be read.
        self.known.get(&limits_id(node, key))?;
        self.used_reserve(table, &segment.connections.distinct_rows(node), node, key, further)
    }

    /// True if this login may use the reserve, so that it reads the limits again. Otherwise a full pool would never notice that an
    /// operator has raised its limit. Only one login of all workers gets this permission in each `PROBE_INTERVAL`.
    pub(super) fn may_read_limits_again(&self, table: &Connections, node: NodeId, key: &Key) -> bool {
        let Some(segment) = table.shm.segment() else { return false };
        let Some((_, read_at)) = self.known.get(&limits_id(node, key)) else { return false };
        read_at + PROBE_INTERVAL.as_secs() <= table.unix_now
            && segment.pool_board.take_probe(node, clock::monotonic_micros(), clock::micros(PROBE_INTERVAL))
    }

    /// Closes this worker's connections that occupy a reserve. Called once a second.
    pub(crate) fn restore_reserves(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        now: Instant,
    ) {
        self.known.retain(|_, (_, read_at)| table.unix_now < *read_at + MEMORY_SECONDS);
        let Some(segment) = table.shm.segment() else { return };

        // Only unused connections are closed for the reserve of `max_connections`, but any for that of a role or a database.
        let mut by_node: BTreeMap<NodeId, Vec<PoolSlot>> = BTreeMap::new();
        for (slot, it) in
            table.slots().filter(|(_, it)| !it.usage.is_exempt && table.settings.has_queue(&it.key))
        {
            if is_unused(it, now) || self.known.contains_key(&limits_id(it.node, &it.key)) {
                by_node.entry(it.node).or_default().push(slot);
            }
        }
        for (node, mut slots) in by_node {
            table.publish();
            // `false` sorts first, so a connection in use is only touched if the idle ones were not enough.
            slots.sort_by_key(|slot| table.peek(*slot).map(|it| (!it.is_idle(), it.usage.idle_since)));
            let mut rows = segment.connections.open_rows(node);
            for slot in slots {
                let Some(connection) = table.peek(slot).filter(|it| self.is_surplus(table, &rows, it, now))
                else {
                    continue;
                };
                if connection.is_idle() {
                    table.close(wire, slot);
                    table.publish();
                    rows = segment.connections.open_rows(node);
                    continue;
                }
                // A connection in use is closed at its release. It still counts until then, so marking more than one at a time
                // would close too many.
                let key = Rc::clone(&connection.key);
                if !table.iter().any(|it| it.node == node && it.key == key && it.attempt.is_outdated) {
                    outdate_unless_last(table, slot, now);
                }
            }
        }
    }

    /// True if the connection occupies a reserve, and its pool can do without it. `rows` are all open connections to its node.
    fn is_surplus(
        &self,
        table: &Connections,
        rows: &[PoolRow],
        connection: &ServerConn,
        now: Instant,
    ) -> bool {
        let Some(segment) = table.shm.segment() else { return false };
        let ServerConn { node, key, .. } = connection;
        let budget = &table.settings.budget;
        let probe = segment.nodes.get(*node).probe;
        // pgbalancer never gives back so many that it has less than half of the server's connections. Otherwise an application that
        // leaks direct connections would take them all.
        let kept =
            budget.without_reserve(probe.connections).map(|usable| usable.max(probe.connection_limit / 2));
        let fills_server = is_unused(connection, now) && kept.is_some_and(|kept| rows.len() as u64 > kept);
        let can_end = connection.is_idle()
            || (matches!(connection.phase, Phase::CheckedOut) && table.settings.shares(key));
        // On a full server, a pool that has closed its last connection may not get another one. Pools go by the name that clients
        // use for the database, as `min_pool_size` does.
        let is_in_pool = |row: &&PoolRow| {
            !row.is_exempt && row.user.as_str() == key.user && row.database.as_str() == key.database
        };
        can_end
            && (fills_server || self.used_reserve(table, rows, *node, key, 0).is_some())
            && rows.iter().filter(is_in_pool).count() as u64
                > budget.sizes(&key.user, &key.database).min.max(1)
            && !must_stay_idle(table, connection, now)
    }
}

fn is_unused(connection: &ServerConn, now: Instant) -> bool {
    connection.is_idle() && connection.usage.idle_since + UNUSED <= now
}
