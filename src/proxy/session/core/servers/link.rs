//! One server connection of a session.

use std::borrow::Cow;

use super::CatalogQuery;
use crate::pool::{InternalQuery, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::state::{ServerState, Transaction};
use crate::session::settings::tracked::GucVersion;
use base::types::{NodeId, PoolSlot};
use state::shm::PinCause;
use state::view::ClusterView;

/// A server connection that the session uses.
pub(crate) struct AttachedServer {
    pub(super) node: NodeId,
    /// Slot in the pool.
    pub(super) pool_slot: PoolSlot,
    /// The connection is still being opened.
    pub(super) opening: bool,
    /// Settings that the server has, now and at its BEGIN.
    pub(super) guc_version: GucVersion,
    pub(super) guc_version_at_begin: GucVersion,
    /// The connection still has the settings of another shared pool, and may only repeat them (`settings::repeated`).
    pub(super) is_unadjusted: bool,
    /// The client's explicit transaction has joined this node.
    pub(super) in_transaction: bool,
    /// Number of the request with which the transaction has joined.
    pub(super) joined_in_request: u64,
    /// Reading is paused because the client reads slowly.
    pub(super) paused: bool,
    /// The connection was used as the primary: it may have state that cannot be restored on another node.
    pub(super) was_primary: bool,
    /// Another node is the primary now, but a statement still runs here.
    pub(super) is_former_primary: bool,
    /// An operator has detached the node, or it has moved: the connection is closed once nothing runs there.
    pub(super) is_detached: bool,
    /// The connection listens on channels of the client that a shared connection serves (`listen`).
    pub(super) listens: bool,
    /// The connection listens on all of the client's channels: `pg_listening_channels()` returns the right result.
    pub(super) lists_channels: bool,
    /// The connection has values for `lastval()` that the session has not saved yet.
    pub(super) is_held: bool,
    /// The connection has run more than another one could repeat for the session (`settings/custom_names.rs`).
    pub(super) has_run_strict: bool,
    pub(super) cleanup: Cleanup,
    /// The catalog query that runs here. It ends with the link, so the session never awaits an answer that cannot come.
    pub(super) catalog_query: Option<Box<CatalogQuery>>,
}

/// What must happen to a server connection before another session may use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cleanup {
    /// The connection has run code for which no current schema cache was available.
    pub(super) must_look_up: bool,
    /// The server must tell which state it has.
    must_query: bool,
    /// Statements have taken or released advisory locks.
    must_check_locks: bool,
    /// The server must tell the values of settings.
    must_read: bool,
    /// The connection has run unknown code.
    must_reset: bool,
    /// The connection was reset, and lacks the settings of the session.
    must_restore: bool,
}

impl AttachedServer {
    pub(crate) fn is_detached(&self) -> bool {
        self.is_detached
    }

    pub(crate) fn lists_channels(&self) -> bool {
        self.lists_channels
    }

    pub(crate) fn is_former_primary(&self) -> bool {
        self.is_former_primary
    }

    pub(crate) fn opening(&self) -> bool {
        self.opening
    }

    pub(crate) fn listens(&self) -> bool {
        self.listens
    }

    pub(crate) fn in_transaction(&self) -> bool {
        self.in_transaction
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn guc_version(&self) -> GucVersion {
        self.guc_version
    }

    pub(crate) fn was_primary(&self) -> bool {
        self.was_primary
    }

    pub(crate) fn pool_slot(&self) -> PoolSlot {
        self.pool_slot
    }

    pub(crate) fn cleanup(&self) -> Cleanup {
        self.cleanup
    }

    /// True if no other session may use the connection, now or until it is cleaned.
    #[inline]
    pub(crate) fn is_pinned(&self, state: &ServerState) -> bool {
        self.cleanup != Cleanup::default() || self.pin(state).is_some()
    }

    /// Rolls back the client's transaction on this node.
    pub(crate) fn roll_back(&mut self, ctx: &mut Ctx<'_>) {
        self.leave_transaction(false);
        ctx.run_internal_query(self.pool_slot, "ROLLBACK", InternalQuery::EndTransaction);
    }

    /// True if the transaction is open on the node, so that the next statement needs no BEGIN there.
    pub(crate) fn has_transaction(&self, tx: &Transaction) -> bool {
        self.in_transaction || tx.write_node() == Some(self.node)
    }

    /// Opens the transaction on a node, right before a statement; returns the BEGIN. `settings`: number of
    /// the newest SET when the transaction began.
    pub(super) fn join(
        &mut self,
        tx: &mut Transaction,
        backend: &mut ServerConn,
        settings: u64,
        is_write_node: bool,
        out: &mut Vec<u8>,
    ) -> Cow<'static, str> {
        let begin = tx.begin_sql(is_write_node);
        backend.put_begin(out, begin.as_bytes());
        self.guc_version_at_begin = self.guc_version.updated(settings, false);
        if is_write_node {
            tx.open_on_write_node(self.node);
        } else {
            self.in_transaction = true;
        }
        begin
    }

    /// True if the node was the primary of this session and another one is now.
    /// New writes there would be lost, and the new primary lacks the session state that the node has.
    pub(crate) fn has_lost_primary_role(&self, view: &ClusterView) -> bool {
        self.was_primary && view.has_replaced(self.node)
    }

    /// Returns the state that only this connection has, if there is any.
    #[inline]
    pub(crate) fn pin(&self, state: &ServerState) -> Option<PinCause> {
        state.pin_on(self.node, self.was_primary)
    }

    /// Records the settings that a rollback of the next transaction restores.
    pub(crate) fn note_begin(&mut self) {
        self.guc_version_at_begin = self.guc_version;
    }

    /// Records the end of the transaction on this node.
    pub(crate) fn leave_transaction(&mut self, committed: bool) {
        self.in_transaction = false;
        if !committed {
            self.guc_version = self.guc_version_at_begin;
        }
    }

    /// Makes this node the write node of a transaction that has joined it as a standby.
    pub(super) fn take_over(&mut self, tx: &mut Transaction) {
        self.in_transaction = false;
        tx.open_on_write_node(self.node);
    }

    /// Records that AND CHAIN has begun the next transaction on this node, which is not its write node.
    pub(crate) fn chain_transaction(&mut self) {
        self.in_transaction = true;
    }

    /// Records a new setting that has run here; see `GucVersion::advanced`.
    pub(crate) fn note_setting(&mut self, previous: u64, newest: u64) {
        self.guc_version = self.guc_version.advanced(previous, newest);
    }

    /// Records that another node is the primary now. `is_busy`: a statement still runs here.
    pub(crate) fn demote(&mut self, is_busy: bool) {
        self.is_former_primary = is_busy;
        self.was_primary = is_busy;
    }

    pub(crate) fn has_run_strict(&self) -> bool {
        self.has_run_strict
    }

    pub(crate) fn note_strict_statement(&mut self) {
        self.has_run_strict = true;
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    pub(crate) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Lets the connection be closed once nothing runs there.
    pub(crate) fn retire(&mut self) {
        self.is_detached = true;
    }

    /// Records a LISTEN on a channel that a shared connection serves.
    pub(crate) fn note_listen(&mut self) {
        self.listens = true;
    }

    /// Records that it does not listen on such channels any more.
    pub(crate) fn note_unlisten(&mut self) {
        self.listens = false;
        self.lists_channels = false;
    }

    /// Records whether it has run code for which no current schema cache was available.
    pub(crate) fn note_unresolved_code(&mut self, is_unresolved: bool) {
        self.cleanup.must_look_up = is_unresolved;
    }

    /// Records whether the server must tell which state it has.
    pub(crate) fn note_state_unknown(&mut self, is_unknown: bool) {
        self.cleanup.must_query = is_unknown;
    }

    /// Records whether its advisory locks have changed since the last check.
    pub(crate) fn note_changed_locks(&mut self, have_changed: bool) {
        self.cleanup.must_check_locks = have_changed;
    }

    /// Records whether the server must tell the values of settings.
    pub(crate) fn note_settings_unknown(&mut self, is_unknown: bool) {
        self.cleanup.must_read = is_unknown;
    }

    /// Records that it has run unknown code.
    pub(crate) fn note_unknown_code(&mut self) {
        self.cleanup.must_query = true;
        self.cleanup.must_reset = true;
    }

    /// Records that all its settings are being reset.
    pub(crate) fn note_reset(&mut self, version: GucVersion) {
        self.cleanup = Cleanup { must_restore: true, ..Cleanup::default() };
        self.guc_version = version;
        self.is_unadjusted = false;
    }

    /// Records that it has the settings of the session again.
    pub(crate) fn note_restored(&mut self) {
        self.cleanup.must_restore = false;
    }
}

impl Cleanup {
    pub(crate) fn must_read(&self) -> bool {
        self.must_read
    }

    pub(crate) fn must_restore(&self) -> bool {
        self.must_restore
    }

    pub(crate) fn must_query(&self) -> bool {
        self.must_query
    }

    pub(crate) fn must_check_locks(&self) -> bool {
        self.must_check_locks
    }

    pub(crate) fn must_reset(&self) -> bool {
        self.must_reset
    }

    /// True if the connection may have state that no pin stands for yet.
    pub(crate) fn is_unchecked(self) -> bool {
        self.must_look_up || self.must_query || self.must_check_locks
    }
}
