//! Types and constants that all modules share: exit codes, node ids and slots.

use std::sync::atomic::{AtomicU64, Ordering};

/// Exit codes of the program, the same as pgpool-II's, because scripts and unit files test them.
pub mod exit {
    /// Success, or a requested shutdown.
    pub const OK: u8 = 0;
    /// Wrong command line, a pid file with a running process, or no pid file to find the process to signal.
    pub const USAGE: u8 = 1;
    /// Any FATAL error, for example a wrong configuration or a port in use.
    pub const FATAL: u8 = 3;
    /// `rejoin` has waited in vain, and may be run again. This is `EX_TEMPFAIL`.
    pub const TRY_AGAIN: u8 = 75;
}

/// Number of a node: the N of `backend_hostnameN`, 0 to 127.
pub type NodeId = usize;

/// Largest number of nodes in a configuration; pgpool-II's MAX_NUM_BACKENDS.
pub const MAX_NODES: usize = 128;

/// Identifies the routing rules of an endpoint within one process. A cached route is valid only in its scope.
///
/// The scope does not identify the database: one endpoint may serve many.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoutingScope(u64);

impl RoutingScope {
    /// Returns a scope that differs from all earlier ones.
    pub fn unique() -> RoutingScope {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        RoutingScope(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// Place of a session in the table of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionSlot(pub u32);

impl SessionSlot {
    /// Returns the slot as an index.
    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// Place of a server connection in the pool of its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolSlot(pub u32);

impl PoolSlot {
    /// Returns the slot as an index.
    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// Identifies a cancel request. Its client waits for the end, so that no later statement is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ticket {
    /// Worker that has the client.
    pub worker: usize,
    /// Number within that worker.
    pub number: u64,
}

impl Ticket {
    /// Worker number in the tickets of the channel process.
    pub const OF_CHANNEL: usize = usize::MAX - 1;
}
