//! Closes connections that have been idle for too long, and replaces those that have reached their maximum lifetime.
//!
//! Connected clients whose password has changed cannot open a connection again (`passwords/last_connection.rs`). So their last
//! connection never ends by idle time, and ends by age only after its replacement, the *successor*, has logged in.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Limits;
use super::budget::is_needed_for_minimum;
use super::eviction::{may_evict, note_eviction};
use crate::pool::connections::Connections;
use crate::pool::passwords::{must_stay_idle, needs_successor, outdate_unless_last};
use crate::pool::{Key, ServerConn};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};

/// Closes the connections that have been idle for `life` or longer, except those that connected clients may be unable to open again.
///
/// `keeps_minimum`: the connections that `min_pool_size` requires stay, too.
pub(in crate::pool) fn drop_unused(
    table: &mut Connections,
    wire: &mut dyn Transport,
    life: Duration,
    keeps_minimum: bool,
    now: Instant,
) {
    for slot in table.select(|it| it.is_idle() && it.usage.idle_since + life <= now) {
        let connection = table.peek(slot).filter(|it| !must_stay_idle(table, it, now));
        let Some((node, key)) = connection.map(|it| (it.node, Rc::clone(&it.key))) else { continue };
        if !(keeps_minimum && is_needed_for_minimum(table, node, &key)) {
            table.close(wire, slot);
        }
    }
}

/// Returns the connections that are older than `life`, and not yet marked to be closed. While logins to a full server fail,
/// `may_evict` leaves its connections out, because they could not be replaced.
///
/// Each lifetime is shortened by up to a tenth, so that the workers and instances do not all reconnect at once.
fn older_than(
    table: &Connections,
    life: Duration,
    now: Instant,
) -> impl Iterator<Item = (PoolSlot, &ServerConn)> {
    table.slots().filter(move |(_, connection)| {
        let jitter = state::shm::stable_hash(&connection.pid) % (life.as_secs() / 10 + 1);
        connection.usage.opened_at > 0
            && connection.usage.opened_at + life.as_secs() <= table.unix_now + jitter
            && !connection.attempt.is_outdated
            && may_evict(table, connection, now)
    })
}

/// Returns the connections that are older than `life`, but must stay open until a successor has logged in.
pub(in crate::pool) fn due_for_successor(
    table: &Connections,
    life: Duration,
    now: Instant,
) -> Vec<(PoolSlot, Rc<Key>)> {
    let due = older_than(table, life, now).filter(|(_, it)| needs_successor(table, it, now));
    due.map(|(slot, it)| (slot, Rc::clone(&it.key))).collect()
}

impl Limits {
    /// Marks the oldest connection that has exceeded `life` and needs no successor as *outdated*, so that it is closed as soon as
    /// it is not in use. It is called once a second, and marks only one, because replacing all connections at once would delay the
    /// sessions.
    ///
    /// Returns true if a connection has become outdated since the last call, here or through its successor.
    pub(crate) fn mark_oldest_outdated(
        &mut self,
        table: &mut Connections,
        life: Duration,
        now: Instant,
    ) -> bool {
        let has_replaced = std::mem::take(&mut self.has_replaced_connection);
        let old = older_than(table, life, now).filter(|(_, it)| !needs_successor(table, it, now));
        let Some((slot, _)) = old.min_by_key(|(_, it)| it.usage.opened_at) else { return has_replaced };
        note_eviction(table, slot);
        outdate_unless_last(table, slot, now) || has_replaced
    }

    /// Closes the connection that a successor was opened for, now or when it is no longer in use. It is identified by the process ID
    /// of its server process, because its slot may have been reused in the meantime.
    pub(in crate::pool) fn close_predecessor(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        node: NodeId,
        pid: i32,
    ) {
        let Some(old) = table.iter_mut().find(|it| it.node == node && it.pid == pid) else { return };
        old.attempt.is_outdated = true;
        self.has_replaced_connection = true;
        table.drop_idle(wire, |it| it.attempt.is_outdated);
    }
}
