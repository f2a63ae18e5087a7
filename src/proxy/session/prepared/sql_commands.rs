//! The SQL commands PREPARE, EXECUTE and DEALLOCATE.
//!
//! These commands name a statement inside the text of a query, but the pooled connection may lack that statement. So pgbalancer
//! prepares a *copy* of it there before the query is sent. `provide_for_commands` makes the missing copies, and `note_prepared`
//! updates the session after a command has succeeded.
//!
//! A *sync group* is the extended-protocol messages up to a Sync. An *internal request* is one that pgbalancer sends for itself,
//! and whose replies the client does not get.

use std::collections::HashSet;
use std::rc::Rc;

use super::expected_path::path_sql_after;
use super::known_types::query_types;
use super::messages::{is_prepare_outstanding, put_prepare, reject_parameter_count, reserve_name};
use super::statement::{PrepareSource, Prepared, may_have_literals};
use super::{StatementCopies, forget_statement};
use crate::pool::InternalQuery;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::PendingEffect;
use crate::session::core::servers::recovery_sql;
use crate::session::core::state::ServerState;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use sql::{Kind, ParsedQuery, Statement};

impl StatementCopies {
    /// Gives `node` the statements that the PREPARE, EXECUTE and DEALLOCATE commands in `query` refer to. Returns true
    /// if the query must wait for a response first; the next call then continues with the next missing statement.
    ///
    /// `replacements` has statements to use in place of the session's statements of the same names; their texts have saved values
    /// in place of `lastval()` and `currval()`. `may_describe` is true if the query came in a Parse message, so that the client
    /// may describe it before it runs.
    #[inline(never)]
    pub(crate) fn provide_for_commands(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        query: &ParsedQuery,
        replacements: &[Rc<Prepared>],
        may_describe: bool,
    ) -> bool {
        let mut recovery = None;
        // A failed transaction accepts no PREPARE. Copies matter there only if the query first ends the failure, as in
        // `ROLLBACK; EXECUTE s`. Otherwise the server rejects the query anyway.
        if core.state.still_failed_on(&core.requests) == Some(node) {
            if !core.requests.is_all_answered() {
                return false;
            }
            recovery = recovery_sql(query);
            if recovery.is_none() {
                return false;
            }
        } else if self.prepare_listed_statements(ctx, core, node, query) {
            return true;
        }
        let executed: Vec<_> = query.statements.iter().map(|it| executed_by(&core.state, it)).collect();
        let statements = in_order_of_execution(query, &executed);
        let mut named = HashSet::new();
        for (at, statement) in statements.iter().enumerate() {
            if matches!(statement.kind, Kind::Deallocate(None)) {
                break;
            }
            // Only the first use of a name needs the session's statement. After PREPARE or DEALLOCATE, the name has another
            // meaning, or the query has failed.
            let Some(name) = statement.prepared_name().filter(|name| named.insert(*name)) else { continue };
            let name = &*core.state.gucs().encoding().name(name);
            let replaced = replacements.iter().find(|it| it.name() == name);
            let prepared = replaced.or(core.state.prepared().statements().get(name)).cloned();
            // The server may still skip an outstanding Close or Parse of this name, so the meaning of the name is not known
            // yet.
            if core.state.prepared().is_closing(&core.requests, name)
                || (prepared.is_some() && is_prepare_outstanding(ctx, core, node, name))
            {
                return true;
            }
            let Some(prepared) = prepared else { continue };
            if core
                .state
                .prepared()
                .failed_prepares(&core.requests, prepared.id())
                .any(|failed| failed.node() == node)
            {
                // Preparing the copy has failed on this node. The node will reject the unknown name, and the client gets the
                // error of the failed copy instead. An error about the number of arguments takes precedence.
                if let Kind::Execute(_) = statement.kind {
                    reject_parameter_count(ctx, &core.servers, node, &prepared, || Some(statement.arguments));
                }
                continue;
            }
            // PREPARE and DEALLOCATE only need the name.
            let is_executed = !matches!(statement.kind, Kind::Prepare { .. } | Kind::Deallocate(_));
            let backend = core.servers.connection(ctx.pool, node);
            if backend.is_checking_types() {
                return true;
            }
            let is_there = if is_executed {
                backend.statements.get(name) == Some(&prepared.id())
            } else {
                backend.statements.contains(name)
            };
            if is_there || !prepared.can_be_copied(is_executed) {
                continue;
            }
            // PostgreSQL reports a wrong number of arguments before any error of the statement. An empty statement with the same
            // parameters is enough to get that error.
            if let Kind::Execute(_) = statement.kind
                && (!may_describe || self.has_changed_types(&prepared, node))
                && reject_parameter_count(ctx, &core.servers, node, &prepared, || Some(statement.arguments))
            {
                continue;
            }
            if is_executed && self.reject_changed_types(ctx, &core.servers, node, &prepared) {
                // The server does not execute the rest of the text.
                return false;
            }
            // The copy is needed. A separate request would end the open sync group on this node, so it is made inside
            // that group.
            if core.requests.sync_group_node() == Some(node) {
                if !is_executed {
                    reserve_name(ctx, &core.servers, node, &prepared);
                } else if self.ensure_prepared(ctx, core, node, &prepared).is_err() {
                    return true;
                }
                continue;
            }
            // Otherwise the copy gets an internal request of its own, once all earlier requests are answered.
            if let Some(group_node) = core.requests.sync_group_node() {
                core.end_sync_group(ctx, group_node);
                return true;
            }
            if core.requests.outstanding() > 0 {
                return true;
            }
            // Leave the failed state, prepare, and fail again, so that the client's text finds the state that it expects.
            if let Some(recovery) = &recovery {
                core.run_on(ctx, node, recovery, InternalQuery::FailTransaction);
            }
            // The server accepts several statements only in a simple query.
            let is_script = !may_describe && query.single().is_none();
            let earlier = if is_script { &statements[..at] } else { &[] };
            self.prepare_separately(ctx, core, node, prepared, is_executed, earlier);
            if recovery.is_some() {
                core.servers.fail_on(ctx, node);
            }
            return true;
        }
        false
    }

    /// Makes a copy in an internal request, on a node that has no outstanding requests. If the statement is not
    /// executed, because the query only has a PREPARE or DEALLOCATE for it, it is enough that the node knows the name.
    ///
    /// `earlier` has the statements of the client's query that will run before the one that needs the copy.
    fn prepare_separately(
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
        let path_sql = if is_preceded { path_sql_after(ctx, &core.state, earlier) } else { None };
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
                Some(&core.state.settings().literal_settings()),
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

    /// Called when the internal request of `prepare_separately` has ended. An error is kept until the client's query
    /// reaches the EXECUTE: the node then reports an unknown statement, and the client gets this error instead.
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
}

/// Returns the prepared statement that an EXECUTE runs. That may be a PREPARE or DEALLOCATE itself, which names a further
/// statement.
fn executed_by(state: &ServerState, statement: &Statement) -> Option<Rc<ParsedQuery>> {
    let Kind::Execute(name) = &statement.kind else { return None };
    let prepared = state.prepared().statements().get(&state.gucs().encoding().name(name))?;
    Some(Rc::clone(prepared.query()))
}

/// Returns the statements of a query in the order in which the server runs them: each EXECUTE is followed by the statement that
/// it runs, which is its entry in `executed`.
fn in_order_of_execution<'a>(
    query: &'a ParsedQuery,
    executed: &'a [Option<Rc<ParsedQuery>>],
) -> Vec<&'a Statement> {
    let mut statements = Vec::new();
    for (statement, inner) in query.statements.iter().zip(executed) {
        statements.push(statement);
        statements.extend(inner.iter().flat_map(|inner| &inner.statements));
    }
    statements
}

/// Updates the session after a PREPARE, DEALLOCATE or DISCARD ALL has succeeded on `node`. `effect` has the client's
/// query, of which `statement` is one command.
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
            // A copy is made by running the PREPARE again, so its text is cut out of the query. If that is impossible,
            // the statement stays on this node.
            let alone = effect.query().statements.len() == 1;
            let own_text = if alone {
                Some(Rc::clone(effect.text()))
            } else {
                effect.text_of(statement).map(|text| text.as_bytes().into())
            };
            // If the same query has changed a setting such as `TimeZone`, it is unknown how the literals were read.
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
            // Operators' rules and the statistics also identify the statement by the text after `PREPARE … AS`. A query keeps the
            // first fingerprint that is computed for it, so we compute that one now.
            if let Some((start, _)) = std::str::from_utf8(&text).ok().and_then(sql::inner_of_prepare) {
                query.fingerprint(text.get(start..).unwrap_or_default());
            }
            let prepared = core.state.new_prepared(ctx, &core.requests, name, Rc::new(query), text, source);
            let id = prepared.id();
            core.state.prepared_mut().define(prepared);
            core.servers.connection(ctx.pool, node).statements.insert(name, id);
            // Query the types only right after the PREPARE. A later statement could have dropped the table, so that the
            // Describe would fail, and the client's transaction with it.
            if alone && effect.is_last() && !core.requests.has_effects() {
                query_types(ctx, core, node, name, id);
            }
        }
        Kind::Deallocate(Some(name)) => {
            forget_statement(ctx, core, node, &core.state.gucs().encoding().name(name));
        }
        Kind::Deallocate(None) | Kind::DiscardAll => {
            // The server has also dropped the copies that sessions share on this connection.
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
