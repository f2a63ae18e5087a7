//! `PGPOOL EXPLAIN ROUTE`: shows where a statement would run, and whether it would be batched or prepared, without running it.

use crate::session::auto_prepare::explain_not_prepared;
use crate::session::batching::explain_not_batched;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::describe_left_state;
use crate::session::halt::Halt;
use crate::session::node_choice::{NodeChooser, Positions, RouteExplanation};
use admin::console::{self, ConsoleResult};
use base::types::NodeId;
use state::shm::{Unbatched, Unprepared};

/// Explains what would happen to a statement if the client sent it now.
pub(super) fn explain_route(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &mut NodeChooser,
    text: &[u8],
) -> Result<ConsoleResult, Halt> {
    let query = ctx.parse(text, core.state.gucs().encoding())?;
    core.state.await_facts(ctx, &core.requests, &query)?;
    let RouteExplanation { report, basis } =
        chooser.explain(ctx, core, (&query, text), Positions::OfThisSession)?;
    let number = |node: NodeId| node.to_string();
    let candidates = report.candidates.into_iter().map(number).collect::<Vec<_>>().join(", ");
    let no_batch = explain_not_batched(ctx, core, &query, text);
    let entry = core.state.route_entry(ctx, &query);
    let unprepared = explain_not_prepared(ctx, core, &entry, (&query, text));
    let row = vec![
        report.node.map_or_else(String::new, number),
        report.target,
        report.reason,
        report.rule,
        candidates,
        basis.relations_text(),
        basis.functions_text(),
        basis.write().to_owned(),
        admin::scores_text(&report.scores),
        if no_batch.is_none() { "yes" } else { "no" }.to_owned(),
        describe_left_state(&query, &entry.effects),
        core.pin_cause(ctx).and_then(|(cause, detail)| cause.describe(&detail)).unwrap_or_default(),
        no_batch.map(Unbatched::describe).unwrap_or_default(),
        unprepared.map(Unprepared::describe).unwrap_or_default(),
        report.passed_over.join("; "),
        report.statement_rules.join(", "),
        report.assumed.join("; "),
        report.placed_on.map_or_else(String::new, number),
    ];
    Ok(ConsoleResult::Table {
        columns: console::explain_columns(),
        rows: console::EncodedRows::of_texts(vec![row]),
    })
}
