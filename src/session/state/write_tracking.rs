//! Tracks writes, and keeps reads away from standbys that lack commits which the reads must see.
//!
//! `read_after_write`: a read goes to a standby only if that has replayed these commits. Their WAL position
//! is queried from the primary when it is needed, not at each commit. The position of the standby comes from
//! the replication check or from other sessions, or is queried.

use std::time::{Duration, Instant};

use super::monotonic_reads::{Move, RUNNING, ReadHistory};
use crate::route::adaptive::StatementClass;
use crate::route::{
    OnWrite, Question, ReadAfterWrite, Reason, RouteConfig, WriteKind, changes_definitions, tables_written,
};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::on_demand::OnDemand;
use crate::session::server::LsnWait;
use crate::shm::WrittenTable;
use crate::sql::{Name, ParsedQuery};
use crate::sys::clock;
use crate::types::NodeId;

/// Minimum time between two position queries of a worker to a lagging standby.
const POSITION_QUERY_INTERVAL: Duration = Duration::from_millis(2);
/// Time for which a worker no longer waits for a standby that has not caught up in time.
const WAIT_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of tables that are tracked by name in a transaction.
const MAX_TABLES: usize = 1000;
/// Maximum number of tables that are announced to other sessions by name.
const MAX_ANNOUNCED_TABLES: usize = 100;

/// Writes of a session that its later reads must see.
#[derive(Default)]
pub(crate) struct WriteTracker {
    /// There was a write in an earlier explicit transaction.
    pub(crate) in_earlier_transaction: bool,
    /// There was a write in any statement.
    pub(crate) in_session: bool,
    /// No more WAL positions are queried for the waiting statement.
    pub(crate) positions_queried: bool,
    /// The primary was asked for it. Other sessions may commit faster than it answers, so it is asked only once.
    has_asked_primary: bool,
    /// The waiting statement has the turn to query positions for a move.
    pub(crate) has_turn: bool,
    pub(crate) reads: OnDemand<ReadHistory>,
    pub(crate) last_commit: LastCommit,
    pub(crate) unfinished: OnDemand<UnfinishedWrites>,
    pub(crate) lsn_wait: LsnWait,
}

/// Writes of statements that still run, or whose transaction has not ended.
#[derive(Default)]
pub(crate) struct UnfinishedWrites {
    /// Writes of the last request that belong to a transaction that begins in it.
    pub(crate) before_begin: WriteSet,
    pub(crate) unannounced: UnannouncedWrites,
}

/// Writes of a transaction.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) kind: WriteKind,
    /// Written tables, if the configuration requires them to be tracked.
    pub(crate) tables: Vec<Name>,
}

impl WriteSet {
    pub(crate) fn add(&mut self, write: WriteKind, tables: Vec<Name>) {
        self.kind = self.kind.max(write);
        self.tables.extend(tables);
        self.tables.sort_unstable();
        self.tables.dedup();
        if self.tables.len() > MAX_TABLES {
            self.tables.clear();
            self.kind = WriteKind::AnyTable;
        }
    }
}

/// Written tables that other sessions must be told of before the client learns of the commit.
#[derive(Debug, Default)]
pub(crate) struct UnannouncedWrites {
    tables: Vec<Name>,
    /// There may be others.
    any_table: bool,
    /// Definitions change, so that reads of other tables are affected, too.
    definitions: bool,
}

impl UnannouncedWrites {
    /// True if there is nothing to announce.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.any_table && !self.definitions && self.tables.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.tables.clear();
        (self.any_table, self.definitions) = (false, false);
    }

    /// Records that any table may be written.
    pub(crate) fn add_any(&mut self) {
        self.any_table = true;
    }

    /// Returns the tables in the form that shared memory uses.
    pub(crate) fn written<'a>(&'a self, database: &'a str) -> Vec<WrittenTable<'a>> {
        let tables = self.tables.iter().map(|name| Some((database, &*name.name)));
        tables.chain(self.any_table.then_some(None)).collect()
    }

    pub(crate) fn add(&mut self, tables: &[Name]) {
        for table in tables {
            if !self.any_table && !self.tables.contains(table) {
                self.tables.push(table.clone());
            }
        }
        if self.tables.len() > MAX_ANNOUNCED_TABLES {
            self.tables.clear();
            self.any_table = true;
        }
    }
}

/// WAL position of the session's last commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LastCommit {
    /// The session has written nothing.
    #[default]
    None,
    /// The position is unknown.
    Unknown,
    /// At or before this position of this primary.
    UpTo(NodeId, u64),
}

/// Standbys that this worker recently found lagging.
#[derive(Debug, Default)]
pub(crate) struct LaggingStandbys {
    queried: Vec<(NodeId, Instant)>,
    /// Standbys that have not caught up within the limit of a WAIT FOR LSN.
    timed_out: Vec<(NodeId, Instant)>,
}

impl LaggingStandbys {
    fn add(&mut self, node: NodeId, now: Instant) {
        self.queried.retain(|(other, _)| *other != node);
        self.queried.push((node, now));
    }

    pub(crate) fn add_timed_out(&mut self, node: NodeId, now: Instant) {
        self.timed_out.retain(|(other, _)| *other != node);
        self.timed_out.push((node, now));
    }

    pub(crate) fn has_timed_out(&self, node: NodeId, now: Instant) -> bool {
        self.timed_out
            .iter()
            .any(|(other, at)| *other == node && now.saturating_duration_since(*at) < WAIT_PAUSE)
    }

    fn has(&self, node: NodeId, now: Instant) -> bool {
        self.queried
            .iter()
            .any(|(other, at)| *other == node && now.saturating_duration_since(*at) < POSITION_QUERY_INTERVAL)
    }
}

impl WriteTracker {
    /// Allows the next statement to query WAL positions.
    #[inline]
    pub(crate) fn allow_position_queries(&mut self) {
        (self.positions_queried, self.has_asked_primary, self.has_turn) = (false, false, false);
    }

    /// Handles the result of a position query; `commits`: number of commits before the query.
    pub(crate) fn on_position(
        &mut self,
        ctx: &mut Ctx<'_>,
        question: &Question,
        answer: &[u8],
        commits: u64,
    ) {
        let has_waited = answer == b"success";
        let lsn = match question {
            Question::ReplayLsn(_, needed) if has_waited => Some(*needed),
            _ => std::str::from_utf8(answer).ok().and_then(crate::cluster::probe::parse_last_record_end),
        };
        let shared = &mut *ctx.shared;
        match (question, lsn) {
            (Question::InsertLsn, Some(lsn)) => {
                self.has_asked_primary = true;
                shared.segment.record_primary_position(commits, lsn);
                if let Some(primary) = shared.view.primary.filter(|_| self.last_commit != LastCommit::None) {
                    self.last_commit = LastCommit::UpTo(primary, lsn);
                }
            }
            (Question::ReplayLsn(node, _), Some(lsn)) => {
                shared.segment.note_replayed(*node, lsn);
                if !has_waited {
                    shared.observed.lagging_standbys.add(*node, shared.now);
                }
                self.positions_queried = true;
            }
            (Question::ReplayLsn(node, _), None) if answer == b"timeout" => {
                shared.observed.lagging_standbys.add_timed_out(*node, shared.now);
                self.positions_queried = true;
            }
            _ => self.positions_queried = true,
        }
    }
}

impl Session {
    /// Counts writes for a transaction that begins in the request that is being finished.
    pub(crate) fn keep_for_next_transaction(&mut self, writes: &WriteSet) {
        self.writes.unfinished.before_begin.add(writes.kind, writes.tables.clone());
    }

    /// Records a write without its tables.
    pub(crate) fn note_plain_write(&mut self, write: WriteKind) {
        self.writes.in_session = true;

        match &mut self.transaction {
            Some(tx) => tx.writes.kind = tx.writes.kind.max(write),
            None if write >= WriteKind::NamedTables => self.writes.last_commit = LastCommit::Unknown,
            None => {}
        }
    }

    /// Records a write that is being sent.
    pub(crate) fn note_write(&mut self, ctx: &Ctx<'_>, write: WriteKind, query: &ParsedQuery) {
        if write == WriteKind::SessionState && self.has_snapshot_elsewhere(ctx) {
            // The node of the snapshot gets settings, too; it must serve all reads until data is written.
            self.writes.in_session = true;
            return;
        }
        self.note_plain_write(write);
        let routes = &ctx.routes;
        let mut tables = Vec::new();
        if routes.must_track_tables() && write >= WriteKind::NamedTables {
            tables =
                query.statements.iter().flat_map(|statement| tables_written(statement, routes)).collect();
            if must_announce_tables(routes) {
                self.writes.unfinished.unannounced.any_table |= write == WriteKind::AnyTable;
                self.writes.unfinished.unannounced.definitions |=
                    query.statements.iter().any(changes_definitions);
                self.writes.unfinished.unannounced.add(&tables);
            }
        }
        match &mut self.transaction {
            Some(tx) => tx.writes.add(write, tables),
            // A BEGIN may precede it in the same batch.
            None => self.requests.add_writes(write, tables),
        }
    }

    /// Announces writes before the client is told of a success.
    /// `commits`: the success is that of a transaction, or of a statement outside of one.
    #[inline]
    pub(crate) fn announce_writes(&mut self, ctx: &Ctx<'_>, commits: bool) {
        if commits && self.writes.unfinished.used().is_some_and(|writes| !writes.unannounced.is_empty()) {
            self.announce_commit(ctx);
        }
        if commits && self.result_cache.has_tables_to_invalidate() {
            self.invalidate_cached_results(ctx);
        }
    }

    fn announce_commit(&self, ctx: &Ctx<'_>) {
        let mut written = self.writes.unfinished.unannounced.written(&self.identity.key.database);
        let (segment, routes) = (&ctx.shared.segment, &ctx.routes);
        if routes.on_write == OnWrite::DmlAdaptiveGlobal {
            let now = clock::monotonic_micros();
            written.iter().for_each(|table| segment.note_written(*table, now));
        }
        if routes.read_after_write == ReadAfterWrite::Global {
            written.extend(self.writes.unfinished.unannounced.definitions.then_some(None));
            segment.note_commit(&written);
        }
    }

    /// Clears the announced writes after the end of a transaction, unless later requests are outstanding.
    pub(crate) fn clear_announced_writes(&mut self) {
        let is_all_answered = self.requests.is_all_answered();
        if is_all_answered {
            self.result_cache.clear_tables_to_invalidate();
        }
        if let Some(writes) = self.writes.unfinished.used_mut() {
            if is_all_answered {
                writes.unannounced.clear();
            }
            writes.before_begin = WriteSet::default();
        }
    }

    /// Returns the load balance node, or the write node if the former lacks commits that the read must see.
    /// The error is the position query needed to decide.
    pub(crate) fn up_to_date_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        write_node: Option<NodeId>,
        required_commit: u64,
        class: StatementClass,
    ) -> Result<Option<NodeId>, Question> {
        let mut node = self.requests.batch_node().or_else(|| self.read_node(ctx, class)).or(write_node);
        let is_monotonic = ctx.routes.monotonic_reads;
        if ctx.routes.read_after_write == ReadAfterWrite::Off && !is_monotonic || self.has_snapshot_on(node) {
            return Ok(node);
        }
        self.end_reads(ctx);
        if is_monotonic
            && self.requests.batch_node().is_none()
            && self.transaction_read_node(&ctx.routes).is_none()
        {
            node = node.map(|drawn| self.move_or_stay(ctx, drawn)).transpose()?;
        }
        let Some(standby) = node.filter(|_| node != write_node) else { return Ok(node) };
        let seen =
            if is_monotonic { self.writes.reads.required_commit(&ctx.shared.segment, standby) } else { 0 };
        let is_current = self.has_commit(ctx, standby, seen, Some(Move::Return))?
            && match (ctx.routes.read_after_write, self.writes.last_commit) {
                (ReadAfterWrite::Off, _) | (ReadAfterWrite::Session, LastCommit::None) => true,
                (ReadAfterWrite::Session, LastCommit::UpTo(primary, lsn))
                    if ctx.shared.view.primary == Some(primary) =>
                {
                    self.has_position(ctx, standby, Some(lsn))?
                }
                (ReadAfterWrite::Session, _) => self.has_position(ctx, standby, None)?,
                (ReadAfterWrite::Global, _) => self.has_commit(ctx, standby, required_commit, None)?,
            };
        Ok(if is_current { node } else { self.read_on(write_node) })
    }

    /// True if the standby is known to have a commit. A query for a move must wait for its turn.
    pub(super) fn has_commit(
        &mut self,
        ctx: &mut Ctx<'_>,
        standby: NodeId,
        commit: u64,
        purpose: Option<Move>,
    ) -> Result<bool, Question> {
        let segment = &ctx.shared.segment;
        if commit <= segment.replayed(standby).1 || commit == RUNNING {
            return Ok(commit != RUNNING);
        }
        let (known, lsn) = segment.known_position();
        let result = self.has_position(ctx, standby, (commit <= known).then_some(lsn));
        let (Err(question), Some(purpose)) = (&result, purpose) else { return result };
        // A read that has another node must not wait for a connection to this one.
        let asked = ctx.shared.view.primary.filter(|_| *question == Question::InsertLsn).unwrap_or(standby);
        let pool = self.servers.shared_pooling.shared_pool.as_ref();
        let is_available = self.servers.is_node_responsive(ctx.shared, asked)
            && !pool.is_some_and(|(_, pool)| ctx.pool.is_exhausted(pool, asked));
        self.writes.has_turn = self.writes.has_turn
            || is_available && ctx.shared.observed.move_turns.take(purpose, ctx.shared.now);
        if self.writes.has_turn { result } else { Ok(false) }
    }

    /// True if the standby is known to have replayed a position; `None`: the current one of the primary.
    fn has_position(&self, ctx: &Ctx<'_>, standby: NodeId, needed: Option<u64>) -> Result<bool, Question> {
        let shared = &*ctx.shared;
        let Some(needed) = needed else {
            let may_ask = !self.writes.positions_queried
                && !self.writes.has_asked_primary
                && shared.view.primary.is_some()
                && self.write_node(ctx) == shared.view.primary;
            return if may_ask { Err(Question::InsertLsn) } else { Ok(false) };
        };
        let (replayed, _) = shared.segment.replayed(standby);
        if replayed >= needed {
            // Lets the next read decide by the commit number.
            shared.segment.note_replayed(standby, replayed);
            return Ok(true);
        }
        // The query would be the first statement of the transaction there, and its snapshot would be too old.
        let may_ask = !self.writes.positions_queried
            && self.transaction.is_none()
            && !shared.observed.lagging_standbys.has(standby, shared.now);
        if may_ask { Err(Question::ReplayLsn(standby, needed)) } else { Ok(false) }
    }

    /// Returns the write node for a read, because the load balance node lacks earlier writes.
    fn read_on(&mut self, write_node: Option<NodeId>) -> Option<NodeId> {
        self.balance.rule = Reason::NotReplayed.rule_number();
        write_node
    }
}

/// True if other sessions must be told which tables are written.
fn must_announce_tables(routes: &RouteConfig) -> bool {
    routes.on_write == OnWrite::DmlAdaptiveGlobal || routes.read_after_write == ReadAfterWrite::Global
}
