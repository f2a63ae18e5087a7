//! Leaves a node whose host has stopped acknowledging packets, before the health check decides about it.
//!
//! The suspicion may be wrong. So a session closes its connection only if the client cannot notice that: all unanswered
//! requests are replayed, and no state is lost. Otherwise it waits for the node or for its failure.

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::node_choice::NodeChooser;
use base::types::NodeId;
use routing::route::{InfoQuery, Reason};

/// Prepares to close the connection to a suspect node; returns false if that is not harmless.
pub(crate) fn prepare_to_leave(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &NodeChooser,
    node: NodeId,
) -> bool {
    let Some(link) = core.servers.links().iter().find(|link| link.node() == node) else { return false };
    // A link outlives a failed login until the pool reports the failure.
    let Some(backend) = ctx.pool.peek(link.pool_slot()) else { return false };
    let count = backend.outstanding.iter().filter(|request| request.is_client_request()).count()
        + usize::from(core.requests.sync_group_node() == Some(node));

    let may_leave = (count == 0 || core.requests.can_replay_all())
        && !core.has_snapshot_on(Some(node))
        && !backend.stream.is_mid_message()
        && can_continue_without(core, link, backend.has_client_request())
        && (!link.was_primary()
            || ctx.client.is_read_only()
            || can_leave_primary(ctx, core, chooser, link, count));
    if !may_leave {
        return false;
    }
    if let Some(link) = core.servers.attached_server(node) {
        // The transaction has only read there. The write node serves its further reads.
        link.leave_transaction(false);
    }
    core.requests.spare_next_replay(count > 0);
    true
}

/// True if the session has no transaction, portal or other state that needs the connection. Snapshots are not checked.
pub(super) fn can_continue_without(core: &Core, link: &AttachedServer, has_request: bool) -> bool {
    let node = Some(link.node());
    let portals = core.state.prepared().portals();
    // A replay binds its portals again, and a simple query drops the unnamed one.
    let is_replaced = |name: &[u8]| (name.is_empty() && has_request) || core.requests.binds_portal(name);
    let is_needed = |name: &[u8]| {
        !is_replaced(name) && portals.get(name).is_some_and(|it| it.node() == node && !it.is_exhausted())
    };
    let has_transaction = core.state.transaction().is_some_and(|tx| {
        tx.depends_on(link.node())
            || tx.aborted().is_some()
            || (link.in_transaction() && portals.names().any(is_needed))
    });
    !has_transaction && link.pin(&core.state).is_none()
}

/// True if the session waits for the primary although a standby would do, and has no state there.
fn can_leave_primary(
    ctx: &mut Ctx<'_>,
    core: &Core,
    chooser: &NodeChooser,
    link: &AttachedServer,
    count: usize,
) -> bool {
    // A connection of its own has more state after a write, such as the result of lastval().
    let has_state = link.is_pinned(&core.state)
        || link.listens()
        || !core.state.is_default_state(ctx)
        || core.state.prepared().has_uncopyable_statement()
        || (core.state.writes().in_session() && !core.servers.has_shared_pool() && !link.opening());
    let may_use_standby = match (count, core.servers.catalog_query()) {
        // A read that is strict only because of other instances needs no position from a primary that does not answer.
        (0, Some((query, _))) => *query == InfoQuery::InsertLsn && ctx.routes.follows_instances,
        (0, None) => ctx.client.is_blocked() && core.requests.is_all_answered(),
        _ => {
            let entry = core.requests.last_query().and_then(|query| ctx.client.route_entry_of(query));
            chooser.rule() == Reason::BalanceNode.rule_number()
                || entry.is_some_and(|entry| entry.is_balanced())
        }
    };
    may_use_standby && !has_state
}
