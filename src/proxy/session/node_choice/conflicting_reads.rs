//! Sends reads to the primary after conflicts with recovery (`proxy/session/failover/recovery_conflict.rs`).
//!
//! These are the repeats, and the reads with a mark (`state/shm/recovery_conflicts.rs`). A transaction that keeps its snapshot
//! cannot change its node later, so the mark is that of its first read.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::NodeChooser;
use crate::admin::RuleRoute;
use crate::base::types::NodeId;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::Core;
use crate::routing::route;

/// A read, as its mark identifies it.
#[derive(Clone, Copy, Hash)]
pub(crate) enum MarkedRead {
    /// A read with this fingerprint and its own snapshot.
    Statement(u64),
    /// A read with this fingerprint that takes the snapshot of a transaction.
    FirstOfSnapshot(u64),
}

impl MarkedRead {
    /// Returns its key in shared memory.
    pub(crate) fn key(self, ctx: &Ctx<'_>) -> u64 {
        FixedState::default().hash_one((ctx.client.key().dbname(), self))
    }
}

impl NodeChooser {
    /// True if an operator's rule demands a standby for the statement that was routed last.
    #[inline]
    pub(crate) fn is_standby_demanded(&self) -> bool {
        self.demanded_route == Some(RuleRoute::Standby)
    }

    /// Returns the primary if load balancing could choose it for this session: its endpoint, the weights and the redirect
    /// preferences allow that.
    pub(crate) fn primary_for_reads(&self, ctx: &Ctx<'_>, core: &Core) -> Option<NodeId> {
        let primary = ctx.view.primary?;
        let preference = self.redirect_preference.as_deref().copied();
        let is_allowed = !ctx.client.is_read_only()
            && core.state.write_node(ctx) == Some(primary)
            && core.servers.is_node_responsive(ctx, primary)
            && route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, primary);
        if is_allowed { Some(primary) } else { None }
    }

    /// Returns the primary if the load-balanced read with this fingerprint must avoid the standbys.
    #[inline(always)]
    pub(super) fn node_after_conflict(&self, ctx: &Ctx<'_>, core: &Core, fingerprint: u64) -> Option<NodeId> {
        let mut read = MarkedRead::Statement(fingerprint);
        if core.state.keeps_snapshot() {
            // An earlier statement has chosen the node of the snapshot.
            if core.requests.sync_group_node().or(core.state.transaction_read_node(&ctx.routes)).is_some() {
                return None;
            }
            if let Some(tx) = core.state.transaction() {
                tx.note_first_read(fingerprint);
                read = MarkedRead::FirstOfSnapshot(fingerprint);
            }
        }
        let conflicts = &ctx.shared.segment.recovery_conflicts;
        let avoids_standbys = core.requests.is_repeating_on_primary()
            || (conflicts.has_marks(|| ctx.shared.micros())
                && conflicts.is_marked(read.key(ctx), ctx.shared.micros()));
        if avoids_standbys && !self.is_standby_demanded() { self.primary_for_reads(ctx, core) } else { None }
    }
}
