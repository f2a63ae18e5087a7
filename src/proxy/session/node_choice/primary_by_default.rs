//! Keeps two kinds of reads on the primary, although a standby could run them.
//!
//! * The reads of a transaction that may write. On a standby they would lock no table on the primary, the transaction would
//!   need two connections, and either server could fail it. `balance_writable_transactions` accepts this.
//! * COPY TO. It cannot be repeated after a conflict with recovery, because the client has received a part of it.
//!
//! Neither applies if the operator has said where the reads of a session belong, for example with a rule or a redirect list.
//! These checks come after all routing rules, so their statistics count only reads that nothing else keeps on the primary.

use super::NodeChooser;
use super::steered_reads::Demanded;
use crate::session::client::Ctx;
use crate::session::core::Core;
use routing::route::{self, Reason};
use sql::ParsedQuery;

impl NodeChooser {
    /// True if the primary must serve a load-balanced read. Records the rule in that case.
    #[inline(always)]
    pub(super) fn keep_on_primary(&mut self, ctx: &Ctx<'_>, core: &Core, query: &ParsedQuery) -> bool {
        if ctx.routes.is_copy_for_primary(query) && self.keeps_copy_on_primary(ctx, core) {
            self.rule = Reason::CopyTo.rule_number();
            return true;
        }
        let is_kept = self.keeps_transaction_on_primary(ctx, core);
        if is_kept && could_move(ctx, core) {
            self.rule = Reason::WritableTransaction.rule_number();
        }
        is_kept
    }

    /// True in a transaction that may write, and whose reads therefore stay on the primary. While the primary does not
    /// respond or is being replaced, such a read waits like a write instead of turning to a standby.
    #[inline]
    pub(super) fn keeps_transaction_on_primary(&self, ctx: &Ctx<'_>, core: &Core) -> bool {
        let state = &core.state;
        state.is_in_writable_transaction(&ctx.routes)
            && !state.balances_writable_transactions(ctx)
            && !self.has_directed_reads(ctx)
            // These differ if no new primary is expected any more. Standbys serve the reads then.
            && state.write_node(ctx) == ctx.view.primary
            // A rule for an earlier read may have chosen a standby.
            && state.transaction_read_node(&ctx.routes).is_none_or(|node| Some(node) == ctx.view.primary)
    }

    /// True if a COPY TO should run on the primary. It is balanced like any read if the client has declared its transaction
    /// read-only, if it must share a snapshot with earlier statements, or if the configuration sends the session's reads
    /// elsewhere.
    #[cold]
    fn keeps_copy_on_primary(&self, ctx: &Ctx<'_>, core: &Core) -> bool {
        let state = &core.state;
        let is_read_only =
            state.transaction().map_or(state.settings().is_read_only_by_default(), |tx| tx.is_read_only());
        let shares_snapshot = state.keeps_snapshot() && core.requests.sync_group_node().is_some();
        !is_read_only
            && !shares_snapshot
            && !self.has_directed_reads(ctx)
            && self.primary_for_reads(ctx, core).is_some()
    }

    /// True if an endpoint, a rule, a redirect list or the weight of the primary says where the read belongs.
    pub(super) fn has_directed_reads(&self, ctx: &Ctx<'_>) -> bool {
        ctx.client.is_read_only()
            || self.demanded != Demanded::Nothing
            || route::are_reads_directed(&ctx.view, self.redirect_preference.as_deref().copied())
    }
}

/// True if `balance_writable_transactions` would let a standby serve the next read of the transaction. Only such reads are
/// counted under this rule, so that the statistics show what the parameter would gain.
fn could_move(ctx: &Ctx<'_>, core: &Core) -> bool {
    if core.requests.sync_group_node().or(core.state.transaction_read_node(&ctx.routes)).is_some() {
        // The read would follow the earlier statements.
        return core.state.transaction().is_some_and(|tx| tx.has_movable_reads());
    }
    route::candidates(&ctx.view, &ctx.routes, &|node| !node.is_primary).next().is_some()
}
