//! Finds the piece of data that a read needs, so that load balancing can prefer the node that has it in its cache
//! (`routing/route/placement/mod.rs`).

use crate::session::client::Ctx;
use routing::route::placement::Spot;
use sql::ParsedQuery;

/// Returns the spot of a read; `None` if it has none, or if reads are not being placed.
#[inline]
pub(super) fn spot_of(ctx: &mut Ctx<'_>, read: Option<(&ParsedQuery, &[u8])>) -> Option<Spot> {
    let shared = &mut *ctx.shared;
    let mode = shared.common.routes.cache_placement;
    if !shared.placer.is_needed(mode, &shared.segment.placement) {
        return None;
    }
    let (query, text) = read?;
    let read = (ctx.client.key().dbname(), &ctx.client.route_entry_of(query)?.effects, text);
    shared.placer.spot(mode, &shared.segment.placement, &shared.cluster, read, shared.random.bits())
}
