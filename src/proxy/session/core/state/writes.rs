//! The writes of a session that later reads must see, in this session and in others.

use super::ServerState;
use crate::session::client::Ctx;
use crate::session::core::requests::{Requests, WriteSet};
use crate::session::on_demand::OnDemand;
use base::sys::clock;
use base::types::NodeId;
use routing::catalog::Effects;
use routing::route::{OnWrite, RouteConfig, WriteKind};
use routing::statement::route_cache::{Basis, RouteEntry};
use sql::{ParsedQuery, Statement};
use state::shm::{TableId, Written};
use state::view::ClusterView;
use std::num::NonZeroU64;

/// Maximum number of tables that are announced to other sessions by name.
const MAX_ANNOUNCED_TABLES: usize = 100;

/// Writes of a session that its later reads must see.
#[derive(Default)]
pub(crate) struct WriteTracker {
    /// There was a write in an earlier explicit transaction.
    pub(super) in_earlier_transaction: bool,
    /// There was a write in any statement.
    pub(super) in_session: bool,

    last_commit: LastCommit,
    /// A commit number after the last commit of the session, if one is known.
    commit_number: Option<NonZeroU64>,
    pub(super) unfinished: OnDemand<UnfinishedWrites>,
}

/// Writes of statements that still run, or whose transaction has not ended.
#[derive(Default)]
pub(crate) struct UnfinishedWrites {
    /// Writes of the last request that belong to a transaction that begins in it.
    pub(super) before_begin: WriteSet,
    unannounced: UnannouncedWrites,
}

share_default!(UnfinishedWrites);

/// Written tables that other sessions must be told of before the client learns of the commit.
#[derive(Debug, Default)]
pub(crate) struct UnannouncedWrites {
    tables: Vec<TableId>,
    /// The definitions by which the tables were found.
    basis: Option<Basis>,
    /// There may be others.
    any_table: bool,
    /// Definitions change, so that reads of other tables are affected, too.
    definitions: bool,
    /// Reads in other databases are affected, too. Implies `any_table`.
    other_databases: bool,
}

/// WAL position of the session's last commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LastCommit {
    /// The session has written nothing.
    #[default]
    None,
    /// The position is unknown.
    Unknown,
    /// At or before this position of this primary. A `NodeId` would make each session larger.
    UpTo(u32, u64),
}

impl UnannouncedWrites {
    /// True if there is nothing to announce.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.any_table && !self.definitions && self.tables.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.tables.clear();
        self.basis = None;
        self.any_table = false;
        self.definitions = false;
        self.other_databases = false;
    }

    /// Records that any table of the database may be written.
    pub(crate) fn add_any(&mut self) {
        self.any_table = true;
    }

    /// Records that anything in any database may be written.
    pub(crate) fn add_other_databases(&mut self) {
        self.any_table = true;
        self.other_databases = true;
    }

    /// Returns the tables in the form that shared memory uses.
    pub(crate) fn written<'a>(&'a self, ctx: &'a Ctx<'_>) -> Vec<Written<'a>> {
        let database = ctx.client.key().dbname();
        // A statement may have waited for the lock of DDL, and then have run a new trigger.
        let any_table =
            self.any_table || self.basis.is_some_and(|basis| basis.has_changed(&ctx.shared.segment));
        let tables = self.tables.iter().map(|table| Written::Table(database, *table));
        let unnamed = if self.other_databases { Written::AllDatabases } else { Written::Database(database) };
        tables.chain(any_table.then_some(unnamed)).collect()
    }

    /// Adds the tables that a text writes according to its route cache entry.
    pub(crate) fn add(&mut self, tables: &[TableId], entry: &RouteEntry) {
        if !tables.is_empty() && !entry.effects.relations.is_empty() {
            self.basis = Some(self.basis.map_or(entry.basis(), |basis| basis.join(entry.basis())));
        }
        for table in tables {
            if !self.any_table && !self.tables.contains(table) {
                self.tables.push(*table);
            }
        }
        if self.tables.len() > MAX_ANNOUNCED_TABLES {
            self.tables.clear();
            self.any_table = true;
        }
    }
}

impl WriteTracker {
    pub(crate) fn last_commit(&self) -> LastCommit {
        self.last_commit
    }

    pub(crate) fn in_session(&self) -> bool {
        self.in_session
    }

    /// Counts writes for a transaction that begins in the request that is being finished.
    pub(crate) fn keep_for_next_transaction(&mut self, writes: &WriteSet) {
        self.unfinished.before_begin.add(writes.kind(), writes.tables().to_vec());
    }

    #[inline(never)]
    pub(crate) fn announce_commit(&self, ctx: &Ctx<'_>) {
        let database = ctx.client.key().dbname();
        let mut written = self.unfinished.unannounced.written(ctx);
        let segment = &ctx.shared.segment;
        let routes = &ctx.routes;
        if routes.on_write == OnWrite::DmlAdaptiveGlobal {
            let now = clock::monotonic_micros();
            for table in written.iter() {
                segment.commit_log.note_written(*table, now);
            }
        }
        if routes.must_announce_commits() {
            if self.unfinished.unannounced.definitions {
                written.push(Written::Database(database));
            }
            segment.commit_log.note_commit(&written);
        }
    }

    /// Clears the announced writes after the end of a transaction, unless later requests are outstanding.
    pub(crate) fn clear_announced_writes(&mut self, requests: &Requests) {
        let is_all_answered = requests.is_all_answered();

        if let Some(writes) = self.unfinished.used_mut() {
            if is_all_answered {
                writes.unannounced.clear();
            }
            writes.before_begin = WriteSet::default();
        }
    }

    /// True if other sessions must be told of the next commit.
    #[inline]
    pub(crate) fn has_unannounced_writes(&self) -> bool {
        self.unfinished.used().is_some_and(|writes| !writes.unannounced.is_empty())
    }

    /// Records a position that the primary has had after the last commit of the session.
    pub(crate) fn note_primary_position(&mut self, primary: Option<NodeId>, lsn: u64) {
        if let Some(primary) = primary
            && self.last_commit != LastCommit::None
        {
            self.last_commit = LastCommit::UpTo(primary as u32, lsn);
        }
    }

    /// True if the position of the last commit comes from a former primary. WAL positions of different primaries
    /// cannot be compared.
    pub(crate) fn has_outdated_position(&self, view: &ClusterView) -> bool {
        matches!(self.last_commit, LastCommit::UpTo(primary, _) if view.primary != Some(primary as NodeId))
    }

    /// Records a commit whose position is not known.
    pub(crate) fn note_unknown_commit(&mut self) {
        self.last_commit = LastCommit::Unknown;
        self.commit_number = None;
    }

    /// Forgets the position of the last commit, which came from a former primary.
    pub(crate) fn forget_position(&mut self) {
        self.last_commit = LastCommit::Unknown;
    }

    /// Gives the last commit a number, unless it has one. No write may be outstanding.
    #[inline(never)]
    pub(crate) fn number_last_commit(&mut self, ctx: &mut Ctx<'_>) {
        if self.last_commit != LastCommit::None && self.commit_number.is_none() {
            let log = &ctx.shared.segment.commit_log;
            self.commit_number = NonZeroU64::new(log.commits() + 1);
            ctx.pool.position_refresh.on_commit(log, ctx.shared.now);
        }
    }

    /// Returns the commit that a standby needs for all writes of the session; `None` if that is unknown.
    pub(crate) fn required_commit(&self) -> Option<u64> {
        if self.last_commit == LastCommit::None { Some(0) } else { self.commit_number.map(NonZeroU64::get) }
    }
}

impl ServerState {
    /// Records a write without its tables.
    pub(crate) fn note_plain_write(&mut self, write: WriteKind) {
        self.writes.in_session = true;

        match &mut self.transaction {
            Some(tx) => tx.writes.raise(write),
            None if write >= WriteKind::NamedTables => self.writes.note_unknown_commit(),
            None => {}
        }
    }

    /// Records a write that is being sent.
    pub(crate) fn note_write(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &mut Requests,
        mut write: WriteKind,
        query: &ParsedQuery,
        has_snapshot_elsewhere: bool,
    ) {
        if write == WriteKind::SessionState && has_snapshot_elsewhere {
            // The node of the snapshot gets settings, too; it must serve all reads until data is written.
            self.writes.in_session = true;
            return;
        }
        self.note_plain_write(write);
        let mut tables = Vec::new();
        if ctx.routes.must_track_tables() && write >= WriteKind::NamedTables {
            let entry =
                ctx.client.route_entry_of(query).cloned().unwrap_or_else(|| self.route_entry(ctx, query));
            if entry.effects.writes_any && query.uses_objects() {
                write = WriteKind::AnyTable;
            }
            tables.clone_from(&entry.effects.written);
            if must_announce_tables(&ctx.routes) {
                // Temporary relations belong to one session, which reads them on the primary.
                let is_shared_ddl =
                    |it: &Statement| it.changes_definitions() && it.run_statement().creates_temp.is_empty();
                let has_ddl = query.statements.iter().any(is_shared_ddl);
                let unannounced = &mut self.writes.unfinished.unannounced;
                unannounced.any_table |= write == WriteKind::AnyTable;
                unannounced.definitions |= has_ddl;
                unannounced.add(&tables, &entry);
                if may_leave_database(query, &entry.effects) {
                    unannounced.add_other_databases();
                }
            }
        }
        match &mut self.transaction {
            Some(tx) => tx.writes.add(write, tables),
            // A BEGIN may precede it in the same sync group.
            None => requests.add_writes(write, tables),
        }
    }
}

/// True if other sessions must be told which tables are written.
fn must_announce_tables(routes: &RouteConfig) -> bool {
    routes.on_write == OnWrite::DmlAdaptiveGlobal || routes.must_announce_commits()
}

/// True if a text or its code may write outside of its database.
pub(crate) fn may_leave_database(query: &ParsedQuery, effects: &Effects) -> bool {
    query.may_affect_other_databases()
        || (effects.writes_any && effects.may_leave_database && query.uses_objects())
}
