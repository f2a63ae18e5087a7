//! Tells the statistics whether a standby lacked a write to the tables of a read, or only a notification.
//!
//! A notification counts as a write to all tables of its database, so a busy job queue can keep nearly all reads on the primary.
//! That has another remedy than replication lag, and so it has a reason of its own. Routing does not depend on the difference.

use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use routing::route::Reason;
use sql::ParsedQuery;

/// Returns the reason for a read that runs on the primary because `standby` may be stale.
pub(super) fn reason_for_stale(ctx: &Ctx<'_>, core: &Core, standby: NodeId, query: &ParsedQuery) -> Reason {
    let log = &ctx.shared.segment.commit_log;
    let notified = log.last_notification(ctx.client.key().dbname());
    if notified == 0 {
        return Reason::NotReplayed;
    }
    let replayed = core.servers.replayed(ctx, standby).1;
    let written =
        ctx.client.route_entry_of(query).and_then(|entry| entry.last_table_commit(&ctx.shared.segment));
    if notified > replayed && written.is_some_and(|commit| commit <= replayed) {
        Reason::Notified
    } else {
        Reason::NotReplayed
    }
}
