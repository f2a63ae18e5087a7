//! Errors that pgbalancer raises itself. They fail the transaction, as those of a server do.

use super::aborted::roll_back_aborted;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::Aborted;
use crate::session::halt::ErrorReply;
use base::wire::backend::{self, TxStatus};
use base::wire::frontend;

/// Answers a simple query with an error and ReadyForQuery.
fn reject_query(ctx: &mut Ctx<'_>, core: &mut Core, refusal: ErrorReply) {
    core.requests.end_response();
    ctx.count_own_error();
    ctx.group_error(refusal.sqlstate(), ctx.last_fingerprint());
    fail_transaction(ctx, core);
    let status = core.state.status();
    ctx.send_to_client(|out| {
        refusal.put(out);
        backend::put_ready(out, status);
    });
}

/// Answers an extended query with an error; further messages are skipped until Sync.
fn reject_until_sync(ctx: &mut Ctx<'_>, core: &mut Core, refusal: ErrorReply) {
    core.requests.end_response();
    ctx.count_own_error();
    ctx.group_error(refusal.sqlstate(), ctx.last_fingerprint());
    fail_transaction(ctx, core);
    ctx.send_to_client(|out| refusal.put(out));
    core.requests.begin_skipping();
}

/// Answers a message with an error, by the rules of its query protocol.
pub(crate) fn reject_message(ctx: &mut Ctx<'_>, core: &mut Core, kind: u8, refusal: ErrorReply) {
    match kind {
        frontend::QUERY | frontend::FUNCTION_CALL => reject_query(ctx, core, refusal),
        _ => reject_until_sync(ctx, core, refusal),
    }
}

/// Fails the client's transaction after an error that pgbalancer itself has raised.
/// As after an error of the server, only ROLLBACK TO and the end of the transaction are accepted then.
pub(crate) fn fail_transaction(ctx: &mut Ctx<'_>, core: &mut Core) {
    if core.state.status() != TxStatus::InTransaction {
        return;
    }
    let Some(tx) = core.state.transaction_mut() else { return };
    match tx.fail_on_write_node() {
        Some(node) => core.servers.fail_on(ctx, node),
        None => {
            core.state.abort_transaction(Aborted::after_error());
            roll_back_aborted(ctx, core);
        }
    }
}
