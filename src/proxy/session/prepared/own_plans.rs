//! Decides which executions of a client's statement may use the same plan.
//!
//! A client prepares a statement once, but may execute it on many server connections. So we prepare it on each
//! connection that needs it, and call that prepared statement on the server a *copy*.
//!
//! PostgreSQL plans the first five executions of a prepared statement for their parameter values, and may then switch
//! to a generic plan (`choose_custom_plan`). A copy that sessions share has also counted the executions of the other
//! sessions. So a client such as PDO, which prepares, executes once and closes, could get a generic plan that it would
//! never get on a direct connection. These rules prevent that where it matters:
//!
//! | Statement | [`PlanScope`] | What would go wrong with a wider scope |
//! |---|---|---|
//! | which rows it returns depends on the plan (`catalog::row_choice`) | `Execution` | the pages of one list would get different plans, and repeat or miss rows |
//! | it has literals, and a setting such as `TimeZone` has changed since its Parse | `Execution` | after an ANALYZE, the server would read the literals again with the new setting |
//! | it is in the first five executions after its Parse | `Parse` | a rare value would get the plan for frequent ones |
//! | its functions build the tenant or the time into a plan, or the catalog cannot tell | `Parse` | the plan would be older than the statement |
//! | any other | `Shared` | |
//!
//! The two rules with the scope `Parse` also cover writes and `FOR UPDATE`. With the plan of an earlier statement, an
//! UPDATE under row security would change the rows of an earlier tenant.
//!
//! The first rule is about *ties*: rows that ORDER BY leaves in no defined order, so that the plan decides which of
//! them fall within a LIMIT. It has two exceptions from the sixth execution of a named statement, when a direct
//! connection may use a generic plan, too: a limit of one row without an offset, and an operator's rule with
//! `allow_ties`.
//!
//! A read with a narrower scope than `Shared` counts as unprepared. `auto_prepare` may still give it a cached plan,
//! under its own safety rules.

use std::rc::Rc;

use super::statement::{PrepareSource, Prepared};
use crate::session::client::Ctx;
use crate::session::core::Core;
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

/// Returns the scope for the next execution of a statement, without looking at its parameter values.
#[inline]
pub(crate) fn plan_scope(ctx: &mut Ctx<'_>, core: &Core, prepared: &Prepared) -> PlanScope {
    scope_of_bind(ctx, core, prepared, None)
}

/// Returns the scope for one execution. `bind` is the body of its Bind message, whose values may show a limit of one
/// row.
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
    // The rules protect against plans of other sessions, so they apply only on shared connections.
    let has_plan = query.single().is_some_and(|it| it.kind.has_plan());
    if !has_plan || !core.servers.has_shared_pool() || !prepared.can_be_copied(true) {
        return widest;
    }
    if is_named && prepared.literal_settings().is_some_and(|own| !own.are_those_of(core.state.parameters())) {
        // The server reads the literals again when it revalidates a copy, and would then use the changed setting.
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
                // An operator's rule cannot exempt a text with unknown objects, because they may include the index of an
                // extension.
                let is_known = !effects.lacks_facts && !effects.writes_any;
                is_one_row || (is_known && core.state.rules(ctx, query, prepared.text()).allows_ties())
            };
            // Without parameters, the generic plan equals the custom plan, so sharing changes nothing.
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

/// True if an execution has a limit of one row, and no offset. Such a read is not one page of a longer list, so it is exempt from
/// the rule about ties.
fn has_limit_of_one(prepared: &Prepared, effects: &Effects, bind: Option<&[u8]>) -> bool {
    match prepared.limit_without_offset() {
        Some(FinalLimit::Rows(rows)) => rows == 1,
        Some(FinalLimit::Parameter(number)) => {
            // The limit is a parameter, so other executions may have other limits. They use the copy with the client's
            // name, which must not reach a generic plan. So the exception applies only if this execution goes to the
            // shared copy.
            let uses_shared_copy = prepared.content_id().is_some()
                && prepared.query().effect <= StatementEffect::Reads
                && !effects.has_aging_plan();
            uses_shared_copy
                && bind.is_some_and(|body| matches!(frontend::bound_integer(body, number), Ok(Some(1))))
        }
        None => false,
    }
}

/// Returns the reason to show in the statistics for an execution that gets no cached plan. That is `reason`, which `auto_prepare`
/// has given, unless only the rule about ties has kept the statement from using a shared copy.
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

/// Called before `node` runs a query. Counts each of its EXECUTE commands as an execution of the prepared statement. Depending on
/// the scope, the copy is then closed after this use, or is made usable for other sessions.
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
            // An EXECUTE cannot be renamed like a Bind. Instead, the statement gets the ID that other sessions give to
            // the same name and text, so that they recognize each other's copies on a connection.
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

/// If a statement must be planned for each execution, marks the copy that `node` is about to run as one to be closed.
/// The next execution then prepares it again, so PostgreSQL never reaches the five executions after which it may switch
/// to a generic plan.
///
/// The Close is only queued here, and is sent before the next use of the connection. The unnamed statement needs no
/// Close, because the next Parse replaces it.
pub(crate) fn close_after_use(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, prepared: &Prepared) {
    // If the statement is sent in a batch with the reads of other sessions, this session has no connection to the node.
    if plan_scope(ctx, core, prepared) == PlanScope::Execution
        && let Some(backend) = core.servers.backend(ctx.pool, node)
        && backend.statements.remove(prepared.name()).is_some()
        && !prepared.name().is_empty()
    {
        backend.statements_to_close.insert(prepared.name().into());
    }
}
