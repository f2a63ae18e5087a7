//! Keeps the reads of a transaction on one node.
//!
//! Another node may lag behind it: rows that the transaction has seen would disappear again. The first read
//! chooses the node. A read that only the primary can serve moves the later ones there, too.
//!
//! At REPEATABLE READ and above, all statements see the snapshot of the first one. If the transaction may
//! write, that snapshot must be on the write node: only there, PostgreSQL finds conflicts with later commits.
//! A snapshot cannot move: if it is on a standby, a read of tables that needs the write node fails.

use super::ServerState;
use super::transaction::Transaction;
use base::types::NodeId;
use routing::route::{OnWrite, Reason, RouteConfig};
use sql::{Isolation, Kind, ParsedQuery, Statement};

/// BEGIN as DuckDB spells it. Nothing else identifies its sessions.
const DUCKDB_BEGIN: &[u8] = b"BEGIN TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY";

impl ServerState {
    /// Lets a session that exports snapshots take them on the write node. DuckDB exports one at any time, and ignores an
    /// error instead of retrying, so it must be recognized before its first read.
    pub(crate) fn note_snapshot_export(&mut self, query: &ParsedQuery, text: &[u8]) {
        self.avoids_standby_snapshots |=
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

    /// Records the node of a statement in a transaction, if it reads. `rule`: number of the rule that chose the node.
    pub(crate) fn note_read_node(&mut self, query: &ParsedQuery, node: NodeId, rule: u8) {
        let Some(tx) = &mut self.transaction else { return };
        tx.has_changed_rows |= query
            .statements
            .iter()
            .any(|it| matches!(it.kind, Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge));
        let keeps_snapshot = self.keeps_snapshot();
        let takes_snapshot = |kind: &Kind| is_read(kind) || (keeps_snapshot && is_write(kind));
        let has_read = query.statements.iter().any(|statement| takes_snapshot(&statement.kind));
        if let Some(tx) = self.transaction.as_mut()
            && has_read
            // The first snapshot counts, although a statement that fails on a standby gets another one.
            && (tx.last_read_node.is_none() || !keeps_snapshot)
        {
            tx.last_read_node = Some(node);
            tx.has_movable_reads = rule == Reason::WritableTransaction.rule_number();
        }
    }

    /// Records a read that the query cache has answered. `commit`: the last one to its tables.
    pub(crate) fn note_cached_read(&mut self, commit: u64) {
        if let Some(tx) = &mut self.transaction {
            tx.cached_commit = tx.cached_commit.max(Some(commit));
        }
    }

    /// Returns the commit that a standby needs to have all that the query cache has shown to the transaction, or 0.
    #[inline]
    pub(crate) fn cached_commit(&self) -> u64 {
        self.transaction.as_ref().and_then(|tx| tx.cached_commit).unwrap_or(0)
    }

    /// True if the write node must serve all reads, because the transaction keeps its snapshot and may need that node.
    pub(super) fn needs_snapshot_on_write_node(&self, routes: &RouteConfig) -> bool {
        let may_need_write_node = |tx: &Transaction| {
            !tx.is_read_only() || self.avoids_standby_snapshots || self.temp_tables.is_any()
        };
        self.transaction.as_deref().is_some_and(may_need_write_node)
            && !routes.quirks
            && self.keeps_snapshot()
    }

    /// Lets the later transactions of the session take their snapshots on the write node.
    pub(crate) fn avoid_standby_snapshots(&mut self) {
        self.avoids_standby_snapshots = true;
    }

    /// True if the write node could end the transaction as idle while it reads on a standby.
    pub(super) fn may_time_out_on_write_node(&self, tx: &Transaction) -> bool {
        tx.write_node().is_some() && !self.keeps_snapshot() && self.has_short_idle_limit()
    }

    /// True if a server could end a transaction as idle while its reads are answered elsewhere.
    pub(crate) fn has_short_idle_limit(&self) -> bool {
        /// Some providers set a limit of a day, which must not end load balancing.
        const HARMLESS: std::time::Duration = std::time::Duration::from_secs(3600);
        self.gucs().transaction_limits()[0].get().is_some_and(|limit| limit < HARMLESS)
    }

    /// True in a transaction that is not READ ONLY; always false with `pgpool_quirks`.
    pub(crate) fn is_in_writable_transaction(&self, routes: &RouteConfig) -> bool {
        self.transaction.as_ref().is_some_and(|tx| !tx.is_read_only()) && !routes.quirks
    }

    /// True if all statements of the transaction see the state at its first one.
    pub(crate) fn keeps_snapshot(&self) -> bool {
        let is_fixed = |level| matches!(level, Isolation::RepeatableRead | Isolation::Serializable);
        let level = self.transaction.as_ref().and_then(|tx| tx.isolation());
        level.map_or(self.is_repeatable_read, is_fixed)
    }

    /// True in a transaction that may not have taken its first snapshot yet.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        self.transaction.as_ref().is_some_and(|tx| tx.last_read_node.is_none() && !tx.has_changed_rows)
    }
}

/// True if the statement returns its snapshot. Other sessions can import it only on the write node, and only there it lists the
/// open transactions.
pub(crate) fn exports_snapshot(statement: &Statement) -> bool {
    statement.functions.iter().any(|function| {
        matches!(&*function.name, "pg_export_snapshot" | "pg_current_snapshot" | "txid_current_snapshot")
    })
}

pub(crate) fn is_read(kind: &Kind) -> bool {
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
