//! The hidden messages that prepare and close a statement on a connection. *Hidden* means that the client does not get their
//! replies.
//!
//! A pooled connection may lack a statement that the client has prepared elsewhere, so pgbalancer prepares a *copy* there. A
//! *sync group* is the messages up to a Sync; after an error, the server skips the rest of the group.
//!
//! Each function also updates `ServerConn::statements`, the connection's map from names to statement IDs. If the server
//! skips a message after an error, `revert_skipped` corrects that map.
//!
//! Several functions prepare an *empty* statement in place of a real copy. That is enough to make the server raise an
//! error about the name or the parameters, and unlike a real copy it cannot fail for another reason.

use super::statement::{KnownTypes, LiteralSettings, PrepareSource, Prepared, REJECTED_ID};
use crate::pool::{OutstandingRequest, Reply, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Servers;
use base::types::NodeId;
use base::wire::backend;

/// Calls `put`, which appends the messages that prepare a copy. The copy must read its literals as the original did, for example
/// with the same `TimeZone`. So hidden statements around it switch to the original's settings and back, unless these equal the
/// `current` ones. `current` is `None` if an unanswered statement may still change them.
fn with_own_settings(
    backend: &mut ServerConn,
    prepared: &Prepared,
    current: Option<&LiteralSettings>,
    out: &mut Vec<u8>,
    put: impl FnOnce(&mut ServerConn, &mut Vec<u8>),
) {
    let Some(own) = prepared.literal_settings().filter(|own| Some(*own) != current) else {
        return put(backend, out);
    };
    let [apply, restore] = own.apply_and_restore();
    backend.put_hidden_execution(out, apply.as_bytes(), None);
    put(backend, out);
    backend.put_hidden_execution(out, restore.as_bytes(), None);
}

/// Sends the received part of a client's Parse message, and records that the connection has the statement `id` under
/// this name. `text` is for the log.
pub(super) fn send_parse(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    name: &[u8],
    id: u64,
    text: &[u8],
    message: &[u8],
) {
    ctx.set_last_statement(text);
    core.servers.log_sent_message(ctx, node, "Parse: ", text);
    ctx.client.count_server_parse(name);
    // The connection may have an older statement of this name, perhaps from another session. It stays only if the Parse
    // is meant to be rejected as a duplicate.
    if id != REJECTED_ID {
        core.servers.send_own(ctx, node, |backend, out| {
            put_close(backend, name, out);
            backend.statements.insert(name, id);
        });
    }
    core.requests.note_sync_group_message();
    core.forward(
        ctx,
        node,
        message,
        OutstandingRequest::Parse { name: name.into(), id, reply: Reply::Forward },
    );
}

/// Closes the unnamed statement of the connection, before a message that refers to it although the session has none. A
/// shared connection may still have the one of another session, and the client must get an error instead of using that.
pub(super) fn close_unnamed_statement(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId) {
    servers.send_own(ctx, node, |backend, out| {
        backend.put_hidden_close(out, Box::default());
    });
}

/// Makes sure that the node has some statement under this name, so that it rejects a second Parse or PREPARE and
/// accepts a DEALLOCATE. Preparing the original could fail, for example if its table was dropped.
pub(super) fn reserve_name(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) {
    if servers.backend(ctx.pool, node).is_some_and(|backend| !backend.statements.contains(prepared.name())) {
        prepare_empty(ctx, servers, node, prepared);
    }
}

/// True if the statement returns no rows and the node lacks it, so that the node can describe an empty statement instead.
/// PostgreSQL does not analyse a statement without rows for a Describe, so that Describe must succeed even in a failed
/// transaction, or after the table was dropped. Preparing a real copy would fail in both cases.
pub(super) fn can_describe_empty(
    ctx: &mut Ctx<'_>,
    servers: &Servers,
    node: NodeId,
    prepared: &Prepared,
) -> bool {
    // The second test reads the whole text.
    must_prepare(ctx, servers, node, prepared) && prepared.parameters_without_result().is_some()
}

/// True if the node lacks the statement, and will not skip the message that refers to it.
fn must_prepare(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) -> bool {
    servers.backend(ctx.pool, node).is_some_and(|backend| {
        backend.statements.get(prepared.name()) != Some(&prepared.id()) && !backend.will_skip_sync_group()
    })
}

/// Prepares an empty statement with the name and the parameters of the original one. It is recorded as `REJECTED_ID`, so that it
/// never counts as a valid copy.
pub(super) fn prepare_empty(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) {
    let parameters = prepared.types().and_then(KnownTypes::parameters).unwrap_or(backend::NO_PARAMETERS);
    prepare_empty_with(ctx, servers, node, prepared.name(), parameters);
}

/// Prepares an empty statement with these parameter types, in the format of a Parse message.
fn prepare_empty_with(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, name: &[u8], parameters: &[u8]) {
    servers.send_own(ctx, node, |backend, out| {
        put_close(backend, name, out);
        backend.put_hidden_parse(out, name, REJECTED_ID, b"", parameters);
        backend.statements.insert(name, REJECTED_ID);
    });
}

/// Returns true if the client passes the wrong number of parameters to a statement that the node lacks. The node then
/// gets an empty statement with the right parameters, so that it reports this error, which comes before any error of
/// the statement itself.
pub(super) fn reject_parameter_count(
    ctx: &mut Ctx<'_>,
    servers: &Servers,
    node: NodeId,
    prepared: &Prepared,
    count: impl FnOnce() -> Option<u16>,
) -> bool {
    let Some(known) = prepared.types().and_then(KnownTypes::parameter_count) else { return false };
    let is_wrong = must_prepare(ctx, servers, node, prepared) && count().is_some_and(|count| count != known);
    if is_wrong {
        prepare_empty(ctx, servers, node, prepared);
    }
    is_wrong
}

/// Like [`reject_parameter_count`], but takes the number of parameters from the statement's text. This is for a failed
/// transaction, where the node cannot prepare the statement to find that number.
#[cold]
pub(super) fn reject_parsed_parameter_count(
    ctx: &mut Ctx<'_>,
    servers: &Servers,
    node: NodeId,
    prepared: &Prepared,
    count: Option<u16>,
) -> bool {
    let Some(parsed) = prepared.parsed_parameter_count() else { return false };
    let Some(count) = count else { return false };
    let is_wrong = parsed != count && must_prepare(ctx, servers, node, prepared);
    if is_wrong {
        let unspecified = [parsed.to_be_bytes().to_vec(), vec![0; 4 * usize::from(parsed)]].concat();
        prepare_empty_with(ctx, servers, node, prepared.name(), &unspecified);
    }
    is_wrong
}

/// Appends a Close if the connection has an older statement of this name. The unnamed statement needs none, because the
/// next Parse replaces it.
fn put_close(backend: &mut ServerConn, name: &[u8], out: &mut Vec<u8>) {
    let is_stale = backend.statements_to_close.remove(name);
    let has = backend.statements.remove(name).is_some();
    if !name.is_empty() && (has || is_stale) {
        backend.put_hidden_close(out, name.into());
    }
}

/// Appends the messages that make a copy under `name`, by repeating the original Parse or PREPARE. They contain no
/// Sync, so they can go into an open sync group. The copy is recorded as `id`.
///
/// `settings` are the session's current ones, or `None` if an outstanding statement may change them.
pub(super) fn put_prepare(
    backend: &mut ServerConn,
    name: &[u8],
    prepared: &Prepared,
    id: u64,
    settings: Option<&LiteralSettings>,
    out: &mut Vec<u8>,
) {
    if !matches!(prepared.source(), PrepareSource::OnlyOnNode(_)) {
        put_close(backend, name, out);
        with_own_settings(backend, prepared, settings, out, |backend, out| {
            put_source(backend, name, prepared, id, out);
        });
        backend.statements.insert(name, id);
    }
}

/// Appends the Parse or PREPARE itself. A Parse declares the parameter types that the client knows, so that the server cannot
/// infer others. The exception is a statement whose Describe pgbalancer has answered itself, from an earlier answer: the server
/// must infer those types again, so that they can be checked.
fn put_source(backend: &mut ServerConn, name: &[u8], prepared: &Prepared, id: u64, out: &mut Vec<u8>) {
    match prepared.source() {
        PrepareSource::Message(_) => {
            // pgbalancer runs a console command such as `SHOW POOL_NODES` itself, so the server gets an empty statement for it.
            let text = if prepared.console().is_some() { &[][..] } else { prepared.text() };
            let types =
                prepared.unconfirmed_parse().map(|parse| parse.types_raw).or(prepared.parameter_types());
            backend.put_hidden_parse(out, name, id, text, types.unwrap_or_default());
        }
        PrepareSource::Sql => backend.put_hidden_execution(out, prepared.text(), Some((name, id))),
        PrepareSource::OnlyOnNode(_) => {}
    }
}

/// True if pgbalancer has sent a copy of this statement to the node in an unanswered request, which may still fail before the
/// server reaches the copy. The caller must then wait, because it is unknown whether the node will have the statement.
pub(super) fn is_prepare_outstanding(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, name: &[u8]) -> bool {
    core.requests.outstanding() > 0
        && core.servers.backend(ctx.pool, node).is_some_and(|backend| backend.may_skip_copy(name))
}

/// Returns the entry for a client's Parse of the unnamed statement in the connection's queue of unanswered messages.
#[inline(always)]
pub(crate) fn unnamed_parse(prepared: &Prepared) -> OutstandingRequest {
    OutstandingRequest::Parse { name: Box::default(), id: prepared.id(), reply: Reply::Forward }
}
