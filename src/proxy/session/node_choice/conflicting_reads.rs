//! Keeps reads away from standbys on which they would conflict with recovery.
//!
//! A standby cancels a query that keeps it from replaying WAL (see "Handling Query Conflicts" in the PostgreSQL manual).
//! `proxy/session/failover/recovery_conflict.rs` then repeats the read, and may *mark* its fingerprint (the hash of its
//! normalized text) in shared memory (`state/shm/recovery_conflicts.rs`). This file sends the repetition and marked reads to the
//! primary. A transaction that keeps one snapshot, as under REPEATABLE READ, cannot change its node later, so it is recognized by
//! its first read.
//!
//! Reads also avoid a standby while its replay is waiting for a lock.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::NodeChooser;
use super::steered_reads::Demanded;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use routing::route::{self, NodeView, Reason};

/// Identifies a read that can be marked as prone to conflicts.
#[derive(Clone, Copy, Hash)]
pub(crate) enum MarkedRead {
    /// A read with this fingerprint and its own snapshot.
    Statement(u64),
    /// A read with this fingerprint that takes the snapshot of a transaction.
    FirstOfSnapshot(u64),
    /// The same for a transaction that cannot succeed on a standby (`proxy/session/failover/refused_snapshot.rs`). Its mark also
    /// holds if the primary has the weight 0.
    FirstOfRefused(u64),
    /// A long read with this fingerprint. Its mark does not send it to the primary, but only ends its waits for standbys.
    Steered(u64),
}

impl MarkedRead {
    /// Returns the key of the mark in shared memory. The key includes the database, so a mark does not affect other databases.
    pub(crate) fn key(self, ctx: &Ctx<'_>) -> u64 {
        FixedState::default().hash_one((ctx.client.key().dbname(), self))
    }
}

impl NodeChooser {
    /// True if an operator's rule (`bctl rules`) demands a standby for the statement that was routed last.
    #[inline]
    pub(crate) fn is_standby_demanded(&self) -> bool {
        self.demanded == Demanded::Standby && !self.has_spared_primary
    }

    /// Returns the primary if load balancing could choose it for this session: the session is not read-only, the primary
    /// responds, and the weights and the redirect preference lists allow it. Callers use it to find out whether a read may fall
    /// back on the primary.
    pub(crate) fn primary_for_reads(&self, ctx: &Ctx<'_>, core: &Core) -> Option<NodeId> {
        let primary = ctx.view.primary?;
        let preference = self.redirect_preference.as_deref().copied();
        let is_allowed = !ctx.client.is_read_only()
            && core.state.write_node(ctx) == Some(primary)
            && core.servers.is_node_responsive(ctx, primary)
            && (self.has_spared_primary
                || route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, primary));
        if is_allowed { Some(primary) } else { None }
    }

    /// Returns `node`, unless its WAL replay is waiting for a lock and the read can use another node. On such a standby, a
    /// new read could queue behind that lock request.
    #[inline(always)]
    pub(super) fn avoid_blocked_replay(&mut self, ctx: &Ctx<'_>, core: &Core, node: NodeId) -> NodeId {
        if !is_replay_blocked(ctx, node) {
            return node;
        }
        let Some(other) = self.find_other_node(ctx, core, node, &|_| true) else { return node };
        self.rule = Reason::RecoveryConflict.rule_number();
        other
    }

    /// Returns a node to use instead of the standby `blocked`: the primary, or a standby that `is_fit`. Returns `None` if no other
    /// node is eligible, or if the read must stay: its transaction has its snapshot there, or earlier extended-protocol messages were
    /// sent and still lack their Sync.
    #[cold]
    pub(super) fn find_other_node(
        &self,
        ctx: &Ctx<'_>,
        core: &Core,
        blocked: NodeId,
        is_fit: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if core.requests.sync_group_node().is_some() || core.has_snapshot_on(Some(blocked)) {
            return None;
        }
        let primary = if self.is_standby_demanded() { None } else { self.primary_for_reads(ctx, core) };
        if core.state.transaction_read_node(&ctx.routes).is_some() {
            // Another standby may lack what the transaction has read.
            return primary;
        }

        let preference = self.redirect_preference.as_deref().copied();
        let is_allowed = |node: &NodeView| {
            Some(node.id) != ctx.shared.cluster.primary
                && !is_replay_blocked(ctx, node.id)
                && is_fit(node.id)
                && core.servers.is_node_responsive(ctx, node.id)
                && route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, node.id)
        };
        let nodes: Vec<_> =
            route::candidates(&ctx.view, &ctx.routes, &is_allowed).map(|it| it.node).chain(primary).collect();

        // Choose by session number and not at random, because a retry after a wait must get the same node.
        nodes.get((ctx.client.number() as usize).checked_rem(nodes.len())?).copied()
    }

    /// Returns the primary if the load-balanced read with this fingerprint should avoid the standbys: it is being repeated
    /// after a conflict, or it is marked. Also records the first read of a transaction that keeps its snapshot, so that a
    /// later conflict can mark that read.
    #[inline(always)]
    pub(super) fn node_after_conflict(&self, ctx: &Ctx<'_>, core: &Core, fingerprint: u64) -> Option<NodeId> {
        let conflicts = &ctx.shared.segment.recovery_conflicts;
        let is_marked = |read: MarkedRead| {
            conflicts.has_marks(|| ctx.shared.micros())
                && conflicts.is_marked(read.key(ctx), ctx.shared.micros())
        };
        let mut read = MarkedRead::Statement(fingerprint);
        if core.state.keeps_snapshot() {
            // An earlier statement has chosen the node of the snapshot.
            if core.requests.sync_group_node().or(core.state.transaction_read_node(&ctx.routes)).is_some() {
                return None;
            }
            if let Some(tx) = core.state.transaction() {
                tx.note_first_read(fingerprint);
                read = MarkedRead::FirstOfSnapshot(fingerprint);
                if is_marked(MarkedRead::FirstOfRefused(fingerprint)) && !self.is_standby_demanded() {
                    return ctx.view.primary;
                }
            }
        }
        let avoids_standbys = core.requests.is_repeating_on_primary() || is_marked(read);
        if avoids_standbys && !self.is_standby_demanded() { self.primary_for_reads(ctx, core) } else { None }
    }
}

/// True if the WAL replay of this standby is known to be waiting for a lock.
#[inline(always)]
pub(super) fn is_replay_blocked(ctx: &Ctx<'_>, node: NodeId) -> bool {
    ctx.shared.segment.recovery_conflicts.is_replay_blocked(node, || ctx.shared.micros())
}
