//! Makes `pg_prepared_statements` show the statements of the session.
//!
//! The view shows what is prepared on one server connection. A pooled connection has *copies* of only those of the session's
//! statements that were used there. It may also have *shared copies*, which pgbalancer has prepared under names of its own for
//! several sessions. So before a query that reads the view, the shared copies are closed and the missing statements are prepared.

use super::StatementCopies;
use super::messages::put_prepare;
use super::statement::{PrepareSource, REJECTED_ID};
use crate::pool::InternalQuery;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::put_closes;
use base::types::NodeId;
use sql::{Name, ParsedQuery};

impl StatementCopies {
    /// Prepares all of the session's named statements on `node` if `query` reads the view. Returns true if the query must wait
    /// for a response, after which the caller calls this function again.
    pub(super) fn prepare_listed_statements(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        query: &ParsedQuery,
    ) -> bool {
        // Statements that cannot be prepared there are not tried again for the same request.
        if !lists_prepared_statements(query) || self.listed_at == Some((core.requests.request_number(), node))
        {
            return false;
        }
        if !core.servers.connection(ctx.pool, node).shared_statements.is_empty() {
            core.servers.send_own(ctx, node, |backend, out| {
                backend.close_shared(0);
                put_closes(backend, out);
            });
        }
        let backend = core.servers.connection(ctx.pool, node);
        let is_missing = |name: &[u8]| {
            !name.is_empty() && backend.statements.get(name).is_none_or(|id| *id == REJECTED_ID)
        };
        let names =
            core.state.prepared().statements().names().filter(|name| is_missing(name)).map(<[u8]>::to_vec);
        let missing: Vec<_> =
            names.filter_map(|name| core.state.prepared().statements().get(&name).cloned()).collect();
        if missing.is_empty() {
            return false;
        }
        // If the open sync group (the messages since the last Sync) has uncommitted work, a Sync would commit it. The copies then
        // go into that group, at the price that a failing copy fails the group. Otherwise each copy gets a Sync of its own, and
        // is sent after all earlier responses have arrived.
        let is_in_group = core.requests.uncommitted_sync_group() == Some(node);
        if let Some(group_node) = core.requests.sync_group_node()
            && !is_in_group
        {
            core.end_sync_group(ctx, group_node);
            return true;
        }
        if core.requests.outstanding() > 0 {
            return true;
        }
        if is_in_group && !core.is_sync_group_answered(ctx, node) {
            return !core.requests.query_failed();
        }
        let settings = if core.state.settings().may_literals_change(&core.requests) {
            None
        } else {
            Some(core.state.settings().literal_settings())
        };
        let backend = core.servers.connection(ctx.pool, node);
        let mut out = Vec::new();
        for prepared in missing.iter().filter(|one| !matches!(one.source(), PrepareSource::OnlyOnNode(_))) {
            // The types of this copy are not checked, so it is recorded under the ID that the statement had before its types were
            // known.
            put_prepare(backend, prepared.name(), prepared, prepared.plain_id(), settings.as_ref(), &mut out);
            // An error must not affect the other statements.
            if !is_in_group {
                backend.put_hidden_sync(&mut out, InternalQuery::Prepare);
            }
        }
        ctx.wire.send(backend.conn, &out);
        self.listed_at = Some((core.requests.request_number(), node));
        !out.is_empty() && !is_in_group
    }
}

/// True if the statement shows which prepared statements a server has.
pub(crate) fn lists_prepared_statements(query: &ParsedQuery) -> bool {
    let is_list = |name: &Name| matches!(&*name.name, "pg_prepared_statements" | "pg_prepared_statement");
    let mut names = query.statements.iter().flat_map(|one| one.relations.iter().chain(&one.functions));
    names.any(is_list)
}
