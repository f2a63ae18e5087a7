//! Removes what other sessions have left on a shared connection, right before a statement that would notice it: plans with
//! their settings (`pool::plan_origins`), or values of sequences (`sequences`).

use super::Balanced;
use super::route::{Messages, ResolvedRoute};
use crate::pool::{Leftover, PlanUse};
use crate::session::client::Ctx;
use crate::session::halt::Halt;
use base::types::NodeId;
use routing::catalog::Effects;
use sql::{Kind, ParsedQuery, SettingGroups, Statement};

impl Balanced {
    /// Returns how a text that was just routed uses the plans of its connection; `None` if no setting matters.
    #[inline(always)]
    pub(super) fn plan_use(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
        messages: Messages,
    ) -> Option<PlanUse> {
        let facts = self.facts_of(ctx, route, query);
        self.core.state.note_built_in_settings(&facts.effects);
        self.plan_use_with(ctx, query, &facts.effects, messages)
    }

    /// As `plan_use`, given the effects of the text.
    #[inline(always)]
    pub(super) fn plan_use_with(
        &self,
        ctx: &Ctx<'_>,
        query: &ParsedQuery,
        effects: &Effects,
        messages: Messages,
    ) -> Option<PlanUse> {
        // A prepared statement has the settings of its own Parse for `TIMES` (`statements::own_plans`).
        let may_be_prepared = |statement: &Statement| match statement.kind {
            Kind::Execute(_) | Kind::Prepare { .. } => true,
            _ => messages != Messages::Simple && statement.kind.has_plan() && statement.set_config.is_empty(),
        };
        let of_text = if query.statements.iter().any(may_be_prepared) {
            SettingGroups::CONSTANTS
        } else {
            SettingGroups::NONE
        };
        self.core.state.plan_use(ctx.client, query, effects, of_text)
    }

    /// Lets the connection to `node` discard its plans, unless the statement may use them. Safe to repeat.
    #[inline]
    pub(super) fn discard_foreign_plans(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        statement: &PlanUse,
    ) -> Result<(), Halt> {
        // The statement waits for a connection that is being opened or reset, and then comes here again.
        // If the connection is still being opened, the statement waits and comes here again.
        let Some(link) = self.core.servers.attached_server(node).filter(|link| !link.opening()) else {
            return Ok(());
        };
        let slot = link.pool_slot();
        let may_use = ctx.pool.held(slot).plan_origins.admit(statement);
        if may_use || !self.core.send_discard(ctx, node, Leftover::Plans, query)? {
            return Ok(());
        }
        let backend = ctx.pool.held(slot);
        backend.plan_origins.restart(statement);
        // The server would read the literals of the session's statements again, with the settings of their next execution.
        let prepared = self.core.state.prepared().statements();
        let keeps_meaning = |name: &[u8], _: &u64| {
            let has_literals = prepared
                .get(name)
                .is_some_and(|it| it.literal_settings().is_some() && it.can_be_copied(true));
            name.is_empty() || !has_literals
        };
        backend.statements_to_close.extend(backend.statements.take_unless(keeps_meaning));
        Ok(())
    }
}
