//! A model of PostgreSQL: nodes that speak the protocol for the statements of the simulation, write commits
//! to a log and stream it to their standbys. They can crash, hang and report a wrong state.

mod process;
mod storage;
mod transaction;

use std::collections::BTreeMap;

use base::types::NodeId;

use super::schedule::Micros;
pub(super) use process::{Process, SharedState};
pub(super) use storage::Storage;
pub(super) use transaction::ServerSession;

/// Wrong state that a standby reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WrongState {
    /// `pg_is_in_recovery()` returns false.
    pub(super) is_primary: bool,
    /// The reported replay position is too high.
    pub(super) is_ahead: bool,
    /// Reads fail with 25006.
    pub(super) refuses_reads: bool,
}

/// A server.
pub(super) struct Node {
    pub(super) id: NodeId,
    /// The server runs; otherwise its host refuses connections.
    pub(super) is_up: bool,
    /// Its processes are suspended: connections are accepted but never answered.
    pub(super) is_stalled: bool,
    /// No packet reaches or leaves it.
    pub(super) is_silent: bool,
    pub(super) storage: Storage,
    /// The node that it streams from.
    pub(super) upstream: Option<NodeId>,
    /// Server processes by connection number.
    pub(super) processes: BTreeMap<usize, Process>,
    next_pid: i32,
}

impl Node {
    pub(super) fn new(id: NodeId, upstream: Option<NodeId>, is_synchronous: bool) -> Node {
        Node {
            id,
            is_up: true,
            is_stalled: false,
            is_silent: false,
            storage: Storage {
                start_time: 1000 * (id as u64 + 1),
                ..Storage::new(upstream.is_some(), is_synchronous)
            },
            upstream,
            processes: BTreeMap::new(),
            next_pid: 1000 * (id as i32 + 1),
        }
    }

    /// True if it serves its clients.
    pub(super) fn is_well(&self) -> bool {
        self.is_up && !self.is_stalled && !self.is_silent
    }

    /// Starts a server process for a new connection.
    pub(super) fn accept(&mut self, connection: usize, now: Micros) {
        self.next_pid += 1;
        self.processes.insert(connection, Process::new(self.next_pid, now));
    }

    /// Ends all processes; uncommitted changes are lost.
    pub(super) fn crash(&mut self) {
        self.processes.clear();
        self.storage.start_time += 1;
        self.is_up = false;
        self.is_stalled = false;
    }
}
