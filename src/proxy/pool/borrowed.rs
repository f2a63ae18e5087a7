//! Lends idle shared connections to the queries that pgbalancer runs in the background (`catalog_check.rs` and
//! `position_refresh.rs`).

use std::time::{Duration, Instant};

use super::{Holder, Phase, Pool, ServerConn};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};

/// Time after which a borrowed connection is closed, because its server does not answer.
const TIME_LIMIT: Duration = Duration::from_secs(5);

impl Pool {
    /// Returns an idle shared connection to the node that the caller accepts.
    ///
    /// It is the one that was used last, because each use restarts the idle timeout, and the others must be able to expire.
    pub(super) fn find_connection_to_borrow(
        &self,
        node: NodeId,
        is_accepted: impl Fn(&ServerConn) -> bool,
    ) -> Option<PoolSlot> {
        let is_usable = |it: &ServerConn| {
            matches!(it.phase, Phase::Idle)
                && it.node == node
                && it.shared_pool.is_some()
                && it.pending_cancels == 0
                && it.is_for_all_sessions()
                && is_accepted(it)
        };
        let usable = self.slots().filter(|(_, it)| is_usable(it));
        usable.max_by_key(|(_, it)| it.usage.idle_since).map(|(slot, _)| slot)
    }

    /// Checks out the result of `find_connection_to_borrow`.
    pub(super) fn borrow_connection(
        &mut self,
        slot: PoolSlot,
        holder: Holder,
        now: Instant,
    ) -> &mut ServerConn {
        let connection = self.held(slot);
        connection.holder = Some(holder);
        connection.set_phase(Phase::CheckedOut);
        connection.is_clean = false;
        connection.attempt.deadline = Some(now + TIME_LIMIT);
        connection
    }

    /// Gives a borrowed connection back to its shared pool. It is closed instead unless its response `is_valid`.
    pub(super) fn return_connection(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        is_valid: bool,
        now: Instant,
    ) {
        let connection = self.held(slot);
        connection.attempt.deadline = None;
        if is_valid && connection.can_release_shared() {
            self.release_unchanged(wire, slot, now);
        } else {
            self.close_connection(wire, slot);
        }
    }
}
