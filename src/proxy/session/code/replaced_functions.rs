//! Finds out that a function was replaced directly on the server, before the connection that has run it serves another session.
//!
//! The schema cache learns of such DDL only with its next check. Until then, `SELECT login('alice')` counts as leaving nothing,
//! although the function may call `set_config('app.me', …, false)` by now. So after a transaction that has called functions of users
//! (`Effects::compared_functions`), the session compares their versions with those in the schema cache.
//!
//! The query for that is sent right behind the request that ends the transaction, so it costs no round trip. The server answers the
//! client's request first, and the client gets that answer at once. If the end of the transaction cannot be foreseen, as in a
//! pipeline, or if the query must not follow the request, as with COPY, it is sent after the answer.
//!
//! If a version differs, the transaction counts as unknown code. Its connection is examined and reset, and the session keeps its
//! state as on a direct connection.

use std::cmp::Ordering;
use std::rc::Rc;

use super::note_left_state;
use crate::pool::OutstandingRequest;
use crate::session::catalog::send_catalog_query;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use routing::catalog::effects::LeftState;
use routing::catalog::function_versions::FunctionVersions;
use routing::catalog::{Effects, NameMask};
use routing::route::{InfoQuery, Mode, WriteKind};
use sql::{Kind, ParsedQuery, StateChange};
use state::shm::Written;

/// Records the functions of a statement that is being sent to `node`. Must be called for a statement without such functions, too,
/// if its transaction has called some.
#[inline(never)]
pub(crate) fn note_calls(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &Rc<ParsedQuery>,
    effects: &Effects,
) {
    // The functions of a logical replica have other OIDs and versions.
    let can_compare = ctx.routes.follows_state
        && ctx.config.shares_connections()
        && (ctx.routes.mode == Mode::StreamingReplication || is_primary(ctx, core, node))
        && core.servers.backend(ctx.pool, node).is_some_and(|it| !it.results.hides_functions);
    if can_compare && !effects.compared_functions.is_empty() {
        let called = core.state.executed_query(&core.requests, query).unwrap_or_else(|| Rc::clone(query));
        core.state.check_mut().add_calls(node, called, &effects.compared_functions);
    }
    // The server would take our query for a wrong message within the data of a COPY.
    let may_copy = !query.is_parsed() || query.statements.iter().any(|it| it.kind == Kind::CopyFrom);
    if may_copy && let Some(check) = core.state.check_mut().used_mut() {
        check.postpone_comparison();
    }
}

/// True if the node has the newest definitions. The write node of a read-only session may be a standby.
fn is_primary(ctx: &Ctx<'_>, core: &Core, node: NodeId) -> bool {
    !ctx.client.is_read_only() && core.state.write_node(ctx) == Some(node)
}

/// Called after a message of the client, if no other one is waiting. Sends the comparison behind the request that this message has
/// completed, if no transaction will be open after it.
#[inline(never)]
pub(crate) fn compare_behind_request(ctx: &mut Ctx<'_>, core: &mut Core) {
    let requests = &core.requests;
    let ends_transaction = matches!(
        requests.last_query().and_then(|query| query.statements.last()).map(|it| &it.kind),
        Some(Kind::Commit { chain: false } | Kind::Rollback { chain: false })
    );
    // An unanswered BEGIN is among the effects.
    let will_be_idle = ends_transaction || (core.state.transaction().is_none() && !requests.has_effects());
    let is_only_request = requests.outstanding() == 1
        && requests.sync_group_node().is_none()
        && !(requests.own_sync_sent() || requests.is_replaying() || ctx.client.is_streaming());
    if !will_be_idle
        || !is_only_request
        || core.state.check().is_comparison_postponed()
        || core.servers.catalog_query().is_some()
    {
        return;
    }
    // Nothing may follow a request that pgbalancer may still have to complete or replace.
    let is_final = |node: &NodeId| {
        core.servers.backend(ctx.pool, *node).is_some_and(|it| {
            it.outstanding.back().is_some_and(OutstandingRequest::is_client_request)
                && !it.outstanding.contains(&OutstandingRequest::Speculation)
                && !it.may_reject_last_request()
        })
    };
    if let Some(node) = core.servers.links().iter().map(|link| link.node()).find(is_final) {
        send_comparison(ctx, core, node);
    }
}

/// Sends the comparison to an attached node, if functions have run there.
pub(super) fn send_comparison(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) {
    if let Some(versions) = core.state.check().called_functions(node) {
        let slot = core.servers.link(node).pool_slot();
        let info_query = InfoQuery::FunctionVersions(node, versions.clone());
        send_catalog_query(ctx, &mut core.servers, slot, info_query, false);
    }
}

/// True while a comparison is unanswered. The client's next message must wait for it, even if its last request still runs.
pub(crate) fn is_comparing(core: &Core) -> bool {
    matches!(core.servers.catalog_query(), Some((InfoQuery::FunctionVersions(..), _)))
}

/// Handles the answer to a comparison, which is empty after an error.
pub(crate) fn on_function_versions(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    expected: &FunctionVersions,
    answer: &[u8],
) {
    // An error in a sync group lets the server skip the COMMIT, so the transaction may still be open.
    if core.state.transaction().is_some() && !core.state.is_aborted() {
        return core.state.check_mut().postpone_comparison();
    }
    let queries = core.state.check_mut().take_calls(node);
    let order = expected.compare(answer);
    if order == Some(Ordering::Equal) {
        return;
    }

    // Tell all sessions, as if the DDL had passed through pgbalancer. A standby may only lag behind the schema cache.
    if order == Some(Ordering::Greater) || (order.is_some() && is_primary(ctx, core, node)) {
        let dbname = ctx.client.key().dbname();
        ctx.shared.segment.commit_log.note_commit(&[Written::Database(dbname)]);
        ctx.shared.segment.catalog.invalidate(dbname, NameMask::ALL);
        ctx.client.forget_catalog_wait();
    }

    // The texts are looked up again, because only the new definitions tell the names of custom settings, and the state that a
    // server cannot report.
    let request = core.requests.request_number().saturating_sub(1);
    for query in queries {
        let scope = core.state.name_scope(ctx, &query);
        core.state.check_mut().unresolved().add(&query, scope, (node, request));
    }
    let unknown = LeftState { change: StateChange::Unknown, source: "replaced function".into() };
    note_left_state(ctx, core, node, request, &[unknown], WriteKind::AnyTable);
    if let Some(link) = core.servers.attached_server(node) {
        link.note_unresolved_code(true);
    }
}
