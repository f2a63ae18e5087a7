//! Makes RESET return to the client's startup options and `application_name`, as it does on a direct connection.
//!
//! A pooled connection serves many clients and was not opened with these values, so a RESET there returns to the server's
//! defaults. pgbalancer therefore adds *follow-ups*: SET commands right after the RESET, in the same query or sync group (the
//! extended-protocol messages up to a Sync), whose results the client does not see. For a client that has connected with `-c
//! app.tenant=7`:
//!
//! ```text
//! the client sends    RESET ALL; SELECT …
//! the server gets     RESET ALL; SET "app.tenant" TO '7'; SELECT …
//! ```
//!
//! A read-only endpoint is a port or database name whose sessions must never write. Follow-ups also keep
//! `default_transaction_read_only` on for these sessions.

use std::rc::Rc;

use super::tracked::restored_application_name;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use base::types::NodeId;
use base::wire::{backend, frame, frontend, sqlstate};
use sql::{Kind, ParsedQuery, Statement};

/// The name of the statement and the portal of a follow-up in the extended protocol.
const NAME: &[u8] = b"pgbalancer_restore";

/// Returns the SET commands that restore the client's startup values after `statement` has reset them on the connection to
/// `node`.
fn restoring_statements(ctx: &Ctx<'_>, core: &Core, node: NodeId, statement: &Statement) -> Vec<String> {
    let settings = core.state.gucs().restored_after(&statement.kind, ctx.client.is_read_only());
    let name = restored_application_name(statement, ctx.client.application_name(), || {
        let link = core.servers.links().iter().find(|link| link.node() == node)?;
        ctx.pool.peek(link.pool_slot())
    });
    settings.into_iter().map(set_sql).chain(name).collect()
}

/// Returns the SET commands that must follow this statement.
///
/// DISCARD ALL has none. It commits at once, while its follow-ups could be rolled back by a later error. Instead, it
/// ends its request, and the connection gets the settings before its next statement.
fn follow_ups(ctx: &Ctx<'_>, core: &Core, node: NodeId, statement: &Statement) -> Vec<String> {
    match statement.kind {
        Kind::DiscardAll => Vec::new(),
        _ => restoring_statements(ctx, core, node, statement),
    }
}

/// Returns the text of a simple query with its follow-ups inserted, or `None` if it needs none. Rejects the query if it needs
/// some but cannot be split into its statements, because it would then continue with wrong settings.
pub(crate) fn with_restored_settings(
    ctx: &Ctx<'_>,
    core: &Core,
    node: NodeId,
    query: &ParsedQuery,
    text: &[u8],
) -> Result<Option<Vec<u8>>, Halt> {
    if query.statements.iter().all(|it| follow_ups(ctx, core, node, it).is_empty()) {
        return Ok(None);
    }
    let insertions = insertions(ctx, core, node, query, text).ok_or_else(|| {
        Halt::reject(
            sqlstate::FEATURE_NOT_SUPPORTED,
            "cannot find the end of a SET or RESET in this text: send it separately",
        )
    })?;
    let mut result = Vec::new();
    let mut copied = 0;
    for (offset, sql) in insertions {
        result.extend([&text[copied..offset], sql.as_bytes()].concat());
        copied = offset;
    }
    result.extend_from_slice(&text[copied..]);
    Ok(Some(result))
}

/// Returns the follow-ups of a query, each with the byte offset at which it is inserted. Returns `None` if the text
/// cannot be split into its statements.
fn insertions(
    ctx: &Ctx<'_>,
    core: &Core,
    node: NodeId,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Vec<(usize, String)>> {
    // The text need not be UTF-8. Replacing each other byte by a letter keeps all offsets.
    let ascii: String =
        text.iter().map(|byte| if byte.is_ascii() { char::from(*byte) } else { 'x' }).collect();
    let mut all = Vec::new();
    for (statement, range) in
        query.statements.iter().zip(sql::statement_ranges(&ascii, query.statements.len())?)
    {
        // The line break ends a `--` comment at the end of the statement.
        all.extend(
            follow_ups(ctx, core, node, statement).iter().map(|sql| (range.end, format!("\n; {sql}"))),
        );
    }
    Some(all)
}

/// Called after an Execute has been sent. Sends the follow-ups of its statement, or ends the sync group after a DISCARD ALL
/// that would need some. The client's later messages then form a new request, before which the connection gets the settings.
pub(crate) fn restore_settings_in_sync_group(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &ParsedQuery,
) {
    let Some(statement) = query.single() else { return };
    if statement.kind == Kind::DiscardAll && !restoring_statements(ctx, core, node, statement).is_empty() {
        core.end_sync_group(ctx, node);
    }
    for sql in follow_ups(ctx, core, node, statement) {
        core.requests.note_follow_ups();
        core.servers.send_own(ctx, node, |backend, out| {
            frontend::put_close(out, frontend::PORTAL, NAME);
            frontend::put_named_execution(out, NAME, NAME, sql.as_bytes());
            backend.statements_to_close.insert(NAME.into());
        });
    }
}

/// Called at a CommandComplete. If follow-ups come next in the response, tells the connection to hide their results.
pub(crate) fn expect_follow_up(ctx: &mut Ctx<'_>, core: &Core, node: NodeId) {
    if let Some((effect, statement)) = core.requests.running_statement()
        && effect.has_follow_ups()
    {
        let count = follow_ups(ctx, core, node, statement).len();
        core.servers.connection(ctx.pool, node).expect_follow_ups(count);
    }
}

/// Returns the body of an ErrorResponse with its position corrected. The server counts in the text with the follow-ups,
/// but the client needs the position in its own text. Returns `None` if nothing was inserted, or if the error has no
/// position.
pub(crate) fn with_original_position(
    ctx: &Ctx<'_>,
    core: &Core,
    node: NodeId,
    body: &[u8],
) -> Option<Rc<[u8]>> {
    let (effect, _) = core
        .requests
        .running_statement()
        .filter(|(it, _)| it.has_follow_ups() && it.query().single().is_none())?;
    let position: usize = std::str::from_utf8(backend::error(body).ok()?.position?).ok()?.parse().ok()?;
    // The server counts characters, from 1.
    let text = effect.text();
    let mut counted = 0;
    let mut own = 0;
    let mut added = 0;
    for (offset, sql) in insertions(ctx, core, node, effect.query(), text)? {
        own += String::from_utf8_lossy(&text[counted..offset]).chars().count();
        counted = offset;
        let length = sql.chars().count();
        if own + added + length >= position {
            break;
        }
        added += length;
    }
    let mut error = Vec::new();
    backend::put_error_body(&mut error, body);
    Some(frame::body(&backend::shift_position(&error, -added.cast_signed())).into())
}

/// Handles a ParameterStatus during DISCARD ALL. If it is about one of the client's startup options, it has the server's
/// default, which is about to be replaced. The client is then told its startup value instead, unless that was the last value
/// reported to it, and the result is true: the caller must drop the message.
pub(crate) fn reports_startup_setting(ctx: &mut Ctx<'_>, core: &mut Core, body: &[u8]) -> bool {
    let is_discarded =
        core.requests.first_statement_with_effect().is_some_and(|it| it.kind == Kind::DiscardAll);
    if !is_discarded {
        return false;
    }
    let Ok((name, _)) = backend::parameter_status(body) else {
        return false;
    };
    let Some((_, value)) =
        core.state.gucs().startup_settings().iter().find(|(key, _)| key.as_bytes() == name).cloned()
    else {
        return false;
    };
    if core.state.settings_mut().report_parameter(name, value.as_bytes()) {
        ctx.send_to_client(|out| backend::put_parameter_status(out, name, value.as_bytes()));
    }
    true
}

/// Returns a SET for a name, a value, and whether it is local. `set_config` would be simpler, but it takes the
/// transaction's snapshot.
fn set_sql((name, value, is_local): (String, String, bool)) -> String {
    let items = match &*name {
        "search_path" => value.split(',').map(|item| sql::identifier(item.trim())).collect(),
        _ => vec![value],
    };
    let literals: Vec<String> = items.iter().map(|item| sql::quote_literal(item)).collect();
    format!(
        "SET {}{} TO {}",
        if is_local { "LOCAL " } else { "" },
        sql::quote_ident(&name),
        literals.join(", ")
    )
}
