//! Keeps a read off the standbys that differ from the primary in something that the read depends on.
//!
//! If the clock of a standby is 2 s behind, `WHERE published <= now()` misses the newest rows there, although it has replayed them.
//! And after `ALTER SYSTEM SET shop.vat` on the primary alone, a view that reads this setting has another price on each node. The
//! decision compares two plain facts: the [`ServerInputs`] of the read, and the `Difference` of the node. Other reads still use
//! that standby.

use super::NodeChooser;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use routing::catalog::server_inputs::ServerInputs;
use routing::route::Reason;
use sql::ParsedQuery;

impl NodeChooser {
    /// Returns `node`, unless the read could have another result there than on the primary. Another standby or the primary then
    /// takes its place.
    #[inline(always)]
    pub(super) fn avoid_differing_standby(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        query: &ParsedQuery,
        node: NodeId,
    ) -> NodeId {
        if Some(node) == ctx.view.primary || ctx.shared.segment.differences.is_like_primary(node) {
            return node;
        }
        self.replace_differing_standby(ctx, core, query, node).unwrap_or(node)
    }

    #[cold]
    #[inline(never)]
    fn replace_differing_standby(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        query: &ParsedQuery,
        standby: NodeId,
    ) -> Option<NodeId> {
        let is_fit = fitness_for(ctx, core, query);
        if core.has_snapshot_on(Some(standby)) || is_fit(ctx, standby) {
            return None;
        }
        self.rule = Reason::StandbyDiffers.rule_number();
        self.find_other_node(ctx, core, standby, &|node| is_fit(ctx, node)).or(core.state.write_node(ctx))
    }
}

/// Returns a test for whether a node gives this read the same result as the primary.
pub(super) fn fitness_for(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
) -> impl Fn(&Ctx<'_>, NodeId) -> bool + use<> {
    let entry = core.state.route_entry(ctx, query);
    let executed = core.state.executed_statement(&core.requests, query);
    let of_executed = executed.map(|it| core.state.route_entry(ctx, it.query()));
    // A transaction cannot leave the node of its snapshot, and its later statements are unknown.
    let takes_snapshot = core.state.keeps_snapshot();
    move |ctx, node| {
        let of_texts = of_executed.iter().chain([&entry]).map(|it| &it.effects.server_inputs);
        let any = ServerInputs::ANY;
        let mut inputs = of_texts.chain(takes_snapshot.then_some(&any)).filter(|it| !it.is_empty());
        // Without a primary there is nothing to agree with, and a read-only endpoint has asked for a standby as it is.
        ctx.view.primary.is_none_or(|primary| primary == node)
            || ctx.client.is_read_only()
            || !inputs.any(|it| it.depend_on(&ctx.shared.segment.differences.get(node)))
    }
}
