//! Finds the node of a statement for `PGPOOL EXPLAIN ROUTE`.

use super::NodeChooser;
use super::placement::apply_rule;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use base::types::NodeId;
use routing::route::{self, Explanation, Reason, Target};
use sql::ParsedQuery;

impl NodeChooser {
    /// Returns the result of the routing rules for a statement, and the node to which it would go if the client sent it now.
    pub(crate) fn explain_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(Explanation, Option<NodeId>), Halt> {
        let mut explanation = apply_rule(ctx, core, self.session_node, (query, text), route::explain)?;
        let write_node = core.state.write_node(ctx);
        let class = ctx.shared.class(query, text);
        self.demanded_route = core.state.rules(ctx, query, text).route();
        self.rule = 0;
        let node = match &explanation.route.target {
            Target::LoadBalanceNode => {
                self.up_to_date_node(ctx, core, explanation.route.required_commit, query, text)?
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
        Ok((explanation, node))
    }
}
