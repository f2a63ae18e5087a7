//! Recent writes of all sessions, read from shared memory.

use super::{ClusterView, RecentWrites, RouteConfig};
use crate::shm::{Segment, Written};
use crate::sql::Name;
use crate::sys::clock;

/// Writes of all sessions, as input for routing.
pub struct SharedWrites<'a> {
    pub segment: &'a Segment,
    pub database: &'a str,
    pub routes: &'a RouteConfig,
    pub view: &'a ClusterView,
}

impl SharedWrites<'_> {
    fn table<'a>(&'a self, name: &'a Name) -> Written<'a> {
        Written::Table(self.database, &name.name)
    }

    /// Returns the delay of the slowest standby; `None` if the delay of one is unknown.
    fn lag(&self) -> Option<u64> {
        let standbys = self.view.nodes.iter().filter(|node| node.usable && !node.is_primary);
        standbys.map(|node| node.lag_micros).try_fold(0, |most: u64, lag| Some(most.max(lag?)))
    }
}

impl RecentWrites for SharedWrites<'_> {
    fn written_recently(&self, table: Option<&Name>) -> bool {
        let (now, memory) = (clock::monotonic_micros(), self.routes.mutation_tracking);
        let is_cold = now.saturating_sub(self.segment.started_micros()) < memory.cold_start_micros;
        let at = match table {
            Some(name) => self.segment.written_at(self.table(name)),
            None => self
                .segment
                .written_at(Written::Database(self.database))
                .max(self.segment.written_at(Written::AllDatabases)),
        };
        is_cold || (at > 0 && now.saturating_sub(at) < memory.ttl_micros(self.lag()))
    }

    fn last_commit(&self, table: &Name) -> u64 {
        self.segment.last_commit(self.table(table)).max(self.last_unnamed_commit())
    }

    fn last_unnamed_commit(&self) -> u64 {
        self.segment.last_commit_in(&[self.segment.table_place(Written::Database(self.database))])
    }

    fn newest_commit(&self) -> u64 {
        self.segment.newest_commit(self.database)
    }
}
