//! Gives a worker a connection of its own if it often needs those of other workers, and the limits have room.
//!
//! Under a light load, one connection would serve all workers. Nearly each statement would then cost a move
//! (`moves.rs`), and with TLS a relay. So a worker adds up the cost of the connections that arrive, for each node and
//! key. When that reaches the cost of a login, it opens a connection and *keeps* it: below the limits, other workers
//! do not ask for it. At a limit, it moves like any other (`claims.rs`).
//!
//! A worker keeps one connection for a node and key, until that is unused for `KEEP_TIME`. The sums fall each second,
//! and end at zero.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Key, Pool, ServerConn};
use base::types::NodeId;

/// Costs, in moves of a plain connection.
const LOGIN_COST: u32 = 96;
const TLS_MOVE_COST: u32 = 4;

/// Cost that is forgotten each second. Rarer moves never lead to a login.
const FREE_COST: u32 = 2;

/// Highest sum. It leaves a few seconds for the login.
const MAX_COST: u32 = LOGIN_COST + 4 * FREE_COST;

/// Time without a release after which a connection is no longer kept.
const KEEP_TIME: Duration = Duration::from_secs(10);

impl Pool {
    /// Counts a connection that has come from another worker.
    pub(super) fn count_arrival(&mut self, connection: &ServerConn) {
        let cost = if connection.is_encrypted() { TLS_MOVE_COST } else { 1 };
        let sum = self.moves.costs.entry((connection.node, Rc::clone(&connection.key))).or_default();
        *sum = (*sum + cost).min(MAX_COST);
    }

    /// Lets this worker open its next connection itself, and keep it.
    pub(super) fn schedule_own_connection(&mut self, node: NodeId, key: &Rc<Key>) {
        self.moves.costs.insert((node, Rc::clone(key)), MAX_COST);
    }

    /// True if this worker keeps no connection yet, and the limits allow a further one.
    pub(super) fn may_keep_connection(&self, node: NodeId, key: &Rc<Key>) -> bool {
        self.settings.shares(key)
            && !self.is_at_limit(node, key)
            && !self.slots().any(|(_, it)| it.usage.is_kept && it.node == node && it.key == *key)
            && self.is_below_budget(node, key)
    }

    /// True if this worker should open a connection and keep it, instead of asking another worker.
    pub(super) fn needs_own_connection(&self, node: NodeId, key: &Rc<Key>) -> bool {
        self.moves.costs.get(&(node, Rc::clone(key))).is_some_and(|sum| *sum >= LOGIN_COST)
            && self.may_keep_connection(node, key)
    }

    /// Marks a connection that is about to be opened as kept, if this worker needs one.
    pub(super) fn keep_if_needed(&mut self, connection: &mut ServerConn) {
        if !connection.usage.is_exempt && self.needs_own_connection(connection.node, &connection.key) {
            connection.usage.is_kept = true;
            // If the login fails, the worker asks again.
            self.moves.costs.remove(&(connection.node, Rc::clone(&connection.key)));
        }
    }

    /// Lowers the sums, and stops keeping unused connections. Called once a second.
    pub(super) fn tick_own_connections(&mut self, now: Instant) {
        self.moves.costs.retain(|_, sum| {
            *sum = sum.saturating_sub(FREE_COST);
            *sum > 0
        });
        for connection in self.connections.iter_mut().flatten() {
            if connection.usage.is_kept && connection.usage.idle_since + KEEP_TIME <= now {
                connection.usage.is_kept = false;
                connection.show_phase();
            }
        }
        // Otherwise a relayed connection that was released last would serve all further statements.
        for (slot, connection) in self.slots().filter(|(_, it)| it.usage.is_kept) {
            self.prefer(connection.node, slot);
        }
    }
}
