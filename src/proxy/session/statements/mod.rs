//! Prepared statements: the session keeps them by name, and a node gets a statement when it is first used
//! there.
//!
//! Parse and PREPARE share their names, as in the server. Statements that the session has closed are closed
//! on the other nodes before their next use.

mod imitation;
mod known_types;
mod messages;
mod own_plans;
mod shared;
mod view;

use std::collections::VecDeque;
use std::rc::Rc;

use crate::pool::{InternalQuery, OutstandingRequest, Reply};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::{PendingEffect, Requests};
use crate::session::core::state::ServerState;
use crate::session::on_demand::OnDemand;
use crate::session::prepared::{PrepareSource, Prepared, may_have_literals};
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use known_types::{Descriptions, query_types};
use messages::put_prepare;
use routing::route::WriteKind;
use sql::{Kind, ParsedQuery, Statement};

pub(super) use imitation::{Imitation, define_statement, new_statement};
pub(super) use known_types::{
    CHANGED_TYPES, changed_types_error, describe_entry, described_types, has_equal_oids, has_known_columns,
    query_parameter_types,
};
pub(super) use messages::{
    can_describe_empty, close_unnamed_statement, prepare_empty, reject_parameter_count,
    reject_parsed_parameter_count, reserve_name, send_parse,
};
pub(super) use own_plans::{
    PlanScope, cause_of_planning, close_after_use, note_executes, plan_scope, scope_of_bind,
};
pub(super) use shared::{
    StatementCopy, check_statement_name, find_copy, put_copy, put_with_shared_name, send_copy,
};
pub(super) use view::lists_prepared_statements;

/// What a session knows about the copies of its statements on the nodes.
pub(crate) type StatementCopies = OnDemand<CopyState>;

#[derive(Default)]
pub(crate) struct CopyState {
    /// With its write classification, unless it must be routed again.
    just_parsed: Option<(JustParsed, Option<WriteKind>)>,
    /// Statement that a node is preparing now.
    preparing: Option<Rc<Prepared>>,

    /// Number of the request for which all statements were prepared on this node (`pg_prepared_statements`).
    listed_at: Option<(u64, NodeId)>,
    descriptions: Descriptions,
}

share_default!(CopyState);

/// The statement parsed last, with its node: usually the next Bind refers to it and can skip routing. Valid
/// until something is executed or the sync group ends, since only then routing could choose another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct JustParsed {
    id: u64,
    node: NodeId,
    request_number: u64,
    sent_statements: usize,
}

impl StatementCopies {
    /// Prepares a statement on a node without outstanding requests. Unless it `is_executed`, only its name is taken.
    ///
    /// `earlier` has the statements of the client's query that will run before the one that needs the copy.
    pub(crate) fn prepare_separately(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        prepared: Rc<Prepared>,
        is_executed: bool,
        earlier: &[&Statement],
    ) {
        if !is_executed {
            reserve_name(ctx, &core.servers, node, &prepared);
        }
        let is_preceded = is_executed && !earlier.is_empty();
        let path_sql = if is_preceded { core.state.path_sql_after(ctx, earlier) } else { None };
        let backend = core.servers.connection(ctx.pool, node);
        // A copy that fails must not abort the transaction yet, because the earlier statements still have to run, and one of
        // them may be COMMIT. The savepoint also undoes `path_sql`. If the transaction has failed on this node, the caller
        // aborts it again after the copy, which has the same effect.
        let has_savepoint = is_preceded
            && backend.tx != TxStatus::Failed
            && core.state.transaction().is_some_and(|tx| {
                tx.failed_on() != Some(node)
                    && core.servers.attached_server(node).is_some_and(|link| link.has_transaction(tx))
            });
        let name = prepared.name();
        let mut out = Vec::new();
        if has_savepoint {
            backend.put_hidden_execution(&mut out, b"SAVEPOINT pgbalancer_copy", None);
        }
        if let Some(sql) = path_sql {
            backend.put_hidden_execution(&mut out, sql.as_bytes(), None);
        }
        if is_executed {
            put_prepare(
                backend,
                name,
                &prepared,
                prepared.id(),
                Some(&core.state.literal_settings()),
                &mut out,
            );
            ctx.client.count_server_parse(name);
            if prepared.types().is_some() {
                backend.put_hidden_describe(&mut out, name, prepared.id());
            }
        }
        backend.put_hidden_sync(&mut out, InternalQuery::Prepare);
        if has_savepoint {
            // Prepared statements survive a rollback.
            let sql = b"ROLLBACK TO pgbalancer_copy; RELEASE pgbalancer_copy";
            backend.put_query(&mut out, sql, InternalQuery::Savepoint);
        }
        ctx.wire.send(backend.conn, &out);
        self.preparing = Some(prepared);
    }

    /// Records the result of `prepare_separately`.
    pub(crate) fn on_prepared(&mut self, core: &mut Core, node: NodeId, error: Option<Rc<[u8]>>) {
        let Some(prepared) = self.preparing.take() else { return };
        let Some(error) = error else { return };
        base::log!(
            Debug1,
            "could not prepare a statement on backend {}: {}",
            node,
            backend::error(&error).unwrap_or_default()
        );
        core.state.prepared_mut().note_failed_prepare(prepared, node, core.requests.request_number(), error);
    }

    /// Removes what only the lost connection had, and reverts the messages that it has not answered. Later
    /// uses get the server's error for a missing object.
    pub(crate) fn forget_lost_objects(
        &mut self,
        state: &mut ServerState,
        node: NodeId,
        outstanding: VecDeque<OutstandingRequest>,
    ) {
        state.prepared_mut().revert_skipped(None, outstanding);
        state.prepared_mut().forget_node(node);

        self.preparing = None;
        self.just_parsed = None;

        self.descriptions.forget_node(node);
    }

    /// Records the statement that the open sync group has just parsed on its node.
    pub(crate) fn note_parsed(&mut self, requests: &Requests, id: u64, node: NodeId, write: WriteKind) {
        self.just_parsed = Some((JustParsed::new(requests, id, node), Some(write)));
    }

    /// Lets the Bind of the statement that was just parsed choose its node again.
    pub(crate) fn forget_route_of_parsed(&mut self) {
        if let Some(copies) = self.used_mut()
            && let Some((_, write)) = &mut copies.just_parsed
        {
            *write = None;
        }
    }

    /// Returns the node and the writes of a statement if it was just parsed.
    pub(crate) fn route_of_parsed(&self, requests: &Requests, id: u64) -> Option<(NodeId, WriteKind)> {
        let (just, write) = self.just_parsed?;
        if !self.is_just_parsed(requests, id) {
            return None;
        }
        write.map(|write| (just.node, write))
    }

    /// True if the open sync group has parsed this statement last, and has executed nothing since.
    pub(crate) fn is_just_parsed(&self, requests: &Requests, id: u64) -> bool {
        match (self.just_parsed, requests.sync_group_node()) {
            (Some((parsed, _)), Some(node)) => parsed == JustParsed::new(requests, id, node),
            _ => false,
        }
    }
}

impl JustParsed {
    fn new(requests: &Requests, id: u64, node: NodeId) -> JustParsed {
        JustParsed {
            id,
            node,
            request_number: requests.request_number(),
            sent_statements: requests.sent_statements(),
        }
    }
}

/// True if pgbalancer prepares the statement there in an outstanding sync group, which may fail before it.
///
/// A Parse in the open sync group does not count: if the server skips it, then also the next message.
pub(crate) fn is_prepare_outstanding(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, name: &[u8]) -> bool {
    let mut is_group_closed = false;
    let is_internal_prepare = |request: &OutstandingRequest| {
        is_group_closed |= request.ends_with_ready();
        match request {
            OutstandingRequest::Parse { name: requested, reply: Reply::Hide, .. } => {
                is_group_closed && **requested == *name
            }
            OutstandingRequest::Prepare { name: requested, .. } => **requested == *name,
            _ => false,
        }
    };
    core.requests.outstanding() > 0
        && core
            .servers
            .backend(ctx.pool, node)
            .is_some_and(|backend| backend.outstanding.iter().rev().any(is_internal_prepare))
}

/// Records that PREPARE, DEALLOCATE or DISCARD ALL has succeeded on `node`.
pub(crate) fn note_prepared(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    statement: &Statement,

    effect: &PendingEffect,
) {
    match &statement.kind {
        Kind::Prepare { name, inner } => {
            let name = &*core.state.gucs().encoding().name(name);
            let alone = effect.query().statements.len() == 1;
            let own_text = if alone {
                Some(Rc::clone(effect.text()))
            } else {
                effect.text_of(statement).map(|text| text.as_bytes().into())
            };
            // Its literals may have been read with settings that are not known any more.
            let own_text =
                own_text.filter(|text| alone || !may_have_literals(text) || !effect.may_change_literals());
            let (source, text) = match own_text {
                Some(text) => (PrepareSource::Sql, text),
                None => {
                    (PrepareSource::OnlyOnNode(node), effect.bytes_of(statement).unwrap_or_default().into())
                }
            };
            // An EXECUTE has the effects of the inner statement.
            let query = ParsedQuery::new(effect.query().parse, vec![(**inner).clone()]);
            // Rules and statistics know it by that text, too. The first fingerprint is kept.
            if let Some((start, _)) = std::str::from_utf8(&text).ok().and_then(sql::inner_of_prepare) {
                query.fingerprint(text.get(start..).unwrap_or_default());
            }
            let prepared = core.state.new_prepared(ctx, &core.requests, name, Rc::new(query), text, source);
            let id = prepared.id();
            core.state.prepared_mut().define(prepared);
            core.servers.connection(ctx.pool, node).statements.insert(name, id);
            // After a later statement of the sync group, the query could fail, and the client's transaction with it.

            if alone && effect.is_last() && !core.requests.has_effects() {
                query_types(ctx, core, node, name, id);
            }
        }
        Kind::Deallocate(Some(name)) => {
            forget_statement(ctx, core, node, &core.state.gucs().encoding().name(name));
        }
        Kind::Deallocate(None) | Kind::DiscardAll => {
            core.servers.connection(ctx.pool, node).close_shared(0);
            // SQL commands do not affect the unnamed statement.
            let names: Vec<_> = core.state.prepared().statements().names().map(<[u8]>::to_vec).collect();
            for name in names {
                forget_statement(ctx, core, node, &name);
            }
        }
        _ => {}
    }
}

/// Removes a statement from the session; `node` does not have it any more.
#[inline(always)]
pub(crate) fn forget_statement(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, name: &[u8]) {
    core.servers.connection(ctx.pool, node).statements.remove(name);
    let prepared = core.state.prepared_mut().used_mut();
    if let Some(prepared) = prepared
        && prepared.undefine(name)
    {
        core.servers.close_on_other_nodes(ctx, name);
    }
}

/// Handles the response to the client's Close.
pub(crate) fn on_statement_closed(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, name: &[u8], id: u64) {
    core.state.prepared_mut().confirm_close(id);
    // The sync group may have used the name again. Other nodes may know the closed statement by any of its former ids.
    let successor = core.state.prepared().statements().get(name);
    let is_closed = |id: &u64| successor.is_none_or(|successor| !successor.had_id(*id));
    for link in core.servers.links().iter().filter(|link| link.node() != node) {
        // A link outlives a failed login until the pool reports the failure.
        let Some(backend) = ctx.pool.get(link.pool_slot()) else { continue };
        if backend.statements.get(name).is_some_and(is_closed) {
            backend.statements.remove(name);
            backend.statements_to_close.push(name.into());
        }
    }
}
