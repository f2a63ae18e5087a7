//! Gives a worker a connection of its own if it often needs those of other workers, and the limits have room.
//!
//! Under a light load, one connection would serve all workers. Nearly each statement would then cost a *move*, in which one worker
//! process passes the idle connection to another (`mod.rs`). TLS state cannot leave its process, so the worker that has opened a
//! TLS connection must also *relay* its bytes from then on. So a worker adds up the cost of the connections that arrive, for each
//! node and key (user, database and startup options). When that reaches the cost of a login, it opens a connection and *keeps* it:
//! below the limits, other workers do not ask for it. At a limit, it moves like any other (`waiting/claims.rs`).
//!
//! A worker keeps one connection for a node and key, until that is unused for `KEEP_TIME`. The sums fall each second,
//! and end at zero.
//!
//! For the same reason, a worker replaces a relayed TLS connection that it uses often ([`Moves::end_lasting_relays`]).

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Moves;
use crate::pool::connections::Connections;
use crate::pool::limits::Limits;
use crate::pool::passwords::needs_successor;
use crate::pool::{Key, ServerConn};
use base::net::Transport;
use base::types::NodeId;

/// The costs of a login and of the move of a TLS connection. The unit is the cost of a move without TLS.
const LOGIN_COST: u32 = 96;
const TLS_MOVE_COST: u32 = 4;

/// Cost that is forgotten each second. Rarer moves never lead to a login.
const FREE_COST: u32 = 2;

/// Highest sum. It stays above `LOGIN_COST` for a few seconds, in which the next checkout can begin the login.
const MAX_COST: u32 = LOGIN_COST + 4 * FREE_COST;

/// Time without a release after which a connection is no longer kept.
const KEEP_TIME: Duration = Duration::from_secs(10);

/// A relayed connection is replaced after this time and this many checkouts in one worker. By then the relay has
/// cost as much as a login.
const RELAY_TIME: Duration = Duration::from_secs(1);
const RELAY_CHECKOUTS: u64 = 500;

/// Replaces `RELAY_CHECKOUTS` if the replacement is likely to stay, and between busy workers, where each round trip also waits for
/// the relaying worker.
const FEW_RELAY_CHECKOUTS: u64 = 16;

/// Relayed connections that a worker replaces in one second.
const MAX_REPLACED: usize = 4;

impl Moves {
    /// Adds the cost of a connection that has come from another worker.
    pub(in crate::pool) fn count_arrival(&mut self, connection: &ServerConn) {
        let cost = if connection.is_encrypted() { TLS_MOVE_COST } else { 1 };
        let sum = self.costs.entry((connection.node, Rc::clone(&connection.key))).or_default();
        *sum = (*sum + cost).min(MAX_COST);
    }

    /// True if moves have cost this worker as much as a login, so that it should open a connection instead of asking for one again.
    pub(in crate::pool) fn needs_own_connection(
        &self,
        table: &Connections,
        limits: &Limits,
        node: NodeId,
        key: &Rc<Key>,
    ) -> bool {
        self.costs.get(&(node, Rc::clone(key))).is_some_and(|sum| *sum >= LOGIN_COST)
            && may_keep_connection(table, limits, node, key)
    }

    /// Marks a connection that is about to be opened as kept, if this worker needs a connection of its own.
    pub(in crate::pool) fn keep_if_needed(
        &mut self,
        table: &Connections,
        limits: &Limits,
        connection: &mut ServerConn,
    ) {
        if !connection.usage.is_exempt
            && self.needs_own_connection(table, limits, connection.node, &connection.key)
        {
            connection.usage.is_kept = true;
            // The sum starts again, so that the worker goes back to asking if this login fails.
            self.costs.remove(&(connection.node, Rc::clone(&connection.key)));
        }
    }

    /// Lowers the sums, and stops keeping connections that have been unused for `KEEP_TIME`. Called once a second.
    pub(super) fn tick_own_connections(&mut self, table: &mut Connections, now: Instant) {
        self.costs.retain(|_, sum| {
            *sum = sum.saturating_sub(FREE_COST);
            *sum > 0
        });
        for connection in table.iter_mut() {
            if connection.usage.is_kept && connection.usage.idle_since + KEEP_TIME <= now {
                connection.usage.is_kept = false;
                connection.show_phase();
            }
        }
        // A checkout takes the connection that was released last. If that is a relayed one, it would serve all further statements
        // while the kept connection stays idle.
        for (slot, connection) in table.slots().filter(|(_, it)| it.usage.is_kept) {
            if let Some(shared_pool) = &connection.shared_pool {
                shared_pool.prefer(connection.node, slot);
            }
        }
    }

    /// Gives up the relayed connections that have stayed in this worker and are used often, because each statement on them also
    /// costs the relaying worker CPU time. Called once a second.
    ///
    /// Returns node and key of each one that was idle, and is therefore closed already. The caller opens a replacement for it.
    /// Connections in use are closed at their release.
    pub(crate) fn end_lasting_relays(
        &mut self,
        table: &mut Connections,
        limits: &Limits,
        wire: &mut dyn Transport,
        now: Instant,
    ) -> Vec<(NodeId, Rc<Key>)> {
        // A replacement pays off sooner if the workers are busy, or if it is likely to stay in this worker.
        let is_urgent = |it: &ServerConn| {
            !self.patience().is_zero()
                || table.has_share(it.node, &it.key)
                || may_keep_connection(table, limits, it.node, &it.key)
        };
        let due = table.select(|connection| {
            connection.arrival.as_ref().is_some_and(|arrival| {
                let checkouts = connection.usage.checkout_count.saturating_sub(arrival.checkout_count);
                arrival.relay.is_some()
                    && arrival.at + RELAY_TIME <= now
                    && checkouts >= FEW_RELAY_CHECKOUTS
                    && (checkouts >= RELAY_CHECKOUTS || is_urgent(connection))
                    && !connection.attempt.is_retired
                    && !needs_successor(table, connection, now)
            })
        });
        let mut closed = Vec::new();
        for slot in due.into_iter().take(MAX_REPLACED) {
            // The last connection of a pool must stay if its clients may be unable to log in again. That is checked a second time,
            // because the previous rounds of this loop may have closed the other connections.
            let Some(connection) = table.peek(slot).filter(|it| !needs_successor(table, it, now)) else {
                continue;
            };
            let node = connection.node;
            let key = Rc::clone(&connection.key);
            if connection.is_reusable() {
                closed.push((node, Rc::clone(&key)));
            }
            table.retire(wire, slot);
            // With the highest sum, this worker opens its next connection itself, and keeps it.
            self.costs.insert((node, key), MAX_COST);
        }
        closed
    }
}

/// True if this worker keeps no connection with this key yet, and the limits allow a further one.
fn may_keep_connection(table: &Connections, limits: &Limits, node: NodeId, key: &Rc<Key>) -> bool {
    table.settings.shares(key)
        && !table.iter().any(|it| it.usage.is_kept && it.node == node && it.key == *key)
        && limits.has_room(table, node, key)
}
