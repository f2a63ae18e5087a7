//! Gives a transaction the error 40001 if it needs the primary after it has taken its snapshot on a standby.
//!
//! At REPEATABLE READ, a READ ONLY transaction stays on the node of its first read. A later statement may need the primary: routing
//! can know that beforehand, or the standby refuses the statement, as it does for an unlogged table. A direct connection has no such
//! error, so the client gets the code after which applications repeat a transaction.
//!
//! The repetition must take its snapshot on the primary. It may come on another connection, so the first read is marked for all
//! sessions (`proxy/session/node_choice/conflicting_reads.rs`).

use std::rc::Rc;

use super::recovery_conflict::{RAISE_ROUTINE, is_missing_file, is_standby};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use crate::session::node_choice::MarkedRead;
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields, Notice};
use base::wire::{frame, sqlstate};

const MESSAGE: &str = "could not serialize access: the snapshot of the transaction is on a standby, and this statement cannot use it; \
    retry the transaction";

/// Function of the server that rejects a write in a READ ONLY transaction, which the primary would do, too.
const READ_ONLY_ROUTINE: &[u8] = b"PreventCommandIfReadOnly";

/// Returns the error for a statement that routing sends to another node than that of the snapshot.
pub(crate) fn reject_second_snapshot(ctx: &Ctx<'_>, core: &mut Core) -> Halt {
    keep_next_try_on_primary(ctx, core);
    Halt::reject(sqlstate::SERIALIZATION_FAILURE, MESSAGE)
}

/// Returns the body of the error that the client gets instead, if `node` has its snapshot and may have refused the statement as a
/// standby. The same codes have other causes, too. The repetition on the primary then reports those.
pub(crate) fn replace_refusal(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    error: &ErrorFields<'_>,
) -> Option<Rc<[u8]>> {
    let has_code = matches!(
        error.sqlstate(),
        sqlstate::FEATURE_NOT_SUPPORTED
            | sqlstate::READ_ONLY_SQL_TRANSACTION
            | sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE
    );
    let is_refusal = (has_code || is_missing_file(error))
        && !matches!(error.routine, Some(RAISE_ROUTINE | READ_ONLY_ROUTINE))
        && !error.is_changed_result_type();
    let has_snapshot = core.has_snapshot_on(Some(node)) && core.has_snapshot_elsewhere(ctx);
    if !is_refusal || !has_snapshot || !is_standby(ctx, node) || ctx.routes.quirks {
        return None;
    }
    keep_next_try_on_primary(ctx, core);
    let detail = format!("The standby has answered: {}.", String::from_utf8_lossy(error.message));
    let code = sqlstate::SERIALIZATION_FAILURE;
    let mut out = Vec::new();
    backend::put_error(
        &mut out,
        &Notice { severity: "ERROR", code, message: MESSAGE, detail: Some(&detail), hint: None },
    );
    Some(frame::body(&out).into())
}

fn keep_next_try_on_primary(ctx: &Ctx<'_>, core: &mut Core) {
    core.state.avoid_standby_snapshots();
    if let Some(read) = core.state.transaction().and_then(|tx| tx.first_read()) {
        ctx.shared
            .segment
            .recovery_conflicts
            .mark(MarkedRead::FirstOfRefused(read).key(ctx), ctx.shared.micros());
    }
}
