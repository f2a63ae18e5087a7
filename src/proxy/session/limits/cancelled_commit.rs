//! Reports a commit as uncertain (08007) if pgbalancer has cancelled its request.
//!
//! A cancel request ends the wait for synchronous standbys. PostgreSQL then reports success, although a failover may lose
//! the commit. Its warning can be suppressed, so each commit counts that was outstanding at the time of the cancel request.
//! This includes those after a 57014: before version 18, one cancel request can reach two statements.
//!
//! The server has committed, so the session records a success. Only the client gets an error.

use crate::pool::{OutstandingRequest, Reply};
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, Notice};
use base::wire::{frame, sqlstate};

/// Command tags of statements that wait for synchronous standbys.
const COMMIT_TAGS: [&[u8]; 4] =
    [b"COMMIT\0", b"PREPARE TRANSACTION\0", b"COMMIT PREPARED\0", b"ROLLBACK PREPARED\0"];
/// ReadyForQuery outside a transaction.
const READY_IDLE: &[u8] = b"Z\0\0\0\x05I";
/// SQLSTATE of the warning about a cancelled wait.
const WARNING: &[u8] = sqlstate::WARNING.as_bytes();

/// Handling of a server message for a cancelled request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CancelledCommit {
    /// The message confirms no commit.
    Unaffected,
    /// The last CommandComplete: the client does not get it.
    Withhold,
    /// The ReadyForQuery: the error precedes it.
    Report,
    /// The request continues after its commit, but a client expects that an error ends it. So the connection is closed.
    Disconnect,
}

/// Judges the server message at the start of `bytes`, before it is handled.
#[cold]
pub(crate) fn check_cancelled_commit(
    ctx: &Ctx<'_>,
    core: &mut Core,
    slot: PoolSlot,
    bytes: &[u8],
) -> CancelledCommit {
    let is_primary = !ctx.client.is_read_only()
        && core.servers.links().iter().any(|link| link.pool_slot() == slot && link.was_primary());
    let is_for_client = ctx.pool.peek(slot).is_some_and(|backend| backend.internal_query().is_none());
    if !is_primary || !is_for_client {
        return CancelledCommit::Unaffected;
    }
    let Some((kind, body, rest)) = split_message(bytes) else {
        return CancelledCommit::Unaffected;
    };
    let is_commit = kind == backend::COMMAND_COMPLETE && COMMIT_TAGS.contains(&body);
    // The warning also reveals a write that routing has taken for a read.
    if is_commit
        || (kind == backend::NOTICE_RESPONSE
            && backend::error(body).is_ok_and(|fields| fields.code == WARNING))
    {
        core.requests.note_revealed_write();
    }
    match kind {
        _ if core.requests.query_failed() || !core.requests.has_unanswered_write() => {
            CancelledCommit::Unaffected
        }
        backend::COMMAND_COMPLETE if is_ready_next(rest) => CancelledCommit::Withhold,
        backend::COMMAND_COMPLETE if is_commit => CancelledCommit::Disconnect,
        backend::READY_FOR_QUERY if bytes.starts_with(READY_IDLE) => CancelledCommit::Report,
        _ => CancelledCommit::Unaffected,
    }
}

/// Sends the error for a commit that standbys may lack.
pub(crate) fn report_cancelled_commit(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    cache: &mut ResultCache,
    node: NodeId,
) {
    let message = "the request was cancelled during its commit; whether the commit is durable is not known";
    let detail = "The primary has committed, but synchronous standbys may lack the commit.";
    base::log!(Log, "backend {}: {}", node, message);
    cache.stop_recording();
    let notice = Notice {
        severity: "ERROR",
        code: sqlstate::TRANSACTION_RESOLUTION_UNKNOWN,
        message,
        detail: Some(detail),
        hint: None,
    };
    ctx.count_own_error();
    ctx.group_error(notice.code.as_bytes(), ctx.last_fingerprint());
    ctx.send_to_client(|out| backend::put_error(out, &notice));
    let end = core
        .servers
        .backend(ctx.pool, node)
        .and_then(|backend| backend.outstanding.iter().find(|request| request.ends_with_ready()));
    // After a Sync of pgbalancer, the client's sync group is still open.
    if end == Some(&OutstandingRequest::Sync { reply: Reply::Hide }) {
        core.requests.begin_skipping();
    }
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
