//! Decides which executions of a client's statement may use the same plan.
//!
//! A server may turn to a generic plan at the sixth execution of a statement. A shared copy has counted the executions of other
//! sessions, too. PDO prepares, executes once and closes, and so never gets a generic plan on a direct connection.
//!
//! | Statement | [`PlanScope`] | Otherwise |
//! |---|---|---|
//! | its rows depend on the plan (`catalog::row_choice`) | `Execution` | the pages of one list would get different plans |
//! | it has literals, and a setting such as `TimeZone` has changed since its Parse | `Execution` | after an ANALYZE, the server would read them with the new setting |
//! | it is in the first five executions after its Parse | `Parse` | a rare value would get the plan for frequent ones |
//! | its functions build the tenant or the time into a plan, or the catalog cannot tell | `Parse` | the plan would be older than the statement |
//! | any other | `Shared` | |
//!
//! The two rules with the scope `Parse` also cover writes and `FOR UPDATE`. With the plan of an earlier statement, an UPDATE under
//! row security would change the rows of an earlier tenant.
//!
//! From the sixth execution of a named statement, ties do not count under a limit of one row without an offset, or under a rule
//! with `allow_ties`. A direct connection may use a generic plan then, too.
//!
//! Unless its scope is `Shared`, a read counts as unprepared: `auto_prepare` may give it a kept plan, under its guards.

use std::rc::Rc;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::prepared::{PrepareSource, Prepared};
use base::types::NodeId;
use base::wire::frontend;
use routing::catalog::Effects;
use routing::catalog::row_choice::RowChoice;
use sql::{FinalLimit, Kind, ParsedQuery, StatementEffect};
use state::shm::Unprepared;

/// The executions that may use one copy of a statement, and so its plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanScope {
    /// A server must parse the statement for each execution.
    Execution,
    /// The executions after one Parse or PREPARE. The copy has the client's name.
    Parse,
    /// Those of all sessions that use the connection.
    Shared,
}

/// Returns the scope for the next execution of a statement, whatever its values are.
#[inline]
pub(crate) fn plan_scope(ctx: &mut Ctx<'_>, core: &Core, prepared: &Prepared) -> PlanScope {
    scope_of_bind(ctx, core, prepared, None)
}

/// Returns the scope for the execution with this body of a Bind message.
#[inline]
pub(crate) fn scope_of_bind(
    ctx: &mut Ctx<'_>,
    core: &Core,
    prepared: &Prepared,
    bind: Option<&[u8]>,
) -> PlanScope {
    let query = prepared.query();
    let is_named = !prepared.name().is_empty();
    let widest = if is_named { PlanScope::Shared } else { PlanScope::Parse };
    let has_plan = query.single().is_some_and(|it| it.kind.has_plan());
    if !has_plan || !core.servers.has_shared_pool() || !prepared.can_be_copied(true) {
        return widest;
    }
    if is_named && prepared.literal_settings().is_some_and(|own| !own.are_those_of(core.state.parameters())) {
        return PlanScope::Execution;
    }
    let entry = match ctx.client.route_entry_of(query) {
        Some(entry) => Rc::clone(entry),
        None => core.state.route_entry(ctx, query),
    };
    let effects = &entry.effects;
    let plan_chooses_rows = match effects.row_choice {
        RowChoice::None => false,
        RowChoice::ByExtension => true,
        RowChoice::ByKey | RowChoice::ByPositions | RowChoice::AtLimit | RowChoice::ByPlan => {
            let types = prepared.parameter_types().unwrap_or_default();
            let choice = effects.row_choice_with(prepared.text(), types);
            let is_exempt = || {
                let is_one_row = choice == RowChoice::AtLimit && has_limit_of_one(prepared, effects, bind);
                // Unknown objects may include the index of an extension.
                let is_known = !effects.lacks_facts && !effects.writes_any;
                is_one_row || (is_known && core.state.rules(ctx, query, prepared.text()).allows_ties())
            };
            // Without parameters, a generic plan is the plan of its own values.
            prepared.is_read()
                && choice.depends_on_plan()
                && prepared.text().contains(&b'$')
                && (!is_named || prepared.is_new() || !is_exempt())
        }
    };
    if plan_chooses_rows {
        PlanScope::Execution
    } else if prepared.is_new() || effects.has_aging_plan() || effects.lacks_facts {
        PlanScope::Parse
    } else {
        widest
    }
}

/// True if an execution has a limit of one row, and no offset.
fn has_limit_of_one(prepared: &Prepared, effects: &Effects, bind: Option<&[u8]>) -> bool {
    match prepared.limit_without_offset() {
        Some(FinalLimit::Rows(rows)) => rows == 1,
        Some(FinalLimit::Parameter(number)) => {
            // The client's own copy also serves other limits, so it must not reach a generic plan.
            let uses_shared_copy = prepared.content_id().is_some()
                && prepared.query().effect <= StatementEffect::Reads
                && !effects.has_aging_plan();
            uses_shared_copy
                && bind.is_some_and(|body| matches!(frontend::bound_integer(body, number), Ok(Some(1))))
        }
        None => false,
    }
}

/// Returns why an execution with this scope has no kept plan. `reason`: the reason of `auto_prepare`, which a statement
/// without ties would not need.
pub(crate) fn cause_of_planning(
    ctx: &Ctx<'_>,
    prepared: &Prepared,
    scope: PlanScope,
    reason: Unprepared,
) -> Unprepared {
    let is_for_ties = scope == PlanScope::Execution
        && matches!(reason, Unprepared::Configuration | Unprepared::Unbounded)
        && !prepared.name().is_empty()
        && !prepared.is_new()
        && ctx
            .client
            .route_entry_of(prepared.query())
            .is_some_and(|entry| matches!(entry.effects.row_choice, RowChoice::AtLimit | RowChoice::ByPlan));
    if is_for_ties { Unprepared::Ties } else { reason }
}

/// Records the EXECUTE commands of a text that a node is about to run.
pub(crate) fn note_executes(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, query: &ParsedQuery) {
    for statement in &query.statements {
        if let Kind::Execute(name) = &statement.kind
            && let Some(prepared) =
                core.state.prepared().statements().get(&core.state.gucs().encoding().name(name)).cloned()
        {
            prepared.note_execution();
            if query.single().is_some() {
                close_after_use(ctx, core, node, &prepared);
            }
            // EXECUTE needs the client's name, so sessions share such a copy by its id.
            if matches!(prepared.source(), PrepareSource::Sql)
                && core.servers.has_shared_pool()
                && !core.has_pin_besides_locks()
                && plan_scope(ctx, core, &prepared) == PlanScope::Shared
                && let Some(common) = prepared.with_common_id()
            {
                core.state.prepared_mut().replace(prepared.id(), &Rc::new(common));
            }
        }
    }
}

/// Schedules the copy that a node is about to run to be closed, if it may run only once.
pub(crate) fn close_after_use(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, prepared: &Prepared) {
    // A statement in a batch has no connection of its own.
    if plan_scope(ctx, core, prepared) == PlanScope::Execution
        && let Some(backend) = core.servers.backend(ctx.pool, node)
        && backend.statements.remove(prepared.name()).is_some()
        && !prepared.name().is_empty()
    {
        backend.statements_to_close.push(prepared.name().into());
    }
}
