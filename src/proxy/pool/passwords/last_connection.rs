//! Keeps the connections that connected clients may be unable to open again.
//!
//! If the password of a client has been changed or has expired, its session works only as long as some connection of its pool stays
//! open. pgbalancer learns of that change only when a login fails, and then it is too late to keep a connection. So whatever closes
//! connections without need, such as an idle timeout or a maximum lifetime, checks here first.
//!
//! A *pool* is here the connections to one node with one key (user, database and startup options). A password counts as *expired*
//! once the node has refused all passwords that a connected client could use (`marks.rs`).

use std::rc::Rc;
use std::time::Instant;

use super::Marks;
use super::marks::STALL_TIME;
use crate::pool::class::Class;
use crate::pool::connections::{Connections, usable_rows};
use crate::pool::{Key, ServerConn};
use base::types::{NodeId, PoolSlot};

/// Seconds by which the time in a connection's row in shared memory may be too early: it is rounded down, and read once a second.
const ROW_TIME_ERROR: u64 = 2;

/// True if connected clients may be unable to open such a connection again: it was opened with a client's password, or the server
/// already refuses the password of the role.
fn is_needed_by_sessions(table: &Connections, connection: &ServerConn, now: Instant) -> bool {
    let ServerConn { node, key, login, .. } = connection;
    let marks = Marks::of(table);
    login.auth_kind.checks_password()
        && connection.is_for_all_sessions()
        && (login.requires_proof || marks.is_expired(*node, key))
        && marks.has_sessions(key, now)
        && !table.settings.has_password_command(*node, key)
}

/// True if an idle connection must stay open despite its idle time. If the password is known to have expired, all connections stay.
/// Otherwise this worker's last idle connection stays, in case the password has expired unnoticed.
pub(in crate::pool) fn must_stay_idle(table: &Connections, connection: &ServerConn, now: Instant) -> bool {
    let ServerConn { node, key, .. } = connection;
    let idle = || table.iter().filter(|it| it.is_reusable() && it.node == *node && it.key == *key);
    is_needed_by_sessions(table, connection, now)
        && (Marks::of(table).is_expired(*node, key) || idle().count() == 1)
}

/// True if a connection must not be closed before the login of its replacement has succeeded. In session pooling that applies even
/// if the pool has other connections, because each session needs one of its own.
pub(in crate::pool) fn needs_successor(table: &Connections, connection: &ServerConn, now: Instant) -> bool {
    let ServerConn { node, key, .. } = connection;
    is_needed_by_sessions(table, connection, now)
        && (!table.settings.shares(key) || has_none_to_spare(table, *node, key, now))
}

/// True if closing a connection of a full pool for the login of a new client could leave connected clients without any.
///
/// Unless the password is known to have expired, this risk is assumed only if the pool is limited to one connection. A larger pool
/// may also be down to one connection, but only for a moment while its connections are being replaced.
pub(in crate::pool) fn is_pool_at_stake(table: &Connections, node: NodeId, key: &Key, now: Instant) -> bool {
    let is_single = table.settings.budget.lowest_limit(node, &key.user, &key.database) == Some(1);
    (is_single || Marks::of(table).is_expired(node, key)) && has_none_to_spare(table, node, key, now)
}

/// True if clients with this key are connected, and either their password has expired or they have at most one connection.
fn has_none_to_spare(table: &Connections, node: NodeId, key: &Key, now: Instant) -> bool {
    let marks = Marks::of(table);
    marks.has_sessions(key, now) && (marks.is_expired(node, key) || table.count_usable(node, key, true) <= 1)
}

/// Marks a connection as outdated, so that it is closed when it is no longer in use, unless connected clients need it as their last
/// one. Returns whether it is marked.
pub(in crate::pool) fn outdate_unless_last(table: &mut Connections, slot: PoolSlot, now: Instant) -> bool {
    let needed = table.peek(slot).filter(|it| is_needed_by_sessions(table, it, now));
    let needed = needed.map(|it| (it.node, Rc::clone(&it.key)));
    table.set_outdated(slot, true);
    let Some((node, key)) = needed else { return true };

    // Two workers may each have one of the last two connections, and get here at the same time. So the mark is published before the
    // others are counted: at least one worker then sees the mark of the other, and takes its own back.
    table.mark_row_changed(slot);
    table.publish();
    let has_other = table.count_usable(node, &key, true) > 0;
    table.set_outdated(slot, has_other);
    table.mark_row_changed(slot);
    has_other
}

/// True if a connection for sessions of this class (the hash of their key) is idle in any worker, or was checked out within
/// [`STALL_TIME`]. Otherwise long transactions or sessions that cannot give up their connection (because of temporary tables, for
/// example) hold all of them, and a waiting session cannot expect to get one.
pub(in crate::pool) fn has_recent_release(table: &Connections, node: NodeId, class: Class) -> bool {
    let Some((segment, own)) = table.shm.get() else { return true };
    let workers = if table.shm.has_mailbox() { 0..segment.sizes().workers } else { own..own + 1 };
    let stalled_until = table.unix_now.saturating_sub(STALL_TIME.as_secs() + ROW_TIME_ERROR);
    for worker in workers {
        for index in usable_rows(&segment, worker, node, class) {
            let row = segment.connections.get(worker, index, node);
            // Despite its name, `client_connected_at` is the time of the last checkout.
            let is_stuck = row.session_plus_1 != 0 && row.client_connected_at <= stalled_until;
            if row.backend_pid != 0 && !is_stuck {
                return true;
            }
        }
    }
    false
}
