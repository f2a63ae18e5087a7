//! Makes sure that a copy of a prepared statement has the parameter and result types that the client knows.
//!
//! A *copy* is the client's statement, prepared again by pgbalancer on a pooled connection that lacks it. *Hidden* messages are
//! pgbalancer's own, and the client does not get their replies. A *sync group* is the messages up to a Sync.
//!
//! PostgreSQL never changes the types of a prepared statement. If a table is altered so that they would differ, it
//! reports 0A000 (`RevalidateCachedQuery`), and the client prepares the statement again. But a copy that pgbalancer
//! makes after that change would silently have the new types, and the client would misread the rows.
//!
//! So the session learns the types from the answer to the client's Describe. A copy is parsed with these parameter
//! types, and is followed by a hidden Describe, whose columns are compared before the client gets a row. If they
//! differ, the client gets PostgreSQL's 0A000.
//!
//! A worker may also answer a Describe without a server, by repeating a server's earlier answer for the same text. Such
//! *remembered* types may be outdated, so a server infers the parameter types again for each copy, and they are compared, too.

use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::quality::FixedState;

use super::StatementCopies;
use super::messages::put_prepare;
use super::statement::{KnownTypes, NO_COLUMNS, PrepareSource, Prepared, REJECTED_ID};
use crate::pool::{CopyCheck, CopyUse, InternalQuery, OutstandingRequest, Reply, is_shared_name};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Servers;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields, Notice};
use base::wire::error_origin::{self, ErrorCode};
use base::wire::{frame, frontend, sqlstate};
use sql::Kind;
use state::config::ClusteringMode;

/// First OID of objects that users create (FirstNormalObjectId).
const FIRST_USER_OID: u32 = 16384;
/// Stands for the hash of columns that have changed before a server could describe them. No copy has this hash.
const FORMER_COLUMNS: u64 = NO_COLUMNS + 1;
/// PostgreSQL's error for a prepared statement with changed types.
pub(crate) const CHANGED_TYPES: ErrorFields<'static> = ErrorFields {
    severity: b"ERROR",
    severity_nonlocalized: None,
    code: sqlstate::FEATURE_NOT_SUPPORTED.as_bytes(),
    message: b"cached plan must not change result type",
    detail: None,
    hint: None,
    position: None,
    routine: Some(backend::PLAN_CHECK_ROUTINE),
};

/// What the session has received of the answers to Describe messages.
#[derive(Default)]
pub(crate) struct Descriptions {
    /// The ParameterDescription that a node has sent, until its RowDescription or NoData follows. Several nodes may be
    /// describing at the same time.
    parameters: Vec<(NodeId, Box<[u8]>)>,
    /// The ID of a statement whose copy on this node has turned out to have other types. The client's message is still
    /// waiting, and gets the error when it is handled again.
    changed: Option<(u64, NodeId)>,
}

impl Descriptions {
    /// Forgets what a lost connection has reported.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.changed.take_if(|(_, of)| *of == node);
        self.take_parameters(node);
    }

    fn take_parameters(&mut self, node: NodeId) -> Option<Box<[u8]>> {
        let at = self.parameters.iter().position(|(of, _)| *of == node)?;
        Some(self.parameters.swap_remove(at).1)
    }
}

impl StatementCopies {
    /// Makes sure that the node of the open sync group has a copy under the client's name.
    ///
    /// If the client knows the types, the first call sends the copy and returns a wait. The second call, after the
    /// check, either finds the copy or arranges for the client's next message to fail with 0A000.
    pub(super) fn ensure_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        prepared: &Prepared,
    ) -> Result<(), Halt> {
        let name = prepared.name();
        let is_failed = core.requests.query_failed();
        let is_changed = self.has_changed_types(prepared, node);
        let settings = (!core.state.settings().may_literals_change(&core.requests))
            .then(|| core.state.settings().literal_settings());
        let backend = core.servers.connection(ctx.pool, node);
        let mut out = Vec::new();
        let mut is_sent = false;
        if is_changed {
            self.descriptions.changed = None;
            backend.put_changed_types(&mut out, name);
        } else if backend.is_checking_types() {
            return Err(WaitFor::InternalQuery.into());
        } else if backend.statements.get(name) != Some(&prepared.id()) && !backend.will_skip_sync_group() {
            put_prepare(backend, name, prepared, prepared.id(), settings.as_ref(), &mut out);
            ctx.client.count_server_parse(name);
            is_sent = true;
            // After an error in the sync group, the server would not answer before the Sync.
            if prepared.types().is_some() && !is_failed {
                backend.put_hidden_describe(&mut out, name, prepared.id());
                frontend::put_flush(&mut out);
            }
        }
        let must_wait = backend.is_checking_types();
        if !out.is_empty() {
            ctx.wire.send(backend.conn, &out);
        }
        if is_sent {
            core.servers.log_sent_message(ctx, node, "Parse: ", prepared.text());
        }
        if must_wait { Err(WaitFor::InternalQuery.into()) } else { Ok(()) }
    }

    /// Called for a client's Parse. If pgbalancer has just answered a Describe of the same text with remembered types, the Parse
    /// waits until `node` has confirmed those types.
    ///
    /// Some drivers parse a second time after the Describe, and then send values of the described types. The second
    /// Parse replaces the unnamed statement, so its Bind would not trigger the usual check. If the types have changed,
    /// the sync group fails with 0A000.
    pub(crate) fn confirm_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        text: &[u8],
    ) -> Result<(), Halt> {
        let Some(first) = core.state.prepared().unused_description(text).cloned() else { return Ok(()) };
        if !self.take_changed_types(&first, node) {
            return self.ensure_prepared(ctx, core, node, &first);
        }
        forget_description(ctx, core);
        core.state.prepared_mut().undefine(b"");
        let message = String::from_utf8_lossy(CHANGED_TYPES.message).into_owned();
        core.fail_sync_group(ctx, node, &ErrorReply::Local(error_origin::CHANGED_RESULT_TYPE, message));
        Err(WaitFor::Responses.into())
    }

    /// Returns true if the copy on this node has turned out to have other types. The copy is then closed, so that the
    /// server rejects the next EXECUTE; the client gets 0A000 in place of that error.
    pub(super) fn reject_changed_types(
        &mut self,
        ctx: &mut Ctx<'_>,
        servers: &Servers,
        node: NodeId,
        prepared: &Prepared,
    ) -> bool {
        let is_changed = self.take_changed_types(prepared, node);
        if is_changed {
            let backend = servers.connection(ctx.pool, node);
            let mut out = Vec::new();
            backend.put_changed_types(&mut out, prepared.name());
            ctx.wire.send(backend.conn, &out);
        }
        is_changed
    }

    /// Handles a ParameterDescription, RowDescription or NoData that answers a Describe, and returns whether the client
    /// gets it.
    ///
    /// The session stores the types in the answer to the client's own Describe. The answer to a hidden Describe is compared with
    /// the stored types.
    #[inline(never)]
    pub(crate) fn on_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Reply {
        let backend = core.servers.connection(ctx.pool, node);
        let front = backend.outstanding.front();
        let reply = front.map_or(Reply::Forward, OutstandingRequest::reply);
        // The parameters come first, and are kept until the columns arrive.
        if kind == backend::PARAMETER_DESCRIPTION {
            let is_needed = match front {
                Some(OutstandingRequest::Describe { statement, .. }) => statement.is_some(),
                Some(OutstandingRequest::CopyCheck(check)) => check.parameters.is_some(),
                _ => false,
            };
            if is_needed {
                // An earlier Describe may have failed between its two replies.
                self.descriptions.take_parameters(node);
                self.descriptions.parameters.push((node, body.into()));
            }
            return reply;
        }
        let parameters = self.descriptions.take_parameters(node);
        let (name, id) = match backend.on_columns() {
            Some(OutstandingRequest::Describe { statement: Some(statement), .. }) => statement,
            Some(OutstandingRequest::CopyCheck(check)) => {
                let is_expected = hash_columns(kind, body, has_equal_oids(ctx)) == Some(check.columns)
                    && (check.parameters.is_none() || check.parameters == parameters);
                self.on_copy_checked(ctx, &core.servers, node, *check, is_expected);
                return reply;
            }
            _ => return reply,
        };
        // Find the statement. The client may have sent a Close for it in the meantime, or it may be the replacement
        // that `prepare_separately` is preparing.
        let is_internal = reply == Reply::Hide;
        let has_id = |prepared: &&Rc<Prepared>| prepared.id() == id;
        let closing = || if is_internal { None } else { core.state.prepared().closing(&name).filter(has_id) };
        let Some(prepared) = core
            .state
            .prepared()
            .statements()
            .get(&name)
            .filter(has_id)
            .or_else(closing)
            .or(self.preparing.as_ref().filter(has_id))
            .cloned()
        else {
            return reply;
        };
        let has_equal_oids = has_equal_oids(ctx);
        let parameters = parameters.filter(|types| has_equal_oids || !has_user_types(types));
        let result = hash_columns(kind, body, has_equal_oids);
        let known = match prepared.types() {
            Some(known) if is_internal => known,
            _ => {
                if let Some(result) = result {
                    self.learn_types(ctx, core, Some(node), &prepared, KnownTypes::new(parameters, result));
                }
                return reply;
            }
        };
        // This is a copy of a statement with known types. Its Parse has normally declared the parameter types, so only
        // the columns can differ. But a PREPARE is repeated as it was written, and remembered types are inferred again.
        let has_other_parameters = (matches!(prepared.source(), PrepareSource::Sql)
            || prepared.description_key().is_some())
            && known.parameters().is_some()
            && known.parameters() != parameters.as_deref();
        if Some(known.result()) != result || has_other_parameters {
            core.servers.connection(ctx.pool, node).statements.insert(&name, REJECTED_ID);
            self.descriptions.changed = Some((id, node));
        }
        reply
    }

    /// Called when a hidden Describe has failed with [`CHANGED_TYPES`]. That happens if a table is altered between a
    /// PREPARE and `query_types`. The original types will never be known, but the statement must now fail on the other
    /// connections, too.
    pub(crate) fn on_rejected_description(&mut self, ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) {
        let front = core.servers.connection(ctx.pool, node).outstanding.front();
        if let Some(OutstandingRequest::Describe { statement: Some((name, id)), .. }) = front
            && let Some(prepared) = core.state.prepared().statements().get(name).cloned()
            && prepared.id() == *id
            && prepared.types().is_none()
        {
            self.learn_types(ctx, core, Some(node), &prepared, KnownTypes::new(None, FORMER_COLUMNS));
        }
    }

    /// Handles the result of the check that `put_copy` has sent. A copy with the expected types may now be shared. Any
    /// other is closed, and the client's Bind fails if it depends on that copy.
    fn on_copy_checked(
        &mut self,
        ctx: &mut Ctx<'_>,
        servers: &Servers,
        node: NodeId,
        check: CopyCheck,
        is_expected: bool,
    ) {
        let backend = servers.connection(ctx.pool, node);
        if is_expected {
            if is_shared_name(&check.name) && backend.forget_statement(&check.name, check.id) {
                // The client would have this plan on a direct connection, too, so its memory does not count towards the
                // limit.
                backend.add_shared(check.id, 0);
            }
            return;
        }
        backend.forget_statement(&check.name, check.id);
        backend.statements_to_close.insert(check.name);
        match check.usage {
            CopyUse::Waits => self.descriptions.changed = Some((check.original_id, node)),
            CopyUse::Follows => servers.send_own(ctx, node, |backend, out| {
                backend.put_late_rejection(out, frame::body(&changed_types_error()).into());
            }),
            CopyUse::Unaffected => {}
        }
    }

    /// Learns the result types of a statement from a response of the query cache, which the client gets without any
    /// server.
    pub(crate) fn learn_cached_types(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        name: &[u8],
        response: &[u8],
    ) {
        let Some(prepared) = core
            .state
            .prepared()
            .statements()
            .get(name)
            .filter(|prepared| prepared.types().is_none())
            .cloned()
        else {
            return;
        };
        let columns = frame::messages(response)
            .find(|(header, _)| matches!(header.kind, backend::ROW_DESCRIPTION | backend::NO_DATA));
        if let Some((header, message)) = columns
            && let Some(result) = hash_columns(header.kind, frame::body(message), has_equal_oids(ctx))
        {
            self.learn_types(ctx, core, None, &prepared, KnownTypes::new(None, result));
        }
    }

    /// Stores the types that the client has received for a statement. The statement gets a new ID, so that its earlier
    /// copies, whose types were never checked, no longer count. Only the copy on `node`, which has given the answer,
    /// stays valid.
    fn learn_types(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: Option<NodeId>,
        prepared: &Prepared,
        types: KnownTypes,
    ) {
        let described = prepared.with_types(types);
        let id = described.id();
        core.state.prepared_mut().replace(prepared.id(), &Rc::new(described));
        if let Some((just_parsed, _)) = &mut self.just_parsed
            && just_parsed.id == prepared.id()
        {
            just_parsed.id = id;
        }
        if let Some(backend) = node.map(|node| core.servers.connection(ctx.pool, node))
            && backend.statements.get(prepared.name()) == Some(&prepared.id())
        {
            backend.statements.insert(prepared.name(), id);
        }
    }

    /// True if a statement has other types on this node than the client knows.
    pub(super) fn has_changed_types(&self, prepared: &Prepared, node: NodeId) -> bool {
        self.descriptions.changed == Some((prepared.id(), node))
    }

    /// Like `has_changed_types`, but clears the mark, because the caller reports the error.
    fn take_changed_types(&mut self, prepared: &Prepared, node: NodeId) -> bool {
        self.descriptions.changed.take_if(|it| *it == (prepared.id(), node)).is_some()
    }
}

/// Called after an error. If the unnamed statement has remembered types, they may be outdated and the cause of the error. So the
/// worker forgets that answer, and a server answers the next Describe.
pub(crate) fn forget_description(ctx: &mut Ctx<'_>, core: &Core) {
    if let Some(key) = core.state.prepared().statements().get(b"").and_then(|it| it.description_key()) {
        ctx.shared.known_answers.remove(key);
    }
}

/// Describes a statement that PREPARE has just created. The client sends no Describe for it, but an EXECUTE must still
/// fail if the types change later.
pub(super) fn query_types(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, name: &[u8], id: u64) {
    // Nothing may be inserted among messages that the client has already sent: they may close the statement, they must
    // stay together up to their Sync, and the last one may be incomplete.
    if core.requests.sync_group_node() == Some(node) || ctx.client.is_mid_message(node) {
        return;
    }
    let backend = core.servers.connection(ctx.pool, node);
    if !backend.outstanding.is_empty() {
        return;
    }
    let mut out = Vec::new();
    backend.put_hidden_describe(&mut out, name, id);
    backend.put_hidden_sync(&mut out, InternalQuery::Prepare);
    ctx.wire.send(backend.conn, &out);
}

/// Sends a hidden Describe for a named statement with parameters right after the client's Parse, if sessions share connections.
/// They can use the same copy only if their parameter types are known to be equal, and the same text can have other types after
/// its table has changed. Many clients describe only the portal, which tells only the columns.
pub(super) fn query_parameter_types(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, name: &[u8], id: u64) {
    let has_parameters = |prepared: &&Rc<Prepared>| prepared.id() == id && prepared.text().contains(&b'$');
    let is_needed = !name.is_empty()
        && ctx.config.shares_connections()
        && !core.requests.query_failed()
        && core
            .state
            .prepared()
            .statements()
            .get(name)
            .filter(has_parameters)
            .is_some_and(|it| has_fixed_types(it));
    let backend = core.servers.connection(ctx.pool, node);
    if !is_needed || backend.will_skip_sync_group() {
        return;
    }
    let mut out = Vec::new();
    backend.put_hidden_describe(&mut out, name, id);
    frontend::put_flush(&mut out);
    ctx.wire.send(backend.conn, &out);
}

/// Returns the entry for a client's Describe in the connection's queue of unanswered messages. It names the statement if the
/// session should learn its types from the answer. `prepared` is the described statement, or that of the described portal.
pub(crate) fn describe_entry(prepared: Option<&Prepared>) -> OutstandingRequest {
    let must_learn = |prepared: &&Prepared| {
        prepared.types().is_none()
            && !matches!(prepared.source(), PrepareSource::OnlyOnNode(_))
            && has_fixed_types(prepared)
    };
    let statement = prepared.filter(must_learn).map(|prepared| (prepared.name().into(), prepared.id()));
    OutstandingRequest::Describe { statement, reply: Reply::Forward }
}

/// Returns PostgreSQL's ErrorResponse for a prepared statement with changed types.
pub(crate) fn changed_types_error() -> Vec<u8> {
    let text = |bytes| std::str::from_utf8(bytes).unwrap_or_default();
    let ErrorCode { sqlstate: code, origin } = error_origin::CHANGED_RESULT_TYPE;
    let message = text(CHANGED_TYPES.message);
    let notice = Notice { severity: "ERROR", code, message, detail: None, hint: None };
    let mut out = Vec::new();
    backend::put_error_from(&mut out, &notice, origin);
    out
}

/// False for FETCH and EXECUTE, whose columns are those of whichever cursor or statement has the name at that time.
fn has_fixed_types(prepared: &Prepared) -> bool {
    let kind = prepared.query().single().map(|statement| &statement.kind);
    !matches!(kind, Some(Kind::Fetch(_) | Kind::Execute(_)))
}

/// True if a type has the same OID on all nodes. Independent servers give different OIDs to the same type.
pub(crate) fn has_equal_oids(ctx: &Ctx<'_>) -> bool {
    ctx.routes.mode == ClusteringMode::StreamingReplication
}

/// Returns the hash of a RowDescription or NoData, or `None` if the message is malformed. The formats and the source
/// tables of the columns do not count. All user-defined types count as one, unless their OIDs are equal on all nodes.
/// Every worker computes the same hash.
fn hash_columns(kind: u8, body: &[u8], has_equal_oids: bool) -> Option<u64> {
    if kind != backend::ROW_DESCRIPTION {
        return Some(NO_COLUMNS);
    }
    let mut columns = backend::column_types(body).ok()?;
    if !has_equal_oids {
        for (_, type_oid, _) in columns.iter_mut() {
            *type_oid = (*type_oid).min(FIRST_USER_OID);
        }
    }
    Some(FixedState::default().hash_one(columns))
}

/// True if a RowDescription or NoData has the columns that the client knows for the statement.
pub(crate) fn has_known_columns(ctx: &Ctx<'_>, prepared: &Prepared, kind: u8, body: &[u8]) -> bool {
    prepared
        .types()
        .is_some_and(|known| hash_columns(kind, body, has_equal_oids(ctx)) == Some(known.result()))
}

/// Returns the types in the answer to the Describe of a statement: a ParameterDescription, and then a RowDescription or NoData.
/// Returns `None` if the answer is incomplete or malformed.
pub(crate) fn described_types(answer: &[u8]) -> Option<KnownTypes> {
    let mut messages = frame::messages(answer);
    let (_, parameters) = messages.next()?;
    let (header, columns) = messages.next()?;
    Some(KnownTypes::new(
        Some(frame::body(parameters).into()),
        hash_columns(header.kind, frame::body(columns), true)?,
    ))
}

/// True if a ParameterDescription has a type with a user-defined OID. On an independent server, that OID may mean another type.
fn has_user_types(body: &[u8]) -> bool {
    let (types, _) = body.get(2..).unwrap_or_default().as_chunks::<4>();
    types.iter().any(|type_oid| u32::from_be_bytes(*type_oid) >= FIRST_USER_OID)
}
