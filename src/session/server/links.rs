//! The server connections of a session.

use std::time::Instant;

use thin_vec::ThinVec;

use super::transaction_pooling::SharedPooling;
use crate::pool::{InternalQuery, ServerConn};
use crate::session::state::code_state::Cleanup;
use crate::session::state::guc::GucVersion;
use crate::session::{Ctx, ServerState};
use crate::types::{NodeId, PoolSlot};

/// Server connections that the session uses, and nodes that it avoids.
#[derive(Default)]
pub(in crate::session) struct Servers {
    pub(in crate::session) links: Vec<AttachedServer>,
    /// Nodes that failed in this session, and when they may be tried again.
    pub(in crate::session) avoided_nodes: ThinVec<(NodeId, Instant)>,
    /// Node that has announced the end of the connection, but has not closed it yet.
    pub(in crate::session) shutting_down_node: Option<NodeId>,
    pub(in crate::session) shared_pooling: SharedPooling,
}

/// A server connection that the session uses.
pub(in crate::session) struct AttachedServer {
    pub(in crate::session) node: NodeId,
    /// Slot in the pool.
    pub(in crate::session) pool_slot: PoolSlot,
    /// The connection is still being opened.
    pub(in crate::session) opening: bool,
    /// Settings that the server has, now and at its BEGIN.
    pub(in crate::session) guc_version: GucVersion,
    pub(in crate::session) guc_version_at_begin: GucVersion,
    /// The client's explicit transaction has joined this node.
    pub(in crate::session) in_transaction: bool,
    /// Reading is paused because the client reads slowly.
    pub(in crate::session) paused: bool,
    /// It was used as the primary: it may have state that cannot be restored on another node.
    pub(in crate::session) was_primary: bool,
    /// Another node is the primary now, but a statement still runs here.
    pub(in crate::session) is_former_primary: bool,
    /// An operator has detached the node, or it has moved: the connection is closed once nothing runs there.
    pub(in crate::session) is_detached: bool,
    /// It listens on channels of the client that a shared connection serves (`listen`).
    pub(in crate::session) listens: bool,
    /// It does so on all of them: `pg_listening_channels()` returns the right result.
    pub(in crate::session) lists_channels: bool,
    pub(in crate::session) cleanup: Cleanup,
    pub(in crate::session) written: Written,
}

/// Requests that have written on a connection, which keep it with its session if `pool_mode = reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum Written {
    None,
    /// Only the request with this number.
    Request(u64),
    Several,
}

impl Servers {
    /// Returns the connection to a node, if it is attached.
    pub(in crate::session) fn backend<'a>(
        &self,
        ctx: &'a mut Ctx<'_>,
        node: NodeId,
    ) -> Option<&'a mut ServerConn> {
        let link = self.links.iter().find(|link| link.node == node)?;
        ctx.pool.get(link.pool_slot)
    }

    pub(in crate::session) fn attached_server(&mut self, node: NodeId) -> Option<&mut AttachedServer> {
        self.links.iter_mut().find(|link| link.node == node)
    }
}

impl AttachedServer {
    /// True if a write keeps the connection with the session.
    #[inline]
    pub(in crate::session) fn has_written(&self) -> bool {
        self.written != Written::None
    }

    /// True if no other session may use the connection, now or until it is cleaned.
    #[inline]
    pub(in crate::session) fn is_pinned(&self, state: &ServerState) -> bool {
        self.has_written() || self.cleanup != Cleanup::default() || state.pin_on(self).is_some()
    }

    /// Rolls back the client's transaction on this node.
    pub(in crate::session) fn roll_back(&mut self, ctx: &mut Ctx<'_>) {
        self.in_transaction = false;
        self.guc_version = self.guc_version_at_begin;
        ctx.run_internal_query(self.pool_slot, "ROLLBACK", InternalQuery::EndTransaction);
    }
}
