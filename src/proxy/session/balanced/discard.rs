//! Removes what other sessions have left on a shared connection, right before a statement that would notice it: plans with
//! their settings (`pool::plan_origins`), or values of sequences (`sequences`).

use std::rc::Rc;

use super::Balanced;
use super::route::{Messages, ResolvedRoute, recovery_sql};
use crate::pool::{InternalQuery, Leftover, PlanUse};
use crate::session::client::{Ctx, log_internal};
use crate::session::halt::{Halt, WaitFor};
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
        if may_use || !self.send_discard(ctx, node, Leftover::Plans, query)? {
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

    /// Sends DISCARD to an attached node, ahead of a text. Returns false if the server will not run that text anyway.
    #[cold]
    pub(super) fn send_discard(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        leftover: Leftover,
        query: &ParsedQuery,
    ) -> Result<bool, Halt> {
        let sql = leftover.discard_sql();
        let purpose = InternalQuery::Discard(leftover);
        let has_joined = match (self.core.servers.attached_server(node), self.core.state.transaction()) {
            (Some(link), Some(tx)) => link.has_transaction(tx),
            _ => false,
        };
        if has_joined && self.core.state.still_failed_on(&self.core.requests).is_some() {
            // The text runs only if it first ends the failure.
            let Some(recovery) = recovery_sql(query) else { return Ok(false) };
            self.drain(ctx)?;
            self.core.run_on(ctx, node, &format!("{recovery}; {sql}"), purpose);
            self.core.servers.fail_on(ctx, node);
        } else if self.core.requests.outstanding() > 0 {
            // An earlier request may fail the transaction.
            return Err(WaitFor::Responses.into());
        } else if self.core.requests.sync_group_node().is_some()
            && !self.core.await_sync_group_answers(ctx, node)?
        {
            // After an error the server skips the statement.
            return Ok(false);
        } else {
            // Without a Sync, the statement would be the second one of its transaction, which REINDEX CONCURRENTLY refuses. But
            // a Sync must not commit what the sync group has bound or executed.
            let requests = &self.core.requests;
            let may_sync = requests.sync_group_node().is_none() || requests.described_sync_group().is_some();
            let config = Rc::clone(&ctx.config);
            self.core.servers.send_own(ctx, node, |backend, out| {
                log_internal(&config, node, backend.pid, sql);
                // A simple query would drop the unnamed statement and portal of the client.
                backend.put_hidden_execution(out, sql.as_bytes(), None);
                if may_sync {
                    backend.put_hidden_sync(out, purpose);
                }
            });
        }
        Ok(true)
    }
}
