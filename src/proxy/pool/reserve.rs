//! Keeps a few connections free under each connection limit of a server: `max_connections`, and the `CONNECTION LIMIT` of a role
//! or a database. pgbalancer needs them for checks and logins, and a migration needs them to connect directly.
//!
//! The replication check measures how many connections the server has left. The limits of a role and a database are read at each
//! login, and each worker remembers those that its own logins have found.
//!
//! The pool can still end up in the reserve: a worker may open connections before it knows a limit, and other clients of the
//! server may connect after the pool has grown. So each worker gives back the surplus once a second.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::server_limits::{Limit, PROBE_INTERVAL};
use super::{Key, Phase, Pool, ServerConn};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use state::shm::{PoolRow, Segment};

/// Idle time after which a connection gives way to the other clients of a server.
const UNUSED: Duration = Duration::from_secs(2);

/// Seconds after which a worker forgets limits that no login has confirmed.
const MEMORY_SECONDS: u64 = 600;

/// The `CONNECTION LIMIT` of a role and of a database, as far as they exist and apply to the role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ConnectionLimits {
    pub(super) role: Option<u64>,
    pub(super) database: Option<u64>,
}

/// The limits that logins have found, and the Unix time of the last such login, by node, user and database.
#[derive(Default)]
pub(super) struct KnownLimits(BTreeMap<(NodeId, u64, u64), (ConnectionLimits, u64)>);

impl KnownLimits {
    /// Records what a login has found.
    pub(super) fn note(&mut self, node: NodeId, key: &Key, limits: ConnectionLimits, unix_now: u64) {
        if limits == ConnectionLimits::default() {
            self.0.remove(&Self::id(node, key));
        } else {
            self.0.insert(Self::id(node, key), (limits, unix_now));
        }
    }

    fn get(&self, node: NodeId, key: &Key) -> Option<(ConnectionLimits, u64)> {
        self.0.get(&Self::id(node, key)).copied()
    }

    fn id(node: NodeId, key: &Key) -> (NodeId, u64, u64) {
        (node, Limit::User.scope(key), Limit::Database.scope(key))
    }
}

impl Pool {
    /// Returns the limit of the role or the database whose reserve is in use, if the node has `further` connections with this key
    /// besides `rows`. The server counts listening connections, too.
    fn used_reserve(&self, rows: &[PoolRow], node: NodeId, key: &Key, further: u64) -> Option<Limit> {
        let (segment, _) = self.shared_rows?;
        let (limits, _) = self.known_limits.get(node, key)?;
        let is_over = |limit: Option<u64>, counts: &dyn Fn(&&PoolRow) -> bool| {
            // A limit that is too low for a reserve is left to the server.
            let usable = self.settings.budget.without_reserve(limit).filter(|usable| Some(*usable) != limit);
            usable.is_some_and(|usable| {
                rows.iter().filter(counts).count() as u64 + further
                    > segment.peers.limit_share().of(usable, [0; 2])
            })
        };
        let own =
            PoolRow { user: key.user.as_str().into(), database_id: key.database_id(), ..PoolRow::default() };
        if is_over(limits.role, &|row| row.user == own.user) {
            Some(Limit::User)
        } else {
            is_over(limits.database, &|row| row.database_id == own.database_id).then_some(Limit::Database)
        }
    }

    /// Returns the limit of the role or the database whose reserve the published connections and `further` new ones would use.
    pub(super) fn limit_with_reserve(&self, node: NodeId, key: &Key, further: u64) -> Option<Limit> {
        let (segment, _) = self.shared_rows?;
        self.known_limits.get(node, key)?;
        self.used_reserve(&segment.connections.distinct_rows(node), node, key, further)
    }

    /// True if one login may use the reserve to read the limits again. Otherwise a full pool would never notice that an operator
    /// has raised its limit.
    pub(super) fn may_read_limits_again(&self, segment: &Segment, node: NodeId, key: &Key) -> bool {
        let is_old = |(_, read_at)| read_at + PROBE_INTERVAL.as_secs() <= self.unix_now;
        self.known_limits.get(node, key).is_some_and(is_old)
            && segment.pool_board.take_probe(node, clock::monotonic_micros(), clock::micros(PROBE_INTERVAL))
    }

    /// Gives back the connections that occupy a reserve. Called once a second.
    pub(crate) fn restore_reserves(&mut self, wire: &mut dyn Transport, now: Instant) {
        let unix_now = self.unix_now;
        self.known_limits.0.retain(|_, (_, read_at)| unix_now < *read_at + MEMORY_SECONDS);
        let Some((segment, worker)) = self.shared_rows else { return };

        let mut by_node: BTreeMap<NodeId, Vec<PoolSlot>> = BTreeMap::new();
        for (slot, it) in
            self.slots().filter(|(_, it)| !it.usage.is_exempt && self.settings.has_queue(&it.key))
        {
            if is_unused(it, now) || self.known_limits.get(it.node, &it.key).is_some() {
                by_node.entry(it.node).or_default().push(slot);
            }
        }
        for (node, mut slots) in by_node {
            self.publish_rows(&segment, worker);
            // `false` sorts first, so a connection in use is only touched if the idle ones were not enough.
            slots.sort_by_key(|slot| self.peek(*slot).map(|it| (!is_idle(it), it.usage.idle_since)));
            let mut rows = segment.connections.distinct_rows(node);
            for slot in slots {
                let Some(connection) = self.peek(slot).filter(|it| self.is_surplus(&segment, &rows, it, now))
                else {
                    continue;
                };
                if is_idle(connection) {
                    self.close_connection(wire, slot);
                    self.publish_rows(&segment, worker);
                    rows = segment.connections.distinct_rows(node);
                    continue;
                }
                // A busy connection ends at its release. One at a time is enough, since it counts until then.
                let key = Rc::clone(&connection.key);
                if !self.slots().any(|(_, it)| it.node == node && it.key == key && it.attempt.is_outdated) {
                    self.outdate_unless_last(slot, now);
                }
            }
        }
    }

    /// True if the connection occupies a reserve, and its pool can do without it. `rows`: all connections to its node.
    fn is_surplus(&self, segment: &Segment, rows: &[PoolRow], connection: &ServerConn, now: Instant) -> bool {
        let ServerConn { node, key, .. } = connection;
        let budget = &self.settings.budget;
        let probe = segment.nodes.get(*node).probe;
        // The pool keeps half of the server in any case, or an application that leaks direct connections would take all of it.
        let kept =
            budget.without_reserve(probe.connections).map(|usable| usable.max(probe.connection_limit / 2));
        let fills_server = is_unused(connection, now) && kept.is_some_and(|kept| rows.len() as u64 > kept);
        let can_end = is_idle(connection)
            || (matches!(connection.phase, Phase::CheckedOut) && self.settings.shares(key));
        // On a full server, a pool that has closed its last connection may not get another one.
        let is_in_pool = |row: &&PoolRow| {
            !row.is_exempt && row.user.as_str() == key.user && row.database.as_str() == key.database
        };
        can_end
            && (fills_server || self.used_reserve(rows, *node, key, 0).is_some())
            && rows.iter().filter(is_in_pool).count() as u64
                > budget.sizes(&key.user, &key.database).min.max(1)
            && !self.must_stay_idle(connection, now)
    }
}

fn is_idle(connection: &ServerConn) -> bool {
    matches!(connection.phase, Phase::Idle)
}

fn is_unused(connection: &ServerConn, now: Instant) -> bool {
    is_idle(connection) && connection.usage.idle_since + UNUSED <= now
}
