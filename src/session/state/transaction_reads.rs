//! Keeps the reads of a transaction on one node.
//!
//! Another node may lag behind it: rows that the transaction has seen would disappear again. The first read
//! chooses the node. A read that only the primary can serve moves the later ones there, too.
//!
//! At REPEATABLE READ and above, all statements see the snapshot of the first one. If the transaction may
//! write, that snapshot must be on the write node: only there, PostgreSQL finds conflicts with later commits.
//! A snapshot cannot move: if it is on a standby, a read of tables that needs the write node fails.

use super::transaction::Transaction;
use crate::route::{Catalog, LeftState, OnWrite, RouteConfig, Volatility};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::halt::Halt;
use crate::session::server::AttachedServer;
use crate::sql::{Access, Isolation, Kind, Name, ParsedQuery, StateChange, Statement};
use crate::types::NodeId;

/// BEGIN as DuckDB spells it. Nothing else identifies its sessions.
const DUCKDB_BEGIN: &[u8] = b"BEGIN TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY";

impl Session {
    /// Lets a session that exports snapshots take them on the write node. DuckDB exports one at any time, and ignores an
    /// error instead of retrying, so it must be recognized before its first read.
    pub(crate) fn note_snapshot_export(&mut self, query: &ParsedQuery, text: &[u8]) {
        self.balance.avoids_standby_snapshots |=
            text == DUCKDB_BEGIN || query.statements.iter().any(exports_snapshot);
    }

    /// Returns the node that must serve the next read of the transaction.
    ///
    /// With `disable_load_balance_on_write = dml_adaptive`, each table decides, unless a snapshot must be kept.
    pub(crate) fn transaction_read_node(&self, routes: &RouteConfig) -> Option<NodeId> {
        let node = self.transaction.as_ref()?.last_read_node?;
        let may_change =
            routes.quirks || matches!(routes.on_write, OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal);
        (!may_change || self.keeps_snapshot()).then_some(node)
    }

    /// Records the node of a statement in a transaction, if it reads.
    pub(crate) fn note_read_node(&mut self, query: &ParsedQuery, node: NodeId) {
        if self.transaction.is_none() {
            return;
        }
        let keeps_snapshot = self.keeps_snapshot();
        let takes_snapshot = |kind: &Kind| is_read(kind) || (keeps_snapshot && is_write(kind));
        let has_read = query.statements.iter().any(|statement| takes_snapshot(&statement.kind));
        if let Some(tx) = self.transaction.as_mut().filter(|_| has_read)
            // The first snapshot counts, although a statement that fails on a standby gets another one.
            && (tx.last_read_node.is_none() || !keeps_snapshot)
        {
            tx.last_read_node = Some(node);
        }
    }

    /// True if the write node must serve all reads, because the transaction keeps its snapshot and may need that node.
    pub(crate) fn needs_snapshot_on_write_node(&self, routes: &RouteConfig) -> bool {
        let may_need_write_node = |tx: &Transaction| {
            !tx.is_read_only() || self.balance.avoids_standby_snapshots || self.state.temp_tables.is_any()
        };
        self.transaction.as_deref().is_some_and(may_need_write_node)
            && !routes.quirks
            && self.keeps_snapshot()
    }

    /// Records that the transaction is about to be rolled back on its standbys only.
    pub(crate) fn note_standby_rollback(&mut self, ctx: &Ctx<'_>) {
        let has_snapshot = self.has_snapshot_elsewhere(ctx);
        self.transaction.iter_mut().for_each(|tx| tx.has_lost_snapshot |= has_snapshot);
    }

    /// True if the query would read tables on `node` with another snapshot than that of the transaction.
    pub(crate) fn would_leave_snapshot(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery, node: NodeId) -> bool {
        let is_lost = self.transaction.as_ref().is_some_and(|tx| tx.has_lost_snapshot);
        let leaves = is_lost || self.has_snapshot_elsewhere(ctx) && !self.has_snapshot_on(Some(node));
        if !leaves || ctx.routes.quirks || self.failed_on().is_some() {
            return false;
        }
        let executed = self.executed_statement(query);
        let statements = executed.as_ref().map_or(&query.statements, |executed| &executed.query.statements);
        let catalog = ctx.shared.relations.catalog(&self.identity.key.database, ctx.shared.now);
        let mut within = statements.iter().take_while(|statement| !statement.kind.ends_transaction());
        within.any(|statement| may_read_tables(statement.run_statement(), &catalog))
    }

    /// Returns the error for such a query. Later transactions take their snapshot on the write node, so a retry succeeds.
    pub(crate) fn reject_second_snapshot(&mut self) -> Halt {
        self.balance.avoids_standby_snapshots = true;
        let text = "could not serialize access: the snapshot of the transaction is on a standby, and this statement cannot \
                    use it; retry the transaction";
        Halt::reject("40001", text)
    }

    /// True in a transaction that is not READ ONLY; always false with `pgpool_quirks`.
    pub(crate) fn is_in_writable_transaction(&self, routes: &RouteConfig) -> bool {
        self.transaction.as_ref().is_some_and(|tx| !tx.is_read_only()) && !routes.quirks
    }

    /// True if all statements of the transaction see the state at its first one.
    fn keeps_snapshot(&self) -> bool {
        let is_fixed = |level| matches!(level, Isolation::RepeatableRead | Isolation::Serializable);
        let level = self.transaction.as_ref().and_then(|tx| tx.isolation());
        level.map_or(self.state.is_repeatable_read, is_fixed)
    }

    /// True if the transaction has its snapshot on another node than the write node.
    pub(crate) fn has_snapshot_elsewhere(&self, ctx: &Ctx<'_>) -> bool {
        let read_node = self.transaction.as_ref().and_then(|tx| tx.last_read_node);
        read_node != self.write_node(ctx) && self.has_snapshot_on(read_node)
    }

    /// True if the transaction has its snapshot on this node, so that later commits do not matter.
    pub(crate) fn has_snapshot_on(&self, node: Option<NodeId>) -> bool {
        let Some(tx) = self.transaction.as_ref().filter(|tx| node.is_some() && tx.last_read_node == node)
        else {
            return false;
        };
        // A node that failed before its first statement has no snapshot.
        let is_open = |link: &AttachedServer| Some(link.node) == node && tx.is_open_on(link);
        self.keeps_snapshot() && self.servers.links.iter().any(is_open)
    }
}

/// True if a statement of a READ ONLY transaction may read other tables than catalogs. Writes do not count: the write node
/// rejects them with PostgreSQL's own error. Nor do functions that change settings, which must run there.
fn may_read_tables(statement: &Statement, catalog: &dyn Catalog) -> bool {
    use Volatility::{StableUserDefined, StableWithoutTime, Volatile};
    let is_table = |name: &Name| !name.name.starts_with("pg_");
    let changes_setting =
        |state: &LeftState| matches!(state.change, StateChange::Setting(_) | StateChange::AnySetting);
    let is_of_user = |name: &Name| {
        matches!(catalog.function(name), Some(StableUserDefined | StableWithoutTime | Volatile))
            && !catalog.left_state(Access::Call, name).iter().flatten().any(changes_setting)
    };
    let only_reads = is_read(&statement.kind) && !statement.modifies && !statement.row_locks;
    matches!(statement.kind, Kind::Do | Kind::Call)
        || exports_snapshot(statement)
        || only_reads
            && (statement.relations.iter().any(is_table) || statement.functions.iter().any(is_of_user))
}

/// True if other sessions will read with the snapshot of the statement. They can import it only on the write node.
fn exports_snapshot(statement: &Statement) -> bool {
    statement.functions.iter().any(|function| &*function.name == "pg_export_snapshot")
}

fn is_read(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Select
            | Kind::CopyTo { .. }
            | Kind::Execute(_)
            | Kind::Declare { .. }
            | Kind::Fetch(_)
            | Kind::Explain { .. }
    )
}

fn is_write(kind: &Kind) -> bool {
    use Kind::{Call, CopyFrom, Delete, Do, Insert, Merge, Other, Unknown, Update};
    matches!(kind, Insert | Update | Delete | Merge | CopyFrom | Call | Do | Other | Unknown)
}
