//! Leaves a node whose host has stopped acknowledging packets, before the health check decides about it.
//!
//! The suspicion may be wrong. So a session closes its connection only if the client cannot notice that: all unanswered
//! requests are replayed, and no state is lost. Otherwise it waits for the node or for its failure.

use crate::pool::ServerConn;
use crate::route::Reason;
use crate::session::client::Ctx;
use crate::session::requests::Requests;
use crate::session::router::Router;
use crate::session::servers::{AttachedServer, Servers};
use crate::session::state::ServerState;
use crate::types::NodeId;

/// Prepares to close the connection to a suspect node; returns false if that is not harmless.
pub(crate) fn prepare_to_leave(
    ctx: &mut Ctx<'_>,
    requests: &mut Requests,
    state: &ServerState,
    servers: &mut Servers,
    router: &Router,
    node: NodeId,
) -> bool {
    let Some(link) = servers.links().iter().find(|link| link.node() == node) else { return false };
    let Some(backend) = ctx.pool.peek(link.pool_slot()) else { return false };
    let count = backend.outstanding.iter().filter(|request| request.is_client_request()).count()
        + usize::from(requests.batch_node() == Some(node));

    let may_leave = (count == 0 || requests.can_replay_all())
        && can_continue_without(state, servers, link, backend)
        && (!link.was_primary()
            || ctx.client.is_read_only()
            || can_leave_primary(ctx, requests, state, servers, router, link, count));
    if !may_leave {
        return false;
    }
    if let Some(link) = servers.attached_server(node) {
        // The transaction has only read there. The write node serves its further reads.
        link.leave_transaction(false);
    }
    requests.spare_next_replay(count > 0);
    true
}

/// True if the session has no transaction, snapshot or portal that needs the connection.
fn can_continue_without(
    state: &ServerState,
    servers: &Servers,
    link: &AttachedServer,
    backend: &ServerConn,
) -> bool {
    let node = Some(link.node());
    let portals = state.prepared().portals();
    // A replay binds the unnamed portal again.
    let is_replaced = |name: &[u8]| name.is_empty() && backend.has_client_request();
    let is_needed = |name: &[u8]| !is_replaced(name) && portals.get(name).is_some_and(|it| it.node() == node);
    let has_transaction = state.transaction().is_some_and(|tx| {
        tx.depends_on(link.node())
            || tx.aborted().is_some()
            || link.in_transaction() && portals.names().any(is_needed)
    });
    !has_transaction
        && link.pin(state).is_none()
        && !servers.has_snapshot_on(state, node)
        && !backend.stream.is_mid_message()
}

/// True if the session waits for the primary although a standby would do, and has no state there.
fn can_leave_primary(
    ctx: &mut Ctx<'_>,
    requests: &Requests,
    state: &ServerState,
    servers: &Servers,
    router: &Router,
    link: &AttachedServer,
    count: usize,
) -> bool {
    // A connection of its own has more state after a write, such as the result of lastval().
    let has_state = link.is_pinned(state)
        || link.listens()
        || !state.is_default_state(ctx)
        || state.prepared().has_uncopyable_statement()
        || state.writes().in_session() && !servers.has_shared_pool() && !link.opening();
    let may_use_standby = match (count, servers.catalog_query()) {
        (0, Some(_)) => false,
        (0, None) => ctx.client.is_blocked() && requests.is_all_answered(),
        _ => {
            let plan = requests.last_query().and_then(|query| ctx.client.plan_of(query));
            router.rule() == Reason::BalanceNode.rule_number() || plan.is_some_and(|plan| plan.is_balanced())
        }
    };
    may_use_standby && !has_state
}
