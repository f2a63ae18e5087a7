//! Keeps a client's statement from getting a generic plan if its rows depend on the plan (`catalog::row_choice`).
//!
//! A server may turn to a generic plan at the sixth execution of a statement. On shared connections, that count depends on other
//! sessions and on the connection, so the pages of one list would get different plans. Therefore each copy runs only once.
//!
//! So does a copy with literals if the session has changed a setting such as `TimeZone` since its Parse. After an ANALYZE or
//! `DISCARD PLANS`, the server would read the literals with the new setting, and other sessions would use that copy.

use std::rc::Rc;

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
    let Some(statement) = query.single() else { return false };
    if !statement.kind.has_plan() || !core.servers.has_shared_pool() || !prepared.can_be_copied(true) {
        return false;
    }
    if !prepared.name().is_empty()
        && prepared.literal_settings().is_some_and(|own| !own.are_those_of(core.state.parameters()))
    {
        return true;
    }
    let plan = match ctx.client.plan_of(query) {
        Some(plan) => Rc::clone(plan),
        None => core.state.plan(ctx, query),
    };
    match plan.effects.row_choice {
        RowChoice::None => false,
        RowChoice::ByExtension => true,
        RowChoice::ByKey | RowChoice::AtLimit | RowChoice::ByPlan => {
            let is_read = statement.kind == Kind::Select && !statement.modifies && !statement.row_locks;
            let types = prepared.parameter_types().unwrap_or_default();
            // Without parameters, a generic plan is the plan of its own values.
            is_read
                && plan.effects.row_choice_with(prepared.text(), types).depends_on_plan()
                && prepared.text().contains(&b'$')
        }
    }
}

/// Schedules the copy that a node is about to run to be closed, if the statement needs its own plan.
pub(crate) fn close_after_use(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, prepared: &Prepared) {
    // A statement in a batch has no connection of its own.
    if needs_own_plan(ctx, core, prepared)
        && let Some(backend) = core.servers.backend(ctx.pool, node)
        && backend.statements.remove(prepared.name()).is_some()
        && !prepared.name().is_empty()
    {
        backend.statements_to_close.push(prepared.name().into());
    }
}
