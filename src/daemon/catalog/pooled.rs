//! Has a worker confirm the schema cache of a database to which this process has no connection; see
//! `routing/catalog/confirmation.rs`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::{Catalog, Database, start_of};
use admin::ipc::message::Request;
use base::types::NodeId;
use routing::catalog::confirmation::{PoolAnswer, PoolQuery, PoolResult};
use routing::catalog::freshness::{CHECK_INTERVAL, CHECK_TIME, Moment};
use routing::catalog::store::find_row;
use state::shm::{SchemaCacheRow, Segment, database_id};

/// Time for the answer of a worker. The rest of `CHECK_TIME` is left for a login.
const ANSWER_TIME: Duration = Duration::from_micros(CHECK_TIME / 2);

/// Pause after the first query that has found no idle connection. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// Longest such pause: while a statement may wait, and otherwise. The first one adds up to about the time of a login.
const URGENT_PAUSE: Duration = Duration::from_millis(16);
const LONGEST_PAUSE: Duration = Duration::from_millis(128);

/// Time without queries after a failed one. The role of the clients may lack a privilege, and the server logs each error.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// The queries for the next check of a database.
#[derive(Default)]
pub(super) struct PooledCheck {
    /// The start of the query that has no answer yet.
    queried: Option<Moment>,
    /// The end of the wait for that answer, or of a pause.
    pub(super) waits_until: Option<Instant>,
    /// The last pause.
    pause: Duration,
    /// The loader must make this check.
    pub(super) is_given_up: bool,
    failed_at: Option<Instant>,
}

impl PooledCheck {
    /// Ends the queries. A late answer is ignored.
    pub(super) fn end(&mut self) {
        *self = PooledCheck { failed_at: self.failed_at, ..PooledCheck::default() };
    }
}

impl Catalog {
    /// Sends the queries that are due. A check that is still due afterwards needs the loader.
    pub(super) fn query_pools(&mut self, now: Instant) {
        let mut due = Vec::new();
        for (dbname, database) in &mut self.databases {
            let pooled = &mut database.pooled;
            if pooled.waits_until.take_if(|until| *until <= now).is_some() {
                pooled.is_given_up = pooled.queried.take().is_some();
            }
            if database.is_due() && database.may_query_pool() {
                due.push(dbname.clone());
            }
        }
        for dbname in due {
            self.query_pool(dbname, now);
        }
    }

    /// Returns `None` if the pool cannot help.
    fn query_pool(&mut self, dbname: String, now: Instant) -> Option<()> {
        let segment = self.context.segment;
        let node = self.first_choice().filter(|node| Some(*node) == self.default_node)?;
        let database = self.databases.get_mut(&dbname)?;
        let request = database.request.as_ref()?;
        let row = find_row(&segment, &dbname);
        if !self.context.config.shares_connections()
            || row.version == 0
            || row.is_from_standby
            || row.is_for_standbys
        {
            return None;
        }
        let start = start_of(&segment, request);
        let snapshot = database.state.loader.confirmed_snapshot()?.to_owned();
        let worker = find_worker(&segment, node, &dbname)?;
        if start.epoch == row.epoch && database.state.loader.is_pausing() {
            return self.confirm(&dbname, start);
        }
        let may_wait = request.moment.epoch > row.epoch
            || request.moment.time > row.checked_at + 1
            || start.time > row.checked_at + row.interval + CHECK_TIME;
        let pause_limit = if may_wait { URGENT_PAUSE } else { LONGEST_PAUSE };
        if database.pooled.pause > pause_limit {
            return None;
        }
        self.context
            .supervisor
            .send(&Request::QueryPool(worker, PoolQuery { dbname, node, start, snapshot }))
            .ok()?;
        database.pooled.queried = Some(start);
        database.pooled.waits_until = Some(now + ANSWER_TIME);
        Some(())
    }

    pub(super) fn on_pool_answer(&mut self, PoolAnswer { query, result }: PoolAnswer, now: Instant) {
        let Some(Database { pooled, state, .. }) = self.databases.get_mut(&query.dbname) else { return };
        if pooled.queried.take_if(|start| *start == query.start).is_none() {
            return;
        }
        pooled.waits_until = None;
        match result {
            PoolResult::Busy => {
                pooled.pause = FIRST_PAUSE.max(2 * pooled.pause);
                pooled.waits_until = Some(now + pooled.pause);
            }
            PoolResult::Row(row) if state.loader.confirm(&row) => {
                _ = self.confirm(&query.dbname, query.start)
            }
            PoolResult::Row(_) => pooled.is_given_up = true,
            PoolResult::Failed => pooled.failed_at = Some(now),
        }
    }

    /// Publishes that the schema cache was current at this moment.
    fn confirm(&mut self, dbname: &str, start: Moment) -> Option<()> {
        let shared_interval = self.shared_interval();
        let database = self.databases.get_mut(dbname)?;
        let interval = if database.is_resident { CHECK_INTERVAL } else { shared_interval };
        let row = SchemaCacheRow {
            epoch: start.epoch,
            checked_at: start.time,
            interval,
            ..find_row(&self.context.segment, dbname)
        };
        self.writer.put_row(&row);
        database.pooled.end();
        database.finished_at = Some(Instant::now());
        let served = database.request.take_if(|request| request.moment.is_covered_by(&row));
        if database.is_resident {
            database.confirmed_request = served;
        }
        let workers = std::mem::take(&mut database.workers);
        self.wake(workers);
        Some(())
    }
}

impl Database {
    fn may_query_pool(&self) -> bool {
        self.state.connection.is_none()
            && !self.pooled.is_given_up
            && self.pooled.failed_at.is_none_or(|at| at.elapsed() >= FAILURE_PAUSE)
    }
}

/// Returns a worker with a connection to the database on this node, if possible with an idle one.
fn find_worker(segment: &Segment, node: NodeId, dbname: &str) -> Option<usize> {
    let id = database_id(dbname);
    let mut found = None;
    for worker in 0..segment.sizes().workers {
        for index in 0..segment.connections.used(worker, node) {
            let row = segment.connections.get(worker, index, node);
            if row.backend_pid == 0 || row.database_id != id {
                continue;
            }
            found = Some(worker);
            if segment
                .pool_board
                .idle_words(worker, node)
                .get(index)
                .is_some_and(|word| word.load(Relaxed) != 0)
            {
                return found;
            }
        }
    }
    found
}
