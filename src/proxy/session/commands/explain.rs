//! `PGPOOL EXPLAIN ROUTE`: shows where a statement would run, and whether it would be batched or prepared, without running it.

use crate::session::auto_prepare::explain_not_prepared;
use crate::session::batching::explain_not_batched;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::describe_left_state;
use crate::session::halt::Halt;
use crate::session::node_choice::NodeChooser;
use admin::NodeScore;
use admin::console::{self, ConsoleResult};
use base::types::NodeId;
use routing::route::adaptive::StatementClass;
use routing::route::{self, NodeView};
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
    let (explanation, node) = chooser.explain_node(ctx, core, &query, text)?;
    let class = ctx.shared.class(&query, text);
    let number = |node: NodeId| node.to_string();
    let candidates = explanation.candidates.iter().copied().map(number).collect::<Vec<_>>().join(", ");
    let no_batch = explain_not_batched(ctx, core, &query, text);
    let entry = core.state.route_entry(ctx, &query);
    let unprepared = explain_not_prepared(ctx, core, &entry, (&query, text));
    let row = vec![
        node.map_or_else(String::new, number),
        if ctx.client.is_read_only() { "read-only endpoint".to_owned() } else { explanation.target() },
        explanation.route.reason.to_string(),
        explanation.route.reason.rule().to_owned(),
        candidates,
        explanation.relations_text(),
        explanation.functions_text(),
        explanation.write().to_owned(),
        scores_text(ctx, &explanation.candidates, class),
        if no_batch.is_none() { "yes" } else { "no" }.to_owned(),
        describe_left_state(&query, &entry.effects),
        core.pin_cause(ctx).and_then(|(cause, detail)| cause.describe(&detail)).unwrap_or_default(),
        no_batch.map(Unbatched::describe).unwrap_or_default(),
        unprepared.map(Unprepared::describe).unwrap_or_default(),
    ];
    Ok(ConsoleResult::Table { columns: console::explain_columns(), rows: vec![row] })
}

/// Returns the scores of adaptive load balancing for these nodes; empty if it is off.
fn scores_text(ctx: &Ctx<'_>, nodes: &[NodeId], class: StatementClass) -> String {
    let shared = &*ctx.shared;
    if !ctx.routes.must_measure_statements() {
        return String::new();
    }
    let Some(model) = route::adaptive_model(&shared.segment) else {
        return String::new();
    };
    let may = |node: &NodeView| nodes.contains(&node.id);
    let candidates: Vec<_> = route::candidates(&ctx.view, &ctx.routes, &may).collect();
    let scores = model.scores(&ctx.routes.adaptive, &candidates, class, shared.micros());
    admin::scores_text(&scores.into_iter().map(NodeScore::from).collect::<Vec<_>>())
}
