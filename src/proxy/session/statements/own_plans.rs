//! Keeps a client's statement from getting a generic plan if its rows depend on the plan (`catalog::row_choice`).
//!
//! A server may turn to a generic plan at the sixth execution of a statement. On shared connections, that count depends on other
//! sessions and on the connection, so the pages of one list would get different plans. Therefore each copy runs only once.

use crate::base::types::NodeId;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::Core;
use crate::proxy::session::prepared::Prepared;
use crate::routing::catalog::row_choice::RowChoice;
use crate::sql::Kind;

/// True if a server must parse the statement for each execution.
#[inline]
pub(crate) fn needs_own_plan(ctx: &mut Ctx<'_>, core: &Core, prepared: &Prepared) -> bool {
    let query = prepared.query();
    let is_read = query.single().is_some_and(|it| it.kind == Kind::Select && !it.modifies && !it.row_locks);
    if !is_read || !core.servers.has_shared_pool() {
        return false;
    }
    let known = ctx.client.plan_of(query).map(|plan| plan.effects.row_choice);
    let choice = known.unwrap_or_else(|| core.state.plan(ctx, query).effects.row_choice);
    // Without parameters, a generic plan is the plan of its own values.
    choice != RowChoice::None
        && choice
            .for_statement(prepared.text(), prepared.parameter_types().unwrap_or_default())
            .depends_on_plan()
        && prepared.text().contains(&b'$')
        && prepared.can_be_copied(true)
}

/// Schedules the copy that a node is about to run to be closed, if the statement needs its own plan.
pub(crate) fn close_after_use(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, prepared: &Prepared) {
    if needs_own_plan(ctx, core, prepared)
        && let Some(backend) = core.servers.backend(ctx.pool, node)
        && backend.statements.remove(prepared.name()).is_some()
        && !prepared.name().is_empty()
    {
        backend.statements_to_close.push(prepared.name().into());
    }
}
