//! Completes `pg_prepared_statements`: a node has only those statements of the session that were used there.

use super::StatementCopies;
use super::messages::put_prepare;
use crate::pool::InternalQuery;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::put_closes;
use crate::session::prepared::{PrepareSource, REJECTED_ID};
use base::types::NodeId;
use sql::{Name, ParsedQuery};

impl StatementCopies {
    /// Prepares all named statements on a node that is about to list them. True: retry later.
    pub(crate) fn prepare_listed_statements(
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
        // A Sync would end the client's implicit transaction. Without one, a copy that fails lets the sync group fail.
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
        let settings = if core.state.may_literals_change(&core.requests) {
            None
        } else {
            Some(core.state.literal_settings())
        };
        let backend = core.servers.connection(ctx.pool, node);
        let mut out = Vec::new();
        for prepared in missing.iter().filter(|one| !matches!(one.source(), PrepareSource::OnlyOnNode(_))) {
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
