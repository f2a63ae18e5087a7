//! Keeps a statement from using cached plans that another session has built with other settings.
//!
//! A plan can have the value of a setting built in, such as the tenant that a wrongly IMMUTABLE function returns. On a
//! shared connection, the next session would then read the first one's rows. So the connection records the settings
//! under which its plans were built (`pool::plan_origins`), and gets `DISCARD PLANS` before a statement whose session
//! has other values.

use crate::pool::{Leftover, PlanUse};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::halt::Halt;
use base::types::NodeId;
use routing::catalog::Effects;
use sql::{Kind, ParsedQuery, SettingGroups, Statement};

/// Returns `plan_use_of` for a query that has just been routed. Also records the settings on which its code depends, because
/// a deferred trigger or a cursor can run that code with a later statement of the transaction. Its code means the functions
/// and triggers that it runs. `is_plain` is true if its route came from the route cache.
#[inline(always)]
pub(crate) fn note_plan_use(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    is_plain: bool,
    query: &ParsedQuery,
    is_extended: bool,
) -> Option<PlanUse> {
    let entry = core.facts_of(ctx, is_plain, query);
    core.state.note_built_in_settings(&entry.effects);
    plan_use_of(ctx, &core.state, query, &entry.effects, is_extended)
}

/// Returns the settings on which the plans of a query depend, with the session's values; `None` if no setting matters.
/// `is_extended` is true if the query comes in a Parse message, so that the server may keep its own plan, too.
#[inline(always)]
pub(crate) fn plan_use_of(
    ctx: &Ctx<'_>,
    state: &ServerState,
    query: &ParsedQuery,
    effects: &Effects,
    is_extended: bool,
) -> Option<PlanUse> {
    // If the server keeps the plan of the statement itself, the settings that affect its constants matter, too. Those
    // for dates and times are left out, because a prepared statement keeps the values from its own Parse
    // (`prepared::own_plans`).
    let may_be_prepared = |statement: &Statement| match statement.kind {
        Kind::Execute(_) | Kind::Prepare { .. } => true,
        _ => is_extended && statement.kind.has_plan() && statement.set_config.is_empty(),
    };
    let of_text = if query.statements.iter().any(may_be_prepared) {
        SettingGroups::CONSTANTS
    } else {
        SettingGroups::NONE
    };
    state.plan_use(ctx.client, query, effects, of_text)
}

/// Sends `DISCARD PLANS` to `node`, unless a statement with these settings may use the plans that the connection has.
/// `statement` has the settings of `query`, from `plan_use_of`. If the query has to wait, it is safe to call this again.
#[inline]
pub(crate) fn discard_foreign_plans(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &ParsedQuery,
    statement: &PlanUse,
) -> Result<(), Halt> {
    // If the connection is still being opened, the statement waits for it and then comes here again.
    let Some(link) = core.servers.attached_server(node).filter(|link| !link.opening()) else {
        return Ok(());
    };
    let slot = link.pool_slot();
    let may_use = ctx.pool.held(slot).plan_origins.admit(statement);
    if may_use || !core.send_discard(ctx, node, Leftover::Plans, query)? {
        return Ok(());
    }
    let backend = ctx.pool.held(slot);
    backend.plan_origins.restart(statement);
    // After DISCARD PLANS, the server would read the literals of each prepared statement again, with the settings of its next
    // execution. So the session's statements with literals are closed, and pgbalancer prepares them again when they are
    // needed, under the settings of the client's original Parse.
    let prepared = core.state.prepared().statements();
    let keeps_meaning = |name: &[u8], _: &u64| {
        let has_literals =
            prepared.get(name).is_some_and(|it| it.literal_settings().is_some() && it.can_be_copied(true));
        name.is_empty() || !has_literals
    };
    backend.statements_to_close.extend(backend.statements.take_unless(keeps_meaning));
    Ok(())
}
