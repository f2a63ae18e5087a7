//! Waiting for the cluster: a statement or a new client that needs a primary while there is none, or that
//! arrives during a switchover, waits for `failover_wait_timeout` at most.
//!
//! Waiting sessions are retried when the cluster state changes, and once a second.

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::halt::{ClusterChange, Halt, WaitFor};
use base::types::NodeId;
use base::wire::sqlstate;
use state::shm::QueryHold;

impl Core {
    /// Lets the message at the head of the input wait, as no node can serve it.
    pub(crate) fn wait_for_any_node(&mut self, ctx: &mut Ctx<'_>) -> Halt {
        self.drain(ctx, None).err().unwrap_or_else(|| wait_for(ctx, &self.requests, ClusterChange::Primary))
    }

    /// Lets the message at the head of the input wait, as the node that must serve it is unreachable.
    pub(crate) fn wait_for_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Halt {
        if !ctx.pool.is_at_limit(node, ctx.client.key()) {
            return wait_for(ctx, &self.requests, ClusterChange::Node(node));
        }
        let halt = wait_for(ctx, &self.requests, ClusterChange::ConnectionLimit(node));
        if matches!(halt, Halt::Wait(_)) {
            self.servers.queue_for_connection(ctx, node);
        }
        halt
    }

    /// True if new statements must wait because of a pause or a switchover.
    /// Open transactions and sync groups continue.
    pub(crate) fn must_wait_to_begin(&self, ctx: &Ctx<'_>) -> bool {
        let view = &ctx.view;
        (view.is_paused(&ctx.client.key().database) || view.hold == QueryHold::Transactions)
            && !self.has_open_transaction()
            && self.requests.sync_group_node().is_none()
    }
}

/// Lets the message at the head of the input wait, or rejects it after the timeout.
pub(crate) fn wait_for(ctx: &mut Ctx<'_>, requests: &Requests, awaited: ClusterChange) -> Halt {
    if requests.outstanding() > 0 {
        // Earlier requests are answered first.
        return WaitFor::Responses.into();
    }
    let cannot_change = match awaited {
        ClusterChange::Node(node) => ctx.shared.is_useless_to_await(node),
        ClusterChange::Primary => ctx.shared.has_lost_all_nodes(),
        ClusterChange::Switchover | ClusterChange::Replay(_) | ClusterChange::ConnectionLimit(_) => false,
    };
    if !cannot_change && ctx.can_keep_waiting() {
        let is_full = matches!(awaited, ClusterChange::ConnectionLimit(_));
        return if is_full { WaitFor::ConnectionLimit } else { WaitFor::Cluster }.into();
    }
    let text = ctx.wait_timeout_message(awaited);
    base::log!(Log, "could not run statement: {}", text);
    Halt::fatal(sqlstate::CANNOT_CONNECT_NOW, text)
}

/// Lets the message at the head of the input wait for the end of a pause or switchover.
pub(crate) fn wait_to_begin(ctx: &mut Ctx<'_>, requests: &Requests) -> Halt {
    if !ctx.view.is_paused(&ctx.client.key().database) {
        return wait_for(ctx, requests, ClusterChange::Switchover);
    }
    if requests.outstanding() > 0 {
        return WaitFor::Responses.into();
    }
    let now = ctx.shared.now;
    let since = ctx.client.paused_since(now);
    let Some(limit) = ctx.config.pause_timeout.filter(|limit| since + *limit <= now) else {
        return WaitFor::Resume.into();
    };
    let text = format!("pgbalancer is paused: waited {} s for RESUME (pause_timeout)", limit.as_secs());
    base::log!(Log, "could not run statement: {}", text);
    Halt::fatal(sqlstate::CANNOT_CONNECT_NOW, text)
}
