//! The server connections of a session.

mod attach;
mod cluster_wait;
mod connection_queue;
mod copy;
mod discard;
mod internal;
mod link;
mod loss;
mod pins;
mod send;
mod spare_connections;
mod transaction_pooling;

use std::time::Instant;

use thin_vec::ThinVec;

use crate::pool::{OutstandingRequest, Pool, Reply, ServerConn, Setting};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::Transaction;
use crate::session::worker_state::CancelTarget;
use base::types::{NodeId, PoolSlot};
use routing::route::InfoQuery;
use state::shm::{PinCause, ServerStart};
use transaction_pooling::SharedPooling;

pub(crate) use attach::{Attach, put_closes};
pub(crate) use cluster_wait::{wait_for, wait_to_begin};
pub(crate) use connection_queue::WAITED_TOO_LONG;
pub(crate) use copy::begin_copy_in;
pub(crate) use discard::recovery_sql;
pub(crate) use internal::{end_internal_query, on_internal_message};
pub(crate) use link::{AttachedServer, Cleanup};
pub(crate) use loss::LostConnection;
pub(crate) use send::FAIL_TRANSACTION_SQL;
pub(crate) use spare_connections::is_in_use;
pub(crate) use transaction_pooling::reason_not_to_share;

/// Server connections that the session uses, and nodes that it avoids.
#[derive(Default)]
pub(crate) struct Servers {
    links: Vec<AttachedServer>,
    /// Nodes that failed in this session, and when they may be tried again.
    avoided_nodes: ThinVec<(NodeId, Instant)>,
    /// Node that has announced the end of the connection, but has not closed it yet.
    shutting_down_node: Option<NodeId>,
    /// Cause that the row in shared memory has.
    shown_pin: PinCause,
    /// The next statement calls `pg_listening_channels()`.
    must_list_channels: bool,
    shared_pooling: SharedPooling,
}

/// Running catalog query, the catalog epoch or number of commits when it was sent, and the job that reads a long answer.
pub(crate) type CatalogQuery = (InfoQuery, u64);

impl Servers {
    pub(crate) fn shutting_down_node(&self) -> Option<NodeId> {
        self.shutting_down_node
    }

    pub(crate) fn links_mut(&mut self) -> &mut [AttachedServer] {
        &mut self.links
    }

    pub(crate) fn catalog_query(&self) -> Option<&CatalogQuery> {
        self.links.iter().find_map(|link| link.catalog_query.as_deref())
    }

    pub(crate) fn links(&self) -> &[AttachedServer] {
        &self.links
    }

    /// Returns the connection to a node, if it is attached.
    #[inline]
    pub(crate) fn backend<'a>(&self, pool: &'a mut Pool, node: NodeId) -> Option<&'a mut ServerConn> {
        let link = self.links.iter().find(|link| link.node == node)?;
        pool.get(link.pool_slot)
    }

    /// Returns the connection to a node that is attached and open.
    ///
    /// # Panics
    /// If there is no such connection. The panic ends only this session.
    #[track_caller]
    #[inline]
    pub(crate) fn connection<'a>(&self, pool: &'a mut Pool, node: NodeId) -> &'a mut ServerConn {
        self.backend(pool, node).expect("the session has no connection to the node")
    }

    /// Returns the connection to a node, if it still has the settings of another shared pool.
    pub(crate) fn unadjusted<'a>(&self, pool: &'a Pool, node: NodeId) -> Option<&'a ServerConn> {
        pool.peek(self.links.iter().find(|link| link.node == node && link.is_unadjusted)?.pool_slot)
    }

    /// Returns the number of the session's newest setting at the time when it joined its shared pool, and the settings of that
    /// pool.
    pub(crate) fn settings_of_shared_pool(&self) -> Option<(u64, &[Setting])> {
        let (joined_at, pool) = self.shared_pooling.shared_pool.as_ref()?;
        Some((*joined_at, pool.settings()))
    }

    /// Returns the server that the session's connection to a node leads to, if it has an open one.
    #[inline]
    pub(crate) fn server_of(&self, pool: &Pool, node: NodeId) -> Option<Option<ServerStart>> {
        let link = self.links.iter().find(|link| link.node == node && !link.opening)?;
        Some(pool.peek(link.pool_slot)?.login.server_start)
    }

    /// Returns the LSN and the commit that a read of this session is known to see on a standby.
    #[inline]
    pub(crate) fn replayed(&self, ctx: &Ctx<'_>, node: NodeId) -> (u64, u64) {
        let log = &ctx.shared.segment.commit_log;
        self.server_of(ctx.pool, node)
            .map_or_else(|| ctx.pool.connections.replayed(log, node), |server| log.replayed_on(node, server))
    }

    /// Returns `CommitLog::replay_epoch` for the server on which a read of this session would run.
    #[inline]
    pub(crate) fn replay_epoch(&self, ctx: &Ctx<'_>, node: NodeId) -> Option<u64> {
        let log = &ctx.shared.segment.commit_log;
        self.server_of(ctx.pool, node).map_or_else(
            || ctx.pool.connections.replay_epoch(log, node),
            |server| log.replay_epoch(node, server),
        )
    }

    /// Returns the link to an attached node. Panics like [`Self::connection`].
    #[track_caller]
    pub(crate) fn link(&self, node: NodeId) -> &AttachedServer {
        self.links.iter().find(|link| link.node == node).expect("the node is not attached")
    }

    pub(crate) fn attached_server(&mut self, node: NodeId) -> Option<&mut AttachedServer> {
        self.links.iter_mut().find(|link| link.node == node)
    }

    /// True if the client has received only a part of a server message: no other may be sent now.
    pub(crate) fn is_mid_message(&self, ctx: &Ctx<'_>) -> bool {
        self.links
            .iter()
            .any(|link| ctx.pool.peek(link.pool_slot).is_some_and(|it| it.stream.is_mid_message()))
    }

    /// True if the node may serve reads of this session now.
    pub(crate) fn is_node_usable(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        ctx.view.is_usable(node) && !self.is_avoided(ctx.shared.now, node)
    }

    /// True if the node may serve reads of this session now, and is not suspect.
    pub(crate) fn is_node_responsive(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        self.is_node_usable(ctx, node) && !ctx.view.is_suspect(node)
    }

    /// True if the session has a connection to the node.
    pub(crate) fn is_attached_to(&self, node: NodeId) -> bool {
        self.links.iter().any(|link| link.node == node)
    }

    /// Returns a node that has the statement.
    pub(crate) fn node_with_statement(&self, ctx: &Ctx<'_>, name: &[u8]) -> Option<NodeId> {
        let has = |slot| ctx.pool.peek(slot).is_some_and(|b: &ServerConn| b.statements.contains(name));
        self.links.iter().find(|link| has(link.pool_slot)).map(|link| link.node)
    }

    pub(crate) fn release_login_servers(&mut self, ctx: &mut Ctx<'_>) {
        for link in std::mem::take(&mut self.links) {
            ctx.pool.release(ctx.wire, link.pool_slot, !link.opening, ctx.shared.now);
        }
    }

    /// Returns the connection in this pool slot, which has sent data. `None`: the session has not been told of it yet.
    #[inline]
    pub(crate) fn sender(&self, ctx: &mut Ctx<'_>, slot: PoolSlot) -> Option<&AttachedServer> {
        let link = self.links.iter().find(|link| link.pool_slot == slot)?;
        ctx.pool.held(slot).is_clean = false;
        Some(link)
    }
}

impl Core {
    /// True if the session must keep one of its connections between transactions.
    #[inline]
    pub(crate) fn has_pinned_connection(&self) -> bool {
        self.servers.links.iter().any(|link| link.is_pinned(&self.state))
    }

    /// True if the transaction loses nothing with its part on this connection: that has only read, and keeps neither a
    /// snapshot nor a portal. Savepoints are on the write node, and a node that joins gets the local settings.
    pub(crate) fn is_dispensable(&self, link: &AttachedServer) -> bool {
        let portals = self.state.prepared().portals();
        link.in_transaction
            && self.state.transaction().is_some_and(|tx| !tx.depends_on(link.node))
            && !self.state.keeps_snapshot()
            && !portals
                .names()
                .filter_map(|name| portals.get(name))
                .any(|it| it.node() == Some(link.node) && !it.is_exhausted())
    }

    /// True if the client may have seen data of the snapshot that its transaction keeps on this standby. That is not so while the
    /// request with which the transaction has joined is still unanswered, so another node can then take the snapshot instead.
    pub(crate) fn has_used_snapshot(&self, link: &AttachedServer) -> bool {
        link.in_transaction
            && self.state.keeps_snapshot()
            && self.requests.oldest_unanswered() > link.joined_in_request
    }

    /// Ends the dispensable parts of a transaction that moves to its write node.
    ///
    /// Their locks would block the replay of its own TRUNCATE or DDL, until the standby terminates them.
    pub(crate) fn leave_standbys(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(at) = self.servers.links.iter().position(|link| self.is_dispensable(link)) {
            self.servers.links[at].roll_back(ctx);
        }
    }

    /// True if a statement, sync group or transaction of the session is open on the node.
    pub(crate) fn is_busy_on(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return false };
        // An internal Close may precede an internal query, and the client awaits neither.
        let is_for_client = |request: &OutstandingRequest| {
            !matches!(
                request,
                OutstandingRequest::Internal(_) | OutstandingRequest::Close { reply: Reply::Hide, .. }
            )
        };
        link.in_transaction
            || self.state.transaction().is_some_and(|tx| tx.depends_on(node))
            || self.requests.sync_group_node() == Some(node)
            || ctx.pool.peek(link.pool_slot).is_some_and(|it| it.outstanding.iter().any(is_for_client))
    }

    /// True if the client's transaction is open on any node.
    pub(crate) fn has_open_transaction(&self) -> bool {
        let is_open = |tx: &Transaction| {
            tx.write_node().is_some() || self.servers.links.iter().any(|link| link.has_transaction(tx))
        };
        self.state.transaction().is_some_and(is_open)
    }

    /// True if the transaction has its snapshot on another node than the write node.
    pub(crate) fn has_snapshot_elsewhere(&self, ctx: &Ctx<'_>) -> bool {
        let read_node = self.state.transaction().and_then(|tx| tx.last_read_node());
        read_node != self.state.write_node(ctx) && self.has_snapshot_on(read_node)
    }

    /// True if the transaction has its snapshot on this node, so that later commits do not matter.
    pub(crate) fn has_snapshot_on(&self, node: Option<NodeId>) -> bool {
        let Some(tx) = self.state.transaction().filter(|tx| node.is_some() && tx.last_read_node() == node)
        else {
            return false;
        };
        // A node that failed before its first statement has no snapshot.
        let is_open = |link: &AttachedServer| Some(link.node) == node && link.has_transaction(tx);
        self.state.keeps_snapshot() && self.servers.links.iter().any(is_open)
    }

    /// Returns the cancel requests for all running statements.
    pub(crate) fn cancel_targets(&self, ctx: &Ctx<'_>) -> Vec<CancelTarget> {
        let pool = &*ctx.pool;
        let busy = self.servers.links.iter().filter_map(|link| {
            // A sync group without its Sync counts as running.
            let open = self.requests.sync_group_node() == Some(link.node);
            let backend = pool.peek(link.pool_slot).filter(|backend| open || backend.has_client_request())?;
            CancelTarget::of(link.pool_slot, backend)
        });
        busy.collect()
    }
}
