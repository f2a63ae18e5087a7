//! The messages that prepare and close a statement on a node.

use crate::pool::{OutstandingRequest, Reply, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Servers;
use crate::session::prepared::{KnownTypes, LiteralSettings, PrepareSource, Prepared, REJECTED_ID};
use base::types::NodeId;
use base::wire::backend;

/// Calls `put` to prepare a statement with the settings that it was received with. `current`: those of the
/// session, if no outstanding statement may change them.
pub(super) fn with_own_settings(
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

/// Sends the received part of a client's Parse. `id`: the number of its statement; `text`: for the log.
pub(crate) fn send_parse(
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

/// Lets a node reject a message that refers to the unnamed statement of a session that has none. A shared connection
/// may still have that of another session.
pub(crate) fn close_unnamed_statement(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId) {
    servers.send_own(ctx, node, |backend, out| {
        backend.put_hidden_close(out, Box::default());
    });
}

/// Ensures that a node rejects another statement of the same name. An empty statement is enough for that;
/// preparing the original one might fail, for example if a table was dropped.
pub(crate) fn reserve_name(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) {
    if servers.backend(ctx.pool, node).is_some_and(|backend| !backend.statements.contains(prepared.name())) {
        prepare_empty(ctx, servers, node, prepared);
    }
}

/// True if a node lacks a statement without rows, and can describe an empty one instead. PostgreSQL does not analyse such a
/// statement for Describe, so that succeeds even in a failed transaction, or after its table was dropped.
pub(crate) fn can_describe_empty(
    ctx: &mut Ctx<'_>,
    servers: &Servers,
    node: NodeId,
    prepared: &Prepared,
) -> bool {
    prepared.parameters_without_result().is_some() && must_prepare(ctx, servers, node, prepared)
}

/// True if a node lacks the statement and will answer the messages that refer to it.
fn must_prepare(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) -> bool {
    servers.backend(ctx.pool, node).is_some_and(|backend| {
        backend.statements.get(prepared.name()) != Some(&prepared.id()) && !will_skip_sync_group(backend)
    })
}

/// Prepares an empty statement with the name and the parameters of the original one.
pub(crate) fn prepare_empty(ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, prepared: &Prepared) {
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

/// Lets a node that lacks the statement reject a wrong number of parameters: it reports this error before any
/// error of the statement itself. Returns whether the number is wrong.
pub(crate) fn reject_parameter_count(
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

/// As [`reject_parameter_count`] in a failed transaction, where the node cannot prepare a statement to learn its parameters.
#[cold]
pub(crate) fn reject_parsed_parameter_count(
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

/// Closes an older statement of this name.
pub(crate) fn put_close(backend: &mut ServerConn, name: &[u8], out: &mut Vec<u8>) {
    let stale = backend.statements_to_close.iter().position(|stale| **stale == *name);
    if let Some(at) = stale {
        backend.statements_to_close.swap_remove(at);
    }
    let has = backend.statements.remove(name).is_some();
    if !name.is_empty() && (has || stale.is_some()) {
        backend.put_hidden_close(out, name.into());
    }
}

/// True if the server skips the rest of the sync group, since it will reject a Parse.
pub(crate) fn will_skip_sync_group(backend: &ServerConn) -> bool {
    let is_rejected = |request: &OutstandingRequest| {
        matches!(request, OutstandingRequest::Parse { id: REJECTED_ID, reply: Reply::Forward, .. })
    };
    backend.outstanding.iter().rev().take_while(|request| !request.ends_with_ready()).any(is_rejected)
}

/// Repeats the Parse message or the PREPARE; possible within a sync group. `id`: number of the statement there;
/// `settings`: the session's settings, if no outstanding statement may change them.
pub(crate) fn put_prepare(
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

fn put_source(backend: &mut ServerConn, name: &[u8], prepared: &Prepared, id: u64, out: &mut Vec<u8>) {
    match prepared.source() {
        PrepareSource::Message(_) => {
            // The server gets an empty statement for a console command.
            let text = if prepared.console().is_some() { &[][..] } else { prepared.text() };
            let types =
                prepared.unconfirmed_parse().map(|parse| parse.types_raw).or(prepared.parameter_types());
            backend.put_hidden_parse(out, name, id, text, types.unwrap_or_default());
        }
        PrepareSource::Sql => backend.put_hidden_execution(out, prepared.text(), Some((name, id))),
        PrepareSource::OnlyOnNode(_) => {}
    }
}
