//! Estimates the memory of each session, so that the worker can end the largest ones (`total_memory_limit`).

use super::{Occupant, SessionTable};
use crate::session::SessionKind;
use base::net::ConnId;
use base::types::SessionSlot;

/// Bytes that count for an unfinished login. Its TLS handshake has buffers of an unknown size.
const LOGIN_MEMORY: usize = 64 * 1024;

impl SessionTable {
    /// Returns the bytes of all sessions, the largest first. `buffered` returns the bytes of a connection.
    pub fn sizes(&self, buffered: impl Fn(ConnId) -> usize) -> Vec<(u64, SessionSlot)> {
        let size = |Occupant { client, session }: &Occupant| {
            let own = match &session.kind {
                SessionKind::Login(_) => LOGIN_MEMORY,
                SessionKind::Balanced(session) => session.memory(),
                SessionKind::Replicated(session) => session.memory(),
                SessionKind::Console(session) => session.memory(),
                SessionKind::Walsender(_) | SessionKind::Abandoned(_) | SessionKind::Closed => 0,
            };
            let links = session.servers().into_iter().flat_map(|servers| servers.links());
            // What a connection keeps may be from earlier sessions, unlike the response that it is receiving.
            let servers: usize = links
                .filter_map(|link| self.pool.peek(link.pool_slot()))
                .map(|it| it.stream.memory() + buffered(it.conn))
                .sum();
            ((own + servers + client.memory() + buffered(client.conn())) as u64, client.slot())
        };
        let mut sizes: Vec<_> = self.sessions().map(size).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        sizes
    }

    /// Returns the connections of a session, to its client and to servers.
    pub(crate) fn connections_of(&self, slot: SessionSlot) -> Vec<ConnId> {
        let servers = self.pool.slots().filter(|(_, it)| it.session() == Some(slot)).map(|(_, it)| it.conn);
        servers.chain(self.client(slot).map(|client| client.conn())).collect()
    }
}
