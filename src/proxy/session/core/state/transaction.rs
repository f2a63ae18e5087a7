//! The client's explicit transaction: where it is open, what it has written, and how it ends on all nodes.
//!
//! Its write node is the primary. pgbalancer opens it on other nodes when a read is sent there; they have
//! only read, so it is ended there after the write node. BEGIN is answered by pgbalancer
//! (`transaction::deferred_begin`); the write node gets it with the first statement sent there, or before the first read on a
//! standby (`transaction::start_time`). A READ ONLY transaction on a standby is never opened on the primary.

use std::borrow::Cow;
use std::cell::Cell;
use std::time::Instant;

use super::ServerState;
use super::pinned::Pin;
use crate::session::client::Ctx;
use crate::session::core::requests::{Requests, WriteSet};
use crate::session::halt::ErrorReply;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::error_origin::ErrorCode;
use routing::route::{RouteConfig, WriteKind};
use sql::{BeginOptions, Isolation, Kind, ParsedQuery, StateChange};

/// An explicit transaction.
pub(crate) struct Transaction {
    /// The write node. `None`: it has received no statement yet, and does not know of the transaction.
    write_node: Option<NodeId>,
    /// Options of BEGIN and SET TRANSACTION. `None`: it began in a way that cannot be repeated on other nodes.
    options: Option<BeginOptions>,
    pub(super) writes: WriteSet,
    /// The transaction has run INSERT, UPDATE, DELETE or MERGE. Other `writes`, such as SET and LOCK, take no snapshot.
    pub(super) has_changed_rows: bool,

    /// A local setting has a value that only the write node knows.
    pub(super) has_unknown_setting: bool,
    /// The standby with its snapshot was rolled back, but the transaction continues.
    has_lost_snapshot: bool,
    /// Its reads so far have used the primary only because the transaction may write.
    pub(super) has_movable_reads: bool,
    /// The transaction has read on a standby while the write node was unavailable for its BEGIN.
    has_missed_begin: bool,
    /// A statement that no server has received has dropped the unnamed portal.
    has_dropped_portal: bool,
    /// Node on which a statement failed; it gets all statements until ROLLBACK.
    pub(super) failed_on: Option<NodeId>,
    /// Node that serves the next read, unless only the primary can; see `transaction_reads`.
    pub(super) last_read_node: Option<NodeId>,
    /// Newest commit that results of the query cache have shown to it. `None`: it has received no such result.
    pub(super) cached_commit: Option<u64>,
    /// Commit that its snapshot must have; 0 until its first read is routed.
    snapshot_commit: Cell<u64>,
    /// Fingerprint of the load-balanced read that has chosen the node of its snapshot.
    first_read: Cell<Option<u64>>,
    started: Instant,
    /// Set if it has failed, and no server answers for it.
    aborted: Option<Box<Aborted>>,
}

/// State of a transaction without server.
pub(crate) struct Aborted {
    /// SQLSTATE and message for the loss of one of its nodes. `None` if a statement has failed before the write node knew of the
    /// transaction.
    loss: Option<(ErrorCode<'static>, String)>,
    /// The transaction was rolled back on its other nodes.
    rolled_back: bool,
}

impl Transaction {
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    pub(crate) fn writes(&self) -> &WriteSet {
        &self.writes
    }

    pub(crate) fn has_lost_snapshot(&self) -> bool {
        self.has_lost_snapshot
    }

    pub(crate) fn has_movable_reads(&self) -> bool {
        self.has_movable_reads
    }

    pub(crate) fn has_missed_begin(&self) -> bool {
        self.has_missed_begin
    }

    pub(crate) fn has_dropped_portal(&self) -> bool {
        self.has_dropped_portal
    }

    /// Records a read that cannot wait for the write node. That is harmless if this node has received the BEGIN already.
    pub(crate) fn note_missed_begin(&mut self) {
        self.has_missed_begin |= self.write_node.is_none();
    }

    pub(crate) fn last_read_node(&self) -> Option<NodeId> {
        self.last_read_node
    }

    pub(crate) fn aborted(&self) -> Option<&Aborted> {
        self.aborted.as_deref()
    }

    pub(crate) fn failed_on(&self) -> Option<NodeId> {
        self.failed_on
    }

    pub(crate) fn write_node(&self) -> Option<NodeId> {
        self.write_node
    }

    fn new(write_node: Option<NodeId>, started: Instant) -> Transaction {
        Transaction {
            write_node,
            options: None,
            writes: WriteSet::default(),
            has_changed_rows: false,

            has_unknown_setting: false,
            has_lost_snapshot: false,
            has_movable_reads: false,
            has_missed_begin: false,
            has_dropped_portal: false,
            failed_on: None,
            last_read_node: None,
            cached_commit: None,
            snapshot_commit: Cell::new(0),
            first_read: Cell::new(None),
            started,
            aborted: None,
        }
    }

    /// Records the status that a node reports after a request. `has_read`: it may have served the first read.
    pub(crate) fn note_status(&mut self, node: NodeId, status: TxStatus, has_read: bool) {
        if has_read {
            self.last_read_node = Some(node);
        }
        match status {
            TxStatus::Failed => self.failed_on = Some(node),
            // Another node does not know of the failure: it has parsed ROLLBACK TO, but not executed it.
            _ => {
                self.failed_on.take_if(|failed| *failed == node);
            }
        }
    }

    /// True if it has read, and this node may not know that.
    pub(crate) fn has_read_elsewhere(&self, node: NodeId) -> bool {
        self.cached_commit.is_some() || self.last_read_node.is_some_and(|read| read != node)
    }

    /// Returns the commit that its snapshot must have: the `newest` one at the arrival of its first read. `is_retry`: the read
    /// has waited for a WAL position. Commits during a wait do not count, or no standby of a busy database would ever qualify.
    pub(crate) fn fix_snapshot_commit(&self, newest: u64, is_retry: bool) -> u64 {
        if self.snapshot_commit.get() == 0 || (!is_retry && self.last_read_node.is_none()) {
            self.snapshot_commit.set(newest);
        }
        self.snapshot_commit.get()
    }

    /// Records the fingerprint of the read that chooses the node of its snapshot.
    pub(crate) fn note_first_read(&self, fingerprint: u64) {
        self.first_read.set(Some(fingerprint));
    }

    pub(crate) fn first_read(&self) -> Option<u64> {
        self.first_read.get()
    }

    /// True if it was begun as READ ONLY.
    pub(crate) fn is_read_only(&self) -> bool {
        self.options.as_ref().and_then(|options| options.read_only) == Some(true)
    }

    /// True if other nodes may join.
    pub(super) fn can_join_nodes(&self) -> bool {
        self.options.is_some()
    }

    /// True if the isolation level is SERIALIZABLE, which standbys do not support.
    /// `default`: whether `default_transaction_isolation` is.
    pub(super) fn is_serializable(&self, default: bool) -> bool {
        match self.options.as_ref().and_then(|options| options.isolation) {
            Some(isolation) => isolation == Isolation::Serializable,
            None => default,
        }
    }

    /// Returns the isolation level of BEGIN or SET TRANSACTION.
    pub(super) fn isolation(&self) -> Option<Isolation> {
        self.options.as_ref().and_then(|options| options.isolation)
    }

    /// Returns the options of the next transaction after AND CHAIN. `after_error`: whether an error keeps them.
    pub(crate) fn next_options(&self, after_error: bool) -> Option<BeginOptions> {
        let is_reset = self.failed_on.is_some() && !after_error;
        if !is_reset {
            return self.options;
        }
        // A server keeps the options that an earlier AND CHAIN has passed on. Only the write node knows them then.
        let is_known = self.failed_on != self.write_node || self.options == Some(BeginOptions::default());
        if is_known && self.options.is_some() { Some(BeginOptions::default()) } else { None }
    }

    /// Returns the BEGIN for a node that joins. Only the write node gets READ WRITE and SERIALIZABLE, which a standby rejects.
    pub(crate) fn begin_sql(&self, is_write_node: bool) -> Cow<'static, str> {
        let options = self.options.unwrap_or_default();
        let level = match options.isolation {
            Some(Isolation::RepeatableRead) => " ISOLATION LEVEL REPEATABLE READ",
            Some(Isolation::ReadCommitted) => " ISOLATION LEVEL READ COMMITTED",
            Some(Isolation::ReadUncommitted) => " ISOLATION LEVEL READ UNCOMMITTED",
            Some(Isolation::Serializable) if is_write_node => " ISOLATION LEVEL SERIALIZABLE",
            Some(Isolation::Serializable) | None => "",
        };
        let access = match options.read_only {
            Some(true) => " READ ONLY",
            Some(false) if is_write_node => " READ WRITE",
            _ => "",
        };
        let deferrable = match options.deferrable {
            Some(true) => " DEFERRABLE",
            Some(false) => " NOT DEFERRABLE",
            None => "",
        };
        match (level, access, deferrable) {
            ("", "", "") => "BEGIN".into(),
            _ => ["BEGIN", level, access, deferrable].concat().into(),
        }
    }

    /// True if losing the node aborts the transaction.
    pub(crate) fn depends_on(&self, node: NodeId) -> bool {
        self.write_node == Some(node) || self.failed_on == Some(node)
    }

    /// Records that the write node has received the BEGIN.
    pub(crate) fn open_on_write_node(&mut self, node: NodeId) {
        self.write_node = Some(node);
    }

    /// Records that the next connection to a node needs the BEGIN again. The former one has run nothing but settings.
    pub(crate) fn forget_begin(&mut self, node: NodeId) {
        self.write_node.take_if(|it| *it == node);
    }

    /// Records that the transaction fails on its write node, and returns that.
    pub(crate) fn fail_on_write_node(&mut self) -> Option<NodeId> {
        self.failed_on = self.write_node;
        self.write_node
    }

    /// Records ROLLBACK TO. With `pgpool_quirks` it also ends the effect of earlier writes on routing.
    pub(crate) fn recover(&mut self, routes: &RouteConfig) {
        self.failed_on = None;
        if routes.quirks {
            self.writes = WriteSet::default();
        }
    }

    /// Records a local setting whose value only the write node knows.
    pub(crate) fn note_unknown_setting(&mut self) {
        self.writes.raise(WriteKind::AnyTable);
        self.has_unknown_setting = true;
    }

    /// Records that the standby with the snapshot is rolled back.
    pub(crate) fn lose_snapshot(&mut self) {
        self.has_lost_snapshot = true;
    }

    /// Keeps later reads from returning to a node, which lacks the snapshot.
    pub(crate) fn leave_read_node(&mut self, node: NodeId, write_node: Option<NodeId>) {
        if self.last_read_node == Some(node) {
            self.last_read_node = write_node.or(Some(node));
        }
    }

    /// Applies SET TRANSACTION, as if its modes had been part of BEGIN. Returns whether other nodes must join again.
    pub(crate) fn set_modes(&mut self, modes: BeginOptions) -> bool {
        let Some(all) = &mut self.options else { return false };
        all.isolation = modes.isolation.or(all.isolation);
        all.read_only = modes.read_only.or(all.read_only);
        all.deferrable = modes.deferrable.or(all.deferrable);
        modes.isolation.is_some() || modes.deferrable.is_some()
    }
}

impl ServerState {
    /// Drops the unnamed portal only in the session. Its server must close it before the client uses it again.
    pub(crate) fn drop_unnamed_portal(&mut self) {
        if let Some(registry) = self.prepared.used_mut() {
            registry.close_portal(b"");
        }
        if let Some(tx) = &mut self.transaction {
            tx.has_dropped_portal = true;
        }
    }

    /// Returns the transaction status that the client sees.
    #[inline]
    pub(crate) fn status(&self) -> TxStatus {
        match &self.transaction {
            None => TxStatus::Idle,
            Some(tx) if tx.failed_on.is_some() || tx.aborted.is_some() => TxStatus::Failed,
            Some(_) => TxStatus::InTransaction,
        }
    }

    pub(crate) fn open_transaction(
        &mut self,
        now: Instant,
        write_node: Option<NodeId>,
        mut options: Option<BeginOptions>,
    ) {
        if let Some(options) = &mut options
            && options.read_only.is_none()
            && self.settings().is_read_only_by_default()
        {
            options.read_only = Some(true);
        }
        let writes = self.writes.unfinished.used_mut().map(|writes| std::mem::take(&mut writes.before_begin));
        self.transaction = Some(Box::new(Transaction {
            options,
            writes: writes.unwrap_or_default(),
            ..Transaction::new(write_node, now)
        }));
    }

    /// Counts the writes of the transaction for the next one of the same request, too: they may come after its end.
    pub(crate) fn keep_later_writes(&mut self) {
        if let Some(tx) = &self.transaction {
            self.writes.unfinished.before_begin.add(tx.writes.kind(), tx.writes.tables().to_vec());
        }
    }

    /// Tracks the default isolation level.
    pub(crate) fn note_default_isolation(&mut self, kind: &Kind) {
        let level = match kind {
            Kind::Set { name, value, .. } if &**name == "default_transaction_isolation" => {
                value.as_deref().map_or(self.initial_isolation, Isolation::parse)
            }
            Kind::SetTransaction { session: true, options } if options.isolation.is_some() => {
                options.isolation
            }
            Kind::Reset { name } if &**name == "default_transaction_isolation" => self.initial_isolation,
            Kind::ResetAll | Kind::DiscardAll => self.initial_isolation,
            _ => return,
        };
        self.set_default_isolation(level);
    }

    /// Assumes at least this level from now on. If the session overrides it, that only costs speed.
    pub(crate) fn raise_default_isolation(&mut self, level: Isolation) {
        self.initial_isolation = self.initial_isolation.max(Some(level));
        self.is_serializable |= level == Isolation::Serializable;
        self.is_repeatable_read |= level >= Isolation::RepeatableRead;
    }

    pub(crate) fn set_default_isolation(&mut self, level: Option<Isolation>) {
        // Within a transaction they stay set, since a rollback may restore them.
        let may_return = self.transaction.is_some();
        let is_serializable = level == Some(Isolation::Serializable);
        let is_repeatable_read = is_serializable || level == Some(Isolation::RepeatableRead);
        self.is_serializable = is_serializable || (self.is_serializable && may_return);
        self.is_repeatable_read = is_repeatable_read || (self.is_repeatable_read && may_return);
    }

    /// Keeps the session, or its transaction, on the only connection that has a setting.
    pub(crate) fn note_untracked_setting(&mut self, node: NodeId, name: &str, local: bool) {
        if !local {
            self.add_pin(Pin::after(&StateChange::Setting(name.into()), node, ""));
        } else if let Some(tx) = &mut self.transaction {
            tx.note_unknown_setting();
        }
    }

    /// Returns the node for everything but reads: the transaction's node, or else the primary.
    #[inline(always)]
    pub(crate) fn write_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let primary = ctx.view.default_node();
        self.transaction.as_ref().and_then(|tx| tx.write_node).or(primary)
    }

    /// Returns the node on which the transaction has failed.
    pub(crate) fn failed_on(&self) -> Option<NodeId> {
        self.transaction.as_ref().and_then(|tx| tx.failed_on)
    }

    /// Returns the node on which the transaction has failed, or `None` if the end of the transaction is outstanding.
    /// Only that can be outstanding, since a failed transaction rejects everything else.
    pub(crate) fn still_failed_on(&self, requests: &Requests) -> Option<NodeId> {
        let node = self.failed_on()?;
        if requests.has_effects() { None } else { Some(node) }
    }

    /// Returns the node for a statement in a failed transaction, and whether it may run there: the node that
    /// failed rejects it. Exceptions are ROLLBACK TO, also as the first of several statements, since only the
    /// write node has the savepoints, and a string of several statements that first ends the transaction: it may
    /// write, and the transaction must end on the write node, too.
    pub(crate) fn failed_node(
        &self,
        ctx: &Ctx<'_>,
        requests: &Requests,
        query: &ParsedQuery,
    ) -> Option<(NodeId, bool)> {
        let failed = self.still_failed_on(requests)?;
        let write_node = self.write_node(ctx).unwrap_or(failed);
        let is_rollback_to =
            query.statements.first().is_some_and(|first| matches!(first.kind, Kind::RollbackTo(_)));
        let runs = is_rollback_to || starts_with_transaction_end(query);
        Some(if runs { (write_node, true) } else { (failed, false) })
    }

    /// True if the client's transaction has failed, and no server answers for it.
    #[inline]
    pub(crate) fn is_aborted(&self) -> bool {
        self.transaction.as_ref().is_some_and(|tx| tx.aborted.is_some())
    }

    pub(crate) fn aborted(&mut self) -> Option<&mut Aborted> {
        self.transaction.as_mut()?.aborted.as_deref_mut()
    }

    /// Lets pgbalancer answer for the transaction until it ends.
    pub(crate) fn abort_transaction(&mut self, aborted: Aborted) {
        if let Some(tx) = &mut self.transaction {
            tx.aborted = Some(Box::new(aborted));
        }
    }

    /// Removes the explicit transaction after its end.
    pub(crate) fn close_transaction(&mut self, ctx: &mut Ctx<'_>, committed: bool) {
        let Some(tx) = self.transaction.take() else { return };
        // No server drops the portal of a cached read, and the next transaction may follow without a pause.
        if self.prepared().portals().get(b"").is_some_and(|it| it.cached_read().is_some()) {
            self.drop_unnamed_portal();
        }
        self.writes.in_earlier_transaction |= tx.writes.kind().is_write();
        if committed && tx.writes.kind() >= WriteKind::NamedTables {
            self.writes.note_unknown_commit();
        }

        if tx.aborted.is_some() {
            self.settings_mut().restore_parameters(ctx);
        }
    }
}

impl Aborted {
    /// Creates the state of a transaction that has lost a node, of which the client does not know yet.
    pub(crate) fn lost(code: ErrorCode<'static>, message: String) -> Aborted {
        Aborted { loss: Some((code, message)), rolled_back: false }
    }

    /// Creates the state of a transaction after an ordinary statement error, which the client has received.
    pub(crate) fn after_error() -> Aborted {
        Aborted { loss: None, rolled_back: false }
    }

    /// Returns the error that ends the session after a loss, or `None` after an ordinary statement error.
    pub(crate) fn loss(&self) -> Option<ErrorReply> {
        self.loss.as_ref().map(|(code, message)| ErrorReply::fatal(*code, message))
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// Records the rollback on the other nodes; returns false if that was done before.
    pub(crate) fn begin_rollback(&mut self) -> bool {
        !std::mem::replace(&mut self.rolled_back, true)
    }
}

/// True for several statements in one string, if the first is COMMIT or ROLLBACK (also with AND CHAIN).
pub(crate) fn starts_with_transaction_end(query: &ParsedQuery) -> bool {
    matches!(query.statements.as_slice(), [first, _, ..] if first.kind.ends_transaction())
}
