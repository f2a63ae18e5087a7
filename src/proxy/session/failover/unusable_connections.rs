//! Decides when a session must give up a connection that is still open: one to a former primary, one to an old address of its
//! server, and one that has refused a setting of the session.
//!
//! These functions close nothing themselves. The session closes the connection, and then treats it like any lost connection, so
//! that its unanswered requests are sent again (*replayed*) or get an error.
//!
//! State that cannot be restored on another connection, such as a temporary table, *pins* a session to its connection.

use super::suspect_node::can_continue_without;
use crate::session::client::Ctx;
use crate::session::code::{check_left_state, query_server_later};
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use base::types::NodeId;
use base::wire::backend::ErrorFields;
use base::wire::sqlstate::class;

/// What the session must do after a server has refused one of its settings.
pub(crate) enum RefusedSetting {
    /// The cause is what other sessions have left on this connection, so a new connection will accept the setting.
    ReplaceConnection,
    /// The setting is no longer valid even on the default node (usually the primary), so the session can never run a statement
    /// again.
    EndSession,
    /// The session continues without this node.
    AvoidNode,
}

/// Looks for a connection to a node that has lost the primary role. Returns its node and the reason for the log if it must be
/// closed now. Otherwise the connection stays, but no longer counts as one to the primary.
pub(crate) fn review_former_primary(ctx: &mut Ctx<'_>, core: &mut Core) -> Option<(NodeId, String)> {
    let is_former =
        |link: &&AttachedServer| link.has_lost_primary_role(&ctx.view) && !ctx.client.is_read_only();
    let link = core.servers.links().iter().find(is_former)?;
    let node = link.node();
    let is_pinned = link.pin(&core.state).is_some();
    let is_busy = core.is_busy_on(ctx, node);

    // State that pins the session cannot follow it to the new primary, and neither can an open transaction. With write leases, by
    // which several pgbalancer instances agree on the one primary that they may write to, not even a single running statement may
    // finish: no commit of a former primary may be confirmed.
    let view = &ctx.view;
    let must_fail = core.state.transaction().is_some() || view.is_leased || view.lacks_lease;
    if is_pinned || (is_busy && must_fail) {
        let reason =
            if view.lacks_lease { ctx.why_no_lease() } else { "another node is the primary now".to_owned() };
        return Some((node, reason));
    }

    // If the node is a standby now, it rejects the writes that it has not executed yet, and they can be replayed.
    if let Some(link) = core.servers.attached_server(node) {
        link.demote(is_busy);
    }
    None
}

/// Returns the nodes whose connection the pool wants to replace, for example because the server has a new address. A connection
/// with state that pins the session is left out, unless a different server is that node now.
pub(crate) fn outdated_nodes(ctx: &Ctx<'_>, core: &Core) -> Vec<NodeId> {
    if !core.servers.has_outdated_server(ctx.pool) {
        return Vec::new();
    }
    let is_outdated = |link: &&AttachedServer| {
        let is_needed = link.pin(&core.state).is_some();
        let attempt = ctx.pool.peek(link.pool_slot()).map(|backend| &backend.attempt);
        attempt.is_some_and(|attempt| (attempt.is_outdated && !is_needed) || attempt.is_replaced_server)
    };
    core.servers.links().iter().filter(is_outdated).map(|link| link.node()).collect()
}

/// Prepares to close the connection to one of the `outdated_nodes`. Returns false if it must stay open for now; the session
/// looks at it again after its next response.
pub(crate) fn prepare_to_replace(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> bool {
    // After a reload has renumbered the nodes, the number of a standby may stand for the primary. Reads on the old connection
    // would then skip the check whether the standby has the latest commits. Only a transaction that keeps its snapshot does not
    // need that check.
    let has_number_of_primary = Some(node) == ctx.view.default_node()
        && core.servers.backend(ctx.pool, node).is_some_and(|it| it.attempt.is_replaced_server)
        && core.servers.link(node).in_transaction();
    if has_number_of_primary && !core.state.keeps_snapshot() && core.requests.is_all_answered() {
        return true;
    }

    // Let a running statement or transaction finish, and mark the connection to be closed afterwards.
    if core.is_busy_on(ctx, node) {
        if let Some(link) = core.servers.attached_server(node) {
            link.retire();
        }
        return false;
    }

    // A function whose effects we do not know may have left state on the connection, which would pin the session. So we first
    // query the server for such state, unless the connection leads to an old address or to a replaced server.
    let is_unchecked = core.servers.attached_server(node).is_some_and(|link| link.cleanup().is_unchecked());
    if is_unchecked
        && core
            .servers
            .backend(ctx.pool, node)
            .is_some_and(|it| !it.attempt.has_old_address && !it.attempt.is_replaced_server)
    {
        query_server_later(core, node, "");
        check_left_state(ctx, core);
        return false;
    }
    !ctx.client.is_closed()
}

/// Called when the connection to a node is closed because it could not be given the state of the session. Lets the transaction
/// continue without that node if it has only read there, and the client depends on no snapshot or portal of it.
pub(crate) fn leave_unsynced_node(core: &mut Core, node: NodeId) {
    let link = core.servers.link(node);
    if !core.has_used_snapshot(link)
        && can_continue_without(core, link, core.requests.outstanding() > 0)
        && let Some(link) = core.servers.attached_server(node).filter(|link| link.in_transaction())
    {
        link.leave_transaction(false);
    }
}

/// Decides what to do after `node` has refused a setting. pgbalancer repeats the session's SET commands on each connection that
/// the session takes from the pool, and `error` is the answer to them.
pub(crate) fn judge_refused_setting(
    ctx: &mut Ctx<'_>,
    core: &Core,
    node: NodeId,
    error: &ErrorFields<'_>,
) -> RefusedSetting {
    // A used connection can be at fault in two ways. An extension can forbid the RESET of a setting that another session has
    // left, if `may_need_privilege` does not know that this setting is privileged. And `temp_buffers` cannot change once the
    // connection has used a temporary table.
    let reason = error.to_string();
    let is_used = core.servers.backend(ctx.pool, node).is_some_and(|it| it.usage.checkout_count > 1);
    let is_foreign = error.is_forbidden_setting()
        && !core.state.gucs().names(true).any(|name| reason.to_ascii_lowercase().contains(name));
    if is_used && (is_foreign || error.is_about_temp_buffers()) {
        return RefusedSetting::ReplaceConnection;
    }

    // These classes of SQLSTATE blame the setting itself: an invalid value, a missing object or a missing privilege. For example,
    // the role of a SET ROLE was dropped. Settings are restored before each statement, so not even a RESET could run. A standby
    // does not count, because it may only lag behind.
    let is_invalid = [
        class::DATA_EXCEPTION,
        class::SYNTAX_OR_ACCESS_RULE,
        class::FEATURE_NOT_SUPPORTED,
        class::OBJECT_STATE,
        class::INVALID_SCHEMA_NAME,
    ]
    .iter()
    .any(|class| error.sqlstate().starts_with(class));
    if is_invalid && Some(node) == ctx.view.default_node() {
        RefusedSetting::EndSession
    } else {
        RefusedSetting::AvoidNode
    }
}
