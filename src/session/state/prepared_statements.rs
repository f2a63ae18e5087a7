//! Prepared statements: the session keeps them by name, and a node gets a statement when it is first used
//! there.
//!
//! Parse and PREPARE share their names, as in the server. Statements that the session has closed are closed
//! on the other nodes before their next use.

use std::rc::Rc;

use super::known_types::{KnownTypes, hash, put_type_check};
use super::literal_settings::{LiteralSettings, may_have_literals, with_own_settings};
use super::prepared::{FailedPrepare, PrepareSource, Prepared, PreparedStatements};
use crate::pool::{InternalQuery, OutstandingRequest, ServerConn};
use crate::session::Session;
use crate::session::client::MAX_STATEMENT_LENGTH;
use crate::session::context::Ctx;
use crate::session::query::REJECTED_ID;
use crate::session::requests::{Finished, PendingEffect};
use crate::session::server::Servers;
use crate::sql::{Kind, ParsedQuery, Statement, quote_ident};
use crate::types::NodeId;
use crate::wire::backend::{self, ErrorFields};
use crate::wire::frontend;

/// Name of the statement and the portal that run a PREPARE of the session on another node.
const INTERNAL_NAME: &[u8] = b"pgbalancer_prepare";

impl Servers {
    /// Schedules a statement to be closed on all nodes that have it.
    pub(crate) fn close_on_other_nodes(&self, ctx: &mut Ctx<'_>, name: &[u8]) {
        for link in &self.links {
            let Some(backend) = ctx.pool.get(link.pool_slot) else { continue };
            if backend.statements.remove(name).is_some() {
                backend.statements_to_close.push(name.into());
            }
        }
    }

    /// Lets a node reject a message that refers to the unnamed statement of a session that has none. A shared connection
    /// may still have that of another session.
    pub(crate) fn close_unnamed_statement(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let Some(backend) = self.backend(ctx, node) else { return };
        let mut out = Vec::new();
        put_internal_close(backend, Box::default(), &mut out);
        let conn = backend.conn;
        ctx.wire.send(conn, &out);
    }

    /// Returns a node that has the statement.
    pub(crate) fn node_with_statement(&self, ctx: &Ctx<'_>, name: &[u8]) -> Option<NodeId> {
        let has = |slot| ctx.pool.peek(slot).is_some_and(|b: &ServerConn| b.statements.contains(name));
        self.links.iter().find(|link| has(link.pool_slot)).map(|link| link.node)
    }

    /// Ensures that a node rejects another statement of the same name. An empty statement is enough for that;
    /// preparing the original one might fail, for example if a table was dropped.
    pub(crate) fn reserve_name(&mut self, ctx: &mut Ctx<'_>, node: NodeId, prepared: &Prepared) {
        if self.backend(ctx, node).is_some_and(|backend| !backend.statements.contains(&prepared.name)) {
            self.prepare_empty(ctx, node, prepared);
        }
    }

    /// Lets a node that lacks the statement describe it in a failed transaction, as PostgreSQL does if it returns no
    /// rows. The node could not prepare it now, but an empty one has the same description.
    pub(crate) fn prepare_for_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        prepared: &Prepared,
    ) -> bool {
        let can_describe =
            prepared.parameters_without_result().is_some() && self.must_prepare(ctx, node, prepared);
        if can_describe {
            self.prepare_empty(ctx, node, prepared);
        }
        can_describe
    }

    /// True if a node lacks the statement and will answer the messages that refer to it.
    fn must_prepare(&self, ctx: &mut Ctx<'_>, node: NodeId, prepared: &Prepared) -> bool {
        self.backend(ctx, node).is_some_and(|backend| {
            backend.statements.get(&prepared.name) != Some(&prepared.id) && !will_skip_batch(backend)
        })
    }

    /// Prepares an empty statement with the name and the parameters of the original one.
    fn prepare_empty(&mut self, ctx: &mut Ctx<'_>, node: NodeId, prepared: &Prepared) {
        let Some(backend) = self.backend(ctx, node) else { return };
        let name = &prepared.name;
        let mut out = Vec::new();
        put_close(backend, name, &mut out);
        let parameters = prepared.types.as_ref().and_then(KnownTypes::parameters);
        frontend::put_parse(&mut out, name, b"", parameters.unwrap_or(backend::NO_PARAMETERS));
        backend.outstanding.push_back(OutstandingRequest::Parse {
            name: name.clone(),
            id: REJECTED_ID,
            is_internal: true,
        });
        backend.statements.insert(name, REJECTED_ID);
        let conn = backend.conn;
        ctx.wire.send(conn, &out);
    }

    /// Lets a node that lacks the statement reject a wrong number of parameters: it reports this error before any
    /// error of the statement itself. Returns whether the number is wrong.
    pub(crate) fn reject_parameter_count(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        prepared: &Prepared,
        count: impl FnOnce() -> Option<u16>,
    ) -> bool {
        let Some(known) = prepared.types.as_ref().and_then(KnownTypes::parameter_count) else { return false };
        let is_wrong = self.must_prepare(ctx, node, prepared) && count().is_some_and(|count| count != known);
        if is_wrong {
            self.prepare_empty(ctx, node, prepared);
        }
        is_wrong
    }
}

impl PreparedStatements {
    /// Restores the previous meaning of statement names after the server has skipped these messages.
    /// `backend`: the connection, unless it is lost.
    pub(crate) fn revert_skipped(
        &mut self,
        mut backend: Option<&mut ServerConn>,
        skipped: impl IntoIterator<Item = OutstandingRequest, IntoIter: DoubleEndedIterator>,
    ) {
        // A later batch may have replaced the unnamed statement already. With the same text, it has the same id.
        let mut later = backend.iter().flat_map(|backend| &backend.outstanding);
        let is_unnamed_replaced = later.any(|request| match request {
            OutstandingRequest::Parse { name, is_internal: false, .. } => name.is_empty(),
            _ => false,
        });
        for request in skipped.into_iter().rev() {
            match request {
                OutstandingRequest::Parse { name, .. } if name.is_empty() && is_unnamed_replaced => {}
                OutstandingRequest::Parse { name, id, is_internal: quiet } => {
                    if let Some(backend) = backend.as_deref_mut()
                        && backend.forget_statement(&name, id)
                        && id == REJECTED_ID
                    {
                        // The reserved name is not needed any more.
                        backend.statements_to_close.push(name.clone());
                    }
                    if !quiet && self.statements.get(&name).is_some_and(|prepared| prepared.had_id(id)) {
                        self.statements.remove(&name);
                    }
                }
                OutstandingRequest::Prepare { name, id } => {
                    if let Some(backend) = backend.as_deref_mut() {
                        backend.forget_statement(&name, id);
                    }
                }
                OutstandingRequest::Close {
                    statement: Some((name, id)),
                    existed: is_there,
                    is_internal: quiet,
                } => {
                    let closed = if quiet { None } else { self.take_not_closed(id) };
                    match backend.as_deref_mut() {
                        Some(backend) if is_there => {
                            backend.statements.insert(&name, closed.as_ref().map_or(id, |closed| closed.id));
                        }
                        // The server may still have it: close it before the name is used there again.
                        Some(backend) => backend.statements_to_close.push(name.clone()),
                        None => {}
                    }
                    if let Some(closed) = closed {
                        self.statements.insert(&name, closed);
                    }
                }
                _ => {}
            }
        }
    }
}

impl Session {
    /// True if an outstanding batch closes a statement of this name. If that batch fails, the name keeps its
    /// statement, whatever was parsed after the Close.
    pub(crate) fn is_closing(&self, name: &[u8]) -> bool {
        self.requests.outstanding() > 0 && self.prepared.closing.iter().any(|closing| *closing.name == *name)
    }

    /// True if pgbalancer prepares the statement there in an outstanding batch, which may fail before it.
    pub(crate) fn is_prepare_outstanding(&self, ctx: &mut Ctx<'_>, node: NodeId, name: &[u8]) -> bool {
        let is_internal_prepare = |request: &OutstandingRequest| match request {
            OutstandingRequest::Parse { name: of, is_internal: true, .. }
            | OutstandingRequest::Prepare { name: of, .. } => **of == *name,
            _ => false,
        };
        self.requests.outstanding() > 0
            && self
                .servers
                .backend(ctx, node)
                .is_some_and(|backend| backend.outstanding.iter().any(is_internal_prepare))
    }

    /// Prepares the statements that PREPARE and EXECUTE refer to, if the node lacks them. True: retry later.
    pub(crate) fn prepare_on_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        may_describe: bool,
    ) -> bool {
        let mut recovery = None;
        if self.still_failed_on() == Some(node) {
            recovery = recovery_sql(query).filter(|_| self.requests.is_all_answered());
            if recovery.is_none() {
                return false;
            }
        } else if self.prepare_listed_statements(ctx, node, query) {
            return true;
        }
        for statement in &query.statements {
            let Some(name) = statement.prepared_name() else { continue };
            let name = &*self.state.gucs.encoding.name(name);
            let prepared = self.prepared.statements.get(name).cloned();
            if self.is_closing(name) || prepared.is_some() && self.is_prepare_outstanding(ctx, node, name) {
                return true;
            }
            let Some(prepared) = prepared else { continue };
            if self.failed_prepares(prepared.id).any(|failed| failed.node == node) {
                // The node rejects the unknown name; the client gets the error of this attempt. A wrong number of
                // arguments comes first.
                if let Kind::Execute(_) = statement.kind {
                    self.servers.reject_parameter_count(ctx, node, &prepared, || Some(statement.arguments));
                }
                continue;
            }
            // PREPARE and DEALLOCATE only need the name.
            let is_executed = !matches!(statement.kind, Kind::Prepare { .. } | Kind::Deallocate(_));
            let Some(backend) = self.servers.backend(ctx, node) else { continue };
            if backend.is_checking_types() {
                return true;
            }
            let is_there = match is_executed {
                true => backend.statements.get(name) == Some(&prepared.id),
                false => backend.statements.contains(name),
            };
            if is_there || !prepared.can_be_copied(is_executed) {
                continue;
            }
            if let Kind::Execute(_) = statement.kind
                && (!may_describe || self.prepared.descriptions.are_changed(&prepared, node))
                && self.servers.reject_parameter_count(ctx, node, &prepared, || Some(statement.arguments))
            {
                continue;
            }
            if is_executed && self.reject_changed_types(ctx, node, &prepared) {
                // The server does not execute the rest of the text.
                return false;
            }
            if self.requests.batch_node() == Some(node) {
                if self.ensure_prepared(ctx, node, name, &prepared).is_err() {
                    return true;
                }
                continue;
            }
            if let Some(batch) = self.requests.batch_node() {
                self.end_batch(ctx, batch);
                return true;
            }
            if self.requests.outstanding() > 0 {
                return true;
            }
            if let Some(recovery) = &recovery {
                self.servers.run_on(ctx, node, recovery, InternalQuery::FailTransaction);
            }
            self.prepare_separately(ctx, node, prepared, is_executed);
            if recovery.is_some() {
                self.servers.fail_on(ctx, node);
            }
            return true;
        }
        false
    }

    /// Prepares a statement on a node without outstanding requests. `checks_types`: also compares its result types.
    fn prepare_separately(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        prepared: Rc<Prepared>,
        checks_types: bool,
    ) {
        let Some(backend) = self.servers.backend(ctx, node) else { return };
        let (name, mut out) = (&*prepared.name, Vec::new());
        let settings = self.state.literal_settings();
        put_prepare(backend, name, &prepared, prepared.id, Some(&settings), &mut out);
        self.activity.count_server_parse(name);
        if checks_types && prepared.types.is_some() {
            put_type_check(backend, name, prepared.id, &mut out);
        }
        frontend::put_sync(&mut out);
        backend.outstanding.push_back(OutstandingRequest::Internal(InternalQuery::Prepare));
        let conn = backend.conn;
        ctx.wire.send(conn, &out);
        self.prepared.preparing = Some(prepared);
    }

    /// Returns the failed attempts to prepare a statement for the current request.
    pub(crate) fn failed_prepares(&self, id: u64) -> impl Iterator<Item = &FailedPrepare> {
        let is_current = move |failed: &&FailedPrepare| {
            failed.prepared.id == id && failed.request_number == self.requests.request_number()
        };
        self.prepared.failed_prepares.iter().filter(is_current)
    }

    pub(crate) fn note_failed_prepare(&mut self, prepared: Rc<Prepared>, node: NodeId, error: Rc<[u8]>) {
        let request_number = self.requests.request_number();
        self.prepared.failed_prepares.retain(|failed| failed.request_number == request_number);
        self.prepared.failed_prepares.push(FailedPrepare { prepared, node, request_number, error });
    }

    /// Returns why a node could not prepare the statement that it rejects as unknown, or because the transaction has
    /// failed since. `error`: that of the node.
    pub(crate) fn error_of_failed_prepare(&self, node: NodeId, error: &ErrorFields<'_>) -> Option<Rc<[u8]>> {
        let is_named =
            |name: &[u8]| !name.is_empty() && error.message.windows(name.len()).any(|part| part == name);
        let is_about = |name: &[u8]| match error.code {
            b"26000" => is_named(name),
            code => code == b"25P02",
        };
        let answered = self.requests.oldest_unanswered();
        let is_rejected = |failed: &&FailedPrepare| {
            failed.node == node && failed.request_number == answered && is_about(&failed.prepared.name)
        };
        self.prepared.failed_prepares.iter().find(is_rejected).map(|failed| Rc::clone(&failed.error))
    }

    /// Creates a statement. Other sessions recognize it on a shared connection only when its types are known
    /// (`learn_types`): the same text may have been prepared there before a table has changed.
    pub(crate) fn new_prepared(
        &mut self,
        name: &[u8],
        query: Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
    ) -> Prepared {
        let literal_settings = self.state.settings_of_literals(&text);
        let source = match self.requests.batch_node() {
            Some(node) if literal_settings.is_some() && self.may_literals_change() => {
                PrepareSource::OnlyOnNode(node)
            }
            _ => source,
        };
        self.prepared.last_statement += 1;
        let unique = hash(&(self.identity.number, self.prepared.last_statement));
        let meaning = match &source {
            PrepareSource::Message(message) => hash(&(message, &literal_settings)),
            PrepareSource::Sql => hash(&(&text, &literal_settings)),
            PrepareSource::OnlyOnNode(_) => {
                self.servers.shared_pooling.has_uncopyable_statement = true;
                unique
            }
        };
        // No session uses the unnamed statement of another one.
        let id = if name.is_empty() { meaning } else { unique }.max(1);
        let message = if let PrepareSource::Message(message) = &source { message.len() } else { 0 };
        // Only replicated sessions keep longer texts. They must be able to run one as the unnamed statement.
        let texts =
            (text.len() + message).min(if name.is_empty() { 2 * MAX_STATEMENT_LENGTH } else { usize::MAX });
        let _charge = self.memory.charge(size_of::<Prepared>() + 3 * name.len() + texts + query.memory());
        let name = name.into();
        Prepared {
            _charge,
            id,
            plain_id: id,
            meaning,
            name,
            query,
            text,
            source,
            types: None,
            literal_settings,
            console: None,
            replicated: None,
        }
    }

    /// Records that PREPARE, DEALLOCATE or DISCARD ALL has succeeded on `node`.
    pub(crate) fn note_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        statement: &Statement,
        request: &Finished,
        effect: &PendingEffect,
    ) {
        match &statement.kind {
            Kind::Prepare { name, inner } => {
                let name = &*self.state.gucs.encoding.name(name);
                let alone = effect.query.statements.len() == 1;
                let own_text = match alone {
                    true => Some(Rc::clone(&effect.text)),
                    false => effect.text_of(statement).map(|text| text.as_bytes().into()),
                };
                // Its literals may have been read with settings that are not known any more.
                let own_text = own_text
                    .filter(|text| alone || !may_have_literals(text) || !effect.may_change_literals());
                let (source, text) = match own_text {
                    Some(text) => (PrepareSource::Sql, text),
                    None => (
                        PrepareSource::OnlyOnNode(node),
                        effect.bytes_of(statement).unwrap_or_default().into(),
                    ),
                };
                // An EXECUTE has the effects of the inner statement.
                let query = ParsedQuery::new(effect.query.parse, vec![(**inner).clone()]);
                let prepared = self.new_prepared(name, Rc::new(query), text, source);
                let id = prepared.id;
                self.prepared.statements.insert(name, Rc::new(prepared));
                if let Some(backend) = self.servers.backend(ctx, node) {
                    backend.statements.insert(name, id);
                }
                // After a later statement of the batch, the query could fail, and the client's transaction with it.
                let is_last = request.effects().last().is_some_and(|last| std::ptr::eq(last, effect));
                if alone && is_last && !self.requests.has_effects() {
                    self.query_types(ctx, node, name, id);
                }
            }
            Kind::Deallocate(Some(name)) => {
                self.forget_statement(ctx, node, &self.state.gucs.encoding.name(name));
            }
            Kind::Deallocate(None) | Kind::DiscardAll => {
                // SQL commands do not affect the unnamed statement.
                for name in self.prepared.statements.names().map(<[u8]>::to_vec).collect::<Vec<_>>() {
                    self.forget_statement(ctx, node, &name);
                }
            }
            _ => {}
        }
    }

    /// Removes a statement from the session; `node` does not have it any more.
    pub(crate) fn forget_statement(&mut self, ctx: &mut Ctx<'_>, node: NodeId, name: &[u8]) {
        if let Some(backend) = self.servers.backend(ctx, node) {
            backend.statements.remove(name);
        }
        let prepared = self.prepared.used_mut();
        if prepared.is_some_and(|prepared| prepared.statements.remove(name).is_some()) {
            self.servers.close_on_other_nodes(ctx, name);
        }
    }

    /// Answers a Close message without a server.
    pub(crate) fn close_locally(&mut self, ctx: &mut Ctx<'_>, target: frontend::Target<'_>) {
        if target.kind != b'S' {
            self.prepared.portals.remove(target.name);
        } else if self.prepared.statements.remove(target.name).is_some() {
            self.servers.close_on_other_nodes(ctx, target.name);
        }
        self.send_to_client(ctx, backend::put_close_complete);
    }

    /// Handles the response to the client's Close.
    pub(crate) fn on_statement_closed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, name: &[u8], id: u64) {
        self.prepared.confirm_close(id);
        // The batch may have used the name again. Other nodes may know the closed statement by any of its former ids.
        let successor = self.prepared.statements.get(name);
        let is_closed = |id: &u64| successor.is_none_or(|successor| !successor.had_id(*id));
        for link in self.servers.links.iter().filter(|link| link.node != node) {
            let Some(backend) = ctx.pool.get(link.pool_slot) else { continue };
            if backend.statements.get(name).is_some_and(is_closed) {
                backend.statements.remove(name);
                backend.statements_to_close.push(name.into());
            }
        }
    }
}

/// Returns the SQL that lets a server prepare statements in a failed transaction; `None`: the text does not begin with
/// the end of the failure, so they will not be executed. The transaction must fail again before the text.
fn recovery_sql(query: &ParsedQuery) -> Option<String> {
    match &query.statements.first().filter(|_| query.statements.len() > 1)?.kind {
        // With a savepoint, AND CHAIN of the text keeps the options of the transaction.
        Kind::Commit { .. } | Kind::Rollback { .. } => {
            Some("ROLLBACK AND CHAIN; SAVEPOINT pgbalancer_prepare".to_owned())
        }
        Kind::RollbackTo(name) if name.is_ascii() => Some(format!("ROLLBACK TO {}", quote_ident(name))),
        _ => None,
    }
}

/// Closes the statements that the session does not have any more.
pub(crate) fn put_closes(backend: &mut ServerConn, out: &mut Vec<u8>) {
    while let Some(name) = backend.statements_to_close.pop() {
        if !backend.statements.contains(&name) {
            put_internal_close(backend, name, out);
        }
    }
}

/// Closes an older statement of this name.
pub(crate) fn put_close(backend: &mut ServerConn, name: &[u8], out: &mut Vec<u8>) {
    let stale = backend.statements_to_close.iter().position(|stale| **stale == *name);
    if let Some(at) = stale {
        backend.statements_to_close.swap_remove(at);
    }
    let has = backend.statements.remove(name).is_some();
    if !name.is_empty() && (has || stale.is_some()) {
        put_internal_close(backend, name.into(), out);
    }
}

/// Closes a statement; the client does not see the response.
pub(super) fn put_internal_close(backend: &mut ServerConn, name: Box<[u8]>, out: &mut Vec<u8>) {
    frontend::put_close(out, b'S', &name);
    let statement = Some((name, 0));
    backend.outstanding.push_back(OutstandingRequest::Close { statement, existed: false, is_internal: true });
}

/// True if the server skips the rest of the batch, since it will reject a Parse.
pub(crate) fn will_skip_batch(backend: &ServerConn) -> bool {
    let is_rejected = |request: &OutstandingRequest| {
        matches!(request, OutstandingRequest::Parse { id: REJECTED_ID, is_internal: false, .. })
    };
    backend.outstanding.iter().rev().take_while(|request| !request.ends_with_ready()).any(is_rejected)
}

/// Repeats the Parse message or the PREPARE; possible within a batch. `id`: number of the statement there;
/// `settings`: those of the session, if no outstanding statement may change them.
pub(crate) fn put_prepare(
    backend: &mut ServerConn,
    name: &[u8],
    prepared: &Prepared,
    id: u64,
    settings: Option<&LiteralSettings>,
    out: &mut Vec<u8>,
) {
    if !matches!(prepared.source, PrepareSource::OnlyOnNode(_)) {
        put_close(backend, name, out);
        with_own_settings(backend, prepared, settings, out, |backend, out| {
            put_source(backend, name, prepared, id, out);
        });
        backend.statements.insert(name, id);
    }
}

fn put_source(backend: &mut ServerConn, name: &[u8], prepared: &Prepared, id: u64, out: &mut Vec<u8>) {
    match &prepared.source {
        PrepareSource::Message(parse) => {
            match prepared.types.as_ref().and_then(KnownTypes::parameters) {
                Some(types) => frontend::put_parse(out, name, &prepared.text, types),
                None => out.extend_from_slice(parse),
            }
            backend.outstanding.push_back(OutstandingRequest::Parse {
                name: name.into(),
                id,
                is_internal: true,
            });
        }
        PrepareSource::Sql => {
            let request = OutstandingRequest::Prepare { name: name.into(), id };
            put_internal(backend, &prepared.text, request, out);
        }
        PrepareSource::OnlyOnNode(_) => {}
    }
}

/// Executes a statement without result rows within a batch. It leaves the unnamed statement in place.
pub(super) fn put_internal(
    backend: &mut ServerConn,
    text: &[u8],
    request: OutstandingRequest,
    out: &mut Vec<u8>,
) {
    frontend::put_parse(out, INTERNAL_NAME, text, &[]);
    frontend::put_bind(out, INTERNAL_NAME, INTERNAL_NAME);
    frontend::put_execute(out, INTERNAL_NAME);
    frontend::put_close(out, b'P', INTERNAL_NAME);
    frontend::put_close(out, b'S', INTERNAL_NAME);
    let parse = OutstandingRequest::Parse { name: INTERNAL_NAME.into(), id: 0, is_internal: true };
    let close = || OutstandingRequest::Close { statement: None, existed: false, is_internal: true };
    backend.outstanding.extend([parse, request, close(), close()]);
}
