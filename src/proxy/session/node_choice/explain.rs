//! `PGPOOL EXPLAIN ROUTE`.

use super::placement::apply_rule;
use super::{NodeChooser, unbatched_reason_of_session, unbatched_reason_of_statement, unprepared_reason};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::describe_left_state;
use crate::session::halt::Halt;
use admin::NodeScore;
use admin::console::{self, ConsoleResult};
use base::types::NodeId;
use routing::route::adaptive::StatementClass;
use routing::route::{self, NodeView, Reason, Target};
use state::shm::{Unbatched, Unprepared};

impl NodeChooser {
    /// Explains where a statement would go if the client sent it now.
    pub(crate) fn explain_route(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        text: &[u8],
    ) -> Result<ConsoleResult, Halt> {
        let query = ctx.parse(text, core.state.gucs().encoding())?;
        core.state.await_facts(ctx, &core.requests, &query)?;
        let mut explanation = apply_rule(ctx, core, self.session_node, (&query, text), route::explain)?;
        let write_node = core.state.write_node(ctx);
        let class = ctx.shared.class(&query, text);
        self.demanded_route = core.state.rules(ctx, &query, text).route();
        self.rule = 0;
        let node = match &explanation.route.target {
            Target::LoadBalanceNode => {
                self.up_to_date_node(ctx, core, explanation.route.required_commit, &query, text)?
            }
            Target::Prepared(name) => {
                core.servers.node_with_statement(ctx, &core.state.gucs().encoding().name(name)).or(write_node)
            }
            Target::Node(node) => Some(*node),
            Target::Standby => self.standby_node(ctx, core, class),
            Target::Primary | Target::AllSessionNodes => write_node,
        };
        for reason in
            [Reason::OperatorRoute, Reason::WritableTransaction, Reason::CopyTo, Reason::RecoveryConflict]
        {
            if self.rule == reason.rule_number() {
                explanation.route.reason = reason;
            }
        }
        self.forget_placement();
        let number = |node: NodeId| node.to_string();
        let candidates = explanation.candidates.iter().copied().map(number).collect::<Vec<_>>().join(", ");
        let of_statement = unbatched_reason_of_statement(ctx, core, &query, text);
        let no_batch = unbatched_reason_of_session(ctx, &core.state).or(of_statement);
        let entry = core.state.route_entry(ctx, &query);
        let unprepared = match unprepared_reason(ctx, core, &entry, (&query, text)) {
            reason @ Some(Unprepared::Configuration | Unprepared::Statement | Unprepared::Session) => reason,
            // An execution finds this out only when it builds the prepared form.
            _ if entry.effects.may_skip_error(&String::from_utf8_lossy(text), &[]) => Some(Unprepared::Text),
            _ if core.state.gucs().needs_literals() && !text.contains(&b'$') => Some(Unprepared::Audited),
            reason => reason,
        };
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
