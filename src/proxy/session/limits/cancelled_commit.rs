//! Reports a commit as uncertain (08007) if pgbalancer has cancelled its request.
//!
//! A cancel request ends the wait for synchronous standbys. PostgreSQL then reports success, although a failover may lose
//! the commit. Its warning can be suppressed, so each commit counts that was outstanding at the time of the cancel request.
//! This includes those after a 57014: before version 18, one cancel request can reach two statements.
//!
//! The error ends the session, like every 08007 (`proxy/session/failover/connection_loss.rs`).

use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::PoolSlot;
use base::wire::backend;
use base::wire::{frame, sqlstate};

/// Command tags of statements that wait for synchronous standbys.
const COMMIT_TAGS: [&[u8]; 4] =
    [b"COMMIT\0", b"PREPARE TRANSACTION\0", b"COMMIT PREPARED\0", b"ROLLBACK PREPARED\0"];
/// ReadyForQuery outside a transaction.
const READY_IDLE: &[u8] = b"Z\0\0\0\x05I";
/// SQLSTATE of the warning about a cancelled wait.
const WARNING: &[u8] = sqlstate::WARNING.as_bytes();

/// True if the server message at the start of `bytes` would confirm a commit of a cancelled request to the client.
#[cold]
pub(crate) fn confirms_cancelled_commit(
    ctx: &Ctx<'_>,
    core: &mut Core,
    slot: PoolSlot,
    bytes: &[u8],
) -> bool {
    let is_primary = !ctx.client.is_read_only()
        && core.servers.links().iter().any(|link| link.pool_slot() == slot && link.was_primary());
    let is_for_client = ctx.pool.peek(slot).is_some_and(|backend| backend.internal_query().is_none());
    if !is_primary || !is_for_client {
        return false;
    }
    let Some((kind, body, rest)) = split_message(bytes) else {
        return false;
    };
    let is_commit = kind == backend::COMMAND_COMPLETE && COMMIT_TAGS.contains(&body);
    // The warning also reveals a write that routing has taken for a read.
    if is_commit
        || (kind == backend::NOTICE_RESPONSE
            && backend::error(body).is_ok_and(|fields| fields.code == WARNING))
    {
        core.requests.note_revealed_write();
    }
    let is_confirmation = match kind {
        backend::COMMAND_COMPLETE => is_commit || is_ready_next(rest),
        _ => bytes.starts_with(READY_IDLE),
    };
    is_confirmation && !core.requests.query_failed() && core.requests.has_unanswered_write()
}

/// Ends the session after a commit that standbys may lack.
pub(crate) fn report_cancelled_commit(ctx: &mut Ctx<'_>, core: &Core, cache: &ResultCache) {
    // The client may reconnect and look for its rows at once, so other sessions must know of the writes before it gets the error.
    cache.announce_writes(ctx, &core.state, true);
    let message = "the request was cancelled during its commit; whether the commit is durable is not known";
    let detail = "The primary has committed, but synchronous standbys may lack the commit.";
    ctx.fatal_with(sqlstate::TRANSACTION_RESOLUTION_UNKNOWN, message, Some(detail), None);
}

/// Returns type and body of the first message, and the bytes after it.
fn split_message(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let header = frame::header(bytes).ok()??;
    let (message, rest) = bytes.split_at_checked(header.length)?;
    Some((header.kind, message.get(frame::HEADER_LENGTH..)?, rest))
}

/// True if ReadyForQuery outside a transaction follows, apart from asynchronous messages.
fn is_ready_next(mut bytes: &[u8]) -> bool {
    while let Some((
        backend::NOTICE_RESPONSE | backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE,
        _,
        rest,
    )) = split_message(bytes)
    {
        bytes = rest;
    }
    bytes.starts_with(READY_IDLE)
}
