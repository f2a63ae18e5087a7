//! Queries the primary's WAL position for the reads that want to move to another standby, and wakes them.
//! `proxy/session/node_choice/preferred_moves.rs` explains the design.

use super::SessionTable;
use crate::pool::{QueryStart, QueryUse};
use crate::session::halt::WaitFor;
use base::net::Transport;
use base::types::SessionSlot;

impl SessionTable {
    /// Must be called after the last event of a turn, so that one query covers all reads that have ended in this turn. Returns true
    /// if sessions have run. The caller must then call `process_pending`, and this function again.
    #[inline]
    pub fn serve_moves(&mut self, wire: &mut dyn Transport) -> bool {
        !self.shared.waiting_moves.is_empty() && self.wake_moves_or_query(wire)
    }

    #[inline(never)]
    fn wake_moves_or_query(&mut self, wire: &mut dyn Transport) -> bool {
        let shared = &mut self.shared;
        let (log, moves) = (&shared.segment.commit_log, &mut shared.waiting_moves);
        let mut woken = moves.take_finished(log.known_position().0, shared.now);
        if woken.is_empty() && !moves.is_empty() {
            let usage = if moves.has_reads() { QueryUse::Move } else { QueryUse::Prefetch };
            let pool = &mut self.pool;
            let start = shared.cluster.primary.map_or(QueryStart::NoConnection, |primary| {
                let table = (&mut pool.connections, &pool.limits);
                pool.position_refresh.query_for_moves(table, wire, log, primary, usage, shared.now)
            });
            match start {
                QueryStart::Sent => moves.on_query_sent(),
                // The running query may be too old for these reads. The turn that gets its answer sends the next one.
                QueryStart::AlreadyRunning => {}
                QueryStart::NoConnection => woken = moves.take_all(),
            }
        }
        for &session in &woken {
            self.end_position_wait(wire, session);
        }
        !woken.is_empty()
    }

    /// Retries the read of a session, if it still waits for a WAL position that others query.
    pub(super) fn end_position_wait(&mut self, wire: &mut dyn Transport, session: SessionSlot) {
        if self.client(session).is_some_and(|client| client.wait() == Some(WaitFor::Position)) {
            self.run_step(wire, session, |_, ctx| ctx.client.wake());
        }
    }
}
