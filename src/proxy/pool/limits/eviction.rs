//! *Evicts* connections: closes one that is not in use, so that another can log in under the same limit.
//!
//! A working connection must not be given up for logins that keep failing. On a full server, closing an idle connection makes room
//! for another user. But a direct client may take that place, and the next one, until pgbalancer has no connection left. So if a
//! login has failed although a connection was closed for it, no more are closed until a login has succeeded. Connections that
//! nobody has used for [`LONG_UNUSED`] are not protected.
//!
//! A login counts as failed if it is slow, or if the server refuses it with SQLSTATE 53300. All worker processes share these
//! failures (`state/shm/pool_board.rs`), separately for each node and for the limit that the server has named: `max_connections`,
//! that of a user, or that of a database. A failure is forgotten at the next successful login under that limit, or after
//! [`FAILURE_MEMORY`]. Two limits may happen to share an entry. A connection is then closed earlier or later, but no limit is
//! exceeded.

use std::time::{Duration, Instant};

use super::{Limit, Limits};
use crate::pool::class::Class;
use crate::pool::connections::Connections;
use crate::pool::{Key, ServerConn};
use admin::ipc::idle_filter::IdleFilter;
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};

/// Idle time after which a connection is closed for other sessions, even if its user has no more than a fair share.
const UNUSED: Duration = Duration::from_millis(20);

/// Idle time after which a connection is closed for any login.
const LONG_UNUSED: Duration = Duration::from_secs(60);

/// Age below which a connection is spared for sessions with other custom settings (`is_spared`).
const MIN_AGE_FOR_OTHER_SETTINGS: Duration = Duration::from_secs(5);

/// Time for which a failed login counts. A waiting session tries again much sooner.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);

/// The limits that a server can report.
const SERVER_LIMITS: [Limit; 3] = [Limit::Server, Limit::User, Limit::Database];

/// True if no session has needed the connection for a while, so that it is not just between two statements of a busy pool.
pub(in crate::pool) fn is_unused(connection: &ServerConn, now: Instant) -> bool {
    connection.is_idle() && connection.usage.idle_since + UNUSED <= now
}

/// True if the connection must not be closed for a request of this class, which only its custom settings keep from using it
/// (`defined_settings.rs`). Both kinds of sessions come from the same application, and their demand changes with each burst. So if the
/// request's kind has a connection in any worker, the shares follow the demand only slowly. A caller ignores this result if the
/// request is at a standstill (`waiting/claims.rs`).
pub(in crate::pool) fn is_spared(
    table: &Connections,
    connection: &ServerConn,
    class: Class,
    now: Instant,
) -> bool {
    now < connection.usage.created_at + MIN_AGE_FOR_OTHER_SETTINGS
        && class.without_settings().may_use(connection.class)
        && !class.may_use(connection.class)
        && table.has_connection_for(connection.node, class)
}

/// Tells all workers that a login was slow, or was refused by the limit with this [`Limit::scope`], a hash that identifies the user
/// or the database whose limit it is (0 for `max_connections`).
pub(in crate::pool) fn note_failed_login(table: &Connections, node: NodeId, scope: u64, now: Instant) {
    if let Some(segment) = table.shm.segment() {
        segment.pool_board.note_failed_login(node, scope, table.shm.micros(now));
    }
}

/// True if the connection may be closed so that another one can log in. That is forbidden while logins fail under one of its server
/// limits although room was made for them. The protection is only for connections whose sessions queue at a limit (`has_queue`),
/// and ends after `LONG_UNUSED`.
pub(in crate::pool) fn may_evict(table: &Connections, connection: &ServerConn, now: Instant) -> bool {
    let Some((segment, _)) = table.shm.get() else { return true };
    if !table.settings.has_queue(&connection.key) {
        return true;
    }
    let since = table.shm.micros(now).saturating_sub(clock::micros(FAILURE_MEMORY));
    let has_failed_with_room = |limit: Limit| {
        segment.pool_board.has_failed_with_room(connection.node, limit.scope(&connection.key), since)
    };
    now >= connection.usage.idle_since + LONG_UNUSED || !SERVER_LIMITS.into_iter().any(has_failed_with_room)
}

/// Tells all workers that the connection is about to be closed for a login. If that login fails, evictions stop.
pub(super) fn note_eviction(table: &Connections, slot: PoolSlot) {
    let Some((segment, _)) = table.shm.get() else { return };
    let Some(connection) = table.peek(slot) else { return };
    for limit in SERVER_LIMITS {
        segment.pool_board.note_room(connection.node, limit.scope(&connection.key));
    }
}

/// Closes a connection to make room for a login. The caller has checked [`may_evict`].
pub(in crate::pool) fn evict(table: &mut Connections, wire: &mut dyn Transport, slot: PoolSlot) {
    note_eviction(table, slot);
    table.close(wire, slot);
}

/// Evicts the matching connection that was released first. Returns false if there is none that may be evicted.
pub(super) fn evict_oldest(
    table: &mut Connections,
    wire: &mut dyn Transport,
    now: Instant,
    is_match: impl Fn(&ServerConn) -> bool,
) -> bool {
    let Some(slot) = table.find_oldest(|it| is_match(it) && may_evict(table, it, now)) else { return false };
    evict(table, wire, slot);
    true
}

/// Evicts an unused connection among those that `filter` selects, whatever idle time the filter requires. Returns false if there is
/// none. `spares_for` is the class for `is_spared`, if that rule applies.
pub(in crate::pool) fn evict_unused(
    table: &mut Connections,
    wire: &mut dyn Transport,
    filter: &IdleFilter,
    spares_for: Option<Class>,
    now: Instant,
) -> bool {
    let found = table.find_oldest(|it| {
        is_unused(it, now)
            && it.key.is_selected_by(filter, it.node, Duration::MAX)
            && may_evict(table, it, now)
            && !spares_for.is_some_and(|class| is_spared(table, it, class, now))
    });
    let Some(slot) = found else { return false };
    evict(table, wire, slot);
    true
}

/// Closes all idle connections that `filter` selects, at the request of another process.
///
/// A filter with an idle time is meant to make room for logins, so the rules for evictions apply. One without an idle time frees a
/// database for DROP DATABASE or the like, and spares no connection.
pub(in crate::pool) fn close_idle(
    table: &mut Connections,
    wire: &mut dyn Transport,
    filter: &IdleFilter,
    now: Instant,
) {
    let is_match = |it: &ServerConn| {
        let idle = now.saturating_duration_since(it.usage.idle_since);
        it.is_idle() && it.key.is_selected_by(filter, it.node, idle)
    };
    if filter.ignores_idle_time() {
        return table.drop_idle(wire, is_match);
    }
    while evict_oldest(table, wire, now, is_match) {}
}

/// True if waiting at this limit has a prospect of success: some worker has an open connection under the limit that is idle, or
/// that will be passed on at its release because sessions with this key (user, database and login settings) queue.
pub(in crate::pool) fn may_get_room(table: &Connections, limit: Limit, node: NodeId, key: &Key) -> bool {
    let filter = limit.idle_filter(node, key);
    let mut is_found = false;
    if let Some((segment, _)) = table.shm.get() {
        segment.connections.for_each(node, |_, row| {
            is_found |= row.backend_pid != 0
                && (table.settings.has_queue(key) || row.session_plus_1 == 0)
                && filter.matches_row(row);
        });
    }
    is_found
}

impl Limits {
    /// Evicts an idle connection of this worker under a limit that the server has reported, and lets the next session with this key
    /// try a login at once. Returns false if there is no such connection.
    pub(crate) fn make_room(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        limit: Limit,
        node: NodeId,
        key: &Key,
        now: Instant,
    ) -> bool {
        let filter = limit.idle_filter(node, key);
        let is_match =
            |it: &ServerConn| it.is_reusable() && it.key.is_selected_by(&filter, it.node, Duration::MAX);
        let has_room = evict_oldest(table, wire, now, is_match);
        if has_room {
            self.remove_limit(node, key);
        }
        has_room
    }

    /// Makes room for a login that is about to begin, if this worker has its maximum of connections to the node, or if the server has
    /// reported a limit.
    pub(in crate::pool) fn close_oldest_if_full(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        node: NodeId,
        key: &Key,
        now: Instant,
    ) {
        let is_full = table.count_to(node) >= table.max_per_node();
        let limit = if is_full { Some(Limit::Server) } else { self.server_limit(node, key) };
        let Some(filter) = limit.map(|limit| limit.idle_filter(node, key)) else { return };
        // This includes connections that are still being opened for a client that has disconnected. The minimum idle time does
        // not apply, because the freed place is used at once.
        let is_match =
            |it: &ServerConn| it.holder.is_none() && it.key.is_selected_by(&filter, it.node, Duration::MAX);
        // At its own maximum the worker has no entry in shared memory for a further connection. So it must close a connection even
        // if `may_evict` would protect that connection.
        if is_full {
            table.close_oldest(wire, is_match);
        } else {
            evict_oldest(table, wire, now, is_match);
        }
    }

    /// Called when a login has succeeded, which shows that the server is not at any limit for this key. Evictions are allowed again.
    pub(in crate::pool) fn on_login_complete(&mut self, table: &Connections, node: NodeId, key: &Key) {
        if let Some(segment) = table.shm.segment() {
            if self.server_limit(node, key).is_some() {
                // The server may have room for more, so the next try need not wait for `PROBE_INTERVAL`.
                segment.pool_board.allow_probe(node);
            }
            for limit in SERVER_LIMITS {
                segment.pool_board.note_successful_login(node, limit.scope(key));
            }
        }
        self.remove_limit(node, key);
    }
}
