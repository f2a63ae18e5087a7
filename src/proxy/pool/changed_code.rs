//! Replaces the connections that may have run code before pgbalancer knew that this code leaves session state.
//!
//! The catalog process finds such a change, and writes its time to shared memory (`routing/catalog/stateful_code.rs`). It is not known
//! which connections have run the code, so all that were open at that time are closed: idle ones at once, and the others when their
//! session releases them. A reset would not be enough, because the code may have loaded a library or set a variable of PL/Perl.

use super::connections::Connections;
use super::{Pool, ServerConn};
use base::net::Transport;
use state::shm::catalog_place;

impl Pool {
    /// Retires the connections that a new change of code concerns. Called when the catalog process wakes the worker, before the
    /// statements that have waited for its check continue, and once a second.
    pub(crate) fn follow_code_changes(&mut self, wire: &mut dyn Transport) {
        let Some(segment) = self.connections.shm.segment() else { return };
        let changed_at = segment.catalog.last_code_change();
        if std::mem::replace(&mut self.code_changed_at, changed_at) != changed_at {
            for slot in self.connections.select(|it| !it.is_opening() && predates_code(&self.connections, it))
            {
                self.connections.retire(wire, slot);
            }
        }
    }
}

/// True if the connection was opened before the last such change in its database.
pub(super) fn predates_code(table: &Connections, connection: &ServerConn) -> bool {
    table.shm.segment().is_some_and(|segment| {
        let changed_at = segment.catalog.code_changed_at(catalog_place(connection.key.dbname()));
        table.shm.micros(connection.usage.created_at) < changed_at
    })
}
