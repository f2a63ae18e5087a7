//! Recent writes of all sessions, read from shared memory.

use super::{ClusterView, Effects, RouteConfig};
use base::sys::clock;
use state::shm::{Segment, TableId, Written};

/// Recent writes of all sessions.
pub trait RecentWrites {
    /// True if a standby may miss a recent write to this table, or to unknown tables for `None`.
    fn written_recently(&self, table: Option<TableId>) -> bool;
    /// Newest commit that may have changed the result of a read with these effects.
    fn required_commit(&self, effects: &Effects) -> u64;
}

/// No recent writes.
pub(crate) struct NoRecentWrites;

impl RecentWrites for NoRecentWrites {
    fn written_recently(&self, _: Option<TableId>) -> bool {
        false
    }

    fn required_commit(&self, _: &Effects) -> u64 {
        0
    }
}

/// Writes of all sessions, as input for routing.
pub struct SharedWrites<'a> {
    pub segment: &'a Segment,
    pub database: &'a str,
    pub routes: &'a RouteConfig,
    pub view: &'a ClusterView,
}

impl SharedWrites<'_> {
    /// Returns the delay of the slowest standby; `None` if the delay of one is unknown.
    fn lag(&self) -> Option<u64> {
        let standbys = self.view.nodes.iter().filter(|node| node.usable && !node.is_primary);
        standbys.map(|node| node.lag_micros).try_fold(0, |most: u64, lag| Some(most.max(lag?)))
    }
}

impl RecentWrites for SharedWrites<'_> {
    fn written_recently(&self, table: Option<TableId>) -> bool {
        let now = clock::monotonic_micros();
        let memory = self.routes.mutation_tracking;
        let is_cold = now.saturating_sub(self.segment.program.started_micros()) < memory.cold_start_micros;
        let at = match table {
            Some(table) => self.segment.commit_log.written_at(Written::Table(self.database, table)),
            None => self
                .segment
                .commit_log
                .written_at(Written::Database(self.database))
                .max(self.segment.commit_log.written_at(Written::AllDatabases)),
        };
        is_cold || (at > 0 && now.saturating_sub(at) < memory.ttl_micros(self.lag()))
    }

    fn required_commit(&self, effects: &Effects) -> u64 {
        self.segment.commit_log.last_commit_in(&effects.commit_places(self.segment, self.database))
    }
}
