//! The server connections of a session.

use std::time::Instant;

use thin_vec::ThinVec;

use super::transaction_pooling::SharedPooling;
use crate::pool::{InternalQuery, ServerConn};
use crate::session::context::Ctx;
use crate::session::state::{Cleanup, GucVersion, ServerState};
use crate::types::{NodeId, PoolSlot};

/// Server connections that the session uses, and nodes that it avoids.
#[derive(Default)]
pub(crate) struct Servers {
    pub(crate) links: Vec<AttachedServer>,
    /// Nodes that failed in this session, and when they may be tried again.
    pub(crate) avoided_nodes: ThinVec<(NodeId, Instant)>,
    /// Node that has announced the end of the connection, but has not closed it yet.
    pub(crate) shutting_down_node: Option<NodeId>,
    pub(crate) shared_pooling: SharedPooling,
}

/// A server connection that the session uses.
pub(crate) struct AttachedServer {
    pub(crate) node: NodeId,
    /// Slot in the pool.
    pub(crate) pool_slot: PoolSlot,
    /// The connection is still being opened.
    pub(crate) opening: bool,
    /// Settings that the server has, now and at its BEGIN.
    pub(crate) guc_version: GucVersion,
    pub(crate) guc_version_at_begin: GucVersion,
    /// The client's explicit transaction has joined this node.
    pub(crate) in_transaction: bool,
    /// Reading is paused because the client reads slowly.
    pub(crate) paused: bool,
    /// It was used as the primary: it may have state that cannot be restored on another node.
    pub(crate) was_primary: bool,
    /// Another node is the primary now, but a statement still runs here.
    pub(crate) is_former_primary: bool,
    /// An operator has detached the node, or it has moved: the connection is closed once nothing runs there.
    pub(crate) is_detached: bool,
    /// It listens on channels of the client that a shared connection serves (`listen`).
    pub(crate) listens: bool,
    /// It does so on all of them: `pg_listening_channels()` returns the right result.
    pub(crate) lists_channels: bool,
    pub(crate) cleanup: Cleanup,
    pub(crate) written: Written,
}

/// Requests that have written on a connection, which keep it with its session if `pool_mode = reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    None,
    /// Only the request with this number.
    Request(u64),
    Several,
}

impl Servers {
    /// Returns the connection to a node, if it is attached.
    pub(crate) fn backend<'a>(&self, ctx: &'a mut Ctx<'_>, node: NodeId) -> Option<&'a mut ServerConn> {
        let link = self.links.iter().find(|link| link.node == node)?;
        ctx.pool.get(link.pool_slot)
    }

    pub(crate) fn attached_server(&mut self, node: NodeId) -> Option<&mut AttachedServer> {
        self.links.iter_mut().find(|link| link.node == node)
    }
}

impl AttachedServer {
    /// True if a write keeps the connection with the session.
    #[inline]
    pub(crate) fn has_written(&self) -> bool {
        self.written != Written::None
    }

    /// True if no other session may use the connection, now or until it is cleaned.
    #[inline]
    pub(crate) fn is_pinned(&self, state: &ServerState) -> bool {
        self.has_written() || self.cleanup != Cleanup::default() || state.pin_on(self).is_some()
    }

    /// Rolls back the client's transaction on this node.
    pub(crate) fn roll_back(&mut self, ctx: &mut Ctx<'_>) {
        self.in_transaction = false;
        self.guc_version = self.guc_version_at_begin;
        ctx.run_internal_query(self.pool_slot, "ROLLBACK", InternalQuery::EndTransaction);
    }
}
